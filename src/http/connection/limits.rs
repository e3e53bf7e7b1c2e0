//! The limits of client connections.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use crate::base::budget::Permit;
use crate::bounds::{
    CLIENT_FIRST_REQUEST_TIMEOUT, CLIENT_HANDSHAKE_TIMEOUT, CLIENT_IDLE_TIMEOUT,
    CLIENT_STALL_TIMEOUT,
};

/// Limits on the number of client connections of a node.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Maximum number of connections from all addresses together.
    pub max: usize,
    /// Maximum number of connections from one address. Applies only if it is less than the address's fair share.
    pub max_per_address: Option<usize>,
}

/// The permits that a connection keeps while it is open.
pub(super) struct ConnectionPermit {
    pub(super) _permit: OwnedSemaphorePermit,
    pub(super) _slot: Option<Arc<Permit>>,
}

/// Connection limits and timeouts. Tests override them.
pub(super) struct ServerOptions {
    pub(super) connections: ConnectionLimits,
    /// Returns true if the per-address limit applies to an address.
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

impl ServerOptions {
    pub(super) fn new(connections: ConnectionLimits) -> Self {
        Self {
            connections,
            shares: has_connection_limit,
            handshake: CLIENT_HANDSHAKE_TIMEOUT,
            first_request: CLIENT_FIRST_REQUEST_TIMEOUT,
            idle: CLIENT_IDLE_TIMEOUT,
            stall: CLIENT_STALL_TIMEOUT,
        }
    }
}

/// Returns true if the per-address limit applies. Loopback addresses are exempt: their connections usually come from a
/// proxy, and a local attacker has better ways to harm the node.
pub(super) fn has_connection_limit(address: IpAddr) -> bool {
    !address.is_loopback()
}
