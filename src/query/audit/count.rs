//! One page of `/count`.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU64;

use tallykeep_machine::Field;
use tallykeep_primitives::error::{Error, Result};

use super::cursor::{Cursor, Position};
use super::details::{DetailsPath, Scalar};
use super::filter::{EntryFields, Filter, Order, Scope, parsing_cost};
use super::reader::Match;
use super::walk::Walk;
use crate::Snapshot;
use crate::bounds::{COUNT_BYTES_MAX, COUNT_GROUPS_MAX, QUERY_ROWS_MAX};

/// How entries are grouped. By default, all are in one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grouping {
    /// Groups by time intervals of this length in ms, aligned to the Unix epoch.
    pub interval_ms: Option<NonZeroU64>,
    /// Groups by the value of a field.
    pub by: Option<GroupBy>,
}

/// The value by which entries are grouped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupBy {
    /// The text of a field.
    Field(Field),
    /// A scalar in `details`.
    Details(DetailsPath),
}

impl GroupBy {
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

    /// Returns the value by which an entry is grouped, and adds the cost of parsing to `rows_read`.
    fn extract_value(&self, entry: &Match, rows_read: &mut usize) -> io::Result<Option<Scalar>> {
        let fields = EntryFields::parse(&entry.text)?;
        match self {
            // A JSON field that is not indexed does not count as that field: see `Field::Tenant`.
            Self::Field(field) if entry.terms[*field as usize].is_none() => Ok(None),
            Self::Field(field) => Ok(fields.get(*field).map(Scalar::from_string)),
            Self::Details(path) => {
                *rows_read += parsing_cost(&entry.text) * path.depth();
                path.find(fields.details)
            }
        }
    }
}

impl Grouping {
    /// Returns the start of the interval that contains `at_ms`, in ms since the Unix epoch.
    fn interval_start_ms(&self, at_ms: u64) -> Option<u64> {
        self.interval_ms.map(|interval_ms| at_ms - at_ms % interval_ms)
    }

    /// Returns a string that identifies the grouping in a cursor.
    pub(crate) fn name(&self) -> String {
        let by = match &self.by {
            None => String::new(),
            Some(GroupBy::Field(field)) => field.name().to_owned(),
            Some(GroupBy::Details(path)) => format!("details.{}", path.as_str()),
        };
        format!("{} {by}", self.interval_ms.map_or(0, NonZeroU64::get))
    }
}

/// The key of a group: the interval and the value that its entries share.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    /// The start of the interval, in ms since the Unix epoch. `None` without intervals.
    pub time_ms: Option<u64>,
    /// The shared value. `None` if the entries are not grouped by a value, or lack it.
    pub value: Option<Scalar>,
}

/// One page of counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of entries in each non-empty group.
    pub groups: BTreeMap<Group, u64>,
    /// Present if there may be more entries. They may belong to the same groups.
    pub cursor: Option<String>,
}

/// The size limits of one page of counts. The page ends as soon as any limit is reached.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    pub groups: usize,
    /// Maximum total size of the groups' values.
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
    count_with_budget(snapshot, scope, filter, grouping, cursor, budget)
}

/// Counts matching entries like [`count`], but ends the page at the limits in `budget`.
pub(crate) fn count_with_budget(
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

/// Counts one page. The methods return the position of the next page, if there is one.
struct Counter<'a> {
    walk: Walk,
    grouping: &'a Grouping,
    budget: Budget,
    groups: BTreeMap<Group, u64>,
}

impl Counter<'_> {
    /// Counts the matching entries from their sequence numbers alone, without reading them. Returns where the next page
    /// starts.
    fn count_sequence_numbers(&mut self, snapshot: &dyn Snapshot) -> io::Result<Option<Position>> {
        let interval_ms = self.grouping.interval_ms;
        while let Some((time_ms, count)) = self.walk.next_count(snapshot, interval_ms)? {
            if count > 0 {
                *self.groups.entry(Group { time_ms, value: None }).or_default() += count;
            }
            if self.groups.len() >= self.budget.groups || self.walk.rows_read() >= self.budget.rows
            {
                return Ok(self.walk.position());
            }
        }
        Ok(None)
    }

    /// Reads each entry, and counts it.
    fn count_entries(&mut self, snapshot: &dyn Snapshot) -> io::Result<Option<Position>> {
        let (mut bytes, mut rows_read) = (0, 0);
        while let Some(matches) = self.walk.next_chunk(snapshot)? {
            for found in matches {
                if self.groups.len() >= self.budget.groups || bytes >= self.budget.bytes {
                    return Ok(self.walk.position_before(found.sequence));
                }
                rows_read += parsing_cost(&found.text);
                let value = match &self.grouping.by {
                    Some(by) => by.extract_value(&found, &mut rows_read)?,
                    None => None,
                };
                let group = Group { time_ms: self.grouping.interval_start_ms(found.at_ms), value };
                *self.groups.entry(group).or_insert_with_key(|group| {
                    bytes += group.value.as_ref().map_or(0, |value| value.as_json().len());
                    0
                }) += 1;
            }
            if self.walk.rows_read() + rows_read >= self.budget.rows {
                return Ok(self.walk.position());
            }
        }
        Ok(None)
    }
}
