//! Tests managing plans and customer terms through the API and the CLI. Terms are the settings of
//! one customer, such as its plan or a limit override.

use reqwest::Method;
use serde_json::{Value, json};

use super::billing::{DAY_MS, check, now_ms, policy, post, usage_log, with_token};
use crate::support::{Setup, TestCluster, wait_until};

const POLICY: &str = "/admin/policies/api";
const ACME: &str = "/terms?type=api&identifier=acme";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_to_plans_and_per_customer_settings_take_effect_on_every_node_immediately() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    api.put(1, POLICY, &json!({"limits": {"requests": 1, "windowMs": 600_000}})).await;
    let plan = |requests: u64| json!({"limits": {"10m": {"requests": requests}}});
    let check =
        async |node| api.post(node, "/check", r#"{"type":"api","identifier":"acme"}"#).await;
    check(1).await.assert_allowed(1, 0);
    api.put(2, &format!("{POLICY}/plans/a%2Fb"), &plan(9)).await;
    post(api, "/terms", json!({"plan": "a/b"})).await;
    for node in api.ids() {
        // Raising the plan's limit on one node must take effect immediately on another node.
        api.put(node, &format!("{POLICY}/plans/a%2Fb"), &plan(node)).await;
        let other = node % 3 + 1;
        check(other).await.assert_denied_by_policy(node, "rate_limited");
        api.put(node, &format!("{POLICY}/plans/a%2Fb"), &plan(node + 1)).await;
        check(other).await.assert_allowed(node + 1, 0);
    }

    let until_ms = now_ms(api).await + DAY_MS;
    let terms = json!({"overrides": {"10m": {"requests": 7}}, "block": {"expiresTime": until_ms}});
    post(api, "/terms", terms).await;
    let limiter = "/admin/limiters/RATE_LIMITER/name/api%3Aacme";
    for node in api.ids() {
        assert_eq!(check(node).await.assert_denied_by_policy(0, "blocked"), until_ms);
        assert_eq!(api.get_json(node, ACME).await["block"]["expiresTime"], until_ms);
        let shown = &api.get_json(node, limiter).await["limits"][0];
        assert_eq!([&shown["limit"], &shown["remaining"]], [7, 0]);
    }
    let unblock = r#"{"type":"api","identifier":"acme","remove":["block"]}"#;
    api.post_with_key(1, "/terms", "unblock", unblock).await;
    check(3).await.assert_allowed(7, 2);
    // A delayed duplicate of an earlier request must not undo a later change to the customer's terms.
    post(api, "/terms", json!({"block": {}})).await;
    assert_eq!(api.post_with_key(2, "/terms", "unblock", unblock).await.status, 200);
    check(3).await.assert_denied_permanently();
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn billing_token_can_change_overrides_and_blocks_only_under_a_metered_policy() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let api = cluster.api();
    let shop = with_token(api, "shop", "billing", &["api:"]).await;
    let changes = [
        (json!({"overrides": {"hour": {"requests": 0}}}), 429),
        (json!({"removeOverrides": ["hour"]}), 200),
        (json!({"block": {}}), 429),
        (json!({"remove": ["plan", "block"]}), 200),
    ];
    cluster.command_ok("policy put api hour=5/1h").await;
    for (change, _) in changes.clone() {
        post(&shop, "/terms", change).await.problem(403, "scope_missing");
    }
    api.put(1, POLICY, &policy(100, now_ms(api).await)).await;
    for (change, check_status) in changes {
        assert_eq!(post(&shop, "/terms", change.clone()).await.status, 200, "{change}");
        assert_eq!(check(api, 1).await.status, check_status, "{change}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn billing_token_can_change_the_terms_of_its_customers_but_not_the_policy() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let (api, now_ms) = (cluster.api(), now_ms(cluster.api()).await);
    api.put(1, POLICY, &policy(100, now_ms)).await;
    let (path, plan) =
        (format!("{POLICY}/plans/pro"), json!({"limits": {"tokens": {"requests": 900}}}));
    api.put(1, &path, &plan).await;
    let shop = with_token(api, "shop", "billing", &["api:"]).await;
    let support = with_token(api, "support", "admin", &[]).await;
    let other = with_token(api, "other", "billing", &["api:other"]).await;
    let app = with_token(api, "app", "check", &[]).await;
    let reader = with_token(api, "reader", "read", &[]).await;

    let sign_up = json!({"plan": "pro", "billingPeriod": {"anchorTime": now_ms}});
    let limit = json!({"overrides": {"hour": {"requests": 9}}});
    // Send the sign-up twice. The second request changes nothing, so it must not be logged.
    for (token, change) in [(&shop, &sign_up), (&shop, &sign_up), (&support, &limit)] {
        assert_eq!(post(token, "/terms", change.clone()).await.status, 200, "{change}");
    }
    for (token, change, code) in [
        (&app, json!({"remove": ["plan"]}), "scope_missing"),
        (&reader, json!({"remove": ["plan"]}), "scope_missing"),
        (&other, json!({"remove": ["plan"]}), "name_not_allowed"),
    ] {
        post(token, "/terms", change).await.problem(403, code);
    }
    shop.send(Method::PUT, 1, &path, plan.to_string()).await.problem(403, "scope_missing");
    shop.get(1, &format!("{POLICY}/terms")).await.problem(403, "scope_missing");
    other.get(1, ACME).await.problem(403, "name_not_allowed");
    app.get(1, ACME).await.problem(403, "scope_missing");

    let cancelled = post(&shop, "/terms", json!({"pendingPlan": {}})).await.json();
    assert_eq!(reader.get_json(1, ACME).await, cancelled);
    let limits = &check(&app, 1).await.json()["limits"];
    assert_eq!([&limits[0]["limit"], &limits[1]["limit"]], [9, 900]);
    let pending = json!({"plan": null, "time": limits[1]["resetTime"], "atPeriodEnd": true});
    assert_eq!(cancelled["pendingPlan"], pending);
    let summarize = |entry: &Value| {
        let details = &entry["details"];
        json!([
            entry["action"],
            details["author"],
            details["before"]["plan"],
            details["after"]["plan"]
        ])
    };
    assert_eq!(
        // The policy and its plan come first.
        Value::from_iter(usage_log(api).await.iter().skip(2).map(summarize)),
        json!([
            ["terms", "shop", null, "pro"],
            ["terms", "support", "pro", "pro"],
            ["terms", "shop", "pro", "pro"],
        ])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_plans_and_per_customer_settings_are_rejected_without_effect() {
    let cluster = TestCluster::start_single().await;
    let (api, now_ms) = (cluster.api(), now_ms(cluster.api()).await);
    let path = format!("{POLICY}/plans/pro");
    api.send(Method::PUT, 1, &path, r#"{"limits":{}}"#).await.problem(404, "not_found");
    post(api, "/terms", json!({"plan": "pro"})).await.problem(404, "not_found");
    api.put(1, POLICY, &policy(100, now_ms)).await;
    let before = api.get_json(1, POLICY).await;
    for (limits, part) in [
        (json!({"day": {"requests": 1}}), "no limit day"),
        (json!({"hour": {"windowMs": 1000}}), "windowMs"),
        (json!({"hour": {"burst": 2}}), "only allowed with token-bucket"),
        (json!({"hour": {"alertRemaining": [0]}}), "only allowed with metered"),
        (json!({"tokens": {"requests": 0, "alertPercents": [80]}}), "allowance of 0"),
        (json!({"hour": {"requests": 1, "expiresTime": 5}}), "expected a time in the future"),
    ] {
        let terms = post(api, "/terms", json!({"overrides": limits})).await;
        assert!(terms.problem(400, "invalid_field").contains(part), "{}", terms.text());
        let plan = api.send(Method::PUT, 1, &path, json!({"limits": limits}).to_string()).await;
        plan.problem(400, "invalid_field");
    }
    for (change, code) in [
        (json!({"plan": "pro", "block": {}}), "unknown_plan"),
        (json!({"pendingPlan": {"plan": "pro"}}), "unknown_plan"),
        (json!({"pendingPlan": {"time": 5}}), "invalid_field"),
        (json!({"block": {"expiresTime": 5}}), "invalid_field"),
        (json!({"block": {"until": now_ms + DAY_MS}}), "invalid_field"),
        (json!({"block": {}, "remove": ["block"]}), "invalid_field"),
        (json!({"remove": ["overrides"]}), "invalid_field"),
        (json!({"removeOverrides": ["day"]}), "invalid_field"),
        (json!({"billingPeriod": {"anchorTime": now_ms + 1}}), "invalid_field"),
        (json!({"billingPeriod": {"timeZone": "Mars"}}), "invalid_field"),
    ] {
        post(api, "/terms", change).await.problem(400, code);
    }
    assert_eq!(api.get_json(1, POLICY).await, before);

    cluster.command_ok("policy put api 5/1h --yes").await;
    let response = post(api, "/terms", json!({"pendingPlan": {}})).await;
    assert!(response.problem(400, "invalid_field").contains("expected a time"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn update_keeps_an_omitted_billing_start_date_and_needs_confirmation_to_drop_a_plan_limit() {
    let cluster = TestCluster::start_single().await;
    let (api, now_ms) = (cluster.api(), now_ms(cluster.api()).await);
    let metered = "images=9/year,metered tokens=0/year,metered,alert-remaining=0";
    cluster.command_ok(&format!("policy put api {metered}")).await;
    cluster.command_ok("plans put api pro tokens=1000").await;
    let period = json!({"anchorTime": now_ms - DAY_MS});
    post(api, "/terms", json!({"plan": "pro", "billingPeriod": period})).await;
    let terms = post(api, "/terms", json!({"billingPeriod": {"timeZone": "Asia/Tokyo"}})).await;
    assert_eq!(terms.json()["billingPeriod"]["anchorTime"], now_ms - DAY_MS);

    let (path, plan) = (format!("{POLICY}/plans/pro"), r#"{"limits":{"images":{"requests":20}}}"#);
    let response = api.send(Method::PUT, 1, &path, plan).await;
    assert!(response.problem(409, "confirmation_required").contains("tokens=1000"));

    let reserved =
        post(api, "/reserve", json!({"cost": {"tokens": 900, "images": 1}})).await.json();
    let commit = format!("/reservations/{}/commit", reserved["reservation"].as_str().unwrap());
    api.post(1, &commit, r#"{"cost":500}"#).await.problem(400, "invalid_field");
    assert_eq!(api.post(1, &commit, r#"{"cost":{"tokens":500}}"#).await.status, 200);

    // This edit removes the plan's token allowance, so all further checks are denied. The denied
    // checks consume nothing, but must still raise exactly one `low_balance` alert.
    cluster.command_ok("plans put api pro images=20 --yes").await;
    for _ in 0..2 {
        assert_eq!(check(api, 1).await.status, 429);
    }
    let log = usage_log(api).await;
    assert_eq!(log.iter().filter(|entry| entry["action"] == "low_balance").count(), 1);

    let late = post(api, "/terms", json!({"pendingPlan": {"time": now_ms - 1000}})).await.json();
    assert_eq!([&late["plan"], &late["pendingPlan"]], [&Value::Null; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terms_command_changes_one_customer_setting_without_affecting_the_others() {
    let cluster = TestCluster::start_single().await;
    let run = async |line: &str| cluster.command_ok(line).await;
    let assert_fails = async |line: &str, code: i32, part: &str| {
        let (actual, _, stderr) = cluster.command(line).await;
        assert!(actual == Some(code) && stderr.contains(part), "{line}: {actual:?} {stderr}");
    };
    run("policy put api 5/1h tokens=100/year,metered").await;
    run("plans put api free").await;
    run("plans put api pro 1h=50 tokens=900,soft").await;
    assert_fails("plans put api pro 1h=50 1h=soft", 4, "appears twice").await;
    assert_fails("plans put api pro 1h=50/1m", 2, "without a window").await;
    assert_fails("terms plan api acme --no-plan", 2, "--at").await;
    assert_fails("terms billing-period api acme", 2, "--anchor").await;
    assert_fails("terms remove api acme", 2, "--block").await;

    run("terms plan api acme pro").await;
    run("terms plan api acme free --at 2200-01-01").await;
    run("terms override api acme 1h=70").await;
    run("terms billing-period api acme --anchor 2020-03-04T05:06:07Z --timezone Asia/Tokyo").await;
    let shown = "plan          pro\n\
        pending plan  free at 2200-01-01T00:00:00.000Z\n\
        override      1h=70 until removed\n\
        blocked       until removed\n\
        anchor        2020-03-04T05:06:07Z\n\
        time zone     Asia/Tokyo\n\
        limits        70/1h tokens=900/year,";
    let printed = run("terms block api acme").await;
    assert!(printed.starts_with(shown) && printed.ends_with(",soft\n"), "{printed}");
    assert_eq!(run("terms show api acme").await, printed);

    // Updating the policy must keep its plans and its customers' terms.
    run("policy put api 6/1h tokens=100/year,metered").await;
    assert_eq!(
        run("plans list api").await,
        "PLAN  IDENTIFIERS  CHANGES\nfree  1\npro   1            1h=50 tokens=900,soft\n"
    );
    assert_fails("plans delete api free", 4, "plan_in_use").await;
    run("charge acme --type api").await;
    assert_fails("terms remove api acme --billing-period", 4, "--yes").await;
    run("terms remove api acme --billing-period --pending-plan --block --yes").await;
    assert_eq!(
        run("terms list api").await,
        "IDENTIFIER  TERMS\nacme        plan pro; override 1h=70 until removed\n"
    );
    run("terms plan api globex pro").await;
    let listed: serde_json::Value = run("terms list api --json").await.parse().unwrap();
    assert_eq!(listed["identifiers"][1]["identifier"], "globex");
    run("terms remove api globex --plan").await;
    assert_eq!(run("plans delete api free").await, "the plan \"free\" is removed\n");

    let before_ms = now_ms(cluster.api()).await;
    run("terms override api acme tokens=5 --expires-in 1d").await;
    run("terms plan api acme --no-plan --at period-end").await;
    let terms = run("terms remove api acme --plan --override 1h --json").await;
    let terms: Value = serde_json::from_str(&terms).unwrap();
    assert_eq!(terms["plan"], Value::Null);
    assert_eq!(terms["pendingPlan"]["atPeriodEnd"], true);
    assert_eq!([&terms["limits"][0]["requests"], &terms["limits"][1]["requests"]], [6, 5]);
    let start_ms = terms["overrides"]["tokens"]["expiresTime"].as_u64().unwrap() - DAY_MS;
    assert!((before_ms..now_ms(cluster.api()).await + 1000).contains(&start_ms), "{terms}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reimporting_a_policy_keeps_the_plans_assigned_to_customers() {
    let cluster = TestCluster::start_single().await;
    let file = cluster.dir().join("limits.yaml");
    let import = async |fields: &str| {
        let limit = "rate_limit: {unit: hour, requests_per_unit: 5}";
        let text = format!("domain: web\ndescriptors: [{{key: user, {limit}, {fields}}}]");
        std::fs::write(&file, text).unwrap();
        cluster.command_ok(&format!("policy import {}", file.display())).await
    };
    import("shadow_mode: false").await;
    cluster.command_ok("plans put web/user pro 1h=50").await;
    cluster.command_ok("terms plan web/user acme pro").await;
    let printed = import("shadow_mode: true").await;
    assert_eq!(printed, "~ web/user  5/1h -> 5/1h,soft  (terms kept: 1)\n");
    let printed = cluster.command_ok("terms show web/user acme").await;
    assert_eq!(printed, "plan    pro\nlimits  50/1h,soft\n");

    cluster.command_ok("policy put api calls=5/year,metered").await;
    cluster.command_ok("check acme --type api").await;
    std::fs::write(&file, "domain: web\ndescriptors: []").unwrap();
    let import = format!("policy import {}", file.display());
    for (command, type_, terms, periods) in
        [(&*import, "web/user", 1, 0), ("policy delete api", "api", 0, 1)]
    {
        let (code, _, stderr) = cluster.command(command).await;
        let counts = format!("customers with terms: {terms}, open billing periods: {periods}");
        assert!(
            code == Some(4) && stderr.contains(&counts) && !stderr.contains("acme"),
            "{stderr}"
        );
        cluster.command_ok(&format!("policy get {type_}")).await;
        cluster.command_ok(&format!("{command} --yes")).await;
        assert_eq!(cluster.command(&format!("policy get {type_}")).await.0, Some(4));
        let removed = json!({"identifiers": terms, "openPeriods": periods, "balances": 0});
        let entry = wait_until("the counts are recorded", async || {
            let found = cluster.api().admin_log(1, &json!({})).await;
            let entry = found.iter().find(|entry| entry["details"]["what"]["removed"] == removed);
            entry.map(Value::to_string).ok_or(format!("{found:?}"))
        })
        .await;
        assert!(!entry.contains("acme"), "{entry}");
    }
}
