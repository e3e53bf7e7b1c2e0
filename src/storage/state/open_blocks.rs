//! The newest audit entries, which wait in memory until their block is full.
//!
//! The machine inserts a row for each entry, and deletes those rows when it packs their block. So RocksDB receives only
//! the block, unless a flush comes first, or so many logs are being written that their open blocks do not fit.
//!
//! Invariant: RocksDB has no row with the key of a row that is held here.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use tallykeep_machine::Row;

use super::db::Direction;
use super::write_back::Sink;
use crate::bounds::OPEN_ENTRIES_MAX;

/// The key of an entry: the number of its shard, and its sequence number.
pub(crate) type EntryKey = [u8; 16];

/// Rows of [`Table::Entry`](tallykeep_machine::Table::Entry). A clone is a snapshot, which later writes do not change.
#[derive(Clone, Default)]
pub(crate) struct OpenBlocks {
    rows: Arc<BTreeMap<EntryKey, Arc<Vec<u8>>>>,
}

impl OpenBlocks {
    pub(crate) fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.rows.get(key).map(|value| value.to_vec())
    }

    /// Adds the held rows of a range to `stored`, the result of the same scan of RocksDB.
    pub(crate) fn complete_scan(
        &self,
        stored: &mut Vec<Row>,
        (from, to): (&[u8], &[u8]),
        limit: usize,
        direction: Direction,
    ) {
        let held = self.range(from, to).map(|(key, value)| (key.to_vec(), value.to_vec()));
        match direction {
            Direction::Ascending => {
                stored.extend(held.take(limit));
                stored.sort_by(|(key, _), (other, _)| key.cmp(other));
            }
            Direction::Descending => {
                stored.extend(held.rev().take(limit));
                stored.sort_by(|(key, _), (other, _)| other.cmp(key));
            }
        }
        // A row may have been written back before RocksDB was scanned.
        stored.dedup_by(|(key, _), (other, _)| key == other);
        stored.truncate(limit);
    }

    /// Holds a row that RocksDB does not have. If there is no space, a row of the oldest log goes to `sink`.
    pub(crate) fn insert(&mut self, key: EntryKey, value: Vec<u8>, sink: &mut impl Sink) {
        Arc::make_mut(&mut self.rows).insert(key, Arc::new(value));
        self.write_back(self.rows.len().saturating_sub(OPEN_ENTRIES_MAX), sink);
    }

    /// Removes a row. Returns true if it was held.
    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        Arc::make_mut(&mut self.rows).remove(key).is_some()
    }

    /// Removes the rows from `from` (inclusive) to `to` (exclusive).
    pub(crate) fn remove_range(&mut self, from: &[u8], to: &[u8]) {
        Arc::make_mut(&mut self.rows).retain(|key, _| !(from..to).contains(&&key[..]));
    }

    /// Moves up to `limit` rows to `sink`. Returns true if more rows are held.
    pub(crate) fn write_back(&mut self, limit: usize, sink: &mut impl Sink) -> bool {
        for _ in 0..limit.min(self.rows.len()) {
            let (key, value) = Arc::make_mut(&mut self.rows).pop_first().expect("a row is left");
            sink(&key, Some(&value));
        }
        !self.rows.is_empty()
    }

    fn range(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = (&EntryKey, &Arc<Vec<u8>>)> {
        self.rows.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to.max(from))))
    }
}
