//! The log of every release gives the state that it gave then. See `tests/formats/README.md` at the repository's root.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "the samples are files")]

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};

use super::golden::run_scripts;
use super::memory::Memory;
use crate::{Batch, Machine};

const FILE: &str = "raft-logs.json.gz";

/// What one script has applied to an empty machine. Bytes are in hexadecimal digits.
#[derive(Serialize, Deserialize)]
struct Log {
    script: String,
    batches: Vec<String>,
    state_hash: String,
}

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats")
}

#[test]
fn the_logs_of_every_release_give_the_same_state_hashes() {
    let folders = fs::read_dir(releases()).unwrap().map(|entry| entry.unwrap().path());
    let mut replayed = 0;
    for folder in folders.filter(|path| path.is_dir()) {
        let file = GzDecoder::new(File::open(folder.join(FILE)).unwrap());
        let logs: Vec<Log> = serde_json::from_str(&std::io::read_to_string(file).unwrap()).unwrap();
        for Log { script, batches, state_hash } in logs {
            let mut rows = Memory::default();
            let mut machine = Machine::load(&rows).unwrap();
            for bytes in batches.iter().map(|batch| hex::decode(batch).unwrap()) {
                // A script may raise the version beyond that of any build.
                let batch = Batch::decode(&bytes, u8::MAX).unwrap();
                assert!(
                    batch.encode() == bytes,
                    "{folder:?} {script}: {batch:?} is encoded differently"
                );
                let (_, effects) = machine.apply(&rows, &batch).unwrap();
                rows.make(&effects);
                replayed += 1;
            }
            assert_eq!(hex::encode(machine.hash()), state_hash, "{folder:?} {script}");
        }
    }
    assert!(replayed > 0);
}

#[test]
#[ignore = "writes tests/formats"]
fn write_samples() {
    let logs = run_scripts().map(|(script, batches, machine)| Log {
        script,
        batches: batches.iter().map(|batch| hex::encode(batch.encode())).collect(),
        state_hash: hex::encode(machine.hash()),
    });
    let file = File::create_new(releases().join(env!("CARGO_PKG_VERSION")).join(FILE)).unwrap();
    let mut file = GzEncoder::new(file, Compression::best());
    serde_json::to_writer(&mut file, &logs.collect::<Vec<_>>()).unwrap();
    file.finish().unwrap();
}
