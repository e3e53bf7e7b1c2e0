//! A load generator that records all responses, and can verify them against the cluster's state.
//!
//! Each worker alternately sends a rate limit check and an audit entry to its assigned node. After
//! a failure, the worker temporarily uses the next node. Workers never retry a request, and record
//! an [`Outcome`] for each request.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::api::{Api, Response, check_body};
use super::wait_until;

/// The load never reaches this rate limit, so every check is admitted and gets a unique `remaining`
/// value.
const LIMIT: u64 = 1_000_000_000;
/// The window is longer than any test, so counts never expire.
const WINDOW_MS: u64 = 24 * 60 * 60 * 1000;
/// Counts the load generators in this process, so that each gets a unique name.
static LOADS: AtomicU64 = AtomicU64::new(0);
/// The number of requests that a worker sends to a fallback node before it tries its assigned node
/// again. Returning keeps the workers spread over all nodes.
const FAILOVER_REQUESTS: usize = 100;
/// How long a worker waits before it switches to the next node.
const FAILOVER_DELAY: Duration = Duration::from_millis(20);

/// The outcome of a request.
enum Outcome<T> {
    /// The request was applied. The value is the limiter's count for a check, or the assigned id
    /// for an audit entry.
    Acknowledged(T),
    /// The request was not applied: it was never sent, or the node reported that it had no effect.
    Unchanged,
    /// The request may have been applied.
    Unknown,
}

/// The start time, end time and outcome of one request.
struct Call<T> {
    started: Instant,
    ended: Instant,
    outcome: Outcome<T>,
}

/// A request that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The node that the request was addressed to.
    pub node: u64,
    /// The cause of the failure.
    pub cause: Cause,
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The connection could not be established, so the request was not sent.
    NotConnected,
    /// The connection was closed cleanly before a response arrived.
    Closed,
    /// The node sent an error response with this `code`.
    Problem(String),
    /// Any other transport error, with its message.
    Broken(String),
}

/// A load generator that sends requests until [`Load::stop`] is called.
pub struct Load {
    name: String,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    workers: JoinSet<Record>,
}

/// The requests of a load, and their outcomes.
#[derive(Default)]
pub struct Record {
    /// The name of the load. All checks use it as their `identifier`, so that they contend for one
    /// limiter. All audit entries use it as their `type`.
    name: String,
    /// The rate limit checks. An acknowledged call holds the limiter's count after that check.
    checks: Vec<Call<u64>>,
    /// The log requests, each with the id that the worker chose for the entry. An acknowledged
    /// `Call` holds a second id, which the cluster assigned.
    entries: Vec<(String, Call<String>)>,
    /// The requests that were not acknowledged.
    pub failures: Vec<Failure>,
}

impl Load {
    /// Starts `workers` workers, which are assigned to `nodes` round-robin.
    pub fn start(api: &Api, nodes: &[u64], workers: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let name = format!("load-{}", LOADS.fetch_add(1, Ordering::Relaxed));
        let mut all = JoinSet::new();
        for number in 0..workers {
            let mut worker = Worker {
                api: api.clone(),
                nodes: nodes.to_vec(),
                number,
                node_index: number,
                failover_requests_left: 0,
                acknowledged: acknowledged.clone(),
                record: Record { name: name.clone(), ..Record::default() },
            };
            let stop = stop.clone();
            all.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    worker.check().await;
                    worker.log().await;
                }
                worker.record
            });
        }
        Self { name, stop, acknowledged, workers: all }
    }

    /// Waits until `count` further requests are acknowledged.
    pub async fn progress(&self, count: u64) {
        let from = self.acknowledged.load(Ordering::Relaxed);
        wait_until(&format!("{count} more requests are acknowledged"), async || {
            match self.acknowledged.load(Ordering::Relaxed) - from {
                more if more >= count => Ok(()),
                more => Err(format!("{more} were acknowledged")),
            }
        })
        .await;
    }

    /// Stops the workers, waits for their requests in flight, and returns the outcomes of all
    /// requests.
    pub async fn stop(self) -> Record {
        self.stop.store(true, Ordering::Relaxed);
        let mut merged = Record { name: self.name, ..Record::default() };
        for record in self.workers.join_all().await {
            merged.checks.extend(record.checks);
            merged.entries.extend(record.entries);
            merged.failures.extend(record.failures);
        }
        merged
    }
}

struct Worker {
    api: Api,
    nodes: Vec<u64>,
    number: usize,
    /// The worker currently sends its requests to `nodes[node_index % nodes.len()]`.
    node_index: usize,
    /// The number of requests left until the worker returns to its assigned node.
    failover_requests_left: usize,
    acknowledged: Arc<AtomicU64>,
    record: Record,
}

impl Worker {
    async fn check(&mut self) {
        let body = check_body(&self.record.name, LIMIT, WINDOW_MS);
        let call = self.call("/check", body, |response| {
            LIMIT - response["remaining"].as_u64().expect("a remaining")
        });
        let call = call.await;
        self.record.checks.push(call);
    }

    async fn log(&mut self) {
        let id = format!("{}-{}", self.number, self.record.entries.len());
        let body = json!({"type": self.record.name, "action": "entry", "id": id}).to_string();
        let call =
            self.call("/log", body, |response| response["id"].as_str().expect("an id").to_owned());
        let call = call.await;
        self.record.entries.push((id, call));
    }

    async fn call<T>(&mut self, path: &str, body: String, read: impl Fn(Value) -> T) -> Call<T> {
        self.failover_requests_left = self.failover_requests_left.saturating_sub(1);
        if self.failover_requests_left == 0 {
            self.node_index = self.number;
        }
        let node = self.nodes[self.node_index % self.nodes.len()];
        let started = Instant::now();
        let sent = self.api.try_post(node, path, body).await;
        let ended = Instant::now();
        let cause = match sent {
            Ok(response) if response.status == 200 => {
                self.acknowledged.fetch_add(1, Ordering::Relaxed);
                return Call {
                    started,
                    ended,
                    outcome: Outcome::Acknowledged(read(response.json())),
                };
            }
            Ok(response) => {
                let code = response.json()["code"].as_str().unwrap_or_default().to_owned();
                response.problem(503, &code);
                Cause::Problem(code)
            }
            Err(error) => Cause::from_error(&error),
        };
        let outcome = match &cause {
            Cause::NotConnected => Outcome::Unchanged,
            Cause::Problem(code) if code == "no_leader" || code == "overloaded" => {
                Outcome::Unchanged
            }
            Cause::Problem(_) | Cause::Closed | Cause::Broken(_) => Outcome::Unknown,
        };
        self.record.failures.push(Failure { node, cause });
        self.node_index += 1;
        self.failover_requests_left = FAILOVER_REQUESTS;
        sleep(FAILOVER_DELAY).await;
        Call { started, ended, outcome }
    }
}

impl Cause {
    fn from_error(error: &reqwest::Error) -> Self {
        if error.is_connect() {
            return Self::NotConnected;
        }
        let mut text = error.to_string();
        let mut source = error.source();
        while let Some(inner) = source {
            text = format!("{text}: {inner}");
            source = inner.source();
        }
        // hyper uses this message when the connection was closed cleanly before a response.
        let is_clean = text.contains("connection closed before message completed");
        if is_clean { Self::Closed } else { Self::Broken(text) }
    }
}

impl Record {
    /// Verifies the recorded outcomes of all requests against a node's current state. Call this
    /// only once: it reads the limiter's count by sending a check, which increments the count.
    ///
    /// If `closed_is_unchanged` is true, a request whose connection was closed without a response
    /// must not have been applied. A graceful shutdown guarantees that.
    pub async fn verify(&self, api: &Api, node: u64, closed_is_unchanged: bool) {
        let (checks, unknown) = acknowledged(self.checks.iter());
        let mut admitted: Vec<u64> = checks.iter().map(|call| *call.2).collect();
        admitted.sort_unstable();
        assert!(admitted.is_sorted_by(|a, b| a < b), "two checks got the same remaining");
        assert_linearizable("a check's count", &checks);

        let last = api.check(node, &self.name, LIMIT, WINDOW_MS).await.json();
        let counted = LIMIT - last["remaining"].as_u64().expect("a remaining") - 1;
        let minimum = checks.len() as u64;
        let maximum = if closed_is_unchanged { minimum } else { minimum + unknown };
        assert!(
            (minimum..=maximum).contains(&counted),
            "{minimum} checks were acknowledged and {unknown} have an unknown outcome, but {counted} were counted"
        );
        self.verify_entries(api, node, closed_is_unchanged).await;
    }

    async fn verify_entries(&self, api: &Api, node: u64, closed_is_unchanged: bool) {
        let path = format!("/export?format=ndjson&order=asc&type={}", self.name);
        let export =
            Response::fetch(api.request(Method::GET, node, &path)).await.expect("an export");
        let export = export.text();
        let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let (mut last_id, mut last_ms) = (String::new(), 0);
        for line in export.lines() {
            let entry: Value = serde_json::from_str(line).expect("a line is an entry");
            let text = |name: &str| entry[name].as_str().expect("a text").to_owned();
            let (id, at_ms) = (text("id"), entry["timestamp"].as_u64().expect("a timestamp"));
            assert!(last_id < id && last_ms <= at_ms, "{last_id} before {id}");
            found.entry(text("clientId")).or_default().push(id.clone());
            (last_id, last_ms) = (id, at_ms);
        }
        for (client_id, call) in &self.entries {
            let ids = found.remove(client_id).unwrap_or_default();
            match &call.outcome {
                Outcome::Acknowledged(id) => {
                    assert_eq!(ids, std::slice::from_ref(id), "acknowledged entry {client_id}");
                }
                Outcome::Unchanged => assert_eq!(ids.len(), 0, "rejected entry {client_id}"),
                Outcome::Unknown if closed_is_unchanged => {
                    assert_eq!(ids.len(), 0, "entry {client_id} on a connection that was closed");
                }
                Outcome::Unknown => assert!(ids.len() <= 1, "entry {client_id} is duplicated"),
            }
        }
        assert!(found.is_empty(), "found entries that were never sent: {found:?}");
        let (entries, _) = acknowledged(self.entries.iter().map(|(_, call)| call));
        assert_linearizable("an entry's id", &entries);
    }

    /// Marks the outcome of every request acknowledged after `moment` as unknown. Use this to
    /// verify a backup started at `moment`, because the backup may or may not contain those
    /// requests.
    pub fn as_of(&mut self, moment: Instant) {
        fn mark_unknown<T>(call: &mut Call<T>, moment: Instant) {
            if call.ended > moment && matches!(call.outcome, Outcome::Acknowledged(_)) {
                call.outcome = Outcome::Unknown;
            }
        }
        self.checks.iter_mut().for_each(|call| mark_unknown(call, moment));
        self.entries.iter_mut().for_each(|(_, call)| mark_unknown(call, moment));
    }
}

type Acknowledged<'a, T> = Vec<(Instant, Instant, &'a T)>;

/// The acknowledged calls, and the number of calls with an unknown outcome.
fn acknowledged<'a, T: 'a>(calls: impl Iterator<Item = &'a Call<T>>) -> (Acknowledged<'a, T>, u64) {
    let (mut known, mut unknown) = (Vec::new(), 0);
    for call in calls {
        match &call.outcome {
            Outcome::Acknowledged(value) => known.push((call.started, call.ended, value)),
            Outcome::Unchanged => {}
            Outcome::Unknown => unknown += 1,
        }
    }
    (known, unknown)
}

/// Asserts that an increasing value, such as a counter, is linearizable: if call B began after call
/// A had ended, B must have returned a greater value than A.
fn assert_linearizable<T: Ord + std::fmt::Debug>(subject: &str, calls: &Acknowledged<'_, T>) {
    let mut by_begin: Vec<_> = calls.iter().collect();
    by_begin.sort_by_key(|call| call.0);
    let mut by_end = by_begin.clone();
    by_end.sort_by_key(|call| call.1);
    let mut ended = by_end.into_iter().peekable();
    let mut maximum = None;
    for call in by_begin {
        while let Some(before) = ended.next_if(|before| before.1 < call.0) {
            maximum = maximum.max(Some(before.2));
        }
        assert!(
            maximum < Some(call.2),
            "{subject}: {maximum:?} was acknowledged before the call that got {:?} began",
            call.2
        );
    }
}
