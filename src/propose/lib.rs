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
    Answered, Check, Command, Field, IdempotencyKey, NamespaceId, NewEntry, Operation, Outcome,
    Settings, SettingsRecord, Terms, VERSION_3,
};
use tallykeep_raft::Node;
use tallykeep_runtime::deadline;
use tallykeep_runtime::essential::Tasks;
use tallykeep_runtime::metrics::gauges;
use tallykeep_trace::{self, RequestSpan};
use tallykeep_types::codec;
use tallykeep_types::error::{Code, Error, Result};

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
    /// The number of operations that count towards the limit of a group.
    fn operations(&self) -> usize {
        let operations = self.command.operations().iter().map(|operation| match operation {
            Operation::Import(import) => import.entries.len(),
            Operation::CheckAll(all) => all.checks.len(),
            Operation::Hit(hits) => hits.checks.len(),
            _ => 1,
        });
        operations.sum::<usize>().max(1)
    }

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
    /// at once if no majority is reachable. `InsufficientStorage` if too few nodes have disk space. With all of these, nothing
    /// was changed. `UnknownOutcome` if no answer came in time: the operation may have been applied.
    pub async fn execute(
        &self,
        key: Option<IdempotencyKey>,
        operation: Operation,
    ) -> Result<Answered> {
        // A leaked token can be revoked even if the disks are full. They may be full because deletion waits: for the clock,
        // or for the archive, which needs heads.
        let needs_room = !matches!(
            operation,
            Operation::RevokeToken(_)
                | Operation::SetClock { .. }
                | Operation::ConfirmClock { .. }
                | Operation::Archive(_)
                | Operation::RecordHead(_)
                | Operation::RecordHeads { .. }
        );
        let command = match key {
            None => Command::One(operation),
            Some(_) => Command::Several { key, operations: vec![operation] },
        };
        match self.propose(command, needs_room).await? {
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
        self.propose(Command::Several { key, operations }, true).await
    }

    /// Appends an entry to the admin audit log. Works even if the disks are too full for clients' writes, so that
    /// administration is still recorded.
    ///
    /// # Errors
    /// As [`Proposer::execute`], but not `InsufficientStorage`.
    pub async fn record(&self, entry: NewEntry) -> Result<Outcome> {
        self.propose(Command::One(Operation::Log(entry)), false).await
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
        self.propose(command, false).await
    }

    /// Tells the cluster what this node's files say, unless that would change nothing.
    ///
    /// # Errors
    /// As [`Proposer::execute`], but not `InsufficientStorage`.
    pub async fn seed(&self) -> Result<()> {
        let Some(seed) = self.file.seed(&self.node) else { return Ok(()) };
        self.propose(seed, false).await.map(drop)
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

    /// Whether the log has this version, or is about to get it because all nodes support it.
    fn supports(&self, version: u8) -> bool {
        self.node.progress().borrow().version >= version
            || self.node.common_version() >= Some(version)
    }

    /// Removes the tenant from the terms of new entries if the cluster does not support tenants yet. Their `tenant` is
    /// then a member like any other.
    ///
    /// # Errors
    /// As [`tallykeep_raft::Reads::barrier`].
    pub async fn drop_unsupported_tenants(&self, entries: Vec<&mut Terms>) -> Result<()> {
        let tenant = Field::Tenant as usize;
        if entries.iter().all(|terms| terms[tenant].is_none()) || self.supports(VERSION_3) {
            return Ok(());
        }
        // The version may have been raised without this node knowing yet.
        self.node.reads().barrier(deadline::current() - ANSWER_MARGIN).await?;
        if !self.supports(VERSION_3) {
            entries.into_iter().for_each(|terms| terms[tenant] = None);
        }
        Ok(())
    }

    /// Checks that the log has a version. Waits if it is about to get it: in a new cluster, or at the end of an upgrade.
    ///
    /// # Errors
    /// `not_yet_supported`.
    pub async fn require_version(&self, version: u8) -> Result<()> {
        if self.node.progress().borrow().version < version && self.supports(version) {
            let mut progress = self.node.progress();
            let raised = progress.wait_for(|progress| progress.version >= version);
            // If it does not come in time, the request is refused.
            let _ = tokio::time::timeout_at(deadline::current() - ANSWER_MARGIN, raised).await;
        }
        check_version(version, self.node.progress().borrow().version)
    }

    /// Queues a command and waits for its outcome, until the request's deadline.
    async fn propose(&self, command: Command, needs_room: bool) -> Result<Outcome> {
        self.node.check_quorum()?;
        if needs_room {
            self.node.check_disks()?;
        }
        self.require_version(command.since()).await?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_of_a_later_version_waits_for_the_upgrade() {
        let raise = Command::Raise { version: 2 };
        assert_eq!(check_version(raise.since(), 1).unwrap_err().code, Code::NotYetSupported);
        assert!(check_version(raise.since(), 2).is_ok());
    }
}
