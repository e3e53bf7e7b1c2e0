//! Tests `tallykeep import` against real clusters.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{Api, TestCluster, iso, now_ms, run, wait_until};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// The generated entries are at most this many days old, so none exceeds the default retention of
/// 30 days.
const DAYS: u64 = 28;
const FORMATS: [&str; 3] = ["json", "csv", "ndjson"];

/// Runs `tallykeep import`. Returns the exit code, the JSON summary (null if none was printed) and
/// standard error.
async fn import(
    cluster: &TestCluster,
    file: &Path,
    flags: &[&str],
) -> (Option<i32>, Value, String) {
    let (code, stdout, stderr) = start_import(cluster, file, flags).output().await;
    (code, serde_json::from_str(&stdout).unwrap_or_default(), stderr)
}

fn start_import(cluster: &TestCluster, file: &Path, flags: &[&str]) -> crate::support::Process {
    let file = file.to_str().expect("a UTF-8 path");
    let mut arguments = vec!["import", file, "--json"];
    arguments.extend(flags);
    for id in cluster.ids() {
        arguments.extend(["--endpoint", cluster.api().url(id)]);
    }
    run(&arguments)
}

/// Asserts the row counts in an import summary. Any count that `counts` omits must be 0.
fn assert_counts(summary: &Value, counts: &[(&str, u64)]) {
    for name in ["imported", "alreadyThere", "invalid", "expired", "rejected"] {
        let expected = counts.iter().find(|(known, _)| *known == name).map_or(0, |count| count.1);
        assert_eq!(summary[name], expected, "{name} in {summary}");
    }
}

async fn export(api: &Api, node: u64, format: &str) -> Vec<u8> {
    let response = api.get(node, &format!("/export?format={format}")).await;
    assert_eq!(response.status, 200);
    response.body
}

fn parse_json(json: &[u8]) -> Value {
    serde_json::from_slice(json).expect("JSON")
}

fn write(dir: &TempDir, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
    let path = dir.path().join(name);
    fs::write(&path, text).expect("a file in a temporary directory");
    path
}

/// Returns the Unix time in milliseconds, `days` days ago.
fn days_ago_ms(days: u64) -> u64 {
    now_ms() - days * DAY_MS
}

fn line(id: &str, at_ms: u64, rest: &str) -> String {
    format!(r#"{{"id":"{id}","timestamp":{at_ms},"type":"t","action":"a"{rest}}}"#) + "\n"
}

/// Generates `count` unsorted entries over `DAYS` days, some with equal timestamps. The entries
/// contain values that JSON and CSV libraries tend to alter, such as large integers and escape
/// sequences.
fn generate_history(count: u64) -> String {
    let base = days_ago_ms(DAYS) / DAY_MS * DAY_MS + DAY_MS;
    let lines = (0..count).map(|i| {
        // Shuffle the entries. Each index occurs once, provided that `count` is not a multiple of the prime 7919.
        let i = i * 7919 % count;
        let at_ms = base + (i / 3) * (DAYS - 2) * DAY_MS / (count / 3 + 1);
        let id = match i % 2 {
            0 => format!(
                "{:032x}",
                u128::from(i).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)
            ),
            _ if i == 1 => "-A1".to_owned(),
            _ => format!("01a208b0-f3da-7000-8000-{i:012x}"),
        };
        let rest = match i % 5 {
            0 => r#","details":{"n":9007199254740993,"f":1.0,"t":"a\u0007\n"}"#.to_owned(),
            1 => format!(r#","userId":"u{}","ip":"=1+1","details":{{}}"#, i % 7),
            2 => r#","userId":"'@x, \"y\"","details":{"é":[1E+2,{"\u0061":null}]}"#.to_owned(),
            3 => r#","ip":"::1","details":{},"clientTime":1.50,"clientId":{"a":1}"#.to_owned(),
            // The `altered` field lists the values that the server changed when it first logged the entry.
            4 if i.is_multiple_of(2) => r#","userId":"a\\u000a","details":{},"altered":[{"path":"/userId","how":"escaped"}]"#.to_owned(),
            // This entry has an unknown field, a null `ip` and no `details`.
            _ => r#","z":[true],"ip":null"#.to_owned(),
        };
        line(&id, at_ms, &rest)
    });
    lines.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_of_multiple_files_fails_on_an_invalid_row_and_stores_duplicate_entries_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = TestCluster::start_single().await;
    let at_ms = days_ago_ms(2) / DAY_MS * DAY_MS;
    let later = write(&dir, "later", line("b", at_ms + 2, "") + &line("c", at_ms + 3, ""));
    let earlier = line("a", at_ms + 1, "") + "," + &line("b", at_ms + 2, "");
    let earlier = write(&dir, "earlier", format!(r#"{{"entries":[{earlier}],"count":2}}"#));
    let bad = write(&dir, "bad", line("d", at_ms + 4, "") + &line("no id", at_ms + 5, ""));
    let [earlier, bad] = [&earlier, &bad].map(|path| path.to_str().expect("a UTF-8 path"));

    let (code, summary, stderr) = import(&cluster, &later, &[earlier, bad]).await;
    assert_eq!(code, Some(1), "{summary} {stderr}");
    assert!(stderr.contains(&format!("{bad}: row 2: id: expected")), "{stderr}");
    assert_counts(&summary, &[("invalid", 1)]);
    let (code, summary, stderr) = import(&cluster, &later, &[earlier]).await;
    assert_eq!(code, Some(0), "{summary} {stderr}");
    assert_counts(&summary, &[("imported", 3), ("alreadyThere", 1)]);
    assert_eq!(summary["files"][1], json!({"file": earlier, "format": "json"}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_and_import_round_trip_preserves_entries_exactly() {
    const COUNT: u64 = 700;
    let dir = tempfile::tempdir().expect("a directory");
    let first = TestCluster::start().await;
    let history = generate_history(COUNT);
    let file = write(&dir, "history.ndjson", &history);
    let (code, summary, stderr) = import(&first, &file, &[]).await;
    assert_eq!(code, Some(0), "{summary} {stderr}");
    assert_eq!(summary["files"][0]["format"], "ndjson");
    assert_counts(&summary, &[("imported", COUNT)]);
    for number in 0..20 {
        let entry = json!({"type": "live", "action": "a,b", "details": {"number": number}});
        first.api().log(1 + number % 3, entry.to_string()).await;
    }
    first.assert_equal_state().await;
    assert_history_is_preserved(first.api(), &history).await;

    for format in FORMATS {
        let exported = export(first.api(), 1, format).await;
        let file = write(&dir, &format!("export-{format}"), &exported);
        let second = TestCluster::start_single().await;
        let (code, summary, stderr) = import(&second, &file, &[]).await;
        assert_eq!(code, Some(0), "{summary} {stderr}");
        assert_eq!(summary["files"][0]["format"], format);
        assert_counts(&summary, &[("imported", COUNT + 20)]);
        for output_format in FORMATS {
            let (actual, original) = (
                export(second.api(), 1, output_format).await,
                export(first.api(), 3, output_format).await,
            );
            // CSV does not preserve the order of an entry's fields, so after a CSV import, compare parsed JSON instead
            // of text.
            let is_same = match (format, output_format) {
                ("csv", "json") => parse_json(&actual) == parse_json(&original),
                ("csv", "ndjson") => continue,
                _ => actual == original,
            };
            assert!(is_same, "the {output_format} export differs after importing {format}");
        }

        let before = export(second.api(), 1, "json").await;
        let (code, summary, stderr) = import(&second, &file, &[]).await;
        assert_eq!(code, Some(0), "{summary} {stderr}");
        assert_counts(&summary, &[("alreadyThere", COUNT + 20)]);
        assert!(export(second.api(), 1, "json").await == before, "a second run changes nothing");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spreadsheet_is_previewed_and_imported_alike_in_utf8_and_windows_1252() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = TestCluster::start_single().await;
    let at_ms = days_ago_ms(2);
    let save = |name, note: &[u8]| {
        let (header, time) = ("\"No\";\"When\";\"What\";\"Note\"\r\n", iso(at_ms));
        write(
            &dir,
            name,
            [format!("{header}1;{time};paid;").as_bytes(), note, b"\r\n;;;\r\n"].concat(),
        )
    };
    let note = "“résumé” – 20 €";
    let utf8 = save("utf8.csv", note.as_bytes());
    let windows = save("windows.csv", b"\x93r\xe9sum\xe9\x94 \x96 20 \x80");
    let mapping: Vec<_> =
        "--id /No --time /When --type sheet --action /What --details /Note".split(' ').collect();
    let with = |flags: &[&'static str]| [&mapping[..], flags].concat();

    let (code, _, stderr) = import(&cluster, &windows, &with(&["--skip-invalid"])).await;
    assert!(
        code != Some(0) && stderr.contains("line 2") && stderr.contains("--encoding"),
        "{stderr}"
    );
    let (_, preview, _) = import(&cluster, &utf8, &with(&["--dry-run"])).await;
    assert_eq!(preview["firstEntry"]["details"]["value"], note);
    assert_eq!(preview["timeRange"], json!([at_ms, at_ms]));
    assert_eq!(preview["altered"], json!({"details": 1}));
    let (_, summary, _) = import(&cluster, &windows, &with(&["--encoding", "windows-1252"])).await;
    assert_counts(&summary, &[("imported", 1)]);
    assert_eq!(parse_json(&export(cluster.api(), 1, "ndjson").await), preview["firstEntry"]);
    let (_, summary, _) = import(&cluster, &utf8, &mapping).await;
    assert_counts(&summary, &[("alreadyThere", 1)]);
}

/// Asserts that:
///
/// - the export contains every line of `history` unchanged;
/// - the export is sorted newest first;
/// - a query by `userId` finds the imported entries.
async fn assert_history_is_preserved(api: &Api, history: &str) {
    let exported = String::from_utf8(export(api, 2, "ndjson").await).expect("UTF-8");
    let lines: BTreeSet<&str> = exported.lines().collect();
    assert_eq!(history.lines().find(|line| !lines.contains(line)), None);
    let sort_key = |line: &str| {
        let entry: Value = serde_json::from_str(line).expect("an entry");
        let id = entry["id"].as_str().expect("an id").to_owned();
        (entry["timestamp"].as_u64().expect("a time"), id)
    };
    let sort_keys: Vec<_> = exported.lines().map(sort_key).collect();
    assert!(sort_keys.is_sorted_by(|later, earlier| later > earlier), "newest first");
    assert_eq!(sort_keys.len(), history.lines().count() + 20);
    let found = api.query(1, &json!({"userId": "u1", "limit": 1000})).await;
    let expected = exported.matches(r#""userId":"u1""#).count();
    assert!(expected > 0 && found["count"] == expected, "{}", found["count"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_reports_invalid_conflicting_and_expired_entries() {
    let cluster = TestCluster::start().await;
    let dir = tempfile::tempdir().expect("a directory");
    assert_invalid_rows_are_reported(&cluster, &dir).await;
    assert_conflicting_entries_are_rejected(&cluster, &dir).await;
    assert_expired_entries_are_skipped_or_kept(&cluster, &dir).await;
    assert_endpoint_validates_requests(cluster.api()).await;
    cluster.assert_equal_state().await;
}

async fn assert_invalid_rows_are_reported(cluster: &TestCluster, dir: &TempDir) {
    let at_ms = days_ago_ms(3);
    let good = |id| line(id, at_ms, "");
    let text = format!(
        "{}\n{{\"id\":\"x\"\n{}{}{}",
        good("bad-1"),
        line("bad-2", 1, "").replace("timestamp\":1", "timestamp\":1.5"),
        line("bad 3", at_ms, ""),
        good("bad-4"),
    );
    let file = write(dir, "bad.ndjson", &text);
    for flags in [&["--dry-run"][..], &[]] {
        let (code, summary, stderr) = import(cluster, &file, flags).await;
        assert_eq!(code, Some(1), "{summary} {stderr}");
        assert_counts(&summary, &[("invalid", 3)]);
        assert_eq!(summary["read"], 5);
        for (row, reason) in
            [(3, "an id and a timestamp"), (4, "timestamp: expected"), (5, "id: expected")]
        {
            let reported = stderr.lines().find(|line| line.starts_with(&format!("row {row}: ")));
            assert!(reported.is_some_and(|line| line.contains(reason)), "{row}: {stderr}");
        }
        assert_eq!(cluster.api().query(1, &json!({})).await["count"], 0, "nothing was loaded");
    }
    let (code, summary, stderr) = import(cluster, &file, &["--skip-invalid", "--dry-run"]).await;
    assert_eq!((code, &summary["dryRun"]), (Some(0), &json!(true)), "{summary} {stderr}");
    let (code, summary, stderr) = import(cluster, &file, &["--skip-invalid"]).await;
    assert_eq!(code, Some(0), "{summary} {stderr}");
    assert_counts(&summary, &[("imported", 2), ("invalid", 3)]);

    let csv = format!(
        "id,timestamp,type,action,userId,ip,details\r\n\
         csv 1,{0},\"t\nt\",a,,,\"{{}}\"\r\ncsv-2,{0},t,a,,,\"{{\"\r\ncsv-3,{0},t,,,,\"{{}}\"\r\n",
        iso(days_ago_ms(2))
    );
    let (code, _, stderr) = import(cluster, &write(dir, "bad.csv", csv), &[]).await;
    assert_eq!(code, Some(1));
    // The second CSV record is reported as row 4, because the header takes one line and the first
    // record takes two.
    for row in ["row 2: id: expected", "row 4: its details are not JSON", "row 5: action must"] {
        assert!(stderr.contains(row), "{stderr}");
    }
}

async fn assert_conflicting_entries_are_rejected(cluster: &TestCluster, dir: &TempDir) {
    let at_ms = days_ago_ms(4);
    let existing =
        [line("order-2", at_ms, ""), line("order-1", at_ms, ""), line("order-4", at_ms, "")];
    let (code, summary, stderr) =
        import(cluster, &write(dir, "there", existing.concat()), &[]).await;
    assert_eq!(code, Some(0), "{summary} {stderr}");
    assert_counts(&summary, &[("imported", 3)]);
    let more = [
        // `order-1` has already been imported, so both copies count as `alreadyThere`.
        line("order-1", at_ms, ""),
        line("order-1", at_ms, ""),
        line("order-2", at_ms, r#","details":{}"#),
        line("order-3", at_ms, ""),
        line("order-5", at_ms, ""),
        line("order-6", now_ms() + DAY_MS, ""),
    ];
    let more = write(dir, "more", more.concat());
    for flags in [&["--dry-run"][..], &[]] {
        let (code, summary, stderr) = import(cluster, &more, flags).await;
        assert_eq!(code, Some(1), "{summary} {stderr}");
        assert_counts(&summary, &[("imported", 2), ("alreadyThere", 2), ("rejected", 2)]);
        for message in ["row 3: a different entry", "row 6: the imported entry"] {
            assert!(stderr.contains(message), "{stderr}");
        }
    }

    // Duplicates and conflicts must also be detected across requests. The command sends 1,000
    // entries per request, so the two extra versions of entry 999 fall just outside the first
    // request.
    let entry = |number: u32, rest| line(&format!("request-{number:04}"), at_ms + 1, rest);
    let first: String = (0..1000).map(|number| entry(number, "")).collect();
    let long = write(dir, "long", first + &entry(999, "") + &entry(999, r#","z":1"#));
    for flags in [&["--dry-run"][..], &[]] {
        let (_, summary, _) = import(cluster, &long, flags).await;
        assert_counts(&summary, &[("imported", 1000), ("alreadyThere", 1), ("rejected", 1)]);
    }
}

async fn assert_expired_entries_are_skipped_or_kept(cluster: &TestCluster, dir: &TempDir) {
    let text = [
        line("old-1", days_ago_ms(40), ""),
        line("old-2", days_ago_ms(39), ""),
        line("new-1", days_ago_ms(5), ""),
    ];
    let file = write(dir, "expired", text.concat());
    let (code, summary, stderr) = import(cluster, &file, &[]).await;
    assert_eq!(code, Some(1), "{summary} {stderr}");
    assert_counts(&summary, &[("imported", 1), ("expired", 2)]);
    assert!(summary["advice"][0].as_str().is_some_and(|advice| advice.contains("--keep-expired")));
    let (code, summary, stderr) = import(cluster, &file, &["--skip-expired"]).await;
    assert_eq!(code, Some(0), "{summary} {stderr}");
    assert_counts(&summary, &[("alreadyThere", 1), ("expired", 2)]);
    let (code, summary, stderr) = import(cluster, &file, &["--keep-expired"]).await;
    assert_eq!(code, Some(0), "{summary} {stderr}");
    assert_counts(&summary, &[("imported", 2), ("alreadyThere", 1)]);
}

async fn assert_endpoint_validates_requests(api: &Api) {
    let seconds = format!(r#"{{"entries":[{}]}}"#, line("seconds", now_ms() / 1000, ""));
    let response = api.post(1, "/admin/import?keepExpired=true", seconds).await;
    assert_eq!(response.json()["results"][0]["code"], "invalid_field");
    let entry = line("wrong", days_ago_ms(1), "");
    let body = format!(r#"{{"entries":[{entry}]}}"#);
    for (path, body, code) in [
        ("/admin/import?dryrun=true", body.as_str(), "invalid_parameter"),
        ("/admin/import?dryRun=1", &body, "invalid_parameter"),
        ("/admin/import", "{}", "invalid_field"),
        ("/admin/import", "[]", "malformed_json"),
    ] {
        api.post(1, path, body.to_owned()).await.problem(400, code);
    }
    for (binding, status, code) in
        [("RATE_LIMITER", 404, "not_found"), ("tallykeep.usage", 403, "protected_object")]
    {
        let path = format!("/admin/import?binding={binding}");
        api.post(1, &path, body.clone()).await.problem(status, code);
    }
    let response = api.post(2, "/admin/import?dryRun=true", body.clone()).await;
    assert_eq!(response.json()["results"], json!([{"status": 200, "imported": true}]));
    for (node, imported) in [(1, true), (2, false), (3, false)] {
        let response = api.post(node, "/admin/import", body.clone()).await;
        assert_eq!(
            response.text(),
            format!(r#"{{"results":[{{"status":200,"imported":{imported}}}]}}"#)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_completes_without_duplicates_when_the_leader_is_killed() {
    const COUNT: u64 = 20_000;
    let mut cluster = TestCluster::start().await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = write(&dir, "history", generate_history(COUNT));
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let mut running = start_import(&cluster, &file, &[]);
    wait_until("some entries are loaded", async || {
        let found = cluster.api().query(follower, &json!({"limit": 1})).await;
        if found["count"] == 1 { Ok(()) } else { Err("none".into()) }
    })
    .await;
    assert!(running.exit_status().is_none(), "the import finished before the leader was killed");
    cluster.kill(leader);
    let stdout = running.succeeds().await;
    let summary: Value = serde_json::from_str(&stdout).expect("a summary");
    assert_eq!(summary["read"], COUNT);
    let loaded = ["imported", "alreadyThere"].map(|name| summary[name].as_u64().expect("a number"));
    assert_eq!(loaded.iter().sum::<u64>(), COUNT, "{summary}");
    cluster.start_node(leader).await;
    cluster.assert_equal_state().await;
    let exported = String::from_utf8(export(cluster.api(), leader, "ndjson").await).expect("UTF-8");
    let ids: BTreeSet<&str> = exported.lines().map(|line| &line[..50]).collect();
    assert_eq!((exported.lines().count() as u64, ids.len() as u64), (COUNT, COUNT));
}
