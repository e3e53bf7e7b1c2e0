//! Tests faults that Raft cannot tolerate, such as an unnoticed disk rollback. Each fault makes one node diverge from
//! the majority. That node must keep its divergent data for an operator to salvage, but must never serve that data.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use tallykeep_machine::{Operation, Snapshot, Table, keys};
use tallykeep_primitives::integrity::IntegrityFault;
use tallykeep_query::{Filter, Walk};
use tallykeep_storage::Quarantine;

use crate::environment::host::Host;
use crate::environment::world::lock;
use crate::invariants::liveness;
use crate::scenarios::health::{Cluster, run_scenario, wait_for_readiness};
use crate::workload;

/// A diverged node must stop within this time after it reconnects to the majority.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of entries that a disk rollback loses.
const LOST_ENTRIES: u64 = 20;
const SECOND: Duration = Duration::from_secs(1);

/// How the leader becomes unreachable while a follower's disk is rolled back.
#[derive(Clone, Copy, Debug)]
enum Absence {
    Stopped,
    WithoutPower,
    CutOff,
}

fn tolerate_differences(cluster: &Cluster) {
    for invariant in [
        "replicas are equal at equal index",
        "no node reports divergence",
        "no two leaders in a term",
    ] {
        cluster.world.tolerate(invariant);
    }
}

/// Logs one audit entry for each of `numbers`. Each audit entry gets its own Raft log entry.
async fn log(host: &Host, numbers: impl Iterator<Item = u64>) -> BTreeSet<u64> {
    let proposer = host.process().expect("the node is running").proposer.clone();
    let mut logged = BTreeSet::new();
    for number in numbers {
        proposer.execute(None, workload::log(number)).await.expect("a majority is running");
        logged.insert(number);
    }
    logged
}

fn entry_numbers(snapshot: &dyn Snapshot) -> BTreeSet<u64> {
    let mut walk = Walk::new(&workload::all_entries(), Filter::default());
    let chunks = std::iter::from_fn(|| walk.next_chunk(snapshot).expect("the state is readable"));
    chunks.flatten().filter_map(|found| workload::entry_number(&found.text)).collect()
}

/// Waits until `host` detects that it has diverged and stops, calling `probe` repeatedly meanwhile. Then lets the node
/// rebuild itself. Returns the numbers that identify the audit entries that the node held before the rebuild.
async fn detect_and_rebuild(
    cluster: &Cluster,
    host: &Host,
    probe: impl AsyncFn(),
) -> BTreeSet<u64> {
    let node = host.process().expect("the node is running").node.clone();
    let probing = async {
        loop {
            probe().await;
            sleep(Duration::from_millis(1)).await;
        }
    };
    let fault = tokio::select! {
        fault = timeout(DETECTION_TIMEOUT, node.corruption_monitor().wait_for_fault()) => {
            fault.expect("the divergence is detected")
        }
        () = probing => unreachable!("the loop never ends"),
    };
    assert!(matches!(fault, IntegrityFault::Diverged(_)), "{fault}");
    node.wait_until_safe_to_stop().await;
    let mut kept = entry_numbers(&*node.state().snapshot_without_cells());
    // The node may have crashed before applying its last Raft log entry, so search that entry too, as `tallykeep
    // salvage` does.
    let last = lock(&host.disk.log).read.entries.values().next_back().cloned().unwrap_or_default();
    let last = String::from_utf8_lossy(&last);
    kept.extend(
        (0..LOST_ENTRIES)
            .filter(|number| last.contains(&format!("{:?}", workload::action(*number)))),
    );
    Quarantine::new(host.dir()).mark_untrusted(&fault).expect("the directory is accessible");
    host.kill_and_hold(false);
    timeout(liveness::RECOVERY_TIMEOUT, host.quarantine()).await.expect("the others have a leader");
    host.release().await;
    liveness::wait_for_service(&cluster.world, &cluster.hosts).await.expect("all nodes serve");
    liveness::wait_for_agreement(&cluster.hosts).await.expect("all nodes agree");
    kept
}

/// Makes the majority lose acknowledged entries, and checks that the old leader keeps them but never serves them:
///
/// 1. One follower is stopped. The other follower's disk is copied, and that follower restarts `restarts` times.
/// 2. The leader and the running follower commit some entries.
/// 3. The leader becomes unreachable, and the follower's disk is rolled back to the copy.
/// 4. The two followers elect a new leader, and commit `later` new entries.
/// 5. The old leader returns.
fn run_disk_rollback(absence: Absence, restarts: u64, later: u64) {
    println!("{absence:?}, {restarts} restarts, {later} later entries");
    run_scenario(async move |cluster: Cluster| {
        tolerate_differences(&cluster);
        let holder = cluster.leader();
        let [rolled_back, lagging] = cluster.followers().collect::<Vec<_>>()[..] else {
            unreachable!()
        };
        lagging.stop().await;
        rolled_back.stop().await;
        let copy = rolled_back.disk.copy();
        for _ in 0..restarts {
            rolled_back.stop().await;
            rolled_back.start().await;
            wait_for_readiness(rolled_back, true).await;
        }
        let lost = log(holder, 0..LOST_ENTRIES).await;
        match absence {
            Absence::Stopped => drop(holder.stop().await),
            Absence::WithoutPower => drop(holder.kill(true)),
            Absence::CutOff => {
                for other in [rolled_back.id, lagging.id] {
                    cluster.network.cut(holder.id, other);
                    cluster.network.cut(other, holder.id);
                }
            }
        }
        rolled_back.stop().await;
        rolled_back.disk.restore(copy);
        tokio::join!(rolled_back.start(), lagging.start());
        sleep(5 * SECOND).await;
        let served = log(lagging, 100..100 + later).await;
        // Wait for a snapshot, which the nodes build at most once a second.
        sleep(2 * SECOND).await;

        cluster.network.heal_all();
        holder.start().await;
        let reads = holder.process().expect("the node is running").node.reads().clone();
        let probe = async || {
            if let Ok(snapshot) = reads.snapshot().await {
                assert_eq!(entry_numbers(&*snapshot), served);
            }
        };
        assert_eq!(detect_and_rebuild(&cluster, holder, probe).await, lost);
        let reads = holder.process().expect("the node is running").node.reads().clone();
        assert_eq!(
            entry_numbers(&*reads.snapshot().await.expect("the cluster serves requests")),
            served
        );
    });
}

#[test]
fn node_keeps_but_never_serves_entries_that_the_majority_lost_in_a_disk_rollback() {
    for absence in [Absence::Stopped, Absence::WithoutPower, Absence::CutOff] {
        // Cover three cases: the majority's new Raft log is shorter than the old leader's log, about as long, or so
        // much longer that the conflicting entries have already been purged.
        for (restarts, later) in [(1, 0), (3, 20), (1, 1500)] {
            run_disk_rollback(absence, restarts, later);
        }
    }
}

/// Deletes a row from one node's state, as a nondeterministic bug or a memory error might. That node then computes a
/// different result for the next check.
#[test]
fn node_that_applies_an_entry_differently_detects_divergence_and_rebuilds() {
    for is_leader in [true, false] {
        run_scenario(async move |cluster: Cluster| {
            tolerate_differences(&cluster);
            let (leader, follower) =
                (cluster.leader(), cluster.followers().next().expect("there are two followers"));
            let diverged = if is_leader { leader } else { follower };
            let check = workload::count_check(0);
            let cell = keys::cell(&check.object, &check.identifier);
            sleep(SECOND).await;
            lock(&diverged.disk.state).read.rows.delete(Table::Cell, &cell);
            lock(&diverged.disk.state).is_altered = true;
            let proposer = leader.process().expect("the node is running").proposer.clone();
            proposer.execute(None, Operation::Check(check)).await.expect("all nodes are running");
            // The follower's state now differs from the leader's. The follower must reject reads even if the leader is
            // the faulty node, so that clients never see both states.
            let reads = follower.process().expect("the node is running").node.reads().clone();
            let error = reads.snapshot().await.err().expect("the follower differs from the leader");
            assert!(error.message.contains("a different history"), "{error}");
            detect_and_rebuild(&cluster, diverged, async || {}).await;
        });
    }
}
