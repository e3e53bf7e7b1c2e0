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

use super::limits::{Admission, Connections};
use super::protocol::Server;
use crate::base::budget::{Budget, Claim, Client};
use crate::base::error;

/// A node that was full counts as full until more than this part (1/n) of its connections is free. Otherwise it would
/// be full again with the next client, and log that each time.
const FREE_AGAIN: usize = 16;

/// The least time between two log lines about addresses that have reached their connection limit.
const ADDRESS_LINE_INTERVAL: Duration = Duration::from_secs(60);

/// Accepts connections, up to the limits.
pub(super) struct Acceptor {
    free: Arc<Semaphore>,
    /// The connections of the addresses that are limited.
    places: Arc<Budget>,
    /// Whether connections are being refused. This is logged when it begins.
    full: bool,
    /// Throttles the log lines about addresses with too many connections.
    address_lines: LogThrottle,
    pub(super) connections: JoinSet<()>,
    /// Without it, connections are not encrypted.
    tls: Option<Arc<ClientTls>>,
    server: Arc<Server>,
}

impl Acceptor {
    /// Creates an acceptor that passes connections to `server`, over TLS if `tls` is set.
    pub(super) fn new(tls: Option<Arc<ClientTls>>, server: Arc<Server>) -> Self {
        let max = server.bounds.connections.max;
        Self {
            free: Arc::new(Semaphore::new(max)),
            places: Budget::new("connections", max),
            full: false,
            address_lines: LogThrottle::new(1, ADDRESS_LINE_INTERVAL),
            connections: JoinSet::new(),
            tls,
            server,
        }
    }

    /// Serves a connection, or refuses it.
    pub(super) fn admit(&mut self, stream: TcpStream, from: SocketAddr) {
        let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() else {
            if !self.full {
                let max = self.connections.len();
                tracing::warn!("connection limit of {max} reached: refusing more");
            }
            self.full = true;
            metrics().http_refused_connections.inc();
            self.refuse(&stream, false);
            return;
        };
        if self.free.available_permits() > self.server.bounds.connections.max / FREE_AGAIN {
            self.full = false;
        }
        // A dual-stack listener reports an IPv4 address as an IPv4-mapped IPv6 address.
        let from = from.ip().to_canonical();
        let Ok(place) = self.place(from) else {
            self.refuse(&stream, true);
            return;
        };
        let admission = Admission { _permit: permit, _place: place };
        let server = Arc::clone(&self.server);
        match &self.tls {
            None => self.connections.spawn(server.plain(stream, from, admission)),
            Some(tls) => {
                self.connections.spawn(server.secure(stream, from, Arc::clone(tls), admission))
            }
        };
    }

    /// Claims one of the connections of an address, if the address is limited. Fails if it has reached its limit.
    fn place(&mut self, from: IpAddr) -> Result<Option<Arc<Claim>>, ()> {
        if !(self.server.bounds.shares)(from) {
            return Ok(None);
        }
        let client = Client::at(from);
        let Connections { max, max_per_address } = self.server.bounds.connections;
        if self.places.held_by(client) < max_per_address.unwrap_or(max)
            && let Ok(place) = self.places.claim(client, 1)
        {
            return Ok(Some(place));
        }
        metrics().http_address_refused_connections.inc();
        if self.address_lines.allow().is_some() {
            tracing::warn!("{from} has reached the connection limit of one address: refusing more");
        }
        Err(())
    }

    /// Tells the client the reason, if the connection is not over TLS and its socket accepts the answer at once.
    fn refuse(&self, stream: &TcpStream, is_of_address: bool) {
        if self.tls.is_none() {
            let _ = stream.try_write(&error::too_many_connections(is_of_address));
        }
    }

    /// Updates the metric of open connections.
    pub(super) fn count(&self) {
        metrics().http_connections.set(i64::try_from(self.connections.len()).unwrap_or(i64::MAX));
    }

    /// Closes `listener`, but first accepts the connections in its backlog, which may have sent requests. This asks the
    /// system directly, because the runtime's knowledge of the backlog may be out of date.
    pub(super) fn admit_waiting(&mut self, listener: TcpListener) {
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
