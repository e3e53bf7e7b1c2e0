//! Models the billing periods and credits of one customer's metered limit (rules 15 to 23 of `counting.md`).

use std::collections::BTreeMap;
use std::ops::Range;

use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::usage::{Credits, Payment, Returned};

use super::history::History;
use super::terms::{find_date, find_period};
use crate::tests::server::{DAY_MS, JOB_MS_MAX};

const FIELDS: [&str; 5] = ["granted", "returned", "used", "expired", "revoked"];

/// The nonzero amounts of a statement, keyed by field name or by date.
pub(super) type Figures = BTreeMap<String, i64>;

#[derive(Clone, Debug)]
pub(super) struct Period {
    pub(super) range_ms: Range<u64>,
    limit: Limit,
    pub(super) allowance: u64,
    pub(super) plan: Option<&'static str>,
    paid: Payment,
    /// For each credit in `paid`, the index of its grant, in the order of use.
    payers: Vec<usize>,
    /// The billed amounts, as tuples of usage time, statement field and amount.
    amounts: Vec<(u64, &'static str, u64)>,
    is_reserved: bool,
    /// Whether a request from Envoy was denied for costing more than the remaining amount. Envoy's zero-cost checks are
    /// then denied too (rule 23 of `counting.md`).
    is_exhausted: bool,
    has_ended: bool,
    /// The limit under which the period has ended.
    last_limit: Option<Limit>,
    /// The cost whose denial has caused a `low_balance` alert, until a cost that large is allowed.
    denied_cost: Option<u64>,
    /// Whether all usage in this billing period was submitted after the period had ended.
    pub(super) is_late: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    pub(super) id: u8,
    pub(super) original: u64,
    pub(super) amount: u64,
    pub(super) balance: u64,
    pub(super) used: u64,
    /// The sum of the grant's expected `expiry` entries in the usage log.
    pub(super) expired: u64,
    created_ms: u64,
    expires_ms: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Account {
    limit: Limit,
    plan: Option<&'static str>,
    now_ms: u64,
    periods: Vec<Period>,
    /// The grants in the order of their creation.
    pub(super) grants: Vec<Grant>,
    /// The changes of the grants' balances, as tuples of the grant's index, date, field and amount.
    changes: Vec<(usize, u64, &'static str, u64)>,
    /// The time and the reserved cost of each open reservation, keyed by reservation number.
    holds: BTreeMap<usize, (u64, u64)>,
    /// Whether a denial has caused a `low_balance` alert since the balance last rose.
    awaits_top_up: bool,
    /// The value of `remaining()` after the last operation. `None` if the account has no open billing period, no
    /// credits and no reservations.
    last_remaining: Option<u64>,
    /// The threshold and the remaining amount of each expected `low_balance` alert.
    pub(super) alerts: Vec<(u64, u64)>,
}

/// Returns the spending cap of `limit`, which only a soft limit has (rule 4 of `counting.md`).
pub(super) fn find_cap(limit: &Limit) -> Option<u64> {
    if limit.soft { limit.overage } else { None }
}

/// Returns true if `limit` admits every request.
pub(super) fn never_denies(limit: &Limit) -> bool {
    limit.soft && limit.overage.is_none()
}

impl Account {
    pub(super) fn new(limit: &Limit, now_ms: u64) -> Self {
        let (plan, periods, grants, changes, holds, awaits_top_up, last_remaining, alerts) =
            Default::default();
        Self {
            limit: limit.clone(),
            plan,
            now_ms,
            periods,
            grants,
            changes,
            holds,
            awaits_top_up,
            last_remaining,
            alerts,
        }
    }

    fn find(&self, at_ms: u64) -> Option<usize> {
        self.periods.iter().position(|period| period.range_ms.contains(&at_ms))
    }

    /// Returns the billing period that contains `at_ms`. If necessary, opens a new period that overlaps no period
    /// that can still get late usage.
    fn open(&mut self, at_ms: u64) -> &mut Period {
        let at = self.find(at_ms).unwrap_or_else(|| {
            let mut range_ms = find_period(&self.limit, at_ms);
            let now_ms = self.now_ms.max(at_ms);
            for other in
                self.periods.iter().filter(|other| now_ms < other.range_ms.end + JOB_MS_MAX)
            {
                match other.range_ms.end <= at_ms {
                    true => range_ms.start = range_ms.start.max(other.range_ms.end),
                    false => range_ms.end = range_ms.end.min(other.range_ms.start),
                }
            }
            self.periods.push(Period {
                has_ended: range_ms.end <= self.now_ms,
                range_ms,
                limit: self.limit.clone(),
                allowance: self.limit.requests,
                plan: self.plan,
                paid: Payment::default(),
                payers: Vec::new(),
                amounts: Vec::new(),
                is_reserved: false,
                is_exhausted: false,
                is_late: true,
                last_limit: None,
                denied_cost: None,
            });
            self.periods.len() - 1
        });
        &mut self.periods[at]
    }

    fn current(&mut self) -> Option<&mut Period> {
        self.find(self.now_ms).map(|at| &mut self.periods[at])
    }

    fn record(&mut self, at_ms: u64, field: &'static str, amount: u64) {
        if amount > 0 {
            let period = self.open(at_ms);
            period.is_late &= period.has_ended;
            period.amounts.push((at_ms, field, amount));
        }
    }

    /// Records a change of the balance of the grant at index `grant`.
    fn record_change(&mut self, grant: usize, at_ms: u64, field: &'static str, amount: u64) {
        self.changes.push((grant, at_ms, field, amount));
        self.record(at_ms, field, amount);
    }

    /// Returns the expected credits of the grant at index `grant` in a calendar month (rule 21 of `counting.md`).
    pub(super) fn sum_month(&self, grant: usize, month_ms: Range<u64>) -> Credits {
        let sum = |field, range_ms: &Range<u64>| {
            let changes =
                self.changes.iter().filter(|change| (change.0, change.2) == (grant, field));
            changes
                .filter(|change| range_ms.contains(&change.1))
                .map(|change| change.3)
                .sum::<u64>()
        };
        let balance_at = |at_ms| {
            let [granted, returned, used, expired, revoked] =
                FIELDS.map(|field| sum(field, &(0..at_ms)));
            granted + returned - used - expired - revoked
        };
        let [granted, returned, used, expired, revoked] = FIELDS.map(|field| sum(field, &month_ms));
        let [opening, closing] = [month_ms.start, month_ms.end].map(balance_at);
        Credits { opening, granted, returned, used, expired, revoked, closing }
    }

    pub(super) fn has_period_of(&self, limit: &Limit) -> bool {
        History::count_key(limit) == History::count_key(&self.limit)
    }

    /// Switches the account to `limit` and `plan`. Returns true if the switch ends the open billing period (rule 17 of
    /// `counting.md`).
    pub(super) fn adopt(&mut self, limit: &Limit, plan: Option<&'static str>) -> bool {
        let now_ms = self.now_ms;
        let is_same = *limit == self.limit || self.has_period_of(limit);
        let raises_cap = find_cap(limit) > find_cap(&self.limit);
        (self.limit, self.plan) = (limit.clone(), plan);
        let has_ended = self.current().is_some_and(|period| {
            let new = if is_same { period.range_ms.clone() } else { find_period(limit, now_ms) };
            let continues = new.contains(&period.range_ms.start) && new.end == period.range_ms.end;
            if continues || period.range_ms.start == now_ms {
                period.is_exhausted &= period.allowance == limit.requests && !raises_cap;
                period.range_ms.end = new.end;
                (period.allowance, period.plan) = (limit.requests, plan);
            } else {
                (period.range_ms.end, period.has_ended) = (now_ms, true);
                period.last_limit = Some(limit.clone());
            }
            period.has_ended
        });
        self.check_low_balance();
        has_ended
    }

    /// Gives the open billing period the allowance and the plan that apply now, in case it is about to end (rule 16 of
    /// `counting.md`).
    pub(super) fn update_open_period(&mut self, limit: &Limit, plan: Option<&'static str>) {
        if !self.has_period_of(limit) {
            return;
        }
        let raises_cap = find_cap(limit) > find_cap(&self.limit);
        (self.limit.soft, self.limit.overage) = (limit.soft, limit.overage);
        if let Some(period) = self.current() {
            period.is_exhausted &= period.allowance == limit.requests && !raises_cap;
            (period.allowance, period.plan) = (limit.requests, plan);
        }
    }

    /// Records an alert for each low-balance threshold that has been crossed (rule 22 of `counting.md`).
    fn check_low_balance(&mut self) {
        let remaining = self.remaining();
        let before = self.last_remaining.replace(remaining).unwrap_or(remaining);
        self.awaits_top_up &= remaining <= before;
        let thresholds = self.limit.alert_remaining.iter().rev().filter(|_| !self.awaits_top_up);
        let reached = thresholds.filter(|amount| remaining <= **amount && **amount < before);
        self.alerts.extend(reached.map(|amount| (*amount, remaining)));
    }

    /// Records that `cost` was denied for too few credits. Returns true if that causes an alert (rule 22 of `counting.md`).
    pub(super) fn notify_denial(&mut self, cost: u64) -> bool {
        let remaining = self.remaining();
        let Some(&threshold) = self.limit.alert_remaining.first() else { return false };
        let was_denied = self.current().is_some_and(|period| period.denied_cost.is_some());
        if cost == 0 || remaining <= threshold || self.awaits_top_up || was_denied {
            return false;
        }
        self.awaits_top_up = true;
        self.open(self.now_ms).denied_cost = Some(cost);
        self.alerts.push((threshold, remaining));
        true
    }

    /// Records that a check or a reservation with this cost was allowed.
    pub(super) fn admit(&mut self, cost: u64) {
        if let Some(period) = self.current() {
            period.denied_cost.take_if(|denied| *denied <= cost);
        }
    }

    /// Removes billing periods in which nothing was recorded, so that they do not shorten periods that are opened
    /// later.
    fn remove_unused_periods(&mut self) {
        self.periods.retain(|period| {
            period.has_ended
                || period.is_reserved
                || period.is_exhausted
                || period.denied_cost.is_some()
                || !period.amounts.is_empty()
        });
    }

    pub(super) fn finish_operation(&mut self) {
        self.check_low_balance();
        self.remove_unused_periods();
        if self.current().is_none() && self.balance() == 0 && self.held() == 0 {
            self.last_remaining = None;
            self.awaits_top_up = false;
        }
    }

    /// Advances the time to `now_ms`. Returns true if credits have expired or a billing period has ended.
    pub(super) fn wait_until(
        &mut self,
        now_ms: u64,
        limit: &Limit,
        plan: Option<&'static str>,
    ) -> bool {
        let mut has_changed = false;
        for at in self.order_grants() {
            let Grant { balance, expires_ms, .. } = self.grants[at];
            if balance > 0 && expires_ms <= now_ms {
                (self.grants[at].balance, has_changed) = (0, true);
                self.grants[at].expired += balance;
                self.record_change(at, expires_ms - 1, "expired", balance);
            }
        }
        for at in 0..self.periods.len() {
            if !self.periods[at].has_ended && self.periods[at].range_ms.end <= now_ms {
                (self.periods[at].has_ended, has_changed) = (true, true);
                self.periods[at].last_limit = Some(self.limit.clone());
                if self.has_period_of(limit) {
                    self.periods[at].last_limit = Some(limit.clone());
                    self.periods[at].allowance = limit.requests;
                    self.periods[at].plan = plan;
                }
            }
        }
        self.now_ms = now_ms;
        has_changed
    }

    /// Returns the indexes of the grants in spending order: by expiry, then by age, and then by id.
    fn order_grants(&self) -> Vec<usize> {
        let mut grants = Vec::from_iter(0..self.grants.len());
        grants.sort_by_key(|at| {
            let Grant { expires_ms, created_ms, id, .. } = self.grants[*at];
            (expires_ms, created_ms, id.to_string())
        });
        grants
    }

    pub(super) fn balance(&self) -> u64 {
        self.grants.iter().map(|grant| grant.balance).sum()
    }

    /// Returns true if any credits expire by this time.
    pub(super) fn loses_credits_by(&self, at_ms: u64) -> bool {
        self.grants.iter().any(|grant| grant.balance > 0 && grant.expires_ms <= at_ms)
    }

    pub(super) fn held(&self) -> u64 {
        self.holds.values().map(|(_, cost)| cost).sum()
    }

    /// Returns the unused allowance plus the credits.
    pub(super) fn remaining(&self) -> u64 {
        let used = self.find(self.now_ms).map_or(0, |at| self.periods[at].paid.allowance);
        self.limit.requests.saturating_sub(used) + self.balance()
    }

    /// Returns the overage of the current period.
    pub(super) fn overage(&self) -> u64 {
        self.find(self.now_ms).map_or(0, |at| self.periods[at].paid.overage)
    }

    /// Returns the highest cost that would be admitted without holds.
    pub(super) fn spendable(&self) -> u64 {
        self.remaining() + find_cap(&self.limit).unwrap_or(0).saturating_sub(self.overage())
    }

    /// Returns the highest cost that would be admitted.
    pub(super) fn available(&self) -> u64 {
        self.spendable().saturating_sub(self.held())
    }

    pub(super) fn reserve(&mut self, number: usize, cost: u64) {
        self.open(self.now_ms).is_reserved = true;
        self.holds.insert(number, (self.now_ms, cost));
        self.admit(cost);
    }

    pub(super) fn release(&mut self, number: usize) {
        self.holds.remove(&number);
    }

    /// Bills usage at `at_ms`, one unit at a time (rule 15 of `counting.md`). Up to `expired_max` credits that have
    /// expired since then may pay for it.
    pub(super) fn bill(&mut self, at_ms: u64, cost: u64, mut expired_max: u64) {
        for _ in 0..cost {
            let period = self.open(at_ms);
            if period.paid.allowance < period.allowance {
                period.paid.allowance += 1;
            } else if expired_max > 0
                && let Some(payer) = self.find_expired_credit(at_ms)
            {
                expired_max -= 1;
                self.record_change(payer, self.now_ms, "returned", 1);
                self.use_credit(at_ms, payer);
            } else if self.balance() > self.count_promised(at_ms)
                && let Some(payer) = self.find_valid_credit()
            {
                self.grants[payer].balance -= 1;
                self.use_credit(at_ms, payer);
            } else {
                self.open(at_ms).paid.overage += 1;
            }
        }
        self.record(at_ms, "admitted", cost);
    }

    /// Returns how many credits usage at `at_ms` must leave to the reservations of other periods, because the allowances and
    /// caps of those periods do not cover them (rule 15 of `counting.md`).
    fn count_promised(&self, at_ms: u64) -> u64 {
        let others = self.periods.iter().filter(|period| !period.range_ms.contains(&at_ms));
        let needs = others.filter(|_| self.limit.soft).filter_map(|period| {
            let limit = period.last_limit.as_ref().filter(|limit| !never_denies(limit))?;
            let holds = self.holds.values().filter(|(at_ms, _)| period.range_ms.contains(at_ms));
            let room = period.allowance.saturating_sub(period.paid.allowance)
                + find_cap(limit).unwrap_or(0).saturating_sub(period.paid.overage);
            Some(holds.map(|(_, cost)| cost).sum::<u64>().saturating_sub(room))
        });
        needs.sum()
    }

    pub(super) fn bill_late(&mut self, at_ms: u64, cost: u64) {
        self.remove_unused_periods();
        self.bill(at_ms, cost, 0);
    }

    /// Returns the index of the first grant with a balance.
    fn find_valid_credit(&self) -> Option<usize> {
        self.order_grants().into_iter().find(|at| self.grants[*at].balance > 0)
    }

    /// Returns the index of the first grant with unused credits that expired after `since_ms`, and less than a day ago.
    fn find_expired_credit(&self, since_ms: u64) -> Option<usize> {
        self.order_grants().into_iter().find(|at| {
            let Grant { amount, used, expires_ms, .. } = self.grants[*at];
            let has_expired = since_ms < expires_ms && expires_ms <= self.now_ms;
            has_expired && self.now_ms < expires_ms + DAY_MS && used < amount
        })
    }

    /// Records that the grant at index `payer` has paid one credit for usage at `at_ms`.
    fn use_credit(&mut self, at_ms: u64, payer: usize) {
        self.grants[payer].used += 1;
        let period = self.open(at_ms);
        period.paid.credits += 1;
        period.payers.push(payer);
        self.record_change(payer, self.now_ms, "used", 1);
    }

    /// Refunds usage from the billing period that contains `at_ms`, one unit at a time (rule 19 of `counting.md`). The
    /// scenarios are too short to reach the bounds of a refund.
    pub(super) fn refund(&mut self, at_ms: u64, amount: u64) -> Returned {
        let mut refunded = Returned::default();
        let Some(at) = self.find(at_ms) else { return refunded };
        let Period { paid, payers, .. } = &mut self.periods[at];
        for _ in 0..amount {
            let (from, to) = match *paid {
                Payment { overage: 1.., .. } => (&mut paid.overage, &mut refunded.overage),
                Payment { credits: 1.., .. } => (&mut paid.credits, &mut refunded.credits),
                Payment { allowance: 1.., .. } => (&mut paid.allowance, &mut refunded.allowance),
                _ => break,
            };
            (*from, *to) = (*from - 1, *to + 1);
        }
        for _ in 0..refunded.credits {
            let payer = payers.pop().unwrap();
            let grant = &mut self.grants[payer];
            self.changes.push((payer, self.now_ms, "returned", 1));
            if grant.used > grant.amount {
                refunded.revoked += 1;
                self.changes.push((payer, self.now_ms, "revoked", 1));
            } else if grant.expires_ms <= self.now_ms {
                refunded.expired += 1;
                grant.expired += 1;
                self.changes.push((payer, self.now_ms, "expired", 1));
            } else {
                grant.balance += 1;
            }
            grant.used -= 1;
        }
        let total = refunded.allowance + refunded.credits + refunded.overage;
        self.record(at_ms, "refunded", total);
        self.record(self.now_ms, "returned", refunded.credits);
        self.record(self.now_ms, "expired", refunded.expired);
        self.record(self.now_ms, "revoked", refunded.revoked);
        if let Some(period) = self.current() {
            period.is_exhausted &= total == 0;
        }
        refunded
    }

    pub(super) fn grant(&mut self, id: u8, amount: u64, expires_ms: Option<u64>) {
        let expires_ms = expires_ms.unwrap_or(u64::MAX);
        self.grants.push(Grant {
            id,
            original: amount,
            amount,
            balance: amount,
            used: 0,
            expired: 0,
            created_ms: self.now_ms,
            expires_ms,
        });
        self.record_change(self.grants.len() - 1, self.now_ms, "granted", amount);
        self.open(self.now_ms).is_exhausted = false;
    }

    /// Lowers the grant at index `at` to `amount`. Returns how many unspent credits were removed (rule 20 of
    /// `counting.md`).
    pub(super) fn revoke(&mut self, at: usize, amount: u64) -> u64 {
        let grant = &mut self.grants[at];
        let removed = grant.balance.min(grant.amount - amount);
        (grant.amount, grant.balance) = (amount, grant.balance - removed);
        self.record_change(at, self.now_ms, "revoked", removed);
        removed
    }

    /// Records that a request from Envoy with this cost was denied (rule 23 of `counting.md`).
    pub(super) fn deny(&mut self, cost: u64) {
        if !never_denies(&self.limit) && (1..cost).contains(&self.spendable()) {
            self.open(self.now_ms).is_exhausted = true;
        }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.find(self.now_ms).is_some_and(|at| self.periods[at].is_exhausted)
    }

    /// Returns the expected statement of each billing period, with all corrections applied (rules 16 and 21 of
    /// `counting.md`).
    pub(super) fn build_statements(&self) -> Vec<(&Period, Figures)> {
        let mut periods =
            Vec::from_iter(self.periods.iter().filter(|period| !period.amounts.is_empty()));
        periods.sort_by_key(|period| period.range_ms.end);
        let mut statements = Vec::new();
        let mut balance = 0;
        for period in periods {
            let mut figures = Figures::new();
            let mut add = |name: &str, amount: i64| {
                *figures.entry(name.to_owned()).or_default() += amount;
            };
            add("opening", balance);
            for &(at_ms, field, amount) in &period.amounts {
                add(field, amount.cast_signed());
                let is_added = matches!(field, "admitted" | "granted" | "returned");
                let change = if is_added { amount.cast_signed() } else { -amount.cast_signed() };
                if matches!(field, "admitted" | "refunded") {
                    add("total", change);
                    add(&find_date(&period.limit, at_ms).to_string(), change);
                } else {
                    balance += change;
                }
            }
            add("closing", balance);
            add("paidByAllowance", period.paid.allowance.cast_signed());
            add("paidByCredits", period.paid.credits.cast_signed());
            add("overage", period.paid.overage.cast_signed());
            figures.retain(|_, amount| *amount != 0);
            statements.push((period, figures));
        }
        statements
    }
}
