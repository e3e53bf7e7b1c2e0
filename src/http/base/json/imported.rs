//! An entry of `/admin/import`: an audit entry with its id and its time.

use bytes::Bytes;

use tallykeep_machine::IndexedFields;
use tallykeep_primitives::altered::{Entry, Source};
use tallykeep_primitives::bounds::ENTRY_ID_BYTES_MAX;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_primitives::time::check_import_time;

use super::entry::{TenantRule, invalid_entry};

/// An entry that was exported from this or another audit log, in its stored form: JSON on one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedImport {
    /// The entry's `timestamp`, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The values by which the entry is indexed.
    pub indexed: IndexedFields,
    /// The entry's JSON: `{"id":…,"timestamp":…,`, the other fields in their original order and, if anything was ever
    /// altered, `"altered":[…]`.
    pub body: Bytes,
}

/// Parses an entry that includes its `id` and `timestamp`. An entry that tallykeep exported is left unchanged.
///
/// # Errors
/// Any error of [`super::parse_log_body`]; also `invalid_field` if `id` does not consist of 1 to [`ENTRY_ID_BYTES_MAX`]
/// letters, digits, `-` and `_`, or `timestamp` is not a JSON integer that [`check_import_time`] accepts.
pub fn parse_import(body: &[u8]) -> Result<ParsedImport> {
    let source = Source::new(body);
    let (entry, [id, time]) = Entry::parse_imported(&source).map_err(invalid_entry)?;
    let id = id.and_then(self::parse_id).ok_or_else(|| {
        Error::invalid_field(format!(
            "id: expected a string of 1 to {ENTRY_ID_BYTES_MAX} letters, digits, - and _, or an integer"
        ))
    })?;
    let at_ms = time.and_then(|time| time.parse().ok()).ok_or_else(|| {
        Error::invalid_field("timestamp: expected an integer, in ms since the Unix epoch")
    })?;
    check_import_time(at_ms).map_err(Error::invalid_field)?;
    let head = format!(r#"{{"id":"{id}","timestamp":{at_ms},"#);
    let body = [head.as_bytes(), &entry.members, b"}"].concat();
    // Only the importer vouches for the entry's `writtenBy`, so it must not be found among the entries of that token.
    let indexed = TenantRule::Any.indexed_fields(&entry, None)?;
    Ok(ParsedImport { at_ms, indexed, body: body.into() })
}

fn parse_id(value: &str) -> Option<String> {
    // The rows of a database usually have integer keys.
    let integer = serde_json::from_str::<u64>(value).map(|number| number.to_string());
    let text: String = serde_json::from_str(value).or(integer).ok()?;
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let is_id = (1..=ENTRY_ID_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_word);
    is_id.then_some(text)
}

#[cfg(test)]
mod tests {

    use super::*;

    const UUID: &str = "01a208b0-f3da-7000-8000-d7a1c3587c45";
    const DIGITS: &str = "0123456789abcdef0123456789ABCDEF";

    #[test]
    fn importing_an_exported_entry_preserves_its_text() {
        for text in [
            format!(r#"{{"id":"{UUID}","timestamp":1700000000000,"type":"t","action":"a\/b","details":{{}}}}"#),
            format!(r#"{{"id":"{DIGITS}","timestamp":31536000000,"type":"t","userId":null,"action":"a"}}"#),
            r#"{"id":"abc123","timestamp":253402300799999,"z":[1.0,{"é":2E+1}],"ip":"::1","type":"t","action":"a","userId":"u","details":{"t":"\u0007","n":9007199254740993},"clientTime":1,"clientId":{}}"#.into(),
        ] {
            let entry = parse_import(text.as_bytes()).unwrap();
            assert_eq!(entry.body, text);
        }
        let spaced = r#" { "ty\u0070e" : "t", "timestamp" : 1700000000000 , "action":"a", "\u0069d":"\u0061" } "#;
        let entry = parse_import(spaced.as_bytes()).unwrap();
        assert_eq!(
            entry.body,
            r#"{"id":"a","timestamp":1700000000000,"ty\u0070e":"t","action":"a"}"#
        );
        assert_eq!(entry.at_ms, 1_700_000_000_000);
        let numbered =
            br#"{"id":7,"timestamp":1700000000000,"type":"t","action":"a","userId":42,"tenant":3}"#;
        let stored = r#"{"id":"7","timestamp":1700000000000,"type":"t","action":"a","userId":"42","tenant":"3"}"#;
        assert_eq!(parse_import(numbered).unwrap().body, stored);
        assert_eq!(entry.indexed, [Some("t".into()), Some("a".into()), None, None, None, None]);
    }

    #[test]
    fn import_sanitizes_invalid_values_but_leaves_already_sanitized_entries_unchanged() {
        let head = format!(r#"{{"id":"{UUID}","timestamp":1700000000000,"type":"t","action":"a""#);
        let listed = r#""altered":[{"path":"/userId","how":"escaped"}]}"#;
        let logged = format!(r#"{head},"userId":"a\\u000a","details":{{}},{listed}"#);
        assert_eq!(parse_import(logged.as_bytes()).unwrap().body, logged);
        for (sent, kept) in [
            (r#","userId":"a\n"}"#, format!(r#","userId":"a\\u000a",{listed}"#)),
            (r#","altered":["x"]}"#, r#","clientAltered":["x"]}"#.to_owned()),
            (r#","details":null,"ip":null}"#, r#","details":null,"ip":null}"#.to_owned()),
            (
                r#","altered":[{"path":"/x","how":"cut","bytes":1,"sha256":"00"},{"how":"more","count":2}],"ip":true}"#,
                r#","ip":"true","altered":[{"path":"/x","how":"cut","bytes":1,"sha256":"00"},{"how":"more","count":3}]}"#
                    .to_owned(),
            ),
        ] {
            let entry = parse_import(format!("{head}{sent}").as_bytes()).unwrap();
            assert_eq!(entry.body, format!("{head}{kept}"));
        }
    }

    #[test]
    fn invalid_imported_entries_are_rejected_with_a_reason() {
        let with = |rest: &str| format!(r#"{{"type":"t","action":"a",{rest}}}"#);
        let long = "x".repeat(ENTRY_ID_BYTES_MAX + 1);
        for (body, code, part) in [
            ("[]".into(), "malformed_json", "a JSON object"),
            (with(r#""id":"a""#), "invalid_field", "timestamp: expected an integer"),
            (
                with(r#""timestamp":1700000000000"#),
                "invalid_field",
                "id: expected a string of 1 to 64",
            ),
            (with(r#""id":7.5,"timestamp":1700000000000"#), "invalid_field", "id: expected"),
            (with(r#""id":"","timestamp":1700000000000"#), "invalid_field", "id: expected"),
            (with(r#""id":"a b","timestamp":1700000000000"#), "invalid_field", "id: expected"),
            (
                with(&format!(r#""id":"{long}","timestamp":1700000000000"#)),
                "invalid_field",
                "id: expected",
            ),
            (with(r#""id":"a","timestamp":1.0"#), "invalid_field", "timestamp: expected"),
            (with(r#""id":"a","timestamp":1700000000"#), "invalid_field", "looks like seconds"),
            (with(r#""id":"a","timestamp":0"#), "invalid_field", "before 1971"),
            (with(r#""id":"a","timestamp":31535999999"#), "invalid_field", "before 1971"),
            (with(r#""id":"a","timestamp":-1"#), "invalid_field", "timestamp: expected"),
            (
                with(r#""id":"a","timestamp":253402300800000"#),
                "invalid_field",
                "timestamp: expected",
            ),
            (
                r#"{"id":"a","timestamp":1700000000000,"type":"t"}"#.into(),
                "invalid_field",
                "action must be a non-empty string",
            ),
            (
                r#"{"id":"a","timestamp":1700000000000,"type":null}"#.into(),
                "invalid_field",
                "type must be",
            ),
        ] {
            let error = parse_import(body.as_bytes()).unwrap_err();
            assert_eq!(error.code.as_str(), code, "{body}: {error}");
            assert!(error.message.contains(part), "{body}: {error}");
        }
    }
}
