//! Serves one connection: its TLS handshake, its HTTP/1.1 or HTTP/2 requests, and its shutdown.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use tallykeep_tls::{self, ClientTls};

use super::limits::{ConnectionPermit, ServerOptions};
use super::stalled_stream::PollFlag;
use super::{discard_body, lingering_close};
use crate::base::error;
use crate::bounds::{
    CLIENT_HEAD_BYTES_MAX, CLIENT_IDLE_TIMEOUT, CLIENT_STREAMS_MAX, CLIENT_WINDOW_BYTES,
};
use crate::middleware::request::RequestPipeline;

fn connection_builder() -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    // The same timeout ends a slow head and an idle connection: hyper does not distinguish them.
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(CLIENT_IDLE_TIMEOUT)
        .max_buf_size(CLIENT_HEAD_BYTES_MAX as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(CLIENT_IDLE_TIMEOUT)
        .initial_stream_window_size(CLIENT_WINDOW_BYTES)
        .max_concurrent_streams(CLIENT_STREAMS_MAX)
        .max_header_list_size(CLIENT_HEAD_BYTES_MAX);
    builder
}

/// Tracks the requests on a connection, to detect idle and stalled clients.
#[derive(Default)]
struct ConnectionActivity {
    /// Whether any request has arrived.
    has_request: AtomicBool,
    /// Whether the connection uses HTTP/2.
    is_http2: AtomicBool,
    /// Whether an HTTP/2 request has arrived since the last idle check.
    has_recent_request: AtomicBool,
    /// Whether the client is reading its HTTP/2 responses.
    taken: PollFlag,
    /// Cloned by each request that awaits its response, so the reference count tracks pending requests.
    pending: Arc<()>,
}

impl ConnectionActivity {
    fn record_request(&self, version: Version) {
        self.has_request.store(true, Ordering::Relaxed);
        if version == Version::HTTP_2 {
            self.is_http2.store(true, Ordering::Relaxed);
            self.has_recent_request.store(true, Ordering::Relaxed);
        }
    }
}

/// Why the server ends a connection.
enum CloseReason {
    /// The server is shutting down.
    Stopping,
    /// No first request arrived in time.
    Silent,
    /// No further request arrived in time.
    Idle,
}

/// The settings and state that all connections share.
pub(super) struct Server {
    builder: Builder<TokioExecutor>,
    pub(super) requests: RequestPipeline,
    pub(super) bounds: ServerOptions,
    /// Whether clients are asked to close their connections. Set before `drain` wakes the idle connections.
    pub(super) draining: AtomicBool,
    pub(super) drain: CancellationToken,
    /// Cancelled when the server no longer waits for clients to close their connections.
    pub(super) stop: CancellationToken,
}

impl Server {
    pub(super) fn new(bounds: ServerOptions, requests: RequestPipeline) -> Self {
        Self {
            builder: connection_builder(),
            requests,
            bounds,
            draining: AtomicBool::new(false),
            drain: CancellationToken::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Serves one connection without TLS until it ends.
    pub(super) async fn serve_plain(
        self: Arc<Self>,
        stream: TcpStream,
        from: IpAddr,
        _admission: ConnectionPermit,
    ) {
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!("a client disconnected immediately: {error}");
            return;
        }
        let (stream, returned) = lingering_close::wrap_stream(stream, self.bounds.stall);
        self.serve_requests(stream, from).await;
        if let Ok(stream) = returned.await {
            lingering_close::close(stream).await;
        }
    }

    /// Serves one connection over TLS until it ends.
    pub(super) async fn serve_tls(
        self: Arc<Self>,
        mut stream: TcpStream,
        from: IpAddr,
        tls: Arc<ClientTls>,
        _admission: ConnectionPermit,
    ) {
        let handshake = async {
            stream.set_nodelay(true)?;
            let mut first = [0];
            if stream.peek(&mut first).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if !tallykeep_tls::is_tls_handshake(first[0]) {
                stream.write_all(&error::not_tls_response()).await?;
                lingering_close::close(stream).await;
                return Err(io::Error::other("not TLS"));
            }
            let (stream, returned) = lingering_close::wrap_stream(stream, self.bounds.stall);
            match tls.accept(stream).await {
                Ok(stream) => Ok((stream, returned)),
                Err(error) => {
                    // The client only gets the TLS alert with the reason if the connection is closed cleanly.
                    if let Ok(stream) = returned.await {
                        lingering_close::close(stream).await;
                    }
                    Err(error)
                }
            }
        };
        // No request can have arrived during the handshake, so shutdown does not wait for it.
        let handshake = timeout(self.bounds.handshake, handshake);
        let Some(accepted) = self.stop.run_until_cancelled(handshake).await else { return };
        match accepted {
            Ok(Ok((stream, returned))) => {
                self.serve_requests(stream, from).await;
                if let Ok(stream) = returned.await {
                    lingering_close::close(stream).await;
                }
            }
            Ok(Err(error)) => tracing::debug!("a client's TLS handshake failed: {error}"),
            Err(_) => tracing::debug!("a client's TLS handshake timed out"),
        }
    }

    /// Serves the requests on a connection from `from` until it ends, and drops `stream`.
    async fn serve_requests(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        from: IpAddr,
    ) {
        let activity = ConnectionActivity::default();
        let service = service_fn(|request: hyper::Request<Incoming>| {
            activity.record_request(request.version());
            let taken = (request.version() == Version::HTTP_2).then(|| activity.taken.clone());
            let pending = activity.pending.clone();
            let (request, unread) = discard_body::track_unread_body(request);
            let server = Arc::clone(self);
            async move {
                let mut response = server.requests.handle(request, from).await;
                drop(pending);
                let is_read = unread.discard().await;
                match taken {
                    // HTTP/2 announces the close in a frame of its own.
                    Some(taken) => response = response.map(|body| taken.watch(body)),
                    None if is_read && !server.draining.load(Ordering::Relaxed) => {}
                    None => {
                        let close = HeaderValue::from_static("close");
                        response.headers_mut().insert(CONNECTION, close);
                    }
                }
                Ok::<_, Infallible>(response)
            }
        });
        let serving = self.builder.serve_connection(TokioIo::new(stream), service);
        let ended = async {
            let mut serving = pin!(serving);
            match self.run_until_close(serving.as_mut(), &activity).await {
                Ok(ended) => ended,
                // Requests in flight are finished. Shutdown applies its own timeout.
                Err(CloseReason::Stopping) => {
                    if !activity.is_http2.load(Ordering::Relaxed)
                        && let Some(ended) = self.stop.run_until_cancelled(serving.as_mut()).await
                    {
                        return ended;
                    }
                    serving.as_mut().graceful_shutdown();
                    serving.await
                }
                Err(CloseReason::Idle) => {
                    serving.as_mut().graceful_shutdown();
                    self.run_until_stalled(serving, &activity.taken).await.unwrap_or(Ok(()))
                }
                Err(CloseReason::Silent) => Ok(()),
            }
        };
        if let Err(error) = ended.await {
            tracing::debug!("a client's connection ended: {error}");
        }
    }

    /// Drives the connection future `serving` to completion. Returns `None` if the client stops reading its responses.
    async fn run_until_stalled<T>(
        &self,
        mut serving: Pin<&mut impl Future<Output = T>>,
        body_polled: &PollFlag,
    ) -> Option<T> {
        loop {
            match timeout(self.bounds.stall, serving.as_mut()).await {
                Ok(ended) => return Some(ended),
                Err(_) if body_polled.was_polled() => {}
                Err(_) => return None,
            }
        }
    }

    /// Drives the connection future `serving` to completion, or returns the reason to close the connection early: the
    /// server is shutting down, or no request arrived in time. hyper's own timeouts miss two cases: a client that has
    /// not yet revealed its HTTP version, and an HTTP/2 client that acknowledges pings but sends no requests.
    ///
    /// This future is polled several times per request, and polling a cancellation token or a timer takes a lock. So
    /// the shutdown token is only polled when the waker changes, the first-request timer only until a request arrives,
    /// and the idle timer only for HTTP/2.
    async fn run_until_close<T>(
        &self,
        mut serving: Pin<&mut impl Future<Output = T>>,
        activity: &ConnectionActivity,
    ) -> Result<T, CloseReason> {
        let mut drain = pin!(self.drain.cancelled());
        let mut silence = pin!(sleep(self.bounds.first_request));
        let mut idleness = pin!(sleep(self.bounds.idle));
        let mut woken_as: Option<Waker> = None;
        poll_fn(|context| {
            if let Poll::Ready(ended) = serving.as_mut().poll(context) {
                return Poll::Ready(Ok(ended));
            }
            if self.draining.load(Ordering::Acquire) {
                return Poll::Ready(Err(CloseReason::Stopping));
            }
            if !activity.has_request.load(Ordering::Relaxed) {
                if silence.as_mut().poll(context).is_ready() {
                    return Poll::Ready(Err(CloseReason::Silent));
                }
            } else if activity.is_http2.load(Ordering::Relaxed) {
                while idleness.as_mut().poll(context).is_ready() {
                    let is_idle = Arc::strong_count(&activity.pending) == 1;
                    if !activity.has_recent_request.swap(false, Ordering::Relaxed) && is_idle {
                        return Poll::Ready(Err(CloseReason::Idle));
                    }
                    idleness.as_mut().reset(Instant::now() + self.bounds.idle);
                }
            }
            if !woken_as.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                woken_as = Some(context.waker().clone());
                return drain.as_mut().poll(context).map(|()| Err(CloseReason::Stopping));
            }
            Poll::Pending
        })
        .await
    }
}
