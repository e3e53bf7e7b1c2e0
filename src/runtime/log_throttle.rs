//! Rate limiting for log lines that clients, peers or a collector can cause.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Limits the rate of one kind of log line, and counts the suppressed lines.
#[derive(Debug)]
pub struct LogThrottle {
    lines_max: u32,
    interval: Duration,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// When the first line of the current interval was written.
    since: Option<Instant>,
    lines: u32,
    suppressed: u64,
}

impl LogThrottle {
    /// Creates a throttle that allows `lines_max` lines per `interval`. An interval starts with its first line.
    pub const fn new(lines_max: u32, interval: Duration) -> Self {
        let state = Mutex::new(State { since: None, lines: 0, suppressed: 0 });
        Self { lines_max, interval, state }
    }

    /// If a line may be logged now, returns the number of lines suppressed since the previous one. Otherwise returns
    /// `None`.
    pub fn try_acquire(&self) -> Option<u64> {
        let mut state = self.state.lock();
        if state.since.is_none_or(|since| since.elapsed() >= self.interval) {
            state.since = Some(Instant::now());
            state.lines = 0;
        }
        if state.lines == self.lines_max {
            state.suppressed += 1;
            return None;
        }
        state.lines += 1;
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn excess_log_lines_in_an_interval_are_suppressed_and_counted() {
        let interval = Duration::from_secs(10);
        let throttle = LogThrottle::new(2, interval);
        assert_eq!([throttle.try_acquire(), throttle.try_acquire()], [Some(0), Some(0)]);
        advance(interval / 2).await;
        assert_eq!([throttle.try_acquire(), throttle.try_acquire()], [None, None]);
        advance(interval / 2).await;
        assert_eq!([throttle.try_acquire(), throttle.try_acquire()], [Some(2), Some(0)]);
        assert_eq!(throttle.try_acquire(), None);
    }
}
