//! Log lines about outages of the collector.

use tallykeep_runtime::log_throttle::LogThrottle;

use crate::bounds::{SPANS_LINE_INTERVAL, SPANS_REASON_CHARS_MAX};

/// Decides when to log that an outage begins or ends.
#[derive(Debug)]
pub(super) struct Outage {
    /// Limits the lines that say that an outage begins.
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
    /// Spans were refused. Returns whether to log it: once per outage, and at most once in
    /// [`SPANS_LINE_INTERVAL`].
    pub(super) fn begins(&mut self) -> bool {
        if self.is_open || self.lines.allow().is_none() {
            return false;
        }
        self.is_open = true;
        true
    }

    /// Spans were accepted. Returns whether to log it: at the end of each outage whose beginning was logged.
    pub(super) fn ends(&mut self) -> bool {
        std::mem::take(&mut self.is_open)
    }
}

/// The reason, cut to [`SPANS_REASON_CHARS_MAX`] characters.
pub(super) fn truncated(why: &str) -> &str {
    let rest = why.char_indices().nth(SPANS_REASON_CHARS_MAX);
    rest.map_or(why, |(end, _)| &why[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_logged_once_in_an_interval_and_so_is_its_end() {
        let mut outage = Outage::default();
        assert!(!outage.ends(), "there is none");
        assert!(outage.begins());
        assert!(!outage.begins(), "it goes on");
        assert!(outage.ends());
        for _ in 0..100 {
            assert!(!outage.begins() && !outage.ends(), "neither, since it comes and goes");
        }
        tokio::time::advance(SPANS_LINE_INTERVAL).await;
        assert!(outage.begins());
        tokio::time::advance(SPANS_LINE_INTERVAL).await;
        assert!(!outage.begins(), "it goes on");
        assert!(outage.ends() && !outage.ends());
        assert!(outage.begins(), "the last line of one is old enough");
    }

    #[test]
    fn a_reason_is_cut_between_characters() {
        let whole = "é".repeat(SPANS_REASON_CHARS_MAX);
        assert_eq!(truncated(&whole), whole);
        assert_eq!(truncated(&format!("{whole}é")), whole);
        assert_eq!(truncated(""), "");
    }
}
