//! Tests failover, retries, batching and error reporting against fake nodes that inject faults.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tallykeep_client::{
    Algorithm, Builder, Check, Client, Cost, Decision, ErrorKind, Fallback, Filter, Format, Limit,
    NewEntry, OnExpiry, Period, Query, Request,
};
use tokio::task::JoinHandle;

use crate::fake::{ALLOWED, End, FakeNode, ReceivedRequest, Reply, allow, dead_endpoint, problem};
use crate::wait::wait_for;

const LIMIT: Limit = Limit::new(100, 60_000);
const LONG: Duration = Duration::from_secs(60);

fn allowed_decision() -> Decision {
    let mut decision = Decision::default();
    decision.allowed = true;
    decision.limit = 100;
    decision.remaining = 95;
    decision.reset_time_ms = 1_634_567_890_000;
    decision.counted = true;
    decision
}

async fn node(
    respond: impl Fn(usize, &ReceivedRequest) -> Reply + Send + Sync + 'static,
) -> FakeNode {
    FakeNode::start(respond).await
}

/// Returns a builder for a client that fails during an outage instead of deciding checks locally. The long hedge delay
/// stops the client from resending slow queries to a second node, which would change the request counts.
fn builder(endpoints: &[&str], timeout: Duration) -> Builder {
    let builder = Client::builder(endpoints.iter().copied()).timeout(timeout).token("secret");
    builder.fallback(Fallback::Fail).hedge_delay(LONG)
}

fn client(endpoints: &[&str], timeout: Duration) -> Client {
    builder(endpoints, timeout).build().unwrap()
}

fn page(headers: &str) -> Reply {
    Reply::Complete(200, headers.to_owned(), r#"{"entries":[],"count":0}"#.to_owned())
}

fn keys(node: &FakeNode) -> BTreeSet<Option<String>> {
    node.requests().iter().map(|request| request.key().map(str::to_owned)).collect()
}

#[tokio::test]
async fn interrupted_request_is_retried_on_the_next_node_with_the_same_idempotency_key() {
    let faults = [
        Reply::Drop,
        Reply::Raw("HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{\"allowed\":"),
        Reply::Raw("SSH-2.0-OpenSSH\r\n"),
    ];
    for fault in faults {
        let broken = node(move |_, _| fault.clone()).await;
        let healthy = node(|_, _| allow()).await;
        let client = client(&[&broken.endpoint, &healthy.endpoint], LONG);
        assert_eq!(
            client.check(Check::new("user-123", "login").limits(LIMIT)).await.unwrap(),
            allowed_decision()
        );
        let (first, second) = (&broken.requests()[0], &healthy.requests()[0]);
        assert_eq!((first.method.as_str(), first.path.as_str()), ("POST", "/check/batch"));
        assert_eq!(first.body, second.body);
        assert!(first.key().is_some_and(|key| key.len() == 46 && key.ends_with("\";ttl=120")));
        assert_eq!(first.key(), second.key());
        assert_eq!(first.headers["authorization"], "Bearer secret");
        assert_eq!(second.headers["content-type"], "application/json");
        assert_eq!((broken.requests().len(), healthy.requests().len()), (1, 1));
    }
}

#[tokio::test]
async fn client_sends_requests_to_the_current_leader_and_reuses_connections() {
    const LEADER_HEADER: &str = "tallykeep-leader: true\r\n";
    let nodes = [
        node(|_, _| page("")).await,
        node(|request_index, _| page(if request_index < 10 { LEADER_HEADER } else { "" })).await,
        node(|_, _| page(LEADER_HEADER)).await,
    ];
    let client = client(&nodes.each_ref().map(|node| node.endpoint.as_str()), LONG);
    for _ in 0..20 {
        client.query(&Query::default()).await.unwrap();
    }
    let used = nodes.each_ref().map(|node| (node.requests().len(), node.connections()));
    assert_eq!(used, [(1, 1), (11, 1), (8, 1)]);
}

#[tokio::test]
async fn failed_node_is_avoided_for_five_seconds() {
    let recovering =
        node(|request_index, _| if request_index == 0 { Reply::Drop } else { page("") }).await;
    let healthy = node(|_, _| page("")).await;
    let (client, started) =
        (client(&[&recovering.endpoint, &healthy.endpoint], LONG), Instant::now());
    wait_for("the node is used again", async || {
        client.query(&Query::default()).await.unwrap();
        recovering.requests().len() > 1
    })
    .await;
    assert!(started.elapsed() >= Duration::from_secs(5));
}

#[tokio::test]
async fn query_is_sent_to_the_next_node_only_after_the_hedge_delay() {
    let (hanging, healthy) = (node(|_, _| Reply::Hang).await, node(|_, _| page("")).await);
    let delay = Duration::from_millis(500);
    let client = builder(&[&hanging.endpoint, &healthy.endpoint], LONG).hedge_delay(delay);
    let started = Instant::now();
    client.build().unwrap().query(&Query::default()).await.unwrap();
    assert!(started.elapsed() >= delay);
}

#[tokio::test]
async fn long_poll_waits_on_a_single_node_for_longer_than_the_request_timeout() {
    const EMPTY: &str = r#"{"entries":[],"count":0,"cursor":"c","more":false}"#;
    let late = node(|_, _| Reply::Delayed(Duration::from_millis(500), EMPTY.to_owned())).await;
    let other = node(|_, _| Reply::Hang).await;
    let short = Duration::from_millis(100);
    let client = builder(&[&late.endpoint, &other.endpoint], short).hedge_delay(short);
    let page = client.build().unwrap().read_feed(&Filter::default(), None, LONG).await.unwrap();
    assert_eq!((page.cursor.as_str(), other.requests().len()), ("c", 0));
}

#[tokio::test]
async fn response_from_a_slow_node_is_accepted_after_the_request_was_hedged_to_other_nodes() {
    let late = node(|_, _| Reply::Delayed(Duration::from_millis(700), ALLOWED.to_owned())).await;
    let hanging = [node(|_, _| Reply::Hang).await, node(|_, _| Reply::Hang).await];
    let client = client(&[&late.endpoint, &hanging[0].endpoint, &hanging[1].endpoint], LONG);
    assert_eq!(
        client.check(Check::new("a", None).limits(LIMIT)).await.unwrap(),
        allowed_decision()
    );
    assert_eq!(late.requests().len(), 1);
}

#[tokio::test]
async fn check_times_out_if_the_response_body_is_still_arriving_at_the_deadline() {
    let trickling =
        node(|_, _| Reply::Chunked(&[" "; 2_000], Duration::from_millis(50), End::Complete)).await;
    let client = client(&[&trickling.endpoint], Duration::from_millis(300));
    let error = client.check(Check::new("a", None).limits(LIMIT)).await.unwrap_err();
    assert_eq!((error.kind(), error.status()), (ErrorKind::NoResponse, None));
    assert!(error.is_retryable());
}

#[tokio::test]
async fn refused_connections_fail_a_check_at_once_but_are_retried_for_commits_and_releases() {
    let (one, other) = (dead_endpoint().await, dead_endpoint().await);
    let fail_fast = client(&[&one, &other], Duration::from_secs(600));
    let call = tokio::time::timeout(LONG, fail_fast.check(Check::new("a", None).limits(LIMIT)));
    let error = call.await.unwrap().unwrap_err();
    assert!(error.to_string().contains("refused") && error.node_errors().len() == 2, "{error}");

    let (builder, started) = (builder(&[&one, &other], Duration::from_secs(1)), Instant::now());
    let client = builder.clone().build().unwrap();
    let waiting = builder.wait_for_ready(true).build().unwrap();
    let elapsed = |result: tallykeep_client::Result<()>| result.err().map(|_| started.elapsed());
    let elapsed = tokio::join!(
        client.reservation("r").commit(Cost::All(1)).map(elapsed),
        client.reservation("r").release().map(elapsed),
        waiting.reset("a", None, None).map(|result| elapsed(result.map(drop))),
    );
    // Each call must keep retrying for more than 200 ms. It may give up before its 1 s timeout, if too little time
    // remains for another retry.
    assert!(
        <[_; 3]>::from(elapsed).iter().all(|elapsed| elapsed.unwrap() > Duration::from_millis(200))
    );
}

#[tokio::test]
async fn request_to_a_slow_node_is_hedged_and_the_node_is_then_avoided() {
    let (slow, healthy) = (node(|_, _| Reply::Hang).await, node(|_, _| allow()).await);
    let client = client(&[&slow.endpoint, &healthy.endpoint], LONG);
    let started = Instant::now();
    assert_eq!(
        client.check(Check::new("a", None).limits(LIMIT)).await.unwrap(),
        allowed_decision()
    );
    assert!(started.elapsed() >= Duration::from_millis(200), "the request was hedged too early");
    assert_eq!(keys(&slow), keys(&healthy));
    assert_eq!(
        client.check(Check::new("a", None).limits(LIMIT)).await.unwrap(),
        allowed_decision()
    );
    assert_eq!((slow.requests().len(), healthy.requests().len()), (1, 2));
}

/// Builds the response to a batch of checks. A check with a numeric identifier gets that number as its remaining count,
/// so that a test can match results to calls. Any other check is rejected with a 400.
fn echo_identifiers(request: &ReceivedRequest) -> String {
    let one = |check: &Value| match check["identifier"].as_str().unwrap().parse::<u64>() {
        Ok(number) => json!({"status": 200, "allowed": true, "remaining": number, "resetTime": 1}),
        Err(_) => json!({"status": 400, "detail": "it is bad", "code": "invalid_field"}),
    };
    json!({"results": request.checks().iter().map(one).collect::<Vec<_>>()}).to_string()
}

async fn start_echo_node() -> FakeNode {
    node(|_, request| Reply::Complete(200, String::new(), echo_identifiers(request))).await
}

fn spawn_check(client: &Client, number: u64) -> JoinHandle<tallykeep_client::Result<Decision>> {
    let client = client.clone();
    tokio::spawn(
        async move { client.check(Check::new(&number.to_string(), None).limits(LIMIT)).await },
    )
}

#[tokio::test]
async fn concurrent_checks_are_batched_and_each_gets_its_own_result() {
    let healthy = start_echo_node().await;
    let client = client(&[&healthy.endpoint], LONG);
    let calls: Vec<_> = (0..50).map(|number| spawn_check(&client, number)).collect();
    for (number, call) in (0..).zip(calls) {
        assert_eq!(call.await.unwrap().unwrap().remaining, number);
    }
    assert_eq!(healthy.requests().len(), 1);

    let mut identifiers: Vec<_> = (0..2_500).map(|number| number.to_string()).collect();
    identifiers[200] = "bad".to_owned();
    let calls = identifiers
        .iter()
        .map(|identifier| client.check(Check::new(identifier, "api").limits(LIMIT)));
    for (number, decision) in (0..).zip(join_all(calls).await) {
        let expected = if number == 200 { Err(Some(400)) } else { Ok(number) };
        assert_eq!(decision.map(|one| one.remaining).map_err(|error| error.status()), expected);
    }
    let sizes: Vec<_> = healthy.requests().iter().map(|request| request.checks().len()).collect();
    assert_eq!((sizes.iter().max(), sizes.iter().sum()), (Some(&1_000), 2_550));
    assert_eq!(keys(&healthy).len(), sizes.len());
}

#[tokio::test]
async fn at_most_four_batches_are_in_flight() {
    let slow = node(|request_index, request| match request_index {
        0..4 => Reply::Hang,
        _ => Reply::Complete(200, String::new(), echo_identifiers(request)),
    })
    .await;
    let client = client(&[&slow.endpoint], LONG);
    for number in 1..=4 {
        spawn_check(&client, 0);
        wait_for("the check is sent", async || slow.requests().len() == number).await;
    }
    let fifth = tokio::time::timeout(Duration::from_millis(200), spawn_check(&client, 0));
    assert!(fifth.await.is_err() && slow.requests().len() == 4);
}

#[tokio::test]
async fn cancelling_one_check_does_not_affect_the_rest_of_its_batch() {
    let slow =
        node(|_, request| Reply::Delayed(Duration::from_millis(100), echo_identifiers(request)))
            .await;
    let client = client(&[&slow.endpoint], LONG);
    // This check starts the batch, and is cancelled before the batch is sent.
    assert!(client.check(Check::new("0", None).limits(LIMIT)).now_or_never().is_none());
    let (first, second) = (spawn_check(&client, 1), spawn_check(&client, 2));
    wait_for("the batch is sent", async || !slow.requests().is_empty()).await;
    first.abort();
    assert_eq!(second.await.unwrap().unwrap().remaining, 2);
    assert_eq!(slow.requests()[0].checks().len(), 2);
}

#[test]
fn client_can_be_used_from_several_runtimes() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let threads = tokio::runtime::Runtime::new().unwrap();
    let healthy = threads.block_on(start_echo_node());
    let client = client(&[&healthy.endpoint], LONG);
    let check = async || {
        assert_eq!(client.check(Check::new("7", None).limits(LIMIT)).await.unwrap().remaining, 7)
    };
    // Leave an unsent batch and an open connection on an idle runtime. Calls on other runtimes must not wait for either
    // of them.
    let idle = runtime();
    idle.block_on(check());
    assert!(
        idle.block_on(async { client.check(Check::new("1", None).limits(LIMIT)).now_or_never() })
            .is_none()
    );
    for _ in 0..3 {
        runtime().block_on(check());
        threads.block_on(check());
    }
    idle.block_on(check());
    threads
        .block_on(wait_for("ended runtimes leave no connection", async || healthy.closed() == 3));
}

#[tokio::test]
async fn queued_calls_fail_at_their_deadline() {
    for outage in [Reply::Hang, problem(503, "no_leader", "retry-after: 0\r\n")] {
        let node = node(move |_, _| outage.clone()).await;
        let client = client(&[&node.endpoint], Duration::from_millis(300));
        let checks = join_all(
            (0..6_000).map(|_| client.check(Check::new("a", None).limits(LIMIT)).map(Result::err)),
        );
        let resets = join_all((0..200).map(|_| client.reset("a", None, None).map(Result::err)));
        let (checks, resets) = tokio::join!(checks, resets);
        assert!(checks.into_iter().chain(resets).all(|error| error.unwrap().is_outage()));
    }
}

#[tokio::test]
async fn every_request_url_includes_the_configured_durable_object_binding() {
    let node = node(|_, _| problem(404, "not_found", "")).await;
    let client = builder(&[&node.endpoint], LONG).limiter_binding("A").log_binding("B");
    let client = client.build().unwrap();
    client.check(Check::new("a", None).limits(LIMIT)).await.unwrap_err();
    client.charge(Check::new("a", None).limits(LIMIT), None).await.unwrap_err();
    client.refund("a", None, 1, None).await.unwrap_err();
    client.reset("a", None, None).await.unwrap_err();
    client.reserve(Check::new("a", None).limits(LIMIT), LONG, OnExpiry::Release).await.unwrap_err();
    client.reservation("r").commit(Cost::All(1)).await.unwrap_err();
    client.log(&NewEntry::new("t", "a")).await.unwrap_err();
    client.query(&Query::default()).await.unwrap_err();
    client.export(Format::Json, &Filter::default()).await.unwrap_err();
    let binding =
        |request: &ReceivedRequest| request.path.split_once("binding=").unwrap().1.to_owned();
    assert_eq!(node.requests().iter().map(binding).collect::<String>(), "AAAAAABBB");
}

#[tokio::test]
async fn invalid_arguments_are_rejected_even_during_an_outage() {
    let client = Client::new([dead_endpoint().await]).unwrap();
    let named = |name: &str| Limit { name: Some(name.to_owned()), ..LIMIT };
    let bucket = || Limit { algorithm: Algorithm::TokenBucket, ..LIMIT };
    let week = |anchor_day| Limit { period: Some(Period::Week), anchor_day, ..Limit::new(1, 0) };
    for (limits, expected) in [
        (vec![], "needs a limit, or a type"),
        (vec![Limit::new(1 << 53, 1)], "requests must be an integer from 0"),
        (vec![Limit::new(1, 0)], "window_ms must be an integer from 1"),
        (vec![Limit::new(1, 34_560_000_001)], "window_ms must be an integer from 1"),
        (vec![Limit { burst: Some(0), ..bucket() }], "burst must be an integer from 1"),
        (vec![Limit { burst: Some(1), ..LIMIT }], "only a token bucket"),
        (
            vec![Limit { period: Some(Period::Day), window_ms: 0, ..bucket() }],
            "only a fixed window",
        ),
        (vec![Limit { time_zone: Some("UTC".to_owned()), ..LIMIT }], "only a period"),
        (vec![Limit { anchor_day: Some(1), ..LIMIT }], "only a week or a month"),
        (vec![week(None), week(Some(8))], "anchor_day must be an integer from 1 to 7"),
        (vec![week(None), week(Some(1))], "different names"),
        (vec![named("")], "name must be a string of 1 to 64 bytes"),
        (vec![named(&"é".repeat(33))], "name must be a string of 1 to 64 bytes"),
        (vec![LIMIT, LIMIT], "different names"),
        (vec![named("a"), LIMIT, named("a")], "different names"),
        (vec![LIMIT; 9], "at most 8"),
    ] {
        let error = client.check(Check::new("i", None).limits(limits)).await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::Argument && error.to_string().contains(expected),
            "{error}"
        );
    }
    for error in [
        client.charge(Check::new("i", None).limits(LIMIT).cost(1 << 53), None).await.err(),
        client.refund("i", None, [("a", 1 << 53)], None).await.err(),
        client
            .reserve(Check::new("i", None).limits(LIMIT), Duration::ZERO, OnExpiry::Release)
            .await
            .err(),
        client.check_all(&[]).await.err(),
        client.check_all(&vec![Check::new("i", "t"); 17]).await.err(),
        client.reservation("r").commit(Cost::All(1 << 53)).await.err(),
        client.grant("", "t", "id", ("a", 1), None).await.err(),
        client.revoke_grant("", "t", "id", 0).await.err(),
        client.list_grants("", "t").await.err(),
        client.get_terms("", "t").await.err(),
        client.reset("i", "", None).await.err(),
        client.reset("i", "é".repeat(257).as_str(), None).await.err(),
    ] {
        assert_eq!(error.unwrap().kind(), ErrorKind::Argument);
    }
    let largest = Limit::new((1 << 53) - 1, 34_560_000_000);
    client.check(Check::new("i", "x".repeat(512).as_str()).limits([largest, LIMIT])).await.unwrap();
}

#[tokio::test]
async fn rejected_requests_and_malformed_responses_are_not_treated_as_outages() {
    let html = |status| Reply::Complete(status, String::new(), "<html>".to_owned());
    for reply in [
        problem(400, "no_policy", ""),
        problem(401, "unauthenticated", ""),
        problem(403, "scope_missing", ""),
        problem(404, "not_found", ""),
        html(200),
        html(301),
        html(404),
        Reply::Raw("SSH-2.0-OpenSSH\r\n"),
    ] {
        let node = node(move |_, _| reply.clone()).await;
        let client = builder(&[&node.endpoint], LONG).fallback(Fallback::Allow).build().unwrap();
        let error = client.check(Check::new("a", None).limits(LIMIT)).await.unwrap_err();
        assert!(!error.is_outage(), "{error}");
    }
}

#[tokio::test]
async fn request_that_gets_503_or_429_tries_other_nodes_before_waiting_for_retry_after() {
    for (status, code) in [(503, "no_leader"), (429, "token_rate_limited")] {
        let busy = node(move |request_index, _| match request_index {
            0 => problem(status, code, "retry-after: 1\r\n"),
            _ => allow(),
        })
        .await;
        let other = node(move |_, _| problem(status, code, "retry-after: 30\r\n")).await;
        let client = client(&[&busy.endpoint, &other.endpoint], LONG);
        let started = Instant::now();
        assert_eq!(
            client.check(Check::new("a", None).limits(LIMIT)).await.unwrap(),
            allowed_decision()
        );
        assert!(started.elapsed() >= Duration::from_secs(1));
        assert_eq!((busy.requests().len(), other.requests().len()), (2, 1));
        assert_eq!(keys(&busy), keys(&other));
        assert_eq!(keys(&busy).len(), 1);
    }
}

#[tokio::test]
async fn call_fails_immediately_if_retry_after_exceeds_the_deadline() {
    for later in ["3600", "Fri, 31 Dec 2100 00:00:00 GMT"] {
        let headers = format!("retry-after: {later}\r\nx-request-id: r-1\r\n");
        let busy = node(move |_, _| problem(503, "overloaded", &headers)).await;
        let client = client(&[&busy.endpoint], LONG);
        let started = Instant::now();
        let error = client.log(&NewEntry::new("t", "a")).await.unwrap_err();
        assert!(started.elapsed() < Duration::from_secs(30));
        let expected = "returned 503: detail of overloaded (request r-1)";
        assert_eq!(error.to_string(), format!("tallykeep at {} {expected}", busy.endpoint));
        assert_eq!((error.status(), error.code()), (Some(503), Some("overloaded")));
        assert!(error.is_retryable());
        assert_eq!(busy.requests().len(), 1);
    }
}

#[tokio::test]
async fn client_backs_off_even_if_retry_after_is_zero() {
    let busy = node(|_, _| problem(503, "overloaded", "retry-after: 0\r\n")).await;
    let client = client(&[&busy.endpoint], Duration::from_secs(1));
    assert_eq!(client.reset("a", None, None).await.unwrap_err().status(), Some(503));
    assert!((2..=20).contains(&busy.requests().len()), "{} requests", busy.requests().len());
}

#[tokio::test]
async fn transmission_and_proxy_errors_are_retried_but_rate_limit_denials_are_not() {
    let whole = |status, body: &str| Reply::Complete(status, String::new(), body.to_owned());
    for fault in [
        problem(400, "slow_body", ""),
        problem(400, "broken_body", ""),
        whole(408, ""),
        whole(502, "<h1>"),
        whole(429, "<h1>"),
        whole(429, "{}"),
    ] {
        let node =
            node(move |request_index, _| if request_index == 0 { fault.clone() } else { allow() })
                .await;
        assert_eq!(
            client(&[&node.endpoint], LONG)
                .check(Check::new("a", None).limits(LIMIT))
                .await
                .unwrap(),
            allowed_decision()
        );
        assert_eq!(keys(&node).len(), 1);
    }
    let full = node(move |_, _| {
        whole(200, r#"{"results":[{"status":429,"allowed":false,"remaining":0,"resetTime":1}]}"#)
    })
    .await;
    let checks = [Check::new("a", None).limits(LIMIT)];
    let decision = client(&[&full.endpoint], LONG).check_all(&checks).await.unwrap();
    assert!(decision.counted && full.requests().len() == 1);
}

#[tokio::test]
async fn status_507_is_not_retried_on_other_nodes() {
    let other = node(|_, _| allow()).await;
    for code in ["insufficient_storage", "object_full", "objects_full"] {
        let full = node(move |_, _| problem(507, code, "")).await;
        let client = client(&[&full.endpoint, &other.endpoint], LONG);
        let error = client.check(Check::new("a", None).limits(LIMIT)).await.unwrap_err();
        assert_eq!((error.is_outage(), error.status()), (true, Some(507)));
        assert_eq!((error.code(), error.is_retryable()), (Some(code), false));
        assert_eq!(full.requests().len(), 1);
    }
    assert!(other.requests().is_empty());
}

#[tokio::test]
async fn explicit_idempotency_key_is_sent_with_writes_but_not_queries() {
    let body = |request: &ReceivedRequest| match request.path.as_str() {
        "/check/batch" => ALLOWED,
        "/query" => r#"{"entries":[],"count":0,"cursor":"c"}"#,
        _ => r#"{"success":true,"results":[{"status":200,"id":"i"}]}"#,
    };
    let healthy =
        node(move |_, request| Reply::Complete(200, String::new(), body(request).to_owned())).await;
    let client = client(&[&healthy.endpoint], LONG).with_idempotency_key("order-17").unwrap();
    client.check(Check::new("a", None).limits(LIMIT)).await.unwrap();
    client.reset("a", "login", None).await.unwrap();
    assert_eq!(client.log(&NewEntry::new("t", "a")).await.unwrap(), "i");
    assert_eq!(client.query(&Query::default()).await.unwrap().cursor.as_deref(), Some("c"));
    let requests = healthy.requests();
    let [check, reset, entry, query] = &requests[..] else { panic!("four requests") };
    assert_eq!((reset.key(), query.key()), (Some("\"order-17\""), None));
    for batch in [check, entry] {
        assert_eq!(batch.items("idempotencyKeys"), ["order-17"]);
    }
}

#[tokio::test]
async fn throttling_of_the_api_token_is_returned_as_an_error_instead_of_a_denied_check() {
    let headers = "retry-after: 1\r\nx-request-id: r-1\r\n";
    let busy = node(move |_, _| problem(429, "token_rate_limited", headers)).await;
    let client = client(&[&busy.endpoint], Duration::from_millis(500));
    let error = client.check(Check::new("a", None).limits(LIMIT)).await.unwrap_err();
    let expected = "returned 429: detail of token_rate_limited (request r-1)";
    assert_eq!(error.to_string(), format!("tallykeep at {} {expected}", busy.endpoint));
    assert_eq!((error.kind(), error.status()), (ErrorKind::Request, Some(429)));
    assert_eq!(error.code(), Some("token_rate_limited"));
    assert!(error.is_retryable());
    assert_eq!(busy.requests().len(), 1);
}

#[tokio::test]
async fn response_in_an_unexpected_format_is_a_protocol_error() {
    let cases = [
        (200, "<h1>hello</h1>"),
        (200, "{}"),
        (200, r#"{"results":[]}"#),
        (200, r#"{"results":[{"allowed":true,"remaining":1,"resetTime":1}]}"#),
        (200, r#"{"results":[{"status":200,"allowed":true,"remaining":1}]}"#),
        (200, r#"{"results":[{"status":200,"allowed":false,"remaining":0,"resetTime":1}]}"#),
        (204, ""),
    ];
    for (status, body) in cases {
        let other = node(move |_, _| Reply::Complete(status, String::new(), body.to_owned())).await;
        let client = client(&[&other.endpoint], LONG);
        let error = client.check(Check::new("a", None).limits(LIMIT)).await.unwrap_err();
        assert_eq!((error.kind(), error.status()), (ErrorKind::Protocol, Some(status)), "{body}");
        assert!(!error.is_retryable());
    }
    let other =
        node(|_, _| Reply::Complete(200, String::new(), r#"{"success":false}"#.to_owned())).await;
    let client = client(&[&other.endpoint], LONG);
    assert_eq!(client.reset("a", None, None).await.unwrap_err().kind(), ErrorKind::Protocol);
    let error = client.log(&NewEntry::new("t", "a")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Protocol);
}

#[tokio::test]
async fn error_for_a_4xx_response_includes_the_message_from_the_server() {
    let rejecting = node(|_, _| problem(422, "idempotency_key_reused", "")).await;
    let client = client(&[&rejecting.endpoint], LONG);
    let error = client.check(Check::new("a", None).limits(LIMIT)).await.unwrap_err();
    assert_eq!(error.to_string(), "tallykeep returned 422: detail of idempotency_key_reused");
    assert_eq!(error.kind(), ErrorKind::Request);
    assert_eq!((error.status(), error.code()), (Some(422), Some("idempotency_key_reused")));
    let error = client.export(Format::Json, &Filter::default()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Request);
}

#[tokio::test]
async fn redirects_are_not_followed() {
    let other = node(|_, _| allow()).await;
    let location = format!("location: {}/check\r\n", other.endpoint);
    let moved = node(move |_, _| Reply::Complete(307, location.clone(), String::new())).await;
    let error = client(&[&moved.endpoint], LONG)
        .check(Check::new("a", None).limits(LIMIT))
        .await
        .unwrap_err();
    assert_eq!((error.kind(), error.status()), (ErrorKind::Protocol, Some(307)));
    assert!(other.requests().is_empty());
}

#[tokio::test]
async fn export_can_stream_for_longer_than_the_request_timeout() {
    let gap = Duration::from_millis(300);
    let slow =
        node(move |_, _| Reply::Chunked(&["first\n", "b\n", "c\n", "d\n"], gap, End::Complete))
            .await;
    let client = client(&[&slow.endpoint], Duration::from_millis(900));
    let mut export = client.export(Format::Ndjson, &Filter::default()).await.unwrap();
    let mut whole = Vec::new();
    while let Some(part) = export.next().await.unwrap() {
        whole.extend_from_slice(&part);
    }
    assert_eq!(whole, b"first\nb\nc\nd\n");
    let request = &slow.requests()[0];
    assert_eq!((request.method.as_str(), request.key()), ("GET", None));
    assert_eq!(request.path, "/export?format=ndjson&order=desc");
}

#[tokio::test]
async fn reading_an_interrupted_or_stalled_export_returns_an_error() {
    for end in [End::Drop, End::Hang] {
        let truncating = node(move |_, _| Reply::Chunked(&["first\n"], Duration::ZERO, end)).await;
        let client = client(&[&truncating.endpoint], Duration::from_millis(500));
        let mut export = client.export(Format::Json, &Filter::default()).await.unwrap();
        assert_eq!(export.next().await.unwrap().as_deref(), Some(b"first\n".as_slice()));
        let error = export.next().await.unwrap_err();
        assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::NoResponse, true));
        assert!(error.to_string().starts_with("the export was interrupted: "), "{error}");
        assert_eq!(truncating.requests().len(), 1);
    }
}

#[tokio::test]
async fn reading_a_truncated_export_returns_an_error() {
    let without_length = "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{}\n";
    let cases = [
        (Reply::Complete(200, String::new(), "{}\n{".to_owned()), "unexpected end of data"),
        (Reply::Raw(without_length), "has no length"),
    ];
    for (reply, expected) in cases {
        let truncating = node(move |_, _| reply.clone()).await;
        let client = client(&[&truncating.endpoint], LONG);
        let mut export = client.export(Format::Ndjson, &Filter::default()).await.unwrap();
        let error = loop {
            match export.next().await {
                Ok(part) => assert!(part.is_some(), "the truncation was not detected"),
                Err(error) => break error,
            }
        };
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(error.kind(), ErrorKind::NoResponse);
    }
}

#[tokio::test]
async fn export_that_fails_to_start_is_retried_on_the_next_node() {
    let broken = node(|_, _| Reply::Drop).await;
    let full = node(|_, _| problem(503, "overloaded", "retry-after: 1\r\n")).await;
    let whole = r#"{"entries":[],"count":0}"#;
    let healthy = node(|_, _| Reply::Complete(200, String::new(), whole.to_owned())).await;
    let client = client(&[&broken.endpoint, &full.endpoint, &healthy.endpoint], LONG);
    let mut export = client.export(Format::Json, &Filter::default()).await.unwrap();
    assert_eq!(export.next().await.unwrap().as_deref(), Some(whole.as_bytes()));
    assert!(export.next().await.unwrap().is_none());
}

#[tokio::test]
async fn non_idempotent_request_is_retried_only_if_it_was_certainly_not_applied() {
    let created = || Reply::Complete(200, String::new(), "{}".to_owned());
    let request = Request::post(["admin", "tokens"], "{}").once();
    let busy = node(|_, _| problem(503, "overloaded", "")).await;
    let (lossy, other) = (node(|_, _| Reply::Drop).await, node(move |_, _| created()).await);
    let one = client(&[&busy.endpoint, &other.endpoint, &lossy.endpoint], LONG);
    assert_eq!(one.call(&request).await.unwrap().status(), 200);
    let one = client(&[&busy.endpoint, &lossy.endpoint, &other.endpoint], LONG);
    let error = one.call(&request).await.unwrap_err();
    assert!(error.may_be_applied());
    assert_eq!(
        (other.requests().len(), error.node_errors().len()),
        (1, 2),
        "{:?}",
        error.node_errors()
    );
    assert!(other.requests()[0].key().is_none());
    assert_eq!(error.idempotency_key(), None);
}

#[tokio::test]
async fn error_reports_the_idempotency_key_and_whether_the_call_may_have_been_applied() {
    let timeout = Duration::from_millis(300);
    for (reply, expected) in [
        (Reply::Drop, true),
        (Reply::Hang, true),
        (problem(503, "unknown_outcome", ""), true),
        (problem(503, "no_leader", ""), false),
    ] {
        let node = node(move |_, _| reply.clone()).await;
        let error = client(&[&node.endpoint], timeout).reset("a", None, None).await.unwrap_err();
        assert_eq!(error.may_be_applied(), expected, "{error}");
        let key = error.idempotency_key().expect("it was sent with a key");
        assert!(node.requests()[0].key().unwrap().starts_with(&format!("\"{key}\";ttl=")));
    }
    let dead = dead_endpoint().await;
    let error = client(&[&dead], timeout).reset("a", None, None).await.unwrap_err();
    assert!(!error.may_be_applied() && error.node_errors()[0].contains(&dead));
}

#[tokio::test]
async fn client_for_a_single_node_neither_retries_nor_fails_over() {
    let nodes = [
        node(|_, _| problem(503, "not_ready", "retry-after: 0\r\n")).await,
        node(|_, _| Reply::Complete(200, String::new(), "ready".to_owned())).await,
    ];
    let client = client(&[&nodes[0].endpoint, &nodes[1].endpoint], LONG);
    let mut ready = Vec::new();
    for (endpoint, node) in client.nodes() {
        ready.push((endpoint.to_owned(), node.call(&Request::get(["readyz"])).await.is_ok()));
    }
    let expected = [(nodes[0].endpoint.clone(), false), (nodes[1].endpoint.clone(), true)];
    assert_eq!(ready, expected);
    assert_eq!(nodes.each_ref().map(|node| node.requests().len()), [1, 1]);
}

#[tokio::test]
async fn discovered_cluster_members_are_tried_only_after_a_configured_endpoint_fails() {
    let member = node(|_, _| page("")).await;
    let header = format!("tallykeep-members: invalid,{}\r\n", member.endpoint);
    let proxy =
        node(move |request_index, _| if request_index < 5 { page(&header) } else { Reply::Drop })
            .await;
    let client = client(&[&proxy.endpoint], LONG);
    for expected in [0, 0, 0, 0, 0, 1] {
        client.query(&Query::default()).await.unwrap();
        assert_eq!(member.requests().len(), expected);
    }
}

#[tokio::test]
async fn background_audit_entry_is_resent_with_its_original_idempotency_key_and_token() {
    let logged = r#"{"results":[{"status":200,"success":true,"id":"one"}]}"#;
    let node = node(|request_index, _| match request_index {
        0 => Reply::Hang,
        1 => problem(503, "no_leader", "retry-after: 60\r\n"),
        2 => Reply::Complete(200, String::new(), logged.to_owned()),
        _ => problem(403, "scope_missing", ""),
    })
    .await;
    let client = client(&[&node.endpoint], Duration::from_secs(2));
    let entry = NewEntry::new("payment", "captured");
    let id = client.log_in_background(&entry);
    wait_for("the entry is sent", async || !node.requests().is_empty()).await;
    client.set_token("new").unwrap();
    wait_for("a flush ends", async || client.flush().await).await;
    assert_eq!(node.requests().len(), 3, "the flush has waited for the entry");
    assert_eq!(id.await.unwrap().as_deref(), Some("one"));
    assert_eq!(keys(&node).len(), 1);
    assert!(node.requests()[0].key().unwrap().ends_with(";ttl=360"));

    assert_eq!(client.log_in_background(&entry).await.unwrap(), None, "a rejection is final");
    let tokens = node.requests().into_iter().map(|sent| sent.headers["authorization"].clone());
    assert!(tokens.eq(["Bearer secret", "Bearer secret", "Bearer secret", "Bearer new"]));
}

#[derive(Clone, Copy)]
enum Role {
    Follower,
    Leader,
    /// Responds with `no_leader`, and with this number of seconds in `Retry-After`.
    NoLeader(u32),
    Silent,
}

/// Fake nodes, of which the last is a standby and the three before it are the voters.
struct Sites {
    nodes: Vec<FakeNode>,
    state: Arc<Mutex<SitesState>>,
}

struct SitesState {
    voters: Role,
    standby: Role,
    headers: String,
    /// The index of the node that received each request.
    contacted: Vec<usize>,
}

impl Sites {
    async fn start(count: usize) -> Self {
        const BODY: &str = r#"{"entries":[],"count":0,"cursor":"c","more":false}"#;
        let state = Arc::new(Mutex::new(SitesState {
            voters: Role::Follower,
            standby: Role::Follower,
            headers: String::new(),
            contacted: Vec::new(),
        }));
        let mut nodes = Vec::new();
        for index in 0..count {
            let state = Arc::clone(&state);
            let respond = move |_: usize, request: &ReceivedRequest| {
                let mut state = state.lock().unwrap();
                state.contacted.push(index);
                let body = if request.path.contains("/check") { ALLOWED } else { BODY };
                let respond =
                    |own: &str| Reply::Complete(200, state.headers.clone() + own, body.to_owned());
                match if index == count - 1 { state.standby } else { state.voters } {
                    Role::Follower => respond(""),
                    Role::Leader => respond("tallykeep-leader: true\r\n"),
                    Role::NoLeader(seconds) => {
                        problem(503, "no_leader", &format!("retry-after: {seconds}\r\n"))
                    }
                    Role::Silent => Reply::Hang,
                }
            };
            nodes.push(node(respond).await);
        }
        let sites = Self { nodes, state };
        let members = &sites.endpoints()[count - 4..];
        let headers = format!(
            "tallykeep-members: {}\r\ntallykeep-standbys: {}\r\n",
            members.join(","),
            members[3]
        );
        sites.state.lock().unwrap().headers = headers;
        sites
    }

    fn endpoints(&self) -> Vec<&str> {
        self.nodes.iter().map(|node| node.endpoint.as_str()).collect()
    }

    /// Changes the roles, and forgets the earlier requests.
    fn assign(&self, voters: Role, standby: Role) {
        let mut state = self.state.lock().unwrap();
        (state.voters, state.standby) = (voters, standby);
        state.contacted.clear();
    }

    fn contacted(&self) -> Vec<usize> {
        self.state.lock().unwrap().contacted.clone()
    }
}

#[tokio::test]
async fn search_for_the_leader_starts_at_the_first_endpoint_and_skips_a_standby() {
    let sites = Sites::start(4).await;
    let client = client(&sites.endpoints(), LONG);
    for _ in 0..6 {
        client.query(&Query::default()).await.unwrap();
    }
    assert_eq!(sites.contacted(), [0, 1, 2, 0, 1, 2]);
}

#[tokio::test]
async fn standby_is_tried_after_all_voters_until_it_responds_as_the_leader() {
    for configured in [3, 4] {
        let sites = Sites::start(4).await;
        let client = client(&sites.endpoints()[..configured], LONG);
        client.query(&Query::default()).await.unwrap();
        for role in [Role::Follower, Role::Follower, Role::Leader] {
            sites.assign(Role::NoLeader(30), role);
            client.query(&Query::default()).await.unwrap();
            let mut contacted = sites.contacted();
            contacted[..3].sort_unstable();
            assert_eq!(contacted, [0, 1, 2, 3]);
        }
        sites.assign(Role::Follower, Role::Leader);
        for _ in 0..2 {
            client.query(&Query::default()).await.unwrap();
        }
        assert_eq!(sites.contacted(), [3, 3]);
    }
}

#[tokio::test]
async fn silent_standby_does_not_delay_the_retries_at_the_voters() {
    let sites = Sites::start(4).await;
    let (client, query) = (client(&sites.endpoints(), LONG), Query::default());
    client.query(&query).await.unwrap();
    sites.assign(Role::NoLeader(0), Role::Silent);
    let elect = async {
        wait_for("the standby is tried", async || sites.contacted().contains(&3)).await;
        sites.assign(Role::Follower, Role::Silent);
    };
    futures_util::future::join(client.query(&query), elect).await.0.unwrap();
}

#[tokio::test]
async fn calls_reach_the_standby_within_the_default_timeout_if_six_other_endpoints_are_silent() {
    for is_query in [false, true] {
        let sites = Sites::start(7).await;
        let client = Client::builder(sites.endpoints()).fallback(Fallback::Fail).build().unwrap();
        client.query(&Query::default()).await.unwrap();
        sites.assign(Role::Silent, Role::Leader);
        if is_query {
            client.query(&Query::default()).await.unwrap();
        } else {
            client.check(Check::new("a", None).limits(LIMIT)).await.unwrap();
        }
        assert_eq!(BTreeSet::from_iter(sites.contacted()), BTreeSet::from_iter(0..7));
    }
}

#[tokio::test]
async fn reader_of_the_feed_reaches_the_standby_after_one_timeout_for_each_silent_voter() {
    let sites = Sites::start(4).await;
    let (client, filter) = (client(&sites.endpoints(), Duration::from_secs(2)), Filter::default());
    client.query(&Query::default()).await.unwrap();
    sites.assign(Role::Silent, Role::Leader);
    let wait = Duration::from_millis(1);
    for _ in 0..3 {
        client.read_feed(&filter, None, wait).await.unwrap_err();
    }
    assert_eq!(client.read_feed(&filter, None, wait).await.unwrap().cursor, "c");
}
