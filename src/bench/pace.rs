//! Decides when a connection sends its next request: immediately in a closed loop, by the schedule
//! in an open one.
//!
//! In an open loop a separate thread polls the clock. For each request that is due, it adds a
//! permit to a semaphore, on which free connections wait. It is a thread because tokio's timers
//! have a resolution of a millisecond, which is as long as a request takes: requests would be sent
//! late, and in bursts.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

use super::plan::Plan;
use crate::bounds::BENCH_TICK;

/// Permission to send one request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    /// The time when the request is due. Latency is measured from this time, even if no connection was free.
    pub(super) due_at: Instant,
    /// Whether the request is measured, which is the case after the warm-up.
    pub(super) is_measured: bool,
}

/// Decides when the connections of one run may send their requests.
pub(super) struct Pacer {
    plan: Plan,
    started_at: Instant,
    /// Number of requests that the connections have been allowed to send so far.
    sent: Cell<u64>,
    /// A permit for each request that is due but not sent yet. `None` unless the benchmark has a fixed request rate.
    due: Option<Arc<Semaphore>>,
}

impl Pacer {
    /// Starts a run with the given number of connections.
    ///
    /// # Errors
    /// If the pacing thread cannot be started.
    pub(super) fn start(plan: Plan, connections: usize) -> io::Result<Self> {
        let started_at = Instant::now();
        let due = plan.rate.map(|_| Arc::new(Semaphore::new(0)));
        if let Some(permits) = due.clone() {
            let builder = thread::Builder::new().name("bench-pace".into());
            builder.spawn(move || release_permits(&plan, started_at, connections, &permits))?;
        }
        Ok(Self { plan, started_at, sent: Cell::new(0), due })
    }

    /// Waits until the next request may be sent. Returns `None` if the run has ended.
    pub(super) async fn wait_for_turn(&self) -> Option<Turn> {
        if let Some(due) = &self.due {
            due.acquire().await.ok()?.forget();
        }
        let now = Instant::now();
        let index = self.sent.get();
        if self.plan.is_over(index, now - self.started_at) {
            return None;
        }
        self.sent.set(index + 1);
        let due_at = self.plan.due_time(index).map_or(now, |due| self.started_at + due);
        let is_measured = due_at - self.started_at >= self.plan.warm_up;
        Some(Turn { due_at, is_measured })
    }

    /// Returns true if the run is an open loop, which sends requests on a fixed schedule.
    pub(super) fn is_open_loop(&self) -> bool {
        self.due.is_some()
    }

    /// Returns true if the run has ended.
    pub(super) fn is_over(&self) -> bool {
        self.plan.is_over(self.sent.get(), self.started_at.elapsed())
    }

    /// Returns the time when measurement starts, which is the end of the warm-up.
    pub(super) fn warm_up_end(&self) -> Instant {
        self.started_at + self.plan.warm_up
    }

    /// Returns the number of requests that were scheduled after the warm-up but never sent.
    pub(super) fn unsent_count(&self) -> u64 {
        self.plan.unsent_count(self.sent.get())
    }
}

impl Drop for Pacer {
    /// Stops the pacing thread at its next poll.
    fn drop(&mut self) {
        if let Some(due) = &self.due {
            due.close();
        }
    }
}

/// Adds a permit for each request when the request is due. After the last request, adds a permit for each connection,
/// so that all connections notice the end of the run.
fn release_permits(plan: &Plan, started_at: Instant, connections: usize, permits: &Semaphore) {
    let mut released = 0;
    while !permits.is_closed() {
        let elapsed = started_at.elapsed();
        let due = plan.due_count(elapsed).unwrap_or(0);
        // Always fits: a run has fewer requests than a semaphore may have permits.
        permits.add_permits(usize::try_from(due - released).unwrap_or(Semaphore::MAX_PERMITS));
        released = due;
        if released == plan.total_requests() {
            permits.add_permits(connections);
            return;
        }
        let next = plan.due_time(released).unwrap_or(Duration::MAX);
        thread::sleep(next.saturating_sub(elapsed).max(BENCH_TICK));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::num::NonZeroU64;

    use futures_util::future::join_all;

    use super::super::plan::End;
    use super::*;

    #[tokio::test]
    async fn the_open_loop_pacer_schedules_each_request_exactly_once() {
        let plan = Plan {
            rate: NonZeroU64::new(100_000),
            warm_up: Duration::ZERO,
            end: End::Requests(1_000),
        };
        let pace = Pacer::start(plan, 7).unwrap();
        let due_at = RefCell::new(Vec::new());
        let connection = async || {
            while let Some(turn) = pace.wait_for_turn().await {
                assert!(turn.is_measured && Instant::now() >= turn.due_at);
                due_at.borrow_mut().push(turn.due_at - pace.warm_up_end());
            }
        };
        join_all((0..7).map(|_| connection())).await;
        let expected: Vec<_> = (0..1_000).map(|index| plan.due_time(index).unwrap()).collect();
        assert_eq!(due_at.into_inner(), expected);
        assert_eq!(pace.unsent_count(), 0);
    }

    #[tokio::test]
    async fn the_pacer_counts_scheduled_requests_that_were_never_sent() {
        let plan = Plan {
            rate: NonZeroU64::new(1_000_000),
            warm_up: Duration::from_millis(1),
            end: End::After(Duration::from_millis(1)),
        };
        let pace = Pacer::start(plan, 1).unwrap();
        // Wait until the run is over before asking to send, so that every request stays unsent.
        while !pace.is_over() {
            tokio::task::yield_now().await;
        }
        assert!(pace.wait_for_turn().await.is_none());
        assert_eq!(pace.unsent_count(), 1_000);
    }
}
