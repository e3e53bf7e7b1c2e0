//! The tables of the machine's state, and how it reads and writes them.
//!
//! `keys.rs` defines the keys. The store passes a [`View`] to the machine, and a [`Snapshot`] to queries. An
//! [`Overlay`] puts the writes of the current batch on top of the view, so that a command sees the writes of earlier
//! ones.

use std::collections::BTreeMap;
use std::io;
use std::ops::Deref;

use foldhash::fast::RandomState;
use indexmap::IndexMap;
use serde::Serialize;
use serde::de::DeserializeOwned;

use tallykeep_primitives::codec::{self, Format, Record};
use tallykeep_primitives::corruption::Corruption;

/// A table of the machine's state: an ordered map from bytes to bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// The machine's own registers; see [`super::Machine`].
    Register,
    /// Objects: `namespace ‖ id` → [`super::object::ObjectRecord`].
    Object,
    /// Limiter cells: `namespace ‖ id ‖ identifier` → [`super::limits::limiter::Cell`]. And, cached like them,
    /// [`super::limits::limiter::Meters`].
    Cell,
    /// Times at which something is due: see [`super::keys::alarm`].
    Alarm,
    /// Idempotency keys: `key` → [`super::cluster::idempotency::KeyRecord`].
    Key,
    /// Reservations: `id` → [`super::limits::reservation::ReservationRecord`].
    Reservation,
    /// Audit entries: `shard ‖ sequence` → [`super::audit::EntryRecord`].
    Entry,
    /// The Merkle trees of audit shards: `shard ‖ level ‖ number` → the root of a complete subtree with `256^level`
    /// entries. At level 0, the leaf of an entry that has expired.
    Tree,
    /// Audit index: `shard ‖ field ‖ term ‖ sequence` → nothing. Also the rows of [`super::audit::feed`].
    Index,
    /// Audit shards by date: `namespace ‖ day` → the object's id.
    Day,
    /// Sessions: `session` → [`super::cluster::session::SessionRecord`].
    Session,
    /// Outcomes that a session has not confirmed: `session ‖ sequence` → outcomes.
    Answer,
}

impl Table {
    /// Every table.
    pub const ALL: [Table; 12] = [
        Table::Register,
        Table::Object,
        Table::Cell,
        Table::Alarm,
        Table::Key,
        Table::Reservation,
        Table::Entry,
        Table::Tree,
        Table::Index,
        Table::Day,
        Table::Session,
        Table::Answer,
    ];

    /// The table's stable name on disk.
    pub fn name(self) -> &'static str {
        match self {
            Table::Register => "register",
            Table::Object => "object",
            Table::Cell => "cell",
            Table::Alarm => "alarm",
            Table::Key => "key",
            Table::Reservation => "reservation",
            Table::Entry => "entry",
            Table::Tree => "tree",
            Table::Index => "index",
            Table::Day => "day",
            Table::Session => "session",
            Table::Answer => "answer",
        }
    }
}

/// One write to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Sets a row.
    Put {
        /// The row's table.
        table: Table,
        /// The row's key.
        key: Vec<u8>,
        /// The row's new value.
        value: Vec<u8>,
    },
    /// Removes a row.
    Delete {
        /// The row's table.
        table: Table,
        /// The row's key.
        key: Vec<u8>,
    },
    /// Removes all rows of a range of keys.
    DeleteRange {
        /// The rows' table.
        table: Table,
        /// The start of the range, inclusive.
        from: Vec<u8>,
        /// The end of the range, exclusive.
        to: Vec<u8>,
    },
}

/// A row: its key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// The state that the machine reads: as of the log entry before the one that is being applied.
///
/// An error is a local fault (the disk). It stops the node and is never an outcome.
pub trait View {
    /// The value of `key`, if the row exists.
    ///
    /// # Errors
    /// If the store cannot be read.
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// The first `limit` rows from `from` (inclusive) to `to` (exclusive), in key order.
    ///
    /// # Errors
    /// If the store cannot be read.
    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>>;

    /// Reports a corrupt row to the store, and returns the error to pass on to the caller.
    fn report_damage(&self, error: io::Error) -> io::Error {
        error
    }
}

/// A consistent state for reading: a [`View`] that can also be read backwards.
pub trait Snapshot: View + Send + Sync {
    /// The last `limit` rows from `from` (inclusive) to `to` (exclusive), in descending key order.
    ///
    /// # Errors
    /// If the store cannot be read.
    fn scan_back(&self, table: Table, from: &[u8], to: &[u8], limit: usize)
    -> io::Result<Vec<Row>>;

    /// Calls `show` with the rows from `from` (inclusive) to `to` (exclusive), in key order, until it returns `false`.
    /// `_many` means that it pays to read ahead.
    ///
    /// # Errors
    /// If the store cannot be read.
    fn each(
        &self,
        table: Table,
        (from, to): (&[u8], &[u8]),
        _many: bool,
        show: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        let rows = self.scan(table, from, to, usize::MAX)?;
        let _ = rows.iter().all(|(key, value)| show(key, value));
        Ok(())
    }

    /// Calls `show` with the values of `keys` until it returns `false`; `None` stands for a missing row. `keys` must
    /// ascend.
    ///
    /// # Errors
    /// If the store cannot be read.
    fn each_of(
        &self,
        table: Table,
        keys: &[Vec<u8>],
        show: &mut dyn FnMut(Option<&[u8]>) -> bool,
    ) -> io::Result<()> {
        for key in keys {
            if !show(self.get(table, key)?.as_deref()) {
                break;
            }
        }
        Ok(())
    }
}

/// A snapshot that has the cells of some limiters. Functions that read a cell take this type, so they cannot be given
/// a snapshot [without cells](Source::without_cells).
pub struct CellSnapshot(pub Box<dyn Snapshot>);

impl Deref for CellSnapshot {
    type Target = dyn Snapshot;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

/// Creates snapshots of the state.
pub trait Source: Send + Sync + 'static {
    /// Returns the current audit log and objects. It costs next to nothing. Reading a cell, or another table whose
    /// newest rows the store has only in memory, returns an error.
    fn without_cells(&self) -> Box<dyn Snapshot> {
        self.with_cells(Vec::new()).0
    }

    /// The same, and the cells under `keys`.
    fn with_cells(&self, keys: Vec<Vec<u8>>) -> CellSnapshot;

    /// Returns the whole current state. The store first writes the rows that it has only in memory.
    ///
    /// # Errors
    /// If the store cannot be written.
    fn whole(&self) -> io::Result<Box<dyn Snapshot>>;
}

/// The rows that a batch has written in one table; `None` for a deleted row. They stay in the order of their first
/// writes, which does not depend on the hashes.
type Written = IndexMap<Vec<u8>, Option<Vec<u8>>, RandomState>;

/// A [`View`] with the writes of the current batch on top.
pub(super) struct Overlay<'a> {
    view: &'a dyn View,
    rows: [Written; Table::ALL.len()],
    /// How many rows a table gets room for with its first one.
    capacity: usize,
    /// The deleted ranges. They only belong to shards that no later command of the batch can read.
    ranges: Vec<(Table, Vec<u8>, Vec<u8>)>,
    /// What the writes since a savepoint have replaced, the last one last.
    undo: Option<Vec<Replaced>>,
}

/// A row as it was before a write. `value` is `None` if the batch had not written it, and `Some(None)` if the batch had
/// deleted it.
struct Replaced {
    table: Table,
    key: Vec<u8>,
    value: Option<Option<Vec<u8>>>,
}

/// Reads and decodes a row, if it is there.
///
/// # Errors
/// If the store cannot be read, or the row cannot be decoded.
pub fn read<T: Record>(view: &dyn View, table: Table, key: &[u8]) -> io::Result<Option<T>> {
    read_as(&T::FORMAT, view, table, key)
}

/// [`read`] for a value that is not a [`Record`].
///
/// # Errors
/// As that.
pub fn read_as<T: Serialize + DeserializeOwned>(
    format: &Format<T>,
    view: &dyn View,
    table: Table,
    key: &[u8],
) -> io::Result<Option<T>> {
    view.get(table, key)?.map(|value| format.decode_stored(&value)).transpose()
}

/// The error for a state that no batch can have produced.
pub(super) fn damaged(what: &str) -> io::Error {
    Corruption::error(what)
}

impl<'a> Overlay<'a> {
    /// An overlay for a batch that will write about `capacity` rows into a table.
    pub(super) fn new(view: &'a dyn View, capacity: usize) -> Self {
        Self { view, rows: Default::default(), capacity, ranges: Vec::new(), undo: None }
    }

    fn rows(&mut self, table: Table) -> &mut Written {
        &mut self.rows[table as usize]
    }

    /// Sets a savepoint. Until [`Self::end_savepoint`], no range may be deleted.
    pub(super) fn set_savepoint(&mut self) {
        self.undo = Some(Vec::new());
    }

    /// Keeps the writes since the savepoint, or undoes them.
    pub(super) fn end_savepoint(&mut self, is_kept: bool) {
        let undo = self.undo.take().unwrap_or_default();
        for Replaced { table, key, value } in undo.into_iter().rev().filter(|_| !is_kept) {
            match value {
                Some(value) => self.rows(table).insert(key, value),
                // Always the last row, because rows that were added later are gone already.
                None => self.rows(table).swap_remove(&key),
            };
        }
    }

    fn set(&mut self, table: Table, key: Vec<u8>, value: Option<Vec<u8>>) {
        let undone = self.undo.is_some().then(|| key.clone());
        let capacity = self.capacity;
        let rows = self.rows(table);
        if rows.is_empty() {
            rows.reserve(capacity);
        }
        let value = rows.insert(key, value);
        if let (Some(undo), Some(key)) = (&mut self.undo, undone) {
            undo.push(Replaced { table, key, value });
        }
    }

    /// Encodes a value and puts it into a row.
    pub(super) fn write<T: Record>(&mut self, table: Table, key: Vec<u8>, value: &T) {
        self.put(table, key, codec::encode(value));
    }

    pub(super) fn put(&mut self, table: Table, key: Vec<u8>, value: Vec<u8>) {
        self.set(table, key, Some(value));
    }

    pub(super) fn delete(&mut self, table: Table, key: Vec<u8>) {
        self.set(table, key, None);
    }

    /// Deletes a range of rows, including this batch's own. The batch must not read the range again.
    pub(super) fn delete_range(&mut self, table: Table, from: Vec<u8>, to: Vec<u8>) {
        self.rows(table).retain(|key, _| *key < from || *key >= to);
        self.ranges.push((table, from, to));
    }

    /// The batch's writes: ranges first, then the rows by table, each in the order of their first writes.
    pub(super) fn into_writes(self) -> Vec<Write> {
        let rows = self.rows.iter().map(IndexMap::len).sum::<usize>();
        // The machine adds its own registers.
        let mut writes = Vec::with_capacity(self.ranges.len() + rows + 1);
        let ranges = self.ranges.into_iter();
        writes.extend(ranges.map(|(table, from, to)| Write::DeleteRange { table, from, to }));
        for (table, rows) in Table::ALL.into_iter().zip(self.rows) {
            writes.extend(rows.into_iter().map(|(key, value)| match value {
                Some(value) => Write::Put { table, key, value },
                None => Write::Delete { table, key },
            }));
        }
        writes
    }
}

impl View for Overlay<'_> {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match self.rows[table as usize].get(key) {
            Some(value) => Ok(value.clone()),
            None => self.view.get(table, key),
        }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        let is_inside = |key: &[u8]| from <= key && key < to;
        let own = || self.rows[table as usize].iter().filter(|(key, _)| is_inside(key));
        // Each row that this batch deleted may hide a row of the view, so read that many more.
        let hidden = own().filter(|(_, value)| value.is_none()).count();
        let mut merged: BTreeMap<Vec<u8>, Vec<u8>> =
            self.view.scan(table, from, to, limit.saturating_add(hidden))?.into_iter().collect();
        for (key, value) in own() {
            match value {
                Some(value) => merged.insert(key.clone(), value.clone()),
                None => merged.remove(key),
            };
        }
        Ok(merged.into_iter().take(limit).collect())
    }
}
