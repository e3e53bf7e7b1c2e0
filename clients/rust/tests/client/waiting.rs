//! Tests `Client::with_wait`, which retries a denied call once the limit has capacity again.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::json;
use tallykeep_client::{Check, Client, OnExpiry};

use crate::fake::{FakeNode, Reply, allow};
use crate::wait::wait_for;

const LONG: Duration = Duration::from_secs(600);

fn reply(result: &serde_json::Value) -> Reply {
    Reply::Complete(200, String::new(), json!({"results": [result]}).to_string())
}

fn deny(reset_time_ms: usize, wait_ms: usize) -> Reply {
    reply(&json!({
        "status": 429, "allowed": false, "remaining": 0, "resetTime": reset_time_ms, "retryAfterMs": wait_ms,
    }))
}

#[tokio::test]
async fn with_wait_retries_a_denied_call_after_the_retry_delay_with_a_new_idempotency_key() {
    for is_reservation in [false, true] {
        let node = FakeNode::start(|index, _| if index < 3 { deny(1, 50) } else { allow() }).await;
        let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
        let (client, check) = (client.with_wait(Duration::MAX), Check::new("a", "t"));
        let started = Instant::now();
        let decision = match is_reservation {
            true => client.reserve(check, LONG, OnExpiry::Release).await.unwrap().decision,
            false => client.check(check).await.unwrap(),
        };
        assert!(decision.allowed && started.elapsed() >= Duration::from_millis(150));
        let requests = node.requests();
        assert_eq!(requests.iter().map(|one| one.key()).collect::<BTreeSet<_>>().len(), 4);
    }
}

/// Returns a fake node and a client for it. The node allows a cost of `size` in each `window`.
async fn start_limiting(size: u64, window: Duration) -> (FakeNode, Client) {
    let state = Mutex::new((Instant::now(), 0));
    let node = FakeNode::start(move |_, request| {
        let (end, left) = &mut *state.lock().unwrap();
        let now = Instant::now();
        if now >= *end {
            (*end, *left) = (now + window, size);
        }
        let decide = |check: serde_json::Value| {
            let Some(rest) = left.checked_sub(check["cost"].as_u64().unwrap()) else {
                let wait_ms = (*end - now).as_millis() as u64 + 1;
                return json!({
                    "status": 429, "allowed": false, "remaining": *left, "resetTime": 1, "retryAfterMs": wait_ms,
                });
            };
            *left = rest;
            json!({"status": 200, "allowed": true, "remaining": rest, "resetTime": 1})
        };
        let results: Vec<_> = request.checks().into_iter().map(decide).collect();
        Reply::Complete(200, String::new(), json!({"results": results}).to_string())
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    (node, client)
}

#[tokio::test]
async fn three_hundred_waiting_callers_send_at_most_three_checks_each() {
    for (size, window_ms) in [(10, 5), (500, 200)] {
        let (node, client) = start_limiting(size, Duration::from_millis(window_ms)).await;
        let client = client.with_wait(LONG);
        let calls = (0..300).map(|_| client.check(Check::new("a", "t").cost(10)));
        assert!(join_all(calls).await.into_iter().all(|one| one.unwrap().allowed));
        let requests = node.requests();
        let checks: usize = requests.iter().map(|one| one.checks().len()).sum();
        assert!(checks <= 900, "{checks} checks");
        // The callers that fit into a window share batches.
        assert!(size == 10 || requests.len() < 150, "{} requests", requests.len());
    }
}

#[tokio::test]
async fn queued_caller_gets_the_latest_denial_at_its_deadline_and_outlives_a_dropped_caller() {
    let node = FakeNode::start(|index, _| match index {
        // The first caller's retry hangs. The next two requests are the first checks of the others.
        1 => Reply::Hang,
        // Their retry times are so late that the queue does not count as stalled before the deadline.
        0..4 => deny(index, 1 + 1_000 * index),
        _ => allow(),
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    let spawn = |wait| {
        let client = client.with_wait(wait);
        tokio::spawn(async move { client.check(Check::new("a", "t")).await.unwrap() })
    };
    let receive = async |count| {
        while node.requests().len() < count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let first = spawn(LONG);
    receive(2).await;
    let hurried = spawn(Duration::from_secs(3));
    receive(3).await;
    let patient = spawn(LONG);
    let denial = hurried.await.unwrap();
    assert_eq!((denial.allowed, denial.reset_time_ms, node.requests().len()), (false, 3, 4));
    first.abort();
    assert!(patient.await.unwrap().allowed);
}

#[tokio::test]
async fn settlement_ends_the_sleep_of_the_first_caller() {
    for is_released in [false, true] {
        let node = FakeNode::start(|index, _| match index {
            // The second denial goes to a caller that is certain to be in the queue.
            1 => deny(1, 1),
            2 => deny(1, 500_000),
            3 => reply(&json!({"status": 200, "state": "committed"})),
            _ => reply(&json!({
                "status": 200, "allowed": true, "remaining": 0, "resetTime": 1, "reservation": "r-1",
            })),
        })
        .await;
        let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
        let reserve = async |client: Client| {
            let reserved = client.reserve(Check::new("a", "t"), LONG, OnExpiry::Release).await;
            reserved.unwrap().reservation.unwrap()
        };
        let held = reserve(client.clone()).await;
        let waiting = tokio::spawn(reserve(client.with_wait(LONG)));
        wait_for("the caller has retried", async || node.requests().len() == 3).await;
        match is_released {
            true => held.release().await.unwrap(),
            false => drop(held),
        }
        wait_for("the caller is allowed", async || waiting.is_finished()).await;
        assert_eq!(waiting.await.unwrap().into_id().unwrap(), "r-1");
    }
}

#[tokio::test]
async fn caller_passes_a_first_caller_that_is_not_polled() {
    let node = FakeNode::start(|index, _| match index {
        0 | 2 => deny(1, 1),
        1 => Reply::Hang,
        _ => allow(),
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    let client = client.with_wait(LONG / 10);
    let mut first = Box::pin(client.check(Check::new("a", "t")));
    tokio::select! {
        _ = &mut first => panic!("the retry has no response"),
        () = wait_for("the first caller retries", async || node.requests().len() == 2) => {}
    }
    assert!(client.check(Check::new("a", "t")).await.unwrap().allowed);
}
