//! Tests that replaying the Raft log of an earlier release produces the same state, so that old and new builds can run
//! in one cluster. See `tests/data/formats/README.md` at the repository's root.

#![allow(clippy::disallowed_types, reason = "the test reads files, but the machine does not")]

use std::fs::{self, File};
use std::io;
use std::path::Path;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};

use super::golden::{list_scripts, run_script};
use super::memory::Memory;
use crate::{Batch, Machine, VERSION_MAX};

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/formats");
const FILE: &str = "raft-logs.json.gz";

/// The batches that one golden script applied, and the resulting state hash. Both are hex-encoded.
#[derive(Serialize, Deserialize)]
struct Log {
    script: String,
    batches: Vec<String>,
    state_hash: String,
}

/// Applies encoded batches to an empty state machine, and returns its state hash.
fn replay(batches: &[String]) -> String {
    let mut rows = Memory::default();
    let mut machine = Machine::load(&rows).unwrap();
    for bytes in batches.iter().map(|batch| hex::decode(batch).unwrap()) {
        let batch = Batch::decode(&bytes, VERSION_MAX).unwrap();
        assert!(batch.encode() == bytes, "the encoding of {batch:?} has changed");
        let (_, effects) = machine.apply(&rows, &batch).unwrap();
        rows.apply(&effects);
    }
    hex::encode(machine.hash())
}

#[test]
fn raft_logs_of_earlier_releases_replay_to_the_same_state_hashes() {
    let paths = fs::read_dir(RELEASES).unwrap().map(|entry| entry.unwrap().path().join(FILE));
    let paths: Vec<_> = paths.filter(|path| path.exists()).collect();
    assert!(!paths.is_empty(), "no release has sample logs");
    for path in paths {
        let text = io::read_to_string(GzDecoder::new(File::open(&path).unwrap())).unwrap();
        for log in serde_json::from_str::<Vec<Log>>(&text).unwrap() {
            assert_eq!(replay(&log.batches), log.state_hash, "{} in {path:?}", log.script);
        }
    }
}

#[test]
#[ignore = "writes tests/data/formats"]
fn write_samples() {
    // Leave out scripts that use a format version that no release has defined yet.
    let is_released = |batch: &Batch| Batch::decode(&batch.encode(), VERSION_MAX).is_ok();
    let paths = list_scripts();
    let scripts = paths.iter().map(|path| (path.display().to_string(), run_script(path)));
    let scripts = scripts.filter(|(_, batches)| batches.iter().all(is_released));
    let logs = scripts.map(|(script, batches)| {
        let batches: Vec<_> = batches.iter().map(|batch| hex::encode(batch.encode())).collect();
        Log { script, state_hash: replay(&batches), batches }
    });
    let path = Path::new(RELEASES).join(env!("CARGO_PKG_VERSION")).join(FILE);
    let mut file = GzEncoder::new(File::create_new(path).unwrap(), Compression::best());
    serde_json::to_writer(&mut file, &logs.collect::<Vec<_>>()).unwrap();
    file.finish().unwrap();
}
