//! Reads limiter cells before the entries that need them are applied.
//!
//! Entries are applied one after the other, and the cell of a rarely checked identifier is in a file. So while an entry is
//! being synced and replicated, other threads read its cells into memory. Those of frequent identifiers are there already:
//! as long as entries need no others, nothing is read ahead.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use openraft::EntryPayload;
use tokio::task::spawn_blocking;

use tallykeep_machine::Batch;
use tallykeep_storage::StateStorage;
use tallykeep_storage::bounds::READ_KEYS_MAX;

use crate::types::Entry;

/// Cells are read ahead if the last entry needed at least this many from a file. For fewer, it takes longer to wake a thread
/// than to read them.
const CELLS_MIN: usize = 8;
/// The maximum number of threads that read the cells of one entry.
const THREADS_MAX: usize = 4;
/// If all cells of an entry were in memory, those of the next 15 entries usually are too, and are not looked for.
const TRUSTED_MAX: usize = 15;
/// A node that receives more entries at once is catching up. It applies them right away.
const ENTRIES_MAX: usize = 4;

/// What the log, which receives entries, and the state machine, which applies them, share.
pub(crate) struct ReadAhead {
    store: Arc<dyn StateStorage>,
    version_max: u8,
    /// Cells that were not in memory, since the last entry was applied.
    missed: AtomicUsize,
    /// Whether the last entry needed enough of them.
    pays: AtomicBool,
    /// The number of next entries whose cells are not looked for.
    trusted: AtomicUsize,
    /// Held by each thread that reads ahead.
    reading: RwLock<()>,
}

impl ReadAhead {
    pub(crate) fn new(store: Arc<dyn StateStorage>, version_max: u8) -> Self {
        let (missed, pays, trusted, reading) = Default::default();
        Self { store, version_max, missed, pays, trusted, reading }
    }

    /// Starts to read what these entries need. The log has them, but they are not applied yet.
    pub(crate) fn start(self: &Arc<Self>, entries: &[Entry]) {
        if entries.len() > ENTRIES_MAX || !self.pays.load(Ordering::Relaxed) {
            return;
        }
        for entry in entries {
            let EntryPayload::Normal(batch) = &entry.payload else { continue };
            let (all, batch) = (self.clone(), batch.0.clone());
            spawn_blocking(move || {
                // If it cannot be decoded, the state machine says so.
                let Ok(batch) = Batch::decode(&batch, all.version_max) else { return };
                let cells = batch.cells();
                let share = cells.len().div_ceil(THREADS_MAX).max(READ_KEYS_MAX);
                for cells in cells.chunks(share) {
                    let (all, cells) = (all.clone(), cells.to_vec());
                    spawn_blocking(move || {
                        let _reading = all.reading.read().unwrap_or_else(PoisonError::into_inner);
                        // If they cannot be read, the same happens when the entry is applied.
                        let _ = all.load(cells);
                    });
                }
            });
        }
    }

    /// Loads the cells that an entry needs, right before it is applied.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub(crate) fn finish(&self, batch: &Batch) -> io::Result<()> {
        // Waits for the threads that are reading them.
        drop(self.reading.write().unwrap_or_else(PoisonError::into_inner));
        // Only one thread applies entries.
        let trusted = self.trusted.load(Ordering::Relaxed);
        if trusted > 0 {
            self.trusted.store(trusted - 1, Ordering::Relaxed);
            return Ok(());
        }
        self.load(batch.cells())?;
        let missed = self.missed.swap(0, Ordering::Relaxed);
        self.pays.store(missed >= CELLS_MIN, Ordering::Relaxed);
        self.trusted.store(if missed == 0 { TRUSTED_MAX } else { 0 }, Ordering::Relaxed);
        Ok(())
    }

    fn load(&self, cells: Vec<Vec<u8>>) -> io::Result<()> {
        let missed = self.store.load_cells(cells)?;
        self.missed.fetch_add(missed, Ordering::Relaxed);
        Ok(())
    }
}
