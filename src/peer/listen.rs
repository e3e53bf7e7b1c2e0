//! The server side: accepts peers, and hands their requests to a [`Router`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::{FutureExt, SinkExt, StreamExt, stream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::io::InspectReader;

use tallykeep_primitives::codec;
use tallykeep_runtime::log_throttle::LogThrottle;

use crate::WELCOME;

use super::{
    ACKNOWLEDGEMENT, Accept, Caller, Connection, Hello, HelloRejection, Identity, REPLY_DONE,
    REPLY_FAILED, Router, Start, allow_large_frames, encode_frame, network_of, with_frame_codec,
};
use crate::bounds::{
    APPENDS_IN_FLIGHT_MAX, PEER_CONNECTIONS_MAX, PEER_LINE_INTERVAL, PEER_REQUESTS_MAX,
};
use crate::flow::ACKNOWLEDGE_BYTES;

/// The timeout for receiving a caller's first frame, including the TLS handshake.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection that was idle for this long is closed; a link reconnects when it needs to.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// A new connection is not closed to make room for another before it is this old, so that a peer can finish its
/// handshake even during a flood from its own address. It is short enough to work off a full listen backlog within a
/// peer's timeout for connecting.
const NEWCOMER_AGE_MIN: Duration = Duration::from_millis(25);
/// How long the connection of a removed node stays open for the replies to its earlier requests, such as the request to
/// remove it. Its later requests are ignored.
const LAST_REPLIES_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait after a failed accept before the next one.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A reply to a peer, with the id of the request that it belongs to.
struct Reply {
    id: u64,
    result: io::Result<Vec<u8>>,
}

/// An accepted connection that is not known to have delivered a request. A peer connects only when it has one to send.
struct Newcomer {
    accepted: Instant,
    has_called: Arc<AtomicBool>,
    task: AbortHandle,
}

/// The newcomers from each network, oldest first.
type Newcomers = BTreeMap<[u8; 16], VecDeque<Newcomer>>;

/// Waits until there is room for another connection. If necessary, closes the oldest newcomer of the network that has
/// the most. Rejecting new connections instead would let idle ones keep the peers out.
async fn make_room(connections: &mut JoinSet<()>, newcomers: &mut Newcomers) {
    loop {
        while connections.try_join_next().is_some() {}
        newcomers.retain(|_, queue| {
            queue.retain(|it| !it.has_called.load(Ordering::Relaxed) && !it.task.is_finished());
            !queue.is_empty()
        });
        if connections.len() < PEER_CONNECTIONS_MAX {
            return;
        }
        let longest = newcomers.values().max_by_key(|it| (it.len(), Reverse(it[0].accepted)));
        if let Some(oldest) = longest.and_then(VecDeque::front) {
            if oldest.accepted.elapsed() < NEWCOMER_AGE_MIN {
                sleep_until(oldest.accepted + NEWCOMER_AGE_MIN).await;
                continue;
            }
            oldest.task.abort();
        }
        connections.join_next().await;
    }
}

/// Accepts connections from peers, and dispatches their requests to `router`. Runs until dropped.
pub async fn listen(mut listener: impl Accept, identity: Identity, router: Router) {
    let router = Arc::new(router);
    let throttle = Arc::new(LogThrottle::new(1, PEER_LINE_INTERVAL));
    let mut connections = JoinSet::new();
    let mut newcomers = Newcomers::new();
    loop {
        make_room(&mut connections, &mut newcomers).await;
        let (handshake, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Most likely there are no free file descriptors: some may be closed soon.
                tracing::warn!(%error, "cannot accept a peer");
                sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            }
        };
        let identity = identity.clone();
        let router = router.clone();
        let throttle = throttle.clone();
        let accepted = Instant::now();
        let has_called = Arc::new(AtomicBool::new(false));
        let deadline = accepted + HELLO_TIMEOUT;
        let called = has_called.clone();
        let task = connections.spawn(async move {
            match timeout_at(deadline, handshake).await {
                Ok(Ok((connection, caller))) => {
                    let served = serve_connection(
                        connection, caller, deadline, &called, &identity, &throttle, &router,
                    );
                    if let Err(error) = served.await {
                        tracing::debug!(%error, "a peer's connection ended");
                    }
                }
                Ok(Err(error)) => log_rejection(&throttle, None, &error.to_string()),
                Err(_) => log_rejection(&throttle, None, "TLS handshake timed out"),
            }
        });
        let newcomer = Newcomer { accepted, has_called, task };
        newcomers.entry(network_of(from)).or_default().push_back(newcomer);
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
    has_called: &AtomicBool,
    identity: &Identity,
    throttle: &LogThrottle,
    router: &Router,
) -> io::Result<()> {
    let (read_counter, mut bytes_read) = watch::channel(0);
    let connection = InspectReader::new(connection, move |bytes: &[u8]| {
        read_counter.send_if_modified(|total: &mut u64| {
            let acknowledgements = *total / ACKNOWLEDGE_BYTES;
            *total += bytes.len() as u64;
            *total / ACKNOWLEDGE_BYTES > acknowledgements
        });
    });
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
        loop {
            let frame = tokio::select! {
                biased;
                Ok(()) = bytes_read.changed() => {
                    encode_frame(*bytes_read.borrow_and_update(), ACKNOWLEDGEMENT, &[])
                }
                Some(reply) = done.recv() => encode_reply(reply),
                else => break,
            };
            sink.feed(frame).await?;
            while let Ok(reply) = done.try_recv() {
                sink.feed(encode_reply(reply)).await?;
            }
            sink.flush().await?;
        }
        io::Result::Ok(())
    };
    let read = async {
        // Dropped with the connection, which aborts the tasks.
        let mut tasks = JoinSet::new();
        let (in_order, ordered) = mpsc::channel(APPENDS_IN_FLIGHT_MAX * 2);
        let mut ordered = Some(ordered);
        // A peer that has vanished must not occupy a connection indefinitely.
        while let Some(frame) = timeout(IDLE_TIMEOUT, stream.next()).await? {
            let mut frame = frame?;
            if identity.is_removed(hello.from) {
                continue;
            }
            has_called.store(true, Ordering::Relaxed);
            if frame.len() < 9 {
                let message = "received a frame without a header";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            let id = frame.get_u64();
            let kind = frame.get_u8();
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
        biased;
        // Polled first, so that a stream of requests cannot keep the connection open.
        () = identity.wait_until_removed(hello.from).then(|()| sleep(LAST_REPLIES_TIMEOUT)) => Ok(()),
        // Reads come next, because a process that has already disconnected was not displaced by its successor.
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

#[cfg(test)]
mod tests {
    use std::future::{Ready, ready};
    use std::net::IpAddr;

    use tokio::io::{AsyncReadExt, DuplexStream, duplex};
    use tokio_util::codec::{Framed, LengthDelimitedCodec};

    use super::*;
    use crate::Call;

    /// Sleeps for the given number of ms, and replies.
    const SLEEP: Call<u64, ()> = Call::new("SLEEP", 1);

    type Client = Framed<DuplexStream, LengthDelimitedCodec>;
    type Backlog = mpsc::UnboundedReceiver<(DuplexStream, IpAddr)>;

    impl Accept for Backlog {
        type Connection = DuplexStream;
        type Handshake = Ready<io::Result<(DuplexStream, Caller)>>;

        async fn accept(&mut self) -> io::Result<(Self::Handshake, IpAddr)> {
            let (stream, from) = self.recv().await.ok_or(io::ErrorKind::BrokenPipe)?;
            Ok((ready(Ok((stream, Caller::Unauthenticated))), from))
        }
    }

    /// Starts node 1. Returns its identity, and a function that connects to the node from a given
    /// source IP address.
    fn start() -> (Identity, impl Fn(&str) -> Client + Clone) {
        let identity = Identity::new("c", 1, None);
        let mut router = Router::default();
        router.register(SLEEP, &(), async |(), _, ms| {
            sleep(Duration::from_millis(ms)).await;
            Ok(())
        });
        let (arrivals, backlog): (_, Backlog) = mpsc::unbounded_channel();
        tokio::spawn(listen(backlog, identity.clone(), router));
        let connect = move |from: &str| {
            let (here, there) = duplex(1024);
            arrivals.send((there, from.parse().unwrap())).unwrap();
            with_frame_codec(here)
        };
        (identity, connect)
    }

    async fn greet(client: &mut Client, id: u64) -> Option<()> {
        let hello = Identity::new("c", id, None).build_hello(1);
        client.send(Bytes::from(codec::encode(&hello))).await.ok()?;
        WELCOME.decode(&client.next().await?.ok()?).ok()?.ok().map(drop)
    }

    async fn send(client: &mut Client, id: u64, sleep_ms: u64) {
        let frame = encode_frame(id, SLEEP.kind(), &SLEEP.request.encode(&sleep_ms));
        client.send(frame).await.expect("the connection is open");
    }

    /// Returns the request id of the next reply, or `None` once the connection is closed.
    async fn receive(client: &mut Client) -> Option<u64> {
        Some(client.next().await?.ok()?.get_u64())
    }

    #[tokio::test(start_paused = true)]
    async fn a_removed_node_gets_replies_only_to_requests_already_in_flight() {
        let (identity, connect) = start();
        let mut client = connect("10.0.0.2");
        greet(&mut client, 2).await.unwrap();
        send(&mut client, 1, 100).await;
        sleep(Duration::from_millis(10)).await;
        identity.set_removed([2].into());
        let removed = Instant::now();
        send(&mut client, 2, 0).await;
        assert_eq!(greet(&mut connect("10.0.0.2"), 2).await, None);
        assert_eq!((receive(&mut client).await, receive(&mut client).await), (Some(1), None));
        assert!(removed.elapsed() <= 2 * LAST_REPLIES_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_idle_connections_does_not_block_a_peer() {
        // The real peer connects from `address` and waits `handshake_ms` before its hello. If
        // `do_greet` is true, the idle connections send a hello too.
        for (address, handshake_ms, do_greet) in
            [("10.0.0.2", 500, false), ("10.0.0.2", 500, true), ("2001:db8::1", 20, false)]
        {
            let (_, connect) = start();
            let mut established = connect("2001:db8::1");
            greet(&mut established, 3).await.unwrap();
            send(&mut established, 1, 0).await;
            assert_eq!(receive(&mut established).await, Some(1));

            let mut flood = JoinSet::new();
            for host in 0..2 * PEER_CONNECTIONS_MAX {
                let connect = connect.clone();
                flood.spawn(async move {
                    loop {
                        let mut idle = connect(&format!("2001:db8::{host:x}"));
                        if do_greet {
                            greet(&mut idle, 9).await;
                        }
                        idle.get_mut().read_u8().await.unwrap_err();
                    }
                });
            }
            sleep(4 * NEWCOMER_AGE_MIN).await;
            let mut peer = connect(address);
            let began = Instant::now();
            sleep(Duration::from_millis(handshake_ms)).await;
            greet(&mut peer, 2).await.expect(address);
            for client in [&mut peer, &mut established] {
                send(client, 2, 100).await;
                assert_eq!(receive(client).await, Some(2), "{address}");
            }
            assert!(began.elapsed() < Duration::from_secs(1), "{address}");
        }
    }
}
