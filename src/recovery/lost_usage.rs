//! The usage that an old cluster billed after the point from which its successor continued.
//!
//! A period's total is the sum of its statement, its corrections, and what its account has not logged yet. The starting
//! point is an earlier state of the same history. So the difference consists of the usage log entries that only the old
//! data has, plus the unlogged sums in the old data, minus the unlogged sums at the starting point.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use tallykeep_machine::limits::billing::BillingRecord;
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{Namespace, NamespaceId, keys};
use tallykeep_primitives::spreadsheet::{Cell, format_csv};
use tallykeep_primitives::time::format_millis;
use tallykeep_primitives::usage::{Action, Statement, UsageEntry};
use tallykeep_raft::Salvage;

/// Number of usage log entries that are read at a time.
const BATCH_ENTRIES: u64 = 4096;
const COLUMNS: [&str; 10] = [
    "binding",
    "type",
    "identifier",
    "limit",
    "startTime",
    "endTime",
    "difference",
    "closed",
    "time",
    "key",
];

/// Identifies one period of one customer under one limit.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Period {
    namespace: NamespaceId,
    type_: String,
    identifier: String,
    limit: String,
    start_ms: u64,
}

/// How one period changed after the starting point.
#[derive(Default)]
struct Change {
    end_ms: u64,
    /// The change of the period's total, which is negative if refunds exceed the usage.
    difference: i64,
    /// Whether the old cluster has issued the period's statement.
    is_closed: bool,
}

/// The periods that the old cluster changed or closed after the starting point.
#[derive(Default)]
pub(super) struct LostUsage {
    periods: BTreeMap<Period, Change>,
}

impl LostUsage {
    /// Compares the data of an `old` node with the successor's starting point, `start`. Unreadable entries are reported to
    /// `on_loss`.
    ///
    /// # Errors
    /// If `start` is not an earlier state of the old cluster, or if an account cannot be read.
    pub(super) fn compare(
        old: &Salvage,
        start: &Salvage,
        on_loss: &mut dyn FnMut(String),
    ) -> io::Result<Self> {
        if !old.continues_incarnation_of(start)? {
            return Err(io::Error::other(
                "the starting point belongs to another incarnation: give the backup that was restored, or the copy \
                 that `recover` kept",
            ));
        }
        if old.entry_count() < start.entry_count() {
            return Err(io::Error::other(
                "the starting point is newer than this data: salvage the old node with the newest data",
            ));
        }
        let mut lost = Self::default();
        // The old data comes last, so that each period gets the end that it had last.
        lost.add_unlogged_sums(start, old, -1)?;
        lost.add_new_entries(old, start, on_loss);
        lost.add_unlogged_sums(old, start, 1)?;
        lost.periods.retain(|_, change| change.difference != 0 || change.is_closed);
        Ok(lost)
    }

    /// Returns the number of periods.
    pub(super) fn count(&self) -> usize {
        self.periods.len()
    }

    /// Writes one CSV row for each period to the new file `path`, and syncs it.
    ///
    /// # Errors
    /// If the file exists or cannot be written.
    pub(super) fn write_csv(
        &self,
        old: &Salvage,
        path: &Path,
        escapes_formulas: bool,
    ) -> io::Result<()> {
        let last_write_ms = old.last_write_ms()?;
        // The paths of the guide's routes are aliases of bindings.
        let bindings = old.bindings().into_iter().filter(|(name, _)| !name.starts_with('/'));
        let bindings: BTreeMap<_, _> =
            bindings.map(|(name, key)| (Namespace::new(&key).id(), name)).collect();

        let rows = self.periods.iter().map(|(period, change)| {
            let Period { namespace, type_, identifier, limit, start_ms } = period;
            let account = keys::account_key(*namespace, keys::type_hash(type_), identifier);
            // A charge can be backdated by only 35 days, so this is the latest time at which the usage can have happened.
            let time_ms = last_write_ms.min(change.end_ms - 1).max(*start_ms);
            [
                Cell::text(bindings.get(namespace).map_or("", String::as_str)),
                Cell::text(type_),
                Cell::text(identifier),
                Cell::text(limit),
                Cell::text(format_millis(*start_ms)),
                Cell::text(format_millis(change.end_ms)),
                Cell::number(change.difference),
                Cell::text(change.is_closed.to_string()),
                Cell::text(format_millis(time_ms)),
                Cell::text(keys::statement_key(&account, limit, *start_ms)),
            ]
        });
        let rows = [COLUMNS.map(Cell::text)].into_iter().chain(rows);
        let mut file = File::create_new(path)?;
        file.write_all(&format_csv(rows, escapes_formulas))?;
        file.sync_all()
    }

    /// Adds `sign` times the sums that the accounts in `data` have not written to the usage log yet. Accounts that are
    /// equal in `other` would cancel out, and are skipped, so that idle customers need no memory.
    fn add_unlogged_sums(&mut self, data: &Salvage, other: &Salvage, sign: i64) -> io::Result<()> {
        let record = BillingRecord::load(data)?;
        data.for_each_changed_account(other, |namespace, identifier, account| {
            for statement in
                account.meters.into_iter().flat_map(|meter| meter.into_statements(&record))
            {
                self.add(namespace, &account.type_, identifier, &statement, sign);
            }
        })
    }

    /// Adds the statements and corrections that `old` has, and `start` lacks.
    fn add_new_entries(&mut self, old: &Salvage, start: &Salvage, on_loss: &mut dyn FnMut(String)) {
        let known = start.audit_logs(on_loss).into_iter().map(|log| (log.shard, log.sequences.end));
        let known: BTreeMap<_, _> = known.collect();
        for log in old.audit_logs(on_loss) {
            if log.object.namespace != usage_log::NAMESPACE {
                continue;
            }
            let first_new = log.sequences.start.max(known.get(&log.shard).copied().unwrap_or(0));
            for first in (first_new..log.sequences.end).step_by(BATCH_ENTRIES as usize) {
                let sequences = first..log.sequences.end.min(first + BATCH_ENTRIES);
                for (_, text) in old.read_entries(&log, sequences, on_loss) {
                    UsageEntry::parse(&text).into_iter().for_each(|entry| self.add_entry(&entry));
                }
            }
        }
    }

    fn add_entry(&mut self, entry: &UsageEntry) {
        let mut namespace = NamespaceId(Default::default());
        if let Action::Statement(statement) | Action::Correction(statement) = &entry.action
            && hex::decode_to_slice(&entry.namespace, &mut namespace.0).is_ok()
        {
            self.add(namespace, &entry.r#type, &entry.user_id, statement, 1).is_closed = true;
        }
    }

    /// Adds `sign` times the total of `statement` to its period, and returns that period's change.
    fn add(
        &mut self,
        namespace: NamespaceId,
        type_: &str,
        identifier: &str,
        statement: &Statement,
        sign: i64,
    ) -> &mut Change {
        let period = Period {
            namespace,
            type_: type_.to_owned(),
            identifier: identifier.to_owned(),
            limit: statement.limit.clone(),
            start_ms: statement.start_time,
        };
        let change = self.periods.entry(period).or_default();
        change.end_ms = statement.end_time;
        change.difference = change.difference.saturating_add(sign * statement.total);
        change
    }
}
