//! A connected majority serves: the invariant of `lasting.rs`, with one chosen fault in each test.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use tallykeep_api_types::Change;

use crate::environment::host::{Host, NODES};
use crate::environment::network::{NameServers, Network, Rule};
use crate::faults::lasting::{ROUND_TRIP_MAX, Watch, term};
use crate::faults::planted::Planted;
use crate::invariants::liveness;
use crate::scenarios::health::{Cluster, becomes, happen, happen_after, ready, vacancy};
use crate::workload;

const SECOND: Duration = Duration::from_secs(1);
const LASTS: Duration = Duration::from_secs(20);

impl Cluster {
    fn all(&self) -> Vec<&Host> {
        self.hosts.iter().collect()
    }

    /// The leader and its followers, once all are ready.
    async fn roles(&self) -> [&Host; 3] {
        for host in &*self.hosts {
            becomes(host, true).await;
        }
        let followers: Vec<&Host> = self.followers().collect();
        [self.leader(), followers[0], followers[1]]
    }

    /// Checks the invariant during a `fault` that hits the nodes `faulty`.
    async fn serves(&self, faulty: &[&Host], fault: impl FnOnce(&Network)) {
        assert_eq!(self.watch(faulty, fault).await, Ok(()));
    }

    async fn watch(&self, faulty: &[&Host], fault: impl FnOnce(&Network)) -> Result<(), String> {
        let hosts = self.all();
        let watch = Watch::begin(&self.world, &hosts, faulty);
        fault(&self.network);
        watch.keep(LASTS).await
    }

    /// Mends the network, and waits until every node serves.
    async fn mend(&self) {
        self.network.mend_all();
        assert_eq!(liveness::service(&self.world, &self.hosts).await.err(), None);
    }
}

async fn write(host: &Host) -> bool {
    let proposer = host.process().expect("the node runs").proposer.clone();
    proposer.check(None, workload::count_check(0)).await.is_ok()
}

/// Each follower in turn, so that the guess of one cannot count later for the other.
#[test]
fn a_follower_whose_connections_are_rejected_causes_no_election() {
    happen(async |cluster: Cluster| {
        let [leader, one, other] = cluster.roles().await;
        for (follower, to) in
            [(one, vec![leader, other]), (one, vec![leader]), (other, vec![leader])]
        {
            let reject = |network: &Network| {
                to.iter().for_each(|to| network.block(follower.id, to.id, Rule::Reject));
            };
            cluster.serves(&[follower], reject).await;
            cluster.mend().await;
        }
    });
}

#[test]
fn an_election_on_one_guess_is_found() {
    happen_after(
        Planted::named("one-guess"),
        |_| (),
        async |cluster: Cluster| {
            let [leader, one, other] = cluster.roles().await;
            // Of two equal followers, this one stands.
            let follower = if one.id < other.id { one } else { other };
            let reject = |network: &Network| network.block(follower.id, leader.id, Rule::Reject);
            let found = cluster.watch(&[follower], reject).await;
            assert!(found.as_ref().is_err_and(|what| what.contains("the term")), "{found:?}");
        },
    );
}

#[test]
fn a_leader_that_stays_although_it_cannot_commit_is_found() {
    happen_after(
        Planted::named("no-step-down"),
        |_| (),
        async |cluster: Cluster| {
            let [leader, one, other] = cluster.roles().await;
            let narrow = |network: &Network| {
                network.narrow(leader.id, one.id);
                network.narrow(leader.id, other.id);
            };
            let found = cluster.watch(&[leader], narrow).await;
            assert!(found.as_ref().is_err_and(|what| what.contains("had a write")), "{found:?}");
        },
    );
}

/// Heartbeats time out at these distances. Only the replies to entries renew the lease, each for a moment.
#[test]
fn a_leader_that_is_nearly_a_lease_away_serves_its_followers_or_is_replaced() {
    for round_trip_ms in [360, 392, 440] {
        happen(async move |cluster: Cluster| {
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
                () = busy => unreachable!("it runs for ever"),
            }
        });
    }
}

/// The followers take over. The old leader is not ready, and does not lead again.
fn leader_is_replaced(fault: fn(&Network, &Host, &Host)) {
    happen(async move |cluster: Cluster| {
        let [leader, one, other] = cluster.roles().await;
        let both = |network: &Network| {
            fault(network, leader, one);
            fault(network, leader, other);
        };
        cluster.serves(&[leader], both).await;
        assert!(write(one).await && write(other).await);
        assert_eq!((ready(one), ready(other)), (Ok(()), Ok(())));
        let view = one.process().expect("the node runs").node.report().await;
        assert_ne!(view.leader, Some(leader.id));
        cluster.mend().await;
    });
}

#[test]
fn a_leader_whose_large_packets_are_lost_is_replaced() {
    leader_is_replaced(|network, leader, follower| network.narrow(leader.id, follower.id));
}

#[test]
fn a_leader_that_nobody_reaches_is_replaced() {
    leader_is_replaced(|network, leader, other| network.block(other.id, leader.id, Rule::Drop));
}

/// Found by seed 82684. The followers take it for dead, but a candidate lacks the entries that the other one has got
/// meanwhile. So the old leader wins again, and is taken for dead again.
#[test]
fn a_leader_that_rejects_connections_and_still_sends_entries_causes_few_elections() {
    happen(async |cluster: Cluster| {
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
                () = cluster.serves(&faulty, |network| network.reject(leader.id)) => {}
                () = writes => {}
            }
            cluster.mend().await;
        }
    });
}

/// Found by seed 81565. Neither its log nor its file names a node that still runs, so it has to ask those that call it.
#[test]
fn a_node_returns_after_all_others_were_replaced() {
    for loses_disk in [false, true] {
        happen(async move |cluster: Cluster| {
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
                node.change(add).await.expect("a learner");
                sleep(5 * SECOND).await;
                let promote = Change::Promote { id, instead_of, force: false };
                node.change(promote).await.expect("it votes");
                old.retire();
            }
            away.start().await;
            becomes(away, true).await;
        });
    }
}

#[test]
fn a_leader_that_hears_nobody_is_replaced() {
    leader_is_replaced(|network, leader, follower| network.cut(follower.id, leader.id));
}

#[test]
fn a_leader_whose_heartbeats_are_answered_too_late_is_replaced() {
    leader_is_replaced(|network, leader, follower| {
        network.set_round_trip(leader.id, follower.id, Duration::from_millis(480));
    });
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    leader_is_replaced(|_, leader, _| leader.disk.stand_still(LASTS + 10 * SECOND));
}

/// The leader has to go on watching its peers, although it cannot store what they report.
#[test]
fn a_leader_whose_disk_hangs_is_replaced_once_the_others_are_a_majority() {
    happen(async |cluster: Cluster| {
        let [leader, _, away] = cluster.roles().await;
        away.stop().await;
        sleep(2 * SECOND).await;
        assert!(write(leader).await);
        leader.disk.stand_still(LASTS + 10 * SECOND);
        sleep(2 * SECOND).await;
        away.start().await;
        cluster.serves(&[leader], |_| ()).await;
    });
}

/// One follower is down, and the other one gets heartbeats but no entries. No other node could do better.
#[test]
fn no_node_is_ready_while_nothing_can_be_committed() {
    happen(async |cluster: Cluster| {
        let [leader, follower, down] = cluster.roles().await;
        let before = term(&cluster.all());
        down.kill(true);
        cluster.network.narrow(leader.id, follower.id);
        let proposer = leader.process().expect("the node runs").proposer.clone();
        assert!(proposer.execute(None, workload::log(0)).await.is_err(), "the entry is large");
        for _ in 0..100 {
            assert!(ready(leader).is_err() && ready(follower).is_err());
            sleep(SECOND / 5).await;
        }
        cluster.network.mend_all();
        becomes(leader, true).await;
        becomes(follower, true).await;
        assert!(write(follower).await);
        assert_eq!(term(&cluster.all()), before);
    });
}

/// Every sync takes up to a second, and requests always wait.
#[test]
fn a_slow_cluster_keeps_its_leader() {
    happen(async |cluster: Cluster| {
        let hosts = cluster.roles().await;
        let (before, began) = (term(&hosts), Instant::now());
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
        assert_eq!(term(&hosts), before);
    });
}

#[test]
fn distant_nodes_start_fail_over_and_restart_with_the_default_settings() {
    let far_apart = |network: &Network| {
        for (one, other) in [(1, 2), (1, 3), (2, 3)] {
            network.set_round_trip(one, other, ROUND_TRIP_MAX);
        }
    };
    happen_after(Planted::default(), far_apart, async |cluster: Cluster| {
        cluster.roles().await;
        cluster.serves(&[], |_| ()).await;
        for without_power in [false, true].repeat(5) {
            let before = term(&cluster.all());
            let elapsed = vacancy(&cluster, without_power).await;
            assert!(elapsed < if without_power { 2 * SECOND } else { SECOND }, "{elapsed:?}");
            assert_eq!(term(&cluster.all()), before + 1, "no vote is split");
        }
        for host in &*cluster.hosts {
            host.kill(true);
        }
        for host in &*cluster.hosts {
            host.start().await;
        }
        assert_eq!(liveness::service(&cluster.world, &cluster.hosts).await.err(), None);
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
    happen(async |cluster: Cluster| {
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

/// From the end of the leader's process to the next acknowledged write.
#[test]
fn writes_resume_within_150_ms_after_a_kill_of_the_leader() {
    happen(async |cluster: Cluster| {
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
    happen(async |cluster: Cluster| {
        for _ in 0..3 * NODES {
            let [leader, follower, _] = cluster.roles().await;
            follower.kill(false);
            sleep(SECOND).await;
            follower.start().await;
            becomes(follower, true).await;
            let node = leader.process().expect("the node runs").node.clone();
            assert_eq!(node.change(Change::Lead { id: follower.id }).await.err(), None);
            assert!(write(follower).await);
            assert_eq!(cluster.leader().id, follower.id);
        }
    });
}
