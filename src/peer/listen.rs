//! The server side: accepts peers, and hands their requests to a [`Router`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::{FutureExt, SinkExt, StreamExt, stream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout, timeout_at};

use tallykeep_primitives::codec;
use tallykeep_runtime::log_throttle::LogThrottle;

use crate::WELCOME;

use super::{
    Accept, Caller, Connection, Hello, HelloRejection, Identity, REPLY_DONE, REPLY_FAILED, Router,
    Start, allow_large_frames, encode_frame, with_frame_codec,
};
use crate::bounds::{
    APPENDS_IN_FLIGHT_MAX, PEER_CONNECTIONS_MAX, PEER_LINE_INTERVAL, PEER_REQUESTS_MAX,
};

/// The timeout for receiving a caller's first frame, including the TLS handshake.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection that was idle for this long is closed; a link reconnects when it needs to.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait after a failed accept before the next one.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A reply to a peer, with the id of the request that it belongs to.
struct Reply {
    id: u64,
    result: io::Result<Vec<u8>>,
}

/// Accepts connections from peers, and dispatches their requests to `router`. Runs until dropped.
pub async fn listen(mut listener: impl Accept, identity: Identity, router: Router) {
    let router = Arc::new(router);
    let permits = Arc::new(Semaphore::new(PEER_CONNECTIONS_MAX));
    let throttle = Arc::new(LogThrottle::new(1, PEER_LINE_INTERVAL));
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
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
        let (identity, router, throttle) = (identity.clone(), router.clone(), throttle.clone());
        connections.spawn(async move {
            let deadline = Instant::now() + HELLO_TIMEOUT;
            match timeout_at(deadline, handshake).await {
                Ok(Ok((connection, caller))) => {
                    let lines = &*throttle;
                    let served =
                        serve_connection(connection, caller, deadline, &identity, lines, &router);
                    if let Err(error) = served.await {
                        tracing::debug!(%error, "a peer's connection ended");
                    }
                }
                Ok(Err(error)) => log_rejection(&throttle, None, &error.to_string()),
                Err(_) => log_rejection(&throttle, None, "TLS handshake timed out"),
            }
            drop(permit);
        });
    }
}

/// Logs that a peer was rejected. The log lines are throttled, because an attacker can trigger them.
fn log_rejection(throttle: &LogThrottle, from: Option<u64>, rejection: &str) {
    if let Some(left_out) = throttle.try_acquire() {
        tracing::warn!(from, rejection, left_out, "rejected a peer");
    }
}

async fn serve_connection(
    connection: impl Connection,
    caller: Caller,
    deadline: Instant,
    identity: &Identity,
    throttle: &LogThrottle,
    router: &Router,
) -> io::Result<()> {
    let mut connection = with_frame_codec(connection);
    let Ok(Some(frame)) = timeout_at(deadline, connection.next()).await else { return Ok(()) };
    let hello: Hello = codec::decode(&frame?)?;
    let welcome = authenticate(&hello, &caller, identity);
    connection.send(Bytes::from(WELCOME.encode(&welcome))).await?;
    if let Err(rejection) = welcome {
        log_rejection(throttle, Some(hello.from), &rejection.why);
        return Ok(());
    }
    // Frees the certificate, because connections live long.
    drop(caller);
    allow_large_frames(&mut connection);

    let (mut sink, mut stream) = connection.split();
    let (replies, mut done) = mpsc::channel::<Reply>(PEER_REQUESTS_MAX);
    let permits = Arc::new(Semaphore::new(PEER_REQUESTS_MAX));
    let write = async {
        while let Some(reply) = done.recv().await {
            sink.feed(encode_reply(reply)).await?;
            while let Ok(reply) = done.try_recv() {
                sink.feed(encode_reply(reply)).await?;
            }
            sink.flush().await?;
        }
        io::Result::Ok(())
    };
    let read = async {
        // Dropped with the connection, which aborts the tasks.
        let mut tasks = tokio::task::JoinSet::new();
        let (in_order, ordered) = mpsc::channel(APPENDS_IN_FLIGHT_MAX * 2);
        let mut ordered = Some(ordered);
        // A peer that has vanished must not occupy a connection indefinitely.
        while let Some(frame) = timeout(IDLE_TIMEOUT, stream.next()).await? {
            let mut frame = frame?;
            if frame.len() < 9 {
                let message = "received a frame without a header";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            let (id, kind) = (frame.get_u64(), frame.get_u8());
            while tasks.try_join_next().is_some() {}
            let options = router.options(kind);
            let reply = router.dispatch(hello.from, kind, frame.freeze());
            let reply = reply.map(move |result| Reply { id, result });
            if options.is_some_and(|options| options.is_periodic) {
                identity.record_contact(&hello);
            }
            if options.is_some_and(|options| options.is_ordered) {
                if let Some(ordered) = ordered.take() {
                    tasks.spawn(reply_in_order(ordered, replies.clone()));
                }
                let sent = in_order.send(reply).await;
                sent.map_err(|_| io::Error::other("the append stream ended"))?;
            } else {
                let permit = permits.clone().acquire_owned().await;
                let replies = replies.clone();
                tasks.spawn(async move {
                    replies.send(reply.await).await.ok();
                    drop(permit);
                });
            }
        }
        Ok(())
    };
    tokio::select! {
        // Reads are polled first, because a process that has already disconnected was not displaced by its successor.
        biased;
        ended = read => ended,
        ended = write => ended,
        () = identity.wait_until_caller_invalid(&hello) => {
            identity.record_replaced_process(&hello, false);
            Ok(())
        }
    }
}

/// Runs the handlers of one connection's ordered RPCs, and sends their replies in the order of the requests.
async fn reply_in_order(
    mut handlers: mpsc::Receiver<impl Future<Output = Reply>>,
    replies: mpsc::Sender<Reply>,
) {
    // `buffered` polls new futures in order. So openraft gets the appends in the connection's order, but one does not
    // wait until the previous one is synced.
    let handlers = stream::poll_fn(|context| handlers.poll_recv(context));
    let mut completed = handlers.buffered(APPENDS_IN_FLIGHT_MAX);
    while let Some(reply) = completed.next().await {
        if replies.send(reply).await.is_err() {
            return;
        }
    }
}

fn authenticate(
    hello: &Hello,
    caller: &Caller,
    identity: &Identity,
) -> Result<Option<Start>, HelloRejection> {
    caller
        .check_node_id(hello.from)
        .map_err(|why| format!("cannot authenticate the peer as node {}: {why}", hello.from))?;
    identity.accept_hello(hello)
}

fn encode_reply(reply: Reply) -> Bytes {
    match reply.result {
        Ok(payload) => encode_frame(reply.id, REPLY_DONE, &payload),
        Err(error) => encode_frame(reply.id, REPLY_FAILED, error.to_string().as_bytes()),
    }
}
