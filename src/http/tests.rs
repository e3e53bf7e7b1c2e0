//! Tests of the routes that need no running cluster.

use std::path::Path;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::http::{Method, Request};
use axum::response::Response;
use futures_util::FutureExt;
use serde_json::Value;
use tokio::time::timeout;

use tallykeep_custody::Custodian;
use tallykeep_machine::{Namespace, VERSION_MAX};
use tallykeep_peer::Tcp;
use tallykeep_primitives::bounds::{OBJECT_NAME_BYTES_MAX, REQUEST_TIMEOUT};
use tallykeep_propose::NodeFile;
use tallykeep_raft::{Node, NodeAddress, RaftSettings};
use tallykeep_runtime::clock::SystemClock;
use tallykeep_storage::{LogStore, Snapshots, StateOptions, StateStore};

use crate::base::client_budget::ClientBudget;
use crate::bindings::{Bindings, Class};
use crate::context::api::Api;
use crate::middleware::auth::HostNames;
use crate::routes::{ROUTER, documented_routes};
use crate::serve::dispatcher;

/// Returns a response's header, or an empty string.
pub(super) fn header<'a>(response: &'a Response, name: &str) -> &'a str {
    response.headers().get(name).map_or("", |value| value.to_str().unwrap())
}

/// Reads a response's body as a string.
pub(super) async fn text(response: Response) -> String {
    let bytes = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    String::from_utf8(bytes.into()).unwrap()
}

/// Starts one node of a three-node cluster. The other two nodes are unreachable.
pub(super) async fn isolated_node(dir: &Path) -> Node {
    let address = |port: u16| NodeAddress {
        http: format!("127.0.0.1:{port}"),
        // Nothing listens on port 1, so connections are refused at once.
        peer: "127.0.0.1:1".to_owned(),
    };
    let settings = RaftSettings {
        bootstrap: true,
        cluster: "test".to_owned(),
        id: 1,
        members: (1..=3).map(|id| (u64::from(id), address(id))).collect(),
        dir: dir.to_owned(),
        heartbeat_ms: 50,
        election_min_ms: 300,
        election_max_ms: 600,
        snapshot_log_bytes: u64::MAX,
        disk_reserve_bytes: 0,
        version_max: VERSION_MAX,
        safeguards: Default::default(),
    };
    let options = StateOptions {
        block_cache_bytes: 1 << 20,
        write_buffer_bytes: 1 << 20,
        limiter_cache_bytes: 1 << 20,
    };
    let state = StateStore::open(&dir.join("state"), options).unwrap();
    let log = LogStore::open(&dir.join("log"), state.flushed(), 1 << 20).unwrap();
    let snapshots = Snapshots::open(dir).unwrap();
    let clock = Arc::new(SystemClock::new());
    Node::start(settings, clock, Arc::new(Tcp), Arc::new(log), Arc::new(state), snapshots)
        .await
        .unwrap()
}

pub(super) async fn send_request(method: Method, path: &str, body: impl Into<Body>) -> Response {
    with_api(async |api| send_to(api, method, path, body.into()).await).await
}

/// Calls `test` with the API of an isolated node.
async fn with_api<T>(test: impl AsyncFnOnce(Arc<Api>) -> T) -> T {
    let dir = tempfile::tempdir().unwrap();
    let node = isolated_node(dir.path()).await;
    let proposals = tallykeep_propose::start_pipeline(&node, NodeFile::default());
    let bindings = Bindings::default_for("script");
    let hosts = HostNames::default();
    let mut tasks = node.essential_tasks().new_task_set();
    let custodian =
        Custodian::start(&node, proposals.proposer.clone(), 60_000, Vec::new(), None, &mut tasks)
            .await
            .unwrap();
    let api = Api::new(
        proposals.proposer,
        custodian,
        bindings,
        crate::Monitored::default(),
        None,
        hosts,
        None,
        crate::Budgets::default(),
    );
    test(api).await
}

async fn send_to(api: Arc<Api>, method: Method, path: &str, body: Body) -> Response {
    let mut request = Request::builder().method(method).uri(path).body(body).unwrap();
    request.extensions_mut().insert(ClientBudget::unlimited());
    let target = ROUTER.find(request.method(), request.uri().path());
    dispatcher(api)(target, request).await
}

/// Asserts that a response is a complete problem details document with this status and code.
async fn assert_problem(response: Response, status: u16, code: &str) {
    assert_eq!(header(&response, "content-type"), "application/problem+json");
    assert_eq!(response.status(), status);
    let problem: Value = serde_json::from_str(&text(response).await).unwrap();
    assert_eq!(problem["code"], code, "{problem}");
    assert_eq!(problem["status"], status);
    assert_eq!(problem["type"], "about:blank");
    assert_eq!(problem["error"], problem["title"]);
    assert!(!problem["title"].as_str().unwrap().is_empty());
    assert!(!problem["detail"].as_str().unwrap().is_empty());
}

#[tokio::test]
async fn a_path_without_a_route_is_404() {
    for path in [
        "/check/",
        "/nothing",
        "/do/RATE_LIMITER/name//check",
        "/do//name/a/check",
        "/do/RATE_LIMITER/name/a/b/check",
        "/do/RATE_LIMITER/check",
        "/do/NOTHING/name/a/check",
        "/do/AUDIT_LOGGER/name/a/check",
        "/do/AUDIT_LOGGER/name/a/reset",
        "/do/RATE_LIMITER/name/a/log",
        "/do/RATE_LIMITER/name/a/log/batch",
        "/do/RATE_LIMITER/name/a/check/batch",
        "/do/RATE_LIMITER/name/a/query",
    ] {
        let response = send_request(Method::POST, path, "{}").await;
        assert_eq!(response.status(), 404, "{path}");
        assert_problem(response, 404, "not_found").await;
    }
    let export = send_request(Method::GET, "/do/RATE_LIMITER/name/a/export", "").await;
    assert_problem(export, 404, "not_found").await;
    // These paths name an unknown binding, or an endpoint of the wrong class, such as `/log` on a
    // rate limiter. The status must be 404 rather than 405, even though the method is also wrong.
    for (method, path) in [
        (Method::GET, "/do/RATE_LIMITER/name/a/log"),
        (Method::GET, "/do/RATE_LIMITER/name/a/log/batch"),
        (Method::DELETE, "/do/RATE_LIMITER/name/a/query"),
        (Method::POST, "/do/RATE_LIMITER/name/a/export"),
        (Method::GET, "/do/AUDIT_LOGGER/name/a/check"),
        (Method::PUT, "/do/AUDIT_LOGGER/id/b/reset"),
        (Method::GET, "/do/NOTHING/name/a/check"),
    ] {
        assert_problem(send_request(method, path, "").await, 404, "not_found").await;
    }
}

#[tokio::test]
async fn an_invalid_object_name_or_id_returns_400() {
    let other = Namespace::new("other-RateLimiter");
    let foreign = other.format_id(other.object("a").id);
    let long = "x".repeat(OBJECT_NAME_BYTES_MAX + 1);
    for (object_path, code) in [
        ("name/%zz", "invalid_parameter"),
        ("name/%FF", "invalid_parameter"),
        (&format!("name/{long}"), "invalid_parameter"),
        ("id/abc", "invalid_parameter"),
        (&format!("id/{}", "g".repeat(64)), "invalid_parameter"),
        (&format!("id/{foreign}"), "foreign_id"),
    ] {
        let path = format!("/do/RATE_LIMITER/{object_path}/check");
        assert_problem(send_request(Method::POST, &path, "{}").await, 400, code).await;
    }
}

/// Sends a request with this query string, asserts that the status is 400, and returns the `detail`
/// field of the error body.
async fn rejection(api: &Arc<Api>, method: &Method, path: &str, query: &str) -> String {
    let uri = format!("{path}?{query}");
    let response = send_to(api.clone(), method.clone(), &uri, Body::empty()).await;
    assert_eq!(response.status(), 400, "{method} {uri}");
    let problem: Value = serde_json::from_str(&text(response).await).unwrap();
    problem["detail"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn routes_reject_unknown_repeated_empty_and_undecodable_query_parameters() {
    with_api(async |api| {
        let document =
            text(send_to(api.clone(), Method::GET, "/openapi.json", Body::empty()).await);
        let document: Value = serde_json::from_str(&document.await).unwrap();
        let mut tested = 0;
        for (route, _) in documented_routes() {
            let (path, _) = route.paths().remove(0);
            let operation = &document["paths"][&path][route.method.as_str().to_lowercase()];
            let mut parameters = operation["parameters"].as_array().unwrap().clone();
            // Keep only the query parameters that the handler parses. If the route addresses an
            // object, drop `binding`, because the router parses that parameter.
            let has_own_binding = route.object_class().is_none();
            parameters
                .retain(|it| it["in"] == "query" && (has_own_binding || it["name"] != "binding"));
            let is_log = route.class == Some(Class::AuditLogger);
            let binding = if is_log { "AUDIT_LOGGER" } else { "RATE_LIMITER" };
            let path = path.replace("{binding}", binding).replace(['{', '}'], "");
            let send = async |query: &str| rejection(&api, &route.method, &path, query).await;
            for parameter in &parameters {
                let name = parameter["name"].as_str().unwrap();
                let schema = &parameter["schema"];
                assert!(parameter["description"].is_string(), "{path} {parameter}");
                assert!(
                    schema["type"].is_string() && !schema.to_string().contains("null"),
                    "{path} {parameter}"
                );
                // Skip the remaining assertions for array parameters, such as export filters. These
                // parameters may be repeated, and need not be UTF-8.
                if schema["type"] == "array" {
                    continue;
                }
                let unknown = send("other=1").await;
                assert!(unknown.starts_with("unknown parameter `other`"), "{path}: {unknown}");
                assert!(unknown.contains(&format!("`{name}`")), "{path}: {unknown}");
                assert_eq!(
                    send(&format!("{name}=1&{name}=1")).await,
                    format!("{name} appears twice")
                );
                assert_eq!(
                    send(&format!("{name}=%FF")).await,
                    format!("{name} is not percent-encoded UTF-8")
                );
                let is_bounded =
                    ["enum", "minLength", "format"].iter().any(|it| !schema[it].is_null());
                if name != "binding" && (is_bounded || schema["type"] != "string") {
                    let empty = send(&format!("{name}=")).await;
                    assert!(empty.starts_with(name), "{path} {name}: {empty}");
                }
                tested += 1;
            }
        }
        assert!(tested > 60, "{tested}");
    })
    .await;
}

#[tokio::test]
async fn unknown_query_parameters_are_rejected_except_on_the_check_reset_and_health_probe_routes() {
    with_api(async |api| {
        for (route, _) in documented_routes() {
            if ["/check", "/check/cancel", "/reset", "/healthz", "/readyz"].contains(&route.path) {
                continue;
            }
            let is_log = route.class == Some(Class::AuditLogger);
            let binding = if is_log { "AUDIT_LOGGER" } else { "RATE_LIMITER" };
            let path =
                route.paths().remove(0).0.replace("{binding}", binding).replace(['{', '}'], "");
            let detail = rejection(&api, &route.method, &path, "other=1").await;
            assert!(detail.starts_with("unknown parameter `other`"), "{path}: {detail}");
        }
        let ignored = send_to(api, Method::GET, "/healthz?a=%FF&a=1", Body::empty()).await;
        assert_eq!(ignored.status(), 200);
    })
    .await;
}

#[tokio::test]
async fn a_node_stops_if_the_background_tasks_that_submit_raft_proposals_exit() {
    let dir = tempfile::tempdir().unwrap();
    let node = isolated_node(dir.path()).await;
    let mut proposals = tallykeep_propose::start_pipeline(&node, NodeFile::default());
    assert!(node.wait_until_stopped().now_or_never().is_none());
    proposals.tasks.shutdown().await;
    let reason = timeout(REQUEST_TIMEOUT, node.wait_until_stopped()).await.unwrap();
    assert!(reason.ends_with("has ended"), "{reason}");
}

#[tokio::test]
async fn healthz_succeeds_while_readyz_reports_no_leader() {
    let alive = send_request(Method::GET, "/healthz", "").await;
    assert_eq!(header(&alive, "content-type"), "application/json");
    assert_eq!(text(alive).await, r#"{"status":"ok"}"#);
    let head = send_request(Method::HEAD, "/healthz", "").await;
    assert_eq!((head.status().as_u16(), text(head).await.as_str()), (200, ""));
    assert_problem(send_request(Method::GET, "/readyz", "").await, 503, "no_leader").await;
}
