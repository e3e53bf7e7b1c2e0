//! Tests which changes of policies and plans need a confirmation, and that a dry run reports the same reasons.

use serde_json::{Value, json};

use super::billing::post;
use crate::support::TestCluster;

const POLICIES: &str = "/admin/policies";

/// Asserts that the command `line` and its dry run are rejected for the same reasons, which contain all `parts`.
async fn assert_needs_confirmation(cluster: &TestCluster, line: &str, parts: &[&str]) {
    let before = cluster.api().get_json(1, POLICIES).await;
    let (code, _, rejection) = cluster.command(line).await;
    assert_eq!(code, Some(4), "{line}: {rejection}");

    let (code, stdout, stderr) = cluster.command(&format!("{line} --dry-run --json")).await;
    assert_eq!(code, Some(4), "{line}: {stderr}");
    let response: Value = serde_json::from_str(&stdout).unwrap();
    let reasons: Vec<String> =
        serde_json::from_value(response["confirmationReasons"].clone()).unwrap();
    let message = format!(": {} Nothing was changed.", reasons.join(" "));
    assert!(rejection.contains(&message), "{line}: {reasons:?} differ from {rejection}");

    let printed = cluster.command_ok(&format!("{line} --dry-run --yes")).await;
    for part in parts {
        assert!(printed.contains(part), "{line}: {part:?} is missing in {printed}");
    }
    assert_eq!(cluster.api().get_json(1, POLICIES).await, before, "{line}");
}

/// Runs the command `line` after its dry run, which must succeed and change nothing.
async fn apply_after_dry_run(cluster: &TestCluster, line: &str) {
    let before = cluster.api().get_json(1, POLICIES).await;
    cluster.command_ok(&format!("{line} --dry-run")).await;
    assert_eq!(cluster.api().get_json(1, POLICIES).await, before, "{line}");
    cluster.command_ok(line).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lowering_a_plan_needs_a_confirmation_while_a_customer_has_it() {
    let cluster = TestCluster::start_single().await;
    cluster.command_ok("policy put api 5/1h tokens=10/year,metered images=5/year,metered").await;
    cluster.command_ok("plans put api pro 1h=9 tokens=900,soft").await;
    apply_after_dry_run(&cluster, "plans put api pro 1h=9 tokens=100,soft").await;
    cluster.command_ok("terms plan api acme pro").await;

    for (changes, parts) in [
        ("1h=9 tokens=99,soft", &["to tokens=99/", "customers: 1", "a new plan"][..]),
        ("1h=9 tokens=soft", &["to tokens=10/"]),
        ("1h=9 tokens=overage=5", &["its allowance and its choice", "to tokens=10/"]),
        ("images=4", &["lose 1h=9", "lose tokens=100", "to tokens=10/", "to images=4/"]),
    ] {
        assert_needs_confirmation(&cluster, &format!("plans put api pro {changes}"), parts).await;
    }
    cluster.api().delete(1, "/admin/policies/api/plans/pro").await.problem(409, "plan_in_use");

    for changes in [
        "tokens=200,soft",
        "tokens=200",
        "tokens=50 --yes",
        "tokens=50",
        "tokens=50,soft,overage=5",
    ] {
        apply_after_dry_run(&cluster, &format!("plans put api pro 1h=1 {changes}")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lowering_or_removing_an_allowance_of_a_policy_in_use_needs_a_confirmation() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let images = "images=5/year,metered,soft,overage=5";
    let put = |limits: &str| format!("policy put api {images} {limits}");
    cluster.command_ok(&put("5/1h tokens=900/month,metered")).await;
    apply_after_dry_run(&cluster, &put("5/1h tokens=100/month,metered")).await;
    post(api, "/grants", json!({"id": "payment", "limit": "tokens", "amount": 5})).await;

    for (limits, parts) in [
        ("5/1h tokens=99/month,metered", ["to tokens=99/", "a new plan"]),
        ("5/1h tokens=100/year,metered", ["would end", "different period"]),
        ("5/1h tokens=100/month", ["ends its billing", "a new plan"]),
    ] {
        assert_needs_confirmation(&cluster, &put(limits), &parts).await;
    }
    let parts = ["of 5/1h", "of tokens=100/", "stranded", "lose its cap", "to images=4/"];
    assert_needs_confirmation(&cluster, "policy put api images=4/year,metered", &parts).await;

    for tokens in ["200/month,metered", "50/month,metered --yes", "50/month,metered"] {
        apply_after_dry_run(&cluster, &put(&format!("1/1h tokens={tokens}"))).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_reports_every_allowance_in_use_that_it_would_lower_or_remove() {
    let cluster = TestCluster::start_single().await;
    for type_ in ["web/user", "web/team"] {
        cluster.command_ok(&format!("policy put {type_} calls=5/1h,metered")).await;
        cluster.command_ok(&format!("check acme --type {type_}")).await;
    }
    let limit = json!({"name": "calls", "requests": 4, "windowMs": 3_600_000, "metered": true});
    let body = json!({"domains": ["web"], "policies": [{"type": "web/user", "limits": [limit]}]});
    let response = cluster.api().post(1, POLICIES, body.to_string()).await;
    assert!(response.problem(409, "confirmation_required").contains("lowered to calls=4/"));

    let file = cluster.dir().join("limits.yaml");
    std::fs::write(&file, "domain: web\ndescriptors: [{key: user}]").unwrap();
    let import = format!("policy import {}", file.display());
    let parts = ["web/user: The allowance", "web/team: This would delete"];
    assert_needs_confirmation(&cluster, &import, &parts).await;
    apply_after_dry_run(&cluster, &format!("{import} --yes")).await;
}

/// Asserts that the override `changes` for acme is rejected with a reason that contains `part`, unless it is confirmed.
async fn confirm_override(cluster: &TestCluster, changes: &str, part: &str) {
    let line = format!("terms override api acme {changes}");
    let (code, _, stderr) = cluster.command(&line).await;
    assert!(code == Some(4) && stderr.contains(part), "{line}: {stderr}");
    cluster.command_ok(&format!("{line} --yes")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacing_a_plan_or_an_override_needs_a_confirmation_if_a_hard_limit_becomes_soft() {
    let cluster = TestCluster::start_single().await;
    cluster.command_ok("policy put api 5/1h credits=1000/month,metered,soft").await;
    cluster.command_ok("plans put api free 1h=5 credits=100,hard").await;
    cluster.command_ok("terms plan api acme free").await;
    for changes in [
        "1h=5 credits=200",
        "1h=5 credits=200,soft",
        "1h=5 credits=200,overage=5",
        "1h=5,soft credits=100,hard",
    ] {
        let line = format!("plans put api free {changes}");
        assert_needs_confirmation(&cluster, &line, &["would become soft"]).await;
    }
    apply_after_dry_run(&cluster, "plans put api free 1h=5 credits=200,hard").await;

    // The plan keeps the limit hard.
    cluster.command_ok("terms override api acme credits=300,hard").await;
    cluster.command_ok("terms override api acme credits=400").await;
    apply_after_dry_run(&cluster, "plans put api free 1h=5 credits=200 --yes").await;
    for (changes, part) in [
        ("credits=600", "would become soft. State"),
        ("credits=600,soft", "would become soft. Nothing"),
        ("credits=600,hard --expires-in 1h", "when the new override expires"),
    ] {
        cluster.command_ok("terms override api acme credits=500,hard").await;
        // A cap is a term of its own, so it replaces no override.
        cluster.command_ok("terms override api acme credits=overage=unlimited").await;
        confirm_override(&cluster, changes, part).await;
    }
    cluster.command_ok("terms override api acme credits=600,soft,overage=50").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enforcing_a_soft_concurrency_limit_needs_a_confirmation() {
    let cluster = TestCluster::start_single().await;
    let part = "fail with reservation_required";
    cluster.command_ok("policy put api hour=5/1h,soft jobs=2,concurrency,soft").await;
    cluster.command_ok("plans put api pro jobs=5").await;
    cluster.command_ok("terms plan api acme pro").await;
    let trial = cluster.command_ok("check acme --type api --json").await;
    assert_eq!(serde_json::from_str::<Value>(&trial).unwrap()["wouldDeny"], true, "{trial}");

    assert_needs_confirmation(&cluster, "plans put api pro jobs=5,hard", &[part]).await;
    confirm_override(&cluster, "jobs=hard", part).await;
    apply_after_dry_run(&cluster, "policy put api hour=5/1h jobs=2,concurrency,soft").await;
    let enforce = "policy put api hour=5/1h jobs=2,concurrency";
    assert_needs_confirmation(&cluster, enforce, &[part]).await;
    apply_after_dry_run(&cluster, &format!("{enforce} --yes")).await;

    cluster.command_ok("terms override api acme jobs=soft --yes").await;
    let end_trial = "terms remove api acme --override jobs";
    let (code, _, stderr) = cluster.command(end_trial).await;
    assert!(code == Some(4) && stderr.contains(part), "{stderr}");
    cluster.command_ok(&format!("{end_trial} --yes")).await;
}
