//! Reads what is left in a data folder that may be damaged, without changing it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rocksdb::{DB, DBRecoveryMode, Options, ReadOptions};
use tempfile::TempDir;

use tallykeep_machine::{Row, Table, View};

use super::format::check_format;
use super::log::synced::Synced;
use super::state::db::{Direction, StateDb};
use super::{files, log, rocks};

/// A write-ahead log consists of such blocks. Each begins with a header, also if it continues a record.
const WAL_BLOCK_BYTES: usize = 32 * 1024;
const WAL_HEADER_BYTES: usize = 11;

/// Entries of the Raft log, by index.
type Entries = BTreeMap<u64, Vec<u8>>;

/// The states and the log in a data folder.
pub struct SalvageReader {
    /// Each state that can be opened: those in `state/`, then the snapshots, then those whose `MANIFEST` was rebuilt.
    pub bases: Vec<Base>,
    /// The readable entries of the Raft log, by index. There may be gaps.
    pub entries: BTreeMap<u64, Vec<u8>>,
    /// Dropped after the instances that may be in it.
    scratch: TempDir,
    _lock: Option<File>,
}

/// A state to which the log can be applied. Any of its rows may be unreadable.
pub struct Base {
    /// The index of the first log entry that it lacks.
    pub next: u64,
    state: StateDb,
}

impl SalvageReader {
    /// Opens as much as possible in the data folder `data`, and tells `lost` what is not. Gaps in the log are not told,
    /// because a state may cover them.
    ///
    /// # Errors
    /// `NotFound` if it has no state, snapshots or log; `WouldBlock` if a node runs on it; `Unsupported` if it has
    /// another format.
    pub fn open(data: &Path, lost: &mut dyn FnMut(String)) -> io::Result<Self> {
        let [states, snapshots, log] = ["state", "snapshots", "log"].map(|name| data.join(name));
        if ![&states, &snapshots, &log].iter().any(|dir| dir.is_dir()) {
            let message = format!("{} has no state/, snapshots/ or log/", data.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, message));
        }
        check_format(data)?;
        let lock = states.is_dir().then(|| files::lock_dir(&states)).transpose()?;
        let (bases, entries) = (Vec::new(), Entries::new());
        let mut remains = Self { bases, entries, scratch: TempDir::new()?, _lock: lock };
        let mut dirs = numbered(&states, lost);
        if dirs.is_empty() {
            lost(format!("the whole state: none was found in {}", states.display()));
        }
        dirs.extend(numbered(&snapshots, lost));
        let bases: Vec<_> = dirs.iter().map(|dir| Base::open(dir)).collect();
        remains.read_log(&log, bases.iter().flatten().map(|base| base.next).min(), lost);
        let mut repaired = Vec::new();
        for (dir, base) in dirs.iter().zip(bases) {
            let next = base.as_ref().map(|base| base.next).ok();
            // A `MANIFEST` that has lost its end is valid, and lacks the newest tables. That shows as a gap before the log.
            let first = remains.entries.range(next.unwrap_or(0)..).next().map(|(index, _)| *index);
            if next.is_none() || first > next {
                let newer = remains.repair(dir).and_then(|dir| Base::open(&dir)).ok();
                if let Some(newer) = newer.filter(|newer| Some(newer.next) > next) {
                    lost(format!(
                        "the list of files in {}, so all files found there are read",
                        dir.display()
                    ));
                    repaired.push(newer);
                }
            }
            remains.bases.extend(base.map_err(|error| lost(error.to_string())));
        }
        remains.bases.extend(repaired);
        Ok(remains)
    }

    /// Reads the log in `dir`, which is needed from the index `needed` on.
    fn read_log(&mut self, dir: &Path, needed: Option<u64>, lost: &mut dyn FnMut(String)) {
        let read = rocks::open_read_only(&options(), dir).and_then(|db| {
            log::remaining(&db, &mut self.entries)?;
            log::check_synced(&db, dir)?;
            let unmarked = || files::damaged(dir, "the SYNCED file is missing or damaged");
            Synced::read(dir)?.map(drop).ok_or_else(unmarked)
        });
        let indexes = self.entries.range(needed.unwrap_or(0)..).map(|(index, _)| *index);
        let end = self.entries.last_key_value().map_or(0, |(last, _)| last + 1);
        if read.is_ok() && indexes.eq(needed.unwrap_or(0)..end) {
            return;
        }
        // Errors of this second attempt are ignored: missing entries are reported as a gap, or as a lost end.
        let mut found = Entries::new();
        let _ = self.repair(dir).and_then(|repaired| {
            log::remaining(&rocks::open_read_only(&options(), &repaired)?, &mut found)
        });
        let mut names = files::names(dir).unwrap_or_default();
        names.retain(|name| name.ends_with(".log"));
        names.sort_by_key(|name| (name.len(), name.clone()));
        for name in names {
            search_wal(&fs::read(dir.join(name)).unwrap_or_default(), &mut found);
        }
        match read {
            // Files may still have entries that a later leader has replaced or cut off.
            Ok(()) => found.retain(|index, _| *index < end && !self.entries.contains_key(index)),
            Err(error) => lost(format!("possibly the end of the log: {error}")),
        }
        self.entries.extend(found);
    }

    /// Has RocksDB rebuild the `MANIFEST` of the instance in `dir`, from links to its files. Returns the new folder.
    fn repair(&self, dir: &Path) -> io::Result<PathBuf> {
        let dir = fs::canonicalize(dir)?;
        let scratch = TempDir::new_in(&self.scratch)?.keep();
        for name in files::names(&dir)? {
            if name.ends_with(".sst") || name.ends_with(".log") {
                symlink(dir.join(&name), scratch.join(&name))?;
            }
        }
        let repaired = DB::repair(&Options::default(), &scratch);
        repaired.map_err(|error| rocks::fault("repair a copy of", &dir, &error))?;
        Ok(scratch)
    }
}

impl Base {
    fn open(dir: &Path) -> io::Result<Self> {
        let state = StateDb::read_only(rocks::open_read_only(&options(), dir)?)?;
        let next = state.marks(ReadOptions::default())?.index.map_or(0, |index| index + 1);
        Ok(Self { next, state })
    }

    /// Whether all tables exist, and all of their rows can be read. Reads the whole state.
    pub fn is_readable(&self) -> bool {
        let read = |table| {
            self.state.each(
                table,
                (&[], None),
                Direction::Ascending,
                ReadOptions::default(),
                |_, _| true,
            )
        };
        Table::ALL.into_iter().all(|table| self.state.has(table) && read(table).is_ok())
    }
}

impl View for Base {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        View::get(&self.state, table, key)
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        View::scan(&self.state, table, from, to, limit)
    }
}

fn options() -> Options {
    let mut options = rocks::inspect_options();
    options.set_paranoid_checks(false);
    options.set_wal_recovery_mode(DBRecoveryMode::SkipAnyCorruptedRecord);
    options
}

/// The numbered folders in `dir`, if it exists.
fn numbered(dir: &Path, lost: &mut dyn FnMut(String)) -> Vec<PathBuf> {
    let numbers = if dir.exists() { files::numbers(dir) } else { Ok(BTreeSet::new()) };
    let numbers = numbers.map_err(|error| lost(error.to_string())).unwrap_or_default();
    numbers.iter().map(|number| dir.join(number.to_string())).collect()
}

/// Adds the entries in the bytes of a write-ahead log to `found`. RocksDB drops the rest of a block after a damaged record.
/// But each entry has a checksum of its own, so it can be recognised anywhere.
fn search_wal(file: &[u8], found: &mut Entries) {
    let blocks = file.chunks(WAL_BLOCK_BYTES).filter_map(|block| block.get(WAL_HEADER_BYTES..));
    let bytes = blocks.collect::<Vec<_>>().concat();
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        rest = match entry_at(rest) {
            Some((index, entry, after)) => {
                found.insert(index, entry);
                after
            }
            None => &rest[1..],
        };
    }
}

/// The index and the entry with which `bytes` begin, if any, and the bytes after them. A write batch has a row as a tag,
/// the column family, and the key and the value, each after its length as a varint.
fn entry_at(bytes: &[u8]) -> Option<(u64, Vec<u8>, &[u8])> {
    const PUT: u8 = 5;
    // No index has a first byte other than 0, and no other key has that.
    let [PUT, _, 8, 0, ..] = bytes else { return None };
    let (key, rest) = bytes[3..].split_first_chunk()?;
    let digits = rest.iter().take(5).position(|byte| byte & 0x80 == 0)? + 1;
    let (length, rest) = rest.split_at(digits);
    let length = length.iter().rev().fold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f));
    let (value, rest) = rest.split_at_checked(length)?;
    Some((u64::from_be_bytes(*key), log::unseal(key, value.to_vec())?, rest))
}
