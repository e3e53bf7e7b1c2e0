//! Equality filters: the intersection of unions of index streams.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use tallykeep_machine::audit::index_hash;
use tallykeep_machine::{Field, Table, keys};
use tallykeep_primitives::bounds::{READ_INDEX_ROWS_MAX, READ_ROWS_FIRST};

use super::span::SequenceRange;
use crate::{Filter, Order, Snapshot, inconsistent, scan};

/// Minimum number of index rows read at once for one index term. This size is used when the search skips most rows.
const ROWS_MIN: usize = 8;

/// Yields the sequence numbers in a shard that the indexes list for every field of a filter, under any accepted value.
///
/// This is a leapfrog join: each field in turn skips to the furthest sequence number that another one has reached.
/// Where all fields agree, there is a match. So the rarest field determines how much is read.
pub(crate) struct Intersection {
    number: u64,
    order: Order,
    fields: Vec<Union>,
}

/// The sequence numbers of the entries that have any of the accepted values of one field. There is one stream per
/// value, which is removed once exhausted.
struct Union(Vec<Stream>);

/// The sequence numbers that the index lists for one value of one field.
struct Stream {
    field: Field,
    term: u64,
    /// Prefetched sequence numbers.
    ahead: VecDeque<u64>,
    /// The number of rows to read at once.
    rows: usize,
}

impl Intersection {
    /// Creates the intersection for the shard with this number. Returns `None` if the filter uses no index.
    pub fn new(number: u64, filter: &Filter) -> Option<Self> {
        let union = |(&field, texts): (&Field, &BTreeSet<String>)| {
            let stream =
                |term| Stream { field, term, ahead: VecDeque::new(), rows: READ_ROWS_FIRST };
            Union(texts.iter().map(|text| stream(index_hash(text))).collect())
        };
        let fields: Vec<_> = filter
            .texts
            .iter()
            .filter(|(field, _)| filter.uses_index(**field))
            .map(union)
            .collect();
        (!fields.is_empty()).then_some(Self { number, order: filter.order, fields })
    }

    /// Returns the next matches, at most `limit`, and removes the searched part from `span`.
    ///
    /// Stops early, possibly without a match, after about [`READ_INDEX_ROWS_MAX`] rows. Adds the rows read to
    /// `rows_read`.
    pub fn next(
        &mut self,
        snapshot: &dyn Snapshot,
        span: &mut SequenceRange,
        limit: usize,
        rows_read: &mut usize,
    ) -> io::Result<Vec<u64>> {
        // Each stream's first read is free. Otherwise a search that restarts in each step might never advance.
        let streams: usize = self.fields.iter().map(|union| union.0.len()).sum();
        let pause_at = *rows_read + READ_INDEX_ROWS_MAX + streams * 2 * READ_ROWS_FIRST;
        let mut matches = Vec::new();
        let (mut candidate, mut agreeing) = (None, 0);
        for turn in (0..self.fields.len()).cycle() {
            let union = &mut self.fields[turn];
            let found = union.seek(snapshot, self.number, self.order, *span, rows_read)?;
            let Some(found) = found else {
                span.skip_to_end(self.order);
                break;
            };
            if candidate != Some(found) {
                (candidate, agreeing) = (Some(found), 0);
                span.resume(self.order, self.order.boundary_before(found));
            }
            agreeing += 1;
            if agreeing == self.fields.len() {
                matches.push(found);
                span.resume(self.order, self.order.boundary_after(found));
                (candidate, agreeing) = (None, 0);
                if matches.len() == limit {
                    break;
                }
            }
            if *rows_read >= pause_at {
                break;
            }
        }
        Ok(matches)
    }
}

impl Union {
    /// Returns the first sequence number in `span` that any stream contains. Later calls must pass a subrange of
    /// `span`.
    fn seek(
        &mut self,
        snapshot: &dyn Snapshot,
        number: u64,
        order: Order,
        span: SequenceRange,
        rows_read: &mut usize,
    ) -> io::Result<Option<u64>> {
        for stream in &mut self.0 {
            stream.seek(snapshot, number, order, span, rows_read)?;
        }
        self.0.retain(|stream| !stream.ahead.is_empty());
        let firsts = self.0.iter().map(|stream| stream.ahead[0]);
        Ok(match order {
            Order::Asc => firsts.min(),
            Order::Desc => firsts.max(),
        })
    }
}

impl Stream {
    /// Advances until `ahead` begins with the stream's first sequence number in `span`, or is empty if there is none.
    fn seek(
        &mut self,
        snapshot: &dyn Snapshot,
        number: u64,
        order: Order,
        span: SequenceRange,
        rows_read: &mut usize,
    ) -> io::Result<()> {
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
            let (from, to) = span
                .to_key_range(|sequence| keys::index_key(number, self.field, self.term, sequence));
            let rows = scan(snapshot, order, Table::Index, (&from, &to), self.rows)?;
            *rows_read += rows.len().max(1);
            for (key, _) in rows {
                let sequence =
                    keys::parse_sequence(&key).ok_or_else(|| inconsistent("invalid index key"))?;
                self.ahead.push_back(sequence);
            }
        }
        Ok(())
    }
}
