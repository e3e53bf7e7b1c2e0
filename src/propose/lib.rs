//! The proposal pipeline: the one way to change state.
//!
//! ```text
//! Proposer ── queue ──► groups.rs ──► forward.rs ──► leader.rs ──► raft
//!  (any node)            (any node)    (here or       (the leader:
//!                                       over the wire) time, batch)
//! ```
//!
//! The requests that wait on a node become a group, the groups that wait on the leader become a batch, and a batch
//! becomes one log entry. While one is in flight, the next one fills; `window.rs` says when it is sent. Every queue is
//! bounded, and a full one refuses.
//!
//! A group with an unknown outcome is retried under the same session and sequence number, while any caller waits. The
//! state machine applies it once. Each caller is answered by its own deadline.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod bounds;
mod callers;
pub mod calls;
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

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

pub use file::NodeFile;
pub use leader::{LeaderQueue, SubmitError};
pub use top_k::LimiterRefusals;

use tallykeep_machine::{
    Answered, Check, Command, IdempotencyKey, NamespaceId, NewEntry, Operation, Outcome, Settings,
    SettingsRecord,
};
use tallykeep_primitives::codec;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_raft::Node;
use tallykeep_runtime::deadline;
use tallykeep_runtime::essential::Tasks;
use tallykeep_runtime::metrics::gauges;
use tallykeep_trace::{self, RequestSpan};

use crate::bounds::{
    ANSWER_MARGIN, COMMAND_BYTES_MAX, PROPOSAL_QUEUE_BYTES_MAX, PROPOSAL_QUEUE_MAX,
};
use groups::{Backlog, Queue};
use quota_warnings::QuotaWarnings;
use top_k::TopK;

/// A command that waits for its outcome.
struct Pending {
    command: Command,
    bytes: usize,
    reply: oneshot::Sender<Result<Outcome>>,
    /// When it was queued.
    since: Instant,
    /// The latest time for an answer to the caller.
    deadline: Instant,
    /// The span of the client's request, if it is sampled.
    traced: Option<RequestSpan>,
}

impl Pending {
    /// Whether it has timed out, or its caller is gone.
    fn is_over(&self, now: Instant) -> bool {
        self.deadline <= now || self.reply.is_closed()
    }
}

/// A handle through which a node's clients change state. It is cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    node: Node,
    file: Arc<NodeFile>,
    /// Whether the last comparison of the bindings found this node's to be the cluster's.
    bindings_agree: Arc<AtomicBool>,
    /// Which limiters refuse most.
    top: Arc<TopK>,
    quota_warnings: Arc<QuotaWarnings>,
    queue: mpsc::UnboundedSender<Pending>,
    /// Bounds the queue.
    backlog: Arc<Backlog>,
}

impl Proposer {
    /// Decides a check; with an idempotency key, only once.
    ///
    /// # Errors
    /// As [`Proposer::execute`].
    pub async fn check(&self, key: Option<IdempotencyKey>, check: Check) -> Result<Answered> {
        self.execute(key, Operation::Check(check)).await
    }

    /// Applies an operation; with an idempotency key, only once. [`Outcome::Refused`] means that nothing was changed.
    ///
    /// # Errors
    /// `Overloaded` if this node's or the leader's queue is full. `NoLeader` if no leader was reached in time, and
    /// at once if no majority is reachable. `InsufficientStorage` if the operation needs disk space, and too few nodes have
    /// it. With all of these, nothing was changed. `UnknownOutcome` if no answer came in time: the operation may have been
    /// applied.
    pub async fn execute(
        &self,
        key: Option<IdempotencyKey>,
        operation: Operation,
    ) -> Result<Answered> {
        let command = match key {
            None => Command::One(operation),
            Some(_) => Command::Several { key, operations: vec![operation] },
        };
        match self.propose(command).await? {
            Outcome::Several(mut answered) if answered.len() == 1 => Ok(answered.remove(0)),
            outcome => Ok(Answered { outcome, replayed: false }),
        }
    }

    /// Applies operations in order and atomically; with an idempotency key, each only once. The outcome is
    /// [`Outcome::Several`], or [`Outcome::Refused`] if the key cannot be used.
    ///
    /// # Errors
    /// As [`Proposer::execute`].
    pub async fn execute_all(
        &self,
        key: Option<IdempotencyKey>,
        operations: Vec<Operation>,
    ) -> Result<Outcome> {
        self.propose(Command::Several { key, operations }).await
    }

    /// Appends an entry to the admin audit log. Works even if the disks are too full for clients' writes, so that
    /// administration is still recorded.
    ///
    /// # Errors
    /// As [`Proposer::execute`], but not `InsufficientStorage`.
    pub async fn record(&self, entry: NewEntry) -> Result<Outcome> {
        self.node.check_quorum()?;
        self.submit(Command::One(Operation::Log(entry))).await
    }

    /// Replaces the cluster's settings, if they have this revision. Works even if the disks are too full for clients'
    /// writes, because a shorter retention frees space. The outcome is [`Outcome::Configured`] or [`Outcome::Refused`].
    ///
    /// # Errors
    /// As [`Proposer::execute`], but not `InsufficientStorage`.
    pub async fn configure(
        &self,
        settings: Settings,
        usage_retention_ms: Option<u64>,
        revision: u64,
    ) -> Result<Outcome> {
        let command = match usage_retention_ms {
            Some(retention_ms) => Command::ConfigureUsage { settings, revision, retention_ms },
            None => Command::Configure { settings, revision: Some(revision) },
        };
        self.propose(command).await
    }

    /// Tells the cluster what this node's files say, unless that would change nothing.
    ///
    /// # Errors
    /// As [`Proposer::execute`], but not `InsufficientStorage`.
    pub async fn seed(&self) -> Result<()> {
        let Some(seed) = self.file.seed(&self.node) else { return Ok(()) };
        self.propose(seed).await.map(drop)
    }

    /// What an operator should know of the cluster's settings and this node's files, a sentence each.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn settings_warnings(&self) -> io::Result<Vec<String>> {
        self.file.warnings(&self.node)
    }

    /// Checks that this node's bindings name the same objects as those of the other nodes.
    ///
    /// # Errors
    /// `NoLeader` if the cluster binds one of its names otherwise, or has not agreed on any yet.
    pub fn check_bindings(&self) -> Result<()> {
        if self.bindings_agree.load(Ordering::Relaxed) {
            return Ok(());
        }
        let record = SettingsRecord::load(self.node.state()).map_err(Error::unreadable)?;
        self.file.outvoted(&record).map_or(Ok(()), |why| Err(Error::unavailable(why)))
    }

    /// The limiters with the most refusals on this node in the last minutes, of one namespace or of all. Also returns
    /// the start of that time, in ms since the Unix epoch.
    pub fn top(&self, namespace: Option<NamespaceId>, limit: usize) -> (u64, Vec<LimiterRefusals>) {
        self.top.list(namespace, limit, self.node.now_ms())
    }

    /// The namespaces that were near a quota in the last hour, and for each whether a quota has recently rejected a write.
    pub fn near_quota(&self) -> BTreeMap<NamespaceId, bool> {
        self.quota_warnings.namespaces(self.node.steady_ms())
    }

    /// Checks that the log may contain commands of `version`. Waits if all nodes support it and the leader is about to
    /// raise the log's version: in a new cluster, or at the end of an upgrade.
    async fn require_version(&self, version: u8) -> Result<()> {
        let mut progress = self.node.progress();
        if progress.borrow().version < version && self.node.common_version() >= Some(version) {
            let raised = progress.wait_for(|progress| progress.version >= version);
            // If it does not come in time, the request is rejected.
            let _ = tokio::time::timeout_at(deadline::current() - ANSWER_MARGIN, raised).await;
        }
        check_version(version, progress.borrow().version)
    }

    /// Applies a command in this node's session, and returns its outcome.
    ///
    /// # Errors
    /// As [`Proposer::execute`]; `NotYetSupported` if a node does not support the command's version.
    pub async fn propose(&self, command: Command) -> Result<Outcome> {
        self.node.check_quorum()?;
        if command.needs_disk_space() {
            self.node.check_disks()?;
        }
        self.submit(command).await
    }

    /// Queues a command and waits for its outcome, until the request's deadline.
    async fn submit(&self, command: Command) -> Result<Outcome> {
        self.require_version(command.version()).await?;
        let bytes = codec::encoded_len(&command);
        if bytes > COMMAND_BYTES_MAX {
            let message = "the request is too large for the log: send fewer entries at once";
            return Err(Error::new(Code::BodyTooLarge, message));
        }
        if !self.backlog.enter(bytes) {
            return Err(Error::overloaded("this node's queue is full"));
        }
        let (reply, outcome) = oneshot::channel();
        let (since, traced) = (Instant::now(), tallykeep_trace::current());
        let deadline = deadline::current() - ANSWER_MARGIN;
        let pending = Pending { command, bytes, reply, since, deadline, traced };
        // Fails only if this node is stopping.
        self.queue.send(pending).map_err(|_| Error::unavailable("this node is stopping"))?;
        // No timer here: the queue and the group answer by the deadline.
        let outcome = outcome.await.unwrap_or_else(|_| Err(Error::unknown()))?;
        observe::count(&outcome);
        Ok(outcome)
    }

    /// How full this node's queue is, by requests or by bytes, whichever is more.
    pub fn queue_percent(&self) -> usize {
        let (requests, bytes) = self.backlog.size();
        (requests * 100 / PROPOSAL_QUEUE_MAX).max(bytes * 100 / PROPOSAL_QUEUE_BYTES_MAX)
    }

    /// How long the oldest expired data has waited for its removal; 0 unless this node leads. Also sets its gauge.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn expiry_delay_ms(&self) -> io::Result<u64> {
        observe::alarms(&self.node)
    }

    /// Sets the gauges of this node's queue and of the reservations.
    pub fn observe(&self) {
        gauges().queue_requests.set(i64::try_from(self.backlog.size().0).unwrap_or(i64::MAX));
        observe::reservations(&self.node);
    }
}

/// Refuses what not all nodes support yet.
fn check_version(needed: u8, version: u8) -> Result<()> {
    if needed <= version { Ok(()) } else { Err(Code::NotYetSupported.into()) }
}

/// The running proposal pipeline of a node.
pub struct Proposals {
    /// For the node's clients.
    pub proposer: Proposer,
    /// For the groups that other nodes forward.
    pub leader: LeaderQueue,
    /// The pipeline's tasks; they stop when this is dropped.
    pub tasks: Tasks,
}

/// Starts a node's queues, its alarm ticker, and the tasks for the log's version and the settings in its `file`.
pub fn start(node: &Node, file: NodeFile) -> Proposals {
    let file = Arc::new(file);
    let mut tasks = node.essential().tasks();
    let leader = LeaderQueue::start(node.clone(), &mut tasks);
    let (queue, arriving) = mpsc::unbounded_channel();
    let backlog = Arc::new(Backlog::default());
    let waiting = Queue::new(arriving, backlog.clone());
    let top = Arc::new(TopK::default());
    let forwarder =
        forward::Forwarder::new(node.clone(), leader.clone(), file.clone(), top.clone());
    tasks.spawn("proposals", groups::run(node.clone(), forwarder, waiting));
    tasks.spawn("clock", ticker::start_clock(node.clone(), leader.clone()));
    tasks.spawn("alarms", ticker::run(node.clone(), leader.clone()));
    tasks.spawn("version", version::run(node.clone(), leader.clone()));
    let quota_warnings = Arc::new(QuotaWarnings::default());
    let warnings = quota_warnings.clone();
    node.on_events(move |now_ms, events| {
        observe::count_events(events);
        warnings.note(now_ms, events);
    });
    let (node, bindings_agree) = (node.clone(), Arc::default());
    let proposer = Proposer { node, file, bindings_agree, top, quota_warnings, queue, backlog };
    tasks.spawn("settings", file::run(proposer.clone()));
    Proposals { proposer, leader, tasks }
}
