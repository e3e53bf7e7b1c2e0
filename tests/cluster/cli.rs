//! The command line against real clusters: what it prints, and its exit codes.

mod closed_output;
mod limits;
mod logs;
mod stubs;
mod terminal;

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
    run_against_urls(&urls, arguments).await
}

/// Like [`tallykeep`], but takes the nodes' URLs.
async fn run_against_urls(urls: &[&str], arguments: &[&str]) -> (Option<i32>, String, String) {
    // Cover both ways to specify nodes: pass a single URL with `--endpoint`, and several URLs in
    // `TALLYKEEP_ENDPOINT`.
    if urls.len() == 1 {
        let endpoint = ["--endpoint", urls[0]];
        return run(&[arguments, &endpoint].concat()).output().await;
    }
    let urls = urls.join(",");
    run_with(arguments, &[("TALLYKEEP_ENDPOINT", OsStr::new(&urls))]).output().await
}

/// Runs [`tallykeep`] against all nodes. Asserts that the command succeeds, and returns its
/// standard output.
async fn run_ok(cluster: &TestCluster, arguments: &[&str]) -> String {
    let (code, stdout, stderr) = tallykeep(cluster, &[1, 2, 3], arguments).await;
    assert_eq!(code, Some(0), "{arguments:?}: {stdout}{stderr}");
    stdout
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_commands_apply_each_check_once_and_return_logged_entries_unaltered() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = TestCluster::start().await;
    limits::check_counts_once_and_reports_the_decision_in_its_exit_code(&cluster).await;
    limits::check_and_reset_accept_an_object_name(&cluster).await;
    limits::a_retry_at_another_node_counts_once(&cluster).await;
    logs::log_stores_an_entry_verbatim(&cluster).await;
    logs::query_escapes_terminal_control_characters(&cluster).await;
    logs::batch_lines_are_logged_in_order(&cluster, &dir).await;
    logs::log_accepts_unusual_user_names(&cluster).await;
    logs::batch_with_an_idempotency_key_is_logged_once(&cluster, &dir).await;
    logs::query_follows_cursors_across_pages(&cluster).await;
    logs::query_succeeds_when_its_output_is_closed(&cluster).await;
    logs::export_matches_the_http_response(&cluster, &dir).await;
    logs::interrupted_export_is_retried_or_leaves_no_file(&cluster, &dir).await;
    rejections_by_the_cluster_are_reported(&cluster).await;
    cluster.assert_equal_state().await;
}

async fn rejections_by_the_cluster_are_reported(cluster: &TestCluster) {
    let long = "x".repeat(600);
    let (code, _, stderr) = tallykeep(cluster, &[1], &["check", &long, "--limit", "1/1s"]).await;
    assert_eq!(code, Some(2), "an invalid name is not sent: {stderr}");
    for (arguments, reason) in [
        (&["log", "--type", "", "--action", "a"][..], "type must"),
        (
            &["query", "--since", "20000000002", "--until", "20000000001"],
            "startTime 20000000002 is after endTime 20000000001",
        ),
        (&["query", "--cursor", "nonsense"], "cursor"),
        (&["export", "--since", "20000000002", "--until", "20000000001"], "startTime"),
        (&["reset", "u", "--binding", "NOBODY", "--object", "o"], "no binding \"NOBODY\""),
        (&["query", "--binding", "RATE_LIMITER", "--object", "o"], "no such route"),
    ] {
        let (code, stdout, stderr) = tallykeep(cluster, &[1, 2, 3], arguments).await;
        assert_eq!((code, stdout.as_str()), (Some(4), ""), "{arguments:?}: {stderr}");
        assert!(stderr.contains(reason), "{arguments:?}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_skip_an_unreachable_node_and_list_the_error_of_each_node_if_all_fail() {
    let mut cluster = TestCluster::start().await;
    let leader = cluster.leader().await;
    cluster.kill(leader);
    let others: Vec<u64> = cluster.active();
    // List the stopped node first, so that the command has to fail over to another node.
    let nodes = [leader, others[0], others[1]];
    let check = ["check", "u", "--limit", "9/1h", "--json"];
    let log = ["log", "--type", "t", "--action", "a"];
    for command in [&check[..], &log, &["query"], &["export"]] {
        let (code, _, stderr) = tallykeep(&cluster, &nodes, command).await;
        assert_eq!(code, Some(0), "{command:?}: {stderr}");
    }

    // Without a majority, commands fail and list the error from each node.
    cluster.kill(others[0]);
    for command in [&check[..], &log, &["query"], &["export"]] {
        let command = [command, &["--timeout", "2s"]].concat();
        let (code, stdout, stderr) = tallykeep(&cluster, &nodes, &command).await;
        assert_eq!((code, stdout.contains("{")), (Some(3), false), "{command:?}: {stderr}");
        for id in nodes {
            assert!(stderr.contains(cluster.api().url(id)), "{stderr}");
        }
        assert!(stderr.contains("Connection refused"), "{stderr}");
        assert!(stderr.contains("returned 503: "), "{stderr}");
        assert!(stderr.contains("TALLYKEEP_ENDPOINT"), "{stderr}");
    }
    let (code, _, _) = tallykeep(&cluster, &nodes, &["status"]).await;
    assert_eq!(code, Some(1), "one node responds and reports a problem");
    let (code, _, _) = tallykeep(&cluster, &nodes, &["status", "--wait-ready", "0s"]).await;
    assert_eq!(code, Some(1), "not all nodes are ready");
    cluster.kill(others[1]);
    let (code, stdout, _) = tallykeep(&cluster, &nodes, &["status"]).await;
    assert_eq!((code, stdout.matches(" unreachable ").count()), (Some(3), 3), "{stdout}");
    let (code, _, stderr) = tallykeep(&cluster, &nodes[..1], &["export", "--timeout", "1s"]).await;
    assert_eq!(code, Some(3), "{stderr}");
}

#[tokio::test]
async fn cli_generates_bash_and_zsh_completions_and_man_pages_for_its_subcommands() {
    for (shell, word) in [("bash", "complete -F _tallykeep"), ("zsh", "#compdef tallykeep")] {
        let stdout = run(&["completions", shell]).succeeds().await;
        assert!(stdout.contains(word) && stdout.contains("--idempotency-key"), "{stdout}");
    }
    let page = run(&["man"]).succeeds().await;
    for word in [".TH tallykeep 1", "tallykeep\\-export(1)", "no node responded"] {
        assert!(page.contains(word), "{word} in {page}");
    }
    let directory = TempDir::new().expect("a directory");
    let man_dir = directory.path().join("man/man1");
    let arguments = ["man".as_ref(), "--dir".as_ref(), man_dir.as_path()];
    let (code, stdout, stderr) = run(&arguments).output().await;
    assert_eq!((code, stdout.as_str()), (Some(0), ""), "{stderr}");
    for command in ["check", "query", "members-add", "man"] {
        let page =
            fs::read_to_string(man_dir.join(format!("tallykeep-{command}.1"))).expect("a page");
        assert!(page.contains(".SH SYNOPSIS"), "{page}");
    }
    // The command must not panic when its standard output is a closed pipe.
    let mut command = Command::new(env!("CARGO_BIN_EXE_tallykeep"));
    let pipe = std::io::pipe().expect("a pipe");
    drop(pipe.0);
    let output = command
        .arg("man")
        .stdout(pipe.1)
        .stderr(Stdio::piped())
        .output()
        .expect("the command runs");
    assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]));
    run(&["check", "u", "--limit", "1"]).fails(2, "such as 100/60s").await;
}
