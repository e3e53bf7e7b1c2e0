//! Feeds malformed input to the decoders, the state machine and the storage layer.
//!
//! These tests run each fuzz target over its corpus in `fuzz/corpus`, and over a fixed number of mutations. `fuzz/` runs
//! the same targets under libFuzzer. `tests/cluster/resilience/bad_input.rs` sends similar input to real nodes.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the test runner reads the output")]

mod corpus;
mod files;
mod mutation;
mod replicas;
#[path = "../support/seeded.rs"]
mod seeded;
mod seeds;
mod targets;

use proptest::test_runner::RngSeed;
use rand::SeedableRng;
use rand::rngs::StdRng;

/// Returns `count` random number generators, one per test case, so that each case can be reproduced
/// on its own.
fn random_generators(count: u64) -> impl Iterator<Item = StdRng> {
    let RngSeed::Fixed(seed) = seeded::config().rng_seed else {
        unreachable!("the seed is always fixed")
    };
    // Multiply by `count`, so that runs with consecutive seeds share no test cases.
    let first = seed.wrapping_sub(1).wrapping_mul(count);
    (0..count).map(move |number| StdRng::seed_from_u64(first.wrapping_add(number)))
}

/// Defines a test for each fuzz target.
macro_rules! targets {
    ($($name:ident => $test:ident,)*) => {
        $(
            #[test]
            fn $test() {
                corpus::check_target(stringify!($name));
            }
        )*

        #[test]
        fn every_fuzz_target_has_a_test_and_a_binary() {
            let names = [$(stringify!($name)),*];
            assert_eq!(names.to_vec(), targets::TARGETS.map(|(name, _)| name).to_vec());
            let manifest = std::fs::read_to_string("fuzz/Cargo.toml").unwrap();
            for name in names {
                assert!(manifest.contains(&format!("name = \"{name}\"")), "{name}");
            }
        }
    };
}

targets! {
    check_body => fuzzed_check_request_bodies_are_rejected_or_round_trip,
    log_body => fuzzed_log_request_bodies_are_rejected_or_produce_a_valid_audit_entry,
    query_body => fuzzed_query_request_bodies_are_rejected_or_round_trip,
    batch_body => fuzzed_batch_request_bodies_are_rejected_or_round_trip,
    members_body => fuzzed_membership_change_requests_are_rejected_or_round_trip,
    export_parameters => fuzzed_export_parameters_are_rejected_or_round_trip,
    object_path => fuzzed_object_paths_are_rejected_or_resolve_to_a_valid_object,
    idempotency_key => fuzzed_idempotency_key_headers_are_rejected_or_round_trip,
    cursor => forged_cursors_are_rejected_or_return_only_entries_that_match_the_query,
    peer_message => fuzzed_peer_messages_are_rejected_or_round_trip,
    stored_value => fuzzed_stored_values_are_rejected_or_round_trip,
    machine => fuzzed_command_batches_are_rejected_or_applied_deterministically,
    manifest => fuzzed_snapshot_manifests_are_rejected_or_round_trip,
    archive => fuzzed_backup_files_are_rejected_or_round_trip,
}
