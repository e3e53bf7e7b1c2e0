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

/// The permission to send one request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    /// When the request is due. Its latency starts here, even if no connection was free.
    pub(super) intended: Instant,
    /// Whether it counts, because the warm-up has ended.
    pub(super) is_counted: bool,
}

/// Hands out turns to the connections of one run.
pub(super) struct Pace {
    plan: Plan,
    began: Instant,
    /// Turns handed out.
    sent: Cell<u64>,
    /// In an open loop, a permit for each request that is due but not sent yet.
    due: Option<Arc<Semaphore>>,
}

impl Pace {
    /// Begins the run, over this many connections.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub(super) fn begin(plan: Plan, connections: usize) -> io::Result<Self> {
        let began = Instant::now();
        let due = plan.rate.map(|_| Arc::new(Semaphore::new(0)));
        if let Some(permits) = due.clone() {
            let builder = thread::Builder::new().name("bench-pace".into());
            builder.spawn(move || release(&plan, began, connections, &permits))?;
        }
        Ok(Self { plan, began, sent: Cell::new(0), due })
    }

    /// Waits until the next request may be sent; `None` when the run has ended.
    pub(super) async fn turn(&self) -> Option<Turn> {
        if let Some(due) = &self.due {
            due.acquire().await.ok()?.forget();
        }
        let now = Instant::now();
        let index = self.sent.get();
        if self.plan.is_over(index, now - self.began) {
            return None;
        }
        self.sent.set(index + 1);
        let intended = self.plan.due(index).map_or(now, |due| self.began + due);
        let is_counted = intended - self.began >= self.plan.warm_up;
        Some(Turn { intended, is_counted })
    }

    /// Whether it is an open loop, which has a schedule.
    pub(super) fn is_open(&self) -> bool {
        self.due.is_some()
    }

    /// Whether the run has ended, so that there are no further turns.
    pub(super) fn is_over(&self) -> bool {
        self.plan.is_over(self.sent.get(), self.began.elapsed())
    }

    /// When the first request that counts is due: at the end of the warm-up.
    pub(super) fn counts_from(&self) -> Instant {
        self.began + self.plan.warm_up
    }

    /// How many of the requests that count were never sent.
    pub(super) fn unsent(&self) -> u64 {
        self.plan.unsent(self.sent.get())
    }
}

impl Drop for Pace {
    /// Ends the thread the next time it polls.
    fn drop(&mut self) {
        if let Some(due) = &self.due {
            due.close();
        }
    }
}

/// Adds a permit for each request when it is due. After the last one, adds a permit for each
/// connection, so that it notices the end of the run.
fn release(plan: &Plan, began: Instant, connections: usize, permits: &Semaphore) {
    let mut released = 0;
    while !permits.is_closed() {
        let elapsed = began.elapsed();
        let due = plan.due_by(elapsed).unwrap_or(0);
        // Always fits: a run has fewer requests than a semaphore may have permits.
        permits.add_permits(usize::try_from(due - released).unwrap_or(Semaphore::MAX_PERMITS));
        released = due;
        if released == plan.total() {
            permits.add_permits(connections);
            return;
        }
        let next = plan.due(released).unwrap_or(Duration::MAX);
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
    async fn an_open_loop_hands_out_each_request_once_and_ends() {
        let plan = Plan {
            rate: NonZeroU64::new(100_000),
            warm_up: Duration::ZERO,
            end: End::Requests(1_000),
        };
        let pace = Pace::begin(plan, 7).unwrap();
        let intended = RefCell::new(Vec::new());
        let connection = async || {
            while let Some(turn) = pace.turn().await {
                assert!(turn.is_counted && Instant::now() >= turn.intended);
                intended.borrow_mut().push(turn.intended - pace.counts_from());
            }
        };
        join_all((0..7).map(|_| connection())).await;
        let expected: Vec<_> = (0..1_000).map(|index| plan.due(index).unwrap()).collect();
        assert_eq!(intended.into_inner(), expected);
        assert_eq!(pace.unsent(), 0);
    }

    #[tokio::test]
    async fn a_schedule_that_nobody_serves_is_told() {
        let plan = Plan {
            rate: NonZeroU64::new(1_000_000),
            warm_up: Duration::from_millis(1),
            end: End::After(Duration::from_millis(1)),
        };
        let pace = Pace::begin(plan, 1).unwrap();
        // The only connection asks for a turn after the run has ended.
        while !pace.is_over() {
            tokio::task::yield_now().await;
        }
        assert!(pace.turn().await.is_none());
        assert_eq!(pace.unsent(), 1_000);
    }
}
