//! One page of `/query`.

use std::io;

use bytes::Bytes;

use tallykeep_primitives::bounds::QUERY_BYTES_MAX;

use super::cursor::Cursor;
use super::filter::{Filter, Scope};
use super::reader::Match;
use super::walk::Walk;
use crate::Snapshot;
use crate::bounds::QUERY_ROWS_MAX;

/// One page of a query's results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The entries' JSON objects, in the order of the query.
    pub entries: Vec<Bytes>,
    /// Present if there may be more entries. The client sends it with the same query. A page may be short or empty and
    /// still have a cursor: only a missing cursor means the end.
    pub cursor: Option<String>,
}

/// The limits of one page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    /// Maximum total size of the entries. Only the first entry may exceed it.
    pub bytes: usize,
    /// Maximum number of rows to read. The page ends after the chunk that reaches it.
    pub rows: usize,
}

/// Returns the first `limit` entries that match a filter, or those that follow `cursor`.
///
/// The page ends early at [`QUERY_BYTES_MAX`] or [`QUERY_ROWS_MAX`], or before any entry (even the first) for which
/// `try_reserve` rejects the page's new total size. With a limit of 0, the page is empty and has no cursor.
///
/// In ascending order, entries that arrive between two pages follow the last one. In descending order they do not
/// appear, because they are newer than the rest.
///
/// # Errors
/// If the store cannot be read or is inconsistent.
pub fn page(
    snapshot: &dyn Snapshot,
    scope: &Scope,
    filter: &Filter,
    limit: usize,
    cursor: Option<&Cursor>,
    try_reserve: &mut dyn FnMut(usize) -> bool,
) -> io::Result<Page> {
    let budget = Budget { bytes: QUERY_BYTES_MAX, rows: QUERY_ROWS_MAX };
    page_with_budget(snapshot, scope, filter, limit, cursor, budget, try_reserve)
}

/// Returns one page of matching entries like [`page`], but ends the page at the limits in `budget`.
pub(crate) fn page_with_budget(
    snapshot: &dyn Snapshot,
    scope: &Scope,
    filter: &Filter,
    limit: usize,
    cursor: Option<&Cursor>,
    budget: Budget,
    try_reserve: &mut dyn FnMut(usize) -> bool,
) -> io::Result<Page> {
    let mut entries = Vec::new();
    if limit == 0 {
        return Ok(Page { entries, cursor: None });
    }
    let mut bytes = 0;
    let mut walk = Walk::starting_at(scope, filter.clone(), cursor);
    let position = 'walk: loop {
        // One entry more than fits, so that the last page has no cursor.
        let needed = limit.saturating_add(1) - entries.len();
        let Some(matches) = walk.next_matches(snapshot, needed)? else { break None };
        for Match { sequence, text } in matches {
            bytes += text.len();
            let is_full = entries.len() == limit || (bytes > budget.bytes && !entries.is_empty());
            if is_full || !try_reserve(bytes) {
                break 'walk walk.position_before(sequence);
            }
            entries.push(text);
        }
        if walk.rows_read() >= budget.rows {
            break walk.position();
        }
    };
    let cursor = position.map(|position| Cursor::new(scope, filter, None, position).to_text());
    Ok(Page { entries, cursor })
}
