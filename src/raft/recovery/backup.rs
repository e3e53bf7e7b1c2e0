//! A backup: a checkpoint of this node's state, with a description.

use std::io;

use tallykeep_api_types::Disk;
use tallykeep_api_types::cluster::backup::{self, Contents};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::damage::Damage;
use tallykeep_runtime::deadline;
use tallykeep_storage::{FileEntry, TempCheckpoint, Verified};

use crate::node::Node;
use crate::records::LOG_ID;

/// A backup. Its files are deleted when this is dropped.
pub struct Backup {
    contents: Contents,
    checkpoint: TempCheckpoint,
    /// Sorted by name.
    files: Vec<FileEntry>,
    damage: Damage,
}

impl Node {
    /// Makes a backup that holds everything that any node had acknowledged when this was called. It shares files with
    /// the state, and uses disk space of its own only as the state replaces them.
    ///
    /// # Errors
    /// As [`crate::Reads::barrier`]; `InsufficientStorage` if this node's disk is full.
    pub async fn backup(&self) -> Result<Backup> {
        let inner = self.inner.clone();
        if inner.disk() == Disk::Full {
            return Err(no_space());
        }
        self.reads().barrier(deadline::current()).await?;
        let made = blocking(move || {
            let (checkpoint, (marks, machine)) = inner.snapshots.temporary(|path| {
                let marks = inner.state.checkpoint(path)?;
                Ok((marks, inner.state.machine_at(path)?))
            })?;
            let applied = marks.applied.ok_or_else(|| io::Error::other("the state is empty"))?;
            let applied = LOG_ID.decode(&applied)?;
            let files = checkpoint.files()?;
            let listed = files.iter().cloned();
            let contents = Contents {
                format: backup::FORMAT,
                tallykeep: env!("CARGO_PKG_VERSION").to_owned(),
                cluster: inner.settings.cluster.clone(),
                node: inner.settings.id,
                term: applied.leader_id.term,
                applied: applied.index,
                clock_ms: machine.now_ms(),
                state_hash: hex::encode(machine.hash()),
                version: machine.version(),
                files: listed
                    .map(|FileEntry { name, bytes, .. }| backup::File { name, bytes })
                    .collect(),
            };
            Ok(Backup { contents, checkpoint, files, damage: inner.damage.clone() })
        });
        let made = made.await.map_err(|error| self.damage().note(error));
        let backup = made.map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull => no_space(),
            _ => Error::unreadable(error),
        })?;
        let (applied, bytes) = (backup.contents.applied, backup.contents.state_bytes());
        tracing::info!(applied, bytes, "starting a backup");
        Ok(backup)
    }
}

impl Backup {
    /// Its description.
    pub fn contents(&self) -> &Contents {
        &self.contents
    }

    /// Opens one file of the backup. If the file is corrupt, reading fails before the end of the file.
    ///
    /// # Errors
    /// If it cannot be opened.
    pub fn open(&self, file: &backup::File) -> io::Result<Verified> {
        let at = self.files.binary_search_by(|entry| entry.name.cmp(&file.name));
        let at = at.map_err(|_| io::ErrorKind::NotFound)?;
        Verified::open(self.checkpoint.path(), &self.files[at], &self.damage)
    }
}

fn no_space() -> Error {
    Error::new(
        Code::InsufficientStorage,
        "not enough disk space for a backup on this node: try another node",
    )
}
