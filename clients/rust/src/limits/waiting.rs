//! Queues the denied calls that wait for the same limits, so that only the first of them polls the cluster.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::{self, Handle};
use tokio::sync::{MutexGuard, Notify};
use tokio::time::{Instant, timeout};

use crate::error::Result;
use crate::limits::check::{Check, Group};
use crate::limits::limiter::{Cost, Decision};
use crate::limits::reservation::Reserved;
use crate::lock;
use crate::transport::request::json;

/// The bounds of the largest random addition to a wait, which is otherwise a tenth of the wait.
const JITTER_MIN: Duration = Duration::from_millis(5);
const JITTER_MAX: Duration = Duration::from_secs(1);
/// How long after the retry time the other callers stop waiting for the first, whose future may not be polled.
const STALL: Duration = Duration::from_secs(1);

/// The checks, and the kind of call. Each runtime has its own queues, because one that is not running would stall the
/// callers of the others.
pub(crate) type Key = (runtime::Id, Vec<u8>);

pub(crate) fn build_key(group: &Group<'_>) -> Key {
    (Handle::current().id(), json(&(group.checks, group.is_list, group.expiry.is_some())))
}

/// The queues of one client. Each exists while it has callers.
#[derive(Default)]
pub(crate) struct WaitQueues(Mutex<HashMap<Key, (Arc<Queue>, usize)>>);

#[derive(Default)]
struct Queue {
    /// The caller that polls holds this lock, which is fair.
    front: tokio::sync::Mutex<()>,
    state: Mutex<State>,
    /// Ends the first caller's sleep, or prevents the next one if its check is in flight.
    settled: Notify,
}

#[derive(Default)]
struct State {
    /// The latest denial.
    denial: Decision,
    /// The retry time, or when the queue last moved.
    retry_at: Option<Instant>,
    /// How many callers may ask without waiting for each other.
    room: u64,
}

/// Counts a caller of a queue until it is dropped.
struct Member<'a> {
    queues: &'a WaitQueues,
    key: Key,
    queue: Arc<Queue>,
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        let mut queues = lock(&self.queues.0);
        match queues.get_mut(&self.key) {
            Some((_, callers)) if *callers > 1 => *callers -= 1,
            _ => drop(queues.remove(&self.key)),
        }
    }
}

impl WaitQueues {
    /// Calls `decide` at once, and after a denial whenever it is this caller's turn, for up to `wait`.
    pub(crate) async fn wait_for_turn<F: Future<Output = Result<Reserved>>>(
        &self,
        group: &Group<'_>,
        wait: Duration,
        decide: impl Fn() -> F,
    ) -> Result<Reserved> {
        let began = Instant::now();
        let left = || wait.saturating_sub(began.elapsed());
        let may_retry = |decision: &Decision| find_pause(decision).is_some_and(|one| one < left());
        let mut reserved = decide().await?;
        if !may_retry(&reserved.decision) {
            return Ok(reserved);
        }
        let member = self.join(group);
        let queue @ Queue { state, settled, .. } = &*member.queue;
        let give_up = || Ok(Reserved { decision: lock(state).denial.clone(), reservation: None });
        lock(state).record_denial(&reserved.decision);
        let mut turn = None;
        while may_retry(&reserved.decision) {
            if turn.is_none() {
                let Ok(guard) = timeout(left(), queue.reach_front()).await else {
                    return give_up();
                };
                turn = guard;
            }
            let pause = lock(state).retry_at.map(|at| at.duration_since(Instant::now()));
            if let Some(pause) = pause.filter(|pause| !pause.is_zero()) {
                let Some(spare) = left().checked_sub(pause) else { return give_up() };
                // Without jitter, the process that is closest to the leader would get every turn. Half of the spare
                // time is left for the callers behind this one.
                let jitter_max = (pause / 10).clamp(JITTER_MIN, JITTER_MAX).min(spare / 2);
                let pause = pause + jitter_max.mul_f64(fastrand::f64());
                let _ = timeout(pause, settled.notified()).await;
                // The jitter must not count towards a stall.
                lock(state).retry_at = Some(Instant::now());
            }
            reserved = decide().await?;
            let mut state = lock(state);
            if !reserved.decision.allowed {
                state.record_denial(&reserved.decision);
            } else if turn.is_some() {
                state.room = count_room(group.checks, &reserved.decision);
                state.retry_at = Some(Instant::now());
            }
        }
        Ok(reserved)
    }

    /// Lets the first caller of a queue ask at once, because one of its reservations has been settled.
    pub(crate) fn wake(&self, key: &Key) {
        if let Some((queue, _)) = lock(&self.0).get(key) {
            queue.settled.notify_one();
        }
    }

    fn join(&self, group: &Group<'_>) -> Member<'_> {
        let key = build_key(group);
        let mut queues = lock(&self.0);
        let (queue, callers) = queues.entry(key.clone()).or_default();
        *callers += 1;
        Member { queues: self, key, queue: Arc::clone(queue) }
    }
}

impl Queue {
    /// Waits until this caller may ask. Returns no guard if there is room for it, or if the queue has stalled.
    async fn reach_front(&self) -> Option<MutexGuard<'_, ()>> {
        let mut reached = pin!(self.front.lock());
        loop {
            let retry_at = lock(&self.state).retry_at;
            let left = retry_at.map_or(STALL, |at| (at + STALL).duration_since(Instant::now()));
            match timeout(left, &mut reached).await {
                Ok(guard) => return (!lock(&self.state).take_room()).then_some(guard),
                Err(_) if left.is_zero() => return None,
                Err(_) => {}
            }
        }
    }
}

impl State {
    fn record_denial(&mut self, denial: &Decision) {
        let retry_at = Instant::now().checked_add(find_pause(denial).unwrap_or_default());
        *self = Self { denial: denial.clone(), retry_at, room: 0 };
    }

    fn take_room(&mut self) -> bool {
        let has_room = self.room > 0;
        self.room -= u64::from(has_room);
        has_room
    }
}

fn find_pause(decision: &Decision) -> Option<Duration> {
    decision.retry_after_ms.map(Duration::from_millis)
}

/// Returns how many more calls with these checks fit into what an allowed one has left.
fn count_room(checks: &[Check<'_>], decision: &Decision) -> u64 {
    let mut room = u64::MAX;
    for (index, check) in checks.iter().enumerate() {
        let result = decision.results.get(index).unwrap_or(decision);
        if result.limits.is_empty() {
            // The decision of a single limit has no name, but the cost can name only that limit.
            let cost = match &check.cost {
                Cost::All(cost) => *cost,
                Cost::ByName(costs) => costs.values().copied().max().unwrap_or(1),
            };
            room = room.min(result.remaining / cost.max(1));
        }
        for limit in result.limits.iter().filter(|limit| !limit.soft && !limit.skipped) {
            let cost = check.cost.get(limit.name.as_deref().unwrap_or_default());
            room = room.min(limit.remaining / cost.unwrap_or(1).max(1));
        }
    }
    room
}
