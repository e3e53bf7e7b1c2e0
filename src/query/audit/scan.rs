//! Reads the values at one path from consecutive entries, on several cores.
//!
//! Threads decompress and search *parts* of the entries. The caller gets the values in the order of the log, so a page of counts
//! ends at the same entry however many cores there are.

use std::io;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use tallykeep_machine::audit::EntryReader;
use tallykeep_machine::format::BLOCK_ENTRIES;
use tallykeep_primitives::corruption::Corruption;

use super::details::{DetailsPath, to_str};
use crate::Snapshot;
use crate::bounds::BYTES_PER_ROW;

/// The number of entries in a part.
const PART_ENTRIES: u64 = 8 * BLOCK_ENTRIES;
/// The number of parts that one call reads.
const PARTS: u64 = 16;
/// A part is interrupted once its values have this size, because a value can be as large as an entry.
const PART_BYTES_MAX: usize = 256 * 1024;

/// The values of the first entries of a range.
#[derive(Default)]
struct Values {
    /// The values, concatenated.
    text: String,
    /// The time of each entry in ms since the Unix epoch, and its value in `text`.
    entries: Vec<(u64, Option<Range<usize>>)>,
    rows_read: usize,
}

/// Calls `visit` with the time and the value of the first entries in `unread`, until it returns false. Returns the sequence
/// number after the last visited entry, and adds the work to `rows_read`.
pub(super) fn scan_values(
    snapshot: &dyn Snapshot,
    shard: u64,
    unread: Range<u64>,
    path: &DetailsPath,
    rows_read: &mut usize,
    mut visit: impl FnMut(u64, Option<&str>) -> bool,
) -> io::Result<u64> {
    let numbers = unread.start / PART_ENTRIES..unread.end.div_ceil(PART_ENTRIES);
    let to_range = |number: u64| {
        unread.start.max(number * PART_ENTRIES)..unread.end.min((number + 1) * PART_ENTRIES)
    };
    let parts = numbers.take(PARTS as usize).map(|number| (to_range(number), OnceLock::new()));
    let parts = Vec::from_iter(parts);
    let read = |sequences| read_values(snapshot, shard, sequences, path);
    if parts.len() > 1 {
        let next = AtomicUsize::new(0);
        snapshot.run_on_cores(&|| {
            while let Some((sequences, values)) = parts.get(next.fetch_add(1, Ordering::Relaxed)) {
                values.get_or_init(|| read(sequences.clone()));
            }
        });
    }

    let mut sequence = unread.start;
    for (Range { end, .. }, mut ready) in parts {
        while sequence < end {
            let values = ready.take().unwrap_or_else(|| read(sequence..end));
            let values = values.map_err(|error| match Corruption::from_io(&error) {
                Some(_) => snapshot.report_corruption(error),
                None => error,
            })?;
            *rows_read += values.rows_read;
            for (at_ms, value) in values.entries {
                sequence += 1;
                if !visit(at_ms, value.map(|range| &values.text[range])) {
                    return Ok(sequence);
                }
            }
        }
    }
    Ok(sequence)
}

/// Reads the values of at least one of the first entries in `sequences`.
fn read_values(
    snapshot: &dyn Snapshot,
    shard: u64,
    sequences: Range<u64>,
    path: &DetailsPath,
) -> io::Result<Values> {
    let mut entries = EntryReader::new(shard);
    let mut values = Values::default();
    for sequence in sequences.clone() {
        entries.load(snapshot, sequence..sequences.end)?;
        let at_ms = entries.loaded_time_ms(sequence);
        let body = to_str(entries.body(snapshot, sequence)?)?;
        let start = values.text.len();
        let value = path.find(body, &|_| true, &mut values.rows_read).map(|value| {
            values.text.push_str(&value);
            start..values.text.len()
        });
        values.entries.push((at_ms, value));
        if values.text.len() >= PART_BYTES_MAX {
            break;
        }
    }
    values.rows_read += entries.read_bytes / BYTES_PER_ROW;
    Ok(values)
}
