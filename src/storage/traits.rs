//! The storage interfaces that Raft uses. A node implements them with RocksDB ([`LogStore`], [`StateStore`]), and the
//! simulation implements them in memory.
//!
//! [`LogStore`]: super::LogStore
//! [`StateStore`]: super::StateStore

use std::io;
use std::ops::Range;
use std::path::Path;

use tallykeep_machine::{Effects, Machine, SnapshotSource, Table, View};
use tallykeep_runtime::corruption::CorruptionMonitor;

use super::log::Meta;
use super::log::sync::SyncCallback;
use super::state::db::StatePosition;
use super::verify::TableFiles;

/// Storage for the Raft log. Writes are readable immediately and become durable in order. Callbacks report when they
/// are durable.
pub trait LogStorage: Send + Sync + 'static {
    /// Appends `(index, entry)` pairs, whose indexes must continue the log without gaps. The entries are readable when
    /// this returns, and `done` is called when they are on disk.
    ///
    /// # Errors
    /// If the entries do not follow the last one (`InvalidInput`) or cannot be written. `done` is not called then.
    fn append(&self, entries: Vec<(u64, Vec<u8>)>, done: SyncCallback) -> io::Result<()>;

    /// Returns the stored entries in `range`, in ascending order. Stops once their total size reaches `max_bytes`, but
    /// returns at least one entry if any exists.
    ///
    /// # Errors
    /// If the log cannot be read; `Corruption`, naming the index, for a corrupt or missing entry.
    fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<(u64, Vec<u8>)>>;

    /// The last entry; `None` if the log has no entries.
    ///
    /// # Errors
    /// If the log cannot be read, or the entry is corrupt.
    fn last(&self) -> io::Result<Option<(u64, Vec<u8>)>>;

    /// Removes the entries from `index` on. Does not sync: the next sync makes the removal durable too.
    ///
    /// # Errors
    /// If `index` is already purged (`InvalidInput`), or the log cannot be written.
    fn truncate_from(&self, index: u64) -> io::Result<()>;

    /// Removes the entries up to and including `index`, which may be greater than the last index. Stores `marker` as
    /// [`Meta::Purged`] in the same write. Memory and disk space are freed later.
    ///
    /// # Errors
    /// `InvalidInput` if the state on disk lacks the effects of one of these entries, see [`super::Flushed`]. Also if
    /// the log cannot be written.
    fn purge_to(&self, index: u64, marker: &[u8]) -> io::Result<()>;

    /// Stores `bytes` under `meta`. The next sync makes them durable.
    ///
    /// # Errors
    /// If the log cannot be written, or `meta` is [`Meta::Purged`] (`InvalidInput`).
    fn put_meta(&self, meta: Meta, bytes: &[u8]) -> io::Result<()>;

    /// Stores `bytes` under `meta`. `done` is called when they are on disk.
    ///
    /// # Errors
    /// If the log cannot be written, or `meta` is [`Meta::Purged`]. `done` is not called then.
    fn put_meta_synced(&self, meta: Meta, bytes: &[u8], done: SyncCallback) -> io::Result<()> {
        self.put_meta(meta, bytes)?;
        self.sync(done)
    }

    /// The value that is stored under `meta`.
    ///
    /// # Errors
    /// If the log cannot be read, or the value is corrupt (`Corruption`).
    fn get_meta(&self, meta: Meta) -> io::Result<Option<Vec<u8>>>;

    /// The index of the last purged entry, if any was purged.
    fn last_purged_index(&self) -> Option<u64>;

    /// Physically removes purged and truncated entries from the log's files. Does nothing for an in-memory log.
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
    fn sync(&self, done: SyncCallback) -> io::Result<()>;

    /// The approximate size of the entries from `index` on, in bytes.
    fn bytes_since(&self, index: u64) -> u64;

    /// Makes all writes durable, and closes the log: every later call fails.
    ///
    /// # Errors
    /// If the log has failed, now or before.
    fn close(&self) -> io::Result<()>;

    /// Returns the log's live table files with their original checksums. An in-memory log has no files.
    ///
    /// # Errors
    /// If the files cannot be listed.
    fn table_files(&self) -> io::Result<TableFiles> {
        Ok(TableFiles::default())
    }

    /// Updates the log's gauges. Does nothing for an in-memory log.
    ///
    /// # Errors
    /// If the log cannot be read.
    fn update_metrics(&self) -> io::Result<()> {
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
    /// The next piece does not fit above the disk's reserve.
    #[error("it needs at least {} MB more free disk space", missing_bytes.div_ceil(1_000_000))]
    NoSpace {
        /// How much more space must be free.
        missing_bytes: u64,
    },
    /// A file cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Storage for the state machine's tables and the index of the last applied Raft log entry. A commit is readable
/// immediately, and is on disk after the next flush.
pub trait StateStorage: View + SnapshotSource {
    /// Atomically writes the effects of the entries up to `index`, together with that entry's metadata: `applied` and,
    /// if it has changed, `membership`. The write is readable immediately, and on disk after a flush.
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

    /// Prefetches limiter cells into the cache in one batch, which is cheaper than reading them one by one. The keys
    /// must be sorted. Returns the number of cache misses, which is 0 for an in-memory state. Safe to call from several
    /// threads during commits.
    ///
    /// # Errors
    /// If the state cannot be read.
    fn prefetch_cells(&self, _keys: Vec<Vec<u8>>) -> io::Result<usize> {
        Ok(0)
    }

    /// Returns the last applied Raft log entry, and the cluster membership at that entry.
    fn position(&self) -> StatePosition;

    /// Returns the id of the data directory that this state belongs to, or `None` if it was never set. A log with
    /// another id belongs to another node, or to an older data directory.
    ///
    /// # Errors
    /// If the id cannot be read; `Corruption` if it is invalid.
    fn data_dir_id(&self) -> io::Result<Option<u128>>;

    /// Durably assigns this state to the data directory `id`.
    ///
    /// # Errors
    /// If the id cannot be written.
    fn set_data_dir_id(&self, id: u128) -> io::Result<()>;

    /// Returns the last applied Raft log entry and the SHA-256 of all rows of all tables. The hash depends only on the
    /// rows, not on the file layout or the log index. Polls `keep_going` periodically, and stops when it returns false.
    ///
    /// # Errors
    /// If the state cannot be read or written; `Interrupted` if `keep_going` returned false.
    fn content_hash(&self, keep_going: &dyn Fn() -> bool) -> io::Result<(StatePosition, [u8; 32])>;

    /// Flushes everything that was committed before. Blocks until it is on disk.
    ///
    /// # Errors
    /// If the state cannot be written.
    fn flush(&self) -> io::Result<()>;

    /// Returns true if the last flush found the disk full. Commits then wait until a flush succeeds.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// Flushes the tables and creates a RocksDB checkpoint in `dir`, which must not exist. Writes continue meanwhile.
    /// Returns the last Raft log entry that the checkpoint includes.
    ///
    /// # Errors
    /// If the checkpoint cannot be created. `dir` may then be partly written.
    fn checkpoint(&self, dir: &Path) -> io::Result<StatePosition>;

    /// Loads the state machine from a checkpoint that this store created.
    ///
    /// # Errors
    /// If the checkpoint cannot be read.
    fn load_machine(&self, checkpoint: &Path) -> io::Result<Machine>;

    /// Replaces the state with a copy of the checkpoint in `dir`. The caller must have verified the checkpoint against
    /// its manifest. Existing readers continue to see the old state. A crash at any point leaves either the old state
    /// or the new one.
    ///
    /// Nothing may be committed meanwhile. On a full disk, this waits for space.
    ///
    /// # Errors
    /// If the checkpoint cannot be opened. `InvalidInput` if it is behind the flushed state, because the log may
    /// already be purged up to that position. The old state then remains current.
    fn install(&self, dir: &Path) -> io::Result<()>;

    /// Returns a counter that increases each time an installed snapshot replaces the database files. Returns 0 for an
    /// in-memory store.
    fn generation(&self) -> u64 {
        0
    }

    /// Physically removes overwritten and deleted rows in `ranges` from the state's files. Snapshots and checkpoints may
    /// still contain the rows. After an error, `ranges` has what is left to do. Does nothing for an in-memory state.
    ///
    /// # Errors
    /// [`EraseError::Busy`] while a query or an export still reads an earlier state. [`EraseError::NoSpace`] if
    /// continuing could leave less than `reserve_bytes` free.
    fn erase(&self, _ranges: &mut Vec<KeyRange>, _reserve_bytes: u64) -> Result<(), EraseError> {
        Ok(())
    }

    /// Compacts some of the files that contain deleted rows, if that frees a significant amount of space. Blocks until
    /// then. Call it repeatedly to free more. Does nothing for an in-memory state.
    ///
    /// # Errors
    /// If the state cannot be read or written.
    fn compact_deleted(&self) -> io::Result<()> {
        Ok(())
    }

    /// Returns the state's live table files with their original checksums. An in-memory state has no files.
    ///
    /// # Errors
    /// If the files cannot be listed.
    fn table_files(&self) -> io::Result<TableFiles> {
        Ok(TableFiles::default())
    }

    /// Returns the monitor to which this state, and every other part of its node, reports corruption.
    fn corruption_monitor(&self) -> &CorruptionMonitor;

    /// Updates the state's gauges. Does nothing for an in-memory state.
    ///
    /// # Errors
    /// If the state cannot be read.
    fn update_metrics(&self) -> io::Result<()> {
        Ok(())
    }
}
