//! Parses bodies whose exact bytes matter, and whose texts may not be UTF-8: audit entries, queries and batches. For
//! other bodies, [`api::parse_object`] is enough.
//!
//! An audit entry is evidence. So [`entry()`], and [`imported()`] for entries with an id and a timestamp, only remove
//! white space, and alter only what cannot be stored ([`tallykeep_primitives::altered`]). [`query()`] alters its
//! filters in the same way, so that they match the stored strings.

mod entry;
mod filter;
mod imported;
mod mapping;
mod query;

pub use entry::{LogEntry, parse_log_body};
pub(crate) use entry::{TenantRule, parse_attached_entry};
pub(crate) use filter::{build_filter, parse_details_filter, parse_excluded_details};
pub use imported::{ParsedImport, parse_import};
pub(crate) use mapping::Mapping;
pub(crate) use query::{CountBody, FeedBody, parse_count_body, parse_feed_body};
pub use query::{QueryBody, parse_query_body};

use serde_json::value::RawValue;

use tallykeep_api_types as api;
use tallykeep_api_types::{Items, LogBatch, json_syntax_error, parse_strict};
use tallykeep_primitives::altered::Source;
use tallykeep_primitives::error::{Error, Result};

use crate::bounds::EVENTS_MAX;

/// Splits a batch into its raw items, so that an invalid item does not affect the others. `read` parses the batch.
/// Invalid UTF-8 only fails the items that contain it.
///
/// # Errors
/// Any error of `read`.
pub(crate) fn split_items<'a>(
    body: &'a [u8],
    read: impl for<'b> FnOnce(&'b [u8]) -> Result<Vec<&'b RawValue>>,
) -> Result<Vec<&'a [u8]>> {
    let source = Source::new(body);
    let items = read(source.text().as_bytes())?;
    Ok(items.into_iter().map(|item| source.original_bytes(item.get())).collect())
}

/// The entries of a `/log/batch`.
pub(crate) struct Entries<'a> {
    /// The JSON of each entry.
    pub items: Vec<Source<'a>>,
    /// The idempotency key of each entry, if they have their own.
    pub keys: Option<Vec<String>>,
    /// Whether the body uses the API's own format, rather than a log shipper's (a JSON array, or one entry per line).
    pub is_batch: bool,
}

/// Parses the body of a `/log/batch`, but not its entries.
///
/// # Errors
/// `malformed_json`; `invalid_field` if there is no entry, there are too many, or a field is unknown.
fn split_entries(body: &[u8]) -> Result<Entries<'_>> {
    let source = Source::new(body);
    let text = source.text().as_bytes();
    let members = text.trim_ascii_start().strip_prefix(b"{").unwrap_or_default().trim_ascii_start();
    let are_entries_first = members.starts_with(b"\"entries\"");
    let (items, keys, is_batch) = match text.trim_ascii_start() {
        [b'[', ..] => (api::parse_value::<Items<'_, (), EVENTS_MAX>>(text)?.0, None, false),
        [b'{', ..] if !are_entries_first && !members.starts_with(b"\"idempotencyKeys\"") => {
            (parse_ndjson(text)?, None, false)
        }
        _ if are_entries_first && let Some(batch) = api::parse_exact::<LogBatch>(text) => {
            let items = source.split_first_array();
            return Ok(Entries { items, keys: batch.idempotency_keys, is_batch: true });
        }
        _ => {
            let batch = parse_strict::<LogBatch<Items<'_, ()>>>(text)?;
            (batch.entries.0, batch.idempotency_keys, true)
        }
    };
    let items = items.into_iter().map(|item| source.slice_value(item.get())).collect();
    Ok(Entries { items, keys, is_batch })
}

/// Splits NDJSON in which some lines are not JSON objects. Returns `None` if there are too many lines, or if the body is
/// in another format: it is a single JSON value, a malformed array of objects, or no line is an object.
fn split_lines(body: &[u8]) -> Option<Entries<'_>> {
    let lines = body.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let items: Vec<_> = lines.filter(|line| !line.is_empty()).take(EVENTS_MAX + 1).collect();
    let has_object = items.iter().any(|line| line.starts_with(b"{") && is_json(line));
    let after_bracket = body.trim_ascii_start().strip_prefix(b"[");
    let is_array = after_bracket.is_some_and(|rest| rest.trim_ascii_start().starts_with(b"{"));
    let is_ndjson = has_object && !is_array && !is_json(body);
    let items = Vec::from_iter(items.into_iter().map(Source::new));
    (is_ndjson && items.len() <= EVENTS_MAX).then_some(Entries {
        items,
        keys: None,
        is_batch: false,
    })
}

/// Returns true if `bytes` is one JSON value. Its strings may contain invalid UTF-8.
fn is_json(bytes: &[u8]) -> bool {
    serde_json::from_str::<&RawValue>(Source::new(bytes).text()).is_ok()
}

/// Parses a sequence of JSON values, such as NDJSON.
fn parse_ndjson(text: &[u8]) -> Result<Vec<&RawValue>> {
    let values = serde_json::Deserializer::from_slice(text).into_iter();
    let values = values.take(EVENTS_MAX + 1).collect::<serde_json::Result<Vec<_>>>();
    let values = values.map_err(json_syntax_error)?;
    if values.len() > EVENTS_MAX {
        let why = format!("a request has at most {EVENTS_MAX} events");
        return Err(Error::invalid_field(why));
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use tallykeep_api_types::{CheckBatch, parse_strict};

    use super::*;

    #[test]
    fn keys_of_a_log_batch_may_precede_its_entries() {
        let body = br#"{ "idempotencyKeys":["k"],"entries":[{"type":"t","action":"a"}]}"#;
        let Entries { items, keys, is_batch } = split_entries(body).unwrap();
        assert_eq!(items[0].bytes(), br#"{"type":"t","action":"a"}"#);
        assert_eq!((keys, is_batch), (Some(vec!["k".to_owned()]), true));
    }

    #[test]
    fn invalid_utf8_in_one_batch_item_does_not_affect_the_others() {
        let checks = |body| {
            split_items(body, |text| {
                Ok(parse_strict::<CheckBatch<Items<'_, api::Check>>>(text)?.checks.0)
            })
        };
        let body = b"{\"checks\":[\"\xc3\xa9\xff\",7]}";
        assert_eq!(checks(body).unwrap(), [&b"\"\xc3\xa9\xff\""[..], b"7"]);
        assert!(checks(b"{\"checks\":[\xff]}").is_err());
    }
}
