//! The tables of the machine's state, and how it reads and writes them.
//!
//! `keys.rs` defines the keys. The store passes a [`View`] to the machine, and a [`Snapshot`] to queries. An
//! [`Overlay`] puts the writes of the current batch on top of the view, so that a command sees the writes of earlier
//! ones.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use foldhash::fast::RandomState;
use indexmap::IndexMap;
use serde::Serialize;
use serde::de::DeserializeOwned;

use tallykeep_primitives::codec::{self, Format, Record};
use tallykeep_primitives::corruption::Corruption;

use crate::decoded::{DecodedRows, is_cached};

tallykeep_primitives::named_enum! {
    /// A table of the machine's state: an ordered map from bytes to bytes. Its name is stored on disk.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Table {
        /// Global values such as counters, settings, policies and tokens; see [`super::Machine`].
        Register = "register",
        /// Objects: `namespace ‖ id` → [`super::object::ObjectRecord`].
        Object = "object",
        /// Limiter cells: `namespace ‖ id ‖ identifier` → [`super::limits::limiter::Cell`]. Also contains
        /// [`super::limits::billing::Account`]s, so that they share the cells' cache.
        Cell = "cell",
        /// Rows that schedule work for a given time, such as an expiry: see [`super::keys::alarm`].
        Alarm = "alarm",
        /// Idempotency keys: `key` → [`super::cluster::idempotency::KeyRecord`].
        Key = "key",
        /// Reservations: `id` → [`super::limits::reservation::ReservationRecord`].
        Reservation = "reservation",
        /// Audit entries that are not packed: `shard ‖ sequence` → [`super::audit::EntryRecord`].
        Entry = "entry",
        /// The Merkle trees of audit shards: `shard ‖ level ‖ number` → the root of a complete subtree with `256^level`
        /// entries. At level 0, the leaf of an entry that has expired.
        Tree = "tree",
        /// The rows of [`super::audit::index`] and of [`super::audit::feed`].
        Index = "index",
        /// Audit shards by date: `namespace ‖ day` → the object's id.
        Day = "day",
        /// Sessions: `session` → [`super::cluster::session::SessionRecord`].
        Session = "session",
        /// Outcomes that a session has not acknowledged: `session ‖ sequence` → outcomes.
        Outcome = "outcome",
        /// Closed periods, finished grants and the histories of grants, while anything may refer to them: see [`super::limits::billing`].
        Billing = "billing",
        /// The times and the indexed fields of each block of audit entries: see [`super::audit::store`].
        Summary = "summary",
        /// The bodies and the salts of each block of audit entries, and the entries that are too large for a block.
        Text = "text",
        /// The [value filter](super::audit::value_filter) of each block of audit entries.
        Filter = "filter",
        /// The value filter of each audit entry that is too large for a block.
        OverflowFilter = "overflow_filter",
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

/// Read access to the machine's tables, as of the log entry before the one that is being applied.
///
/// An error is a local fault (the disk). It stops the node and is never an outcome.
pub trait View {
    /// Returns the value of `key`, if the row exists.
    ///
    /// # Errors
    /// If the store cannot be read.
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Returns the first `limit` rows from `from` (inclusive) to `to` (exclusive), in key order.
    ///
    /// # Errors
    /// If the store cannot be read.
    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>>;

    /// Announces that these rows will probably be read soon, so that the store can load them on an idle core.
    fn prefetch(&self, _rows: Vec<(Table, Vec<u8>)>) {}

    /// Returns how much memory the machine may use to keep rows decoded from one batch to the next, in bytes.
    fn decoded_cache_bytes(&self) -> usize {
        0
    }

    /// Reports a corrupt row to the store, and returns the error to pass on to the caller.
    fn report_corruption(&self, error: io::Error) -> io::Error {
        error
    }
}

/// A consistent state for reading: a [`View`] that can also be read backwards.
pub trait Snapshot: View + Send + Sync {
    /// Returns the last `limit` rows from `from` (inclusive) to `to` (exclusive), in descending key order.
    ///
    /// # Errors
    /// If the store cannot be read.
    fn scan_back(&self, table: Table, from: &[u8], to: &[u8], limit: usize)
    -> io::Result<Vec<Row>>;

    /// Calls `work` on this thread, and at the same time on the other cores that a query may use.
    fn run_on_cores(&self, work: &(dyn Fn() + Sync)) {
        work();
    }

    /// Returns the result of `derive`, which a store may have cached under `key`.
    ///
    /// # Errors
    /// Any error of `derive`.
    fn get_or_derive(
        &self,
        _key: DerivedKey,
        derive: &mut dyn FnMut() -> io::Result<Vec<u8>>,
    ) -> io::Result<Arc<[u8]>> {
        derive().map(Arc::from)
    }
}

/// Names a value that queries compute from the entries of an audit shard. A key determines its value for good, so a cache
/// needs no invalidation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DerivedKey {
    /// The [fingerprints](crate::audit::index::list_fingerprints) of some entries of one block.
    Fingerprints {
        /// The shard's number.
        shard: u64,
        /// The entries' sequence numbers.
        sequences: Range<u64>,
        /// The number of redacted entries in the shard. Only a redaction changes an entry.
        redacted: u64,
    },
    /// The leaf hashes of some entries.
    LeafHashes {
        /// The shard's number.
        shard: u64,
        /// The entries' sequence numbers.
        sequences: Range<u64>,
    },
}

/// A snapshot that includes selected limiter cells. Functions that read a cell take this type, so they cannot be given
/// a snapshot [without cells](SnapshotSource::snapshot_without_cells).
#[derive(derive_more::Deref)]
#[deref(forward)]
pub struct CellSnapshot(pub Box<dyn Snapshot>);

/// Creates snapshots of the state.
pub trait SnapshotSource: Send + Sync + 'static {
    /// Returns a cheap snapshot of the audit logs and objects. Reading a cell from it returns an error, as does reading
    /// any other table whose newest rows are only in memory.
    fn snapshot_without_cells(&self) -> Box<dyn Snapshot> {
        self.snapshot_with_cells(Vec::new()).0
    }

    /// Returns a snapshot like [`Self::snapshot_without_cells`] that also includes the cells with the given `keys`.
    fn snapshot_with_cells(&self, keys: Vec<Vec<u8>>) -> CellSnapshot;

    /// Returns a snapshot of the whole state. The store first flushes the rows that are only in memory.
    ///
    /// # Errors
    /// If the store cannot be written.
    fn full_snapshot(&self) -> io::Result<Box<dyn Snapshot>>;
}

/// The rows that a batch has written in one table; `None` for a deleted row. The map keeps the order in which the rows
/// were first written, so iteration is deterministic.
type TableWrites = IndexMap<Vec<u8>, Option<Vec<u8>>, RandomState>;

/// A [`View`] with the writes of the current batch on top.
pub struct Overlay<'a> {
    view: &'a dyn View,
    rows: [TableWrites; Table::ALL.len()],
    decoded: RefCell<DecodedRows>,
    /// The number of cells or entries to allocate on the first write of one.
    capacity: usize,
    /// The key ranges that the batch has deleted. They belong only to shards that no later command of the batch can
    /// read.
    ranges: Vec<(Table, Vec<u8>, Vec<u8>)>,
    /// The undo log since the savepoint, oldest write first.
    undo: Option<Vec<UndoRecord>>,
}

/// A row as it was before a write. `value` is `None` if the batch had not written it, and `Some(None)` if the batch had
/// deleted it.
struct UndoRecord {
    table: Table,
    key: Vec<u8>,
    value: Option<Option<Vec<u8>>>,
}

/// Reads and decodes a row, if it exists.
///
/// # Errors
/// If the store cannot be read, or the row cannot be decoded.
pub fn read<T: Record>(view: &dyn View, table: Table, key: &[u8]) -> io::Result<Option<T>> {
    read_as(&T::FORMAT, view, table, key)
}

/// Reads a row and decodes it with `format`. Use this for values that are not a [`Record`].
///
/// # Errors
/// If the store cannot be read, or the row cannot be decoded.
pub fn read_as<T: Serialize + DeserializeOwned>(
    format: &Format<T>,
    view: &dyn View,
    table: Table,
    key: &[u8],
) -> io::Result<Option<T>> {
    view.get(table, key)?.map(|value| format.decode_stored(&value)).transpose()
}

/// Returns a `Corruption` error, for a state that no batch can have produced.
pub(super) fn corrupt(message: &str) -> io::Error {
    Corruption::error(message)
}

impl<'a> Overlay<'a> {
    /// Creates an overlay for a batch that will write about `capacity` cells or entries.
    pub fn new(view: &'a dyn View, capacity: usize) -> Self {
        let decoded = RefCell::default();
        Self { view, rows: Default::default(), decoded, capacity, ranges: Vec::new(), undo: None }
    }

    /// Continues with the cache of decoded rows from the previous batch, whose writes the view must contain.
    pub(super) fn with_decoded(self, mut decoded: DecodedRows) -> Self {
        decoded.resize(self.view.decoded_cache_bytes());
        Self { decoded: decoded.into(), ..self }
    }

    /// Removes the cache of decoded rows, for the next batch.
    pub(super) fn take_decoded(&mut self) -> DecodedRows {
        self.decoded.take()
    }

    fn table_writes(&mut self, table: Table) -> &mut TableWrites {
        &mut self.rows[table as usize]
    }

    /// Sets a savepoint. Until [`Self::end_savepoint`], no range may be deleted.
    pub(super) fn set_savepoint(&mut self) {
        self.undo = Some(Vec::new());
    }

    /// Ends the savepoint. Keeps the writes since then if `commit` is true, and rolls them back otherwise.
    pub(super) fn end_savepoint(&mut self, commit: bool) {
        let undo = self.undo.take().unwrap_or_default();
        if commit {
            return;
        }
        for UndoRecord { table, key, value } in undo.into_iter().rev() {
            self.decoded.get_mut().take(table, &key);
            match value {
                Some(value) => self.table_writes(table).insert(key, value),
                // Always the last row, because rows that were added later are gone already.
                None => self.table_writes(table).swap_remove(&key),
            };
        }
    }

    fn set(&mut self, table: Table, key: Vec<u8>, value: Option<Vec<u8>>) {
        let undone = self.undo.is_some().then(|| key.clone());
        let capacity = self.capacity;
        let rows = self.table_writes(table);
        if rows.is_empty() && matches!(table, Table::Cell | Table::Entry) {
            rows.reserve(capacity);
        }
        let value = rows.insert(key, value);
        if let (Some(undo), Some(key)) = (&mut self.undo, undone) {
            undo.push(UndoRecord { table, key, value });
        }
    }

    /// Encodes a record and writes it to a row.
    pub(super) fn write<T: Record>(&mut self, table: Table, key: Vec<u8>, value: &T) {
        self.put(table, key, codec::encode(value));
    }

    /// Reads a row that the caller will probably change, and then pass to [`Self::write_and_cache`].
    pub(super) fn read_for_update<T: Record + Debug + PartialEq + 'static>(
        &self,
        table: Table,
        key: &[u8],
    ) -> io::Result<Option<Box<T>>> {
        let cached = self.decoded.borrow_mut().take(table, key);
        let Some(value) = cached.and_then(|value| value.downcast().ok()) else {
            return Ok(read(self, table, key)?.map(Box::new));
        };
        debug_assert_eq!(read::<T>(self, table, key)?.as_ref(), Some(&*value), "a cached row");
        Ok(Some(value))
    }

    /// Writes a row like [`Self::write`], and keeps its value for the next [`Self::read_for_update`].
    pub(super) fn write_and_cache<T: Record + Send + Sync + 'static>(
        &mut self,
        table: Table,
        key: Vec<u8>,
        value: Box<T>,
    ) {
        let row = codec::encode(&*value);
        self.decoded.get_mut().put(table, &key, value, row.len());
        self.set(table, key, Some(row));
    }

    pub(super) fn put(&mut self, table: Table, key: Vec<u8>, value: Vec<u8>) {
        self.decoded.get_mut().take(table, &key);
        self.set(table, key, Some(value));
    }

    pub(super) fn delete(&mut self, table: Table, key: Vec<u8>) {
        self.decoded.get_mut().take(table, &key);
        self.set(table, key, None);
    }

    /// Deletes a range of rows, including this batch's own. The batch must not read the range again.
    pub(super) fn delete_range(&mut self, table: Table, from: Vec<u8>, to: Vec<u8>) {
        debug_assert!(!is_cached(table), "decoded rows would outlast the range");
        self.table_writes(table).retain(|key, _| *key < from || *key >= to);
        self.ranges.push((table, from, to));
    }

    /// Returns the batch's writes: range deletions first, then the rows by table, each in the order of their first
    /// writes.
    pub fn into_writes(self) -> Vec<Write> {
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
