//! Invariants of the cluster's clock, which must hold even if the nodes' wall clocks are wrong:
//!
//! - Data is never deleted before it has really expired.
//! - The clock never freezes.
//! - The clock goes back only if an operator sets it back, and doing so loses no data.

use std::sync::Arc;
use std::time::Duration;

use tallykeep_machine::Operation;
use tallykeep_raft::Node;

use crate::environment::clock::true_ms;
use crate::environment::host::Host;
use crate::environment::world::World;
use crate::history::{Call, History, Request, Response};
use crate::invariants::liveness::{self, FinalState};

/// The cluster may delete data up to this many ms before its true expiry time. This margin allows for small wall clock
/// errors and network delays.
const AHEAD_MS_MAX: u64 = 1_500;
/// The maximum error of the cluster's clock after all wall clocks have been corrected.
const OFFSET_MS_MAX: u64 = 1_500;

/// Records a violation if the state machine's clock on `node` goes back, or gets so far ahead that data would expire
/// early. Runs until the node stops.
pub async fn watch(world: Arc<World>, node: Node) {
    let mut progress = node.progress();
    let mut before = *progress.borrow();
    loop {
        if progress.changed().await.is_err() {
            return;
        }
        let now = *progress.borrow_and_update();
        if now.steady_ms < before.steady_ms || now.applied < before.applied {
            let (id, before, now) = (node.id(), before.steady_ms, now.steady_ms);
            world.violate("the clock never goes back", format!("node {id}: {before}, then {now}"));
        }
        let ahead_ms = now.clock.to_confirmed_ms(now.steady_ms).saturating_sub(world.true_ms());
        if ahead_ms > AHEAD_MS_MAX {
            let details = format!("node {}: deletion is {ahead_ms} ms ahead", node.id());
            world.violate("a clock jump causes no early deletion", details);
        }
        before = now;
    }
}

/// Verifies that the timestamps of rate limit decisions follow real time: if check A ended before check B started, B's
/// timestamp must not be earlier than A's.
///
/// # Errors
/// If the admission times are out of order.
pub fn check_order(history: &History) -> Result<(), String> {
    let admitted = history.calls.iter().filter_map(|call| match (&call.request, &call.response) {
        (Request::Count { .. }, Response::Decided(decision)) => Some((call, decision.now_ms)),
        _ => None,
    });
    let admitted: Vec<(&Call, u64)> = admitted.collect();
    let mut ended: Vec<(u64, u64)> =
        admitted.iter().filter_map(|(call, now_ms)| Some((call.end_event?, *now_ms))).collect();
    ended.sort_unstable();
    let (mut ended, mut latest) = (ended.into_iter().peekable(), 0);
    for (call, now_ms) in admitted {
        while let Some((_, now_ms)) = ended.next_if(|(end_event, _)| *end_event < call.start_event)
        {
            latest = latest.max(now_ms);
        }
        if now_ms < latest {
            return Err(format!("admitted at {now_ms}, after one at {latest} had ended: {call}"));
        }
    }
    Ok(())
}

/// Checks that the cluster's clock advanced between two readings. Each reading pairs the simulation time with the
/// cluster time in ms.
///
/// # Errors
/// If the clock froze.
pub fn check_advances(first: (Duration, u64), last: (Duration, u64)) -> Result<(), String> {
    let passed_ms = u64::try_from((last.0 - first.0).as_millis()).expect("a simulation is short");
    let moved_ms = last.1.saturating_sub(first.1);
    if moved_ms + OFFSET_MS_MAX < passed_ms {
        return Err(format!("the clock moved {moved_ms} ms in {passed_ms} ms"));
    }
    Ok(())
}

/// Checks that the cluster's clock is correct after all wall clocks have been corrected.
///
/// If the nodes restarted while their wall clocks were ahead, the cluster's clock is still ahead. In that case, this
/// function first sets the cluster's clock back, as an operator would. It then checks that the stored counts and
/// entries still match `end`.
///
/// # Errors
/// If the clock is off, or data was lost.
pub async fn check_accuracy(
    world: &World,
    hosts: &Arc<Vec<Host>>,
    end: &FinalState,
) -> Result<(), String> {
    let process = hosts.iter().find_map(Host::process).ok_or("no node is running")?;
    if process.node.clock_report().unconfirmed_ms > 0 {
        world.record_fault("clock set back", format_args!("by node {}", process.node.id()));
        let set = Operation::SetClock { to_ms: world.true_ms() };
        process.proposer.execute(None, set).await.map_err(|error| error.message)?;
        let after = liveness::read_final_state(hosts).await?;
        let keeps_entries = world.plan.retention_ms.is_none();
        if after.counts != end.counts || (keeps_entries && after.entries != end.entries) {
            return Err("counts or entries have changed when the clock was set back".to_owned());
        }
    }
    let (at, now_ms) = liveness::wait_for_service(world, hosts).await?;
    let (offset_ms, report) = (now_ms.abs_diff(true_ms(at)), process.node.clock_report());
    if offset_ms > OFFSET_MS_MAX || report.unconfirmed_ms > 0 {
        return Err(format!("{offset_ms} ms off although all wall clocks are right: {report:?}"));
    }
    Ok(())
}
