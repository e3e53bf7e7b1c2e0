//! Corrupt files: the corruption reaches no other node, and the node rebuilds itself, or waits and reports why.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::resilience::directories::copy;
use crate::support::{Setup, TestCluster, run, wait_until};

const ENTRIES: usize = 500;
const QUARANTINED: &str = r#"finding="data_quarantined",severity="warning"} 1"#;

async fn start(setup: Setup) -> TestCluster {
    let mut cluster = TestCluster::start_as(setup).await;
    cluster.expect("this node's data is corrupt");
    // The component that reads the corrupt file reports the corruption too.
    for error in ["Corruption", "openraft", "cannot apply", "was altered", "cannot verify"] {
        cluster.expect(error);
    }
    // A compaction may find it first.
    cluster.expect("an earlier write to the state failed");
    let entry = |_| json!({"type": "kept", "action": "a", "userId": uuid::Uuid::from_bytes(rand::random()).to_string()});
    let body = json!({"entries": (0..ENTRIES).map(entry).collect::<Vec<_>>()});
    assert_eq!(cluster.api().post(1, "/log/batch", body.to_string()).await.status, 200);
    cluster
}

async fn export(cluster: &TestCluster, node: u64) -> String {
    let export = cluster.api().get(node, "/export?format=ndjson&type=kept").await;
    assert_eq!(export.status, 200, "{}", export.text());
    export.text()
}

/// The largest file under `dir` whose name contains `part`.
fn largest(dir: &Path, part: &str) -> PathBuf {
    fn files(dir: &Path) -> Vec<PathBuf> {
        let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
    }
    let is_named = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().contains(part);
    let named = files(dir).into_iter().filter(is_named);
    let largest = named.max_by_key(|path| path.metadata().map_or(0, |found| found.len()));
    largest.unwrap_or_else(|| panic!("no {part} in {}", dir.display()))
}

/// Flips a bit in place, so that all hard links of the file have it.
fn flip_at(path: &Path, at: u64) {
    use std::os::unix::fs::FileExt;
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

fn flip(path: &Path) {
    flip_at(path, path.metadata().unwrap().len() / 3);
}

fn cut(path: &Path) {
    let file = fs::File::options().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
}

fn remove(path: &Path) {
    fs::remove_file(path).unwrap();
}

/// Flips a bit in the write-ahead log that has this text.
fn flip_in_wal(data: &Path, text: &str) {
    let mut paths = fs::read_dir(data.join("log")).unwrap().map(|entry| entry.unwrap().path());
    let found = paths.find_map(|path| {
        path.extension().filter(|extension| *extension == "log")?;
        let at =
            fs::read(&path).unwrap().windows(text.len()).position(|it| it == text.as_bytes())?;
        Some((path, at as u64))
    });
    let (path, at) = found.expect("a write-ahead log has the text");
    flip_at(&path, at);
}

/// Waits until a node responds to `path` with `status` and all these texts.
async fn says(cluster: &TestCluster, node: u64, path: &str, status: u16, texts: &[&str]) {
    wait_until(&format!("{path} of node {node} says {texts:?}"), async || {
        let response =
            cluster.api().try_get(node, path).await.map_err(|error| error.to_string())?;
        let text = response.text();
        let is_said = response.status == status && texts.iter().all(|part| text.contains(part));
        if is_said { Ok(()) } else { Err(format!("{}: {text:.300}", response.status)) }
    })
    .await;
}

/// Waits until a node has quarantined corrupt data, and all nodes are ready.
pub async fn is_rebuilt(cluster: &mut TestCluster, node: u64) {
    says(cluster, node, "/metrics", 200, &[QUARANTINED, "tallykeep_ready 1"]).await;
    assert!(cluster.data(node).join("quarantine/1/CORRUPT").exists());
    cluster.wait_ready().await;
}

/// The third node alone is no majority, so the corrupt one has to vote until the new disk has caught up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_corrupt_snapshot_lets_another_node_send_one() {
    let mut cluster = start(Setup::with("snapshot_log_bytes = 65536")).await;
    let (kept, leader) = (export(&cluster, 1).await, cluster.leader().await);
    // Until the log has lost its beginning, so that a new disk needs a snapshot.
    let filler = "filler".repeat(30);
    while !cluster.api().get(leader, "/metrics").await.text().lines().any(|line| {
        line.strip_prefix("tallykeep_raft_purged_index ").is_some_and(|purged| purged != "0")
    }) {
        for _ in 0..100 {
            assert_eq!(cluster.api().check(leader, &filler, 1_000_000, 60_000).await.status, 200);
        }
    }
    let emptied = cluster.a_follower().await;
    cluster.kill(emptied);
    cluster.wipe(emptied);
    wait_until("a table of the leader's snapshot is damaged", async || {
        let table = largest(&cluster.data(leader).join("snapshots"), ".sst");
        // A newer snapshot may have replaced it.
        table.exists().then(|| flip(&table)).ok_or_else(String::new)
    })
    .await;
    cluster.restart(emptied);

    is_rebuilt(&mut cluster, leader).await;
    for node in cluster.ids() {
        assert_eq!(export(&cluster, node).await, kept);
        assert_eq!(cluster.data(node).join("quarantine").exists(), node == leader);
    }
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_rebuilds_itself_after_corruption_to_each_kind_of_file() {
    type Harm = fn(&Path);
    const HARMS: [(&str, &str, Harm); 10] = [
        ("state", ".sst", flip),
        ("state", ".sst", cut),
        ("state", ".sst", remove),
        ("state", "MANIFEST", flip),
        ("state", "CURRENT_STATE", |path| flip_at(path, 0)),
        ("state", "DIRECTORY_ID", flip),
        ("log", "MANIFEST", flip),
        ("log", "MANIFEST", remove),
        ("log", "CURRENT", remove),
        ("log", "LOCK", |lock| flip_in_wal(lock.ancestors().nth(2).unwrap(), "the newest")),
    ];
    let mut cluster = start(Setup::default()).await;
    let (kept, node) = (export(&cluster, 1).await, cluster.a_follower().await);
    for (part, name, harm) in HARMS {
        println!("{name} of {part}");
        cluster.api().log(node, json!({"type": "t", "action": "the newest"}).to_string()).await;
        // Now the node has the entry.
        export(&cluster, node).await;
        cluster.terminate(node).await;
        let _ = fs::remove_dir_all(cluster.data(node).join("quarantine"));
        harm(&largest(&cluster.data(node).join(part), name));
        cluster.restart(node);
        is_rebuilt(&mut cluster, node).await;
        assert_eq!(export(&cluster, node).await, kept);
    }
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_majority_keeps_its_data_until_an_operator_decides() {
    let mut cluster = start(Setup::default()).await;
    let kept = export(&cluster, 3).await;
    for node in [1, 2] {
        cluster.terminate(node).await;
        flip(&largest(&cluster.data(node).join("state"), "MANIFEST"));
    }
    for node in [1, 2] {
        cluster.restart(node);
    }
    for node in [1, 2] {
        says(&cluster, node, "/readyz", 503, &["is corrupt", "may be the only copy"]).await;
        says(&cluster, node, "/healthz", 200, &[]).await;
        let untrusted = r#"finding="data_untrusted",severity="critical"} 1"#;
        says(&cluster, node, "/metrics", 200, &[untrusted, "tallykeep_ready 0"]).await;
        cluster.api().check(node, "alice", 1, 1000).await.problem(503, "no_leader");
        assert!(!cluster.data(node).join("quarantine").exists());
    }
    let recover = async |cluster: &mut TestCluster, node| {
        assert!(cluster.terminate(node).await.0.success());
        let config = cluster.config(node).to_str().unwrap().to_owned();
        let (code, _, complaint) =
            run(&["recover", "--config", &config, "--unsafe-forget-others"]).output().await;
        cluster.restart(node);
        (code, complaint)
    };
    let (code, complaint) = recover(&mut cluster, 1).await;
    assert!(code == Some(1) && complaint.contains("is corrupt"), "{complaint}");
    assert_eq!(recover(&mut cluster, 3).await.0, Some(0));
    for node in [1, 2] {
        says(&cluster, node, "/metrics", 200, &[QUARANTINED]).await;
        cluster.add_member(node, 3).await;
        cluster.wait_ready_one(node).await;
        assert_eq!(export(&cluster, node).await, kept);
    }
}

/// The operator would choose this node, and give up the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_rejects_corruption_that_the_node_has_not_found_yet() {
    let mut cluster = start(Setup { nodes: 1, ..Setup::default() }).await;
    cluster.terminate(1).await;
    flip(&largest(&cluster.data(1).join("state"), ".sst"));
    let config = cluster.config(1).to_str().unwrap().to_owned();
    let (code, _, complaint) = run(&["recover", "--config", &config]).output().await;
    assert!(code == Some(1) && complaint.contains("use another node"), "{complaint}");
}

/// The marks are those that a failed read leaves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_go_on_after_an_io_error_of_storage_that_they_share() {
    let mut cluster = start(Setup::default()).await;
    let kept = export(&cluster, 1).await;
    for node in cluster.ids() {
        cluster.kill(node);
        let what = format!("000012.sst: {}", std::io::Error::from(rustix::io::Errno::IO));
        fs::write(cluster.data(node).join("CORRUPT"), what).unwrap();
    }
    cluster.ids().into_iter().for_each(|node| cluster.restart(node));
    cluster.wait_ready().await;
    assert_eq!(export(&cluster, 3).await, kept);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_file_lists_no_peers_rebuilds_itself() {
    let mut cluster = start(Setup { nodes: 1, spares: 2, ..Setup::default() }).await;
    let kept = export(&cluster, 1).await;
    for node in [2, 3] {
        cluster.restart(node);
        cluster.add_member(node, 1).await;
    }
    let (data, peer) = (cluster.data(1), cluster.new_node(3)[5].clone());
    wait_until("node 1 has stored the members", async || {
        let members = fs::read_to_string(data.join("MEMBERS")).unwrap_or_default();
        if members.contains(&peer) { Ok(()) } else { Err(members) }
    })
    .await;
    cluster.terminate(1).await;
    flip(&largest(&data.join("state"), "MANIFEST"));
    cluster.restart(1);
    is_rebuilt(&mut cluster, 1).await;
    assert_eq!(export(&cluster, 1).await, kept);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_with_data_that_was_quarantined_starts_no_empty_cluster() {
    let mut cluster = TestCluster::prepare(Setup { nodes: 1, ..Setup::default() });
    fs::create_dir_all(cluster.data(1).join("quarantine/1")).unwrap();
    cluster.restart(1);
    wait_until("the node waits for its cluster", async || {
        let log = cluster.log(1);
        assert!(!log.contains("started a new cluster"), "{log}");
        if log.contains("no leader has admitted this node yet") { Ok(()) } else { Err(log) }
    })
    .await;
}

/// The checksums of a backup are computed while it is sent, and would fit the corrupt bytes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_table_does_not_get_into_a_backup() {
    let mut cluster = start(Setup { nodes: 1, ..Setup::default() }).await;
    // Flushes the entries to a table.
    assert_eq!(cluster.api().get(1, "/admin/backup").await.status, 200);
    let table = largest(&cluster.data(1).join("state"), ".sst");
    flip(&table);
    // At first the mark cannot be created, as on a disk that has become read-only.
    let mark = cluster.data(1).join("CORRUPT");
    std::os::unix::fs::symlink("no/such/folder", &mark).unwrap();
    wait_until("the backup is cut off", async || {
        let Ok(backup) = cluster.api().try_get(1, "/admin/backup").await else { return Ok(()) };
        assert_ne!(backup.status, 200);
        // The first one may not have ended yet.
        if backup.text().contains("overloaded") { Err(backup.text()) } else { Ok(()) }
    })
    .await;
    says(&cluster, 1, "/readyz", 503, &["is corrupt", "cannot create"]).await;
    remove(&mark);
    says(&cluster, 1, "/readyz", 503, &["is corrupt", "may be the only copy"]).await;

    // A restart does not forget it, even if the file is as before. Only an operator can.
    cluster.kill(1);
    flip(&table);
    cluster.restart(1);
    says(&cluster, 1, "/readyz", 503, &["is corrupt", "may be the only copy"]).await;
    remove(&mark);
    cluster.wait_ready().await;
    assert_eq!(export(&cluster, 1).await.lines().count(), ENTRIES);
}

/// The names and contents of all files under `dir`.
fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match path.is_dir() {
        true => contents(&path),
        false => vec![(path.clone(), fs::read(path).unwrap())],
    };
    let mut files: Vec<_> = paths.flat_map(read).collect();
    files.sort();
    files
}

/// Runs `tallykeep salvage` against node 1. Returns the exit code, all that it printed, and its files by their logs.
async fn salvage(cluster: &TestCluster, copy: &Path) -> (i32, String, BTreeMap<String, String>) {
    let before = contents(copy);
    let url = cluster.api().url(1);
    let mut command = run(&["salvage", copy.to_str().unwrap(), "out", "--endpoint", url]);
    let (code, printed, complaint) = command.output().await;
    assert!(contents(copy) == before, "the copy was changed");
    assert!(command.dir().join("out").exists(), "{complaint}");
    let files = contents(&command.dir().join("out")).into_iter().map(|(path, bytes)| {
        let name = path.file_name().unwrap().to_str().unwrap().split('.').next().unwrap();
        (name.to_owned(), String::from_utf8(bytes).unwrap())
    });
    (code.unwrap(), printed + &complaint, files.collect())
}

/// The lines of the entries of the type `kept`, in the order of their ids.
fn kept<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<&'a str> {
    let lines = texts.into_iter().flat_map(|text| text.lines());
    let mut lines: Vec<_> = lines.filter(|line| line.contains(r#""type":"kept""#)).collect();
    lines.sort_unstable();
    lines
}

/// `tests/simulation/scenarios/histories.rs` has more ways to get there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_that_an_old_disk_has_lost_are_quarantined_and_can_be_salvaged() {
    let mut cluster = TestCluster::start().await;
    cluster.expect("a different history");
    // If it is asked to sign before it has stopped.
    cluster.expect("audit log");
    let (api, old) = (cluster.api().clone(), cluster.dir().join("old"));
    let entry = |action| json!({"type": "kept", "action": action}).to_string();
    cluster.terminate(3).await;
    cluster.terminate(2).await;
    copy(&cluster.data(2), &old);
    cluster.restart(2);
    cluster.wait_ready().await;
    let lost = api.log(1, entry("only on node 1")).await;
    cluster.terminate(1).await;
    cluster.terminate(2).await;
    copy(&old, &cluster.data(2));
    cluster.restart(2);
    cluster.restart(3);
    cluster.wait_ready().await;
    api.log(3, entry("later")).await;
    let served = export(&cluster, 3).await;

    cluster.restart(1);
    wait_until("node 1 serves", async || {
        let response = api.try_get(1, "/export?format=ndjson&type=kept").await;
        let response = response.map_err(|error| error.to_string())?;
        if response.status != 200 {
            return Err(response.text());
        }
        assert_eq!(response.text(), served);
        Ok(())
    })
    .await;
    says(&cluster, 1, "/metrics", 200, &[QUARANTINED]).await;
    assert!(cluster.data(1).join("quarantine/1/DIVERGED").exists());
    let (code, printed, files) = salvage(&cluster, &cluster.data(1).join("quarantine/1")).await;
    let found = kept(files.values());
    assert!(code == 0 && found.len() == 1 && found[0].contains(&lost), "{found:?} {printed}");
    cluster.assert_equal_state().await;
}

/// What is left of such a `MANIFEST` is valid, and lacks the newest tables.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_exports_everything_wherever_a_manifest_is_cut() {
    let mut cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::default() }).await;
    let (api, data) = (cluster.api().clone(), cluster.data(1));
    let entry = json!({"type": "kept", "action": "a"}).to_string();
    // Each start moves the entries of the write-ahead log to a table.
    for round in 0..3 {
        if round > 0 {
            cluster.restart(1);
            cluster.wait_ready().await;
        }
        api.log(1, entry.clone()).await;
        cluster.kill(1);
    }
    let (whole, damaged) = (cluster.dir().join("whole"), cluster.dir().join("damaged"));
    copy(&data, &whole);
    cluster.wipe(1);
    cluster.restart(1);
    cluster.wait_ready().await;
    for part in ["log", "state"] {
        for tenths in 0..10 {
            copy(&whole, &damaged);
            let manifest = largest(&damaged.join(part), "MANIFEST");
            let manifest = fs::File::options().write(true).open(manifest).unwrap();
            manifest.set_len(manifest.metadata().unwrap().len() * tenths / 10).unwrap();
            let (_, printed, files) = salvage(&cluster, &damaged).await;
            assert_eq!(kept(files.values()).len(), 3, "{part}, {tenths} tenths: {printed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_exports_what_only_a_copy_has_also_from_corrupt_files() {
    let mut cluster = start(Setup { nodes: 1, ..Setup::default() }).await;
    let (api, data) = (cluster.api().clone(), cluster.data(1));
    let entry = |action| json!({"type": "kept", "action": action}).to_string();
    let secret = api.log_at(1, "/do/AUDIT_LOGGER/name/private/log", entry("secret")).await;
    let (earlier, later) = (cluster.dir().join("earlier"), cluster.dir().join("later"));
    cluster.terminate(1).await;
    copy(&data, &earlier);
    cluster.restart(1);
    cluster.wait_ready().await;
    // These are only in the Raft log.
    let mut only = Vec::new();
    for action in ["one", "two", "three"] {
        only.push(api.log(1, entry(action)).await);
    }
    let named = api.log_at(1, "/do/AUDIT_LOGGER/name/tenant/log", entry("named")).await;
    let all = export(&cluster, 1).await;
    cluster.kill(1);
    copy(&data, &later);

    // The cluster goes on without them, and redacts an entry whose text the copy still has.
    copy(&earlier, &data);
    cluster.restart(1);
    cluster.wait_ready().await;
    let mut redact = vec!["redact", "--binding", "AUDIT_LOGGER", "private", "--entry", &secret];
    redact.extend(["--reason", "asked", "--endpoint", api.url(1)]);
    let (code, _, complaint) = run(&redact).output().await;
    assert_eq!(code, Some(0), "{complaint}");
    let (code, printed, files) = salvage(&cluster, &later).await;
    assert_eq!(code, 0, "{printed}");
    let found = kept(files.values());
    assert_eq!(found.len(), 4, "{found:?}");
    assert!(only.iter().zip(found).all(|(id, line)| line.contains(id)));
    assert!(files["tenant"].contains(&named));

    // The cluster lacks nothing of its own, also in the admin audit log.
    let own = cluster.dir().join("own");
    cluster.kill(1);
    copy(&data, &own);
    cluster.restart(1);
    cluster.wait_ready().await;
    let (code, printed, files) = salvage(&cluster, &own).await;
    assert!(code == 0 && files.is_empty(), "{printed}");

    // For a new cluster, whose retention is over at once, all entries have expired.
    cluster.kill(1);
    cluster.wipe(1);
    cluster.reconfigure(1, "id = 1\ndata", "retention = \"1s\"\nid = 1\ndata");
    cluster.restart(1);
    cluster.wait_ready().await;
    wait_until("nothing is exported", async || {
        let (code, printed, files) = salvage(&cluster, &later).await;
        let has_expired = files.is_empty() && printed.contains("older than its retention");
        assert!(!has_expired || code == 1, "{printed}");
        if has_expired { Ok(()) } else { Err(printed) }
    })
    .await;
    let url = api.url(1);
    let skip = ["salvage", later.to_str().unwrap(), "out", "--skip-expired", "--endpoint", url];
    assert_eq!(run(&skip).output().await.0, Some(0));
    let hold = ["legal-hold", "put", "case", "--reason", "asked", "--endpoint", url];
    assert_eq!(run(&hold).output().await.0, Some(0));
    let (code, printed, files) = salvage(&cluster, &later).await;
    assert!(code == 0 && files["tenant"].contains(&named), "{printed}");

    // Another new cluster gets all that a corrupt copy has left.
    cluster.kill(1);
    cluster.wipe(1);
    cluster.reconfigure(1, "retention = \"1s\"\n", "");
    cluster.restart(1);
    cluster.wait_ready().await;
    flip(&largest(&later.join("state"), "MANIFEST"));
    let (code, printed, mut files) = salvage(&cluster, &later).await;
    files.remove("tenant").and(files.remove("private")).expect(&printed);
    assert_eq!((code, kept(files.values())), (1, kept([&all])), "{printed}");
    copy(&earlier.join("state"), &later.join("state"));
    flip(&largest(&later.join("state"), ".sst"));
    flip_in_wal(&later, r#""two""#);
    let (code, printed, mut files) = salvage(&cluster, &later).await;
    files.retain(|log, _| !["tenant", "private"].contains(&log.as_str()));
    let left = kept(files.values());
    // The log still has the entries of the corrupt table. Those after its gap are lost.
    assert!(code == 1 && printed.contains("unreadable: log entries"), "{printed}");
    let mut others = kept([&all]);
    others.retain(|line| !line.contains(&only[1]) && !line.contains(&only[2]));
    assert!(left == others, "{printed}");
    let file = cluster.dir().join("left.ndjson");
    fs::write(&file, left.join("\n") + "\n").unwrap();
    let import = ["import", file.to_str().unwrap(), "--endpoint", api.url(1)];
    let (code, printed, complaint) = run(&import).output().await;
    assert_eq!(code, Some(0), "{printed}{complaint}");
    assert_eq!(kept([&export(&cluster, 1).await]), left);
}

/// Kills the only node, and starts a new cluster in its place. Returns a copy of its data directory.
async fn start_anew(cluster: &mut TestCluster) -> PathBuf {
    let old = cluster.dir().join("old");
    cluster.kill(1);
    copy(&cluster.data(1), &old);
    cluster.wipe(1);
    cluster.restart(1);
    cluster.wait_ready().await;
    old
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_uses_the_snapshot_if_the_state_is_corrupt() {
    let mut cluster = start(Setup { nodes: 1, ..Setup::with("snapshot_log_bytes = 65536") }).await;
    let api = cluster.api().clone();
    wait_until("the entries are in a snapshot, and no more in the log", async || {
        api.log(1, json!({"type": "t", "action": "a".repeat(200)}).to_string()).await;
        let metrics = api.get(1, "/metrics").await.text();
        let purged = |line: &str| line.strip_prefix("tallykeep_raft_purged_index ")?.parse().ok();
        let is_purged = metrics.lines().find_map(purged).is_some_and(|index: u64| index > 20);
        if is_purged { Ok(()) } else { Err(String::new()) }
    })
    .await;
    // The start moves the log to a table, and leaves no older entries in the write-ahead logs.
    cluster.terminate(1).await;
    cluster.restart(1);
    cluster.wait_ready().await;
    api.log(1, json!({"type": "kept", "action": "last"}).to_string()).await;
    let all = export(&cluster, 1).await;
    let (whole, damaged) = (start_anew(&mut cluster).await, cluster.dir().join("damaged"));
    let tables = |dir: &Path| -> Vec<PathBuf> {
        let paths = contents(dir).into_iter().map(|(path, _)| path);
        // A compaction that the kill has interrupted leaves an empty table, which no manifest names.
        let is_written = |path: &PathBuf| path.metadata().unwrap().len() > 0;
        paths
            .filter(|path| path.extension().is_some_and(|it| it == "sst"))
            .filter(is_written)
            .collect()
    };

    copy(&whole, &damaged);
    for table in tables(&damaged.join("state")) {
        flip_at(&table, 20);
        let (_, printed, files) = salvage(&cluster, &damaged).await;
        assert!(kept(files.values()) == kept([&all]), "{}: {printed}", table.display());
        // A snapshot's table is usually a hard link to the state's. One block of entries may be lost then.
        let mut twins = tables(&damaged.join("snapshots"));
        twins.retain(|twin| twin.file_name() == table.file_name());
        twins.iter().for_each(|twin| flip_at(twin, 20));
        let (code, printed, files) = salvage(&cluster, &damaged).await;
        let left = kept(files.values());
        assert!(left.len() > ENTRIES / 3, "both {}: {printed}", table.display());
        assert!(code == 1 || left == kept([&all]), "both {}: {printed}", table.display());
        twins.iter().chain([&table]).for_each(|table| flip_at(table, 20));
    }
    let keep_only = |kept: &str| {
        copy(&whole, &damaged);
        let gone = ["log", "state", "snapshots"].into_iter().filter(|part| *part != kept);
        gone.for_each(|part| fs::remove_dir_all(damaged.join(part)).unwrap());
    };
    keep_only("snapshots");
    let (code, printed, files) = salvage(&cluster, &damaged).await;
    let count = kept(files.values()).iter().filter(|line| line.contains("userId")).count();
    assert_eq!((code, count), (1, ENTRIES), "{printed}");
    keep_only("log");
    let command = ["salvage", damaged.to_str().unwrap(), "out", "--endpoint", api.url(1)];
    let (code, _, complaint) = run(&command).output().await;
    assert!(code != Some(0) && complaint.contains("no readable state or snapshot"), "{complaint}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_exports_the_entries_before_a_corrupt_record_in_the_write_ahead_log() {
    let mut cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::default() }).await;
    // Several blocks of the write-ahead log.
    for number in 0..40 {
        let (action, details) = (format!("<{number}>"), json!({"text": "x".repeat(2000)}));
        let entry = json!({"type": "kept", "action": action, "details": details});
        cluster.api().log(1, entry.to_string()).await;
    }
    let all = export(&cluster, 1).await;
    let (whole, damaged) = (start_anew(&mut cluster).await, cluster.dir().join("damaged"));
    for action in ["<2>", "<37>", "<39>"] {
        copy(&whole, &damaged);
        flip_in_wal(&damaged, action);
        let (code, printed, files) = salvage(&cluster, &damaged).await;
        let mut earlier = kept([&all]);
        earlier.truncate(earlier.iter().position(|line| line.contains(action)).unwrap());
        assert!(kept(files.values()) == earlier, "{action}: {printed}");
        assert!(code == 1 && !printed.contains("MANIFEST"), "{action}: {printed}");
    }
    // Without the mark, the log seems to end before the corrupt record.
    fs::remove_file(damaged.join("log/SYNCED")).unwrap();
    let (code, printed, _) = salvage(&cluster, &damaged).await;
    assert!(code == 1 && printed.contains("SYNCED"), "{printed}");

    fs::create_dir_all(whole.join("quarantine/1")).unwrap();
    fs::write(whole.join("quarantine/1/DIVERGED"), "").unwrap();
    let (code, printed, _) = salvage(&cluster, &whole).await;
    assert!(code == 1 && printed.contains("quarantine/"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_that_salvage_prints_put_each_entry_into_its_own_log() {
    let dir = tempfile::TempDir::new().unwrap();
    let wrangler = dir.path().join("wrangler.toml");
    let bindings = r#"durable_objects.bindings = [
        { name = "MAIN", class_name = "AuditLogger", script_name = "main" },
        { name = "PAY", class_name = "AuditLogger", script_name = "pay" },
    ]"#;
    fs::write(&wrangler, bindings).unwrap();
    let setting = format!("wrangler = {:?}", wrangler.display().to_string());
    let mut cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::with(&setting) }).await;
    let api = cluster.api().clone();
    let logs = ["MAIN/name/2024-01-15", "PAY/name/2024-01-15", "MAIN/name/it's%20$mine"];
    let logs = logs.map(|log| format!("/do/{log}"));
    let logs = [&logs[..], &[String::new()]].concat();
    for log in &logs {
        let entry = json!({"type": "kept", "action": format!("<{log}>")});
        api.log_at(1, &format!("{log}/log"), entry.to_string()).await;
    }
    let old = start_anew(&mut cluster).await;
    let output = dir.path().join("out");
    let (old, output) = (old.to_str().unwrap(), output.to_str().unwrap());
    let (code, printed, _) =
        run(&["salvage", old, output, "--endpoint", api.url(1)]).output().await;
    assert_eq!(code, Some(0), "{printed}");
    for command in printed.lines().filter_map(|line| line.strip_prefix("  tallykeep ")) {
        let command = format!("\"$0\" {command} --endpoint {}", api.url(1));
        let mut shell = std::process::Command::new("sh");
        let shell = shell.args(["-c", &command, env!("CARGO_BIN_EXE_tallykeep")]);
        assert!(shell.status().unwrap().success(), "{command}");
    }
    for log in &logs {
        let export = api.get(1, &format!("{log}/export?format=ndjson&type=kept")).await.text();
        assert!(export.contains(&format!("<{log}>")), "{log}: {export} {printed}");
        assert!(log.is_empty() || export.lines().count() == 1, "{log}: {export}");
    }
}
