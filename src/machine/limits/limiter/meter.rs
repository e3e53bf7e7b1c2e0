//! Meters: the usage granted to an identifier under a metered limit in one period. See decision 0070.
//!
//! A meter differs from a counter. It belongs to a policy's type rather than to a limiter, it survives a reset, and it
//! also records requests that no limit counts: those of an unlimited identifier, and those that a shadow policy would
//! deny.
//!
//! Invariants:
//! - A granted request is recorded in one meter for each metered name. A reservation is recorded with its actual cost
//!   when it is settled, in the period in which it was created.
//! - The write that removes a meter logs its statement. Statements are due by the confirmed date, so a clock that jumps
//!   ahead closes no period. No outcome depends on whether a tick or a request closes the meter.
//! - An identifier has a row and one alarm exactly while it has meters. The alarm is at the earliest end of their
//!   periods.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::Limit;
use tallykeep_tlog::usage::{Action, Period, Reason, UsageEntry};

use super::{CountMode, Counters, LimitClaim, Origin, Rule, calendar, has_lost_reservation};
use crate::cluster::quota::Quotas;
use crate::command::{Check, CheckLimits, Refund, RefundScope, Reset};
use crate::format::COUNTS_MAX;
use crate::keys::{self, Alarm};
use crate::limits::reservation::ReservedCounts;
use crate::limits::usage_log;
use crate::object::{NamespaceId, ObjectRef};
use crate::outcome::Rejection;
use crate::table::{Table, View, corrupt, read};
use crate::{Transaction, audit};

/// Returns the hash that represents a policy's type in keys and counters.
pub fn type_hash(type_: &str) -> u64 {
    audit::index_hash(type_)
}

/// The bounds of a period, in ms since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeSpan {
    /// The start of the period, inclusive.
    pub start_ms: u64,
    /// The end of the period, exclusive.
    pub end_ms: u64,
}

/// The row of an identifier's meters in one policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meters {
    /// The policy's type.
    pub type_: String,
    /// The open meters. No two have the same name and span.
    pub open: Vec<Meter>,
}

/// The usage under one limit in one period. All sums saturate at [`REQUESTS_MAX`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meter {
    /// The limit that defined the period.
    pub limit: Limit,
    /// The period.
    pub span: TimeSpan,
    /// Number of requests that the limit allowed per period when the last request was metered; `None` if no such limit
    /// applied.
    pub quota: Option<u64>,
    /// The cost of the granted requests.
    pub granted: u64,
    /// The part of `granted` that was refunded.
    pub refunded: u64,
    /// The part of `granted` that resets removed from the count.
    pub reset: u64,
    /// The usage at which the last alert was due. Alerts with a threshold up to this value are not logged again.
    pub alerted: u64,
    /// Whether the period may already have a statement, because the clock was set back.
    pub may_repeat: bool,
}

impl Meter {
    /// Returns the billable usage: the granted cost minus refunds and resets.
    pub fn total(&self) -> u64 {
        self.granted.saturating_sub(self.refunded).saturating_sub(self.reset)
    }

    fn matches(&self, limit: &Limit, span: TimeSpan) -> bool {
        self.span == span && self.limit.name == limit.name
    }
}

/// The stored state that all meters share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetersRecord {
    /// The retention of the usage logs, in ms; `None` until one is recorded in the ledger.
    pub retention_ms: Option<u64>,
    /// Lower bound for the keys of the rows that schedule statements; `None` if there has never been a meter. This is a
    /// key rather than a time because many meters end at the same time: at the end of a month, each tick would step
    /// over all rows that earlier ticks have deleted.
    pub from: Option<Vec<u8>>,
    /// The latest end of any period with a statement, in ms since the Unix epoch.
    pub closed_until_ms: u64,
    /// Number of meter rows by namespace. The namespace's quota of objects also limits this number, because a meter can
    /// outlive its limiter.
    pub rows: BTreeMap<NamespaceId, u64>,
}

impl MetersRecord {
    /// Reads the shared state of the meters.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::METERS)?.unwrap_or_default())
    }

    pub(crate) fn store(&self, tx: &mut Transaction) {
        tx.rows.write(Table::Register, keys::METERS.to_vec(), self);
    }

    /// Returns the keys of the first `limit` alarms (rows that schedule statements) that are due by the Unix time
    /// `until_ms`.
    fn due_alarms(&self, view: &dyn View, until_ms: u64, limit: usize) -> io::Result<Vec<Vec<u8>>> {
        let (_, to) = keys::alarm_range(Alarm::Meter, 0, until_ms);
        let Some(from) = self.from.as_ref().filter(|from| **from < to) else {
            return Ok(Vec::new());
        };
        Ok(view.scan(Table::Alarm, from, &to, limit)?.into_iter().map(|(alarm, _)| alarm).collect())
    }

    /// Returns the earliest end of any meter's period, or `None` if none ends by the Unix time `until_ms`.
    pub(crate) fn earliest_end_ms(
        &self,
        view: &dyn View,
        until_ms: u64,
    ) -> io::Result<Option<u64>> {
        let alarms = self.due_alarms(view, until_ms, 1)?;
        Ok(alarms.first().and_then(|alarm| Some(keys::split_alarm(alarm)?.0)))
    }
}

/// An identifier's meters, loaded for an operation. Changes take effect only in [`Self::write`].
struct LoadedMeters<'a> {
    namespace: NamespaceId,
    identifier: &'a str,
    key: Vec<u8>,
    /// The time for which the stored meters' next statement is scheduled; `None` if no meters are stored.
    alarm_ms: Option<u64>,
    meters: Meters,
    /// The meters whose statements are due. They are no longer in `meters`.
    ended: Vec<Meter>,
    /// The usage events to log after the statements.
    actions: Vec<Action>,
}

impl<'a> LoadedMeters<'a> {
    fn read(
        tx: &Transaction,
        namespace: NamespaceId,
        type_hash: u64,
        identifier: &'a str,
    ) -> io::Result<Self> {
        let key = keys::meters_key(namespace, type_hash, identifier);
        let mut meters: Meters = read(&tx.rows, Table::Cell, &key)?.unwrap_or_default();
        let (alarm_ms, confirmed_ms) = (earliest_end_ms(&meters), tx.confirmed_ms());
        let ended = meters.open.extract_if(.., |meter| meter.span.end_ms <= confirmed_ms).collect();
        Ok(Self { namespace, identifier, key, alarm_ms, meters, ended, actions: Vec::new() })
    }

    /// If `needed` more meters would not fit, closes the meters that have ended by `now_ms`, even if the clock jumped
    /// there without an operator's confirmation. This keeps checks working until the jump is confirmed.
    fn ensure_capacity(&mut self, needed: usize, now_ms: u64) {
        if self.meters.open.len() + needed > COUNTS_MAX {
            self.ended.extend(self.meters.open.extract_if(.., |meter| meter.span.end_ms <= now_ms));
        }
    }

    /// Returns the index of the meter for `limit` at `now_ms`, or as the error the period that a new meter would have.
    fn find(&self, limit: &Limit, now_ms: u64) -> Result<usize, TimeSpan> {
        let is_current = |meter: &Meter| {
            (meter.span.start_ms..meter.span.end_ms).contains(&now_ms)
                && meter.limit.shares_counter(limit)
        };
        if let Some(at) = self.meters.open.iter().position(is_current) {
            return Ok(at);
        }
        let window = (now_ms, now_ms.saturating_add(limit.window_ms.max(1)));
        let (start_ms, end_ms) = calendar::period_range_ms(limit, now_ms).unwrap_or(window);
        let span = TimeSpan { start_ms, end_ms };
        // Two time zones can have the same period.
        self.meters.open.iter().position(|meter| meter.matches(limit, span)).ok_or(span)
    }

    /// Returns the index of the current meter for `limit`, and opens one if needed. Returns `None` if there is no
    /// capacity for it.
    fn find_or_open(&mut self, tx: &Transaction, limit: &Limit) -> io::Result<Option<usize>> {
        let (found, open) = (self.find(limit, tx.now_ms()), &mut self.meters.open);
        let span = match found {
            Ok(at) => {
                if !open[at].limit.shares_counter(limit) {
                    open[at].limit = limit.clone();
                }
                return Ok(Some(at));
            }
            Err(span) => span,
        };
        if open.len() >= COUNTS_MAX {
            return Ok(None);
        }
        let may_repeat =
            limit.period.is_some() && span.end_ms <= MetersRecord::load(&tx.rows)?.closed_until_ms;
        let limit = limit.clone();
        open.push(Meter {
            limit,
            span,
            quota: None,
            granted: 0,
            refunded: 0,
            reset: 0,
            alerted: 0,
            may_repeat,
        });
        Ok(Some(open.len() - 1))
    }

    /// Adds `cost` to the meter at `index`, and queues an alert for each threshold that it reaches.
    fn add(&mut self, index: usize, cost: u64, rule: Option<&Rule>) {
        let meter = &mut self.meters.open[index];
        meter.granted = meter.granted.saturating_add(cost).min(REQUESTS_MAX);
        let Some(rule) = rule else { return };
        meter.quota = rule.requests_per_period(&meter.limit);
        let alerting = rule
            .limits()
            .find(|one| one.name == meter.limit.name && !one.alert_percents.is_empty());
        let (Some(quota), Some(alerting)) = (meter.quota, alerting) else { return };
        let (alerted, total) = (meter.alerted, meter.total());
        for &percent in &alerting.alert_percents {
            let due = quota.saturating_mul(percent.into()).div_ceil(100).max(1);
            if alerted < due && due <= total {
                meter.alerted = due;
                let period = to_period(self.namespace, &meter.limit, meter.span);
                self.actions.push(Action::Threshold { period, percent, quota, total });
            }
        }
    }

    /// Subtracts the cost that was metered for an expired reservation. A reset or refund may already have subtracted
    /// the same cost, and is then reversed. If `was_corrected` is true, the whole cost is reversed. Otherwise only
    /// enough is reversed to keep the total from becoming negative.
    fn subtract(&mut self, index: usize, cost: u64, was_corrected: bool) {
        let meter = &mut self.meters.open[index];
        let mut twice = if was_corrected { cost } else { cost.saturating_sub(meter.total()) };
        meter.granted = meter.granted.saturating_sub(cost);
        for (reason, sum) in
            [(Reason::Reset, &mut meter.reset), (Reason::Refund, &mut meter.refunded)]
        {
            let undone = twice.min(*sum);
            if undone > 0 {
                (*sum, twice) = (*sum - undone, twice - undone);
                let period = to_period(self.namespace, &meter.limit, meter.span);
                let action = Action::Correction { period, reason, amount: undone.cast_signed() };
                self.actions.push(action);
            }
        }
    }

    /// Subtracts up to `amount` from each current meter. Returns the subtracted amounts by limit name.
    fn apply_correction(
        mut self,
        tx: &mut Transaction,
        reason: Reason,
        amount: impl Fn(&Limit) -> u64,
    ) -> io::Result<BTreeMap<String, u64>> {
        let (now_ms, mut by_name) = (tx.now_ms(), BTreeMap::new());
        if self.meters.open.is_empty() {
            return Ok(by_name);
        }
        let rule =
            Rule::load(&tx.rows, self.namespace, &self.meters.type_, self.identifier, now_ms)?;
        for limit in rule.iter().flat_map(Rule::metered_limits) {
            let Ok(at) = self.find(limit, now_ms) else { continue };
            let meter = &mut self.meters.open[at];
            let period = to_period(self.namespace, &meter.limit, meter.span);
            let taken = amount(&meter.limit).min(meter.total());
            by_name.insert(period.limit.clone(), taken);
            if taken > 0 {
                *(if reason == Reason::Reset { &mut meter.reset } else { &mut meter.refunded }) +=
                    taken;
                let action = Action::Correction { period, reason, amount: -taken.cast_signed() };
                self.actions.push(action);
            }
        }
        if !self.actions.is_empty() {
            self.write(tx)?;
        }
        Ok(by_name)
    }

    /// Logs the due statements and queued events, and stores or removes the row.
    fn write(self, tx: &mut Transaction) -> io::Result<()> {
        let Self { namespace, identifier, key, alarm_ms, meters, ended, actions } = self;
        let entry = |action| UsageEntry {
            r#type: meters.type_.clone(),
            action,
            user_id: identifier.to_owned(),
        };
        for meter in ended {
            let Meter { span, quota, granted, refunded, reset, .. } = meter;
            let (period, total) = (to_period(namespace, &meter.limit, span), meter.total());
            let is_repeated = meter.may_repeat
                && usage_log::has_statement(&tx.rows, &meters.type_, identifier, &period)?;
            let action = match is_repeated {
                true => Action::LateCorrection { period, amount: total.cast_signed() },
                false => Action::Statement { period, quota, granted, refunded, reset, total },
            };
            usage_log::log(tx, &entry(action))?;
            let all = MetersRecord::load(&tx.rows)?;
            if all.closed_until_ms < span.end_ms {
                MetersRecord { closed_until_ms: span.end_ms, ..all }.store(tx);
            }
        }
        for action in actions {
            usage_log::log(tx, &entry(action))?;
        }
        let end_ms = earliest_end_ms(&meters);
        if end_ms.is_some() != alarm_ms.is_some() {
            let mut all = MetersRecord::load(&tx.rows)?;
            let rows = all.rows.entry(namespace).or_default();
            *rows = if end_ms.is_some() { *rows + 1 } else { rows.saturating_sub(1) };
            all.store(tx);
        }
        if end_ms != alarm_ms {
            if let Some(alarm_ms) = alarm_ms {
                tx.rows.delete(Table::Alarm, keys::alarm(Alarm::Meter, alarm_ms, &key));
            }
            if let Some(end_ms) = end_ms {
                let (alarm, all) =
                    (keys::alarm(Alarm::Meter, end_ms, &key), MetersRecord::load(&tx.rows)?);
                if all.from.as_ref().is_none_or(|from| alarm < *from) {
                    MetersRecord { from: Some(alarm.clone()), ..all }.store(tx);
                }
                tx.rows.put(Table::Alarm, alarm, Vec::new());
            }
        }
        match end_ms {
            Some(_) => tx.rows.write(Table::Cell, key, &meters),
            None if alarm_ms.is_some() => tx.rows.delete(Table::Cell, key),
            None => {}
        }
        Ok(())
    }
}

fn earliest_end_ms(meters: &Meters) -> Option<u64> {
    meters.open.iter().map(|meter| meter.span.end_ms).min()
}

fn to_period(namespace: NamespaceId, limit: &Limit, span: TimeSpan) -> Period {
    let (namespace, limit) = (hex::encode(namespace.0), limit.name.clone().unwrap_or_default());
    Period { namespace, limit, start_time: span.start_ms, end_time: span.end_ms }
}

/// Returns true if granting the check would need a new meter row that exceeds the namespace's object quota.
pub(super) fn exceeds_quota(
    view: &dyn View,
    quotas: &Quotas,
    check: &Check,
    rule: &Rule,
) -> io::Result<bool> {
    let namespace = check.object.namespace;
    let max = quotas.get(&namespace).and_then(|quota| quota.objects_max);
    let (Some(max), Rule::Policy(.., Origin::Policy(hash))) = (max, rule) else { return Ok(false) };
    Ok(!rule.metered_limits().is_empty()
        && MetersRecord::load(view)?.rows.get(&namespace) >= Some(&max)
        && view.get(Table::Cell, &keys::meters_key(namespace, *hash, &check.identifier))?.is_none())
}

/// The prepared meter update for an allowed request.
pub(super) struct Grant<'a> {
    loaded: LoadedMeters<'a>,
    rule: &'a Rule<'a>,
    cost: &'a Cost,
    /// The indexes of the request's meters.
    positions: Vec<usize>,
}

impl<'a> Grant<'a> {
    /// Finds or opens the meters for a check, without writing anything. Returns `None` if no limit is metered.
    pub(super) fn prepare(
        tx: &Transaction,
        check: &'a Check,
        rule: &'a Rule<'a>,
    ) -> io::Result<Result<Option<Self>, Rejection>> {
        let (CheckLimits::Policy(type_), Rule::Policy(.., Origin::Policy(hash))) =
            (&check.limits, rule)
        else {
            return Ok(Ok(None));
        };
        let limits = rule.metered_limits();
        if limits.is_empty() {
            return Ok(Ok(None));
        }
        if exceeds_quota(&tx.rows, &tx.settings.quotas, check, rule)? {
            return Ok(Err(Rejection::ObjectsFull));
        }
        let mut loaded = LoadedMeters::read(tx, check.object.namespace, *hash, &check.identifier)?;
        loaded.meters.type_.clone_from(type_);
        loaded.ensure_capacity(limits.len(), tx.now_ms());
        let positions: Option<_> =
            limits.iter().map(|limit| loaded.find_or_open(tx, limit)).collect::<io::Result<_>>()?;
        let grant =
            positions.map(|positions| Some(Self { loaded, rule, cost: &check.cost, positions }));
        Ok(grant.ok_or(Rejection::LimitsFull))
    }

    /// Records the request's usage. For a reservation, only opens the meters, and returns a record of the amount
    /// reserved in each, which [`settle`] needs.
    pub(super) fn apply(
        mut self,
        tx: &mut Transaction,
        count: CountMode,
    ) -> io::Result<Vec<LimitClaim>> {
        let mut claims = Vec::new();
        for at in self.positions {
            let Meter { limit, span, .. } = &self.loaded.meters.open[at];
            let mut cost = self.cost.for_limit(limit);
            if count.reservation_number().is_some() {
                let (limit, origin, reserved) =
                    (limit.clone(), Origin::Meter(*span), std::mem::take(&mut cost));
                claims.push(LimitClaim { limit, origin, reserved, requests: 0, mark: None });
            }
            self.loaded.add(at, cost, Some(self.rule));
        }
        self.loaded.write(tx)?;
        Ok(claims)
    }
}

/// Records the usage of an expired reservation that is charged on expiry.
pub(crate) fn charge_expired(
    tx: &mut Transaction,
    reserved: &mut ReservedCounts,
) -> io::Result<()> {
    // The reservation was not yet metered when these counters dropped it, so that did not correct any meter.
    let lost = find_dropped_limits(tx, reserved, |_| true)?;
    for claim in reserved.claims.iter_mut().filter(|claim| lost.contains(&claim.limit)) {
        claim.mark = None;
    }
    settle(tx, reserved, &[], |claim| claim.reserved)
}

/// Returns the limits whose meters no longer include an expired reservation, because a reset or a refund has subtracted
/// it after [`charge_expired`] metered it.
pub(super) fn find_corrected_limits(
    tx: &Transaction,
    reserved: &ReservedCounts,
) -> io::Result<Vec<Limit>> {
    find_dropped_limits(tx, reserved, |meter| meter.requests > 0)
}

/// Returns the metered limits whose counters have lost a reservation before its time, through a reset or a refund.
/// `filter` selects the meters to consider.
fn find_dropped_limits(
    tx: &Transaction,
    counts: &ReservedCounts,
    filter: impl Fn(&LimitClaim) -> bool,
) -> io::Result<Vec<Limit>> {
    let mut lost = Vec::new();
    for claim in counts.claims.iter().filter(|claim| claim.mark.is_some()) {
        let is_its_meter = |one: &LimitClaim| {
            matches!(one.origin, Origin::Meter(_))
                && one.limit.shares_counter(&claim.limit)
                && filter(one)
        };
        if counts.claims.iter().any(is_its_meter) {
            let alone = ReservedCounts { claims: vec![claim.clone()], ..counts.clone() };
            if has_lost_reservation(&tx.rows, tx.clock(), &alone, tx.now_ms())? {
                lost.push(claim.limit.clone());
            }
        }
    }
    Ok(lost)
}

/// Records the actual cost of a reservation in its meters. If the reservation has expired, the cost may be less than
/// what was metered at its expiry. `corrected` is the result of [`find_corrected_limits`], computed before the counters
/// were settled.
pub(super) fn settle(
    tx: &mut Transaction,
    counts: &mut ReservedCounts,
    corrected: &[Limit],
    cost: impl Fn(&LimitClaim) -> u64,
) -> io::Result<()> {
    let ReservedCounts { object, identifier, policy: Some(type_), claims } = counts else {
        return Ok(());
    };
    for claim in claims {
        let Origin::Meter(span) = claim.origin else { continue };
        let cost = cost(claim).min(REQUESTS_MAX);
        let amount =
            cost.cast_signed() - std::mem::replace(&mut claim.requests, cost).cast_signed();
        if amount == 0 {
            continue;
        }
        let mut loaded = LoadedMeters::read(tx, object.namespace, type_hash(type_), identifier)?;
        loaded.meters.type_.clone_from(type_);
        let rule = || Rule::load(&tx.rows, object.namespace, type_, identifier, tx.now_ms());
        match loaded.meters.open.iter().position(|meter| meter.matches(&claim.limit, span)) {
            Some(at) if amount > 0 => loaded.add(at, amount.unsigned_abs(), rule()?.as_ref()),
            Some(at) => {
                // A period that no longer applies to the customer is not corrected.
                let is_this = |limit: &Limit| limit.shares_counter(&claim.limit);
                let was_corrected = corrected.iter().any(is_this)
                    && rule()?.iter().flat_map(Rule::metered_limits).any(is_this);
                loaded.subtract(at, amount.unsigned_abs(), was_corrected);
            }
            None => {
                let period = to_period(object.namespace, &claim.limit, span);
                loaded.actions.push(Action::LateCorrection { period, amount });
            }
        }
        loaded.write(tx)?;
    }
    Ok(())
}

/// Returns the hashes of the policy types whose meters are affected by a reset or refund of an identifier. These are
/// the type in the limiter's name, and the types for which the identifier has counters.
fn affected_types(
    tx: &Transaction,
    object: &ObjectRef,
    identifier: &str,
    counters: &Counters,
) -> BTreeSet<u64> {
    let named =
        object.name.as_ref().and_then(|name| name.strip_suffix(identifier)?.strip_suffix(':'));
    let live = counters.0.iter().filter(|tally| tx.now_ms() < tally.counter.ends_ms());
    let counted = live.filter_map(|tally| match tally.origin {
        Origin::Policy(hash) => Some(hash),
        _ => None,
    });
    counted.chain(named.map(type_hash)).collect()
}

/// Returns true if a meter may ever have been created. If not, the disk lookup can be skipped.
fn is_metering_used(tx: &Transaction) -> io::Result<bool> {
    Ok(tx.rows.get(Table::Register, keys::METERS)?.is_some())
}

/// Subtracts from the meters the requests that a reset has removed from `counters`.
pub(super) fn reset(
    tx: &mut Transaction,
    Reset { object, identifier }: &Reset,
    counters: &Counters,
) -> io::Result<()> {
    if !is_metering_used(tx)? {
        return Ok(());
    }
    let now_ms = tx.now_ms();
    let count = |limit: &Limit| {
        let found = counters.get(limit, Origin::Config, now_ms);
        found.map_or(0, |found| found.counter.count_at(now_ms))
    };
    for hash in affected_types(tx, object, identifier, counters) {
        let meters = LoadedMeters::read(tx, object.namespace, hash, identifier)?;
        meters.apply_correction(tx, Reason::Reset, count)?;
    }
    Ok(())
}

/// Subtracts a refund from the meters. `counters` is the state before the refund. Returns the subtracted amounts by
/// limit name.
pub(super) fn refund(
    tx: &mut Transaction,
    refund: &Refund,
    counters: &Counters,
) -> io::Result<BTreeMap<String, u64>> {
    let Refund { scope, object, identifier, amount } = refund;
    let mut refunded = BTreeMap::new();
    let hashes = match scope {
        _ if !is_metering_used(tx)? => return Ok(refunded),
        RefundScope::Charged(CheckLimits::Own(_)) => return Ok(refunded),
        RefundScope::All(Some(type_)) | RefundScope::Charged(CheckLimits::Policy(type_)) => {
            [type_hash(type_)].into()
        }
        RefundScope::All(None) => affected_types(tx, object, identifier, counters),
    };
    for hash in hashes {
        let loaded = LoadedMeters::read(tx, object.namespace, hash, identifier)?;
        refunded
            .extend(loaded.apply_correction(tx, Reason::Refund, |limit| amount.for_limit(limit))?);
    }
    Ok(refunded)
}

/// Writes the statements of at most `max` identifiers. Returns whether more may be due.
pub(crate) fn write_due_statements(tx: &mut Transaction, max: usize) -> io::Result<bool> {
    let all = MetersRecord::load(&tx.rows)?;
    let due = all.due_alarms(&tx.rows, tx.confirmed_ms(), max)?;
    let Some(last) = due.last() else { return Ok(false) };
    MetersRecord { from: Some(last.clone()), ..all }.store(tx);
    for alarm in &due {
        let found = keys::split_alarm(alarm).and_then(|(_, key)| keys::split_meters(key));
        let (namespace, hash, identifier) = found.ok_or_else(|| corrupt("invalid alarm key"))?;
        let loaded = LoadedMeters::read(tx, namespace, hash, identifier)?;
        if loaded.ended.is_empty() {
            return Err(corrupt("an alarm refers to a missing meter"));
        }
        loaded.write(tx)?;
    }
    Ok(due.len() == max)
}
