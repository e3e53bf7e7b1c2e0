//! Proposes a tick whenever an alarm is due, while this node leads. A tick removes expired data.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use tallykeep_machine::{Command, Group, GroupOutcome, Outcome, SteadyMs, next_tick_ms};
use tallykeep_raft::{Leadership, Node};
use tallykeep_runtime::metrics::metrics;

use super::demands::DemandReporter;
use super::file;
use super::leader::LeaderQueue;

/// Interval at which the leader rereads the time of the next scheduled expiry, because a command may have scheduled an
/// earlier expiry.
const POLL_INTERVAL: Duration = Duration::from_millis(POLL_INTERVAL_MS);
const POLL_INTERVAL_MS: u64 = 500;
/// Minimum interval between ticks, unless the previous tick left expired data behind. Under load, some data is always
/// due to expire, and a tick for every expired window would cost as much as the checks themselves. The delay affects
/// only the release of expired reservations.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// While there is a backlog, a group contains one tick, plus one for every multiple of this duration in the round trip
/// to a majority. With a single tick per round trip, the backlog would drain slowly between distant nodes. A check
/// waits for the whole group, so the group takes only a fraction of the time that the check needs to commit anyway.
const ROUND_TRIP_PER_TICK: Duration = Duration::from_millis(10);
/// Maximum number of ticks in a group.
const GROUP_TICKS_MAX: usize = 16;

/// Maximum interval between ticks, in ms. Regular ticks are needed for two reasons. Idle sessions are removed by ticks,
/// but do not schedule them. And after a restart of all nodes, the time since the last batch counts as downtime, which
/// an operator must confirm if it is long.
const TICK_INTERVAL_MS_MAX: u64 = 30_000;

/// Proposes an empty batch whenever this node is the leader and must initialize the cluster's clock. Reads are blocked
/// until the clock is initialized. Runs until dropped.
pub(super) async fn keep_clock_started(node: Node, leader: LeaderQueue) {
    loop {
        let was = node.leadership();
        if node.clock_needs_batch() {
            // After a failure, the batch is still needed in the next round.
            let _ = leader.submit(Group::outside_session(Vec::new())).await;
        }
        let _ = timeout(POLL_INTERVAL, node.wait_for_leader_change(was)).await;
    }
}

/// Proposes a tick whenever data is due to expire, while this node is the leader. Runs until dropped.
pub(super) async fn propose_ticks(node: Node, leader: LeaderQueue, demands: Arc<DemandReporter>) {
    // A new cluster has no time yet. If this fails, the node is stopping.
    let _ = node.progress().wait_for(|progress| progress.steady_ms > SteadyMs::ZERO).await;
    let mut latest_ms = node.steady_ms() + TICK_INTERVAL_MS_MAX;
    let mut ticks = 1;
    loop {
        if !matches!(node.leadership(), Leadership::Local { .. })
            || !file::has_initial_settings(&node)
            || !demands.report().await
        {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let due = match next_tick_ms(node.state(), node.steady_ms() + POLL_INTERVAL_MS) {
            Ok(alarm) => alarm.map_or(latest_ms, |at_ms| at_ms.min(latest_ms)),
            Err(error) => {
                tracing::error!(%error, "cannot read the alarms");
                sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        let steady_ms = node.steady_ms();
        if steady_ms < due {
            sleep(POLL_INTERVAL.min(Duration::from_millis(due.duration_since_ms(steady_ms)))).await;
            continue;
        }
        metrics().alarm_lateness.observe(steady_ms.duration_since_ms(due) as f64 / 1000.0);
        if steady_ms >= latest_ms {
            latest_ms = steady_ms + TICK_INTERVAL_MS_MAX;
        }
        match leader.submit(Group::outside_session(vec![Command::Tick; ticks])).await {
            Ok(GroupOutcome::Done(outcomes)) => {
                if let Some(Outcome::Ticked(done)) = outcomes.last() {
                    tracing::debug!(?done, "ticked");
                    if done.more {
                        let extra =
                            node.majority_round_trip().div_duration_f32(ROUND_TRIP_PER_TICK);
                        ticks = GROUP_TICKS_MAX.min(1 + extra as usize);
                    } else {
                        ticks = 1;
                        sleep(TICK_INTERVAL_MIN).await;
                    }
                }
            }
            // The alarm stays due, and the next round retries.
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}
