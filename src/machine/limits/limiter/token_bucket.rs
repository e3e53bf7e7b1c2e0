//! A token bucket: `requests` are refilled evenly over `windowMs`, and at most `burst` are admitted at once.
//!
//! The state is what is used, not what is left, so that an unused bucket needs no state. It is an integer in units of
//! 1/`windowMs` request. In each ms, `requests` units are refilled, so nothing is ever rounded.
//!
//! A request that is over the limit takes nothing. Only a counted request brings the state up to date, because only
//! its rule knows the rates. Giving back needs no rate: it comes to the same whether that is before a refill or after it.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::Limit;

use super::reserved::Holds;
use super::{Count, Request, Rule, rates};
use crate::outcome::LimitDecision;

/// The longest time for which a refilled bucket is kept in case its rate is lowered, in ms. See [`TokenBucket::is_kept`].
const KEPT_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// The stored state of a token bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenBucket {
    /// What was used at `at_ms`, in units of 1/`window_ms` request.
    pub used: u128,
    /// When a request was last counted, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The limit's window, in ms.
    pub window_ms: u64,
    /// The `requests` of that request's limit, at least 1.
    pub requests: u64,
    /// Whether it is kept until a rate of 1 would have refilled it, in case its rate is lowered. True once a policy, or a
    /// limit with a `burst`, has counted here.
    pub is_kept: bool,
    /// Its open reservations.
    pub holds: Holds,
}

impl TokenBucket {
    /// When the bucket counts as full, in ms since the Unix epoch. That is after a window at the earliest: a high rate
    /// that has applied for a moment must not refill what a lower one has counted.
    pub fn ends_ms(&self) -> u64 {
        if self.used == 0 {
            return 0;
        }
        let slowest_ms = if self.is_kept { ms_to_refill(self.used, 1).min(KEPT_MS_MAX) } else { 0 };
        let kept_ms = ms_to_refill(self.used, self.requests).max(self.window_ms).max(slowest_ms);
        self.at_ms.saturating_add(kept_ms)
    }

    /// The number of requests that are used at `now_ms`, rounded up, if the rate has not changed.
    pub fn count_at(&self, now_ms: u64) -> u64 {
        let used = self.used.saturating_sub(refilled(self.at_ms, now_ms, self.requests));
        u64::try_from(used.div_ceil(self.window_ms.into())).unwrap_or(u64::MAX)
    }

    /// How long it takes to refill `requests` at the stored rate, in ms.
    pub(super) fn refill_ms(&self, requests: u64) -> u64 {
        ms_to_refill(self.units(requests), self.requests)
    }

    fn units(&self, requests: u64) -> u128 {
        u128::from(requests) * u128::from(self.window_ms)
    }

    /// See [`super::Counter::end`].
    pub(super) fn end(&mut self, number: u64, reserved: u64, surplus: u64, now_ms: u64) -> u64 {
        let before = self.count_at(now_ms);
        self.used = self.holds.end(self.used, number, self.units(reserved), self.units(surplus));
        (before - self.count_at(now_ms)).min(surplus)
    }

    /// Puts back at most `amount` requests and returns how many. A request that is partly refilled counts as one.
    pub(super) fn give_back(&mut self, amount: u64, now_ms: u64) -> u64 {
        let given = self.count_at(now_ms).min(amount);
        self.used = self.used.saturating_sub(self.units(amount));
        given
    }
}

/// The units that are refilled between two times.
fn refilled(from_ms: u64, to_ms: u64, requests: u64) -> u128 {
    u128::from(to_ms.saturating_sub(from_ms)) * u128::from(requests)
}

/// How long it takes to refill `units`, in ms.
fn ms_to_refill(units: u128, requests: u64) -> u64 {
    u64::try_from(units.div_ceil(requests.into())).unwrap_or(u64::MAX)
}

/// See [`super::counter::take`].
pub(super) fn take(
    state: Option<TokenBucket>,
    limit: &Limit,
    Request { cost, count, now_ms, rule }: Request,
) -> (LimitDecision, Option<TokenBucket>) {
    let mut bucket = state.unwrap_or_default();
    let ends_ms = bucket.ends_ms().max(now_ms);
    // The bounds of limits in the log are not checked again.
    let (window_ms, mut requests) = (limit.window_ms.max(1), limit.requests.max(1));
    let rates = rule.and_then(Rule::rates);
    let is_policy = rates.is_some();
    // A `config` applies its rate to the past. A release could not undo that, so a reservation raises no rate before its
    // commit. Nor does a late cost without a rule, whose limit may be old.
    let is_tentative = !is_policy && (count.reservation().is_some() || rule.is_none());
    if is_tentative && bucket.used > refilled(bucket.at_ms, now_ms, bucket.requests) {
        requests = requests.min(bucket.requests);
    }
    let refill = match rates {
        Some(rates) if bucket.used > 0 => {
            rates::refilled(rates, limit, &(bucket.at_ms..now_ms), bucket.requests.min(requests))
        }
        _ => refilled(bucket.at_ms, now_ms, requests),
    };
    let before = bucket.used.saturating_sub(refill);
    bucket.is_kept |= is_policy || limit.burst.is_some();
    (bucket.at_ms, bucket.window_ms, bucket.requests) = (now_ms, window_ms, requests);

    let capacity = bucket.units(limit.capacity());
    let after = before.saturating_add(bucket.units(cost.max(1)));
    let allowed = count == Count::Charged || after <= capacity;
    let is_counted = allowed && cost > 0;
    let refilled_ms = |units| now_ms.saturating_add(ms_to_refill(units, requests));
    let retry_ms = match limit.requests {
        _ if allowed => now_ms,
        // Nothing is ever admitted.
        0 => now_ms.saturating_add(window_ms),
        _ => refilled_ms(after - capacity).min(ends_ms),
    };
    bucket.used = if is_counted { after } else { before };
    let reset_ms = if is_counted { refilled_ms(after) } else { refilled_ms(before).min(ends_ms) };
    let remaining = capacity.saturating_sub(bucket.used) / u128::from(window_ms);
    let remaining = u64::try_from(remaining).expect("at most the capacity");
    let limit_decision =
        LimitDecision { allowed, limit: limit.capacity(), remaining, reset_ms, retry_ms };
    if is_counted {
        bucket.holds.rise(before, after - before, count.reservation());
    }
    (limit_decision, is_counted.then_some(bucket))
}
