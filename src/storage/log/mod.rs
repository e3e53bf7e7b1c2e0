//! The Raft log in RocksDB: the entries, the vote, and the committed and purged positions.
//!
//! A write is readable immediately, and durable once the sync thread reports it. An entry's key is its index,
//! big-endian. Every value ends with a CRC-32 of its key and its contents.

pub(crate) mod sizes;
pub(crate) mod sync;
pub(crate) mod synced;
pub(crate) mod wal;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use rocksdb::{
    Cache, ColumnFamily, DB, DBCompressionType, DBRecoveryMode, FlushOptions, IteratorMode,
    Options, ReadOptions, WriteBatch,
};

use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_runtime::metrics::metrics;

use self::sizes::SizeIndex;
use self::sync::{SyncCallback, Syncer};
use self::synced::SyncMarker;
use crate::background::Background;
use crate::bounds::{LOG_CACHE_BYTES, LOG_WRITE_BUFFER_BYTES_MAX};
use crate::erase;
use crate::files::{self, corruption};
use crate::format::table_options;
use crate::observe;
use crate::rocks;
use crate::state::flushed::Flushed;
use crate::traits::{EraseError, LogStorage};
use crate::verify::{self, TableFiles};

const ENTRIES: &str = "entries";
const META: &str = "meta";
const CRC_BYTES: usize = 4;

/// The key of a metadata value that is stored next to the log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meta {
    /// The Raft vote. It must be durable before the node replies: use [`LogStorage::put_meta_synced`].
    Vote,
    /// The last known Raft commit index. Losing it in a crash is harmless, so writing it needs no sync.
    Committed,
    /// The last purged entry. Only [`LogStorage::purge_to`] writes it.
    Purged,
    /// The identity of the node that owns the log, and the node's progress in joining the cluster. Storing this in the
    /// log keeps it as recent as the vote and the entries.
    Node,
    /// The information that this node has recorded about its peers' disks.
    Peers,
    /// This node's private signing keys. They are stored in the log because they must not be included in snapshots and
    /// backups.
    SigningKeys,
    /// The last tree head that this node signed for an audit log, identified by the SHA-256 of the audit log's name.
    Signed([u8; 32]),
    /// Which redacted entries this node has erased from its files.
    Erased,
}

impl Meta {
    /// Returns the RocksDB key of this metadata value.
    pub fn key(self) -> Vec<u8> {
        let name = match self {
            Meta::Vote => "vote",
            Meta::Committed => "committed",
            Meta::Purged => "purged",
            Meta::Node => "node",
            Meta::Peers => "peers",
            Meta::SigningKeys => "signing-keys",
            // The record `erased` of releases up to 0.5.0 may count a failed compaction, so its erasures are repeated.
            Meta::Erased => "erased-checked",
            Meta::Signed(log) => return [&b"signed/"[..], &log].concat(),
        };
        name.into()
    }
}

/// The Raft log of one node. Clones share the same log, which closes when the last clone is dropped.
#[derive(Clone)]
pub struct LogStore {
    log: Arc<Log>,
}

/// The shared state of a [`LogStore`]. Fields are dropped in declaration order, so the threads stop before RocksDB
/// closes.
struct Log {
    syncer: Syncer,
    background: Background,
    bounds: Mutex<LogBounds>,
    flushed: Flushed,
    monitor: OnceLock<CorruptionMonitor>,
    path: PathBuf,
    db: Arc<DB>,
}

/// The index range of the stored Raft log entries. Writers lock the range during every write, and readers lock it while
/// they create an iterator. So an iterator always matches the range, and a concurrent purge or truncation does not look
/// like a gap.
struct LogBounds {
    /// The index of the first stored entry, if there is one. This is the index after the last purged entry.
    first: u64,
    /// The index of the next append. Equal to `first` if there are no entries.
    next: u64,
    /// Whether anything was ever purged. If not, an empty log may begin at any index.
    purged: bool,
    sizes: SizeIndex,
}

impl LogStore {
    /// Opens the log in `dir`, or creates an empty one. `flushed` limits how far the log may be purged. `purge_bytes`
    /// is the typical number of bytes appended between two purges.
    ///
    /// # Errors
    /// If the log cannot be read. `Corruption`, with the entry's index, if it is corrupt.
    pub fn open(dir: &Path, flushed: Flushed, purge_bytes: u64) -> io::Result<Self> {
        Self::open_with_sync(dir, flushed, purge_bytes, sync_wal)
    }

    /// Sets the monitor to which the log reports any corruption that it detects from now on.
    pub fn set_monitor(&self, monitor: &CorruptionMonitor) {
        self.log.monitor.get_or_init(|| monitor.clone());
    }

    fn open_with_sync(
        dir: &Path,
        flushed: Flushed,
        purge_bytes: u64,
        mut sync: impl FnMut(&DB) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        files::create_store_dir(dir)?;
        let most = LOG_WRITE_BUFFER_BYTES_MAX / 2;
        let purge_bytes = usize::try_from(purge_bytes).map_or(most, |bytes| bytes.min(most));
        rocks::check_current_file(dir)?;
        check_lost_writes(dir)?;
        let (instance, families) = log_db_options(2 * purge_bytes);
        let db = DB::open_cf_with_opts(&instance, dir, families)
            .map_err(|error| rocks::to_io_error("open the log in", dir, &error))?;
        let bounds = LogBounds::read(&db, dir)?;
        let synced = SyncMarker::open(dir, db.latest_sequence_number())?;
        // An eighth more, for entries that arrive during a purge.
        let families = [ENTRIES, META].map(|name| rocks::family(&db, name));
        wal::preallocate(&db, &families, purge_bytes + purge_bytes / 8)?;
        let db = Arc::new(db);
        let syncer = Syncer::start({
            let db = db.clone();
            move || {
                // Mentioned first in the closure, so that `db` is dropped first when the thread ends.
                let db = &*db;
                let sequence = db.latest_sequence_number();
                let timer = metrics().sync_seconds.start_timer();
                sync(db)?;
                timer.observe_duration();
                synced.record_synced(sequence)
            }
        })?;
        let log = Log {
            syncer,
            background: Background::start("log-space")?,
            bounds: Mutex::new(bounds),
            flushed,
            monitor: OnceLock::new(),
            path: dir.to_owned(),
            db,
        };
        Ok(Self { log: Arc::new(log) })
    }
}

impl LogStorage for LogStore {
    fn append(&self, entries: Vec<(u64, Vec<u8>)>, done: SyncCallback) -> io::Result<()> {
        let log = &*self.log;
        let mut batch = WriteBatch::default();
        let mut range = None;
        let mut bytes = 0;
        for (index, entry) in entries {
            let (_, next) = range.get_or_insert((index, index));
            if index != *next {
                return Err(log.wrong_index_error(index, *next));
            }
            *next += 1;
            let key = index.to_be_bytes();
            let value = add_crc(&key, entry);
            bytes += value.len() as u64;
            batch.put_cf(log.entries_cf(), key, value);
        }
        metrics().log_bytes.inc_by(bytes);
        let mut bounds = log.lock_bounds();
        if let Some((first, next)) = range {
            if bounds.first == bounds.next && !bounds.purged {
                // An empty log that was never purged may begin at any index.
                *bounds = LogBounds::new(first..first, false, 0);
            }
            if first != bounds.next {
                return Err(log.wrong_index_error(first, bounds.next));
            }
            log.write(batch)?;
            bounds.next = next;
            bounds.sizes.append(next, bytes);
        }
        log.syncer.request_sync(done)
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<(u64, Vec<u8>)>> {
        let log = &*self.log;
        log.syncer.check_open()?;
        let (indexes, mut rows) = {
            let bounds = log.lock_bounds();
            let indexes = range.start.max(bounds.first)..range.end.min(bounds.next);
            if indexes.is_empty() {
                return Ok(Vec::new());
            }
            let mut options = ReadOptions::default();
            options.set_iterate_upper_bound(indexes.end.to_be_bytes());
            (indexes, log.db.raw_iterator_cf_opt(log.entries_cf(), options))
        };
        rows.seek(indexes.start.to_be_bytes());
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in indexes {
            let Some((_, value)) = rows.item().filter(|(key, _)| *key == index.to_be_bytes())
            else {
                rows.status().map_err(|error| log.db_error("read the log in", &error))?;
                return Err(log.report_corruption(format!("entry {index} is missing")));
            };
            let entry = log.decode_entry(index, value.to_vec())?;
            bytes += entry.len();
            entries.push((index, entry));
            if bytes >= max_bytes {
                break;
            }
            rows.next();
        }
        Ok(entries)
    }

    fn last(&self) -> io::Result<Option<(u64, Vec<u8>)>> {
        let range = {
            let bounds = self.log.lock_bounds();
            bounds.next.max(bounds.first + 1) - 1..bounds.next
        };
        Ok(self.read(range, 0)?.pop())
    }

    fn truncate_from(&self, index: u64) -> io::Result<()> {
        let log = &*self.log;
        log.syncer.check_open()?;
        let mut bounds = log.lock_bounds();
        if bounds.purged && index < bounds.first {
            return Err(log.wrong_index_error(index, bounds.first));
        }
        let index = index.max(bounds.first);
        if index < bounds.next {
            let mut batch = WriteBatch::default();
            batch.delete_range_cf(log.entries_cf(), index.to_be_bytes(), bounds.next.to_be_bytes());
            log.write(batch)?;
            bounds.next = index;
            bounds.sizes.truncate(index);
        }
        Ok(())
    }

    fn purge_to(&self, index: u64, mark: &[u8]) -> io::Result<()> {
        let log = &*self.log;
        log.syncer.check_open()?;
        log.flushed.check_purge(index)?;
        let mut bounds = log.lock_bounds();
        let first = index + 1;
        if bounds.purged && first <= bounds.first {
            return Ok(());
        }
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(log.entries_cf(), 0u64.to_be_bytes(), first.to_be_bytes());
        let purged = [&index.to_be_bytes()[..], mark].concat();
        let key = Meta::Purged.key();
        batch.put_cf(log.meta_cf(), &key, add_crc(&key, purged));
        log.write(batch)?;
        bounds.first = first;
        bounds.next = bounds.next.max(first);
        bounds.purged = true;
        bounds.sizes.purge(first);
        drop(bounds);
        // Deleting files takes effect immediately, so it must wait until the purge itself is on disk. Otherwise a crash
        // could leave a log without its first entries.
        let db = self.log.db.clone();
        let jobs = self.log.background.job_sender();
        log.syncer.request_sync(Box::new(move |synced| {
            if synced.is_ok() {
                jobs.try_submit(move || reclaim_purged(&db, index));
            }
        }))
    }

    fn put_meta(&self, meta: Meta, bytes: &[u8]) -> io::Result<()> {
        if meta == Meta::Purged {
            let message = "only a purge may write the purge marker";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let log = &*self.log;
        log.syncer.check_open()?;
        let mut batch = WriteBatch::default();
        batch.put_cf(log.meta_cf(), meta.key(), add_crc(&meta.key(), bytes.to_vec()));
        log.write(batch)
    }

    fn get_meta(&self, meta: Meta) -> io::Result<Option<Vec<u8>>> {
        self.log.syncer.check_open()?;
        let value = get_meta(&self.log.db, &self.log.path, meta);
        let value = value.map_err(|error| self.log.report_if_corrupt(error))?;
        Ok(match meta {
            Meta::Purged => value.map(|mut purged| purged.split_off(size_of::<u64>())),
            _ => value,
        })
    }

    fn last_purged_index(&self) -> Option<u64> {
        let bounds = self.log.lock_bounds();
        bounds.purged.then(|| bounds.first - 1)
    }

    fn erase_purged(&self) -> Result<(), EraseError> {
        let log = &*self.log;
        log.syncer.check_open()?;
        let families = [ENTRIES, META].map(|name| rocks::family(&log.db, name));
        wal::overwrite(&log.db, &families)?;
        // Compacts the full key range, because truncated entries may have had any index.
        erase::erase_at_once(&log.db, ENTRIES, &0u64.to_be_bytes(), &u64::MAX.to_be_bytes())
    }

    fn sync(&self, done: SyncCallback) -> io::Result<()> {
        self.log.syncer.request_sync(done)
    }

    fn bytes_since(&self, index: u64) -> u64 {
        self.log.lock_bounds().sizes.bytes_from_index(index)
    }

    fn close(&self) -> io::Result<()> {
        self.log.syncer.stop()
    }

    fn table_files(&self) -> io::Result<TableFiles> {
        verify::live_tables(&self.log.db)
    }

    fn update_metrics(&self) -> io::Result<()> {
        let db = &*self.log.db;
        observe::update_db_gauges("log", db, &[ENTRIES, META].map(|name| rocks::family(db, name)))
    }
}

impl Log {
    fn lock_bounds(&self) -> MutexGuard<'_, LogBounds> {
        self.bounds.lock().expect("the lock is not poisoned")
    }

    fn entries_cf(&self) -> &ColumnFamily {
        rocks::family(&self.db, ENTRIES)
    }

    fn meta_cf(&self) -> &ColumnFamily {
        rocks::family(&self.db, META)
    }

    /// Writes to the memtable and to the write-ahead log's buffer. After a failure, every later call fails.
    fn write(&self, batch: WriteBatch) -> io::Result<()> {
        self.syncer.check_open()?;
        self.db.write(batch).map_err(|error| {
            let error = self.db_error("write to the log in", &error);
            self.syncer.record_failure(&error);
            error
        })
    }

    fn decode_entry(&self, index: u64, value: Vec<u8>) -> io::Result<Vec<u8>> {
        strip_crc(&index.to_be_bytes(), value)
            .ok_or_else(|| self.report_corruption(format!("checksum mismatch in entry {index}")))
    }

    fn db_error(&self, action: &str, error: &rocksdb::Error) -> io::Error {
        self.report_if_corrupt(rocks::to_io_error(action, &self.path, error))
    }

    fn report_corruption(&self, message: String) -> io::Error {
        self.report_if_corrupt(corruption(&self.path, message))
    }

    fn report_if_corrupt(&self, error: io::Error) -> io::Error {
        match self.monitor.get() {
            Some(monitor) => monitor.report_if_corrupt(error),
            None => error,
        }
    }

    fn wrong_index_error(&self, index: u64, expected: u64) -> io::Error {
        let path = self.path.display();
        let message = format!("{path}: expected entry {expected}, got entry {index}");
        io::Error::new(io::ErrorKind::InvalidInput, message)
    }
}

impl LogBounds {
    /// Reads the indexes of the first and the last entry. The entries between them are verified later, when they are
    /// read.
    fn read(db: &DB, path: &Path) -> io::Result<Self> {
        let failed = |error| rocks::to_io_error("read the log in", path, &error);
        let parse = |marker: Vec<u8>| {
            let index = marker.first_chunk().copied().map(u64::from_be_bytes);
            index.ok_or_else(|| corruption(path, "the purge marker is truncated"))
        };
        let purged = get_meta(db, path, Meta::Purged)?.map(parse).transpose()?;
        let least = purged.map_or(0, |purged| purged + 1);
        let family = rocks::family(db, ENTRIES);
        let mut rows = db.raw_iterator_cf(family);
        let index = |item: Option<(&[u8], &[u8])>| -> io::Result<Option<u64>> {
            let Some((key, value)) = item else { return Ok(None) };
            let number =
                <[u8; 8]>::try_from(key).map_err(|_| corruption(path, "invalid log key"))?;
            let number = u64::from_be_bytes(number);
            match strip_crc(key, value.to_vec()) {
                Some(_) => Ok(Some(number)),
                None => Err(corruption(path, format!("checksum mismatch in entry {number}"))),
            }
        };
        // The tombstones of older purges may have been in deleted files. So any rows before the first entry are
        // ignored.
        rows.seek(least.to_be_bytes());
        let first = index(rows.item())?;
        rows.status().map_err(failed)?;
        let Some(first) = first else { return Ok(Self::new(least..least, purged.is_some(), 0)) };
        if purged.is_some() && first != least {
            return Err(corruption(path, format!("entry {least} is missing")));
        }
        rows.seek_to_last();
        let last = index(rows.item())?;
        rows.status().map_err(failed)?;
        let next = last.map_or(first, |last| last + 1);
        let from = first.to_be_bytes();
        let to = next.to_be_bytes();
        let range = rocksdb::Range::new(&from, &to);
        let bytes = db.get_approximate_sizes_cf(family, &[range]).iter().sum();
        Ok(Self::new(first..next, purged.is_some(), bytes))
    }

    /// Creates the bounds for the entries at `indexes`, whose total size is `bytes`.
    fn new(indexes: Range<u64>, purged: bool, bytes: u64) -> Self {
        let Range { start: first, end: next } = indexes;
        Self { first, next, purged, sizes: SizeIndex::new(first, next, bytes) }
    }
}

/// Fails if the Raft log in `dir` has lost synced writes. The log is opened read-only, because opening it for writing
/// would delete all records after the first corrupt one, and those records may exist nowhere else.
fn check_lost_writes(dir: &Path) -> io::Result<()> {
    match SyncMarker::read(dir)? {
        Some(_) => rocks::inspect(dir, |db| check_synced_writes(&db, dir)),
        None => Ok(()),
    }
}

/// Checks that `db` contains every write that the log in `dir` had synced.
pub(super) fn check_synced_writes(db: &DB, dir: &Path) -> io::Result<()> {
    if [ENTRIES, META].iter().any(|name| db.cf_handle(name).is_none()) {
        return Err(corruption(dir, "the MANIFEST is truncated"));
    }
    let left = db.latest_sequence_number();
    let Some(synced) = SyncMarker::read(dir)?.filter(|synced| *synced > left) else {
        return Ok(());
    };
    let next = LogBounds::read(db, dir)?.next;
    let lost = format!("{synced} writes were synced, but only {left} remain");
    Err(corruption(dir, format!("the write-ahead log is corrupt from entry {next} on: {lost}")))
}

/// Adds the readable entries of a possibly corrupt log from the index `first` on to `entries`, keyed by index.
///
/// # Errors
/// If the last entry cannot be read. Corruption elsewhere only leaves a gap.
pub(super) fn salvage_entries(
    db: &DB,
    first: u64,
    entries: &mut BTreeMap<u64, Vec<u8>>,
) -> io::Result<()> {
    let Some(family) = db.cf_handle(ENTRIES) else { return Ok(()) };
    // A corrupt block stops an iterator, so the entries after it are read backwards from the end.
    for mode in [IteratorMode::Start, IteratorMode::End] {
        let mut is_whole = true;
        for row in db.iterator_cf(family, mode) {
            let Ok((key, value)) = row else {
                is_whole = false;
                break;
            };
            let index = <[u8; 8]>::try_from(&*key).map(u64::from_be_bytes).ok();
            entries
                .extend(index.filter(|index| *index >= first).zip(strip_crc(&key, value.into())));
        }
        if is_whole {
            break;
        }
    }
    let last = db.iterator_cf(family, IteratorMode::End).next().transpose();
    match last.map_err(|error| rocks::to_io_error("read the log in", db.path(), &error))? {
        Some((key, value)) if strip_crc(&key, value.to_vec()).is_none() => {
            Err(corruption(db.path(), "checksum mismatch in the last entry"))
        }
        _ => Ok(()),
    }
}

/// Makes all earlier writes durable.
fn sync_wal(db: &DB) -> io::Result<()> {
    db.flush_wal(true).map_err(|error| rocks::to_io_error("sync the log in", db.path(), &error))
}

fn get_meta(db: &DB, path: &Path, meta: Meta) -> io::Result<Option<Vec<u8>>> {
    let failed = |error| rocks::to_io_error("read the log in", path, &error);
    let value = db.get_cf(rocks::family(db, META), meta.key()).map_err(failed)?;
    let Some(value) = value else { return Ok(None) };
    let mismatch = || corruption(path, format!("checksum mismatch in {meta:?}"));
    strip_crc(&meta.key(), value).map(Some).ok_or_else(mismatch)
}

/// Returns the record `meta` of a possibly corrupt log, or `None` if it cannot be read.
pub(super) fn salvage_meta(db: &DB, path: &Path, meta: Meta) -> Option<Vec<u8>> {
    db.cf_handle(META)?;
    get_meta(db, path, meta).ok()?
}

/// Frees the disk space of the purged entries up to `index`. Deletes the files that contain only purged entries. Then
/// flushes the memtable, which writes the few remaining entries and releases the write-ahead log.
fn reclaim_purged(db: &DB, index: u64) {
    // Both ends are inclusive here.
    let from = 0u64.to_be_bytes();
    let to = index.to_be_bytes();
    let families = [ENTRIES, META].map(|name| rocks::family(db, name));
    let done = db
        .delete_file_in_range_cf(families[0], from, to)
        .and_then(|()| db.flush_cfs_opt(&families.each_ref(), &FlushOptions::default()));
    if let Err(error) = done {
        tracing::warn!(%error, "cannot free the disk space of purged entries");
    }
    // A file that also contains later entries would otherwise stay until the log has grown, which a low disk prevents.
    db.compact_range_cf(families[0], Some(from), Some(to));
}

/// Appends a checksum over `key` and `bytes` to `bytes`.
fn add_crc(key: &[u8], mut bytes: Vec<u8>) -> Vec<u8> {
    let crc = checksum(key, &bytes);
    bytes.extend_from_slice(&crc);
    bytes
}

/// Verifies and removes the checksum that [`add_crc`] appended to `value`. Returns `None` on a mismatch.
pub(super) fn strip_crc(key: &[u8], mut value: Vec<u8>) -> Option<Vec<u8>> {
    let crc = value.split_off(value.len().checked_sub(CRC_BYTES)?);
    (crc == checksum(key, &value)).then_some(value)
}

fn checksum(key: &[u8], bytes: &[u8]) -> [u8; CRC_BYTES] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(key);
    crc.update(bytes);
    crc.finalize().to_le_bytes()
}

/// Returns the RocksDB options of the log database and of its column families.
fn log_db_options(write_buffer_bytes: usize) -> (Options, [(&'static str, Options); 2]) {
    let mut instance = rocks::base_options();
    instance.create_if_missing(true);
    // A write goes to a buffer; the sync thread writes the buffer to the file and syncs it.
    instance.set_manual_wal_flush(true);
    // A recycled write-ahead log keeps its length and its blocks, so that a sync writes data and no metadata.
    instance.set_recycle_log_file_num(wal::RECYCLED);
    // Writes after the last sync may be torn. They were never acknowledged, so recovery stops before the first
    // incomplete record. The absolute mode would reject the log after every power failure, and the modes that skip
    // records would leave gaps. Corruption of a synced record in the newest write-ahead log also looks like a torn
    // write, but `SyncMarker` detects it.
    instance.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // A completed write-ahead log that is now missing or shorter is an error.
    instance.set_track_and_verify_wals_in_manifest(true);

    let mut tables = table_options();
    // Replication reads from the memtable. Only restarts and slow followers read files.
    tables.set_block_cache(&Cache::new_lru_cache(LOG_CACHE_BYTES));
    tables.set_block_size(64 * 1024);

    let mut entries = Options::default();
    entries.set_block_based_table_factory(&tables);
    // Twice what is appended between two purges, so that a purge triggers the flush, when nearly all entries in the
    // memtable are purged. So most entries are written to disk once.
    entries.set_write_buffer_size(write_buffer_bytes);
    // Two levels: flushed files, and one sorted run of older entries. The lower level never has a tombstone that hides
    // rows below it, so its files can be deleted whole.
    entries.set_num_levels(2);
    entries.set_level_zero_file_num_compaction_trigger(2);
    entries.set_target_file_size_base(write_buffer_bytes as u64);
    entries.set_compression_type(DBCompressionType::None);

    let mut meta = Options::default();
    meta.set_block_based_table_factory(&tables);
    // All memtables are flushed together, so this one has to wait for a purge too.
    meta.set_write_buffer_size(write_buffer_bytes);
    (instance, [(ENTRIES, entries), (META, meta)])
}

#[cfg(test)]
mod tests;
