//! Tests that a request can be traced by its id through responses, log lines, the admin audit log and spans.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::routing::post;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::support::{Api, Response, Setup, TestCluster, check_body, wait_until};

const WINDOW_MS: u64 = 3_600_000;
/// A client identifier that must not appear in any log line or span.
const IDENTIFIER: &str = "somebody-secret";

async fn fetch_response(request: RequestBuilder) -> Response {
    Response::fetch(request).await.expect("a response")
}

fn check(api: &Api, node: u64) -> RequestBuilder {
    api.request(Method::POST, node, "/check").body(check_body(IDENTIFIER, 1_000_000, WINDOW_MS))
}

/// Waits until a node's log has a line with all `parts`, and returns it.
async fn wait_for_log_line(cluster: &TestCluster, node: u64, parts: &[&str]) -> String {
    wait_until(&format!("node {node} logs {parts:?}"), async || {
        let log = cluster.log(node);
        let mut lines = log.lines();
        let found = lines.find(|line| parts.iter().all(|part| line.contains(part)));
        found.map(str::to_owned).ok_or(log.clone())
    })
    .await
}

#[tokio::test]
async fn every_response_has_the_id_of_its_request() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let get = |node, path| api.request(Method::GET, node, path);
    for node in api.ids() {
        for request in [
            check(api, node),
            api.request(Method::POST, node, "/check").body("{"),
            get(node, "/healthz"),
            get(node, "/nothing"),
            get(node, "/check"),
            get(node, "/ui"),
            get(node, "/admin/objects"),
            get(node, "/openapi.json"),
        ] {
            let with_id = request.try_clone().expect("a body that can be sent again");
            let with_id = fetch_response(with_id.header("X-Request-Id", "client/4711=\"a\"")).await;
            let without_id = fetch_response(request).await;
            let generated_id = without_id.header("x-request-id").to_owned();
            assert_eq!(with_id.header("x-request-id"), "client/4711=\"a\"", "{}", with_id.text());
            assert!(
                generated_id.len() == 32
                    && generated_id.bytes().all(|byte| byte.is_ascii_hexdigit())
            );
            assert_eq!(with_id.status, without_id.status);
            if with_id.status >= 400 {
                assert_eq!(with_id.json()["requestId"], "client/4711=\"a\"");
                assert_eq!(without_id.json()["requestId"], generated_id.as_str());
            }
        }
    }

    // The response to a HEAD request has the id but no body.
    let head =
        fetch_response(api.request(Method::HEAD, 1, "/nothing").header("x-request-id", "h")).await;
    assert_eq!((head.status, head.header("x-request-id"), head.body.len()), (404, "h", 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_lines_and_admin_audit_entries_contain_the_request_id() {
    let setup = Setup {
        tokens: true,
        settings: "telemetry = { slow_request = \"1ms\" }".to_owned(),
        ..Setup::default()
    };
    let mut cluster = TestCluster::start_as(setup).await;
    let (leader, node) = (cluster.leader().await, cluster.follower().await);
    let api = cluster.api().clone();
    let policy = json!({"limits": {"requests": 7, "windowMs": 1000}}).to_string();
    let path = "/admin/policies/wix";
    let put = |api: &Api| api.request(Method::PUT, node, path).body(policy.clone());

    let done = fetch_response(put(&api).header("x-request-id", "change-4711")).await;
    assert_eq!(done.status, 200, "{}", done.text());
    let query = json!({"type": "admin", "action": "policies.put"});
    let entries = wait_until("both entries are recorded", async || {
        let entries = api.admin_log(leader, &query).await;
        if entries.len() == 2 { Ok(entries) } else { Err(format!("{entries:?}")) }
    })
    .await;
    for entry in entries {
        assert_eq!(entry["details"]["request"], "change-4711", "{entry}");
    }
    wait_for_log_line(&cluster, node, &["tallykeep::record", "change-4711", "begun"]).await;

    // When the node rejects an unknown token, it logs the request id.
    let unknown = api.with_token(Some("tk_0011223344556677_00"));
    let rejected = fetch_response(put(&unknown).header("x-request-id", "refused-4711")).await;
    rejected.problem(401, "unauthenticated");
    let line =
        wait_for_log_line(&cluster, node, &["an admin request was rejected", "refused-4711"]).await;
    for part in ["WARN", "method=\"PUT\"", "endpoint=\"/admin/policies\"", "status=401"] {
        assert!(line.contains(part), "{part} in {line}");
    }
    assert!(line.contains("code=\"unauthenticated\"") && !line.contains("wix"), "{line}");

    // Kill the leader, so that the next request is slow because it has to wait for an election.
    cluster.kill(leader);
    let late = fetch_response(check(&api, node).header("x-request-id", "slow-4711")).await;
    assert_eq!(late.status, 200, "{}", late.text());
    let line = wait_for_log_line(&cluster, node, &["a request was slow", "slow-4711"]).await;
    for part in ["WARN", "endpoint=\"/check\"", "binding=\"RATE_LIMITER\"", "duration_ms="] {
        assert!(line.contains(part), "{part} in {line}");
    }

    let last = cluster.ids().into_iter().find(|id| *id != leader && *id != node);
    cluster.kill(last.expect("a third node"));
    let request = check(&api, node).header("x-request-id", "failed-4711");
    let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";
    let failed = fetch_response(request.header("traceparent", parent)).await;
    assert_eq!(failed.status, 503, "{}", failed.text());
    let line =
        wait_for_log_line(&cluster, node, &["a request could not be served", "failed-4711"]).await;
    for part in ["status=503", "trace_id=\"4bf92f3577b34da6a3ce929d0e0e4736\"", "code="] {
        assert!(line.contains(part), "{part} in {line}");
    }
    for node in cluster.ids() {
        assert!(!cluster.log(node).contains(IDENTIFIER), "node {node}");
    }
}

/// A fake OpenTelemetry collector that stores the spans that it receives.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Value>>>);

impl Collector {
    /// Starts a collector. Returns it and its URL.
    async fn start() -> (Self, String) {
        async fn receive(State(collector): State<Collector>, body: Bytes) -> &'static str {
            let text = String::from_utf8(body.to_vec()).expect("JSON is UTF-8");
            assert!(!text.contains(IDENTIFIER), "{text}");
            let body: Value = serde_json::from_str(&text).expect("JSON");
            let mut received = Vec::new();
            for resource in body["resourceSpans"].as_array().expect("resources") {
                let node = attribute(&resource["resource"], "service.instance.id");
                let node = node.expect("a node id").to_owned();
                for scope in resource["scopeSpans"].as_array().expect("scopes") {
                    for span in scope["spans"].as_array().expect("spans") {
                        let mut span = span.clone();
                        span["node"] = json!(node);
                        received.push(span);
                    }
                }
            }
            // Store all spans under one lock, so that a test never sees a parent span without its
            // children.
            collector.0.lock().expect("an unpoisoned lock").extend(received);
            "{}"
        }
        let collector = Self::default();
        let router = Router::new().route("/v1/traces", post(receive)).with_state(collector.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async move { axum::serve(listener, router).await });
        (collector, url)
    }

    /// Returns the spans whose `field` equals `value`.
    fn spans(&self, field: &str, value: &str) -> Vec<Value> {
        let spans = self.0.lock().expect("an unpoisoned lock");
        spans.iter().filter(|span| span[field] == value).cloned().collect()
    }

    /// Waits for the span with this request id, and asserts that there is only one.
    async fn request(&self, id: &str) -> Value {
        wait_until(&format!("there is a span of {id}"), async || {
            let spans = self.0.lock().expect("an unpoisoned lock");
            let mut matching = spans.iter().filter(|span| {
                attribute(span, "tallykeep.request_id").is_some_and(|found| found == id)
            });
            let found = matching.next().cloned();
            assert!(matching.next().is_none(), "a request has one span");
            found.ok_or_else(|| format!("{} others", spans.len()))
        })
        .await
    }
}

/// Returns the value of a string or integer attribute as text.
fn attribute<'a>(owner: &'a Value, key: &str) -> Option<&'a str> {
    let attributes = owner["attributes"].as_array()?;
    let value = &attributes.iter().find(|item| item["key"] == key)?["value"];
    value["stringValue"].as_str().or_else(|| value["intValue"].as_str())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_of_sampled_requests_reach_a_collector() {
    let (collector, url) = Collector::start().await;
    let settings = format!("telemetry = {{ endpoint = \"{url}\", sampling_ratio = 1 }}");
    let mut cluster = TestCluster::start_as(Setup::with(&settings)).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let api = cluster.api().clone();
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    let parent = |flags: &str| format!("00-{trace}-00f067aa0ba902b7-{flags}");

    for (node, id) in [(leader, "at-leader"), (follower, "at-follower")] {
        let request = check(&api, node).header("x-request-id", id);
        let response = fetch_response(request.header("traceparent", parent("01"))).await;
        assert_eq!(response.status, 200, "{}", response.text());
        let span = collector.request(id).await;
        assert_eq!(span["name"], "POST /check");
        assert_eq!(
            (span["traceId"].as_str(), span["node"].as_str()),
            (Some(trace), Some(&*node.to_string()))
        );
        assert_eq!(span["parentSpanId"], "00f067aa0ba902b7");
        let own_id = span["spanId"].as_str().expect("an id");
        let children = collector.spans("parentSpanId", own_id);
        let names: Vec<_> =
            children.iter().map(|child| child["name"].as_str().expect("a name")).collect();
        assert_eq!(names, ["queue", "commit"]);
        // The `commit` span has the leader's id as an attribute, even if a follower received the
        // request.
        let leader_id =
            attribute(&children[1], "tallykeep.leader_id").expect("a leader").to_owned();
        assert_eq!(leader_id, leader.to_string());
        for child in &children {
            assert_eq!(child["traceId"], trace);
        }
    }

    // The node does not trace a request whose `traceparent` header says "not sampled" (`00`). For a
    // request without that header, the node starts a new trace.
    let unsampled = check(&api, follower).header("traceparent", parent("00"));
    fetch_response(unsampled.header("x-request-id", "unsampled")).await;
    let own_id = fetch_response(check(&api, follower)).await.header("x-request-id").to_owned();
    let span = collector.request(&own_id).await;
    assert_eq!(span["traceId"], own_id.as_str(), "the trace begins here");
    assert!(span.get("parentSpanId").is_none());
    let ids = |span: &Value| attribute(span, "tallykeep.request_id").map(str::to_owned);
    let check_spans = collector.spans("name", "POST /check");
    assert!(check_spans.iter().filter_map(ids).all(|id| id != "unsampled"));

    // A node exports its buffered spans before it shuts down.
    fetch_response(check(&api, follower).header("x-request-id", "the-last")).await;
    cluster.terminate(follower).await;
    collector.request("the-last").await;
    let exported =
        api.metric(leader, r#"tallykeep_spans_total{outcome="exported"}"#).await.unwrap();
    assert!(exported >= 3.0, "{exported}");
}
