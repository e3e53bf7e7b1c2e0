//! The state of one limit, by its algorithm.

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::{Algorithm, Limit};

use super::concurrency::{self, Concurrency};
use super::fixed_window::{self, Window};
use super::sliding_window::{self, SlidingWindow};
use super::token_bucket::{self, TokenBucket};
use super::{Request, ReservationRef};
use crate::cluster::clock::ClockCorrection;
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
    /// Returns when the counter expires, in ms since the Unix epoch.
    pub fn ends_ms(&self) -> u64 {
        match self {
            Self::FixedWindow(window) => window.ends_ms,
            Self::SlidingWindow(window) => window.ends_ms(),
            Self::TokenBucket(bucket) => bucket.ends_ms(),
            Self::Concurrency(state) => state.ends_ms(),
        }
    }

    /// After the clock was set back, shifts the counter's times back if it started in what is now the future. See
    /// [`super::Cell::correct_times`].
    pub(super) fn correct_times(&mut self, correction: ClockCorrection) {
        match self {
            Self::FixedWindow(window) => {
                window.ends_ms =
                    window.ends_ms.saturating_sub(correction.shift_for_ms(window.start_ms));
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

    /// Returns the number of requests that count against the limit at `now_ms`, rounded up.
    pub fn count_at(&self, now_ms: u64) -> u64 {
        match self {
            Self::FixedWindow(window) if now_ms < window.ends_ms => window.count,
            Self::FixedWindow(_) => 0,
            Self::SlidingWindow(window) => window.count_at(now_ms),
            Self::TokenBucket(bucket) => bucket.count_at(now_ms),
            Self::Concurrency(state) => state.count_at(now_ms),
        }
    }

    /// Subtracts at most `amount` requests, and returns the number subtracted. A refund does not affect
    /// [`Algorithm::Concurrency`], whose reservations must be settled or expire.
    pub(super) fn refund(&mut self, amount: u64, now_ms: u64) -> u64 {
        match self {
            Self::FixedWindow(window) => window.refund(amount),
            Self::SlidingWindow(window) => window.refund(amount, now_ms),
            Self::TokenBucket(bucket) => bucket.refund(amount, now_ms),
            Self::Concurrency(_) => 0,
        }
    }

    /// Releases all open reservations. `own` is the number of the one that is being made, which cannot wait for itself.
    pub(super) fn release_reservations(&mut self, own: Option<u64>) {
        match self {
            Self::FixedWindow(window) => window.pending.release_all(&mut window.count, own),
            Self::SlidingWindow(window) => {
                window.previous_pending.release_all(&mut window.previous, own);
                window.pending.release_all(&mut window.count, own);
            }
            Self::TokenBucket(bucket) => bucket.pending.release_all(&mut bucket.used, own),
            Self::Concurrency(state) => state.until_ms.clear(),
        }
    }

    /// Settles a reservation of `reserved` requests, of which `surplus` were not needed. Refunds the surplus, except
    /// for any part that has already left the counter, for example through a refill. Returns the number refunded.
    pub(super) fn settle(
        &mut self,
        reservation: ReservationRef,
        reserved: u64,
        surplus: u64,
        now_ms: u64,
    ) -> u64 {
        match self {
            Self::FixedWindow(window) => window.settle(reservation.number, reserved, surplus),
            Self::SlidingWindow(window) => {
                window.settle(reservation.number, reserved, surplus, now_ms)
            }
            Self::TokenBucket(bucket) => {
                bucket.settle(reservation.number, reserved, surplus, now_ms)
            }
            Self::Concurrency(state) => state.release(reservation, surplus),
        }
    }
}

/// Decides whether the limit allows a request; a charge is always allowed. `counter` must belong to the limit and be
/// unexpired. Returns the decision and the counter to store, or `None` if the stored counter does not change.
pub(super) fn acquire(
    counter: Option<&Counter>,
    limit: &Limit,
    request: Request,
) -> (LimitDecision, Option<Counter>) {
    // Unwraps the algorithm's state, applies the request to it, and wraps the new state.
    macro_rules! acquire_with {
        ($algorithm:ident, $module:ident) => {{
            let state = match counter {
                Some(Counter::$algorithm(state)) => Some(state.clone()),
                _ => None,
            };
            let (limit_decision, state) = $module::acquire(state, limit, request);
            (limit_decision, state.map(Counter::$algorithm))
        }};
    }
    match limit.algorithm {
        Algorithm::FixedWindow => acquire_with!(FixedWindow, fixed_window),
        Algorithm::SlidingWindow => acquire_with!(SlidingWindow, sliding_window),
        Algorithm::TokenBucket => acquire_with!(TokenBucket, token_bucket),
        Algorithm::Concurrency => acquire_with!(Concurrency, concurrency),
    }
}
