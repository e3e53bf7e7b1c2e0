//! Equality filters: the intersection of index streams.

use std::collections::VecDeque;
use std::io;

use tallykeep_machine::{Field, Table, keys};
use tallykeep_types::bounds::{READ_INDEX_ROWS_MAX, READ_ROWS_FIRST};

use super::span::SequenceRange;
use super::{Order, Snapshot, inconsistent, scan};

/// The least number of index rows that a stream reads at once. Used where most rows are skipped.
const ROWS_MIN: usize = 8;

/// The sequence numbers of a shard that are indexed under all given terms.
///
/// This is a leapfrog join: each stream in turn skips to the furthest sequence number that another one has reached.
/// Where all streams agree, there is a match. So the rarest term determines how much is read.
pub(super) struct Intersection {
    number: u64,
    order: Order,
    streams: Vec<Stream>,
}

/// The sequence numbers under one term.
struct Stream {
    field: Field,
    term: u64,
    /// Sequence numbers that were read but not passed yet.
    ahead: VecDeque<u64>,
    /// The number of rows to read at once.
    rows: usize,
}

impl Intersection {
    /// `terms` must not be empty.
    pub fn new(number: u64, order: Order, terms: &[(Field, u64)]) -> Self {
        let streams = terms.iter().map(|&(field, term)| Stream {
            field,
            term,
            ahead: VecDeque::new(),
            rows: READ_ROWS_FIRST,
        });
        Self { number, order, streams: streams.collect() }
    }

    /// Returns the next matches, at most `limit`, and removes the searched part from `span`.
    ///
    /// Stops early, possibly without a match, after reading about [`READ_INDEX_ROWS_MAX`] rows. `looked_at`
    /// counts the rows.
    pub fn next(
        &mut self,
        snapshot: &dyn Snapshot,
        span: &mut SequenceRange,
        limit: usize,
        looked_at: &mut usize,
    ) -> io::Result<Vec<u64>> {
        let pause_at = *looked_at + READ_INDEX_ROWS_MAX;
        let mut matches = Vec::new();
        let (mut candidate, mut agreeing) = (None, 0);
        for turn in (0..self.streams.len()).cycle() {
            let stream = &mut self.streams[turn];
            let found = stream.seek(snapshot, self.number, self.order, *span, looked_at)?;
            let Some(found) = found else {
                span.finish(self.order);
                break;
            };
            if candidate != Some(found) {
                (candidate, agreeing) = (Some(found), 0);
                span.resume(self.order, self.order.before(found));
            }
            agreeing += 1;
            if agreeing == self.streams.len() {
                matches.push(found);
                span.resume(self.order, self.order.behind(found));
                (candidate, agreeing) = (None, 0);
                if matches.len() == limit {
                    break;
                }
            }
            if *looked_at >= pause_at {
                break;
            }
        }
        Ok(matches)
    }
}

impl Stream {
    /// Returns the stream's first sequence number in `span`. The spans of later calls only shrink.
    fn seek(
        &mut self,
        snapshot: &dyn Snapshot,
        number: u64,
        order: Order,
        span: SequenceRange,
        looked_at: &mut usize,
    ) -> io::Result<Option<u64>> {
        let mut passed = 0;
        while self.ahead.front().is_some_and(|sequence| !span.contains(*sequence)) {
            self.ahead.pop_front();
            passed += 1;
        }
        if self.ahead.is_empty() {
            // Reading ahead pays if the rows are used, and costs time if they are skipped.
            self.rows = if passed > self.rows / 2 {
                (self.rows / 4).max(ROWS_MIN)
            } else {
                (self.rows * 2).min(READ_INDEX_ROWS_MAX)
            };
            let (from, to) =
                span.keys(|sequence| keys::index(number, self.field, self.term, sequence));
            let rows = scan(snapshot, order, Table::Index, (&from, &to), self.rows)?;
            *looked_at += rows.len().max(1);
            for (key, _) in rows {
                let sequence =
                    keys::sequence(&key).ok_or_else(|| inconsistent("invalid index key"))?;
                self.ahead.push_back(sequence);
            }
        }
        Ok(self.ahead.front().copied())
    }
}
