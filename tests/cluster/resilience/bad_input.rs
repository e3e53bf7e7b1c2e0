//! Sends random and mutated bytes to the HTTP and peer ports of real nodes. The nodes must keep
//! serving correctly, and their memory must stay bounded.

#[path = "../../bad_input/mutation.rs"]
mod mutation;

use std::fs;
use std::path::Path;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use reqwest::Method;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use tallykeep_peer::{HelloRejection, Identity, Start};
use tallykeep_primitives::bounds::FRAME_BYTES_MAX;
use tallykeep_primitives::codec;
use tallykeep_propose::bounds::FORWARD_BYTES_MAX;
use tallykeep_propose::calls::FORWARD;
use tallykeep_raft::calls::{REJOIN, RESIGNED};

use crate::support::{CLUSTER, TestCluster, check_body, test_seed};
use mutation::mutate;

/// Number of random inputs that are sent to each kind of port.
const INPUTS: u64 = 300;
/// Maximum number of concurrent connections.
const CONNECTIONS: usize = 32;
/// A node responds or closes the connection long before this timeout.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum growth of a node's peak memory during a test.
const GROWTH_BYTES_MAX: u64 = 128 * 1024 * 1024;

/// Sends `input` and returns what the node sends until it closes the connection.
async fn exchange(address: String, input: Vec<u8>) -> Vec<u8> {
    let mut stream = TcpStream::connect(&address).await.expect("the node listens");
    let (mut from, mut to) = stream.split();
    let mut response = Vec::new();
    let write = async {
        // Ignore write errors, because the node may close the connection before it has received everything.
        let _ = to.write_all(&input).await;
        let _ = to.shutdown().await;
    };
    let read = async {
        // Ignore read errors, because a connection reset also ends the response.
        let _ = from.read_to_end(&mut response).await;
    };
    let both = async { tokio::join!(write, read) };
    let ended = timeout(TIMEOUT, both).await;
    assert!(ended.is_ok(), "a connection stays open: {:?}", String::from_utf8_lossy(&input));
    response
}

/// Sends each input on a new connection, choosing the nodes round-robin. Returns each input with
/// its response.
async fn exchange_all(addresses: &[String], inputs: Vec<Vec<u8>>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let (mut tasks, mut responses) = (JoinSet::new(), Vec::new());
    for (input, address) in inputs.into_iter().zip(addresses.iter().cycle()) {
        if tasks.len() == CONNECTIONS {
            responses.push(tasks.join_next().await.expect("a task").expect("no assertion failed"));
        }
        let address = address.clone();
        tasks.spawn(async move { (input.clone(), exchange(address, input).await) });
    }
    while let Some(response) = tasks.join_next().await {
        responses.push(response.expect("no assertion failed"));
    }
    responses
}

/// Returns every node's HTTP address or peer address, depending on whether `port` is `"http"` or
/// `"peer"`.
fn addresses(cluster: &mut TestCluster, port: &str) -> Vec<String> {
    let text = fs::read_to_string(cluster.config(1)).expect("a configuration");
    let settings: toml::Table = text.parse().expect("TOML");
    let nodes = settings["nodes"].as_array().expect("nodes");
    nodes.iter().map(|node| node[port].as_str().expect("an address").to_owned()).collect()
}

/// The peak memory of each node in bytes; empty if the system does not report it.
fn peak_memory_bytes(cluster: &TestCluster) -> Vec<u64> {
    let peak = |id: u64| {
        let text = fs::read_to_string(format!("/proc/{}/status", cluster.process(id))).ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
    };
    cluster.ids().into_iter().filter_map(peak).collect()
}

/// Asserts that the cluster still works correctly, and that no node's peak memory has grown by more than
/// [`GROWTH_BYTES_MAX`].
async fn assert_healthy(cluster: &mut TestCluster, before: &[u64]) {
    cluster.wait_ready().await;
    let limit = 5;
    for remaining in (0..limit).rev() {
        let id = remaining % 3 + 1;
        cluster
            .api()
            .check(id, "afterwards", limit, 600_000)
            .await
            .assert_allowed(limit, remaining);
    }
    cluster.api().check(1, "afterwards", limit, 600_000).await.assert_denied(limit);
    cluster.assert_equal_state().await;
    for (before, after) in before.iter().zip(peak_memory_bytes(cluster)) {
        let growth_bytes = after.saturating_sub(*before);
        assert!(growth_bytes <= GROWTH_BYTES_MAX, "a node has grown by {growth_bytes} bytes");
    }
}

/// Reads the inputs in the corpus of a fuzz target.
fn corpus(target: &str) -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target);
    let files = fs::read_dir(dir).expect("a corpus");
    let mut paths: Vec<_> = files.map(|file| file.expect("a file").path()).collect();
    // Sort the files, so that a seed produces the same inputs on every file system.
    paths.sort();
    paths.iter().map(|path| fs::read(path).expect("an input")).collect()
}

/// Returns raw HTTP requests for the test to mutate.
fn requests() -> Vec<Vec<u8>> {
    let body = check_body("user-123", 5, 60_000);
    let length = body.len();
    let mut requests = vec![
        format!("POST /check HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}"),
        format!("POST /check HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n{length:x}\r\n{body}\r\n0\r\n\r\n"),
        format!("POST /reset HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: {length}\r\n\r\n{body}"),
        "GET /export?format=csv&startTime=1&type=a+b HTTP/1.1\r\nhost: a\r\naccept-encoding: gzip\r\n\r\n".to_owned(),
        "GET /admin/cluster HTTP/1.0\r\n\r\n".to_owned(),
        "POST /do/RATE_LIMITER/name/wix%3A1/check HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\n{}".to_owned(),
        "GET /healthz HTTP/1.1\r\nhost: a\r\n\r\nGET /readyz HTTP/1.1\r\nhost: a\r\n\r\n".to_owned(),
        "GET /healthz HTTP/1.1\r\nhost: a\r\nupgrade: h2c\r\nconnection: upgrade\r\n\r\n".to_owned(),
        "POST /log HTTP/1.1\r\nhost: a\r\ncontent-length: 18446744073709551615\r\n\r\n{}".to_owned(),
    ];
    requests.push(format!("GET /{} HTTP/1.1\r\nhost: a\r\n\r\n", "x".repeat(100_000)));
    requests.push(format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(1_000)));
    let mut requests: Vec<Vec<u8>> = requests.into_iter().map(String::into_bytes).collect();
    // Build an HTTP/2 request from the connection preface, a SETTINGS frame and an invalid HEADERS frame.
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let headers = [0, 0, 4, 1, 5, 0, 0, 0, 1, 0x82, 0x84, 0xff, 0xff];
    requests.push([b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &settings[..], &headers].concat());
    let paths = corpus("object_path").into_iter().map(|path| ("POST", path));
    let queries = corpus("export_parameters").into_iter();
    let queries = queries.map(|query| ("GET", [b"/export?", &query[..]].concat()));
    requests.extend(paths.chain(queries).map(|(method, target)| {
        [method.as_bytes(), b" ", &target, b" HTTP/1.1\r\nhost: a\r\n\r\n"].concat()
    }));
    requests
}

fn random_bytes(random: &mut StdRng) -> Vec<u8> {
    let mut bytes = vec![0; random.random_range(0..2_000)];
    random.fill_bytes(&mut bytes);
    bytes
}

#[tokio::test]
async fn malformed_http_requests_cause_no_server_errors() {
    let mut cluster = TestCluster::start().await;
    let before = peak_memory_bytes(&cluster);
    let addresses = addresses(&mut cluster, "http");

    // Send each body of the fuzz corpora to each endpoint, in a well-formed request.
    let bodies = ["check_body", "log_body", "query_body", "cursor"].map(corpus).concat();
    for (number, body) in (0..).zip(bodies) {
        for path in [
            "/check",
            "/reset",
            "/log",
            "/query",
            "/do/RATE_LIMITER/name/a/check",
            "/do/AUDIT_LOGGER/name/2024-01-15/query",
        ] {
            let api = cluster.api();
            let request = api.request(Method::POST, number % 3 + 1, path).body(body.clone());
            let response = crate::support::Response::fetch(request).await.expect("a response");
            assert!(response.status < 500, "{path}: {}", response.text());
        }
    }

    let requests = requests();
    let seeds: Vec<&[u8]> = requests.iter().map(|request| &request[..]).collect();
    let mut random = StdRng::seed_from_u64(test_seed());
    let others = (0..INPUTS).map(|number| match number % 5 {
        0 => random_bytes(&mut random),
        _ => mutate(&mut random, &seeds),
    });
    let inputs = others.chain(requests.iter().cloned()).collect();
    let mut rejected = 0;
    for (input, response) in exchange_all(&addresses, inputs).await {
        let status = response.strip_prefix(b"HTTP/1.1 ").and_then(|rest| rest.first_chunk::<3>());
        let input = String::from_utf8_lossy(&input);
        if let Some(status) = status {
            assert!(*status < *b"500", "{}: {input:?}", String::from_utf8_lossy(&response));
            rejected += u64::from(*status >= *b"400");
        }
    }
    assert!(
        rejected > INPUTS / 10,
        "only {rejected} requests were rejected, so the mutations are too weak"
    );
    assert_healthy(&mut cluster, &before).await;
}

/// Encodes a length-prefixed frame of the peer protocol.
fn frame(payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short frame");
    [&length.to_be_bytes(), payload].concat()
}

fn request(id: u64, kind: u8, payload: &[u8]) -> Vec<u8> {
    frame(&[&id.to_be_bytes(), &[kind][..], payload].concat())
}

#[tokio::test]
async fn malformed_input_on_the_peer_port_does_not_crash_a_node() {
    let mut cluster = TestCluster::start().await;
    let before = peak_memory_bytes(&cluster);
    let addresses = addresses(&mut cluster, "peer");

    // These connections send an invalid handshake, or none at all.
    let hello =
        |cluster: &str, to| frame(&codec::encode(&Identity::new(cluster, 2, None).build_hello(to)));
    let handshakes = [hello(CLUSTER, 1), hello("another", 1), hello(CLUSTER, 9)];
    let handshakes: Vec<&[u8]> = handshakes.iter().map(|frame| &frame[..]).collect();
    let mut random = StdRng::seed_from_u64(test_seed() + 1);
    let inputs = (0..INPUTS).map(|number| match number % 4 {
        0 => random_bytes(&mut random),
        1 => frame(&random_bytes(&mut random)),
        _ => mutate(&mut random, &handshakes),
    });
    exchange_all(&addresses, inputs.collect()).await;

    // These connections announce a large frame, but send only part of it.
    let length = u32::try_from(FRAME_BYTES_MAX / 2).expect("a frame's length");
    let large = [&length.to_be_bytes()[..], &vec![7; FRAME_BYTES_MAX / 4]].concat();
    exchange_all(&addresses[..1], vec![large; 2 * CONNECTIONS]).await;
    assert_healthy(&mut cluster, &before).await;
}

#[tokio::test]
async fn node_replies_to_every_malformed_peer_request() {
    let mut cluster = TestCluster::start().await;
    let before = peak_memory_bytes(&cluster);
    let addresses = addresses(&mut cluster, "peer");
    let mut random = StdRng::seed_from_u64(test_seed() + 2);
    for (id, address) in (1..).zip(&addresses) {
        let mut stream = TcpStream::connect(address).await.expect("the node listens");
        // Pose as another member in the handshake, so that the node reads the requests that follow.
        let hello = Identity::new(CLUSTER, id % 3 + 1, None).build_hello(id);
        stream.write_all(&frame(&codec::encode(&hello))).await.expect("a handshake");
        let welcome = timeout(TIMEOUT, read_frame(&mut stream)).await.expect("a welcome");
        let welcome: Result<Option<Start>, HelloRejection> =
            tallykeep_peer::WELCOME.decode(&welcome).expect("a response to a handshake");
        assert!(welcome.is_ok(), "{welcome:?}");

        // Send every kind of peer request except `REJOIN` and `RESIGNED`. `RESIGNED` is a long poll
        // that the leader answers only when it steps down, so the test would hang.
        let others = [REJOIN.kind(), RESIGNED.kind()];
        let kinds: Vec<u8> = (0..=255).filter(|kind| !others.contains(kind)).collect();
        for (number, kind) in (0..).zip(&kinds) {
            // Give every second payload a valid version byte, so that decoding gets past the version check.
            let mut payload = random_bytes(&mut random);
            if number % 2 == 0 && !payload.is_empty() {
                payload[0] = 1;
            }
            stream.write_all(&request(number, *kind, &payload)).await.expect("a request");
        }
        let mut reply_ids = Vec::new();
        for _ in &kinds {
            let reply = timeout(TIMEOUT, read_reply(&mut stream)).await.expect("a reply");
            reply_ids.push(u64::from_be_bytes(*reply.first_chunk().expect("a header")));
        }
        reply_ids.sort_unstable();
        assert_eq!(
            reply_ids,
            (0..kinds.len() as u64).collect::<Vec<_>>(),
            "each request must get one reply"
        );

        // The node rejects a `FORWARD` request that is too large to fit in a Raft log entry.
        let large = vec![1; FORWARD_BYTES_MAX + 1];
        stream.write_all(&request(7, FORWARD.kind(), &large)).await.expect("a request");
        let reply = timeout(TIMEOUT, read_reply(&mut stream)).await.expect("a reply");
        let rejection = format!("FORWARD request exceeds {FORWARD_BYTES_MAX} bytes");
        assert!(reply.ends_with(rejection.as_bytes()), "{reply:?}");

        // The node closes the connection if a frame is too short to contain a request header.
        stream.write_all(&frame(b"short")).await.expect("a frame");
        let mut rest = Vec::new();
        let ended = timeout(TIMEOUT, stream.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "the connection stays open");
        assert!(rest.chunks(13).all(|frame| is_acknowledgement(&frame[4..])), "{rest:?}");
    }
    assert_healthy(&mut cluster, &before).await;
}

/// Returns true if `frame` only reports how many bytes the node has read: it has a count, the kind 1, and no payload.
fn is_acknowledgement(frame: &[u8]) -> bool {
    frame.get(8..) == Some(&[1])
}

async fn read_reply(stream: &mut TcpStream) -> Vec<u8> {
    loop {
        let frame = read_frame(stream).await;
        if !is_acknowledgement(&frame) {
            return frame;
        }
    }
}

async fn read_frame(stream: &mut TcpStream) -> Vec<u8> {
    let length = stream.read_u32().await.expect("a frame");
    let mut frame = vec![0; usize::try_from(length).expect("a frame's length")];
    stream.read_exact(&mut frame).await.expect("a whole frame");
    frame
}
