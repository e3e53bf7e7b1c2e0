//! Calendar months in UTC.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use chrono::{DateTime, Datelike, NaiveDate, NaiveTime};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A calendar month in UTC, from 1970 to 9999. Its text is `2026-12`, and its binary encoding is the number of months since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Month(u32);

impl Month {
    const LAST: Self = Self((9999 - 1970) * 12 + 11);

    /// Returns the month of `at_ms`, in ms since the Unix epoch, or the last month if that time is later.
    pub fn containing(at_ms: u64) -> Self {
        let time = i64::try_from(at_ms).ok().and_then(DateTime::from_timestamp_millis);
        time.and_then(|time| Self::from_date(time.date_naive())).unwrap_or(Self::LAST)
    }

    /// Returns the first moment of the month, in ms since the Unix epoch.
    pub fn start_ms(self) -> u64 {
        self.first_date().and_time(NaiveTime::MIN).and_utc().timestamp_millis().cast_unsigned()
    }

    /// Returns the first moment of the next month, in ms since the Unix epoch.
    pub fn end_ms(self) -> u64 {
        Self(self.0 + 1).start_ms()
    }

    fn from_date(date: NaiveDate) -> Option<Self> {
        let years = u32::try_from(date.year() - 1970).ok()?;
        Some(Self(years * 12 + date.month0())).filter(|month| *month <= Self::LAST)
    }

    fn first_date(self) -> NaiveDate {
        let year = 1970 + (self.0 / 12).cast_signed();
        NaiveDate::from_ymd_opt(year, self.0 % 12 + 1, 1).expect("the year is at most 10000")
    }
}

impl FromStr for Month {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let date = format!("{text}-1").parse().ok();
        date.and_then(Self::from_date).ok_or_else(|| "expected a month such as 2026-12".to_owned())
    }
}

impl fmt::Display for Month {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:02}", 1970 + self.0 / 12, self.0 % 12 + 1)
    }
}

impl Serialize for Month {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match serializer.is_human_readable() {
            true => serializer.collect_str(self),
            false => self.0.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Month {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match deserializer.is_human_readable() {
            true => String::deserialize(deserializer)?.parse().map_err(D::Error::custom),
            false => Ok(Self(u32::deserialize(deserializer)?).min(Self::LAST)),
        }
    }
}

impl JsonSchema for Month {
    fn schema_name() -> Cow<'static, str> {
        "Month".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "string", "pattern": "^(19[7-9][0-9]|[2-9][0-9]{3})-(0[1-9]|1[0-2])$"})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_month_contains_its_bounds_and_is_parsed_from_its_text() {
        for month in (0..=Month::LAST.0).step_by(7).map(Month) {
            assert_eq!(month.to_string().parse(), Ok(month));
            assert_eq!(Month::containing(month.start_ms()), month);
            assert_eq!(Month::containing(month.end_ms() - 1), month);
        }
        let december: Month = "2026-12".parse().unwrap();
        assert_eq!(
            (december.start_ms(), december.end_ms()),
            (1_796_083_200_000, 1_798_761_600_000)
        );
        assert_eq!(Month::containing(u64::MAX).to_string(), "9999-12");
    }

    #[test]
    fn other_text_is_no_month() {
        for text in ["", "2026", "2026-13", "2026-00", "2026-12-31", "12-2026", "26-12", "1969-12"]
        {
            assert!(text.parse::<Month>().is_err(), "{text}");
        }
    }
}
