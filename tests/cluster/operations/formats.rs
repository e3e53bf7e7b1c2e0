//! Tests that this build reads, or cleanly rejects, the files of earlier releases. See `tests/data/formats/README.md`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tallykeep_primitives::month::Month;

use super::backup::restore_nodes;
use super::exchanges::{Exchange, store_samples, store_samples_since_0_7};
use crate::audit::archive::wait_files_containing;
use crate::support::{Ports, Setup, Shim, TestCluster, now_ms, run, wait_until};

pub(super) const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/formats");

/// The contents of `responses.json`.
#[derive(Serialize, Deserialize)]
pub(super) struct Responses {
    /// When the recording finished, in ms since the Unix epoch.
    at_ms: u64,
    exchanges: Vec<Exchange>,
}

impl Responses {
    /// Writes `exchanges` to a new sample of `release`.
    pub(super) fn write(release: &Path, file: &str, exchanges: Vec<Exchange>) {
        let text = serde_json::to_string_pretty(&Self { at_ms: now_ms(), exchanges }).unwrap();
        fs::write(new_sample_path(release, file), text + "\n").unwrap();
    }

    /// Starts all nodes, and asserts that each returns the responses in `sample`. The nodes' clocks are set back to the time
    /// of the recording, so that no data has expired.
    pub(super) async fn assert_repeated(cluster: &mut TestCluster, sample: &Path) {
        let Self { at_ms, exchanges } = serde_json::from_slice(&fs::read(sample).unwrap()).unwrap();
        let shim = Shim::compile("../support/wallclock.c");
        let (shift, shift_ms) = (cluster.dir().join("clock"), at_ms.wrapping_sub(now_ms()));
        fs::write(&shift, shift_ms.wrapping_mul(1_000_000).to_ne_bytes()).unwrap();
        let environment =
            [("LD_PRELOAD", shim.path().as_os_str()), ("BENCH_CLOCK", shift.as_os_str())];
        for id in cluster.ids() {
            cluster.restart_with(id, &environment);
        }
        cluster.wait_ready().await;
        for id in cluster.ids() {
            for exchange in &exchanges {
                exchange.assert_repeats(cluster.api(), id).await;
            }
        }
    }
}

/// Returns every release directory that contains `file`.
pub(super) fn find_releases(file: &str) -> Vec<PathBuf> {
    let dirs = fs::read_dir(RELEASES).unwrap().map(|entry| entry.unwrap().path());
    let dirs: Vec<_> = dirs.filter(|dir| dir.join(file).exists()).collect();
    assert!(!dirs.is_empty(), "a release has samples");
    dirs
}

/// Returns the directory for the samples of this version.
pub(super) fn current_release() -> PathBuf {
    Path::new(RELEASES).join(env!("CARGO_PKG_VERSION"))
}

/// Returns the path for a new sample of `release`.
fn new_sample_path(release: &Path, file: &str) -> PathBuf {
    let path = release.join(file);
    assert!(!path.exists(), "samples are never replaced");
    path
}

/// Packs `{dir}/{name}` into `{release}/{name}.tar.gz`. Omits RocksDB's `LOG` files, because they
/// contain details of this machine.
pub(super) fn pack(release: &Path, dir: &Path, name: &str) {
    let mut tar = Command::new("tar");
    tar.current_dir(dir).args(["--sparse", "--owner=0", "--group=0", "--exclude=LOG*", "-czf"]);
    tar.arg(new_sample_path(release, &format!("{name}.tar.gz"))).arg(name);
    assert!(tar.status().unwrap().success());
}

/// Extracts a sample into `dir`.
pub(super) fn unpack(sample: &Path, dir: &Path) {
    let mut tar = Command::new("tar");
    tar.current_dir(dir).args(["--no-same-owner", "-xzf"]).arg(sample);
    assert!(tar.status().unwrap().success());
}

/// Returns the modification time and the contents of `path` and of everything below it. Directories
/// are included, because their modification times reveal files that were created and deleted again.
fn read_tree(path: &Path) -> BTreeMap<PathBuf, (SystemTime, Vec<u8>)> {
    let modified = path.metadata().unwrap().modified().unwrap();
    let bytes = if path.is_dir() { Vec::new() } else { fs::read(path).unwrap() };
    let entries = fs::read_dir(path).into_iter().flatten();
    let descendants = entries.flat_map(|entry| read_tree(&entry.unwrap().path()));
    descendants.chain([(path.to_owned(), (modified, bytes))]).collect()
}

/// Asserts that the command fails, prints migration advice, and changes nothing in `dir`.
async fn assert_rejected(dir: &Path, arguments: &[&str]) {
    let before = read_tree(dir);
    let (code, _, stderr) = run(arguments).output().await;
    assert!(code.is_some_and(|code| code != 0), "{arguments:?}: {stderr}");
    let advice = "`tallykeep export entries.ndjson` with the old program";
    assert!(stderr.contains(advice), "{arguments:?}: {stderr}");
    assert!(read_tree(dir) == before, "{arguments:?} has changed a file");
}

#[tokio::test]
async fn data_directory_in_an_unsupported_old_format_is_rejected_and_left_unchanged() {
    for build in ["0.1.0", "0.2.0"] {
        let mut cluster = TestCluster::prepare(Setup { nodes: 1, ..Setup::default() });
        unpack(&Path::new(RELEASES).join(build).join("rejected/data.tar.gz"), cluster.dir());
        let (data, config) = (cluster.data(1), cluster.config(1).display().to_string());
        let serve = ["serve", "--config", &config];
        assert_rejected(&data, &serve).await;
        assert_rejected(&data, &["recover", "--config", &config, "--unsafe-forget-others"]).await;
        let url = cluster.api().url(1);
        assert_rejected(&data, &["salvage", data.to_str().unwrap(), "out", "--endpoint", url])
            .await;
        // A `CORRUPT` marker file normally makes the node quarantine its data. Data in the old
        // format must still be left untouched.
        fs::write(data.join("CORRUPT"), "").unwrap();
        assert_rejected(&data, &serve).await;
    }
}

#[tokio::test]
async fn backup_in_an_unsupported_old_format_is_rejected_without_changing_any_file() {
    let mut cluster = TestCluster::prepare(Setup { nodes: 1, ..Setup::default() });
    let (dir, config) = (cluster.dir().to_owned(), cluster.config(1).display().to_string());
    let path = |name: &str| dir.join(name).display().to_string();
    // Test both ways to select a backup: by its file name, and by a directory of scheduled backups.
    let directory = path("earliest");
    let file = format!("{directory}/black-box_20261226T193730.267Z_{:032x}_56_node1.tar", 1);
    fs::create_dir(&directory).unwrap();
    fs::copy(format!("{RELEASES}/0.1.0/rejected/backup.tar"), &file).unwrap();
    for sample in ["backups.tar.gz", "recovery.tar.gz"] {
        unpack(&Path::new(RELEASES).join("0.2.0/rejected").join(sample), &dir);
    }
    let (complete, recovery_file) = (path("recovery/backup.tar"), path("recovery/recovery.toml"));
    let ports = Ports::reserve(2);
    let init = [
        "init".to_owned(),
        "--successor".to_owned(),
        "--address=127.0.0.1".to_owned(),
        format!("--http-port={}", ports.numbers()[0]),
        format!("--peer-port={}", ports.numbers()[1]),
        format!("--config={}", path("etc/node.toml")),
        format!("--data={}", path("lib/data")),
    ];
    let init = init.each_ref().map(String::as_str);
    for backup in [file.as_str(), &directory, &path("backups"), &complete] {
        assert_rejected(&dir, &["restore", backup, "--check"]).await;
        assert_rejected(&dir, &["restore", backup, "--successor", "--config", &config]).await;
        assert_rejected(&dir, &[&init[..], &["--restore", backup, "--new-keys"]].concat()).await;
    }
    let restore = ["--restore", &complete, "--recovery-file", &recovery_file];
    assert_rejected(&dir, &[&init[..], &restore].concat()).await;
}

/// Verifies `files` with a release's trust policy.
async fn verify(release: &Path, files: &[PathBuf]) -> Result<(), String> {
    let arguments = ["verify".into(), "--trust-policy".into(), release.join("policy")];
    let (code, stdout, stderr) = run(&[&arguments, files].concat()).output().await;
    if code == Some(0) { Ok(()) } else { Err(format!("{files:?}: {stdout}{stderr}")) }
}

#[tokio::test]
async fn audit_proofs_and_archives_from_every_release_still_pass_verification() {
    for release in find_releases("policy") {
        verify(&release, &[release.join("receipt")]).await.unwrap();
        let bundles = ["log.bundle", "ledger.bundle"].map(|file| release.join(file));
        verify(&release, &bundles).await.unwrap();
    }
    for release in find_releases("archive.tar.gz") {
        let dir = tempfile::tempdir().unwrap();
        unpack(&release.join("archive.tar.gz"), dir.path());
        verify(&release, &[dir.path().join("archive")]).await.unwrap();
    }
}

fn single_node() -> Setup {
    Setup { nodes: 1, tokens: true, ..Setup::default() }
}

/// Starts the node, and asserts that it returns the responses recorded for `release`, and accepts new data.
async fn assert_same_responses(cluster: &mut TestCluster, release: &Path) {
    Responses::assert_repeated(cluster, &release.join("responses.json")).await;
    store_samples(cluster.api(), 1, "later").await;
}

#[tokio::test]
async fn data_and_backups_of_each_release_yield_the_responses_recorded_at_that_release() {
    let this_build = tempfile::tempdir().unwrap();
    write_samples_to(this_build.path()).await;
    for release in find_releases("responses.json").into_iter().chain([this_build.path().into()]) {
        let mut cluster = TestCluster::prepare(single_node());
        unpack(&release.join("data1.tar.gz"), cluster.dir());
        assert_same_responses(&mut cluster, &release).await;

        // The node's current ledger must be consistent with the ledger that the old release
        // exported.
        let bundle = cluster.dir().join("ledger.bundle");
        fs::write(&bundle, cluster.api().get(1, "/ledger/tlog/bundle").await.body).unwrap();
        verify(&release, &[release.join("ledger.bundle"), bundle]).await.unwrap();

        let mut cluster = TestCluster::prepare(single_node());
        unpack(&release.join("backups.tar.gz"), cluster.dir());
        let backups = cluster.dir().join("backups");
        restore_nodes(&mut cluster, &[1], &backups).await;
        assert_same_responses(&mut cluster, &release).await;
    }
}

#[tokio::test]
#[ignore = "writes tests/data/formats"]
async fn write_samples_of_storage_formats_for_this_release() {
    write_samples_to(&current_release()).await;
}

async fn write_samples_to(release: &Path) {
    let mut cluster = TestCluster::start_as(single_node()).await;
    let (api, dir) = (cluster.api().clone(), cluster.dir().to_owned());
    // Store two sets of samples to cover both on-disk formats. The first set ends up in RocksDB's
    // SST files, while most of the second set is only in the Raft log.
    let mut exchanges = store_samples(&api, 1, "first").await;
    exchanges.extend(store_samples(&api, 1, "second").await);
    exchanges.extend(store_samples_since_0_7(&api, 1).await);
    // `store_samples` cannot list the month, because it also runs on upgraded data, which has no figures for it.
    let month = format!("/grants?type=first&month={}", Month::containing(now_ms()));
    for path in ["/admin/legal-holds", &month] {
        exchanges.push(Exchange::get(path).record(&api, 1).await);
    }

    let log = "/do/AUDIT_LOGGER/name/proven";
    let id =
        api.log_at(1, &format!("{log}/log"), json!({"type": "t", "action": "a"}).to_string()).await;
    for (file, path) in [
        ("receipt", format!("{log}/proof?id={id}")),
        ("log.bundle", format!("{log}/tlog/bundle")),
        ("ledger.bundle", "/ledger/tlog/bundle".to_owned()),
        ("policy", "/ledger/tlog/policy".to_owned()),
    ] {
        fs::write(new_sample_path(release, file), api.get(1, &path).await.body).unwrap();
    }
    cluster.kill(1);
    pack(release, &dir, "data1");

    let backups = format!("backups.url = \"file://{}/backups\"\n[[nodes]]", dir.display());
    cluster.reconfigure(1, "[[nodes]]", &backups);
    cluster.start_node(1).await;
    wait_until("a backup is complete", async || {
        let entries = api.admin_log(1, &json!({"action": "backup.scheduled"})).await;
        if entries.is_empty() { Err("no backup yet".to_owned()) } else { Ok(()) }
    })
    .await;
    pack(release, &dir, "backups");
    Responses::write(release, "responses.json", exchanges);

    let archive = dir.join("archive");
    fs::create_dir(&archive).unwrap();
    // The binding's own retention would keep its entries out of the archive.
    cluster.command_ok("settings set --binding AUDIT_LOGGER --retention none --yes").await;
    let options = "--retention 1s --usage-retention 1s --yes";
    cluster
        .command_ok(&format!("settings set --archive file://{} {options}", archive.display()))
        .await;
    wait_files_containing(&archive, "user-199", 2).await;
    let files = [archive];
    wait_until("the archive is complete", async || verify(release, &files).await).await;
    cluster.terminate(1).await;
    pack(release, &dir, "archive");
}
