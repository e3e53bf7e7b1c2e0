//! Invariant: within a bounded time after the last fault, all nodes serve requests again and reach the same state.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};

use tallykeep_machine::SteadyMs;
use tallykeep_query::{Filter, Order, Walk};

use crate::clients::{read_count, send_request};
use crate::environment::host::Host;
use crate::environment::world::World;
use crate::history::{Request, Response};
use crate::invariants::reserved::StoredReservations;
use crate::workload;

/// How long the nodes may take to recover after the last fault.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The client id under which the history records this module's requests.
pub const OBSERVER: u64 = 0;

/// The final state of a cluster.
pub struct FinalState {
    pub counts: Vec<u64>,
    /// One pair for each node: its stored reservations, and its state machine's monotonic time in ms.
    pub reserved: Vec<(StoredReservations, SteadyMs)>,
    /// One pair for each node: its id, and the audit entries that it stores.
    pub entries: Vec<(u64, Vec<Bytes>)>,
}

/// Waits until every node admits a check. Returns two timestamps for the last check: the simulation time, and the
/// cluster time in ms.
///
/// # Errors
/// If that takes longer than [`RECOVERY_TIMEOUT`].
pub async fn wait_for_service(world: &World, hosts: &[Host]) -> Result<(Duration, u64), String> {
    let mut last = None;
    for host in hosts.iter().filter(|host| host.is_enlisted()) {
        let admitted = async {
            loop {
                let response = send_request(world, host, OBSERVER, Request::Count { key: 0 }).await;
                if let Some(Response::Decided(decision)) = response {
                    return decision.now_ms;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let now_ms = timeout(RECOVERY_TIMEOUT, admitted).await.map_err(|_| {
            format!(
                "node {} responds to no check {RECOVERY_TIMEOUT:?} after everything was healed",
                host.id
            )
        })?;
        last = Some((world.now(), now_ms));
    }
    last.ok_or_else(|| "there are no nodes".to_owned())
}

/// Waits until all nodes are ready and have applied the same entries, and compares their states.
///
/// # Errors
/// If that takes longer than [`RECOVERY_TIMEOUT`], or if the states differ.
pub async fn wait_for_agreement(hosts: &[Host]) -> Result<(), String> {
    let agreed = async {
        loop {
            let mut states = Vec::new();
            for process in hosts.iter().filter_map(Host::process) {
                if process.node.ready().is_ok() {
                    states.extend(process.node.content_hash(|| true).await);
                }
            }
            let enlisted = hosts.iter().filter(|host| host.is_enlisted()).count();
            if states.len() == enlisted && states.iter().all(|state| state.0 == states[0].0) {
                return states;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let states = timeout(RECOVERY_TIMEOUT, agreed).await.map_err(|_| {
        let ready = hosts.iter().map(|host| host.process().map(|process| process.node.ready()));
        format!("the nodes do not reach the same log index: {:?}", ready.collect::<Vec<_>>())
    })?;
    if states.iter().any(|state| state.1 != states[0].1) {
        return Err(format!("the nodes' states differ: {states:?}"));
    }
    Ok(())
}

/// Reads the final state with linearizable reads.
///
/// # Errors
/// If a node is down, or its state cannot be read.
pub async fn read_final_state(hosts: &Arc<Vec<Host>>) -> Result<FinalState, String> {
    let mut end = FinalState { counts: Vec::new(), reserved: Vec::new(), entries: Vec::new() };
    for host in hosts.iter().filter(|host| host.is_enlisted()) {
        let process = host.process().ok_or("a node is down")?;
        let snapshot = process.node.reads().snapshot().await.map_err(|error| error.message)?;
        let counts = (0..workload::COUNTERS).map(|key| read_count(&*snapshot, key));
        end.counts = counts.collect::<Result<_, _>>().map_err(|error| error.message)?;
        let stored =
            StoredReservations::read(process.node.state()).map_err(|error| error.to_string())?;
        end.reserved.push((stored, process.node.steady_ms()));
        let filter = Filter { order: Order::Asc, ..Filter::default() };
        let mut walk = Walk::new(&workload::all_entries(), filter);
        let mut entries = Vec::new();
        while let Some(chunk) =
            walk.next_chunk(&*snapshot).map_err(|error| format!("node {}: {error}", host.id))?
        {
            entries.extend(chunk.into_iter().map(|found| found.text));
        }
        end.entries.push((host.id, entries));
    }
    Ok(end)
}
