//! Rules that find the fields of an audit entry in another program's JSON: an event for `/log`, or a row for
//! `tallykeep import`. A rule is a literal string or, if it starts with `/`, a JSON Pointer.

use serde_json::Value;
use serde_json::value::RawValue;

use crate::altered::{Source, is_nonempty_string};

/// The value of `type` or `action` if neither a rule nor the event provides one.
pub const UNKNOWN: &str = "\"unknown\"";

/// Returns the JSON value that `rule` gives to the field `name`, or `None` if the event's `own` value applies.
pub fn map_field(
    name: &str,
    rule: Option<&str>,
    event: &[u8],
    own: Option<&str>,
) -> Option<Vec<u8>> {
    let is_required = matches!(name, "type" | "action");
    match rule.and_then(|rule| evaluate_rule(rule, event)) {
        // `type` and `action` must be non-empty strings.
        Some(value) if is_required && !value.starts_with(b"\"") => {
            Some(quote(&String::from_utf8_lossy(&value)))
        }
        Some(value) if !is_required || value != b"\"\"" => Some(value),
        _ if is_required && !own.is_some_and(is_nonempty_string) => Some(UNKNOWN.into()),
        _ => None,
    }
}

/// Returns the JSON value that a mapping rule produces: the value in `event` if the rule is a JSON Pointer, and
/// otherwise the rule itself as a string.
pub fn evaluate_rule(rule: &str, event: &[u8]) -> Option<Vec<u8>> {
    match rule.starts_with('/') {
        true => value_at(event, rule).map(<[u8]>::to_vec),
        false => Some(quote(rule)),
    }
}

/// Returns the JSON of the value at a JSON Pointer (RFC 6901), or `None` if the value is missing or `null`.
pub fn value_at<'a>(mut value: &'a [u8], pointer: &str) -> Option<&'a [u8]> {
    for step in pointer.split('/').skip(1) {
        let step = step.replace("~1", "/").replace("~0", "~");
        let source = Source::new(value);
        value = if value.trim_ascii_start().starts_with(b"[") {
            let items: Vec<&RawValue> = serde_json::from_str(source.text()).ok()?;
            source.original_bytes(items.get(step.parse::<usize>().ok()?)?.get())
        } else {
            let [found] = source.field_values([&*step]).ok()?;
            source.original_bytes(found?)
        };
    }
    (value != b"null").then_some(value)
}

/// Encodes `text` as a JSON string.
pub fn quote(text: &str) -> Vec<u8> {
    Value::from(text).to_string().into_bytes()
}
