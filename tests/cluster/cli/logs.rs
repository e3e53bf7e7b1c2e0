//! Tests the `log`, `query` and `export` commands.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{run_against_urls, run_ok, stubs, tallykeep};
use crate::support::{TestCluster, now_ms, run_from, wait_until};

/// The number of lines in the batch file. It is large enough that both `log --batch` and
/// `query --all` need several requests.
const LINES: usize = 2500;

pub async fn log_stores_an_entry_verbatim(cluster: &TestCluster) {
    let details = r#"{"n":1.0e+2,"big":9007199254740993,"b":1,"a":2}"#;
    let log = [
        "log",
        "--type",
        "one",
        "--action",
        "made",
        "--user",
        "u-1",
        "--ip",
        "::1",
        "--details",
        details,
    ];
    let id = run_ok(cluster, &log).await;
    let found = run_ok(cluster, &["query", "--type", "one", "--json"]).await;
    let entry: Value = serde_json::from_str(&found).expect("an entry");
    let at_ms = entry["timestamp"].as_u64().expect("a time");
    assert_eq!(
        found,
        format!(
            r#"{{"id":"{}","timestamp":{at_ms},"type":"one","action":"made","userId":"u-1","ip":"::1","details":{details}}}"#,
            id.trim_end()
        ) + "\n"
    );
    for (filters, count) in [
        (&["--user", "u-1"][..], 1),
        (&["--user", "u-2"], 0),
        (&["--ip", "::1", "--action", "made", "--since", "1h", "--until", "now"], 1),
        (&["--since", "2000-01-01", "--until", "1h"], 0),
        (&["--since", &at_ms.to_string(), "--until", &at_ms.to_string()], 1),
        (&["--since", &at_ms.to_string(), "--until", &crate::support::iso(at_ms)[..10]], 1),
        (&["--since", &(at_ms + 1).to_string()], 0),
    ] {
        let query = [&["query", "--type", "one", "--json"], filters].concat();
        assert_eq!(run_ok(cluster, &query).await.lines().count(), count, "{filters:?}");
    }

    let shard = ["--binding", "AUDIT_LOGGER", "--object", "2001-02-03"];
    let log = [&["log", "--type", "two", "--action", "a", "--json"], &shard[..]].concat();
    let response: Value = serde_json::from_str(&run_ok(cluster, &log).await).expect("a response");
    assert_eq!(response["success"], true);
    let query = [&["query", "--json"], &shard[..]].concat();
    let entries = run_ok(cluster, &query).await;
    assert!(entries.contains(response["id"].as_str().expect("an id")), "{entries}");
    assert_eq!(entries.lines().count(), 1);
    let key = ["log", "--type", "once", "--action", "a", "--idempotency-key", "k"];
    assert_eq!(run_ok(cluster, &key).await, run_ok(cluster, &key).await);
    assert_eq!(run_ok(cluster, &["query", "--type", "once", "--json"]).await.lines().count(), 1);
}

pub async fn query_escapes_terminal_control_characters(cluster: &TestCluster) {
    let hostile = "root\u{202e}\u{200b}".to_owned();
    let details = "{\"t\":\"\\u001b[2J\",\"raw\":\"\u{202e}\"}";
    let log = ["log", "--type", "hostile", "--action", &hostile, "--details", details];
    run_ok(cluster, &log).await;
    let table = run_ok(cluster, &["query", "--type", "hostile", "--wide"]).await;
    assert!(table.starts_with("TIME  "), "{table}");
    assert!(table.contains(r"root\u{202e}\u{200b}"), "{table}");
    assert!(table.contains(r#"{"t":"\u001b[2J","raw":"\u{202e}"}"#), "{table}");
    let is_control =
        |c: char| c.is_control() && c != '\n' || ('\u{200b}'..='\u{202e}').contains(&c);
    assert!(!table.contains(is_control), "{table:?}");
    let json = run_ok(cluster, &["query", "--type", "hostile", "--json"]).await;
    assert!(json.contains(&hostile) && json.contains(details), "{json}");
}

pub async fn batch_lines_are_logged_in_order(cluster: &TestCluster, dir: &TempDir) {
    let mut text = String::new();
    for number in 0..LINES {
        text += &format!(r#"{{"type":"batch","action":"a","details":{{"n":{number}}}}}"#);
        text += if number % 2 == 0 { "\n" } else { "\r\n\n" };
    }
    let file = dir.path().join("lines.ndjson");
    fs::write(&file, &text).expect("a file");
    let mut log = vec!["log", "--batch", "-"];
    for node in cluster.ids() {
        log.extend(["--endpoint", cluster.api().url(node)]);
    }
    let input = || Stdio::from(File::open(&file).expect("the file"));
    let (code, stdout, stderr) = run_from(&log, input()).output().await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stderr.ends_with("2500 entries logged, 0 lines rejected\n"), "{stderr}");
    let query = ["query", "--all", "--type", "batch", "--order", "asc", "--json"];
    let entries = super::run_ok(cluster, &query).await;
    assert_eq!(entries.lines().count(), LINES);
    for ((number, entry), id) in entries.lines().enumerate().zip(stdout.lines()) {
        let entry: Value = serde_json::from_str(entry).expect("an entry");
        assert_eq!((&entry["id"], &entry["details"]["n"]), (&json!(id), &json!(number)));
    }

    // Invalid lines are reported, and the others are logged.
    let text = "{\"type\":\"bad\",\"action\":\"a\"}\n{\"type\":\"bad\"}\n\nnonsense\n\
                {\"type\":\"bad\",\"action\":\"b\"}";
    fs::write(&file, text).expect("a file");
    log.push("--json");
    let (code, stdout, stderr) = run_from(&log, input()).output().await;
    assert_eq!(code, Some(1), "{stderr}");
    let outcomes: Vec<Value> =
        stdout.lines().map(|line| serde_json::from_str(line).expect("an outcome")).collect();
    let statuses: Vec<_> =
        outcomes.iter().map(|outcome| (&outcome["line"], &outcome["status"])).collect();
    let (ok, bad) = (&json!(200), &json!(400));
    assert_eq!(statuses, [(&json!(1), ok), (&json!(2), bad), (&json!(4), bad), (&json!(5), ok)]);
    assert!(outcomes[0]["id"].is_string() && outcomes[1]["code"] == "invalid_field");
    for line in
        ["line 2: action must be a non-empty string", "line 4: it is not JSON", "2 lines rejected"]
    {
        assert!(stderr.contains(line), "{stderr}");
    }
    let found = cluster.api().query(1, &json!({"type": "bad"})).await;
    assert_eq!(found["count"], 2);
    let missing = ["log", "--batch", "not-there"];
    let (code, _, stderr) = tallykeep(cluster, &[1], &missing).await;
    assert_eq!(code, Some(1));
    assert!(stderr.contains("cannot read not-there"), "{stderr}");
}

pub async fn log_accepts_unusual_user_names(cluster: &TestCluster) {
    for name in ["-x", "--json", "mallory\n", "", "M\u{fc}ller"] {
        let log = ["log", "--type", "named", "--action", "a", "--user", name];
        let id = run_ok(cluster, &log).await;
        let found = run_ok(cluster, &["query", "--json", "--type", "named", "--user", name]).await;
        assert!(found.contains(id.trim_end()), "{name:?}: {found}");
    }
}

pub async fn batch_with_an_idempotency_key_is_logged_once(cluster: &TestCluster, dir: &TempDir) {
    let lines = |count| "{\"type\":\"keyed\",\"action\":\"a\"}\n".repeat(count);
    let file = dir.path().join("keyed.ndjson");
    let log = [
        "log",
        "--batch",
        file.to_str().expect("a path"),
        "--idempotency-key",
        "nightly;ttl=3600",
        "--json",
    ];
    fs::write(&file, lines(1500)).expect("a file");
    // Drop the responses of the first run. The command cannot know whether its lines were logged,
    // so it must tell the user to run it again.
    let lossy = stubs::lossy(cluster.api().url(1)).await;
    let (code, _, stderr) =
        run_against_urls(&[lossy.url()], &[&log[..], &["--timeout", "1s"]].concat()).await;
    assert_eq!(code, Some(3), "{stderr}");
    assert!(stderr.contains("lines 1 to 1000: no node responded in time"), "{stderr}");
    assert!(stderr.contains("run the same command again to continue"), "{stderr}");
    wait_until("the node has responded to the first run", async || {
        (lossy.dropped_responses() > 0).then_some(()).ok_or(String::new())
    })
    .await;
    let first = run_ok(cluster, &log).await;
    assert_eq!(run_ok(cluster, &log).await, first);
    let found = cluster.api().query(1, &json!({"type": "keyed", "limit": 10_000})).await;
    assert_eq!(found["count"], 1500);
    // Reusing the idempotency key for a file with different contents is rejected.
    fs::write(&file, lines(10)).expect("a file");
    let (code, _, stderr) = tallykeep(cluster, &[1], &log).await;
    assert_eq!(code, Some(4), "{stderr}");
    assert!(stderr.contains("idempotency_key_reused"), "{stderr}");
}

pub async fn query_follows_cursors_across_pages(cluster: &TestCluster) {
    let query = ["query", "--type", "batch", "--order", "asc", "--json"];
    let (code, first, stderr) = tallykeep(cluster, &[2], &query).await;
    assert_eq!((code, first.lines().count()), (Some(0), 100));
    let cursor = stderr.split_once("--cursor ").expect("a cursor").1.trim_end();
    let more = [&query[..], &["--cursor", cursor, "--max", "2000"]].concat();
    let (code, second, stderr) = tallykeep(cluster, &[3], &more).await;
    assert_eq!((code, second.lines().count()), (Some(0), 2000), "{stderr}");
    let all = run_ok(cluster, &[&query[..], &["--all"]].concat()).await;
    assert!(all.starts_with(&(first + &second)), "the pages are consecutive");
    let table = run_ok(cluster, &["query", "--type", "batch", "--all"]).await;
    assert_eq!(table.lines().count(), LINES + 1);
    let column = table.find("DETAILS").expect("a heading");
    assert!(
        table.lines().skip(1).all(|line| line[column..].starts_with("{\"n\":")),
        "aligned columns"
    );
}

pub async fn query_succeeds_when_its_output_is_closed(cluster: &TestCluster) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tallykeep"));
    command.args(["query", "--all", "--json", "--endpoint", cluster.api().url(1)]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the built binary starts");
    // The output is much larger than a pipe's buffer, so a write is certain to fail.
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("the command exits");
    assert_eq!(
        (output.status.code(), String::from_utf8_lossy(&output.stderr).as_ref()),
        (Some(0), "")
    );
}

/// Returns the sorted file names in a directory.
fn list_file_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("the directory");
    let name = |entry: std::io::Result<fs::DirEntry>| entry.expect("an entry").file_name();
    let mut names: Vec<_> =
        entries.map(|entry| name(entry).into_string().expect("a name")).collect();
    names.sort();
    names
}

pub async fn export_matches_the_http_response(cluster: &TestCluster, dir: &TempDir) {
    let directory = dir.path().join("exports");
    fs::create_dir(&directory).expect("a directory");
    let until = (now_ms() - 1).to_string();
    for format in ["json", "csv", "ndjson"] {
        let sent = cluster.api().get(1, &format!("/export?format={format}&endTime={until}")).await;
        assert_eq!(sent.status, 200);
        let file = directory.join(format!("log.{format}"));
        let file = file.to_str().expect("a path");
        let export = ["export", file, "--until", &until];
        assert_eq!(run_ok(cluster, &export).await, "");
        assert!(fs::read(file).expect("the export") == sent.body, "{format}");
        let printed = run_ok(cluster, &["export", "--format", format, "--until", &until]).await;
        assert!(printed.as_bytes() == sent.body, "{format}");
        let (code, _, stderr) = tallykeep(cluster, &[1], &export).await;
        assert_eq!(code, Some(1));
        assert!(stderr.contains("--force"), "{stderr}");
        run_ok(cluster, &[&export[..], &["--force", "--type", "nobody's"]].concat()).await;
        assert!(fs::read(file).expect("the export").len() < 100, "the export is empty");
    }
    assert_eq!(list_file_names(&directory), ["log.csv", "log.json", "log.ndjson"]);
    let plain =
        ["export", "--format", "csv", "--csv-escape=none", "--type", "one", "--user", "u-1"];
    let plain = run_ok(cluster, &[&plain[..], &["--action", "made", "--ip", "::1"]].concat()).await;
    assert_eq!(plain.lines().count(), 2);
    assert!(plain.contains(",one,made,u-1,::1,"), "{plain}");
}

pub async fn interrupted_export_is_retried_or_leaves_no_file(cluster: &TestCluster, dir: &TempDir) {
    let directory = dir.path().join("broken");
    fs::create_dir(&directory).expect("a directory");
    let file = directory.join("log.ndjson");
    let export = ["export", file.to_str().expect("a path"), "--type", "one"];
    for (stub, reason) in [
        (stubs::aborted_export().await, "the export was interrupted: "),
        (stubs::export_without_length().await, "has no length"),
        (stubs::truncated_export().await, "unexpected end of data"),
    ] {
        let (code, stdout, stderr) = run_against_urls(&[stub.url()], &export).await;
        assert_eq!((code, stdout.as_str()), (Some(3), ""), "{stderr}");
        assert!(stderr.contains(reason) && stderr.contains("nothing was saved"), "{stderr}");
        assert_eq!(list_file_names(&directory), [""; 0]);
        let printed = ["export", "--format", "ndjson", "--type", "one"];
        let (code, stdout, stderr) = run_against_urls(&[stub.url()], &printed).await;
        assert_eq!(code, Some(3), "{stderr}");
        assert!(
            stdout.is_empty() || stderr.contains("the output is incomplete"),
            "{stdout} {stderr}"
        );
        // The command fails over to the next node, which sends the complete export.
        let (code, _, stderr) =
            run_against_urls(&[stub.url(), cluster.api().url(2)], &export).await;
        assert_eq!(code, Some(0), "{stderr}");
        let exported = fs::read_to_string(&file).expect("the export");
        assert!(!exported.contains("broken") && exported.lines().count() == 1, "{exported}");
        fs::remove_file(&file).expect("the export");
    }
}
