//! `check` and `reset`.

use serde_json::Value;

use super::{asking, run_ok, stubs, tallykeep};
use crate::support::TestCluster;

pub async fn a_check_is_counted_once_and_its_exit_code_is_the_verdict(cluster: &TestCluster) {
    let check = ["check", "user-1", "--type", "wix", "--limit", "2/1h"];
    assert!(run_ok(cluster, &check).await.contains("\nremaining      1\n"));
    let json = [&check[..], &["--json"]].concat();
    let (code, response, complaint) = tallykeep(cluster, &[2], &json).await;
    assert_eq!((code, complaint.as_str()), (Some(0), ""));
    let reset_ms =
        serde_json::from_str::<Value>(&response).expect("a response")["resetTime"].clone();
    assert_eq!(
        response,
        format!("{{\"allowed\":true,\"remaining\":0,\"resetTime\":{reset_ms}}}\n")
    );
    let (code, refused, complaint) = tallykeep(cluster, &[1, 2, 3], &check).await;
    assert_eq!((code, complaint.as_str()), (Some(1), ""));
    assert!(refused.starts_with("allowed        no\nremaining      0\n"), "{refused}");
    assert!(refused.contains("\nretry after    "), "{refused}");
    let (code, response, _) = tallykeep(cluster, &[3], &json).await;
    assert_eq!(code, Some(1));
    assert!(response.starts_with("{\"allowed\":false,"), "{response}");

    let reset = ["reset", "user-1", "--type", "wix"];
    assert_eq!(run_ok(cluster, &reset).await, "reset\n");
    let reset = [&reset[..], &["--json"]].concat();
    let (code, response, _) = tallykeep(cluster, &[3], &reset).await;
    assert_eq!((code, response.as_str()), (Some(1), "{\"success\":true}\n"), "nothing is left");
    let key = [&json[..], &["--idempotency-key", "it's \"one\""]].concat();
    let first = run_ok(cluster, &key).await;
    assert!(first.contains("\"remaining\":1,"), "{first}");
    assert_eq!(run_ok(cluster, &key).await, first, "it was counted before");
    assert!(run_ok(cluster, &json).await.contains("\"remaining\":0,"));
}

pub async fn a_limiter_can_be_named(cluster: &TestCluster) {
    let limit = ["--limit", "5/1h", "--json"];
    let at = ["--binding", "RATE_LIMITER", "--object", "a/b %2F?é"];
    let check = [&["check", "u"], &limit[..], &at].concat();
    assert!(run_ok(cluster, &check).await.contains("\"remaining\":4,"));
    // Exactly this object has counted the check.
    let path = "/do/RATE_LIMITER/name/a%2Fb%20%252F%3F%C3%A9/check";
    let body = r#"{"identifier":"u","config":{"requests":5,"windowMs":3600000}}"#;
    cluster.api().post(2, path, body).await.assert_allowed(5, 3);
    let reset = [&["reset", "u"], &at[..]].concat();
    run_ok(cluster, &reset).await;
    assert!(run_ok(cluster, &check).await.contains("\"remaining\":4,"));
    let plain = [&["check", "u"], &limit[..]].concat();
    assert!(run_ok(cluster, &plain).await.contains("\"remaining\":4,"), "of another object");
}

/// The first node applies the check, but its response is lost.
pub async fn a_retry_at_another_node_counts_once(cluster: &TestCluster) {
    let lossy = stubs::lossy(cluster.api().url(1)).await;
    let check = ["check", "lost", "--limit", "5/1h", "--json"];
    let urls = [lossy.url(), cluster.api().url(2)];
    let (code, response, complaint) = asking(&urls, &check).await;
    assert_eq!(code, Some(0), "{complaint}");
    assert_eq!(lossy.lost(), 1);
    assert!(response.contains("\"remaining\":4,"), "{response}");
    assert!(run_ok(cluster, &check).await.contains("\"remaining\":3,"), "counted once");

    // If there is no other node, the error names the idempotency key for a retry.
    let check = [&check[..], &["--timeout", "1s"]].concat();
    let (code, response, complaint) = asking(&[lossy.url()], &check).await;
    assert_eq!((code, response.as_str()), (Some(3), ""));
    let behind = complaint.split_once("--idempotency-key ").expect("a key").1;
    let key = behind.split_once(' ').expect("a key").0;
    let again = [&check[..], &["--idempotency-key", key]].concat();
    let (code, _, complaint) = asking(&urls[1..], &again).await;
    // The first request set a lifetime for the key, but it is the same key.
    assert_eq!(code, Some(0), "{complaint}");
    assert!(run_ok(cluster, &check).await.contains("\"remaining\":1,"), "counted once");
}
