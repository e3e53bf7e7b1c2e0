//! Remembers the blocks that the cluster has reported, so that they hold during an outage. No I/O, and no clock.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::limits::check::Check;
use crate::limits::limiter::{Decision, Reason};
use crate::lock;

const BLOCKS_MAX: usize = 10_000;
/// The end of a block that does not expire.
pub(crate) const NEVER_MS: u64 = u64::MAX;

#[derive(Default)]
pub(crate) struct Blocks {
    hasher: RandomState,
    /// The end of each block, by the hash of its type and identifier.
    ends_ms: Mutex<HashMap<u64, u64>>,
    /// Lets an allowed check skip the hash and the lock while `ends_ms` is empty.
    has_any: AtomicBool,
}

impl Blocks {
    /// Learns from the cluster's `decision` on a check or a reservation whether its identifier is blocked.
    pub(crate) fn record(&self, check: &Check<'_>, decision: &Decision, now_ms: impl Fn() -> u64) {
        if decision.reason == Some(Reason::Blocked) {
            let now_ms = now_ms();
            let end_ms = now_ms.saturating_add(decision.retry_after_ms.unwrap_or(NEVER_MS));
            self.insert(check, end_ms, now_ms);
        } else if decision.allowed && self.has_any.load(Ordering::Relaxed) {
            let mut ends_ms = lock(&self.ends_ms);
            ends_ms.remove(&self.key(check));
            self.has_any.store(!ends_ms.is_empty(), Ordering::Relaxed);
        }
    }

    /// Stores a block. A full table drops its expired blocks, or else an arbitrary one.
    pub(crate) fn insert(&self, check: &Check<'_>, end_ms: u64, now_ms: u64) {
        let key = self.key(check);
        let mut ends_ms = lock(&self.ends_ms);
        ends_ms.insert(key, end_ms);
        if ends_ms.len() > BLOCKS_MAX {
            ends_ms.retain(|_, end_ms| now_ms < *end_ms);
        }
        if ends_ms.len() > BLOCKS_MAX {
            ends_ms.extract_if(|other, _| *other != key).next();
        }
        self.has_any.store(true, Ordering::Relaxed);
    }

    /// Returns the end of the block that applies to `check`, if there is one.
    pub(crate) fn find_end_ms(&self, check: &Check<'_>, now_ms: u64) -> Option<u64> {
        lock(&self.ends_ms).get(&self.key(check)).copied().filter(|end_ms| now_ms < *end_ms)
    }

    fn key(&self, check: &Check<'_>) -> u64 {
        self.hasher.hash_one((check.type_, &*check.identifier))
    }
}
