//! Small tables that are kept in memory. RocksDB contains them as of their last write-back.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use tallykeep_machine::Row;

use super::write_back::Sink;

/// An in-memory copy of the rows of one table, which tracks the dirty rows.
#[derive(Default)]
pub(crate) struct ResidentTable {
    rows: BTreeMap<Vec<u8>, Slot>,
    /// The keys of the rows that changed since the last write-back.
    dirty: BTreeSet<Vec<u8>>,
}

struct Slot {
    /// The row's value, or `None` if the row was deleted but the deletion has not been written to RocksDB yet.
    value: Option<Vec<u8>>,
    /// Whether RocksDB has a row with this key.
    is_stored: bool,
}

impl ResidentTable {
    /// Creates the table from the rows that are stored in RocksDB.
    pub(crate) fn new(rows: Vec<Row>) -> Self {
        let stored = |value| Slot { value: Some(value), is_stored: true };
        let rows = rows.into_iter().map(|(key, value)| (key, stored(value))).collect();
        Self { rows, dirty: BTreeSet::new() }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.rows.get(key)?.value.clone()
    }

    /// At most `limit` rows from `from` (inclusive) to `to` (exclusive).
    pub(crate) fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Vec<Row> {
        if from >= to {
            return Vec::new();
        }
        let range = (Bound::Included(from), Bound::Excluded(to));
        let rows = self.rows.range::<[u8], _>(range);
        let rows = rows.filter_map(|(key, slot)| Some((key.clone(), slot.value.clone()?)));
        rows.take(limit).collect()
    }

    /// Sets or removes a row.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        let is_stored = self.rows.get(&key).is_some_and(|slot| slot.is_stored);
        if value.is_none() && !is_stored {
            // RocksDB has never had this row.
            self.rows.remove(&key);
            self.dirty.remove(&key);
            return;
        }
        if !self.dirty.contains(&key) {
            self.dirty.insert(key.clone());
        }
        self.rows.insert(key, Slot { value, is_stored });
    }

    /// Writes all dirty rows and deletions to `sink`.
    pub(crate) fn write_back(&mut self, sink: &mut impl Sink) {
        for key in std::mem::take(&mut self.dirty) {
            let slot = self.rows.get_mut(&key).expect("a dirty row is in the table");
            sink(&key, slot.value.as_deref());
            slot.is_stored = true;
            if slot.value.is_none() {
                self.rows.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_inserted_and_deleted_before_write_back_is_never_written() {
        let row = |key: &[u8]| (key.to_vec(), b"old".to_vec());
        let mut table = ResidentTable::new(vec![row(b"a"), row(b"b"), row(b"c")]);
        for (key, value) in [(b"b", None), (b"c", Some("new")), (b"d", Some("d")), (b"e", Some(""))]
        {
            table.put(key.to_vec(), value.map(|value: &str| value.into()));
        }
        table.put(b"d".to_vec(), None);
        let keys = |rows: Vec<Row>| rows.into_iter().flat_map(|(key, _)| key).collect::<Vec<u8>>();
        assert_eq!(keys(table.scan(b"", b"z", 9)), b"ace");
        assert_eq!(keys(table.scan(b"b", b"e", 9)), b"c");
        assert_eq!(keys(table.scan(b"", b"z", 2)), b"ac");
        assert_eq!(table.scan(b"z", b"a", 9), []);
        assert_eq!((table.get(b"b"), table.get(b"c")), (None, Some(b"new".to_vec())));

        let mut written = Vec::new();
        let mut sink = |key: &[u8], value: Option<&[u8]>| {
            written.push((key.to_vec(), value.map(<[u8]>::to_vec)));
        };
        table.write_back(&mut sink);
        table.write_back(&mut sink);
        let expected = [(b"b", None), (b"c", Some("new")), (b"e", Some(""))];
        let expected = expected
            .map(|(key, value)| (key.to_vec(), value.map(|value: &str| value.as_bytes().to_vec())));
        assert_eq!(written, expected);
    }
}
