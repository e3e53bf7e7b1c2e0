//! The state of one limit, by its algorithm.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::{Algorithm, Limit};

use super::concurrency::{self, Concurrency};
use super::fixed_window::{self, Window};
use super::sliding_window::{self, SlidingWindow};
use super::token_bucket::{self, TokenBucket};
use super::{Mark, Request};
use crate::cluster::clock::Correction;
use crate::outcome::LimitDecision;

/// The stored state of one limit, as its algorithm defines it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Counter {
    /// The state of [`Algorithm::FixedWindow`].
    FixedWindow(Window),
    /// The state of [`Algorithm::SlidingWindow`].
    SlidingWindow(SlidingWindow),
    /// The state of [`Algorithm::TokenBucket`].
    TokenBucket(TokenBucket),
    /// The state of [`Algorithm::Concurrency`].
    Concurrency(Concurrency),
}

impl Counter {
    /// When the counter expires, in ms since the Unix epoch.
    pub fn ends_ms(&self) -> u64 {
        match self {
            Self::FixedWindow(window) => window.ends_ms,
            Self::SlidingWindow(window) => window.ends_ms(),
            Self::TokenBucket(bucket) => bucket.ends_ms(),
            Self::Concurrency(state) => state.ends_ms(),
        }
    }

    /// Moves the counter back if it began in the future, see [`super::Cell::correct`].
    pub(super) fn correct(&mut self, correction: Correction) {
        match self {
            Self::FixedWindow(window) => {
                window.ends_ms = window.ends_ms.saturating_sub(correction.of(window.start_ms));
                correction.apply(&mut window.start_ms);
            }
            Self::SlidingWindow(window) => correction.apply(&mut window.start_ms),
            Self::TokenBucket(bucket) => correction.apply(&mut bucket.at_ms),
            Self::Concurrency(state) => {
                for (mut until_ms, requests) in std::mem::take(&mut state.until_ms) {
                    correction.apply(&mut until_ms);
                    let all = state.until_ms.entry(until_ms).or_default();
                    *all = all.saturating_add(requests);
                }
            }
        }
    }

    /// The number of requests that count at `now_ms`, rounded up.
    pub fn count_at(&self, now_ms: u64) -> u64 {
        match self {
            Self::FixedWindow(window) if now_ms < window.ends_ms => window.count,
            Self::FixedWindow(_) => 0,
            Self::SlidingWindow(window) => window.count_at(now_ms),
            Self::TokenBucket(bucket) => bucket.count_at(now_ms),
            Self::Concurrency(state) => state.count_at(now_ms),
        }
    }

    /// Whether it knows this open reservation.
    pub(super) fn has(&self, Mark { number, .. }: Mark) -> bool {
        match self {
            Self::FixedWindow(window) => window.holds.has(number),
            Self::SlidingWindow(window) => {
                window.holds.has(number) || window.previous_holds.has(number)
            }
            Self::TokenBucket(bucket) => bucket.holds.has(number),
            Self::Concurrency(state) => state.first <= number,
        }
    }

    /// Subtracts at most `amount` requests and returns how many. Reservations of [`Algorithm::Concurrency`] end only by
    /// themselves.
    pub(super) fn give_back(&mut self, amount: u64, now_ms: u64) -> u64 {
        match self {
            Self::FixedWindow(window) => window.give_back(amount),
            Self::SlidingWindow(window) => window.give_back(amount, now_ms),
            Self::TokenBucket(bucket) => bucket.give_back(amount, now_ms),
            Self::Concurrency(_) => 0,
        }
    }

    /// Ends a reservation of `reserved` requests, and gives back `surplus` of them, as far as they still count. Returns
    /// how many.
    pub(super) fn end(&mut self, mark: Mark, reserved: u64, surplus: u64, now_ms: u64) -> u64 {
        match self {
            Self::FixedWindow(window) => window.end(mark.number, reserved, surplus),
            Self::SlidingWindow(window) => window.end(mark.number, reserved, surplus, now_ms),
            Self::TokenBucket(bucket) => bucket.end(mark.number, reserved, surplus, now_ms),
            Self::Concurrency(state) => state.give_back(mark, surplus),
        }
    }
}

/// Decides whether the limit admits a request; a charge is always admitted. `counter` is the limit's own, and has not
/// expired. Also returns the counter to store, or `None` if the stored one does not change.
pub(super) fn take(
    counter: Option<&Counter>,
    limit: &Limit,
    request: Request,
) -> (LimitDecision, Option<Counter>) {
    macro_rules! take {
        ($algorithm:ident, $module:ident) => {{
            let state = match counter {
                Some(Counter::$algorithm(state)) => Some(state.clone()),
                _ => None,
            };
            let (limit_decision, state) = $module::take(state, limit, request);
            (limit_decision, state.map(Counter::$algorithm))
        }};
    }
    match limit.algorithm {
        Algorithm::FixedWindow => take!(FixedWindow, fixed_window),
        Algorithm::SlidingWindow => take!(SlidingWindow, sliding_window),
        Algorithm::TokenBucket => take!(TokenBucket, token_bucket),
        Algorithm::Concurrency => take!(Concurrency, concurrency),
    }
}
