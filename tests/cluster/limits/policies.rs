//! Tests policies. A policy is a set of rate limits that is stored on the server for a `type`. It
//! applies to checks of that type that do not specify their own limit in `config`.

use reqwest::Method;
use serde_json::{Value, json};

use crate::support::{Api, Response, Setup, TestCluster, wait_until};

const PATH: &str = "/admin/policies";

/// Returns the body of a check that has no inline limit, and therefore uses the policy of `type_`.
fn policy_check_body(identifier: &str, type_: &str) -> String {
    json!({"identifier": identifier, "type": type_}).to_string()
}

async fn put(api: &Api, id: u64, type_: &str, requests: u64, window_ms: u64) {
    let body = json!({"limits": {"requests": requests, "windowMs": window_ms}}).to_string();
    let response = api.send(Method::PUT, id, &format!("{PATH}/{type_}"), body).await;
    assert_eq!((response.status, response.text().as_str()), (200, r#"{"success":true}"#));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_and_reserve_responses_list_the_applied_policies() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    put(api, 1, "login", 5, 60_000).await;
    let until_ms = 9_000_000_000_000_u64;
    api.put(
        1,
        &format!("{PATH}/trial"),
        &json!({"limits": {"requests": 1, "windowMs": 1000, "soft": true}}),
    )
    .await;
    for plan in ["paid", "unused"] {
        let body = json!({"limits": {"1m": {"requests": 50}}});
        api.put(1, &format!("{PATH}/login/plans/{plan}"), &body).await;
    }
    for (identifier, mut terms) in [
        ("bad", json!({"overrides": {"1m": {"requests": 7}}, "block": {"expiresTime": until_ms}})),
        ("leaving", json!({"plan": "paid", "pendingPlan": {"time": until_ms}})),
        ("staying", json!({"plan": "paid"})),
    ] {
        (terms["type"], terms["identifier"]) = (json!("login"), json!(identifier));
        assert_eq!(api.post(1, "/terms", terms.to_string()).await.status, 200);
    }
    let listed = |response: Response| -> Vec<Value> {
        let requests = |policy: &Value| policy["limits"][0]["requests"].clone();
        let row = |policy: &Value| {
            json!([
                policy["type"],
                policy["identifier"],
                policy["plan"],
                requests(policy),
                policy["expiresTime"]
            ])
        };
        response.json()["policies"].as_array().unwrap().iter().map(row).collect()
    };
    let identifiers = ["plain", "bad", "staying", "staying", "leaving", "bad"];
    let mut checks = identifiers.map(|identifier| policy_check_body(identifier, "login")).to_vec();
    checks.extend([policy_check_body("plain", "trial"), policy_check_body("plain", "unknown")]);
    let response =
        api.post(1, "/check/batch", format!(r#"{{"checks":[{}]}}"#, checks.join(","))).await;
    assert_eq!(response.json()["policies"][2]["limits"][0]["soft"], true);
    let expected = [
        json!(["login", null, null, 5, null]),
        json!(["login", null, "paid", 50, null]),
        json!(["trial", null, null, 1, null]),
        json!(["login", "bad", null, 0, until_ms]),
        json!(["login", "bad", null, 7, null]),
        json!(["login", "leaving", "paid", null, until_ms]),
        json!(["login", "staying", "paid", null, null]),
    ];
    assert_eq!(listed(response), expected);
    let reservations = format!(r#"{{"reservations":[{}]}}"#, checks.join(","));
    let response = api.post(1, "/reserve/batch", reservations).await;
    assert_eq!(response.text().matches(r#""policies""#).count(), 1, "no item has its own list");
    assert_eq!(listed(response), expected);
    let reserved = api.post(1, "/reserve", policy_check_body("bad", "login")).await;
    assert_eq!(listed(reserved), [0, 3, 4].map(|index| expected[index].clone()));
}

/// Clients cache the policies in these responses, to enforce limits locally during an outage. The
/// policies must therefore be up to date even if the follower lags behind.
#[tokio::test]
async fn batch_and_reserve_responses_from_a_follower_include_a_newly_stored_policy() {
    let cluster = TestCluster::start().await;
    let (api, leader, follower) = (cluster.api(), cluster.leader().await, cluster.follower().await);
    for round in 0..40 {
        let type_ = format!("new{round}");
        let check = policy_check_body("u", &type_);
        let (path, body) = match round % 3 {
            0 => ("/check/batch", format!(r#"{{"checks":[{check}]}}"#)),
            1 => ("/reserve/batch", format!(r#"{{"reservations":[{check}]}}"#)),
            _ => ("/reserve", check),
        };
        put(api, leader, &type_, 5, 60_000).await;
        let response = api.post(follower, path, body).await;
        assert_eq!(response.json()["policies"][0]["type"], type_, "{}", response.text());
    }
}

/// Once a policy is acknowledged, every node must apply it to every kind of check request.
#[tokio::test]
async fn policy_takes_effect_on_every_node_immediately() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    let detail =
        api.post(1, "/check", policy_check_body("u", "wix")).await.problem(400, "no_policy");
    assert!(detail.contains("\"wix\""), "{detail}");

    put(api, 1, "wix", 2, 600_000).await;
    let reset_ms = api.post(2, "/check", policy_check_body("u", "wix")).await.assert_allowed(2, 1);
    assert_eq!(
        api.post(3, "/check", policy_check_body("u", "wix")).await.assert_allowed(2, 0),
        reset_ms
    );
    for id in api.ids() {
        assert_eq!(
            api.post(id, "/check", policy_check_body("u", "wix"))
                .await
                .assert_denied_by_policy(2, "rate_limited"),
            reset_ms
        );
    }
    // An inline limit in the request takes precedence over the stored policy.
    let inline_limit = json!({"identifier": "u", "type": "wix",
        "config": {"requests": 9, "windowMs": 600_000}});
    api.post(1, "/check", inline_limit.to_string()).await.assert_allowed(9, 6);

    for (requests, id) in [(5, 2), (3, 3), (6, 1)] {
        put(api, id, "wix", requests, 600_000).await;
        for other in api.ids() {
            let response = api.post(other, "/check", policy_check_body("u", "wix")).await;
            assert_eq!(response.header("x-ratelimit-limit"), requests.to_string());
        }
    }

    let batch = json!({"checks": [
        {"identifier": "b", "type": "wix"},
        {"identifier": "b", "type": "gamma"},
        {"identifier": "b", "type": "wix"},
        {"identifier": "b"},
    ]});
    let results = api.post(2, "/check/batch", batch.to_string()).await.json();
    let outcomes: Vec<_> = results["results"]
        .as_array()
        .expect("results")
        .iter()
        .map(|result| {
            (result["status"].as_u64(), result["remaining"].as_u64(), result["code"].as_str())
        })
        .collect();
    let (bad, none) = (Some(400), None);
    assert_eq!(
        outcomes,
        [
            (Some(200), Some(5), None),
            (bad, none, Some("no_policy")),
            (Some(200), Some(4), None),
            (bad, none, Some("invalid_field")),
        ]
    );
    assert!(results["results"][1]["detail"].as_str().expect("a detail").contains("\"gamma\""));

    // On a `/do/` route, the URL selects the limiter object, so the `type` in the body only selects
    // the policy.
    let path = "/do/RATE_LIMITER/name/anything/check";
    api.post(3, path, policy_check_body("o", "wix")).await.assert_allowed(6, 5);
    api.post(3, path, policy_check_body("o", "gamma")).await.problem(400, "no_policy");

    let removed = api.delete(3, &format!("{PATH}/wix")).await;
    assert_eq!(removed.text(), r#"{"success":true,"existed":true}"#);
    for id in api.ids() {
        api.post(id, "/check", policy_check_body("u", "wix")).await.problem(400, "no_policy");
    }
    cluster.assert_equal_state().await;
}

#[tokio::test]
async fn stored_policy_is_returned_by_the_http_api_and_the_cli_until_it_is_deleted() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let list = api.get(1, PATH).await;
    assert_eq!((list.status, list.text().as_str()), (200, r#"{"policies":[]}"#));
    put(api, 1, "a%2Fb%20%C3%A9", 0, 1).await;
    let policy = api.get(1, &format!("{PATH}/a%2Fb%20%C3%A9?binding=RATE_LIMITER")).await.json();
    let updated = policy["updatedTime"].as_u64().expect("a time");
    let expected = json!({"binding": "RATE_LIMITER", "type": "a/b é", "limits": [{"requests": 0, "windowMs": 1,
        "period": null, "timeZone": null, "algorithm": "fixed-window", "burst": null, "name": null}],
        "plans": [], "identifiers": 0, "revision": 1, "updatedTime": updated});
    assert_eq!(policy, expected);
    assert_eq!(api.get(1, PATH).await.json(), json!({"policies": [expected]}));

    let limits = |more: &str| format!(r#"{{"limits":{{"requests":1,"windowMs":1{more}}}}}"#);
    let (valid, misspelt, unknown) = (limits(""), limits(r#","brust":1"#), limits(r#","other":1"#));
    let bad = [
        (Method::PUT, "/t", misspelt.as_str(), 400, "invalid_field"),
        (Method::PUT, "/t", unknown.as_str(), 400, "invalid_field"),
        (Method::PUT, "/a%07", valid.as_str(), 400, "invalid_parameter"),
        (Method::PUT, "/%zz", valid.as_str(), 400, "invalid_parameter"),
        (Method::PUT, "/t?binding=NO", valid.as_str(), 404, "not_found"),
        (Method::PUT, "/t?binding=AUDIT_LOGGER", valid.as_str(), 404, "not_found"),
        (Method::GET, "/t", "", 404, "not_found"),
        (Method::GET, "/t?b=1", "", 400, "invalid_parameter"),
        (Method::GET, "?binding=NO", "", 404, "not_found"),
    ];
    for (method, path, body, status, code) in bad {
        api.send(method, 1, &format!("{PATH}{path}"), body.to_owned()).await.problem(status, code);
    }
    assert_eq!(api.get(1, PATH).await.json(), json!({"policies": [expected]}));

    let (code, stdout, stderr) = cluster.command("policy put wix 100/60s day=1000/24h").await;
    let table = "BINDING       TYPE  REVISION  LIMITS\nRATE_LIMITER  wix   2         100/1m day=1000/1day\n";
    assert_eq!((code, stdout.as_str()), (Some(0), table), "{stderr}");
    // `tallykeep check` can use the policy, too.
    let stdout = cluster.command_ok("check of-the-policy --type wix").await;
    assert!(stdout.contains("remaining      99\n"), "{stdout}");
    let (_, stdout, _) = cluster.command("policy get wix --json").await;
    let policy: Value = serde_json::from_str(&stdout).expect("JSON");
    assert_eq!(
        (&policy["limits"][0]["requests"], &policy["limits"][1]["name"]),
        (&json!(100), &json!("day"))
    );
    let (_, stdout, _) = cluster.command("policy list --json --binding RATE_LIMITER").await;
    let listed: Value = serde_json::from_str(&stdout).expect("JSON");
    assert_eq!(listed, api.get(1, PATH).await.json());
    let (code, stdout, _) = cluster.command("policy delete a/b --json").await;
    assert_eq!((code, stdout.trim()), (Some(0), r#"{"success":true,"existed":false}"#));
    let (_, stdout, _) = cluster.command("policy delete wix").await;
    assert_eq!(stdout, "the policy of \"wix\" is removed\n");
    let (code, _, stderr) = cluster.command("policy get wix").await;
    assert_eq!(code, Some(4));
    assert!(stderr.contains("no policy is stored"), "{stderr}");
}

#[tokio::test]
async fn policy_update_with_a_stale_revision_is_rejected() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let path = format!("{PATH}/wix");
    let change = async |revision: u64, requests: u64| {
        let request =
            api.request(Method::PUT, 1, &path).header("if-match", format!("\"{revision}\""));
        let body = json!({"limits": {"requests": requests, "windowMs": 600_000}}).to_string();
        Response::fetch(request.body(body)).await.expect("a response")
    };
    change(1, 1).await.problem(412, "revision_changed");
    assert_eq!(change(0, 1).await.status, 200);
    assert_eq!(api.get(1, &path).await.header("etag"), "\"1\"");
    assert_eq!(change(1, 2).await.status, 200);
    change(1, 3).await.problem(412, "revision_changed");
    api.post(1, "/check", policy_check_body("u", "wix")).await.assert_allowed(2, 1);
}

#[tokio::test]
async fn a_new_cluster_begins_with_the_policies_of_its_configuration() {
    let settings = "policies = [{ type = \"wix\", limits = [\"2/60s\"] }, \
                 { type = \"gamma\", limits = [\"1/60s\"] }]";
    let mut cluster = TestCluster::prepare(Setup::with(settings));
    for id in cluster.ids() {
        cluster.restart(id);
    }
    // The checks below need no retries, because a node delays requests until the policies from its
    // configuration file are stored.
    cluster.wait_ready().await;
    for id in cluster.api().ids() {
        cluster
            .api()
            .post(id, "/check", policy_check_body(&format!("u{id}"), "wix"))
            .await
            .assert_allowed(2, 1);
    }
    cluster.assert_equal_state().await;
}

async fn remaining(api: &Api, identifier: &str, cost: u64) -> Value {
    let check = json!({"identifier": identifier, "type": "api", "cost": cost});
    api.post(1, "/check", check.to_string()).await.json()["remaining"].clone()
}

#[tokio::test]
async fn limiter_counts_survive_temporary_overrides_and_rejected_policy_changes() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let command = async |line: &str| {
        let (code, stdout, stderr) = cluster.command(line).await;
        (code.expect("an exit code"), stdout + &stderr)
    };
    let run_ok = async |line| {
        let (code, printed) = command(line).await;
        assert_eq!(code, 0, "{line}: {printed}");
        printed
    };
    run_ok("policy put api plan=1000/300days").await;
    run_ok("terms override api paid plan=50000").await;
    assert_eq!(
        (remaining(api, "paid", 4000).await, remaining(api, "slowed", 900).await),
        (json!(46_000), json!(100))
    );

    run_ok("terms block api paid --expires-in 1h").await;
    assert_eq!(remaining(api, "paid", 1).await, 0);
    run_ok("terms remove api paid --block").await;
    assert_eq!(remaining(api, "paid", 0).await, 46_000);

    run_ok("terms override api slowed plan=5 --expires-in 1h").await;
    assert_eq!(remaining(api, "slowed", 1).await, 0);
    run_ok("terms remove api slowed --override plan").await;
    assert_eq!(remaining(api, "slowed", 1).await, 99);

    for line in ["policy put api plan=1000/200days", "policy put api 1000/300days 10/1m"] {
        let (code, printed) = command(line).await;
        assert!(code == 4 && printed.contains("would end"), "{line}: {printed}");
        let (code, printed) = command(&format!("{line} --dry-run")).await;
        assert!(code == 4 && printed.contains("would count from zero"), "{line}: {printed}");
        assert_eq!(remaining(api, "slowed", 0).await, 99, "{line}");
    }
    run_ok("policy put api 1000/300days 2000/1m --yes").await;
    assert_eq!(remaining(api, "slowed", 0).await, 1000);
    api.delete(1, &format!("{PATH}/api?dryRun=true")).await.problem(400, "invalid_parameter");

    let empty_import = r#"{"domains":["web"],"policies":[]}"#;
    api.post(1, &format!("{PATH}?dryRun=true"), empty_import)
        .await
        .problem(400, "invalid_parameter");

    let (code, printed) = command("reset paid").await;
    assert!(code == 1 && printed.contains("nothing was reset"), "{printed}");
    run_ok("reset paid --type api").await;
    let misspelt = json!({"identifier": "u", "config": {"requests": 1, "period": "day", "timezone": "Asia/Tokyo"}});
    api.post(1, "/check", misspelt.to_string()).await.problem(400, "invalid_field");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_of_customers_with_individual_settings_is_paginated() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    put(api, 1, "api", 5, 60_000).await;
    let path = format!("{PATH}/api/terms");
    for identifier in ["c", "a", "b"] {
        let terms = json!({"type": "api", "identifier": identifier, "block": {}});
        assert_eq!(api.post(1, "/terms", terms.to_string()).await.status, 200);
    }
    let identifiers = |page: &Value| -> Vec<Value> {
        page["identifiers"]
            .as_array()
            .unwrap()
            .iter()
            .map(|terms| terms["identifier"].clone())
            .collect()
    };
    let first = api.get(1, &format!("{path}?limit=2")).await.json();
    assert_eq!(identifiers(&first), ["a", "b"]);
    let cursor = first["cursor"].as_str().unwrap();
    let last = api.get(1, &format!("{path}?limit=1&cursor={cursor}")).await.json();
    assert_eq!((identifiers(&last), last.get("cursor")), (vec![json!("c")], None));
    api.get(1, &format!("{path}?limit=10001")).await.problem(400, "invalid_parameter");
}

/// Even for concurrent changes, the `before` value of each audit entry must be the policy that the
/// preceding change stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_audit_log_records_the_previous_value_of_each_policy_change() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    let recorded = async |type_: &str, count: usize| {
        wait_until("the changes are recorded", async || {
            let found = api.admin_log(1, &json!({"limit": 10_000})).await;
            let all = found.iter().map(|entry| entry["details"]["what"].clone());
            let all: Vec<_> = all.filter(|change| change["changed"]["type"] == type_).collect();
            if all.len() == count { Ok(all) } else { Err(format!("{all:?}")) }
        })
        .await
    };

    let puts = (1..=9).map(|requests| put(api, 1 + requests % 3, "api", requests, 60_000));
    futures_util::future::join_all(puts).await;
    api.delete(2, &format!("{PATH}/api")).await;
    let changes = recorded("api", 10).await;
    let requests = |policy: &Value| policy["limits"][0]["requests"].as_u64();
    let mut stored = None;
    for _ in &changes {
        let next: Vec<_> =
            changes.iter().filter(|change| requests(&change["before"]) == stored).collect();
        assert_eq!(next.len(), 1, "{changes:?}");
        stored = requests(next[0]);
    }
    assert_eq!(stored, None);

    put(api, 1, "web", 1, 60_000).await;
    let path = format!("{PATH}/web/plans/pro");
    api.put(1, &path, &json!({"limits": {}})).await;
    api.delete(1, &path).await;
    let changed = json!({"kind": "plan", "binding": "RATE_LIMITER", "type": "web", "plan": "pro"});
    let changes = recorded("web", 3).await;
    assert!(changes.contains(&json!({"changed": changed, "before": null, "limits": {}})));
    assert!(changes.contains(&json!({"changed": changed, "before": {"limits": {}}})));
}
