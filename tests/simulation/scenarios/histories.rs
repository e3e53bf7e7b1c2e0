//! Faults that give nodes different histories, which no protocol can prevent: the minority must serve nothing of its own,
//! and keep it.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use tallykeep_machine::{Snapshot, Table, keys};
use tallykeep_primitives::finding::Finding;
use tallykeep_query::{Filter, Walk};
use tallykeep_storage::Quarantine;

use crate::environment::host::Host;
use crate::environment::world::lock;
use crate::invariants::liveness;
use crate::scenarios::health::{Cluster, becomes, happen};
use crate::workload;

/// A node stops within this time after it has reached the majority.
const FOUND_WITHIN: Duration = Duration::from_secs(5);
/// How many entries an old disk loses.
const LOST: u64 = 20;
const SECOND: Duration = Duration::from_secs(1);

/// Why the only other node with the lost entries is not heard.
#[derive(Clone, Copy, Debug)]
enum Away {
    Stopped,
    WithoutPower,
    CutOff,
}

fn tolerate_differences(cluster: &Cluster) {
    for invariant in [
        "replicas are equal at equal index",
        "no node finds that it has diverged",
        "no two leaders in a term",
    ] {
        cluster.world.tolerate(invariant);
    }
}

/// Logs the entries with these numbers, each in a log entry of its own.
async fn log(host: &Host, numbers: impl Iterator<Item = u64>) -> BTreeSet<u64> {
    let proposer = host.process().expect("the node runs").proposer.clone();
    let mut logged = BTreeSet::new();
    for number in numbers {
        proposer.execute(None, workload::log(number)).await.expect("a majority runs");
        logged.insert(number);
    }
    logged
}

fn numbers(snapshot: &dyn Snapshot) -> BTreeSet<u64> {
    let mut walk = Walk::new(&workload::all_entries(), Filter::default());
    let chunks = std::iter::from_fn(|| walk.next_chunk(snapshot).expect("it can be read"));
    chunks.flatten().filter_map(|found| workload::number_in(&found.text)).collect()
}

/// Waits until `host` has stopped as one that has diverged, and runs `look` meanwhile. Then lets it rebuild itself.
/// Returns the entries that it had when it stopped.
async fn is_found(cluster: &Cluster, host: &Host, look: impl AsyncFn()) -> BTreeSet<u64> {
    let node = host.process().expect("the node runs").node.clone();
    let looking = async {
        loop {
            look().await;
            sleep(Duration::from_millis(1)).await;
        }
    };
    let finding = tokio::select! {
        finding = timeout(FOUND_WITHIN, node.damage().found()) => finding.expect("it is found"),
        () = looking => unreachable!("it runs for ever"),
    };
    assert!(matches!(finding, Finding::Diverged(_)), "{finding}");
    node.step_down_after_damage().await;
    let mut kept = numbers(&*node.state().without_cells());
    // After a crash it may not know that its last entry was committed. `tallykeep salvage` reads that from the log.
    let last = lock(&host.disk.log).read.entries.values().next_back().cloned().unwrap_or_default();
    let last = String::from_utf8_lossy(&last);
    kept.extend(
        (0..LOST).filter(|number| last.contains(&format!("{:?}", workload::action(*number)))),
    );
    Quarantine::of(host.dir()).mark(&finding).expect("a folder of ours");
    host.kill_and_hold(false);
    timeout(liveness::PATIENCE, host.set_aside()).await.expect("the others have a leader");
    host.release().await;
    liveness::service(&cluster.world, &cluster.hosts).await.expect("all nodes serve");
    liveness::agreement(&cluster.hosts).await.expect("all nodes agree");
    kept
}

/// Two nodes acknowledge entries. One of them starts `restarts` times, gets an old disk, and goes on with the third.
fn old_disk(away: Away, restarts: u64, later: u64) {
    println!("{away:?}, {restarts} restarts, {later} later entries");
    happen(async move |cluster: Cluster| {
        tolerate_differences(&cluster);
        let holder = cluster.leader();
        let [old, late] = cluster.followers().collect::<Vec<_>>()[..] else { unreachable!() };
        late.stop().await;
        old.stop().await;
        let copy = old.disk.copy();
        for _ in 0..restarts {
            old.stop().await;
            old.start().await;
            becomes(old, true).await;
        }
        let lost = log(holder, 0..LOST).await;
        match away {
            Away::Stopped => drop(holder.stop().await),
            Away::WithoutPower => drop(holder.kill(true)),
            Away::CutOff => {
                for other in [old.id, late.id] {
                    cluster.network.cut(holder.id, other);
                    cluster.network.cut(other, holder.id);
                }
            }
        }
        old.stop().await;
        old.disk.put(copy);
        tokio::join!(old.start(), late.start());
        sleep(5 * SECOND).await;
        let served = log(late, 100..100 + later).await;
        // Snapshots are made once a second.
        sleep(2 * SECOND).await;

        cluster.network.mend_all();
        holder.start().await;
        let reads = holder.process().expect("the node runs").node.reads().clone();
        let look = async || {
            if let Ok(snapshot) = reads.snapshot().await {
                assert_eq!(numbers(&*snapshot), served);
            }
        };
        assert_eq!(is_found(&cluster, holder, look).await, lost);
        let reads = holder.process().expect("the node runs").node.reads().clone();
        assert_eq!(numbers(&*reads.snapshot().await.expect("it serves")), served);
    });
}

#[test]
fn entries_that_an_old_disk_has_lost_are_kept_and_not_served() {
    for away in [Away::Stopped, Away::WithoutPower, Away::CutOff] {
        // The majority's log is shorter, about as long, or purged beyond the other one's end.
        for (restarts, later) in [(1, 0), (3, 20), (1, 1500)] {
            old_disk(away, restarts, later);
        }
    }
}

/// As after a bug that is not deterministic, or a bit that flips in memory.
#[test]
fn a_node_that_applies_an_entry_differently_is_outvoted() {
    for is_leader in [true, false] {
        happen(async move |cluster: Cluster| {
            tolerate_differences(&cluster);
            let (leader, follower) = (cluster.leader(), cluster.followers().next().expect("two"));
            let odd = if is_leader { leader } else { follower };
            let check = workload::count_check(0);
            let cell = keys::cell(&check.object, &check.identifier);
            sleep(SECOND).await;
            lock(&odd.disk.state).read.rows.delete(Table::Cell, &cell);
            let proposer = leader.process().expect("the node runs").proposer.clone();
            proposer.check(None, check).await.expect("all nodes run");
            // Whichever of the two is wrong, they do not both answer.
            let reads = follower.process().expect("the node runs").node.reads().clone();
            let refused = reads.snapshot().await.err().expect("it differs from the leader");
            assert!(refused.message.contains("a different history"), "{refused}");
            is_found(&cluster, odd, async || {}).await;
        });
    }
}
