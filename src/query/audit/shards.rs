//! Finds the shards of a query, one after the other.

use std::collections::VecDeque;
use std::io;

use tallykeep_machine::{ObjectRecord, ObjectRef, ObjectState, Shard, Table, keys};
use tallykeep_primitives::bounds::READ_ROWS_FIRST;
use tallykeep_primitives::codec;

use super::cursor::Position;
use super::filter::{Filter, Order, Scope};
use crate::{Snapshot, inconsistent, scan};

/// The shards of a scope that overlap a time range, in the order of the query.
///
/// Most entries of a shard by date have a time of its day. But if a client sends an entry to yesterday's shard by name,
/// the entry gets today's time. So the shard's first and last times decide whether a range overlaps it, not its day.
pub(crate) enum Shards {
    /// Shards by date.
    Days(Days),
    /// One shard; `None` once it was returned.
    One(Option<ObjectRef>),
}

/// The remaining days of a namespace.
pub(crate) struct Days {
    /// The unread keys of [`Table::Day`]: `from` (inclusive) to `to` (exclusive).
    from: Vec<u8>,
    to: Vec<u8>,
    /// Days that have been read but not returned.
    ahead: VecDeque<(u32, ObjectRef)>,
}

impl Shards {
    /// The shards of `scope`, starting with the shard of `position`.
    pub fn new(scope: &Scope, order: Order, position: Option<&Position>) -> Self {
        match scope {
            Scope::Object(object) => Self::One(Some(object.clone())),
            Scope::Namespace(namespace) => {
                Self::from_day(*namespace, order, position.and_then(|position| position.day))
            }
        }
    }

    /// The shards of a namespace's days, starting with `day`.
    pub fn from_day(
        namespace: tallykeep_machine::NamespaceId,
        order: Order,
        day: Option<u32>,
    ) -> Self {
        let mut from = keys::day(namespace, 0);
        let mut to = behind(keys::day(namespace, u32::MAX));
        if let Some(day) = day {
            match order {
                Order::Asc => from = keys::day(namespace, day),
                Order::Desc => to = behind(keys::day(namespace, day)),
            }
        }
        Self::Days(Days { from, to, ahead: VecDeque::new() })
    }

    /// The next shard with its object, and its day if the scope is a namespace.
    pub fn next(
        &mut self,
        snapshot: &dyn Snapshot,
        filter: &Filter,
    ) -> io::Result<Option<(Option<u32>, ObjectRef, Shard)>> {
        loop {
            let (day, object) = match self {
                Self::One(object) => (None, object.take()),
                Self::Days(days) => match days.next(snapshot, filter.order)? {
                    Some((day, object)) => (Some(day), Some(object)),
                    None => (None, None),
                },
            };
            let Some(object) = object else { return Ok(None) };
            match shard(snapshot, &object)? {
                Some(shard) if shard.runs().any(|run| filter.touches(&run)) => {
                    return Ok(Some((day, object, shard)));
                }
                _ => {}
            }
        }
    }
}

impl Days {
    fn next(
        &mut self,
        snapshot: &dyn Snapshot,
        order: Order,
    ) -> io::Result<Option<(u32, ObjectRef)>> {
        if self.ahead.is_empty() {
            let range = (&self.from[..], &self.to[..]);
            let rows = scan(snapshot, order, Table::Day, range, READ_ROWS_FIRST)?;
            if let Some((key, _)) = rows.last() {
                match order {
                    Order::Asc => self.from = behind(key.clone()),
                    Order::Desc => self.to = key.clone(),
                }
            }
            for (key, id) in rows {
                let day = keys::split_day(&key, &id);
                let day = day.ok_or_else(|| inconsistent("invalid day index key"))?;
                self.ahead.push_back(day);
            }
        }
        Ok(self.ahead.pop_front())
    }
}

/// Returns the shard of an object. The object is removed with its last entry, so there may be none.
///
/// # Errors
/// If the state cannot be read.
pub fn shard(snapshot: &dyn Snapshot, object: &ObjectRef) -> io::Result<Option<Shard>> {
    let Some(value) = snapshot.get(Table::Object, &keys::object(object))? else {
        return Ok(None);
    };
    match codec::decode_stored::<ObjectRecord>(&value)?.state {
        ObjectState::Shard(shard) => Ok(Some(shard)),
        ObjectState::Limiter(_) => Ok(None),
    }
}

/// The next possible key after `key`.
fn behind(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}
