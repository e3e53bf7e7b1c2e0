//! Helpers for files and folders that make a change durable, or name the path in an error.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::Path;

use rustix::io::Errno;

use tallykeep_primitives::corruption::Corruption;

use super::verify::Crc32c;

/// The message of `EIO`. RocksDB has no other way to tell it.
pub(super) const IO_ERROR: &str = "Input/output error";

/// Adds the attempted action and the path to `error`.
pub(super) fn fault(attempt: &str, path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {attempt} {}: {error}", path.display()))
}

/// What to do if a part of a node's data is gone for good.
pub const REBUILD: &str = "to rebuild this node from its peers, stop it, remove its data folder and start it again \
    while a majority of the other nodes is running";

/// An `InvalidData` error about `path`.
pub(super) fn invalid(path: &Path, message: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {message}", path.display()))
}

/// A [`Corruption`]: `path` is not as it was written.
pub(super) fn damaged(path: &Path, message: impl std::fmt::Display) -> io::Error {
    Corruption::error(format!("{}: {message}", path.display()))
}

/// The error of a read of `path`. An unreadable sector and a lost end are damage.
pub(super) fn unreadable(path: &Path, error: io::Error) -> io::Error {
    let is_lost = error.kind() == io::ErrorKind::UnexpectedEof;
    match is_lost || Errno::from_io_error(&error) == Some(Errno::IO) {
        true => damaged(path, error),
        false => fault("read", path, error),
    }
}

pub(super) fn create_dirs(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path).map_err(|error| fault("create the folder", path, error))
}

/// Locks a folder against other processes until the returned file is dropped.
///
/// # Errors
/// `WouldBlock` if another process has locked it.
pub(super) fn lock_dir(path: &Path) -> io::Result<File> {
    let dir = File::open(path).map_err(|error| fault("open", path, error))?;
    match dir.try_lock() {
        Err(TryLockError::WouldBlock) => {
            let message = format!("{} is in use by another process: stop it first", path.display());
            Err(io::Error::new(io::ErrorKind::WouldBlock, message))
        }
        // Some file systems cannot lock folders. RocksDB also locks a file of its own.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(dir),
    }
}

/// Makes the names in a folder durable. Until then, a power cut may undo a new or a renamed file.
pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)
        .and_then(|dir| dir.sync_all())
        .map_err(|error| fault("sync the folder", path, error))
}

/// Makes a file's contents durable.
pub(super) fn sync_file(path: &Path) -> io::Result<()> {
    File::open(path).and_then(|file| file.sync_all()).map_err(|error| fault("sync", path, error))
}

/// Writes a file and makes its contents durable. Its name is durable only after a sync of its folder.
pub(super) fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let write = || {
        let mut file = File::create(path)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().map_err(|error| fault("write", path, error))
}

/// Moves `from` to `to`, which is in the folder `parent`, durably.
pub(super) fn rename_synced(from: &Path, to: &Path, parent: &Path) -> io::Result<()> {
    fs::rename(from, to).map_err(|error| fault("rename to", to, error))?;
    sync_dir(parent)
}

/// Replaces the file `name` in `dir`: after a crash it has either the old contents or the new.
pub(super) fn replace(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let next = dir.join(format!("{name}.next"));
    write_synced(&next, bytes)?;
    rename_synced(&next, &dir.join(name), dir)
}

/// Reads a whole file; `None` if it does not exist.
pub(super) fn read_if_there(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unreadable(path, error)),
    }
}

/// Removes a folder and its contents, if it exists.
pub(super) fn remove_dir(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(fault("remove the folder", path, error))
        }
        _ => Ok(()),
    }
}

/// The names in a folder, sorted.
pub(super) fn names(dir: &Path) -> io::Result<Vec<String>> {
    let failed = |error| fault("list the folder", dir, error);
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let name = name.into_string();
        names.push(name.map_err(|name| invalid(dir, format!("invalid file name {name:?}")))?);
    }
    names.sort_unstable();
    Ok(names)
}

/// The names in a folder that are numbers, in ascending order.
pub(super) fn numbers(dir: &Path) -> io::Result<BTreeSet<u64>> {
    Ok(names(dir)?.iter().filter_map(|name| name.parse().ok()).collect())
}

/// The length of a small file and the CRC-32C of all its bytes.
pub(super) fn checksum(path: &Path) -> io::Result<(u64, u32)> {
    let bytes = fs::read(path).map_err(|error| unreadable(path, error))?;
    let mut crc = Crc32c::default();
    crc.update(&bytes);
    Ok((bytes.len() as u64, crc.value()))
}

/// Copies the files of a running node, as a restart would find them after a kill.
#[cfg(test)]
pub(super) fn killed(dir: &Path) -> tempfile::TempDir {
    fn copy(from: &Path, to: &Path) {
        for name in names(from).expect("a folder") {
            let (from, to) = (from.join(&name), to.join(&name));
            if from.is_dir() {
                fs::create_dir(&to).expect("a new name");
                copy(&from, &to);
            } else if let Err(error) = fs::copy(&from, to) {
                // RocksDB deletes obsolete files in the background.
                assert_eq!(error.kind(), io::ErrorKind::NotFound, "{}", from.display());
            }
        }
    }
    let to = tempfile::TempDir::new().expect("a temporary folder");
    copy(dir, to.path());
    to
}

/// Whether a file in this folder contains these bytes.
#[cfg(test)]
pub(super) fn contain(dir: &Path, bytes: &[u8]) -> bool {
    let mut paths = names(dir).expect("a folder").into_iter().map(|name| dir.join(name));
    paths.any(|path| match path.is_dir() {
        true => contain(&path, bytes),
        // RocksDB deletes obsolete files in the background.
        false => fs::read(&path).is_ok_and(|file| file.windows(bytes.len()).any(|at| at == bytes)),
    })
}
