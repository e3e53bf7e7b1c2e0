//! Tests backing up a running cluster, and restoring the backup into a new cluster.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{Load, Setup, TestCluster, run, run_with, wait_until};

/// The number of concurrent clients that generate load.
const WORKERS: usize = 8;
/// The number of requests that must be acknowledged between two steps of a test.
const REQUESTS_PER_STEP: u64 = 200;
const HOUR_MS: u64 = 3_600_000;
/// With this many large entries, a backup does not fit in the socket buffers. A client can then
/// keep its download in progress by not reading it.
const LARGE_ENTRIES: usize = 64;
const LARGE_BYTES: usize = 250_000;

/// Runs `tallykeep backup` against one node and returns its summary.
pub async fn backup(cluster: &TestCluster, node: u64, file: &Path) -> Value {
    let url = cluster.api().url(node);
    let arguments =
        ["backup".as_ref(), file, "--json".as_ref(), "--endpoint".as_ref(), url.as_ref()];
    let stdout = run(&arguments).succeeds().await;
    serde_json::from_str(&stdout).expect("a summary")
}

/// Runs `tallykeep restore` for a node, and returns the exit code, stdout and stderr. The default
/// mode is `--successor` (replace the original cluster). Pass `--drill` in `options` for a
/// rehearsal.
pub async fn restore(
    cluster: &mut TestCluster,
    node: u64,
    file: &Path,
    options: &[&str],
) -> (Option<i32>, String, String) {
    let config = cluster.config(node).to_owned();
    let mut arguments = vec!["restore".as_ref(), file, "--config".as_ref(), &config];
    arguments.extend(options.iter().map(Path::new));
    arguments.extend((!options.contains(&"--drill")).then_some(Path::new("--successor")));
    run(&arguments).output().await
}

/// Restores `file` on each node and asserts success. Returns the stdout of the last restore.
pub async fn restore_nodes(cluster: &mut TestCluster, nodes: &[u64], file: &Path) -> String {
    let mut last = String::new();
    for node in nodes {
        let (code, stdout, stderr) = restore(cluster, *node, file, &[]).await;
        assert_eq!(code, Some(0), "{stdout}{stderr}");
        last = stdout;
    }
    last
}

/// Asserts that [`restore`] fails with `reason` and leaves the data directory unchanged.
pub async fn assert_restore_rejected(
    cluster: &mut TestCluster,
    node: u64,
    file: &Path,
    reason: &str,
) {
    let before = list_paths(&cluster.data(node));
    let (code, stdout, stderr) = restore(cluster, node, file, &[]).await;
    assert_eq!((code, stdout.as_str()), (Some(1), ""), "{stderr}");
    assert!(stderr.contains(reason), "{stderr}");
    assert_eq!(list_paths(&cluster.data(node)), before, "the data directory must be unchanged");
}

/// Returns the sorted paths in a directory, or `None` if it does not exist.
fn list_paths(directory: &Path) -> Option<Vec<PathBuf>> {
    let mut paths: Vec<PathBuf> =
        fs::read_dir(directory).ok()?.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    Some(paths)
}

/// Waits until the node's `incoming` directory is empty. Each backup creates a temporary RocksDB
/// checkpoint there.
async fn wait_until_checkpoints_removed(cluster: &TestCluster, node: u64) {
    let incoming = cluster.data(node).join("incoming");
    wait_until(&format!("node {node} has removed its checkpoints"), async || {
        match list_paths(&incoming) {
            Some(left) if left.is_empty() => Ok(()),
            left => Err(format!("{left:?}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_cluster_has_the_state_of_the_original() {
    let files = TempDir::new().expect("a directory");
    let mut old = TestCluster::start().await;
    let api = old.api().clone();
    api.check(1, "counted", 10, HOUR_MS).await.assert_allowed(10, 9);
    let reset_ms = api.check(2, "counted", 10, HOUR_MS).await.assert_allowed(10, 8);
    let id = api.log(3, json!({"type": "kept", "action": "a"}).to_string()).await;
    old.assert_equal_state().await;
    let report = old.report(1).await.expect("a report");

    let mut state_hash = Value::Null;
    let (leader, follower) = (old.leader().await, old.follower().await);
    let file = files.path().join("backup.tar");
    for node in [leader, follower] {
        let file = files.path().join(format!("of-{node}.tar"));
        let summary = backup(&old, node, &file).await;
        assert_eq!(summary["node"], node, "{summary}");
        assert_eq!(summary["cluster"], crate::support::CLUSTER, "{summary}");
        // The backup has a higher applied index than the earlier report, because the node records
        // the request in the admin audit log before it takes the backup.
        let before = report["stateHash"]["applied"].as_u64();
        assert!(summary["applied"].as_u64() > before, "{summary}");
        state_hash = summary["stateHash"].clone();
        let bytes = file.metadata().expect("the file").len();
        assert_eq!(summary["bytes"].as_u64(), Some(bytes), "{summary}");
        assert_eq!(file.metadata().expect("the file").mode() & 0o777, 0o600);
        wait_until_checkpoints_removed(&old, node).await;
    }
    fs::rename(files.path().join(format!("of-{follower}.tar")), &file).expect("the file");
    let check = run(&["restore".as_ref(), file.as_path(), "--check".as_ref()]).output().await;
    assert_eq!(check.0, Some(0), "{check:?}");
    assert!(check.1.contains("The backup is intact."), "{check:?}");
    old.kill_all();

    let mut new = TestCluster::prepare(Setup::default());
    let stdout = restore_nodes(&mut new, &[1, 2, 3], &file).await;
    new.start_all().await;
    new.assert_equal_state().await;
    assert!(stdout.contains(state_hash.as_str().expect("a hash")), "{stdout} {state_hash}");
    let new_report = new.report(1).await.expect("a report");
    assert!(new_report["term"].as_u64() > report["term"].as_u64(), "{new_report}");
    // The new cluster's first action is to record its own creation in the ledger.
    wait_until("the ledger has both clusters", async || {
        let ledger = new.api().get(2, "/ledger").await.text();
        let clusters = ledger.lines().filter(|line| line.contains(r#""action":"cluster""#));
        if clusters.count() == 2 { Ok(()) } else { Err(ledger) }
    })
    .await;

    let api = new.api().clone();
    let restored_reset_ms = api.check(3, "counted", 10, HOUR_MS).await.assert_allowed(10, 7);
    assert_eq!(restored_reset_ms, reset_ms);
    let found = api.query(2, &json!({"type": "kept"})).await;
    assert_eq!(found["entries"][0]["id"], id, "{found}");
    let later = api.log(1, json!({"type": "kept", "action": "b"}).to_string()).await;
    assert!(later > id, "{later} after {id}");
    // The restored cluster must keep its data when all nodes restart and one of them loses its
    // disk.
    new.kill_all();
    new.wipe(2);
    new.start_all().await;
    new.assert_equal_state().await;
    assert_restore_rejected(&mut new, 1, &file, "is not empty").await;
    new.api().check(2, "counted", 10, HOUR_MS).await.assert_allowed(10, 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_under_load_contains_all_previously_acknowledged_writes() {
    let files = TempDir::new().expect("a directory");
    let mut old = TestCluster::start_as(Setup::with("snapshot_log_bytes = 65536")).await;
    let load = Load::start(old.api(), &old.ids(), WORKERS);
    load.progress(REQUESTS_PER_STEP).await;
    let (leader, follower) = (old.leader().await, old.follower().await);
    let mut backups = Vec::new();
    for node in [follower, leader] {
        let (started_at, file) = (Instant::now(), files.path().join(format!("of-{node}.tar")));
        backup(&old, node, &file).await;
        load.progress(REQUESTS_PER_STEP).await;
        backups.push((started_at, file));
        wait_until_checkpoints_removed(&old, node).await;
    }
    let mut record = load.stop().await;
    assert_eq!(record.failures, [], "no request may fail");
    old.assert_equal_state().await;
    record.verify(old.api(), follower, false).await;
    old.kill_all();

    // Go from the newest backup to the oldest, because `record.as_of` can only rewind the record.
    for (started_at, file) in backups.into_iter().rev() {
        record.as_of(started_at);
        let mut new = TestCluster::prepare(Setup::with("snapshot_log_bytes = 65536"));
        restore_nodes(&mut new, &[1, 2, 3], &file).await;
        new.start_all().await;
        record.verify(new.api(), 1, false).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_restore_reports_the_reason_and_leaves_the_data_directory_unchanged() {
    let files = TempDir::new().expect("a directory");
    let old = TestCluster::start_single().await;
    old.api().log(1, json!({"type": "kept", "action": "a"}).to_string()).await;
    let good = files.path().join("good.tar");
    backup(&old, 1, &good).await;
    let mut new = TestCluster::prepare(Setup { nodes: 1, ..Setup::default() });

    let bytes = fs::read(&good).expect("the backup");
    let bad = files.path().join("bad.tar");
    for (kept, flipped, reason) in [
        (bytes.len() - 1, None, "unexpected end of file"),
        (bytes.len(), Some(bytes.len() / 2), "at byte"),
    ] {
        let mut bytes = bytes[..kept].to_vec();
        if let Some(flipped) = flipped {
            bytes[flipped] ^= 1;
        }
        fs::write(&bad, bytes).expect("a file");
        assert_restore_rejected(&mut new, 1, &bad, reason).await;
        assert_eq!(list_paths(&new.data(1)), None);
        run(&["restore".as_ref(), bad.as_path(), "--check".as_ref()]).fails(1, reason).await;
    }
    // An existing file is overwritten only with `--force`, and no other file is left behind.
    let url = old.api().url(1).to_owned();
    let mut arguments = vec!["backup", bad.to_str().expect("a path"), "--endpoint", &url];
    fs::write(&bad, "kept").expect("a file");
    run(&arguments).fails(1, "--force").await;
    assert_eq!(fs::read(&bad).expect("the file"), b"kept");
    arguments.push("--force");
    let stdout = run(&arguments).succeeds().await;
    assert!(stdout.contains("at entry "), "{stdout}");
    assert_eq!(list_paths(files.path()), Some(vec![bad.clone(), good.clone()]));

    // A restore rehearsal (`--drill`) is rejected if the configuration has an archive, a backup
    // location or witnesses, because the original cluster may still be using them.
    let config = new.config(1).display().to_string();
    let drill = ["restore", good.to_str().expect("a path"), "--drill", "--config", &config];
    for (variable, value, table) in [
        ("TALLYKEEP__ARCHIVE__URL", "s3://a", "[archive]"),
        ("TALLYKEEP__BACKUPS__URL", "s3://b", "[backups]"),
        ("TALLYKEEP__LEDGER__WITNESSES", "[{ url = 'u', key = 'k' }]", "[[ledger.witnesses]]"),
    ] {
        run_with(&drill, &[(variable, value.as_ref())]).fails(1, table).await;
        assert_eq!(list_paths(&new.data(1)), None);
    }

    // A backup of another cluster is restored only with `--any-cluster`.
    new.reconfigure(1, &format!("\"{}\"", crate::support::CLUSTER), "\"another\"");
    assert_restore_rejected(&mut new, 1, &good, "--any-cluster").await;
    let (code, _, stderr) = restore(&mut new, 1, &good, &["--any-cluster"]).await;
    assert_eq!(code, Some(0), "{stderr}");
    new.reconfigure(1, "\"another\"", &format!("\"{}\"", crate::support::CLUSTER));
    assert_restore_rejected(&mut new, 1, &good, "is not empty").await;
    new.wipe(1);

    // `restore` rejects a data directory that another user owns, because that user could not read
    // the restored files. `chown` needs root, so this case runs only as root.
    fs::create_dir_all(new.data(1)).expect("a directory");
    if chown(new.data(1), Some(12_345), None).is_ok() {
        assert_restore_rejected(&mut new, 1, &good, "is owned by user 12345").await;
    }
    new.wipe(1);

    // After an interrupted restore, the node refuses to start. Repeating the restore fixes that.
    restore_nodes(&mut new, &[1], &good).await;
    fs::write(new.data(1).join("RESTORING"), "").expect("a marker");
    new.assert_start_fails(1, "restore the backup again").await;
    restore_nodes(&mut new, &[1], &good).await;
    new.start_node(1).await;
    assert_eq!(new.api().query(1, &json!({"type": "kept"})).await["count"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_restored_from_different_backups_do_not_form_a_cluster() {
    let files = TempDir::new().expect("a directory");
    let mut old = TestCluster::start().await;
    let (one, two) = (files.path().join("one.tar"), files.path().join("two.tar"));
    old.api().check(1, "counted", 10, HOUR_MS).await.assert_allowed(10, 9);
    backup(&old, 1, &one).await;
    old.api().check(1, "counted", 10, HOUR_MS).await.assert_allowed(10, 8);
    backup(&old, 1, &two).await;

    // A node cannot rejoin its running cluster from a backup, because the backup lacks the node's
    // later Raft votes and log entries. The node refuses to start, but can rejoin with an empty
    // disk.
    old.kill(3);
    old.wipe(3);
    restore_nodes(&mut old, &[3], &two).await;
    old.assert_start_fails(3, "has data that is not from that backup").await;
    old.wipe(3);
    old.start_node(3).await;
    old.assert_equal_state().await;
    old.kill_all();

    let mut new = TestCluster::prepare(Setup::default());
    restore_nodes(&mut new, &[2], &two).await;
    restore_nodes(&mut new, &[3], &one).await;
    for node in new.ids() {
        new.restart(node);
    }
    new.wait_logged(1, "another node was restored from a backup, but this one was not").await;
    new.wait_logged(2, "was restored from a different backup").await;
    new.wait_logged(3, "was restored from a different backup").await;
    // A node restored for a rehearsal (`--drill`) must not form a cluster with a node restored for
    // production, even if both use the same backup.
    new.kill(1);
    new.wipe(1);
    new.kill(3);
    assert_eq!(restore(&mut new, 1, &two, &["--drill"]).await.0, Some(0));
    new.restart(1);
    new.wait_logged(1, "only one of the two is a drill").await;
    let response = new.api().get(2, "/readyz").await;
    assert!(response.problem(503, "no_leader").contains("waits for all others"));
    new.kill(1);
    for node in [1, 3] {
        new.wipe(node);
        restore_nodes(&mut new, &[node], &two).await;
        new.restart(node);
    }
    new.wait_ready().await;
    new.assert_equal_state().await;
    new.api().check(3, "counted", 10, HOUR_MS).await.assert_allowed(10, 7);

    // A node restored with `--drill` does not join this cluster, even if its configuration lists the members.
    new.kill(1);
    new.wipe(1);
    assert_eq!(restore(&mut new, 1, &two, &["--drill"]).await.0, Some(0));
    new.assert_start_fails(1, "A drill must list only its own nodes").await;

    // Restore node 1 from the same backup as its running peers. It loses its recent Raft votes and
    // log entries, so it must catch up before it may vote again.
    new.wipe(1);
    restore_nodes(&mut new, &[1], &two).await;
    new.start_node(1).await;
    new.wait_logged(1, "has caught up and is a full member").await;
    new.api().check(1, "counted", 10, HOUR_MS).await.assert_allowed(10, 6);
    new.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_backup_download_leaves_no_rocksdb_checkpoint_on_disk() {
    let files = TempDir::new().expect("a directory");
    // Use the production snapshot threshold, so that no Raft snapshot is taken. A snapshot would
    // add files to the `incoming` directory, which this test inspects.
    let setup = Setup { nodes: 1, ..Setup::with_production_log_size() };
    let cluster = TestCluster::start_as(setup).await;
    let api = cluster.api();
    // Generate random text, so that compression cannot shrink the backup much. Any seed will do.
    let mut rng = StdRng::seed_from_u64(0);
    for number in 0..LARGE_ENTRIES {
        let noise: String = (0..LARGE_BYTES).map(|_| rng.random_range('a'..='z')).collect();
        let body =
            json!({"type": "large", "action": "a", "details": {"n": number, "noise": noise}});
        api.log(1, body.to_string()).await;
    }
    let start_download = async || {
        let mut response =
            api.request(Method::GET, 1, "/admin/backup").send().await.expect("a backup");
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "application/x-tar");
        let first = response.chunk().await.expect("a chunk").expect("the stream is still open");
        assert!(first.starts_with(b"backup.json\0"));
        response
    };
    let first = start_download().await;
    let incoming = cluster.data(1).join("incoming");
    assert_eq!(list_paths(&incoming).map(|left| left.len()), Some(1));
    // A second concurrent download by the same client is rejected. A node serves at most two
    // backups at a time, and keeps the second slot for other clients.
    let response = api.get(1, "/admin/backup").await;
    response.problem(503, "overloaded");
    drop(first);
    wait_until_checkpoints_removed(&cluster, 1).await;
    let file = files.path().join("backup.tar");
    let summary = backup(&cluster, 1, &file).await;
    assert!(
        summary["bytes"].as_u64() > Some((LARGE_ENTRIES * LARGE_BYTES / 2) as u64),
        "{summary}"
    );
    wait_until_checkpoints_removed(&cluster, 1).await;
}
