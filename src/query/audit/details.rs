//! Values in an entry's `details`. They are not indexed, so they are read from the entry's JSON.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;

use serde_json::value::RawValue;

use tallykeep_primitives::bounds::NAME_BYTES_MAX;
use tallykeep_primitives::error::{Error, Result};

use super::filter::Text;

/// The path of a value in `details`: the names of nested fields, joined by dots.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DetailsPath(String);

/// A JSON string, number or boolean in canonical form, so that equal values have equal text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scalar(String);

impl DetailsPath {
    /// Parses a path such as `order.id`.
    ///
    /// # Errors
    /// `invalid_field` if it is too long, or if a name is empty.
    pub fn parse(text: &str) -> Result<Self> {
        if text.len() > NAME_BYTES_MAX || text.split('.').any(str::is_empty) {
            let message = format!(
                "details: a path must be names joined by dots, with at most {NAME_BYTES_MAX} bytes"
            );
            return Err(Error::invalid_field(message));
        }
        Ok(Self(text.to_owned()))
    }

    /// Returns the path as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the number of path segments, which bounds how often [`Self::find`] parses each byte.
    pub(crate) fn depth(&self) -> usize {
        self.0.split('.').count()
    }

    /// Returns the scalar at this path in `details`, if there is one.
    pub(crate) fn find(&self, details: Option<&RawValue>) -> io::Result<Option<Scalar>> {
        details.map_or(Ok(None), |details| find(details, &self.0))
    }
}

/// Returns the scalar at `path`. Field names may contain dots, as in OpenTelemetry, so `a.b` matches `{"a":{"b":1}}` or
/// else `{"a.b":1}`.
fn find(object: &RawValue, path: &str) -> io::Result<Option<Scalar>> {
    if !object.get().starts_with('{') {
        return Ok(None);
    }
    let fields: BTreeMap<Text<'_>, &RawValue> = serde_json::from_str(object.get())?;
    for (Text(name), value) in fields {
        let found = match path.strip_prefix(&*name) {
            Some("") => Scalar::parse(value.get()),
            Some(rest) if rest.starts_with('.') => find(value, &rest[1..])?,
            _ => None,
        };
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

impl Scalar {
    /// Converts a JSON value. `None` for null, an array, an object, and a string with half a surrogate pair.
    ///
    /// Integers are exact at any length. Other numbers are rounded to 64 bits, so `10.50` is `10.5`, and `1e3` is `1000`.
    pub fn parse(json: &str) -> Option<Self> {
        let json: Cow<'_, str> = match json.as_bytes().first()? {
            b'n' | b'[' | b'{' => return None,
            b'"' if json.contains('\\') => {
                return serde_json::from_str::<String>(json)
                    .ok()
                    .map(|text| Self::from_string(&text));
            }
            b'-' | b'0'..=b'9' if json.contains(['.', 'e', 'E']) => {
                let number = json.parse::<f64>().ok().filter(|number| number.is_finite());
                number.map_or(json.into(), |number| number.to_string().into())
            }
            _ => json.into(),
        };
        Some(Self(if json == "-0" { "0".to_owned() } else { json.into_owned() }))
    }

    /// Creates a string scalar.
    pub(crate) fn from_string(text: &str) -> Self {
        Self(serde_json::Value::from(text).to_string())
    }

    /// Returns the value as JSON text.
    pub fn as_json(&self) -> &str {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_leads_to_a_scalar_in_its_one_spelling() {
        for (details, expected) in [
            (r#"{"a":{"b":"\u00e9\/\n"}}"#, Some(r#""é/\n""#)),
            (r#"{"a":{"c":1},"a.b":10.50}"#, Some("10.5")),
            (r#"{"a.b":1,"\u0061":{"b":1e3}}"#, Some("1000")),
            (r#"{"a":{"b":9007199254740993}}"#, Some("9007199254740993")),
            (r#"{"a":{"b":1e999}}"#, Some("1e999")),
            (r#"{"a":{"b":-0.0}}"#, Some("0")),
            (r#"{"a":{"b":false}}"#, Some("false")),
            (r#"{"a":{"b":null}}"#, None),
            (r#"{"a":{"b":[1]}}"#, None),
            (r#"{"a":[{"b":1}],"ab":1,"":{"b":1}}"#, None),
            (r#"{"a":"b"}"#, None),
        ] {
            let found = find(serde_json::from_str(details).unwrap(), "a.b").unwrap();
            assert_eq!(found.as_ref().map(Scalar::as_json), expected, "{details}");
        }
    }
}
