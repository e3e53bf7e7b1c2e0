//! Tests the readiness and the response times of nodes while part of the cluster is stalled. Each test injects
//! one fault into an otherwise healthy cluster.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use tallykeep_api_types::Change;
use tallykeep_machine::{Operation, Table, View};
use tallykeep_primitives::bounds::REQUEST_TIMEOUT;
use tallykeep_primitives::error::{Code, Error};
use tallykeep_propose::bounds::IN_FLIGHT_MAX;
use tallykeep_raft::Leadership;

use crate::environment::host::{Host, NODES};
use crate::environment::network::Network;
use crate::environment::world::{Violation, World};
use crate::faults::planted::Planted;
use crate::invariants::liveness;
use crate::run::in_simulated_time;
use crate::workload;

const SECOND: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A cluster without random faults.
#[derive(Clone)]
pub struct Cluster {
    pub world: Arc<World>,
    pub hosts: Arc<Vec<Host>>,
    pub network: Network,
}

/// Starts a cluster and runs `scenario` on it.
pub fn run_scenario<F: Future<Output = ()>>(scenario: impl FnOnce(Cluster) -> F + Send + 'static) {
    run_scenario_with(Planted::default(), |_| (), scenario);
}

/// Runs `scenario` on a new cluster that has the `planted` bugs. `prepare` configures the network before the nodes
/// start.
pub fn run_scenario_with<F: Future<Output = ()>>(
    planted: Planted,
    prepare: fn(&Network),
    scenario: impl FnOnce(Cluster) -> F + Send + 'static,
) {
    let violation = first_violation(1, planted, prepare, scenario);
    assert!(violation.is_none(), "{violation:?}");
}

/// Runs `scenario` on a cluster whose parameters are derived from `seed`. Stops at the first violation of an invariant,
/// and returns that violation.
pub fn first_violation<F: Future<Output = ()>>(
    seed: u64,
    planted: Planted,
    prepare: fn(&Network),
    scenario: impl FnOnce(Cluster) -> F + Send + 'static,
) -> Option<Violation> {
    in_simulated_time(seed, move |dir| async move {
        let world = Arc::new(World::new(seed, planted, dir));
        let network = Network::new(world.clone());
        prepare(&network);
        let hosts = (1..=NODES).map(|id| Host::new(id, world.clone(), network.clone()));
        let cluster = Cluster { world: world.clone(), hosts: Arc::new(hosts.collect()), network };
        for host in &*cluster.hosts {
            host.start().await;
        }
        liveness::wait_for_service(&world, &cluster.hosts).await.expect("the cluster starts");
        tokio::select! {
            violation = world.wait_for_violation() => Some(violation),
            () = scenario(cluster) => world.violation(),
        }
    })
}

impl Cluster {
    pub fn leader(&self) -> &Host {
        let is_leader = |host: &&Host| matches!(leadership(host), Leadership::Local { .. });
        self.hosts.iter().find(is_leader).expect("the cluster is healthy")
    }

    pub fn followers(&self) -> impl Iterator<Item = &Host> {
        let leader = self.leader().id;
        self.hosts.iter().filter(move |host| host.id != leader)
    }
}

fn leadership(host: &Host) -> Leadership {
    host.process().expect("the node is running").node.leadership()
}

pub fn ready(host: &Host) -> Result<(), String> {
    host.process().expect("the node is running").node.ready()
}

/// Waits until the readiness of `host` equals `expected`.
pub async fn wait_for_readiness(host: &Host, expected: bool) {
    let started_at = Instant::now();
    while ready(host).is_ok() != expected {
        assert!(
            started_at.elapsed() < 5 * SECOND,
            "ready: {:?}, expected: {expected}",
            ready(host)
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// A firewall drops the follower's inbound connections, so the follower receives no log entries. It must report that it
/// is not ready, even though its outbound connections still work.
#[test]
fn follower_that_receives_no_log_entries_is_not_ready() {
    run_scenario(async |cluster: Cluster| {
        let host = cluster.followers().next().expect("there are two followers");
        wait_for_readiness(host, true).await;
        cluster.network.drop_inbound(host.id);
        let proposer = cluster.leader().process().expect("the node is running").proposer.clone();
        proposer
            .execute(None, Operation::Check(workload::count_check(0)))
            .await
            .expect("the others are a majority");
        wait_for_readiness(host, false).await;
        for _ in 0..1000 {
            sleep(POLL_INTERVAL).await;
            assert!(ready(host).is_err(), "the node still lacks log entries");
        }
        cluster.network.heal_all();
        wait_for_readiness(host, true).await;
        for _ in 0..1000 {
            sleep(POLL_INTERVAL).await;
            cluster.hosts.iter().for_each(|host| assert_eq!(ready(host), Ok(())));
        }
    });
}

/// Dashboards poll the cluster's status while the followers are cut off for less than an election timeout. Those polls
/// go unanswered, but the leader must not conclude that it has lost its quorum.
#[test]
fn status_polling_during_short_partition_does_not_cause_quorum_loss() {
    run_scenario(async |cluster: Cluster| {
        let leader = cluster.leader();
        let node = leader.process().expect("the node is running").node.clone();
        let mut dashboards = JoinSet::new();
        for _ in 0..6 {
            let node = node.clone();
            dashboards.spawn(async move {
                loop {
                    node.cluster_status().await;
                    sleep(POLL_INTERVAL / 4).await;
                }
            });
        }
        for round in 0..10 {
            // The leader polls its peers periodically. Vary the delay, so that each partition starts at a different
            // point in that cycle.
            sleep(SECOND + round * 53 * Duration::from_millis(1)).await;
            for from in 1..=NODES {
                (1..=NODES).filter(|to| *to != from).for_each(|to| cluster.network.cut(from, to));
            }
            let started_at = Instant::now();
            while started_at.elapsed() < Duration::from_millis(800) {
                assert_eq!(node.check_quorum(), Ok(()), "in round {round}");
                sleep(POLL_INTERVAL).await;
            }
            cluster.network.heal_all();
        }
    });
}

/// The disks of both followers stall for a while, and new requests keep arriving.
#[test]
fn requests_get_a_response_by_their_deadline_while_disks_stall() {
    run_scenario(async |cluster: Cluster| {
        let stall = 14 * SECOND;
        for follower in cluster.followers() {
            follower.disk.stall(stall);
        }
        let mut pending = JoinSet::new();
        let started_at = Instant::now();
        while started_at.elapsed() < stall + SECOND {
            for host in &*cluster.hosts {
                let proposer = host.process().expect("the node is running").proposer.clone();
                pending.spawn(async move {
                    let sent = Instant::now();
                    let result =
                        proposer.execute(None, Operation::Check(workload::count_check(0))).await;
                    (sent.elapsed(), result.map_err(|error| error.code).err())
                });
            }
            sleep(SECOND / 10).await;
        }
        let (mut admitted, mut unknown) = (0, 0);
        while let Some(finished) = pending.join_next().await {
            let (elapsed, error) = finished.expect("no request panics");
            assert!(elapsed <= REQUEST_TIMEOUT, "{error:?} after {elapsed:?}");
            match error {
                None => admitted += 1,
                Some(Code::UnknownOutcome) => unknown += 1,
                Some(Code::Overloaded | Code::NoLeader) => {}
                other => panic!("{other:?}"),
            }
        }
        assert!(admitted > 0 && unknown > 0, "{admitted} admitted, {unknown} unknown");
    });
}

/// The leader loses both followers. Queued writes must fail at once, so that their clients have time to try another
/// node. Writes that are already in flight may still commit, so they keep waiting.
#[test]
fn queued_writes_are_rejected_as_soon_as_the_majority_is_lost() {
    for without_power in [false, true] {
        run_scenario(async move |cluster: Cluster| {
            let process = cluster.leader().process().expect("the node is running");
            let write = || {
                let proposer = process.proposer.clone();
                async move {
                    proposer
                        .execute(None, Operation::Check(workload::count_check(0)))
                        .await
                        .map(drop)
                }
            };
            write().await.expect("the cluster is healthy");
            for follower in cluster.followers() {
                follower.kill(without_power);
            }
            // These writes fill the window of in-flight proposals, so that later writes are queued.
            let mut first = JoinSet::new();
            for _ in 0..IN_FLIGHT_MAX {
                first.spawn(write());
                sleep(POLL_INTERVAL / 4).await;
            }
            let mut queued = JoinSet::new();
            while process.node.check_quorum().is_ok() {
                queued.spawn(write());
                sleep(POLL_INTERVAL).await;
            }
            let lost_at = Instant::now();
            let results = queued.join_all().await;
            assert!(!results.is_empty());
            for result in results {
                assert_eq!(result.map_err(|error| error.code), Err(Code::NoLeader));
            }
            assert!(lost_at.elapsed() < SECOND / 10, "rejected after {:?}", lost_at.elapsed());
            assert!(first.join_all().await.contains(&Err(Error::unknown_outcome())));
        });
    }
}

/// A draining node is about to shut down. Transferring the leadership to that node would leave the cluster without a
/// leader until the next election.
#[test]
fn leadership_transfer_to_draining_node_is_rejected() {
    run_scenario(async |cluster: Cluster| {
        let (leader, other) =
            (cluster.leader(), cluster.followers().next().expect("there are two followers"));
        other.process().expect("the node is running").node.start_draining();
        // Wait for the leader's next status poll, from which it learns that the node is draining.
        sleep(SECOND).await;
        let process = leader.process().expect("the node is running");
        let lead = process.node.change_membership(Change::Lead { id: other.id }).await;
        assert_eq!(lead.expect_err("the target is draining").code, Code::NotCaughtUp);
        process
            .proposer
            .execute(None, Operation::Check(workload::count_check(0)))
            .await
            .expect("the leader is unchanged");
        assert_eq!(cluster.leader().id, leader.id);
    });
}

/// The leader's port rejects connections, so the followers assume that the leader has exited, and elect a new one. The
/// old leader then receives delayed replies that the followers sent before the election. If it took those replies as
/// proof that it still leads, it would serve stale reads.
#[test]
fn delayed_follower_replies_do_not_let_a_deposed_leader_serve_stale_reads() {
    run_scenario(async |cluster: Cluster| {
        let cells = |view: &dyn View| view.scan(Table::Cell, &[], &[0xff], usize::MAX);
        for round in 0..150 {
            for host in &*cluster.hosts {
                wait_for_readiness(host, true).await;
            }
            let (old, others) = (cluster.leader(), cluster.followers().collect::<Vec<_>>());
            let process = old.process().expect("the node is running");
            for other in &others {
                cluster.network.slow_down(other.id, old.id, 400);
            }
            let proposer = process.proposer.clone();
            let pending = tokio::spawn(async move {
                proposer.execute(None, Operation::Check(workload::count_check(0))).await
            });
            sleep(Duration::from_millis(10)).await;
            cluster.network.reject(old.id);
            let is_leader = |host: &&&Host| matches!(leadership(host), Leadership::Local { .. });
            let new = loop {
                sleep(Duration::from_millis(1)).await;
                if let Some(new) = others.iter().find(is_leader) {
                    break new.process().expect("the node is running");
                }
            };
            new.proposer
                .execute(None, Operation::Check(workload::count_check(0)))
                .await
                .expect("two are a majority");
            let newest = new.node.read(cells).await.expect("the new leader serves reads");
            if let Ok(read) = process.node.read(cells).await {
                assert!(read == newest, "in round {round}, a read misses an acknowledged write");
            }
            cluster.network.heal_all();
            let _ = pending.await;
        }
    });
}

/// Kills the leader, and returns the time until a new leader is elected. Restarts the killed node before returning.
pub async fn measure_failover(cluster: &Cluster, without_power: bool) -> Duration {
    let leader = cluster.leader();
    // Failover must be fast even if the nodes have outdated information about each other. To set that up, make every
    // node fetch its peers' statuses, and then write one more entry.
    for host in &*cluster.hosts {
        host.process().expect("the node is running").node.cluster_status().await;
    }
    let proposer = leader.process().expect("the node is running").proposer.clone();
    proposer
        .execute(None, Operation::Check(workload::count_check(0)))
        .await
        .expect("the cluster is healthy");
    assert!(leader.kill(without_power));
    let started_at = Instant::now();
    let others = || cluster.hosts.iter().filter(|host| host.id != leader.id);
    while !others().any(|host| matches!(leadership(host), Leadership::Local { .. })) {
        sleep(Duration::from_millis(1)).await;
    }
    let elapsed = started_at.elapsed();
    leader.start().await;
    for host in &*cluster.hosts {
        wait_for_readiness(host, true).await;
    }
    elapsed
}

/// When the leader's process crashes, its connections close and the followers notice at once. After a power cut, the
/// followers wait only for the lease of 450 ms, and not for an election timeout in addition.
#[test]
fn leader_is_replaced_at_once_after_a_crash_and_after_its_lease_after_a_power_cut() {
    run_scenario(async |cluster: Cluster| {
        for (without_power, limit_ms) in [(false, 150), (true, 600)].repeat(21) {
            let elapsed = measure_failover(&cluster, without_power).await;
            assert!(elapsed < Duration::from_millis(limit_ms), "{elapsed:?}");
        }
    });
}

/// The leader is silent for slightly longer than its lease. It returns while the followers, which are far from each
/// other, are still asking each other about it. Their replies are outdated on arrival, and must not cause an election.
#[test]
fn leader_that_returns_before_the_followers_have_agreed_is_not_replaced() {
    run_scenario(async |cluster: Cluster| {
        for host in &*cluster.hosts {
            wait_for_readiness(host, true).await;
        }
        let leader = cluster.leader();
        let was = leadership(leader);
        let followers: Vec<_> = cluster.followers().map(|follower| follower.id).collect();
        cluster.network.set_round_trip(followers[0], followers[1], Duration::from_millis(200));
        for silence_ms in (450..=560).step_by(10) {
            followers.iter().for_each(|follower| cluster.network.cut(leader.id, *follower));
            sleep(Duration::from_millis(silence_ms)).await;
            followers.iter().for_each(|follower| cluster.network.heal(leader.id, *follower));
            sleep(2 * SECOND).await;
            assert_eq!(leadership(leader), was, "after a silence of {silence_ms} ms");
        }
    });
}

/// Regression test for seed 73319. A half-finished membership change still needs a majority of the old voters. If a
/// retry reported success at that point, the operator might shut down an old voter that is still needed.
#[test]
fn retried_membership_change_is_acknowledged_only_when_complete() {
    run_scenario(async |cluster: Cluster| {
        let leader = cluster.leader().process().expect("the leader is running");
        let new = Host::new(NODES + 1, cluster.world.clone(), cluster.network.clone());
        new.enlist();
        new.start().await;
        let (id, peer) = (new.id, new.peer());
        leader
            .node
            .change_membership(Change::Add { id, http: Host::http(id), peer, standby: false })
            .await
            .expect("the learner is added");
        sleep(5 * SECOND).await;
        // Replace a voter instead of just adding one. A replacement takes two Raft log entries, so it can be
        // interrupted halfway.
        let replaced = cluster.followers().next().map(|follower| follower.id);
        let promote = |instead_of| {
            leader.node.change_membership(Change::Promote { id, instead_of, force: false })
        };
        let index = async || leader.node.cluster_status().await.membership.index;
        // The first attempt is cancelled between its two log entries.
        tokio::select! {
            biased;
            () = async { while !leader.node.voters().contains(&id) { sleep(SECOND / 1000).await; } } => {}
            _ = promote(replaced) => panic!("the promotion was not interrupted"),
        }
        sleep(SECOND / 4).await;
        let intermediate_index = index().await;
        promote(None).await.expect("the learner is promoted");
        assert!(index().await > intermediate_index, "the second entry is missing");
    });
}
