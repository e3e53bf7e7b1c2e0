//! Tests the client against real nodes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tallykeep_client::{
    Builder, Check, Client, Cost, ErrorKind, Fallback, Filter, Format, Limit, NewEntry, OnExpiry,
    Order, Query, Request, Result,
};

use crate::nodes::Cluster;
use crate::vectors;
use crate::wait::wait_for;

const ONE: Limit = Limit::new(1, 3_600_000);
const FIVE: Limit = Limit::new(5, 3_600_000);
const MANY: Limit = Limit::new(1_000_000, 3_600_000);

/// Returns a client that fails during an outage instead of deciding checks locally. Its timeout is long enough for a
/// slow machine.
fn build_client(cluster: &Cluster) -> Client {
    let builder = cluster.builder().timeout(Duration::from_secs(60));
    builder.fallback(Fallback::Fail).build().unwrap()
}

fn filter_by_type(type_: &str) -> Filter {
    Filter { type_: Some(vec![type_.to_owned()]), ..Filter::default() }
}

async fn read_export(client: &Client, format: Format, filter: &Filter) -> String {
    let mut export = client.export(format, filter).await.unwrap();
    let mut bytes = Vec::new();
    while let Some(part) = export.next().await.unwrap() {
        bytes.extend_from_slice(&part);
    }
    String::from_utf8(bytes).unwrap()
}

#[tokio::test]
async fn client_enforces_limits_and_reads_back_audit_entries_on_a_real_cluster() {
    let cluster = Cluster::start(1).await;
    let client = build_client(&cluster);
    assert_limits_are_enforced(&client).await;
    assert_costs_match_vectors(&client).await;
    assert_entries_round_trip(&client).await;
    assert_unusual_entries_do_not_fail_their_batch(&client).await;
    assert_pagination(&client).await;
    assert_export_formats(&client).await;
    assert_rejections(&cluster, &client).await;
}

async fn assert_limits_are_enforced(client: &Client) {
    for allowed in [true, false] {
        let decision = client.check(Check::new("i", "login").limits(ONE)).await.unwrap();
        let is_waiting =
            decision.retry_after_s.is_some_and(|wait_s| (3_500..=3_600).contains(&wait_s));
        assert_eq!((decision.allowed, is_waiting), (allowed, !allowed));
    }
    assert_eq!(client.check(Check::new("i", None).limits(FIVE)).await.unwrap().remaining, 4);
    for existed in [true, false] {
        assert_eq!(client.reset("i", "login", None).await.unwrap(), existed);
    }

    // A check that specifies no limit uses the stored policy of its type, so it fails until that policy exists.
    let error = client.check(Check::new("i", "policy")).await.unwrap_err();
    assert_eq!((error.kind(), error.code()), (ErrorKind::Request, Some("no_policy")));

    // An expired reservation stays counted with `OnExpiry::Charge`, but not with `OnExpiry::Release`.
    for (on_expiry, remaining) in [(OnExpiry::Charge, 3), (OnExpiry::Release, 5)] {
        let type_ = format!("{on_expiry:?}");
        let check = Check::new("expired", type_.as_str()).limits(FIVE);
        let reserved = client.reserve(check.clone().cost(2), Duration::from_millis(500), on_expiry);
        let id = reserved.await.unwrap().reservation.unwrap().into_id().unwrap();
        wait_for("the reservation expires", async || {
            let shown = client.call(&Request::get(["reservations", &id])).await.unwrap();
            let is_open = shown.json::<Value>().unwrap()["state"] == "open";
            !is_open && client.check(check.clone().cost(0)).await.unwrap().remaining == remaining
        })
        .await;
    }

    for identifier in ["", &"x".repeat(600), "a\nb", "\u{85}"] {
        assert!(client.check(Check::new(identifier, "odd").limits(ONE)).await.unwrap().allowed);
        assert!(!client.check(Check::new(identifier, "odd").limits(ONE)).await.unwrap().allowed);
        client.reset(identifier, "odd", None).await.unwrap();
        assert!(client.check(Check::new(identifier, "odd").limits(ONE)).await.unwrap().allowed);
    }
}

async fn assert_costs_match_vectors(client: &Client) {
    let limit: Limit = serde_json::from_value(vectors::section("costs")["limit"].take()).unwrap();
    for case in vectors::cases("costs") {
        let Some(cost) = vectors::value(&case["cost"]) else { continue };
        let named = || serde_json::from_value(cost.clone()).ok().map(Cost::ByName);
        let Some(cost) = cost.as_u64().map(Cost::All).or_else(named) else { continue };
        let (identifier, counts) = (case.to_string(), case["counts"].as_u64());
        let check =
            |cost| client.check(Check::new(&identifier, "costs").limits(limit.clone()).cost(cost));
        assert_eq!(check(cost).await.unwrap().allowed, counts.is_some(), "{case}");
        let remaining = check(Cost::All(0)).await.unwrap().remaining;
        assert_eq!(limit.requests - remaining, counts.unwrap_or(0), "{case}");
    }
}

/// Asserts that an unusual or invalid entry does not cause the rest of its batch to be rejected.
async fn assert_unusual_entries_do_not_fail_their_batch(client: &Client) {
    let deep = format!("{}{}", "[".repeat(10_000), "]".repeat(10_000));
    let raw = |json: &str| serde_json::value::RawValue::from_string(json.to_owned()).unwrap();
    let odd = [deep.as_str(), r#""\udc00""#, r#"{"a":1,"a":1e999}"#];
    let mut entries = odd.map(|json| NewEntry::new("odd", "a").details(&raw(json))).to_vec();
    entries.push(NewEntry::new("odd", ""));
    let logged = join_all(entries.iter().map(|entry| client.log(entry))).await;
    assert_eq!(logged.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, true, false]);
}

async fn assert_entries_round_trip(client: &Client) {
    let details: Value =
        serde_json::from_str(r#"{"s":"a,\"b","n":[null,0.5],"ключ":{"a":{}}}"#).unwrap();
    let entry = NewEntry::new("entries", "a")
        .user_id("u")
        .ip("1.2.3.4")
        .details(&details)
        .field("timestamp", &7)
        .field("id", &"mine")
        .field("requestId", &"r-1");
    let id = client.log(&entry).await.unwrap();
    let query = Query { filter: filter_by_type("entries"), ..Query::default() };
    let page = client.query(&query).await.unwrap();
    let [entry] = page.entries.as_slice() else { panic!("{page:?}") };
    assert_eq!((&entry.id, entry.action.as_str()), (&id, "a"));
    assert_eq!((entry.user_id.as_deref(), entry.ip.as_deref()), (Some("u"), Some("1.2.3.4")));
    assert_eq!(entry.details::<Value>().unwrap(), details);
    let fields: Vec<_> =
        entry.extra_fields.iter().map(|(name, value)| (&**name, value.get())).collect();
    assert!(fields.contains(&("clientTime", "7")));
    assert_eq!(entry.client_id.as_ref().unwrap().get(), r#""mine""#);
    assert!(fields.iter().any(|(name, _)| *name == "requestId"));

    // The audit log stores numbers as they were written, so no digit or trailing zero may be lost.
    let raw: Box<serde_json::value::RawValue> =
        serde_json::from_str(r#"{"big":123456789012345678901234567890,"half":1.50}"#).unwrap();
    client.log(&NewEntry::new("raw", "a").details(&raw)).await.unwrap();
    let query = Query { filter: filter_by_type("raw"), ..Query::default() };
    let page = client.query(&query).await.unwrap();
    assert_eq!(page.entries[0].details.get(), raw.get());

    // The server sanitizes this invalid user id. A query for the original user id must still find the entry.
    let name = "mallory\n".repeat(100);
    client.log(&NewEntry::new("login", "failed").user_id(&name).ip("")).await.unwrap();
    let filter = Filter { user_id: Some(vec![name]), ..filter_by_type("login") };
    let page = client.query(&Query { filter, ..Query::default() }).await.unwrap();
    assert!(page.entries[0].altered.as_ref().unwrap().get().contains("/userId"));
    let body = "x".repeat(3_000_000);
    let entry = NewEntry::new("large", "a").details(&json!({"body": body, "status": 413}));
    client.log(&entry).await.unwrap();
    let query = Query { filter: filter_by_type("large"), ..Query::default() };
    let page = client.query(&query).await.unwrap();
    let details = page.entries[0].details::<Value>().unwrap();
    assert!(details["body"].as_str().unwrap().starts_with("xxx"));
    assert_eq!(details["status"], 413);
}

async fn assert_pagination(client: &Client) {
    let mut ids = Vec::new();
    for index in 0..7 {
        let entry = NewEntry::new("pages", format!("a{}", index % 2)).user_id(format!("u{index}"));
        ids.push(client.log(&entry).await.unwrap());
    }
    for order in [Order::Asc, Order::Desc] {
        let filter = Filter { order, ..filter_by_type("pages") };
        let mut query = Query { filter, limit: Some(3), cursor: None };
        let (mut found, mut pages) = (Vec::new(), 0);
        loop {
            let page = client.query(&query).await.unwrap();
            found.extend(page.entries.into_iter().map(|entry| entry.id));
            pages += 1;
            query.cursor = page.cursor;
            if query.cursor.is_none() {
                break;
            }
        }
        let mut expected = ids.clone();
        if order == Order::Desc {
            expected.reverse();
        }
        assert_eq!((found, pages), (expected, 3));
    }
}

async fn assert_export_formats(client: &Client) {
    let mut ids = Vec::new();
    for index in 0..5 {
        let entry = NewEntry::new("a b&c=é", "=a").details(&json!({"n": index}));
        ids.push(client.log(&entry).await.unwrap());
    }
    let filter = filter_by_type("a b&c=é");
    let json: Value =
        serde_json::from_str(&read_export(client, Format::Json, &filter).await).unwrap();
    assert_eq!(json["count"], 5);
    assert_eq!(json["entries"][0]["id"], ids[4].as_str());
    let oldest_first = Filter { order: Order::Asc, ..filter };
    let lines = read_export(client, Format::Ndjson, &oldest_first).await;
    let found: Vec<String> = lines
        .lines()
        .map(|line| serde_json::from_str::<tallykeep_client::Entry>(line).unwrap().id)
        .collect();
    assert_eq!(found, ids);
    let escaped = read_export(client, Format::Csv { escape: true }, &oldest_first).await;
    assert!(
        escaped.starts_with(&format!(
            "id,timestamp,type,action,userId,ip,details,other\r\n{}",
            ids[0]
        ))
    );
    assert!(escaped.contains(",'=a,"));
    assert!(
        read_export(client, Format::Csv { escape: false }, &oldest_first).await.contains(",=a,")
    );
}

async fn assert_rejections(cluster: &Cluster, client: &Client) {
    let assert_rejected = |error: tallykeep_client::Error| {
        assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Request, false));
        (error.status().unwrap(), error.code().unwrap().to_owned())
    };
    let error = client.log(&NewEntry::new("", "a")).await.unwrap_err();
    assert_eq!(assert_rejected(error), (400, "invalid_field".to_owned()));
    let query = Query { limit: Some(10_001), ..Query::default() };
    let error = client.query(&query).await.unwrap_err();
    assert_eq!(assert_rejected(error), (400, "invalid_field".to_owned()));
    let backwards = Filter { start_time_ms: Some(2), end_time_ms: Some(1), ..Filter::default() };
    let error = client.export(Format::Json, &backwards).await.unwrap_err();
    assert_eq!(assert_rejected(error).0, 400);
    let mut with_path = cluster.connection();
    with_path.endpoints[0] += "/api";
    let with_path = Builder::new(with_path).build().unwrap();
    let error = with_path.check(Check::new("i", "login").limits(FIVE)).await.unwrap_err();
    assert!(!error.is_outage());
    assert_eq!(assert_rejected(error), (404, "not_found".to_owned()));
}

#[tokio::test]
async fn token_restricted_to_a_name_prefix_can_use_only_limiters_with_that_prefix() {
    let cluster = Cluster::start(1).await;
    let builder = cluster.builder().timeout(Duration::from_secs(60));
    let client = builder.limiter_binding("RATE_LIMITER").build().unwrap();
    client
        .set_token(&cluster.call("run tokens create a --scope=check --name-prefix=a:").await)
        .unwrap();

    let checks = [("bob\u{fffd}", "a"), ("bob", "b"), ("..", "a")];
    let results = join_all(
        checks.map(|(identifier, type_)| client.check(Check::new(identifier, type_).limits(FIVE))),
    );
    let result = |one: Result<tallykeep_client::Decision>| match one {
        Ok(decision) => format!("{} {}", decision.counted, decision.remaining),
        Err(error) => error.code().unwrap().to_owned(),
    };
    let results: Vec<_> = results.await.into_iter().map(result).collect();
    assert_eq!(results, ["true 4", "name_not_allowed", "true 4"]);
    let reserved = client
        .reserve(
            Check::new("u", "a").limits(FIVE).cost(2),
            Duration::from_secs(60),
            OnExpiry::Release,
        )
        .await
        .unwrap();
    reserved.reservation.unwrap().commit(Cost::All(1)).await.unwrap();
    assert_eq!(
        client.charge(Check::new("u", "a").limits(FIVE).cost(2), None).await.unwrap().remaining,
        2
    );
    assert_eq!(client.refund("u", "a", 5, None).await.unwrap().refunded, 3);
    client.reset("u", "a", None).await.unwrap();
}

/// A workload of concurrent checks and log entries, with the responses that it has received.
#[derive(Default)]
struct Workload {
    remaining: Mutex<Vec<u64>>,
    ids: Mutex<Vec<String>>,
    is_stopped: AtomicBool,
}

impl Workload {
    fn counts(&self) -> (usize, usize) {
        (self.remaining.lock().unwrap().len(), self.ids.lock().unwrap().len())
    }

    async fn check(&self, client: &Client) -> Result<()> {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let decision = client.check(Check::new("load", "login").limits(MANY)).await?;
            self.remaining.lock().unwrap().push(decision.remaining);
        }
        Ok(())
    }

    async fn log(&self, client: &Client) -> Result<()> {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let id = client.log(&NewEntry::new("load", "a")).await?;
            self.ids.lock().unwrap().push(id);
        }
        Ok(())
    }
}

/// Injects `fault` while eight tasks use the client: six call `check`, and two call `log`. Asserts that no call fails
/// or is counted twice.
async fn run_workload_during(fault: impl AsyncFnOnce(&Cluster)) {
    let cluster = Cluster::start(3).await;
    let client = build_client(&cluster);
    let load = Arc::new(Workload::default());
    let tasks: Vec<_> = (0..8)
        .map(|index| {
            let (load, client) = (Arc::clone(&load), client.clone());
            tokio::spawn(async move {
                if index < 6 { load.check(&client).await } else { load.log(&client).await }
            })
        })
        .collect();
    let wait_for_progress = async |checks: usize, entries: usize| {
        wait_for("the workload makes progress", async || {
            let (all_checks, all_entries) = load.counts();
            assert!(tasks.iter().all(|task| !task.is_finished()), "a call failed");
            all_checks >= checks && all_entries >= entries
        })
        .await;
    };
    wait_for_progress(200, 20).await;
    fault(&cluster).await;
    let (checks, entries) = load.counts();
    wait_for_progress(checks + 500, entries + 50).await;
    load.is_stopped.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.unwrap().unwrap();
    }
    // Each check lowers `remaining` by one, so a duplicate value reveals a lost check. Entry ids must be unique too.
    let remaining = load.remaining.lock().unwrap();
    let distinct: BTreeSet<_> = remaining.iter().collect();
    assert_eq!(distinct.len(), remaining.len());
    let ids = load.ids.lock().unwrap();
    assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len());
    // In total, `remaining` must have dropped by the number of checks. A larger drop reveals a check counted twice.
    assert_eq!(remaining.iter().min(), Some(&(MANY.requests - remaining.len() as u64)));
}

#[tokio::test]
async fn no_call_fails_while_the_leader_is_killed() {
    run_workload_during(async |cluster| {
        let leader = cluster.leader().await;
        cluster.signal(leader, "KILL").await;
    })
    .await;
}

#[tokio::test]
async fn no_call_fails_while_the_leader_freezes() {
    run_workload_during(async |cluster| {
        let leader = cluster.leader().await;
        cluster.signal(leader, "STOP").await;
    })
    .await;
}

/// Tests for races between adding an entry and starting a new batch. The entries are large, so batches fill up often.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_large_entries_are_all_logged() {
    let cluster = Cluster::start(1).await;
    let client = cluster.builder().timeout(Duration::from_secs(60)).build().unwrap();
    let details = Arc::new(json!({"body": "x".repeat(200_000)}));
    let calls: Vec<_> = (0..100)
        .map(|_| {
            let (client, details) = (client.clone(), Arc::clone(&details));
            tokio::spawn(async move {
                client.log(&NewEntry::new("large", "a").details(&*details)).await
            })
        })
        .collect();
    let started = Instant::now();
    for call in calls {
        call.await.unwrap().unwrap();
    }
    assert!(started.elapsed() < Duration::from_secs(30), "a call waited for its deadline");
}

#[tokio::test]
async fn client_decides_checks_locally_until_the_quorum_is_restored() {
    let cluster = Cluster::start(3).await;
    let client = cluster.builder().timeout(Duration::from_millis(1_500)).build().unwrap();
    cluster.signal(1, "KILL").await;
    cluster.signal(2, "KILL").await;
    for allowed in [true, false] {
        let decision = client.check(Check::new("a", None).limits(ONE)).await.unwrap();
        assert_eq!((decision.allowed, decision.counted), (allowed, false));
    }
    cluster.call("start 1").await;
    let is_counted =
        async || client.check(Check::new("b", None).limits(FIVE)).await.unwrap().counted;
    wait_for("checks are decided again", is_counted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_fails_while_all_machines_are_replaced() {
    run_workload_during(async |cluster| {
        for id in 1..=3 {
            cluster.call(&format!("replace {id}")).await;
        }
    })
    .await;
}
