//! What the two RocksDB instances have in common: their errors and their basic options.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rocksdb::{
    BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, ErrorKind, LogLevel, Options,
};
use rustix::process::{Pid, getpid, getpriority_process, setpriority_process};

use tallykeep_primitives::corruption::Corruption;

use super::files;
use super::traits::EraseError;

/// How much lower the priority of RocksDB's threads is: a third of a request's share of a busy processor. With much less,
/// compactions would fall behind for so long that RocksDB stops all writes.
const NICE: i32 = 5;
/// How long [`erase`] waits for readers of older rows.
const READERS_TIMEOUT: Duration = Duration::from_secs(2);
/// Files that [`inspect`] keeps open.
const LOOK_FILES_MAX: i32 = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// RocksDB's error as an I/O error that names the instance and the attempted action. It is a [`Corruption`] if stored
/// data is lost.
pub(super) fn fault(attempt: &str, path: &Path, error: &rocksdb::Error) -> io::Error {
    let message = format!("cannot {attempt} {}: {error}", path.display());
    if error.kind() == ErrorKind::Corruption || is_unreadable(error.as_ref()) {
        return Corruption::error(message);
    }
    // RocksDB passes on the operating system's error only as text.
    let is_full = error.as_ref().contains("No space left");
    io::Error::new(if is_full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other }, message)
}

/// Whether RocksDB's message says that a file which it has written is missing, or has an unreadable sector. A failed write
/// is not damage: nothing that was on disk is lost.
fn is_unreadable(message: &str) -> bool {
    let has = |texts: &[&str]| texts.iter().any(|text| message.contains(text));
    has(&["While pread", "While reading", "for random read", "for sequentially read"])
        && has(&[files::IO_ERROR, "No such file"])
}

/// Refuses an instance that has lost the file which names its `MANIFEST`. RocksDB would create a new one, and delete all
/// tables. Also refuses what [`check_record_types`] does.
pub(super) fn check_current(dir: &Path) -> io::Result<()> {
    if dir.exists() && !dir.join("CURRENT").exists() && !tables_in(dir)?.is_empty() {
        return Err(files::damaged(&dir.join("CURRENT"), "file is missing"));
    }
    check_record_types(dir)
}

/// Refuses a `MANIFEST` with a record of a type that none is written with. One flipped bit gives a type of recycled logs,
/// and RocksDB then reads this record again for ever, before it looks at its checksum (`db/log_reader.cc`). It finds all
/// other damage by itself.
fn check_record_types(dir: &Path) -> io::Result<()> {
    const BLOCK_BYTES: usize = 32 * 1024;
    const PADDING: u8 = 0;
    const TYPE_MAX: u8 = 4;
    let Ok(name) = fs::read_to_string(dir.join("CURRENT")) else { return Ok(()) };
    let path = dir.join(name.trim_end());
    let Ok(bytes) = fs::read(&path) else { return Ok(()) };
    for mut block in bytes.chunks(BLOCK_BYTES) {
        // A checksum, a length and a type.
        while let [_, _, _, _, low, high, kind, rest @ ..] = block
            && *kind != PADDING
        {
            if *kind > TYPE_MAX {
                return Err(files::damaged(&path, format!("unknown record type {kind}")));
            }
            block = rest.get(usize::from(u16::from_le_bytes([*low, *high]))..).unwrap_or_default();
        }
    }
    Ok(())
}

/// Opens the instance in `dir`, which no process writes to, and reads from it without changing it.
pub(super) fn inspect<T>(dir: &Path, look: impl FnOnce(DB) -> io::Result<T>) -> io::Result<T> {
    look(open_read_only(&inspect_options(), dir)?)
}

/// Options with which tables are opened only when they are read.
pub(super) fn inspect_options() -> Options {
    let mut options = Options::default();
    options.set_max_open_files(LOOK_FILES_MAX);
    options.set_skip_stats_update_on_db_open(true);
    // As the log is written. Otherwise RocksDB wants to remove a tracked file from the `MANIFEST`, which crashes the
    // process if it is read-only.
    options.set_track_and_verify_wals_in_manifest(true);
    options
}

/// Opens all column families of the instance in `dir`.
pub(super) fn open_read_only(options: &Options, dir: &Path) -> io::Result<DB> {
    check_record_types(dir)?;
    let failed = |error| fault("open", dir, &error);
    let families = DB::list_cf(options, dir).map_err(failed)?;
    DB::open_cf_for_read_only(options, dir, families, false).map_err(failed)
}

/// A column family that was opened with the instance.
pub(super) fn family<'a>(db: &'a DB, name: &str) -> &'a ColumnFamily {
    db.cf_handle(name).expect("every column family is opened with its instance")
}

/// Removes from the files what was overwritten or deleted in these ranges. Everything must be flushed.
///
/// # Errors
/// [`EraseError::Busy`] if the older rows are still being read.
pub(super) fn erase(db: &DB, ranges: &[(&ColumnFamily, &[u8], &[u8])]) -> Result<(), EraseError> {
    let failed = |error| fault("erase rows from", db.path(), &error);
    // A compaction keeps what an open snapshot can read.
    let now = db.latest_sequence_number();
    wait_until(|| {
        let oldest = db.property_int_value("rocksdb.oldest-snapshot-sequence").map_err(failed)?;
        Ok(oldest.is_none_or(|oldest| oldest == 0 || oldest >= now))
    })?;
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    for (family, from, to) in ranges {
        db.compact_range_cf_opt(*family, Some(from), Some(to), &options);
    }
    // Files that were replaced are removed later, by the last reader or in the background.
    let mut replaced: BTreeSet<String> = tables_in(db.path())?;
    wait_until(|| {
        let live = db.live_files().map_err(failed)?;
        let live: BTreeSet<_> = live.iter().map(|file| file.name.trim_start_matches('/')).collect();
        let there = tables_in(db.path())?;
        replaced.retain(|name| there.contains(name) && !live.contains(&name[..]));
        Ok(replaced.is_empty())
    })
}

/// The names of the instance's files with rows.
pub(super) fn tables_in(folder: &Path) -> io::Result<BTreeSet<String>> {
    Ok(files::names(folder)?.into_iter().filter(|name| name.ends_with(".sst")).collect())
}

fn wait_until(mut is_so: impl FnMut() -> io::Result<bool>) -> Result<(), EraseError> {
    let deadline = Instant::now() + READERS_TIMEOUT;
    while !is_so()? {
        if Instant::now() > deadline {
            return Err(EraseError::Busy("older rows are still being read".to_owned()));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Gives the threads of flushes and compactions a lower priority. They need seconds of processor time at once. All
/// instances of a process share them, and they exist as soon as one is open.
///
/// # Errors
/// If a priority cannot be set.
pub(super) fn lower_priority() -> io::Result<()> {
    // Only Linux has this folder, and priorities of single threads.
    let Ok(threads) = fs::read_dir("/proc/self/task") else { return Ok(()) };
    // Lower than the process's own, which somebody may have lowered: only root may raise a priority.
    let nice = getpriority_process(Some(getpid()))? + NICE;
    for thread in threads {
        let thread = thread?;
        // Other threads may end meanwhile.
        let name = fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
        let id = thread.file_name().to_str().and_then(|id| id.parse().ok());
        if name.starts_with("rocksdb:") {
            setpriority_process(id.and_then(Pid::from_raw), nice)?;
        }
    }
    Ok(())
}

/// The options for which the `rocksdb` crate has no method.
///
/// - A file that is closed gives back what was preallocated and not needed. On a disk that is mounted with `discard`,
///   that delays the syncs of other files.
/// - Closing must not flush the state, see `current.rs`. The log has nothing to flush then.
/// - Each table file gets a checksum while it is written, see `verify.rs`.
const OTHER_OPTIONS: &str = "allow_fallocate=false;avoid_flush_during_shutdown=true;\
    file_checksum_gen_factory=FileChecksumGenCrc32cFactory";

/// The options that both instances have in common.
pub(super) fn options() -> Options {
    let options = Options::default().get_options_from_string(OTHER_OPTIONS);
    let mut options = options.expect("RocksDB knows these options");
    options.create_missing_column_families(true);
    // All column families are flushed together. The state needs that, because it has no write-ahead log. In the log, it
    // releases a write-ahead log as soon as its entries are flushed; otherwise the other family, which is rarely
    // flushed, would keep it.
    options.set_atomic_flush(true);
    // One flush and one compaction at a time, to leave the cores to requests.
    options.set_max_background_jobs(2);
    // Old memtables and files are freed in the background, not by their last reader.
    options.set_avoid_unnecessary_blocking_io(true);
    // A flush or a compaction syncs its files while it writes them. A sync at the end would delay the log's syncs.
    options.set_bytes_per_sync(1024 * 1024);
    // Limits RocksDB's own log files.
    options.set_log_level(LogLevel::Warn);
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(1024 * 1024);
    options.set_stats_dump_period_sec(0);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_sector_is_damage_and_a_failed_write_or_a_refusal_is_not() {
        for (message, is_damage) in [
            ("IO error: While pread offset 0 len 9: 7.sst: Input/output error", true),
            ("IO error: While reading file sequentially: 4.log: Input/output error", true),
            ("IO error: While appending to file: 4.log: Input/output error", false),
            ("IO error: While open a file for random read: 7.sst: Permission denied", false),
            ("IO error: While open a file for random read: 7.sst: Too many open files", false),
        ] {
            assert_eq!(is_unreadable(message), is_damage, "{message}");
        }
    }
}
