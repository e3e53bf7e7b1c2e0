//! Monitoring of free disk space.
//!
//! A write that fails for lack of space stops the node, because it is unknown how much of the write is on disk. So each
//! node keeps a reserve of free space for essential writes, such as the removal of expired rows. The node resumes
//! automatically once there is space again.
//!
//! | disk | free | what changes |
//! |---|---|---|
//! | ample | at least a fifth of the disk, and four times the reserve | |
//! | filling | less | a warning in the log, in `/admin/cluster` and in the metrics |
//! | low | less than the reserve | the node does not lead while another can |
//! | full | less than a quarter of the reserve | it accepts no entries from the leader either, and no snapshots |
//!
//! Client writes need a majority of nodes whose disks are not low. Otherwise every node rejects them before anything is
//! changed. Reads still work. This module measures the level, and the supervisor acts on it.

use std::time::Duration;

use tokio::time::sleep;

use tallykeep_api_types::Disk;
use tallykeep_runtime::background::blocking;
use tallykeep_storage::{DiskSpace, disk_space};

use super::node::Inner;

/// Maximum extra free space that a disk needs before it stops counting as low or full. Below this cap, the extra space
/// is an eighth of the configured reserve.
const HYSTERESIS_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// Interval between measurements of free disk space.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Classifies a disk's free space as ample, low or full. To avoid flapping, the disk needs extra free space to improve
/// on its `previous` classification.
fn disk_level(DiskSpace { free, size }: DiskSpace, reserve: u64, previous: Disk) -> Disk {
    let hysteresis = (reserve / 8).min(HYSTERESIS_BYTES_MAX);
    let threshold =
        |is: Disk, bytes: u64| if previous < is { bytes } else { bytes.saturating_add(hysteresis) };
    if free < threshold(Disk::Full, reserve / 4) {
        Disk::Full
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

    fn update_disk_status(&self, space: DiskSpace) {
        let (DiskSpace { free, size }, reserve) = (space, self.settings.disk_reserve_bytes);
        let level = disk_level(space, reserve, self.disk_status());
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
            (_, Disk::Low) => tracing::warn!(free, reserve, "the disk is nearly full"),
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
    fn a_disk_is_low_below_the_reserve_and_full_below_a_quarter_of_it() {
        let of = |free, was| disk_level(DiskSpace { free, size: 100_000 }, 800, was);
        assert_eq!(of(800, Disk::Filling), Disk::Filling);
        assert_eq!(of(799, Disk::Filling), Disk::Low);
        assert_eq!(of(200, Disk::Ample), Disk::Low);
        assert_eq!(of(199, Disk::Ample), Disk::Full);
        assert_eq!(of(299, Disk::Full), Disk::Full, "not before there is an eighth more");
        assert_eq!(of(300, Disk::Full), Disk::Low);
        assert_eq!(of(899, Disk::Low), Disk::Low, "the same");
        assert_eq!(of(900, Disk::Low), Disk::Filling);
        assert_eq!(of(900, Disk::Full), Disk::Filling);
        let none = DiskSpace { free: 0, size: 0 };
        assert_eq!(disk_level(none, 0, Disk::Ample), Disk::Ample, "no reserve, no refusal");
    }

    #[test]
    fn a_disk_is_filling_long_before_it_is_low() {
        let of = |free, size, was| disk_level(DiskSpace { free, size }, 800, was);
        assert_eq!(of(20_000, 100_000, Disk::Ample), Disk::Ample);
        assert_eq!(of(19_999, 100_000, Disk::Ample), Disk::Filling);
        assert_eq!(of(20_099, 100_000, Disk::Filling), Disk::Filling);
        assert_eq!(of(20_100, 100_000, Disk::Filling), Disk::Ample);
        assert_eq!(of(3_199, 5_000, Disk::Ample), Disk::Filling, "a small disk by its reserve");
        assert!(Disk::Filling.has_enough_space() && !Disk::Low.has_enough_space());
    }
}
