//! A write-back cache of the rows of a table that were written last, such as limiter cells, in a bounded number of bytes.
//!
//! The cache has many parts, and the hash of a key says to which part it belongs. So a part is small, and whatever
//! happens to it at once takes less than a millisecond, however large the cache is.
//!
//! Each part has two generations. Writes go to the young one. When it is full, it becomes the old one, and the cells of
//! the generation before are forgotten. So a cell that is written often stays, and no list has to be kept in order.
//!
//! A cell is *dirty* while RocksDB lacks its newest version. Dirty cells are written back in the order in which they
//! became dirty: a few with each write if there are many, and all before they are forgotten.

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

/// The cached cells by their keys.
pub(crate) struct Cells {
    parts: Vec<Part>,
    hasher: RandomState,
    bounds: Bounds,
    /// How many cells wait to be written back, in all parts.
    waiting: usize,
    /// The part from which the next ones are written back.
    next: usize,
    /// How many times cells were forgotten.
    forgotten: u64,
}

/// The size of a part.
#[derive(Clone, Copy)]
struct Bounds {
    generation_bytes: usize,
    /// With more dirty cells in the young generation, some are written back with each write.
    dirty_max: usize,
}

#[derive(Default)]
struct Part {
    young: Generation,
    old: Generation,
}

#[derive(Default)]
struct Generation {
    /// In insertion order.
    cells: IndexMap<Vec<u8>, Cell, RandomState>,
    bytes: usize,
    /// The places of the dirty cells. A cell may have become clean since.
    dirty: VecDeque<usize>,
}

struct Cell {
    row: Row,
    /// Whether RocksDB lacks this version.
    is_dirty: bool,
}

/// The size of a part, in bytes: a few thousand cells.
const PART_BYTES: usize = 2 * 1024 * 1024;
/// Enough for 128 GiB. In a larger cache, parts are larger: each takes some memory even while it is empty.
const PARTS_MAX: usize = 64 * 1024;
/// What a cell takes beside its key and its value: its place in the table, and what the allocator adds.
const CELL_BYTES: usize = 120;
/// How many dirty cells are written back with each write, if any. More than one, so that they become fewer.
const WRITTEN_FOR_ONE: usize = 2;

impl Cells {
    /// A cache of at most `max_bytes`. When a part is full, it forgets the older half of its cells.
    pub(crate) fn new(max_bytes: usize) -> Self {
        let parts = max_bytes.div_ceil(PART_BYTES).clamp(1, PARTS_MAX);
        let bounds = Bounds {
            generation_bytes: max_bytes / parts / 2,
            dirty_max: CELLS_DIRTY_MAX.div_ceil(parts),
        };
        let parts = (0..parts).map(|_| Part::default()).collect();
        let hasher = RandomState::default();
        Self { parts, hasher, bounds, waiting: 0, next: 0, forgotten: 0 }
    }

    /// The size of all cached cells, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.parts.iter().map(|part| part.young.bytes + part.old.bytes).sum()
    }

    /// How many times cells were forgotten.
    pub(crate) fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// The last write under `key`; `None` if it is not cached.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Row> {
        let part = &self.parts[self.part_of(key)];
        let cell = part.young.cells.get(key).or_else(|| part.old.cells.get(key));
        cell.map(|cell| cell.row.clone())
    }

    /// Whether a row, or its absence, is cached under `key`.
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        let part = &self.parts[self.part_of(key)];
        part.young.cells.contains_key(key) || part.old.cells.contains_key(key)
    }

    /// The cached rows from `from` (inclusive) to `to` (exclusive), in key order. Looks at all that are cached.
    pub(crate) fn within(&self, from: &[u8], to: &[u8]) -> Vec<(&[u8], &Row)> {
        let cells = self.parts.iter().flat_map(|Part { young, old }| {
            let old = old.cells.iter().filter(|(key, _)| !young.cells.contains_key(*key));
            old.chain(&young.cells)
        });
        let found = cells.filter(|(key, _)| from <= &key[..] && &key[..] < to);
        let mut found: Vec<_> = found.map(|(key, cell)| (&key[..], &cell.row)).collect();
        found.sort_unstable();
        found
    }

    /// Caches a write under `key`. If it `is_dirty`, RocksDB gets it later.
    pub(crate) fn put(&mut self, key: Vec<u8>, row: Row, is_dirty: bool, sink: &mut impl Sink) {
        let part = self.part_of(&key);
        let has_forgotten = self.change(part, |part, bounds| {
            part.young.put(key, row, is_dirty);
            part.make_room(bounds, sink)
        });
        self.forgotten += u64::from(has_forgotten);
    }

    /// Takes up to `most` of the waiting cells, and writes back those that are still dirty. Returns whether more wait.
    pub(crate) fn write_back(&mut self, most: usize, sink: &mut impl Sink) -> bool {
        let enough = self.waiting.saturating_sub(most);
        while self.waiting > enough {
            let most = self.waiting - enough;
            self.change(self.next, |part, _| part.write_back(most, sink));
            if self.parts[self.next].waiting() == 0 {
                self.next = (self.next + 1) % self.parts.len();
            }
        }
        self.waiting > 0
    }

    fn part_of(&self, key: &[u8]) -> usize {
        match self.parts.len() {
            1 => 0,
            parts => self.hasher.hash_one(key) as usize % parts,
        }
    }

    /// Calls `change` with a part, and updates `waiting`.
    fn change<T>(&mut self, part: usize, change: impl FnOnce(&mut Part, Bounds) -> T) -> T {
        let part = &mut self.parts[part];
        self.waiting -= part.waiting();
        let done = change(part, self.bounds);
        self.waiting += part.waiting();
        done
    }
}

impl Part {
    /// How many cells wait to be written back.
    fn waiting(&self) -> usize {
        self.young.dirty.len() + self.old.dirty.len()
    }

    /// Forgets the old generation if the young one is full. Returns whether it has.
    fn make_room(&mut self, bounds: Bounds, sink: &mut impl Sink) -> bool {
        let is_full = self.young.bytes >= bounds.generation_bytes;
        if is_full {
            self.write_back_old(usize::MAX, sink);
            std::mem::swap(&mut self.old, &mut self.young);
            // Keeps the memory of its table, which is filled again.
            self.young.cells.clear();
            self.young.bytes = 0;
        }
        // Not earlier, because a cell that is written often is usually written again before its turn.
        if self.young.bytes > bounds.generation_bytes / 2 {
            self.write_back_old(WRITTEN_FOR_ONE, sink);
        }
        if self.young.dirty.len() > bounds.dirty_max {
            self.young.write_back(WRITTEN_FOR_ONE, |_| false, sink);
        }
        is_full
    }

    fn write_back(&mut self, most: usize, sink: &mut impl Sink) {
        let left = most.saturating_sub(self.old.dirty.len());
        self.write_back_old(most, sink);
        self.young.write_back(left, |_| false, sink);
    }

    fn write_back_old(&mut self, most: usize, sink: &mut impl Sink) {
        let Self { young, old } = self;
        old.write_back(most, |key| young.cells.contains_key(key), sink);
    }
}

impl Generation {
    fn put(&mut self, key: Vec<u8>, row: Row, is_dirty: bool) {
        let value_bytes = |row: &Row| row.as_ref().map_or(0, Vec::len);
        let key_bytes = CELL_BYTES + key.len();
        self.bytes += value_bytes(&row);
        let (place, before) = self.cells.insert_full(key, Cell { row, is_dirty });
        match &before {
            Some(before) => self.bytes -= value_bytes(&before.row),
            None => self.bytes += key_bytes,
        }
        if is_dirty && !before.is_some_and(|before| before.is_dirty) {
            self.dirty.push_back(place);
        }
    }

    /// Takes the first `most` places in `dirty`, and writes the cells that are still dirty to `sink`.
    fn write_back(
        &mut self,
        most: usize,
        is_superseded: impl Fn(&[u8]) -> bool,
        sink: &mut impl Sink,
    ) {
        for place in self.dirty.drain(..most.min(self.dirty.len())) {
            if let Some((key, cell)) = self.cells.get_index_mut(place)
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
    /// The size of a cache for `MAX` cells whose key and value have 8 bytes each.
    const BYTES: usize = MAX * (CELL_BYTES + 16);

    fn key(number: usize) -> Vec<u8> {
        number.to_be_bytes().to_vec()
    }

    #[test]
    fn what_is_written_again_stays_and_memory_is_bounded() {
        let mut cells = Cells::new(BYTES);
        let mut stored = BTreeMap::new();
        let mut sink = |key: &[u8], row: Option<&[u8]>| {
            assert_ne!(key, [0; 8], "a cell that is written again and again was written back");
            assert!(stored.insert(key.to_vec(), row.map(<[u8]>::to_vec)).is_none());
        };
        for round in 0..2 * MAX {
            let value = Some(key(round));
            cells.put(key(0), value.clone(), true, &mut sink);
            cells.put(key(round + 1), None, true, &mut sink);
            assert_eq!(cells.get(&key(0)), Some(value));
            assert_eq!(cells.get(&key(round + 1)), Some(None), "that there is none is known too");
        }
        assert_eq!(cells.get(&key(1)), None);
        let [Part { young, old }] = &cells.parts[..] else { panic!("one part") };
        assert!((BYTES / 2..=BYTES).contains(&(young.bytes + old.bytes)));
        while cells.write_back(1000, &mut |key: &[u8], row: Option<&[u8]>| {
            assert!(stored.insert(key.to_vec(), row.map(<[u8]>::to_vec)).is_none());
        }) {}
        assert_eq!(stored.len(), 2 * MAX + 1, "each once");
        assert_eq!(stored[&key(0)], Some(key(2 * MAX - 1)));
        let mut none = |_: &[u8], _: Option<&[u8]>| panic!("nothing is left to write back");
        assert!(!cells.write_back(usize::MAX, &mut none));
    }

    #[test]
    fn a_write_back_ends_while_clean_cells_come() {
        let mut cells = Cells::new(BYTES);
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
        assert_eq!(written, 99, "one was replaced by a clean one before its turn");
    }

    #[test]
    fn a_cache_without_cells_takes_little_memory_whatever_its_size() {
        let mut cells = Cells::new(usize::MAX);
        cells.put(key(1), None, true, &mut |_: &[u8], _: Option<&[u8]>| ());
        assert_eq!(cells.get(&key(1)), Some(None));
    }

    #[test]
    fn a_large_cache_has_few_dirty_cells() {
        const CELLS: usize = 2 * CELLS_DIRTY_MAX;
        let mut cells = Cells::new(4 * CELLS * CELL_BYTES);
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
        assert_eq!(cells.forgotten(), 0);
        while cells.write_back(1_000, &mut sink) {}
        assert_eq!(stored.len(), CELLS);
        assert!(stored.values().all(|value| *value == Some(key(1))));
        assert!((0..CELLS).all(|number| cells.get(&key(number)) == Some(Some(key(1)))));
    }
}
