//! Limiters: counters of requests, by object and identifier.
//!
//! A cell contains the counters of one identifier. `rule.rs` determines which limits apply to a check, and
//! `counters.rs` which counter belongs to a limit. Each algorithm has its own file, and computes a counter's new state.
//! `check.rs` combines these steps to apply a check. This file stores the cells, and removes them when they expire.
//! Metered limits are counted in [`billing`] instead.
//!
//! Invariants:
//! - A cell exists exactly while one alarm row names it, at [`Cell::alarm_ms`].
//! - From [`Counter::ends_ms`] on, a counter counts as absent, whether or not a tick has removed it. So no outcome
//!   depends on when ticks run.
//! - An object has a row exactly while it has cells. The row contains their size in bytes.

mod check;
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
use crate::cluster::clock::Clock;
use crate::cluster::quota::KEY_BYTES;
use crate::command::{Check, CheckLimits, Refund, RefundScope, Reset};
use crate::error::ApplyResult;
use crate::keys::{self, SteadyAlarm, split_cell};
use crate::object::{LimiterSize, ObjectRecord, ObjectRef, ObjectState};
use crate::outcome::{Outcome, Rejection, TickStats};
use crate::table::{Table, View, corrupt, read};
use crate::{SINCE_0_6, SINCE_0_7, SteadyMs, Transaction};

pub(crate) use check::{
    Checked, charge_denied, check, check_among, peek, peek_after_denial, reserve_with_rule,
};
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
    mode: CountMode,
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
    /// Returns the names of the limits that the reservation includes.
    pub(super) fn list_names(&self) -> impl Iterator<Item = &String> {
        let unmetered = self.unmetered.iter().flat_map(|claim| &claim.limit.name);
        let metered = self.metered.iter().flat_map(|claim| &claim.limit.name);
        unmetered.chain(metered).chain(&self.uncounted)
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
    pub alarm_ms: SteadyMs,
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
        for stored in &mut self.counters.0 {
            stored.counter.correct_times(correction);
        }
        self.offset_ms = clock.offset_ms;
    }

    /// Returns the steady time at which the last counter expires, in ms.
    fn ends_ms(&self) -> Option<SteadyMs> {
        Some(SteadyMs::from_unix_ms(self.counters.ends_ms()?, self.offset_ms))
    }

    /// Returns the cell's size in bytes, as counted by its object's quota: see [`crate::cluster::quota`].
    pub fn quota_bytes(&self, identifier: &str) -> u64 {
        let mut named_bytes = 0;
        let mut unnamed_bytes = 0;
        for stored in &self.counters.0 {
            match &stored.limit.name {
                Some(name) => named_bytes += KEY_BYTES + name.len() as u64,
                None => unnamed_bytes += KEY_BYTES,
            }
        }
        // The Durable Objects guide stores one count under the identifier itself.
        unnamed_bytes.max(KEY_BYTES) + identifier.len() as u64 + named_bytes
    }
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
/// surplus is refunded, unless it has already left the counter. If less was reserved, the difference is charged, which a
/// quota may reject.
pub(crate) fn settle_reserved(
    tx: &mut Transaction,
    part: &mut ReservedCounts,
    cost: Option<&Cost>,
) -> ApplyResult<()> {
    if part.claims.unmetered.is_empty() {
        return Ok(());
    }
    let now_ms = tx.now_ms();
    let cost_of = |claim: &LimitClaim| actual_cost(&claim.limit, claim.reserved, cost);

    // Only a charge needs the current rule, so most settlements do not read it.
    let has_shortfall = part.claims.unmetered.iter().any(|claim| cost_of(claim) > claim.requests);
    let rule = if has_shortfall { part.load_rule(tx)? } else { None };

    let mut loaded = LoadedCell::read(tx, &part.object, &part.identifier)?;
    let counters = &mut loaded.cell.counters;
    // Expired counters are removed first, so that the outcome does not depend on when ticks run.
    counters.remove_expired(now_ms);
    let before = counters.clone();

    // The reservation's window may have been followed by one in another time zone.
    let claims = &mut part.claims.unmetered;
    for index in (0..claims.len()).filter(|_| *tx.version >= SINCE_0_6) {
        let limits = claims.iter().map(|claim| &claim.limit);
        if let Some(open) = counters.find_in_other_zone(&claims[index].limit, limits, now_ms) {
            claims[index].limit.time_zone.clone_from(&open.time_zone);
        }
    }

    for claim in claims {
        let cost = cost_of(claim);
        // The mark is removed, so that a commit after an expiry does not refund the surplus again.
        if let Some(mark) = claim.mark.take()
            && let Some(counter) = counters.find_for_claim(claim, now_ms)
        {
            let surplus = claim.requests.saturating_sub(cost);
            let refunded = counter.settle(mark, claim.requests, surplus, now_ms);
            claim.requests -= refunded;
        }
        let shortfall = cost.saturating_sub(claim.requests);
        if shortfall > 0 {
            counters.charge(claim, rule.as_deref(), shortfall, now_ms)?;
        }
    }

    if *counters == before {
        return Ok(());
    }
    // The refund may have emptied a counter.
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
) -> ApplyResult<()> {
    if !claims.iter().any(|claim| claim.limit.algorithm == Algorithm::Concurrency) {
        return Ok(());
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

/// Reads a copy of the counters of a check's identifier.
pub(super) fn load_counters(tx: &Transaction, check: &Check) -> io::Result<Counters> {
    Ok(LoadedCell::read(tx, &check.object, &check.identifier)?.cell.counters)
}

/// A limiter cell, loaded for an operation.
struct LoadedCell<'a> {
    object: &'a ObjectRef,
    identifier: &'a str,
    key: Vec<u8>,
    /// The cell's row as it was read, or `None` if the cell is new.
    stored: Option<StoredCell>,
    cell: Box<Cell>,
}

/// The properties of a cell's row that other rows depend on.
#[derive(Clone, Copy)]
struct StoredCell {
    /// The time of the cell's alarm, in ms of steady time.
    alarm_ms: SteadyMs,
    /// The cell's part of its object's size.
    bytes: u64,
}

impl<'a> LoadedCell<'a> {
    fn read(tx: &Transaction, object: &'a ObjectRef, identifier: &'a str) -> io::Result<Self> {
        let key = keys::cell(object, identifier);
        let cell = tx.rows.read_for_update::<Cell>(Table::Cell, &key)?;
        let stored = cell.as_ref().map(|cell| StoredCell {
            alarm_ms: cell.alarm_ms,
            bytes: cell.quota_bytes(identifier),
        });
        let mut cell = cell.unwrap_or_default();
        cell.correct_times(tx.clock());
        Ok(Self { object, identifier, key, stored, cell })
    }

    /// Returns an empty cell, for a request that neither reads nor changes counters. It must not be written.
    fn unread(object: &'a ObjectRef, identifier: &'a str) -> Self {
        Self { object, identifier, key: Vec::new(), stored: None, cell: Box::default() }
    }

    /// Returns the number of bytes by which one more request would grow the cell.
    fn predict_growth_bytes(
        mut self,
        rule: &Rule,
        account: &Account,
        now_ms: u64,
    ) -> Result<u64, Rejection> {
        let RuleDecision { decision, is_changed } =
            rule.decide(&mut self.cell.counters, account, &Cost::new(1), CountMode::Hit, now_ms)?;
        if !decision.limit_decision.allowed || !is_changed {
            return Ok(0);
        }
        let old_bytes = self.stored.map_or(0, |stored| stored.bytes);
        let new_bytes = self.cell.quota_bytes(self.identifier);
        Ok(new_bytes.saturating_sub(old_bytes))
    }

    /// Stores the cell, or removes it if it has no counters. A quota may reject a cell that is new or has grown.
    fn write(self, tx: &mut Transaction) -> ApplyResult<()> {
        let Self { object, identifier, key, stored, cell } = self;
        if cell.counters.0.is_empty() {
            if let Some(StoredCell { alarm_ms, bytes }) = stored {
                tx.rows
                    .delete(Table::Alarm, keys::steady_alarm(SteadyAlarm::Window, alarm_ms, &key));
                shrink_object(tx, &key, bytes, None)?;
                tx.rows.delete(Table::Cell, key);
            }
            return Ok(());
        }

        let old_bytes = stored.map(|stored| stored.bytes);
        let new_bytes = cell.quota_bytes(identifier);
        match old_bytes {
            Some(old_bytes) if new_bytes <= old_bytes => {
                shrink_object(tx, &key, old_bytes, Some(new_bytes))?
            }
            _ => grow_object(tx, object, old_bytes, new_bytes)?,
        }
        write_cell(tx, key, cell, stored.map(|stored| stored.alarm_ms));
        Ok(())
    }
}

/// Stores a cell that has counters, and schedules its expiry. `alarm_ms` is the time for which its expiry was scheduled
/// so far, if any.
fn write_cell(tx: &mut Transaction, key: Vec<u8>, mut cell: Box<Cell>, alarm_ms: Option<SteadyMs>) {
    cell.offset_ms = tx.clock().offset_ms;
    // Ticks do not scan for alarms in the past.
    let ends_ms = cell.ends_ms().unwrap_or_default().max(tx.steady_ms().saturating_add(1));
    cell.alarm_ms = match alarm_ms {
        // The tick at the alarm's time moves the alarm to the end. That is cheaper than moving it here.
        Some(alarm_ms) if alarm_ms <= ends_ms => alarm_ms,
        _ => {
            if let Some(alarm_ms) = alarm_ms {
                tx.rows
                    .delete(Table::Alarm, keys::steady_alarm(SteadyAlarm::Window, alarm_ms, &key));
            }
            tx.rows.put(
                Table::Alarm,
                keys::steady_alarm(SteadyAlarm::Window, ends_ms, &key),
                Vec::new(),
            );
            ends_ms
        }
    };
    match alarm_ms {
        Some(_) => tx.rows.write_typed(Table::Cell, key, cell),
        // Many identifiers are checked only once, and must not displace the others from the cache.
        None => tx.rows.write(Table::Cell, key, &*cell),
    }
}

/// Clears the unmetered counts of an identifier, under all limits or under one.
pub(crate) fn reset(tx: &mut Transaction, reset: &Reset) -> ApplyResult<Outcome> {
    let Reset { object, identifier, type_, limit: name } = reset;
    let is_reset = |limit: &Limit| name.is_none() || limit.name == *name;
    let mut loaded = LoadedCell::read(tx, object, identifier)?;
    let counters = &mut loaded.cell.counters;
    counters.remove_expired(tx.now_ms());
    let existed = counters.0.iter().any(|stored| is_reset(&stored.limit));
    counters.0.retain(|stored| !is_reset(&stored.limit));

    // If no counter has the name, the policy shows whether the name is wrong or the counter has merely expired.
    if !existed
        && let Some(type_) = type_
        && let Some(name) = name
        && let Some(rule) = Rule::load(&tx.rows, object.namespace, type_, identifier, tx.now_ms())?
    {
        if rule.find_metered(name).is_some() {
            return Err(Rejection::NotResettable.into());
        }
        if !rule.has_limit(name) {
            return Err(Rejection::UnknownLimit.into());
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
pub(crate) fn refund(tx: &mut Transaction, refund: &Refund) -> ApplyResult<Outcome> {
    let now_ms = tx.now_ms();
    let Refund { scope, object, identifier, amount, .. } = refund;
    let mut loaded = LoadedCell::read(tx, object, identifier)?;
    let counters = &mut loaded.cell.counters;
    // Expired counters are removed first, so that the outcome does not depend on when ticks run.
    counters.remove_expired(now_ms);

    // A backdated refund changes only bills, so it matches no counter.
    let is_backdated = matches!(scope, RefundScope::Billed { at_ms: Some(_), .. });
    let mut unmatched = Vec::new();
    for name in amount.by_name.keys() {
        let has_counter = counters.0.iter().any(|stored| stored.limit.name.as_ref() == Some(name));
        if is_backdated || !has_counter {
            unmatched.push(name.clone());
        }
    }
    let mut rule = validate_refund(tx, refund, &unmatched)?;
    if let Some(rule) = rule.as_mut().filter(|_| *tx.version >= SINCE_0_6) {
        rule.keep_open_time_zones(counters, &[], now_ms);
    }

    // The metered limits can reject the refund, so they are evaluated before anything is written.
    if let RefundScope::All(Some(type_)) = scope
        && *tx.version >= SINCE_0_7
        && billing::would_lower_bill(tx, refund, type_)?
    {
        return Err(Rejection::RefundBilled.into());
    }
    let mut metered = BTreeMap::new();
    let mut billed = None;
    if let RefundScope::Billed { type_, at_ms, author } = scope
        && let Some(rule) = &rule
    {
        let at_ms = at_ms.unwrap_or(now_ms).min(now_ms);
        let billed = billed.insert(LoadedAccount::read(tx, object.namespace, type_, identifier)?);
        let mut lowered_count = 0;
        for limit in rule.metered_limits().filter(|limit| amount.applies_to(limit)) {
            let mut meter = billed.meter(&tx.rows, rule, limit);
            let returned = meter.refund(amount.for_limit(limit), at_ms, author.as_deref())?;
            if returned.total() > 0 || returned.unrefunded > 0 {
                lowered_count += 1;
                unmatched.retain(|name| *name != limit.key());
            }
            metered.insert(limit.key().into_owned(), returned);
        }
        // Metered limits count different things, such as tokens and images, so one number is meant for only one of them.
        if lowered_count > 1 && amount.by_name.is_empty() {
            return Err(Rejection::AmbiguousRefund.into());
        }
    }

    let before = counters.clone();
    let is_in_scope = |stored: &LimitCounter| match scope {
        RefundScope::All(_) | RefundScope::Billed { .. } => !is_backdated,
        RefundScope::Charged(_) => {
            rule.as_ref().is_some_and(|rule| rule.find_by_counter(&stored.limit).is_some())
        }
    };
    let unmetered = counters.refund(amount, is_in_scope, now_ms);
    let requests = metered.values().map(|returned| returned.total()).fold(unmetered, u64::max);
    if *counters != before {
        // A sliding window or a bucket may have ended now.
        counters.remove_expired(now_ms);
        loaded.write(tx)?;
    }

    if let Some(billed) = billed {
        billed.write(tx)?;
    }
    Ok(Outcome::Refunded { requests, unmatched, metered })
}

/// Validates the time of a refund, and the limit names in `unmatched`, which have no counter. Returns the refund's rule, if
/// it has one and needs it.
fn validate_refund<'a>(
    tx: &Transaction,
    refund: &'a Refund,
    unmatched: &[String],
) -> ApplyResult<Option<Rule<'a>>> {
    let Refund { scope, object, identifier, .. } = refund;
    let load_rule = |type_| Rule::load(&tx.rows, object.namespace, type_, identifier, tx.now_ms());
    let rule = match scope {
        RefundScope::Charged(CheckLimits::Policy(type_)) | RefundScope::Billed { type_, .. } => {
            load_rule(type_)?
        }
        RefundScope::Charged(limits) => limits.own().map(|limits| Rule::from_config(limits)),
        RefundScope::All(Some(type_)) if !unmatched.is_empty() => load_rule(type_)?,
        RefundScope::All(_) => None,
    };
    if let Some(rule) = &rule
        && unmatched.iter().any(|name| !rule.has_limit(name))
    {
        return Err(Rejection::UnknownLimit.into());
    }
    if let RefundScope::Billed { at_ms: Some(at_ms), .. } = scope {
        if rule.is_none() {
            return Err(Rejection::NoPolicy.into());
        }
        if !billing::can_backdate(*at_ms, tx.now_ms()) {
            return Err(Rejection::TimeOutOfRange.into());
        }
    }
    Ok(rule)
}

/// Removes expired counters from at most `max` cells that are due, and records the result in `stats`.
pub(crate) fn expire_cells(
    tx: &mut Transaction,
    max: usize,
    stats: &mut TickStats,
) -> io::Result<()> {
    let steady_ms = tx.steady_ms();
    let (from, to) =
        keys::alarm_range_from(SteadyAlarm::Window, &tx.registers.window_cursor, steady_ms);
    let due = tx.rows.scan(Table::Alarm, &from, &to, max)?;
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
        cell.counters.remove_expired(steady_ms.to_unix_ms(cell.offset_ms));
        match cell.ends_ms() {
            Some(ends_ms) => {
                // The cell was used again since. Its next alarm is at the end of its last counter.
                shrink_object(tx, key, bytes, Some(cell.quota_bytes(identifier)))?;
                tx.rows.put(
                    Table::Alarm,
                    keys::steady_alarm(SteadyAlarm::Window, ends_ms, key),
                    Vec::new(),
                );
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
    tx.registers.window_cursor = match due.last() {
        Some((last, _)) if more => last.clone(),
        // New alarms are always set for a later time.
        _ => to,
    };
    stats.more |= more;
    Ok(())
}

/// Rejects the growth of a limiter by `bytes` if that exceeds a quota. Returns the limiter's record, or `None` if it is new.
fn check_quota(
    tx: &mut Transaction,
    object: &ObjectRef,
    bytes: u64,
) -> ApplyResult<Option<ObjectRecord>> {
    let record: Option<ObjectRecord> = read(&tx.rows, Table::Object, &keys::object(object))?;
    let old_bytes = match record.as_ref().map(|record| &record.state) {
        Some(ObjectState::Limiter(limiter)) => Some(limiter.bytes),
        Some(_) => return Err(Rejection::OtherClass.into()),
        None => None,
    };
    let new_bytes = old_bytes.unwrap_or(0).saturating_add(bytes);
    tx.usage.check_growth(&tx.settings.quotas, object, old_bytes, new_bytes)?;
    Ok(record)
}

/// Updates the object's row for a cell that is new or has grown. A quota may reject the growth.
fn grow_object(
    tx: &mut Transaction,
    object: &ObjectRef,
    old_bytes: Option<u64>,
    new_bytes: u64,
) -> ApplyResult<()> {
    let bytes = new_bytes - old_bytes.unwrap_or(0);
    let known = check_quota(tx, object, bytes)?;
    let before = known.as_ref().map(|record| record.state.quota_bytes());
    let mut record = known.unwrap_or_else(|| ObjectRecord {
        name: None,
        created_ms: tx.now_ms(),
        state: ObjectState::Limiter(LimiterSize::default()),
    });
    let ObjectState::Limiter(usage) = &mut record.state else {
        unreachable!("only limiters have cells");
    };
    if old_bytes.is_none() {
        usage.cells += 1;
    }
    usage.bytes = usage.bytes.saturating_add(bytes);
    let after = usage.bytes;
    record.name = record.name.or_else(|| object.name.clone());
    tx.usage.resize(object.namespace, before, Some(after));
    tx.usage.warn_near_quota(&tx.settings.quotas, object, before, after);
    tx.rows.write(Table::Object, keys::object(object), &record);
    Ok(())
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
    if new_bytes.is_none() {
        usage.cells -= 1;
    }
    usage.bytes = usage.bytes.saturating_sub(old_bytes).saturating_add(new_bytes.unwrap_or(0));
    let object_after = (usage.cells > 0).then_some(usage.bytes);
    match object_after {
        Some(_) => tx.rows.write(Table::Object, object.to_vec(), &record),
        None => tx.rows.delete(Table::Object, object.to_vec()),
    }
    tx.usage.resize(namespace, Some(object_before), object_after);
    Ok(())
}
