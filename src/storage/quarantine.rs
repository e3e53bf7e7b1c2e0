//! Data that cannot be trusted: its mark, and the copies that were set aside.
//!
//! ```text
//! DAMAGED or DIVERGED    the data beside it cannot be trusted; says what was found
//! set-aside/<n>/         such data, with its mark; the node never deletes it
//! ```
//!
//! Everything stays in the data folder, which may be a mount point. The mark is moved last. So after a crash the node
//! finds it again, and moves the rest into the same copy.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tallykeep_primitives::finding::Finding;

use super::files;
use super::format::write_format;
use super::space::disk_space;
use crate::bounds::SET_ASIDE_COPIES_MAX;

const COPIES: &str = "set-aside";
const DAMAGED: &str = "DAMAGED";
const DIVERGED: &str = "DIVERGED";
/// What is moved. Anything else in the folder is not the node's, or is emptied at every start.
pub(super) const PARTS: [&str; 3] = ["log", "state", "snapshots"];

/// The untrusted data in one data folder.
#[derive(Clone, Debug)]
pub struct Quarantine {
    data: PathBuf,
}

impl Quarantine {
    /// That of the data folder `data`, which need not exist.
    pub fn of(data: &Path) -> Self {
        Self { data: data.to_owned() }
    }

    /// Durably marks the data as untrusted.
    ///
    /// # Errors
    /// If the mark cannot be created.
    pub fn mark(&self, finding: &Finding) -> io::Result<()> {
        let path = self.data.join(name(finding));
        let mut mark = File::create(&path).map_err(|error| files::fault("create", &path, error))?;
        // Its name is enough, and needs no block of a full disk.
        let _ = writeln!(mark, "{finding}").and_then(|()| mark.sync_all());
        files::sync_dir(&self.data)
    }

    /// The finding that the data is marked with, if any.
    pub fn finding(&self) -> Option<Finding> {
        let what = |name| {
            let path = self.data.join(name);
            let text = path.exists().then(|| fs::read_to_string(path).unwrap_or_default())?;
            let what = Some(text.trim()).filter(|what| !what.is_empty());
            Some(what.unwrap_or("see the log of an earlier start for the cause").to_owned())
        };
        what(DIVERGED).map(Finding::Diverged).or_else(|| what(DAMAGED).map(Finding::Damaged))
    }

    /// Removes the mark if it is about an I/O error, and all files can be read now. Returns whether it did. Storage that
    /// all nodes share may fail for a minute, and then no node would have a majority to rebuild from.
    ///
    /// # Errors
    /// If a file still cannot be read, or the mark cannot be removed.
    pub fn clear_if_readable(&self) -> io::Result<bool> {
        let is_io_error = |finding: &Finding| matches!(finding, Finding::Damaged(what) if what.contains(files::IO_ERROR));
        // A move that has begun is finished first.
        let is_whole = PARTS.iter().all(|part| self.data.join(part).exists());
        if !is_whole || !self.finding().as_ref().is_some_and(is_io_error) {
            return Ok(false);
        }
        PARTS.iter().try_for_each(|part| read_all(&self.data.join(part)))?;
        fs::remove_file(self.data.join(DAMAGED))?;
        files::sync_dir(&self.data).map(|()| true)
    }

    /// Why each copy was set aside.
    ///
    /// # Errors
    /// If their folder cannot be read.
    pub fn copies(&self) -> io::Result<Vec<Finding>> {
        let numbers = self.numbers()?.into_iter();
        Ok(numbers.filter_map(|number| Self::of(&self.copy(number)).finding()).collect())
    }

    /// Whether data was ever set aside here, even if an operator has deleted the copy since.
    pub fn was_used(&self) -> bool {
        self.data.join(COPIES).exists()
    }

    /// Checks that the data may be set aside, and that a new copy would leave `reserve_bytes` free.
    ///
    /// # Errors
    /// One sentence that says what an operator has to do.
    pub fn check_room(&self, reserve_bytes: u64) -> io::Result<()> {
        let copies = self.copies()?.len();
        if copies >= SET_ASIDE_COPIES_MAX {
            return Err(io::Error::other(format!(
                "{} already has {copies} copies: check the disk, and remove one",
                self.data.join(COPIES).display()
            )));
        }
        let needed = bytes_in(&self.data.join("state")).saturating_add(reserve_bytes);
        let free = disk_space(&self.data)?.free;
        if free < needed {
            return Err(io::Error::other(format!(
                "not enough disk space for a new copy: {needed} bytes needed, {free} free"
            )));
        }
        Ok(())
    }

    /// Moves the marked data aside, and returns its new folder. No process may have it open.
    ///
    /// # Errors
    /// If it is not marked, is in use, or cannot be moved. A later call goes on where this one has failed.
    pub fn set_aside(&self) -> io::Result<PathBuf> {
        let finding =
            self.finding().ok_or_else(|| io::Error::other("the data is not marked as damaged"))?;
        let state = self.data.join("state");
        let _lock = state.exists().then(|| files::lock_dir(&state)).transpose()?;
        let last = self.numbers()?.last().copied();
        let is_unfinished = |last: &u64| Self::of(&self.copy(*last)).finding().is_none();
        let parts = PARTS.into_iter().filter(|part| self.data.join(part).exists());
        let parts: Vec<_> = parts.collect();
        let is_free = |last: &u64| !parts.iter().any(|part| self.copy(*last).join(part).exists());
        let number = last.filter(is_unfinished).filter(is_free);
        let copy = self.copy(number.unwrap_or(last.map_or(1, |last| last + 1)));
        files::create_dirs(&copy)?;
        // `salvage` checks the format of the copy.
        write_format(&copy)?;
        files::sync_dir(&self.data.join(COPIES))?;
        files::sync_dir(&self.data)?;
        for part in parts.into_iter().chain([name(&finding)]) {
            files::rename_synced(&self.data.join(part), &copy.join(part), &copy)?;
            files::sync_dir(&self.data)?;
        }
        Ok(copy)
    }

    fn copy(&self, number: u64) -> PathBuf {
        self.data.join(COPIES).join(number.to_string())
    }

    fn numbers(&self) -> io::Result<BTreeSet<u64>> {
        if self.was_used() { files::numbers(&self.data.join(COPIES)) } else { Ok(BTreeSet::new()) }
    }
}

fn name(finding: &Finding) -> &'static str {
    match finding {
        Finding::Damaged(_) => DAMAGED,
        Finding::Diverged(_) => DIVERGED,
    }
}

/// Reads the file at `path`, or all files under it.
fn read_all(path: &Path) -> io::Result<()> {
    match path.is_dir() {
        true => fs::read_dir(path)?.try_for_each(|entry| read_all(&entry?.path())),
        false => io::copy(&mut File::open(path)?, &mut io::sink()).map(drop),
    }
}

/// The size of the files under `dir`, as far as they can be listed.
fn bytes_in(dir: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_in(&entry.path()),
        found => found.map_or(0, |found| found.size()),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn fill(data: &Path, finding: &Finding) -> Quarantine {
        for part in PARTS {
            fs::create_dir(data.join(part)).unwrap();
            fs::write(data.join(part).join("file"), finding.what()).unwrap();
        }
        let quarantine = Quarantine::of(data);
        assert_eq!(quarantine.finding(), None);
        quarantine.mark(finding).unwrap();
        assert_eq!(Quarantine::of(data).finding().as_ref(), Some(finding));
        quarantine
    }

    #[test]
    fn a_move_that_was_interrupted_anywhere_ends_in_one_whole_copy() {
        for moved in 0..=PARTS.len() {
            let (data, finding) = (TempDir::new().unwrap(), Finding::Diverged("why".to_owned()));
            let quarantine = fill(data.path(), &finding);
            fs::create_dir_all(quarantine.copy(1)).unwrap();
            for part in &PARTS[..moved] {
                fs::rename(data.path().join(part), quarantine.copy(1).join(part)).unwrap();
            }
            let copy = quarantine.set_aside().unwrap();
            assert_eq!(
                files::names(&copy).unwrap(),
                [DIVERGED, "FORMAT", "log", "snapshots", "state"]
            );
            assert_eq!(files::names(data.path()).unwrap(), [COPIES]);
            assert_eq!(quarantine.copies().unwrap(), [finding]);
        }
    }

    #[test]
    fn copies_are_bounded_by_number_and_by_space_and_never_replaced() {
        let data = TempDir::new().unwrap();
        for number in 1..=SET_ASIDE_COPIES_MAX {
            let quarantine = fill(data.path(), &Finding::Damaged(number.to_string()));
            let full = quarantine.check_room(u64::MAX).unwrap_err();
            assert!(full.to_string().contains("not enough disk space"), "{full}");
            quarantine.check_room(0).unwrap();
            quarantine.set_aside().unwrap();
        }
        let quarantine = fill(data.path(), &Finding::Damaged("again".to_owned()));
        let many = quarantine.check_room(0).unwrap_err();
        assert!(many.to_string().contains("remove one"), "{many}");
        assert_eq!(fs::read(quarantine.copy(1).join("log/file")).unwrap(), b"1");
        fs::remove_dir_all(quarantine.copy(1)).unwrap();
        quarantine.check_room(0).unwrap();
    }

    #[test]
    fn data_that_a_process_uses_stays() {
        let data = TempDir::new().unwrap();
        let quarantine = fill(data.path(), &Finding::Damaged("why".to_owned()));
        let _lock = files::lock_dir(&data.path().join("state")).unwrap();
        assert_eq!(quarantine.set_aside().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
