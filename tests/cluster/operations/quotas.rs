//! Tests storage quotas. They limit the size of each object (a limiter or an audit log) and the
//! number of objects in each binding (a namespace such as `RATE_LIMITER`). Once a quota is reached,
//! new data is rejected, but existing data stays usable.

use serde_json::{Value, json};

use crate::support::{Api, Setup, TestCluster, check_body, run, wait_until};

const HOUR_MS: u64 = 3_600_000;
/// The smallest valid quota.
const BYTES_MAX: u64 = 65_536;
/// Each stored identifier or audit entry counts against the quota with its own size plus this
/// overhead.
const KEY_BYTES: u64 = 64;
const SHARED: &str = "/do/RATE_LIMITER/name/shared";

fn quotas(limiters: &str, audit: &str) -> String {
    format!(
        "quotas = [{{ binding = \"RATE_LIMITER\", {limiters} }}, \
         {{ binding = \"AUDIT_LOGGER\", {audit} }}]"
    )
}

fn small_quotas() -> String {
    let bytes = format!("object_max_bytes = {BYTES_MAX}");
    quotas(&format!("{bytes}, objects_max = 20"), &bytes)
}

/// Counts the occurrences of `text` in a node's log.
fn count_in_log(cluster: &TestCluster, id: u64, text: &str) -> usize {
    cluster.log(id).matches(text).count()
}

/// An identifier of 500 bytes.
fn identifier(number: u64) -> String {
    format!("{number:0500}")
}

/// The status and the error code of each result of a batch.
fn statuses_and_codes(response: &Value) -> Vec<(Option<u64>, Option<&str>)> {
    let results = response["results"].as_array().expect("results");
    results.iter().map(|result| (result["status"].as_u64(), result["code"].as_str())).collect()
}

/// Changes a binding's quota.
async fn set_quota(api: &Api, binding: &str, quota: Value) {
    let change = json!({"quotas": {binding: quota}}).to_string();
    let response = api.post(1, "/admin/settings", change).await;
    assert_eq!(response.status, 200, "{}", response.text());
}

/// Also checks that the exhausted quota is visible in the admin API, the metrics, the node's log
/// and the CLI.
#[tokio::test]
async fn limiter_at_its_storage_quota_rejects_new_identifiers() {
    let cluster = TestCluster::start_as(Setup::single(&small_quotas())).await;
    let api = cluster.api().clone();
    let capacity = BYTES_MAX / (KEY_BYTES + 500);
    let path = format!("{SHARED}/check");
    let check =
        async |number: u64| api.post(1, &path, check_body(&identifier(number), 2, HOUR_MS)).await;
    for number in 0..capacity {
        check(number).await.assert_allowed(2, 1);
    }
    let detail = check(capacity).await.problem(507, "object_full");
    assert!(detail.contains("object_max_bytes"), "{detail}");
    let object = api.get_json(1, "/admin/objects/RATE_LIMITER/name/shared?limit=1").await;
    let bytes = capacity * (KEY_BYTES + 500);
    assert_eq!((&object["keys"], &object["bytes"]), (&json!(capacity), &json!(bytes)));
    assert_eq!(object["maxBytes"], BYTES_MAX);
    let list = api.get_json(1, "/admin/objects?binding=RATE_LIMITER").await;
    assert_eq!(list["objects"][0]["bytes"], bytes, "{list}");
    let bindings = api.get_json(1, "/admin/bindings").await;
    let limiters = &bindings["bindings"][0];
    assert_eq!((&limiters["objects"], &limiters["bytes"]), (&json!(1), &json!(bytes)));
    assert_eq!(limiters["objectsMax"], 20);
    assert_eq!(limiters["objectMaxBytes"], BYTES_MAX);
    wait_until("the node reports the quota", async || {
        api.has_finding(1, "quota_reached").await.then_some(()).ok_or_else(String::new)
    })
    .await;
    let objects = r#"tallykeep_objects{binding="RATE_LIMITER"}"#;
    assert_eq!(api.metric(1, objects).await, Some(1.0));
    assert_eq!(count_in_log(&cluster, 1, "an object has nearly reached its quota"), 1);
    assert_eq!(count_in_log(&cluster, 1, "an object has reached its quota"), 1);

    let stdout = cluster.command_ok("objects bindings").await;
    let line = stdout.lines().find(|line| line.starts_with("RATE_LIMITER")).expect("a line");
    let words: Vec<_> = line.split_whitespace().collect();
    let bytes = (capacity * (KEY_BYTES + 500)).to_string();
    assert_eq!(words, ["RATE_LIMITER", "RateLimiter", "1", &bytes, "20", "65536"]);
    let stdout = cluster.command_ok("objects list --binding RATE_LIMITER").await;
    assert!(stdout.contains(" 99% "), "{stdout}");
}

/// The quota applies to both single checks and batches.
#[tokio::test]
async fn new_limiters_are_rejected_at_the_object_count_quota_until_it_is_raised() {
    let cluster = TestCluster::start_as(Setup::with(&small_quotas())).await;
    let api = cluster.api();
    let check = async |node: u64, name: &str| api.check(node, name, 9, HOUR_MS).await;
    for number in 0..20 {
        check(number % 3 + 1, &format!("u{number}")).await.assert_allowed(9, 8);
    }
    for node in api.ids() {
        let detail = check(node, "one more").await.problem(507, "objects_full");
        assert!(detail.contains("objects_max"), "{detail}");
    }
    let item = |name: &str| serde_json::from_str::<Value>(&check_body(name, 9, HOUR_MS)).unwrap();
    let batch = json!({"checks": [item("u4"), item("another"), item("u5"), item("u4")]});
    let results = api.post(3, "/check/batch", batch.to_string()).await.json();
    let statuses = statuses_and_codes(&results);
    let (ok, none) = (Some(200), None);
    assert_eq!(statuses, [(ok, none), (Some(507), Some("objects_full")), (ok, none), (ok, none)]);

    set_quota(api, "RATE_LIMITER", json!({"objectsMax": 99})).await;
    for node in api.ids() {
        check(node, &format!("new{node}")).await.assert_allowed(9, 8);
    }
    cluster.assert_equal_state().await;
}

#[tokio::test]
async fn audit_log_at_its_storage_quota_rejects_new_entries_but_stays_readable() {
    const PATH: &str = "/do/AUDIT_LOGGER/name/tenant";
    let cluster = TestCluster::start_as(Setup::single(&small_quotas())).await;
    let api = cluster.api();
    let entry = json!({"type": "t", "action": "a", "details": {"text": "x".repeat(4_000)}});
    let batch = json!({"entries": vec![entry.clone(); 20]}).to_string();
    let results = api.post(1, &format!("{PATH}/log/batch"), batch).await.json();
    let statuses = statuses_and_codes(&results);
    let accepted = statuses.iter().filter(|(status, _)| *status == Some(200)).count();
    // Each entry takes about 4,200 bytes, so about 15 fit in the 64 KiB quota.
    assert!((14..=16).contains(&accepted), "{statuses:?}");
    assert!(statuses[accepted..].iter().all(|status| *status == (Some(507), Some("object_full"))));
    let rejected = api.post(1, &format!("{PATH}/log"), entry.to_string()).await;
    rejected.problem(507, "object_full");
    let found = api.query_at(1, &format!("{PATH}/query"), &json!({"limit": 50})).await;
    assert_eq!(found["count"], accepted);
    let exported = api.get_json(1, &format!("{PATH}/export")).await;
    assert_eq!(exported["count"], accepted);
    // Log shippers send a batch as a plain JSON array, and get one status for the whole batch. The
    // status is 503 if only some entries fit, and 507 if none do.
    let array = json!(vec![entry.clone(); 20]).to_string();
    let send = async || api.post(1, "/do/AUDIT_LOGGER/name/shipped/log/batch", array.clone()).await;
    let detail = send().await.problem(503, "unknown_outcome");
    assert!(detail.starts_with(&format!("{accepted} of the entries are in the log")), "{detail}");
    send().await.problem(507, "object_full");
}

/// The admin audit log is exempt from quotas. Every admin action must be recorded there, so a full
/// log would lock operators out.
#[tokio::test]
async fn admin_actions_are_recorded_even_when_the_audit_quota_is_reached() {
    let bytes = format!("object_max_bytes = {BYTES_MAX}");
    let settings = quotas(&bytes, &format!("{bytes}, objects_max = 1"));
    let setup = Setup { nodes: 1, tokens: true, settings, ..Setup::default() };
    let cluster = TestCluster::start_as(setup).await;
    let api = cluster.api();
    let entry = r#"{"type":"t","action":"a"}"#;
    api.log_at(1, "/do/AUDIT_LOGGER/name/first/log", entry).await;
    api.post(1, "/do/AUDIT_LOGGER/name/second/log", entry).await.problem(507, "objects_full");
    // Each policy update writes two admin audit entries of about 300 bytes, so 200 updates exceed
    // the quota.
    for number in 0..200 {
        let policy = json!({"limits": {"requests": number, "windowMs": 1_000}});
        api.put(1, "/admin/policies/wix", &policy).await;
    }
    let path = "/admin/objects/AUDIT_LOGGER/name/tallykeep.system?limit=1";
    let record = api.get_json(1, path).await;
    assert!(record["bytes"].as_u64() > Some(BYTES_MAX), "{record}");
    assert!(record["keys"].as_u64() > Some(390), "{record}");
}

/// Entries must be imported in time order. The import must therefore stop at the first entry that
/// does not fit: if it stored a later, smaller entry, the skipped entry could never be imported.
#[tokio::test]
async fn import_stops_at_the_quota_and_resumes_after_it_is_raised() {
    let cluster = TestCluster::start_as(Setup::single(&small_quotas())).await;
    let api = cluster.api().clone();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("day.ndjson");
    let yesterday_ms = crate::support::now_ms() - 24 * HOUR_MS;
    let entries = (0..60_u64).map(|number| {
        // Alternate large and small entries, so that a small entry would still fit after a large
        // entry is rejected.
        let padding = "x".repeat(if number % 2 == 0 { 4_000 } else { 10 });
        let at_ms = yesterday_ms + number;
        let entry = json!({"id": format!("{number:032x}"), "timestamp": at_ms, "type": "t",
            "action": "a", "details": {"more": padding}});
        format!("{entry}\n")
    });
    std::fs::write(&file, entries.collect::<String>()).expect("a file");
    let import = async || {
        let file = file.to_str().expect("a UTF-8 path");
        let arguments = ["import", file, "--json", "--endpoint", api.url(1)];
        let (code, stdout, stderr) = run(&arguments).output().await;
        let summary: Value = serde_json::from_str(&stdout).expect("a summary");
        (code, summary, stderr)
    };
    let (code, summary, stderr) = import().await;
    assert_eq!((code, &summary["isComplete"]), (Some(1), &json!(false)), "{summary}{stderr}");
    let (imported, over_quota) =
        (summary["imported"].as_u64().unwrap(), summary["overQuota"].as_u64().unwrap());
    assert_eq!(
        (imported + over_quota, imported % 2),
        (60, 0),
        "the import must stop at the first rejection: {summary}"
    );
    assert!(over_quota > 1 && stderr.contains("object_max_bytes"), "{stderr}");
    let log = api.post(1, "/query", "{}").await.json();
    assert_eq!(log["count"], imported);

    set_quota(&api, "AUDIT_LOGGER", json!({"objectMaxBytes": BYTES_MAX * 10})).await;
    let (code, summary, stderr) = import().await;
    assert_eq!((code, &summary["isComplete"]), (Some(0), &json!(true)), "{summary}{stderr}");
    assert_eq!(
        (&summary["alreadyThere"], &summary["imported"]),
        (&json!(imported), &json!(over_quota))
    );
}

/// `tallykeep import` reaches the quota while it is still uploading the file. Its error message
/// must name the quota as the cause.
#[tokio::test]
async fn import_of_a_large_file_reports_the_exceeded_quota() {
    let cluster = TestCluster::start_as(Setup::single(&small_quotas())).await;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("day.ndjson");
    let yesterday_ms = crate::support::now_ms() - 24 * HOUR_MS;
    let entries = (0..2_000_u64).map(|number| {
        let details = json!({"more": "x".repeat(5_000)});
        let entry = json!({"id": format!("{number:032x}"), "timestamp": yesterday_ms + number,
            "type": "t", "action": "a", "details": details});
        format!("{entry}\n")
    });
    std::fs::write(&file, entries.collect::<String>()).expect("a file");
    let file = file.to_str().expect("a UTF-8 path");
    run(&["import", file, "--endpoint", cluster.api().url(1)]).fails(1, "object_max_bytes").await;
}
