//! Transfer of leadership, and how a node stops.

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

/// How long one attempt to transfer leadership may take. The successor may be behind, or just have failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);

impl Node {
    /// Makes [`Node::ready`] fail from now on.
    pub fn start_draining(&self) {
        self.inner.draining.store(true, Ordering::Release);
    }

    /// Transfers leadership to another node, if this one leads. Returns once another node leads, or after `limit`.
    pub async fn transfer_leadership(&self, limit: Duration) {
        self.inner.transfer_leadership(limit).await;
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
    /// As [`Node::transfer_leadership`].
    pub(crate) async fn transfer_leadership(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let is_stopping = || self.draining.load(Ordering::Acquire);
        while let Leadership::Local { .. } = self.leadership() {
            let mut to = choose_successor(self.peers.reachable().values(), is_stopping());
            if to.is_none() {
                // A follower may have become ready since it was last asked.
                let asked = timeout_at(deadline, self.peers.ask_statuses()).await;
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

    /// Asks the follower `to` to take over. Returns whether the leadership has changed within `limit`.
    ///
    /// # Errors
    /// If Raft has stopped.
    pub(crate) async fn transfer_to(
        &self,
        to: u64,
        limit: Duration,
    ) -> Result<bool, Fatal<TypeConfig>> {
        tracing::info!(to, "transferring leadership");
        let was = self.leadership();
        self.raft.trigger().transfer_leader(to).await?;
        Ok(timeout(limit, self.leadership_changed_from(was)).await.is_ok())
    }
}

/// Returns the ready follower with the longest log. Only a leader that `is_stopping` accepts one that is not ready: nobody
/// would lead until that follower has caught up, because a transfer cannot be taken back.
pub(crate) fn choose_successor<'a>(
    peers: impl Iterator<Item = &'a Status>,
    is_stopping: bool,
) -> Option<u64> {
    let able = peers.filter(|peer| peer.role == Role::Follower && (peer.ready || is_stopping));
    able.max_by_key(|peer| (peer.ready, peer.last_log)).map(|peer| peer.id)
}
