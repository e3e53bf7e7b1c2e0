//! Parses time arguments, which may be relative to this machine's clock.

use tallykeep_primitives::time::parse;
pub(super) use tallykeep_primitives::time::{format_millis, format_seconds};
use tallykeep_runtime::clock::{Clock, SystemClock};

/// Parses the start of a time range into ms since the Unix epoch.
///
/// # Errors
/// If the text is not a valid time. The message lists the accepted formats.
pub(super) fn parse_range_start(text: &str) -> Result<u64, String> {
    parse(text, now_ms(), true)
}

/// Parses a point in time into ms since the Unix epoch. A date means the start of that day.
///
/// # Errors
/// See [`parse_range_start`].
pub(super) fn parse_instant(text: &str) -> Result<u64, String> {
    parse_range_start(text)
}

/// Parses the inclusive end of a time range into ms since the Unix epoch. A date means the end of that day.
///
/// # Errors
/// See [`parse_range_start`].
pub(super) fn parse_range_end(text: &str) -> Result<u64, String> {
    parse(text, now_ms(), false)
}

/// Returns this machine's wall clock time, in ms since the Unix epoch.
pub(super) fn now_ms() -> u64 {
    SystemClock::new().wall_ms()
}
