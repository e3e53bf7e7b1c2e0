//! Tests the fallback, which decides checks in the client while the cluster is unavailable. The rules that all
//! clients share are in `tests/data/scenarios.json`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::FutureExt;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tallykeep_client::{Check, Client, Cost, Decision, Fallback, Limit, OnExpiry, Period};

use crate::fake::{FakeNode, ReceivedRequest, Reply, allow, dead_endpoint, problem};
use crate::nodes::Cluster;
use crate::unbilled::Unbilled;
use crate::wait::wait_for;

const TWO: Limit = Limit::new(2, 3_600_000);
const LONG: Duration = Duration::from_secs(60);

/// Makes ten sequential checks, and returns how many are allowed. Asserts that the client decides each check locally,
/// without the cluster.
async fn count_allowed(
    client: &Client,
    identifier: &str,
    type_: &str,
    limit: Option<Limit>,
) -> usize {
    let mut passed = 0;
    for _ in 0..10 {
        let decision =
            client.check(Check::new(identifier, type_).limits(limit.clone())).await.unwrap();
        assert!(!decision.counted);
        assert!(!decision.allowed || decision.retry_after_s.is_none());
        passed += usize::from(decision.allowed);
    }
    passed
}

#[tokio::test]
async fn client_decides_checks_locally_in_every_kind_of_outage() {
    let full = json!({"results": [{"status": 507, "code": "object_full"}]});
    for cause in [
        Reply::Hang,
        Reply::Drop,
        problem(500, "internal", ""),
        problem(503, "overloaded", ""),
        problem(429, "token_rate_limited", ""),
        problem(400, "slow_body", ""),
        problem(400, "broken_body", ""),
        Reply::Raw("HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n\r\n{\"results\":[{\"sta"),
        Reply::Complete(408, String::new(), String::new()),
        Reply::Complete(429, String::new(), "<html>".to_owned()),
        problem(507, "idempotency_keys_full", ""),
        Reply::Complete(502, String::new(), "<html>".to_owned()),
        Reply::Complete(200, String::new(), full.to_string()),
    ] {
        let node = FakeNode::start(move |_, _| cause.clone()).await;
        for (fallback, passed) in [(Fallback::Local, 2), (Fallback::Allow, 10), (Fallback::Deny, 0)]
        {
            let client = Client::builder([&node.endpoint]).timeout(Duration::from_millis(50));
            let client = client.fallback(fallback).build().unwrap();
            assert_eq!(count_allowed(&client, "a", "t", Some(TWO)).await, passed);
        }
    }
}

#[tokio::test]
async fn checks_are_decided_locally_without_waiting_until_a_probe_finds_the_cluster_available() {
    let has_recovered = Arc::new(AtomicBool::new(false));
    let node = FakeNode::start({
        let has_recovered = Arc::clone(&has_recovered);
        move |_, _| match has_recovered.load(Ordering::SeqCst) {
            true => allow(),
            false => problem(503, "no_leader", "retry-after: 3600\r\n"),
        }
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    assert!(!client.check(Check::new("a", None).limits(TWO)).await.unwrap().counted);
    for _ in 0..1_000 {
        client
            .check(Check::new("a", None).limits(TWO))
            .now_or_never()
            .expect("the check returns immediately")
            .unwrap();
    }
    wait_for("a probe is sent", async || node.requests().len() > 1).await;
    let costs: Vec<_> = node.requests().iter().map(|one| one.checks()[0]["cost"].clone()).collect();
    assert_eq!(costs, [1, 0]);
    has_recovered.store(true, Ordering::SeqCst);
    wait_for("the outage ends", async || {
        client.check(Check::new("a", None).limits(TWO)).await.unwrap().counted
    })
    .await;
}

#[tokio::test]
async fn check_returns_argument_and_authentication_errors_even_during_an_outage() {
    let node = FakeNode::start(|request_index, _| match request_index {
        0 => problem(503, "no_leader", "retry-after: 3600\r\n"),
        _ => problem(401, "unauthenticated", ""),
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    assert!(!client.check(Check::new("a", None).limits(TWO)).await.unwrap().counted);
    assert!(client.check(Check::new("a", None).limits(Limit::new(1, 0))).await.is_err());
    wait_for("the authentication error is returned", async || {
        client.check(Check::new("a", None).limits(TWO)).await.is_err()
    })
    .await;
}

#[tokio::test]
async fn checks_are_still_sent_to_the_cluster_after_it_reports_having_no_room_for_reservations() {
    let node = FakeNode::start(|_, request| match request.path.as_str() {
        "/reserve/batch" => problem(507, "reservations_full", ""),
        _ => allow(),
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    assert!(
        !client
            .reserve(Check::new("a", None).limits(TWO), LONG, OnExpiry::Release)
            .await
            .unwrap()
            .decision
            .counted
    );
    assert!(client.check(Check::new("b", None).limits(TWO)).await.unwrap().counted);
}

#[tokio::test]
async fn client_decides_a_reservation_locally_if_a_retry_finds_that_it_has_expired() {
    let node =
        FakeNode::start(|request_index, request| match (request_index, request.path.as_str()) {
            (0, _) => Reply::Drop,
            (_, "/reserve/batch") => {
                let results = json!([{"status": 409, "code": "reservation_expired"}]);
                Reply::Complete(200, String::new(), json!({"results": results}).to_string())
            }
            _ => allow(),
        })
        .await;
    let builder = Client::builder([&node.endpoint]).timeout(LONG);
    let client = builder.clone().build().unwrap();
    let decision = client
        .reserve(Check::new("a", None).limits(TWO), LONG, OnExpiry::Release)
        .await
        .unwrap()
        .decision;
    assert!(decision.allowed && !decision.counted);
    assert!(client.check(Check::new("b", None).limits(TWO)).await.unwrap().counted);
    // The client must return the error instead of reserving locally if the caller has set an idempotency key, or has
    // chosen `Fallback::Fail`.
    let keyed = client.with_idempotency_key("k").unwrap();
    for client in [keyed, builder.fallback(Fallback::Fail).build().unwrap()] {
        let reserved = client.reserve(Check::new("a", None).limits(TWO), LONG, OnExpiry::Release);
        assert_eq!(reserved.await.unwrap_err().code(), Some("reservation_expired"));
    }
}

#[tokio::test]
async fn client_bills_an_expired_reservation_only_if_the_cluster_did_not_charge_it_on_expiry() {
    for (on_expiry, reports) in [(OnExpiry::Release, 1), (OnExpiry::Charge, 0)] {
        let node = FakeNode::start(|_, request| {
            let result = match request.path.as_str() {
                "/reserve/batch" => json!({"status": 409, "code": "reservation_expired"}),
                _ => json!({"status": 200, "limit": 1, "allowed": true, "remaining": 1, "resetTime": 1}),
            };
            Reply::Complete(200, String::new(), json!({"results": [result]}).to_string())
        })
        .await;
        let builder = Client::builder([&node.endpoint]).timeout(LONG);
        let client = builder.fallback(Fallback::Allow).build().unwrap();
        let reserved = client.reserve(Check::new("a", "t"), LONG, on_expiry).await.unwrap();
        reserved.reservation.unwrap().commit(None).await.unwrap();
        client.flush().await;
        let charges = node.requests().into_iter().filter(|request| request.path == "/charge/batch");
        assert_eq!(charges.count(), reports);
    }
}

#[tokio::test]
async fn reservation_of_the_fallback_can_be_extended() {
    let client = Client::new([dead_endpoint().await]).unwrap();
    let reserved = client.reserve(Check::new("a", "t").limits(TWO), LONG, OnExpiry::Release).await;
    reserved.unwrap().reservation.unwrap().extend(LONG).await.unwrap();
}

#[tokio::test]
async fn changed_plan_applies_in_an_outage_to_customers_that_were_cached_earlier() {
    let cluster = Cluster::start(1).await;
    cluster.call("run policy put login calls=3/1h").await;
    let client = cluster.builder().timeout(LONG).build().unwrap();
    for (identifier, requests) in [("early", 5), ("late", 6)] {
        cluster.call(&format!("run plans put login pro calls={requests}")).await;
        client.change_terms(identifier, "login", json!({"plan": "pro"})).await.unwrap();
        assert!(client.check(Check::new(identifier, "login")).await.unwrap().counted);
    }
    cluster.signal(1, "KILL").await;
    assert_eq!(count_allowed(&client, "early", "login", None).await, 6);
}

#[tokio::test]
async fn block_that_the_client_has_seen_holds_in_an_outage_until_it_expires() {
    let cluster = Cluster::start(1).await;
    let client = cluster.builder().timeout(LONG).build().unwrap();
    let end_ms = (UNIX_EPOCH.elapsed().unwrap().as_secs() + 4) * 1_000;
    client.change_terms("a", "login", json!({"block": {"expiresTime": end_ms}})).await.unwrap();
    let is_allowed =
        async || client.check(Check::new("a", "login").limits(TWO)).await.unwrap().allowed;
    assert!(!is_allowed().await);
    cluster.signal(1, "KILL").await;
    wait_for("the block expires", is_allowed).await;
    assert!(UNIX_EPOCH.elapsed().unwrap().as_millis() + 100 >= end_ms.into());
}

#[tokio::test]
async fn each_limit_in_a_denial_by_a_metered_fallback_limit_says_to_retry_in_a_second() {
    let builder = Client::builder([dead_endpoint().await]);
    for requests in [0, 2] {
        let month = Limit { period: Some(Period::Month), metered: true, ..Limit::new(requests, 0) };
        let limits = [month, Limit::new(9, 3_600_000)];
        let client = builder.clone().fallback_limit(limits).build().unwrap();
        let denial = client.check(Check::new("a", "t").cost(3)).await.unwrap();
        assert_eq!((denial.retry_after_s, denial.retry_after_ms), (Some(1), Some(1_000)));
        let waits = Vec::from_iter(denial.limits.iter().map(|one| one.retry_after_ms));
        assert_eq!(waits, [Some(1_000), None]);
        let soon_ms = (UNIX_EPOCH.elapsed().unwrap().as_secs() + 3) * 1_000;
        assert!(denial.reset_time_ms < soon_ms, "{denial:?}");
        assert!(denial.limits.iter().all(|one| one.reset_time_ms < soon_ms), "{denial:?}");
    }
}

/// Returns a client that has cached the policy `api`, and whose calls now fail with a 503 of this `code`.
async fn start_outage(fallback: Fallback, code: &'static str) -> (FakeNode, Client) {
    let limits = json!([
        {"name": "hour", "requests": 2, "windowMs": 3_600_000},
        {"name": "hard", "requests": 100, "period": "month", "metered": true},
    ]);
    let result = json!({"status": 200, "allowed": true, "remaining": 1, "resetTime": 1});
    let body = json!({"results": [result], "policies": [{"type": "api", "limits": limits}]});
    let node = FakeNode::start(move |index, _| match index {
        0 => Reply::Complete(200, String::new(), body.to_string()),
        _ => problem(503, code, "retry-after: 3600\r\n"),
    })
    .await;
    let client =
        Client::builder([&node.endpoint]).timeout(LONG).fallback(fallback).build().unwrap();
    assert!(client.check(Check::new("a", "api")).await.unwrap().counted);
    (node, client)
}

#[tokio::test]
async fn outage_warning_says_what_happened_to_each_kind_of_check_once() {
    let log = Unbilled::capture();
    let check = || Check::new("a", "api");
    let free = || check().cost([("hour", 2)]);
    let local = vec![
        (free(), "allowed, and counted in this process"),
        (free(), "denied by the count in this process"),
        (Check::new("a", None).limits(Limit { soft: true, ..TWO }), "allowed without a count"),
        (check(), "its limit is metered"),
        (Check::new("a", "new"), "its policy is not cached (set fallback_limit"),
    ];
    for (fallback, code, checks) in [
        (Fallback::Local, "warning_of_local", local),
        (Fallback::Allow, "warning_of_allow", vec![(free(), "allowed without a count")]),
        (Fallback::Deny, "warning_of_deny", vec![(free(), "denied by Fallback::Deny")]),
    ] {
        let (_node, client) = start_outage(fallback, code).await;
        for (check, _) in checks.iter().chain(&checks) {
            client.check(check.clone()).await.unwrap();
        }
        let lines = log.find(code);
        assert_eq!(lines.len(), checks.len(), "{lines:?}");
        for (line, (_, expected)) in lines.iter().filter_map(Value::as_str).zip(checks) {
            assert!(line.contains(expected), "{line}");
            assert_eq!(line.contains("fallback_limit"), expected.contains("fallback_limit"));
        }
    }
}

#[tokio::test]
async fn only_a_plain_check_with_its_own_limits_is_strict() {
    let node = FakeNode::start(|_, _| problem(503, "no_leader", "retry-after: 3600\r\n")).await;
    let builder = Client::builder([&node.endpoint]).timeout(LONG);
    let own = || Check::new("a", "api").limits(TWO);
    let failing = builder.clone().fallback(Fallback::Fail).build().unwrap();
    failing.check(Check::new("a", "api")).await.unwrap_err();
    failing.check(Check::new("a", None).limits(TWO)).await.unwrap_err();
    failing.check_all(&[own()]).await.unwrap_err();
    failing.reserve(own(), LONG, OnExpiry::Release).await.unwrap_err();
    failing.charge(own(), None).await.unwrap_err();
    let client = builder.build().unwrap();
    for _ in 0..2 {
        client.check(own()).await.unwrap();
    }
    wait_for("a probe is sent", async || node.requests().len() == 7).await;
    let requests = node.requests();
    assert_eq!(requests[5].checks()[0]["strict"], true);
    assert_eq!(requests.iter().filter(|one| one.body.contains("strict")).count(), 2);
    assert_eq!(requests[1].checks()[0]["strict"], true, "a check without a type");
}

#[tokio::test]
async fn client_ignores_an_expired_plan_or_limit_override_during_an_outage() {
    let node = FakeNode::start(|request_index, _| {
        let limits = |requests: u64| json!([{"requests": requests, "windowMs": 3_600_000}]);
        let policies = json!([
            {"type": "t", "limits": [{"requests": 2, "windowMs": 3_600_000, "algorithm": null}]},
            {"type": "t", "plan": "pro", "limits": limits(5)},
            {"type": "t", "identifier": "b", "limits": limits(0), "expiresTime": 1},
            {"type": "t", "identifier": "a", "plan": "pro", "expiresTime": 1},
            {"type": "t", "identifier": "b", "plan": "pro", "expiresTime": 9_000_000_000_000_u64},
            {"type": "t", "identifier": "b", "limits": limits(7)},
        ]);
        let results = json!([{"status": 200, "allowed": true, "remaining": 1, "resetTime": 1}]);
        let body = json!({"results": results, "policies": policies});
        match request_index {
            0 | 1 => Reply::Complete(200, String::new(), body.to_string()),
            _ => problem(503, "no_leader", "retry-after: 3600\r\n"),
        }
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    assert!(client.check(Check::new("a", "t")).await.unwrap().counted);
    assert!(client.check(Check::new("b", "t")).await.unwrap().counted);
    assert_eq!(count_allowed(&client, "a", "t", None).await, 2);
    assert_eq!(count_allowed(&client, "b", "t", None).await, 5);
}

#[tokio::test]
async fn call_is_rejected_if_its_cost_names_an_unknown_limit() {
    let cluster = Cluster::start(1).await;
    let limit = json!({"name": "tokens", "requests": 100, "windowMs": 3_600_000});
    cluster.admin("policies/model", json!({"limits": limit})).await;
    let build = |one| cluster.builder().timeout(LONG).fallback(one).build();
    let [local, fail] = [Fallback::Local, Fallback::Fail].map(|one| build(one).unwrap());
    let named = |name: &str| Cost::from([(name, 1)]);
    let many = Cost::ByName((0..9).map(|number| (number.to_string(), 1)).collect());
    let invalid_costs = [
        named("other"),
        named(""),
        named("a\n"),
        named(&"x".repeat(2_000_000)),
        many,
        Cost::from([]),
    ];
    for cost in &invalid_costs {
        assert!(local.charge(Check::new("a", "model").cost(cost.clone()), None).await.is_err());
        assert!(local.refund("a", "model", cost.clone(), None).await.is_err());
        for limit in [None, Some(TWO)] {
            let check = Check::new("a", "model").limits(limit).cost(cost.clone());
            assert!(fail.check(check.clone()).await.is_err());
            let denial = local.check(check).await.unwrap();
            assert_eq!(
                (denial.allowed, denial.counted, denial.retry_after_ms),
                (false, false, None)
            );
        }
    }
}

#[tokio::test]
async fn batch_that_times_out_before_being_sent_does_not_mark_the_cluster_unavailable() {
    let (node, timeout) = (FakeNode::start(|_, _| allow()).await, Duration::from_millis(50));
    let client = Client::builder([&node.endpoint]).timeout(timeout).build().unwrap();
    let stall = async { std::thread::sleep(timeout) };
    let (decision, ()) =
        tokio::join!(biased; client.check(Check::new("a", None).limits(TWO)), stall);
    assert!(!decision.unwrap().counted && node.requests().is_empty());
    assert!(
        client.check(Check::new("a", None).limits(TWO)).now_or_never().is_none(),
        "the next check must wait for the cluster"
    );
}

#[tokio::test]
async fn checks_are_decided_locally_without_waiting_when_the_send_queue_is_full() {
    let node = FakeNode::start(|_, _| Reply::Hang).await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    // The queue fills up, because nothing can be sent until this task yields.
    for _ in 0..100_000 {
        assert!(client.check(Check::new("a", None).limits(TWO)).now_or_never().is_none());
    }
    let decision = client.check(Check::new("a", None).limits(TWO)).now_or_never().unwrap().unwrap();
    assert_eq!((decision.allowed, decision.counted), (true, false));
}

/// Sends a total of 5,001 checks to three fake nodes that share a limit of 100. Returns how many checks are allowed.
///
/// `delay(node, batch_size)` returns how long the node takes to respond, or `None` to make it respond with a 503. Early
/// in the run, the client's runtime is blocked for `stall`, to simulate a paused process.
async fn flood(
    delay: impl Fn(usize, usize) -> Option<Duration> + Send + Sync + 'static,
    stall: Duration,
) -> usize {
    let (count, delay) = (Arc::new(AtomicU64::new(0)), Arc::new(delay));
    let mut nodes = Vec::new();
    for node in 0..3 {
        let (count, delay) = (Arc::clone(&count), Arc::clone(&delay));
        let respond = move |_, request: &ReceivedRequest| {
            let decide = |check: &Value| {
                let allowed =
                    count.fetch_add(check["cost"].as_u64().unwrap(), Ordering::SeqCst) < 100;
                json!({"status": if allowed { 200 } else { 429 }, "allowed": allowed, "remaining": 0, "resetTime": 1})
            };
            let checks = request.checks();
            delay(node, checks.len()).map_or(problem(503, "no_leader", ""), |delay| {
                let results: Vec<_> = checks.iter().map(decide).collect();
                Reply::Delayed(delay, json!({"results": results}).to_string())
            })
        };
        nodes.push(FakeNode::start(respond).await);
    }
    let client = Client::builder(nodes.iter().map(|node| &node.endpoint));
    let client = client.timeout(Duration::from_millis(500)).build().unwrap();
    let check = || {
        let client = client.clone();
        tokio::spawn(async move {
            client.check(Check::new("a", "login").limits(Limit::new(100, 600_000))).await
        })
    };
    let mut calls = vec![check()];
    for round in 0..100 {
        calls.extend((0..50).map(|_| check()));
        tokio::time::sleep(Duration::from_millis(10)).await;
        if round == 1 {
            std::thread::sleep(stall);
        }
    }
    let decisions = join_all(calls).await.into_iter().map(|call| call.unwrap().unwrap());
    decisions.filter(|decision: &Decision| decision.allowed).count()
}

#[tokio::test]
async fn client_allows_at_most_twice_the_limit_during_a_flood_of_checks_to_slow_nodes() {
    let (ms, none) = (Duration::from_millis, Duration::ZERO);
    let queues = Mutex::new([std::time::Instant::now(); 3]);
    let queueing_delay = move |node: usize, checks: usize| {
        let (free_at, now) = (&mut queues.lock().unwrap()[node], std::time::Instant::now());
        *free_at = now.max(*free_at) + ms(15 + checks as u64);
        Some(*free_at - now)
    };
    for (scenario, passed) in [
        ("late responses", flood(move |_, _| Some(ms(220)), none).await),
        ("responses after the deadline", flood(move |_, _| Some(ms(600)), none).await),
        ("nodes that queue", flood(queueing_delay, none).await),
        ("a stall", flood(move |_, _| Some(ms(20)), ms(520)).await),
        ("no quorum", flood(|_, _| None, none).await),
    ] {
        assert!((1..=200).contains(&passed), "{scenario}: {passed}");
    }
    let down = Client::new([dead_endpoint().await]).unwrap();
    let calls = join_all(
        (0..5_001).map(|_| down.check(Check::new("a", "login").limits(Limit::new(100, 600_000)))),
    );
    assert_eq!(calls.await.into_iter().filter(|one| one.as_ref().unwrap().allowed).count(), 100);
}
