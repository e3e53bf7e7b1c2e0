//! Tests rolling upgrades. Each Raft command has a version, and the cluster enables a new version
//! only when all nodes support it.
//!
//! Most tests simulate an older build with the `version_max` setting, which makes a node reject
//! commands of later versions.

use std::env;
use std::sync::Arc;

use serde_json::Value;

use tallykeep_machine::{Command, Outcome, Rejection, VERSION_MAX};
use tallykeep_peer::Tcp;
use tallykeep_primitives::error::{Code, Result};
use tallykeep_propose::NodeFile;
use tallykeep_raft::{Node, NodeAddress, RaftSettings};
use tallykeep_runtime::clock::SystemClock;
use tallykeep_storage::{LogStore, Snapshots, StateOptions, StateStore};

use super::exchanges::store_samples;
use crate::support::{Cause, Load, Setup, TestCluster, run, wait_until};

/// The number of concurrent clients that generate load.
const WORKERS: usize = 8;
/// The number of requests that must be acknowledged between two steps of a test.
const REQUESTS_PER_STEP: u64 = 500;
/// This setting makes a node behave like an older build.
const OLD: &str = "version_max = 1";
const NEW: &str = "version_max = 2";

/// Waits until every active node reports that the cluster's command version is `version`.
async fn wait_for_version(cluster: &TestCluster, version: u64) {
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
    // version 1, because node 3 is still old.
    for (id, from, to) in [(1, OLD, NEW), (2, OLD, NEW), (1, NEW, OLD), (1, OLD, NEW)] {
        restart_as(&mut cluster, id, from, to).await;
        load.progress(REQUESTS_PER_STEP).await;
        wait_for_version(&cluster, 1).await;
    }
    // The cluster must stay at version 1 while node 3 is down, although all running nodes are
    // upgraded.
    cluster.kill(3);
    load.progress(REQUESTS_PER_STEP).await;
    wait_for_version(&cluster, 1).await;
    cluster.reconfigure(3, OLD, NEW);
    cluster.restart(3);
    cluster.wait_ready_one(3).await;
    wait_for_version(&cluster, 2).await;
    load.progress(REQUESTS_PER_STEP).await;
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    record.verify(cluster.api(), 1, false).await;
    let report = cluster.report(2).await.expect("a report");
    let nodes = report["nodes"].as_array().expect("nodes");
    assert!(nodes.iter().all(|node| node["versionMax"] == 2), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_too_old_for_the_cluster_version_is_rejected() {
    let mut cluster = TestCluster::start_as(Setup { spares: 1, ..Setup::with(NEW) }).await;
    wait_for_version(&cluster, 2).await;

    // An old build refuses to start on data that has already been upgraded to version 2.
    cluster.terminate(3).await;
    cluster.reconfigure(3, NEW, OLD);
    let config = cluster.config(3).to_string_lossy().into_owned();
    let (code, _, stderr) = run(&["serve", "--config", &config]).output().await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("has version 2") && stderr.contains("up to 1"), "{stderr}");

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
    let report: Value = cluster.report(1).await.expect("a report");
    assert_eq!(report["nodes"][2]["role"], "joining", "{report}");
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

/// Upgrades to a simulated next release, rolls back, and upgrades again, all under load. The next
/// release is this source tree with `tests/e2e/upgrade/next.patch` applied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the second build that tests/e2e/upgrade/run.sh makes"]
async fn rolling_upgrade_and_rollback_preserve_data_under_load() {
    let old = env::var_os("TALLYKEEP_OLD_BIN").unwrap_or(env!("CARGO_BIN_EXE_tallykeep").into());
    let new = env::var_os("TALLYKEEP_NEXT_BIN").expect("TALLYKEEP_NEXT_BIN");
    let mut cluster = TestCluster::prepare(Setup { tokens: true, tls: true, ..Setup::default() });
    for id in cluster.ids() {
        cluster.install(id, &old);
    }
    cluster.start_all().await;
    let version = cluster.report(1).await.unwrap()["nodes"][0]["versionMax"].as_u64().unwrap();
    wait_for_version(&cluster, version).await;
    let version_max = version.to_string();
    let pinned = [("TALLYKEEP__VERSION_MAX", version_max.as_ref())];

    let api = cluster.api().clone();
    let mut exchanges = store_samples(&api, 1, "before").await;
    // Each build must accept the other build's snapshots. Wipe node 1 whenever it switches builds,
    // so that it needs a snapshot from a node that has not switched yet.
    for program in [&new, &old] {
        for id in cluster.ids() {
            cluster.terminate(id).await;
            cluster.install(id, program);
            if id == 1 {
                cluster.wipe(id);
            }
            let log_start = cluster.log(id).len();
            cluster.restart_with(id, &pinned);
            cluster.wait_ready().await;
            assert!(id != 1 || cluster.log(id)[log_start..].contains("installed a snapshot"));
        }
    }

    let load = Load::start(&api, &cluster.ids(), WORKERS);
    for (round, program, environment) in
        [("trial", &new, &pinned[..]), ("rollback", &old, &[]), ("upgrade", &new, &[])]
    {
        for id in cluster.ids() {
            println!("{round}: node {id}");
            load.progress(REQUESTS_PER_STEP).await;
            cluster.terminate(id).await;
            cluster.install(id, program);
            cluster.restart_with(id, environment);
            cluster.wait_ready().await;
            exchanges.extend(store_samples(&api, id, &format!("{round}-{id}")).await);
            for exchange in &exchanges {
                exchange.assert_repeats(&api, id).await;
            }
            if *program == new && (round, id) != ("upgrade", 3) {
                api.post(id, "/admin/next", "").await.problem(503, "not_yet_supported");
            }
        }
    }
    wait_for_version(&cluster, u64::from(VERSION_MAX) + 1).await;
    for id in cluster.ids() {
        // `/admin/next` increments a replicated counter and returns it. The first call here must
        // return 1, which shows that the rejected calls above had no effect.
        assert_eq!(api.post(id, "/admin/next", "").await.json(), id);
    }
    load.progress(REQUESTS_PER_STEP).await;
    let record = load.stop().await;
    for failure in &record.failures {
        // Only connection failures are allowed, because a client handles them by switching to the next node.
        assert!(matches!(failure.cause, Cause::NotConnected | Cause::Closed), "{failure:?}");
    }
    record.verify(&api, 1, true).await;
    cluster.assert_equal_state().await;

    // After the upgrade, the old build must refuse to start. It must not treat the newer data as
    // corrupt and quarantine it.
    cluster.terminate(3).await;
    cluster.assert_start_fails(3, "upgrade this node").await;
    cluster.start_node(3).await;
    assert!(!cluster.log(3).contains("quarantin"));
    cluster.assert_equal_state().await;
}

/// Proposes a Raft command of version 2 to a new single-node cluster that supports versions up to
/// `version_max`. No HTTP route produces such a command yet, so this runs the node in-process and
/// proposes the command directly.
async fn propose_new_command(version_max: u8) -> Result<Outcome> {
    let dir = tempfile::tempdir().unwrap();
    let address = NodeAddress { http: "127.0.0.1:1".to_owned(), peer: "127.0.0.1:2".to_owned() };
    let settings = RaftSettings {
        bootstrap: true,
        cluster: "test".to_owned(),
        id: 1,
        members: [(1, address)].into(),
        dir: dir.path().to_owned(),
        heartbeat_ms: 50,
        election_min_ms: 300,
        election_max_ms: 600,
        snapshot_log_bytes: u64::MAX,
        disk_reserve_bytes: 0,
        version_max,
        safeguards: Default::default(),
    };
    let bytes = 1 << 20;
    let options = StateOptions {
        block_cache_bytes: bytes,
        write_buffer_bytes: bytes,
        limiter_cache_bytes: bytes,
    };
    let state = Arc::new(StateStore::open(&dir.path().join("state"), options).unwrap());
    let log = Arc::new(LogStore::open(&dir.path().join("log"), state.flushed(), 1 << 20).unwrap());
    let (clock, snapshots) = (Arc::new(SystemClock::new()), Snapshots::open(dir.path()).unwrap());
    let node = Node::start(settings, clock, Arc::new(Tcp), log, state, snapshots).await.unwrap();
    let proposals = tallykeep_propose::start_pipeline(&node, NodeFile::default());
    let propose = async {
        wait_until("a command of version 1 is applied", async || {
            proposals.proposer.propose(Command::Tick).await.map_err(|error| error.to_string())
        })
        .await;
        proposals.proposer.propose(Command::Raise { version: 2 }).await
    };
    let result = tokio::select! {
        result = propose => result,
        _ = async { tokio::join!(node.join_cluster(), node.run_background()) } => panic!("the node has stopped"),
    };
    drop(proposals);
    node.shutdown().await.unwrap();
    result
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_command_of_a_newer_version_is_rejected_until_the_cluster_supports_it() {
    assert_eq!(propose_new_command(1).await.unwrap_err().code, Code::NotYetSupported);
    // With version 2 enabled, the command must reach the state machine. `Misplaced` is the state
    // machine's reply to this test command.
    assert_eq!(propose_new_command(2).await.unwrap(), Outcome::Rejected(Rejection::Misplaced));
}
