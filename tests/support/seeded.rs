//! Makes property tests reproducible. Each crate that needs this file includes it with `#[path]`.

use proptest::test_runner::{Config, RngSeed};

const DEFAULT_SEED: u64 = 1;

/// Returns proptest's default configuration with a fixed seed. Set `TEST_SEED` to use another seed.
#[allow(clippy::disallowed_methods, reason = "only tests read this variable")]
pub(crate) fn config() -> Config {
    let seed = match std::env::var("TEST_SEED") {
        Ok(text) => text.parse().expect("TEST_SEED must be a decimal integer"),
        Err(_) => DEFAULT_SEED,
    };
    // The test harness shows this line if the test fails.
    println!("TEST_SEED={seed}");
    Config { rng_seed: RngSeed::Fixed(seed), failure_persistence: None, ..Config::default() }
}
