//! A snapshot of the state, which can be read for any length of time.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rocksdb::{ReadOptions, Snapshot as RocksSnapshot};
use sha2::{Digest, Sha256};

use tallykeep_machine::{DerivedKey, Row, Snapshot, Table, View};
use tallykeep_primitives::bounds::{READ_INDEX_ROWS_MAX, READ_ROWS_FIRST};
use tallykeep_runtime::background;

use super::current::is_write_back;
use super::db::{Direction, StateDb, StatePosition};
use super::open_blocks::OpenBlocks;
use crate::bounds::READ_AHEAD_BYTES;

/// A point-in-time view of the state machine's tables. Later writes and installed Raft snapshots do not change the
/// view. It prevents disk space from being freed, so it should not live for hours.
pub(crate) struct StateSnapshot {
    /// The RocksDB snapshot, which borrows from `state`. It is declared first, so that it is dropped first.
    snapshot: RocksSnapshot<'static>,
    state: Arc<StateDb>,
    /// Copies of selected cached cells, if RocksDB was missing cached writes when the snapshot was taken. Of the cached
    /// tables, only these cells can then be read. `None` if RocksDB was up to date, so that every table can be read.
    cells: Option<HashMap<Vec<u8>, CachedRow>>,
    open_blocks: OpenBlocks,
}

/// A cell's cache entry at the time of the snapshot: `None` if it was not cached, and `Some(None)` if the row did not
/// exist.
pub(crate) type CachedRow = Option<Option<Vec<u8>>>;

impl StateSnapshot {
    /// Takes a snapshot of `state`. If `cells` is `None`, the state must have no dirty rows. Nothing may be committed
    /// between the read of `cells` or `open_blocks` and this call.
    #[expect(unsafe_code, reason = "the snapshot and what it borrows from live in one value")]
    pub(crate) fn new(
        state: Arc<StateDb>,
        cells: Option<HashMap<Vec<u8>, CachedRow>>,
        open_blocks: OpenBlocks,
    ) -> Self {
        // SAFETY: the reference points into the `Arc`'s allocation, which is neither moved nor freed while the `Arc`
        // exists. The `Arc` is stored next to the only value that borrows from the reference, is never replaced, and is
        // dropped after that value. Neither field nor the `'static` lifetime is exposed: all methods borrow from
        // `self`.
        let borrowed: &'static StateDb = unsafe { &*Arc::as_ptr(&state) };
        Self { snapshot: borrowed.db().snapshot(), state, cells, open_blocks }
    }

    fn check_readable(&self, table: Table) -> io::Result<()> {
        if self.cells.is_some() && is_write_back(table) { Err(unsupported_error()) } else { Ok(()) }
    }

    /// Returns the last Raft log entry that this snapshot includes, and the cluster membership at that entry.
    ///
    /// # Errors
    /// If the database cannot be read, or was missing cached writes when the snapshot was taken.
    pub(crate) fn position(&self) -> io::Result<StatePosition> {
        self.state.position(self.read_options())
    }

    /// Returns the SHA-256 of all rows of all tables, see [`crate::StateStorage::content_hash`].
    ///
    /// The hash covers the name of each table, its rows, and a zero byte. A row is a byte 1, its key and its value. The
    /// length of each name, key and value precedes it (8 bytes, big-endian).
    ///
    /// # Errors
    /// If the database cannot be read, or was missing cached writes. `Interrupted` if `keep_going` returned false.
    pub(crate) fn content_hash(&self, keep_going: &dyn Fn() -> bool) -> io::Result<[u8; 32]> {
        let mut hash = Sha256::new();
        let mut rows = 0;
        let mut continues = true;
        for table in Table::ALL {
            hash_field(&mut hash, table.name().as_bytes());
            let mut options = self.read_options();
            // All rows are read once. They must not evict frequently read blocks from the cache.
            options.fill_cache(false);
            self.check_readable(table)?;
            self.state.for_each_row(
                table,
                (&[], None),
                Direction::Ascending,
                options,
                |key, value| {
                    hash.update([1]);
                    hash_field(&mut hash, key);
                    hash_field(&mut hash, value);
                    rows += 1;
                    continues = rows % READ_INDEX_ROWS_MAX != 0 || keep_going();
                    continues
                },
            )?;
            if !continues {
                return Err(io::Error::new(io::ErrorKind::Interrupted, "the hash was cancelled"));
            }
            hash.update([0]);
        }
        Ok(hash.finalize().into())
    }

    fn scan_with_options(
        &self,
        table: Table,
        (from, to): (&[u8], &[u8]),
        limit: usize,
        direction: Direction,
        options: ReadOptions,
    ) -> io::Result<Vec<Row>> {
        self.check_readable(table)?;
        let mut rows = self.state.scan(table, (from, Some(to)), limit, direction, options)?;
        if table == Table::Entry {
            self.open_blocks.complete_scan(&mut rows, (from, to), limit, direction);
        }
        Ok(rows)
    }

    fn read_options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options
    }
}

impl View for StateSnapshot {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match &self.cells {
            Some(cells) if table == Table::Cell => {
                if let Some(row) = cells.get(key).ok_or_else(unsupported_error)? {
                    return Ok(row.clone());
                }
            }
            _ if table == Table::Entry
                && let Some(row) = self.open_blocks.get(key) =>
            {
                return Ok(Some(row));
            }
            _ => self.check_readable(table)?,
        }
        self.state.get(table, key, &self.read_options())
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        let mut options = self.read_options();
        if limit >= READ_ROWS_FIRST {
            options.set_readahead_size(READ_AHEAD_BYTES);
        }
        self.scan_with_options(table, (from, to), limit, Direction::Ascending, options)
    }

    /// Decompresses the rows into the block cache, on at most one low-priority thread in the process.
    fn prefetch(&self, rows: Vec<(Table, Vec<u8>)>) {
        static IS_RUNNING: AtomicBool = AtomicBool::new(false);
        if IS_RUNNING.swap(true, Ordering::Relaxed) {
            return;
        }
        // The thread must not keep a database open.
        let state = Arc::downgrade(&self.state);
        background::spawn("prefetch", move || {
            // The reader reports an error when it gets to the row.
            let _ = rows.iter().try_for_each(|(table, key)| {
                state.upgrade()?.get_latest(*table, key).ok().map(drop)
            });
            IS_RUNNING.store(false, Ordering::Relaxed);
        });
    }

    fn report_corruption(&self, error: io::Error) -> io::Error {
        self.state.report_corruption(error)
    }
}

impl Snapshot for StateSnapshot {
    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> io::Result<Vec<Row>> {
        self.scan_with_options(table, (from, to), limit, Direction::Descending, self.read_options())
    }

    fn get_or_derive(
        &self,
        key: DerivedKey,
        derive: &mut dyn FnMut() -> io::Result<Vec<u8>>,
    ) -> io::Result<Arc<[u8]>> {
        self.state.derived.get_or_insert_with(&key, || derive().map(Arc::from))
    }
}

fn unsupported_error() -> io::Error {
    let message = "a partial snapshot cannot read other rows of this table";
    io::Error::new(io::ErrorKind::Unsupported, message)
}

/// Feeds the length of `bytes`, followed by `bytes`, into `hash`.
fn hash_field(hash: &mut Sha256, bytes: &[u8]) {
    hash.update((bytes.len() as u64).to_be_bytes());
    hash.update(bytes);
}
