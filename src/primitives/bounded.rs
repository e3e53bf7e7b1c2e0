//! Input types with bounds. Each type defines its bounds, the error for a value outside of them, and its JSON Schema.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use derive_more::Deref;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Deserializer, Error, Unexpected, Visitor};
use serde::{Deserialize, Serialize};

use crate::bounds::{
    NAME_BYTES_MAX, REQUESTS_MAX, RESERVATION_TTL_MS_MAX, TIME_MS_MAX, WINDOW_MS_MAX, WINDOW_MS_MIN,
};

/// The number of requests that a limit allows, or the cost of a check.
pub type Requests = Integer<0, REQUESTS_MAX>;
/// The window of a limit, in ms.
pub type WindowMs = Integer<WINDOW_MS_MIN, WINDOW_MS_MAX>;
/// The lifetime of a reservation, in ms.
pub type TtlMs = Integer<1, RESERVATION_TTL_MS_MAX>;
/// The timestamp of an audit entry, in ms since the Unix epoch. Unlike a [`TimeMs`], it may look like seconds, because an
/// imported entry keeps its timestamp.
pub type EntryTimeMs = Integer<0, TIME_MS_MAX>;

/// An integer from `MIN` to `MAX`. It must be written as an integer: `1.0` is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(inline, description = "", with = "serde_json::Value")]
#[schemars(extend("type" = "integer", "minimum" = MIN, "maximum" = MAX))]
pub struct Integer<const MIN: u64, const MAX: u64>(u64);

impl<const MIN: u64, const MAX: u64> Integer<MIN, MAX> {
    /// Returns the value.
    pub fn get(self) -> u64 {
        self.0
    }

    /// Checks and converts a number.
    ///
    /// # Errors
    /// A message with the expected range, if the number is out of bounds.
    pub fn new(number: u64) -> Result<Self, String> {
        match (MIN..=MAX).contains(&number) {
            true => Ok(Self(number)),
            false => Err(format!("expected an integer from {MIN} to {MAX}")),
        }
    }

    /// Deserializes an optional `u64` within the bounds, for `#[serde(deserialize_with)]`.
    ///
    /// # Errors
    /// See [`Self::deserialize_u64`].
    pub fn deserialize_opt<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<u64>, D::Error> {
        match deserializer.is_human_readable() {
            true => Ok(Option::<Self>::deserialize(deserializer)?.map(Self::get)),
            false => Option::deserialize(deserializer),
        }
    }

    /// Deserializes an optional list of integers within the bounds, for `#[serde(deserialize_with)]`.
    ///
    /// # Errors
    /// See [`Self::deserialize_u64`].
    pub fn deserialize_opt_list<'de, D, T, L>(deserializer: D) -> Result<Option<L>, D::Error>
    where
        D: Deserializer<'de>,
        T: TryFrom<u64, Error: fmt::Display>,
        L: Deserialize<'de> + IntoIterator<Item = T> + FromIterator<T>,
    {
        if !deserializer.is_human_readable() {
            return Option::deserialize(deserializer);
        }
        let convert = |number: Self| T::try_from(number.0).map_err(D::Error::custom);
        let list = Option::<Vec<Self>>::deserialize(deserializer)?;
        list.map(|list| list.into_iter().map(convert).collect()).transpose()
    }

    /// Deserializes a `u64` within the bounds, for `#[serde(deserialize_with)]`.
    ///
    /// # Errors
    /// If the value is not an integer, or out of bounds. Stored values are not checked again, so they stay readable if
    /// the bounds change.
    pub fn deserialize_u64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        match deserializer.is_human_readable() {
            true => deserializer.deserialize_u64(RangeVisitor::<MIN, MAX>),
            false => u64::deserialize(deserializer),
        }
    }
}

impl<const MIN: u64, const MAX: u64> FromStr for Integer<MIN, MAX> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // `u64::MAX` is out of all bounds.
        Self::new(text.parse().unwrap_or(u64::MAX))
    }
}

impl<'de, const MIN: u64, const MAX: u64> Deserialize<'de> for Integer<MIN, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::deserialize_u64(deserializer).map(Self)
    }
}

struct RangeVisitor<const MIN: u64, const MAX: u64>;

impl<const MIN: u64, const MAX: u64> Visitor<'_> for RangeVisitor<MIN, MAX> {
    type Value = u64;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "an integer from {MIN} to {MAX}")
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<u64, E> {
        match (MIN..=MAX).contains(&value) {
            true => Ok(value),
            false => Err(E::invalid_value(Unexpected::Unsigned(value), &self)),
        }
    }

    // TOML's integers are signed.
    fn visit_i64<E: Error>(self, value: i64) -> Result<u64, E> {
        match u64::try_from(value) {
            Ok(value) => self.visit_u64(value),
            Err(_) => Err(E::invalid_value(Unexpected::Signed(value), &self)),
        }
    }
}

/// A time in ms since the Unix epoch, other than one in [`Self::SECONDS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(inline, description = "", with = "EntryTimeMs")]
pub struct TimeMs(u64);

impl TimeMs {
    /// The numbers that are rejected as a mistaken unit. As ms, they would be early in 1970. As seconds, they are in the
    /// years 2001 to 2286.
    pub const SECONDS: Range<u64> = 1_000_000_000..10_000_000_000;

    /// Returns the time in ms since the Unix epoch.
    pub fn get(self) -> u64 {
        self.0
    }

    /// Checks and converts a number.
    ///
    /// # Errors
    /// A message that says what is expected.
    pub fn new(ms: u64) -> Result<Self, String> {
        if Self::SECONDS.contains(&ms) {
            return Err(format!(
                "{ms} looks like seconds: expected milliseconds since the Unix epoch"
            ));
        }
        EntryTimeMs::new(ms).map(|_| Self(ms))
    }

    /// Deserializes an optional time as a `u64`, for `#[serde(deserialize_with)]`.
    ///
    /// # Errors
    /// If the value is not a valid time. Stored values are not checked again.
    pub fn deserialize_opt<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<u64>, D::Error> {
        Ok(Option::<Self>::deserialize(deserializer)?.map(Self::get))
    }
}

impl<'de> Deserialize<'de> for TimeMs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let is_input = deserializer.is_human_readable();
        let ms = EntryTimeMs::deserialize_u64(deserializer)?;
        if is_input { Self::new(ms).map_err(D::Error::custom) } else { Ok(Self(ms)) }
    }
}

/// A name that a client chooses: 1 to [`NAME_BYTES_MAX`] bytes of UTF-8 without control characters.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Deref,
)]
#[serde(try_from = "Cow<'_, str>")]
#[schemars(inline, description = "", schema_with = "name_schema")]
#[deref(forward)]
pub struct Name(String);

impl Name {
    /// Deserializes an optional `String` that is a valid name, for `#[serde(deserialize_with)]`.
    ///
    /// # Errors
    /// If the text is not a valid name. Stored texts are not checked again.
    pub fn deserialize_opt<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<String>, D::Error> {
        match deserializer.is_human_readable() {
            true => Ok(Option::<Self>::deserialize(deserializer)?.map(String::from)),
            false => Option::deserialize(deserializer),
        }
    }

    /// Checks that a text is a valid name.
    ///
    /// # Errors
    /// A message that says what is expected.
    pub fn check(text: &str) -> Result<(), String> {
        if text.is_empty() || text.len() > NAME_BYTES_MAX {
            return Err(format!("expected a string of 1 to {NAME_BYTES_MAX} bytes"));
        }
        let is_printable_ascii =
            text.bytes().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
        if !is_printable_ascii && text.chars().any(char::is_control) {
            return Err("expected a string without control characters".to_owned());
        }
        Ok(())
    }
}

impl TryFrom<Cow<'_, str>> for Name {
    type Error = String;

    fn try_from(text: Cow<'_, str>) -> Result<Self, String> {
        Self::check(&text)?;
        Ok(Self(text.into_owned()))
    }
}

impl FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::try_from(Cow::Borrowed(text))
    }
}

impl From<Name> for String {
    fn from(Name(text): Name) -> Self {
        text
    }
}

/// The schema allows some strings that [`Name::check`] rejects. It limits characters rather than bytes, and it
/// allows non-ASCII control characters, because the regular expressions of PHP, Ruby and Go have no common syntax
/// for them.
fn name_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "string", "minLength": 1, "maxLength": NAME_BYTES_MAX,
        "pattern": r"^[^\x00-\x1f\x7f]*$",
    })
}
