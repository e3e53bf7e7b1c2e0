//! Concurrency: a request counts from its reservation until the reservation ends or expires.
//!
//! The state has one number for each time at which reservations expire. There are few such times, because a reservation
//! chooses them coarsely ([`crate::limits::reservation`]). So the state stays small, and an expired reservation stops counting
//! even if its client has crashed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::Limit;

use super::{Count, Mark, Request};
use crate::outcome::LimitDecision;

/// A refused client may try again so soon, in ms. A request can end at any moment. To wait until its reservation expires
/// would be certain, but often far too long.
const RETRY_MS: u64 = 1_000;

/// The stored state of a limit of concurrent requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Concurrency {
    /// The number of the first reservation. After a reset, it tells old reservations from new ones that expire at the same
    /// time.
    pub first: u64,
    /// The number of requests, by the time at which they stop counting, in ms since the Unix epoch.
    pub until_ms: BTreeMap<u64, u64>,
}

impl Concurrency {
    /// When no request counts any more, in ms since the Unix epoch.
    pub fn ends_ms(&self) -> u64 {
        self.until_ms.last_key_value().map_or(0, |(until_ms, _)| *until_ms)
    }

    /// The number of requests that count at `now_ms`.
    pub fn count_at(&self, now_ms: u64) -> u64 {
        let counting = self.until_ms.iter().filter(|(until_ms, _)| now_ms < **until_ms);
        counting.fold(0, |sum, (_, requests)| sum.saturating_add(*requests))
    }

    /// Subtracts at most `amount` requests of a reservation. Returns how many.
    pub(super) fn give_back(&mut self, Mark { number, until_ms }: Mark, amount: u64) -> u64 {
        if number < self.first {
            return 0;
        }
        let Some(requests) = self.until_ms.get_mut(&until_ms) else { return 0 };
        let given = amount.min(*requests);
        *requests -= given;
        if *requests == 0 {
            self.until_ms.remove(&until_ms);
        }
        given
    }

    /// Lets requests count for longer, or for less long.
    pub(super) fn extend(&mut self, mark: Mark, amount: u64, new_ms: u64) {
        let moved = self.give_back(mark, amount);
        if moved > 0 {
            let requests = self.until_ms.entry(new_ms).or_default();
            *requests = requests.saturating_add(moved);
        }
    }
}

/// See [`super::counter::take`].
pub(super) fn take(
    state: Option<Concurrency>,
    limit: &Limit,
    Request { cost, count, now_ms, .. }: Request,
) -> (LimitDecision, Option<Concurrency>) {
    let new = Concurrency { first: count.reservation().unwrap_or(0), ..Concurrency::default() };
    let mut state = state.unwrap_or(new);
    // A charge counts nothing here: the request is over.
    let allowed = count == Count::Charged
        || state.count_at(now_ms).saturating_add(cost.max(1)) <= limit.requests;
    let retry_ms = if allowed { now_ms } else { now_ms.saturating_add(RETRY_MS) };
    let until_ms = match count {
        Count::Reserved(mark) if allowed && cost > 0 => Some(mark.until_ms),
        _ => None,
    };
    if let Some(until_ms) = until_ms {
        state.until_ms.retain(|until_ms, _| now_ms < *until_ms);
        let requests = state.until_ms.entry(until_ms).or_default();
        *requests = requests.saturating_add(cost);
    }
    let remaining = limit.requests.saturating_sub(state.count_at(now_ms));
    let reset_ms = state.ends_ms().max(now_ms);
    let limit_decision =
        LimitDecision { allowed, limit: limit.requests, remaining, reset_ms, retry_ms };
    (limit_decision, until_ms.map(|_| state))
}
