//! Tests that a cluster whose disks are slow keeps its leader, and replaces a lost one.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use tallykeep_machine::Operation;

use crate::environment::host::Host;
use crate::faults::lasting::highest_term;
use crate::faults::planted::Planted;
use crate::scenarios::health::{Cluster, first_violation, ready};
use crate::workload;

const FAILOVER_MAX: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
enum Loss {
    /// The leader's process exits, which its followers notice at once.
    Killed,
    /// The leader's machine falls silent.
    Unplugged,
    /// The leader falls silent for long enough to be replaced, and returns during the election.
    Paused,
}

async fn is_served(host: &Host) -> bool {
    let proposer = host.process().expect("the node is running").proposer.clone();
    proposer.execute(None, Operation::Check(workload::count_check(0))).await.is_ok()
}

/// Sends checks to all nodes, and asserts that they stay ready under the same leader.
async fn assert_stable(cluster: &Cluster, case: &str) {
    let hosts = Vec::from_iter(cluster.hosts.iter());
    let (term, until) = (highest_term(&hosts), Instant::now() + Duration::from_secs(10));
    let send = async |host| {
        // A check that waits for several syncs in a row may time out.
        let mut served = 0;
        while Instant::now() < until {
            served += u32::from(is_served(host).await);
            assert_eq!(ready(host), Ok(()), "{case}");
            sleep(PAUSE).await;
        }
        assert!(served > 0, "{case}: no check was served");
    };
    join_all(hosts.iter().map(|host| send(host))).await;
    assert_eq!(highest_term(&hosts), term, "{case}: the leader has lost its place");
}

/// Returns how long it takes after the loss of the leader until a follower serves a check.
async fn measure_failover(cluster: &Cluster, loss: Loss, case: &str) -> Duration {
    let (leader, followers) = (cluster.leader(), Vec::from_iter(cluster.followers()));
    let began = Instant::now();
    match loss {
        Loss::Killed => _ = leader.kill(false),
        Loss::Unplugged | Loss::Paused => {
            for follower in &followers {
                cluster.network.cut(leader.id, follower.id);
                cluster.network.cut(follower.id, leader.id);
            }
        }
    }
    if let Loss::Paused = loss {
        sleep(Duration::from_millis(1500)).await;
        cluster.network.heal_all();
    }
    let served = async {
        while !is_served(followers[0]).await {
            sleep(PAUSE).await;
        }
    };
    let result = timeout(FAILOVER_MAX - began.elapsed(), served).await;
    assert!(
        result.is_ok(),
        "{case}: no check was served, and the term is {}",
        highest_term(&followers)
    );
    began.elapsed()
}

/// Runs each kind of loss on a new cluster, whose leader and followers need `delays_ms` for each sync.
fn assert_failover(delays_ms: [u64; 3]) {
    let seeds = std::env::var("SIMULATION_SEEDS").map_or(1, |text| text.parse().expect("a number"));
    for seed in 1..=seeds {
        for loss in [Loss::Killed, Loss::Unplugged, Loss::Paused] {
            let violation = first_violation(
                seed,
                Planted::default(),
                |_| (),
                async move |cluster: Cluster| {
                    let case = format!("{delays_ms:?} ms, {loss:?}, seed {seed}");
                    sleep(Duration::from_secs(1)).await;
                    for (host, delay_ms) in
                        [cluster.leader()].into_iter().chain(cluster.followers()).zip(delays_ms)
                    {
                        host.disk.delay_syncs(Duration::from_millis(delay_ms));
                    }
                    assert_stable(&cluster, &case).await;
                    eprintln!("{case}: {:?}", measure_failover(&cluster, loss, &case).await);
                },
            );
            assert!(violation.is_none(), "{violation:?}");
        }
    }
}

#[test]
fn leader_is_kept_and_replaced_if_all_disks_take_300_ms() {
    assert_failover([300; 3]);
}

#[test]
fn leader_is_kept_and_replaced_if_all_disks_take_a_second() {
    assert_failover([1000; 3]);
}

#[test]
fn leader_is_replaced_if_either_follower_has_a_slow_disk() {
    for delay_ms in [300, 650, 1000] {
        assert_failover([0, delay_ms, 0]);
        assert_failover([0, 0, delay_ms]);
    }
}

#[test]
fn leader_is_replaced_if_each_disk_has_another_speed() {
    assert_failover([300, 1000, 50]);
    assert_failover([1000, 300, 650]);
}
