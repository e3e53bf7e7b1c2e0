//! The command line against real clusters: what it prints, and its exit codes.

mod closed_output;
mod limits;
mod logs;
mod stubs;

use std::ffi::OsStr;
use std::fs;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::support::{TestCluster, run, run_with};

/// Runs the binary against these nodes. Returns the exit code, standard output and standard error.
async fn tallykeep(
    cluster: &TestCluster,
    nodes: &[u64],
    arguments: &[&str],
) -> (Option<i32>, String, String) {
    let urls: Vec<&str> = nodes.iter().map(|node| cluster.api().url(*node)).collect();
    asking(&urls, arguments).await
}

/// The same, for nodes by their URLs.
async fn asking(urls: &[&str], arguments: &[&str]) -> (Option<i32>, String, String) {
    // A single URL is an argument; several are passed in the environment.
    if urls.len() == 1 {
        let named = ["--endpoint", urls[0]];
        return run(&[arguments, &named].concat()).output().await;
    }
    let urls = urls.join(",");
    run_with(arguments, &[("TALLYKEEP_ENDPOINT", OsStr::new(&urls))]).output().await
}

/// Runs [`tallykeep`] against all nodes. It must succeed; returns its standard output.
async fn run_ok(cluster: &TestCluster, arguments: &[&str]) -> String {
    let (code, told, complaint) = tallykeep(cluster, &[1, 2, 3], arguments).await;
    assert_eq!(code, Some(0), "{arguments:?}: {told}{complaint}");
    told
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_do_what_they_say() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = TestCluster::start().await;
    limits::a_check_is_counted_once_and_its_exit_code_is_the_verdict(&cluster).await;
    limits::a_limiter_can_be_named(&cluster).await;
    limits::a_retry_at_another_node_counts_once(&cluster).await;
    logs::an_entry_is_kept_as_it_was_written(&cluster).await;
    logs::a_hostile_entry_does_not_steer_the_terminal(&cluster).await;
    logs::lines_are_logged_in_their_order(&cluster, &dir).await;
    logs::nobody_stays_out_by_his_name(&cluster).await;
    logs::a_file_under_a_key_is_logged_once(&cluster, &dir).await;
    logs::pages_are_followed(&cluster).await;
    logs::output_need_not_be_read_to_the_end(&cluster).await;
    logs::an_export_is_what_a_node_sends(&cluster, &dir).await;
    logs::an_export_that_breaks_off_is_begun_again_or_leaves_nothing(&cluster, &dir).await;
    rejections_by_the_cluster_are_reported(&cluster).await;
    cluster.assert_equal_state().await;
}

async fn rejections_by_the_cluster_are_reported(cluster: &TestCluster) {
    let long = "x".repeat(600);
    for (arguments, why) in [
        (&["check", &long, "--limit", "1/1s"][..], "identifier: "),
        (&["log", "--type", "", "--action", "a"], "type must"),
        (&["query", "--since", "2", "--until", "1"], "startTime 2 is after endTime 1"),
        (&["query", "--cursor", "nonsense"], "cursor"),
        (&["export", "--since", "2", "--until", "1"], "startTime"),
        (&["reset", "u", "--binding", "NOBODY", "--object", "o"], "no binding \"NOBODY\""),
        (&["query", "--binding", "RATE_LIMITER", "--object", "o"], "no such route"),
    ] {
        let (code, told, complaint) = tallykeep(cluster, &[1, 2, 3], arguments).await;
        assert_eq!((code, told.as_str()), (Some(4), ""), "{arguments:?}: {complaint}");
        assert!(complaint.contains(why), "{arguments:?}: {complaint}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_are_down_are_skipped_and_reported() {
    let mut cluster = TestCluster::start().await;
    let leader = cluster.leader().await;
    cluster.kill(leader);
    let others: Vec<u64> = cluster.active();
    // The client asks the stopped node first.
    let nodes = [leader, others[0], others[1]];
    let check = ["check", "u", "--limit", "9/1h", "--json"];
    let log = ["log", "--type", "t", "--action", "a"];
    for command in [&check[..], &log, &["query"], &["export"]] {
        let (code, _, complaint) = tallykeep(&cluster, &nodes, command).await;
        assert_eq!(code, Some(0), "{command:?}: {complaint}");
    }

    // Without a majority, each node reports that.
    cluster.kill(others[0]);
    for command in [&check[..], &log, &["query"], &["export"]] {
        let command = [command, &["--timeout", "2s"]].concat();
        let (code, told, complaint) = tallykeep(&cluster, &nodes, &command).await;
        assert_eq!((code, told.contains("{")), (Some(3), false), "{command:?}: {complaint}");
        for id in nodes {
            assert!(complaint.contains(cluster.api().url(id)), "{complaint}");
        }
        assert!(complaint.contains("Connection refused"), "{complaint}");
        assert!(complaint.contains("returned 503: "), "{complaint}");
        assert!(complaint.contains("TALLYKEEP_ENDPOINT"), "{complaint}");
    }
    let (code, _, _) = tallykeep(&cluster, &nodes, &["status"]).await;
    assert_eq!(code, Some(1), "a node answers, and has a problem");
    let (code, _, _) = tallykeep(&cluster, &nodes, &["status", "--wait-ready", "0s"]).await;
    assert_eq!(code, Some(1), "not all are ready");
    cluster.kill(others[1]);
    let (code, told, _) = tallykeep(&cluster, &nodes, &["status"]).await;
    assert_eq!((code, told.matches(" unreachable ").count()), (Some(3), 3), "{told}");
    let (code, _, complaint) =
        tallykeep(&cluster, &nodes[..1], &["export", "--timeout", "1s"]).await;
    assert_eq!(code, Some(3), "{complaint}");
}

#[tokio::test]
async fn shells_and_man_know_the_commands() {
    for (shell, word) in [("bash", "complete -F _tallykeep"), ("zsh", "#compdef tallykeep")] {
        let told = run(&["completions", shell]).succeeds().await;
        assert!(told.contains(word) && told.contains("--idempotency-key"), "{told}");
    }
    let page = run(&["man"]).succeeds().await;
    for word in [".TH tallykeep 1", "tallykeep\\-export(1)", "no node responded"] {
        assert!(page.contains(word), "{word} in {page}");
    }
    let folder = TempDir::new().expect("a directory");
    let to = folder.path().join("man/man1");
    let arguments = ["man".as_ref(), "--dir".as_ref(), to.as_path()];
    let (code, told, complaint) = run(&arguments).output().await;
    assert_eq!((code, told.as_str()), (Some(0), ""), "{complaint}");
    for command in ["check", "query", "members-add", "man"] {
        let page = fs::read_to_string(to.join(format!("tallykeep-{command}.1"))).expect("a page");
        assert!(page.contains(".SH SYNOPSIS"), "{page}");
    }
    // If its output is not read, the command exits without a panic.
    let mut command = Command::new(env!("CARGO_BIN_EXE_tallykeep"));
    let pipe = std::io::pipe().expect("a pipe");
    drop(pipe.0);
    let ended = command.arg("man").stdout(pipe.1).stderr(Stdio::piped()).output().expect("it ran");
    assert_eq!((ended.status.code(), ended.stderr.as_slice()), (Some(0), &b""[..]));
    run(&["check", "u", "--limit", "1"]).fails(2, "such as 100/60s").await;
}
