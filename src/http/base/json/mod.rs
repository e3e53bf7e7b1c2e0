//! Parses bodies whose exact bytes matter, and whose texts may not be UTF-8: audit entries, queries and batches. For
//! other bodies, [`api::read`] is enough.
//!
//! An audit entry is evidence. So [`entry()`], and [`imported()`] for entries with an id and a time, only remove white
//! space, and alter only what cannot be stored ([`tallykeep_primitives::altered`]). [`query()`] alters its filters in the same way,
//! so that they find the stored texts.

mod entry;
mod filter;
mod imported;
mod mapping;
mod query;

pub(crate) use entry::Tenants;
pub use entry::{LogEntry, entry};
pub(crate) use filter::{details, filter};
pub use imported::{PastEntry, imported};
pub(crate) use mapping::Mapping;
pub(crate) use query::{CountBody, FeedBody, count, feed};
pub use query::{QueryBody, query};

use serde_json::value::RawValue;

use tallykeep_api_types as api;
use tallykeep_api_types::{Items, LogBatch, read_exactly, unreadable};
use tallykeep_primitives::altered::Source;
use tallykeep_primitives::error::{Error, Result};

use crate::bounds::EVENTS_MAX;

/// The items of a batch, as they are in its body, so that an invalid item does not affect the others. `read` parses the
/// batch. Bytes that are not UTF-8 are only an error of the items that have them.
///
/// # Errors
/// Those of `read`.
pub(crate) fn items<'a>(
    body: &'a [u8],
    read: impl for<'b> FnOnce(&'b [u8]) -> Result<Vec<&'b RawValue>>,
) -> Result<Vec<&'a [u8]>> {
    let source = Source::new(body);
    let items = read(source.text().as_bytes())?;
    Ok(items.into_iter().map(|item| source.bytes_of(item.get())).collect())
}

/// The entries of a `/log/batch`.
pub(crate) struct Entries<'a> {
    /// Each of them, as it is in the body.
    pub items: Vec<&'a [u8]>,
    /// Whether the body has the form of the API, and not one that log shippers send: a JSON array, or an entry on each
    /// line.
    pub is_batch: bool,
}

/// Parses the body of a `/log/batch`, but not its entries.
///
/// # Errors
/// `malformed_json`; `invalid_field` if there is no entry, or there are too many; `unknown_member`.
pub(crate) fn entries(body: &[u8]) -> Result<Entries<'_>> {
    let mut is_batch = false;
    let items = items(body, |text| match text.trim_ascii_start() {
        [b'[', ..] => Ok(api::read_any::<Items<'_, api::LogEntry, EVENTS_MAX>>(text)?.0),
        [b'{', rest @ ..] if !rest.trim_ascii_start().starts_with(b"\"entries\"") => lines(text),
        _ => {
            is_batch = true;
            Ok(read_exactly::<LogBatch<'_>>(text)?.entries.0)
        }
    })?;
    Ok(Entries { items, is_batch })
}

/// JSON values that follow each other.
fn lines(text: &[u8]) -> Result<Vec<&RawValue>> {
    let values = serde_json::Deserializer::from_slice(text).into_iter();
    let values = values.take(EVENTS_MAX + 1).collect::<serde_json::Result<Vec<_>>>();
    let values = values.map_err(unreadable)?;
    if values.len() > EVENTS_MAX {
        let why = format!("a request has at most {EVENTS_MAX} events");
        return Err(Error::invalid_field(why));
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use tallykeep_api_types::{CheckBatch, read_exactly};

    use super::*;

    #[test]
    fn an_item_that_is_not_utf_8_spoils_no_other() {
        let checks = |body| items(body, |text| Ok(read_exactly::<CheckBatch<'_>>(text)?.checks.0));
        let body = b"{\"checks\":[\"\xc3\xa9\xff\",7]}";
        assert_eq!(checks(body).unwrap(), [&b"\"\xc3\xa9\xff\""[..], b"7"]);
        assert!(checks(b"{\"checks\":[\xff]}").is_err());
    }
}
