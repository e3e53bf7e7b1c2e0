//! The RocksDB database that stores the state machine's tables. It can be read at its latest version or at a snapshot.
//!
//! It must not flush by itself while rows are dirty, for the reason in [`crate::state::current`]. See
//! [`StateDb::disable_own_flushes`].

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    BlockBasedIndexType, BlockBasedTablePinningTier, Cache, ColumnFamily, CompactOptions, DB,
    DBCompressionType, DEFAULT_COLUMN_FAMILY_NAME, FlushOptions, Options, ReadOptions, WriteBatch,
    WriteBufferManager, properties,
};

use tallykeep_machine::{Machine, Row, Table, View};
use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_runtime::metrics::gauges;

use super::StateOptions;
use super::derived::{self, DerivedCache};
use crate::bounds::READ_KEYS_MAX;
use crate::erase;
use crate::files;
use crate::format::table_options;
use crate::observe;
use crate::rocks;
use crate::space::{disk_space, retry_while_full};
use crate::traits::{EraseError, KeyRange};

/// The column family of the store's own rows, which are not part of the machine's state.
const RAFT: &str = "raft";
const APPLIED: &[u8] = b"applied";
const MEMBERSHIP: &[u8] = b"membership";
/// The key of a marker row that exists while some cached writes have not reached RocksDB yet.
const PARTIAL: &[u8] = b"partial";

/// How far the state machine has applied the Raft log: the last applied entry, and the cluster membership at that
/// entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatePosition {
    /// The index of the last applied entry.
    pub index: Option<u64>,
    /// The caller's opaque metadata about the last applied entry.
    pub applied: Option<Vec<u8>>,
    /// The caller's encoding of the last cluster membership.
    pub membership: Option<Vec<u8>>,
}

/// RocksDB's block cache and memtable budget. All state databases of a node share them, even while one replaces
/// another.
pub(crate) struct MemoryBudget {
    cache: Cache,
    write_buffers: WriteBufferManager,
    write_buffer_bytes: usize,
    /// The size of each database's [`DerivedCache`].
    derived_bytes: usize,
}

/// The largest memtable size that RocksDB accepts, so that it never flushes one by itself.
const MEMTABLE_BYTES_MAX: usize = 64 << 30;
/// The tables whose rows are read one by one, and may be missing.
const POINT_TABLES: [Table; 4] = [Table::Register, Table::Cell, Table::Object, Table::Key];
/// The limit for the input of one compaction, on a disk of 8 GiB or more. Its output must fit into the reserve of disk
/// space. RocksDB's default is 1.6 GiB.
const COMPACTION_BYTES_MAX: u64 = 128 << 20;

/// Returns the limit for the input of one compaction in `dir`. The sizes of files and levels follow from it, so that a
/// small disk can be compacted too.
fn choose_compaction_bytes(dir: &Path) -> io::Result<u64> {
    Ok((disk_space(dir)?.size / 64).clamp(1 << 20, COMPACTION_BYTES_MAX))
}

/// An open state database. Fields are dropped in declaration order, so RocksDB closes before its directory is removed.
pub(crate) struct StateDb {
    db: DB,
    /// Default read options. They are created once, because every check with an uncached cell needs them.
    latest: ReadOptions,
    dir: StateDir,
    monitor: CorruptionMonitor,
    /// The limit for the input of one compaction.
    compaction_bytes: u64,
    /// Whether a memtable still has a size at which RocksDB flushes by itself.
    may_flush_itself: AtomicBool,
    pub(super) derived: DerivedCache,
}

/// How urgently the memtables need a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlushUrgency {
    /// There is enough free space in the memtables.
    Later,
    /// The memtables are half full. The other half has space for writes during the flush.
    Now,
    /// The memtables are full. Nothing more should be written before a flush has ended.
    Overdue,
}

/// An atomic write of several rows.
pub(crate) struct Batch<'a> {
    state: &'a StateDb,
    families: [&'a ColumnFamily; Table::ALL.len()],
    batch: WriteBatch,
}

/// The directory of a state database. If another database has replaced this one, the directory is removed when this one
/// is closed.
struct StateDir {
    path: PathBuf,
    superseded: AtomicBool,
}

/// The direction of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ascending,
    Descending,
}

impl MemoryBudget {
    pub(crate) fn new(options: &StateOptions) -> Self {
        let derived_bytes = options.block_cache_bytes / 16;
        let cache = Cache::new_lru_cache(
            options.block_cache_bytes - options.terms_cache_bytes() - derived_bytes,
        );
        // Memtables are charged to the cache, so that one number limits both. The manager has no limit of its own (0),
        // so it never starts a flush.
        let write_buffers =
            WriteBufferManager::new_write_buffer_manager_with_cache(0, false, cache.clone());
        Self { cache, write_buffers, write_buffer_bytes: options.write_buffer_bytes, derived_bytes }
    }

    /// Updates the block cache gauge.
    pub(crate) fn update_metrics(&self) {
        let bytes = i64::try_from(self.cache.get_usage()).unwrap_or(i64::MAX);
        gauges().block_cache_bytes.set(bytes);
    }

    fn family_options(&self, compaction_bytes: u64) -> Vec<(&'static str, Options)> {
        let tables = |block_bytes| {
            let mut tables = table_options();
            tables.set_block_cache(&self.cache);
            tables.set_block_size(block_bytes);
            tables.set_bloom_filter(10.0, false);
            tables.set_whole_key_filtering(true);
            // Indexes and filters count against the cache, so memory does not grow with the rows. They are partitioned,
            // and a read needs only one partition. A whole filter may be as large as a megabyte, and with more files
            // than the cache holds filters, each read would load one.
            tables.set_cache_index_and_filter_blocks(true);
            tables.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
            tables.set_partition_filters(true);
            tables.set_metadata_block_size(4 * 1024);
            tables.set_pin_top_level_index_and_filter(true);
            tables.set_pin_l0_filter_and_index_blocks_in_cache(true);
            tables
        };

        let mut family = Options::default();
        family.set_block_based_table_factory(&tables(8 * 1024));
        family.set_write_buffer_size(self.write_buffer_bytes);
        family.set_max_compaction_bytes(compaction_bytes);
        family.set_target_file_size_base(compaction_bytes / 2);
        family.set_max_bytes_for_level_base(compaction_bytes * 2);
        // RocksDB counts allocated memory, and each table allocates blocks of this size. With the default size, a few
        // rows in each table would look like full memtables and be flushed.
        family.set_arena_block_size((self.write_buffer_bytes / 256).max(4096));
        family.set_compression_type(DBCompressionType::Lz4);
        // For rows that are read one by one: small blocks.
        let mut points = family.clone();
        points.set_block_based_table_factory(&tables(4 * 1024));
        points.set_memtable_whole_key_filtering(true);

        // Every flush writes registers whose keys surround those of the terms. A small first level keeps most terms out of
        // the compactions that follow, and lets backups share their files.
        let mut registers = points.clone();
        registers.set_target_file_size_base(compaction_bytes / 8);
        registers.set_max_bytes_for_level_base(compaction_bytes / 8);

        let mut cells = points.clone();
        // Merging new cells into the existing files takes longer than searching a few more files.
        cells.set_level_zero_file_num_compaction_trigger(8);
        // The indexes and filters of cells are unpartitioned and pinned in memory: two or three bytes per cell. Finding
        // a block in the cache takes longer than reading from it, and each read would have to find four.
        let mut table = tables(4 * 1024);
        table.set_index_type(BlockBasedIndexType::BinarySearch);
        table.set_partition_filters(false);
        table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::All);
        cells.set_block_based_table_factory(&table);

        // For rows that are read together with their neighbours: large blocks.
        let mut entries = family.clone();
        entries.set_block_based_table_factory(&tables(32 * 1024));

        // For rows that are written once, nearly in the order of their keys. Most of their files move to the last level
        // without being merged, so backups can share them. Small files and a small first level limit what is merged when
        // several logs are written at once. RocksDB still rewrites each file once, after the next query. That stays enabled,
        // because it also removes the expired rows that an earlier query kept from being compacted.
        let mut packed = family.clone();
        packed.set_compression_type(DBCompressionType::Zstd);
        packed.set_target_file_size_base(compaction_bytes / 8);
        packed.set_max_bytes_for_level_base(compaction_bytes / 4);

        // Value filters are scanned, and their bits are random.
        let mut filters = packed.clone();
        filters.set_compression_type(DBCompressionType::None);
        filters.set_block_based_table_factory(&tables(32 * 1024));

        let tables = Table::ALL.into_iter().map(|table| match table {
            Table::Entry => (table.name(), entries.clone()),
            Table::Summary | Table::Text | Table::Tree => (table.name(), packed.clone()),
            Table::Filter | Table::OverflowFilter => (table.name(), filters.clone()),
            Table::Register => (table.name(), registers.clone()),
            Table::Cell => (table.name(), cells.clone()),
            _ if POINT_TABLES.contains(&table) => (table.name(), points.clone()),
            _ => (table.name(), family.clone()),
        });
        // RocksDB's default family is unused, but the size of its memtable counts too: see `disable_own_flushes`.
        tables
            .chain([RAFT, DEFAULT_COLUMN_FAMILY_NAME].map(|name| (name, family.clone())))
            .collect()
    }
}

impl StateDb {
    /// Opens the state in `path`. With `create`, creates an empty one if there is none.
    pub(crate) fn open(
        path: &Path,
        create: bool,
        memory: &MemoryBudget,
        monitor: CorruptionMonitor,
    ) -> io::Result<Self> {
        rocks::check_current_file(path)?;
        let mut options = rocks::base_options();
        options.create_if_missing(create);
        // There is only one writer.
        options.set_allow_concurrent_memtable_write(false);
        options.set_write_buffer_manager(&memory.write_buffers);
        let compaction_bytes = choose_compaction_bytes(path.parent().unwrap_or(path))?;
        let db = DB::open_cf_with_opts(&options, path, memory.family_options(compaction_bytes))
            .map_err(|error| rocks::to_io_error("open the state in", path, &error))?;
        Ok(Self::new(db, monitor, compaction_bytes, memory.derived_bytes))
    }

    /// Wraps a RocksDB database that was opened read-only.
    pub(crate) fn from_read_only(db: DB) -> io::Result<Self> {
        if db.cf_handle(RAFT).is_none() {
            return Err(files::corruption(db.path(), "the Raft metadata is missing"));
        }
        Ok(Self::new(db, CorruptionMonitor::default(), COMPACTION_BYTES_MAX, 0))
    }

    fn new(
        db: DB,
        monitor: CorruptionMonitor,
        compaction_bytes: u64,
        derived_bytes: usize,
    ) -> Self {
        let dir = StateDir { path: db.path().to_owned(), superseded: AtomicBool::new(false) };
        let may_flush_itself = AtomicBool::new(true);
        Self {
            db,
            latest: ReadOptions::default(),
            dir,
            monitor,
            compaction_bytes,
            may_flush_itself,
            derived: derived::create_cache(derived_bytes),
        }
    }

    /// Returns true until [`Self::disable_own_flushes`] has succeeded.
    pub(crate) fn may_flush_itself(&self) -> bool {
        self.may_flush_itself.load(Ordering::Acquire)
    }

    /// Raises every memtable's limit to [`MEMTABLE_BYTES_MAX`], which is never reached. Stops early if `is_cancelled`.
    ///
    /// The database is not opened with that size, because after a full disk RocksDB resumes only when as much space is
    /// free as the largest memtable was given at the start (`SstFileManagerImpl::ClearError`).
    pub(crate) fn disable_own_flushes(
        &self,
        memory: &MemoryBudget,
        is_cancelled: &AtomicBool,
    ) -> io::Result<()> {
        let size = MEMTABLE_BYTES_MAX.to_string();
        // A memtable's filter is allocated whole, and keeps its memtable from growing. So it is set only now, and only
        // where reads may ask for missing keys. This ratio makes it 2 % of the real limit.
        let ratio =
            (0.02 * memory.write_buffer_bytes as f64 / MEMTABLE_BYTES_MAX as f64).to_string();
        for name in Table::ALL.map(Table::name).into_iter().chain([RAFT]) {
            if is_cancelled.load(Ordering::Acquire) {
                return Ok(());
            }
            let mut options = vec![("write_buffer_size", &*size)];
            if POINT_TABLES.map(Table::name).contains(&name) {
                options.push(("memtable_prefix_bloom_size_ratio", &ratio));
            }
            let changed = self.db.set_options_cf(rocks::family(&self.db, name), &options);
            changed.map_err(|error| self.db_error("configure the state in", &error))?;
        }
        self.may_flush_itself.store(false, Ordering::Release);
        Ok(())
    }

    /// Returns true if the database contains `table`. A table may be missing if the `MANIFEST` was corrupt.
    pub(crate) fn has_table(&self, table: Table) -> bool {
        self.db.cf_handle(table.name()).is_some()
    }

    pub(crate) fn db(&self) -> &DB {
        &self.db
    }

    fn table_cf(&self, table: Table) -> &ColumnFamily {
        rocks::family(&self.db, table.name())
    }

    fn raft_cf(&self) -> &ColumnFamily {
        rocks::family(&self.db, RAFT)
    }

    /// Reads a row, as of the snapshot in `options`.
    pub(crate) fn get(
        &self,
        table: Table,
        key: &[u8],
        options: &ReadOptions,
    ) -> io::Result<Option<Vec<u8>>> {
        let value = self.db.get_pinned_cf_opt(self.table_cf(table), key, options);
        let value = value.map_err(|error| self.db_error("read the state in", &error))?;
        Ok(value.map(|row| row.to_vec()))
    }

    /// Reads the latest version of a row.
    pub(crate) fn get_latest(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.get(table, key, &self.latest)
    }

    /// Reads the latest versions of several rows. The keys must be sorted.
    pub(crate) fn multi_get(
        &self,
        table: Table,
        keys: &[Vec<u8>],
    ) -> io::Result<Vec<Option<Vec<u8>>>> {
        let mut rows = Vec::with_capacity(keys.len());
        for some in keys.chunks(READ_KEYS_MAX) {
            for row in
                self.db.batched_multi_get_cf_opt(self.table_cf(table), some, true, &self.latest)
            {
                let row = row.map_err(|error| self.db_error("read the state in", &error))?;
                rows.push(row.map(|row| row.to_vec()));
            }
        }
        Ok(rows)
    }

    /// Calls `visit` for each row from `from` (inclusive) to `to` (exclusive), as of the snapshot in `options`, until
    /// it returns false. Without `to`, reads to the end of the table.
    pub(crate) fn for_each_row(
        &self,
        table: Table,
        (from, to): (&[u8], Option<&[u8]>),
        direction: Direction,
        mut options: ReadOptions,
        mut visit: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        options.set_iterate_lower_bound(from);
        if let Some(to) = to {
            if from >= to {
                return Ok(());
            }
            options.set_iterate_upper_bound(to);
        }
        let mut rows = self.db.raw_iterator_cf_opt(self.table_cf(table), options);
        match direction {
            Direction::Ascending => rows.seek_to_first(),
            Direction::Descending => rows.seek_to_last(),
        }
        while let Some((key, value)) = rows.item() {
            if !visit(key, value) {
                return Ok(());
            }
            match direction {
                Direction::Ascending => rows.next(),
                Direction::Descending => rows.prev(),
            }
        }
        rows.status().map_err(|error| self.db_error("read the state in", &error))
    }

    /// Returns at most `limit` rows of a range. See [`Self::for_each_row`] for the other parameters.
    pub(crate) fn scan(
        &self,
        table: Table,
        range: (&[u8], Option<&[u8]>),
        limit: usize,
        direction: Direction,
        options: ReadOptions,
    ) -> io::Result<Vec<Row>> {
        let mut rows = Vec::new();
        if limit > 0 {
            self.for_each_row(table, range, direction, options, |key, value| {
                rows.push((key.to_vec(), value.to_vec()));
                rows.len() < limit
            })?;
        }
        Ok(rows)
    }

    /// Returns up to `limit` rows of a range, without filling the block cache.
    pub(crate) fn scan_uncached(
        &self,
        table: Table,
        range: (&[u8], Option<&[u8]>),
        limit: usize,
    ) -> io::Result<Vec<Row>> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.scan(table, range, limit, Direction::Ascending, options)
    }

    /// Returns the last applied Raft log entry and the cluster membership, as of the RocksDB snapshot in `options`.
    pub(crate) fn position(&self, options: ReadOptions) -> io::Result<StatePosition> {
        let mut marks = StatePosition::default();
        let corrupt = |message: &str| files::corruption(&self.dir.path, message);
        // One iterator, so that all rows are as of one moment.
        let mut rows = self.db.raw_iterator_cf_opt(self.raft_cf(), options);
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            match key {
                APPLIED => {
                    let truncated = || corrupt("the applied marker is truncated");
                    let (index, applied) = value.split_first_chunk().ok_or_else(truncated)?;
                    marks.index = Some(u64::from_be_bytes(*index));
                    marks.applied = Some(applied.to_vec());
                }
                MEMBERSHIP => marks.membership = Some(value.to_vec()),
                PARTIAL => return Err(corrupt("the state is incomplete")),
                _ => return Err(corrupt("unknown Raft metadata key")),
            }
            rows.next();
        }
        rows.status().map_err(|error| self.db_error("read the state in", &error))?;
        Ok(marks)
    }

    /// Updates the gauges of the database and of its tables.
    pub(crate) fn update_metrics(&self) -> io::Result<()> {
        let tables = Table::ALL.map(|table| self.table_cf(table));
        observe::update_db_gauges("state", &self.db, &[&tables[..], &[self.raft_cf()]].concat())?;
        for (table, family) in Table::ALL.into_iter().zip(tables) {
            observe::update_table_gauges(table.name(), &self.db, family)?;
        }
        Ok(())
    }

    /// Creates an empty write batch.
    pub(crate) fn new_batch(&self) -> Batch<'_> {
        let families = Table::ALL.map(|table| self.table_cf(table));
        Batch { state: self, families, batch: WriteBatch::default() }
    }

    /// Returns how urgently a flush is needed, given the memtable limit `write_buffer_bytes`.
    pub(crate) fn flush_urgency(&self, write_buffer_bytes: usize) -> io::Result<FlushUrgency> {
        let failed = |error| self.db_error("read the state in", &error);
        let property = properties::CUR_SIZE_ACTIVE_MEM_TABLE;
        let bytes = |family| self.db.property_int_value_cf(family, property).map_err(failed);
        let bound = write_buffer_bytes as u64;
        let mut all = bytes(self.raft_cf())?.unwrap_or(0);
        for table in Table::ALL {
            all += bytes(self.table_cf(table))?.unwrap_or(0);
        }
        Ok(if all >= bound {
            FlushUrgency::Overdue
        } else if all >= bound / 2 {
            FlushUrgency::Now
        } else {
            FlushUrgency::Later
        })
    }

    /// See [`rocks::check_writable`].
    pub(crate) fn check_writable(&self) -> io::Result<()> {
        rocks::check_writable(&self.db).map_err(|error| self.monitor.report_if_corrupt(error))
    }

    /// Flushes all tables atomically.
    pub(crate) fn flush(&self) -> io::Result<()> {
        let mut families: Vec<_> =
            Table::ALL.into_iter().map(|table| self.table_cf(table)).collect();
        families.push(self.raft_cf());
        let families: Vec<_> = families.iter().collect();
        let flushed = self.db.flush_cfs_opt(&families, &FlushOptions::default());
        flushed.map_err(|error| self.db_error("flush the state in", &error))
    }

    /// Creates a RocksDB checkpoint in `dir`, which must not exist. Returns the last Raft log entry that the checkpoint
    /// includes. Writes continue meanwhile, so that entry is read from the checkpoint itself.
    pub(crate) fn checkpoint(&self, dir: &Path) -> io::Result<StatePosition> {
        let failed = |error| self.db_error("create a checkpoint of the state in", &error);
        Checkpoint::new(&self.db).and_then(|of| of.create_checkpoint(dir)).map_err(failed)?;
        inspect(dir, |checkpoint| checkpoint.position(ReadOptions::default()))
    }

    /// Frees the disk space of a deleted range.
    ///
    /// Uses a compaction, which reads the deleted rows once more. Deleting the files instead would be wrong: an open
    /// snapshot may still read them, and one file may have the tombstone that hides older rows in another.
    pub(crate) fn compact(&self, table: Table, from: &[u8], to: &[u8]) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        self.db.compact_range_cf_opt(self.table_cf(table), Some(from), Some(to), &options);
    }

    /// See [`erase::erase_in_pieces`].
    pub(crate) fn erase(
        &self,
        ranges: &mut Vec<KeyRange>,
        reserve_bytes: u64,
    ) -> Result<(), EraseError> {
        erase::erase_in_pieces(&self.db, ranges, reserve_bytes, self.compaction_bytes)
    }

    /// Cancels all compactions. Nothing may be written afterwards.
    pub(crate) fn cancel_compactions(&self) {
        self.db.cancel_all_background_work(true);
    }

    /// Marks this database as replaced by another, so that its directory is removed when its last user closes it.
    pub(crate) fn mark_superseded(&self) {
        self.dir.superseded.store(true, Ordering::Release);
    }

    /// Reports a corrupt row that RocksDB's own checksums did not detect, and returns the error.
    pub(crate) fn report_corruption(&self, message: impl std::fmt::Display) -> io::Error {
        self.monitor.report_if_corrupt(files::corruption(&self.dir.path, message))
    }

    fn db_error(&self, action: &str, error: &rocksdb::Error) -> io::Error {
        self.monitor.report_if_corrupt(rocks::to_io_error(action, &self.dir.path, error))
    }
}

impl Batch<'_> {
    /// Sets a row or, without a value, removes it.
    pub(crate) fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) {
        let family = self.families[table as usize];
        match value {
            Some(value) => self.batch.put_cf(family, key, value),
            None => self.batch.delete_cf(family, key),
        }
    }

    /// Removes the rows from `from` (inclusive) to `to` (exclusive).
    pub(crate) fn remove_range(&mut self, table: Table, from: &[u8], to: &[u8]) {
        self.batch.delete_range_cf(self.families[table as usize], from, to);
    }

    /// The size of the batch, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.batch.size_in_bytes()
    }

    /// Sets or clears the marker row which records that some cached writes have not reached RocksDB yet.
    pub(crate) fn set_partial_marker(&mut self, is_partial: bool) {
        match is_partial {
            true => self.batch.put_cf(self.state.raft_cf(), PARTIAL, []),
            false => self.batch.delete_cf(self.state.raft_cf(), PARTIAL),
        }
    }

    /// Adds the last applied Raft log entry and the cluster membership to the batch.
    pub(crate) fn set_position(&mut self, position: &StatePosition) {
        if let (Some(index), Some(applied)) = (position.index, &position.applied) {
            let applied = [&index.to_be_bytes()[..], applied].concat();
            self.batch.put_cf(self.state.raft_cf(), APPLIED, applied);
        }
        if let Some(membership) = &position.membership {
            self.batch.put_cf(self.state.raft_cf(), MEMBERSHIP, membership);
        }
    }

    /// Writes the batch to the memtables. It is on disk after the next flush.
    ///
    /// After a flush has found the disk full, RocksDB rejects every batch as a whole until there is room. This waits until then.
    pub(crate) fn write(self) -> io::Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }
        retry_while_full(|| {
            let written = self.state.db.write_without_wal(WriteBatch::from_data(self.batch.data()));
            written.map_err(|error| self.state.db_error("write to the state in", &error))
        })
    }
}

impl View for StateDb {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        if self.has_table(table) { self.get_latest(table, key) } else { Ok(None) }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        if !self.has_table(table) {
            return Ok(Vec::new());
        }
        self.scan(table, (from, Some(to)), limit, Direction::Ascending, ReadOptions::default())
    }
}

/// Loads the state machine from a checkpoint.
pub(crate) fn load_machine(checkpoint: &Path) -> io::Result<Machine> {
    inspect(checkpoint, |checkpoint| Machine::load(checkpoint))
}

/// Reads from a checkpoint without changing it.
fn inspect<T>(checkpoint: &Path, read: impl FnOnce(&StateDb) -> io::Result<T>) -> io::Result<T> {
    rocks::inspect(checkpoint, |db| read(&StateDb::from_read_only(db)?))
}

impl Drop for StateDir {
    fn drop(&mut self) {
        if *self.superseded.get_mut()
            && let Err(error) = files::remove_dir(&self.path)
        {
            tracing::warn!(%error, "cannot remove the directory of a replaced state: it stays until the next start");
        }
    }
}
