//! The limiters with the most denials on this node: a top-k sketch of bounded size.
//!
//! The algorithm is Space-Saving (Metwally, Agrawal, El Abbadi 2005). A new limiter replaces the limiter with the
//! fewest denials, and inherits its count as a possible error. So limiters with many denials are always present, with
//! bounds on their true counts. Limiters are hashed into small sets, each a sketch with its own lock, so that counting
//! a denial is cheap.
//!
//! Counts cover the current period and the previous one. A slot also describes its limiter's latest denials, which remain
//! until another limiter replaces it.

use std::cmp::Reverse;
use std::hash::BuildHasher;
use std::slice::from_ref;

use foldhash::fast::RandomState;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use tallykeep_machine::{
    Check, Decision, LimitDecision, NamespaceId, ObjectRef, Operation, Outcome,
};
use tallykeep_primitives::denial::DenialReason;

use crate::bounds::{DENIAL_CAUSES_MAX, DENIALS_LISTED_MAX, TOP_LIMITERS, TOP_PERIOD_MS};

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
    /// The denials by their cause, with the most recent cause last.
    causes: Vec<Denials>,
}

/// The requests of one identifier that one limit has denied for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Denials {
    /// The limit's name, if the decision contains it.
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
    /// Describes a check that was denied, or that a soft limit would have denied.
    fn from_decision(check: &Check, decision: &Decision) -> Self {
        let Decision { limit_decision: overall, would_deny, now_ms, .. } = *decision;
        let is_cause = |one: &LimitDecision| {
            !one.allowed
                && one.is_soft == would_deny
                && (would_deny || one.reason == overall.reason)
        };
        let cause = decision.limits.iter().find(|(_, one)| is_cause(one));
        let (limit, cause) = cause.map_or((None, &overall), |(name, one)| (name.clone(), one));
        let named_cost = match &limit {
            Some(name) => check.cost.by_name.get(name),
            // The decision of a single limit does not contain its name.
            None => check.cost.by_name.values().next().filter(|_| decision.limits.is_empty()),
        };
        Self {
            limit,
            reason: cause.reason.unwrap_or(DenialReason::RateLimited),
            would_deny,
            count: 1,
            first_ms: now_ms,
            last_ms: now_ms,
            cost: named_cost.copied().unwrap_or(check.cost.requests),
            remaining: cause.remaining,
        }
    }

    /// Returns true if both have the same limit and reason.
    pub fn has_same_cause(&self, other: &Self) -> bool {
        (&self.limit, self.reason, self.would_deny)
            == (&other.limit, other.reason, other.would_deny)
    }

    /// Adds earlier denials with the same cause.
    pub fn add_earlier(&mut self, earlier: &Self) {
        self.count += earlier.count;
        self.first_ms = self.first_ms.min(earlier.first_ms);
    }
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
    /// Counts the denied checks among the operations of one command, given the command's outcome.
    pub(super) fn record_denials(&self, operations: &[Operation], outcome: &Outcome) {
        let (checks, decisions) = match (operations, outcome) {
            (_, Outcome::Several(results)) => {
                for (operation, result) in operations.iter().zip(results) {
                    self.record_denials(from_ref(operation), &result.outcome);
                }
                return;
            }
            ([Operation::Check(check)], Outcome::Checked(one)) => (from_ref(check), from_ref(one)),
            ([Operation::CheckAll(all)], Outcome::CheckedAll { decisions, .. }) => {
                (&all.checks[..], &decisions[..])
            }
            ([Operation::Hit(hits)], Outcome::Hit { decisions, .. }) => {
                (&hits.checks[..], &decisions[..])
            }
            _ => return,
        };
        for (check, decision) in checks.iter().zip(decisions) {
            if !decision.limit_decision.allowed || decision.would_deny {
                let denial = Denials::from_decision(check, decision);
                self.record_denial(&check.object, &check.identifier, denial);
            }
        }
    }

    /// Counts one denial. Those of soft limits are counted separately.
    fn record_denial(&self, object: &ObjectRef, identifier: &str, denial: Denials) {
        let would_deny = denial.would_deny;
        let hash = self.hashes.hash_one((object.id, identifier, would_deny));
        let mut set = self.sets[hash as usize % self.sets.len()].lock();
        set.start_period(denial.last_ms / TOP_PERIOD_MS);
        if let Some(slot) = set.slots.iter_mut().find(|slot| slot.hash == hash) {
            return slot.add(denial);
        }
        let slot = |now, before| Slot {
            hash,
            object: object.clone(),
            identifier: identifier.to_owned(),
            would_deny,
            now,
            before,
            causes: vec![denial],
        };
        if set.slots.len() < SET_SLOTS {
            set.slots.push(slot(Estimate { count: 1, error: 0 }, Estimate::default()));
            return;
        }
        let last_ms = |slot: &Slot| slot.causes.last().map(|denials| denials.last_ms);
        let least = set.slots.iter_mut().min_by_key(|slot| (slot.denials(), last_ms(slot)));
        let least = least.expect("a set that is full is not empty");
        let now = Estimate { count: least.now.count + 1, error: least.now.count };
        let before = Estimate { count: least.before.count, error: least.before.count };
        *least = slot(now, before);
    }

    /// Returns the latest denials of an identifier in all limiters, newest first.
    pub(super) fn find_denials(&self, identifier: &str) -> Vec<(ObjectRef, Denials)> {
        let mut found = Vec::new();
        for set in &self.sets {
            for slot in set.lock().slots.iter().filter(|slot| slot.identifier == identifier) {
                found.extend(slot.causes.iter().map(|one| (slot.object.clone(), one.clone())));
            }
        }
        found.sort_by_key(|(_, denials)| Reverse(denials.last_ms));
        found.truncate(DENIALS_LISTED_MAX);
        found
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
    fn add(&mut self, mut denial: Denials) {
        self.now.count += 1;
        if let Some(index) = self.causes.iter().position(|one| one.has_same_cause(&denial)) {
            denial.add_earlier(&self.causes.remove(index));
        } else if self.causes.len() == DENIAL_CAUSES_MAX {
            self.causes.remove(0);
        }
        self.causes.push(denial);
    }

    fn denials(&self) -> u64 {
        self.now.count + self.before.count
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_machine::Namespace;

    use super::*;

    fn denial(at_ms: u64) -> Denials {
        Denials {
            limit: None,
            reason: DenialReason::RateLimited,
            would_deny: false,
            count: 1,
            first_ms: at_ms,
            last_ms: at_ms,
            cost: 1,
            remaining: 0,
        }
    }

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
                    top.record_denial(
                        &object("a", &format!("heavy {number}")),
                        "it",
                        denial(1_000),
                    );
                }
            }
            for number in 0..20 {
                let name = format!("light {round} {number}");
                top.record_denial(&object("a", &name), "it", denial(1_000));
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
        (0..3).for_each(|_| top.record_denial(&one, "i", denial(period)));
        (0..2).for_each(|_| top.record_denial(&other, "j", denial(2 * period)));
        let pair = |name: &str, count| (name.to_owned(), count);
        assert_eq!(counts(2 * period), [pair("i", 3), pair("j", 2)]);
        // A denial with an old timestamp must not move the tracker back to an earlier interval.
        top.record_denial(&one, "i", denial(period));
        assert_eq!(counts(2 * period), [pair("i", 4), pair("j", 2)]);
        let (since_ms, of_one) = top.most_denied(Some(one.namespace), 9, 2 * period);
        assert_eq!((since_ms, of_one.len()), (period, 1));
        assert_eq!(counts(3 * period), [pair("j", 2), pair("i", 1)]);
        assert_eq!(counts(5 * period), []);
    }

    #[test]
    fn the_latest_causes_of_denials_outlast_the_counts() {
        let top = TopK::default();
        let limiter = object("a", "api:acme");
        for (at_ms, limit) in (1..).zip(["a", "b", "c", "d", "a", "e"]) {
            let denial = Denials { limit: Some(limit.to_owned()), ..denial(at_ms) };
            top.record_denial(&limiter, "acme", denial);
        }
        assert_eq!(top.most_denied(None, 9, 100 * TOP_PERIOD_MS).1, []);
        let found = top.find_denials("acme").into_iter().map(|(_, one)| {
            format!("{} {}: {}..{}", one.limit.unwrap(), one.count, one.first_ms, one.last_ms)
        });
        assert_eq!(Vec::from_iter(found), ["e 1: 6..6", "a 2: 1..5", "d 1: 4..4", "c 1: 3..3"]);
        assert_eq!(top.find_denials("globex"), []);
    }
}
