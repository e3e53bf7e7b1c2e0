//! Models the billing periods and credits of one customer's metered limit (rules 15 to 23 of `counting.md`).

use std::collections::BTreeMap;
use std::ops::Range;

use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::usage::Payment;

use super::history::History;
use super::terms::{find_date, find_period};

/// The nonzero amounts of a statement, keyed by field name or by date.
pub(super) type Figures = BTreeMap<String, i64>;

#[derive(Clone, Debug)]
pub(super) struct Period {
    pub(super) range_ms: Range<u64>,
    limit: Limit,
    pub(super) allowance: u64,
    paid: Payment,
    /// The billed amounts, as tuples of usage time, statement field and amount.
    amounts: Vec<(u64, &'static str, u64)>,
    is_reserved: bool,
    /// Whether a request from Envoy was denied for costing more than the remaining amount. Envoy's zero-cost checks are
    /// then denied too (rule 23 of `counting.md`).
    is_exhausted: bool,
    has_ended: bool,
    /// Whether all usage in this billing period was submitted after the period had ended.
    pub(super) is_late: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    pub(super) id: u8,
    pub(super) original: u64,
    pub(super) amount: u64,
    pub(super) balance: u64,
    expires_ms: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Account {
    limit: Limit,
    now_ms: u64,
    periods: Vec<Period>,
    /// The grants in the order of their creation.
    pub(super) grants: Vec<Grant>,
    returned: u64,
    /// The reserved cost of each open reservation, keyed by reservation number.
    holds: BTreeMap<usize, u64>,
    /// The value of `remaining()` after the last operation. `None` if the account has no open billing period, no
    /// credits and no reservations.
    last_remaining: Option<u64>,
    /// The threshold and the remaining amount of each expected `low_balance` alert.
    pub(super) alerts: Vec<(u64, u64)>,
}

impl Account {
    pub(super) fn new(limit: &Limit, now_ms: u64) -> Self {
        let (periods, grants, returned, holds, last_remaining, alerts) = Default::default();
        Self {
            limit: limit.clone(),
            now_ms,
            periods,
            grants,
            returned,
            holds,
            last_remaining,
            alerts,
        }
    }

    fn find(&self, at_ms: u64) -> Option<usize> {
        self.periods.iter().position(|period| period.range_ms.contains(&at_ms))
    }

    /// Returns the billing period that contains `at_ms`. If necessary, opens a new period that overlaps no existing
    /// period.
    fn open(&mut self, at_ms: u64) -> &mut Period {
        let at = self.find(at_ms).unwrap_or_else(|| {
            let mut range_ms = find_period(&self.limit, at_ms);
            for other in &self.periods {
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
                paid: Payment::default(),
                amounts: Vec::new(),
                is_reserved: false,
                is_exhausted: false,
                is_late: true,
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

    pub(super) fn has_period_of(&self, limit: &Limit) -> bool {
        History::count_key(limit) == History::count_key(&self.limit)
    }

    /// Switches the account to `limit`. Returns true if the switch ends the open billing period (rule 17 of
    /// `counting.md`).
    pub(super) fn adopt(&mut self, limit: &Limit) -> bool {
        let now_ms = self.now_ms;
        let is_same = *limit == self.limit || self.has_period_of(limit);
        self.limit = limit.clone();
        let has_ended = self.current().is_some_and(|period| {
            let new = if is_same { period.range_ms.clone() } else { find_period(limit, now_ms) };
            let continues = new.contains(&period.range_ms.start) && new.end == period.range_ms.end;
            if continues || period.range_ms.start == now_ms {
                period.is_exhausted &= period.allowance == limit.requests;
                (period.range_ms.end, period.allowance) = (new.end, limit.requests);
            } else {
                (period.range_ms.end, period.has_ended) = (now_ms, true);
            }
            period.has_ended
        });
        self.check_low_balance();
        has_ended
    }

    /// Records an alert for each low-balance threshold that has been crossed (rule 22 of `counting.md`).
    fn check_low_balance(&mut self) {
        let remaining = self.remaining();
        let before = self.last_remaining.replace(remaining).unwrap_or(remaining);
        let thresholds = self.limit.alert_remaining.iter().rev();
        let reached = thresholds.filter(|amount| remaining <= **amount && **amount < before);
        self.alerts.extend(reached.map(|amount| (*amount, remaining)));
    }

    /// Removes billing periods in which nothing was recorded, so that they do not shorten periods that are opened
    /// later.
    fn remove_unused_periods(&mut self) {
        self.periods.retain(|period| {
            period.has_ended
                || period.is_reserved
                || period.is_exhausted
                || !period.amounts.is_empty()
        });
    }

    pub(super) fn finish_operation(&mut self) {
        self.check_low_balance();
        self.remove_unused_periods();
        if self.current().is_none() && self.balance() == 0 && self.held() == 0 {
            self.last_remaining = None;
        }
    }

    /// Advances the time to `now_ms`. Returns true if credits have expired or a billing period has ended.
    pub(super) fn wait_until(&mut self, now_ms: u64, limit: &Limit) -> bool {
        let mut has_changed = false;
        for at in self.order_grants() {
            let Grant { balance, expires_ms, .. } = self.grants[at];
            if balance > 0 && expires_ms <= now_ms {
                (self.grants[at].balance, has_changed) = (0, true);
                self.record(expires_ms - 1, "expired", balance);
            }
        }
        for at in 0..self.periods.len() {
            if !self.periods[at].has_ended && self.periods[at].range_ms.end <= now_ms {
                (self.periods[at].has_ended, has_changed) = (true, true);
                if self.has_period_of(limit) {
                    self.periods[at].allowance = limit.requests;
                }
            }
        }
        self.now_ms = now_ms;
        has_changed
    }

    /// Returns the indexes of the grants in spending order: by expiry, and then by age.
    fn order_grants(&self) -> Vec<usize> {
        let mut grants = Vec::from_iter(0..self.grants.len());
        grants.sort_by_key(|at| self.grants[*at].expires_ms);
        grants
    }

    pub(super) fn balance(&self) -> u64 {
        self.returned + self.grants.iter().map(|grant| grant.balance).sum::<u64>()
    }

    /// Returns true if any credits expire by this time.
    pub(super) fn loses_credits_by(&self, at_ms: u64) -> bool {
        self.grants.iter().any(|grant| grant.balance > 0 && grant.expires_ms <= at_ms)
    }

    fn held(&self) -> u64 {
        self.holds.values().sum()
    }

    /// Returns the unused allowance plus the credits.
    pub(super) fn remaining(&self) -> u64 {
        let used = self.find(self.now_ms).map_or(0, |at| self.periods[at].paid.allowance);
        self.limit.requests.saturating_sub(used) + self.balance()
    }

    /// Returns the highest cost that would be admitted.
    pub(super) fn available(&self) -> u64 {
        self.remaining().saturating_sub(self.held())
    }

    pub(super) fn reserve(&mut self, number: usize, cost: u64) {
        self.open(self.now_ms).is_reserved = true;
        self.holds.insert(number, cost);
    }

    pub(super) fn release(&mut self, number: usize) {
        self.holds.remove(&number);
    }

    /// Bills usage at `at_ms`, one unit at a time (rule 15 of `counting.md`).
    pub(super) fn bill(&mut self, at_ms: u64, cost: u64) {
        for _ in 0..cost {
            let period = self.open(at_ms);
            if period.paid.allowance < period.allowance {
                period.paid.allowance += 1;
            } else if self.use_credit() {
                self.open(at_ms).paid.credits += 1;
            } else {
                self.open(at_ms).paid.overage += 1;
            }
        }
        self.record(at_ms, "admitted", cost);
    }

    pub(super) fn bill_late(&mut self, at_ms: u64, cost: u64) {
        self.remove_unused_periods();
        self.bill(at_ms, cost);
    }

    /// Spends one credit. Returns false if none is left.
    fn use_credit(&mut self) -> bool {
        match self.order_grants().into_iter().find(|at| self.grants[*at].balance > 0) {
            Some(at) if self.grants[at].expires_ms < u64::MAX || self.returned == 0 => {
                self.grants[at].balance -= 1;
            }
            _ if self.returned > 0 => self.returned -= 1,
            _ => return false,
        }
        self.record(self.now_ms, "used", 1);
        true
    }

    /// Refunds usage from the billing period that contains `at_ms`. Returns how much of the refund was allowance,
    /// credits and overage (rule 19 of `counting.md`).
    pub(super) fn refund(&mut self, at_ms: u64, amount: u64) -> Payment {
        let mut refunded = Payment::default();
        let Some(at) = self.find(at_ms) else { return refunded };
        let paid = &mut self.periods[at].paid;
        for _ in 0..amount {
            let (from, to) = match *paid {
                Payment { overage: 1.., .. } => (&mut paid.overage, &mut refunded.overage),
                Payment { credits: 1.., .. } => (&mut paid.credits, &mut refunded.credits),
                Payment { allowance: 1.., .. } => (&mut paid.allowance, &mut refunded.allowance),
                _ => break,
            };
            (*from, *to) = (*from - 1, *to + 1);
        }
        self.returned += refunded.credits;
        self.record(at_ms, "refunded", refunded.total());
        self.record(self.now_ms, "returned", refunded.credits);
        if let Some(period) = self.current() {
            period.is_exhausted &= refunded.total() == 0;
        }
        refunded
    }

    pub(super) fn grant(&mut self, id: u8, amount: u64, expires_ms: Option<u64>) {
        let expires_ms = expires_ms.unwrap_or(u64::MAX);
        self.grants.push(Grant { id, original: amount, amount, balance: amount, expires_ms });
        self.record(self.now_ms, "granted", amount);
        self.open(self.now_ms).is_exhausted = false;
    }

    /// Lowers the grant at index `at` to `amount`. Returns how many unspent credits were removed (rule 20 of
    /// `counting.md`).
    pub(super) fn revoke(&mut self, at: usize, amount: u64) -> u64 {
        let grant = &mut self.grants[at];
        let removed = grant.balance.min(grant.amount - amount);
        (grant.amount, grant.balance) = (amount, grant.balance - removed);
        self.record(self.now_ms, "revoked", removed);
        removed
    }

    /// Records that a request from Envoy with this cost was denied (rule 23 of `counting.md`).
    pub(super) fn deny(&mut self, cost: u64) {
        if !self.limit.soft && (1..cost).contains(&self.remaining()) {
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
        periods.sort_by_key(|period| period.range_ms.start);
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
            add("overage", period.paid.overage.cast_signed());
            figures.retain(|_, amount| *amount != 0);
            statements.push((period, figures));
        }
        statements
    }
}
