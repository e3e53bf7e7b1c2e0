//! Skips the entries that [value filters](tallykeep_machine::audit::value_filter) rule out for a search in `details`.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use tallykeep_machine::audit::store::{block_range, packed_range};
use tallykeep_machine::audit::value_filter::{changed_error, hash_value, probe};
use tallykeep_machine::format::{BLOCK_ENTRIES, SEGMENT_ENTRIES};
use tallykeep_machine::{Row, Shard, Table, keys};

use crate::bounds::BYTES_PER_ROW;
use crate::{Filter, Snapshot};

/// The state of a search in the value filters of one shard.
pub(crate) struct ValueSearch {
    shard: u64,
    /// The entries whose blocks have filters.
    packed: Range<u64>,
    /// The hashes of the accepted values at each path.
    hashes: Vec<Vec<u64>>,
    /// The entries whose blocks' filters are in `rows`.
    loaded: Range<u64>,
    rows: Vec<Row>,
}

impl ValueSearch {
    pub fn new(shard: &Shard, filter: &Filter) -> Self {
        let hashes = filter.details.iter().map(|(path, values)| {
            values.iter().map(|value| hash_value(path.as_str(), value.as_json())).collect()
        });
        // A value filter contains the values of all tenants: see `Filter::is_confined`.
        let hashes = if filter.is_confined { Vec::new() } else { hashes.collect() };
        let packed = packed_range(shard);
        Self { shard: shard.number, packed, hashes, loaded: u64::MAX..u64::MAX, rows: Vec::new() }
    }

    /// Returns those of `sequences`, which must be in one block, that may match, in ascending order. Adds the cost of
    /// reading filters to `rows_read`.
    pub fn find_candidates(
        &mut self,
        snapshot: &dyn Snapshot,
        sequences: Range<u64>,
        rows_read: &mut usize,
    ) -> io::Result<VecDeque<u64>> {
        let block = block_range(sequences.start);
        if self.hashes.is_empty() || !self.packed.contains(&block.start) {
            return Ok(sequences.collect());
        }
        let read_rows = |table, Range { start, end }, count| {
            let key = |sequence| keys::entry(self.shard, sequence);
            let rows = snapshot.scan(table, &key(start), &key(end), count as usize)?;
            (rows.len() as u64 == count).then_some(rows).ok_or_else(changed_error)
        };
        if !self.loaded.contains(&block.start) {
            // A search that reads one block after another gets the filters of a whole segment with one scan.
            let is_adjacent = self.loaded.end == block.start || self.loaded.start == block.end;
            let size = if is_adjacent { SEGMENT_ENTRIES } else { BLOCK_ENTRIES };
            let start = block.start - block.start % size;
            let range = start.max(self.packed.start)..(start + size).min(self.packed.end);
            let count = (range.end - range.start) / BLOCK_ENTRIES;
            self.rows = read_rows(Table::Filter, range.clone(), count)?;
            self.loaded = range;
        }
        let mut probe = |row: &[u8]| {
            *rows_read += row.len().div_ceil(BYTES_PER_ROW);
            probe(row, &self.hashes)
        };
        let position = (block.start - self.loaded.start) / BLOCK_ENTRIES;
        let (block_passes, omitted) = probe(&self.rows[position as usize].1)?;
        if !block_passes && omitted == 0 {
            return Ok(VecDeque::new());
        }
        let mut passes = [block_passes; BLOCK_ENTRIES as usize];
        for (key, row) in read_rows(Table::OverflowFilter, block, omitted.into())? {
            let sequence = keys::parse_sequence(&key).ok_or_else(changed_error)?;
            passes[(sequence % BLOCK_ENTRIES) as usize] = probe(&row)?.0;
        }
        Ok(sequences.filter(|sequence| passes[(sequence % BLOCK_ENTRIES) as usize]).collect())
    }
}
