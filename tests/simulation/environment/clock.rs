//! A node's clocks: simulated time, and how far its wall clock is off.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use tallykeep_runtime::clock::Clock;

/// The true time when a simulation begins, in ms since the Unix epoch: twelve seconds before the end
/// of a day, so that entries go to more than one shard.
pub const START_MS: u64 = 1_700_006_388_000;

pub struct NodeClock {
    started: Instant,
    off_ms: AtomicI64,
    paused_ms: AtomicI64,
}

impl NodeClock {
    /// Call this when the simulation begins.
    pub fn new() -> Self {
        Self { started: Instant::now(), off_ms: AtomicI64::new(0), paused_ms: AtomicI64::new(0) }
    }

    /// Offsets the wall clock by `off_ms` from the true time.
    pub fn set_offset(&self, off_ms: i64) {
        self.off_ms.store(off_ms, Ordering::Relaxed);
    }

    /// Advances the monotonic clock, like a machine suspension that the clock counts.
    pub fn advance_monotonic(&self, pause_ms: i64) {
        self.paused_ms.fetch_add(pause_ms, Ordering::Relaxed);
    }
}

impl Clock for NodeClock {
    fn wall_ms(&self) -> u64 {
        true_ms(self.started.elapsed()).saturating_add_signed(self.off_ms.load(Ordering::Relaxed))
    }

    fn monotonic(&self) -> Duration {
        let paused_ms = self.paused_ms.load(Ordering::Relaxed).cast_unsigned();
        self.started.elapsed() + Duration::from_millis(paused_ms)
    }
}

/// The true time, in ms since the Unix epoch, at this time of the simulation.
pub fn true_ms(passed: Duration) -> u64 {
    START_MS + u64::try_from(passed.as_millis()).expect("a simulation is short")
}
