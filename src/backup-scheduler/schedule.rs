//! When a backup is due, and which files may be removed. Times are by the cluster's clock, in ms since the Unix epoch.

use std::time::Duration;

use crate::name::Name;

/// Upper bound on the time that each node gets to start a due backup before the next node tries.
const TURN_MAX: Duration = Duration::from_secs(120);
/// Lower bound on the time that a node is given to write one file of a backup.
const WRITE_TIMEOUT_MIN: Duration = Duration::from_secs(3600);
/// Number of backup periods in which each unchanged copy in a bucket is read back once.
const READ_BACK_PERIODS: u64 = 16;

/// How often backups are created, and how many are kept.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// Length of a backup period, in ms. One backup is created per period, counted from the Unix epoch. Must not be 0.
    pub interval_ms: u64,
    /// Number of backups to keep. Must not be 0.
    pub keep: usize,
}

/// The backups in a directory or a bucket. Each list is sorted by [`Name::sort_key`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    pub verified: Vec<Name>,
    /// Backups that a node is still writing, or was writing when it crashed.
    pub partial: Vec<Name>,
}

impl Schedule {
    /// Returns the time that each node gets to start a due backup before the next node tries. The turns of seven nodes
    /// together take less than half of the backup interval.
    pub(crate) fn stagger_interval(self) -> Duration {
        Duration::from_millis(self.interval_ms / 16).min(TURN_MAX)
    }

    /// How long a node may take to write one file of a backup.
    pub(crate) fn write_timeout(self) -> Duration {
        Duration::from_millis(self.interval_ms).max(WRITE_TIMEOUT_MIN)
    }

    /// Returns true if the current period already has a backup. A backup from the near future counts, because the
    /// nodes' times differ slightly. A backup from the far future does not, because the clock was wrong when it was
    /// created.
    pub(crate) fn has_current_backup(self, listing: &Listing, now_ms: u64) -> bool {
        let current = now_ms - now_ms % self.interval_ms..now_ms.saturating_add(self.interval_ms);
        listing.verified.last().is_some_and(|newest| current.contains(&newest.time_ms))
    }

    /// Returns true if a node other than `node` seems to be writing a backup. A partial backup counts for half of the
    /// backup interval, in case its writer has crashed.
    pub(crate) fn is_peer_writing(self, listing: &Listing, node: u64, now_ms: u64) -> bool {
        let is_recent = |name: &Name| name.time_ms.abs_diff(now_ms) < self.interval_ms / 2;
        listing.partial.iter().any(|name| name.node != node && is_recent(name))
    }

    /// Returns when the backup is due that displaces one with `newer` intact backups after it.
    pub(crate) fn rotation_ms(self, listing: &Listing, newer: usize, now_ms: u64) -> u64 {
        let overdue = usize::from(!self.has_current_backup(listing, now_ms));
        let periods = self.keep.saturating_sub(newer + overdue) as u64;
        (now_ms / self.interval_ms + periods).saturating_mul(self.interval_ms).max(now_ms)
    }

    /// Returns true if a backup at `now_ms` must read back a copy that it shares with the backup at `previous_ms`.
    ///
    /// The copy's hash selects its periods, which spreads the downloads. If its node has made no backup in such a period,
    /// the next one catches up.
    pub(crate) fn is_read_back_due(self, sha256: &str, previous_ms: u64, now_ms: u64) -> bool {
        let offset = sha256.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        let offset = u64::from(offset.unwrap_or_default());
        let to_round = |time_ms: u64| (time_ms / self.interval_ms + offset) / READ_BACK_PERIODS;
        to_round(previous_ms) != to_round(now_ms)
    }

    /// Returns true if `node` may remove the partial backup `name` while it is not writing.
    pub(crate) fn is_abandoned(self, name: &Name, node: u64, now_ms: u64) -> bool {
        let age = Duration::from_millis(name.time_ms.abs_diff(now_ms));
        name.node == node || age > 2 * self.write_timeout()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const SCHEDULE: Schedule = Schedule { interval_ms: 6 * HOUR_MS, keep: 2 };

    fn name(hour: u64, node: u64) -> Name {
        Name { cluster: "c".into(), time_ms: hour * HOUR_MS, incarnation: 1, applied: 1, node }
    }

    #[test]
    fn a_backup_is_due_in_every_interval_even_after_the_clock_is_set_back() {
        let is_met = |made, now| {
            let own = Listing { verified: vec![name(made, 1)], partial: vec![name(now, 1)] };
            SCHEDULE.has_current_backup(&own, now * HOUR_MS)
        };
        assert!(is_met(6, 11));
        assert!(!is_met(11, 12));
        assert!(is_met(12, 11), "the writer's time was a little ahead");
        assert!(!is_met(1000, 11), "the clock was set back");
    }

    #[test]
    fn each_copy_is_read_back_once_in_16_periods_even_if_its_node_skips_some() {
        let is_due = |byte: u8, previous: u64, now: u64| {
            let [previous_ms, now_ms] = [previous, now].map(|it| it * SCHEDULE.interval_ms);
            SCHEDULE.is_read_back_due(&hex::encode([byte; 32]), previous_ms, now_ms)
        };
        assert_eq!((0..=255).filter(|byte| is_due(*byte, 100, 101)).count(), 256 / 16);
        for byte in 0..=255 {
            assert_eq!((100..116).filter(|it| is_due(byte, *it, it + 1)).count(), 1);
            assert!(is_due(byte, 100, 103) != is_due(byte, 103, 116));
            assert!(is_due(byte, 100, 116));
        }
    }

    #[test]
    fn an_unfinished_backup_by_another_node_counts_as_abandoned_only_after_a_timeout() {
        let own = Listing {
            verified: vec![name(0, 1), name(6, 2), name(12, 3)],
            partial: vec![name(18, 2)],
        };
        assert!(SCHEDULE.is_peer_writing(&own, 1, 20 * HOUR_MS));
        assert!(!SCHEDULE.is_peer_writing(&own, 1, 21 * HOUR_MS));
        assert!(!SCHEDULE.is_peer_writing(&own, 2, 20 * HOUR_MS));
        assert!(!SCHEDULE.is_abandoned(&own.partial[0], 1, 30 * HOUR_MS));
        assert!(SCHEDULE.is_abandoned(&own.partial[0], 1, 31 * HOUR_MS));
        assert!(SCHEDULE.is_abandoned(&own.partial[0], 2, 18 * HOUR_MS));
    }
}
