//! Reads the matching entries of one shard, in steps of bounded work.
//!
//! Each stage reads only what the previous one has left: the time range selects sequence numbers, the index and the value
//! filters select blocks, their summaries select entries, and only then are texts read.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;

use bytes::Bytes;
use memchr::memmem::Finder;

use tallykeep_machine::Shard;
use tallykeep_machine::audit::EntryReader;
use tallykeep_primitives::corruption::Corruption;

use super::index::IndexSearch;
use super::span::{SequenceRange, find_time};
use super::values::ValueSearch;
use crate::bounds::{BYTES_PER_ROW, STEP_ROWS, SUMMARIZED_ENTRIES_PER_ROW};
use crate::{Filter, Order, Snapshot};

/// An entry that matches the query.
pub struct Match {
    /// The entry's sequence number.
    pub(crate) sequence: u64,
    /// The entry's JSON object.
    pub text: Bytes,
}

/// A matching entry with its time.
pub struct TimedEntry {
    /// The entry's sequence number.
    pub sequence: u64,
    /// The entry's time, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The entry's JSON object.
    pub text: Vec<u8>,
}

/// Removes one step's worth of sequence numbers from the start of `unread`, and returns the matches among them. The next
/// step may use another snapshot. The filter must be ascending.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn read_step(
    snapshot: &dyn Snapshot,
    shard: &Shard,
    filter: &Filter,
    unread: &mut Range<u64>,
) -> io::Result<Vec<TimedEntry>> {
    let mut reader = Reader::with_range(snapshot, shard, filter, unread, &mut 0)?;
    let mut matches = Vec::new();
    let first = unread.start;
    while unread.start == first && first < unread.end {
        let step = reader.visit(snapshot, filter, 1, &mut 0, |entries, sequences, _| {
            let sequence = sequences[0];
            let entry = entries.get(snapshot, sequence)?;
            matches.push(TimedEntry { sequence, at_ms: entry.at_ms, text: entry.body.to_vec() });
            Ok(true)
        })?;
        unread.start = if step.is_some() { reader.boundary() } else { unread.end };
    }
    Ok(matches)
}

/// The state of reading one shard.
pub(crate) struct Reader {
    shard: u64,
    entries: EntryReader,
    index: IndexSearch,
    values: ValueSearch,
    order: Order,
    span: SequenceRange,
    /// The ranges of sequence numbers to read after `span`, in reverse order. Empty unless the shard has several
    /// runs.
    later: Vec<SequenceRange>,
    /// The unread entries of the current block whose indexed fields match, in the query's order.
    candidates: VecDeque<u64>,
    /// See [`Filter::build_needles`].
    needles: Vec<Finder<'static>>,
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
        let mut later = SequenceRange::for_filter(snapshot, shard, filter, sequences, rows_read)?;
        if filter.order == Order::Asc {
            later.reverse();
        }
        Ok(Self {
            shard: shard.number,
            entries: EntryReader::new(shard.number),
            index: IndexSearch::new(shard),
            values: ValueSearch::new(shard, filter),
            order: filter.order,
            span: later.pop().unwrap_or_default(),
            later,
            candidates: VecDeque::new(),
            needles: filter.build_needles(),
        })
    }

    /// Returns the boundary between the read and the unread entries.
    pub fn boundary(&self) -> u64 {
        match self.candidates.front() {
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

    /// Returns up to `limit` matches (possibly none), or `None` at the end. Adds the work done to `rows_read`.
    pub fn next(
        &mut self,
        snapshot: &dyn Snapshot,
        filter: &Filter,
        limit: usize,
        rows_read: &mut usize,
    ) -> io::Result<Option<Vec<Match>>> {
        let mut matches = Vec::new();
        let step = self.visit(snapshot, filter, 1, rows_read, |entries, sequences, _| {
            let sequence = sequences[0];
            // A slice would keep the whole block in memory.
            let text = Bytes::copy_from_slice(entries.body(snapshot, sequence)?);
            matches.push(Match { sequence, text });
            Ok(matches.len() < limit)
        });
        Ok(step?.map(|()| matches))
    }

    /// Calls `visit` with the sequence numbers of 1 to `batch_max` matches in one block at a time, until it returns false or
    /// the work reaches [`STEP_ROWS`]. Both this function and `visit` add their work to `rows_read`. Returns `None` if the
    /// shard was already exhausted.
    pub fn visit(
        &mut self,
        snapshot: &dyn Snapshot,
        filter: &Filter,
        batch_max: usize,
        rows_read: &mut usize,
        mut visit: impl FnMut(&mut EntryReader, &[u64], &mut usize) -> io::Result<bool>,
    ) -> io::Result<Option<()>> {
        if !self.has_more() {
            return Ok(None);
        }
        let pause_at = *rows_read + STEP_ROWS;
        let mut continues = true;
        while continues && *rows_read < pause_at && self.has_more() {
            let visited = self.find_matches(snapshot, filter, rows_read).and_then(|found| {
                let batch = &self.candidates.make_contiguous()[..found.min(batch_max)];
                let continues = batch.is_empty() || visit(&mut self.entries, batch, rows_read)?;
                self.candidates.drain(..found.min(batch_max));
                Ok(continues)
            });
            continues = visited.map_err(|error| match Corruption::from_io(&error) {
                Some(_) => snapshot.report_corruption(error),
                None => error,
            })?;
            *rows_read += std::mem::take(&mut self.entries.read_bytes) / BYTES_PER_ROW;
        }
        Ok(Some(()))
    }

    /// Skips the next entries that are in one interval, without reading them. Returns the time of the first, in ms since
    /// the Unix epoch, and their number; `None` at the end. The filter must be ascending, and restrict only the time.
    pub fn skip_interval(
        &mut self,
        snapshot: &dyn Snapshot,
        interval_ms: Option<NonZeroU64>,
        rows_read: &mut usize,
    ) -> io::Result<Option<(u64, u64)>> {
        if !self.has_more() {
            return Ok(None);
        }
        let SequenceRange { low, mut high } = self.span;
        let first_ms = self.entries.time_ms(snapshot, low)?;
        if let Some(interval_ms) = interval_ms {
            let end_ms = (first_ms - first_ms % interval_ms).saturating_add(interval_ms.get());
            high = find_time(snapshot, &mut self.entries, low + 1..high, end_ms, rows_read)?;
        }
        self.span.resume(Order::Asc, high);
        Ok(Some((first_ms, high - low)))
    }

    /// Returns the shard's number and its next unread entries, which are in one run; `None` at the end. The filter must be
    /// ascending, and restrict only the time. The caller reads the entries, and then calls [`Self::resume`].
    pub fn list_unread(&mut self) -> Option<(u64, Range<u64>)> {
        self.has_more().then_some((self.shard, self.span.low..self.span.high))
    }

    /// Advances to the next range of sequence numbers if the current one is exhausted. Returns true if entries remain.
    fn has_more(&mut self) -> bool {
        while self.span.is_empty() && self.candidates.is_empty() {
            let Some(next) = self.later.pop() else { return false };
            self.span = next;
        }
        true
    }

    /// Returns how many of the first candidates are known to match. If none is, it has advanced by at least one entry.
    fn find_matches(
        &mut self,
        snapshot: &dyn Snapshot,
        filter: &Filter,
        rows_read: &mut usize,
    ) -> io::Result<usize> {
        let Self { entries, index, values, span, candidates, needles, .. } = self;
        if candidates.is_empty()
            && let Some(block) = index.next_block(snapshot, filter, span, rows_read)?
        {
            *candidates = values.find_candidates(snapshot, block.clone(), rows_read)?;
            *rows_read += candidates.len().div_ceil(SUMMARIZED_ENTRIES_PER_ROW);
            if !candidates.is_empty()
                && index.may_match(snapshot, filter, entries, block.clone())?
            {
                entries.load(snapshot, block)?;
            } else {
                candidates.clear();
            }
            if filter.reads_indexed_fields() && !candidates.is_empty() {
                // Comparing a block's entries with one prefix costs about as much as reading a row.
                *rows_read += filter.prefixes.values().map(BTreeSet::len).sum::<usize>();
                candidates
                    .retain(|at| filter.accepts_indexed_fields(|field| entries.value(*at, field)));
            }
            if filter.order == Order::Desc {
                candidates.make_contiguous().reverse();
            }
        }
        if !filter.reads_bodies() {
            return Ok(candidates.len());
        }
        let Some(&first) = candidates.front() else { return Ok(0) };
        let is_match =
            filter.accepts_content(entries.body(snapshot, first)?, needles, rows_read)?;
        candidates.pop_front_if(|_| !is_match);
        Ok(usize::from(is_match))
    }
}
