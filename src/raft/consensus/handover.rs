//! Leadership transfer and shutdown.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::errors::Fatal;
use tokio::time::{Instant, timeout, timeout_at};

use tallykeep_api_types::Role;
use tallykeep_runtime::background::blocking;

use crate::membership::peers::Status;
use crate::node::{Inner, Leadership, Node};
use crate::types::TypeConfig;

/// Timeout for one attempt to transfer leadership. The successor may be behind, or may just have failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);

impl Node {
    /// Marks this node as shutting down, so that its readiness check ([`Node::ready`]) fails from now on.
    pub fn start_draining(&self) {
        self.inner.draining.store(true, Ordering::Release);
    }

    /// Transfers leadership to another node, if this node is the leader. Returns once another node leads, or after
    /// `max_wait`.
    pub async fn transfer_leadership(&self, max_wait: Duration) {
        self.inner.transfer_leadership(max_wait).await;
    }

    /// Stops Raft, flushes the state and closes the log.
    ///
    /// # Errors
    /// If the state cannot be flushed or the log cannot be closed. Acknowledged entries are on disk even then.
    pub async fn shutdown(&self) -> io::Result<()> {
        // Raft may have stopped by itself.
        let _ = self.inner.raft.shutdown().await;
        let inner = self.inner.clone();
        blocking(move || {
            let flushed = inner.state.flush();
            let closed = inner.log.close();
            flushed.and(closed)
        })
        .await
    }
}

impl Inner {
    /// Transfers leadership to another node, if this node is the leader. Waits for at most `max_wait`.
    pub(crate) async fn transfer_leadership(&self, max_wait: Duration) {
        let deadline = Instant::now() + max_wait;
        let is_stopping = || self.draining.load(Ordering::Acquire);
        while let Leadership::Local { .. } = self.leadership() {
            let mut to = choose_successor(self.peers.reachable_statuses().values(), is_stopping());
            if to.is_none() {
                // A follower may have become ready since it was last asked.
                let asked = timeout_at(deadline, self.peers.fetch_statuses()).await;
                to = choose_successor(asked.iter().flatten(), is_stopping());
            }
            let Some(to) = to else { return };
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(has_moved) = self.transfer_to(to, ATTEMPT_TIMEOUT.min(left)).await else {
                return;
            };
            if has_moved || Instant::now() >= deadline {
                return;
            }
        }
    }

    /// Asks the follower `to` to take over leadership. Returns true if it has done so within `max_wait`.
    ///
    /// # Errors
    /// If Raft has stopped.
    pub(crate) async fn transfer_to(
        &self,
        to: u64,
        max_wait: Duration,
    ) -> Result<bool, Fatal<TypeConfig>> {
        tracing::info!(to, "transferring leadership");
        self.raft.trigger().transfer_leader(to).await?;
        // A new term is not enough: if the transfer times out, this node campaigns again.
        let successor = async {
            loop {
                match self.leadership() {
                    Leadership::Remote(leader) => return leader,
                    was => self.wait_for_leader_change(was).await,
                }
            }
        };
        Ok(timeout(max_wait, successor).await == Ok(to))
    }
}

/// Returns the ready follower with the longest log. A follower that is not ready is chosen only if the leader
/// `is_stopping`: the transfer may time out, and interrupts writes until then.
pub(crate) fn choose_successor<'a>(
    peers: impl Iterator<Item = &'a Status>,
    is_stopping: bool,
) -> Option<u64> {
    let able = peers.filter(|peer| peer.role == Role::Follower && (peer.ready || is_stopping));
    able.max_by_key(|peer| (peer.ready, peer.last_log)).map(|peer| peer.id)
}
