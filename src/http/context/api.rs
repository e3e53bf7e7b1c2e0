//! The state that all handlers share.

use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use tallykeep_backup_scheduler::Backups;
use tallykeep_custody::Custodian;
use tallykeep_machine::Snapshot;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_propose::Proposer;
use tallykeep_query::SnapshotSource;
use tallykeep_raft::Node;
use tallykeep_tls::{ClientTls, PeerTls, Reloadable};

use super::standard_headers::StandardHeaders;
use super::trees::TreeCache;
use crate::base::budget::{Budget, Client, Permit};
use crate::base::cancellable::Cancellable;
use crate::base::client_budget::ClientBudget;
use crate::base::error::Problem;
use crate::base::tagged::StaticBody;
use crate::bindings::Bindings;
use crate::bounds::{
    BACKUPS_MAX, CLIENTS_BYTES_MAX, EXPORTS_MAX, FEEDS_WAITING_MAX, HASHES_MAX, INSPECTIONS_MAX,
    LONG_BODIES_MAX, METRICS_MAX, QUERIES_MAX,
};
use crate::context::denial_record::DenialWriter;
use crate::middleware::auth::Guard;
use crate::middleware::tail::Tail;

/// The extractor through which a handler receives the [`Api`].
pub(crate) type ApiState = State<Arc<Api>>;

/// The state that all handlers share.
pub struct Api {
    /// Proposes commands to Raft, which is the only way to change the replicated state.
    pub(crate) proposer: Proposer,
    /// This node, as a member of the cluster.
    pub(crate) cluster: Node,
    /// Provides signed checkpoints that prove the contents of the audit log.
    pub(crate) custodian: Custodian,
    /// The namespaces, by the names that clients use for them.
    pub(crate) bindings: Bindings,
    /// Other components that the status and the metrics report on.
    pub(crate) monitored: Monitored,
    /// Decides which requests are allowed.
    pub guard: Arc<Guard>,
    /// The revision of the IETF rate limit headers to add to check responses, if any.
    pub(crate) standard_headers: Option<StandardHeaders>,
    /// The response body of `/openapi.json`.
    pub(crate) description: StaticBody,
    /// Publishes requests to the clients of `/admin/tail`.
    pub(crate) tail: Arc<Tail>,
    /// The budget for the memory of requests, in bytes.
    pub(crate) memory: Arc<Budget>,
    /// The budgets for concurrent work.
    pub(crate) work: WorkBudgets,
    /// The cached trees that match Envoy's rate limit descriptors to policies.
    pub(crate) trees: TreeCache,
}

/// The components of a node that the API does not control, but whose status it reports.
#[derive(Clone, Default)]
pub struct Monitored {
    /// The certificates that this node uses.
    pub certificates: Vec<Arc<dyn Reloadable>>,
    /// The node's certificate for peers, whose key signs backups.
    pub peer_tls: Option<Arc<PeerTls>>,
    /// The node's certificates for clients.
    pub client_tls: Option<Arc<ClientTls>>,
    /// The node's scheduled backups, if configured.
    pub backups: Option<Arc<Backups>>,
    /// The archive's current problems.
    pub archive_health: watch::Sender<tallykeep_archive::Health>,
    /// The path at which a recovery file would be beside this node's configuration.
    pub recovery_file: Option<PathBuf>,
    /// Stores the node's denials.
    pub denials: Option<Arc<DenialWriter>>,
}

/// The sizes of the resource budgets that all clients share. They are smaller on a node with a memory limit;
/// `default()` is for a node without a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budgets {
    /// Maximum memory of requests in flight, in bytes.
    pub request_bytes: usize,
    /// Maximum number of concurrent `/query` requests.
    pub queries: usize,
    /// Maximum number of concurrent exports.
    pub exports: usize,
}

impl Default for Budgets {
    fn default() -> Self {
        Self { request_bytes: CLIENTS_BYTES_MAX, queries: QUERIES_MAX, exports: EXPORTS_MAX }
    }
}

/// Limits how much work this node does at once for all clients together. Each running task takes one unit.
pub(crate) struct WorkBudgets {
    /// Limits the parsing of large bodies of audit entries.
    pub(crate) long_bodies: Arc<Budget>,
    /// Limits reads of `/query` pages.
    queries: Arc<Budget>,
    /// Limits `/feed` requests that wait for new entries.
    pub(crate) feeds: Arc<Budget>,
    /// Limits reads of object listings and object contents.
    inspections: Arc<Budget>,
    /// Limits concurrent computations of the hash of the replicated state.
    pub(crate) hashes: Arc<Budget>,
    /// Limits `/metrics` requests.
    pub(crate) metrics: Arc<Budget>,
    /// Locked while the health findings are read from disk.
    pub(crate) health: Arc<Mutex<()>>,
    pub(crate) exports: Arc<Budget>,
    pub(crate) archive_exports: Arc<Budget>,
    pub(crate) backups: Arc<Budget>,
}

impl WorkBudgets {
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
            archive_exports: Budget::new("exports of the archive", 1),
            backups: Budget::new("backups", BACKUPS_MAX),
        }
    }
}

/// The [`Api`] as one client uses it. A handler extracts this instead of [`ApiState`] if it charges work or memory to
/// the request's client.
#[derive(derive_more::Deref)]
pub(crate) struct ClientApi {
    #[deref]
    api: Arc<Api>,
    /// See [`ClientBudget::client`].
    pub(crate) client: Client,
    /// See [`ClientBudget::memory`].
    pub(crate) request_memory: Arc<Permit>,
}

impl FromRequestParts<Arc<Api>> for ClientApi {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, Problem> {
        let ClientBudget { client, memory } = ClientBudget::from_request_parts(parts, api).await?;
        Ok(Self { api: api.clone(), client, request_memory: memory })
    }
}

impl ClientApi {
    /// Waits for a query slot, and calls `read` on a blocking thread with a linearizable snapshot. Reads from the
    /// snapshot fail once the client has disconnected.
    pub(crate) async fn run_query<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Snapshot) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let slot = self.work.queries.acquire(self.client).await?;
        let reads = self.cluster.reads().clone();
        let work = |cancellation: CancellationToken| async move {
            let snapshot = Cancellable::new(reads.snapshot().await?, cancellation);
            spawn_blocking(move || read(&snapshot))
                .await
                .map_err(|error| Error::internal(format!("cannot read the audit log: {error}")))?
        };
        slot.run(work).await
    }

    /// Calls `read` on a blocking thread with the replicated state and the time on the cluster's clock. Waits first if
    /// too many reads of object listings or contents are running.
    pub(crate) async fn run_inspection<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn SnapshotSource, u64) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let slot = self.work.inspections.acquire(self.client).await?;
        let reads = self.cluster.reads().clone();
        let work = |cancellation: CancellationToken| async move {
            let (now_ms, source) = reads.time_and_snapshot_source().await?;
            let source = Cancellable::new(source, cancellation);
            spawn_blocking(move || read(&source, now_ms))
                .await
                .map_err(|error| Error::internal(format!("cannot read the objects: {error}")))?
        };
        slot.run(work).await
    }
}
