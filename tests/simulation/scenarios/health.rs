//! Health over time: what a node reports about itself, and when it answers, while something stands still. Each test
//! causes one fault in a cluster that is otherwise well.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use tallykeep_api_types::Change;
use tallykeep_machine::{Table, View};
use tallykeep_primitives::bounds::REQUEST_TIMEOUT;
use tallykeep_primitives::error::Code;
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
pub fn happen<F: Future<Output = ()>>(scenario: impl FnOnce(Cluster) -> F + Send + 'static) {
    happen_after(Planted::default(), |_| (), scenario);
}

/// The same with `planted` bugs, on a network that `prepare` has changed before the first start.
pub fn happen_after<F: Future<Output = ()>>(
    planted: Planted,
    prepare: fn(&Network),
    scenario: impl FnOnce(Cluster) -> F + Send + 'static,
) {
    let violation = violation_in(1, planted, prepare, scenario);
    assert!(violation.is_none(), "{violation:?}");
}

/// The same with the plan of `seed`. Returns the first violation of an invariant, which ends the scenario.
pub fn violation_in<F: Future<Output = ()>>(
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
        liveness::service(&world, &cluster.hosts).await.expect("the cluster starts");
        tokio::select! {
            violation = world.violated() => Some(violation),
            () = scenario(cluster) => world.violation(),
        }
    })
}

impl Cluster {
    pub fn leader(&self) -> &Host {
        let leads = |host: &&Host| matches!(leadership(host), Leadership::Local { .. });
        self.hosts.iter().find(leads).expect("the cluster is well")
    }

    pub fn followers(&self) -> impl Iterator<Item = &Host> {
        let leader = self.leader().id;
        self.hosts.iter().filter(move |host| host.id != leader)
    }
}

fn leadership(host: &Host) -> Leadership {
    host.process().expect("the node runs").node.leadership()
}

pub fn ready(host: &Host) -> Result<(), String> {
    host.process().expect("the node runs").node.ready()
}

/// Waits until `host` is ready or, if not `wanted`, until it is not.
pub async fn becomes(host: &Host, wanted: bool) {
    let began = Instant::now();
    while ready(host).is_ok() != wanted {
        assert!(began.elapsed() < 5 * SECOND, "ready: {:?}, wanted: {wanted}", ready(host));
        sleep(POLL_INTERVAL).await;
    }
}

/// It reaches the other nodes and reports its status, but they do not reach it, so it gets no entries.
#[test]
fn a_node_that_does_not_get_the_log_is_not_ready() {
    happen(async |cluster: Cluster| {
        let host = cluster.followers().next().expect("two followers");
        becomes(host, true).await;
        cluster.network.shut_off(host.id);
        let proposer = cluster.leader().process().expect("the node runs").proposer.clone();
        proposer.check(None, workload::count_check(0)).await.expect("the others are a majority");
        becomes(host, false).await;
        for _ in 0..1000 {
            sleep(POLL_INTERVAL).await;
            assert!(ready(host).is_err(), "it still does not have the log");
        }
        cluster.network.mend_all();
        becomes(host, true).await;
        for _ in 0..1000 {
            sleep(POLL_INTERVAL).await;
            cluster.hosts.iter().for_each(|host| assert_eq!(ready(host), Ok(())));
        }
    });
}

/// Operators' pages poll the cluster's status, while its followers are cut off for less than an election timeout.
#[test]
fn whoever_looks_at_the_cluster_does_not_change_it() {
    happen(async |cluster: Cluster| {
        let leader = cluster.leader();
        let node = leader.process().expect("the node runs").node.clone();
        let mut pages = JoinSet::new();
        for _ in 0..6 {
            let node = node.clone();
            pages.spawn(async move {
                loop {
                    node.report().await;
                    sleep(POLL_INTERVAL / 4).await;
                }
            });
        }
        for round in 0..10 {
            // Each time at another moment of the node's own round.
            sleep(SECOND + round * 53 * Duration::from_millis(1)).await;
            for from in 1..=NODES {
                (1..=NODES).filter(|to| *to != from).for_each(|to| cluster.network.cut(from, to));
            }
            let began = Instant::now();
            while began.elapsed() < Duration::from_millis(800) {
                assert_eq!(node.check_quorum(), Ok(()), "in round {round}");
                sleep(POLL_INTERVAL).await;
            }
            cluster.network.mend_all();
        }
    });
}

/// The disks of both followers stand still for a while, and new requests keep arriving.
#[test]
fn each_request_is_answered_by_its_own_deadline() {
    happen(async |cluster: Cluster| {
        let stands_still = 14 * SECOND;
        for follower in cluster.followers() {
            follower.disk.stand_still(stands_still);
        }
        let mut asked = JoinSet::new();
        let began = Instant::now();
        while began.elapsed() < stands_still + SECOND {
            for host in &*cluster.hosts {
                let proposer = host.process().expect("the node runs").proposer.clone();
                asked.spawn(async move {
                    let asked = Instant::now();
                    let answer = proposer.check(None, workload::count_check(0)).await;
                    (asked.elapsed(), answer.map_err(|error| error.code).err())
                });
            }
            sleep(SECOND / 10).await;
        }
        let (mut admitted, mut unknown) = (0, 0);
        while let Some(answered) = asked.join_next().await {
            let (elapsed, error) = answered.expect("no request panics");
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

/// A transfer cannot be taken back. Until such a node leads, or an election begins, nobody would.
#[test]
fn a_node_that_is_not_ready_does_not_get_the_leadership() {
    happen(async |cluster: Cluster| {
        let (leader, other) = (cluster.leader(), cluster.followers().next().expect("two"));
        other.process().expect("the node runs").node.start_draining();
        // The leader asks for the others' statuses from time to time.
        sleep(SECOND).await;
        let process = leader.process().expect("the node runs");
        let lead = process.node.change(Change::Lead { id: other.id }).await;
        assert_eq!(lead.expect_err("it is stopping").code, Code::NotCaughtUp);
        process.proposer.check(None, workload::count_check(0)).await.expect("it still leads");
        assert_eq!(cluster.leader().id, leader.id);
    });
}

/// Its followers believe that its process has ended, and replace it. Their replies from before arrive late.
#[test]
fn late_replies_do_not_let_a_deposed_leader_answer_reads() {
    happen(async |cluster: Cluster| {
        let cells = |view: &dyn View| view.scan(Table::Cell, &[], &[0xff], usize::MAX);
        for round in 0..150 {
            for host in &*cluster.hosts {
                becomes(host, true).await;
            }
            let (old, others) = (cluster.leader(), cluster.followers().collect::<Vec<_>>());
            let process = old.process().expect("the node runs");
            for other in &others {
                cluster.network.slow_down(other.id, old.id, 400);
            }
            let proposer = process.proposer.clone();
            let unanswered =
                tokio::spawn(async move { proposer.check(None, workload::count_check(0)).await });
            sleep(Duration::from_millis(10)).await;
            cluster.network.reject(old.id);
            let leads = |host: &&&Host| matches!(leadership(host), Leadership::Local { .. });
            let new = loop {
                sleep(Duration::from_millis(1)).await;
                if let Some(new) = others.iter().find(leads) {
                    break new.process().expect("the node runs");
                }
            };
            new.proposer.check(None, workload::count_check(0)).await.expect("two are a majority");
            let newest = new.node.read(cells).await.expect("it leads");
            if let Ok(read) = process.node.read(cells).await {
                assert!(read == newest, "in round {round}, a read lacks what was acknowledged");
            }
            cluster.network.mend_all();
            let _ = unanswered.await;
        }
    });
}

/// How long nobody leads after the leader's end.
pub async fn vacancy(cluster: &Cluster, without_power: bool) -> Duration {
    let leader = cluster.leader();
    // Operators' pages ask for the cluster's status. The entry after that makes the answers old.
    for host in &*cluster.hosts {
        host.process().expect("the node runs").node.report().await;
    }
    let proposer = leader.process().expect("the node runs").proposer.clone();
    proposer.check(None, workload::count_check(0)).await.expect("the cluster is well");
    assert!(leader.kill(without_power));
    let began = Instant::now();
    let others = || cluster.hosts.iter().filter(|host| host.id != leader.id);
    while !others().any(|host| matches!(leadership(host), Leadership::Local { .. })) {
        sleep(Duration::from_millis(1)).await;
    }
    let elapsed = began.elapsed();
    leader.start().await;
    for host in &*cluster.hosts {
        becomes(host, true).await;
    }
    elapsed
}

/// If its process dies, the others know it at once. If its machine does, they have to wait for a timeout. Now and then both
/// stand for election at the same moment, and have to do it again.
#[test]
fn a_dead_leader_is_replaced_at_once() {
    happen(async |cluster: Cluster| {
        let mut silent = Vec::new();
        for _ in 0..21 {
            let elapsed = vacancy(&cluster, false).await;
            assert!(elapsed < Duration::from_millis(150), "{elapsed:?}");
            silent.push(vacancy(&cluster, true).await);
        }
        silent.sort_unstable();
        assert!(silent[10] < SECOND && silent[20] < 2 * SECOND, "{silent:?}");
    });
}

/// Found by seed 73319. Half a change needs a majority of the old voters too, and the operator may switch one off next.
#[test]
fn a_repeated_change_of_the_members_is_confirmed_only_when_it_is_complete() {
    happen(async |cluster: Cluster| {
        let leader = cluster.leader().process().expect("the leader runs");
        let new = Host::new(NODES + 1, cluster.world.clone(), cluster.network.clone());
        new.enlist();
        new.start().await;
        let (id, peer) = (new.id, new.peer());
        leader
            .node
            .change(Change::Add { id, http: Host::http(id), peer })
            .await
            .expect("a learner");
        sleep(5 * SECOND).await;
        let promote = || leader.node.change(Change::Promote { id, instead_of: None, force: false });
        let index = async || leader.node.report().await.membership.index;
        // The first attempt is given up between its two entries.
        tokio::select! {
            biased;
            () = async { while !leader.node.voters().contains(&id) { sleep(SECOND / 1000).await; } } => {}
            _ = promote() => panic!("it was not interrupted"),
        }
        sleep(SECOND / 4).await;
        let half = index().await;
        promote().await.expect("it votes");
        assert!(index().await > half, "the second entry is missing");
    });
}
