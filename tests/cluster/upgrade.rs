//! Builds of different versions in one cluster. With `version_max`, a node accepts the commands of an earlier build and
//! refuses all others, as that build would.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::formats::use_features;
use crate::support::{Failure, Load, PROGRAM, Setup, TestCluster, Why, run, wait_until};

/// Workers of a load.
const WORKERS: usize = 8;
/// Requests that must be acknowledged between two events.
const SOME: u64 = 500;
/// Makes a node an old one.
const OLD: &str = "version_max = 2";
const NEW: &str = "version_max = 3";

/// Waits until every active node reports that the log may hold commands up to `version`.
async fn all_are_at(cluster: &TestCluster, version: u64) {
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
async fn new_commands_are_used_once_every_node_knows_them_and_no_sooner() {
    let mut cluster = TestCluster::start_as(Setup::with(OLD)).await;
    let load = Load::start(cluster.api(), &cluster.ids(), WORKERS);
    load.progress(SOME).await;
    // Upgrades two of three nodes, with a downgrade in between. The third node would not know new commands.
    for (id, from, to) in [(1, OLD, NEW), (2, OLD, NEW), (1, NEW, OLD), (1, OLD, NEW)] {
        restart_as(&mut cluster, id, from, to).await;
        load.progress(SOME).await;
        all_are_at(&cluster, 2).await;
    }
    for limit in [
        json!({"requests": 1, "period": "week"}),
        json!({"requests": 1, "period": "month", "anchorDay": 2}),
    ] {
        let body = json!({"identifier": "new", "config": limit}).to_string();
        cluster.api().post(1, "/check", body).await.problem(503, "not_yet_supported");
    }
    // A new node that leads respects the old one, even while that is down.
    cluster.kill(3);
    load.progress(SOME).await;
    all_are_at(&cluster, 2).await;
    cluster.reconfigure(3, OLD, NEW);
    cluster.restart(3);
    cluster.wait_ready_one(3).await;
    all_are_at(&cluster, 3).await;
    load.progress(SOME).await;
    let record = load.stop().await;
    cluster.equal_state().await;
    record.verify(cluster.api(), 1, false).await;
    let report = cluster.report(2).await.expect("a report");
    let nodes = report["nodes"].as_array().expect("nodes");
    assert!(nodes.iter().all(|node| node["versionMax"] == 3), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_does_not_know_the_commands_in_use_says_so() {
    let mut cluster = TestCluster::start_as(Setup { spares: 1, ..Setup::with(NEW) }).await;
    all_are_at(&cluster, 3).await;

    // An old node with data does not start.
    cluster.terminate(3).await;
    cluster.reconfigure(3, NEW, OLD);
    let config = cluster.config(3).to_string_lossy().into_owned();
    let (code, _, complaint) = run(&["serve", "--config", &config]).output().await;
    assert_eq!(code, Some(1), "{complaint}");
    assert!(complaint.contains("has version 3") && complaint.contains("up to 2"), "{complaint}");

    // An old node without data is refused, and the others continue.
    cluster.wipe(3);
    cluster.restart(3);
    wait_until("a leader refuses the old node", async || {
        let told = cluster.log(1) + &cluster.log(2);
        let words = "a node is too old for the cluster's version: upgrade it node=3";
        if told.contains(words) { Ok(()) } else { Err(told) }
    })
    .await;
    let api = cluster.api().clone();
    api.check(1, "u", 5, 600_000).await.admitted(5, 4);
    let report: Value = cluster.report(1).await.expect("a report");
    assert_eq!(report["nodes"][2]["role"], "joining", "{report}");
    cluster.kill(3);

    // An old node cannot be added either.
    cluster.reconfigure(4, NEW, OLD);
    cluster.restart(4);
    let new = cluster.new_node(4);
    let mut arguments = vec!["members", "add", "--endpoint", api.url(1)];
    arguments.extend(new.iter().map(String::as_str));
    let (code, _, complaint) = run(&arguments).output().await;
    assert_eq!(code, Some(4), "{complaint}");
    assert!(complaint.contains("node_too_old"), "{complaint}");
}

/// `tools/upgrade.sh` sets `TALLYKEEP_OLD_BIN` to an earlier build. Without it, this build plays both parts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_an_earlier_build_and_back_and_forward_again() {
    let old = PathBuf::from(std::env::var_os("TALLYKEEP_OLD_BIN").unwrap_or(PROGRAM.into()));
    let new = Path::new(PROGRAM);
    let setup = Setup { tokens: true, ..Setup::with("snapshot_log_bytes = 65536") };
    let mut cluster = TestCluster::prepare(setup);
    for id in cluster.ids() {
        cluster.install(id, &old);
        cluster.restart(id);
    }
    cluster.wait_ready().await;
    let version_max = async |cluster: &TestCluster| {
        let report = cluster.report(1).await.expect("a report");
        report["nodes"][0]["versionMax"].as_u64().expect("a version")
    };
    let before = version_max(&cluster).await;
    all_are_at(&cluster, before).await;
    let pinned = before.to_string();
    let pinned = [("TALLYKEEP__VERSION_MAX", pinned.as_ref())];

    let api = cluster.api().clone();
    let mut exchanges = use_features(&api, 1, "before").await;
    let load = Load::start(&api, &cluster.ids(), WORKERS);
    for (round, program, environment) in
        [("up", new, &pinned[..]), ("back", &old, &[]), ("switched", new, &[])]
    {
        for id in cluster.ids() {
            println!("{round}: node {id} runs {}", program.display());
            load.progress(SOME).await;
            cluster.terminate(id).await;
            cluster.install(id, program);
            // The other two run the other build, and send this one a snapshot.
            let is_replaced = id == 1 && round != "switched";
            if is_replaced {
                cluster.wipe(id);
            }
            let snapshots =
                |cluster: &TestCluster| cluster.log(id).matches("installed a snapshot").count();
            let installed = snapshots(&cluster);
            cluster.restart_with(id, environment);
            cluster.wait_ready().await;
            assert!(!is_replaced || snapshots(&cluster) > installed, "no snapshot was needed");
            exchanges.extend(use_features(&api, id, &format!("{round}-{id}")).await);
            for exchange in &exchanges {
                exchange.assert_repeats(&api, id).await;
            }
            if round != "switched" || id < 3 {
                all_are_at(&cluster, before).await;
            }
        }
    }
    let after = version_max(&cluster).await;
    all_are_at(&cluster, after).await;
    load.progress(SOME).await;
    let record = load.stop().await;

    // A client of a node that stops asks the next one. So does one of the emptied node, which has no data for a while.
    let is_expected = |failure: &&Failure| match &failure.why {
        Why::NotConnected | Why::Closed => true,
        why => failure.node == 1 && *why == Why::Problem("no_leader".to_owned()),
    };
    let failed: Vec<_> = record.failures.iter().filter(|failure| !is_expected(failure)).collect();
    assert!(failed.is_empty(), "{failed:?}");
    record.verify(&api, 1, true).await;
    cluster.equal_state().await;
    println!("The log had version {before}, and has version {after}.");
}
