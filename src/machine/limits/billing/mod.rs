//! Metered limits: their counts, bills and prepaid credits. The numbers of rules refer to `docs/reference/counting.md`, and
//! decision 0014 gives the reasons.
//!
//! An [`Account`] is the row of one identifier under one policy, with a [`Meter`] for each metered limit. Usage is always added to
//! an open period. Late usage reopens its period, which the same write closes again.
//!
//! Invariants:
//! - The write that closes a period logs its sums: as a statement the first time, and as a correction afterwards.
//! - Periods close and grants expire by the confirmed date, whether a tick or a request comes first.
//! - An account has a row exactly while it has an open period, credits or a hold, and one task at [`Account::due_ms`].
//! - The open periods of each type are counted in a row of their own, because accounts outlive their policy.
//! - [`Meter::assert_invariants`] lists the invariants of a meter. Debug builds check them at every write.

mod grant;
mod meter;

use std::collections::BTreeMap;
use std::{io, mem};

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::usage::{Action, UsageEntry};

use self::meter::LoadedMeter;
use super::limiter::{self, CountMode, Counters, Rule};
use super::reservation::ReservedCounts;
use super::schedule::Task;
use super::{calendar, usage_log};
use crate::command::{Check, CheckLimits};
use crate::format::{
    COUNTS_MAX, EARLY_USAGE_MS_MAX, LATE_USAGE_MS_MAX, RESERVED_RETRY_MS, RESTORES_MAX,
};
use crate::object::NamespaceId;
use crate::outcome::{LimitDecision, Outcome, Rejection};
use crate::records::OPEN_PERIODS;
use crate::table::{Table, View, corrupt, read, read_as};
use crate::{SettingsRecord, Transaction, keys};

pub use grant::FinishedGrant;
pub(crate) use grant::{change_grant, remove_finished_grant};
pub use meter::{Meter, MeteredClaim, PeriodUsage, Sums};

/// The stored state that all accounts share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BillingRecord {
    /// The number of accounts by namespace, which the namespace's quota of objects bounds.
    pub accounts: BTreeMap<NamespaceId, u64>,
    /// For each restore, the time of the restored state and the time of the restart, in ms since the Unix epoch.
    pub lost_ms: Vec<(u64, u64)>,
}

impl BillingRecord {
    /// Reads the record.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::BILLING)?.unwrap_or_default())
    }
}

/// The row of an identifier's metered limits under one policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// The policy's type.
    pub type_: String,
    /// The meters, at most one for each limit name.
    pub meters: Vec<Meter>,
}

/// The account of a request without metered limits.
pub(super) static NO_ACCOUNT: Account = Account { type_: String::new(), meters: Vec::new() };

impl Account {
    /// Reads an identifier's account, which is empty if there is none.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(
        view: &dyn View,
        namespace: NamespaceId,
        type_: &str,
        identifier: &str,
    ) -> io::Result<Self> {
        let key = keys::account_key(namespace, keys::type_hash(type_), identifier);
        Ok(read(view, Table::Cell, &key)?.unwrap_or_default())
    }

    /// Returns when the next period ends or the next grant expires, in ms since the Unix epoch.
    pub fn due_ms(&self) -> Option<u64> {
        let periods = self.meters.iter().flat_map(|meter| &meter.periods);
        let grants = self.meters.iter().flat_map(|meter| &meter.grants);
        grants.filter_map(|grant| grant.expires_time).chain(periods.map(|one| one.end_ms)).min()
    }

    /// Returns the total of the period of `limit` at `now_ms`, plus what reservations hold.
    pub fn count_at(&self, limit: &Limit, now_ms: u64) -> u64 {
        let total = self.find_period(limit, now_ms).map_or(0, |period| period.paid.total());
        total.saturating_add(self.find_meter(limit).map_or(0, Meter::held)).min(REQUESTS_MAX)
    }

    /// Returns when the period of `limit` at `now_ms` ends, in ms since the Unix epoch.
    pub(super) fn period_end_ms(&self, limit: &Limit, now_ms: u64) -> u64 {
        let period = self.find_period(limit, now_ms);
        period.map_or_else(|| calendar::window_range_ms(limit, now_ms).1, |one| one.end_ms)
    }

    fn count_periods(&self) -> u64 {
        self.meters.iter().map(|meter| meter.periods.len() as u64).sum()
    }

    fn find_meter(&self, limit: &Limit) -> Option<&Meter> {
        self.meters.iter().find(|meter| meter.limit.name == limit.name)
    }

    fn find_period(&self, limit: &Limit, now_ms: u64) -> Option<&PeriodUsage> {
        let meter = self.meters.iter().find(|meter| meter.limit.shares_counter(limit))?;
        meter.periods.iter().find(|period| period.contains(now_ms))
    }

    /// Decides whether the allowance and the credits of `limit`, less the holds, cover a cost, and reports what would remain.
    pub(super) fn evaluate(
        &self,
        limit: &Limit,
        (cost, count): (u64, CountMode),
        now_ms: u64,
    ) -> LimitDecision {
        let meter = self.find_meter(limit);
        let balance_at = |at_ms| meter.map_or(0, |meter| meter.balance_at(at_ms));
        let balance = balance_at(now_ms);
        let period = self.find_period(limit, now_ms);
        let free = limit.requests.saturating_sub(period.map_or(0, |one| one.paid.allowance));
        let unspent = free.saturating_add(balance);
        let available = unspent.saturating_sub(meter.map_or(0, Meter::held));
        let is_exhausted =
            count == CountMode::Hit && cost == 0 && period.is_some_and(|one| one.is_exhausted);
        let fits = |amount| cost.max(1) <= amount;
        let allowed =
            limit.soft || count == CountMode::Charged || (!is_exhausted && fits(available));
        let remaining = available.saturating_sub(if allowed { cost } else { 0 }).min(REQUESTS_MAX);
        let reset_ms = self.period_end_ms(limit, now_ms);
        let retry_ms = if allowed {
            now_ms
        } else if !is_exhausted && fits(unspent) {
            reset_ms.min(now_ms.saturating_add(RESERVED_RETRY_MS))
        } else if fits(limit.requests.saturating_add(balance_at(reset_ms))) {
            reset_ms
        } else {
            LimitDecision::NEVER_MS
        };
        let balance = limit.period.map(|_| balance.min(remaining));
        let (is_soft, limit) = (limit.soft, limit.requests);
        LimitDecision { allowed, is_soft, limit, remaining, reset_ms, retry_ms, balance }
    }
}

/// An account, loaded for an operation. Changes take effect only in [`Self::write`].
pub(super) struct LoadedAccount<'a> {
    pub(super) account: Account,
    namespace: NamespaceId,
    identifier: &'a str,
    key: Vec<u8>,
    now_ms: u64,
    was_stored: bool,
    /// The time of the stored account's task.
    due_ms: Option<u64>,
    /// The number of the stored account's open periods.
    periods: u64,
    /// The entries to append to the usage log.
    pub(super) actions: Vec<Action>,
}

impl<'a> LoadedAccount<'a> {
    /// Reads an account, and applies what time has changed since it was written.
    pub(super) fn read(
        tx: &Transaction,
        namespace: NamespaceId,
        type_: &str,
        identifier: &'a str,
    ) -> io::Result<Self> {
        let key = keys::account_key(namespace, keys::type_hash(type_), identifier);
        let stored: Option<Account> = read(&tx.rows, Table::Cell, &key)?;
        let (was_stored, now_ms, actions) = (stored.is_some(), tx.now_ms(), Vec::new());
        let account = stored.unwrap_or_else(|| Account { type_: type_.into(), meters: Vec::new() });
        let (due_ms, periods) = (account.due_ms(), account.count_periods());
        let mut billed = Self {
            account,
            namespace,
            identifier,
            key,
            now_ms,
            was_stored,
            due_ms,
            periods,
            actions,
        };
        for index in 0..billed.account.meters.len() {
            let mut loaded = billed.meter_at(&tx.rows, index);
            loaded.correct_times()?;
            loaded.expire_grants(tx.confirmed_ms())?;
            let Meter { limit, periods, .. } = loaded.meter;
            for period in periods.iter_mut().filter(|one| !one.has_ended && one.end_ms <= now_ms) {
                // The plan may have changed between the period's last request and its end.
                let rule = Rule::load(&tx.rows, namespace, type_, identifier, period.end_ms - 1)?;
                if let Some(rule) = rule.filter(|rule| rule.changed_ms < period.end_ms)
                    && let Some(limit) = rule.limits.iter().find(|one| one.shares_counter(limit))
                {
                    period.allowance = limit.requests;
                }
                period.has_ended = true;
            }
        }
        // An expiry or a new period may cause an alert, which must follow the current terms.
        if due_ms.is_some_and(|due_ms| due_ms <= now_ms)
            && let Some(rule) = Rule::load(&tx.rows, namespace, type_, identifier, now_ms)?
        {
            for meter in &mut billed.account.meters {
                if let Some(limit) = rule.limits.iter().find(|one| one.shares_counter(&meter.limit))
                {
                    meter.set_limit(limit, now_ms);
                }
            }
        }
        Ok(billed)
    }

    /// Reads the account of a check, and opens the current periods of `rule`. Returns `None` if no limit is metered.
    pub(super) fn for_check(
        tx: &Transaction,
        check: &'a Check,
        rule: &Rule,
    ) -> io::Result<Option<Self>> {
        let (CheckLimits::Policy(type_), true) = (&check.limits, rule.is_metered()) else {
            return Ok(None);
        };
        let mut billed = Self::read(tx, check.object.namespace, type_, &check.identifier)?;
        for limit in rule.metered_limits() {
            billed.meter(&tx.rows, rule, limit).current_period()?;
        }
        Ok(Some(billed))
    }

    /// Applies `rule` to all existing meters. Returns true if that has ended an open period.
    pub(super) fn apply_rule(&mut self, rule: &Rule) -> bool {
        let mut has_ended = false;
        for meter in &mut self.account.meters {
            if let Some(limit) = rule.find_metered(meter.name()) {
                has_ended |= meter.set_limit(limit, self.now_ms);
            }
        }
        has_ended
    }

    /// Returns the meter with the name of `limit`, under the terms of `rule` if that still meters it.
    pub(super) fn meter<'b>(
        &'b mut self,
        view: &'b dyn View,
        rule: &Rule,
        limit: &Limit,
    ) -> LoadedMeter<'b> {
        let meters = &mut self.account.meters;
        let index = meters.iter().take_while(|meter| meter.limit.name != limit.name).count();
        let current = rule.find_metered(&limit.key());
        if index == meters.len() {
            meters.push(Meter::new(current.unwrap_or(limit).clone()));
        }
        if let Some(limit) = current {
            meters[index].set_limit(limit, self.now_ms);
        }
        let mut loaded = self.meter_at(view, index);
        // The balance may have risen since the last write, and must be able to fall again.
        loaded.log_alerts();
        loaded
    }

    fn meter_at<'b>(&'b mut self, view: &'b dyn View, index: usize) -> LoadedMeter<'b> {
        let (meter, actions) = (&mut self.account.meters[index], &mut self.actions);
        LoadedMeter { meter, actions, account_key: &self.key, view, now_ms: self.now_ms }
    }

    /// Returns a rejection if the account has too many meters, or is new and exceeds the namespace's quota of objects.
    pub(super) fn check_quota(&self, tx: &Transaction) -> io::Result<Option<Rejection>> {
        let max = tx.settings.quotas.get(&self.namespace).and_then(|quota| quota.objects_max);
        if let Some(max) = max.filter(|_| !self.was_stored)
            && BillingRecord::load(&tx.rows)?.accounts.get(&self.namespace) >= Some(&max)
        {
            return Ok(Some(Rejection::ObjectsFull));
        }
        Ok((self.account.meters.len() > COUNTS_MAX).then_some(Rejection::LimitsFull))
    }

    /// Closes the periods that have ended, appends to the usage log, and stores or removes the row.
    pub(super) fn write(mut self, tx: &mut Transaction) -> io::Result<()> {
        for index in 0..self.account.meters.len() {
            self.meter_at(&tx.rows, index).log_alerts();
            self.close_periods(tx, index)?;
            let grants = &mut self.account.meters[index].grants;
            for finished in grants.extract_if(.., |grant| grant.balance == 0) {
                grant::store_finished(tx, &self.key, finished)?;
            }
            if cfg!(debug_assertions) {
                self.account.meters[index].assert_invariants();
            }
        }
        let Self { mut account, namespace, identifier, key, was_stored, due_ms, actions, .. } =
            self;
        for action in actions {
            let (r#type, user_id) = (account.type_.clone(), identifier.to_owned());
            let namespace = hex::encode(namespace.0);
            usage_log::log(tx, &UsageEntry { r#type, action, user_id, namespace })?;
        }

        account.meters.retain(|meter| !meter.is_empty());
        if account.due_ms() != due_ms {
            Task::UpdateAccount.cancel(tx, due_ms, &key);
            if let Some(due_ms) = account.due_ms() {
                Task::UpdateAccount.schedule(tx, due_ms, &key, &[])?;
            }
        }
        if account.count_periods() != self.periods {
            let key = keys::period_count_key(namespace, &account.type_);
            let stored = read_as(&OPEN_PERIODS, &tx.rows, Table::Register, &key)?.unwrap_or(0);
            match (stored + account.count_periods()).saturating_sub(self.periods) {
                0 => tx.rows.delete(Table::Register, key),
                count => tx.rows.put(Table::Register, key, OPEN_PERIODS.encode(&count)),
            }
        }
        let is_stored = !account.meters.is_empty();
        if is_stored != was_stored {
            let mut record = BillingRecord::load(&tx.rows)?;
            let accounts = record.accounts.entry(namespace).or_default();
            *accounts = *accounts + u64::from(is_stored) - u64::from(was_stored);
            tx.rows.write(Table::Register, keys::BILLING.to_vec(), &record);
        }
        if is_stored {
            tx.rows.write(Table::Cell, key, &account);
        } else if was_stored {
            tx.rows.delete(Table::Cell, key);
        }
        Ok(())
    }

    fn close_periods(&mut self, tx: &mut Transaction, index: usize) -> io::Result<()> {
        let meter = &mut self.account.meters[index];
        meter.periods.retain(|period| !period.is_unused());
        // If the clock remains unconfirmed, the oldest periods close anyway, so that the row stays bounded.
        while meter.periods.len() > COUNTS_MAX
            || meter.periods.first().is_some_and(|period| period.end_ms <= tx.confirmed_ms())
        {
            let mut period = PeriodUsage { has_ended: true, ..meter.periods.remove(0) };
            if period.sums != Sums::default() {
                let statement = meter.take_statement(&mut period, &BillingRecord::load(&tx.rows)?);
                self.actions.push(match mem::replace(&mut period.has_statement, true) {
                    true => Action::Correction(statement),
                    false => Action::Statement(statement),
                });
            }
            let key = keys::period_key(&self.key, meter.name(), period.start_ms);
            let removal_ms = period.end_ms.saturating_add(LATE_USAGE_MS_MAX);
            Task::RemovePeriod.schedule(tx, removal_ms, &key, &[])?;
            tx.rows.write(Table::Billing, key, &period);
        }
        Ok(())
    }
}

/// Expires the grants and closes the periods of the account with this key.
pub(super) fn update_account(tx: &mut Transaction, key: &[u8]) -> io::Result<()> {
    let found = keys::split_account(key).zip(read::<Account>(&tx.rows, Table::Cell, key)?);
    let ((namespace, _, identifier), account) =
        found.ok_or_else(|| corrupt("an alarm refers to a missing account"))?;
    LoadedAccount::read(tx, namespace, &account.type_, identifier)?.write(tx)
}

/// Returns true if a charge or a refund may have the time `at_ms`.
pub(super) fn can_backdate(at_ms: u64, now_ms: u64) -> bool {
    (now_ms.saturating_sub(LATE_USAGE_MS_MAX)..=now_ms.saturating_add(EARLY_USAGE_MS_MAX))
        .contains(&at_ms)
}

/// Bills usage that happened at `at_ms` (rule 18). The decision reports the current periods.
pub(crate) fn charge_late(
    tx: &mut Transaction,
    check: &Check,
    at_ms: u64,
    author: Option<&str>,
) -> io::Result<Outcome> {
    let now_ms = tx.now_ms();
    if !can_backdate(at_ms, now_ms) {
        return Ok(Outcome::Rejected(Rejection::TimeOutOfRange));
    }
    let mut rule = match Rule::for_check(&tx.rows, check, now_ms)? {
        Ok(rule) => rule,
        Err(rejection) => return Ok(Outcome::Rejected(rejection)),
    };
    rule.retain_limits(&|limit| limit.metered);
    let report = |account: &Account| {
        let (mut counters, nothing) = (Counters::default(), Cost::new(0));
        let decided = rule.decide(&mut counters, account, &nothing, CountMode::Charged, now_ms);
        decided.map_or_else(Outcome::Rejected, |decided| Outcome::Checked(decided.decision))
    };
    let Some(mut billed) = LoadedAccount::for_check(tx, check, &rule)? else {
        return Ok(report(&NO_ACCOUNT));
    };
    if let Some(rejection) = billed.check_quota(tx)? {
        return Ok(Outcome::Rejected(rejection));
    }
    for limit in rule.metered_limits() {
        let mut loaded = billed.meter(&tx.rows, &rule, limit);
        // A window that was only opened for the decision must not cut off the one that this charge opens.
        loaded.meter.periods.retain(|period| !period.is_unused());
        loaded.bill(check.cost.for_limit(limit), at_ms.min(now_ms), author)?;
    }
    let outcome = report(&billed.account);
    billed.write(tx)?;
    Ok(outcome)
}

/// Ends a reservation's holds, and bills `cost`, or else the reserved cost, like a charge at the time of the reservation
/// (rules 12 and 13). No quota applies, because the work is done.
pub(super) fn settle(
    tx: &mut Transaction,
    part: &mut ReservedCounts,
    cost: Option<&Cost>,
    author: Option<&str>,
) -> io::Result<()> {
    let is_metered = !part.claims.metered.is_empty();
    let Some(type_) = part.policy.as_ref().filter(|_| is_metered) else { return Ok(()) };
    let rule = part.load_rule(tx)?.unwrap_or_default();
    let at_ms = part.created_ms.clamp(tx.now_ms().saturating_sub(LATE_USAGE_MS_MAX), tx.now_ms());
    let mut billed = LoadedAccount::read(tx, part.object.namespace, type_, &part.identifier)?;
    for MeteredClaim { limit, reserved, held } in &mut part.claims.metered {
        let mut loaded = billed.meter(&tx.rows, &rule, limit);
        loaded.meter.holds -= u128::from(mem::take(held));
        loaded.bill(limiter::actual_cost(limit, *reserved, cost), at_ms, author)?;
    }
    billed.write(tx)
}

/// If `incarnation` is not that of the state, records that the usage from now until `to_ms` may have been lost.
pub(crate) fn detect_restore(
    tx: &mut Transaction,
    incarnation: Option<u128>,
    to_ms: u64,
) -> io::Result<()> {
    if SettingsRecord::load(&tx.rows)?
        .incarnation
        .zip(incarnation)
        .is_some_and(|(old, new)| old != new)
    {
        let mut record = BillingRecord::load(&tx.rows)?;
        record.lost_ms.push((tx.now_ms(), to_ms));
        if record.lost_ms.len() > RESTORES_MAX {
            let (from_ms, _) = record.lost_ms.remove(0);
            record.lost_ms[0].0 = from_ms;
        }
        tx.rows.write(Table::Register, keys::BILLING.to_vec(), &record);
    }
    Ok(())
}
