//! A snapshot of the state, which can be read for any length of time.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use rocksdb::{ReadOptions, Snapshot as RocksSnapshot};
use sha2::{Digest, Sha256};

use tallykeep_machine::{Row, Snapshot, Table, View};
use tallykeep_primitives::bounds::{READ_INDEX_ROWS_MAX, READ_ROWS_FIRST};

use super::current::is_write_back;
use super::db::{Direction, Marks, StateDb};
use crate::bounds::READ_AHEAD_BYTES;

/// A consistent state that does not change while writes continue, or even while another state is installed. It keeps
/// disk space in use, so it should not live for hours.
pub(crate) struct StateSnapshot {
    /// Borrows from `state`. It is declared first, because fields are dropped in order.
    snapshot: RocksSnapshot<'static>,
    state: Arc<StateDb>,
    /// `None` if the state is whole, and all of it can be read. Otherwise RocksDB may lack rows of some tables, and
    /// only these cells of them can be read.
    cells: Option<HashMap<Vec<u8>, Held>>,
}

/// The row that was held back in memory when the snapshot was made, if any: its value, or `None` if it was deleted.
pub(crate) type Held = Option<Option<Vec<u8>>>;

impl StateSnapshot {
    /// A snapshot of `state` as it is now. Without `cells`, the state must be whole. Nothing may be committed between
    /// the read of `cells` and this call.
    #[expect(unsafe_code, reason = "the snapshot and what it borrows from live in one value")]
    pub(crate) fn new(state: Arc<StateDb>, cells: Option<HashMap<Vec<u8>, Held>>) -> Self {
        // SAFETY: the reference is to what the `Arc` owns, which neither moves nor goes while the
        // `Arc` is there. The `Arc` is kept beside the only thing made from the reference, is never
        // replaced, and is dropped after it. Nothing hands out either field or the lifetime: all
        // methods borrow from `self`.
        let borrowed: &'static StateDb = unsafe { &*Arc::as_ptr(&state) };
        Self { snapshot: borrowed.db().snapshot(), state, cells }
    }

    fn check(&self, table: Table) -> io::Result<()> {
        if self.cells.is_some() && is_write_back(table) { Err(unsupported()) } else { Ok(()) }
    }

    /// The position of this state in the log.
    ///
    /// # Errors
    /// If the store cannot be read, or the state is not whole.
    pub(crate) fn marks(&self) -> io::Result<Marks> {
        self.state.marks(self.options())
    }

    /// See [`crate::StateStorage::content_hash`].
    ///
    /// The hash covers the name of each table, its rows, and a zero byte. A row is a byte 1, its key and its value. The
    /// length of each name, key and value precedes it (8 bytes, big-endian).
    ///
    /// # Errors
    /// If the store cannot be read, or the state is not whole; `Interrupted` if `is_wanted` returned false.
    pub(crate) fn content_hash(&self, is_wanted: &dyn Fn() -> bool) -> io::Result<[u8; 32]> {
        let mut hash = Sha256::new();
        let (mut rows, mut goes_on) = (0, true);
        for table in Table::ALL {
            add(&mut hash, table.name().as_bytes());
            let mut options = self.options();
            // All rows are read once. They must not evict frequently read blocks from the cache.
            options.fill_cache(false);
            self.check(table)?;
            self.state.each(table, (&[], None), Direction::Ascending, options, |key, value| {
                hash.update([1]);
                add(&mut hash, key);
                add(&mut hash, value);
                rows += 1;
                goes_on = rows % READ_INDEX_ROWS_MAX != 0 || is_wanted();
                goes_on
            })?;
            if !goes_on {
                return Err(io::Error::new(io::ErrorKind::Interrupted, "the hash was cancelled"));
            }
            hash.update([0]);
        }
        Ok(hash.finalize().into())
    }

    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options
    }

    /// As [`Self::options`]. With `many`, reads ahead for many adjacent rows.
    fn options_for(&self, many: bool) -> ReadOptions {
        let mut options = self.options();
        if many {
            options.set_readahead_size(READ_AHEAD_BYTES);
        }
        options
    }
}

impl View for StateSnapshot {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match &self.cells {
            Some(cells) if table == Table::Cell => {
                if let Some(row) = cells.get(key).ok_or_else(unsupported)? {
                    return Ok(row.clone());
                }
            }
            _ => self.check(table)?,
        }
        self.state.get(table, key, &self.options())
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        self.check(table)?;
        let options = self.options_for(limit >= READ_ROWS_FIRST);
        self.state.scan(table, (from, Some(to)), limit, Direction::Ascending, options)
    }

    fn report_damage(&self, error: io::Error) -> io::Error {
        self.state.damaged(error)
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
        self.check(table)?;
        self.state.scan(table, (from, Some(to)), limit, Direction::Descending, self.options())
    }

    fn each(
        &self,
        table: Table,
        range: (&[u8], &[u8]),
        many: bool,
        show: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        self.check(table)?;
        let (from, to) = range;
        let mut options = self.options_for(many);
        // Many rows would evict what is read more often.
        options.fill_cache(!many);
        self.state.each(table, (from, Some(to)), Direction::Ascending, options, show)
    }

    fn each_of(
        &self,
        table: Table,
        keys: &[Vec<u8>],
        show: &mut dyn FnMut(Option<&[u8]>) -> bool,
    ) -> io::Result<()> {
        self.check(table)?;
        self.state.each_of(table, keys, &self.options(), show)
    }
}

fn unsupported() -> io::Error {
    let message = "a partial snapshot cannot read other rows of this table";
    io::Error::new(io::ErrorKind::Unsupported, message)
}

/// Adds the length of `bytes`, and then `bytes`.
fn add(hash: &mut Sha256, bytes: &[u8]) {
    hash.update((bytes.len() as u64).to_be_bytes());
    hash.update(bytes);
}
