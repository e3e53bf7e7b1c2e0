//! Parses and formats human-readable durations: `60s`, `1500ms`, `1h 30m`.

/// An hour, in ms.
pub const HOUR_MS: u64 = 60 * 60 * 1000;
/// A day, in ms.
pub const DAY_MS: u64 = 24 * HOUR_MS;

/// Parses a duration into whole ms.
///
/// # Errors
/// A message that says what is wrong.
pub fn parse_ms(text: &str) -> Result<u64, String> {
    let span = humantime::parse_duration(text).map_err(|error| format!("{text:?}: {error}"))?;
    match u64::try_from(span.as_millis()) {
        Ok(ms) if span.subsec_nanos() % 1_000_000 == 0 => Ok(ms),
        _ => Err(format!("{text:?} is not a whole number of milliseconds")),
    }
}

/// Formats `ms` in the largest unit of which it is a whole number: `31days`, `90m`.
pub fn format_ms(ms: u64) -> String {
    const UNITS: [(&str, u64); 5] =
        [("years", 31_557_600_000), ("days", DAY_MS), ("h", HOUR_MS), ("m", 60_000), ("s", 1_000)];
    match UNITS.into_iter().find(|(_, unit_ms)| ms > 0 && ms.is_multiple_of(*unit_ms)) {
        Some(("years", unit_ms)) if ms == unit_ms => "1year".to_owned(),
        Some(("days", unit_ms)) if ms == unit_ms => "1day".to_owned(),
        Some((unit, unit_ms)) => format!("{}{unit}", ms / unit_ms),
        None => format!("{ms}ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_round_trips_through_text() {
        for ms in [1, 1_500, 60_000, 5_400_005, 34_560_000_000, 31_557_600_000, 220_903_200_000] {
            assert_eq!(parse_ms(&format_ms(ms)), Ok(ms));
        }
        assert_eq!(parse_ms("1day 2h"), Ok(93_600_000));
        let texts = [86_400_000, 31 * 86_400_000, 5_400_000, 60_000, 1_500].map(format_ms);
        assert_eq!(texts, ["1day", "31days", "90m", "1m", "1500ms"]);
        for text in ["1us", "60", "soon", ""] {
            assert!(parse_ms(text).is_err(), "{text}");
        }
    }
}
