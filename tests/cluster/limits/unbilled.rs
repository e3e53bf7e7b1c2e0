//! Tests that no mistake in a request makes work free, and that a bill's prices stay on record.

use serde_json::{Value, json};

use super::billing::post;
use crate::support::{Setup, TestCluster};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metered_type_rejects_own_limits_except_in_the_requests_of_the_guide() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    cluster.command_ok("policy put api credits=0/month,metered").await;
    let config = json!({"requests": 100, "windowMs": 600_000});
    let check = json!({"type": "api", "identifier": "acme", "config": config});
    let with = |name: &str, value: Value| {
        let mut check = check.clone();
        check[name] = value;
        check
    };

    for (path, body, pointer) in [
        ("/check", with("strict", true.into()), "/code"),
        ("/check", with("cost", 1.into()), "/code"),
        ("/do/RATE_LIMITER/name/shared/check", with("cost", 1.into()), "/code"),
        ("/charge", check.clone(), "/code"),
        ("/reserve", check.clone(), "/code"),
        ("/reserve", json!({"checks": [check]}), "/code"),
        ("/check/batch", json!({"checks": [check], "atomic": true}), "/code"),
        ("/check/batch", json!({"checks": [with("strict", true.into())]}), "/results/0/code"),
        ("/charge/batch", json!({"charges": [check]}), "/results/0/code"),
        ("/reserve/batch", json!({"reservations": [check]}), "/results/0/code"),
    ] {
        let response = api.post(1, path, body.to_string()).await.json();
        assert_eq!(response.pointer(pointer).unwrap(), "metered_policy", "{path}: {body}");
    }
    let (code, _, stderr) = cluster.command("check acme --type api --limit 5/1h").await;
    assert!(code == Some(4) && stderr.contains("then add the metered limit"), "{stderr}");

    // The guide's functions send a check without a cost, and probes with a cost of 0.
    for body in [check.clone(), with("cost", 0.into())] {
        assert_eq!(api.post(1, "/check", body.to_string()).await.status, 200);
        let batch = api.post(1, "/check/batch", json!({"checks": [body]}).to_string()).await;
        assert_eq!(batch.json()["results"][0]["status"], 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_limit_leaves_the_hourly_count_of_a_strict_check_alone() {
    let cluster = TestCluster::start_single().await;
    let check = async |type_: Option<&str>, requests: u64, window_ms: u64| {
        let config = json!({"requests": requests, "windowMs": window_ms});
        let body = json!({"type": type_, "identifier": "ann", "config": config, "strict": true});
        cluster.api().post(1, "/check", body.to_string()).await
    };
    for type_ in [Some("api"), None] {
        for remaining in [1, 0] {
            assert_eq!(check(type_, 100, 1).await.status, 200);
            check(type_, 2, 3_600_000).await.assert_allowed(2, remaining);
        }
        assert_eq!(check(type_, 100, 1).await.status, 200);
        check(type_, 2, 3_600_000).await.assert_denied(2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_commit_lists_only_the_names_that_it_cannot_bill() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    cluster.command_ok("policy put api input=900/year,metered output=900/year,metered").await;
    let reserved = post(api, "/reserve", json!({"cost": {"output": 500}})).await.json();
    let path = format!("/reservations/{}/commit", reserved["reservation"].as_str().unwrap());
    let commit = async |cost: Value| api.post(1, &path, json!({"cost": cost}).to_string()).await;

    let rejected = commit(json!({"input": 200, "ouptut": 300})).await;
    assert_eq!(rejected.json()["unknownLimits"], json!(["ouptut"]));
    assert_eq!(commit(json!({"input": 200})).await.status, 200);
    let limits = post(api, "/check", json!({"cost": 0})).await.json()["limits"].take();
    assert_eq!([&limits[0]["remaining"], &limits[1]["remaining"]], [700, 400]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_of_a_metered_policy_are_in_the_usage_log_with_their_author() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    for line in [
        "policy put login 5/1h",
        "policy put api calls=100/day,metered,timezone=Asia/Tokyo",
        "plans put api pro calls=500",
        "policy delete api",
    ] {
        cluster.command_ok(line).await;
    }
    let query = json!({"order": "asc"});
    let page = cluster.api().query_at(1, "/query?binding=tallykeep.usage", &query).await;
    let entries = page["entries"].as_array().unwrap();
    let actions = Vec::from_iter(entries.iter().map(|entry| &entry["action"]));
    assert_eq!(actions, ["policy", "plan", "plan", "policy"]);
    for entry in entries {
        assert!(entry["type"] == "api" && entry.get("userId").is_none(), "{entry}");
        assert!(entry["details"]["author"].as_str().unwrap().starts_with("operator"), "{entry}");
    }
    assert_eq!(entries[1]["details"]["after"]["calls"]["requests"], 500);
    assert_eq!(entries[3]["details"]["before"], entries[0]["details"]["after"]);
}
