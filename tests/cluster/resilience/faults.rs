//! Tests the errors that clients get when disks are full or the cluster loses its majority.
//! `tools/chaos` tests the faults that the cluster should tolerate without errors.

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;
use tempfile::TempDir;
use tokio::time::timeout;

use crate::support::{Api, Load, Response, Setup, TestCluster, test_seed, wait_until};

/// While a majority of the nodes are low on disk space, the cluster rejects audit entries but still
/// serves checks and reads. Once space is freed, it accepts entries again without a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_writes_get_507_on_low_disk_space_and_resume_when_space_is_freed() {
    let (ballast, margin_bytes, free) = Ballast::prepare();
    let reserve = free - margin_bytes;
    let setup = Setup::with(&format!("storage = {{ disk_reserve_bytes = {reserve} }}"));
    let cluster = TestCluster::start_as(setup).await;
    let api = cluster.api();
    let first = api.log(1, r#"{"type":"disk","action":"fill"}"#).await;
    api.check(1, "once", 1, 3_600_000).await.assert_allowed(1, 0);

    ballast.fill(2 * margin_bytes);
    let mut acknowledged = vec![first];
    for id in cluster.ids() {
        wait_until("writes are rejected for lack of space", async || {
            let response = api.post(id, "/log", r#"{"type":"disk","action":"fill"}"#).await;
            if response.status == 200 {
                acknowledged.push(response.json()["id"].as_str().expect("an id").to_owned());
                return Err(response.text());
            }
            response.problem(507, "insufficient_storage");
            Ok(())
        })
        .await;
        api.check(id, "once", 1, 3_600_000).await.assert_denied(1);
        api.check(id, &format!("new at {id}"), 1, 1000).await.assert_allowed(1, 0);
        assert_eq!(query_entry_ids(api, id).await, acknowledged);
        assert_eq!(api.get(id, "/readyz").await.status, 200);
        wait_until("the status shows the low disk", async || {
            let status = api.get(id, "/admin/cluster").await.json();
            if status["nodes"][0]["disk"] == "low" { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
    }

    cluster.command_ok("policy put login 5/1m").await;

    ballast.remove();
    for id in cluster.ids() {
        wait_until("writes resume", async || {
            let response = api.post(id, "/log", r#"{"type":"disk","action":"fill"}"#).await;
            if response.status == 507 {
                return Err(response.text());
            }
            acknowledged.push(response.json()["id"].as_str().expect("an id").to_owned());
            Ok(())
        })
        .await;
        api.check(id, &format!("of {id}"), 1, 1000).await.assert_allowed(1, 0);
        assert_eq!(query_entry_ids(api, id).await, acknowledged);
    }
    cluster.assert_equal_state().await;
}

/// Deleted entries occupy disk space until RocksDB runs a compaction. Normally, new writes trigger
/// compactions. A node that is low on disk space rejects new entries, so it must start a compaction
/// itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shortening_retention_frees_space_on_a_nearly_full_disk() {
    let settings = "snapshot_log_bytes = 1048576\nstorage.disk_reserve_bytes = 0";
    let mut cluster = TestCluster::start_as(Setup::single(settings)).await;
    let mut random = StdRng::seed_from_u64(test_seed());
    let mut payload = vec![0; 100_000];
    for _ in 0..200 {
        random.fill_bytes(&mut payload);
        let entry = json!({"type": "t", "action": "a", "details": {"x": hex::encode(&payload)}});
        cluster.api().log(1, entry.to_string()).await;
    }
    let data = cluster.data(1);
    let wait_size = async |dir: &str, bytes: Range<u64>| {
        wait_until(&format!("{dir} has {bytes:?} bytes"), async || {
            let found = measure_tables(&data.join(dir));
            if bytes.contains(&found) { Ok(()) } else { Err(found.to_string()) }
        })
        .await;
    };
    wait_size("snapshots", 18 << 20..u64::MAX).await;
    cluster.terminate(1).await;
    let reserve = tallykeep_storage::disk_space(&data).unwrap().free / 2 * 3;
    cluster.reconfigure(1, "reserve_bytes = 0", &format!("reserve_bytes = {reserve}"));
    cluster.start_node(1).await;
    cluster.command_ok("settings set --retention 1s --yes").await;
    wait_size("", 0..12 << 20).await;
}

/// Returns the total size in bytes of the SST files below `path`.
fn measure_tables(path: &Path) -> u64 {
    if path.extension().is_some_and(|it| it == "sst") {
        return path.metadata().map_or(0, |found| found.len());
    }
    path.read_dir().into_iter().flatten().flatten().map(|it| measure_tables(&it.path())).sum()
}

/// A node with a full disk stops appending to its Raft log, so it misses token revocations and must
/// not trust stored tokens. The operator token still works, because it comes from the configuration
/// file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_full_disk_rejects_rate_limit_checks_unless_they_use_the_operator_token() {
    let (ballast, margin_bytes, free) = Ballast::prepare();
    let mut cluster = TestCluster::start_as(Setup { tokens: true, ..Setup::default() }).await;
    cluster.expect("the disk is full");
    cluster.terminate(3).await;
    // A node considers its disk full when the free space is less than a quarter of
    // `disk_reserve_bytes`. Multiply by four to put that threshold at `free - margin_bytes`.
    let (data, reserve) = ("data = \"data3\"", (free - margin_bytes) * 4);
    cluster.reconfigure(3, data, &format!("{data}\nstorage.disk_reserve_bytes = {reserve}"));
    cluster.start_node(3).await;
    let operator = cluster.api();
    let token = json!({"name": "app", "scopes": ["check", "read"]}).to_string();
    let token = operator.post(3, "/admin/tokens", token).await.json();
    let app = operator.with_token(token["token"].as_str());
    app.check(3, "u", 1, 3_600_000).await.assert_allowed(1, 0);
    app.check(3, "u", 1, 3_600_000).await.assert_denied(1);

    ballast.fill(2 * margin_bytes);
    wait_until("node 3 has a full disk", async || {
        let nodes = operator.get(3, "/admin/cluster").await.json()["nodes"].clone();
        if nodes[2]["disk"] == "full" { Ok(()) } else { Err(nodes.to_string()) }
    })
    .await;
    let revoked = format!("/admin/tokens/{}", token["id"].as_str().expect("an id"));
    assert_eq!(operator.delete(1, &revoked).await.status, 200);
    operator.wait_status(3, "/readyz", 503).await;
    app.check(1, "u", 1, 3_600_000).await.problem(401, "unauthenticated");
    app.check(3, "u", 1, 3_600_000).await.problem(503, "no_leader");
    assert_eq!(app.get(3, "/metrics").await.status, 200);
    operator.check(3, "u", 1, 3_600_000).await.assert_denied(1);
}

/// A file that occupies disk space, to simulate a disk that fills up.
struct Ballast {
    file: File,
    directory: TempDir,
    /// This lock serializes the tests that use a ballast, because they would change each other's free space.
    _lock: File,
}

impl Ballast {
    /// Returns `(ballast, margin_bytes, free_bytes)`. To simulate a full disk, a test configures a node
    /// to tolerate only `margin_bytes` of further disk use, and then grows the ballast file beyond that.
    fn prepare() -> (Self, u64, u64) {
        let _lock =
            File::create(concat!(env!("CARGO_TARGET_TMPDIR"), "/ballast.lock")).expect("a file");
        _lock.lock().expect("a lock");
        let directory = tempfile::tempdir().expect("a directory for temporary files");
        let found = rustix::fs::statvfs(directory.path()).expect("the directory's file system");
        let free = found.f_bavail * found.f_frsize;
        let file = File::create(directory.path().join("ballast")).expect("a file");
        // The margin is large, so that other activity on the disk does not cross the threshold.
        (Self { file, directory, _lock }, (free / 4).min(1 << 30), free)
    }

    fn fill(&self, bytes: u64) {
        rustix::fs::fallocate(&self.file, rustix::fs::FallocateFlags::empty(), 0, bytes)
            .expect("the disk has enough space");
    }

    fn remove(self) {
        drop(self.file);
        self.directory.close().expect("the ballast can be removed");
    }
}

/// The ids of all entries of the type `disk`, oldest first.
async fn query_entry_ids(api: &Api, id: u64) -> Vec<String> {
    let found = api.query(id, &json!({"type": "disk", "limit": 1000, "order": "asc"})).await;
    let entries = found["entries"].as_array().expect("entries");
    entries.iter().map(|entry| entry["id"].as_str().expect("an id").to_owned()).collect()
}

/// Without a quorum, a node must return errors, because its data may be stale. It must recover by
/// itself when the quorum is restored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_a_quorum_returns_503_until_the_quorum_is_restored() {
    let mut cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    api.check(1, "before", 3, 600_000).await.assert_allowed(3, 2);
    let id = api.log(2, r#"{"type":"before","action":"a"}"#).await;

    // Kill two of the three nodes. The survivor is the leader in the first round, and a follower in
    // the second.
    for survivor_is_leader in [true, false] {
        let leader = cluster.leader().await;
        let survivor = if survivor_is_leader { leader } else { cluster.follower().await };
        let killed: Vec<_> = cluster.ids().into_iter().filter(|id| *id != survivor).collect();
        let load = Load::start(&api, &[survivor], 4);
        load.progress(100).await;
        for id in &killed {
            cluster.kill(*id);
        }
        assert_503(&api, survivor).await;
        assert_immediate_503(&api, survivor).await;
        api.get(survivor, "/readyz").await.problem(503, "no_leader");
        assert_eq!(api.get(survivor, "/healthz").await.status, 200);
        let report = cluster.report(survivor).await.expect("a report");
        assert!(report["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3), "{report}");

        // Restarting one of the two killed nodes restores the majority.
        cluster.restart(killed[0]);
        cluster.wait_ready().await;
        load.progress(100).await;
        cluster.restart(killed[1]);
        cluster.wait_ready().await;
        let record = load.stop().await;
        cluster.assert_equal_state().await;
        record.verify(&api, survivor, false).await;
    }
    api.check(1, "before", 3, 600_000).await.assert_allowed(3, 1);
    let log = api.query(3, &json!({"type": "before"})).await;
    assert_eq!((&log["count"], &log["entries"][0]["id"]), (&json!(1), &json!(id)));
    cluster.assert_equal_state().await;
}

/// Sends each kind of request that needs a quorum to `node`, all at the same time.
async fn send_all_request_kinds(api: &Api, node: u64) -> Vec<Response> {
    let check = r#"{"identifier":"none","config":{"requests":1,"windowMs":1000}}"#;
    let entry = r#"{"type":"none","action":"a"}"#;
    let shard = "/do/AUDIT_LOGGER/name/2024-01-15";
    let (log, query) = (format!("{shard}/log"), format!("{shard}/query"));
    let (a, b, c, d, e, f, g) = tokio::join!(
        api.post(node, "/check", check),
        api.post(node, "/reset", r#"{"identifier":"none"}"#),
        api.post(node, "/log", entry),
        api.post(node, "/query", "{}"),
        api.get(node, "/export"),
        api.post(node, &log, entry),
        api.post(node, &query, "{}"),
    );
    vec![a, b, c, d, e, f, g]
}

/// Asserts that all requests fail with 503 within their five-second deadline, plus a margin for busy machines.
async fn assert_503(api: &Api, node: u64) {
    let responses = timeout(Duration::from_secs(8), send_all_request_kinds(api, node)).await;
    for response in responses.expect("every request gets a response within its deadline") {
        let code = response.json()["code"].as_str().unwrap_or_default().to_owned();
        assert!(["no_leader", "unknown_outcome"].contains(&&code[..]), "{}", response.text());
        response.problem(503, &code);
    }
}

/// Waits until the node rejects requests immediately. It does so once it has detected the loss of
/// the quorum.
async fn assert_immediate_503(api: &Api, node: u64) {
    wait_until("every request is rejected long before its deadline", async || {
        let responses = timeout(Duration::from_secs(2), send_all_request_kinds(api, node)).await;
        for response in responses.map_err(|_| "a request still waits".to_owned())? {
            response.problem(503, "no_leader");
        }
        let backup = timeout(Duration::from_secs(2), api.get(node, "/admin/backup")).await;
        backup.map_err(|_| "a backup still waits".to_owned())?.problem(503, "no_leader");
        Ok(())
    })
    .await;
}
