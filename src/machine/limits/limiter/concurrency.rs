//! Concurrency: a request counts from its reservation until the reservation ends or expires.
//!
//! The state stores one count for each time at which reservations expire. There are few such times, because expiry
//! times are rounded up ([`crate::limits::reservation`]). So the state stays small, and an expired reservation stops
//! counting even if its client has crashed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::limit::{Algorithm, Limit};

use super::{CountMode, Request, ReservationRef};
use crate::format::RESERVED_RETRY_MS;
use crate::outcome::{Decision, LimitDecision};

/// The stored state of a concurrency limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Concurrency {
    /// The number of the first reservation counted in this state. After a reset, it distinguishes old reservations from
    /// new ones that expire at the same time.
    pub first: u64,
    /// The number of running requests, by the time at which their reservations expire, in ms since the Unix epoch.
    pub until_ms: BTreeMap<u64, u64>,
}

impl Concurrency {
    /// Returns when the last reservation expires, in ms since the Unix epoch.
    pub fn ends_ms(&self) -> u64 {
        self.until_ms.last_key_value().map_or(0, |(until_ms, _)| *until_ms)
    }

    /// Returns the number of requests that count against the limit at `now_ms`.
    pub fn count_at(&self, now_ms: u64) -> u64 {
        let counting = self.until_ms.iter().filter(|(until_ms, _)| now_ms < **until_ms);
        counting.fold(0, |sum, (_, requests)| sum.saturating_add(*requests))
    }

    /// Releases at most `amount` requests of a reservation, and returns the number released.
    pub(super) fn release(
        &mut self,
        ReservationRef { number, until_ms }: ReservationRef,
        amount: u64,
    ) -> u64 {
        if number < self.first {
            return 0;
        }
        let Some(requests) = self.until_ms.get_mut(&until_ms) else { return 0 };
        let released = amount.min(*requests);
        *requests -= released;
        if *requests == 0 {
            self.until_ms.remove(&until_ms);
        }
        released
    }

    /// Moves the expiry of `amount` requests of a reservation to `new_ms`, which may be earlier or later.
    pub(super) fn move_expiry(&mut self, reservation: ReservationRef, amount: u64, new_ms: u64) {
        let moved = self.release(reservation, amount);
        if moved > 0 {
            let requests = self.until_ms.entry(new_ms).or_default();
            *requests = requests.saturating_add(moved);
        }
    }
}

/// Applies a request to a concurrency limit. See [`super::counter::acquire`].
pub(super) fn acquire(
    state: Option<Concurrency>,
    limit: &Limit,
    Request { cost, mode, now_ms, .. }: Request,
) -> (LimitDecision, Option<Concurrency>) {
    let new =
        Concurrency { first: mode.reservation_number().unwrap_or(0), ..Concurrency::default() };
    let mut state = state.unwrap_or(new);
    let fits = state.count_at(now_ms).saturating_add(cost.max(1)) <= limit.requests;
    // A charge counts nothing here, because its request has already finished.
    let allowed = mode == CountMode::Charged || fits;
    let retry_ms = if allowed { now_ms } else { now_ms.saturating_add(RESERVED_RETRY_MS) };

    let mut is_counted = false;
    if let CountMode::Reserved(reservation) = mode
        && allowed
        && cost > 0
    {
        // Expired reservations are dropped here, so that the state stays small.
        state.until_ms.retain(|until_ms, _| now_ms < *until_ms);
        let requests = state.until_ms.entry(reservation.until_ms).or_default();
        *requests = requests.saturating_add(cost);
        is_counted = true;
    }

    let remaining = limit.requests.saturating_sub(state.count_at(now_ms));
    let reset_ms = state.ends_ms().max(now_ms);
    let limit_decision =
        LimitDecision { allowed, remaining, reset_ms, retry_ms, ..LimitDecision::for_limit(limit) };
    (limit_decision, is_counted.then_some(state))
}

/// Marks a plain check that a soft concurrency limit would reject if it were enforced, because only a reservation can count
/// against it. `decision` was made under `limits`.
pub(super) fn mark_unreserved(decision: &mut Decision, limits: &[Limit], cost: &Cost) {
    for (limit, (_, marked)) in limits.iter().zip(&mut decision.limits) {
        if limit.algorithm == Algorithm::Concurrency && limit.soft && cost.for_limit(limit) > 0 {
            marked.allowed = false;
            marked.reason.get_or_insert(DenialReason::OpenReservations);
            decision.would_deny = decision.limit_decision.allowed;
        }
    }
}
