//! Limits the number of connections, in total and per address.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use tallykeep_runtime::log_throttle::LogThrottle;
use tallykeep_runtime::metrics::metrics;
use tallykeep_tls::ClientTls;

use super::limits::{ConnectionLimits, ConnectionPermit};
use super::protocol::Server;
use crate::base::budget::{Budget, Client, Permit};
use crate::base::error;

/// After reaching its connection limit, a node logs no further warning until more than 1/n of the limit has been free,
/// where n is this number. Otherwise a node at its limit would log a warning for nearly every new client.
const RECOVERY_DIVISOR: usize = 16;

/// Minimum time between two log lines about addresses that have reached their connection limit.
const ADDRESS_LINE_INTERVAL: Duration = Duration::from_secs(60);

/// Accepts connections, up to the limits.
pub(super) struct Acceptor {
    free: Arc<Semaphore>,
    /// Divides the connection limit fairly between client addresses, except exempt ones.
    address_budget: Arc<Budget>,
    /// Whether connections are being rejected. Only the first rejection is logged.
    full: bool,
    /// Throttles the log lines about addresses with too many connections.
    address_lines: LogThrottle,
    pub(super) connections: JoinSet<()>,
    /// `None` if connections are not encrypted.
    tls: Option<Arc<ClientTls>>,
    server: Arc<Server>,
}

impl Acceptor {
    /// Creates an acceptor that passes connections to `server`, over TLS if `tls` is set.
    pub(super) fn new(tls: Option<Arc<ClientTls>>, server: Arc<Server>) -> Self {
        let max = server.bounds.connections.max;
        Self {
            free: Arc::new(Semaphore::new(max)),
            address_budget: Budget::new("connections", max),
            full: false,
            address_lines: LogThrottle::new(1, ADDRESS_LINE_INTERVAL),
            connections: JoinSet::new(),
            tls,
            server,
        }
    }

    /// Spawns a task that serves the connection, or rejects the connection if a limit is reached.
    pub(super) fn admit(&mut self, stream: TcpStream, from: SocketAddr) {
        let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() else {
            if !self.full {
                let max = self.connections.len();
                tracing::warn!("connection limit of {max} reached: rejecting new connections");
            }
            self.full = true;
            metrics().http_rejected_connections.inc();
            return self.reject(&stream, false);
        };
        if self.free.available_permits() > self.server.bounds.connections.max / RECOVERY_DIVISOR {
            self.full = false;
        }
        // A dual-stack listener reports an IPv4 address as an IPv4-mapped IPv6 address.
        let from = from.ip().to_canonical();
        let Ok(slot) = self.acquire_slot(from) else {
            return self.reject(&stream, true);
        };
        let admission = ConnectionPermit { _permit: permit, _slot: slot };
        let server = Arc::clone(&self.server);
        match &self.tls {
            None => self.connections.spawn(server.serve_plain(stream, from, admission)),
            Some(tls) => {
                self.connections.spawn(server.serve_tls(stream, from, Arc::clone(tls), admission))
            }
        };
    }

    /// Acquires a connection slot for a client address. Returns `None` if the address is exempt from the per-address
    /// limit, and fails if the address has reached that limit.
    fn acquire_slot(&mut self, from: IpAddr) -> Result<Option<Arc<Permit>>, ()> {
        if !(self.server.bounds.shares)(from) {
            return Ok(None);
        }
        let client = Client::from_address(from);
        let ConnectionLimits { max, max_per_address } = self.server.bounds.connections;
        if self.address_budget.used_by(client) < max_per_address.unwrap_or(max)
            && let Ok(slot) = self.address_budget.try_acquire(client, 1)
        {
            return Ok(Some(slot));
        }
        metrics().http_address_rejected_connections.inc();
        if self.address_lines.try_acquire().is_some() {
            tracing::warn!(
                "{from} has reached the connection limit of one address: rejecting new connections"
            );
        }
        Err(())
    }

    /// Sends a 503 response, if the connection does not use TLS and the socket accepts it without blocking.
    fn reject(&self, stream: &TcpStream, is_per_address: bool) {
        if self.tls.is_none() {
            let _ = stream.try_write(&error::connection_limit_response(is_per_address));
        }
    }

    /// Updates the metric of open connections.
    pub(super) fn update_gauge(&self) {
        metrics().http_connections.set(i64::try_from(self.connections.len()).unwrap_or(i64::MAX));
    }

    /// Closes `listener`, but first accepts the connections in its backlog, which may have sent requests. Calls the OS
    /// directly, because the runtime's readiness information may be stale.
    pub(super) fn drain_backlog(&mut self, listener: TcpListener) {
        let Ok(listener) = listener.into_std() else { return };
        while let Ok((stream, from)) = listener.accept() {
            let stream = stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream));
            match stream {
                Ok(stream) => self.admit(stream, from),
                Err(error) => tracing::debug!("a client disconnected immediately: {error}"),
            }
        }
    }
}
