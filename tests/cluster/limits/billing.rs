//! Bills and credits where they meet tokens, exceptions, late usage and restores.

use reqwest::Method;
use serde_json::{Value, json};

use super::usage::periods;
use crate::operations::backup::{backup, restored};
use crate::support::{Api, Response, Setup, TestCluster};

const ACME: &str = "/admin/policies/api/identifiers/acme";
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Returns the cluster's time, rounded down to a second.
async fn now_ms(api: &Api) -> u64 {
    api.get(1, "/admin/clock").await.json()["time"].as_u64().unwrap() / 1000 * 1000
}

/// Returns a plan whose month began a day before `now_ms`, so that no period ends during a test.
fn plan(tokens: u64, now_ms: u64) -> Value {
    json!({"limits": [
        {"name": "hour", "requests": 5, "windowMs": 3_600_000},
        {"name": "tokens", "requests": tokens, "period": "month", "anchorTime": now_ms - DAY_MS, "metered": true},
    ]})
}

/// Posts `body` for the identifier `acme`.
async fn post(api: &Api, path: &str, mut body: Value) -> Response {
    (body["type"], body["identifier"]) = (json!("api"), json!("acme"));
    api.post(1, path, body.to_string()).await
}

async fn check(api: &Api, tokens: u64) -> Response {
    post(api, "/check", json!({"cost": {"tokens": tokens}})).await
}

fn grant(id: &str, amount: u64) -> Value {
    json!({"id": id, "limit": "tokens", "amount": amount})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_scope_billing_lowers_a_bill_or_changes_a_grant() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let api = cluster.api();
    api.put(1, "/admin/policies/api", &plan(100, now_ms(api).await)).await;
    let with_token = async |name: &str, scope: &str, prefix: &str| {
        let new = json!({"name": name, "scopes": [scope], "namePrefixes": [prefix]});
        api.with_token(api.post(1, "/admin/tokens", new.to_string()).await.json()["token"].as_str())
    };
    let (app, shop) =
        (with_token("app", "check", "api:").await, with_token("shop", "billing", "api:").await);
    let other = with_token("other", "billing", "other:").await;
    post(&app, "/grants", grant("p", 50)).await.problem(403, "scope_missing");
    post(&other, "/grants", grant("p", 50)).await.problem(403, "name_not_allowed");
    other.get(1, "/grants?type=api&identifier=acme").await.problem(403, "name_not_allowed");
    assert_eq!(post(&shop, "/grants", grant("p", 50)).await.json()["balance"], 50);
    assert_eq!(check(&app, 120).await.json()["balance"], 30);

    let refund = json!({"amount": {"tokens": 7}});
    assert_eq!(
        post(&app, "/refund", refund.clone()).await.json(),
        json!({"refunded": 0, "unmatched": ["tokens"]})
    );
    for (token, body, remaining) in
        [(&app, json!({}), 30), (&shop, json!({"limit": "hour"}), 30), (&shop, json!({}), 130)]
    {
        assert_eq!(post(token, "/reset", body).await.status, 200);
        assert_eq!(check(&app, 0).await.json()["limits"][1]["remaining"], remaining);
    }
    assert_eq!(periods(api, 1, "").await[0]["total"], 120);
    assert_eq!(post(&shop, "/refund", refund).await.json(), json!({"refunded": 7}));
    assert_eq!(post(&shop, "/grants/revoke", json!({"id": "p"})).await.json()["state"], "revoked");
    assert_eq!(post(&shop, "/grants", grant("p", 50)).await.json()["balance"], 0);

    let period = &periods(&shop, 1, "type=api&identifier=acme").await[0];
    let credits =
        json!({"opening": 0, "granted": 50, "used": 20, "expired": 0, "revoked": 30, "closing": 0});
    assert_eq!((&period["total"], &period["credits"]), (&json!(113), &credits));
    let query = json!({"details": {"author": "shop"}, "order": "asc"}).to_string();
    let logged = api.post(1, "/query?binding=tallykeep.usage", query).await.json();
    let actions: Vec<_> =
        logged["entries"].as_array().unwrap().iter().map(|entry| &entry["action"]).collect();
    assert_eq!(actions, ["grant", "refund", "revocation"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mistaken_request_bills_nothing() {
    let cluster = TestCluster::start_single().await;
    let (api, now_ms) = (cluster.api(), now_ms(cluster.api()).await);
    api.put(1, "/admin/policies/api", &plan(100, now_ms)).await;
    post(api, "/grants", grant("p", 50)).await;
    let before = periods(api, 1, "").await;
    let config = json!({"requests": 1, "windowMs": 1000});
    for (path, body, status, code) in [
        ("/check", json!({"costs": 70}), 400, "invalid_field"),
        ("/check", json!({"cost": {"token": 70}}), 400, "unknown_limit"),
        ("/reset", json!({"limits": "hour"}), 400, "invalid_field"),
        ("/reset", json!({"limit": "day"}), 400, "unknown_limit"),
        ("/charge", json!({"time": now_ms - 36 * DAY_MS}), 400, "invalid_field"),
        ("/charge", json!({"time": now_ms + DAY_MS}), 400, "invalid_field"),
        ("/charge", json!({"time": now_ms, "config": config}), 400, "invalid_field"),
        ("/grants", grant("p", 51), 409, "grant_exists"),
        ("/grants", grant("q", 0), 400, "invalid_field"),
        ("/grants", grant("q", (1 << 53) - 1), 409, "grants_full"),
        ("/grants", json!({"id": "q", "limit": "hour", "amount": 1}), 400, "invalid_field"),
        (
            "/grants",
            json!({"id": "q", "limit": "tokens", "amount": 1, "expiresTime": 5}),
            400,
            "invalid_field",
        ),
        ("/grants/revoke", json!({"id": "q"}), 404, "not_found"),
    ] {
        post(api, path, body).await.problem(status, code);
    }
    let batch = json!({"checks": [{"type": "api", "identifier": "acme", "costs": 70}]});
    assert_eq!(
        api.post(1, "/check/batch", batch.to_string()).await.json()["results"][0]["code"],
        "invalid_field"
    );
    assert_eq!(post(api, "/check", json!({"costs": 70, "config": config})).await.status, 200);
    let id = post(api, "/reserve", json!({})).await.json()["reservation"].clone();
    let commit = format!("/reservations/{}/commit", id.as_str().unwrap());
    api.post(1, &commit, r#"{"cost":{"token":9}}"#).await.problem(400, "unknown_limit");
    assert_eq!(periods(api, 1, "").await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terms_follow_the_plan_and_late_usage_finds_its_period() {
    let cluster = TestCluster::start_single().await;
    let (api, now_ms) = (cluster.api(), now_ms(cluster.api()).await);
    api.put(1, "/admin/policies/api", &plan(100, now_ms)).await;
    // The last period ended yesterday at 02:00 UTC, when it was still the day before in Honolulu.
    let anchor_ms = (now_ms / DAY_MS - 1) * DAY_MS + DAY_MS / 12;
    let terms = json!({"billingPeriod": {"anchorTime": anchor_ms, "timeZone": "Pacific/Honolulu"}});
    api.send(Method::PUT, 1, ACME, terms.to_string()).await.problem(409, "confirmation_required");
    api.put(1, &format!("{ACME}?confirm=true"), &terms).await;
    let hourly = |name| json!({"limits": {"name": name, "requests": 9, "windowMs": 3_600_000}});
    api.send(Method::PUT, 1, ACME, hourly("tokens").to_string())
        .await
        .problem(400, "invalid_field");
    api.put(1, ACME, &hourly("hour")).await;
    api.put(1, "/admin/policies/api", &plan(200, now_ms)).await;
    let limits = &check(api, 1).await.json()["limits"];
    assert_eq!([&limits[0]["limit"], &limits[1]["limit"]], [9, 200]);

    let late =
        |cost, time| json!({"type": "api", "identifier": "acme", "cost": cost, "time": time});
    let charges = json!({"charges": [late(150, anchor_ms - 1), late(70, anchor_ms - DAY_MS), late(4, anchor_ms)]});
    api.post(1, "/charge/batch", charges.to_string()).await;
    let date = |days_back| {
        tallykeep_primitives::time::format_millis(anchor_ms - days_back * DAY_MS)[..10].to_owned()
    };
    let on_day = async |date| periods(api, 1, &format!("startDate={date}&endDate={date}")).await;
    assert!(on_day(date(0)).await.is_empty());
    let closed = &on_day(date(1)).await[0];
    assert_eq!(
        ["endTime", "total", "corrections", "overage"].map(|name| &closed[name]),
        [anchor_ms, 220, 70, 20]
    );
    assert_eq!(closed["days"], json!({date(1): 150, date(2): 70}));
    assert_eq!(periods(api, 1, "status=open").await[0]["total"], 5);

    // A downgrade keeps the billing period, whose removal would start a new allowance.
    assert_eq!(api.delete(1, ACME).await.status, 200);
    api.delete(1, ACME).await.problem(409, "confirmation_required");
    let limits = &check(api, 0).await.json()["limits"];
    assert_eq!([&limits[0]["limit"], &limits[1]["remaining"]], [5, 195]);
    assert_eq!(api.delete(1, &format!("{ACME}?confirm=true")).await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_marks_the_periods_that_it_may_have_changed() {
    let mut old = TestCluster::start_as(Setup::single("")).await;
    let now_ms = now_ms(old.api()).await;
    old.api().put(1, "/admin/policies/api", &plan(100, now_ms)).await;
    post(old.api(), "/charge", json!({"cost": 3, "time": now_ms - 2 * DAY_MS})).await;
    check(old.api(), 60).await;
    old.kill(1);
    old.start_node(1).await;
    let file = old.dir().join("backup.tar");
    backup(&old, 1, &file).await;
    check(old.api(), 40).await;
    let mut new = TestCluster::prepare(Setup::single(""));
    restored(&mut new, &[1], &file).await;
    new.start_node(1).await;

    for (api, total, is_incomplete) in [(old.api(), 100, false), (new.api(), 60, true)] {
        // A new billing period ends the current one.
        let terms = json!({"billingPeriod": {"anchorTime": now_ms - 1000}});
        api.put(1, &format!("{ACME}?confirm=true"), &terms).await;
        let closed = periods(api, 1, "status=closed").await;
        let shown: Vec<_> =
            closed.iter().map(|one| json!([one["total"], one["incomplete"]])).collect();
        assert_eq!(shown, [json!([total, is_incomplete]), json!([3, false])]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_attempt_of_a_denied_check_is_not_billed() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    api.put(1, "/admin/policies/api", &plan(0, now_ms(api).await)).await;
    let body = r#"{"type":"api","identifier":"acme"}"#;
    let attempt = async |key| api.post_with_key(1, "/check", key, body).await.status;
    assert_eq!([attempt(r#""call";ttl=600"#).await, attempt("job").await], [429, 429]);
    post(api, "/grants", grant("p", 50)).await;
    assert_eq!([attempt(r#""call";ttl=600"#).await, attempt("job").await], [429, 200]);
}
