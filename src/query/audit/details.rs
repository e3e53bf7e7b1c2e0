//! Searches the JSON of an entry: for the values at a path, or for a substring.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;

use serde::Deserialize;
use serde_json::value::RawValue;

use tallykeep_machine::audit::json::{Token, Tokens, is_standard_field};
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

    /// Returns the canonical JSON of the first scalar at this path in an entry that satisfies `accepts`. Adds the cost of
    /// parsing to `rows_read`.
    pub(crate) fn find<'a>(
        &self,
        body: &'a str,
        accepts: Accepts<'_>,
        rows_read: &mut usize,
    ) -> Option<Cow<'a, str>> {
        *rows_read += body.len().div_ceil(BYTES_PER_ROW);
        let path = self.as_str();
        let mut tokens = Tokens(body.strip_prefix('{')?);
        while let Some(name) = tokens.next()?.decode_string() {
            if name == "details"
                && let Some(found) = find_in_value(&mut tokens.clone(), Some(path), accepts)
            {
                return Some(found);
            }
            let rest = match strip_name(path, &name) {
                Some(rest) if !is_standard_field(path) => Some(rest),
                _ => None,
            };
            if let Some(found) = find_in_value(&mut tokens, rest, accepts) {
                return Some(found);
            }
        }
        None
    }
}

type Accepts<'a> = &'a dyn Fn(&str) -> bool;

/// Returns the rest of `path` if it begins with the field `name`. Names may contain dots, as in OpenTelemetry, so `a.b`
/// leads into both `{"a":{"b":1}}` and `{"a.b":1}`.
fn strip_name<'a>(path: &'a str, name: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(name)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_prefix('.') }
}

/// Consumes one value, up to the first acceptable scalar at `path` in it. Without a path, only skips the value. Each level
/// of recursion shortens the path, which bounds the depth.
fn find_in_value<'a>(
    tokens: &mut Tokens<'a>,
    path: Option<&str>,
    accepts: Accepts<'_>,
) -> Option<Cow<'a, str>> {
    let mut depth = 0;
    loop {
        let token = tokens.next()?;
        let mut found = None;
        match (token.json, path) {
            ("{", Some(path)) => {
                while found.is_none()
                    && let Some(name) = tokens.next()?.decode_string()
                {
                    let rest = if path.is_empty() { None } else { strip_name(path, &name) };
                    found = find_in_value(tokens, rest, accepts);
                }
            }
            ("{" | "[", _) => depth += 1,
            ("}" | "]", _) => depth -= 1,
            (_, Some("")) => found = token.canonicalize().filter(|json| accepts(json)),
            _ => {}
        }
        if found.is_some() || depth <= 0 {
            return found;
        }
    }
}

/// Returns true if any decoded string value of an entry contains `text`.
pub(crate) fn contains_text(body: &str, text: &str) -> bool {
    let mut strings = Tokens(body).filter(|token| !token.is_name).filter_map(Token::decode_string);
    strings.any(|string| string.contains(text))
}

/// Validates an entry's JSON, and returns those of its indexed fields that are strings.
pub(crate) fn parse_terms(body: &[u8]) -> io::Result<Terms<Cow<'_, str>>> {
    let fields: BTreeMap<Text<'_>, &RawValue> = serde_json::from_slice(body)?;
    Ok(Field::ALL
        .map(|field| Tokens(fields.get(&Text(field.name().into()))?.get()).next()?.decode_string()))
}

/// A string that is borrowed if it has no escape sequences.
#[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) struct Text<'a>(#[serde(borrow)] pub(crate) Cow<'a, str>);

/// Converts an entry's body to text.
pub(crate) fn to_str(body: &[u8]) -> io::Result<&str> {
    simdutf8::basic::from_utf8(body).map_err(io::Error::other)
}

impl Scalar {
    /// Converts a JSON value: see [`Token::canonicalize`].
    pub fn parse(json: &str) -> Option<Self> {
        Tokens(json).next()?.canonicalize().map(|json| Self(json.into_owned()))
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
    fn a_json_path_into_entry_details_returns_the_scalar_in_canonical_form() {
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

    /// Returns the scalars at `path` in `value`. If `path` is `None`, returns every scalar in
    /// `value`.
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
        #![proptest_config(crate::seeded::config())]

        #[test]
        fn searching_the_raw_text_of_an_entry_finds_the_same_values_as_parsing_its_json(details in values(), other in values(), text in r#"[aé"\\:]{1,2}"#) {
            let entry = json!({"a": other, "details": details});
            let body = entry.to_string();
            let strings = scalars(&entry, None);
            let expected = strings.iter().any(|it| it.as_str().is_some_and(|it| it.contains(&text)));
            prop_assert_eq!(contains_text(&body, &text), expected);
            for names in [&["a"][..], &["a", "\""], &["a", "a", "a"]] {
                let path = DetailsPath::parse(&names.join(".")).unwrap();
                let expected = [scalars(&entry, Some(names)), scalars(&details, Some(names))].concat();
                for value in strings.iter().filter(|it| !it.is_null()) {
                    let json = value.to_string();
                    let found = path.find(&body, &|it| it == json, &mut 0);
                    prop_assert_eq!(found.is_some(), expected.contains(value));
                }
            }
        }
    }

    /// Returns whether a string value in `body` contains `text`. The search goes through `Filter`,
    /// so it also tests the fast path that rejects an entry by its raw bytes.
    fn contains_text(body: &str, text: &str) -> bool {
        let filter = crate::Filter { contains: Some(text.to_owned()), ..Default::default() };
        filter.accepts_content(body.as_bytes(), &filter.build_needles(), &mut 0).unwrap()
    }

    fn find(body: &str, path: &str) -> Option<String> {
        let found = DetailsPath::parse(path).unwrap().find(body, &|_| true, &mut 0);
        found.map(Cow::into_owned)
    }

    #[test]
    fn a_filter_on_entry_details_does_not_match_the_top_level_id_type_or_user_id() {
        let body = r#"{"id":"a","type":"t","userId":"u","details":{"type":1},"tenant":{"id":2}}"#;
        let found =
            ["id", "type", "userId", "tenant.id", "details.type"].map(|path| find(body, path));
        assert_eq!(
            found.each_ref().map(Option::as_deref),
            [None, Some("1"), None, Some("2"), Some("1")]
        );
    }

    #[test]
    fn substring_search_matches_unescaped_json_string_values_but_not_keys_or_numbers() {
        let body = r#"{"name":["\u0061b\n\"c\":",12],"x":{"y":"\ud83d\ude00\\"},"z":"end"}"#;
        for text in ["ab\n", "\"c\":", "😀\\", "en"] {
            assert!(contains_text(body, text), "{text}");
        }
        for text in ["name", "12", "u0061", "AB", "end\"", ","] {
            assert!(!contains_text(body, text), "{text}");
        }
    }
}
