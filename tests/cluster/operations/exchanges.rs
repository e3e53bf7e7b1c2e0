//! Helpers for compatibility tests. They record requests and responses with one build, and check
//! that another build returns the same responses for the same data.

use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::support::{Api, Response, wait_until};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Response fields whose values are not compared, because they depend on the time of the request or
/// change in a restore.
const VOLATILE: [&str; 6] =
    ["retryAfter", "retryAfterMs", "resetTime", "requestId", "cursor", "incomplete"];

/// An idempotent request and its recorded response.
#[derive(Default, Serialize, Deserialize)]
pub struct Exchange {
    /// The method and the path, such as `GET /ledger`.
    request: String,
    body: Value,
    /// The token to send instead of the operator's token.
    token: Option<String>,
    idempotency_key: Option<String>,
    response: Value,
}

impl Exchange {
    /// Creates a request, such as `POST /check`, with a JSON body.
    pub fn new(request: &str, body: Value) -> Self {
        Self { request: request.to_owned(), body, ..Self::default() }
    }

    /// Creates a GET request for `path`.
    pub fn get(path: &str) -> Self {
        Self::new(&format!("GET {path}"), Value::Null)
    }

    /// Sends the request, which must be allowed or denied, and returns the body of its response.
    pub async fn send(&self, api: &Api, node: u64) -> Value {
        let (method, path) = self.request.split_once(' ').expect("a method and a path");
        let api = api.with_token(self.token.as_deref().or(api.token()));
        let mut request = api.request(Method::from_bytes(method.as_bytes()).unwrap(), node, path);
        if let Some(key) = &self.idempotency_key {
            request = request.header("Idempotency-Key", key);
        }
        if !self.body.is_null() {
            request = request.body(self.body.to_string());
        }
        let response = Response::fetch(request).await.expect("a response");
        assert!([200, 429].contains(&response.status), "{}: {}", self.request, response.text());
        response.json()
    }

    /// Sends the request, and stores the response.
    pub async fn record(self, api: &Api, node: u64) -> Self {
        Self { response: self.send(api, node).await, ..self }
    }

    /// Asserts that a node returns the recorded response, possibly with additional fields.
    pub async fn assert_repeats(&self, api: &Api, node: u64) {
        let (request, actual, recorded) =
            (&self.request, self.send(api, node).await, &self.response);
        assert!(
            includes(&actual, recorded),
            "{request} at node {node}\nactual:   {actual}\nrecorded: {recorded}"
        );
    }
}

fn includes(actual: &Value, recorded: &Value) -> bool {
    match (actual, recorded) {
        (Value::Object(actual), Value::Object(recorded)) => {
            recorded.iter().all(|(name, recorded)| {
                actual
                    .get(name)
                    .is_some_and(|actual| VOLATILE.contains(&&**name) || includes(actual, recorded))
            })
        }
        (Value::Array(actual), Value::Array(recorded)) => {
            actual.len() == recorded.len()
                && actual.iter().zip(recorded).all(|(actual, recorded)| includes(actual, recorded))
        }
        _ => actual == recorded,
    }
}

/// Stores sample data under `name`: a token, limiter counts, credits and audit entries. Returns
/// requests that read this data, together with their current responses.
pub async fn store_samples(api: &Api, node: u64, name: &str) -> Vec<Exchange> {
    // The sample data should include Raft log entries. `store_entries` causes the Raft log to be
    // truncated, so call it before the other writes.
    let mut requests = store_entries(api, node, name).await;
    requests.extend(store_counts(api, node, name).await);
    let token = json!({"name": name, "scopes": ["check"]});
    let token = Exchange::new("POST /admin/tokens", token).send(api, node).await;
    requests.push(Exchange {
        token: Some(token["token"].as_str().unwrap().to_owned()),
        idempotency_key: Some("once".to_owned()),
        ..Exchange::new("POST /check", json!({"type": name, "identifier": "dave"}))
    });
    let mut exchanges = Vec::new();
    for request in requests {
        exchanges.push(request.record(api, node).await);
    }
    exchanges
}

/// Like [`store_samples`], for the data that 0.7.0 adds. Requires a new cluster, because an upgraded
/// one rejects these commands until it has switched.
pub async fn store_samples_since_0_7(api: &Api, node: u64) -> Vec<Exchange> {
    let send = async |request: &str, body| Exchange::new(request, body).send(api, node).await;
    let hold = json!({"reason": "a case", "startTime": 0, "endTime": 1, "binding": "AUDIT_LOGGER"});
    api.put(node, "/admin/legal-holds/one-binding", &hold).await;
    let retentions = json!({"bindingRetentionsMs": {"AUDIT_LOGGER": 90 * DAY_MS}, "denialRetentionMs": 9 * DAY_MS});
    send("POST /admin/settings", retentions.clone()).await;
    // The whole response has a revision, which a later release may raise when it starts.
    let mut exchanges = vec![Exchange { response: retentions, ..Exchange::get("/admin/settings") }];
    let mut requests = store_itemized_bill(api, node).await;
    requests.extend(store_strict_counts_and_denial(api, node).await);
    for request in requests {
        exchanges.push(request.record(api, node).await);
    }
    exchanges
}

/// Bills a cancelled check, a charge, a refund and a commit, each with an entry.
async fn store_itemized_bill(api: &Api, node: u64) -> Vec<Exchange> {
    let send = async |request: &str, body| Exchange::new(request, body).send(api, node).await;
    let anchor_ms = read_clock_ms(api, node).await / 1000 * 1000 - DAY_MS;
    let limit = json!({"name": "tokens", "requests": 100, "period": "month", "anchorTime": anchor_ms, "metered": true});
    api.put(node, "/admin/policies/items", &json!({"limits": [limit]})).await;
    let entry = json!({"type": "item", "details": {"call": 17}});
    let bill = |field: &str, units: u64| json!({"type": "items", "identifier": "acme", field: units, "entry": entry});

    // A key belongs to its token, and each test cluster has another operator's token.
    let token = json!({"name": "items", "scopes": ["check", "log"]});
    let token = send("POST /admin/tokens", token).await;
    let with_key = |request: &str| Exchange {
        token: Some(token["token"].as_str().unwrap().to_owned()),
        idempotency_key: Some("cancelled;ttl=600".to_owned()),
        ..Exchange::new(request, bill("cost", 40))
    };
    with_key("POST /check").send(api, node).await;
    let cancellation = with_key("POST /check/cancel");
    assert_eq!(cancellation.send(api, node).await["results"][0]["found"], true);

    send("POST /charge", bill("cost", 20)).await;
    send("POST /refund", bill("amount", 5)).await;
    let reserved = send("POST /reserve", json!({"type": "items", "identifier": "acme"})).await;
    let commit = format!("POST /reservations/{}/commit", reserved["reservation"].as_str().unwrap());
    send(&commit, json!({"cost": 7, "entry": entry})).await;
    let entries = Exchange::new("POST /query", json!({"type": "item"}));
    assert_eq!(entries.send(api, node).await["entries"].as_array().unwrap().len(), 5);
    // The cancellation comes first, so that the others would show a second refund.
    vec![cancellation, entries, Exchange::get("/usage?type=items&identifier=acme")]
}

/// Counts strict checks in two windows of one identifier, and stores a denial of it.
async fn store_strict_counts_and_denial(api: &Api, node: u64) -> Vec<Exchange> {
    let check = |days: u64, cost: u64| {
        let config = json!({"requests": 5, "windowMs": days * DAY_MS});
        let body = json!({"type": "strict", "identifier": "trudy", "config": config, "cost": cost, "strict": true});
        Exchange::new("POST /check", body)
    };
    for (days, cost, is_allowed) in [(1, 2, true), (2, 4, true), (2, 3, false)] {
        assert_eq!(check(days, cost).send(api, node).await["allowed"], is_allowed);
    }
    // A redaction makes the node store its denials now, instead of at the end of the minute.
    let dry_run = json!({"userId": "trudy", "reason": "requested", "dryRun": true});
    Exchange::new("POST /admin/redactions", dry_run).send(api, node).await;
    let stored = Exchange::new("POST /query?binding=tallykeep.denials", json!({"userId": "trudy"}));
    assert_eq!(stored.send(api, node).await["entries"][0]["action"], "denied");
    vec![check(1, 0), check(2, 0), stored, Exchange::get("/admin/denials?identifier=trudy")]
}

async fn read_clock_ms(api: &Api, node: u64) -> u64 {
    api.get_json(node, "/admin/clock").await["time"].as_u64().unwrap()
}

async fn store_counts(api: &Api, node: u64, name: &str) -> Vec<Exchange> {
    let send = async |request: &str, body| Exchange::new(request, body).send(api, node).await;
    let now_ms = read_clock_ms(api, node).await / 1000 * 1000;
    let limits = json!([
        {"name": "fixed", "requests": 50, "windowMs": DAY_MS},
        {"name": "sliding", "requests": 60, "windowMs": 400 * DAY_MS, "algorithm": "sliding-window"},
        {"name": "bucket", "requests": 1, "burst": 70, "windowMs": DAY_MS, "algorithm": "token-bucket"},
        {"name": "tokens", "requests": 10, "period": "month", "anchorTime": now_ms - DAY_MS, "metered": true},
    ]);
    let policy = format!("/admin/policies/{name}");
    api.put(node, &policy, &json!({"limits": limits})).await;
    let plan = json!({"limits": {"fixed": {"requests": 80}, "tokens": {"soft": true, "alertRemaining": [0]}}});
    api.put(node, &format!("{policy}/plans/pro"), &plan).await;
    let terms = json!({"type": name, "identifier": "mallory", "plan": "pro", "pendingPlan": {},
        "overrides": {"bucket": {"burst": 5}}, "block": {"expiresTime": now_ms + DAY_MS},
        "billingPeriod": {"timeZone": "Europe/Berlin"}});
    send("POST /terms", terms).await;
    let grant =
        json!({"type": name, "identifier": "alice", "id": "p", "limit": "tokens", "amount": 30});
    send("POST /grants", grant).await;
    // The monthly changes of a finished grant outlive its account.
    let mut grant = json!({"type": name, "identifier": "erin", "id": "q"});
    let revocation = grant.clone();
    (grant["limit"], grant["amount"]) = ("tokens".into(), 5.into());
    send("POST /grants", grant).await;
    send("POST /grants/revoke", revocation).await;

    let check =
        |identifier: &str, cost: u64| json!({"type": name, "identifier": identifier, "cost": cost});
    assert_eq!(send("POST /check", check("alice", 17)).await["balance"], 23);
    send("POST /charge", check("bob", 100)).await;
    let mut reserve = check("carol", 9);
    reserve["ttlMs"] = DAY_MS.into();
    let reservation = send("POST /reserve", reserve).await["reservation"].take();
    vec![
        Exchange::get(&policy),
        Exchange::new("POST /check", check("alice", 0)),
        Exchange::new("POST /check", check("bob", 1)),
        Exchange::new("POST /check", check("carol", 0)),
        Exchange::new("POST /check", check("mallory", 1)),
        Exchange::get(&format!("/reservations/{}", reservation.as_str().unwrap())),
        Exchange::get(&format!("/terms?type={name}&identifier=mallory")),
        Exchange::get(&format!("/grants?type={name}&identifier=alice")),
        Exchange::get(&format!("/usage?type={name}&identifier=alice")),
        Exchange::new(
            "POST /query?binding=tallykeep.usage",
            json!({"type": name, "action": ["policy", "plan"]}),
        ),
    ]
}

async fn store_entries(api: &Api, node: u64, name: &str) -> Vec<Exchange> {
    let send = async |request: &str, body| Exchange::new(request, body).send(api, node).await;
    let log = format!("/do/AUDIT_LOGGER/name/{name}");
    let entry = |n: u32| {
        let user = format!("user-{}", n % 200);
        json!({"type": name, "action": "a", "userId": user, "tenant": "t", "details": {"n": n}})
    };
    // The node packs every 256 entries into a storage block. Log more than that, so that the
    // samples include such a block.
    let entries: Vec<_> = (0..300).map(entry).collect();
    send(&format!("POST {log}/log/batch"), json!({"entries": entries})).await;
    let id = send(&format!("POST {log}/log"), entry(300)).await["id"].take();
    let redact = format!("POST /admin/redactions/AUDIT_LOGGER/name/{name}");
    send(&redact, json!({"id": id, "reason": "requested"})).await;
    wait_until("the redacted entry is erased", async || {
        let erasure = api.get(node, "/admin/redactions").await.json();
        if erasure["pendingNodes"] == json!([]) { Ok(()) } else { Err(erasure.to_string()) }
    })
    .await;
    let hold = json!({"reason": "a case", "startTime": 0, "endTime": 1});
    api.put(node, &format!("/admin/legal-holds/{name}"), &hold).await;
    send("POST /log", entry(0)).await;
    // The second import is earlier than the first, so it begins another sorted run.
    let noon_ms = read_clock_ms(api, node).await / DAY_MS * DAY_MS - 3 * DAY_MS / 2;
    for at_ms in [noon_ms + 1, noon_ms] {
        let imported = json!({"id": format!("{name}-{at_ms}"), "timestamp": at_ms, "type": name, "action": "old"});
        let response = send("POST /admin/import", json!({"entries": [imported]})).await;
        assert_eq!(response["results"][0]["imported"], true, "{response}");
    }
    vec![
        Exchange::new("POST /query", json!({"type": name})),
        Exchange::new(&format!("POST {log}/query"), json!({"limit": 2})),
        Exchange::new(&format!("POST {log}/query"), json!({"userId": "user-7"})),
        Exchange::new(&format!("POST {log}/query"), json!({"details": {"n": 42}})),
        Exchange::new(&format!("POST {log}/count"), json!({"by": "action"})),
    ]
}
