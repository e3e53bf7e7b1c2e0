//! Envoy's descriptors, and which policies apply to them.
//!
//! A descriptor is a list of keys with values, such as `path=/login, remote_address=10.0.0.1`. The type of its policy
//! consists of the domain and the keys: `edge/path/remote_address`. A type can also require a value,
//! `edge/path=%2Flogin/remote_address`, or a pattern, `edge/path=%2Fapi%2F*`. The values that the type does not fix
//! form the identifier, so each is counted separately. After `==`, all values that match a pattern share one count.
//!
//! Keys and values are bytes: Envoy copies them from requests.

mod tree;

use std::fmt::Write;

use sha2::{Digest, Sha256};

use crate::bounded::Name;
use crate::calendar::Period;
use crate::limit::Limit;

pub use tree::{Entry, PolicyMatch, Tree};

/// The identifier under which Envoy descriptors are counted if their policy has a single count for all of them.
pub const SHARED_IDENTIFIER: &str = "all";

/// The `type` of a policy for Envoy descriptors: a domain, followed by keys with optional values.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub struct DescriptorType(String);

impl DescriptorType {
    /// Creates the type for a domain, without keys.
    pub fn from_domain(domain: &[u8]) -> Self {
        Self(escape(domain))
    }

    /// Appends a key that matches any value.
    #[must_use]
    pub fn with_key(self, key: &[u8]) -> Self {
        Self(self.0 + "/" + &escape(key))
    }

    /// Appends a key that must match `value`, in which `*` matches any bytes. With `is_shared`, all matching values
    /// share one count.
    #[must_use]
    pub fn with_value(self, key: &[u8], value: &[u8], is_shared: bool) -> Self {
        let sign = if is_shared { "==" } else { "=" };
        Self(format!("{}{sign}{}", self.with_key(key), escape(value)))
    }

    /// Returns the prefix of all types that extend this one.
    pub fn prefix(&self) -> String {
        format!("{self}/")
    }
}

/// Checks that no value in a type starts with an unescaped `/`, as in `web/path=/login`.
///
/// # Errors
/// A message that says what is expected.
pub fn check_type(type_: &str) -> Result<(), &'static str> {
    match type_.split_once('/') {
        Some((_, keys)) if keys.contains("=/") => Err("after =, expected a value, with %2F for /"),
        _ => Ok(()),
    }
}

/// Returns true if a policy type requires a specific value or pattern for any descriptor key, as in `domain/key=value`.
pub fn constrains_values(type_: &str) -> bool {
    type_.split('/').skip(1).any(|key| key.contains('='))
}

/// Returns the identifier under which an Envoy descriptor is counted. `values` are the descriptor's values that the
/// policy counts separately. A single value is not escaped; several are escaped and joined by `/`.
pub fn to_identifier(values: &[&[u8]]) -> String {
    match values {
        [] => SHARED_IDENTIFIER.to_owned(),
        [value] => name_or_hash(value),
        _ => {
            let escaped: Vec<_> = values.iter().map(|value| escape(value)).collect();
            name_or_hash(escaped.join("/").as_bytes())
        }
    }
}

/// Converts bytes into a valid [`Name`]: the bytes themselves if they are valid, and otherwise their SHA-256 in
/// hexadecimal digits.
pub fn name_or_hash(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) if Name::check(text).is_ok() => text.to_owned(),
        _ => hex::encode(Sha256::digest(bytes)),
    }
}

/// The units of time of Envoy's limits, with their numbers in `envoy.type.v3.RateLimitUnit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// 1 s
    Second = 1,
    /// 60 s
    Minute = 2,
    /// 60 minutes
    Hour = 3,
    /// A day of the calendar, in UTC.
    Day = 4,
    /// A month of the calendar, in UTC.
    Month = 5,
    /// 365 days
    Year = 6,
    /// 7 days
    Week = 7,
}

impl Unit {
    const ALL: [Self; 7] =
        [Self::Second, Self::Minute, Self::Hour, Self::Day, Self::Month, Self::Year, Self::Week];

    /// Returns the unit with this protobuf number, if any.
    pub fn from_number(number: i32) -> Option<Self> {
        Self::ALL.into_iter().find(|unit| *unit as i32 == number)
    }

    /// Returns the unit with this name, such as `minute`, if any.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|unit| format!("{unit:?}").eq_ignore_ascii_case(name))
    }

    /// Returns the unit that equals the limit's window, if any.
    pub fn from_limit(limit: &Limit) -> Option<Self> {
        Self::ALL.into_iter().find(|unit| match limit.period {
            Some(_) => unit.period() == limit.period,
            None => unit.window_ms() == limit.window_ms,
        })
    }

    /// Returns a limit of `requests` per unit.
    pub fn to_limit(self, requests: u64) -> Limit {
        match self.period() {
            Some(period) => Limit { period: Some(period), ..Limit::new(requests, 0) },
            None => Limit::new(requests, self.window_ms()),
        }
    }

    fn period(self) -> Option<Period> {
        match self {
            Self::Day => Some(Period::Day),
            Self::Month => Some(Period::Month),
            _ => None,
        }
    }

    /// Returns the unit's length, in which a month has 30 days.
    pub fn window_ms(self) -> u64 {
        const DAY_MS: u64 = 24 * 60 * 60 * 1000;
        match self {
            Self::Second => 1000,
            Self::Minute => 60 * 1000,
            Self::Hour => 60 * 60 * 1000,
            Self::Day => DAY_MS,
            Self::Week => 7 * DAY_MS,
            Self::Month => 30 * DAY_MS,
            Self::Year => 365 * DAY_MS,
        }
    }
}

/// Percent-encodes separators, `%`, and bytes that are not allowed in a name.
fn escape(bytes: &[u8]) -> String {
    fn encode(bytes: &[u8], text: &mut String) {
        for byte in bytes {
            write!(text, "%{byte:02X}").expect("writing to a String cannot fail");
        }
    }
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for one in chunk.valid().chars() {
            match matches!(one, '%' | '/' | '=') || one.is_control() {
                true => encode(one.encode_utf8(&mut [0; 4]).as_bytes(), &mut text),
                false => text.push(one),
            }
        }
        encode(chunk.invalid(), &mut text);
    }
    text
}

/// Undoes [`escape`]. A `%` without two digits stands for itself.
fn unescape(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_envoy_time_unit_round_trips_through_its_enum_number_and_through_a_limit() {
        for unit in Unit::ALL {
            assert_eq!(Unit::from_number(unit as i32), Some(unit));
            assert_eq!(Unit::from_limit(&unit.to_limit(7)), Some(unit));
        }
        assert_eq!(Unit::from_name("MINUTE"), Some(Unit::Minute));
        assert_eq!((Unit::from_name("unknown"), Unit::from_number(0)), (None, None));
        assert_eq!(Unit::from_limit(&Limit::new(1, 5000)), None);
    }

    #[test]
    fn different_envoy_descriptors_map_to_different_policy_types() {
        let edge = || DescriptorType::from_domain(b"edge");
        let login = edge().with_value(b"path", b"/login?a=b", false).with_key(b"remote_address");
        assert_eq!(login.to_string(), "edge/path=%2Flogin?a%3Db/remote_address");
        assert_ne!(edge().with_value(b"a", b"b", false), edge().with_key(b"a=b"));
        assert_ne!(edge().with_value(b"a", b"=*", false), edge().with_value(b"a", b"*", true));
        assert_ne!(edge().with_key(b"a/b"), edge().with_key(b"a").with_key(b"b"));
    }

    #[test]
    fn distinct_descriptor_values_get_distinct_valid_identifiers() {
        assert_eq!(to_identifier(&[b"/health"]), "/health");
        assert_eq!(to_identifier(&[b"/health", "zoë".as_bytes()]), "%2Fhealth/zoë");
        let long = [b'x'; 600];
        let longer = [b'x'; 601];
        let values: [&[u8]; 12] = [
            b"", b"a", b"a/", b"/a", b"%2Fa", b"%", b"\t", b"\xfe", b"\xff", b"%FF", &long, &longer,
        ];
        let mut seen = std::collections::BTreeSet::new();
        for first in values {
            assert_eq!(unescape(&escape(first)), first);
            let pairs = values.map(|second| (2, to_identifier(&[first, second])));
            for (count, one) in pairs.into_iter().chain([(1, to_identifier(&[first]))]) {
                assert_eq!(Name::check(&one), Ok(()), "{one}");
                assert!(seen.insert((count, one.clone())), "{one}");
            }
        }
    }
}
