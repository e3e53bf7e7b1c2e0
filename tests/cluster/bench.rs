//! Tests `tallykeep bench` against three real nodes: the summary accounts for every request, and matches
//! the cluster's state.

use std::net::TcpListener;

use serde_json::{Value, json};

use crate::support::{TestCluster, run};

/// Runs `tallykeep bench` against `cluster`. Asserts that the command succeeds, and returns its
/// JSON summary.
async fn bench(cluster: &TestCluster, arguments: &[&str]) -> Value {
    let mut all = vec!["bench", "--json"];
    all.extend(arguments);
    for id in cluster.ids() {
        all.extend(["--endpoint", cluster.api().url(id)]);
    }
    let (code, stdout, stderr) = run(&all).output().await;
    assert_eq!(code, Some(0), "{stdout}\n{stderr}");
    let summary: Value = serde_json::from_str(&stdout).expect("a summary in JSON");
    assert_eq!(summary["invalid"], 0, "{summary}");
    assert_eq!(summary["nodes"], 3);
    summary
}

/// Returns the number at a JSON pointer in `summary`.
fn number(summary: &Value, pointer: &str) -> u64 {
    let value = summary.pointer(pointer).and_then(Value::as_u64);
    value.unwrap_or_else(|| panic!("no number at {pointer}: {summary}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bench_summary_reports_the_exact_numbers_of_requests_responses_and_denials() {
    let cluster = TestCluster::start().await;

    // Ten identifiers with a limit of 50 each allow 500 of the 2,000 requests, so 1,500 must be
    // denied.
    let arguments = ["--requests-total", "2000", "--connections", "32", "--identifiers", "10"];
    let limit = ["--limit", "50/24h", "--distribution", "sequential"];
    let checks = bench(&cluster, &[&arguments[..], &limit].concat()).await;
    assert_eq!(number(&checks, "/requests"), 2000);
    let check = &checks["operations"]["check"];
    assert_eq!(check["denied"], 1500);
    assert_eq!((&check["responses"], &check["errors"]), (&json!(2000), &json!(0)));
    assert!(checks["operations"].get("log").is_none(), "{checks}");

    let logs = bench(&cluster, &["--requests-total", "300", "--mix", "log=1"]).await;
    assert_eq!(number(&logs, "/operations/log/responses"), 300);
    let export = cluster.api().get(1, "/export?format=ndjson").await.text();
    let entries: Vec<Value> =
        export.lines().map(|line| serde_json::from_str(line).expect("an entry")).collect();
    assert_eq!(entries.len(), 300);
    for entry in &entries {
        assert_eq!(entry["details"].to_string().len(), 300, "{entry}");
    }

    // Run a mix of all operations at a fixed rate.
    let arguments = ["--requests-total", "900", "--mix", "check=3,log=2,query=1", "--rate", "600"];
    let zipf = ["--distribution", "zipf", "--identifiers", "50"];
    let mixed = bench(&cluster, &[&arguments[..], &zipf].concat()).await;
    let operations = ["check", "log", "query"].map(|name| &mixed["operations"][name]);
    for operation in operations {
        assert_eq!(operation["responses"], operation["requests"], "{mixed}");
        assert!(operation["responses"].as_u64() > Some(0), "{mixed}");
        assert!(operation["p50_ms"].as_f64() <= operation["p99_9_ms"].as_f64(), "{mixed}");
    }
    let sum: u64 = operations.iter().filter_map(|operation| operation["requests"].as_u64()).sum();
    assert_eq!((sum, number(&mixed, "/requests"), number(&mixed, "/unsent")), (900, 900, 0));
    // At 600 requests per second, the 900th request is due after 1,498 ms, so the run cannot be shorter.
    assert!(mixed["elapsed_ms"].as_f64() > Some(1498.0), "{mixed}");

    cluster.assert_equal_state().await;
}

#[tokio::test]
async fn bench_reports_unreachable_endpoints() {
    let free =
        TcpListener::bind("127.0.0.1:0").expect("a port").local_addr().expect("a local address");
    let endpoint = format!("http://{free}");
    let (code, stdout, stderr) = run(&["bench", "--endpoint", &endpoint]).output().await;
    assert_eq!((code, stdout.as_str()), (Some(3), ""));
    let expected = format!("cannot connect to any node at {free}: ");
    assert!(stderr.contains(&expected), "{stderr}");
}
