//! Tests of the machine: golden scripts, an oracle for the documented guarantees of limits, properties that customers
//! expect of their bills, a model of the stored state, and invariants of the tables that are checked after every batch.

mod batches;
mod expectations;
mod golden;
mod invariants;
// This module is also built as a separate crate, for the tests of other crates.
#[path = "memory/lib.rs"]
pub(crate) mod memory;
mod model;
mod oracle;
mod properties;
mod releases;
mod server;

use proptest::test_runner::{Config, RngSeed};

/// Returns the configuration of a random test. The seed is fixed unless `TEST_SEED` is set, so that a new failure is
/// caused by the change under test. The seed is printed, and so appears in the output of a failed test.
pub(crate) fn seeded_config() -> Config {
    #[expect(clippy::disallowed_methods, reason = "the variable only selects the test cases")]
    let variable = std::env::var("TEST_SEED");
    let seed = variable.map_or(1, |text| text.parse().expect("TEST_SEED must be an integer"));
    println!("TEST_SEED={seed}");
    Config { rng_seed: RngSeed::Fixed(seed), failure_persistence: None, ..Config::default() }
}
