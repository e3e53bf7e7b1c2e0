//! Forwards a group to the leader, on this node or another one, and retries until it has an outcome or its deadline has
//! passed.
//!
//! An attempt ends in one of three ways. *Rejected*: nothing was appended, and a retry is safe. *Unknown*: the group
//! may have been applied. It is retried under the same sequence number, and the state machine then returns the stored
//! outcome. *Decided*: the state machine has seen the group. These are the at-most-once semantics of Birrell and
//! Nelson, "Implementing Remote Procedure Calls", 1984.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use tallykeep_machine::{Command, EncodedGroup, Group, GroupOutcome, Outcome};
use tallykeep_peer::CallError;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_raft::{Leadership, Node};

use super::callers::{Callers, queue_timeout_error};
use super::calls::FORWARD;
use super::checks::CheckObserver;
use super::file::{NodeFile, POLICIES_TOO_NEW};
use super::leader::{LeaderQueue, SubmitError};

/// How long to wait before a retry, unless a new leader is known earlier.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The result of one attempt to submit a group to the leader.
type Attempt = std::result::Result<GroupOutcome, SubmitError>;

/// Forwards this node's groups to the leader. Several groups may be in flight at once, and they may be applied in any
/// order.
pub(super) struct Forwarder {
    node: Node,
    leader: LeaderQueue,
    file: Arc<NodeFile>,
    checks: Arc<CheckObserver>,
    /// Locked while a session is being opened.
    session: tokio::sync::Mutex<Option<Arc<Session>>>,
}

/// This node's session with the state machine, which deduplicates retried groups.
struct Session {
    number: u64,
    sequences: Mutex<Sequences>,
}

#[derive(Default)]
struct Sequences {
    last: u64,
    /// The sequence numbers of the groups that may still be sent.
    in_flight: BTreeSet<u64>,
}

/// A group's session and sequence number, by which the state machine recognises retries. After this value is dropped,
/// later groups report to the state machine that this group's outcome is no longer needed.
struct GroupId {
    session: Arc<Session>,
    sequence: u64,
}

impl Forwarder {
    pub(super) fn new(
        node: Node,
        leader: LeaderQueue,
        file: Arc<NodeFile>,
        checks: Arc<CheckObserver>,
    ) -> Self {
        Self { node, leader, file, checks, session: tokio::sync::Mutex::default() }
    }

    /// Sends a group of commands to the leader, and replies to its callers. Each caller receives a result or an error
    /// by its own deadline.
    pub(super) async fn deliver(&self, mut callers: Callers) {
        let result = self.submit_with_retries(&mut callers).await;
        // Checks are observed here, where the commands are still available, so that no request has to copy its names.
        if let Ok(outcomes) = &result {
            self.checks.observe(&callers.commands(), outcomes);
        }
        callers.reply_all(result);
    }

    /// Submits a group, with retries, and returns the outcomes in the order of its commands.
    ///
    /// # Errors
    /// See [`super::Proposer::propose`].
    async fn submit_with_retries(&self, callers: &mut Callers) -> Result<Vec<Outcome>> {
        let mut group_id = self.next_group_id(callers, None).await?;
        // Whether an earlier attempt may have been applied.
        let mut unknown = false;
        // The error for a caller whose deadline passes while no attempt is in flight.
        let mut on_timeout: fn() -> Error = queue_timeout_error;
        loop {
            if !unknown {
                callers.drop_abandoned(on_timeout)?;
            }
            let group =
                EncodedGroup::assemble(group_id.to_group(callers.commands()), &callers.encoded);
            let was = self.node.leadership();
            callers.leader = self.leader_id(was);
            match callers
                .wait_with_deadlines(self.submit_once(was, group), Error::unknown_outcome)
                .await?
            {
                Ok(GroupOutcome::Done(outcomes)) => return Ok(outcomes),
                Ok(GroupOutcome::SessionUnknown) if !unknown => {
                    // This group was never applied, so a new session is safe.
                    group_id = self.next_group_id(callers, Some(group_id.session.number)).await?;
                    continue;
                }
                Ok(GroupOutcome::SessionUnknown | GroupOutcome::Acknowledged) => {
                    return Err(Error::unknown_outcome());
                }
                Ok(GroupOutcome::Stale) => continue,
                Ok(GroupOutcome::SessionFull) => on_timeout = queue_timeout_error,
                Err(SubmitError::Overloaded) if !unknown => {
                    return Err(Error::overloaded("the leader's queue is full"));
                }
                Err(SubmitError::Overloaded | SubmitError::NotLeader) => {
                    on_timeout = no_leader_error
                }
                Err(SubmitError::Unknown) => unknown = true,
            }
            if let Err(error) = self.node.check_quorum() {
                return Err(if unknown { Error::unknown_outcome() } else { error });
            }
            let late = if unknown { Error::unknown_outcome } else { on_timeout };
            callers.wait_with_deadlines(self.wait_to_retry(was), late).await?;
        }
    }

    /// Returns the leader's id, if it is known.
    fn leader_id(&self, leadership: Leadership) -> Option<u64> {
        match leadership {
            Leadership::Local { .. } => Some(self.node.id()),
            Leadership::Remote(leader) => Some(leader),
            Leadership::Unknown => None,
        }
    }

    /// Waits for [`RETRY_INTERVAL`], or until the leadership has changed.
    async fn wait_to_retry(&self, previous: Leadership) {
        tokio::select! {
            () = sleep(RETRY_INTERVAL) => {}
            () = self.node.wait_for_leader_change(previous) => {}
        }
    }

    async fn submit_once(&self, leadership: Leadership, group: EncodedGroup) -> Attempt {
        let submitted = async {
            match leadership {
                Leadership::Local { .. } => self.leader.submit(group).await,
                Leadership::Remote(leader) => self.forward(leader, group).await,
                Leadership::Unknown => Err(SubmitError::NotLeader),
            }
        };
        tokio::select! {
            biased;
            attempt = submitted => attempt,
            // A partitioned or paused leader does not reply, but its successor will.
            () = self.node.wait_for_leader_change(leadership) => Err(SubmitError::Unknown),
        }
    }

    async fn forward(&self, leader: u64, group: EncodedGroup) -> Attempt {
        self.node.call_encoded(leader, FORWARD, group.into_bytes()).await.map_err(|error| {
            match error {
                CallError::Failed(_) => SubmitError::Unknown,
                CallError::Overloaded => SubmitError::Overloaded,
                CallError::Unreachable(_) => SubmitError::NotLeader,
            }
        })?
    }

    /// Returns the next group id in this node's session. Opens a new session if there is none, or if the current
    /// session is `expired_session`.
    ///
    /// # Errors
    /// `NoLeader` if there is no quorum, or no caller is waiting. Nothing was changed.
    async fn next_group_id(
        &self,
        callers: &mut Callers,
        expired_session: Option<u64>,
    ) -> Result<GroupId> {
        let mut current = callers.wait_with_deadlines(self.session.lock(), no_leader_error).await?;
        current.take_if(|session| Some(session.number) == expired_session);
        if let Some(session) = &*current {
            return Ok(session.next_group_id());
        }
        let open = Command::OpenSession { node: self.node.id() };
        loop {
            let was = self.node.leadership();
            // Seeding first ensures that this node's configured policies and quotas apply to the first write of its
            // clients.
            let seed = self.file.seed_command(&self.node);
            let version = self.node.progress().borrow().version;
            if seed.as_ref().is_some_and(|seed| seed.min_version() > version) {
                return Err(Error::unavailable(POLICIES_TOO_NEW));
            }
            let commands = seed.into_iter().chain([open.clone()]);
            // A second session is harmless, so an unknown outcome is treated like a rejection.
            let group = Group::outside_session(commands.collect());
            let attempt = callers
                .wait_with_deadlines(self.submit_once(was, group.into()), no_leader_error)
                .await?;
            if let Ok(GroupOutcome::Done(outcomes)) = &attempt
                && let Some(Outcome::SessionOpened { session }) = outcomes.last()
            {
                tracing::debug!(session, "opened a session");
                let opened = Session { number: *session, sequences: Mutex::default() };
                return Ok(current.insert(Arc::new(opened)).next_group_id());
            }
            self.node.check_quorum()?;
            callers.wait_with_deadlines(self.wait_to_retry(was), no_leader_error).await?;
        }
    }
}

impl Session {
    fn next_group_id(self: &Arc<Self>) -> GroupId {
        let mut sequences = self.sequences.lock();
        sequences.last += 1;
        let sequence = sequences.last;
        sequences.in_flight.insert(sequence);
        GroupId { session: self.clone(), sequence }
    }
}

impl GroupId {
    fn to_group(&self, commands: Arc<Vec<Command>>) -> Group {
        let Self { session, sequence } = self;
        // Earlier groups have their outcomes, or are not sent again.
        let acked_below = *session.sequences.lock().in_flight.first().unwrap_or(sequence);
        Group { session: session.number, sequence: *sequence, acked_below, commands }
    }
}

impl Drop for GroupId {
    fn drop(&mut self) {
        self.session.sequences.lock().in_flight.remove(&self.sequence);
    }
}

fn no_leader_error() -> Error {
    Code::NoLeader.into()
}
