//! Tests the fallback, which decides checks in the client while the cluster is unavailable.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::FutureExt;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tallykeep_client::{
    Check, Client, Cost, Decision, Fallback, Limit, NewEntry, OnExpiry, Period,
};

use crate::fake::{FakeNode, ReceivedRequest, Reply, allow, dead_endpoint, problem};
use crate::nodes::Cluster;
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
            for cost in [3, u64::MAX] {
                assert!(
                    !client
                        .check(Check::new("b", "t").limits(TWO).cost(cost))
                        .await
                        .unwrap()
                        .allowed
                );
            }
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
async fn commits_releases_and_resets_free_locally_counted_capacity_during_an_outage() {
    let client = Client::new([dead_endpoint().await]).unwrap();
    let reserve = async || {
        client
            .reserve(Check::new("a", "t").limits(TWO).cost(2), LONG, OnExpiry::Release)
            .await
            .unwrap()
            .reservation
    };
    let first = reserve().await.unwrap();
    assert!(reserve().await.is_none());
    first.extend(LONG).await.unwrap();
    first.release().await.unwrap();
    reserve().await.unwrap().commit(Cost::All(1)).await.unwrap();
    assert_eq!(count_allowed(&client, "a", "t", Some(TWO)).await, 1);
    assert_eq!(count_allowed(&client, "a", "other", Some(TWO)).await, 2);

    assert!(client.reset("a", "t", None).await.unwrap_err().is_outage());
    assert_eq!(count_allowed(&client, "a", "t", Some(TWO)).await, 2);
    assert_eq!(count_allowed(&client, "a", "other", Some(TWO)).await, 0);
    let named = Limit { name: Some("x".to_owned()), ..TWO };
    for (name, passed) in [("y", 2), ("y", 0), ("x", 2)] {
        assert!(client.reset("b", "t", Some(name)).await.unwrap_err().is_outage());
        assert_eq!(count_allowed(&client, "b", "t", Some(named.clone())).await, passed);
    }
    assert!(client.charge(Check::new("a", "t").limits(TWO), None).await.unwrap_err().is_outage());
    assert!(client.refund("a", "t", 1, None).await.unwrap_err().is_outage());
    assert!(client.log(&NewEntry::new("t", "a")).await.unwrap_err().is_outage());
}

#[tokio::test]
async fn client_enforces_the_cached_limits_of_each_customer_during_an_outage() {
    let cluster = Cluster::start(1).await;
    let limits = |requests| json!({"limits": {"requests": requests, "windowMs": 3_600_000}});
    let plan = |change: Value| json!({"limits": {"1h": change}});
    cluster.admin("policies/login", limits(3)).await;
    cluster.admin("policies/model", limits(4)).await;
    cluster.admin("policies/login/plans/pro", plan(json!({"requests": 5}))).await;
    cluster.admin("policies/login/plans/trial", plan(json!({"soft": true}))).await;
    let builder = cluster.builder().timeout(LONG);
    let client = builder.clone().build().unwrap();
    let change_and_check = async |identifier, change| {
        client.change_terms(identifier, "login", change).await.unwrap();
        assert!(client.check(Check::new(identifier, "login")).await.unwrap().counted);
    };
    change_and_check("early", json!({"plan": "pro"})).await;
    change_and_check("soft", json!({"plan": "trial"})).await;
    change_and_check("anchored", json!({"billingPeriod": {"timeZone": "Asia/Tokyo"}})).await;
    change_and_check("mallory", json!({"plan": "pro", "block": {}})).await;
    change_and_check("former", json!({"plan": "pro"})).await;
    change_and_check("former", json!({"remove": ["plan"]})).await;
    // Raise the pro plan's limit to 6. The client sees the new limit only in the response for the customer `vip`. It
    // must also apply that limit to the customer `early`, who is on the same plan.
    cluster.admin("policies/login/plans/pro", plan(json!({"requests": 6}))).await;
    change_and_check("vip", json!({"plan": "pro", "overrides": {"1h": {"requests": 7}}})).await;
    let reserved = client.reserve(Check::new("a", "model"), LONG, OnExpiry::Release).await;
    reserved.unwrap().reservation.unwrap().release().await.unwrap();
    let end_ms = (UNIX_EPOCH.elapsed().unwrap().as_secs() + 3_600) * 1_000;
    change_and_check("suspended", json!({"block": {"expiresTime": end_ms}})).await;

    cluster.signal(1, "KILL").await;
    for (identifier, passed) in [
        ("early", 6),
        ("soft", 10),
        ("anchored", 3),
        ("vip", 7),
        ("former", 3),
        ("mallory", 0),
        ("new", 3),
    ] {
        assert_eq!(count_allowed(&client, identifier, "login", None).await, passed, "{identifier}");
    }
    for (identifier, wait_s) in [("new", Some(1)), ("suspended", Some(1)), ("mallory", None)] {
        let decision = client.check(Check::new(identifier, "login")).await.unwrap();
        assert_eq!((decision.allowed, decision.retry_after_s), (false, wait_s), "{identifier}");
    }
    assert_eq!(count_allowed(&client, "a", "model", None).await, 4);
    assert_eq!(count_allowed(&client, "a", "unknown", None).await, 0);
    let new = builder.fallback_limit(TWO).build().unwrap();
    assert_eq!(count_allowed(&new, "a", "login", None).await, 2);
}

#[tokio::test]
async fn block_that_the_client_has_seen_holds_in_an_outage_until_it_expires_or_is_lifted() {
    let cluster = Cluster::start(1).await;
    cluster.call("run policy put login 3/1h").await;
    let [local, allow] = [Fallback::Local, Fallback::Allow]
        .map(|one| cluster.builder().timeout(LONG).fallback(one).build().unwrap());
    let change = async |identifier, change| {
        local.change_terms(identifier, "login", change).await.unwrap();
    };
    let by_policy = |identifier| Check::new(identifier, "login");
    let own = |identifier| by_policy(identifier).limits(TWO);
    for identifier in ["own", "policy", "atomic", "reserved", "lifted", "lifted in a list"] {
        change(identifier, json!({"block": {}})).await;
    }
    for check in [own("own"), by_policy("policy"), by_policy("lifted"), own("lifted in a list")] {
        assert!(!local.check(check.clone()).await.unwrap().allowed);
        assert!(!allow.check(check).await.unwrap().allowed);
    }
    local.check_all(&[own("bystander"), own("atomic")]).await.unwrap();
    drop(local.reserve_all(&[own("reserved")], LONG, OnExpiry::Release).await.unwrap());
    local.charge(own("own"), None).await.unwrap();
    for identifier in ["lifted", "lifted in a list"] {
        change(identifier, json!({"remove": ["block"]})).await;
    }
    assert!(local.check(own("lifted")).await.unwrap().allowed);
    assert!(!local.check_all(&[own("lifted in a list"), own("own")]).await.unwrap().allowed);
    let end_ms = (UNIX_EPOCH.elapsed().unwrap().as_secs() + 4) * 1_000;
    change("brief", json!({"block": {"expiresTime": end_ms}})).await;
    assert!(!local.check(own("brief")).await.unwrap().allowed);

    cluster.signal(1, "KILL").await;
    for identifier in ["own", "policy", "atomic", "reserved"] {
        for check in [own(identifier), by_policy(identifier)] {
            let denial = local.check(check.clone()).await.unwrap();
            assert_eq!((denial.allowed, denial.retry_after_ms), (false, None), "{check:?}");
            assert!(allow.check(check).await.unwrap().allowed);
        }
    }
    for identifier in ["bystander", "lifted", "lifted in a list"] {
        assert_eq!(count_allowed(&local, identifier, "login", Some(TWO)).await, 2, "{identifier}");
    }
    assert_eq!(count_allowed(&local, "lifted", "login", None).await, 1);
    assert_eq!(count_allowed(&local, "own", "other", Some(TWO)).await, 2);
    wait_for("the block expires", async || local.check(own("brief")).await.unwrap().allowed).await;
    assert!(UNIX_EPOCH.elapsed().unwrap().as_millis() + 100 >= end_ms.into());
}

#[tokio::test]
async fn new_time_zone_continues_a_local_count_but_two_zones_in_one_request_keep_two() {
    let client = Client::new([dead_endpoint().await]).unwrap();
    let daily = |zone: &str| Limit {
        period: Some(Period::Day),
        time_zone: Some(zone.to_owned()),
        ..Limit::new(3, 0)
    };
    for (zone, passed) in [("Europe/Berlin", 3), ("Europe/Paris", 0)] {
        assert_eq!(count_allowed(&client, "a", "t", Some(daily(zone))).await, passed);
    }
    let zones = || ["UTC", "Asia/Tokyo"].map(daily);
    assert_eq!(client.check(Check::new("b", "t").limits(zones())).await.unwrap().remaining, 2);
    let checks = zones().map(|limit| Check::new("c", "t").limits(limit));
    assert_eq!(client.check_all(&checks).await.unwrap().remaining, 2);
}

#[tokio::test]
async fn denial_during_an_outage_has_a_retry_delay_only_if_a_retry_could_succeed() {
    let builder = Client::builder([dead_endpoint().await]);
    let month = Limit { period: Some(Period::Month), ..Limit::new(2, 0) };
    let metered = |requests| Limit { metered: true, requests, ..month.clone() };
    let own = Check::new("a", "t").limits([month.clone(), TWO]);
    let by_policy = Check::new("a", "t");
    for (builder, check, can_retry) in [
        (builder.clone(), own.clone().cost(2), true),
        (builder.clone(), by_policy.clone(), true),
        (builder.clone().fallback(Fallback::Deny), own.clone(), true),
        (builder.clone().fallback_limit(metered(2)), by_policy.clone().cost(3), true),
        (builder.clone().fallback_limit(metered(0)), by_policy.clone(), true),
        // The fallback limit denies this check. Expect a retry delay, because the cluster's real limit may be higher.
        (builder.clone().fallback_limit(TWO), by_policy.clone().cost(3), true),
        (builder.clone(), own.clone().cost(3), false),
        (builder.clone(), own.clone().cost(u64::MAX), false),
        (builder.clone(), own.clone().cost([("other", 1)]), false),
        (builder.clone(), by_policy.clone().limits(Limit::new(0, 1)), false),
        (builder.fallback(Fallback::Deny), by_policy.limits(Limit::new(0, 1)), false),
    ] {
        let client = builder.build().unwrap();
        client.check(check.clone()).await.unwrap();
        let denial = client.check(check.clone()).await.unwrap();
        let waits = (denial.allowed, denial.retry_after_s, denial.retry_after_ms);
        assert_eq!(waits, (false, can_retry.then_some(1), can_retry.then_some(1_000)), "{check:?}");
        let soon_ms = (UNIX_EPOCH.elapsed().unwrap().as_secs() + 3) * 1_000;
        let is_soon = |reset_ms, wait_ms| reset_ms < soon_ms && wait_ms == denial.retry_after_ms;
        assert!(is_soon(denial.reset_time_ms, denial.retry_after_ms), "{denial:?}");
        assert!(denial.limits.iter().all(|one| is_soon(one.reset_time_ms, one.retry_after_ms)));
    }
}

#[tokio::test]
async fn check_all_counts_either_every_check_or_none_during_an_outage() {
    let client = Client::new([dead_endpoint().await]).unwrap();
    let check = |identifier, cost: u64| Check::new(identifier, "t").limits(TWO).cost(cost);
    for (checks, allowed, remaining) in [
        ([check("a", 1), check("b", 2)], true, [1, 0]),
        ([check("a", 1), check("b", 1)], false, [1, 0]),
        ([check("a", 1), check("a", 1)], false, [1, 1]),
        ([check("c", 1), check("c", 1)], true, [1, 0]),
    ] {
        let decision = client.check_all(&checks).await.unwrap();
        assert_eq!((decision.allowed, decision.counted, decision.limit), (allowed, false, 2));
        assert!(decision.results.iter().map(|one| one.remaining).eq(remaining), "{decision:?}");
    }
    let denial = client.check_all(&[check("b", 1), check("d", 3)]).await.unwrap();
    assert_eq!((denial.allowed, denial.retry_after_ms, denial.results.len()), (false, None, 2));
}

#[tokio::test]
async fn client_does_not_enforce_soft_limits_during_an_outage() {
    let endpoint = dead_endpoint().await;
    let limits = [Limit { soft: true, ..Limit::new(1, 60_000) }, TWO];
    for (fallback, remaining) in [(Fallback::Local, 0), (Fallback::Allow, 2)] {
        let client = Client::builder([&endpoint]).fallback(fallback).build().unwrap();
        let decision =
            client.check(Check::new("a", None).limits(limits.clone()).cost(2)).await.unwrap();
        assert_eq!((decision.allowed, decision.remaining), (true, remaining));
        assert_eq!(count_allowed(&client, "a", "t", Some(limits[0].clone())).await, 10);
    }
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
    let [local, allow, fail] =
        [Fallback::Local, Fallback::Allow, Fallback::Fail].map(|one| build(one).unwrap());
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
        assert!(fail.check(Check::new("a", "model").cost(cost.clone())).await.is_err());
        assert!(local.charge(Check::new("a", "model").cost(cost.clone()), None).await.is_err());
        assert!(local.refund("a", "model", cost.clone(), None).await.is_err());
    }
    for is_up in [true, false] {
        for client in [&local, &allow] {
            let decision = client.check(Check::new("b", "model").cost(named("tokens"))).await;
            assert_eq!(decision.map(|one| (one.allowed, one.counted)).unwrap(), (true, is_up));
            for (cost, limit) in
                invalid_costs.iter().flat_map(|cost| [(cost, None), (cost, Some(TWO))])
            {
                let checked =
                    client.check(Check::new("a", "model").limits(limit.clone()).cost(cost.clone()));
                let reserved = client.reserve(
                    Check::new("a", "model").limits(limit).cost(cost.clone()),
                    LONG,
                    OnExpiry::Release,
                );
                for decision in [checked.await.unwrap(), reserved.await.unwrap().decision] {
                    assert!(!decision.allowed && !decision.counted);
                    assert_eq!(decision.retry_after_ms, None);
                }
            }
        }
        if is_up {
            cluster.signal(1, "KILL").await;
        }
    }
    assert!(allow.check(Check::new("a", "unseen").cost(named("other"))).await.unwrap().allowed);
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
