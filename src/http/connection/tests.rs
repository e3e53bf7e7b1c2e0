//! Tests connection limits, timeouts and shutdown over real sockets.

mod http2;

use std::fs;
use std::net::Ipv4Addr;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::routing::get;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tower::ServiceExt;

use tallykeep_runtime::metrics::metrics;
use tallykeep_trace::Tracer;

use super::limits::has_connection_limit;
use super::*;
use crate::base::budget::Budget;
use crate::bindings::Bindings;
use crate::bounds::{CLIENT_HEAD_BYTES_MAX, CLIENT_UNREAD_BYTES_MAX, DRAIN_TIMEOUT_MIN};
use crate::middleware::tail::Tail;
use crate::middleware::traffic::{Telemetry, Traffic};
use crate::routes::{ROUTER, routes};
use crate::routing::target::Target;

const REQUEST: &[u8] = b"GET /now HTTP/1.1\r\nhost: x\r\n\r\n";
const SLOW_REQUEST: &[u8] = b"GET /slow HTTP/1.1\r\nhost: x\r\n\r\n";

/// A timeout that no test reaches.
const LONG: Duration = Duration::from_secs(3600);
/// A response size that exceeds the socket buffers of the client and the server.
const LARGE_BYTES: usize = 64 * 1024 * 1024;

/// A running test server. `/now` responds immediately, while `/slow` and `/broken` wait until
/// `release` is notified.
struct TestServer {
    address: std::net::SocketAddr,
    /// Notified when `/slow` is requested.
    requested: Arc<Notify>,
    /// Lets `/slow` respond and `/broken` abort.
    release: Arc<Notify>,
    /// Stops the server. The value sent is the time that open connections get to finish.
    stop: oneshot::Sender<Duration>,
    server: JoinHandle<()>,
}

/// Returns options that allow `max` connections, with timeouts that no test reaches.
fn options(max: usize) -> ServerOptions {
    ServerOptions {
        connections: ConnectionLimits { max, max_per_address: None },
        shares: has_connection_limit,
        handshake: LONG,
        first_request: LONG,
        idle: LONG,
        stall: LONG,
    }
}

async fn start(connections_max: usize, first_request: Duration) -> TestServer {
    start_with(ServerOptions { first_request, ..options(connections_max) }, None).await
}

async fn start_with(options: ServerOptions, tls: Option<Arc<ClientTls>>) -> TestServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let requested = Arc::new(Notify::new());
    let release = Arc::new(Notify::new());
    let (stop, stopped) = oneshot::channel();
    let slow = {
        let requested = Arc::clone(&requested);
        let release = Arc::clone(&release);
        move || async move {
            requested.notify_one();
            release.notified().await;
            "slow"
        }
    };
    let broken = {
        let release = Arc::clone(&release);
        move || async move {
            let first = stream::iter([Ok("some")]);
            let then = stream::once(async move {
                release.notified().await;
                Err(io::Error::other("disk"))
            });
            Body::from_stream(first.chain(then))
        }
    };
    let router = Router::new()
        .route("/now", get(|| async { "now" }))
        .route("/large", get(|| async { vec![b'x'; LARGE_BYTES] }))
        .route("/slow", get(slow))
        .route("/broken", get(broken));
    let telemetry = Telemetry { tracer: Tracer::default(), slow_request: LONG };
    let requests = RequestPipeline {
        router: &ROUTER,
        dispatch: Arc::new(move |_: Target, request: Request| {
            Box::pin(router.clone().oneshot(request).map(Result::unwrap))
        }),
        traffic: Traffic::new(
            routes(),
            &Bindings::default_for("test"),
            Tail::new(1, || 0),
            telemetry,
        ),
        guard: None,
        memory: Budget::new("requests", 4 * LARGE_BYTES),
    };
    let stopped = stopped.map(Result::unwrap_or_default);
    let server = tokio::spawn(serve_with_options(options, listener, tls, requests, stopped));
    TestServer { address, requested, release, stop, server }
}

/// Reads until the response ends with `end`.
async fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let mut response = String::new();
    while !response.ends_with(end) {
        let mut piece = [0; 1024];
        let read = stream.read(&mut piece).await.unwrap();
        assert!(read > 0, "the connection ended after {response:?}");
        response.push_str(std::str::from_utf8(&piece[..read]).unwrap());
    }
    response
}

/// Opens a connection, and completes one request on it.
async fn served_client(running: &TestServer) -> TcpStream {
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(REQUEST).await.unwrap();
    read_until(&mut client, "now").await;
    client
}

async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn shutdown_finishes_active_requests_and_closes_idle_connections() {
    let running = start(10, LONG).await;
    let mut idle = served_client(&running).await;
    let mut busy = TcpStream::connect(running.address).await.unwrap();
    busy.write_all(REQUEST).await.unwrap();
    assert!(!read_until(&mut busy, "now").await.contains("connection: close"));
    busy.write_all(SLOW_REQUEST).await.unwrap();
    running.requested.notified().await;
    // Send a request just before the shutdown. It must be served even if the server has not
    // accepted the connection yet.
    let mut late = TcpStream::connect(running.address).await.unwrap();
    late.write_all(REQUEST).await.unwrap();

    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    assert!(read_to_end(&mut late).await.ends_with("now"));
    assert_eq!(read_to_end(&mut idle).await, "");
    assert!(TcpStream::connect(running.address).await.is_err());
    running.release.notify_one();
    let response = read_to_end(&mut busy).await;
    assert!(response.contains("connection: close") && response.ends_with("slow"), "{response}");
    drop((idle, busy, late));
    running.server.await.unwrap();
}

#[tokio::test]
async fn shutdown_stops_listening_before_it_tells_clients_to_close_their_connections() {
    let running = start(10, LONG).await;
    let mut client = served_client(&running).await;
    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    loop {
        client.write_all(REQUEST).await.unwrap();
        let response = read_until(&mut client, "now").await;
        if response.contains("connection: close") {
            break;
        }
    }
    assert!(TcpStream::connect(running.address).await.is_err());
}

#[tokio::test]
async fn a_draining_server_still_serves_the_next_request_on_an_idle_connection() {
    let running = start(10, LONG).await;
    let mut client = served_client(&running).await;
    running.stop.send(LONG).unwrap();
    sleep(2 * DRAIN_TIMEOUT_MIN).await;
    client.write_all(REQUEST).await.unwrap();
    let response = read_to_end(&mut client).await;
    assert!(response.contains("connection: close") && response.ends_with("now"), "{response}");
    // The server exits as soon as its last connection closes, without waiting for the long drain
    // timeout.
    drop(client);
    running.server.await.unwrap();
}

#[tokio::test]
async fn a_request_sent_after_shutdown_closed_the_connection_gets_eof_instead_of_a_tcp_reset() {
    let running = start(10, LONG).await;
    let mut client = served_client(&running).await;
    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    // Wait until the server closes its side of the connection, and then send a request anyway. The
    // client must see the end of the stream, not a connection reset.
    assert_eq!(read_to_end(&mut client).await, "");
    client.write_all(REQUEST).await.unwrap();
    assert_eq!(read_to_end(&mut client).await, "");
    // The server is waiting only for this client to close, so dropping the client completes the
    // shutdown.
    drop(client);
    running.server.await.unwrap();
}

#[tokio::test]
async fn an_aborted_chunked_response_ends_without_the_terminating_chunk() {
    let running = start(10, LONG).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(b"GET /broken HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let response = read_until(&mut client, "some\r\n").await;
    assert!(response.contains("transfer-encoding: chunked"), "{response}");
    running.release.notify_one();
    // The terminating empty chunk must be missing, so that the client can tell that the body is
    // incomplete.
    assert_eq!(read_to_end(&mut client).await, "");
}

#[tokio::test]
async fn a_rejected_request_gets_a_connection_close_header_only_if_its_body_cannot_be_drained() {
    let running = start(10, LONG).await;
    for (path, status) in [("/nothing", "404 Not Found"), ("/now", "405 Method Not Allowed")] {
        let head = |headers: &str| format!("POST {path} HTTP/1.1\r\nhost: x\r\n{headers}\r\n");
        let rejected = format!("HTTP/1.1 {status}\r\n");
        // Send the headers and the body in separate writes, as many clients do.
        let mut client = TcpStream::connect(running.address).await.unwrap();
        for _ in 0..3 {
            client.write_all(head("content-length: 4\r\n").as_bytes()).await.unwrap();
            client.write_all(b"body").await.unwrap();
            client.write_all(REQUEST).await.unwrap();
            let responses = read_until(&mut client, "now").await;
            assert!(responses.starts_with(&rejected), "{responses}");
            assert!(!responses.contains("connection: close"), "{responses}");
        }
        // The server must send `connection: close` in three cases: the body is incomplete, the body
        // is too long to drain, or the client is waiting for `100 Continue`.
        let long = vec![b'x'; CLIENT_UNREAD_BYTES_MAX + 1];
        for (headers, body) in [
            ("content-length: 4\r\n".to_owned(), &b"bo"[..]),
            (format!("content-length: {}\r\n", long.len()), &long),
            ("content-length: 4\r\nexpect: 100-continue\r\n".to_owned(), b""),
        ] {
            let mut client = TcpStream::connect(running.address).await.unwrap();
            client.write_all(head(&headers).as_bytes()).await.unwrap();
            client.write_all(body).await.unwrap();
            let response = read_to_end(&mut client).await;
            assert!(response.starts_with(&rejected), "{headers}: {response}");
            assert!(response.contains("\r\nconnection: close\r\n"), "{headers}: {response}");
        }
    }
}

#[tokio::test]
async fn a_connection_over_the_limit_gets_503_until_another_closes() {
    let running = start(1, LONG).await;
    let first = served_client(&running).await;
    let mut second = TcpStream::connect(running.address).await.unwrap();
    let response = read_to_end(&mut second).await;
    assert!(response.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{response}");
    assert!(response.contains("\r\nretry-after: 1\r\n"), "{response}");
    drop(first);
    while probe_status(&running).await.as_deref() != Some("HTTP/1.1 200") {}
}

/// Sends a request on a new connection, and returns the start of the status line. Returns `None` if the connection
/// breaks.
async fn probe_status(running: &TestServer) -> Option<String> {
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(REQUEST).await.ok()?;
    let mut status = [0; 12];
    client.read_exact(&mut status).await.ok()?;
    Some(String::from_utf8(status.into()).unwrap())
}

#[tokio::test]
async fn connections_are_limited_per_client_address() {
    for (max, max_per_address, share) in [(10, Some(2), 2), (6, None, 3), (6, Some(5), 3)] {
        let connections = ConnectionLimits { max, max_per_address };
        let running =
            start_with(ServerOptions { connections, shares: |_| true, ..options(10) }, None).await;
        let rejected = || metrics().http_address_rejected_connections.get();
        let before = rejected();
        let mut held = Vec::new();
        for _ in 0..share {
            held.push(served_client(&running).await);
        }
        let mut next = TcpStream::connect(running.address).await.unwrap();
        let response = read_to_end(&mut next).await;
        assert!(response.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{response}");
        assert!(response.contains("this address has too many connections"), "{response}");
        assert!(rejected() > before);
        held.pop();
        while probe_status(&running).await.as_deref() != Some("HTTP/1.1 200") {}
    }
}

#[tokio::test]
async fn loopback_connections_are_exempt_from_the_per_address_limit() {
    let connections = ConnectionLimits { max: 10, max_per_address: Some(1) };
    let running = start_with(ServerOptions { connections, ..options(10) }, None).await;
    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(served_client(&running).await);
    }
}

#[tokio::test]
async fn a_client_that_stops_reading_is_disconnected() {
    let stall = Duration::from_millis(50);
    let running = start_with(ServerOptions { stall, ..options(1) }, None).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(b"GET /large HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    // The stalled client occupies the only connection slot, so a probe succeeds only after the
    // server disconnects that client.
    while probe_status(&running).await.as_deref() != Some("HTTP/1.1 200") {}
    let mut received = Vec::new();
    let _ = client.read_to_end(&mut received).await;
    assert!(
        received.starts_with(b"HTTP/1.1 200") && received.len() < LARGE_BYTES,
        "{}",
        received.len()
    );
}

#[tokio::test]
async fn oversized_request_headers_are_rejected_with_431() {
    let running = start(10, LONG).await;
    let request_status = async |headers: String| {
        let mut client = TcpStream::connect(running.address).await.unwrap();
        let head = format!("GET /now HTTP/1.1\r\nhost: x\r\n{headers}connection: close\r\n\r\n");
        // Ignore write errors, because the server may close before it has read the whole request.
        let _ = client.write_all(head.as_bytes()).await;
        let mut status = [0; 12];
        client.read_exact(&mut status).await.unwrap();
        String::from_utf8(status.into()).unwrap()
    };
    let max = CLIENT_HEAD_BYTES_MAX as usize;
    assert_eq!(request_status(format!("x: {}\r\n", "x".repeat(max - 1024))).await, "HTTP/1.1 200");
    // hyper accepts a larger head if it fits in the read buffer, whose capacity grows by doubling.
    assert_eq!(request_status(format!("x: {}\r\n", "x".repeat(2 * max))).await, "HTTP/1.1 431");
    // hyper allows 100 headers and the request already has two, so 98 more is the maximum.
    assert_eq!(request_status("x: x\r\n".repeat(98)).await, "HTTP/1.1 200");
    assert_eq!(request_status("x: x\r\n".repeat(99)).await, "HTTP/1.1 431");
}

#[tokio::test]
async fn a_client_that_sends_no_request_is_disconnected() {
    let running = start(10, Duration::from_millis(1)).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    // This byte could start either an HTTP/1 request or the HTTP/2 preface, so the server is left
    // waiting to detect the protocol.
    client.write_all(b"P").await.unwrap();
    assert_eq!(read_to_end(&mut client).await, "");
}

fn over_tls(handshake: Duration) -> (ServerOptions, Option<Arc<ClientTls>>, tallykeep_tls::Trust) {
    let dir = tempfile::tempdir().unwrap();
    let certified = rcgen::generate_simple_self_signed([Ipv4Addr::LOCALHOST.to_string()]).unwrap();
    let files = tallykeep_tls::Files {
        issuance: None,
        ca: None,
        certificate: dir.path().join("node.crt"),
        key: dir.path().join("node.key"),
    };
    fs::write(&files.certificate, certified.cert.pem()).unwrap();
    fs::write(&files.key, certified.signing_key.serialize_pem()).unwrap();
    let trust = tallykeep_tls::Trust::from_file(&files.certificate).unwrap();
    let clients = ClientTls::load(files, None).unwrap().0;
    (ServerOptions { handshake, ..options(10) }, Some(Arc::new(clients)), trust)
}

#[tokio::test]
async fn a_tls_client_is_served_and_closed_cleanly() {
    let (options, clients, trust) = over_tls(LONG);
    let running = start_with(options, clients).await;
    let stream = TcpStream::connect(running.address).await.unwrap();
    let mut client = trust.connect("127.0.0.1", stream).await.unwrap();
    for _ in 0..2 {
        client.write_all(REQUEST).await.unwrap();
        let mut response = vec![0; 1024];
        let mut length = 0;
        while !response[..length].ends_with(b"now") {
            length += client.read(&mut response[length..]).await.unwrap();
        }
    }
    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    // This read would fail if the server had closed without a TLS close_notify.
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    drop(client);
    running.server.await.unwrap();
}

#[tokio::test]
async fn plain_http_on_a_tls_port_gets_an_error() {
    let (options, clients, _) = over_tls(LONG);
    let running = start_with(options, clients).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(REQUEST).await.unwrap();
    let response = read_to_end(&mut client).await;
    assert!(response.starts_with("HTTP/1.1 400 Bad Request\r\n"), "{response}");
    assert!(response.contains("not_tls") && response.contains("https://"), "{response}");
}

#[tokio::test]
async fn an_unfinished_tls_handshake_times_out() {
    let (options, clients, _) = over_tls(Duration::from_millis(50));
    let running = start_with(options, clients).await;
    for partial_hello in [&b""[..], b"\x16", b"\x16\x03\x01\x02\x00\x01"] {
        let mut client = TcpStream::connect(running.address).await.unwrap();
        client.write_all(partial_hello).await.unwrap();
        // The connection may be reset instead of closed, because the server has not read everything.
        let ended = client.read(&mut [0]).await;
        assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
    }
    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    running.server.await.unwrap();
}

#[tokio::test]
async fn shutdown_does_not_wait_for_a_tls_handshake() {
    let (options, clients, _) = over_tls(LONG);
    let running = start_with(options, clients).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(b"\x16").await.unwrap();
    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    running.server.await.unwrap();
    assert!(matches!(client.read(&mut [0]).await, Ok(0) | Err(_)));
}

#[tokio::test]
async fn a_tls_connection_over_the_limit_is_closed_until_a_slot_is_free() {
    let (options, clients, trust) = over_tls(LONG);
    let connections = ConnectionLimits { max: 1, max_per_address: None };
    let running = start_with(ServerOptions { connections, ..options }, clients).await;
    // An unfinished handshake occupies the only connection slot.
    let mut first = TcpStream::connect(running.address).await.unwrap();
    first.write_all(b"\x16").await.unwrap();
    let mut second = TcpStream::connect(running.address).await.unwrap();
    assert!(matches!(second.read(&mut [0]).await, Ok(0) | Err(_)));
    drop(first);
    loop {
        let next = TcpStream::connect(running.address).await.unwrap();
        let Ok(mut next) = trust.connect("127.0.0.1", next).await else { continue };
        next.write_all(REQUEST).await.unwrap();
        let mut response = [0; 12];
        next.read_exact(&mut response).await.unwrap();
        assert_eq!(&response, b"HTTP/1.1 200");
        break;
    }
}
