//! The program's only access to the wall clock, as a component that tests can replace.
//!
//! The state machine has no clock: its time is a field of the replicated batch.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A wall clock and a monotonic one.
pub trait Clock: Send + Sync + 'static {
    /// The wall clock, in ms since the Unix epoch.
    fn wall_ms(&self) -> u64;
    /// Returns the time since an arbitrary fixed moment. It never decreases, and does not depend on the wall clock.
    fn monotonic(&self) -> Duration;
}

/// Converts a past `moment` to the time since the Unix epoch. The result is wrong if the wall clock has been adjusted
/// since then.
pub fn to_unix_time(moment: Instant) -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(moment.elapsed())
}

/// The clocks of the operating system.
#[derive(Debug)]
pub struct SystemClock {
    started: Instant,
}

impl SystemClock {
    /// Creates the clocks. The monotonic one starts at zero.
    pub fn new() -> Self {
        Self { started: Instant::now() }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    fn wall_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }
}
