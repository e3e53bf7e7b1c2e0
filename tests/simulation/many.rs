//! Runs many seeds. Each seed gets its own process, so that runs cannot affect each other.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::Range;
use std::process::Command;
use std::sync::{Mutex, mpsc};
use std::thread;

use crate::faults::planted::Planted;
use crate::run::{self, RunResult};

/// The environment variable that selects a single seed.
const SEED: &str = "SIMULATION_SEED";
const SEEDS: &str = "SIMULATION_SEEDS";
const PLANTED: &str = "SIMULATION_PLANTED";
/// The name of the test that a child process executes to run its seed.
pub const TEST: &str = "invariants_hold_for_every_seed";
/// A child process prints its result on a line that starts with this prefix.
const RESULT_PREFIX: &str = "simulated:";

/// Returns the seed selected in this process's environment, if any.
pub fn seed_from_env() -> Option<u64> {
    let seed = std::env::var(SEED).ok()?;
    Some(seed.parse().expect("SIMULATION_SEED is a number"))
}

/// Returns the seeds to run, by default `0..default_count`. `TEST_SEED` overrides the first seed, and
/// `SIMULATION_SEEDS` overrides the count.
pub fn seed_range(default_count: u64) -> Range<u64> {
    let number = |name: &str, default_count| {
        let value = std::env::var(name).ok();
        value.map_or(default_count, |value| value.parse().expect("a number of seeds"))
    };
    let from = number("TEST_SEED", 0);
    from..from + number(SEEDS, default_count)
}

/// Runs one seed in this process, and prints the result.
///
/// # Panics
/// If an invariant does not hold.
pub fn run_in_process(seed: u64) {
    let planted = std::env::var(PLANTED).unwrap_or_default();
    let result = run::run(seed, Planted::named(&planted));
    let RunResult { trace, events, simulated, operations, acknowledged, unknown, .. } = &result;
    let mut line = format!(
        "{RESULT_PREFIX} seed={seed} trace={trace:016x} events={events} ms={} operations={operations} \
         acknowledged={acknowledged} unknown={unknown} entries={} terms={} abandoned-searches={}",
        simulated.as_millis(),
        result.entries,
        result.terms,
        result.abandoned_searches,
    );
    for (kind, count) in &result.faults {
        line.push_str(&format!(" fault:{}={count}", kind.replace(' ', "-")));
    }
    for (case, count) in &result.billing_cases {
        line.push_str(&format!(" billing:{case}={count}"));
    }
    println!("\n{line}");
    if let Some(violation) = result.violation {
        panic!("seed {seed}, {}: {}", violation.invariant, violation.details);
    }
}

/// The result of one seed's process.
pub struct SeedResult {
    pub seed: u64,
    pub passed: bool,
    /// The `name=value` pairs that follow [`RESULT_PREFIX`] in the output.
    pub values: BTreeMap<String, String>,
    pub output: String,
}

/// Runs one seed in a process of its own.
pub fn run_in_child(seed: u64, planted: &str) -> SeedResult {
    let executable = std::env::current_exe().expect("the test executable has a path");
    let mut child = Command::new(executable);
    child.args(["--exact", TEST, "--nocapture", "--test-threads=1"]);
    child.env(SEED, seed.to_string()).env(PLANTED, planted);
    let exited = child.output().expect("the child process starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let output = text(&exited.stdout) + &text(&exited.stderr);
    let line = output.lines().find_map(|line| line.strip_prefix(RESULT_PREFIX)).unwrap_or_default();
    let values = line.split_whitespace().filter_map(|part| part.split_once('='));
    let values = values.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    SeedResult { seed, passed: exited.status.success(), values, output }
}

/// Runs each seed in a separate process, and calls `on_result` as each one finishes. Uses all cores.
pub fn run_each(seeds: Range<u64>, on_result: impl FnMut(SeedResult)) {
    let cores = thread::available_parallelism();
    let seeds = Mutex::new(seeds);
    let next = || seeds.lock().expect("no thread panics with the lock").next();
    let (results, receiver) = mpsc::channel();
    thread::scope(|scope| {
        for results in std::iter::repeat_n(results, cores.map_or(1, NonZero::get)) {
            scope.spawn(move || {
                while let Some(seed) = next() {
                    results.send(run_in_child(seed, "")).expect("the results are read");
                }
            });
        }
        receiver.into_iter().for_each(on_result);
    });
}

impl SeedResult {
    pub fn number(&self, name: &str) -> u64 {
        self.values.get(name).and_then(|value| value.parse().ok()).unwrap_or(0)
    }

    /// Describes the violation and how to reproduce it.
    pub fn failure(&self) -> String {
        let tail: Vec<&str> = self.output.lines().rev().take(40).collect();
        let tail: Vec<&str> = tail.into_iter().rev().collect();
        format!(
            "{}\nreplay with: {SEED}={} scripts/test.sh --all --test simulation {TEST} \
             (SIMULATION_TRACE=1 and `-- --nocapture` show every event)",
            tail.join("\n"),
            self.seed
        )
    }
}

/// Run statistics, summed over all seeds.
#[derive(Default)]
pub struct Totals {
    pub seeds: u64,
    values: BTreeMap<String, u64>,
}

impl Totals {
    pub fn add(&mut self, result: &SeedResult) {
        self.seeds += 1;
        for name in result.values.keys().filter(|name| !["seed", "trace"].contains(&&***name)) {
            *self.values.entry(name.clone()).or_default() += result.number(name);
        }
    }

    /// Returns the sum of the value `name` over all seeds.
    pub fn get(&self, name: &str) -> u64 {
        self.values.get(name).copied().unwrap_or(0)
    }

    /// Returns a comma-separated list of the totals whose names start with `prefix`.
    fn format_group(&self, prefix: &str) -> String {
        let items = self
            .values
            .iter()
            .filter_map(|(name, count)| Some(format!("{} {count}", name.strip_prefix(prefix)?)));
        items.collect::<Vec<_>>().join(", ")
    }

    /// Formats the totals as one line.
    pub fn summary(&self, elapsed: std::time::Duration) -> String {
        format!(
            "{} seeds in {:.1} s: {} s simulated, {} operations ({} acknowledged, {} unknown), \
             {} log entries, {} terms, {} searches abandoned; faults: {}; billing: {}",
            self.seeds,
            elapsed.as_secs_f64(),
            self.get("ms") / 1000,
            self.get("operations"),
            self.get("acknowledged"),
            self.get("unknown"),
            self.get("entries"),
            self.get("terms"),
            self.get("abandoned-searches"),
            self.format_group("fault:"),
            self.format_group("billing:"),
        )
    }
}
