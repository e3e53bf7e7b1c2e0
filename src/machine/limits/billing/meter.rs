//! A meter: the periods and grants of one identifier under one metered limit.

use std::{io, mem};

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::calendar::TimeZone;
use tallykeep_primitives::codec;
use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::usage::{Action, Credits, Grant, GrantState, Statement};

use super::BillingRecord;
use crate::audit::entry::day_name;
use crate::keys;
use crate::limits::calendar;
use crate::table::{Table, View};

/// The most closed periods that late usage reads to find its neighbour: more than 35 days of hourly windows.
const LATER_PERIODS_MAX: usize = 1024;

/// The stored state of one metered limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meter {
    /// The limit as it last applied. It defines new periods, even after the policy has dropped it.
    pub limit: Limit,
    /// The allowance of new periods; `None` if the identifier is unlimited.
    pub allowance: Option<u64>,
    /// The open periods, oldest first. There are several only while statements wait for the clock to be confirmed.
    pub periods: Vec<PeriodUsage>,
    /// The grants with available or reserved credits, in the order of their use.
    pub grants: Vec<Grant>,
    /// The closing balance of the last statement with credits.
    pub stated_balance: u64,
    /// The end of that statement's period, in ms since the Unix epoch.
    pub stated_until_ms: u64,
}

/// One period of a meter. A closed period is a row of its own, so that late usage finds its bounds and its allowance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeriodUsage {
    /// The start, inclusive, in ms since the Unix epoch.
    pub start_ms: u64,
    /// The end, exclusive, in ms since the Unix epoch.
    pub end_ms: u64,
    /// The time zone of the period's days; `None` for UTC.
    pub time_zone: Option<TimeZone>,
    /// The allowance; `None` if the identifier is unlimited.
    pub allowance: Option<u64>,
    /// The usage that credits did not cover, including overage.
    pub charged: u64,
    /// The part of `charged` since the last reset, which counts against the allowance.
    pub count: u64,
    /// The part of the allowance that reservations hold.
    pub reserved: u64,
    /// Whether a gateway's peeks are denied, because a cost that it stated did not fit.
    pub is_exhausted: bool,
    /// The total at which the last alert was due. Alerts up to this value are not logged again.
    pub alerted: u64,
    /// Whether the period is known to have ended, so that changes of the plan no longer affect `allowance`.
    pub has_ended: bool,
    /// Whether the period has a statement, so that further sums are a correction.
    pub has_statement: bool,
    /// What is not in a statement yet.
    pub sums: Sums,
}

/// The amounts of a [`Statement`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sums {
    /// The admitted cost, which stops at [`REQUESTS_MAX`].
    pub admitted: u64,
    /// The refunded cost.
    pub refunded: u64,
    /// The cost that neither the allowance nor credits covered.
    pub overage: u64,
    /// The total by local day, in days since the Unix epoch.
    pub days: Vec<(u32, i64)>,
    /// The changes of the balance. The opening and closing balances are computed with the statement.
    pub credits: Credits,
}

/// A metered limit that a reservation has consulted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeteredClaim {
    /// The limit, as it was when the reservation was made.
    pub limit: Limit,
    /// The reserved cost.
    pub reserved: u64,
    /// What the reservation still holds for that cost.
    pub hold: Hold,
}

/// The allowance and the credits that a reservation holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The start of the period whose allowance is held, in ms since the Unix epoch.
    pub start_ms: u64,
    /// The held part of that allowance.
    pub allowance: u64,
    /// The held credits, by the id of their grant.
    pub credits: Vec<(String, u64)>,
}

/// Subtracts at most `max` from `amount`, and returns what was subtracted.
fn take(amount: &mut u64, max: u64) -> u64 {
    let taken = max.min(*amount);
    *amount -= taken;
    taken
}

impl PeriodUsage {
    pub(super) fn contains(&self, at_ms: u64) -> bool {
        (self.start_ms..self.end_ms).contains(&at_ms)
    }

    /// Returns true if the period can be dropped without a trace.
    pub(super) fn is_unused(&self) -> bool {
        self.sums == Sums::default() && self.reserved == 0 && !self.is_exhausted && !self.has_ended
    }

    /// Returns the part of the allowance that is used or reserved.
    pub(super) fn occupied(&self) -> u64 {
        self.count.saturating_add(self.reserved)
    }

    fn free_allowance(&self) -> u64 {
        self.allowance.map_or(u64::MAX, |allowance| allowance.saturating_sub(self.occupied()))
    }

    fn total(&self) -> u64 {
        self.sums.admitted - self.sums.refunded
    }

    /// Adds admitted and refunded costs to the sums, on the day of `at_ms`.
    fn add(&mut self, at_ms: u64, admitted: u64, refunded: u64, overage: u64) {
        let day = calendar::local_day(self.time_zone.as_ref(), at_ms);
        let (before, sums) = (self.total(), &mut self.sums);
        sums.admitted = sums.admitted.saturating_add(admitted).min(REQUESTS_MAX);
        sums.refunded = sums.admitted.min(sums.refunded + refunded);
        sums.overage = sums.overage.saturating_add(overage).min(REQUESTS_MAX);
        let change = self.total().cast_signed() - before.cast_signed();
        match self.sums.days.iter_mut().rfind(|(known, _)| *known == day) {
            Some((_, total)) => *total += change,
            None => self.sums.days.extend((change != 0).then_some((day, change))),
        }
    }
}

impl Meter {
    pub(super) fn new(limit: Limit) -> Self {
        let (allowance, periods, grants) = (Some(limit.requests), Vec::new(), Vec::new());
        Self { limit, allowance, periods, grants, stated_balance: 0, stated_until_ms: 0 }
    }

    pub(super) fn name(&self) -> &str {
        self.limit.name.as_deref().unwrap_or_default()
    }

    /// Returns the credits that a request can draw at `now_ms`.
    pub(super) fn balance_at(&self, now_ms: u64) -> u64 {
        self.grants.iter().map(|grant| grant.balance_at(now_ms)).sum()
    }

    /// Adopts the limit and the allowance that apply at `now_ms` (rule 20).
    pub(super) fn set_terms(&mut self, limit: &Limit, allowance: Option<u64>, now_ms: u64) {
        if let Some(period) = self.periods.iter_mut().find(|period| period.contains(now_ms)) {
            let new_end_ms = (!limit.shares_counter(&self.limit))
                .then(|| calendar::window_range_ms(limit, now_ms).1);
            match new_end_ms.filter(|end_ms| *end_ms != period.end_ms) {
                Some(_) if period.start_ms < now_ms => {
                    (period.end_ms, period.has_ended) = (now_ms, true)
                }
                // A period that has only just begun cannot end now, so it becomes the new one.
                end_ms => {
                    period.is_exhausted &= period.allowance == allowance;
                    (period.end_ms, period.allowance) =
                        (end_ms.unwrap_or(period.end_ms), allowance);
                }
            }
        }
        self.allowance = allowance;
        if self.limit != *limit {
            self.limit.clone_from(limit);
        }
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
        let Sums { admitted, refunded, overage, days, credits: changes } =
            mem::take(&mut period.sums);
        let PeriodUsage { start_ms, end_ms, allowance, charged, reserved, .. } = *period;
        // The allowance may have been raised since, or returned by a reservation (rule 23).
        let overage =
            overage.min(charged.saturating_add(reserved).saturating_sub(allowance.unwrap_or(0)));
        // The balance of a period before the last statement is no longer known.
        let has_balance = self.stated_balance > 0 && self.stated_until_ms < end_ms;
        let credits = (has_balance || changes != Credits::default()).then(|| {
            let mut credits = Credits { opening: self.stated_balance, ..Credits::default() };
            credits.add_changes(changes);
            (self.stated_balance, self.stated_until_ms) = (credits.closing, end_ms);
            credits
        });
        let zone = period.time_zone.as_ref();
        Statement {
            limit: self.name().to_owned(),
            start_time: start_ms,
            end_time: end_ms,
            time_zone: zone.map_or("UTC", TimeZone::name).to_owned(),
            last_date: day_name(calendar::local_day(zone, end_ms - 1)),
            allowance,
            admitted,
            refunded,
            total: admitted - refunded,
            overage,
            days: days.into_iter().map(|(day, total)| (day_name(day), total)).collect(),
            credits,
            incomplete: record
                .lost_ms
                .iter()
                .any(|&(from_ms, to_ms)| from_ms < end_ms && start_ms <= to_ms),
        }
    }
}

/// A meter, with what an operation needs to change it.
pub(crate) struct LoadedMeter<'a> {
    pub(super) meter: &'a mut Meter,
    /// The entries to append to the usage log.
    pub(super) actions: &'a mut Vec<Action>,
    pub(super) account_key: &'a [u8],
    pub(super) view: &'a dyn View,
    pub(super) now_ms: u64,
}

impl LoadedMeter<'_> {
    /// Returns the period that contains `at_ms`. If it is not open, reopens it, or creates it between its neighbours.
    pub(super) fn period_at(&mut self, at_ms: u64) -> io::Result<&mut PeriodUsage> {
        let index = self.meter.periods.partition_point(|period| period.end_ms <= at_ms);
        let Meter { limit, allowance, periods, .. } = &*self.meter;
        let next_ms = periods.get(index).map_or(u64::MAX, |next| next.start_ms);
        if at_ms < next_ms {
            let key = |start_ms| keys::period_key(self.account_key, self.meter.name(), start_ms);
            let rows =
                self.view.scan(Table::Billing, &key(at_ms), &[key(0), vec![0]].concat(), 1)?;
            let closed = rows.first().map(|(_, row)| codec::decode_stored(row)).transpose()?;
            let mut period: PeriodUsage = closed.unwrap_or_default();
            let previous_ms = periods[..index].last().map_or(0, |previous| previous.end_ms);
            if !period.contains(at_ms) || period.start_ms < previous_ms {
                let (start_ms, mut end_ms) = calendar::window_range_ms(limit, at_ms);
                if at_ms < self.now_ms {
                    // Late usage must not open a period across later ones that are closed.
                    let (from, to) = (key(end_ms - 1), key(at_ms));
                    let later = self.view.scan(Table::Billing, &from, &to, LATER_PERIODS_MAX)?;
                    if let Some((_, row)) = later.last() {
                        end_ms = codec::decode_stored::<PeriodUsage>(row)?.start_ms;
                    }
                }
                period = PeriodUsage {
                    start_ms: start_ms.max(previous_ms).max(period.end_ms.min(at_ms)),
                    end_ms: end_ms.min(next_ms),
                    time_zone: limit.time_zone.clone(),
                    allowance: *allowance,
                    ..PeriodUsage::default()
                };
            }
            self.meter.periods.insert(index, period);
        }
        Ok(&mut self.meter.periods[index])
    }

    pub(super) fn current_period(&mut self) -> io::Result<&mut PeriodUsage> {
        self.period_at(self.now_ms)
    }

    /// After the clock was set back, moves the usage of periods that have not begun into the current one.
    pub(super) fn correct_times(&mut self) -> io::Result<()> {
        let now_ms = self.now_ms;
        let begun = self.meter.periods.partition_point(|period| period.start_ms <= now_ms);
        for PeriodUsage { charged, count, sums, .. } in self.meter.periods.split_off(begun) {
            let period = self.current_period()?;
            period.charged = period.charged.saturating_add(charged);
            period.count = period.count.saturating_add(count);
            period.add(now_ms, sums.admitted, sums.refunded, sums.overage);
            period.sums.credits.add_changes(sums.credits);
        }
        Ok(())
    }

    /// Ends the grants that have expired by `confirmed_ms`, and removes the balance of all ended grants (rule 25).
    pub(super) fn end_grants(&mut self, confirmed_ms: u64) -> io::Result<()> {
        for index in 0..self.meter.grants.len() {
            let (grant, mut at_ms) = (&mut self.meter.grants[index], self.now_ms);
            match (grant.state, grant.expires_time) {
                (GrantState::Active, Some(expires_ms)) if expires_ms <= confirmed_ms => {
                    (grant.state, at_ms) = (GrantState::Expired, expires_ms - 1)
                }
                (GrantState::Active, _) => continue,
                _ => {}
            }
            match (grant.state, mem::take(&mut grant.balance)) {
                (_, 0) => {}
                (GrantState::Revoked, lost) => self.period_at(at_ms)?.sums.credits.revoked += lost,
                (_, lost) => self.period_at(at_ms)?.sums.credits.expired += lost,
            }
        }
        Ok(())
    }

    /// Bills `cost` in the period of `at_ms`, and returns what is left of `hold` (rules 23 and 24).
    pub(crate) fn bill(&mut self, cost: u64, at_ms: u64, hold: Hold) -> io::Result<()> {
        let period = self.period_at(at_ms)?;
        let held = if period.start_ms == hold.start_ms { hold.allowance } else { 0 };
        let held = take(&mut period.reserved, held);
        let beyond_allowance = cost.saturating_sub(period.free_allowance().max(held));

        let mut overage = beyond_allowance;
        for grant in &mut self.meter.grants {
            let held = hold.credits.iter().find(|(id, _)| *id == grant.id);
            let held = take(&mut grant.reserved, held.map_or(0, |(_, held)| *held));
            grant.balance += held - take(&mut overage, held);
        }
        for grant in &mut self.meter.grants {
            grant.balance -= take(&mut overage, grant.balance_at(self.now_ms));
        }
        let used = beyond_allowance - overage;
        self.current_period()?.sums.credits.used += used;

        let period = self.period_at(at_ms)?;
        if period.allowance.is_some() {
            period.charged = period.charged.saturating_add(cost - used);
            period.count = period.count.saturating_add(cost - used);
        }
        period.add(at_ms, cost, 0, overage);
        self.log_alerts();
        Ok(())
    }

    /// Logs each threshold that the total of the current period has newly reached.
    fn log_alerts(&mut self) {
        let Meter { limit, periods, .. } = self.meter;
        let Some(period) = periods.iter_mut().find(|one| one.contains(self.now_ms)) else { return };
        let (allowance, total, alerted) =
            (period.allowance.unwrap_or(0), period.total(), period.alerted);
        for &percent in &limit.alert_percents {
            let due = allowance.saturating_mul(percent.into()).div_ceil(100);
            if alerted < due && due <= total {
                period.alerted = due;
                let limit = limit.name.clone().unwrap_or_default();
                self.actions.push(Action::Threshold { limit, percent, allowance, total });
            }
        }
    }

    /// Returns the claim of a new reservation. If `is_held`, the allowance and the credits must cover `cost`, and are held.
    pub(crate) fn reserve(&mut self, cost: u64, is_held: bool) -> io::Result<MeteredClaim> {
        let mut left = if is_held { cost } else { 0 };
        let period = self.current_period()?;
        let allowance = take(&mut left, period.free_allowance());
        period.reserved += allowance;
        let mut hold = Hold { start_ms: period.start_ms, allowance, credits: Vec::new() };
        for grant in &mut self.meter.grants {
            let held = take(&mut left, grant.balance_at(self.now_ms));
            (grant.balance, grant.reserved) = (grant.balance - held, grant.reserved + held);
            hold.credits.extend((held > 0).then(|| (grant.id.clone(), held)));
        }
        Ok(MeteredClaim { limit: self.meter.limit.clone(), reserved: cost, hold })
    }

    /// Records that a gateway's request with this cost was denied (rule 22). Otherwise a gateway that sends costs after its
    /// responses would serve for free as long as a remainder is left that covers none of them.
    pub(crate) fn record_denial(&mut self, cost: u64) -> io::Result<()> {
        let balance = self.meter.balance_at(self.now_ms);
        let period = self.current_period()?;
        period.is_exhausted |= (1..cost).contains(&period.free_allowance().saturating_add(balance));
        Ok(())
    }

    /// Clears the current count (rule 14). Returns true if there was anything to clear.
    pub(crate) fn reset(&mut self) -> io::Result<bool> {
        let period = self.current_period()?;
        Ok((mem::take(&mut period.count) > 0) | mem::take(&mut period.is_exhausted))
    }

    /// Lowers the current bill by at most `amount` (rule 19), and returns by how much.
    pub(crate) fn refund(&mut self, amount: u64, author: &Option<String>) -> io::Result<u64> {
        let now_ms = self.now_ms;
        let period = self.current_period()?;
        let amount = amount.min(period.total());
        if amount > 0 {
            // What credits have paid for does not come back as allowance, because a new grant may return it too.
            let overage = take(&mut period.sums.overage, amount);
            let prepaid = period.total().saturating_sub(period.charged).min(amount - overage);
            period.add(now_ms, 0, amount, 0);
            take(&mut period.charged, amount - prepaid);
            take(&mut period.count, amount - prepaid);
            period.is_exhausted = false;
            let (limit, author) = (self.meter.name().to_owned(), author.clone());
            self.actions.push(Action::Refund { limit, amount, author });
        }
        Ok(amount)
    }
}
