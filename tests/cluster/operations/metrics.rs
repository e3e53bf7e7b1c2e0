//! Tests that `/metrics` reports each node's own work and exposes no client data.

use std::collections::BTreeMap;

use serde_json::json;

use crate::support::{Api, TestCluster, wait_until};

/// Returns a node's metric samples, keyed by their name and labels as exported.
async fn samples(api: &Api, id: u64) -> BTreeMap<String, f64> {
    let response = api.get(id, "/metrics").await;
    assert_eq!(response.status, 200);
    assert!(response.header("content-type").starts_with("text/plain; version=0.0.4"));
    let text = response.text();
    let samples = text.lines().filter(|line| !line.starts_with('#')).map(|line| {
        let (name, value) = line.rsplit_once(' ').expect("a name and a value");
        (name.to_owned(), value.parse::<f64>().expect("a number"))
    });
    samples.collect()
}

/// Sums the samples of the metric `name` that have every label in `labels`.
fn sum(samples: &BTreeMap<String, f64>, name: &str, labels: &[&str]) -> f64 {
    let is_match = |sample: &str| {
        let rest =
            sample.strip_prefix(name).filter(|rest| rest.is_empty() || rest.starts_with('{'));
        rest.is_some_and(|rest| labels.iter().all(|label| rest.contains(label)))
    };
    samples.iter().filter(|(sample, _)| is_match(sample)).map(|(_, value)| value).sum()
}

#[tokio::test]
async fn metrics_of_a_node_report_its_request_counts_and_its_raft_role() {
    let mut cluster = TestCluster::start().await;
    let leader = cluster.leader().await;
    let api = cluster.api();
    let node = cluster.follower().await;
    let before = samples(api, node).await;
    let identifier = "somebody-secret";
    api.check(node, identifier, 2, 600_000).await.assert_allowed(2, 1);
    api.check(node, identifier, 2, 600_000).await.assert_allowed(2, 0);
    for _ in 0..3 {
        api.check(node, identifier, 2, 600_000).await.assert_denied(2);
    }
    let object = format!("/do/AUDIT_LOGGER/name/{identifier}/log");
    api.log_at(node, &object, r#"{"type":"secret","action":"a"}"#).await;
    assert_eq!(api.get(node, "/secret").await.status, 404);
    assert_eq!(api.post(node, "/check", "{").await.status, 400);
    // Send a read, which makes the node apply all acknowledged writes before its metrics are compared.
    api.query(node, &json!({"limit": 1})).await;

    let after = samples(api, node).await;
    let increase =
        |name: &str, labels: &[&str]| sum(&after, name, labels) - sum(&before, name, labels);
    let requests = "tallykeep_http_requests_total";
    let check = [r#"binding="RATE_LIMITER""#, r#"class="RateLimiter""#, r#"endpoint="/check""#];
    let responses = |status| increase(requests, &[&check[..], &[status]].concat());
    assert_eq!(responses(r#"status="200""#), 2.0);
    assert_eq!(responses(r#"status="429""#), 3.0);
    assert_eq!(responses(r#"status="400""#), 1.0);
    assert_eq!(increase("tallykeep_http_request_seconds_count", &check), 6.0);
    assert_eq!(increase(requests, &[r#"binding="AUDIT_LOGGER""#, r#"endpoint="/log""#]), 1.0);
    assert_eq!(increase(requests, &[r#"endpoint="other""#, r#"status="404""#]), 1.0);
    assert_eq!(increase("tallykeep_checks_total", &[r#"outcome="allowed""#]), 2.0);
    assert_eq!(increase("tallykeep_checks_total", &[r#"outcome="rejected""#]), 1.0);
    assert_eq!(increase("tallykeep_checks_total", &[r#"outcome="denied""#]), 3.0);
    // This node proposed the two allowed checks and the audit entry to the Raft log.
    assert!(increase("tallykeep_proposal_queue_seconds_count", &[]) >= 3.0);
    assert!(increase("tallykeep_apply_seconds_count", &[]) >= 3.0);
    assert!(increase("tallykeep_raft_log_sync_seconds_count", &[]) >= 1.0);
    assert!(sum(&after, "tallykeep_http_connections", &[]) >= 1.0);
    for name in after.keys() {
        assert!(!name.contains("secret"), "{name}");
    }

    let leader_samples = samples(api, leader).await;
    assert!(sum(&leader_samples, "tallykeep_batch_seconds_count", &[]) >= 3.0);
    assert_eq!(sum(&leader_samples, "tallykeep_raft_role", &[r#"role="leader""#]), 1.0);
    assert_eq!(sum(&after, "tallykeep_raft_role", &[r#"role="follower""#]), 1.0);
    for node in cluster.ids().into_iter().filter(|node| *node != leader) {
        let label = format!("node=\"{node}\"");
        assert!(leader_samples.contains_key(&format!("tallykeep_raft_lag_entries{{{label}}}")));
    }
    assert!(!after.keys().any(|name| name.starts_with("tallykeep_raft_lag_entries")));
    for samples in [&leader_samples, &after] {
        assert_eq!(sum(samples, "tallykeep_ready", &[]), 1.0);
        assert_eq!(sum(samples, "tallykeep_health_finding", &[r#"finding="clock_skew""#]), 0.0);
        assert_eq!(sum(samples, "tallykeep_build_info", &[]), 1.0);
        assert_eq!(sum(samples, "tallykeep_raft_leader_id", &[]), leader as f64);
        assert!(sum(samples, "tallykeep_disk_free_bytes", &[]) > 0.0);
        assert!(samples.contains_key(r#"tallykeep_rocksdb_memtable_bytes{db="log"}"#));
        assert!(samples.contains_key(r#"tallykeep_state_rows{table="cell"}"#));
        assert!(sum(samples, "process_resident_memory_bytes", &[]) > 1e6);
    }

    // The remaining nodes report the killed leader as unreachable.
    cluster.kill(leader);
    let api = cluster.api();
    wait_until("the follower reports the lost leader", async || {
        let current = samples(api, node).await;
        let unreachable =
            sum(&current, "tallykeep_health_finding", &[r#"finding="peer_unreachable""#]);
        let leader_id = sum(&current, "tallykeep_raft_leader_id", &[]);
        let is_reported = unreachable == 1.0 && leader_id != leader as f64;
        is_reported
            .then_some(())
            .ok_or_else(|| format!("unreachable: {unreachable}, leader: {leader_id}"))
    })
    .await;
}
