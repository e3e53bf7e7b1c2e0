//! Tests `/admin/tail`, which streams a node's requests as they are handled.

use std::time::Duration;

use reqwest::{Method, Response};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::timeout;

use crate::support::{Api, TestCluster, check_body, run, wait_until};

const WINDOW_MS: u64 = 3_600_000;
/// A timeout that only a hanging test reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

fn typed_check_body(identifier: &str, type_: &str, requests: u64) -> String {
    let config = json!({"requests": requests, "windowMs": WINDOW_MS});
    json!({"identifier": identifier, "type": type_, "config": config}).to_string()
}

/// An open `/admin/tail` stream from one node.
struct Tail {
    response: Response,
    text: String,
}

impl Tail {
    /// Tails a node. The stream contains every request that the node handles from now on.
    async fn open(api: &Api, id: u64, query: &str) -> Self {
        let request =
            api.request(Method::GET, id, &format!("/admin/tail?{query}")).timeout(TIMEOUT);
        let mut response = request.send().await.expect("a response");
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        let first = response.chunk().await.expect("a chunk").expect("the stream is still open");
        assert_eq!(&first[..], b":\n\n");
        Self { response, text: String::new() }
    }

    /// The next event's name and data; `None` at the end of the stream.
    async fn next(&mut self) -> Option<(String, Value)> {
        loop {
            if let Some((event, rest)) = self.text.split_once("\n\n") {
                let (event, rest) = (event.to_owned(), rest.to_owned());
                self.text = rest;
                let Some((name, data)) = event.split_once('\n') else { continue };
                let name = name.strip_prefix("event: ").expect("a name").to_owned();
                let data = data.strip_prefix("data: ").expect("data");
                return Some((name, serde_json::from_str(data).expect("JSON")));
            }
            let chunk = timeout(TIMEOUT, self.response.chunk()).await.expect("no timeout");
            let chunk = chunk.expect("a chunk")?;
            self.text.push_str(std::str::from_utf8(&chunk).expect("UTF-8"));
        }
    }

    /// Returns the data of the next event, which must be a `request` event.
    async fn request(&mut self) -> Value {
        let (name, data) = self.next().await.expect("the stream is still open");
        assert_eq!(name, "request", "{data}");
        data
    }
}

/// Opens three streams with different filters on each node. Each stream must report exactly the
/// matching requests of that node.
#[tokio::test]
async fn tail_reports_only_the_requests_that_its_node_handles() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    for node in api.ids() {
        let mut all = Tail::open(api, node, "").await;
        let mut denied = Tail::open(api, node, "name=wix:*&status=429&binding=RATE_LIMITER").await;
        let mut logs = Tail::open(api, node, "endpoint=/log").await;
        // A request to another node must not appear in this node's stream.
        let other = node % 3 + 1;
        api.post(other, "/check", typed_check_body("elsewhere", "wix", 0)).await;
        let identifier = format!("u{node}");
        api.post(node, "/check", typed_check_body(&identifier, "wix", 1))
            .await
            .assert_allowed(1, 0);
        api.post(node, "/check", typed_check_body(&identifier, "gamma", 0)).await;
        api.post(node, "/check", typed_check_body(&identifier, "wix", 1)).await.assert_denied(1);
        let path = format!("/do/RATE_LIMITER/name/a%2F%C3%A9{node}/check");
        api.post(node, &path, check_body("inner", 5, WINDOW_MS)).await.assert_allowed(5, 4);
        api.log(node, r#"{"type":"t","action":"a"}"#).await;
        api.post(node, "/check", "{").await.problem(400, "malformed_json");

        let mut events = Vec::new();
        for _ in 0..6 {
            let request = all.request().await;
            assert_eq!((&request["node"], &request["method"]), (&json!(node), &json!("POST")));
            assert!(request["time"].as_u64().expect("a time") > 1_600_000_000_000, "{request}");
            assert_eq!(request["requestId"].as_str().map(str::len), Some(32), "{request}");
            assert!(request["durationMs"].as_f64().expect("a duration") >= 0.0, "{request}");
            let text = |field: &str| request[field].as_str().unwrap_or("-").to_owned();
            let fields = ["endpoint", "binding", "name", "identifier"].map(text).join(" ");
            events.push(format!("{} {fields}", request["status"]));
        }
        assert_eq!(
            events,
            [
                format!("200 /check RATE_LIMITER wix:u{node} u{node}"),
                format!("429 /check RATE_LIMITER gamma:u{node} u{node}"),
                format!("429 /check RATE_LIMITER wix:u{node} u{node}"),
                format!("200 /check RATE_LIMITER a/é{node} inner"),
                "200 /log AUDIT_LOGGER - -".to_owned(),
                "400 /check RATE_LIMITER - -".to_owned(),
            ]
        );
        assert_eq!(denied.request().await["name"], format!("wix:u{node}"));
        assert_eq!(logs.request().await["endpoint"], "/log");
    }
    api.get(1, "/admin/tail?status=many").await.problem(400, "invalid_parameter");
    api.get(1, "/admin/tail?sample=2").await.problem(400, "invalid_parameter");
    api.get(1, "/admin/tail?binding=NONE").await.problem(404, "not_found");
}

/// A node serves at most eight streams at a time. Closing one frees its slot, and a shutdown ends all of them.
#[tokio::test]
async fn tail_streams_are_limited_in_number_and_close_on_shutdown() {
    let mut cluster = TestCluster::start_single().await;
    let api = cluster.api().clone();
    let mut tails = Vec::new();
    for _ in 0..8 {
        tails.push(Tail::open(&api, 1, "").await);
    }
    api.get(1, "/admin/tail").await.problem(503, "overloaded");
    drop(tails.pop());
    let mut last = None;
    wait_until("a stream slot is free", async || {
        let request = api.request(Method::GET, 1, "/admin/tail").timeout(TIMEOUT);
        let response = request.send().await.map_err(|error| error.to_string())?;
        let status = response.status();
        if status != 200 {
            return Err(status.to_string());
        }
        last = Some(response);
        Ok(())
    })
    .await;
    let (status, _) = cluster.terminate(1).await;
    assert!(status.success());
    for mut tail in tails {
        while tail.next().await.is_some() {}
    }
    let mut last = last.expect("a stream");
    while last.chunk().await.expect("a clean end").is_some() {}
}

/// A client that stops reading its stream must not block other requests. The node drops events
/// instead, and tells the client how many were dropped.
#[tokio::test]
async fn slow_tail_client_is_notified_of_dropped_events() {
    const WORKERS: u64 = 32;
    const CHECKS: u64 = 500;
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let address = api.url(1).strip_prefix("http://").expect("an address");
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_recv_buffer_size(4096).expect("a small buffer");
    let mut slow = socket.connect(address.parse().expect("an address")).await.expect("a node");
    let request = format!("GET /admin/tail HTTP/1.1\r\nhost: {address}\r\n\r\n");
    slow.write_all(request.as_bytes()).await.expect("the request is sent");
    // Wait for the status line, which shows that the stream is open. The stream would miss any
    // checks sent earlier.
    let mut head = [0; 15];
    slow.read_exact(&mut head).await.expect("a status line");
    assert_eq!(&head, b"HTTP/1.1 200 OK");

    // Use long names, so that the events overflow the socket buffers.
    let name = "n".repeat(500);
    let workers = (0..WORKERS).map(|worker| {
        let (api, name) = (api.clone(), format!("{name}{worker}"));
        tokio::spawn(async move {
            for _ in 0..CHECKS {
                assert_eq!(
                    api.post(1, "/check", typed_check_body(&name, "wix", 0)).await.status,
                    429
                );
            }
        })
    });
    for worker in workers.collect::<Vec<_>>() {
        worker.await.expect("every check gets a response");
    }

    let (mut bytes, mut chunk) = (Vec::new(), vec![0; 64 * 1024]);
    let dropped = loop {
        let read =
            timeout(TIMEOUT, slow.read(&mut chunk)).await.expect("no timeout").expect("a chunk");
        assert!(read > 0, "the stream ended");
        // Searching megabytes again after each read is slow. Keep only enough for a notice that
        // spans two reads.
        bytes.drain(..bytes.len().saturating_sub(100));
        bytes.extend_from_slice(&chunk[..read]);
        let text = String::from_utf8_lossy(&bytes);
        if let Some((_, rest)) = text.split_once("event: dropped\ndata: {\"count\":")
            && let Some((count, _)) = rest.split_once('}')
        {
            break count.parse::<u64>().expect("a number");
        }
    };
    assert!((1..WORKERS * CHECKS).contains(&dropped), "{dropped}");
    let counted = api.metric(1, "tallykeep_tail_dropped_total").await;
    assert!(counted >= Some(dropped as f64), "{counted:?}");
}

#[tokio::test]
async fn tail_reports_and_filters_each_check_of_a_batch_separately() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let mut all = Tail::open(api, 1, "endpoint=/check").await;
    let mut denied = Tail::open(api, 1, "name=wix:*&status=429").await;
    let (ann, bob) = (typed_check_body("ann", "wix", 1), typed_check_body("bob", "gamma", 0));
    api.post(1, "/check/batch", format!(r#"{{"checks":[{ann},{bob},7,{ann}]}}"#)).await;
    api.post(1, "/check/batch", format!(r#"{{"checks":[{bob}]}}"#)).await;
    api.post(1, "/check/batch", format!(r#"{{"checks":[{bob},{ann}],"atomic":true}}"#)).await;
    api.post(1, "/reserve", format!(r#"{{"checks":[{bob},{ann}]}}"#)).await;
    let mut reserved = Tail::open(api, 1, "endpoint=/reserve/batch").await;
    let eve = typed_check_body("eve", "other", 1);
    let items =
        format!(r#"{{"checks":[{eve},{bob}]}},{eve},7,{{"identifier":"joe","type":"none"}},{eve}"#);
    api.post(1, "/reserve/batch", format!(r#"{{"reservations":[{items}]}}"#)).await;
    let bob = "429 gamma:bob bob";
    let describe = |check: Value| {
        let [name, identifier] =
            ["name", "identifier"].map(|field| check[field].as_str().unwrap_or("-"));
        format!("{} {name} {identifier}", check["status"])
    };
    let eve = "429 other:eve eve";
    for expected in [eve, bob, "200 other:eve eve", "400 - -", "400 none:joe joe", eve] {
        assert_eq!(describe(reserved.request().await), expected);
    }
    for expected in
        ["200 wix:ann ann", bob, "400 - -", "429 wix:ann ann", bob, bob, "429 wix:ann ann"]
    {
        assert_eq!(describe(all.request().await), expected);
    }
    for endpoint in ["/check/batch", "/check/batch", "/reserve"] {
        let check = denied.request().await;
        assert_eq!((&check["endpoint"], &check["identifier"]), (&json!(endpoint), &json!("ann")));
    }
}

#[tokio::test]
async fn tail_command_follows_all_nodes_and_reconnects_after_a_restart() {
    let mut cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    let endpoints: Vec<_> = api.ids().flat_map(|id| ["--endpoint", api.url(id)]).collect();
    let arguments = ["tail", "--json", "--name", "followed:*", "--max", "60"];
    let mut command = run(&[&arguments[..], &endpoints].concat());
    wait_until("the command connects to all nodes", async || {
        for node in api.ids() {
            let metrics = api.get(node, "/metrics").await.text();
            if !metrics.lines().any(|line| line == "tallykeep_tail_clients 1") {
                return Err(format!("not connected to node {node}"));
            }
        }
        Ok(())
    })
    .await;
    for number in 0..10 {
        for node in [1, 2] {
            api.post(node, "/check", typed_check_body(&format!("u{number}"), "followed", 0)).await;
        }
    }
    cluster.terminate(3).await;
    cluster.start_node(3).await;
    // Keep sending requests to the restarted node until the command has reconnected, printed its 60
    // events, and exited.
    while command.exit_status().is_none() {
        api.post(3, "/check", typed_check_body("late", "followed", 0)).await;
    }
    let (code, stdout, stderr) = command.output().await;
    assert_eq!(code, Some(0), "{stderr}");
    let events: Vec<Value> =
        stdout.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!(events.len(), 60);
    for (node, count) in [(1, 10), (2, 10), (3, 40)] {
        assert_eq!(
            events.iter().filter(|request| request["node"] == node).count(),
            count,
            "{node}"
        );
    }
    assert!(stderr.contains("reconnected"), "{stderr}");
    assert!(events.iter().all(|request| request["status"] == 429));
    let invalid = ["tail", "--status", "many"];
    let (code, _, stderr) = run(&[&invalid[..], &endpoints].concat()).output().await;
    assert_eq!(code, Some(4), "{stderr}");
}
