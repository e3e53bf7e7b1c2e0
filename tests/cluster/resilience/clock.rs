//! Tests that a wrong wall clock on all nodes alerts operators and causes no data loss.
//!
//! The cluster keeps its own replicated clock, which decides when rate limit windows and audit
//! entries expire.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::support::wait_until;
use crate::support::{Api, Response, Setup, Shim, TestCluster, check_body, iso, now_ms};

const HOUR_MS: u64 = 60 * 60 * 1000;
const JUMP_MS: u64 = 40 * 24 * HOUR_MS;
/// Allowed difference between a time in a response and the expected time. It is generous, for busy machines.
const TOLERANCE_MS: u64 = 5 * 60 * 1000;
const NAMED_LOG: &str = "/do/AUDIT_LOGGER/name/tenant";

/// A cluster whose nodes share a fake wall clock that the test can shift. The cluster requires API
/// tokens, and keeps audit entries for 30 days.
struct ShiftedCluster {
    cluster: TestCluster,
    api: Api,
    shim: Shim,
    shift: PathBuf,
}

impl ShiftedCluster {
    async fn start() -> Self {
        let cluster = TestCluster::prepare(Setup { tokens: true, ..Setup::default() });
        let (api, shift) = (cluster.api().clone(), cluster.dir().join("clock"));
        let shim = Shim::compile("../support/wallclock.c");
        let mut shifted = Self { cluster, api, shim, shift };
        shifted.restart_all(0).await;
        shifted
    }

    /// Sets the wall clocks of all nodes `ahead_ms` ahead of the real time.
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

    async fn wait_status_contains(&self, text: &str) {
        wait_until(&format!("the status contains {text:?}"), async || {
            let (_, stdout, stderr) = self.cluster.command("status").await;
            let output = stdout + &stderr;
            if output.contains(text) { Ok(()) } else { Err(output) }
        })
        .await;
    }

    /// Asserts that each node's wall clock is about `offset_ms` ahead of the cluster's clock.
    ///
    /// When the cluster's clock jumps forward, an operator must confirm the jump. `unconfirmed_ms`
    /// is the expected size of the unconfirmed jump, or 0 if there is none.
    async fn assert_clocks(&self, offset_ms: f64, unconfirmed_ms: f64) {
        for id in self.api.ids() {
            let clock = self.api.get(id, "/admin/clock").await.json();
            let ms = |name: &str| clock[name].as_f64().unwrap();
            assert!(
                (ms("wallTime") - ms("time") - offset_ms).abs() < TOLERANCE_MS as f64,
                "{clock}"
            );
            assert!((ms("unconfirmedMs") - unconfirmed_ms).abs() < TOLERANCE_MS as f64, "{clock}");
        }
    }

    /// Returns a client with a new token that is valid for 30 days.
    async fn client(&self, name: &str) -> Api {
        let body = json!({"name": name, "scopes": ["check"], "ttlMs": 30 * 24 * HOUR_MS});
        let created = self.api.post(1, "/admin/tokens", body.to_string()).await.json();
        self.api.with_token(Some(created["token"].as_str().expect("a token")))
    }

    async fn log(&self, path: &str, action: &str) -> String {
        let body = json!({"type": "kept", "action": action}).to_string();
        self.api.log_at(1, &format!("{path}/log"), body).await
    }

    async fn entries(&self, path: &str, mut query: Value) -> Vec<Value> {
        query["type"] = json!("kept");
        query["order"] = json!("asc");
        let found = self.api.query_at(3, &format!("{path}/query"), &query).await;
        found["entries"].as_array().expect("entries").clone()
    }

    async fn actions(&self, path: &str, query: Value) -> Vec<Value> {
        self.entries(path, query).await.iter().map(|entry| entry["action"].clone()).collect()
    }

    /// Waits until the periodic cleanup (the tick) has run. Creates a limiter with a 1 ms window,
    /// and waits for the cleanup to delete it.
    async fn wait_tick(&self) {
        self.api.post(1, "/do/RATE_LIMITER/name/tick/check", check_body("tick", 1, 1)).await;
        self.api.wait_status(3, "/admin/objects/RATE_LIMITER/name/tick", 404).await;
    }

    async fn check_with_idempotency_key(&self) -> Response {
        self.api.post_with_key(2, "/check", "k", check_body("once", 5, HOUR_MS)).await
    }
}

#[track_caller]
fn assert_near(ms: u64, expected_ms: u64) {
    assert!(ms.abs_diff(expected_ms) < TOLERANCE_MS, "{} is not {}", iso(ms), iso(expected_ms));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wall_clock_jump_deletes_nothing_until_an_operator_confirms_it() {
    let mut fixture = ShiftedCluster::start().await;
    let client = fixture.client("app").await;
    fixture.log("", "before").await;
    client.check(1, "hourly", 1, HOUR_MS).await.assert_allowed(1, 0);

    fixture.shift(JUMP_MS);
    fixture.wait_status_contains("tallykeep clock set").await;
    let leader = fixture.cluster.leader().await;
    fixture.restart(leader);
    fixture.cluster.wait_ready().await;
    fixture.wait_tick().await;
    for id in fixture.api.ids() {
        assert_near(
            client.check(id, "hourly", 1, HOUR_MS).await.assert_denied(1).0,
            now_ms() + HOUR_MS,
        );
    }
    assert_eq!(fixture.actions("", json!({})).await, ["before"]);
    fixture.assert_clocks(JUMP_MS as f64, 0.0).await;

    // `clock set` moves the cluster's clock to the new wall time. Rate limit windows then expire
    // immediately, but old audit entries are deleted only after `clock confirm`.
    fixture.cluster.command_ok("clock set").await;
    fixture.api.check(1, "hourly", 1, HOUR_MS).await.assert_allowed(1, 0);
    let (code, _, output) = fixture.cluster.command("clock confirm now").await;
    assert!(code == Some(4) && output.contains("nothing was confirmed"), "{output}");
    fixture.wait_tick().await;
    assert_eq!(fixture.actions("", json!({})).await, ["before"]);
    fixture.cluster.command_ok(&format!("clock confirm {}", iso(now_ms() + JUMP_MS))).await;
    fixture.wait_tick().await;
    assert!(fixture.actions("", json!({})).await.is_empty());
    fixture.assert_clocks(0.0, 0.0).await;
    assert!(fixture.api.get(1, "/ledger").await.text().contains("clock_confirmed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_started_with_a_future_clock_can_be_set_back_without_data_loss() {
    let mut fixture = ShiftedCluster::start().await;
    let client = fixture.client("app").await;
    let mut ids = vec![fixture.log(NAMED_LOG, "before").await];
    fixture.log("", "before").await;
    let reset_ms = client.check(1, "before", 1, HOUR_MS).await.assert_allowed(1, 0);
    fixture.check_with_idempotency_key().await.assert_allowed(5, 4);

    fixture.restart_all(JUMP_MS).await;
    assert_eq!(client.check(2, "before", 1, HOUR_MS).await.status, 401);
    fixture.client("made in the future").await;
    let late_ms = fixture.api.check(1, "during", 1, HOUR_MS).await.assert_allowed(1, 0);
    assert_near(late_ms, now_ms() + JUMP_MS + HOUR_MS);
    ids.push(fixture.log(NAMED_LOG, "during").await);
    fixture.log("", "during").await;
    fixture.wait_tick().await;
    fixture.wait_status_contains("usage statements and deletion are delayed").await;

    // Restart with correct wall clocks. The cluster's clock stays 40 days ahead, and the deletion
    // of old entries remains paused.
    fixture.restart_all(0).await;
    fixture.wait_tick().await;
    fixture.assert_clocks(-(JUMP_MS as f64), JUMP_MS as f64).await;

    fixture.cluster.command_ok("clock set").await;
    fixture.wait_tick().await;
    fixture.assert_clocks(0.0, 0.0).await;
    assert_eq!(client.check(3, "before", 1, HOUR_MS).await.assert_denied(1).0, reset_ms);
    assert_near(client.check(3, "during", 1, HOUR_MS).await.assert_denied(1).0, now_ms() + HOUR_MS);
    assert_eq!(fixture.check_with_idempotency_key().await.header("idempotency-replayed"), "true");
    for token in fixture.api.get(1, "/admin/tokens").await.json()["tokens"].as_array().unwrap() {
        assert_near(token["expiresTime"].as_u64().unwrap(), now_ms() + 30 * 24 * HOUR_MS);
    }
    ids.push(fixture.log(NAMED_LOG, "after").await);
    fixture.log("", "after").await;
    assert_eq!(fixture.actions(NAMED_LOG, json!({})).await, ["before", "during", "after"]);
    for path in ["", NAMED_LOG] {
        let (past, future) = (now_ms() + TOLERANCE_MS, now_ms() + HOUR_MS);
        assert_eq!(fixture.actions(path, json!({"endTime": past})).await, ["before", "after"]);
        assert_eq!(fixture.actions(path, json!({"startTime": future})).await, ["during"]);
    }
    for id in ids {
        let proof = fixture.api.get(2, &format!("{NAMED_LOG}/proof?id={id}")).await;
        assert_eq!(proof.status, 200, "{}", proof.text());
    }
    assert!(fixture.api.get(1, "/ledger").await.text().contains("clock_moved"));
    let recorded = "/do/AUDIT_LOGGER/name/tallykeep.system/query";
    let recorded = fixture.api.query_at(1, recorded, &json!({"action": "clock.post"})).await;
    assert!(recorded.to_string().contains("/admin/clock/set"), "{recorded}");

    // Restart a node to make it verify its audit logs. If the clock changes have left them
    // inconsistent, the node logs an error, which fails the test.
    fixture.restart(1);
    wait_until("the logs are verified", async || {
        let text =
            fixture.api.try_get(1, "/metrics").await.map_err(|error| error.to_string())?.text();
        let verified = text.lines().find(|line| line.starts_with("tallykeep_audit_verified"));
        verified.filter(|line| !line.ends_with(" 0")).map(drop).ok_or(text.clone())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_reservation_of_a_metered_limit_can_be_committed_for_35_days() {
    let fixture = ShiftedCluster::start().await;
    let ShiftedCluster { cluster, api, .. } = &fixture;
    let advance_to_day = async |day: u64| {
        let ahead_ms = day * 24 * HOUR_MS;
        fixture.shift(ahead_ms);
        fixture.wait_status_contains("tallykeep clock set").await;
        cluster.command_ok("clock set").await;
        cluster.command_ok(&format!("clock confirm {}", iso(now_ms() + ahead_ms))).await;
        fixture.wait_tick().await;
    };
    let wait_for_expired = async |count: f64| {
        wait_until("the metric counts the expired reservations", async || {
            let shown = api.metric(1, "tallykeep_reservations_expired").await;
            if shown == Some(count) { Ok(()) } else { Err(format!("{shown:?}")) }
        })
        .await;
    };
    let reserve = async || {
        let job = r#"{"type":"api","identifier":"acme","cost":400,"ttlMs":1}"#;
        let reserved = api.post(1, "/reserve", job).await.json();
        format!("/reservations/{}/commit", reserved["reservation"].as_str().unwrap())
    };
    let commit = async |path: &str| api.post(2, path, r#"{"cost":700}"#).await;

    cluster.command_ok("policy put api tokens=1000/day,metered").await;
    let (late, too_late) = (reserve().await, reserve().await);
    wait_for_expired(2.0).await;
    advance_to_day(34).await;
    assert_eq!([commit(&late).await.status, commit(&late).await.status], [200, 200]);

    advance_to_day(36).await;
    wait_for_expired(0.0).await;
    assert_eq!(api.metric(1, "tallykeep_reservations_dropped").await, Some(0.0));
    let detail = commit(&too_late).await.problem(404, "unknown_reservation");
    assert!(detail.contains("may be billed already"), "{detail}");
    let usage = api.get_json(3, "/usage").await;
    let totals: Vec<_> =
        usage["periods"].as_array().unwrap().iter().map(|one| &one["total"]).collect();
    assert_eq!(totals, [700]);
}
