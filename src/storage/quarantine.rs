//! Quarantine of corrupt or diverged data: the marker file, and the quarantined copies.
//!
//! ```text
//! CORRUPT or DIVERGED    the data beside it cannot be trusted; contains the finding
//! quarantine/<n>/        quarantined data, with its marker; the node never deletes it
//! ```
//!
//! Everything stays inside the data directory, which may be a mount point. The marker is moved last. So after a crash
//! the node finds the marker again, and moves the remaining data into the same copy.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tallykeep_primitives::integrity::IntegrityFault;

use super::files;
use super::format::write_format;
use super::snapshots::INCOMING;
use super::space::disk_space;
use crate::bounds::QUARANTINE_COPIES_MAX;

const COPIES: &str = "quarantine";
const CORRUPT: &str = "CORRUPT";
const DIVERGED: &str = "DIVERGED";
/// The subdirectories of the data directory that a quarantine moves away. Anything else there either does not belong to
/// the node, or is emptied at every start.
pub(super) const PARTS: [&str; 3] = ["log", "state", "snapshots"];

/// Marks and quarantines the untrusted data in one data directory.
#[derive(Clone, Debug)]
pub struct Quarantine {
    data: PathBuf,
}

impl Quarantine {
    /// Creates the quarantine handle for a data directory, which need not exist.
    pub fn new(data: &Path) -> Self {
        Self { data: data.to_owned() }
    }

    /// Durably marks the data as untrusted.
    ///
    /// # Errors
    /// If the marker file cannot be created.
    pub fn mark_untrusted(&self, fault: &IntegrityFault) -> io::Result<()> {
        let path = self.data.join(marker_name(fault));
        let mut mark =
            File::create(&path).map_err(|error| files::with_context("create", &path, error))?;
        // The file's name is sufficient, and needs no data block if the disk is full.
        let _ = writeln!(mark, "{fault}").and_then(|()| mark.sync_all());
        files::sync_dir(&self.data)
    }

    /// Returns the corruption or divergence that the marker file records, or `None` if the data is not marked as
    /// untrusted.
    pub fn marked_fault(&self) -> Option<IntegrityFault> {
        let what = |name| {
            let path = self.data.join(name);
            let text = path.exists().then(|| fs::read_to_string(path).unwrap_or_default())?;
            let what = Some(text.trim()).filter(|what| !what.is_empty());
            Some(what.unwrap_or("see the log of an earlier start for the cause").to_owned())
        };
        what(DIVERGED)
            .map(IntegrityFault::Diverged)
            .or_else(|| what(CORRUPT).map(IntegrityFault::Corrupt))
    }

    /// Removes the corruption marker file if it records an I/O error and all files are readable again. Returns true if
    /// the marker was removed.
    /// Without this, a brief failure of storage that all nodes share would quarantine every node, and leave no majority
    /// to rebuild from.
    ///
    /// # Errors
    /// If a file still cannot be read, or the marker cannot be removed.
    pub fn clear_if_readable(&self) -> io::Result<bool> {
        let is_io_error = |fault: &IntegrityFault| matches!(fault, IntegrityFault::Corrupt(what) if what.contains(files::IO_ERROR));
        // An interrupted move must be completed instead.
        let is_whole = PARTS.iter().all(|part| self.data.join(part).exists());
        if !is_whole || !self.marked_fault().as_ref().is_some_and(is_io_error) {
            return Ok(false);
        }
        PARTS.iter().try_for_each(|part| check_readable(&self.data.join(part)))?;
        fs::remove_file(self.data.join(CORRUPT))?;
        files::sync_dir(&self.data).map(|()| true)
    }

    /// Returns, for each quarantined copy of the data, the corruption or divergence that caused the quarantine.
    ///
    /// # Errors
    /// If the quarantine directory cannot be read.
    pub fn list_faults(&self) -> io::Result<Vec<IntegrityFault>> {
        let numbers = self.list_copy_numbers()?.into_iter();
        Ok(numbers
            .filter_map(|number| Self::new(&self.path_of_copy(number)).marked_fault())
            .collect())
    }

    /// Returns true if data was ever quarantined here, even if an operator has since deleted the copy.
    pub fn has_ever_quarantined(&self) -> bool {
        self.data.join(COPIES).exists()
    }

    /// Removes incomplete snapshots, which could take the space that the rebuild needs.
    ///
    /// # Errors
    /// If the data is in use, or the files cannot be removed.
    pub fn remove_incoming(&self) -> io::Result<()> {
        let _lock = self.lock_state()?;
        files::remove_dir(&self.data.join(INCOMING))
    }

    /// Checks that another copy may be quarantined, and that rebuilding the state would leave `reserve_bytes` free.
    ///
    /// # Errors
    /// If there are too many copies or too little disk space. The message is written for the operator.
    pub fn check_capacity(&self, reserve_bytes: u64) -> io::Result<()> {
        let copies = self.list_faults()?.len();
        if copies >= QUARANTINE_COPIES_MAX {
            return Err(io::Error::other(format!(
                "{} already has {copies} copies: check the disk, and remove one",
                self.data.join(COPIES).display()
            )));
        }
        let needed = dir_size(&self.data.join("state")).saturating_add(reserve_bytes);
        let free = disk_space(&self.data)?.free;
        if free < needed {
            return Err(io::Error::other(format!(
                "not enough disk space for a new copy: {needed} bytes needed, {free} free"
            )));
        }
        Ok(())
    }

    /// Moves the marked data into a new quarantine directory, and returns that directory. No process may have the data
    /// open.
    ///
    /// # Errors
    /// If the data is not marked, is in use, or cannot be moved. A later call resumes the failed move.
    pub fn move_data(&self) -> io::Result<PathBuf> {
        let fault = self
            .marked_fault()
            .ok_or_else(|| io::Error::other("the data is not marked as corrupt"))?;
        let _lock = self.lock_state()?;
        let last = self.list_copy_numbers()?.last().copied();
        let is_unfinished =
            |last: &u64| Self::new(&self.path_of_copy(*last)).marked_fault().is_none();
        let parts = PARTS.into_iter().filter(|part| self.data.join(part).exists());
        let parts: Vec<_> = parts.collect();
        let is_free =
            |last: &u64| !parts.iter().any(|part| self.path_of_copy(*last).join(part).exists());
        let number = last.filter(is_unfinished).filter(is_free);
        let copy = self.path_of_copy(number.unwrap_or(last.map_or(1, |last| last + 1)));
        files::create_dirs(&copy)?;
        // `salvage` checks the format of the copy.
        write_format(&copy)?;
        files::sync_dir(&self.data.join(COPIES))?;
        files::sync_dir(&self.data)?;
        for part in parts.into_iter().chain([marker_name(&fault)]) {
            files::rename_synced(&self.data.join(part), &copy.join(part), &copy)?;
            files::sync_dir(&self.data)?;
        }
        Ok(copy)
    }

    /// Locks out other processes, unless an interrupted move has taken the state away.
    fn lock_state(&self) -> io::Result<Option<File>> {
        let state = self.data.join("state");
        state.exists().then(|| files::lock_dir(&state)).transpose()
    }

    fn path_of_copy(&self, number: u64) -> PathBuf {
        self.data.join(COPIES).join(number.to_string())
    }

    fn list_copy_numbers(&self) -> io::Result<BTreeSet<u64>> {
        let dir = self.data.join(COPIES);
        if dir.exists() { files::list_numeric_names(&dir) } else { Ok(BTreeSet::new()) }
    }
}

fn marker_name(fault: &IntegrityFault) -> &'static str {
    match fault {
        IntegrityFault::Corrupt(_) => CORRUPT,
        IntegrityFault::Diverged(_) => DIVERGED,
    }
}

/// Reads the file at `path`, or all files under it.
fn check_readable(path: &Path) -> io::Result<()> {
    match path.is_dir() {
        true => fs::read_dir(path)?.try_for_each(|entry| check_readable(&entry?.path())),
        false => io::copy(&mut File::open(path)?, &mut io::sink()).map(drop),
    }
}

/// Returns the total size of the files under `dir`, skipping those that cannot be listed.
fn dir_size(dir: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => dir_size(&entry.path()),
        found => found.map_or(0, |found| found.size()),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn create_untrusted_data(data: &Path, fault: &IntegrityFault) -> Quarantine {
        for part in PARTS {
            fs::create_dir(data.join(part)).unwrap();
            fs::write(data.join(part).join("file"), fault.detail()).unwrap();
        }
        let quarantine = Quarantine::new(data);
        assert_eq!(quarantine.marked_fault(), None);
        quarantine.mark_untrusted(fault).unwrap();
        assert_eq!(Quarantine::new(data).marked_fault().as_ref(), Some(fault));
        quarantine
    }

    #[test]
    fn an_interrupted_move_to_quarantine_is_completed_when_resumed() {
        for moved in 0..=PARTS.len() {
            let data = TempDir::new().unwrap();
            let fault = IntegrityFault::Diverged("why".to_owned());
            let quarantine = create_untrusted_data(data.path(), &fault);
            fs::create_dir_all(quarantine.path_of_copy(1)).unwrap();
            for part in &PARTS[..moved] {
                fs::rename(data.path().join(part), quarantine.path_of_copy(1).join(part)).unwrap();
            }
            let copy = quarantine.move_data().unwrap();
            assert_eq!(
                files::list_names(&copy).unwrap(),
                [DIVERGED, "FORMAT", "log", "snapshots", "state"]
            );
            assert_eq!(files::list_names(data.path()).unwrap(), [COPIES]);
            assert_eq!(quarantine.list_faults().unwrap(), [fault]);
        }
    }

    #[test]
    fn quarantining_is_refused_if_disk_space_is_short_or_too_many_directories_are_quarantined() {
        let data = TempDir::new().unwrap();
        for number in 1..=QUARANTINE_COPIES_MAX {
            let quarantine =
                create_untrusted_data(data.path(), &IntegrityFault::Corrupt(number.to_string()));
            let full = quarantine.check_capacity(u64::MAX).unwrap_err();
            assert!(full.to_string().contains("not enough disk space"), "{full}");
            quarantine.check_capacity(0).unwrap();
            quarantine.move_data().unwrap();
        }
        let quarantine =
            create_untrusted_data(data.path(), &IntegrityFault::Corrupt("again".to_owned()));
        let many = quarantine.check_capacity(0).unwrap_err();
        assert!(many.to_string().contains("remove one"), "{many}");
        assert_eq!(fs::read(quarantine.path_of_copy(1).join("log/file")).unwrap(), b"1");
        fs::remove_dir_all(quarantine.path_of_copy(1)).unwrap();
        quarantine.check_capacity(0).unwrap();
    }

    #[test]
    fn an_incomplete_snapshot_is_removed_unless_the_data_is_in_use() {
        let data = TempDir::new().unwrap();
        let quarantine =
            create_untrusted_data(data.path(), &IntegrityFault::Corrupt("why".to_owned()));
        let partial = data.path().join(INCOMING).join("0");
        fs::create_dir_all(&partial).unwrap();
        let lock = files::lock_dir(&data.path().join("state")).unwrap();
        assert_eq!(quarantine.remove_incoming().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        assert!(partial.exists());
        drop(lock);
        quarantine.remove_incoming().unwrap();
        assert!(!partial.exists());
    }

    #[test]
    fn a_locked_data_directory_is_not_quarantined() {
        let data = TempDir::new().unwrap();
        let quarantine =
            create_untrusted_data(data.path(), &IntegrityFault::Corrupt("why".to_owned()));
        let _lock = files::lock_dir(&data.path().join("state")).unwrap();
        assert_eq!(quarantine.move_data().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
