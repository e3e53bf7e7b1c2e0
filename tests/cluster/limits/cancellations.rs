//! Tests that a cancellation finds the checks of its HTTP request. The golden scripts cover what it does to them.

use serde_json::{Value, json};

use super::billing::{now_ms, policy, usage_log, with_token};
use super::usage::periods;
use crate::support::{Api, Setup, TestCluster};

const KEY: &str = "k;ttl=65";

async fn start() -> (TestCluster, Api) {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let api = cluster.api();
    api.put(1, "/admin/policies/api", &policy(100, now_ms(api).await)).await;
    let app = with_token(api, "app", "check", &[]).await;
    (cluster, app)
}

fn check(tokens: u64) -> Value {
    json!({"type": "api", "identifier": "acme", "cost": {"tokens": tokens}})
}

async fn read_total(cluster: &TestCluster) -> Value {
    periods(cluster.api(), 1, "").await[0]["total"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_is_cancelled_on_each_of_its_routes() {
    let (cluster, app) = start().await;
    let atomic = json!({"checks": [check(3), check(4)], "atomic": true});
    let cases = [
        ("/check", "", check(7)),
        ("/check", "?binding=RATE_LIMITER&from=proxy", check(7)),
        ("/do/RATE_LIMITER/name/api%3Aacme/check", "", check(7)),
        ("/check/batch", "", atomic.clone()),
        ("/check/batch", "?binding=RATE_LIMITER", atomic),
    ];
    for (number, (path, query, body)) in cases.into_iter().enumerate() {
        let key = format!("{number}{KEY}");
        let post = async |suffix| {
            app.post_with_key(1, &format!("{path}{suffix}{query}"), &key, body.to_string()).await
        };
        app.post(1, "/reset", r#"{"type":"api","identifier":"acme"}"#).await;
        assert_eq!(post("").await.status, 200);
        assert_eq!(read_total(&cluster).await, 7);
        for _ in 0..2 {
            let cancelled = post("/cancel").await.json();
            assert_eq!(cancelled, json!({"results": [{"status": 200, "found": true}]}), "{path}");
        }
        post("").await.problem(409, "check_cancelled");
        assert_eq!(read_total(&cluster).await, 0);
    }
    let last = usage_log(cluster.api()).await.pop().unwrap();
    assert_eq!([&last["action"], &last["details"]["author"]], ["refund", "app"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn items_are_the_indexes_in_the_request_even_after_an_invalid_check() {
    let (cluster, app) = start().await;
    let body = json!({"checks": [{"identifier": ""}, check(1), check(10), check(20)]}).to_string();
    let post = async |path| app.post_with_key(1, path, KEY, body.clone()).await.json();

    let early = post("/check/batch/cancel?items=3&binding=RATE_LIMITER").await;
    assert_eq!(early["results"], json!([{"status": 200, "found": false}]));
    let checked = post("/check/batch?binding=RATE_LIMITER").await;
    let statuses = checked["results"].as_array().unwrap().iter().map(|result| &result["status"]);
    assert_eq!(Vec::from_iter(statuses), [400, 200, 200, 409]);
    assert_eq!(read_total(&cluster).await, 11);

    let late = post("/check/batch/cancel?binding=RATE_LIMITER&items=2,0").await;
    assert_eq!(late["results"][0], json!({"status": 200, "found": true}));
    assert_eq!(late["results"][1]["code"], "invalid_field");
    assert_eq!(read_total(&cluster).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancellation_needs_the_token_the_body_and_a_short_lived_key() {
    let (cluster, app) = start().await;
    let body = json!({"checks": [check(7)]}).to_string();
    app.post_with_key(1, "/check/batch", KEY, body.clone()).await;
    app.post_with_key(1, "/check/batch", "day", body.clone()).await;

    let path = "/check/batch/cancel";
    app.post(1, path, body.clone()).await.problem(400, "not_cancellable");
    for key in ["day", "day;ttl=60", "k;ttl=601"] {
        app.post_with_key(1, path, key, body.clone()).await.problem(400, "not_cancellable");
    }
    let larger = json!({"checks": [check(14)]}).to_string();
    app.post_with_key(1, path, KEY, larger).await.problem(422, "idempotency_key_reused");
    for items in ["1", "", "0,", "-1", "first"] {
        let response =
            app.post_with_key(1, &format!("{path}?items={items}"), KEY, body.clone()).await;
        response.problem(400, "invalid_parameter");
    }
    let other = with_token(cluster.api(), "other", "check", &[]).await;
    assert_eq!(other.post_with_key(1, path, KEY, body).await.json()["results"][0]["found"], false);
    assert_eq!(read_total(&cluster).await, 14);
}
