//! Tests of the Raft log store.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};

use tempfile::TempDir;

use super::super::files::copy_as_if_crashed;
use super::*;

fn everything_flushed() -> Flushed {
    let flushed = Flushed::default();
    flushed.advance_to(u64::MAX - 1);
    flushed
}

fn open(dir: &TempDir) -> LogStore {
    LogStore::open(dir.path(), everything_flushed(), 1 << 20).unwrap()
}

fn entry(index: u64) -> (u64, Vec<u8>) {
    (index, format!("entry {index}").into_bytes())
}

fn entries(range: Range<u64>) -> Vec<(u64, Vec<u8>)> {
    range.map(entry).collect()
}

fn sync_callback() -> (SyncCallback, Receiver<io::Result<()>>) {
    let (sender, receiver) = channel();
    // Ignore send errors, because the test may have ended by the time the log is closed.
    (Box::new(move |synced| drop(sender.send(synced))), receiver)
}

fn append(log: &LogStore, entries: Vec<(u64, Vec<u8>)>) -> io::Result<()> {
    let (done, synced) = sync_callback();
    log.append(entries, done)?;
    synced.recv().unwrap()
}

fn all(log: &LogStore) -> Vec<(u64, Vec<u8>)> {
    log.read(0..u64::MAX, usize::MAX).unwrap()
}

#[test]
fn salvage_does_not_load_the_entries_that_an_intact_state_includes() {
    use crate::{SalvageReader, StateOptions, StateStorage, StateStore};

    let dir = TempDir::new().unwrap();
    crate::prepare_data_dir(dir.path()).unwrap();
    let log = LogStore::open(&dir.path().join("log"), everything_flushed(), 1 << 20).unwrap();
    append(&log, entries(0..10)).unwrap();
    let options = StateOptions {
        block_cache_bytes: 1 << 20,
        write_buffer_bytes: 1 << 20,
        limiter_cache_bytes: 1 << 20,
    };
    let state = StateStore::open(&dir.path().join("state"), options).unwrap();
    state.commit(Default::default(), 6, Vec::new(), None).unwrap();
    drop((log, state));

    let reader = SalvageReader::open(dir.path(), &mut |loss| panic!("{loss}")).unwrap();
    assert_eq!(Vec::from_iter(reader.entries), entries(7..10));
}

#[test]
fn log_appends_truncations_and_purges_survive_a_restart() {
    let dir = TempDir::new().unwrap();
    let log = open(&dir);
    assert_eq!(log.last().unwrap(), None);
    assert_eq!(all(&log), []);
    append(&log, entries(0..10)).unwrap();
    assert_eq!(log.last().unwrap(), Some(entry(9)));
    log.truncate_from(7).unwrap();
    assert_eq!(log.last().unwrap(), Some(entry(6)));
    append(&log, vec![(7, b"another seven".to_vec())]).unwrap();
    log.purge_to(2, b"two").unwrap();
    assert!(
        append(&log, entries(9..10))
            .unwrap_err()
            .to_string()
            .contains("expected entry 8, got entry 9")
    );
    assert!(log.truncate_from(2).is_err());

    let mut expected = entries(3..7);
    expected.push((7, b"another seven".to_vec()));
    assert_eq!(all(&log), expected);
    drop(log);
    let log = open(&dir);
    assert_eq!(all(&log), expected);
    assert_eq!(log.read(0..5, usize::MAX).unwrap(), entries(3..5));
    assert_eq!(log.last_purged_index(), Some(2));
    assert_eq!(log.get_meta(Meta::Purged).unwrap(), Some(b"two".to_vec()));

    // Purge beyond the last entry, as happens when a snapshot that is ahead of the log is installed.
    log.purge_to(20, b"twenty").unwrap();
    log.purge_to(4, b"four").unwrap();
    assert_eq!((all(&log), log.last().unwrap(), log.bytes_since(0)), (vec![], None, 0));
    append(&log, entries(21..23)).unwrap();
    drop(log);
    let log = open(&dir);
    assert_eq!(all(&log), entries(21..23));
    assert_eq!(log.get_meta(Meta::Purged).unwrap(), Some(b"twenty".to_vec()));
}

#[test]
fn an_empty_log_accepts_any_first_index_and_can_be_truncated_to_empty() {
    let dir = TempDir::new().unwrap();
    let log = open(&dir);
    append(&log, entries(5..8)).unwrap();
    assert_eq!(all(&log), entries(5..8));
    log.truncate_from(0).unwrap();
    assert_eq!(log.last().unwrap(), None);
    append(&log, entries(1..3)).unwrap();
    drop(log);
    assert_eq!(all(&open(&dir)), entries(1..3));
}

#[test]
fn log_reads_stop_at_the_byte_limit_but_return_at_least_one_entry() {
    let dir = TempDir::new().unwrap();
    let log = open(&dir);
    append(&log, (1..=10).map(|index| (index, vec![0; 100])).collect()).unwrap();
    let count = |max_bytes| log.read(2..9, max_bytes).unwrap().len();
    assert_eq!((count(0), count(100), count(101), count(300), count(1 << 20)), (1, 1, 2, 3, 7));
}

#[test]
fn the_vote_and_commit_marker_survive_a_restart() {
    let dir = TempDir::new().unwrap();
    let log = open(&dir);
    assert_eq!(log.get_meta(Meta::Vote).unwrap(), None);
    let (done, synced) = sync_callback();
    log.put_meta_synced(Meta::Vote, b"for two", done).unwrap();
    synced.recv().unwrap().unwrap();
    log.put_meta(Meta::Committed, b"nine").unwrap();
    assert!(log.put_meta(Meta::Purged, b"no").is_err());
    log.close().unwrap();
    assert!(log.put_meta(Meta::Vote, b"late").unwrap_err().to_string().contains("closed"));
    drop(log);
    let log = open(&dir);
    assert_eq!(log.get_meta(Meta::Vote).unwrap(), Some(b"for two".to_vec()));
    assert_eq!(log.get_meta(Meta::Committed).unwrap(), Some(b"nine".to_vec()));
}

#[test]
fn an_append_is_readable_immediately_but_acknowledged_only_when_durable() {
    let dir = TempDir::new().unwrap();
    let (permit, permits) = channel::<()>();
    let log = LogStore::open_with_sync(dir.path(), everything_flushed(), 1 << 20, move |db| {
        // Block each sync until the test permits it. When the test ends and drops `permit`, `recv`
        // returns an error. Ignore that error, so that the final sync can run.
        let _ = permits.recv();
        sync_wal(db)
    })
    .unwrap();
    // Rebind `permit` so that it is dropped before `log`. Closing the log runs a final sync, which
    // would block forever while this sender exists.
    let permit = permit;
    let (first, first_synced) = sync_callback();
    log.append(entries(1..3), first).unwrap();
    assert_eq!(all(&log), entries(1..3));
    assert_eq!(all(&open(&copy_as_if_crashed(dir.path()))), [], "nothing is on disk yet");
    assert!(first_synced.try_recv().is_err());
    permit.send(()).unwrap();
    first_synced.recv().unwrap().unwrap();
    assert_eq!(all(&open(&copy_as_if_crashed(dir.path()))), entries(1..3));
}

#[test]
fn the_log_rejects_all_operations_after_a_failed_sync() {
    let dir = TempDir::new().unwrap();
    let failing = Arc::new(AtomicBool::new(false));
    let log = LogStore::open_with_sync(dir.path(), everything_flushed(), 1 << 20, {
        let failing = failing.clone();
        move |db| {
            if failing.load(Ordering::SeqCst) {
                return Err(io::Error::other("the disk is gone"));
            }
            sync_wal(db)
        }
    })
    .unwrap();
    append(&log, entries(1..2)).unwrap();
    failing.store(true, Ordering::SeqCst);
    append(&log, entries(2..3)).unwrap_err();
    failing.store(false, Ordering::SeqCst);
    for error in [
        append(&log, entries(3..4)),
        log.put_meta(Meta::Vote, b"vote"),
        log.truncate_from(1),
        log.purge_to(1, b"one"),
        log.read(1..2, 100).map(drop),
        log.close(),
    ] {
        let error = error.unwrap_err().to_string();
        assert!(error.contains("log failed: the disk is gone"), "{error}");
    }
}

#[test]
fn reading_a_corrupt_or_missing_raft_log_entry_fails_with_its_index() {
    let dir = TempDir::new().unwrap();
    let log = open(&dir);
    append(&log, entries(1..6)).unwrap();
    let raw = &log.log;
    // Overwrite entry 3 with the stored value of entry 2.
    let other = raw.db.get_cf(raw.entries_cf(), 2u64.to_be_bytes()).unwrap().unwrap();
    raw.db.put_cf(raw.entries_cf(), 3u64.to_be_bytes(), other).unwrap();
    assert_eq!(log.read(1..3, 1000).unwrap(), entries(1..3));
    let error = log.read(1..6, 1000).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert!(error.to_string().contains("checksum mismatch in entry 3"), "{error}");
    raw.db.delete_cf(raw.entries_cf(), 4u64.to_be_bytes()).unwrap();
    let error = log.read(4..6, 1000).unwrap_err();
    assert!(error.to_string().contains("entry 4 is missing"), "{error}");

    log.purge_to(3, b"three").unwrap();
    drop(log);
    let error = LogStore::open(dir.path(), Flushed::default(), 1 << 20).err().unwrap();
    assert!(error.to_string().contains("entry 4 is missing"), "{error}");
}

/// Edits the newest write-ahead log file in `dir`. Finds the entry that is filled with `byte`, and
/// calls `change` with the file's bytes and an offset inside that entry.
fn modify_newest_wal(dir: &TempDir, byte: u8, change: impl FnOnce(&mut Vec<u8>, usize)) {
    let names = files::list_names(dir.path()).unwrap();
    let newest = names.into_iter().rfind(|name| name.ends_with(".log")).unwrap();
    let path = dir.path().join(newest);
    let mut bytes = std::fs::read(&path).unwrap();
    let offset = bytes.windows(1000).rposition(|bytes| bytes == [byte; 1000]).unwrap();
    change(&mut bytes, offset);
    std::fs::write(&path, bytes).unwrap();
}

#[test]
fn a_torn_log_tail_is_discarded_and_synced_entries_are_kept() {
    let dir = TempDir::new().unwrap();
    let last = Arc::new(AtomicBool::new(false));
    let log = LogStore::open_with_sync(dir.path(), everything_flushed(), 1 << 20, {
        let last = last.clone();
        move |db| {
            sync_wal(db)?;
            // If `last` is set, simulate a power failure after the write reaches the file but
            // before it is acknowledged.
            if last.load(Ordering::SeqCst) { Err(io::Error::other("no power")) } else { Ok(()) }
        }
    })
    .unwrap();
    append(&log, entries(1..4)).unwrap();
    last.store(true, Ordering::SeqCst);
    // Fill the entry with a distinctive byte, so that `modify_newest_wal` can locate it in the
    // file.
    append(&log, vec![(4, vec![4; 5000])]).unwrap_err();
    let torn = copy_as_if_crashed(dir.path());
    modify_newest_wal(&torn, 4, |bytes, offset| bytes.truncate(offset));
    assert_eq!(all(&open(&torn)), entries(1..4));
}

#[test]
fn corrupt_synced_records_are_not_mistaken_for_a_torn_write() {
    let dir = TempDir::new().unwrap();
    let log = open(&dir);
    append(&log, entries(1..4)).unwrap();
    append(&log, vec![(4, vec![4; 5000])]).unwrap();
    append(&log, entries(5..7)).unwrap();
    let changes: [fn(&mut Vec<u8>, usize); 2] =
        [|bytes, offset| bytes[offset] ^= 1, |bytes, offset| bytes.truncate(offset)];
    for change in changes {
        let corrupt = copy_as_if_crashed(dir.path());
        modify_newest_wal(&corrupt, 4, change);
        let error = LogStore::open(corrupt.path(), everything_flushed(), 1 << 20).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        let message = error.to_string();
        assert!(message.contains("corrupt from entry 4 on"), "{message}");
        assert!(message.contains(&corrupt.path().display().to_string()), "{message}");
    }
    assert_eq!(open(&copy_as_if_crashed(dir.path())).last().unwrap(), Some(entry(6)));
}

#[test]
fn log_entries_cannot_be_purged_until_the_state_is_flushed() {
    let dir = TempDir::new().unwrap();
    let flushed = Flushed::default();
    let log = LogStore::open(dir.path(), flushed.clone(), 1 << 20).unwrap();
    append(&log, entries(1..10)).unwrap();
    assert_eq!(log.purge_to(5, b"five").unwrap_err().kind(), io::ErrorKind::InvalidInput);
    flushed.advance_to(5);
    log.purge_to(5, b"five").unwrap();
    log.purge_to(6, b"six").unwrap_err();
    assert_eq!(all(&log), entries(6..10));
}

#[test]
fn purging_the_raft_log_reduces_its_disk_usage_across_restarts() {
    let dir = TempDir::new().unwrap();
    // Use small memtables, so that the log is flushed, compacted and recycled many times.
    let open =
        || LogStore::open_with_sync(dir.path(), everything_flushed(), 64 << 10, sync_wal).unwrap();
    let log = open();
    let long = |index: u64| (index, [&index.to_be_bytes()[..], &[7; 10_000]].concat());
    for start in (1..=1000).step_by(10) {
        append(&log, (start..start + 10).map(long).collect()).unwrap();
    }
    let bytes = log.bytes_since(0);
    assert_eq!(bytes, 1000 * 10_012);
    drop(log);

    let log = open();
    assert!(log.bytes_since(0).abs_diff(bytes) < bytes / 10, "{} of {bytes}", log.bytes_since(0));
    assert_eq!(all(&log), (1..=1000).map(long).collect::<Vec<_>>());
    log.purge_to(989, b"nearly all").unwrap();
    assert!(log.bytes_since(0) < bytes / 50);
    // Close the log, because closing waits until the purged files are deleted.
    drop(log);
    let log = open();
    assert_eq!(all(&log), (990..=1000).map(long).collect::<Vec<_>>());
    drop(log);
    let tables =
        files::list_names(dir.path()).unwrap().into_iter().filter(|name| name.ends_with("sst"));
    let left: u64 = tables.map(|name| dir.path().join(name).metadata().unwrap().len()).sum();
    assert!(left < bytes / 4, "{left} of {bytes} bytes are left");
}

#[test]
#[cfg(unix)]
fn log_files_have_no_unused_preallocated_blocks() {
    use std::os::unix::fs::MetadataExt;
    let dir = TempDir::new().unwrap();
    let log = open(&dir);
    append(&log, entries(1..10)).unwrap();
    for name in files::list_names(dir.path()).unwrap() {
        let file = dir.path().join(&name).metadata().unwrap();
        let allocated = file.blocks() * 512;
        let bytes = file.len();
        // Allow 64 KiB of slack, because some file systems also count indirect blocks.
        assert!(allocated <= bytes + (64 << 10), "{name} has {bytes} bytes and takes {allocated}");
    }
}

#[test]
fn dropping_the_last_log_handle_on_the_sync_thread_does_not_deadlock() {
    let dir = TempDir::new().unwrap();
    let (running, ended) = channel::<()>();
    let log = LogStore::open_with_sync(dir.path(), everything_flushed(), 1 << 20, move |db| {
        let _held = &running;
        sync_wal(db)
    })
    .unwrap();
    let (dropped, other_dropped) = channel();
    let held = log.clone();
    log.append(
        entries(1..2),
        Box::new(move |synced| {
            other_dropped.recv().expect("the other handle is dropped before");
            synced.unwrap();
            drop(held);
        }),
    )
    .unwrap();
    // Start a purge just before closing the log. The sync thread must still be able to queue the
    // purge's background job.
    log.purge_to(0, b"zero").unwrap();
    drop(log);
    dropped.send(()).unwrap();
    // Wait until the sync thread has exited and RocksDB is closed.
    ended.recv().unwrap_err();
    assert_eq!(all(&open(&dir)), entries(1..2));
}

#[test]
fn appends_reuse_preallocated_write_ahead_log_files() {
    let dir = TempDir::new().unwrap();
    let bytes = 256 * 1024;
    let log = LogStore::open(dir.path(), everything_flushed(), bytes).unwrap();
    let lengths = || -> Vec<u64> {
        let names = files::list_names(dir.path()).unwrap();
        let logs = names.iter().filter(|name| name.ends_with(".log"));
        logs.map(|name| dir.path().join(name).metadata().unwrap().len()).collect()
    };
    let before = lengths();
    assert_eq!(before.len(), wal::RECYCLED);
    assert!(before.iter().all(|length| *length > bytes), "{before:?}");
    append(&log, vec![(1, vec![1; 256 * 1024])]).unwrap();
    assert_eq!(lengths(), before);
}

#[test]
fn entries_purged_before_a_flush_are_not_written_to_table_files() {
    let dir = TempDir::new().unwrap();
    let bytes = 256 * 1024;
    let log = LogStore::open(dir.path(), everything_flushed(), bytes).unwrap();
    let long = |index| (index, vec![7; 1024]);
    append(&log, (1..257).map(long).collect()).unwrap();
    log.purge_to(250, b"mark").unwrap();
    // Close the log, because closing waits until the space of the purged entries is freed.
    drop(log);
    let tables =
        files::list_names(dir.path()).unwrap().into_iter().filter(|name| name.ends_with("sst"));
    let written: u64 = tables.map(|name| dir.path().join(name).metadata().unwrap().len()).sum();
    assert!(written < bytes / 4, "{written} bytes of tables");
    assert_eq!(all(&open(&dir)), (251..257).map(long).collect::<Vec<_>>());
}

#[test]
fn erasing_purged_entries_removes_their_bytes_from_every_file() {
    let dir = TempDir::new().unwrap();
    let log = LogStore::open(dir.path(), everything_flushed(), 1 << 20).unwrap();
    let secret = |index: u64| (index, [&[b'x'; 10_000][..], b"a secret"].concat());
    for start in (1..=400).step_by(10) {
        append(&log, (start..start + 10).map(secret).collect()).unwrap();
        if start == 201 {
            log.purge_to(100, b"").unwrap();
        }
    }
    assert!(files::any_file_contains(dir.path(), b"a secret"));
    log.purge_to(400, b"").unwrap();
    append(&log, vec![(401, b"a later entry".to_vec())]).unwrap();
    log.erase_purged().unwrap();
    assert!(!files::any_file_contains(dir.path(), b"a secret"));
    drop(log);
    assert_eq!(all(&open(&dir)), [(401, b"a later entry".to_vec())]);
}
