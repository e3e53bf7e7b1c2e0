//! Checks that are decided by a read, without a log entry: refused ones, and those with cost 0.
//!
//! Such a check writes nothing. After [`Reads::barrier`](tallykeep_raft::Reads::barrier) this node's state holds everything that
//! was acknowledged before the check arrived, including any `/reset`. So a decision from that state equals the one that
//! a log entry would give.
//!
//! A cache of earlier refusals predicts which checks will be refused. A wrong prediction costs a round trip to the
//! leader, or a log entry, but never changes an answer. An admitted check only costs a look-up.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

use tallykeep_machine::{Check, Decision, IdempotencyKey, idempotency, limiter};
use tallykeep_raft::Node;
use tallykeep_types::error::{Error, Result};

use crate::bounds::REFUSALS_REMEMBERED;

/// Decides refused checks on this node.
pub(super) struct Refusals {
    node: Node,
    cache: DenyCache,
}

impl Refusals {
    pub(super) fn new(node: Node) -> Self {
        Self { node, cache: DenyCache::new(REFUSALS_REMEMBERED) }
    }

    /// The key of the check's cell in the cache.
    pub(super) fn hash_cell(&self, check: &Check) -> CellHash {
        self.cache.of(check)
    }

    /// The decision on `check`, if it writes nothing. `None` if the check has to be proposed, which is always so if an
    /// answer is stored under its idempotency `key`, or has to be.
    ///
    /// # Errors
    /// As [`tallykeep_raft::Reads::barrier`]: nothing was changed.
    pub(super) async fn decide(
        &self,
        cell: CellHash,
        check: &Check,
        key: Option<&IdempotencyKey>,
        deadline: Instant,
    ) -> Result<Option<Decision>> {
        // A node that does not get the log can still forward the check.
        let is_read = || self.cache.is_refused(cell) && self.node.reads().check_recent().is_ok();
        if !check.cost.is_zero() && !is_read() {
            return Ok(None);
        }
        let now_ms = tallykeep_trace::timed("read", self.node.reads().barrier(deadline)).await?;
        let state = self.node.state();
        let Some(decision) = limiter::peek(state, now_ms, check).map_err(Error::unreadable)? else {
            self.cache.forget(cell);
            return Ok(None);
        };
        // This comes after the limiter, because a first attempt under this key may just have used up the limit.
        let is_kept = |key| idempotency::is_kept(state, now_ms, key).map_err(Error::unreadable);
        let has_to_be_kept = match key {
            Some(key) => decision.limit_decision.allowed || is_kept(key)?,
            None => false,
        };
        Ok((!has_to_be_kept).then_some(decision))
    }

    /// Caches the decision of a log entry.
    pub(super) fn learn(&self, cell: CellHash, decision: &Decision) {
        if decision.limit_decision.remaining == 0 {
            self.cache.remember(cell);
        }
    }
}

/// The hash of a limiter's cell. Never 0, which marks a free slot.
#[derive(Clone, Copy)]
pub(super) struct CellHash(u64);

/// The cells that have probably used up their limits: a set-associative cache of hashes. In a full set a new hash
/// replaces another.
struct DenyCache {
    hasher: RandomState,
    sets: Box<[[AtomicU64; SLOTS]]>,
}

/// Slots of a set. With a single slot, two cells in a hundred would evict each other all the time, long before the
/// cache is full.
const SLOTS: usize = 4;

impl DenyCache {
    fn new(cells: usize) -> Self {
        let sets = (0..cells.div_ceil(SLOTS)).map(|_| Default::default()).collect();
        Self { hasher: RandomState::new(), sets }
    }

    fn of(&self, check: &Check) -> CellHash {
        CellHash(self.hasher.hash_one((check.object.id, &check.identifier)).max(1))
    }

    fn is_refused(&self, cell: CellHash) -> bool {
        self.set(cell).iter().any(|slot| slot.load(Ordering::Relaxed) == cell.0)
    }

    fn remember(&self, cell: CellHash) {
        let set = self.set(cell);
        if self.is_refused(cell) {
            return;
        }
        let free = set.iter().find(|slot| slot.load(Ordering::Relaxed) == 0);
        // The high bits select the slot, because the low ones are equal within a set.
        let other = &set[(cell.0 >> 62) as usize % SLOTS];
        free.unwrap_or(other).store(cell.0, Ordering::Relaxed);
    }

    fn forget(&self, cell: CellHash) {
        for slot in self.set(cell) {
            // The slot may hold another cell by now.
            let relaxed = Ordering::Relaxed;
            let _ = slot.compare_exchange(cell.0, 0, relaxed, relaxed);
        }
    }

    fn set(&self, cell: CellHash) -> &[AtomicU64; SLOTS] {
        let set = cell.0 % self.sets.len() as u64;
        &self.sets[usize::try_from(set).expect("less than a length")]
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_machine::{CheckLimits, Namespace};
    use tallykeep_types::cost::Cost;
    use tallykeep_types::limit::Limit;

    use super::*;

    fn check(identifier: &str) -> Check {
        Check {
            object: Namespace::new("n").object("limiter"),
            identifier: identifier.to_owned(),
            cost: Cost::default(),
            limits: CheckLimits::Own(Limit::new(1, 1000).into()),
        }
    }

    #[test]
    fn the_cache_is_bounded_and_forgets_only_the_given_cell() {
        let cache = DenyCache::new(SLOTS);
        let all: Vec<_> =
            (0..100).map(|number| cache.of(&check(&format!("user-{number}")))).collect();
        let refused = || all.iter().filter(|cell| cache.is_refused(**cell)).count();
        for (number, cell) in all.iter().enumerate() {
            cache.remember(*cell);
            cache.remember(*cell);
            assert!(cache.is_refused(*cell));
            assert_eq!(refused(), (number + 1).min(SLOTS));
        }
        cache.forget(all[99]);
        assert_eq!(refused(), SLOTS - 1, "only what is meant is forgotten");
        assert!(!cache.is_refused(all[99]));
    }
}
