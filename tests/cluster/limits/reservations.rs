//! Tests reservations and atomic batches of checks on real nodes.

use serde_json::{Value, json};

use super::billing::{check, now_ms, policy, post, usage_log, with_token};
use crate::support::{Api, Response, Setup, TestCluster, wait_until};

const HOUR_MS: u64 = 3_600_000;

/// Returns the request body for a check or a reservation that costs `cost`.
fn body_with_cost(identifier: &str, cost: u64) -> Value {
    json!({"identifier": identifier, "cost": cost, "config": {"requests": 10, "windowMs": HOUR_MS}})
}

async fn reserve(api: &Api, node: u64, body: &Value) -> String {
    let response = api.post(node, "/reserve", body.to_string()).await;
    assert_eq!(response.status, 200, "{}", response.text());
    let parsed = response.json();
    assert_eq!(parsed["state"], "open");
    parsed["reservation"].as_str().expect("an id").to_owned()
}

async fn settle(api: &Api, node: u64, id: &str, action: &str, body: Value) -> Response {
    api.post(node, &format!("/reservations/{id}/{action}"), body.to_string()).await
}

/// Returns the number of requests that an identifier has left.
async fn remaining(api: &Api, node: u64, identifier: &str) -> u64 {
    let response = api.post(node, "/check", body_with_cost(identifier, 0).to_string()).await;
    response.json()["remaining"].as_u64().expect("a number")
}

/// Returns the results of a batch.
fn results(response: &Response) -> Vec<Value> {
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()["results"].as_array().expect("results").clone()
}

/// Summarizes each result as its HTTP status plus the reservation state or the error code, such as
/// `200 open`.
fn summarize(results: &[Value]) -> Vec<String> {
    let describe = |result: &Value| match result["state"].as_str().or(result["code"].as_str()) {
        Some(label) => format!("{} {label}", result["status"]),
        None => result["status"].to_string(),
    };
    results.iter().map(describe).collect()
}

async fn settle_all(api: &Api, node: u64, settlements: &Value) -> Vec<Value> {
    let body = json!({"settlements": settlements});
    results(&api.post(node, "/settle/batch", body.to_string()).await)
}

#[tokio::test]
async fn reservation_releases_its_reserved_amount_when_it_expires() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let mut short = body_with_cost("short", 6);
    short["ttlMs"] = json!(50);
    let id = reserve(api, 1, &short).await;
    wait_until("the reserved requests are released", async || {
        match remaining(api, 1, "short").await {
            10 => Ok(()),
            other => Err(format!("{other} remain")),
        }
    })
    .await;
    settle(api, 1, &id, "extend", json!({"ttlMs": 50})).await.problem(409, "reservation_expired");
    // An expired reservation can still be committed, because the actual cost may be reported late.
    let committed = settle(api, 1, &id, "commit", json!({})).await;
    assert_eq!(committed.json()["state"], "committed");
    assert_eq!(api.get(1, &format!("/reservations/{id}")).await.text(), committed.text());
    assert_eq!(remaining(api, 1, "short").await, 4);

    let path = "/do/RATE_LIMITER/name/own";
    let reserved =
        api.post(1, &format!("{path}/reserve"), body_with_cost("u", 6).to_string()).await.json();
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
            json!({"checks": [body_with_cost("u", 1)], "identifier": "u"}),
            "checks: not allowed with identifier",
        ),
        (
            json!({"checks": [body_with_cost("u", 1), {"identifier": "u"}]}),
            "checks[1]: config is required",
        ),
        (json!({}), "missing field `identifier`"),
    ] {
        let response = api.post(1, "/reserve", body.to_string()).await;
        assert!(response.text().contains(part), "{body}: {}", response.text());
        assert_eq!(response.status, 400);
    }

    let stdout = cluster.command_ok("reserve cli --limit 10/1h --cost 4 --expires-in 30s").await;
    let id = stdout.lines().last().and_then(|line| line.split_whitespace().last()).expect("an id");
    for _ in 0..2 {
        let stdout = cluster.command_ok(&format!("reservation commit {id} --cost 1")).await;
        assert!(stdout.contains("committed"), "{stdout}");
    }
    assert_eq!(remaining(api, 1, "cli").await, 9);
}

#[tokio::test]
async fn batched_checks_and_reservations_return_a_result_per_item() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    checks_are_counted_together_or_not_at_all(api).await;
    items_of_a_batch_are_reserved_and_settled_in_order(api).await;
    a_denial_states_a_retry_time_only_if_waiting_can_help(api).await;
}

async fn items_of_a_batch_are_reserved_and_settled_in_order(api: &Api) {
    let items = json!([
        body_with_cost("a", 6),
        7,
        body_with_cost("a", 6),
        {"checks": [body_with_cost("b", 1), body_with_cost("a", 3)], "ttlMs": HOUR_MS},
        {"checks": [body_with_cost("b", 1), body_with_cost("a", 2)]},
        {"checks": [body_with_cost("b", 1), {"identifier": "a", "type": "unknown"}]},
        {"identifier": "a", "type": "unknown"},
        body_with_cost("a", 11),
        {"identifier": "a", "type": "unknown", "ttl": 5},
        body_with_cost("a", 1),
    ]);
    let batch_results =
        results(&api.post(1, "/reserve/batch", json!({"reservations": items}).to_string()).await);
    let expected = [
        "200 open",
        "400 malformed_json",
        "429",
        "200 open",
        "429",
        "400 no_policy",
        "400 no_policy",
        "400 cost_exceeds_limit",
        "400 invalid_field",
        "200 open",
    ];
    assert_eq!(summarize(&batch_results), expected);
    let first = &batch_results[0];
    let reserved = json!({"status": 200, "limit": 10, "allowed": true, "remaining": 4, "resetTime": first["resetTime"],
        "reservation": first["reservation"], "state": "open", "expiresTime": first["expiresTime"]});
    let denied = json!({"status": 429, "limit": 10, "allowed": false, "remaining": 4, "resetTime": first["resetTime"],
        "retryAfter": 1, "retryAfterMs": 100, "reason": "rate_limited"});
    assert_eq!([first, &batch_results[2]], [&reserved, &denied]);
    assert_eq!(summarize(batch_results[4]["results"].as_array().expect("results")), ["200", "429"]);
    let has_index =
        |index: usize| batch_results[index]["detail"].as_str().unwrap().starts_with("checks[1]: ");
    assert_eq!([5, 6].map(has_index), [true, false]);
    assert_eq!((remaining(api, 1, "a").await, remaining(api, 1, "b").await), (0, 9));

    let [single, both, last] = [0, 3, 9].map(|index| &batch_results[index]["reservation"]);
    let settlements = json!([
        {"reservation": single, "action": "commit", "cost": 2},
        {"reservation": "x", "action": "commit"},
        {"reservation": both, "action": "release", "cost": 1},
        {"reservation": both, "action": "extend"},
        {"reservation": both, "action": "release"},
        {"reservation": both, "action": "commit"},
        {"reservation": "00000000-0000-7000-8000-000000000000", "action": "release"},
        {"reservation": last, "action": "commit"},
    ]);
    let expected = [
        "200 committed",
        "404 unknown_reservation",
        "400 invalid_field",
        "400 invalid_field",
        "200 released",
        "409 reservation_settled",
        "404 unknown_reservation",
        "200 committed",
    ];
    let committed = json!({"status": 200, "reservation": single, "state": "committed",
        "expiresTime": first["expiresTime"], "cost": 2});
    // Repeating the batch changes nothing.
    for _ in 0..2 {
        let settled = settle_all(api, 1, &settlements).await;
        assert_eq!(summarize(&settled), expected);
        assert_eq!([&settled[0], &settled[7]["reservation"]], [&committed, last]);
        assert_eq!((remaining(api, 1, "a").await, remaining(api, 1, "b").await), (7, 10));
    }
    for (path, field) in [("/reserve/batch", "reservations"), ("/settle/batch", "settlements")] {
        for count in [0, 1001] {
            let body = json!({field: vec![7; count]}).to_string();
            api.post(1, path, body).await.problem(400, "invalid_field");
        }
    }
}

async fn a_denial_states_a_retry_time_only_if_waiting_can_help(api: &Api) {
    let limit = json!({"name": "tokens", "requests": 10, "windowMs": HOUR_MS, "metered": true});
    api.put(1, "/admin/policies/paid", &json!({"limits": [limit]})).await;
    let paid = |cost: u64| json!({"type": "paid", "identifier": "u", "cost": cost});
    let closed = json!({"identifier": "u", "config": {"requests": 0, "windowMs": HOUR_MS}});
    for (path, body) in [
        ("/check", paid(11)),
        ("/reserve", paid(11)),
        ("/reserve", closed.clone()),
        ("/check/batch", json!({"atomic": true, "checks": [paid(1), closed]})),
    ] {
        api.post(1, path, body.to_string()).await.assert_denied_permanently();
    }
    let batch = api.post(1, "/check/batch", json!({"checks": [closed]}).to_string()).await;
    assert_eq!(summarize(&results(&batch)), ["429"]);
    assert!(!batch.text().contains("retryAfter"), "{}", batch.text());

    let id = reserve(api, 1, &paid(10)).await;
    let held = api.post(1, "/check", paid(1).to_string()).await;
    assert_eq!((held.header("retry-after"), &held.json()["retryAfterMs"]), ("1", &json!(100)));
    settle(api, 1, &id, "commit", json!({})).await;
    let spent = api.post(1, "/check", paid(1).to_string()).await;
    assert!(spent.json()["retryAfter"].as_u64() > Some(3000), "{}", spent.text());

    // For compatibility with the Durable Objects Guide, `/check` with a `config` always tells a
    // denied client to wait until the window ends.
    assert_eq!(api.post(1, "/check", closed.to_string()).await.assert_denied(0).1, 3600);
    reserve(api, 1, &body_with_cost("held", 10)).await;
    assert!(
        api.post(1, "/check", body_with_cost("held", 1).to_string()).await.assert_denied(10).1
            > 3000
    );
}

async fn checks_are_counted_together_or_not_at_all(api: &Api) {
    let both = |cost| json!({"atomic": true, "checks": [body_with_cost("user", 1), body_with_cost("team", cost)]});
    let batch = async |cost| api.post(1, "/check/batch", both(cost).to_string()).await;
    let outcome = |response: &Response| {
        let parsed = response.json();
        let results = parsed["results"].as_array().expect("results").iter();
        let results = results.map(|result| (result["status"].clone(), result["remaining"].clone()));
        (response.status, parsed["allowed"].clone(), results.collect::<Vec<_>>())
    };
    let admitted = vec![(json!(200), json!(9)), (json!(200), json!(3))];
    assert_eq!(outcome(&batch(7).await), (200, json!(true), admitted));
    let denied = batch(4).await;
    let results = vec![(json!(200), json!(9)), (json!(429), json!(3))];
    assert_eq!(outcome(&denied), (429, json!(false), results));
    assert_eq!(denied.header("retry-after"), denied.json()["retryAfter"].to_string());
    let bad = json!({"atomic": true, "checks": [body_with_cost("user", 1), {"identifier": 7}]});
    let response = api.post(1, "/check/batch", bad.to_string()).await;
    assert!(response.problem(400, "invalid_field").starts_with("checks[1]: identifier"));
    assert_eq!(remaining(api, 1, "user").await, 9);
}

#[tokio::test]
async fn retried_reserve_request_is_rejected_once_its_reservation_was_released_or_has_expired() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let send = |key: &'static str| {
        api.post_with_key(1, "/reserve", key, body_with_cost("u", 1).to_string())
    };
    let (released, expired) = (send("released").await.json(), send("expired").await.json());
    assert_eq!(send("released").await.json(), released);
    let id = |response: &Value| response["reservation"].as_str().expect("an id").to_owned();
    settle(api, 1, &id(&released), "release", json!({})).await;
    send("released").await.problem(409, "reservation_settled");
    settle(api, 1, &id(&expired), "extend", json!({"ttlMs": 1})).await;
    wait_until("the reservation expires", async || match send("expired").await {
        response if response.json()["code"] == "reservation_expired" => Ok(()),
        response => Err(response.text()),
    })
    .await;
}

#[tokio::test]
async fn retried_batch_names_its_expired_reservation_so_that_it_can_be_released() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let mut item = body_with_cost("u", 6);
    item["ttlMs"] = json!(1);
    item["onExpiry"] = json!("charge");
    let body = json!({"reservations": [item]}).to_string();
    let id = wait_until("a retry names the reservation", async || {
        let response = api.post_with_key(1, "/reserve/batch", "key", body.clone()).await;
        let id = results(&response)[0]["expiredReservation"].as_str().map(str::to_owned);
        id.ok_or_else(|| response.text())
    })
    .await;
    assert_eq!(remaining(api, 1, "u").await, 4);
    settle(api, 1, &id, "release", json!({})).await;
    assert_eq!(remaining(api, 1, "u").await, 10);
}

#[tokio::test]
async fn delayed_duplicate_of_a_denied_reservation_request_reserves_nothing() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let held = reserve(api, 1, &body_with_cost("u", 10)).await;
    let body = body_with_cost("u", 1).to_string();
    let attempt = async |key| api.post_with_key(1, "/reserve", key, body.clone()).await.status;
    assert_eq!([attempt(r#""call";ttl=600"#).await, attempt("job").await], [429, 429]);
    settle(api, 1, &held, "release", json!({})).await;
    assert_eq!([attempt(r#""call";ttl=600"#).await, attempt("job").await], [429, 200]);
    assert_eq!(remaining(api, 1, "u").await, 9);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reservation_batches_are_restricted_to_the_name_prefixes_of_the_api_token() {
    let mut cluster = TestCluster::start_as(Setup { tokens: true, ..Setup::default() }).await;
    let operator = cluster.api().clone();
    let owner = with_token(&operator, "own", "check", &["a:"]).await;
    let same_tenant = with_token(&operator, "colleague", "check", &["a:"]).await;
    let other_tenant = with_token(&operator, "stranger", "check", &["b:"]).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let typed = |type_: &str, cost| {
        let mut check = body_with_cost("u", cost);
        (check["type"], check["ttlMs"]) = (json!(type_), json!(HOUR_MS));
        check
    };
    let body = json!({"reservations": [typed("a", 4), typed("b", 1), typed("a", 3), typed("a", 2), typed("a", 2)]});
    let send = async |node| {
        results(&owner.post_with_key(node, "/reserve/batch", "k", body.to_string()).await)
    };
    let batch_results = send(leader).await;
    assert_eq!(
        summarize(&batch_results),
        ["200 open", "403 name_not_allowed", "200 open", "200 open", "429"]
    );
    let release = |index: usize| json!({"reservation": batch_results[index]["reservation"], "action": "release"});
    let commit = |index: usize| json!({"reservation": batch_results[index]["reservation"], "action": "commit"});

    // Another token with the same name prefix may release the owner's reservation. The invalid item
    // `{}` must not affect the rest of the batch.
    let settled = settle_all(&same_tenant, follower, &json!([{}, release(2)])).await;
    assert_eq!(summarize(&settled), ["400 invalid_field", "200 released"]);
    let other = reserve(&other_tenant, leader, &typed("b", 1)).await;
    let unknown =
        json!({"reservation": "00000000-0000-7000-8000-000000000000", "action": "commit"});
    let probes =
        json!([unknown, {}, commit(0), {"reservation": other, "action": "commit"}, commit(2)]);
    for node in [follower, leader] {
        let probed = settle_all(&other_tenant, node, &probes).await;
        assert_eq!(summarize(&probed[..2]), ["404 unknown_reservation", "400 invalid_field"]);
        assert_eq!(probed[3]["state"], "committed");
        // Items 2 and 4 are another tenant's reservations. They must get the same response as the
        // unknown id, so that the caller cannot tell that they exist.
        assert_eq!([&probed[2], &probed[4]], [&probed[0]; 2]);
    }

    cluster.kill(leader);
    cluster.leader().await;
    let retried = send(follower).await;
    let expected =
        ["200 open", "403 name_not_allowed", "409 reservation_settled", "200 open", "200 open"];
    assert_eq!(summarize(&retried), expected);
    for index in [0, 3] {
        let mut replayed = batch_results[index].clone();
        replayed["replayed"] = json!(true);
        assert_eq!(retried[index], replayed);
    }
    // The last item was denied at first, so the retry evaluates it again instead of replaying it.
    // It now fits, because another reservation has been released.
    assert_eq!((retried[4].get("replayed"), &retried[4]["remaining"]), (None, &json!(2)));
    let settled = settle_all(&owner, follower, &json!([commit(0), release(2), release(3)])).await;
    assert_eq!(summarize(&settled), ["200 committed", "200 released", "200 released"]);
}

#[tokio::test]
async fn failed_commit_bills_only_the_cost_that_it_states() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    api.put(1, "/admin/policies/api", &policy(100, now_ms(api).await)).await;
    let job = json!({"type": "api", "identifier": "acme", "cost": {"tokens": 80}});

    let id = reserve(api, 1, &job).await;
    let printed = cluster.command_ok(&format!("reservation commit {id} --failed")).await;
    assert!(printed.ends_with("failed       yes\n"), "{printed}");
    let repeated = settle(api, 1, &id, "commit", json!({"failed": true})).await.json();
    assert_eq!([&repeated["failed"], &repeated["cost"]], [&json!(true), &Value::Null]);
    settle(api, 1, &id, "commit", json!({})).await.problem(409, "reservation_settled");

    let id = reserve(api, 1, &job).await;
    let settlements = json!([
        {"reservation": id, "action": "release", "failed": true},
        {"reservation": id, "action": "commit", "failed": true, "cost": {"tokens": 7}},
    ]);
    let settled = settle_all(api, 1, &settlements).await;
    assert_eq!(summarize(&settled), ["400 invalid_field", "200 committed"]);
    assert_eq!(settled[1]["failed"], true);

    // The reserved cost did not name the rate limit, which therefore counts both jobs and this check.
    let limits = &check(api, 0).await.json()["limits"];
    assert_eq!([&limits[0]["remaining"], &limits[1]["remaining"]], [2, 93]);
}

#[tokio::test]
async fn renewal_restores_the_original_ttl_but_never_shortens_a_reservation() {
    const TTL_MS: u64 = HOUR_MS / 2;
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let mut body = body_with_cost("u", 1);
    body["ttlMs"] = json!(TTL_MS);
    let id = reserve(api, 1, &body).await;
    let extend = async |body| settle(api, 1, &id, "extend", body).await.json();

    extend(json!({"ttlMs": TTL_MS / 2})).await;
    let renewed = extend(json!({})).await;
    let left_ms = renewed["expiresInMs"].as_u64().unwrap();
    // An expiry is rounded up by at most an eighth.
    assert!(left_ms.abs_diff(TTL_MS) <= TTL_MS / 8, "{renewed}");

    let extended = extend(json!({"ttlMs": HOUR_MS})).await;
    assert!(extended["expiresInMs"].as_u64() > Some(TTL_MS), "{extended}");
    assert_eq!(extend(json!({})).await["expiresTime"], extended["expiresTime"]);
}

/// Makes a reservation, and waits until it has expired.
async fn reserve_and_expire(api: &Api, body: &Value) -> String {
    let id = reserve(api, 1, body).await;
    settle(api, 1, &id, "extend", json!({"ttlMs": 1})).await;
    wait_until("the reservation has expired", async || {
        let response = settle(api, 1, &id, "extend", json!({"ttlMs": 1})).await;
        if response.status == 409 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    id
}

fn tokens_of(identifier: &str, tokens: u64) -> Value {
    json!({"type": "api", "identifier": identifier, "cost": {"tokens": tokens}})
}

/// Returns the ids of the open reservations of `acme`, which it reads one per page.
async fn list_open(api: &Api) -> Vec<String> {
    let first = "/reservations?type=api&identifier=acme&limit=1";
    let mut ids = Vec::new();
    let mut next = Some(first.to_owned());
    while let Some(path) = next {
        let page = api.get(1, &path).await.json();
        let items = page["reservations"].as_array().expect("reservations");
        assert!(items.len() <= 1);
        ids.extend(items.iter().map(|item| item["reservation"].as_str().unwrap().to_owned()));
        next = page["cursor"].as_str().map(|cursor| format!("{first}&cursor={cursor}"));
    }
    ids
}

#[tokio::test]
async fn expired_reservation_is_confirmed_for_all_its_parts_or_none() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    api.put(1, "/admin/policies/api", &policy(100, now_ms(api).await)).await;
    let parts = json!({"checks": [tokens_of("acme", 60), tokens_of("team", 60)], "ttlMs": HOUR_MS});
    let job = reserve_and_expire(api, &parts).await;
    let rival = reserve(api, 1, &tokens_of("team", 60)).await;
    let tokens_left = async || check(api, 0).await.json()["limits"][1]["remaining"].clone();

    let denied = settle(api, 1, &job, "confirm", json!({})).await;
    assert_eq!(denied.status, 429);
    assert_eq!(denied.json()["reason"], "open_reservations");
    assert_eq!(tokens_left().await, 100);

    settle(api, 1, &rival, "release", json!({})).await;
    for _ in 0..2 {
        assert_eq!(settle(api, 1, &job, "confirm", json!({})).await.json()["state"], "open");
        assert_eq!(tokens_left().await, 40);
    }
    settle(api, 1, &job, "commit", json!({"cost": 10})).await;
    assert_eq!(tokens_left().await, 90);
    settle(api, 1, &job, "confirm", json!({})).await.problem(409, "reservation_settled");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn support_lists_what_a_customer_holds_and_releases_it() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let api = cluster.api();
    api.put(1, "/admin/policies/api", &policy(100, now_ms(api).await)).await;
    let app = with_token(api, "app", "check", &[]).await;
    let support = with_token(api, "support", "billing", &["api:"]).await;
    let stranger = with_token(api, "stranger", "billing", &["other:"]).await;

    let mut body = tokens_of("acme", 10);
    reserve_and_expire(&app, &body).await;
    let committed = reserve(&app, 1, &body).await;
    settle(&app, 1, &committed, "commit", json!({})).await;
    reserve(&app, 1, &tokens_of("globex", 10)).await;
    body["onExpiry"] = json!("charge");
    let unbilled = reserve_and_expire(&app, &body).await;
    let open =
        post(&app, "/reserve", json!({"cost": {"tokens": 80}, "ttlMs": HOUR_MS})).await.json();
    let open = open["reservation"].as_str().unwrap();
    assert_eq!(list_open(&support).await, [open, &unbilled]);

    let path = format!("/reservations/{open}");
    stranger
        .get(1, "/reservations?type=api&identifier=acme")
        .await
        .problem(403, "name_not_allowed");
    assert_eq!(
        stranger.get(1, "/reservations?identifier=acme").await.json(),
        json!({"reservations": []})
    );
    stranger.delete(1, &path).await.problem(404, "unknown_reservation");
    app.delete(1, &path).await.problem(403, "scope_missing");

    assert_eq!(support.delete(1, &path).await.json()["state"], "released");
    assert_eq!(list_open(&support).await, [unbilled]);
    assert_eq!(check(&app, 80).await.status, 200);
    let log = usage_log(api).await;
    let release = log.iter().find(|entry| entry["action"] == "release").expect("a release");
    assert_eq!(
        release["details"],
        json!({"reservation": open, "reserved": {"hour": 1, "tokens": 80}, "author": "support"})
    );
}
