//! The limiters with the most denials on this node: a top-k sketch of bounded size.
//!
//! The algorithm is Space-Saving (Metwally, Agrawal, El Abbadi 2005). A new limiter replaces the limiter with the
//! fewest denials, and inherits its count as a possible error. So limiters with many denials are always present, with
//! bounds on their true counts. Limiters are hashed into small sets, each a sketch with its own lock, so that counting
//! a denial is cheap.
//!
//! Counts cover the current period and the previous one.

use std::hash::BuildHasher;

use foldhash::fast::RandomState;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use tallykeep_machine::{NamespaceId, ObjectRef};

use crate::bounds::{TOP_LIMITERS, TOP_PERIOD_MS};

/// Maximum number of limiters in one hash bucket (`Set`) of the top-k sketch.
const SET_SLOTS: usize = 8;

/// A top-k sketch of the limiters with the most denials.
pub(super) struct TopK {
    sets: Vec<Mutex<Set>>,
    hashes: RandomState,
}

#[derive(Default)]
struct Set {
    /// The number of the current counting period since the Unix epoch.
    period: u64,
    slots: Vec<Slot>,
}

struct Slot {
    hash: u64,
    object: ObjectRef,
    identifier: String,
    would_deny: bool,
    now: Estimate,
    before: Estimate,
}

/// The number of denials in one period.
#[derive(Clone, Copy, Default)]
struct Estimate {
    count: u64,
    /// The maximum overestimate: the part of `count` that may have been inherited from an evicted limiter.
    error: u64,
}

/// A limiter, and the estimated number of checks that it has denied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimiterDenials {
    /// The limiter.
    pub object: ObjectRef,
    /// The identifier whose requests were denied.
    pub identifier: String,
    /// The upper bound of the number of denials.
    pub denied: u64,
    /// The lower bound of the number of denials.
    pub denied_min: u64,
    /// Whether the checks were allowed, because the limit that would have denied them is soft.
    pub would_deny: bool,
}

impl Default for TopK {
    fn default() -> Self {
        let sets = (0..TOP_LIMITERS / SET_SLOTS).map(|_| Mutex::default()).collect();
        Self { sets, hashes: RandomState::default() }
    }
}

impl TopK {
    /// Counts one denial at `now_ms`. Those of soft limits are counted separately.
    pub(super) fn record_denial(
        &self,
        object: &ObjectRef,
        identifier: &str,
        would_deny: bool,
        now_ms: u64,
    ) {
        let hash = self.hashes.hash_one((object.id, identifier, would_deny));
        let mut set = self.sets[hash as usize % self.sets.len()].lock();
        set.start_period(now_ms / TOP_PERIOD_MS);
        if let Some(slot) = set.slots.iter_mut().find(|slot| slot.hash == hash) {
            slot.now.count += 1;
            return;
        }
        let slot = |now, before| Slot {
            hash,
            object: object.clone(),
            identifier: identifier.to_owned(),
            would_deny,
            now,
            before,
        };
        if set.slots.len() < SET_SLOTS {
            set.slots.push(slot(Estimate { count: 1, error: 0 }, Estimate::default()));
            return;
        }
        let least = set.slots.iter_mut().min_by_key(|slot| slot.denials());
        let least = least.expect("a set that is full is not empty");
        let now = Estimate { count: least.now.count + 1, error: least.now.count };
        let before = Estimate { count: least.before.count, error: least.before.count };
        *least = slot(now, before);
    }

    /// Returns the start of the counted period, in ms since the Unix epoch, and the limiters with the most denials.
    /// With a `namespace`, only its limiters are included.
    pub(super) fn most_denied(
        &self,
        namespace: Option<NamespaceId>,
        limit: usize,
        now_ms: u64,
    ) -> (u64, Vec<LimiterDenials>) {
        let period = now_ms / TOP_PERIOD_MS;
        let is_included = |slot: &&Slot| {
            slot.denials() > 0 && namespace.is_none_or(|id| id == slot.object.namespace)
        };
        let mut all = Vec::new();
        for set in &self.sets {
            let mut set = set.lock();
            set.start_period(period);
            all.extend(set.slots.iter().filter(is_included).map(|slot| LimiterDenials {
                object: slot.object.clone(),
                identifier: slot.identifier.clone(),
                denied: slot.denials(),
                denied_min: slot.denials() - slot.now.error - slot.before.error,
                would_deny: slot.would_deny,
            }));
        }
        all.sort_by(|one, other| {
            let key = |of: &LimiterDenials| (of.denied, of.denied_min);
            key(other).cmp(&key(one)).then_with(|| one.identifier.cmp(&other.identifier))
        });
        all.truncate(limit);
        (period.saturating_sub(1) * TOP_PERIOD_MS, all)
    }
}

impl Set {
    /// Starts counting in `period`. Does nothing if `period` directly precedes the current period, because this node's
    /// clock may be slightly behind.
    fn start_period(&mut self, period: u64) {
        // An even earlier period means that the clock was set back.
        if period == self.period || period + 1 == self.period {
            return;
        }
        let is_next = period == self.period + 1;
        for slot in &mut self.slots {
            slot.before = if is_next { slot.now } else { Estimate::default() };
            slot.now = Estimate::default();
        }

        self.period = period;
    }
}

impl Slot {
    fn denials(&self) -> u64 {
        self.now.count + self.before.count
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_machine::Namespace;

    use super::*;

    fn object(namespace: &str, name: &str) -> ObjectRef {
        Namespace::new(namespace).object(name)
    }

    /// The test records more limiters than `TopK` can store, so its counts are estimates. The most
    /// denied limiters must still rank first, and each true count must lie within the reported
    /// range.
    #[test]
    fn top_k_finds_the_most_denied_limiters() {
        let top = TopK::default();
        let heavy = 10;
        for round in 0..500_u64 {
            for number in 0..heavy {
                // The first limiter has the most denials.
                if round % (number + 1) == 0 {
                    top.record_denial(&object("a", &format!("heavy {number}")), "it", false, 1_000);
                }
            }
            for number in 0..20 {
                let name = format!("light {round} {number}");
                top.record_denial(&object("a", &name), "it", false, 1_000);
            }
        }
        let (since_ms, found) = top.most_denied(None, heavy as usize, 1_000);
        assert_eq!(since_ms, 0);
        assert_eq!(found.len(), heavy as usize);
        for number in 0..heavy {
            let name = Some(format!("heavy {number}"));
            let one = found.iter().find(|one| one.object.name == name).expect("a top limiter");
            let true_count = 500_u64.div_ceil(number + 1);
            assert!((one.denied_min..=one.denied).contains(&true_count), "{number}: {one:?}");
        }
        assert!(found.is_sorted_by(|one, other| one.denied >= other.denied));
    }

    #[test]
    fn denial_counts_include_only_the_current_and_the_previous_time_window() {
        let top = TopK::default();
        let period = TOP_PERIOD_MS;
        let counts = |now_ms| {
            let (_, found) = top.most_denied(None, 9, now_ms);
            found.into_iter().map(|one| (one.identifier, one.denied)).collect::<Vec<_>>()
        };
        let one = object("a", "x");
        let other = object("b", "x");
        (0..3).for_each(|_| top.record_denial(&one, "i", false, period));
        (0..2).for_each(|_| top.record_denial(&other, "j", false, 2 * period));
        let pair = |name: &str, count| (name.to_owned(), count);
        assert_eq!(counts(2 * period), [pair("i", 3), pair("j", 2)]);
        // A denial with an old timestamp must not move the tracker back to an earlier interval.
        top.record_denial(&one, "i", false, period);
        assert_eq!(counts(2 * period), [pair("i", 4), pair("j", 2)]);
        let (since_ms, of_one) = top.most_denied(Some(one.namespace), 9, 2 * period);
        assert_eq!((since_ms, of_one.len()), (period, 1));
        assert_eq!(counts(3 * period), [pair("j", 2), pair("i", 1)]);
        assert_eq!(counts(5 * period), []);
    }
}
