//! Code that both RocksDB instances share: error conversion, integrity checks and base options.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

use rocksdb::{ColumnFamily, DB, ErrorKind, LogLevel, Options, WriteBatch};
use rustix::process::{Pid, getpid, getpriority_process, setpriority_process};

use tallykeep_primitives::corruption::Corruption;

use super::files;

/// Amount by which the Unix nice value of RocksDB's threads is raised. On a busy CPU, each gets a third as much time as
/// a request thread. With much less, compactions would fall so far behind that RocksDB stops all writes.
const NICE: i32 = 5;
/// Maximum number of files that [`inspect`] keeps open.
const INSPECT_FILES_MAX: i32 = 64;

/// Converts a RocksDB error to an I/O error that names the failed action and the database path. The result is a
/// [`Corruption`] if stored data is lost.
pub(super) fn to_io_error(action: &str, path: &Path, error: &rocksdb::Error) -> io::Error {
    let message = format!("cannot {action} {}: {error}", path.display());
    if error.kind() == ErrorKind::Corruption || is_data_loss_error(error.as_ref()) {
        return Corruption::error(message);
    }
    // RocksDB passes on the operating system's error only as text.
    let is_full = error.as_ref().contains("No space left");
    io::Error::new(if is_full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other }, message)
}

/// Returns true if a RocksDB error message reports a missing file or an unreadable sector. A failed write is not
/// corruption, because no data that was on disk is lost.
fn is_data_loss_error(message: &str) -> bool {
    let has = |texts: &[&str]| texts.iter().any(|text| message.contains(text));
    has(&["While pread", "While reading", "for random read", "for sequentially read"])
        && has(&[files::IO_ERROR, "No such file"])
}

/// Fails while RocksDB refuses writes, as it does after a full disk until it has resumed by itself.
pub(super) fn check_writable(db: &DB) -> io::Result<()> {
    let written = db.write_without_wal(WriteBatch::default());
    written.map_err(|error| to_io_error("write to", db.path(), &error))
}

/// Fails if the database has table files but has lost `CURRENT`, the file that names its `MANIFEST`. RocksDB would
/// create a new database and delete all tables. Also runs [`check_record_types`].
pub(super) fn check_current_file(dir: &Path) -> io::Result<()> {
    if dir.exists() && !dir.join("CURRENT").exists() && !sst_file_names(dir)?.is_empty() {
        return Err(files::corruption(&dir.join("CURRENT"), "file is missing"));
    }
    check_record_types(dir)
}

/// Fails if the `MANIFEST` contains a record type that RocksDB never writes there. A single flipped bit can produce
/// such a type, and RocksDB would then loop forever on the record (`db/log_reader.cc`). RocksDB detects all other
/// corruption itself.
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
                return Err(files::corruption(&path, format!("unknown record type {kind}")));
            }
            block = rest.get(usize::from(u16::from_le_bytes([*low, *high]))..).unwrap_or_default();
        }
    }
    Ok(())
}

/// Opens the database in `dir` read-only and passes it to `read`. No process may be writing to the database.
pub(super) fn inspect<T>(dir: &Path, read: impl FnOnce(DB) -> io::Result<T>) -> io::Result<T> {
    read(open_read_only(&read_only_options(), dir)?)
}

/// Returns options that open table files lazily, when they are first read.
pub(super) fn read_only_options() -> Options {
    let mut options = Options::default();
    options.set_max_open_files(INSPECT_FILES_MAX);
    options.set_skip_stats_update_on_db_open(true);
    // Must match the option that the log is written with. Otherwise RocksDB tries to remove a tracked file from the
    // `MANIFEST`, which crashes the process in read-only mode.
    options.set_track_and_verify_wals_in_manifest(true);
    options
}

/// Opens the database in `dir` read-only, with all of its column families.
pub(super) fn open_read_only(options: &Options, dir: &Path) -> io::Result<DB> {
    check_record_types(dir)?;
    let failed = |error| to_io_error("open", dir, &error);
    let families = DB::list_cf(options, dir).map_err(failed)?;
    let families = families.into_iter().map(|name| (name, options.clone()));
    DB::open_cf_with_opts_for_read_only(options, dir, families, false).map_err(failed)
}

/// Returns the column family `name`, which must have been opened with the database.
pub(super) fn family<'a>(db: &'a DB, name: &str) -> &'a ColumnFamily {
    db.cf_handle(name).expect("every column family is opened with its instance")
}

/// Returns the names of the table (SST) files in `dir`.
pub(super) fn sst_file_names(dir: &Path) -> io::Result<BTreeSet<String>> {
    Ok(files::list_names(dir)?.into_iter().filter(|name| name.ends_with(".sst")).collect())
}

/// Lowers the priority of RocksDB's flush and compaction threads, which use seconds of CPU time in bursts. All
/// databases of a process share these threads, and they exist as soon as one database is open.
///
/// # Errors
/// If a priority cannot be set.
pub(super) fn lower_priority() -> io::Result<()> {
    // Only Linux has this directory, and per-thread priorities.
    let Ok(threads) = fs::read_dir("/proc/self/task") else { return Ok(()) };
    // Relative to the process's priority, which an operator may have lowered: only root may raise a priority.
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

/// The RocksDB options for which the `rocksdb` crate has no setter, in RocksDB's string format.
///
/// - Files are not preallocated. Closing a file would release its unused space, which delays the syncs of other files
///   on a disk that is mounted with `discard`.
/// - Closing must not flush the state, see `state/current.rs`. The log has nothing to flush at that point.
/// - Each table file gets a checksum while it is written, see `verify.rs`.
const OTHER_OPTIONS: &str = "allow_fallocate=false;avoid_flush_during_shutdown=true;\
    file_checksum_gen_factory=FileChecksumGenCrc32cFactory";

/// Returns the options that the Raft log's database and the state machine's database have in common.
pub(super) fn base_options() -> Options {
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
    // The `MANIFEST` records every flush and compaction, and each snapshot and backup copies it. By default, RocksDB
    // rewrites it only at 1 GiB. It raises this limit by itself if the database has many files.
    options.set_max_manifest_file_size(256 * 1024);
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
    fn only_io_errors_from_unreadable_sectors_count_as_corruption() {
        for (message, is_corrupt) in [
            ("IO error: While pread offset 0 len 9: 7.sst: Input/output error", true),
            ("IO error: While reading file sequentially: 4.log: Input/output error", true),
            ("IO error: While appending to file: 4.log: Input/output error", false),
            ("IO error: While open a file for random read: 7.sst: Permission denied", false),
            ("IO error: While open a file for random read: 7.sst: Too many open files", false),
        ] {
            assert_eq!(is_data_loss_error(message), is_corrupt, "{message}");
        }
    }
}
