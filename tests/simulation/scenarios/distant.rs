//! Tests the pipelining of Raft proposals.
//!
//! - With high latency between nodes, several proposals are in flight at once. Each command must still be applied
//!   exactly once.
//! - With low latency, large batches of audit entries are proposed one at a time, so that a rate limit check can
//!   overtake the batches that are still queued.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::future::join_all;
use rand::Rng;
use tokio::time::{Instant, sleep};

use crate::clients::{read_count, send_request};
use crate::environment::network::Network;
use crate::environment::world::lock;
use crate::faults::planted::Planted;
use crate::history::{Request, Response};
use crate::invariants::{liveness, once};
use crate::scenarios::health::{Cluster, run_scenario_with, wait_for_readiness};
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

#[test]
fn rate_limit_check_is_answered_before_most_audit_batches_that_were_queued_earlier() {
    run_scenario_with(
        Planted::default(),
        |_| (),
        async |cluster: Cluster| {
            for host in &*cluster.hosts {
                wait_for_readiness(host, true).await;
            }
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
                let response =
                    send_request(&cluster.world, &cluster.hosts[0], 0, Request::Count { key: 0 })
                        .await;
                assert!(matches!(response, Some(Response::Decided(_))));
                assert!(logged.get() <= 4, "the check has waited for {} batches", logged.get());
            };
            tokio::join!(join_all((0..12).map(log)), check);
        },
    );
}
