//! Parses the JSON export, `{"entries":[…],"count":n}`, or an array of rows, one entry at a time.

use std::fmt;
use std::io::{self, Read};

use serde::de::{
    DeserializeSeed, Deserializer, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_json::value::RawValue;

use tallykeep_primitives::codec::invalid_data;

use super::columns::{Mapping, Origin};
use super::rows::{Row, RowCallback};

/// Calls the callback `on_row` for every entry of a JSON export. Entries are numbered from 1.
///
/// # Errors
/// If the export is incomplete: it is not valid JSON, has no `entries` field, or the number of entries differs from
/// `count`.
pub(super) fn read_rows(
    input: impl Read,
    mapping: &mut Mapping<'_>,
    on_row: RowCallback<'_>,
) -> io::Result<()> {
    let on_entry = &mut |number, text: &str| {
        on_row(Row { number, entry: mapping.convert(text, Origin::Json) })
    };
    let mut entries = EntriesVisitor { on_entry, failed: None };
    let mut json = serde_json::Deserializer::from_reader(input);
    let read = json.deserialize_any(ExportVisitor(&mut entries)).and_then(|()| json.end());
    let invalid = |error: serde_json::Error| match error.is_io() {
        true => error.into(),
        false => invalid_data(format!("incomplete or invalid JSON: {error}")),
    };
    entries.failed.map_or(read.map_err(invalid), Err)
}

/// A serde visitor for the outermost value of a file.
struct ExportVisitor<'a, 'b>(&'a mut EntriesVisitor<'b>);

impl<'de> Visitor<'de> for ExportVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array, or an object with the field entries")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<(), A::Error> {
        self.0.visit_seq(elements).map(drop)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut number = None;
        let mut count = None;
        while let Some(name) = map.next_key::<String>()? {
            match name.as_str() {
                "entries" if number.is_some() => return Err(A::Error::duplicate_field("entries")),
                "entries" => number = Some(map.next_value_seed(&mut *self.0)?),
                "count" => count = Some(map.next_value::<u64>()?),
                // A page of a query is not an export, and the log has more entries.
                "cursor" => {
                    let message = "this is a page of /query with a cursor, not an export";
                    return Err(A::Error::custom(message));
                }
                _ => drop(map.next_value::<IgnoredAny>()?),
            }
        }
        let number = number.ok_or_else(|| A::Error::missing_field("entries"))?;
        match count {
            Some(count) if count != number => Err(A::Error::custom(format_args!(
                "count is {count}, but there are {number} entries"
            ))),
            _ => Ok(()),
        }
    }
}

/// A visitor for the `entries` array, which returns the number of entries.
struct EntriesVisitor<'a> {
    /// Receives the number and the text of each entry.
    on_entry: &'a mut dyn FnMut(u64, &str) -> io::Result<()>,
    /// The error of `on_entry`, which serde cannot propagate.
    failed: Option<io::Error>,
}

impl<'de> DeserializeSeed<'de> for &mut EntriesVisitor<'_> {
    type Value = u64;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<u64, D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for &mut EntriesVisitor<'_> {
    type Value = u64;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array of entries")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<u64, A::Error> {
        let mut number = 0;
        while let Some(text) = elements.next_element::<Box<RawValue>>()? {
            number += 1;
            if let Err(error) = (self.on_entry)(number, text.get()) {
                self.failed = Some(error);
                return Err(A::Error::custom("interrupted"));
            }
        }
        Ok(number)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::rows;

    #[test]
    fn json_import_returns_each_entry_with_its_position_and_original_text() {
        let text = r#" {"entries": [{"id":"a","timestamp":1700000000000, "x":1.0},7 ],"count":2} "#;
        let rows = rows(text, "").unwrap();
        assert_eq!(rows.len(), 2);
        assert_eq!(
            rows[0].entry.as_ref().unwrap().text,
            r#"{"id":"a","timestamp":1700000000000,"x":1.0}"#
        );
        assert_eq!((rows[1].number, rows[1].entry.is_err()), (2, true));
    }

    #[test]
    fn importing_a_truncated_or_inconsistent_json_export_fails() {
        for (text, expected) in [
            (r#"{"entries":[{"id":"a","timestamp":1}"#, "EOF"),
            (r#"{"entries":[{"id":"a","timestamp":1}],"count":2}"#, "count is 2, but there are 1"),
            (r#"{"entries":[],"cursor":"x"}"#, "a page of /query"),
            (r#"{"entries":[],"entries":[]}"#, "duplicate field"),
            (r#"{"entries":[]} x"#, "trailing"),
        ] {
            let error = rows(text, "").unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
