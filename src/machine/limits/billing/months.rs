//! Records how each grant's balance has changed in each calendar month (rule 21).
//!
//! Only the months with a change are stored, and no balances: those follow from the grant's current balance. So nothing runs at the
//! end of a month. The changes of a grant's latest month are part of its meter, so that a debit writes no further row. Earlier months
//! move to a [`GrantHistory`], so that a debit costs no more as the grant ages. So does the last one when the grant leaves the meter.
//!
//! Invariants:
//! - The changes of a grant, in its meter and in its history, are complete for each month that [`MonthsRecord`] does not exclude.
//! - An account has a marker in [`Table::Billing`] exactly while it has a history. The marker is an [`Account`] without meters, under
//!   the account's key, so that a reader can list the accounts that no longer exist.

use std::collections::BTreeMap;
use std::{io, mem};

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;
use tallykeep_primitives::duration::DAY_MS;
use tallykeep_primitives::month::Month;
use tallykeep_primitives::usage::{Credits, Grant};

use super::{Account, TypeTotals};
use crate::limits::schedule::Task;
use crate::table::{Table, corrupt, read};
use crate::{Transaction, View, keys};

/// The stored bounds of the months whose changes are complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonthsRecord {
    /// If credits had been granted before changes were recorded: when the recording began, in ms since the Unix epoch.
    pub recorded_since_ms: Option<u64>,
    /// The last month of which changes have been removed, after the usage retention.
    pub removed: Option<Month>,
}

/// The changes of a grant's balance in one month, other than its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// As [`Credits::returned`].
    pub returned: u64,
    /// As [`Credits::used`].
    pub used: u64,
    /// As [`Credits::expired`].
    pub expired: u64,
    /// As [`Credits::revoked`].
    pub revoked: u64,
}

/// A grant's changes in each month that has any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonthlyChanges(pub BTreeMap<Month, Changes>);

/// The row with the changes of a grant that are no longer in its meter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantHistory {
    /// The grant, without a balance.
    pub grant: Grant,
    /// Its changes.
    pub changes: MonthlyChanges,
    /// When the row was written, in ms since the Unix epoch.
    pub written_ms: u64,
}

impl MonthsRecord {
    /// Reads the record.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::MONTHS)?.unwrap_or_default())
    }

    fn mark_removed(tx: &mut Transaction, month: Month) -> io::Result<()> {
        let record = Self::load(&tx.rows)?;
        if record.removed < Some(month) {
            let record = Self { removed: Some(month), ..record };
            tx.rows.write(Table::Register, keys::MONTHS.to_vec(), &record);
        }
        Ok(())
    }
}

impl Changes {
    fn add(&mut self, other: Self) {
        // Refunds and new periods can repeat without end, so nothing else bounds these sums.
        self.returned = self.returned.saturating_add(other.returned);
        self.used = self.used.saturating_add(other.used);
        self.expired = self.expired.saturating_add(other.expired);
        self.revoked = self.revoked.saturating_add(other.revoked);
    }

    fn net(&self) -> i128 {
        let removed = [self.used, self.expired, self.revoked].map(i128::from);
        i128::from(self.returned) - removed.iter().sum::<i128>()
    }
}

impl MonthlyChanges {
    /// Adds changes that were recorded after these.
    fn append(&mut self, later: Self) {
        if let Some(first) = later.0.keys().next() {
            self.move_future_into(*first);
        }
        for (month, changes) in later.0 {
            self.0.entry(month).or_default().add(changes);
        }
    }

    /// Moves the months after `current`, which exist only if the clock was set back. Credits could otherwise be used before they
    /// were returned.
    fn move_future_into(&mut self, current: Month) {
        while let Some(future) = self.0.last_entry().filter(|last| *last.key() > current) {
            let moved = future.remove();
            self.0.entry(current).or_default().add(moved);
        }
    }

    /// Records changes that are dated `at_ms`.
    pub(super) fn record(&mut self, changes: Changes, at_ms: u64, now_ms: u64) {
        let current = Month::containing(now_ms);
        self.move_future_into(current);
        let month = if at_ms < now_ms { Month::containing(at_ms) } else { current };
        self.0.entry(month).or_default().add(changes);
    }

    /// Returns the credits of `grant` in `month`. These must be all changes of the grant since that month began.
    pub fn derive_credits(&self, grant: &Grant, month: Month) -> Credits {
        // After the clock was set back, a change can be dated before the creation.
        let created = Month::containing(grant.created_time);
        let created = self.0.keys().next().map_or(created, |first| created.min(*first));
        if month < created {
            return Credits::default();
        }
        let granted = if month == created { grant.original_amount } else { 0 };
        let changes = self.0.get(&month).copied().unwrap_or_default();
        let since: i128 = self.0.range(month..).map(|(_, changes)| changes.net()).sum();
        let opening = i128::from(grant.balance) - since - i128::from(granted);
        let closing = opening + i128::from(granted) + changes.net();
        let [opening, closing] = [opening, closing].map(|it| u64::try_from(it).unwrap_or(0));
        let Changes { returned, used, expired, revoked } = changes;
        Credits { opening, granted, returned, used, expired, revoked, closing }
    }

    /// Removes and returns all months but the latest, unless there is only one.
    pub(super) fn take_earlier(&mut self) -> Option<Self> {
        let latest = (self.0.len() > 1).then(|| self.0.pop_last())??;
        Some(mem::replace(self, Self([latest].into())))
    }

    /// Removes the months that ended longer ago than the usage retention.
    fn remove_expired(&mut self, tx: &mut Transaction) -> io::Result<()> {
        let cutoff_ms = tx.confirmed_ms().saturating_sub(tx.settings.usage_retention_ms);
        while let Some(oldest) = self.0.first_entry().filter(|it| it.key().end_ms() <= cutoff_ms) {
            let (month, _) = oldest.remove_entry();
            MonthsRecord::mark_removed(tx, month)?;
        }
        Ok(())
    }
}

/// Returns the present and the finished grants of the account with this key, each with its changes, in the order of their creation.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn load_changes(
    view: &dyn View,
    account_key: &[u8],
    account: &Account,
) -> io::Result<Vec<(Grant, MonthlyChanges)>> {
    let (from, to) = keys::history_range(account_key);
    let mut grants = BTreeMap::<_, (Grant, MonthlyChanges)>::new();
    for (key, row) in view.scan(Table::Billing, &from, &to, usize::MAX)? {
        let GrantHistory { grant, changes, .. } = codec::decode_stored(&row)?;
        grants.insert(key, (grant, changes));
    }
    for meter in &account.meters {
        for grant in &meter.grants {
            let key = keys::history_key(account_key, &grant.id, grant.created_time);
            let mut changes = grants.remove(&key).map(|(_, earlier)| earlier).unwrap_or_default();
            let recent = meter.additions.as_ref().and_then(|it| it.changes.get(&grant.id));
            changes.append(recent.cloned().unwrap_or_default());
            grants.insert(key, (grant.clone(), changes));
        }
    }
    Ok(grants.into_values().collect())
}

/// Notes whether grants have changed without a record, at the switch to [`crate::SINCE_0_6`].
pub(crate) fn start_recording(tx: &mut Transaction) -> io::Result<()> {
    let (from, to) = keys::grant_range();
    let mut has_granted = !tx.rows.scan(Table::Billing, &from, &to, 1)?.is_empty();
    has_granted |= TypeTotals::list(&tx.rows)?.iter().any(|totals| !totals.balances.is_empty());
    if has_granted {
        let record = MonthsRecord { recorded_since_ms: Some(tx.now_ms()), removed: None };
        tx.rows.write(Table::Register, keys::MONTHS.to_vec(), &record);
    }
    Ok(())
}

/// Adds changes that leave a meter to their grant's history.
pub(super) fn store_history(
    tx: &mut Transaction,
    account_key: &[u8],
    type_: &str,
    grant: Grant,
    later: MonthlyChanges,
) -> io::Result<()> {
    let key = keys::history_key(account_key, &grant.id, grant.created_time);
    let written_ms = tx.now_ms();
    let mut changes = match read::<GrantHistory>(&tx.rows, Table::Billing, &key)? {
        Some(earlier) => earlier.changes,
        None => {
            let removal_ms = compute_removal_ms(tx, written_ms);
            Task::RemoveHistory.schedule(tx, removal_ms, &key, account_key)?;
            let marker = Account { type_: type_.to_owned(), meters: Vec::new() };
            tx.rows.write(Table::Billing, account_key.to_vec(), &marker);
            MonthlyChanges::default()
        }
    };
    changes.append(later);
    changes.remove_expired(tx)?;
    let grant = Grant { balance: 0, ..grant };
    tx.rows.write(Table::Billing, key, &GrantHistory { grant, changes, written_ms });
    Ok(())
}

/// Removes a history whose task is due, unless it has changed since, or the usage retention has been raised.
pub(crate) fn remove_history(
    tx: &mut Transaction,
    key: &[u8],
    account_key: &[u8],
) -> io::Result<()> {
    let history: Option<GrantHistory> = read(&tx.rows, Table::Billing, key)?;
    let history = history.ok_or_else(|| corrupt("an alarm refers to a missing history"))?;
    let removal_ms = compute_removal_ms(tx, history.written_ms);
    if tx.confirmed_ms() < removal_ms {
        return Task::RemoveHistory.schedule(tx, removal_ms, key, account_key);
    }
    MonthsRecord::mark_removed(tx, Month::containing(history.written_ms))?;
    tx.rows.delete(Table::Billing, key.to_vec());
    let (from, to) = keys::history_range(account_key);
    if tx.rows.scan(Table::Billing, &from, &to, 1)?.is_empty() {
        tx.rows.delete(Table::Billing, account_key.to_vec());
    }
    Ok(())
}

/// Returns a time by which the month of `written_ms` has passed the usage retention. The month's exact end would make all its
/// histories due at once.
fn compute_removal_ms(tx: &Transaction, written_ms: u64) -> u64 {
    written_ms.saturating_add(31 * DAY_MS).saturating_add(tx.settings.usage_retention_ms)
}
