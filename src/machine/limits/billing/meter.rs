//! A meter: the periods and grants of one identifier under one metered limit.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::{io, mem};

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::calendar::TimeZone;
use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::usage::{
    Action, Credits, Grant, GrantState, Payment, Returned, Statement,
};
use tallykeep_primitives::{binary_layout, codec};

use super::BillingRecord;
use super::credits::{Draw, order_of_use};
use super::late_holds::LateHolds;
use super::months::{Changes, MonthlyChanges};
use crate::audit::entry::day_name;
use crate::keys;
use crate::limits::calendar;
use crate::limits::itemization::Bill;
use crate::table::{Table, View};

/// The most closed periods that late usage reads to find its neighbour: more than 35 days of hourly windows.
const LATER_PERIODS_MAX: usize = 1024;

/// The stored state of one metered limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Meter {
    /// The limit as it last applied. It defines new periods, even after the policy has dropped it.
    pub limit: Limit,
    /// The plan under which `limit` applied.
    pub plan: Option<String>,
    /// The open periods, oldest first. There are several only while statements wait for the clock to be confirmed.
    pub periods: Vec<PeriodUsage>,
    /// The grants with credits left, and the expired ones that can still pay for a reservation, in the order of their use.
    pub grants: Vec<Grant>,
    /// The ids of the `grants` that were empty until a refund refilled them.
    pub refilled: BTreeSet<String>,
    /// Whether [`super::TypeTotals::balances`] counts this meter, because it had credits when it was stored.
    pub is_balance_counted: bool,
    /// The sum of the costs that open reservations hold. It affects only admission.
    pub holds: u128,
    /// The unused allowance plus the credits when alerts were last logged.
    pub last_remaining: u64,
    /// The closing balance of the last statement with credits.
    pub stated_balance: u64,
    /// The end of that statement's period, in ms since the Unix epoch.
    pub stated_until_ms: u64,
    /// The fields that [`crate::SINCE_0_6`] has added. Reading the account creates them, from that version on.
    pub additions: Option<MeterAdditions>,
}

binary_layout!(Meter {
    limit, plan + additions, periods, grants, refilled, is_balance_counted, holds, last_remaining, stated_balance,
    stated_until_ms,
});

/// Fields of a [`Meter`] that share one place in its layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeterAdditions {
    /// The part of [`Meter::holds`] that belongs to ended periods, oldest first.
    pub late_holds: Vec<LateHolds>,
    /// Whether a denial has caused a `low_balance` notice, and the balance has not risen since.
    pub awaits_top_up: bool,
    /// The latest month's changes of each of [`Meter::grants`] that has any, by its id.
    pub changes: BTreeMap<String, MonthlyChanges>,
}

impl MeterAdditions {
    /// Records changes of the grant `id` that are dated `at_ms`.
    pub(super) fn record_changes(&mut self, id: &str, changes: Changes, at_ms: u64, now_ms: u64) {
        match self.changes.get_mut(id) {
            _ if changes == Changes::default() => {}
            Some(months) => months.record(changes, at_ms, now_ms),
            None => self.changes.entry(id.to_owned()).or_default().record(changes, at_ms, now_ms),
        }
    }
}

/// One period of a meter. A closed period is a row of its own, so that late usage finds its bounds and its allowance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct PeriodUsage {
    /// The start, inclusive, in ms since the Unix epoch.
    pub start_ms: u64,
    /// The end, exclusive, in ms since the Unix epoch.
    pub end_ms: u64,
    /// The time zone of the period's days; `None` for UTC.
    pub time_zone: Option<TimeZone>,
    /// The plan under which `allowance` applied.
    pub plan: Option<String>,
    /// The allowance.
    pub allowance: u64,
    /// How the period's total was paid for, including what is already in a statement.
    pub paid: Payment,
    /// The grants that supplied the credits in `paid`, the last used at the end.
    pub draws: Vec<Draw>,
    /// Whether a reservation was made in the period. Its commit must find the period's bounds and allowance.
    pub was_reserved: bool,
    /// Whether a gateway's peeks are denied, because a cost that it stated did not fit.
    pub is_exhausted: bool,
    /// The total at which the last alert was due. Alerts up to this value are not logged again.
    pub alerted: u64,
    /// Whether the period is known to have ended, so that changes of the plan no longer affect `plan` and `allowance`.
    pub has_ended: bool,
    /// Whether the period has a statement, so that further sums are a correction.
    pub has_statement: bool,
    /// What is not in a statement yet.
    pub sums: Sums,
    /// The cost whose denial has caused a `low_balance` notice, until a cost that large is allowed.
    pub denied_cost: Option<u64>,
}

binary_layout!(PeriodUsage {
    start_ms, end_ms, time_zone, plan + denied_cost, allowance, paid, draws, was_reserved, is_exhausted, alerted, has_ended,
    has_statement, sums,
});

/// The amounts of a [`Statement`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sums {
    /// The admitted cost, which stops at [`REQUESTS_MAX`].
    pub admitted: u64,
    /// The refunded cost, which stops at [`REQUESTS_MAX`].
    pub refunded: u64,
    /// The change of the cost that credits have paid.
    pub paid_by_credits: i64,
    /// The change of the overage.
    pub overage: i64,
    /// The total by local day, in days since the Unix epoch.
    pub days: Vec<(u32, i64)>,
    /// The changes of the balance. The opening and closing balances are computed with the statement.
    pub credits: Credits,
    /// The name of the last token that changed these sums after the period had ended.
    pub author: Option<String>,
}

/// A metered limit that a reservation includes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeteredClaim {
    /// The limit, as it was when the reservation was made.
    pub limit: Limit,
    /// The reserved cost.
    pub reserved: u64,
    /// The reservation's part of [`Meter::holds`]: the reserved cost, or 0 after it has expired.
    pub held: u64,
}

/// A cost to bill.
pub(crate) struct Usage<'a> {
    pub(super) cost: u64,
    /// When the usage happened, or its reservation was made, in ms since the Unix epoch.
    pub(super) at_ms: u64,
    /// For the commit of an unexpired reservation, the reserved cost, and otherwise 0. Credits that have expired since
    /// `at_ms` pay at most this much.
    pub(super) reserved: u64,
    /// The name of the token that reported the usage.
    pub(super) author: Option<&'a str>,
}

impl Usage<'_> {
    pub(crate) fn new(cost: u64, at_ms: u64) -> Self {
        Self { cost, at_ms, reserved: 0, author: None }
    }
}

/// Subtracts at most `max` from `amount`, and returns what was subtracted.
pub(super) fn take(amount: &mut u64, max: u64) -> u64 {
    let taken = max.min(*amount);
    *amount -= taken;
    taken
}

impl PeriodUsage {
    pub(super) fn contains(&self, at_ms: u64) -> bool {
        (self.start_ms..self.end_ms).contains(&at_ms)
    }

    /// Returns true if the period stays open when its limit's current window becomes `window_ms` at `now_ms` (rule 17).
    pub(super) fn continues_in(&self, window_ms: Range<u64>, now_ms: u64) -> bool {
        // The same end is not enough, or a month's usage would count against the allowance of its last day.
        let is_covered = window_ms.start <= self.start_ms && window_ms.end == self.end_ms;
        // A period that has only just begun cannot end now, so it becomes the new one.
        is_covered || now_ms <= self.start_ms
    }

    /// Returns true if the period can be dropped without a trace.
    pub(super) fn is_unused(&self) -> bool {
        self.sums == Sums::default()
            && !self.was_reserved
            && !self.is_exhausted
            && !self.has_ended
            && self.denied_cost.is_none()
    }
}

impl Sums {
    /// Returns the admitted cost minus the refunded cost, which is exact even if those have stopped at their maximum.
    fn total(&self) -> i64 {
        self.days.iter().fold(0, |sum, (_, total)| sum.saturating_add(*total))
    }

    /// Adds a change of the total on the local `day`. It is negative for a refund.
    fn add(&mut self, day: u32, total: i64) {
        let sum = if total < 0 { &mut self.refunded } else { &mut self.admitted };
        *sum = REQUESTS_MAX.min(*sum + total.unsigned_abs());
        match self.days.iter_mut().rfind(|(known, _)| *known == day) {
            Some((_, day_total)) => *day_total = day_total.saturating_add(total),
            None if total != 0 => self.days.push((day, total)),
            None => {}
        }
    }
}

impl Meter {
    pub(super) fn new(limit: Limit) -> Self {
        Self {
            last_remaining: limit.requests,
            limit,
            plan: None,
            periods: Vec::new(),
            grants: Vec::new(),
            refilled: BTreeSet::new(),
            is_balance_counted: false,
            holds: 0,
            stated_balance: 0,
            stated_until_ms: 0,
            additions: None,
        }
    }

    /// Returns the name of the meter's limit.
    pub fn name(&self) -> &str {
        self.limit.name.as_deref().unwrap_or_default()
    }

    /// Returns true if the meter need not be stored.
    pub(super) fn is_empty(&self) -> bool {
        self.periods.is_empty() && self.grants.is_empty() && self.holds == 0
    }

    /// Returns [`Self::holds`], which only a soft limit can raise beyond a `u64`.
    pub(super) fn held(&self) -> u64 {
        self.holds.try_into().unwrap_or(u64::MAX)
    }

    /// Returns the credits that a request can draw at `now_ms`.
    pub(super) fn balance_at(&self, now_ms: u64) -> u64 {
        self.grants.iter().map(|grant| grant.balance_at(now_ms)).sum()
    }

    /// Returns how many more credits can be granted or returned. This bounds all sums of credits, so that every statement
    /// reconciles exactly.
    pub(super) fn credit_room(&self) -> u64 {
        let changes = self.periods.iter().map(|period| period.sums.credits);
        let added: u64 = changes.map(|credits| credits.granted + credits.returned).sum();
        REQUESTS_MAX.saturating_sub(self.stated_balance + added)
    }

    /// Returns the unused allowance plus the credits at `now_ms`, ignoring holds.
    pub(super) fn remaining_at(&self, now_ms: u64) -> u64 {
        let period = self.periods.iter().find(|period| period.contains(now_ms));
        let used = period.map_or(0, |period| period.paid.allowance);
        self.limit.requests.saturating_sub(used).saturating_add(self.balance_at(now_ms))
    }

    /// Adopts the limit and the plan that apply at `now_ms` (rule 17). Returns true if that has ended the open period.
    pub(super) fn set_limit(&mut self, limit: &Limit, plan: &Option<String>, now_ms: u64) -> bool {
        self.plan.clone_from(plan);
        let is_changed = self.limit != *limit;
        let has_new_window = is_changed && !limit.shares_counter(&self.limit);
        let has_higher_cap = limit.overage_cap() > self.limit.overage_cap();
        if is_changed {
            self.limit.clone_from(limit);
        }
        let Some(index) = self.periods.iter().position(|period| period.contains(now_ms)) else {
            return false;
        };
        // After the clock was set back, a later period may be open.
        let next_start_ms = self.periods.get(index + 1).map_or(u64::MAX, |next| next.start_ms);
        let period = &mut self.periods[index];

        if has_new_window {
            let (start_ms, end_ms) = calendar::window_range_ms(limit, now_ms);
            let end_ms = end_ms.min(next_start_ms);
            if !period.continues_in(start_ms..end_ms, now_ms) {
                period.end_ms = now_ms;
                self.end_period(index, None);
                return true;
            }
            period.end_ms = end_ms;
        }

        period.plan.clone_from(plan);
        if period.allowance != limit.requests || has_higher_cap {
            period.allowance = limit.requests;
            period.is_exhausted = false;
        }
        false
    }

    /// Checks what must hold whenever the meter is stored.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn assert_invariants(&self) {
        let Self { periods, grants, .. } = self;
        let are_disjoint = periods.is_sorted_by(|period, next| period.end_ms <= next.start_ms);
        assert!(are_disjoint, "periods overlap: {self:?}");

        let mut credits = Credits::with_opening(self.stated_balance);
        for PeriodUsage { start_ms, end_ms, paid, draws, sums, has_statement, .. } in periods {
            let drawn: u64 = draws.iter().map(|draw| draw.amount).sum();
            assert!(drawn <= paid.credits, "more credits were drawn than paid: {self:?}");
            assert!(start_ms < end_ms || *end_ms == u64::MAX, "a period is empty: {self:?}");
            // After a statement, the sums contain only the correction.
            if !has_statement {
                assert_eq!(sums.total(), paid.total().cast_signed(), "wrong total: {self:?}");
                assert_eq!(
                    sums.paid_by_credits,
                    paid.credits.cast_signed(),
                    "wrong credits: {self:?}"
                );
                assert_eq!(sums.overage, paid.overage.cast_signed(), "wrong overage: {self:?}");
            }
            credits.add_changes(sums.credits);
        }
        let balance = grants.iter().map(|grant| grant.balance).sum::<u64>();
        assert_eq!(balance, credits.closing, "the credits do not reconcile: {self:?}");
        let can_pay = |grant: &Grant| match grant.balance {
            0 => self.holds > 0 && grant.unused() > 0,
            balance => grant.state == GrantState::Active && balance <= grant.unused(),
        };
        assert!(grants.iter().all(can_pay), "a grant has ended or is overfull: {self:?}");
        let late_holds = self.additions.iter().flat_map(|additions| &additions.late_holds);
        let late_held: u128 = late_holds.map(|holds| u128::from(holds.held)).sum();
        assert!(late_held <= self.holds, "a hold has outlasted its reservation: {self:?}");
        let mut changed = self.additions.iter().flat_map(|additions| additions.changes.keys());
        let are_known = changed.all(|id| grants.iter().any(|grant| grant.id == *id));
        assert!(are_known, "changes have outlasted their grant: {self:?}");
        let is_ordered = grants.is_sorted_by_key(order_of_use);
        assert!(is_ordered, "the grants are out of order: {self:?}");
    }

    /// Returns the statements that the open periods would get now.
    pub fn into_statements(mut self, record: &BillingRecord) -> impl Iterator<Item = Statement> {
        let periods = mem::take(&mut self.periods).into_iter();
        periods.map(move |mut period| self.take_statement(&mut period, record))
    }

    /// Moves the sums of `period` into a statement. Must be called for older periods first.
    pub(super) fn take_statement(
        &mut self,
        period: &mut PeriodUsage,
        record: &BillingRecord,
    ) -> Statement {
        let total = period.sums.total();
        let Sums { admitted, refunded, paid_by_credits, overage, days, credits: changes, author } =
            mem::take(&mut period.sums);
        let PeriodUsage { start_ms, end_ms, allowance, .. } = *period;
        // The balance of a period before the last statement is no longer known.
        let has_balance = self.stated_balance > 0 && self.stated_until_ms < end_ms;
        let mut credits = None;
        if has_balance || changes != Credits::default() {
            let mut stated = Credits::with_opening(self.stated_balance);
            stated.add_changes(changes);
            self.stated_balance = stated.closing;
            self.stated_until_ms = end_ms;
            credits = Some(stated);
        }

        // Usage may be missing if the period overlaps the time that a restore has lost.
        let incomplete =
            record.lost_ms.iter().any(|&(from_ms, to_ms)| from_ms < end_ms && start_ms <= to_ms);
        let zone = period.time_zone.as_ref();
        Statement {
            key: None,
            limit: self.name().to_owned(),
            start_time: start_ms,
            end_time: end_ms,
            time_zone: zone.map_or("UTC", TimeZone::name).to_owned(),
            last_date: day_name(calendar::local_day(zone, end_ms - 1)),
            plan: period.plan.clone(),
            allowance,
            admitted,
            refunded,
            total,
            paid_by_allowance: total.saturating_sub(paid_by_credits).saturating_sub(overage),
            paid_by_credits,
            overage,
            days: days.into_iter().map(|(day, total)| (day_name(day), total)).collect(),
            credits,
            incomplete,
            author,
        }
    }
}

/// A meter, with what an operation needs to change it.
pub(crate) struct LoadedMeter<'a> {
    pub(super) meter: &'a mut Meter,
    /// The entries to append to the usage log.
    pub(super) actions: &'a mut Vec<Action>,
    /// The ids of the finished grants that a refund has moved back into the meter.
    pub(super) reopened_grants: &'a mut Vec<String>,
    /// The changes of the totals, if the operation has an entry.
    pub(super) bill: Option<&'a mut Bill>,
    pub(super) account_key: &'a [u8],
    pub(super) view: &'a dyn View,
    pub(super) now_ms: u64,
}

impl LoadedMeter<'_> {
    /// Returns the period that contains `at_ms`, after opening it if necessary.
    pub(super) fn period_at(&mut self, at_ms: u64) -> io::Result<&mut PeriodUsage> {
        let index = self.open_period(at_ms)?;
        Ok(&mut self.meter.periods[index])
    }

    /// Returns the index of the period that contains `at_ms`. If it is not open, reopens it, or creates it between its
    /// neighbours.
    pub(super) fn open_period(&mut self, at_ms: u64) -> io::Result<usize> {
        // Times in the Raft log are not validated again, and no period can end after the last one.
        let at_ms = at_ms.min(u64::MAX - 1);

        // The first open period that ends after `at_ms` either contains that time or follows it.
        let periods = &self.meter.periods;
        let index = periods.partition_point(|period| period.end_ms <= at_ms);
        let next_start_ms = periods.get(index).map_or(u64::MAX, |next| next.start_ms);
        if at_ms < next_start_ms {
            let previous_end_ms = periods[..index].last().map_or(0, |previous| previous.end_ms);
            let period = self.load_or_create_period(at_ms, previous_end_ms..next_start_ms)?;
            self.meter.periods.reserve_exact(1);
            self.meter.periods.insert(index, period);
        }
        Ok(index)
    }

    /// Returns a period that contains `at_ms`, and that lies within the gap between two open periods.
    fn load_or_create_period(&self, at_ms: u64, gap_ms: Range<u64>) -> io::Result<PeriodUsage> {
        // Reopen the closed period of that time, unless it would overlap an open one.
        let mut earliest_start_ms = gap_ms.start;
        if let Some(closed) = self.find_last_closed_period(at_ms)? {
            let fits = gap_ms.start <= closed.start_ms && closed.end_ms <= gap_ms.end;
            if closed.contains(at_ms) && fits {
                return Ok(closed);
            }
            earliest_start_ms = earliest_start_ms.max(closed.end_ms.min(at_ms));
        }

        // Otherwise take the limit's window, and shorten it to fit between its neighbours.
        let limit = &self.meter.limit;
        let (start_ms, mut end_ms) = calendar::window_range_ms(limit, at_ms);
        // Late usage must not open a period across later ones that are closed.
        if at_ms < self.now_ms
            && let Some(next) = self.find_next_closed_period(at_ms, end_ms)?
        {
            end_ms = next.start_ms;
        }
        Ok(PeriodUsage {
            start_ms: start_ms.max(earliest_start_ms),
            end_ms: end_ms.min(gap_ms.end),
            time_zone: limit.time_zone.clone(),
            plan: self.meter.plan.clone(),
            allowance: limit.requests,
            ..PeriodUsage::default()
        })
    }

    /// Reads the last closed period that starts at or before `at_ms`.
    fn find_last_closed_period(&self, at_ms: u64) -> io::Result<Option<PeriodUsage>> {
        let from = self.period_key(at_ms);
        // A scan excludes its end, so this is the first key after that of the oldest possible period.
        let mut to = self.period_key(0);
        to.push(0);
        let rows = self.view.scan(Table::Billing, &from, &to, 1)?;
        rows.first().map(|(_, row)| codec::decode_stored(row)).transpose()
    }

    /// Reads the first closed period that starts after `at_ms` and before `end_ms`.
    fn find_next_closed_period(&self, at_ms: u64, end_ms: u64) -> io::Result<Option<PeriodUsage>> {
        let from = self.period_key(end_ms - 1);
        let to = self.period_key(at_ms);
        let rows = self.view.scan(Table::Billing, &from, &to, LATER_PERIODS_MAX)?;
        rows.last().map(|(_, row)| codec::decode_stored(row)).transpose()
    }

    /// Returns the key of the closed period that starts at `start_ms`. These keys sort from the newest period to the oldest.
    fn period_key(&self, start_ms: u64) -> Vec<u8> {
        keys::period_key(self.account_key, self.meter.name(), start_ms)
    }

    pub(super) fn current_period(&mut self) -> io::Result<&mut PeriodUsage> {
        self.period_at(self.now_ms)
    }

    /// After the clock was set back, moves the usage of periods that have not begun into the current one.
    pub(super) fn correct_times(&mut self) -> io::Result<()> {
        let now_ms = self.now_ms;
        let begun_count = self.meter.periods.partition_point(|period| period.start_ms <= now_ms);
        let future_periods = self.meter.periods.split_off(begun_count);

        let mut moved = Vec::new();
        for mut period in future_periods {
            if period.has_statement {
                // The usage remains a correction of that statement, so only the changes of credits move. The period is put back
                // now, because the current period must end before it.
                let credits = mem::take(&mut period.sums.credits);
                let sums = Sums { credits, ..Sums::default() };
                moved.push(PeriodUsage { sums, ..PeriodUsage::default() });
                self.meter.periods.push(period);
            } else {
                moved.push(period);
            }
        }

        for PeriodUsage { paid, draws, sums, .. } in moved {
            let period = self.current_period()?;
            period.paid.add(paid);
            for draw in draws {
                period.record_draw(&draw.grant, draw.amount);
            }
            period.sums.paid_by_credits += sums.paid_by_credits;
            period.sums.overage += sums.overage;
            period.sums.credits.add_changes(sums.credits);
            // The admitted and refunded costs are added separately, because a statement shows both.
            let today = calendar::local_day(period.time_zone.as_ref(), now_ms);
            let refunded = sums.refunded.cast_signed();
            let admitted = sums.total() + refunded;
            period.sums.add(today, admitted);
            period.sums.add(today, -refunded);
        }
        Ok(())
    }

    /// Bills `usage` in its period: to the allowance, then to credits, and the rest as overage (rule 15).
    pub(crate) fn bill(&mut self, usage: Usage) -> io::Result<()> {
        // Costs in the Raft log are not validated again.
        let cost = usage.cost.min(REQUESTS_MAX);
        if cost == 0 {
            return Ok(());
        }

        let period = self.period_at(usage.at_ms)?;
        let previous_total = period.paid.total();
        let unused_allowance = period.allowance.saturating_sub(period.paid.allowance);
        let allowance = cost.min(unused_allowance);
        let credits = self.draw_credits(cost - allowance, &usage)?;
        let covered = allowance + credits;
        // Charges have no limit, but the period's total must remain an exact JSON number.
        let overage_max = REQUESTS_MAX.saturating_sub(previous_total.saturating_add(covered));
        let overage = overage_max.min(cost - covered);
        let paid = Payment { allowance, credits, overage };

        let period = self.add_to_total(usage.at_ms, paid.total().cast_signed(), usage.author)?;
        period.sums.paid_by_credits += credits.cast_signed();
        period.sums.overage += overage.cast_signed();
        period.paid.add(paid);
        Ok(())
    }

    /// Lowers the bill of the period of `at_ms` by at most `amount`, and returns what had paid for that (rule 19).
    pub(crate) fn refund(
        &mut self,
        amount: u64,
        at_ms: u64,
        author: Option<&str>,
    ) -> io::Result<Returned> {
        // A refund reverses the order in which costs are paid.
        let paid = self.period_at(at_ms)?.paid;
        let amount = amount.min(paid.total());
        let overage = amount.min(paid.overage);
        let credits = paid.credits.min(amount - overage);
        // The refund's entry precedes those of the expiries that it causes.
        let log_index = self.actions.len();
        let mut returned = Returned { overage, ..self.return_credits(credits, at_ms)? };
        if returned.credits == credits {
            returned.allowance = amount - overage - credits;
        }
        returned.unrefunded = amount - returned.total();
        if returned.total() == 0 {
            return Ok(returned);
        }

        let period = self.add_to_total(at_ms, -returned.total().cast_signed(), author)?;
        period.sums.paid_by_credits -= returned.credits.cast_signed();
        period.sums.overage -= overage.cast_signed();
        period.paid.allowance -= returned.allowance;
        period.paid.credits -= returned.credits;
        period.paid.overage -= overage;
        self.current_period()?.is_exhausted = false;
        let action = Action::Refund {
            limit: self.meter.name().to_owned(),
            amount: returned.total(),
            returned,
            time: at_ms,
            author: author.map(str::to_owned),
        };
        self.actions.insert(log_index, action);
        Ok(returned)
    }

    /// Adds a change of the total to the period of `at_ms`, and returns that period. The change is negative for a refund.
    fn add_to_total(
        &mut self,
        at_ms: u64,
        total: i64,
        author: Option<&str>,
    ) -> io::Result<&mut PeriodUsage> {
        let now_ms = self.now_ms;
        let index = self.open_period(at_ms)?;
        if let Some(bill) = &mut self.bill {
            bill.add(self.meter.name(), &self.meter.periods[index], total);
        }
        let period = &mut self.meter.periods[index];
        let day = calendar::local_day(period.time_zone.as_ref(), at_ms);
        period.sums.add(day, total);
        // A change to a period that has ended is attributed to its token.
        if period.end_ms <= now_ms && total != 0 {
            period.sums.author = author.map(str::to_owned);
        }
        Ok(period)
    }

    /// Logs the alerts that have become due (rule 22).
    pub(super) fn log_alerts(&mut self) {
        self.log_usage_alerts();
        self.log_low_balance_alerts();
    }

    /// Logs each percentage of the allowance that the current period's total has newly reached.
    fn log_usage_alerts(&mut self) {
        let Meter { limit, periods, .. } = self.meter;
        let Some(period) = periods.iter_mut().find(|period| period.contains(self.now_ms)) else {
            return;
        };
        let allowance = period.allowance;
        let total = period.paid.total();
        let already_alerted = period.alerted;
        for &percent in &limit.alert_percents {
            let threshold = allowance.saturating_mul(percent.into()).div_ceil(100);
            if already_alerted < threshold && threshold <= total {
                period.alerted = threshold;
                let limit = limit.key().into_owned();
                self.actions.push(Action::Threshold { limit, percent, allowance, total });
            }
        }
    }

    /// Holds `cost` for a new reservation, and returns its claim.
    pub(crate) fn reserve(&mut self, cost: u64) -> io::Result<MeteredClaim> {
        self.current_period()?.was_reserved = true;
        self.record_admission(cost)?;
        self.meter.holds += u128::from(cost);
        Ok(MeteredClaim { limit: self.meter.limit.clone(), reserved: cost, held: cost })
    }

    /// Records that a gateway's request with this cost was denied (rule 23). Otherwise a gateway that sends costs after its
    /// responses would serve for free as long as a remainder is left that covers none of them.
    pub(crate) fn record_denial(&mut self, cost: u64) -> io::Result<()> {
        let overage = self.current_period()?.paid.overage;
        let limit = &self.meter.limit;
        // Holds are ignored, because the flag would outlast them.
        let prepaid = self.meter.remaining_at(self.now_ms);
        let available = prepaid.saturating_add(limit.unused_cap(overage));
        let is_exhausted = limit.is_enforced() && 0 < available && available < cost;
        self.current_period()?.is_exhausted |= is_exhausted;
        Ok(())
    }
}
