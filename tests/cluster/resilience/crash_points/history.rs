//! A model of the state that one client expects from a single node, across crashes and restarts.
//!
//! The client sends one request at a time, so the model is simple:
//!
//! - Every acknowledged audit entry must exist.
//! - Each limiter has a set of possible counts. A request with an unknown outcome adds a
//!   possibility.
//!
//! A response that contradicts the model fails the test immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use reqwest::Method;
use serde_json::{Value, json};

use crate::support::{Api, Response, check_body};

/// The id of the only node.
const NODE: u64 = 1;
/// The window is longer than any test, so counts never expire.
const WINDOW_MS: u64 = 24 * 60 * 60 * 1000;
/// The limit of each limiter. The first is reached quickly, and the last is never reached.
const LIMITS: [u64; 3] = [3, 40, 1_000_000];
/// One in this many limiter requests is a reset instead of a check.
const RESET_EVERY: usize = 23;
/// Entries are padded so that the Raft log soon grows large enough to be truncated.
const PADDING_BYTES: usize = 700;

/// State shared by all clients that generate load.
#[derive(Default)]
pub struct LoadState {
    /// Number of requests that got a response.
    pub responses: AtomicUsize,
    /// Set when the clients must stop.
    pub should_stop: AtomicBool,
}

/// The state that one client expects, given the responses that it has received.
#[derive(Clone)]
pub struct History {
    /// The `type` of the client's entries, and the prefix of its limiter identifiers.
    name: String,
    /// The ids of the entries, in the order sent. `None` marks an entry that may or may not have
    /// been stored.
    entries: Vec<Option<String>>,
    /// For each limiter, the set of counts that are consistent with the responses so far.
    counts: [BTreeSet<u64>; LIMITS.len()],
    limiter_requests: usize,
}

/// What the client knows about a request: its result (`Responded`), that it was not applied
/// (`Unchanged`), or nothing (`Unknown`).
enum Outcome {
    Responded(Response),
    Unchanged,
    Unknown,
}

impl History {
    /// Creates an empty history.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            entries: Vec::new(),
            counts: std::array::from_fn(|_| BTreeSet::from([0])),
            limiter_requests: 0,
        }
    }

    /// Alternates between log and limiter requests, until the load is stopped or a request fails.
    pub async fn send(&mut self, api: &Api, load: &LoadState) {
        while !load.should_stop.load(Ordering::Relaxed) {
            if !self.log(api).await || !self.check_or_reset(api).await {
                return;
            }
            load.responses.fetch_add(2, Ordering::Relaxed);
        }
    }

    /// Sends a few more requests to verify the limiter counts. Then asserts that the node has every
    /// acknowledged entry exactly once, and no entry that was never sent.
    pub async fn verify(&mut self, api: &Api) {
        for _ in 0..LIMITS.len() {
            assert!(
                self.log(api).await && self.check_or_reset(api).await,
                "a request failed after the restart"
            );
        }
        let path = format!("/export?format=ndjson&order=asc&type={}", self.name);
        let export =
            Response::fetch(api.request(Method::GET, NODE, &path)).await.expect("an export");
        let text = export.text();
        let mut found = BTreeMap::<usize, Vec<String>>::new();
        let (mut last_id, mut last_ms) = (String::new(), 0);
        for line in text.lines() {
            let entry: Value = serde_json::from_str(line).expect("a line is an entry");
            let id = entry["id"].as_str().expect("an id").to_owned();
            let at_ms = entry["timestamp"].as_u64().expect("a timestamp");
            assert!(last_id < id && last_ms <= at_ms, "{id} after {last_id}");
            let number = entry["details"]["number"].as_u64().expect("a number");
            let number = usize::try_from(number).expect("a small number");
            assert_eq!(
                entry["details"]["padding"],
                padding(number),
                "the content of entry {number}"
            );
            found.entry(number).or_default().push(id.clone());
            (last_id, last_ms) = (id, at_ms);
        }
        for (number, sent) in self.entries.iter().enumerate() {
            let ids = found.remove(&number).unwrap_or_default();
            match sent {
                Some(id) => assert_eq!(
                    ids,
                    std::slice::from_ref(id),
                    "entry {number} of {}, which was acknowledged",
                    self.entries.len()
                ),
                None => assert!(ids.len() <= 1, "entry {number} is duplicated: {ids:?}"),
            }
        }
        assert!(found.is_empty(), "found entries that were never sent: {found:?}");
        let ids: Vec<_> = self.entries.iter().flatten().collect();
        assert!(ids.is_sorted_by(|a, b| a < b), "ids are not in request order");
    }

    /// Logs an entry. Returns whether it was acknowledged.
    async fn log(&mut self, api: &Api) -> bool {
        let number = self.entries.len();
        let details = json!({"number": number, "padding": padding(number)});
        let body = json!({"type": self.name, "action": "entry", "details": details});
        // Add seven filler entries, so that the log grows faster. The node packs every 256 entries
        // into a block, and some crashes should interrupt that work.
        let mut entries = vec![json!({"type": "filler", "action": "entry"}); 8];
        entries[0] = body;
        let outcome = post(api, "/log/batch", json!({"entries": entries}).to_string()).await;
        if let Outcome::Responded(response) = &outcome {
            assert_eq!(response.status, 200, "{}", response.text());
            let id = response.json()["results"][0]["id"].as_str().expect("an id").to_owned();
            self.entries.push(Some(id));
            return true;
        }
        // Record an entry whose outcome is unknown as `None`, so that `verify` accepts both its
        // presence and its absence.
        if matches!(outcome, Outcome::Unknown) {
            self.entries.push(None);
        }
        false
    }

    /// Checks or resets the next limiter. Returns whether there was a response.
    async fn check_or_reset(&mut self, api: &Api) -> bool {
        self.limiter_requests += 1;
        let (position, is_reset) = (
            self.limiter_requests % LIMITS.len(),
            self.limiter_requests.is_multiple_of(RESET_EVERY),
        );
        let (limit, counts) = (LIMITS[position], &mut self.counts[position]);
        let identifier = format!("{}-{position}", self.name);
        let outcome = if is_reset {
            post(api, "/reset", json!({"identifier": identifier}).to_string()).await
        } else {
            post(api, "/check", check_body(&identifier, limit, WINDOW_MS)).await
        };
        let count = match (outcome, is_reset) {
            (Outcome::Unchanged, _) => return false,
            (Outcome::Unknown, true) => {
                counts.insert(0);
                return false;
            }
            (Outcome::Unknown, false) => {
                let incremented: Vec<u64> =
                    counts.iter().map(|count| (count + 1).min(limit)).collect();
                counts.extend(incremented);
                return false;
            }
            (Outcome::Responded(response), true) => {
                assert_eq!(response.status, 200, "{}", response.text());
                0
            }
            (Outcome::Responded(response), false) if response.status == 200 => {
                let remaining = response.json()["remaining"].as_u64().expect("a remaining");
                let count = limit - remaining;
                assert!(
                    counts.contains(&(count - 1)),
                    "{identifier}: {remaining} of {limit} remain, but the possible counts were {counts:?}"
                );
                count
            }
            (Outcome::Responded(response), false) => {
                assert_eq!(response.status, 429, "{}", response.text());
                assert!(counts.contains(&limit), "{identifier} was denied at counts {counts:?}");
                limit
            }
        };
        *counts = BTreeSet::from([count]);
        true
    }
}

/// Returns padding that is unique to the entry, so that mixed-up contents are detected.
fn padding(number: usize) -> String {
    let word = format!("{number:x}.");
    word.repeat(PADDING_BYTES / word.len())
}

async fn post(api: &Api, path: &str, body: String) -> Outcome {
    match api.try_post(NODE, path, body).await {
        Ok(response) if response.status == 503 => {
            match response.json()["code"].as_str() {
                // These codes guarantee that the request was not applied.
                Some("no_leader" | "overloaded") => Outcome::Unchanged,
                _ => Outcome::Unknown,
            }
        }
        Ok(response) => Outcome::Responded(response),
        Err(error) if error.is_connect() => Outcome::Unchanged,
        Err(_) => Outcome::Unknown,
    }
}
