//! Tests that a connected majority of the nodes keeps serving requests. Each test injects one specific fault, whereas
//! `faults/lasting.rs` checks the same invariant under random faults.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use tallykeep_api_types::Change;
use tallykeep_machine::Operation;
use tallykeep_primitives::error::Code;

use crate::environment::host::{Host, NODES};
use crate::environment::network::{LARGE_MTU_BYTES, NameServers, Network, Rule, SMALL_MTU_BYTES};
use crate::faults::lasting::{AvailabilityMonitor, ROUND_TRIP_MAX, highest_term};
use crate::faults::planted::Planted;
use crate::invariants::liveness;
use crate::scenarios::health::{
    Cluster, measure_failover, ready, run_scenario, run_scenario_with, wait_for_readiness,
};
use crate::workload;

const SECOND: Duration = Duration::from_secs(1);
const FAULT_DURATION: Duration = Duration::from_secs(20);

impl Cluster {
    fn all(&self) -> Vec<&Host> {
        self.hosts.iter().collect()
    }

    /// Waits until all nodes are ready, and returns `[leader, follower, follower]`.
    pub(super) async fn roles(&self) -> [&Host; 3] {
        for host in &*self.hosts {
            wait_for_readiness(host, true).await;
        }
        let followers: Vec<&Host> = self.followers().collect();
        [self.leader(), followers[0], followers[1]]
    }

    /// Asserts that a majority keeps acknowledging writes during a `fault` that affects the nodes in `faulty`.
    async fn assert_serves(&self, faulty: &[&Host], fault: impl FnOnce(&Network)) {
        assert_eq!(self.check_availability(faulty, fault).await, Ok(()));
    }

    async fn check_availability(
        &self,
        faulty: &[&Host],
        fault: impl FnOnce(&Network),
    ) -> Result<(), String> {
        let hosts = self.all();
        let monitor = AvailabilityMonitor::new(&self.world, &hosts, faulty);
        fault(&self.network);
        monitor.run(FAULT_DURATION).await
    }

    /// Heals the network, and waits until every node serves requests.
    async fn heal(&self) {
        self.network.heal_all();
        assert_eq!(liveness::wait_for_service(&self.world, &self.hosts).await.err(), None);
    }
}

async fn write(host: &Host) -> bool {
    let proposer = host.process().expect("the node is running").proposer.clone();
    proposer.execute(None, Operation::Check(workload::count_check(0))).await.is_ok()
}

/// A follower that cannot connect to the leader may start an election only if a peer also suspects that the leader is
/// down. The test blocks one follower, heals the network, and then blocks the other. The two followers suspect the
/// leader at different times, so no election may start.
#[test]
fn a_single_follower_that_cannot_connect_to_the_leader_causes_no_election() {
    run_scenario(async |cluster: Cluster| {
        let [leader, one, other] = cluster.roles().await;
        for (follower, to) in
            [(one, vec![leader, other]), (one, vec![leader]), (other, vec![leader])]
        {
            let reject = |network: &Network| {
                to.iter().for_each(|to| network.block(follower.id, to.id, Rule::Reject));
            };
            cluster.assert_serves(&[follower], reject).await;
            cluster.heal().await;
        }
    });
}

#[test]
fn simulation_detects_planted_bug_that_lets_a_single_follower_cause_an_election() {
    run_scenario_with(
        Planted::named("single-suspicion"),
        |_| (),
        async |cluster: Cluster| {
            let [leader, one, other] = cluster.roles().await;
            // Block the follower with the lower id, because that follower is the first to start an election.
            let follower = if one.id < other.id { one } else { other };
            let reject = |network: &Network| network.block(follower.id, leader.id, Rule::Reject);
            let result = cluster.check_availability(&[follower], reject).await;
            assert!(
                result.as_ref().is_err_and(|details| details.contains("the term")),
                "{result:?}"
            );
        },
    );
}

#[test]
fn simulation_detects_planted_bug_that_keeps_a_stalled_leader_from_stepping_down() {
    run_scenario_with(
        Planted::named("no-step-down"),
        |_| (),
        async |cluster: Cluster| {
            let [leader, one, other] = cluster.roles().await;
            let lower_mtu = |network: &Network| {
                network.drop_large_packets(leader.id, one.id, LARGE_MTU_BYTES);
                network.drop_large_packets(leader.id, other.id, LARGE_MTU_BYTES);
            };
            let result = cluster.check_availability(&[leader], lower_mtu).await;
            assert!(
                result.as_ref().is_err_and(|details| details.contains("had a write")),
                "{result:?}"
            );
        },
    );
}

/// At these round-trip times, heartbeats time out. Replies to log entries still renew the leader's lease, but arrive so
/// late that the lease expires again almost at once.
#[test]
fn cluster_stays_available_when_leader_latency_approaches_the_lease_duration() {
    for round_trip_ms in [360, 392, 440] {
        run_scenario(async move |cluster: Cluster| {
            let [leader, one, other] = cluster.roles().await;
            let add_latency = |network: &Network| {
                for (from, to) in [(leader, one), (leader, other)] {
                    network.set_round_trip(from.id, to.id, Duration::from_millis(round_trip_ms));
                }
            };
            // Keep writing at the leader, so that the followers' replies keep renewing its lease.
            let busy = async {
                loop {
                    write(leader).await;
                    sleep(SECOND / 50).await;
                }
            };
            tokio::select! {
                biased;
                served = cluster.check_availability(std::slice::from_ref(&leader), add_latency) => {
                    assert_eq!(served, Ok(()), "{round_trip_ms} ms away");
                }
                () = busy => unreachable!("the loop never ends"),
            }
        });
    }
}

/// Calls `fault(network, leader, follower)` for each follower. Asserts that the cluster keeps serving requests and ends
/// up with a different leader.
fn assert_leader_is_replaced(fault: fn(&Network, &Host, &Host)) {
    run_scenario(async move |cluster: Cluster| {
        let [leader, one, other] = cluster.roles().await;
        let both = |network: &Network| {
            fault(network, leader, one);
            fault(network, leader, other);
        };
        cluster.assert_serves(&[leader], both).await;
        assert!(write(one).await && write(other).await);
        assert_eq!((ready(one), ready(other)), (Ok(()), Ok(())));
        let status = one.process().expect("the node is running").node.cluster_status().await;
        assert_ne!(status.leader, Some(leader.id));
        cluster.heal().await;
    });
}

#[test]
fn a_leader_whose_large_outgoing_packets_are_lost_is_replaced() {
    assert_leader_is_replaced(|network, leader, follower| {
        network.drop_large_packets(leader.id, follower.id, LARGE_MTU_BYTES)
    });
}

/// Regression test for seed 752026000090. The leader can still commit the requests that it receives directly, so it
/// appears healthy. But most requests that the followers forward to it are lost.
#[test]
fn a_leader_whose_large_incoming_packets_are_lost_is_replaced() {
    assert_leader_is_replaced(|network, leader, follower| {
        network.drop_large_packets(follower.id, leader.id, SMALL_MTU_BYTES)
    });
}

#[test]
fn an_unreachable_leader_is_replaced() {
    assert_leader_is_replaced(|network, leader, other| {
        network.block(other.id, leader.id, Rule::Drop)
    });
}

/// Regression test for seed 82684, which caused repeated elections. The followers could not connect to the leader, so
/// they started an election. Each candidate lost, because the leader had meanwhile sent newer entries to the other
/// follower. The old leader was then re-elected, and the cycle repeated.
#[test]
fn leader_that_rejects_inbound_connections_causes_a_bounded_number_of_elections() {
    run_scenario(async |cluster: Cluster| {
        for _ in 0..5 {
            let [leader, one, other] = cluster.roles().await;
            cluster.network.set_round_trip(one.id, other.id, ROUND_TRIP_MAX);
            let writes = async {
                loop {
                    write(leader).await;
                    sleep(SECOND / 100).await;
                }
            };
            let faulty = [leader];
            tokio::select! {
                biased;
                () = cluster.assert_serves(&faulty, |network| network.reject(leader.id)) => {}
                () = writes => {}
            }
            cluster.heal().await;
        }
    });
}

/// Regression test for seed 81565. While one node is down, both of its peers are replaced. When it returns, it knows no
/// current member, so it must learn the membership from the new nodes that connect to it.
#[test]
fn node_rejoins_after_all_other_members_were_replaced() {
    for loses_disk in [false, true] {
        run_scenario(async move |cluster: Cluster| {
            let [leader, leaving, offline] = cluster.roles().await;
            offline.kill(false);
            if loses_disk {
                offline.wipe().expect("the simulation's files are accessible");
            }
            let new = |id| Host::new(id, cluster.world.clone(), cluster.network.clone());
            let joining = [new(NODES + 1), new(NODES + 2)];
            let node = leader.process().expect("the node is running").node.clone();
            for (host, old) in joining.iter().zip([leaving, leader]) {
                let (id, instead_of) = (host.id, Some(old.id));
                host.enlist();
                host.start().await;
                let add =
                    Change::Add { id, http: Host::http(id), peer: host.peer(), standby: false };
                node.change_membership(add).await.expect("the learner is added");
                sleep(5 * SECOND).await;
                let promote = Change::Promote { id, instead_of, force: false };
                node.change_membership(promote).await.expect("the learner is promoted");
                let again = Change::Add {
                    id: old.id,
                    http: Host::http(old.id),
                    peer: old.peer(),
                    standby: false,
                };
                let rejected = host
                    .process()
                    .expect("the node is running")
                    .node
                    .change_membership(again)
                    .await;
                assert_eq!(rejected.err().map(|error| error.code), Some(Code::NodeRemoved));
                old.retire();
            }
            offline.start().await;
            wait_for_readiness(offline, true).await;
        });
    }
}

#[test]
fn a_leader_that_receives_no_packets_is_replaced() {
    assert_leader_is_replaced(|network, leader, follower| network.cut(follower.id, leader.id));
}

#[test]
fn a_leader_whose_heartbeat_replies_are_too_late_is_replaced() {
    assert_leader_is_replaced(|network, leader, follower| {
        network.set_round_trip(leader.id, follower.id, Duration::from_millis(480));
    });
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    assert_leader_is_replaced(|_, leader, _| leader.disk.stall(FAULT_DURATION + 10 * SECOND));
}

/// The leader's disk hangs while one follower is down. Once that follower restarts, the two followers form a majority,
/// so the leader must hand over to one of them.
#[test]
fn leader_with_a_hung_disk_is_replaced_once_enough_followers_are_running() {
    run_scenario(async |cluster: Cluster| {
        let [leader, _, offline] = cluster.roles().await;
        offline.stop().await;
        sleep(2 * SECOND).await;
        assert!(write(leader).await);
        leader.disk.stall(FAULT_DURATION + 10 * SECOND);
        sleep(2 * SECOND).await;
        offline.start().await;
        cluster.assert_serves(&[leader], |_| ()).await;
    });
}

/// One follower is down, and the other receives heartbeats but no log entries, so no write can reach a majority.
#[test]
fn no_node_is_ready_while_nothing_can_be_committed() {
    run_scenario(async |cluster: Cluster| {
        let [leader, follower, down] = cluster.roles().await;
        let before = highest_term(&cluster.all());
        down.kill(true);
        cluster.network.drop_large_packets(leader.id, follower.id, LARGE_MTU_BYTES);
        let proposer = leader.process().expect("the node is running").proposer.clone();
        assert!(proposer.execute(None, workload::log(0)).await.is_err(), "the entry is large");
        for _ in 0..100 {
            assert!(ready(leader).is_err() && ready(follower).is_err());
            sleep(SECOND / 5).await;
        }
        cluster.network.heal_all();
        wait_for_readiness(leader, true).await;
        wait_for_readiness(follower, true).await;
        assert!(write(follower).await);
        assert_eq!(highest_term(&cluster.all()), before);
    });
}

/// Regression test for seed 762026000725. A busy leader throttles a snapshot transfer by pausing after each chunk, in
/// proportion to the time that the chunk took. A chunk that was delayed by a network stall must not cause a long pause
/// after the network recovers.
#[test]
fn follower_is_ready_within_5_seconds_after_the_network_stops_blocking_its_snapshot() {
    run_scenario(async |cluster: Cluster| {
        let [leader, follower, _] = cluster.roles().await;
        let proposer = leader.process().expect("the node is running").proposer.clone();
        let writes = async {
            for number in 0..u64::MAX {
                proposer.execute(None, workload::log(number)).await.expect("the entry is logged");
                sleep(SECOND / 100).await;
            }
        };
        let rebuild = async {
            // Force a snapshot transfer: keep the follower down until the entries that it missed are purged from the
            // leader's log.
            follower.kill(false);
            sleep(FAULT_DURATION).await;
            cluster.network.drop_large_packets(leader.id, follower.id, LARGE_MTU_BYTES);
            follower.start().await;
            sleep(8 * SECOND).await;
            cluster.network.heal_all();
            sleep(5 * SECOND).await;
            assert_eq!(ready(follower), Ok(()));
        };
        tokio::select! {
            biased;
            () = writes => unreachable!("the loop never ends"),
            () = rebuild => {}
        }
    });
}

/// Every disk sync takes up to a second, and the load is continuous. The leader is slow but still makes progress, so it
/// must not be replaced.
#[test]
fn slow_disks_on_all_nodes_cause_no_election() {
    run_scenario(async |cluster: Cluster| {
        let hosts = cluster.roles().await;
        let (before, started_at) = (highest_term(&hosts), Instant::now());
        let load = (0..12).map(async |client| {
            let host = hosts[client % hosts.len()];
            host.disk.slow_down(1_000);
            let mut written = 0;
            while started_at.elapsed() < 4 * FAULT_DURATION {
                written += u64::from(write(host).await);
                sleep(SECOND / 100).await;
            }
            written
        });
        let written = join_all(load).await;
        assert!(written.iter().all(|written| *written > 10), "{written:?}");
        assert_eq!(highest_term(&hosts), before);
    });
}

#[test]
fn cluster_with_high_network_latency_fails_over_within_two_seconds_on_default_settings() {
    let add_latency = |network: &Network| {
        for (one, other) in [(1, 2), (1, 3), (2, 3)] {
            network.set_round_trip(one, other, ROUND_TRIP_MAX);
        }
    };
    run_scenario_with(Planted::default(), add_latency, async |cluster: Cluster| {
        cluster.roles().await;
        cluster.assert_serves(&[], |_| ()).await;
        for without_power in [false, true].repeat(5) {
            let before = highest_term(&cluster.all());
            let elapsed = measure_failover(&cluster, without_power).await;
            assert!(elapsed < if without_power { 2 * SECOND } else { SECOND }, "{elapsed:?}");
            assert_eq!(highest_term(&cluster.all()), before + 1, "no vote is split");
        }
        for host in &*cluster.hosts {
            host.kill(true);
        }
        for host in &*cluster.hosts {
            host.start().await;
        }
        assert_eq!(liveness::wait_for_service(&cluster.world, &cluster.hosts).await.err(), None);
        for host in cluster.roles().await {
            for _ in 0..20 {
                let node = host.process().expect("the node is running").node.clone();
                assert!(node.reads().snapshot().await.is_ok() && ready(host).is_ok());
            }
        }
    });
}

#[test]
fn nodes_restart_and_elect_a_leader_during_dns_outage() {
    run_scenario(async |cluster: Cluster| {
        for kind in [NameServers::Slow, NameServers::Silent, NameServers::Failing] {
            cluster.network.set_name_servers(kind);
            for _ in 0..NODES {
                let [leader, ..] = cluster.roles().await;
                assert!(leader.stop().await);
                leader.start().await;
                assert!(write(leader).await, "{kind:?}");
            }
        }
    });
}

/// Measures the time from the exit of the leader's process to the next acknowledged write.
#[test]
fn writes_resume_within_150_ms_after_the_leader_is_killed() {
    run_scenario(async |cluster: Cluster| {
        let mut pauses = Vec::new();
        for _ in 0..21 {
            let [leader, follower, _] = cluster.roles().await;
            leader.kill(false);
            let started_at = Instant::now();
            assert!(write(follower).await);
            pauses.push(started_at.elapsed());
            leader.start().await;
        }
        pauses.sort_unstable();
        assert!(pauses[10] < Duration::from_millis(150), "{pauses:?}");
    });
}

#[test]
fn leadership_transfer_succeeds_as_soon_as_restarted_node_is_ready() {
    run_scenario(async |cluster: Cluster| {
        for _ in 0..3 * NODES {
            let [leader, follower, _] = cluster.roles().await;
            follower.kill(false);
            sleep(SECOND).await;
            follower.start().await;
            wait_for_readiness(follower, true).await;
            let node = leader.process().expect("the node is running").node.clone();
            assert_eq!(node.change_membership(Change::Lead { id: follower.id }).await.err(), None);
            assert!(write(follower).await);
            assert_eq!(cluster.leader().id, follower.id);
        }
    });
}

/// When the transfer times out, the old leader starts a new election. The Raft term then changes as it would after a
/// successful transfer, but the request must still fail because the target is not the leader.
#[test]
fn leadership_transfer_to_node_with_stalled_disk_returns_an_error() {
    run_scenario(async |cluster: Cluster| {
        let [leader, follower, _] = cluster.roles().await;
        follower.disk.stall(FAULT_DURATION);
        let node = leader.process().expect("the node is running").node.clone();
        let changed = node.change_membership(Change::Lead { id: follower.id }).await;
        assert!(changed.is_err(), "node {} leads", cluster.leader().id);
    });
}

/// A follower rejoins with an empty disk. It replies to a heartbeat that its log is empty, and then acknowledges new
/// entries. The two replies use separate connections, so they can arrive in reverse order. The leader must tolerate the
/// outdated heartbeat reply.
#[test]
fn stale_heartbeat_reply_from_a_wiped_follower_causes_no_leader_change() {
    run_scenario(async |cluster: Cluster| {
        let [leader, follower, _] = cluster.roles().await;
        let term = highest_term(&cluster.all());
        cluster.network.slow_down(follower.id, leader.id, 45);
        for _ in 0..150 {
            follower.kill(false);
            follower.wipe().expect("the disk can be wiped");
            assert!(write(leader).await);
            follower.start().await;
            wait_for_readiness(follower, true).await;
            sleep(SECOND / 5).await;
            assert_eq!(highest_term(&cluster.all()), term);
        }
    });
}
