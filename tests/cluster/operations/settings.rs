//! Tests the cluster-wide settings: retention, archive and quotas. They take precedence over every
//! node's configuration file, including the leader's. A change that deletes data requires
//! confirmation.

use std::fs;
use std::path::Path;

use reqwest::Method;
use serde_json::{Value, json};

use crate::audit::archive::{files_containing, wait_files_containing};
use crate::support::{Api, Response, Setup, TestCluster, now_ms, run, wait_until};

const PATH: &str = "/admin/settings";
pub(super) const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const SEVEN_YEARS: &str = "retention = \"7years\"";

async fn change(api: &Api, id: u64, revision: &Value, body: Value) -> Response {
    let request = api.request(Method::POST, id, PATH).header("if-match", format!("\"{revision}\""));
    let request = request.header("content-type", "application/json").body(body.to_string());
    Response::fetch(request).await.expect("a response")
}

/// Imports `count` entries that are `days` old.
async fn import(api: &Api, days: u64, count: u64) {
    let at_ms = now_ms() - days * DAY_MS;
    let entry = |number| json!({"id": format!("e{days}-{number:02}"), "timestamp": at_ms, "type": "old", "action": "a"});
    api.import((0..count).map(entry).collect()).await;
}

pub(super) async fn count_entries(api: &Api) -> Value {
    api.query(1, &json!({"type": "old", "startTime": 0})).await["count"].clone()
}

pub(super) async fn wait_entries(api: &Api, count: u64) {
    wait_until(&format!("{count} entries are left"), async || {
        let left = count_entries(api).await;
        if left == count { Ok(()) } else { Err(left.to_string()) }
    })
    .await;
}

/// Waits until the periodic cleanup (the tick) has run. Creates a short-lived limiter, and waits
/// for the cleanup to delete it.
pub(super) async fn wait_tick(api: &Api) {
    api.check(1, "brief", 1, 100).await.assert_allowed(1, 0);
    wait_until("a tick", async || {
        let bindings = api.get(1, "/admin/bindings").await.json();
        if bindings["bindings"][0]["objects"] == 0 { Ok(()) } else { Err(bindings.to_string()) }
    })
    .await;
}

async fn transfer_leadership(cluster: &TestCluster, id: u64) {
    wait_until(&format!("node {id} leads"), async || {
        let (_, _, stderr) = cluster.command(&format!("members transfer-leader {id}")).await;
        if cluster.leader().await == id { Ok(()) } else { Err(stderr) }
    })
    .await;
}

pub(super) async fn restart_with_file(cluster: &mut TestCluster, id: u64, from: &str, to: &str) {
    cluster.kill(id);
    cluster.reconfigure(id, from, to);
    cluster.restart(id);
    cluster.wait_ready_one(id).await;
}

/// The cluster starts with a retention of 7 years. Node 3 later becomes the leader with a retention
/// of 1 day in its configuration file. It must not delete any entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_applies_the_cluster_retention_instead_of_its_local_configuration() {
    let mut cluster = TestCluster::prepare(Setup::with("# retention"));
    cluster.reconfigure(2, "# retention", SEVEN_YEARS);
    cluster.start_all().await;
    let api = cluster.api().clone();
    // No polling is needed. Node 2 responds only after the settings from its configuration file
    // have been committed.
    assert_eq!(api.get(2, PATH).await.json()["retentionMs"], 220_903_200_000_u64);
    import(&api, 100, 20).await;

    let other = "retention = \"1d\"\nquotas = [{ binding = \"RATE_LIMITER\", objects_max = 1 }]";
    restart_with_file(&mut cluster, 3, "# retention", other).await;
    for id in [3, 1] {
        transfer_leadership(&cluster, id).await;
        wait_tick(&api).await;
        assert_eq!(count_entries(&api).await, 20);
    }

    let warning = "retention is 1day in the node's file, but the cluster has 7years";
    cluster.wait_logged(3, warning).await;
    for id in api.ids() {
        assert_eq!(api.has_finding(id, "settings_differ").await, id == 3, "{id}");
    }
    let urls = api.ids().map(|id| api.url(id)).collect::<Vec<_>>().join(",");
    let (code, _, stderr) = run(&["settings", "--endpoint", &urls]).output().await;
    let quota = "objects_max of RATE_LIMITER is 1 in the node's file, but the cluster has none";
    let expected = format!("warning: node 3: {warning}\nwarning: node 3: {quota}\n");
    assert_eq!((code, stderr), (Some(0), expected));
    wait_until("the status has the warning", async || {
        let (_, status, _) = run(&["status", "--endpoint", &urls]).output().await;
        if status.contains(&format!("warning: node 3: {warning}: ")) { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shortening_the_retention_previews_deletions_and_requires_confirmation() {
    let cluster = TestCluster::start_as(Setup::with(SEVEN_YEARS)).await;
    let api = cluster.api();
    for (days, count) in [(200, 3), (100, 5), (60, 7), (10, 11)] {
        import(api, days, count).await;
    }
    let until_ms = now_ms() - 150 * DAY_MS;
    cluster.command_ok(&format!("legal-hold put case --reason subpoena --until {until_ms}")).await;
    let revision = api.get(1, PATH).await.json()["revision"].clone();

    // Shortening the retention deletes entries, so `confirm: true` alone is not enough. The request
    // must also name the current settings revision in an `If-Match` header.
    let shorter = json!({"retentionMs": 30 * DAY_MS, "confirm": true});
    let detail = api.post(2, PATH, shorter.to_string()).await.problem(409, "confirmation_required");
    let until = &crate::support::iso(now_ms() - 30 * DAY_MS)[..4];
    assert!(
        detail.contains(&format!("deletes 12 entries in 2 logs now, up to {until}")),
        "{detail}"
    );
    assert!(detail.contains("Legal holds keep 3 more"), "{detail}");
    assert!(detail.contains("including those of the admin audit log"), "{detail}");
    let (code, _, stderr) = cluster.command("settings set --retention 30d").await;
    assert!(code == Some(4) && stderr.contains("deletes 12 entries"), "{stderr}");
    for invalid in [
        json!({"retentionMs": 0}),
        json!({"archiveUrl": "memory:///a"}),
        json!({"archiveUrl": "file:///no/such"}),
    ] {
        change(api, 3, &revision, invalid).await.problem(400, "invalid_field");
    }
    assert_eq!(api.get(1, PATH).await.json()["revision"], revision);

    // Of two concurrent changes based on the same revision, exactly one succeeds.
    let longer = |days| json!({"retentionMs": days * DAY_MS});
    let (one, other) = tokio::join!(
        change(api, 1, &revision, longer(3000)),
        change(api, 2, &revision, longer(3001))
    );
    assert_eq!([one.status.min(other.status), one.status.max(other.status)], [200, 412]);
    change(api, 3, &revision, shorter).await.problem(412, "revision_changed");
    wait_tick(api).await;
    assert_eq!(count_entries(api).await, 26);

    let (code, stdout, stderr) = cluster.command("settings set --retention 30d --yes").await;
    assert!(code == Some(0) && stdout.contains("30days"), "{stdout}{stderr}");
    wait_entries(api, 26 - 12).await;
    wait_until("the change is recorded", async || {
        let path = "/do/AUDIT_LOGGER/name/tallykeep.system/query";
        let recorded = api.query_at(1, path, &json!({"action": "settings.post"})).await.to_string();
        let is_recorded = recorded.contains(r#""status":200"#) && recorded.contains("2592000000");
        if is_recorded { Ok(()) } else { Err(recorded) }
    })
    .await;

    let (code, _, stderr) = cluster.command("settings set --lock-retention").await;
    assert!(code == Some(4) && stderr.contains("never again be shorter than 30days"), "{stderr}");
    assert_eq!(cluster.command("settings set --lock-retention --yes").await.0, Some(0));
    let revision = api.get(1, PATH).await.json()["revision"].clone();
    for mut forbidden in [json!({"retentionMs": DAY_MS}), json!({"retentionLocked": false})] {
        forbidden["confirm"] = json!(true);
        change(api, 2, &revision, forbidden).await.problem(409, "retention_locked");
    }
    change(api, 2, &revision, longer(31)).await.problem(409, "confirmation_required");
    let line = "settings set --binding RATE_LIMITER --object-max-bytes none --objects-max 5 --json";
    let settings: Value = serde_json::from_str(&cluster.command(line).await.1).unwrap();
    assert_eq!(
        settings["quotas"]["RATE_LIMITER"],
        json!({"objectMaxBytes": null, "objectsMax": 5})
    );
}

#[tokio::test]
async fn admin_operations_succeed_while_low_disk_space_blocks_client_writes() {
    let free = tallykeep_storage::disk_space(&std::env::temp_dir()).unwrap().free;
    let low = format!("storage.disk_reserve_bytes = {}", free / 4 * 11);
    let mut cluster = TestCluster::prepare(Setup { tokens: true, ..Setup::single(&low) });
    cluster.start_node(1).await;
    wait_until("writes are rejected", async || {
        let response = cluster.api().check(1, "u", 1000, 1000).await;
        if response.status == 507 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    let api = cluster.api();
    // Legal holds must remain manageable on a full disk. An operator may need to place a hold
    // before entries expire, or to release a hold to free space.
    api.put(1, "/admin/legal-holds/case", &json!({"reason": "a subpoena"})).await;
    let release = api.request(Method::DELETE, 1, "/admin/legal-holds/case");
    assert_eq!(Response::fetch(release).await.unwrap().json()["existed"], true);
    // Low disk space must not block the commit of a reservation. This id is made up, so expect a
    // 404 instead of a 507 (insufficient storage).
    let commit = format!("/reservations/{}/commit", uuid::Uuid::now_v7());
    api.post(1, &commit, "{}").await.problem(404, "unknown_reservation");
    cluster.command_ok("tokens create reader --scope=read").await;
    cluster.command_ok("tokens revoke reader").await;
    cluster.command_ok("settings set --retention 1d --yes").await;
    api.check(1, "u", 1000, 1000).await.problem(507, "insufficient_storage");
    let (code, _, stderr) = cluster.command("log --type t --action a").await;
    assert!(code == Some(4) && stderr.contains("[insufficient_storage]"), "{code:?}: {stderr}");
}

/// The cluster's archive directory is `first`, but the node's configuration file is changed to
/// `other`. The node must never archive to `other`, even while `first` is missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_archives_to_the_directory_in_the_cluster_settings_not_the_one_in_its_config_file() {
    let dir = tempfile::tempdir().unwrap();
    let [first, other] = ["first", "other"].map(|name| dir.path().join(name));
    let line = |directory: &Path| format!("archive.url = \"file://{}\"", directory.display());
    let mut cluster = TestCluster::start_as(Setup::single(&line(&first))).await;
    let api = cluster.api().clone();
    // Send a request to wait until the node has stored `first` in the cluster's settings.
    assert_eq!(api.get(1, PATH).await.status, 200);
    restart_with_file(&mut cluster, 1, &line(&first), &line(&other)).await;
    if first.exists() {
        fs::rename(&first, dir.path().join("unmounted")).unwrap();
    }
    import(&api, 20, 4).await;
    assert_eq!(cluster.command("settings set --retention 1d --yes").await.0, Some(0));
    let (code, _, stderr) = cluster.command("settings set --archive none").await;
    assert!(code == Some(4) && stderr.contains("4 of them are in no archive"), "{stderr}");

    cluster.wait_logged(1, "does not exist on this node").await;
    assert_eq!(count_entries(&api).await, 4);
    fs::create_dir(&first).unwrap();
    wait_entries(&api, 0).await;
    assert!(!files_containing(&first, "e20-03").is_empty());
    assert!(!other.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partly_expired_daily_log_does_not_overwrite_its_archive_file() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let file = format!("archive.url = \"{url}\"");
    let cluster = TestCluster::start_as(Setup::single(&file)).await;
    let (api, noon_ms) = (cluster.api(), (now_ms() / DAY_MS - 3) * DAY_MS + DAY_MS / 2);
    let entry = |id, at_ms| json!({"id": id, "timestamp": at_ms, "type": "old", "action": "a"});
    let day = [entry("morning", noon_ms - DAY_MS / 4), entry("evening", noon_ms + DAY_MS / 4)];
    api.import(json!(day)).await;
    wait_files_containing(directory.path(), "evening", 1).await;
    let disable_archive =
        format!("settings set --archive none --retention {}ms --yes", now_ms() - noon_ms);
    assert_eq!(cluster.command(&disable_archive).await.0, Some(0));
    wait_entries(api, 1).await;
    assert_eq!(cluster.command(&format!("settings set --archive {url} --yes")).await.0, Some(0));
    wait_files_containing(directory.path(), "evening", 2).await;
    assert!(!files_containing(directory.path(), "morning").is_empty());
}

/// The restored cluster uses the backup's retention of 100 days. If the new configuration file
/// specifies a longer retention, no entries expire until an operator resolves the difference.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_has_the_settings_of_its_backup() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup.tar").display().to_string();
    let start_restored = async |settings| {
        let mut cluster = TestCluster::prepare(Setup::single(settings));
        let config = cluster.config(1).display().to_string();
        let stdout =
            run(&["restore", &backup, "--successor", "--config", &config]).succeeds().await;
        assert!(
            stdout.contains("retention   100days") && stdout.contains("not locked"),
            "{stdout}"
        );
        cluster.start_node(1).await;
        wait_tick(cluster.api()).await;
        cluster
    };
    let old = TestCluster::start_as(Setup::single("retention = \"100d\"")).await;
    import(old.api(), 60, 5).await;
    assert_eq!(old.command(&format!("backup {backup}")).await.0, Some(0));
    drop(old);

    let without = start_restored("").await;
    assert_eq!(count_entries(without.api()).await, 5);
    assert_eq!(without.command("settings").await.2, "");

    let longer = start_restored(SEVEN_YEARS).await;
    let (_, stdout, stderr) = longer.command("settings").await;
    assert!(stdout.contains("100days") && stderr.contains("no entry expires"), "{stderr}");
    assert_eq!(longer.command("settings set --retention 100d").await.0, Some(4));
    let (code, _, stderr) = longer.command("settings set --retention 7years --yes").await;
    assert!(code == Some(0) && !stderr.contains("warning"), "{stderr}");
}
