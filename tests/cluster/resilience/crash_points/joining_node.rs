//! Crashes a wiped follower while it catches up from the leader's snapshot.

use std::process::ExitStatus;
use std::rc::Rc;

use super::point::Point;
use super::subject::{Subject, assert_no_errors, was_killed};
use super::traces::{Traces, borrow_environment};
use crate::support::{Load, Record, Setup, Shim, TestCluster};

/// The smallest valid snapshot threshold, so that snapshots are frequent.
const SETTINGS: &str = "snapshot_log_bytes = 65536";
/// The load has few workers, to leave CPU time for the nodes.
const WORKERS: usize = 2;
/// Number of requests that must be acknowledged in each phase of the scenario.
const REQUESTS: u64 = 40;
/// The last disk operation in the initialization of a data directory. This scenario skips earlier
/// crash points, because the single-node test covers them.
const DIRECTORY_INITIALIZED: &str = "rename snapshots/DIRECTORY_ID";

/// A three-node cluster. Each test run wipes a follower, and crashes it while it rejoins.
pub struct JoiningNode {
    shim: Rc<Shim>,
    cluster: TestCluster,
    records: Vec<Record>,
}

impl JoiningNode {
    /// The name that selects this scenario in the `CRASH_POINT` environment variable.
    pub const SCENARIO: &str = "joining";

    /// Starts the cluster and writes until all Raft logs are truncated, so that an empty node needs a snapshot.
    pub async fn start(shim: Rc<Shim>) -> Self {
        let cluster = TestCluster::start_as(Setup::with(SETTINGS)).await;
        let load = Load::start(cluster.api(), &cluster.ids(), 2 * WORKERS);
        for id in cluster.ids() {
            cluster.wait_log_truncated(id).await;
        }
        let records = vec![load.stop().await];
        Self { shim, cluster, records }
    }

    /// Lets a wiped follower rejoin without a crash. Returns its disk operations, and the index of
    /// the first one that may be chosen as a crash point.
    pub async fn record_steps(&mut self) -> (Vec<String>, usize) {
        let (id, status) = self.run_once(None).await;
        assert!(!was_killed(status), "{status}");
        self.cluster.restart(id);
        self.cluster.wait_ready_one(id).await;
        let steps = self.traces(id).steps();
        let first_eligible = steps
            .iter()
            .position(|step| step.starts_with(DIRECTORY_INITIALIZED))
            .expect("the directory was initialized");
        let received_snapshot = steps.iter().any(|step| step == "rename snapshots/N");
        assert!(received_snapshot, "no snapshot was received: {steps:?}");
        (steps, first_eligible)
    }

    /// Runs the final check after all crash points. Kills each node in turn, to show that any two
    /// nodes can serve requests. Then verifies that no acknowledged request was lost.
    pub async fn finish(mut self) {
        for stopped in self.cluster.ids() {
            self.cluster.kill(stopped);
            self.cluster.leader().await;
            let load = Load::start(self.cluster.api(), &self.cluster.active(), WORKERS);
            load.progress(REQUESTS).await;
            self.records.push(load.stop().await);
            self.cluster.restart(stopped);
            self.cluster.wait_ready().await;
        }
        self.cluster.assert_equal_state().await;
        let follower = self.cluster.follower().await;
        for record in &self.records {
            record.verify(self.cluster.api(), follower, false).await;
        }
        self.cluster.assert_equal_state().await;
    }

    /// Wipes a follower and restarts it under load. The follower either crashes at `point`, or is
    /// stopped after it has caught up. Returns its id and exit status.
    async fn run_once(&mut self, point: Option<&Point>) -> (u64, ExitStatus) {
        let id = self.cluster.follower().await;
        let others: Vec<u64> =
            self.cluster.ids().into_iter().filter(|other| *other != id).collect();
        self.cluster.kill(id);
        self.cluster.wipe(id);
        let traces = self.traces(id);
        traces.clear();
        let environment = traces.environment(&self.shim, point);
        self.cluster.restart_with(id, &borrow_environment(&environment));
        let load = Load::start(self.cluster.api(), &others, WORKERS);
        let early_exit = self.cluster.wait_ready_or_exited(id).await;
        load.progress(REQUESTS).await;
        self.records.push(load.stop().await);
        // The node may have crashed after it became ready.
        let status = match early_exit.or_else(|| self.cluster.exit_status(id)) {
            Some(status) => status,
            None => self.cluster.terminate(id).await.0,
        };
        self.cluster.kill(id);
        (id, status)
    }

    fn traces(&self, id: u64) -> Traces {
        Traces::new(&self.cluster.dir().join(format!("data{id}")))
    }
}

impl Subject for JoiningNode {
    async fn check(&mut self, point: &Point) -> bool {
        let log_starts: Vec<usize> =
            self.cluster.ids().into_iter().map(|id| self.cluster.log(id).len()).collect();
        let (id, status) = self.run_once(Some(point)).await;
        let was_reached = was_killed(status);
        self.traces(id).apply_loss(point.loss);
        self.cluster.restart(id);
        self.cluster.wait_ready_one(id).await;
        self.cluster.assert_equal_state().await;
        for (id, log_start) in self.cluster.ids().into_iter().zip(log_starts) {
            assert_no_errors(&self.cluster.log(id)[log_start..]);
        }
        was_reached
    }
}
