//! openraft's calls to other nodes, over [`tallykeep_peer::Link`]s.
//!
//! Entries and snapshots use dedicated connections, so that they delay no other requests. Heartbeats and votes use the
//! link that is always connected (`membership/peers.rs`), because a new connection takes three round trips, which is
//! too long for an election.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use tallykeep_peer::bounds::{APPENDS_IN_FLIGHT_MAX, PEER_LINE_INTERVAL};
use tallykeep_peer::{Call, Link, Message};
use tallykeep_primitives::bounds::REQUEST_TIMEOUT;
use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_runtime::log_throttle::LogThrottle;

use super::apply::Progress;
use super::catch_up::{CatchUps, CopyPosition};
use super::log::SyncTracker;
use super::snapshot::{EndSnapshot, Handle};
use crate::bounds::COMMIT_UPDATE_DELAY;
use crate::calls::{APPEND, PRE_VOTE, SNAPSHOT_END, TRANSFER_LEADER, VOTE};
use crate::consensus::snapshot;
use crate::membership::peers::Peers;
use crate::supervisor::Verdict;
use crate::types::{MemberRecord, NodeAddress, Snapshot, TypeConfig, Vote};
use crate::wire;

/// A connection is closed if a reply is pending and the peer has been silent for this long. Snapshot connections have
/// longer timeouts.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// openraft's network factory, which creates this node's clients for its peers.
#[derive(Clone)]
pub struct Network {
    peers: Arc<Peers>,
    verdict: watch::Receiver<Verdict>,
    discarded: watch::Receiver<u64>,
    catch_ups: Arc<Mutex<CatchUps>>,
    tie_breaker: Arc<PreVoteTieBreaker>,
    progress: watch::Receiver<Progress>,
    corruption: CorruptionMonitor,
    snapshot_failures: Arc<LogThrottle>,
    synced: Arc<SyncTracker>,
}

impl Network {
    #[expect(clippy::too_many_arguments, reason = "each is another part of the node")]
    pub(crate) fn new(
        peers: Arc<Peers>,
        verdict: watch::Receiver<Verdict>,
        discarded: watch::Receiver<u64>,
        catch_ups: Arc<Mutex<CatchUps>>,
        tie_breaker: Arc<PreVoteTieBreaker>,
        progress: watch::Receiver<Progress>,
        corruption: CorruptionMonitor,
        synced: Arc<SyncTracker>,
    ) -> Self {
        let snapshot_failures = LogThrottle::new(1, PEER_LINE_INTERVAL).into();
        Self {
            peers,
            verdict,
            discarded,
            catch_ups,
            tie_breaker,
            progress,
            corruption,
            snapshot_failures,
            synced,
        }
    }

    /// Checks that the entries that peer `id` has applied do not diverge from this node's. Raft requests are sent only
    /// to peers that pass this check.
    async fn check_same_history(&self, id: u64, link: &Link) -> io::Result<()> {
        timeout(REPLY_TIMEOUT, self.peers.history.check_not_diverged(id, link)).await?
    }

    /// Waits until the log no longer contains, or must give up, the entry after `index`. A follower that has only the
    /// entries up to `index` then needs a newer snapshot.
    async fn wait_until_discarded(&self, index: u64) -> io::Error {
        // If the channel is closed, the node is stopping.
        let _ = self.discarded.clone().wait_for(|discarded| *discarded > index).await;
        io::Error::other("the follower is too far behind, and needs a newer snapshot")
    }

    fn create_client(
        &self,
        target: u64,
        node: &MemberRecord,
        reply_timeout: Duration,
    ) -> PeerClient {
        let address = node.address.clone();
        let link = self.peers.new_link(target, &address, reply_timeout);
        PeerClient { link, id: target, address, is_for_heartbeats: false, network: self.clone() }
    }
}

/// Breaks the tie between two nodes that request pre-votes at the same time: the node with the greater id abandons its
/// round.
///
/// Otherwise both would campaign, and neither would be elected. Random timeouts make that rare only if they are much
/// longer than a round trip.
pub(crate) struct PreVoteTieBreaker {
    id: u64,
    /// Number of pre-votes that this node has granted to nodes with smaller ids.
    granted: AtomicU64,
}

impl PreVoteTieBreaker {
    /// Creates the tie breaker of node `id`.
    pub(crate) fn new(id: u64) -> Self {
        Self { id, granted: AtomicU64::new(0) }
    }

    /// Records this node's reply to a pre-vote request from node `from`.
    pub(crate) fn record_reply(&self, from: u64, reply: &wire::VoteReply) {
        self.granted.fetch_add(u64::from(reply.is_granted && from < self.id), Ordering::Relaxed);
    }

    fn granted_count(&self) -> u64 {
        self.granted.load(Ordering::Relaxed)
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &MemberRecord) -> PeerClient {
        self.create_client(target, node, REPLY_TIMEOUT)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &MemberRecord) -> PeerClient {
        PeerClient { is_for_heartbeats: true, ..self.create_client(target, node, REPLY_TIMEOUT) }
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &MemberRecord) -> PeerClient {
        self.create_client(target, node, snapshot::CHUNK_TIMEOUT)
    }
}

/// openraft's client for one peer.
pub struct PeerClient {
    /// A dedicated link, which connects on first use.
    link: Link,
    id: u64,
    address: NodeAddress,
    is_for_heartbeats: bool,
    network: Network,
}

type RpcError = RPCError<TypeConfig>;
type AppendReply = Result<AppendResult<TypeConfig>, RpcError>;

fn unreachable_error(error: io::Error) -> RpcError {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl PeerClient {
    /// Returns the link that is always connected. Falls back to the dedicated link for a member that was just added or
    /// removed.
    fn shared_link(&self) -> Link {
        self.network.peers.link(self.id).unwrap_or_else(|| self.link.clone())
    }

    /// Sends a request of an election. It may take longer than the election timeout, because the peer has to sync its vote.
    /// openraft ignores a reply that arrives after its election has ended.
    async fn call_peer<Q: Message, R: Message>(
        &self,
        call: Call<Q, R>,
        request: &Q,
    ) -> Result<R, RpcError> {
        let link = self.shared_link();
        let reply = async {
            self.network.check_same_history(self.id, &link).await?;
            io::Result::Ok(link.call(call, request).await?)
        };
        let reply =
            timeout(REQUEST_TIMEOUT, reply).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        reply.map_err(unreachable_error)
    }
}

impl NetBackoff<TypeConfig> for PeerClient {
    fn backoff(&self) -> Option<Backoff> {
        // openraft then uses the backoff in its configuration.
        None
    }
}

impl NetStreamAppend<TypeConfig> for PeerClient {
    /// Pipelines appends: each request is sent as soon as openraft has it. Replies arrive in order, and openraft
    /// ignores those that follow a failure.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendReply>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let is_for_heartbeats = self.is_for_heartbeats;
        let shared_link = self.shared_link();
        let link = if is_for_heartbeats { shared_link.clone() } else { self.link.clone() };
        let id = self.id;
        let network = &self.network;
        let replies = coalesce_commit_updates(input)
            // Compared per request, because the link may reconnect to another process during a stream. On the
            // dedicated link, the comparison would wait behind the entries in flight.
            .then(move |request| {
                let link = shared_link.clone();
                async move { (request, network.check_same_history(id, &link).await) }
            })
            .map(move |(request, compared)| {
                let request = wire::AppendRequest::from(request);
                let is_silent = network.verdict.borrow().silent_term == Some(request.vote.term);
                // Called outside of the future, so that requests are sent in order.
                let call = (compared.is_ok() && !is_silent).then(|| link.call(APPEND, &request));
                let previous = request.previous.map_or(0, |id| id.index);
                async move {
                    let call = call.ok_or(io::ErrorKind::NotConnected)?;
                    if is_for_heartbeats {
                        // The replies to other requests keep the shared link from timing out.
                        return Ok(timeout(REPLY_TIMEOUT, call).await??);
                    }
                    // openraft purges no entry that a stream still needs, however slow that stream is.
                    tokio::select! {
                        biased;
                        reply = call => Ok(reply?),
                        error = network.wait_until_discarded(previous) => Err(error),
                    }
                }
            })
            .buffered(APPENDS_IN_FLIGHT_MAX)
            .map(|reply| reply.map(Into::into).map_err(unreachable_error));
        Box::pin(async move { Ok(replies.boxed()) })
    }
}

/// Delays a request that only carries a new commit index, for up to [`COMMIT_UPDATE_DELAY`], and drops it if a request
/// with entries follows. Under load, each entry would otherwise cost two requests per follower. Reads are not delayed,
/// because the heartbeats that they trigger also carry the commit index.
fn coalesce_commit_updates(
    input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> {
    stream::unfold(input.fuse(), async |mut input| {
        let mut next = input.next().await?;
        let deadline = Instant::now() + COMMIT_UPDATE_DELAY;
        while next.entries.is_empty() {
            match timeout_at(deadline, input.next()).await {
                // A later request of a stream has at least the commit index of an earlier one.
                Ok(Some(later)) => next = later,
                // The deadline has passed, or this is the stream's last request, such as a probe of the follower's log.
                Ok(None) | Err(_) => break,
            }
        }
        Some((next, input))
    })
}

impl NetVote<TypeConfig> for PeerClient {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.call_peer(VOTE, &request.into()).await.map(Into::into)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.network.synced.check_election_is_over().map_err(unreachable_error)?;
        let tie_breaker = self.network.tie_breaker.granted_count();
        let reply = self.call_peer(PRE_VOTE, &request.into()).await?;
        if reply.is_granted && self.network.tie_breaker.granted_count() != tie_breaker {
            return Err(unreachable_error(io::Error::other("yielding to another candidate")));
        }
        Ok(reply.into())
    }
}

impl NetSnapshot<TypeConfig> for PeerClient {
    type SnapshotData = Handle;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let corruption = &self.network.corruption;
        let mut progress = self.network.progress.clone();
        let included = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let send = async {
            // A snapshot would replace entries that only this peer has.
            self.network.check_same_history(self.id, &self.link).await?;
            let vote = vote.into();
            let handle = &snapshot.snapshot;
            let mut copied = CopyPosition { snapshot_index: included, stored_bytes: 0 };
            let on_chunk = |bytes| {
                copied.stored_bytes += bytes;
                self.network.catch_ups.lock().record_chunk(self.id, copied, Instant::now());
            };
            snapshot::send(&self.link, vote, handle, &mut progress, corruption, on_chunk).await
        };
        let send_and_install = async {
            tokio::select! {
                biased;
                sent = send => sent?,
                error = self.network.wait_until_discarded(included) => return Err(error),
            }
            // The peer is silent while it installs the snapshot, so this request needs a link with a longer timeout.
            let link =
                self.network.peers.new_link(self.id, &self.address, snapshot::INSTALL_TIMEOUT);
            Ok(link.call(SNAPSHOT_END, &EndSnapshot { vote: vote.into() }).await?)
        };
        let reply = tokio::select! {
            biased;
            closed = cancel => return Err(StreamingError::Closed(closed)),
            finding = corruption.wait_for_fault() => Err(io::Error::other(finding.describe())),
            installed = send_and_install => installed,
        };
        reply.map(|vote| SnapshotResponse::new(vote.into())).map_err(|error| {
            if let Some(left_out) = self.network.snapshot_failures.try_acquire() {
                tracing::warn!(peer = self.id, %error, left_out, "cannot send a snapshot to a follower");
            }
            StreamingError::Unreachable(Unreachable::new(&error))
        })
    }
}

impl NetTransferLeader<TypeConfig> for PeerClient {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        // openraft only logs the result, so a rejection needs no type of its own.
        self.call_peer(TRANSFER_LEADER, &request.into()).await.map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;
    use crate::types::{Entry, LogId};

    fn log_id(index: u64) -> LogId {
        LogId::new_term_index(1, index)
    }

    fn request(previous: u64, entries: &[u64], commit: u64) -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(previous)),
            entries: entries
                .iter()
                .map(|index| Entry {
                    log_id: log_id(*index),
                    payload: openraft::EntryPayload::Blank,
                })
                .collect(),
            leader_commit: Some(log_id(commit)),
        }
    }

    #[tokio::test]
    async fn a_commit_index_update_is_piggybacked_on_the_next_append_if_entries_are_queued() {
        let (requests, input) = tokio::sync::mpsc::unbounded_channel();
        let input = stream::unfold(input, async |mut input| Some((input.recv().await?, input)));
        let mut coalesced = pin!(coalesce_commit_updates(Box::pin(input)));
        let mut next = async || coalesced.next().await.map(|sent| sent.to_string());
        let some = |request: AppendEntriesRequest<TypeConfig>| Some(request.to_string());
        requests.send(request(5, &[], 4)).unwrap();
        requests.send(request(5, &[], 5)).unwrap();
        requests.send(request(5, &[6], 5)).unwrap();
        assert_eq!(next().await, some(request(5, &[6], 5)));
        // No entries follow, so the commit update is sent alone.
        requests.send(request(6, &[], 6)).unwrap();
        assert_eq!(next().await, some(request(6, &[], 6)));
        requests.send(request(6, &[], 7)).unwrap();
        drop(requests);
        assert_eq!(next().await, some(request(6, &[], 7)));
        assert_eq!(next().await, None);
    }
}
