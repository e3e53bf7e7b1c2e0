//! Clocks that are wrong on several nodes, or for a long time. Each test injects one such fault into an otherwise
//! healthy cluster.
//!
//! `clocks::watch` also checks that deletion is never ahead of the true time. Tests that model a long outage therefore
//! start with clocks that are behind.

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
/// Longer than the retention.
const LONG_MS: i64 = 100 * 24 * HOUR_MS;

struct Cluster {
    world: Arc<World>,
    network: Network,
    hosts: Arc<Vec<Host>>,
}

/// Starts a cluster whose wall clocks are offset by `off_ms` from the true time, and runs `scenario` on it.
fn run_with_clock_offset<F: Future<Output = ()>>(
    off_ms: i64,
    scenario: impl FnOnce(Cluster) -> F + Send + 'static,
) {
    let violation = in_simulated_time(1, move |dir| async move {
        let world = Arc::new(World::new(1, Planted::default(), dir));
        let network = Network::new(world.clone());
        let hosts = (1..=NODES).map(|id| Host::new(id, world.clone(), network.clone()));
        let hosts = Arc::new(hosts.collect());
        let cluster = Cluster { world: world.clone(), network, hosts };
        cluster.restart_all(off_ms).await;
        // Nothing expires until all nodes have reported their settings.
        sleep(2 * SECOND).await;
        scenario(cluster).await;
        world.violation()
    });
    assert!(violation.is_none(), "{violation:?}");
}

impl Cluster {
    fn set_clock_offsets(&self, off_ms: i64) {
        self.hosts.iter().for_each(|host| host.clock.set_offset(off_ms));
    }

    async fn restart_all(&self, off_ms: i64) {
        self.hosts.iter().for_each(|host| _ = host.kill(false));
        self.set_clock_offsets(off_ms);
        for host in &*self.hosts {
            host.start().await;
        }
        self.measure_offset_ms().await;
    }

    fn any_process(&self) -> Arc<Process> {
        self.hosts[0].process().expect("the node runs")
    }

    fn leader(&self) -> &Host {
        let leadership = |host: &Host| host.process().map(|process| process.node.leadership());
        let leads = |host: &&Host| matches!(leadership(host), Some(Leadership::Local { .. }));
        self.hosts.iter().find(leads).expect("the cluster is healthy")
    }

    /// Returns how far the time in a response is ahead of the true time, in ms.
    async fn measure_offset_ms(&self) -> i64 {
        let (at, now_ms) =
            liveness::wait_for_service(&self.world, &self.hosts).await.expect("it serves");
        now_ms.cast_signed() - true_ms(at).cast_signed()
    }

    /// Waits for all nodes to catch up, then asserts that the cluster's clock is offset by about `expected_ms`.
    async fn assert_offset(&self, expected_ms: i64) {
        sleep(2 * SECOND).await;
        let off_ms = self.measure_offset_ms().await;
        assert!((off_ms - expected_ms).abs() < 1000, "{off_ms} ms off, not {expected_ms}");
        for process in self.hosts.iter().filter_map(Host::process) {
            let off_ms = process.node.now_ms().cast_signed() - self.true_ms().cast_signed();
            assert!((off_ms - expected_ms).abs() < 1000, "a node is {off_ms} ms off");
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

    /// Appends an entry to a named log.
    async fn log(&self) {
        let Operation::Log(entry) = workload::log(1) else { unreachable!("an entry") };
        let namespace = Namespace::new(NAMESPACE);
        let shard = ShardRef::Object { object: namespace.object("log"), key: *namespace.key() };
        self.execute(Operation::Log(NewEntry { shard, ..entry })).await;
    }

    /// Waits for ticks to run, then returns the number of entries in the named log.
    async fn entries(&self) -> u64 {
        sleep(2 * SECOND).await;
        let snapshot = self.any_process().node.reads().snapshot().await.expect("it can be read");
        let shard = tree::load_shard(&*snapshot, &Namespace::new(NAMESPACE).object("log"));
        shard.expect("it can be read").map_or(0, |shard| shard.entry_count())
    }
}

#[test]
fn no_jump_of_all_clocks_is_followed_while_one_node_runs() {
    run_with_clock_offset(0, async |cluster: Cluster| {
        cluster.log().await;
        for off_ms in [8 * HOUR_MS, -LONG_MS, LONG_MS] {
            cluster.set_clock_offsets(off_ms);
            cluster.assert_offset(0).await;
            // After these restarts, no running process has ever seen a correct wall clock.
            for host in [cluster.leader()].into_iter().chain(&*cluster.hosts) {
                host.kill(false);
                host.start().await;
                cluster.measure_offset_ms().await;
            }
            cluster.assert_offset(0).await;
        }
        // The surviving node does not necessarily become the leader.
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

/// Found by seed 71632. Wall clocks that are behind the cluster's date are not trusted, so no node learns the time.
#[test]
fn followers_take_the_leaders_time_even_if_nobody_knows_it() {
    run_with_clock_offset(0, async |cluster: Cluster| {
        for first in &*cluster.hosts {
            cluster.hosts.iter().for_each(|host| _ = host.kill(false));
            cluster.set_clock_offsets(-HOUR_MS);
            first.start().await;
            sleep(20 * SECOND).await;
            // The other nodes elect a leader without the node that has counted those 20 seconds.
            let others = || cluster.hosts.iter().filter(|host| host.id != first.id);
            others().for_each(|host| cluster.network.cut(first.id, host.id));
            for host in others() {
                host.start().await;
            }
            sleep(5 * SECOND).await;
            cluster.network.heal_all();
            let off_ms = cluster.measure_offset_ms().await;
            cluster.assert_offset(off_ms).await;
        }
    });
}

#[test]
fn small_jumps_do_not_add_up() {
    run_with_clock_offset(0, async |cluster: Cluster| {
        for jumps in 1..=100 {
            cluster.set_clock_offsets(jumps * 900);
            sleep(SECOND / 10).await;
        }
        cluster.assert_offset(0).await;
    });
}

#[test]
fn a_slow_clock_that_is_corrected_is_caught_up_with() {
    run_with_clock_offset(-3000, async |cluster: Cluster| {
        cluster.set_clock_offsets(0);
        cluster.assert_offset(-3000).await;
        sleep(60 * SECOND).await;
        cluster.assert_offset(0).await;
        assert!(!cluster.is_deletion_paused());
    });
}

#[test]
fn after_weeks_without_power_only_deletion_waits() {
    run_with_clock_offset(-LONG_MS, async |cluster: Cluster| {
        cluster.log().await;
        for _ in 0..2 {
            cluster.restart_all(0).await;
            assert!(cluster.measure_offset_ms().await.abs() < 1000, "from the first response on");
            assert_eq!((cluster.entries().await, cluster.is_deletion_paused()), (1, true));
        }
        cluster.execute(Operation::ConfirmClock { at_ms: cluster.true_ms() }).await;
        assert_eq!((cluster.entries().await, cluster.is_deletion_paused()), (0, false));
    });
}

#[test]
fn a_start_in_1970_is_corrected_with_the_wall_clocks() {
    run_with_clock_offset(60_000 - START_MS.cast_signed(), async |cluster: Cluster| {
        cluster.set_clock_offsets(0);
        cluster.assert_offset(0).await;
        assert!(!cluster.is_deletion_paused(), "there was nothing to delete");
        // A later start in 1970 does not take the cluster back there.
        cluster.restart_all(60_000 - START_MS.cast_signed()).await;
        assert!(cluster.measure_offset_ms().await.abs() < 10_000);
        cluster.set_clock_offsets(0);
        cluster.assert_offset(0).await;
    });
}

#[test]
fn suspended_machines_go_on_and_delete_nothing() {
    run_with_clock_offset(-2 * LONG_MS, async |cluster: Cluster| {
        cluster.log().await;
        // One machine's clocks claim a pause that the others have not seen.
        cluster.leader().clock.advance_monotonic(LONG_MS);
        cluster.leader().clock.set_offset(-LONG_MS);
        cluster.assert_offset(-2 * LONG_MS).await;
        assert!(!cluster.is_deletion_paused());

        cluster.hosts.iter().for_each(|host| host.clock.advance_monotonic(LONG_MS));
        cluster.set_clock_offsets(-LONG_MS);
        cluster.assert_offset(-LONG_MS).await;
        assert_eq!((cluster.entries().await, cluster.is_deletion_paused()), (1, true));

        // A pause that the monotonic clocks have not counted looks like a jump, so an operator must set the clock.
        cluster.set_clock_offsets(0);
        cluster.assert_offset(-LONG_MS).await;
        cluster.execute(Operation::SetClock { to_ms: cluster.true_ms() }).await;
        cluster.assert_offset(0).await;
        assert_eq!((cluster.entries().await, cluster.is_deletion_paused()), (1, true));
    });
}
