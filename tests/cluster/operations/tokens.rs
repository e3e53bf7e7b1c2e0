//! Tests the permissions of API tokens, and the audit records of accepted and rejected requests.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use reqwest::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use tallykeep_primitives::bounds::NAME_BYTES_MAX;

use crate::audit::evidence::contains;
use crate::support::{
    Api, CLUSTER, Ports, Response, Setup, TestCluster, check_body, make_certificates, now_ms, run,
    run_with, wait_until,
};

const PATH: &str = "/admin/tokens";
const ADMIN_LOG: &str = "/do/AUDIT_LOGGER/name/tallykeep.system";
/// A timeout that only a hanging test reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

pub fn with_tokens() -> Setup {
    Setup { tokens: true, ..Setup::default() }
}

async fn send(api: &Api, method: Method, id: u64, path: &str, body: &Value) -> Response {
    Response::fetch(api.request(method, id, path).body(body.to_string())).await.expect("a response")
}

/// Creates a token through node `id`. Returns the token's id and secret.
async fn create(api: &Api, id: u64, body: Value) -> (String, String) {
    let response = send(api, Method::POST, id, PATH, &body).await;
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(response.header("cache-control"), "no-store");
    let created = response.json();
    let text = |field: &str| created[field].as_str().expect("a string").to_owned();
    (text("id"), text("token"))
}

/// Returns the JSON body of an error response, without `requestId`.
fn problem_without_id(response: &Response) -> Value {
    let mut problem: Value = serde_json::from_str(&response.text()).expect("JSON");
    problem.as_object_mut().expect("a problem").remove("requestId").expect("an id");
    problem
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_is_limited_to_its_scopes_bindings_and_name_prefixes() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..with_tokens() }).await;
    let operator = cluster.api();
    let anonymous = operator.with_token(None);
    let body = check_body("u", 5, 600_000);

    // Health probes need no token. All other routes do, including those that do not exist.
    for path in ["/healthz", "/readyz"] {
        assert_eq!(anonymous.get(1, path).await.status, 200);
    }
    // `status --wait-ready` needs no token either, so that it can serve as a container's health
    // check.
    let wait = ["status", "--wait-ready", "5s", "--endpoint", operator.url(1)];
    let (code, _, stderr) = run(&wait).output().await;
    assert_eq!(code, Some(0), "{stderr}");
    let metrics = operator.get(1, "/metrics").await.text();
    assert!(!metrics.contains(r#"status="401""#), "a health check is not a rejected login");
    let missing = anonymous.get(1, "/metrics").await;
    missing.problem(401, "unauthenticated");
    assert_eq!(missing.header("www-authenticate"), "Bearer");
    for (method, path) in [
        (Method::POST, "/check"),
        (Method::GET, "/export"),
        (Method::GET, "/openapi.json"),
        (Method::GET, "/nothing"),
        (Method::PATCH, "/check"),
        (Method::GET, "/admin/backup"),
    ] {
        let response = send(&anonymous, method, 1, path, &json!({})).await;
        assert_eq!(
            (response.status, problem_without_id(&response)),
            (401, problem_without_id(&missing)),
            "{path}"
        );
    }

    let (_, check) = create(operator, 1, json!({"name": "check", "scopes": ["check"]})).await;
    let (_, log) = create(operator, 1, json!({"name": "log", "scopes": ["log"]})).await;
    let (_, read) = create(operator, 1, json!({"name": "read", "scopes": ["read"]})).await;
    let (_, admin) = create(operator, 1, json!({"name": "admin", "scopes": ["admin"]})).await;
    let named = json!({"name": "wix", "scopes": ["check"], "bindings": ["RATE_LIMITER"],
        "namePrefixes": ["wix:"]});
    let (named_id, named) = create(operator, 1, named).await;
    let bound = json!({"name": "bound", "scopes": ["read"], "bindings": ["AUDIT_LOGGER"]});
    let (_, bound) = create(operator, 1, bound).await;
    let [check, log, read, admin, named, bound] =
        [check, log, read, admin, named, bound].map(|token| operator.with_token(Some(&token)));
    for api in [&check, &log, &read, &admin, &named, &bound] {
        api.wait_status(1, "/openapi.json", 200).await;
    }
    let request = async |api: &Api, method: Method, path: &str, body: &str| {
        api.send(method, 1, path, body.to_owned()).await
    };
    let post =
        async |api: &Api, path: &str, body: &str| request(api, Method::POST, path, body).await;
    let entry = r#"{"type":"t","action":"a"}"#;
    let allowed = [
        post(&check, "/check", &body).await,
        post(&check, "/reset", r#"{"identifier":"v"}"#).await,
        post(&check, "/do/RATE_LIMITER/name/any/check", &body).await,
        post(&log, "/log", entry).await,
        post(&log, "/do/AUDIT_LOGGER/name/any/log", entry).await,
        post(&read, "/query", "{}").await,
        request(&read, Method::GET, "/export", "").await,
        request(&read, Method::GET, "/metrics", "").await,
        request(&read, Method::GET, "/admin/cluster", "").await,
        request(&admin, Method::GET, "/admin/cluster", "").await,
        request(&admin, Method::GET, PATH, "").await,
        post(&named, "/do/RATE_LIMITER/name/wix%3A1/check", &body).await,
        post(&bound, "/query", "{}").await,
    ];
    for response in allowed {
        assert_eq!(response.status, 200, "{}", response.text());
    }
    let policy = r#"{"limits":{"requests":1,"windowMs":1000}}"#;
    for (response, code) in [
        (post(&check, "/log", entry).await, "scope_missing"),
        (post(&check, "/query", "{}").await, "scope_missing"),
        (request(&check, Method::GET, "/admin/cluster", "").await, "scope_missing"),
        (post(&log, "/check", &body).await, "scope_missing"),
        (post(&read, "/log", entry).await, "scope_missing"),
        (post(&read, "/do/RATE_LIMITER/name/a/reset", "{}").await, "scope_missing"),
        (request(&read, Method::PUT, "/admin/policies/wix", policy).await, "scope_missing"),
        (request(&read, Method::GET, "/admin/backup", "").await, "scope_missing"),
        (request(&read, Method::GET, PATH, "").await, "scope_missing"),
        (post(&admin, "/check", &body).await, "scope_missing"),
        (post(&named, "/log", entry).await, "scope_missing"),
        (request(&bound, Method::GET, "/metrics", "").await, "binding_not_allowed"),
        (post(&named, "/check", &body).await, "name_not_allowed"),
        (post(&named, "/do/RATE_LIMITER/name/gamma%3A1/check", &body).await, "name_not_allowed"),
    ] {
        response.problem(403, code);
    }
    // With a valid token, wrong routes and methods get the usual errors.
    check.get(1, "/chek").await.problem(404, "not_found");
    check.get(1, "/check").await.problem(405, "method_not_allowed");
    bound.get(1, &format!("{ADMIN_LOG}/export")).await.problem(403, "protected_object");
    assert!(!bound.get(1, "/export").await.text().contains("tokens.post"));

    // The rejected requests have changed nothing.
    let policies = operator.get(1, "/admin/policies").await.json();
    assert_eq!(policies, json!({"policies": []}));

    let list = operator.get(1, PATH).await;
    let tokens = list.json();
    let tokens = tokens["tokens"].as_array().expect("tokens");
    assert_eq!(tokens.len(), 6);
    let listed_token =
        tokens.iter().find(|token| token["id"] == named_id.as_str()).expect("the token");
    assert_eq!(listed_token["namePrefixes"], json!(["wix:"]));
    assert!(
        listed_token["expiresTime"].is_null() && !list.text().contains("tk_"),
        "{}",
        list.text()
    );
}

/// Configures one node for two teams, each with its own limiter binding and log binding.
fn with_two_teams(dir: &Path) -> Setup {
    let wrangler = dir.join("wrangler.toml");
    let bindings = r#"durable_objects.bindings = [
        { name = "A", class_name = "RateLimiter", script_name = "a" },
        { name = "B", class_name = "RateLimiter", script_name = "b" },
        { name = "A_LOG", class_name = "AuditLogger", script_name = "a" },
        { name = "B_LOG", class_name = "AuditLogger", script_name = "b" },
    ]"#;
    fs::write(&wrangler, bindings).unwrap();
    let setting = format!("wrangler = {:?}", wrangler.display().to_string());
    Setup { nodes: 1, tokens: true, ..Setup::with(&setting) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_level_routes_select_the_binding_from_a_query_parameter() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::start_as(with_two_teams(dir.path())).await;
    let operator = cluster.api();
    let token =
        json!({"name": "b", "scopes": ["check", "log", "read"], "bindings": ["B", "B_LOG"]});
    let team = operator.with_token(Some(&create(operator, 1, token).await.1));
    let check = check_body("u", 5, 600_000);
    let batch = format!(r#"{{"checks":[{check},{check}]}}"#);
    let results = team.post(1, "/check/batch?binding=B", batch.clone()).await.json();
    assert_eq!(results["results"][1]["remaining"], 3);
    assert_eq!(team.post(1, "/do/B/name/u/check", check.clone()).await.json()["remaining"], 2);
    assert_eq!(operator.post(1, "/check", check).await.json()["remaining"], 4);
    for (query, status, code) in [
        ("", 403, "binding_not_allowed"),
        ("binding=A", 403, "binding_not_allowed"),
        ("binding=B&binding=A", 400, "invalid_parameter"),
        ("binding=%zz", 400, "invalid_parameter"),
        ("binding=B_LOG", 404, "not_found"),
    ] {
        team.post(1, &format!("/check/batch?{query}"), batch.clone()).await.problem(status, code);
    }
    let id = team.log_at(1, "/log?type=t&binding=B_LOG", r#"{"action":"a"}"#).await;
    assert!(team.get(1, "/export?binding=B_LOG&type=t").await.text().contains(&id));
    assert!(!operator.get(1, "/export?type=t").await.text().contains(&id));
    team.get(1, "/export?binding=A_LOG").await.problem(403, "binding_not_allowed");

    // A reservation can be found only through the binding in which it was created.
    let batch = format!(r#"{{"reservations":[{}]}}"#, check_body("r", 5, 600_000));
    let reserved = team.post(1, "/reserve/batch?binding=B", batch).await.json();
    let commit = json!({"reservation": reserved["results"][0]["reservation"], "action": "commit"});
    for (binding, status) in [("A", 404), ("B", 200)] {
        let (path, body) =
            (format!("/settle/batch?binding={binding}"), json!({"settlements": [commit]}));
        assert_eq!(
            operator.post(1, &path, body.to_string()).await.json()["results"][0]["status"],
            status
        );
    }

    let entry = json!({"id": "imported", "timestamp": now_ms() - 2 * 86_400_000, "type": "old", "action": "a"});
    let import = async |binding: &str| {
        let path = format!("/admin/import?binding={binding}");
        operator.post(1, &path, json!({"entries": [entry]}).to_string()).await
    };
    assert_eq!(import("B_LOG").await.json()["results"][0]["imported"], true);
    import("tallykeep.usage").await.problem(403, "protected_object");
    assert!(team.get(1, "/export?binding=B_LOG&type=old").await.text().contains("imported"));
    assert!(!operator.get(1, "/export?type=old").await.text().contains("imported"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_restricted_to_a_name_prefix_cannot_access_limiters_outside_that_prefix() {
    let mut cluster = TestCluster::start_as(Setup { nodes: 1, ..with_tokens() }).await;
    let operator = &cluster.api().clone();
    let tenant = async |name: &str| {
        let policy = json!({"limits": {"requests": 5, "windowMs": 600_000}});
        send(operator, Method::PUT, 1, &format!("/admin/policies/{name}"), &policy).await;
        let token =
            json!({"name": name, "scopes": ["check"], "namePrefixes": [format!("{name}:")]});
        operator.with_token(Some(&create(operator, 1, token).await.1))
    };
    let (a, b) = (tenant("a").await, tenant("b").await);
    let post =
        async |api: &Api, path: &str, body: Value| send(api, Method::POST, 1, path, &body).await;
    let [check_a, check_b] = ["a", "b"].map(|type_| json!({"identifier": "u", "type": type_}));

    // Send the same batch and idempotency key with both tokens. Each token may access a different
    // item, so the second token must not get a replay of the first token's response.
    for (api, statuses, type_) in [(&a, [200, 403], "a"), (&b, [403, 200], "b")] {
        let batch = json!({"checks": [check_a, check_b]}).to_string();
        let response = api.post_with_key(1, "/check/batch", "k", batch).await.json();
        assert_eq!(
            [0, 1].map(|index| &response["results"][index]["status"]),
            statuses.map(Value::from).each_ref()
        );
        assert!(!response.to_string().contains("replayed"), "{response}");
        assert_eq!(response["policies"].as_array().unwrap().len(), 1);
        assert_eq!(response["policies"][0]["type"], type_);
    }
    let refund = json!({"identifier": "u", "type": "b", "amount": 1});
    for (path, body) in [
        ("/check", &check_b),
        ("/charge", &check_b),
        ("/reset", &check_b),
        ("/reserve", &check_b),
        ("/refund", &refund),
        ("/reserve", &json!({"checks": [check_a, check_b]})),
        ("/check/batch", &json!({"checks": [check_a, check_b], "atomic": true})),
        ("/do/RATE_LIMITER/name/a:x/check", &check_b),
        ("/do/RATE_LIMITER/name/a:x/reserve", &check_b),
        ("/do/RATE_LIMITER/name/a:x/refund", &refund),
        ("/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit", &check_b),
    ] {
        post(&a, path, body.clone()).await.problem(403, "name_not_allowed");
    }

    let reserved = post(&b, "/reserve", check_b.clone()).await.json();
    assert_eq!(reserved["remaining"], 3);
    let path = format!("/reservations/{}", reserved["reservation"].as_str().unwrap());
    for _ in 0..2 {
        a.get(1, &path).await.problem(404, "unknown_reservation");
        post(&a, &format!("{path}/release"), json!({})).await.problem(404, "unknown_reservation");
        assert_eq!(
            post(&b, &format!("{path}/commit"), json!({})).await.json()["state"],
            "committed"
        );
    }

    // A cross-site form is rejected even with a valid token, because a proxy may have added that token.
    let form = b.request(Method::POST, 1, "/check").body(check_b.to_string());
    let headers = [("content-type", "text/plain"), ("origin", "https://evil.example")];
    let headers = headers.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
    let form = form.headers(headers.into_iter().collect());
    Response::fetch(form).await.unwrap().problem(403, "cross_origin");

    // The admin audit log must show how many requests were rejected for each token, including a
    // revoked one. A graceful restart must not lose any of these counts.
    let (revoked, secret) = create(operator, 1, json!({"name": "gone", "scopes": ["log"]})).await;
    assert_eq!(operator.delete(1, &format!("{PATH}/{revoked}")).await.status, 200);
    create(operator, 1, json!({"name": "idle", "scopes": ["log"]})).await;
    let today = || tallykeep_machine::day_name(tallykeep_machine::utc_day(now_ms()));
    let first_day = today();
    assert_eq!(a.get(1, "/openapi.json").await.status, 200);
    assert!(cluster.terminate(1).await.0.success());
    cluster.start_node(1).await;
    operator.with_token(Some(&secret)).wait_status(1, "/export", 401).await;
    let expected = [("a", "forbidden", 12), ("b", "forbidden", 2), (&revoked, "invalid", 1)];
    wait_until("the rejections are recorded", async || {
        let entries = operator.admin_log(1, &json!({"type": "login"})).await;
        let sum = |token: &str, reason: &str| -> u64 {
            let is_own =
                |entry: &&Value| entry["userId"] == token || entry["details"]["tokenName"] == token;
            entries
                .iter()
                .filter(is_own)
                .filter_map(|entry| entry["details"][reason].as_u64())
                .sum()
        };
        let is_counted = expected.iter().all(|(token, reason, count)| sum(token, reason) == *count);
        is_counted.then_some(()).ok_or(format!("{entries:?}"))
    })
    .await;
    for token in operator.get(1, PATH).await.json()["tokens"].as_array().unwrap() {
        let day = token["lastUsedDay"].as_str().map(str::to_owned);
        match token["name"].as_str().unwrap() {
            "a" => assert!(day == Some(first_day.clone()) || day == Some(today()), "{token}"),
            name => assert_eq!(day.is_none(), name == "idle", "{token}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_cannot_be_restricted_to_one_of_two_bindings_that_share_the_same_objects() {
    let dir = tempfile::tempdir().expect("a directory");
    let wrangler = dir.path().join("wrangler.toml");
    let bindings = r#"durable_objects.bindings = [
        { name = "A", class_name = "AuditLogger", script_name = "shared" },
        { name = "B", class_name = "AuditLogger", script_name = "shared" },
        { name = "C", class_name = "AuditLogger", script_name = "own" },
    ]"#;
    std::fs::write(&wrangler, bindings).expect("a file");
    let setting = format!("wrangler = {:?}", wrangler.display().to_string());
    let cluster =
        TestCluster::start_as(Setup { nodes: 1, settings: setting, ..with_tokens() }).await;
    let create = async |bindings: &[&str]| {
        let body = json!({"name": bindings.concat(), "scopes": ["read"], "bindings": bindings});
        send(cluster.api(), Method::POST, 1, PATH, &body).await
    };
    for bindings in [&["A"][..], &["C", "B"]] {
        let response = create(bindings).await;
        response.problem(400, "invalid_field");
        assert!(response.text().contains("have the same objects"), "{}", response.text());
    }
    for bindings in [&["B", "A"][..], &["C"]] {
        assert_eq!(create(bindings).await.status, 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_token_definitions_are_rejected() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..with_tokens() }).await;
    let api = cluster.api();
    let long = "x".repeat(NAME_BYTES_MAX + 1);
    for (body, code) in [
        (json!([]), "malformed_json"),
        (json!({"name": "a"}), "invalid_field"),
        (json!({"name": "a", "scopes": []}), "invalid_field"),
        (json!({"name": "a", "scopes": ["all"]}), "invalid_field"),
        (json!({"name": "", "scopes": ["check"]}), "invalid_field"),
        (json!({"name": long, "scopes": ["check"]}), "invalid_field"),
        (json!({"name": "a\n", "scopes": ["check"]}), "invalid_field"),
        (json!({"name": "a", "scopes": ["check"], "scope": 1}), "invalid_field"),
        (json!({"name": "a", "scopes": ["check"], "bindings": ["NONE"]}), "invalid_field"),
        (json!({"name": "a", "scopes": ["check"], "namePrefixes": [""]}), "invalid_field"),
        // These tokens combine a scope with an incompatible restriction. For example,
        // `namePrefixes` has no meaning for the `metrics` scope.
        (json!({"name": "a", "scopes": ["metrics"], "namePrefixes": ["a"]}), "invalid_field"),
        (json!({"name": "a", "scopes": ["backup"], "namePrefixes": ["a"]}), "invalid_field"),
        (json!({"name": "a", "scopes": ["admin"], "bindings": ["RATE_LIMITER"]}), "invalid_field"),
        (
            json!({"name": "a", "scopes": ["check", "admin"], "namePrefixes": ["a"]}),
            "invalid_field",
        ),
        (json!({"name": "a", "scopes": ["log"], "bindings": ["RATE_LIMITER"]}), "invalid_field"),
        (json!({"name": "a", "scopes": ["check"], "bindings": ["AUDIT_LOGGER"]}), "invalid_field"),
        (json!({"name": "a", "scopes": ["check"], "ttlMs": 0}), "invalid_field"),
        (json!({"name": "a", "scopes": ["check"], "ttlMs": -1}), "invalid_field"),
        (json!({"name": "a", "scopes": ["check"], "ttlMs": u64::MAX}), "invalid_field"),
    ] {
        send(api, Method::POST, 1, PATH, &body).await.problem(400, code);
    }
    for id in ["operator", "00", "00112233445566778"] {
        let path = format!("{PATH}/{id}");
        api.delete(1, &path).await.problem(400, "invalid_parameter");
    }
    let response = api.delete(1, &format!("{PATH}/0011223344556677")).await;
    assert_eq!(response.text(), r#"{"success":true,"existed":false}"#);
    create(api, 1, json!({"name": "a", "scopes": ["check"]})).await;
    let again = json!({"name": "a", "scopes": ["log"]});
    send(api, Method::POST, 1, PATH, &again).await.problem(409, "token_exists");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_token_stays_valid_across_restarts_until_it_is_revoked_or_expires() {
    let mut cluster = TestCluster::start_as(with_tokens()).await;
    let operator = cluster.api().clone();
    let unknown = operator.with_token(Some("tk_0011223344556677_00")).get(1, "/openapi.json").await;
    unknown.problem(401, "unauthenticated");

    let (id, revoked) = create(&operator, 1, json!({"name": "gone", "scopes": ["check"]})).await;
    let (_, kept) = create(&operator, 2, json!({"name": "kept", "scopes": ["check"]})).await;
    let short = json!({"name": "short", "scopes": ["check"], "ttlMs": 1});
    let (_, short) = create(&operator, 3, short).await;
    let [revoked, kept, short] =
        [&revoked, &kept, &short].map(|token| operator.with_token(Some(token.as_str())));
    for node in operator.ids() {
        revoked.wait_status(node, "/openapi.json", 200).await;
        kept.wait_status(node, "/openapi.json", 200).await;
        short.wait_status(node, "/openapi.json", 401).await;
    }
    let response = operator.delete(2, &format!("{PATH}/{id}")).await;
    assert_eq!(response.text(), r#"{"success":true,"existed":true}"#);
    // The node that revoked the token rejects it immediately.
    assert_eq!(revoked.get(2, "/openapi.json").await.status, 401);
    for node in operator.ids() {
        revoked.wait_status(node, "/openapi.json", 401).await;
        for api in [&revoked, &short] {
            let rejected = api.get(node, "/openapi.json").await;
            assert_eq!(
                problem_without_id(&rejected),
                problem_without_id(&unknown),
                "the response must not reveal that the token existed"
            );
        }
    }

    cluster.kill_all();
    cluster.start_all().await;
    for node in cluster.ids() {
        kept.wait_status(node, "/openapi.json", 200).await;
        revoked.wait_status(node, "/openapi.json", 401).await;
    }
    cluster.assert_equal_state().await;
}

/// Sends `count` requests to a node without pausing. Returns the counts `(accepted, rejected)`.
async fn send_burst(api: &Api, id: u64, count: usize) -> (usize, usize) {
    let (mut accepted, mut rejected) = (0, 0);
    for _ in 0..count {
        let response = api.get(id, "/openapi.json").await;
        match response.status {
            200 => accepted += 1,
            _ => {
                let detail = response.problem(429, "token_rate_limited");
                assert_eq!(response.header("retry-after"), "1");
                assert!(
                    detail.contains("\"few\"") && detail.contains("2 requests a second"),
                    "{detail}"
                );
                rejected += 1;
            }
        }
    }
    (accepted, rejected)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_is_throttled_to_its_request_rate() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..with_tokens() }).await;
    let operator = cluster.api().clone();
    for rate in [json!(0), json!(-1), json!(1.5), json!("5"), json!(1_000_001)] {
        let body = json!({"name": "n", "scopes": ["check"], "requestsPerSecond": rate});
        send(&operator, Method::POST, 1, PATH, &body).await.problem(400, "invalid_field");
    }
    let body = json!({"name": "few", "scopes": ["check"], "requestsPerSecond": 2});
    let (id, throttled) = create(&operator, 1, body).await;
    let throttled = operator.with_token(Some(&throttled));
    let listed = operator.get(1, PATH).await.json();
    assert_eq!(
        (&listed["tokens"][0]["id"], &listed["tokens"][0]["requestsPerSecond"]),
        (&json!(id), &json!(2))
    );
    throttled.wait_status(1, "/openapi.json", 200).await;
    let started_at = Instant::now();
    let (accepted, rejected) = send_burst(&throttled, 1, 50).await;
    // The token may send two requests at once, and then two more per second.
    let accepted_max = 2.0 + 2.0 * started_at.elapsed().as_secs_f64();
    assert!(
        accepted as f64 <= accepted_max.ceil() && rejected > 0,
        "{accepted} {rejected} {accepted_max}"
    );
    assert_eq!(operator.get(1, "/openapi.json").await.status, 200, "other tokens are not affected");
    throttled.wait_status(1, "/openapi.json", 200).await;
    let counted = operator.metric(1, "tallykeep_http_token_limited_total").await;
    assert!(counted >= Some(rejected as f64), "{counted:?}");
}

/// A node that loses its peers keeps accepting the tokens that it knows. If it then restarts, it
/// accepts only the operator token from its configuration file until there is a leader again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaderless_node_authenticates_known_tokens_but_rejects_writes() {
    let mut cluster = TestCluster::start_as(with_tokens()).await;
    let operator = cluster.api().clone();
    let scopes = json!(["check", "read"]);
    let (_, token) = create(&operator, 1, json!({"name": "known", "scopes": scopes})).await;
    let known = operator.with_token(Some(&token));
    known.wait_status(1, "/admin/cluster", 200).await;
    cluster.kill(2);
    cluster.kill(3);
    operator.wait_status(1, "/readyz", 503).await;
    assert_eq!(known.get(1, "/admin/cluster").await.status, 200);
    known.check(1, "u", 9, 600_000).await.problem(503, "no_leader");
    let body = json!({"name": "more", "scopes": ["check"]});
    send(&operator, Method::POST, 1, PATH, &body).await.problem(503, "no_leader");

    cluster.kill(1);
    cluster.restart(1);
    operator.wait_status(1, "/admin/cluster", 200).await;
    // The token may have been revoked while the node was down, so the node cannot accept it yet.
    known.get(1, "/admin/cluster").await.problem(503, "no_leader");
    operator.with_token(None).get(1, "/admin/cluster").await.problem(401, "unauthenticated");
    cluster.restart(2);
    cluster.start_node(3).await;
    for node in cluster.ids() {
        known.wait_status(node, "/admin/cluster", 200).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_actions_and_failed_logins_are_recorded_without_secrets() {
    let mut cluster = TestCluster::start_as(with_tokens()).await;
    let operator = cluster.api().clone();
    let new = json!({"name": "recorded-name", "scopes": ["admin"]});
    let (id, secret) = create(&operator, 1, new).await;
    let admin = operator.with_token(Some(&secret));
    let policy = json!({"limits": {"requests": 7, "windowMs": 1000}});
    let put = send(&admin, Method::PUT, 1, "/admin/policies/wix", &policy).await;
    assert_eq!(put.status, 200, "{}", put.text());
    let duplicate =
        json!({"add": {"id": 2, "http": "127.0.0.1:1", "peer": "127.0.0.1:2", "standby": false}});
    send(&admin, Method::POST, 1, "/admin/members", &duplicate)
        .await
        .problem(409, "already_member");

    // Poll, because the node records the end of an admin action asynchronously.
    let entries = async |action: &str, count: usize| {
        wait_until(&format!("{count} entries of {action}"), async || {
            let found = operator.admin_log(3, &json!({"type": "admin", "action": action})).await;
            if found.len() == count { Ok(found) } else { Err(format!("{found:?}")) }
        })
        .await
    };
    let found = entries("tokens.post", 2).await;
    let (ended, begun) = (&found[0], &found[1]);
    for (entry, phase) in [(begun, "begun"), (ended, "ended")] {
        assert_eq!(entry["userId"], "operator", "{entry}");
        assert_eq!(entry["ip"], "127.0.0.1", "{entry}");
        assert_eq!(entry["details"]["phase"], phase, "{entry}");
        assert_eq!(entry["details"]["target"], PATH, "{entry}");
        assert_eq!(entry["details"]["operation"], begun["details"]["operation"], "{entry}");
        assert_eq!(entry["details"]["request"], begun["details"]["request"], "{entry}");
    }
    assert_eq!(ended["details"]["status"], 200, "{ended}");
    assert_eq!(ended["details"]["what"]["id"], id.as_str(), "{ended}");
    let found = entries("policies.put", 2).await;
    assert_eq!(found[0]["userId"], id.as_str(), "{found:?}");
    assert_eq!(found[0]["details"]["tokenName"], "recorded-name", "{found:?}");
    assert_eq!(found[0]["details"]["what"]["limits"][0]["requests"], 7, "{found:?}");
    let found = entries("members.post", 2).await;
    assert_eq!(found[0]["details"]["status"], 409, "{found:?}");
    assert_eq!(found[0]["details"]["what"], duplicate, "{found:?}");
    assert_eq!(operator.admin_log(1, &json!({"action": "policies.get"})).await.len(), 0);

    // Failed logins are aggregated, so that invalid tokens cannot flood the admin audit log. A node
    // writes one entry immediately, and then at most one per minute.
    let unknown = operator.with_token(Some("tk_0011223344556677_00"));
    for _ in 0..200 {
        assert_eq!(unknown.get(1, "/check").await.status, 401);
    }
    let found = wait_until("rejected logins are recorded", async || {
        let found = operator.admin_log(2, &json!({"type": "login", "action": "refused"})).await;
        if found.is_empty() { Err("none".to_owned()) } else { Ok(found) }
    })
    .await;
    let entry = &found[found.len() - 1];
    assert_eq!(entry["ip"], "127.0.0.1", "{entry}");
    assert!(entry["details"]["invalid"].as_u64() > Some(0), "{entry}");
    let found = operator.admin_log(2, &json!({"type": "login"})).await;
    assert_eq!(found.len(), 1, "rejections within a minute share one entry: {found:?}");

    // Clients cannot write to the admin audit log through any route.
    let forged = json!({"type": "admin", "action": "tokens.post"});
    for path in [format!("{ADMIN_LOG}/log"), format!("{ADMIN_LOG}/log/batch")] {
        send(&operator, Method::POST, 1, &path, &forged).await.problem(403, "protected_object");
    }
    let namespace = tallykeep_machine::Namespace::new(&format!("{CLUSTER}-AuditLogger"));
    let hex = namespace.format_id(namespace.object("tallykeep.system").id);
    let path = format!("/do/AUDIT_LOGGER/id/{hex}/log");
    send(&operator, Method::POST, 1, &path, &forged).await.problem(403, "protected_object");

    // A user may paste a token's secret where its id or name belongs. Such requests must be
    // rejected without storing the secret.
    let digits = secret.rsplit_once('_').expect("a secret").1;
    for id in [&secret, &secret.replace('_', "%5F"), digits] {
        operator.delete(1, &format!("{PATH}/{id}")).await.problem(400, "invalid_parameter");
    }
    operator.delete(1, &format!("{PATH}/{id}?id={secret}")).await.problem(400, "invalid_parameter");
    let named = json!({"name": secret, "scopes": ["check"]});
    send(&operator, Method::POST, 1, PATH, &named).await.problem(400, "invalid_field");
    entries("tokens.delete", 8).await;

    cluster.assert_equal_state().await;
    for node in cluster.ids() {
        let (status, _) = cluster.terminate(node).await;
        assert!(status.success());
    }
    // Search for the token's name first, to prove that `contains` can find stored text.
    assert!(contains(&cluster.data(1), "recorded-name"));
    for secret in [secret.as_str(), cluster.operator()] {
        let digits = secret.rsplit_once('_').expect("a secret").1;
        assert!(!contains(cluster.dir(), digits), "a secret is stored");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_request_is_rejected_before_its_body_arrives() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..with_tokens() }).await;
    let address = cluster.api().url(1).strip_prefix("http://").expect("a URL").to_owned();
    let mut client = TcpStream::connect(&address).await.expect("a connection");
    let head = b"POST /admin/import HTTP/1.1\r\nhost: x\r\ncontent-length: 1000000\r\n\r\n{";
    client.write_all(head).await.expect("the request is sent");
    let mut response = String::new();
    client.read_to_string(&mut response).await.expect("a clean end");
    assert!(response.starts_with("HTTP/1.1 401 "), "{response}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_can_be_created_listed_and_revoked_with_the_cli() {
    let secured = Setup { tls: true, ..with_tokens() };
    let cluster = TestCluster::start_as(secured).await;
    let ca = cluster.dir().join("certs/ca.crt");
    let urls: Vec<&str> = cluster.ids().iter().map(|id| cluster.api().url(*id)).collect();
    let urls = urls.join(",");
    let run_as = async |token: &str, arguments: &[&str]| {
        let environment = [
            ("TALLYKEEP_ENDPOINT", OsStr::new(&urls)),
            ("TALLYKEEP_CA", ca.as_os_str()),
            ("TALLYKEEP_TOKEN", OsStr::new(token)),
        ];
        run_with(arguments, &environment).output().await
    };
    let operator = cluster.operator();
    let file = cluster.dir().join("app.token");
    let file = file.to_str().expect("UTF-8");
    let create = ["tokens", "create", "app", "--scope", "check", "--scope", "log", "--to", file];
    let (code, stdout, stderr) = run_as(operator, &create).await;
    assert_eq!((code, stdout.as_str()), (Some(0), ""), "{stderr}");
    let token = fs::read_to_string(file).expect("the token's file");
    let token = token.trim_end();
    assert!(stderr.contains("app") && !stderr.contains(token), "{stderr}");
    let (code, _, stderr) = run_as(operator, &create).await;
    assert_eq!(code, Some(1), "the file already exists: {stderr}");
    let duplicate = ["tokens", "create", "app", "--scope", "check"];
    let (code, _, stderr) = run_as(operator, &duplicate).await;
    assert_eq!(code, Some(4), "{stderr}");
    assert!(stderr.contains("token_exists"), "{stderr}");

    let check = ["check", "user", "--limit", "3/1h"];
    let app = cluster.api().with_token(Some(token));
    for id in cluster.ids() {
        app.wait_status(id, "/openapi.json", 200).await;
    }
    let (code, _, stderr) = run_as(token, &check).await;
    assert_eq!(code, Some(0), "{stderr}");
    let bench = ["bench", "--duration", "200ms", "--warm-up", "0s", "--json", "--token-file", file];
    let (code, stdout, stderr) = run_as("", &bench).await;
    assert_eq!(code, Some(0), "{stderr}");
    let summary: Value = serde_json::from_str(&stdout).expect("a summary");
    assert!(summary["requests"].as_u64() > Some(0), "{summary}");
    for (token, message) in
        [(token, "scope_missing"), ("tk_0011223344556677_00", "unauthenticated")]
    {
        let (code, _, stderr) = run_as(token, &["query"]).await;
        assert!(code == Some(4) && stderr.contains(message), "{stderr}");
    }

    let throttled = ["tokens", "create", "few", "--scope", "read", "--requests-per-second", "77"];
    let (code, _, stderr) = run_as(operator, &throttled).await;
    assert_eq!(code, Some(0), "{stderr}");
    let (code, stdout, stderr) = run_as(operator, &["tokens", "list"]).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.contains("app") && stdout.contains("check,log"), "{stdout}");
    assert!(stdout.lines().any(|line| line.contains("few") && line.ends_with("  77")), "{stdout}");
    let (code, stdout, _) = run_as(operator, &["tokens", "revoke", "app"]).await;
    assert_eq!(code, Some(0), "{stdout}");
    let (code, _, stderr) = run_as(operator, &["tokens", "revoke", "app"]).await;
    assert_eq!(code, Some(4), "{stderr}");
    let (code, _, stderr) = run_as(operator, &["tokens", "revoke", token]).await;
    assert!(code == Some(4) && !stderr.contains(token), "{stderr}");
    for id in cluster.ids() {
        app.wait_status(id, "/openapi.json", 401).await;
    }
    let (code, _, stderr) = run_as(token, &check).await;
    assert_eq!(code, Some(4), "{stderr}");

    // The operator's token can also take a backup and read the audit entry that records it.
    let backup = cluster.dir().join("backup.tar");
    let (code, _, stderr) = run_as(operator, &["backup", backup.to_str().expect("UTF-8")]).await;
    assert_eq!(code, Some(0), "{stderr}");
    let query = [
        "query",
        "--binding",
        "AUDIT_LOGGER",
        "--object",
        "tallykeep.system",
        "--action",
        "backup.get",
    ];
    let (code, stdout, stderr) = run_as(operator, &query).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.contains("operator"), "{stdout}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_tls_but_no_tokens_does_not_listen_publicly() {
    let ports = Ports::reserve(2);
    let [http, peer] = ports.numbers() else { panic!("two ports") };
    let dir = tempfile::tempdir().expect("a temporary directory");
    make_certificates(&dir.path().join("certs"), 1);
    let file = dir.path().join("node.toml");
    let text = format!(
        "cluster = \"{CLUSTER}\"\nid = 1\ndata = \"data\"\nhttp_listen = \"0.0.0.0:{http}\"\n\
         [[nodes]]\nid = 1\nhttp = \"127.0.0.1:{http}\"\npeer = \"127.0.0.1:{peer}\"\n\
         [tls.clients]\ncertificate = \"certs/node1.crt\"\nkey = \"certs/node1.key\"\n"
    );
    fs::write(&file, text).expect("a file in a temporary directory");
    let path = file.to_str().expect("UTF-8");
    let (code, _, stderr) = run(&["serve", "--config", path]).output().await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("without tokens") && stderr.contains("[auth]"), "{stderr}");
}

/// Revoking a token ends its `/admin/tail` streams on every node. Streams that use other tokens
/// stay open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tail_stream_ends_when_its_token_is_revoked() {
    let cluster = TestCluster::start_as(with_tokens()).await;
    let operator = cluster.api();
    let (id, read) = create(operator, 1, json!({"name": "read", "scopes": ["read"]})).await;
    let read = operator.with_token(Some(&read));
    let follow = async |api: &Api, node: u64| {
        let request = api.request(Method::GET, node, "/admin/tail").timeout(TIMEOUT);
        let mut response = request.send().await.expect("a response");
        assert_eq!(response.status(), 200);
        // Wait for the first chunk, which shows that the stream is open. The stream would miss any
        // requests sent earlier.
        response.chunk().await.expect("a chunk").expect("the stream is still open");
        response
    };
    let (mut revoked, mut kept) = (Vec::new(), Vec::new());
    for node in operator.ids() {
        read.wait_status(node, "/metrics", 200).await;
        revoked.push(follow(&read, node).await);
        kept.push(follow(operator, node).await);
    }
    let path = format!("{PATH}/{id}");
    assert_eq!(operator.delete(2, &path).await.status, 200);
    for mut stream in revoked {
        // The stream ends with an error, so that the client cannot mistake it for a complete one.
        while stream
            .chunk()
            .await
            .is_ok_and(|chunk| !chunk.expect("an error at the end").is_empty())
        {}
    }
    for (node, mut stream) in operator.ids().zip(kept) {
        operator.check(node, "seen", 99, 600_000).await;
        let mut events = String::new();
        while !events.contains("\"identifier\":\"seen\"") {
            let chunk = stream.chunk().await.expect("a chunk").expect("the stream is still open");
            events.push_str(std::str::from_utf8(&chunk).expect("UTF-8"));
        }
    }
}

/// Also checks the `record_reads` setting: reads of audit entries are recorded in the admin audit
/// log, but reads of the ledger are not.
#[tokio::test]
async fn token_with_the_verify_scope_can_read_the_audit_ledger_but_not_log_entries() {
    let mut cluster = TestCluster::prepare(with_tokens());
    for id in cluster.ids() {
        cluster.reconfigure(id, "[auth]", "[auth]\nrecord_reads = true");
        cluster.restart(id);
    }
    cluster.wait_ready().await;
    let api = cluster.api();
    let id = api.log(1, r#"{"type":"t","action":"secret"}"#).await;
    let (auditor, token) = create(api, 1, json!({"name": "auditor", "scopes": ["verify"]})).await;
    let auditing = api.with_token(Some(&token));
    auditing.wait_status(2, "/ledger/tlog/checkpoint", 200).await;
    assert_eq!(auditing.get(2, "/ledger").await.status, 200);
    for path in [format!("/proof?id={id}"), "/export".into(), "/metrics".into()] {
        auditing.get(2, &path).await.problem(403, "scope_missing");
    }

    let (reader, token) = create(api, 1, json!({"name": "reader", "scopes": ["read"]})).await;
    let reading = api.with_token(Some(&token));
    reading.wait_status(2, &format!("/proof?id={id}"), 200).await;
    reading.query(2, &json!({"type": "t"})).await;
    let query = json!({"type": "read", "userId": reader, "order": "asc"});
    let ended = wait_until("the reads are recorded", async || {
        let all = api.admin_log(3, &query).await;
        let ended = all.into_iter().filter(|entry| entry["details"]["phase"] == "ended");
        let ended: Vec<_> = ended.collect();
        if ended.len() >= 2 { Ok(ended) } else { Err(format!("{ended:?}")) }
    })
    .await;
    assert!(ended.iter().any(|entry| entry["action"] == "proof.get"), "{ended:?}");
    let query = ended.iter().find(|entry| entry["action"] == "query.post").expect("the query");
    assert_eq!(query["details"]["what"], json!({"type": "hidden"}));
    assert!(api.admin_log(3, &json!({"type": "read", "userId": auditor})).await.is_empty());
}
