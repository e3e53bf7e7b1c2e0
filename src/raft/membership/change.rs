//! Membership changes, one step at a time. Each step is a log entry.
//!
//! A new node is first added without a vote (as a learner), catches up, and then gets a vote. So a majority never needs
//! a node that has no data yet. Adding or removing one voter takes one entry (Ongaro's dissertation, section 4.1).
//! Replacing a voter uses joint consensus (section 4.3): openraft first writes a membership with both sets of voters,
//! and then one with the new set alone. If the leader fails between the two, its successor writes the second.
//!
//! A standby is added like any other node, but is never promoted.
//!
//! A step that would leave no reachable majority is rejected, unless it is forced.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use tallykeep_api_types::{Change, MembersResponse, Membership, Role};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_runtime::deadline;

use super::join::Event;
use super::members::Members;
use crate::bounds::{NODES_MAX, REMOVED_NODES_MAX};
use crate::calls::CHANGE;
use crate::node::{Inner, Leadership, Node};
use crate::types::{MemberRecord, NodeAddress};

/// A learner can be promoted once it is at most this many entries behind.
const BEHIND_MAX: u64 = 256;
/// Delay before a change is retried, for example while a leader is being elected.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The timeout for one membership change, which writes at most two log entries.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// An error of a membership change, as nodes send it to each other.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ChangeError {
    /// The cluster's current state does not allow the change.
    Conflict { code: Code, message: String },
    /// The caller should retry: this node is not the leader, or another change is in progress.
    Unavailable(String),
    /// The change may or may not take effect.
    Unknown,
}

type StepResult<T = ()> = std::result::Result<T, ChangeError>;

/// Validates the id and the addresses in a membership change, without consulting the cluster's state.
///
/// # Errors
/// One sentence about the invalid field.
pub fn validate(change: &Change) -> std::result::Result<(), String> {
    if let Change::Add { id, http, peer, .. } = change {
        if *id == 0 {
            return Err("id must be at least 1".to_owned());
        }
        tallykeep_peer::check_address(http)?;
        tallykeep_peer::check_address(peer)?;
    }
    Ok(())
}

/// Returns the error for a membership change that no majority has confirmed in time. The leader may have appended the
/// change to its log.
fn unconfirmed_error() -> Error {
    let message = "a majority of the nodes did not confirm the step in time. It may still take \
        effect once a majority responds";
    Error::new(Code::UnknownOutcome, message)
}

fn retry_error(message: impl Into<String>) -> ChangeError {
    ChangeError::Unavailable(message.into())
}

fn conflict_error(code: Code, message: impl Into<String>) -> ChangeError {
    ChangeError::Conflict { code, message: message.into() }
}

impl Node {
    /// Executes one membership change on the leader, forwarding it if necessary. Returns the new members.
    ///
    /// # Errors
    /// A 409 if the cluster's current state does not allow the change. `NoLeader` if no leader was reached in
    /// time, or another change is in progress. `UnknownOutcome` if the outcome is not known in time.
    pub async fn change_membership(&self, change: Change) -> Result<MembersResponse> {
        let deadline = deadline::current();
        let mut reason = "no leader could be reached in time".to_owned();
        let mut is_unknown = false;
        while Instant::now() < deadline {
            let step = match self.leadership() {
                Leadership::Local { .. } => {
                    let step = self.inner.execute_change(change.clone());
                    timeout_at(deadline, step).await.unwrap_or(Err(ChangeError::Unknown))
                }
                Leadership::Remote(leader) => {
                    match timeout_at(deadline, self.call(leader, CHANGE, &change)).await {
                        Ok(Ok(step)) => step,
                        Ok(Err(error)) => {
                            is_unknown |= matches!(error, tallykeep_peer::CallError::Failed(_));
                            Err(ChangeError::Unavailable(error.to_string()))
                        }
                        Err(_) => Err(ChangeError::Unknown),
                    }
                }
                Leadership::Unknown => Err(ChangeError::Unavailable(reason.clone())),
            };
            match step {
                Ok(changed) => return Ok(changed),
                Err(ChangeError::Conflict { code, message }) => {
                    return Err(Error::new(code, message));
                }
                Err(ChangeError::Unknown) => return Err(unconfirmed_error()),
                Err(ChangeError::Unavailable(message)) => reason = message,
            }
            sleep(RETRY_DELAY).await;
        }
        Err(if is_unknown { unconfirmed_error() } else { Error::unavailable(reason) })
    }
}

impl Inner {
    /// Executes one membership change. Fails unless this node is the leader.
    pub(crate) async fn execute_change(&self, change: Change) -> StepResult<MembersResponse> {
        let Leadership::Local { .. } = self.leadership() else {
            return Err(retry_error("this node is not the leader"));
        };
        let Ok(_changing) = self.changing.try_lock() else {
            return Err(retry_error("another membership change is in progress"));
        };
        let is_removal = matches!(change, Change::Remove { .. });
        match change {
            Change::Add { id, http, peer, standby } => {
                self.add_learner(id, NodeAddress { http, peer }, standby).await
            }
            Change::Promote { id, instead_of, force } => self.promote(id, instead_of, force).await,
            Change::Remove { id, force } => self.remove_member(id, force).await,
            Change::Lead { id } => self.make_leader(id).await,
        }?;
        // An earlier attempt may have appended the step, but it may not be committed yet.
        let committed = timeout(STEP_TIMEOUT, self.wait_for_membership(|newest| newest.committed));
        committed.await.map_err(|_| ChangeError::Unknown)?;
        // Or it may have ended after the first of its two entries.
        if self.members().is_joint() {
            self.leave_joint_config().await?;
        }
        // The supervisor would do this only after the response.
        self.reject_removed_nodes();
        let members = self.members();
        if is_removal && members.ids_except_standbys().count() == 1 {
            self.gate.step(Event::LeftAlone).await.map_err(|_| ChangeError::Unknown)?;
        }
        Ok(MembersResponse { members: members.describe().collect() })
    }

    async fn add_learner(&self, id: u64, node: NodeAddress, is_standby: bool) -> StepResult {
        let members = self.members();
        if members.nodes.get(&id) == Some(&node) && members.standbys.contains(&id) == is_standby {
            // An earlier attempt made this step, but its reply was lost.
            return Ok(());
        }
        self.require_unused_id(id)?;
        let shares_address = |at: &NodeAddress| at.http == node.http || at.peer == node.peer;
        let taken = members.nodes.iter().find(|(other, at)| **other == id || shares_address(at));
        if let Some((other, at)) = taken {
            let role = if members.standbys.contains(other) { "standby" } else { "member" };
            let message = format!("node {other} at {} is already a {role}", at.peer);
            return Err(conflict_error(Code::AlreadyMember, message));
        }
        if members.nodes.len() >= NODES_MAX {
            let message = format!("a cluster has at most {} nodes", NODES_MAX);
            return Err(conflict_error(Code::TooManyNodes, message));
        }
        let status = self.peers.fetch_status_at(id, &node).await.map_err(|error| {
            let message = format!(
                "node {id} does not respond at {} ({error}): start it first, on an empty data directory",
                node.peer
            );
            conflict_error(Code::NodeUnreachable, message)
        })?;
        if status.role != Role::Joining {
            let message = format!(
                "node {id} at {} already has data: start it on an empty data directory",
                node.peer
            );
            return Err(conflict_error(Code::NodeNotEmpty, message));
        }
        let version = self.progress.borrow().version;
        if status.version_max < version {
            let max = status.version_max;
            let message = format!(
                "node {id} is too old: the cluster uses version {version}, and it supports up to {max}"
            );
            return Err(conflict_error(Code::NodeTooOld, message));
        }
        tracing::info!(id, http = node.http, peer = node.peer, is_standby, "adding a node");
        let record = MemberRecord { address: node, is_standby };
        self.commit_change(ChangeMembers::AddNodes(BTreeMap::from([(id, record)]))).await
    }

    async fn promote(&self, id: u64, instead_of: Option<u64>, force: bool) -> StepResult {
        let mut members = self.members();
        if members.is_voter(id) && instead_of.is_none_or(|other| !members.is_voter(other)) {
            return Ok(());
        }
        self.require_member(id)?;
        if let Some(standby) =
            [id].into_iter().chain(instead_of).find(|it| members.standbys.contains(it))
        {
            let message = format!(
                "node {standby} is a standby, which never votes: remove it, and add a node with a new id"
            );
            return Err(conflict_error(Code::StandbyMismatch, message));
        }
        let behind = self.learner_lag(id).await;
        if behind.is_none_or(|behind| behind > BEHIND_MAX) {
            let message = match behind {
                Some(behind) => format!("node {id} is {behind} entries behind"),
                None => format!("node {id} is not ready yet"),
            };
            return Err(conflict_error(Code::NotCaughtUp, message));
        }
        if let Some(other) = instead_of {
            self.resign_if_leaving(other).await?;
        }
        for voters in &mut members.voters {
            voters.insert(id);
            voters.retain(|voter| Some(*voter) != instead_of);
        }
        self.require_quorum(&members, force).await?;
        tracing::info!(id, ?instead_of, "promoting a learner to voter");
        let mut changes = vec![ChangeMembers::AddVoterIds(BTreeSet::from([id]))];
        changes.extend(instead_of.map(|other| ChangeMembers::RemoveVoters([other].into())));
        self.commit_change(ChangeMembers::Batch(changes)).await
    }

    async fn remove_member(&self, id: u64, force: bool) -> StepResult {
        let mut members = self.members();
        if !members.nodes.contains_key(&id) {
            return Ok(());
        }
        if !members.is_voter(id) {
            tracing::info!(id, "removing a learner");
            return self.commit_change(ChangeMembers::RemoveNodes([id].into())).await;
        }
        for voters in &mut members.voters {
            voters.remove(&id);
            if voters.is_empty() {
                let message = format!("node {id} is the last voter");
                return Err(conflict_error(Code::WouldLoseQuorum, message));
            }
        }
        self.require_quorum(&members, force).await?;
        self.resign_if_leaving(id).await?;
        tracing::info!(id, "removing a node");
        self.commit_change(ChangeMembers::RemoveVoters([id].into())).await
    }

    async fn make_leader(&self, id: u64) -> StepResult {
        if id == self.settings.id {
            return Ok(());
        }
        self.require_member(id)?;
        if !self.members().is_voter(id) {
            return Err(conflict_error(Code::NotAMember, format!("node {id} is not a voter")));
        }
        // Requests a fresh status, so that a node that has just become ready is not rejected.
        match self.peers.fetch_status(id).await {
            None => {
                return Err(conflict_error(
                    Code::NodeUnreachable,
                    format!("node {id} does not respond"),
                ));
            }
            Some(status) if !status.can_lead() => {
                // An unfit leader would transfer leadership away again.
                let message = format!("node {id} cannot lead: its disk is full");
                return Err(conflict_error(Code::NodeDiskLow, message));
            }
            // The transfer would time out, and interrupt writes until then.
            Some(status) if !status.ready => {
                return Err(conflict_error(Code::NotCaughtUp, format!("node {id} is not ready")));
            }
            Some(_) => {}
        }
        match self.transfer_to(id, STEP_TIMEOUT).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(retry_error(format!("node {id} did not take over in time"))),
            Err(error) => Err(ChangeError::Unavailable(error.to_string())),
        }
    }

    /// If `leaving` is this node, transfers leadership and returns an error, so that the caller retries on the new
    /// leader.
    async fn resign_if_leaving(&self, leaving: u64) -> StepResult {
        if leaving != self.settings.id {
            return Ok(());
        }
        self.transfer_leadership(STEP_TIMEOUT).await;
        Err(retry_error("leadership must be transferred to another node first"))
    }

    /// Fails if `id` was removed, or if the cluster could not remember its removal.
    fn require_unused_id(&self, id: u64) -> StepResult {
        let newest = self.membership_status().index;
        if self.progress.borrow().applied < Some(newest) {
            return Err(retry_error("another membership change is in progress"));
        }
        let removed = self.removed.borrow();
        if removed.contains(&id) {
            let message =
                format!("node {id} was removed, and its id cannot be used again: choose a new id");
            return Err(conflict_error(Code::NodeRemoved, message));
        }
        if removed.len() >= REMOVED_NODES_MAX {
            let message =
                format!("{REMOVED_NODES_MAX} nodes were removed: restore a backup to add more");
            return Err(conflict_error(Code::TooManyNodes, message));
        }
        Ok(())
    }

    fn require_member(&self, id: u64) -> StepResult {
        if self.members().nodes.contains_key(&id) {
            return Ok(());
        }
        Err(conflict_error(Code::NotAMember, format!("node {id} is not a member")))
    }

    /// Fails unless a quorum of `members` is reachable or `force` is set. Requests fresh statuses, so that a peer that
    /// has just failed does not count.
    async fn require_quorum(&self, members: &Members, force: bool) -> StepResult {
        self.peers.refresh_all().await;
        let reachable = self.peers.reachable_statuses();
        if force || members.has_quorum(|id| id == self.settings.id || reachable.contains_key(&id)) {
            return Ok(());
        }
        let message = "a majority of the remaining nodes does not respond";
        Err(conflict_error(Code::WouldLoseQuorum, message))
    }

    /// Returns the number of entries by which learner `id` lags behind this leader, or `None` if the learner is not
    /// ready.
    async fn learner_lag(&self, id: u64) -> Option<u64> {
        let status = self.peers.fetch_status(id).await?;
        let applied = status.applied?;
        let last = self.raft.metrics().borrow_watched().last_log_index?;
        // A joining node has not stored everything yet that it needs before it may vote. A node that is not ready may
        // not get entries at all.
        (status.role == Role::Learner && status.ready).then(|| last.saturating_sub(applied))
    }

    async fn wait_for_membership(&self, condition: impl Fn(Membership) -> bool) {
        let mut server = self.raft.server_metrics();
        while !condition(self.membership_status()) && server.changed().await.is_ok() {}
    }

    /// Completes a half-finished membership change by leaving the joint configuration.
    pub(crate) async fn leave_joint_config(&self) -> StepResult {
        tracing::info!("finishing a membership change");
        self.commit_change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    async fn commit_change(&self, change: ChangeMembers<u64, MemberRecord>) -> StepResult {
        // `false`: a removed voter does not stay as a learner.
        match timeout(STEP_TIMEOUT, self.raft.change_membership(change, false)).await {
            Ok(Ok(written)) => {
                // openraft returns before its metrics include the change, and the next step reads the metrics.
                let seen = self.wait_for_membership(|newest| newest.index >= written.log_id.index);
                timeout(STEP_TIMEOUT, seen).await.map_err(|_| ChangeError::Unknown)
            }
            Ok(Err(RaftError::APIError(error))) => Err(match error {
                ClientWriteError::LogEntryDiscarded(_) => ChangeError::Unknown,
                ClientWriteError::ForwardToLeader(_) => {
                    retry_error("this node is no longer the leader")
                }
                other => retry_error(other.to_string()),
            }),
            Ok(Err(RaftError::Fatal(error))) => Err(ChangeError::Unavailable(error.to_string())),
            Err(_) => Err(ChangeError::Unknown),
        }
    }

    /// Returns the id and new address of a member whose reported address differs from the address in the log.
    pub(crate) fn find_changed_address(&self, members: &Members) -> Option<(u64, NodeAddress)> {
        members.nodes.iter().find_map(|(id, logged)| {
            let said = match *id == self.settings.id {
                true => self.settings.members.get(id).cloned(),
                false => self.addresses.self_reported(*id),
            };
            Some((*id, said.filter(|said| said != logged)?))
        })
    }

    /// Writes the new address of member `id` to the log.
    pub(crate) async fn set_address(&self, id: u64, node: NodeAddress) -> StepResult {
        tracing::info!(id, http = node.http, peer = node.peer, "a node has a new address");
        let record =
            MemberRecord { address: node, is_standby: self.members().standbys.contains(&id) };
        self.commit_change(ChangeMembers::SetNodes(BTreeMap::from([(id, record)]))).await
    }

    /// Executes the supervisor's membership change `step`, unless another change is in progress.
    pub(crate) async fn change_if_idle(&self, step: impl Future<Output = StepResult>) {
        if let Ok(_changing) = self.changing.try_lock()
            && let Err(error) = step.await
        {
            tracing::warn!(?error, "cannot update the membership yet: retrying");
        }
    }
}
