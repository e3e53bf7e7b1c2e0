//! Tests that the commands in errors about policies work when they are pasted into a shell.

use std::fs;

use serde_json::{Value, json};

use crate::support::{Setup, TestCluster, run, run_in_shell};

/// Runs the command with which `message` ends or advises, and returns its output.
async fn paste_advice(cluster: &TestCluster, message: &str) -> String {
    let (_, rest) = message.split_once("`tallykeep ").unwrap_or_else(|| panic!("{message}"));
    let (arguments, _) = rest.split_once('`').expect("the command ends");
    let endpoint = [("TALLYKEEP_ENDPOINT", cluster.api().url(1).as_ref())];
    let mut shell = run_in_shell(&format!("tallykeep {arguments}"), &endpoint);
    let output = shell.succeeds().await;
    assert!(!shell.dir().join("marker").exists(), "{message}");
    output
}

/// Sends a request that must fail, follows the advice in its error, and repeats the request, which must then succeed.
async fn assert_advice_helps(cluster: &TestCluster, path: &str, body: &Value) {
    let error = cluster.api().post(1, path, body.to_string()).await.json();
    paste_advice(cluster, error["detail"].as_str().expect("an error")).await;
    let repeated = cluster.api().post(1, path, body.to_string()).await;
    assert_eq!(repeated.status, 200, "{error}: {}", repeated.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn advice_works_for_any_name_and_in_any_binding() {
    let dir = tempfile::tempdir().unwrap();
    let wrangler = dir.path().join("wrangler.toml");
    let bindings = r#"
        name = "shop"
        migrations = [{ tag = "v1", new_classes = ["RateLimiter"] }]
        durable_objects.bindings = [
          { name = "RATE_LIMITER", class_name = "RateLimiter" },
          { name = "OTHER", class_name = "RateLimiter", script_name = "other" },
        ]
    "#;
    fs::write(&wrangler, bindings).unwrap();
    let cluster = TestCluster::start_as(Setup::single(&format!("wrangler = {wrangler:?}"))).await;
    let names = [
        "POST /login",
        "/users/$id",
        "it's",
        "a$(touch marker)",
        "`touch marker`",
        "--yes",
        "*",
        "é\u{202e}",
    ];
    for (query, binding) in [("", "RATE_LIMITER"), ("?binding=OTHER", "OTHER")] {
        for name in names {
            let follow = async |route: &str, body: Value| {
                assert_advice_helps(&cluster, &format!("/{route}{query}"), &body).await;
            };
            follow("check", json!({"type": name, "identifier": "acme"})).await;
            follow("terms", json!({"type": name, "identifier": "acme", "plan": name})).await;
            let grant = |type_: &str| json!({"type": type_, "identifier": "acme", "id": "a", "limit": name, "amount": 1});
            follow("grants", grant(name)).await;
            follow("grants", grant(&format!("{name} 2"))).await;

            let options = ["--endpoint", cluster.api().url(1), "--binding", binding, "--", name];
            let policy = run(&[&["policy", "get"], &options[..]].concat()).succeeds().await;
            assert!(policy.contains("minute=100/1m"), "the other limit must remain: {policy}");
            let delete = [&["plans", "delete"], &options[..], &[name]].concat();
            let (_, _, error) = run(&delete).output().await;
            assert!(paste_advice(&cluster, &error).await.contains("acme"), "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn note_about_blocks_without_a_policy_leads_to_them() {
    let cluster = TestCluster::start_single().await;
    cluster.command_ok("terms block $type mallory").await;
    let (_, _, note) = cluster.command("policy list").await;
    assert!(paste_advice(&cluster, &note).await.contains("mallory"), "{note}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_file_with_too_many_descriptors_is_told_the_limit() {
    let cluster = TestCluster::start_single().await;
    let row = |n| format!("  - {{ key: customer, value: c{n}, rate_limit: *pro }}\n");
    let first = "  - { key: a, rate_limit: &pro { unit: minute, requests_per_unit: 600 } }\n";
    let rows = String::from_iter((1..10_000).map(row));
    let file = cluster.dir().join("limits.yaml");
    fs::write(&file, format!("domain: web\ndescriptors:\n{first}{rows}")).unwrap();
    let (code, _, error) = cluster.command(&format!("policy import {}", file.display())).await;
    assert!(
        code == Some(4) && error.contains("10000 policies, but a cluster can have at most 1000"),
        "{error}"
    );
}
