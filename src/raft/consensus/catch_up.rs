//! Distinguishes followers that are catching up from those that have stalled or died. The leader keeps its log only
//! for the former: see `compact.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::snapshot::INSTALL_TIMEOUT;

/// A follower has stalled after this long without progress. It shows none while it installs a snapshot.
const STALLED_AFTER: Duration = INSTALL_TIMEOUT;
/// The longest time for which a follower is awaited while it does not reply to status requests.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The progress of the followers that lag behind this node.
#[derive(Default)]
pub(crate) struct CatchUps {
    by_node: BTreeMap<u64, CatchUp>,
}

/// How much of which snapshot a follower has stored.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CopyPosition {
    pub(crate) snapshot_index: u64,
    pub(crate) stored_bytes: u64,
}

struct CatchUp {
    /// The index of the last entry that the follower has stored.
    index: u64,
    /// The furthest position that a transfer has reached.
    copied: CopyPosition,
    began: Instant,
    advanced: Instant,
    responded: Instant,
}

impl CatchUp {
    /// Returns true if the follower has been silent for longer than it had been catching up, or than [`SILENCE_MAX`]. So
    /// a few lost replies do not waste hours of copying, and a node that lags only because it died is not awaited.
    fn is_dead(&self, now: Instant) -> bool {
        now - self.responded > SILENCE_MAX.min(self.responded - self.began)
    }
}

impl CatchUps {
    /// Records that `node` has stored a chunk of a snapshot. A repeated chunk is no progress, or a transfer that always
    /// fails would fill the disk.
    pub(crate) fn record_chunk(&mut self, node: u64, copied: CopyPosition, now: Instant) {
        if let Some(catch_up) = self.by_node.get_mut(&node)
            && copied > catch_up.copied
        {
            catch_up.copied = copied;
            catch_up.advanced = now;
        }
    }

    /// Records the last index of each `lagging` follower, and returns a follower that is making progress.
    pub(crate) fn update(
        &mut self,
        lagging: &BTreeMap<u64, u64>,
        responsive: &BTreeSet<u64>,
        now: Instant,
    ) -> Option<u64> {
        for (&node, &index) in lagging.iter().filter(|(node, _)| responsive.contains(node)) {
            let copied = CopyPosition::default();
            let new = CatchUp { index, copied, began: now, advanced: now, responded: now };
            let catch_up = self.by_node.entry(node).or_insert(new);
            catch_up.responded = now;
            if catch_up.index != index {
                catch_up.index = index;
                catch_up.advanced = now;
            }
        }
        self.by_node.retain(|node, catch_up| lagging.contains_key(node) && !catch_up.is_dead(now));
        let advancing = self.by_node.iter().find(|(_, it)| now - it.advanced < STALLED_AFTER);
        advancing.map(|(node, _)| *node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_follower_is_awaited_for_as_long_as_it_stores_chunks_or_entries() {
        let mut catch_ups = CatchUps::default();
        let mut now = Instant::now();
        let responsive = BTreeSet::from([3]);
        for stored_bytes in 0..100 {
            catch_ups.record_chunk(3, CopyPosition { snapshot_index: 1, stored_bytes }, now);
            now += STALLED_AFTER - SECOND;
            assert_eq!(catch_ups.update(&[(3, 0)].into(), &responsive, now), Some(3));
        }
        for index in 1..=100 {
            now += STALLED_AFTER - SECOND;
            assert_eq!(catch_ups.update(&[(3, index)].into(), &responsive, now), Some(3));
        }
        for _ in 0..2 {
            now += STALLED_AFTER;
            assert_eq!(catch_ups.update(&[(3, 100)].into(), &responsive, now), None, "it stalled");
        }
        assert_eq!(catch_ups.update(&[(3, 101)].into(), &responsive, now), Some(3), "it resumed");
        assert_eq!(catch_ups.update(&[].into(), &responsive, now), None, "it caught up");
    }

    #[test]
    fn a_copy_that_starts_again_is_awaited_only_with_a_newer_snapshot() {
        let mut catch_ups = CatchUps::default();
        let mut now = Instant::now();
        catch_ups.update(&[(3, 0)].into(), &[3].into(), now);
        for (snapshot_index, stored_bytes, awaited) in
            [(1, 9, Some(3)), (1, 9, None), (2, 1, Some(3))]
        {
            now += STALLED_AFTER;
            catch_ups.record_chunk(3, CopyPosition { snapshot_index, stored_bytes }, now);
            assert_eq!(catch_ups.update(&[(3, 0)].into(), &[3].into(), now), awaited);
        }
    }

    #[test]
    fn a_long_copy_survives_a_brief_silence_but_a_dead_follower_is_not_awaited() {
        let is_awaited = |copying: Duration, silence: Duration| {
            let mut catch_ups = CatchUps::default();
            let began = Instant::now();
            catch_ups.update(&[(3, 0)].into(), &[3].into(), began);
            catch_ups.update(&[(3, 1)].into(), &[3].into(), began + copying);
            catch_ups.update(&[(3, 1)].into(), &[].into(), began + copying + silence).is_some()
        };
        assert!(is_awaited(3_600 * SECOND, SILENCE_MAX));
        assert!(!is_awaited(3_600 * SECOND, SILENCE_MAX + SECOND));
        assert!(!is_awaited(SECOND, 2 * SECOND));
    }
}
