//! Computes when requests are due, which requests are measured, and when a run ends. Does no I/O.

use std::num::NonZeroU64;
use std::time::Duration;

use crate::bounds::BENCH_GRACE;

/// The condition that ends a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The run ends this long after the warm-up.
    After(Duration),
    /// The run ends after this number of requests, and has no warm-up.
    Requests(u64),
}

/// The schedule of one run. All times are relative to the start of the run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    /// Requests per second, at even intervals. `None` for a closed loop, in which each connection
    /// sends when it is free.
    pub(super) rate: Option<NonZeroU64>,
    /// Duration of the warm-up. Requests that are due during the warm-up are not measured.
    pub(super) warm_up: Duration,
    /// The condition that ends the run.
    pub(super) end: End,
}

impl Plan {
    /// Returns when the request with this zero-based index is due, or `None` if the run has no fixed request rate.
    pub(super) fn due_time(&self, index: u64) -> Option<Duration> {
        let nanos = u128::from(index) * NANOS_PER_S / u128::from(self.rate?.get());
        // Saturates after 584 years.
        Some(Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX)))
    }

    /// Returns the number of requests that are due at or before `elapsed`, or `None` if the run has no fixed request
    /// rate.
    pub(super) fn due_count(&self, elapsed: Duration) -> Option<u64> {
        let rate = u128::from(self.rate?.get());
        // The last index with `index * second / rate <= elapsed`, in whole nanoseconds.
        let last = ((elapsed.as_nanos() + 1) * rate - 1) / NANOS_PER_S;
        let count = u64::try_from(last).map_or(u64::MAX, |last| last.saturating_add(1));
        Some(count.min(self.total_requests()))
    }

    /// Returns the total number of requests, including the warm-up, or `u64::MAX` if only time ends the run.
    pub(super) fn total_requests(&self) -> u64 {
        match (self.end, self.rate) {
            (End::Requests(requests), _) => requests,
            (End::After(_), None) => u64::MAX,
            (End::After(duration), Some(rate)) => count_due_before(self.warm_up + duration, rate),
        }
    }

    /// Returns true if the run has ended, given the number of requests sent and the elapsed time.
    pub(super) fn is_over(&self, sent: u64, elapsed: Duration) -> bool {
        let late = match (self.end, self.rate) {
            (End::After(duration), None) => elapsed >= self.warm_up + duration,
            // Requests that were due just before the end may still be sent.
            (End::After(duration), Some(_)) => elapsed >= self.warm_up + duration + BENCH_GRACE,
            (End::Requests(_), _) => false,
        };
        late || sent >= self.total_requests()
    }

    /// Returns the number of requests that were scheduled after the warm-up but not sent, given that `sent` were sent
    /// in total. Returns 0 if the plan has no fixed number of requests.
    pub(super) fn unsent_count(&self, sent: u64) -> u64 {
        match (self.end, self.rate) {
            (End::After(_), None) => 0,
            (End::After(_), Some(rate)) => {
                self.total_requests() - sent.max(count_due_before(self.warm_up, rate))
            }
            (End::Requests(requests), _) => requests - sent,
        }
    }
}

const NANOS_PER_S: u128 = 1_000_000_000;

/// Returns the number of requests that are due before `time`.
fn count_due_before(time: Duration, rate: NonZeroU64) -> u64 {
    let count = (time.as_nanos() * u128::from(rate.get())).div_ceil(NANOS_PER_S);
    u64::try_from(count).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn open(rate: u64, warm_up: Duration, end: End) -> Plan {
        Plan { rate: NonZeroU64::new(rate), warm_up, end }
    }

    #[test]
    fn requests_are_scheduled_at_even_intervals() {
        let plan = open(4, Duration::ZERO, End::Requests(10));
        let due: Vec<_> = (0..4).map(|index| plan.due_time(index).unwrap().as_millis()).collect();
        assert_eq!(due, [0, 250, 500, 750]);
        let by = |ms| plan.due_count(Duration::from_millis(ms));
        assert_eq!([by(0), by(249), by(250), by(251)], [Some(1), Some(1), Some(2), Some(2)]);
        assert_eq!(by(60_000), Some(10), "the count is capped at the total");
    }

    #[test]
    fn a_timed_benchmark_ends_after_its_warm_up_and_duration() {
        let warm_up = Duration::from_millis(500);
        let duration = Duration::from_secs(2);
        let plan = open(10, warm_up, End::After(duration));
        // Requests are due at 0, 100, … 2,400 ms.
        assert_eq!(plan.total_requests(), 25);
        assert!(!plan.is_over(24, Duration::from_millis(2_500)));
        assert!(plan.is_over(25, Duration::from_millis(2_400)));
        assert!(plan.is_over(3, Duration::from_millis(2_500) + BENCH_GRACE));
        // The five requests of the warm-up do not count as unsent.
        assert_eq!(
            [plan.unsent_count(25), plan.unsent_count(20), plan.unsent_count(2)],
            [0, 5, 20]
        );
    }

    #[test]
    fn a_closed_loop_benchmark_does_not_schedule_send_times() {
        let plan = Plan { rate: None, warm_up: Duration::ZERO, end: End::Requests(3) };
        assert_eq!((plan.due_time(1), plan.due_count(Duration::from_secs(1))), (None, None));
        assert!(!plan.is_over(2, Duration::from_secs(9)) && plan.is_over(3, Duration::ZERO));
        assert_eq!((plan.unsent_count(1), plan.unsent_count(3)), (2, 0));
        let plan = Plan { end: End::After(Duration::from_secs(1)), ..plan };
        assert!(!plan.is_over(u64::MAX - 1, Duration::from_millis(999)));
        assert!(plan.is_over(0, Duration::from_secs(1)));
        assert_eq!(plan.unsent_count(5), 0);
    }

    proptest! {
        #![proptest_config(crate::seeded::config())]

        /// The index stays below 2^34 (544 years at one request per second), so the due time does not saturate.
        #[test]
        fn a_request_counts_as_due_exactly_from_its_scheduled_send_time(rate in 1..2_000_000u64, index in 0..1u64 << 34) {
            let plan = open(rate, Duration::ZERO, End::Requests(u64::MAX));
            let due = plan.due_time(index).unwrap();
            prop_assert!(plan.due_count(due).unwrap() > index);
            if let Some(before) = due.checked_sub(Duration::from_nanos(1)) {
                prop_assert!(plan.due_count(before).unwrap() <= index);
            }
        }
    }
}
