//! One page of `/count`.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU64;

use tallykeep_machine::Field;
use tallykeep_primitives::error::{Error, Result};

use super::cursor::{Cursor, Position};
use super::details::{DetailsPath, Scalar};
use super::filter::{Filter, Members, Order, Scope, parsing_cost};
use super::reader::Match;
use super::walk::Walk;
use crate::Snapshot;
use crate::bounds::{COUNT_BYTES_MAX, COUNT_GROUPS_MAX, QUERY_ROWS_MAX};

/// How entries are grouped. By default, all are in one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grouping {
    /// By intervals of this length in ms, which are counted from the Unix epoch.
    pub interval_ms: Option<NonZeroU64>,
    /// By a value.
    pub by: Option<By>,
}

/// The value by which entries are grouped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum By {
    /// The text of a field.
    Field(Field),
    /// A scalar in `details`.
    Details(DetailsPath),
}

impl By {
    /// Parses the name of a field, or `details.PATH`.
    ///
    /// # Errors
    /// `invalid_field` for any other text.
    pub fn parse(text: &str) -> Result<Self> {
        if let Some(path) = text.strip_prefix("details.") {
            return DetailsPath::parse(path).map(Self::Details);
        }
        let field = Field::ALL.into_iter().find(|field| field.name() == text);
        field.map(Self::Field).ok_or_else(|| {
            let names = Field::ALL.map(Field::name).join(", ");
            Error::invalid_field(format!("by: expected {names} or details.PATH"))
        })
    }

    /// The value of an entry. `looked_at` counts the work.
    fn value(&self, found: &Match, looked_at: &mut usize) -> io::Result<Option<Scalar>> {
        let members = Members::read(&found.text)?;
        match self {
            // A member that is not indexed is not that field: see `Field::Tenant`.
            Self::Field(field) if found.terms[*field as usize].is_none() => Ok(None),
            Self::Field(field) => Ok(members.get(*field).map(Scalar::string)),
            Self::Details(path) => {
                *looked_at += parsing_cost(&found.text) * path.depth();
                path.find(members.details)
            }
        }
    }
}

impl Grouping {
    /// The start of the interval that has this time; both in ms since the Unix epoch.
    fn time_ms(&self, at_ms: u64) -> Option<u64> {
        self.interval_ms.map(|interval_ms| at_ms - at_ms % interval_ms)
    }

    /// Identifies the grouping in a cursor.
    pub(crate) fn name(&self) -> String {
        let by = match &self.by {
            None => String::new(),
            Some(By::Field(field)) => field.name().to_owned(),
            Some(By::Details(path)) => format!("details.{}", path.as_str()),
        };
        format!("{} {by}", self.interval_ms.map_or(0, NonZeroU64::get))
    }
}

/// What the entries of a group have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    /// The start of the interval, in ms since the Unix epoch. `None` without intervals.
    pub time_ms: Option<u64>,
    /// `None` if they are not grouped by a value, or have none.
    pub value: Option<Scalar>,
}

/// The counts of a part of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of entries in each group that has any.
    pub groups: BTreeMap<Group, u64>,
    /// Present if there may be more entries. They may belong to the same groups.
    pub cursor: Option<String>,
}

/// The limits of one page. It ends with the entry, or the chunk, that reaches one of them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    pub groups: usize,
    /// Bytes of the groups' values.
    pub bytes: usize,
    pub rows: usize,
}

/// Counts the entries that match a filter, oldest first, from the start or from a cursor of [`Cursor::parse_count`].
///
/// The page ends at [`COUNT_GROUPS_MAX`], [`COUNT_BYTES_MAX`] or [`QUERY_ROWS_MAX`].
///
/// # Errors
/// If the store cannot be read or is inconsistent.
pub fn count(
    snapshot: &dyn Snapshot,
    scope: &Scope,
    filter: &Filter,
    grouping: &Grouping,
    cursor: Option<&Cursor>,
) -> io::Result<Counts> {
    let budget = Budget { groups: COUNT_GROUPS_MAX, bytes: COUNT_BYTES_MAX, rows: QUERY_ROWS_MAX };
    count_within(snapshot, scope, filter, grouping, cursor, budget)
}

/// [`count`] with a given budget.
pub(crate) fn count_within(
    snapshot: &dyn Snapshot,
    scope: &Scope,
    filter: &Filter,
    grouping: &Grouping,
    cursor: Option<&Cursor>,
    budget: Budget,
) -> io::Result<Counts> {
    let walk = Walk::starting_at(scope, Filter { order: Order::Asc, ..filter.clone() }, cursor);
    let mut counter = Counter { walk, grouping, budget, groups: BTreeMap::new() };
    let position = match grouping.by.is_none() && filter.is_indexed() {
        true => counter.count_sequence_numbers(snapshot)?,
        false => counter.count_entries(snapshot)?,
    };
    let cursor = position.map(|at| Cursor::new(scope, filter, Some(grouping), at).to_text());
    Ok(Counts { groups: counter.groups, cursor })
}

/// Counts one page. Its methods return where the next one begins, if there is one.
struct Counter<'a> {
    walk: Walk,
    grouping: &'a Grouping,
    budget: Budget,
    groups: BTreeMap<Group, u64>,
}

impl Counter<'_> {
    /// Counts without reading the entries.
    fn count_sequence_numbers(&mut self, snapshot: &dyn Snapshot) -> io::Result<Option<Position>> {
        let interval_ms = self.grouping.interval_ms;
        while let Some((time_ms, count)) = self.walk.next_count(snapshot, interval_ms)? {
            if count > 0 {
                *self.groups.entry(Group { time_ms, value: None }).or_default() += count;
            }
            if self.groups.len() >= self.budget.groups || self.walk.looked_at() >= self.budget.rows
            {
                return Ok(self.walk.position());
            }
        }
        Ok(None)
    }

    /// Reads each entry, and counts it.
    fn count_entries(&mut self, snapshot: &dyn Snapshot) -> io::Result<Option<Position>> {
        let (mut bytes, mut looked_at) = (0, 0);
        while let Some(matches) = self.walk.next_chunk(snapshot)? {
            for found in matches {
                if self.groups.len() >= self.budget.groups || bytes >= self.budget.bytes {
                    return Ok(self.walk.position_before(found.sequence));
                }
                looked_at += parsing_cost(&found.text);
                let value = match &self.grouping.by {
                    Some(by) => by.value(&found, &mut looked_at)?,
                    None => None,
                };
                let group = Group { time_ms: self.grouping.time_ms(found.at_ms), value };
                *self.groups.entry(group).or_insert_with_key(|group| {
                    bytes += group.value.as_ref().map_or(0, |value| value.as_json().len());
                    0
                }) += 1;
            }
            if self.walk.looked_at() + looked_at >= self.budget.rows {
                return Ok(self.walk.position());
            }
        }
        Ok(None)
    }
}
