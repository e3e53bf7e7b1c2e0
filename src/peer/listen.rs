//! The server side: accepts peers, and hands their requests to a [`Handler`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{SinkExt, StreamExt};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout, timeout_at};

use tallykeep_runtime::log_throttle::LogThrottle;
use tallykeep_types::codec;

use super::{
    Accept, Caller, Connection, Hello, Identity, REPLY_DONE, REPLY_FAILED, Refusal, RequestKind,
    Start, allow_large_frames, framed,
};
use crate::bounds::{
    APPENDS_IN_FLIGHT_MAX, PEER_CONNECTIONS_MAX, PEER_LINE_INTERVAL, PEER_REQUESTS_MAX,
};

/// The timeout for a caller's hello, including its TLS handshake.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection that was idle for this long is closed; a link reconnects when it needs to.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait after a failed accept before the next one.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A request that is answered in order.
pub struct OrderedRequest {
    /// What the caller sent.
    pub payload: Bytes,
    id: u64,
}

impl OrderedRequest {
    /// The reply to this request, for the channel of [`Handler::appends`].
    pub fn reply(self, answer: io::Result<Vec<u8>>) -> Reply {
        Reply { id: self.id, answer }
    }
}

/// The answer to an [`OrderedRequest`].
pub struct Reply {
    id: u64,
    answer: io::Result<Vec<u8>>,
}

/// Handles peers' requests.
pub trait Handler: Send + Sync + 'static {
    /// Handles one request of node `from`. An error is sent back as text.
    fn call(
        &self,
        from: u64,
        kind: RequestKind,
        payload: Bytes,
    ) -> BoxFuture<'static, io::Result<Vec<u8>>>;

    /// Handles the appends of one connection, in order, until `requests` ends. If one gets no reply, the
    /// connection breaks.
    fn appends(
        &self,
        requests: mpsc::Receiver<OrderedRequest>,
        replies: mpsc::Sender<Reply>,
    ) -> BoxFuture<'static, ()>;
}

/// Serves the peers of the node `identity`, until dropped.
pub async fn listen(mut listener: impl Accept, identity: Identity, handler: Arc<dyn Handler>) {
    let places = Arc::new(Semaphore::new(PEER_CONNECTIONS_MAX));
    let refusal_lines = Arc::new(LogThrottle::new(1, PEER_LINE_INTERVAL));
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let Ok(place) = places.clone().acquire_owned().await else { return };
        while connections.try_join_next().is_some() {}
        let handshake = match listener.accept().await {
            Ok(handshake) => handshake,
            Err(error) => {
                // Most likely there are no free file descriptors: some may be closed soon.
                tracing::warn!(%error, "cannot accept a peer");
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            }
        };
        let (identity, handler, refusal_lines) =
            (identity.clone(), handler.clone(), refusal_lines.clone());
        connections.spawn(async move {
            let deadline = Instant::now() + HELLO_TIMEOUT;
            match timeout_at(deadline, handshake).await {
                Ok(Ok((connection, caller))) => {
                    let local = Local { identity: &identity, refusal_lines: &refusal_lines };
                    if let Err(error) =
                        serve_connection(connection, caller, deadline, local, handler).await
                    {
                        tracing::debug!(%error, "a peer's connection ended");
                    }
                }
                Ok(Err(error)) => log_refusal(&refusal_lines, None, &error.to_string()),
                Err(_) => log_refusal(&refusal_lines, None, "TLS handshake timed out"),
            }
            drop(place);
        });
    }
}

/// Logs that a peer was refused. The lines are throttled, because anybody can cause them.
fn log_refusal(refusal_lines: &LogThrottle, from: Option<u64>, refusal: &str) {
    if let Some(left_out) = refusal_lines.allow() {
        tracing::warn!(from, refusal, left_out, "refused a peer");
    }
}

/// What all connections share.
struct Local<'a> {
    identity: &'a Identity,
    refusal_lines: &'a LogThrottle,
}

async fn serve_connection(
    connection: impl Connection,
    caller: Caller,
    deadline: Instant,
    local: Local<'_>,
    handler: Arc<dyn Handler>,
) -> io::Result<()> {
    let mut connection = framed(connection);
    let Ok(Some(frame)) = timeout_at(deadline, connection.next()).await else { return Ok(()) };
    let hello: Hello = codec::decode(&frame?)?;
    let welcome = admit(&hello, &caller, local.identity);
    connection.send(Bytes::from(codec::encode(&welcome))).await?;
    if let Err(refusal) = welcome {
        log_refusal(local.refusal_lines, Some(hello.from), &refusal.why);
        return Ok(());
    }
    // Frees the certificate, because connections live long.
    drop(caller);
    allow_large_frames(&mut connection);

    let (mut sink, mut stream) = connection.split();
    let (replies, mut done) = mpsc::channel::<Reply>(PEER_REQUESTS_MAX);
    let places = Arc::new(Semaphore::new(PEER_REQUESTS_MAX));
    let write = async {
        while let Some(reply) = done.recv().await {
            sink.feed(frame_of(reply)).await?;
            while let Ok(reply) = done.try_recv() {
                sink.feed(frame_of(reply)).await?;
            }
            sink.flush().await?;
        }
        io::Result::Ok(())
    };
    let read = async {
        // Dropped with the connection, which aborts the tasks.
        let mut tasks = tokio::task::JoinSet::new();
        let (appends, ordered) = mpsc::channel(APPENDS_IN_FLIGHT_MAX * 2);
        let mut ordered = Some(ordered);
        // A peer that vanished must not hold its connection for ever.
        while let Some(frame) = timeout(IDLE_TIMEOUT, stream.next()).await? {
            let mut frame = frame?;
            if frame.len() < 9 {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "received a frame without a header",
                ));
            }
            let (id, kind) = (frame.get_u64(), frame.get_u8());
            let payload = frame.freeze();
            while tasks.try_join_next().is_some() {}
            match RequestKind::from_byte(kind) {
                Some(RequestKind::Append) => {
                    if let Some(ordered) = ordered.take() {
                        tasks.spawn(handler.appends(ordered, replies.clone()));
                    }
                    appends
                        .send(OrderedRequest { payload, id })
                        .await
                        .map_err(|_| io::Error::other("the append stream ended"))?;
                }
                Some(kind) => {
                    if kind == RequestKind::Status {
                        local.identity.heard_from(&hello);
                    }
                    let place = places.clone().acquire_owned().await;
                    let call = handler.call(hello.from, kind, payload);
                    let replies = replies.clone();
                    tasks.spawn(async move {
                        let answer = call.await;
                        replies.send(Reply { id, answer }).await.ok();
                        drop(place);
                    });
                }
                None => {
                    let answer = Err(io::Error::other(format!("unknown request kind {kind}")));
                    replies.send(Reply { id, answer }).await.ok();
                }
            }
        }
        Ok(())
    };
    tokio::select! {
        // Reads are polled first, because a process that has already disconnected was not displaced by its successor.
        biased;
        ended = read => ended,
        ended = write => ended,
        () = local.identity.wait_until_refused(&hello) => {
            local.identity.displace(&hello, false);
            Ok(())
        }
    }
}

fn admit(hello: &Hello, caller: &Caller, identity: &Identity) -> Result<Option<Start>, Refusal> {
    caller
        .is_node(hello.from)
        .map_err(|why| format!("cannot authenticate the peer as node {}: {why}", hello.from))?;
    identity.admit(hello)
}

fn frame_of(reply: Reply) -> Bytes {
    let (kind, payload) = match reply.answer {
        Ok(payload) => (REPLY_DONE, payload),
        Err(error) => (REPLY_FAILED, error.to_string().into_bytes()),
    };
    let mut frame = BytesMut::with_capacity(9 + payload.len());
    frame.put_u64(reply.id);
    frame.put_u8(kind);
    frame.put_slice(&payload);
    frame.freeze()
}
