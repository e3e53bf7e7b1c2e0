//! Tests that neither a flood nor a distant cluster is mistaken for a failure.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use serde_json::json;
use tallykeep_client::{Check, Client, Limit};
use tokio::time::timeout;

use crate::fake::{ALLOWED, FakeNode, Reply, allow};
use crate::wait::wait_for;

fn login(identifier: &str) -> Check<'_> {
    Check::new(identifier, "login").limits(Limit::new(1_000, 600_000))
}

/// Starts a node that never responds to the attacker.
async fn start(timeout_s: u64) -> (FakeNode, Client) {
    let node =
        FakeNode::start(
            |_, request| if request.body.contains("attacker") { Reply::Hang } else { allow() },
        )
        .await;
    let builder = Client::builder([&node.endpoint]).timeout(Duration::from_secs(timeout_s));
    (node, builder.build().unwrap())
}

#[tokio::test]
async fn flood_of_atomic_checks_delays_no_other_call() {
    let (node, client) = start(600).await;
    for _ in 0..9_000 {
        let client = client.clone();
        tokio::spawn(async move { client.check_all(&[login("attacker")]).await });
    }
    wait_for("the flood is in flight", async || node.requests().len() >= 5).await;
    let others = async {
        client.grant("customer", "api", "payment", ("calls", 1), None).await.unwrap();
        client.change_terms("customer", "api", json!({"plan": "pro"})).await.unwrap();
        client.with_idempotency_key("k").unwrap().check(login("visitor")).await.unwrap()
    };
    assert!(timeout(Duration::from_secs(20), others).await.unwrap().counted);
}

#[tokio::test]
async fn calls_that_expire_in_the_queue_of_a_flood_use_the_fallback_and_start_no_outage() {
    let (_node, client) = start(2).await;
    let check = Check::new("attacker", "login").limits(Limit::new(4_050, 600_000));
    let mut calls: Vec<_> = (0..4_100).map(|_| Box::pin(client.check(check.clone()))).collect();
    assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
    // Blocking the runtime keeps the calls in their queues.
    std::thread::sleep(Duration::from_millis(1_700));
    let decisions = join_all(calls).await;
    assert_eq!(decisions.iter().filter(|one| one.as_ref().unwrap().allowed).count(), 4_050);
    assert!(client.check(login("visitor")).await.unwrap().counted);
}

#[tokio::test]
async fn timeout_starts_an_outage_unless_the_cluster_has_decided_something_since_the_call() {
    let (node, client) = start(2).await;
    let visit = async || client.check(login("visitor")).await.unwrap().counted;
    let visit_meanwhile = async {
        wait_for("the call is sent", async || node.requests().len() == 1).await;
        visit().await
    };
    assert!(tokio::join!(client.check(login("attacker")), visit_meanwhile).1);
    assert!(visit().await);
    client.check(login("attacker")).await.unwrap();
    assert!(!visit().await);
}

#[tokio::test]
async fn client_does_not_hedge_once_it_has_measured_the_latency_of_distant_nodes() {
    let start =
        || FakeNode::start(|_, _| Reply::Delayed(Duration::from_millis(300), ALLOWED.to_owned()));
    let (first, second) = (start().await, start().await);
    let client = Client::new([&first.endpoint, &second.endpoint]).unwrap();
    for _ in 0..4 {
        assert!(client.check(login("a")).await.unwrap().counted);
    }
    assert!(first.connections() + second.connections() <= 3, "only the first check may be hedged");
}
