//! Clients that connect, wait, disconnect, and send too much or at the wrong time, over real sockets.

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

const ASK: &[u8] = b"GET /now HTTP/1.1\r\nhost: x\r\n\r\n";
const ASK_SLOW: &[u8] = b"GET /slow HTTP/1.1\r\nhost: x\r\n\r\n";

/// Longer than any test.
const LONG: Duration = Duration::from_secs(3600);
/// More than the system's buffers between a client and its server hold.
const LARGE_BYTES: usize = 64 * 1024 * 1024;

/// A test server: `/now` responds immediately, `/slow` responds after `let_go`, and `/broken` aborts after `let_go`.
struct TestServer {
    address: std::net::SocketAddr,
    /// Notified when `/slow` is requested.
    asked: Arc<Notify>,
    /// Lets `/slow` respond and `/broken` abort.
    let_go: Arc<Notify>,
    /// Takes the drain timeout.
    stop: oneshot::Sender<Duration>,
    server: JoinHandle<()>,
}

/// No limit that a test would reach, except the number of connections.
fn bounds(max: usize) -> ServerOptions {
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
    start_as(ServerOptions { first_request, ..bounds(connections_max) }, None).await
}

async fn start_as(bounds: ServerOptions, tls: Option<Arc<ClientTls>>) -> TestServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (asked, let_go) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (stop, stopped) = oneshot::channel();
    let slow = {
        let (asked, let_go) = (Arc::clone(&asked), Arc::clone(&let_go));
        move || async move {
            asked.notify_one();
            let_go.notified().await;
            "slow"
        }
    };
    let broken = {
        let let_go = Arc::clone(&let_go);
        move || async move {
            let first = stream::iter([Ok("some")]);
            let then = stream::once(async move {
                let_go.notified().await;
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
    let server = tokio::spawn(serve_with_options(bounds, listener, tls, requests, stopped));
    TestServer { address, asked, let_go, stop, server }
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
    client.write_all(ASK).await.unwrap();
    read_until(&mut client, "now").await;
    client
}

async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn a_stop_finishes_what_is_under_way_and_closes_what_is_idle() {
    let running = start(10, LONG).await;
    let mut idle = served_client(&running).await;
    let mut busy = TcpStream::connect(running.address).await.unwrap();
    busy.write_all(ASK).await.unwrap();
    assert!(!read_until(&mut busy, "now").await.contains("connection: close"));
    busy.write_all(ASK_SLOW).await.unwrap();
    running.asked.notified().await;
    // Connected, and with its request sent, but perhaps not yet accepted.
    let mut late = TcpStream::connect(running.address).await.unwrap();
    late.write_all(ASK).await.unwrap();

    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    assert!(read_to_end(&mut late).await.ends_with("now"));
    assert_eq!(read_to_end(&mut idle).await, "");
    assert!(TcpStream::connect(running.address).await.is_err());
    running.let_go.notify_one();
    let response = read_to_end(&mut busy).await;
    assert!(response.contains("connection: close") && response.ends_with("slow"), "{response}");
    drop((idle, busy, late));
    running.server.await.unwrap();
}

#[tokio::test]
async fn a_client_that_is_asked_to_close_cannot_reconnect() {
    let running = start(10, LONG).await;
    let mut client = served_client(&running).await;
    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    loop {
        client.write_all(ASK).await.unwrap();
        let response = read_until(&mut client, "now").await;
        if response.contains("connection: close") {
            break;
        }
    }
    assert!(TcpStream::connect(running.address).await.is_err());
}

#[tokio::test]
async fn a_drain_keeps_an_idle_connection_for_its_next_request() {
    let running = start(10, LONG).await;
    let mut client = served_client(&running).await;
    running.stop.send(LONG).unwrap();
    sleep(2 * DRAIN_TIMEOUT_MIN).await;
    client.write_all(ASK).await.unwrap();
    let response = read_to_end(&mut client).await;
    assert!(response.contains("connection: close") && response.ends_with("now"), "{response}");
    // The drain ends with its last connection.
    drop(client);
    running.server.await.unwrap();
}

#[tokio::test]
async fn a_request_that_crosses_the_close_finds_a_clean_end() {
    let running = start(10, LONG).await;
    let mut client = served_client(&running).await;
    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    // The node's half is closed now, but the client may not have noticed.
    assert_eq!(read_to_end(&mut client).await, "");
    client.write_all(ASK).await.unwrap();
    assert_eq!(read_to_end(&mut client).await, "");
    // The server now waits only for the client.
    drop(client);
    running.server.await.unwrap();
}

#[tokio::test]
async fn a_body_that_breaks_off_never_looks_complete() {
    let running = start(10, LONG).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(b"GET /broken HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let response = read_until(&mut client, "some\r\n").await;
    assert!(response.contains("transfer-encoding: chunked"), "{response}");
    running.let_go.notify_one();
    // The connection closes without the last, empty chunk.
    assert_eq!(read_to_end(&mut client).await, "");
}

#[tokio::test]
async fn an_early_rejection_keeps_the_connection_usable_or_announces_the_close() {
    let running = start(10, LONG).await;
    for (path, status) in [("/nothing", "404 Not Found"), ("/now", "405 Method Not Allowed")] {
        let head = |headers: &str| format!("POST {path} HTTP/1.1\r\nhost: x\r\n{headers}\r\n");
        let rejected = format!("HTTP/1.1 {status}\r\n");
        // The body follows the head in a separate write, as many clients send it.
        let mut client = TcpStream::connect(running.address).await.unwrap();
        for _ in 0..3 {
            client.write_all(head("content-length: 4\r\n").as_bytes()).await.unwrap();
            client.write_all(b"body").await.unwrap();
            client.write_all(ASK).await.unwrap();
            let responses = read_until(&mut client, "now").await;
            assert!(responses.starts_with(&rejected), "{responses}");
            assert!(!responses.contains("connection: close"), "{responses}");
        }
        // The body does not arrive, is too long to wait for, or waits for `100 Continue`.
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
async fn an_excess_connection_gets_503_until_a_slot_is_free() {
    let running = start(1, LONG).await;
    let first = served_client(&running).await;
    let mut second = TcpStream::connect(running.address).await.unwrap();
    let response = read_to_end(&mut second).await;
    assert!(response.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{response}");
    assert!(response.contains("\r\nretry-after: 1\r\n"), "{response}");
    drop(first);
    while status_of_another(&running).await.as_deref() != Some("HTTP/1.1 200") {}
}

/// Sends a request on a new connection, and returns the start of the status line. Returns `None` if the connection
/// breaks.
async fn status_of_another(running: &TestServer) -> Option<String> {
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(ASK).await.ok()?;
    let mut status = [0; 12];
    client.read_exact(&mut status).await.ok()?;
    Some(String::from_utf8(status.into()).unwrap())
}

#[tokio::test]
async fn an_address_has_its_share_of_connections() {
    for (max, max_per_address, share) in [(10, Some(2), 2), (6, None, 3), (6, Some(5), 3)] {
        let connections = ConnectionLimits { max, max_per_address };
        let running =
            start_as(ServerOptions { connections, shares: |_| true, ..bounds(10) }, None).await;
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
        while status_of_another(&running).await.as_deref() != Some("HTTP/1.1 200") {}
    }
}

#[tokio::test]
async fn this_machine_s_own_connections_are_not_counted() {
    let connections = ConnectionLimits { max: 10, max_per_address: Some(1) };
    let running = start_as(ServerOptions { connections, ..bounds(10) }, None).await;
    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(served_client(&running).await);
    }
}

#[tokio::test]
async fn a_client_that_takes_nothing_is_not_kept() {
    let stall = Duration::from_millis(50);
    let running = start_as(ServerOptions { stall, ..bounds(1) }, None).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(b"GET /large HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    // The client holds the only connection until the server gives up.
    while status_of_another(&running).await.as_deref() != Some("HTTP/1.1 200") {}
    let mut taken = Vec::new();
    let _ = client.read_to_end(&mut taken).await;
    assert!(taken.starts_with(b"HTTP/1.1 200") && taken.len() < LARGE_BYTES, "{}", taken.len());
}

#[tokio::test]
async fn a_head_is_bounded() {
    let running = start(10, LONG).await;
    let ask = async |headers: String| {
        let mut client = TcpStream::connect(running.address).await.unwrap();
        let head = format!("GET /now HTTP/1.1\r\nhost: x\r\n{headers}connection: close\r\n\r\n");
        // The server may close before it has read all of it.
        let _ = client.write_all(head.as_bytes()).await;
        let mut status = [0; 12];
        client.read_exact(&mut status).await.unwrap();
        String::from_utf8(status.into()).unwrap()
    };
    let max = CLIENT_HEAD_BYTES_MAX as usize;
    assert_eq!(ask(format!("x: {}\r\n", "x".repeat(max - 1024))).await, "HTTP/1.1 200");
    assert_eq!(ask(format!("x: {}\r\n", "x".repeat(max))).await, "HTTP/1.1 431");
    // hyper allows 100 headers, and the request has two others.
    assert_eq!(ask("x: x\r\n".repeat(98)).await, "HTTP/1.1 200");
    assert_eq!(ask("x: x\r\n".repeat(99)).await, "HTTP/1.1 431");
}

#[tokio::test]
async fn a_client_that_says_nothing_is_not_kept() {
    let running = start(10, Duration::from_millis(1)).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    // This could still become HTTP/1 or HTTP/2.
    client.write_all(b"P").await.unwrap();
    assert_eq!(read_to_end(&mut client).await, "");
}

fn over_tls(handshake: Duration) -> (ServerOptions, Option<Arc<ClientTls>>, tallykeep_tls::Trust) {
    let dir = tempfile::tempdir().unwrap();
    let shown = rcgen::generate_simple_self_signed([Ipv4Addr::LOCALHOST.to_string()]).unwrap();
    let files = tallykeep_tls::Files {
        issuance: None,
        ca: None,
        certificate: dir.path().join("node.crt"),
        key: dir.path().join("node.key"),
    };
    fs::write(&files.certificate, shown.cert.pem()).unwrap();
    fs::write(&files.key, shown.signing_key.serialize_pem()).unwrap();
    let trust = tallykeep_tls::Trust::from_file(&files.certificate).unwrap();
    let clients = ClientTls::load(files).unwrap().0;
    (ServerOptions { handshake, ..bounds(10) }, Some(Arc::new(clients)), trust)
}

#[tokio::test]
async fn a_tls_client_is_served_and_closed_cleanly() {
    let (bounds, clients, trust) = over_tls(LONG);
    let running = start_as(bounds, clients).await;
    let stream = TcpStream::connect(running.address).await.unwrap();
    let mut client = trust.connect("127.0.0.1", stream).await.unwrap();
    for _ in 0..2 {
        client.write_all(ASK).await.unwrap();
        let mut response = vec![0; 1024];
        let mut length = 0;
        while !response[..length].ends_with(b"now") {
            length += client.read(&mut response[length..]).await.unwrap();
        }
    }
    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    // If the connection had been cut, this would be an error.
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    drop(client);
    running.server.await.unwrap();
}

#[tokio::test]
async fn plain_http_on_a_tls_port_gets_an_error() {
    let (bounds, clients, _) = over_tls(LONG);
    let running = start_as(bounds, clients).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(ASK).await.unwrap();
    let response = read_to_end(&mut client).await;
    assert!(response.starts_with("HTTP/1.1 400 Bad Request\r\n"), "{response}");
    assert!(response.contains("not_tls") && response.contains("https://"), "{response}");
}

#[tokio::test]
async fn a_handshake_that_does_not_end_is_not_waited_for() {
    let (bounds, clients, _) = over_tls(Duration::from_millis(50));
    let running = start_as(bounds, clients).await;
    for begun in [&b""[..], b"\x16", b"\x16\x03\x01\x02\x00\x01"] {
        let mut client = TcpStream::connect(running.address).await.unwrap();
        client.write_all(begun).await.unwrap();
        // Closed or reset, because the server has not read everything.
        let ended = client.read(&mut [0]).await;
        assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
    }
    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    running.server.await.unwrap();
}

#[tokio::test]
async fn a_stop_does_not_wait_for_a_handshake() {
    let (bounds, clients, _) = over_tls(LONG);
    let running = start_as(bounds, clients).await;
    let mut client = TcpStream::connect(running.address).await.unwrap();
    client.write_all(b"\x16").await.unwrap();
    running.stop.send(DRAIN_TIMEOUT_MIN).unwrap();
    running.server.await.unwrap();
    assert!(matches!(client.read(&mut [0]).await, Ok(0) | Err(_)));
}

#[tokio::test]
async fn an_excess_tls_connection_is_closed_until_a_slot_is_free() {
    let (bounds, clients, trust) = over_tls(LONG);
    let connections = ConnectionLimits { max: 1, max_per_address: None };
    let running = start_as(ServerOptions { connections, ..bounds }, clients).await;
    // The handshake already takes the only place.
    let mut first = TcpStream::connect(running.address).await.unwrap();
    first.write_all(b"\x16").await.unwrap();
    let mut second = TcpStream::connect(running.address).await.unwrap();
    assert!(matches!(second.read(&mut [0]).await, Ok(0) | Err(_)));
    drop(first);
    loop {
        let next = TcpStream::connect(running.address).await.unwrap();
        let Ok(mut next) = trust.connect("127.0.0.1", next).await else { continue };
        next.write_all(ASK).await.unwrap();
        let mut response = [0; 12];
        next.read_exact(&mut response).await.unwrap();
        assert_eq!(&response, b"HTTP/1.1 200");
        break;
    }
}
