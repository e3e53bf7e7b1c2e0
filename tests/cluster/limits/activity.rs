//! Tests `/admin/activity`, which counts the checks and ranks the denials of the whole cluster.

use serde_json::{Value, json};

use super::soft::field;
use crate::support::{Api, TestCluster, run};

/// Returns each node's id with its allowed and denied checks, the missing nodes, and each ranked identifier with its
/// denials.
async fn summarize(api: &Api, node: u64) -> Value {
    let body = api.get_json(node, "/admin/activity").await;
    let select = |list: &str, fields: &[&str]| -> Value {
        let row = |item: &Value| Value::from_iter(fields.iter().map(|field| item[field].clone()));
        body[list].as_array().unwrap().iter().map(row).collect()
    };
    json!({
        "nodes": select("nodes", &["node", "allowed", "denied"]),
        "missing": body["missingNodes"],
        "limiters": select("limiters", &["identifier", "denied"]),
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_counts_all_kinds_of_checks_on_all_reachable_nodes() {
    let mut cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    cluster.command_ok("policy put web/open 100/1h").await;
    cluster.command_ok("policy put web/closed 0/1h").await;
    for key in ["open", "closed"] {
        let check = json!({"type": format!("web/{key}"), "identifier": key});
        for (node, path, body) in [
            (1, "/check", check.clone()),
            (1, "/reserve", check.clone()),
            (2, "/check/batch", json!({"checks": [check, check]})),
            (2, "/check/batch", json!({"checks": [check], "atomic": true})),
            (2, "/reserve", json!({"checks": [check]})),
        ] {
            api.post(node, path, body.to_string()).await;
        }
        let descriptor = field(1, [field(1, key), field(2, key)].concat());
        let message = [field(1, "web"), field(2, descriptor)].concat();
        let frame = [vec![0, 0, 0, 0, u8::try_from(message.len()).unwrap()], message].concat();
        api.post(3, "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit", frame).await;
    }
    for node in api.ids() {
        let expected = json!({"nodes": [[1, 2, 2], [2, 4, 4], [3, 1, 1]], "missing": [],
            "limiters": [["closed", 7]]});
        assert_eq!(summarize(&api, node).await, expected);
    }

    let read_start = async || {
        api.get_json(1, "/admin/activity").await["nodes"][2]["startTime"].as_u64().unwrap()
    };
    let first_start = read_start().await;
    cluster.kill(3);
    let expected = json!({"nodes": [[1, 2, 2], [2, 4, 4]], "missing": [3],
        "limiters": [["closed", 6]]});
    assert_eq!(summarize(&api, 1).await, expected);
    let (code, stdout, stderr) = run(&["objects", "top", "--endpoint", api.url(1)]).output().await;
    assert!(code == Some(0) && stdout.contains("\n6 "), "{stdout}{stderr}");
    assert!(stderr.contains("node 3 did not respond"), "{stderr}");

    cluster.restart(3);
    cluster.wait_ready_one(3).await;
    let restarted = api.get_json(3, "/admin/activity").await["nodes"][2].clone();
    assert_eq!((&restarted["node"], &restarted["denied"]), (&json!(3), &json!(0)));
    assert!(restarted["startTime"].as_u64().unwrap() > first_start, "{restarted}");
}
