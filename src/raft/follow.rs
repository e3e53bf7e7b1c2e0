//! Takes entries and snapshots from the leader, unless this node must not store them.

use std::io;

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse};

use tallykeep_api::Disk;
use tallykeep_types::finding::Finding;

use super::node::Inner;
use super::snapshot::{self, Begin, End};
use super::types::TypeConfig;

impl Inner {
    pub(super) async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> io::Result<AppendEntriesResponse<TypeConfig>> {
        self.gate.check_may_follow(request.vote.leader_id.term)?;
        self.check_not_diverged()?;
        if !request.entries.is_empty() {
            self.check_disk_not_full()?;
        }
        self.raft.append_entries(request).await.map_err(io::Error::other)
    }

    pub(super) async fn begin_snapshot(&self, from: u64, begin: Begin) -> io::Result<()> {
        self.gate.check_may_follow(begin.vote.leader_id.term)?;
        self.check_disk_not_full()?;
        tracing::info!(from, files = begin.manifest.files.len(), "receiving a snapshot");
        self.transfers.begin(from, begin.manifest).await
    }

    pub(super) async fn end_snapshot(
        &self,
        from: u64,
        end: End,
        before_install: impl Future<Output = io::Result<()>>,
    ) -> io::Result<SnapshotResponse<TypeConfig>> {
        self.gate.check_may_follow(end.vote.leader_id.term)?;
        // Before, because the next start installs a stored snapshot, and after, because storing takes time.
        self.check_not_diverged()?;
        let handle = self.transfers.finish(from, before_install).await?;
        self.check_not_diverged()?;
        let snapshot = snapshot::describe(handle)?;
        self.raft.install_full_snapshot(end.vote, snapshot).await.map_err(io::Error::other)
    }

    /// Fails if this node has diverged: entries or a snapshot would overwrite a history that only it has.
    fn check_not_diverged(&self) -> io::Result<()> {
        match self.damage.finding() {
            Some(finding @ Finding::Diverged(_)) => Err(io::Error::other(finding.describe())),
            _ => Ok(()),
        }
    }

    /// Returns `StorageFull` if the disk is full.
    fn check_disk_not_full(&self) -> io::Result<()> {
        match self.disks.own() {
            Disk::Ample | Disk::Filling | Disk::Low => Ok(()),
            Disk::Full => Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is full")),
        }
    }
}
