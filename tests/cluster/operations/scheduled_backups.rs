//! Tests scheduled backups to a directory. `tests/e2e/evidence/test_backups.py` tests backups to a bucket.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::operations::backup::{assert_restore_rejected, restore};
use crate::support::{Setup, TestCluster, run, wait_until};

const KEEP: usize = 3;

/// Configures nodes that write a backup to `directory` every second.
fn setup(nodes: u64, directory: &Path, reserve_bytes: u64) -> Setup {
    let directory = directory.display();
    let settings = format!(
        "backups = {{ url = \"file://{directory}\", interval = \"1s\", keep = {KEEP} }}\n\
         storage.disk_reserve_bytes = {reserve_bytes}"
    );
    Setup { nodes, ..Setup::with(&settings) }
}

/// A finished backup, with the fields parsed from its file name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Backup {
    applied: u64,
    time: String,
    node: u64,
    path: PathBuf,
}

/// The backups in a directory, the newest last.
fn backups(directory: &Path) -> Vec<Backup> {
    let paths = fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
    let backups = paths.filter_map(|path| {
        let name = path.file_name()?.to_str()?.strip_suffix(".tar")?;
        let [_, time, _, applied, node] = name.split('_').collect::<Vec<_>>()[..] else {
            return None;
        };
        let (time, node) = (time.to_owned(), node[4..].parse().ok()?);
        Some(Backup { applied: applied.parse().ok()?, time, node, path })
    });
    backups.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns the data files in `files/` that a backup refers to. Several backups can share such a
/// file. Returns an empty set if the backup has already been deleted.
fn shared_files(backup: &Backup) -> BTreeSet<PathBuf> {
    let Ok(file) = fs::File::open(&backup.path) else { return BTreeSet::new() };
    let (contents, _) = tallykeep_api_types::cluster::backup::verify(file).unwrap();
    let dir = backup.path.with_file_name("files");
    contents.shared_files().map(|(_, copy)| dir.join(&copy.name)).collect()
}

/// Waits until the directory contains exactly the shared files that its backups need.
async fn wait_until_unused_files_removed(directory: &Path) {
    wait_for(directory, "unused copies are removed", |all| {
        let stored =
            fs::read_dir(directory.join("files")).unwrap().map(|entry| entry.unwrap().path());
        stored.collect::<BTreeSet<_>>() == all.iter().flat_map(shared_files).collect()
    })
    .await;
}

async fn wait_for(
    directory: &Path,
    description: &str,
    condition: impl Fn(&[Backup]) -> bool,
) -> Vec<Backup> {
    wait_until(description, async || {
        let found = backups(directory);
        if condition(&found) { Ok(found) } else { Err(format!("{found:#?}")) }
    })
    .await
}

/// Waits until a node's backup status has an error that contains `text`.
async fn wait_error(cluster: &TestCluster, node: u64, text: &str) -> Value {
    wait_until(&format!("node {node} reports {text:?}"), async || {
        let status = cluster.report(node).await?["backups"].take();
        let has_error = status["error"].as_str().is_some_and(|error| error.contains(text));
        if has_error { Ok(status) } else { Err(status.to_string()) }
    })
    .await
}

async fn applied(cluster: &TestCluster, node: u64) -> u64 {
    cluster.report(node).await.unwrap()["stateHash"]["applied"].as_u64().unwrap()
}

#[tokio::test]
async fn lost_cluster_is_restored_from_the_newest_intact_scheduled_backup() {
    let files = TempDir::new().unwrap();
    let directory = files.path().join("shared");
    let mut shared = setup(3, &directory, 0);
    // Raise the backup interval to two seconds. On a busy machine, the nodes may need more than one
    // second to decide who writes the next backup.
    shared.settings = shared.settings.replace("1s\"", "2s\"");
    let mut old = TestCluster::start_as(shared).await;
    let first = wait_for(&directory, "there is a backup", |all| !all.is_empty()).await.remove(0);
    let kept = wait_for(&directory, "no backup was made twice, and the first is gone", |all| {
        let seconds: BTreeSet<_> = all.iter().map(|backup| backup.time.split('.').next()).collect();
        all.len() == KEEP && seconds.len() == KEEP && !all.contains(&first)
    })
    .await;
    let system = "/do/AUDIT_LOGGER/name/tallykeep.system/query";
    let recorded = old.api().query_at(1, system, &json!({"action": "backup.scheduled"})).await;
    assert!(recorded["entries"][0]["details"]["file"].is_string(), "{recorded}");

    // Kill the node that wrote the newest backup. Another node must write the next one.
    let dead = kept[KEEP - 1].node;
    let alive = dead % 3 + 1;
    old.kill(dead);
    old.wait_ready().await;
    let id = old.api().log(alive, json!({"type": "kept", "action": "a"}).to_string()).await;
    old.api().query(alive, &json!({"type": "kept"})).await;
    let logged = applied(&old, alive).await;
    wait_for(&directory, "all backups have the entry", |all| {
        all.len() >= KEEP && all[0].applied >= logged
    })
    .await;
    drop(old);

    let lost = backups(&directory);
    let [.., intact, corrupt] = &lost[..] else { panic!("{lost:?}") };
    assert_eq!(directory.metadata().unwrap().mode() & 0o777, 0o700);
    assert_eq!(intact.path.metadata().unwrap().mode() & 0o777, 0o600);
    let (code, stdout, _) =
        run(&["restore".as_ref(), &*directory, "--check".as_ref()]).output().await;
    assert!(code == Some(0) && stdout.contains(corrupt.path.to_str().unwrap()), "{stdout}");
    let unshared_file = (&shared_files(corrupt) - &shared_files(intact)).pop_first().unwrap();
    assert_eq!(unshared_file.metadata().unwrap().mode() & 0o777, 0o600);
    fs::write(unshared_file, "corrupt").unwrap();

    let mut new = TestCluster::prepare(setup(3, &directory, 0));
    let url = PathBuf::from(format!("file://{}", directory.display()));
    for node in new.ids() {
        let (code, stdout, stderr) = restore(&mut new, node, &url, &[]).await;
        assert!(
            code == Some(0) && stdout.contains(intact.path.to_str().unwrap()),
            "{stdout}{stderr}"
        );
        let skipped = format!("skipping the corrupt backup {}", corrupt.path.display());
        assert!(stderr.contains(&skipped), "{stderr}");
    }
    new.start_all().await;
    assert_eq!(new.api().query(2, &json!({"type": "kept"})).await["entries"][0]["id"], id);
}

#[tokio::test]
async fn every_node_writes_backups_when_each_has_its_own_backup_directory() {
    let files = TempDir::new().unwrap();
    let directory = |node: u64| files.path().join(node.to_string());
    let mut cluster = TestCluster::prepare(setup(3, Path::new("/own-folder"), 0));
    for node in cluster.ids() {
        cluster.reconfigure(node, "/own-folder", directory(node).to_str().unwrap());
        cluster.restart(node);
    }
    for node in cluster.ids() {
        let all = wait_for(&directory(node), "the node has backups", |all| all.len() == KEEP).await;
        assert!(all.iter().all(|backup| backup.node == node), "{all:?}");
    }

    cluster.kill_all();
    let before = backups(&directory(1));
    // Create the partial files that a crash during a backup would leave.
    let newest = before.last().unwrap();
    let name = newest.path.to_str().unwrap().replace(&format!("_{}_", newest.applied), "_999999_");
    let partial = PathBuf::from(name + ".partial");
    fs::write(&partial, "cut").unwrap();
    fs::write(shared_files(newest).first().unwrap().with_extension("partial"), "cut").unwrap();
    cluster.restart(1);
    wait_until("node 1 has run alone for two intervals", async || {
        let findings = cluster.report(1).await?["findings"].to_string();
        if findings.contains("is overdue") { Ok(()) } else { Err(findings) }
    })
    .await;
    assert_eq!(backups(&directory(1)), before);
    cluster.restart(2);
    wait_for(&directory(1), "backups resume", |all| {
        all.last() > before.last() && !partial.exists()
    })
    .await;
    wait_until_unused_files_removed(&directory(1)).await;
}

#[tokio::test]
async fn new_cluster_preserves_the_backups_of_a_lost_cluster() {
    let files = TempDir::new().unwrap();
    let directory = files.path();
    let mut cluster = TestCluster::start_as(setup(1, directory, 0)).await;
    // `backups()` sorts by Raft index. Advance the index, so that this cluster's backups sort after
    // those of the cluster that replaces it below.
    while applied(&cluster, 1).await < 500 {
        for _ in 0..100 {
            cluster.api().log(1, json!({"type": "t", "action": "a"}).to_string()).await;
        }
    }
    wait_for(directory, "a backup contains the entries", |all| {
        all.iter().any(|backup| backup.applied >= 500)
    })
    .await;
    cluster.kill(1);
    let lost = backups(directory);

    cluster.wipe(1);
    cluster.restart(1);
    let first = wait_for(directory, "there is a new backup", |all| all.len() > lost.len()).await;
    let first = first.iter().find(|backup| !lost.contains(backup)).unwrap();
    wait_for(directory, "rotation deletes the new backup", |_| !first.path.exists()).await;
    cluster.kill(1);
    assert!(lost.iter().all(|backup| backup.path.exists()), "{:#?}", backups(directory));
    assert!(lost.iter().flat_map(shared_files).all(|copy| copy.exists()));

    // The directory now has backups of two clusters. `restore` refuses to choose between them, and
    // lists the newest backup of each. `restore --check` verifies both of those backups.
    let newest = lost.last().unwrap().path.to_str().unwrap();
    cluster.wipe(1);
    assert_restore_rejected(&mut cluster, 1, directory, &format!("Z  {newest}")).await;
    let check = || run(&["restore".as_ref(), directory, "--check".as_ref()]);
    assert_eq!(check().succeeds().await.matches("is intact").count(), 2);
    fs::write(newest, "corrupt").unwrap();
    let (code, stdout, stderr) = check().output().await;
    assert!(code == Some(1) && stderr.contains(newest), "{stderr}");
    assert_eq!(stdout.matches("is intact").count(), 1, "{stdout}");
}

#[tokio::test]
async fn failing_scheduled_backups_never_delete_the_newest_intact_backup() {
    let files = TempDir::new().unwrap();
    let directory = files.path().join("backups");
    fs::write(&directory, "not a folder").unwrap();
    let mut cluster = TestCluster::start_as(setup(1, &directory, 0)).await;
    let status = wait_error(&cluster, 1, "cannot create the directory").await;
    assert_eq!((&status["newestTime"], &status["intervalMs"]), (&Value::Null, &json!(1000)));
    cluster.api().check(1, "a", 1, 60_000).await.assert_allowed(1, 0);

    fs::remove_file(&directory).unwrap();
    wait_for(&directory, "backups begin", |all| all.len() == KEEP).await;
    wait_until("the error is gone", async || {
        let status = cluster.report(1).await?["backups"].take();
        if status["error"].is_null() { Ok(()) } else { Err(status.to_string()) }
    })
    .await;

    // Corrupt a file that two backups share. The next backup must repair the file.
    let all = backups(&directory);
    let shared = &shared_files(&all[all.len() - 1]) & &shared_files(&all[all.len() - 2]);
    let is_current =
        |path: &&PathBuf| fs::read(path).is_ok_and(|bytes| bytes.starts_with(b"MANIFEST-"));
    let current = shared.iter().find(is_current).expect("RocksDB's file CURRENT is shared");
    fs::write(current, "corrupt").unwrap();
    wait_for(&directory, "the file is repaired", |_| is_current(&current)).await;

    // Break the newest backup by removing one of its files. Then raise `disk_reserve_bytes` (the
    // space that must stay free), so that no further backup fits.
    cluster.kill(1);
    let before = backups(&directory);
    let is_finished = |backup: &&Backup| !backup.path.with_extension("tar.partial").exists();
    let before: Vec<_> = before.iter().filter(is_finished).cloned().collect();
    let [.., intact, broken] = &before[..] else { panic!("{before:?}") };
    fs::remove_file((&shared_files(broken) - &shared_files(intact)).first().unwrap()).unwrap();
    let reserve = tallykeep_storage::disk_space(&directory).unwrap().free / 4 * 3;
    cluster.reconfigure(1, "reserve_bytes = 0", &format!("reserve_bytes = {reserve}"));
    cluster.restart(1);
    let status = wait_error(&cluster, 1, "not enough disk space: the backup needs").await;
    assert_eq!(status["deletedForSpace"], true);
    assert_eq!(backups(&directory), before[before.len() - 2..]);
    assert!(shared_files(intact).iter().all(|copy| copy.exists()));
    let findings = cluster.report(1).await.unwrap()["findings"].to_string();
    let name = broken.path.file_name().unwrap().to_str().unwrap();
    assert!(findings.contains("backup_broken") && findings.contains(name), "{findings}");
    fs::remove_file(&broken.path).unwrap();
    wait_until_unused_files_removed(&directory).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn backups_on_a_separate_disk_are_not_deleted_to_free_space() {
    // Choose a backup directory on a different file system from the node's data.
    let device = |dir: &Path| dir.metadata().unwrap().dev();
    let mut dirs = ["/dev/shm", env!("CARGO_TARGET_TMPDIR")].map(Path::new).into_iter();
    let other = dirs.find(|dir| device(dir) != device(&std::env::temp_dir())).unwrap();
    let files = TempDir::new_in(other).unwrap();
    let directory = files.path();
    let mut cluster = TestCluster::start_as(setup(1, directory, 0)).await;
    wait_for(directory, "all backups exist", |all| all.len() == KEEP).await;

    cluster.kill(1);
    // Allow this error in the node's log. The huge `disk_reserve_bytes` below applies to the data
    // disk too, so the node may consider that disk full.
    cluster.expect("the disk is full");
    let reserve = tallykeep_storage::disk_space(directory).unwrap().size;
    cluster.reconfigure(1, "reserve_bytes = 0", &format!("reserve_bytes = {reserve}"));
    cluster.restart(1);
    let status = wait_error(&cluster, 1, "not enough disk space: the backup needs").await;
    assert_eq!(status["deletedForSpace"], false);
    // Allow one backup fewer, because killing the node may have interrupted the last backup.
    assert!(backups(directory).len() >= KEEP - 1, "{:#?}", backups(directory));
}
