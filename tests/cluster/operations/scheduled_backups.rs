//! Backups that the nodes make by themselves, in a directory. `tests/e2e/evidence/test_backups.py` has those in a bucket.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::operations::backup::{assert_restore_rejected, restore};
use crate::support::{Setup, TestCluster, run, wait_until};

const KEEP: usize = 3;

/// Nodes that make a backup in `folder` each second.
fn setup(nodes: u64, folder: &Path, reserve_bytes: u64) -> Setup {
    let folder = folder.display();
    let settings = format!(
        "backups = {{ url = \"file://{folder}\", interval = \"1s\", keep = {KEEP} }}\n\
         storage.disk_reserve_bytes = {reserve_bytes}"
    );
    Setup { nodes, ..Setup::with(&settings) }
}

/// A finished backup, as its name describes it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Backup {
    applied: u64,
    time: String,
    node: u64,
    path: PathBuf,
}

/// The backups in a directory, the newest last.
fn backups(folder: &Path) -> Vec<Backup> {
    let paths = fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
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

/// The shared copies that a backup refers to. There are none if it was rotated out meanwhile.
fn copies(backup: &Backup) -> BTreeSet<PathBuf> {
    let Ok(file) = fs::File::open(&backup.path) else { return BTreeSet::new() };
    let (contents, _) = tallykeep_api_types::cluster::backup::verify(file).unwrap();
    let dir = backup.path.with_file_name("files");
    contents.shared_files().map(|(_, copy)| dir.join(&copy.name)).collect()
}

/// Waits until the directory has exactly the shared copies that its backups need.
async fn wait_collected(folder: &Path) {
    wait_for(folder, "unused copies are removed", |all| {
        let stored = fs::read_dir(folder.join("files")).unwrap().map(|it| it.unwrap().path());
        stored.collect::<BTreeSet<_>>() == all.iter().flat_map(copies).collect()
    })
    .await;
}

async fn wait_for(folder: &Path, what: &str, holds: impl Fn(&[Backup]) -> bool) -> Vec<Backup> {
    wait_until(what, async || {
        let found = backups(folder);
        if holds(&found) { Ok(found) } else { Err(format!("{found:#?}")) }
    })
    .await
}

/// Waits until the backups of a node are reported with an error that contains `text`.
async fn wait_error(cluster: &TestCluster, node: u64, text: &str) -> Value {
    wait_until(&format!("node {node} reports {text:?}"), async || {
        let status = cluster.report(node).await?["backups"].take();
        let has_it = status["error"].as_str().is_some_and(|error| error.contains(text));
        if has_it { Ok(status) } else { Err(status.to_string()) }
    })
    .await
}

async fn applied(cluster: &TestCluster, node: u64) -> u64 {
    cluster.report(node).await.unwrap()["stateHash"]["applied"].as_u64().unwrap()
}

#[tokio::test]
async fn the_newest_backup_in_a_shared_directory_outlives_all_three_machines() {
    let files = TempDir::new().unwrap();
    let folder = files.path().join("shared");
    let mut shared = setup(3, &folder, 0);
    // On a busy machine, the nodes need more than a second to take turns.
    shared.settings = shared.settings.replace("1s\"", "2s\"");
    let mut old = TestCluster::start_as(shared).await;
    let first = wait_for(&folder, "there is a backup", |all| !all.is_empty()).await.remove(0);
    let kept = wait_for(&folder, "no backup was made twice, and the first is gone", |all| {
        let seconds: BTreeSet<_> = all.iter().map(|one| one.time.split('.').next()).collect();
        all.len() == KEEP && seconds.len() == KEEP && !all.contains(&first)
    })
    .await;
    let system = "/do/AUDIT_LOGGER/name/tallykeep.system/query";
    let recorded = old.api().query_at(1, system, &json!({"action": "backup.scheduled"})).await;
    assert!(recorded["entries"][0]["details"]["file"].is_string(), "{recorded}");

    // The others step in for the node that made the backups.
    let dead = kept[KEEP - 1].node;
    let alive = dead % 3 + 1;
    old.kill(dead);
    old.wait_ready().await;
    let id = old.api().log(alive, json!({"type": "kept", "action": "a"}).to_string()).await;
    old.api().query(alive, &json!({"type": "kept"})).await;
    let logged = applied(&old, alive).await;
    wait_for(&folder, "all backups have the entry", |all| {
        all.len() >= KEEP && all[0].applied >= logged
    })
    .await;
    drop(old);

    let lost = backups(&folder);
    let [.., intact, damaged] = &lost[..] else { panic!("{lost:?}") };
    assert_eq!(folder.metadata().unwrap().mode() & 0o777, 0o700);
    assert_eq!(intact.path.metadata().unwrap().mode() & 0o777, 0o600);
    let (code, told, _) = run(&["restore".as_ref(), &*folder, "--check".as_ref()]).output().await;
    assert!(code == Some(0) && told.contains(damaged.path.to_str().unwrap()), "{told}");
    let own = (&copies(damaged) - &copies(intact)).pop_first().unwrap();
    assert_eq!(own.metadata().unwrap().mode() & 0o777, 0o600);
    fs::write(own, "corrupt").unwrap();

    let mut new = TestCluster::prepare(setup(3, &folder, 0));
    let url = PathBuf::from(format!("file://{}", folder.display()));
    for node in new.ids() {
        let (code, told, said) = restore(&mut new, node, &url, &[]).await;
        assert!(code == Some(0) && told.contains(intact.path.to_str().unwrap()), "{told}{said}");
        let skipped = format!("skipping the corrupt backup {}", damaged.path.display());
        assert!(said.contains(&skipped), "{said}");
    }
    new.start_all().await;
    assert_eq!(new.api().query(2, &json!({"type": "kept"})).await["entries"][0]["id"], id);
}

#[tokio::test]
async fn each_own_directory_gets_backups_but_none_of_a_node_that_is_cut_off() {
    let files = TempDir::new().unwrap();
    let folder = |node: u64| files.path().join(node.to_string());
    let mut cluster = TestCluster::prepare(setup(3, Path::new("/own-folder"), 0));
    for node in cluster.ids() {
        cluster.reconfigure(node, "/own-folder", folder(node).to_str().unwrap());
        cluster.restart(node);
    }
    for node in cluster.ids() {
        let all = wait_for(&folder(node), "the node has backups", |all| all.len() == KEEP).await;
        assert!(all.iter().all(|one| one.node == node), "{all:?}");
    }

    cluster.kill_all();
    let before = backups(&folder(1));
    // What a crash leaves.
    let newest = before.last().unwrap();
    let name = newest.path.to_str().unwrap().replace(&format!("_{}_", newest.applied), "_999999_");
    let partial = PathBuf::from(name + ".partial");
    fs::write(&partial, "cut").unwrap();
    fs::write(copies(newest).first().unwrap().with_extension("partial"), "cut").unwrap();
    cluster.restart(1);
    wait_until("node 1 has run alone for two intervals", async || {
        let findings = cluster.report(1).await?["findings"].to_string();
        if findings.contains("is overdue") { Ok(()) } else { Err(findings) }
    })
    .await;
    assert_eq!(backups(&folder(1)), before);
    cluster.restart(2);
    wait_for(&folder(1), "backups go on", |all| all.last() > before.last() && !partial.exists())
        .await;
    wait_collected(&folder(1)).await;
}

#[tokio::test]
async fn an_empty_cluster_neither_removes_nor_hides_the_backups_of_the_lost_one() {
    let files = TempDir::new().unwrap();
    let folder = files.path();
    let mut cluster = TestCluster::start_as(setup(1, folder, 0)).await;
    // More entries than the empty cluster will have.
    while applied(&cluster, 1).await < 500 {
        for _ in 0..100 {
            cluster.api().log(1, json!({"type": "t", "action": "a"}).to_string()).await;
        }
    }
    wait_for(folder, "a backup has them", |all| all.iter().any(|one| one.applied >= 500)).await;
    cluster.kill(1);
    let lost = backups(folder);

    cluster.wipe(1);
    cluster.restart(1);
    let first = wait_for(folder, "there is a new backup", |all| all.len() > lost.len()).await;
    let first = first.iter().find(|one| !lost.contains(one)).unwrap();
    wait_for(folder, "it is rotated away", |_| !first.path.exists()).await;
    cluster.kill(1);
    assert!(lost.iter().all(|one| one.path.exists()), "{:#?}", backups(folder));
    assert!(lost.iter().flat_map(copies).all(|copy| copy.exists()));

    // A restore lists the newest backup of each incarnation, and a check reads both.
    let newest = lost.last().unwrap().path.to_str().unwrap();
    cluster.wipe(1);
    assert_restore_rejected(&mut cluster, 1, folder, &format!("Z  {newest}")).await;
    let check = || run(&["restore".as_ref(), folder, "--check".as_ref()]);
    assert_eq!(check().succeeds().await.matches("is intact").count(), 2);
    fs::write(newest, "corrupt").unwrap();
    let (code, told, said) = check().output().await;
    assert!(code == Some(1) && said.contains(newest), "{said}");
    assert_eq!(told.matches("is intact").count(), 1, "{told}");
}

#[tokio::test]
async fn backups_that_fail_are_reported_and_cost_neither_the_node_nor_the_newest_backup() {
    let files = TempDir::new().unwrap();
    let folder = files.path().join("backups");
    fs::write(&folder, "not a folder").unwrap();
    let mut cluster = TestCluster::start_as(setup(1, &folder, 0)).await;
    let status = wait_error(&cluster, 1, "cannot create the directory").await;
    assert_eq!((&status["newestTime"], &status["intervalMs"]), (&Value::Null, &json!(1000)));
    cluster.api().check(1, "a", 1, 60_000).await.assert_allowed(1, 0);

    fs::remove_file(&folder).unwrap();
    wait_for(&folder, "backups begin", |all| all.len() == KEEP).await;
    wait_until("the error is gone", async || {
        let status = cluster.report(1).await?["backups"].take();
        if status["error"].is_null() { Ok(()) } else { Err(status.to_string()) }
    })
    .await;

    // Backups share files, and the next one that needs a corrupt file writes it again.
    let all = backups(&folder);
    let shared = &copies(&all[all.len() - 1]) & &copies(&all[all.len() - 2]);
    let is_current = |path: &&PathBuf| fs::read(path).is_ok_and(|it| it.starts_with(b"MANIFEST-"));
    let current = shared.iter().find(is_current).expect("RocksDB's file CURRENT is shared");
    fs::write(current, "corrupt").unwrap();
    wait_for(&folder, "the file is repaired", |_| is_current(&current)).await;

    // The disk has the reserve, but not twice. The newest backup has lost a file.
    cluster.kill(1);
    let before = backups(&folder);
    let is_finished = |one: &&Backup| !one.path.with_extension("tar.partial").exists();
    let before: Vec<_> = before.iter().filter(is_finished).cloned().collect();
    let [.., intact, broken] = &before[..] else { panic!("{before:?}") };
    fs::remove_file((&copies(broken) - &copies(intact)).first().unwrap()).unwrap();
    let reserve = tallykeep_storage::disk_space(&folder).unwrap().free / 4 * 3;
    cluster.reconfigure(1, "reserve_bytes = 0", &format!("reserve_bytes = {reserve}"));
    cluster.restart(1);
    let status = wait_error(&cluster, 1, "not enough disk space: the backup needs").await;
    assert_eq!(status["deletedForSpace"], true);
    assert_eq!(backups(&folder), before[before.len() - 2..]);
    assert!(copies(intact).iter().all(|copy| copy.exists()));
    let findings = cluster.report(1).await.unwrap()["findings"].to_string();
    let name = broken.path.file_name().unwrap().to_str().unwrap();
    assert!(findings.contains("backup_broken") && findings.contains(name), "{findings}");
    fs::remove_file(&broken.path).unwrap();
    wait_collected(&folder).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn no_backup_is_deleted_for_space_outside_the_data_disk() {
    // The data is in the default temporary directory, which is on at most one of these file systems.
    let device = |dir: &Path| dir.metadata().unwrap().dev();
    let mut dirs = ["/dev/shm", env!("CARGO_TARGET_TMPDIR")].map(Path::new).into_iter();
    let other = dirs.find(|dir| device(dir) != device(&std::env::temp_dir())).unwrap();
    let files = TempDir::new_in(other).unwrap();
    let folder = files.path();
    let mut cluster = TestCluster::start_as(setup(1, folder, 0)).await;
    wait_for(folder, "all backups are there", |all| all.len() == KEEP).await;

    cluster.kill(1);
    // The reserve may exceed the data disk too.
    cluster.expect("the disk is full");
    let reserve = tallykeep_storage::disk_space(folder).unwrap().size;
    cluster.reconfigure(1, "reserve_bytes = 0", &format!("reserve_bytes = {reserve}"));
    cluster.restart(1);
    let status = wait_error(&cluster, 1, "not enough disk space: the backup needs").await;
    assert_eq!(status["deletedForSpace"], false);
    // The crash may have interrupted the last one.
    assert!(backups(folder).len() >= KEEP - 1, "{:#?}", backups(folder));
}
