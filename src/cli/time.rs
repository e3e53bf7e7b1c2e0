//! Parses durations and times in arguments. A time may be relative to this machine's clock.

use std::str::FromStr;
use std::time::Duration;

use tallykeep_primitives::bounded::Integer;
use tallykeep_primitives::duration::{format_ms, parse_ms};
use tallykeep_primitives::time::parse;
pub(super) use tallykeep_primitives::time::{format_millis, format_seconds};
use tallykeep_runtime::clock::{Clock, SystemClock};

/// Parses a duration, such as `90s`.
///
/// # Errors
/// If the text has no unit, or is not a whole number of ms.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    parse_ms(text).map(Duration::from_millis)
}

/// A duration argument, parsed into a bounded number of ms.
#[derive(Clone, Copy, Debug)]
pub(super) struct DurationMs<T>(pub(super) T);

impl<const MIN: u64, const MAX: u64> FromStr for DurationMs<Integer<MIN, MAX>> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bounds = |_| format!("expected {} to {}", format_ms(MIN), format_ms(MAX));
        Integer::new(parse_ms(text)?).map(Self).map_err(bounds)
    }
}

/// Parses a point in time into ms since the Unix epoch. A date means the start of that day.
///
/// # Errors
/// If the text is not a valid time. The message lists the accepted formats.
pub(super) fn parse_instant(text: &str) -> Result<u64, String> {
    parse(text, now_ms(), true)
}

/// Parses the inclusive end of a time range into ms since the Unix epoch. A date means the end of that day.
///
/// # Errors
/// If the text is not a valid time. The message lists the accepted formats.
pub(super) fn parse_range_end(text: &str) -> Result<u64, String> {
    parse(text, now_ms(), false)
}

/// Returns this machine's wall clock time, in ms since the Unix epoch.
pub(super) fn now_ms() -> u64 {
    SystemClock::new().wall_ms()
}
