//! What Raft needs from a node's disk. A node implements it with RocksDB ([`LogStore`], [`StateStore`]), the simulation
//! in memory.
//!
//! [`LogStore`]: super::LogStore
//! [`StateStore`]: super::StateStore

use std::io;
use std::ops::Range;
use std::path::Path;

use tallykeep_machine::{Effects, Machine, Source, Table, View};
use tallykeep_runtime::damage::Damage;

use super::log::Meta;
use super::log::sync::Done;
use super::state::db::Marks;
use super::verify::TableFiles;

/// A log whose writes are readable at once, and durable in order. Callbacks report when they are durable.
pub trait LogStorage: Send + Sync + 'static {
    /// Appends entries, each with its index, which must follow the last one. They are readable when this returns.
    /// `done` is called when they are on disk.
    ///
    /// # Errors
    /// If the entries do not follow the last one (`InvalidInput`) or cannot be written. `done` is not called then.
    fn append(&self, entries: Vec<(u64, Vec<u8>)>, done: Done) -> io::Result<()>;

    /// The existing entries in `range`, in ascending order. Stops after the entry that reaches `max_bytes`, so it
    /// returns at least one entry if there is any.
    ///
    /// # Errors
    /// If the log cannot be read; `Corruption`, naming the index, for a damaged or missing entry.
    fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<(u64, Vec<u8>)>>;

    /// The last entry; `None` if the log has no entries.
    ///
    /// # Errors
    /// As [`LogStorage::read`].
    fn last(&self) -> io::Result<Option<(u64, Vec<u8>)>>;

    /// Removes the entries from `index` on. Does not sync: the next sync makes the removal durable too.
    ///
    /// # Errors
    /// If `index` is already purged (`InvalidInput`), or the log cannot be written.
    fn truncate_from(&self, index: u64) -> io::Result<()>;

    /// Removes the entries up to and including `index`, which may be greater than the last index. Stores `mark` as
    /// [`Meta::Purged`] in the same write. Memory and disk space are freed later.
    ///
    /// # Errors
    /// `InvalidInput` if the state on disk lacks the effects of one of these entries, see [`super::Flushed`]. Also if
    /// the log cannot be written.
    fn purge_to(&self, index: u64, mark: &[u8]) -> io::Result<()>;

    /// Stores `bytes` under `meta`. The next sync makes them durable.
    ///
    /// # Errors
    /// If the log cannot be written, or `meta` is [`Meta::Purged`] (`InvalidInput`).
    fn put_meta(&self, meta: Meta, bytes: &[u8]) -> io::Result<()>;

    /// Stores `bytes` under `meta`. `done` is called when they are on disk.
    ///
    /// # Errors
    /// As [`LogStorage::put_meta`]. `done` is not called then.
    fn put_meta_synced(&self, meta: Meta, bytes: &[u8], done: Done) -> io::Result<()> {
        self.put_meta(meta, bytes)?;
        self.sync(done)
    }

    /// The value that is stored under `meta`.
    ///
    /// # Errors
    /// If the log cannot be read, or the value is corrupt (`Corruption`).
    fn get_meta(&self, meta: Meta) -> io::Result<Option<Vec<u8>>>;

    /// The index of the last purged entry, if any was purged.
    fn purged_to(&self) -> Option<u64>;

    /// Removes the bytes of purged and truncated entries from the files too. A log in memory has none.
    ///
    /// # Errors
    /// [`EraseError::Busy`] while older entries are still being read.
    fn erase_purged(&self) -> Result<(), EraseError> {
        Ok(())
    }

    /// Calls `done` when all earlier writes are on disk.
    ///
    /// # Errors
    /// If the log has failed or is closed. `done` is not called then.
    fn sync(&self, done: Done) -> io::Result<()>;

    /// The approximate size of the entries from `index` on, in bytes.
    fn bytes_since(&self, index: u64) -> u64;

    /// Makes all writes durable, and closes the log: every later call fails.
    ///
    /// # Errors
    /// If the log has failed, now or before.
    fn close(&self) -> io::Result<()>;

    /// The table files in use, as they were written. A log in memory has none.
    ///
    /// # Errors
    /// If they cannot be listed.
    fn table_files(&self) -> io::Result<TableFiles> {
        Ok(TableFiles::default())
    }

    /// Sets the metrics of the log. A log in memory has none.
    ///
    /// # Errors
    /// If the log cannot be read.
    fn observe(&self) -> io::Result<()> {
        Ok(())
    }
}

/// The rows of a table from the first key (inclusive) to the second (exclusive).
pub type KeyRange = (Table, Vec<u8>, Vec<u8>);

/// Why data was not erased from the files.
#[derive(Debug, thiserror::Error)]
pub enum EraseError {
    /// The data is still in use, for the given reason. Try again soon.
    #[error("{0}")]
    Busy(String),
    /// A file cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The machine's tables, and their position in the log. A commit is readable at once, and on disk after the next flush.
pub trait StateStorage: View + Source {
    /// Writes the effects of the entries up to `index`, together with the marks of that entry: `applied` and, if it has
    /// changed, `membership`. They are readable at once, and on disk after a flush. A crash before the flush leaves all
    /// of them or none.
    ///
    /// # Errors
    /// If the state cannot be written: the node must stop.
    fn commit(
        &self,
        effects: Effects,
        index: u64,
        applied: Vec<u8>,
        membership: Option<Vec<u8>>,
    ) -> io::Result<()>;

    /// Loads these limiter cells into memory, together, because that costs less than one by one. The keys are sorted. Returns
    /// how many were not there; a state in memory has all. Several threads may load cells while others are committed.
    ///
    /// # Errors
    /// If the state cannot be read.
    fn load_cells(&self, _: Vec<Vec<u8>>) -> io::Result<usize> {
        Ok(0)
    }

    /// The position of the state in the log.
    fn marks(&self) -> Marks;

    /// The id of the data folder that this state belongs to; `None` if it was never set. A log with another id belongs
    /// to another node, or to an older data folder.
    ///
    /// # Errors
    /// If it cannot be read; `Corruption` if it is not an id.
    fn folder_id(&self) -> io::Result<Option<u128>>;

    /// Durably assigns this state to the data folder `id`.
    ///
    /// # Errors
    /// If it cannot be written.
    fn set_folder_id(&self, id: u128) -> io::Result<()>;

    /// The SHA-256 of all rows of all tables, and their position in the log. Equal states have equal hashes, even if
    /// their files differ. The marks are not part of the hash. Calls `is_wanted` from time to time, and stops when it
    /// returns false.
    ///
    /// # Errors
    /// If the state cannot be read or written; `Interrupted` if `is_wanted` returned false.
    fn content_hash(&self, is_wanted: &dyn Fn() -> bool) -> io::Result<(Marks, [u8; 32])>;

    /// Flushes everything that was committed before. Blocks until it is on disk.
    ///
    /// # Errors
    /// If the state cannot be written.
    fn flush(&self) -> io::Result<()>;

    /// Flushes, and makes a checkpoint in the folder `into`, which must not exist. Writes continue meanwhile. Returns
    /// the position of the checkpoint in the log.
    ///
    /// # Errors
    /// If the checkpoint cannot be made. Part of `into` may exist then.
    fn checkpoint(&self, into: &Path) -> io::Result<Marks>;

    /// Loads the machine from a checkpoint that was made here.
    ///
    /// # Errors
    /// If the checkpoint cannot be read.
    fn machine_at(&self, checkpoint: &Path) -> io::Result<Machine>;

    /// Replaces the state by the checkpoint in `verified`, which is left unchanged. The caller must have verified its
    /// manifest. Readers of the old state continue to read from it. A crash at any point leaves the old state or the
    /// new one.
    ///
    /// Nothing may be committed meanwhile.
    ///
    /// # Errors
    /// If the checkpoint cannot be opened. `InvalidInput` if it is behind the state that is flushed here, because the
    /// log may be purged up to there. The old state then stays the current one.
    fn install(&self, verified: &Path) -> io::Result<()>;

    /// The number of this state's files. A state that is installed has other files, and a higher number. A state in memory
    /// has no files.
    fn number(&self) -> u64 {
        0
    }

    /// Removes from the files what was overwritten or deleted in these ranges until now. Snapshots and checkpoints may still
    /// have it. A state in memory has no files.
    ///
    /// # Errors
    /// [`EraseError::Busy`] while a query or an export still reads an earlier state.
    fn erase(&self, _: &[KeyRange]) -> Result<(), EraseError> {
        Ok(())
    }

    /// The table files in use, as they were written. A state in memory has none.
    ///
    /// # Errors
    /// If they cannot be listed.
    fn table_files(&self) -> io::Result<TableFiles> {
        Ok(TableFiles::default())
    }

    /// Where this state, and everything else on its node, reports damage.
    fn damage(&self) -> &Damage;

    /// Sets the metrics of the state. A state in memory has none.
    ///
    /// # Errors
    /// If the state cannot be read.
    fn observe(&self) -> io::Result<()> {
        Ok(())
    }
}
