//! Ranges of sequence numbers in one shard.

use std::io;
use std::ops::Range;

use tallykeep_machine::Shard;
use tallykeep_machine::audit::EntryReader;

use crate::bounds::BYTES_PER_ROW;
use crate::{Filter, Order, Snapshot, inconsistent};

/// The sequence numbers from `low` (inclusive) to `high` (exclusive); `low <= high`.
///
/// Reading removes numbers from one end of the range, so the unread numbers always form a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SequenceRange {
    pub low: u64,
    pub high: u64,
}

impl SequenceRange {
    /// Returns the ranges of a shard's entries that lie in `sequences` and in the filter's time range, in order. There
    /// is at most one range per run (consecutive entries in timestamp order). Adds the cost of the searches to
    /// `rows_read`.
    pub fn for_filter(
        snapshot: &dyn Snapshot,
        shard: &Shard,
        filter: &Filter,
        sequences: &Range<u64>,
        rows_read: &mut usize,
    ) -> io::Result<Vec<Self>> {
        let mut spans = Vec::new();
        let mut entries = EntryReader::new(shard.number);
        for run in shard.sorted_runs().filter(|run| filter.overlaps(run)) {
            if run.first_sequence > run.next_sequence {
                return Err(inconsistent(format!("shard {} ends before it starts", shard.number)));
            }
            let mut span = Self { low: run.first_sequence, high: run.next_sequence };
            span.resume(Order::Asc, sequences.start);
            span.resume(Order::Desc, sequences.end);
            let mut find = |Self { low, high }, at_ms| {
                find_time(snapshot, &mut entries, low..high, at_ms, rows_read)
            };
            if let Some(start_ms) = filter.start_ms.filter(|start_ms| *start_ms > run.first_ms) {
                span.low = find(span, start_ms)?;
            }
            if let Some(end_ms) = filter.end_ms.filter(|end_ms| *end_ms < run.last_ms) {
                span.high = find(span, end_ms + 1)?;
            }
            spans.push(span);
        }
        Ok(spans)
    }

    /// Returns the numbers that come first in `order`, up to the next multiple of `alignment`. The range must not be empty.
    pub fn head(self, order: Order, alignment: u64) -> Range<u64> {
        let Self { low, high } = self;
        match order {
            Order::Asc => low..high.min((low + 1).next_multiple_of(alignment)),
            Order::Desc => low.max((high - 1) / alignment * alignment)..high,
        }
    }

    /// Removes and returns [`Self::head`].
    pub fn take(&mut self, order: Order, alignment: u64) -> Range<u64> {
        let head = self.head(order, alignment);
        self.resume(order, if order == Order::Asc { head.end } else { head.start });
        head
    }

    /// Returns the length of the range.
    pub fn len(self) -> u64 {
        self.high - self.low
    }

    /// Returns true if the range is empty.
    pub fn is_empty(self) -> bool {
        self.low == self.high
    }

    /// Returns the end of the range at which reading in `order` continues.
    pub fn boundary(self, order: Order) -> u64 {
        match order {
            Order::Asc => self.low,
            Order::Desc => self.high,
        }
    }

    /// Shrinks the range so that reading in `order` resumes at `boundary`. A boundary outside the range is clamped to
    /// it.
    pub fn resume(&mut self, order: Order, boundary: u64) {
        let boundary = boundary.clamp(self.low, self.high);
        match order {
            Order::Asc => self.low = boundary,
            Order::Desc => self.high = boundary,
        }
    }
}

/// Returns the first of `sequences` whose entry is not older than `at_ms`, or their end. They must be in one run. Adds the
/// cost of the search to `rows_read`.
pub(crate) fn find_time(
    snapshot: &dyn Snapshot,
    entries: &mut EntryReader,
    sequences: Range<u64>,
    at_ms: u64,
    rows_read: &mut usize,
) -> io::Result<u64> {
    let (Ok(sequence) | Err(sequence)) =
        entries.binary_search(snapshot, sequences, (at_ms, b""))?;
    *rows_read += std::mem::take(&mut entries.read_bytes).div_ceil(BYTES_PER_ROW);
    Ok(sequence)
}
