//! The state that all handlers share.

use std::sync::Arc;

use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use tallykeep_backup_scheduler::Backups;
use tallykeep_cosign::Cosign;
use tallykeep_machine::Snapshot;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_propose::Proposer;
use tallykeep_query::Source;
use tallykeep_raft::Node;
use tallykeep_tls::Reloadable;

use super::standard_headers::StandardHeaders;
use super::trees::Trees;
use crate::base::budget::{Budget, Client};
use crate::base::cancellable::Cancellable;
use crate::base::client_budget::ClientBudget;
use crate::base::tagged::Tagged;
use crate::bindings::Bindings;
use crate::bounds::{
    BACKUPS_MAX, CLIENTS_BYTES_MAX, EXPORTS_MAX, FEEDS_WAITING_MAX, HASHES_MAX, INSPECTIONS_MAX,
    LONG_BODIES_MAX, METRICS_MAX, QUERIES_MAX,
};
use crate::middleware::auth::Guard;
use crate::middleware::tail::Tail;

/// What all routes share.
pub struct Api {
    /// The only way to change the state.
    pub(crate) proposer: Proposer,
    /// This node, as a member of the cluster.
    pub(crate) cluster: Node,
    /// Proves what the audit log contains.
    pub(crate) cosign: Cosign,
    /// The namespaces, by the names that clients use for them.
    pub(crate) bindings: Bindings,
    /// What else the status and the metrics show.
    pub(crate) monitored: Monitored,
    /// Decides which requests are allowed.
    pub guard: Arc<Guard>,
    /// Further headers of decisions.
    pub(crate) standard_headers: Option<StandardHeaders>,
    /// The answer of `/openapi.json`.
    pub(crate) description: Tagged,
    /// Sends requests to clients of `/admin/tail`.
    pub(crate) tail: Tail,
    /// The budget for the memory of requests, in bytes.
    pub(crate) memory: Arc<Budget>,
    /// The budgets for concurrent work.
    pub(crate) work: Work,
    /// Finds the policies for descriptors of Envoy.
    pub(crate) trees: Trees,
}

/// The parts of a node that the routes only report on.
#[derive(Default)]
pub struct Monitored {
    /// The certificates that this node uses.
    pub certificates: Vec<Arc<dyn Reloadable>>,
    /// Its scheduled backups.
    pub backups: Option<Arc<Backups>>,
    /// Why the archive fails, while this node leads and it does.
    pub archive_error: watch::Sender<Option<String>>,
}

/// The budgets of all clients together that a memory limit reduces. The default is for a node without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budgets {
    /// Memory of requests in flight.
    pub request_bytes: usize,
    /// Concurrent pages of `/query`.
    pub queries: usize,
    /// Concurrent exports.
    pub exports: usize,
}

impl Default for Budgets {
    fn default() -> Self {
        Self { request_bytes: CLIENTS_BYTES_MAX, queries: QUERIES_MAX, exports: EXPORTS_MAX }
    }
}

/// Limits how much work this node does at once for all clients together. Each running task takes one unit.
pub(crate) struct Work {
    /// Long bodies with audit entries.
    pub(crate) long_bodies: Arc<Budget>,
    /// Pages of `/query`.
    queries: Arc<Budget>,
    /// Requests for `/feed` that wait for new entries.
    pub(crate) feeds: Arc<Budget>,
    /// Pages of objects.
    inspections: Arc<Budget>,
    /// Hashes of the whole state.
    pub(crate) hashes: Arc<Budget>,
    /// Answers of `/metrics`.
    pub(crate) metrics: Arc<Budget>,
    /// Held while the health findings wait for the disk.
    pub(crate) health: Arc<Mutex<()>>,
    pub(crate) exports: Arc<Budget>,
    pub(crate) backups: Arc<Budget>,
}

impl Work {
    pub(crate) fn new(budgets: Budgets) -> Self {
        Self {
            long_bodies: Budget::new("large uploads", LONG_BODIES_MAX),
            queries: Budget::new("queries", budgets.queries),
            feeds: Budget::new("waiting feed requests", FEEDS_WAITING_MAX),
            inspections: Budget::new("inspections", INSPECTIONS_MAX),
            hashes: Budget::new("state hashes", HASHES_MAX),
            metrics: Budget::new("metrics requests", METRICS_MAX),
            health: Arc::default(),
            exports: Budget::new("exports", budgets.exports),
            backups: Budget::new("backups", BACKUPS_MAX),
        }
    }
}

impl Api {
    /// Waits for the client's turn to query the audit log, and calls `read` on a blocking thread with a linearizable
    /// snapshot. Reads from the snapshot fail once the client has disconnected.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        client: Client,
        read: impl FnOnce(&dyn Snapshot) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let turn = self.work.queries.turn(client).await?;
        let reads = self.cluster.reads().clone();
        let work = |is_gone: CancellationToken| async move {
            let snapshot = Cancellable::new(reads.snapshot().await?, is_gone);
            spawn_blocking(move || read(&snapshot))
                .await
                .map_err(|error| Error::internal(format!("cannot read the audit log: {error}")))?
        };
        turn.run(work).await
    }

    /// Waits for the client's turn, and calls `read` with the state and the cluster's time.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        client_budget: &ClientBudget,
        read: impl FnOnce(&dyn Source, u64) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let turn = self.work.inspections.turn(client_budget.client).await?;
        let reads = self.cluster.reads().clone();
        let work = |is_gone: CancellationToken| async move {
            let (now_ms, source) = reads.objects().await?;
            let source = Cancellable::new(source, is_gone);
            spawn_blocking(move || read(&source, now_ms))
                .await
                .map_err(|error| Error::internal(format!("cannot read the objects: {error}")))?
        };
        turn.run(work).await
    }
}
