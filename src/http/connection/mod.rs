//! Accepts, limits and closes client connections, with or without TLS. [`crate::middleware::request`] handles their
//! requests.
//!
//! Every resource that a client could tie up cheaply is limited. The handshake, the first request, a head, a body and
//! an unread response have timeouts. A head has a maximum size, and HTTP/2 a maximum number of streams. Idle
//! connections are closed. The number of connections is limited too, in total and per address.
//!
//! Shutdown takes three steps, so that no request fails:
//!
//! 1. The listener is closed. New connections are refused, so their clients know that nothing was sent.
//! 2. The connections drain: HTTP/2 connections get a GOAWAY, and each HTTP/1.1 response includes `Connection: close`,
//!    so that clients switch to another node between two requests. HTTP/1.1 cannot announce the close of an idle
//!    connection, so such a connection stays open for its next request, until the drain timeout.
//! 3. Idle connections are closed, and requests in flight are finished. A request that races with the close gets a
//!    clean EOF (`lingering_close.rs`). Connections that are still open after [`FINISH_TIMEOUT`] are aborted.
//!
//! The listener is closed first because the OS then resets connections that were not accepted, and one can always
//! arrive between the last `accept` and the close. Clients that received `Connection: close` would reconnect at exactly
//! that moment; clients that keep their connections do not.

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
pub use self::limits::ConnectionLimits;
use self::limits::ServerOptions;
use self::protocol::Server;
use crate::bounds::FINISH_TIMEOUT;
use crate::middleware::request::RequestPipeline;

/// How long to wait before accepting again when the system has no more sockets.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Accepts connections on `listener` and passes their requests to `requests`. Returns after `shutdown` yields the
/// drain timeout, and the connections have ended.
pub(crate) fn serve(
    listener: TcpListener,
    tls: Option<Arc<ClientTls>>,
    connections: ConnectionLimits,
    requests: RequestPipeline,
    shutdown: BoxFuture<'static, Duration>,
) -> BoxFuture<'static, ()> {
    // Boxed, so that axum and hyper are compiled in this crate only, and not in each crate that awaits this.
    Box::pin(serve_with_options(ServerOptions::new(connections), listener, tls, requests, shutdown))
}

async fn serve_with_options(
    bounds: ServerOptions,
    listener: TcpListener,
    tls: Option<Arc<ClientTls>>,
    requests: RequestPipeline,
    shutdown: impl Future<Output = Duration>,
) {
    let server = Arc::new(Server::new(bounds, requests));
    let mut acceptor = Acceptor::new(tls, Arc::clone(&server));
    let mut shutdown = pin!(shutdown);
    let drain_timeout = loop {
        select! {
            drain_timeout = &mut shutdown => break drain_timeout,
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => acceptor.admit(stream, from),
                Err(error) => handle_accept_error(&error).await,
            },
            Some(_) = acceptor.connections.join_next() => {}
        }
        acceptor.update_gauge();
    };

    acceptor.drain_backlog(listener);
    server.draining.store(true, Ordering::Release);
    server.drain.cancel();
    // Otherwise `/admin/tail` responses and waiting feed requests would keep their connections open until they are
    // aborted.
    server.requests.traffic.tail.close();
    // Returns earlier if all connections have ended.
    let _ = timeout(drain_timeout, join_connections(&mut acceptor.connections)).await;
    server.stop.cancel();
    if timeout(FINISH_TIMEOUT, join_connections(&mut acceptor.connections)).await.is_err() {
        let left = acceptor.connections.len();
        tracing::warn!("{left} connections were still open {FINISH_TIMEOUT:?} after the stop");
        acceptor.connections.shutdown().await;
    }
}

async fn join_connections(connections: &mut JoinSet<()>) {
    while connections.join_next().await.is_some() {}
}

/// Handles an error of `accept`. Returns immediately if only one connection failed. Otherwise sleeps, because the
/// process may be out of file descriptors, and retrying immediately would spin.
async fn handle_accept_error(error: &io::Error) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    if !matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset) {
        tracing::warn!("cannot accept client connections: {error}");
        sleep(ACCEPT_RETRY).await;
    }
}
