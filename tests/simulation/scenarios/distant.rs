//! Tests the pipelining of Raft proposals.
//!
//! - With high latency between nodes, several proposals are in flight at once. Each command must still be applied
//!   exactly once.
//! - With low latency, large batches of audit entries are proposed one at a time, so that a rate limit check can
//!   overtake the batches that are still queued.
//! - Several ticks share a proposal only if its commit has to wait for a distant node.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use tallykeep_machine::{Operation, next_tick_ms};

use crate::clients::{read_count, send_request};
use crate::environment::network::Network;
use crate::environment::world::lock;
use crate::faults::planted::Planted;
use crate::history::{Request, Response};
use crate::invariants::{liveness, once};
use crate::scenarios::health::{Cluster, run_scenario, run_scenario_with, wait_for_readiness};
use crate::workload;

/// The round-trip time between nodes. It is large enough to dominate network jitter and disk syncs.
const ROUND_TRIP: Duration = Duration::from_millis(100);
const CLIENTS: u64 = 48;

fn add_latency(network: &Network) {
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        network.set_round_trip(one, other, ROUND_TRIP);
    }
}

/// Sends checks to all nodes for `duration`. Returns (node id, latency) for each check that was admitted or denied.
async fn run_load(cluster: &Cluster, duration: Duration) -> Vec<(u64, Duration)> {
    let (end, decided) = (Instant::now() + duration, RefCell::new(Vec::new()));
    let client = async |client: u64| {
        let (host, mut rng) = (&cluster.hosts[client as usize % 3], cluster.world.fork_rng());
        while Instant::now() < end {
            sleep(ROUND_TRIP.mul_f64(rng.random_range(0.0..8.0))).await;
            let started_at = Instant::now();
            let response =
                send_request(&cluster.world, host, client, Request::Count { key: 0 }).await;
            if let Some(Response::Decided(_)) = response {
                decided.borrow_mut().push((host.id, started_at.elapsed()));
            }
        }
    };
    join_all((0..CLIENTS).map(client)).await;
    decided.take()
}

#[test]
fn a_check_takes_one_round_trip_at_the_leader_and_two_at_a_follower() {
    run_scenario_with(Planted::default(), add_latency, async |cluster: Cluster| {
        for host in &*cluster.hosts {
            wait_for_readiness(host, true).await;
        }
        let mut decided = run_load(&cluster, Duration::from_secs(5)).await;
        decided.sort_by_key(|(_, latency)| *latency);
        for (is_leader, median_max) in [(true, 1.3), (false, 2.4)] {
            let round_trips =
                decided.iter().filter(|(id, _)| (*id == cluster.leader().id) == is_leader);
            let round_trips: Vec<_> =
                round_trips.map(|(_, latency)| latency.div_duration_f64(ROUND_TRIP)).collect();
            let median = round_trips[round_trips.len() / 2];
            assert!(median < median_max, "at the leader: {is_leader}; {median} round trips");
        }
    });
}

/// Breaks connections and kills each node in turn while many proposals are in flight. Then verifies that each check was
/// counted once.
async fn check_counted_once(cluster: &Cluster) -> Result<(), String> {
    let faults = async {
        for round in 0..12 {
            sleep(Duration::from_millis(1530)).await;
            (0..3).for_each(|_| _ = cluster.network.reset_one());
            if round % 4 == 3 {
                let host = &cluster.hosts[round / 4];
                host.kill(round == 7);
                sleep(Duration::from_millis(1500)).await;
                host.start().await;
            }
        }
    };
    let (decided, ()) = tokio::join!(run_load(cluster, Duration::from_secs(24)), faults);
    assert!(decided.len() > 500, "{} were decided", decided.len());
    assert_eq!(liveness::wait_for_service(&cluster.world, &cluster.hosts).await.err(), None);
    let node = cluster.leader().process().expect("the node is running").node.clone();
    let counted =
        read_count(&*node.reads().snapshot().await.expect("a snapshot"), 0).expect("a count");
    once::check_counts(&lock(&cluster.world.history), &[counted])
}

#[test]
fn pipelined_checks_are_counted_once_despite_failovers() {
    run_scenario_with(Planted::default(), add_latency, async |cluster: Cluster| {
        assert_eq!(check_counted_once(&cluster).await, Ok(()));
    });
}

#[test]
fn simulation_detects_planted_bug_that_counts_a_pipelined_check_twice() {
    run_scenario_with(Planted::named("no-sessions"), add_latency, async |cluster: Cluster| {
        assert!(check_counted_once(&cluster).await.is_err());
    });
}

/// Waits until all nodes are ready, and then moves `count` followers away from the leader.
async fn move_followers_away(cluster: &Cluster, count: usize) {
    for host in &*cluster.hosts {
        wait_for_readiness(host, true).await;
    }
    for follower in cluster.followers().take(count) {
        cluster.network.set_round_trip(cluster.leader().id, follower.id, ROUND_TRIP);
    }
    // The estimate of a round trip rises gradually.
    let process = cluster.leader().process().expect("the node is running");
    while count > 0 && process.node.round_trip() < ROUND_TRIP {
        sleep(ROUND_TRIP).await;
    }
}

#[test]
fn rate_limit_check_is_answered_before_most_audit_batches_that_were_queued_earlier() {
    for distant_followers in [0, 1] {
        run_scenario(async move |cluster: Cluster| {
            move_followers_away(&cluster, distant_followers).await;
            // Applying a batch takes no simulated time. Slow disks let the batches accumulate instead.
            cluster.hosts.iter().for_each(|host| host.disk.stall(2 * ROUND_TRIP));
            let logged = Cell::new(0);
            let log = async |number: usize| {
                let process = cluster.hosts[number % 3].process().expect("the node is running");
                // Use large batches, so that they queue up instead of being merged into one proposal.
                process.proposer.execute_all(None, vec![workload::log(0); 70]).await.unwrap();
                logged.set(logged.get() + 1);
            };
            let check = async {
                while logged.get() == 0 {
                    sleep(Duration::from_millis(1)).await;
                }
                let request = Request::Count { key: 0 };
                let response = send_request(&cluster.world, cluster.leader(), 0, request).await;
                assert!(matches!(response, Some(Response::Decided(_))));
                assert!(
                    logged.get() <= 4,
                    "the check has waited for {} batches with {distant_followers} distant followers",
                    logged.get()
                );
            };
            tokio::join!(join_all((0..12).map(log)), check);
        });
    }
}

/// Lets thousands of counts expire together. Returns the number of log entries that their removal takes.
async fn count_entries_to_drain_backlog(cluster: &Cluster) -> u64 {
    const WINDOW: Duration = Duration::from_secs(10);
    let process = cluster.leader().process().expect("the node is running");
    let check = |key, window: Duration| {
        Operation::Check(workload::expiring_check(key, window.as_millis() as u64))
    };
    let batches = (0..32).map(|batch| {
        let checks = (0..256).map(|number| check(batch * 256 + number, WINDOW));
        process.proposer.execute_all(None, checks.collect())
    });
    assert!(join_all(batches).await.iter().all(Result::is_ok));
    // The first tick after these checks may do extra work. Cause it now, while it finds none.
    process.proposer.execute_all(None, vec![check(u64::MAX, WINDOW / 10)]).await.unwrap();
    sleep(WINDOW / 2).await;

    let node = &process.node;
    let applied = || node.progress().borrow().applied.expect("an applied entry");
    let applied_before = applied();
    sleep(WINDOW).await;
    assert_eq!(next_tick_ms(node.state(), node.steady_ms()).unwrap(), None, "a backlog remains");
    applied() - applied_before
}

#[test]
fn ticks_are_grouped_only_if_a_commit_waits_for_a_distant_node() {
    for (distant_followers, expected_entries) in [(0, 32..80), (1, 32..80), (2, 2..16)] {
        run_scenario(async move |cluster: Cluster| {
            move_followers_away(&cluster, distant_followers).await;
            let entries = count_entries_to_drain_backlog(&cluster).await;
            assert!(
                expected_entries.contains(&entries),
                "{entries} entries with {distant_followers} distant followers"
            );
        });
    }
}
