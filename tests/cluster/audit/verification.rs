//! What `tallykeep verify` reports for the files of real nodes. The verifier's own tests cover forgeries.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::support::{Api, Setup, TestCluster, now_ms, run, wait_until};

const ENTRY: &str = r#"{"type":"t","action":"a"}"#;

/// Verifies the responses to these requests, which are sent in this order. Returns what is proven, or why not.
async fn verify(api: &Api, paths: &[&str]) -> Result<String, String> {
    let folder = tempfile::tempdir().unwrap();
    let mut arguments = vec!["verify".to_owned(), "--trust-policy".to_owned()];
    for (number, path) in (0..).zip(["/ledger/tlog/policy"].iter().chain(paths)) {
        let response = api.get(api.ids().cycle().nth(number).expect("a node"), path).await;
        if response.status != 200 {
            return Err(format!("{path}: {}", response.text()));
        }
        let file = folder.path().join(number.to_string());
        fs::write(&file, response.body).unwrap();
        arguments.push(file.to_str().unwrap().to_owned());
    }
    match run(&arguments.iter().map(String::as_str).collect::<Vec<_>>()).output().await {
        (Some(0), out, _) => Ok(out),
        (_, _, err) => Err(err),
    }
}

async fn assert_proven(api: &Api, paths: &[&str], said: &str) {
    let proven = verify(api, paths).await;
    assert!(proven.as_ref().is_ok_and(|out| out.contains(said)), "{paths:?}: {proven:?}");
}

/// Waits for an event of the ledger with this action, and a head of this size.
async fn recorded(api: &Api, action: &str, size: u64) -> Value {
    wait_until(&format!("the ledger has {action} with {size} entries"), async || {
        let text = api.get(1, "/ledger").await.text();
        let mut events = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        events
            .find(|it| it["action"] == action && it["details"]["size"] == size)
            .ok_or(text.clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ledger_gets_each_head_and_vouches_for_receipts_and_bundles() {
    let cluster = TestCluster::start_as(Setup::with("[ledger]\ninterval = \"1s\"")).await;
    let (api, ledger) = (cluster.api(), "/ledger/tlog/bundle");
    // Any client that may write entries can give a log the ledger's name.
    let log = "/do/AUDIT_LOGGER/name/ledger";
    let id = api.log_at(1, &format!("{log}/log"), ENTRY).await;
    let event = recorded(api, "head", 1).await;
    let (receipt, bundle) = (format!("{log}/proof?id={id}"), format!("{log}/tlog/bundle"));
    // The nodes sign a larger tree first.
    api.log_at(2, &format!("{log}/log"), r#"{"type":"t","action":"a","\ud800":[1e999],"id":7}"#)
        .await;
    assert_proven(api, &[&bundle], "/%6Cedger/").await;
    assert_proven(api, &[&receipt, ledger], "as number 1 of 1. Its text, its id and its time are as they were logged. The ledger recorded it at").await;
    assert_proven(api, &[&bundle, ledger], "The ledger vouches for it").await;
    let of_event = format!("/ledger/proof?id={}", event["id"].as_str().unwrap());
    assert_proven(api, &[&of_event], r#""action":"head""#).await;

    let redaction = json!({"id": id, "reason": "r"}).to_string();
    let response = api.post(3, "/admin/redactions/AUDIT_LOGGER/name/ledger", redaction).await;
    assert_eq!(response.status, 200, "{}", response.text());
    assert_proven(api, &[&receipt], "of the ledger has redacted its text").await;
    assert_proven(api, &[&bundle], "The texts of 1 were redacted").await;
    assert_proven(api, &[&receipt, &bundle, ledger], "The texts of 1 were redacted").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_imported_entry_proves_its_import_and_not_its_date() {
    let cluster = TestCluster::start_single().await;
    let (api, at_ms) = (cluster.api(), (now_ms() / 86_400_000 - 20) * 86_400_000);
    for size in 1..=2 {
        let entry =
            json!({"id": format!("e{size}"), "timestamp": at_ms, "type": "t", "action": "a"});
        api.import(json!([entry])).await;
        recorded(api, "imported", size).await;
    }
    let receipt = format!("/proof?id=e1&timestamp={at_ms}");
    assert_proven(api, &[&receipt], "It was imported at").await;
    assert_proven(api, &[&receipt, "/ledger/tlog/bundle"], "It was imported at").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bundle_proves_that_its_first_entries_have_expired() {
    let cluster = TestCluster::start_as(Setup::single("retention = \"4s\"")).await;
    let (api, log) = (cluster.api(), "/do/AUDIT_LOGGER/name/tenant");
    let bundle = format!("{log}/tlog/bundle");
    api.log_at(1, &format!("{log}/log"), ENTRY).await;
    // As long as there are new entries, only the old ones expire.
    let logging = async {
        loop {
            sleep(Duration::from_millis(100)).await;
            api.log_at(1, &format!("{log}/log"), ENTRY).await;
        }
    };
    let proven = wait_until("the first entries have expired", async || {
        // This fails if the log has grown and got a head between the two files.
        let proven = verify(api, &[&bundle, "/ledger/tlog/bundle"]).await?;
        if proven.contains("have expired, by the ledger") { Ok(()) } else { Err(proven) }
    });
    tokio::select! {
        () = logging => {}
        () = proven => {}
    }
}
