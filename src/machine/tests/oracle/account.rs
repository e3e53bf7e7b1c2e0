//! The whole history of one metered limit of one identifier, from which every count, balance and statement is
//! recomputed. The rules are those of `counting.md`.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use tallykeep_primitives::limit::Limit;

use super::book::Book;
use super::terms::{find_date, find_period};

/// The numbers of a statement that are not 0, by the name of their field or their day.
pub(super) type Figures = BTreeMap<String, i64>;

#[derive(Clone, Copy, Debug)]
enum Event {
    /// `counted` is the part of the cost that credits did not cover, or 0 for an unlimited identifier.
    Admitted {
        at_ms: u64,
        cost: u64,
        counted: u64,
        overage: u64,
    },
    Refunded {
        at_ms: u64,
        amount: u64,
    },
    Reset,
    Granted {
        amount: u64,
    },
    /// `how` is `used`, `expired` or `revoked`.
    Spent {
        grant: usize,
        amount: u64,
        how: &'static str,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Period {
    pub(super) during: Range<u64>,
    limit: Limit,
    pub(super) allowance: Option<u64>,
    events: Vec<Event>,
    /// Whether Envoy's peeks are denied (rule 22).
    is_exhausted: bool,
    has_ended: bool,
    /// If anything was billed or released after its end, the number of events before that.
    timely_events: Option<usize>,
    /// Whether all its usage was reported after its end.
    pub(super) is_late: bool,
}

impl Period {
    /// Returns the total, the count, the overage and the usage that credits did not cover (rules 14 and 19).
    fn replay(events: &[Event]) -> [u64; 4] {
        events.iter().fold([0; 4], |sums @ [total, count, over, uncovered], event| match *event {
            Event::Admitted { cost, counted, overage, .. } => {
                [total + cost, count + counted, over + overage, uncovered + counted]
            }
            Event::Refunded { amount, .. } => {
                let freed = amount - amount.saturating_sub(over).min(total - uncovered);
                [
                    total - amount,
                    count.saturating_sub(freed),
                    over.saturating_sub(amount),
                    uncovered - freed,
                ]
            }
            Event::Reset => [total, 0, over, uncovered],
            Event::Granted { .. } | Event::Spent { .. } => sums,
        })
    }

    /// Returns the stated overage (rule 23). Only bounds are known if a reservation or late usage outlasts the period,
    /// because either may come before or after the statement.
    pub(super) fn bound_overage(&self) -> RangeInclusive<i64> {
        let [.., most, _] = Self::replay(&self.events);
        let [.., timely, uncovered] =
            Self::replay(&self.events[..self.timely_events.unwrap_or(self.events.len())]);
        let least =
            most - timely + timely.min(uncovered.saturating_sub(self.allowance.unwrap_or(0)));
        least.cast_signed()..=if self.timely_events.is_some() { most } else { least }.cast_signed()
    }
}

#[derive(Clone, Debug)]
pub(super) struct Grant {
    pub(super) id: u8,
    pub(super) amount: u64,
    expires_ms: u64,
    /// `expired` or `revoked`.
    ended: Option<&'static str>,
}

/// What a request has drawn, until it is billed.
#[derive(Clone, Debug, Default)]
struct Hold {
    at_ms: u64,
    allowance: u64,
    credits: Vec<(usize, u64)>,
}

#[derive(Clone, Debug)]
pub(super) struct Account {
    pub(super) limit: Limit,
    /// `None` for an unlimited identifier.
    allowance: Option<u64>,
    now_ms: u64,
    periods: Vec<Period>,
    pub(super) grants: Vec<Grant>,
    /// By the number of the reservation.
    holds: BTreeMap<usize, Hold>,
}

impl Account {
    pub(super) fn new(limit: &Limit, now_ms: u64) -> Self {
        let (periods, grants, holds) = Default::default();
        Self {
            limit: limit.clone(),
            allowance: Some(limit.requests),
            now_ms,
            periods,
            grants,
            holds,
        }
    }

    fn find(&self, at_ms: u64) -> Option<usize> {
        self.periods.iter().position(|period| period.during.contains(&at_ms))
    }

    /// Returns the period of a time. A new one does not overlap the others.
    fn open(&mut self, at_ms: u64) -> usize {
        self.find(at_ms).unwrap_or_else(|| {
            let mut during = find_period(&self.limit, at_ms);
            for other in &self.periods {
                match other.during.end <= at_ms {
                    true => during.start = during.start.max(other.during.end),
                    false => during.end = during.end.min(other.during.start),
                }
            }
            let (limit, allowance) = (self.limit.clone(), self.allowance);
            self.periods.push(Period {
                during,
                limit,
                allowance,
                events: Vec::new(),
                is_exhausted: false,
                has_ended: false,
                timely_events: None,
                is_late: true,
            });
            self.periods.len() - 1
        })
    }

    fn current(&mut self) -> Option<&mut Period> {
        self.find(self.now_ms).map(|at| &mut self.periods[at])
    }

    fn record(&mut self, at_ms: u64, event: Event) {
        let period = self.open(at_ms);
        let period = &mut self.periods[period];
        period.is_late &= period.during.end <= self.now_ms;
        period.events.push(event);
    }

    /// Adopts the limit that applies now, and ends the open period if the limit has another one (rule 20).
    pub(super) fn adopt(&mut self, limit: &Limit, allowance: Option<u64>) {
        let (now_ms, is_same) = (self.now_ms, Book::title(limit) == Book::title(&self.limit));
        (self.limit, self.allowance) = (limit.clone(), allowance);
        let Some(period) = self.current() else { return };
        let end_ms = if is_same { period.during.end } else { find_period(limit, now_ms).end };
        if end_ms == period.during.end || period.during.start == now_ms {
            period.is_exhausted &= period.allowance == allowance;
            (period.during.end, period.allowance) = (end_ms, allowance);
        } else {
            (period.during.end, period.has_ended) = (now_ms, true);
        }
    }

    /// Forgets the periods in which nothing has happened, because they do not determine where others begin.
    fn forget_unused(&mut self) {
        self.periods.retain_mut(|period| {
            let is_held = |hold: &Hold| hold.allowance > 0 && period.during.contains(&hold.at_ms);
            let is_used = period.has_ended
                || period.is_exhausted
                || !period.events.is_empty()
                || self.holds.values().any(is_held);
            period.has_ended |= period.during.end <= self.now_ms;
            is_used
        });
    }

    /// Lets time pass under this limit and allowance.
    pub(super) fn wait_until(&mut self, now_ms: u64, limit: &Limit, allowance: Option<u64>) {
        for grant in self.order_grants() {
            let expires_ms = self.grants[grant].expires_ms;
            if expires_ms <= now_ms {
                self.end_grant(grant, "expired", expires_ms - 1);
            }
        }
        // A change of the allowance may have lifted a denial, which was all that had happened in a period.
        self.forget_unused();
        for period in
            self.periods.iter_mut().filter(|one| !one.has_ended && one.during.end <= now_ms)
        {
            period.has_ended = true;
            if Book::title(limit) == Book::title(&self.limit) {
                period.allowance = allowance;
            }
        }
        self.now_ms = now_ms;
    }

    fn order_grants(&self) -> Vec<usize> {
        let mut grants = Vec::from_iter(0..self.grants.len());
        grants.sort_by_key(|grant| self.grants[*grant].expires_ms);
        grants
    }

    fn free_credits(&self, of: usize) -> u64 {
        let spent =
            self.periods.iter().flat_map(|period| &period.events).filter_map(
                |event| match *event {
                    Event::Spent { grant, amount, .. } => Some((grant, amount)),
                    _ => None,
                },
            );
        let held = self.holds.values().flat_map(|hold| hold.credits.iter().copied());
        let gone = spent.chain(held).filter(|(grant, _)| *grant == of).map(|(_, amount)| amount);
        self.grants[of].amount - gone.sum::<u64>()
    }

    fn free_allowance(&self, period: usize) -> u64 {
        let held = self
            .holds
            .values()
            .filter(|hold| self.find(hold.at_ms) == Some(period))
            .map(|hold| hold.allowance);
        let [_, count, ..] = Period::replay(&self.periods[period].events);
        self.periods[period]
            .allowance
            .map_or(u64::MAX, |allowance| allowance.saturating_sub(count + held.sum::<u64>()))
    }

    pub(super) fn balance(&self) -> u64 {
        (0..self.grants.len()).map(|grant| self.free_credits(grant)).sum()
    }

    pub(super) fn remaining(&self) -> u64 {
        let allowance =
            self.find(self.now_ms).map_or(self.limit.requests, |at| self.free_allowance(at));
        allowance.saturating_add(self.balance())
    }

    /// Draws as much of `cost` as possible, in the order of rules 23 and 24, and returns what is not covered.
    fn draw(&mut self, hold: &mut Hold, cost: u64) -> u64 {
        let period = self.open(hold.at_ms);
        hold.allowance = cost.min(hold.allowance.saturating_add(self.free_allowance(period)));
        let mut left = cost - hold.allowance;
        hold.credits
            .extend(self.order_grants().into_iter().map(|grant| (grant, self.free_credits(grant))));
        for (_, amount) in &mut hold.credits {
            *amount = left.min(*amount);
            left -= *amount;
        }
        if self.periods[period].allowance.is_none() {
            hold.allowance = 0;
        }
        left
    }

    pub(super) fn reserve(&mut self, number: usize, cost: u64) {
        let mut hold = Hold { at_ms: self.now_ms, ..Hold::default() };
        self.draw(&mut hold, cost);
        self.holds.insert(number, hold);
        self.forget_unused();
    }

    /// Bills usage at `at_ms`, and returns the rest of what its reservation holds.
    pub(super) fn bill(&mut self, at_ms: u64, cost: u64, reservation: Option<usize>) {
        let held = reservation.and_then(|number| self.holds.get(&number).cloned());
        let mut hold = held.unwrap_or(Hold { at_ms, ..Hold::default() });
        let overage = self.draw(&mut hold, cost);
        let period = self.open(at_ms);
        let period = &mut self.periods[period];
        if period.during.end <= self.now_ms {
            period.timely_events.get_or_insert(period.events.len());
        }
        self.holds.retain(|number, _| Some(*number) != reservation);
        if cost > 0 {
            self.record(
                at_ms,
                Event::Admitted { at_ms, cost, counted: hold.allowance + overage, overage },
            );
        }
        for (grant, amount) in hold.credits {
            self.spend(grant, amount, "used", self.now_ms);
        }
        for grant in 0..self.grants.len() {
            if let Some(how) = self.grants[grant].ended {
                self.end_grant(grant, how, self.now_ms);
            }
        }
        self.forget_unused();
    }

    fn spend(&mut self, grant: usize, amount: u64, how: &'static str, at_ms: u64) {
        if amount > 0 {
            self.record(at_ms, Event::Spent { grant, amount, how });
        }
    }

    pub(super) fn end_grant(&mut self, grant: usize, how: &'static str, at_ms: u64) {
        let how = *self.grants[grant].ended.get_or_insert(how);
        self.spend(grant, self.free_credits(grant), how, at_ms);
    }

    pub(super) fn grant(&mut self, id: u8, amount: u64, expires_ms: Option<u64>) {
        self.grants.push(Grant {
            id,
            amount,
            expires_ms: expires_ms.unwrap_or(u64::MAX),
            ended: None,
        });
        self.record(self.now_ms, Event::Granted { amount });
        self.current().unwrap().is_exhausted = false;
    }

    pub(super) fn refund(&mut self, amount: u64) {
        let at_ms = self.now_ms;
        if let Some(period) =
            self.current().filter(|period| amount.min(Period::replay(&period.events)[0]) > 0)
        {
            period.events.push(Event::Refunded {
                at_ms,
                amount: amount.min(Period::replay(&period.events)[0]),
            });
            period.is_exhausted = false;
        }
    }

    pub(super) fn reset(&mut self) {
        if let Some(period) = self.current() {
            period.events.extend((!period.events.is_empty()).then_some(Event::Reset));
            period.is_exhausted = false;
        }
        self.forget_unused();
    }

    pub(super) fn exhaust(&mut self) {
        let period = self.open(self.now_ms);
        self.periods[period].is_exhausted = true;
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.find(self.now_ms).is_some_and(|at| self.periods[at].is_exhausted)
    }

    /// Returns the statements, with their corrections added (rules 18 and 25).
    pub(super) fn write_statements(&self) -> Vec<(&Period, Figures)> {
        let mut periods = Vec::from_iter(&self.periods);
        periods.sort_by_key(|period| (period.during.start, period.during.end));
        let (mut statements, mut balance) = (Vec::new(), 0);
        for period in periods {
            let (mut figures, opening) = (Figures::new(), balance);
            let mut add = |name: &str, amount: u64, sign: i64| {
                *figures.entry(name.to_owned()).or_default() += sign * amount.cast_signed();
            };
            let day = |at_ms| find_date(&period.limit, at_ms).to_string();
            for event in &period.events {
                match *event {
                    Event::Admitted { at_ms, cost, .. } => {
                        add("admitted", cost, 1);
                        add(&day(at_ms), cost, 1);
                    }
                    Event::Refunded { at_ms, amount } => {
                        add("refunded", amount, 1);
                        add(&day(at_ms), amount, -1);
                    }
                    Event::Granted { amount } => {
                        add("granted", amount, 1);
                        balance += amount;
                    }
                    Event::Spent { amount, how, .. } => {
                        add(how, amount, 1);
                        balance -= amount;
                    }
                    Event::Reset => {}
                }
            }
            if figures.values().any(|amount| *amount != 0) {
                let [total, ..] = Period::replay(&period.events);
                let sums = [("total", total), ("opening", opening), ("closing", balance)];
                figures.extend(sums.map(|(name, sum)| (name.to_owned(), sum.cast_signed())));
                figures.retain(|_, amount| *amount != 0);
                statements.push((period, figures));
            }
        }
        statements
    }
}
