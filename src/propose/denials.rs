//! The sums of the denials that this node has sent since it last stored them.
//!
//! Sums are kept only as far as the budget can store them, so a flood needs no more memory than disk. The budget is divided into
//! *shares*: one for each stored policy, and one for all other types. Once it is spent, a new sum replaces the newest of the largest
//! share, if its own share is smaller. So shares end up equal, except those that need less.

use std::hash::BuildHasher;

use foldhash::HashMap;
use foldhash::fast::RandomState;
use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use tallykeep_machine::{Check, CheckLimits, ObjectRef};
use tallykeep_primitives::denial::DenialReason;

use crate::bounds::{DENIAL_BUDGET_BYTES_MAX, DENIALS_LISTED_MAX};

/// What a stored sum takes on disk besides its names, after compression, in bytes.
const SUM_BYTES: usize = 56;

/// The requests of one identifier that one limit has denied for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Denials {
    /// The limit's name, if it has one.
    pub limit: Option<String>,
    /// Why the requests were denied.
    pub reason: DenialReason,
    /// Whether the requests were allowed, because the limit is soft.
    pub would_deny: bool,
    /// The number of requests.
    pub count: u64,
    /// The time of the first request, in ms since the Unix epoch.
    pub first_ms: u64,
    /// The time of the last request, in ms since the Unix epoch.
    pub last_ms: u64,
    /// The cost of the last request.
    pub cost: u64,
    /// What remained of the limit at the last request.
    pub remaining: u64,
}

impl Denials {
    /// Returns true if both have the same limit and reason.
    pub fn has_same_cause(&self, other: &Self) -> bool {
        (&self.limit, self.reason, self.would_deny)
            == (&other.limit, other.reason, other.would_deny)
    }

    /// Adds other denials with the same cause.
    pub fn add(&mut self, other: &Self) {
        self.count += other.count;
        self.first_ms = self.first_ms.min(other.first_ms);
        if self.last_ms <= other.last_ms {
            (self.last_ms, self.cost, self.remaining) =
                (other.last_ms, other.cost, other.remaining);
        }
    }
}

/// The denials of one identifier in one limiter that have one cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DenialSum {
    /// The limiter.
    pub object: ObjectRef,
    /// The checks' type; empty if they have none.
    pub type_: String,
    /// The identifier.
    pub identifier: String,
    /// The cause and the count.
    pub denials: Denials,
    size_bytes: usize,
}

/// The denials of one share for which there is no sum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeftOut {
    /// The policy's type; empty for the share of all other types.
    pub type_: String,
    /// The number of denials.
    pub count: u64,
    /// The time of the first denial, in ms since the Unix epoch.
    pub first_ms: u64,
    /// The time of the last denial, in ms since the Unix epoch.
    pub last_ms: u64,
}

#[derive(Default)]
struct Share {
    /// The sums by the hash of their limiter, identifier and cause, oldest first.
    sums: IndexMap<u64, DenialSum, RandomState>,
    size_bytes: usize,
    left_out: LeftOut,
}

impl Share {
    fn leave_out(&mut self, denials: &Denials) {
        let LeftOut { count, first_ms, last_ms, .. } = &mut self.left_out;
        *first_ms = if *count == 0 { denials.first_ms } else { denials.first_ms.min(*first_ms) };
        *last_ms = denials.last_ms.max(*last_ms);
        *count += denials.count;
    }

    /// Leaves out the newest sum, and returns its size in bytes.
    fn leave_out_newest(&mut self) -> Option<usize> {
        let (_, sum) = self.sums.pop()?;
        self.leave_out(&sum.denials);
        self.size_bytes -= sum.size_bytes;
        Some(sum.size_bytes)
    }
}

/// The sums that wait to be stored.
pub struct DenialSums {
    /// The shares by the hash of their policy.
    shares: HashMap<u64, Share>,
    /// The unspent budget, in bytes.
    free_bytes: usize,
    /// An upper bound for the size of each share. It saves a flood from searching for the largest.
    share_bytes_max: usize,
    hashes: RandomState,
}

impl Default for DenialSums {
    fn default() -> Self {
        let (shares, hashes) = Default::default();
        Self { shares, free_bytes: DENIAL_BUDGET_BYTES_MAX, share_bytes_max: 0, hashes }
    }
}

impl DenialSums {
    /// Adds denials of `check` to their sum, or counts them as left out.
    pub(super) fn add(&mut self, check: &Check, denials: Denials) {
        let Check { object, identifier, limits, .. } = check;
        // A check of a policy is decided only if that is stored.
        let policy = match limits {
            CheckLimits::Policy(type_) => Some((object.namespace.0, type_)),
            _ => None,
        };
        let share_key = self.hashes.hash_one(policy);
        let cause = (&denials.limit, denials.reason as u8, denials.would_deny);
        let key = self.hashes.hash_one((object.id, identifier, cause));
        let share = self.shares.entry(share_key).or_insert_with(|| {
            let type_ = policy.map(|(_, type_)| type_.clone()).unwrap_or_default();
            Share { left_out: LeftOut { type_, ..LeftOut::default() }, ..Share::default() }
        });
        if let Some(sum) = share.sums.get_mut(&key) {
            return sum.denials.add(&denials);
        }

        let type_ = check.find_type().unwrap_or_default();
        // The identifier is also stored in its block's summary. A limiter's name rarely adds anything to it.
        let name_bytes = object.name.as_ref().map_or(0, String::len).max(type_.len());
        let limit_bytes = denials.limit.as_ref().map_or(0, String::len);
        let size_bytes =
            SUM_BYTES + identifier.len() + name_bytes.max(identifier.len()) + limit_bytes;
        let grown_bytes = share.size_bytes + size_bytes;
        let has_room = self.make_room(size_bytes, grown_bytes);
        let share = self.shares.entry(share_key).or_default();
        if !has_room {
            return share.leave_out(&denials);
        }
        let (object, type_, identifier) = (object.clone(), type_.to_owned(), identifier.clone());
        share.sums.insert(key, DenialSum { object, type_, identifier, denials, size_bytes });
        share.size_bytes = grown_bytes;
        self.share_bytes_max = self.share_bytes_max.max(grown_bytes);
        self.free_bytes -= size_bytes;
    }

    /// Frees `size_bytes` of the budget, at the expense of shares that are larger than `grown_bytes`. Returns false if there
    /// are none.
    fn make_room(&mut self, size_bytes: usize, grown_bytes: usize) -> bool {
        while self.free_bytes < size_bytes && grown_bytes < self.share_bytes_max {
            let Some(largest) = self.shares.values_mut().max_by_key(|it| it.size_bytes) else {
                break;
            };
            self.share_bytes_max = largest.size_bytes;
            if grown_bytes < largest.size_bytes {
                self.free_bytes += largest.leave_out_newest().unwrap_or(0);
            }
        }
        size_bytes <= self.free_bytes
    }

    /// Adds to the budget, up to [`DENIAL_BUDGET_BYTES_MAX`].
    pub fn add_budget(&mut self, bytes: usize) {
        self.free_bytes = self.free_bytes.saturating_add(bytes).min(DENIAL_BUDGET_BYTES_MAX);
    }

    /// Counts all denials as left out, because they cannot be stored.
    pub fn leave_out_all(&mut self) {
        for share in self.shares.values_mut() {
            while let Some(size_bytes) = share.leave_out_newest() {
                self.free_bytes += size_bytes;
            }
        }
    }

    /// Removes and returns the sums, and the denials that were left out. The smallest shares come first, so that a flood is what
    /// a node loses if it cannot store them all before it stops.
    pub fn take(&mut self) -> (Vec<DenialSum>, Vec<LeftOut>) {
        let (mut sums, mut left_out) = (Vec::new(), Vec::new());
        let mut shares = Vec::from_iter(self.shares.drain().map(|(_, share)| share));
        shares.sort_by_key(|share| share.size_bytes);
        for share in shares {
            sums.extend(share.sums.into_values());
            left_out.extend(Some(share.left_out).filter(|it| it.count > 0));
        }
        self.free_bytes = self.free_bytes.saturating_sub(left_out.len() * SUM_BYTES);
        self.share_bytes_max = 0;
        (sums, left_out)
    }

    /// Returns the sums of an identifier, with their limiters.
    pub fn find(&self, identifier: &str) -> Vec<(ObjectRef, Denials)> {
        let sums = self.shares.values().flat_map(|share| share.sums.values());
        let own = sums.filter(|sum| sum.identifier == identifier).take(DENIALS_LISTED_MAX);
        own.map(|sum| (sum.object.clone(), sum.denials.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_machine::Namespace;
    use tallykeep_primitives::cost::Cost;

    use super::*;

    /// Denies each of `count` identifiers once, at `at_ms`.
    fn deny(sums: &mut DenialSums, type_: &str, count: u64, at_ms: u64) {
        for number in 0..count {
            let identifier = format!("{number:08}");
            let object = Namespace::new("n").object(&format!("{type_}:{identifier}"));
            let limits = CheckLimits::Policy(type_.to_owned());
            let check = Check { object, identifier, cost: Cost::new(1), limits, entry: None };
            let denials = Denials {
                limit: None,
                reason: DenialReason::RateLimited,
                would_deny: false,
                count: 1,
                first_ms: at_ms,
                last_ms: at_ms,
                cost: 1,
                remaining: 0,
            };
            sums.add(&check, denials);
        }
    }

    #[test]
    fn floods_share_what_smaller_policies_leave_and_every_denial_is_counted() {
        let mut sums = DenialSums::default();
        deny(&mut sums, "ip", 20_000, 1);
        deny(&mut sums, "ua", 20_000, 2);
        deny(&mut sums, "api", 100, 3);
        deny(&mut sums, "api", 100, 4);

        let (stored, left_out) = sums.take();
        let list = |type_| Vec::from_iter(stored.iter().filter(|sum| sum.type_ == type_));
        let times =
            |sum: &&DenialSum| (sum.denials.count, sum.denials.first_ms, sum.denials.last_ms);
        assert_eq!(Vec::from_iter(list("api").iter().map(times)), [(2, 3, 4); 100]);
        assert!(list("ip").len().abs_diff(list("ua").len()) <= 1);
        let size_bytes: usize = stored.iter().map(|sum| sum.size_bytes).sum();
        assert!((DENIAL_BUDGET_BYTES_MAX - 200..=DENIAL_BUDGET_BYTES_MAX).contains(&size_bytes));
        let totals = left_out.iter().map(|it| it.count as usize + list(&it.type_).len());
        assert_eq!(Vec::from_iter(totals), [20_000; 2]);

        sums.add_budget(7_500);
        deny(&mut sums, "ip", 20_000, 5);
        assert_eq!(sums.take().0.len(), 100);
    }

    #[test]
    fn denials_that_cannot_be_stored_are_reported_with_the_next_sums() {
        let mut sums = DenialSums::default();
        deny(&mut sums, "api", 3, 1);
        sums.leave_out_all();
        deny(&mut sums, "api", 1, 2);
        assert_eq!(sums.find("00000000").len(), 1);
        let left_out = LeftOut { type_: "api".to_owned(), count: 3, first_ms: 1, last_ms: 1 };
        assert_eq!(sums.take().1, [left_out]);
    }
}
