//! Reads limiter cells before the entries that need them are applied.
//!
//! Entries are applied sequentially, and the cell of a rarely checked identifier has to be read from disk. So while an
//! entry is being synced and replicated, other threads load its cells into memory. The cells of frequently checked
//! identifiers are already in memory, and nothing is read ahead while entries need only those.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use openraft::EntryPayload;
use parking_lot::RwLock;
use tokio::task::spawn_blocking;

use tallykeep_machine::Batch;
use tallykeep_storage::StateStorage;
use tallykeep_storage::bounds::READ_KEYS_MAX;

use crate::types::Entry;

/// Cells are prefetched only if the last entry had at least this many cache misses. With fewer misses, waking a thread
/// takes longer than reading the cells.
const CELLS_MIN: usize = 8;
/// The maximum number of threads that read the cells of one entry.
const THREADS_MAX: usize = 4;
/// Number of log entries for which prefetching is skipped after an entry without cache misses. The cells of these
/// entries are usually cached too.
const SKIPPED_MAX: usize = 15;
/// Cells are prefetched only for appends of at most this many entries. A node that receives more entries at once is
/// catching up, and applies them immediately.
const ENTRIES_MAX: usize = 4;

/// The read-ahead state, shared by the log, which receives entries, and the state machine, which applies them.
pub(crate) struct ReadAhead {
    store: Arc<dyn StateStorage>,
    version_max: u8,
    /// Number of cache misses since the last entry was applied.
    missed: AtomicUsize,
    /// Whether the last entry had enough cache misses for reading ahead to be worthwhile.
    pays: AtomicBool,
    /// Number of upcoming log entries for which prefetching is skipped.
    trusted: AtomicUsize,
    /// Held by each thread that reads ahead.
    reading: RwLock<()>,
}

impl ReadAhead {
    pub(crate) fn new(store: Arc<dyn StateStorage>, version_max: u8) -> Self {
        let (missed, pays, trusted, reading) = Default::default();
        Self { store, version_max, missed, pays, trusted, reading }
    }

    /// Starts loading the cells that `entries` need. The entries are in the log, but not applied yet.
    pub(crate) fn start_prefetch(self: &Arc<Self>, entries: &[Entry]) {
        if entries.len() > ENTRIES_MAX || !self.pays.load(Ordering::Relaxed) {
            return;
        }
        for entry in entries {
            let EntryPayload::Normal(batch) = &entry.payload else { continue };
            let all = self.clone();
            let batch = batch.clone();
            spawn_blocking(move || {
                // The state machine reports decoding errors.
                let Ok(batch) = batch.decode(all.version_max) else { return };
                let cells = batch.cell_keys();
                let share = cells.len().div_ceil(THREADS_MAX).max(READ_KEYS_MAX);
                for cells in cells.chunks(share) {
                    let all = all.clone();
                    let cells = cells.to_vec();
                    spawn_blocking(move || {
                        let _reading = all.reading.read();
                        // A read error occurs again, and is reported, when the entry is applied.
                        let _ = all.prefetch_cells(cells);
                    });
                }
            });
        }
    }

    /// Loads the cells that an entry needs, right before it is applied.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub(crate) fn finish_prefetch(&self, batch: &Batch) -> io::Result<()> {
        // Waits for the threads that are reading them.
        drop(self.reading.write());
        // Only one thread applies entries.
        let trusted = self.trusted.load(Ordering::Relaxed);
        if trusted > 0 {
            self.trusted.store(trusted - 1, Ordering::Relaxed);
            return Ok(());
        }
        self.prefetch_cells(batch.cell_keys())?;
        let missed = self.missed.swap(0, Ordering::Relaxed);
        self.pays.store(missed >= CELLS_MIN, Ordering::Relaxed);
        self.trusted.store(if missed == 0 { SKIPPED_MAX } else { 0 }, Ordering::Relaxed);
        Ok(())
    }

    fn prefetch_cells(&self, cells: Vec<Vec<u8>>) -> io::Result<()> {
        let missed = self.store.prefetch_cells(cells)?;
        self.missed.fetch_add(missed, Ordering::Relaxed);
        Ok(())
    }
}
