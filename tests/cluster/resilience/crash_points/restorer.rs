//! A node whose restore from a backup is interrupted.

use std::fs;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::rc::Rc;

use super::point::Point;
use super::subject::{Subject, is_killed, is_well};
use super::traces::{Traces, borrowed};
use crate::support::{Load, Setup, Shim, TestCluster, run, run_with, wait_until};

const NODE: u64 = 1;
/// Requests before the backup.
const SOME: u64 = 200;

/// A node that is restored again and again, and a backup of another one.
pub struct Restorer {
    shim: Rc<Shim>,
    cluster: TestCluster,
    backup: PathBuf,
    /// The content after the first point. Every other point must result in the same.
    content: Option<String>,
    traces: Traces,
}

impl Restorer {
    /// Its name in points.
    pub const SCENARIO: &str = "restoring";

    /// Makes a backup, and prepares a node that has no data yet.
    pub async fn start(shim: Rc<Shim>) -> Self {
        let alone = || Setup { nodes: 1, ..Setup::default() };
        let old = TestCluster::start_as(alone()).await;
        let load = Load::start(old.api(), &[NODE], 1);
        load.progress(SOME).await;
        load.stop().await;
        let cluster = TestCluster::prepare(alone());
        let backup = cluster.dir().join("backup.tar");
        let arguments = ["backup", &backup.to_string_lossy(), "--endpoint", old.api().url(NODE)];
        let (code, _, complaint) = run(&arguments).output().await;
        assert_eq!(code, Some(0), "{complaint}");
        let traces = Traces::of(&cluster.data(NODE));
        Self { shim, cluster, backup, content: None, traces }
    }

    /// The steps of a restore.
    pub async fn steps(&mut self) -> Vec<String> {
        let status = self.restore(None).await;
        assert!(!is_killed(status), "{status}");
        self.traces.steps()
    }

    /// Runs a restore into a new directory, until it ends.
    async fn restore(&mut self, point: Option<&Point>) -> ExitStatus {
        let data = self.cluster.data(NODE);
        if data.exists() {
            fs::remove_dir_all(&data).expect("a directory of ours");
        }
        self.traces.clear();
        let environment = self.traces.environment(&self.shim, point);
        let mut exit = run_with(&self.arguments(), &borrowed(&environment));
        wait_until("the restore ends", async || exit.exit_status().ok_or_else(|| exit.stderr()))
            .await
    }

    fn arguments(&mut self) -> [String; 5] {
        let config = self.cluster.config(NODE).to_string_lossy().into_owned();
        let backup = self.backup.to_string_lossy().into_owned();
        ["restore".to_owned(), backup, "--successor".to_owned(), "--config".to_owned(), config]
    }
}

impl Subject for Restorer {
    async fn check(&mut self, point: &Point) -> bool {
        let told = self.cluster.log(NODE).len();
        let is_reached = is_killed(self.restore(Some(point)).await);
        self.traces.lose(point.loss);
        let data = self.cluster.data(NODE);
        let is_marked = data.join("RESTORING").exists();
        if is_marked {
            let [.., option, config] = self.arguments();
            let (code, _, complaint) = run(&["serve", &option, &config]).output().await;
            assert_eq!(code, Some(1), "{complaint}");
            assert!(complaint.contains("restore the backup again"), "{complaint}");
        }
        // Without the marker, the data is complete or there is none.
        if is_marked || !data.join("state").exists() {
            let (code, _, complaint) = run(&self.arguments()).output().await;
            assert_eq!(code, Some(0), "{complaint}");
        }
        self.cluster.restart(NODE);
        self.cluster.wait_ready_one(NODE).await;
        let content = content(&self.cluster).await;
        assert_eq!(*self.content.get_or_insert(content.clone()), content);
        is_well(&self.cluster.log(NODE)[told..]);
        self.cluster.kill(NODE);
        is_reached
    }
}

/// What clients see of the data. The keys with which the nodes sign the audit log are new after each restore.
async fn content(cluster: &TestCluster) -> String {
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
