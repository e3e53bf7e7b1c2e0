//! Searches the JSON of an entry: for the values at a path, or for a substring.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::Deserialize;
use serde_json::value::RawValue;

use tallykeep_machine::audit::json::{Tokens, is_standard_field};
use tallykeep_machine::{Field, IndexedFields};
use tallykeep_primitives::altered::{BILLED, original_name};
use tallykeep_primitives::bounds::NAME_BYTES_MAX;
use tallykeep_primitives::error::{Error, Result};

use crate::bounds::BYTES_PER_ROW;

/// The names of nested fields, joined by dots. A path starts in `details` and also at the top of the entry, where the
/// events of other software keep their fields. It leads through every element of an array, and finds a renamed
/// field by both of its names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DetailsPath(String);

/// A JSON string, number or boolean in canonical form, so that equal values have equal text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scalar(pub(super) String);

impl DetailsPath {
    /// Parses a path such as `order.id`.
    ///
    /// # Errors
    /// `invalid_field` if it is empty or too long, or if it looks like another syntax, which would silently match nothing.
    pub fn parse(text: &str) -> Result<Self> {
        // These are the beginnings of a jq path and a JSON Pointer, and the rest of `!=`, `<=` and `>=`.
        let is_foreign = text.starts_with(['.', '/']) || text.ends_with(['.', '!', '<', '>']);
        if is_foreign || !(1..=NAME_BYTES_MAX).contains(&text.len()) {
            return Err(Error::invalid_field(format!(
                "details: a path must be names joined by dots, such as order.id, with at most {NAME_BYTES_MAX} \
                 bytes; there are no ranges, and exclude.details omits values"
            )));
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
        // Clients can spell any path in several ways, but cannot write this very field.
        let is_billed = path.strip_prefix(BILLED).is_some_and(|rest| rest.starts_with('.'));
        while let Some(name) = tokens.next()?.decode_string() {
            if is_billed && name != BILLED {
                skip_value(&mut tokens);
                continue;
            }
            if original_name(&name, true) == "details"
                && let Some(found) = find_in_value(&mut tokens.clone(), path, accepts)
            {
                return Some(found);
            }
            let rest = strip_name(path, &name, true)
                .filter(|rest| !(rest.is_empty() && is_standard_field(&name)));
            let Some(rest) = rest else {
                skip_value(&mut tokens);
                continue;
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
#[inline(always)]
fn strip_name<'a>(path: &'a str, name: &str, is_top_level: bool) -> Option<&'a str> {
    let original = original_name(name, is_top_level);
    // The first byte rules out most names, which saves three calls of `memcmp`.
    let differs = |name: &str| !name.is_empty() && name.bytes().next() != path.bytes().next();
    if differs(name) && differs(original) {
        return None;
    }
    let strip = |name: &str| {
        let rest = path.strip_prefix(name)?;
        if rest.is_empty() { Some(rest) } else { rest.strip_prefix('.') }
    };
    // `clientId#2` is an event's own `clientId` if its `id` was renamed first, and otherwise a repeated `id`.
    strip(name).or_else(|| strip(original_name(name, false))).or_else(|| strip(original))
}

/// Consumes one value.
#[inline(always)]
fn skip_value(tokens: &mut Tokens<'_>) {
    let mut depth = 0;
    for token in tokens {
        match token.json {
            "{" | "[" => depth += 1,
            "}" | "]" => depth -= 1,
            _ => {}
        }
        if depth <= 0 {
            break;
        }
    }
}

/// Consumes one value, up to the first acceptable scalar at `path` in it. Each level of recursion shortens the path,
/// which bounds the depth.
fn find_in_value<'a>(
    tokens: &mut Tokens<'a>,
    path: &str,
    accepts: Accepts<'_>,
) -> Option<Cow<'a, str>> {
    let mut depth = 0;
    loop {
        let token = tokens.next()?;
        let mut found = None;
        match token.json {
            "{" => {
                while found.is_none()
                    && let Some(name) = tokens.next()?.decode_string()
                {
                    let rest = if path.is_empty() { None } else { strip_name(path, &name, false) };
                    match rest {
                        Some(rest) => found = find_in_value(tokens, rest, accepts),
                        None => skip_value(tokens),
                    }
                }
            }
            "[" => depth += 1,
            "}" | "]" => depth -= 1,
            _ if path.is_empty() => found = token.canonicalize().filter(|json| accepts(json)),
            _ => {}
        }
        if found.is_some() || depth <= 0 {
            return found;
        }
    }
}

/// Returns true if a decoded string or a number of an entry contains `text`. With `ignores_case`, `text` must be
/// [folded](fold_case). For `matches_whole_ids`, see [`crate::Filter::matches_whole_ids`].
pub(crate) fn contains_text(
    body: &str,
    text: &str,
    ignores_case: bool,
    matches_whole_ids: bool,
) -> bool {
    let mut depth = 0;
    // The quoted names of the current field of the entry, and of the innermost field.
    let mut field = "";
    let mut name = "";
    for token in Tokens(body) {
        match token.json {
            "{" | "[" => depth += 1,
            "}" | "]" => depth -= 1,
            json if token.is_name && depth == 1 => field = json,
            json if token.is_name => name = json,
            "true" | "false" | "null" => {}
            // The digits of the entry's timestamp would match at random.
            _ if field == r#""timestamp""# => {}
            json => {
                let value = token.decode_string().unwrap_or(json.into());
                let value = if ignores_case { fold_case(&value).into() } else { value };
                let must_equal = matches_whole_ids && is_random_field(field, name);
                if value.contains(text) && (!must_equal || value == text) {
                    return true;
                }
            }
        }
    }
    false
}

/// Returns true if a whole string of an entry is one of the [folded](fold_case) `ids`, which are values of `own_field`.
///
/// Numbers do not count, because amounts and other ids often equal a numeric id. The server stores the entry's standard
/// ids as strings even if they were numbers, so digits in those do not count either.
pub(crate) fn mentions_id(body: &str, own_field: Field, ids: &BTreeSet<String>) -> bool {
    let mut depth = 0;
    let mut is_other_id = false;
    Tokens(body).any(|token| {
        match token.json {
            "{" | "[" => depth += 1,
            "}" | "]" => depth -= 1,
            json if token.is_name && depth == 1 => {
                let name = json.trim_matches('"');
                is_other_id = matches!(name, "id" | "clientId" | "userId" | "tenant")
                    && name != own_field.name();
            }
            _ => {}
        }
        token.decode_string().filter(|_| !token.is_name).is_some_and(|value| {
            let is_other_number = is_other_id && value.bytes().all(|byte| byte.is_ascii_digit());
            !is_other_number && ids.contains(&fold_case(&value))
        })
    })
}

/// Returns true if the server writes an id or a hash to `name` within the entry's `field`. Both names are quoted.
fn is_random_field(field: &str, name: &str) -> bool {
    matches!(
        (field.trim_matches('"'), name.trim_matches('"')),
        ("id" | "writtenBy", _) | ("altered", "sha256")
    )
}

/// Converts text to lower case. Unlike [`str::to_lowercase`], it converts a letter in the same way at any position.
pub(crate) fn fold_case(text: &str) -> String {
    match text.is_ascii() {
        true => text.to_ascii_lowercase(),
        false => text.chars().flat_map(char::to_uppercase).flat_map(char::to_lowercase).collect(),
    }
}

/// Validates an entry's JSON, and returns those of its indexed fields that are strings.
pub(crate) fn parse_indexed_fields(body: &[u8]) -> io::Result<IndexedFields<Cow<'_, str>>> {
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
    /// Converts a JSON string, number or boolean into its canonical form. Returns `None` for any other value.
    pub fn parse(json: &str) -> Option<Self> {
        Tokens(json).next()?.canonicalize().map(|json| Self(json.into_owned()))
    }

    /// Converts the JSON value of a filter into the values that it matches. Senders differ in whether they quote an id, so
    /// `17` and `"17"` match each other, and so do `true` and `"true"`. Returns `None` if [`Self::parse`] does.
    pub fn parse_spellings(json: &str) -> Option<Vec<Self>> {
        let token = Tokens(json).next()?;
        let other = match token.decode_string() {
            Some(text) => Self::parse_unquoted(&text),
            None => Some(Self::from_string(token.json)),
        };
        Some([Self::parse(json)?].into_iter().chain(other).collect())
    }

    /// Parses a boolean or a plain decimal number, unless that would lose digits other than zeros at the end of a
    /// fraction. For example, `10.50` is a price, but `007` and `0e12345` may be ids, and are not numbers.
    fn parse_unquoted(text: &str) -> Option<Self> {
        let is_number = text.parse::<serde_json::Number>().is_ok();
        let scalar = Self::parse(text).filter(|_| is_number || text.parse::<bool>().is_ok())?;
        let shortest = match text.contains('.') {
            true => text.trim_end_matches('0').trim_end_matches('.'),
            false => text,
        };
        (scalar.0 == shortest).then_some(scalar)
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
    fn substring_search_matches_unescaped_strings_and_numbers_but_not_keys() {
        let body = r#"{"name":["\u0061b\n\"c\":",12],"x":{"y":"\ud83d\ude00\\"},"z":"end"}"#;
        for text in ["ab\n", "\"c\":", "😀\\", "en", "12"] {
            assert!(contains_text(body, text), "{text}");
        }
        for text in ["name", "u0061", "AB", "end\"", ","] {
            assert!(!contains_text(body, text), "{text}");
        }
    }

    #[test]
    fn substring_search_skips_the_timestamp_and_can_ignore_case() {
        let body = r#"{"id":"a","timestamp":1777,"details":{"n":4242,"city":"ΟΔΟΣ Köln Straße"}}"#;
        assert!(contains_text(body, "424") && !contains_text(body, "777"));
        for text in ["KÖLN", "οδος", "STRASSE"] {
            let contains = Some(text.to_owned());
            let filter = crate::Filter { contains, ignores_case: true, ..Default::default() };
            assert!(
                filter.accepts_content(body.as_bytes(), &filter.build_needles(), &mut 0).unwrap()
            );
            assert!(!contains_text(body, text), "{text}");
        }
    }

    #[test]
    fn an_id_is_mentioned_only_by_a_whole_string() {
        let ids = ["ann", "42"].map(str::to_owned).into();
        for (body, is_mention) in [
            (r#"{"userId":"42"}"#, true),
            (r#"{"details":{"to":["\u0041nn"]}}"#, true),
            (r#"{"tenant":"ann"}"#, true),
            (r#"{"tenant":"1","details":{"id":"42"}}"#, true),
            (r#"{"details":{"ann":"joann","amount":42}}"#, false),
            (r#"{"id":"42","tenant":"42"}"#, false),
        ] {
            assert_eq!(mentions_id(body, Field::UserId, &ids), is_mention, "{body}");
        }
    }

    #[test]
    fn a_renamed_field_is_found_by_both_of_its_names() {
        let body = r##"{"id":"a","type":"t","details":{"n#2":1},"clientId":{"at":2},"type#2":3,"e":{".tag":4,"#2":{"n":5}}}"##;
        for (path, expected) in [
            ("n", "1"),
            ("n#2", "1"),
            ("id.at", "2"),
            ("clientId.at", "2"),
            ("type", "3"),
            ("e..tag", "4"),
            ("e..n", "5"),
        ] {
            assert_eq!(find(body, path).as_deref(), Some(expected), "{path}");
        }
    }

    #[test]
    fn a_filter_value_also_matches_its_quoted_or_unquoted_spelling_if_that_is_lossless() {
        let spellings = |json: &str| -> Vec<String> {
            Scalar::parse_spellings(json).unwrap().into_iter().map(|scalar| scalar.0).collect()
        };
        for text in ["17", "-1.5", "18446744073709551617", "true"] {
            let quoted = format!("\"{text}\"");
            assert_eq!(spellings(text), [text, &quoted]);
            assert_eq!(spellings(&quoted), [&quoted, text]);
        }
        assert_eq!(spellings(r#""10.50""#), [r#""10.50""#, "10.5"]);
        assert_eq!(spellings(r#""100.0""#), [r#""100.0""#, "100"]);
        for text in ["0e12345", "007", "0.10000000000000000001", " 1", "null", ""] {
            assert_eq!(spellings(&format!("\"{text}\"")).len(), 1, "{text}");
        }
    }

    #[test]
    fn a_field_that_was_renamed_because_another_took_its_name_is_found_by_its_own_name() {
        let body = r#"{"clientId":"evt1","clientId#2":"account"}"#;
        let path = DetailsPath::parse("clientId").unwrap();
        assert!(path.find(body, &|json| json == r#""account""#, &mut 0).is_some());
    }
}
