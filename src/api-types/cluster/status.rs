//! Request and response bodies of `/admin/cluster`, `/admin/members` and `/admin/hash`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::Finding;

/// The status of the cluster, as seen by the responding node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"id": 1, "leader": 1, "term": 3, "version": 1, "removed": false,
    "membership": {"term": 1, "index": 1, "committed": true},
    "nodes": [{"id": 1, "voter": true, "standby": false, "http": "10.0.0.1:7001", "peer": "10.0.0.1:7101", "role": "leader",
        "lastLog": 42, "applied": 42, "ready": true, "disk": "ample", "diskHangs": false, "reaches": [],
        "release": "0.7.0", "versionMax": 1, "starts": 3, "committed": 42, "lagMs": null, "tookOver": false}],
    "stateHash": {"applied": 42, "hash": "9f86d081884c7d65"}, "release": "0.7.0", "certificates": [],
    "findings": []}))]
pub struct Cluster {
    /// The cluster's Raft status: leader, term and members.
    #[serde(flatten)]
    pub status: ClusterStatus,
    /// The version of tallykeep that the responding node runs.
    pub release: String,
    /// The responding node's own certificates; empty without TLS.
    pub certificates: Vec<Certificate>,
    /// The conditions that need an operator's attention, problems first. Other nodes may report more findings: for
    /// example, only the leader reports on the archive.
    pub findings: Vec<Finding>,
    /// The responding node's scheduled backups. Missing if its configuration has no `[backups]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<Backups>,
}

/// The scheduled backups of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Backups {
    /// The directory or bucket that stores the backups.
    pub url: String,
    /// Whether `url` is a bucket or a network file system, so that the backups survive the loss of the node's machine.
    #[serde(default)]
    pub remote: bool,
    /// The creation time of the newest verified backup that any node of this cluster has stored at `url`, in ms since
    /// the Unix epoch on the cluster's clock. Null if the node has found no backup: the first one can take some
    /// minutes.
    pub newest_time: Option<u64>,
    /// The time between two backups, in ms. A backup is overdue after twice this time.
    pub interval_ms: u64,
    /// Why the last attempt failed. Null if it succeeded, or if another node has created the backup since.
    pub error: Option<String>,
    /// Whether there are fewer backups than configured, because the node has deleted the oldest to free disk space.
    #[serde(default)]
    pub deleted_for_space: bool,
    /// The kept backups that this node has found broken or unreadable, oldest first, each as `NAME: REASON`.
    #[serde(default)]
    pub broken: Vec<String>,
}

/// The Raft state of the cluster, as seen by the responding node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    /// The id of the responding node.
    pub id: u64,
    /// The leader's id; null if the node knows no leader.
    pub leader: Option<u64>,
    /// The node's Raft term.
    pub term: u64,
    /// The newest command format version that the Raft log may contain.
    pub version: u8,
    /// Whether the responding node was removed from the cluster. If so, `nodes` may be out of date.
    pub removed: bool,
    /// The position in the Raft log of the membership that `nodes` lists.
    pub membership: Membership,
    /// All nodes, ordered by id.
    pub nodes: Vec<Node>,
    /// How far the node has applied the log, and a hash of all changes so far. At the same index, the hash is equal on
    /// all nodes.
    pub state_hash: StateHash,
}

/// The log position of a member list. A list with a higher term is newer. Within a term, the list with the higher index
/// is newer.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Membership {
    /// The term of the list's log entry; 0 if the list still comes from the configuration.
    pub term: u64,
    /// The index of the list's log entry; 0 if the list still comes from the configuration.
    pub index: u64,
    /// Whether the list is committed: a majority of the nodes has stored it. Until then the change may still be undone.
    pub committed: bool,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// The node's id.
    pub id: u64,
    /// Whether the node has a vote.
    pub voter: bool,
    /// Whether the node is a standby, which replicates everything and never votes.
    #[serde(default)]
    pub standby: bool,
    /// The address for clients: `host:port`.
    pub http: String,
    /// The address for other nodes: `host:port`.
    pub peer: String,
}

/// The status of one node. Values that the node did not report are null.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Node {
    /// The node's id, addresses and voting status.
    #[serde(flatten)]
    pub member: Member,
    /// The node's role in Raft.
    pub role: Role,
    /// The index of the last entry in the node's log.
    pub last_log: Option<u64>,
    /// The index of the last log entry that the node has applied.
    pub applied: Option<u64>,
    /// Whether the node can serve clients.
    pub ready: bool,
    /// How much free space the node's disk has.
    pub disk: Option<Disk>,
    /// How much more free disk space the node needs for the leader's snapshot. Missing unless it refuses that snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_missing_bytes: Option<u64>,
    /// Whether an fsync of the node's Raft log has been blocked for several seconds.
    pub disk_hangs: Option<bool>,
    /// How long each of the node's last three writes has at least waited for its fsync, in ms.
    pub sync_wait_ms: Option<u64>,
    /// The ids of the other nodes that respond to this node, and that could vote for it.
    pub reaches: Option<Vec<u64>>,
    /// The version of tallykeep that the node runs.
    pub release: Option<String>,
    /// The newest command format version that the node supports.
    pub version_max: Option<u8>,
    /// The number of times the node has started, as known to the responding node.
    pub starts: Option<u64>,
    /// The index up to which the node has stored all committed log entries on disk, as known to the responding node.
    pub committed: Option<u64>,
    /// For a standby, the age of the oldest write that it lacks, in ms, as measured by the leader. It is 0 if the standby
    /// lacks nothing. Null if the lag is unknown, or if the standby has no complete copy of the data yet.
    pub lag_ms: Option<u64>,
    /// Whether the node has taken over with `tallykeep recover`; null if that is unknown.
    pub took_over: Option<bool>,
}

impl Node {
    /// A disk is slow if writes wait this long for it, in ms. That is the default election timeout.
    pub const SLOW_SYNC_WAIT_MS: u64 = 250;

    /// Returns true if the node's disk noticeably delays writes and elections.
    pub fn has_slow_disk(&self) -> bool {
        self.sync_wait_ms >= Some(Self::SLOW_SYNC_WAIT_MS)
    }
}

tallykeep_primitives::named_enum! {
    /// The role of a node in Raft.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "lowercase")]
    pub enum Role {
        /// The node accepts writes and replicates the log.
        Leader = "leader",
        /// The node stores and applies the log.
        Follower = "follower",
        /// The node stands for election.
        Candidate = "candidate",
        /// The node replicates the log, but has no vote yet.
        Learner = "learner",
        /// The node replicates the log, and never votes.
        Standby = "standby",
        /// The node has no vote: it has no data yet, or has lost its data and is catching up.
        Joining = "joining",
        /// The node has not responded.
        Unreachable = "unreachable",
    }
}

tallykeep_primitives::named_enum! {
    /// The level of free space on a node's disk, relative to the configured reserve (`storage.disk_reserve_bytes`).
    #[derive(
        Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
    )]
    #[serde(rename_all = "lowercase")]
    pub enum Disk {
        /// There is enough free space.
        Ample = "ample",
        /// Less than a fifth of the disk is free, or less than four times the reserve. It is time to add or free space.
        Filling = "filling",
        /// Less than the reserve is free, which is too little for logging.
        Low = "low",
        /// Less than half of the reserve is free, which is too little for checks as well.
        Critical = "critical",
        /// Less than a quarter of the reserve is free, or too little to write the state or to receive the leader's snapshot.
        Full = "full",
    }
}

impl Disk {
    /// Returns true if the free disk space is at least `storage.disk_reserve_bytes`.
    pub fn has_enough_space(self) -> bool {
        self < Disk::Low
    }
}

/// A hash of a node's state, and the index of the last log entry in that state.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"applied": 42, "hash": "9f86d081884c7d65"}))]
pub struct StateHash {
    /// The index of the last applied log entry.
    pub applied: u64,
    /// The hash, in hexadecimal.
    pub hash: String,
}

/// A TLS certificate of the responding node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Certificate {
    /// The listener that uses the certificate: `peers` or `clients`. Beside a company's certificate, `ca` is the
    /// node's own one for clients.
    pub r#for: String,
    /// The serial number, in hexadecimal.
    pub serial: String,
    /// When the certificate or one of its intermediate certificates first expires, in ms since the Unix epoch.
    pub not_after: u64,
    /// When the CA that verifies the certificates of connecting peers or clients expires, in ms since the Unix epoch.
    /// Null if they need no certificate.
    pub ca_not_after: Option<u64>,
    /// Whether the node renews the certificate automatically. If so, `caNotAfter` refers to the issuing CA.
    pub renews: bool,
}

/// One step of a membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
#[schemars(deny_unknown_fields, example = json!({"lead": {"id": 1}}))]
pub enum Change {
    /// Adds a new node, which has no data and no vote yet.
    Add {
        /// The node's id.
        #[schemars(range(min = 1))]
        id: u64,
        /// The address for clients: `host:port`.
        http: String,
        /// The address for other nodes: `host:port`.
        peer: String,
        /// Whether the node is a standby, which is never promoted.
        #[serde(default)]
        standby: bool,
    },
    /// Gives a vote to a node that has caught up.
    Promote {
        /// The node's id.
        id: u64,
        /// The id of the voter that is removed in the same step.
        #[serde(default, with = "tallykeep_primitives::present::NotNull::<u64>")]
        instead_of: Option<u64>,
        /// Whether to promote the node even if a majority of the resulting voters is not reachable.
        #[serde(default)]
        force: bool,
    },
    /// Removes a node.
    Remove {
        /// The node's id.
        id: u64,
        /// Whether to remove the node even if a majority of the remaining voters is not reachable.
        #[serde(default)]
        force: bool,
    },
    /// Transfers leadership to another node.
    Lead {
        /// The node's id.
        id: u64,
    },
}

/// The members after a change, ordered by id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"members": [
    {"id": 1, "voter": true, "standby": false, "http": "10.0.0.1:7001", "peer": "10.0.0.1:7101"}]}))]
pub struct MembersResponse {
    /// All members.
    pub members: Vec<Member>,
}
