//! The state's RocksDB instance: the machine's tables, and their position in the log.
//!
//! It has no write-ahead log, because the Raft log is one. After a crash, the state is as of some flush, with the mark
//! of its last entry. Later entries are applied again from the log.

pub(crate) mod current;
pub(crate) mod db;
pub(crate) mod flushed;
pub(crate) mod resident;
pub(crate) mod snapshot;
pub(crate) mod write_back;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;

use rocksdb::ReadOptions;

use tallykeep_machine::{
    CellSnapshot, Effects, Machine, Row, Snapshot, Source, Table, View, Write,
};
use tallykeep_runtime::damage::Damage;
use tallykeep_runtime::metrics::gauges;

use self::current::{Current, Known};
use self::db::{Direction, Due, Marks, Memory, StateDb};
use self::flushed::Flushed;
use self::snapshot::StateSnapshot;
use crate::background::Background;
use crate::bounds::{LOAD_CELLS, WRITE_BACK_CELLS};
use crate::checkpoint;
use crate::files;
use crate::folder_id;
use crate::rocks;
use crate::traits::{EraseError, KeyRange, StateStorage};
use crate::verify::{self, TableFiles};

/// The file that names the current state.
const CURRENT: &str = "CURRENT_STATE";
const FIRST: u64 = 1;
/// Long work on the state is done in pieces. It takes one part of the time, and leaves this many to requests.
const PAUSES: u32 = 4;

/// The memory limits of the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateOptions {
    /// The cache for blocks, indexes and filters. Memtables are charged to it.
    pub block_cache_bytes: usize,
    /// The memtables of all tables together. During a flush there may be half as much again.
    pub write_buffer_bytes: usize,
    /// The limiter cells in memory.
    pub limiter_cache_bytes: usize,
}

/// The state of one node. Clones share it. It is flushed when the last clone is dropped, and closed when the last
/// snapshot is dropped too.
#[derive(Clone)]
pub struct StateStore {
    state: Arc<State>,
}

/// The threads are dropped first, so that they end before the instance closes.
struct State {
    flusher: Background,
    compactor: Background,
    loader: Background,
    shared: Arc<Shared>,
}

/// What the threads share with the handles.
struct Shared {
    current: RwLock<Current>,
    /// The number of the current state. Locked while another state is installed.
    number: Mutex<u64>,
    flushed: Flushed,
    damage: Damage,
    /// Whether a flush is queued or running.
    is_flushing: AtomicBool,
    /// Whether the last flush has failed. Locked during a flush.
    flush: Mutex<bool>,
    /// Whether the state is closing, so that queued flushes are skipped, and no more cells are loaded.
    is_closing: AtomicBool,
    memory: Memory,
    limiter_cache_bytes: usize,
    dir: PathBuf,
    /// The folder, locked.
    _lock: File,
}

/// Keeps the state in `shared` whole, see `current.rs`, until it is dropped.
struct WriteThroughGuard<'a> {
    shared: &'a Shared,
    db: Arc<StateDb>,
    /// The state's position in the log when it had become whole.
    marks: Marks,
}

impl StateStore {
    /// Opens the current state in `dir`, or creates an empty one.
    ///
    /// # Errors
    /// If it cannot be opened. `WouldBlock` if another process has it open. `Corruption` if it is corrupt, or if there
    /// are states but no file that names the current one.
    pub fn open(dir: &Path, options: StateOptions) -> io::Result<Self> {
        files::create_dirs(dir)?;
        // Locked first: another process may be installing one of the states that are removed below.
        let lock = files::lock_dir(dir)?;
        let there = files::numbers(dir)?;
        let number = match files::read_if_there(&dir.join(CURRENT))? {
            Some(bytes) => std::str::from_utf8(&bytes)
                .ok()
                .and_then(|text| text.trim_end().parse().ok())
                .ok_or_else(|| files::damaged(&dir.join(CURRENT), "invalid state number"))?,
            None => {
                if !there.is_empty() {
                    let message = format!("state folders exist, but {CURRENT} is missing");
                    return Err(files::damaged(dir, message));
                }
                // Written before the state is created, so that a state that is not named is always a leftover.
                set_current(dir, FIRST)?;
                FIRST
            }
        };
        // Checked before anything is removed. Otherwise a wrong number in the file would delete the current state.
        if (number != FIRST || !there.is_empty()) && !there.contains(&number) {
            let message = format!("refers to state {number}, which does not exist");
            return Err(files::damaged(&dir.join(CURRENT), message));
        }
        for other in there.into_iter().filter(|other| *other != number) {
            files::remove_dir(&folder(dir, other))?;
        }
        let memory = Memory::new(&options);
        let damage = Damage::default();
        let db = StateDb::open(&folder(dir, number), number == FIRST, &memory, damage.clone())?;
        let current = Current::new(db, options.limiter_cache_bytes)?;
        if let Err(error) = rocks::lower_priority() {
            tracing::warn!(%error, "cannot lower the priority of flushes and compactions");
        }
        files::sync_dir(dir)?;
        let flushed = Flushed::default();
        // Everything that was just read is on disk.
        if let Some(index) = current.marks().index {
            flushed.raise(index);
        }
        let shared = Shared {
            current: RwLock::new(current),
            number: Mutex::new(number),
            flushed,
            damage,
            is_flushing: AtomicBool::new(false),
            flush: Mutex::new(false),
            is_closing: AtomicBool::new(false),
            memory,
            limiter_cache_bytes: options.limiter_cache_bytes,
            dir: dir.to_owned(),
            _lock: lock,
        };
        let state = State {
            flusher: Background::start("state-flush")?,
            compactor: Background::start("state-space")?,
            loader: Background::start("state-load")?,
            shared: Arc::new(shared),
        };
        state.load_soon();
        Ok(Self { state: Arc::new(state) })
    }

    /// How far the state is flushed. The log checks this before a purge.
    pub fn flushed(&self) -> Flushed {
        self.shared().flushed.clone()
    }

    fn shared(&self) -> &Shared {
        &self.state.shared
    }

    /// A snapshot of the whole state as it is now. Writes the rows that are held back in memory to RocksDB first.
    fn snapshot(&self) -> io::Result<StateSnapshot> {
        let whole = self.shared().whole()?;
        Ok(StateSnapshot::new(whole.db.clone(), None))
    }
}

impl StateStorage for StateStore {
    fn commit(
        &self,
        effects: Effects,
        index: u64,
        applied: Vec<u8>,
        membership: Option<Vec<u8>>,
    ) -> io::Result<()> {
        let shared = self.shared();
        // Deleted ranges are whole shards, which are worth a compaction.
        let is_reclaimed = |write: &Write| match write {
            Write::DeleteRange { table, from, to } => Some((*table, from.clone(), to.clone())),
            _ => None,
        };
        let reclaimed: Vec<_> = effects.writes.iter().filter_map(is_reclaimed).collect();
        let due = {
            let mut current = shared.write();
            let membership = membership.or_else(|| current.marks().membership.clone());
            let marks = Marks { index: Some(index), applied: Some(applied), membership };
            current.commit(effects, marks)?;
            current.due(shared.memory.write_buffer_bytes())?
        };
        match due {
            Due::Later => {}
            Due::Now => self.state.flush_soon(),
            // The disk does not keep up, so this commit has to wait.
            Due::Overdue => shared.flush()?,
        }
        for (table, from, to) in reclaimed {
            self.state.reclaim(table, from, to);
        }
        Ok(())
    }

    fn load_cells(&self, mut cells: Vec<Vec<u8>>) -> io::Result<usize> {
        let (db, forgotten) = {
            let current = self.shared().read();
            cells.retain(|key| !current.has_cell(key));
            if cells.len() < 2 {
                return Ok(cells.len());
            }
            (current.db().clone(), current.cell_evictions())
        };
        let rows = db.latest_of(Table::Cell, &cells)?;
        let missed = cells.len();
        self.shared().add_cells(&db, forgotten, cells.into_iter().zip(rows))?;
        Ok(missed)
    }

    fn damage(&self) -> &Damage {
        &self.shared().damage
    }

    fn table_files(&self) -> io::Result<TableFiles> {
        let db = self.shared().read().db().clone();
        verify::tables_of(db.db())
    }

    fn marks(&self) -> Marks {
        self.shared().read().marks().clone()
    }

    fn folder_id(&self) -> io::Result<Option<u128>> {
        folder_id::read(&self.shared().dir)
    }

    fn set_folder_id(&self, id: u128) -> io::Result<()> {
        folder_id::write(&self.shared().dir, id)
    }

    fn content_hash(&self, is_wanted: &dyn Fn() -> bool) -> io::Result<(Marks, [u8; 32])> {
        let snapshot = self.snapshot()?;
        Ok((snapshot.marks()?, snapshot.content_hash(is_wanted)?))
    }

    fn flush(&self) -> io::Result<()> {
        self.shared().flush()
    }

    fn checkpoint(&self, into: &Path) -> io::Result<Marks> {
        let whole = self.shared().whole()?;
        let marks = whole.flushing(|db| db.checkpoint(into))?;
        if marks.index < whole.marks.index {
            return Err(files::damaged(into, "the state's MANIFEST is truncated"));
        }
        if let Some(index) = marks.index {
            self.shared().flushed.raise(index);
        }
        Ok(marks)
    }

    fn machine_at(&self, checkpoint: &Path) -> io::Result<Machine> {
        db::machine_at(checkpoint)
    }

    fn install(&self, verified: &Path) -> io::Result<()> {
        let shared = self.shared();
        let mut number = shared.number.lock().expect("the lock is not poisoned");
        let path = folder(&shared.dir, *number + 1);
        files::remove_dir(&path)?;
        let installed = shared.prepare(verified, &path).inspect_err(|_| {
            // The next attempt or start removes what is left. Only the first error is returned.
            let _ = files::remove_dir(&path);
        })?;
        // If this fails, either state may be the current one on disk. So from here on the folder stays, and its number
        // is used up.
        *number += 1;
        set_current(&shared.dir, *number)?;
        let index = installed.marks().index;
        // Dropped after the lock is released: it may be the last handle, and closing takes time.
        let old = shared.write().replace(installed);
        old.db().supersede();
        self.state.load_soon();
        if let Some(index) = index {
            shared.flushed.raise(index);
        }
        Ok(())
    }

    fn number(&self) -> u64 {
        *self.shared().number.lock().expect("the lock is not poisoned")
    }

    fn erase(&self, ranges: &[KeyRange]) -> Result<(), EraseError> {
        let whole = self.shared().whole()?;
        whole.flushing(StateDb::flush)?;
        whole.db.erase(ranges)
    }

    fn observe(&self) -> io::Result<()> {
        let db = {
            let current = self.shared().read();
            let bytes = i64::try_from(current.cells_bytes()).unwrap_or(i64::MAX);
            gauges().limiter_cache_bytes.set(bytes);
            current.db().clone()
        };
        self.shared().memory.observe();
        db.observe()
    }
}

impl State {
    /// Queues a flush for the flush thread, unless one is queued or running.
    fn flush_soon(&self) {
        if self.shared.is_flushing.swap(true, Ordering::AcqRel) {
            return;
        }
        let shared = self.shared.clone();
        let is_accepted = self.flusher.jobs().offer(move || {
            if !shared.is_closing.load(Ordering::Acquire)
                && let Err(error) = shared.flush()
            {
                // Later commits retry the flush. Once the memtables are full, its failure fails the commit.
                tracing::error!(%error, "cannot flush the state");
            }
            shared.is_flushing.store(false, Ordering::Release);
        });
        if !is_accepted {
            self.shared.is_flushing.store(false, Ordering::Release);
        }
    }

    /// Queues a load of all cells that have room in memory.
    fn load_soon(&self) {
        let shared = self.shared.clone();
        self.loader.jobs().offer(move || {
            if let Err(error) = shared.load_all_cells() {
                tracing::warn!(%error, "cannot preload limiter counts: they are read from disk on demand");
            }
        });
    }

    fn reclaim(&self, table: Table, from: Vec<u8>, to: Vec<u8>) {
        let shared = self.shared.clone();
        self.compactor.jobs().offer(move || match shared.whole() {
            // The compaction also flushes the range's rows in memory.
            Ok(whole) => whole.db.compact(table, &from, &to),
            Err(error) => {
                tracing::warn!(%error, "cannot free the disk space of removed entries yet")
            }
        });
    }
}

impl Shared {
    fn read(&self) -> RwLockReadGuard<'_, Current> {
        self.current.read().expect("the lock is not poisoned")
    }

    fn write(&self) -> RwLockWriteGuard<'_, Current> {
        self.current.write().expect("the lock is not poisoned")
    }

    /// Makes the state whole, piece by piece. Commits continue between the pieces.
    fn whole(&self) -> io::Result<WriteThroughGuard<'_>> {
        self.write().begin_write_through();
        // Dropping it calls `end_write_through`, also after an error.
        let db = self.read().db().clone();
        let mut whole = WriteThroughGuard { shared: self, db, marks: Marks::default() };
        loop {
            let mut current = self.write();
            let began = Instant::now();
            if !current.write_back()? {
                whole.db = current.db().clone();
                whole.marks = current.marks().clone();
                return Ok(whole);
            }
            drop(current);
            // Commits and reads need the lock too, and other threads the processor.
            std::thread::sleep(began.elapsed() * PAUSES);
        }
    }

    /// Caches cells that were read from `db`, as [`Current::add_cells`] does. Returns false if some of them may be outdated.
    fn add_cells(
        &self,
        db: &Arc<StateDb>,
        forgotten: u64,
        rows: impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)>,
    ) -> io::Result<bool> {
        let mut current = self.write();
        // Entries that were applied meanwhile may have changed some of the cells. Their new versions are in memory, unless
        // they were forgotten again.
        Ok(Arc::ptr_eq(current.db(), db) && current.add_cells(forgotten, rows)?)
    }

    /// Reads cells into memory until all are there or the memory is full.
    fn load_all_cells(&self) -> io::Result<()> {
        let start = Instant::now();
        let (db, forgotten) = {
            let current = self.read();
            (current.db().clone(), current.cell_evictions())
        };
        let mut from = Vec::new();
        loop {
            let began = Instant::now();
            let rows = db.next_rows(Table::Cell, &from, LOAD_CELLS)?;
            let Some((last, _)) = rows.last() else {
                let elapsed_ms = start.elapsed().as_millis() as u64;
                tracing::info!(elapsed_ms, "all limiter counts are in memory");
                return Ok(());
            };
            from = [&last[..], &[0]].concat();
            std::thread::sleep(began.elapsed() * PAUSES);
            let mut rows = rows.into_iter().map(|(key, value)| (key, Some(value))).peekable();
            while rows.peek().is_some() {
                let began = Instant::now();
                let some = rows.by_ref().take(WRITE_BACK_CELLS);
                if self.is_closing.load(Ordering::Acquire)
                    || !self.add_cells(&db, forgotten, some)?
                {
                    return Ok(());
                }
                std::thread::sleep(began.elapsed() * PAUSES);
            }
        }
    }

    fn flush(&self) -> io::Result<()> {
        let whole = self.whole()?;
        whole.flushing(StateDb::flush)?;
        if let Some(index) = whole.marks.index {
            self.flushed.raise(index);
        }
        Ok(())
    }

    /// Builds the state in `path` from a checkpoint, opens it and makes it durable.
    fn prepare(&self, verified: &Path, path: &Path) -> io::Result<Current> {
        files::create_dirs(path)?;
        for file in &checkpoint::read_manifest(verified)?.files {
            let (from, to) = (verified.join(&file.name), path.join(&file.name));
            // RocksDB never changes table files, so they can be shared. The other files are small, and the instance
            // needs its own copies, because it appends to them.
            let shared = file.name.ends_with(".sst") && fs::hard_link(&from, &to).is_ok();
            if !shared {
                fs::copy(&from, &to).map_err(|error| files::fault("copy to", &to, error))?;
                files::sync_file(&to)?;
            }
        }
        files::sync_dir(path)?;
        let db = StateDb::open(path, false, &self.memory, self.damage.clone())?;
        let state = Current::new(db, self.limiter_cache_bytes)?;
        files::sync_dir(path)?;
        files::sync_dir(&self.dir)?;
        let next = state.marks().index.map_or(0, |index| index + 1);
        if next < self.flushed.next() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!(
                    "{}: the checkpoint ends before entry {next}, but the state is already flushed up to {}",
                    verified.display(),
                    self.flushed.next()
                ),
            ));
        }
        Ok(state)
    }
}

impl WriteThroughGuard<'_> {
    /// Runs `flush`. If it fails, RocksDB may retry by itself at any time, so the state then stays whole until a flush
    /// succeeds.
    fn flushing<T>(&self, flush: impl FnOnce(&StateDb) -> io::Result<T>) -> io::Result<T> {
        let mut has_failed = self.shared.flush.lock().unwrap_or_else(PoisonError::into_inner);
        let done = flush(&self.db);
        match (std::mem::replace(&mut *has_failed, done.is_err()), &done) {
            (false, Err(_)) => self.shared.write().begin_write_through(),
            (true, Ok(_)) => self.shared.write().end_write_through(),
            _ => {}
        }
        done
    }
}

impl Drop for WriteThroughGuard<'_> {
    fn drop(&mut self) {
        self.shared.write().end_write_through();
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.shared.is_closing.store(true, Ordering::Release);
        if self.shared.current.is_poisoned() {
            // A panic may have left an incomplete write, which must not reach the disk.
            return;
        }
        let flushed = self.shared.whole().and_then(|whole| {
            whole.flushing(StateDb::flush)?;
            // Otherwise the compactor would have to finish a compaction first.
            whole.db.stop();
            Ok(())
        });
        if let Err(error) = flushed {
            tracing::error!(%error, "cannot flush the state while stopping: the log since its last flush will be applied again");
        }
    }
}

impl View for StateStore {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let known = self.shared().read().get(table, key);
        match known {
            Known::Row(row) => Ok(row),
            Known::Ask(db) => db.latest(table, key),
        }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        let db = {
            let current = self.shared().read();
            if let Some(rows) = current.scan(table, (from, to), limit)? {
                return Ok(rows);
            }
            current.db().clone()
        };
        db.scan(table, (from, Some(to)), limit, Direction::Ascending, ReadOptions::default())
    }
}

impl Source for StateStore {
    fn with_cells(&self, keys: Vec<Vec<u8>>) -> CellSnapshot {
        let current = self.shared().read();
        let held = keys.into_iter().map(|key| {
            let held = current.cell(&key);
            (key, held)
        });
        let held = held.collect();
        // Made under the same lock, so that nothing is committed in between.
        CellSnapshot(Box::new(StateSnapshot::new(current.db().clone(), Some(held))))
    }

    fn whole(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.snapshot()?))
    }
}

fn folder(dir: &Path, number: u64) -> PathBuf {
    dir.join(number.to_string())
}

fn set_current(dir: &Path, number: u64) -> io::Result<()> {
    files::replace(dir, CURRENT, format!("{number}\n").as_bytes())
}

#[cfg(test)]
mod tests;
