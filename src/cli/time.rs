//! Times in arguments, which may be relative to this machine's clock.

use tallykeep_primitives::time::parse;
pub(super) use tallykeep_primitives::time::{show, show_seconds};
use tallykeep_runtime::clock::{Clock, SystemClock};

/// Parses the beginning of a time range.
///
/// # Errors
/// How times can be written.
pub(super) fn since(text: &str) -> Result<u64, String> {
    parse(text, now_ms(), true)
}

/// Parses a moment. A date stands for the beginning of its day.
///
/// # Errors
/// As [`since`].
pub(super) fn moment(text: &str) -> Result<u64, String> {
    since(text)
}

/// Parses the end of a time range, which is inclusive. A date stands for the end of its day.
///
/// # Errors
/// As [`since`].
pub(super) fn until(text: &str) -> Result<u64, String> {
    parse(text, now_ms(), false)
}

/// This machine's time, in ms since the Unix epoch.
pub(super) fn now_ms() -> u64 {
    SystemClock::new().wall_ms()
}
