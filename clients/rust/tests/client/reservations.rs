//! Tests how reservations are committed and released, and how reservations and charges are batched.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tallykeep_client::{Check, Client, Cost, Fallback, OnExpiry, Reservation};
use tokio::runtime::{self, Runtime};

use crate::fake::{FakeNode, ReceivedRequest, Reply, problem};
use crate::unbilled::Unbilled;
use crate::wait::wait_for;

pub(crate) const LONG: Duration = Duration::from_secs(60);

/// Returns a batch response in which every item succeeds. Each reservation gets the request's identifier as its id, so
/// that tests can tell reservations apart.
pub(crate) fn accept(request: &ReceivedRequest) -> String {
    let allowed = |item: &Value| {
        let id = item["identifier"].as_str().unwrap_or("list");
        json!({"status": 200, "allowed": true, "remaining": 1, "resetTime": 1, "reservation": id})
    };
    let items = request.items(match request.path.as_str() {
        "/reserve/batch" => "reservations",
        "/settle/batch" => "settlements",
        "/charge/batch" => "charges",
        other => panic!("unexpected path {other}"),
    });
    json!({"results": items.iter().map(allowed).collect::<Vec<_>>()}).to_string()
}

async fn start(
    reply: impl Fn(usize, &ReceivedRequest) -> Option<Reply> + Send + Sync + 'static,
) -> (FakeNode, Client) {
    let node = FakeNode::start(move |request_index, request| {
        reply(request_index, request)
            .unwrap_or_else(|| Reply::Complete(200, String::new(), accept(request)))
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).fallback(Fallback::Fail);
    (node, client.build().unwrap())
}

async fn reserve(client: &Client, identifier: &str, cost: impl Into<Cost>) -> Reservation {
    let check = Check::new(identifier, "t").cost(cost);
    client.reserve(check, LONG, OnExpiry::Release).await.unwrap().reservation.unwrap()
}

/// Flushes the client, and returns all commits and releases that the node has received.
pub(crate) async fn read_settlements(node: &FakeNode, client: &Client) -> Vec<Value> {
    assert!(client.flush().await);
    let batches = node.requests().into_iter().filter(|one| one.path == "/settle/batch");
    batches.flat_map(|one| one.items("settlements")).collect()
}

fn commit(id: &str, cost: Value) -> Value {
    let mut item = json!({"reservation": id, "action": "commit"});
    if !cost.is_null() {
        item["cost"] = cost;
    }
    item
}

fn fail(id: &str, cost: Value) -> Value {
    let mut item = commit(id, cost);
    item["failed"] = json!(true);
    item
}

pub(crate) fn release(id: &str) -> Value {
    json!({"reservation": id, "action": "release"})
}

#[tokio::test]
async fn reservation_commits_its_recorded_cost_unless_the_caller_gives_an_explicit_cost() {
    let parts = vec![[("a", 1), ("c", 2)].into(), [("a", 3)].into()];
    for (recorded, cost) in [
        (vec![], Value::Null),
        (vec![Cost::All(1), Cost::All(2)], json!(2)),
        (parts, json!({"a": 3, "c": 2})),
    ] {
        let (node, client) = start(|_, _| None).await;
        let prepare = async |id| {
            let mut reservation = reserve(&client, id, [("a", 50), ("b", 60)]).await;
            recorded.iter().for_each(|cost| reservation.record(cost.clone()));
            reservation
        };
        prepare("explicit").await.commit(Cost::All(9)).await.unwrap();
        prepare("released").await.release().await.unwrap();
        prepare("committed").await.commit(None).await.unwrap();
        client.reservation(&prepare("handed over").await.into_id().unwrap()).into_id().unwrap();
        drop(prepare("dropped").await);
        let expected = [
            commit("explicit", json!(9)),
            release("released"),
            commit("committed", cost.clone()),
            fail("dropped", cost),
        ];
        assert_eq!(read_settlements(&node, &client).await, expected);
    }
}

#[tokio::test]
async fn dropping_a_reservation_of_several_checks_commits_it_as_failed() {
    let (node, client) = start(|_, _| None).await;
    let check = || Check::new("a", "t");
    let checks = [check().cost([("a", 5)]), check().cost(2), check().cost([("b", 5)]), check()];
    drop(client.reserve_all(&checks, LONG, OnExpiry::Charge).await.unwrap());
    assert_eq!(read_settlements(&node, &client).await, [fail("list", Value::Null)]);
    let sent = node.requests()[0].items("reservations").remove(0);
    assert_eq!((&sent["ttlMs"], &sent["onExpiry"]), (&json!(60_000), &json!("charge")));
}

#[tokio::test]
async fn reservation_is_committed_when_a_thread_without_a_tokio_runtime_panics() {
    let (node, client) = start(|_, _| None).await;
    let mut reservation = reserve(&client, "a", 5).await;
    // `join` blocks the runtime's only thread, so the test would deadlock if `drop` waited for the commit.
    let worker = std::thread::spawn(move || {
        reservation.record(3);
        panic!("the call has failed");
    });
    assert!(worker.join().is_err());
    assert_eq!(read_settlements(&node, &client).await, [fail("a", json!(3))]);
}

#[test]
fn reservation_can_be_settled_after_its_tokio_runtime_has_shut_down() {
    let runtime = || runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let threads = Runtime::new().unwrap();
    let (node, client) = threads.block_on(start(|_, _| None));
    let [moved, stranded] =
        ["moved", "stranded"].map(|id| runtime().block_on(reserve(&client, id, 1)));
    drop(stranded);
    runtime().block_on(client.reservation("stranded").release()).unwrap();
    let settlements = threads.block_on(async {
        drop(moved);
        read_settlements(&node, &client).await
    });
    assert_eq!(settlements, [release("stranded"), fail("moved", Value::Null)]);
}

#[tokio::test]
async fn commit_or_release_is_delivered_even_if_its_future_is_dropped() {
    let outage = || problem(503, "no_leader", "retry-after: 3600\r\n");
    let (node, client) = start(move |request_index, _| (request_index == 0).then(outage)).await;
    drop(client.reservation("a").commit(Cost::All(3)));
    drop(client.reservation("b").release());
    let mut settlements = read_settlements(&node, &client).await;
    settlements.sort_by_key(|one| one["reservation"].to_string());
    let (a, b) = (commit("a", json!(3)), release("b"));
    assert_eq!(settlements, [a.clone(), a, b.clone(), b]);
}

#[tokio::test]
async fn reservation_is_released_if_the_caller_cancels_before_receiving_it() {
    let late =
        |request: &ReceivedRequest| Reply::Delayed(Duration::from_millis(200), accept(request));
    let (node, client) = start(move |_, request| Some(late(request))).await;
    assert!(reserve(&client, "unsent", 1).now_or_never().is_none());
    {
        let mut call = pin!(reserve(&client, "in flight", 1));
        assert!((&mut call).now_or_never().is_none());
        wait_for("the reservation is sent", async || !node.requests().is_empty()).await;
    }
    assert_eq!(read_settlements(&node, &client).await, [release("in flight")]);
    {
        let mut call = pin!(reserve(&client, "unread", 1));
        assert!((&mut call).now_or_never().is_none());
        // This call shares a batch with `call`, so the node grants both reservations. `call` is then dropped without
        // being polled again, so the client must release the reservation "unread".
        reserve(&client, "kept", 1).await.into_id().unwrap();
    }
    assert_eq!(read_settlements(&node, &client).await, [release("in flight"), release("unread")]);
}

#[tokio::test]
async fn cancelled_reservation_with_an_idempotency_key_is_kept_for_the_retry() {
    let (node, client) = start(|_, _| None).await;
    let keyed = client.with_idempotency_key("order-17").unwrap();
    let other = client.with_idempotency_key("order-18").unwrap();
    {
        let mut call = pin!(reserve(&keyed, "unread", 1));
        assert!((&mut call).now_or_never().is_none());
        // This call shares a batch with `call`, so the node grants both reservations.
        reserve(&other, "kept", 1).await.into_id().unwrap();
    }
    assert_eq!(node.requests()[0].items("reservations").len(), 2);
    assert_eq!(read_settlements(&node, &client).await, [] as [Value; 0]);
}

#[tokio::test]
async fn concurrent_billing_calls_are_batched_apart_from_those_with_idempotency_keys() {
    let (node, client) = start(|_, _| None).await;
    let ids: Vec<_> = (0..20).map(|number| number.to_string()).collect();
    let reservations = join_all(ids.iter().map(|id| reserve(&client, id, 1))).await;
    assert!(reservations.iter().map(|one| one.id().unwrap()).eq(&ids));
    let commits = join_all(reservations.into_iter().map(|one| one.commit(None))).await;
    assert!(commits.iter().all(Result::is_ok));
    let keyed = client.with_idempotency_key("order-17").unwrap();
    let charges = [&client, &client, &client].map(|one| one.charge(Check::new("a", "t"), None));
    let (charges, alone) =
        tokio::join!(join_all(charges), keyed.charge(Check::new("b", "t"), None));
    assert!(charges.iter().all(Result::is_ok) && alone.is_ok());

    let requests = node.requests();
    assert_eq!(requests.len(), 4);
    assert_eq!((requests[0].items("reservations").len(), requests[0].key().is_some()), (20, true));
    assert_eq!((requests[1].items("settlements").len(), requests[1].key()), (20, None));
    for one in &requests[2..] {
        let is_keyed = one.body.ends_with(r#""idempotencyKeys":["order-17"]}"#);
        assert_eq!(one.items("charges").len(), if is_keyed { 1 } else { 3 });
    }
}

#[tokio::test]
async fn flood_of_checks_does_not_delay_committing_a_reservation() {
    let (node, client) =
        start(|_, request| (request.path == "/check/batch").then_some(Reply::Hang)).await;
    let mut hanging = Vec::new();
    for sent in 1..=4 {
        let client = client.clone();
        hanging.push(tokio::spawn(async move { client.check(Check::new("a", "t")).await }));
        wait_for("the check is sent", async || node.requests().len() == sent).await;
    }
    while client.check(Check::new("a", "t")).now_or_never().is_none() {}
    client.reservation("a").commit(None).await.unwrap();
    assert!(hanging.iter().all(|check| !check.is_finished()));
}

#[tokio::test]
async fn renewal_continues_through_an_outage_and_stops_when_it_is_rejected_or_the_handle_is_dropped()
 {
    let (node, client) = start(|_, request| {
        let left =
            |ms: u64| Reply::Complete(200, String::new(), json!({"expiresInMs": ms}).to_string());
        Some(match request.path.strip_prefix("/reservations/")?.strip_suffix("/extend")? {
            "outage" => problem(503, "no_leader", "retry-after: 3600\r\n"),
            "expired" => problem(409, "reservation_expired", ""),
            "long" => left(3_600_000),
            _ => left(1),
        })
    })
    .await;
    let count_renewals = |id: &str| {
        let path = format!("/reservations/{id}/extend");
        node.requests().iter().filter(|one| one.path == path && one.body == "{}").count()
    };
    let reserve_for = async |id, ttl_ms| {
        let ttl = Duration::from_millis(ttl_ms);
        let reserved = client.reserve(Check::new(id, "t"), ttl, OnExpiry::Release).await;
        reserved.unwrap().reservation.unwrap()
    };
    reserve_for("committed", 1).await.commit(None).await.unwrap();
    reserve_for("queued", 1).await.into_id().unwrap();
    let disabled = Client::builder([&node.endpoint]).renew_reservations(false).build().unwrap();
    let _running = [
        disabled.reservation("disabled").confirm().await.unwrap(),
        client.reservation("worker").confirm().await.unwrap(),
        client.reservation("unconfirmed"),
        reserve_for("outage", 1).await,
        reserve_for("expired", 1).await,
        reserve_for("long", 1).await,
        reserve_for("early", 3_600_000).await,
    ];
    let shortened = reserve_for("shortened", 3_600_000).await;
    shortened.extend(Duration::from_millis(1)).await.unwrap();
    for id in ["worker", "outage", "shortened"] {
        wait_for(&format!("{id} is renewed"), async || count_renewals(id) >= 3).await;
    }
    assert_eq!(["expired", "long", "disabled"].map(count_renewals), [1; 3]);
    assert_eq!(["committed", "queued", "unconfirmed", "early"].map(count_renewals), [0; 4]);
}

#[tokio::test]
async fn rejected_commit_is_logged_with_its_customer_and_costs() {
    let unbilled = Unbilled::capture();
    for (status, code, may_be_billed) in
        [(404, "unknown_reservation", true), (403, "forbidden", false)]
    {
        let (_node, client) =
            start(move |index, _| (index > 0).then(|| problem(status, code, ""))).await;
        let id = format!("customer of {code}");
        reserve(&client, &id, 800).await.record(40);
        assert!(client.flush().await);
        let mut expected = fail(&id, json!(40));
        expected["reserved"] = json!([{"type": "t", "identifier": id, "cost": 800}]);
        expected["reason"] = format!("tallykeep returned {status}: detail of {code}").into();
        expected["mayBeBilled"] = may_be_billed.into();
        assert_eq!(unbilled.find(&id), [expected, fail(&id, json!(40))]);
    }
}

#[test]
fn commit_in_flight_at_runtime_shutdown_is_logged_as_possibly_billed() {
    let unbilled = Unbilled::capture();
    runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let (node, client) = start(|_, _| Some(Reply::Hang)).await;
        drop(client.reservation("unanswered").commit(None));
        wait_for("the commit is sent", async || !node.requests().is_empty()).await;
    });
    assert_eq!(unbilled.find("unanswered")[0]["mayBeBilled"], true);
}

#[tokio::test]
async fn denial_for_an_unknown_limit_logs_a_throttled_warning() {
    let log = Unbilled::capture();
    let body = json!({"code": "unknown_limit", "detail": "no limit old-name"}).to_string();
    let node = FakeNode::start(move |_, _| Reply::Complete(400, String::new(), body.clone())).await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    let check = || client.check(Check::new("a", "t").cost([("old-name", 1)]));
    assert!(join_all([check(), check()]).await.into_iter().all(|one| !one.unwrap().allowed));
    assert_eq!(log.find("old-name").len(), 1);
}
