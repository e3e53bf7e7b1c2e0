//! The RPCs between the nodes of a cluster: those of Raft, and those of the protocol around Raft.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};

use tallykeep_api_types::{Change, MembersResponse};
use tallykeep_peer::Router;

use super::consensus::read::ReadIndex;
use super::consensus::snapshot::{BeginSnapshot, Chunk, EndSnapshot};
use super::membership::change::ChangeError;
use super::membership::join::RejoinPermit;
use super::membership::peers::Status;
use super::node::Node;
use super::recovery::history::{CompareReply, Position};
use super::types::NodeAddress;
use super::wire::{AppendReply, AppendRequest, TransferRequest, Vote, VoteReply, VoteRequest};

tallykeep_peer::calls! {
    /// Replicates log entries, or serves as a heartbeat.
    APPEND = 1: AppendRequest => AppendReply, ordered();
    /// Requests a vote.
    VOTE = 2: VoteRequest => VoteReply;
    /// Requests a pre-vote.
    PRE_VOTE = 3: VoteRequest => VoteReply;
    /// Asks the peer to start an election now, in order to take over leadership.
    TRANSFER_LEADER = 4: TransferRequest => ();
    /// Starts a snapshot transfer.
    SNAPSHOT_BEGIN = 5: BeginSnapshot => ();
    /// Sends one chunk of a snapshot file.
    SNAPSHOT_CHUNK = 6: Chunk => ();
    /// Completes a snapshot transfer, installs the snapshot, and returns the peer's vote.
    SNAPSHOT_END = 7: EndSnapshot => Vote;
    /// Returns the peer's status.
    STATUS = 8: StatusRequest => Json<Status>, periodic();
    /// Returns the log index that must be applied before a linearizable read. Sent to the leader.
    READ_INDEX = 9: () => ReadIndex;
    /// Checks whether the caller and the peer have applied the same log entries, with the same results.
    COMPARE = 11: Option<Position> => CompareReply;
    /// Requests permission to rejoin after a loss of data. The request is the newest command version that the caller
    /// supports.
    REJOIN = 12: u8 => Option<RejoinPermit>;
    /// Requests a membership change. Sent to the leader.
    CHANGE = 13: Change => Result<MembersResponse, ChangeError>;
    /// Returns once the peer is no longer the leader. Followers keep this call open, so that the broken connection
    /// alerts them when the leader's process exits.
    RESIGNED = 19: () => ();
    /// Returns the peer's status if it too considers the leader gone, and fails otherwise.
    LEADER_GONE = 20: () => Json<Status>;
}

/// Registers the handlers of Raft's RPCs. A received snapshot is installed only after `before_install` has succeeded.
pub fn add_routes(
    router: &mut Router,
    node: &Node,
    before_install: impl Fn() -> BoxFuture<'static, io::Result<()>> + Send + Sync + 'static,
) {
    let inner = &node.inner;
    router.register(APPEND, inner, async |inner, _, request| inner.handle_append(request).await);
    router.register(VOTE, inner, async |inner, _, request| {
        inner.gate.check_may_vote()?;
        inner.raft.vote(request.into()).await.map(Into::into).map_err(io::Error::other)
    });
    router.register(PRE_VOTE, inner, async |inner, from, request| {
        inner.gate.check_may_vote()?;
        let reply = inner.raft.pre_vote(request.into()).await.map_err(io::Error::other)?.into();
        // Checked afterwards, because the request may have waited while this node was storing a vote.
        inner.synced.check_election_is_over()?;
        inner.tie_breaker.record_reply(from, &reply);
        Ok(reply)
    });
    router.register(TRANSFER_LEADER, inner, async |inner, _, request| {
        inner.gate.check_may_vote()?;
        let accepted = inner.raft.handle_transfer_leader(request.into()).await;
        accepted.map_err(io::Error::other)?.map_err(io::Error::other)
    });
    router.register(SNAPSHOT_BEGIN, inner, async |inner, from, begin| {
        inner.begin_snapshot(from, begin).await
    });
    router.register(SNAPSHOT_CHUNK, inner, async |inner, from, chunk| {
        inner.write_snapshot_chunk(from, chunk).await
    });
    let installing = (inner.clone(), Arc::new(before_install));
    router.register(SNAPSHOT_END, &installing, async |(inner, before_install), from, end| {
        inner.end_snapshot(from, end, before_install()).await
    });
    router.register(STATUS, inner, async |inner, from, request| {
        inner.addresses.set_self_reported(from, request.caller);
        Ok(Json(Status { memory: inner.peer_record(from), ..inner.status() }))
    });
    router
        .register(READ_INDEX, node.reads(), async |reads, _, ()| reads.read_index_for_peer().await);
    router.register(COMPARE, inner, async |inner, _, position| {
        Ok(inner.history.handle_compare(position))
    });
    router.register(REJOIN, inner, async |inner, from, version_max| {
        inner.permit_rejoin(from, version_max).await
    });
    router.register(CHANGE, inner, async |inner, _, change| Ok(inner.execute_change(change).await));
    router.register(RESIGNED, inner, async |inner, _, ()| {
        inner.wait_for_step_down().await;
        Ok(())
    });
    router.register(LEADER_GONE, inner, async |inner, _, ()| {
        inner.confirm_leader_gone().await.map(Json)
    });
}

/// The request of [`STATUS`].
#[derive(Debug, Serialize, Deserialize)]
pub struct StatusRequest {
    caller: NodeAddress,
    /// Makes the request larger than an Ethernet frame. Otherwise a peer would count as reachable over a link with a wrong
    /// MTU, although most other requests do not arrive.
    padding: Vec<u8>,
}

impl StatusRequest {
    /// Creates the request of the node with the addresses `caller`.
    pub fn new(caller: NodeAddress) -> Self {
        Self { caller, padding: vec![0; 1_500] }
    }
}

/// A value that is sent as JSON, so that builds with more or fewer fields remain compatible.
#[derive(Debug)]
pub struct Json<T>(pub T);

impl<T: Serialize> Serialize for Json<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serde_json::to_string(&self.0).map_err(ser::Error::custom)?.serialize(serializer)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Json<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        serde_json::from_str(&text).map(Self).map_err(de::Error::custom)
    }
}
