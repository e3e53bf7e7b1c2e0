//! Tests of the state store, including its snapshots and checkpoints.

use std::collections::BTreeMap;
use std::fs;
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, getpid, getpriority_process, setpriority_process};
use tempfile::TempDir;

use tallykeep_primitives::corruption::Corruption;

use super::super::checkpoint::{create_manifest, verify};
use super::*;
use crate::bounds::{OPEN_ENTRIES_MAX, WRITE_BACK_CELLS};

const OPTIONS: StateOptions = StateOptions {
    block_cache_bytes: 16 << 20,
    write_buffer_bytes: 8 << 20,
    limiter_cache_bytes: 1 << 20,
};

fn open(dir: &Path) -> StateStore {
    open_with(dir, OPTIONS)
}

/// Opens a state that uses its write-back caches from the first commit on.
fn open_with(dir: &Path, options: StateOptions) -> StateStore {
    let state = StateStore::open(dir, options).unwrap();
    let shared = state.shared();
    shared.read().db().disable_own_flushes(&shared.memory, &shared.is_closing).unwrap();
    state
}

fn put(table: Table, key: &str, value: &str) -> Write {
    Write::Put { table, key: key.into(), value: value.into() }
}

fn effects(writes: impl IntoIterator<Item = Write>) -> Effects {
    Effects { writes: writes.into_iter().collect(), ..Effects::default() }
}

/// Commits a Raft log entry that writes `index` into two tables.
fn commit(state: &StateStore, index: u64) {
    let value = index.to_string();
    let writes =
        [put(Table::Cell, "count", &value), put(Table::Entry, &format!("{index:04}"), "e")];
    let mark = format!("entry {index}");
    state.commit(effects(writes), index, mark.into_bytes(), None).unwrap();
}

/// Asserts that the `Cell` and `Entry` tables contain exactly what [`commit`] wrote up to
/// `position.index`. Returns that index.
fn assert_consistent(state: &impl View, position: &StatePosition) -> Option<u64> {
    let count = state.get(Table::Cell, b"count").unwrap();
    let entries = state.scan(Table::Entry, b"", b"9999", usize::MAX).unwrap();
    let index = position.index;
    assert_eq!(count.map(|count| String::from_utf8(count).unwrap().parse().unwrap()), index);
    assert_eq!(entries.len() as u64, index.unwrap_or(0));
    assert_eq!(position.applied, index.map(|index| format!("entry {index}").into_bytes()));
    index
}

fn content_hash(state: &StateStore) -> [u8; 32] {
    state.snapshot().unwrap().content_hash(&|| true).unwrap()
}

fn keys(rows: Vec<Row>) -> Vec<String> {
    rows.into_iter().map(|(key, _)| String::from_utf8(key).unwrap()).collect()
}

/// Copies the files that a node would find after a crash. First waits until RocksDB is idle, so
/// that the files do not change during the copy.
fn copy_after_crash(state: &StateStore, dir: &Path) -> TempDir {
    while state.shared().is_flushing.load(Ordering::Acquire) {
        std::thread::yield_now();
    }
    let idle = rocksdb::WaitForCompactOptions::default();
    state.shared().read().db().db().wait_for_compact(&idle).unwrap();
    files::copy_as_if_crashed(dir)
}

#[test]
fn inserted_entries_are_read_alike_from_memory_from_rocksdb_and_after_a_crash() {
    fn assert_rows(view: &dyn View, expected: &BTreeMap<Vec<u8>, Vec<u8>>) {
        let all = Vec::from_iter(expected.clone());
        assert_eq!(view.scan(Table::Entry, &[], &[0xFF], usize::MAX).unwrap(), all);
        assert_eq!(view.scan(Table::Entry, &all[3].0, &[0xFF], 5).unwrap(), all[3..8]);
        for (key, value) in all.into_iter().step_by(50) {
            assert_eq!(view.get(Table::Entry, &key).unwrap(), Some(value));
        }
    }

    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let table = Table::Entry;
    let mut expected = BTreeMap::new();
    let mut earlier: Option<(Box<dyn Snapshot>, _)> = None;
    // More rows remain than fit into memory. Each round also changes the rows of the round before.
    for round in 1..=12 {
        let shard = round + 1;
        let mut writes = Vec::new();
        // This comes late, because it starts a compaction, for which all rows are written back.
        if round > 9 {
            let (from, to) = (keys::entry(shard - 1, 100), keys::entry(shard - 1, 150));
            expected.retain(|key, _| !(&from..&to).contains(&key));
            writes.push(Write::DeleteRange { table, from, to });
        }
        for sequence in 0..OPEN_ENTRIES_MAX as u64 / 3 {
            let (key, value) = (keys::entry(shard, sequence), b"new".to_vec());
            expected.insert(key.clone(), value.clone());
            writes.push(Write::Insert { table, key, value });
            let (key, value) = (keys::entry(shard - 1, sequence), b"changed".to_vec());
            if sequence % 7 == 0 {
                expected.insert(key.clone(), value.clone());
                writes.push(Write::Put { table, key, value });
            } else if sequence % 7 == 1 {
                expected.remove(&key);
                writes.push(Write::Delete { table, key });
            }
        }
        state.commit(effects(writes), round, Vec::new(), None).unwrap();

        let snapshot = state.snapshot_without_cells();
        assert_rows(&state, &expected);
        assert_rows(&*snapshot, &expected);
        let last = Vec::from_iter(expected.clone().into_iter().rev().take(900));
        assert_eq!(snapshot.scan_back(table, &[], &[0xFF], 900).unwrap(), last);
        if let Some((snapshot, expected)) = earlier.replace((snapshot, expected.clone())) {
            assert_rows(&*snapshot, &expected);
        }
        if round == 6 {
            let newest = keys::entry(shard, OPEN_ENTRIES_MAX as u64 / 3 - 1);
            let is_stored =
                || state.shared().read().db().get_latest(table, &newest).unwrap().is_some();
            assert!(!is_stored());
            state.flush().unwrap();
            assert!(is_stored());
            let copy = copy_after_crash(&state, dir.path());
            assert_rows(&open(copy.path()), &expected);
        }
    }
}

/// Peers compare a node's audit logs with their own once it has reached a position. They would report a log as altered
/// if the position included an entry whose rows are missing.
#[test]
fn a_failed_commit_does_not_advance_the_position() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    commit(&state, 1);
    let unsupported = Write::DeleteRange { table: Table::Cell, from: vec![0], to: vec![1] };
    let writes = [put(Table::Entry, "0002", "e"), unsupported];
    state.commit(effects(writes), 2, b"entry 2".into(), None).unwrap_err();
    assert_eq!(assert_consistent(&state, &state.position()), Some(1));
}

/// The SST file is already corrupt when the first snapshot is built. The store can detect the
/// corruption only if it kept the checksum from when the file was written.
#[test]
fn a_table_file_corrupted_before_a_snapshot_is_rejected_by_sender_and_receiver() {
    use crate::VerifyingReader;

    let source_dir = TempDir::new().unwrap();
    let target_dir = TempDir::new().unwrap();
    let state = open(&source_dir.path().join("state"));
    let value = (0..100_000u32).flat_map(u32::to_le_bytes).collect();
    let writes = vec![Write::Put { table: Table::Entry, key: vec![1], value }];
    state.commit(Effects { writes, ..Effects::default() }, 1, Vec::new(), None).unwrap();
    state.flush().unwrap();
    let TableFiles { dir, files } = state.table_files().unwrap();
    let table = files.iter().max_by_key(|table| table.bytes).unwrap();
    let read = |dir: &Path| {
        io::copy(
            &mut VerifyingReader::open(dir, table, state.corruption_monitor())?,
            &mut io::sink(),
        )
    };
    assert_eq!(read(&dir).unwrap(), table.bytes);
    let mut bytes = fs::read(dir.join(&table.name)).unwrap();
    bytes[1000] ^= 1;
    fs::write(dir.join(&table.name), &bytes).unwrap();

    let snapshots = Snapshots::open(source_dir.path()).unwrap();
    let sent = snapshots.build(|path| state.checkpoint(path).map(|_| Vec::new())).unwrap();
    assert_eq!(sent.manifest().file(&table.name), Some(table));
    assert_eq!(state.corruption_monitor().fault(), None);
    read(sent.path()).unwrap_err();
    assert!(state.corruption_monitor().fault().unwrap().detail().contains("checksum mismatch"));

    // The receiver must reject the corrupt file, even if the sender supplies a checksum that
    // matches the corrupt bytes.
    for crc32c in [table.crc32c, files::size_and_crc(&dir.join(&table.name)).unwrap().1] {
        let snapshots = Snapshots::open(target_dir.path()).unwrap();
        let mut incoming = snapshots.receive(sent.manifest().clone()).unwrap();
        for file in &sent.manifest().files {
            incoming
                .write(&file.name, 0, &fs::read(sent.path().join(&file.name)).unwrap())
                .unwrap();
        }
        incoming.set_checksum(&table.name, crc32c);
        let error = incoming.finish().unwrap_err();
        assert!(error.to_string().contains(&table.name), "{error}");
        assert!(snapshots.newest().is_none());
    }
}

#[test]
fn manifest_does_not_grow_with_the_number_of_flushes() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let instance = state_dir(dir.path(), 1);
    let read_current = || fs::read_to_string(instance.join("CURRENT")).unwrap();
    let first = read_current();
    let mut index = 0;
    while read_current() == first {
        let bytes = fs::metadata(instance.join(first.trim_end())).map_or(0, |file| file.len());
        assert!(bytes < 1 << 20, "the MANIFEST has {bytes} bytes after {index} flushes");
        index += 1;
        commit(&state, index);
        state.flush().unwrap();
    }
    drop(state);
    assert_eq!(open(dir.path()).position().index, Some(index));
}

#[test]
fn a_flipped_bit_in_a_manifest_record_type_is_reported_as_corruption() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    commit(&state, 1);
    drop(state);
    let instance = state_dir(dir.path(), 1);
    let name = fs::read_to_string(instance.join("CURRENT")).unwrap();
    let path = instance.join(name.trim_end());
    let intact = fs::read(&path).unwrap();
    // Find the type byte of the second record in RocksDB's MANIFEST file. Each record has a 7-byte
    // header: checksum (4 bytes), length (2) and type (1).
    let at = 7 + usize::from(u16::from_le_bytes([intact[4], intact[5]])) + 6;
    for bit in 0..8 {
        let mut bytes = intact.clone();
        bytes[at] ^= 1 << bit;
        fs::write(&path, bytes).unwrap();
        let inspected = crate::rocks::inspect(&instance, |_| Ok(()));
        for opened in [inspected, StateStore::open(dir.path(), OPTIONS).map(drop)] {
            let error = opened.unwrap_err();
            assert!(Corruption::from_io(&error).is_some(), "bit {bit}: {error}");
        }
    }
}

#[test]
fn unflushed_state_is_lost_in_a_crash_but_survives_a_clean_close() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    assert_eq!(state.position(), StatePosition::default());
    assert_eq!(
        assert_consistent(
            &open(copy_after_crash(&state, dir.path()).path()),
            &StatePosition::default()
        ),
        None
    );
    (1..=5).for_each(|index| commit(&state, index));
    state.commit(effects([]), 5, b"entry 5".to_vec(), Some(b"three nodes".to_vec())).unwrap();
    assert!(!state.flushed().includes_index(1));
    state.flush().unwrap();
    assert!(state.flushed().includes_index(5) && !state.flushed().includes_index(6));
    (6..=9).for_each(|index| commit(&state, index));
    assert_eq!(assert_consistent(&state, &state.position()), Some(9));

    let copy = copy_after_crash(&state, dir.path());
    let after = open(copy.path());
    assert_eq!(assert_consistent(&after, &after.position()), Some(5));
    assert_eq!(after.position().membership, Some(b"three nodes".to_vec()));
    assert!(after.flushed().includes_index(5) && !after.flushed().includes_index(6));

    drop(state);
    let state = open(dir.path());
    assert_eq!(assert_consistent(&state, &state.position()), Some(9));
}

#[test]
fn opening_the_state_store_fails_if_the_pointer_to_its_active_directory_is_corrupt() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    commit(&state, 1);
    drop(state);
    let name = dir.path().join(CURRENT);
    for corrupt in ["", "3\n", "11\n", "q\n", "1"] {
        fs::write(&name, corrupt).unwrap();
        match StateStore::open(dir.path(), OPTIONS) {
            // Only "1" is accepted: it names the right directory and merely lacks the newline.
            Ok(state) => assert_eq!((corrupt, state.position().index), ("1", Some(1))),
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}"),
        }
    }
    // If `CURRENT_STATE` names a missing directory while another state directory exists, opening
    // must not create an empty state.
    fs::rename(state_dir(dir.path(), 1), state_dir(dir.path(), 3)).unwrap();
    fs::write(&name, "1\n").unwrap();
    assert!(StateStore::open(dir.path(), OPTIONS).is_err());
    fs::write(&name, "3\n").unwrap();
    let state = open(dir.path());
    assert_eq!(assert_consistent(&state, &state.position()), Some(1));
}

#[test]
fn an_automatic_flush_persists_all_tables_up_to_the_same_log_index() {
    let dir = TempDir::new().unwrap();
    let options = StateOptions { write_buffer_bytes: 1 << 20, ..OPTIONS };
    let state = open_with(dir.path(), options);
    let long = "long ".repeat(2000);
    for index in 1..=500 {
        let count = index.to_string();
        let row = format!("{index:04}");
        let writes = [put(Table::Cell, "count", &count), put(Table::Entry, &row, &long)];
        let mark = format!("entry {index}");
        state.commit(effects(writes), index, mark.into_bytes(), None).unwrap();
    }
    let copy = copy_after_crash(&state, dir.path());
    let after = open(copy.path());
    let index = assert_consistent(&after, &after.position());
    assert!(index.is_some(), "nothing was flushed");
}

#[test]
fn overfull_memtables_are_flushed_atomically() {
    // Overfill the memtables by writing long keys and large entries to a small write buffer.
    let dir = TempDir::new().unwrap();
    let options = StateOptions { write_buffer_bytes: 1 << 20, ..OPTIONS };
    let state = open_with(dir.path(), options);
    let name = |cell: u64| format!("{cell:0256}");
    let body = "e".repeat(64 * 1024);
    let per_entry = 1000;
    for index in 1..=60 {
        let cells = (0..per_entry).map(|cell| index % 2 * 30_000 + index * 500 + cell);
        let writes = cells.map(|cell| put(Table::Cell, &name(cell), &index.to_string()));
        let entry = put(Table::Entry, &format!("{index:04}"), &body);
        let writes = writes.chain([entry, put(Table::Register, "newest", &index.to_string())]);
        state.commit(effects(writes), index, index.to_be_bytes().to_vec(), None).unwrap();
        if index % 10 > 0 {
            continue;
        }
        let after = StateStore::open(copy_after_crash(&state, dir.path()).path(), options).unwrap();
        let last = after.position().index.unwrap_or(0);
        let newest = (last > 0).then(|| last.to_string().into_bytes());
        assert_eq!(after.get(Table::Register, b"newest").unwrap(), newest);
        assert_eq!(after.scan(Table::Entry, b"", b"9", 999).unwrap().len() as u64, last);
        let mut expected = std::collections::BTreeMap::new();
        for index in 1..=last {
            let cells = (0..per_entry).map(|cell| index % 2 * 30_000 + index * 500 + cell);
            expected.extend(cells.map(|cell| (name(cell), index.to_string())));
        }
        let rows = after.scan(Table::Cell, b"", b"9", usize::MAX).unwrap();
        assert_eq!(rows.len(), expected.len(), "after entry {last}");
        for (key, value) in rows {
            let key = String::from_utf8(key).unwrap();
            assert_eq!(expected[&key].as_bytes(), value, "cell {key} after entry {last}");
        }
    }
}

#[test]
fn opening_the_state_store_fails_if_its_last_flush_missed_dirty_cached_rows() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    commit(&state, 1);
    state.flush().unwrap();
    commit(&state, 2);
    // Flush without writing back the cached rows, as RocksDB might do by itself.
    state.shared().read().db().flush().unwrap();
    let copy = copy_after_crash(&state, dir.path());
    let error = StateStore::open(copy.path(), OPTIONS).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert!(error.to_string().contains("the state is incomplete"), "{error}");
    // A regular flush also writes the cached rows, so the store can be opened again.
    state.flush().unwrap();
    let after = open(copy_after_crash(&state, dir.path()).path());
    assert_eq!(assert_consistent(&after, &after.position()), Some(2));
}

#[test]
fn small_writes_to_every_table_do_not_trigger_a_flush() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let kilobyte = "k".repeat(1000);
    for index in 1..=20 {
        let rows = Table::ALL.map(|table| put(table, &index.to_string(), &kilobyte));
        state.commit(effects(rows), index, b"".to_vec(), None).unwrap();
    }
    let after = open(copy_after_crash(&state, dir.path()).path());
    assert_eq!(after.position().index, None, "flushed after 180 of 8192 kilobytes");
}

#[test]
fn forward_and_reverse_scans_return_the_keys_in_range_in_order_up_to_the_limit() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let rows = ["b", "d", "a", "c", "e"].map(|key| put(Table::Index, key, ""));
    state.commit(effects(rows), 1, b"".to_vec(), None).unwrap();
    state.flush().unwrap();
    state
        .commit(
            effects([
                Write::DeleteRange { table: Table::Index, from: b"a".into(), to: b"b".into() },
                put(Table::Index, "bb", ""),
                Write::Delete { table: Table::Index, key: b"d".into() },
                put(Table::Object, "c", "another table"),
            ]),
            2,
            Vec::new(),
            None,
        )
        .unwrap();
    let snapshot = state.snapshot().unwrap();
    let scan_forward = |from: &str, to: &str, limit| {
        let rows = snapshot.scan(Table::Index, from.as_bytes(), to.as_bytes(), limit).unwrap();
        let latest = state.scan(Table::Index, from.as_bytes(), to.as_bytes(), limit).unwrap();
        assert_eq!(rows, latest);
        keys(rows)
    };
    let scan_backward = |from: &str, to: &str, limit| {
        keys(snapshot.scan_back(Table::Index, from.as_bytes(), to.as_bytes(), limit).unwrap())
    };
    assert_eq!(scan_forward("", "z", 10), ["b", "bb", "c", "e"]);
    assert_eq!(scan_backward("", "z", 10), ["e", "c", "bb", "b"]);
    assert_eq!(scan_forward("b", "e", 2), ["b", "bb"]);
    assert_eq!(scan_backward("b", "e", 2), ["c", "bb"]);
    assert_eq!(scan_forward("bb", "bb", 9), [""; 0]);
    assert_eq!(scan_backward("e", "b", 9), [""; 0]);
    assert_eq!(scan_forward("", "z", 0), [""; 0]);
    assert_eq!(state.get(Table::Index, b"d").unwrap(), None);
    assert_eq!(state.get(Table::Object, b"c").unwrap(), Some(b"another table".to_vec()));
}

#[test]
fn a_snapshot_is_unaffected_by_later_writes_and_compaction() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    (1..=3).for_each(|index| commit(&state, index));
    let snapshot = state.snapshot().unwrap();
    let hash = snapshot.content_hash(&|| true).unwrap();
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            for _ in 0..50 {
                let position = snapshot.position().unwrap();
                assert_eq!(assert_consistent(&snapshot, &position), Some(3));
            }
        });
        (4..=50).for_each(|index| commit(&state, index));
        reader.join().unwrap();
    });
    // Deleting the rows and compacting their table must not change the snapshot either.
    let all = Write::DeleteRange { table: Table::Entry, from: b"0".into(), to: b"9".into() };
    state.commit(effects([all]), 51, b"".to_vec(), None).unwrap();
    state.shared().read().db().compact(Table::Entry, b"0", b"9");
    assert_eq!(state.scan(Table::Entry, b"", b"9", 9).unwrap(), []);
    assert_eq!(assert_consistent(&snapshot, &snapshot.position().unwrap()), Some(3));
    assert_eq!(snapshot.content_hash(&|| true).unwrap(), hash);
    assert_ne!(content_hash(&state), hash);
    drop(state);
    assert_eq!(snapshot.content_hash(&|| true).unwrap(), hash);
}

#[test]
fn deleted_shards_free_their_disk_space() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let mut random = 1u64;
    let mut row = |key: u64| {
        // Pseudo-random values prevent compression.
        let value: Vec<u8> = (0..125)
            .flat_map(|_| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (random ^ (random >> 32)).to_le_bytes()
            })
            .collect();
        Write::Put { table: Table::Entry, key: key.to_be_bytes().to_vec(), value }
    };
    state.commit(effects((0..2000).map(&mut row)), 1, b"".to_vec(), None).unwrap();
    state.flush().unwrap();
    let on_disk = || {
        let state = state.shared().read();
        state.db().db().live_files().unwrap().iter().map(|file| file.size).sum::<usize>()
    };
    let before = on_disk();
    assert!(before > 2_000_000, "{before}");
    let from = 0u64.to_be_bytes().to_vec();
    let to = 1900u64.to_be_bytes().to_vec();
    let most = Write::DeleteRange { table: Table::Entry, from, to };
    state.commit(effects([most]), 2, b"".to_vec(), None).unwrap();
    // The background thread runs its jobs in order, so waiting for a new job also waits for all
    // earlier jobs.
    let (done, waiting) = std::sync::mpsc::channel();
    state
        .state
        .compactor
        .job_sender()
        .try_submit(move || done.send(()).expect("the receiver is alive"));
    waiting.recv().unwrap();
    let after = on_disk();
    assert!(after < before / 10, "{after} of {before} bytes are left");
    assert_eq!(state.scan(Table::Entry, &[], &[0xFF], usize::MAX).unwrap().len(), 100);

    // Delete rows one by one, as happens when only part of an audit log expires. Their disk space
    // is not freed until `compact_deleted` is called.
    let delete = |key: u64| Write::Delete { table: Table::Entry, key: key.to_be_bytes().to_vec() };
    state.commit(effects((1900..1990).map(delete)), 3, b"".to_vec(), None).unwrap();
    state.compact_deleted().unwrap();
    assert!(on_disk() < after / 2, "{} of {after} bytes are left", on_disk());
}

#[test]
fn stores_with_equal_rows_have_the_same_state_hash_regardless_of_write_order() {
    let one = TempDir::new().unwrap();
    let two = TempDir::new().unwrap();
    let one = open(one.path());
    let two = open(two.path());
    let empty = content_hash(&one);
    let rows =
        || [put(Table::Cell, "a", "1"), put(Table::Cell, "b", "2"), put(Table::Day, "c", "")];
    one.commit(effects(rows()), 1, b"one".to_vec(), Some(b"a membership".to_vec())).unwrap();
    for (index, row) in (7..).zip(rows().into_iter().rev()) {
        two.commit(effects([row]), index, b"two".to_vec(), None).unwrap();
        two.flush().unwrap();
    }
    let hash = content_hash(&one);
    assert_eq!(hash, content_hash(&two));
    assert_ne!(hash, empty);
    for (table, key, value) in
        [(Table::Cell, "a", "2"), (Table::Cell, "ab", ""), (Table::Object, "a", "1")]
    {
        let other = TempDir::new().unwrap();
        let other = open(other.path());
        let rows = [put(table, key, value), put(Table::Cell, "b", "2"), put(Table::Day, "c", "")];
        other.commit(effects(rows), 1, b"one".to_vec(), None).unwrap();
        assert_ne!(content_hash(&other), hash, "{table:?} {key} {value}");
    }
}

#[test]
fn installing_a_checkpoint_reproduces_the_source_state() {
    let source_dir = TempDir::new().unwrap();
    let target_dir = TempDir::new().unwrap();
    let source = open(&source_dir.path().join("state"));
    (1..=20).for_each(|index| commit(&source, index));
    let snapshots = Snapshots::open(source_dir.path()).unwrap();
    let mut position = StatePosition::default();
    let built = snapshots
        .build(|into| {
            position = source.checkpoint(into)?;
            Ok(b"the snapshot".to_vec())
        })
        .unwrap();
    assert_eq!((position.index, &position), (Some(20), &source.position()));
    assert!(source.flushed().includes_index(20));
    verify(built.path(), built.manifest()).unwrap();
    let hash = content_hash(&source);

    let target = open(target_dir.path());
    (1..=3).for_each(|index| commit(&target, index));
    let before = target.snapshot().unwrap();
    target.install(built.path()).unwrap();
    assert_eq!(assert_consistent(&target, &target.position()), Some(20));
    assert_eq!(content_hash(&target), hash);
    assert!(target.flushed().includes_index(20));
    // The snapshot `before` still reads the old state. The old state's directory is removed when
    // that snapshot is dropped.
    assert_eq!(assert_consistent(&before, &before.position().unwrap()), Some(3));
    assert_eq!(files::list_numeric_names(target_dir.path()).unwrap().len(), 2);
    drop(before);
    assert_eq!(Vec::from_iter(files::list_numeric_names(target_dir.path()).unwrap()), [2]);

    // Later commits change the state, but not the checkpoint.
    (21..=30).for_each(|index| commit(&target, index));
    target.flush().unwrap();
    verify(built.path(), built.manifest()).unwrap();
    assert!(target.install(built.path()).unwrap_err().to_string().contains("entry 21"));
    assert_eq!(assert_consistent(&target, &target.position()), Some(30));
    drop(target);
    let target = open(target_dir.path());
    assert_eq!(assert_consistent(&target, &target.position()), Some(30));
    assert_eq!(Vec::from_iter(files::list_numeric_names(target_dir.path()).unwrap()), [2]);
}

#[test]
fn a_crash_during_checkpoint_installation_leaves_the_old_or_the_new_state() {
    let source_dir = TempDir::new().unwrap();
    let target_dir = TempDir::new().unwrap();
    let source = open(&source_dir.path().join("state"));
    (1..=20).for_each(|index| commit(&source, index));
    let checkpoint = source_dir.path().join("checkpoint");
    source.checkpoint(&checkpoint).unwrap();
    create_manifest(&checkpoint, Vec::new()).unwrap();
    let target = open(target_dir.path());
    (1..=3).for_each(|index| commit(&target, index));
    target.flush().unwrap();

    // Crash before `CURRENT_STATE` is replaced, when the new state directory is complete but not
    // yet active.
    let prepared =
        target.shared().import_checkpoint(&checkpoint, &state_dir(target_dir.path(), 2)).unwrap();
    let copy = copy_after_crash(&target, target_dir.path());
    let after = open(copy.path());
    assert_eq!(assert_consistent(&after, &after.position()), Some(3));
    assert_eq!(Vec::from_iter(files::list_numeric_names(copy.path()).unwrap()), [1]);
    drop((after, prepared));

    // Crash after `CURRENT_STATE` is replaced, while the old state still exists.
    let reading = target.snapshot().unwrap();
    target.install(&checkpoint).unwrap();
    let copy = copy_after_crash(&target, target_dir.path());
    let after = open(copy.path());
    assert_eq!(assert_consistent(&after, &after.position()), Some(20));
    assert_eq!(Vec::from_iter(files::list_numeric_names(copy.path()).unwrap()), [2]);
    drop((reading, after));

    fs::remove_file(copy.path().join(CURRENT)).unwrap();
    let error = StateStore::open(copy.path(), OPTIONS).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
}

#[test]
fn a_checkpoint_includes_cached_rows_that_were_not_yet_flushed() {
    const CELLS: u64 = 3 * WRITE_BACK_CELLS as u64;
    let dir = TempDir::new().unwrap();
    let state = open(&dir.path().join("state"));
    let cell = |index: u64| format!("{:05}", index % CELLS);
    // Cycle through the cached rows and overwrite them. Every seventh write is a deletion.
    let write = |index: u64| match index % 7 {
        0 => Write::Delete { table: Table::Cell, key: cell(index).into() },
        _ => put(Table::Cell, &cell(index), &index.to_string()),
    };
    let commit = |index: u64| {
        let writes = [write(index), put(Table::Register, "newest", &index.to_string())];
        state.commit(effects(writes), index, index.to_be_bytes().to_vec(), None).unwrap();
    };
    (1..=CELLS).for_each(commit);
    std::thread::scope(|scope| {
        let (ended, ends) = std::sync::mpsc::channel::<()>();
        let writer = scope.spawn(move || {
            let running = || ends.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty);
            (CELLS + 1..200_000).take_while(|_| running()).for_each(commit);
        });
        for number in 0..5 {
            let into = dir.path().join(format!("checkpoint {number}"));
            let position = state.checkpoint(&into).unwrap();
            create_manifest(&into, Vec::new()).unwrap();
            let other = open(&dir.path().join(format!("other {number}")));
            other.install(&into).unwrap();
            let last = position.index.unwrap();
            assert_eq!(other.position(), position);
            let newest = other.get(Table::Register, b"newest").unwrap();
            assert_eq!(newest, Some(last.to_string().into_bytes()));
            for index in last - CELLS + 1..=last {
                let row = other.get(Table::Cell, cell(index).as_bytes()).unwrap();
                let expected = (index % 7 != 0).then(|| index.to_string().into_bytes());
                assert_eq!(row, expected, "cell {} of entry {index}", cell(index));
            }
        }
        drop(ended);
        writer.join().unwrap();
    });
    // After a crash, the state contains only the rows that the last checkpoint flushed.
    let index = state.position().index.unwrap() + 1;
    commit(index);
    let after = open(copy_after_crash(&state, &dir.path().join("state")).path());
    assert!(after.position().index < Some(index));
    assert!(state.snapshot_without_cells().get(Table::Cell, b"00001").is_err());
    assert!(state.snapshot_with_cells(vec![b"0".to_vec()]).get(Table::Cell, b"00001").is_err());
}

/// A snapshot must show all tables as of a single commit, whether their rows are cached or in
/// RocksDB, and must not change afterwards.
#[test]
fn a_snapshot_including_cached_rows_is_consistent_during_concurrent_commits() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let commit = |index: u64| {
        let value = index.to_string();
        let cell = match index % 3 {
            0 => Write::Delete { table: Table::Cell, key: b"hot".into() },
            _ => put(Table::Cell, "hot", &value),
        };
        let writes = [cell, put(Table::Object, "newest", &value)];
        state.commit(effects(writes), index, Vec::new(), None).unwrap();
    };
    state.commit(effects([put(Table::Cell, "cold", "c")]), 1, Vec::new(), None).unwrap();
    state.flush().unwrap();
    commit(2);
    let take = || {
        state.snapshot_with_cells(["hot", "cold", "none"].map(|key| key.as_bytes().to_vec()).into())
    };
    let check_snapshot = |snapshot: &dyn Snapshot| {
        let newest = snapshot.get(Table::Object, b"newest").unwrap();
        let index: u64 = String::from_utf8(newest.unwrap()).unwrap().parse().unwrap();
        let hot = (!index.is_multiple_of(3)).then(|| index.to_string().into_bytes());
        assert_eq!(snapshot.get(Table::Cell, b"hot").unwrap(), hot);
        assert_eq!(snapshot.get(Table::Cell, b"cold").unwrap(), Some(b"c".to_vec()));
        assert_eq!(snapshot.get(Table::Cell, b"none").unwrap(), None);
        assert!(snapshot.get(Table::Cell, b"other").is_err(), "this cell was not requested");
        assert!(snapshot.scan(Table::Cell, b"", b"z", 1).is_err(), "cells cannot be scanned");
        index
    };
    let first = take();
    std::thread::scope(|scope| {
        let (ended, ends) = std::sync::mpsc::channel::<()>();
        let writer = scope.spawn(move || {
            let running = || ends.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty);
            (3..).take_while(|_| running()).for_each(commit);
        });
        let mut last = 0;
        for number in 0..2_000 {
            let index = check_snapshot(&*take());
            assert!(index >= last);
            last = index;
            if number % 500 == 0 {
                state.flush().unwrap();
            }
        }
        drop(ended);
        writer.join().unwrap();
    });
    assert_eq!(check_snapshot(&*first), 2);
}

#[test]
fn opening_a_state_store_that_is_in_use_fails_without_removing_files() {
    let dir = tempfile::tempdir().unwrap();
    let _in_use = open(dir.path());
    // Create a second state directory, as the installation of a snapshot does.
    let next = dir.path().join("2");
    std::fs::create_dir(&next).unwrap();
    let options = StateOptions {
        block_cache_bytes: 1 << 20,
        write_buffer_bytes: 1 << 20,
        limiter_cache_bytes: 1 << 20,
    };
    let error = StateStore::open(dir.path(), options).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::WouldBlock, "{error}");
    assert!(next.exists());
}

#[test]
fn erasing_a_key_range_removes_overwritten_values_from_every_file() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let write = |index, value: &str| {
        let writes = [put(Table::Entry, "a", value), put(Table::Entry, "b", "other")];
        state.commit(effects(writes), index, Vec::new(), None).unwrap();
        state.flush().unwrap();
    };
    write(1, "a secret");
    write(2, "another text");
    assert!(files::any_file_contains(dir.path(), b"a secret"));
    let mut ranges = vec![(Table::Entry, b"a".to_vec(), b"a\0".to_vec())];
    // Erasure must wait for open snapshots, which still need the old row.
    let reader = state.full_snapshot().unwrap();
    write(3, "a third text");
    assert!(matches!(state.erase(&mut ranges, 0), Err(EraseError::Busy(_))));
    drop(reader);
    assert!(matches!(state.erase(&mut ranges, u64::MAX / 2), Err(EraseError::NoSpace { .. })));
    state.erase(&mut ranges, 0).unwrap();
    assert!(!files::any_file_contains(dir.path(), b"a secret"));
    assert_eq!(state.get(Table::Entry, b"a").unwrap().unwrap(), b"a third text");
}

#[test]
fn an_erasure_fails_and_keeps_its_ranges_if_its_compaction_fails() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    for (index, value) in [(1, "a secret"), (2, "another text")] {
        state.commit(effects([put(Table::Entry, "a", value)]), index, Vec::new(), None).unwrap();
        state.flush().unwrap();
    }
    let TableFiles { dir, files } = state.table_files().unwrap();
    for path in files.iter().map(|file| dir.join(&file.name)) {
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(8).position(|it| it == b"a secret") {
            bytes[at] = b'A';
            fs::write(path, bytes).unwrap();
        }
    }
    let mut ranges = vec![(Table::Entry, b"a".to_vec(), b"b".to_vec())];
    let error = state.erase(&mut ranges, 0).unwrap_err();
    assert!(error.to_string().contains("a compaction has failed"), "{error}");
    assert!(ranges.len() == 1 && files::any_file_contains(&dir, b"A secret"));
}

#[test]
fn erasing_many_ranges_of_one_file_takes_one_compaction() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let keys = Vec::from_iter((0..360).map(|day| format!("{day:03}")));
    for (index, value) in [(1, "a secret"), (2, "another text")] {
        let writes = keys.iter().map(|key| put(Table::Entry, key, value));
        state.commit(effects(writes), index, Vec::new(), None).unwrap();
        state.flush().unwrap();
    }
    let newest_file_number = || {
        let files = state.table_files().unwrap().files.into_iter();
        files.map(|it| it.name.trim_end_matches(".sst").parse::<u64>().unwrap()).max().unwrap()
    };
    let before = newest_file_number();
    let range = |key: &String| (Table::Entry, key.clone().into(), format!("{key}!").into());
    state.erase(&mut keys.iter().map(range).collect(), 0).unwrap();
    assert!(!files::any_file_contains(dir.path(), b"a secret"));
    assert!(newest_file_number() - before < 5);
}

#[test]
fn a_new_state_writes_through_until_it_has_had_many_commits() {
    let dir = TempDir::new().unwrap();
    let state = StateStore::open(dir.path(), OPTIONS).unwrap();
    let db = state.shared().read().db().clone();
    let stored_index = || db.position(ReadOptions::default()).map(|it| it.index);
    (1..current::WRITE_THROUGH_COMMITS).for_each(|index| commit(&state, index));
    assert_eq!(stored_index().unwrap(), Some(current::WRITE_THROUGH_COMMITS - 1));
    commit(&state, current::WRITE_THROUGH_COMMITS);
    while db.may_flush_itself() {
        thread::sleep(Duration::from_millis(10));
    }
    // More than the size with which the memtable was opened.
    let writes = (0..200).map(|it| put(Table::Key, &it.to_string(), &"x".repeat(100_000)));
    let position = state.position();
    state.shared().write().commit(effects(writes), position.clone()).unwrap();
    state.shared().write().commit(effects([put(Table::Key, "last", "")]), position).unwrap();
    db.db().wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
    assert!(stored_index().is_err(), "the state is marked as partial");
    assert_eq!(state.table_files().unwrap().files.len(), 0, "RocksDB has not flushed");
}

#[test]
fn prefetching_caches_the_latest_value_of_each_row() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let cells = |prefix: &str| -> Vec<_> {
        (0..50).map(|number| format!("{prefix}{number:02}").into_bytes()).collect()
    };
    let puts = cells("old").into_iter().map(|key| {
        let value = key.clone();
        Write::Put { table: Table::Cell, key, value }
    });
    state.commit(effects(puts), 1, Vec::new(), None).unwrap();
    drop(state);

    // After reopening, the rows are only on disk. Change one row before the prefetch, to check that
    // the prefetch does not bring back the old value.
    let state = open(dir.path());
    state.commit(effects([put(Table::Cell, "old07", "changed")]), 2, Vec::new(), None).unwrap();
    state.prefetch_cells([cells("new"), cells("old")].concat()).unwrap();
    let cached = |key: &[u8]| state.shared().read().cached_cell(key).expect("the cell is cached");
    for key in cells("old") {
        let expected = if key == b"old07" { b"changed".to_vec() } else { key.clone() };
        assert_eq!(cached(&key), Some(expected));
    }
    assert!(cells("new").iter().all(|key| cached(key).is_none()));
    drop(state);
    assert_eq!(open(dir.path()).get(Table::Cell, b"old07").unwrap().unwrap(), b"changed");
}

#[test]
fn opening_the_state_store_preloads_rows_until_the_cache_is_full() {
    let dir = TempDir::new().unwrap();
    let key = |number: u64| number.to_be_bytes().to_vec();
    let state = open(dir.path());
    let puts = (0..20_000).map(|number| Write::Put {
        table: Table::Cell,
        key: key(number),
        value: key(number),
    });
    state.commit(effects(puts), 1, Vec::new(), None).unwrap();
    drop(state);

    let loaded = |limiter_cache_bytes: usize, enough: u64| {
        let options = StateOptions { limiter_cache_bytes, ..OPTIONS };
        let state = open_with(dir.path(), options);
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let current = state.shared().read();
            let found =
                (0..20_000).filter(|number| current.is_cell_cached(&key(*number))).count() as u64;
            if found >= enough {
                assert_eq!(current.cached_cell(&key(7)), Some(Some(key(7))));
                return (found, current.cell_evictions());
            }
            drop(current);
            assert!(Instant::now() < deadline, "{found} of {enough}");
            thread::sleep(Duration::from_millis(1));
        }
    };
    assert_eq!(loaded(16 << 20, 20_000), (20_000, 0));
    let (some, evictions) = loaded(1 << 20, 3_000);
    assert!(some < 5_000 && evictions <= 1, "{some} {evictions}");
}

#[test]
fn overfilling_the_cache_never_brings_back_an_old_row_value() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let key = |number: u64| number.to_be_bytes().to_vec();
    let (db, evictions) = {
        let current = state.shared().read();
        (current.db().clone(), current.cell_evictions())
    };
    let put = Write::Put { table: Table::Cell, key: key(0), value: b"new".to_vec() };
    state.commit(effects([put]), 1, Vec::new(), None).unwrap();
    // Simulate a prefetch that read from disk before the commit above. The first prefetched rows
    // fill the cache and evict the new value of key 0. The last row has the old value of key 0, and
    // must not be cached.
    let rows = (1..20_000).map(|number| (key(number), None));
    let rows = rows.chain([(key(0), Some(b"old".to_vec()))]);
    assert!(!state.shared().cache_cells(&db, evictions, rows).unwrap());
    assert_eq!(state.get(Table::Cell, &key(0)).unwrap(), Some(b"new".to_vec()));
}

#[test]
fn concurrent_prefetching_never_brings_back_an_old_row_value() {
    // Use more rows than fit in the cache, so that evictions happen during the test.
    const CELLS: u64 = 20_000;
    const ROUNDS: u64 = 3;
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let key = |number: u64| number.to_be_bytes().to_vec();
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        for start in 0..2 {
            let state = &state;
            let is_over = &is_over;
            scope.spawn(move || {
                let mut first = start;
                while !is_over.load(Ordering::Relaxed) {
                    first = (first + 7_919) % CELLS;
                    state.prefetch_cells((first..first + 64).map(key).collect()).unwrap();
                }
            });
        }
        for round in 1..=ROUNDS {
            for first in (0..CELLS).step_by(512) {
                let puts = (first..first + 512).map(|number| {
                    let value = round.to_be_bytes().to_vec();
                    Write::Put { table: Table::Cell, key: key(number), value }
                });
                state.commit(effects(puts), round * CELLS + first, Vec::new(), None).unwrap();
            }
        }
        is_over.store(true, Ordering::Relaxed);
    });
    for number in 0..CELLS {
        let found = state.get(Table::Cell, &key(number)).unwrap().unwrap();
        assert_eq!(found, ROUNDS.to_be_bytes(), "cell {number}");
    }
}

#[test]
fn a_scan_merges_flushed_and_unflushed_rows() {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    let mut model = BTreeMap::new();
    for step in 0..3_000u64 {
        let random = step.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let key = (random % 200).to_be_bytes().to_vec();
        let write = if random % 3 == 0 {
            model.remove(&key);
            Write::Delete { table: Table::Reservation, key }
        } else {
            let value = step.to_be_bytes().to_vec();
            model.insert(key.clone(), value.clone());
            Write::Put { table: Table::Reservation, key, value }
        };
        state.commit(effects([write]), step, Vec::new(), None).unwrap();
        if step % 500 == 499 {
            state.flush().unwrap();
        }
        let [from, to] = [random >> 8, random >> 16].map(|part| (part % 220).to_be_bytes());
        let limit = (random >> 24) as usize % 9;
        let found = state.scan(Table::Reservation, &from, &to, limit).unwrap();
        let expected = model.iter().filter(|(key, _)| (&from[..]..&to[..]).contains(&&key[..]));
        let expected: Vec<_> =
            expected.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect();
        assert_eq!(found, expected, "at step {step}");
    }
}

#[test]
fn terms_are_not_kept_in_memory_and_are_never_stale() {
    const CUSTOMERS: u64 = 3_000;
    let dir = TempDir::new().unwrap();
    // The cache has space for a few hundred rows.
    let options = StateOptions { block_cache_bytes: 1 << 20, ..OPTIONS };
    let mut state = open_with(dir.path(), options);
    let key = |number: u64| keys::terms_key(1, &(number % CUSTOMERS).to_string());
    let neighbours = ["terms", "terms0"];
    let mut model: BTreeMap<Vec<u8>, Vec<u8>> = neighbours.map(|it| (it.into(), it.into())).into();
    let writes = neighbours.map(|it| put(Table::Register, it, it));
    state.commit(effects(writes), 0, Vec::new(), None).unwrap();

    for step in 1..=3 * CUSTOMERS {
        let random = step.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let changed = key(random);
        // This read caches the previous value, or its absence.
        assert_eq!(state.get(Table::Register, &changed).unwrap().as_ref(), model.get(&changed));
        let write = if step % 4 == 0 {
            model.remove(&changed);
            Write::Delete { table: Table::Register, key: changed.clone() }
        } else {
            let value = step.to_be_bytes().to_vec();
            model.insert(changed.clone(), value.clone());
            Write::Put { table: Table::Register, key: changed.clone(), value }
        };
        state.commit(effects([write]), step, Vec::new(), None).unwrap();
        assert_eq!(state.get(Table::Register, &changed).unwrap().as_ref(), model.get(&changed));

        if step % CUSTOMERS == 0 {
            drop(state);
            state = open_with(dir.path(), options);
        }
        if step % 1_000 == 0 {
            for limit in [2, usize::MAX] {
                let expected: Vec<_> = model.clone().into_iter().take(limit).collect();
                assert_eq!(state.scan(Table::Register, b"", b"z", limit).unwrap(), expected);
            }
            let resident = state.shared().read().scan(Table::Register, (b"", b"z"), usize::MAX);
            assert_eq!(keys(resident.unwrap().unwrap()), neighbours);
        }
    }
}

#[test]
fn cached_terms_do_not_survive_the_installation_of_a_snapshot() {
    let dir = TempDir::new().unwrap();
    let leader = open(&dir.path().join("leader"));
    let block = put(Table::Register, "terms/acme", "blocked");
    leader.commit(effects([block]), 1, Vec::new(), None).unwrap();
    let checkpoint = dir.path().join("checkpoint");
    leader.checkpoint(&checkpoint).unwrap();
    create_manifest(&checkpoint, Vec::new()).unwrap();

    let follower = open(&dir.path().join("follower"));
    assert_eq!(follower.get(Table::Register, b"terms/acme").unwrap(), None);
    follower.install(&checkpoint).unwrap();
    assert_eq!(follower.get(Table::Register, b"terms/acme").unwrap().unwrap(), b"blocked");
}

/// Simulates a node that was started under `nice`. RocksDB's threads must get an even lower
/// priority than the process.
#[test]
#[cfg(target_os = "linux")]
fn rocksdb_threads_have_a_lower_priority_than_the_process() {
    let dir = tempfile::tempdir().unwrap();
    setpriority_process(Some(getpid()), 7).unwrap();
    let _store = open(dir.path());
    let mut priorities = Vec::new();
    for thread in fs::read_dir("/proc/self/task").unwrap() {
        let thread = thread.unwrap().path();
        if fs::read_to_string(thread.join("comm")).unwrap_or_default().starts_with("rocksdb:") {
            let id = thread.file_name().unwrap().to_str().unwrap().parse().unwrap();
            priorities.push(getpriority_process(Pid::from_raw(id)).unwrap());
        }
    }
    assert!(!priorities.is_empty() && priorities.iter().all(|nice| *nice == 12), "{priorities:?}");
}
