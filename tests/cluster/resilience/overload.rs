//! Tests nodes under more connections or requests than they can handle. A node must reject the
//! excess promptly, keep its memory bounded, and recover when the load ends.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use tokio::task::JoinSet;

use crate::support::{Setup, TestCluster};

/// Maximum number of client connections that a node accepts.
const CONNECTIONS_MAX: usize = 4096;
/// Number of connections that the test opens, if the limit on open files allows it.
const CONNECTIONS_TRIED: usize = 10_000;
/// Upper bound on a node's memory under any load. It includes 384 MiB for full block caches and write buffers.
const MEMORY_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Maximum time that a node needs to respond, plus a margin for a busy machine.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(8);

/// Raises the limit on open files, and returns the number of connections that the test can open.
fn raise_connection_limit() -> usize {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("up to the maximum");
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit).unwrap_or(usize::MAX).saturating_sub(512).min(CONNECTIONS_TRIED)
}

/// Opens a connection, and sends either nothing or an incomplete request.
fn open_stalled_connection(address: &str, number: usize) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("the connection succeeds");
    let bytes: &[u8] = match number % 4 {
        0 => b"",
        1 => b"POST /check HTTP/1.1\r\nhost: a\r\nx-slow: ",
        2 => b"POST /log HTTP/1.1\r\nhost: a\r\ncontent-length: 1000\r\n\r\n{\"type\":",
        _ => b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    };
    // Ignore write errors, because the node may immediately close a connection that exceeds its limit.
    let _ = stream.write_all(bytes);
    stream
}

/// Whether the node has rejected this client with a 503 and closed the connection.
fn was_rejected(stream: &mut TcpStream) -> bool {
    stream.set_nonblocking(true).expect("a socket");
    let mut response = Vec::new();
    // Ignore read errors, which only mean that no response has arrived yet or that the connection
    // was reset.
    let _ = stream.read_to_end(&mut response);
    response.starts_with(b"HTTP/1.1 503 ")
        && String::from_utf8_lossy(&response).contains("retry-after: 1")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_idle_and_slow_clients_do_not_block_others() {
    let mut cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    let address = api.url(1).trim_start_matches("http://").to_owned();
    let count = raise_connection_limit();
    let opening = tokio::task::spawn_blocking(move || {
        (0..count).map(|number| open_stalled_connection(&address, number)).collect::<Vec<_>>()
    });
    let mut streams = opening.await.expect("no panic");
    // The other nodes keep serving, even if the overloaded node is the leader.
    for node in [2, 3] {
        api.check(node, "others", 9, 600_000).await;
    }
    if count > CONNECTIONS_MAX + 512 {
        let rejected = streams.iter_mut().filter_map(|stream| was_rejected(stream).then_some(()));
        assert!(rejected.count() > 0, "none of {count} connections was rejected");
    }
    let memory = cluster.memory_bytes(1);
    assert!(memory < MEMORY_BYTES_MAX, "{memory} bytes with {count} connections");
    for stream in streams {
        // Ignore errors, because the node may already have closed the connection.
        let _ = stream.shutdown(Shutdown::Both);
    }
    api.wait_status(1, "/readyz", 200).await;
    api.check(1, "after", 5, 600_000).await.assert_allowed(5, 4);
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overloaded_node_rejects_excess_requests_immediately_and_applies_the_rest() {
    const CLIENTS: usize = 600;
    // Use the production value of `snapshot_log_bytes`. This setting determines the size of the
    // write buffers, so it affects memory use and response times.
    let cluster = TestCluster::start_as(Setup::with_production_log_size()).await;
    let api = cluster.api().clone();
    // The clients send 150 MB concurrently, but a node queues at most 64 MiB, so it must reject some requests.
    let padding = "x".repeat(250 * 1024);
    let entry =
        json!({"type": "flood", "action": "a", "details": {"padding": padding}}).to_string();
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        let (api, entry) = (api.clone(), entry.clone());
        clients.spawn(async move {
            let started = Instant::now();
            let response = api.try_post(1, "/log", entry).await.expect("a response");
            (response, started.elapsed())
        });
    }
    let (mut logged, mut rejected, mut unknown) = (0, 0, 0);
    while let Some(done) = clients.join_next().await {
        let (response, elapsed) = done.expect("no panic");
        assert!(elapsed < RESPONSE_TIME_MAX, "{elapsed:?} for {}", response.text());
        match response.status {
            200 => logged += 1,
            503 => {
                assert_eq!(response.header("retry-after"), "1");
                match response.json()["code"].as_str() {
                    Some("overloaded") => rejected += 1,
                    Some("unknown_outcome") => unknown += 1,
                    // Tolerate `no_leader`. On a slow machine, the overloaded node can lose contact
                    // with both peers.
                    Some("no_leader") => {}
                    _ => panic!("{}", response.text()),
                }
            }
            other => panic!("{other}: {}", response.text()),
        }
    }
    assert!(logged > 0 && rejected > 0, "{logged} logged, {rejected} rejected, {unknown} unknown");
    let memory = cluster.memory_bytes(1);
    assert!(memory < MEMORY_BYTES_MAX, "{memory} bytes");

    // The rejected entries are not stored, and the acknowledged ones are.
    let page = api.query(2, &json!({"type": "flood", "limit": 1})).await;
    assert_eq!(page["count"], 1);
    let export = api.get(3, "/export?format=ndjson&type=flood").await.text();
    let stored = export.lines().count();
    assert!((logged..=logged + unknown).contains(&stored), "{stored} stored of {logged} logged");
    api.check(1, "after", 5, 600_000).await.assert_allowed(5, 4);
    cluster.assert_equal_state().await;
}

/// A frame of HTTP/2 (RFC 9113, section 4.1).
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short frame").to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// An HTTP/2 client that starts requests and cancels each of them at once, as fast as it can.
fn send_rapid_resets(address: &str) {
    const REQUESTS: u32 = 100_000;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const END_HEADERS: u8 = 4;
    const CANCEL: [u8; 4] = [0, 0, 0, 8];
    let mut stream = TcpStream::connect(address).expect("the connection succeeds");
    // Encode the headers of `POST http://a/check` with HPACK (RFC 7541).
    let request = [&[0x83, 0x86, 0x04, 0x06][..], b"/check", &[0x01, 0x01], b"a"].concat();
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(SETTINGS, 0, 0, &[]));
    for number in 0..REQUESTS {
        let id = 2 * number + 1;
        bytes.extend(frame(HEADERS, END_HEADERS, id, &request));
        bytes.extend(frame(RST_STREAM, 0, id, &CANCEL));
        if bytes.len() > 16 * 1024 {
            // A write error is expected if the node defends itself by closing the connection.
            if stream.write_all(&bytes).is_err() {
                return;
            }
            bytes.clear();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http2_rapid_reset_flood_does_not_block_other_clients() {
    let cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    let address = api.url(1).trim_start_matches("http://").to_owned();
    let floods = tokio::task::spawn_blocking(move || {
        std::thread::scope(|scope| {
            (0..4).for_each(|_| drop(scope.spawn(|| send_rapid_resets(&address))));
        });
    });
    for node in [1, 2, 3] {
        let started = Instant::now();
        api.check(node, "others", 9, 600_000).await;
        assert!(started.elapsed() < RESPONSE_TIME_MAX, "{:?} at node {node}", started.elapsed());
    }
    floods.await.expect("no panic");
    let memory = cluster.memory_bytes(1);
    assert!(memory < MEMORY_BYTES_MAX, "{memory} bytes");
    api.check(1, "after", 5, 600_000).await.assert_allowed(5, 4);
    cluster.assert_equal_state().await;
}
