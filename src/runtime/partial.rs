//! Files that are renamed to their final names only once they are complete and synced.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The suffix of a file's name while it is being written.
pub const SUFFIX: &str = ".partial";

/// Checks that `file` does not exist yet, unless `force` is set.
///
/// # Errors
/// `AlreadyExists` if the file exists.
pub fn check_overwrite(file: &Path, force: bool) -> io::Result<()> {
    if !force && file.symlink_metadata().is_ok() {
        let message = "the file exists; use --force to replace it";
        return Err(io::Error::new(ErrorKind::AlreadyExists, message));
    }
    Ok(())
}

/// A file that is being written under a temporary name. If it is dropped before it is finished, it is removed.
pub struct PartialFile {
    /// The temporary file, open for writing and locked against other processes.
    pub file: File,
    path: PathBuf,
    target: PathBuf,
}

impl PartialFile {
    /// Creates an empty file whose name is `target` followed by [`SUFFIX`].
    ///
    /// # Errors
    /// If the file cannot be written, or another process is writing it.
    pub fn create(target: &Path) -> io::Result<Self> {
        Self::create_with_mode(target, 0o666)
    }

    /// Creates a partial file for `target` that only its owner may read.
    ///
    /// # Errors
    /// See [`PartialFile::create`].
    pub fn create_private(target: &Path) -> io::Result<Self> {
        let partial = Self::create_with_mode(target, 0o600)?;
        // A leftover file keeps its old mode. This call fails on file systems without modes, which is ignored.
        let _ = partial.file.set_permissions(Permissions::from_mode(0o600));
        Ok(partial)
    }

    fn create_with_mode(target: &Path, mode: u32) -> io::Result<Self> {
        let mut path = target.as_os_str().to_owned();
        path.push(SUFFIX);
        let path = PathBuf::from(path);
        let named =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        // A file that another process has left is overwritten, but not one that is still being
        // written.
        let options =
            File::options().write(true).create(true).truncate(false).mode(mode).open(&path);
        let file = options.map_err(named)?;
        file.try_lock()
            .map_err(|_| named(io::Error::other("another process is writing this file")))?;
        file.set_len(0).map_err(named)?;
        Ok(Self { file, path, target: target.to_owned() })
    }

    /// Returns the file's temporary path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Renames the file to its final name, and syncs its directory. The file itself must already be synced.
    ///
    /// # Errors
    /// If the rename or the sync fails.
    pub fn finish(self) -> io::Result<()> {
        fs::rename(&self.path, &self.target)?;
        let dir = self.target.parent().filter(|dir| !dir.as_os_str().is_empty());
        File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // After a successful rename, the file no longer exists.
        let _ = fs::remove_file(&self.path);
    }
}
