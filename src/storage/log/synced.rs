//! The `SYNCED` file, which records how far the log was synced. It distinguishes the loss of synced data from a torn
//! final write.
//!
//! A crash may tear the writes after the last sync. Recovery then stops before the first incomplete record of the
//! write-ahead log. Corruption of a record that *was* synced looks the same, and the node would silently lose
//! acknowledged writes. So this file stores a marker: the sequence number of RocksDB's last write before the last
//! successful sync started. A log that recovers to a lower number is corrupt.
//!
//! The marker is written after each sync, but is not synced itself. A power failure may restore an older marker, which
//! is still a valid lower bound.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::files;

const NAME: &str = "SYNCED";
const NUMBER_BYTES: usize = size_of::<u64>();
const MARK_BYTES: usize = NUMBER_BYTES + size_of::<u32>();

/// The open `SYNCED` file of a Raft log, which records the RocksDB sequence number of the last synced write.
pub(crate) struct SyncMarker {
    path: PathBuf,
    file: File,
}

impl SyncMarker {
    /// Returns the sequence number of the last write that the log in `dir` is known to have synced.
    ///
    /// # Errors
    /// If the marker cannot be read.
    pub(crate) fn read(dir: &Path) -> io::Result<Option<u64>> {
        // A torn or corrupt marker is ignored.
        Ok(files::read_if_exists(&dir.join(NAME))?.as_deref().and_then(parse_marker))
    }

    /// Opens the marker of the log in `dir`. `sequence` is the sequence number of the last recovered write.
    ///
    /// # Errors
    /// `Corruption` if the marker shows that later writes had been synced. An I/O error if the marker cannot be read or
    /// written.
    pub(crate) fn open(dir: &Path, sequence: u64) -> io::Result<Self> {
        if let Some(synced) = Self::read(dir)?.filter(|synced| *synced > sequence) {
            let lost = format!("{synced} writes were synced, but only {sequence} remain");
            return Err(files::corruption(dir, lost));
        }
        let path = dir.join(NAME);
        let mut options = File::options();
        let file = options.write(true).create(true).truncate(false).open(&path);
        let file = file.map_err(|error| files::with_context("open", &path, error))?;
        let synced = Self { path, file };
        synced.record_synced(sequence)?;
        Ok(synced)
    }

    /// Records that the writes up to `sequence` are on disk.
    ///
    /// # Errors
    /// If the marker cannot be written.
    pub(crate) fn record_synced(&self, sequence: u64) -> io::Result<()> {
        let mut mark = [0; MARK_BYTES];
        let number = sequence.to_le_bytes();
        mark[..NUMBER_BYTES].copy_from_slice(&number);
        mark[NUMBER_BYTES..].copy_from_slice(&crc32fast::hash(&number).to_le_bytes());
        let written = self.file.write_all_at(&mark, 0);
        written.map_err(|error| files::with_context("write", &self.path, error))
    }
}

/// Returns the sequence number in a marker, or `None` if its checksum does not match.
fn parse_marker(contents: &[u8]) -> Option<u64> {
    let (number, crc) = contents.split_first_chunk::<NUMBER_BYTES>()?;
    (crc == crc32fast::hash(number).to_le_bytes()).then_some(u64::from_le_bytes(*number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_with_fewer_writes_than_were_synced_is_reported_as_corrupt() {
        let dir = tempfile::TempDir::new().unwrap();
        let synced = SyncMarker::open(dir.path(), 3).unwrap();
        synced.record_synced(7).unwrap();
        drop(synced);
        let error = SyncMarker::open(dir.path(), 6).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(error.to_string().contains("7 writes were synced, but only 6 remain"), "{error}");
        SyncMarker::open(dir.path(), 7).unwrap();
        // The log may have more writes (9) than the sync marker records (7), because the node may
        // have stopped after a sync but before it updated the marker.
        SyncMarker::open(dir.path(), 9).unwrap();
        assert!(SyncMarker::open(dir.path(), 8).is_err());
    }

    #[test]
    fn a_torn_sync_marker_is_ignored() {
        let dir = tempfile::TempDir::new().unwrap();
        SyncMarker::open(dir.path(), 5).unwrap();
        for torn in [&b""[..], &[5, 0, 0], &[5; MARK_BYTES]] {
            std::fs::write(dir.path().join(NAME), torn).unwrap();
            SyncMarker::open(dir.path(), 2).unwrap();
        }
        assert!(SyncMarker::open(dir.path(), 1).is_err(), "the marker was rewritten");
    }
}
