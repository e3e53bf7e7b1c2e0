//! Commands whose output pipe is closed, as with `| head`, still finish their work and return their usual exit codes.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::process::Command;

use serde_json::json;

use crate::support::{Ports, TestCluster, run_with_closed_output, wait_until};

/// Runs each command with its output pipes closed, and asserts the exit code. `DIR` in a command is
/// replaced with the path of a temporary directory.
async fn assert_exit_codes(url: &str, commands: &[(&str, i32)]) {
    let dir = tempfile::tempdir().expect("a directory");
    let entries = "{\"type\":\"batch\",\"action\":\"a\"}\nnonsense\n".repeat(1500);
    fs::write(dir.path().join("entries"), entries).expect("a file");
    for (line, expected) in commands {
        let line = line.replace("DIR", dir.path().to_str().expect("UTF-8"));
        let arguments: Vec<&str> = line.split(' ').collect();
        let environment = [("TALLYKEEP_ENDPOINT", OsStr::new(url))];
        let (code, ..) = run_with_closed_output(&arguments, &environment).output().await;
        assert_eq!(code, Some(*expected), "tallykeep {line}");
    }
}

#[tokio::test]
async fn local_commands_keep_their_exit_codes_when_output_is_closed() {
    let commands = [
        ("--help", 0),
        ("--version", 0),
        ("help policy", 0),
        ("nonsense", 2),
        ("completions bash", 0),
        ("man", 0),
        ("config settings", 0),
        ("config check DIR/none", 1),
        ("certs init DIR/certs --cluster prod --node 1=10.0.0.1", 0),
        ("certs show DIR/certs", 0),
        ("serve --config DIR/none", 1),
        ("restore DIR/entries --check", 1),
        ("verify --trust-policy DIR/none DIR/entries", 1),
        ("query --timeout 1s", 3),
    ];
    // Nothing listens on port 1, so these commands run without a cluster.
    assert_exit_codes("http://127.0.0.1:1", &commands).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_commands_finish_and_keep_their_exit_codes_when_output_is_closed() {
    let cluster = TestCluster::start_single().await;
    let commands = [
        ("policy put api 1/1h", 0),
        ("plans put api pro 1h=5", 0),
        ("terms plan api acme pro", 0),
        ("policy list", 0),
        ("policy get api --json", 0),
        ("policy get none", 4),
        ("plans list api", 0),
        ("plans delete api pro", 4),
        ("terms list api", 0),
        ("terms show api acme", 0),
        ("check alice --type api", 0),
        ("check alice --type api", 1),
        ("reset alice --type api", 0),
        ("policy delete api", 4),
        ("policy delete api --yes", 0),
        ("usage", 0),
        ("grants list api acme", 0),
        ("log --type one --action a", 0),
        ("log --batch DIR/entries", 1),
        ("query", 0),
        ("count", 0),
        ("export", 0),
        ("export DIR/all.ndjson", 0),
        ("import DIR/all.ndjson --dry-run", 0),
        ("legal-hold put case-17 --reason subpoena --since 1h", 0),
        ("legal-hold list", 0),
        ("legal-hold release case-17", 0),
        ("redact --user alice --reason request-18 --dry-run", 0),
        ("status --wait-ready 60s", 0),
        ("members list", 0),
        ("clock show", 0),
        ("settings show", 0),
        ("tokens create shop --scope check", 0),
        ("tokens list", 0),
        ("tokens revoke shop", 0),
        ("objects bindings", 0),
        ("objects list --binding RATE_LIMITER", 0),
        ("objects top", 0),
        ("backup DIR/backup.tar", 0),
        ("restore DIR/backup.tar --check", 0),
    ];
    assert_exit_codes(cluster.api().url(1), &commands).await;
    let logged = cluster.api().query(1, &json!({"type": "batch", "limit": 10_000})).await;
    assert_eq!(logged["count"], 1500);
}

#[tokio::test]
async fn node_serves_requests_when_its_log_pipe_is_closed() {
    let ports = Ports::reserve(1);
    let address = format!("127.0.0.1:{}", ports.numbers()[0]);
    let mut node = run_with_closed_output(&["dev", "--http-listen", &address], &[]);
    let check = ["check", "u", "--limit", "9/1h", "--endpoint", &format!("http://{address}")];
    wait_until("the node allows a check", async || {
        assert_eq!(node.exit_status(), None);
        let (code, ..) = run_with_closed_output(&check, &[]).output().await;
        if code == Some(0) { Ok(()) } else { Err(format!("the exit code {code:?}")) }
    })
    .await;
}

#[test]
fn command_fails_when_stdout_is_on_a_full_disk() {
    let full = File::options().write(true).open("/dev/full").expect("/dev/full exists");
    let mut command = Command::new(env!("CARGO_BIN_EXE_tallykeep"));
    let output =
        command.args(["completions", "bash"]).stdout(full).output().expect("the command runs");
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("standard output"));
}
