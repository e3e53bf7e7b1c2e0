//! The lease that a leader gains from its followers' replies.

use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::timeout;

use super::consensus::log::compute_disk_delay;
use super::node::{Inner, Leadership, Node};

impl Node {
    /// Waits until this leader has a lease, which it needs in order to propose. Returns after one lease duration at the
    /// latest, or as soon as no majority is reachable.
    ///
    /// If the followers are far away, the lease is valid only briefly after each of their replies. Without this wait, a
    /// follower whose write is rejected would retry one round trip later, and find the lease expired every time.
    pub async fn wait_for_lease(&self) {
        let inner = &self.inner;
        if inner.has_lease() {
            return;
        }
        let mut metrics = inner.raft.metrics();
        let renewed = async {
            while !inner.has_lease()
                && !inner.peers.quorum_is_lost()
                && metrics.changed().await.is_ok()
            {}
        };
        // Without a lease, the proposal is rejected.
        let _ = timeout(inner.lease_duration(), renewed).await;
    }
}

impl Inner {
    /// Checks that the leader is not stalled.
    ///
    /// # Errors
    /// One sentence that reports the stall.
    pub(super) fn check_leader_not_stalled(&self) -> Result<(), String> {
        match self.leadership() {
            Leadership::Local { .. } if self.supervisor_verdict().is_stalled => {
                Err("this node is the leader, but cannot commit".to_owned())
            }
            Leadership::Remote(leader) if self.peers.is_stalled(leader) => {
                Err("the leader cannot commit".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Returns the lease duration: how long openraft accepts writes after sending a request that a majority has
    /// acknowledged.
    pub(super) fn lease_duration(&self) -> Duration {
        Duration::from_millis(self.settings.election_max_ms)
    }

    /// Returns how much longer than usual this node waits for progress, because its own disk or another voter's is slow.
    pub(super) fn disk_delay(&self) -> Duration {
        let peers = self.peers.longest_sync_wait();
        compute_disk_delay(self.synced.recent_waits().into_iter().fold(peers, Duration::max))
    }

    pub(super) fn has_lease(&self) -> bool {
        let acknowledged = self.raft.metrics().borrow_watched().last_quorum_acked;
        acknowledged.is_some_and(|at| at.elapsed() < self.lease_duration())
            || self.members().has_quorum(|id| id == self.settings.id)
    }
}
