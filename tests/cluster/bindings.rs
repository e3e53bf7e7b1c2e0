//! Tests nodes that read their Durable Object bindings from a `wrangler.toml`.

use std::fs;
use std::path::Path;

use crate::support::{Setup, TestCluster, run, wait_until};
use serde_json::json;

const LIMITS: &str = r#"{ name = "LIMITS", class_name = "RateLimiter" }"#;
const LOG: &str = r#"{ name = "LOG", class_name = "AuditLogger" }"#;
const MIGRATION_V1: &str = r#"
[[migrations]]
tag = "v1"
new_classes = ["RateLimiter", "AuditLogger"]
"#;
const MIGRATION_V2: &str = r#"
[[migrations]]
tag = "v2"
deleted_classes = ["AuditLogger"]
"#;

fn write(path: &Path, bindings: &[&str], migrations: &[&str]) {
    let (bindings, migrations) = (bindings.join(", "), migrations.join(""));
    let text = format!("name = \"gate\"\ndurable_objects.bindings = [{bindings}]\n{migrations}");
    fs::write(path, text).expect("a file");
}

/// Editing a configuration file must never delete an audit log.
#[tokio::test]
async fn wrangler_migration_that_deletes_a_class_keeps_its_objects() {
    let dir = tempfile::tempdir().expect("a directory");
    let wrangler = dir.path().join("wrangler.toml");
    write(&wrangler, &[LIMITS, LOG], &[MIGRATION_V1]);
    let setting = format!("wrangler = {:?}", wrangler.display().to_string());
    let mut cluster = TestCluster::start_as(Setup::single(&setting)).await;
    let entry = r#"{"type":"t","action":"a"}"#;
    let id = cluster.api().log_at(1, "/do/LOG/name/2024-01-15/log", entry).await;
    cluster.terminate(1).await;

    write(&wrangler, &[LIMITS, LOG], &[MIGRATION_V1, MIGRATION_V2]);
    let config = cluster.config(1).display().to_string();
    let (code, _, stderr) = run(&["serve", "--config", &config]).output().await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("v2") && stderr.contains("AuditLogger"), "{stderr}");

    write(&wrangler, &[LIMITS], &[MIGRATION_V1, MIGRATION_V2]);
    cluster.start_node(1).await;
    cluster.api().check(1, "u", 1, 60_000).await.assert_allowed(1, 0);
    cluster.api().get(1, "/export").await.problem(404, "not_found");
    cluster.terminate(1).await;

    write(&wrangler, &[LIMITS, LOG], &[MIGRATION_V1]);
    cluster.start_node(1).await;
    let export = cluster.api().get(1, "/do/LOG/name/2024-01-15/export").await.json();
    assert_eq!(export["entries"][0]["id"], json!(id));
}

/// If such a node served requests, it would count them separately from the other nodes, and clients
/// could exceed their limits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_whose_bindings_differ_from_the_cluster_rejects_requests() {
    let dir = tempfile::tempdir().expect("a directory");
    let wrangler = dir.path().join("wrangler.toml");
    write(&wrangler, &[LIMITS, LOG], &[MIGRATION_V1]);
    let setting = format!("wrangler = {:?}", wrangler.display().to_string());
    let mut cluster = TestCluster::start_as(Setup::with(&setting)).await;
    let api = cluster.api().clone();
    for id in 1..=3 {
        api.check(id, "u", 3, 600_000).await.assert_allowed(3, 3 - id);
    }

    for loses_disk in [false, true] {
        cluster.kill(3);
        cluster.reconfigure(3, &setting, "# no wrangler file");
        if loses_disk {
            cluster.wipe(3);
        }
        cluster.restart(3);
        let check = json!({"identifier": "u", "config": {"requests": 3, "windowMs": 600_000}});
        wait_until("node 3 reports the mismatch, and node 1 warns", async || {
            let response = api.try_post(3, "/check", check.to_string()).await;
            let response = response.map_err(|error| error.to_string())?;
            assert_eq!(response.status, 503, "{}", response.text());
            let warnings = api.get(1, "/admin/cluster").await.text();
            let is_reported = response.text().contains("the cluster to gate-RateLimiter")
                && warnings.contains("binds /check to gate-RateLimiter, and node 3 to");
            if is_reported { Ok(()) } else { Err(response.text() + &warnings) }
        })
        .await;
        for path in ["/readyz", "/export"] {
            api.get(3, path).await.problem(503, "no_leader");
        }
        assert_eq!(api.get(3, "/metrics").await.status, 200);

        cluster.kill(3);
        cluster.reconfigure(3, "# no wrangler file", &setting);
        cluster.start_node(3).await;
        assert_eq!(api.check(3, "u", 3, 600_000).await.status, 429);
    }

    // Change node 3's bindings and remove node 2. Only one of the two remaining nodes has the new
    // bindings. That is not a majority, so the cluster keeps the old bindings.
    cluster.kill(3);
    cluster.reconfigure(3, &setting, "# no wrangler file");
    cluster.restart(3);
    wait_until("node 2 is removed", async || {
        let (code, _, stderr) = cluster.command("members remove 2").await;
        if code == Some(0) { Ok(()) } else { Err(stderr) }
    })
    .await;
    cluster.kill(2);
    wait_until("node 1 serves", async || {
        let status = api.check(1, "u", 3, 600_000).await.status;
        if status == 429 { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    api.check(3, "u", 3, 600_000).await.problem(503, "no_leader");

    // New bindings take effect once a majority of the voters is configured with them.
    cluster.kill(1);
    cluster.reconfigure(1, &setting, "");
    cluster.restart(1);
    cluster.wait_ready_one(3).await;
    api.check(3, "u", 3, 600_000).await.assert_allowed(3, 2);
}
