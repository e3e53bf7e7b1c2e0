//! Tests `Idempotency-Key`, `/check/batch` and `/log/batch` on real processes.

use reqwest::Method;
use serde_json::{Value, json};

use crate::support::{Api, Response, Setup, TestCluster, check_body, wait_until};

const HOUR_MS: u64 = 3_600_000;

/// Asserts that `retry` repeats the response `first` and is marked as a replay.
fn assert_replayed(first: &Response, retry: &Response) {
    assert_eq!((retry.status, retry.text()), (first.status, first.text()));
    for name in ["content-type", "x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset"]
    {
        assert_eq!(retry.header(name), first.header(name), "{name}");
    }
    assert_eq!(first.header("idempotency-replayed"), "");
    assert_eq!(retry.header("idempotency-replayed"), "true", "{}", retry.text());
}

fn entry(action: &str) -> String {
    json!({"type": "keyed", "action": action}).to_string()
}

/// Returns the number of entries with this action.
async fn count_entries(api: &Api, node: u64, action: &str) -> u64 {
    let found = api.query(node, &json!({"type": "keyed", "action": action, "limit": 1000})).await;
    found["count"].as_u64().expect("a count")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_with_an_idempotency_key_is_applied_once() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    a_response_is_replayed_on_every_node(api).await;
    reusing_a_key_for_a_different_request_is_rejected(api).await;
    malformed_key_is_rejected(api).await;
    cluster.assert_equal_state().await;
}

async fn a_response_is_replayed_on_every_node(api: &Api) {
    let check = check_body("again", 9, HOUR_MS);
    let name = "/do/AUDIT_LOGGER/name/2024-01-15/log";
    for (path, body) in [
        ("/check", check.clone()),
        ("/do/RATE_LIMITER/name/again/check", check),
        ("/log", entry("again")),
        (name, entry("again")),
    ] {
        let first = api.post_with_key(1, path, "\"again\"", body.clone()).await;
        assert_eq!(first.status, 200, "{path}: {}", first.text());
        for node in api.ids() {
            // The first request quoted the key, and this retry does not. Both forms are the same
            // key.
            let retry = api.post_with_key(node, path, "again", body.clone()).await;
            assert_replayed(&first, &retry);
        }
    }
    api.check(2, "again", 9, HOUR_MS).await.assert_allowed(9, 6);
    // Despite the retries, there are only two entries: one sent to `/log`, and one sent to the log
    // named `2024-01-15`.
    assert_eq!(count_entries(api, 3, "again").await, 2);

    let reset = r#"{"identifier":"again"}"#;
    let first = api.post_with_key(2, "/reset", "again", reset).await;
    assert_eq!(first.text(), r#"{"success":true}"#);
    api.check(3, "again", 9, HOUR_MS).await.assert_allowed(9, 8);
    assert_replayed(&first, &api.post_with_key(1, "/reset", "again", reset).await);
    api.check(3, "again", 9, HOUR_MS).await.assert_allowed(9, 7);
}

async fn reusing_a_key_for_a_different_request_is_rejected(api: &Api) {
    let body = check_body("reused", 5, HOUR_MS);
    api.post_with_key(1, "/check", "reused", body.clone()).await.assert_allowed(5, 4);
    let spaced = api.post_with_key(2, "/check", "reused", format!("{body} ")).await;
    spaced.problem(422, "idempotency_key_reused");
    let queried = api.post_with_key(3, "/check?x", "reused", body.clone()).await;
    queried.problem(422, "idempotency_key_reused");
    let object = "/do/RATE_LIMITER/name/reused";
    api.post_with_key(2, &format!("{object}/check"), "reused", body.clone())
        .await
        .assert_allowed(5, 3);
    let reset = api.post_with_key(3, &format!("{object}/reset"), "reused", body).await;
    reset.problem(422, "idempotency_key_reused");
    api.check(1, "reused", 5, HOUR_MS).await.assert_allowed(5, 2);
}

async fn malformed_key_is_rejected(api: &Api) {
    let check = check_body("bad", 5, HOUR_MS);
    for path in ["/check", "/reset", "/log", "/check/batch", "/reserve/batch", "/log/batch"] {
        api.post_with_key(1, path, "a b", check.clone())
            .await
            .problem(400, "invalid_idempotency_key");
    }
    let request = api.request(Method::POST, 2, "/check").body(check);
    let twice = request.header("Idempotency-Key", "a").header("Idempotency-Key", "a");
    Response::fetch(twice).await.expect("a response").problem(400, "invalid_idempotency_key");
}

fn checks(items: &[(&str, u64)]) -> String {
    let item = |(identifier, requests): &(&str, u64)| json!({"identifier": identifier, "config": {"requests": requests, "windowMs": HOUR_MS}});
    json!({"checks": items.iter().map(item).collect::<Vec<_>>()}).to_string()
}

fn results(response: &Response) -> Vec<Value> {
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()["results"].as_array().expect("results").clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_items_are_applied_in_order_and_once_per_idempotency_key() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    checks_of_a_batch_are_decided_in_order(api).await;
    entries_of_a_batch_are_logged_in_order(api).await;
    retried_batch_replays_only_its_successful_items(api).await;
}

async fn checks_of_a_batch_are_decided_in_order(api: &Api) {
    let items: Vec<(&str, u64)> = (0..300).map(|_| ("ordered", 200)).collect();
    let response = api.post(1, "/check/batch", checks(&items)).await;
    assert_eq!(response.header("content-type"), "application/json");
    for (index, result) in (0..).zip(results(&response)) {
        let reset_ms = result["resetTime"].as_u64().expect("a resetTime");
        let expected = if index < 200 {
            json!({"status": 200, "limit": 200, "allowed": true, "remaining": 199 - index,
                "resetTime": reset_ms})
        } else {
            let wait_ms = result["retryAfterMs"].as_u64().expect("a retryAfterMs");
            json!({"status": 429, "reason": "rate_limited", "limit": 200, "allowed": false, "remaining": 0, "resetTime": reset_ms,
                "retryAfter": wait_ms.div_ceil(1000), "retryAfterMs": wait_ms})
        };
        assert_eq!(result, expected, "{index}");
    }
    // Single checks must share their counters with batched checks. Test this first without a
    // `type`, and then with one.
    api.check(1, "ordered", 201, HOUR_MS).await.assert_allowed(201, 0);
    let typed = json!({"checks": [{"identifier": "i", "type": "wix",
        "config": {"requests": 2, "windowMs": HOUR_MS}}]});
    assert_eq!(results(&api.post(1, "/check/batch", typed.to_string()).await)[0]["status"], 200);
    let path = "/do/RATE_LIMITER/name/wix%3Ai/check";
    api.post(1, path, check_body("i", 2, HOUR_MS)).await.assert_allowed(2, 0);
}

async fn entries_of_a_batch_are_logged_in_order(api: &Api) {
    let shard = "/do/AUDIT_LOGGER/name/2024-02-29";
    for (path, action) in [("/log/batch", "root"), (&format!("{shard}/log/batch"), "object")] {
        let items: Vec<_> =
            (0..100).map(|n| json!({"type": "keyed", "action": action, "n": n})).collect();
        let response = api.post(1, path, json!({ "entries": items }).to_string()).await;
        let results = results(&response);
        let query = json!({"type": "keyed", "action": action, "order": "asc"});
        let found = api.query(1, &query).await;
        for (n, (result, logged)) in
            results.iter().zip(found["entries"].as_array().unwrap()).enumerate()
        {
            assert_eq!(*result, json!({"status": 200, "success": true, "id": logged["id"]}));
            assert_eq!(logged["n"], n);
        }
        assert_eq!((results.len(), found["count"].as_u64()), (100, Some(100)));
    }
    let found = api.query_at(1, &format!("{shard}/query"), &json!({"action": "object"})).await;
    assert_eq!(found["count"], 100);
}

async fn retried_batch_replays_only_its_successful_items(api: &Api) {
    let body = checks(&[("partly-a", 1), ("partly-a", 1), ("partly-b", 5)]);
    let statuses = |results: &[Value]| -> Vec<(u64, bool)> {
        let summarize =
            |result: &Value| (result["status"].as_u64().unwrap(), result["replayed"] == true);
        results.iter().map(summarize).collect()
    };
    let first = results(&api.post_with_key(1, "/check/batch", "partly", body.clone()).await);
    assert_eq!(statuses(&first), [(200, false), (429, false), (200, false)]);
    let second = results(&api.post_with_key(1, "/check/batch", "partly", body.clone()).await);
    assert_eq!(statuses(&second), [(200, true), (429, false), (200, true)]);
    assert_eq!(second[2]["remaining"], first[2]["remaining"]);
    let other = checks(&[("partly-b", 5), ("partly-c", 5)]);
    let rejected = api.post_with_key(1, "/check/batch", "partly", other).await;
    rejected.problem(422, "idempotency_key_reused");
    api.check(1, "partly-c", 5, HOUR_MS).await.assert_allowed(5, 4);

    let body = json!({"entries": [
        {"type": "keyed", "action": "batch"}, {"type": 7}, {"type": "keyed", "action": "batch"},
    ]});
    let first = results(&api.post_with_key(1, "/log/batch", "batch", body.to_string()).await);
    assert_eq!(statuses(&first), [(200, false), (400, false), (200, false)]);
    let retry = results(&api.post_with_key(1, "/log/batch", "batch", body.to_string()).await);
    assert_eq!(statuses(&retry), [(200, true), (400, false), (200, true)]);
    assert_eq!((&retry[0]["id"], &retry[2]["id"]), (&first[0]["id"], &first[2]["id"]));
    assert_eq!(count_entries(api, 1, "batch").await, 2);
}

/// Sends a batch whose items have their own keys, and returns its results.
async fn post_keyed_items(
    api: &Api,
    (path, list): (&str, &str),
    items: &[(&str, &str)],
) -> Vec<Value> {
    let (keys, items): (Vec<_>, Vec<_>) = items.iter().copied().unzip();
    let body = format!(r#"{{"{list}":[{}],"idempotencyKeys":{}}}"#, items.join(","), json!(keys));
    let response = api.post_with_key(2, path, "ignored", body).await;
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()["results"].as_array().expect("results").clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_means_the_same_whether_its_item_is_sent_alone_or_with_others() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    let check = check_body("keyed", 100, HOUR_MS);
    let atomic =
        format!(r#"{{"checks":[{check},{}],"atomic":true}}"#, check_body("team", 100, HOUR_MS));
    for (number, (route, item)) in [
        (("/check/batch?binding=RATE_LIMITER", "checks"), &check),
        (("/check/batch", "checks"), &atomic),
        (("/charge/batch", "charges"), &check),
        (("/reserve/batch", "reservations"), &check),
        (("/log/batch", "entries"), &entry("keyed")),
    ]
    .into_iter()
    .enumerate()
    {
        let alone =
            if *item == atomic { atomic.clone() } else { format!(r#"{{"{}":[{item}]}}"#, route.1) };
        let [first, second] = ["first \"", "second"].map(|name| format!("{name}{number}"));
        let quoted = json!(first).to_string();
        assert_eq!(api.post_with_key(1, route.0, &quoted, alone.clone()).await.status, 200);

        let other = item.replace("keyed", "other");
        let brief = format!("{second};ttl=60");
        let items = [
            (&*first, &**item),
            ("x", "{}"),
            (&brief, item),
            ("é", item),
            (&first, &other),
            (&second, item),
        ];
        let results = post_keyed_items(api, route, &items).await;
        let statuses = Vec::from_iter(results.iter().map(|result| &result["status"]));
        assert_eq!(statuses, [200, 400, 200, 400, 422, 200], "{route:?}: {results:?}");
        let replays = Vec::from_iter(results.iter().map(|result| result["replayed"] == true));
        assert_eq!(replays, [true, false, false, false, false, true], "{route:?}");

        let retry = api.post_with_key(3, route.0, &second, alone).await;
        let is_replayed = retry.header("idempotency-replayed") == "true";
        assert!(is_replayed || retry.json()["results"][0]["replayed"] == true, "{}", retry.text());
    }
    api.check(1, "keyed", 100, HOUR_MS).await.assert_allowed(100, 91);
    assert_eq!(count_entries(api, 1, "keyed").await, 2);

    let short = format!(r#"{{"checks":[{check},{check}],"idempotencyKeys":["a"]}}"#);
    api.post(1, "/check/batch", short).await.problem(400, "invalid_field");
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_atomic_item_of_a_batch_counts_all_of_its_checks_or_none() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::default() }).await;
    let api = cluster.api();
    // An invalid item makes the node parse the other items one by one.
    for (team, last) in [("one", check_body("single", 5, HOUR_MS)), ("two", "7".to_owned())] {
        let user = check_body(&format!("{team}-user"), 5, HOUR_MS);
        let atomic =
            format!(r#"{{"atomic":true,"checks":[{user},{}]}}"#, check_body(team, 1, HOUR_MS));
        let body = format!(r#"{{"checks":[{atomic},{atomic},{user},{last}]}}"#);
        let response = api.post(1, "/check/batch", body).await.json();
        let [allowed, denied, alone, _] = &response["results"].as_array().unwrap()[..] else {
            panic!("{response}");
        };
        assert_eq!((&allowed["status"], &allowed["limit"]), (&json!(200), &json!(1)));
        assert_eq!(allowed["results"][0]["remaining"], 4);
        assert_eq!(
            (&denied["status"], &denied["results"][1]["status"]),
            (&json!(429), &json!(429))
        );
        assert_eq!(alone["remaining"], 3);
    }

    let check = check_body("never", 5, HOUR_MS);
    for (item, part) in [
        (format!(r#"{{"checks":[{check}]}}"#), "atomic"),
        (format!(r#"{{"checks":[{check}],"atomic":false}}"#), "atomic"),
        (
            format!(
                r#"{{"checks":[{check},{{"identifier":"u","type":"t","cots":1}}],"atomic":true}}"#
            ),
            "checks[1]",
        ),
        (format!(r#"{{"checks":[{}],"atomic":true}}"#, vec![&*check; 17].join(",")), "1 to 16"),
    ] {
        let response =
            api.post(1, "/check/batch", format!(r#"{{"checks":[{item}]}}"#)).await.json();
        assert_eq!(response["results"][0]["status"], 400, "{item}");
        assert!(response["results"][0]["detail"].as_str().unwrap().contains(part), "{response}");
    }
    api.check(1, "never", 5, HOUR_MS).await.assert_allowed(5, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_keys_expire_and_a_batch_that_exceeds_the_key_capacity_is_rejected() {
    let setup = Setup::with("idempotency = { retention = \"1s\", responses_max = 3 }");
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..setup }).await;
    let api = cluster.api();
    let body = check_body("kept", 1_000_000, HOUR_MS);
    let first = api.post_with_key(1, "/check", "kept", body.clone()).await;
    wait_until("the key expires", async || {
        let retry = api.post_with_key(1, "/check", "kept", body.clone()).await;
        if retry.text() == first.text() { Err(retry.text()) } else { Ok(()) }
    })
    .await;

    // A client may use two of the three places, and ten responses of a brief key share one.
    let batch = |count| format!(r#"{{"entries":[{}]}}"#, vec![entry("room"); count].join(","));
    assert_eq!(api.post_with_key(1, "/log/batch", "ten", batch(10)).await.status, 200);
    let detail = api
        .post_with_key(1, "/log/batch", "more", batch(21))
        .await
        .problem(507, "idempotency_keys_full");
    assert!(detail.contains("responses_max"), "{detail}");
}
