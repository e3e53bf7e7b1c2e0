//! A node's simulated monotonic and wall clocks. Faults can offset the wall clock from the true time.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use tallykeep_runtime::clock::Clock;

/// The end of the UTC day on which a simulation begins, in ms since the Unix epoch.
pub const MIDNIGHT_MS: u64 = 1_700_006_400_000;
/// The true time when a simulation begins, in ms since the Unix epoch. It is twelve seconds before midnight, so that
/// each run spans two daily audit logs and two billing periods.
pub const START_MS: u64 = MIDNIGHT_MS - 12_000;

pub struct NodeClock {
    started: Instant,
    offset_ms: AtomicI64,
    paused_ms: AtomicI64,
}

impl NodeClock {
    /// Creates a clock that starts at [`START_MS`]. Call this when the simulation begins.
    pub fn new() -> Self {
        Self { started: Instant::now(), offset_ms: AtomicI64::new(0), paused_ms: AtomicI64::new(0) }
    }

    /// Offsets the wall clock by `offset_ms` from the true time.
    pub fn set_offset(&self, offset_ms: i64) {
        self.offset_ms.store(offset_ms, Ordering::Relaxed);
    }

    /// Moves the monotonic clock forward by `pause_ms`, to simulate a machine that resumes after being suspended.
    pub fn advance_monotonic(&self, pause_ms: i64) {
        self.paused_ms.fetch_add(pause_ms, Ordering::Relaxed);
    }
}

impl Clock for NodeClock {
    fn wall_ms(&self) -> u64 {
        true_ms(self.started.elapsed())
            .saturating_add_signed(self.offset_ms.load(Ordering::Relaxed))
    }

    fn monotonic(&self) -> Duration {
        let paused_ms = self.paused_ms.load(Ordering::Relaxed).cast_unsigned();
        self.started.elapsed() + Duration::from_millis(paused_ms)
    }
}

/// Converts the elapsed simulation time to the true time, in ms since the Unix epoch.
pub fn true_ms(elapsed: Duration) -> u64 {
    START_MS + u64::try_from(elapsed.as_millis()).expect("a simulation is short")
}
