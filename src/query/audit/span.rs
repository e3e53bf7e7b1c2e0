//! Ranges of sequence numbers in one shard.

use std::io;
use std::num::NonZeroU64;
use std::ops::Range;

use tallykeep_machine::audit::EntryRecord;
use tallykeep_machine::{Run, Shard, Table, keys};

use crate::bounds::SEARCH_ROWS;
use crate::{Filter, Order, Snapshot, inconsistent};

/// Maximum number of interpolation steps before a search falls back to bisection.
const GUESSES_MAX: usize = 8;

/// The sequence numbers from `low` (inclusive) to `high` (exclusive); `low <= high`.
///
/// Reading removes numbers from one end of the range, so the unread numbers always form a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SequenceRange {
    low: u64,
    high: u64,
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
        for run in shard.sorted_runs().filter(|run| filter.overlaps(run)) {
            if run.first_sequence > run.next_sequence {
                return Err(inconsistent(format!("shard {} ends before it starts", shard.number)));
            }
            let (mut span, of) = (Self::from_run(run), (shard.number, run));
            span.resume(Order::Asc, sequences.start);
            span.resume(Order::Desc, sequences.end);
            if span.is_empty() {
                continue;
            }
            if let Some(start) = filter.start_ms.filter(|start| *start > run.first_ms) {
                *rows_read += SEARCH_ROWS;
                span.low = span.find_first(snapshot, of, start, |entry| entry.at_ms >= start)?;
            }
            if let Some(end) = filter.end_ms.filter(|end| *end < run.last_ms) {
                *rows_read += SEARCH_ROWS;
                span.high = span.find_first(snapshot, of, end, |entry| entry.at_ms > end)?;
            }
            spans.push(span);
        }
        Ok(spans)
    }

    /// Returns the sequence numbers of `run`, a series of consecutive entries in timestamp order.
    pub fn from_run(run: Run) -> Self {
        Self { low: run.first_sequence, high: run.next_sequence }
    }

    /// Returns the range that contains only `sequence`.
    pub fn single(sequence: u64) -> Self {
        Self { low: sequence, high: sequence + 1 }
    }

    /// Returns the first `limit` sequence numbers in `order`.
    pub fn head(self, order: Order, limit: usize) -> Self {
        let Self { low, high } = self;
        let length = self.len().min(limit as u64);
        match order {
            Order::Asc => Self { low, high: low + length },
            Order::Desc => Self { low: high - length, high },
        }
    }

    /// Returns the smallest range that contains all `sequences`, which must be sorted in either direction.
    pub fn enclosing(sequences: &[u64]) -> Option<Self> {
        let (first, last) = (*sequences.first()?, *sequences.last()?);
        Some(Self { low: first.min(last), high: first.max(last) + 1 })
    }

    /// Returns the length of the range.
    pub fn len(self) -> u64 {
        self.high - self.low
    }

    /// Returns true if the range is empty.
    pub fn is_empty(self) -> bool {
        self.low == self.high
    }

    /// Returns true if the range contains `sequence`.
    pub fn contains(self, sequence: u64) -> bool {
        (self.low..self.high).contains(&sequence)
    }

    /// Maps the range to a start key (inclusive) and an end key (exclusive).
    pub fn to_key_range(self, key: impl Fn(u64) -> Vec<u8>) -> (Vec<u8>, Vec<u8>) {
        (key(self.low), key(self.high))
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

    /// Empties the range, as if it had been read to its end in `order`.
    pub fn skip_to_end(&mut self, order: Order) {
        match order {
            Order::Asc => self.low = self.high,
            Order::Desc => self.high = self.low,
        }
    }

    /// Shrinks the range to the entries in the same time interval as its first entry. Returns the start of that
    /// interval, in ms since the Unix epoch. The range must be non-empty and in timestamp order. `last_ms` is an
    /// estimate of its last timestamp, which only speeds up the search.
    pub fn keep_first_interval(
        &mut self,
        snapshot: &dyn Snapshot,
        (shard, last_ms): (u64, u64),
        interval_ms: NonZeroU64,
    ) -> io::Result<u64> {
        let first_ms = EntryRecord::decode(&read_entry_row(snapshot, shard, self.low)?)?.at_ms;
        let start_ms = first_ms - first_ms % interval_ms;
        let end_ms = start_ms.saturating_add(interval_ms.get());
        let run = Run { first_sequence: self.low, next_sequence: self.high, first_ms, last_ms };
        let rest = Self { low: self.low + 1, ..*self };
        self.high =
            rest.find_first(snapshot, (shard, run), end_ms, |entry| entry.at_ms >= end_ms)?;
        Ok(start_ms)
    }

    /// Returns the first sequence number whose entry satisfies `predicate`, or `high`. All later entries must satisfy
    /// it too. `near_ms` is the approximate timestamp of the result. The range must be part of `run`, in the shard
    /// numbered `shard`.
    ///
    /// Each probe may read from disk, so the first probes interpolate by timestamp. For ten million entries, this saves
    /// most of the 23 steps of a binary search.
    pub fn find_first(
        self,
        snapshot: &dyn Snapshot,
        (shard, run): (u64, Run),
        near_ms: u64,
        predicate: impl Fn(&EntryRecord<'_>) -> bool,
    ) -> io::Result<u64> {
        let Self { mut low, mut high } = self;
        let (mut low_ms, mut high_ms) = (run.first_ms, run.last_ms);
        let mut guesses = GUESSES_MAX;
        while low < high {
            let last = high - low - 1;
            let ms = high_ms.saturating_sub(low_ms);
            let step = match guesses {
                1.. if ms > 0 => {
                    guesses -= 1;
                    let part = u128::from(near_ms.saturating_sub(low_ms).min(ms));
                    u64::try_from(u128::from(last) * part / u128::from(ms)).unwrap_or(last)
                }
                _ => last / 2,
            };
            let number = low + step;
            let value = read_entry_row(snapshot, shard, number)?;
            let entry = EntryRecord::decode(&value)?;
            if predicate(&entry) {
                (high, high_ms) = (number, entry.at_ms);
            } else {
                (low, low_ms) = (number + 1, entry.at_ms);
            }
        }
        Ok(low)
    }
}

/// Reads the row of an entry that must exist.
fn read_entry_row(snapshot: &dyn Snapshot, shard: u64, sequence: u64) -> io::Result<Vec<u8>> {
    let row = snapshot.get(Table::Entry, &keys::entry(shard, sequence))?;
    row.ok_or_else(|| missing_entry_error(shard, SequenceRange::single(sequence)))
}

/// Returns the error for a missing entry. Sequence numbers have no gaps, so the store must have lost the entry.
pub(crate) fn missing_entry_error(
    shard: u64,
    SequenceRange { low, high }: SequenceRange,
) -> io::Error {
    inconsistent(format!("shard {shard} is missing an entry in the range {low}..{high}"))
}

#[cfg(test)]
mod tests {
    use super::super::log::Log;
    use super::super::shards::load_shard;
    use super::*;

    #[test]
    fn only_the_given_entries_are_searched_and_searches_are_counted() {
        let mut log = Log::default();
        (0..100).for_each(|at_ms| drop(log.append(1, at_ms, [None; 4])));
        let shard = load_shard(&log.rows, &Log::object(1)).unwrap().expect("it has entries");
        let filter = Filter { start_ms: Some(15), end_ms: Some(50), ..Filter::default() };
        let mut looked_at = 0;
        let spans =
            SequenceRange::for_filter(&log.rows, &shard, &filter, &(10..20), &mut looked_at);
        assert_eq!(spans.unwrap(), [SequenceRange { low: 15, high: 20 }]);
        assert_eq!(looked_at, 2 * SEARCH_ROWS);
    }

    #[test]
    fn an_entry_is_found_by_its_time_however_entries_are_spread() {
        // Evenly, all at once, and in bursts.
        let spreads: [fn(u64) -> u64; 3] =
            [|number| 7 * number, |_| 5, |number| number / 300 * 100_000 + number % 300 / 100];
        for (day, spread) in (1..).zip(spreads) {
            let mut log = Log::default();
            let times: Vec<u64> = (0..2_000).map(spread).collect();
            times.iter().for_each(|at_ms| drop(log.append(day, *at_ms, [None; 4])));
            let shard = load_shard(&log.rows, &Log::object(day)).unwrap().expect("it has entries");
            for target_ms in
                times.iter().flat_map(|at_ms| [at_ms.saturating_sub(1), *at_ms, at_ms + 1])
            {
                let passes = |entry: &EntryRecord<'_>| entry.at_ms >= target_ms;
                let run = shard.sorted_runs().next().unwrap();
                let found = SequenceRange::from_run(run).find_first(
                    &log.rows,
                    (shard.number, run),
                    target_ms,
                    passes,
                );
                let expected = times.partition_point(|at_ms| *at_ms < target_ms);
                assert_eq!(found.unwrap(), expected as u64, "{target_ms}");
            }
        }
    }
}
