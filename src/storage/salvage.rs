//! Reads the recoverable data from a possibly corrupt data directory, without modifying it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rocksdb::{DB, DBRecoveryMode, Options, ReadOptions};
use tempfile::TempDir;

use tallykeep_machine::{Table, View};

use super::format::check_format;
use super::log::synced::SyncMarker;
use super::state::db::{Direction, StateDb};
use super::{Meta, files, log, rocks};

/// Block size of a write-ahead log. Each block starts with a header, even if it continues a record.
const WAL_BLOCK_BYTES: usize = 32 * 1024;
const WAL_HEADER_BYTES: usize = 11;

/// Entries of the Raft log, by index.
type Entries = BTreeMap<u64, Vec<u8>>;

/// The copies of the state machine's data and the Raft log entries that can still be read from a possibly corrupt data
/// directory.
pub struct SalvageReader {
    /// Each copy of the state machine's data that can be opened: first those in `state/`, then the snapshots, then
    /// those whose `MANIFEST` was rebuilt.
    pub bases: Vec<SalvagedState>,
    /// The readable entries of the Raft log, by index, except those that a fully readable base includes. There may be gaps.
    pub entries: BTreeMap<u64, Vec<u8>>,
    /// The log's record [`Meta::Node`], if it is readable.
    pub node_metadata: Option<Vec<u8>>,
    /// A temporary directory for repaired databases. It is declared after `bases`, so that it is removed only after
    /// they are closed.
    scratch: TempDir,
    _lock: Option<File>,
}

/// A salvaged state on which log entries can be replayed. Any of its rows may be unreadable.
pub struct SalvagedState {
    /// The index of the first log entry that has not been applied to this state.
    pub next: u64,
    state: StateDb,
}

impl SalvageReader {
    /// Opens everything that is readable in the data directory, and calls `on_loss` with a description of each
    /// unreadable part. Gaps in the Raft log are not reported, because the missing entries may already have been
    /// applied.
    ///
    /// # Errors
    /// `NotFound` if the directory has no state, snapshots or log; `WouldBlock` if a node is using it; `Unsupported` if
    /// it has another format.
    pub fn open(data_dir: &Path, on_loss: &mut dyn FnMut(String)) -> io::Result<Self> {
        let [states, snapshots, log] =
            ["state", "snapshots", "log"].map(|name| data_dir.join(name));
        if ![&states, &snapshots, &log].iter().any(|dir| dir.is_dir()) {
            let message = format!("{} has no state/, snapshots/ or log/", data_dir.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, message));
        }
        check_format(data_dir)?;
        let lock = states.is_dir().then(|| files::lock_dir(&states)).transpose()?;
        let mut remains = Self {
            bases: Vec::new(),
            entries: Entries::new(),
            node_metadata: None,
            scratch: TempDir::new()?,
            _lock: lock,
        };
        let mut dirs = numbered_dirs(&states, on_loss);
        if dirs.is_empty() {
            on_loss(format!("the whole state: none was found in {}", states.display()));
        }
        dirs.extend(numbered_dirs(&snapshots, on_loss));
        let bases: Vec<_> = dirs.iter().map(|dir| SalvagedState::open(dir)).collect();
        // A log that was kept for a follower may not fit in memory, so the entries that no replay needs are skipped.
        let newest = bases.iter().flatten().max_by_key(|base| base.next);
        let first_kept = newest.filter(|base| base.is_readable()).map_or(0, |base| base.next);
        let oldest_next = bases.iter().flatten().map(|base| base.next).min().unwrap_or(0);
        remains.read_log(&log, first_kept, oldest_next.max(first_kept), on_loss);
        let mut repaired = Vec::new();
        for (dir, base) in dirs.iter().zip(bases) {
            let next = base.as_ref().map(|base| base.next).ok();
            // A truncated `MANIFEST` is still valid, but lacks the newest tables. That appears as a gap before the log.
            let first = remains.entries.range(next.unwrap_or(0)..).next().map(|(index, _)| *index);
            if next.is_none() || first > next.max(Some(first_kept)) {
                let newer = remains.repair_db(dir).and_then(|dir| SalvagedState::open(&dir)).ok();
                if let Some(newer) = newer.filter(|newer| Some(newer.next) > next) {
                    on_loss(format!(
                        "the list of files in {}, so all files found there are read",
                        dir.display()
                    ));
                    repaired.push(newer);
                }
            }
            remains.bases.extend(base.map_err(|error| on_loss(error.to_string())));
        }
        remains.bases.extend(repaired);
        Ok(remains)
    }

    /// Reads the Raft log in `dir` from the index `first_kept` on. If entries from the index `first_needed` on are
    /// missing, also searches the raw files for them.
    fn read_log(
        &mut self,
        dir: &Path,
        first_kept: u64,
        first_needed: u64,
        on_loss: &mut dyn FnMut(String),
    ) {
        let read = rocks::open_read_only(&salvage_options(), dir).and_then(|db| {
            log::salvage_entries(&db, first_kept, &mut self.entries)?;
            self.node_metadata = log::salvage_meta(&db, dir, Meta::Node);
            log::check_synced_writes(&db, dir)?;
            let unmarked = || files::corruption(dir, "the SYNCED file is missing or corrupt");
            SyncMarker::read(dir)?.map(drop).ok_or_else(unmarked)
        });
        let indexes = self.entries.range(first_needed..).map(|(index, _)| *index);
        let end = self.entries.last_key_value().map_or(0, |(last, _)| last + 1);
        if read.is_ok() && indexes.eq(first_needed..end) {
            return;
        }
        // Errors of this second attempt are ignored: missing entries are reported as a gap, or as a lost end.
        let mut found = Entries::new();
        let _ = self.repair_db(dir).and_then(|repaired| {
            let db = rocks::open_read_only(&salvage_options(), &repaired)?;
            log::salvage_entries(&db, first_kept, &mut found)
        });
        let mut names = files::list_names(dir).unwrap_or_default();
        names.retain(|name| name.ends_with(".log"));
        names.sort_by_key(|name| (name.len(), name.clone()));
        for name in names {
            salvage_wal_entries(&fs::read(dir.join(name)).unwrap_or_default(), &mut found);
        }
        match read {
            // The files may still contain entries that a later leader has replaced or truncated.
            Ok(()) => found.retain(|index, _| *index < end && !self.entries.contains_key(index)),
            Err(error) => on_loss(format!("possibly the end of the log: {error}")),
        }
        self.entries.extend(found.split_off(&first_kept));
    }

    /// Rebuilds the `MANIFEST` of the database in `dir` in a scratch directory, from symlinks to its files. Returns the
    /// scratch directory.
    fn repair_db(&self, dir: &Path) -> io::Result<PathBuf> {
        let dir = fs::canonicalize(dir)?;
        let scratch = TempDir::new_in(&self.scratch)?.keep();
        for name in files::list_names(&dir)? {
            if name.ends_with(".sst") || name.ends_with(".log") {
                symlink(dir.join(&name), scratch.join(&name))?;
            }
        }
        let repaired = DB::repair(&Options::default(), &scratch);
        repaired.map_err(|error| rocks::to_io_error("repair a copy of", &dir, &error))?;
        Ok(scratch)
    }
}

impl SalvagedState {
    /// Opens the database files in `dir`, such as those of a backup, without modifying them.
    ///
    /// # Errors
    /// If the database cannot be opened.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let state = StateDb::from_read_only(rocks::open_read_only(&salvage_options(), dir)?)?;
        let next = state.position(ReadOptions::default())?.index.map_or(0, |index| index + 1);
        Ok(Self { next, state })
    }

    /// Returns the rows of the state.
    pub fn rows(&self) -> &dyn View {
        &self.state
    }

    /// Returns true if all tables exist and all of their rows are readable. Reads the entire state.
    pub fn is_readable(&self) -> bool {
        let read = |table| {
            let options = ReadOptions::default();
            self.state.for_each_row(table, (&[], None), Direction::Ascending, options, |_, _| true)
        };
        Table::ALL.into_iter().all(|table| self.state.has_table(table) && read(table).is_ok())
    }
}

fn salvage_options() -> Options {
    let mut options = rocks::read_only_options();
    options.set_paranoid_checks(false);
    // Without the files' Bloom filters, a lookup may fail at a corrupt block that does not contain its key.
    let mut tables = crate::format::table_options();
    tables.set_bloom_filter(10.0, false);
    options.set_block_based_table_factory(&tables);
    options.set_wal_recovery_mode(DBRecoveryMode::SkipAnyCorruptedRecord);
    options
}

/// Returns the numbered subdirectories of `dir`, which need not exist.
fn numbered_dirs(dir: &Path, on_loss: &mut dyn FnMut(String)) -> Vec<PathBuf> {
    let numbers = if dir.exists() { files::list_numeric_names(dir) } else { Ok(BTreeSet::new()) };
    let numbers = numbers.map_err(|error| on_loss(error.to_string())).unwrap_or_default();
    numbers.iter().map(|number| dir.join(number.to_string())).collect()
}

/// Scans the raw bytes of a write-ahead log and adds the log entries in it to `entries`. RocksDB drops the rest of a
/// block after a corrupt record, but each entry has its own checksum, so it can be recognised at any offset.
fn salvage_wal_entries(file: &[u8], entries: &mut Entries) {
    let blocks = file.chunks(WAL_BLOCK_BYTES).filter_map(|block| block.get(WAL_HEADER_BYTES..));
    let bytes = blocks.collect::<Vec<_>>().concat();
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        rest = match parse_entry(rest) {
            Some((index, entry, after)) => {
                entries.insert(index, entry);
                after
            }
            None => &rest[1..],
        };
    }
}

/// Parses a log entry at the start of `bytes`, and returns its index, its contents and the remaining bytes. A write
/// batch encodes a row as a tag, the column family, the key and the value. The key and the value are each prefixed with
/// a varint length.
fn parse_entry(bytes: &[u8]) -> Option<(u64, Vec<u8>, &[u8])> {
    const PUT: u8 = 5;
    // Every log index starts with a zero byte, and no other key does.
    let [PUT, _, 8, 0, ..] = bytes else { return None };
    let (key, rest) = bytes[3..].split_first_chunk()?;
    let digits = rest.iter().take(5).position(|byte| byte & 0x80 == 0)? + 1;
    let (length, rest) = rest.split_at(digits);
    let length = length.iter().rev().fold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f));
    let (value, rest) = rest.split_at_checked(length)?;
    Some((u64::from_be_bytes(*key), log::strip_crc(key, value.to_vec())?, rest))
}
