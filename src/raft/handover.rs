//! Transfer of leadership, and how a node stops.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};

use tallykeep_api::Role;
use tallykeep_runtime::background::blocking;

use super::cluster::Status;
use super::node::{Inner, Leadership, Node};

/// How long one attempt to transfer leadership may take. The successor may be behind, or just have failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// How often a node checks whether it is fit to lead.
const FITNESS_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    /// Makes [`Node::ready`] fail from now on.
    pub fn start_draining(&self) {
        self.inner.draining.store(true, Ordering::Release);
    }

    /// Transfers leadership to another node, if this one leads. Returns once another node leads, or after `limit`.
    pub async fn transfer_leadership(&self, limit: Duration) {
        self.inner.transfer_leadership(limit, false).await;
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
    /// As [`Node::transfer_leadership`]. With `to_fit`, only to a node with enough disk space.
    pub(super) async fn transfer_leadership(&self, limit: Duration, to_fit: bool) {
        let deadline = Instant::now() + limit;
        loop {
            let was = self.leadership();
            let Leadership::Local { .. } = was else { return };
            let mut to = self.successor(self.peers.reachable().values(), to_fit);
            if to.is_none() {
                // A follower may have become ready since it was last asked.
                let asked = timeout_at(deadline, self.peers.ask_statuses()).await;
                to = self.successor(asked.iter().flatten(), to_fit);
            }
            let Some(to) = to else { return };
            tracing::info!(to, "transferring leadership");
            if self.raft.trigger().transfer_leader(to).await.is_err() {
                return;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let moved = timeout(ATTEMPT_TIMEOUT.min(left), self.leadership_changed_from(was)).await;
            if moved.is_ok() || Instant::now() >= deadline {
                return;
            }
        }
    }

    /// The follower with the longest log. Only a node that is stopping has one that is not ready: until that has caught up,
    /// nobody would lead, because a transfer cannot be taken back.
    fn successor<'a>(&self, among: impl Iterator<Item = &'a Status>, to_fit: bool) -> Option<u64> {
        let is_stopping = self.draining.load(Ordering::Acquire);
        let able = among.filter(|status| {
            status.role == Role::Follower
                && (status.is_fit() || !to_fit)
                && (status.ready || is_stopping)
        });
        able.max_by_key(|status| (status.ready, status.last_log)).map(|status| status.id)
    }

    /// Keeps this node from leading while its disk is low, and another node is fit.
    pub(super) async fn avoid_leading_on_low_disk(&self) {
        loop {
            sleep(FITNESS_INTERVAL).await;
            let another = self.peers.reachable().values().any(|status| {
                status.is_fit()
                    && status.ready
                    && matches!(status.role, Role::Follower | Role::Leader)
            });
            let is_fit = self.disks.own().has_reserve();
            let yields = another && !is_fit;
            self.raft
                .runtime_config()
                .elect(!yields && self.gate.is_open() && self.check_trusted().is_ok());
            if yields {
                self.transfer_leadership(FITNESS_INTERVAL, true).await;
            }
        }
    }
}
