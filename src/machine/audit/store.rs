//! Writes and reads the entries of audit shards. No other module knows in which rows an entry is stored.
//!
//! A shard's sequence numbers are divided into *blocks* of [`BLOCK_ENTRIES`].
//!
//! Invariants:
//! - A block that is full, and has no expired entry, is *packed* into one row each of [`Table::Summary`],
//!   [`Table::Text`] (`block.rs`) and [`Table::Filter`]. Each entry of any other block is a row of [`Table::Entry`]. So
//!   a shard has at most two unpacked blocks, and no row contains the text of an expired entry.
//! - An entry whose body exceeds [`INLINE_BYTES_MAX`] has an *overflow row* in [`Table::Text`], a row of
//!   [`Table::OverflowFilter`], and an empty body in its block. This bounds the size of a block, and the time to pack it.
//! - Values are not compressed here, so the replicated state does not depend on the version of a compressor.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use super::block::Summary;
use super::entry::entry_id;
use super::fields::Field;
use super::record::{EntryRecord, append_checksum, strip_checksum};
use super::{index, value_filter};
use crate::format::{BLOCK_ENTRIES, INLINE_BYTES_MAX, SEGMENT_ENTRIES};
use crate::keys;
use crate::object::Shard;
use crate::table::{Overlay, Table, View, corrupt};

/// The tables that contain entries. Their keys begin with [`keys::entry`] of a sequence number in the entry's block.
pub const TABLES: [Table; 5] =
    [Table::Entry, Table::Summary, Table::Text, Table::Filter, Table::OverflowFilter];

/// Number of blocks that a sequential reader asks the store to load ahead: about 3 MiB of typical texts.
const PREFETCH_BLOCKS: i64 = 32;

/// The order of the entries within a [run](crate::Run): the time in ms since the Unix epoch, and then the id.
pub type SortKey<'a> = (u64, &'a [u8]);

/// Returns the sequence numbers of the block that contains `sequence`.
pub fn block_range(sequence: u64) -> Range<u64> {
    let start = sequence - sequence % BLOCK_ENTRIES;
    start..start.saturating_add(BLOCK_ENTRIES)
}

/// Returns the sequence numbers of a shard's packed blocks.
pub fn packed_range(shard: &Shard) -> Range<u64> {
    shard.first_sequence.next_multiple_of(BLOCK_ENTRIES)..block_range(shard.next_sequence).start
}

/// Returns true if the shard with this number has an entry with this sequence number.
///
/// # Errors
/// If the state cannot be read.
pub fn contains(view: &dyn View, shard: u64, sequence: u64) -> io::Result<bool> {
    Ok(view.get(Table::Entry, &keys::entry(shard, sequence))?.is_some()
        || view.get(Table::Summary, &keys::entry(shard, block_range(sequence).start))?.is_some())
}

/// Stores an entry under the shard's next sequence number, and advances that number.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn push(rows: &mut Overlay, shard: &mut Shard, entry: EntryRecord<'_>) -> io::Result<()> {
    let sequence = shard.next_sequence;
    shard.next_sequence += 1;
    put_row(rows, shard.number, sequence, entry);
    pack_if_full(rows, shard, block_range(sequence))?;
    index::write_if_full(rows, shard, sequence / SEGMENT_ENTRIES)
}

/// Removes the shard's oldest entry, and advances its first sequence number.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn remove_first(rows: &mut Overlay, shard: &mut Shard) -> io::Result<()> {
    unpack_if_full(rows, shard, block_range(shard.first_sequence))?;
    delete_row(rows, shard.number, shard.first_sequence)?;
    shard.first_sequence += 1;
    if shard.first_sequence.is_multiple_of(SEGMENT_ENTRIES) {
        index::delete(rows, shard.number, shard.first_sequence / SEGMENT_ENTRIES - 1);
    }
    Ok(())
}

/// Replaces existing entries, which are given by their sequence numbers.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn replace(
    rows: &mut Overlay,
    shard: &Shard,
    entries: &BTreeMap<u64, EntryRecord<'_>>,
) -> io::Result<()> {
    let distinct = |size| BTreeSet::from_iter(entries.keys().map(|sequence| sequence / size));
    for number in distinct(BLOCK_ENTRIES) {
        let block = block_range(number * BLOCK_ENTRIES);
        unpack_if_full(rows, shard, block.clone())?;
        for (&sequence, &entry) in entries.range(block.clone()) {
            delete_row(rows, shard.number, sequence)?;
            put_row(rows, shard.number, sequence, entry);
        }
        pack_if_full(rows, shard, block)?;
    }
    let mut segments = distinct(SEGMENT_ENTRIES).into_iter();
    segments.try_for_each(|segment| index::write_if_full(rows, shard, segment))
}

/// Verifies the value filters that are stored under an entry's sequence number: its own if it has an overflow row, and
/// that of its block if it is the first entry.
///
/// # Errors
/// If the state cannot be read; `Corruption` if a filter is missing or does not match the texts.
pub fn verify_filters(
    view: &dyn View,
    shard: &Shard,
    sequence: u64,
    body: &[u8],
) -> io::Result<()> {
    let verify = |table, expected| {
        let is_equal = view.get(table, &keys::entry(shard.number, sequence))? == Some(expected);
        is_equal.then_some(()).ok_or_else(value_filter::changed_error)
    };
    if needs_overflow_row(body) {
        verify(Table::OverflowFilter, value_filter::build([body]))?;
    }
    if sequence.is_multiple_of(BLOCK_ENTRIES) && packed_range(shard).contains(&sequence) {
        let mut entries = EntryReader::new(shard.number);
        entries.load_texts(view, sequence)?;
        verify(Table::Filter, entries.summary.build_filter(&entries.texts.unwrap_or_default()))?;
    }
    Ok(())
}

fn needs_overflow_row(body: &[u8]) -> bool {
    !(1..=INLINE_BYTES_MAX).contains(&body.len())
}

fn put_row(rows: &mut Overlay, shard: u64, sequence: u64, mut entry: EntryRecord<'_>) {
    if needs_overflow_row(entry.body) {
        let filter = value_filter::build([entry.body]);
        rows.put(Table::OverflowFilter, keys::entry(shard, sequence), filter);
        rows.put(Table::Text, keys::overflow_key(shard, sequence), entry.encode());
        entry.body = &[];
    }
    rows.insert(Table::Entry, keys::entry(shard, sequence), entry.encode());
}

fn delete_row(rows: &mut Overlay, shard: u64, sequence: u64) -> io::Result<()> {
    let key = keys::entry(shard, sequence);
    let row = rows.get(Table::Entry, &key)?.ok_or_else(|| missing_error(shard, sequence))?;
    if EntryRecord::decode(&row)?.body.is_empty() {
        rows.delete(Table::Text, keys::overflow_key(shard, sequence));
        rows.delete(Table::OverflowFilter, key.clone());
    }
    rows.delete(Table::Entry, key);
    Ok(())
}

fn pack_if_full(rows: &mut Overlay, shard: &Shard, block: Range<u64>) -> io::Result<()> {
    if packed_range(shard).contains(&block.start) {
        let (summary, texts) = summarize_rows(rows, shard.number, block.clone())?;
        let key = |sequence| keys::entry(shard.number, sequence);
        rows.put(Table::Summary, key(block.start), summary.encode());
        rows.put(Table::Filter, key(block.start), summary.build_filter(&texts));
        rows.put(Table::Text, key(block.start), append_checksum(texts));
        block.for_each(|sequence| rows.delete(Table::Entry, key(sequence)));
    }
    Ok(())
}

fn unpack_if_full(rows: &mut Overlay, shard: &Shard, block: Range<u64>) -> io::Result<()> {
    if packed_range(shard).contains(&block.start) {
        let mut entries = EntryReader::new(shard.number);
        let key = |sequence| keys::entry(shard.number, sequence);
        for sequence in block.clone() {
            entries.load_texts(rows, sequence)?;
            rows.put(Table::Entry, key(sequence), entries.inline_entry(sequence)?.encode());
        }
        for table in [Table::Summary, Table::Text, Table::Filter] {
            rows.delete(table, key(block.start));
        }
    }
    Ok(())
}

/// Reads unpacked entries, and returns their summary and their texts.
fn summarize_rows(
    view: &dyn View,
    shard: u64,
    Range { start, end }: Range<u64>,
) -> io::Result<(Summary, Vec<u8>)> {
    let from = keys::entry(shard, start);
    let count = (end - start) as usize;
    let rows = match count {
        1 => Vec::from_iter(view.get(Table::Entry, &from)?.map(|row| (from, row))),
        _ => view.scan(Table::Entry, &from, &keys::entry(shard, end), count)?,
    };
    if rows.len() != count {
        return Err(missing_error(shard, start));
    }
    let entries = rows.iter().map(|(_, row)| EntryRecord::decode(row));
    Ok(Summary::build(&entries.collect::<io::Result<Vec<_>>>()?))
}

/// Returns the error for a missing entry. Sequence numbers have no gaps, so the store must have lost the entry.
fn missing_error(shard: u64, sequence: u64) -> io::Error {
    corrupt(&format!("shard {shard} is missing entry {sequence}, or another of its block"))
}

/// Reads the entries of one shard, and caches one block.
///
/// The view must not change during a call, because packing moves entries between tables. All methods that read fail with
/// `Corruption` if a checksum does not match or an entry is missing, so callers must ask only for entries in
/// [`Shard::sequences`].
#[derive(Debug, Default)]
pub struct EntryReader {
    shard: u64,
    /// The sequence numbers that `summary` describes.
    loaded: Range<u64>,
    summary: Summary,
    texts: Option<Vec<u8>>,
    /// The overflow row that was read last.
    overflow: Vec<u8>,
    /// The total size of the rows that were read. The caller may reset it.
    pub read_bytes: usize,
}

impl EntryReader {
    /// Creates a reader for the shard with this number.
    pub fn new(shard: u64) -> Self {
        Self { shard, ..Self::default() }
    }

    /// Loads the metadata of the entries in `sequences` that are in the same block as the first.
    ///
    /// # Errors
    /// If the state cannot be read or is corrupt.
    pub fn load(&mut self, view: &dyn View, sequences: Range<u64>) -> io::Result<()> {
        let block = block_range(sequences.start);
        let wanted = sequences.start..sequences.end.min(block.end);
        if self.loaded.start <= wanted.start && wanted.end <= self.loaded.end {
            return Ok(());
        }
        self.prefetch_if_sequential(view, block.start);
        if let Some(row) = view.get(Table::Summary, &keys::entry(self.shard, block.start))? {
            self.read_bytes += row.len();
            self.summary = Summary::decode(&row)?;
            self.loaded = block;
            self.texts = None;
        } else {
            let (summary, texts) = summarize_rows(view, self.shard, wanted.clone())?;
            self.read_bytes += texts.len();
            self.loaded = wanted;
            self.summary = summary;
            self.texts = Some(texts);
        }
        Ok(())
    }

    /// Returns the value of an indexed field of a [loaded](Self::load) entry, if it has one.
    pub fn value(&self, sequence: u64, field: Field) -> Option<&str> {
        self.summary.columns[field as usize].value(self.position(sequence))
    }

    /// Returns a number that two [loaded](Self::load) entries share exactly if their values of an indexed field are equal.
    #[inline]
    pub fn value_code(&self, sequence: u64, field: Field) -> u8 {
        self.summary.columns[field as usize].codes[self.position(sequence)]
    }

    /// Returns the timestamp of a [loaded](Self::load) entry, in ms since the Unix epoch.
    #[inline]
    pub fn loaded_time_ms(&self, sequence: u64) -> u64 {
        self.summary.times_ms.0[self.position(sequence)]
    }

    /// Returns the distinct values of an indexed field among all loaded entries.
    pub(super) fn distinct_values(&self, field: Field) -> impl Iterator<Item = &str> {
        self.summary.columns[field as usize].values()
    }

    /// Returns an entry's timestamp, in ms since the Unix epoch, without reading the texts of its block.
    ///
    /// # Errors
    /// If the state cannot be read or is corrupt.
    pub fn time_ms(&mut self, view: &dyn View, sequence: u64) -> io::Result<u64> {
        self.load(view, sequence..sequence + 1)?;
        Ok(self.loaded_time_ms(sequence))
    }

    /// Returns an entry.
    ///
    /// # Errors
    /// If the state cannot be read or is corrupt.
    pub fn get(&mut self, view: &dyn View, sequence: u64) -> io::Result<EntryRecord<'_>> {
        self.load_texts(view, sequence)?;
        if self.summary.has_body(self.position(sequence)) {
            return self.inline_entry(sequence);
        }
        self.overflow = self.read_text_row(view, keys::overflow_key, sequence)?;
        let EntryRecord { body, .. } = EntryRecord::decode(&self.overflow)?;
        // Queries filter by the metadata in the block, so that is the copy which the scrub must see.
        Ok(EntryRecord { body, ..self.inline_entry(sequence)? })
    }

    /// Returns an entry's body. This is faster than [`Self::get`], which also looks up the indexed fields.
    ///
    /// # Errors
    /// If the state cannot be read or is corrupt.
    pub fn body(&mut self, view: &dyn View, sequence: u64) -> io::Result<&[u8]> {
        self.load_texts(view, sequence)?;
        let position = self.position(sequence);
        if !self.summary.has_body(position) {
            return Ok(self.get(view, sequence)?.body);
        }
        let texts = self.texts.as_deref().unwrap_or_default();
        self.summary.body(texts, position).ok_or_else(|| missing_error(self.shard, sequence))
    }

    /// Calls `visit` with the sequence number and the record of each entry in `sequences`.
    ///
    /// # Errors
    /// If the state cannot be read or is corrupt, or `visit` fails.
    pub fn for_each(
        &mut self,
        view: &dyn View,
        sequences: Range<u64>,
        mut visit: impl FnMut(u64, EntryRecord<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        sequences.clone().try_for_each(|sequence| {
            self.load(view, sequence..sequences.end)?;
            visit(sequence, self.get(view, sequence)?)
        })
    }

    /// Searches `sequences`, which must be in one run, like [`slice::binary_search`]: returns the sequence number of the
    /// entry with this key, or else that of the first later entry. An empty id sorts before all entries of its time.
    ///
    /// # Errors
    /// If the state cannot be read or is corrupt.
    pub fn binary_search(
        &mut self,
        view: &dyn View,
        Range { mut start, mut end }: Range<u64>,
        (at_ms, id): SortKey<'_>,
    ) -> io::Result<Result<u64, u64>> {
        while start < end {
            let middle = start.midpoint(end);
            let mut order = self.time_ms(view, middle)?.cmp(&at_ms);
            if order.is_eq() && !id.is_empty() {
                order = entry_id(self.get(view, middle)?.body).cmp(id);
                if order.is_eq() {
                    return Ok(Ok(middle));
                }
            }
            (start, end) = if order.is_lt() { (middle + 1, end) } else { (start, middle) };
        }
        Ok(Err(start))
    }

    /// Returns the sequence number of the entry of `shard` with this key, if there is one.
    ///
    /// # Errors
    /// If the state cannot be read or is corrupt.
    pub fn find(
        &mut self,
        view: &dyn View,
        shard: &Shard,
        key: SortKey<'_>,
    ) -> io::Result<Option<u64>> {
        for run in shard.sorted_runs().filter(|run| (run.first_ms..=run.last_ms).contains(&key.0)) {
            let sequences = run.first_sequence..run.next_sequence;
            if let Ok(sequence) = self.binary_search(view, sequences, key)? {
                return Ok(Some(sequence));
            }
        }
        Ok(None)
    }

    /// At every [`PREFETCH_BLOCKS`]th block of a scan in either direction, announces the blocks after the next such block.
    fn prefetch_if_sequential(&self, view: &dyn View, start: u64) {
        let step = start.wrapping_sub(self.loaded.start).cast_signed();
        if step.unsigned_abs() == BLOCK_ENTRIES
            && start.is_multiple_of(PREFETCH_BLOCKS as u64 * BLOCK_ENTRIES)
        {
            let tables = &[Table::Summary, Table::Text][..1 + usize::from(self.texts.is_some())];
            let starts = (PREFETCH_BLOCKS..2 * PREFETCH_BLOCKS)
                .map_while(|it| start.checked_add_signed(it * step));
            let rows =
                |start| tables.iter().map(move |table| (*table, keys::entry(self.shard, start)));
            view.prefetch(starts.flat_map(rows).collect());
        }
    }

    fn load_texts(&mut self, view: &dyn View, sequence: u64) -> io::Result<()> {
        self.load(view, sequence..sequence + 1)?;
        if self.texts.is_none() {
            let mut row = self.read_text_row(view, keys::entry, self.loaded.start)?;
            row.truncate(strip_checksum(&row)?.len());
            self.texts = Some(row);
        }
        Ok(())
    }

    fn read_text_row(
        &mut self,
        view: &dyn View,
        key: fn(u64, u64) -> Vec<u8>,
        sequence: u64,
    ) -> io::Result<Vec<u8>> {
        let row = view.get(Table::Text, &key(self.shard, sequence))?;
        self.read_bytes += row.as_ref().map_or(0, Vec::len);
        row.ok_or_else(|| missing_error(self.shard, sequence))
    }

    /// Returns an entry whose texts are loaded, without reading its overflow row.
    fn inline_entry(&self, sequence: u64) -> io::Result<EntryRecord<'_>> {
        let texts = self.texts.as_deref().unwrap_or_default();
        let entry = self.summary.entry(texts, self.position(sequence));
        entry.ok_or_else(|| corrupt("a block of audit entries does not match its summary"))
    }

    fn position(&self, sequence: u64) -> usize {
        (sequence - self.loaded.start) as usize
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_primitives::corruption::Corruption;

    use super::*;
    use crate::tests::memory::Memory;

    /// Returns the user id and the body of a test entry. No two entries share a user id, and one entry in 700 has none.
    fn sample(sequence: u64) -> (Option<String>, String) {
        let padding = if sequence.is_multiple_of(100) { INLINE_BYTES_MAX } else { 0 };
        let body =
            format!(r#"{{"id":"{sequence:05}","n":{sequence},"x":"{}"}}"#, "x".repeat(padding));
        ((sequence % 700 != 3).then(|| format!("é{sequence:05}")), body)
    }

    fn record(sequence: u64, (user, body): &(Option<String>, String)) -> EntryRecord<'_> {
        let indexed = [Some("t"), None, user.as_deref(), Some(""), None, None];
        let entry =
            EntryRecord::new(sequence % 1000, indexed, [sequence as u8 % 32; 16], body.as_bytes());
        EntryRecord { imported_ms: sequence.is_multiple_of(7).then_some(sequence), ..entry }
    }

    fn fill(count: u64) -> (Memory, Shard) {
        let mut rows = Memory::default();
        let mut shard = Shard { number: 1, ..Shard::default() };
        for sequence in 0..count {
            rows.update(|rows| push(rows, &mut shard, record(sequence, &sample(sequence))));
        }
        (rows, shard)
    }

    fn contains(rows: &Memory, text: &str) -> bool {
        let mut values = TABLES.into_iter().flat_map(|table| rows.table(table));
        values.any(|(_, value)| String::from_utf8_lossy(value).contains(text))
    }

    #[test]
    fn entries_packed_into_blocks_stay_readable_while_older_entries_expire() {
        let (mut rows, mut shard) = fill(SEGMENT_ENTRIES + 300);
        assert_eq!(rows.table(Table::Entry).count(), 300 - 256);
        for first in [1, 255, 256, 301, SEGMENT_ENTRIES - 1, SEGMENT_ENTRIES + 299] {
            assert!(contains(&rows, &sample(first - 1).1));
            while shard.first_sequence < first {
                rows.update(|rows| remove_first(rows, &mut shard));
            }
            assert!(!contains(&rows, &format!("{:05}", first - 1)));
            let compare = |sequence, entry: EntryRecord<'_>| {
                assert_eq!(entry, record(sequence, &sample(sequence)));
                verify_filters(&rows, &shard, sequence, entry.body)?;
                index::verify(&rows, &shard, sequence, entry.indexed)
            };
            EntryReader::new(1).for_each(&rows, shard.sequences(), compare).unwrap();
        }
        assert_eq!(Table::ALL.into_iter().flat_map(|table| rows.table(table)).count(), 1);
    }

    #[test]
    fn a_replaced_audit_entry_leaves_no_trace_in_storage_or_search_indexes() {
        let (mut rows, shard) = fill(SEGMENT_ENTRIES + 20);
        let targets = [200, 201, 999, SEGMENT_ENTRIES + 16];
        let new = sample(99_999);
        rows.update(|rows| replace(rows, &shard, &targets.map(|at| (at, record(at, &new))).into()));
        for target in targets {
            assert!(!contains(&rows, &format!("{target:05}")));
            assert_eq!(EntryReader::new(1).get(&rows, target).unwrap(), record(target, &new));
        }
        // Build a second log that has the replacement entries from the start. Both logs must store
        // identical rows.
        let mut other = Memory::default();
        let mut shard = Shard { number: 1, ..Shard::default() };
        for at in 0..SEGMENT_ENTRIES + 20 {
            let sample = sample(if targets.contains(&at) { 99_999 } else { at });
            other.update(|rows| push(rows, &mut shard, record(at, &sample)));
        }
        assert!(TABLES.into_iter().all(|table| rows.table(table).eq(other.table(table))));
        let blocks = |user| index::find_blocks(&rows, 1, 0..1, Field::UserId, user).unwrap();
        assert_eq!(["é00200", "é00202", "é99999"].map(blocks), [[0], [1], [0b1001]]);
    }

    #[test]
    fn modified_or_missing_audit_row_is_reported_as_corruption() {
        let (rows, shard) = fill(260);
        for table in TABLES {
            for (key, value) in rows.table(table) {
                for changed_at in [None, Some(0), Some(value.len() / 2), Some(value.len() - 1)] {
                    let mut rows = rows.clone();
                    let mut value = value.to_vec();
                    rows.delete(table, key);
                    if let Some(at) = changed_at {
                        value[at] ^= 1;
                        rows.put(table, key.to_vec(), value);
                    }
                    let read =
                        EntryReader::new(1).for_each(&rows, shard.sequences(), |at, entry| {
                            verify_filters(&rows, &shard, at, entry.body)
                        });
                    assert!(Corruption::from_io(&read.unwrap_err()).is_some());
                }
            }
        }
    }
}
