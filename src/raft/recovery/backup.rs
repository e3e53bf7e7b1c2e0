//! Creates backups. A backup is a checkpoint of this node's state, with a description of its contents.

use std::io;

use tallykeep_api_types::Disk;
use tallykeep_api_types::cluster::backup::{self, BackupManifest};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_runtime::deadline;
use tallykeep_storage::{FileEntry, TempCheckpoint, VerifyingReader};

use crate::node::Node;
use crate::records::LOG_ID;

/// A RocksDB checkpoint of the state store, taken for a backup. Its files are deleted when this value is dropped.
pub struct Backup {
    contents: BackupManifest,
    checkpoint: TempCheckpoint,
    /// The files of the backup, sorted by name.
    files: Vec<FileEntry>,
    corruption: CorruptionMonitor,
}

impl Node {
    /// Creates a backup that includes every write that was acknowledged before this call. The backup shares its files
    /// with the state store, so it uses extra disk space only once the store has replaced those files.
    ///
    /// # Errors
    /// As [`crate::Reads::barrier`]; `InsufficientStorage` if this node's disk is full.
    pub async fn backup(&self) -> Result<Backup> {
        let inner = self.inner.clone();
        if inner.disk_status() == Disk::Full {
            return Err(disk_full_error());
        }
        self.reads().barrier(deadline::current()).await?;
        let made = blocking(move || {
            let (checkpoint, (marks, machine)) = inner.snapshots.build_temporary(|path| {
                let marks = inner.state.checkpoint(path)?;
                Ok((marks, inner.state.load_machine(path)?))
            })?;
            let applied = marks.applied.ok_or_else(|| io::Error::other("the state is empty"))?;
            let applied = LOG_ID.decode(&applied)?;
            let files = checkpoint.files()?;
            let listed = files.iter().cloned();
            let contents = BackupManifest {
                format: backup::FORMAT,
                tallykeep: env!("CARGO_PKG_VERSION").to_owned(),
                cluster: inner.settings.cluster.clone(),
                node: inner.settings.id,
                term: applied.term,
                applied: applied.index,
                clock_ms: machine.now_ms(),
                state_hash: hex::encode(machine.hash()),
                version: machine.version(),
                safeguards: inner.settings.safeguards.clone(),
                files: listed
                    .map(|FileEntry { name, bytes, .. }| backup::File { name, bytes, shared: None })
                    .collect(),
            };
            Ok(Backup { contents, checkpoint, files, corruption: inner.corruption.clone() })
        });
        let made = made.await.map_err(|error| self.corruption_monitor().report_if_corrupt(error));
        let backup = made.map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull => disk_full_error(),
            _ => Error::read_failed(error),
        })?;
        let applied = backup.contents.applied;
        let bytes = backup.contents.state_size();
        tracing::info!(applied, bytes, "starting a backup");
        Ok(backup)
    }
}

impl Backup {
    /// Returns the description of the backup's contents.
    pub fn manifest(&self) -> &BackupManifest {
        &self.contents
    }

    /// Opens one file of the backup. If the file is corrupt, reading fails before the end of the file.
    ///
    /// # Errors
    /// If the file cannot be opened.
    pub fn open(&self, file: &backup::File) -> io::Result<VerifyingReader> {
        let at = self.files.binary_search_by(|entry| entry.name.cmp(&file.name));
        let at = at.map_err(|_| io::ErrorKind::NotFound)?;
        VerifyingReader::open(self.checkpoint.path(), &self.files[at], &self.corruption)
    }
}

fn disk_full_error() -> Error {
    let message = "not enough disk space for a backup on this node: try another node";
    Error::new(Code::InsufficientStorage, message)
}
