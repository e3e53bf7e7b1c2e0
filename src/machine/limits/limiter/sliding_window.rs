//! A sliding window, estimated from two fixed ones.
//!
//! The requests of the current window count in full. Those of the previous window are weighted by how much of it the
//! last `windowMs` still overlap, as if they had arrived evenly. The first window starts at the first admitted request.
//!
//! A request that is over the limit is not counted.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::Limit;

use super::reserved::OpenReservations;
use super::{CountMode, Request};
use crate::outcome::LimitDecision;

/// The stored state of a sliding window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlidingWindow {
    /// When the current window started, in ms since the Unix epoch.
    pub start_ms: u64,
    /// The length of both windows, in ms.
    pub window_ms: u64,
    /// The number of allowed requests in the previous window.
    pub previous: u64,
    /// The number of allowed requests in the current window.
    pub count: u64,
    /// The open reservations of the previous window.
    pub previous_pending: OpenReservations,
    /// The open reservations of the current window.
    pub pending: OpenReservations,
}

impl SlidingWindow {
    /// Returns when the last counted request leaves the sliding window, in ms since the Unix epoch.
    pub fn ends_ms(&self) -> u64 {
        let windows = match (self.previous, self.count) {
            (0, 0) => 0,
            (_, 0) => 1,
            _ => 2,
        };
        self.start_ms.saturating_add(self.window_ms.saturating_mul(windows))
    }

    /// Returns the number of requests that count against the limit at `now_ms`, rounded up.
    pub fn count_at(&self, now_ms: u64) -> u64 {
        let Some(advanced) = self.clone().advance_to(now_ms) else { return 0 };
        let weight =
            u128::from(advanced.previous) * u128::from(advanced.previous_overlap_ms(now_ms));
        let previous = weight.div_ceil(advanced.window_ms.into());
        advanced.count.saturating_add(u64::try_from(previous).expect("at most `previous`"))
    }

    /// Advances the state so that `now_ms` is in the current window. Returns `None` if all counted requests have left
    /// the sliding window by then.
    fn advance_to(self, now_ms: u64) -> Option<Self> {
        let next_ms = self.start_ms.saturating_add(self.window_ms);
        if now_ms >= self.ends_ms() {
            None
        } else if now_ms < next_ms {
            Some(self)
        } else {
            let Self { window_ms, count: previous, pending: previous_pending, .. } = self;
            Some(Self {
                start_ms: next_ms,
                window_ms,
                previous,
                previous_pending,
                ..Self::default()
            })
        }
    }

    /// Returns by how much the last `window_ms` before `now_ms` overlap the previous window, in ms.
    fn previous_overlap_ms(&self, now_ms: u64) -> u64 {
        // A read may see a state that is newer than its time.
        self.start_ms.saturating_add(self.window_ms).saturating_sub(now_ms).min(self.window_ms)
    }

    /// Subtracts at most `amount` requests, from the current window first. Returns the number subtracted.
    pub(super) fn refund(&mut self, amount: u64, now_ms: u64) -> u64 {
        let Some(mut advanced) = self.clone().advance_to(now_ms) else { return 0 };
        let current = advanced.count.min(amount);
        let previous = advanced.previous.min(amount - current);
        advanced.count -= current;
        advanced.previous -= previous;
        if current + previous > 0 {
            *self = advanced;
        }
        current + previous
    }

    /// Settles a reservation in the window that counted it. See [`super::Counter::settle`].
    pub(super) fn settle(
        &mut self,
        reservation: u64,
        reserved: u64,
        surplus: u64,
        now_ms: u64,
    ) -> u64 {
        let Some(advanced) = self.clone().advance_to(now_ms) else { return 0 };
        *self = advanced;
        if self.pending.contains(reservation) {
            self.pending.settle_count(&mut self.count, reservation, reserved, surplus)
        } else {
            self.previous_pending.settle_count(&mut self.previous, reservation, reserved, surplus)
        }
    }
}

/// Applies a request to a sliding window. See [`super::counter::acquire`].
pub(super) fn acquire(
    state: Option<SlidingWindow>,
    limit: &Limit,
    Request { cost, mode, now_ms, .. }: Request,
) -> (LimitDecision, Option<SlidingWindow>) {
    let mut state =
        state.and_then(|state| state.advance_to(now_ms)).unwrap_or_else(|| SlidingWindow {
            start_ms: now_ms,
            // Limits in the Raft log are not validated again, so the window may be 0.
            window_ms: limit.window_ms.max(1),
            ..SlidingWindow::default()
        });
    let requests = limit.requests;
    let window_ms = state.window_ms;

    // Amounts are in units of 1/`window_ms` request, so that weighting the previous window needs no rounding.
    let units = |requests: u64| u128::from(requests) * u128::from(window_ms);
    let previous_units = u128::from(state.previous) * u128::from(state.previous_overlap_ms(now_ms));
    let free = units(requests).saturating_sub(previous_units).saturating_sub(units(state.count));

    let allowed = mode == CountMode::Charged || units(cost.max(1)) <= free;
    let retry_ms = if allowed { now_ms } else { earliest_retry_ms(&state, requests, cost.max(1)) };
    let is_counted = allowed && cost > 0;
    let counted = if is_counted { cost } else { 0 };
    if is_counted {
        state.pending.add(state.count.into(), cost.into(), mode.reservation_number());
        state.count = state.count.saturating_add(cost);
    }
    let remaining = u64::try_from(free / u128::from(window_ms)).expect("at most `requests`");
    let remaining = remaining.saturating_sub(counted);
    let is_empty = state.previous == 0 && state.count == 0;
    let reset_ms = if is_empty { now_ms } else { state.ends_ms() };
    let limit_decision =
        LimitDecision { allowed, remaining, reset_ms, retry_ms, ..LimitDecision::for_limit(limit) };
    (limit_decision, is_counted.then_some(state))
}

/// Returns when `cost` requests that are denied now will be allowed, if no other requests arrive.
fn earliest_retry_ms(state: &SlidingWindow, requests: u64, cost: u64) -> u64 {
    let window_ms = state.window_ms;
    // The first time at which the previous window, which ends at `start_ms`, weighs at most `free` requests.
    let after = |start_ms: u64, previous: u64, free: u64| {
        let left_ms = u128::from(free) * u128::from(window_ms) / u128::from(previous.max(1));
        let left_ms = u64::try_from(left_ms).unwrap_or(window_ms).min(window_ms);
        start_ms.saturating_add(window_ms - left_ms)
    };
    if let Some(free) = requests.checked_sub(state.count.saturating_add(cost)) {
        // The cost fits in the current window once enough of the previous window has passed.
        after(state.start_ms, state.previous, free)
    } else if let Some(free) = requests.checked_sub(cost) {
        // The cost fits only in the next window, when the current window has become the previous one.
        after(state.start_ms.saturating_add(window_ms), state.count, free)
    } else {
        LimitDecision::NEVER_MS
    }
}
