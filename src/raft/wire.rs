//! Raft's messages and stored values, as nodes send them to each other and write them to disk.
//!
//! These types mirror openraft's, whose layout may change with any release. openraft is built without its `serde`
//! feature, so none of its types can be encoded by mistake. The conversions name every field and variant, so that an
//! addition to openraft fails to compile until someone decides how to encode it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::{EntryPayload, raft};
use serde::{Deserialize, Serialize};

use crate::types::{self, EncodedBatch, MemberRecord, NodeAddress, TypeConfig};

/// The id of a log entry.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LogId {
    /// The term of the leader that appended the entry.
    pub term: u64,
    /// The entry's position in the log.
    pub index: u64,
}

impl From<types::LogId> for LogId {
    fn from(id: types::LogId) -> Self {
        Self { term: id.leader_id.term, index: id.index }
    }
}

impl From<LogId> for types::LogId {
    fn from(id: LogId) -> Self {
        Self::new_term_index(id.term, id.index)
    }
}

/// A node's term, and its vote in that term.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Vote {
    /// The term.
    pub term: u64,
    /// The id of the node that has received the vote.
    pub candidate: u64,
    /// Whether the candidate is known to have won the election.
    pub is_elected: bool,
}

impl From<types::Vote> for Vote {
    fn from(types::Vote { leader_id, committed }: types::Vote) -> Self {
        Self { term: leader_id.term, candidate: leader_id.voted_for, is_elected: committed }
    }
}

impl From<Vote> for types::Vote {
    fn from(Vote { term, candidate, is_elected }: Vote) -> Self {
        Self { committed: is_elected, ..Self::new(term, candidate) }
    }
}

/// The nodes of a cluster, by id.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Membership {
    /// The set of voters. During a joint change, the old and the new set.
    pub voters: Vec<BTreeMap<u64, NodeAddress>>,
    /// The nodes that do not vote.
    pub learners: BTreeMap<u64, NodeAddress>,
    /// The ids of the `learners` that are standbys.
    pub standbys: BTreeSet<u64>,
}

impl From<&types::Membership> for Membership {
    fn from(membership: &types::Membership) -> Self {
        let with_address = |id| Some((id, membership.get_node(&id)?.address.clone()));
        let standbys = membership.nodes().filter(|(_, node)| node.is_standby);
        let sets = membership.get_joint_config().iter();
        Self {
            voters: sets
                .map(|set| set.iter().copied().filter_map(with_address).collect())
                .collect(),
            learners: membership.non_write_voter_ids().filter_map(with_address).collect(),
            standbys: standbys.map(|(id, _)| *id).collect(),
        }
    }
}

impl From<Membership> for types::Membership {
    fn from(Membership { voters, learners, standbys }: Membership) -> Self {
        let sets = voters.iter().map(|set| set.keys().copied().collect()).collect();
        let record =
            |(id, address)| (id, MemberRecord { address, is_standby: standbys.contains(&id) });
        let nodes: BTreeMap<_, _> =
            voters.into_iter().flatten().chain(learners).map(record).collect();
        Self::new(sets, nodes).expect("every voter has an address")
    }
}

/// The membership that a state machine has applied.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredMembership {
    /// The entry that contains the membership. `None` before the first entry is applied.
    pub id: Option<LogId>,
    /// The nodes.
    pub membership: Membership,
}

impl From<types::StoredMembership> for StoredMembership {
    fn from(stored: types::StoredMembership) -> Self {
        Self { id: stored.log_id().map(Into::into), membership: stored.membership().into() }
    }
}

impl From<StoredMembership> for types::StoredMembership {
    fn from(StoredMembership { id, membership }: StoredMembership) -> Self {
        Self::new(id.map(Into::into), membership.into())
    }
}

/// The position of a snapshot in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot includes.
    pub last: Option<LogId>,
    /// The membership at that entry.
    pub membership: Option<StoredMembership>,
}

impl From<SnapshotMeta> for types::SnapshotMeta {
    fn from(SnapshotMeta { last, membership }: SnapshotMeta) -> Self {
        let last_membership = membership.map(Into::into).unwrap_or_default();
        Self { last_log_id: last.map(Into::into), last_membership }
    }
}

/// An entry of the Raft log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The entry's id.
    pub id: LogId,
    /// The entry's contents.
    pub payload: Payload,
}

/// The contents of an [`Entry`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Payload {
    /// The entry with which a leader begins its term.
    Blank,
    /// An encoded [`tallykeep_machine::Batch`], which has its own version.
    Batch(Bytes),
    /// A new membership.
    Membership(Membership),
}

impl From<&types::Entry> for Entry {
    fn from(types::Entry { log_id, payload }: &types::Entry) -> Self {
        let payload = match payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(batch) => Payload::Batch(batch.bytes.clone()),
            EntryPayload::Membership(membership) => Payload::Membership(membership.into()),
        };
        Self { id: (*log_id).into(), payload }
    }
}

impl From<Entry> for types::Entry {
    fn from(Entry { id, payload }: Entry) -> Self {
        let payload = match payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Batch(batch) => EntryPayload::Normal(EncodedBatch::new(batch, None)),
            Payload::Membership(membership) => EntryPayload::Membership(membership.into()),
        };
        Self { log_id: id.into(), payload }
    }
}

/// Raft's AppendEntries request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AppendRequest {
    /// The leader's vote.
    pub vote: Vote,
    /// The entry that precedes `entries`. `None` at the start of the log.
    pub previous: Option<LogId>,
    /// The entries to append. A heartbeat has none.
    pub entries: Vec<Entry>,
    /// The last entry that the leader knows to be committed.
    pub committed: Option<LogId>,
}

impl From<raft::AppendEntriesRequest<TypeConfig>> for AppendRequest {
    fn from(request: raft::AppendEntriesRequest<TypeConfig>) -> Self {
        let raft::AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = request;
        Self {
            vote: vote.into(),
            previous: prev_log_id.map(Into::into),
            entries: entries.iter().map(Into::into).collect(),
            committed: leader_commit.map(Into::into),
        }
    }
}

impl From<AppendRequest> for raft::AppendEntriesRequest<TypeConfig> {
    fn from(AppendRequest { vote, previous, entries, committed }: AppendRequest) -> Self {
        Self {
            vote: vote.into(),
            prev_log_id: previous.map(Into::into),
            entries: entries.into_iter().map(Into::into).collect(),
            leader_commit: committed.map(Into::into),
        }
    }
}

/// The reply to an [`AppendRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum AppendReply {
    /// The follower's log matches the leader's up to this entry, and is synced to disk.
    Accepted(Option<LogId>),
    /// The follower's log does not contain the request's previous entry.
    Conflict {
        /// The request's previous entry.
        previous: LogId,
        /// Some ids from the follower's log, in order and ending with its last entry. They shorten the leader's search
        /// for the last common entry.
        hint: Option<Vec<LogId>>,
    },
    /// The follower has this vote, which is greater than the leader's.
    HigherVote(Vote),
}

impl From<raft::AppendResult<TypeConfig>> for AppendReply {
    fn from(result: raft::AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(last) => Self::Accepted(last.map(Into::into)),
            Err(raft::AppendError::Conflict { log_id, hint }) => Self::Conflict {
                previous: log_id.into(),
                hint: hint.map(|hint| hint.log_ids.into_iter().map(Into::into).collect()),
            },
            Err(raft::AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl From<AppendReply> for raft::AppendResult<TypeConfig> {
    fn from(reply: AppendReply) -> Self {
        match reply {
            AppendReply::Accepted(last) => Ok(last.map(Into::into)),
            AppendReply::Conflict { previous, hint } => {
                let ids = hint.map(|ids| ids.into_iter().map(Into::into).collect());
                let hint = ids.map(raft::ConflictHint::new);
                Err(raft::AppendError::Conflict { log_id: previous.into(), hint })
            }
            AppendReply::HigherVote(vote) => Err(raft::AppendError::HigherVote(vote.into())),
        }
    }
}

/// A request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The requested vote.
    pub vote: Vote,
    /// The last entry in the candidate's log.
    pub last: Option<LogId>,
    /// The vote of the leader that the candidate succeeds, after a transfer or that leader's exit. Followers of that
    /// leader do not wait for its lease to expire.
    pub predecessor: Option<Vote>,
}

impl From<raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(request: raft::VoteRequest<TypeConfig>) -> Self {
        let raft::VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        let predecessor = leadership_transfer_from.map(Into::into);
        Self { vote: vote.into(), last: last_log_id.map(Into::into), predecessor }
    }
}

impl From<VoteRequest> for raft::VoteRequest<TypeConfig> {
    fn from(VoteRequest { vote, last, predecessor }: VoteRequest) -> Self {
        let leadership_transfer_from = predecessor.map(Into::into);
        Self { vote: vote.into(), last_log_id: last.map(Into::into), leadership_transfer_from }
    }
}

/// The reply to a [`VoteRequest`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct VoteReply {
    /// The voter's vote after it has handled the request.
    pub vote: Vote,
    /// The last entry in the voter's log.
    pub last: Option<LogId>,
    /// Whether the voter grants the request.
    pub is_granted: bool,
}

impl From<raft::VoteResponse<TypeConfig>> for VoteReply {
    fn from(response: raft::VoteResponse<TypeConfig>) -> Self {
        let raft::VoteResponse { vote, vote_granted, last_log_id } = response;
        Self { vote: vote.into(), last: last_log_id.map(Into::into), is_granted: vote_granted }
    }
}

impl From<VoteReply> for raft::VoteResponse<TypeConfig> {
    fn from(VoteReply { vote, last, is_granted }: VoteReply) -> Self {
        Self { vote: vote.into(), vote_granted: is_granted, last_log_id: last.map(Into::into) }
    }
}

/// A leader's announcement that it transfers its leadership.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct TransferRequest {
    /// The leader's vote.
    pub vote: Vote,
    /// The id of the node that is to start an election.
    pub successor: u64,
    /// The leader's last entry, which the successor must have first.
    pub last: Option<LogId>,
}

impl From<raft::TransferLeaderRequest<TypeConfig>> for TransferRequest {
    fn from(request: raft::TransferLeaderRequest<TypeConfig>) -> Self {
        let last = request.last_log_id().copied().map(Into::into);
        Self { vote: (*request.from_leader()).into(), successor: *request.to_node_id(), last }
    }
}

impl From<TransferRequest> for raft::TransferLeaderRequest<TypeConfig> {
    fn from(TransferRequest { vote, successor, last }: TransferRequest) -> Self {
        Self::new(vote.into(), successor, last.map(Into::into))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> types::LogId {
        types::LogId::new_term_index(term, index)
    }

    #[test]
    fn an_append_request_with_a_joint_membership_and_a_standby_round_trips_through_the_wire_format()
    {
        let address = |id| NodeAddress { http: format!("a:{id}"), peer: format!("b:{id}") };
        let record = |id| MemberRecord { address: address(id), is_standby: id == 6 };
        let nodes: BTreeMap<_, _> = (1..=6).map(|id| (id, record(id))).collect();
        let voters = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 4])];
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(EncodedBatch::new(Bytes::from_static(b"batch"), None)),
            EntryPayload::Membership(types::Membership::new(voters, nodes).unwrap()),
        ];
        let entry = |(index, payload)| types::Entry { log_id: id(3, index), payload };
        let sent = raft::AppendEntriesRequest::<TypeConfig> {
            vote: types::Vote::new_committed(3, 1),
            prev_log_id: Some(id(2, 6)),
            entries: (7..).zip(payloads).map(entry).collect(),
            leader_commit: Some(id(2, 5)),
        };
        let received = raft::AppendEntriesRequest::from(AppendRequest::from(sent.clone()));
        assert_eq!(received.entries, sent.entries);
        assert_eq!(received.to_string(), sent.to_string());
    }

    #[test]
    fn append_replies_and_election_messages_round_trip_through_the_wire_format() {
        let vote = types::Vote::new(4, 2);
        let leader = types::Vote::new_committed(3, 1);
        let hint = Some(raft::ConflictHint::new(vec![id(1, 2), id(2, 4)]));
        for result in [
            Ok(Some(id(3, 9))),
            Err(raft::AppendError::Conflict { log_id: id(3, 8), hint }),
            Err(raft::AppendError::HigherVote(vote)),
        ] {
            assert_eq!(raft::AppendResult::from(AppendReply::from(result.clone())), result);
        }
        let last_log_id = Some(id(3, 9));
        let request =
            raft::VoteRequest { vote, last_log_id, leadership_transfer_from: Some(leader) };
        assert_eq!(raft::VoteRequest::from(VoteRequest::from(request.clone())), request);
        let response = raft::VoteResponse { vote, vote_granted: true, last_log_id };
        assert_eq!(raft::VoteResponse::from(VoteReply::from(response.clone())), response);
        let transfer = raft::TransferLeaderRequest::new(leader, 2, last_log_id);
        let received = raft::TransferLeaderRequest::from(TransferRequest::from(transfer.clone()));
        assert_eq!(received, transfer);
    }
}
