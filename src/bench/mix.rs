//! The operations of a run, and how often each is chosen.

use std::str::FromStr;

use rand::Rng;
use rand::seq::IndexedRandom;
use serde::Serialize;

tallykeep_primitives::named_enum! {
    /// A kind of request.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
    #[serde(rename_all = "lowercase")]
    pub(super) enum Operation {
        /// `POST /check`.
        Check = "check",
        /// `POST /log`.
        Log = "log",
        /// `POST /query`.
        Query = "query",
    }
}

/// Weights of the operations, such as `check=80,log=15,query=5`; at least one is not zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mix {
    /// The weights, indexed by the discriminant of [`Operation`].
    weights: [u32; Operation::ALL.len()],
}

impl Mix {
    /// Chooses a random operation according to the weights.
    pub(super) fn choose(&self, rng: &mut impl Rng) -> Operation {
        let chosen = Operation::ALL.choose_weighted(rng, |it| self.weights[*it as usize]);
        *chosen.expect("a mix has a weight above zero")
    }
}

impl FromStr for Mix {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut weights = [None; Operation::ALL.len()];
        for part in text.split(',') {
            let (name, weight) = part.split_once('=').ok_or_else(|| {
                format!("invalid weight {part:?}: expected a list such as check=80,log=20")
            })?;
            let operation =
                Operation::ALL.into_iter().find(|operation| operation.name() == name).ok_or_else(
                    || format!("unknown operation {name:?}: expected check, log or query"),
                )?;
            // Sixteen bits, so that no sum of weights overflows.
            let weight: u16 = weight.parse().map_err(|_| {
                format!("the weight of {name} must be an integer from 0 to {}", u16::MAX)
            })?;
            if weights[operation as usize].replace(weight.into()).is_some() {
                return Err(format!("{name} appears twice"));
            }
        }
        let weights = weights.map(Option::unwrap_or_default);
        if weights == [0; Operation::ALL.len()] {
            return Err("all weights are zero".into());
        }
        Ok(Self { weights })
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn an_operation_mix_is_parsed_from_named_weights() {
        let mix: Mix = "query=5,check=80".parse().unwrap();
        assert_eq!(mix, Mix { weights: [80, 0, 5] });
        for wrong in
            ["", "check", "check=", "check=-1", "check=65536", "chek=1", "check=1,check=1", "log=0"]
        {
            assert!(wrong.parse::<Mix>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn operations_are_chosen_in_proportion_to_their_weights() {
        let mix: Mix = "check=80,log=15,query=5".parse().unwrap();
        let mut rng = StdRng::seed_from_u64(1);
        let mut counts = [0_i32; 3];
        for _ in 0..100_000 {
            counts[mix.choose(&mut rng) as usize] += 1;
        }
        for (count, expected) in counts.into_iter().zip([80_000, 15_000, 5_000]) {
            // The counts are random. Their standard deviation is at most 127, so the tolerance of
            // 650 is about five standard deviations.
            assert!((count - expected).abs() < 650, "{counts:?}");
        }
    }
}
