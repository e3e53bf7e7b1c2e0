//! Proposes a tick whenever an alarm is due, while this node leads. A tick removes expired data.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use tallykeep_machine::{Command, Group, GroupOutcome, Outcome, next_alarm};
use tallykeep_raft::{Leadership, Node};
use tallykeep_runtime::metrics::metrics;

use super::file;
use super::leader::LeaderQueue;

/// Interval between reads of the next alarm, which a command may have moved to an earlier time.
const POLL_INTERVAL: Duration = Duration::from_millis(POLL_INTERVAL_MS);
const POLL_INTERVAL_MS: u64 = 500;
/// Minimum interval between ticks, unless the previous tick left work undone. Under load something is always due, and
/// one tick per window would cost as much as the checks. Only expired reservations wait for a tick.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Maximum interval between ticks, in ms. Sessions have no alarms, so they need regular ticks. Also, after a restart of
/// all nodes, the time since the last batch counts as skipped, and a long skip needs an operator's confirmation.
const TICK_INTERVAL_MS_MAX: u64 = 30_000;

/// Proposes an empty batch whenever this node is the leader and has to establish the time, which reads wait for. Runs
/// until dropped.
pub(super) async fn start_clock(node: Node, leader: LeaderQueue) {
    loop {
        let was = node.leadership();
        if node.clock_needs_batch() {
            // After a failure, the batch is still needed in the next round.
            let _ = leader.submit(Group::outside_session(Vec::new())).await;
        }
        let _ = timeout(POLL_INTERVAL, node.leadership_changed_from(was)).await;
    }
}

/// Proposes a tick whenever an alarm is due, while this node is the leader. Runs until dropped.
pub(super) async fn run(node: Node, leader: LeaderQueue) {
    // A new cluster has no time yet. If this fails, the node is stopping.
    let _ = node.progress().wait_for(|progress| progress.steady_ms > 0).await;
    let mut latest_ms = node.steady_ms() + TICK_INTERVAL_MS_MAX;
    loop {
        if !matches!(node.leadership(), Leadership::Local { .. }) || !file::is_seeded(&node) {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let due = match next_alarm(node.state(), node.steady_ms() + POLL_INTERVAL_MS) {
            Ok(alarm) => alarm.map_or(latest_ms, |at_ms| at_ms.min(latest_ms)),
            Err(error) => {
                tracing::error!(%error, "cannot read the alarms");
                sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        let now_ms = node.steady_ms();
        if now_ms < due {
            sleep(POLL_INTERVAL.min(Duration::from_millis(due - now_ms))).await;
            continue;
        }
        metrics().alarm_lateness.observe((now_ms - due) as f64 / 1000.0);
        if now_ms >= latest_ms {
            latest_ms = now_ms + TICK_INTERVAL_MS_MAX;
        }
        match leader.submit(Group::outside_session(vec![Command::Tick])).await {
            Ok(GroupOutcome::Done(outcomes)) => {
                if let Some(Outcome::Ticked(done)) = outcomes.first() {
                    tracing::debug!(?done, "ticked");
                    if !done.more {
                        sleep(TICK_INTERVAL_MIN).await;
                    }
                }
            }
            // The alarm stays due, and the next round retries.
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}
