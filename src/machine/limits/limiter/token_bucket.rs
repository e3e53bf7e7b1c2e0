//! A token bucket: `requests` are refilled evenly over `windowMs`, and at most `burst` are admitted at once.
//!
//! The state stores the used amount rather than the remaining one, so that an unused bucket needs no state. It is an
//! integer in units of 1/`windowMs` request. Each ms refills `requests` units, so nothing is ever rounded.
//!
//! A request that is over the limit consumes nothing. Only a counted request applies the refill, because only its rule
//! has the current rate. A refund needs no rate: the result is the same before or after a refill.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::Limit;

use super::reserved::OpenReservations;
use super::{CountMode, Request};
use crate::format::RATE_KEPT_MS;
use crate::outcome::LimitDecision;

/// The stored state of a token bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenBucket {
    /// The used amount at `at_ms`, in units of 1/`window_ms` request.
    pub used: u128,
    /// When a request was last counted, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The limit's window, in ms.
    pub window_ms: u64,
    /// Number of requests refilled per window, at least 1. Taken from the limit of the last counted request.
    pub requests: u64,
    /// Whether the bucket stays stored after it has refilled, in case its rate is lowered later. It then stays until a
    /// rate of 1 request per window would have refilled it. True once a policy, or a limit with a `burst`, has used the
    /// bucket.
    pub is_kept: bool,
    /// The bucket's open reservations.
    pub pending: OpenReservations,
}

impl TokenBucket {
    /// Returns when the bucket is considered full again, in ms since the Unix epoch. This takes at least one window.
    /// Otherwise a briefly applied high rate would erase requests that were counted under a lower rate.
    pub fn ends_ms(&self) -> u64 {
        if self.used == 0 {
            return 0;
        }
        let slowest_ms =
            if self.is_kept { ms_to_refill(self.used, 1).min(RATE_KEPT_MS) } else { 0 };
        let kept_ms = ms_to_refill(self.used, self.requests).max(self.window_ms).max(slowest_ms);
        self.at_ms.saturating_add(kept_ms)
    }

    /// Returns the number of requests used at `now_ms`, rounded up, assuming that the rate has not changed.
    pub fn count_at(&self, now_ms: u64) -> u64 {
        let used = self.used.saturating_sub(refill_units(self.at_ms, now_ms, self.requests));
        u64::try_from(used.div_ceil(self.window_ms.into())).unwrap_or(u64::MAX)
    }

    fn to_units(&self, requests: u64) -> u128 {
        u128::from(requests) * u128::from(self.window_ms)
    }

    /// Settles a reservation, and returns the number of refunded requests. See [`super::Counter::settle`].
    pub(super) fn settle(
        &mut self,
        reservation: u64,
        reserved: u64,
        surplus: u64,
        now_ms: u64,
    ) -> u64 {
        let before = self.count_at(now_ms);
        self.used = self.pending.settle(
            self.used,
            reservation,
            self.to_units(reserved),
            self.to_units(surplus),
        );
        (before - self.count_at(now_ms)).min(surplus)
    }

    /// Refunds at most `amount` requests, and returns the number refunded. A partly refilled request counts as one.
    pub(super) fn refund(&mut self, amount: u64, now_ms: u64) -> u64 {
        let refunded = self.count_at(now_ms).min(amount);
        self.used = self.used.saturating_sub(self.to_units(amount));
        refunded
    }
}

/// Returns the units refilled between two times, at a rate of `requests` per window.
fn refill_units(from_ms: u64, to_ms: u64, requests: u64) -> u128 {
    u128::from(to_ms.saturating_sub(from_ms)) * u128::from(requests)
}

/// Returns how long it takes to refill `units` at a rate of `requests` per window, in ms.
fn ms_to_refill(units: u128, requests: u64) -> u64 {
    u64::try_from(units.div_ceil(requests.into())).unwrap_or(u64::MAX)
}

/// Applies a request to a token bucket. See [`super::counter::acquire`].
pub(super) fn acquire(
    state: Option<TokenBucket>,
    limit: &Limit,
    Request { cost, mode, now_ms, rule }: Request,
) -> (LimitDecision, Option<TokenBucket>) {
    let mut bucket = state.unwrap_or_default();
    let ends_ms = bucket.ends_ms().max(now_ms);
    // Limits in the Raft log are not validated again, so these values may be 0.
    let window_ms = limit.window_ms.max(1);
    let requests = limit.requests.max(1);

    // A change of a policy cannot update all its buckets. So a bucket is refilled when it is next used: at its old rate
    // until the change, and at the new rate from then on.
    let changed_ms = rule.map_or(0, |rule| rule.changed_ms).min(now_ms).max(bucket.at_ms);
    let old_refill = refill_units(bucket.at_ms, changed_ms, bucket.requests);
    let new_refill = refill_units(changed_ms, now_ms, requests);
    let before = bucket.used.saturating_sub(old_refill).saturating_sub(new_refill);

    let is_from_policy = rule.is_some_and(|rule| !rule.is_config);
    bucket.is_kept |= is_from_policy || limit.burst.is_some();
    bucket.at_ms = now_ms;
    bucket.window_ms = window_ms;
    bucket.requests = requests;

    let capacity = bucket.to_units(limit.capacity());
    let after = before.saturating_add(bucket.to_units(cost.max(1)));
    let allowed = mode == CountMode::Charged || after <= capacity;
    let is_counted = allowed && cost > 0;

    // An uncounted request leaves the stored bucket unchanged, so that bucket is full at `ends_ms` at the latest.
    let refilled_ms = |units| now_ms.saturating_add(ms_to_refill(units, requests));
    let retry_ms = if allowed { now_ms } else { refilled_ms(after - capacity).min(ends_ms) };
    bucket.used = if is_counted { after } else { before };
    let reset_ms = if is_counted { refilled_ms(after) } else { refilled_ms(before).min(ends_ms) };
    let remaining = capacity.saturating_sub(bucket.used) / u128::from(window_ms);
    let remaining = u64::try_from(remaining).expect("at most the capacity");
    let limit_decision =
        LimitDecision { allowed, remaining, reset_ms, retry_ms, ..LimitDecision::for_limit(limit) };
    if is_counted {
        bucket.pending.add(before, after - before, mode.reservation_number());
    }
    (limit_decision, is_counted.then_some(bucket))
}
