//! One page of `/usage`: the periods that are open, from the accounts, and then those that are closed, from the usage logs.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use tallykeep_machine::limits::billing::{Account, BillingRecord};
use tallykeep_machine::limits::limiter::Rule;
use tallykeep_machine::limits::policy::{self, PolicyRecord};
use tallykeep_machine::limits::{terms, usage_log};
use tallykeep_machine::{Field, NamespaceId, Shard, View, entry_id, parse_day, utc_day};
use tallykeep_primitives::codec::Format;
use tallykeep_primitives::usage::{Action, CORRECTION, STATEMENT, Statement, UsageEntry};

use super::accounts::AccountFilter;
use crate::audit::reader::{Match, Reader};
use crate::audit::shards::Shards;
use crate::bounds::{OBJECT_CURSOR_CHARS_MAX, READ_OBJECTS, USAGE_ENTRIES_MAX, USAGE_ROWS_MAX};
use crate::{Filter, Order, Scope, Snapshot, SnapshotSource, inconsistent, opaque};

/// Selects the usage periods to return.
#[derive(Clone, Debug)]
pub struct Query {
    /// The namespace of the limiters.
    pub namespace: NamespaceId,
    /// The policy's type.
    pub type_: Option<String>,
    /// The identifier.
    pub identifier: Option<String>,
    /// The text that the identifier must start with, which may be empty.
    pub identifier_prefix: String,
    /// The range that must contain a period's last millisecond, in ms since the Unix epoch. Adjacent ranges therefore
    /// never share a period.
    pub last_ms: RangeInclusive<u64>,
    /// The range that must contain a period's last day in its own time zone, in days since the Unix epoch.
    pub last_day: RangeInclusive<u32>,
    /// Selects only periods that are still running (`true`) or only those that have ended (`false`). `None` selects
    /// both.
    pub is_open: Option<bool>,
    /// Selects only open periods whose total is at least this percentage of their allowance plus their spent and unspent
    /// credits.
    pub percent_min: Option<u64>,
}

impl Query {
    /// Returns the days whose usage logs may have the selected statements, in days since the Unix epoch.
    fn log_days(&self) -> RangeInclusive<u32> {
        let [first, last] =
            [self.last_ms.start(), self.last_ms.end()].map(|ms| utc_day(ms.saturating_add(1)));
        // A statement is in the log of the UTC day of its end, which differs from its last local day by at most one.
        first.max(self.last_day.start().saturating_sub(1))
            ..=last.min(self.last_day.end().saturating_add(1))
    }

    /// Counts the redacted entries in the usage logs that may have the selected statements. Nothing shows what they were.
    ///
    /// # Errors
    /// If the state cannot be read or is corrupt.
    pub fn count_redacted(&self, snapshot: &dyn Snapshot) -> io::Result<u64> {
        let days = self.log_days();
        let scope = Scope::Namespace(usage_log::NAMESPACE);
        let mut shards = Shards::new(&scope, Order::Desc, Some(*days.end()));
        let mut count = 0;
        while let Some((Some(day), _, shard)) = shards.next(snapshot, &Filter::default())?
            && days.contains(&day)
        {
            count += shard.redacted;
        }
        Ok(count)
    }
}

/// One period of one identifier under one limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Period {
    /// The policy's type.
    pub type_: String,
    /// The identifier.
    pub identifier: String,
    /// The usage, including corrections.
    pub statement: Statement,
    /// The sum of the corrections.
    pub corrections: i64,
    /// The ids of the statement and of its corrections, up to [`USAGE_ENTRIES_MAX`]. Empty if the period is open.
    pub entries: Vec<String>,
}

/// Where a page begins.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Cursor {
    /// Among the accounts, which contain the open periods and the grants, at this key.
    Open(Vec<u8>),
    /// Among the statements of ended periods: in the usage log of this day, before this sequence number.
    Closed(u32, u64),
}

tallykeep_primitives::records! { Cursor = Format::new("a cursor of usage"); }

impl Cursor {
    /// Parses a text from [`Self::to_text`].
    pub fn parse(text: &str) -> Option<Self> {
        opaque::from_text(text, 2 * OBJECT_CURSOR_CHARS_MAX)
    }

    /// The cursor as text for clients.
    pub fn to_text(&self) -> String {
        opaque::to_text(self)
    }
}

/// Returns about `limit` periods, and a cursor if there may be more. An identifier's open periods are never split
/// across pages. A page ends early after [`USAGE_ROWS_MAX`] rows. `registers` supplies the policies, and `now_ms` is
/// the current time.
///
/// # Errors
/// If the state cannot be read or is corrupt.
pub fn page(
    (source, registers, now_ms): (&dyn SnapshotSource, &dyn View, u64),
    query: &Query,
    limit: usize,
    cursor: Option<Cursor>,
) -> io::Result<(Vec<Period>, Option<Cursor>)> {
    let mut page = Page { query, limit, periods: Vec::new(), rows_read: 0 };
    let mut from = Some(Vec::new());
    let mut closed = (u32::MAX, u64::MAX);
    match cursor {
        Some(Cursor::Open(key)) => from = Some(key),
        Some(Cursor::Closed(day, sequence)) => {
            from = None;
            closed = (day, sequence);
        }
        None => {}
    }
    if query.is_open == Some(false) {
        from = None;
    }
    let Query { namespace, type_, identifier, identifier_prefix, .. } = query.clone();
    let accounts = AccountFilter {
        namespace,
        type_,
        identifier,
        identifier_prefix,
        name_prefixes: Vec::new(),
    };
    // One snapshot, so that a period that ends meanwhile is not missed.
    let snapshot = match (&from, accounts.single_key()) {
        (None, _) => source.snapshot_without_cells(),
        (Some(_), Some(key)) => source.snapshot_with_cells(vec![key]).0,
        (Some(_), None) => source.full_snapshot()?,
    };
    let mut next = None;
    if let Some(from) = from {
        // Only a full snapshot contains the policies.
        let registers: &dyn View =
            if accounts.single_key().is_some() { registers } else { &*snapshot };
        let billing = BillingRecord::load(registers)?;
        let mut rules = Rules::new(registers, namespace, now_ms);
        let position = accounts.scan(&*snapshot, from, |identifier, account| {
            let rule = rules.find(&account.type_, identifier)?;
            page.add_open_periods((rule, &billing, now_ms), identifier, account);
            Ok(page.periods.len() >= limit)
        })?;
        next = position.map(Cursor::Open);
    }
    if next.is_none() && query.is_open != Some(true) && query.percent_min.is_none() {
        next = page.scan_statements(&*snapshot, closed)?;
    }
    Ok((page.periods, next))
}

/// Finds the rules of many identifiers. Reads a policy once, and builds a rule again only if the terms differ.
struct Rules<'a> {
    registers: &'a dyn View,
    namespace: NamespaceId,
    now_ms: u64,
    policies: BTreeMap<String, Option<PolicyRecord>>,
    /// The last rule that was built for each policy's number and plan.
    by_plan: BTreeMap<(u64, Option<String>), Rule<'static>>,
}

impl<'a> Rules<'a> {
    fn new(registers: &'a dyn View, namespace: NamespaceId, now_ms: u64) -> Self {
        Self { registers, namespace, now_ms, policies: BTreeMap::new(), by_plan: BTreeMap::new() }
    }

    /// Like [`Rule::load`], but the rule's `changed_ms` may be that of another identifier.
    fn find(&mut self, type_: &str, identifier: &str) -> io::Result<Option<&Rule<'static>>> {
        if !self.policies.contains_key(type_) {
            let policy = policy::find(self.registers, self.namespace, type_)?;
            self.policies.insert(type_.to_owned(), policy);
        }
        let Some(policy) = &self.policies[type_] else { return Ok(None) };
        let record = terms::find(self.registers, policy, identifier, self.now_ms)?;
        let key = (policy.number, record.terms.plan.clone());
        if self.by_plan.get(&key).is_none_or(|rule| rule.terms != record.terms) {
            self.by_plan.insert(key.clone(), Rule::new(self.registers, policy.clone(), record)?);
        }
        Ok(self.by_plan.get(&key))
    }
}

struct Page<'a> {
    query: &'a Query,
    limit: usize,
    periods: Vec<Period>,
    rows_read: usize,
}

impl Page<'_> {
    fn add_open_periods(
        &mut self,
        (rule, billing, now_ms): (Option<&Rule<'_>>, &BillingRecord, u64),
        identifier: &str,
        Account { type_, meters }: Account,
    ) {
        for mut statement in meters.into_iter().flat_map(|meter| meter.into_statements(billing)) {
            // The plan may have changed since the last request.
            if let Some(rule) = rule
                && now_ms < statement.end_time
                && let Some(limit) = rule.find_metered(&statement.limit)
            {
                statement.allowance = limit.requests;
                statement.plan.clone_from(&rule.terms.plan);
            }
            let Statement { allowance, total, paid_by_credits, .. } = statement;
            let unspent = statement.credits.as_ref().map_or(0, |credits| credits.closing);
            let prepaid = i128::from(allowance) + i128::from(paid_by_credits) + i128::from(unspent);
            let has_reached = |percent| i128::from(total) * 100 >= prepaid * i128::from(percent);
            if self.selects(&statement) && self.query.percent_min.is_none_or(has_reached) {
                let type_ = type_.clone();
                let identifier = identifier.to_owned();
                let entries = Vec::new();
                self.periods.push(Period { type_, identifier, statement, corrections: 0, entries });
            }
        }
    }

    fn selects(&self, statement: &Statement) -> bool {
        let Query { last_ms, last_day, .. } = self.query;
        last_ms.contains(&statement.end_time.saturating_sub(1))
            && (*last_day == (0..=u32::MAX)
                || last_day.contains(&parse_day(&statement.last_date).unwrap_or_default()))
    }

    fn scan_statements(
        &mut self,
        snapshot: &dyn Snapshot,
        (from_day, before): (u32, u64),
    ) -> io::Result<Option<Cursor>> {
        let Query { type_, identifier, identifier_prefix, .. } = self.query;
        let mut filter = Filter::default().with(Field::Action, STATEMENT);
        for (field, text) in [(Field::Type, type_), (Field::UserId, identifier)] {
            filter = text.iter().fold(filter, |filter, text| filter.with(field, text));
        }
        // The index has only whole identifiers. A search for the text avoids parsing most of the other statements.
        filter.contains = (!identifier_prefix.is_empty()).then(|| identifier_prefix.clone());
        let (first_day, last_day) = self.query.log_days().into_inner();
        let scope = Scope::Namespace(usage_log::NAMESPACE);
        let mut shards = Shards::new(&scope, Order::Desc, Some(from_day.min(last_day)));
        while let Some((Some(day), _, shard)) = shards.next(snapshot, &filter)?
            && day >= first_day
        {
            let mut reader = Reader::new(snapshot, &shard, &filter)?;
            if day == from_day {
                reader.resume(before);
            }
            while let Some(matches) =
                reader.next(snapshot, &filter, self.limit, &mut self.rows_read)?
            {
                let first = self.periods.len();
                let mut matches = matches.into_iter();
                while self.periods.len() < self.limit
                    && let Some(found) = matches.next()
                {
                    self.add_statement(&found)?;
                }
                self.add_corrections(snapshot, &shard, first)?;
                if let Some(next) = matches.next() {
                    return Ok(Some(Cursor::Closed(day, next.sequence + 1)));
                }
                if self.rows_read >= USAGE_ROWS_MAX {
                    return Ok(Some(Cursor::Closed(day, reader.boundary())));
                }
            }
        }
        Ok(None)
    }

    /// Adds a statement if the query selects it.
    fn add_statement(&mut self, found: &Match) -> io::Result<()> {
        let UsageEntry { r#type: type_, action, user_id: identifier, namespace } =
            parse_entry(found)?;
        let Action::Statement(statement) = action else {
            return Err(inconsistent("the index lists another entry as a statement"));
        };
        if namespace == hex::encode(self.query.namespace.0)
            && identifier.starts_with(&self.query.identifier_prefix)
            && self.selects(&statement)
        {
            let entries = vec![to_id(found)];
            self.periods.push(Period { type_, identifier, statement, corrections: 0, entries });
        }
        Ok(())
    }

    /// Adds their corrections to the periods from the position `first` on, whose statements are in `shard`. One search
    /// serves all of them, because each search reads the summaries that are not indexed yet.
    fn add_corrections(
        &mut self,
        snapshot: &dyn Snapshot,
        shard: &Shard,
        first: usize,
    ) -> io::Result<()> {
        if first == self.periods.len() {
            return Ok(());
        }
        let mut periods = BTreeMap::<_, Vec<_>>::new();
        for period in &mut self.periods[first..] {
            periods.entry(period.identifier.clone()).or_default().push(period);
        }
        let mut filter =
            Filter { order: Order::Asc, ..Filter::default() }.with(Field::Action, CORRECTION);
        filter.texts.insert(Field::UserId, periods.keys().cloned().collect());
        let mut reader = Reader::new(snapshot, shard, &filter)?;
        while let Some(matches) =
            reader.next(snapshot, &filter, READ_OBJECTS, &mut self.rows_read)?
        {
            for found in matches {
                let UsageEntry { r#type, action, user_id, namespace } = parse_entry(&found)?;
                let Action::Correction(correction) = action else { continue };
                let period = periods.get_mut(&user_id).into_iter().flatten().find(|period| {
                    period.type_ == r#type
                        && period.statement.limit == correction.limit
                        && period.statement.start_time == correction.start_time
                });
                if let Some(period) = period
                    && namespace == hex::encode(self.query.namespace.0)
                {
                    let before = period.statement.total;
                    period.statement.add_correction(correction);
                    period.corrections += period.statement.total.saturating_sub(before);
                    period
                        .entries
                        .extend((period.entries.len() < USAGE_ENTRIES_MAX).then(|| to_id(&found)));
                }
            }
        }
        Ok(())
    }
}

fn to_id(found: &Match) -> String {
    String::from_utf8_lossy(entry_id(&found.text)).into_owned()
}

fn parse_entry(found: &Match) -> io::Result<UsageEntry> {
    UsageEntry::parse(&found.text).ok_or_else(|| inconsistent("malformed entry in a usage log"))
}
