//! Tests that a connected majority serves requests: the invariant of `faults/lasting.rs`, with one specific fault in
//! each test.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use tallykeep_api_types::Change;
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
const LASTS: Duration = Duration::from_secs(20);

impl Cluster {
    fn all(&self) -> Vec<&Host> {
        self.hosts.iter().collect()
    }

    /// Waits until all nodes are ready, and returns the leader followed by its followers.
    async fn roles(&self) -> [&Host; 3] {
        for host in &*self.hosts {
            wait_for_readiness(host, true).await;
        }
        let followers: Vec<&Host> = self.followers().collect();
        [self.leader(), followers[0], followers[1]]
    }

    /// Asserts that the invariant holds during a `fault` that affects the nodes in `faulty`.
    async fn assert_serves(&self, faulty: &[&Host], fault: impl FnOnce(&Network)) {
        assert_eq!(self.watch(faulty, fault).await, Ok(()));
    }

    async fn watch(&self, faulty: &[&Host], fault: impl FnOnce(&Network)) -> Result<(), String> {
        let hosts = self.all();
        let watch = AvailabilityMonitor::new(&self.world, &hosts, faulty);
        fault(&self.network);
        watch.run(LASTS).await
    }

    /// Heals the network, and waits until every node serves requests.
    async fn heal(&self) {
        self.network.heal_all();
        assert_eq!(liveness::wait_for_service(&self.world, &self.hosts).await.err(), None);
    }
}

async fn write(host: &Host) -> bool {
    let proposer = host.process().expect("the node runs").proposer.clone();
    proposer.check(None, workload::count_check(0)).await.is_ok()
}

/// Tests each follower in turn, so that one follower's earlier suspicion of the leader cannot count for the other.
#[test]
fn a_follower_whose_connections_are_rejected_causes_no_election() {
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
fn an_election_on_one_guess_is_found() {
    run_scenario_with(
        Planted::named("one-guess"),
        |_| (),
        async |cluster: Cluster| {
            let [leader, one, other] = cluster.roles().await;
            // Of two equally up-to-date followers, the one with the lower id becomes the candidate.
            let follower = if one.id < other.id { one } else { other };
            let reject = |network: &Network| network.block(follower.id, leader.id, Rule::Reject);
            let found = cluster.watch(&[follower], reject).await;
            assert!(found.as_ref().is_err_and(|details| details.contains("the term")), "{found:?}");
        },
    );
}

#[test]
fn a_leader_that_stays_although_it_cannot_commit_is_found() {
    run_scenario_with(
        Planted::named("no-step-down"),
        |_| (),
        async |cluster: Cluster| {
            let [leader, one, other] = cluster.roles().await;
            let narrow = |network: &Network| {
                network.drop_large_packets(leader.id, one.id, LARGE_MTU_BYTES);
                network.drop_large_packets(leader.id, other.id, LARGE_MTU_BYTES);
            };
            let found = cluster.watch(&[leader], narrow).await;
            assert!(
                found.as_ref().is_err_and(|details| details.contains("had a write")),
                "{found:?}"
            );
        },
    );
}

/// Heartbeats time out at these round trip times. Only the replies to entries renew the lease, each for a moment.
#[test]
fn a_leader_that_is_nearly_a_lease_away_serves_its_followers_or_is_replaced() {
    for round_trip_ms in [360, 392, 440] {
        run_scenario(async move |cluster: Cluster| {
            let [leader, one, other] = cluster.roles().await;
            let move_away = |network: &Network| {
                for (from, to) in [(leader, one), (leader, other)] {
                    network.set_round_trip(from.id, to.id, Duration::from_millis(round_trip_ms));
                }
            };
            // The leader's own clients keep it from stalling.
            let busy = async {
                loop {
                    write(leader).await;
                    sleep(SECOND / 50).await;
                }
            };
            tokio::select! {
                biased;
                served = cluster.watch(std::slice::from_ref(&leader), move_away) => {
                    assert_eq!(served, Ok(()), "{round_trip_ms} ms away");
                }
                () = busy => unreachable!("it runs forever"),
            }
        });
    }
}

/// Asserts that the followers take over after `fault`, and that the old leader does not lead again.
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
        let view = one.process().expect("the node runs").node.cluster_report().await;
        assert_ne!(view.leader, Some(leader.id));
        cluster.heal().await;
    });
}

#[test]
fn a_leader_whose_large_packets_are_lost_is_replaced() {
    assert_leader_is_replaced(|network, leader, follower| {
        network.drop_large_packets(leader.id, follower.id, LARGE_MTU_BYTES)
    });
}

/// Found by seed 752026000090. The leader commits its own clients' requests, but receives few of the forwarded ones.
#[test]
fn a_leader_that_receives_no_large_packets_is_replaced() {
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

/// Found by seed 82684. The followers consider the leader dead, but each candidate lacks entries that the other
/// follower has received meanwhile. So the old leader wins again, and is considered dead again.
#[test]
fn a_leader_that_rejects_connections_and_still_sends_entries_causes_few_elections() {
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

/// Found by seed 81565. Neither the node's log nor its configuration file lists a node that still runs, so it must
/// query the nodes that connect to it.
#[test]
fn a_node_returns_after_all_others_were_replaced() {
    for loses_disk in [false, true] {
        run_scenario(async move |cluster: Cluster| {
            let [leader, going, away] = cluster.roles().await;
            away.kill(false);
            if loses_disk {
                away.wipe().expect("the simulation has a disk");
            }
            let new = |id| Host::new(id, cluster.world.clone(), cluster.network.clone());
            let coming = [new(NODES + 1), new(NODES + 2)];
            let node = leader.process().expect("the node runs").node.clone();
            for (host, old) in coming.iter().zip([going, leader]) {
                let (id, instead_of) = (host.id, Some(old.id));
                host.enlist();
                host.start().await;
                let add = Change::Add { id, http: Host::http(id), peer: host.peer() };
                node.change_membership(add).await.expect("a learner");
                sleep(5 * SECOND).await;
                let promote = Change::Promote { id, instead_of, force: false };
                node.change_membership(promote).await.expect("it votes");
                let again = Change::Add { id: old.id, http: Host::http(old.id), peer: old.peer() };
                let rejected = host.process().expect("it runs").node.change_membership(again).await;
                assert_eq!(rejected.err().map(|error| error.code), Some(Code::NodeRemoved));
                old.retire();
            }
            away.start().await;
            wait_for_readiness(away, true).await;
        });
    }
}

#[test]
fn a_leader_that_receives_nothing_is_replaced() {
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
    assert_leader_is_replaced(|_, leader, _| leader.disk.stall(LASTS + 10 * SECOND));
}

/// The leader must keep monitoring its peers, although it cannot store what they report.
#[test]
fn a_leader_whose_disk_hangs_is_replaced_once_the_others_are_a_majority() {
    run_scenario(async |cluster: Cluster| {
        let [leader, _, away] = cluster.roles().await;
        away.stop().await;
        sleep(2 * SECOND).await;
        assert!(write(leader).await);
        leader.disk.stall(LASTS + 10 * SECOND);
        sleep(2 * SECOND).await;
        away.start().await;
        cluster.assert_serves(&[leader], |_| ()).await;
    });
}

/// One follower is down, and the other one gets heartbeats but no entries. No other node could do better.
#[test]
fn no_node_is_ready_while_nothing_can_be_committed() {
    run_scenario(async |cluster: Cluster| {
        let [leader, follower, down] = cluster.roles().await;
        let before = highest_term(&cluster.all());
        down.kill(true);
        cluster.network.drop_large_packets(leader.id, follower.id, LARGE_MTU_BYTES);
        let proposer = leader.process().expect("the node runs").proposer.clone();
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

/// Found by seed 762026000725. A busy leader pauses after each chunk of a snapshot, the longer the more time it took.
#[test]
fn a_snapshot_that_the_network_has_delayed_continues_promptly() {
    run_scenario(async |cluster: Cluster| {
        let [leader, follower, _] = cluster.roles().await;
        let proposer = leader.process().expect("the node runs").proposer.clone();
        let writes = async {
            for number in 0.. {
                proposer.execute(None, workload::log(number)).await.expect("it is logged");
                sleep(SECOND / 100).await;
            }
        };
        let rebuild = async {
            // The leader purges the entries that the follower needs.
            follower.kill(false);
            sleep(LASTS).await;
            cluster.network.drop_large_packets(leader.id, follower.id, LARGE_MTU_BYTES);
            follower.start().await;
            sleep(8 * SECOND).await;
            cluster.network.heal_all();
            sleep(5 * SECOND).await;
            assert_eq!(ready(follower), Ok(()));
        };
        tokio::select! {
            biased;
            () = writes => unreachable!("it runs forever"),
            () = rebuild => {}
        }
    });
}

/// Every sync takes up to a second, and there are always pending requests.
#[test]
fn a_slow_cluster_keeps_its_leader() {
    run_scenario(async |cluster: Cluster| {
        let hosts = cluster.roles().await;
        let (before, began) = (highest_term(&hosts), Instant::now());
        let load = (0..12).map(async |client| {
            let host = hosts[client % hosts.len()];
            host.disk.slow_down(1_000);
            let mut written = 0;
            while began.elapsed() < 4 * LASTS {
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
fn distant_nodes_start_fail_over_and_restart_with_the_default_settings() {
    let far_apart = |network: &Network| {
        for (one, other) in [(1, 2), (1, 3), (2, 3)] {
            network.set_round_trip(one, other, ROUND_TRIP_MAX);
        }
    };
    run_scenario_with(Planted::default(), far_apart, async |cluster: Cluster| {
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
                let node = host.process().expect("the node runs").node.clone();
                assert!(node.reads().snapshot().await.is_ok() && ready(host).is_ok());
            }
        }
    });
}

#[test]
fn nodes_restart_and_elect_without_name_servers() {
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
fn writes_resume_within_150_ms_after_a_kill_of_the_leader() {
    run_scenario(async |cluster: Cluster| {
        let mut pauses = Vec::new();
        for _ in 0..21 {
            let [leader, follower, _] = cluster.roles().await;
            leader.kill(false);
            let began = Instant::now();
            assert!(write(follower).await);
            pauses.push(began.elapsed());
            leader.start().await;
        }
        pauses.sort_unstable();
        assert!(pauses[10] < Duration::from_millis(150), "{pauses:?}");
    });
}

#[test]
fn a_node_gets_the_leadership_as_soon_as_it_is_ready() {
    run_scenario(async |cluster: Cluster| {
        for _ in 0..3 * NODES {
            let [leader, follower, _] = cluster.roles().await;
            follower.kill(false);
            sleep(SECOND).await;
            follower.start().await;
            wait_for_readiness(follower, true).await;
            let node = leader.process().expect("the node runs").node.clone();
            assert_eq!(node.change_membership(Change::Lead { id: follower.id }).await.err(), None);
            assert!(write(follower).await);
            assert_eq!(cluster.leader().id, follower.id);
        }
    });
}

/// The old leader campaigns again when the transfer times out, which is a change of leadership too.
#[test]
fn a_transfer_to_a_node_that_cannot_take_over_is_not_reported_as_done() {
    run_scenario(async |cluster: Cluster| {
        let [leader, follower, _] = cluster.roles().await;
        follower.disk.stall(LASTS);
        let node = leader.process().expect("the node runs").node.clone();
        let changed = node.change_membership(Change::Lead { id: follower.id }).await;
        assert!(changed.is_err(), "node {} leads", cluster.leader().id);
    });
}

/// Heartbeats and entries use separate connections. So the reply to a heartbeat can report an empty log after the leader
/// has already refilled that log.
#[test]
fn a_late_reply_from_a_rejoining_node_does_not_stop_the_leader() {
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
