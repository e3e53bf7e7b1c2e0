//! Limiters: counters of requests, by object and identifier.
//!
//! A cell has the counters of one identifier, one for each limit name. Each counting algorithm has its own file and
//! computes a counter's new state. This file applies the limits of a check together, stores the states, and removes
//! them when they expire.
//!
//! Invariants:
//! - A cell exists exactly while one alarm row names it, at [`Cell::alarm_ms`].
//! - From [`Counter::ends_ms`] on, a counter counts as absent, whether or not a tick has removed it. So no answer
//!   depends on when ticks run.
//! - An object has a row exactly while it has cells. The row contains their size in bytes.

mod calendar;
mod concurrency;
mod counter;
mod fixed_window;
mod sliding_window;
mod token_bucket;

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use common::limit::{Algorithm, Cost, Limit, Limits};
use common::limits;

use super::clock::{Clock, Correction};
use super::command::{Check, CheckLimits, Refund, Reset};
use super::keys::{self, Alarm};
use super::object::{LimiterUsage, ObjectRecord, ObjectRef, ObjectState};
use super::outcome::{Decision, Outcome, Refusal, Ruling};
use super::policy::{self, Exception, ExceptionRecord, PolicyRecord};
use super::quota::KEY_BYTES;
use super::table::{Table, View, damaged, read};
use super::{Registers, Transaction, keys::split_cell};

pub use concurrency::Concurrency;
pub use counter::{Counter, Mark, take};
pub use fixed_window::Window;
pub use sliding_window::SlidingWindow;
pub use token_bucket::{Reserved, TokenBucket};

/// How a request is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    /// If its limits admit it.
    Checked,
    /// The same, but a limit of concurrent requests is no error: it needs room, and counts nothing.
    Hit,
    /// Even if it is over its limits.
    Charged,
    /// Like [`Count::Checked`], for a reservation that expires at `until_ms` (ms since the Unix epoch).
    Reserved {
        /// When it expires.
        until_ms: u64,
    },
}

/// What a reservation has counted in one limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The limit, as it was when the reservation was made.
    #[serde(with = "common::limit::stored")]
    pub limit: Limit,
    /// How many requests were reserved.
    pub reserved: u64,
    /// How many of them are counted and not given back.
    pub requests: u64,
    /// Where they were counted.
    pub mark: Mark,
}

impl Hold {
    /// Follows its counter, see [`Cell::correct`].
    pub(super) fn correct(&mut self, correction: Correction) {
        match &mut self.mark {
            Mark::Window(at_ms) | Mark::Bucket(at_ms, _) => correction.apply(at_ms),
            Mark::Until(since_ms, until_ms) => {
                correction.apply(since_ms);
                correction.apply(until_ms);
            }
        }
    }
}

/// The stored state of one identifier in a limiter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cell {
    /// The time in the cell's alarm row, in ms of steady time; never later than the end of the last counter.
    pub alarm_ms: u64,
    /// [`Clock::offset_ms`] when the counters were written.
    pub offset_ms: i64,
    /// What the identifier's limits have counted.
    pub counters: Counters,
}

impl Cell {
    /// If the clock was set back since the cell was written, moves back the counters that began in the future. So they
    /// last as long as they should. No row has to be rewritten when the clock is set.
    pub fn correct(&mut self, clock: &Clock) {
        let Some(correction) = clock.correction(self.offset_ms) else { return };
        let Counters { unnamed, named, concurrent } = &mut self.counters;
        for counter in unnamed.iter_mut().chain(named.values_mut()).chain(concurrent.values_mut()) {
            counter.correct(correction);
        }
        self.offset_ms = clock.offset_ms;
    }

    /// The steady time at which the last counter ends, in ms.
    fn ends_ms(&self) -> Option<u64> {
        Some(self.counters.ends_ms()?.saturating_sub_signed(self.offset_ms))
    }

    /// The cell's size in bytes, for its object's quota: see [`super::quota`].
    pub fn bytes(&self, identifier: &str) -> u64 {
        let named = self.counters.named.keys().chain(self.counters.concurrent.keys());
        let named = named.map(|name| KEY_BYTES + name.len() as u64);
        KEY_BYTES + identifier.len() as u64 + named.sum::<u64>()
    }
}

/// The counters of one identifier, by limit name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The counter of the limit that has no name.
    pub unnamed: Option<Counter>,
    /// The counters of limits that have names.
    pub named: BTreeMap<String, Counter>,
    /// The counters of [`Algorithm::Concurrency`], by name; `""` for the limit without one. Requests at the same time and
    /// requests in a window are different things, so both may have the same name.
    pub concurrent: BTreeMap<String, Counter>,
}

impl Counters {
    /// The counter of a limit, even if it has expired.
    pub fn get(&self, limit: &Limit) -> Option<&Counter> {
        match (limit.algorithm, &limit.name) {
            (Algorithm::Concurrency, name) => self.concurrent.get(name.as_deref().unwrap_or("")),
            (_, Some(name)) => self.named.get(name),
            (_, None) => self.unnamed.as_ref(),
        }
    }

    fn get_mut(&mut self, limit: &Limit) -> Option<&mut Counter> {
        match (limit.algorithm, &limit.name) {
            (Algorithm::Concurrency, name) => {
                self.concurrent.get_mut(name.as_deref().unwrap_or(""))
            }
            (_, Some(name)) => self.named.get_mut(name),
            (_, None) => self.unnamed.as_mut(),
        }
    }

    /// All counters, with the names of their limits.
    pub fn iter(&self) -> impl Iterator<Item = (Option<&str>, &Counter)> {
        let named = self.named.iter().chain(&self.concurrent);
        let named = named.map(|(name, counter)| (Some(name.as_str()), counter));
        let named = named.map(|(name, counter)| (name.filter(|name| !name.is_empty()), counter));
        self.unnamed.iter().map(|counter| (None, counter)).chain(named)
    }

    /// Decides a request at `now_ms`: it is counted in all its limits, or in none. A charge is always counted. Returns
    /// whether a counter has changed.
    fn take(
        &mut self,
        limits: &[Limit],
        cost: &Cost,
        count: Count,
        now_ms: u64,
    ) -> Result<(Decision, bool), Refusal> {
        let taken = |limit: &Limit, cost| take(self.get(limit), limit, cost, count, now_ms);
        if let [limit] = limits {
            // Most checks have one limit. They need no lists.
            let (ruling, counter) = taken(limit, cost.of(limit));
            let is_changed = counter.is_some();
            if counter.is_some_and(|counter| !self.set(limit, counter, now_ms)) {
                return Err(Refusal::LimitsFull);
            }
            let decision = Decision { ruling, limits: Vec::new(), would_refuse: false, now_ms };
            return Ok((decision, is_changed));
        }
        let mut all: Vec<_> = limits.iter().map(|limit| taken(limit, cost.of(limit))).collect();
        if all.iter().any(|(ruling, _)| !ruling.allowed) {
            for (limit, one) in limits.iter().zip(&mut all).filter(|(_, one)| one.0.allowed) {
                *one = taken(limit, 0);
            }
        }
        let rulings: Vec<_> = all.iter().map(|(ruling, _)| *ruling).collect();
        let mut is_changed = false;
        for (limit, (_, counter)) in limits.iter().zip(all) {
            let Some(counter) = counter else { continue };
            is_changed = true;
            if !self.set(limit, counter, now_ms) {
                return Err(Refusal::LimitsFull);
            }
        }
        Ok((decision(limits, rulings, now_ms), is_changed))
    }

    /// What a reservation has just counted.
    fn holds(&self, limits: &[Limit], cost: &Cost, until_ms: u64) -> Vec<Hold> {
        let holds = limits.iter().map(|limit| {
            let requests = cost.of(limit);
            // Without a counter, nothing was counted. But the real cost may be more than 0.
            let counter = self.get(limit);
            let mark = counter.map_or(Mark::Until(0, 0), |counter| counter.mark(until_ms));
            Hold { limit: limit.clone(), reserved: requests, requests, mark }
        });
        holds.collect()
    }

    /// Stores a counter. Returns `false` if there are already the maximum number of named ones.
    fn set(&mut self, limit: &Limit, counter: Counter, now_ms: u64) -> bool {
        if let Some(known) = self.get_mut(limit) {
            *known = counter;
            return true;
        }
        let is_concurrent = limit.algorithm == Algorithm::Concurrency;
        if limit.name.is_none() && !is_concurrent {
            self.unnamed = Some(counter);
            return true;
        }
        self.remove_ended(now_ms);
        let has_room = self.named.len() + self.concurrent.len() < limits::NAMED_LIMITS_MAX;
        if has_room {
            let all = if is_concurrent { &mut self.concurrent } else { &mut self.named };
            all.insert(limit.name.clone().unwrap_or_default(), counter);
        }
        has_room
    }

    fn remove_ended(&mut self, now_ms: u64) {
        self.unnamed.take_if(|counter| counter.ends_ms() <= now_ms);
        self.named.retain(|_, counter| counter.ends_ms() > now_ms);
        self.concurrent.retain(|_, counter| counter.ends_ms() > now_ms);
    }

    /// When the last counter expires; `None` if there are none.
    fn ends_ms(&self) -> Option<u64> {
        self.iter().map(|(_, counter)| counter.ends_ms()).max()
    }
}

/// The decision by several rulings. The one that the guide's members show is, of a refused check, the one with the
/// longest wait, and else the one with the fewest requests left.
fn decision(limits: &[Limit], rulings: Vec<Ruling>, now_ms: u64) -> Decision {
    let ruling = *Ruling::deciding(&rulings, |ruling| ruling);
    let limits = limits.iter().map(|limit| limit.name.clone()).zip(rulings).collect();
    Decision { ruling, limits, would_refuse: false, now_ms }
}

/// Where the limits of a check come from.
#[derive(PartialEq)]
enum Rule<'a> {
    Own(&'a Limits),
    Policy(Box<PolicyRecord>, Option<ExceptionRecord>),
}

impl<'a> Rule<'a> {
    /// Returns `None` if the check refers to a policy that is not stored.
    fn read(view: &dyn View, check: &'a Check, now_ms: u64) -> io::Result<Option<Self>> {
        let type_ = match &check.limits {
            CheckLimits::Own(limits) => return Ok(Some(Self::Own(limits))),
            CheckLimits::Policy(type_) => type_,
        };
        let namespace = check.object.namespace;
        let found = policy::of_identifier(view, namespace, type_, &check.identifier, now_ms)?;
        Ok(found.map(|(record, exception)| Self::Policy(Box::new(record), exception)))
    }

    fn exception(&self) -> Option<&Exception> {
        match self {
            Self::Policy(_, Some(record)) => Some(&record.exception),
            _ => None,
        }
    }

    fn limits(&self) -> &[Limit] {
        match (self, self.exception()) {
            (_, Some(Exception::Limits(limits))) => limits,
            (Self::Own(limits), _) => limits,
            (Self::Policy(record, _), _) => &record.limits,
        }
    }

    /// The decision for an identifier that the policy admits or refuses without counting.
    fn fixed(&self, count: Count, now_ms: u64) -> Option<Decision> {
        let (allowed, requests, at_ms) = match self.exception() {
            Some(Exception::Unlimited) => (true, limits::REQUESTS_MAX, now_ms),
            Some(Exception::Blocked { until_ms }) if count != Count::Charged => {
                (false, 0, *until_ms)
            }
            _ if self.limits().is_empty() => (true, limits::REQUESTS_MAX, now_ms),
            _ => return None,
        };
        let ruling = Ruling {
            allowed,
            limit: requests,
            remaining: requests,
            reset_ms: at_ms,
            retry_ms: at_ms,
        };
        Some(Decision { ruling, limits: Vec::new(), would_refuse: false, now_ms })
    }

    /// Why these limits cannot decide a request with this cost, if so. A shadow policy decides every request.
    fn refusal(&self, cost: &Cost, count: Count) -> Option<Refusal> {
        let limits = self.limits();
        // An exception need not have all limits of its policy.
        let other = match self {
            Self::Policy(record, Some(_)) => &record.limits[..],
            _ => &[],
        };
        let mut names = cost.by_name.keys();
        let has = |name| limits.iter().chain(other).any(|one| one.name.as_ref() == Some(name));
        if !names.all(has) {
            return Some(Refusal::UnknownLimit);
        }
        if matches!(self, Self::Policy(record, _) if record.is_shadow) {
            return None;
        }
        // A check has no end. But it may look.
        let needs_end = |one: &Limit| one.algorithm == Algorithm::Concurrency && cost.of(one) > 0;
        let needs_reservation = match count {
            Count::Checked => limits.iter().any(needs_end),
            // The other limits count it.
            Count::Charged => !limits.is_empty() && limits.iter().all(needs_end),
            Count::Hit | Count::Reserved { .. } => false,
        };
        if needs_reservation {
            return Some(Refusal::OnlyReserved);
        }
        let can_admit =
            count == Count::Charged || limits.iter().all(|limit| limit.can_admit(cost.of(limit)));
        (!can_admit).then_some(Refusal::CostExceedsLimit)
    }

    /// The decision that clients get: a shadow policy refuses nobody.
    fn shown(&self, decision: Decision) -> Decision {
        match self {
            Self::Policy(record, _) if record.is_shadow && !decision.ruling.allowed => {
                let ruling = Ruling { allowed: true, retry_ms: decision.now_ms, ..decision.ruling };
                Decision { ruling, would_refuse: true, ..decision }
            }
            _ => decision,
        }
    }
}

/// The decision on a request, and what a reservation has counted; or why it cannot be decided.
type Counted = Result<(Decision, Vec<Hold>), Refusal>;

/// Decides a request, and counts it if all its limits admit it. A charge is always counted. A check with cost 0 changes
/// nothing.
pub(super) fn check(tx: &mut Transaction, check: &Check, count: Count) -> io::Result<Counted> {
    decide(tx, check, count, !matches!(count, Count::Checked | Count::Hit) || !check.cost.is_zero())
}

/// Decides the next request, and leaves what a refused `check` leaves: if its limits have changed, what counts goes on
/// with the new ones.
pub(super) fn refuse(
    tx: &mut Transaction,
    check: &Check,
    count: Count,
) -> io::Result<Result<Decision, Refusal>> {
    let next = Check { cost: Cost::new(0), ..check.clone() };
    Ok(decide(tx, &next, count, true)?.map(|(decision, _)| decision))
}

fn decide(
    tx: &mut Transaction,
    check: &Check,
    count: Count,
    may_write: bool,
) -> io::Result<Counted> {
    let now_ms = tx.now_ms();
    let Some(rule) = Rule::read(&tx.rows, check, now_ms)? else {
        return Ok(Err(Refusal::NoPolicy));
    };
    if let Some(decision) = rule.fixed(count, now_ms) {
        return Ok(Ok((decision, Vec::new())));
    }
    if let Some(refusal) = rule.refusal(&check.cost, count) {
        return Ok(Err(refusal));
    }
    let mut place = Place::read(tx, &check.object, &check.identifier)?;
    let (decision, is_changed) =
        match place.cell.counters.take(rule.limits(), &check.cost, count, now_ms) {
            Ok(taken) => taken,
            Err(refusal) => return Ok(Err(refusal)),
        };
    let holds = match count {
        Count::Reserved { until_ms } if decision.ruling.allowed => {
            place.cell.counters.holds(rule.limits(), &check.cost, until_ms)
        }
        _ => Vec::new(),
    };
    if is_changed
        && may_write
        && let Some(refusal) = place.write(tx)?
    {
        return Ok(Err(refusal));
    }
    Ok(Ok((rule.shown(decision), holds)))
}

/// Ends what a reservation holds of an identifier: `cost` is what it really costs in each limit. Requests that it has
/// counted too many are given back, as far as they still count. Those that it has counted too few are charged now.
/// Returns the reason if that is refused.
pub(super) fn end_reservation(
    tx: &mut Transaction,
    object: &ObjectRef,
    identifier: &str,
    holds: &mut [Hold],
    cost: impl Fn(&Hold) -> u64,
) -> io::Result<Option<Refusal>> {
    let now_ms = tx.now_ms();
    let mut place = Place::read(tx, object, identifier)?;
    // Otherwise the answer would depend on when ticks run.
    place.cell.counters.remove_ended(now_ms);
    let before = place.cell.counters.clone();
    let (mut limits, mut more) = (Vec::new(), Cost::new(0));
    for hold in holds {
        let cost = cost(hold);
        let Hold { limit, requests, mark, .. } = hold;
        let surplus = requests.saturating_sub(cost);
        if let Some(counter) = place.cell.counters.get_mut(limit) {
            *requests -= counter.end_reservation(*mark, *requests, surplus, now_ms);
        }
        if let Some(missing) = cost.checked_sub(*requests).filter(|missing| *missing > 0) {
            *requests = cost;
            // If the limit has changed since, the requests are charged to what counts now.
            let counter = place.cell.counters.get(limit);
            limits.push(counter.map_or_else(|| limit.clone(), |counter| counter.limit(limit)));
            match &limit.name {
                Some(name) => drop(more.by_name.insert(name.clone(), missing)),
                None => more.requests = missing,
            }
        }
    }
    if !limits.is_empty()
        && let Err(refusal) = place.cell.counters.take(&limits, &more, Count::Charged, now_ms)
    {
        return Ok(Some(refusal));
    }
    if place.cell.counters == before {
        return Ok(None);
    }
    place.cell.counters.remove_ended(now_ms);
    place.write(tx)
}

/// Lets the concurrent requests of a reservation count until `until_ms`.
pub(super) fn extend(
    tx: &mut Transaction,
    object: &ObjectRef,
    identifier: &str,
    holds: &mut [Hold],
    until_ms: u64,
) -> io::Result<Option<Refusal>> {
    if !holds.iter().any(|hold| matches!(hold.mark, Mark::Until(..))) {
        return Ok(None);
    }
    let mut place = Place::read(tx, object, identifier)?;
    for Hold { limit, requests, mark, .. } in holds {
        if let Mark::Until(since_ms, old_ms) = mark
            && let Some(Counter::Concurrency(state)) = place.cell.counters.get_mut(limit)
        {
            state.extend(*since_ms, *old_ms, *requests, until_ms);
            *old_ms = until_ms;
        }
    }
    place.write(tx)
}

/// A cell in the course of an operation.
struct Place<'a> {
    object: &'a ObjectRef,
    identifier: &'a str,
    key: Vec<u8>,
    /// The time in the stored cell's alarm row and the cell's size, if it is stored.
    stored: Option<(u64, u64)>,
    cell: Cell,
}

impl<'a> Place<'a> {
    fn read(tx: &Transaction, object: &'a ObjectRef, identifier: &'a str) -> io::Result<Self> {
        let key = keys::cell(object, identifier);
        let cell: Option<Cell> = read(&tx.rows, Table::Cell, &key)?;
        let stored = cell.as_ref().map(|cell| (cell.alarm_ms, cell.bytes(identifier)));
        let mut cell = cell.unwrap_or_default();
        cell.correct(tx.clock());
        Ok(Self { object, identifier, key, stored, cell })
    }

    /// Stores the cell, or removes it if nothing counts. Returns the reason if that is refused.
    fn write(self, tx: &mut Transaction) -> io::Result<Option<Refusal>> {
        let Self { object, identifier, key, stored, cell } = self;
        let bytes_before = stored.map(|(_, bytes)| bytes);
        if cell.counters == Counters::default() {
            if let Some((alarm_ms, bytes)) = stored {
                remove(tx, key, alarm_ms, bytes)?;
            }
            return Ok(None);
        }
        let bytes = cell.bytes(identifier);
        match bytes_before {
            Some(before) if bytes <= before => shrink(tx, &key, before, Some(bytes))?,
            _ => {
                if let Some(refusal) = grow(tx, object, bytes_before, bytes)? {
                    return Ok(Some(refusal));
                }
            }
        }
        write(tx, key, cell, stored.map(|(alarm_ms, _)| alarm_ms));
        Ok(None)
    }
}

/// Stores a cell with counters. `alarm_ms` is the time in its alarm row, if it has one.
fn write(tx: &mut Transaction, key: Vec<u8>, mut cell: Cell, alarm_ms: Option<u64>) {
    cell.offset_ms = tx.clock().offset_ms;
    // Ticks do not look for alarms in the past.
    let ends_ms = cell.ends_ms().unwrap_or_default().max(tx.steady_ms().saturating_add(1));
    cell.alarm_ms = match alarm_ms {
        // The tick at the alarm's time moves the alarm to the end. That is cheaper than moving it here.
        Some(alarm_ms) if alarm_ms <= ends_ms => alarm_ms,
        _ => {
            if let Some(alarm_ms) = alarm_ms {
                tx.rows.delete(Table::Alarm, keys::alarm(Alarm::Window, alarm_ms, &key));
            }
            tx.rows.put(Table::Alarm, keys::alarm(Alarm::Window, ends_ms, &key), Vec::new());
            ends_ms
        }
    };
    tx.rows.write(Table::Cell, key, &cell);
}

/// Decides a check at `now_ms` without writing. Returns `None` if the check needs a write or cannot be decided.
///
/// The log would reach the same decision. `view` may change during the call. The decision is then valid for the moment
/// at which the cell was read.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn peek(view: &dyn View, now_ms: u64, check: &Check) -> io::Result<Option<Decision>> {
    let Some(rule) = Rule::read(view, check, now_ms)? else { return Ok(None) };
    let is_current =
        |view| Ok::<_, io::Error>(Rule::read(view, check, now_ms)?.as_ref() == Some(&rule));
    if let Some(decision) = rule.fixed(Count::Checked, now_ms) {
        return Ok(Some(decision));
    }
    if rule.refusal(&check.cost, Count::Checked).is_some() {
        return Ok(None);
    }
    let cell: Option<Cell> =
        read(view, Table::Cell, &keys::cell(&check.object, &check.identifier))?;
    let (mut cell, registers) = (cell.unwrap_or_default(), Registers::load(view)?);
    cell.correct(&registers.clock);
    // Requests that were counted since `now_ms` must not be combined with requests that have expired since then.
    let now_ms = match rule.limits().iter().all(|limit| limit.algorithm == Algorithm::FixedWindow) {
        true => now_ms,
        false => now_ms.max(registers.now_ms()),
    };
    let taken = cell.counters.take(rule.limits(), &check.cost, Count::Checked, now_ms);
    let taken = taken.ok().filter(|(_, is_changed)| !is_changed || check.cost.is_zero());
    let Some((decision, _)) = taken else { return Ok(None) };
    // If the policy has changed since the first read, the cell may not belong to those limits.
    Ok(is_current(view)?.then(|| rule.shown(decision)))
}

/// Removes all counters of an identifier, under all limit names.
pub(super) fn reset(tx: &mut Transaction, reset: &Reset) -> io::Result<Outcome> {
    let Place { key, stored, .. } = Place::read(tx, &reset.object, &reset.identifier)?;
    if let Some((alarm_ms, bytes)) = stored {
        remove(tx, key, alarm_ms, bytes)?;
    }
    Ok(Outcome::Reset)
}

fn remove(tx: &mut Transaction, key: Vec<u8>, alarm_ms: u64, bytes: u64) -> io::Result<()> {
    tx.rows.delete(Table::Alarm, keys::alarm(Alarm::Window, alarm_ms, &key));
    shrink(tx, &key, bytes, None)?;
    tx.rows.delete(Table::Cell, key);
    Ok(())
}

/// Subtracts requests from an identifier's counters. The counts stop at 0.
pub(super) fn refund(tx: &mut Transaction, refund: &Refund) -> io::Result<Outcome> {
    let now_ms = tx.now_ms();
    let mut place = Place::read(tx, &refund.object, &refund.identifier)?;
    let counters = &mut place.cell.counters;
    // Otherwise the answer would depend on when ticks run.
    counters.remove_ended(now_ms);
    let Cost { requests: other, by_name } = &refund.amount;
    let unnamed = counters.unnamed.iter_mut().map(|counter| counter.give_back(*other, now_ms));
    let named = counters
        .named
        .iter_mut()
        .map(|(name, counter)| counter.give_back(*by_name.get(name).unwrap_or(other), now_ms));
    let requests = unnamed.chain(named).max().unwrap_or(0);
    if requests > 0 {
        // A sliding window or a bucket may have ended now.
        counters.remove_ended(now_ms);
        if let Some(refusal) = place.write(tx)? {
            return Ok(Outcome::Refused(refusal));
        }
    }
    Ok(Outcome::Refunded { requests })
}

/// Handles at most `max` due alarms. Returns how many cells ended, and whether more alarms may be due.
pub(super) fn tick(tx: &mut Transaction, max: usize) -> io::Result<(u64, bool)> {
    let now_ms = tx.steady_ms();
    let (from, to) = keys::alarms_between(Alarm::Window, tx.registers.windows_from_ms, now_ms);
    let due = tx.rows.scan(Table::Alarm, &from, &to, max)?;
    // New alarms are always set for a later time.
    tx.registers.windows_from_ms = now_ms.saturating_add(1);
    let mut ended = 0;
    for (alarm, _) in &due {
        let (_, key) = keys::split_alarm(alarm).ok_or_else(|| damaged("an alarm's key"))?;
        let before: Option<Cell> = read(&tx.rows, Table::Cell, key)?;
        let before = before.ok_or_else(|| damaged("an alarm without its cell"))?;
        tx.rows.delete(Table::Alarm, alarm.clone());
        let (_, _, identifier) = split_cell(key).ok_or_else(|| damaged("a cell's key"))?;
        let bytes = before.bytes(identifier);
        let mut cell = before;
        cell.correct(tx.clock());
        // Time that was skipped since the cell was written does not count: the clock may be set back.
        cell.counters.remove_ended(now_ms.saturating_add_signed(cell.offset_ms));
        match cell.ends_ms() {
            Some(ends_ms) => {
                // The cell was used again since. Its next alarm is at the end of its last counter.
                shrink(tx, key, bytes, Some(cell.bytes(identifier)))?;
                tx.rows.put(Table::Alarm, keys::alarm(Alarm::Window, ends_ms, key), Vec::new());
                cell.alarm_ms = ends_ms;
                tx.rows.write(Table::Cell, key.to_vec(), &cell);
            }
            None => {
                shrink(tx, key, bytes, None)?;
                tx.rows.delete(Table::Cell, key.to_vec());
                ended += 1;
            }
        }
    }
    let more = due.len() == max;
    if let Some((last, _)) = due.last().filter(|_| more) {
        let (last_ms, _) = keys::split_alarm(last).ok_or_else(|| damaged("an alarm's key"))?;
        tx.registers.windows_from_ms = last_ms;
    }
    Ok((ended, more))
}

/// Updates the object's row for a cell that is new or has grown. Returns the reason if that is refused.
fn grow(
    tx: &mut Transaction,
    object: &ObjectRef,
    cell_before: Option<u64>,
    cell_after: u64,
) -> io::Result<Option<Refusal>> {
    let key = keys::object(object);
    let known: Option<ObjectRecord> = read(&tx.rows, Table::Object, &key)?;
    let before = known.as_ref().map(|record| record.state.bytes());
    let mut record = known.unwrap_or_else(|| ObjectRecord {
        name: None,
        created_ms: tx.now_ms(),
        state: ObjectState::Limiter(LimiterUsage::default()),
    });
    let ObjectState::Limiter(usage) = &mut record.state else {
        return Ok(Some(Refusal::OtherClass));
    };
    usage.cells += u64::from(cell_before.is_none());
    usage.bytes = usage.bytes.saturating_sub(cell_before.unwrap_or(0)).saturating_add(cell_after);
    let after = usage.bytes;
    if let Some(refusal) = tx.usage.refusal(&tx.settings.quotas, object, before, after) {
        return Ok(Some(refusal));
    }
    record.name = record.name.or_else(|| object.name.clone());
    tx.usage.resize(object.namespace, before, Some(after));
    tx.usage.warn_if_near(&tx.settings.quotas, object, before, after);
    tx.rows.write(Table::Object, key, &record);
    Ok(None)
}

/// Updates the object's row for a cell that shrinks to `after` bytes or is removed. The last cell removes the row too.
fn shrink(
    tx: &mut Transaction,
    cell_key: &[u8],
    before: u64,
    after: Option<u64>,
) -> io::Result<()> {
    if after == Some(before) {
        return Ok(());
    }
    let (object, namespace, _) = split_cell(cell_key).ok_or_else(|| damaged("a cell's key"))?;
    let record: Option<ObjectRecord> = read(&tx.rows, Table::Object, object)?;
    let mut record = record.ok_or_else(|| damaged("a cell without its object"))?;
    let ObjectState::Limiter(usage) = &mut record.state else {
        return Err(damaged("a cell in an audit shard"));
    };
    let object_before = usage.bytes;
    usage.cells -= u64::from(after.is_none());
    usage.bytes = usage.bytes.saturating_sub(before).saturating_add(after.unwrap_or(0));
    let object_after = (usage.cells > 0).then_some(usage.bytes);
    match object_after {
        Some(_) => tx.rows.write(Table::Object, object.to_vec(), &record),
        None => tx.rows.delete(Table::Object, object.to_vec()),
    }
    tx.usage.resize(namespace, Some(object_before), object_after);
    Ok(())
}
