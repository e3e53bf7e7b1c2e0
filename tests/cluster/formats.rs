//! This build reads the data folder, the backup and the bundles of every release. See `tests/formats/README.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::backup::restored;
use crate::support::{Answer, Api, Setup, Shim, TestCluster, now_ms, run, wait_until};

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats");
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Members of answers that depend on the time of the request.
const VOLATILE: [&str; 4] = ["retryAfter", "resetTime", "requestId", "cursor"];

/// A request, and what it has returned.
#[derive(Default, Serialize, Deserialize)]
pub struct Exchange {
    /// Such as `GET /ledger`.
    request: String,
    body: Option<Value>,
    /// The operator's if there is none.
    token: Option<String>,
    idempotency_key: Option<String>,
    answer: Value,
}

impl Exchange {
    fn new(request: &str, body: Value) -> Self {
        let body = Some(body).filter(|body| !body.is_null());
        Self { request: request.to_owned(), body, ..Self::default() }
    }

    async fn send(&self, api: &Api, node: u64) -> Value {
        let (method, path) = self.request.split_once(' ').expect("a method and a path");
        let api = self.token.as_deref().map_or(api.clone(), |token| api.with_token(Some(token)));
        let mut request = api.request(Method::from_bytes(method.as_bytes()).unwrap(), node, path);
        if let Some(key) = &self.idempotency_key {
            request = request.header("Idempotency-Key", key);
        }
        if let Some(body) = &self.body {
            request = request.body(body.to_string());
        }
        let answer = Answer::of(request).await.expect("an answer");
        assert!([200, 429].contains(&answer.status), "{}: {}", self.request, answer.text());
        answer.json()
    }

    async fn record(self, api: &Api, node: u64) -> Self {
        Self { answer: self.send(api, node).await, ..self }
    }

    /// Asserts that a node gives the same answer again. It may have more members.
    pub async fn assert_repeats(&self, api: &Api, node: u64) {
        let (request, answer, then) = (&self.request, self.send(api, node).await, &self.answer);
        assert!(includes(&answer, then), "{request} at node {node}\nnow:  {answer}\nthen: {then}");
    }
}

fn includes(now: &Value, then: &Value) -> bool {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => then.iter().all(|(name, then)| {
            VOLATILE.contains(&&**name) || now.get(name).is_some_and(|now| includes(now, then))
        }),
        (Value::Array(now), Value::Array(then)) => {
            now.len() == then.len() && now.iter().zip(then).all(|(now, then)| includes(now, then))
        }
        _ => now == then,
    }
}

/// Stores something of each kind that 0.1.0 has, all named `name`. Returns requests that show it, and change nothing.
pub async fn use_features(api: &Api, node: u64, name: &str) -> Vec<Exchange> {
    let send = async |request: &str, body| Exchange::new(request, body).send(api, node).await;
    let token = json!({"name": name, "scopes": ["check", "log", "read"], "ttlMs": DAY_MS});
    let token = send("POST /admin/tokens", token).await["token"].as_str().map(str::to_owned);

    let limits = json!([
        {"name": "fixed", "requests": 50, "windowMs": DAY_MS},
        {"name": "sliding", "requests": 60, "windowMs": 400 * DAY_MS, "algorithm": "sliding-window"},
        {"name": "bucket", "requests": 1, "burst": 70, "windowMs": DAY_MS, "algorithm": "token-bucket"},
    ]);
    let policy = format!("/admin/policies/{name}");
    send(&format!("PUT {policy}"), json!({"limits": limits})).await;
    send(
        &format!("PUT {policy}/identifiers/mallory"),
        json!({"blocked": true, "until": now_ms() + DAY_MS}),
    )
    .await;
    let check = |who: &str, cost: u64| json!({"type": name, "identifier": who, "cost": cost});
    send("POST /check", check("alice", 7)).await;
    send("POST /charge", check("bob", 100)).await;
    let mut reserve = check("carol", 9);
    reserve["ttlMs"] = DAY_MS.into();
    let reservation = send("POST /reserve", reserve).await["reservation"].take();

    let log = format!("/do/AUDIT_LOGGER/name/{name}");
    let entry =
        |user: &str| json!({"type": name, "action": "a", "userId": user, "details": {"n": 1.5}});
    send("POST /log", entry("alice")).await;
    send(&format!("POST {log}/log/batch"), json!({"entries": [entry("alice"), entry("bob\n")]}))
        .await;
    let id = send(&format!("POST {log}/log"), entry("erin")).await["id"].take();
    let redaction = format!("POST /admin/redactions/AUDIT_LOGGER/name/{name}");
    send(&redaction, json!({"id": id, "reason": "asked for"})).await;
    // The erasure makes a snapshot, and purges the log up to it.
    wait_until("the redacted entry is erased", async || {
        let pending = api.get(node, "/admin/redactions").await.json();
        if pending["pendingNodes"] == json!([]) { Ok(()) } else { Err(pending.to_string()) }
    })
    .await;
    let hold = json!({"reason": "a case", "startTime": 0, "endTime": 1});
    send(&format!("PUT /admin/holds/{name}"), hold).await;

    let once = |request: &str, body| Exchange {
        token: token.clone(),
        idempotency_key: Some(request.replace(' ', "-")),
        ..Exchange::new(request, body)
    };
    let requests = [
        once("POST /check", check("dave", 3)),
        once(&format!("POST {log}/log"), entry("dave")),
        Exchange::new(&format!("GET {policy}"), Value::Null),
        Exchange::new("POST /check", check("alice", 0)),
        Exchange::new("POST /check", check("bob", 1)),
        Exchange::new("POST /check", check("carol", 0)),
        Exchange::new("POST /check", check("dave", 0)),
        Exchange::new("POST /check", check("mallory", 1)),
        Exchange::new(&format!("GET /reservations/{}", reservation.as_str().unwrap()), Value::Null),
        Exchange::new("POST /query", json!({"type": name})),
        Exchange::new(&format!("POST {log}/query"), json!({})),
        Exchange::new(&format!("POST {log}/query"), json!({"userId": "alice"})),
    ];
    let mut exchanges = Vec::new();
    for request in requests {
        exchanges.push(request.record(api, node).await);
    }
    exchanges
}

/// The requests to a release, and its answers.
#[derive(Serialize, Deserialize)]
struct Answers {
    /// When they were given, in ms since the Unix epoch.
    at_ms: u64,
    exchanges: Vec<Exchange>,
}

fn one_node() -> Setup {
    Setup { nodes: 1, tokens: true, ..Setup::with("snapshot_log_bytes = 65536") }
}

fn releases() -> Vec<PathBuf> {
    let paths = fs::read_dir(RELEASES).unwrap().map(|entry| entry.unwrap().path());
    let folders: Vec<_> = paths.filter(|path| path.is_dir()).collect();
    assert!(!folders.is_empty());
    folders
}

fn tar(folder: &Path, mode: &str, archive: &Path, more: &[&str]) {
    let status = Command::new("tar").current_dir(folder).arg(mode).arg(archive).args(more).status();
    assert!(status.expect("tar").success());
}

/// Starts the node a minute after a release has answered, so that nothing has expired, and asks it the same.
async fn assert_same_answers(cluster: &mut TestCluster, release: &Path) {
    let answers = fs::read(release.join("answers.json")).unwrap();
    let Answers { at_ms, exchanges } = serde_json::from_slice(&answers).unwrap();
    let shim = Shim::compile("../../tools/compare/wallclock.c");
    let (shift, shift_ms) = (cluster.dir().join("clock"), (at_ms + 60_000).wrapping_sub(now_ms()));
    fs::write(&shift, shift_ms.wrapping_mul(1_000_000).to_ne_bytes()).unwrap();
    let environment = [("LD_PRELOAD", shim.path().as_os_str()), ("BENCH_CLOCK", shift.as_os_str())];
    cluster.restart_with(1, &environment);
    cluster.wait_ready().await;
    for exchange in &exchanges {
        exchange.assert_repeats(cluster.api(), 1).await;
    }
    use_features(cluster.api(), 1, "later").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_starts_on_the_data_folder_of_every_release() {
    for release in releases() {
        let mut cluster = TestCluster::prepare(one_node());
        tar(cluster.dir(), "-xzf", &release.join("data.tar.gz"), &["--no-same-owner"]);
        assert_same_answers(&mut cluster, &release).await;

        // The auditor's old policy is good for the log that has grown since.
        let bundle = cluster.dir().join("ledger.bundle");
        fs::write(&bundle, cluster.api().get(1, "/ledger/tlog/bundle").await.text()).unwrap();
        assert_verifies(&release, &[release.join("ledger.bundle"), bundle]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backup_of_every_release_is_restored() {
    for release in releases() {
        let mut cluster = TestCluster::prepare(one_node());
        restored(&mut cluster, &[1], &release.join("backup.tar")).await;
        assert_same_answers(&mut cluster, &release).await;
    }
}

async fn assert_verifies(release: &Path, files: &[PathBuf]) {
    let arguments = ["verify".into(), "--policy".into(), release.join("policy")];
    let (code, out, err) = run(&[&arguments, files].concat()).output().await;
    assert_eq!(code, Some(0), "{files:?}: {out}{err}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_bundles_and_the_receipt_of_every_release_are_verified() {
    for release in releases() {
        assert_verifies(&release, &[release.join("receipt")]).await;
        assert_verifies(&release, &[release.join("log.bundle"), release.join("ledger.bundle")])
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes tests/formats"]
async fn write_samples() {
    let release = Path::new(RELEASES).join(env!("CARGO_PKG_VERSION"));
    assert!(!release.join("answers.json").exists(), "samples are never replaced");
    let mut cluster = TestCluster::start_as(one_node()).await;
    let api = cluster.api().clone();
    let mut exchanges = use_features(&api, 1, "first").await;
    exchanges.extend(use_features(&api, 1, "second").await);
    // The last entry is only in the log.
    api.log(1, json!({"type": "last", "action": "a"}).to_string()).await;
    exchanges.push(Exchange::new("POST /query", json!({"type": "last"})).record(&api, 1).await);
    let backup = api.get(1, "/admin/backup").await;
    fs::write(release.join("backup.tar"), &backup.body).unwrap();
    for request in ["GET /admin/holds", "GET /admin/tokens"] {
        exchanges.push(Exchange::new(request, Value::Null).record(&api, 1).await);
    }

    let log = "/do/AUDIT_LOGGER/name/first";
    let id = api.query_at(1, &format!("{log}/query"), &json!({})).await["entries"][0]["id"].take();
    for (file, path) in [
        ("receipt", format!("{log}/proof?id={}", id.as_str().unwrap())),
        ("log.bundle", format!("{log}/tlog/bundle")),
        ("ledger.bundle", "/ledger/tlog/bundle".to_owned()),
        ("policy", "/ledger/tlog/policy".to_owned()),
    ] {
        fs::write(release.join(file), api.get(1, &path).await.text()).unwrap();
    }
    // Killed, so that the next start has log entries to apply. RocksDB's own logs name this machine.
    cluster.kill(1);
    let options = ["--sparse", "--owner=0", "--group=0", "--exclude=LOG*", "data1"];
    tar(cluster.dir(), "-czf", &release.join("data.tar.gz"), &options);
    let answers = serde_json::to_string_pretty(&Answers { at_ms: now_ms(), exchanges }).unwrap();
    fs::write(release.join("answers.json"), answers + "\n").unwrap();
}
