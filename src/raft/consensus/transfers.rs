//! Incoming snapshot transfers.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use tallykeep_runtime::background::blocking;
use tallykeep_storage::{Incoming, Manifest, SnapshotDir, Snapshots};

use super::snapshot::Chunk;

/// A transfer is abandoned after this long without a chunk: its sender has stopped or is no longer the leader. The next
/// leader may never send a snapshot, so nothing else would remove the files.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The snapshot transfer in progress from each peer. A new transfer from a peer replaces its previous transfer.
pub(crate) struct IncomingSnapshots {
    snapshots: Snapshots,
    by_peer: Mutex<BTreeMap<u64, IncomingSnapshot>>,
}

struct IncomingSnapshot {
    incoming: Arc<Mutex<Incoming>>,
    /// When the last chunk arrived.
    changed: Instant,
}

impl IncomingSnapshots {
    pub(crate) fn new(snapshots: Snapshots) -> Self {
        Self { snapshots, by_peer: Mutex::default() }
    }

    pub(crate) async fn begin(&self, from: u64, manifest: Manifest) -> io::Result<()> {
        let snapshots = self.snapshots.clone();
        let incoming = blocking(move || snapshots.receive(manifest)).await?;
        let transfer =
            IncomingSnapshot { incoming: Arc::new(Mutex::new(incoming)), changed: Instant::now() };
        let replaced = self.by_peer.lock().insert(from, transfer);
        // This removes its files, so the lock must be released first.
        drop(replaced);
        Ok(())
    }

    /// Removes the files of the transfer from node `from`, if there is one.
    pub(crate) async fn abandon(&self, from: u64) -> io::Result<()> {
        let Some(transfer) = self.by_peer.lock().remove(&from) else { return Ok(()) };
        blocking(move || {
            drop(transfer);
            Ok(())
        })
        .await
    }

    /// Writes one chunk of the snapshot that node `from` is sending.
    ///
    /// # Errors
    /// `NotFound` if there is no such transfer, in which case the sender must start again. Also fails if the chunk
    /// cannot be written, or completes a file that does not match the manifest.
    pub(crate) async fn write(&self, from: u64, chunk: Chunk) -> io::Result<()> {
        let incoming = {
            let mut by_peer = self.by_peer.lock();
            let transfer = by_peer.get_mut(&from).ok_or_else(no_transfer_error)?;
            transfer.changed = Instant::now();
            transfer.incoming.clone()
        };
        blocking(move || {
            let mut incoming = incoming.lock();
            incoming.write(&chunk.file, chunk.offset, &chunk.bytes)?;
            // Reading a large snapshot at the end of the transfer would outlast the connection's timeouts.
            incoming.verify_if_complete(&chunk.file, chunk.offset + chunk.bytes.len() as u64)
        })
        .await
    }

    /// Awaits `before_install`, and then makes the transferred files this node's newest snapshot. The transfer does not
    /// expire in the meantime.
    ///
    /// # Errors
    /// As [`Self::write`]; `InvalidData` if a file does not match the manifest.
    pub(crate) async fn finish(
        &self,
        from: u64,
        before_install: impl Future<Output = io::Result<()>>,
    ) -> io::Result<SnapshotDir> {
        let transfer = self.by_peer.lock().remove(&from).ok_or_else(no_transfer_error)?;
        before_install.await?;
        blocking(move || {
            let incoming = Arc::into_inner(transfer.incoming).ok_or_else(no_transfer_error)?;
            incoming.into_inner().finish()
        })
        .await
    }

    /// Removes the files of abandoned transfers. Runs until dropped.
    pub(crate) async fn remove_idle(&self) {
        loop {
            sleep(IDLE_MAX).await;
            let is_idle =
                |_: &u64, transfer: &mut IncomingSnapshot| transfer.changed.elapsed() >= IDLE_MAX;
            let idle: Vec<_> = self.by_peer.lock().extract_if(.., is_idle).collect();
            for (from, transfer) in idle {
                tracing::info!(from, "a snapshot transfer stalled: removing its files");
                // The removal would block the node's other background work, which shares this task. The call fails
                // only if the node is stopping.
                let remove = move || {
                    drop(transfer);
                    Ok(())
                };
                let _ = blocking(remove).await;
            }
        }
    }
}

fn no_transfer_error() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "unknown snapshot transfer: start it again")
}

#[cfg(test)]
mod tests {
    use tallykeep_storage::FileEntry;

    use super::*;

    #[tokio::test]
    async fn a_file_is_verified_when_its_last_chunk_arrives() {
        let dir = tempfile::tempdir().unwrap();
        let transfers = IncomingSnapshots::new(Snapshots::open(dir.path()).unwrap());
        let file = FileEntry { name: "a".to_owned(), bytes: 2, crc32c: 0 };
        let chunk = |offset| Chunk { file: "a".to_owned(), offset, bytes: vec![7] };
        transfers.begin(1, Manifest { meta: Vec::new(), files: vec![file] }).await.unwrap();
        transfers.write(1, chunk(0)).await.unwrap();
        let error = transfers.write(1, chunk(1)).await.unwrap_err();
        assert!(error.to_string().contains("checksum mismatch"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn files_of_an_idle_snapshot_transfer_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(dir.path()).unwrap();
        let transfers = IncomingSnapshots::new(snapshots.clone());
        let file = FileEntry { name: "a".to_owned(), bytes: 2, crc32c: 0 };
        let manifest = Manifest { meta: Vec::new(), files: vec![file] };
        let chunk = |offset| Chunk { file: "a".to_owned(), offset, bytes: vec![0] };
        let has_files = || !snapshots.has_no_stale_dirs().unwrap();

        let writes = async {
            transfers.begin(1, manifest).await.unwrap();
            for _ in 0..10 {
                sleep(IDLE_MAX / 2).await;
                transfers.write(1, chunk(0)).await.expect("the transfer is still active");
            }
            assert!(has_files());
            sleep(3 * IDLE_MAX).await;
            assert!(!has_files());
            let error = transfers.write(1, chunk(1)).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::NotFound);
        };
        tokio::select! {
            () = writes => {}
            () = transfers.remove_idle() => unreachable!("the cleanup task never returns"),
        }
    }
}
