//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

/// Reads that wait on a node for a round trip to the leader.
pub const READS_WAITING_MAX: usize = 16 * 1024;
/// While a follower catches up, the log may grow to this size, or to `snapshot_log_bytes` if that is more.
pub const LOG_KEPT_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Entries' bytes that one append carries to a follower, if more than one entry.
pub const APPEND_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A new commit index is sent to a follower with the next entries, or after this long without any.
pub const COMMIT_UPDATE_DELAY: Duration = Duration::from_millis(5);
/// Bytes of a snapshot's file in one request.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1024 * 1024;
/// Nodes of a cluster. Each further one makes the majority larger, and so writes slower.
pub const NODES_MAX: usize = 7;
/// The newest entries of the log in memory: enough for followers that keep up, and for apply.
pub const LOG_RECENT_BYTES_MAX: usize = 16 * 1024 * 1024;
