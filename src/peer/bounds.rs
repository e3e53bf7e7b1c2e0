//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

use tallykeep_primitives::bounds::{FRAME_BYTES_MAX, NAME_BYTES_MAX};

/// The first frame of each side of a connection, while the other side is still unknown. Long enough for a refusal with
/// the names of two clusters, with every byte escaped.
pub const GREETING_BYTES_MAX: usize = 16 * 1024;
/// Appends in flight to one follower.
pub const APPENDS_IN_FLIGHT_MAX: usize = 16;
/// Requests that wait on one link to a peer.
pub const LINK_QUEUE_MAX: usize = 1024;
/// Open connections of peers.
pub const PEER_CONNECTIONS_MAX: usize = 256;
/// Host names whose addresses a node remembers. Each may have a thread that waits for a name server.
pub const HOST_NAMES_MAX: usize = 64;
/// Requests of one such connection that are handled concurrently.
pub const PEER_REQUESTS_MAX: usize = 256;
/// The least time between two log lines about refused connections between nodes.
pub const PEER_LINE_INTERVAL: Duration = Duration::from_secs(10);

const _: () = assert!(
    16 * NAME_BYTES_MAX < GREETING_BYTES_MAX && GREETING_BYTES_MAX < FRAME_BYTES_MAX,
    "a greeting must fit, and is the smaller frame"
);
