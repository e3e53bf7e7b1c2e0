//! Snapshots: directories of hard links to a checkpoint's files.
//!
//! A transfer is a [`Begin`] with the list of files, any number of [`Chunk`]s, and an [`End`], which is answered once
//! the snapshot is installed. The sender verifies each file while it reads it, and the receiver all of them before it
//! replaces its state: both against the checksums from when the files were written.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::SnapshotResponse;
use openraft::storage::RaftSnapshotBuilder;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use tallykeep_peer::Link;
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::damage::Damage;
use tallykeep_runtime::metrics::metrics;
use tallykeep_storage::{Manifest, SnapshotDir, Snapshots, StateStorage, Verified};

use super::apply::Progress;
use crate::bounds::SNAPSHOT_CHUNK_BYTES;
use crate::calls::{SNAPSHOT_BEGIN, SNAPSHOT_CHUNK, SNAPSHOT_END};
use crate::records::{LOG_ID, MEMBERSHIP, SNAPSHOT};
use crate::types::{Snapshot, SnapshotMeta, TypeConfig, Vote};

/// How long a peer may take to answer [`Begin`] or a [`Chunk`].
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Under load, sending takes one part of the time, and leaves this many to requests.
const CHUNK_PAUSES: u32 = 3;
/// How long a peer may take to check and install a snapshot.
pub(crate) const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// openraft's handle of a snapshot: a directory that exists as long as the handle.
pub type Handle = SnapshotDir;

/// Builds snapshots, concurrently with apply.
pub struct Builder {
    store: Arc<dyn StateStorage>,
    snapshots: Snapshots,
}

impl Builder {
    pub(crate) fn new(store: Arc<dyn StateStorage>, snapshots: Snapshots) -> Self {
        Self { store, snapshots }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Handle;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let (store, snapshots) = (self.store.clone(), self.snapshots.clone());
        let began = Instant::now();
        let built = blocking(move || {
            snapshots.build(|path| {
                // The checkpoint's own marks, because apply continues meanwhile.
                let marks = store.checkpoint(path)?;
                let membership = marks.membership.map(|bytes| MEMBERSHIP.decode(&bytes));
                let last_membership = membership.transpose()?.unwrap_or_default();
                let last_log_id = marks.applied.map(|bytes| LOG_ID.decode(&bytes)).transpose()?;
                Ok(SNAPSHOT.encode(&SnapshotMeta { last_log_id, last_membership }))
            })
        });
        let handle = built.await.map_err(|error| self.store.damage().note(error))?;
        let (bytes, copied_bytes) = (handle.manifest().bytes(), handle.copied_bytes()?);
        let snapshot = describe(handle)?;
        let applied = snapshot.meta.last_log_id.map(|id| id.index);
        let elapsed_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        metrics().snapshot_seconds.observe(began.elapsed().as_secs_f64());
        metrics().snapshots.with_label_values(&["built"]).inc();
        tracing::info!(applied, elapsed_ms, bytes, copied_bytes, "built a snapshot");
        Ok(snapshot)
    }
}

/// The newest complete snapshot on disk.
pub(crate) fn current(snapshots: &Snapshots) -> io::Result<Option<Snapshot>> {
    snapshots.newest().map(describe).transpose()
}

pub(crate) fn describe(handle: Handle) -> io::Result<Snapshot> {
    let meta = SNAPSHOT.decode(handle.meta())?;
    Ok(Snapshot { meta, snapshot: handle })
}

/// A snapshot follows.
#[derive(Serialize, Deserialize)]
pub struct Begin {
    /// The leader's vote.
    pub vote: Vote,
    /// The snapshot's files and metadata.
    pub manifest: Manifest,
}

/// A piece of a file.
#[derive(Serialize, Deserialize)]
pub struct Chunk {
    /// The file, as the manifest names it.
    pub file: String,
    /// Where in the file the bytes belong.
    pub offset: u64,
    /// At most [`SNAPSHOT_CHUNK_BYTES`].
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// Every file was sent: check and install.
#[derive(Serialize, Deserialize)]
pub struct End {
    /// The leader's vote.
    pub vote: Vote,
}

/// Sends a snapshot over `link`; returns the reply to [`End`]. While this node applies entries, it sends slowly, because
/// requests need the same processors and disks. The log keeps the entries that follow the snapshot: see `compact.rs`.
pub(crate) async fn send(
    link: &Link,
    vote: Vote,
    snapshot: &Handle,
    progress: &mut watch::Receiver<Progress>,
    damage: &Damage,
) -> io::Result<SnapshotResponse<TypeConfig>> {
    let manifest = snapshot.manifest().clone();
    let begin = Begin { vote, manifest: manifest.clone() };
    timeout(CHUNK_TIMEOUT, link.call(SNAPSHOT_BEGIN, &begin)).await??;
    for file in &manifest.files {
        let (handle, entry, damage) = (snapshot.clone(), file.clone(), damage.clone());
        let mut from = blocking(move || Verified::open(handle.path(), &entry, &damage)).await?;
        let mut offset = 0;
        while offset < file.bytes {
            let began = Instant::now();
            let bytes;
            (bytes, from) = blocking(move || Ok((from.piece(SNAPSHOT_CHUNK_BYTES)?, from))).await?;
            let sent = bytes.len() as u64;
            let chunk = Chunk { file: file.name.clone(), offset, bytes };
            timeout(CHUNK_TIMEOUT, link.call(SNAPSHOT_CHUNK, &chunk)).await??;
            offset += sent;
            if progress.has_changed().is_ok_and(|has_changed| has_changed) {
                progress.mark_unchanged();
                sleep(began.elapsed() * CHUNK_PAUSES).await;
            }
        }
    }
    Ok(timeout(INSTALL_TIMEOUT, link.call(SNAPSHOT_END, &End { vote })).await??)
}
