//! Shows the contents of one object, as the guide's objects would store them.

use std::io;

use bytes::Bytes;

use tallykeep_machine::audit::find_object;
use tallykeep_machine::{
    LimiterSize, ObjectRecord, ObjectRef, ObjectState, Shard, Table, entry_id, keys,
};
use tallykeep_primitives::codec;
use tallykeep_primitives::error::{Error, Result};

use super::super::audit::reader::Reader;
use super::super::{Filter, Order, Snapshot, SnapshotSource, inconsistent};
use super::cells::{self, Cells};
use super::cursor::{Cursor, ListScope};
use super::{Sizes, sizes};
use crate::bounds::{OBJECT_BYTES_SHOWN_MAX, OBJECT_CELLS_MAX};

/// Keys and their values.
pub type Storage = Vec<(String, Bytes)>;

/// An object with one page of its storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectContents {
    /// The object's name, if a client ever used it.
    pub name: Option<String>,
    /// The object's sizes.
    pub sizes: Sizes,
    /// Keys and values, which are JSON: `ratelimit:{identifier}` in the order of the identifiers, or
    /// `log:{timestamp}:{id}` in the order of the log.
    pub storage: Storage,
    /// Present if there are more keys.
    pub cursor: Option<Cursor>,
}

/// Returns an object with the first `limit` keys of its storage, or those that follow `cursor`; `None` if the object
/// does not exist. A page ends earlier at [`OBJECT_BYTES_SHOWN_MAX`].
///
/// # Errors
/// `bad_cursor` if the cursor belongs to another object, `Internal` if the store cannot be read.
pub fn show(
    source: &dyn SnapshotSource,
    object: &ObjectRef,
    limit: usize,
    cursor: Option<&Cursor>,
    retention_ms: u64,
) -> Result<Option<ObjectContents>> {
    let of = ListScope::Storage(object.namespace, object.id);
    let last = cursor.map(|cursor| cursor.last_key(of)).transpose()?;
    let shown = read_page(source, object, limit, last, retention_ms).map_err(Error::read_failed)?;
    Ok(shown.map(|(record, Page { sizes, storage, last })| {
        let cursor = last.map(|last| Cursor::new(of, last));
        ObjectContents { name: record.name, sizes, storage, cursor }
    }))
}

struct Page {
    sizes: Sizes,
    storage: Storage,
    /// The key after which the next page starts, if there is one.
    last: Option<Vec<u8>>,
}

fn read_page(
    source: &dyn SnapshotSource,
    object: &ObjectRef,
    limit: usize,
    last: Option<&[u8]>,
    retention_ms: u64,
) -> io::Result<Option<(ObjectRecord, Page)>> {
    let Some(before) = find_object(&*source.snapshot_without_cells(), object)? else {
        return Ok(None);
    };
    let name = before.name.or_else(|| object.name.clone()).unwrap_or_default();
    let snapshot = source.snapshot_with_cells(cells::candidate_keys(object, &name));
    let Some(record) = find_object(&*snapshot, object)? else { return Ok(None) };
    let page = match &record.state {
        ObjectState::Shard(shard) => {
            let sizes = sizes(&record, retention_ms);
            let (storage, last) = read_entries(&*snapshot, shard, limit, last)?;
            Page { sizes, storage, last }
        }
        ObjectState::Limiter(LimiterSize { cells, .. }) => {
            let known = cells::read_candidate_cells(&snapshot, object, &name)?;
            if known.len() as u64 == *cells {
                build_cells_page(cells::sizes(&known), known, limit, last)
            } else {
                drop(snapshot);
                return scan_page(source, object, limit, last);
            }
        }
    };
    Ok(Some((record, page)))
}

/// Like [`read_page`], but scans the cell table. Needed for a limiter with identifiers that are not part of its name.
fn scan_page(
    source: &dyn SnapshotSource,
    object: &ObjectRef,
    limit: usize,
    last: Option<&[u8]>,
) -> io::Result<Option<(ObjectRecord, Page)>> {
    let snapshot = source.full_snapshot()?;
    let Some(record) = find_object(&*snapshot, object)? else { return Ok(None) };
    let sizes = sizes(&record, 0);
    let is_small = sizes.keys <= OBJECT_CELLS_MAX;
    let first = match last {
        Some(last) if !is_small => [last, &[0]].concat(),
        _ => Vec::new(),
    };
    let from = [&keys::object(object)[..], &first].concat();
    // UTF-8 has no byte as large as this.
    let to = [&keys::object(object)[..], &[0xff]].concat();
    let most = if is_small { OBJECT_CELLS_MAX as usize } else { limit + 1 };
    let mut cells = Cells::new();
    for (key, value) in snapshot.scan(Table::Cell, &from, &to, most)? {
        let identifier = String::from_utf8(key[keys::OBJECT_BYTES..].to_vec());
        let identifier =
            identifier.map_err(|_| inconsistent("an identifier is not valid UTF-8"))?;
        cells.push((identifier, codec::decode_stored(&value)?));
    }
    let sizes = if is_small { cells::sizes(&cells) } else { sizes };
    Ok(Some((record, build_cells_page(sizes, cells, limit, last))))
}

fn build_cells_page(sizes: Sizes, mut cells: Cells, limit: usize, last: Option<&[u8]>) -> Page {
    if let Some(last) = last {
        cells.retain(|(identifier, _)| identifier.as_bytes() > last);
    }
    let has_more = cells.len() > limit;
    cells.truncate(limit);
    let last =
        if has_more { cells.last().map(|(last, _)| last.clone().into_bytes()) } else { None };
    let storage = cells
        .iter()
        .map(|(identifier, cell)| (format!("ratelimit:{identifier}"), cells::to_json(cell).into()));
    Page { sizes, storage: storage.collect(), last }
}

/// Reads entries of a shard. Also returns the key after which the next page starts, if there is one.
fn read_entries(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    limit: usize,
    last: Option<&[u8]>,
) -> io::Result<(Storage, Option<Vec<u8>>)> {
    let mut next = shard.first_sequence;
    if let Some(last) = last.and_then(|last| last.first_chunk::<8>()) {
        next = next.max(u64::from_be_bytes(*last).saturating_add(1));
    }
    let filter = Filter { order: Order::Asc, ..Filter::default() };
    let mut reader = Reader::new(snapshot, shard, &filter)?;
    reader.resume(next);
    let mut storage = Vec::new();
    let mut bytes = 0;
    let mut has_space = limit > 0;
    while has_space && next < shard.next_sequence {
        reader.visit(snapshot, &filter, 1, &mut 0, |entries, sequences, _| {
            let sequence = sequences[0];
            let entry = entries.get(snapshot, sequence)?;
            let id = String::from_utf8_lossy(entry_id(entry.body));
            storage.push((format!("log:{}:{id}", entry.at_ms), Bytes::copy_from_slice(entry.body)));
            next = sequence + 1;
            bytes += entry.body.len();
            has_space = storage.len() < limit && bytes < OBJECT_BYTES_SHOWN_MAX;
            Ok(has_space)
        })?;
    }
    let last = (next < shard.next_sequence).then(|| (next - 1).to_be_bytes().to_vec());
    Ok((storage, last))
}
