//! The type configuration for openraft, and aliases for its generic types.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use tallykeep_machine::GroupOutcome;

openraft::declare_raft_types!(
    /// The type configuration for openraft. As in standard Raft, each term has at most one leader.
    pub TypeConfig:
        D = EncodedBatch,
        R = Applied,
        NodeId = u64,
        Node = MemberRecord,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
);

/// A [`tallykeep_machine::Batch`] as the leader encoded it. It stays encoded until it is applied.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("batch of {} bytes", _0.len())]
pub struct EncodedBatch(pub Bytes);

/// The result of applying an entry: an outcome per group of its batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied(pub Vec<GroupOutcome>);

/// The addresses on which a node listens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{peer}")]
pub struct NodeAddress {
    /// The address for clients, as `host:port`.
    pub http: String,
    /// The address for peers, as `host:port`.
    pub peer: String,
}

/// What a membership in the log records about one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, derive_more::Display)]
#[display("{address}")]
pub struct MemberRecord {
    /// The addresses on which the node listens.
    pub address: NodeAddress,
    /// Whether the node is a standby: a learner that is never promoted.
    pub is_standby: bool,
}

impl From<NodeAddress> for MemberRecord {
    fn from(address: NodeAddress) -> Self {
        Self { address, is_standby: false }
    }
}

pub(super) type Raft = openraft::Raft<TypeConfig, super::consensus::apply::StateMachine>;
pub(super) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(super) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(super) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(super) type Membership = openraft::Membership<u64, MemberRecord>;
pub(super) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(super) type Snapshot =
    openraft::type_config::alias::SnapshotOf<TypeConfig, super::consensus::snapshot::Handle>;

/// Returns the membership in which all `nodes` vote.
pub(super) fn membership_of_voters(nodes: BTreeMap<u64, NodeAddress>) -> Membership {
    let voters = vec![nodes.keys().copied().collect()];
    let nodes: BTreeMap<u64, MemberRecord> =
        nodes.into_iter().map(|(id, address)| (id, address.into())).collect();
    Membership::new(voters, nodes).expect("every voter has an address")
}
