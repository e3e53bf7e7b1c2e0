//! A cache of the values that were last written to frequently changed rows, so that the next operation need not decode them.
//!
//! The encoded row is always the truth. An operation *takes* a value out of the cache and changes it in place, and only a batch that
//! writes the row puts it back. So a rejected operation, which drops the value, changes nothing.
//!
//! Invariant: a cached value equals its decoded row. Debug builds compare the two at every hit.

use std::any::Any;
use std::fmt;

use foldhash::fast::RandomState;
use indexmap::IndexMap;

use super::Table;

/// A decoded row takes about this many bytes, plus [`BYTES_PER_ENCODED_BYTE`] for each byte of its encoding.
const ROW_BYTES: usize = 256;
const BYTES_PER_ENCODED_BYTE: usize = 12;

/// The cached values, by the keys of their rows.
#[derive(Default)]
pub(crate) struct DecodedRows {
    slots: IndexMap<Vec<u8>, Slot, RandomState>,
    bytes: usize,
    bytes_max: usize,
    /// The position of the slot that is evicted next.
    hand: usize,
}

/// A slot outlasts its value, so that putting the value back copies no key.
struct Slot {
    table: Table,
    value: Option<Box<dyn Any + Send + Sync>>,
    bytes: usize,
}

/// Returns true if rows of `table` can be cached. Writes to other tables need no lookup.
pub(crate) fn is_cached(table: Table) -> bool {
    matches!(table, Table::Cell | Table::Object)
}

impl DecodedRows {
    /// Sets the size of the cache, and evicts what exceeds it.
    pub(crate) fn resize(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.evict();
    }

    /// Removes and returns the value of a row, if it is cached.
    pub(crate) fn take(&mut self, table: Table, key: &[u8]) -> Option<Box<dyn Any + Send + Sync>> {
        if !is_cached(table) {
            return None;
        }
        self.slots.get_mut(key).filter(|slot| slot.table == table)?.value.take()
    }

    /// Caches the value of a row whose encoding has `encoded_bytes`.
    pub(crate) fn put(
        &mut self,
        table: Table,
        key: &[u8],
        value: Box<dyn Any + Send + Sync>,
        encoded_bytes: usize,
    ) {
        debug_assert!(is_cached(table), "other writes would leave the value outdated");
        let bytes = ROW_BYTES + key.len() + encoded_bytes * BYTES_PER_ENCODED_BYTE;
        let new = Slot { table, value: Some(value), bytes };
        self.bytes += bytes;
        match self.slots.get_mut(key) {
            Some(slot) => self.bytes -= std::mem::replace(slot, new).bytes,
            None => drop(self.slots.insert(key.to_vec(), new)),
        }
        self.evict();
    }

    /// Evicts slots in turn. A miss costs only the decoding of one row, so tracking their use would not pay.
    fn evict(&mut self) {
        while self.bytes > self.bytes_max {
            self.hand = (self.hand + 1) % self.slots.len();
            self.bytes -= self.slots.swap_remove_index(self.hand).map_or(0, |(_, slot)| slot.bytes);
        }
    }
}

// The cache is no part of a machine's state: a copy starts without it, and a comparison ignores it.
impl Clone for DecodedRows {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for DecodedRows {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for DecodedRows {}

impl fmt::Debug for DecodedRows {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("DecodedRows").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_stays_within_its_size() {
        let row_bytes = ROW_BYTES + 1 + 10 * BYTES_PER_ENCODED_BYTE;
        let mut rows = DecodedRows::default();
        rows.resize(8 * row_bytes);
        for key in (0..100).chain(0..100) {
            rows.put(Table::Cell, &[key], Box::new(key), 10);
        }
        assert_eq!((rows.slots.len(), rows.bytes), (8, 8 * row_bytes));
        rows.put(Table::Cell, &[0], Box::new(0), 10 * row_bytes);
        assert!(rows.bytes <= 8 * row_bytes && rows.take(Table::Cell, &[0]).is_none());
        rows.resize(0);
        assert_eq!((rows.slots.len(), rows.bytes), (0, 0));
    }

    #[test]
    fn a_value_is_taken_once_and_only_from_its_own_table() {
        let mut rows = DecodedRows::default();
        rows.resize(usize::MAX);
        rows.put(Table::Cell, b"key", Box::new(7_u8), 1);
        assert!(rows.take(Table::Object, b"key").is_none());
        assert_eq!(rows.take(Table::Cell, b"key").unwrap().downcast_ref(), Some(&7_u8));
        assert!(rows.take(Table::Cell, b"key").is_none());
    }
}
