//! Searches the JSON of an entry: for the values at a path, or for a substring.
//!
//! Entries were validated when they were logged, and contain no white space. So [`Tokens`] only has to find where each
//! value ends, and can stop at the first match. With `serde_json`, parsing took two thirds of the time of a count.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;

use memchr::memchr2;
use serde::Deserialize;
use serde_json::value::RawValue;

use tallykeep_machine::{Field, Terms};
use tallykeep_primitives::bounds::NAME_BYTES_MAX;
use tallykeep_primitives::error::{Error, Result};

use crate::bounds::BYTES_PER_ROW;

/// The names of nested fields, joined by dots. A path starts in `details` and also at the top of the entry, where the
/// events of other software keep their fields. It leads through every element of an array.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DetailsPath(String);

/// A JSON string, number or boolean in canonical form, so that equal values have equal text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scalar(pub(super) String);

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

    /// Returns the first scalar at this path in an entry that satisfies `accepts`. Adds the cost of parsing to `rows_read`.
    pub(crate) fn find(
        &self,
        body: &str,
        accepts: Accepts<'_>,
        rows_read: &mut usize,
    ) -> Option<Scalar> {
        *rows_read += body.len().div_ceil(BYTES_PER_ROW);
        let path = self.as_str();
        // Otherwise a search for `details.type` or `details.id` would match the entry's own.
        let is_standard = matches!(path, "id" | "timestamp")
            || Field::ALL.iter().any(|field| field.name() == path);
        let mut tokens = Tokens(body.strip_prefix('{')?);
        while let Some(name) = tokens.next_name() {
            if name == "details"
                && let Some(found) = tokens.clone().find_in_value(Some(path), accepts)
            {
                return Some(found);
            }
            let rest = strip_name(path, &name).filter(|_| !is_standard);
            if let Some(found) = tokens.find_in_value(rest, accepts) {
                return Some(found);
            }
        }
        None
    }
}

type Accepts<'a> = &'a dyn Fn(&Scalar) -> bool;

/// Returns the rest of `path` if it begins with the field `name`. Names may contain dots, as in OpenTelemetry, so `a.b`
/// leads into both `{"a":{"b":1}}` and `{"a.b":1}`.
fn strip_name<'a>(path: &'a str, name: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(name)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_prefix('.') }
}

/// Splits compact JSON into brackets, names and scalars, and omits commas and colons.
#[derive(Clone)]
struct Tokens<'a>(&'a str);

impl<'a> Iterator for Tokens<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let json = if let [b',' | b':', ..] = self.0.as_bytes() { &self.0[1..] } else { self.0 };
        let (bytes, mut end) = (json.as_bytes(), 1);
        match bytes.first()? {
            b'{' | b'}' | b'[' | b']' => {}
            b'"' => loop {
                end += memchr2(b'"', b'\\', bytes.get(end..)?)? + 1;
                if bytes[end - 1] == b'"' {
                    break;
                }
                end += 1;
            },
            _ => end += bytes[1..].iter().position(|byte| matches!(byte, b',' | b']' | b'}'))?,
        }
        self.0 = &json[end..];
        Some(&json[..end])
    }
}

impl<'a> Tokens<'a> {
    /// Consumes the name of the next field, or the end of the object.
    fn next_name(&mut self) -> Option<Cow<'a, str>> {
        decode_string(self.next()?)
    }

    /// Consumes one value, up to the first acceptable scalar at `path` in it. Without a path, only skips the value. Each
    /// level of recursion shortens the path, which bounds the depth.
    fn find_in_value(&mut self, path: Option<&str>, accepts: Accepts<'_>) -> Option<Scalar> {
        let mut depth = 0;
        loop {
            let token = self.next()?;
            let mut found = None;
            match (token, path) {
                ("{", Some(path)) => {
                    while found.is_none()
                        && let Some(name) = self.next_name()
                    {
                        let rest = strip_name(path, &name).filter(|_| !path.is_empty());
                        found = self.find_in_value(rest, accepts);
                    }
                }
                ("{" | "[", _) => depth += 1,
                ("}" | "]", _) => depth -= 1,
                (_, Some("")) => found = Scalar::parse(token).filter(accepts),
                _ => {}
            }
            if found.is_some() || depth <= 0 {
                return found;
            }
        }
    }
}

/// Decodes a token if it is a string.
fn decode_string(token: &str) -> Option<Cow<'_, str>> {
    let text = token.strip_prefix('"')?.strip_suffix('"')?;
    let is_escaped = text.bytes().any(|byte| byte == b'\\');
    // Half of a surrogate pair is not text, and stays escaped.
    let decoded = if is_escaped { serde_json::from_str(token).ok() } else { None };
    Some(decoded.map_or(Cow::Borrowed(text), Cow::Owned))
}

/// Returns true if any decoded string value of an entry contains `text`.
pub(crate) fn contains_text(body: &str, text: &str) -> bool {
    let mut tokens = Tokens(body);
    while let Some(token) = tokens.next() {
        let is_name = tokens.0.starts_with(':');
        if !is_name && decode_string(token).is_some_and(|string| string.contains(text)) {
            return true;
        }
    }
    false
}

/// Validates an entry's JSON, and returns those of its indexed fields that are strings.
pub(crate) fn parse_terms(body: &[u8]) -> io::Result<Terms<Cow<'_, str>>> {
    let fields: BTreeMap<Text<'_>, &RawValue> = serde_json::from_slice(body)?;
    Ok(Field::ALL.map(|field| decode_string(fields.get(&Text(field.name().into()))?.get())))
}

/// A string that is borrowed if it has no escape sequences.
#[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) struct Text<'a>(#[serde(borrow)] pub(crate) Cow<'a, str>);

/// Converts an entry's body to text.
pub(crate) fn to_str(body: &[u8]) -> io::Result<&str> {
    str::from_utf8(body).map_err(io::Error::other)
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
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_path_leads_to_a_scalar_in_its_one_spelling() {
        for (details, expected) in [
            (r#"{"a":{"b":"\u00e9\/\n"}}"#, Some(r#""é/\n""#)),
            (r#"{"a":{"c":1},"a.b":10.50}"#, Some("10.5")),
            (r#"{"\u0061":{"b":1e3}}"#, Some("1000")),
            (r#"{"a":{"b":9007199254740993}}"#, Some("9007199254740993")),
            (r#"{"a":{"b":1e999}}"#, Some("1e999")),
            (r#"{"a":{"b":-0.0}}"#, Some("0")),
            (r#"{"a":{"b":false}}"#, Some("false")),
            (r#"{"a":{"b":null}}"#, None),
            (r#"{"a":{"b":[null,[1],2]}}"#, Some("1")),
            (r#"{"a":[1e999,{"c":1},[{"b":2}]]}"#, Some("2")),
            (r#"{"ab":1,"":{"b":1}}"#, None),
            (r#"{"a":"b"}"#, None),
        ] {
            for body in [details.to_owned(), format!(r#"{{"details":{details}}}"#)] {
                assert_eq!(find(&body, "a.b").as_deref(), expected, "{body}");
            }
        }
    }

    /// Returns the scalars at `path` in a parsed value, or all of them if there is no path.
    fn scalars<'a>(value: &'a Value, path: Option<&[&str]>) -> Vec<&'a Value> {
        match (value, path) {
            (Value::Array(all), _) => all.iter().flat_map(|it| scalars(it, path)).collect(),
            (Value::Object(all), None) => all.values().flat_map(|it| scalars(it, None)).collect(),
            (Value::Object(all), Some([name, rest @ ..])) => {
                all.get(*name).map_or(Vec::new(), |it| scalars(it, Some(rest)))
            }
            (Value::Object(_), _) | (_, Some([_, ..])) => Vec::new(),
            _ => vec![value],
        }
    }

    fn values() -> impl Strategy<Value = Value> {
        let text = r#"[aé"\\:,\]}{]{0,3}"#.prop_map(Value::from);
        let leaf = prop_oneof![text, (0..2).prop_map(Value::from), Just(Value::Null)];
        leaf.prop_recursive(4, 40, 4, |inner| {
            let array = prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from);
            let object =
                prop::collection::vec((r#"[a"]?"#, inner), 0..4).prop_map(Value::from_iter);
            prop_oneof![array, object]
        })
    }

    proptest! {
        #[test]
        fn searches_agree_with_a_json_parser(details in values(), other in values(), text in r#"[aé"\\:]{1,2}"#) {
            let entry = json!({"a": other, "details": details});
            let (body, strings) = (entry.to_string(), scalars(&entry, None));
            let expected = strings.iter().any(|it| it.as_str().is_some_and(|it| it.contains(&text)));
            prop_assert_eq!(contains_text(&body, &text), expected);
            for names in [&["a"][..], &["a", "\""], &["a", "a", "a"]] {
                let path = DetailsPath::parse(&names.join(".")).unwrap();
                let expected = [scalars(&entry, Some(names)), scalars(&details, Some(names))].concat();
                for value in strings.iter().filter(|it| !it.is_null()) {
                    let json = value.to_string();
                    let found = path.find(&body, &|it| it.0 == json, &mut 0);
                    prop_assert_eq!(found.is_some(), expected.contains(value));
                }
            }
        }
    }

    /// Searches through a filter, which first looks for the bytes of the text.
    fn contains_text(body: &str, text: &str) -> bool {
        let filter = crate::Filter { contains: Some(text.to_owned()), ..Default::default() };
        filter.accepts_content(body.as_bytes(), &filter.build_needles(), &mut 0).unwrap()
    }

    fn find(body: &str, path: &str) -> Option<String> {
        let found = DetailsPath::parse(path).unwrap().find(body, &|_| true, &mut 0);
        found.map(|Scalar(json)| json)
    }

    #[test]
    fn a_path_does_not_match_the_standard_fields() {
        let body = r#"{"id":"a","type":"t","userId":"u","details":{"type":1},"tenant":{"id":2}}"#;
        let found =
            ["id", "type", "userId", "tenant.id", "details.type"].map(|path| find(body, path));
        assert_eq!(
            found.each_ref().map(Option::as_deref),
            [None, Some("1"), None, Some("2"), Some("1")]
        );
    }

    #[test]
    fn a_substring_is_found_only_in_decoded_string_values() {
        let body = r#"{"name":["\u0061b\n\"c\":",12],"x":{"y":"\ud83d\ude00\\"},"z":"end"}"#;
        for text in ["ab\n", "\"c\":", "😀\\", "en"] {
            assert!(contains_text(body, text), "{text}");
        }
        for text in ["name", "12", "u0061", "AB", "end\"", ","] {
            assert!(!contains_text(body, text), "{text}");
        }
    }
}
