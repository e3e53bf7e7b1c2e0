//! Crash points of a single-node cluster that serves two clients.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use super::history::{History, LoadState};
use super::point::Point;
use super::subject::{Subject, assert_no_errors, was_killed};
use super::traces::{Traces, borrow_environment};
use crate::support::{Setup, Shim, TestCluster, wait_until};

const NODE: u64 = 1;
/// `snapshot_log_bytes` is at its minimum, so that snapshots are frequent. Election timeouts can be
/// short, because there is only one voter.
const SETTINGS: &str = "snapshot_log_bytes = 65536
raft = { heartbeat_ms = 20, election_min_ms = 60, election_max_ms = 90 }";
/// The number of requests sent during setup. They produce at least 700 Raft log entries. A snapshot
/// truncates the log only if the log has more than 512 entries.
const BASELINE_REQUESTS: usize = 1400;
/// Number of snapshots that the node builds while its steps are recorded.
const SNAPSHOTS: usize = 2;
/// Number of requests in [`Scenario::First`].
const FIRST_START_REQUESTS: usize = 60;

/// The workload during which the node crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// The node starts with an empty directory, serves a few requests, and stops.
    First,
    /// The node recovers from an earlier crash, serves requests, builds snapshots that truncate its log, and stops.
    Running,
}

impl Scenario {
    /// Returns the name that identifies this scenario in the `CRASH_POINT` environment variable.
    pub fn name(self) -> &'static str {
        match self {
            Scenario::First => "first",
            Scenario::Running => "running",
        }
    }

    fn from_point(point: &Point) -> Self {
        match &point.scenario[..] {
            "first" => Scenario::First,
            "running" => Scenario::Running,
            other => panic!("a single node has no scenario {other}"),
        }
    }
}

type Histories = [History; 2];

/// A single-node cluster whose data directory is reset before each crash point.
pub struct SingleNode {
    shim: Rc<Shim>,
    cluster: TestCluster,
    data: PathBuf,
    traces: Traces,
    /// The data directory and the client histories from which [`Scenario::Running`] starts.
    baseline: (PathBuf, Histories),
}

impl SingleNode {
    /// Starts a node, sends it requests, and kills it. Saves its data directory as the starting
    /// state for [`Scenario::Running`].
    pub async fn start(shim: Rc<Shim>) -> Self {
        let setup = Setup { nodes: 1, ..Setup::with(SETTINGS) };
        let mut cluster = TestCluster::start_as(setup).await;
        let data = cluster.dir().join("data1");
        let mut histories = [History::new("one"), History::new("two")];
        run_load(&mut cluster, &mut histories, BASELINE_REQUESTS, 0).await;
        cluster.kill(NODE);
        let before = cluster.dir().join("before");
        fs::rename(&data, &before).expect("the test directory is writable");
        let traces = Traces::new(&data);
        Self { shim, cluster, data, traces, baseline: (before, histories) }
    }

    /// Runs a scenario without a crash, and returns the labels of the node's disk operations
    /// ("steps").
    pub async fn record_steps(&mut self, scenario: Scenario) -> Vec<String> {
        let (status, _) = self.run_once(scenario, SNAPSHOTS, None).await;
        assert!(!was_killed(status), "{status}");
        self.traces.steps()
    }

    /// Runs the scenario until the node crashes at `point`. If the scenario ends first, stops the
    /// node with SIGTERM.
    async fn run_once(
        &mut self,
        scenario: Scenario,
        snapshots: usize,
        point: Option<&Point>,
    ) -> (ExitStatus, Histories) {
        if self.data.exists() {
            fs::remove_dir_all(&self.data).expect("the test directory is writable");
        }
        let (requests, snapshots, mut histories) = match scenario {
            Scenario::First => {
                (FIRST_START_REQUESTS, 0, [History::new("one"), History::new("two")])
            }
            Scenario::Running => {
                copy_directory(&self.baseline.0, &self.data);
                (0, snapshots, self.baseline.1.clone())
            }
        };
        self.traces.clear();
        let environment = self.traces.environment(&self.shim, point);
        self.cluster.restart_with(NODE, &borrow_environment(&environment));
        let cluster = &mut self.cluster;
        cluster.wait_ready_or_exited(NODE).await;
        run_load(cluster, &mut histories, requests, snapshots).await;
        let status = match cluster.exit_status(NODE) {
            Some(status) => status,
            None => cluster.terminate(NODE).await.0,
        };
        cluster.kill(NODE);
        (status, histories)
    }
}

impl Subject for SingleNode {
    async fn check(&mut self, point: &Point) -> bool {
        let scenario = Scenario::from_point(point);
        let log_start = self.cluster.log(NODE).len();
        // Build one more snapshot than `record_steps` did. The number of disk operations varies
        // between runs, and a longer run is more likely to reach the crash point.
        let (status, mut histories) = self.run_once(scenario, SNAPSHOTS + 1, Some(point)).await;
        let was_reached = was_killed(status);
        self.traces.apply_loss(point.loss);
        self.cluster.restart(NODE);
        self.cluster.wait_ready_one(NODE).await;
        for history in &mut histories {
            history.verify(self.cluster.api()).await;
        }
        assert_no_errors(&self.cluster.log(NODE)[log_start..]);
        self.cluster.kill(NODE);
        was_reached
    }
}

/// Runs both clients until they have received `requests` responses in total and the node has built
/// `snapshots` new snapshots. Stops early if the node exits.
async fn run_load(
    cluster: &mut TestCluster,
    histories: &mut Histories,
    requests: usize,
    snapshots: usize,
) {
    let api = cluster.api().clone();
    let load = LoadState::default();
    let count_snapshots =
        |cluster: &TestCluster| cluster.log(NODE).matches("built a snapshot").count();
    let before = count_snapshots(cluster);
    let finished = wait_until("the load is complete", async || {
        let responses = load.responses.load(Ordering::Relaxed);
        let built = count_snapshots(cluster) - before;
        let is_finished = responses >= requests && built >= snapshots;
        if is_finished || cluster.exit_status(NODE).is_some() {
            load.should_stop.store(true, Ordering::Relaxed);
            return Ok(());
        }
        Err(format!("{responses} responses and {built} snapshots"))
    });
    let [one, two] = histories;
    tokio::join!(finished, one.send(&api, &load), two.send(&api, &load));
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir(to).expect("a new directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let from = entry.expect("an entry").path();
        let to = to.join(from.file_name().expect("a name"));
        if from.is_dir() {
            copy_directory(&from, &to);
        } else {
            fs::copy(&from, &to).expect("a copy");
        }
    }
}
