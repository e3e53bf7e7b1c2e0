//! Tests that file corruption never spreads to other nodes. The affected node rebuilds itself, or reports why it
//! cannot.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::resilience::directories::copy;
use crate::support::{Load, Setup, TestCluster, run, test_seed, wait_until};

const ENTRIES: usize = 500;
const QUARANTINED: &str = r#"finding="data_quarantined",severity="warning"} 1"#;

async fn start_with_entries(setup: Setup) -> TestCluster {
    let mut cluster = TestCluster::start_as(setup).await;
    cluster.expect("this node's data is corrupt");
    // Allow these errors, because whichever component reads the corrupt file also logs the corruption.
    for error in ["Corruption", "openraft", "cannot apply", "was altered", "cannot verify"] {
        cluster.expect(error);
    }
    // Allow this error too, because a background compaction may be the first to detect the corruption.
    cluster.expect("an earlier write to the state failed");
    let mut random = StdRng::seed_from_u64(test_seed());
    let entry = |_| {
        let user = uuid::Uuid::from_bytes(random.random()).to_string();
        json!({"type": "kept", "action": "a", "userId": user})
    };
    let body = json!({"entries": (0..ENTRIES).map(entry).collect::<Vec<_>>()});
    assert_eq!(cluster.api().post(1, "/log/batch", body.to_string()).await.status, 200);
    cluster
}

async fn export(cluster: &TestCluster, node: u64) -> String {
    let export = cluster.api().get(node, "/export?format=ndjson&type=kept").await;
    assert_eq!(export.status, 200, "{}", export.text());
    export.text()
}

fn list_files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { list_files(&path) } else { vec![path] }).collect()
}

/// The largest file under `dir` whose name contains `part`.
fn find_largest_file(dir: &Path, part: &str) -> PathBuf {
    let is_named = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().contains(part);
    let named = list_files(dir).into_iter().filter(is_named);
    let largest = named.max_by_key(|path| path.metadata().map_or(0, |found| found.len()));
    largest.unwrap_or_else(|| panic!("no {part} in {}", dir.display()))
}

/// Flips a bit in place, so that all hard links to the file are affected.
fn flip_bit_at(path: &Path, offset: u64) {
    use std::os::unix::fs::FileExt;
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

fn flip_bit(path: &Path) {
    flip_bit_at(path, path.metadata().unwrap().len() / 3);
}

fn truncate_at(path: &Path, offset: u64) {
    fs::File::options().write(true).open(path).unwrap().set_len(offset).unwrap();
}

fn truncate_to_half(path: &Path) {
    truncate_at(path, path.metadata().unwrap().len() / 2);
}

fn zero_from(path: &Path, offset: u64) {
    let size_bytes = path.metadata().unwrap().len();
    truncate_at(path, offset);
    truncate_at(path, size_bytes);
}

fn remove(path: &Path) {
    fs::remove_file(path).unwrap();
}

/// Returns the write-ahead log in which `text` occurs, and the offset of `text`.
fn find_in_wal(data: &Path, text: &str) -> (PathBuf, u64) {
    let mut paths = fs::read_dir(data.join("log")).unwrap().map(|entry| entry.unwrap().path());
    let found = paths.find_map(|path| {
        path.extension().filter(|extension| *extension == "log")?;
        let offset =
            fs::read(&path).unwrap().windows(text.len()).position(|it| it == text.as_bytes())?;
        Some((path, offset as u64))
    });
    found.expect("a write-ahead log has the text")
}

/// Flips a bit where `text` occurs in a write-ahead log.
fn flip_bit_in_wal(data: &Path, text: &str) {
    let (path, offset) = find_in_wal(data, text);
    flip_bit_at(&path, offset);
}

/// Polls `path` until the response has `status` and contains every string in `texts`.
async fn wait_response(cluster: &TestCluster, node: u64, path: &str, status: u16, texts: &[&str]) {
    wait_until(&format!("{path} of node {node} contains {texts:?}"), async || {
        let response =
            cluster.api().try_get(node, path).await.map_err(|error| error.to_string())?;
        let text = response.text();
        let is_expected = response.status == status && texts.iter().all(|part| text.contains(part));
        if is_expected { Ok(()) } else { Err(format!("{}: {text:.300}", response.status)) }
    })
    .await;
}

/// Waits until a node has quarantined corrupt data, and all nodes are ready.
pub async fn wait_rebuilt(cluster: &mut TestCluster, node: u64) {
    wait_response(cluster, node, "/metrics", 200, &[QUARANTINED, "tallykeep_ready 1"]).await;
    assert!(cluster.data(node).join("quarantine/1/CORRUPT").exists());
    cluster.wait_ready().await;
}

/// Sends checks to `node` until it has purged the start of its Raft log.
async fn write_until_log_is_purged(cluster: &TestCluster, node: u64) {
    let filler = "filler".repeat(30);
    while !cluster.api().get(node, "/metrics").await.text().lines().any(|line| {
        line.strip_prefix("tallykeep_raft_purged_index ").is_some_and(|purged| purged != "0")
    }) {
        for _ in 0..100 {
            assert_eq!(cluster.api().check(node, &filler, 1_000_000, 60_000).await.status, 200);
        }
    }
}

/// One node is wiped and the leader's data is corrupt, which leaves only one healthy node. To
/// preserve a majority, the corrupt node must keep voting, and may rebuild itself only after the
/// wiped node has caught up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_node_gets_a_snapshot_from_another_node_if_the_leader_snapshot_is_corrupt() {
    let mut cluster = start_with_entries(Setup::with("snapshot_log_bytes = 65536")).await;
    let (expected, leader) = (export(&cluster, 1).await, cluster.leader().await);
    // A wiped node then needs a snapshot.
    write_until_log_is_purged(&cluster, leader).await;
    let wiped = cluster.follower().await;
    cluster.kill(wiped);
    cluster.wipe(wiped);
    wait_until("a table of the leader's snapshot is corrupted", async || {
        let table = find_largest_file(&cluster.data(leader).join("snapshots"), ".sst");
        // Retry if the table file is gone, because a newer snapshot may have replaced it.
        table.exists().then(|| flip_bit(&table)).ok_or_else(String::new)
    })
    .await;
    cluster.restart(wiped);

    wait_rebuilt(&mut cluster, leader).await;
    for node in cluster.ids() {
        assert_eq!(export(&cluster, node).await, expected);
        assert_eq!(cluster.data(node).join("quarantine").exists(), node == leader);
    }
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_rebuilds_itself_after_any_kind_of_file_is_corrupted() {
    type Corruption = fn(&Path);
    const CORRUPTIONS: [(&str, &str, Corruption); 10] = [
        ("state", ".sst", flip_bit),
        ("state", ".sst", truncate_to_half),
        ("state", ".sst", remove),
        ("state", "MANIFEST", flip_bit),
        ("state", "CURRENT_STATE", |path| flip_bit_at(path, 0)),
        ("state", "DIRECTORY_ID", flip_bit),
        ("log", "MANIFEST", flip_bit),
        ("log", "MANIFEST", remove),
        ("log", "CURRENT", remove),
        ("log", "LOCK", |lock| flip_bit_in_wal(lock.ancestors().nth(2).unwrap(), "the newest")),
    ];
    let mut cluster = start_with_entries(Setup::default()).await;
    let (expected, node) = (export(&cluster, 1).await, cluster.follower().await);
    for (part, name, corrupt) in CORRUPTIONS {
        println!("{name} of {part}");
        cluster.api().log(node, json!({"type": "t", "action": "the newest"}).to_string()).await;
        // This read ensures that the node has stored the entry.
        export(&cluster, node).await;
        cluster.terminate(node).await;
        let _ = fs::remove_dir_all(cluster.data(node).join("quarantine"));
        corrupt(&find_largest_file(&cluster.data(node).join(part), name));
        cluster.restart(node);
        wait_rebuilt(&mut cluster, node).await;
        assert_eq!(export(&cluster, node).await, expected);
    }
    cluster.assert_equal_state().await;
}

#[derive(Clone, Copy, Debug)]
enum Role {
    Leader,
    Follower,
}

/// Starts a load, and kills a follower. Returns the load, a running node that has `role`, and the killed node.
async fn start_load_and_kill_follower(cluster: &mut TestCluster, role: Role) -> (Load, u64, u64) {
    let leader = cluster.leader().await;
    let (follower, lagging) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let load = Load::start(cluster.api(), &cluster.ids(), 3);
    load.progress(100).await;
    cluster.kill(lagging);
    match role {
        Role::Leader => (load, leader, lagging),
        Role::Follower => (load, follower, lagging),
    }
}

/// Asserts that all nodes reach the same state, that it agrees with every response to `load`, and that no node but
/// `corrupted` has quarantined its data.
async fn assert_corruption_contained(mut cluster: TestCluster, load: Load, corrupted: u64) {
    cluster.wait_ready().await;
    load.progress(100).await;
    let record = load.stop().await;
    cluster.assert_equal_state().await;
    // The node could still find the corruption, and would then fail the requests below.
    cluster.kill(corrupted);
    let leader = cluster.leader().await;
    cluster.wait_ready().await;
    record.verify(cluster.api(), leader, false).await;
    assert_eq!(export(&cluster, leader).await.lines().count(), ENTRIES);
    for node in cluster.active() {
        assert!(!cluster.data(node).join("quarantine").exists(), "node {node}");
    }
}

/// Waits until `node` has purged every entry that is now in its Raft log, or has found corruption.
async fn wait_purged_or_corrupt(cluster: &TestCluster, node: u64) {
    let mut last_index = None;
    wait_until(&format!("node {node} purges its log"), async || {
        if cluster.log(node).contains("this node's data is corrupt") {
            return Ok(());
        }
        let response = cluster.api().try_get(node, "/metrics").await;
        let metrics = response.map_err(|error| error.to_string())?.text();
        let read = |prefix: &str| {
            let value = metrics.lines().find_map(|line| line.strip_prefix(prefix));
            value.and_then(|value| value.parse::<u64>().ok()).ok_or(format!("no {prefix}"))
        };
        let last = *last_index.get_or_insert(read("tallykeep_raft_last_log_index ")?);
        let purged = read("tallykeep_raft_purged_index ")?;
        if purged > last { Ok(()) } else { Err(format!("{purged} of {last}")) }
    })
    .await;
}

/// Flips a random bit in each kind of file of a running node, while another node needs a snapshot. The corrupted node
/// need not rebuild itself, because it may replace the bytes before it reads them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_of_a_running_node_does_not_spread_to_a_lagging_node() {
    let mut random = StdRng::seed_from_u64(test_seed());
    for (part, kind) in [
        ("state", Some("sst")),
        ("state", Some("MANIFEST")),
        ("state", Some("CURRENT")),
        ("log", Some("sst")),
        ("log", Some("MANIFEST")),
        ("log", Some("CURRENT")),
        ("snapshots", None),
    ] {
        let role = *[Role::Leader, Role::Follower].choose(&mut random).unwrap();
        println!("{role:?}");
        let mut cluster = start_with_entries(Setup::with("snapshot_log_bytes = 65536")).await;
        let (load, node, lagging) = start_load_and_kill_follower(&mut cluster, role).await;
        wait_purged_or_corrupt(&cluster, node).await;
        let is_candidate = |path: &PathBuf| {
            let name = path.file_name().unwrap().to_str().unwrap();
            kind.is_none_or(|kind| name.split(['.', '-']).any(|word| word == kind))
                && path.metadata().unwrap().len() > 0
        };
        wait_until(&format!("a file in {part} is corrupted"), async || {
            // A paused node cannot replace the chosen file.
            cluster.pause(node);
            let mut files = list_files(&cluster.data(node).join(part));
            files.retain(is_candidate);
            files.sort();
            let chosen = files.choose(&mut random);
            if let Some(path) = chosen {
                let offset = random.random_range(0..path.metadata().unwrap().len());
                println!("byte {offset} of {}", path.display());
                flip_bit_at(path, offset);
            }
            cluster.resume(node);
            if chosen.is_some() { Ok(()) } else { Err(format!("no file of the kind {kind:?}")) }
        })
        .await;
        if part == "state" {
            // The next snapshot is built from the corrupt file, which gives the corruption a chance to spread.
            wait_purged_or_corrupt(&cluster, node).await;
        }
        cluster.restart(lagging);
        for other in cluster.ids().into_iter().filter(|id| *id != node) {
            cluster.wait_ready_one(other).await;
        }
        // A node reads some of its files only at startup.
        cluster.kill(node);
        cluster.restart(node);
        assert_corruption_contained(cluster, load, node).await;
    }
}

/// A node that continued without the damaged records could help to elect a leader that lacks acknowledged entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_node_rebuilds_itself_if_synced_records_of_its_write_ahead_log_are_damaged() {
    let mut random = StdRng::seed_from_u64(test_seed());
    for role in [Role::Leader, Role::Follower] {
        for damage in ["flipped", "truncated", "zeroed"] {
            println!("{role:?}, {damage}");
            let mut cluster = start_with_entries(Setup::default()).await;
            let (load, node, lagging) = start_load_and_kill_follower(&mut cluster, role).await;
            // Only two nodes run, so both have synced this entry once it is acknowledged.
            let entry = json!({"type": "t", "action": "the newest"});
            cluster.api().log(node, entry.to_string()).await;
            cluster.kill(node);
            let (path, offset) = find_in_wal(&cluster.data(node), "the newest");
            match damage {
                "flipped" => flip_bit_at(&path, random.random_range(0..=offset)),
                "truncated" => truncate_at(&path, offset),
                _ => zero_from(&path, offset),
            }
            cluster.restart(node);
            cluster.restart(lagging);
            wait_rebuilt(&mut cluster, node).await;
            assert_eq!(cluster.api().query(node, &json!({"type": "t"})).await["count"], 1);
            assert_corruption_contained(cluster, load, node).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn torn_write_is_not_mistaken_for_corruption() {
    let mut cluster = start_with_entries(Setup::single("")).await;
    let (expected, marker) = (export(&cluster, 1).await, cluster.data(1).join("log/SYNCED"));
    for action in ["truncated", "zeroed"] {
        let synced = fs::read(&marker).unwrap();
        cluster.api().log(1, json!({"type": "kept", "action": action}).to_string()).await;
        cluster.kill(1);
        // With the earlier marker, the files are as if the power had failed before the entry was synced.
        fs::write(&marker, synced).unwrap();
        let (path, offset) = find_in_wal(&cluster.data(1), action);
        match action {
            "truncated" => truncate_at(&path, offset),
            _ => zero_from(&path, offset),
        }
        cluster.start_node(1).await;
        assert_eq!(export(&cluster, 1).await, expected, "{action}");
    }
    assert!(!cluster.log(1).contains("is corrupt"));
}

/// RocksDB may accept a truncated `MANIFEST`, and open an earlier state. The node must then replay its log, or rebuild
/// itself if the log no longer reaches back that far.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_regains_all_writes_after_the_manifest_of_its_state_is_truncated() {
    let mut cluster = start_with_entries(Setup::with("snapshot_log_bytes = 65536")).await;
    let (expected, node) = (export(&cluster, 1).await, cluster.follower().await);
    write_until_log_is_purged(&cluster, node).await;
    for kept_percent in [99, 90, 70, 50, 20] {
        println!("{kept_percent} % of the MANIFEST");
        cluster.terminate(node).await;
        let _ = fs::remove_dir_all(cluster.data(node).join("quarantine"));
        let manifest = find_largest_file(&cluster.data(node).join("state"), "MANIFEST");
        let manifest = fs::File::options().write(true).open(manifest).unwrap();
        manifest.set_len(manifest.metadata().unwrap().len() * kept_percent / 100).unwrap();
        cluster.restart(node);
        cluster.wait_ready().await;
        assert_eq!(export(&cluster, node).await, expected);
        cluster.assert_equal_state().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_keep_corrupt_data_for_the_operator_when_a_majority_is_corrupt() {
    let mut cluster = start_with_entries(Setup::default()).await;
    let expected = export(&cluster, 3).await;
    for node in [1, 2] {
        cluster.terminate(node).await;
        flip_bit(&find_largest_file(&cluster.data(node).join("state"), "MANIFEST"));
    }
    for node in [1, 2] {
        cluster.restart(node);
    }
    for node in [1, 2] {
        wait_response(&cluster, node, "/readyz", 503, &["is corrupt", "may be the only copy"])
            .await;
        wait_response(&cluster, node, "/healthz", 200, &[]).await;
        let untrusted = r#"finding="data_untrusted",severity="critical"} 1"#;
        wait_response(&cluster, node, "/metrics", 200, &[untrusted, "tallykeep_ready 0"]).await;
        cluster.api().check(node, "alice", 1, 1000).await.problem(503, "no_leader");
        assert!(!cluster.data(node).join("quarantine").exists());
    }
    let recover = async |cluster: &mut TestCluster, node| {
        assert!(cluster.terminate(node).await.0.success());
        let config = cluster.config(node).to_str().unwrap().to_owned();
        let (code, _, stderr) =
            run(&["recover", "--config", &config, "--unsafe-forget-others"]).output().await;
        cluster.restart(node);
        (code, stderr)
    };
    let (code, stderr) = recover(&mut cluster, 1).await;
    assert!(code == Some(1) && stderr.contains("is corrupt"), "{stderr}");
    assert_eq!(recover(&mut cluster, 3).await.0, Some(0));
    for node in [1, 2] {
        wait_response(&cluster, node, "/metrics", 200, &[QUARANTINED]).await;
        cluster.add_member(node, 3).await;
        cluster.wait_ready_one(node).await;
        assert_eq!(export(&cluster, node).await, expected);
    }
}

/// `recover` rebuilds a cluster from one node and discards the other nodes' data, so it must first
/// verify that this node's data is intact.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_command_rejects_a_node_whose_table_file_was_corrupted_while_it_was_stopped() {
    let mut cluster = start_with_entries(Setup { nodes: 1, ..Setup::default() }).await;
    cluster.terminate(1).await;
    flip_bit(&find_largest_file(&cluster.data(1).join("state"), ".sst"));
    let config = cluster.config(1).to_str().unwrap().to_owned();
    let (code, _, stderr) = run(&["recover", "--config", &config]).output().await;
    assert!(code == Some(1) && stderr.contains("use another node"), "{stderr}");
}

/// Simulates a brief outage of shared storage. Every node gets the `CORRUPT` marker file that a
/// failed read leaves behind, but its data stays intact.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_recovers_from_a_transient_io_error_on_all_nodes() {
    let mut cluster = start_with_entries(Setup::default()).await;
    let expected = export(&cluster, 1).await;
    for node in cluster.ids() {
        cluster.kill(node);
        let reason = format!("000012.sst: {}", std::io::Error::from(rustix::io::Errno::IO));
        fs::write(cluster.data(node).join("CORRUPT"), reason).unwrap();
    }
    cluster.ids().into_iter().for_each(|node| cluster.restart(node));
    cluster.wait_ready().await;
    assert_eq!(export(&cluster, 3).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_node_rebuilds_itself_even_if_its_config_lists_no_peers() {
    let mut cluster = start_with_entries(Setup { nodes: 1, spares: 2, ..Setup::default() }).await;
    let expected = export(&cluster, 1).await;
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
    flip_bit(&find_largest_file(&data.join("state"), "MANIFEST"));
    cluster.restart(1);
    wait_rebuilt(&mut cluster, 1).await;
    assert_eq!(export(&cluster, 1).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_quarantined_data_does_not_bootstrap_a_new_cluster() {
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

/// The node must detect the corruption while it takes the backup. Otherwise it would compute the
/// backup's checksums from corrupt bytes, and the backup would look intact.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_fails_if_a_table_file_is_corrupt() {
    let mut cluster = start_with_entries(Setup { nodes: 1, ..Setup::default() }).await;
    // Taking a backup flushes the entries to a table file.
    assert_eq!(cluster.api().get(1, "/admin/backup").await.status, 200);
    let table = find_largest_file(&cluster.data(1).join("state"), ".sst");
    flip_bit(&table);
    // A dangling symlink prevents the node from creating its `CORRUPT` marker file, as a read-only
    // disk would.
    let marker = cluster.data(1).join("CORRUPT");
    std::os::unix::fs::symlink("no/such/folder", &marker).unwrap();
    wait_until("the backup is aborted", async || {
        let Ok(backup) = cluster.api().try_get(1, "/admin/backup").await else { return Ok(()) };
        assert_ne!(backup.status, 200);
        // Retry on `overloaded`, because the first backup may still be in progress.
        if backup.text().contains("overloaded") { Err(backup.text()) } else { Ok(()) }
    })
    .await;
    wait_response(&cluster, 1, "/readyz", 503, &["is corrupt", "cannot create"]).await;
    remove(&marker);
    wait_response(&cluster, 1, "/readyz", 503, &["is corrupt", "may be the only copy"]).await;

    // Repair the table file and restart. The node still refuses to serve until an operator removes
    // the `CORRUPT` marker.
    cluster.kill(1);
    flip_bit(&table);
    cluster.restart(1);
    wait_response(&cluster, 1, "/readyz", 503, &["is corrupt", "may be the only copy"]).await;
    remove(&marker);
    cluster.wait_ready().await;
    assert_eq!(export(&cluster, 1).await.lines().count(), ENTRIES);
}

/// The names and contents of all files under `dir`.
fn read_files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match path.is_dir() {
        true => read_files(&path),
        false => vec![(path.clone(), fs::read(path).unwrap())],
    };
    let mut files: Vec<_> = paths.flat_map(read).collect();
    files.sort();
    files
}

/// Runs `tallykeep salvage`, which exports the audit entries that are in the data directory `copy`
/// but missing from the cluster. Returns the exit code, the combined stdout and stderr, and the
/// contents of the exported files by log name.
async fn salvage(cluster: &TestCluster, copy: &Path) -> (i32, String, BTreeMap<String, String>) {
    let before = read_files(copy);
    let url = cluster.api().url(1);
    let mut command = run(&["salvage", copy.to_str().unwrap(), "out", "--endpoint", url]);
    let (code, printed, stderr) = command.output().await;
    assert!(read_files(copy) == before, "the copy was changed");
    assert!(command.dir().join("out").exists(), "{stderr}");
    let files = read_files(&command.dir().join("out")).into_iter().map(|(path, bytes)| {
        let name = path.file_name().unwrap().to_str().unwrap().split('.').next().unwrap();
        (name.to_owned(), String::from_utf8(bytes).unwrap())
    });
    (code.unwrap(), printed + &stderr, files.collect())
}

/// Returns the NDJSON lines of all entries with the type `kept`, sorted by id.
fn kept_entries<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<&'a str> {
    let lines = texts.into_iter().flat_map(|text| text.lines());
    let mut lines: Vec<_> = lines.filter(|line| line.contains(r#""type":"kept""#)).collect();
    lines.sort_unstable();
    lines
}

/// Nodes 1 and 2 commit an entry. Node 2's disk is then rolled back, and nodes 2 and 3 continue
/// without that entry, so node 1 and the standby, node 4, have diverged.
/// `tests/simulation/scenarios/histories.rs` covers other causes of divergence.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_node_quarantines_its_data_and_its_entries_can_be_salvaged() {
    let mut cluster = TestCluster::start_as(Setup { spares: 1, ..Setup::default() }).await;
    cluster.restart(4);
    cluster.command_ok(&format!("members add {} --standby", cluster.new_node(4).join(" "))).await;
    cluster.wait_ready().await;
    cluster.expect("a different history");
    // Tolerate errors that mention the audit log, because node 1's copy will differ from its peers'
    // copies.
    cluster.expect("audit log");
    let (api, old) = (cluster.api().clone(), cluster.dir().join("old"));
    let entry = |action| json!({"type": "kept", "action": action}).to_string();
    cluster.terminate(3).await;
    cluster.terminate(2).await;
    copy(&cluster.data(2), &old);
    cluster.restart(2);
    cluster.wait_ready().await;
    let lost = api.log(1, entry("only on node 1")).await;
    assert!(export(&cluster, 4).await.contains(&lost));
    cluster.terminate(4).await;
    cluster.terminate(1).await;
    cluster.terminate(2).await;
    copy(&old, &cluster.data(2));
    cluster.restart(2);
    cluster.restart(3);
    cluster.wait_ready().await;
    api.log(3, entry("later")).await;
    let served = export(&cluster, 3).await;

    for node in [1, 4] {
        cluster.restart(node);
        wait_until(&format!("node {node} serves"), async || {
            let response = api.try_get(node, "/export?format=ndjson&type=kept").await;
            let response = response.map_err(|error| error.to_string())?;
            if response.status != 200 {
                return Err(response.text());
            }
            assert_eq!(response.text(), served);
            Ok(())
        })
        .await;
        wait_response(&cluster, node, "/metrics", 200, &[QUARANTINED]).await;
        assert!(cluster.data(node).join("quarantine/1/DIVERGED").exists());
    }
    let (code, printed, files) = salvage(&cluster, &cluster.data(1).join("quarantine/1")).await;
    let found = kept_entries(files.values());
    assert!(code == 0 && found.len() == 1 && found[0].contains(&lost), "{found:?} {printed}");
    cluster.assert_equal_state().await;
}

/// RocksDB may accept a truncated `MANIFEST` that no longer lists the newest table files. Salvage
/// must not miss the entries in those files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_exports_all_entries_despite_a_truncated_manifest() {
    let mut cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::default() }).await;
    let (api, data) = (cluster.api().clone(), cluster.data(1));
    let entry = json!({"type": "kept", "action": "a"}).to_string();
    // Create several table files by restarting. Each start flushes the write-ahead log to a new
    // table file.
    for round in 0..3 {
        if round > 0 {
            cluster.restart(1);
            cluster.wait_ready().await;
        }
        api.log(1, entry.clone()).await;
        cluster.kill(1);
    }
    let (intact, corrupted) = (cluster.dir().join("whole"), cluster.dir().join("damaged"));
    copy(&data, &intact);
    cluster.wipe(1);
    cluster.restart(1);
    cluster.wait_ready().await;
    for part in ["log", "state"] {
        for tenths in 0..10 {
            copy(&intact, &corrupted);
            let manifest = find_largest_file(&corrupted.join(part), "MANIFEST");
            let manifest = fs::File::options().write(true).open(manifest).unwrap();
            manifest.set_len(manifest.metadata().unwrap().len() * tenths / 10).unwrap();
            let (_, printed, files) = salvage(&cluster, &corrupted).await;
            assert_eq!(kept_entries(files.values()).len(), 3, "{part}, {tenths} tenths: {printed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_exports_entries_missing_from_the_cluster_even_from_corrupt_files() {
    let mut cluster = start_with_entries(Setup { nodes: 1, ..Setup::default() }).await;
    let (api, data) = (cluster.api().clone(), cluster.data(1));
    let entry = |action| json!({"type": "kept", "action": action}).to_string();
    let secret = api.log_at(1, "/do/AUDIT_LOGGER/name/private/log", entry("secret")).await;
    let (earlier, later) = (cluster.dir().join("earlier"), cluster.dir().join("later"));
    cluster.terminate(1).await;
    copy(&data, &earlier);
    cluster.restart(1);
    cluster.wait_ready().await;
    // These entries are not flushed, so on disk they exist only in the Raft log.
    let mut lost_ids = Vec::new();
    for action in ["one", "two", "three"] {
        lost_ids.push(api.log(1, entry(action)).await);
    }
    let named = api.log_at(1, "/do/AUDIT_LOGGER/name/tenant/log", entry("named")).await;
    let all = export(&cluster, 1).await;
    cluster.kill(1);
    copy(&data, &later);

    // Roll the cluster back so that it loses those four entries. Also redact the `secret` entry:
    // its text is still in the `later` copy, but salvage must not export it.
    copy(&earlier, &data);
    cluster.restart(1);
    cluster.wait_ready().await;
    let mut redact = vec!["redact", "--binding", "AUDIT_LOGGER", "private", "--entry", &secret];
    redact.extend(["--reason", "asked", "--endpoint", api.url(1)]);
    let (code, _, stderr) = run(&redact).output().await;
    assert_eq!(code, Some(0), "{stderr}");
    let (code, printed, files) = salvage(&cluster, &later).await;
    assert_eq!(code, 0, "{printed}");
    let found = kept_entries(files.values());
    assert_eq!(found.len(), 4, "{found:?}");
    assert!(lost_ids.iter().zip(found).all(|(id, line)| line.contains(id)));
    assert!(files["tenant"].contains(&named));

    // Salvage must export nothing from an up-to-date copy, because the cluster already has all of
    // the copy's entries.
    let own = cluster.dir().join("own");
    cluster.kill(1);
    copy(&data, &own);
    cluster.restart(1);
    cluster.wait_ready().await;
    let (code, printed, files) = salvage(&cluster, &own).await;
    assert!(code == 0 && files.is_empty(), "{printed}");

    // Start an empty cluster with a retention of one second. Salvage must export nothing, because
    // all entries in the `later` copy count as expired.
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

    // Start an empty cluster with the default retention, and corrupt the `later` copy. Salvage must
    // export every entry that is still readable.
    cluster.kill(1);
    cluster.wipe(1);
    cluster.reconfigure(1, "retention = \"1s\"\n", "");
    cluster.restart(1);
    cluster.wait_ready().await;
    flip_bit(&find_largest_file(&later.join("state"), "MANIFEST"));
    let (code, printed, mut files) = salvage(&cluster, &later).await;
    files.remove("tenant").and(files.remove("private")).expect(&printed);
    assert_eq!((code, kept_entries(files.values())), (1, kept_entries([&all])), "{printed}");
    copy(&earlier.join("state"), &later.join("state"));
    flip_bit(&find_largest_file(&later.join("state"), ".sst"));
    flip_bit_in_wal(&later, r#""two""#);
    let (code, printed, mut files) = salvage(&cluster, &later).await;
    files.retain(|log, _| !["tenant", "private"].contains(&log.as_str()));
    let salvaged = kept_entries(files.values());
    // The table file is corrupt, so salvage reads the entries from the Raft log instead. The Raft
    // log is unreadable from the entry `two` onwards, so `two` and `three` are lost.
    assert!(code == 1 && printed.contains("unreadable: log entries"), "{printed}");
    let mut others = kept_entries([&all]);
    others.retain(|line| !line.contains(&lost_ids[1]) && !line.contains(&lost_ids[2]));
    assert!(salvaged == others, "{printed}");
    let file = cluster.dir().join("left.ndjson");
    fs::write(&file, salvaged.join("\n") + "\n").unwrap();
    let import = ["import", file.to_str().unwrap(), "--endpoint", api.url(1)];
    let (code, printed, stderr) = run(&import).output().await;
    assert_eq!(code, Some(0), "{printed}{stderr}");
    assert_eq!(kept_entries([&export(&cluster, 1).await]), salvaged);
}

/// Kills the only node and restarts it with an empty disk. Returns the path of a copy of the old
/// data directory.
async fn replace_with_empty_cluster(cluster: &mut TestCluster) -> PathBuf {
    let old = cluster.dir().join("old");
    cluster.kill(1);
    copy(&cluster.data(1), &old);
    cluster.wipe(1);
    cluster.restart(1);
    cluster.wait_ready().await;
    old
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_exports_entries_from_the_snapshot_if_the_state_database_is_corrupt() {
    let mut cluster =
        start_with_entries(Setup { nodes: 1, ..Setup::with("snapshot_log_bytes = 65536") }).await;
    let api = cluster.api().clone();
    wait_until("the entries are in a snapshot, and no longer in the log", async || {
        api.log(1, json!({"type": "t", "action": "a".repeat(200)}).to_string()).await;
        let metrics = api.get(1, "/metrics").await.text();
        let purged = |line: &str| line.strip_prefix("tallykeep_raft_purged_index ")?.parse().ok();
        let is_purged = metrics.lines().find_map(purged).is_some_and(|index: u64| index > 20);
        if is_purged { Ok(()) } else { Err(String::new()) }
    })
    .await;
    // Restart the node to flush its write-ahead logs, so that the older entries exist only in table files.
    cluster.terminate(1).await;
    cluster.restart(1);
    cluster.wait_ready().await;
    api.log(1, json!({"type": "kept", "action": "last"}).to_string()).await;
    let all = export(&cluster, 1).await;
    let (intact, corrupted) =
        (replace_with_empty_cluster(&mut cluster).await, cluster.dir().join("damaged"));
    let tables = |dir: &Path| -> Vec<PathBuf> {
        let paths = read_files(dir).into_iter().map(|(path, _)| path);
        // Skip empty table files. Killing the node during a compaction can leave them behind.
        let is_written = |path: &PathBuf| path.metadata().unwrap().len() > 0;
        paths
            .filter(|path| path.extension().is_some_and(|it| it == "sst"))
            .filter(is_written)
            .collect()
    };

    copy(&intact, &corrupted);
    for table in tables(&corrupted.join("state")) {
        flip_bit_at(&table, 20);
        let (_, printed, files) = salvage(&cluster, &corrupted).await;
        assert!(
            kept_entries(files.values()) == kept_entries([&all]),
            "{}: {printed}",
            table.display()
        );
        // Corrupt the same table file in the snapshot too. No intact copy is left, so salvage may
        // lose some entries.
        let mut snapshot_copies = tables(&corrupted.join("snapshots"));
        snapshot_copies.retain(|snapshot_copy| snapshot_copy.file_name() == table.file_name());
        snapshot_copies.iter().for_each(|snapshot_copy| flip_bit_at(snapshot_copy, 20));
        let (code, printed, files) = salvage(&cluster, &corrupted).await;
        let salvaged = kept_entries(files.values());
        assert!(salvaged.len() > ENTRIES / 3, "both {}: {printed}", table.display());
        assert!(
            code == 1 || salvaged == kept_entries([&all]),
            "both {}: {printed}",
            table.display()
        );
        snapshot_copies.iter().chain([&table]).for_each(|table| flip_bit_at(table, 20));
    }
    let keep_only = |retained: &str| {
        copy(&intact, &corrupted);
        let removed = ["log", "state", "snapshots"].into_iter().filter(|part| *part != retained);
        removed.for_each(|part| fs::remove_dir_all(corrupted.join(part)).unwrap());
    };
    keep_only("snapshots");
    let (code, printed, files) = salvage(&cluster, &corrupted).await;
    let count = kept_entries(files.values()).iter().filter(|line| line.contains("userId")).count();
    assert_eq!((code, count), (1, ENTRIES), "{printed}");
    keep_only("log");
    let command = ["salvage", corrupted.to_str().unwrap(), "out", "--endpoint", api.url(1)];
    let (code, _, stderr) = run(&command).output().await;
    assert!(code != Some(0) && stderr.contains("no readable state or snapshot"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_exports_the_entries_before_a_corrupt_record_in_the_write_ahead_log() {
    let mut cluster = TestCluster::start_as(Setup { nodes: 1, ..Setup::default() }).await;
    // Write enough data to fill several blocks of the write-ahead log.
    for number in 0..40 {
        let (action, details) = (format!("<{number}>"), json!({"text": "x".repeat(2000)}));
        let entry = json!({"type": "kept", "action": action, "details": details});
        cluster.api().log(1, entry.to_string()).await;
    }
    let all = export(&cluster, 1).await;
    let (intact, corrupted) =
        (replace_with_empty_cluster(&mut cluster).await, cluster.dir().join("damaged"));
    for action in ["<2>", "<37>", "<39>"] {
        copy(&intact, &corrupted);
        flip_bit_in_wal(&corrupted, action);
        let (code, printed, files) = salvage(&cluster, &corrupted).await;
        let mut earlier = kept_entries([&all]);
        earlier.truncate(earlier.iter().position(|line| line.contains(action)).unwrap());
        assert!(kept_entries(files.values()) == earlier, "{action}: {printed}");
        assert!(code == 1 && !printed.contains("MANIFEST"), "{action}: {printed}");
    }
    // Salvage must report a missing `SYNCED` file. It needs that file to tell a corrupt last record
    // from the normal end of the Raft log.
    fs::remove_file(corrupted.join("log/SYNCED")).unwrap();
    let (code, printed, _) = salvage(&cluster, &corrupted).await;
    assert!(code == 1 && printed.contains("SYNCED"), "{printed}");

    fs::create_dir_all(intact.join("quarantine/1")).unwrap();
    fs::write(intact.join("quarantine/1/DIVERGED"), "").unwrap();
    let (code, printed, _) = salvage(&cluster, &intact).await;
    assert!(code == 1 && printed.contains("quarantine/"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_commands_printed_by_salvage_restore_entries_to_their_original_logs() {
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
    let old = replace_with_empty_cluster(&mut cluster).await;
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
