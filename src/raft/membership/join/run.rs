//! Executes [`Join::next_action`](super::Join::action), and turns each result into an [`Event`]. Makes no decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use tokio::time::{Instant, sleep};

use tallykeep_api_types::Role;
use tallykeep_primitives::bounds::REQUEST_TIMEOUT;
use tallykeep_runtime::background::blocking;
use tallykeep_storage::ReplacedMarker;

use super::{
    Action, Event, ExitReason, JoinState, Mismatch, Notice, PeerReply, RejoinPermit, Round,
};
use crate::membership::members::{Members, read_members_file};
use crate::types::{MemberRecord, NodeAddress};
use crate::{Inner, Leadership, Progress, Reads};

/// Interval at which a joining node polls its peers.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Waiting for a majority or a leader is normal, and is logged only after this long.
const LOG_WAIT_AFTER: Duration = Duration::from_secs(5);

/// The reason why this process must exit. Each variant contains a message for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinExit {
    /// A newer process has run with this node's id, and has exited. This node catches up at its next start.
    Outdated(String),
    /// A newer process is running with this node's id. Restarting this process would force that one to exit.
    Superseded(String),
    /// A member has continued the cluster without this node, by `recover`. This node must not serve again.
    Replaced(String),
}

/// Joins the cluster, and returns only when this process must exit.
///
/// # Errors
/// If the log cannot be written, if Raft has stopped, or if this node was restored from a backup and another node's
/// cluster did not start from that backup.
pub(crate) async fn join_cluster(inner: &Inner, reads: &Reads) -> io::Result<JoinExit> {
    let has_lost_data = inner.gate.state().record.state == JoinState::Rejoining;
    let named =
        if has_lost_data { read_members_file(&inner.settings.dir) } else { BTreeMap::new() };
    let mut runner = Runner { inner, named, logged: BTreeSet::new(), began: Instant::now() };
    let mut why = String::new();
    loop {
        let action = inner.gate.state().next_action();
        let note = match action {
            Action::Exit(ExitReason::OtherCluster { peer }) => {
                return Err(other_cluster_error(peer));
            }
            Action::Exit(ExitReason::Superseded) => return Ok(JoinExit::Superseded(why)),
            Action::Exit(ExitReason::Outdated) => return Ok(JoinExit::Outdated(why)),
            _ => tokio::select! {
                biased;
                (later, message) = inner.identity.wait_until_superseded() => {
                    why = message;
                    let deadline = Instant::now() + REQUEST_TIMEOUT;
                    let has_majority = !later.is_running
                        && inner.ready().is_ok()
                        && reads.barrier(deadline).await.is_ok();
                    let start = later.start;
                    let is_running = later.is_running;
                    inner.gate.step(Event::Rejected { start, is_running, has_majority }).await?
                }
                result = runner.execute_action(action) => {
                    // Checked before the result is handled, so that a replaced node never starts to serve.
                    if let Some(successor) = inner.find_successor().await {
                        return Ok(JoinExit::Replaced(successor));
                    }
                    inner.forget_settled_claims().await;
                    runner.handle_result(result?).await?
                }
            },
        };
        runner.log_notice(note);
    }
}

struct Runner<'a> {
    inner: &'a Inner,
    /// The members that other nodes have reported.
    named: BTreeMap<u64, NodeAddress>,
    /// The notices that were already logged. Each is logged once.
    logged: BTreeSet<Notice>,
    began: Instant,
}

/// The result of executing one action of the join state machine.
enum ActionResult {
    Queried { members: Members, listed: Members, replies: BTreeMap<u64, PeerReply> },
    Permitted(Option<RejoinPermit>),
    CaughtUp,
    Served,
}

impl Runner<'_> {
    async fn execute_action(&mut self, action: Action) -> io::Result<ActionResult> {
        let inner = self.inner;
        match action {
            Action::QueryPeers => Ok(self.query_peers().await),
            Action::RequestPermit => {
                // In the meantime, `Peers::monitor_peers` may have removed the nodes that are not in this node's log.
                inner.peers.set_members(&self.nodes_to_query().0);
                let permit = inner.peers.request_rejoin(inner.settings.version_max).await;
                Ok(ActionResult::Permitted(permit))
            }
            Action::CatchUp(permit) => {
                let is_met =
                    |at: &Progress| at.applied.is_some_and(|it| permit.is_caught_up(at.term, it));
                inner.progress.clone().wait_for(is_met).await.map_err(io::Error::other)?;
                Ok(ActionResult::CaughtUp)
            }
            Action::Serve => {
                // The status requests keep asking the members, so that a successor is noticed once the network is back.
                sleep(POLL_INTERVAL).await;
                Ok(ActionResult::Served)
            }
            Action::Exit(_) => std::future::pending().await,
        }
    }

    async fn handle_result(&self, performed: ActionResult) -> io::Result<Option<Notice>> {
        let Inner { gate, raft, .. } = self.inner;
        let note = match &performed {
            ActionResult::Queried { members, listed, replies } => {
                gate.step(Event::Replied(Round { members, listed, replies })).await?
            }
            ActionResult::Permitted(permit) => gate.step(Event::Permitted(permit.as_ref())).await?,
            ActionResult::CaughtUp => gate.step(Event::CaughtUp).await?,
            ActionResult::Served => return Ok(None),
        };
        let action = gate.state().next_action();
        if action == Action::Serve {
            self.init_membership().await?;
            raft.runtime_config().elect(true);
        } else if action == Action::QueryPeers && !self.can_join_alone() {
            sleep(POLL_INTERVAL).await;
        }
        Ok(note)
    }

    /// Returns true if this node can join without a reply from any peer, because it is the only member and has not lost
    /// data.
    fn can_join_alone(&self) -> bool {
        let has_lost_data = self.inner.gate.state().record.state == JoinState::Rejoining;
        !has_lost_data && self.nodes_to_query().0.nodes.len() == 1
    }

    /// Writes the initial membership to the log, unless the log already contains a membership. All nodes that bootstrap
    /// a cluster write the same membership.
    async fn init_membership(&self) -> io::Result<()> {
        let Inner { raft, settings, log, state, .. } = self.inner;
        if log.last()?.is_some() || state.position().index.is_some() {
            return Ok(());
        }
        let nodes = settings.members.iter().map(|(id, address)| (*id, address.clone().into()));
        let nodes: BTreeMap<u64, MemberRecord> = nodes.collect();
        match raft.initialize(nodes).await {
            // Another founder was faster, and this node has voted for it.
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            other => other.map_err(io::Error::other),
        }
    }

    /// Returns all nodes to query, and the subset of them that the configuration lists or that peers have reported. The
    /// log's membership alone is not enough: it may be from a time when this node was the only member, or all of its
    /// members may have been replaced.
    fn nodes_to_query(&self) -> (Members, Members) {
        let mut listed = self.named.clone();
        listed.extend(self.inner.settings.members.clone());
        let mut members = self.inner.members();
        if self.inner.gate.state().record.state != JoinState::New || !self.named.is_empty() {
            members.nodes = listed.clone().into_iter().chain(members.nodes).collect();
        }
        let listed = Members::with_standbys(&listed, &members.standbys);
        (members, listed)
    }

    async fn query_peers(&mut self) -> ActionResult {
        let Inner { peers, settings, history, .. } = self.inner;
        self.query_unknown_callers().await;
        let (members, _) = self.nodes_to_query();
        peers.set_members(&members);
        let mut replies = BTreeMap::new();
        for status in peers.refresh_all().await.into_iter().flatten() {
            if status.join.state == JoinState::Member {
                self.named.extend(status.members.clone());
            }
            let reply = PeerReply {
                has_same_members: status.members == members.nodes,
                differs: history.differs_from(status.id) != Some(false),
                is_leader: status.role == Role::Leader,
                is_ready: status.ready,
                follows_this_node: status.leader == Some(settings.id),
                report: status.join,
                memory: status.memory,
            };
            replies.insert(status.id, reply);
        }
        // `Peers::monitor_peers` may have added nodes in the meantime.
        replies.retain(|peer, _| members.nodes.contains_key(peer));
        ActionResult::Queried { members, listed: self.nodes_to_query().1, replies }
    }

    /// Requests the list of members from unknown nodes that have contacted this node. This is needed if all peers that
    /// this node knows have been replaced.
    async fn query_unknown_callers(&mut self) {
        let Inner { addresses, gate, peers, settings, .. } = self.inner;
        let record = gate.state().record.clone();
        if record.state == JoinState::New && record.restored.is_some() {
            // A restored node bootstraps a cluster with its configured nodes, even if nodes of the old cluster still
            // call it.
            return;
        }
        let mut strangers = addresses.take_unknown_callers();
        strangers.retain(|id, _| !self.named.contains_key(id));
        let statuses =
            join_all(strangers.iter().map(|(id, node)| peers.fetch_status_at(*id, node)));
        for status in statuses.await.into_iter().flatten() {
            if status.join.state == JoinState::Member && status.members.contains_key(&settings.id) {
                self.named.extend(status.members);
            }
        }
    }

    fn log_notice(&mut self, note: Option<Notice>) {
        let Some(note) = note else { return };
        let is_ordinary = matches!(note, Notice::WaitsForMajority | Notice::WaitsForLeader);
        if is_ordinary && self.began.elapsed() < LOG_WAIT_AFTER || !self.logged.insert(note) {
            return;
        }
        let id = self.inner.settings.id;
        match note {
            Notice::Founded => {
                let incarnation = self.inner.identity.incarnation().map(|id| id.to_string());
                tracing::info!(id, incarnation, "started a new cluster");
            }
            Notice::NoData => tracing::warn!(
                id,
                "this node has no data, but its cluster does: it will catch up from the others"
            ),
            Notice::OldData { peer } => tracing::warn!(
                id,
                peer,
                "this node's data is older than a peer remembers (its disk may be an old copy, or a copy of \
                 a running machine): it will catch up from the others before it votes"
            ),
            Notice::Admitted => {
                tracing::info!(
                    id,
                    "admitted to the cluster, without a vote until it has caught up"
                );
            }
            Notice::CaughtUp => tracing::info!(id, "this node has caught up and is a full member"),
            Notice::WaitsForAll => {
                tracing::info!(
                    id,
                    "waiting for all nodes: the first start of a cluster needs them"
                );
            }
            Notice::WaitsForPeer { peer, why } => {
                let why = match why {
                    Mismatch::HasLostData => "the peer has lost the data of an existing cluster",
                    Mismatch::Restored => {
                        "another node was restored from a backup, but this one was not"
                    }
                    Mismatch::NotRestored => "the peer has not been restored from the backup",
                    Mismatch::OtherBackup => {
                        "the peer was restored from a different backup, or only one of the two is a drill"
                    }
                    Mismatch::OtherMembers => "the peer has a different list of nodes",
                };
                tracing::warn!(id, peer, "the cluster cannot start: {why}");
            }
            Notice::WaitsForMajority => tracing::info!(
                id,
                "waiting for a majority of the nodes, including those that only the configuration lists"
            ),
            Notice::WaitsForLeader => tracing::warn!(
                id,
                "no leader has admitted this node yet: start the other nodes, if they are down. A new node has to \
                 be added (tallykeep join, or tallykeep members add). With more than three voters, a node that lost its data \
                 has to be added under a new id"
            ),
        }
    }
}

fn other_cluster_error(peer: u64) -> io::Error {
    io::Error::other(format!(
        "this node was restored from a backup, and node {peer} has data that is not from that backup. Restore all \
         nodes of a cluster, or none. A drill must list only its own nodes. If this is no drill, and only this node \
         has lost its data, empty its data directory and start it"
    ))
}

impl Inner {
    /// Returns a description of the member that has replaced this node's incarnation, if one has said so in reply to a
    /// call at its address in the log, and an operator has not overruled it.
    async fn find_successor(&self) -> Option<String> {
        for (id, address) in self.identity.claimed_successors() {
            let members = self.members_in_log()?;
            let is_overruled = self.overruled.lock().contains(&id);
            if is_overruled || members.nodes.get(&id).is_none_or(|member| member.peer != address) {
                continue;
            }
            // This node may have missed the member's removal. A ready node has the current membership.
            let statuses = self.peers.fetch_statuses().await;
            if statuses.iter().all(|peer| !peer.ready || peer.members.contains_key(&id)) {
                return Some(format!("node {id} at {address}"));
            }
        }
        None
    }

    /// Stops ignoring the claims of each overruled member that was removed or follows again.
    async fn forget_settled_claims(&self) {
        let before = self.overruled.lock().clone();
        // Only a ready node has the current membership.
        if before.is_empty() || self.ready().is_err() {
            return;
        }
        let members = self.members().nodes;
        let is_committed = self.membership_status().committed;
        // A node of another incarnation sends no status, and an emptied node is ready only once it has caught up.
        let statuses = self.peers.reachable_statuses();
        let claims = self.identity.claimed_successors();
        let mut remaining = before.clone();
        remaining.retain(|id| {
            let is_removed = is_committed && !members.contains_key(id);
            let follows = statuses.get(id).is_some_and(|it| it.ready) && !claims.contains_key(id);
            !is_removed && !follows
        });
        if remaining == before {
            return;
        }
        let marker = ReplacedMarker::new(&self.settings.dir);
        let stored = remaining.clone();
        if let Err(error) = blocking(move || marker.write_claimants(&stored)).await {
            tracing::warn!(%error, "cannot record that a member is no longer overruled");
        }
        *self.overruled.lock() = remaining;
    }

    /// Grants node `from` permission to rejoin after a loss of data. First confirms this node's leadership with a
    /// majority, which excludes `from` because it rejects appends. Returns `None` if this node is not the leader, or if
    /// `from` may not rejoin.
    pub(crate) async fn permit_rejoin(
        &self,
        from: u64,
        version_max: u8,
    ) -> io::Result<Option<RejoinPermit>> {
        let was @ Leadership::Local { term } = self.leadership() else { return Ok(None) };
        if self.members().forbids_rejoin(from) {
            return Ok(None);
        }
        let version = self.progress.borrow().version;
        if version_max < version {
            let message = "a node is too old for the cluster's version: upgrade it";
            tracing::warn!(node = from, version_max, version, "{message}");
            return Ok(None);
        }
        let committed = self.read_index_as_leader().await?;
        let logged = self.raft.metrics().borrow_watched().last_log_index;
        let index = committed.max(logged.unwrap_or(0));
        if self.leadership() != was {
            return Ok(None);
        }
        tracing::warn!(node = from, "a node that lost data is rejoining");
        let replaced = self.gate.state().record.replaced.clone();
        Ok(Some(RejoinPermit { term, index, incarnation: self.identity.incarnation(), replaced }))
    }
}
