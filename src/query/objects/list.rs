//! Lists the objects of a namespace, one page at a time.

use std::io;

use tallykeep_machine::{NamespaceId, ObjectId, ObjectRecord, ObjectState, Table, keys};
use tallykeep_primitives::codec;
use tallykeep_primitives::error::{Error, Result};

use super::super::{Snapshot, SnapshotSource, inconsistent, key_after};
use super::cursor::{Cursor, ListScope};
use super::{Sizes, cells, sizes};
use crate::bounds::{OBJECT_ROWS_MAX, READ_OBJECTS};

/// One page of a list of objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectPage {
    /// The objects, sorted by id.
    pub objects: Vec<ObjectSummary>,
    /// Present if there may be more objects. A page may be short or empty and still have a cursor: only a missing
    /// cursor means the end.
    pub cursor: Option<Cursor>,
}

/// The summary of one object in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectSummary {
    /// The object's id.
    pub id: ObjectId,
    /// The object's name, if a client ever used it.
    pub name: Option<String>,
    /// The object's sizes.
    pub sizes: Sizes,
}

/// Returns the first `limit` objects of `namespace` whose names begin with `prefix`, or those that follow `cursor`. An
/// object without a known name matches only the empty prefix.
///
/// An object that exists from the first page to the last is on exactly one of them.
///
/// # Errors
/// `bad_cursor` if the cursor belongs to another list, `Internal` if the store cannot be read.
pub fn list(
    source: &dyn SnapshotSource,
    namespace: NamespaceId,
    prefix: &str,
    limit: usize,
    cursor: Option<&Cursor>,
    retention_ms: u64,
) -> Result<ObjectPage> {
    let of = ListScope::Objects(namespace, prefix);
    let last = cursor.map(|cursor| cursor.last_key(of)).transpose()?;
    let (found, position) =
        find_objects(&*source.snapshot_without_cells(), namespace, prefix, limit, last)
            .map_err(Error::read_failed)?;
    let cursor = position.map(|last| Cursor::new(of, last));
    let objects = read_summaries(source, found, retention_ms).map_err(Error::read_failed)?;
    Ok(ObjectPage { objects, cursor })
}

/// An object selected for a page, with the name from which its cells' keys are derived.
struct ObjectKey {
    key: Vec<u8>,
    name: Option<String>,
}

/// Finds the objects of a page. Also returns the key after which the next page starts, if there is one.
fn find_objects(
    snapshot: &dyn Snapshot,
    namespace: NamespaceId,
    prefix: &str,
    limit: usize,
    last: Option<&[u8]>,
) -> io::Result<(Vec<ObjectKey>, Option<Vec<u8>>)> {
    let (first, to) = keys::object_range(namespace);
    // Never starts before the namespace's first object, whatever the cursor contains.
    let mut from = last.map(key_after).unwrap_or_default().max(first);
    let mut found: Vec<ObjectKey> = Vec::new();
    let mut rows_read = 0;
    loop {
        let rows = snapshot.scan(Table::Object, &from, &to, READ_OBJECTS)?;
        let is_last = rows.len() < READ_OBJECTS;
        rows_read += rows.len();
        for (key, value) in rows {
            from = key_after(&key);
            let name = codec::decode_stored::<ObjectRecord>(&value)?.name;
            if !name.as_deref().unwrap_or_default().starts_with(prefix) {
                continue;
            }
            if found.len() == limit {
                // There is one more object, so this page is not the last.
                let position = found.last().map(|found| found.key.clone());
                return Ok((found, position));
            }
            found.push(ObjectKey { key, name });
        }
        if is_last {
            return Ok((found, None));
        }
        if rows_read >= OBJECT_ROWS_MAX {
            from.pop();
            return Ok((found, Some(from)));
        }
    }
}

/// Reads the sizes of the found objects at one moment. Leaves out objects that were removed in the meantime.
fn read_summaries(
    source: &dyn SnapshotSource,
    found: Vec<ObjectKey>,
    retention_ms: u64,
) -> io::Result<Vec<ObjectSummary>> {
    let cell_keys = found
        .iter()
        .filter_map(|found| Some((keys::split_object(&found.key)?, found.name.as_ref()?)));
    let cell_keys =
        cell_keys.flat_map(|(object, name)| cells::candidate_keys(&object, name)).collect();
    let snapshot = source.snapshot_with_cells(cell_keys);
    let mut listed = Vec::with_capacity(found.len());
    for found in found {
        let Some(value) = snapshot.get(Table::Object, &found.key)? else { continue };
        let record: ObjectRecord = codec::decode_stored(&value)?;
        let object =
            keys::split_object(&found.key).ok_or_else(|| inconsistent("invalid object key"))?;
        let mut sizes = sizes(&record, retention_ms);
        if matches!(record.state, ObjectState::Limiter(_))
            && let Some(name) = &found.name
        {
            let cells = cells::read_candidate_cells(&snapshot, &object, name)?;
            if cells.len() as u64 == sizes.keys {
                sizes = cells::sizes(&cells);
            }
        }
        listed.push(ObjectSummary { id: object.id, name: record.name, sizes });
    }
    Ok(listed)
}
