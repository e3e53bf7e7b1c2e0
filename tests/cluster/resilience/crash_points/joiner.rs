//! Three nodes. One of them has lost its data, receives a snapshot from the others, and ends meanwhile.

use std::process::ExitStatus;
use std::rc::Rc;

use super::point::Point;
use super::subject::{Subject, is_killed, is_well};
use super::traces::{Traces, borrowed};
use crate::support::{Load, Record, Setup, Shim, TestCluster};

/// The smallest valid value.
const SETTINGS: &str = "snapshot_log_bytes = 65536";
/// Workers of a load: few, because the nodes need the CPU.
const WORKERS: usize = 2;
/// Requests that come after the snapshot, or while the node starts again.
const SOME: u64 = 40;
/// With this step, a node's directory is its own. Every node makes the steps before it at its first start. The steps
/// after it are those of a node that finds out that it has lost its data.
const OWN: &str = "rename snapshots/DIRECTORY_ID";

/// Three nodes that serve. Each time a follower loses its data, not always the same one.
pub struct Joiner {
    shim: Rc<Shim>,
    cluster: TestCluster,
    records: Vec<Record>,
}

impl Joiner {
    /// Its name in points.
    pub const SCENARIO: &str = "joining";

    /// Starts nodes, and waits until their logs have lost their beginning.
    pub async fn start(shim: Rc<Shim>) -> Self {
        let cluster = TestCluster::start_as(Setup::with(SETTINGS)).await;
        let load = Load::start(cluster.api(), &cluster.ids(), 2 * WORKERS);
        for id in cluster.ids() {
            cluster.wait_log_cut(id).await;
        }
        let records = vec![load.stop().await];
        Self { shim, cluster, records }
    }

    /// The steps of a follower without data, and how many of them every new node makes.
    pub async fn steps(&mut self) -> (Vec<String>, usize) {
        let (id, status) = self.live(None).await;
        assert!(!is_killed(status), "{status}");
        self.cluster.restart(id);
        self.cluster.wait_ready_one(id).await;
        let steps = self.traces(id).steps();
        let own =
            steps.iter().position(|step| step.starts_with(OWN)).expect("a directory of its own");
        let installs = steps.iter().any(|step| step == "rename snapshots/N");
        assert!(installs, "no snapshot was received: {steps:?}");
        (steps, own)
    }

    /// Stops each node in turn, so that the cluster depends on every other one, then compares its state with everything
    /// that was ever acknowledged.
    pub async fn finish(mut self) {
        for gone in self.cluster.ids() {
            self.cluster.kill(gone);
            self.cluster.leader().await;
            let load = Load::start(self.cluster.api(), &self.cluster.active(), WORKERS);
            load.progress(SOME).await;
            self.records.push(load.stop().await);
            self.cluster.restart(gone);
            self.cluster.wait_ready().await;
        }
        self.cluster.assert_equal_state().await;
        let follower = self.cluster.a_follower().await;
        for record in &self.records {
            record.verify(self.cluster.api(), follower, false).await;
        }
        self.cluster.assert_equal_state().await;
    }

    /// One run of a follower without data. It ends at the point, or is stopped after it has joined and taken part for a
    /// while. The others serve all the time.
    async fn live(&mut self, point: Option<&Point>) -> (u64, ExitStatus) {
        let id = self.cluster.a_follower().await;
        let others: Vec<u64> =
            self.cluster.ids().into_iter().filter(|other| *other != id).collect();
        self.cluster.kill(id);
        self.cluster.wipe(id);
        let traces = self.traces(id);
        traces.clear();
        let environment = traces.environment(&self.shim, point);
        self.cluster.restart_with(id, &borrowed(&environment));
        let load = Load::start(self.cluster.api(), &others, WORKERS);
        let ended = self.cluster.wait_ready_or_ended(id).await;
        load.progress(SOME).await;
        self.records.push(load.stop().await);
        // It may have ended since.
        let status = match ended.or_else(|| self.cluster.exit_status(id)) {
            Some(status) => status,
            None => self.cluster.terminate(id).await.0,
        };
        self.cluster.kill(id);
        (id, status)
    }

    fn traces(&self, id: u64) -> Traces {
        Traces::of(&self.cluster.dir().join(format!("data{id}")))
    }
}

impl Subject for Joiner {
    async fn check(&mut self, point: &Point) -> bool {
        let told: Vec<usize> =
            self.cluster.ids().into_iter().map(|id| self.cluster.log(id).len()).collect();
        let (id, status) = self.live(Some(point)).await;
        let is_reached = is_killed(status);
        self.traces(id).lose(point.loss);
        self.cluster.restart(id);
        self.cluster.wait_ready_one(id).await;
        self.cluster.assert_equal_state().await;
        for (id, told) in self.cluster.ids().into_iter().zip(told) {
            is_well(&self.cluster.log(id)[told..]);
        }
        is_reached
    }
}
