//! A whole cluster in one thread: the product's own code, from the proposer to Raft and the peer protocol, on a
//! simulated network, clock and disk, all from one seed.
//!
//! | file | contents |
//! |---|---|
//! | `world.rs`, `clock.rs`, `entropy.rs`, `life.rs` | time, randomness, and the events of a run |
//! | `network.rs`, `pipe.rs` | connections that are slow, cut, or break |
//! | `disk.rs`, `log_disk.rs`, `state_disk.rs` | disks that lose what was not synced |
//! | `outside.rs`, `witness.rs`, `bucket.rs` | a witness and an archive, and their faults |
//! | `host.rs` | a machine, and the node that runs on it |
//! | `faults.rs`, `folders.rs`, `rot.rs`, `membership.rs` | faults, and machines that are added and removed |
//! | `lasting.rs` | faults that last, and the invariant that a healthy majority serves meanwhile |
//! | `majority.rs` | that invariant with chosen faults |
//! | `clients.rs`, `workload.rs`, `history.rs` | clients, their requests and the answers |
//! | `limits.rs`, `once.rs`, `linearizable.rs`, `search.rs`, `replicas.rs`, `clocks.rs`, `leaders.rs`, `settings.rs`, `liveness.rs` | one invariant each |
//! | `auditors.rs` | clients that ask for receipts, bundles and redactions, and judge the answers |
//! | `trees.rs`, `erased.rs`, `archived.rs` | one invariant of the audit log each |
//! | `evidence.rs` | those invariants with chosen faults and planted bugs |
//! | `health.rs` | single faults, and what nodes report about themselves meanwhile |
//! | `histories.rs` | nodes that have different histories |
//! | `wrong_clocks.rs` | clocks that are wrong on all nodes, and the real cases that look alike |
//! | `planted.rs` | known bugs that the simulation must find |
//! | `run.rs`, `many.rs` | one seed, and many |
//!
//! `SIMULATION_SEEDS=1000` sets the number of seeds, which then run on all cores, and `SIMULATION_FROM` the first one.
//! A failure prints its seed; `SIMULATION_SEED` replays it, and `SIMULATION_LOG=tallykeep=debug` shows the nodes' logs.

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
    if let Some(seed) = many::told_seed() {
        return many::run_here(seed);
    }
    let began = Instant::now();
    let (mut sum, mut failures) = (many::Sum::default(), Vec::new());
    many::run_each(many::wanted_seeds(SEEDS), |told| {
        sum.add(&told);
        if !told.passed {
            println!("{}\n", told.failure());
            failures.push(told.seed);
        }
    });
    failures.sort_unstable();
    println!("{}", sum.line(began.elapsed()));
    assert!(failures.is_empty(), "seeds that failed: {failures:?}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in [1, 2] {
        let (first, second) = (many::run_apart(seed, ""), many::run_apart(seed, ""));
        assert!(first.number("events") > 1_000, "{}", first.failure());
        assert_eq!(first.values, second.values);
    }
}

/// Runs seeds until one finds a planted bug. Without the bug, the same seed must pass.
fn find(planted: &str) {
    let found = (0..PLANTED_SEEDS).map(|seed| many::run_apart(seed, planted));
    let Some(found) = found.into_iter().find(|told| !told.passed) else {
        panic!("{planted} was not found by {PLANTED_SEEDS} seeds");
    };
    println!("seed {} finds the planted bug {planted}", found.seed);
    assert!(found.number("events") > 0, "the run did not end:\n{}", found.failure());
    let without = many::run_apart(found.seed, "");
    assert!(without.passed, "{}", without.failure());
}

#[test]
fn an_acknowledgement_before_the_disk_has_it_is_found() {
    find(Planted::NAMES[0]);
}

#[test]
fn a_retry_that_counts_twice_is_found() {
    find(Planted::NAMES[1]);
}

#[test]
fn a_read_from_a_deposed_leader_is_found() {
    find(Planted::NAMES[2]);
}

#[test]
fn a_disk_that_went_back_in_time_and_that_nobody_remembers_is_found() {
    find(Planted::NAMES[3]);
}
