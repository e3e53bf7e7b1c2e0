//! Finds the shards of a query, one after the other.

use std::collections::VecDeque;
use std::io;

use tallykeep_machine::audit::load_shard;
use tallykeep_machine::{ObjectRef, Shard, Table, keys};
use tallykeep_primitives::bounds::READ_ROWS_FIRST;

use super::filter::{Filter, Order, Scope};
use crate::{Snapshot, inconsistent, key_after};

/// The shards of a scope that overlap a time range, in the order of the query.
///
/// Most entries in a daily shard are timestamped on that day. But an entry that a client sends to yesterday's shard by
/// name gets today's time. Overlap is therefore determined by the shard's first and last timestamps, not by its day.
pub(crate) struct Shards {
    /// The unread keys of [`Table::Day`]: `from` (inclusive) to `to` (exclusive). Empty if the scope is one object.
    from: Vec<u8>,
    to: Vec<u8>,
    /// Objects that have not been returned yet, each with its day if the scope is a namespace.
    ahead: VecDeque<(Option<u32>, ObjectRef)>,
}

impl Shards {
    /// Iterates over the shards of `scope`. In a namespace, starts with the shard of `day`.
    pub fn new(scope: &Scope, order: Order, day: Option<u32>) -> Self {
        let namespace = match scope {
            Scope::Namespace(namespace) => *namespace,
            Scope::Object(object) => {
                let ahead = VecDeque::from([(None, object.clone())]);
                return Self { from: Vec::new(), to: Vec::new(), ahead };
            }
        };
        let (first, last) = match order {
            Order::Asc => (day.unwrap_or(0), u32::MAX),
            Order::Desc => (0, day.unwrap_or(u32::MAX)),
        };
        let from = keys::day_key(namespace, first);
        let to = key_after(&keys::day_key(namespace, last));
        Self { from, to, ahead: VecDeque::new() }
    }

    /// Returns the next shard that overlaps the filter's time range, with its object and, in a namespace, its day.
    pub fn next(
        &mut self,
        snapshot: &dyn Snapshot,
        filter: &Filter,
    ) -> io::Result<Option<(Option<u32>, ObjectRef, Shard)>> {
        loop {
            if self.ahead.is_empty() && self.from < self.to {
                self.read_days(snapshot, filter.order)?;
            }
            let Some((day, object)) = self.ahead.pop_front() else { return Ok(None) };
            if let Some(shard) = load_shard(snapshot, &object)?
                && shard.sorted_runs().any(|run| filter.overlaps(&run))
            {
                return Ok(Some((day, object, shard)));
            }
        }
    }

    /// Reads the next rows of the day index into `ahead`.
    fn read_days(&mut self, snapshot: &dyn Snapshot, order: Order) -> io::Result<()> {
        let rows = match order {
            Order::Asc => snapshot.scan(Table::Day, &self.from, &self.to, READ_ROWS_FIRST)?,
            Order::Desc => snapshot.scan_back(Table::Day, &self.from, &self.to, READ_ROWS_FIRST)?,
        };
        for (key, id) in rows {
            let day = keys::parse_day_row(&key, &id);
            let (day, object) = day.ok_or_else(|| inconsistent("invalid day index key"))?;
            self.ahead.push_back((Some(day), object));
            match order {
                Order::Asc => self.from = key_after(&key),
                Order::Desc => self.to = key,
            }
        }
        Ok(())
    }
}
