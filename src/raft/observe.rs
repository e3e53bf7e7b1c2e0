//! Raft's gauges, set when the metrics are read.

use std::io;

use openraft::async_runtime::watch::WatchReceiver;

use tallykeep_api_types::Role;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::metrics::gauges;
use tallykeep_storage::{Quarantine, disk_space};

use super::node::{Inner, Node};

const ROLES: [Role; 5] =
    [Role::Leader, Role::Follower, Role::Candidate, Role::Learner, Role::Joining];

impl Node {
    /// Sets the gauges of Raft and of the disk.
    ///
    /// # Errors
    /// If the disk cannot be read.
    pub async fn observe(&self) -> Result<()> {
        self.inner.observe_raft();
        let dir = self.inner.settings.dir.clone();
        let space = blocking(move || disk_space(&dir));
        let space = space.await.map_err(|error| Error::internal(error.to_string()))?;
        gauges().disk_free_bytes.set(number(Some(space.free)));
        gauges().disk_reserve_bytes.set(number(Some(self.inner.settings.disk_reserve_bytes)));
        Ok(())
    }

    /// Sets the gauges of the stores, and returns whether one of them has stopped writes. May wait for the disk.
    ///
    /// # Errors
    /// If a store cannot be read.
    pub fn observe_stores(&self) -> io::Result<bool> {
        self.inner.log.observe()?;
        self.inner.state.observe()?;
        let is_stopped = |db| gauges().write_stopped.with_label_values(&[db]).get() > 0;
        Ok(is_stopped("log") || is_stopped("state"))
    }

    /// Counts the quarantined copies in the data folder. May wait for the disk.
    ///
    /// # Errors
    /// If their folder cannot be read.
    pub fn count_quarantined_copies(&self) -> io::Result<usize> {
        Ok(Quarantine::of(&self.inner.settings.dir).copies()?.len())
    }
}

impl Inner {
    fn observe_raft(&self) {
        let (gauges, status) = (gauges(), self.status());
        let metrics = self.raft.metrics().borrow_watched().clone();
        gauges.ready.set(i64::from(status.ready));
        gauges.raft_term.set(number(Some(status.term)));
        for role in ROLES {
            gauges.raft_role.with_label_values(&[role.name()]).set(i64::from(role == status.role));
        }
        gauges.raft_leader.set(number(status.leader));
        gauges.raft_last_log.set(number(status.last_log));
        gauges.raft_applied.set(number(status.applied));
        gauges.raft_snapshot.set(number(metrics.snapshot.map(|id| id.index)));
        gauges.raft_purged.set(number(metrics.purged.map(|id| id.index)));
        gauges.command_version.set(i64::from(self.progress.borrow().version));
        // Only the leader knows how far the others are.
        gauges.raft_lag_entries.reset();
        let last = status.last_log.unwrap_or(0);
        for (node, matching) in metrics.replication.into_iter().flatten() {
            if node != self.settings.id {
                let lag = last.saturating_sub(matching.map_or(0, |id| id.index));
                let lag_of = gauges.raft_lag_entries.with_label_values(&[&node.to_string()]);
                lag_of.set(number(Some(lag)));
            }
        }
    }
}

/// A gauge's value; 0 for `None`.
fn number(value: Option<u64>) -> i64 {
    i64::try_from(value.unwrap_or(0)).unwrap_or(i64::MAX)
}
