//! Parses durations and times in arguments. A duration means "ago" in searches and past usage, and "from now" in expiries.

use std::str::FromStr;
use std::time::Duration;

use tallykeep_client::{Client, Request};
use tallykeep_primitives::bounded::Integer;
use tallykeep_primitives::duration::{format_ms, parse_ms};
pub(super) use tallykeep_primitives::time::{Edge, Time, format_millis, format_seconds};
use tallykeep_runtime::clock::{Clock, SystemClock};

use crate::Error;
use crate::cluster::clock;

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

/// An expiry, parsed into a bounded number of ms from now, for a request that takes a lifetime.
#[derive(Clone, Copy, Debug)]
pub(super) struct LifetimeMs<T>(pub(super) T);

impl<const MIN: u64, const MAX: u64> FromStr for LifetimeMs<Integer<MIN, MAX>> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let now_ms = now_ms();
        let bounds = |_| format!("expected {} to {} from now", format_ms(MIN), format_ms(MAX));
        Integer::new(parse_future(text)?.after(now_ms).saturating_sub(now_ms))
            .map(Self)
            .map_err(bounds)
    }
}

/// Parses a time into ms since the Unix epoch. A duration means "ago", and a date means the start of that day.
///
/// # Errors
/// If the text is not a valid time. The message lists the accepted formats.
pub(super) fn parse_past(text: &str) -> Result<u64, String> {
    Ok(Time::parse(text, Edge::Start)?.before(now_ms()))
}

/// Parses the inclusive end of a time range like [`parse_past`], but a date means the end of that day.
///
/// # Errors
/// See [`parse_past`].
pub(super) fn parse_past_end(text: &str) -> Result<u64, String> {
    Ok(Time::parse(text, Edge::End)?.before(now_ms()))
}

/// Parses an expiry or the time of a pending change, for [`resolve_future`]. A date means the start of that day.
///
/// # Errors
/// See [`parse_past`].
pub(super) fn parse_future(text: &str) -> Result<Time, String> {
    Time::parse(text, Edge::Start)
}

/// Converts a time to ms since the Unix epoch. A duration means "from now" by the cluster's clock, which may differ from
/// this machine's.
///
/// # Errors
/// If no node responds in time, or the token is invalid.
pub(super) async fn resolve_future(
    client: &Client,
    time: Option<Time>,
) -> Result<Option<u64>, Error> {
    let mut present_ms = now_ms();
    if let Some(Time::Relative(_)) = time {
        let response = client.call(&Request::get(clock::PATH)).await?;
        // A token that is restricted to bindings or names may not read the cluster's clock.
        if response.status() != 403 {
            present_ms = response.json::<tallykeep_api_types::Clock>()?.time;
        }
    }
    Ok(time.map(|time| time.after(present_ms)))
}

/// Returns this machine's wall clock time, in ms since the Unix epoch.
pub(super) fn now_ms() -> u64 {
    SystemClock::new().wall_ms()
}
