//! Runs `tallykeep verify` on receipts (proofs of one entry) and bundles (verifiable exports of a
//! log) from real nodes. The verifier's unit tests cover forged files.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::support::{Api, Setup, TestCluster, now_ms, run, wait_until};

const ENTRY: &str = r#"{"type":"t","action":"a"}"#;

/// Downloads `paths` in order, and runs `tallykeep verify` on the files. Returns its report or the error message.
async fn verify(api: &Api, paths: &[&str]) -> Result<String, String> {
    let directory = tempfile::tempdir().unwrap();
    let mut arguments = vec!["verify".to_owned(), "--trust-policy".to_owned()];
    for (number, path) in (0..).zip(["/ledger/tlog/policy"].iter().chain(paths)) {
        let response = api.get(api.ids().cycle().nth(number).expect("a node"), path).await;
        if response.status != 200 {
            return Err(format!("{path}: {}", response.text()));
        }
        let file = directory.path().join(number.to_string());
        fs::write(&file, response.body).unwrap();
        arguments.push(file.to_str().unwrap().to_owned());
    }
    match run(&arguments.iter().map(String::as_str).collect::<Vec<_>>()).output().await {
        (Some(0), stdout, _) => Ok(stdout),
        (_, _, stderr) => Err(stderr),
    }
}

async fn assert_proven(api: &Api, paths: &[&str], expected: &str) {
    let proven = verify(api, paths).await;
    assert!(proven.as_ref().is_ok_and(|stdout| stdout.contains(expected)), "{paths:?}: {proven:?}");
}

/// Waits until the ledger contains an event with this `action` and Merkle tree `size`. Returns the
/// event.
async fn wait_ledger_event(api: &Api, action: &str, size: u64) -> Value {
    wait_until(&format!("the ledger has {action} with {size} entries"), async || {
        let text = api.get(1, "/ledger").await.text();
        let mut events = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        events
            .find(|event| event["action"] == action && event["details"]["size"] == size)
            .ok_or(text.clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inclusion_proofs_and_exported_logs_verify_against_the_root_hashes_in_the_audit_ledger() {
    let cluster = TestCluster::start_as(Setup::with("[ledger]\ninterval = \"1s\"")).await;
    let (api, ledger) = (cluster.api(), "/ledger/tlog/bundle");
    // Any writer can name an ordinary log `ledger`, so the verifier must not confuse that log with the cluster's
    // ledger.
    let log = "/do/AUDIT_LOGGER/name/ledger";
    let id = api.log_at(1, &format!("{log}/log"), ENTRY).await;
    let event = wait_ledger_event(api, "head", 1).await;
    let (receipt, bundle) = (format!("{log}/proof?id={id}"), format!("{log}/tlog/bundle"));
    // Log a second entry. The first entry must remain provable after the log has grown.
    api.log_at(2, &format!("{log}/log"), r#"{"type":"t","action":"a","\ud800":[1e999],"id":7}"#)
        .await;
    assert_proven(api, &[&bundle], "/%6Cedger/").await;
    assert_proven(api, &[&receipt, ledger], "as number 1 of 1. Its text, its id and its time are as they were logged. The ledger recorded it at").await;
    assert_proven(api, &[&bundle, ledger], "The ledger vouches for it").await;
    let event_receipt = format!("/ledger/proof?id={}", event["id"].as_str().unwrap());
    assert_proven(api, &[&event_receipt], r#""action":"head""#).await;

    let redaction = json!({"id": id, "reason": "r"}).to_string();
    let response = api.post(3, "/admin/redactions/AUDIT_LOGGER/name/ledger", redaction).await;
    assert_eq!(response.status, 200, "{}", response.text());
    assert_proven(api, &[&receipt], "of the ledger has redacted its text").await;
    assert_proven(api, &[&bundle], "The texts of 1 were redacted").await;
    assert_proven(api, &[&receipt, &bundle, ledger], "The texts of 1 were redacted").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_reports_the_import_time_of_an_imported_entry() {
    let cluster = TestCluster::start_single().await;
    let (api, at_ms) = (cluster.api(), (now_ms() / 86_400_000 - 20) * 86_400_000);
    for size in 1..=2 {
        let entry =
            json!({"id": format!("e{size}"), "timestamp": at_ms, "type": "t", "action": "a"});
        api.import(json!([entry])).await;
        wait_ledger_event(api, "imported", size).await;
    }
    let receipt = format!("/proof?id=e1&timestamp={at_ms}");
    assert_proven(api, &[&receipt], "It was imported at").await;
    assert_proven(api, &[&receipt, "/ledger/tlog/bundle"], "It was imported at").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_accepts_an_exported_log_whose_oldest_entries_have_expired() {
    let cluster = TestCluster::start_as(Setup::single("retention = \"4s\"")).await;
    let (api, log) = (cluster.api(), "/do/AUDIT_LOGGER/name/tenant");
    let bundle = format!("{log}/tlog/bundle");
    api.log_at(1, &format!("{log}/log"), ENTRY).await;
    // Keep logging, so that the log still has recent entries when its oldest entries expire.
    let logging = async {
        loop {
            sleep(Duration::from_millis(100)).await;
            api.log_at(1, &format!("{log}/log"), ENTRY).await;
        }
    };
    let proven = wait_until("the first entries have expired", async || {
        // This attempt fails, and is retried, if the ledger records a newer root hash between the two downloads.
        let proven = verify(api, &[&bundle, "/ledger/tlog/bundle"]).await?;
        if proven.contains("have expired, by the ledger") { Ok(()) } else { Err(proven) }
    });
    tokio::select! {
        () = logging => {}
        () = proven => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bindings_expire_by_their_own_retentions_and_holds_and_all_of_them_verify() {
    let directory = tempfile::tempdir().unwrap();
    let wrangler = directory.path().join("wrangler.toml");
    let bindings = r#"name = "local"
        durable_objects.bindings = [
            { name = "AUDIT_LOGGER", class_name = "AuditLogger" },
            { name = "BANK", class_name = "AuditLogger", script_name = "bank" },
            { name = "ALIAS", class_name = "AuditLogger", script_name = "bank" },
        ]"#;
    fs::write(&wrangler, bindings).unwrap();
    let cluster = TestCluster::start_as(Setup::single(&format!("wrangler = {wrangler:?}"))).await;
    let api = cluster.api();
    for command in [
        "settings set --binding BANK --retention 7years",
        "legal-hold put case --reason test --binding BANK",
    ] {
        let (code, _, asked) = cluster.command(command).await;
        assert!(code != Some(0) && asked.contains("BANK and ALIAS"), "{asked}");
        cluster.command_ok(&format!("{command} --yes")).await;
    }
    let (_, _, asked) = cluster.command("settings set --binding BANK --retention none").await;
    assert!(asked.contains("BANK and ALIAS will be deleted when they are 30d"), "{asked}");

    let mut bundles = Vec::new();
    for binding in ["BANK", "AUDIT_LOGGER"] {
        api.log_at(1, &format!("/do/{binding}/name/{binding}/log"), ENTRY).await;
        bundles.push(format!("/do/{binding}/name/{binding}/tlog/bundle"));
        assert_proven(api, &[bundles.last().unwrap(), "/ledger/tlog/bundle"], "Proven").await;
    }
    cluster.command_ok("settings set --retention 2s --yes").await;
    let has_expired = async || match api.get(1, &bundles[1]).await.status {
        404 => Ok(()),
        status => Err(format!("status {status}")),
    };
    wait_until("the log of the other binding has expired", has_expired).await;
    cluster.command_ok("legal-hold release case").await;
    assert_proven(api, &[&bundles[0], "/ledger/tlog/bundle"], "was changed from 30d").await;
}
