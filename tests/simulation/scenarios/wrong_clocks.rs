//! Tests the cluster's clock when the wall clocks of several nodes are wrong, or stay wrong for a long time. The
//! cluster is otherwise healthy.
//!
//! To simulate a long outage, a test starts with wall clocks in the past and then moves them forward to the true time.
//! Moving them into the future instead would fail the run, because `clocks::watch` would report that data expires
//! early.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use tallykeep_machine::{Namespace, NewEntry, Operation, Outcome, ShardRef};
use tallykeep_query::audit::tree;
use tallykeep_raft::Leadership;

use crate::environment::clock::{START_MS, true_ms};
use crate::environment::host::{Host, NODES, Process};
use crate::environment::network::Network;
use crate::environment::world::World;
use crate::faults::planted::Planted;
use crate::invariants::liveness;
use crate::run::in_simulated_time;
use crate::workload;

const NAMESPACE: &str = "simulation-AuditLogger";
const SECOND: Duration = Duration::from_secs(1);
const HOUR_MS: i64 = 60 * 60 * 1000;
/// A duration that exceeds the audit log's retention.
const LONG_MS: i64 = 100 * 24 * HOUR_MS;

struct Cluster {
    world: Arc<World>,
    network: Network,
    hosts: Arc<Vec<Host>>,
}

/// Starts a cluster whose wall clocks are offset by `offset_ms` from the true time, and runs `scenario` on it.
fn run_with_clock_offset<F: Future<Output = ()>>(
    offset_ms: i64,
    scenario: impl FnOnce(Cluster) -> F + Send + 'static,
) {
    let violation = in_simulated_time(1, move |dir| async move {
        let world = Arc::new(World::new(1, Planted::default(), dir));
        let network = Network::new(world.clone());
        let hosts = (1..=NODES).map(|id| Host::new(id, world.clone(), network.clone()));
        let hosts = Arc::new(hosts.collect());
        let cluster = Cluster { world: world.clone(), network, hosts };
        cluster.restart_all(offset_ms).await;
        // Wait for all nodes to report their settings to the leader, because nothing expires until then.
        sleep(2 * SECOND).await;
        scenario(cluster).await;
        world.violation()
    });
    assert!(violation.is_none(), "{violation:?}");
}

impl Cluster {
    fn set_clock_offsets(&self, offset_ms: i64) {
        self.hosts.iter().for_each(|host| host.clock.set_offset(offset_ms));
    }

    async fn restart_all(&self, offset_ms: i64) {
        self.hosts.iter().for_each(|host| _ = host.kill(false));
        self.set_clock_offsets(offset_ms);
        for host in &*self.hosts {
            host.start().await;
        }
        self.measure_offset_ms().await;
    }

    fn any_process(&self) -> Arc<Process> {
        self.hosts[0].process().expect("the node is running")
    }

    fn leader(&self) -> &Host {
        let leadership = |host: &Host| host.process().map(|process| process.node.leadership());
        let is_leader = |host: &&Host| matches!(leadership(host), Some(Leadership::Local { .. }));
        self.hosts.iter().find(is_leader).expect("the cluster is healthy")
    }

    /// Returns the cluster's time minus the true time, in ms. The cluster's time is read from the response to a check.
    async fn measure_offset_ms(&self) -> i64 {
        let (at, now_ms) = liveness::wait_for_service(&self.world, &self.hosts)
            .await
            .expect("the cluster serves requests");
        now_ms.cast_signed() - true_ms(at).cast_signed()
    }

    /// Waits for all nodes to catch up, then asserts that the cluster's clock is offset by about `expected_ms`.
    async fn assert_offset(&self, expected_ms: i64) {
        sleep(2 * SECOND).await;
        let offset_ms = self.measure_offset_ms().await;
        assert!((offset_ms - expected_ms).abs() < 1000, "{offset_ms} ms off, not {expected_ms}");
        for process in self.hosts.iter().filter_map(Host::process) {
            let offset_ms = process.node.now_ms().cast_signed() - self.true_ms().cast_signed();
            assert!((offset_ms - expected_ms).abs() < 1000, "a node is {offset_ms} ms off");
        }
    }

    fn true_ms(&self) -> u64 {
        true_ms(self.world.now())
    }

    fn is_deletion_paused(&self) -> bool {
        self.any_process().node.clock_report().unconfirmed_ms > 0
    }

    async fn execute(&self, operation: Operation) -> Outcome {
        self.any_process().proposer.execute(None, operation).await.expect("an outcome").outcome
    }

    /// Appends an entry to the audit log named "log".
    async fn log(&self) {
        let Operation::Log(entry) = workload::log(1) else { unreachable!("an entry") };
        let namespace = Namespace::new(NAMESPACE);
        let shard = ShardRef::Object { object: namespace.object("log"), key: *namespace.key() };
        self.execute(Operation::Log(NewEntry { shard, ..entry })).await;
    }

    /// Sleeps so that the cluster can delete expired entries, then returns the number of entries left in the audit log
    /// named "log".
    async fn entries(&self) -> u64 {
        sleep(2 * SECOND).await;
        let snapshot =
            self.any_process().node.reads().snapshot().await.expect("the state is readable");
        let shard = tree::load_shard(&*snapshot, &Namespace::new(NAMESPACE).object("log"));
        shard.expect("the state is readable").map_or(0, |shard| shard.entry_count())
    }
}

#[test]
fn cluster_clock_ignores_wall_clock_jumps_while_any_node_keeps_running() {
    run_with_clock_offset(0, async |cluster: Cluster| {
        cluster.log().await;
        for offset_ms in [8 * HOUR_MS, -LONG_MS, LONG_MS] {
            cluster.set_clock_offsets(offset_ms);
            cluster.assert_offset(0).await;
            // Restart the nodes one at a time. The new processes have never seen a correct wall clock, so they must get
            // the time from their peers.
            for host in [cluster.leader()].into_iter().chain(&*cluster.hosts) {
                host.kill(false);
                host.start().await;
                cluster.measure_offset_ms().await;
            }
            cluster.assert_offset(0).await;
        }
        // Restart all nodes except `survivor`, which is then the only node that knows the correct time.
        for survivor in 1..=NODES {
            for host in cluster.hosts.iter().filter(|host| host.id != survivor) {
                host.kill(false);
            }
            for host in &*cluster.hosts {
                host.start().await;
            }
            cluster.assert_offset(0).await;
        }
        assert_eq!((cluster.entries().await, cluster.is_deletion_paused()), (1, false));
    });
}

/// Regression test for seed 71632. All wall clocks are behind the cluster's stored time, so each node ignores its wall
/// clock and resumes from the stored time. A node that starts earlier is therefore ahead of the others, until all nodes
/// adopt the leader's time.
#[test]
fn nodes_agree_on_the_time_after_restarting_with_all_wall_clocks_set_back() {
    run_with_clock_offset(0, async |cluster: Cluster| {
        for first in &*cluster.hosts {
            cluster.hosts.iter().for_each(|host| _ = host.kill(false));
            cluster.set_clock_offsets(-HOUR_MS);
            first.start().await;
            sleep(20 * SECOND).await;
            // Cut off the first node, whose clock is now 20 seconds ahead, so that another node becomes the leader.
            let others = || cluster.hosts.iter().filter(|host| host.id != first.id);
            others().for_each(|host| cluster.network.cut(first.id, host.id));
            for host in others() {
                host.start().await;
            }
            sleep(5 * SECOND).await;
            cluster.network.heal_all();
            let offset_ms = cluster.measure_offset_ms().await;
            cluster.assert_offset(offset_ms).await;
        }
    });
}

#[test]
fn small_wall_clock_jumps_do_not_accumulate_in_cluster_clock() {
    run_with_clock_offset(0, async |cluster: Cluster| {
        for jumps in 1..=100 {
            cluster.set_clock_offsets(jumps * 900);
            sleep(SECOND / 10).await;
        }
        cluster.assert_offset(0).await;
    });
}

#[test]
fn cluster_clock_catches_up_gradually_after_wall_clocks_are_corrected() {
    run_with_clock_offset(-3000, async |cluster: Cluster| {
        cluster.set_clock_offsets(0);
        cluster.assert_offset(-3000).await;
        sleep(60 * SECOND).await;
        cluster.assert_offset(0).await;
        assert!(!cluster.is_deletion_paused());
    });
}

#[test]
fn long_outage_pauses_data_expiry_until_an_operator_confirms_the_clock() {
    run_with_clock_offset(-LONG_MS, async |cluster: Cluster| {
        cluster.log().await;
        for _ in 0..2 {
            cluster.restart_all(0).await;
            assert!(
                cluster.measure_offset_ms().await.abs() < 1000,
                "the first response has the wrong time"
            );
            assert_eq!((cluster.entries().await, cluster.is_deletion_paused()), (1, true));
        }
        // Nothing expires until every restarted member has reported the retention in its file.
        sleep(2 * SECOND).await;
        cluster.execute(Operation::ConfirmClock { at_ms: cluster.true_ms() }).await;
        assert_eq!((cluster.entries().await, cluster.is_deletion_paused()), (0, false));
    });
}

#[test]
fn cluster_clock_that_starts_in_1970_moves_to_the_present_once_wall_clocks_are_corrected() {
    run_with_clock_offset(60_000 - START_MS.cast_signed(), async |cluster: Cluster| {
        cluster.set_clock_offsets(0);
        cluster.assert_offset(0).await;
        assert!(!cluster.is_deletion_paused(), "there was nothing to delete");
        // Restarting with the wall clocks in 1970 again must not set the cluster's clock back.
        cluster.restart_all(60_000 - START_MS.cast_signed()).await;
        assert!(cluster.measure_offset_ms().await.abs() < 10_000);
        cluster.set_clock_offsets(0);
        cluster.assert_offset(0).await;
    });
}

#[test]
fn suspended_hosts_resume_service_without_deleting_audit_entries() {
    run_with_clock_offset(-2 * LONG_MS, async |cluster: Cluster| {
        cluster.log().await;
        // Only the leader's clocks jump ahead, as if that machine alone had been suspended.
        cluster.leader().clock.advance_monotonic(LONG_MS);
        cluster.leader().clock.set_offset(-LONG_MS);
        cluster.assert_offset(-2 * LONG_MS).await;
        assert!(!cluster.is_deletion_paused());

        cluster.hosts.iter().for_each(|host| host.clock.advance_monotonic(LONG_MS));
        cluster.set_clock_offsets(-LONG_MS);
        cluster.assert_offset(-LONG_MS).await;
        assert_eq!((cluster.entries().await, cluster.is_deletion_paused()), (1, true));

        // Simulate a suspension during which the monotonic clocks stood still. To the nodes, this looks like a faulty
        // jump of the wall clocks. They ignore the jump until an operator sets the cluster's clock.
        cluster.set_clock_offsets(0);
        cluster.assert_offset(-LONG_MS).await;
        cluster.execute(Operation::SetClock { to_ms: cluster.true_ms() }).await;
        cluster.assert_offset(0).await;
        assert_eq!((cluster.entries().await, cluster.is_deletion_paused()), (1, true));
    });
}
