//! The task that drives the supervisor. It gathers observations and executes actions, but makes no decisions.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{sleep, timeout};

use tallykeep_primitives::integrity::IntegrityFault;

use super::{Action, Observation, Supervisor, TICK, TRANSFER_TICKS};
use crate::consensus::network::REPLY_TIMEOUT;
use crate::{Inner, JoinState, Leadership};

impl Inner {
    /// Steps the supervisor once per [`TICK`], however long its actions take. Runs until dropped.
    pub(crate) async fn supervise(&self) {
        // Long enough to replace a silent connection and to use the new one.
        let patience = REPLY_TIMEOUT + 2 * Duration::from_millis(self.settings.election_max_ms);
        let mut supervisor =
            Supervisor { stored_members: self.settings.members.clone(), ..Supervisor::default() };
        // A node that starts on a low disk must reject its first write, so the first step follows the first measurement.
        let _ = timeout(TICK, self.disk.subscribe().changed()).await;
        let mut running = FuturesUnordered::new();
        loop {
            self.reject_removed_nodes();
            supervisor.patience =
                (patience + self.disk_delay()).div_duration_f64(TICK).round() as u32;
            let (verdict, actions) = supervisor.step(&self.gather_observation());
            self.raft.runtime_config().elect(verdict.may_campaign);
            self.verdict.send_replace(verdict);
            running.extend(actions.into_iter().map(|action| self.execute(action)));
            // Actions that take longer than a tick continue during the next one.
            let _ = tokio::join!(sleep(TICK), timeout(TICK, running.by_ref().count()));
        }
    }

    fn gather_observation(&self) -> Observation {
        // Each borrow of a watch channel ends with its statement: a second one would deadlock behind a waiting writer.
        let appended = self.raft.metrics().borrow_watched().last_log_index.unwrap_or(0);
        let applied = self.progress.borrow().applied.unwrap_or(0);
        let is_new = self.gate.state().record.state == JoinState::New;
        let id = self.settings.id;
        let has_joined = self.gate.has_joined();
        let members = self.members();
        Observation {
            id,
            leader_term: match self.leadership() {
                Leadership::Local { term } => Some(term),
                Leadership::Remote(_) | Leadership::Unknown => None,
            },
            is_new,
            has_joined,
            is_removed: self.is_removed(),
            is_trusted: self.check_data_intact().is_ok(),
            disk: self.disk_status(),
            has_lease: self.has_lease(),
            appended,
            synced: self.synced.term_and_index().1,
            applied,
            is_membership_committed: self.membership_status().committed,
            moved: self.find_changed_address(&members),
            peers: self.peers.reachable_statuses(),
            lost: members
                .nodes
                .keys()
                .copied()
                .filter(|id| self.peers.is_unreachable(*id))
                .collect(),
            is_cut_off: self.peers.quorum_is_lost(),
            callers: self.peers.peers_that_reach(id),
            differing: self.history.differing_peers(),
            members,
        }
    }

    async fn execute(&self, action: Action) {
        match action {
            Action::TransferLeadership(to) => {
                // If it fails, a later step tries again.
                let _ = self.transfer_to(to, TRANSFER_TICKS * TICK).await;
            }
            Action::FinishMembershipChange => self.change_if_idle(self.leave_joint_config()).await,
            Action::UpdateAddress(id, node) => {
                self.change_if_idle(self.set_address(id, node)).await
            }
            Action::StoreMembers(nodes) => self.store_members(nodes).await,
            Action::ReportDivergence(index) => self.corruption.report(IntegrityFault::Diverged(
                format!("a majority of the nodes has a different history, up to entry {index}"),
            )),
        }
    }
}
