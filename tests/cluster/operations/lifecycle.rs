//! Tests starting and stopping real nodes: first starts, graceful shutdowns and startup errors.

use std::net::TcpListener;
use std::time::Duration;

use crate::support::{
    Api, Cause, Failure, Load, Ports, Record, Setup, Shim, TestCluster, is_free, run, wait_until,
};

/// The number of concurrent clients that generate load.
const WORKERS: usize = 12;
/// The number of requests that must be acknowledged between two steps of a test.
const REQUESTS_PER_STEP: u64 = 200;

/// The nodes wait until all three are running, and then form a single cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_start_in_any_order_form_one_cluster() {
    let mut cluster = TestCluster::prepare(Setup::default());
    let api = cluster.api().clone();
    for (position, id) in [3, 1].into_iter().enumerate() {
        cluster.restart(id);
        api.wait_status(id, "/healthz", 200).await;
        cluster.wait_logged(id, "waiting for all nodes").await;
        // No leader may be elected while node 2 is missing, so each check waits until its deadline
        // and then fails.
        for id in &[3, 1][..=position] {
            let check = api.check(*id, "early", 1, 1000).await;
            check.problem(503, "no_leader");
            api.get(*id, "/readyz").await.problem(503, "no_leader");
            let report = cluster.report(*id).await.expect("a report");
            assert!(report["leader"].is_null(), "{report}");
        }
    }
    // Kill and restart node 1 while it waits for node 2. That must not prevent the cluster from
    // forming.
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
        load.progress(REQUESTS_PER_STEP).await;
        assert_stops_promptly(&mut cluster, id).await;
        load.progress(REQUESTS_PER_STEP).await;
        cluster.start_node(id).await;
    }
    load.progress(REQUESTS_PER_STEP).await;
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    assert_no_request_failed(&record, &cluster.ids());
    record.verify(cluster.api(), cluster.follower().await, true).await;
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_was_stopped_keeps_its_data() {
    let mut cluster = TestCluster::start().await;
    let load = Load::start(cluster.api(), &cluster.ids(), WORKERS);
    load.progress(REQUESTS_PER_STEP).await;
    let record = load.stop().await;
    assert!(record.failures.is_empty(), "{:?}", record.failures);
    for id in cluster.ids() {
        // The last nodes to stop cannot hand over the leadership, but must still exit promptly.
        assert_stops_promptly(&mut cluster, id).await;
    }
    for id in [2, 3, 1] {
        cluster.restart(id);
    }
    cluster.wait_ready().await;
    cluster.assert_equal_state().await;
    record.verify(cluster.api(), 1, true).await;
    for id in cluster.ids() {
        let log = cluster.log(id);
        assert_eq!(log.matches("was recreated").count(), 0, "a node must reuse its data: {log}");
    }
}

/// Stops a node with SIGTERM, and asserts that it exits with code 0 within five seconds.
async fn assert_stops_promptly(cluster: &mut TestCluster, id: u64) {
    let (status, elapsed) = cluster.terminate(id).await;
    assert_eq!(status.code(), Some(0), "{status}");
    assert!(elapsed < Duration::from_secs(5), "node {id} took {elapsed:?} to stop");
}

/// Asserts that the only failures are those that a graceful shutdown of the `stopped` nodes may
/// cause:
///
/// - a refused connection;
/// - a cleanly closed connection, at most once per client and shutdown.
fn assert_no_request_failed(record: &Record, stopped: &[u64]) {
    let is_expected = |failure: &Failure| {
        stopped.contains(&failure.node)
            && matches!(failure.cause, Cause::NotConnected | Cause::Closed)
    };
    let unexpected: Vec<_> =
        record.failures.iter().filter(|failure| !is_expected(failure)).collect();
    assert!(unexpected.is_empty(), "{unexpected:?}");
    let closed = record.failures.iter().filter(|failure| failure.cause == Cause::Closed).count();
    assert!(closed <= WORKERS * stopped.len(), "{closed} connections were closed");
}

/// The process may exit while another thread is still closing a RocksDB database. That must neither
/// crash the process nor block its exit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_exits_cleanly_when_files_close_slowly() {
    let shim = Shim::compile("support/shims/slow_close.c");
    let mut cluster = TestCluster::start_single().await;
    cluster.kill(1);
    cluster.restart_with(1, &[("LD_PRELOAD", shim.path().as_os_str())]);
    cluster.wait_ready().await;
    assert_stops_promptly(&mut cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_serves_requests_even_if_it_is_not_permitted_to_set_thread_priorities() {
    let shim = Shim::compile("support/shims/no_priorities.c");
    let mut cluster = TestCluster::start_single().await;
    cluster.kill(1);
    cluster.restart_with(1, &[("LD_PRELOAD", shim.path().as_os_str())]);
    cluster.wait_ready().await;
    assert!(cluster.log(1).contains("cannot lower the priority"));
    cluster.api().check(1, "u", 3, 600_000).await.assert_allowed(3, 2);
}

/// The Helm chart listens at `[::]` in every Kubernetes cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_listens_at_all_ipv6_addresses_serves_ipv4_even_without_ipv6() {
    let shim = Shim::compile("support/shims/no_ipv6.c");
    let setup = Setup { nodes: 1, tls: true, tokens: true, ..Setup::default() };
    let mut cluster = TestCluster::start_as(setup).await;
    let (_, port) = cluster.api().url(1).rsplit_once(':').unwrap();
    let address = format!("[::]:{port}");
    let listen = ("TALLYKEEP__HTTP_LISTEN", address.as_ref());
    for environment in [&[listen][..], &[listen, ("LD_PRELOAD", shim.path().as_os_str())]] {
        cluster.kill(1);
        cluster.restart_with(1, environment);
        cluster.wait_ready().await;
    }
    cluster.api().check(1, "u", 3, 600_000).await.assert_allowed(3, 2);
}

/// `systemctl reload` sends SIGHUP to reload the certificates. A node without TLS must handle the
/// signal too, because SIGHUP terminates a process by default.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_tls_certificates_keeps_running_after_sighup() {
    let mut cluster = TestCluster::start_single().await;
    cluster.send_sighup(1);
    assert_stops_promptly(&mut cluster, 1).await;
}

/// `tallykeep dev` starts one node on a fixed default port, without a configuration. If that port is in use on this
/// machine, the test checks the error message instead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_command_starts_a_single_node_if_its_default_port_is_free() {
    let is_port_free = is_free(7001);
    let mut dev = run(&["dev"]);
    if !is_port_free {
        dev.fails(1, "cannot listen for").await;
        return;
    }
    let api = Api::new(vec!["http://127.0.0.1:7001".to_owned()]);
    api.wait_status(1, "/readyz", 200).await;
    api.check(1, "u", 3, 600_000).await.assert_allowed(3, 2);
    api.log(1, r#"{"type":"t","action":"a"}"#).await;
    assert!(dev.dir().join(".tallykeep").is_dir(), "the data is in the working directory");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_startup_reports_the_cause_and_exits_with_code_1() {
    let mut cluster = TestCluster::prepare(Setup { nodes: 1, ..Setup::default() });
    let config = cluster.config(1).to_owned();
    let file = config.to_str().expect("a UTF-8 path").to_owned();
    let text = std::fs::read_to_string(&config).expect("a configuration");
    let assert_fails = async |arguments: &[&str], parts: &[&str]| {
        let (code, stdout, stderr) = run(arguments).output().await;
        assert_eq!(code, Some(1), "{stderr}");
        assert_eq!(stdout, "");
        for part in parts {
            assert!(stderr.contains(part), "{part} in: {stderr}");
        }
        assert!(!stderr.contains("panicked"), "{stderr}");
    };

    // The node does not start if one of its ports is in use.
    let addresses: Vec<String> = text
        .lines()
        .filter_map(|line| line.split_once("= \"127.0.0.1:"))
        .map(|(_, port)| format!("127.0.0.1:{}", port.trim_end_matches('"')))
        .collect();
    let [clients, peers] = &addresses[..] else { panic!("two addresses in {text}") };
    for (audience, address) in [("clients", clients), ("peers", peers)] {
        let listener = TcpListener::bind(address).expect("a reserved port");
        let message = format!("cannot listen for {audience} on {address}");
        assert_fails(&["serve", "--config", &file], &[&message]).await;
        drop(listener);
    }

    // The node does not start with a missing or invalid configuration file.
    let dir = tempfile::tempdir().expect("a temporary directory");
    let wrong = dir.path().join("wrong.toml");
    let path = wrong.to_str().expect("a UTF-8 path").to_owned();
    assert_fails(&["serve", "--config", &path], &["wrong.toml"]).await;
    std::fs::write(&wrong, format!("retenion = \"30d\"\n{text}")).expect("a temporary file");
    assert_fails(&["serve", "--config", &path], &["retenion", "wrong.toml"]).await;
    // The node does not start if the path of its data directory is a regular file.
    let data = dir.path().join("file");
    std::fs::write(&data, "no folder").expect("a temporary file");
    let data = data.to_str().expect("a UTF-8 path").to_owned();
    assert_fails(&["serve", "--config", &file, "--data", &data], &[&data]).await;

    // `--data` overrides the configured data directory.
    let moved = dir.path().join("moved");
    let arguments = ["serve", "--config", &file, "--data", moved.to_str().expect("UTF-8")];
    let _node = run(&arguments);
    let api = cluster.api();
    api.wait_status(1, "/readyz", 200).await;
    assert!(moved.is_dir());
    // Two processes would corrupt a shared data directory, so the second process is rejected.
    let other = Ports::reserve(2);
    let mut other_config = text;
    for (port, address) in other.numbers().iter().zip([clients, peers]) {
        other_config = other_config.replace(address, &format!("127.0.0.1:{port}"));
    }
    std::fs::write(&wrong, other_config).expect("a temporary file");
    let moved = moved.to_str().expect("UTF-8");
    assert_fails(&["serve", "--config", &path, "--data", moved], &[moved]).await;
    assert_eq!(api.get(1, "/readyz").await.status, 200);
}

/// Restarts a follower with a different cluster name. The other nodes must reject it and keep
/// serving requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_cluster_is_rejected() {
    let mut cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    let foreign_node = cluster.follower().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != foreign_node).collect();
    cluster.kill(foreign_node);
    cluster.wipe(foreign_node);
    cluster.reconfigure(foreign_node, "cluster = \"black-box\"", "cluster = \"other\"");
    cluster.restart(foreign_node);
    for id in &others {
        wait_until(&format!("node {id} rejects the foreign node"), async || {
            let response = api.try_get(foreign_node, "/healthz").await;
            response.map_err(|error| error.to_string())?;
            let log = cluster.log(*id);
            let has_rejected = log.contains("rejected a peer") && log.contains("not \\\"other\\\"");
            if has_rejected { Ok(()) } else { Err(log) }
        })
        .await;
        // A report can still contain the status from just before the node was killed.
        wait_until(&format!("node {id} reports the foreign node as unreachable"), async || {
            let report = cluster.report(*id).await?;
            let member = &report["nodes"][foreign_node as usize - 1];
            let is_unreachable = member["role"] == "unreachable" && member["ready"] == false;
            if is_unreachable { Ok(()) } else { Err(report.to_string()) }
        })
        .await;
    }
    api.get(foreign_node, "/readyz").await.problem(503, "no_leader");
    api.check(foreign_node, "stranger", 1, 1000).await.problem(503, "no_leader");
    for (id, remaining) in others.iter().zip([1, 0]) {
        api.check(*id, "still here", 2, 600_000).await.assert_allowed(2, remaining);
    }
    // With the correct cluster name, the node is accepted again.
    cluster.kill(foreign_node);
    cluster.wipe(foreign_node);
    cluster.reconfigure(foreign_node, "cluster = \"other\"", "cluster = \"black-box\"");
    cluster.start_node(foreign_node).await;
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_leader_sets_the_leader_header() {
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
