//! Deterministic simulation of a whole cluster in one thread. The product's own code, from the proposer to Raft and the
//! peer protocol, runs on a simulated network, clock and disk. One seed determines the entire run.
//!
//! | path | contents |
//! |---|---|
//! | `environment/` | simulated machines, disks, network, clocks, randomness, witness and archive |
//! | `faults/` | random faults, membership changes, and planted bugs that the simulation must detect |
//! | `invariants/` | the invariants that every run must satisfy, one in each file |
//! | `scenarios/` | tests that inject specific faults instead of random ones |
//! | `clients.rs`, `workload.rs`, `history.rs` | clients, their requests, and the recorded responses |
//! | `auditors.rs` | clients that request receipts, bundles and redactions, and verify the responses |
//! | `run.rs`, `many.rs` | the runners for one seed and for many seeds |
//!
//! `SIMULATION_SEEDS=1000` sets the number of seeds, which then run on all cores, and `SIMULATION_FROM` the first one.
//! A failure prints its seed; `SIMULATION_SEED` replays it, and `SIMULATION_LOG=tallykeep=debug` shows the nodes' logs.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the test runner reads the output")]

mod auditors;
mod clients;
mod environment;
mod faults;
mod history;
mod invariants;
mod many;
mod run;
mod scenarios;
mod workload;

use std::time::Instant;

use faults::planted::Planted;

/// The number of seeds, unless `SIMULATION_SEEDS` is set.
const SEEDS: u64 = 50;
/// A planted bug must be found within this number of seeds.
const PLANTED_SEEDS: u64 = 300;

#[test]
fn every_seed_holds_every_invariant() {
    if let Some(seed) = many::seed_from_env() {
        return many::run_in_process(seed);
    }
    let began = Instant::now();
    let (mut sum, mut failures) = (many::Totals::default(), Vec::new());
    many::run_each(many::seed_range(SEEDS), |result| {
        sum.add(&result);
        if !result.passed {
            println!("{}\n", result.failure());
            failures.push(result.seed);
        }
    });
    failures.sort_unstable();
    println!("{}", sum.summary(began.elapsed()));
    assert!(failures.is_empty(), "seeds that failed: {failures:?}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in [1, 2] {
        let (first, second) = (many::run_in_child(seed, ""), many::run_in_child(seed, ""));
        assert!(first.number("events") > 1_000, "{}", first.failure());
        assert_eq!(first.values, second.values);
    }
}

/// Runs seeds until one detects the planted bug. Without the bug, the same seed must pass.
///
/// `first_seed` is the seed that detected it last time. Any change of the product can alter the runs, which only makes
/// the search longer: the test prints the seed to put here.
fn assert_detected(planted: &str, first_seed: u64) {
    let found =
        (first_seed..first_seed + PLANTED_SEEDS).map(|seed| many::run_in_child(seed, planted));
    let Some(found) = found.into_iter().find(|result| !result.passed) else {
        panic!("{planted} was not found by {PLANTED_SEEDS} seeds");
    };
    println!("seed {} finds the planted bug {planted}", found.seed);
    assert!(found.number("events") > 0, "the run did not end:\n{}", found.failure());
    let without = many::run_in_child(found.seed, "");
    assert!(without.passed, "{}", without.failure());
}

#[test]
fn an_acknowledgement_before_the_disk_has_it_is_found() {
    assert_detected(Planted::NAMES[0], 54);
}

#[test]
fn a_retry_that_counts_twice_is_found() {
    assert_detected(Planted::NAMES[1], 7);
}

#[test]
fn a_read_from_a_deposed_leader_is_found() {
    assert_detected(Planted::NAMES[2], 1);
}

#[test]
fn a_disk_rollback_that_no_peer_notices_is_found() {
    assert_detected(Planted::NAMES[3], 11);
}
