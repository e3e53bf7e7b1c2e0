//! Corrupts a node's files. Each store must either return data that was written to it, or report an error.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::mpsc;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tempfile::TempDir;

use tallykeep_machine::{Effects, Table, View, Write};
use tallykeep_storage::{
    Flushed, LogStorage, LogStore, Meta, Snapshots, StateOptions, StateStorage, StateStore,
};

use super::random_generators;

/// The number of corrupt data directories to test.
const DIRECTORIES: u64 = 60;
const ENTRIES: u64 = 24;
/// The log is purged up to and including this index.
const PURGED: u64 = 5;
const OPTIONS: StateOptions = StateOptions {
    block_cache_bytes: 1 << 20,
    write_buffer_bytes: 1 << 20,
    limiter_cache_bytes: 1 << 20,
};
const LOG_BYTES: u64 = 1 << 16;

/// The data directory of a stopped node.
static DATA: LazyLock<TempDir> = LazyLock::new(|| {
    let dir = TempDir::new().unwrap();
    let state = StateStore::open(&dir.path().join("state"), OPTIONS).unwrap();
    let log = LogStore::open(&dir.path().join("log"), state.flushed(), LOG_BYTES).unwrap();
    let snapshots = Snapshots::open(dir.path()).unwrap();
    for index in 0..ENTRIES {
        log.append(vec![(index, entry(index))], Box::new(|_| {})).unwrap();
        let writes = vec![put("count", index), put(&format!("row {index:02}"), index)];
        state
            .commit(
                Effects { writes, ..Effects::default() },
                index,
                index.to_be_bytes().to_vec(),
                None,
            )
            .unwrap();
        if index == PURGED {
            snapshots
                .build(|path| state.checkpoint(path).map(|_| b"of this test".to_vec()))
                .unwrap();
        }
    }
    log.put_meta(Meta::Vote, b"a vote").unwrap();
    state.flush().unwrap();
    log.purge_to(PURGED, b"purged").unwrap();
    sync_log(&log);
    log.close().unwrap();
    drop((log, state, snapshots));
    dir
});

fn entry(index: u64) -> Vec<u8> {
    format!("entry {index} ").repeat(20).into()
}

fn put(key: &str, value: u64) -> Write {
    Write::Put { table: Table::Cell, key: key.into(), value: value.to_be_bytes().to_vec() }
}

fn sync_log(log: &LogStore) {
    let (done, receiver) = mpsc::channel();
    log.sync(Box::new(move |result| done.send(result).expect("the test is waiting"))).unwrap();
    receiver.recv().expect("the sync thread is running").unwrap();
}

/// Lists all files in a directory, recursively.
fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(list_files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

/// Copies the data directory and corrupts one file in one to three places. Returns the copy and a
/// description of the damage.
fn corrupt_copy(random: &mut StdRng) -> (TempDir, String) {
    let dir = TempDir::new().unwrap();
    let source = DATA.path();
    for file in list_files(source) {
        let to = dir.path().join(file.strip_prefix(source).unwrap());
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::copy(&file, to).unwrap();
    }
    let files = list_files(dir.path());
    // RocksDB never reads its info log, so corrupting that file would test nothing.
    let candidates: Vec<_> = files
        .iter()
        .filter(|path| !path.ends_with("LOG") && path.metadata().unwrap().len() > 0)
        .collect();
    let file = candidates.choose(random).expect("a file");
    let mut bytes = fs::read(file).unwrap();
    // Most of a file may be preallocated zeros, so corrupt only the part that is in use.
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(bytes.len(), |last| last + 1);
    let mut offsets = String::new();
    for _ in 0..random.random_range(1..=3) {
        let at = random.random_range(0..used.min(bytes.len()).max(1));
        match random.random_range(0..3) {
            0 if at < bytes.len() => bytes[at] ^= 1 << random.random_range(0..8),
            1 if at < bytes.len() => bytes[at..].iter_mut().take(64).for_each(|byte| *byte = 0),
            _ => bytes.truncate(at),
        }
        offsets += &format!("{at} ");
    }
    fs::write(file, bytes).unwrap();
    let name = file.strip_prefix(dir.path()).unwrap().display().to_string();
    (dir, format!("{name} changed at {offsets}"))
}

/// Reads the whole Raft log. If the read succeeds, asserts that nothing was lost or altered.
fn read_log(dir: &Path, context: &str) -> io::Result<()> {
    let flushed = Flushed::default();
    flushed.advance_to(ENTRIES);
    let log = LogStore::open(&dir.join("log"), flushed, LOG_BYTES)?;
    let purged = log.last_purged_index();
    let entries = log.read(0..u64::MAX, usize::MAX)?;
    let vote = log.get_meta(Meta::Vote)?;
    let mark = log.get_meta(Meta::Purged)?;
    let expected: Vec<_> = (PURGED + 1..ENTRIES).map(|index| (index, entry(index))).collect();
    assert_eq!(purged, Some(PURGED), "{context}");
    assert_eq!(entries, expected, "{context}: entries were silently lost or altered");
    assert_eq!(vote.as_deref(), Some(&b"a vote"[..]), "{context}: the vote was lost");
    assert_eq!(mark.as_deref(), Some(&b"purged"[..]), "{context}");
    Ok(())
}

/// Reads the whole state. If the read succeeds, asserts that the rows match the applied index.
///
/// That index may be an earlier one, because a truncated `MANIFEST` is a valid description of an earlier state. Only the
/// node can detect that loss, by comparing the state with its log (`cluster/resilience/corruption.rs`).
fn read_state(dir: &Path, context: &str) -> io::Result<()> {
    let state = StateStore::open(&dir.join("state"), OPTIONS)?;
    let position = state.position();
    let mut expected = Vec::new();
    if let Some(index) = position.index {
        assert!(index < ENTRIES, "{context}: {index}");
        expected.push((b"count".to_vec(), index.to_be_bytes().to_vec()));
        expected.extend(
            (0..=index)
                .map(|row| (format!("row {row:02}").into_bytes(), row.to_be_bytes().to_vec())),
        );
    }
    let rows = state.scan(Table::Cell, &[], &[0xff], usize::MAX)?;
    assert_eq!(rows, expected, "{context}: the rows do not match the applied index");
    Ok(())
}

/// Opens the snapshot store. If that succeeds and a snapshot exists, checks the snapshot's metadata
/// and manifest.
fn read_snapshots(dir: &Path, context: &str) -> io::Result<()> {
    if let Some(snapshot) = Snapshots::open(dir)?.newest() {
        assert_eq!(snapshot.meta(), b"of this test", "{context}");
        snapshot.manifest().validate().expect("the manifest is valid");
    }
    Ok(())
}

#[test]
fn reading_corrupt_storage_files_never_returns_altered_data() {
    let (mut rejected, mut read) = (0, 0);
    for (number, mut random) in random_generators(DIRECTORIES).enumerate() {
        let (dir, context) = corrupt_copy(&mut random);
        let context = format!("directory {number}, {context}");
        for result in [
            read_log(dir.path(), &context),
            read_state(dir.path(), &context),
            read_snapshots(dir.path(), &context),
        ] {
            match result {
                Ok(()) => read += 1,
                Err(error) => {
                    assert!(!error.to_string().is_empty(), "{context}");
                    rejected += 1;
                }
            }
        }
    }
    // The test is meaningful only if some reads fail and others succeed.
    assert!(rejected > 0 && read > 0, "{rejected} rejected, {read} read");
}
