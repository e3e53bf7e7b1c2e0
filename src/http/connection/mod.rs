//! Client connections: accepts, limits and ends them, with or without TLS. [`crate::middleware::request`] handles the requests on
//! them.
//!
//! Everything that a client could hold at no cost is limited. The handshake, the first request, a head, a body and an
//! unread answer have timeouts. A head has a maximum size, and HTTP/2 a maximum number of streams. Idle connections are
//! closed. The number of connections is limited too, in total and per address.
//!
//! A stop has three steps, so that no request fails:
//!
//! 1. The listener is closed. New connections are refused, so their clients know that nothing was sent.
//! 2. For [`DRAIN_BUSY`], connections are still served, but each HTTP/1.1 answer says `Connection: close`, so
//!    that busy clients switch to another node between two requests.
//! 3. Idle connections are closed, and requests in flight are finished. A request that crosses the close finds a clean
//!    end (`lingering_close.rs`). Connections that are still open after [`DRAIN_TIMEOUT`] are cut.
//!
//! The listener is closed first because the system then resets the connections that nobody has accepted, and one can
//! always arrive between the last `accept` and the close. Clients that were told to close would reconnect at just that
//! moment; clients that keep their connections do not.

mod admission;
mod discard_body;
mod lingering_close;
mod protocol;
mod stalled_stream;
#[cfg(test)]
mod tests;

use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::select;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use tallykeep_tls::ClientTls;

use self::admission::Acceptor;
use self::protocol::Server;
use crate::base::budget::Budget;
use crate::bindings::Bindings;
use crate::bounds::{
    CLIENT_FIRST_REQUEST_TIMEOUT, CLIENT_HANDSHAKE_TIMEOUT, CLIENT_IDLE_TIMEOUT,
    CLIENT_STALL_TIMEOUT, CLIENTS_BYTES_MAX, DRAIN_BUSY, DRAIN_TIMEOUT,
};
use crate::middleware::request::Requests;
use crate::middleware::tail::Tail;
use crate::middleware::traffic::{Telemetry, Traffic};
use crate::{Api, answering, untrusted};

/// How long to wait before accepting again when the system has no more sockets.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// How many client connections a node accepts.
#[derive(Clone, Copy, Debug)]
pub struct Connections {
    /// From all addresses together.
    pub max: usize,
    /// From one address, if that is less than its share.
    pub max_per_address: Option<usize>,
}

/// Serves the routes of `api` on connections of `listener`, over TLS if there is `tls`. When `shutdown` completes,
/// finishes the requests in flight and returns.
pub fn serve(
    listener: TcpListener,
    tls: Option<Arc<ClientTls>>,
    connections: Connections,
    api: Arc<Api>,
    telemetry: Telemetry,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    let requests = Requests {
        traffic: Traffic::new(&api.bindings, api.tail.clone(), telemetry),
        guard: Some(api.guard.clone()),
        memory: Budget::new("requests", CLIENTS_BYTES_MAX),
        answering: answering(api),
    };
    // Boxed, so that axum and hyper are compiled in this crate only, and not in each crate that awaits this.
    Box::pin(serve_within(Bounds::of(connections), listener, tls, requests, shutdown))
}

/// As [`serve`], for a node whose data cannot be trusted: answers `/healthz` and `/metrics`, and all other requests with a
/// 503 that says `why`.
pub fn serve_untrusted(
    listener: TcpListener,
    tls: Option<Arc<ClientTls>>,
    connections: Connections,
    bindings: &Bindings,
    why: Arc<dyn Fn() -> String + Send + Sync>,
    telemetry: Telemetry,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    let requests = Requests {
        // No client can follow this tail.
        traffic: Traffic::new(bindings, Tail::new(0, || 0), telemetry),
        guard: None,
        memory: Budget::new("requests", CLIENTS_BYTES_MAX),
        answering: untrusted::answering(why),
    };
    Box::pin(serve_within(Bounds::of(connections), listener, tls, requests, shutdown))
}

/// The limits for which tests have their own values.
struct Bounds {
    connections: Connections,
    /// Whether the connections of an address are limited.
    shares: fn(IpAddr) -> bool,
    handshake: Duration,
    first_request: Duration,
    /// For HTTP/2. hyper has its own timeout for HTTP/1.1.
    idle: Duration,
    stall: Duration,
}

impl Bounds {
    fn of(connections: Connections) -> Self {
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

async fn serve_within(
    bounds: Bounds,
    listener: TcpListener,
    tls: Option<Arc<ClientTls>>,
    requests: Requests,
    shutdown: impl Future<Output = ()>,
) {
    let server = Arc::new(Server::new(&bounds, requests));
    let mut acceptor = Acceptor::new(&bounds, tls, Arc::clone(&server));
    let mut shutdown = pin!(shutdown);
    loop {
        select! {
            () = &mut shutdown => break,
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => acceptor.admit(stream, from),
                Err(error) => wait_out(&error).await,
            },
            Some(_) = acceptor.connections.join_next() => {}
        }
        acceptor.count();
    }

    acceptor.admit_waiting(listener);
    // Answers of `/admin/tail` never end by themselves, and would keep their connections until these are cut.
    server.requests.traffic.end_tail();
    server.draining.store(true, Ordering::Relaxed);
    // Returns earlier if all connections have ended.
    let _ = timeout(DRAIN_BUSY, all_ended(&mut acceptor.connections)).await;
    server.stopping.store(true, Ordering::Release);
    server.stop.cancel();
    if timeout(DRAIN_TIMEOUT, all_ended(&mut acceptor.connections)).await.is_err() {
        let left = acceptor.connections.len();
        tracing::warn!("{left} connections were still open {:?} after the stop", DRAIN_TIMEOUT);
        acceptor.connections.shutdown().await;
    }
}

/// Whether an address has a limit. This machine itself has none: its connections usually come from a proxy, and a local
/// attacker has better ways to harm the node.
fn has_a_share(address: IpAddr) -> bool {
    !address.is_loopback()
}

async fn all_ended(connections: &mut JoinSet<()>) {
    while connections.join_next().await.is_some() {}
}

/// Handles an error of `accept`. If only one connection has failed, nothing is done. Otherwise the system may have no
/// more descriptors, so this waits: accepting again at once would only spin.
async fn wait_out(error: &io::Error) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    if !matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset) {
        tracing::warn!("cannot accept client connections: {error}");
        sleep(ACCEPT_RETRY).await;
    }
}
