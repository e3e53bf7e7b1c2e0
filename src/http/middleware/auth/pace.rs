//! The rate limit of a token on this node: a number of requests per second, with a burst of the same size.
//!
//! This is the generic cell rate algorithm (ITU-T I.371, annex A). It stores one number: the time at which all accepted
//! requests are paid off at the rate. A request that would move this time more than a second ahead is rejected, and
//! does not move it. So a client that sends too many requests still gets its full rate.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

const SECOND_NS: u64 = 1_000_000_000;

/// The state of a token's rate limit.
#[derive(Debug)]
pub(super) struct TokenLimiter {
    began: Instant,
    /// Interval between two requests at the configured rate, in ns.
    interval_ns: u64,
    /// The allowed burst, as the time that its requests would take at the configured rate, in ns. It is one second,
    /// except for rounding.
    burst_ns: u64,
    /// The time at which the limiter is back at full capacity, in ns since `began`.
    paid_ns: AtomicU64,
}

impl TokenLimiter {
    /// Creates a rate limiter with full capacity. The minimum rate is 1/s.
    pub(super) fn new(requests_per_second: u32) -> Self {
        let rate = u64::from(requests_per_second).clamp(1, SECOND_NS);
        let interval_ns = SECOND_NS / rate;
        let began = Instant::now();
        let paid_ns = AtomicU64::new(0);
        Self { began, interval_ns, burst_ns: interval_ns * rate, paid_ns }
    }

    /// Counts a request at `now`, and returns true if it is within the limit. After a rejection, capacity is available
    /// again within a second.
    pub(super) fn try_acquire(&self, now: Instant) -> bool {
        let now_ns = now.saturating_duration_since(self.began).as_nanos();
        let now_ns = u64::try_from(now_ns).unwrap_or(u64::MAX);
        let after = |paid_ns: u64| {
            let after_ns = paid_ns.max(now_ns).saturating_add(self.interval_ns);
            (after_ns - now_ns <= self.burst_ns).then_some(after_ns)
        };
        self.paid_ns.try_update(Ordering::Relaxed, Ordering::Relaxed, after).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns how many of `tries` requests are accepted at `now`.
    fn count_accepted(limiter: &TokenLimiter, now: Instant, tries: usize) -> usize {
        (0..tries).filter(|_| limiter.try_acquire(now)).count()
    }

    #[tokio::test]
    async fn the_token_limiter_allows_a_one_second_burst_and_then_a_steady_rate() {
        for rate in [1, 3, 50, 999, 1_000_000] {
            let limiter = TokenLimiter::new(rate);
            let began = limiter.began;
            let rate = usize::try_from(rate).unwrap();
            assert_eq!(count_accepted(&limiter, began, rate + 10), rate);
            // The rejected requests above must not use up the next second's allowance.
            let later = began + Duration::from_secs(1);
            assert_eq!(count_accepted(&limiter, later, rate + 10), rate, "{rate}");
            // Even after a long pause, only one second's worth is accepted at once.
            let later = later + Duration::from_secs(3600);
            assert_eq!(count_accepted(&limiter, later, rate + 10), rate, "{rate}");
        }
        let limiter = TokenLimiter::new(10);
        assert_eq!(count_accepted(&limiter, limiter.began, 99), 10);
        for tenth in 1..20 {
            let then = limiter.began + Duration::from_millis(100 * tenth);
            assert_eq!(count_accepted(&limiter, then - Duration::from_millis(1), 9), 0);
            assert_eq!(count_accepted(&limiter, then, 9), 1);
        }
    }

    #[tokio::test]
    async fn concurrent_threads_share_one_token_rate_limit() {
        let limiter = TokenLimiter::new(1000);
        let now = limiter.began;
        let total: usize = std::thread::scope(|scope| {
            let threads: Vec<_> =
                (0..4).map(|_| scope.spawn(|| count_accepted(&limiter, now, 1000))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).sum()
        });
        assert_eq!(total, 1000);
    }
}
