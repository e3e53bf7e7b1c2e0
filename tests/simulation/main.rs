//! Deterministic simulation of a whole cluster in one thread. The product's own code, from the proposer to Raft and the
//! peer protocol, runs on a simulated network, clock and disk. One seed determines the entire run.
//!
//! | path | contents |
//! |---|---|
//! | `environment/` | simulated machines, disks, network, clocks, randomness, witness and archive |
//! | `faults/` | random faults, membership changes, upgrades, and planted bugs that the simulation must detect |
//! | `invariants/` | the invariants that every run must satisfy, one in each file |
//! | `scenarios/` | tests that inject specific faults instead of random ones |
//! | `clients.rs`, `workload.rs`, `history.rs` | clients, their requests, and the recorded responses |
//! | `auditors.rs` | clients that request receipts, bundles and redactions, and verify the responses |
//! | `customers/` | clients that grant, revoke, debit, cancel, reserve and refund under a metered policy |
//! | `run.rs`, `many.rs` | the runners for one seed and for many seeds |
//!
//! `SIMULATION_SEEDS=1000` sets the number of seeds, and `TEST_SEED` the first one.
//! A failure prints its seed; `SIMULATION_SEED` replays it, and `SIMULATION_LOG=tallykeep=debug` shows the nodes' logs.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the test runner reads the output")]

mod auditors;
mod clients;
mod customers;
mod environment;
mod faults;
mod history;
mod invariants;
mod many;
mod run;
mod scenarios;
mod workload;

use std::time::Instant;

use invariants::billing;

/// The number of seeds, unless `SIMULATION_SEEDS` is set.
const SEEDS: u64 = 50;
/// A planted bug must be found within this number of seeds.
const PLANTED_SEEDS: u64 = 300;

#[test]
fn invariants_hold_for_every_seed() {
    if let Some(seed) = many::seed_from_env() {
        return many::run_in_process(seed);
    }
    let started_at = Instant::now();
    let mut totals = many::Totals::default();
    let mut failures = Vec::new();
    many::run_each(many::seed_range(SEEDS), |result| {
        totals.add(&result);
        if !result.passed {
            println!("{}\n", result.failure());
            failures.push(result.seed);
        }
    });
    failures.sort_unstable();
    println!("{}", totals.summary(started_at.elapsed()));
    assert!(failures.is_empty(), "seeds that failed: {failures:?}");

    // Check that the seeds covered every billing situation. A run with fewer seeds could miss one by chance.
    if totals.seeds >= SEEDS {
        for case in billing::REQUIRED_CASES {
            assert!(totals.get(&format!("billing:{case}")) > 0, "no seed covers {case}");
        }
    }
}

#[test]
fn same_seed_reproduces_the_same_run() {
    for seed in [2, 5] {
        let (first, second) = (many::run_in_child(seed, ""), many::run_in_child(seed, ""));
        assert!(first.number("events") > 1_000, "{}", first.failure());
        assert_eq!(first.values, second.values);
    }
}

/// Runs seeds until one detects the planted bug, and returns that seed's result. Without the bug, the same seed must
/// pass.
///
/// The search starts at `first_seed`. If a code change makes the search slow, set `first_seed` to the seed that this
/// function prints.
fn assert_detected(planted: &str, first_seed: u64) -> many::SeedResult {
    let found =
        (first_seed..first_seed + PLANTED_SEEDS).map(|seed| many::run_in_child(seed, planted));
    let Some(found) = found.into_iter().find(|result| !result.passed) else {
        panic!("{planted} was not found by {PLANTED_SEEDS} seeds");
    };
    println!("seed {} finds the planted bug {planted}", found.seed);
    assert!(found.number("events") > 0, "the run did not end:\n{}", found.failure());
    let without_bug = many::run_in_child(found.seed, "");
    assert!(without_bug.passed, "{}", without_bug.failure());
    found
}

#[test]
fn simulation_detects_planted_bug_that_acknowledges_writes_before_fsync() {
    assert_detected("ack-before-sync", 61);
}

#[test]
fn simulation_detects_planted_bug_that_applies_a_retry_twice() {
    assert_detected("no-sessions", 8);
}

#[test]
fn simulation_detects_planted_bug_that_lets_a_deposed_leader_serve_stale_reads() {
    assert_detected("read-without-quorum", 25);
}

#[test]
fn simulation_detects_planted_bug_that_lets_a_disk_rollback_go_unnoticed() {
    assert_detected("no-peer-progress", 40);
}

#[test]
fn billing_invariant_detects_planted_double_debit() {
    let result = assert_detected("double-debit", 0);
    assert!(result.output.contains(billing::INVARIANT), "{}", result.failure());
    assert!(result.output.contains("billed but never acknowledged"), "{}", result.failure());
}
