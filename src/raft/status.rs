//! This node's readiness, and the cluster's status report.

use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use tallykeep_api_types::{Member, Role, StateHash, View};

use super::membership::join::PeerRecord;
use super::membership::peers::Status;
use super::node::{Inner, Node};

impl Node {
    /// This node's term.
    pub fn term(&self) -> u64 {
        self.inner.raft.metrics().borrow_watched().current_term
    }

    /// Returns the `host:port` at which clients reach each member, by node id, according to this node's log.
    pub fn client_addresses(&self) -> impl Iterator<Item = (u64, String)> + use<> {
        self.inner.members().nodes.into_iter().map(|(id, node)| (id, node.http))
    }

    /// Returns the newest command version that all nodes support, or `None` if any node's version is unknown.
    pub fn common_version_max(&self) -> Option<u8> {
        let inner = &self.inner;
        let reachable = inner.peers.reachable_statuses();
        let versions = inner.members().nodes.into_keys().map(|id| match id {
            id if id == inner.settings.id => Some(inner.settings.version_max),
            id => reachable.get(&id).map(|status| status.version_max),
        });
        versions.collect::<Option<Vec<u8>>>()?.into_iter().min()
    }
}

impl Inner {
    /// Whether this node has been removed from its cluster.
    pub(super) fn is_removed(&self) -> bool {
        let id = self.settings.id;
        // Until a node has joined, its log may end before the entry that adds it.
        self.identity.is_removed(id)
            || self.gate.has_joined() && !self.members().nodes.contains_key(&id)
    }

    fn role(&self, state: ServerState) -> Role {
        match state {
            _ if !self.gate.has_joined() => Role::Joining,
            ServerState::Leader => Role::Leader,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Learner | ServerState::Shutdown => Role::Learner,
        }
    }

    pub(super) fn status(&self) -> Status {
        // Reads the values one by one: two borrows of one watch channel at the same time would deadlock if a writer
        // waits between them.
        let applied = self.progress.borrow().applied;
        let ready = self.ready().is_ok();
        let join = self.gate.state().report();
        let steady = self.steady_time();
        let wall_ms = self.clock.wall_ms();
        let metrics = self.raft.metrics().borrow_watched().clone();
        Status {
            id: self.settings.id,
            role: self.role(metrics.state),
            leader: metrics.current_leader,
            term: metrics.current_term,
            last_log: metrics.last_log_index,
            applied,
            ready,
            wall_ms,
            steady,
            disk: self.disk_status(),
            disk_hangs: self.synced.is_fsync_hanging(),
            is_stalled: self.supervisor_verdict().is_stalled,
            reaches: self.peers.participating_ids(),
            members: self.members().nodes,
            reported_addresses: self.addresses.all_self_reported(),
            version_max: self.settings.version_max,
            join,
            watermark: self.watermark(),
            memory: PeerRecord::default(),
        }
    }

    pub(super) fn ready(&self) -> std::result::Result<(), String> {
        self.check_data_intact().map_err(|error| error.message)?;
        if self.draining.load(Ordering::Acquire) {
            return Err("this node is stopping".to_owned());
        }
        if self.is_removed() {
            return Err(
                "this node was removed, and is no longer a member of its cluster".to_owned()
            );
        }
        self.gate.check_joined()?;
        self.check_quorum().map_err(|error| error.message)?;
        self.check_leader_not_stalled()?;
        self.check_last_read()
    }

    pub(super) async fn report(&self) -> View {
        let own = self.status();
        let others = self.peers.statuses().await;
        let of = |id: u64| others.iter().chain([&own]).find(|status| status.id == id).cloned();
        let members = self.members();
        let nodes = members.nodes.iter().map(|(id, node)| {
            let status = of(*id);
            let known = match *id == own.id {
                true => Some(own.watermark),
                false => self.peers.watermark_of(*id),
            };
            let http = node.http.clone();
            let peer = node.peer.clone();
            tallykeep_api_types::Node {
                member: Member { id: *id, voter: members.is_voter(*id), http, peer },
                role: status.as_ref().map_or(Role::Unreachable, |status| status.role),
                last_log: status.as_ref().and_then(|status| status.last_log),
                applied: status.as_ref().and_then(|status| status.applied),
                ready: status.as_ref().is_some_and(|status| status.ready),
                disk: status.as_ref().map(|status| status.disk),
                disk_hangs: status.as_ref().map(|status| status.disk_hangs),
                reaches: status.as_ref().map(|status| status.reaches.iter().copied().collect()),
                version_max: status.as_ref().map(|status| status.version_max),
                starts: known.map(|known| known.starts),
                committed: known.map(|known| known.committed),
            }
        });
        let progress = *self.progress.borrow();
        let applied = progress.applied.unwrap_or(0);
        View {
            id: own.id,
            leader: own.leader,
            term: own.term,
            version: progress.version,
            removed: self.is_removed(),
            membership: self.membership_status(),
            nodes: nodes.collect(),
            state_hash: StateHash { applied, hash: hex::encode(progress.hash) },
        }
    }
}
