//! File system helpers that make changes durable and include the path in errors.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::Path;

use rustix::io::Errno;

use tallykeep_primitives::corruption::Corruption;
use tallykeep_runtime::background::run_in_place;

use super::verify::Crc32c;

/// The message of `EIO`. RocksDB reports that error only as text.
pub(super) const IO_ERROR: &str = "Input/output error";

/// Adds the attempted action and the path to `error`.
pub(super) fn with_context(action: &str, path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {action} {}: {error}", path.display()))
}

/// Instructions for the operator when part of a node's data is permanently lost.
pub const REBUILD: &str = "to rebuild this node from its peers, stop it, remove its data directory and start it again \
    while a majority of the other nodes is running";

/// An `InvalidData` error about `path`.
pub(super) fn invalid_data(path: &Path, message: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {message}", path.display()))
}

/// Returns a [`Corruption`] error for the file or directory at `path`.
pub(super) fn corruption(path: &Path, message: impl std::fmt::Display) -> io::Error {
    Corruption::error(format!("{}: {message}", path.display()))
}

/// Converts an error from reading `path`. An unreadable sector or a truncated file becomes a [`Corruption`].
pub(super) fn map_read_error(path: &Path, error: io::Error) -> io::Error {
    let is_lost = error.kind() == io::ErrorKind::UnexpectedEof;
    match is_lost || Errno::from_io_error(&error) == Some(Errno::IO) {
        true => corruption(path, error),
        false => with_context("read", path, error),
    }
}

pub(super) fn create_dirs(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path).map_err(|error| with_context("create the directory", path, error))
}

/// Creates the directory of a store, and makes its name durable, so that a power failure cannot remove the whole store.
pub(super) fn create_store_dir(path: &Path) -> io::Result<()> {
    create_dirs(path)?;
    path.parent().map_or(Ok(()), sync_dir)
}

/// Locks a directory against other processes until the returned file is dropped.
///
/// # Errors
/// `WouldBlock` if another process has locked it.
pub(super) fn lock_dir(path: &Path) -> io::Result<File> {
    let dir = File::open(path).map_err(|error| with_context("open", path, error))?;
    match dir.try_lock() {
        Err(TryLockError::WouldBlock) => {
            let message = format!("{} is in use by another process: stop it first", path.display());
            Err(io::Error::new(io::ErrorKind::WouldBlock, message))
        }
        // Some file systems cannot lock directories. RocksDB also locks a file of its own.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(dir),
    }
}

/// Syncs a directory. Until then, a power failure may undo the creation or renaming of a file in it.
pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    let synced = File::open(path).and_then(|dir| dir.sync_all());
    synced.map_err(|error| with_context("sync the directory", path, error))
}

/// Makes a file's contents durable.
pub(super) fn sync_file(path: &Path) -> io::Result<()> {
    let synced = File::open(path).and_then(|file| file.sync_all());
    synced.map_err(|error| with_context("sync", path, error))
}

/// Writes and syncs a file. Its directory entry is durable only after the directory is synced too.
pub(super) fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let write = || {
        let mut file = File::create(path)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().map_err(|error| with_context("write", path, error))
}

/// Renames `from` to `to`, and syncs `parent`, the directory that contains `to`.
pub(super) fn rename_synced(from: &Path, to: &Path, parent: &Path) -> io::Result<()> {
    fs::rename(from, to).map_err(|error| with_context("rename to", to, error))?;
    sync_dir(parent)
}

/// Atomically replaces the file `name` in `dir`: after a crash it has either the old contents or the new.
pub(super) fn replace_file(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let next = dir.join(format!("{name}.next"));
    write_synced(&next, bytes)?;
    rename_synced(&next, &dir.join(name), dir)
}

/// Reads a whole file; `None` if it does not exist.
pub(super) fn read_if_exists(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(map_read_error(path, error)),
    }
}

/// Removes a directory and its contents, if it exists. This can take seconds, and any async task can cause it by
/// dropping the last handle to the directory, so the runtime's other tasks move to another thread meanwhile.
pub(super) fn remove_dir(path: &Path) -> io::Result<()> {
    match run_in_place(|| fs::remove_dir_all(path)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(with_context("remove the directory", path, error))
        }
        _ => Ok(()),
    }
}

/// Returns the names of the entries in `dir`, sorted.
pub(super) fn list_names(dir: &Path) -> io::Result<Vec<String>> {
    let failed = |error| with_context("list the directory", dir, error);
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().into_string();
        names.push(name.map_err(|name| invalid_data(dir, format!("invalid file name {name:?}")))?);
    }
    names.sort_unstable();
    Ok(names)
}

/// Returns the numeric entry names in `dir`, in ascending order.
pub(super) fn list_numeric_names(dir: &Path) -> io::Result<BTreeSet<u64>> {
    Ok(list_names(dir)?.iter().filter_map(|name| name.parse().ok()).collect())
}

/// Returns the length and the CRC-32C of a file that is small enough to read into memory.
pub(super) fn size_and_crc(path: &Path) -> io::Result<(u64, u32)> {
    let bytes = fs::read(path).map_err(|error| map_read_error(path, error))?;
    let mut crc = Crc32c::default();
    crc.update(&bytes);
    Ok((bytes.len() as u64, crc.value()))
}

/// Copies the files of a running node, as a restart would find them after a kill.
#[cfg(test)]
pub(super) fn copy_as_if_crashed(dir: &Path) -> tempfile::TempDir {
    fn copy(from: &Path, to: &Path) {
        for name in list_names(from).expect("a directory") {
            let from = from.join(&name);
            let to = to.join(&name);
            if from.is_dir() {
                fs::create_dir(&to).expect("a new name");
                copy(&from, &to);
            } else if let Err(error) = fs::copy(&from, to) {
                // A listed file may have disappeared, because RocksDB deletes obsolete files in the
                // background.
                assert_eq!(error.kind(), io::ErrorKind::NotFound, "{}", from.display());
            }
        }
    }
    let to = tempfile::TempDir::new().expect("a temporary directory");
    copy(dir, to.path());
    to
}

/// Returns true if any file under `dir` contains `bytes`.
#[cfg(test)]
pub(super) fn any_file_contains(dir: &Path, bytes: &[u8]) -> bool {
    let mut paths = list_names(dir).expect("a directory").into_iter().map(|name| dir.join(name));
    paths.any(|path| match path.is_dir() {
        true => any_file_contains(&path, bytes),
        // Ignore read errors, because RocksDB deletes obsolete files in the background.
        false => fs::read(&path).is_ok_and(|file| file.windows(bytes.len()).any(|at| at == bytes)),
    })
}
