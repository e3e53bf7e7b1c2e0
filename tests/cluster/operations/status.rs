//! Tests that `tallykeep status` detects faults in real clusters. Unit tests cover the individual
//! diagnostic rules, and `resilience/clock.rs` covers clock faults.

use std::ffi::OsStr;
use std::fs;
use std::time::{Duration, SystemTime};

use axum::http::StatusCode;
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};

use crate::audit::witnesses::{Mode, TestWitness};
use crate::support::{Ports, Setup, Shim, TestCluster, make_certificates, run_with, wait_until};

/// Disables the minimum of free disk space, so that these tests also pass on a nearly full disk.
const NO_RESERVE: &str = "storage = { disk_reserve_bytes = 0 }";

/// Returns an environment with a dummy token, because `status --wait-ready` prints its full report
/// only if it has a token. Authentication is disabled in these clusters, so any value works.
fn any_token() -> [(&'static str, &'static OsStr); 1] {
    [("TALLYKEEP_TOKEN", OsStr::new("any"))]
}

/// Reruns `tallykeep status` until it exits with `code` and prints all of `parts`. Returns that
/// output.
async fn wait_for_status(arguments: &[&str], code: i32, parts: &[&str]) -> String {
    wait_for_status_with(&[], arguments, code, parts).await
}

async fn wait_for_status_with(
    environment: &[(&str, &OsStr)],
    arguments: &[&str],
    code: i32,
    parts: &[&str],
) -> String {
    wait_until(&format!("status {arguments:?} prints {parts:?}"), async || {
        let (exit, stdout, stderr) =
            run_with(&[&["status"], arguments].concat(), environment).output().await;
        let is_expected = exit == Some(code) && parts.iter().all(|part| stdout.contains(part));
        if is_expected { Ok(stdout) } else { Err(format!("{exit:?}\n{stdout}{stderr}")) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_faults_of_other_members_when_given_only_one_endpoint() {
    let mut cluster = TestCluster::start_as(Setup::with(NO_RESERVE)).await;
    let api = cluster.api().clone();
    let first = ["--endpoint", api.url(1)];
    wait_for_status(
        &first,
        0,
        &[api.url(2), api.url(3), "no backups are scheduled", "\nThe cluster can lose a node.\n"],
    )
    .await;
    let https = api.url(1).replace("http:", "https:");
    make_certificates(&cluster.dir().join("certs"), 1);
    let ca = cluster.dir().join("certs/ca.crt");
    wait_for_status(
        &["--endpoint", &https, "--ca", ca.to_str().unwrap()],
        3,
        &["does not speak TLS"],
    )
    .await;

    cluster.kill(3);
    wait_for_status(
        &first,
        1,
        &["critical: node 3: down", "cannot lose a node now: it needs nodes 1, 2."],
    )
    .await;
    let report =
        wait_for_status(&[&first[..], &["--json"]].concat(), 1, &[r#""kind":"down""#]).await;
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!(
        (&report["canLoseNode"], &report["nodes"][2]["ready"]),
        (&json!(false), &json!(false))
    );
    wait_for_status(&[&first[..], &["--wait-ready", "30s"]].concat(), 0, &[api.url(1)]).await;

    cluster.reconfigure(3, "disk_reserve_bytes = 0", "disk_reserve_bytes = 1000000000000000000");
    cluster.expect("the disk is full");
    cluster.restart(3);
    wait_for_status(&first, 1, &["critical: node 3: the disk is full", "cannot lose a node"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_no_unreachable_peer_after_waiting_for_a_restarted_node_to_be_ready() {
    let mut cluster = TestCluster::start_as(Setup::with(NO_RESERVE)).await;
    let api = cluster.api().clone();
    for (id, other) in [(1, 2), (2, 3), (3, 1)] {
        let wait_for = |id| ["status", "--wait-ready", "60s", "--endpoint", api.url(id)];
        cluster.kill(id);
        wait_for_status_with(
            &any_token(),
            &wait_for(other)[1..],
            0,
            &[&format!("node {id}: down")],
        )
        .await;
        cluster.restart(id);
        let (code, report, _) = run_with(&wait_for(id), &any_token()).output().await;
        assert!(code == Some(0) && !report.contains("cannot reach"), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_a_peer_that_is_reachable_in_only_one_direction() {
    let mut cluster = TestCluster::start_as(Setup::with(NO_RESERVE)).await;
    // Node 3 can connect to its peers, but listens on a different port than the one that they dial.
    let other_port = Ports::reserve(1);
    cluster.kill(3);
    let listen_setting =
        format!("peer_listen = \"127.0.0.1:{}\"\nstorage =", other_port.numbers()[0]);
    cluster.reconfigure(3, "storage =", &listen_setting);
    cluster.restart(3);
    let peer = cluster.peer_address(3);
    let line =
        format!("nodes 1, 2: cannot reach node 3 at {peer}, though the other direction works");
    wait_for_status(&["--endpoint", cluster.api().url(1)], 1, &[&line, "cannot lose a node"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_lost_redundancy_when_a_follower_disk_hangs() {
    let mut cluster = TestCluster::start_as(Setup::with(NO_RESERVE)).await;
    let (shim, switch) =
        (Shim::compile("support/shims/hanging_disk.c"), cluster.dir().join("hangs"));
    let hanging = cluster.follower().await;
    cluster.terminate(hanging).await;
    let environment =
        [("LD_PRELOAD", shim.path().as_os_str()), ("HANGS_WHILE", switch.as_os_str())];
    cluster.restart_with(hanging, &environment);
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let endpoint = ["--endpoint", cluster.api().url(leader)];

    fs::write(&switch, "").unwrap();
    cluster.api().check(leader, "u", 5, 60_000).await.assert_allowed(5, 4);
    let line = format!("critical: node {hanging}: the disk hangs");
    wait_for_status(&endpoint, 1, &[&line, "cannot lose a node now"]).await;
    fs::remove_file(&switch).unwrap();
    wait_for_status(&endpoint, 0, &["The cluster can lose a node."]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_the_releases_and_what_the_upgrade_waits_for() {
    let mut cluster =
        TestCluster::start_as(Setup::with(&format!("version_max = 5\n{NO_RESERVE}"))).await;
    let api = cluster.api().clone();
    let first = ["--endpoint", api.url(1)];
    let release = env!("CARGO_PKG_VERSION");
    let pinned = |id| format!("node {id}, which sets version_max = 5");
    wait_for_status(&first, 0, &[release, &pinned(1), &pinned(2), &pinned(3), "can lose a node"])
        .await;

    cluster.kill(3);
    // With `--wait-ready`, only node 1 is queried, so it has to relay the release of node 2.
    let arguments = [&first[..], &["--json", "--wait-ready", "30s"]].concat();
    let absent = "node 3, which does not respond";
    let report = wait_for_status_with(&any_token(), &arguments, 0, &[&pinned(2), absent]).await;
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!(report["nodes"][1]["release"], release);
    assert_eq!(report["nodes"][2]["release"], Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_a_distinct_message_for_each_tls_or_token_error() {
    let setup = Setup { nodes: 1, tls: true, tokens: true, ..Setup::with(NO_RESERVE) };
    let cluster = TestCluster::start_as(setup).await;
    make_certificates(&cluster.dir().join("other"), 1);
    let path = |name: &str| cluster.dir().join(name).to_str().unwrap().to_owned();
    let (url, ca, token) = (cluster.api().url(1), path("certs/ca.crt"), cluster.operator());
    let body = json!({"name": "app", "scopes": ["check"]}).to_string();
    let check_token = cluster.api().post(1, "/admin/tokens", body).await.json();
    for (url, ca, token, code, message) in [
        (url, &ca, token, 0, "that takes 3 voters, and it has 1."),
        (url, &path("other/ca.crt"), token, 3, "a CA that this command does not trust"),
        (&url.replace("127.0.0.1", "localhost"), &ca, token, 3, "is for another name"),
        (&url.replace("https:", "http:"), &ca, token, 3, "use https://"),
        (url, &ca, "", 4, "a token is required"),
        (url, &ca, "tk_0011223344556677_00", 4, "the token is unknown, expired or revoked"),
        (url, &ca, check_token["token"].as_str().unwrap(), 4, "does not have the scope"),
    ] {
        wait_for_status(&["--endpoint", url, "--ca", ca, "--token", token], code, &[message]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_expiring_and_expired_certificates() {
    let mut cluster =
        TestCluster::prepare(Setup { nodes: 1, tls: true, ..Setup::with(NO_RESERVE) });
    // The certificate is self-signed, so it also serves as the CA.
    let (mut params, key) =
        (CertificateParams::new(["127.0.0.1".into()]).unwrap(), KeyPair::generate().unwrap());
    params.not_after = (SystemTime::now() + Duration::from_secs(86_400)).into();
    let ca = cluster.dir().join("short.crt");
    fs::write(&ca, params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(cluster.dir().join("short.key"), key.serialize_pem()).unwrap();
    let files = |name| format!("[tls.clients]\ncertificate = \"{name}.crt\"\nkey = \"{name}.key\"");
    cluster.reconfigure(1, &files("certs/node1"), &files("short"));
    cluster.expect("certificate");
    cluster.restart(1);
    let arguments = ["--endpoint", cluster.api().url(1), "--ca", ca.to_str().unwrap()];
    wait_for_status(&arguments, 1, &["critical: node 1: the certificate expires in 0 days"]).await;

    // Run the command with its clock two days ahead, so that it sees the certificate as expired.
    let (shim, shift) = (Shim::compile("../support/wallclock.c"), cluster.dir().join("clock"));
    fs::write(&shift, (2 * 86_400 * 1_000_000_000_u64).to_ne_bytes()).unwrap();
    let later = [("LD_PRELOAD", shim.path().as_os_str()), ("BENCH_CLOCK", shift.as_os_str())];
    wait_for_status_with(&later, &arguments, 3, &["the certificate has expired"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_warns_while_an_outside_witness_refuses_to_cosign_the_audit_ledger() {
    let witness = TestWitness::start(1).await;
    witness.set(Mode::Rejecting(StatusCode::NOT_FOUND));
    let settings = format!("{NO_RESERVE}\n{}", witness.settings);
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::with(&settings) }).await;
    let arguments = ["--endpoint", cluster.api().url(1)];
    wait_for_status(&arguments, 0, &["warning: the witness outside.example/w1 declines to cosign"])
        .await;
    witness.set(Mode::Honest);
    wait_until("the warning is gone", async || {
        let output = wait_for_status(&arguments, 0, &[]).await;
        if output.contains("witness") { Err(output) } else { Ok(()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_failed_backups() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let url = format!("file://{}", file.path().display());
    let settings = format!("{NO_RESERVE}\nbackups = {{ url = \"{url}\", interval = \"1s\" }}");
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::with(&settings) }).await;
    let line = "node 1: the last backup has failed (cannot create the directory";
    wait_for_status(
        &["--endpoint", cluster.api().url(1)],
        1,
        &["critical: node 1: there is no backup", line],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_an_unwritable_archive_until_it_recovers() {
    let dir = tempfile::tempdir().unwrap();
    // A regular file takes the place of the archive's parent directory, so the archive cannot be created.
    let mount = dir.path().join("mount");
    fs::write(&mount, "").unwrap();
    let url = format!("file://{}/archive", mount.display());
    let settings = format!("{NO_RESERVE}\narchive = {{ url = \"{url}\" }}");
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::with(&settings) }).await;
    let (api, arguments) = (cluster.api(), ["--endpoint", cluster.api().url(1)]);
    wait_for_status(&arguments, 1, &["critical: node 1: the archive fails (", "#archive_fails"])
        .await;
    assert!(api.has_finding(1, "archive_fails").await);

    fs::remove_file(&mount).unwrap();
    fs::create_dir(&mount).unwrap();
    wait_for_status(&arguments, 0, &[]).await;
    assert!(!api.has_finding(1, "archive_fails").await);
}
