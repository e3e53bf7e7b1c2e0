//! Tests that no entry expires while a node's file asks for a longer retention or an archive.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use tallykeep_machine::{SINCE_0_6, SINCE_0_7};

use super::settings::{DAY_MS, count_entries, restart_with_file, wait_entries, wait_tick};
use super::upgrade::wait_for_version;
use crate::audit::archive::wait_files_containing;
use crate::support::{Api, Setup, TestCluster, now_ms, wait_until};

const UNSET: &str = "# retention";
const YEAR: &str = "retention = \"365d\"";
const DISPUTED: &str = "retention_disputed";
/// Long enough to stop the nodes after an import.
const DUE_AFTER_MS: u64 = 4_000;

/// Imports one entry that reaches the default retention in [`DUE_AFTER_MS`]. Returns when it does, in ms since the Unix epoch.
async fn import_nearly_due(api: &Api) -> u64 {
    let due_ms = now_ms() + DUE_AFTER_MS;
    let at_ms = due_ms - 30 * DAY_MS;
    api.import(json!([{"id": "kept", "timestamp": at_ms, "type": "old", "action": "a"}])).await;
    due_ms
}

async fn sleep_until(at_ms: u64) {
    sleep(Duration::from_millis(at_ms.saturating_sub(now_ms()))).await;
}

async fn wait_disputed(api: &Api, is_disputed: bool) {
    wait_until(&format!("the dispute is {is_disputed}"), async || {
        let found = api.has_finding(1, DISPUTED).await;
        if found == is_disputed { Ok(()) } else { Err(found.to_string()) }
    })
    .await;
}

async fn assert_kept(api: &Api) {
    wait_tick(api).await;
    assert_eq!(count_entries(api).await, 1);
}

/// Stops all nodes until an entry is overdue.
async fn stop_until_overdue(cluster: &mut TestCluster) {
    let due_ms = import_nearly_due(cluster.api()).await;
    cluster.kill_all();
    sleep_until(due_ms).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn longer_retention_in_a_file_keeps_entries_until_that_value_is_overruled() {
    let mut cluster = TestCluster::start_as(Setup::single(UNSET)).await;
    let api = cluster.api().clone();
    stop_until_overdue(&mut cluster).await;
    cluster.reconfigure(1, UNSET, YEAR);
    cluster.start_node(1).await;
    assert_kept(&api).await;
    let (code, status, _) = cluster.command("status").await;
    assert_eq!(code, Some(1), "{status}");
    for value in ["365days` to agree", "30days` to overrule"] {
        assert!(
            status.contains(&format!("`tallykeep settings set --retention {value}")),
            "{status}"
        );
    }

    cluster.command_ok("settings set --usage-retention 7years --archive none").await;
    assert_kept(&api).await;
    let (code, _, stderr) = cluster.command("settings set --retention 30d").await;
    assert!(code == Some(4) && stderr.contains("deletes 1 entries"), "{stderr}");
    cluster.command_ok("settings set --retention 30d --yes").await;
    wait_entries(&api, 0).await;

    restart_with_file(&mut cluster, 1, YEAR, YEAR).await;
    cluster.command_ok("status").await;
    restart_with_file(&mut cluster, 1, "365d", "366d").await;
    wait_disputed(&api, true).await;
    cluster.command_ok("settings set --retention 366days").await;
    cluster.command_ok("status").await;
    // Shortening the retention also overrules the value that the file still has.
    cluster.command_ok("settings set --retention 30d --yes").await;
    cluster.command_ok("status").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archive_in_the_environment_keeps_entries_until_the_cluster_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("file://{}", dir.path().display());
    let mut cluster = TestCluster::start_single().await;
    stop_until_overdue(&mut cluster).await;
    cluster.restart_with(1, &[("TALLYKEEP__ARCHIVE__URL", url.as_ref())]);
    cluster.wait_ready().await;
    cluster.command_ok("settings set --retention 30d").await;
    assert_kept(cluster.api()).await;

    let command = format!("settings set --archive {url}");
    let (code, status, _) = cluster.command("status").await;
    assert!(code == Some(1) && status.contains(&format!("`tallykeep {command}`")), "{status}");
    cluster.command_ok(&command).await;
    wait_files_containing(dir.path(), "kept", 1).await;
    cluster.command_ok("status").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archiver_deletes_nothing_while_a_file_asks_for_a_longer_retention() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::start_as(Setup::single(UNSET)).await;
    let api = cluster.api().clone();
    // With an archive, entries are due in steps of a day.
    let entry =
        json!({"id": "kept", "timestamp": now_ms() - 32 * DAY_MS, "type": "old", "action": "a"});
    cluster.command_ok("settings set --retention 40d").await;
    api.import(json!([entry])).await;
    restart_with_file(&mut cluster, 1, UNSET, YEAR).await;
    cluster.command_ok("legal-hold put case --reason test").await;
    let url = format!("file://{}", dir.path().display());
    cluster.command_ok(&format!("settings set --retention 30d --archive {url} --yes")).await;
    restart_with_file(&mut cluster, 1, "365d", "366d").await;
    cluster.command_ok("legal-hold release case").await;

    // A later sweep archives this entry, so an earlier one has seen the first without the hold.
    for id in ["second", "third"] {
        let at_ms = now_ms() - 2 * DAY_MS;
        api.import(json!([{"id": id, "timestamp": at_ms, "type": "new", "action": "a"}])).await;
        wait_files_containing(dir.path(), id, 1).await;
    }
    assert_eq!(count_entries(&api).await, 1);
    restart_with_file(&mut cluster, 1, "retention = \"366d\"", UNSET).await;
    wait_entries(&api, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overdue_entries_wait_for_the_file_of_the_last_node_to_restart() {
    let mut cluster = TestCluster::start_as(Setup::with(UNSET)).await;
    let api = cluster.api().clone();
    wait_for_version(&cluster, SINCE_0_7.into()).await;
    stop_until_overdue(&mut cluster).await;
    cluster.reconfigure(3, UNSET, YEAR);
    cluster.restart(1);
    cluster.restart(2);
    cluster.wait_ready().await;
    assert_kept(&api).await;
    cluster.start_node(3).await;
    wait_disputed(&api, true).await;
    assert_kept(&api).await;

    restart_with_file(&mut cluster, 3, YEAR, UNSET).await;
    wait_entries(&api, 0).await;
    wait_disputed(&api, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_of_a_standby_keeps_entries_until_the_standby_is_removed() {
    let mut cluster = TestCluster::start_as(Setup { spares: 1, ..Setup::single(UNSET) }).await;
    let api = cluster.api().clone();
    cluster.reconfigure(2, UNSET, YEAR);
    cluster.restart(2);
    cluster.command_ok(&format!("members add {} --standby", cluster.new_node(2).join(" "))).await;
    wait_disputed(&api, true).await;
    sleep_until(import_nearly_due(&api).await).await;
    assert_kept(&api).await;
    cluster.kill(2);
    assert_kept(&api).await;
    assert!(api.has_finding(1, DISPUTED).await);

    cluster.command_ok("members remove 2").await;
    wait_entries(&api, 0).await;
    wait_disputed(&api, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_value_counts_as_overruled_at_the_upgrade() {
    let old = format!("version_max = {SINCE_0_6}");
    let mut cluster = TestCluster::start_as(Setup::single(&format!("{old}\n{YEAR}"))).await;
    cluster.command_ok("settings set --retention 30d --yes").await;
    let (_, _, stderr) = cluster.command("settings set --retention 30d --yes").await;
    assert!(stderr.contains("not_yet_supported"), "{stderr}");
    let (code, status, _) = cluster.command("status").await;
    assert!(code == Some(1) && status.contains("expire until the upgrade is finished"), "{status}");

    stop_until_overdue(&mut cluster).await;
    cluster.reconfigure(1, &old, "");
    cluster.start_node(1).await;
    assert_kept(cluster.api()).await;
    assert!(cluster.api().has_finding(1, DISPUTED).await);
}
