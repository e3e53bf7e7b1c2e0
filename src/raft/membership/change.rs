//! Membership changes, one step at a time. Each step is a log entry.
//!
//! A new node is first added without a vote (as a learner), catches up, and then gets a vote. So a majority never needs
//! a node that has no data yet. Voters change by joint consensus (Ongaro's dissertation, section 4.3): openraft first
//! writes a membership with both sets of voters, and then one with the new set alone. If the leader fails between the
//! two, its successor writes the second.
//!
//! A step that would leave no reachable majority is refused, unless it is forced.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use tallykeep_api_types::{Change, Changed, Member, Role};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_runtime::deadline;

use super::join::Event;
use super::members::Members;
use crate::bounds::NODES_MAX;
use crate::calls::CHANGE;
use crate::node::{Inner, Leadership, Node};
use crate::types::{NodeAddress, TypeConfig};

/// A new node gets a vote once it is at most this many entries behind.
const BEHIND_MAX: u64 = 256;
/// How long to wait for a new leader before asking again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The timeout of a step, which writes at most two log entries.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// An error of a membership change, as nodes send it to each other.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Refused {
    /// The cluster's current state does not allow the change.
    Conflict { code: Code, message: String },
    /// Retry later: this node does not lead, or another change is in progress.
    Unavailable(String),
    /// The change may or may not take effect.
    Unknown,
}

type Step = std::result::Result<(), Refused>;

/// Checks the id and the addresses of a change, without the cluster's state.
///
/// # Errors
/// One sentence about the invalid field.
pub fn check(change: &Change) -> std::result::Result<(), String> {
    if let Change::Add { id, http, peer } = change {
        if *id == 0 {
            return Err("id must be at least 1".to_owned());
        }
        tallykeep_peer::check_address(http)?;
        tallykeep_peer::check_address(peer)?;
    }
    Ok(())
}

/// The error for a step that no majority has confirmed in time. The leader may have appended it.
fn unconfirmed() -> Error {
    let message = "a majority of the nodes did not confirm the step in time. It may still take \
        effect once a majority answers";
    Error::new(Code::UnknownOutcome, message)
}

fn conflict(code: Code, message: impl Into<String>) -> Refused {
    Refused::Conflict { code, message: message.into() }
}

impl Node {
    /// Makes one membership change through the leader, wherever it is. Returns the new members.
    ///
    /// # Errors
    /// A 409 if the cluster's current state does not allow the change. `NoLeader` if no leader was reached in
    /// time, or another change is in progress. `UnknownOutcome` if the outcome is not known in time.
    pub async fn change(&self, change: Change) -> Result<Changed> {
        let deadline = deadline::current();
        let mut reason = "no leader could be reached in time".to_owned();
        let mut is_unknown = false;
        while Instant::now() < deadline {
            let step = match self.leadership() {
                Leadership::Local { .. } => timeout_at(deadline, self.inner.change(change.clone()))
                    .await
                    .unwrap_or(Err(Refused::Unknown)),
                Leadership::Remote(leader) => {
                    match timeout_at(deadline, self.call(leader, CHANGE, &change)).await {
                        Ok(Ok(step)) => step,
                        Ok(Err(error)) => {
                            is_unknown |= matches!(error, tallykeep_peer::CallError::Failed(_));
                            Err(Refused::Unavailable(error.to_string()))
                        }
                        Err(_) => Err(Refused::Unknown),
                    }
                }
                Leadership::Unknown => Err(Refused::Unavailable(reason.clone())),
            };
            match step {
                Ok(changed) => return Ok(changed),
                Err(Refused::Conflict { code, message }) => {
                    return Err(Error::new(code, message));
                }
                Err(Refused::Unknown) => return Err(unconfirmed()),
                Err(Refused::Unavailable(message)) => reason = message,
            }
            sleep(RETRY_DELAY).await;
        }
        Err(if is_unknown { unconfirmed() } else { Error::unavailable(reason) })
    }
}

impl Inner {
    /// Makes one membership change, if this node leads.
    pub(crate) async fn change(&self, change: Change) -> std::result::Result<Changed, Refused> {
        let Leadership::Local { .. } = self.leadership() else {
            return Err(Refused::Unavailable("this node is not the leader".to_owned()));
        };
        let Ok(_changing) = self.changing.try_lock() else {
            return Err(Refused::Unavailable(
                "another membership change is in progress".to_owned(),
            ));
        };
        match change {
            Change::Add { id, http, peer } => self.add(id, NodeAddress { http, peer }).await,
            Change::Promote { id, instead_of, force } => self.promote(id, instead_of, force).await,
            Change::Remove { id, force } => self.remove(id, force).await,
            Change::Lead { id } => self.lead(id).await,
        }?;
        // An earlier attempt may have appended the step, but it may not be committed yet.
        timeout(STEP_TIMEOUT, self.members_committed()).await.map_err(|_| Refused::Unknown)?;
        // Or it may have ended after the first of its two entries.
        if self.members().is_joint() {
            self.finish().await?;
        }
        let members = self.members();
        if members.nodes.len() == 1 {
            self.gate.step(Event::LeftAlone).await.map_err(|_| Refused::Unknown)?;
        }
        let member = |(id, at): (&u64, &NodeAddress)| Member {
            id: *id,
            voter: members.is_voter(*id),
            http: at.http.clone(),
            peer: at.peer.clone(),
        };
        Ok(Changed { members: members.nodes.iter().map(member).collect() })
    }

    async fn add(&self, id: u64, node: NodeAddress) -> Step {
        let members = self.members();
        if members.nodes.get(&id) == Some(&node) {
            // An earlier attempt made this step, but its reply was lost.
            return Ok(());
        }
        let taken = members
            .nodes
            .iter()
            .find(|(other, at)| **other == id || at.http == node.http || at.peer == node.peer);
        if let Some((other, at)) = taken {
            let message = format!("node {other} at {} is already a member", at.peer);
            return Err(conflict(Code::AlreadyMember, message));
        }
        if members.nodes.len() >= NODES_MAX {
            let message = format!("a cluster has at most {} nodes", NODES_MAX);
            return Err(conflict(Code::TooManyNodes, message));
        }
        let status = self.peers.status_at(id, &node).await.map_err(|error| {
            let message = format!(
                "node {id} does not answer at {} ({error}): start it first, on an empty data folder",
                node.peer
            );
            conflict(Code::NodeNotReached, message)
        })?;
        if status.role != Role::Joining {
            let message = format!(
                "node {id} at {} already has data: start it on an empty data folder",
                node.peer
            );
            return Err(conflict(Code::NodeNotEmpty, message));
        }
        let version = self.progress.borrow().version;
        if status.version_max < version {
            let max = status.version_max;
            let message = format!(
                "node {id} is too old: the cluster uses version {version}, and it supports up to {max}"
            );
            return Err(conflict(Code::NodeTooOld, message));
        }
        tracing::info!(id, http = node.http, peer = node.peer, "adding a node");
        self.write(ChangeMembers::AddNodes(BTreeMap::from([(id, node)]))).await
    }

    async fn promote(&self, id: u64, instead_of: Option<u64>, force: bool) -> Step {
        let mut members = self.members();
        if members.is_voter(id) && instead_of.is_none_or(|other| !members.is_voter(other)) {
            return Ok(());
        }
        self.must_be_member(id)?;
        let behind = self.behind(id).await;
        if behind.is_none_or(|behind| behind > BEHIND_MAX) {
            let message = match behind {
                Some(behind) => format!("node {id} is {behind} entries behind"),
                None => format!("node {id} is not ready yet"),
            };
            return Err(conflict(Code::NotCaughtUp, message));
        }
        if let Some(other) = instead_of {
            self.give_way(other).await?;
        }
        for voters in &mut members.voters {
            voters.insert(id);
            voters.retain(|voter| Some(*voter) != instead_of);
        }
        self.must_have_quorum(&members, force).await?;
        tracing::info!(id, ?instead_of, "promoting a learner to voter");
        let mut changes = vec![ChangeMembers::AddVoterIds(BTreeSet::from([id]))];
        changes.extend(instead_of.map(|other| ChangeMembers::RemoveVoters([other].into())));
        self.write(ChangeMembers::Batch(changes)).await
    }

    async fn remove(&self, id: u64, force: bool) -> Step {
        let mut members = self.members();
        if !members.nodes.contains_key(&id) {
            return Ok(());
        }
        if !members.is_voter(id) {
            tracing::info!(id, "removing a learner");
            return self.write(ChangeMembers::RemoveNodes([id].into())).await;
        }
        for voters in &mut members.voters {
            voters.remove(&id);
            if voters.is_empty() {
                return Err(conflict(
                    Code::WouldLoseQuorum,
                    format!("node {id} is the last voter"),
                ));
            }
        }
        self.must_have_quorum(&members, force).await?;
        self.give_way(id).await?;
        tracing::info!(id, "removing a node");
        self.write(ChangeMembers::RemoveVoters([id].into())).await
    }

    async fn lead(&self, id: u64) -> Step {
        if id == self.settings.id {
            return Ok(());
        }
        self.must_be_member(id)?;
        if !self.members().is_voter(id) {
            return Err(conflict(Code::NotAMember, format!("node {id} is not a voter")));
        }
        // Asked now, because a node that has just become ready must not be refused.
        match self.peers.ask_status(id).await {
            None => {
                return Err(conflict(Code::NodeNotReached, format!("node {id} does not answer")));
            }
            Some(status) if !status.is_fit() => {
                // An unfit leader would transfer leadership away again.
                let message = format!("node {id} cannot lead: its disk is full");
                return Err(conflict(Code::NodeNotFit, message));
            }
            // Until it has caught up, nobody would lead: this node cannot take the transfer back.
            Some(status) if !status.ready => {
                return Err(conflict(Code::NotCaughtUp, format!("node {id} is not ready")));
            }
            Some(_) => {}
        }
        match self.transfer_to(id, STEP_TIMEOUT).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Refused::Unavailable(format!("node {id} did not take over in time"))),
            Err(error) => Err(Refused::Unavailable(error.to_string())),
        }
    }

    /// If `going` is this node, transfers leadership and returns an error, so that the caller asks the new leader.
    async fn give_way(&self, going: u64) -> Step {
        if going != self.settings.id {
            return Ok(());
        }
        self.transfer_leadership(STEP_TIMEOUT).await;
        Err(Refused::Unavailable("leadership must be transferred to another node first".to_owned()))
    }

    fn must_be_member(&self, id: u64) -> Step {
        if self.members().nodes.contains_key(&id) {
            return Ok(());
        }
        Err(conflict(Code::NotAMember, format!("node {id} is not a member")))
    }

    /// Asks the peers now, because a peer that failed a moment ago must not count.
    async fn must_have_quorum(&self, members: &Members, force: bool) -> Step {
        self.peers.ask_all().await;
        let reachable = self.peers.reachable();
        if force || members.has_quorum(|id| id == self.settings.id || reachable.contains_key(&id)) {
            return Ok(());
        }
        let message = "a majority of the remaining nodes does not answer";
        Err(conflict(Code::WouldLoseQuorum, message))
    }

    /// How many entries learner `id` is behind this leader. `None` if the learner is not ready.
    async fn behind(&self, id: u64) -> Option<u64> {
        let status = self.peers.ask_status(id).await?;
        let applied = status.applied?;
        let last = self.raft.metrics().borrow_watched().last_log_index?;
        // A joining node has not stored everything yet that it needs before it may vote. A node that is not ready may
        // not get entries at all.
        (status.role == Role::Learner && status.ready).then(|| last.saturating_sub(applied))
    }

    async fn members_committed(&self) {
        let mut server = self.raft.server_metrics();
        while !self.membership().committed && server.changed().await.is_ok() {}
    }

    async fn membership_reaches(&self, index: u64) {
        let mut server = self.raft.server_metrics();
        while self.membership().index < index && server.changed().await.is_ok() {}
    }

    /// Leaves the old set of voters of a change that is half done.
    pub(crate) async fn finish(&self) -> Step {
        tracing::info!("finishing a membership change");
        self.write(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    async fn write(&self, change: ChangeMembers<u64, NodeAddress>) -> Step {
        // `false`: a removed voter does not stay as a learner.
        let written = timeout(STEP_TIMEOUT, self.raft.change_membership(change, false)).await;
        match written {
            Ok(Ok(written)) => {
                // openraft answers before its metrics have the change, and the next step reads them.
                let seen = self.membership_reaches(written.log_id.index);
                timeout(STEP_TIMEOUT, seen).await.map_err(|_| Refused::Unknown)
            }
            Ok(Err(RaftError::APIError(error))) => Err(refusal(error)),
            Ok(Err(RaftError::Fatal(error))) => Err(Refused::Unavailable(error.to_string())),
            Err(_) => Err(Refused::Unknown),
        }
    }

    /// Finds a member that reports another address than the log has.
    pub(crate) fn moved(&self, members: &Members) -> Option<(u64, NodeAddress)> {
        members.nodes.iter().find_map(|(id, logged)| {
            let said = match *id == self.settings.id {
                true => self.settings.members.get(id).cloned(),
                false => self.addresses.reported_by(*id),
            };
            Some((*id, said.filter(|said| said != logged)?))
        })
    }

    /// Writes the new address of member `id` to the log.
    pub(crate) async fn set_address(&self, id: u64, node: NodeAddress) -> Step {
        tracing::info!(id, http = node.http, peer = node.peer, "a node has a new address");
        self.write(ChangeMembers::SetNodes(BTreeMap::from([(id, node)]))).await
    }

    /// Executes `step` for the supervisor, unless another membership change is in progress.
    pub(crate) async fn change_if_idle(&self, step: impl Future<Output = Step>) {
        if let Ok(_changing) = self.changing.try_lock()
            && let Err(refused) = step.await
        {
            tracing::warn!(?refused, "cannot update the membership yet: retrying");
        }
    }
}

fn refusal(error: ClientWriteError<TypeConfig>) -> Refused {
    match error {
        ClientWriteError::LogEntryDiscarded(_) => Refused::Unknown,
        ClientWriteError::ForwardToLeader(_) => {
            Refused::Unavailable("this node is no longer the leader".to_owned())
        }
        other => Refused::Unavailable(other.to_string()),
    }
}
