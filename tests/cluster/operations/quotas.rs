//! Quotas limit the size of an object, and the number of objects of a binding. What is stored stays and keeps working.
//! Resets, windows that end, the retention and a larger quota free space.

use serde_json::{Value, json};

use crate::support::{Api, Setup, TestCluster, check_body, run, wait_until};

const LONG_MS: u64 = 3_600_000;
/// The smallest valid quota.
const BYTES_MAX: u64 = 65_536;
/// The bytes of a key in addition to its identifier or entry.
const KEY_BYTES: u64 = 64;
const SHARED: &str = "/do/RATE_LIMITER/name/shared";

fn quotas(limiters: &str, audit: &str) -> String {
    format!(
        "quotas = [{{ binding = \"RATE_LIMITER\", {limiters} }}, \
         {{ binding = \"AUDIT_LOGGER\", {audit} }}]"
    )
}

fn both() -> String {
    let bytes = format!("object_max_bytes = {BYTES_MAX}");
    quotas(&format!("{bytes}, objects_max = 20"), &bytes)
}

/// How often a text occurs in a node's log.
fn count_in_log(cluster: &TestCluster, id: u64, what: &str) -> usize {
    cluster.log(id).matches(what).count()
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

/// A full limiter rejects a new identifier, and the API, the metrics, the log and the commands report it.
#[tokio::test]
async fn a_limiter_that_has_reached_its_quota_is_reported() {
    let cluster = TestCluster::start_as(Setup::single(&both())).await;
    let api = cluster.api().clone();
    let room = BYTES_MAX / (KEY_BYTES + 500);
    let path = format!("{SHARED}/check");
    let check =
        async |number: u64| api.post(1, &path, check_body(&identifier(number), 2, LONG_MS)).await;
    for number in 0..room {
        check(number).await.assert_allowed(2, 1);
    }
    let detail = check(room).await.problem(507, "object_full");
    assert!(detail.contains("object_max_bytes"), "{detail}");
    let shown = api.get_json(1, "/admin/objects/RATE_LIMITER/name/shared?limit=1").await;
    let bytes = room * (KEY_BYTES + 500);
    assert_eq!((&shown["keys"], &shown["bytes"]), (&json!(room), &json!(bytes)));
    assert_eq!(shown["maxBytes"], BYTES_MAX);
    let list = api.get_json(1, "/admin/objects?binding=RATE_LIMITER").await;
    assert_eq!(list["objects"][0]["bytes"], bytes, "{list}");
    let bindings = api.get_json(1, "/admin/bindings").await;
    let limiters = &bindings["bindings"][0];
    assert_eq!((&limiters["objects"], &limiters["bytes"]), (&json!(1), &json!(bytes)));
    assert_eq!(limiters["objectsMax"], 20);
    assert_eq!(limiters["objectMaxBytes"], BYTES_MAX);
    wait_until("the node reports it", async || {
        api.has_finding(1, "quota_reached").await.then_some(()).ok_or_else(String::new)
    })
    .await;
    let objects = r#"tallykeep_objects{binding="RATE_LIMITER"}"#;
    assert_eq!(api.metric(1, objects).await, Some(1.0));
    assert_eq!(count_in_log(&cluster, 1, "an object has nearly reached its quota"), 1);
    assert_eq!(count_in_log(&cluster, 1, "an object has reached its quota"), 1);

    let out = cluster.command_ok("objects bindings").await;
    let line = out.lines().find(|line| line.starts_with("RATE_LIMITER")).expect("a line");
    let words: Vec<_> = line.split_whitespace().collect();
    let bytes = (room * (KEY_BYTES + 500)).to_string();
    assert_eq!(words, ["RATE_LIMITER", "RateLimiter", "1", &bytes, "20", "65536"]);
    let out = cluster.command_ok("objects list --binding RATE_LIMITER").await;
    assert!(out.contains(" 99% "), "{out}");
}

/// A binding rejects one object too many, alone and in a batch, until its quota is raised.
#[tokio::test]
async fn a_binding_has_its_objects_and_no_more() {
    let cluster = TestCluster::start_as(Setup::with(&both())).await;
    let api = cluster.api();
    let check = async |node: u64, name: &str| api.check(node, name, 9, LONG_MS).await;
    for number in 0..20 {
        check(number % 3 + 1, &format!("u{number}")).await.assert_allowed(9, 8);
    }
    for node in api.ids() {
        let detail = check(node, "one more").await.problem(507, "objects_full");
        assert!(detail.contains("objects_max"), "{detail}");
    }
    let item = |name: &str| serde_json::from_str::<Value>(&check_body(name, 9, LONG_MS)).unwrap();
    let batch = json!({"checks": [item("u4"), item("another"), item("u5"), item("u4")]});
    let results = api.post(3, "/check/batch", batch.to_string()).await.json();
    let told = statuses_and_codes(&results);
    let (ok, none) = (Some(200), None);
    assert_eq!(told, [(ok, none), (Some(507), Some("objects_full")), (ok, none), (ok, none)]);

    set_quota(api, "RATE_LIMITER", json!({"objectsMax": 99})).await;
    for node in api.ids() {
        check(node, &format!("new{node}")).await.assert_allowed(9, 8);
    }
    cluster.assert_equal_state().await;
}

#[tokio::test]
async fn a_full_shard_rejects_entries_and_can_be_read() {
    const PATH: &str = "/do/AUDIT_LOGGER/name/tenant";
    let cluster = TestCluster::start_as(Setup::single(&both())).await;
    let api = cluster.api();
    let entry = json!({"type": "t", "action": "a", "details": {"text": "x".repeat(4_000)}});
    let batch = json!({"entries": vec![entry.clone(); 20]}).to_string();
    let results = api.post(1, &format!("{PATH}/log/batch"), batch).await.json();
    let statuses = statuses_and_codes(&results);
    let taken = statuses.iter().filter(|(status, _)| *status == Some(200)).count();
    // Each has about 4,200 bytes.
    assert!((14..=16).contains(&taken), "{statuses:?}");
    assert!(statuses[taken..].iter().all(|told| *told == (Some(507), Some("object_full"))));
    let refused = api.post(1, &format!("{PATH}/log"), entry.to_string()).await;
    refused.problem(507, "object_full");
    let found = api.query_at(1, &format!("{PATH}/query"), &json!({"limit": 50})).await;
    assert_eq!(found["count"], taken);
    let exported = api.get_json(1, &format!("{PATH}/export")).await;
    assert_eq!(exported["count"], taken);
    // Log shippers send an array, and get one status for all entries.
    let array = json!(vec![entry.clone(); 20]).to_string();
    let send = async || api.post(1, "/do/AUDIT_LOGGER/name/shipped/log/batch", array.clone()).await;
    let detail = send().await.problem(503, "unknown_outcome");
    assert!(detail.starts_with(&format!("{taken} of the entries are in the log")), "{detail}");
    send().await.problem(507, "object_full");
}

/// No quota blocks operators, because their actions must be recorded.
#[tokio::test]
async fn what_is_done_is_recorded_where_the_audit_log_is_full() {
    let bytes = format!("object_max_bytes = {BYTES_MAX}");
    let settings = quotas(&bytes, &format!("{bytes}, objects_max = 1"));
    let setup = Setup { nodes: 1, tokens: true, settings, ..Setup::default() };
    let cluster = TestCluster::start_as(setup).await;
    let api = cluster.api();
    let entry = r#"{"type":"t","action":"a"}"#;
    api.log_at(1, "/do/AUDIT_LOGGER/name/first/log", entry).await;
    api.post(1, "/do/AUDIT_LOGGER/name/second/log", entry).await.problem(507, "objects_full");
    // 200 actions are 400 entries of some 300 bytes: more than the quota.
    for number in 0..200 {
        let policy = json!({"limits": {"requests": number, "windowMs": 1_000}});
        api.put(1, "/admin/policies/wix", &policy).await;
    }
    let path = "/admin/objects/AUDIT_LOGGER/name/tallykeep.system?limit=1";
    let record = api.get_json(1, path).await;
    assert!(record["bytes"].as_u64() > Some(BYTES_MAX), "{record}");
    assert!(record["keys"].as_u64() > Some(390), "{record}");
}

/// `tallykeep import` stops at the first entry that does not fit, and reports it. With a larger quota it continues,
/// because no smaller entry after that one has taken its place.
#[tokio::test]
async fn an_import_stops_at_the_quota_and_goes_on() {
    let cluster = TestCluster::start_as(Setup::single(&both())).await;
    let api = cluster.api().clone();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("day.ndjson");
    let yesterday_ms = crate::support::now_ms() - 24 * LONG_MS;
    let entries = (0..60_u64).map(|number| {
        // Large entries, and small ones that would still fit when the large ones do not.
        let more = "x".repeat(if number % 2 == 0 { 4_000 } else { 10 });
        let at_ms = yesterday_ms + number;
        let entry = json!({"id": format!("{number:032x}"), "timestamp": at_ms, "type": "t",
            "action": "a", "details": {"more": more}});
        format!("{entry}\n")
    });
    std::fs::write(&file, entries.collect::<String>()).expect("a file");
    let import = async || {
        let file = file.to_str().expect("a path of text");
        let arguments = ["import", file, "--json", "--endpoint", api.url(1)];
        let (code, told, complaints) = run(&arguments).output().await;
        let told: Value = serde_json::from_str(&told).expect("a summary");
        (code, told, complaints)
    };
    let (code, told, complaints) = import().await;
    assert_eq!((code, &told["isComplete"]), (Some(1), &json!(false)), "{told}{complaints}");
    let (imported, full) =
        (told["imported"].as_u64().unwrap(), told["overQuota"].as_u64().unwrap());
    assert_eq!((imported + full, imported % 2), (60, 0), "none behind the first: {told}");
    assert!(full > 1 && complaints.contains("object_max_bytes"), "{complaints}");
    let log = api.post(1, "/query", "{}").await.json();
    assert_eq!(log["count"], imported);

    set_quota(&api, "AUDIT_LOGGER", json!({"objectMaxBytes": BYTES_MAX * 10})).await;
    let (code, told, complaints) = import().await;
    assert_eq!((code, &told["isComplete"]), (Some(0), &json!(true)), "{told}{complaints}");
    assert_eq!((&told["alreadyThere"], &told["imported"]), (&json!(imported), &json!(full)));
}

/// The rest of the file is not sent.
#[tokio::test]
async fn an_import_of_a_large_file_says_why_it_stopped() {
    let cluster = TestCluster::start_as(Setup::single(&both())).await;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("day.ndjson");
    let yesterday_ms = crate::support::now_ms() - 24 * LONG_MS;
    let entries = (0..2_000_u64).map(|number| {
        let details = json!({"more": "x".repeat(5_000)});
        let entry = json!({"id": format!("{number:032x}"), "timestamp": yesterday_ms + number,
            "type": "t", "action": "a", "details": details});
        format!("{entry}\n")
    });
    std::fs::write(&file, entries.collect::<String>()).expect("a file");
    let file = file.to_str().expect("a path of text");
    run(&["import", file, "--endpoint", cluster.api().url(1)]).fails(1, "object_max_bytes").await;
}
