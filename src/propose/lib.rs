//! The proposal pipeline, which is the only way to change the replicated state.
//!
//! ```text
//! Proposer ── queue ──► groups.rs ──► forward.rs ──► leader.rs ──► raft
//!  (any node)            (any node)    (here or       (the leader:
//!                                       over the wire) time, batch)
//! ```
//!
//! The requests that wait on a node become a group, the groups that wait on the leader become a batch, and a batch
//! becomes one log entry. While one group or batch is in flight, the next fills, and `window.rs` decides when it is
//! sent. Every queue is bounded, and rejects requests when it is full. `admission.rs` keeps one client from filling it.
//!
//! Batches of audit entries are *bulk*. They have their own queue on each node, and the leader admits one group of
//! them at a time, so a check waits for at most one.
//!
//! A group with an unknown outcome is retried under the same session and sequence number, as long as any caller waits.
//! The state machine applies it only once. Each caller gets a result by its own deadline.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

mod admission;
pub mod bounds;
mod callers;
pub mod calls;
mod checks;
mod demands;
mod denials;
mod file;
mod forward;
mod groups;
mod leader;
mod observe;
mod quota_warnings;
mod ticker;
mod top_k;
mod version;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::MutexGuard;
use tokio::sync::oneshot;
use tokio::time::Instant;

pub use admission::run_for_client;
pub use callers::Proposed;
pub use checks::{CheckCounts, count_invalid_checks};
pub use denials::{DenialSum, DenialSums, Denials, LeftOut};
pub use file::NodeFile;
pub use leader::{LeaderQueue, SubmitError};
pub use top_k::LimiterDenials;

use tallykeep_machine::{
    Command, Demand, Demands, ExplicitSettings, IdempotencyKey, NamespaceId, NewEntry, Operation,
    OperationResult, Outcome, SINCE_0_7, Settings, SettingsRecord, VERSION_MIN,
};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_raft::Node;
use tallykeep_runtime::deadline;
use tallykeep_runtime::metrics::gauges;
use tallykeep_runtime::task_monitor::Tasks;
use tallykeep_trace::{self, RequestSpan};

use crate::bounds::{
    BULK_BYTES_MIN, BULK_GROUP_BYTES_MAX, COMMAND_BYTES_MAX, DEADLINE_MARGIN, GROUP_BYTES_MAX,
};
use callers::Reply;
use checks::CheckObserver;
use demands::DemandReporter;
use groups::{Commands, Queue, QueueSender};
use quota_warnings::QuotaWarnings;

/// A command that waits for its outcome.
struct Pending {
    command: Command,
    /// The command's encoding.
    bytes: Vec<u8>,
    reply: oneshot::Sender<Reply>,
    /// When the command was queued.
    since: Instant,
    /// The time by which the caller must get a result.
    deadline: Instant,
    /// The span of the client's request, if it is sampled.
    traced: Option<RequestSpan>,
}

impl Pending {
    /// Encodes a command of the current request. Also returns the receiver of its reply.
    fn new(command: Command) -> Result<(Self, oneshot::Receiver<Reply>)> {
        let bytes = command.encode();
        if bytes.len() > COMMAND_BYTES_MAX {
            let message = "the request is too large for the log: send fewer entries at once";
            return Err(Error::new(Code::BodyTooLarge, message));
        }
        let (reply, receiver) = oneshot::channel();
        let since = Instant::now();
        let traced = tallykeep_trace::current();
        let deadline = deadline::current() - DEADLINE_MARGIN;
        Ok((Self { command, bytes, reply, since, deadline, traced }, receiver))
    }

    /// Returns true if the command has timed out, or its caller has disconnected.
    fn is_abandoned(&self, now: Instant) -> bool {
        self.deadline <= now || self.reply.is_closed()
    }
}

/// A handle for proposing changes to the replicated state. It is cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    node: Node,
    file: Arc<NodeFile>,
    demands: Arc<DemandReporter>,
    /// Whether this node's bindings matched the cluster's bindings when they were last compared.
    bindings_agree: Arc<AtomicBool>,
    checks: Arc<CheckObserver>,
    quota_warnings: Arc<QuotaWarnings>,
    queue: QueueSender,
    bulk_queue: QueueSender,
}

impl Proposer {
    /// Applies an operation through the Raft log. With an idempotency key, it is applied only once. A rejected
    /// operation changes nothing.
    ///
    /// # Errors
    /// `Overloaded` if this node's or the leader's queue is full. `NoLeader` if no leader was reached in time, or
    /// immediately if no majority is reachable. `InsufficientStorage` if the operation needs disk space that too few
    /// nodes have. In all of these cases, nothing was changed. `UnknownOutcome` if no outcome arrived in time: the
    /// operation may have been applied.
    pub async fn execute(
        &self,
        key: Option<IdempotencyKey>,
        operation: Operation,
    ) -> Result<OperationResult> {
        Ok(self.execute_and_keep(key, operation).await?.0)
    }

    /// Like [`Self::execute`], and also returns the operation.
    ///
    /// # Errors
    /// As [`Proposer::execute`].
    pub async fn execute_and_keep(
        &self,
        key: Option<IdempotencyKey>,
        operation: Operation,
    ) -> Result<(OperationResult, Proposed)> {
        let command = match key {
            None => Command::One(operation),
            Some(_) => Command::Several { key, operations: vec![operation] },
        };
        self.propose_and_keep(command).await.map(to_operation_result)
    }

    /// Applies each operation as a command with its own key. The commands are admitted together, as one request.
    ///
    /// # Errors
    /// As [`Proposer::execute`], if any operation has no outcome. The code is `UnknownOutcome` unless none was applied.
    pub async fn execute_each(
        &self,
        operations: impl IntoIterator<Item = (IdempotencyKey, Operation)>,
    ) -> Result<(Vec<OperationResult>, Vec<Proposed>)> {
        self.node.check_quorum()?;
        let (mut request, mut receivers) = (Vec::new(), Vec::new());
        for (key, operation) in operations {
            let command = Command::Several { key: Some(key), operations: vec![operation] };
            self.node.check_disk_space(command.on_low_disk())?;
            let (pending, receiver) = self.prepare(command).await?;
            request.push(pending);
            receivers.push(receiver);
        }
        self.enqueue(request).await?;
        let mut replies = Vec::with_capacity(receivers.len());
        for receiver in receivers {
            replies.push(receive_reply(receiver).await.map(to_operation_result));
        }
        let is_unapplied =
            |reply: &Result<_>| matches!(reply, Err(error) if error.code != Code::UnknownOutcome);
        let may_be_applied = !replies.iter().all(is_unapplied);
        let executed = replies.into_iter().collect::<Result<_>>();
        executed.map_err(|error| if may_be_applied { Error::unknown_outcome() } else { error })
    }

    /// Applies operations atomically and in order, and returns their outcomes. With an idempotency key, each is applied
    /// only once, and the whole command is rejected if the key cannot be used.
    ///
    /// # Errors
    /// As [`Proposer::execute`].
    pub async fn execute_all(
        &self,
        key: Option<IdempotencyKey>,
        operations: Vec<Operation>,
    ) -> Result<(Outcome, Proposed)> {
        self.propose_and_keep(Command::Several { key, operations }).await
    }

    /// Appends an entry to the admin audit log. Works even if the disks are too full for clients' writes, so that
    /// administration is still recorded.
    ///
    /// # Errors
    /// As [`Proposer::execute`], but not `InsufficientStorage`.
    pub async fn append_admin_entry(&self, entry: NewEntry) -> Result<Outcome> {
        self.node.check_quorum()?;
        Ok(self.submit(Command::One(Operation::Log(entry))).await?.0)
    }

    /// Replaces the cluster's settings if their current revision is `revision`, and otherwise returns a rejection as
    /// the outcome. Works even if the disks are too full for client writes, because a shorter retention frees space.
    /// The `overruled` demands then no longer pause the expiry. Before [`SINCE_0_7`], only the settings can change.
    ///
    /// # Errors
    /// As [`Proposer::execute`], but not `InsufficientStorage`.
    pub async fn replace_settings(
        &self,
        settings: Settings,
        revision: u64,
        overruled: BTreeSet<Demand>,
    ) -> Result<Outcome> {
        let revision = Some(revision);
        let stored = SettingsRecord::load(self.node.state()).map_err(Error::read_failed)?;
        let is_change = stored.settings != settings || !stored.awaited.is_empty();
        if overruled.is_empty() || (is_change && self.require_version(SINCE_0_7).await.is_err()) {
            return self.propose(Command::Configure { settings, revision }).await;
        }
        self.propose(Command::ConfigureAndOverrule { settings, revision, overruled }).await
    }

    /// Returns the demands in `record`, with the changes of the members' files that the leader has yet to report.
    pub fn find_demands(&self, record: &SettingsRecord) -> Demands {
        demands::find_current(&self.node, record)
    }

    /// On the leader, reports any change in the demands of the members' files. Returns true if an expiry may now be proposed.
    pub async fn report_demands(&self) -> bool {
        self.demands.report().await
    }

    /// Describes each demand of a member's file that is neither met nor overruled, with the commands that settle it.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn describe_disputes(&self) -> io::Result<Vec<String>> {
        demands::describe_disputes(&self.node)
    }

    /// Proposes the cluster settings from this node's configuration files, unless that would change nothing.
    ///
    /// # Errors
    /// As [`Proposer::execute`], but not `InsufficientStorage`.
    pub async fn seed_settings(&self) -> Result<()> {
        let Some(seed) = self.file.seed_command(&self.node) else { return Ok(()) };
        self.propose(seed).await.map(drop)
    }

    /// Returns warnings about the cluster's settings and this node's configuration files, one sentence each.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn settings_warnings(&self) -> io::Result<Vec<String>> {
        self.file.warnings(&self.node)
    }

    /// Checks that this node's bindings refer to the same objects as those of the other nodes, and that its state has a
    /// version that it serves.
    ///
    /// # Errors
    /// `NoLeader` if the cluster binds one of this node's names differently, has not agreed on any bindings yet, or has
    /// yet to switch to the version of the previous release.
    pub fn check_serving(&self) -> Result<()> {
        // This is set only while the node is ready, which implies the version.
        if self.bindings_agree.load(Ordering::Relaxed) {
            return Ok(());
        }
        let record = SettingsRecord::load(self.node.state()).map_err(Error::read_failed)?;
        let Some(conflict) = self.file.binding_conflict(&record) else {
            return self.node.check_served_version().map_err(Error::unavailable);
        };
        // The bindings are submitted together with the policies, so they wait for the same version.
        Err(Error::unavailable(self.file.version_conflict(&self.node).unwrap_or(conflict)))
    }

    /// Returns the start of the counted period, in ms since the Unix epoch, and the limiters with the most denials on
    /// this node since then. With a `namespace`, only its limiters are included.
    pub fn top_denied(
        &self,
        namespace: Option<NamespaceId>,
        limit: usize,
    ) -> (u64, Vec<LimiterDenials>) {
        self.checks.top.most_denied(namespace, limit, self.node.now_ms())
    }

    /// Locks the sums of the denials that this node has sent, and has yet to store.
    pub fn lock_denials(&self) -> MutexGuard<'_, DenialSums> {
        self.checks.sums.lock()
    }

    /// Returns the numbers of checks that this node has decided.
    pub fn count_checks(&self) -> CheckCounts {
        self.checks.read_counts()
    }

    /// Returns the namespaces that were near a quota in the last hour. The value is true if a quota has recently
    /// rejected a write.
    pub fn namespaces_near_quota(&self) -> BTreeMap<NamespaceId, bool> {
        self.quota_warnings.namespaces_near_quota(self.node.steady_ms())
    }

    /// Checks that the cluster has enabled the command format `version`. If all nodes support that version but the
    /// leader has not enabled it yet, waits for the leader. This happens in a new cluster, and at the end of an
    /// upgrade.
    ///
    /// # Errors
    /// `NotYetSupported` if the cluster has not switched to `version`.
    pub async fn require_version(&self, version: u8) -> Result<()> {
        let mut progress = self.node.progress();
        if progress.borrow().version < version && self.node.common_version_max() >= Some(version) {
            let raised = progress.wait_for(|progress| progress.version >= version);
            // If the version is not raised in time, the request is rejected.
            let _ = tokio::time::timeout_at(deadline::current() - DEADLINE_MARGIN, raised).await;
        }
        check_version(version, progress.borrow().version)
    }

    /// Applies a command in this node's session, and returns its outcome.
    ///
    /// # Errors
    /// As [`Proposer::execute`]; `NotYetSupported` if a node does not support the command's version.
    pub async fn propose(&self, command: Command) -> Result<Outcome> {
        Ok(self.propose_and_keep(command).await?.0)
    }

    async fn propose_and_keep(&self, command: Command) -> Reply {
        self.node.check_quorum()?;
        self.node.check_disk_space(command.on_low_disk())?;
        self.submit(command).await
    }

    /// Queues a command and waits for its outcome, until the request's deadline.
    async fn submit(&self, command: Command) -> Reply {
        let (pending, receiver) = self.prepare(command).await?;
        self.enqueue([pending]).await?;
        receive_reply(receiver).await
    }

    /// Encodes a command, once the cluster supports its version.
    async fn prepare(&self, command: Command) -> Result<(Pending, oneshot::Receiver<Reply>)> {
        let version = command.min_version();
        if version > VERSION_MIN && version > self.node.progress().borrow().version {
            // The box keeps this rare wait out of the future of every request.
            Box::pin(self.require_version(version)).await?;
        }
        Pending::new(command)
    }

    /// Queues the commands of one request: all of them, or none.
    async fn enqueue(&self, request: impl Commands) -> Result<()> {
        let commands = request.as_ref().iter().map(|pending| &pending.command);
        let bytes = || request.as_ref().iter().map(|pending| pending.bytes.len()).sum();
        let queue = if is_bulk(commands, bytes) { &self.bulk_queue } else { &self.queue };
        queue.send(request, || self.node.check_quorum()).await
    }

    /// Returns how full this node's fuller queue is, in percent of its request limit or its byte limit, whichever is higher.
    pub fn queue_fill_percent(&self) -> usize {
        self.queue.backlog.fill_percent().max(self.bulk_queue.backlog.fill_percent())
    }

    /// Returns how long the oldest expired data has waited for removal, and updates the gauge for it. Returns 0 unless
    /// this node is the leader.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn expiry_delay_ms(&self) -> io::Result<u64> {
        observe::measure_expiry_delay_ms(&self.node)
    }

    /// Updates the gauges for this node's queue and for reservations.
    pub fn update_gauges(&self) {
        let requests = self.queue.backlog.request_count() + self.bulk_queue.backlog.request_count();
        gauges().queue_requests.set(i64::try_from(requests).unwrap_or(i64::MAX));
        observe::update_reservation_gauges(&self.node);
    }
}

/// Waits for the outcome of a queued command. No timer is needed, because the queue or the group replies by the deadline.
async fn receive_reply(receiver: oneshot::Receiver<Reply>) -> Reply {
    receiver.await.unwrap_or_else(|_| Err(Error::unknown_outcome()))
}

/// Returns the result of a command's only operation.
fn to_operation_result((outcome, proposed): (Outcome, Proposed)) -> (OperationResult, Proposed) {
    let result = match outcome {
        Outcome::Several(mut results) if results.len() == 1 => results.remove(0),
        outcome => OperationResult { outcome, replayed: false },
    };
    (result, proposed)
}

/// Returns true if the commands of a request contain several audit entries, or a large one.
fn is_bulk<'a>(
    commands: impl IntoIterator<Item = &'a Command>,
    size_bytes: impl FnOnce() -> usize,
) -> bool {
    let operations = commands.into_iter().flat_map(Command::operations);
    let entries: usize = operations.map(Operation::entry_count).sum();
    entries > 1 || entries == 1 && size_bytes() > BULK_BYTES_MIN
}

/// Fails with `NotYetSupported` if a command needs a newer format version than the cluster has enabled.
fn check_version(needed: u8, version: u8) -> Result<()> {
    if needed <= version { Ok(()) } else { Err(Code::NotYetSupported.into()) }
}

/// The running proposal pipeline of a node.
pub struct Proposals {
    /// The handle for the requests of this node's clients.
    pub proposer: Proposer,
    /// The queue for groups that other nodes forward to this node.
    pub leader: LeaderQueue,
    /// The pipeline's tasks; they stop when this is dropped.
    pub tasks: Tasks,
}

/// Starts a node's proposal pipeline: its queues, and the tasks that propose ticks, enable newer command versions, and
/// submit the initial settings from `file`.
pub fn start_pipeline(node: &Node, file: NodeFile) -> Proposals {
    let ExplicitSettings { retention_ms, archive, .. } = file.settings.stated.clone();
    let demands =
        retention_ms.map(Demand::Retention).into_iter().chain(archive.map(Demand::Archive));
    node.publish_demands(demands.collect());
    let file = Arc::new(file);
    let mut tasks = node.essential_tasks().new_task_set();
    let leader = LeaderQueue::start(node.clone(), &mut tasks);
    let (queue, waiting) = Queue::new(GROUP_BYTES_MAX);
    let (bulk_queue, bulk) = Queue::new(BULK_GROUP_BYTES_MAX);
    let checks = Arc::new(CheckObserver::new(node.clone()));
    let forwarder =
        forward::Forwarder::new(node.clone(), leader.clone(), file.clone(), checks.clone());
    let forwarder = Arc::new(forwarder);
    tasks.spawn("proposals", groups::send_groups(node.clone(), forwarder.clone(), waiting));
    tasks.spawn("bulk proposals", groups::send_groups(node.clone(), forwarder, bulk));
    tasks.spawn("clock", ticker::keep_clock_started(node.clone(), leader.clone()));
    let demands = Arc::new(DemandReporter::new(node.clone(), leader.clone()));
    tasks.spawn("alarms", ticker::propose_ticks(node.clone(), leader.clone(), demands.clone()));
    tasks.spawn("version", version::upgrade_command_version(node.clone(), leader.clone()));
    let quota_warnings = Arc::new(QuotaWarnings::default());
    let warnings = quota_warnings.clone();
    node.on_events(move |steady_ms, events| {
        observe::count_tick_events(events);
        warnings.record_events(steady_ms, events);
    });
    let node = node.clone();
    let bindings_agree = Arc::default();
    let proposer =
        Proposer { node, file, demands, bindings_agree, checks, quota_warnings, queue, bulk_queue };
    tasks.spawn("settings", file::sync_settings(proposer.clone()));
    Proposals { proposer, leader, tasks }
}
