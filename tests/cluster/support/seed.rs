//! The seed of the tests that use random numbers.

const DEFAULT_SEED: u64 = 1;

/// Returns the value of `TEST_SEED`, or a fixed default. Prints the seed, so that a failed test shows it.
pub fn test_seed() -> u64 {
    let seed = match std::env::var("TEST_SEED") {
        Ok(text) => text.parse().expect("TEST_SEED is a decimal integer"),
        Err(_) => DEFAULT_SEED,
    };
    println!("TEST_SEED={seed}");
    seed
}
