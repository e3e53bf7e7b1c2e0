//! Tests who may change a customer's bill or credits, and how late usage and restores affect the bill.

use serde_json::{Value, json};

use super::usage::periods;
use crate::operations::backup::{backup, restore_nodes};
use crate::support::{Api, Response, Setup, TestCluster};

pub(super) const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Returns the cluster's time, rounded down to a second.
pub(super) async fn now_ms(api: &Api) -> u64 {
    api.get(1, "/admin/clock").await.json()["time"].as_u64().unwrap() / 1000 * 1000
}

/// Returns a policy whose billing month began a day before `now_ms`, so that no billing period ends during a test.
pub(super) fn policy(tokens: u64, now_ms: u64) -> Value {
    json!({"limits": [
        {"name": "hour", "requests": 5, "windowMs": 3_600_000},
        {"name": "tokens", "requests": tokens, "period": "month", "anchorTime": now_ms - DAY_MS, "metered": true},
    ]})
}

/// Posts `body` for the identifier `acme`.
pub(super) async fn post(api: &Api, path: &str, mut body: Value) -> Response {
    (body["type"], body["identifier"]) = (json!("api"), json!("acme"));
    api.post(1, path, body.to_string()).await
}

pub(super) async fn check(api: &Api, tokens: u64) -> Response {
    post(api, "/check", json!({"cost": {"tokens": tokens}})).await
}

fn grant(id: &str, amount: u64) -> Value {
    json!({"id": id, "limit": "tokens", "amount": amount})
}

/// Creates an API token with one scope, and returns a client that authenticates with the token.
pub(super) async fn with_token(api: &Api, name: &str, scope: &str, prefixes: &[&str]) -> Api {
    let mut new = json!({"name": name, "scopes": [scope]});
    if !prefixes.is_empty() {
        new["namePrefixes"] = json!(prefixes);
    }
    api.with_token(api.post(1, "/admin/tokens", new.to_string()).await.json()["token"].as_str())
}

/// Returns the entries of the usage log, in the order of their commit.
pub(super) async fn usage_log(api: &Api) -> Vec<Value> {
    let page = api.query_at(1, "/feed?binding=tallykeep.usage", &json!({})).await;
    page["entries"].as_array().unwrap().iter().map(|item| item["entry"].clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lowering_a_bill_or_changing_a_credit_grant_requires_the_billing_scope() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let api = cluster.api();
    api.put(1, "/admin/policies/api", &policy(100, now_ms(api).await)).await;
    let app = with_token(api, "app", "check", &["api:"]).await;
    let shop = with_token(api, "shop", "billing", &["api:"]).await;
    let other = with_token(api, "other", "billing", &["other:"]).await;
    post(&app, "/grants", grant("p", 50)).await.problem(403, "scope_missing");
    post(&other, "/grants", grant("p", 50)).await.problem(403, "name_not_allowed");
    other.get(1, "/grants?type=api&identifier=acme").await.problem(403, "name_not_allowed");
    assert_eq!(post(&shop, "/grants", grant("p", 50)).await.json()["balance"], 50);
    assert_eq!(check(&app, 120).await.json()["balance"], 30);

    let refund = json!({"amount": {"tokens": 7}});
    post(&app, "/refund", refund.clone()).await.problem(403, "scope_missing");
    post(&app, "/refund", json!({"amount": 1})).await.problem(403, "scope_missing");
    let rate_limit = json!({"amount": {"hour": 1}});
    assert_eq!(post(&app, "/refund", rate_limit).await.json(), json!({"refunded": 1}));
    let backdated = json!({"amount": {"tokens": 7}, "time": now_ms(api).await});
    post(&app, "/refund", backdated).await.problem(403, "scope_missing");
    post(&shop, "/reset", json!({})).await.problem(403, "scope_missing");
    assert_eq!(post(api, "/reset", json!({})).await.status, 200);
    let limits = &check(&app, 0).await.json()["limits"];
    assert_eq!([&limits[0]["remaining"], &limits[1]["remaining"]], [4, 30]);
    assert_eq!(periods(api, 1, "").await[0]["total"], 120);
    assert_eq!(
        post(&shop, "/refund", refund).await.json(),
        json!({"refunded": 7, "metered": {"tokens": {"allowance": 0, "credits": 7, "overage": 0, "expired": 0,
            "revoked": 0, "unrefunded": 0}}})
    );
    assert_eq!(post(&shop, "/grants/revoke", json!({"id": "p"})).await.json()["state"], "revoked");
    assert_eq!(post(&shop, "/grants", grant("p", 50)).await.json()["balance"], 0);

    let period = &periods(&shop, 1, "type=api&identifier=acme").await[0];
    let credits = json!({"opening": 0, "granted": 50, "returned": 7, "used": 20, "expired": 0, "revoked": 37,
        "closing": 0});
    assert_eq!((&period["total"], &period["credits"]), (&json!(113), &credits));
    let query = json!({"details": {"author": "shop"}, "order": "asc"}).to_string();
    let logged = api.post(1, "/query?binding=tallykeep.usage", query).await.json();
    let actions: Vec<_> =
        logged["entries"].as_array().unwrap().iter().map(|entry| &entry["action"]).collect();
    assert_eq!(actions, ["grant", "refund", "revocation"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_are_not_billed() {
    let cluster = TestCluster::start_single().await;
    let (api, now_ms) = (cluster.api(), now_ms(cluster.api()).await);
    api.put(1, "/admin/policies/api", &policy(100, now_ms)).await;
    post(api, "/grants", grant("p", 50)).await;
    let before = periods(api, 1, "").await;
    let config = json!({"requests": 1, "windowMs": 1000});
    for (path, body, status, code) in [
        ("/check", json!({"costs": 70}), 400, "invalid_field"),
        ("/check", json!({"cost": {"token": 70}}), 400, "unknown_limit"),
        ("/reset", json!({"limits": "hour"}), 400, "invalid_field"),
        ("/reset", json!({"limit": "day"}), 400, "unknown_limit"),
        ("/reset", json!({"limit": "tokens"}), 400, "invalid_field"),
        ("/refund", json!({"amount": 1, "time": now_ms - 36 * DAY_MS}), 400, "invalid_field"),
        ("/refund", json!({"amount": 1, "time": now_ms + DAY_MS}), 400, "invalid_field"),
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
        ("/grants/revoke", json!({"id": "p", "amount": 51}), 400, "invalid_field"),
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
async fn late_usage_is_billed_to_the_billing_period_in_which_it_occurred() {
    let cluster = TestCluster::start_single().await;
    let (api, now_ms) = (cluster.api(), now_ms(cluster.api()).await);
    api.put(1, "/admin/policies/api", &policy(100, now_ms)).await;
    // Start the billing period yesterday at 02:00 UTC, when it is still the day before in Honolulu.
    // Usage must be reported under Honolulu's dates.
    let anchor_ms = (now_ms / DAY_MS - 1) * DAY_MS + DAY_MS / 12;
    let terms = json!({"billingPeriod": {"anchorTime": anchor_ms, "timeZone": "Pacific/Honolulu"}});
    assert_eq!(post(api, "/terms", terms).await.status, 200);
    post(api, "/terms", json!({"overrides": {"hour": {"requests": 9}}})).await;
    api.put(1, "/admin/policies/api", &policy(200, now_ms)).await;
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

    // Removing the limit override must leave the custom billing period in place. Removing the
    // billing period itself requires confirmation, because that resets the customer's usage to
    // zero.
    assert_eq!(post(api, "/terms", json!({"removeOverrides": ["hour"]})).await.status, 200);
    let mut removal = json!({"remove": ["billingPeriod"]});
    post(api, "/terms", removal.clone()).await.problem(409, "confirmation_required");
    let limits = &check(api, 0).await.json()["limits"];
    assert_eq!([&limits[0]["limit"], &limits[1]["remaining"]], [5, 195]);
    removal["confirm"] = json!(true);
    assert_eq!(post(api, "/terms", removal).await.status, 200);
    assert_eq!(check(api, 0).await.json()["limits"][1]["remaining"], 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_with_the_billing_scope_can_read_the_usage_log_but_no_other_log() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let (api, now_ms) = (cluster.api(), now_ms(cluster.api()).await);
    let mut policy = policy(100, now_ms);
    policy["limits"][1]["alertRemaining"] = json!([0]);
    api.put(1, "/admin/policies/api", &policy).await;
    let app = with_token(api, "app", "check", &[]).await;
    let shop = with_token(api, "shop", "billing", &[]).await;
    let closed_ms = now_ms - 2 * DAY_MS;
    for (token, path, body) in [
        (&app, "/charge", json!({"cost": 10, "time": closed_ms})),
        (&app, "/charge", json!({"cost": 5, "time": closed_ms})),
        (&shop, "/refund", json!({"amount": 8, "time": closed_ms})),
        (&app, "/check", json!({"cost": {"tokens": 100}})),
    ] {
        assert_eq!(post(token, path, body).await.status, 200, "{path}");
    }
    let summarize = |entry: &Value| {
        json!([entry["action"], entry["details"]["author"], entry["details"]["total"]])
    };
    assert_eq!(
        // The policy comes first.
        Value::from_iter(usage_log(&shop).await.iter().skip(1).map(summarize)),
        json!([
            ["statement", "app", 10],
            ["correction", "app", 5],
            ["refund", "shop", null],
            ["correction", "shop", -8],
            ["low_balance", null, null],
        ])
    );
    let query = json!({"action": "low_balance", "userId": "acme"});
    assert_eq!(shop.query_at(1, "/query?binding=tallykeep.usage", &query).await["count"], 1);

    let limited = with_token(api, "limited", "billing", &["api:acme"]).await;
    for (token, path, code) in [
        (&shop, "/query", "scope_missing"),
        (&shop, "/feed", "scope_missing"),
        (&shop, "/feed?binding=AUDIT_LOGGER", "scope_missing"),
        (&shop, "/do/AUDIT_LOGGER/name/a/query?binding=tallykeep.usage", "scope_missing"),
        (&shop, "/log?binding=tallykeep.usage", "scope_missing"),
        (&app, "/query?binding=tallykeep.usage", "scope_missing"),
        // The usage log covers all identifiers, so a token that is limited to some names may not read it.
        (&limited, "/query?binding=tallykeep.usage", "name_not_allowed"),
        (&limited, "/feed?binding=tallykeep.usage", "name_not_allowed"),
    ] {
        token.post(1, path, "{}").await.problem(403, code);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refund_and_revoke_commands_print_the_affected_amounts() {
    let cluster = TestCluster::start_single().await;
    let (api, now_ms) = (cluster.api(), now_ms(cluster.api()).await);
    api.put(1, "/admin/policies/api", &policy(100, now_ms)).await;
    let run = async |line: &str| cluster.command_ok(line).await;
    run("charge acme --type api --cost tokens=9 --time 2d").await;
    run("grants create api acme tokens 50 --grant-id p").await;
    assert_eq!(
        run("grants revoke api acme --grant-id p --amount 30").await,
        "ID  LIMIT   STATE   AMOUNT  USED  BALANCE  REMOVED  EXPIRES\n\
         p   tokens  active  30      0     30       20       -\n"
    );
    run("charge acme --type api --cost tokens=135").await;
    run("grants revoke api acme --grant-id p --amount 20").await;
    assert_eq!(
        run("refund acme --type api --amount tokens=37").await,
        "refunded 37\ntokens: overage 5, credits 30 (of which expired 0, revoked 10), allowance 2\n"
    );
    assert_eq!(
        run("grants list api acme").await,
        "ID  LIMIT   STATE   AMOUNT  USED  BALANCE  REMOVED  EXPIRES\n\
         p   tokens  active  20      0     20       0        -\n"
    );
    run("refund acme --type api --amount tokens=4 --time 2d").await;
    let csv = run("usage --period-status closed --format csv").await;
    // The columns are status, plan, allowance, admitted, refunded, corrections, total, and the three parts of the total.
    assert!(csv.contains(",closed,,100,9,4,-4,5,5,0,0,"), "{csv}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restoring_a_backup_marks_the_usage_of_open_billing_periods_as_incomplete() {
    let mut old = TestCluster::start_as(Setup::single("")).await;
    let now_ms = now_ms(old.api()).await;
    old.api().put(1, "/admin/policies/api", &policy(100, now_ms)).await;
    post(old.api(), "/charge", json!({"cost": 3, "time": now_ms - 2 * DAY_MS})).await;
    check(old.api(), 60).await;
    old.kill(1);
    old.start_node(1).await;
    let file = old.dir().join("backup.tar");
    backup(&old, 1, &file).await;
    check(old.api(), 40).await;
    let mut new = TestCluster::prepare(Setup::single(""));
    restore_nodes(&mut new, &[1], &file).await;
    new.start_node(1).await;

    for (api, total, is_incomplete) in [(old.api(), 100, false), (new.api(), 60, true)] {
        // Close the current billing period by giving the customer a new billing date
        // (`anchorTime`).
        let terms = json!({"billingPeriod": {"anchorTime": now_ms - 1000}, "confirm": true});
        assert_eq!(post(api, "/terms", terms).await.status, 200);
        let closed = periods(api, 1, "status=closed").await;
        let totals: Vec<_> =
            closed.iter().map(|period| json!([period["total"], period["incomplete"]])).collect();
        assert_eq!(totals, [json!([total, is_incomplete]), json!([3, false])]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_duplicate_of_a_denied_check_is_not_billed() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    api.put(1, "/admin/policies/api", &policy(0, now_ms(api).await)).await;
    let body = r#"{"type":"api","identifier":"acme"}"#;
    let attempt = async |key| api.post_with_key(1, "/check", key, body).await.status;
    assert_eq!([attempt(r#""call";ttl=600"#).await, attempt("job").await], [429, 429]);
    let reserve = async || api.post_with_key(1, "/reserve", "task", body).await.status;
    assert_eq!(reserve().await, 429);
    post(api, "/grants", grant("p", 50)).await;
    assert_eq!(reserve().await, 200, "a job can be repeated after a top-up");
    assert_eq!([attempt(r#""call";ttl=600"#).await, attempt("job").await], [429, 200]);
}
