//! Chooses the identifier of each check as a zero-based number, according to a distribution.

use rand::{Rng, RngExt};
use rand_distr::{Distribution as _, Zipf};

/// The exponent of [`Distribution::Zipf`], as in the YCSB benchmark.
const ZIPF_EXPONENT: f64 = 0.99;

/// How identifiers are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Distribution {
    /// All identifiers equally often.
    Uniform,
    /// A few identifiers often, and most rarely: the `r`th most frequent one in proportion to `r^-0.99`.
    Zipf,
    /// All identifiers in order, and then again from the first: for filling a cluster.
    Sequential,
}

/// Generates the numbers that are appended to the prefix to form the identifiers of a benchmark.
pub(super) enum KeyGenerator {
    Uniform {
        count: u64,
    },
    /// Draws Zipf-distributed numbers by rejection-inversion sampling, which needs constant time and memory. See
    /// Hörmann and Derflinger, "Rejection-inversion to generate variates from monotone discrete distributions", ACM
    /// TOMACS 6 (3), 1996.
    Zipf(Zipf<f64>),
    Sequential {
        count: u64,
        next: u64,
    },
}

impl KeyGenerator {
    /// Creates a generator of numbers below `count`, which must be at least 1.
    pub(super) fn new(distribution: Distribution, count: u64) -> Self {
        match distribution {
            Distribution::Uniform => Self::Uniform { count },
            Distribution::Zipf => {
                Self::Zipf(Zipf::new(count as f64, ZIPF_EXPONENT).expect("the count is at least 1"))
            }
            Distribution::Sequential => Self::Sequential { count, next: 0 },
        }
    }

    /// Returns the number of the next identifier.
    pub(super) fn next_key(&mut self, rng: &mut impl Rng) -> u64 {
        match self {
            Self::Uniform { count } => rng.random_range(0..*count),
            // Rank 1 is number 0. A rank is a whole number from 1 to the count.
            Self::Zipf(zipf) => zipf.sample(rng) as u64 - 1,
            Self::Sequential { count, next } => {
                let number = *next;
                *next = (number + 1) % *count;
                number
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn sample(distribution: Distribution, count: u64, samples: usize) -> Vec<u64> {
        let mut rng = StdRng::seed_from_u64(7);
        let mut keys = KeyGenerator::new(distribution, count);
        (0..samples).map(|_| keys.next_key(&mut rng)).collect()
    }

    #[test]
    fn sequential_keys_wrap_around() {
        assert_eq!(sample(Distribution::Sequential, 3, 7), [0, 1, 2, 0, 1, 2, 0]);
    }

    #[test]
    fn every_distribution_over_a_single_key_returns_that_key() {
        for distribution in [Distribution::Uniform, Distribution::Zipf, Distribution::Sequential] {
            assert_eq!(sample(distribution, 1, 100), [0; 100]);
        }
    }
}
