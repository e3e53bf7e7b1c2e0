//! The counters of one identifier, and the rule for what a count belongs to.
//!
//! A count belongs to a limit's name, algorithm and window ([`Limit::shares_count`]). No request under another limit
//! touches it. A token bucket also belongs to configs or to one policy: only that knows which rate applied when.
//!
//! There is one exception, which the Durable Objects guide demands: a check whose `config` is a single fixed
//! window without a name applies its own `windowMs` to the count of the last such check.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit};

use super::counter::{self, Counter};
use super::meter::{Span, type_hash};
use super::rule::Rule;
use super::{Count, Hold, Mark, Request};
use crate::format::COUNTS_MAX;
use crate::outcome::{Decision, LimitDecision, Refusal};

/// The counters of one identifier. No two belong to the same limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters(pub Vec<Tally>);

/// A counter, and what it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// The limit that has last counted here.
    #[serde(with = "tallykeep_primitives::limit::stored")]
    pub limit: Limit,
    /// Where that limit has come from. [`Origin::Guide`] only if all have, so that the next one may bring another window.
    pub origin: Origin,
    /// The count.
    pub counter: Counter,
}

/// Where a limit comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// A `config` in the guide's form: a single fixed window without a name.
    Guide,
    /// Another `config`.
    Config,
    /// A policy, or an exception from it, with a hash of its type. Several types meet in an object that the client names.
    Policy(u64),
    /// Only in a [`Hold`]: it is for a meter, and not for a counter.
    Meter(Span),
}

impl Origin {
    pub(super) fn policy(type_: &str) -> Self {
        Self::Policy(type_hash(type_))
    }
}

impl Tally {
    /// Whether this is the count of `limit`.
    pub fn belongs_to(&self, limit: &Limit, origin: Origin) -> bool {
        self.limit.shares_count(limit)
            && (limit.algorithm != Algorithm::TokenBucket || self.origin == origin)
    }
}

impl Counters {
    /// The counter of a limit, unless it has expired at `now_ms`.
    pub fn get(&self, limit: &Limit, origin: Origin, now_ms: u64) -> Option<&Tally> {
        self.position(limit, origin, now_ms).map(|at| &self.0[at])
    }

    fn position(&self, limit: &Limit, origin: Origin, now_ms: u64) -> Option<usize> {
        let find = |is_it: &dyn Fn(&Tally) -> bool| {
            self.0.iter().position(|one| is_it(one) && now_ms < one.counter.ends_ms())
        };
        let are_guides = |one: &Tally| origin == Origin::Guide && one.origin == Origin::Guide;
        find(&|one| one.belongs_to(limit, origin)).or_else(|| find(&are_guides))
    }

    /// The decision of one limit of `rule` on a request, and its counter afterwards if that changes.
    pub(super) fn limit_decision(
        &self,
        rule: &Rule,
        limit: &Limit,
        (cost, count): (u64, Count),
        now_ms: u64,
    ) -> (LimitDecision, Option<Counter>) {
        let counter = self.get(limit, rule.origin(count), now_ms).map(|tally| &tally.counter);
        counter::take(counter, limit, Request { cost, count, now_ms, rule: Some(rule) })
    }

    /// Decides a request at `now_ms`: it is counted in all its limits, or in none. A charge is always counted. Returns
    /// whether a counter has changed.
    pub(super) fn take(
        &mut self,
        rule: &Rule,
        limits: &[Limit],
        cost: &Cost,
        count: Count,
        now_ms: u64,
    ) -> Result<(Decision, bool), Refusal> {
        let origin = rule.origin(count);
        let decide = |limit: &Limit, cost| self.limit_decision(rule, limit, (cost, count), now_ms);
        if let [limit] = limits {
            // Most checks have one limit. They need no lists.
            let (limit_decision, counter) = decide(limit, cost.of(limit));
            let is_changed = counter.is_some();
            counter.map(|counter| self.set(limit, origin, counter, now_ms)).transpose()?;
            let decision =
                Decision { limit_decision, limits: Vec::new(), would_refuse: false, now_ms };
            return Ok((decision, is_changed));
        }
        let mut all: Vec<_> = limits.iter().map(|limit| decide(limit, cost.of(limit))).collect();
        if all.iter().any(|(limit_decision, _)| !limit_decision.allowed) {
            for (limit, one) in limits.iter().zip(&mut all).filter(|(_, one)| one.0.allowed) {
                *one = decide(limit, 0);
            }
        }
        let (mut limit_decisions, mut is_changed) = (Vec::with_capacity(limits.len()), false);
        for (limit, (limit_decision, counter)) in limits.iter().zip(all) {
            limit_decisions.push((limit.name.clone(), limit_decision));
            is_changed |= counter.is_some();
            counter.map(|counter| self.set(limit, origin, counter, now_ms)).transpose()?;
        }
        let (_, limit_decision) =
            *LimitDecision::deciding(&limit_decisions, |(_, limit_decision)| limit_decision);
        Ok((
            Decision { limit_decision, limits: limit_decisions, would_refuse: false, now_ms },
            is_changed,
        ))
    }

    fn set(
        &mut self,
        limit: &Limit,
        origin: Origin,
        counter: Counter,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        self.remove_ended(now_ms);
        let at = self.position(limit, origin, now_ms);
        // Once a policy or a reservation has counted here, the count keeps its window.
        let before = at.map(|at| self.0[at].origin).filter(|_| origin == Origin::Guide);
        let origin = before.unwrap_or(origin);
        let tally = Tally { limit: limit.clone(), origin, counter };
        match at {
            Some(at) => self.0[at] = tally,
            None if self.0.len() < COUNTS_MAX => self.0.push(tally),
            None => return Err(Refusal::LimitsFull),
        }
        Ok(())
    }

    /// What a reservation holds in a limit, in which it has just been counted.
    pub(super) fn hold(
        &self,
        (limit, origin): (&Limit, Origin),
        reserved: u64,
        mark: Mark,
        now_ms: u64,
    ) -> Hold {
        let mark = self.get(limit, origin, now_ms).filter(|_| reserved > 0).map(|tally| {
            let until_ms = match &tally.counter {
                Counter::Concurrency(_) => mark.until_ms,
                // What others have used may be given back.
                Counter::TokenBucket(bucket) => now_ms.saturating_add(bucket.refill_ms(reserved)),
                window => window.ends_ms(),
            };
            Mark { until_ms, ..mark }
        });
        Hold { limit: limit.clone(), origin, reserved, requests: reserved, mark }
    }

    /// The counter in which a reservation was counted, or the one that has taken its place.
    pub(super) fn of_hold(&mut self, hold: &Hold, now_ms: u64) -> Option<&mut Counter> {
        let at = self.position(&hold.limit, hold.origin, now_ms)?;
        Some(&mut self.0[at].counter)
    }

    /// Adds `cost` to a reservation's count, even beyond its limit. The reservation's own limit may be old, so a window keeps
    /// its length, and a bucket goes by the rate of `rule`, which is what applies now, or else by its stored rate.
    pub(super) fn charge(
        &mut self,
        hold: &Hold,
        rule: Option<&Rule>,
        cost: u64,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let current = rule.and_then(|rule| rule.limits().find(|one| one.shares_count(&hold.limit)));
        let request = Request { cost, count: Count::Charged, now_ms, rule };
        let Some(at) = self.position(&hold.limit, hold.origin, now_ms) else {
            let limit = current.unwrap_or(&hold.limit);
            let (_, new) = counter::take(None, limit, request);
            return new.map_or(Ok(()), |new| self.set(limit, hold.origin, new, now_ms));
        };
        self.0[at].origin = hold.origin;
        match &mut self.0[at] {
            Tally { counter: Counter::FixedWindow(window), .. } => window.add(cost, None),
            Tally { limit, counter, .. } => {
                *limit = current.unwrap_or(limit).clone();
                if let (_, Some(charged)) = counter::take(Some(counter), limit, request) {
                    *counter = charged;
                }
            }
        }
        Ok(())
    }

    /// Subtracts `amount` from the counters that are meant. Returns the most that one has given back.
    pub(super) fn refund(
        &mut self,
        amount: &Cost,
        is_meant: impl Fn(&Tally) -> bool,
        now_ms: u64,
    ) -> u64 {
        let meant = self.0.iter_mut().filter(|one| is_meant(one));
        meant.map(|one| one.counter.give_back(amount.of(&one.limit), now_ms)).max().unwrap_or(0)
    }

    pub(super) fn remove_ended(&mut self, now_ms: u64) {
        self.0.retain(|one| now_ms < one.counter.ends_ms());
    }

    /// When the last counter expires, in ms since the Unix epoch; `None` if there are none.
    pub fn ends_ms(&self) -> Option<u64> {
        self.0.iter().map(|one| one.counter.ends_ms()).max()
    }
}
