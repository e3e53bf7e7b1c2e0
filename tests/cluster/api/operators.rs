//! Tests `/healthz`, `/readyz` and `/admin`.

use serde_json::{Value, json};

use crate::support::TestCluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_its_health_and_the_cluster_state() {
    let cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    let leader = cluster.leader().await;
    api.log(1, r#"{"type":"t","action":"a"}"#).await;
    api.check(2, "u", 5, 600_000).await.assert_allowed(5, 4);
    cluster.assert_equal_state().await;

    let mut hashes = Vec::new();
    for node in api.ids() {
        for path in ["/healthz", "/readyz", "/admin/cluster", "/admin/hash"] {
            let response = api.get(node, path).await;
            assert_eq!(response.status, 200, "{path}");
            assert_eq!(response.header("content-type"), "application/json", "{path}");
            assert!(response.json().is_object(), "{path}");
        }
        let text = api.get(node, "/admin/cluster").await.text();
        let report: Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!((&report["id"], &report["leader"]), (&json!(node), &json!(leader)), "{text}");
        assert!(report["term"].as_u64() >= Some(1), "{text}");
        assert_field_order(&text, &["id", "leader", "term", "nodes", "stateHash"]);
        let nodes = report["nodes"].as_array().expect("nodes");
        assert_eq!(nodes.len(), 3);
        for (id, member) in (1..).zip(nodes) {
            assert_eq!(member["id"], id);
            assert_eq!(member["http"], api.url(id).trim_start_matches("http://"));
            assert!(member["peer"].as_str().is_some_and(|peer| peer.starts_with("127.0.0.1:")));
            assert_eq!(member["role"], if id == leader { "leader" } else { "follower" });
            assert!(member["lastLog"].as_u64() >= member["applied"].as_u64(), "{text}");
            assert!(member["applied"].as_u64() >= Some(1), "{text}");
            assert_eq!(member["ready"], true);
        }
        assert_field_order(
            &text,
            &["id\":1", "http", "peer", "role", "lastLog", "applied", "ready"],
        );
        assert!(report["stateHash"]["applied"].is_u64() && report["stateHash"]["hash"].is_string());
        hashes.push(report["stateHash"].clone());
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    // A write must change both the `stateHash` in `/admin/cluster` and the hash in `/admin/hash`.
    let content = api.get(1, "/admin/hash").await.json();
    api.check(3, "u", 5, 600_000).await.assert_allowed(5, 3);
    cluster.assert_equal_state().await;
    let changed = cluster.report(1).await.expect("a report")["stateHash"].clone();
    assert_ne!(changed["hash"], hashes[0]["hash"]);
    assert_ne!(api.get(2, "/admin/hash").await.json()["hash"], content["hash"]);
    assert!(changed["applied"].as_u64() > hashes[0]["applied"].as_u64());
}

/// Asserts that the JSON fields `names` appear in `text` in this order.
fn assert_field_order(text: &str, names: &[&str]) {
    let positions = names.iter().map(|name| text.find(&format!("\"{name}")));
    let positions: Option<Vec<_>> = positions.collect();
    assert!(positions.is_some_and(|positions| positions.is_sorted()), "{names:?} in {text}");
}
