//! Tests the cancellation of checks that the cluster may have billed without a response.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tallykeep_client::{Check, Client, Fallback, Limit};

use crate::fake::{ALLOWED, FakeNode, ReceivedRequest, Reply, problem};
use crate::outages::list_doubtful_costs;
use crate::reservations::{LONG, accept};
use crate::unbilled::Unbilled;

/// `Retry-After` exceeds the client's timeout, so the call ends at once.
const NO_RETRY: &str = "retry-after: 3600\r\n";

/// Responds to a cancellation with `result` for each of its items.
pub(crate) fn cancel(request: &ReceivedRequest, result: Value) -> Reply {
    let count = match request.path.split_once("items=") {
        Some((_, items)) => items.split("%2C").count(),
        None => request.checks().len(),
    };
    Reply::Complete(200, String::new(), json!({"results": vec![result; count]}).to_string())
}

fn find(request: &ReceivedRequest) -> Reply {
    cancel(request, json!({"status": 200, "found": true}))
}

/// Starts a node, and a client that has cached the metered policy `api` and the unmetered policy `free`. Later checks
/// fail with `code`, and `respond` gets the cancellations.
async fn start(
    code: &'static str,
    fallback: Fallback,
    respond: impl Fn(usize, &ReceivedRequest) -> Reply + Send + Sync + 'static,
) -> (FakeNode, Client) {
    Unbilled::capture();
    let node = FakeNode::start(move |index, request| match request.path.as_str() {
        _ if index < 2 => {
            let rate = json!({"name": "rate", "requests": 100, "windowMs": 60_000});
            let calls = json!({"name": "calls", "requests": 9, "period": "month", "metered": true});
            let mut body: Value = serde_json::from_str(ALLOWED).unwrap();
            body["policies"] =
                json!([{"type": "api", "limits": [rate, calls]}, {"type": "free", "limits": [rate]}]);
            Reply::Complete(200, String::new(), body.to_string())
        }
        "/check/batch" => problem(503, code, NO_RETRY),
        "/charge/batch" => Reply::Complete(200, String::new(), accept(request)),
        _ => respond(index, request),
    })
    .await;
    let builder = Client::builder([&node.endpoint]).timeout(LONG).token("first");
    let client = builder.fallback(fallback).build().unwrap();
    for type_ in ["api", "free"] {
        client.check(Check::new("a", type_)).await.unwrap();
    }
    (node, client)
}

fn list_paths(node: &FakeNode) -> Vec<String> {
    node.requests().into_iter().skip(2).map(|request| request.path).collect()
}

/// Returns the type and the cost of each denied check of `identifier` that is logged as possibly billed.
fn list_denials(identifier: &str) -> Vec<Value> {
    let lines = Unbilled::capture().find("tallykeep: a denied check may be billed");
    let checks = lines.iter().map(|line| &line["subject"]);
    let own = checks.filter(|check| check["identifier"] == identifier && check["time"].is_u64());
    own.map(|check| json!([check["type"], check["cost"]])).collect()
}

#[tokio::test]
async fn one_request_cancels_the_denied_checks_of_a_batch_that_may_be_metered() {
    for fallback in [Fallback::Local, Fallback::Deny] {
        let (node, client) = start("unknown_outcome", fallback, |_, request| find(request)).await;
        let check = |type_| Check::new("cancelled", type_);
        let checks = [
            check("api").cost(5),
            check("free"),
            check("own").limits(Limit::new(9, 1_000)),
            check("uncached"),
            check("api").cost(0),
            check("uncached").cost(0),
            check("api").cost([("rate", 1)]),
            check("api").cost([("calls", 1)]),
        ];
        let decisions = join_all(checks.map(|check| client.check(check))).await;
        assert!(!decisions[0].as_ref().unwrap().allowed);
        client.set_token("second").unwrap();
        assert!(client.flush().await);
        assert_eq!(list_paths(&node), ["/check/batch", "/check/batch/cancel?items=0%2C3%2C7"]);
        let [.., sent, cancellation] = &node.requests()[..] else { unreachable!() };
        assert_eq!((&sent.headers, &sent.body), (&cancellation.headers, &cancellation.body));
        assert!(list_denials("cancelled").is_empty());
    }
}

#[tokio::test]
async fn atomic_check_is_cancelled_whole_and_only_its_metered_checks_are_logged() {
    let reject = |_, _: &_| problem(404, "not_found", "");
    let (node, client) = start("unknown_outcome", Fallback::Local, reject).await;
    let checks = ["free", "api", "uncached"].map(|type_| Check::new("atomic", type_).cost(5));
    assert!(!client.check_all(&checks).await.unwrap().allowed);
    assert!(client.flush().await);
    assert_eq!(list_paths(&node), ["/check/batch", "/check/batch/cancel"]);
    assert_eq!(list_denials("atomic"), [json!(["api", 5]), json!(["uncached", 5])]);
}

#[tokio::test]
async fn check_is_not_cancelled_if_it_was_not_applied_or_the_caller_can_retry_it() {
    for (code, fallback, key) in [
        ("no_leader", Fallback::Local, None),
        ("unknown_outcome", Fallback::Local, Some("own")),
        ("unknown_outcome", Fallback::Fail, None),
    ] {
        let (node, mut client) = start(code, fallback, |_, request| find(request)).await;
        if let Some(key) = key {
            client = client.with_idempotency_key(key).unwrap();
        }
        let checks = [Check::new("left alone", "api")];
        drop(tokio::join!(client.check(checks[0].clone()), client.check_all(&checks)));
        assert!(client.flush().await);
        assert!(list_paths(&node).iter().all(|path| path == "/check/batch"));
        assert!(list_denials("left alone").is_empty());
    }
}

#[tokio::test]
async fn allowed_check_is_charged_once_its_retried_cancellation_is_acknowledged() {
    let (node, client) = start("unknown_outcome", Fallback::Allow, |index, request| match index {
        3 => problem(503, "no_leader", NO_RETRY),
        _ => cancel(request, json!({"status": 200, "found": false})),
    })
    .await;
    assert!(client.check(Check::new("served", "api").cost(5)).await.unwrap().allowed);
    assert!(client.flush().await);
    let paths = ["/check/batch", "/check/batch/cancel", "/check/batch/cancel", "/charge/batch"];
    assert_eq!(list_paths(&node), paths);
    assert_eq!(node.requests()[5].items("charges")[0]["cost"], 5);
    assert!(list_doubtful_costs("served").is_empty());
}

#[tokio::test]
async fn failed_cancellation_is_logged_and_its_check_is_not_charged() {
    type Script = fn(usize, &ReceivedRequest) -> Reply;
    let failures: [(_, Script); _] = [
        ("older node", |_, _| problem(404, "not_found", "")),
        ("no switch", |_, _| problem(503, "not_yet_supported", "")),
        ("long key", |_, _| problem(400, "not_cancellable", "")),
        ("item", |_, request| cancel(request, json!({"status": 403, "code": "scope_missing"}))),
        ("partial refund", |_, request| {
            cancel(request, json!({"status": 200, "found": true, "unrefunded": 2}))
        }),
    ];
    join_all(failures.map(async |(name, respond)| {
        for (fallback, cost) in [(Fallback::Local, 5), (Fallback::Allow, 7)] {
            let (node, client) = start("unknown_outcome", fallback, respond).await;
            client.check(Check::new(name, "api").cost(cost)).await.unwrap();
            assert!(client.flush().await);
            assert_eq!(list_paths(&node), ["/check/batch", "/check/batch/cancel"], "{name}");
        }
        assert_eq!(list_denials(name), [json!(["api", 5])], "{name}");
        assert_eq!(list_doubtful_costs(name), [7], "{name}");
    }))
    .await;
}

#[tokio::test]
async fn denied_check_is_logged_if_the_outage_outlasts_its_key() {
    Unbilled::capture();
    let node = FakeNode::start(|_, _| problem(503, "unknown_outcome", NO_RETRY)).await;
    // The last ten seconds of the key are not used.
    let builder = Client::builder([&node.endpoint]).timeout(Duration::from_secs(13));
    let client = builder.key_margin(Duration::ZERO).build().unwrap();
    client.check(Check::new("outlasted", "api")).await.unwrap();
    assert!(client.flush().await);
    assert_eq!(list_denials("outlasted"), [json!(["api", 1])]);
}

#[test]
fn denied_check_is_logged_if_the_runtime_shuts_down_first() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (_node, client) = start("unknown_outcome", Fallback::Local, |_, _| Reply::Hang).await;
        client.check(Check::new("shut down", "api")).await.unwrap();
        assert!(list_denials("shut down").is_empty());
    });
    drop(runtime);
    assert_eq!(list_denials("shut down"), [json!(["api", 1])]);
}
