//! Nodes that are added and removed while clients continue, and changes that are rejected because they would stop the
//! cluster.

use serde_json::{Value, json};

use crate::resilience::directories::copy;
use crate::support::{Load, Setup, TestCluster, run, wait_until};

/// Workers of a load.
const WORKERS: usize = 8;
/// Requests that must be acknowledged between two events.
const SOME: u64 = 200;
/// The smallest valid value: a new node gets a snapshot first, and then entries.
const SNAPSHOTS_OFTEN: &str = "snapshot_log_bytes = 65536";

fn with_spares(spares: u64) -> Setup {
    Setup { spares, ..Setup::with(SNAPSHOTS_OFTEN) }
}

/// Runs `tallykeep members` against these nodes. Returns the exit code, standard output and standard error.
async fn members(
    cluster: &TestCluster,
    nodes: &[u64],
    arguments: &[&str],
) -> (Option<i32>, String, String) {
    let mut all = vec!["members"];
    all.extend(arguments);
    for node in nodes {
        all.extend(["--endpoint", cluster.api().url(*node)]);
    }
    run(&all).output().await
}

/// Runs [`members`], which must succeed. Returns the rows of the table, one for each node.
async fn change(cluster: &TestCluster, nodes: &[u64], arguments: &[&str]) -> Vec<String> {
    let (code, told, complaint) = members(cluster, nodes, arguments).await;
    assert_eq!(code, Some(0), "{arguments:?}: {told}{complaint}");
    told.lines().skip(1).map(str::to_owned).collect()
}

/// Runs [`members`], which must be rejected with the code `why`.
async fn assert_rejected(cluster: &TestCluster, nodes: &[u64], arguments: &[&str], why: &str) {
    let (code, told, complaint) = members(cluster, nodes, arguments).await;
    assert_eq!((code, told.as_str()), (Some(4), ""), "{arguments:?}: {complaint}");
    assert!(complaint.contains(why), "{arguments:?}: {complaint}");
}

/// The ids in a table, and whether each votes.
fn votes(table: &[String]) -> Vec<(u64, bool)> {
    let row = |line: &String| {
        let cells: Vec<&str> = line.split_whitespace().collect();
        (cells[0].parse().expect("an id"), cells[1] == "yes")
    };
    table.iter().map(row).collect()
}

/// Starts a new node and adds it.
async fn add(cluster: &mut TestCluster, asked: &[u64], id: u64) -> Vec<String> {
    cluster.restart(id);
    let new = cluster.new_node(id);
    let mut arguments = vec!["add"];
    arguments.extend(new.iter().map(String::as_str));
    let table = change(cluster, asked, &arguments).await;
    cluster.wait_ready_one(id).await;
    table
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_to_five_nodes_and_shrinks_to_three_under_load() {
    let mut cluster = TestCluster::start_as(with_spares(2)).await;
    let load = Load::start(cluster.api(), &[2, 3], WORKERS);
    load.progress(SOME).await;
    add(&mut cluster, &[1, 2, 3], 4).await;
    load.progress(SOME).await;
    let table = add(&mut cluster, &[3], 5).await;
    assert_eq!(votes(&table), [(1, true), (2, true), (3, true), (4, true), (5, true)]);
    load.progress(SOME).await;

    // A new node, too, can be asked to transfer the leadership.
    let (code, _, complaint) = members(&cluster, &[5], &["transfer-leader", "1"]).await;
    assert_eq!(code, Some(0), "{complaint}");
    assert_eq!(cluster.leader().await, 1);
    load.progress(SOME).await;
    // The leader is asked to remove itself.
    let table = change(&cluster, &[1], &["remove", "1"]).await;
    assert_eq!(votes(&table), [(2, true), (3, true), (4, true), (5, true)]);
    let recorded = cluster.api().admin_log(2, &json!({"action": "members.post"})).await;
    let names_it = |entry: &Value| entry["details"]["what"]["remove"]["id"] == 1;
    assert!(recorded.iter().any(names_it), "{recorded:?}");
    load.progress(SOME).await;
    let table = change(&cluster, &[2, 3], &["remove", "4"]).await;
    assert_eq!(votes(&table), [(2, true), (3, true), (5, true)]);
    load.progress(SOME).await;

    // A removed node detects its removal, serves no clients, and does not disturb the members.
    let api = cluster.api().clone();
    for gone in [1, 4] {
        wait_until(&format!("node {gone} knows that it was removed"), async || {
            let response = api.try_get(gone, "/readyz").await.map_err(|error| error.to_string())?;
            let text = response.text();
            if text.contains("no longer a member") { Ok(()) } else { Err(text) }
        })
        .await;
        let (write, read) =
            tokio::join!(api.check(gone, "u", 1, 1000), api.post(gone, "/query", "{}"));
        assert_eq!((write.status, read.status), (503, 503));
        cluster.terminate(gone).await;
    }
    load.progress(SOME).await;
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    record.verify(&api, 5, false).await;
    assert_eq!(record.failures, [], "no request may fail");
    let report = cluster.report(5).await.expect("a report");
    assert_eq!(report["nodes"].as_array().map(Vec::len), Some(3), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_machine_is_replaced_under_load() {
    let mut cluster = TestCluster::start_as(with_spares(1)).await;
    let load = Load::start(cluster.api(), &[1, 2], WORKERS);
    load.progress(SOME).await;
    cluster.kill(3);
    load.progress(SOME).await;

    cluster.restart(4);
    let new = cluster.new_node(4);
    let mut arguments = vec!["replace", "3"];
    arguments.extend(new.iter().map(String::as_str));
    let table = change(&cluster, &[1, 2], &arguments).await;
    assert_eq!(votes(&table), [(1, true), (2, true), (4, true)]);
    cluster.wait_ready_one(4).await;
    load.progress(SOME).await;
    // A node that lost its disk finds a leader that its configuration does not name.
    change(&cluster, &[1], &["transfer-leader", "4"]).await;
    cluster.kill(2);
    cluster.wipe(2);
    cluster.restart(2);
    cluster.wait_ready_one(2).await;
    assert_eq!(cluster.leader().await, 4);
    load.progress(SOME).await;
    // The new node is a voter: without another of the old ones, the majority needs it.
    cluster.kill(1);
    load.progress(SOME).await;
    // The new node's configuration names the first three nodes. The log has the current ones, also after a restart.
    cluster.kill(4);
    cluster.restart(4);
    cluster.wait_ready_one(4).await;
    load.progress(SOME).await;
    cluster.start_node(1).await;
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    record.verify(cluster.api(), 4, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_does_not_fit_the_cluster_is_rejected_and_changes_nothing() {
    let mut cluster = TestCluster::start_as(with_spares(2)).await;
    let new = |id: u64, at: u64| {
        let mut arguments = vec!["add".to_owned()];
        arguments.extend(cluster.new_node(at));
        arguments[2] = id.to_string();
        arguments
    };
    let all = [1, 2, 3];
    let before = change(&cluster, &all, &["list"]).await;
    assert_eq!(votes(&before), [(1, true), (2, true), (3, true)]);
    let cases = [
        (new(2, 4), "already_member"),
        (new(4, 2), "already_member"),
        (vec!["transfer-leader".into(), "9".into()], "not_a_member"),
    ];
    for (arguments, why) in &cases {
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        assert_rejected(&cluster, &all, &arguments, why).await;
    }
    let api = cluster.api().clone();
    for (body, code) in [
        (json!({}), "malformed_json"),
        (json!({"lead": {}}), "invalid_field"),
        (json!({"lead": {"id": 1, "also": 2}}), "invalid_field"),
        (json!({"lead": {"id": 1}, "remove": {"id": 1}}), "malformed_json"),
        (json!({"add": {"id": 0, "http": "a:1", "peer": "a:2"}}), "invalid_field"),
        (json!({"add": {"id": 4, "http": "nowhere", "peer": "a:2"}}), "invalid_field"),
        (json!(["lead"]), "malformed_json"),
        (Value::Null, "malformed_json"),
    ] {
        let response = api.post(2, "/admin/members", body.to_string()).await;
        response.problem(400, code);
    }
    // `tallykeep members` would wait for a node that was just started.
    let [_, _, _, http, _, peer] = cluster.new_node(4);
    let add = json!({"add": {"id": 4, "http": http, "peer": peer}});
    let why = api.post(1, "/admin/members", add.to_string()).await.problem(409, "node_unreachable");
    assert!(why.contains("cannot reach peer"), "{why}");
    // Removing a node that is not there, or transferring the leadership to the leader, succeeds without a change.
    change(&cluster, &all, &["remove", "9"]).await;
    let leader = cluster.leader().await.to_string();
    let after = change(&cluster, &all, &["transfer-leader", &leader]).await;
    assert_eq!(votes(&after), votes(&before));

    // While one node is down, another one cannot be removed.
    let down = cluster.a_follower().await;
    let other = cluster.ids().into_iter().find(|id| *id != down && id.to_string() != leader);
    let other = other.expect("three nodes").to_string();
    cluster.kill(down);
    let left: Vec<u64> = cluster.active();
    wait_until("the dead node is seen to be", async || {
        let report = cluster.report(left[0]).await?;
        let node = &report["nodes"][usize::try_from(down).expect("small") - 1];
        if node["role"] == "unreachable" { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
    assert_rejected(&cluster, &left, &["remove", &other], "would_lose_quorum").await;
    // The dead one can.
    let table = change(&cluster, &left, &["remove", &down.to_string()]).await;
    assert_eq!(votes(&table).len(), 2);
    api.check(left[0], "still", 5, 600_000).await.assert_allowed(5, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_goes_on_when_the_others_are_gone_for_good() {
    let mut cluster = TestCluster::start_as(with_spares(2)).await;
    let load = Load::start(cluster.api(), &cluster.ids(), WORKERS);
    load.progress(SOME).await;
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    cluster.kill_all();
    cluster.wipe(1);
    cluster.wipe(2);

    let config = cluster.config(3).to_string_lossy().into_owned();
    let show = ["recover", "--config", &config];
    let told = run(&show).succeeds().await;
    assert!(told.starts_with("node 3 has the log up to index "), "{told}");
    assert!(told.contains("Nothing was changed"), "{told}");
    // A node without data cannot recover.
    let other = cluster.config(2).to_string_lossy().into_owned();
    let (code, _, complaint) = run(&["recover", "--config", &other]).output().await;
    assert_eq!(code, Some(1), "{complaint}");

    let force = ["recover", "--config", &config, "--unsafe-forget-others"];
    let told = run(&force).succeeds().await;
    assert!(told.contains("now a single-node cluster"), "{told}");

    cluster.restart(3);
    cluster.wait_ready_one(3).await;
    let api = cluster.api().clone();
    record.verify(&api, 3, false).await;
    // `recover` is rejected while the node runs.
    let (code, _, complaint) = run(&force).output().await;
    assert_eq!(code, Some(1), "{complaint}");
    let load = Load::start(&api, &[3], WORKERS);
    load.progress(SOME).await;
    add(&mut cluster, &[3], 4).await;
    let table = add(&mut cluster, &[3], 5).await;
    assert_eq!(votes(&table), [(3, true), (4, true), (5, true)]);
    load.progress(SOME).await;
    let second = load.stop().await;
    assert_eq!(second.failures, []);
    cluster.assert_equal_state().await;
    second.verify(&api, 4, false).await;
}

/// Its log begins with entries that say that it is alone. It must not believe them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_node_comes_back_without_its_disk_and_with_an_old_one() {
    let mut cluster =
        TestCluster::start_as(Setup { nodes: 1, spares: 2, ..Setup::default() }).await;
    let api = cluster.api().clone();
    api.check(1, "u", 9, 600_000).await.assert_allowed(9, 8);
    cluster.terminate(1).await;
    let (data, old) = (cluster.data(1), cluster.dir().join("old"));
    copy(&data, &old);
    cluster.start_node(1).await;
    let mut listed = String::new();
    for id in [2, 3] {
        add(&mut cluster, &[1], id).await;
        let [_, _, _, http, _, peer] = cluster.new_node(id);
        listed += &format!("[[nodes]]\nid = {id}\nhttp = \"{http}\"\npeer = \"{peer}\"\n");
    }
    let first = "[[nodes]]\nid = 1\n";

    for (count, has_old_disk) in (1..).zip([false, true]) {
        cluster.kill(1);
        if !has_old_disk {
            cluster.reconfigure(1, first, &format!("{listed}{first}"));
        }
        let leader = cluster.leader().await;
        api.check(leader, "u", 9, 600_000).await.assert_allowed(9, 8 - count);
        let term = cluster.report(leader).await.expect("it responses")["term"].clone();
        cluster.wipe(1);
        if has_old_disk {
            copy(&old, &data);
        }
        cluster.restart(1);
        cluster.wait_ready_one(1).await;
        cluster.assert_equal_state().await;
        let report = cluster.report(1).await.expect("it responses");
        // On a slow machine, one of the others may have been elected meanwhile.
        assert!(report["term"] == term || report["leader"] != 1, "it stood alone: {report}");
    }

    // No node is running that it could query.
    for id in 1..=3 {
        cluster.kill(id);
    }
    cluster.wipe(1);
    copy(&old, &data);
    cluster.restart(1);
    cluster.wait_logged(1, "waiting for a majority of the nodes").await;
    api.check(1, "u", 9, 600_000).await.problem(503, "no_leader");
    cluster.restart(2);
    cluster.start_node(3).await;
    api.check(1, "u", 9, 600_000).await.assert_allowed(9, 5);
    cluster.assert_equal_state().await;
}

/// A node that was removed while it was down may not know it yet. Its list is not trusted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_that_comes_back_is_rejected_reported_and_never_added() {
    let mut cluster = TestCluster::start().await;
    cluster.kill(3);
    change(&cluster, &[1, 2], &["remove", "3"]).await;
    // Node 2 must remember the removal.
    cluster.terminate(2).await;
    cluster.start_node(2).await;
    cluster.restart(3);
    wait_until("node 3 answers", async || cluster.report(3).await.map(drop)).await;
    for asked in [&[3, 1][..], &[3, 2, 1]] {
        let table = change(&cluster, asked, &["list"]).await;
        assert_eq!(votes(&table), [(1, true), (2, true)], "{asked:?}");
    }
    wait_until("node 3 knows that it was removed", async || {
        let report = cluster.report(3).await?;
        if report["removed"] == true { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
    let (code, told, complaint) = members(&cluster, &[3], &["list"]).await;
    assert_eq!((code, told.as_str()), (Some(3), ""), "{complaint}");
    assert!(complaint.contains("node 3 was removed"), "{complaint}");
    wait_until("both members warn", async || {
        let (code, told, _) = cluster.command("status").await;
        let warning = "warning: nodes 1, 2: recent contact from node 3, which was removed";
        if code == Some(0) && told.contains(warning) { Ok(()) } else { Err(told) }
    })
    .await;

    cluster.kill(3);
    cluster.wipe(3);
    cluster.restart(3);
    let new = cluster.new_node(3);
    let add: Vec<&str> = ["add"].into_iter().chain(new.iter().map(String::as_str)).collect();
    assert_rejected(&cluster, &[1, 2], &add, "node_removed").await;
    cluster.wait_logged(3, "this node has been removed from its cluster").await;
}

/// A step that leaves no majority is written to the log, and takes effect when enough nodes are back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_no_majority_confirms_is_said_to_be_open() {
    let mut cluster = TestCluster::start().await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let (dead, gone) = (others[0], others[1]);
    cluster.kill(dead);
    let remove = ["remove", &gone.to_string(), "--unsafe-without-quorum"];
    let (code, told, complaint) = members(&cluster, &[leader], &remove).await;
    assert_eq!((code, told.as_str()), (Some(3), ""), "{complaint}");
    assert!(complaint.contains("may still be applied"), "{complaint}");
    let (code, _, complaint) = members(&cluster, &[leader], &["list"]).await;
    assert_eq!(code, Some(0), "{complaint}");
    assert!(complaint.contains("not confirmed yet"), "{complaint}");
    cluster.restart(dead);
    wait_until("the node is removed", async || {
        let report = cluster.report(leader).await?;
        let is_done = report["membership"]["committed"] == true
            && report["nodes"].as_array().map(Vec::len) == Some(2);
        if is_done { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
    let (code, told, complaint) = members(&cluster, &[gone, leader], &["list"]).await;
    assert_eq!((code, complaint.as_str()), (Some(0), ""), "{told}");
    let table: Vec<String> = told.lines().skip(1).map(str::to_owned).collect();
    assert!(votes(&table).iter().all(|(id, is_voter)| *id != gone && *is_voter), "{told}");
}
