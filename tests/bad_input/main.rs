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

/// Returns an independent generator for each of `count` test cases, so that a case can be reproduced without those before it.
fn random_generators(count: u64) -> impl Iterator<Item = StdRng> {
    let RngSeed::Fixed(seed) = seeded::config().rng_seed else {
        unreachable!("the seed is always fixed")
    };
    // Seed 1 selects the first `count` generators, seed 2 the next `count`, and so on.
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
    check_body => check_parser_handles_malformed_bodies,
    log_body => log_parser_handles_malformed_bodies,
    query_body => query_parser_handles_malformed_bodies,
    batch_body => batch_parser_handles_malformed_bodies,
    members_body => membership_parser_handles_malformed_bodies,
    export_parameters => export_parser_handles_malformed_parameters,
    object_path => router_handles_malformed_object_paths,
    idempotency_key => idempotency_key_parser_handles_malformed_headers,
    cursor => queries_handle_forged_cursors,
    peer_message => peer_decoders_handle_malformed_messages,
    stored_value => storage_decoders_handle_corrupt_values,
    machine => state_machine_handles_malformed_batches,
    manifest => snapshot_decoder_handles_malformed_manifests,
    archive => backup_reader_handles_corrupt_archives,
}
