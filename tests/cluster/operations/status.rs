//! `tallykeep status` finds real faults. The rules have unit tests, and `resilience/clock.rs` tests wrong clocks.

use std::ffi::OsStr;
use std::fs;
use std::time::{Duration, SystemTime};

use axum::http::StatusCode;
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};

use crate::audit::witnesses::{Mode, TestWitness};
use crate::support::{Ports, Setup, Shim, TestCluster, make_certificates, run_with, wait_until};

/// Without a reserve, the disk that the tests run on causes a warning at most.
const NO_RESERVE: &str = "storage = { disk_reserve_bytes = 0 }";

/// Without a token, `--wait-ready` reports only readiness. These clusters accept any token.
fn any_token() -> [(&'static str, &'static OsStr); 1] {
    [("TALLYKEEP_TOKEN", OsStr::new("any"))]
}

/// Waits until the command exits with `code`, and has printed all of `parts`. Returns its output.
async fn says(arguments: &[&str], code: i32, parts: &[&str]) -> String {
    says_with(&[], arguments, code, parts).await
}

async fn says_with(
    environment: &[(&str, &OsStr)],
    arguments: &[&str],
    code: i32,
    parts: &[&str],
) -> String {
    wait_until(&format!("status {arguments:?} says {parts:?}"), async || {
        let (exit, out, err) =
            run_with(&[&["status"], arguments].concat(), environment).output().await;
        let is_said = exit == Some(code) && parts.iter().all(|part| out.contains(part));
        if is_said { Ok(out) } else { Err(format!("{exit:?}\n{out}{err}")) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_endpoint_shows_the_faults_of_all_members() {
    let mut cluster = TestCluster::start_as(Setup::with(NO_RESERVE)).await;
    let api = cluster.api().clone();
    let first = ["--endpoint", api.url(1)];
    says(
        &first,
        0,
        &[api.url(2), api.url(3), "no backups are scheduled", "\nThe cluster can lose a node.\n"],
    )
    .await;
    let https = api.url(1).replace("http:", "https:");
    make_certificates(&cluster.dir().join("certs"), 1);
    let ca = cluster.dir().join("certs/ca.crt");
    says(&["--endpoint", &https, "--ca", ca.to_str().unwrap()], 3, &["does not speak TLS"]).await;

    cluster.kill(3);
    says(&first, 1, &["critical: node 3: down", "cannot lose a node now: it needs nodes 1, 2."])
        .await;
    let report = says(&[&first[..], &["--json"]].concat(), 1, &[r#""kind":"down""#]).await;
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!(
        (&report["canLoseNode"], &report["nodes"][2]["ready"]),
        (&json!(false), &json!(false))
    );
    says(&[&first[..], &["--wait-ready", "30s"]].concat(), 0, &[api.url(1)]).await;

    cluster.reconfigure(3, "disk_reserve_bytes = 0", "disk_reserve_bytes = 1000000000000000000");
    cluster.expect("the disk is full");
    cluster.restart(3);
    says(&first, 1, &["critical: node 3: the disk is full", "cannot lose a node"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_for_a_restarted_node_reports_no_broken_link() {
    let mut cluster = TestCluster::start_as(Setup::with(NO_RESERVE)).await;
    let api = cluster.api().clone();
    for (id, other) in [(1, 2), (2, 3), (3, 1)] {
        let wait_for = |id| ["status", "--wait-ready", "60s", "--endpoint", api.url(id)];
        cluster.kill(id);
        says_with(&any_token(), &wait_for(other)[1..], 0, &[&format!("node {id}: down")]).await;
        cluster.restart(id);
        let (code, report, _) = run_with(&wait_for(id), &any_token()).output().await;
        assert!(code == Some(0) && !report.contains("cannot reach"), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_is_reached_in_one_direction_only() {
    let mut cluster = TestCluster::start_as(Setup::with(NO_RESERVE)).await;
    // Node 3 calls the others, but does not listen where they call it.
    let elsewhere = Ports::reserve(1);
    cluster.kill(3);
    let listens = format!("peer_listen = \"127.0.0.1:{}\"\nstorage =", elsewhere.numbers()[0]);
    cluster.reconfigure(3, "storage =", &listens);
    cluster.restart(3);
    let peer = cluster.peer_address(3);
    let line =
        format!("nodes 1, 2: cannot reach node 3 at {peer}, though the other direction works");
    says(&["--endpoint", cluster.api().url(1)], 1, &[&line, "cannot lose a node"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_disk_hangs_is_no_redundancy() {
    let mut cluster = TestCluster::start_as(Setup::with(NO_RESERVE)).await;
    let (shim, switch) =
        (Shim::compile("support/shims/hanging_disk.c"), cluster.dir().join("hangs"));
    let hanging = cluster.a_follower().await;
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
    says(&endpoint, 1, &[&line, "cannot lose a node now"]).await;
    fs::remove_file(&switch).unwrap();
    says(&endpoint, 0, &["The cluster can lose a node."]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mixed_versions_are_a_warning() {
    let mut cluster = TestCluster::prepare(Setup::with(&format!("version_max = 2\n{NO_RESERVE}")));
    cluster.reconfigure(2, "version_max = 2", "version_max = 1");
    cluster.ids().into_iter().for_each(|id| cluster.restart(id));
    says(&["--endpoint", cluster.api().url(1)], 0, &["node 2: supports command version 1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_mistake_with_tls_or_tokens_has_its_own_sentence() {
    let setup = Setup { nodes: 1, tls: true, tokens: true, ..Setup::with(NO_RESERVE) };
    let cluster = TestCluster::start_as(setup).await;
    make_certificates(&cluster.dir().join("other"), 1);
    let path = |name: &str| cluster.dir().join(name).to_str().unwrap().to_owned();
    let (url, ca, token) = (cluster.api().url(1), path("certs/ca.crt"), cluster.operator());
    let body = json!({"name": "app", "scopes": ["check"]}).to_string();
    let weak = cluster.api().post(1, "/admin/tokens", body).await.json();
    for (url, ca, token, code, sentence) in [
        (url, &ca, token, 0, "that takes 3 voters, and it has 1."),
        (url, &path("other/ca.crt"), token, 3, "a CA that this command does not trust"),
        (&url.replace("127.0.0.1", "localhost"), &ca, token, 3, "is for another name"),
        (&url.replace("https:", "http:"), &ca, token, 3, "use https://"),
        (url, &ca, "", 4, "a token is required"),
        (url, &ca, "tk_0011223344556677_00", 4, "the token is unknown, expired or revoked"),
        (url, &ca, weak["token"].as_str().unwrap(), 4, "does not have the scope"),
    ] {
        says(&["--endpoint", url, "--ca", ca, "--token", token], code, &[sentence]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_that_expires_soon_and_then_has_expired() {
    let mut cluster =
        TestCluster::prepare(Setup { nodes: 1, tls: true, ..Setup::with(NO_RESERVE) });
    // Self-signed, so it is its own CA.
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
    says(&arguments, 1, &["critical: node 1: the certificate expires in 0 days"]).await;

    // The command's clock is two days ahead.
    let (shim, shift) =
        (Shim::compile("../../tools/compare/wallclock.c"), cluster.dir().join("clock"));
    fs::write(&shift, (2 * 86_400 * 1_000_000_000_u64).to_ne_bytes()).unwrap();
    let later = [("LD_PRELOAD", shim.path().as_os_str()), ("BENCH_CLOCK", shift.as_os_str())];
    says_with(&later, &arguments, 3, &["the certificate has expired"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_witness_that_rejects_until_it_cosigns() {
    let witness = TestWitness::start(1).await;
    witness.set(Mode::Refusing(StatusCode::NOT_FOUND));
    let settings = format!("{NO_RESERVE}\n{}", witness.settings);
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::with(&settings) }).await;
    let arguments = ["--endpoint", cluster.api().url(1)];
    says(&arguments, 0, &["warning: the witness outside.example/w1 declines to cosign"]).await;
    witness.set(Mode::Honest);
    wait_until("the warning is gone", async || {
        let output = says(&arguments, 0, &[]).await;
        if output.contains("witness") { Err(output) } else { Ok(()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_that_cannot_be_written() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let url = format!("file://{}", file.path().display());
    let settings = format!("{NO_RESERVE}\nbackups = {{ url = \"{url}\", interval = \"1s\" }}");
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::with(&settings) }).await;
    let line = "node 1: the last backup has failed (cannot create the directory";
    says(&["--endpoint", cluster.api().url(1)], 1, &["critical: node 1: there is no backup", line])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_archive_that_cannot_be_written_is_a_problem_until_it_can() {
    let dir = tempfile::tempdir().unwrap();
    // A file is where the parent of the archive's directory should be.
    let mount = dir.path().join("mount");
    fs::write(&mount, "").unwrap();
    let url = format!("file://{}/archive", mount.display());
    let settings = format!("{NO_RESERVE}\narchive = {{ url = \"{url}\" }}");
    let cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::with(&settings) }).await;
    let (api, arguments) = (cluster.api(), ["--endpoint", cluster.api().url(1)]);
    says(&arguments, 1, &["critical: node 1: the archive fails (", "#archive_fails"]).await;
    assert!(api.has_finding(1, "archive_fails").await);

    fs::remove_file(&mount).unwrap();
    fs::create_dir(&mount).unwrap();
    says(&arguments, 0, &[]).await;
    assert!(!api.has_finding(1, "archive_fails").await);
}
