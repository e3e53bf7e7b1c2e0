//! The limits of client connections.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use crate::base::budget::Claim;
use crate::bounds::{
    CLIENT_FIRST_REQUEST_TIMEOUT, CLIENT_HANDSHAKE_TIMEOUT, CLIENT_IDLE_TIMEOUT,
    CLIENT_STALL_TIMEOUT,
};

/// How many client connections a node accepts.
#[derive(Clone, Copy, Debug)]
pub struct Connections {
    /// From all addresses together.
    pub max: usize,
    /// From one address, if that is less than its share.
    pub max_per_address: Option<usize>,
}

/// What a connection holds while it is open.
pub(super) struct Admission {
    pub(super) _permit: OwnedSemaphorePermit,
    pub(super) _place: Option<Arc<Claim>>,
}

/// The limits for which tests have their own values.
pub(super) struct Bounds {
    pub(super) connections: Connections,
    /// Whether the connections of an address are limited.
    pub(super) shares: fn(IpAddr) -> bool,
    /// How long a TLS handshake may take.
    pub(super) handshake: Duration,
    /// How long a connection's first request may take to arrive.
    pub(super) first_request: Duration,
    /// An HTTP/2 connection without requests is closed after one to two times this duration. hyper has its own timeout
    /// for HTTP/1.1.
    pub(super) idle: Duration,
    /// How long a client may go without reading any of its responses.
    pub(super) stall: Duration,
}

impl Bounds {
    pub(super) fn of(connections: Connections) -> Self {
        Self {
            connections,
            shares: has_a_share,
            handshake: CLIENT_HANDSHAKE_TIMEOUT,
            first_request: CLIENT_FIRST_REQUEST_TIMEOUT,
            idle: CLIENT_IDLE_TIMEOUT,
            stall: CLIENT_STALL_TIMEOUT,
        }
    }
}

/// Whether an address has a limit. This machine itself has none: its connections usually come from a proxy, and a local
/// attacker has better ways to harm the node.
pub(super) fn has_a_share(address: IpAddr) -> bool {
    !address.is_loopback()
}
