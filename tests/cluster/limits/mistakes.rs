//! Tests that the errors for a newcomer's mistakes name the mistake and a next step that works.

use serde_json::json;

use super::billing::post;
use crate::support::TestCluster;

const GRANT: &str = "grants create api acme credits 500 --grant-id payment";

/// Runs a command that must fail, and then the command that its error suggests.
async fn follow_advice(cluster: &TestCluster, line: &str) {
    let (code, _, error) = cluster.command(line).await;
    assert_eq!(code, Some(4), "{line}: {error}");
    let advice = error.split('`').nth(1).and_then(|advice| advice.strip_prefix("tallykeep "));
    cluster.command_ok(advice.unwrap_or_else(|| panic!("{error}"))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn advice_for_a_rejected_grant_leads_to_a_prepaid_product() {
    let cluster = TestCluster::start_single().await;
    follow_advice(&cluster, GRANT).await;
    cluster.command_ok(GRANT).await;
    cluster.command_ok("check acme --type api --cost credits=500").await;
    assert_eq!(cluster.command("check acme --type api").await.0, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metered_limit_can_be_corrected_without_confirmation_until_it_is_used() {
    let cluster = TestCluster::start_single().await;
    for limits in ["a=5/day,metered,soft,overage=5", "a=4/month,metered", "b=5/month,metered"] {
        cluster.command_ok(&format!("policy put api minute=60/1m {limits}")).await;
    }
    cluster.command_ok("check acme --type api").await;
    let (code, _, error) = cluster.command("policy put api minute=60/1m c=5/month,metered").await;
    assert!(code == Some(4) && error.contains("--yes"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_name_the_mistake_in_the_terms_of_the_request() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    follow_advice(&cluster, "check acme --type login").await;
    cluster.command_ok("policy put api minute=60/1m tokens=1000/month,metered").await;
    cluster.command_ok("plans put api pro minute=600").await;

    let excess = r#"the cost 100 exceeds the limit "minute", which allows 60 at once"#;
    let unknown =
        r#"no limit is named "token". The named limits of this request are: "minute", "tokens""#;
    let config = json!({"requests": 5, "windowMs": 60_000});
    for (path, body, part) in [
        ("/check", json!({"cost": 100}), excess),
        ("/reserve", json!({"cost": 100}), r#"as in {"tokens":100}"#),
        ("/check", json!({"cost": 1, "config": config}), "without downtime"),
        ("/check", json!({"cost": {"token": 1}}), unknown),
        ("/charge", json!({"cost": {"token": 1}}), unknown),
        ("/refund", json!({"amount": {"token": 1}}), unknown),
        ("/reset", json!({"limit": "token"}), unknown),
        (
            "/grants",
            json!({"id": "a", "limit": "token", "amount": 1}),
            r#"This policy has: "tokens""#,
        ),
        ("/grants", json!({"id": "a", "limit": "minute", "amount": 1}), "minute=0/month,metered"),
        ("/reserve", json!({"onExpiry": 1}), "onExpiry: expected a string"),
        ("/terms", json!({"plan": "Pro"}), r#"Its plans are: "pro""#),
        ("/terms", json!({"overrides": {"minute": 600}}), r#"such as {"requests":600}"#),
        ("/terms", json!({"block": true}), "{} for a permanent block"),
        ("/terms", json!({"overrides": ["minute"]}), "invalid type: array, expected an object"),
        (
            "/terms",
            json!({"remove": ["pending_plan"]}),
            "unknown value `pending_plan`, expected one of",
        ),
        (
            "/terms",
            json!({"block": {"until": 1}}),
            r#""block.until". The known fields are expiresTime"#,
        ),
        (
            "/terms",
            json!({"overrides": {"minute": {"limit": 1}}}),
            "The known fields are requests, burst",
        ),
        (
            "/terms",
            json!({"billingPeriod": {"timezone": "UTC", "anchorTime": 0}}),
            "anchorTime, timeZone",
        ),
        ("/reserve", json!({"ttl": 5}), "ttlMs"),
    ] {
        let response = post(api, path, body.clone()).await;
        let detail = response.json()["detail"].as_str().unwrap_or_default().to_owned();
        assert!(response.status == 400 && detail.contains(part), "{path} {body}: {detail}");
        assert!(!detail.contains("struct") && !detail.contains("column"), "{detail}");
    }
    let own = json!({"type": "other", "identifier": "acme", "cost": 6, "config": config});
    let error = api.post(1, "/check", own.to_string()).await.text();
    assert!(error.contains(r#"the limit \"1m\", which allows 5"#), "{error}");
    let batch = json!({"checks": [{"type": "api", "identifier": "acme", "cost": 100}]});
    let results = api.post(1, "/check/batch", batch.to_string()).await.json();
    assert!(results["results"][0]["detail"].as_str().unwrap().starts_with(excess), "{results}");

    let error = api.get(1, "/usage?status=paid").await.problem(400, "invalid_parameter");
    assert!(error.contains("unknown value `paid`"), "{error}");

    let (code, _, error) = cluster.command("check api acme").await;
    assert!(code == Some(2) && error.contains("--type api"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_commit_lists_the_unknown_limits_on_every_node() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    cluster
        .command_ok("policy put api minute=60/1m input=9/year,metered output=9/year,metered")
        .await;
    let cost = json!({"minute": 2, "input": 2, "output": 3, "typo": 1});
    for node in api.ids() {
        let reserved = post(api, "/reserve", json!({"cost": {"output": 1}})).await.json();
        let id = reserved["reservation"].as_str().unwrap();
        let path = format!("/reservations/{id}/commit");
        let single = api.post(node, &path, json!({"cost": cost}).to_string()).await.json();
        let batch = json!({"settlements": [{"reservation": id, "action": "commit", "cost": cost}]});
        let batch = api.post(node, "/settle/batch", batch.to_string()).await.json();
        for problem in [&single, &batch["results"][0]] {
            assert_eq!(problem["code"], "unknown_limit");
            assert_eq!(problem["unknownLimits"], json!(["typo"]));
        }
    }
}
