//! Tests what a decision tells the application: the reason for a denial, and the state of each limit.

use reqwest::Method;
use serde_json::{Value, json};

use super::billing::{check, now_ms, policy, post};
use crate::support::{Response, Setup, TestCluster};

const HOUR_MS: u64 = 3_600_000;

/// Returns the values of `fields` for each item of the response's `list`.
fn select(response: &Response, list: &str, fields: &[&str]) -> Value {
    let body = response.json();
    let items = body[list].as_array().unwrap_or_else(|| panic!("no {list} in {body}"));
    items
        .iter()
        .map(|item| Value::from_iter(fields.iter().map(|field| item[field].clone())))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_names_the_first_reason_that_applies() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    api.put(1, "/admin/policies/api", &policy(100, now_ms(api).await)).await;
    let reserved = post(api, "/reserve", json!({"cost": {"tokens": 80}, "ttlMs": HOUR_MS})).await;
    assert!(!reserved.text().contains("reason"), "{}", reserved.text());
    assert_eq!(select(&reserved, "limits", &["held"]), json!([[null], [80]]));
    assert_eq!(check(api, 30).await.json()["reason"], "open_reservations");

    post(api, "/charge", json!({"cost": {"hour": 4}})).await;
    let denied = check(api, 30).await;
    assert_eq!(denied.json()["reason"], "rate_limited");
    assert_eq!(
        select(&denied, "limits", &["reason"]),
        json!([["rate_limited"], ["open_reservations"]])
    );
    assert_eq!(check(api, 101).await.json()["reason"], "insufficient_credits");

    let item = |identifier, tokens| json!({"type": "api", "identifier": identifier, "cost": {"tokens": tokens}});
    let checks = [item("acme", 1), item("a", 1), item("b", 101)];
    for (path, body, reason) in [
        ("/reserve", json!({"checks": checks}), Some("insufficient_credits")),
        ("/check/batch", json!({"checks": checks, "atomic": true}), Some("insufficient_credits")),
        ("/check/batch", json!({"checks": checks}), None),
    ] {
        let response = api.post(1, path, body.to_string()).await;
        assert_eq!(response.json()["reason"].as_str(), reason, "{path} {body}");
        assert_eq!(
            select(&response, "results", &["reason"]),
            json!([["rate_limited"], [null], ["insufficient_credits"]])
        );
    }

    post(api, "/terms", json!({"block": {}})).await;
    let blocked = check(api, 101).await;
    assert_eq!(blocked.json()["reason"], "blocked");
    assert_eq!(
        select(&blocked, "limits", &["name", "skipped", "held"]),
        json!([["hour", true, null], ["tokens", true, 80]])
    );
    let (_, printed, _) = cluster.command("check acme --type api").await;
    for part in ["reason         blocked\n", "tokens  skipped  20 of 100 (80 held)"] {
        assert!(printed.contains(part), "{printed}");
    }

    let relayed = api.request(Method::POST, 1, "/check").header("Prefer", "return=minimal");
    let relayed = Response::fetch(relayed.body(item("acme", 1).to_string())).await.unwrap();
    relayed.assert_denied_permanently();
    assert_eq!([relayed.json().get("reason"), relayed.json().get("limits")], [None; 2]);

    // This compares the whole body: a response to the guide's request has no reason.
    api.check(1, "guide", 0, HOUR_MS).await.assert_denied(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_limits_of_a_metered_policy_are_listed_but_only_deciding_ones_set_headers() {
    let cluster = TestCluster::start_as(Setup::single("standard_headers = \"draft-12\"")).await;
    let api = cluster.api();
    let fields = ["name", "allowed", "skipped", "held"];
    cluster.command_ok("policy put api tokens=100/1h,metered").await;
    let alone = check(api, 100).await;
    assert_eq!(select(&alone, "limits", &fields), json!([["tokens", true, null, 0]]));
    assert_eq!(alone.header("ratelimit-policy"), r#""default";q=100"#);

    cluster.command_ok("policy put api tokens=100/1h,metered hour=5/1h images=9/1h,metered").await;
    let one = post(api, "/check", json!({"cost": {"hour": 1}})).await;
    assert_eq!(
        select(&one, "limits", &fields),
        json!([["hour", true, null, null], ["tokens", true, true, 0], ["images", true, true, 0]])
    );
    assert_eq!(one.header("ratelimit-policy"), r#""default";q=5"#);
    assert_eq!(one.header("x-ratelimit-remaining"), "4");
    let two = post(api, "/check", json!({"cost": {"images": 1}})).await;
    assert_eq!(two.header("ratelimit-policy"), r#""hour";q=5, "images";q=9"#);

    post(api, "/terms", json!({"block": {}})).await;
    assert_eq!(check(api, 1).await.header("ratelimit-policy"), r#""default";q=0"#);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_lists_the_denials_of_all_reachable_nodes_with_their_reasons() {
    let mut cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    api.put(1, "/admin/policies/api", &policy(100, now_ms(&api).await)).await;
    let request = |cost: u64| {
        json!({"type": "api", "identifier": "acme", "cost": {"tokens": cost}}).to_string()
    };
    assert_eq!(api.post(1, "/reserve", request(60)).await.status, 200);
    for node in api.ids() {
        assert_eq!(api.post(node, "/check", request(800)).await.status, 429);
    }
    let silent = cluster.follower().await;
    assert_eq!(api.post(silent, "/check", request(50)).await.status, 429);
    let list = async |node| {
        let body = api.get_json(node, "/admin/denials?identifier=acme").await;
        let denials = body["denials"].as_array().unwrap().iter();
        let summarize = |it: &Value| {
            json!([it["reason"], it["limit"], it["count"], it["cost"], it["remaining"]])
        };
        let mut denials = Vec::from_iter(denials.map(summarize));
        denials.sort_by_key(ToString::to_string);
        json!([denials, body["unreachableNodes"]])
    };
    for node in api.ids() {
        let denials = json!([
            ["insufficient_credits", "tokens", 3, 800, 40],
            ["open_reservations", "tokens", 1, 50, 40]
        ]);
        assert_eq!(list(node).await, json!([denials, []]));
    }
    assert_eq!(
        api.get_json(1, "/admin/limiters/RATE_LIMITER/name/api%3Aacme").await["limits"][1]["held"],
        60
    );

    cluster.pause(silent);
    // The silent node may have stored its denials by now.
    let listed = list(silent % 3 + 1).await;
    assert!(listed[0][0][2].as_u64() >= Some(2) && listed[1] == json!([silent]), "{listed}");
    cluster.resume(silent);
}
