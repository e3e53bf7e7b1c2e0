//! Log lines about outages of the collector.

use tallykeep_runtime::log_throttle::LogThrottle;

use crate::bounds::{SPANS_LINE_INTERVAL, SPANS_REASON_CHARS_MAX};

/// Decides when to log that the trace collector has become unreachable, or has recovered.
#[derive(Debug)]
pub(super) struct Outage {
    /// Limits the log lines that report the start of an outage.
    lines: LogThrottle,
    /// Whether the beginning of the current outage was logged.
    is_open: bool,
}

impl Default for Outage {
    fn default() -> Self {
        Self { lines: LogThrottle::new(1, SPANS_LINE_INTERVAL), is_open: false }
    }
}

impl Outage {
    /// Records a failed export. Returns true if it should be logged: once per outage, and at most once per
    /// [`SPANS_LINE_INTERVAL`].
    pub(super) fn on_failure(&mut self) -> bool {
        if self.is_open || self.lines.try_acquire().is_none() {
            return false;
        }
        self.is_open = true;
        true
    }

    /// Records a successful export. Returns true if it ends an outage whose start was logged.
    pub(super) fn on_success(&mut self) -> bool {
        std::mem::take(&mut self.is_open)
    }
}

/// Truncates `reason` to [`SPANS_REASON_CHARS_MAX`] characters.
pub(super) fn truncate_reason(reason: &str) -> &str {
    let rest = reason.char_indices().nth(SPANS_REASON_CHARS_MAX);
    rest.map_or(reason, |(end, _)| &reason[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_collector_outage_and_its_recovery_are_logged_once_per_interval() {
        let mut outage = Outage::default();
        assert!(!outage.on_success(), "there was no outage");
        assert!(outage.on_failure());
        assert!(!outage.on_failure(), "an ongoing outage is not logged again");
        assert!(outage.on_success());
        for _ in 0..100 {
            assert!(
                !outage.on_failure() && !outage.on_success(),
                "flapping is not logged within the interval"
            );
        }
        tokio::time::advance(SPANS_LINE_INTERVAL).await;
        assert!(outage.on_failure());
        tokio::time::advance(SPANS_LINE_INTERVAL).await;
        assert!(!outage.on_failure(), "an ongoing outage is not logged again");
        assert!(outage.on_success() && !outage.on_success());
        assert!(outage.on_failure(), "the interval since the last logged outage has passed");
    }

    #[test]
    fn a_failure_reason_is_truncated_at_a_character_boundary() {
        let whole = "é".repeat(SPANS_REASON_CHARS_MAX);
        assert_eq!(truncate_reason(&whole), whole);
        assert_eq!(truncate_reason(&format!("{whole}é")), whole);
        assert_eq!(truncate_reason(""), "");
    }
}
