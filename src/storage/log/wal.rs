//! Preallocated write-ahead logs, so that a sync writes data only.
//!
//! A sync of a file that has grown also writes the file system's journal, and the journal's commit waits for other
//! writes. A sync of blocks that were written before writes the data alone. RocksDB writes its write-ahead logs over
//! old ones ("recycles" them), but only over those that it has made since it was opened. So two logs of the final
//! length are made when it is opened, and then take turns.

use std::{fs, io};

use rocksdb::{ColumnFamily, DB, FlushOptions, WriteBatch};

use crate::{files, rocks};

/// How many write-ahead logs there are: one is written while the other is flushed.
pub(crate) const RECYCLED: usize = 2;
/// The size of one write, about that of one entry. File systems keep the bytes of one write as one large folio in
/// memory, and then walk all its blocks for each small write into it.
const PIECE_BYTES: usize = 16 * 1024;
/// While a new log is written, it is synced after every 64 pieces. A single sync of all of it would delay other nodes that
/// use the same disk.
const SYNCED_PIECES: usize = 64;
/// A key that never has a row. Its deletion gives a flush something to do.
const NOTHING: &[u8] = b"nothing";

/// Writes over everything that the write-ahead logs have had until now.
///
/// # Errors
/// If they cannot be written.
pub(crate) fn overwrite(db: &DB, families: &[&ColumnFamily]) -> io::Result<()> {
    // Ends the current log, so that each log is written from its beginning.
    lengthen(db, families, 0)?;
    let mut longest = 0;
    for name in files::names(db.path())?.iter().filter(|name| name.ends_with(".log")) {
        let path = db.path().join(name);
        let found = fs::metadata(&path).map_err(|error| files::fault("read", &path, error))?;
        longest = longest.max(found.len());
    }
    lengthen(db, families, usize::try_from(longest).unwrap_or(usize::MAX))
}

/// Makes [`RECYCLED`] write-ahead logs of at least `bytes`. The first of them replaces the log that `db` was opened
/// with. `families` are all column families of `db`.
///
/// # Errors
/// If they cannot be written.
pub(crate) fn lengthen(db: &DB, families: &[&ColumnFamily], bytes: usize) -> io::Result<()> {
    let failed = |error| rocks::fault("extend the write-ahead logs of", db.path(), &error);
    let blank = vec![0; PIECE_BYTES.min(bytes)];
    for _ in 0..RECYCLED {
        for number in 1..=bytes.div_ceil(PIECE_BYTES) {
            let mut batch = WriteBatch::default();
            batch.put_log_data(&blank);
            db.write(batch).map_err(failed)?;
            db.flush_wal(number % SYNCED_PIECES == 0).map_err(failed)?;
        }
        let mut batch = WriteBatch::default();
        batch.delete_cf(families[0], NOTHING);
        db.write(batch).map_err(failed)?;
        db.flush_wal(true).map_err(failed)?;
        // Ends this log. It is not needed any more, so the next log but one is written over it.
        db.flush_cfs_opt(&families.iter().collect::<Vec<_>>(), &FlushOptions::default())
            .map_err(failed)?;
    }
    Ok(())
}
