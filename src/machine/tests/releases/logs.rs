//! Tests that the Raft logs of earlier releases still produce the same outcomes and the same state.

use std::fmt::Debug;
use std::mem::discriminant;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::generator::generate;
use super::{ADVICE, read_samples, write_sample};
use crate::tests::batches::{BatchDraft, Sender, TTL_MS, drafts};
use crate::tests::golden::{list_scripts, run_script};
use crate::tests::memory::Memory;
use crate::tests::server::Server;
use crate::tests::{oracle, retention};
use crate::*;

/// The batches that one test case applied, and the resulting state hash. Both are hex-encoded.
#[derive(Serialize, Deserialize)]
struct Log {
    script: String,
    batches: Vec<String>,
    /// The result of [`Replica::apply`] for each batch. SINCE_0_4: one sample of 0.3.0 has no checksums.
    #[serde(default)]
    checksums: Vec<u32>,
    state_hash: String,
}

struct Replica {
    machine: Machine,
    rows: Memory,
}

impl Replica {
    fn new() -> Self {
        let rows = Memory::default();
        Self { machine: Machine::load(&rows).unwrap(), rows }
    }

    /// Returns the batch's outcomes, and a checksum of them and of the registers, which include the state hash.
    fn apply(&mut self, batch: &Batch) -> (Vec<GroupOutcome>, u32) {
        let (outcomes, effects) = self.machine.apply(&self.rows, batch).unwrap();
        self.rows.apply(&effects);
        let result = codec::encode_versioned(1, &(&outcomes, &self.machine.registers));
        (outcomes, crc32fast::hash(&result))
    }
}

#[test]
fn raft_logs_of_earlier_releases_replay_to_the_same_outcomes_and_state_hashes() {
    let mut samples: Vec<_> = read_samples::<Vec<Log>>("raft-logs").collect();
    // SINCE_0_4: the samples with checksums come first, because they can name the batch that differs.
    samples.sort_by_key(|(_, logs)| logs[0].checksums.is_empty());
    for (path, logs) in samples {
        for Log { script, batches, checksums, state_hash } in logs {
            let mut replica = Replica::new();
            for (number, text) in batches.iter().enumerate() {
                let place = format!("batch {number} of {script} in {}", path.display());
                let bytes = hex::decode(text).unwrap();
                let batch = Batch::decode(&bytes, VERSION_MAX)
                    .unwrap_or_else(|error| panic!("cannot decode {place}: {error}. {ADVICE}"));
                // The version in the first byte is lower once no node is too old for the commands.
                let is_same = batch.encode()[1..] == bytes[1..];
                assert!(is_same, "the encoding of {place} has changed. {ADVICE}");
                let (outcomes, checksum) = replica.apply(&batch);
                assert!(
                    checksums.is_empty() || checksums[number] == checksum,
                    "the outcomes or writes of {place} have changed. {ADVICE}\n{batch:?}\n{outcomes:?}"
                );
            }
            let hash = hex::encode(replica.machine.hash());
            assert_eq!(hash, state_hash, "{script} in {path:?}. {ADVICE}");
        }
    }
}

/// Generates `count` named logs.
fn draw(
    name: &str,
    count: usize,
    logs: impl Strategy<Value = Vec<Batch>>,
) -> Vec<(String, Vec<Batch>)> {
    let mut runner = TestRunner::deterministic();
    let names = (0..count).map(|number| format!("{name} {number}"));
    names.map(|name| (name, logs.new_tree(&mut runner).unwrap().current())).collect()
}

fn send_drafts(drafts: Vec<BatchDraft>) -> Vec<Batch> {
    let mut replica = Replica::new();
    let mut sender = Sender::default();
    let batches = drafts.into_iter().map(|draft| {
        let batch = sender.batch(&draft, replica.machine.registers.sessions);
        sender.record_reservations(&replica.apply(&batch).0);
        batch
    });
    batches.collect()
}

/// Sends every operation. In the second round, each one finds what the others have created.
fn send_every_operation() -> Vec<Batch> {
    let mut server = Server::new(1000);
    for operation in [generate(), generate()].concat() {
        server.send(operation);
    }
    let entry = ArchivedEntry { index: 0, id: "a".to_owned(), at_ms: 1 };
    // The generated operation names a shard that does not exist.
    server.send(Operation::RedactArchived(1, vec![entry]));
    server.applied
}

/// Asserts that every variant of the enum `T` is among `values`.
fn assert_complete<T: DeserializeOwned + Debug>(values: &[T]) {
    let mut missing = generate::<T>();
    missing.retain(|wanted| values.iter().all(|value| discriminant(value) != discriminant(wanted)));
    assert!(missing.is_empty(), "add golden scripts that cover {missing:?}");
}

#[test]
#[ignore = "writes tests/data/formats"]
fn write_samples() {
    let scripts = list_scripts().into_iter();
    let mut cases: Vec<_> =
        scripts.map(|path| (path.display().to_string(), run_script(&path))).collect();
    // Leave out scripts that use a format version that no release has defined yet.
    let is_released = |batch: &Batch| Batch::decode(&batch.encode(), VERSION_MAX).is_ok();
    cases.retain(|(_, batches)| batches.iter().all(is_released));
    cases.push(("every operation".to_owned(), send_every_operation()));
    cases.push(("own retentions".to_owned(), retention::build_log()));
    cases.extend(draw("random batches", 8, drafts(2 * TTL_MS).prop_map(send_drafts)));
    cases.extend(draw("limit scenario", 25, oracle::logs()));
    cases.extend(draw("billing scenario", 80, oracle::billing::logs(false)));
    cases.extend(draw("itemized billing scenario", 20, oracle::billing::logs(true)));

    let groups = vec![Group::outside_session(vec![Command::Raise { version: VERSION_MAX }])];
    let raise = Batch { at_ms: SteadyMs::ZERO, random: [0; RANDOM_BYTES], groups };
    let mut logs = Vec::new();
    let mut commands = Vec::new();
    let mut outcomes = Vec::new();
    let mut unused_tables = Table::ALL.to_vec();
    for (script, mut batches) in cases {
        batches.insert(0, raise.clone());
        let mut replica = Replica::new();
        let mut checksums = Vec::new();
        for batch in &batches {
            let (results, checksum) = replica.apply(batch);
            checksums.push(checksum);
            for (group, result) in batch.groups.iter().zip(results) {
                let GroupOutcome::Done(done) = result else { continue };
                commands.extend_from_slice(&group.commands);
                // The outcome of a replayed operation occurs only inside another outcome.
                for outcome in done {
                    if let Outcome::Several(results) = &outcome {
                        outcomes.extend(results.iter().map(|result| result.outcome.clone()));
                    }
                    outcomes.push(outcome);
                }
            }
            unused_tables.retain(|table| replica.rows.table(*table).next().is_none());
        }
        let batches = batches.iter().map(|batch| hex::encode(batch.encode())).collect();
        let state_hash = hex::encode(replica.machine.hash());
        logs.push(Log { script, batches, checksums, state_hash });
    }
    assert_complete(&commands);
    assert_complete(&outcomes);
    assert!(unused_tables.is_empty(), "add golden scripts that write to {unused_tables:?}");
    write_sample(&format!("raft-logs-{VERSION_MAX}"), &logs);
}
