//! Limiters: counters of requests, by object and identifier.
//!
//! A cell has the counters of one identifier. `rule.rs` says which limits apply to a check, and `counters.rs` which counter
//! belongs to a limit. Each algorithm has a file of its own, and computes a counter's new state. This file stores the cells,
//! and removes them when they expire. `meter.rs` adds up what metered limits have granted.
//!
//! Invariants:
//! - A cell exists exactly while one alarm row names it, at [`Cell::alarm_ms`].
//! - From [`Counter::ends_ms`] on, a counter counts as absent, whether or not a tick has removed it. So no answer
//!   depends on when ticks run.
//! - An object has a row exactly while it has cells. The row contains their size in bytes.

mod calendar;
mod concurrency;
mod counter;
mod counters;
mod fixed_window;
pub(crate) mod meter;
mod rates;
mod reserved;
mod rule;
mod sliding_window;
mod together;
mod token_bucket;

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit};

use self::rule::Decided;
use super::reservation::Part;
use crate::Transaction;
use crate::cluster::clock::Clock;
use crate::cluster::quota::KEY_BYTES;
use crate::command::{Check, CheckLimits, Refund, RefundScope, Reset};
use crate::keys::{self, Alarm, split_cell};
use crate::object::{LimiterUsage, ObjectRecord, ObjectRef, ObjectState};
use crate::outcome::{Decision, Outcome, Refusal};
use crate::table::{Table, View, damaged, read};

pub use concurrency::Concurrency;
pub use counter::Counter;
pub use counters::{Counters, Origin, Tally};
pub use fixed_window::Window;
pub use meter::{Meter, Meters, MetersRecord, Span, type_hash};
pub use rates::{Rates, Source};
pub use reserved::Holds;
pub use rule::Rule;
pub use sliding_window::SlidingWindow;
pub(crate) use together::{never_fits, wait_for_all};
pub use token_bucket::TokenBucket;

/// How a request is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    /// If its limits admit it.
    Checked,
    /// The same, but a limit of concurrent requests is no error: it needs room, and counts nothing.
    Hit,
    /// Even if it is over its limits.
    Charged,
    /// Like [`Count::Checked`], for a reservation.
    Reserved(Mark),
}

impl Count {
    /// The number of the reservation, if the request is one.
    fn reservation(self) -> Option<u64> {
        match self {
            Self::Reserved(mark) => Some(mark.number),
            Self::Checked | Self::Hit | Self::Charged => None,
        }
    }
}

/// How counters know a reservation, so that it is given back where it was counted and nowhere else.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Later reservations have greater numbers.
    pub number: u64,
    /// When it expires, in ms since the Unix epoch. In the hold of a window or a bucket: until when time alone leaves some
    /// of it in the count.
    pub until_ms: u64,
}

/// A request to one limit.
#[derive(Clone, Copy, Debug)]
struct Request<'a> {
    cost: u64,
    count: Count,
    now_ms: u64,
    /// Where the limit comes from, if that is known.
    rule: Option<&'a Rule<'a>>,
}

/// What a reservation has counted in one limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The limit, as it was when the reservation was made.
    #[serde(with = "tallykeep_primitives::limit::stored")]
    pub limit: Limit,
    /// Where that limit has come from.
    pub origin: Origin,
    /// How many requests were reserved.
    pub reserved: u64,
    /// How many of them are counted and not given back.
    pub requests: u64,
    /// `None` if there is nothing to give back any more.
    pub mark: Option<Mark>,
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
        self.counters.0.iter_mut().for_each(|tally| tally.counter.correct(correction));
        self.offset_ms = clock.offset_ms;
    }

    /// The steady time at which the last counter ends, in ms.
    fn ends_ms(&self) -> Option<u64> {
        Some(self.counters.ends_ms()?.saturating_sub_signed(self.offset_ms))
    }

    /// The cell's size in bytes, for its object's quota: see [`crate::cluster::quota`].
    pub fn bytes(&self, identifier: &str) -> u64 {
        let names = self.counters.0.iter().map(|tally| tally.limit.name.as_ref().map(String::len));
        let (unnamed, named) = names.fold((0, 0), |(unnamed, named), name| match name {
            Some(bytes) => (unnamed, named + KEY_BYTES + bytes as u64),
            None => (unnamed + KEY_BYTES, named),
        });
        // The guide stores one count under the identifier itself.
        unnamed.max(KEY_BYTES) + identifier.len() as u64 + named
    }
}

/// The decision on a request, and what a reservation has counted; or why it cannot be decided.
type Counted = Result<(Decision, Vec<Hold>), Refusal>;

/// Decides a request, and counts it if all its limits admit it. A charge is always counted.
///
/// A check with cost 0 changes nothing. But its real cost may be charged later, so it needs the room to count one request.
pub(crate) fn check(tx: &mut Transaction, check: &Check, count: Count) -> io::Result<Counted> {
    let is_look = matches!(count, Count::Checked | Count::Hit) && check.cost.is_zero();
    decide(tx, check, count, if is_look { Access::Probe } else { Access::Grant })
}

/// What the limits say to the next request, whether or not there is room to count it. Changes nothing.
pub(crate) fn look(tx: &mut Transaction, check: &Check) -> io::Result<Result<Decision, Refusal>> {
    let next = Check { cost: Cost::new(0), ..check.clone() };
    Ok(decide(tx, &next, Count::Checked, Access::Read)?.map(|(decision, _)| decision))
}

/// Decides the next request, and leaves what a refused `check` leaves: the guide's window may have got a later end.
pub(crate) fn refuse(
    tx: &mut Transaction,
    check: &Check,
    count: Count,
) -> io::Result<Result<Decision, Refusal>> {
    let next = Check { cost: Cost::new(0), ..check.clone() };
    Ok(decide(tx, &next, count, Access::Write)?.map(|(decision, _)| decision))
}

/// What a decision does with its cell.
#[derive(Clone, Copy)]
enum Access {
    Read,
    /// Reads it, and is refused if a request could not be written.
    Probe,
    Write,
    /// Writes it, and meters a request that is admitted.
    Grant,
}

fn decide(
    tx: &mut Transaction,
    check: &Check,
    count: Count,
    access: Access,
) -> io::Result<Counted> {
    let now_ms = tx.now_ms();
    let Some(rule) = Rule::read(&tx.rows, check, now_ms)? else {
        return Ok(Err(Refusal::NoPolicy));
    };
    let mut place = Place::read(tx, &check.object, &check.identifier)?;
    let Decided { decision, is_changed, mut holds } =
        match rule.decide(&mut place.cell.counters, &check.cost, count, now_ms) {
            Ok(decided) => decided,
            Err(refusal) => return Ok(Err(refusal)),
        };
    // If a shadow policy would refuse a hit, the caller decides how it is counted.
    let is_granted = matches!(access, Access::Grant)
        && decision.limit_decision.allowed
        && !(count == Count::Hit && decision.would_refuse);
    let grant = match is_granted
        .then(|| meter::Grant::prepare(tx, check, &rule))
        .transpose()?
        .transpose()
    {
        Ok(grant) => grant.flatten(),
        Err(refusal) => return Ok(Err(refusal)),
    };
    let refusal = match access {
        Access::Write | Access::Grant if is_changed => place.write(tx)?,
        Access::Write | Access::Grant | Access::Read => None,
        Access::Probe
            if decision.limit_decision.allowed
                && meter::is_full(&tx.rows, &tx.settings.quotas, check, &rule)? =>
        {
            Some(Refusal::ObjectsFull)
        }
        Access::Probe => match place.growth(&rule, now_ms) {
            Ok(Some(bytes)) => room(tx, &check.object, bytes)?.err(),
            other => other.err(),
        },
    };
    if let Some(grant) = grant.filter(|_| refusal.is_none()) {
        holds.extend(grant.apply(tx, count)?);
    }
    Ok(refusal.map_or(Ok((decision, holds)), Err))
}

/// Meters a hit that only its shadow policy has admitted.
pub(crate) fn meter_hit(tx: &mut Transaction, check: &Check) -> io::Result<()> {
    if let Some(rule) = Rule::read(&tx.rows, check, tx.now_ms())?
        && let Ok(Some(grant)) = meter::Grant::prepare(tx, check, &rule)?
    {
        grant.apply(tx, Count::Hit)?;
    }
    Ok(())
}

/// Ends what a reservation holds of an identifier: `cost` is what it really costs in each limit. Requests that it has
/// counted too many are given back, as far as they still count. Those that it has counted too few are charged now,
/// to the same limit.
/// Returns the reason if that is refused.
pub(crate) fn end_reservation(
    tx: &mut Transaction,
    part: &mut Part,
    cost: impl Fn(&Hold) -> u64,
) -> io::Result<Option<Refusal>> {
    let corrected = meter::corrected(tx, part)?;
    let refusal = end_in_counters(tx, part, &cost)?;
    if refusal.is_none() {
        meter::settle(tx, part, &corrected, cost)?;
    }
    Ok(refusal)
}

fn end_in_counters(
    tx: &mut Transaction,
    Part { object, identifier, policy, holds }: &mut Part,
    cost: impl Fn(&Hold) -> u64,
) -> io::Result<Option<Refusal>> {
    let now_ms = tx.now_ms();
    let mut place = Place::read(tx, object, identifier)?;
    let holds = holds.iter_mut().filter(|hold| !matches!(hold.origin, Origin::Meter(_)));
    let holds: Vec<_> = holds.collect();
    let has_more = holds.iter().any(|hold| cost(hold) > hold.requests);
    let rule = match policy.as_ref().filter(|_| has_more) {
        Some(type_) => Rule::stored(&tx.rows, object.namespace, type_, identifier, now_ms)?,
        None => None,
    };
    let counters = &mut place.cell.counters;
    // Otherwise the answer would depend on when ticks run.
    counters.remove_ended(now_ms);
    let before = counters.clone();
    for hold in holds {
        let cost = cost(hold);
        if let (Some(mark), Some(counter)) = (hold.mark, counters.of_hold(hold, now_ms)) {
            let surplus = hold.requests.saturating_sub(cost);
            hold.requests -= counter.end(mark, hold.requests, surplus, now_ms);
            if let (Counter::TokenBucket(bucket), Origin::Config, 1..) =
                (counter, hold.origin, cost)
            {
                // From here on it is a counted request like any other, see `token_bucket::take`.
                bucket.requests = hold.limit.requests.max(1);
            }
        }
        hold.mark = None;
        if cost > hold.requests
            && let Err(refusal) = counters.charge(hold, rule.as_ref(), cost - hold.requests, now_ms)
        {
            return Ok(Some(refusal));
        }
    }
    if *counters == before {
        return Ok(None);
    }
    counters.remove_ended(now_ms);
    place.write(tx)
}

/// Whether an identifier's counters have lost a reservation before its time: by a reset, or a refund that has emptied them.
pub(crate) fn is_forgotten(
    view: &dyn View,
    clock: &Clock,
    Part { object, identifier, holds, .. }: &Part,
    now_ms: u64,
) -> io::Result<bool> {
    if !holds.iter().filter_map(|hold| hold.mark).any(|mark| now_ms < mark.until_ms) {
        return Ok(false);
    }
    let mut cell = Place::uncorrected(view, object, identifier)?.cell;
    cell.correct(clock);
    let has = |hold: &Hold| {
        let tally = cell.counters.get(&hold.limit, hold.origin, now_ms);
        hold.mark.zip(tally).is_some_and(|(mark, tally)| tally.counter.has(mark))
    };
    Ok(!holds.iter().any(has))
}

/// Lets the concurrent requests of a reservation count until `until_ms`.
pub(crate) fn extend(
    tx: &mut Transaction,
    object: &ObjectRef,
    identifier: &str,
    holds: &mut [Hold],
    until_ms: u64,
) -> io::Result<Option<Refusal>> {
    if !holds.iter().any(|hold| hold.limit.algorithm == Algorithm::Concurrency) {
        return Ok(None);
    }
    let mut place = Place::read(tx, object, identifier)?;
    for hold in holds {
        if let Some(Counter::Concurrency(state)) = place.cell.counters.of_hold(hold, tx.now_ms())
            && let Some(mark) = &mut hold.mark
        {
            state.extend(*mark, hold.requests, until_ms);
            mark.until_ms = until_ms;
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
        let mut place = Self::uncorrected(&tx.rows, object, identifier)?;
        place.cell.correct(tx.clock());
        Ok(place)
    }

    /// The caller has to call [`Cell::correct`].
    fn uncorrected(
        view: &dyn View,
        object: &'a ObjectRef,
        identifier: &'a str,
    ) -> io::Result<Self> {
        let key = keys::cell(object, identifier);
        let cell: Option<Cell> = read(view, Table::Cell, &key)?;
        let stored = cell.as_ref().map(|cell| (cell.alarm_ms, cell.bytes(identifier)));
        Ok(Self { object, identifier, key, stored, cell: cell.unwrap_or_default() })
    }

    /// By how many bytes one more request would let the cell grow, if it does; or why it could not be counted.
    fn growth(mut self, rule: &Rule, now_ms: u64) -> Result<Option<u64>, Refusal> {
        let Decided { decision, is_changed, .. } =
            rule.decide(&mut self.cell.counters, &Cost::new(1), Count::Hit, now_ms)?;
        let before = self.stored.map_or(0, |(_, bytes)| bytes);
        let growth = self.cell.bytes(self.identifier).saturating_sub(before);
        Ok((decision.limit_decision.allowed && is_changed && growth > 0).then_some(growth))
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

/// Removes all counters of an identifier, under all limits.
pub(crate) fn reset(tx: &mut Transaction, reset: &Reset) -> io::Result<Outcome> {
    let Place { key, stored, cell, .. } = Place::read(tx, &reset.object, &reset.identifier)?;
    if let Some((alarm_ms, bytes)) = stored {
        remove(tx, key, alarm_ms, bytes)?;
    }
    meter::reset(tx, reset, &cell.counters)?;
    Ok(Outcome::Reset { existed: cell.counters.ends_ms() > Some(tx.now_ms()) })
}

fn remove(tx: &mut Transaction, key: Vec<u8>, alarm_ms: u64, bytes: u64) -> io::Result<()> {
    tx.rows.delete(Table::Alarm, keys::alarm(Alarm::Window, alarm_ms, &key));
    shrink(tx, &key, bytes, None)?;
    tx.rows.delete(Table::Cell, key);
    Ok(())
}

/// Subtracts requests from an identifier's counters. The counts stop at 0.
///
/// Only a policy can tell a misspelt name from one whose count has ended. Without one, both are reported, and not refused.
pub(crate) fn refund(tx: &mut Transaction, refund: &Refund) -> io::Result<Outcome> {
    let now_ms = tx.now_ms();
    let Refund { scope, object, identifier, amount } = refund;
    let mut place = Place::read(tx, object, identifier)?;
    let counters = &mut place.cell.counters;
    // Otherwise the answer would depend on when ticks run.
    counters.remove_ended(now_ms);
    let has_count = |name| counters.0.iter().any(|tally| tally.limit.name.as_ref() == Some(name));
    let mut unmatched: Vec<_> =
        amount.by_name.keys().filter(|name| !has_count(name)).cloned().collect();
    let stored = |type_| Rule::stored(&tx.rows, object.namespace, type_, identifier, now_ms);
    let rule = match scope {
        RefundScope::Charged(CheckLimits::Own(limits)) => Some(Rule::Own(limits)),
        RefundScope::Charged(CheckLimits::Policy(type_)) => stored(type_)?,
        RefundScope::All(Some(type_)) if !unmatched.is_empty() => stored(type_)?,
        RefundScope::All(_) => None,
    };
    if rule.as_ref().is_some_and(|rule| !unmatched.iter().all(|name| rule.has_limit(name))) {
        return Ok(Outcome::Refused(Refusal::UnknownLimit));
    }
    let before = counters.clone();
    let is_meant = |tally: &Tally| match scope {
        RefundScope::All(_) => true,
        RefundScope::Charged(_) => rule.as_ref().is_some_and(|rule| rule.charges(tally)),
    };
    let requests = counters.refund(amount, is_meant, now_ms);
    if *counters != before {
        // A sliding window or a bucket may have ended now.
        counters.remove_ended(now_ms);
        if let Some(refusal) = place.write(tx)? {
            return Ok(Outcome::Refused(refusal));
        }
    }
    // Without a limit, and beyond a shadow policy's, only the meter has counted.
    let metered = meter::refund(tx, refund, &before)?;
    unmatched.retain(|name| !metered.contains_key(name));
    Ok(Outcome::Refunded { requests: metered.into_values().fold(requests, u64::max), unmatched })
}

/// Handles at most `max` due alarms. Returns how many cells ended, and whether more alarms may be due.
pub(crate) fn tick(tx: &mut Transaction, max: usize) -> io::Result<(u64, bool)> {
    let now_ms = tx.steady_ms();
    let (from, to) = keys::alarms_between(Alarm::Window, tx.registers.windows_from_ms, now_ms);
    let due = tx.rows.scan(Table::Alarm, &from, &to, max)?;
    // New alarms are always set for a later time.
    tx.registers.windows_from_ms = now_ms.saturating_add(1);
    let mut ended = 0;
    for (alarm, _) in &due {
        let (_, key) = keys::split_alarm(alarm).ok_or_else(|| damaged("invalid alarm key"))?;
        let before: Option<Cell> = read(&tx.rows, Table::Cell, key)?;
        let before = before.ok_or_else(|| damaged("an alarm refers to a missing cell"))?;
        tx.rows.delete(Table::Alarm, alarm.clone());
        let (_, _, identifier) = split_cell(key).ok_or_else(|| damaged("invalid cell key"))?;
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
        let (last_ms, _) = keys::split_alarm(last).ok_or_else(|| damaged("invalid alarm key"))?;
        tx.registers.windows_from_ms = last_ms;
    }
    Ok((ended, more))
}

/// The row of a limiter that may grow by `bytes`, unless it is new; or why it may not.
fn room(
    tx: &mut Transaction,
    object: &ObjectRef,
    bytes: u64,
) -> io::Result<Result<Option<ObjectRecord>, Refusal>> {
    let known: Option<ObjectRecord> = read(&tx.rows, Table::Object, &keys::object(object))?;
    let before = match known.as_ref().map(|record| &record.state) {
        Some(ObjectState::Limiter(limiter)) => Some(limiter.bytes),
        Some(_) => return Ok(Err(Refusal::OtherClass)),
        None => None,
    };
    let after = before.unwrap_or(0).saturating_add(bytes);
    Ok(tx.usage.refusal(&tx.settings.quotas, object, before, after).map_or(Ok(known), Err))
}

/// Updates the object's row for a cell that is new or has grown. Returns the reason if that is refused.
fn grow(
    tx: &mut Transaction,
    object: &ObjectRef,
    cell_before: Option<u64>,
    cell_after: u64,
) -> io::Result<Option<Refusal>> {
    let bytes = cell_after - cell_before.unwrap_or(0);
    let known = match room(tx, object, bytes)? {
        Ok(known) => known,
        Err(refusal) => return Ok(Some(refusal)),
    };
    let before = known.as_ref().map(|record| record.state.bytes());
    let mut record = known.unwrap_or_else(|| ObjectRecord {
        name: None,
        created_ms: tx.now_ms(),
        state: ObjectState::Limiter(LimiterUsage::default()),
    });
    let ObjectState::Limiter(usage) = &mut record.state else {
        unreachable!("only limiters have cells");
    };
    usage.cells += u64::from(cell_before.is_none());
    usage.bytes = usage.bytes.saturating_add(bytes);
    let after = usage.bytes;
    record.name = record.name.or_else(|| object.name.clone());
    tx.usage.resize(object.namespace, before, Some(after));
    tx.usage.warn_if_near(&tx.settings.quotas, object, before, after);
    tx.rows.write(Table::Object, keys::object(object), &record);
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
    let (object, namespace, _) = split_cell(cell_key).ok_or_else(|| damaged("invalid cell key"))?;
    let record: Option<ObjectRecord> = read(&tx.rows, Table::Object, object)?;
    let mut record = record.ok_or_else(|| damaged("the object of a cell is missing"))?;
    let ObjectState::Limiter(usage) = &mut record.state else {
        return Err(damaged("a cell belongs to an audit shard"));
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
