//! A size-limited write-back cache for the most recently written rows of a table, such as limiter cells.
//!
//! The cache is divided into partitions by the hash of the key. Each partition is small, so any operation on it takes
//! less than a millisecond, however large the cache is.
//!
//! Each partition has two generations. Writes go to the young generation. When that is full, it becomes the old
//! generation, and the previous old generation is evicted. So frequently written cells stay cached, and no LRU list is
//! needed.
//!
//! A cell is *dirty* while RocksDB lacks its newest version. Dirty cells are written back in the order in which they
//! became dirty: a few with each write if there are many, and all of them before they are evicted.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use foldhash::fast::RandomState;
use indexmap::IndexMap;

use crate::bounds::CELLS_DIRTY_MAX;

/// A cached row: its value, or `None` if there is no such row.
type Row = Option<Vec<u8>>;

/// Receives the rows that are written back.
pub(crate) trait Sink: FnMut(&[u8], Option<&[u8]>) {}

impl<F: FnMut(&[u8], Option<&[u8]>)> Sink for F {}

/// A write-back cache of the rows of one table.
pub(crate) struct RowCache {
    parts: Vec<Partition>,
    hasher: RandomState,
    bounds: PartitionLimits,
    /// Number of cells that are queued for write-back, in all partitions.
    waiting: usize,
    /// The partition from which cells are written back next.
    next: usize,
    /// Number of times that a partition has evicted the older half of its cells.
    evictions: u64,
}

/// The size limits of one partition.
#[derive(Clone, Copy)]
struct PartitionLimits {
    generation_bytes: usize,
    /// If a partition's recently written cells include more dirty cells than this, each write also writes some of them
    /// to RocksDB.
    dirty_max: usize,
}

#[derive(Default)]
struct Partition {
    young: Generation,
    old: Generation,
}

#[derive(Default)]
struct Generation {
    /// The cached cells by key, in insertion order.
    cells: IndexMap<Vec<u8>, Cell, RandomState>,
    bytes: usize,
    /// The positions of the dirty cells in `cells`. A listed cell may have become clean since.
    dirty: VecDeque<usize>,
}

struct Cell {
    row: Row,
    /// Whether this version of the row has not been written to RocksDB yet.
    is_dirty: bool,
}

/// Size of a partition, in bytes: a few thousand cells.
const PART_BYTES: usize = 2 * 1024 * 1024;
/// Maximum number of partitions, enough for 128 GiB. A larger cache uses larger partitions, because even an empty
/// partition takes memory.
const PARTS_MAX: usize = 64 * 1024;
/// Memory overhead of a cell beyond its key and value: its hash table slot, and the allocator's overhead.
const CELL_BYTES: usize = 120;
/// Number of dirty cells that each write also writes back when there is a backlog. It is more than 1, so that the
/// backlog shrinks.
const WRITE_BACKS_PER_PUT: usize = 2;

impl RowCache {
    /// Creates a cache of at most `max_bytes`. A full partition evicts the older half of its cells.
    pub(crate) fn new(max_bytes: usize) -> Self {
        let parts = max_bytes.div_ceil(PART_BYTES).clamp(1, PARTS_MAX);
        let bounds = PartitionLimits {
            generation_bytes: max_bytes / parts / 2,
            dirty_max: CELLS_DIRTY_MAX.div_ceil(parts),
        };
        let parts = (0..parts).map(|_| Partition::default()).collect();
        let hasher = RandomState::default();
        Self { parts, hasher, bounds, waiting: 0, next: 0, evictions: 0 }
    }

    /// The size of all cached cells, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.young.bytes + part.old.bytes).sum()
    }

    /// Returns the number of times that a partition has evicted the older half of its cells.
    pub(crate) fn evictions(&self) -> u64 {
        self.evictions
    }

    /// Returns the row that was last written under `key`, or `None` on a cache miss.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Row> {
        let part = &self.parts[self.partition_index(key)];
        let cell = part.young.cells.get(key).or_else(|| part.old.cells.get(key));
        cell.map(|cell| cell.row.clone())
    }

    /// Whether a row, or its absence, is cached under `key`.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let part = &self.parts[self.partition_index(key)];
        part.young.cells.contains_key(key) || part.old.cells.contains_key(key)
    }

    /// Returns the cached rows from `from` (inclusive) to `to` (exclusive), in key order. Scans the entire cache.
    pub(crate) fn range(&self, from: &[u8], to: &[u8]) -> Vec<(&[u8], &Row)> {
        let cells = self.parts.iter().flat_map(|Partition { young, old }| {
            let old = old.cells.iter().filter(|(key, _)| !young.cells.contains_key(*key));
            old.chain(&young.cells)
        });
        let found = cells.filter(|(key, _)| from <= &key[..] && &key[..] < to);
        let mut found: Vec<_> = found.map(|(key, cell)| (&key[..], &cell.row)).collect();
        found.sort_unstable();
        found
    }

    /// Caches `row` under `key`. If `is_dirty` is set, the row is written back later. Any rows that this call writes
    /// back go to `sink`.
    pub(crate) fn put(&mut self, key: Vec<u8>, row: Row, is_dirty: bool, sink: &mut impl Sink) {
        let part = self.partition_index(&key);
        let has_forgotten = self.update_partition(part, |part, bounds| {
            part.young.put(key, row, is_dirty);
            part.evict_if_full(bounds, sink)
        });
        self.evictions += u64::from(has_forgotten);
    }

    /// Dequeues up to `limit` cells, and writes those that are still dirty to `sink`. Returns true if more cells are
    /// queued.
    pub(crate) fn write_back(&mut self, limit: usize, sink: &mut impl Sink) -> bool {
        let enough = self.waiting.saturating_sub(limit);
        while self.waiting > enough {
            let limit = self.waiting - enough;
            self.update_partition(self.next, |part, _| part.write_back(limit, sink));
            if self.parts[self.next].dirty_len() == 0 {
                self.next = (self.next + 1) % self.parts.len();
            }
        }
        self.waiting > 0
    }

    fn partition_index(&self, key: &[u8]) -> usize {
        match self.parts.len() {
            1 => 0,
            parts => self.hasher.hash_one(key) as usize % parts,
        }
    }

    /// Calls `change` on the partition with index `part`, and updates the total number of cells that are queued for
    /// write-back.
    fn update_partition<T>(
        &mut self,
        part: usize,
        change: impl FnOnce(&mut Partition, PartitionLimits) -> T,
    ) -> T {
        let part = &mut self.parts[part];
        self.waiting -= part.dirty_len();
        let done = change(part, self.bounds);
        self.waiting += part.dirty_len();
        done
    }
}

impl Partition {
    /// Returns the number of cells that are queued for write-back.
    fn dirty_len(&self) -> usize {
        self.young.dirty.len() + self.old.dirty.len()
    }

    /// If the generation of recently written cells is full, evicts the older generation and returns true. Also writes a
    /// few dirty cells to `sink` if there is a backlog.
    fn evict_if_full(&mut self, bounds: PartitionLimits, sink: &mut impl Sink) -> bool {
        let is_full = self.young.bytes >= bounds.generation_bytes;
        if is_full {
            self.write_back_old_cells(usize::MAX, sink);
            std::mem::swap(&mut self.old, &mut self.young);
            // Keeps the table's allocation for reuse.
            self.young.cells.clear();
            self.young.bytes = 0;
        }
        // Write-back is delayed until now, because a frequently written cell is usually overwritten before its turn.
        if self.young.bytes > bounds.generation_bytes / 2 {
            self.write_back_old_cells(WRITE_BACKS_PER_PUT, sink);
        }
        if self.young.dirty.len() > bounds.dirty_max {
            self.young.write_back(WRITE_BACKS_PER_PUT, |_| false, sink);
        }
        is_full
    }

    fn write_back(&mut self, limit: usize, sink: &mut impl Sink) {
        let left = limit.saturating_sub(self.old.dirty.len());
        self.write_back_old_cells(limit, sink);
        self.young.write_back(left, |_| false, sink);
    }

    fn write_back_old_cells(&mut self, limit: usize, sink: &mut impl Sink) {
        let Self { young, old } = self;
        old.write_back(limit, |key| young.cells.contains_key(key), sink);
    }
}

impl Generation {
    fn put(&mut self, key: Vec<u8>, row: Row, is_dirty: bool) {
        let value_bytes = |row: &Row| row.as_ref().map_or(0, Vec::len);
        let key_bytes = CELL_BYTES + key.len();
        self.bytes += value_bytes(&row);
        let (slot, before) = self.cells.insert_full(key, Cell { row, is_dirty });
        match &before {
            Some(before) => self.bytes -= value_bytes(&before.row),
            None => self.bytes += key_bytes,
        }
        if is_dirty && !before.is_some_and(|before| before.is_dirty) {
            self.dirty.push_back(slot);
        }
    }

    /// Dequeues up to `limit` cells from `dirty`, and writes those that are still dirty and not superseded to `sink`.
    fn write_back(
        &mut self,
        limit: usize,
        is_superseded: impl Fn(&[u8]) -> bool,
        sink: &mut impl Sink,
    ) {
        for slot in self.dirty.drain(..limit.min(self.dirty.len())) {
            if let Some((key, cell)) = self.cells.get_index_mut(slot)
                && std::mem::take(&mut cell.is_dirty)
                && !is_superseded(key)
            {
                sink(key, cell.row.as_deref());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const MAX: usize = 1_000;
    /// The size in bytes of a cache that fits `MAX` rows, each with an 8-byte key and an 8-byte
    /// value.
    const BYTES: usize = MAX * (CELL_BYTES + 16);

    fn key(number: usize) -> Vec<u8> {
        number.to_be_bytes().to_vec()
    }

    #[test]
    fn the_row_cache_keeps_hot_rows_and_bounds_its_memory() {
        let mut cells = RowCache::new(BYTES);
        let mut stored = BTreeMap::new();
        let mut sink = |key: &[u8], row: Option<&[u8]>| {
            assert_ne!(key, [0; 8], "a hot cell was written back");
            assert!(stored.insert(key.to_vec(), row.map(<[u8]>::to_vec)).is_none());
        };
        for round in 0..2 * MAX {
            let value = Some(key(round));
            cells.put(key(0), value.clone(), true, &mut sink);
            cells.put(key(round + 1), None, true, &mut sink);
            assert_eq!(cells.get(&key(0)), Some(value));
            assert_eq!(cells.get(&key(round + 1)), Some(None), "a deletion is cached too");
        }
        assert_eq!(cells.get(&key(1)), None);
        let [Partition { young, old }] = &cells.parts[..] else { panic!("expected one partition") };
        assert!((BYTES / 2..=BYTES).contains(&(young.bytes + old.bytes)));
        while cells.write_back(1000, &mut |key: &[u8], row: Option<&[u8]>| {
            assert!(stored.insert(key.to_vec(), row.map(<[u8]>::to_vec)).is_none());
        }) {}
        assert_eq!(stored.len(), 2 * MAX + 1, "each cell is written back once");
        assert_eq!(stored[&key(0)], Some(key(2 * MAX - 1)));
        let mut none = |_: &[u8], _: Option<&[u8]>| panic!("nothing is left to write back");
        assert!(!cells.write_back(usize::MAX, &mut none));
    }

    #[test]
    fn cache_write_back_finishes_while_clean_rows_are_being_added() {
        let mut cells = RowCache::new(BYTES);
        let mut written = 0;
        let mut count = |_: &[u8], _: Option<&[u8]>| {
            written += 1;
        };
        (0..100).for_each(|number| cells.put(key(number), None, true, &mut count));
        let mut rounds = 0;
        while cells.write_back(10, &mut count) {
            rounds += 1;
            cells.put(key(50), Some(key(rounds)), false, &mut count);
            cells.put(key(100 + rounds), None, false, &mut count);
        }
        assert!(rounds < 20, "{rounds}");
        assert_eq!(written, 99, "one dirty cell became clean before its write-back");
    }

    #[test]
    fn the_row_cache_does_not_preallocate_its_capacity() {
        let mut cells = RowCache::new(usize::MAX);
        cells.put(key(1), None, true, &mut |_: &[u8], _: Option<&[u8]>| ());
        assert_eq!(cells.get(&key(1)), Some(None));
    }

    #[test]
    fn a_large_row_cache_limits_its_number_of_dirty_rows() {
        const CELLS: usize = 2 * CELLS_DIRTY_MAX;
        let mut cells = RowCache::new(4 * CELLS * CELL_BYTES);
        let mut stored = BTreeMap::new();
        let mut sink = |key: &[u8], row: Option<&[u8]>| {
            stored.insert(key.to_vec(), row.map(<[u8]>::to_vec));
        };
        for round in 0..2 {
            for number in 0..CELLS {
                cells.put(key(number), Some(key(round)), true, &mut sink);
                assert!(cells.waiting <= CELLS_DIRTY_MAX + cells.parts.len());
            }
        }
        assert_eq!(cells.evictions(), 0);
        while cells.write_back(1_000, &mut sink) {}
        assert_eq!(stored.len(), CELLS);
        assert!(stored.values().all(|value| *value == Some(key(1))));
        assert!((0..CELLS).all(|number| cells.get(&key(number)) == Some(Some(key(1)))));
    }
}
