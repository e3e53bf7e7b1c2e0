//! The state's RocksDB instance: the state machine's tables, and their position in the log.
//!
//! It has no write-ahead log, because the Raft log serves as one. After a crash, the state is that of the last flush,
//! including the position of its last entry. Later entries are replayed from the log.

pub(crate) mod current;
pub(crate) mod db;
mod deleted;
mod derived;
pub(crate) mod flushed;
mod open_blocks;
pub(crate) mod resident;
pub(crate) mod snapshot;
mod terms;
pub(crate) mod write_back;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;

use rocksdb::ReadOptions;

use tallykeep_machine::{
    CellSnapshot, Effects, Machine, Row, Snapshot, SnapshotSource, Table, View, Write, keys,
};
use tallykeep_runtime::background::run_in_place;
use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_runtime::metrics::gauges;

use self::current::{CacheLookup, CurrentState};
use self::db::{Direction, FlushUrgency, MemoryBudget, StateDb, StatePosition};
use self::flushed::Flushed;
use self::open_blocks::OpenBlocks;
use self::snapshot::StateSnapshot;
use crate::background::Background;
use crate::bounds::{LOAD_CELLS, WRITE_BACK_CELLS};
use crate::checkpoint;
use crate::dir_id;
use crate::erase;
use crate::files;
use crate::rocks;
use crate::snapshots::Snapshots;
use crate::space::retry_while_full;
use crate::traits::{EraseError, KeyRange, StateStorage};
use crate::verify::{self, TableFiles};

/// The name of the file that records which state database directory is in use.
const CURRENT: &str = "CURRENT_STATE";
const FIRST: u64 = 1;
/// Long operations on the state database run in steps. After each step they sleep for this multiple of the step's
/// duration, to leave time for requests.
const PAUSE_FACTOR: u32 = 4;

/// The memory limits of the state machine's database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateOptions {
    /// Size of RocksDB's cache for blocks, indexes and filters, in bytes. Memtables and cached terms count against this
    /// size too.
    pub block_cache_bytes: usize,
    /// Limit for the memtables of all tables together. During a flush they may use 50% more.
    pub write_buffer_bytes: usize,
    /// Size of the caches for limiter cells, encoded and decoded.
    pub limiter_cache_bytes: usize,
}

impl StateOptions {
    /// Returns the part of `block_cache_bytes` that caches the rows of terms.
    fn terms_cache_bytes(&self) -> usize {
        self.block_cache_bytes / 8
    }

    /// Returns the part of `limiter_cache_bytes` in which the state machine keeps rows decoded.
    fn decoded_cache_bytes(&self) -> usize {
        self.limiter_cache_bytes / 8
    }
}

/// The state machine's storage on one node, shared by all clones. It is flushed when the last clone is dropped, and
/// closed once the last read snapshot is dropped too.
#[derive(Clone)]
pub struct StateStore {
    state: Arc<State>,
}

/// The shared state and the background threads. The threads are dropped first, so that they stop before RocksDB closes.
struct State {
    flusher: Background,
    compactor: Background,
    loader: Background,
    shared: Arc<Shared>,
}

/// The data that the background threads share with the [`StateStore`] handles.
struct Shared {
    current: RwLock<CurrentState>,
    /// The number in the name of the current state directory. The mutex is held while a snapshot is installed.
    number: Mutex<u64>,
    flushed: Flushed,
    monitor: CorruptionMonitor,
    /// The snapshots that share the state's files.
    snapshots: OnceLock<Snapshots>,
    /// Whether a flush is queued or running.
    is_flushing: AtomicBool,
    /// Whether the last flush failed. The mutex is held during a flush.
    flush: Mutex<bool>,
    /// Whether the last flush found the disk full.
    is_disk_full: AtomicBool,
    /// Whether the state is closing, so that queued flushes are skipped, and no more cells are loaded.
    is_closing: AtomicBool,
    memory: MemoryBudget,
    options: StateOptions,
    dir: PathBuf,
    /// The exclusive lock on the state directory.
    _lock: File,
}

/// A guard that makes every write go directly to RocksDB (write-through mode, see `current.rs`) until it is dropped.
struct WriteThroughGuard<'a> {
    shared: &'a Shared,
    db: Arc<StateDb>,
    /// The last applied Raft log entry at the time when all cached writes had reached RocksDB.
    marks: StatePosition,
}

impl StateStore {
    /// Opens the current state in `dir`, or creates an empty one.
    ///
    /// # Errors
    /// If the state cannot be opened. `WouldBlock` if another process has it open. `Corruption` if it is corrupt, or if
    /// state directories exist but `CURRENT_STATE` does not.
    pub fn open(dir: &Path, options: StateOptions) -> io::Result<Self> {
        Self::open_locked(dir, Self::lock(dir)?, options)
    }

    fn install_once(&self, verified: &Path) -> io::Result<()> {
        let shared = self.shared();
        let mut number = shared.number.lock().expect("the lock is not poisoned");
        let path = state_dir(&shared.dir, *number + 1);
        files::remove_dir(&path)?;
        let installed = shared.import_checkpoint(verified, &path).inspect_err(|_| {
            // The next attempt or start removes what is left. Only the first error is returned.
            let _ = files::remove_dir(&path);
        })?;
        // If this fails, either state may be the current one on disk. So from here on the directory is kept, and its
        // number is never reused.
        *number += 1;
        set_current_state(&shared.dir, *number)?;
        let index = installed.position().index;
        // Dropped after the lock is released: it may be the last handle, and closing takes time.
        let old = shared.write().replace(installed);
        old.db().mark_superseded();
        self.state.schedule_preload();
        if let Some(index) = index {
            shared.flushed.advance_to(index);
        }
        Ok(())
    }

    /// Creates `dir` if needed, and locks it. Only the holder of this lock may change the node's files.
    ///
    /// # Errors
    /// If the directory cannot be created. `WouldBlock` if another process has locked it.
    pub fn lock(dir: &Path) -> io::Result<File> {
        files::create_store_dir(dir)?;
        files::lock_dir(dir)
    }

    /// Opens the state in `dir`, whose [`Self::lock`] the caller has taken.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_locked(dir: &Path, lock: File, options: StateOptions) -> io::Result<Self> {
        let there = files::list_numeric_names(dir)?;
        let number = match files::read_if_exists(&dir.join(CURRENT))? {
            Some(bytes) => std::str::from_utf8(&bytes)
                .ok()
                .and_then(|text| text.trim_end().parse().ok())
                .ok_or_else(|| files::corruption(&dir.join(CURRENT), "invalid state number"))?,
            None => {
                if !there.is_empty() {
                    let message = format!("state directories exist, but {CURRENT} is missing");
                    return Err(files::corruption(dir, message));
                }
                // Written before the state is created, so that a state that is not named is always a leftover.
                set_current_state(dir, FIRST)?;
                FIRST
            }
        };
        // Checked before anything is removed. Otherwise a wrong number in the file would delete the current state.
        if (number != FIRST || !there.is_empty()) && !there.contains(&number) {
            let message = format!("refers to state {number}, which does not exist");
            return Err(files::corruption(&dir.join(CURRENT), message));
        }
        for other in there.into_iter().filter(|other| *other != number) {
            files::remove_dir(&state_dir(dir, other))?;
        }
        let memory = MemoryBudget::new(&options);
        let monitor = CorruptionMonitor::default();
        let db = StateDb::open(&state_dir(dir, number), number == FIRST, &memory, monitor.clone())?;
        let current = CurrentState::new(db, &options)?;
        if let Err(error) = rocks::lower_priority() {
            tracing::warn!(%error, "cannot lower the priority of flushes and compactions");
        }
        files::sync_dir(dir)?;
        let flushed = Flushed::default();
        // Everything that was just read is on disk.
        if let Some(index) = current.position().index {
            flushed.advance_to(index);
        }
        let shared = Shared {
            current: RwLock::new(current),
            number: Mutex::new(number),
            flushed,
            monitor,
            snapshots: OnceLock::new(),
            is_flushing: AtomicBool::new(false),
            flush: Mutex::new(false),
            is_disk_full: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
            memory,
            options,
            dir: dir.to_owned(),
            _lock: lock,
        };
        let state = State {
            flusher: Background::start("state-flush")?,
            compactor: Background::start("state-space")?,
            loader: Background::start("state-load")?,
            shared: Arc::new(shared),
        };
        state.schedule_preload();
        Ok(Self { state: Arc::new(state) })
    }

    /// Returns a handle to the index of the last Raft log entry whose effects are on disk. The log checks this index
    /// before a purge.
    pub fn flushed(&self) -> Flushed {
        self.shared().flushed.clone()
    }

    /// Lets a flush that finds the disk full [discard](Snapshots::discard_newest) the newest of these snapshots.
    pub fn set_snapshots(&self, snapshots: &Snapshots) {
        self.shared().snapshots.get_or_init(|| snapshots.clone());
    }

    fn shared(&self) -> &Shared {
        &self.state.shared
    }

    /// Writes all dirty rows to RocksDB, and takes a snapshot of the entire state.
    fn snapshot(&self) -> io::Result<StateSnapshot> {
        let whole = self.shared().enter_write_through()?;
        Ok(StateSnapshot::new(whole.db.clone(), None, OpenBlocks::default()))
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
        // Wait without the lock, so that the node can still be read and report its state.
        if self.is_disk_full() {
            run_in_place(|| retry_while_full(|| shared.flush()))?;
        }
        let due = {
            let mut current = shared.write();
            let membership = membership.or_else(|| current.position().membership.clone());
            let marks = StatePosition { index: Some(index), applied: Some(applied), membership };
            current.commit(effects, marks)?;
            if current.is_write_back_due() {
                self.state.schedule_write_back(current.db().clone());
            }
            current.flush_urgency(shared.options.write_buffer_bytes)?
        };
        match due {
            FlushUrgency::Later => {}
            FlushUrgency::Now => self.state.schedule_flush(),
            // The disk does not keep up, so this commit has to wait.
            FlushUrgency::Overdue => run_in_place(|| retry_while_full(|| shared.flush()))?,
        }
        for (table, from, to) in reclaimed {
            self.state.schedule_compaction(table, from, to);
        }
        Ok(())
    }

    fn prefetch_cells(&self, mut cells: Vec<Vec<u8>>) -> io::Result<usize> {
        let (db, evictions) = {
            let current = self.shared().read();
            cells.retain(|key| !current.is_cell_cached(key));
            if cells.len() < 2 {
                return Ok(cells.len());
            }
            (current.db().clone(), current.cell_evictions())
        };
        let rows = db.multi_get(Table::Cell, &cells)?;
        let missed = cells.len();
        self.shared().cache_cells(&db, evictions, cells.into_iter().zip(rows))?;
        Ok(missed)
    }

    fn corruption_monitor(&self) -> &CorruptionMonitor {
        &self.shared().monitor
    }

    fn table_files(&self) -> io::Result<TableFiles> {
        let db = self.shared().read().db().clone();
        verify::live_tables(db.db())
    }

    fn position(&self) -> StatePosition {
        self.shared().read().position().clone()
    }

    fn data_dir_id(&self) -> io::Result<Option<u128>> {
        dir_id::read(&self.shared().dir)
    }

    fn set_data_dir_id(&self, id: u128) -> io::Result<()> {
        dir_id::write(&self.shared().dir, id)
    }

    fn content_hash(&self, keep_going: &dyn Fn() -> bool) -> io::Result<(StatePosition, [u8; 32])> {
        let snapshot = self.snapshot()?;
        Ok((snapshot.position()?, snapshot.content_hash(keep_going)?))
    }

    fn flush(&self) -> io::Result<()> {
        self.shared().flush()
    }

    fn is_disk_full(&self) -> bool {
        self.shared().is_disk_full.load(Ordering::Acquire)
    }

    fn checkpoint(&self, dir: &Path) -> io::Result<StatePosition> {
        let whole = self.shared().enter_write_through()?;
        let marks = whole.run_flush(|db| db.checkpoint(dir))?;
        if marks.index < whole.marks.index {
            return Err(files::corruption(dir, "the state's MANIFEST is truncated"));
        }
        if let Some(index) = marks.index {
            self.shared().flushed.advance_to(index);
        }
        Ok(marks)
    }

    fn load_machine(&self, checkpoint: &Path) -> io::Result<Machine> {
        db::load_machine(checkpoint)
    }

    fn install(&self, verified: &Path) -> io::Result<()> {
        // Wait without the lock, so that the node can still report its state.
        retry_while_full(|| self.install_once(verified))
    }

    fn generation(&self) -> u64 {
        *self.shared().number.lock().expect("the lock is not poisoned")
    }

    fn erase(&self, ranges: &mut Vec<KeyRange>, reserve_bytes: u64) -> Result<(), EraseError> {
        let whole = self.shared().enter_write_through()?;
        erase::check_room(whole.db.db(), reserve_bytes)?;
        whole.run_flush(StateDb::flush)?;
        whole.db.erase(ranges, reserve_bytes)
    }

    fn compact_deleted(&self) -> io::Result<()> {
        let db = self.shared().read().db().clone();
        let Some(table) = deleted::find_table(db.db())? else { return Ok(()) };
        let whole = self.shared().enter_write_through()?;
        whole.run_flush(StateDb::flush)?;
        // A wider range could rewrite the whole table, for which a low disk has no space.
        if let Some(key) = deleted::find_key(whole.db.db(), table)? {
            whole.db.compact(table, &key, &key);
        }
        Ok(())
    }

    fn update_metrics(&self) -> io::Result<()> {
        let db = {
            let current = self.shared().read();
            let bytes = i64::try_from(current.cell_cache_bytes()).unwrap_or(i64::MAX);
            gauges().limiter_cache_bytes.set(bytes);
            current.db().clone()
        };
        self.shared().memory.update_metrics();
        db.update_metrics()
    }
}

impl State {
    /// Queues a flush for the flush thread, unless one is queued or running.
    fn schedule_flush(&self) {
        if self.shared.is_flushing.swap(true, Ordering::AcqRel) {
            return;
        }
        let shared = self.shared.clone();
        let is_accepted = self.flusher.job_sender().try_submit(move || {
            if !shared.is_closing.load(Ordering::Acquire)
                && let Err(error) = shared.flush()
            {
                // Later commits retry the flush. Once the memtables are full, a commit waits for it.
                tracing::error!(%error, "cannot flush the state");
            }
            shared.is_flushing.store(false, Ordering::Release);
        });
        if !is_accepted {
            self.shared.is_flushing.store(false, Ordering::Release);
        }
    }

    /// Queues a background job that preloads as many cells as fit in the cache.
    fn schedule_preload(&self) {
        let shared = self.shared.clone();
        self.loader.job_sender().try_submit(move || {
            if let Err(error) = shared.load_all_cells() {
                tracing::warn!(%error, "cannot preload limiter counts: they are read from disk on demand");
            }
        });
    }

    /// Queues a background job that lets `db` use the write-back caches.
    fn schedule_write_back(&self, db: Arc<StateDb>) {
        let shared = self.shared.clone();
        self.compactor.job_sender().try_submit(move || {
            if db.may_flush_itself()
                && let Err(error) = db.disable_own_flushes(&shared.memory, &shared.is_closing)
            {
                tracing::warn!(%error, "cannot cache writes yet");
            }
        });
    }

    fn schedule_compaction(&self, table: Table, from: Vec<u8>, to: Vec<u8>) {
        let shared = self.shared.clone();
        self.compactor.job_sender().try_submit(move || match shared.enter_write_through() {
            // The compaction also flushes the range's rows in memory.
            Ok(whole) => whole.db.compact(table, &from, &to),
            Err(error) => {
                tracing::warn!(%error, "cannot free the disk space of removed entries yet")
            }
        });
    }
}

impl Shared {
    fn read(&self) -> RwLockReadGuard<'_, CurrentState> {
        self.current.read().expect("the lock is not poisoned")
    }

    fn write(&self) -> RwLockWriteGuard<'_, CurrentState> {
        self.current.write().expect("the lock is not poisoned")
    }

    /// Enters write-through mode and writes back all dirty rows, in small steps. Commits continue between the steps.
    fn enter_write_through(&self) -> io::Result<WriteThroughGuard<'_>> {
        self.write().begin_write_through();
        // Dropping it calls `end_write_through`, also after an error.
        let db = self.read().db().clone();
        let mut whole = WriteThroughGuard { shared: self, db, marks: StatePosition::default() };
        loop {
            let mut current = self.write();
            let began = Instant::now();
            if !current.write_back_step()? {
                whole.db = current.db().clone();
                whole.marks = current.position().clone();
                return Ok(whole);
            }
            drop(current);
            // Commits and reads need the lock too, and other threads the processor.
            std::thread::sleep(began.elapsed() * PAUSE_FACTOR);
        }
    }

    /// Caches cells that were read from `db`, see [`CurrentState::cache_cells`]. Returns false if caching stopped early
    /// because the cells may be outdated.
    fn cache_cells(
        &self,
        db: &Arc<StateDb>,
        evictions_before: u64,
        rows: impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)>,
    ) -> io::Result<bool> {
        let mut current = self.write();
        // Entries that were applied meanwhile may have changed some of the cells. Their new versions are cached, unless
        // they were evicted again.
        Ok(Arc::ptr_eq(current.db(), db) && current.cache_cells(evictions_before, rows)?)
    }

    /// Reads cells into the cache until all are loaded or the cache is full.
    fn load_all_cells(&self) -> io::Result<()> {
        let start = Instant::now();
        let (db, evictions) = {
            let current = self.read();
            (current.db().clone(), current.cell_evictions())
        };
        let mut from = Vec::new();
        loop {
            let began = Instant::now();
            let rows = db.scan_uncached(Table::Cell, (&from, None), LOAD_CELLS)?;
            let Some((last, _)) = rows.last() else {
                // An empty state, as in `init`, is not worth a line.
                if !from.is_empty() {
                    let elapsed_ms = start.elapsed().as_millis() as u64;
                    tracing::info!(elapsed_ms, "all limiter counts are in memory");
                }
                return Ok(());
            };
            from = [&last[..], &[0]].concat();
            std::thread::sleep(began.elapsed() * PAUSE_FACTOR);
            let mut rows = rows.into_iter().map(|(key, value)| (key, Some(value))).peekable();
            while rows.peek().is_some() {
                let began = Instant::now();
                let some = rows.by_ref().take(WRITE_BACK_CELLS);
                if self.is_closing.load(Ordering::Acquire)
                    || !self.cache_cells(&db, evictions, some)?
                {
                    return Ok(());
                }
                std::thread::sleep(began.elapsed() * PAUSE_FACTOR);
            }
        }
    }

    fn flush(&self) -> io::Result<()> {
        let whole = self.enter_write_through()?;
        whole.run_flush(StateDb::flush)?;
        if let Some(index) = whole.marks.index {
            self.flushed.advance_to(index);
        }
        Ok(())
    }

    /// Creates a state in `path` from the verified checkpoint in `source`, opens it and syncs it.
    fn import_checkpoint(&self, source: &Path, path: &Path) -> io::Result<CurrentState> {
        files::create_dirs(path)?;
        for file in &checkpoint::read_manifest(source)?.files {
            let from = source.join(&file.name);
            let to = path.join(&file.name);
            // RocksDB never changes table files, so they can be shared. The other files are small, and the instance
            // needs its own copies, because it appends to them.
            let shared = file.name.ends_with(".sst") && fs::hard_link(&from, &to).is_ok();
            if !shared {
                fs::copy(&from, &to).map_err(|error| files::with_context("copy to", &to, error))?;
                files::sync_file(&to)?;
            }
        }
        files::sync_dir(path)?;
        let db = StateDb::open(path, false, &self.memory, self.monitor.clone())?;
        let state = CurrentState::new(db, &self.options)?;
        files::sync_dir(path)?;
        files::sync_dir(&self.dir)?;
        let next = state.position().index.map_or(0, |index| index + 1);
        if next < self.flushed.first_unflushed() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!(
                    "{}: the checkpoint ends before entry {next}, but the state is already flushed up to {}",
                    source.display(),
                    self.flushed.first_unflushed()
                ),
            ));
        }
        Ok(state)
    }
}

impl WriteThroughGuard<'_> {
    /// Runs `flush`. After a failed flush, RocksDB may retry by itself at any time, so writes keep going directly to
    /// RocksDB (write-through mode) until a flush succeeds.
    fn run_flush<T>(&self, flush: impl FnOnce(&StateDb) -> io::Result<T>) -> io::Result<T> {
        let mut has_failed = self.shared.flush.lock().unwrap_or_else(PoisonError::into_inner);
        // RocksDB resumes only once no flush is scheduled (`DBImpl::ResumeImpl`), and until then each flush that it
        // refuses stays scheduled for a second. So requesting flushes would keep it from ever resuming.
        let done = self.db.check_writable().and_then(|()| flush(&self.db));
        // This comes first, because a commit may be waiting for space with the lock of the state.
        let is_full = done.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        self.shared.is_disk_full.store(is_full, Ordering::Release);
        if is_full && let Some(snapshots) = self.shared.snapshots.get() {
            snapshots.discard_newest();
        }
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
        let flushed = self.shared.enter_write_through().and_then(|whole| {
            whole.run_flush(StateDb::flush)?;
            // Otherwise the compactor would have to finish a compaction first.
            whole.db.cancel_compactions();
            Ok(())
        });
        if let Err(error) = flushed {
            tracing::error!(%error, "cannot flush the state while stopping: the log since its last flush will be applied again");
        }
    }
}

impl View for StateStore {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let known = self.shared().read().get(table, key)?;
        match known {
            CacheLookup::Hit(row) => Ok(row),
            CacheLookup::Miss(db) => db.get_latest(table, key),
        }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        let (rows, db, open_blocks) = {
            let current = self.shared().read();
            let open_blocks = (table == Table::Entry).then(|| current.open_blocks().clone());
            (current.scan(table, (from, to), limit)?, current.db().clone(), open_blocks)
        };
        // RocksDB is scanned without the lock, so that a long scan does not delay commits.
        let scan_db = |from, to| {
            db.scan(table, (from, Some(to)), limit, Direction::Ascending, ReadOptions::default())
        };
        let mut rows = rows.map_or_else(|| scan_db(from, to), Ok)?;
        if let Some(open_blocks) = open_blocks {
            open_blocks.complete_scan(&mut rows, (from, to), limit, Direction::Ascending);
        }
        if table == Table::Register {
            rows.extend(scan_db(from.max(keys::TERMS), to.min(keys::TERMS_END))?);
            rows.sort_unstable();
            rows.truncate(limit);
        }
        Ok(rows)
    }

    fn decoded_cache_bytes(&self) -> usize {
        self.shared().options.decoded_cache_bytes()
    }
}

impl SnapshotSource for StateStore {
    fn snapshot_with_cells(&self, keys: Vec<Vec<u8>>) -> CellSnapshot {
        let current = self.shared().read();
        let held = keys.into_iter().map(|key| {
            let held = current.cached_cell(&key);
            (key, held)
        });
        let held = held.collect();
        // Taken under the same lock, so that nothing is committed in between.
        let open_blocks = current.open_blocks().clone();
        CellSnapshot(Box::new(StateSnapshot::new(current.db().clone(), Some(held), open_blocks)))
    }

    fn full_snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.snapshot()?))
    }
}

fn state_dir(dir: &Path, number: u64) -> PathBuf {
    dir.join(number.to_string())
}

fn set_current_state(dir: &Path, number: u64) -> io::Result<()> {
    files::replace_file(dir, CURRENT, format!("{number}\n").as_bytes())
}

#[cfg(test)]
mod tests;
