//! A cluster with TLS and tokens, as `init` and `join` install it. See `tests/support/installed.sh` in the repository's root.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tallykeep_client::{Builder, ConnectionString, Request};
use tempfile::TempDir;
use tokio::sync::{Mutex, MutexGuard};

/// Clusters run one after the other, so that they do not slow each other down.
static ONE: Mutex<()> = Mutex::const_new(());

/// Machines with ids from 1. Dropping the cluster kills their nodes.
pub(crate) struct Cluster {
    folder: TempDir,
    /// A connection string whose token has the scopes `check`, `log`, `read`, `billing` and `admin`.
    pub(crate) url: String,
    _one: MutexGuard<'static, ()>,
}

impl Cluster {
    /// Installs `count` machines, and waits until their nodes are ready.
    pub(crate) async fn start(count: usize) -> Self {
        let folder = TempDir::with_prefix("tallykeep-rust-").unwrap();
        let mut cluster = Self { folder, url: String::new(), _one: ONE.lock().await };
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

    /// Puts `body` at a path below `/admin`. The request must succeed.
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

    /// Runs a command of the fixture, which must succeed, and returns its output.
    pub(crate) async fn call(&self, line: &str) -> String {
        let mut command = self.command(line);
        let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn command(&self, line: &str) -> Command {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/support/installed.sh");
        let mut command = Command::new(script);
        command.arg(self.folder.path()).args(line.split(' '));
        command.env("TALLYKEEP_BIN", binary()).stdin(Stdio::null());
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // A second panic would hide the test's own.
        let _ = self.command("destroy").status();
    }
}

/// The built server: cargo puts it beside the directory of the tests' own program.
fn binary() -> PathBuf {
    std::env::var_os("TALLYKEEP_BIN").map_or_else(
        || std::env::current_exe().unwrap().parent().unwrap().with_file_name("tallykeep"),
        PathBuf::from,
    )
}
