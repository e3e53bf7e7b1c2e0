//! The state of one limit, by its algorithm.

use serde::{Deserialize, Serialize};

use common::limit::{Algorithm, Limit};

use super::Count;
use super::concurrency::{self, Concurrency};
use super::fixed_window::{self, Window};
use super::sliding_window::{self, SlidingWindow};
use super::token_bucket::{self, TokenBucket};
use crate::clock::Correction;
use crate::outcome::Ruling;

/// The stored state of one limit, as its algorithm defines it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Counter {
    /// The state of [`Algorithm::FixedWindow`].
    FixedWindow(Window),
    /// The state of [`Algorithm::SlidingWindow`].
    SlidingWindow(SlidingWindow),
    /// The state of [`Algorithm::TokenBucket`], which is larger than the others.
    TokenBucket(Box<TokenBucket>),
    /// The state of [`Algorithm::Concurrency`].
    Concurrency(Concurrency),
}

/// Where a counter has counted a reservation, so that it is given back there and nowhere else.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mark {
    /// In the window that started at this time, in ms since the Unix epoch.
    Window(u64),
    /// In a bucket: [`token_bucket::Reserved::since_ms`] and [`token_bucket::Reserved::refilled`] right after it.
    Bucket(u64, u128),
    /// Since [`Concurrency::since_ms`], until this time, in ms since the Unix epoch.
    Until(u64, u64),
}

impl Counter {
    /// The algorithm that has counted.
    pub fn algorithm(&self) -> Algorithm {
        match self {
            Self::FixedWindow(_) => Algorithm::FixedWindow,
            Self::SlidingWindow(_) => Algorithm::SlidingWindow,
            Self::TokenBucket(_) => Algorithm::TokenBucket,
            Self::Concurrency(_) => Algorithm::Concurrency,
        }
    }

    /// The limit by which the counter counts now, with the name of `limit`.
    pub(super) fn limit(&self, limit: &Limit) -> Limit {
        let (window_ms, requests) = match self {
            Self::FixedWindow(window) => {
                (window.ends_ms.saturating_sub(window.start_ms), limit.requests)
            }
            Self::SlidingWindow(window) => (window.window_ms, limit.requests),
            Self::TokenBucket(bucket) => (bucket.window_ms, bucket.requests),
            Self::Concurrency(_) => return limit.clone(),
        };
        let algorithm = self.algorithm();
        Limit { requests, window_ms, algorithm, period: None, burst: None, ..limit.clone() }
    }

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
            Self::TokenBucket(bucket) => {
                correction.apply(&mut bucket.at_ms);
                if let Some(reserved) = &mut bucket.reserved {
                    correction.apply(&mut reserved.since_ms);
                }
            }
            Self::Concurrency(state) => {
                correction.apply(&mut state.since_ms);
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

    /// The counter with which this limit goes on at `now_ms`, if anything counts. A changed limit keeps what counts. But
    /// requests at the same time are not requests in a window, so neither becomes the other.
    pub fn adapted(&self, limit: &Limit, now_ms: u64) -> Option<Self> {
        let adapted = match (limit.algorithm, self) {
            (Algorithm::FixedWindow, Self::FixedWindow(window)) => {
                return window.is_open(limit, now_ms).then_some(self.clone());
            }
            (Algorithm::SlidingWindow, Self::SlidingWindow(window))
                if window.window_ms == limit.window_ms =>
            {
                self.clone()
            }
            (Algorithm::TokenBucket, Self::TokenBucket(bucket)) => {
                Self::TokenBucket(Box::new(bucket.adapted(limit, now_ms)))
            }
            (Algorithm::Concurrency, Self::Concurrency(_)) => self.clone(),
            (Algorithm::Concurrency, _) | (_, Self::Concurrency(_)) => return None,
            (algorithm, other) => {
                let count = other.count_at(now_ms);
                match algorithm {
                    Algorithm::SlidingWindow => {
                        Self::SlidingWindow(SlidingWindow::new(count, limit, now_ms))
                    }
                    Algorithm::TokenBucket => {
                        Self::TokenBucket(Box::new(TokenBucket::new(count, limit, now_ms)))
                    }
                    _ => Self::FixedWindow(Window::new(count, limit, now_ms)),
                }
            }
        };
        (now_ms < self.ends_ms() && now_ms < adapted.ends_ms()).then_some(adapted)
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

    /// Where a reservation was counted that was just added. It counts until `until_ms` if nothing else ends it.
    pub(super) fn mark(&self, until_ms: u64) -> Mark {
        match self {
            Self::FixedWindow(window) => Mark::Window(window.start_ms),
            Self::SlidingWindow(window) => Mark::Window(window.start_ms),
            Self::TokenBucket(bucket) => {
                let reserved = bucket.reserved.map(|all| (all.since_ms, all.refilled));
                let (since_ms, refilled) = reserved.unwrap_or_default();
                Mark::Bucket(since_ms, refilled)
            }
            Self::Concurrency(state) => Mark::Until(state.since_ms, until_ms),
        }
    }

    /// Ends a reservation of `requests`, and gives back at most `amount` of them, as far as they still count. Returns
    /// how many.
    pub(super) fn end_reservation(
        &mut self,
        mark: Mark,
        requests: u64,
        amount: u64,
        now_ms: u64,
    ) -> u64 {
        match (self, mark) {
            (Self::FixedWindow(window), Mark::Window(start_ms)) if window.start_ms == start_ms => {
                window.give_back(amount)
            }
            (Self::SlidingWindow(window), Mark::Window(start_ms)) => {
                window.give_back_of(start_ms, amount, now_ms)
            }
            (Self::TokenBucket(bucket), Mark::Bucket(since_ms, refilled)) => {
                bucket.end_reservation((since_ms, refilled), requests, amount, now_ms)
            }
            (Self::Concurrency(state), Mark::Until(since_ms, until_ms)) => {
                state.give_back(since_ms, until_ms, amount)
            }
            // The limit was reset, or has another algorithm now.
            _ => 0,
        }
    }
}

/// Decides at `now_ms` whether the limit admits `cost` requests; a charge is always admitted. Also returns the counter
/// to store, or `None` if the stored one does not change.
pub fn take(
    counter: Option<&Counter>,
    limit: &Limit,
    cost: u64,
    count: Count,
    now_ms: u64,
) -> (Ruling, Option<Counter>) {
    let adapted = counter.and_then(|counter| counter.adapted(limit, now_ms));
    // `adapted` always has the limit's algorithm.
    macro_rules! take {
        ($algorithm:ident, $module:ident) => {{
            let state = match &adapted {
                Some(Counter::$algorithm(state)) => Some(state.clone()),
                _ => None,
            };
            let (ruling, state) = $module::take(state, limit, cost, count, now_ms);
            (ruling, state.map(Counter::$algorithm))
        }};
    }
    let (ruling, taken) = match limit.algorithm {
        Algorithm::FixedWindow => take!(FixedWindow, fixed_window),
        Algorithm::SlidingWindow => take!(SlidingWindow, sliding_window),
        Algorithm::TokenBucket => take!(TokenBucket, token_bucket),
        Algorithm::Concurrency => take!(Concurrency, concurrency),
    };
    let (None, Some(counter), Some(adapted)) = (&taken, counter, adapted) else {
        return (ruling, taken);
    };
    if adapted.ends_ms() < counter.ends_ms() {
        // Else the counter of a slower limit would go on refusing requests.
        return (ruling, Some(adapted));
    }
    // The old counter stays, and may refuse requests until it ends.
    let is_late = !ruling.allowed && adapted != *counter;
    let retry_ms = if is_late { ruling.retry_ms.max(counter.ends_ms()) } else { ruling.retry_ms };
    (Ruling { retry_ms, ..ruling }, None)
}
