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
mod limits;
mod lingering_close;
mod protocol;
mod stalled_stream;
#[cfg(test)]
mod tests;

use std::io;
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
use self::limits::Bounds;
pub use self::limits::Connections;
use self::protocol::Server;
use crate::bounds::{DRAIN_BUSY, DRAIN_TIMEOUT};
use crate::middleware::request::Requests;

/// How long to wait before accepting again when the system has no more sockets.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Passes the requests on connections of `listener` to `requests`, until `shutdown` completes and the stop is over.
pub(crate) fn serve(
    listener: TcpListener,
    tls: Option<Arc<ClientTls>>,
    connections: Connections,
    requests: Requests,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    // Boxed, so that axum and hyper are compiled in this crate only, and not in each crate that awaits this.
    Box::pin(serve_within(Bounds::of(connections), listener, tls, requests, shutdown))
}

async fn serve_within(
    bounds: Bounds,
    listener: TcpListener,
    tls: Option<Arc<ClientTls>>,
    requests: Requests,
    shutdown: impl Future<Output = ()>,
) {
    let server = Arc::new(Server::new(bounds, requests));
    let mut acceptor = Acceptor::new(tls, Arc::clone(&server));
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
    // Answers of `/admin/tail`, and requests that wait for a feed, would keep their connections until these are cut.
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
