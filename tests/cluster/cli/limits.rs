//! Tests the `check` and `reset` commands.

use serde_json::Value;

use super::{run_against_urls, run_ok, stubs, tallykeep};
use crate::support::TestCluster;

pub async fn check_counts_once_and_reports_the_decision_in_its_exit_code(cluster: &TestCluster) {
    let check = ["check", "user-1", "--type", "wix", "--limit", "2/1h"];
    assert!(run_ok(cluster, &check).await.contains("\nremaining      1\n"));
    let json = [&check[..], &["--json"]].concat();
    let (code, response, stderr) = tallykeep(cluster, &[2], &json).await;
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
    let reset_ms =
        serde_json::from_str::<Value>(&response).expect("a response")["resetTime"].clone();
    assert_eq!(
        response,
        format!("{{\"allowed\":true,\"remaining\":0,\"resetTime\":{reset_ms}}}\n")
    );
    let (code, denied, stderr) = tallykeep(cluster, &[1, 2, 3], &check).await;
    assert_eq!((code, stderr.as_str()), (Some(1), ""));
    assert!(
        denied.starts_with("allowed        no\nreason         rate_limited\nremaining      0\n"),
        "{denied}"
    );
    assert!(denied.contains("\nretry after    "), "{denied}");
    let (code, response, _) = tallykeep(cluster, &[3], &json).await;
    assert_eq!(code, Some(1));
    assert!(response.starts_with("{\"allowed\":false,"), "{response}");

    let reset = ["reset", "user-1", "--type", "wix"];
    assert_eq!(run_ok(cluster, &reset).await, "reset\n");
    let reset = [&reset[..], &["--json"]].concat();
    let (code, response, _) = tallykeep(cluster, &[3], &reset).await;
    assert_eq!((code, response.as_str()), (Some(1), "{\"success\":true}\n"), "already reset");
    let key = [&json[..], &["--idempotency-key", "it's \"one\""]].concat();
    let first = run_ok(cluster, &key).await;
    assert!(first.contains("\"remaining\":1,"), "{first}");
    assert_eq!(run_ok(cluster, &key).await, first, "the response is replayed");
    assert!(run_ok(cluster, &json).await.contains("\"remaining\":0,"));
}

pub async fn check_and_reset_accept_an_object_name(cluster: &TestCluster) {
    let limit = ["--limit", "5/1h", "--json"];
    let object = ["--binding", "RATE_LIMITER", "--object", "a/b %2F?é"];
    let check = [&["check", "u"], &limit[..], &object].concat();
    assert!(run_ok(cluster, &check).await.contains("\"remaining\":4,"));
    // Send a second check over HTTP. It must see the first check's count, which proves that the
    // command encoded the object name correctly.
    let path = "/do/RATE_LIMITER/name/a%2Fb%20%252F%3F%C3%A9/check";
    let body = r#"{"identifier":"u","config":{"requests":5,"windowMs":3600000}}"#;
    cluster.api().post(2, path, body).await.assert_allowed(5, 3);
    let reset = [&["reset", "u"], &object[..]].concat();
    run_ok(cluster, &reset).await;
    assert!(run_ok(cluster, &check).await.contains("\"remaining\":4,"));
    let plain = [&["check", "u"], &limit[..]].concat();
    assert!(run_ok(cluster, &plain).await.contains("\"remaining\":4,"), "a separate count");
}

/// The first node applies the check, but its response is lost. The command retries on another node,
/// which must not count the check again.
pub async fn a_retry_at_another_node_counts_once(cluster: &TestCluster) {
    let lossy = stubs::lossy(cluster.api().url(1)).await;
    let check = ["check", "lost", "--limit", "5/1h", "--json"];
    let urls = [lossy.url(), cluster.api().url(2)];
    let (code, response, stderr) = run_against_urls(&urls, &check).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(lossy.dropped_responses(), 1);
    assert!(response.contains("\"remaining\":4,"), "{response}");
    assert!(run_ok(cluster, &check).await.contains("\"remaining\":3,"), "counted once");

    // With no other node to try, the command fails and prints its idempotency key, so that the user
    // can retry safely.
    let check = [&check[..], &["--timeout", "1s"]].concat();
    let (code, response, stderr) = run_against_urls(&[lossy.url()], &check).await;
    assert_eq!((code, response.as_str()), (Some(3), ""));
    let rest = stderr.split_once("--idempotency-key ").expect("a key").1;
    let key = rest.split_once(' ').expect("a key").0;
    let retry = [&check[..], &["--idempotency-key", key]].concat();
    let (code, _, stderr) = run_against_urls(&urls[1..], &retry).await;
    // The retry uses the printed idempotency key, so it must succeed without being counted again.
    assert_eq!(code, Some(0), "{stderr}");
    assert!(run_ok(cluster, &check).await.contains("\"remaining\":1,"), "counted once");
}
