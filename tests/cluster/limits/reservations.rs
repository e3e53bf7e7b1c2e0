//! Reservations, and checks that are counted together, on real processes.

use serde_json::{Value, json};

use crate::support::{Api, Response, TestCluster, wait_until};

const HOUR_MS: u64 = 3_600_000;

/// The body of a check or a reservation with this cost.
fn costing(identifier: &str, cost: u64) -> Value {
    json!({"identifier": identifier, "cost": cost, "config": {"requests": 10, "windowMs": HOUR_MS}})
}

async fn reserve(api: &Api, node: u64, body: &Value) -> String {
    let response = api.post(node, "/reserve", body.to_string()).await;
    assert_eq!(response.status, 200, "{}", response.text());
    let shown = response.json();
    assert_eq!(shown["state"], "open");
    shown["reservation"].as_str().expect("an id").to_owned()
}

async fn settle(api: &Api, node: u64, id: &str, what: &str, body: Value) -> Response {
    api.post(node, &format!("/reservations/{id}/{what}"), body.to_string()).await
}

/// How many requests an identifier has left.
async fn remaining(api: &Api, node: u64, identifier: &str) -> u64 {
    let response = api.post(node, "/check", costing(identifier, 0).to_string()).await;
    response.json()["remaining"].as_u64().expect("a number")
}

#[tokio::test]
async fn a_reservation_ends_by_itself_and_belongs_to_its_limiter() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let mut short = costing("short", 6);
    short["ttlMs"] = json!(50);
    let id = reserve(api, 1, &short).await;
    wait_until("the requests are given back", async || match remaining(api, 1, "short").await {
        10 => Ok(()),
        other => Err(format!("{other} remain")),
    })
    .await;
    settle(api, 1, &id, "extend", json!({"ttlMs": 50})).await.problem(409, "reservation_expired");
    // The real cost may still arrive.
    let committed = settle(api, 1, &id, "commit", json!({})).await;
    assert_eq!(committed.json()["state"], "committed");
    assert_eq!(api.get(1, &format!("/reservations/{id}")).await.text(), committed.text());
    assert_eq!(remaining(api, 1, "short").await, 4);

    let path = "/do/RATE_LIMITER/name/own";
    let reserved =
        api.post(1, &format!("{path}/reserve"), costing("u", 6).to_string()).await.json();
    let id = reserved["reservation"].as_str().expect("an id");
    let elsewhere = format!("/do/RATE_LIMITER/name/other/reservations/{id}/release");
    api.post(1, &elsewhere, "").await.problem(404, "unknown_reservation");
    let released = api.post(1, &format!("{path}/reservations/{id}/release"), "").await.json();
    assert_eq!(released["state"], "released");
    for id in ["x", "00000000-0000-7000-8000-000000000000"] {
        settle(api, 1, id, "commit", json!({})).await.problem(404, "unknown_reservation");
    }
    for (body, part) in [
        (json!({"checks": []}), "checks: expected 1 to 16"),
        (
            json!({"checks": [costing("u", 1)], "identifier": "u"}),
            "checks: not allowed with identifier",
        ),
        (
            json!({"checks": [costing("u", 1), {"identifier": "u"}]}),
            "checks[1]: config is required",
        ),
        (json!({}), "missing field `identifier`"),
    ] {
        let response = api.post(1, "/reserve", body.to_string()).await;
        assert!(response.text().contains(part), "{body}: {}", response.text());
        assert_eq!(response.status, 400);
    }

    let out = cluster.command_ok("reserve cli --limit 10/1h --cost 4 --expires-in 30s").await;
    let id = out.lines().last().and_then(|line| line.split_whitespace().last()).expect("an id");
    for _ in 0..2 {
        let out = cluster.command_ok(&format!("reservation commit {id} --cost 1")).await;
        assert!(out.contains("committed"), "{out}");
    }
    assert_eq!(remaining(api, 1, "cli").await, 9);
}

#[tokio::test]
async fn checks_are_counted_together_or_not_at_all() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let both =
        |cost| json!({"atomic": true, "checks": [costing("user", 1), costing("team", cost)]});
    let batch = async |cost| api.post(1, "/check/batch", both(cost).to_string()).await;
    let told = |response: &Response| {
        let shown = response.json();
        let results = shown["results"].as_array().expect("results").iter();
        let results = results.map(|one| (one["status"].clone(), one["remaining"].clone()));
        (response.status, shown["allowed"].clone(), results.collect::<Vec<_>>())
    };
    let admitted = vec![(json!(200), json!(9)), (json!(200), json!(3))];
    assert_eq!(told(&batch(7).await), (200, json!(true), admitted));
    let refused = batch(4).await;
    let results = vec![(json!(200), json!(9)), (json!(429), json!(3))];
    assert_eq!(told(&refused), (429, json!(false), results));
    assert_eq!(refused.header("retry-after"), refused.json()["retryAfter"].to_string());
    let bad = json!({"atomic": true, "checks": [costing("user", 1), {"identifier": 7}]});
    let response = api.post(1, "/check/batch", bad.to_string()).await;
    assert!(response.problem(400, "invalid_field").starts_with("checks[1]: identifier"));
    assert_eq!(remaining(api, 1, "user").await, 9);
}

#[tokio::test]
async fn a_repeated_reservation_is_confirmed_only_while_it_is_held() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let send =
        |key: &'static str| api.post_with_key(1, "/reserve", key, costing("u", 1).to_string());
    let (released, expired) = (send("released").await.json(), send("expired").await.json());
    assert_eq!(send("released").await.json(), released);
    let id = |response: &Value| response["reservation"].as_str().expect("an id").to_owned();
    settle(api, 1, &id(&released), "release", json!({})).await;
    send("released").await.problem(409, "reservation_settled");
    settle(api, 1, &id(&expired), "extend", json!({"ttlMs": 1})).await;
    wait_until("it has expired", async || match send("expired").await {
        response if response.json()["code"] == "reservation_expired" => Ok(()),
        response => Err(response.text()),
    })
    .await;
}
