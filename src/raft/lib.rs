//! Consensus. This is the only crate that uses openraft.
//!
//! What openraft requires, and what this crate adds:
//!
//! | file | required | added |
//! |---|---|---|
//! | `types.rs` | the type config | batches that stay encoded until apply |
//! | `wire.rs` | | messages and stored values whose layout does not depend on openraft |
//! | `node.rs` | | the handle: propose, read, call peers |
//! | `calls.rs` | their handlers | the calls of the protocol around Raft |
//! | `leading.rs` | | the leader's lease |
//! | `clock.rs` | | the cluster's clock |
//! | `status.rs` | | readiness, and the report for operators |
//! | `observe.rs` | | metrics |
//! | `disk.rs` | | free disk space |
//! | `erase.rs` | | erasure of redacted entries from all files |
//! | `supervisor/` | | what a node does when it is stalled, unreached, low on disk or outvoted |
//! | `consensus/log.rs` | log storage | the newest entries in memory |
//! | `consensus/apply.rs` | the state machine | progress that can be watched |
//! | `consensus/read_ahead.rs` | | loading limiter cells before their entries are applied |
//! | `consensus/snapshot.rs` | a snapshot builder | transfer of checkpoint directories as files |
//! | `consensus/transfers.rs` | | snapshots that are being received |
//! | `consensus/network.rs` | requests to peers | pipelined appends |
//! | `consensus/follow.rs` | | when a node rejects entries and snapshots |
//! | `consensus/read.rs` | | linearizable reads on every node, with a shared read index |
//! | `consensus/compact.rs` | | log compaction |
//! | `consensus/handover.rs` | | leadership transfer and shutdown |
//! | `consensus/failover.rs` | | elections as soon as a majority finds the leader gone |
//! | `membership/metadata.rs` | | which node a data directory belongs to |
//! | `membership/join/` | | joining: a new cluster, a restored one, after a restart, after a loss of data |
//! | `membership/members.rs` | | the current members |
//! | `membership/change.rs` | | membership changes |
//! | `membership/removed.rs` | | the ids of removed nodes |
//! | `membership/addresses.rs` | | where nodes listen, also after they have moved |
//! | `membership/peers.rs` | | the status of each peer |
//! | `recovery/reconcile.rs` | | log, state and snapshot after a power cut |
//! | `recovery/history.rs` | | whether two nodes have applied the same entries, with the same results |
//! | `recovery/scrub.rs` | | verification of files at rest |
//! | `recovery/corruption.rs` | | how a node recovers once its data cannot be trusted |
//! | `recovery/backup.rs`, `recovery/restore.rs` | | backups |
//! | `recovery/survivor.rs` | | disaster recovery: one survivor continues alone |
//! | `recovery/probe.rs` | | whether the other nodes have a leader, asked while this node is stopped |
//! | `recovery/salvage.rs` | | the audit entries and accounts of a data directory that may be corrupt |
//!
//! Invariants: a node does not vote before it has joined its cluster. A proposal is appended in the term in which it
//! got its timestamp, or not at all. An error in storage, or while applying an entry, stops the node.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod bounds;
pub mod calls;
mod clock;
pub mod consensus;
mod disk;
mod erase;
#[doc(hidden)]
pub mod fuzzing;
mod leading;
mod membership;
mod node;
mod observe;
mod records;
mod recovery;
mod status;
mod supervisor;
mod types;
pub mod wire;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use openraft::{Config, SnapshotPolicy};

use tallykeep_api_types::cluster::backup::Safeguards;

pub use clock::{BatchTime, SteadyTime};
pub use consensus::apply::{Progress, StateMachine};
pub use consensus::read::Reads;
pub use membership::change::validate as check_change;
pub use membership::join::{
    DurableWatermark, Founders, JoinExit, JoinReport, JoinState, PeerRecord,
};
pub use membership::metadata::initialize_founder;
pub use membership::peers::Status;
pub use node::{Leadership, Node, ProposeError};
pub use recovery::backup::Backup;
pub use recovery::corruption::quarantine_when_safe;
pub use recovery::restore::{Stores, initialize_restored};
pub use recovery::salvage::{Salvage, SalvagedLog};
pub use recovery::survivor::{LastEntry, Rival, Survivor};
pub use types::{MemberRecord, NodeAddress, TypeConfig};

use consensus::compact;
use consensus::snapshot;
use node::Inner;

/// The settings of a Raft node.
#[derive(Clone, Debug)]
pub struct RaftSettings {
    /// The cluster's name.
    pub cluster: String,
    /// This node's id.
    pub id: u64,
    /// The addresses of all nodes, including this node, by id.
    pub members: BTreeMap<u64, NodeAddress>,
    /// Whether a node with an empty data directory may bootstrap a new cluster with `members`.
    pub bootstrap: bool,
    /// The node's data directory.
    pub dir: PathBuf,
    /// The leader's heartbeat interval, in ms.
    pub heartbeat_ms: u64,
    /// The minimum of the random election timeout, in ms.
    pub election_min_ms: u64,
    /// The maximum of the random election timeout, in ms.
    pub election_max_ms: u64,
    /// Number of bytes by which the log may grow before a snapshot is taken and the log is purged.
    pub snapshot_log_bytes: u64,
    /// Free disk space below which client writes are rejected, in bytes.
    pub disk_reserve_bytes: u64,
    /// The newest command version that this node supports.
    pub version_max: u8,
    /// The settings that this node's backups record.
    pub safeguards: Safeguards,
}

fn openraft_config(settings: &RaftSettings) -> io::Result<Config> {
    let config = Config {
        cluster_name: settings.cluster.clone(),
        heartbeat_interval: settings.heartbeat_ms,
        election_timeout_min: settings.election_min_ms,
        election_timeout_max: settings.election_max_ms,
        enable_pre_vote: Some(true),
        // Elections are enabled once the node has joined. Until then, its log may date from when it was the only
        // member.
        enable_elect: false,
        // A restarted leader has to be elected again, like any other node.
        enable_leader_restore: Some(false),
        // The join protocol decides when a node that lost its log may follow again. Allowing one reversion per permit is
        // not enough, because a late reply to a heartbeat can report the same loss a second time.
        allow_log_reversion: Some(true),
        broadcast_submitted_on_append: Some(true),
        install_snapshot_timeout: snapshot::INSTALL_TIMEOUT.as_millis() as u64,
        // `consensus/compact.rs` decides when to take a snapshot.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: compact::KEEP_ENTRIES,
        backoff: Some("20ms 40ms 80ms ...200ms".to_owned()),
        ..Config::default()
    };
    config.validate().map_err(io::Error::other)
}
