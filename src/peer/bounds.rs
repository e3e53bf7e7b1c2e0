//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

use tallykeep_primitives::bounds::{FRAME_BYTES_MAX, NAME_BYTES_MAX};

/// Maximum size of the first frame in each direction, before the peer is identified. The longest such frame is a
/// rejection that quotes two cluster names, with every byte escaped.
pub const GREETING_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of appends in flight to one follower.
pub const APPENDS_IN_FLIGHT_MAX: usize = 16;
/// Maximum number of requests that wait on one link to a peer.
pub const LINK_QUEUE_MAX: usize = 1024;
/// Maximum number of open connections from peers.
pub const PEER_CONNECTIONS_MAX: usize = 256;
/// Maximum number of removed nodes, and nodes of other incarnations, whose recent contact a node remembers.
pub const OUTSIDERS_MAX: usize = 16;
/// Maximum number of host names whose addresses a node caches. Each may have a thread that waits for a name server.
pub const HOST_NAMES_MAX: usize = 64;
/// Maximum number of requests from one peer connection that are handled concurrently.
pub const PEER_REQUESTS_MAX: usize = 256;
/// Minimum interval between log lines about failed or rejected connections between nodes.
pub const PEER_LINE_INTERVAL: Duration = Duration::from_secs(10);

const _: () = assert!(
    16 * NAME_BYTES_MAX < GREETING_BYTES_MAX && GREETING_BYTES_MAX < FRAME_BYTES_MAX,
    "a greeting must fit, and is the smaller frame"
);
