//! Runs a test cluster with TLS and API tokens. `tests/support/installed.sh` in the repository sets up the nodes with
//! `tallykeep init` and `tallykeep join`, as an operator would.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tallykeep_client::{Builder, ConnectionString, Request};
use tempfile::TempDir;
use tokio::sync::{Mutex, MutexGuard};

/// Each cluster holds this lock while it runs, so that the clusters of parallel tests do not slow each other down.
static CLUSTER_LOCK: Mutex<()> = Mutex::const_new(());

/// A running cluster whose nodes are numbered from 1. Dropping it kills the nodes.
pub(crate) struct Cluster {
    directory: TempDir,
    program: PathBuf,
    /// A connection string whose token has the scopes `check`, `log`, `read`, `billing` and `admin`.
    pub(crate) url: String,
    _lock: MutexGuard<'static, ()>,
}

impl Cluster {
    /// Starts a cluster of `count` nodes, and waits until they are ready.
    pub(crate) async fn start(count: usize) -> Self {
        let program = find_server_program();
        let directory = TempDir::with_prefix("tallykeep-rust-").unwrap();
        let mut cluster =
            Self { directory, program, url: String::new(), _lock: CLUSTER_LOCK.lock().await };
        cluster.call(&format!("create {count}")).await;
        let create = "run tokens create test --scope=check --scope=log --scope=read --scope=billing --scope=admin --connection-string";
        cluster.url = cluster.call(create).await;
        cluster
    }

    pub(crate) fn connection(&self) -> ConnectionString {
        self.url.parse().unwrap()
    }

    pub(crate) fn builder(&self) -> Builder {
        Builder::new(self.connection())
    }

    /// Sends a PUT request to a path under `/admin`, and asserts that it succeeds.
    pub(crate) async fn admin(&self, path: &str, body: Value) {
        let request = Request::put(["admin"].into_iter().chain(path.split('/')), body.to_string());
        let client = self.builder().timeout(Duration::from_secs(60)).build().unwrap();
        client.call(&request).await.unwrap().json::<Value>().unwrap();
    }

    pub(crate) async fn leader(&self) -> usize {
        self.call("leader").await.parse().unwrap()
    }

    /// Sends a signal to one node. After `KILL` or `TERM`, waits until the node has exited.
    pub(crate) async fn signal(&self, id: usize, signal: &str) {
        self.call(&format!("signal {id} {signal}")).await;
    }

    /// Runs a command of `installed.sh`, which must succeed, and returns its output.
    pub(crate) async fn call(&self, line: &str) -> String {
        let mut command = self.command(line);
        let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn command(&self, line: &str) -> Command {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/support/installed.sh");
        let mut command = Command::new(script);
        command.arg(self.directory.path()).args(line.split(' '));
        command.env("TALLYKEEP_BIN", &self.program).stdin(Stdio::null());
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Ignore errors, because panicking here would hide the test's own failure.
        let _ = self.command("destroy").status();
    }
}

/// Returns `target/<profile>`. Cargo does not specify how deep below that directory it puts a test.
pub fn find_profile_directory() -> PathBuf {
    let test_program = std::env::current_exe().unwrap();
    let directory = test_program.ancestors().find(|path| path.join("examples").is_dir());
    directory.expect("the test is below cargo's target directory").to_owned()
}

/// Returns `TALLYKEEP_BIN` if it is set, and otherwise the server that was built with the same cargo profile as this test.
fn find_server_program() -> PathBuf {
    if let Some(program) = std::env::var_os("TALLYKEEP_BIN").filter(|path| !path.is_empty()) {
        return program.into();
    }
    let program = find_profile_directory().join("tallykeep");
    assert!(
        program.is_file(),
        "{} is missing: build the server with the same cargo profile as the tests, or set TALLYKEEP_BIN",
        program.display()
    );
    program
}
