//! Finds where a compaction frees the most space. A deleted row stays on disk until its tombstone is merged with it.

use std::io;

use rocksdb::{DB, properties};

use tallykeep_machine::Table;

use super::current::is_write_back;
use crate::rocks;

/// Returns the table whose deleted rows take the most space, if that is estimated at more than 1 % of the state.
pub(super) fn find_table(db: &DB) -> io::Result<Option<Table>> {
    let files = db.live_files().map_err(io::Error::other)?;
    let mut best_bytes = files.iter().map(|file| file.size as u64).sum::<u64>() / 100;
    let mut best = None;
    // Checks keep writing to the other tables, so RocksDB compacts those by itself.
    for table in Table::ALL.into_iter().filter(|it| !is_write_back(*it) && *it != Table::Key) {
        let family = rocks::family(db, table.name());
        let unflushed = db.property_int_value_cf(family, properties::NUM_DELETES_ACTIVE_MEM_TABLE);
        let mut bytes = 0;
        let mut rows = 1;
        let mut deleted = unflushed.map_err(io::Error::other)?.unwrap_or(0);
        for file in files.iter().filter(|file| file.column_family_name == table.name()) {
            bytes += file.size as u64;
            rows += file.num_entries;
            deleted += file.num_deletions;
        }
        let deleted_bytes = bytes / rows * deleted.min(rows);
        if deleted_bytes > best_bytes {
            best = Some(table);
            best_bytes = deleted_bytes;
        }
    }
    Ok(best)
}

/// Returns a key of the file that has the most tombstones in `table`.
pub(super) fn find_key(db: &DB, table: Table) -> io::Result<Option<Vec<u8>>> {
    let mut files = db.live_files().map_err(io::Error::other)?;
    files.retain(|file| file.column_family_name == table.name());
    Ok(files.into_iter().max_by_key(|file| file.num_deletions).and_then(|file| file.start_key))
}
