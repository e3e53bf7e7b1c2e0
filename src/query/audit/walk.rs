//! Walks through all results of a query, from the first entry to the last.

use std::io;

use super::cursor::{Cursor, Position};
use super::filter::{Filter, Order, Scope};
use super::reader::{Match, Reader};
use super::shards::Shards;
use crate::Snapshot;

/// Streams all entries that match a filter, in constant memory. Each call must get the same snapshot, so that the data
/// does not change during the walk.
pub struct Walk {
    filter: Filter,
    shards: Shards,
    /// The cursor's position, at which reading resumes in the shard of the cursor's day.
    start: Option<Position>,
    current: Option<CurrentShard>,
    rows_read: usize,
}

/// The shard that is being read, or was read last.
struct CurrentShard {
    day: Option<u32>,
    number: u64,
    reader: Reader,
}

impl Walk {
    /// Creates a walk over all of `scope`.
    pub fn new(scope: &Scope, filter: Filter) -> Self {
        Self::starting_at(scope, filter, None)
    }

    /// Creates a walk that resumes from `cursor`, if one is given.
    pub(crate) fn starting_at(scope: &Scope, filter: Filter, cursor: Option<&Cursor>) -> Self {
        let start = cursor.map(|cursor| cursor.position);
        let shards = Shards::new(scope, filter.order, start.and_then(|start| start.day));
        Self { filter, shards, start, current: None, rows_read: 0 }
    }

    /// Returns the next entries, as many as one [step](crate::bounds::STEP_ROWS) finds. The list may be empty if many
    /// rows were read without a match. `None` at the end.
    ///
    /// # Errors
    /// If the store cannot be read or is inconsistent. The entries returned before are then incomplete.
    pub fn next_chunk(&mut self, snapshot: &dyn Snapshot) -> io::Result<Option<Vec<Match>>> {
        self.next_matches(snapshot, usize::MAX)
    }

    /// Like [`Self::next_chunk`], but returns at most `limit` matches, all from one shard.
    pub(crate) fn next_matches(
        &mut self,
        snapshot: &dyn Snapshot,
        limit: usize,
    ) -> io::Result<Option<Vec<Match>>> {
        self.advance(snapshot, |reader, filter, rows_read| {
            reader.next(snapshot, filter, limit, rows_read)
        })
    }

    /// Calls `step` on the current shard's reader, and moves on to the next shard whenever it returns `None`.
    pub(crate) fn advance<T>(
        &mut self,
        snapshot: &dyn Snapshot,
        mut step: impl FnMut(&mut Reader, &Filter, &mut usize) -> io::Result<Option<T>>,
    ) -> io::Result<Option<T>> {
        loop {
            if let Some(current) = &mut self.current
                && let Some(found) = step(&mut current.reader, &self.filter, &mut self.rows_read)?
            {
                return Ok(Some(found));
            }
            if !self.enter_next_shard(snapshot)? {
                return Ok(None);
            }
        }
    }

    /// Returns the work done so far, measured in rows.
    pub(crate) fn rows_read(&self) -> usize {
        self.rows_read
    }

    /// Returns the position just before an entry of the current shard.
    pub(crate) fn position_before(&self, sequence: u64) -> Option<Position> {
        Some(Position { boundary: self.filter.order.boundary_before(sequence), ..self.position()? })
    }

    /// Returns the position after the last entry read.
    pub(crate) fn position(&self) -> Option<Position> {
        let CurrentShard { day, number, reader } = self.current.as_ref()?;
        Some(Position { day: *day, shard: *number, boundary: reader.boundary() })
    }

    fn enter_next_shard(&mut self, snapshot: &dyn Snapshot) -> io::Result<bool> {
        while let Some((day, _, shard)) = self.shards.next(snapshot, &self.filter)? {
            let start = self.start.filter(|start| start.day == day);
            // The cursor's shard was removed, and replaced by this one, whose entries are newer than the rest of the
            // walk. Shard numbers are never reused.
            let is_newer = start.is_some_and(|start| shard.number > start.shard);
            if is_newer && self.filter.order == Order::Desc {
                continue;
            }
            let mut reader = Reader::new(snapshot, &shard, &self.filter)?;
            if let Some(start) = start.filter(|start| start.shard == shard.number) {
                reader.resume(start.boundary);
            }
            self.current = Some(CurrentShard { day, number: shard.number, reader });
            return Ok(true);
        }
        Ok(false)
    }
}
