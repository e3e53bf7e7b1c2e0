//! Tests the record of denials, and the metrics of checks.

use serde_json::{Value, json};

use crate::support::{Api, Setup, TestCluster, wait_until};

const RECORD: &str = "?binding=tallykeep.denials";

/// Sends `count` checks of `type_` for each identifier, in batches.
async fn send_checks(api: &Api, type_: &str, identifiers: &[String], count: usize) {
    let checks = identifiers.iter().map(|it| json!({"type": type_, "identifier": it}));
    let checks = Vec::from_iter(checks.flat_map(|check| vec![check; count]));
    for batch in checks.chunks(500) {
        let response = api.post(1, "/check/batch", json!({"checks": batch}).to_string()).await;
        assert_eq!(response.status, 200);
    }
}

/// Has the nodes store their sums, as a redaction does before it searches.
async fn store_sums(cluster: &TestCluster) {
    cluster.command_ok("redact --user nobody --reason test --dry-run").await;
}

async fn count_denials(api: &Api, mut filter: Value) -> Value {
    filter["sum"] = json!("count");
    api.post(1, &format!("/count{RECORD}"), filter.to_string()).await.json()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denials_of_customers_outlast_a_flood_and_a_restart_and_the_flood_is_counted() {
    let mut cluster = TestCluster::start_single().await;
    cluster.command_ok("policy put api hour=1/1h").await;
    cluster.command_ok("policy put ip 0/1h").await;
    let name = |prefix: &str, count| Vec::from_iter((0..count).map(|it| format!("{prefix}{it}")));
    // Long names spend the budget on few sums, which an unoptimised node can store in the time that a stop allows.
    send_checks(cluster.api(), "ip", &name(&"f".repeat(250), 2_000), 1).await;
    send_checks(cluster.api(), "api", &name("customer-", 100), 3).await;
    cluster.terminate(1).await;
    cluster.start_node(1).await;

    let api = cluster.api();
    let customers = count_denials(api, json!({"type": "api", "by": "userId"})).await;
    assert_eq!(customers["counts"].as_array().unwrap().len(), 100);
    assert_eq!((&customers["sum"], customers.get("denialsLeftOut")), (&json!(200), None));
    let flood = count_denials(api, json!({"type": "ip", "action": "denied"})).await;
    let [stored, left_out] = ["sum", "denialsLeftOut"].map(|it| flood[it].as_u64().unwrap());
    assert_eq!(stored + left_out, 2_000);

    let listed = api.get_json(1, "/admin/denials?identifier=customer-7").await;
    let fields = ["name", "limit", "reason", "count"].map(|it| listed["denials"][0][it].clone());
    assert_eq!(json!(fields), json!(["api:customer-7", "hour", "rate_limited", 2]));
    let (_, _, warning) = cluster.command("query --binding tallykeep.denials --type ip").await;
    assert!(warning.contains(&format!("{left_out} denials of that time")), "{warning}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_stores_its_denials_if_all_stop_at_once() {
    let mut cluster = TestCluster::start().await;
    cluster.command_ok("policy put api 0/1h").await;
    for id in 1..=3 {
        let checks = json!({"checks": [{"type": "api", "identifier": "acme"}]});
        assert_eq!(cluster.api().post(id, "/check/batch", checks.to_string()).await.status, 200);
    }
    cluster.terminate_all().await;
    cluster.start_all().await;
    assert_eq!(count_denials(cluster.api(), json!({"type": "api"})).await["sum"], 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_lists_whom_each_limit_on_trial_would_have_denied() {
    let cluster = TestCluster::start_single().await;
    cluster.command_ok("policy put api low=1/1h,soft high=2/1h,soft").await;
    send_checks(cluster.api(), "api", &["ann".to_owned()], 5).await;
    send_checks(cluster.api(), "api", &["bob".to_owned()], 2).await;
    store_sums(&cluster).await;
    for (limit, expected) in
        [("low", json!([["ann", 4], ["bob", 1]])), ("high", json!([["ann", 3]]))]
    {
        let command = format!(
            "count --binding tallykeep.denials --action would_deny --detail limit={limit} --since 7d --by userId \
             --sum count --json"
        );
        let counts: Value = serde_json::from_str(&cluster.command_ok(&command).await).unwrap();
        let groups = counts["counts"].as_array().unwrap().iter();
        assert_eq!(Value::from_iter(groups.map(|it| json!([it["value"], it["sum"]]))), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redaction_erases_denials_that_are_still_in_memory_whatever_the_holds() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    cluster.command_ok("policy put api 0/1h").await;
    cluster.command_ok("legal-hold put case --reason test").await;
    for (node, identifier) in api.ids().flat_map(|node| [(node, "ann"), (node, "bob")]) {
        let check = json!({"type": "api", "identifier": identifier}).to_string();
        assert_eq!(api.post(node, "/check", check).await.status, 429);
    }
    cluster.command_ok("redact --user ann --reason test --yes").await;
    assert_eq!(api.get_json(2, "/admin/denials?identifier=ann").await["denials"], json!([]));
    assert_eq!(count_denials(api, json!({"userId": "bob"})).await["sum"], 3);
    assert!(!api.get(1, "/ledger").await.text().contains("redacted"));

    cluster.command_ok("settings set --denial-retention none").await;
    let is_empty = async || {
        let counts = count_denials(api, json!({})).await;
        if counts["total"] == 0 { Ok(()) } else { Err(counts.to_string()) }
    };
    wait_until("the record is deleted", is_empty).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_token_that_reads_everything_reads_denials_and_none_writes_or_proves_them() {
    let cluster = TestCluster::start_as(Setup { tokens: true, ..Setup::single("") }).await;
    for (name, options, status) in [
        ("all", "--scope read", 200),
        ("billing", "--scope billing", 403),
        ("tenant", "--scope read --tenant acme", 403),
        ("bound", "--scope read --binding AUDIT_LOGGER", 403),
    ] {
        let token = cluster.command_ok(&format!("tokens create {name} {options}")).await;
        let api = cluster.api().with_token(Some(token.trim()));
        for route in ["query", "count", "feed"] {
            let response = api.post(1, &format!("/{route}{RECORD}"), "{}").await;
            assert_eq!(response.status, status, "{name}, {route}");
        }
    }
    let entry = r#"{"type":"t","action":"a"}"#;
    cluster.api().post(1, &format!("/log{RECORD}"), entry).await.problem(403, "protected_object");
    let checkpoint = "/do/tallykeep.denials/name/2027-01-01/tlog/checkpoint";
    assert!(cluster.api().get(1, checkpoint).await.problem(404, "not_found").contains("evidence"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_stored_policies_become_labels_and_rejected_checks_are_counted() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    cluster.command_ok("policy put api hour=1/1h").await;
    let own = json!({"name": "chosen", "requests": 0, "windowMs": 1000});
    let checks = json!([
        {"type": "api", "identifier": "u"}, {"type": "api", "identifier": "u"},
        {"type": "api", "identifier": "u", "cost": {"chosen": 1}}, {"type": "chosen", "identifier": "u"}, 7,
        {"type": "chosen", "identifier": "u", "config": own},
    ]);
    api.post(1, "/check/batch", json!({"checks": checks}).to_string()).await;
    for (labels, count) in [
        (r#"limit="",outcome="allowed",reason="",type="api""#, 1.0),
        (r#"limit="hour",outcome="denied",reason="rate_limited",type="api""#, 1.0),
        (r#"limit="",outcome="rejected",reason="",type="api""#, 1.0),
        (r#"limit="",outcome="rejected",reason="",type="""#, 2.0),
        (r#"limit="",outcome="denied",reason="rate_limited",type="""#, 1.0),
    ] {
        let sample = format!("tallykeep_checks_total{{{labels}}}");
        assert_eq!(api.metric(1, &sample).await, Some(count), "{labels}");
    }
    assert!(!api.get(1, "/metrics").await.text().contains("chosen"));
}
