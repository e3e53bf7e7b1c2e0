//! One RocksDB instance with the machine's tables, and reads from it, as of now or of a snapshot.
//!
//! It never flushes by itself, for the reason in [`crate::state::current`].

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    BlockBasedIndexType, BlockBasedTablePinningTier, Cache, ColumnFamily, CompactOptions, DB,
    DBCompressionType, FlushOptions, Options, ReadOptions, WriteBatch, WriteBufferManager,
    properties,
};

use tallykeep_machine::{Machine, Row, Table, View};
use tallykeep_runtime::damage::Damage;
use tallykeep_runtime::metrics::gauges;

use super::StateOptions;
use crate::bounds::READ_KEYS_MAX;
use crate::files;
use crate::format::table_options;
use crate::observe;
use crate::rocks;
use crate::traits::{EraseError, KeyRange};

/// The column family of the store's own rows, which are not part of the machine's state.
const RAFT: &str = "raft";
const APPLIED: &[u8] = b"applied";
const MEMBERSHIP: &[u8] = b"membership";
/// Exists while RocksDB lacks rows that its marks cover.
const PARTIAL: &[u8] = b"partial";

/// The position of a state in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// The index of the last applied entry.
    pub index: Option<u64>,
    /// The caller's data about that entry.
    pub applied: Option<Vec<u8>>,
    /// The caller's data about the last membership.
    pub membership: Option<Vec<u8>>,
}

/// The memory that all states of a node share, even while one replaces another.
pub(crate) struct Memory {
    cache: Cache,
    write_buffers: WriteBufferManager,
    write_buffer_bytes: usize,
}

/// The largest memtable size that RocksDB accepts, so that it never flushes one by itself.
const NEVER: usize = 64 << 30;

/// An open state. Fields are dropped in this order, so that the instance closes before its folder is removed.
pub(crate) struct StateDb {
    db: DB,
    /// Made once, because every check whose cell is not cached needs it.
    latest: ReadOptions,
    folder: Folder,
    damage: Damage,
}

/// When a flush is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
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

/// The folder of a state. If another state has replaced this one, the folder is removed when the state is closed.
struct Folder {
    path: PathBuf,
    superseded: AtomicBool,
}

/// The direction of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ascending,
    Descending,
}

impl Memory {
    pub(crate) fn new(options: &StateOptions) -> Self {
        let cache = Cache::new_lru_cache(options.block_cache_bytes);
        // Memtables are charged to the cache, so that one number limits both. The manager has no limit of its own (0),
        // so it never starts a flush.
        let write_buffers =
            WriteBufferManager::new_write_buffer_manager_with_cache(0, false, cache.clone());
        Self { cache, write_buffers, write_buffer_bytes: options.write_buffer_bytes }
    }

    /// Sets the metrics of the cache.
    pub(crate) fn observe(&self) {
        let bytes = i64::try_from(self.cache.get_usage()).unwrap_or(i64::MAX);
        gauges().block_cache_bytes.set(bytes);
    }

    /// The limit for the memtables of all tables together.
    pub(crate) fn write_buffer_bytes(&self) -> usize {
        self.write_buffer_bytes
    }

    fn families(&self) -> Vec<(&'static str, Options)> {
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
        family.set_write_buffer_size(NEVER);
        // RocksDB counts allocated memory, and each table allocates blocks of this size. With the default size, a few
        // rows in each table would look like full memtables and be flushed.
        family.set_arena_block_size((self.write_buffer_bytes / 256).max(4096));
        // Real entries take a seventh more space than with Zstd, and are read faster.
        family.set_compression_type(DBCompressionType::Lz4);
        // For rows that are read one by one: small blocks.
        let mut points = family.clone();
        points.set_block_based_table_factory(&tables(4 * 1024));
        // A memtable's filter is allocated whole with the memtable. So only these tables have one, because their reads
        // may ask for missing keys.
        points.set_memtable_whole_key_filtering(true);
        // The filter's size is a fraction of `NEVER`. This makes it 2 % of what the memtables really hold.
        let part = 0.02 * self.write_buffer_bytes as f64 / NEVER as f64;
        points.set_memtable_prefix_bloom_ratio(part);

        let mut cells = points.clone();
        // To merge new cells into the others takes longer than to look into a few files more.
        cells.set_level_zero_file_num_compaction_trigger(8);
        // Their indexes and filters are whole, and always in memory: two or three bytes for each cell. To find a block in
        // the cache takes longer than to read from it, and each read would have to find four.
        let mut table = tables(4 * 1024);
        table.set_index_type(BlockBasedIndexType::BinarySearch);
        table.set_partition_filters(false);
        table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::All);
        cells.set_block_based_table_factory(&table);

        // For rows that are read together with their neighbours: large blocks.
        let mut entries = family.clone();
        entries.set_block_based_table_factory(&tables(32 * 1024));

        let tables = Table::ALL.into_iter().map(|table| match table {
            Table::Entry => (table.name(), entries.clone()),
            Table::Cell => (table.name(), cells.clone()),
            Table::Object | Table::Key => (table.name(), points.clone()),
            _ => (table.name(), family.clone()),
        });
        tables.chain([(RAFT, family.clone())]).collect()
    }
}

impl StateDb {
    /// Opens the state in `path`. With `create`, creates an empty one if there is none.
    pub(crate) fn open(
        path: &Path,
        create: bool,
        memory: &Memory,
        damage: Damage,
    ) -> io::Result<Self> {
        rocks::check_current(path)?;
        let mut options = rocks::options();
        options.create_if_missing(create);
        // There is only one writer.
        options.set_allow_concurrent_memtable_write(false);
        options.set_write_buffer_manager(&memory.write_buffers);
        let db = DB::open_cf_with_opts(&options, path, memory.families())
            .map_err(|error| rocks::fault("open the state in", path, &error))?;
        let folder = Folder { path: path.to_owned(), superseded: AtomicBool::new(false) };
        Ok(Self { db, latest: ReadOptions::default(), folder, damage })
    }

    /// The state in an instance that is open for reading.
    pub(crate) fn read_only(db: DB) -> io::Result<Self> {
        if db.cf_handle(RAFT).is_none() {
            return Err(files::damaged(db.path(), "the Raft metadata is missing"));
        }
        let folder = Folder { path: db.path().to_owned(), superseded: AtomicBool::new(false) };
        Ok(Self { db, latest: ReadOptions::default(), folder, damage: Damage::default() })
    }

    /// Whether it has this table. One whose `MANIFEST` was damaged may not.
    pub(crate) fn has(&self, table: Table) -> bool {
        self.db.cf_handle(table.name()).is_some()
    }

    pub(crate) fn db(&self) -> &DB {
        &self.db
    }

    fn table(&self, table: Table) -> &ColumnFamily {
        rocks::family(&self.db, table.name())
    }

    fn raft(&self) -> &ColumnFamily {
        rocks::family(&self.db, RAFT)
    }

    /// Reads a row, as of the snapshot in `options`.
    pub(crate) fn get(
        &self,
        table: Table,
        key: &[u8],
        options: &ReadOptions,
    ) -> io::Result<Option<Vec<u8>>> {
        let value = self.db.get_pinned_cf_opt(self.table(table), key, options);
        Ok(value.map_err(|error| self.fault("read the state in", &error))?.map(|row| row.to_vec()))
    }

    /// Reads a row as it is now.
    pub(crate) fn latest(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.get(table, key, &self.latest)
    }

    /// Reads rows as they are now. The keys must be sorted.
    pub(crate) fn latest_of(
        &self,
        table: Table,
        keys: &[Vec<u8>],
    ) -> io::Result<Vec<Option<Vec<u8>>>> {
        let mut rows = Vec::with_capacity(keys.len());
        self.each_of(table, keys, &self.latest, &mut |row| {
            rows.push(row.map(<[u8]>::to_vec));
            true
        })?;
        Ok(rows)
    }

    /// Calls `each` with the rows from `from` (inclusive) to `to` (exclusive), as of the snapshot in `options`, until
    /// it returns false. Without `to`, reads to the end of the table.
    pub(crate) fn each(
        &self,
        table: Table,
        (from, to): (&[u8], Option<&[u8]>),
        direction: Direction,
        mut options: ReadOptions,
        mut each: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        options.set_iterate_lower_bound(from);
        if let Some(to) = to {
            if from >= to {
                return Ok(());
            }
            options.set_iterate_upper_bound(to);
        }
        let mut rows = self.db.raw_iterator_cf_opt(self.table(table), options);
        match direction {
            Direction::Ascending => rows.seek_to_first(),
            Direction::Descending => rows.seek_to_last(),
        }
        while let Some((key, value)) = rows.item() {
            if !each(key, value) {
                return Ok(());
            }
            match direction {
                Direction::Ascending => rows.next(),
                Direction::Descending => rows.prev(),
            }
        }
        rows.status().map_err(|error| self.fault("read the state in", &error))
    }

    /// Reads at most `limit` rows of a range, as [`Self::each`] does.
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
            self.each(table, range, direction, options, |key, value| {
                rows.push((key.to_vec(), value.to_vec()));
                rows.len() < limit
            })?;
        }
        Ok(rows)
    }

    /// The first rows of a table from `from` on, at most `limit`. Does not change what the block cache has.
    pub(crate) fn next_rows(
        &self,
        table: Table,
        from: &[u8],
        limit: usize,
    ) -> io::Result<Vec<Row>> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.scan(table, (from, None), limit, Direction::Ascending, options)
    }

    /// Calls `show` with the values of `keys`, which must ascend, as of the snapshot in `options`, until it returns
    /// false. Reads many at once, so that RocksDB looks into each file and each block once.
    pub(crate) fn each_of(
        &self,
        table: Table,
        keys: &[Vec<u8>],
        options: &ReadOptions,
        show: &mut dyn FnMut(Option<&[u8]>) -> bool,
    ) -> io::Result<()> {
        for some in keys.chunks(READ_KEYS_MAX) {
            let rows = self.db.batched_multi_get_cf_opt(self.table(table), some, true, options);
            for row in rows {
                let row = row.map_err(|error| self.fault("read the state in", &error))?;
                if !show(row.as_deref()) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// The position of the state in the log, as of the snapshot in `options`.
    pub(crate) fn marks(&self, options: ReadOptions) -> io::Result<Marks> {
        let mut marks = Marks::default();
        // One iterator, so that all rows are as of one moment.
        let mut rows = self.db.raw_iterator_cf_opt(self.raft(), options);
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            match key {
                APPLIED => {
                    let (index, applied) = value.split_first_chunk().ok_or_else(|| {
                        files::damaged(&self.folder.path, "the applied marker is truncated")
                    })?;
                    marks.index = Some(u64::from_be_bytes(*index));
                    marks.applied = Some(applied.to_vec());
                }
                MEMBERSHIP => marks.membership = Some(value.to_vec()),
                PARTIAL => {
                    return Err(files::damaged(&self.folder.path, "the state is incomplete"));
                }
                _ => return Err(files::damaged(&self.folder.path, "unknown Raft metadata key")),
            }
            rows.next();
        }
        rows.status().map_err(|error| self.fault("read the state in", &error))?;
        Ok(marks)
    }

    /// Sets the metrics of the instance and of its tables.
    pub(crate) fn observe(&self) -> io::Result<()> {
        let tables = Table::ALL.map(|table| self.table(table));
        observe::instance("state", &self.db, &[&tables[..], &[self.raft()]].concat())?;
        for (table, family) in Table::ALL.into_iter().zip(tables) {
            observe::table(table.name(), &self.db, family)?;
        }
        Ok(())
    }

    /// Begins a write of several rows.
    pub(crate) fn batch(&self) -> Batch<'_> {
        let families = Table::ALL.map(|table| self.table(table));
        Batch { state: self, families, batch: WriteBatch::default() }
    }

    /// When a flush is due, if the memtables may take `write_buffer_bytes`.
    pub(crate) fn due(&self, write_buffer_bytes: usize) -> io::Result<Due> {
        let bytes = |family| {
            let bytes =
                self.db.property_int_value_cf(family, properties::CUR_SIZE_ACTIVE_MEM_TABLE);
            bytes.map_err(|error| self.fault("read the state in", &error))
        };
        let bound = write_buffer_bytes as u64;
        let mut all = bytes(self.raft())?.unwrap_or(0);
        for table in Table::ALL {
            all += bytes(self.table(table))?.unwrap_or(0);
        }
        Ok(if all >= bound {
            Due::Overdue
        } else if all >= bound / 2 {
            Due::Now
        } else {
            Due::Later
        })
    }

    /// Flushes all tables, as of one moment.
    pub(crate) fn flush(&self) -> io::Result<()> {
        let mut families: Vec<_> = Table::ALL.into_iter().map(|table| self.table(table)).collect();
        families.push(self.raft());
        let families: Vec<_> = families.iter().collect();
        self.db
            .flush_cfs_opt(&families, &FlushOptions::default())
            .map_err(|error| self.fault("flush the state in", &error))
    }

    /// Makes a checkpoint in `into`, which must not exist. Returns its position in the log, which is read from the
    /// checkpoint itself, because writes continue meanwhile.
    pub(crate) fn checkpoint(&self, into: &Path) -> io::Result<Marks> {
        let failed = |error| self.fault("make a checkpoint of the state in", &error);
        Checkpoint::new(&self.db).and_then(|of| of.create_checkpoint(into)).map_err(failed)?;
        inspect(into, |checkpoint| checkpoint.marks(ReadOptions::default()))
    }

    /// Frees the disk space of a deleted range.
    ///
    /// Uses a compaction, which reads the deleted rows once more. Deleting the files instead would be wrong: an open
    /// snapshot may still read them, and one file may have the tombstone that hides older rows in another.
    pub(crate) fn compact(&self, table: Table, from: &[u8], to: &[u8]) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        self.db.compact_range_cf_opt(self.table(table), Some(from), Some(to), &options);
    }

    /// Removes from the files what was overwritten or deleted in these ranges. Everything must be flushed.
    pub(crate) fn erase(&self, ranges: &[KeyRange]) -> Result<(), EraseError> {
        let ranges =
            ranges.iter().map(|(table, from, to)| (self.table(*table), &from[..], &to[..]));
        rocks::erase(&self.db, &ranges.collect::<Vec<_>>())
    }

    /// Ends compactions. Nothing may be written after this.
    pub(crate) fn stop(&self) {
        self.db.cancel_all_background_work(true);
    }

    /// Has the folder removed when the last user closes the state.
    pub(crate) fn supersede(&self) {
        self.folder.superseded.store(true, Ordering::Release);
    }

    /// Reports that a row is damaged, although RocksDB's checksums fit it.
    pub(crate) fn damaged(&self, what: impl std::fmt::Display) -> io::Error {
        self.damage.note(files::damaged(&self.folder.path, what))
    }

    fn fault(&self, attempt: &str, error: &rocksdb::Error) -> io::Error {
        self.damage.note(rocks::fault(attempt, &self.folder.path, error))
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
    pub(crate) fn bytes(&self) -> usize {
        self.batch.size_in_bytes()
    }

    /// Records whether RocksDB lacks rows.
    pub(crate) fn mark_partial(&mut self, is_partial: bool) {
        match is_partial {
            true => self.batch.put_cf(self.state.raft(), PARTIAL, []),
            false => self.batch.delete_cf(self.state.raft(), PARTIAL),
        }
    }

    /// Sets the position of the state in the log.
    pub(crate) fn mark(&mut self, marks: &Marks) {
        if let (Some(index), Some(applied)) = (marks.index, &marks.applied) {
            let applied = [&index.to_be_bytes()[..], applied].concat();
            self.batch.put_cf(self.state.raft(), APPLIED, applied);
        }
        if let Some(membership) = &marks.membership {
            self.batch.put_cf(self.state.raft(), MEMBERSHIP, membership);
        }
    }

    /// Writes the batch to the memtables. It is on disk after the next flush.
    pub(crate) fn write(self) -> io::Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }
        let written = self.state.db.write_without_wal(self.batch);
        written.map_err(|error| self.state.fault("write to the state in", &error))
    }
}

impl View for StateDb {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        if self.has(table) { self.latest(table, key) } else { Ok(None) }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        if !self.has(table) {
            return Ok(Vec::new());
        }
        self.scan(table, (from, Some(to)), limit, Direction::Ascending, ReadOptions::default())
    }
}

/// Loads the machine from a checkpoint.
pub(crate) fn machine_at(checkpoint: &Path) -> io::Result<Machine> {
    inspect(checkpoint, |checkpoint| Machine::load(checkpoint))
}

/// Reads from a checkpoint without changing it.
fn inspect<T>(checkpoint: &Path, look: impl FnOnce(&StateDb) -> io::Result<T>) -> io::Result<T> {
    rocks::inspect(checkpoint, |db| look(&StateDb::read_only(db)?))
}

impl Drop for Folder {
    fn drop(&mut self) {
        if *self.superseded.get_mut()
            && let Err(error) = files::remove_dir(&self.path)
        {
            tracing::warn!(%error, "cannot remove the folder of a replaced state: it stays until the next start");
        }
    }
}
