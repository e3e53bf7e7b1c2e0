//! Reads what is left in a data folder that may be damaged, without changing it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

use rocksdb::{DB, DBRecoveryMode, Options, ReadOptions};
use tempfile::TempDir;

use machine::{Row, Table, View};

use super::state_db::StateDb;
use super::{files, log, rocks, state};

/// The state and the log in a data folder. As a [`View`] it is the state, which is empty if it cannot be opened.
pub struct Remains {
    state: Option<StateDb>,
    log: Option<DB>,
    /// Dropped after the instances that may be in it.
    _repaired: TempDir,
    _lock: Option<File>,
}

impl Remains {
    /// Opens as much as possible in the data folder `data`, and tells `lost` what is not.
    ///
    /// # Errors
    /// `NotFound` if it has neither a state nor a log; `WouldBlock` if a node runs on it.
    pub fn open(data: &Path, lost: &mut dyn FnMut(String)) -> io::Result<Self> {
        let (states, log) = (data.join("state"), data.join("log"));
        if !states.is_dir() && !log.is_dir() {
            let message = format!("{} has neither state/ nor log/", data.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, message));
        }
        let lock = states.is_dir().then(|| files::lock_dir(&states)).transpose()?;
        let repaired = TempDir::new()?;
        // If there are two, a snapshot was being installed. The older one is complete.
        let oldest = state::numbers(&states).unwrap_or_default().into_iter().min();
        let state = states.join(oldest.unwrap_or_default().to_string());
        // A `MANIFEST` that has lost its end is valid, and lacks the newest tables. In either instance, that shows as a
        // gap between the state and the log.
        let is_whole = |db: &DB| {
            log::check_synced(db, &log)?;
            next_index(&state).map_or(Ok(()), |next| check_no_gap(db, next))
        };
        let log = open(&log, &repaired.path().join("log"), lost, is_whole);
        let log = log.map_err(|error| lost(format!("the whole log: {error}"))).ok();
        let is_current = |_: &DB| {
            let next = next_index(&state)?;
            log.as_ref().map_or(Ok(()), |log| check_no_gap(log, next))
        };
        let state = open(&state, &repaired.path().join("state"), lost, is_current);
        let state = state.and_then(StateDb::read_only);
        let state = state.map_err(|error| lost(format!("the whole state: {error}"))).ok();
        if let Some(Err(error)) = log.as_ref().map(|db| log::check_synced(db, &data.join("log"))) {
            lost(error.to_string());
        }
        Ok(Self { state, log, _repaired: repaired, _lock: lock })
    }

    /// The index of the last log entry that the state has.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn applied(&self) -> io::Result<Option<u64>> {
        self.state.as_ref().map_or(Ok(None), |state| Ok(state.marks(ReadOptions::default())?.index))
    }

    /// The log entries from `first` on, and an error in the place of each run that is missing or damaged.
    pub fn entries(&self, first: u64) -> Vec<io::Result<Vec<u8>>> {
        self.log.as_ref().map_or_else(Vec::new, |db| log::remaining(db, first))
    }
}

impl View for Remains {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.state.as_ref().map_or(Ok(None), |state| View::get(state, table, key))
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        self.state
            .as_ref()
            .map_or(Ok(Vec::new()), |state| View::scan(state, table, from, to, limit))
    }
}

fn options() -> Options {
    let mut options = rocks::looking_options();
    options.set_paranoid_checks(false);
    options.set_wal_recovery_mode(DBRecoveryMode::SkipAnyCorruptedRecord);
    options
}

/// The index of the first log entry that the state in `dir` lacks.
fn next_index(dir: &Path) -> io::Result<u64> {
    let state = StateDb::read_only(rocks::open_read_only(&options(), dir)?)?;
    Ok(state.marks(ReadOptions::default())?.index.map_or(0, |index| index + 1))
}

/// Checks that the log can be read from the entry `next` on.
fn check_no_gap(log: &DB, next: u64) -> io::Result<()> {
    log::remaining(log, next).into_iter().try_for_each(|entry| entry.map(drop))
}

/// Opens the instance in `dir`. If that or `check` fails, has RocksDB rebuild its `MANIFEST` in `scratch`, from links to its files.
fn open(
    dir: &Path,
    scratch: &Path,
    lost: &mut dyn FnMut(String),
    check: impl FnOnce(&DB) -> io::Result<()>,
) -> io::Result<DB> {
    let options = options();
    let error = match rocks::open_read_only(&options, dir).and_then(|db| check(&db).map(|()| db)) {
        Ok(db) => return Ok(db),
        Err(error) => error,
    };
    files::create_dirs(scratch)?;
    let dir = fs::canonicalize(dir)?;
    for name in files::names(&dir)? {
        if name.ends_with(".sst") || name.ends_with(".log") {
            symlink(dir.join(&name), scratch.join(&name))?;
        }
    }
    let repaired = DB::repair(&Options::default(), scratch);
    repaired.map_err(|error| rocks::fault("repair a copy of", &dir, &error))?;
    lost(format!("the list of files, so all that are there are read: {error}"));
    rocks::open_read_only(&options, scratch)
}
