//! Starting and stopping real nodes: first starts, graceful stops, and what stops a start.

use std::net::TcpListener;
use std::time::Duration;

use crate::support::{
    Api, Cause, Failure, Load, Ports, Record, Setup, Shim, TestCluster, is_free, run, wait_until,
};

/// Workers of a load.
const WORKERS: usize = 12;
/// Requests that must be acknowledged between two events.
const SOME: u64 = 200;

/// Nodes form exactly one cluster, in any order and with any delays, and only when all three are
/// there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_start_in_any_order_form_one_cluster() {
    let mut cluster = TestCluster::prepare(Setup::default());
    let api = cluster.api().clone();
    for (position, id) in [3, 1].into_iter().enumerate() {
        cluster.restart(id);
        api.wait_status(id, "/healthz", 200).await;
        cluster.wait_logged(id, "waiting for all nodes").await;
        // The request waits for its whole deadline. No cluster may form meanwhile.
        for id in &[3, 1][..=position] {
            let check = api.check(*id, "early", 1, 1000).await;
            check.problem(503, "no_leader");
            api.get(*id, "/readyz").await.problem(503, "no_leader");
            let report = cluster.report(*id).await.expect("a report");
            assert!(report["leader"].is_null(), "{report}");
        }
    }
    // An interrupted start leaves no half-formed cluster behind.
    cluster.kill(1);
    cluster.restart(1);
    cluster.start_node(2).await;
    cluster.leader().await;
    for node in api.ids() {
        api.check(node, "formed", 3, 600_000).await.assert_allowed(3, 3 - node);
    }
    cluster.assert_equal_state().await;
    let incarnations = cluster.ids().into_iter().flat_map(|id| {
        let log = cluster.log(id);
        let started = log.lines().filter(|line| line.contains("started a new cluster"));
        started
            .filter_map(|line| Some(line.split_once("incarnation=")?.1.to_owned()))
            .collect::<Vec<_>>()
    });
    let incarnations: Vec<_> = incarnations.collect();
    assert_eq!(incarnations, [&*incarnations[0]; 3], "each node started the same cluster, once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_fails_no_request() {
    let mut cluster = TestCluster::start().await;
    let load = Load::start(cluster.api(), &cluster.ids(), WORKERS);
    for id in cluster.ids() {
        load.progress(SOME).await;
        stops_in_time(&mut cluster, id).await;
        load.progress(SOME).await;
        cluster.start_node(id).await;
    }
    load.progress(SOME).await;
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    no_request_failed(&record, &cluster.ids());
    record.verify(cluster.api(), cluster.a_follower().await, true).await;
    cluster.assert_equal_state().await;
}

/// The whole cluster is stopped and started again: it still has all data, and continues.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_was_stopped_keeps_its_data() {
    let mut cluster = TestCluster::start().await;
    let load = Load::start(cluster.api(), &cluster.ids(), WORKERS);
    load.progress(SOME).await;
    let record = load.stop().await;
    assert!(record.failures.is_empty(), "{:?}", record.failures);
    for id in cluster.ids() {
        // The last ones have no other node that could take over.
        stops_in_time(&mut cluster, id).await;
    }
    for id in [2, 3, 1] {
        cluster.restart(id);
    }
    cluster.wait_ready().await;
    cluster.assert_equal_state().await;
    record.verify(cluster.api(), 1, true).await;
    for id in cluster.ids() {
        let log = cluster.log(id);
        assert_eq!(log.matches("was recreated").count(), 0, "a node with data goes on: {log}");
    }
}

/// Stops a node. SPEC and the issue require exit 0 within five seconds.
async fn stops_in_time(cluster: &mut TestCluster, id: u64) {
    let (status, elapsed) = cluster.terminate(id).await;
    assert_eq!(status.code(), Some(0), "{status}");
    assert!(elapsed < Duration::from_secs(5), "node {id} took {elapsed:?} to stop");
}

/// Asserts that no request failed. A client of a stopped node may find that no process listens or,
/// at most once for each stop, that its connection was cleanly closed. Then it continues at another
/// node.
fn no_request_failed(record: &Record, stopped: &[u64]) {
    let fine = |failure: &Failure| {
        stopped.contains(&failure.node)
            && matches!(failure.why, Cause::NotConnected | Cause::Closed)
    };
    let bad: Vec<_> = record.failures.iter().filter(|failure| !fine(failure)).collect();
    assert!(bad.is_empty(), "{bad:?}");
    let closed = record.failures.iter().filter(|failure| failure.why == Cause::Closed).count();
    assert!(closed <= WORKERS * stopped.len(), "{closed} connections were closed");
}

/// The process may end while another thread still closes a database. Everything is on disk by then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_files_close_slowly_ends_well() {
    let shim = Shim::compile("support/shims/slow_close.c");
    let mut cluster = TestCluster::start_single().await;
    cluster.kill(1);
    cluster.restart_with(1, &[("LD_PRELOAD", shim.path().as_os_str())]);
    cluster.wait_ready().await;
    stops_in_time(&mut cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_may_not_set_priorities_serves() {
    let shim = Shim::compile("support/shims/no_priorities.c");
    let mut cluster = TestCluster::start_single().await;
    cluster.kill(1);
    cluster.restart_with(1, &[("LD_PRELOAD", shim.path().as_os_str())]);
    cluster.wait_ready().await;
    assert!(cluster.log(1).contains("cannot lower the priority"));
    cluster.api().check(1, "u", 3, 600_000).await.assert_allowed(3, 2);
}

/// `systemctl reload` sends SIGHUP, whether or not there are certificates to be loaded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_certificates_survives_a_reload() {
    let mut cluster = TestCluster::start_single().await;
    cluster.hang_up(1);
    stops_in_time(&mut cluster, 1).await;
}

/// `tallykeep dev` starts one node without a configuration, always at the same ports. If a cluster
/// runs there already, it must say so.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_developers_node_serves_alone_or_says_why_not() {
    let is_possible = is_free(7001) && is_free(7101);
    let mut dev = run(&["dev"]);
    if !is_possible {
        dev.fails(1, "cannot listen for").await;
        return;
    }
    let api = Api::new(vec!["http://127.0.0.1:7001".to_owned()]);
    api.wait_status(1, "/readyz", 200).await;
    api.check(1, "u", 3, 600_000).await.assert_allowed(3, 2);
    api.log(1, r#"{"type":"t","action":"a"}"#).await;
    assert!(dev.dir().join(".tallykeep").is_dir(), "its data is where it was started");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_start_says_why_and_exits_1() {
    let mut cluster = TestCluster::prepare(Setup { nodes: 1, ..Setup::default() });
    let config = cluster.config(1).to_owned();
    let file = config.to_str().expect("a path of UTF-8").to_owned();
    let text = std::fs::read_to_string(&config).expect("a configuration");
    let refused = async |arguments: &[&str], parts: &[&str]| {
        let (code, stdout, stderr) = run(arguments).output().await;
        assert_eq!(code, Some(1), "{stderr}");
        assert_eq!(stdout, "");
        for part in parts {
            assert!(stderr.contains(part), "{part} in: {stderr}");
        }
        assert!(!stderr.contains("panicked"), "{stderr}");
    };

    // Ports in use.
    let addresses: Vec<String> = text
        .lines()
        .filter_map(|line| line.split_once("= \"127.0.0.1:"))
        .map(|(_, port)| format!("127.0.0.1:{}", port.trim_end_matches('"')))
        .collect();
    let [clients, peers] = &addresses[..] else { panic!("two addresses in {text}") };
    for (whom, address) in [("clients", clients), ("peers", peers)] {
        let taken = TcpListener::bind(address).expect("a port of ours");
        let told = format!("cannot listen for {whom} on {address}");
        refused(&["serve", "--config", &file], &[&told]).await;
        drop(taken);
    }

    // Wrong configurations.
    let dir = tempfile::tempdir().expect("a temporary directory");
    let wrong = dir.path().join("wrong.toml");
    let path = wrong.to_str().expect("a path of UTF-8").to_owned();
    refused(&["serve", "--config", &path], &["wrong.toml"]).await;
    std::fs::write(&wrong, format!("retenion = \"30d\"\n{text}")).expect("a temporary file");
    refused(&["serve", "--config", &path], &["retenion", "wrong.toml"]).await;
    // An impossible data directory: a file has its path.
    let data = dir.path().join("file");
    std::fs::write(&data, "no folder").expect("a temporary file");
    let data = data.to_str().expect("a path of UTF-8").to_owned();
    refused(&["serve", "--config", &file, "--data", &data], &[&data]).await;

    // `--data` moves the data of a valid configuration.
    let moved = dir.path().join("moved");
    let arguments = ["serve", "--config", &file, "--data", moved.to_str().expect("UTF-8")];
    let _node = run(&arguments);
    let api = cluster.api();
    api.wait_status(1, "/readyz", 200).await;
    assert!(moved.is_dir());
    // Two processes would corrupt a shared data directory, so the second process is rejected.
    let other = Ports::reserve(2);
    let mut elsewhere = text;
    for (port, address) in other.numbers().iter().zip([clients, peers]) {
        elsewhere = elsewhere.replace(address, &format!("127.0.0.1:{port}"));
    }
    std::fs::write(&wrong, elsewhere).expect("a temporary file");
    let moved = moved.to_str().expect("UTF-8");
    refused(&["serve", "--config", &path, "--data", moved], &[moved]).await;
    assert_eq!(api.get(1, "/readyz").await.status, 200);
}

/// A node with another cluster's name, at a member's address, is rejected and does not disturb the members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_cluster_is_rejected() {
    let mut cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    let stranger = cluster.a_follower().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != stranger).collect();
    cluster.kill(stranger);
    cluster.wipe(stranger);
    cluster.reconfigure(stranger, "cluster = \"black-box\"", "cluster = \"other\"");
    cluster.restart(stranger);
    for id in &others {
        wait_until(&format!("node {id} refuses the stranger"), async || {
            let response = api.try_get(stranger, "/healthz").await;
            response.map_err(|error| error.to_string())?;
            let log = cluster.log(*id);
            let has_refused = log.contains("rejected a peer") && log.contains("not \\\"other\\\"");
            if has_refused { Ok(()) } else { Err(log) }
        })
        .await;
        let report = cluster.report(*id).await.expect("a report");
        let seen = &report["nodes"][stranger as usize - 1];
        assert_eq!((&seen["role"], &seen["ready"]), (&"unreachable".into(), &false.into()));
    }
    api.get(stranger, "/readyz").await.problem(503, "no_leader");
    api.check(stranger, "stranger", 1, 1000).await.problem(503, "no_leader");
    for (id, remaining) in others.iter().zip([1, 0]) {
        api.check(*id, "still here", 2, 600_000).await.assert_allowed(2, remaining);
    }
    // With the right name, it is accepted again.
    cluster.kill(stranger);
    cluster.wipe(stranger);
    cluster.reconfigure(stranger, "cluster = \"other\"", "cluster = \"black-box\"");
    cluster.start_node(stranger).await;
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_leader_says_that_it_leads() {
    let cluster = TestCluster::start().await;
    wait_until("the leader has the header, and no other node", async || {
        let leader = cluster.leader().await;
        for id in cluster.api().ids() {
            let response = cluster.api().check(id, "u", 1, 1000).await;
            if response.headers.contains_key("tallykeep-leader") != (id == leader) {
                return Err(format!("node {id}: {:?}", response.headers));
            }
        }
        Ok(())
    })
    .await;
}
