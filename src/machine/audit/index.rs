//! The block index, which finds the blocks that may contain a value of an indexed field. Without it, a search for a rare
//! user would read every summary.
//!
//! A *segment* is 64 consecutive blocks. When it is full, it gets a hash table with one row for each of 256 buckets. A row
//! is a sorted list of three-byte *postings*: two further bytes of a value's hash, and the number of a block in the
//! segment. Keys sort by bucket before segment, so one scan searches many segments. A collision costs only the read of a
//! summary.

use std::io;
use std::ops::Range;

use super::fields::{Field, IndexedFields};
use super::store::{EntryReader, block_range};
use crate::format::{BLOCK_ENTRIES, SEGMENT_ENTRIES};
use crate::keys;
use crate::object::Shard;
use crate::table::{Overlay, Table, View, corrupt};

/// Returns the number of a shard's segments that have been indexed, including those that have expired since.
pub fn segment_count(shard: &Shard) -> u64 {
    shard.next_sequence / SEGMENT_ENTRIES
}

/// Returns the number, within its segment, of the block that contains `sequence`.
pub fn block_number(sequence: u64) -> u8 {
    (sequence % SEGMENT_ENTRIES / BLOCK_ENTRIES) as u8
}

/// Returns the fingerprint of a value. Its first byte is the bucket.
pub fn hash(field: Field, value: &str) -> [u8; 3] {
    let mut hasher = crc32fast::Hasher::new_with_initial(field as u32);
    hasher.update(value.as_bytes());
    let [bucket, high, low, _] = hasher.finalize().to_be_bytes();
    [bucket, high, low]
}

/// Returns the fingerprints of the distinct values of all indexed fields among the loaded entries.
pub fn list_fingerprints(entries: &EntryReader) -> impl Iterator<Item = [u8; 3]> {
    let of_field = |field| entries.distinct_values(field).map(move |value| hash(field, value));
    Field::ALL.into_iter().flat_map(of_field)
}

/// Writes or rewrites the rows of a segment, if it is full.
pub(super) fn write_if_full(rows: &mut Overlay, shard: &Shard, segment: u64) -> io::Result<()> {
    if segment >= segment_count(shard) {
        return Ok(());
    }
    let mut entries = EntryReader::new(shard.number);
    let mut buckets = vec![Vec::new(); 256];
    let mut sequence = shard.first_sequence.max(segment * SEGMENT_ENTRIES);
    while sequence / SEGMENT_ENTRIES == segment {
        entries.load(rows, sequence..shard.next_sequence)?;
        for [bucket, high, low] in list_fingerprints(&entries) {
            buckets[usize::from(bucket)].push([high, low, block_number(sequence)]);
        }
        sequence = block_range(sequence).end;
    }
    // Empty buckets have rows too, so that a lost row is detected.
    for (bucket, mut postings) in (0..=u8::MAX).zip(buckets) {
        postings.sort_unstable();
        rows.put(Table::Index, keys::index_key(shard.number, bucket, segment), postings.concat());
    }
    Ok(())
}

/// Deletes the rows of a segment whose entries have all expired.
pub(super) fn delete(rows: &mut Overlay, shard: u64, segment: u64) {
    for bucket in 0..=u8::MAX {
        rows.delete(Table::Index, keys::index_key(shard, bucket, segment));
    }
}

/// Returns a bitmap for each of these indexed segments. Bit n is set if block n may contain `value` in `field`.
///
/// # Errors
/// If the state cannot be read, or a row is missing.
pub fn find_blocks(
    view: &dyn View,
    shard: u64,
    Range { start, end }: Range<u64>,
    field: Field,
    value: &str,
) -> io::Result<Vec<u64>> {
    let [bucket, fingerprint @ ..] = hash(field, value);
    let count = (end - start) as usize;
    let key = |segment| keys::index_key(shard, bucket, segment);
    let rows = view.scan(Table::Index, &key(start), &key(end), count)?;
    if rows.len() != count {
        return Err(incomplete_error());
    }
    Ok(rows.iter().map(|(_, row)| to_bitmap(row, fingerprint)).collect())
}

/// Verifies that the index lists an entry's block under each of its indexed fields, if its segment is indexed.
///
/// # Errors
/// If the state cannot be read; `Corruption` if a posting is missing.
pub fn verify(
    view: &dyn View,
    shard: &Shard,
    sequence: u64,
    indexed: IndexedFields<&str>,
) -> io::Result<()> {
    let segment = sequence / SEGMENT_ENTRIES;
    if segment >= segment_count(shard) {
        return Ok(());
    }
    for (field, value) in Field::ALL.into_iter().zip(indexed) {
        let Some(value) = value else { continue };
        let [bucket, fingerprint @ ..] = hash(field, value);
        let row = view.get(Table::Index, &keys::index_key(shard.number, bucket, segment))?;
        if to_bitmap(&row.unwrap_or_default(), fingerprint) >> block_number(sequence) & 1 == 0 {
            return Err(incomplete_error());
        }
    }
    Ok(())
}

fn to_bitmap(row: &[u8], fingerprint: [u8; 2]) -> u64 {
    let postings = row.as_chunks::<3>().0.iter().filter(|posting| posting[..2] == fingerprint);
    postings.fold(0, |bitmap, posting| bitmap | 1 << (posting[2] % 64))
}

fn incomplete_error() -> io::Error {
    corrupt("entries are missing from the index, so queries miss them")
}
