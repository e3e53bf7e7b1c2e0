//! Converts between human-readable times and ms since the Unix epoch.

use chrono::{DateTime, NaiveDate, SecondsFormat};

use crate::bounds::TIME_MS_MAX;

/// The error message that lists the accepted time formats.
const FORMS: &str = "expected `now`, a duration before now like `90m` or `7d`, a date like 2021-10-18 (UTC), \
    RFC 3339 like 2021-10-18T12:00:00Z, or ms since the Unix epoch";

/// Parses a time into ms since the Unix epoch. A duration is subtracted from `now_ms`.
///
/// The start of a range is rounded up, so that no earlier entry is included, and the end is rounded down. A date stands
/// for the first ms of its day if `is_start`, and otherwise for the last.
///
/// # Errors
/// A message that lists the accepted forms.
pub fn parse(text: &str, now_ms: u64, is_start: bool) -> Result<u64, String> {
    let ms = if text == "now" {
        Some(now_ms)
    } else if text.bytes().all(|byte| byte.is_ascii_digit()) {
        text.parse().ok()
    } else if let Ok(date) = text.parse::<NaiveDate>() {
        let time = match is_start {
            true => date.and_hms_milli_opt(0, 0, 0, 0),
            false => date.and_hms_milli_opt(23, 59, 59, 999),
        };
        time.and_then(|time| u64::try_from(time.and_utc().timestamp_millis()).ok())
    } else if let Ok(time) = DateTime::parse_from_rfc3339(text) {
        let fine = is_start && !time.timestamp_subsec_nanos().is_multiple_of(1_000_000);
        u64::try_from(time.timestamp_millis()).ok().map(|ms| ms + u64::from(fine))
    } else {
        let span = humantime::parse_duration(text).ok();
        span.map(|span| now_ms.saturating_sub(u64::try_from(span.as_millis()).unwrap_or(u64::MAX)))
    };
    ms.filter(|ms| *ms <= TIME_MS_MAX).ok_or_else(|| FORMS.to_owned())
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

    #[test]
    fn times_are_parsed_from_timestamps_dates_and_relative_durations() {
        const NOON_MS: u64 = 1_634_558_400_000;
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
            assert_eq!(parse(text, NOON_MS, true), Ok(ms), "{text}");
            assert_eq!(parse(text, NOON_MS, false), Ok(ms), "{text}");
        }
        assert_eq!(parse("2021-10-18", 0, true), Ok(NOON_MS - 12 * 3_600_000));
        assert_eq!(parse("2021-10-18", 0, false), Ok(NOON_MS + 12 * 3_600_000 - 1));
        assert_eq!(parse("9999-12-31", 0, false), Ok(TIME_MS_MAX));
        let sub_millisecond = "2021-10-18T12:00:00.0071Z";
        assert_eq!(parse(sub_millisecond, NOON_MS, true), Ok(NOON_MS + 8));
        assert_eq!(parse(sub_millisecond, NOON_MS, false), Ok(NOON_MS + 7));
        for wrong in
            ["", "-1", "soon", "1.5", "2021-13-01", "1969-12-31", "253402300800000", "12:00"]
        {
            assert!(parse(wrong, NOON_MS, true).is_err(), "{wrong}");
        }
        assert_eq!(format_millis(NOON_MS + 7), "2021-10-18T12:00:00.007Z");
        assert_eq!(format_millis(u64::MAX), u64::MAX.to_string());
    }
}
