//! The fixed window of the Durable Objects guide.
//!
//! A window starts at its first admitted request and ends when `now >= start + windowMs`. A limit with a calendar
//! period has the period as its window. Each request is decided by its own limit and window, even if those of the last
//! request were different ([`super::counters`] says when they can be). A refused request is not counted and does not move the window.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::Limit;

use super::reserved::Holds;
use super::{Count, Request, calendar};
use crate::outcome::LimitDecision;

/// The stored state of a window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The number of admitted requests, minus refunds.
    pub count: u64,
    /// When the window started, in ms since the Unix epoch.
    pub start_ms: u64,
    /// The latest end that an answer has reported, in ms since the Unix epoch. From then on, the window counts as
    /// absent, whether or not a tick has removed it.
    pub ends_ms: u64,
    /// Its open reservations.
    pub holds: Holds,
}

impl Window {
    /// The window of a request at `now_ms`, if no other is open.
    fn new(limit: &Limit, now_ms: u64) -> Self {
        let ends_ms = match calendar::period(limit, now_ms) {
            Some((_, ends_ms)) => ends_ms,
            // The bounds of limits in the log are not checked again.
            None => now_ms.saturating_add(limit.window_ms.max(1)),
        };
        Self { start_ms: now_ms, ends_ms, ..Self::default() }
    }

    /// Whether the window is open at `now_ms` for a request with this limit.
    pub fn is_open(&self, limit: &Limit, now_ms: u64) -> bool {
        now_ms < self.ends_ms
            && match calendar::period(limit, now_ms) {
                Some((start_ms, _)) => start_ms <= self.start_ms,
                None => now_ms < self.start_ms.saturating_add(limit.window_ms),
            }
    }

    /// Counts requests, for a reservation with this number or for good.
    pub(super) fn add(&mut self, cost: u64, reservation: Option<u64>) {
        self.holds.rise(self.count.into(), cost.into(), reservation);
        self.count = self.count.saturating_add(cost);
    }

    /// See [`super::Counter::end`]. A window that only released reservations have used is over, as if they had never
    /// opened it.
    pub(super) fn end(&mut self, number: u64, reserved: u64, surplus: u64) -> u64 {
        let has_it = self.holds.has(number);
        let given = self.holds.end_whole(&mut self.count, number, reserved, surplus);
        if has_it && self.count == 0 && self.holds.is_empty() {
            self.ends_ms = 0;
        }
        given
    }

    /// Subtracts at most `amount` requests and returns how many. The window keeps its end even if its count is 0 then,
    /// because earlier answers have reported that end.
    pub(super) fn give_back(&mut self, amount: u64) -> u64 {
        let given = self.count.min(amount);
        self.count -= given;
        given
    }
}

/// See [`super::counter::take`].
pub(super) fn take(
    window: Option<Window>,
    limit: &Limit,
    Request { cost, count, now_ms, .. }: Request,
) -> (LimitDecision, Option<Window>) {
    let open = window.filter(|window| window.is_open(limit, now_ms));
    let new = Window::new(limit, now_ms);
    let reset_ms = match (limit.period, &open) {
        (None, Some(open)) => open.start_ms.saturating_add(limit.window_ms.max(1)),
        _ => new.ends_ms,
    };
    // A request that is not counted is written only if its answer reports a later end than all earlier answers.
    let is_longer = open.as_ref().is_some_and(|open| open.ends_ms < reset_ms);
    let mut window = open.unwrap_or(new);
    window.ends_ms = window.ends_ms.max(reset_ms);
    let fits = window.count.saturating_add(cost.max(1)) <= limit.requests;
    let allowed = count == Count::Charged || fits;
    let is_counted = allowed && cost > 0;
    if is_counted {
        window.add(cost, count.reservation());
    }
    let remaining = limit.requests.saturating_sub(window.count);
    let retry_ms = if allowed { now_ms } else { reset_ms };
    let limit_decision =
        LimitDecision { allowed, limit: limit.requests, remaining, reset_ms, retry_ms };
    (limit_decision, (is_counted || is_longer).then_some(window))
}
