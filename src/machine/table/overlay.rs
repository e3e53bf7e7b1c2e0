//! The writes of the current batch, on top of a [`View`].

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::{io, mem};

use foldhash::fast::RandomState;
use indexmap::IndexMap;
use indexmap::map::Entry;

use tallykeep_primitives::codec::{self, Record};

use super::decoded::{DecodedRows, is_cached};
use super::{Row, Table, View, Write, read};
use crate::SteadyMs;

/// The rows that a batch has written in one table. The map keeps the order in which the rows were first written, so
/// iteration is deterministic.
type TableWrites = IndexMap<Vec<u8>, WrittenRow, RandomState>;

/// A [`View`] with the writes of the current batch on top.
pub struct Overlay<'a> {
    view: &'a dyn View,
    rows: [TableWrites; Table::ALL.len()],
    /// Contains no row that the batch has written.
    decoded: RefCell<DecodedRows>,
    /// The number of cells or entries to allocate on the first write of one.
    capacity: usize,
    /// The key ranges that the batch has deleted. They belong only to shards that no later command of the batch can
    /// read.
    ranges: Vec<(Table, Vec<u8>, Vec<u8>)>,
    /// The undo log since the savepoint, oldest write first.
    undo: Option<Vec<UndoRecord>>,
}

struct WrittenRow {
    value: Value,
    /// Whether the view is known to have no such row.
    is_new: bool,
}

enum Value {
    Deleted,
    Encoded(Vec<u8>),
    /// A value that the batch may change again, and that is encoded at its end.
    Typed(Box<dyn TypedRow>),
}

trait TypedRow: Any + Send + Sync {
    fn encode(&self) -> Vec<u8>;
}

impl<T: Record + Any + Send + Sync> TypedRow for T {
    fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }
}

impl Value {
    fn to_bytes(&self) -> Option<Vec<u8>> {
        match self {
            Self::Deleted => None,
            Self::Encoded(bytes) => Some(bytes.clone()),
            Self::Typed(value) => Some(value.encode()),
        }
    }
}

/// A row as it was before a write. `value` is `None` if the batch had not written it.
struct UndoRecord {
    table: Table,
    key: Vec<u8>,
    value: Option<Value>,
}

impl<'a> Overlay<'a> {
    /// Creates an overlay for a batch that will write about `capacity` cells or entries.
    pub fn new(view: &'a dyn View, capacity: usize) -> Self {
        let decoded = RefCell::default();
        Self { view, rows: Default::default(), decoded, capacity, ranges: Vec::new(), undo: None }
    }

    /// Continues with the cache of decoded rows from the previous batch, whose writes the view must contain.
    pub(crate) fn with_decoded(self, mut decoded: DecodedRows) -> Self {
        decoded.resize(self.view.decoded_cache_bytes());
        Self { decoded: decoded.into(), ..self }
    }

    /// Sets a savepoint. Until [`Self::end_savepoint`], no range may be deleted.
    pub(crate) fn set_savepoint(&mut self) {
        self.undo = Some(Vec::new());
    }

    /// Ends the savepoint. Keeps the writes since then if `commit` is true, and rolls them back otherwise.
    pub(crate) fn end_savepoint(&mut self, commit: bool) {
        let undo = self.undo.take().unwrap_or_default();
        if commit {
            return;
        }
        for UndoRecord { table, key, value } in undo.into_iter().rev() {
            let rows = &mut self.rows[table as usize];
            match value {
                Some(value) => rows[&key].value = value,
                // Always the last row, because rows that were added later are gone already.
                None => drop(rows.swap_remove(&key)),
            }
        }
    }

    fn set(&mut self, table: Table, key: Vec<u8>, row: WrittenRow) {
        let undone = self.undo.is_some().then(|| key.clone());
        let rows = &mut self.rows[table as usize];
        if rows.is_empty() && matches!(table, Table::Cell | Table::Entry) {
            rows.reserve(self.capacity);
        }
        let value = match rows.entry(key) {
            // Only the batch's first write of a row knows whether the view has it.
            Entry::Occupied(old) => Some(mem::replace(&mut old.into_mut().value, row.value)),
            Entry::Vacant(slot) => {
                slot.insert(row);
                None
            }
        };
        if let (Some(undo), Some(key)) = (&mut self.undo, undone) {
            undo.push(UndoRecord { table, key, value });
        }
    }

    /// Encodes a record and writes it to a row.
    pub(crate) fn write<T: Record>(&mut self, table: Table, key: Vec<u8>, value: &T) {
        self.put(table, key, codec::encode(value));
    }

    /// Reads a row that the caller will probably change, and then pass to [`Self::write_typed`]. Dropping the value changes
    /// nothing: it is taken from the cache if the view has the same row, and is a copy otherwise.
    pub(crate) fn read_for_update<T: Record + Clone + Debug + PartialEq + 'static>(
        &self,
        table: Table,
        key: &[u8],
    ) -> io::Result<Option<Box<T>>> {
        let cached = self.decoded.borrow_mut().take(table, key);
        if let Some(value) = cached.and_then(|value| value.downcast().ok()) {
            debug_assert_eq!(read::<T>(self, table, key)?.as_ref(), Some(&*value), "a cached row");
            return Ok(Some(value));
        }
        let value = match self.rows[table as usize].get(key).map(|row| &row.value) {
            None => read(self.view, table, key)?,
            Some(Value::Typed(value))
                if let Some(value) = (&**value as &dyn Any).downcast_ref() =>
            {
                Some(T::clone(value))
            }
            Some(_) => read(self, table, key)?,
        };
        Ok(value.map(Box::new))
    }

    /// Writes a row that [`Self::read_for_update`] has read. It is encoded once, at the end of the batch, and then cached.
    pub(crate) fn write_typed<T: Record + Send + Sync + 'static>(
        &mut self,
        table: Table,
        key: Vec<u8>,
        value: Box<T>,
    ) {
        self.set(table, key, WrittenRow { value: Value::Typed(value), is_new: false });
    }

    pub(crate) fn put(&mut self, table: Table, key: Vec<u8>, value: Vec<u8>) {
        self.decoded.get_mut().take(table, &key);
        self.set(table, key, WrittenRow { value: Value::Encoded(value), is_new: false });
    }

    /// Writes a row that does not exist. If it is deleted soon, it need not be stored at all.
    pub(crate) fn insert(&mut self, table: Table, key: Vec<u8>, value: Vec<u8>) {
        self.set(table, key, WrittenRow { value: Value::Encoded(value), is_new: true });
    }

    pub(crate) fn delete(&mut self, table: Table, key: Vec<u8>) {
        self.decoded.get_mut().take(table, &key);
        self.set(table, key, WrittenRow { value: Value::Deleted, is_new: false });
    }

    /// Deletes a range of rows, including this batch's own. The batch must not read the range again.
    pub(crate) fn delete_range(&mut self, table: Table, from: Vec<u8>, to: Vec<u8>) {
        debug_assert!(!is_cached(table), "decoded rows would outlast the range");
        self.rows[table as usize].retain(|key, _| *key < from || *key >= to);
        self.ranges.push((table, from, to));
    }

    /// Returns the batch's writes: range deletions first, then the rows by table, each in the order of their first
    /// writes.
    pub fn into_writes(self) -> Vec<Write> {
        self.finish(&mut [0; 32], SteadyMs::default()).0
    }

    /// Returns the writes like [`Self::into_writes`], and the cache of decoded rows for the next batch. Extends the chain
    /// `hash` by the batch's time and writes.
    pub(crate) fn finish(self, hash: &mut [u8; 32], at_ms: SteadyMs) -> (Vec<Write>, DecodedRows) {
        let count = self.ranges.len() + self.rows.iter().map(IndexMap::len).sum::<usize>();
        // The machine adds its own registers.
        let mut writes = Vec::with_capacity(count + 1);
        let mut decoded = self.decoded.into_inner();
        // Hashes one buffer, because many small updates cost more than the hash itself. Most rows are shorter than 128
        // bytes.
        let mut hashed = Vec::with_capacity(64 + 128 * count);
        hashed.extend_from_slice(hash);
        hashed.extend_from_slice(&at_ms.get().to_be_bytes());

        for (table, from, to) in self.ranges {
            append_write(&mut hashed, WriteKind::DeleteRange, table, [&from, &to]);
            writes.push(Write::DeleteRange { table, from, to });
        }
        for (table, rows) in Table::ALL.into_iter().zip(self.rows) {
            for (key, WrittenRow { value, is_new }) in rows {
                let value = match value {
                    Value::Deleted => {
                        append_write(&mut hashed, WriteKind::Delete, table, [&key, &[]]);
                        if !is_new {
                            writes.push(Write::Delete { table, key });
                        }
                        continue;
                    }
                    Value::Encoded(bytes) => bytes,
                    Value::Typed(value) => {
                        let bytes = value.encode();
                        decoded.put(table, &key, value, bytes.len());
                        bytes
                    }
                };
                append_write(&mut hashed, WriteKind::Put, table, [&key, &value]);
                writes.push(match is_new {
                    true => Write::Insert { table, key, value },
                    false => Write::Put { table, key, value },
                });
            }
        }
        *hash = blake3::hash(&hashed).into();
        (writes, decoded)
    }
}

/// The first byte of a write in the state hash.
enum WriteKind {
    Put = 0,
    Delete = 1,
    DeleteRange = 2,
}

/// Appends a write to the input of the state hash. Each key and each value is preceded by its length.
fn append_write(hashed: &mut Vec<u8>, kind: WriteKind, table: Table, fields: [&[u8]; 2]) {
    hashed.extend_from_slice(&[kind as u8, table as u8]);
    for field in fields {
        let length = u32::try_from(field.len()).expect("a row is smaller than a frame");
        hashed.extend_from_slice(&length.to_be_bytes());
        hashed.extend_from_slice(field);
    }
}

impl View for Overlay<'_> {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match self.rows[table as usize].get(key) {
            Some(row) => Ok(row.value.to_bytes()),
            None => self.view.get(table, key),
        }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        let is_inside = |key: &[u8]| from <= key && key < to;
        let own = || self.rows[table as usize].iter().filter(|(key, _)| is_inside(key));
        // Each row that this batch deleted may hide a row of the view, so read that many more.
        let hidden = own().filter(|(_, row)| matches!(row.value, Value::Deleted)).count();
        let mut merged: BTreeMap<Vec<u8>, Vec<u8>> =
            self.view.scan(table, from, to, limit.saturating_add(hidden))?.into_iter().collect();
        for (key, row) in own() {
            match row.value.to_bytes() {
                Some(value) => merged.insert(key.clone(), value),
                None => merged.remove(key),
            };
        }
        Ok(merged.into_iter().take(limit).collect())
    }
}
