//! Raft's gauges, set when the metrics are read.

use openraft::async_runtime::watch::WatchReceiver;

use tallykeep_api::Role;
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::metrics::gauges;
use tallykeep_storage::{Quarantine, disk_space};
use tallykeep_types::error::{Error, Result};

use super::damage::observe_damage;
use super::node::{Inner, Node};

const ROLES: [Role; 5] =
    [Role::Leader, Role::Follower, Role::Candidate, Role::Learner, Role::Joining];

impl Node {
    /// Sets the gauges of Raft, of the peers, of the clock, of the disk and of the stores.
    ///
    /// # Errors
    /// If the disk or a store cannot be read.
    pub async fn observe(&self) -> Result<()> {
        self.inner.observe_raft();
        self.inner.observe_peers();
        let tallykeep_api::Clock { time, wall_time, unconfirmed_ms, .. } = self.clock_report();
        gauges().clock_offset_seconds.set((wall_time as f64 - time as f64) / 1000.0);
        gauges().clock_unconfirmed_seconds.set(unconfirmed_ms as f64 / 1000.0);
        let (dir, log, state) =
            (self.inner.settings.dir.clone(), self.inner.log.clone(), self.inner.state.clone());
        let finding = self.inner.damage.finding();
        let space = blocking(move || {
            observe_damage(&Quarantine::of(&dir), finding.as_ref())?;
            log.observe()?;
            state.observe()?;
            disk_space(&dir)
        });
        let space = space.await.map_err(|error| Error::internal(error.to_string()))?;
        gauges().disk_free_bytes.set(number(Some(space.free)));
        gauges().disk_size_bytes.set(number(Some(space.size)));
        gauges().disk_reserve_bytes.set(number(Some(self.inner.settings.disk_reserve_bytes)));
        Ok(())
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

    fn observe_peers(&self) {
        let reachable = self.peers.reachable();
        let gauge = &gauges().peer_reachable;
        // Forgets removed members.
        gauge.reset();
        for node in self.members().nodes.into_keys().filter(|node| *node != self.settings.id) {
            let is_reachable = reachable.contains_key(&node);
            gauge.with_label_values(&[&node.to_string()]).set(i64::from(is_reachable));
        }
    }
}

/// A gauge's value; 0 for `None`.
fn number(value: Option<u64>) -> i64 {
    i64::try_from(value.unwrap_or(0)).unwrap_or(i64::MAX)
}
