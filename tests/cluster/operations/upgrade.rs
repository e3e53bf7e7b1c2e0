//! Tests rolling upgrades. Each Raft command has a version, and the cluster enables a new version
//! only when all nodes support it.
//!
//! These tests simulate an older build with the `version_max` setting, which makes a node reject
//! commands of later versions. `tests/e2e/upgrade` uses the real previous release.

use std::path::Path;

use serde_json::{Value, json};

use super::formats::{RELEASES, unpack};
use crate::support::{Load, Setup, TestCluster, run, wait_until};

/// The number of concurrent clients that generate load.
const WORKERS: usize = 8;
/// The number of requests that must be acknowledged between two steps of a test.
const REQUESTS_PER_STEP: u64 = 500;
/// This setting makes a node behave like an older build.
const OLD: &str = "version_max = 5";
const NEW: &str = "version_max = 6";

/// Waits until every active node reports that the cluster's command version is `version`.
pub(super) async fn wait_for_version(cluster: &TestCluster, version: u64) {
    for id in cluster.active() {
        wait_until(&format!("node {id} is at version {version}"), async || {
            let report = cluster.report(id).await?;
            if report["version"] == version { Ok(()) } else { Err(report.to_string()) }
        })
        .await;
    }
}

async fn restart_as(cluster: &mut TestCluster, id: u64, from: &str, to: &str) {
    cluster.terminate(id).await;
    cluster.reconfigure(id, from, to);
    cluster.restart(id);
    cluster.wait_ready_one(id).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_version_rises_only_after_every_node_is_upgraded() {
    let mut cluster = TestCluster::start_as(Setup::with(OLD)).await;
    let load = Load::start(cluster.api(), &cluster.ids(), WORKERS);
    load.progress(REQUESTS_PER_STEP).await;
    // Upgrade nodes 1 and 2, then roll node 1 back and upgrade it again. The cluster must stay at
    // version 5, because node 3 is still old.
    for (id, from, to) in [(1, OLD, NEW), (2, OLD, NEW), (1, NEW, OLD), (1, OLD, NEW)] {
        restart_as(&mut cluster, id, from, to).await;
        load.progress(REQUESTS_PER_STEP).await;
        wait_for_version(&cluster, 5).await;
    }
    // The cluster must stay at version 5 while node 3 is down, although all running nodes are
    // upgraded.
    cluster.kill(3);
    load.progress(REQUESTS_PER_STEP).await;
    wait_for_version(&cluster, 5).await;
    cluster.reconfigure(3, OLD, NEW);
    cluster.restart(3);
    cluster.wait_ready_one(3).await;
    wait_for_version(&cluster, 6).await;
    load.progress(REQUESTS_PER_STEP).await;
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    record.verify(cluster.api(), 1, false).await;
    let report = cluster.report(2).await.expect("a report");
    let nodes = report["nodes"].as_array().expect("nodes");
    assert!(nodes.iter().all(|node| node["versionMax"] == 6), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_too_old_for_the_cluster_version_is_rejected() {
    let mut cluster = TestCluster::start_as(Setup { spares: 1, ..Setup::with(NEW) }).await;
    wait_for_version(&cluster, 6).await;

    // An old build refuses to start on data that has already been upgraded to version 6.
    cluster.terminate(3).await;
    cluster.reconfigure(3, NEW, OLD);
    let config = cluster.config(3).to_string_lossy().into_owned();
    let (code, _, stderr) = run(&["serve", "--config", &config]).output().await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("has version 6") && stderr.contains("up to 5"), "{stderr}");

    // With an empty disk, the old build starts, but the leader does not let it join. The other
    // nodes keep serving.
    cluster.wipe(3);
    cluster.restart(3);
    wait_until("a leader rejects the old node", async || {
        let logs = cluster.log(1) + &cluster.log(2);
        let message = "a node is too old for the cluster's version: upgrade it node=3";
        if logs.contains(message) { Ok(()) } else { Err(logs) }
    })
    .await;
    let api = cluster.api().clone();
    api.check(1, "u", 5, 600_000).await.assert_allowed(5, 4);
    wait_until("node 1 reports the old node as joining", async || {
        let report: Value = cluster.report(1).await?;
        if report["nodes"][2]["role"] == "joining" { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
    cluster.kill(3);

    // An old node cannot be added either.
    cluster.reconfigure(4, NEW, OLD);
    cluster.restart(4);
    let new = cluster.new_node(4);
    let mut arguments = vec!["members", "add", "--endpoint", api.url(1)];
    arguments.extend(new.iter().map(String::as_str));
    let (code, _, stderr) = run(&arguments).output().await;
    assert_eq!(code, Some(4), "{stderr}");
    assert!(stderr.contains("node_too_old"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_enforces_a_cap_from_its_configuration_file() {
    let policies =
        r#"policies = [{ type = "api", limits = ["tokens=10/month,metered,soft,overage=5"] }]"#;
    let cluster = TestCluster::start_as(Setup { tokens: true, ..Setup::with(policies) }).await;
    for (cost, is_allowed) in [(16, false), (15, true)] {
        let check = json!({"type": "api", "identifier": "acme", "cost": cost});
        let decision = cluster.api().post(1, "/check", check.to_string()).await.json();
        assert_eq!(decision["allowed"], is_allowed, "{decision}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_an_early_release_is_not_served_at_its_own_version() {
    let mut cluster = TestCluster::prepare(Setup { tokens: true, ..Setup::single(OLD) });
    unpack(&Path::new(RELEASES).join("0.3.0/data1.tar.gz"), cluster.dir());
    cluster.restart(1);
    cluster.wait_ready_one(1).await;
    assert_eq!(cluster.report(1).await.unwrap()["version"], 5);
}
