//! Reads the fuzz corpus, and runs a target over it and over its mutations.

use std::fmt::Write;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::mutation::mutate;
use super::targets::{TARGETS, Verdict};

/// Number of mutations for each target. They are the same in every run; `tools/fuzz.sh` tries more.
const MUTATIONS: u64 = 10_000;
/// The inputs in a target's corpus, sorted by name.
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
    let (_, body) = TARGETS.into_iter().find(|(name, _)| *name == target).expect("a target");
    let inputs = read_inputs(target);
    let mut verdicts: Vec<Verdict> = Vec::new();
    for (name, input) in &inputs {
        verdicts.push(run(target, name, input, body));
    }
    for verdict in [Verdict::Accepted, Verdict::Rejected] {
        assert!(verdicts.contains(&verdict), "no input of fuzz/corpus/{target} is {verdict:?}");
    }
    let seeds: Vec<&[u8]> = inputs.iter().map(|(_, input)| &input[..]).collect();
    for number in 0..MUTATIONS {
        // Each mutation has its own generator, so it can be reproduced without those before it.
        let input = mutate(&mut StdRng::seed_from_u64(number), &seeds);
        run(target, &format!("mutation {number}"), &input, body);
    }
}

/// Runs a target. If it fails, saves the input and prints the path.
fn run(target: &str, name: &str, input: &[u8], body: fn(&[u8]) -> Verdict) -> Verdict {
    catch_unwind(AssertUnwindSafe(|| body(input))).unwrap_or_else(|panic| {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("bad-{target}"));
        fs::write(&path, input).unwrap();
        let digits = input.iter().take(512).fold(String::new(), |mut digits, byte| {
            write!(digits, "{byte:02x}").unwrap();
            digits
        });
        eprintln!("{target} fails for {name}, kept in {}: {digits}", path.display());
        resume_unwind(panic)
    })
}
