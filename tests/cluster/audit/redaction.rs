//! Redaction erases the text of exactly the selected entries, and leaves no copy of it on any node.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::audit::evidence::contains;
use crate::operations::backup::{backup, restore_nodes};
use crate::support::{Api, Setup, TestCluster, now_ms, wait_until};

/// The user name is random, so compression leaves it intact and the test can search the raw files
/// for it.
const USER: &str = "gX8vQpL2mZr7TkWd";
const TENANT: &str = "/do/AUDIT_LOGGER/name/tenant";
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn entry(user: &str) -> Value {
    json!({"type": "login", "action": "failed", "userId": user})
}

/// Runs `tallykeep redact`. Returns the exit code and the combined standard output and error.
async fn redact(cluster: &TestCluster, line: &str) -> (Option<i32>, String) {
    let (code, stdout, stderr) = cluster.command(&format!("redact --reason request {line}")).await;
    (code, stdout + &stderr)
}

async fn count(api: &Api, log: &str, user: &str) -> Value {
    let query = json!({"userId": user, "limit": 1000});
    api.query_at(1, &format!("{log}/query"), &query).await["count"].clone()
}

async fn import(api: &Api, id: &str, at_ms: u64) {
    let mut entry = entry(USER);
    entry["id"] = json!(id);
    entry["timestamp"] = json!(at_ms);
    api.import(json!([entry])).await;
}

async fn start_recording_reads() -> TestCluster {
    let mut cluster = TestCluster::prepare(crate::operations::tokens::with_tokens());
    for id in cluster.ids() {
        cluster.reconfigure(id, "[auth]", "[auth]\nrecord_reads = true");
        cluster.restart(id);
    }
    cluster.wait_ready().await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redaction_by_user_id_erases_the_matching_entries_from_all_audit_logs() {
    let cluster = start_recording_reads().await;
    let api = cluster.api();
    // Log more matching entries than a single Raft command can redact.
    let entries: Vec<_> = (0..500).map(|number| entry([USER, "bob"][number % 2])).collect();
    let batch = json!({"entries": entries}).to_string();
    assert_eq!(api.post(1, &format!("{TENANT}/log/batch"), batch).await.status, 200);
    // Taking a backup flushes the entries to a compressed file. The redaction must erase their text
    // from that file too.
    assert_eq!(api.get(1, "/admin/backup").await.status, 200);
    assert!(contains(&cluster.data(1).join("state"), USER));
    api.log(2, entry(USER).to_string()).await;
    let held_ms = now_ms() - 3 * DAY_MS;
    import(api, "held", held_ms).await;
    let hold = json!({"reason": "a case", "startTime": held_ms, "endTime": held_ms});
    api.put(1, "/admin/legal-holds/case", &hold).await;

    for filter in [
        json!({}),
        json!({"startTime": 0}),
        json!({"userId": ""}),
        json!({"details": {"email": ["a", ""]}}),
        json!({"userId": null, "type": "login"}),
        json!({"userId": USER, "log": null}),
        json!({"userid": USER, "type": "login"}),
        json!({"contains": USER, "mentions": true}),
    ] {
        let mut body = filter;
        body["reason"] = json!("a mistake");
        assert_eq!(api.post(1, "/admin/redactions", body.to_string()).await.status, 400, "{body}");
    }
    // Entries of this type exist only in the admin audit log, which is exempt from redaction.
    let body = json!({"type": "admin", "reason": "a cover-up"}).to_string();
    assert_eq!(api.post(1, "/admin/redactions", body).await.json()["redacted"], 0);

    let (_, output) = redact(&cluster, &format!("--user {USER} --dry-run")).await;
    assert!(output.contains("251 entries would be redacted. Legal holds keep 1 more"), "{output}");
    let is_row = |line: &str| line.split_whitespace().eq(["tenant", "250", "0"]);
    assert!(output.lines().any(is_row), "{output}");
    let (_, output) = redact(&cluster, &format!("tenant --user {USER} --dry-run")).await;
    assert!(output.contains("250 entries would be redacted. Legal holds keep 0 more"), "{output}");
    let (code, output) = redact(&cluster, &format!("--user {USER}")).await;
    assert!(code != Some(0) && output.contains("confirm with --yes"), "{output}");
    assert_eq!(count(api, TENANT, USER).await, 250);
    for path in ["userId=", "userid=", ""].map(|name| format!("/export?{name}{USER}")) {
        api.get(3, &path).await;
    }

    let (code, output) = redact(&cluster, &format!("--user {USER} --yes")).await;
    assert!(code == Some(1) && output.contains("251 entries were redacted"), "{output}");
    assert_eq!((count(api, TENANT, USER).await, count(api, "", USER).await), (json!(0), json!(1)));
    assert_eq!(count(api, TENANT, "bob").await, 250);
    assert_eq!(api.delete(1, "/admin/legal-holds/case").await.status, 200);
    let (code, output) = redact(&cluster, &format!("--user {USER} --yes")).await;
    assert!(
        code == Some(0) && output.starts_with("LOG") && output.contains("1 entries were"),
        "{output}"
    );

    let recorded = async |action: &str| {
        let path = "/do/AUDIT_LOGGER/name/tallykeep.system/query";
        api.query_at(1, path, &json!({"action": action, "limit": 1000})).await["entries"].take()
    };
    let summary = wait_until("one entry has the whole redaction", async || {
        let all = recorded("redactions.post").await;
        let mut details = all.as_array().unwrap().iter().map(|it| &it["details"]["what"]);
        let done = details.find(|summary| summary["dryRun"] == false && summary["redacted"] == 251);
        done.cloned().ok_or_else(|| all.to_string())
    })
    .await;
    assert_eq!((&summary["userId"], &summary["reason"]), (&json!("hidden"), &json!("request")));
    assert_eq!(recorded("redactions.get").await, json!([]), "polling is not recorded");
    for node in cluster.ids() {
        assert!(!contains(&cluster.data(node), USER), "the files of node {node}");
        assert!(!cluster.log(node).contains(USER), "the log of node {node}");
    }
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redaction_reports_the_remaining_mentions_of_a_user_and_can_erase_them_by_value() {
    let cluster = start_recording_reads().await;
    let api = cluster.api();
    let user = "o'neil$HOME";
    let mention =
        |text: &str| json!({"type": "t", "action": "a", "details": {"id": text}}).to_string();
    api.log(1, entry(user).to_string()).await;
    api.log(1, entry(&user.to_uppercase()).to_string()).await;
    api.log(1, mention(&format!("{user} paid with 4111111111111111."))).await;
    api.log_at(1, "/do/AUDIT_LOGGER/name/neil%20o/log", mention(user)).await;

    for redacted in [1, 0] {
        let (code, output) = redact(&cluster, &format!("--user {user} --yes")).await;
        assert!(output.contains(&format!("{redacted} entries were redacted")), "{output}");
        assert!(code == Some(1) && output.contains("2 entries of AUDIT_LOGGER still"), "{output}");
        let run_query = |query: &str| {
            let query = query.replacen("tallykeep", "\"$0\"", 1);
            let mut shell = Command::new("sh");
            shell.args(["-c", &query, env!("CARGO_BIN_EXE_tallykeep")]);
            let shown = shell.env("TALLYKEEP_TOKEN", api.token().unwrap()).output().unwrap();
            String::from_utf8_lossy(&shown.stdout).to_lowercase().matches("neil").count()
        };
        let queries = output.lines().filter(|line| line.contains("tallykeep query"));
        assert_eq!(queries.map(run_query).sum::<usize>(), 3, "{output}");
    }
    for option in ["--accept-mentions", "--type other", "--until 2020-01-01"] {
        let (code, output) = redact(&cluster, &format!("--user {user} --yes {option}")).await;
        assert_eq!(code, Some(0), "{option}: {output}");
    }
    let admin_log = "count --binding AUDIT_LOGGER --object tallykeep.system --contains neil";
    assert_eq!(cluster.command_ok(admin_log).await, "0\n");

    let page = api.query_at(1, "/query", &json!({"type": "login"})).await;
    let [id, token_id] = ["id", "writtenBy"].map(|name| page["entries"][0][name].as_str().unwrap());
    api.log(1, mention(&format!("a reply to {id}"))).await;
    let timestamp = page["entries"][0]["timestamp"].to_string();
    for (text, count) in
        [("4111111111111111", 1), (id, 2), (&id[..18], 1), (&token_id[1..], 0), (&timestamp, 0)]
    {
        let (_, output) = redact(&cluster, &format!("--contains {text} --dry-run")).await;
        assert!(output.contains(&format!("{count} entries would")), "{text}: {output}");
    }
    let (code, output) = redact(&cluster, &format!("--user {user} --mentions --yes")).await;
    assert!(code == Some(0) && output.contains("2 entries were redacted"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redaction_fails_while_a_usage_log_names_the_tenant_and_usage_then_warns_of_the_gap() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    cluster.command_ok("policy put api calls=10/day,metered").await;
    let charge =
        json!({"type": "api", "identifier": "42", "cost": 1, "time": now_ms() - 2 * DAY_MS});
    assert_eq!(api.post(1, "/charge", charge.to_string()).await.status, 200);
    for fields in [r#""tenant":42"#, r#""tenant":7,"userId":42,"details":{"amount":42}"#] {
        api.log(1, format!(r#"{{"type":"t","action":"a",{fields}}}"#)).await;
    }
    let (code, output) = redact(&cluster, "--tenant 42 --yes").await;
    assert!(code == Some(1) && output.contains("1 entries of tallykeep.usage still"), "{output}");
    assert!(!output.contains("of AUDIT_LOGGER"), "{output}");
    assert!(output.contains("--binding=tallykeep.usage --contains=42"), "{output}");
    assert_eq!(cluster.command("usage").await.2, "");

    let (code, output) =
        redact(&cluster, "--tenant 42 --yes --mentions --binding=tallykeep.usage").await;
    assert!(code == Some(0) && output.contains("1 entries were redacted"), "{output}");
    assert!(cluster.command("usage").await.2.contains("may be missing"));
    assert_eq!(cluster.command("usage --since 0s").await.2, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redactions_can_be_replayed_from_a_saved_ledger_after_a_restore() {
    let files = tempfile::tempdir().unwrap();
    let [file, ledger, bundle] =
        ["backup.tar", "ledger", "bundle"].map(|name| files.path().join(name));
    let (old, log) = (TestCluster::start_single().await, format!("{TENANT}/log"));
    old.api().log_at(1, &log, entry(USER).to_string()).await;
    backup(&old, 1, &file).await;
    old.api().log_at(1, &log, entry(USER).to_string()).await;
    assert_eq!(redact(&old, &format!("--user {USER} --yes")).await.0, Some(0));
    fs::write(&ledger, old.api().get(1, "/ledger").await.body).unwrap();
    fs::write(&bundle, old.api().get(1, "/ledger/tlog/bundle").await.body).unwrap();
    drop(old);

    let mut new = TestCluster::prepare(Setup::single(""));
    let output = restore_nodes(&mut new, &[1], &file).await;
    assert!(output.contains("redact --from-ledger"), "{output}");
    new.start_node(1).await;
    // Bob's entry takes a log position that was redacted in the old cluster. `--from-ledger`
    // repeats the old cluster's redactions, but must not erase Bob's entry.
    new.api().log_at(1, &log, entry("bob").to_string()).await;
    assert_eq!(count(new.api(), TENANT, USER).await, 1);
    for (copy, result) in [(bundle, "1 entries were redacted"), (ledger, "0 entries were redacted")]
    {
        let (code, output) = redact(&new, &format!("--from-ledger {}", copy.display())).await;
        assert!(code == Some(0) && output.contains(result), "{output}");
    }
    assert!(!contains(&new.data(1), USER));
    assert_eq!(count(new.api(), TENANT, "bob").await, 1);
    let (code, output) = redact(&new, &format!("--from-ledger {}", file.display())).await;
    assert!(code != Some(0) && output.contains("line 1: not an event"), "{output}");
    let (code, output) = redact(&new, "--from-ledger ledger --contains bob").await;
    assert!(code != Some(0) && output.contains("cannot be used with"), "{output}");
}
