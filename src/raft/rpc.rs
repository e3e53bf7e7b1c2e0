//! Handles the Raft requests that `network.rs` sends on other nodes.

use std::io;
use std::sync::Arc;

use futures_util::StreamExt;
use openraft::raft::AppendEntriesRequest;
use serde::Serialize;
use tokio::sync::mpsc;

use tallykeep_api::Disk;
use tallykeep_peer::bounds::APPENDS_IN_FLIGHT_MAX;
use tallykeep_peer::{OrderedRequest, Reply, RequestKind};
use tallykeep_runtime::damage::Damage;
use tallykeep_storage::Snapshots;
use tallykeep_types::codec;
use tallykeep_types::finding::Finding;

use super::disk::Disks;
use super::join::Gate;
use super::network::PreVoteTieBreaker;
use super::snapshot::{Begin, End};
use super::transfers::IncomingSnapshots;
use super::types::{Raft, Snapshot, TypeConfig};

/// Handles Raft's requests on one node.
pub(super) struct Rpc {
    raft: Raft,
    gate: Arc<Gate>,
    disks: Arc<Disks>,
    damage: Damage,
    tie_breaker: Arc<PreVoteTieBreaker>,
    pub(super) transfers: IncomingSnapshots,
}

impl Rpc {
    pub(super) fn new(
        raft: Raft,
        gate: Arc<Gate>,
        disks: Arc<Disks>,
        tie_breaker: Arc<PreVoteTieBreaker>,
        snapshots: Snapshots,
        damage: Damage,
    ) -> Self {
        Self {
            raft,
            gate,
            disks,
            damage,
            tie_breaker,
            transfers: IncomingSnapshots::new(snapshots),
        }
    }

    /// Handles one request other than an append.
    pub(super) async fn call(
        &self,
        from: u64,
        kind: RequestKind,
        payload: &[u8],
    ) -> io::Result<Vec<u8>> {
        match kind {
            RequestKind::Vote => {
                self.gate.check_may_vote()?;
                answer(self.raft.vote(codec::decode(payload)?).await)
            }
            RequestKind::PreVote => {
                self.gate.check_may_vote()?;
                let voted = self.raft.pre_vote(codec::decode(payload)?).await;
                answer(voted.inspect(|voted| self.tie_breaker.answered(from, voted)))
            }
            RequestKind::TransferLeader => {
                self.gate.check_may_vote()?;
                answer(self.raft.handle_transfer_leader(codec::decode(payload)?).await)
            }
            RequestKind::SnapshotBegin => self.begin(from, codec::decode(payload)?).await,
            RequestKind::SnapshotChunk => {
                self.transfers.write(from, codec::decode(payload)?).await.map(|()| Vec::new())
            }
            RequestKind::SnapshotEnd => self.end(from, codec::decode(payload)?).await,
            other => Err(io::Error::other(format!("unexpected request kind {other:?} for Raft"))),
        }
    }

    /// Handles the appends of one connection, in order.
    pub(super) async fn appends(
        &self,
        requests: mpsc::Receiver<OrderedRequest>,
        replies: mpsc::Sender<Reply>,
    ) {
        // `buffered` polls new futures in order. So openraft gets the requests in the connection's order, but a request
        // does not wait until the previous one is synced.
        let requests = futures_util::stream::unfold(requests, |mut requests| async move {
            requests.recv().await.map(|ordered: OrderedRequest| (ordered, requests))
        });
        let answered = requests
            .map(|ordered| async move {
                let reply = self.append(&ordered.payload).await;
                ordered.reply(reply)
            })
            .buffered(APPENDS_IN_FLIGHT_MAX);
        let mut answered = std::pin::pin!(answered);
        while let Some(reply) = answered.next().await {
            if replies.send(reply).await.is_err() {
                return;
            }
        }
    }

    async fn append(&self, payload: &[u8]) -> io::Result<Vec<u8>> {
        let request: AppendEntriesRequest<TypeConfig> = codec::decode(payload)?;
        self.gate.check_may_follow(request.vote.leader_id.term)?;
        self.check_history()?;
        if !request.entries.is_empty() {
            self.check_disk()?;
        }
        answer(self.raft.append_entries(request).await)
    }

    /// Fails if this node has diverged: entries or a snapshot would overwrite a history that only it has.
    fn check_history(&self) -> io::Result<()> {
        match self.damage.finding() {
            Some(finding @ Finding::Diverged(_)) => Err(io::Error::other(finding.describe())),
            _ => Ok(()),
        }
    }

    /// Returns `StorageFull` if the disk is full.
    fn check_disk(&self) -> io::Result<()> {
        match self.disks.own() {
            Disk::Ample | Disk::Filling | Disk::Low => Ok(()),
            Disk::Full => Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is full")),
        }
    }

    async fn begin(&self, from: u64, begin: Begin) -> io::Result<Vec<u8>> {
        self.gate.check_may_follow(begin.vote.leader_id.term)?;
        self.check_disk()?;
        tracing::info!(from, files = begin.manifest.files.len(), "receiving a snapshot");
        self.transfers.begin(from, begin.manifest).await?;
        Ok(Vec::new())
    }

    async fn end(&self, from: u64, end: End) -> io::Result<Vec<u8>> {
        self.gate.check_may_follow(end.vote.leader_id.term)?;
        // Before, because the next start installs a stored snapshot, and after, because storing takes time.
        self.check_history()?;
        let handle = self.transfers.finish(from).await?;
        self.check_history()?;
        let meta = codec::decode(handle.meta())?;
        answer(self.raft.install_full_snapshot(end.vote, Snapshot { meta, snapshot: handle }).await)
    }
}

fn answer<T: Serialize, E: std::error::Error>(result: Result<T, E>) -> io::Result<Vec<u8>> {
    match result {
        Ok(value) => Ok(codec::encode(&value)),
        Err(error) => Err(io::Error::other(error.to_string())),
    }
}
