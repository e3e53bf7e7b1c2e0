//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

/// Maximum number of reads that wait on a node for a round trip to the leader.
pub const READS_WAITING_MAX: usize = 16 * 1024;
/// Maximum total size of the entries in one append request. A single entry may exceed it.
pub const APPEND_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum time that a new commit index waits for further entries before it is sent to a follower on its own.
pub const COMMIT_UPDATE_DELAY: Duration = Duration::from_millis(5);
/// Maximum number of bytes of a snapshot file in one request.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1024 * 1024;
/// Maximum number of nodes in a cluster. More nodes need a larger majority, which makes writes slower.
pub const NODES_MAX: usize = 7;
/// Maximum size of the cache of the newest log entries, which serves the state machine and followers that keep up.
pub const LOG_RECENT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Number of removed node ids at which a cluster stops adding nodes, because it must remember each of these ids.
pub const REMOVED_NODES_MAX: usize = 10_000;
/// Number of incarnations that a node remembers having replaced with `recover`.
pub const REPLACED_INCARNATIONS_MAX: usize = 16;
