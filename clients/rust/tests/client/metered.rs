//! Tests that neither the default fallback nor a mistake gives metered work away.

use serde_json::{Value, json};
use tallykeep_client::{Check, Client, Cost, ErrorKind, Fallback, Limit, OnExpiry, Reason};

use crate::billing::read_totals;
use crate::fake::{FakeNode, Reply, problem};
use crate::nodes::Cluster;
use crate::reservations::{LONG, accept};
use crate::unbilled::Unbilled;
use crate::wait::wait_for;

const OWN: Limit = Limit::new(5, 3_600_000);

/// Returns a client that has cached the policy `api`, and whose checks now fail with a 503 of this `code`. The node
/// accepts charges.
async fn start_outage(fallback: Fallback, code: &'static str) -> (FakeNode, Client) {
    let limits = json!([
        {"name": "hour", "requests": 2, "windowMs": 3_600_000},
        {"name": "hard", "requests": 100, "period": "month", "metered": true},
        {"name": "soft", "requests": 0, "period": "month", "metered": true, "soft": true},
    ]);
    let result = json!({"status": 200, "allowed": true, "remaining": 1, "resetTime": 1});
    let body = json!({"results": [result], "policies": [{"type": "api", "limits": limits}]});
    let node = FakeNode::start(move |index, request| match request.path.as_str() {
        "/charge/batch" => Reply::Complete(200, String::new(), accept(request)),
        _ if index > 0 => problem(503, code, "retry-after: 3600\r\n"),
        _ => Reply::Complete(200, String::new(), body.to_string()),
    })
    .await;
    let client =
        Client::builder([&node.endpoint]).timeout(LONG).fallback(fallback).build().unwrap();
    assert!(client.check(Check::new("a", "api")).await.unwrap().counted);
    (node, client)
}

async fn read_charged_costs(node: &FakeNode, client: &Client) -> Vec<Value> {
    assert!(client.flush().await);
    let reports = node.requests().into_iter().filter(|one| one.path == "/charge/batch");
    reports.flat_map(|one| one.items("charges")).map(|one| one["cost"].clone()).collect()
}

#[tokio::test]
async fn local_fallback_denies_what_consults_a_hard_metered_limit_and_counts_nothing_for_it() {
    let (node, client) = start_outage(Fallback::Local, "no_leader").await;
    let check = || Check::new("a", "api");
    let free = || check().cost([("hour", 1)]);
    for denied in [
        check(),
        check().cost(0),
        check().cost([("hard", 0)]),
        check().cost([("hard", 1), ("soft", 1)]),
        check().limits(OWN),
    ] {
        for denial in [
            client.check(denied.clone()).await.unwrap(),
            client.reserve(denied.clone(), LONG, OnExpiry::Release).await.unwrap().decision,
            client.check_all(&[free(), denied.clone()]).await.unwrap(),
        ] {
            let expected = (Some(Reason::Outage), Some(1_000));
            assert_eq!((denial.reason, denial.retry_after_ms), expected, "{denied:?}");
        }
    }
    assert!(client.check(check().cost([("hard", 0), ("soft", 7)])).await.unwrap().allowed);
    assert_eq!(read_charged_costs(&node, &client).await, [json!({"hard": 0, "soft": 7})]);
    for is_allowed in [true, false] {
        assert_eq!(client.check(free()).await.unwrap().allowed, is_allowed);
    }
}

#[tokio::test]
async fn outage_warning_says_what_happened_to_each_kind_of_check_once() {
    let log = Unbilled::capture();
    let check = || Check::new("a", "api");
    let free = || check().cost([("hour", 2)]);
    let local = vec![
        (free(), "allowed, and counted in this process"),
        (free(), "denied by the count in this process"),
        (Check::new("a", None).limits(Limit { soft: true, ..OWN }), "allowed without a count"),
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
    let own = || Check::new("a", "api").limits(OWN);
    let failing = builder.clone().fallback(Fallback::Fail).build().unwrap();
    failing.check(Check::new("a", "api")).await.unwrap_err();
    failing.check(Check::new("a", None).limits(OWN)).await.unwrap_err();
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
async fn own_limits_fail_under_a_metered_policy() {
    let cluster = Cluster::start(1).await;
    cluster.call("run policy put api a=100/month,metered").await;
    let client = cluster.builder().timeout(LONG).build().unwrap();
    let own = || Check::new("a", "api").limits(OWN);
    for error in [
        client.check(own()).await.unwrap_err(),
        client.check(own().cost(0)).await.unwrap_err(),
        client.check_all(&[own()]).await.unwrap_err(),
        client.reserve(own(), LONG, OnExpiry::Release).await.unwrap_err(),
        client.charge(own(), None).await.unwrap_err(),
    ] {
        assert_eq!((error.kind(), error.code()), (ErrorKind::Request, Some("metered_policy")));
    }
}

#[tokio::test]
async fn new_cap_holds_for_a_customer_whose_cached_terms_are_older() {
    let cluster = Cluster::start(1).await;
    cluster.call("run policy put api a=0/month,metered,soft").await;
    let client = cluster.builder().timeout(LONG).build().unwrap();
    let overrides = |change: Value| json!({"overrides": {"a": change}});
    client.change_terms("acme", "api", overrides(json!({"requests": 5}))).await.unwrap();
    assert!(client.check(Check::new("acme", "api")).await.unwrap().allowed);
    client.change_terms("acme", "api", overrides(json!({"overage": 1}))).await.unwrap();
    assert!(client.check(Check::new("other", "api")).await.unwrap().allowed);
    cluster.signal(1, "KILL").await;
    let denial = client.check(Check::new("acme", "api").cost(100)).await.unwrap();
    assert_eq!(denial.reason, Some(Reason::Outage));
}

#[tokio::test]
async fn fallback_bills_an_unreserved_metered_limit_as_the_cluster_does() {
    let log = Unbilled::capture();
    let cluster = Cluster::start(1).await;
    cluster.call("run policy put api a=0/month,metered,soft b=0/month,metered,soft").await;
    let cached = cluster.builder().timeout(LONG).build().unwrap();
    let uncached = cluster.builder().timeout(LONG).fallback(Fallback::Allow).build().unwrap();
    let both = || Cost::from([("a", 3), ("b", 2)]);
    let mut bills = Vec::new();
    for (prefix, client) in [("online", &cached), ("cached", &cached), ("uncached", &uncached)] {
        if prefix == "cached" {
            cluster.signal(1, "KILL").await;
            // The first call may be sent on the dead connection, which would delay its bill.
            client.check(Check::new("other", "api").cost(0)).await.unwrap();
        }
        let mut reserve = async |cases: &[(&str, &str, [u64; 2])]| {
            let start = bills.len();
            bills.extend(cases.iter().map(|(case, _, bill)| (format!("{prefix} {case}"), *bill)));
            let pairs = bills[start..].iter().zip(cases);
            let checks = pairs.map(|(bill, case)| Check::new(&bill.0, "api").cost([(case.1, 10)]));
            let checks: Vec<_> = checks.collect();
            client.reserve_all(&checks, LONG, OnExpiry::Release).await.unwrap().reservation.unwrap()
        };
        reserve(&[("named", "a", [3, 2])]).await.commit(both()).await.unwrap();
        reserve(&[("number", "a", [4, 0])]).await.commit(Cost::All(4)).await.unwrap();
        reserve(&[("dropped", "a", [0, 2])]).await.record([("b", 2)]);
        let shared = reserve(&[("first", "a", [3, 0]), ("second", "b", [0, 2])]).await;
        shared.commit(both()).await.unwrap();
        reserve(&[("ambiguous 1", "a", [3, 0]), ("ambiguous 2", "a", [3, 0])]).await.record(both());
        assert!(prefix != "online" || client.flush().await);
    }
    cluster.call("start 1").await;
    assert!(cached.flush().await && uncached.flush().await);
    for (identifier, bill) in bills {
        assert_eq!(read_totals(&cached, &identifier).await, bill, "{identifier}");
        let is_lost = |line: &Value| line.as_str().is_some_and(|it| it.contains("Not billed"));
        let is_logged = log.find(&format!("\\\"{identifier}\\\"")).iter().any(is_lost);
        assert_eq!(is_logged, identifier.contains("ambiguous"), "{identifier}");
    }
}
