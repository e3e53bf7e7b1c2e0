//! Tests the Durable Object routes under `/do/`. An object can be addressed by name, by id or
//! through a top-level route such as `/check`, and all three must reach the same state.

use hmac::{Hmac, KeyInit, Mac};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::support::{Api, CLUSTER, Setup, TestCluster, iso, now_ms};

const MINUTE_MS: u64 = 60_000;

/// Computes Durable Object ids with the algorithm of workerd, Cloudflare's Workers runtime.
struct Namespace([u8; 32]);

impl Namespace {
    fn new(unique_key: &str) -> Self {
        Self(Sha256::digest(unique_key.as_bytes()).into())
    }

    fn mac(&self, text: &[u8]) -> [u8; 16] {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("a key of any length");
        mac.update(text);
        *mac.finalize().into_bytes().first_chunk().expect("32 bytes")
    }

    fn id_of(&self, first: [u8; 16]) -> String {
        hex::encode([first, self.mac(&first)].concat())
    }

    /// Returns the id that workerd's `idFromName(name)` returns.
    fn id_from_name(&self, name: &str) -> String {
        self.id_of(self.mac(name.as_bytes()))
    }

    /// Imitates Cloudflare's `newUniqueId()`, which creates an id without a name. Uses the byte
    /// `fill` instead of random bytes.
    fn unnamed_id(&self, fill: u8) -> String {
        self.id_of([fill; 16])
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limiter_is_the_same_whether_addressed_by_name_by_id_or_by_top_level_route() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let limiters = Namespace::new(&format!("{CLUSTER}-RateLimiter"));
    all_routes_share_one_count(api, &limiters).await;
    names_are_percent_encoded(api, &limiters).await;
    ids_without_a_name_work(api, &limiters).await;
}

async fn check(api: &Api, node: u64, path: &str, identifier: &str) -> u64 {
    let config = json!({"requests": 100, "windowMs": 10 * MINUTE_MS});
    let body = json!({"identifier": identifier, "config": config, "type": "ignored below /do"});
    let body = if path == "/check" {
        let (kind, identifier) = identifier.split_once(':').expect("type:identifier");
        json!({"identifier": identifier, "config": config, "type": kind})
    } else {
        body
    };
    let response = api.post(node, path, body.to_string()).await;
    assert_eq!(response.status, 200, "{path}: {}", response.text());
    let remaining = response.json()["remaining"].as_u64().expect("a remaining count");
    response.assert_allowed(100, remaining);
    100 - remaining
}

async fn all_routes_share_one_count(api: &Api, limiters: &Namespace) {
    let id = limiters.id_from_name("wix:10.0.0.1");
    let by_name = "/do/RATE_LIMITER/name/wix%3A10.0.0.1";
    let by_id = format!("/do/RATE_LIMITER/id/{id}");
    assert_eq!(check(api, 1, "/check", "wix:10.0.0.1").await, 1);
    assert_eq!(check(api, 1, &format!("{by_name}/check"), "10.0.0.1").await, 2);
    assert_eq!(check(api, 1, &format!("{by_id}/check"), "10.0.0.1").await, 3);
    let upper = format!("/do/RATE_LIMITER/id/{}/check", id.to_uppercase());
    assert_eq!(check(api, 1, &upper, "10.0.0.1").await, 4);
    // Not every client percent-encodes a colon, so a literal colon must address the same limiter.
    assert_eq!(check(api, 1, "/do/RATE_LIMITER/name/wix:10.0.0.1/check", "10.0.0.1").await, 5);
    // Two identifiers in the same limiter object have separate counts, as in the Durable Objects
    // Guide.
    assert_eq!(check(api, 1, &format!("{by_id}/check"), "10.0.0.2").await, 1);
    assert_eq!(check(api, 1, &format!("{by_name}/check"), "10.0.0.2").await, 2);
    assert_eq!(check(api, 1, "/check", "wix:10.0.0.2").await, 1, "another object");

    for path in [format!("{by_name}/reset"), format!("{by_id}/reset")] {
        let response = api.post(1, &path, r#"{"identifier":"10.0.0.1"}"#).await;
        assert_eq!(response.text(), r#"{"success":true}"#);
        assert_eq!(check(api, 1, "/check", "wix:10.0.0.1").await, 1);
    }
    assert_eq!(check(api, 1, &format!("{by_id}/check"), "10.0.0.2").await, 3, "not reset");
}

async fn names_are_percent_encoded(api: &Api, limiters: &Namespace) {
    let long = "n".repeat(1025);
    for (name, encoded) in [
        ("a/b é", "a%2Fb%20%C3%A9"),
        ("a/b é", "%61%2fb%20%c3%A9"),
        ("100%", "100%25"),
        ("a+b", "a+b"),
        ("?#", "%3F%23"),
        ("log:ü", "log%3A%C3%BC"),
        (&long, &long),
    ] {
        let by_name = format!("/do/RATE_LIMITER/name/{encoded}/check");
        let by_id = format!("/do/RATE_LIMITER/id/{}/check", limiters.id_from_name(name));
        let first = check(api, 1, &by_name, "u").await;
        assert_eq!(check(api, 1, &by_id, "u").await, first + 1, "{name}");
    }
}

async fn ids_without_a_name_work(api: &Api, limiters: &Namespace) {
    let id = limiters.unnamed_id(1);
    let path = format!("/do/RATE_LIMITER/id/{id}/check");
    for count in 1..=2 {
        assert_eq!(check(api, 1, &path, "u").await, count);
    }
    let other = format!("/do/RATE_LIMITER/id/{}/check", limiters.unnamed_id(2));
    assert_eq!(check(api, 1, &other, "u").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bindings_of_different_worker_scripts_have_separate_object_namespaces() {
    let wrangler = tempfile::NamedTempFile::new().expect("a temporary file");
    let bindings = r#"
        name = "worker"
        main = "src/index.ts"

        [[durable_objects.bindings]]
        name = "RATE_LIMITER"
        class_name = "RateLimiter"
        script_name = "wix-gamma-integration"
        [[durable_objects.bindings]]
        name = "RATE_LIMITER_PROD"
        class_name = "RateLimiter"
        script_name = "wix-gamma-integration-prod"
        [[durable_objects.bindings]]
        name = "AUDIT_LOGGER"
        class_name = "AuditLogger"

        [[migrations]]
        tag = "v1"
        new_classes = ["RateLimiter", "AuditLogger"]
    "#;
    std::fs::write(wrangler.path(), bindings).expect("a temporary file");
    let settings = format!("wrangler = {:?}", wrangler.path());
    let setup = Setup { nodes: 1, settings, ..Setup::default() };
    let cluster = TestCluster::start_as(setup).await;
    let api = cluster.api();
    let dev = Namespace::new("wix-gamma-integration-RateLimiter").id_from_name("wix:u");
    let prod = Namespace::new("wix-gamma-integration-prod-RateLimiter").id_from_name("wix:u");
    let by_id = |binding: &str, id: &str| format!("/do/{binding}/id/{id}/check");

    assert_eq!(check(api, 1, "/check", "wix:u").await, 1);
    assert_eq!(check(api, 1, &by_id("RATE_LIMITER", &dev), "u").await, 2);
    assert_eq!(check(api, 1, "/do/RATE_LIMITER_PROD/name/wix:u/check", "u").await, 1);
    assert_eq!(check(api, 1, &by_id("RATE_LIMITER_PROD", &prod), "u").await, 2);
    assert_eq!(check(api, 1, "/check", "wix:u").await, 3);
    let body = r#"{"identifier":"u","config":{"requests":1,"windowMs":1000}}"#;
    let foreign = api.post(1, &by_id("RATE_LIMITER_PROD", &dev), body).await;
    foreign.problem(400, "foreign_id");
    let shard = Namespace::new("worker-AuditLogger").id_from_name("2024-01-15");
    let path = format!("/do/AUDIT_LOGGER/id/{shard}/log");
    api.log_at(1, &path, r#"{"type":"t","action":"a"}"#).await;
}

/// The top-level routes `/log` and `/query` must share today's log with the object that is named
/// after today's date.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn daily_log_is_the_same_whether_addressed_by_name_by_id_or_by_top_level_route() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    let shards = Namespace::new(&format!("{CLUSTER}-AuditLogger"));
    let entry = r#"{"type":"t","action":"a"}"#;

    // Each object name has its own audit log, whether or not the name is a date. Querying one
    // object must return only that object's entries.
    for (name, node) in [("2024-01-15", 1), ("not a date", 2)] {
        let encoded = name.replace(' ', "%20");
        let by_name = format!("/do/AUDIT_LOGGER/name/{encoded}");
        let by_id = format!("/do/AUDIT_LOGGER/id/{}", shards.id_from_name(name));
        let first = api.log_at(node, &format!("{by_name}/log"), entry).await;
        let second = api.log_at(node + 1, &format!("{by_id}/log"), entry).await;
        for path in [&by_name, &by_id] {
            let log = api.query_at(node, &format!("{path}/query"), &json!({})).await;
            assert_eq!(ids(&log), [&second[..], &first], "{path}");
            let export = api.get(node + 1, &format!("{path}/export?order=asc")).await.json();
            assert_eq!(ids(&export), [&first[..], &second], "{path}");
            assert_eq!(export["count"], 2);
        }
    }
    let empty = api.query_at(3, "/do/AUDIT_LOGGER/name/2024-01-16/query", &json!({})).await;
    assert_eq!(empty, json!({"entries": [], "count": 0}));

    // Test today's log. If midnight passes during an attempt, the entries go to the logs of
    // different days, and the loop tries again.
    loop {
        let today = iso(now_ms())[..10].to_owned();
        let by_id = format!("/do/AUDIT_LOGGER/id/{}", shards.id_from_name(&today));
        let by_name = format!("/do/AUDIT_LOGGER/name/{today}");
        let before = api.query(1, &json!({})).await["count"].as_u64().expect("a count");
        let first = api.log_at(1, &format!("{by_id}/log"), entry).await;
        let second = api.log_at(2, "/log", entry).await;
        let third = api.log_at(3, &format!("{by_name}/log"), entry).await;
        let expected = [&third[..], &second, &first];
        let shard = api.query_at(2, &format!("{by_name}/query"), &json!({"limit": 3})).await;
        let at_ms = shard["entries"][0]["timestamp"].as_u64().expect("a timestamp");
        if !iso(at_ms).starts_with(&today) || ids(&shard) != expected {
            assert_ne!(
                today,
                iso(now_ms())[..10],
                "the three routes reached different shards: {shard}"
            );
            continue;
        }
        for node in api.ids() {
            let root = api.query(node, &json!({"limit": 3})).await;
            assert_eq!(ids(&root), expected, "the root's query: {root}");
            let all = api.query(node, &json!({})).await["count"].as_u64();
            assert_eq!(all, Some(before + 3));
            let root = api.get(node, "/export").await.json();
            assert_eq!(ids(&root)[..3], expected, "the root's export");
        }
        break;
    }
    cluster.assert_equal_state().await;
}

fn ids(log: &serde_json::Value) -> Vec<&str> {
    let entries = log["entries"].as_array().expect("entries");
    entries.iter().map(|entry| entry["id"].as_str().expect("an id")).collect()
}
