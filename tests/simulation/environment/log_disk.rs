//! The Raft log of one process on its node's simulated disk. Like the real log in `storage/log/mod.rs`, it rejects
//! invalid writes, such as an append that leaves a gap or a purge beyond the flushed state.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_storage::{EraseError, Flushed, LogStorage, Meta, StateStorage, SyncCallback};

use crate::environment::disk::{Disk, DiskPart, LogDisk, LogWrite};
use crate::environment::lifecycle::Lifecycle;
use crate::environment::state_disk::ProcessState;
use crate::environment::world::lock;
use crate::invariants::versions;

/// Implements [`LogStorage`] on a simulated disk.
pub struct ProcessLog {
    disk: Disk,
    lifecycle: Arc<Lifecycle>,
    flushed: Flushed,
    corruption_monitor: CorruptionMonitor,
}

impl ProcessLog {
    /// Opens the Raft log on `disk`. The log may purge only the entries that `state` has flushed.
    pub fn open(disk: Disk, lifecycle: Arc<Lifecycle>, state: &ProcessState) -> Self {
        Self {
            disk,
            lifecycle,
            flushed: state.flushed(),
            corruption_monitor: state.corruption_monitor().clone(),
        }
    }

    fn write(&self, write: LogWrite) -> io::Result<()> {
        self.lifecycle.check()?;
        lock(&self.disk.log).write(write);
        Ok(())
    }

    fn log(&self) -> std::sync::MutexGuard<'_, LogDisk> {
        lock(&self.disk.log)
    }
}

/// Returns the index that the next appended entry must have, or `None` if any index is allowed.
fn next_index(log: &LogDisk) -> Option<u64> {
    let after_last = log.read.entries.last_key_value().map(|(last, _)| last + 1);
    after_last.or(log.read.purged.as_ref().map(|(purged, _)| purged + 1))
}

fn invalid_index(index: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("invalid log index {index}"))
}

impl LogStorage for ProcessLog {
    fn append(&self, entries: Vec<(u64, Vec<u8>)>, done: SyncCallback) -> io::Result<()> {
        self.lifecycle.check()?;
        for (index, entry) in entries {
            if next_index(&self.log()).is_some_and(|next| next != index) {
                return Err(invalid_index(index));
            }
            let world = &self.disk.world;
            if let Err(error) = lock(&world.switch).record(&entry) {
                world.violate(versions::INVARIANT, format!("entry {index}: {error}"));
            }
            self.write(LogWrite::Append(index, entry))?;
        }
        self.disk.sync(done);
        Ok(())
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<(u64, Vec<u8>)>> {
        self.lifecycle.check()?;
        self.disk.check(DiskPart::Log, &self.corruption_monitor)?;
        let log = self.log();
        let (mut entries, mut bytes) = (Vec::new(), 0);
        if range.is_empty() {
            return Ok(entries);
        }
        for (index, entry) in log.read.entries.range(range) {
            bytes += entry.len();
            entries.push((*index, entry.clone()));
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(entries)
    }

    fn last(&self) -> io::Result<Option<(u64, Vec<u8>)>> {
        self.lifecycle.check()?;
        let log = self.log();
        Ok(log.read.entries.last_key_value().map(|(index, entry)| (*index, entry.clone())))
    }

    fn truncate_from(&self, index: u64) -> io::Result<()> {
        if self.last_purged_index().is_some_and(|purged| index <= purged) {
            return Err(invalid_index(index));
        }
        self.write(LogWrite::Truncate(index))
    }

    fn purge_to(&self, index: u64, mark: &[u8]) -> io::Result<()> {
        if !self.flushed.includes_index(index) {
            return Err(invalid_index(index));
        }
        if self.last_purged_index().is_some_and(|purged| index <= purged) {
            return Ok(());
        }
        self.write(LogWrite::Purge(index, mark.to_vec()))?;
        self.disk.sync(Box::new(|_| ()));
        Ok(())
    }

    fn put_meta(&self, meta: Meta, bytes: &[u8]) -> io::Result<()> {
        self.write(LogWrite::Meta(meta.key(), bytes.to_vec()))
    }

    fn put_meta_synced(&self, meta: Meta, bytes: &[u8], done: SyncCallback) -> io::Result<()> {
        self.put_meta(meta, bytes)?;
        self.disk.sync(done);
        Ok(())
    }

    fn get_meta(&self, meta: Meta) -> io::Result<Option<Vec<u8>>> {
        self.lifecycle.check()?;
        let log = self.log();
        Ok(match meta {
            Meta::Purged => log.read.purged.as_ref().map(|(_, mark)| mark.clone()),
            _ => log.read.metas.get(&meta.key()).cloned(),
        })
    }

    fn last_purged_index(&self) -> Option<u64> {
        self.log().read.purged.as_ref().map(|(index, _)| *index)
    }

    fn erase_purged(&self) -> Result<(), EraseError> {
        if self.disk.world.planted.keeps_purged_entries {
            return Ok(());
        }
        self.write(LogWrite::EraseRemnants)?;
        let mut log = self.log();
        let writes = log.written.len();
        log.persist(writes);
        Ok(())
    }

    fn sync(&self, done: SyncCallback) -> io::Result<()> {
        self.lifecycle.check()?;
        self.disk.sync(done);
        Ok(())
    }

    fn bytes_since(&self, index: u64) -> u64 {
        let log = self.log();
        log.read.entries.range(index..).map(|(_, entry)| entry.len() as u64).sum()
    }

    fn close(&self) -> io::Result<()> {
        self.lifecycle.check()?;
        self.disk.sync_all();
        Ok(())
    }
}
