//! Reads the matching entries of one shard, chunk by chunk.

use std::collections::VecDeque;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;

use bytes::Bytes;

use tallykeep_machine::audit::EntryRecord;
use tallykeep_machine::{Shard, Table, Terms, keys};
use tallykeep_primitives::bounds::{READ_INDEX_ROWS_MAX, READ_ROWS_FIRST};

use super::chunk::{Chunk, EntryRow};
use super::index::Intersection;
use super::span::{SequenceRange, missing};
use crate::bounds::{READ_BYTES_MAX, READ_ROWS_MAX, SEARCH_ROWS};
use crate::{Filter, Order, Snapshot};

/// Entries that match are read one by one if they are further apart than this on average. Otherwise, all entries between
/// them are read too: one long read from a disk is faster than many short ones.
const NEAR: u64 = 32;

/// An entry that matches the query.
pub struct Match {
    /// The entry's sequence number.
    pub(crate) sequence: u64,
    /// The entry's time, in ms since the Unix epoch.
    pub(crate) at_ms: u64,
    /// The terms under which the entry is indexed.
    pub(crate) terms: Terms,
    /// The entry's JSON object.
    pub text: Bytes,
}

/// The state of reading one shard.
pub(crate) struct Reader {
    number: u64,
    /// The time of the shard's last entry, in ms since the Unix epoch.
    last_ms: u64,
    order: Order,
    span: SequenceRange,
    /// The spans to read after it, the next one last. There are any only if the clock was set back.
    later: Vec<SequenceRange>,
    /// Present if the filter has texts.
    intersection: Option<Intersection>,
    /// Sequence numbers before the span that the intersection has found, in the query's order, and not read yet.
    found: VecDeque<u64>,
    /// The number of entry rows to read at once, for half of [`READ_BYTES_MAX`].
    rows: usize,
}

impl Reader {
    /// Reads the entries of `shard` that are within the filter's times.
    pub fn new(snapshot: &dyn Snapshot, shard: &Shard, filter: &Filter) -> io::Result<Self> {
        Self::among(snapshot, shard, filter, &(0..u64::MAX), &mut 0)
    }

    /// As [`Self::new`], but only the entries with these sequence numbers. `looked_at` counts the searches for times.
    pub fn among(
        snapshot: &dyn Snapshot,
        shard: &Shard,
        filter: &Filter,
        sequences: &Range<u64>,
        looked_at: &mut usize,
    ) -> io::Result<Self> {
        let (number, order) = (shard.number, filter.order);
        let intersection = Intersection::new(number, filter);
        let mut later = SequenceRange::within(snapshot, shard, filter, sequences, looked_at)?;
        if order == Order::Asc {
            later.reverse();
        }
        let span = later.pop().unwrap_or_default();
        let (found, rows) = (VecDeque::new(), READ_ROWS_FIRST);
        Ok(Self { number, last_ms: shard.last_ms, order, span, later, intersection, found, rows })
    }

    /// The boundary that reading has reached.
    pub fn boundary(&self) -> u64 {
        match self.found.front() {
            Some(next) => self.order.before(*next),
            None => self.span.boundary(self.order),
        }
    }

    /// Continues from a boundary.
    pub fn resume(&mut self, boundary: u64) {
        for span in self.later.iter_mut().chain([&mut self.span]) {
            span.resume(self.order, boundary);
        }
    }

    /// Returns the next matches, at most `wanted` and possibly none; `None` at the end. `looked_at` counts the rows read.
    pub fn next(
        &mut self,
        snapshot: &dyn Snapshot,
        filter: &Filter,
        wanted: usize,
        looked_at: &mut usize,
    ) -> io::Result<Option<Vec<Match>>> {
        if !self.has_more(filter) {
            return Ok(None);
        }
        let rows = self.rows.min(wanted);
        let read = if self.search_index(snapshot, rows, looked_at)? {
            self.read_found(snapshot, looked_at)?
        } else {
            let read = self.read_span(snapshot, self.span.head(self.order, rows), looked_at)?;
            if let Some(last) = read.last() {
                self.span.resume(self.order, self.order.behind(last.sequence));
            }
            read
        };
        let mut accepted = Vec::with_capacity(read.len());
        for found in read {
            *looked_at += filter.cost(&found.text);
            if filter.accepts(&found.text)? {
                accepted.push(found);
            }
        }
        Ok(Some(accepted))
    }

    /// Counts the next matches that are in one interval, without reading them. Returns the start of the interval in ms
    /// since the Unix epoch, and their number, which may be 0; `None` at the end.
    ///
    /// The filter must be ascending, and [indexed](Filter::is_indexed). Its texts are compared only by their hashes.
    pub fn count(
        &mut self,
        snapshot: &dyn Snapshot,
        filter: &Filter,
        interval_ms: Option<NonZeroU64>,
        looked_at: &mut usize,
    ) -> io::Result<Option<(Option<u64>, u64)>> {
        if !self.has_more(filter) {
            return Ok(None);
        }
        let is_indexed = self.search_index(snapshot, READ_INDEX_ROWS_MAX, looked_at)?;
        let mut counted = match SequenceRange::around(self.found.make_contiguous()) {
            Some(found) => found,
            None if is_indexed => return Ok(Some((None, 0))),
            None => self.span,
        };
        let mut time_ms = None;
        if let Some(interval_ms) = interval_ms {
            *looked_at += SEARCH_ROWS;
            let shard = (self.number, self.last_ms);
            time_ms = Some(counted.keep_first_interval(snapshot, shard, interval_ms)?);
        }
        if is_indexed {
            let count = self.found.partition_point(|sequence| counted.contains(*sequence));
            self.found.drain(..count);
            return Ok(Some((time_ms, count as u64)));
        }
        self.span.resume(Order::Asc, counted.boundary(Order::Desc));
        Ok(Some((time_ms, counted.len())))
    }

    /// Goes on to the next span if this one was read. Returns whether anything is left.
    fn has_more(&mut self, filter: &Filter) -> bool {
        while self.span.is_empty() && self.found.is_empty() {
            let Some(next) = self.later.pop() else { return false };
            self.span = next;
            self.intersection = Intersection::new(self.number, filter);
        }
        true
    }

    /// Finds up to `limit` sequence numbers, unless some are left. Returns false if the filter has no use for the index.
    fn search_index(
        &mut self,
        snapshot: &dyn Snapshot,
        limit: usize,
        looked_at: &mut usize,
    ) -> io::Result<bool> {
        let Some(intersection) = &mut self.intersection else { return Ok(false) };
        if self.found.is_empty() {
            self.found = intersection.next(snapshot, &mut self.span, limit, looked_at)?.into();
        }
        Ok(true)
    }

    /// Reads the first entries of a span: as many as fit into a [`Chunk`].
    fn read_span(
        &mut self,
        snapshot: &dyn Snapshot,
        span: SequenceRange,
        looked_at: &mut usize,
    ) -> io::Result<Vec<Match>> {
        let (from, to) = span.keys(|sequence| keys::entry(self.number, sequence));
        // Reads forwards even if the newest entries come first, because disks read ahead in that direction.
        let many = span.len() >= READ_ROWS_FIRST as u64;
        let mut chunk = Chunk::new(self.order);
        snapshot.each(Table::Entry, (&from, &to), many, &mut |key, value| chunk.add(key, value))?;
        let is_cut = chunk.is_cut();
        let matches = self.matches(snapshot, chunk.into_rows()?, looked_at)?;
        let read = matches.first().zip(matches.last());
        let read =
            read.and_then(|(first, last)| SequenceRange::around(&[first.sequence, last.sequence]));
        let whole = if is_cut { span.head(self.order, matches.len()) } else { span };
        if read.unwrap_or_default() != whole || whole.len() != matches.len() as u64 {
            return Err(missing(self.number, span));
        }
        Ok(matches)
    }

    /// Reads the first of the found entries: as many as fit into a [`Chunk`].
    fn read_found(
        &mut self,
        snapshot: &dyn Snapshot,
        looked_at: &mut usize,
    ) -> io::Result<Vec<Match>> {
        let Some(span) = SequenceRange::around(self.found.make_contiguous()) else {
            return Ok(Vec::new());
        };
        let mut ascending: Vec<_> = self.found.iter().copied().collect();
        ascending.sort_unstable();
        let mut chunk = Chunk::new(self.order);
        let mut wanted = ascending.iter().copied().peekable();
        let mut goes_on = true;
        if span.len() <= NEAR * ascending.len() as u64 {
            let (from, to) = span.keys(|sequence| keys::entry(self.number, sequence));
            snapshot.each(Table::Entry, (&from, &to), true, &mut |key, value| {
                if wanted.next_if(|next| keys::sequence(key) == Some(*next)).is_some() {
                    goes_on = chunk.add(key, value);
                }
                goes_on
            })?;
        } else {
            let keys: Vec<_> =
                ascending.iter().map(|sequence| keys::entry(self.number, *sequence)).collect();
            let mut asked = keys.iter();
            snapshot.each_of(Table::Entry, &keys, &mut |value| {
                let (Some(key), Some(value)) = (asked.next(), value) else { return false };
                wanted.next();
                goes_on = chunk.add(key, value);
                goes_on
            })?;
        }
        if goes_on && let Some(lost) = wanted.next() {
            return Err(missing(self.number, SequenceRange::of(lost)));
        }
        let matches = self.matches(snapshot, chunk.into_rows()?, looked_at)?;
        self.found.drain(..matches.len());
        Ok(matches)
    }

    /// The entries in these rows. Compares each with its checksum.
    fn matches(
        &mut self,
        snapshot: &dyn Snapshot,
        rows: Vec<EntryRow>,
        looked_at: &mut usize,
    ) -> io::Result<Vec<Match>> {
        let bytes: usize = rows.iter().map(|(_, value)| value.len()).sum();
        *looked_at += rows.len();
        if let Some(average) = bytes.checked_div(rows.len()) {
            let most = (self.rows * 2).min(READ_ROWS_MAX);
            self.rows = (READ_BYTES_MAX / 2 / average.max(1)).clamp(1, most);
        }
        let found = |(sequence, row): EntryRow| {
            let entry = EntryRecord::decode(&row)?;
            entry.check().map_err(|error| snapshot.report_damage(error))?;
            Ok(Match {
                sequence,
                at_ms: entry.at_ms,
                terms: entry.terms,
                text: row.slice_ref(entry.body),
            })
        };
        rows.into_iter().map(found).collect()
    }
}
