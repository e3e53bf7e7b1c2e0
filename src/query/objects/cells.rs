//! Reads the cells of a limiter, and formats them as JSON.

use std::collections::BTreeMap;
use std::io;

use tallykeep_machine::limits::limiter::{Cell, Counter, LimitCounter, SlidingWindow, Window};
use tallykeep_machine::{CellSnapshot, ObjectRef, Table, keys, read};

use super::Sizes;
use crate::bounds::OBJECT_IDENTIFIERS_MAX;

/// Cells with their identifiers, sorted by identifier.
pub(super) type Cells = Vec<(String, Cell)>;

/// Returns the identifiers that `/check` could map to the object with this name. The Durable Objects guide names an
/// object `type:identifier` or just `identifier`, and both parts may contain colons.
pub(super) fn candidate_identifiers(name: &str) -> impl Iterator<Item = &str> {
    let behind_colons = name.match_indices(':').map(move |(at, _)| &name[at + 1..]);
    std::iter::once(name).chain(behind_colons).take(OBJECT_IDENTIFIERS_MAX)
}

/// Returns the keys of the cells that an object with this name may have.
pub(super) fn candidate_keys(object: &ObjectRef, name: &str) -> Vec<Vec<u8>> {
    candidate_identifiers(name).map(|identifier| keys::cell(object, identifier)).collect()
}

/// Reads the cells of all identifiers that can be derived from the object's name. See [`candidate_keys`].
pub(super) fn read_candidate_cells(
    snapshot: &CellSnapshot,
    object: &ObjectRef,
    name: &str,
) -> io::Result<Cells> {
    let mut cells = Cells::new();
    for identifier in candidate_identifiers(name) {
        if let Some(cell) = read_cell(snapshot, object, identifier)? {
            cells.push((identifier.to_owned(), cell));
        }
    }
    cells.sort_by(|(one, _), (other, _)| one.cmp(other));
    cells.dedup_by(|(one, _), (other, _)| one == other);
    Ok(cells)
}

/// Reads the cell of an identifier.
pub(super) fn read_cell(
    snapshot: &CellSnapshot,
    object: &ObjectRef,
    identifier: &str,
) -> io::Result<Option<Cell>> {
    read(&**snapshot, Table::Cell, &keys::cell(object, identifier))
}

/// Computes the sizes of an object that consists of exactly these cells.
pub(super) fn sizes(cells: &[(String, Cell)]) -> Sizes {
    Sizes {
        keys: cells.len() as u64,
        bytes: cells.iter().map(|(identifier, cell)| cell.quota_bytes(identifier)).sum(),
        alarm_ms: cells.iter().map(|(_, cell)| cell.alarm_ms.to_unix_ms(cell.offset_ms)).min(),
    }
}

/// Formats a cell as the Durable Objects guide stores it: `{"count":3,"windowStart":…}`. Named limits are nested, as in
/// `"limits":{"day":{"count":…,"windowStart":…}}`, and concurrency limits are under `"concurrent"`. If two counters
/// would get the same key, the later one uses its full limit as the key.
pub(super) fn to_json(cell: &Cell) -> String {
    let fields = |counter: &Counter| match counter {
        Counter::FixedWindow(Window { count, start_ms, .. }) => {
            format!(r#""count":{count},"windowStart":{start_ms}"#)
        }
        Counter::SlidingWindow(SlidingWindow { count, previous, start_ms, .. }) => {
            format!(r#""count":{count},"previousCount":{previous},"windowStart":{start_ms}"#)
        }
        Counter::TokenBucket(bucket) => {
            let at_ms = bucket.at_ms;
            format!(r#""count":{},"countTime":{at_ms}"#, bucket.count_at(at_ms))
        }
        Counter::Concurrency(state) => {
            let until = serde_json::to_string(&state.until_ms).expect("numbers serialize to JSON");
            format!(r#""countUntil":{until}"#)
        }
    };
    let mut parts = Vec::new();
    let mut named = BTreeMap::new();
    let mut concurrent = BTreeMap::new();
    for LimitCounter { limit, counter, .. } in &cell.counters.0 {
        let is_concurrent = matches!(counter, Counter::Concurrency(_));
        if limit.name.is_none() && !is_concurrent && parts.is_empty() {
            parts.push(fields(counter));
            continue;
        }
        let all = if is_concurrent { &mut concurrent } else { &mut named };
        let name = limit.name.clone().or(is_concurrent.then(String::new));
        let name = name.filter(|name| !all.contains_key(name)).unwrap_or_else(|| limit.to_string());
        all.insert(name, fields(counter));
    }
    for (member, all) in [("limits", named), ("concurrent", concurrent)] {
        let all = all
            .into_iter()
            .map(|(name, one)| format!("{}:{{{one}}}", serde_json::Value::from(name)));
        let all = all.collect::<Vec<_>>().join(",");
        if !all.is_empty() {
            parts.push(format!(r#""{member}":{{{all}}}"#));
        }
    }
    format!("{{{}}}", parts.join(","))
}
