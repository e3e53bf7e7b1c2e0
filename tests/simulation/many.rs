//! Many seeds: each runs in a process of its own, so that earlier runs do not affect it.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::Range;
use std::process::Command;
use std::sync::{Mutex, mpsc};
use std::thread;

use crate::faults::planted::Planted;
use crate::run::{self, Ran};

/// The seed to run, in the environment of the process that runs it.
const SEED: &str = "SIMULATION_SEED";
const SEEDS: &str = "SIMULATION_SEEDS";
const PLANTED: &str = "SIMULATION_PLANTED";
/// The test that runs a seed.
pub const TEST: &str = "every_seed_holds_every_invariant";
/// The start of the line in which a process reports the result of its seed.
const MARK: &str = "simulated:";

/// The seed in this process's environment, if any.
pub fn told_seed() -> Option<u64> {
    let seed = std::env::var(SEED).ok()?;
    Some(seed.parse().expect("SIMULATION_SEED is a number"))
}

/// The seeds to run, by default the first `otherwise`.
pub fn wanted_seeds(otherwise: u64) -> Range<u64> {
    let number = |name: &str, otherwise| {
        let wanted = std::env::var(name).ok();
        wanted.map_or(otherwise, |wanted| wanted.parse().expect("a number of seeds"))
    };
    let from = number("SIMULATION_FROM", 0);
    from..from + number(SEEDS, otherwise)
}

/// Runs one seed in this process, and prints the result.
///
/// # Panics
/// If an invariant does not hold.
pub fn run_here(seed: u64) {
    let planted = std::env::var(PLANTED).unwrap_or_default();
    let ran = run::run(seed, Planted::named(&planted));
    let Ran { trace, events, simulated, operations, acknowledged, unknown, .. } = &ran;
    let mut line = format!(
        "{MARK} seed={seed} trace={trace:016x} events={events} ms={} operations={operations} \
         acknowledged={acknowledged} unknown={unknown} entries={} terms={} given-up={}",
        simulated.as_millis(),
        ran.entries,
        ran.terms,
        ran.searches_given_up,
    );
    for (kind, count) in &ran.faults {
        line.push_str(&format!(" fault:{}={count}", kind.replace(' ', "-")));
    }
    println!("\n{line}");
    if let Some(violation) = ran.violation {
        panic!("seed {seed}, {}: {}", violation.invariant, violation.what);
    }
}

/// The result of one seed's process.
pub struct Told {
    pub seed: u64,
    pub passed: bool,
    /// The line after [`MARK`], as names and values.
    pub values: BTreeMap<String, String>,
    pub output: String,
}

/// Runs one seed in a process of its own.
pub fn run_apart(seed: u64, planted: &str) -> Told {
    let this = std::env::current_exe().expect("a test has a file");
    let mut child = Command::new(this);
    child.args(["--exact", TEST, "--nocapture", "--test-threads=1"]);
    child.env(SEED, seed.to_string()).env(PLANTED, planted);
    let ended = child.output().expect("this program starts again");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let output = text(&ended.stdout) + &text(&ended.stderr);
    let line = output.lines().find_map(|line| line.strip_prefix(MARK)).unwrap_or_default();
    let values = line.split_whitespace().filter_map(|part| part.split_once('='));
    let values = values.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    Told { seed, passed: ended.status.success(), values, output }
}

/// Runs each seed in a process of its own, and passes on the results as they come. Uses all cores if the number of
/// seeds is set. Otherwise other tests need them.
pub fn run_each(seeds: Range<u64>, on_told: impl FnMut(Told)) {
    let cores = std::env::var_os(SEEDS).and_then(|_| thread::available_parallelism().ok());
    let seeds = Mutex::new(seeds);
    let next = || seeds.lock().expect("no thread panics with the lock").next();
    let (results, told) = mpsc::channel();
    thread::scope(|scope| {
        for results in std::iter::repeat_n(results, cores.map_or(1, NonZero::get)) {
            scope.spawn(move || {
                while let Some(seed) = next() {
                    results.send(run_apart(seed, "")).expect("the results are read");
                }
            });
        }
        told.into_iter().for_each(on_told);
    });
}

impl Told {
    pub fn number(&self, name: &str) -> u64 {
        self.values.get(name).and_then(|value| value.parse().ok()).unwrap_or(0)
    }

    /// The violation, and how to reproduce it.
    pub fn failure(&self) -> String {
        let tail: Vec<&str> = self.output.lines().rev().take(40).collect();
        let tail: Vec<&str> = tail.into_iter().rev().collect();
        format!(
            "{}\nreplay with: {SEED}={} scripts/test.sh --test simulation {TEST} \
             (SIMULATION_TRACE=1 and --no-capture show every event)",
            tail.join("\n"),
            self.seed
        )
    }
}

/// The sums over the results of many seeds.
#[derive(Default)]
pub struct Sum {
    seeds: u64,
    values: BTreeMap<String, u64>,
}

impl Sum {
    pub fn add(&mut self, told: &Told) {
        self.seeds += 1;
        for name in told.values.keys().filter(|name| !["seed", "trace"].contains(&&***name)) {
            *self.values.entry(name.clone()).or_default() += told.number(name);
        }
    }

    /// The sums, as one line.
    pub fn line(&self, elapsed: std::time::Duration) -> String {
        let value = |name: &str| self.values.get(name).copied().unwrap_or(0);
        let faults = self
            .values
            .iter()
            .filter_map(|(name, count)| Some(format!("{} {count}", name.strip_prefix("fault:")?)));
        format!(
            "{} seeds in {:.1} s: {} s simulated, {} operations ({} acknowledged, {} unknown), \
             {} log entries, {} terms, {} searches given up; faults: {}",
            self.seeds,
            elapsed.as_secs_f64(),
            value("ms") / 1000,
            value("operations"),
            value("acknowledged"),
            value("unknown"),
            value("entries"),
            value("terms"),
            value("given-up"),
            faults.collect::<Vec<_>>().join(", "),
        )
    }
}
