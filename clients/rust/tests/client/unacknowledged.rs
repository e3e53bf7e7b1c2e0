//! Tests the release of reservations that the cluster may have made without a response.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tallykeep_client::{Builder, Check, Client, Cost, Fallback, OnExpiry};

use crate::fake::{FakeNode, Reply, problem};
use crate::reservations::{LONG, accept, read_settlements, release};
use crate::unbilled::Unbilled;
use crate::wait::wait_for;

/// Starts a node whose first request gets a 503. It accepts later items, except reservations for `expired and lost`.
async fn start(code: &'static str, fallback: Fallback) -> (FakeNode, Builder) {
    let node = FakeNode::start(move |index, request| {
        if index == 0 {
            return problem(503, code, "retry-after: 3600\r\n");
        }
        let mut body: Value = serde_json::from_str(&accept(request)).unwrap();
        for result in body["results"].as_array_mut().unwrap() {
            if request.path == "/reserve/batch" && result["reservation"] == "expired and lost" {
                *result = json!({"status": 409, "code": "reservation_expired"});
            }
        }
        Reply::Complete(200, String::new(), body.to_string())
    })
    .await;
    let builder = Client::builder([&node.endpoint]).timeout(LONG).fallback(fallback);
    (node, builder)
}

#[tokio::test]
async fn unacknowledged_reservations_are_resent_with_their_key_and_token_and_then_released() {
    let (node, builder) = start("unknown_outcome", Fallback::Deny).await;
    let client = builder.build().unwrap();
    let checks = [Check::new("b", "t")];
    let (single, atomic) = tokio::join!(
        client.reserve(Check::new("a", "t"), LONG, OnExpiry::Charge),
        client.reserve_all(&checks, LONG, OnExpiry::Release),
    );
    assert!(!single.unwrap().decision.allowed && !atomic.unwrap().decision.allowed);
    client.set_token("new").unwrap();
    assert_eq!(read_settlements(&node, &client).await, [release("a"), release("list")]);
    let requests = node.requests();
    assert_eq!(
        (&requests[0].headers, &requests[0].body),
        (&requests[1].headers, &requests[1].body)
    );
}

#[tokio::test]
async fn reservation_is_not_resent_if_it_was_not_applied_or_the_caller_can_retry_it() {
    for (code, fallback, key) in [
        ("no_leader", Fallback::Deny, None),
        ("unknown_outcome", Fallback::Deny, Some("own")),
        ("unknown_outcome", Fallback::Fail, None),
    ] {
        let (node, builder) = start(code, fallback).await;
        let mut client = builder.build().unwrap();
        if let Some(key) = key {
            client = client.with_idempotency_key(key).unwrap();
        }
        drop(client.reserve(Check::new("a", "t"), LONG, OnExpiry::Release).await);
        assert!(client.flush().await);
        assert_eq!(node.requests().len(), 1);
    }
}

#[tokio::test]
async fn usage_allowed_by_the_fallback_is_billed_unless_its_reservation_was_charged_on_expiry() {
    let unbilled = Unbilled::capture();
    let (node, builder) = start("unknown_outcome", Fallback::Allow).await;
    let client = builder.build().unwrap();
    let work = async |identifier, on_expiry, cost| {
        let reserved = client.reserve(Check::new(identifier, "t"), LONG, on_expiry).await;
        reserved.unwrap().reservation.unwrap().commit(Cost::All(cost)).await.unwrap();
    };
    join_all([
        work("a", OnExpiry::Release, 1),
        work("b", OnExpiry::Charge, 20),
        work("expired and lost", OnExpiry::Release, 300),
        work("expired and lost", OnExpiry::Charge, 4_000),
    ])
    .await;
    assert_eq!(read_settlements(&node, &client).await, [release("a"), release("b")]);
    let reports = node.requests().into_iter().filter(|one| one.path == "/charge/batch");
    let charges = reports.flat_map(|one| one.items("charges"));
    assert_eq!(charges.map(|one| one["cost"].as_u64().unwrap()).sum::<u64>(), 321);
    assert_eq!(unbilled.find("expired and lost").last().unwrap()["subject"]["cost"], 4_000);
}

#[tokio::test]
async fn unreleased_reservation_and_its_cost_are_logged_when_its_idempotency_key_expires() {
    let unbilled = Unbilled::capture();
    let node = FakeNode::start(|_, _| Reply::Hang).await;
    let builder = Client::builder([&node.endpoint]).timeout(Duration::from_secs(1));
    let client = builder.fallback(Fallback::Allow).key_margin(Duration::ZERO).build().unwrap();
    let reserved = client.reserve(Check::new("lost for good", "t"), LONG, OnExpiry::Charge).await;
    reserved.unwrap().reservation.unwrap().commit(Cost::All(700)).await.unwrap();
    wait_for("both are logged", async || unbilled.find("lost for good").len() == 2).await;
    let lines = unbilled.find("lost for good");
    assert_eq!(lines[1]["warning"], "tallykeep: gave up a charge, which may be billed already");
    assert_eq!(lines[1]["subject"]["cost"], 700);
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn retry_releases_an_expired_reservation_unless_the_caller_chose_the_idempotency_key() {
    let (foreground, background) = ("", "retry-after: 3600\r\n");
    for headers in [foreground, background] {
        let node = FakeNode::start(move |index, request| {
            let expired =
                json!({"status": 409, "code": "reservation_expired", "expiredReservation": "old"});
            let body = match request.path.as_str() {
                _ if index == 1 => return problem(503, "unknown_outcome", headers),
                "/reserve/batch" => json!({"results": [expired]}).to_string(),
                _ => accept(request),
            };
            Reply::Complete(200, String::new(), body)
        })
        .await;
        let builder = Client::builder([&node.endpoint]).timeout(LONG);
        let client = builder.fallback(Fallback::Allow).build().unwrap();
        let keyed = client.with_idempotency_key("own").unwrap();
        keyed.reserve(Check::new("a", "t"), LONG, OnExpiry::Charge).await.unwrap_err();
        let reserved = client.reserve(Check::new("a", "t"), LONG, OnExpiry::Charge).await;
        reserved.unwrap().reservation.unwrap().commit(Cost::All(700)).await.unwrap();
        assert_eq!(read_settlements(&node, &client).await, [release("old")]);
        let reports = node.requests().into_iter().filter(|one| one.path == "/charge/batch");
        let charges = reports.flat_map(|one| one.items("charges"));
        assert_eq!(charges.map(|one| one["cost"].as_u64().unwrap()).sum::<u64>(), 700);
    }
}
