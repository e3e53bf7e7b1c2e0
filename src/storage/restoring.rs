//! Guards a data directory while a backup is restored into it, so that no node starts on incomplete data.
//!
//! The file `RESTORING` is created first and removed last. While it exists, no node starts on the directory, whatever
//! else it contains, and a restore may start over. So an interrupted restore leaves nothing that looks like a node's
//! data. The restore writes into the directory itself, instead of renaming a temporary one, because the directory may
//! be a mount point.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::files;

const MARKER: &str = "RESTORING";
/// A directory in the root of some file systems. It does not count as data.
pub(super) const LOST_AND_FOUND: &str = "lost+found";

/// A guard for a data directory that is being restored. If the guard is dropped before it is finished, the directory is
/// emptied again.
pub struct RestoreGuard {
    dir: PathBuf,
    /// The file that marks the restore as unfinished. It is locked to prevent a concurrent restore.
    marker: File,
    /// Whether this restore created the directory.
    is_new: bool,
    is_finished: bool,
}

impl RestoreGuard {
    /// Starts a restore in `dir`, creating the directory if needed. An existing directory must be empty, or contain
    /// only the remains of an interrupted restore.
    ///
    /// # Errors
    /// `AlreadyExists` if the directory contains data, which is left unchanged. `WouldBlock` if another restore is
    /// running there. An I/O error if the directory cannot be written.
    pub fn begin(dir: &Path) -> io::Result<Self> {
        let is_new = !dir.exists();
        files::create_dirs(dir)?;
        if is_new && let Some(parent) = dir.parent().filter(|parent| parent.is_dir()) {
            files::sync_dir(parent)?;
        }
        let names = list_data_entries(dir)?;
        if !names.is_empty() && !names.iter().any(|name| name == MARKER) {
            let message = format!(
                "{} is not empty: a backup must be restored into an empty data directory",
                dir.display()
            );
            return Err(io::Error::new(ErrorKind::AlreadyExists, message));
        }
        let path = dir.join(MARKER);
        let marker =
            File::create(&path).map_err(|error| files::with_context("create", &path, error))?;
        marker.try_lock().map_err(|_| {
            let message = format!("another restore is in progress in {}", dir.display());
            io::Error::new(ErrorKind::WouldBlock, message)
        })?;
        files::sync_file(&path)?;
        files::sync_dir(dir)?;
        let restoring = Self { dir: dir.to_owned(), marker, is_new, is_finished: false };
        restoring.remove_data()?;
        Ok(restoring)
    }

    /// Completes the restore, so that a node can start on the directory. All files in it must already be synced.
    ///
    /// # Errors
    /// If the directory cannot be written. It is then unknown whether a node can start on it.
    pub fn finish(mut self) -> io::Result<()> {
        files::sync_dir(&self.dir)?;
        // From here on a node may use the directory, so it must not be emptied.
        self.is_finished = true;
        self.remove_marker()
    }

    /// Checks that the data directory `dir` does not contain an interrupted restore.
    ///
    /// # Errors
    /// `InvalidData`, with instructions for the operator.
    pub fn check_finished(dir: &Path) -> io::Result<()> {
        if dir.join(MARKER).exists() {
            let message = "a restore into this directory was interrupted: restore the backup again";
            return Err(files::invalid_data(dir, message));
        }
        Ok(())
    }

    /// Removes everything in the data directory except the file that marks the restore as unfinished.
    fn remove_data(&self) -> io::Result<()> {
        for name in list_data_entries(&self.dir)?.iter().filter(|name| *name != MARKER) {
            let path = self.dir.join(name);
            let is_dir = fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir());
            let removed = if is_dir { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.map_err(|error| files::with_context("remove", &path, error))?;
        }
        files::sync_dir(&self.dir)
    }

    fn remove_marker(&self) -> io::Result<()> {
        let path = self.dir.join(MARKER);
        fs::remove_file(&path).map_err(|error| files::with_context("remove", &path, error))?;
        files::sync_dir(&self.dir)
    }

    fn undo(&self) -> io::Result<()> {
        self.remove_data()?;
        self.remove_marker()?;
        if self.is_new { fs::remove_dir(&self.dir) } else { Ok(()) }
    }
}

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        if !self.is_finished
            && let Err(error) = self.undo()
        {
            let path = self.dir.display();
            tracing::warn!(%error, %path, "an incomplete restore was left in the data directory: the next restore removes it");
        }
        // Unlocked last.
        let _ = self.marker.unlock();
    }
}

fn list_data_entries(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = files::list_names(dir)?;
    names.retain(|name| name != LOST_AND_FOUND);
    Ok(names)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_directory_is_unusable_until_the_restore_is_finished() {
        let parent = TempDir::new().unwrap();
        let dir = parent.path().join("data");
        RestoreGuard::check_finished(&dir).unwrap();
        let restoring = RestoreGuard::begin(&dir).unwrap();
        fs::create_dir(dir.join("state")).unwrap();
        let error = RestoreGuard::check_finished(&dir).unwrap_err();
        assert!(error.to_string().contains("restore the backup again"), "{error}");
        let second = RestoreGuard::begin(&dir).err().unwrap();
        assert_eq!(second.kind(), ErrorKind::WouldBlock);
        restoring.finish().unwrap();
        RestoreGuard::check_finished(&dir).unwrap();
        assert_eq!(files::list_names(&dir).unwrap(), ["state"]);
    }

    #[test]
    fn an_aborted_restore_is_rolled_back() {
        let parent = TempDir::new().unwrap();
        let dir = parent.path().join("data");
        let restoring = RestoreGuard::begin(&dir).unwrap();
        fs::create_dir(dir.join("state")).unwrap();
        drop(restoring);
        assert!(!dir.exists());
        fs::create_dir_all(dir.join(LOST_AND_FOUND)).unwrap();
        drop(RestoreGuard::begin(&dir).unwrap());
        assert_eq!(files::list_names(&dir).unwrap(), [LOST_AND_FOUND]);
    }

    #[test]
    fn restore_overwrites_an_interrupted_restore_but_not_existing_data() {
        let dir = TempDir::new().unwrap();
        fs::create_dir_all(dir.path().join("state/1")).unwrap();
        fs::write(dir.path().join("REJOINING"), b"").unwrap();
        let error = RestoreGuard::begin(dir.path()).err().unwrap();
        assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
        assert_eq!(files::list_names(dir.path()).unwrap(), ["REJOINING", "state"]);
        fs::write(dir.path().join(MARKER), b"").unwrap();
        let restoring = RestoreGuard::begin(dir.path()).unwrap();
        assert_eq!(files::list_names(dir.path()).unwrap(), [MARKER]);
        restoring.finish().unwrap();
    }
}
