//! Bad input for the code that reads it: decoders, the state machine, and a node's files.
//!
//! `fuzz/` shares the functions of the targets, and libFuzzer searches for inputs for longer. Here they run over the
//! corpus in `fuzz/corpus` and over a fixed number of mutations of it. `tests/cluster/resilience/bad_input.rs` sends similar input
//! to real nodes.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the test runner reads the output")]

mod corpus;
mod files;
mod mutation;
mod replicas;
mod seeds;
mod targets;

/// One test for each target.
macro_rules! targets {
    ($($name:ident)*) => {
        $(
            #[test]
            fn $name() {
                corpus::check_target(stringify!($name));
            }
        )*

        #[test]
        fn every_target_has_a_test_and_a_binary_for_the_fuzzer() {
            let names = [$(stringify!($name)),*];
            assert_eq!(names.to_vec(), targets::TARGETS.map(|(name, _)| name).to_vec());
            let manifest = std::fs::read_to_string("fuzz/Cargo.toml").unwrap();
            for name in names {
                assert!(manifest.contains(&format!("name = \"{name}\"")), "{name}");
            }
        }
    };
}

targets!(check_body log_body query_body batch_body members_body export_parameters object_path
    idempotency_key cursor peer_message stored_value machine manifest archive);
