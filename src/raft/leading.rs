//! The leader's heartbeats, and the lease that their replies give it.

use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{sleep, timeout};

use super::node::{Inner, Leadership, Node};

impl Node {
    /// Waits until this leader has its lease, without which it cannot propose. Gives up after the time of one lease, or
    /// if no majority can be reached.
    ///
    /// If the followers are far away, the lease lasts only for a moment after each of their replies. A follower whose
    /// write is refused tries again one round trip later, and would miss that moment each time.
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
        // Without a lease, the proposal is refused.
        let _ = timeout(inner.lease(), renewed).await;
    }
}

impl Inner {
    /// Sends heartbeats whenever this node leads. Runs until dropped.
    pub(super) async fn send_heartbeats(&self) {
        loop {
            match self.leadership() {
                Leadership::Local { .. } => {
                    // If Raft has stopped, the node stops too.
                    let _ = self.raft.trigger().heartbeat().await;
                    sleep(Duration::from_millis(self.settings.heartbeat_ms)).await;
                }
                was => self.leadership_changed_from(was).await,
            }
        }
    }

    /// Checks that the leader is not stalled.
    ///
    /// # Errors
    /// One sentence, if it is.
    pub(super) fn check_leader_commits(&self) -> Result<(), String> {
        match self.leadership() {
            Leadership::Local { .. } if self.verdict().is_stalled => {
                Err("this node is the leader, but cannot commit".to_owned())
            }
            Leadership::Remote(leader) if self.peers.is_stalled(leader) => {
                Err("the leader cannot commit".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// How long openraft takes writes after it has sent something that a majority has acknowledged.
    fn lease(&self) -> Duration {
        Duration::from_millis(self.settings.election_max_ms)
    }

    pub(super) fn has_lease(&self) -> bool {
        let acknowledged = self.raft.metrics().borrow_watched().last_quorum_acked;
        acknowledged.is_some_and(|at| at.elapsed() < self.lease())
            || self.members().has_quorum(|id| id == self.settings.id)
    }
}
