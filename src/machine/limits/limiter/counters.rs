//! The counters of one identifier, and how a limit is matched to its counter.
//!
//! A counter is identified by its limit's name, algorithm and window ([`Limit::shares_counter`]). Requests under other
//! limits do not affect it. Metered limits have no counters: see [`crate::limits::billing`].
//!
//! The Durable Objects guide requires one special case: a check that is not strict, and whose `config` is a single unnamed
//! fixed window, applies its own `windowMs` to the counter of the last such check.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::limit::{Algorithm, Limit};

use super::counter::{self, Counter};
use super::rule::Rule;
use super::{CountMode, LimitClaim, Request};
use crate::format::{COUNTS_MAX, RESERVED_RETRY_MS};
use crate::outcome::{LimitDecision, Rejection};

/// The counters of one identifier, at most one for each limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters(pub Vec<LimitCounter>);

/// A counter, with the limit that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitCounter {
    /// The limit of the last request that was counted here.
    #[serde(with = "tallykeep_primitives::limit::stored")]
    pub limit: Limit,
    /// Whether every request so far specified a single unnamed fixed window, as in the Durable Objects guide. The next such
    /// request may then change the window's length.
    pub is_guide: bool,
    /// The counter's state.
    pub counter: Counter,
}

impl Counters {
    /// Returns the counter of a limit, unless it has expired at `now_ms`. See [`LimitCounter::is_guide`].
    pub fn get(&self, limit: &Limit, is_guide: bool, now_ms: u64) -> Option<&LimitCounter> {
        self.find_index(limit, is_guide, now_ms).map(|index| &self.0[index])
    }

    fn find_index(&self, limit: &Limit, is_guide: bool, now_ms: u64) -> Option<usize> {
        let find = |predicate: &dyn Fn(&LimitCounter) -> bool| {
            self.0.iter().position(|stored| predicate(stored) && now_ms < stored.counter.ends_ms())
        };
        match find(&|stored| stored.limit.shares_counter(limit)) {
            // A request in the guide's form takes over the window of the previous such request.
            None if is_guide => find(&|stored| stored.is_guide),
            index => index,
        }
    }

    /// If `limit` has no open window of its own, returns the limit of one that differs only in its time zone. The windows of
    /// `request`, which contains the other limits of the same request, are left out.
    pub(super) fn find_in_other_zone<'a>(
        &self,
        limit: &Limit,
        request: impl Iterator<Item = &'a Limit> + Clone,
        now_ms: u64,
    ) -> Option<&Limit> {
        if limit.period.is_none() || self.find_index(limit, false, now_ms).is_some() {
            return None;
        }
        let open = self.0.iter().filter(|stored| now_ms < stored.counter.ends_ms());
        open.map(|stored| &stored.limit).find(|stored| {
            limit.continues_count(stored)
                && !request.clone().any(|used| used.shares_counter(stored))
        })
    }

    /// Evaluates a request against one limit of `rule`. Returns the decision, and the new counter if it changes.
    pub(super) fn evaluate(
        &self,
        rule: &Rule,
        limit: &Limit,
        cost: u64,
        mode: CountMode,
        now_ms: u64,
    ) -> (LimitDecision, Option<Counter>) {
        let counter = self.get(limit, rule.is_guide(mode), now_ms).map(|stored| &stored.counter);
        let request = Request { cost, mode, now_ms, rule: Some(rule) };
        let (mut decision, changed) = counter::acquire(counter, limit, request);
        if decision.allowed {
            return (decision, changed);
        }

        let can_fit = cost.max(1) <= limit.capacity();
        decision.reason = Some(match limit.algorithm {
            Algorithm::Concurrency if can_fit => DenialReason::OpenReservations,
            _ => DenialReason::RateLimited,
        });
        if !can_fit {
            decision.retry_ms = LimitDecision::NEVER_MS;
        } else if let Some(counter) = counter {
            // Open reservations can be released at any moment, so the client should not wait for their counts to expire.
            let mut released = counter.clone();
            released.release_reservations(mode.reservation_number());
            let (after_release, _) = counter::acquire(Some(&released), limit, request);
            let soonest_ms = now_ms.saturating_add(RESERVED_RETRY_MS);
            let released_retry_ms = after_release.retry_ms.max(soonest_ms);
            decision.retry_ms = decision.retry_ms.min(released_retry_ms);
        }
        (decision, changed)
    }

    /// Stores the counter of a limit.
    pub(super) fn set(
        &mut self,
        limit: &Limit,
        is_guide: bool,
        counter: Counter,
        now_ms: u64,
    ) -> Result<(), Rejection> {
        self.remove_expired(now_ms);
        let index = self.find_index(limit, is_guide, now_ms);
        // Once a policy or a reservation has counted here, the count keeps its window.
        let is_guide = is_guide && index.is_none_or(|index| self.0[index].is_guide);
        match index {
            Some(index) => {
                let stored = &mut self.0[index];
                if stored.limit != *limit {
                    stored.limit = limit.clone();
                }
                stored.is_guide = is_guide;
                stored.counter = counter;
            }
            None if self.0.len() < COUNTS_MAX => {
                self.0.reserve_exact(1);
                self.0.push(LimitCounter { limit: limit.clone(), is_guide, counter });
            }
            None => return Err(Rejection::LimitsFull),
        }
        Ok(())
    }

    /// Returns the counter in which a reservation's requests (`claim`) were counted, or the counter that has replaced
    /// it.
    pub(super) fn find_for_claim(
        &mut self,
        claim: &LimitClaim,
        now_ms: u64,
    ) -> Option<&mut Counter> {
        let index = self.find_index(&claim.limit, false, now_ms)?;
        Some(&mut self.0[index].counter)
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
        let current = rule.and_then(|rule| rule.find_by_counter(&claim.limit));
        let request = Request { cost, mode: CountMode::Charged, now_ms, rule };
        let Some(index) = self.find_index(&claim.limit, false, now_ms) else {
            // The reservation's counter has expired, so the cost starts a new one.
            let limit = current.unwrap_or(&claim.limit);
            if let (_, Some(counter)) = counter::acquire(None, limit, request) {
                self.set(limit, false, counter, now_ms)?;
            }
            return Ok(());
        };
        self.0[index].is_guide = false;
        match &mut self.0[index] {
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
        let mut largest = 0;
        for stored in self.0.iter_mut().filter(|stored| filter(stored)) {
            let refunded = stored.counter.refund(amount.for_limit(&stored.limit), now_ms);
            largest = largest.max(refunded);
        }
        largest
    }

    pub(super) fn remove_expired(&mut self, now_ms: u64) {
        self.0.retain(|stored| now_ms < stored.counter.ends_ms());
    }

    /// Returns when the last counter expires, in ms since the Unix epoch, or `None` if there are no counters.
    pub fn ends_ms(&self) -> Option<u64> {
        self.0.iter().map(|stored| stored.counter.ends_ms()).max()
    }
}
