//! Tests adding and removing nodes under load. A change that would make the cluster unavailable
//! must be rejected.

use serde_json::{Value, json};

use crate::resilience::directories::copy;
use crate::support::{Load, Setup, TestCluster, run, wait_until};

/// The number of concurrent clients that generate load.
const WORKERS: usize = 8;
/// The number of requests that must be acknowledged between two steps of a test.
const REQUESTS_PER_STEP: u64 = 200;
/// The smallest valid snapshot threshold. The Raft log is then truncated so often that a new node
/// must catch up from a snapshot.
const FREQUENT_SNAPSHOTS: &str = "snapshot_log_bytes = 65536";

fn with_spares(spares: u64) -> Setup {
    Setup { spares, ..Setup::with(FREQUENT_SNAPSHOTS) }
}

/// Runs `tallykeep members` against these nodes. Returns the exit code, standard output and standard error.
async fn run_members(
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

/// Asserts that `tallykeep members` succeeds. Returns the printed table without its header.
async fn run_members_ok(cluster: &TestCluster, nodes: &[u64], arguments: &[&str]) -> Vec<String> {
    let (code, stdout, stderr) = run_members(cluster, nodes, arguments).await;
    assert_eq!(code, Some(0), "{arguments:?}: {stdout}{stderr}");
    stdout.lines().skip(1).map(str::to_owned).collect()
}

/// Asserts that `tallykeep members` fails with an error that contains `reason`.
async fn assert_rejected(cluster: &TestCluster, nodes: &[u64], arguments: &[&str], reason: &str) {
    let (code, stdout, stderr) = run_members(cluster, nodes, arguments).await;
    assert_eq!((code, stdout.as_str()), (Some(4), ""), "{arguments:?}: {stderr}");
    assert!(stderr.contains(reason), "{arguments:?}: {stderr}");
}

/// Parses each row of a membership table into `(node id, is voter)`.
fn parse_voters(table: &[String]) -> Vec<(u64, bool)> {
    let row = |line: &String| {
        let cells: Vec<&str> = line.split_whitespace().collect();
        (cells[0].parse().expect("an id"), cells[1] == "yes")
    };
    table.iter().map(row).collect()
}

/// Starts node `id` and adds it to the cluster. Returns the rows of the new membership table.
async fn add(cluster: &mut TestCluster, endpoints: &[u64], id: u64) -> Vec<String> {
    cluster.restart(id);
    let new = cluster.new_node(id);
    let mut arguments = vec!["add"];
    arguments.extend(new.iter().map(String::as_str));
    let table = run_members_ok(cluster, endpoints, &arguments).await;
    cluster.wait_ready_one(id).await;
    table
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_to_five_nodes_and_shrinks_to_three_under_load() {
    let mut cluster = TestCluster::start_as(with_spares(2)).await;
    let load = Load::start(cluster.api(), &[2, 3], WORKERS);
    load.progress(REQUESTS_PER_STEP).await;
    add(&mut cluster, &[1, 2, 3], 4).await;
    load.progress(REQUESTS_PER_STEP).await;
    let table = add(&mut cluster, &[3], 5).await;
    assert_eq!(parse_voters(&table), [(1, true), (2, true), (3, true), (4, true), (5, true)]);
    load.progress(REQUESTS_PER_STEP).await;

    // A newly added node also accepts a request to transfer the leadership.
    let (code, _, stderr) = run_members(&cluster, &[5], &["transfer-leader", "1"]).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(cluster.leader().await, 1);
    load.progress(REQUESTS_PER_STEP).await;
    // The leader is asked to remove itself.
    let table = run_members_ok(&cluster, &[1], &["remove", "1"]).await;
    assert_eq!(parse_voters(&table), [(2, true), (3, true), (4, true), (5, true)]);
    let recorded = cluster.api().admin_log(2, &json!({"action": "members.post"})).await;
    let is_removal = |entry: &Value| entry["details"]["what"]["remove"]["id"] == 1;
    assert!(recorded.iter().any(is_removal), "{recorded:?}");
    load.progress(REQUESTS_PER_STEP).await;
    let table = run_members_ok(&cluster, &[2, 3], &["remove", "4"]).await;
    assert_eq!(parse_voters(&table), [(2, true), (3, true), (5, true)]);
    load.progress(REQUESTS_PER_STEP).await;

    // A removed node detects its removal, serves no clients, and does not disturb the members.
    let api = cluster.api().clone();
    for removed in [1, 4] {
        wait_until(&format!("node {removed} detects its removal"), async || {
            let response =
                api.try_get(removed, "/readyz").await.map_err(|error| error.to_string())?;
            let text = response.text();
            if text.contains("no longer a member") { Ok(()) } else { Err(text) }
        })
        .await;
        let (write, read) =
            tokio::join!(api.check(removed, "u", 1, 1000), api.post(removed, "/query", "{}"));
        assert_eq!((write.status, read.status), (503, 503));
        cluster.terminate(removed).await;
    }
    load.progress(REQUESTS_PER_STEP).await;
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    record.verify(&api, 5, false).await;
    assert_eq!(record.failures, [], "no request may fail");
    let report = cluster.report(5).await.expect("a report");
    assert_eq!(report["nodes"].as_array().map(Vec::len), Some(3), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_node_can_be_replaced_under_load() {
    let mut cluster = TestCluster::start_as(with_spares(1)).await;
    let load = Load::start(cluster.api(), &[1, 2], WORKERS);
    load.progress(REQUESTS_PER_STEP).await;
    cluster.kill(3);
    load.progress(REQUESTS_PER_STEP).await;

    cluster.restart(4);
    let new = cluster.new_node(4);
    let mut arguments = vec!["replace", "3"];
    arguments.extend(new.iter().map(String::as_str));
    let table = run_members_ok(&cluster, &[1, 2], &arguments).await;
    assert_eq!(parse_voters(&table), [(1, true), (2, true), (4, true)]);
    cluster.wait_ready_one(4).await;
    load.progress(REQUESTS_PER_STEP).await;
    // Make node 4 the leader and wipe node 2. Node 2 must find the leader, although its
    // configuration file does not list node 4.
    run_members_ok(&cluster, &[1], &["transfer-leader", "4"]).await;
    cluster.kill(2);
    cluster.wipe(2);
    cluster.restart(2);
    cluster.wait_ready_one(2).await;
    assert_eq!(cluster.leader().await, 4);
    load.progress(REQUESTS_PER_STEP).await;
    // With node 1 down, the cluster needs node 4 for a quorum.
    cluster.kill(1);
    load.progress(REQUESTS_PER_STEP).await;
    // After a restart, node 4 must take the membership from its Raft log. Its configuration file
    // still lists the original three members.
    cluster.kill(4);
    cluster.restart(4);
    cluster.wait_ready_one(4).await;
    load.progress(REQUESTS_PER_STEP).await;
    cluster.start_node(1).await;
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    record.verify(cluster.api(), 4, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_membership_changes_are_rejected_without_effect() {
    let mut cluster = TestCluster::start_as(with_spares(2)).await;
    let new = |id: u64, at: u64| {
        let mut arguments = vec!["add".to_owned()];
        arguments.extend(cluster.new_node(at));
        arguments[2] = id.to_string();
        arguments
    };
    let all = [1, 2, 3];
    let before = run_members_ok(&cluster, &all, &["list"]).await;
    assert_eq!(parse_voters(&before), [(1, true), (2, true), (3, true)]);
    let cases = [
        (new(2, 4), "already_member"),
        (new(4, 2), "already_member"),
        (vec!["transfer-leader".into(), "9".into()], "not_a_member"),
    ];
    for (arguments, reason) in &cases {
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        assert_rejected(&cluster, &all, &arguments, reason).await;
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
    // Use the API directly, because `tallykeep members` would wait for the unreachable node to start.
    let [_, _, _, http, _, peer] = cluster.new_node(4);
    let add = json!({"add": {"id": 4, "http": http, "peer": peer}});
    let reason =
        api.post(1, "/admin/members", add.to_string()).await.problem(409, "node_unreachable");
    assert!(reason.contains("cannot reach peer"), "{reason}");
    // Two requests succeed as no-ops: removing an unknown node, and transferring the leadership to
    // the current leader.
    run_members_ok(&cluster, &all, &["remove", "9"]).await;
    let leader = cluster.leader().await.to_string();
    let after = run_members_ok(&cluster, &all, &["transfer-leader", &leader]).await;
    assert_eq!(parse_voters(&after), parse_voters(&before));

    // While one node is down, removing a running node is rejected, because the cluster would lose
    // its quorum.
    let down = cluster.follower().await;
    let other = cluster.ids().into_iter().find(|id| *id != down && id.to_string() != leader);
    let other = other.expect("three nodes").to_string();
    cluster.kill(down);
    let running: Vec<u64> = cluster.active();
    wait_until("the killed node is reported as unreachable", async || {
        let report = cluster.report(running[0]).await?;
        let node = &report["nodes"][usize::try_from(down).expect("a small id") - 1];
        if node["role"] == "unreachable" { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
    assert_rejected(&cluster, &running, &["remove", &other], "would_lose_quorum").await;
    // The node that is down can be removed.
    let table = run_members_ok(&cluster, &running, &["remove", &down.to_string()]).await;
    assert_eq!(parse_voters(&table).len(), 2);
    api.check(running[0], "still", 5, 600_000).await.assert_allowed(5, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_rebuilds_a_cluster_from_the_only_surviving_node() {
    let mut cluster = TestCluster::start_as(with_spares(2)).await;
    let load = Load::start(cluster.api(), &cluster.ids(), WORKERS);
    load.progress(REQUESTS_PER_STEP).await;
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    cluster.kill_all();
    cluster.wipe(1);
    cluster.wipe(2);

    let config = cluster.config(3).to_string_lossy().into_owned();
    let show = ["recover", "--config", &config];
    let stdout = run(&show).succeeds().await;
    assert!(stdout.starts_with("node 3 has the log up to index "), "{stdout}");
    assert!(stdout.contains("Nothing was changed"), "{stdout}");
    // `recover` fails on a node that has no data.
    let other = cluster.config(2).to_string_lossy().into_owned();
    let (code, _, stderr) = run(&["recover", "--config", &other]).output().await;
    assert_eq!(code, Some(1), "{stderr}");

    let force = ["recover", "--config", &config, "--unsafe-forget-others"];
    let stdout = run(&force).succeeds().await;
    assert!(stdout.contains("now a single-node cluster"), "{stdout}");

    cluster.restart(3);
    cluster.wait_ready_one(3).await;
    let api = cluster.api().clone();
    record.verify(&api, 3, false).await;
    // `recover` is rejected while the node runs.
    let (code, _, stderr) = run(&force).output().await;
    assert_eq!(code, Some(1), "{stderr}");
    let load = Load::start(&api, &[3], WORKERS);
    load.progress(REQUESTS_PER_STEP).await;
    add(&mut cluster, &[3], 4).await;
    let table = add(&mut cluster, &[3], 5).await;
    assert_eq!(parse_voters(&table), [(3, true), (4, true), (5, true)]);
    load.progress(REQUESTS_PER_STEP).await;
    let second = load.stop().await;
    assert_eq!(second.failures, []);
    cluster.assert_equal_state().await;
    second.verify(&api, 4, false).await;
}

/// Node 1 started as a single-node cluster, so its Raft log begins with a membership in which it is
/// the only voter. When it rejoins, it must not use that outdated membership to elect itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn founding_node_rejoins_with_an_empty_or_outdated_disk() {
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
        let term = cluster.report(leader).await.expect("a report")["term"].clone();
        cluster.wipe(1);
        if has_old_disk {
            copy(&old, &data);
        }
        cluster.restart(1);
        cluster.wait_ready_one(1).await;
        cluster.assert_equal_state().await;
        let report = cluster.report(1).await.expect("a report");
        // Node 1 must not have elected itself. Tolerate an election that another node won, because
        // a slow machine can trigger elections.
        assert!(report["term"] == term || report["leader"] != 1, "node 1 elected itself: {report}");
    }

    // With no peer running, node 1 cannot check whether its data is outdated, so it must wait.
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

/// Also checks that `members list` ignores the removed node's outdated view of the membership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_removed_while_it_was_down_cannot_rejoin_the_cluster() {
    let mut cluster = TestCluster::start().await;
    cluster.kill(3);
    run_members_ok(&cluster, &[1, 2], &["remove", "3"]).await;
    // Restart node 2, to check that its record of the removal is persistent.
    cluster.terminate(2).await;
    cluster.start_node(2).await;
    cluster.restart(3);
    wait_until("node 3 responds", async || cluster.report(3).await.map(drop)).await;
    for endpoints in [&[3, 1][..], &[3, 2, 1]] {
        let table = run_members_ok(&cluster, endpoints, &["list"]).await;
        assert_eq!(parse_voters(&table), [(1, true), (2, true)], "{endpoints:?}");
    }
    wait_until("node 3 detects its removal", async || {
        let report = cluster.report(3).await?;
        if report["removed"] == true { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
    let (code, stdout, stderr) = run_members(&cluster, &[3], &["list"]).await;
    assert_eq!((code, stdout.as_str()), (Some(3), ""), "{stderr}");
    assert!(stderr.contains("node 3 was removed"), "{stderr}");
    wait_until("both members warn", async || {
        let (code, stdout, _) = cluster.command("status").await;
        let warning = "warning: nodes 1, 2: recent contact from node 3, which was removed";
        if code == Some(0) && stdout.contains(warning) { Ok(()) } else { Err(stdout) }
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

/// With `--unsafe-without-quorum`, the leader appends the membership change to its Raft log but
/// cannot commit it. The change takes effect once the stopped node returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_command_reports_a_change_without_a_quorum_as_unconfirmed() {
    let mut cluster = TestCluster::start().await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let (dead, removed) = (others[0], others[1]);
    cluster.kill(dead);
    let remove = ["remove", &removed.to_string(), "--unsafe-without-quorum"];
    let (code, stdout, stderr) = run_members(&cluster, &[leader], &remove).await;
    assert_eq!((code, stdout.as_str()), (Some(3), ""), "{stderr}");
    assert!(stderr.contains("may still be applied"), "{stderr}");
    let (code, _, stderr) = run_members(&cluster, &[leader], &["list"]).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stderr.contains("not confirmed yet"), "{stderr}");
    cluster.restart(dead);
    wait_until("the node is removed", async || {
        let report = cluster.report(leader).await?;
        let is_done = report["membership"]["committed"] == true
            && report["nodes"].as_array().map(Vec::len) == Some(2);
        if is_done { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
    let (code, stdout, stderr) = run_members(&cluster, &[removed, leader], &["list"]).await;
    assert_eq!((code, stderr.as_str()), (Some(0), ""), "{stdout}");
    let table: Vec<String> = stdout.lines().skip(1).map(str::to_owned).collect();
    assert!(
        parse_voters(&table).iter().all(|(id, is_voter)| *id != removed && *is_voter),
        "{stdout}"
    );
}
