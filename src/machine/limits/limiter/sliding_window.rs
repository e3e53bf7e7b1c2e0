//! A sliding window, estimated from two fixed ones.
//!
//! The requests of the current window count in full. Those of the window before count for the part of it that the last
//! `windowMs` still overlap, as if they had come evenly. The first window starts at the first admitted request.
//!
//! A request that is over the limit is not counted.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::Limit;

use super::reserved::Holds;
use super::{Count, Request};
use crate::outcome::LimitDecision;

/// The stored state of a sliding window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlidingWindow {
    /// When the current window started, in ms since the Unix epoch.
    pub start_ms: u64,
    /// The length of both windows, in ms.
    pub window_ms: u64,
    /// The number of admitted requests in the window before.
    pub previous: u64,
    /// The number of admitted requests in the current window.
    pub count: u64,
    /// The open reservations of the window before.
    pub previous_holds: Holds,
    /// Those of the current window.
    pub holds: Holds,
}

impl SlidingWindow {
    /// When no request counts any more, in ms since the Unix epoch.
    pub fn ends_ms(&self) -> u64 {
        let windows = match (self.previous, self.count) {
            (0, 0) => 0,
            (_, 0) => 1,
            _ => 2,
        };
        self.start_ms.saturating_add(self.window_ms.saturating_mul(windows))
    }

    /// The number of requests that count at `now_ms`, rounded up.
    pub fn count_at(&self, now_ms: u64) -> u64 {
        let Some(at) = self.clone().at(now_ms) else { return 0 };
        let weight = u128::from(at.previous) * u128::from(at.left_ms(now_ms));
        let previous = weight.div_ceil(at.window_ms.into());
        at.count.saturating_add(u64::try_from(previous).expect("at most `previous`"))
    }

    /// The state at `now_ms`, which is in its current window; `None` if no request counts any more.
    fn at(self, now_ms: u64) -> Option<Self> {
        let next_ms = self.start_ms.saturating_add(self.window_ms);
        if now_ms >= self.ends_ms() {
            None
        } else if now_ms < next_ms {
            Some(self)
        } else {
            let Self { window_ms, count: previous, holds: previous_holds, .. } = self;
            Some(Self { start_ms: next_ms, window_ms, previous, previous_holds, ..Self::default() })
        }
    }

    /// How long the last `window_ms` still overlap the window before, in ms.
    fn left_ms(&self, now_ms: u64) -> u64 {
        // A read may see a state that is newer than its time.
        self.start_ms.saturating_add(self.window_ms).saturating_sub(now_ms).min(self.window_ms)
    }

    /// Subtracts at most `amount` requests, first those of the current window, and returns how many.
    pub(super) fn give_back(&mut self, amount: u64, now_ms: u64) -> u64 {
        let Some(mut at) = self.clone().at(now_ms) else { return 0 };
        let current = at.count.min(amount);
        let previous = at.previous.min(amount - current);
        at.count -= current;
        at.previous -= previous;
        if current + previous > 0 {
            *self = at;
        }
        current + previous
    }

    /// See [`super::Counter::end`].
    pub(super) fn end(&mut self, number: u64, reserved: u64, surplus: u64, now_ms: u64) -> u64 {
        let Some(at) = self.clone().at(now_ms) else { return 0 };
        *self = at;
        match self.holds.has(number) {
            true => self.holds.end_whole(&mut self.count, number, reserved, surplus),
            false => self.previous_holds.end_whole(&mut self.previous, number, reserved, surplus),
        }
    }
}

/// See [`super::counter::take`].
pub(super) fn take(
    state: Option<SlidingWindow>,
    limit: &Limit,
    Request { cost, count, now_ms, .. }: Request,
) -> (LimitDecision, Option<SlidingWindow>) {
    let mut state = state.and_then(|state| state.at(now_ms)).unwrap_or_else(|| SlidingWindow {
        start_ms: now_ms,
        // The bounds of limits in the log are not checked again.
        window_ms: limit.window_ms.max(1),
        ..SlidingWindow::default()
    });
    let (requests, window_ms) = (limit.requests, state.window_ms);
    // In units of 1/window_ms request.
    let units = |requests: u64| u128::from(requests) * u128::from(window_ms);
    let room = units(requests)
        .saturating_sub(u128::from(state.previous) * u128::from(state.left_ms(now_ms)));
    let room = room.saturating_sub(units(state.count));
    let allowed = count == Count::Charged || units(cost.max(1)) <= room;
    let retry_ms = if allowed { now_ms } else { retry_ms(&state, requests, cost.max(1), now_ms) };
    let is_counted = allowed && cost > 0;
    let counted = if is_counted { cost } else { 0 };
    if is_counted {
        state.holds.rise(state.count.into(), cost.into(), count.reservation());
        state.count = state.count.saturating_add(cost);
    }
    let remaining = u64::try_from(room / u128::from(window_ms)).expect("at most `requests`");
    let remaining = remaining.saturating_sub(counted);
    let reset_ms = if (state.previous, state.count) == (0, 0) { now_ms } else { state.ends_ms() };
    let limit_decision = LimitDecision { allowed, limit: requests, remaining, reset_ms, retry_ms };
    (limit_decision, is_counted.then_some(state))
}

/// When `cost` requests, which are refused at `now_ms`, are admitted if no others come.
fn retry_ms(state: &SlidingWindow, requests: u64, cost: u64, now_ms: u64) -> u64 {
    let window_ms = state.window_ms;
    // The first time at which the requests of a window before, which ends at `start_ms`, leave `room` requests.
    let after = |start_ms: u64, previous: u64, room: u64| {
        let left_ms = u128::from(room) * u128::from(window_ms) / u128::from(previous.max(1));
        let left_ms = u64::try_from(left_ms).unwrap_or(window_ms).min(window_ms);
        start_ms.saturating_add(window_ms - left_ms)
    };
    match (requests.checked_sub(cost), requests.checked_sub(state.count.saturating_add(cost))) {
        (_, Some(room)) => after(state.start_ms, state.previous, room),
        (Some(room), None) => after(state.start_ms.saturating_add(window_ms), state.count, room),
        (None, None) => now_ms.saturating_add(window_ms),
    }
}
