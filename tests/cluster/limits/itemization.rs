//! Tests audit entries that are written together with a bill, and their sums.

use serde_json::{Value, json};

use crate::support::{Api, Setup, TestCluster};

const POLICY: &str = "policy put api tokens=100/year,metered";
const SUM: &str = "count --sum _billed.amounts.tokens";

fn build_debit(identifier: &str, cost: u64) -> Value {
    json!({"type": "api", "identifier": identifier, "cost": cost, "entry": {"details": {"order": cost}}})
}

async fn list_entries(api: &Api) -> Vec<Value> {
    let page = api.post(1, "/query", r#"{"order":"asc"}"#).await.json();
    page["entries"].as_array().unwrap().clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_counted_cost_has_one_entry_and_the_entries_add_up_to_the_bill() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    cluster.command_ok(POLICY).await;
    let post = async |path: &str, body: Value| api.post(1, path, body.to_string()).await;
    let key = r#""abandoned-check-1";ttl=60"#;
    for path in ["/check", "/check", "/check/cancel", "/check/cancel", "/check"] {
        api.post_with_key(1, path, key, build_debit("acme", 7).to_string()).await;
    }
    let checks = [0, 101, 10].map(|cost| build_debit("acme", cost));
    post("/check/batch", json!({"checks": checks})).await;
    for cost in [500, 3] {
        let checks = [build_debit("acme", 2), build_debit("globex", cost)];
        post("/check/batch", json!({"checks": checks, "atomic": true})).await;
    }
    let reserved = post("/reserve", json!({"type": "api", "identifier": "acme", "cost": 50})).await;
    let id = reserved.json()["reservation"].as_str().unwrap().to_owned();
    for _ in 0..2 {
        cluster.command_ok(&format!("reservation commit {id} --cost 20 --entry {{}}")).await;
    }
    post("/charge", build_debit("acme", 200)).await;
    cluster.command_ok(r#"refund acme --type api --amount 30 --entry {"action":"goodwill"}"#).await;

    let entries = list_entries(api).await;
    let amounts =
        entries.iter().map(|it| json!([it["action"], it["_billed"]["amounts"]["tokens"]]));
    let expected = json!([
        ["check", 7],
        ["check", -7],
        ["check", 10],
        ["check", 2],
        ["check", 3],
        ["commit", 20],
        ["charge", 200],
        ["goodwill", -30]
    ]);
    assert_eq!(Value::from_iter(amounts), expected);
    let period = &api.get_json(1, "/usage?identifier=acme").await["periods"][0];
    let billed = json!({"type": "api", "identifier": "acme", "amounts": {"tokens": -7}, "cancelled": true,
        "periods": {"tokens": {"startTime": period["startTime"], "endTime": period["endTime"]}}});
    assert_eq!(entries[1]["_billed"], billed);
    let sum = cluster.command_ok(&format!("{SUM} --detail _billed.identifier=acme")).await;
    assert_eq!((sum.trim(), &period["total"]), ("202", &json!(202)));
    let by_customer = cluster.command_ok(&format!("{SUM} --by _billed.identifier")).await;
    assert!(
        by_customer.lines().any(|row| row.contains("acme") && row.contains("202")),
        "{by_customer}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_client_can_forge_a_billed_amount_and_sums_are_exact() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let forged = r#""_billed":{"amounts":{"tokens":1}},"_billed#2":{"amounts":{"tokens":1}},"_billed.amounts.tokens":1"#;
    for (action, number) in
        [("a", "9007199254740993"), ("a", "2e0"), ("a", "1.5"), ("b", r#""3""#), ("b", "-4")]
    {
        let entry = format!(
            r#"{{"type":"t","action":"{action}",{forged},"details":{{"n":{number},{forged}}}}}"#
        );
        api.log_at(1, "/log", entry).await;
    }
    let (_, sum, note) = cluster.command(SUM).await;
    assert!(sum == "0\n" && note.contains("5 of 5 entries have no whole number"), "{sum}{note}");
    let table = cluster.command_ok("count --sum details.n --by action").await;
    let rows = Vec::from_iter(table.lines().map(|line| Vec::from_iter(line.split_whitespace())));
    assert_eq!(rows[1..], [["a", "3", "9007199254740995", "1"], ["b", "2", "-4", "1"]]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_its_form_nor_its_size_nor_a_full_log_lets_an_entry_cost_the_bill() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    cluster.command_ok(POLICY).await;
    cluster.command_ok("settings set --binding AUDIT_LOGGER --object-max-bytes 70000").await;
    let long = json!({"type": "t", "action": "a", "details": {"text": "x".repeat(69_700)}});
    api.log_at(1, "/log", long.to_string()).await;
    let many = Value::from_iter((0..999).map(|number| (format!("field{number}"), number)));
    for entry in [long, many, json!("text"), json!({"type": 7, "action": ""}), json!({})] {
        let charge = json!({"type": "api", "identifier": "acme", "entry": entry});
        assert_eq!(api.post(1, "/charge", charge.to_string()).await.status, 200, "{entry}");
    }
    assert!(list_entries(api).await[1..].iter().all(|entry| entry.to_string().len() < 4096));
    assert_eq!(cluster.command_ok(SUM).await, "5\n");
    assert_eq!(api.post(1, "/log", r#"{"type":"t","action":"a"}"#).await.status, 507);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_needs_the_rights_to_check_and_to_log() {
    let cluster = TestCluster::start_as(Setup { tokens: true, ..Setup::single("") }).await;
    cluster.command_ok(POLICY).await;
    for (name, options, status) in [
        ("check", "--scope check", 403),
        ("log", "--scope log", 403),
        ("bound", "--scope check --scope log --name-prefix api:", 403),
        ("both", "--scope check --scope log", 200),
    ] {
        let token = cluster.command_ok(&format!("tokens create {name} {options}")).await;
        let api = cluster.api().with_token(Some(token.trim()));
        let response = api.post(1, "/check", build_debit("acme", 1).to_string()).await;
        assert_eq!(response.status, status, "{name}");
    }
    assert_eq!(cluster.command_ok(SUM).await, "1\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_take_credits_into_account_and_select_days() {
    let cluster = TestCluster::start_single().await;
    cluster.command_ok(POLICY).await;
    for (identifier, credits) in [("rich", 100_000), ("poor", 10)] {
        cluster
            .command_ok(&format!("grants create api {identifier} tokens {credits} --grant-id a"))
            .await;
        cluster.command_ok(&format!("check {identifier} --type api --cost 99")).await;
    }
    let near = cluster.command_ok("usage --min-percent 90").await;
    assert!(near.contains("poor") && !near.contains("rich"), "{near}");

    cluster.command_ok("charge rich --type api --cost 300 --time 2d").await;
    let all = cluster.command_ok("usage rich --by-day --format csv").await;
    let row = all.lines().find(|row| row.ends_with(",300")).unwrap();
    let date = row.split(',').nth(3).unwrap();
    let day = cluster
        .command_ok(&format!("usage --by-day --format csv --since {date} --until {date}"))
        .await;
    assert_eq!(Vec::from_iter(day.lines().skip(1)), [row]);
}
