//! Selects crash points from a node's recorded disk operations, which are called steps.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::support::test_seed;

/// This environment variable reruns a single crash point. A failed test prints the value to use.
const POINT_VARIABLE: &str = "CRASH_POINT";
/// This environment variable sets how many crash points to test. Its value is a number or `all`.
const COUNT_VARIABLE: &str = "CRASH_POINTS";

/// The number of ways to crash at one write: three timings (before, during, after) times three
/// outcomes for unsynced data (kept, lost, partly lost).
const CRASH_VARIANTS: usize = 9;

/// What happens to unsynced writes in a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The process is killed, and all of its writes survive.
    Killed,
    /// The power fails. The value is a random seed that selects which unsynced changes are lost.
    /// Seed 0 loses all of them.
    PowerFailure(u64),
}

/// The step at which a node crashes, and the kind of crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Point {
    /// The name of the scenario that the node runs.
    pub scenario: String,
    /// Whether unsynced changes are lost.
    pub loss: Loss,
    /// Whether the node crashes `before`, `during` or `after` the step.
    when: String,
    /// The node crashes at the `nth` disk operation with the label `kind`, counting from 1.
    nth: usize,
    /// The label that `steps.c` gives the step, such as `write log/N.log`.
    pub kind: String,
}

impl Point {
    /// Returns the value of `CRASH_AT` for `steps.c`.
    pub fn step(&self) -> String {
        format!("{} {} {}", self.when, self.nth, self.kind)
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scenario, .. } = self;
        match self.loss {
            Loss::Killed => write!(f, "{scenario} killed {}", self.step()),
            Loss::PowerFailure(seed) => {
                write!(f, "{scenario} power-failure-{seed} {}", self.step())
            }
        }
    }
}

impl FromStr for Point {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts: Vec<&str> = text.splitn(5, ' ').collect();
        let [scenario, loss, when, nth, kind] = parts[..] else {
            return Err(format!("{POINT_VARIABLE}={text:?} is not a valid crash point"));
        };
        let invalid_loss =
            || format!("{POINT_VARIABLE}: neither killed nor power-failure-SEED: {loss:?}");
        let loss = match loss.strip_prefix("power-failure-") {
            Some(seed) => Loss::PowerFailure(seed.parse().map_err(|_| invalid_loss())?),
            None if loss == "killed" => Loss::Killed,
            None => return Err(invalid_loss()),
        };
        let nth = nth.parse().map_err(|error| format!("{POINT_VARIABLE}: {nth:?}: {error}"))?;
        let (scenario, when, kind) = (scenario.to_owned(), when.to_owned(), kind.to_owned());
        Ok(Self { scenario, loss, when, nth, kind })
    }
}

/// The disk operations (steps) that a node performed in one scenario.
pub struct Steps {
    /// The name of the scenario that the node ran.
    pub scenario: String,
    /// The labels of all steps, in order.
    pub labels: Vec<String>,
    /// The index of the first step that may be chosen as a crash point.
    pub first_eligible: usize,
}

/// The crash points to test, as selected by environment variables.
pub struct Plan {
    requested: Option<Point>,
    /// The number of points to test, or `None` to test all of them.
    count: Option<usize>,
    seed: u64,
}

impl Plan {
    /// Reads the plan from the environment. `count` is the default number of points.
    pub fn read(count: usize) -> Self {
        let variable = |name| std::env::var(name).ok();
        let requested = variable(POINT_VARIABLE)
            .map(|text| text.parse().unwrap_or_else(|error| panic!("{error}")));
        let count = match variable(COUNT_VARIABLE).as_deref() {
            None => Some(count),
            Some("all") => None,
            Some(count) => Some(count.parse().expect("CRASH_POINTS is a number or `all`")),
        };
        Self { requested, count, seed: test_seed() }
    }

    /// If `CRASH_POINT` is set, returns the points to test. The list contains the requested point,
    /// or is empty if that point belongs to none of `scenarios`.
    pub fn requested_points(&self, scenarios: &[&str]) -> Option<Vec<Point>> {
        let requested = self.requested.as_ref()?;
        let is_included = scenarios.contains(&&requested.scenario[..]);
        Some(if is_included { vec![requested.clone()] } else { Vec::new() })
    }

    /// Chooses crash points among the recorded disk operations.
    ///
    /// Operations are grouped by label, such as `write log/N.log`. Every label is chosen once
    /// before any is chosen twice. With `CRASH_POINTS=all`, every label is combined with every
    /// crash variant. Each crash point uses a random occurrence of its label.
    pub fn choose(&self, scenarios: &[Steps]) -> Vec<Point> {
        let mut random = StdRng::seed_from_u64(self.seed);
        // Arrange the crash points in rounds, so that every kind of disk operation is tested once
        // before any kind is tested twice.
        let mut rounds: Vec<Vec<Point>> = vec![Vec::new(); CRASH_VARIANTS];
        for Steps { scenario, labels, first_eligible } in scenarios {
            assert!(!labels.is_empty(), "{scenario}: no step was seen, so the shim was not loaded");
            let mut kinds = BTreeMap::<&str, (usize, usize)>::new();
            for (position, step) in labels.iter().enumerate() {
                let (skipped, count) = kinds.entry(step).or_default();
                *skipped += usize::from(position < *first_eligible);
                *count += 1;
            }
            kinds.retain(|_, (skipped, count)| skipped < count);
            println!(
                "{scenario}: {} steps of {} kinds",
                labels.len() - first_eligible,
                kinds.len()
            );
            for (kind, (skipped, count)) in kinds {
                let is_write = kind.starts_with("write ") || kind.starts_with("copy ");
                let mut points = Vec::new();
                for when in ["before", "during", "after"] {
                    if when == "during" && !is_write {
                        continue;
                    }
                    let seed = random.random_range(1..1_000_000);
                    for loss in [Loss::Killed, Loss::PowerFailure(0), Loss::PowerFailure(seed)] {
                        let nth = random.random_range(skipped + 1..=count);
                        let (scenario, when) = (scenario.clone(), when.to_owned());
                        points.push(Point { scenario, loss, when, nth, kind: kind.to_owned() });
                    }
                }
                points.shuffle(&mut random);
                for (round, point) in rounds.iter_mut().zip(points) {
                    round.push(point);
                }
            }
        }
        for round in &mut rounds {
            round.shuffle(&mut random);
        }
        let all = rounds.concat();
        let count = self.count.unwrap_or(all.len());
        all.into_iter().take(count).collect()
    }
}
