//! Restarts nodes with a damaged, stale or cloned data directory, or with a new address. No
//! acknowledged write may be lost, even if the only node that still has the write is temporarily
//! down.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use tallykeep_primitives::codec::DATA_FORMAT;

use crate::operations::backup::restore_nodes;
use crate::support::{Setup, TestCluster, run, wait_until};

/// Replaces the directory `to` with a recursive copy of `from`.
pub fn copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("the test directory is writable");
    }
    let copied = Command::new("cp").arg("-r").args([from, to]).status().expect("cp is installed");
    assert!(copied.success(), "{} was not copied", from.display());
}

/// Logs an entry at node `node` and returns its id.
async fn log(cluster: &TestCluster, node: u64, action: &str) -> String {
    cluster.api().log(node, json!({"type": "kept", "action": action}).to_string()).await
}

/// Asserts that node `node` finds exactly the entries with these ids.
async fn assert_entries(cluster: &TestCluster, node: u64, ids: &[String]) {
    let found = cluster.api().query(node, &json!({"type": "kept", "order": "asc"})).await;
    let entries = found["entries"].as_array().expect("entries");
    let found: Vec<&str> = entries.iter().filter_map(|entry| entry["id"].as_str()).collect();
    assert_eq!(found, ids);
}

/// Restarts node 2, waits until it logs `message`, and then restarts node 1. Asserts that all nodes
/// end up with the entries `ids`.
///
/// Only node 1 still has the newest entry. Node 2 must therefore not vote before node 1 is back, or
/// nodes 2 and 3 would elect a leader without that entry.
async fn assert_rejoins_without_loss(cluster: &mut TestCluster, message: &str, ids: &[String]) {
    let log_start = cluster.log(2).len();
    cluster.restart(2);
    wait_until(&format!("node 2 logs {message:?}"), async || {
        let log = cluster.log(2);
        if log[log_start..].contains(message) { Ok(()) } else { Err(log) }
    })
    .await;
    cluster.start_node(1).await;
    for node in cluster.ids() {
        assert_entries(cluster, node, ids).await;
    }
}

/// Kills node 3, logs an entry, and then kills nodes 1 and 2. Returns the entry's id.
async fn log_without_node_3(cluster: &mut TestCluster) -> String {
    cluster.kill(3);
    let id = log(cluster, 1, "while node 3 is away").await;
    cluster.kill(1);
    cluster.kill(2);
    id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_refuses_to_start_unless_its_data_directory_is_complete_and_its_own() {
    let mut cluster = TestCluster::start().await;
    let mut ids = vec![log(&cluster, 1, "first").await];
    for (damage, message) in [
        ("log lost", "log/ is missing"),
        ("state lost", "state/ is missing"),
        ("state of node 3", "come from two data directories"),
        ("directory of node 3", "it belongs to node 3"),
    ] {
        ids.push(log_without_node_3(&mut cluster).await);
        let (own, other) = (cluster.data(2), cluster.data(3));
        match damage.split_once(' ').expect("two words") {
            (part, "lost") => fs::remove_dir_all(own.join(part)).expect("the part"),
            ("directory", _) => copy(&other, &own),
            (part, _) => copy(&other.join(part), &own.join(part)),
        }
        cluster.restart(3);
        cluster.assert_start_fails(2, message).await;
        // Wipe the directory, as the error message advises.
        cluster.wipe(2);
        assert_rejoins_without_loss(
            &mut cluster,
            "this node has no data, but its cluster does",
            &ids,
        )
        .await;
    }
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_refuses_to_start_on_data_in_a_newer_format_and_does_not_quarantine_it() {
    let mut cluster = TestCluster::start().await;
    let ids = [log(&cluster, 1, "first").await];
    cluster.terminate(2).await;
    let (format, current) = (cluster.data(2).join("FORMAT"), cluster.data(2).join("log/CURRENT"));
    let original = fs::read(&current).unwrap();
    fs::write(&format, format!("{}\n", DATA_FORMAT + 1)).unwrap();
    fs::write(&current, "a later format").unwrap();
    cluster
        .assert_start_fails(2, &format!("this build supports format {DATA_FORMAT}: upgrade"))
        .await;

    fs::write(format, format!("{DATA_FORMAT}\n")).unwrap();
    fs::write(current, original).unwrap();
    cluster.start_node(2).await;
    assert!(!cluster.data(2).join("quarantine").exists());
    assert_entries(&cluster, 2, &ids).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_detect_a_stale_copy_of_a_data_directory() {
    let mut cluster = TestCluster::start().await;
    let mut ids = vec![log(&cluster, 1, "first").await];
    // Roll node 2 back to an old copy of its files. The first round copies the whole data
    // directory, and the second only the Raft log. The third copies the whole directory without
    // shutting the node down.
    for (part, running) in [("", false), ("log", false), ("", true)] {
        let (own, old) = (cluster.data(2).join(part), cluster.dir().join("old"));
        if running {
            // Pause the node, so that the copy is consistent like a disk snapshot.
            cluster.pause(2);
            copy(&own, &old);
            cluster.resume(2);
            ids.push(log(&cluster, 1, "after the copy").await);
        } else {
            cluster.terminate(2).await;
            copy(&own, &old);
            cluster.start_node(2).await;
        }
        // This read ensures that node 2 has applied all entries, including any that were logged after the copy.
        assert_entries(&cluster, 2, &ids).await;
        let actual = cluster.report(2).await.expect("a report")["nodes"][1].clone();
        wait_until("node 3 has recorded the progress of node 2", async || {
            let report = cluster.report(3).await?;
            let known = &report["nodes"][1];
            let is_known = known["starts"].as_u64() >= actual["starts"].as_u64()
                && known["committed"].as_u64() >= actual["applied"].as_u64();
            if is_known { Ok(()) } else { Err(report.to_string()) }
        })
        .await;
        ids.push(log_without_node_3(&mut cluster).await);
        copy(&old, &own);
        cluster.restart(3);
        assert_rejoins_without_loss(
            &mut cluster,
            "this node's data is older than a peer remembers",
            &ids,
        )
        .await;
    }
    cluster.assert_equal_state().await;
}

/// Gives node `id` the addresses that are reserved for node `address_id`. Only the configuration
/// file of node `config_id` is changed.
fn relocate(cluster: &mut TestCluster, config_id: u64, id: u64, address_id: u64) {
    let (from, to) = (cluster.new_node(id), cluster.new_node(address_id));
    for address in [3, 5] {
        cluster.reconfigure(config_id, &from[address], &to[address]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_rejoin_after_their_addresses_change() {
    // The spare nodes never run. They only reserve addresses that the members can move to.
    let mut cluster = TestCluster::start_as(Setup { spares: 4, ..Setup::default() }).await;
    let mut ids = vec![log(&cluster, 1, "first").await];

    // Move node 3 to the addresses of spare 7, without updating the other nodes' configuration
    // files.
    cluster.kill(3);
    relocate(&mut cluster, 3, 3, 7);
    cluster.restart(3);
    cluster.wait_ready_at(3, 7).await;
    ids.push(log(&cluster, 7, "at the new address").await);
    let moved = cluster.new_node(7);
    wait_until("the log has the new address", async || {
        let report = cluster.report(1).await?;
        let is_updated =
            report["nodes"][2]["peer"] == moved[5] && report["nodes"][2]["http"] == moved[3];
        if is_updated { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
    cluster.kill(1);
    assert_entries(&cluster, 7, &ids).await;
    cluster.restart(1);
    cluster.wait_ready_one(1).await;

    // Change the addresses of all nodes at once, as in a move to another network. Every
    // configuration file lists all the new addresses.
    cluster.kill_all();
    relocate(&mut cluster, 3, 7, 3);
    for config_id in cluster.ids() {
        for id in cluster.ids() {
            relocate(&mut cluster, config_id, id, id + 3);
        }
    }
    for id in cluster.ids() {
        cluster.restart(id);
    }
    for id in cluster.ids() {
        cluster.wait_ready_at(id, id + 3).await;
    }
    assert_entries(&cluster, 5, &ids).await;
    ids.push(log(&cluster, 6, "after all have moved").await);
    assert_entries(&cluster, 4, &ids).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_last_started_clone_of_a_node_stays_in_the_cluster() {
    // The clone of node 3 uses the configuration file and the addresses of the spare.
    let mut cluster = TestCluster::start_as(Setup { spares: 1, ..Setup::default() }).await;
    let mut ids = vec![log(&cluster, 1, "first").await];
    let [_, _, _, http, _, peer] = cluster.new_node(4);
    let own = format!("[[nodes]]\nid = 4\nhttp = \"{http}\"\npeer = \"{peer}\"\n");
    cluster.reconfigure(4, &own, "");
    relocate(&mut cluster, 4, 3, 4);
    cluster.reconfigure(4, "id = 4\ndata", "id = 3\ndata");
    let config = cluster.config(4).to_str().expect("a path").to_owned();
    let serve = ["serve", "--config", &config];

    cluster.terminate(3).await;
    copy(&cluster.data(3), &cluster.data(4));
    let mut clone = run(&serve);
    cluster.wait_ready_at(3, 4).await;
    cluster.restart(3);
    clone.fails(4, "knows of a later start of node 3").await;
    cluster.wait_ready_one(3).await;

    // Store an entry on nodes 2 and 3 only, and then run only node 1 and the clone. Both lack the
    // entry, so they must not elect a leader.
    cluster.kill(1);
    ids.push(log(&cluster, 2, "while node 1 is away").await);
    cluster.kill(2);
    cluster.kill(3);
    cluster.restart(1);
    let clone = run(&serve);
    wait_until("the clone waits for a leader", async || {
        let stderr = clone.stderr();
        if stderr.contains("no leader has admitted this node yet") { Ok(()) } else { Err(stderr) }
    })
    .await;
    cluster.start_node(2).await;
    cluster.wait_ready_at(3, 4).await;
    for address_id in [1, 2, 4] {
        assert_entries(&cluster, address_id, &ids).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_cluster_excludes_a_node_with_pre_restore_data() {
    let mut cluster = TestCluster::start().await;
    log(&cluster, 1, "of the old cluster").await;
    let backup = cluster.dir().join("backup.tar").to_str().expect("a path").to_owned();
    cluster.command_ok(&format!("backup {backup}")).await;
    let found = cluster.api().query(1, &json!({"type": "kept"})).await;
    let mut ids = vec![found["entries"][0]["id"].as_str().expect("an id").to_owned()];
    // Log more entries, so that the old cluster is ahead of the backup.
    for _ in 0..20 {
        log(&cluster, 2, "after the backup").await;
    }
    cluster.kill_all();
    let (old, data) = (cluster.dir().join("old"), cluster.data(3));
    copy(&data, &old);
    for id in cluster.ids() {
        cluster.wipe(id);
        restore_nodes(&mut cluster, &[id], Path::new(&backup)).await;
    }
    cluster.start_all().await;

    // Restart node 3 with its data from before the restore, as if an old machine came back online.
    // It must not rejoin, or overwrite the entries of nodes 1 and 2.
    cluster.kill(3);
    ids.push(log(&cluster, 1, "of the new cluster").await);
    copy(&old, &data);
    cluster.restart(3);
    cluster.wait_logged(3, "still has data from before").await;
    cluster.kill(2);
    cluster.restart(2);
    cluster.wait_ready_one(1).await;
    cluster.wait_ready_one(2).await;
    assert_entries(&cluster, 2, &ids).await;
    let response = cluster.api().get(3, "/readyz").await;
    response.problem(503, "no_leader");
    cluster.kill(3);
    cluster.wipe(3);
    cluster.start_node(3).await;
    assert_entries(&cluster, 3, &ids).await;
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_cluster_excludes_a_node_with_pre_recovery_data() {
    let mut cluster = TestCluster::start().await;
    cluster.expect("has taken over with");
    let mut ids = vec![log(&cluster, 1, "of the old cluster").await];
    cluster.assert_equal_state().await;
    cluster.kill_all();
    let (old, data) = (cluster.dir().join("old"), cluster.data(3));
    copy(&data, &old);
    let config = cluster.config(1).to_str().expect("a path").to_owned();
    run(&["recover", "--config", &config, "--unsafe-forget-others"]).succeeds().await;
    cluster.start_node(1).await;
    for id in [2, 3] {
        cluster.wipe(id);
        cluster.restart(id);
        cluster.add_member(id, 1).await;
    }
    cluster.wait_ready().await;
    ids.push(log(&cluster, 1, "of the new cluster").await);

    // Nodes 2 and 3 are a majority of both clusters, so they must not elect a leader while node 1 is down.
    cluster.kill(3);
    cluster.kill(1);
    copy(&old, &data);
    cluster.restart(3);
    wait_until("nodes 2 and 3 have rejected each other", async || {
        // The message depends on which node connects first.
        let (log, messages) =
            (cluster.log(3), ["still has data from before", "has taken over with"]);
        if messages.iter().any(|message| log.contains(message)) { Ok(()) } else { Err(log) }
    })
    .await;
    cluster.restart(1);
    cluster.wait_ready_one(1).await;
    cluster.wait_ready_one(2).await;
    assert_entries(&cluster, 2, &ids).await;
    cluster.api().wait_status(3, "/readyz", 503).await;
    cluster.kill(3);
    cluster.wipe(3);
    cluster.start_node(3).await;
    assert_entries(&cluster, 3, &ids).await;
    cluster.assert_equal_state().await;
}
