//! The type configuration for openraft, and aliases for its generic types.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use tallykeep_machine::{Batch, GroupOutcome};

openraft::declare_raft_types!(
    /// The type configuration for openraft. As in standard Raft, each term has at most one leader.
    pub TypeConfig:
        D = EncodedBatch,
        R = Applied,
        NodeId = u64,
        Node = MemberRecord,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
);

/// A [`Batch`] as the leader encoded it.
#[derive(Clone, Debug, derive_more::Display)]
#[display("batch of {} bytes", bytes.len())]
pub struct EncodedBatch {
    /// What is logged and replicated.
    pub bytes: Bytes,
    /// The batch, from when this node has built or decoded it until it is applied. All clones of an entry share it.
    decoded: Arc<Mutex<Option<Batch>>>,
}

impl EncodedBatch {
    /// Wraps the bytes of a batch. `decoded` is the batch from which they were encoded, if this node has it.
    pub fn new(bytes: Bytes, decoded: Option<Batch>) -> Self {
        Self { bytes, decoded: Arc::new(decoded.into()) }
    }

    /// Returns the batch, and keeps it for [`Self::take`].
    pub(crate) fn decode(&self, version_max: u8) -> io::Result<Batch> {
        let batch = self.take(version_max)?;
        *self.decoded.lock() = Some(batch.clone());
        Ok(batch)
    }

    /// Returns the batch, and frees this entry's copy. Fails like [`Batch::decode`].
    pub(crate) fn take(&self, version_max: u8) -> io::Result<Batch> {
        let Some(batch) = self.decoded.lock().take() else {
            return Batch::decode(&self.bytes, version_max);
        };
        Batch::read_version(&self.bytes, version_max)?;
        debug_assert_eq!(Batch::decode(&self.bytes, version_max)?, batch, "what other nodes apply");
        Ok(batch)
    }
}

impl PartialEq for EncodedBatch {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for EncodedBatch {}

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
