//! The tables of the machine's state, and how it reads and writes them.
//!
//! `keys.rs` defines the keys. The store passes a [`View`] to the machine, and a [`Snapshot`] to queries. An
//! [`Overlay`] puts the writes of the current batch on top of the view, so that a command sees the writes of earlier
//! ones.

mod decoded;
mod overlay;

use std::io;
use std::ops::Range;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use tallykeep_primitives::codec::{Format, Record};
use tallykeep_primitives::corruption::Corruption;

pub(crate) use self::decoded::DecodedRows;
pub use self::overlay::Overlay;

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
    /// Sets a row that does not exist.
    Insert {
        /// The row's table.
        table: Table,
        /// The row's key.
        key: Vec<u8>,
        /// The row's value.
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
