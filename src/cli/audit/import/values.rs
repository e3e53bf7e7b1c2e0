//! Parses times and keys as databases, pandas and spreadsheets write them.

use chrono::{DateTime, FixedOffset};
use serde_json::Number;

use tallykeep_primitives::time::check_import_time;

/// From this number on, a float stands for several integers.
const FLOAT_INEXACT_MIN: f64 = (1_u64 << 53) as f64;

/// Parses an ISO 8601 time with a zone, or ms since the Unix epoch. Drops fractions of a millisecond.
pub(super) fn parse_time_ms(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if is_rounded(text) {
        return Err(format!("timestamp: {}", explain_lost_digits(text)));
    }
    if let Some(ms) = parse_number(text) {
        // A spreadsheet counts days since 1900.
        let advice = if ms < 1e6 {
            ". Format a spreadsheet's date as ISO 8601 text with a zone"
        } else {
            ""
        };
        return check_import_time(ms as u64).map_err(|why| why + advice);
    }
    let parse_with = |suffix| format!("{text}{suffix}").parse::<DateTime<FixedOffset>>().ok();
    // PostgreSQL omits the minutes of an offset.
    if let Some(time) = parse_with("").or_else(|| parse_with(":00")) {
        return check_import_time(u64::try_from(time.timestamp_millis()).unwrap_or(0));
    }
    let advice = match ["Z", ":00Z", "T00:00:00Z"].into_iter().find_map(parse_with) {
        Some(_) => {
            "has no time zone: export it with one, as with created_at AT TIME ZONE 'UTC' in \
             PostgreSQL, or dt.tz_localize(\"UTC\") in pandas"
        }
        None => "is not an ISO 8601 time: convert it to one like 2021-10-18T12:00:00.000Z",
    };
    Err(format!("timestamp: \"{text:.64}\" {advice}"))
}

/// Returns the integer that a float such as `42.0` stands for, or `None` if `text` is anything else. pandas turns a
/// column of integers into floats if one value is missing.
///
/// # Errors
/// If the float may have lost digits.
pub(super) fn parse_whole_float(text: &str, is_cell: bool) -> Result<Option<i64>, String> {
    if is_cell && is_rounded(text) {
        return Err(explain_lost_digits(text));
    }
    // A cell such as `12e345` is part of a hash.
    let marks: &[char] = if is_cell { &['.'] } else { &['.', 'e', 'E'] };
    let Some(number) = parse_number(text).filter(|_| text.contains(marks)) else { return Ok(None) };
    let has_exponent = text.contains(['e', 'E']);
    if number.abs() >= FLOAT_INEXACT_MIN {
        return Err(explain_lost_digits(text));
    }
    let is_whole =
        number.fract() == 0.0 && (has_exponent || text.trim_end_matches('0').ends_with('.'));
    Ok(is_whole.then_some(number as i64))
}

/// Returns true for a long number that a spreadsheet has saved as it shows it: `1.23457E+11`, or `1,23457E+11` in Europe.
fn is_rounded(text: &str) -> bool {
    let has_marks = text.contains(['e', 'E']) && text.contains(['.', ',', '+']);
    has_marks && parse_number(&text.replace(',', ".")).is_some()
}

fn explain_lost_digits(text: &str) -> String {
    format!(
        "{text:.64} is a float that may have lost digits: export the column as integers or as text"
    )
}

/// Parses a number in JSON's syntax. The standard library rounds it, because serde_json's rounding is not exact.
fn parse_number(text: &str) -> Option<f64> {
    text.parse::<Number>().ok().and(text.parse().ok())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const YEAR_1971_MS: u64 = 31_536_000_000;

    proptest! {
        #![proptest_config(crate::seeded::config())]

        #[test]
        fn every_spelling_of_a_time_yields_its_millisecond(
            at_us in 1000 * YEAR_1971_MS..4_000_000_000_000_000,
            quarters in -48..=56_i32,
            separator in "[T ]",
            zone in prop::sample::select(vec!["%:z", "%z", " %z", "%:::z"]),
        ) {
            // The shortest form has only hours.
            let offset_s = if zone == "%:::z" { quarters / 4 * 3600 } else { quarters * 900 };
            let time = DateTime::from_timestamp_micros(at_us as i64).unwrap();
            let time = time.with_timezone(&FixedOffset::east_opt(offset_s).unwrap());
            let (date, clock) = (time.date_naive(), time.time());
            let local = format!("{date}{separator}{clock}");
            let (hours, minutes) = (offset_s.abs() / 3600, offset_s.abs() / 60 % 60);
            let sign = if offset_s < 0 { '-' } else { '+' };
            let zone = match zone {
                "%:z" => format!("{sign}{hours:02}:{minutes:02}"),
                "%:::z" => format!("{sign}{hours:02}"),
                _ => zone.replace("%z", &format!("{sign}{hours:02}{minutes:02}")),
            };
            let (ms, us) = (at_us / 1000, at_us % 1000);
            for text in [format!("{local}{zone}"), ms.to_string(), format!("{ms}.{us:03}")] {
                prop_assert_eq!(parse_time_ms(&text), Ok(ms), "{}", text);
            }
            for text in [local, date.to_string()] {
                prop_assert!(parse_time_ms(&text).unwrap_err().contains("no time zone"), "{}", text);
            }
            prop_assert!(parse_time_ms(&(ms / 1000).to_string()).is_err());
        }

        #[test]
        fn no_text_is_a_time_before_1971(
            text in r"-?[0-9]{1,12}(\.[0-9]{1,6})?|19(69|70|71)-(01-01|12-31)[T ][0-2]0:00:00(Z|[+-][01][0-9])|.{0,30}",
        ) {
            prop_assert!(parse_time_ms(&text).ok().is_none_or(|ms| ms >= YEAR_1971_MS));
        }

        #[test]
        fn a_float_yields_its_exact_integer_or_an_error(bits: i64, shift in 0..63_u32, is_cell: bool) {
            let integer = bits >> shift;
            let parsed = parse_whole_float(&format!("{integer}.0"), is_cell);
            prop_assert_eq!(parsed.ok(), (integer.unsigned_abs() < 1 << 53).then_some(Some(integer)));
            prop_assert_eq!(parse_whole_float(&integer.to_string(), is_cell), Ok(None));
        }
    }

    #[test]
    fn an_ambiguous_time_is_rejected_with_its_conversion() {
        for (text, advice) in [
            ("1700000000", "multiply it by 1000"),
            ("1700000000.386207", "multiply it by 1000"),
            ("1700000000000000", "divide microseconds by 1000"),
            ("1.79715E+12", "may have lost digits"),
            ("46369.39", "ISO 8601"),
            ("2026-12-06 10:54", "AT TIME ZONE"),
            ("01/02/2026 10:54", "2021-10-18T12:00:00.000Z"),
            ("1970-01-01T00:00:00Z", "before 1971"),
        ] {
            let error = parse_time_ms(text).unwrap_err();
            assert!(error.contains(advice), "{text}: {error}");
        }
    }

    #[test]
    fn a_key_that_only_resembles_a_whole_float_is_unchanged() {
        for text in
            ["1.10", "007.0", "12e34", "+49.0", "1.0.0", "42.", "inf", "1.00000000000000001"]
        {
            assert_eq!(parse_whole_float(text, true), Ok(None), "{text}");
        }
        assert_eq!(parse_whole_float("4.2e1", false), Ok(Some(42)));
        for rounded in ["1.23457E+11", "1,23457E+11", "1E+11"] {
            assert!(parse_whole_float(rounded, true).is_err(), "{rounded}");
        }
    }
}
