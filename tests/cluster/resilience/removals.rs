//! Tests that a node keeps serving while it removes a snapshot. Removing gigabytes takes longer than the election
//! timeout, so a leader that waited for it would be replaced.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::{Load, Shim, TestCluster, wait_until};

/// Long enough for each background task that runs once a second to look at the snapshots.
const OBSERVATION: Duration = Duration::from_millis(2_500);
/// Well above the 512 log entries that a snapshot keeps, so that a follower that misses them needs the snapshot.
const MISSED_REQUESTS: u64 = 1_200;
/// What the shim prints when it blocks a removal.
const HANGS: &str = "a removal hangs";
/// What a node logs after each snapshot.
const BUILT: &str = "built a snapshot";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_serves_checks_while_it_removes_a_replaced_snapshot() {
    let shim = Shim::compile("support/shims/hanging_removal.c");
    let mut cluster = TestCluster::start_single().await;
    cluster.terminate(1).await;
    restart_with_shim(&mut cluster, 1, &shim);
    cluster.wait_ready().await;

    fs::write(switch_path(&cluster, 1), "").unwrap();
    grow_log_until_logged(&cluster, 1, &[HANGS]).await;
    assert_serves_checks_until_removed(&cluster, 1).await;
}

/// A transfer keeps a replaced snapshot on disk, so the end of the transfer removes it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_serves_checks_while_it_removes_a_snapshot_that_it_was_sending() {
    let shim = Shim::compile("support/shims/hanging_removal.c");
    let mut cluster = TestCluster::start().await;
    cluster.kill_all();
    for id in cluster.ids() {
        restart_with_shim(&mut cluster, id, &shim);
    }
    cluster.wait_ready().await;
    let receiver = cluster.follower().await;
    grow_log_until_logged(&cluster, receiver, &[BUILT]).await;
    cluster.terminate(receiver).await;
    let leader = cluster.leader().await;
    let load = Load::start(cluster.api(), &[leader], 1);
    load.progress(MISSED_REQUESTS).await;
    load.stop().await;
    grow_log_until_logged(&cluster, leader, &[BUILT]).await;

    // The transfer cannot end, because the receiver hangs while it removes its own snapshot.
    fs::write(switch_path(&cluster, receiver), "").unwrap();
    restart_with_shim(&mut cluster, receiver, &shim);
    cluster.wait_logged(receiver, HANGS).await;
    // The leader builds no snapshot while a follower that responds is catching up.
    cluster.pause(receiver);
    fs::write(switch_path(&cluster, leader), "").unwrap();
    // On a slow machine, the transfer may time out first. The next snapshot then removes the old one itself.
    grow_log_until_logged(&cluster, leader, &[BUILT, HANGS]).await;
    cluster.kill(receiver);
    cluster.wait_logged(leader, HANGS).await;
    assert_serves_checks_until_removed(&cluster, leader).await;
}

/// Returns the path of the file whose existence makes a node's removals hang.
fn switch_path(cluster: &TestCluster, id: u64) -> PathBuf {
    cluster.dir().join(format!("hangs{id}"))
}

/// Restarts a node with one thread for requests, so that any blocking call stops all of them.
fn restart_with_shim(cluster: &mut TestCluster, id: u64, shim: &Shim) {
    let switch = switch_path(cluster, id);
    let environment = [
        ("LD_PRELOAD", shim.path().as_os_str()),
        ("HANGS_WHILE", switch.as_os_str()),
        ("TOKIO_WORKER_THREADS", "1".as_ref()),
    ];
    cluster.restart_with(id, &environment);
}

/// Writes large audit entries until a node logs one of `texts` once more.
async fn grow_log_until_logged(cluster: &TestCluster, id: u64, texts: &[&str]) {
    let count = || texts.iter().map(|text| cluster.log(id).matches(text).count()).sum::<usize>();
    let before = count();
    let entry = json!({"type": "t", "action": "a", "details": {"x": "x".repeat(50_000)}});
    wait_until(&format!("node {id} logs one of {texts:?}"), async || {
        cluster.api().log(id, entry.to_string()).await;
        if count() > before { Ok(()) } else { Err(cluster.log(id)) }
    })
    .await;
}

/// Sends checks while a removal hangs. Then lets it continue, and waits until only one snapshot remains.
async fn assert_serves_checks_until_removed(cluster: &TestCluster, id: u64) {
    let began = Instant::now();
    for number in (0..).take_while(|_| began.elapsed() < OBSERVATION) {
        cluster.api().check(id, &format!("user-{number}"), 5, 60_000).await.assert_allowed(5, 4);
    }
    fs::remove_file(switch_path(cluster, id)).unwrap();
    wait_until("the old snapshot is removed", async || {
        let entries = fs::read_dir(cluster.data(id).join("snapshots")).unwrap();
        let found: Vec<_> = entries.map(|it| it.unwrap().path()).filter(|it| it.is_dir()).collect();
        if found.len() == 1 { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}
