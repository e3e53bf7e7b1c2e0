//! The client side: one persistent connection to one peer.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::{SinkExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

use tallykeep_primitives::codec;
use tallykeep_runtime::log_throttle::LogThrottle;
use tallykeep_runtime::task_monitor::TaskMonitor;

use crate::WELCOME;

use super::{
    ACKNOWLEDGEMENT, Call, Dial, Hello, Identity, Message, REPLY_DONE, Start, allow_large_frames,
    encode_frame, with_frame_codec,
};
use crate::bounds::{LINK_QUEUE_MAX, PEER_LINE_INTERVAL};
use crate::flow::Paced;

/// The timeout for establishing a connection, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);

/// A function that returns the candidate addresses of a peer as `host:port`, most likely first. They are tried in turn.
pub type Addresses = Arc<dyn Fn() -> Vec<String> + Send + Sync>;

/// A handle to a persistent connection to a peer. The connection is opened on first use, and reopened after it breaks.
/// Requests are sent in the order of the calls to [`Link::call`].
#[derive(Clone, Debug)]
pub struct Link {
    calls: mpsc::Sender<Request>,
}

#[derive(Debug)]
struct Request {
    kind: u8,
    payload: Bytes,
    reply: oneshot::Sender<Result<Bytes, CallError>>,
}

impl Link {
    /// Creates a link from this node (`identity`) to node `to`. The link uses `dial` to connect to one of `addresses`.
    /// A connection is closed if a reply is pending and the peer has sent nothing for `reply_timeout`. The peer
    /// acknowledges the parts of a large request, so a transfer that makes progress does not time out. The `essential`
    /// monitor is notified if the link's task exits.
    pub fn new(
        dial: Arc<dyn Dial>,
        identity: Identity,
        to: u64,
        addresses: Addresses,
        reply_timeout: Duration,
        essential: &TaskMonitor,
    ) -> Self {
        let (calls, waiting) = mpsc::channel(LINK_QUEUE_MAX);
        let failure_lines = LogThrottle::new(1, PEER_LINE_INTERVAL);
        let peer = Peer { dial, identity, to, addresses, failure_lines };
        let running = run_link(peer, reply_timeout, waiting);
        tokio::spawn(essential.watch_for_panic("link to a peer", running));
        Self { calls }
    }

    /// Sends a request, and returns a future for the reply. The request is already queued, behind earlier requests,
    /// when this function returns.
    ///
    /// # Errors
    /// The future fails with a [`CallError`], which indicates whether the peer may have executed the request.
    pub fn call<Q: Message, R: Message>(
        &self,
        call: Call<Q, R>,
        request: &Q,
    ) -> impl Future<Output = Result<R, CallError>> + Send + use<Q, R> {
        let request = call.request.encode(request).into();
        self.call_encoded(call, request)
    }

    /// Like [`Self::call`], for a request that is already in the call's format.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub fn call_encoded<Q: Message, R: Message>(
        &self,
        call: Call<Q, R>,
        request: Bytes,
    ) -> impl Future<Output = Result<R, CallError>> + Send + use<Q, R> {
        let reply = self.send(call.kind(), request);
        async move {
            call.reply.decode(&reply.await?).map_err(|error| CallError::Failed(error.to_string()))
        }
    }

    fn send(
        &self,
        kind: u8,
        payload: Bytes,
    ) -> impl Future<Output = Result<Bytes, CallError>> + use<> {
        let (reply, result) = oneshot::channel();
        let sent = self.calls.try_send(Request { kind, payload, reply });
        async move {
            sent.map_err(|_| CallError::Overloaded)?;
            result.await.map_err(|_| CallError::Failed("the link was closed".to_owned()))?
        }
    }
}

/// Why a call to a peer failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// Too many requests are waiting for the peer. The request was not sent.
    #[error("too many requests are waiting for the peer")]
    Overloaded,
    /// There is no connection to the peer, for the given reason. The request was not sent.
    #[error("{0}")]
    Unreachable(String),
    /// The connection broke, the peer's handler failed, or its reply is invalid. The request may have been executed.
    #[error("{0}")]
    Failed(String),
}

impl From<CallError> for io::Error {
    fn from(error: CallError) -> Self {
        Self::other(error)
    }
}

fn reset_error(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, message.into())
}

/// The peer at the other end of a link, and the means of connecting to it.
struct Peer {
    dial: Arc<dyn Dial>,
    identity: Identity,
    to: u64,
    addresses: Addresses,
    failure_lines: LogThrottle,
}

async fn run_link(peer: Peer, reply_timeout: Duration, mut waiting: mpsc::Receiver<Request>) {
    let mut attempt = 0;
    while let Some(first) = waiting.recv().await {
        if first.reply.is_closed() {
            continue;
        }
        let addresses = (peer.addresses)();
        let address = addresses.get(attempt % addresses.len().max(1)).map_or("", String::as_str);
        let hello = peer.identity.build_hello(peer.to);
        match timeout(CONNECT_TIMEOUT, peer.connect(address, &hello)).await {
            Ok(Ok((connection, start))) => {
                tokio::select! {
                    // Polled first. Otherwise a call after a change of this node's identity could be sent, and lost, on
                    // the old connection.
                    biased;
                    () = peer.identity.wait_until_link_stale(&hello, start) => {}
                    () = run_connection(connection, reply_timeout, first, &mut waiting) => {}
                }
            }
            failed => {
                let error = CallError::Unreachable(match failed {
                    Ok(Err(reason)) => reason,
                    _ => "the peer did not respond".to_owned(),
                });
                tracing::debug!(peer = peer.to, address, %error, "cannot reach a peer");
                // The next attempt goes to the next address, if there is another one.
                attempt += 1;
                let fail = |call: Request| _ = call.reply.send(Err(error.clone()));
                fail(first);
                // Calls that queued meanwhile need the same connection.
                while let Ok(call) = waiting.try_recv() {
                    fail(call);
                }
            }
        }
    }
}

impl Peer {
    /// Connects to `address` and performs the handshake. Returns the connection and the [`Start`] that identifies the
    /// peer's process, or the reason for the failure.
    async fn connect(
        &self,
        address: &str,
        hello: &Hello,
    ) -> Result<(Framed<Paced, LengthDelimitedCodec>, Option<Start>), String> {
        let unreached = |error: io::Error| {
            // An unreachable peer is ordinary, and reported elsewhere. A bad certificate needs an operator, and rustls
            // reports it with this kind.
            if error.kind() == io::ErrorKind::InvalidData {
                self.log_failure(address, &error.to_string());
            }
            format!("cannot reach peer: {error}")
        };
        let connection = self.dial.dial(self.to, address).await.map_err(unreached)?;
        let mut connection = with_frame_codec(Paced { connection, window: Arc::default() });
        let began = Instant::now();
        connection.send(Bytes::from(codec::encode(hello))).await.map_err(unreached)?;
        let welcome = match connection.next().await {
            Some(frame) => frame.map_err(unreached)?,
            None => return Err(unreached(reset_error("the peer closed the connection"))),
        };
        connection.get_ref().window.lock().set_round_trip(began.elapsed());
        let start = WELCOME
            .decode(&welcome)
            .map_err(|error| error.to_string())
            .and_then(|welcome| self.identity.accept_welcome(hello, address, welcome))
            .inspect_err(|reason| self.log_failure(address, reason))?;
        allow_large_frames(&mut connection);
        Ok((connection, start))
    }

    fn log_failure(&self, address: &str, error: &str) {
        if let Some(left_out) = self.failure_lines.try_acquire() {
            tracing::warn!(peer = self.to, address, %error, left_out, "no connection to a peer");
        }
    }
}

/// The calls that wait for a reply, by request id.
#[derive(Default)]
struct PendingReplies {
    replies: BTreeMap<u64, oneshot::Sender<Result<Bytes, CallError>>>,
    /// Whether a request is only partly written. The peer must then respond even if that call was cancelled, because
    /// later requests wait behind it.
    is_writing: bool,
    /// The time since which a reply has been pending and the peer has sent nothing. Cancelling a call does not reset
    /// this time, because callers with short timeouts would otherwise keep a dead connection open indefinitely.
    silent_since: Option<Instant>,
}

/// Sends requests and delivers their replies until the connection breaks or the link is dropped.
///
/// Writing and reading are independent. If a blocked writer kept this side from reading, both sides could wait for
/// each other.
async fn run_connection(
    connection: Framed<Paced, LengthDelimitedCodec>,
    reply_timeout: Duration,
    first: Request,
    waiting: &mut mpsc::Receiver<Request>,
) {
    let window = connection.get_ref().window.clone();
    let (mut sink, mut stream) = connection.split();
    let pending = Mutex::new(PendingReplies::default());
    let write = async {
        let mut next_id = 0u64;
        let mut call = Some(first);
        loop {
            let Some(Request { kind, payload, reply }) = call.take() else {
                sink.flush().await?;
                pending.lock().is_writing = false;
                call = waiting.recv().await;
                if call.is_none() {
                    return Err(reset_error("the link was closed"));
                }
                continue;
            };
            if reply.is_closed() {
                // The caller has given up. If the peer was slow to read, many callers may have.
                call = waiting.try_recv().ok();
                continue;
            }
            next_id += 1;
            {
                let mut pending = pending.lock();
                pending.silent_since.get_or_insert_with(Instant::now);
                pending.replies.insert(next_id, reply);
                pending.is_writing = true;
            }
            sink.feed(encode_frame(next_id, kind, &payload)).await?;
            // Queued calls are fed before the flush, so that many small frames share one write.
            call = waiting.try_recv().ok();
        }
    };
    let read = async {
        while let Some(frame) = stream.next().await {
            let mut frame = frame?;
            if frame.len() < 9 {
                return Err(reset_error("the peer sent a frame without a header"));
            }
            let id = frame.get_u64();
            let kind = frame.get_u8();
            let mut pending = pending.lock();
            if kind == ACKNOWLEDGEMENT {
                window.lock().acknowledge(id);
            } else if let Some(reply) = pending.replies.remove(&id) {
                let result = match kind {
                    REPLY_DONE => Ok(frame.freeze()),
                    _ => Err(CallError::Failed(String::from_utf8_lossy(&frame).into_owned())),
                };
                // The caller may have given up.
                let _ = reply.send(result);
            }
            let is_waiting = pending.is_writing || !pending.replies.is_empty();
            pending.silent_since = is_waiting.then(Instant::now);
        }
        Err(reset_error("the peer closed the connection"))
    };
    let watch = async {
        loop {
            let silent_since = pending.lock().silent_since.unwrap_or_else(Instant::now);
            sleep_until(silent_since + reply_timeout).await;
            let mut pending = pending.lock();
            pending.replies.retain(|_, reply| !reply.is_closed());
            let silent = pending.silent_since.map_or(Duration::ZERO, |since| since.elapsed());
            if silent >= reply_timeout {
                let message = format!("the peer sent nothing for {} ms", silent.as_millis());
                return Err(reset_error(message));
            }
        }
    };
    let ended: io::Result<()> = tokio::select! {
        ended = write => ended,
        ended = read => ended,
        ended = watch => ended,
    };
    let why = ended.err().map_or_else(String::new, |error| error.to_string());
    for (_, reply) in std::mem::take(&mut pending.lock().replies) {
        let _ = reply.send(Err(CallError::Failed(why.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_connection_is_closed_even_if_callers_time_out_first() {
        let reply_timeout = Duration::from_secs(2);
        let (here, _there) = tokio::io::duplex(1 << 16);
        let (calls, mut waiting) = mpsc::channel(1);
        let calling = async {
            for _ in 0..20 {
                let call = Link { calls: calls.clone() }.send(1, Bytes::new());
                let _ = timeout(reply_timeout / 10, call).await;
                tokio::time::sleep(reply_timeout / 4).await;
            }
        };
        let running = async {
            let first = waiting.recv().await.unwrap();
            run_connection(
                with_frame_codec(Paced { connection: Box::new(here), window: Arc::default() }),
                reply_timeout,
                first,
                &mut waiting,
            )
            .await;
        };
        tokio::select! {
            () = calling => panic!("the connection is still open"),
            () = running => {}
        }
    }
}
