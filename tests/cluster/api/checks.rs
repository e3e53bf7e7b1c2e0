//! Tests `POST /check` and `POST /reset`.

use std::collections::BTreeSet;

use reqwest::Method;
use serde_json::json;
use tokio::task::JoinSet;

use crate::support::{Api, Response, TestCluster, check_body};

const MINUTE_MS: u64 = 60_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_enforces_one_shared_rate_limit_across_all_nodes() {
    let cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    all_nodes_count_against_the_same_window(&api).await;
    reset_clears_the_count(&api).await;
    any_content_type_is_accepted(&api).await;
    concurrent_checks_admit_exactly_the_limit(&api).await;
    cluster.assert_equal_state().await;
}

async fn all_nodes_count_against_the_same_window(api: &Api) {
    let first = api.check(1, "user-123", 4, MINUTE_MS).await.assert_allowed(4, 3);
    for (node, remaining) in [(2, 2), (3, 1), (1, 0)] {
        let reset_ms = api.check(node, "user-123", 4, MINUTE_MS).await.assert_allowed(4, remaining);
        assert_eq!(reset_ms, first, "the window does not move");
    }
    for node in api.ids() {
        let (reset_ms, seconds) = api.check(node, "user-123", 4, MINUTE_MS).await.assert_denied(4);
        assert_eq!(reset_ms, first, "a denied request does not move the window");
        assert!((1..=60).contains(&seconds), "{seconds}");
    }
}

async fn reset_clears_the_count(api: &Api) {
    let reset = |node, body: &str| {
        let body = body.to_owned();
        async move {
            let response = api.post(node, "/reset", body).await;
            assert_eq!(response.text(), r#"{"success":true}"#);
            assert_eq!(response.status, 200);
            assert_eq!(response.header("content-type"), "application/json");
        }
    };
    api.check(1, "resetting", 1, MINUTE_MS).await.assert_allowed(1, 0);
    api.check(1, "resetting", 1, MINUTE_MS).await.assert_denied(1);
    reset(2, r#"{"identifier":"resetting","type":"wix"}"#).await;
    api.check(3, "resetting", 1, MINUTE_MS).await.assert_denied(1);
    reset(2, r#"{"identifier":"resetting"}"#).await;
    api.check(3, "resetting", 1, MINUTE_MS).await.assert_allowed(1, 0);
    // A reset also succeeds if there is nothing to reset.
    for node in api.ids() {
        reset(node, r#"{"identifier":"never seen","config":{},"more":[1]}"#).await;
    }
}

async fn any_content_type_is_accepted(api: &Api) {
    let body = r#" {"more":[{"identifier":1}],"config":{"x":null,"windowMs":60000,"requests":9},
        "identifier":"content"} "#;
    let types = ["application/json", "text/plain;charset=UTF-8", "application/xml", "", "nonsense"];
    for (kind, remaining) in types.into_iter().zip((4..9).rev()) {
        let request = api.request(Method::POST, 2, "/check").header("content-type", kind);
        Response::fetch(request.body(body)).await.expect("a response").assert_allowed(9, remaining);
    }
    // A request without a content type is accepted too.
    api.post(2, "/check", body).await.assert_allowed(9, 3);
}

async fn concurrent_checks_admit_exactly_the_limit(api: &Api) {
    let mut checks = JoinSet::new();
    for number in 0..200u64 {
        let api = api.clone();
        let body = check_body("at-once", 50, 60 * MINUTE_MS);
        checks.spawn(async move { api.post(number % 3 + 1, "/check", body).await });
    }
    let mut remaining = BTreeSet::new();
    let mut denied = 0;
    for response in checks.join_all().await {
        if response.status == 429 {
            response.assert_denied(50);
            denied += 1;
            continue;
        }
        let left = response.json()["remaining"].as_u64().expect("a remaining count");
        response.assert_allowed(50, left);
        assert!(remaining.insert(left), "two checks both reported {left} remaining");
    }
    assert_eq!(remaining, (0..50).collect());
    assert_eq!(denied, 150);
}

/// Once one node has acknowledged a reset or a higher limit, the next check on any node must
/// reflect that change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_returns_a_stale_denial_after_a_reset_or_a_raised_limit() {
    let cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    let reset = json!({"identifier": "full"}).to_string();
    api.check(1, "full", 1, 60 * MINUTE_MS).await.assert_allowed(1, 0);
    for (reset_node, check_node) in (0..9).map(|round| (1 + round % 3, 1 + round / 3)) {
        assert_eq!(api.post(reset_node, "/reset", reset.clone()).await.status, 200);
        api.check(check_node, "full", 1, 60 * MINUTE_MS).await.assert_allowed(1, 0);
        // A higher limit allows one more request, even after denials under the lower limit.
        let other = 1 + reset_node % 3;
        api.check(other, "full", 1, 60 * MINUTE_MS).await.assert_denied(1);
        api.check(reset_node, "full", 2, 60 * MINUTE_MS).await.assert_allowed(2, 0);
        api.check(other, "full", 2, 60 * MINUTE_MS).await.assert_denied(2);
    }
}
