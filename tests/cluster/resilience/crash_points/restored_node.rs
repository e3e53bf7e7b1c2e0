//! A node whose restore from a backup is interrupted.

use std::fs;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::rc::Rc;

use super::point::Point;
use super::subject::{Subject, assert_no_errors, was_killed};
use super::traces::{Traces, borrow_environment};
use crate::support::{Load, Setup, Shim, TestCluster, run, run_with, wait_until};

const NODE: u64 = 1;
/// Number of requests that are acknowledged before the backup is taken.
const REQUESTS: u64 = 200;

/// A node that is restored from the same backup for each crash point.
pub struct RestoredNode {
    shim: Rc<Shim>,
    cluster: TestCluster,
    backup: PathBuf,
    /// The data that the node served after the first restore. Every later restore must produce the
    /// same data.
    content: Option<String>,
    traces: Traces,
}

impl RestoredNode {
    /// Identifies this scenario in the `CRASH_POINT` environment variable.
    pub const SCENARIO: &str = "restoring";

    /// Makes a backup, and prepares a node that has no data yet.
    pub async fn start(shim: Rc<Shim>) -> Self {
        let single_node = || Setup { nodes: 1, ..Setup::default() };
        let old = TestCluster::start_as(single_node()).await;
        let load = Load::start(old.api(), &[NODE], 1);
        load.progress(REQUESTS).await;
        load.stop().await;
        let cluster = TestCluster::prepare(single_node());
        let backup = cluster.dir().join("backup.tar");
        let arguments = ["backup", &backup.to_string_lossy(), "--endpoint", old.api().url(NODE)];
        let (code, _, stderr) = run(&arguments).output().await;
        assert_eq!(code, Some(0), "{stderr}");
        let traces = Traces::new(&cluster.data(NODE));
        Self { shim, cluster, backup, content: None, traces }
    }

    /// Runs a restore without a crash, and returns the labels of its disk operations ("steps").
    pub async fn record_steps(&mut self) -> Vec<String> {
        let status = self.restore(None).await;
        assert!(!was_killed(status), "{status}");
        self.traces.steps()
    }

    /// Restores into a new directory, and waits until the command completes or crashes at `point`.
    async fn restore(&mut self, point: Option<&Point>) -> ExitStatus {
        let data = self.cluster.data(NODE);
        if data.exists() {
            fs::remove_dir_all(&data).expect("the test directory is writable");
        }
        self.traces.clear();
        let environment = self.traces.environment(&self.shim, point);
        let mut process = run_with(&self.arguments(), &borrow_environment(&environment));
        wait_until("the restore ends", async || {
            process.exit_status().ok_or_else(|| process.stderr())
        })
        .await
    }

    fn arguments(&mut self) -> [String; 5] {
        let config = self.cluster.config(NODE).to_string_lossy().into_owned();
        let backup = self.backup.to_string_lossy().into_owned();
        ["restore".to_owned(), backup, "--successor".to_owned(), "--config".to_owned(), config]
    }
}

impl Subject for RestoredNode {
    async fn check(&mut self, point: &Point) -> bool {
        let log_start = self.cluster.log(NODE).len();
        let was_reached = was_killed(self.restore(Some(point)).await);
        self.traces.apply_loss(point.loss);
        let data = self.cluster.data(NODE);
        let has_marker = data.join("RESTORING").exists();
        if has_marker {
            let [.., option, config] = self.arguments();
            let (code, _, stderr) = run(&["serve", &option, &config]).output().await;
            assert_eq!(code, Some(1), "{stderr}");
            assert!(stderr.contains("restore the backup again"), "{stderr}");
        }
        // The restore is incomplete if it left its in-progress marker, or crashed before it wrote any state.
        if has_marker || !data.join("state").exists() {
            let (code, _, stderr) = run(&self.arguments()).output().await;
            assert_eq!(code, Some(0), "{stderr}");
        }
        self.cluster.restart(NODE);
        self.cluster.wait_ready_one(NODE).await;
        let content = read_content(&self.cluster).await;
        assert_eq!(*self.content.get_or_insert(content.clone()), content);
        assert_no_errors(&self.cluster.log(NODE)[log_start..]);
        self.cluster.kill(NODE);
        was_reached
    }
}

/// Returns the node's audit entries and object lists, for comparing two restores. The state hash is
/// unsuitable for that, because each restore generates new signing keys.
async fn read_content(cluster: &TestCluster) -> String {
    let mut content = String::new();
    for path in
        ["/export", "/admin/objects?binding=RATE_LIMITER", "/admin/objects?binding=AUDIT_LOGGER"]
    {
        let response = cluster.api().get(NODE, path).await;
        assert_eq!(response.status, 200, "{}", response.text());
        content += &response.text();
    }
    content
}
