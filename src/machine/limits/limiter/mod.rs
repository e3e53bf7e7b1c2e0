//! Limiters: counters of requests, by object and identifier.
//!
//! A cell contains the counters of one identifier. `rule.rs` determines which limits apply to a check, and
//! `counters.rs` which counter belongs to a limit. Each algorithm has its own file, and computes a counter's new state.
//! This file stores the cells, and removes them when they expire. Metered limits are counted in
//! [`billing`] instead.
//!
//! Invariants:
//! - A cell exists exactly while one alarm row names it, at [`Cell::alarm_ms`].
//! - From [`Counter::ends_ms`] on, a counter counts as absent, whether or not a tick has removed it. So no outcome
//!   depends on when ticks run.
//! - An object has a row exactly while it has cells. The row contains their size in bytes.

mod concurrency;
mod counter;
mod counters;
mod fixed_window;
mod reserved;
mod rule;
mod sliding_window;
mod together;
mod token_bucket;

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit};

use self::rule::RuleDecision;
use super::billing::{self, Account, LoadedAccount, MeteredClaim};
use super::reservation::ReservedCounts;
use crate::Transaction;
use crate::cluster::clock::Clock;
use crate::cluster::quota::KEY_BYTES;
use crate::command::{Check, CheckLimits, Refund, RefundScope, Reset};
use crate::keys::{self, Alarm, split_cell};
use crate::object::{LimiterSize, ObjectRecord, ObjectRef, ObjectState};
use crate::outcome::{Decision, Outcome, Rejection, TickStats};
use crate::table::{Table, View, corrupt, read};

pub use concurrency::Concurrency;
pub use counter::Counter;
pub use counters::{Counters, LimitCounter};
pub use fixed_window::Window;
pub use reserved::OpenReservations;
pub use rule::Rule;
pub use sliding_window::SlidingWindow;
pub(crate) use together::{extend_retry_time, find_unsatisfiable};
pub use token_bucket::TokenBucket;

/// How a request is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CountMode {
    /// The request is counted if its limits allow it.
    Checked,
    /// Like [`CountMode::Checked`], but for a gateway's request. A concurrency limit, which other checks may not use,
    /// must have free capacity and counts nothing.
    Hit,
    /// The request is counted even if it is over its limits.
    Charged,
    /// Like [`CountMode::Checked`], for a reservation.
    Reserved(ReservationRef),
}

impl CountMode {
    /// Returns the reservation's number, if the request is a reservation.
    fn reservation_number(self) -> Option<u64> {
        match self {
            Self::Reserved(mark) => Some(mark.number),
            Self::Checked | Self::Hit | Self::Charged => None,
        }
    }
}

/// Identifies a reservation in a counter, so that it is refunded only where it was counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationRef {
    /// The reservation's number. Later reservations have greater numbers.
    pub number: u64,
    /// When the reservation expires, in ms since the Unix epoch.
    pub until_ms: u64,
}

/// A request to one limit.
#[derive(Clone, Copy, Debug)]
struct Request<'a> {
    cost: u64,
    count: CountMode,
    now_ms: u64,
    /// The rule that the limit belongs to, if known.
    rule: Option<&'a Rule<'a>>,
}

/// What a reservation holds of one identifier's limits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The unmetered limits that have counted the reservation.
    pub unmetered: Vec<LimitClaim>,
    /// The metered limits that the reservation's cost includes, if only with 0.
    pub metered: Vec<MeteredClaim>,
    /// The names of the soft limits that would have denied the reservation. They do not count its commit either.
    pub uncounted: Vec<String>,
}

impl Claims {
    pub(super) fn has_limit(&self, name: &str) -> bool {
        let unmetered = self.unmetered.iter().map(|claim| &claim.limit);
        let limits = unmetered.chain(self.metered.iter().map(|claim| &claim.limit));
        limits.flat_map(|limit| &limit.name).chain(&self.uncounted).any(|known| known == name)
    }
}

/// The requests that a reservation has counted in one unmetered limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitClaim {
    /// The limit, as it was when the reservation was created.
    #[serde(with = "tallykeep_primitives::limit::stored")]
    pub limit: Limit,
    /// Number of reserved requests.
    pub reserved: u64,
    /// Number of requests that are currently counted, that is, not refunded.
    pub requests: u64,
    /// Identifies the reservation in its counter; `None` if nothing is left to refund.
    pub mark: Option<ReservationRef>,
}

/// The stored state of one identifier in a limiter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cell {
    /// When a tick next inspects the cell for expired counters, in ms of steady time. Never later than the end of the
    /// last counter.
    pub alarm_ms: u64,
    /// [`Clock::offset_ms`] when the counters were written.
    pub offset_ms: i64,
    /// The counters of the identifier's limits.
    pub counters: Counters,
}

impl Cell {
    /// If the clock was set back since the cell was written, shifts back the counters that started in what is now the
    /// future, so that they keep their duration. This happens when a cell is read, so setting the clock rewrites no
    /// rows.
    pub fn correct_times(&mut self, clock: &Clock) {
        let Some(correction) = clock.correction_since(self.offset_ms) else { return };
        self.counters.0.iter_mut().for_each(|tally| tally.counter.correct_times(correction));
        self.offset_ms = clock.offset_ms;
    }

    /// Returns the steady time at which the last counter expires, in ms.
    fn ends_ms(&self) -> Option<u64> {
        Some(self.counters.ends_ms()?.saturating_sub_signed(self.offset_ms))
    }

    /// Returns the cell's size in bytes, as counted by its object's quota: see [`crate::cluster::quota`].
    pub fn quota_bytes(&self, identifier: &str) -> u64 {
        let names = self.counters.0.iter().map(|tally| tally.limit.name.as_ref().map(String::len));
        let (unnamed, named) = names.fold((0, 0), |(unnamed, named), name| match name {
            Some(bytes) => (unnamed, named + KEY_BYTES + bytes as u64),
            None => (unnamed + KEY_BYTES, named),
        });
        // The Durable Objects guide stores one count under the identifier itself.
        unnamed.max(KEY_BYTES) + identifier.len() as u64 + named
    }
}

/// The decision on a request and, for a reservation, what it has counted in each limit; or the reason why the request
/// was rejected.
type CheckResult = Result<(Decision, Claims), Rejection>;

/// Decides a request, and counts it if all its limits allow it. A charge is always counted.
///
/// A check with cost 0 (a peek) changes nothing. The client may charge the actual cost later, so a peek is rejected if
/// the storage quota leaves no space to count one request.
pub(crate) fn check(
    tx: &mut Transaction,
    check: &Check,
    count: CountMode,
) -> io::Result<CheckResult> {
    let is_peek = matches!(count, CountMode::Checked | CountMode::Hit) && check.cost.is_zero();
    decide(tx, check, count, if is_peek { Access::Probe } else { Access::Count })
}

/// Returns the decision that the next request would get, ignoring storage quotas. Changes nothing.
pub(crate) fn peek(tx: &mut Transaction, check: &Check) -> io::Result<Result<Decision, Rejection>> {
    Ok(decide(tx, check, CountMode::Checked, Access::Read)?.map(|(decision, _)| decision))
}

/// Returns the decision that the next request would get, and applies the side effect of a denied `check`: a single
/// unnamed fixed window, as in the Durable Objects guide, may be extended.
pub(crate) fn peek_after_denial(
    tx: &mut Transaction,
    check: &Check,
    count: CountMode,
) -> io::Result<Result<Decision, Rejection>> {
    Ok(decide(tx, check, count, Access::Write)?.map(|(decision, _)| decision))
}

/// Charges the unmetered limits for a gateway's request that was denied. Nothing is billed.
pub(crate) fn charge_denied(tx: &mut Transaction, check: &Check) -> io::Result<CheckResult> {
    decide(tx, check, CountMode::Charged, Access::CountDenied)
}

/// What a decision may change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Ignores the cost, and changes nothing.
    Read,
    /// Like `Read`, but rejects the check if a request could not be stored.
    Probe,
    /// Ignores the cost, but stores a window that was extended.
    Write,
    /// Counts and bills the request if it is allowed.
    Count,
    /// Counts the request, but does not bill it.
    CountDenied,
}

fn decide(
    tx: &mut Transaction,
    check: &Check,
    count: CountMode,
    access: Access,
) -> io::Result<CheckResult> {
    let (now_ms, nothing) = (tx.now_ms(), Cost::new(0));
    let rule = match Rule::for_check(&tx.rows, check, now_ms)? {
        Ok(rule) => rule,
        Err(rejection) => return Ok(Err(rejection)),
    };
    let cost = if matches!(access, Access::Read | Access::Write) { &nothing } else { &check.cost };
    let mut loaded = LoadedCell::read(tx, &check.object, &check.identifier)?;
    let billed = LoadedAccount::for_check(tx, check, &rule)?;
    let account = billed.as_ref().map_or(&billing::NO_ACCOUNT, |billed| &billed.account);
    let RuleDecision { decision, is_changed } =
        match rule.decide(&mut loaded.cell.counters, account, cost, count, now_ms) {
            Ok(decided) => decided,
            Err(rejection) => return Ok(Err(rejection)),
        };

    let is_admitted =
        decision.limit_decision.allowed && !matches!(access, Access::Read | Access::Write);
    if let Some(billed) = billed.as_ref().filter(|_| is_admitted)
        && let Some(rejection) = billed.check_quota(tx)?
    {
        return Ok(Err(rejection));
    }
    let rejection = match access {
        Access::Probe => match loaded.predict_growth_bytes(&rule, account, now_ms) {
            Ok(Some(bytes)) => check_quota(tx, &check.object, bytes)?.err(),
            other => other.err(),
        },
        _ if is_changed && access != Access::Read => loaded.write(tx)?,
        _ => None,
    };
    let mut claims = Claims::default();
    if rejection.is_some() || !is_admitted || access == Access::Probe {
        // If a lower allowance leaves nothing, all requests are denied, so a denial must log the alert.
        let is_denied = matches!(access, Access::Count | Access::Write) && !is_admitted;
        if let Some(billed) = billed.filter(|billed| is_denied && !billed.actions.is_empty()) {
            billed.write(tx)?;
        }
        return Ok(rejection.map_or(Ok((decision, claims)), Err));
    }

    if let CountMode::Reserved(mark) = count {
        for (index, limit) in rule.limits.iter().cloned().enumerate() {
            if decision.limits.get(index).is_some_and(|(_, one)| !one.allowed) {
                claims.uncounted.extend(limit.name);
            } else if !limit.metered {
                let reserved = cost.for_limit(&limit);
                let mark = (reserved > 0).then_some(mark);
                claims.unmetered.push(LimitClaim { limit, reserved, requests: reserved, mark });
            }
        }
    }
    if let Some(mut billed) = billed {
        let unchecked = rule.unchecked.iter().filter(|_| matches!(count, CountMode::Reserved(_)));
        for limit in rule.metered_limits().chain(unchecked) {
            let (mut meter, cost) = (billed.meter(&tx.rows, &rule, limit), cost.for_limit(limit));
            match count {
                CountMode::Reserved(_) => claims.metered.push(meter.reserve(cost)?),
                _ if access == Access::CountDenied => meter.record_denial(cost)?,
                _ => meter.bill(cost, now_ms, None)?,
            }
        }
        billed.write(tx)?;
    }
    Ok(Ok((decision, claims)))
}

/// Returns the actual cost for one limit of a reservation, given the cost in the commit.
pub(super) fn actual_cost(limit: &Limit, reserved: u64, cost: Option<&Cost>) -> u64 {
    match cost {
        // The request has finished, so it no longer counts as concurrent.
        _ if limit.algorithm == Algorithm::Concurrency => 0,
        Some(cost) if cost.applies_to(limit) => cost.for_limit(limit),
        _ => reserved,
    }
}

/// Settles what a reservation has counted in the unmetered limits of one identifier. If more than `cost` was reserved, the
/// surplus is refunded, unless it has already left the counter. If less was reserved, the difference is charged. Returns
/// the rejection if that fails.
pub(crate) fn settle_reserved(
    tx: &mut Transaction,
    part: &mut ReservedCounts,
    cost: Option<&Cost>,
) -> io::Result<Option<Rejection>> {
    let now_ms = tx.now_ms();
    let cost = |claim: &LimitClaim| actual_cost(&claim.limit, claim.reserved, cost);
    let has_more = part.claims.unmetered.iter().any(|claim| cost(claim) > claim.requests);
    let rule = if has_more { part.load_rule(tx)? } else { None };
    let mut loaded = LoadedCell::read(tx, &part.object, &part.identifier)?;
    let counters = &mut loaded.cell.counters;
    // Otherwise the outcome would depend on when ticks run.
    counters.remove_expired(now_ms);
    let before = counters.clone();
    for claim in &mut part.claims.unmetered {
        let cost = cost(claim);
        if let (Some(mark), Some(counter)) = (claim.mark, counters.find_for_claim(claim, now_ms)) {
            let surplus = claim.requests.saturating_sub(cost);
            claim.requests -= counter.settle(mark, claim.requests, surplus, now_ms);
        }
        claim.mark = None;
        if cost > claim.requests
            && let Err(rejection) =
                counters.charge(claim, rule.as_ref(), cost - claim.requests, now_ms)
        {
            return Ok(Some(rejection));
        }
    }
    if *counters == before {
        return Ok(None);
    }
    counters.remove_expired(now_ms);
    loaded.write(tx)
}

/// Moves a reservation's expiry to `until_ms` in each concurrency limit in which it is counted.
pub(crate) fn extend_reserved(
    tx: &mut Transaction,
    object: &ObjectRef,
    identifier: &str,
    claims: &mut [LimitClaim],
    until_ms: u64,
) -> io::Result<Option<Rejection>> {
    if !claims.iter().any(|claim| claim.limit.algorithm == Algorithm::Concurrency) {
        return Ok(None);
    }
    let mut loaded = LoadedCell::read(tx, object, identifier)?;
    for claim in claims {
        if let Some(Counter::Concurrency(state)) =
            loaded.cell.counters.find_for_claim(claim, tx.now_ms())
            && let Some(mark) = &mut claim.mark
        {
            state.move_expiry(*mark, claim.requests, until_ms);
            mark.until_ms = until_ms;
        }
    }
    loaded.write(tx)
}

/// A limiter cell, loaded for an operation.
struct LoadedCell<'a> {
    object: &'a ObjectRef,
    identifier: &'a str,
    key: Vec<u8>,
    /// If the cell is stored: the time for which its expiry is scheduled, and its size in bytes.
    stored: Option<(u64, u64)>,
    cell: Cell,
}

impl<'a> LoadedCell<'a> {
    fn read(tx: &Transaction, object: &'a ObjectRef, identifier: &'a str) -> io::Result<Self> {
        let key = keys::cell(object, identifier);
        let cell: Option<Cell> = read(&tx.rows, Table::Cell, &key)?;
        let stored = cell.as_ref().map(|cell| (cell.alarm_ms, cell.quota_bytes(identifier)));
        let mut cell = cell.unwrap_or_default();
        cell.correct_times(tx.clock());
        Ok(Self { object, identifier, key, stored, cell })
    }

    /// Returns the number of bytes by which one more request would grow the cell, if any, or the reason why the request
    /// could not be counted.
    fn predict_growth_bytes(
        mut self,
        rule: &Rule,
        account: &Account,
        now_ms: u64,
    ) -> Result<Option<u64>, Rejection> {
        let RuleDecision { decision, is_changed } =
            rule.decide(&mut self.cell.counters, account, &Cost::new(1), CountMode::Hit, now_ms)?;
        let before = self.stored.map_or(0, |(_, bytes)| bytes);
        let growth = self.cell.quota_bytes(self.identifier).saturating_sub(before);
        Ok((decision.limit_decision.allowed && is_changed && growth > 0).then_some(growth))
    }

    /// Stores the cell, or removes it if it has no counters. Returns the rejection if the cell cannot be stored.
    fn write(self, tx: &mut Transaction) -> io::Result<Option<Rejection>> {
        let Self { object, identifier, key, stored, cell } = self;
        let bytes_before = stored.map(|(_, bytes)| bytes);
        if cell.counters == Counters::default() {
            if let Some((alarm_ms, bytes)) = stored {
                tx.rows.delete(Table::Alarm, keys::alarm(Alarm::Window, alarm_ms, &key));
                shrink_object(tx, &key, bytes, None)?;
                tx.rows.delete(Table::Cell, key);
            }
            return Ok(None);
        }
        let bytes = cell.quota_bytes(identifier);
        match bytes_before {
            Some(before) if bytes <= before => shrink_object(tx, &key, before, Some(bytes))?,
            _ => {
                if let Some(rejection) = grow_object(tx, object, bytes_before, bytes)? {
                    return Ok(Some(rejection));
                }
            }
        }
        write_cell(tx, key, cell, stored.map(|(alarm_ms, _)| alarm_ms));
        Ok(None)
    }
}

/// Stores a cell that has counters, and schedules its expiry. `alarm_ms` is the time for which its expiry was scheduled
/// so far, if any.
fn write_cell(tx: &mut Transaction, key: Vec<u8>, mut cell: Cell, alarm_ms: Option<u64>) {
    cell.offset_ms = tx.clock().offset_ms;
    // Ticks do not scan for alarms in the past.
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

/// Clears the unmetered counts of an identifier, under all limits or under one.
pub(crate) fn reset(tx: &mut Transaction, reset: &Reset) -> io::Result<Outcome> {
    let Reset { object, identifier, type_, limit: name } = reset;
    let is_reset = |limit: &Limit| name.is_none() || limit.name == *name;
    let mut loaded = LoadedCell::read(tx, object, identifier)?;
    let counters = &mut loaded.cell.counters;
    counters.remove_expired(tx.now_ms());
    let existed = counters.0.extract_if(.., |one| is_reset(&one.limit)).count() > 0;
    if let (Some(type_), Some(name), false) = (type_, name, existed)
        && let Some(rule) = Rule::load(&tx.rows, object.namespace, type_, identifier, tx.now_ms())?
    {
        if rule.find_metered(name).is_some() {
            return Ok(Outcome::Rejected(Rejection::NotResettable));
        } else if !rule.has_limit(name) {
            return Ok(Outcome::Rejected(Rejection::UnknownLimit));
        }
    }
    // The cell only shrinks, so no quota can reject it.
    loaded.write(tx)?;
    Ok(Outcome::Reset { existed })
}

/// Subtracts requests from an identifier's counters. The counts stop at 0.
///
/// Only the policy or the request's own limits can show whether a limit name is misspelt or its counter has merely
/// expired. Without them, the name is reported as unmatched, and the refund is not rejected.
pub(crate) fn refund(tx: &mut Transaction, refund: &Refund) -> io::Result<Outcome> {
    let now_ms = tx.now_ms();
    let Refund { scope, object, identifier, amount } = refund;
    let mut loaded = LoadedCell::read(tx, object, identifier)?;
    let counters = &mut loaded.cell.counters;
    // Otherwise the outcome would depend on when ticks run.
    counters.remove_expired(now_ms);
    let has_count = |name| counters.0.iter().any(|tally| tally.limit.name.as_ref() == Some(name));
    let is_backdated = matches!(scope, RefundScope::Billed { at_ms: Some(_), .. });
    let mut unmatched: Vec<_> =
        amount.by_name.keys().filter(|name| is_backdated || !has_count(name)).cloned().collect();
    let stored = |type_| Rule::load(&tx.rows, object.namespace, type_, identifier, now_ms);
    let rule = match scope {
        RefundScope::Charged(CheckLimits::Own(limits)) => Some(Rule::from_config(limits)),
        RefundScope::Charged(CheckLimits::Policy(type_)) | RefundScope::Billed { type_, .. } => {
            stored(type_)?
        }
        RefundScope::All(Some(type_)) if !unmatched.is_empty() => stored(type_)?,
        RefundScope::All(_) => None,
    };
    if rule.as_ref().is_some_and(|rule| !unmatched.iter().all(|name| rule.has_limit(name))) {
        return Ok(Outcome::Rejected(Rejection::UnknownLimit));
    }
    if let RefundScope::Billed { at_ms: Some(at_ms), .. } = scope {
        if rule.is_none() {
            return Ok(Outcome::Rejected(Rejection::NoPolicy));
        } else if !billing::can_backdate(*at_ms, now_ms) {
            return Ok(Outcome::Rejected(Rejection::TimeOutOfRange));
        }
    }
    let before = counters.clone();
    let in_scope = |tally: &LimitCounter| match scope {
        RefundScope::All(_) | RefundScope::Billed { .. } => !is_backdated,
        RefundScope::Charged(_) => rule
            .as_ref()
            .is_some_and(|rule| rule.limits.iter().any(|one| one.shares_counter(&tally.limit))),
    };
    let mut requests = counters.refund(amount, in_scope, now_ms);
    if *counters != before {
        // A sliding window or a bucket may have ended now.
        counters.remove_expired(now_ms);
        if let Some(rejection) = loaded.write(tx)? {
            return Ok(Outcome::Rejected(rejection));
        }
    }
    let mut metered = BTreeMap::new();
    if let (RefundScope::Billed { type_, at_ms, author }, Some(rule)) = (scope, &rule) {
        let at_ms = at_ms.map_or(now_ms, |at_ms| at_ms.min(now_ms));
        let mut billed = LoadedAccount::read(tx, object.namespace, type_, identifier)?;
        for limit in rule.metered_limits().filter(|limit| amount.applies_to(limit)) {
            let mut meter = billed.meter(&tx.rows, rule, limit);
            let returned = meter.refund(amount.for_limit(limit), at_ms, author.as_deref())?;
            requests = requests.max(returned.total());
            unmatched.retain(|name| returned.total() == 0 || *name != limit.key());
            metered.insert(limit.key().into_owned(), returned);
        }
        billed.write(tx)?;
    }
    Ok(Outcome::Refunded { requests, unmatched, metered })
}

/// Removes expired counters from at most `max` cells that are due, and records the result in `stats`.
pub(crate) fn expire_cells(
    tx: &mut Transaction,
    max: usize,
    stats: &mut TickStats,
) -> io::Result<()> {
    let now_ms = tx.steady_ms();
    let (from, to) = keys::alarm_range(Alarm::Window, tx.registers.windows_from_ms, now_ms);
    let due = tx.rows.scan(Table::Alarm, &from, &to, max)?;
    // New alarms are always set for a later time.
    tx.registers.windows_from_ms = now_ms.saturating_add(1);
    for (alarm, _) in &due {
        let (_, key) = keys::split_alarm(alarm).ok_or_else(|| corrupt("invalid alarm key"))?;
        let before: Option<Cell> = read(&tx.rows, Table::Cell, key)?;
        let before = before.ok_or_else(|| corrupt("an alarm refers to a missing cell"))?;
        tx.rows.delete(Table::Alarm, alarm.clone());
        let (_, _, identifier) = split_cell(key).ok_or_else(|| corrupt("invalid cell key"))?;
        let bytes = before.quota_bytes(identifier);
        let mut cell = before;
        cell.correct_times(tx.clock());
        // Time that was skipped since the cell was written does not count: the clock may be set back.
        cell.counters.remove_expired(now_ms.saturating_add_signed(cell.offset_ms));
        match cell.ends_ms() {
            Some(ends_ms) => {
                // The cell was used again since. Its next alarm is at the end of its last counter.
                shrink_object(tx, key, bytes, Some(cell.quota_bytes(identifier)))?;
                tx.rows.put(Table::Alarm, keys::alarm(Alarm::Window, ends_ms, key), Vec::new());
                cell.alarm_ms = ends_ms;
                tx.rows.write(Table::Cell, key.to_vec(), &cell);
            }
            None => {
                shrink_object(tx, key, bytes, None)?;
                tx.rows.delete(Table::Cell, key.to_vec());
                stats.windows += 1;
            }
        }
    }
    let more = due.len() == max;
    if let Some((last, _)) = due.last().filter(|_| more) {
        let (last_ms, _) = keys::split_alarm(last).ok_or_else(|| corrupt("invalid alarm key"))?;
        tx.registers.windows_from_ms = last_ms;
    }
    stats.more |= more;
    Ok(())
}

/// Checks that a limiter may grow by `bytes`. Returns its record (`None` if it is new), or the rejection.
fn check_quota(
    tx: &mut Transaction,
    object: &ObjectRef,
    bytes: u64,
) -> io::Result<Result<Option<ObjectRecord>, Rejection>> {
    let known: Option<ObjectRecord> = read(&tx.rows, Table::Object, &keys::object(object))?;
    let before = match known.as_ref().map(|record| &record.state) {
        Some(ObjectState::Limiter(limiter)) => Some(limiter.bytes),
        Some(_) => return Ok(Err(Rejection::OtherClass)),
        None => None,
    };
    let after = before.unwrap_or(0).saturating_add(bytes);
    Ok(tx.usage.check_growth(&tx.settings.quotas, object, before, after).map_or(Ok(known), Err))
}

/// Updates the object's row for a cell that is new or has grown. Returns the rejection if the object may not grow.
fn grow_object(
    tx: &mut Transaction,
    object: &ObjectRef,
    cell_before: Option<u64>,
    cell_after: u64,
) -> io::Result<Option<Rejection>> {
    let bytes = cell_after - cell_before.unwrap_or(0);
    let known = match check_quota(tx, object, bytes)? {
        Ok(known) => known,
        Err(rejection) => return Ok(Some(rejection)),
    };
    let before = known.as_ref().map(|record| record.state.quota_bytes());
    let mut record = known.unwrap_or_else(|| ObjectRecord {
        name: None,
        created_ms: tx.now_ms(),
        state: ObjectState::Limiter(LimiterSize::default()),
    });
    let ObjectState::Limiter(usage) = &mut record.state else {
        unreachable!("only limiters have cells");
    };
    usage.cells += u64::from(cell_before.is_none());
    usage.bytes = usage.bytes.saturating_add(bytes);
    let after = usage.bytes;
    record.name = record.name.or_else(|| object.name.clone());
    tx.usage.resize(object.namespace, before, Some(after));
    tx.usage.warn_near_quota(&tx.settings.quotas, object, before, after);
    tx.rows.write(Table::Object, keys::object(object), &record);
    Ok(None)
}

/// Updates the object's row for a cell that shrinks to `new_bytes` or is removed. Removing the last cell removes the
/// object's row too.
fn shrink_object(
    tx: &mut Transaction,
    cell_key: &[u8],
    old_bytes: u64,
    new_bytes: Option<u64>,
) -> io::Result<()> {
    if new_bytes == Some(old_bytes) {
        return Ok(());
    }
    let (object, namespace, _) = split_cell(cell_key).ok_or_else(|| corrupt("invalid cell key"))?;
    let record: Option<ObjectRecord> = read(&tx.rows, Table::Object, object)?;
    let mut record = record.ok_or_else(|| corrupt("the object of a cell is missing"))?;
    let ObjectState::Limiter(usage) = &mut record.state else {
        return Err(corrupt("a cell belongs to an audit shard"));
    };
    let object_before = usage.bytes;
    usage.cells -= u64::from(new_bytes.is_none());
    usage.bytes = usage.bytes.saturating_sub(old_bytes).saturating_add(new_bytes.unwrap_or(0));
    let object_after = (usage.cells > 0).then_some(usage.bytes);
    match object_after {
        Some(_) => tx.rows.write(Table::Object, object.to_vec(), &record),
        None => tx.rows.delete(Table::Object, object.to_vec()),
    }
    tx.usage.resize(namespace, Some(object_before), object_after);
    Ok(())
}
