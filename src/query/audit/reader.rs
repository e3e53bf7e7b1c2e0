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
use super::span::{SequenceRange, missing_entry_error};
use crate::bounds::{READ_BYTES_MAX, READ_ROWS_MAX, SEARCH_ROWS};
use crate::{Filter, Order, Snapshot};

/// Matches that are on average further apart than this are read individually. Closer matches are read in one scan,
/// because one long disk read is faster than many short ones.
const SCAN_GAP_MAX: u64 = 32;

/// An entry that matches the query.
pub struct Match {
    /// The entry's sequence number.
    pub(crate) sequence: u64,
    /// The entry's time, in ms since the Unix epoch.
    pub(crate) at_ms: u64,
    /// The hashes of the entry's field values, under which it is indexed.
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
    /// The ranges of sequence numbers to read after `span`, in reverse order. Empty unless the cluster's clock was set
    /// back while the shard was written.
    later: Vec<SequenceRange>,
    /// The index search, if the filter restricts an indexed field.
    intersection: Option<Intersection>,
    /// Sequence numbers that the index search has returned but whose entries are not read yet, in the query's order.
    found: VecDeque<u64>,
    /// Number of entry rows to read at once, tuned to fill half of [`READ_BYTES_MAX`].
    rows: usize,
}

impl Reader {
    /// Creates a reader for the entries of `shard` in the filter's time range.
    pub fn new(snapshot: &dyn Snapshot, shard: &Shard, filter: &Filter) -> io::Result<Self> {
        Self::with_range(snapshot, shard, filter, &(0..u64::MAX), &mut 0)
    }

    /// Like [`Self::new`], restricted to `sequences`. Adds the cost of the time searches to `rows_read`.
    pub fn with_range(
        snapshot: &dyn Snapshot,
        shard: &Shard,
        filter: &Filter,
        sequences: &Range<u64>,
        rows_read: &mut usize,
    ) -> io::Result<Self> {
        let (number, order) = (shard.number, filter.order);
        let intersection = Intersection::new(number, filter);
        let mut later = SequenceRange::for_filter(snapshot, shard, filter, sequences, rows_read)?;
        if order == Order::Asc {
            later.reverse();
        }
        let span = later.pop().unwrap_or_default();
        let (found, rows) = (VecDeque::new(), READ_ROWS_FIRST);
        Ok(Self { number, last_ms: shard.last_ms, order, span, later, intersection, found, rows })
    }

    /// Returns the boundary between the read and the unread entries.
    pub fn boundary(&self) -> u64 {
        match self.found.front() {
            Some(next) => self.order.boundary_before(*next),
            None => self.span.boundary(self.order),
        }
    }

    /// Resumes reading at a position that [`Self::boundary`] has returned.
    pub fn resume(&mut self, boundary: u64) {
        for span in self.later.iter_mut().chain([&mut self.span]) {
            span.resume(self.order, boundary);
        }
    }

    /// Returns up to `limit` matches (possibly none), or `None` at the end. Adds the rows read to `rows_read`.
    pub fn next(
        &mut self,
        snapshot: &dyn Snapshot,
        filter: &Filter,
        limit: usize,
        rows_read: &mut usize,
    ) -> io::Result<Option<Vec<Match>>> {
        if !self.has_more(filter) {
            return Ok(None);
        }
        let rows = self.rows.min(limit);
        let read = if self.search_index(snapshot, rows, rows_read)? {
            self.read_index_matches(snapshot, rows_read)?
        } else {
            let read = self.read_span(snapshot, self.span.head(self.order, rows), rows_read)?;
            if let Some(last) = read.last() {
                self.span.resume(self.order, self.order.boundary_after(last.sequence));
            }
            read
        };
        let mut accepted = Vec::with_capacity(read.len());
        for found in read {
            *rows_read += filter.matching_cost(&found.text);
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
        rows_read: &mut usize,
    ) -> io::Result<Option<(Option<u64>, u64)>> {
        if !self.has_more(filter) {
            return Ok(None);
        }
        let is_indexed = self.search_index(snapshot, READ_INDEX_ROWS_MAX, rows_read)?;
        let mut counted = match SequenceRange::enclosing(self.found.make_contiguous()) {
            Some(found) => found,
            None if is_indexed => return Ok(Some((None, 0))),
            None => self.span,
        };
        let mut time_ms = None;
        if let Some(interval_ms) = interval_ms {
            *rows_read += SEARCH_ROWS;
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

    /// Advances to the next range of sequence numbers if the current one is exhausted. Returns true if entries remain.
    fn has_more(&mut self, filter: &Filter) -> bool {
        while self.span.is_empty() && self.found.is_empty() {
            let Some(next) = self.later.pop() else { return false };
            self.span = next;
            self.intersection = Intersection::new(self.number, filter);
        }
        true
    }

    /// Refills `found` with up to `limit` sequence numbers if it is empty. Returns false if the filter uses no index.
    fn search_index(
        &mut self,
        snapshot: &dyn Snapshot,
        limit: usize,
        rows_read: &mut usize,
    ) -> io::Result<bool> {
        let Some(intersection) = &mut self.intersection else { return Ok(false) };
        if self.found.is_empty() {
            self.found = intersection.next(snapshot, &mut self.span, limit, rows_read)?.into();
        }
        Ok(true)
    }

    /// Reads the first entries of a span: as many as fit into a [`Chunk`].
    fn read_span(
        &mut self,
        snapshot: &dyn Snapshot,
        span: SequenceRange,
        rows_read: &mut usize,
    ) -> io::Result<Vec<Match>> {
        let (from, to) = span.to_key_range(|sequence| keys::entry(self.number, sequence));
        // Reads forwards even if the newest entries come first, because disks read ahead in that direction.
        let many = span.len() >= READ_ROWS_FIRST as u64;
        let mut chunk = Chunk::new(self.order);
        snapshot.visit_range(Table::Entry, (&from, &to), many, &mut |key, value| {
            chunk.add(key, value)
        })?;
        let is_cut = chunk.is_truncated();
        let matches = self.decode_rows(snapshot, chunk.into_rows()?, rows_read)?;
        let read = matches.first().zip(matches.last());
        let read = read
            .and_then(|(first, last)| SequenceRange::enclosing(&[first.sequence, last.sequence]));
        let whole = if is_cut { span.head(self.order, matches.len()) } else { span };
        if read.unwrap_or_default() != whole || whole.len() != matches.len() as u64 {
            return Err(missing_entry_error(self.number, span));
        }
        Ok(matches)
    }

    /// Reads as many of the entries in `found` as fit into a [`Chunk`].
    fn read_index_matches(
        &mut self,
        snapshot: &dyn Snapshot,
        rows_read: &mut usize,
    ) -> io::Result<Vec<Match>> {
        let Some(span) = SequenceRange::enclosing(self.found.make_contiguous()) else {
            return Ok(Vec::new());
        };
        let mut ascending: Vec<_> = self.found.iter().copied().collect();
        ascending.sort_unstable();
        let mut chunk = Chunk::new(self.order);
        let mut pending = ascending.iter().copied().peekable();
        let mut wants_more = true;
        if span.len() <= SCAN_GAP_MAX * ascending.len() as u64 {
            let (from, to) = span.to_key_range(|sequence| keys::entry(self.number, sequence));
            snapshot.visit_range(Table::Entry, (&from, &to), true, &mut |key, value| {
                if pending.next_if(|next| keys::parse_sequence(key) == Some(*next)).is_some() {
                    wants_more = chunk.add(key, value);
                }
                wants_more
            })?;
        } else {
            let keys: Vec<_> =
                ascending.iter().map(|sequence| keys::entry(self.number, *sequence)).collect();
            let mut asked = keys.iter();
            snapshot.visit_keys(Table::Entry, &keys, &mut |value| {
                let (Some(key), Some(value)) = (asked.next(), value) else { return false };
                pending.next();
                wants_more = chunk.add(key, value);
                wants_more
            })?;
        }
        if wants_more && let Some(lost) = pending.next() {
            return Err(missing_entry_error(self.number, SequenceRange::single(lost)));
        }
        let matches = self.decode_rows(snapshot, chunk.into_rows()?, rows_read)?;
        self.found.drain(..matches.len());
        Ok(matches)
    }

    /// Decodes entry rows and verifies their checksums. Also adapts the read size to the rows' average size.
    fn decode_rows(
        &mut self,
        snapshot: &dyn Snapshot,
        rows: Vec<EntryRow>,
        rows_read: &mut usize,
    ) -> io::Result<Vec<Match>> {
        let bytes: usize = rows.iter().map(|(_, value)| value.len()).sum();
        *rows_read += rows.len();
        if let Some(average) = bytes.checked_div(rows.len()) {
            let most = (self.rows * 2).min(READ_ROWS_MAX);
            self.rows = (READ_BYTES_MAX / 2 / average.max(1)).clamp(1, most);
        }
        let found = |(sequence, row): EntryRow| {
            let entry = EntryRecord::decode(&row)?;
            entry.verify_checksum().map_err(|error| snapshot.report_corruption(error))?;
            let text = row.slice_ref(entry.body);
            Ok(Match { sequence, at_ms: entry.at_ms, terms: entry.terms, text })
        };
        rows.into_iter().map(found).collect()
    }
}
