//! Preallocated write-ahead logs, so that a sync writes data only.
//!
//! Syncing a file that has grown also writes the file system's journal, and the journal commit waits for other writes.
//! Syncing blocks that were written before writes only the data. RocksDB recycles write-ahead logs by overwriting old
//! ones, but only those that it has created since it was opened. So two logs of the final length are created at
//! startup, and then used alternately.

use std::time::{Duration, Instant};
use std::{fs, io};

use rocksdb::{ColumnFamily, DB, FlushOptions, WriteBatch};

use crate::{files, rocks};

/// Number of write-ahead logs: one is written while the other is flushed.
pub(crate) const RECYCLED: usize = 2;
/// Size of each write that preallocates a write-ahead log: about the size of one Raft log entry. Larger writes would
/// create large page cache units (folios), which slow down every later small write into them.
const CHUNK_BYTES: usize = 16 * 1024;
/// Number of chunks between syncs while a log is preallocated. A single sync of the whole log would delay other nodes
/// that use the same disk.
const CHUNKS_PER_SYNC: usize = 64;
/// After a sync that takes this long, the rest of the logs is written without syncs in between.
const SLOW_SYNC: Duration = Duration::from_millis(30);
/// A key that never has a row. Deleting it makes the memtable non-empty, so that a flush is not skipped.
const DUMMY_KEY: &[u8] = b"nothing";

/// Overwrites the entire contents of the write-ahead logs.
///
/// # Errors
/// If the logs cannot be written.
pub(crate) fn overwrite(db: &DB, families: &[&ColumnFamily]) -> io::Result<()> {
    // Switches to the next log, so that each log is overwritten from its beginning.
    preallocate(db, families, 0)?;
    let mut longest = 0;
    for name in files::list_names(db.path())?.iter().filter(|name| name.ends_with(".log")) {
        let path = db.path().join(name);
        let found =
            fs::metadata(&path).map_err(|error| files::with_context("read", &path, error))?;
        longest = longest.max(found.len());
    }
    preallocate(db, families, usize::try_from(longest).unwrap_or(usize::MAX))
}

/// Creates [`RECYCLED`] write-ahead logs of at least `bytes` each. The first one replaces the log that `db` was opened
/// with. `families` must be all column families of `db`.
///
/// # Errors
/// If the logs cannot be written.
pub(crate) fn preallocate(db: &DB, families: &[&ColumnFamily], bytes: usize) -> io::Result<()> {
    let failed = |error| rocks::to_io_error("extend the write-ahead logs of", db.path(), &error);
    let blank = vec![0; CHUNK_BYTES.min(bytes)];
    let mut is_slow = false;
    for _ in 0..RECYCLED {
        for number in 1..=bytes.div_ceil(CHUNK_BYTES) {
            let mut batch = WriteBatch::default();
            batch.put_log_data(&blank);
            db.write(batch).map_err(failed)?;
            let began = Instant::now();
            let is_synced = number % CHUNKS_PER_SYNC == 0 && !is_slow;
            db.flush_wal(is_synced).map_err(failed)?;
            is_slow |= is_synced && began.elapsed() >= SLOW_SYNC;
        }
        let mut batch = WriteBatch::default();
        batch.delete_cf(families[0], DUMMY_KEY);
        db.write(batch).map_err(failed)?;
        db.flush_wal(true).map_err(failed)?;
        // Switches to the next log. This one becomes obsolete, so RocksDB recycles it at the following switch.
        db.flush_cfs_opt(&families.iter().collect::<Vec<_>>(), &FlushOptions::default())
            .map_err(failed)?;
    }
    Ok(())
}
