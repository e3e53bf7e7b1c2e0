//! Walks through all results of a query, from the first entry to the last.

use std::io;
use std::num::NonZeroU64;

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
    /// Where to start in the shard of the same day.
    start: Option<Position>,
    current: Option<Current>,
    looked_at: usize,
}

/// The shard that is being read, or was read last.
struct Current {
    day: Option<u32>,
    number: u64,
    reader: Reader,
}

impl Walk {
    /// A walk through all of `scope`.
    pub fn new(scope: &Scope, filter: Filter) -> Self {
        Self::starting_at(scope, filter, None)
    }

    /// A walk that continues from `cursor`.
    pub(crate) fn starting_at(scope: &Scope, filter: Filter, cursor: Option<&Cursor>) -> Self {
        let start = cursor.map(|cursor| cursor.position);
        let shards = Shards::new(scope, filter.order, start.and_then(|start| start.day));
        Self { filter, shards, start, current: None, looked_at: 0 }
    }

    /// Returns the next entries, usually about half of [`READ_BYTES_MAX`](crate::bounds::READ_BYTES_MAX). The list may be empty if many
    /// rows were read without a match. `None` at the end.
    ///
    /// # Errors
    /// If the store cannot be read or is inconsistent. The entries returned before are then incomplete.
    pub fn next_chunk(&mut self, snapshot: &dyn Snapshot) -> io::Result<Option<Vec<Match>>> {
        self.next_matches(snapshot, usize::MAX)
    }

    /// Like [`Self::next_chunk`], with at most `wanted` matches, which belong to one shard.
    pub(crate) fn next_matches(
        &mut self,
        snapshot: &dyn Snapshot,
        wanted: usize,
    ) -> io::Result<Option<Vec<Match>>> {
        self.advance(snapshot, |reader, filter, looked_at| {
            reader.next(snapshot, filter, wanted, looked_at)
        })
    }

    /// Counts the next matches: see [`Reader::count`].
    pub(crate) fn next_count(
        &mut self,
        snapshot: &dyn Snapshot,
        interval_ms: Option<NonZeroU64>,
    ) -> io::Result<Option<(Option<u64>, u64)>> {
        self.advance(snapshot, |reader, filter, looked_at| {
            reader.count(snapshot, filter, interval_ms, looked_at)
        })
    }

    /// Takes a step in the first shard that is not at its end.
    fn advance<T>(
        &mut self,
        snapshot: &dyn Snapshot,
        step: impl Fn(&mut Reader, &Filter, &mut usize) -> io::Result<Option<T>>,
    ) -> io::Result<Option<T>> {
        loop {
            if let Some(current) = &mut self.current
                && let Some(found) = step(&mut current.reader, &self.filter, &mut self.looked_at)?
            {
                return Ok(Some(found));
            }
            if !self.enter_next_shard(snapshot)? {
                return Ok(None);
            }
        }
    }

    /// The number of entry and index rows that were read.
    pub(crate) fn looked_at(&self) -> usize {
        self.looked_at
    }

    /// The position before an entry of the current shard.
    pub(crate) fn position_before(&self, sequence: u64) -> Option<Position> {
        let current = self.current.as_ref()?;
        Some(current.position(self.filter.order.before(sequence)))
    }

    /// The position after everything that was read.
    pub(crate) fn position(&self) -> Option<Position> {
        let current = self.current.as_ref()?;
        Some(current.position(current.reader.boundary()))
    }

    fn enter_next_shard(&mut self, snapshot: &dyn Snapshot) -> io::Result<bool> {
        while let Some((day, _, shard)) = self.shards.next(snapshot, &self.filter)? {
            let start = self.start.filter(|start| start.day == day);
            // The cursor's shard was removed, and this later one has its place. Its entries are newer than the rest of
            // the walk. Numbers are never reused.
            let is_newer = start.is_some_and(|start| shard.number > start.shard);
            if is_newer && self.filter.order == Order::Desc {
                continue;
            }
            let mut reader = Reader::new(snapshot, &shard, &self.filter)?;
            if let Some(start) = start.filter(|start| start.shard == shard.number) {
                reader.resume(start.boundary);
            }
            self.current = Some(Current { day, number: shard.number, reader });
            return Ok(true);
        }
        Ok(false)
    }
}

impl Current {
    fn position(&self, boundary: u64) -> Position {
        Position { day: self.day, shard: self.number, boundary }
    }
}
