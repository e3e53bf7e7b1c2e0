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
//! - The open periods and the balances of each type are counted in [`TypeTotals`], because accounts outlive their policy.
//! - [`Meter::assert_invariants`] lists the invariants of a meter. Debug builds check them at every write.

mod credits;
mod grant;
mod late_holds;
mod low_balance;
mod meter;
mod months;
mod refund;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::{io, mem};

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::codec;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::usage::{Action, Statement, UsageEntry};

use self::meter::LoadedMeter;
use super::itemization::Bill;
use super::limiter::{self, CountMode, Rule};
use super::reservation::ReservedCounts;
use super::schedule::Task;
use super::{calendar, usage_log};
use crate::command::{Check, CheckLimits};
use crate::error::ApplyResult;
use crate::format::{
    COUNTS_MAX, EARLY_USAGE_MS_MAX, LATE_USAGE_MS_MAX, RESERVED_RETRY_MS, RESTORES_MAX,
};
use crate::object::NamespaceId;
use crate::outcome::{CappedOverage, LimitDecision, Outcome, Rejection};
use crate::table::{Table, View, corrupt, read};
use crate::{SINCE_0_6, SettingsRecord, Transaction, keys};

pub use credits::Draw;
pub use grant::FinishedGrant;
pub(crate) use grant::{change_grant, remove_finished_grant};
pub use late_holds::LateHolds;
pub(crate) use low_balance::notify_denial;
pub(super) use meter::Usage;
pub use meter::{Meter, MeterAdditions, MeteredClaim, PeriodUsage, Sums};
pub use months::{Changes, GrantHistory, MonthlyChanges, MonthsRecord, load_changes};
pub(crate) use months::{remove_history, start_recording};
pub(crate) use refund::{refund_check, would_lower_bill};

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

/// The stored totals of one type's accounts. They show what a change of its policy would affect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TypeTotals {
    /// The number of open periods.
    pub open_periods: u64,
    /// The number of identifiers with credits, by limit name. Limits without any are not listed.
    pub balances: BTreeMap<String, u64>,
}

impl TypeTotals {
    /// Reads the totals of a type.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View, namespace: NamespaceId, type_: &str) -> io::Result<Self> {
        let key = keys::type_totals_key(namespace, type_);
        Ok(read(view, Table::Register, &key)?.unwrap_or_default())
    }

    fn list(view: &dyn View) -> io::Result<Vec<Self>> {
        let (from, to) = keys::type_totals_range();
        let rows = view.scan(Table::Register, &from, &to, usize::MAX)?;
        rows.iter().map(|(_, row)| codec::decode_stored(row)).collect()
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

    /// Reads the account of a check that consults no metered limit, so that its decision can report those that it skips.
    pub(super) fn load_skipped(view: &dyn View, check: &Check, rule: &Rule) -> io::Result<Self> {
        match &check.limits {
            CheckLimits::Policy(type_) if !rule.skipped.is_empty() => {
                Self::load(view, check.object.namespace, type_, &check.identifier)
            }
            _ => Ok(Self::default()),
        }
    }

    /// Returns when the next period ends or the next grant expires, in ms since the Unix epoch.
    pub fn due_ms(&self) -> Option<u64> {
        let periods = self.meters.iter().flat_map(|meter| &meter.periods);
        let grants = self.meters.iter().flat_map(|meter| &meter.grants);
        let ends_ms = periods.map(|period| period.end_ms);
        let expiries_ms =
            grants.filter(|grant| grant.balance > 0).filter_map(|grant| grant.expires_time);
        ends_ms.chain(expiries_ms).min()
    }

    /// Returns the total of the period of `limit` at `now_ms`, plus what reservations hold.
    pub fn count_at(&self, limit: &Limit, now_ms: u64) -> u64 {
        let total = self.find_period(limit, now_ms).map_or(0, |period| period.paid.total());
        let held = self.find_meter(limit).map_or(0, Meter::held);
        total.saturating_add(held).min(REQUESTS_MAX)
    }

    /// Returns when the period of `limit` at `now_ms` ends, in ms since the Unix epoch.
    pub(super) fn period_end_ms(&self, limit: &Limit, now_ms: u64) -> u64 {
        if let Some(period) = self.find_period(limit, now_ms) {
            return period.end_ms;
        }
        let (_, end_ms) = calendar::window_range_ms(limit, now_ms);
        end_ms
    }

    fn count_periods(&self) -> u64 {
        self.meters.iter().map(|meter| meter.periods.len() as u64).sum()
    }

    fn find_meter(&self, limit: &Limit) -> Option<&Meter> {
        self.meters.iter().find(|meter| meter.limit.name == limit.name)
    }

    fn find_period(&self, limit: &Limit, now_ms: u64) -> Option<&PeriodUsage> {
        let meter = self.find_meter(limit).filter(|_| limit.metered)?;
        let period = meter.periods.iter().find(|period| period.contains(now_ms))?;
        if meter.limit.shares_counter(limit) {
            return Some(period);
        }
        // The policy has changed, and no request has been counted under it yet.
        let (start_ms, end_ms) = calendar::window_range_ms(limit, now_ms);
        period.continues_in(start_ms..end_ms, now_ms).then_some(period)
    }

    /// Decides whether the allowance, the credits and the rest of the cap, less the holds, cover a cost, and reports what
    /// would remain.
    pub(super) fn evaluate(
        &self,
        limit: &Limit,
        cost: u64,
        mode: CountMode,
        now_ms: u64,
    ) -> LimitDecision {
        let meter = self.find_meter(limit);
        let period = self.find_period(limit, now_ms);
        let balance_at = |at_ms| meter.map_or(0, |meter| meter.balance_at(at_ms));

        let balance = balance_at(now_ms);
        let paid = period.map(|period| period.paid).unwrap_or_default();
        let unused_allowance = limit.requests.saturating_sub(paid.allowance);
        let prepaid = unused_allowance.saturating_add(balance);
        let unused_cap = limit.unused_cap(paid.overage);
        let unspent = prepaid.saturating_add(unused_cap);
        let held = meter.map_or(0, Meter::held);
        let available = unspent.saturating_sub(held);

        // A peek is allowed if a cost of 1 would be, unless a cost that a gateway stated did not fit (rule 23).
        let needed = cost.max(1);
        let is_gateway_peek = mode == CountMode::Hit && cost == 0;
        let is_exhausted = is_gateway_peek && period.is_some_and(|period| period.is_exhausted);
        let is_unlimited = !limit.is_enforced() || mode == CountMode::Charged;
        let allowed = is_unlimited || (!is_exhausted && needed <= available);

        let reset_ms = self.period_end_ms(limit, now_ms);
        let renewed = limit.requests.saturating_add(limit.unused_cap(0));
        let (reason, retry_ms) = if allowed {
            (None, now_ms)
        } else if !is_exhausted && needed <= unspent {
            // Only holds prevent the request, and they can end at any moment.
            let soon_ms = now_ms.saturating_add(RESERVED_RETRY_MS);
            (Some(DenialReason::OpenReservations), reset_ms.min(soon_ms))
        } else if needed <= renewed.saturating_add(balance_at(reset_ms)) {
            // The next period's allowance and cap cover the request, with the credits that are still valid then.
            (Some(DenialReason::InsufficientCredits), reset_ms)
        } else {
            (Some(DenialReason::InsufficientCredits), LimitDecision::NEVER_MS)
        };

        let counted = if allowed { cost } else { 0 };
        let remaining = available.saturating_sub(counted).min(REQUESTS_MAX);
        // Only a calendar limit can have credits. They are spent after the allowance, and before the cap.
        let remaining_prepaid =
            prepaid.saturating_sub(held).saturating_sub(counted).min(REQUESTS_MAX);
        let balance = limit.period.is_some().then_some(balance.min(remaining_prepaid));
        let newly_held = if matches!(mode, CountMode::Reserved(_)) { counted } else { 0 };
        let overage = limit.overage_cap().map(|cap| {
            let credits = meter.map_or(0, |meter| meter.spendable_credits(limit, reset_ms, now_ms));
            let new_overage =
                (counted - newly_held).saturating_sub(unused_allowance.saturating_add(credits));
            CappedOverage { cap, used: paid.overage.saturating_add(new_overage).min(REQUESTS_MAX) }
        });
        LimitDecision {
            allowed,
            is_soft: !limit.is_enforced(),
            limit: limit.requests,
            remaining,
            reset_ms,
            retry_ms,
            balance,
            held: Some(held.saturating_add(newly_held).min(REQUESTS_MAX)),
            reason,
            overage,
        }
    }
}

/// An account, loaded for an operation. Changes take effect only in [`Self::write`].
pub(super) struct LoadedAccount<'a> {
    pub(super) account: Box<Account>,
    namespace: NamespaceId,
    identifier: &'a str,
    key: Vec<u8>,
    now_ms: u64,
    /// Whether the meters have [`MeterAdditions`].
    has_additions: bool,
    was_stored: bool,
    /// The time of the stored account's task.
    due_ms: Option<u64>,
    /// The number of the stored account's open periods.
    periods: u64,
    /// The entries to append to the usage log.
    pub(super) actions: Vec<Action>,
    /// The ids of the finished grants that a refund has moved back into their meters.
    reopened_grants: Vec<String>,
    /// The changes of the totals, if the operation has an entry.
    bill: Option<Box<Bill>>,
}

impl<'a> LoadedAccount<'a> {
    /// Reads an account, and applies what time has changed since it was written.
    pub(super) fn read(
        tx: &Transaction,
        namespace: NamespaceId,
        type_: &str,
        identifier: &'a str,
    ) -> io::Result<Self> {
        let key = tx.account_key(namespace, type_, identifier);
        let stored = tx.rows.read_for_update::<Account>(Table::Cell, &key)?;
        let was_stored = stored.is_some();
        let account =
            stored.unwrap_or_else(|| Box::new(Account { type_: type_.into(), meters: Vec::new() }));
        Self::new(tx, (namespace, identifier, key), account, was_stored)
    }

    fn new(
        tx: &Transaction,
        (namespace, identifier, key): (NamespaceId, &'a str, Vec<u8>),
        account: Box<Account>,
        was_stored: bool,
    ) -> io::Result<Self> {
        let mut billed = Self {
            namespace,
            identifier,
            key,
            now_ms: tx.now_ms(),
            has_additions: *tx.version >= SINCE_0_6,
            was_stored,
            due_ms: account.due_ms(),
            periods: account.count_periods(),
            bill: tx.bills.as_ref().map(|_| Bill::new(Some(&account.type_), identifier).into()),
            account,
            actions: Vec::new(),
            reopened_grants: Vec::new(),
        };

        for index in 0..billed.account.meters.len() {
            let mut loaded = billed.meter_at(&tx.rows, index);
            loaded.correct_times()?;
            loaded.expire_grants(tx.confirmed_ms())?;
            billed.end_past_periods(tx, index)?;
        }

        // An expiry or a new period may cause an alert, which must follow the current terms.
        if billed.due_ms.is_some_and(|due_ms| due_ms <= billed.now_ms) {
            billed.refresh_allowances(tx)?;
        }
        Ok(billed)
    }

    /// Adopts the allowances and the plan that apply now, which may have changed without a request. It ends no period.
    pub(super) fn refresh_allowances(&mut self, tx: &Transaction) -> io::Result<()> {
        let Account { type_, meters } = &mut *self.account;
        if let Some(rule) =
            Rule::load_cached(tx, self.namespace, type_, self.identifier, self.now_ms)?
        {
            for meter in meters {
                if let Some(limit) = rule.find_by_counter(&meter.limit) {
                    meter.set_limit(limit, &rule.terms.plan, self.now_ms);
                }
            }
        }
        Ok(())
    }

    /// Marks the past periods of the meter at `index` as ended, which makes their allowances and plans final.
    fn end_past_periods(&mut self, tx: &Transaction, index: usize) -> io::Result<()> {
        let Account { type_, meters } = &mut *self.account;
        let meter = &mut meters[index];
        for position in 0..meter.periods.len() {
            let period = &mut meter.periods[position];
            if period.has_ended || self.now_ms < period.end_ms {
                continue;
            }
            // The plan may have changed between the period's last request and its end.
            let rule =
                Rule::load_cached(tx, self.namespace, type_, self.identifier, period.end_ms - 1)?;
            let mut ended_under = None;
            if let Some(rule) = rule
                && rule.changed_ms < period.end_ms
                && let Some(limit) = rule.find_by_counter(&meter.limit)
            {
                period.allowance = limit.requests;
                period.plan.clone_from(&rule.terms.plan);
                ended_under = Some(limit.clone());
            }
            meter.end_period(position, ended_under.as_ref());
        }
        Ok(())
    }

    /// Reads the account of a check, and opens the current periods of `rule`. Returns `None` if no limit is metered.
    pub(super) fn for_check(
        tx: &Transaction,
        check: &'a Check,
        rule: &Rule,
    ) -> io::Result<Option<Self>> {
        let CheckLimits::Policy(type_) = &check.limits else { return Ok(None) };
        if !rule.is_metered() {
            return Ok(None);
        }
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
                has_ended |= meter.set_limit(limit, &rule.terms.plan, self.now_ms);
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
        let current = rule.find_metered(&limit.key());
        let index = match meters.iter().position(|meter| meter.limit.name == limit.name) {
            Some(index) => index,
            None => {
                // The account may stay decoded, and spare capacity would not count towards the cache's size.
                meters.reserve_exact(1);
                meters.push(Meter::new(current.unwrap_or(limit).clone()));
                meters.len() - 1
            }
        };
        if let Some(limit) = current {
            meters[index].set_limit(limit, &rule.terms.plan, self.now_ms);
        }
        let mut loaded = self.meter_at(view, index);
        // The balance may have risen since the last write, and must be able to fall again.
        loaded.log_alerts();
        loaded
    }

    fn meter_at<'b>(&'b mut self, view: &'b dyn View, index: usize) -> LoadedMeter<'b> {
        let meter = &mut self.account.meters[index];
        if self.has_additions {
            meter.additions.get_or_insert_default();
        }
        LoadedMeter {
            meter,
            actions: &mut self.actions,
            reopened_grants: &mut self.reopened_grants,
            bill: self.bill.as_deref_mut(),
            account_key: &self.key,
            view,
            now_ms: self.now_ms,
        }
    }

    /// Rejects an account that has too many meters, or that is new and exceeds the namespace's quota of objects.
    pub(super) fn check_quota(&self, tx: &Transaction) -> ApplyResult<()> {
        let quota = tx.settings.quotas.get(&self.namespace);
        if !self.was_stored
            && let Some(max) = quota.and_then(|quota| quota.objects_max)
        {
            let record = BillingRecord::load(&tx.rows)?;
            if record.accounts.get(&self.namespace).is_some_and(|accounts| *accounts >= max) {
                return Err(Rejection::ObjectsFull.into());
            }
        }
        if self.account.meters.len() > COUNTS_MAX {
            return Err(Rejection::LimitsFull.into());
        }
        Ok(())
    }

    /// Closes the periods that have ended, appends to the usage log, and stores or removes the row.
    pub(super) fn write(mut self, tx: &mut Transaction) -> io::Result<()> {
        if let (Some(bills), Some(bill)) = (&mut tx.bills, self.bill.take()) {
            bills.push(*bill);
        }
        for id in &self.reopened_grants {
            grant::delete_reopened(tx, &self.key, id)?;
        }
        for index in 0..self.account.meters.len() {
            self.meter_at(&tx.rows, index).log_alerts();
            self.account.meters[index].update_late_holds();
            self.close_periods(tx, index)?;
            self.store_finished_grants(tx, index)?;
            if cfg!(debug_assertions) {
                self.account.meters[index].assert_invariants();
            }
        }

        for action in mem::take(&mut self.actions) {
            let entry = UsageEntry {
                r#type: self.account.type_.clone(),
                action,
                user_id: self.identifier.to_owned(),
                namespace: hex::encode(self.namespace.0),
            };
            usage_log::log(tx, &entry)?;
        }

        self.update_type_totals(tx)?;
        self.account.meters.retain(|meter| !meter.is_empty());
        self.reschedule_task(tx)?;

        let is_stored = !self.account.meters.is_empty();
        if is_stored != self.was_stored {
            let mut record = BillingRecord::load(&tx.rows)?;
            let accounts = record.accounts.entry(self.namespace).or_default();
            if is_stored {
                *accounts += 1;
            } else {
                *accounts -= 1;
            }
            tx.rows.write(Table::Register, keys::BILLING.to_vec(), &record);
        }
        if is_stored {
            tx.rows.write_typed(Table::Cell, self.key, self.account);
        } else if self.was_stored {
            tx.rows.delete(Table::Cell, self.key);
        }
        Ok(())
    }

    /// Moves the account's task to the next end of a period or expiry of a grant.
    fn reschedule_task(&self, tx: &mut Transaction) -> io::Result<()> {
        let due_ms = self.account.due_ms();
        if due_ms == self.due_ms {
            return Ok(());
        }
        Task::UpdateAccount.cancel(tx, self.due_ms, &self.key);
        if let Some(due_ms) = due_ms {
            Task::UpdateAccount.schedule(tx, due_ms, &self.key, &[])?;
        }
        Ok(())
    }

    /// Updates the numbers of open periods and of balances of the account's type.
    fn update_type_totals(&mut self, tx: &mut Transaction) -> io::Result<()> {
        let periods = self.account.count_periods();
        let Account { type_, meters } = &mut *self.account;
        let has_changed = |meter: &Meter| {
            meter.is_balance_counted != meter.grants.iter().any(|grant| grant.balance > 0)
        };
        if periods == self.periods && !meters.iter().any(has_changed) {
            return Ok(());
        }

        let mut totals = TypeTotals::load(&tx.rows, self.namespace, type_)?;
        totals.open_periods = (totals.open_periods + periods).saturating_sub(self.periods);
        for meter in meters.iter_mut().filter(|meter| has_changed(meter)) {
            meter.is_balance_counted = !meter.is_balance_counted;
            let count = totals.balances.entry(meter.name().to_owned()).or_default();
            *count = count.saturating_add_signed(if meter.is_balance_counted { 1 } else { -1 });
        }
        totals.balances.retain(|_, count| *count > 0);

        let key = keys::type_totals_key(self.namespace, type_);
        if totals == TypeTotals::default() {
            tx.rows.delete(Table::Register, key);
        } else {
            tx.rows.write(Table::Register, key, &totals);
        }
        Ok(())
    }

    /// Moves the grants that can pay for nothing more from the meter at `index` into rows of their own, and likewise
    /// the earlier months of the others.
    fn store_finished_grants(&mut self, tx: &mut Transaction, index: usize) -> io::Result<()> {
        let meter = &mut self.account.meters[index];
        let last_end_ms = meter.periods.last().map_or(self.now_ms, |period| period.end_ms);
        let refundable_until_ms = last_end_ms.saturating_add(LATE_USAGE_MS_MAX);
        for finished in meter.take_finished_grants(self.now_ms) {
            if let Some(additions) = &mut meter.additions {
                let changes = additions.changes.remove(&finished.id).unwrap_or_default();
                months::store_history(
                    tx,
                    &self.key,
                    &self.account.type_,
                    finished.clone(),
                    changes,
                )?;
            }
            grant::store_finished(tx, &self.key, finished, refundable_until_ms)?;
        }
        for (id, changes) in meter.additions.iter_mut().flat_map(|additions| &mut additions.changes)
        {
            if let Some(earlier) = changes.take_earlier() {
                let grant = meter.grants.iter().find(|grant| grant.id == *id);
                let grant = grant.expect("changes do not outlast their grant").clone();
                months::store_history(tx, &self.key, &self.account.type_, grant, earlier)?;
            }
        }
        Ok(())
    }

    /// Closes the periods of the meter at `index` whose end is confirmed, and logs their statements.
    fn close_periods(&mut self, tx: &mut Transaction, index: usize) -> io::Result<()> {
        let meter = &mut self.account.meters[index];
        meter.periods.retain(|period| !period.is_unused());
        // If the clock remains unconfirmed, the oldest periods close anyway, so that the row stays bounded.
        while meter.periods.len() > COUNTS_MAX
            || meter.periods.first().is_some_and(|period| period.end_ms <= tx.confirmed_ms())
        {
            let mut period = meter.periods.remove(0);
            period.has_ended = true;
            if period.sums != Sums::default() {
                let record = BillingRecord::load(&tx.rows)?;
                let statement = meter.take_statement(&mut period, &record);
                if period.has_statement {
                    self.actions.push(Action::Correction(statement));
                } else {
                    let key = Some(keys::statement_key(&self.key, meter.name(), period.start_ms));
                    self.actions.push(Action::Statement(Statement { key, ..statement }));
                }
                period.has_statement = true;
            }

            // The closed period is kept for as long as late usage can reopen it.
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
    let (namespace, _, identifier) =
        keys::split_account(key).ok_or_else(|| corrupt("invalid account key"))?;
    let account = tx.rows.read_for_update(Table::Cell, key)?;
    let account = account.ok_or_else(|| corrupt("an alarm refers to a missing account"))?;
    // Reading the account expires its grants, and writing it closes its periods.
    LoadedAccount::new(tx, (namespace, identifier, key.to_vec()), account, true)?.write(tx)
}

/// Returns true if a charge or a refund may have the time `at_ms`.
pub(super) fn can_backdate(at_ms: u64, now_ms: u64) -> bool {
    let earliest_ms = now_ms.saturating_sub(LATE_USAGE_MS_MAX);
    let latest_ms = now_ms.saturating_add(EARLY_USAGE_MS_MAX);
    (earliest_ms..=latest_ms).contains(&at_ms)
}

/// Bills usage that happened at `at_ms` (rule 18). The decision reports the current periods.
pub(crate) fn charge_late(
    tx: &mut Transaction,
    check: &Check,
    at_ms: u64,
    author: Option<&str>,
) -> ApplyResult<Outcome> {
    let now_ms = tx.now_ms();
    if !can_backdate(at_ms, now_ms) {
        return Err(Rejection::TimeOutOfRange.into());
    }

    // Past usage does not count against the current windows of unmetered limits.
    let mut rule = Rule::for_check(tx, check, now_ms)?;
    Rc::make_mut(&mut rule).retain_limits(&|limit| limit.metered);
    let mut counters = limiter::load_counters(tx, check)?;
    // A charge of 0 reports what remains, and is always allowed.
    let mut report = |account: &Account| -> ApplyResult<Outcome> {
        let decided =
            rule.decide(&mut counters, account, &Cost::new(0), CountMode::Charged, now_ms)?;
        Ok(Outcome::Checked(decided.decision))
    };

    let Some(mut billed) = LoadedAccount::for_check(tx, check, &rule)? else {
        return report(&Account::load_skipped(&tx.rows, check, &rule)?);
    };
    billed.check_quota(tx)?;
    for limit in rule.metered_limits() {
        let mut loaded = billed.meter(&tx.rows, &rule, limit);
        // A window that was only opened for the decision must not cut off the one that this charge opens.
        loaded.meter.periods.retain(|period| !period.is_unused());
        let cost = check.cost.for_limit(limit);
        loaded.bill(Usage { author, ..Usage::new(cost, at_ms.min(now_ms)) })?;
    }
    let outcome = report(&billed.account)?;
    billed.write(tx)?;
    Ok(outcome)
}

/// Ends a reservation's holds, and bills `cost`, or else the reserved cost, like a charge at the time of the reservation
/// (rules 12 and 13). No quota applies, because the work is done. `has_expired` refers to the reservation.
pub(super) fn settle(
    tx: &mut Transaction,
    part: &mut ReservedCounts,
    cost: Option<&Cost>,
    has_expired: bool,
    author: Option<&str>,
) -> io::Result<()> {
    let Some(type_) = &part.policy else { return Ok(()) };
    if part.claims.metered.is_empty() {
        return Ok(());
    }
    // If the policy was deleted, the meters keep their last limits.
    let rule = part.load_rule(tx)?.unwrap_or_default();
    // The reservation may have been extended for longer than periods are kept, or the clock may have been set.
    let earliest_ms = tx.now_ms().saturating_sub(LATE_USAGE_MS_MAX);
    let at_ms = part.created_ms.clamp(earliest_ms, tx.now_ms());

    let mut billed = LoadedAccount::read(tx, part.object.namespace, type_, &part.identifier)?;
    for MeteredClaim { limit, reserved, held } in &mut part.claims.metered {
        let mut loaded = billed.meter(&tx.rows, &rule, limit);
        loaded.meter.release_hold(mem::take(held), part.created_ms);
        let cost = limiter::actual_cost(limit, *reserved, cost);
        let reserved = if has_expired { 0 } else { *reserved };
        loaded.bill(Usage { cost, at_ms, reserved, author })?;
    }
    billed.write(tx)
}

/// If `incarnation` is not that of the state, records that the usage from now until `to_ms` may have been lost.
pub(crate) fn detect_restore(
    tx: &mut Transaction,
    incarnation: Option<u128>,
    to_ms: u64,
) -> io::Result<()> {
    let previous = SettingsRecord::load(&tx.rows)?.incarnation;
    let is_restored = previous.zip(incarnation).is_some_and(|(old, new)| old != new);
    if !is_restored {
        return Ok(());
    }

    let mut record = BillingRecord::load(&tx.rows)?;
    record.lost_ms.push((tx.now_ms(), to_ms));
    if record.lost_ms.len() > RESTORES_MAX {
        // Merging the two oldest ranges bounds the record, and can only mark more statements as incomplete.
        let (from_ms, _) = record.lost_ms.remove(0);
        let (_, until_ms) = record.lost_ms[0];
        record.lost_ms[0] = (from_ms, until_ms);
    }
    tx.rows.write(Table::Register, keys::BILLING.to_vec(), &record);
    Ok(())
}
