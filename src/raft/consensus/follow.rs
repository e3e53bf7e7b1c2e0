//! The follower's side of replication: accepts entries and snapshots from the leader, unless this node must not store
//! them.

use std::io;

use tallykeep_api_types::Disk;
use tallykeep_primitives::integrity::IntegrityFault;

use super::apply::Progress;
use super::snapshot::{BeginSnapshot, Chunk, EndSnapshot};
use crate::consensus::snapshot;
use crate::node::Inner;
use crate::wire::{AppendReply, AppendRequest, Vote};

impl Inner {
    pub(crate) async fn handle_append(&self, request: AppendRequest) -> io::Result<AppendReply> {
        self.gate.check_may_follow(request.vote.term)?;
        self.check_not_diverged()?;
        check_no_overwrite(&request, &self.progress.borrow())?;
        if !request.entries.is_empty() {
            self.check_disk_not_full()?;
        }
        self.raft.append_entries(request.into()).await.map(Into::into).map_err(io::Error::other)
    }

    pub(crate) async fn begin_snapshot(&self, from: u64, begin: BeginSnapshot) -> io::Result<()> {
        self.gate.check_may_follow(begin.vote.term)?;
        self.transfers.abandon(from).await?;
        self.check_room_for_snapshot(begin.manifest.total_bytes()).await?;
        tracing::info!(from, files = begin.manifest.files.len(), "receiving a snapshot");
        self.transfers.begin(from, begin.manifest).await
    }

    pub(crate) async fn write_snapshot_chunk(&self, from: u64, chunk: Chunk) -> io::Result<()> {
        // Another program may have taken the room since the transfer began.
        self.check_disk_not_full()?;
        self.transfers.write(from, chunk).await
    }

    pub(crate) async fn end_snapshot(
        &self,
        from: u64,
        end: EndSnapshot,
        before_install: impl Future<Output = io::Result<()>>,
    ) -> io::Result<Vote> {
        self.gate.check_may_follow(end.vote.term)?;
        // Checked before storing the snapshot, because the next start would install it, and again afterwards, because
        // storing takes time.
        self.check_not_diverged()?;
        let handle = self.transfers.finish(from, before_install).await?;
        self.check_not_diverged()?;
        let snapshot = snapshot::to_raft_snapshot(handle)?;
        let state = self.state.generation();
        let response = self.raft.install_full_snapshot(end.vote.into(), snapshot).await;
        if self.state.generation() == state {
            // Raft rejected the snapshot. It must not remain the newest snapshot, or the next start may install it.
            self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
        }
        Ok(response.map_err(io::Error::other)?.vote.into())
    }

    /// Fails if this node's applied entries have diverged from the cluster's. Accepting entries or a snapshot would
    /// then overwrite data that exists only on this node.
    fn check_not_diverged(&self) -> io::Result<()> {
        match self.corruption.fault() {
            Some(finding @ IntegrityFault::Diverged(_)) => {
                Err(io::Error::other(finding.describe()))
            }
            _ => Ok(()),
        }
    }

    /// Returns `StorageFull` if the disk is full.
    fn check_disk_not_full(&self) -> io::Result<()> {
        match self.disk_status() {
            Disk::Ample | Disk::Filling | Disk::Low | Disk::Critical => Ok(()),
            Disk::Full => Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is full")),
        }
    }
}

/// Fails if a request assigns a later term to an entry that this node has already applied, because openraft would then
/// overwrite committed entries. Only a faulty peer, or a leader whose log has diverged, sends such a request.
fn check_no_overwrite(request: &AppendRequest, applied: &Progress) -> io::Result<()> {
    let entries = request.entries.iter().map(|entry| &entry.id);
    let mut ids = entries.chain(&request.previous).chain(&request.committed);
    match ids.find(|id| Some(id.index) <= applied.applied && id.term > applied.term) {
        Some(id) => Err(io::Error::other(format!("{id:?} conflicts with an applied entry"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Entry, LogId, Payload};

    #[test]
    fn an_append_request_cannot_overwrite_an_applied_entry() {
        let applied = Progress { applied: Some(10), term: 3, ..Progress::default() };
        let id = |(term, index)| LogId { term, index };
        let is_accepted = |previous, next, commit| {
            let request = AppendRequest {
                vote: Vote { term: 4, candidate: 1, is_elected: true },
                previous: Some(id(previous)),
                entries: vec![Entry { id: id(next), payload: Payload::Blank }],
                committed: Some(id(commit)),
            };
            check_no_overwrite(&request, &applied).is_ok()
        };
        assert!(is_accepted((3, 10), (4, 11), (4, 11)));
        assert!(is_accepted((2, 5), (3, 6), (3, 8)));
        assert!(!is_accepted((4, 10), (4, 11), (3, 10)));
        assert!(!is_accepted((3, 9), (4, 10), (3, 9)));
        assert!(!is_accepted((3, 10), (4, 11), (4, 5)));
    }
}
