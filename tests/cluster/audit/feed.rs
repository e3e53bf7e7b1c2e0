//! Tests `POST /feed`, which streams the entries of all audit logs. A reader must get every entry
//! exactly once and in commit order, or an error if that is no longer possible.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use tallykeep_machine::format::REMOVE_EXTENTS_MAX;
use tallykeep_primitives::bounds::FEED_WAIT_MS_MAX;

use crate::operations::backup::{backup, restore_nodes};
use crate::resilience::directories::copy;
use crate::support::{Api, Process, Response, Setup, TestCluster, iso, now_ms, run, wait_until};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const ADMIN_LOG: &str = "tallykeep.system";

/// Returns the URL path for appending entries to the audit log with this name.
fn log_path(log: &str) -> String {
    format!("/do/AUDIT_LOGGER/name/{log}/log")
}

async fn log(api: &Api, log: &str, action: &str) -> String {
    api.log_at(1, &log_path(log), json!({"type": "t", "action": action}).to_string()).await
}

async fn import(api: &Api, entries: impl IntoIterator<Item = (String, u64)>) {
    let entry = |(id, at_ms)| json!({"id": id, "timestamp": at_ms, "type": "t", "action": id});
    api.import(entries.into_iter().map(entry).collect()).await;
}

async fn send_admin_request(api: &Api, method: Method, path: &str, body: Value) -> Value {
    let response = api.send(method, 1, &format!("/admin/{path}"), body.to_string()).await;
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

/// Fetches one page of the feed from node 1.
async fn fetch_page(api: &Api, body: &Value) -> Value {
    let response = api.post(1, "/feed", body.to_string()).await;
    assert_eq!(response.status, 200, "{body}: {}", response.text());
    response.json()
}

/// Reads the feed to its end. Returns a `log/action` label for each entry, and the final cursor.
async fn read_to_end(api: &Api, mut body: Value) -> (Vec<String>, Value) {
    let mut all = Vec::new();
    loop {
        let page = fetch_page(api, &body).await;
        all.extend(entry_labels(&page));
        body["cursor"] = page["cursor"].clone();
        if page["more"] == false {
            return (all, body["cursor"].take());
        }
    }
}

fn entry_labels(page: &Value) -> Vec<String> {
    let label = |item: &Value| format!("{}/{}", item["log"], item["entry"]["action"]);
    page["entries"].as_array().unwrap().iter().map(|item| label(item).replace('"', "")).collect()
}

/// Starts a feed request with the maximum wait time.
fn long_poll(api: &Api, cursor: &Value) -> JoinHandle<Response> {
    let body = json!({"type": "t", "cursor": cursor, "waitMs": FEED_WAIT_MS_MAX}).to_string();
    let api = api.clone();
    tokio::spawn(async move { api.post(1, "/feed", body).await })
}

/// Waits until the admin audit log shows that exactly `expected` feed requests are in progress.
async fn wait_open_requests(api: &Api, expected: usize) {
    wait_until("the requests have arrived", async || {
        let entries = api.admin_log(1, &json!({"action": "feed.post", "limit": 10_000})).await;
        let ended = entries.iter().filter(|entry| entry["details"]["phase"] == "ended").count();
        let open = entries.len() - 2 * ended;
        if open == expected { Ok(()) } else { Err(open.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feed_returns_entries_of_all_logs_in_commit_order() {
    let cluster = TestCluster::start_as(Setup::single("")).await;
    let api = cluster.api();
    let (none, empty) = read_to_end(api, json!({})).await;
    assert_eq!(none, [""; 0]);
    let old_ms = now_ms() - 3 * DAY_MS;
    let day = &iso(old_ms)[..10];
    log(api, "2099-01-01", "future").await;
    let secret = log(api, "a", "secret").await;
    log(api, "a", "second").await;
    import(api, [("imported".to_owned(), old_ms)]).await;
    let (_, now) = read_to_end(api, json!({"start": "now"})).await;
    log(api, day, "late").await;
    log(api, "a", "third").await;
    let (imported, late) = (format!("{day}/imported"), format!("{day}/late"));
    let all = ["2099-01-01/future", "a/secret", "a/second", &imported, &late, "a/third"];
    for limit in [1, 2, 100] {
        assert_eq!(read_to_end(api, json!({"type": "t", "limit": limit})).await.0, all);
    }
    assert_eq!(read_to_end(api, json!({"type": "t", "cursor": empty})).await.0, all);
    assert_eq!(
        read_to_end(api, json!({"type": "t", "cursor": now, "start": "now"})).await.0,
        all[4..]
    );
    assert_eq!(read_to_end(api, json!({"endTime": old_ms})).await.0, [imported.as_str()]);
    assert!(read_to_end(api, json!({})).await.0.contains(&format!("{ADMIN_LOG}/import.post")));

    let after_secret = fetch_page(api, &json!({"limit": 2})).await["cursor"].take();
    let redaction = json!({"action": "secret", "reason": "a request"});
    send_admin_request(api, Method::POST, "redactions", redaction).await;
    assert_eq!(read_to_end(api, json!({"type": "t", "cursor": after_secret})).await.0, all[2..]);
    let stored = api.query_at(1, "/do/AUDIT_LOGGER/name/a/query", &json!({"order": "asc"})).await;
    let second = fetch_page(api, &json!({"limit": 2})).await["entries"][1]["entry"].take();
    assert_eq!((&second, &second["id"]), (&stored["entries"][0], &json!(secret)));
    assert_ne!(second["action"], "secret");

    for (body, code) in [
        (json!({"cursor": "00"}), "bad_cursor"),
        (json!({"waitMs": FEED_WAIT_MS_MAX + 1}), "invalid_field"),
        (json!({"start": "newest"}), "invalid_field"),
        (json!({"limit": 0}), "invalid_field"),
        (json!({"order": "desc"}), "invalid_field"),
        (json!({"typ": "t"}), "invalid_field"),
    ] {
        api.post(1, "/feed", body.to_string()).await.problem(400, code);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feed_cursor_is_rejected_if_unread_entries_have_expired() {
    let cluster = TestCluster::start_as(Setup::single("")).await;
    let api = cluster.api();
    let (_, empty) = read_to_end(api, json!({})).await;
    let [held_ms, old_ms, older_ms] = [20, 10, 11].map(|days| now_ms() - days * DAY_MS);
    import(api, ["held1", "held2"].map(|id| (id.to_owned(), held_ms))).await;
    let hold = json!({"reason": "a case", "startTime": held_ms, "endTime": held_ms});
    send_admin_request(api, Method::PUT, "legal-holds/case", hold).await;
    // Make the cleanup of expired entries take several steps. The feed stores one record (an
    // extent) each time it switches logs, so alternate between two days' logs.
    let ids = (0..REMOVE_EXTENTS_MAX + 2).map(|number| format!("{number:04}"));
    import(api, ids.flat_map(|id| [(id.clone(), old_ms), (id, older_ms)])).await;
    let (_, after) = read_to_end(api, json!({})).await;
    log(api, "a", "new").await;
    let within_held = fetch_page(api, &json!({"type": "t", "limit": 1})).await["cursor"].take();

    let revision = api.get(1, "/admin/settings").await.header("etag").to_owned();
    let change = json!({"retentionMs": 5 * DAY_MS, "confirm": true}).to_string();
    let request = api.request(Method::POST, 1, "/admin/settings").header("if-match", revision);
    assert_eq!(Response::fetch(request.body(change)).await.unwrap().status, 200);
    wait_until("only the daily log under the legal hold remains", async || {
        let remaining = api.query(1, &json!({"type": "t"})).await;
        if remaining["count"] == 2 { Ok(()) } else { Err(remaining["count"].to_string()) }
    })
    .await;

    for cursor in [empty, within_held] {
        let body = json!({"cursor": cursor}).to_string();
        api.post(1, "/feed", body).await.problem(410, "cursor_expired");
        let from = |start_ms| json!({"type": "t", "cursor": cursor, "startTime": start_ms});
        api.post(1, "/feed", from(old_ms).to_string()).await.problem(410, "cursor_expired");
        assert_eq!(read_to_end(api, from(old_ms + 1)).await.0, ["a/new"]);
    }
    assert_eq!(read_to_end(api, json!({"type": "t", "cursor": after})).await.0, ["a/new"]);
    // A reader without a cursor skips the expired entries, and gets no error.
    let held = |id| format!("{}/{id}", &iso(held_ms)[..10]);
    let remaining = [held("held1"), held("held2"), "a/new".to_owned()];
    assert_eq!(read_to_end(api, json!({"type": "t", "limit": 1})).await.0, remaining);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feed_cursor_from_before_a_restore_is_rejected() {
    let old = TestCluster::start_as(Setup::single("")).await;
    let (_, cursor) = read_to_end(old.api(), json!({})).await;
    log(old.api(), "a", "kept").await;
    let file = old.dir().join("backup.tar");
    backup(&old, 1, &file).await;
    let mut new = TestCluster::prepare(Setup::single(""));
    restore_nodes(&mut new, &[1], &file).await;
    new.start_node(1).await;
    assert_eq!(read_to_end(new.api(), json!({"type": "t"})).await.0, ["a/kept"]);
    let body = json!({"cursor": cursor}).to_string();
    new.api().post(1, "/feed", body).await.problem(410, "foreign_cursor");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feed_cursor_is_rejected_if_a_disk_rollback_lost_entries_that_were_already_read() {
    let mut cluster = TestCluster::start_as(Setup::single("")).await;
    log(cluster.api(), "a", "kept").await;
    let (_, before) = read_to_end(cluster.api(), json!({})).await;
    let (data, snapshot) = (cluster.data(1), cluster.dir().join("snapshot"));
    let restart_after_copy = async |cluster: &mut TestCluster, from, to| {
        cluster.kill(1);
        copy(from, to);
        cluster.start_node(1).await;
    };
    restart_after_copy(&mut cluster, &data, &snapshot).await;
    log(cluster.api(), "a", "lost").await;
    let (_, after) = read_to_end(cluster.api(), json!({})).await;
    restart_after_copy(&mut cluster, &snapshot, &data).await;

    // The cursor `after` points past the lost entry. It must stay invalid even when new entries
    // fill that position in the feed.
    let (api, body) = (cluster.api(), json!({"cursor": after}).to_string());
    for name in ["a", "b", "a"] {
        api.post(1, "/feed", body.clone()).await.problem(410, "foreign_cursor");
        log(api, name, "new").await;
    }
    let rest = read_to_end(api, json!({"type": "t", "cursor": before})).await.0;
    assert_eq!(rest, ["a/new", "b/new", "a/new"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feed_long_poll_returns_only_entries_that_the_token_may_read() {
    let mut cluster = TestCluster::prepare(Setup { tokens: true, ..Setup::single("") });
    cluster.reconfigure(1, "[auth]", "[auth]\nrecord_reads = true");
    cluster.start_node(1).await;
    let api = cluster.api().clone();
    let token = async |name: &str, limit: &str, value: &str| {
        let body = json!({"name": name, "scopes": ["read"], limit: [value]});
        let created = send_admin_request(&api, Method::POST, "tokens", body).await;
        (api.with_token(created["token"].as_str()), created["id"].as_str().unwrap().to_owned())
    };
    let (prefixed, _) = token("prefixed", "namePrefixes", "ta").await;
    let (bound, bound_id) = token("bound", "bindings", "AUDIT_LOGGER").await;
    log(&api, "tan", "1").await;
    log(&api, "other", "2").await;
    assert_eq!(read_to_end(&prefixed, json!({})).await.0, ["tan/1"]);
    assert_eq!(read_to_end(&bound, json!({})).await.0, ["tan/1", "other/2"]);
    // Feed requests are recorded in the admin audit log, but those records do not appear in the feed.
    let (all, cursor) = read_to_end(&api, json!({})).await;
    assert!(all.contains(&format!("{ADMIN_LOG}/tokens.post")), "{all:?}");
    assert!(!all.contains(&format!("{ADMIN_LOG}/feed.post")), "{all:?}");
    let idle = fetch_page(&api, &json!({"type": "t", "cursor": cursor, "waitMs": 100})).await;
    assert_eq!((&idle["count"], &idle["more"]), (&json!(0), &json!(false)));

    // Start more long polls than the node's limit on concurrent queries. A waiting poll must not
    // count towards that limit.
    let waiting: Vec<_> = (0..20).map(|_| long_poll(&api, &cursor)).collect();
    let revoked = long_poll(&bound, &cursor);
    wait_open_requests(&api, 21).await;
    send_admin_request(&api, Method::DELETE, &format!("tokens/{bound_id}"), json!({})).await;
    log(&api, "other", "3").await;
    revoked.await.unwrap().problem(401, "unauthenticated");
    for request in waiting {
        assert_eq!(entry_labels(&request.await.unwrap().json()), ["other/3"]);
    }

    let (_, cursor) = read_to_end(&api, json!({})).await;
    wait_open_requests(&api, 0).await;
    let last = long_poll(&api, &cursor);
    wait_open_requests(&api, 1).await;
    assert!(cluster.terminate(1).await.0.success());
    assert_eq!(last.await.unwrap().json()["count"], 0);
}

/// Posts entries to `path` on the nodes in round-robin order until `stop` is set. Returns the ids
/// of the acknowledged entries.
async fn log_until_stopped(
    api: Api,
    path: String,
    logged: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
) -> Vec<String> {
    let mut ids = Vec::new();
    for node in api.ids().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
        let response = api.try_post(node, &path, r#"{"type":"t","action":"a"}"#).await;
        if let Some(response) = response.ok().filter(|response| response.status == 200) {
            ids.push(response.json()["id"].as_str().unwrap().to_owned());
            logged.fetch_add(1, Ordering::Relaxed);
        }
    }
    ids
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn following_a_query_into_a_file_that_ends_mid_line_starts_a_new_line() {
    let dir = tempfile::tempdir().unwrap();
    let (position, output) = (dir.path().join("position"), dir.path().join("output"));
    let cluster = TestCluster::start_as(Setup::single("")).await;
    // An invalid cursor makes the command exit at its first request.
    fs::write(&position, "damaged").unwrap();
    for (before, after) in [("", ""), ("{}\n", "{}\n"), ("{}\n{", "{}\n{\n")] {
        fs::write(&output, before).unwrap();
        let ended = std::process::Command::new(env!("CARGO_BIN_EXE_tallykeep"))
            .env_clear()
            .args(["query", "--follow", "--since=1h", "--endpoint", cluster.api().url(1)])
            .args(["--position", position.to_str().unwrap()])
            .stdout(fs::File::options().append(true).open(&output).unwrap())
            .output()
            .unwrap();
        assert!(String::from_utf8_lossy(&ended.stderr).contains("warning: --since"), "{ended:?}");
        assert_eq!(fs::read_to_string(&output).unwrap(), after);
    }
}

/// Waits until the command has printed `text`.
async fn wait_printed(command: &Process, text: &str) {
    wait_until(&format!("the command has printed {text}"), async || {
        if command.stdout().contains(text) { Ok(()) } else { Err(command.stderr()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_follow_prints_every_entry_once_when_the_leader_is_killed_under_load() {
    let mut cluster = TestCluster::start().await;
    let api = cluster.api().clone();
    let position = cluster.dir().join("position");
    let follow = |first: u64| {
        let urls: Vec<_> = (0..3).map(|next| api.url((first + next - 1) % 3 + 1)).collect();
        let (urls, position) = (urls.join(","), position.to_str().unwrap());
        let options = ["--binding=AUDIT_LOGGER", "--type=t", "--position", position];
        run(&[&["query", "--follow", "--json", "--endpoint", &urls][..], &options].concat())
    };
    let (logged, stop) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let writers =
        ["/log".to_owned(), log_path("a"), log_path("b"), log_path("2024-01-15")].map(|path| {
            tokio::spawn(log_until_stopped(api.clone(), path, logged.clone(), stop.clone()))
        });
    let wait_progress = async || {
        let expected = logged.load(Ordering::Relaxed) + 100;
        let probe = async || match logged.load(Ordering::Relaxed) {
            logged if logged < expected => Err(logged.to_string()),
            _ => Ok(()),
        };
        wait_until("more entries are acknowledged", probe).await;
    };
    let (mut printed, mut acknowledged) = (String::new(), Vec::new());
    for _ in 0..2 {
        let leader = cluster.leader().await;
        let mut command = follow(leader);
        wait_progress().await;
        wait_printed(&command, "\n").await;
        cluster.kill(leader);
        wait_progress().await;
        cluster.start_node(leader).await;
        wait_printed(&command, &log(&api, "a", "mark").await).await;
        command.signal("TERM");
        let output = command.succeeds().await;
        printed += &output;
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        acknowledged.extend(writer.await.unwrap());
    }
    let last = log(&api, "b", "last").await;
    let mut command = follow(1);
    wait_printed(&command, &last).await;
    command.signal("TERM");
    printed += &command.output().await.1;

    let id = |line| serde_json::from_str::<Value>(line).unwrap()["entry"]["id"].take();
    let ids: Vec<_> = printed.lines().map(|line| id(line).as_str().unwrap().to_owned()).collect();
    // Entry ids increase in commit order, so the printed ids must be sorted.
    assert!(
        ids.is_sorted_by(|previous, next| previous < next),
        "an entry is repeated or out of order"
    );
    let ids = BTreeSet::from_iter(ids);
    assert_eq!(acknowledged.iter().find(|id| !ids.contains(*id)), None);
    cluster.assert_equal_state().await;

    fs::write(&position, "damaged").unwrap();
    let (code, output, stderr) = follow(1).output().await;
    assert_eq!((code, output.as_str()), (Some(4), ""), "{stderr}");
    assert!(stderr.contains("bad_cursor"), "{stderr}");
}
