//! Log compaction (the Raft paper, section 7): decides when to take a snapshot, so that openraft purges the entries
//! before it.
//!
//! Compaction is postponed while a follower is catching up. The log grows while a snapshot is sent. If the next
//! snapshot purged those entries before the follower received them, the follower would need that snapshot too, and so
//! on indefinitely. So only the leader's disk space limits the log of a follower that makes progress.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};

use tallykeep_api_types::Disk;
use tallykeep_runtime::background::blocking;

use crate::consensus::snapshot;
use crate::node::Inner;
use crate::types::LogId;

/// Number of entries before a snapshot that stay in the log, for followers that are slightly behind.
pub(crate) const KEEP_ENTRIES: u64 = 512;
/// If those entries are larger than this, they stay only until the followers have them. One entry can have megabytes.
const KEEP_BYTES: u64 = 8 * 1024 * 1024;
/// Interval between checks of the log's size.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Inner {
    /// Takes a snapshot whenever the log has grown by `snapshot_log_bytes` since the last snapshot. Counts bytes,
    /// because an entry may contain one command or a thousand. Returns when Raft has stopped.
    pub(crate) async fn compact_when_due(&self) {
        let mut is_kept = false;
        loop {
            sleep(POLL_INTERVAL).await;
            let snapshot = self.raft.metrics().borrow_watched().snapshot;
            let grown = self.log.bytes_since(snapshot.map_or(0, |id| id.index + 1));
            let behind = self.find_advancing_follower();
            let free_bytes = self.disk_free_bytes.load(Ordering::Relaxed);
            let has_space = may_keep_log(self.disk_status(), free_bytes, self.log.bytes_since(0));
            let awaited = behind.filter(|_| has_space);
            if let Some(snapshot) = snapshot
                && self.purge_before(snapshot.index, awaited.is_some()).await.is_err()
            {
                return;
            }
            // An operator may have deleted the snapshot to free space. Sending it would look like corruption, on each
            // leader in turn.
            let newest = self.snapshots.newest();
            let is_deleted = blocking(move || Ok(newest.is_some_and(|it| !it.path().exists())));
            let is_useless = is_deleted.await.unwrap_or(false) || self.is_snapshot_outdated();
            let is_due = is_useless || grown >= self.settings.snapshot_log_bytes;
            // A checkpoint begins with a flush, which needs disk space.
            if !is_due || self.disk_status() == Disk::Full {
                continue;
            }
            if !is_useless && let Some(node) = awaited {
                if !is_kept {
                    tracing::info!(node, "keeping the log for a follower that is catching up");
                }
                is_kept = true;
                continue;
            }
            if !has_space && let Some(node) = behind {
                let bytes = grown;
                tracing::warn!(
                    node,
                    bytes,
                    "a follower is too far behind: it will need a snapshot"
                );
            }
            is_kept = false;
            if self.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
    }

    /// Purges the entries up to `snapshot_index` that openraft keeps for followers, if they take too much space.
    /// Unless a follower `is_awaited`, a transfer keeps no more than [`KEEP_ENTRIES`] of them.
    async fn purge_before(&self, snapshot_index: u64, is_awaited: bool) -> io::Result<()> {
        let log_bytes = self.log.bytes_since(0);
        let kept_bytes = log_bytes.saturating_sub(self.log.bytes_since(snapshot_index + 1));
        if kept_bytes > KEEP_BYTES
            && !self.is_snapshot_ahead_of_follower()
            && self.have_peers_reached(snapshot_index)
        {
            self.discard_log(snapshot_index).await?;
        } else if !is_awaited
            && snapshot_index > self.log.last_purged_index().unwrap_or(0) + KEEP_ENTRIES
        {
            self.discard_log(snapshot_index - KEEP_ENTRIES).await?;
        }
        self.abandon_transfers(self.log.last_purged_index().unwrap_or(0));
        Ok(())
    }

    /// Purges the log up to `index`, which a snapshot must include, even if a follower is receiving these entries.
    pub(crate) async fn discard_log(&self, index: u64) -> io::Result<()> {
        self.raft.trigger().purge_log(index).await.map_err(io::Error::other)?;
        self.abandon_transfers(index);
        Ok(())
    }

    /// Ends the transfers of entries up to `index`, and of snapshots that do not include all of these entries.
    fn abandon_transfers(&self, index: u64) {
        self.discarded.send_if_modified(|discarded| {
            let has_grown = index > *discarded;
            *discarded = index.max(*discarded);
            has_grown
        });
    }

    /// Returns true if the log no longer contains the entries that directly follow the stored snapshot. This can happen
    /// if two snapshots are built or received at the same time, and the older snapshot is stored last.
    fn is_snapshot_outdated(&self) -> bool {
        let purged = self.log.last_purged_index();
        let stored = snapshot::newest_snapshot(&self.snapshots).ok().flatten();
        stored.is_some_and(|stored| stored.meta.last_log_id.map(|id| id.index) < purged)
    }

    /// Returns true if all peers that can append entries have the entry `index`. A follower checks this too, because it may
    /// be the next leader.
    fn have_peers_reached(&self, index: u64) -> bool {
        let behind = self
            .peers
            .responsive_ids(|peer| peer.disk != Disk::Full && peer.last_log < Some(index));
        behind.into_iter().all(|node| !self.keeps_log_for(node))
    }

    /// Returns false if `node` is a standby and this node's disk is low. No write needs a standby.
    fn keeps_log_for(&self, node: u64) -> bool {
        self.disk_status().has_enough_space() || !self.members().standbys.contains(&node)
    }

    /// Returns true if this node is the leader, and a follower lacks entries that the newest snapshot includes. On a low
    /// disk, only the followers that can catch up now are counted.
    pub(crate) fn is_snapshot_ahead_of_follower(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let mut matching = metrics.replication.unwrap_or_default();
        matching.retain(|node, _| self.keeps_log_for(*node));
        if !self.disk_status().has_enough_space() {
            let reachable = self.peers.reachable_statuses();
            matching.retain(|node, _| reachable.get(node).is_some_and(|it| it.disk != Disk::Full));
        }
        matching.values().any(|last| *last < metrics.snapshot)
    }

    /// Returns a follower that lags, but makes progress.
    fn find_advancing_follower(&self) -> Option<u64> {
        let lagging = self.lagging_followers();
        let responsive = self.peers.responsive_ids(|_| true);
        self.catch_ups.lock().update(&lagging, &responsive, Instant::now())
    }

    /// Returns the last index of each follower that still needs entries that the next snapshot would purge. The result
    /// is empty unless this node is the leader.
    pub(crate) fn lagging_followers(&self) -> BTreeMap<u64, u64> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        select_lagging(metrics.last_log_index.unwrap_or(0), metrics.replication.unwrap_or_default())
    }
}

/// Returns true if `disk` has the space to keep a log of `log_bytes` for a follower.
fn may_keep_log(disk: Disk, free_bytes: u64, log_bytes: u64) -> bool {
    match disk {
        Disk::Ample => true,
        // This is when nodes are moved to larger disks, so a copy may use half of the remaining space.
        Disk::Filling => log_bytes < free_bytes,
        Disk::Low | Disk::Critical | Disk::Full => false,
    }
}

/// Returns the last index of each node that is more than [`KEEP_ENTRIES`] entries behind `last`.
fn select_lagging(last: u64, matching: BTreeMap<u64, Option<LogId>>) -> BTreeMap<u64, u64> {
    let indexes = matching.into_iter().map(|(node, id)| (node, id.map_or(0, |id| id.index)));
    indexes.filter(|(_, index)| last.saturating_sub(*index) > KEEP_ENTRIES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_lagging_if_it_needs_entries_that_would_be_purged() {
        let id = |index| Some(LogId::new_term_index(1, index));
        let last = 10_000;
        let near = last - KEEP_ENTRIES;
        let matching = [(1, id(last)), (2, id(near)), (3, id(near - 1)), (4, None)];
        assert_eq!(select_lagging(last, matching.into()), BTreeMap::from([(3, near - 1), (4, 0)]));
        assert!(select_lagging(5, [(2, None)].into()).is_empty());
    }

    #[test]
    fn a_log_of_any_size_is_kept_only_while_the_disk_is_ample() {
        assert!(may_keep_log(Disk::Ample, 200 << 30, 500 << 30));
        assert!(!may_keep_log(Disk::Filling, 30 << 30, 31 << 30));
        assert!(may_keep_log(Disk::Filling, 30 << 30, 29 << 30));
        assert!(!may_keep_log(Disk::Low, 900 << 20, 100 << 20));
    }
}
