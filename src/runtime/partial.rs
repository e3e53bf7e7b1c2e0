//! Files that get their names only once they are complete and synced to disk.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The end of a file's name until it is complete.
pub const SUFFIX: &str = ".partial";

/// Refuses to replace an existing file, unless `force` is set.
///
/// # Errors
/// `AlreadyExists`.
pub fn check_free(file: &Path, force: bool) -> io::Result<()> {
    if !force && file.symlink_metadata().is_ok() {
        let message = "the file exists; use --force to replace it";
        return Err(io::Error::new(ErrorKind::AlreadyExists, message));
    }
    Ok(())
}

/// A file that does not have its final name yet. If it is dropped before that, it is removed.
pub struct Partial {
    /// Open for writing, and locked.
    pub file: File,
    path: PathBuf,
    wanted: PathBuf,
}

impl Partial {
    /// Creates `wanted`.partial as an empty file.
    ///
    /// # Errors
    /// If it cannot be written, or another process is writing it.
    pub fn create(wanted: &Path) -> io::Result<Self> {
        Self::with_mode(wanted, 0o666)
    }

    /// As [`Partial::create`], for a file that only its owner may read.
    ///
    /// # Errors
    /// As [`Partial::create`].
    pub fn create_private(wanted: &Path) -> io::Result<Self> {
        let partial = Self::with_mode(wanted, 0o600)?;
        // A file that was left keeps its mode. Some file systems have no modes, and refuse this.
        let _ = partial.file.set_permissions(Permissions::from_mode(0o600));
        Ok(partial)
    }

    fn with_mode(wanted: &Path, mode: u32) -> io::Result<Self> {
        let mut path = wanted.as_os_str().to_owned();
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
        Ok(Self { file, path, wanted: wanted.to_owned() })
    }

    /// Where the file is until it is finished.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Gives the file its final name. It must be synced already.
    ///
    /// # Errors
    /// The system's error.
    pub fn finish(self) -> io::Result<()> {
        fs::rename(&self.path, &self.wanted)?;
        let folder = self.wanted.parent().filter(|folder| !folder.as_os_str().is_empty());
        File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        // After the renaming it does not exist any more.
        let _ = fs::remove_file(&self.path);
    }
}
