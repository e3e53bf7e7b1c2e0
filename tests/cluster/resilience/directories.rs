//! Nodes whose data directory has changed while they were stopped, and nodes that return at another address. Everything
//! that was acknowledged stays, also if the only other node that has it fails at the same time.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use tallykeep_primitives::codec::DATA_FORMAT;

use crate::operations::backup::restored;
use crate::support::{Setup, TestCluster, run, wait_until};

pub fn copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("a directory of ours");
    }
    let copied = Command::new("cp").arg("-r").args([from, to]).status().expect("cp is there");
    assert!(copied.success(), "{} was not copied", from.display());
}

/// Logs an entry at node `at` and returns its id.
async fn log(cluster: &TestCluster, at: u64, action: &str) -> String {
    cluster.api().log(at, json!({"type": "kept", "action": action}).to_string()).await
}

/// Asserts that node `at` finds exactly the entries with these ids.
async fn holds(cluster: &TestCluster, at: u64, ids: &[String]) {
    let found = cluster.api().query(at, &json!({"type": "kept", "order": "asc"})).await;
    let entries = found["entries"].as_array().expect("entries");
    let found: Vec<&str> = entries.iter().filter_map(|entry| entry["id"].as_str()).collect();
    assert_eq!(found, ids);
}

/// Node 2 returns, and must log that `what` is wrong with its data. If it voted, it and node 3 could decide alone. Then
/// node 1 returns, and all nodes must have these entries.
async fn comes_back(cluster: &mut TestCluster, what: &str, ids: &[String]) {
    let said = cluster.log(2).len();
    cluster.restart(2);
    wait_until(&format!("node 2 says {what:?}"), async || {
        let log = cluster.log(2);
        if log[said..].contains(what) { Ok(()) } else { Err(log) }
    })
    .await;
    cluster.start_node(1).await;
    for node in cluster.ids() {
        holds(cluster, node, ids).await;
    }
}

/// Logs an entry that nodes 1 and 2 have and node 3 lacks, then stops all nodes. Returns the entry's id.
async fn known_to_two(cluster: &mut TestCluster) -> String {
    cluster.kill(3);
    let id = log(cluster, 1, "while node 3 is away").await;
    cluster.kill(1);
    cluster.kill(2);
    id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_lacks_a_part_or_has_anothers_is_rejected_and_nothing_is_lost() {
    let mut cluster = TestCluster::start().await;
    let mut ids = vec![log(&cluster, 1, "first").await];
    for (damage, why) in [
        ("log lost", "log/ is missing"),
        ("state of node 3", "come from two data directories"),
        ("folder of node 3", "it belongs to node 3"),
    ] {
        ids.push(known_to_two(&mut cluster).await);
        let (own, other) = (cluster.data(2), cluster.data(3));
        match damage.split_once(' ').expect("two words") {
            (part, "lost") => fs::remove_dir_all(own.join(part)).expect("the part"),
            ("folder", _) => copy(&other, &own),
            (part, _) => copy(&other.join(part), &own.join(part)),
        }
        cluster.restart(3);
        cluster.assert_start_fails(2, why).await;
        // As the error message advises.
        cluster.wipe(2);
        comes_back(&mut cluster, "this node has no data, but its cluster does", &ids).await;
    }
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_of_a_later_format_is_not_treated_as_corrupt() {
    let mut cluster = TestCluster::start().await;
    let ids = [log(&cluster, 1, "first").await];
    cluster.terminate(2).await;
    let (format, current) = (cluster.data(2).join("FORMAT"), cluster.data(2).join("log/CURRENT"));
    let kept = fs::read(&current).unwrap();
    fs::write(&format, format!("{}\n", DATA_FORMAT + 1)).unwrap();
    fs::write(&current, "a later format").unwrap();
    cluster
        .assert_start_fails(2, &format!("this build supports format {DATA_FORMAT}: upgrade"))
        .await;

    fs::write(format, format!("{DATA_FORMAT}\n")).unwrap();
    fs::write(current, kept).unwrap();
    cluster.start_node(2).await;
    assert!(!cluster.data(2).join("quarantine").exists());
    holds(&cluster, 2, &ids).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_copy_of_a_directory_is_found_out_by_what_a_peer_remembers() {
    let mut cluster = TestCluster::start().await;
    let mut ids = vec![log(&cluster, 1, "first").await];
    // Copies from before the last start, of the directory and of the log alone, and a copy of a running node's
    // directory.
    for (part, running) in [("", false), ("log", false), ("", true)] {
        let (own, old) = (cluster.data(2).join(part), cluster.dir().join("old"));
        if running {
            // Like a snapshot of the disk, the copy is of one moment.
            cluster.pause(2);
            copy(&own, &old);
            cluster.resume(2);
            ids.push(log(&cluster, 1, "after the copy").await);
        } else {
            cluster.terminate(2).await;
            copy(&own, &old);
            cluster.start_node(2).await;
        }
        // Now node 2 has applied all entries, also the one after the copy.
        holds(&cluster, 2, &ids).await;
        let has = cluster.report(2).await.expect("a report")["nodes"][1].clone();
        wait_until("node 3 remembers what node 2 has", async || {
            let report = cluster.report(3).await?;
            let known = &report["nodes"][1];
            let is_known = known["starts"].as_u64() >= has["starts"].as_u64()
                && known["committed"].as_u64() >= has["applied"].as_u64();
            if is_known { Ok(()) } else { Err(report.to_string()) }
        })
        .await;
        ids.push(known_to_two(&mut cluster).await);
        copy(&old, &own);
        cluster.restart(3);
        comes_back(&mut cluster, "this node's data is older than a peer remembers", &ids).await;
    }
    cluster.assert_equal_state().await;
}

/// Moves node `id` to the addresses of node `place`, in the configuration of node `of`, which must not run.
fn relocate(cluster: &mut TestCluster, of: u64, id: u64, place: u64) {
    let (from, to) = (cluster.new_node(id), cluster.new_node(place));
    for address in [3, 5] {
        cluster.reconfigure(of, &from[address], &to[address]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_come_back_elsewhere_go_on() {
    // The spares only provide addresses.
    let mut cluster = TestCluster::start_as(Setup { spares: 4, ..Setup::default() }).await;
    let mut ids = vec![log(&cluster, 1, "first").await];

    // One node moves, and only its own configuration has its new address.
    cluster.kill(3);
    relocate(&mut cluster, 3, 3, 7);
    cluster.restart(3);
    cluster.wait_ready_at(3, 7).await;
    ids.push(log(&cluster, 7, "at the new address").await);
    let moved = cluster.new_node(7);
    wait_until("the log has the new address", async || {
        let report = cluster.report(1).await?;
        let is_there =
            report["nodes"][2]["peer"] == moved[5] && report["nodes"][2]["http"] == moved[3];
        if is_there { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
    cluster.kill(1);
    holds(&cluster, 7, &ids).await;
    cluster.restart(1);
    cluster.wait_ready_one(1).await;

    // All nodes move, as to another network. Their configurations have all new addresses.
    cluster.kill_all();
    relocate(&mut cluster, 3, 7, 3);
    for of in cluster.ids() {
        for id in cluster.ids() {
            relocate(&mut cluster, of, id, id + 3);
        }
    }
    for id in cluster.ids() {
        cluster.restart(id);
    }
    for id in cluster.ids() {
        cluster.wait_ready_at(id, id + 3).await;
    }
    holds(&cluster, 5, &ids).await;
    ids.push(log(&cluster, 6, "after all have moved").await);
    holds(&cluster, 4, &ids).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_processes_on_copies_of_one_nodes_data_the_later_takes_part() {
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

    // The clone lacks the entry that only nodes 2 and 3 have: it must not decide with node 1.
    cluster.kill(1);
    ids.push(log(&cluster, 2, "while node 1 is away").await);
    cluster.kill(2);
    cluster.kill(3);
    cluster.restart(1);
    let clone = run(&serve);
    wait_until("the clone waits for a leader", async || {
        let said = clone.stderr();
        if said.contains("no leader has admitted this node yet") { Ok(()) } else { Err(said) }
    })
    .await;
    cluster.start_node(2).await;
    cluster.wait_ready_at(3, 4).await;
    for place in [1, 2, 4] {
        holds(&cluster, place, &ids).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_the_cluster_before_a_restore_is_not_followed() {
    let mut cluster = TestCluster::start().await;
    log(&cluster, 1, "of the old cluster").await;
    let backup = cluster.dir().join("backup.tar").to_str().expect("a path").to_owned();
    cluster.command_ok(&format!("backup {backup}")).await;
    let found = cluster.api().query(1, &json!({"type": "kept"})).await;
    let mut ids = vec![found["entries"][0]["id"].as_str().expect("an id").to_owned()];
    // The old cluster continues for a while, with entries that the backup lacks.
    for _ in 0..20 {
        log(&cluster, 2, "after the backup").await;
    }
    cluster.kill_all();
    let (old, data) = (cluster.dir().join("old"), cluster.data(3));
    copy(&data, &old);
    for id in cluster.ids() {
        cluster.wipe(id);
        restored(&mut cluster, &[id], Path::new(&backup)).await;
    }
    cluster.start_all().await;

    // Node 3 returns with its data of the old cluster, as if power returned at an old machine. Only nodes 1 and 2 have
    // all entries of the new cluster.
    cluster.kill(3);
    ids.push(log(&cluster, 1, "of the new cluster").await);
    copy(&old, &data);
    cluster.restart(3);
    cluster.wait_logged(3, "still has data from before").await;
    cluster.kill(2);
    cluster.restart(2);
    cluster.wait_ready_one(1).await;
    cluster.wait_ready_one(2).await;
    holds(&cluster, 2, &ids).await;
    let response = cluster.api().get(3, "/readyz").await;
    response.problem(503, "no_leader");
    cluster.kill(3);
    cluster.wipe(3);
    cluster.start_node(3).await;
    holds(&cluster, 3, &ids).await;
    cluster.assert_equal_state().await;
}
