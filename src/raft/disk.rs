//! Monitoring of free disk space.
//!
//! A write of the Raft log that fails for lack of space stops the node, because it is unknown how much of the write is on
//! disk. The state applies no entries while it cannot be flushed. So each node keeps a reserve of free space for
//! essential writes, such as the removal of expired rows. The node resumes automatically once there is space again.
//!
//! | disk | free | what changes |
//! |---|---|---|
//! | ample | at least a fifth of the disk, and four times the reserve | |
//! | filling | less | a warning in the log, in `/admin/cluster` and in the metrics |
//! | low | less than the reserve | too little for logging. The node frees what it can, and does not lead while one with more space can |
//! | critical | less than half of the reserve | too little for checks |
//! | full | less than a quarter of the reserve | it accepts no entries from the leader either, and no snapshots |
//!
//! A disk also counts as full while the state cannot be flushed, or the leader's snapshot does not fit above the reserve.
//!
//! A write needs a majority of nodes that have enough space for it. Otherwise every node rejects it before anything is
//! changed. Reads still work. This module measures the level, and the supervisor acts on it.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use tallykeep_api_types::Disk;
use tallykeep_runtime::background::blocking;
use tallykeep_storage::{DiskSpace, disk_space};

use super::node::Inner;

/// Maximum extra free space that a disk needs before it stops counting as low or full. Below this cap, the extra space
/// is 1/32 of the configured reserve.
const HYSTERESIS_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// Interval between measurements of free disk space.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between attempts to free space on a low disk.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(2);
/// On a low disk, a snapshot is replaced if that frees this much, or 1/64 of the reserve. Each snapshot purges the log,
/// and a node that was down meanwhile may have no space to receive a snapshot. So it must be worth it.
const RECLAIM_BYTES: u64 = 16 * 1024 * 1024;
/// How long a refused snapshot counts. A leader offers it several times a second for as long as this node needs it.
const REFUSAL_DURATION: Duration = Duration::from_secs(5);

/// The refusal of a snapshot that did not fit above the reserve.
#[derive(Clone, Copy)]
pub(super) struct Refusal {
    missing_bytes: u64,
    at: Instant,
}

/// Classifies a disk's free space as ample, low or full. To avoid flapping, the disk needs extra free space to improve
/// on its `previous` classification.
fn disk_level(DiskSpace { free, size }: DiskSpace, reserve: u64, previous: Disk) -> Disk {
    let hysteresis = (reserve / 32).min(HYSTERESIS_BYTES_MAX);
    let threshold =
        |is: Disk, bytes: u64| if previous < is { bytes } else { bytes.saturating_add(hysteresis) };
    if free < threshold(Disk::Full, reserve / 4) {
        Disk::Full
    } else if free < threshold(Disk::Critical, reserve / 2) {
        Disk::Critical
    } else if free < threshold(Disk::Low, reserve) {
        Disk::Low
    } else if free < threshold(Disk::Filling, (size / 5).max(reserve.saturating_mul(4))) {
        Disk::Filling
    } else {
        Disk::Ample
    }
}

impl Inner {
    /// Returns whether this node's disk space was ample, low or full at the last measurement.
    pub(super) fn disk_status(&self) -> Disk {
        *self.disk.borrow()
    }

    /// Returns how much more free space the snapshot needs that this node is refusing, if there is one.
    pub(super) fn snapshot_missing_bytes(&self) -> Option<u64> {
        let refusal = self.refusal.lock().filter(|it| it.at.elapsed() < REFUSAL_DURATION)?;
        Some(refusal.missing_bytes)
    }

    /// Fails with `StorageFull` unless a snapshot of `bytes` fits above the reserve.
    pub(super) async fn check_room_for_snapshot(&self, bytes: u64) -> io::Result<()> {
        let dir = self.settings.dir.clone();
        let space = blocking(move || disk_space(&dir)).await?;
        let needed_bytes = bytes.saturating_add(self.settings.disk_reserve_bytes);
        let missing_bytes = needed_bytes.saturating_sub(space.free);
        let was_refusing = self.snapshot_missing_bytes().is_some();
        *self.refusal.lock() =
            (missing_bytes > 0).then(|| Refusal { missing_bytes, at: Instant::now() });
        self.update_disk_status(space);
        if missing_bytes == 0 {
            return Ok(());
        }
        let missing_mb = missing_bytes.div_ceil(1_000_000);
        let message = format!("the leader's snapshot needs {missing_mb} MB more free disk space");
        if !was_refusing {
            tracing::warn!(bytes, "{message}: this node catches up once there is room");
        }
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }

    /// Measures the disk's free space every [`POLL_INTERVAL`]. Runs until dropped.
    pub(super) async fn monitor_disk_space(&self) {
        let dir = &self.settings.dir;
        loop {
            let measured = dir.clone();
            // A file system that hangs must not block a worker thread.
            match blocking(move || disk_space(&measured)).await {
                Ok(space) => self.update_disk_status(space),
                Err(error) => {
                    tracing::warn!(path = %dir.display(), %error, "cannot read the disk's free space");
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Frees the space of expired rows while the disk is low. Normally, later writes cause the compactions and the
    /// snapshot that do so, but a low disk rejects those writes. On a disk that is filling up, replaces a snapshot that
    /// keeps many old files. Runs until dropped.
    pub(super) async fn reclaim_disk_space(&self) {
        loop {
            sleep(RECLAIM_INTERVAL).await;
            if self.state.is_disk_full() {
                // A full node accepts no entries, so no commit may be left to retry the flush.
                let state = self.state.clone();
                let _ = blocking(move || state.flush()).await;
            }
            if self.disk_status() != Disk::Ample
                && let Err(error) = self.reclaim_once().await
            {
                tracing::warn!(%error, "cannot free the disk space of expired entries");
            }
        }
    }

    /// Returns the size of the files that only the newest snapshot keeps on the disk.
    pub(super) async fn measure_pinned_bytes(&self) -> io::Result<u64> {
        let state = self.state.clone();
        let Some(snapshot) = self.snapshots.newest() else { return Ok(0) };
        blocking(move || Ok(snapshot.manifest().table_bytes_except(&state.table_files()?.files)))
            .await
    }

    async fn reclaim_once(&self) -> io::Result<()> {
        let dir = self.settings.dir.clone();
        let reserve = self.settings.disk_reserve_bytes;
        let state = self.state.clone();
        let pinned = self.measure_pinned_bytes().await?;
        let is_low = !self.disk_status().has_enough_space();
        let snapshots = self.snapshots.clone();
        let needs_snapshot = blocking(move || {
            let free = disk_space(&dir)?.free;
            if !is_low {
                return Ok(pinned >= free / 2);
            }
            // The snapshot comes first, because a compaction only takes space while the snapshot keeps its input.
            if pinned >= RECLAIM_BYTES.min(reserve / 64) {
                // A new one begins with a flush, which needs some space.
                let may_flush = free >= reserve / 8;
                if !may_flush {
                    snapshots.discard_newest();
                }
                return Ok(may_flush);
            }
            if free >= reserve / 4 {
                state.compact_deleted()?;
            }
            Ok(false)
        });
        if needs_snapshot.await? && !self.is_snapshot_ahead_of_follower() {
            self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn update_disk_status(&self, space: DiskSpace) {
        let DiskSpace { free, size } = space;
        self.disk_free_bytes.store(free, Ordering::Relaxed);
        let reserve = self.settings.disk_reserve_bytes;
        let level = match self.state.is_disk_full() || self.snapshot_missing_bytes().is_some() {
            true => Disk::Full,
            false => disk_level(space, reserve, self.disk_status()),
        };
        match (self.disk.send_replace(level), level) {
            (previous, _) if previous == level => {}
            (Disk::Ample, Disk::Filling) => tracing::warn!(
                free,
                size,
                reserve,
                "the disk is filling up: free space or shorten the retention before writes are rejected"
            ),
            (_, Disk::Ample | Disk::Filling) => {
                tracing::info!(free, size, reserve, "the disk has space again");
            }
            (_, Disk::Low | Disk::Critical) => {
                tracing::warn!(free, reserve, "the disk is nearly full")
            }
            (_, Disk::Full) => {
                tracing::error!(free, reserve, "the disk is full: this node stores no more entries")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_state_becomes_low_then_critical_then_full_as_the_reserved_space_is_used_up() {
        let level = |free, previous| disk_level(DiskSpace { free, size: 100_000 }, 800, previous);
        assert_eq!(level(800, Disk::Filling), Disk::Filling);
        assert_eq!(level(799, Disk::Filling), Disk::Low);
        assert_eq!(level(400, Disk::Ample), Disk::Low);
        assert_eq!(level(399, Disk::Ample), Disk::Critical);
        assert_eq!(level(200, Disk::Ample), Disk::Critical);
        assert_eq!(level(199, Disk::Ample), Disk::Full);
        assert_eq!(level(224, Disk::Full), Disk::Full, "recovery needs a margin of 1/32");
        assert_eq!(level(225, Disk::Full), Disk::Critical);
        assert_eq!(level(824, Disk::Low), Disk::Low, "recovery needs a margin of 1/32");
        assert_eq!(level(825, Disk::Low), Disk::Filling);
        assert_eq!(level(825, Disk::Full), Disk::Filling);
        let none = DiskSpace { free: 0, size: 0 };
        assert_eq!(
            disk_level(none, 0, Disk::Ample),
            Disk::Ample,
            "a reserve of 0 disables the check"
        );
    }

    #[test]
    fn a_disk_is_reported_as_filling_up_when_less_than_20_percent_is_free() {
        let level = |free, size, previous| disk_level(DiskSpace { free, size }, 800, previous);
        assert_eq!(level(20_000, 100_000, Disk::Ample), Disk::Ample);
        assert_eq!(level(19_999, 100_000, Disk::Ample), Disk::Filling);
        assert_eq!(level(20_024, 100_000, Disk::Filling), Disk::Filling);
        assert_eq!(level(20_025, 100_000, Disk::Filling), Disk::Ample);
        assert_eq!(level(3_199, 5_000, Disk::Ample), Disk::Filling, "below four times the reserve");
        assert!(Disk::Filling.has_enough_space() && !Disk::Low.has_enough_space());
    }
}
