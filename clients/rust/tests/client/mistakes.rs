//! Tests that what a programmer passes is honoured or rejected, and that a mistake in a cost is logged.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tallykeep_client::{
    Check, Client, Cost, ErrorKind, Exclusions, Fallback, Filter, Format, Limit, NewEntry,
    OnExpiry, Period, Query, Reservation,
};
use uuid::Uuid;

use crate::billing::read_totals;
use crate::fake::{FakeNode, Reply, dead_endpoint, problem};
use crate::nodes::Cluster;
use crate::reservations::{LONG, accept, read_settlements};
use crate::unbilled::Unbilled;

/// Starts a node whose policy `api` has the soft metered limits `a` and `b`.
async fn start_cluster() -> Cluster {
    let cluster = Cluster::start(1).await;
    let limits = ["a", "b"]
        .map(|name| json!({"name": name, "requests": 1000, "period": "year", "metered": true, "soft": true, "alertPercents": [90]}));
    cluster.admin("policies/api", json!({"limits": limits})).await;
    cluster
}

async fn reserve(client: &Client, identifier: &str, cost: impl Into<Cost>) -> Reservation {
    let check = Check::new(identifier, "api").cost(cost);
    client.reserve(check, LONG, OnExpiry::Release).await.unwrap().reservation.unwrap()
}

/// Returns the only line of plain text that contains `text`.
fn find_line(text: &str) -> String {
    let mut lines = Unbilled::capture().find(text);
    lines.retain(Value::is_string);
    assert_eq!(lines.len(), 1, "{text}: {lines:?}");
    lines[0].as_str().unwrap().to_owned()
}

fn name_limit(name: &str, requests: u64) -> Limit {
    Limit { name: Some(name.to_owned()), ..Limit::new(requests, 60_000) }
}

#[tokio::test]
async fn all_calls_encode_identifiers_times_and_durations_alike() {
    let cluster = start_cluster().await;
    let client = cluster.builder().timeout(LONG).build().unwrap();
    let usage_log = cluster.builder().timeout(LONG).log_binding("tallykeep.usage").build().unwrap();
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    let ttl = LONG + Duration::from_micros(500);
    let values: [&dyn ToString; 6] =
        [&42, &-7, &u128::MAX, &Uuid::now_v7(), &std::net::Ipv6Addr::LOCALHOST, &"é &/+"];
    for id in values.map(ToString::to_string) {
        let check = Check::new(&id, "api").cost([("a", 1)]);
        client
            .change_terms(&id, "api", json!({"overrides": {"a": {"requests": 9}}}))
            .await
            .unwrap();
        assert_eq!(client.get_terms(&id, "api").await.unwrap()["limits"][0]["requests"], 9);
        client.grant(&id, "api", &id, ("a", 5), Some(now_ms + 3_600_000)).await.unwrap();
        assert_eq!(client.list_grants(&id, "api").await.unwrap()["grants"][0]["id"], id);
        assert_eq!(client.revoke_grant(&id, "api", &id, 0).await.unwrap()["removed"], 5);
        client.with_wait(ttl).check(check.clone()).await.unwrap();
        client.check_all(std::slice::from_ref(&check)).await.unwrap();
        client.charge(check.clone(), Some(now_ms)).await.unwrap();
        let reserved = client.reserve(check, ttl, OnExpiry::Release).await.unwrap();
        let reservation = reserved.reservation.unwrap();
        reservation.extend(ttl).await.unwrap();
        reservation.commit(None).await.unwrap();
        client.refund(&id, "api", [("a", 1)], Some(now_ms)).await.unwrap();
        assert_eq!(read_totals(&client, &id).await, [3, 0], "{id}");

        let entry_id = client.log(&NewEntry::new("t", "a").user_id(&id).tenant(&id)).await.unwrap();
        let list = || Some(vec![id.clone()]);
        let by_user =
            Filter { user_id: list(), start_time_ms: Some(now_ms - 60_000), ..Filter::default() };
        let query = |filter: &Filter| Query { filter: filter.clone(), ..Query::default() };
        assert!(!usage_log.query(&query(&by_user)).await.unwrap().entries.is_empty(), "{id}");
        let filter = Filter { tenant: list(), ..by_user.clone() };
        let entry = client.query(&query(&filter)).await.unwrap().entries.remove(0);
        assert!(entry.id == entry_id && entry.altered.is_none(), "{entry:?}");
        let feed = client.read_feed(&filter, None, Duration::from_micros(500)).await.unwrap();
        assert_eq!(feed.entries[0].entry.id, entry_id);
        let (mut export, mut text) =
            (client.export(Format::Ndjson, &filter).await.unwrap(), Vec::new());
        while let Some(part) = export.next().await.unwrap() {
            text.extend(part);
        }
        assert_eq!(serde_json::from_slice::<Value>(&text).unwrap()["id"], entry_id);
        let excluded =
            Filter { exclude: Exclusions { tenant: list(), ..Exclusions::default() }, ..by_user };
        assert!(client.query(&query(&excluded)).await.unwrap().entries.is_empty(), "{id}");
    }

    let check = || Check::new("a", "api");
    let monthly = Limit { period: Some(Period::Month), ..Limit::new(1, 60_000) };
    let short = Duration::from_micros(500);
    for (error, expected) in [
        (client.query_usage(&[("customer", "a")]).await.err(), "customer"),
        (client.query_grants(&[("customer", "a")]).await.err(), "customer"),
        (client.change_terms("a", "api", json!({"blok": {}})).await.err(), "blok"),
        (
            client.change_terms("a", "api", json!({"identifier": "b", "block": {}})).await.err(),
            "another identifier",
        ),
        (
            client.change_terms("a", "api", json!({"type": "b", "block": {}})).await.err(),
            "another type",
        ),
        (client.charge(check(), Some(now_ms / 1000)).await.err(), "time"),
        (client.check(check().limits(monthly)).await.err(), "must be 0 with a period"),
        (
            client.reserve(check(), short, OnExpiry::Release).await.err(),
            "1 ms to 24 hours, but is 500µs",
        ),
    ] {
        assert!(
            error.as_ref().is_some_and(|it| it.to_string().contains(expected)),
            "{expected}: {error:?}"
        );
    }
}

#[test]
fn unknown_field_of_a_configured_limit_is_an_error_that_lists_the_known_fields() {
    for field in ["timezone", "time_zone", "window_ms", "anchor", "cost"] {
        let fields = json!({"requests": 1, "period": "day", field: 1});
        let error = serde_json::from_value::<Limit>(fields).unwrap_err().to_string();
        assert!(error.contains(field) && error.contains("`timeZone`"), "{error}");
    }
}

#[tokio::test]
async fn check_that_can_never_be_allowed_logs_its_type_and_the_reason_once() {
    Unbilled::capture();
    let cluster = start_cluster().await;
    let offline = Client::builder([dead_endpoint().await]);
    let hostile = "\n".repeat(100_000);
    let builders =
        [cluster.builder().timeout(LONG), offline.clone(), offline.fallback(Fallback::Allow)];
    for (at, builder) in builders.into_iter().enumerate() {
        // A node words the reason itself.
        let exceeds =
            if at == 0 { "exceeds" } else { r#"100 exceeds the limit "minute", which allows 60"# };
        let costs = [
            (Cost::All(100), exceeds),
            ([("minuet", 1)].into(), "minuet"),
            (Cost::All(u64::MAX), "must be an integer"),
            ([].into(), "1 to 8 names"),
            ([(hostile.as_str(), 1)].into(), "control characters"),
        ];
        // Under `Fallback::Allow`, a cost may exceed a limit.
        for (index, (cost, expected)) in costs.into_iter().enumerate().skip(usize::from(at == 2)) {
            for call in ["check", "check_all", "reserve", "wait"] {
                let type_ = format!("never {at} {index} {call}.");
                let limits = [name_limit("tokens", 1_000), name_limit("minute", 60)];
                let check = || Check::new("a", &*type_).limits(limits.clone()).cost(cost.clone());
                let client = builder.clone().build().unwrap();
                for _ in 0..2 {
                    let decision = match call {
                        "check" => client.check(check()).await,
                        "check_all" => client.check_all(&[check().cost(1), check()]).await,
                        "reserve" => client
                            .reserve(check(), LONG, OnExpiry::Release)
                            .await
                            .map(|it| it.decision),
                        _ => client.with_wait(LONG).check(check()).await,
                    };
                    assert!(!decision.unwrap().allowed, "{type_}");
                }
                let line = find_line(&type_);
                assert!(
                    line.contains(expected) && line.len() < 1_000 && !line.contains('\n'),
                    "{line}"
                );
            }
        }
    }
}

#[tokio::test]
async fn job_that_can_never_be_confirmed_logs_the_reason() {
    Unbilled::capture();
    let node = FakeNode::start(|index, _| match index {
        0 => problem(409, "reservation_expired", ""),
        _ => Reply::Complete(
            400,
            String::new(),
            json!({"code": "cost_exceeds_limit", "detail": "lowered limit"}).to_string(),
        ),
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    client.reservation("job").confirm().await.unwrap_err();
    assert!(find_line("lowered limit").starts_with("a check is denied"));
}

#[tokio::test]
async fn rejected_commit_is_resent_without_the_unknown_limits_even_after_an_outage() {
    Unbilled::capture();
    let cases = [
        ("one unknown", "unknown_limit", json!(["b"]), json!({"a": 3})),
        ("all unknown", "unknown_limit", json!(["a", "b"]), Value::Null),
        ("invalid", "invalid_field", Value::Null, Value::Null),
    ];
    // The cases run concurrently, because each waits for two resends.
    join_all(cases.map(async |(id, code, unknown, rest)| {
        let rejection = json!({"results": [{"status": 400, "code": code, "detail": "why", "unknownLimits": unknown}]});
        let node = FakeNode::start(move |index, request| match index {
            1 | 3 => problem(503, "no_leader", "retry-after: 3600\r\n"),
            2 => Reply::Complete(200, String::new(), rejection.to_string()),
            _ => Reply::Complete(200, String::new(), accept(request)),
        })
        .await;
        let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
        reserve(&client, id, 5).await.record([("a", 3), ("b", 2)]);
        let sent = read_settlements(&node, &client).await;
        let whole = json!({"a": 3, "b": 2});
        assert_eq!(Vec::from_iter(sent.iter().map(|one| &one["cost"])), [&whole, &whole, &rest, &rest]);
        assert!(sent.iter().all(|one| one["failed"] == true));
        let expected = match rest {
            Value::Null => r#"Billed: nothing, because the work has failed. Not billed: {"a":3,"b":2}."#,
            _ => r#"Billed: {"a":3}. Not billed: {"b":2}."#,
        };
        let line = find_line(id);
        assert!(line.contains(expected) && line.contains(r#""api""#) && line.ends_with("why"), "{line}");
    }))
    .await;
}

/// Makes each mistake in a recorded cost. Returns the identifiers, and what each must be billed for `a` and `b`.
async fn record_wrong_costs(client: &Client, prefix: &str) -> Vec<(String, [u64; 2])> {
    let only_a = || Cost::from([("a", 10)]);
    let cases: [(Cost, Cost, _, _); 6] = [
        (only_a(), [("a", 3), ("b", 2), ("typo", 1)].into(), [3, 2], [3, 2]),
        (only_a(), [("a", 3), ("typo", 2)].into(), [3, 0], [3, 0]),
        (only_a(), [("a", 3), ("", 2)].into(), [3, 0], [3, 0]),
        (only_a(), [("typo", 2)].into(), [10, 0], [0, 0]),
        (only_a(), u64::MAX.into(), [10, 0], [0, 0]),
        ([("a", 10), ("b", 1)].into(), 4.into(), [10, 1], [0, 0]),
    ];
    let mut bills = Vec::new();
    for (index, (reserved, recorded, if_committed, if_dropped)) in cases.into_iter().enumerate() {
        for (end, bill) in [("commit", if_committed), ("drop", if_dropped)] {
            let identifier = format!("{prefix} {index} {end}");
            let mut reservation = reserve(client, &identifier, reserved.clone()).await;
            reservation.record(recorded.clone());
            if end == "commit" {
                assert!(
                    reservation.commit(None).await.unwrap_err().may_be_applied(),
                    "{identifier}"
                );
            }
            bills.push((identifier, bill));
        }
    }
    bills
}

#[tokio::test]
async fn usage_is_still_billed_if_the_recorded_cost_is_invalid() {
    Unbilled::capture();
    let cluster = start_cluster().await;
    let client = cluster.builder().timeout(LONG).build().unwrap();
    let mut bills = record_wrong_costs(&client, "online").await;

    let id = reserve(&client, "job", [("a", 10)]).await.into_id().unwrap();
    let error = client.reservation(&id).commit(Cost::from([("a", 3), ("c", 2)])).await.unwrap_err();
    assert_eq!((error.kind(), error.may_be_applied()), (ErrorKind::Request, false));
    let mut job_run = client.reservation(&id).confirm().await.unwrap();
    job_run.record([("a", 4), ("c", 2)]);
    assert_eq!(job_run.commit(None).await.unwrap_err().code(), Some("unknown_limit"));
    assert_eq!(read_totals(&client, "job").await, [4, 0]);
    assert!(find_line(&id).contains(r#"Not billed: {"c":2}"#));
    assert!(client.flush().await);

    cluster.signal(1, "KILL").await;
    // The first check after the kill may be sent on the dead connection, and would then not be billed.
    client.check(Check::new("other", "api").cost(0)).await.unwrap();
    bills.extend(record_wrong_costs(&client, "cached").await);
    let explicit = reserve(&client, "explicit", [("a", 10)]).await;
    explicit.commit(Cost::from([("a", 3), ("typo", 2)])).await.unwrap();
    cluster.call("start 1").await;
    assert!(client.flush().await);
    assert_eq!(read_totals(&client, "explicit").await, [3, 0]);
    for (identifier, bill) in bills {
        assert_eq!(read_totals(&client, &identifier).await, bill, "{identifier}");
        let lines = Unbilled::capture().find(&identifier);
        assert!(
            !lines.is_empty() && lines.iter().all(|line| line.to_string().contains("Not billed: ")),
            "{identifier}: {lines:?}"
        );
    }
}

#[tokio::test]
async fn cost_that_several_checks_of_uncached_policies_may_own_is_logged_as_not_billed() {
    Unbilled::capture();
    let builder = Client::builder([dead_endpoint().await]);
    let client = builder.fallback(Fallback::Allow).build().unwrap();
    let checks = ["ambiguous 1", "ambiguous 2"].map(|one| Check::new(one, "api").cost([("a", 10)]));
    let reserved = client.reserve_all(&checks, LONG, OnExpiry::Release).await.unwrap();
    reserved.reservation.unwrap().record([("a", 3), ("b", 2)]);
    assert!(find_line("ambiguous 1").contains(r#"Not billed: {"b":2}"#));
}
