//! Tests that one greedy client cannot exhaust a node's resources. The node must limit that client
//! and keep serving the others.
//!
//! The greedy client connects from its own IP address, so that the node can tell it apart.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use axum::body::Body;
use futures_util::{StreamExt, stream};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use tallykeep::bounds::MEMORY_BYTES_MAX;
use tallykeep_http::bounds::{CLIENTS_BYTES_MAX, EVENTS_MAX, EXPORTS_MAX, QUERIES_MAX};
use tallykeep_primitives::bounds::{BATCH_ITEMS_MAX, NAME_BYTES_MAX};

use crate::support::{Api, Response, Setup, TestCluster, check_body, wait_until};

const MIB: u64 = 1024 * 1024;
const HOUR_MS: u64 = 3_600_000;
const GREEDY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 2));
/// Maximum time that a node needs to respond, plus a margin for a busy machine.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(8);
/// The size of `details` in each entry that [`start_with_large_entries`] logs.
const DETAILS_BYTES: usize = 250 * 1024;

/// Starts a node with enough data that query pages reach their byte limit, and exports overflow the socket buffers.
async fn start_with_large_entries() -> TestCluster {
    let cluster = TestCluster::start_single().await;
    let details = json!({"text": "x".repeat(DETAILS_BYTES)});
    let entry = json!({"type": "large", "action": "a", "details": details}).to_string();
    for _ in 0..120 {
        cluster.api().log(1, entry.clone()).await;
    }
    cluster
}

fn address(api: &Api) -> SocketAddr {
    api.url(1).trim_start_matches("http://").parse().expect("an address")
}

/// Opens a connection from the greedy client's address. Its receive buffer is tiny, so unread
/// responses pile up on the node.
async fn connect(target: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_recv_buffer_size(4096).expect("a small buffer");
    socket.bind((GREEDY, 0).into()).expect("an address of this machine");
    socket.connect(target).await.expect("the node accepts")
}

/// Sends a request as the greedy client, and returns the connection without reading the response.
async fn send_request(target: SocketAddr, method: &str, path: &str, body: &str) -> TcpStream {
    let mut stream = connect(target).await;
    let length = body.len();
    let request =
        format!("{method} {path} HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.expect("the node reads");
    stream
}

/// Reads the status code of a response, and leaves the rest unread.
async fn read_status(stream: &mut TcpStream) -> u16 {
    let mut head = [0; 12];
    stream.read_exact(&mut head).await.expect("a response");
    let head = std::str::from_utf8(&head).expect("text");
    head.strip_prefix("HTTP/1.1 ").and_then(|status| status.parse().ok()).expect("a status")
}

/// Asserts that all requests of the well-behaved client are served.
async fn assert_requests_succeed(api: &Api) {
    let page = json!({"type": "large", "limit": 3}).to_string();
    for (method, path, body) in [
        (Method::POST, "/check", check_body("well-behaved", 1_000_000, HOUR_MS)),
        (Method::POST, "/query", page),
        (Method::POST, "/log", json!({"type": "t", "action": "a"}).to_string()),
        (Method::GET, "/export?type=t", String::new()),
        (Method::GET, "/metrics", String::new()),
        (Method::GET, "/admin/objects?binding=AUDIT_LOGGER", String::new()),
        (Method::GET, "/admin/hash", String::new()),
    ] {
        let started = Instant::now();
        let response =
            Response::fetch(api.request(method, 1, path).body(body)).await.expect("a response");
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        assert!(started.elapsed() < RESPONSE_TIME_MAX, "{path}: {:?}", started.elapsed());
    }
}

/// Samples `measure` while `work` runs. Returns the highest sample and the result of `work`.
async fn measure_peak<T>(
    mut measure: impl FnMut() -> u64,
    work: impl Future<Output = T>,
) -> (u64, T) {
    let mut work = std::pin::pin!(work);
    let mut peak = 0;
    loop {
        match timeout(Duration::from_millis(5), &mut work).await {
            Ok(done) => return (peak, done),
            Err(_) => peak = peak.max(measure()),
        }
    }
}

/// Sends 200 concurrent requests, and disconnects without reading the responses. Without a
/// concurrency limit, each abandoned request would keep a thread of the node busy.
async fn send_and_disconnect(
    target: SocketAddr,
    method: &'static str,
    path: &'static str,
    body: &'static str,
) {
    let mut clients = JoinSet::new();
    for _ in 0..200 {
        clients.spawn(async move {
            let stream = send_request(target, method, path, body).await;
            sleep(Duration::from_millis(20)).await;
            drop(stream);
        });
    }
    clients.join_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_requests_use_a_bounded_number_of_threads() {
    let cluster = start_with_large_entries().await;
    let (api, target) = (cluster.api(), address(cluster.api()));
    assert_requests_succeed(api).await;
    let before = cluster.threads(1);
    for (method, path, body) in [
        ("GET", "/admin/hash", ""),
        ("POST", "/query", r#"{"limit":10000}"#),
        ("GET", "/export", ""),
        ("GET", "/admin/backup", ""),
        ("GET", "/metrics", ""),
        ("GET", "/admin/objects/AUDIT_LOGGER/name/tallykeep.system", ""),
    ] {
        let attack = async {
            send_and_disconnect(target, method, path, body).await;
            assert_requests_succeed(api).await;
        };
        let (threads, ()) = measure_peak(|| cluster.threads(1), attack).await;
        // The greedy client may occupy `QUERIES_MAX / 2 + EXPORTS_MAX` threads. Allow twice as
        // many, to cover idle threads and the node's other work.
        let threads_max = before + (QUERIES_MAX + 2 * EXPORTS_MAX) as u64;
        assert!(threads <= threads_max, "{path}: {threads} threads, {before} before");
    }
}

/// Requests long responses and does not read them.
async fn query_without_reading(target: SocketAddr) -> Vec<TcpStream> {
    let mut connections = Vec::new();
    for _ in 0..60 {
        let mut stream = send_request(target, "POST", "/query", r#"{"limit":10000}"#).await;
        let status = read_status(&mut stream).await;
        assert!([200, 503].contains(&status), "{status}");
        connections.push(stream);
    }
    connections
}

/// Requests a page of 10,000 entries and returns how many the node sent. A 503 counts as 0.
async fn count_page_entries(api: &Api) -> Result<u64, String> {
    let response = api.post(1, "/query", r#"{"limit":10000,"type":"large"}"#).await;
    match response.status {
        200 => Ok(response.json()["count"].as_u64().expect("a count")),
        503 => Ok(0),
        _ => Err(response.text()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_never_reads_its_responses_cannot_exhaust_the_memory_of_a_node() {
    let cluster = start_with_large_entries().await;
    let (api, target) = (cluster.api(), address(cluster.api()));
    assert_requests_succeed(api).await;
    let full_page = count_page_entries(api).await.expect("a page");
    let before = cluster.memory_bytes(1);
    let (after, connections) =
        measure_peak(|| cluster.memory_bytes(1), query_without_reading(target)).await;
    let growth_mib = after.saturating_sub(before) / MIB;
    assert!(growth_mib < 2 * CLIENTS_BYTES_MAX as u64 / MIB, "{growth_mib} MiB more");
    // The greedy client has used up its share of memory, so it gets short pages, while the other client still gets full
    // pages.
    let greedy = api.with_source(GREEDY);
    assert!(count_page_entries(&greedy).await.expect("a page") < full_page / 2);
    assert_eq!(count_page_entries(api).await.expect("a page"), full_page);
    assert_requests_succeed(api).await;
    drop(connections);
    wait_until("the greedy client gets full pages again", async || {
        match count_page_entries(&greedy).await? {
            entries if entries == full_page => Ok(()),
            entries => Err(format!("{entries} of {full_page}")),
        }
    })
    .await;
}

/// Sends HTTP/2 requests but withholds the last byte of each body. Returns the response statuses.
async fn send_unfinished_bodies(target: SocketAddr) -> Vec<u16> {
    let mut responses = JoinSet::new();
    for _ in 0..4 {
        let io = TokioIo::new(connect(target).await);
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), io).await.expect("HTTP/2");
        tokio::spawn(connection);
        for _ in 0..250 {
            let mut sender = sender.clone();
            responses.spawn(async move {
                let pieces =
                    stream::iter((0..15).map(|_| Ok::<_, std::io::Error>(vec![b' '; 65536])));
                let body = Body::from_stream(pieces.chain(stream::pending()));
                let request = hyper::Request::post("http://a/log").body(body).expect("a request");
                sender.ready().await.expect("a connection");
                sender.send_request(request).await.expect("a response").status().as_u16()
            });
        }
    }
    responses.join_all().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_request_bodies_use_bounded_memory() {
    let cluster = start_with_large_entries().await;
    let (api, target) = (cluster.api(), address(cluster.api()));
    assert_requests_succeed(api).await;
    let before = cluster.memory_bytes(1);
    let attack =
        async { tokio::join!(send_unfinished_bodies(target), assert_requests_succeed(api)).0 };
    let (after, statuses) = measure_peak(|| cluster.memory_bytes(1), attack).await;
    let count_status = |status| statuses.iter().filter(|actual| **actual == status).count();
    assert_eq!(count_status(400) + count_status(503), 1000, "{statuses:?}");
    assert!(count_status(503) > 0, "no request was rejected");
    let growth_mib = after.saturating_sub(before) / MIB;
    assert!(growth_mib < 2 * CLIENTS_BYTES_MAX as u64 / MIB, "{growth_mib} MiB more");
}

/// Starts many exports and never reads their bodies, so that they stay in progress. Returns the
/// connections of the exports that the node accepted.
async fn export_slowly(target: SocketAddr) -> Vec<TcpStream> {
    let mut connections = Vec::new();
    for _ in 0..2 * EXPORTS_MAX {
        let mut stream = send_request(target, "GET", "/export", "").await;
        if read_status(&mut stream).await == 200 {
            connections.push(stream);
        }
    }
    connections
}

/// The node copies the URL's four long parameters into every entry of the batch, so a small request
/// expands to a large amount of data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_batch_is_rejected_if_fields_from_url_parameters_make_it_too_large() {
    let cluster = TestCluster::start().await;
    let (api, follower) = (cluster.api(), cluster.follower().await);
    let long = "%22".repeat(NAME_BYTES_MAX);
    let batch = async |events: String| {
        let name = "x".repeat(NAME_BYTES_MAX);
        let members = format!("type={long}&action={long}&userId={long}&ip={long}");
        let path = format!("/do/AUDIT_LOGGER/name/{name}/log/batch?{members}");
        api.post(follower, &path, events).await
    };
    // This 150 kB request would expand to 200 MB of entries.
    batch("{}\n".repeat(EVENTS_MAX)).await.problem(503, "overloaded");
    // This batch would expand to a Raft command that is too large for the follower to forward to
    // the leader.
    let event = format!("{{{}}}", vec![r#""":0"#; 209].join(","));
    let events = vec![event; BATCH_ITEMS_MAX].join(",");
    batch(format!(r#"{{"entries":[{events}]}}"#)).await.problem(413, "body_too_large");
    api.log(follower, r#"{"type":"t","action":"a"}"#).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_client_cannot_exhaust_the_storage_for_idempotency_keys() {
    const RESPONSES_MAX: u64 = 4_000;
    let settings = format!("idempotency = {{ responses_max = {RESPONSES_MAX} }}");
    let setup = Setup { nodes: 1, settings, ..Setup::default() };
    let cluster = TestCluster::start_as(setup).await;
    let (api, greedy) = (cluster.api(), cluster.api().with_source(GREEDY));
    let check = |name: &str| -> Value {
        serde_json::from_str(&check_body(name, 1, HOUR_MS)).expect("a check")
    };
    // Denied checks must not use up the storage for idempotency keys. Each batch has one allowed
    // check and 998 denied checks, so the node stores only 20 responses in total.
    for number in 0..20 {
        let name = format!("denied-{number}");
        let checks: Vec<_> = (0..999).map(|_| check(&name)).collect();
        let response = greedy
            .post_with_key(1, "/check/batch", &name, json!({"checks": checks}).to_string())
            .await;
        assert_eq!(response.status, 200, "{number}: {}", response.text());
    }
    let entries = vec![json!({"type": "t", "action": "a"}); 100];
    let entries = json!({"entries": entries}).to_string();
    let mut stored = 20;
    let rejected = loop {
        let response =
            greedy.post_with_key(1, "/log/batch", &format!("log-{stored}"), entries.clone()).await;
        if response.status != 200 {
            break response;
        }
        stored += 100;
    };
    rejected.problem(507, "idempotency_keys_full");
    assert_eq!(
        stored,
        RESPONSES_MAX / 2 - 80,
        "a client may use half of the capacity, in whole batches"
    );
    // The greedy client can still send checks with an idempotency key, because checks and log
    // requests have separate quotas.
    let checks: Vec<_> = (0..100).map(|number| check(&format!("own-{number}"))).collect();
    let response =
        greedy.post_with_key(1, "/check/batch", "own", json!({"checks": checks}).to_string()).await;
    assert_eq!(response.status, 200, "{}", response.text());
    for number in 0..100 {
        let name = format!("well-behaved-{number}");
        let response = api.post_with_key(1, "/check", &name, check(&name).to_string()).await;
        response.assert_allowed(1, 0);
    }
}

/// Runs all attacks concurrently. The node must keep serving requests and stay within its documented memory
/// requirement.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn combined_resource_exhaustion_attacks_do_not_block_other_clients() {
    let cluster = start_with_large_entries().await;
    let (api, target) = (cluster.api(), address(cluster.api()));
    let attack = async {
        let exports = export_slowly(target).await;
        assert_eq!(exports.len(), EXPORTS_MAX / 2);
        let _unread_responses = query_without_reading(target).await;
        let disconnects = async {
            send_and_disconnect(target, "GET", "/admin/hash", "").await;
            send_and_disconnect(target, "POST", "/query", r#"{"limit":10000}"#).await;
            send_and_disconnect(target, "GET", "/admin/backup", "").await;
        };
        tokio::join!(send_unfinished_bodies(target), disconnects, assert_requests_succeed(api));
        assert_requests_succeed(api).await;
    };
    let (memory, ()) = measure_peak(|| cluster.memory_bytes(1), attack).await;
    assert!(memory < MEMORY_BYTES_MAX as u64, "{} MiB", memory / MIB);
}
