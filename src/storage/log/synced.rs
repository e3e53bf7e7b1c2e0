//! How far the log was synced, in a file beside it. It tells a log that has lost synced data from one with a torn end.
//!
//! A crash may tear what was written after the last sync. Recovery then ends before the first incomplete record of the
//! write-ahead log. Damage to a record that *was* synced looks the same, and the node would forget what it has
//! acknowledged. So this file has a mark: the sequence number of RocksDB's last write before the last successful sync
//! began. A log that comes back with a lower number is damaged.
//!
//! The mark is written after each sync, but not synced itself. A power cut may bring back an older mark, which is also
//! true.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::files;

const NAME: &str = "SYNCED";
const NUMBER_BYTES: usize = size_of::<u64>();
const MARK_BYTES: usize = NUMBER_BYTES + size_of::<u32>();

/// The mark of one log.
pub(crate) struct Synced {
    path: PathBuf,
    file: File,
}

impl Synced {
    /// The last write that the log in `dir` is known to have synced.
    ///
    /// # Errors
    /// If the mark cannot be read.
    pub(crate) fn read(dir: &Path) -> io::Result<Option<u64>> {
        // A mark that is torn or damaged says nothing about the log.
        Ok(files::read_if_there(&dir.join(NAME))?.as_deref().and_then(number))
    }

    /// Opens the mark of the log in `dir`, which was recovered up to write `sequence`.
    ///
    /// # Errors
    /// `Corruption` if more writes were on disk before. Also if the mark cannot be read or written.
    pub(crate) fn open(dir: &Path, sequence: u64) -> io::Result<Self> {
        if let Some(synced) = Self::read(dir)?.filter(|synced| *synced > sequence) {
            let lost = format!("{synced} writes were synced, but only {sequence} remain");
            return Err(files::damaged(dir, lost));
        }
        let path = dir.join(NAME);
        let mut options = File::options();
        let file = options.write(true).create(true).truncate(false).open(&path);
        let file = file.map_err(|error| files::fault("open", &path, error))?;
        let synced = Self { path, file };
        synced.note(sequence)?;
        Ok(synced)
    }

    /// Records that the writes up to `sequence` are on disk.
    ///
    /// # Errors
    /// If the mark cannot be written.
    pub(crate) fn note(&self, sequence: u64) -> io::Result<()> {
        let mut mark = [0; MARK_BYTES];
        let number = sequence.to_le_bytes();
        mark[..NUMBER_BYTES].copy_from_slice(&number);
        mark[NUMBER_BYTES..].copy_from_slice(&crc32fast::hash(&number).to_le_bytes());
        let written = self.file.write_all_at(&mark, 0);
        written.map_err(|error| files::fault("write", &self.path, error))
    }
}

/// The number in a mark, if the mark is complete.
fn number(mark: &[u8]) -> Option<u64> {
    let (number, crc) = mark.split_first_chunk::<NUMBER_BYTES>()?;
    (crc == crc32fast::hash(number).to_le_bytes()).then_some(u64::from_le_bytes(*number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_comes_back_with_less_is_damaged() {
        let dir = tempfile::TempDir::new().unwrap();
        let synced = Synced::open(dir.path(), 3).unwrap();
        synced.note(7).unwrap();
        drop(synced);
        let error = Synced::open(dir.path(), 6).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(error.to_string().contains("7 writes were synced, but only 6 remain"), "{error}");
        Synced::open(dir.path(), 7).unwrap();
        // More than was recorded: the node stopped between a sync and the write of its mark.
        Synced::open(dir.path(), 9).unwrap();
        assert!(Synced::open(dir.path(), 8).is_err());
    }

    #[test]
    fn a_torn_mark_says_nothing() {
        let dir = tempfile::TempDir::new().unwrap();
        Synced::open(dir.path(), 5).unwrap();
        for torn in [&b""[..], &[5, 0, 0], &[5; MARK_BYTES]] {
            std::fs::write(dir.path().join(NAME), torn).unwrap();
            Synced::open(dir.path(), 2).unwrap();
        }
        assert!(Synced::open(dir.path(), 1).is_err(), "it was made anew");
    }
}
