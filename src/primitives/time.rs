//! Converts between human-readable times and ms since the Unix epoch.

use chrono::{DateTime, NaiveDate, SecondsFormat};

use crate::bounded::TimeMs;
use crate::bounds::TIME_MS_MAX;
use crate::calendar::TimeZone;
use crate::duration;

/// The error message that lists the accepted time formats.
const FORMS: &str = "expected `now`, a duration like `90m` or `7d`, a date like 2021-10-18 (UTC), \
                     RFC 3339 like 2021-10-18T12:00:00Z, or ms since the Unix epoch";

/// A time as a user writes it. The option that accepts it decides whether a duration points to the past or the future.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Time {
    /// An instant, in ms since the Unix epoch.
    Absolute(u64),
    /// A distance from the present, in ms.
    Relative(u64),
}

/// Which end of a range a time is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edge {
    /// A date stands for the first ms of its day, and a fraction of a ms is rounded up.
    Start,
    /// A date stands for the last ms of its day, and a fraction of a ms is rounded down.
    End,
}

impl Time {
    /// Parses `now`, a duration, a date in UTC, an RFC 3339 time, or ms since the Unix epoch.
    ///
    /// # Errors
    /// A message that lists the accepted forms, or says that the number looks like seconds.
    pub fn parse(text: &str, edge: Edge) -> Result<Self, String> {
        let ms = if text == "now" {
            return Ok(Self::Relative(0));
        } else if let Ok(number) = text.parse() {
            let ms = TimeMs::new(number)?.get();
            // A small number, such as `30` or `2027`, is a duration without its unit or a year.
            (ms == 0 || ms >= TimeMs::SECONDS.end).then_some(ms)
        } else if let Ok(date) = text.parse::<NaiveDate>() {
            let time = match edge {
                Edge::Start => date.and_hms_milli_opt(0, 0, 0, 0),
                Edge::End => date.and_hms_milli_opt(23, 59, 59, 999),
            };
            time.and_then(|time| u64::try_from(time.and_utc().timestamp_millis()).ok())
        } else if let Ok(time) = DateTime::parse_from_rfc3339(text) {
            let has_fraction = !time.timestamp_subsec_nanos().is_multiple_of(1_000_000);
            let rounding_ms = u64::from(has_fraction && edge == Edge::Start);
            u64::try_from(time.timestamp_millis()).ok().map(|ms| ms + rounding_ms)
        } else {
            return duration::parse_ms(text).map(Self::Relative).map_err(|_| FORMS.to_owned());
        };
        ms.filter(|ms| *ms <= TIME_MS_MAX).map(Self::Absolute).ok_or_else(|| FORMS.to_owned())
    }

    /// Returns the time in ms since the Unix epoch, where a duration means "ago".
    pub fn before(self, now_ms: u64) -> u64 {
        match self {
            Self::Absolute(at_ms) => at_ms,
            Self::Relative(ms) => now_ms.saturating_sub(ms),
        }
    }

    /// Returns the time in ms since the Unix epoch, where a duration means "from now".
    pub fn after(self, now_ms: u64) -> u64 {
        match self {
            Self::Absolute(at_ms) => at_ms,
            Self::Relative(ms) => now_ms.saturating_add(ms).min(TIME_MS_MAX),
        }
    }
}

/// Parses the time at which a calendar period begins, into ms since the Unix epoch. A date stands for midnight in `zone`,
/// by default in UTC.
///
/// # Errors
/// A message that says what is expected. A duration is rejected, because it could point in either direction.
pub fn parse_anchor(text: &str, zone: Option<&TimeZone>) -> Result<u64, String> {
    let invalid = || {
        format!(
            "anchor {text:?}: expected a date like 2027-01-15, or a time like 2027-01-15T10:30:00Z"
        )
    };
    match (Time::parse(text, Edge::Start), zone) {
        (Ok(Time::Absolute(_)), Some(zone)) if let Ok(date) = text.parse::<NaiveDate>() => {
            zone.start_of_day_ms(date).ok_or_else(invalid)
        }
        (Ok(Time::Absolute(at_ms)), _) => Ok(at_ms),
        (Ok(Time::Relative(_)) | Err(_), _) => Err(invalid()),
    }
}

/// Checks the time of an imported entry. A time in 1970 comes from a wrong unit or a missing value, and could not be
/// corrected later.
///
/// # Errors
/// A message with the conversion that is probably needed.
pub fn check_import_time(at_ms: u64) -> Result<u64, String> {
    const YEAR_1971_MS: u64 = 365 * 24 * 60 * 60 * 1000;
    let cause = match at_ms {
        YEAR_1971_MS..=TIME_MS_MAX => return Ok(at_ms),
        _ if TimeMs::SECONDS.contains(&at_ms) => "looks like seconds, so multiply it by 1000",
        ..YEAR_1971_MS => "is before 1971",
        _ => "is too large, so divide microseconds by 1000, and nanoseconds by 1000000",
    };
    Err(format!("timestamp: expected milliseconds since the Unix epoch, but this time {cause}"))
}

/// Formats a time as `2021-10-18T12:00:00.000Z`, or as a number if it is too large for a date.
pub fn format_millis(ms: u64) -> String {
    format_rfc3339(ms, SecondsFormat::Millis)
}

/// Formats a time like [`format_millis`], but in whole seconds: `2021-10-18T12:00:00Z`.
pub fn format_seconds(ms: u64) -> String {
    format_rfc3339(ms, SecondsFormat::Secs)
}

fn format_rfc3339(ms: u64, precision: SecondsFormat) -> String {
    let time = i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis);
    time.map_or_else(|| ms.to_string(), |time| time.to_rfc3339_opts(precision, true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::duration::HOUR_MS;

    const NOON_MS: u64 = 1_634_558_400_000;

    fn parse(text: &str, edge: Edge) -> Result<u64, String> {
        Time::parse(text, edge).map(|time| time.before(NOON_MS))
    }

    #[test]
    fn times_are_parsed_from_timestamps_dates_and_relative_durations() {
        for (text, ms) in [
            ("now", NOON_MS),
            ("0", 0),
            ("1634558400007", 1_634_558_400_007),
            ("2021-10-18T12:00:00Z", NOON_MS),
            ("2021-10-18T14:00:00.007+02:00", NOON_MS + 7),
            ("1h", NOON_MS - 3_600_000),
            ("1d 30m", NOON_MS - 86_400_000 - 1_800_000),
            ("100years", 0),
        ] {
            assert_eq!(parse(text, Edge::Start), Ok(ms), "{text}");
            assert_eq!(parse(text, Edge::End), Ok(ms), "{text}");
        }
        assert_eq!(parse("2021-10-18", Edge::Start), Ok(NOON_MS - 12 * HOUR_MS));
        assert_eq!(parse("2021-10-18", Edge::End), Ok(NOON_MS + 12 * HOUR_MS - 1));
        assert_eq!(parse("9999-12-31", Edge::End), Ok(TIME_MS_MAX));
        let sub_millisecond = "2021-10-18T12:00:00.0071Z";
        assert_eq!(parse(sub_millisecond, Edge::Start), Ok(NOON_MS + 8));
        assert_eq!(parse(sub_millisecond, Edge::End), Ok(NOON_MS + 7));
        for wrong in
            ["", "-1", "soon", "1.5", "2021-13-01", "1969-12-31", "253402300800000", "12:00"]
        {
            assert!(parse(wrong, Edge::Start).is_err(), "{wrong}");
        }
        assert_eq!(format_millis(NOON_MS + 7), "2021-10-18T12:00:00.007Z");
        assert_eq!(format_millis(u64::MAX), u64::MAX.to_string());
    }

    #[test]
    fn a_number_that_is_not_meant_as_milliseconds_is_rejected() {
        for text in ["30", "2034", "20271231"] {
            assert_eq!(parse(text, Edge::End), Err(FORMS.to_owned()), "{text}");
        }
        assert!(parse("1634558400", Edge::End).unwrap_err().contains("seconds"));
    }

    #[test]
    fn an_anchor_date_is_midnight_in_the_time_zone_of_its_periods() {
        let zone = "America/New_York".parse().unwrap();
        assert_eq!(parse_anchor("2021-10-18", Some(&zone)), Ok(NOON_MS - 8 * HOUR_MS));
        assert_eq!(parse_anchor("2021-10-18", None), Ok(NOON_MS - 12 * HOUR_MS));
        assert_eq!(parse_anchor("2021-10-18T12:00:00Z", Some(&zone)), Ok(NOON_MS));
        assert!(parse_anchor("7d", None).is_err());
    }
}
