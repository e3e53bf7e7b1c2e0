//! The fixed window of the Durable Objects guide.
//!
//! A window starts at its first admitted request and ends when `now >= start + windowMs`. A limit with a calendar
//! period uses the period as its window. Each request is decided by its own limit and window, even if those of the
//! previous request were different (see [`super::counters`]). A denied request is not counted and does not move the
//! window.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::Limit;

use super::reserved::OpenReservations;
use super::{CountMode, Request};
use crate::limits::calendar;
use crate::outcome::LimitDecision;

/// The stored state of a window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The number of allowed requests, minus refunds.
    pub count: u64,
    /// When the window started, in ms since the Unix epoch.
    pub start_ms: u64,
    /// The latest reset time reported to a client, in ms since the Unix epoch. From then on, the window is treated as
    /// expired, even if no tick has removed it yet.
    pub ends_ms: u64,
    /// The window's open reservations.
    pub pending: OpenReservations,
}

impl Window {
    /// Creates an empty window for a request at `now_ms`.
    fn new(limit: &Limit, now_ms: u64) -> Self {
        let (_, ends_ms) = calendar::window_range_ms(limit, now_ms);
        Self { start_ms: now_ms, ends_ms, ..Self::default() }
    }

    /// Whether the window is open at `now_ms` for a request with this limit.
    pub fn is_open(&self, limit: &Limit, now_ms: u64) -> bool {
        if self.ends_ms <= now_ms {
            return false;
        }
        match calendar::period_range_ms(limit, now_ms) {
            Some((start_ms, _)) => start_ms <= self.start_ms,
            None => now_ms < self.start_ms.saturating_add(limit.window_ms),
        }
    }

    /// Counts `cost` requests: for the reservation with the given number, or permanently if that is `None`.
    pub(super) fn add(&mut self, cost: u64, reservation: Option<u64>) {
        self.pending.add(self.count.into(), cost.into(), reservation);
        self.count = self.count.saturating_add(cost);
    }

    /// Settles a reservation, see [`super::Counter::settle`]. A window that was used only by released reservations
    /// expires, as if it had never been opened.
    pub(super) fn settle(&mut self, reservation: u64, reserved: u64, surplus: u64) -> u64 {
        let is_tracked = self.pending.contains(reservation);
        let refunded = self.pending.settle_count(&mut self.count, reservation, reserved, surplus);
        if is_tracked && self.count == 0 && self.pending.is_empty() {
            self.ends_ms = 0;
        }
        refunded
    }

    /// Subtracts at most `amount` requests, and returns the number subtracted. The window keeps its end even if its
    /// count drops to 0, because that end has been reported to clients.
    pub(super) fn refund(&mut self, amount: u64) -> u64 {
        let refunded = self.count.min(amount);
        self.count -= refunded;
        refunded
    }
}

/// Applies a request to a fixed window. See [`super::counter::acquire`].
pub(super) fn acquire(
    window: Option<Window>,
    limit: &Limit,
    Request { cost, mode, now_ms, .. }: Request,
) -> (LimitDecision, Option<Window>) {
    let open = window.filter(|window| window.is_open(limit, now_ms));
    let new = Window::new(limit, now_ms);
    let reset_ms = match (limit.period, &open) {
        (None, Some(open)) => open.start_ms.saturating_add(limit.window_ms.max(1)),
        _ => new.ends_ms,
    };
    // An uncounted request causes a write only if its decision reports a later end than all earlier decisions.
    let is_longer = open.as_ref().is_some_and(|open| open.ends_ms < reset_ms);
    let mut window = open.unwrap_or(new);
    window.ends_ms = window.ends_ms.max(reset_ms);

    // A peek, whose cost is 0, is allowed if one more request would fit.
    let fits = window.count.saturating_add(cost.max(1)) <= limit.requests;
    let allowed = mode == CountMode::Charged || fits;
    let is_counted = allowed && cost > 0;
    if is_counted {
        window.add(cost, mode.reservation_number());
    }
    let remaining = limit.requests.saturating_sub(window.count);
    let retry_ms = if allowed { now_ms } else { reset_ms };
    let limit_decision =
        LimitDecision { allowed, remaining, reset_ms, retry_ms, ..LimitDecision::for_limit(limit) };
    (limit_decision, (is_counted || is_longer).then_some(window))
}
