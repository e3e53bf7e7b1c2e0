//! Deserializers for optional fields of requests.
//!
//! A null or an empty list usually comes from an unset variable, or is meant to remove something. Treating it as an
//! omitted field would widen a read or a deletion, or ignore a change. So a request accepts null only where a response
//! uses it with the same meaning, such as an `expiresTime` of "never". Stored values are not checked.

use schemars::JsonSchema;
use serde::de::{Deserialize, Deserializer, Error};
use serde::{Serialize, Serializer};

/// Excludes null from both the parser and the schema of an `Option<T>`: `#[serde(default, with = "NotNull::<T>")]`.
#[derive(Debug, JsonSchema)]
#[schemars(inline, description = "")]
pub struct NotNull<T>(pub T);

impl<'de, T: Serialize + Deserialize<'de>> NotNull<T> {
    /// Serializes the field like any other `Option`.
    ///
    /// # Errors
    /// Any error of `serializer`.
    pub fn serialize<S: Serializer>(value: &Option<T>, serializer: S) -> Result<S::Ok, S::Error> {
        value.serialize(serializer)
    }

    /// Deserializes the field.
    ///
    /// # Errors
    /// See [`not_null`].
    pub fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
        not_null(deserializer)
    }
}

/// Deserializes a field that may be omitted, but must not be null.
///
/// # Errors
/// If the value is null, or not a valid `T`.
pub fn not_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let is_input = deserializer.is_human_readable();
    match Option::deserialize(deserializer)? {
        None if is_input => {
            Err(D::Error::custom("must not be null: give a value, or omit the field"))
        }
        value => Ok(value),
    }
}

/// Deserializes a list or a map that may be omitted, but must not be empty.
///
/// # Errors
/// If the value is empty, or not a valid `T`.
pub fn not_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default + PartialEq>(
    deserializer: D,
) -> Result<T, D::Error> {
    let is_input = deserializer.is_human_readable();
    let value = T::deserialize(deserializer)?;
    if is_input && value == T::default() {
        return Err(D::Error::custom("must not be empty: give a value, or omit the field"));
    }
    Ok(value)
}
