//! Tests the archive, which stores audit entries outside the cluster. Entries must be archived
//! before they expire, and redaction must also erase their text from the archive.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use tempfile::TempDir;

use tallykeep_tlog::bundle::Line;
use tallykeep_tlog::{Entry, NO_SALT, redacted_text};

use crate::audit::evidence::contains;
use crate::operations::backup::restore;
use crate::resilience::crash_points::{Traces, borrow_environment};
use crate::resilience::directories::copy;
use crate::support::{Api, Setup, Shim, TestCluster, iso, now_ms, run, wait_until};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Returns the decompressed text of each `.gz` file below a directory. A corrupt file yields an
/// empty string.
pub fn read_archive(directory: &Path) -> BTreeMap<PathBuf, String> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            all.extend(read_archive(&path));
        } else if path.extension().is_some_and(|extension| extension == "gz")
            && let Ok(bytes) = fs::read(&path)
        {
            let mut text = String::new();
            let read = MultiGzDecoder::new(&bytes[..]).read_to_string(&mut text);
            all.insert(path, read.map(|_| text).unwrap_or_default());
        }
    }
    all
}

/// Returns the archive files under `directory` that contain `text` once decompressed.
pub fn files_containing(directory: &Path, text: &str) -> Vec<PathBuf> {
    read_archive(directory)
        .into_iter()
        .filter(|(_, all)| all.contains(text))
        .map(|(path, _)| path)
        .collect()
}

/// Waits until at least `count` archive files contain `text`, and returns their paths.
pub async fn wait_files_containing(directory: &Path, text: &str, count: usize) -> Vec<PathBuf> {
    wait_until(&format!("{count} files contain {text}"), async || {
        let found = files_containing(directory, text);
        if found.len() >= count {
            Ok(found)
        } else {
            Err(format!("{:?}", read_archive(directory).keys()))
        }
    })
    .await
}

/// Waits until the ledger records that the first `size` entries of an audit log are archived, which happens after their
/// file has appeared.
async fn wait_archived(api: &Api, size: u64) {
    wait_until(&format!("{size} entries are archived"), async || {
        let ledger = api.get(1, "/ledger").await.text();
        let mut events = ledger.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let is_archived =
            events.any(|event| event["action"] == "archived" && event["details"]["size"] == size);
        if is_archived { Ok(()) } else { Err(ledger) }
    })
    .await;
}

/// Runs a CLI command and returns its standard error.
async fn run_command(api: &Api, line: &str) -> String {
    let mut arguments: Vec<_> = line.split(' ').collect();
    arguments.extend(["--endpoint", api.url(1)]);
    let (code, _, stderr) = run(&arguments).output().await;
    assert_eq!(code, Some(0), "{line}: {stderr}");
    stderr
}

/// Returns the Unix time in milliseconds of midnight UTC, `days_ago` days ago.
pub fn midnight_ms(days_ago: u64) -> u64 {
    (now_ms() / DAY_MS - days_ago) * DAY_MS
}

/// Imports an entry that contains the text `secret-{id}` and `bytes` bytes of padding.
pub async fn import(api: &Api, id: &str, at_ms: u64, bytes: usize) {
    let details = json!({"note": format!("secret-{id}"), "more": "x".repeat(bytes)});
    let entry =
        json!({"id": id, "timestamp": at_ms, "type": "old", "action": "a", "details": details});
    api.import(json!([entry])).await;
}

/// Redacts an imported entry, and waits until its text has been erased.
async fn redact(api: &Api, id: &str, at_ms: u64) {
    let day = &iso(at_ms)[..10];
    let line =
        format!("redact {day} --binding AUDIT_LOGGER --entry {id} --time {at_ms} --reason r");
    run_command(api, &line).await;
}

/// Runs `tallykeep redact` with `filters`. Asserts that it exits with `code` and prints every
/// string in `expected`.
async fn assert_redaction(cluster: &TestCluster, filters: &str, code: i32, expected: &[&str]) {
    let (actual_code, stdout, stderr) =
        cluster.command(&format!("redact --reason r {filters}")).await;
    let output = stdout + &stderr;
    assert!(
        actual_code == Some(code) && expected.iter().all(|text| output.contains(text)),
        "{filters}: {output}"
    );
}

/// Waits until all entries of `type_` have expired from `log`. Returns the last query response.
pub async fn wait_expired(api: &Api, log: &str, type_: &str) -> Value {
    wait_until(&format!("the entries of {log:?} have expired"), async || {
        let query = json!({"type": type_, "startTime": 0});
        let page = api.query_at(1, &format!("{log}/query"), &query).await;
        if page["count"] == 0 { Ok(page) } else { Err(page["count"].to_string()) }
    })
    .await
}

/// A temporary archive directory, which several clusters can share.
pub struct Archive(TempDir);

impl Archive {
    pub fn new() -> Self {
        let archive = Self(tempfile::tempdir().unwrap());
        fs::create_dir(archive.directory()).unwrap();
        archive
    }

    pub fn directory(&self) -> PathBuf {
        self.0.path().join("archive")
    }

    pub fn setup(&self, nodes: u64, extra_settings: &str) -> Setup {
        let settings =
            format!("{extra_settings}\narchive.url = \"file://{}\"", self.directory().display());
        Setup { nodes, ..Setup::with(&settings) }
    }

    /// Runs `tallykeep verify` on the archive until it succeeds. An attempt may fail if the leader
    /// is still writing files.
    pub(super) async fn verify(&self, api: &Api) {
        let (policy, directory) = (self.0.path().join("policy"), self.directory());
        fs::write(&policy, api.get(1, "/ledger/tlog/policy").await.text()).unwrap();
        let [policy, directory] = [&policy, &directory].map(|path| path.to_str().unwrap());
        wait_until("the archive passes verification", async || {
            let (code, _, stderr) =
                run(&["verify", "--trust-policy", policy, directory]).output().await;
            if code == Some(0) { Ok(()) } else { Err(stderr) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_entries_are_archived_and_queries_report_the_archived_range() {
    let archive = Archive::new();
    // The user name is random, so compression leaves it intact and the test can search the raw
    // files for it.
    let user = "gX8vQpL2mZr7TkWd";
    let backups = archive.0.path().join("backups");
    let mut cluster = TestCluster::prepare(archive.setup(3, "retention = \"2s\""));
    let url = format!("file://{}", backups.display());
    let extra_settings =
        format!("backups = {{ url = \"{url}\", interval = \"30d\", keep = 2 }}\narchive.url");
    cluster.reconfigure(3, "archive.url", &extra_settings);
    for id in cluster.ids() {
        cluster.restart(id);
    }
    cluster.wait_ready().await;
    let api = cluster.api();
    assert_eq!(api.query(2, &json!({"startTime": 0})).await, json!({"entries": [], "count": 0}));
    let named = |name: &str| format!("/do/AUDIT_LOGGER/name/{name}");
    // Once escaped, the last log's name is too long to be a directory name.
    let logs = [String::new(), named("acme"), named("ledger"), named(&"a%2F".repeat(100))];
    let mut ids = Vec::new();
    for log in &logs {
        ids.push(api.log_at(1, &format!("{log}/log"), r#"{"type":"t","action":"a"}"#).await);
        let entry = json!({"type": "t", "action": "a", "userId": user});
        api.log_at(1, &format!("{log}/log"), entry.to_string()).await;
    }
    run_command(api, "legal-hold put by-an-admin --reason r --since 2001-01-01 --until 2001-01-02")
        .await;

    for (log, id) in logs.iter().zip(&ids) {
        let until_ms = wait_expired(api, log, "t").await["archivedUntil"].as_u64().expect("a time");
        assert_ne!(files_containing(&archive.directory(), id), [] as [PathBuf; 0], "{log:?}");
        let export = api.get(2, &format!("{log}/export?startTime={until_ms}")).await;
        assert!(export.header("x-archived-until").parse::<u64>().unwrap() >= until_ms);
        let proof = api.get(3, &format!("{log}/proof?id={id}")).await;
        assert!(proof.problem(404, "unknown_entry").contains("are in the archive"));
        let later = json!({"startTime": until_ms + DAY_MS});
        let later = api.query_at(3, &format!("{log}/query"), &later).await;
        assert_eq!(later, json!({"entries": [], "count": 0}));
    }
    let future = api.query_at(1, &(named("2099-01-01") + "/query"), &json!({})).await;
    assert_eq!(future, json!({"entries": [], "count": 0}));
    for line in ["query --since 1d", "export --binding AUDIT_LOGGER --object acme"] {
        let warning = run_command(api, line).await;
        assert!(warning.contains("may be only in the archive"), "{line}: {warning}");
        assert!(!warning.contains("have expired"), "{line}: {warning}");
    }
    wait_until("the admin audit log is archived", async || {
        let found = files_containing(&archive.directory(), "by-an-admin");
        let is_archived =
            found.iter().any(|path| path.to_str().unwrap().contains("tallykeep.system"));
        if is_archived { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;

    // The filters must match entries that now exist only in the archive. `--type admin` matches
    // nothing, because the admin audit log cannot be redacted.
    for (filters, count) in [
        ("--type t", 8),
        ("acme --type t", 2),
        ("--type t --until 1d", 0),
        ("--type t --cursor 99-0", 0),
        ("--type admin", 0),
        // This is a part of every generated id.
        ("--contains -7000-", 0),
    ] {
        assert_redaction(
            &cluster,
            &format!("{filters} --dry-run"),
            0,
            &[&format!("{count} entries would")],
        )
        .await;
    }
    let backup = wait_until("node 3 has a backup", async || {
        let status = cluster.report(3).await?;
        status["backups"]["newestTime"].as_u64().ok_or_else(|| status.to_string())
    });
    let rotation_ms = (backup.await / (30 * DAY_MS) + 2) * 30 * DAY_MS;
    let rotation =
        format!("node3.tar may contain the text until it is rotated out at {}", iso(rotation_ms));
    assert_redaction(
        &cluster,
        &format!("--user {user} --yes"),
        0,
        &["4 entries were", &url, &rotation],
    )
    .await;
    assert!(api.get(1, "/admin/redactions").await.text().contains(&url));
    assert_eq!(files_containing(&archive.directory(), user), [] as [PathBuf; 0]);
    assert!((1..=3).all(|node| !contains(&cluster.data(node), user)));
    assert_redaction(&cluster, "--type t --dry-run", 0, &["4 entries would"]).await;
    archive.verify(api).await;
    cluster.assert_equal_state().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_and_corrupt_archive_files_are_rewritten_before_entries_expire() {
    let archive = Archive::new();
    let mut cluster = TestCluster::start_as(archive.setup(1, "")).await;
    cluster.expect("a file of the archive is corrupt");
    let (api, directory, first_ms) = (cluster.api().clone(), archive.directory(), midnight_ms(9));
    let ids = ["lost", "cut", "changed"];
    for (day, id) in (0..).zip(ids) {
        import(&api, id, first_ms + day * DAY_MS, 0).await;
    }
    // Import large entries, so that the archiver has to read the log in several chunks.
    for id in ["large1", "large2", "large3"] {
        import(&api, id, first_ms + 3 * DAY_MS, 600_000).await;
    }
    for id in ids.into_iter().chain(["large3"]) {
        wait_files_containing(&directory, &format!("secret-{id}"), 1).await;
    }
    archive.verify(&api).await;

    cluster.terminate(1).await;
    let [lost, truncated, changed] =
        ids.map(|id| files_containing(&directory, &format!("secret-{id}")).remove(0));
    // Simulate a crash that leaves the file under its temporary name.
    fs::rename(&lost, format!("{}#1", lost.display())).unwrap();
    for path in [truncated, files_containing(&directory, r#""action":"log_key""#).remove(0)] {
        let bytes = fs::read(&path).unwrap();
        fs::write(path, &bytes[..bytes.len() - 1]).unwrap();
    }
    let mut forged = GzEncoder::new(Vec::new(), Compression::fast());
    forged
        .write_all(read_archive(&directory)[&changed].replace("secret", "public").as_bytes())
        .unwrap();
    fs::write(changed, forged.finish().unwrap()).unwrap();
    cluster.start_node(1).await;

    run_command(&api, "settings set --retention 2d --yes").await;
    wait_expired(&api, "", "old").await;
    for text in ["secret-lost", "secret-cut", "secret-changed", "secret-large1", r#""log_key""#] {
        assert!(!files_containing(&directory, text).is_empty(), "{text}");
    }
    assert!(
        read_archive(&directory).values().all(|text| !text.is_empty() && !text.contains("public-"))
    );

    // Truncate one archive file, and put another entry under a legal hold. Redaction must skip the
    // affected entries until the file is repaired and the hold is released.
    let truncated = files_containing(&directory, "secret-cut").remove(0);
    let bytes = fs::read(&truncated).unwrap();
    fs::write(&truncated, &bytes[..bytes.len() - 1]).unwrap();
    assert_redaction(&cluster, "--type none --dry-run", 1, &[truncated.to_str().unwrap()]).await;
    run_command(
        &api,
        &format!("legal-hold put case --reason r --since {first_ms} --until {first_ms}"),
    )
    .await;
    let expected =
        ["4 entries were redacted. Legal holds keep 1 more", truncated.to_str().unwrap()];
    assert_redaction(&cluster, "--type old --yes", 1, &expected).await;
    assert_eq!(
        files_containing(&directory, "secret-"),
        wait_files_containing(&directory, "secret-lost", 1).await
    );
    fs::write(&truncated, bytes).unwrap();
    assert_eq!(api.delete(1, "/admin/legal-holds/case").await.status, 200);
    for _ in 0..2 {
        redact(&api, "lost", first_ms).await;
    }
    assert_redaction(&cluster, "--type old --yes", 0, &["1 entries were"]).await;
    assert_eq!(files_containing(&directory, "secret-"), [] as [PathBuf; 0]);
    archive.verify(&api).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redaction_erases_text_from_archive_files_before_and_after_a_restore() {
    let archive = Archive::new();
    let (directory, at_ms) = (archive.directory(), midnight_ms(3));
    let mut old = TestCluster::start_as(archive.setup(1, "")).await;
    for id in ["a", "b"] {
        import(old.api(), id, at_ms, 0).await;
    }
    wait_archived(old.api(), 2).await;
    let backup = archive.0.path().join("backup.tar").display().to_string();
    run_command(old.api(), &format!("backup {backup}")).await;
    import(old.api(), "late", at_ms + 1, 0).await;
    import(old.api(), "lost", at_ms + 2, 0).await;
    import(old.api(), "day", at_ms + DAY_MS, 0).await;
    wait_files_containing(&directory, "secret-lost", 1).await;
    let lost_day = wait_files_containing(&directory, "secret-day", 1).await;
    for (id, at_ms) in [("a", at_ms), ("late", at_ms + 1)] {
        redact(old.api(), id, at_ms).await;
        assert_eq!(files_containing(&directory, &format!("secret-{id}")), [] as [PathBuf; 0]);
    }
    archive.verify(old.api()).await;
    old.terminate(1).await;

    // A cluster that is restored with `--drill` (a restore rehearsal) must not modify the
    // production archive, even when it redacts an entry.
    let (before, mut drill) = (read_archive(&directory), TestCluster::prepare(Setup::default()));
    for node in drill.ids() {
        let (code, stdout, stderr) = restore(&mut drill, node, backup.as_ref(), &["--drill"]).await;
        assert!(
            code == Some(0) && stdout.contains("changed     archive: from"),
            "{stdout}{stderr}"
        );
        assert!(!stdout.contains("redact") && !stdout.contains("endorse"), "{stdout}");
    }
    drill.start_all().await;
    assert_eq!(drill.api().get(1, "/admin/settings").await.json()["archiveUrl"], json!(null));
    let entry = format!("{} --binding AUDIT_LOGGER --entry b --time {at_ms}", &iso(at_ms)[..10]);
    assert_redaction(&drill, &entry, 1, &["The archive may keep the text"]).await;
    drill.assert_equal_state().await;
    drop(drill);
    assert_eq!(read_archive(&directory), before);

    let mut restored = TestCluster::prepare(archive.setup(1, ""));
    let (code, stdout, stderr) = restore(&mut restored, 1, backup.as_ref(), &[]).await;
    assert!(code == Some(0) && stdout.contains("archive     file://"), "{stdout}{stderr}");
    restored.start_node(1).await;
    let api = restored.api();
    // `other` gets the same position in the log that `late` had in the old cluster. `late` was
    // redacted, but `other` must keep its text.
    import(api, "other", at_ms + 1, 0).await;
    wait_files_containing(&directory, "secret-other", 1).await;
    assert_eq!(files_containing(&directory, "secret-b").len(), 2);
    assert_eq!(files_containing(&directory, "secret-a"), [] as [PathBuf; 0]);
    let all = api.query(1, &json!({"startTime": 0})).await.to_string();
    assert!(!all.contains("secret-a") && all.contains("secret-other"), "{all}");

    for code in ["archive_has_takeover", "archive_file_ignored"] {
        assert!(!api.has_finding(1, code).await, "{code}");
    }

    // The command must redact `other`, `b` and `lost`. It cannot redact `day`, because the restored
    // cluster does not have that day's log. It therefore exits with 1 and prints the path of the
    // file that contains `day`.
    assert_redaction(
        &restored,
        "--type old --yes",
        1,
        &["3 entries were", lost_day[0].to_str().unwrap()],
    )
    .await;
    assert_eq!(files_containing(&directory, "secret-"), lost_day);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_node_neither_overwrites_the_archive_nor_restores_redacted_text() {
    let archive = Archive::new();
    let (directory, at_ms) = (archive.directory(), midnight_ms(3));
    let mut cluster = TestCluster::start_as(archive.setup(1, "")).await;
    cluster.expect("a different history of the ledger");
    let (api, old) = (cluster.api().clone(), cluster.dir().join("old"));
    for id in ["a", "b"] {
        import(&api, id, at_ms, 0).await;
    }
    cluster.terminate(1).await;
    copy(&cluster.data(1), &old);
    for id in ["one", "other"] {
        copy(&old, &cluster.data(1));
        cluster.start_node(1).await;
        import(&api, id, at_ms + 1, 0).await;
        wait_files_containing(&directory, &format!("secret-{id}"), 1).await;
        redact(&api, if id == "one" { "a" } else { "b" }, at_ms).await;
        cluster.terminate(1).await;
    }
    for (id, is_kept) in [("one", true), ("other", true), ("a", false), ("b", false)] {
        assert_eq!(
            !files_containing(&directory, &format!("secret-{id}")).is_empty(),
            is_kept,
            "{id}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redaction_names_the_logs_that_were_left_in_a_former_archive() {
    let [former, current] = [Archive::new(), Archive::new()];
    let cluster = TestCluster::start_as(former.setup(1, "")).await;
    let api = cluster.api();
    let [left_ms, copied_ms, live_ms] = [9, 8, 2].map(midnight_ms);
    for (id, at_ms) in [("left", left_ms), ("copied", copied_ms), ("live", live_ms)] {
        import(api, id, at_ms, 0).await;
    }
    wait_files_containing(&former.directory(), "secret-live", 1).await;
    cluster.command_ok("settings set --retention 5d --yes").await;
    wait_until("two days have expired", async || {
        let page = api.query(1, &json!({"type": "old", "startTime": 0})).await;
        if page["count"] == 1 { Ok(()) } else { Err(page.to_string()) }
    })
    .await;
    let list_missing = async |mut request: Value| {
        request["reason"] = json!("r");
        request["dryRun"] = json!(true);
        api.post(1, "/admin/redactions", request.to_string()).await.json()["archiveErrors"].take()
    };
    let [left, copied, live] = [left_ms, copied_ms, live_ms]
        .map(|at_ms| format!("files are missing for the log {}", &iso(at_ms)[..10]));
    assert_eq!(list_missing(json!({"type": "old"})).await, json!([]));

    // The new URL needs confirmation, also if the archive was turned off in between.
    let url = format!("file://{}", current.directory().display());
    for (next, missing) in [("none", json!([left, copied, live])), (&url, json!([left, copied]))] {
        let response = api.post(1, "/admin/settings", json!({"archiveUrl": url}).to_string()).await;
        assert!(
            response
                .problem(409, "confirmation_required")
                .contains(&format!("Copy them to {url} first"))
        );
        cluster.command_ok(&format!("settings set --archive {next} --yes")).await;
        assert_eq!(list_missing(json!({"type": "old"})).await, missing, "{next}");
    }
    cluster.command_ok(&format!("settings set --archive {url}")).await;

    let file = files_containing(&former.directory(), "secret-copied").remove(0);
    let target = current.directory().join(file.strip_prefix(former.directory()).unwrap());
    fs::create_dir_all(target.parent().unwrap()).unwrap();
    fs::copy(file, &target).unwrap();
    for request in [
        json!({"type": "old", "startTime": copied_ms}),
        json!({"type": "old", "endTime": left_ms - 1}),
        json!({"type": "old", "log": &iso(copied_ms)[..10]}),
    ] {
        assert_eq!(list_missing(request.clone()).await, json!([]), "{request}");
    }
    assert_redaction(
        &cluster,
        "--type old --yes",
        1,
        &["2 entries were", &left, "--accept-missing"],
    )
    .await;
    assert_eq!(files_containing(&current.directory(), "secret-"), [] as [PathBuf; 0]);
    let one =
        format!("{} --binding AUDIT_LOGGER --entry left --time {left_ms}", &iso(left_ms)[..10]);
    assert_redaction(&cluster, &one, 4, &[&left]).await;

    // The option accepts missing files, but no other error.
    assert_redaction(&cluster, "--type old --yes --accept-missing", 0, &["0 entries were"]).await;
    fs::write(&target, "junk").unwrap();
    assert_redaction(&cluster, "--type old --dry-run --accept-missing", 1, &["is corrupt"]).await;
}

/// The former archive has two files of a log that the new archive has in one, so copying them overwrites nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_redaction_erases_a_live_entry_from_files_that_were_copied_in_afterwards() {
    let [former, current] = [Archive::new(), Archive::new()];
    let (directory, at_ms) = (current.directory(), midnight_ms(2));
    let cluster = TestCluster::start_as(former.setup(1, "")).await;
    let api = cluster.api();
    for (size, id) in [(1, "first"), (2, "second")] {
        import(api, id, at_ms + size, 0).await;
        wait_archived(api, size).await;
    }
    cluster
        .command_ok(&format!("settings set --archive file://{} --yes", directory.display()))
        .await;
    wait_files_containing(&directory, "secret-second", 1).await;
    assert_redaction(&cluster, "--type old --yes", 0, &["2 entries were"]).await;

    for file in files_containing(&former.directory(), "secret-") {
        let target = directory.join(file.strip_prefix(former.directory()).unwrap());
        fs::copy(file, target).unwrap();
    }
    assert_redaction(&cluster, "--type old --yes", 0, &["2 entries were"]).await;
    assert_eq!(files_containing(&directory, "secret-"), [] as [PathBuf; 0]);
    assert_redaction(&cluster, "--type old --yes", 0, &["0 entries were"]).await;

    // The files now cite different ledger events for the same entries, which must not prevent expiry or verification.
    cluster.command_ok("settings set --retention 1d --yes").await;
    wait_expired(api, "", "redacted").await;
    let export = cluster.command_ok("export --with-archive --since 10d --until 1d").await;
    assert_eq!(export.matches(r#""type":"redacted""#).count(), 2, "{export}");
    current.verify(api).await;
}

/// After a rollback, another entry has the index that a genuine receipt names.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archive_file_with_the_receipt_of_another_entry_is_rewritten_before_entries_expire() {
    let archive = Archive::new();
    let (directory, at_ms) = (archive.directory(), midnight_ms(3));
    let mut cluster = TestCluster::start_as(archive.setup(1, "")).await;
    cluster.expect("a different history of the ledger");
    cluster.expect("a file of the archive is corrupt");
    let (api, old) = (cluster.api().clone(), cluster.dir().join("old"));
    import(&api, "first", at_ms, 0).await;
    wait_files_containing(&directory, r#""action":"archived""#, 1).await;
    cluster.terminate(1).await;
    copy(&cluster.data(1), &old);
    cluster.start_node(1).await;
    import(&api, "erased", at_ms + 1, 0).await;
    let erased = wait_files_containing(&directory, "secret-erased", 1).await.remove(0);
    redact(&api, "erased", at_ms + 1).await;
    cluster.terminate(1).await;
    copy(&old, &cluster.data(1));
    cluster.start_node(1).await;
    import(&api, "kept", at_ms + 1, 0).await;
    let kept = wait_files_containing(&directory, "secret-kept", 1).await.remove(0);
    wait_archived(&api, 2).await;
    cluster.terminate(1).await;

    let files = read_archive(&directory);
    let receipt = files[&erased].lines().last().unwrap().as_bytes();
    let Some(Line::Event(proof)) = Line::parse(receipt) else { panic!("{}", files[&erased]) };
    let (header, entry) = files[&kept].trim_end().split_once('\n').unwrap();
    let Some(Line::Entry(entry)) = Line::parse(entry.as_bytes()) else { panic!("{entry}") };
    let text = redacted_text("kept", at_ms + 1, proof.index, &entry.leaf().unwrap().payload).into();
    let tombstone = Line::Entry(Entry { text, salt: NO_SALT, ..entry }).to_bytes();
    let mut forged = GzEncoder::new(Vec::new(), Compression::fast());
    forged.write_all(&[header.as_bytes(), &tombstone, receipt, b""].join(&b'\n')).unwrap();
    fs::write(kept, forged.finish().unwrap()).unwrap();

    cluster.start_node(1).await;
    run_command(&api, "settings set --retention 1d --yes").await;
    wait_expired(&api, "", "old").await;
    assert_ne!(files_containing(&directory, "secret-kept"), [] as [PathBuf; 0]);
}

/// Waits until the node ignores exactly the archive files whose messages contain these texts.
async fn wait_ignored(cluster: &TestCluster, texts: &[&str]) {
    wait_until("the ignored files are reported", async || {
        let findings = cluster.report(1).await?["findings"].to_string();
        let is_reported = findings.matches("redact --from-ledger").count() == texts.len()
            && texts.iter().all(|text| findings.contains(text))
            && !findings.contains("archive_fails");
        if is_reported { Ok(()) } else { Err(findings) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_archive_files_are_reported_and_neither_redact_nor_block() {
    let archive = Archive::new();
    let (directory, at_ms) = (archive.directory(), midnight_ms(3));
    let mut cluster = TestCluster::start_as(archive.setup(1, "")).await;
    let api = cluster.api().clone();
    import(&api, "a", at_ms, 0).await;
    let day = wait_files_containing(&directory, "secret-a", 1).await.remove(0);
    let log = day.parent().unwrap();
    let shard: u64 = log.extension().unwrap().to_str().unwrap().parse().unwrap();
    // The cluster itself signs this imitation of a ledger event.
    let event = format!(
        r#"{{"id":"posing","timestamp":{},"type":"ledger","action":"redacted","details":{{"shard":{shard},"entries":[{{"index":0,"id":"a"}}]}}}}"#,
        at_ms - DAY_MS
    );
    api.post(1, "/admin/import", format!(r#"{{"entries":[{event}]}}"#)).await;
    let posing = wait_files_containing(&directory, &event, 1).await.remove(0);

    // A cluster reads the ledgers of other incarnations when it begins to use an archive.
    let second = Archive::new();
    let home = second.directory().join(log.parent().unwrap().strip_prefix(&directory).unwrap());
    let other = home.with_file_name("other");
    let ledger = other.join("ledger.0");
    fs::create_dir_all(&ledger).unwrap();
    fs::create_dir_all(home.join("ledger.0/directory.ndjson.gz#1")).unwrap();
    fs::copy(&posing, ledger.join(posing.file_name().unwrap())).unwrap();
    for name in ["0-9.0000000000000000.ndjson.gz", "\x1b[2J"] {
        fs::write(ledger.join(name), "junk").unwrap();
    }
    fs::write(other.join(log.file_name().unwrap()), "not a directory").unwrap();
    let url = format!("file://{}", second.directory().display());
    run_command(&api, &format!("settings set --archive {url} --yes")).await;
    wait_ignored(&cluster, &["is not signed", "is corrupt", "u{1b}[2J has an invalid name"]).await;
    wait_files_containing(&home, "secret-a", 1).await;
    redact(&api, "a", at_ms).await;
    assert_eq!(files_containing(&home, "secret-a"), [] as [PathBuf; 0]);

    fs::remove_file(ledger.join("\x1b[2J")).unwrap();
    cluster.terminate(1).await;
    cluster.start_node(1).await;
    wait_ignored(&cluster, &["is not signed", "is corrupt"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ledger_that_is_repaired_after_a_restore_has_its_redactions_repeated() {
    let archive = Archive::new();
    let at_ms = midnight_ms(3);
    let mut old = TestCluster::start_as(archive.setup(1, "")).await;
    import(old.api(), "a", at_ms, 0).await;
    wait_files_containing(&archive.directory(), "secret-a", 1).await;
    let backup = archive.0.path().join("backup.tar").display().to_string();
    run_command(old.api(), &format!("backup {backup}")).await;
    redact(old.api(), "a", at_ms).await;
    old.terminate(1).await;
    let mut ledgers = files_containing(&archive.directory(), r#""action":"redacted""#);
    ledgers.retain(|path| path.parent().unwrap().ends_with("ledger.0"));
    let intact = fs::read(&ledgers[0]).unwrap();

    // A cluster without the archive gets the redaction from the ledger's directory.
    let mut drill = TestCluster::prepare(Setup::single(""));
    assert_eq!(restore(&mut drill, 1, backup.as_ref(), &["--drill"]).await.0, Some(0));
    drill.start_node(1).await;
    let option = format!("--from-ledger {}", ledgers[0].parent().unwrap().display());
    assert_redaction(&drill, &option, 0, &["1 entries were"]).await;
    drop(drill);

    ledgers.iter().for_each(|path| fs::remove_file(path).unwrap());
    fs::write(&ledgers[0], &intact[..intact.len() / 2]).unwrap();

    let mut restored = TestCluster::prepare(archive.setup(1, ""));
    assert_eq!(restore(&mut restored, 1, backup.as_ref(), &[]).await.0, Some(0));
    restored.start_node(1).await;
    wait_ignored(&restored, &["is corrupt"]).await;
    let search = async || restored.api().query(1, &json!({"contains": "secret-a"})).await;
    assert_eq!(search().await["count"], 1);
    fs::write(&ledgers[0], intact).unwrap();
    wait_until("the redaction is repeated", async || {
        let page = search().await;
        if page["count"] == 0 { Ok(()) } else { Err(page.to_string()) }
    })
    .await;
}

/// Without the syncs, a power failure could lose an archive file after its entries have expired in the cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archive_file_is_synced_before_and_after_its_rename() {
    let archive = Archive::new();
    let (shim, traces) =
        (Shim::compile("resilience/crash_points/steps.c"), Traces::new(&archive.directory()));
    traces.clear();
    let mut cluster = TestCluster::prepare(archive.setup(1, ""));
    cluster.restart_with(1, &borrow_environment(&traces.environment(&shim, None)));
    cluster.wait_ready().await;
    import(cluster.api(), "a", midnight_ms(3), 0).await;
    wait_files_containing(&archive.directory(), r#""action":"archived""#, 1).await;
    let steps = traces.steps();
    let calls: Vec<_> = steps.iter().map(|step| step.split(' ').next().unwrap()).collect();
    let is_day = |step: &String| step.starts_with("rename") && !step.contains("ledger");
    let renamed = steps.iter().position(is_day).unwrap_or_else(|| panic!("{steps:?}"));
    assert_eq!(calls[renamed - 2..renamed + 2], ["write", "sync", "rename", "sync"], "{steps:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_an_archive_every_read_reports_the_expired_period_that_it_reaches() {
    let cluster = TestCluster::start_as(Setup::single("")).await;
    let api = cluster.api();
    let old_ms = midnight_ms(10);
    import(api, "old", old_ms, 0).await;
    import(api, "recent", midnight_ms(1), 0).await;
    let read_gaps = async |start_ms: u64| {
        let filter = json!({"startTime": start_ms});
        let export = api.get(1, &format!("/export?startTime={start_ms}")).await;
        [
            api.query(1, &filter).await["expiredUntil"].as_u64(),
            api.post(1, "/count", filter.to_string()).await.json()["expiredUntil"].as_u64(),
            export.headers.get("x-expired-until").map(|ms| ms.to_str().unwrap().parse().unwrap()),
        ]
    };
    assert_eq!(read_gaps(0).await, [None; 3]);

    run_command(api, "settings set --retention 5d --yes").await;
    wait_until("the old entry expires", async || {
        let page = api.query(1, &json!({})).await;
        if page["count"] == 1 { Ok(()) } else { Err(page.to_string()) }
    })
    .await;
    // A longer retention does not bring the entry back.
    run_command(api, "settings set --retention 90d --yes").await;
    assert_eq!(read_gaps(old_ms).await, [Some(old_ms); 3]);
    assert_eq!(read_gaps(old_ms + 1).await, [None; 3]);
    for command in ["query", "count", "export"] {
        assert!(run_command(api, command).await.contains("have expired"), "{command}");
        let recent = run_command(api, &format!("{command} --since 3d")).await;
        assert!(!recent.contains("expired"), "{command}: {recent}");
    }
}
