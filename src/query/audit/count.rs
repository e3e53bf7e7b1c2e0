//! One page of `/count`.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU64;
use std::ops::AddAssign;

use foldhash::HashMap;

use tallykeep_machine::Field;
use tallykeep_machine::audit::EntryReader;
use tallykeep_primitives::error::{Error, Result};

use super::cursor::Cursor;
use super::details::{DetailsPath, Scalar, to_str};
use super::filter::{Filter, Order, Scope};
use super::scan;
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
    /// Also adds up the whole numbers at this path.
    pub sum: Option<DetailsPath>,
}

/// The value by which entries are grouped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupBy {
    /// The text of a field.
    Field(Field),
    /// The first scalar at a path.
    Details(DetailsPath),
}

impl GroupBy {
    /// Parses the name of a field, `details.PATH` or `_billed.PATH`.
    ///
    /// # Errors
    /// `invalid_field` for any other text.
    pub fn parse(text: &str) -> Result<Self> {
        let billed = text.starts_with("_billed.").then_some(text);
        if let Some(path) = text.strip_prefix("details.").or(billed) {
            return DetailsPath::parse(path).map(Self::Details);
        }
        let field = Field::ALL.into_iter().find(|field| field.name() == text);
        field.map(Self::Field).ok_or_else(|| {
            let names = Field::ALL.map(Field::name).join(", ");
            Error::invalid_field(format!("by: expected {names} or details.PATH"))
        })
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
        let sum =
            self.sum.as_ref().map(|path| format!(" sum {}", path.as_str())).unwrap_or_default();
        format!("{} {by}{sum}", self.interval_ms.map_or(0, NonZeroU64::get))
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

/// The whole numbers at a path, in the entries of one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sum {
    /// The sum. It cannot overflow, because each number has at most 64 bits.
    pub total: i128,
    /// The number of entries that have such a number.
    pub entries: u64,
}

impl AddAssign for Sum {
    fn add_assign(&mut self, other: Self) {
        self.total += other.total;
        self.entries += other.entries;
    }
}

/// One page of counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of entries in each non-empty group.
    pub groups: BTreeMap<Group, u64>,
    /// The sum of each group that has a whole number at [`Grouping::sum`].
    pub sums: BTreeMap<Group, Sum>,
    /// Present if there may be more entries. They may belong to the same groups.
    pub cursor: Option<String>,
}

/// The size limits of one page of counts. The page ends with the block in which any limit is reached.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    pub groups: usize,
    /// Maximum total size of the groups' values.
    pub bytes: usize,
    pub rows: usize,
}

/// Counts the entries that match a filter, oldest first, from the start or from a cursor of [`Cursor::parse`].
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
    let mut walk = Walk::starting_at(scope, Filter { order: Order::Asc, ..filter.clone() }, cursor);
    let (groups, sums, time_ms, values, value_sums, bytes) = Default::default();
    let by_code = [0; _];
    let mut counter =
        Counter { grouping, budget, groups, sums, time_ms, values, value_sums, bytes, by_code };
    let reads_no_other_text = |filter: &Filter| filter.is_time_only() && grouping.sum.is_none();
    // A value at a path can be large, so the page must be able to end after any entry.
    let batch_max = if let Some(GroupBy::Details(_)) = grouping.by { 1 } else { usize::MAX };
    let position = loop {
        let step = walk.advance(snapshot, |reader, filter, rows_read| {
            if grouping.by.is_none() && reads_no_other_text(filter) {
                let skipped = reader.skip_interval(snapshot, grouping.interval_ms, rows_read)?;
                return Ok(skipped.map(|(at_ms, count)| counter.add(at_ms, None, count)));
            }
            if let Some(GroupBy::Details(path)) =
                grouping.by.as_ref().filter(|_| reads_no_other_text(filter))
            {
                let Some((shard, unread)) = reader.list_unread() else { return Ok(None) };
                let add = |at_ms, value: Option<&str>| {
                    counter.add(at_ms, value, 1);
                    !counter.is_full()
                };
                reader.resume(scan::scan_values(snapshot, shard, unread, path, rows_read, add)?);
                return Ok(Some(()));
            }
            reader.visit(snapshot, filter, batch_max, rows_read, |entries, sequences, rows_read| {
                counter.add_entries(snapshot, entries, sequences, rows_read)?;
                Ok(!counter.is_full())
            })
        })?;
        if step.is_none() {
            break None;
        }
        if counter.is_full() || walk.rows_read() >= budget.rows {
            break walk.position();
        }
    };
    let cursor = position.map(|at| Cursor::new(scope, filter, Some(grouping), at).to_text());
    counter.finish_interval();
    Ok(Counts { groups: counter.groups, sums: counter.sums, cursor })
}

/// The counts of one page.
struct Counter<'a> {
    grouping: &'a Grouping,
    budget: Budget,
    groups: BTreeMap<Group, u64>,
    sums: BTreeMap<Group, Sum>,
    /// The start of the current interval.
    time_ms: Option<u64>,
    /// The counts of the current interval that are not yet in `groups`, by the text of a field or the JSON of a scalar. With
    /// many values, cache misses in this table dominate the time of a count, so its entries are as small as possible.
    values: HashMap<Box<str>, u64>,
    /// Like `values`, for `sums`.
    value_sums: HashMap<Box<str>, Sum>,
    /// The total size of the groups' values.
    bytes: usize,
    /// A buffer for the number of a block's entries with each [code](EntryReader::value_code). All are 0 between blocks.
    by_code: [u64; 256],
}

impl Counter<'_> {
    fn is_full(&self) -> bool {
        self.groups.len() + self.values.len() >= self.budget.groups
            || self.bytes >= self.budget.bytes
    }

    /// Counts entries of one block. Adds the cost of parsing them to `rows_read`.
    fn add_entries(
        &mut self,
        snapshot: &dyn Snapshot,
        entries: &mut EntryReader,
        sequences: &[u64],
        rows_read: &mut usize,
    ) -> io::Result<()> {
        let grouping = self.grouping;
        if grouping.sum.is_some() || matches!(grouping.by, Some(GroupBy::Details(_))) {
            for &sequence in sequences {
                let at_ms = entries.loaded_time_ms(sequence);
                let field = match grouping.by {
                    Some(GroupBy::Field(field)) => {
                        entries.value(sequence, field).map(str::to_owned)
                    }
                    _ => None,
                };
                let body = to_str(entries.body(snapshot, sequence)?)?;
                let value = match &grouping.by {
                    Some(GroupBy::Details(path)) => path.find(body, &|_| true, rows_read),
                    _ => field.map(Into::into),
                };
                self.add(at_ms, value.as_deref(), 1);
                let summand =
                    grouping.sum.as_ref().and_then(|it| it.find(body, &|_| true, rows_read));
                if let Some(total) = summand.and_then(|json| parse_whole_number(&json)) {
                    self.add_to_sum(value.as_deref(), Sum { total, entries: 1 });
                }
            }
            return Ok(());
        }
        let start_ms = |at: &u64| grouping.interval_start_ms(entries.loaded_time_ms(*at));
        for interval in sequences.chunk_by(|one, next| start_ms(one) == start_ms(next)) {
            let at_ms = entries.loaded_time_ms(interval[0]);
            match grouping.by {
                Some(GroupBy::Field(field)) => self.add_values(at_ms, entries, interval, field),
                _ => self.add(at_ms, None, interval.len() as u64),
            }
        }
        Ok(())
    }

    /// Counts entries of one block and one interval by a field, and looks up each distinct value only once.
    fn add_values(&mut self, at_ms: u64, entries: &EntryReader, sequences: &[u64], field: Field) {
        let code = |sequence: &u64| usize::from(entries.value_code(*sequence, field));
        sequences.iter().for_each(|sequence| self.by_code[code(sequence)] += 1);
        for sequence in sequences {
            if let count @ 1.. = std::mem::take(&mut self.by_code[code(sequence)]) {
                self.add(at_ms, entries.value(*sequence, field), count);
            }
        }
    }

    fn add(&mut self, at_ms: u64, value: Option<&str>, count: u64) {
        let time_ms = self.grouping.interval_start_ms(at_ms);
        if time_ms != self.time_ms {
            self.finish_interval();
            self.time_ms = time_ms;
        }
        match value {
            None => *self.groups.entry(Group { time_ms, value: None }).or_default() += count,
            Some(value) if let Some(total) = self.values.get_mut(value) => *total += count,
            Some(value) => {
                self.bytes += value.len();
                self.values.insert(value.into(), count);
            }
        }
    }

    /// Adds to the sum of a group of the current interval.
    fn add_to_sum(&mut self, value: Option<&str>, sum: Sum) {
        match value {
            None => {
                *self.sums.entry(Group { time_ms: self.time_ms, value: None }).or_default() += sum
            }
            Some(value) if let Some(total) = self.value_sums.get_mut(value) => *total += sum,
            Some(value) => _ = self.value_sums.insert(value.into(), sum),
        }
    }

    /// Moves `values` to `groups`, which already contains the interval if an earlier run has had it.
    fn finish_interval(&mut self) {
        let to_group = |value: Box<str>| {
            let value = Some(match self.grouping.by {
                Some(GroupBy::Field(_)) => Scalar::from_string(&value),
                _ => Scalar(value.into()),
            });
            Group { time_ms: self.time_ms, value }
        };
        for (value, count) in std::mem::take(&mut self.values) {
            *self.groups.entry(to_group(value)).or_default() += count;
        }
        for (value, sum) in std::mem::take(&mut self.value_sums) {
            *self.sums.entry(to_group(value)).or_default() += sum;
        }
    }
}

/// Parses canonical JSON that is a signed or an unsigned integer of 64 bits.
fn parse_whole_number(json: &str) -> Option<i128> {
    json.parse().ok().filter(|number| (i64::MIN.into()..=u64::MAX.into()).contains(number))
}
