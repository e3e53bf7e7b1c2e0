//! Snapshots: directories of hard links to a checkpoint's files.
//!
//! A transfer consists of a [`BeginSnapshot`] with the list of files, any number of [`Chunk`]s, and an [`EndSnapshot`],
//! which gets its reply once the snapshot is installed. The sender verifies each file while reading it, and the
//! receiver verifies each file once it is complete. Both use the checksums from when the files were written.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::RaftSnapshotBuilder;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use tallykeep_peer::Link;
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_runtime::metrics::metrics;
use tallykeep_storage::{
    Manifest, SPACE_RETRY_INTERVAL, SnapshotDir, Snapshots, StateStorage, VerifyingReader,
};

use super::apply::Progress;
use crate::bounds::SNAPSHOT_CHUNK_BYTES;
use crate::calls::{SNAPSHOT_BEGIN, SNAPSHOT_CHUNK};
use crate::records::{LOG_ID, MEMBERSHIP, SNAPSHOT};
use crate::types::{Snapshot, TypeConfig};
use crate::wire::{SnapshotMeta, Vote};

/// A transfer fails if the receiver has neither read any bytes nor replied for this long.
pub(crate) const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after each chunk while the sender is under load is the time that the chunk took, divided by this.
const CHUNK_PAUSE_DIVISOR: u32 = 2;
/// The longest such pause. A slower chunk has mostly waited for the network, and used no CPU or disk meanwhile.
const CHUNK_PAUSE_MAX: Duration = Duration::from_millis(100);
/// Timeout for a peer to install a snapshot.
pub(crate) const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// openraft's handle to a snapshot: a directory that exists as long as the handle does.
pub type Handle = SnapshotDir;

/// Builds Raft snapshots, while the state machine continues to apply entries.
pub struct Builder {
    store: Arc<dyn StateStorage>,
    snapshots: Snapshots,
}

impl Builder {
    pub(crate) fn new(store: Arc<dyn StateStorage>, snapshots: Snapshots) -> Self {
        Self { store, snapshots }
    }

    async fn try_build(&self) -> io::Result<Handle> {
        let store = self.store.clone();
        let snapshots = self.snapshots.clone();
        let built = blocking(move || {
            snapshots.build(|path| {
                // Uses the positions in the checkpoint, because entries continue to be applied to the live state.
                let marks = store.checkpoint(path)?;
                let membership = marks.membership.map(|bytes| MEMBERSHIP.decode(&bytes));
                let last = marks.applied.map(|bytes| LOG_ID.decode(&bytes)).transpose()?;
                Ok(SNAPSHOT.encode(&SnapshotMeta { last, membership: membership.transpose()? }))
            })
        });
        built.await
    }
}

fn is_disk_full(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::StorageFull
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Handle;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let began = Instant::now();
        let mut built = self.try_build().await;
        // openraft stops at any error, although the log still has everything that the snapshot would replace.
        if let Some(error) = built.as_ref().err().filter(|error| is_disk_full(error)) {
            tracing::warn!(%error, "a snapshot is waiting for disk space");
        }
        while built.as_ref().is_err_and(is_disk_full) {
            sleep(SPACE_RETRY_INTERVAL).await;
            built = self.try_build().await;
        }
        let monitor = self.store.corruption_monitor();
        let handle = built.map_err(|error| monitor.report_if_corrupt(error))?;
        let bytes = handle.manifest().total_bytes();
        let copied_bytes = handle.copied_bytes()?;
        let snapshot = to_raft_snapshot(handle)?;
        let applied = snapshot.meta.last_log_id.map(|id| id.index);
        let elapsed_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        metrics().snapshot_seconds.observe(began.elapsed().as_secs_f64());
        metrics().snapshots.with_label_values(&["built"]).inc();
        tracing::info!(applied, elapsed_ms, bytes, copied_bytes, "built a snapshot");
        Ok(snapshot)
    }
}

/// Returns the newest complete snapshot on disk.
pub(crate) fn newest_snapshot(snapshots: &Snapshots) -> io::Result<Option<Snapshot>> {
    snapshots.newest().map(to_raft_snapshot).transpose()
}

pub(crate) fn to_raft_snapshot(handle: Handle) -> io::Result<Snapshot> {
    let meta = SNAPSHOT.decode(handle.meta())?.into();
    Ok(Snapshot { meta, snapshot: handle })
}

/// The request that starts a snapshot transfer.
#[derive(Serialize, Deserialize)]
pub struct BeginSnapshot {
    /// The leader's vote.
    pub vote: Vote,
    /// The snapshot's files and metadata.
    pub manifest: Manifest,
}

/// One chunk of a snapshot file.
#[derive(Serialize, Deserialize)]
pub struct Chunk {
    /// The file's name in the manifest.
    pub file: String,
    /// The offset of `bytes` in the file.
    pub offset: u64,
    /// The data, at most [`SNAPSHOT_CHUNK_BYTES`].
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// The request to install a snapshot whose files have all been sent.
#[derive(Serialize, Deserialize)]
pub struct EndSnapshot {
    /// The leader's vote.
    pub vote: Vote,
}

/// Sends the files of a snapshot over `link`. The transfer is throttled while this node applies entries, because
/// requests need the same CPUs and disks. The log keeps the entries that follow the snapshot: see `compact.rs`.
/// Calls `on_chunk` with the size in bytes of each chunk that the receiver has stored.
pub(crate) async fn send(
    link: &Link,
    vote: Vote,
    snapshot: &Handle,
    progress: &mut watch::Receiver<Progress>,
    corruption: &CorruptionMonitor,
    mut on_chunk: impl FnMut(u64),
) -> io::Result<()> {
    let manifest = snapshot.manifest().clone();
    let begin = BeginSnapshot { vote, manifest: manifest.clone() };
    link.call(SNAPSHOT_BEGIN, &begin).await?;
    for file in &manifest.files {
        let handle = snapshot.clone();
        let entry = file.clone();
        let corruption = corruption.clone();
        let mut from =
            blocking(move || VerifyingReader::open(handle.path(), &entry, &corruption)).await?;
        let mut offset = 0;
        while offset < file.bytes {
            let began = Instant::now();
            let bytes;
            (bytes, from) =
                blocking(move || Ok((from.read_chunk(SNAPSHOT_CHUNK_BYTES)?, from))).await?;
            let sent = bytes.len() as u64;
            let chunk = Chunk { file: file.name.clone(), offset, bytes };
            link.call(SNAPSHOT_CHUNK, &chunk).await?;
            on_chunk(sent);
            offset += sent;
            if progress.has_changed().is_ok_and(|has_changed| has_changed) {
                progress.mark_unchanged();
                sleep(CHUNK_PAUSE_MAX.min(began.elapsed() / CHUNK_PAUSE_DIVISOR)).await;
            }
        }
    }
    Ok(())
}
