//! Runs a fuzz target on the inputs in its corpus, and on random mutations of those inputs.

use std::fmt::Write;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};

use super::mutation::mutate;
use super::random_generators;
use super::targets::{TARGETS, Verdict};

/// The number of mutations for each target. `tools/fuzz.sh` tries many more.
const MUTATIONS: u64 = 10_000;

/// Returns the names and contents of the inputs in a target's corpus, sorted by name.
pub fn read_inputs(target: &str) -> Vec<(String, Vec<u8>)> {
    let dir = directory(target);
    let entries = fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut inputs: Vec<_> = entries
        .map(|entry| {
            let entry = entry.unwrap();
            (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap())
        })
        .collect();
    inputs.sort();
    inputs
}

/// Returns the directory of a target's corpus.
pub fn directory(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target)
}

/// Runs a target over its corpus and over mutations of it.
///
/// # Panics
/// If an assertion of the target fails, or if the corpus lacks either accepted or rejected inputs: such a corpus would
/// prove nothing.
pub fn check_target(target: &str) {
    let (_, function) = TARGETS.into_iter().find(|(name, _)| *name == target).expect("a target");
    let inputs = read_inputs(target);
    let mut verdicts: Vec<Verdict> = Vec::new();
    for (name, input) in &inputs {
        verdicts.push(run(target, name, input, function));
    }
    for verdict in [Verdict::Accepted, Verdict::Rejected] {
        assert!(verdicts.contains(&verdict), "no input of fuzz/corpus/{target} is {verdict:?}");
    }
    let seeds: Vec<&[u8]> = inputs.iter().map(|(_, input)| &input[..]).collect();
    for (number, mut random) in random_generators(MUTATIONS).enumerate() {
        let input = mutate(&mut random, &seeds);
        run(target, &format!("mutation {number}"), &input, function);
    }
}

/// Runs a target. If it fails, saves the input and prints the path.
fn run(target: &str, name: &str, input: &[u8], function: fn(&[u8]) -> Verdict) -> Verdict {
    catch_unwind(AssertUnwindSafe(|| function(input))).unwrap_or_else(|panic| {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("bad-{target}"));
        fs::write(&path, input).unwrap();
        let digits = input.iter().take(512).fold(String::new(), |mut digits, byte| {
            write!(digits, "{byte:02x}").unwrap();
            digits
        });
        eprintln!("{target} fails for {name}, saved in {}: {digits}", path.display());
        resume_unwind(panic)
    })
}
