//! The counters of one identifier, and how a limit is matched to its counter.
//!
//! A counter is identified by its limit's name, algorithm and window ([`Limit::shares_counter`]). Requests under other
//! limits do not affect it. A token bucket is also specific to inline configs or to one policy, because only a policy
//! records which rate applied when.
//!
//! The Durable Objects guide requires one special case: a check whose `config` is a single unnamed fixed window applies
//! its own `windowMs` to the counter of the last such check.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit};

use super::counter::{self, Counter};
use super::meter::{TimeSpan, type_hash};
use super::rule::Rule;
use super::{CountMode, LimitClaim, Request, ReservationRef};
use crate::format::COUNTS_MAX;
use crate::outcome::{Decision, LimitDecision, Rejection};

/// The counters of one identifier, at most one for each limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters(pub Vec<LimitCounter>);

/// A counter, with the limit that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitCounter {
    /// The limit of the last request that was counted here.
    #[serde(with = "tallykeep_primitives::limit::stored")]
    pub limit: Limit,
    /// Where the limit was defined. This is [`Origin::Guide`] only if every request so far specified a single unnamed
    /// fixed window, as in the Durable Objects guide. The next such request may then change the window's length.
    pub origin: Origin,
    /// The counter's state.
    pub counter: Counter,
}

/// The source of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// A `config` in the form of the Durable Objects guide: a single unnamed fixed window.
    Guide,
    /// Any other `config` in a request.
    Config,
    /// A policy or one of its exceptions. The value is the hash of the policy's type, because several types can share
    /// an object that the client names.
    Policy(u64),
    /// A meter's period. Used only where a reservation records what it has counted in a meter instead of a counter; see
    /// [`LimitClaim`].
    Meter(TimeSpan),
}

impl Origin {
    pub(super) fn policy(type_: &str) -> Self {
        Self::Policy(type_hash(type_))
    }
}

impl LimitCounter {
    /// Returns true if this is the counter of `limit` from `origin`.
    pub fn belongs_to(&self, limit: &Limit, origin: Origin) -> bool {
        self.limit.shares_counter(limit)
            && (limit.algorithm != Algorithm::TokenBucket || self.origin == origin)
    }
}

impl Counters {
    /// Returns the counter of a limit, unless it has expired at `now_ms`.
    pub fn get(&self, limit: &Limit, origin: Origin, now_ms: u64) -> Option<&LimitCounter> {
        self.find_index(limit, origin, now_ms).map(|at| &self.0[at])
    }

    fn find_index(&self, limit: &Limit, origin: Origin, now_ms: u64) -> Option<usize> {
        let find = |predicate: &dyn Fn(&LimitCounter) -> bool| {
            self.0.iter().position(|one| predicate(one) && now_ms < one.counter.ends_ms())
        };
        let both_guide =
            |one: &LimitCounter| origin == Origin::Guide && one.origin == Origin::Guide;
        find(&|one| one.belongs_to(limit, origin)).or_else(|| find(&both_guide))
    }

    /// Evaluates a request against one limit of `rule`. Returns the decision, and the new counter if it changes.
    pub(super) fn evaluate(
        &self,
        rule: &Rule,
        limit: &Limit,
        (cost, count): (u64, CountMode),
        now_ms: u64,
    ) -> (LimitDecision, Option<Counter>) {
        let counter = self.get(limit, rule.limit_origin(count), now_ms).map(|tally| &tally.counter);
        counter::acquire(counter, limit, Request { cost, count, now_ms, rule: Some(rule) })
    }

    /// Decides a request at `now_ms`, and counts it in all of its limits or in none. A charge is always counted. The
    /// returned flag is true if a counter has changed.
    pub(super) fn acquire(
        &mut self,
        rule: &Rule,
        limits: &[Limit],
        cost: &Cost,
        count: CountMode,
        now_ms: u64,
    ) -> Result<(Decision, bool), Rejection> {
        let origin = rule.limit_origin(count);
        let decide = |limit: &Limit, cost| self.evaluate(rule, limit, (cost, count), now_ms);
        if let [limit] = limits {
            // Fast path without allocations: most checks have a single limit.
            let (limit_decision, counter) = decide(limit, cost.for_limit(limit));
            let is_changed = counter.is_some();
            counter.map(|counter| self.set(limit, origin, counter, now_ms)).transpose()?;
            let decision =
                Decision { limit_decision, limits: Vec::new(), would_deny: false, now_ms };
            return Ok((decision, is_changed));
        }
        let mut all: Vec<_> =
            limits.iter().map(|limit| decide(limit, cost.for_limit(limit))).collect();
        if all.iter().any(|(limit_decision, _)| !limit_decision.allowed) {
            for (limit, one) in limits.iter().zip(&mut all).filter(|(_, one)| one.0.allowed) {
                *one = decide(limit, 0);
            }
        }
        let (mut decisions, mut is_changed) = (Vec::with_capacity(limits.len()), false);
        for (limit, (limit_decision, counter)) in limits.iter().zip(all) {
            decisions.push((limit.name.clone(), limit_decision));
            is_changed |= counter.is_some();
            counter.map(|counter| self.set(limit, origin, counter, now_ms)).transpose()?;
        }
        let (_, limit_decision) =
            *LimitDecision::strictest(&decisions, |(_, limit_decision)| limit_decision);
        let decision = Decision { limit_decision, limits: decisions, would_deny: false, now_ms };
        Ok((decision, is_changed))
    }

    fn set(
        &mut self,
        limit: &Limit,
        origin: Origin,
        counter: Counter,
        now_ms: u64,
    ) -> Result<(), Rejection> {
        self.remove_expired(now_ms);
        let at = self.find_index(limit, origin, now_ms);
        // Once a policy or a reservation has counted here, the count keeps its window.
        let before = at.map(|at| self.0[at].origin).filter(|_| origin == Origin::Guide);
        let origin = before.unwrap_or(origin);
        let tally = LimitCounter { limit: limit.clone(), origin, counter };
        match at {
            Some(at) => self.0[at] = tally,
            None if self.0.len() < COUNTS_MAX => self.0.push(tally),
            None => return Err(Rejection::LimitsFull),
        }
        Ok(())
    }

    /// Builds the record of what a new reservation has just counted in one limit.
    pub(super) fn new_claim(
        &self,
        (limit, origin): (&Limit, Origin),
        reserved: u64,
        mark: ReservationRef,
        now_ms: u64,
    ) -> LimitClaim {
        let mark = self.get(limit, origin, now_ms).filter(|_| reserved > 0).map(|tally| {
            let until_ms = match &tally.counter {
                Counter::Concurrency(_) => mark.until_ms,
                // The bucket's other usage may be refunded, so only the reservation's own refill time is certain.
                Counter::TokenBucket(bucket) => {
                    now_ms.saturating_add(bucket.time_to_refill_ms(reserved))
                }
                window => window.ends_ms(),
            };
            ReservationRef { until_ms, ..mark }
        });
        LimitClaim { limit: limit.clone(), origin, reserved, requests: reserved, mark }
    }

    /// Returns the counter in which a reservation's requests (`claim`) were counted, or the counter that has replaced
    /// it.
    pub(super) fn find_for_claim(
        &mut self,
        claim: &LimitClaim,
        now_ms: u64,
    ) -> Option<&mut Counter> {
        let at = self.find_index(&claim.limit, claim.origin, now_ms)?;
        Some(&mut self.0[at].counter)
    }

    /// Adds `cost` to the counter in which a reservation (`claim`) was counted, even beyond its limit. The limit may
    /// have changed since the reservation was created. A window then keeps its length. A token bucket uses the rate of
    /// the current `rule`, or its stored rate if there is no rule.
    pub(super) fn charge(
        &mut self,
        claim: &LimitClaim,
        rule: Option<&Rule>,
        cost: u64,
        now_ms: u64,
    ) -> Result<(), Rejection> {
        let current =
            rule.and_then(|rule| rule.limits().find(|one| one.shares_counter(&claim.limit)));
        let request = Request { cost, count: CountMode::Charged, now_ms, rule };
        let Some(at) = self.find_index(&claim.limit, claim.origin, now_ms) else {
            let limit = current.unwrap_or(&claim.limit);
            let (_, new) = counter::acquire(None, limit, request);
            return new.map_or(Ok(()), |new| self.set(limit, claim.origin, new, now_ms));
        };
        self.0[at].origin = claim.origin;
        match &mut self.0[at] {
            LimitCounter { counter: Counter::FixedWindow(window), .. } => window.add(cost, None),
            LimitCounter { limit, counter, .. } => {
                *limit = current.unwrap_or(limit).clone();
                if let (_, Some(charged)) = counter::acquire(Some(counter), limit, request) {
                    *counter = charged;
                }
            }
        }
        Ok(())
    }

    /// Subtracts `amount` from the counters that match `filter`. Returns the largest amount subtracted from any of
    /// them.
    pub(super) fn refund(
        &mut self,
        amount: &Cost,
        filter: impl Fn(&LimitCounter) -> bool,
        now_ms: u64,
    ) -> u64 {
        let matching = self.0.iter_mut().filter(|one| filter(one));
        let refunds = matching.map(|one| one.counter.refund(amount.for_limit(&one.limit), now_ms));
        refunds.max().unwrap_or(0)
    }

    pub(super) fn remove_expired(&mut self, now_ms: u64) {
        self.0.retain(|one| now_ms < one.counter.ends_ms());
    }

    /// Returns when the last counter expires, in ms since the Unix epoch, or `None` if there are no counters.
    pub fn ends_ms(&self) -> Option<u64> {
        self.0.iter().map(|one| one.counter.ends_ms()).max()
    }
}
