//! This node's readiness, and the cluster's status report.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use tallykeep_api_types::{ClusterStatus, Disk, Member, Role, StateHash};
use tallykeep_machine::{Demand, SINCE_0_7, VERSION_SERVED_MIN};

use super::consensus::apply::Progress;
use super::membership::join::{JoinState, PeerRecord};
use super::membership::members::Members;
use super::membership::peers::Status;
use super::node::{Inner, Node};

impl Node {
    /// This node's term.
    pub fn term(&self) -> u64 {
        self.inner.raft.metrics().borrow_watched().current_term
    }

    /// Returns the members according to this node's log, ordered by id.
    pub fn describe_members(&self) -> Vec<Member> {
        self.inner.members().describe().collect()
    }

    /// Returns the members whose takeover an operator has overruled, and that do not follow again yet.
    pub fn overruled_ids(&self) -> Vec<u64> {
        self.inner.overruled.lock().iter().copied().collect()
    }

    /// Adds the demands of this node's file to its status. Only the first call has an effect.
    pub fn publish_demands(&self, demands: BTreeSet<Demand>) {
        let _ = self.inner.demands.set(demands);
    }

    /// Returns the demands of each member's file, or `None` for a member that does not respond with them.
    pub fn list_demands(&self) -> BTreeMap<u64, Option<BTreeSet<Demand>>> {
        let mut reachable = self.inner.peers.reachable_statuses();
        let mut find = |id| {
            if id == self.id() {
                return self.inner.demands.get().cloned();
            }
            let Status { demands, version_max, .. } = reachable.remove(&id)?;
            // The previous release publishes none, so waiting for them is in vain.
            demands.or_else(|| (version_max < SINCE_0_7).then(BTreeSet::new))
        };
        self.members().into_iter().map(|id| (id, find(id))).collect()
    }

    /// Returns true if this node, and each node that responds, has ample disk space.
    pub fn have_ample_disks(&self) -> bool {
        let peers = self.inner.peers.reachable_statuses().into_values().map(|status| status.disk);
        peers.chain([self.inner.disk_status()]).all(|disk| disk == Disk::Ample)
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

    /// Returns true if a majority is known to support [`VERSION_SERVED_MIN`].
    pub fn majority_supports_served_version(&self) -> bool {
        let reachable = self.inner.peers.reachable_statuses();
        self.inner.members().has_quorum(|id| id == self.id() || reachable.contains_key(&id))
    }

    /// Checks that this node's state is empty, or has at least the version [`VERSION_SERVED_MIN`].
    ///
    /// # Errors
    /// What the node waits for.
    pub fn check_served_version(&self) -> std::result::Result<(), String> {
        self.inner.check_served_version()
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
            _ if self.members().standbys.contains(&self.settings.id) => Role::Standby,
            ServerState::Learner | ServerState::Shutdown => Role::Learner,
        }
    }

    /// On the leader, returns the lag of each standby: the age, in ms, of the oldest write that it has not stored. A
    /// standby is omitted if it could not take over, or if this process has never heard from it.
    pub(super) fn standby_lags_ms(&self) -> BTreeMap<u64, u64> {
        let replication = self.raft.metrics().borrow_watched().replication.clone();
        let lag_ms = |id: u64| {
            let acknowledged = replication.as_ref()?.get(&id)?.map(|last| last.index);
            let status = self.peers.last_status_of(id)?;
            if status.join.state != JoinState::Member {
                return None;
            }
            let steady_ms = self.steady_time().ms;
            // An applied entry may not be durable, so it counts only while a new leader has no acknowledgements.
            let stored = acknowledged.or(status.applied)?;
            let lag_ms = self.history.age_of_next_batch_ms(stored, steady_ms);
            Some((id, lag_ms.unwrap_or(steady_ms.duration_since_ms(status.applied_ms))))
        };
        self.members().standbys.into_iter().filter_map(lag_ms).collect()
    }

    pub(super) fn status(&self) -> Status {
        // Reads the values one by one: two borrows of one watch channel at the same time would deadlock if a writer
        // waits between them.
        let Progress { applied, steady_ms: applied_ms, .. } = *self.progress.borrow();
        let Members { nodes: members, standbys, .. } = self.members();
        let ready = self.ready().is_ok();
        let join = self.gate.state().report();
        let took_over = self.gate.state().record.has_taken_over();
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
            sync_wait_ms: self
                .synced
                .recent_waits()
                .iter()
                .min()
                .map_or(0, |wait| wait.as_millis() as u64),
            is_stalled: self.supervisor_verdict().is_stalled,
            reaches: self.peers.participating_ids(),
            members,
            reported_addresses: self.addresses.all_self_reported(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            version_max: self.settings.version_max,
            standbys,
            standby_lags_ms: self.standby_lags_ms(),
            applied_ms,
            join,
            watermark: self.watermark(),
            memory: PeerRecord::default(),
            took_over,
            demands: self.demands.get().cloned(),
            snapshot_missing_bytes: self.snapshot_missing_bytes(),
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
        self.gate.check_joined().map_err(|why| self.blame_old_peer(why.to_owned()))?;
        self.check_quorum().map_err(|error| error.message)?;
        self.check_leader_not_stalled()?;
        self.check_last_read()?;
        self.check_served_version()
    }

    fn check_served_version(&self) -> std::result::Result<(), String> {
        let Progress { applied, version, .. } = *self.progress.borrow();
        if version >= VERSION_SERVED_MIN || applied.is_none() {
            return Ok(());
        }
        Err(self.blame_old_peer(format!(
            "this node's data has command version {version}, and is served once a majority has switched to version \
             {VERSION_SERVED_MIN}"
        )))
    }

    /// Returns the error of a peer that is too old, as the likely cause of `symptom`, or else `symptom` itself.
    fn blame_old_peer(&self, symptom: String) -> String {
        self.peers.find_too_old().map_or(symptom, |too_old| too_old.to_string())
    }

    pub(super) async fn cluster_status(&self) -> ClusterStatus {
        let own = self.status();
        let others = self.peers.statuses().await;
        let of = |id: u64| others.iter().chain([&own]).find(|status| status.id == id).cloned();
        let members = self.members();
        let lags_ms =
            own.leader.and_then(of).map(|leader| leader.standby_lags_ms).unwrap_or_default();
        let nodes = members.describe().map(|member| {
            let status = of(member.id);
            let known = match member.id == own.id {
                true => Some(own.watermark),
                false => self.peers.watermark_of(member.id),
            };
            // An operator may stop a node before removing it.
            let last_status = status.clone().or_else(|| self.peers.last_status_of(member.id));
            tallykeep_api_types::Node {
                took_over: last_status.map(|status| status.took_over),
                lag_ms: lags_ms.get(&member.id).copied(),
                member,
                role: status.as_ref().map_or(Role::Unreachable, |status| status.role),
                last_log: status.as_ref().and_then(|status| status.last_log),
                applied: status.as_ref().and_then(|status| status.applied),
                ready: status.as_ref().is_some_and(|status| status.ready),
                disk: status.as_ref().map(|status| status.disk),
                snapshot_missing_bytes: status.as_ref().and_then(|it| it.snapshot_missing_bytes),
                disk_hangs: status.as_ref().map(|status| status.disk_hangs),
                sync_wait_ms: status.as_ref().map(|status| status.sync_wait_ms),
                reaches: status.as_ref().map(|status| status.reaches.iter().copied().collect()),
                release: status.as_ref().map(|status| status.release.clone()),
                version_max: status.as_ref().map(|status| status.version_max),
                starts: known.map(|known| known.starts),
                committed: known.map(|known| known.committed),
            }
        });
        let progress = *self.progress.borrow();
        let applied = progress.applied.unwrap_or(0);
        ClusterStatus {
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
