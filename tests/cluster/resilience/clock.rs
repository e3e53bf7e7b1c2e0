//! Wall clocks that are wrong on all nodes: nothing is lost, operators are alerted, and the cluster can recover.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::support::wait_until;
use crate::support::{Api, Response, Setup, Shim, TestCluster, check_body, iso, now_ms};

const HOUR_MS: u64 = 60 * 60 * 1000;
const JUMP_MS: u64 = 40 * 24 * HOUR_MS;
/// How far a time in a response may be from this machine's, on a busy one.
const NEAR_MS: u64 = 5 * 60 * 1000;
const NAMED: &str = "/do/AUDIT_LOGGER/name/tenant";

/// A cluster with tokens and the default retention of 30 days, whose nodes share a wall clock.
struct Shifted {
    cluster: TestCluster,
    api: Api,
    shim: Shim,
    shift: PathBuf,
}

impl Shifted {
    async fn start() -> Self {
        let cluster = TestCluster::prepare(Setup { tokens: true, ..Setup::default() });
        let (api, shift) = (cluster.api().clone(), cluster.dir().join("clock"));
        let shim = Shim::compile("../../tools/compare/wallclock.c");
        let mut shifted = Self { cluster, api, shim, shift };
        shifted.restart_all(0).await;
        shifted
    }

    /// Puts the wall clocks so far ahead of the true time.
    fn shift(&self, ahead_ms: u64) {
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&self.shift);
        file.unwrap().write_all_at(&(ahead_ms * 1_000_000).to_ne_bytes(), 0).unwrap();
    }

    fn restart(&mut self, id: u64) {
        self.cluster.kill(id);
        let (library, shift) = (self.shim.path().as_os_str(), self.shift.as_os_str());
        self.cluster.restart_with(id, &[("LD_PRELOAD", library), ("BENCH_CLOCK", shift)]);
    }

    async fn restart_all(&mut self, ahead_ms: u64) {
        self.cluster.kill_all();
        self.shift(ahead_ms);
        self.api.ids().for_each(|id| self.restart(id));
        self.cluster.wait_ready().await;
    }

    async fn status_says(&self, text: &str) {
        wait_until(&format!("the status says {text:?}"), async || {
            let (_, out, err) = self.cluster.command("status").await;
            let output = out + &err;
            if output.contains(text) { Ok(()) } else { Err(output) }
        })
        .await;
    }

    /// Asserts how far the wall clock of each node is ahead of the cluster's, and how much time is unconfirmed.
    async fn assert_clocks(&self, offset_ms: f64, unconfirmed_ms: f64) {
        for id in self.api.ids() {
            let clock = self.api.get(id, "/admin/clock").await.json();
            let ms = |name: &str| clock[name].as_f64().unwrap();
            assert!((ms("wallTime") - ms("time") - offset_ms).abs() < NEAR_MS as f64, "{clock}");
            assert!((ms("unconfirmedMs") - unconfirmed_ms).abs() < NEAR_MS as f64, "{clock}");
        }
    }

    /// A client with a new token for 30 days.
    async fn client(&self, name: &str) -> Api {
        let body = json!({"name": name, "scopes": ["check"], "ttlMs": 30 * 24 * HOUR_MS});
        let made = self.api.post(1, "/admin/tokens", body.to_string()).await.json();
        self.api.with_token(Some(made["token"].as_str().expect("a token")))
    }

    async fn log(&self, path: &str, action: &str) -> String {
        let body = json!({"type": "kept", "action": action}).to_string();
        self.api.log_at(1, &format!("{path}/log"), body).await
    }

    async fn entries(&self, path: &str, mut query: Value) -> Vec<Value> {
        (query["type"], query["order"]) = (json!("kept"), json!("asc"));
        let found = self.api.query_at(3, &format!("{path}/query"), &query).await;
        found["entries"].as_array().expect("entries").clone()
    }

    async fn actions(&self, path: &str, query: Value) -> Vec<Value> {
        self.entries(path, query).await.iter().map(|entry| entry["action"].clone()).collect()
    }

    /// Waits until a tick has run from now on: one removes a short window.
    async fn tick(&self) {
        self.api.post(1, "/do/RATE_LIMITER/name/tick/check", check_body("tick", 1, 1)).await;
        self.api.wait_status(3, "/admin/objects/RATE_LIMITER/name/tick", 404).await;
    }

    async fn check_once(&self) -> Response {
        self.api.post_with_key(2, "/check", "k", check_body("once", 5, HOUR_MS)).await
    }
}

#[track_caller]
fn assert_near(ms: u64, expected_ms: u64) {
    assert!(ms.abs_diff(expected_ms) < NEAR_MS, "{} is not {}", iso(ms), iso(expected_ms));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_jump_of_all_clocks_changes_nothing_until_it_is_set_and_confirmed() {
    let mut it = Shifted::start().await;
    let client = it.client("app").await;
    it.log("", "before").await;
    client.check(1, "hourly", 1, HOUR_MS).await.assert_allowed(1, 0);

    it.shift(JUMP_MS);
    it.status_says("tallykeep clock set").await;
    let leader = it.cluster.leader().await;
    it.restart(leader);
    it.cluster.wait_ready().await;
    it.tick().await;
    for id in it.api.ids() {
        assert_near(
            client.check(id, "hourly", 1, HOUR_MS).await.assert_denied(1).0,
            now_ms() + HOUR_MS,
        );
    }
    assert_eq!(it.actions("", json!({})).await, ["before"]);
    it.assert_clocks(JUMP_MS as f64, 0.0).await;

    // The jump was real.
    it.cluster.command_ok("clock set").await;
    it.api.check(1, "hourly", 1, HOUR_MS).await.assert_allowed(1, 0);
    let (code, _, output) = it.cluster.command("clock confirm now").await;
    assert!(code == Some(4) && output.contains("nothing was confirmed"), "{output}");
    it.tick().await;
    assert_eq!(it.actions("", json!({})).await, ["before"]);
    it.cluster.command_ok(&format!("clock confirm {}", iso(now_ms() + JUMP_MS))).await;
    it.tick().await;
    assert!(it.actions("", json!({})).await.is_empty());
    it.assert_clocks(0.0, 0.0).await;
    assert!(it.api.get(1, "/ledger").await.text().contains("clock_confirmed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_start_in_the_future_the_clock_is_set_back_and_nothing_is_lost() {
    let mut it = Shifted::start().await;
    let client = it.client("app").await;
    let mut ids = vec![it.log(NAMED, "before").await];
    it.log("", "before").await;
    let reset_ms = client.check(1, "before", 1, HOUR_MS).await.assert_allowed(1, 0);
    it.check_once().await.assert_allowed(5, 4);

    it.restart_all(JUMP_MS).await;
    assert_eq!(client.check(2, "before", 1, HOUR_MS).await.status, 401);
    it.client("made in the future").await;
    let late_ms = it.api.check(1, "during", 1, HOUR_MS).await.assert_allowed(1, 0);
    assert_near(late_ms, now_ms() + JUMP_MS + HOUR_MS);
    ids.push(it.log(NAMED, "during").await);
    it.log("", "during").await;
    it.tick().await;
    it.status_says("deletion is paused").await;

    // Corrected wall clocks and a restart do not move the cluster's clock back, and deletion still waits.
    it.restart_all(0).await;
    it.tick().await;
    it.assert_clocks(-(JUMP_MS as f64), JUMP_MS as f64).await;

    it.cluster.command_ok("clock set").await;
    it.tick().await;
    it.assert_clocks(0.0, 0.0).await;
    assert_eq!(client.check(3, "before", 1, HOUR_MS).await.assert_denied(1).0, reset_ms);
    assert_near(client.check(3, "during", 1, HOUR_MS).await.assert_denied(1).0, now_ms() + HOUR_MS);
    assert_eq!(it.check_once().await.header("idempotency-replayed"), "true");
    for token in it.api.get(1, "/admin/tokens").await.json()["tokens"].as_array().unwrap() {
        assert_near(token["expiresTime"].as_u64().unwrap(), now_ms() + 30 * 24 * HOUR_MS);
    }
    ids.push(it.log(NAMED, "after").await);
    it.log("", "after").await;
    assert_eq!(it.actions(NAMED, json!({})).await, ["before", "during", "after"]);
    for path in ["", NAMED] {
        let (past, future) = (now_ms() + NEAR_MS, now_ms() + HOUR_MS);
        assert_eq!(it.actions(path, json!({"endTime": past})).await, ["before", "after"]);
        assert_eq!(it.actions(path, json!({"startTime": future})).await, ["during"]);
    }
    for id in ids {
        let proof = it.api.get(2, &format!("{NAMED}/proof?id={id}")).await;
        assert_eq!(proof.status, 200, "{}", proof.text());
    }
    assert!(it.api.get(1, "/ledger").await.text().contains("clock_moved"));
    let recorded = "/do/AUDIT_LOGGER/name/tallykeep.system/query";
    let recorded = it.api.query_at(1, recorded, &json!({"action": "clock.post"})).await;
    assert!(recorded.to_string().contains("/admin/clock/set"), "{recorded}");

    // A node that starts verifies its logs. It would log an error, which fails the test.
    it.restart(1);
    wait_until("the logs are verified", async || {
        let text = it.api.try_get(1, "/metrics").await.map_err(|error| error.to_string())?.text();
        let verified = text.lines().find(|line| line.starts_with("tallykeep_audit_verified"));
        verified.filter(|line| !line.ends_with(" 0")).map(drop).ok_or(text.clone())
    })
    .await;
}
