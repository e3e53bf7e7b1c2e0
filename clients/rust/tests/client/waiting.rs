//! Tests `Client::with_wait`, which retries a denied call once the limit has capacity again.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::json;
use tallykeep_client::{Check, Client, ErrorKind, OnExpiry};

use crate::fake::{FakeNode, Reply, allow};

const LONG: Duration = Duration::from_secs(600);

/// Returns a fake node and a client for it. The node denies the first three calls with a retry delay of `wait_ms`.
async fn start_denying(wait_ms: Option<u64>) -> (FakeNode, Client) {
    let denial = json!({"results": [{
        "status": 429, "allowed": false, "remaining": 0, "resetTime": 1,
        "retryAfter": wait_ms.map(|wait_ms| wait_ms.div_ceil(1000)), "retryAfterMs": wait_ms,
    }]});
    let node = FakeNode::start(move |request_index, _| match request_index {
        0..3 => Reply::Complete(200, String::new(), denial.to_string()),
        _ => allow(),
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    (node, client)
}

#[tokio::test]
async fn with_wait_retries_a_denied_call_after_the_retry_delay_with_a_new_idempotency_key() {
    for is_reservation in [false, true] {
        let (node, client) = start_denying(Some(50)).await;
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

#[tokio::test]
async fn denial_is_returned_immediately_if_the_retry_delay_exceeds_the_maximum_wait() {
    for (wait_ms, wait) in [(None, LONG), (Some(600_001), LONG), (Some(1), Duration::ZERO)] {
        let (node, client) = start_denying(wait_ms).await;
        let client = client.with_wait(wait);
        let call = tokio::time::timeout(LONG / 10, client.check(Check::new("a", "t")));
        let decision = call.await.expect("the call returns without waiting").unwrap();
        assert_eq!((decision.allowed, decision.retry_after_ms), (false, wait_ms));
        assert_eq!(node.requests().len(), 1);
    }
}

#[tokio::test]
async fn combining_with_wait_and_an_explicit_idempotency_key_is_an_argument_error() {
    let (node, client) = start_denying(Some(1)).await;
    let client = client.with_wait(LONG).with_idempotency_key("order-17").unwrap();
    let error = client.check(Check::new("a", "t")).await.unwrap_err();
    assert_eq!((error.kind(), node.requests().len()), (ErrorKind::Argument, 0));
}
