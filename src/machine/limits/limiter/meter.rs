//! Meters: what an identifier was granted under a metered limit, in one period. See decision 0070.
//!
//! A meter is no counter. It belongs to a policy's type and not to a limiter, it outlasts a reset, and it also counts what no
//! limit counts: the requests of an unlimited identifier, and those that a shadow policy would refuse.
//!
//! Invariants:
//! - A granted request is in one meter for each metered name. A reservation gets there with its real cost, when it is
//!   settled, and belongs to the period in which it was made.
//! - The write that removes a meter logs its statement. That is due by the confirmed date, so a clock that jumps ahead
//!   closes no period. No answer depends on whether a tick or a request finds it.
//! - An identifier has a row exactly while it has meters, and then one alarm, at the first of their ends.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::Limit;
use tallykeep_tlog::usage::{Action, Period, Reason, UsageEntry};

use super::{Count, Counters, Hold, Origin, Rule, calendar, is_forgotten};
use crate::cluster::quota::Quotas;
use crate::command::{Check, CheckLimits, Refund, RefundScope, Reset};
use crate::format::COUNTS_MAX;
use crate::keys::{self, Alarm};
use crate::limits::reservation::Part;
use crate::limits::usage_log;
use crate::object::{NamespaceId, ObjectRef};
use crate::outcome::Refusal;
use crate::table::{Table, View, damaged, read};
use crate::{Transaction, audit};

/// The hash that stands for a policy's type in keys and counters.
pub fn type_hash(type_: &str) -> u64 {
    audit::term(type_)
}

/// The bounds of a period, in ms since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// When it begins.
    pub start_ms: u64,
    /// When the next one begins.
    pub end_ms: u64,
}

/// The row of an identifier's meters in one policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meters {
    /// The policy's type.
    pub type_: String,
    /// No two have the same name and span.
    pub open: Vec<Meter>,
}

/// One limit in one period. All sums stop at [`REQUESTS_MAX`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meter {
    /// The limit that has set the period.
    pub limit: Limit,
    /// The period.
    pub span: Span,
    /// [`Rule::quota`] at the last request.
    pub quota: Option<u64>,
    /// The cost of the granted requests.
    pub granted: u64,
    /// How much of it was refunded.
    pub refunded: u64,
    /// How much of it resets have taken out of the count.
    pub reset: u64,
    /// The total at which the last alert was due. One that is due at no more than this is not logged again.
    pub alerted: u64,
    /// Whether the clock was set back, so that the period may have its statement already.
    pub may_repeat: bool,
}

impl Meter {
    /// What is to be billed.
    pub fn total(&self) -> u64 {
        self.granted.saturating_sub(self.refunded).saturating_sub(self.reset)
    }

    fn is_for(&self, limit: &Limit, span: Span) -> bool {
        self.span == span && self.limit.name == limit.name
    }
}

/// The register of all meters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetersRecord {
    /// The retention of the usage logs, in ms; `None` until the ledger has one.
    pub retention_ms: Option<u64>,
    /// No meter has an alarm with a smaller key; `None` if there has never been a meter. A time would not do: at the end of a
    /// month, each tick would step over all alarms that the earlier ones have deleted.
    pub from: Option<Vec<u8>>,
    /// No statement is for a period with a later end, in ms since the Unix epoch.
    pub closed_until_ms: u64,
    /// The number of rows by namespace. Its quota of objects bounds them, because a meter can outlast its limiter.
    pub rows: BTreeMap<NamespaceId, u64>,
}

impl MetersRecord {
    /// Reads the register.
    ///
    /// # Errors
    /// If the view cannot be read or is damaged.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::METERS)?.unwrap_or_default())
    }

    pub(crate) fn store(&self, tx: &mut Transaction) {
        tx.rows.write(Table::Register, keys::METERS.to_vec(), self);
    }

    /// The first `limit` alarms up to the date `until_ms`.
    fn due(&self, view: &dyn View, until_ms: u64, limit: usize) -> io::Result<Vec<Vec<u8>>> {
        let (_, to) = keys::alarms_between(Alarm::Meter, 0, until_ms);
        let Some(from) = self.from.as_ref().filter(|from| **from < to) else {
            return Ok(Vec::new());
        };
        Ok(view.scan(Table::Alarm, from, &to, limit)?.into_iter().map(|(alarm, _)| alarm).collect())
    }

    /// When the first meter ends, if that is by the date `until_ms`.
    pub(crate) fn first_end_ms(&self, view: &dyn View, until_ms: u64) -> io::Result<Option<u64>> {
        Ok(self.due(view, until_ms, 1)?.first().and_then(|alarm| Some(keys::split_alarm(alarm)?.0)))
    }
}

/// An identifier's meters in the course of an operation. Nothing changes before [`Self::write`].
struct Place<'a> {
    namespace: NamespaceId,
    identifier: &'a str,
    key: Vec<u8>,
    /// The time in the alarm of the stored row, if there is one.
    alarm_ms: Option<u64>,
    meters: Meters,
    /// The meters whose statements are due. They are no longer in `meters`.
    ended: Vec<Meter>,
    /// What to log after those.
    actions: Vec<Action>,
}

impl<'a> Place<'a> {
    fn read(
        tx: &Transaction,
        namespace: NamespaceId,
        type_hash: u64,
        identifier: &'a str,
    ) -> io::Result<Self> {
        let key = keys::meters(namespace, type_hash, identifier);
        let mut meters: Meters = read(&tx.rows, Table::Cell, &key)?.unwrap_or_default();
        let (alarm_ms, confirmed_ms) = (first_end_ms(&meters), tx.confirmed_ms());
        let ended = meters.open.extract_if(.., |meter| meter.span.end_ms <= confirmed_ms).collect();
        Ok(Self { namespace, identifier, key, alarm_ms, meters, ended, actions: Vec::new() })
    }

    /// Checks must go on while nobody confirms the clock. So if `wanted` more meters would not fit, those end that are over
    /// by the date alone.
    fn make_room(&mut self, wanted: usize, now_ms: u64) {
        if self.meters.open.len() + wanted > COUNTS_MAX {
            self.ended.extend(self.meters.open.extract_if(.., |meter| meter.span.end_ms <= now_ms));
        }
    }

    /// The position of the meter in which `limit` counts at `now_ms`, or else the period of a new one.
    fn find(&self, limit: &Limit, now_ms: u64) -> Result<usize, Span> {
        let is_current = |meter: &Meter| {
            (meter.span.start_ms..meter.span.end_ms).contains(&now_ms)
                && meter.limit.shares_count(limit)
        };
        if let Some(at) = self.meters.open.iter().position(is_current) {
            return Ok(at);
        }
        let window = (now_ms, now_ms.saturating_add(limit.window_ms.max(1)));
        let (start_ms, end_ms) = calendar::period(limit, now_ms).unwrap_or(window);
        let span = Span { start_ms, end_ms };
        // Two time zones can have the same period.
        self.meters.open.iter().position(|meter| meter.is_for(limit, span)).ok_or(span)
    }

    /// The position of the meter in which `limit` counts now. Opens one if there is none, and there is room.
    fn current(&mut self, tx: &Transaction, limit: &Limit) -> io::Result<Option<usize>> {
        let (found, open) = (self.find(limit, tx.now_ms()), &mut self.meters.open);
        let span = match found {
            Ok(at) => {
                if !open[at].limit.shares_count(limit) {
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

    /// Adds to the meter at a position, and notes the alerts that it reaches.
    fn add(&mut self, at: usize, cost: u64, rule: Option<&Rule>) {
        let meter = &mut self.meters.open[at];
        meter.granted = meter.granted.saturating_add(cost).min(REQUESTS_MAX);
        let Some(rule) = rule else { return };
        meter.quota = rule.quota(&meter.limit);
        let alerting = rule
            .limits()
            .find(|one| one.name == meter.limit.name && !one.alert_percents.is_empty());
        let (Some(quota), Some(alerting)) = (meter.quota, alerting) else { return };
        let (alerted, total) = (meter.alerted, meter.total());
        for &percent in &alerting.alert_percents {
            let due = quota.saturating_mul(percent.into()).div_ceil(100).max(1);
            if alerted < due && due <= total {
                meter.alerted = due;
                let period = period(self.namespace, &meter.limit, meter.span);
                self.actions.push(Action::Threshold { period, percent, quota, total });
            }
        }
    }

    /// Takes back what was granted to an expired reservation. A correction that has taken it off already is undone: as far as
    /// the total shows that, or fully if the reservation `was_corrected`.
    fn subtract(&mut self, at: usize, cost: u64, was_corrected: bool) {
        let meter = &mut self.meters.open[at];
        let mut twice = if was_corrected { cost } else { cost.saturating_sub(meter.total()) };
        meter.granted = meter.granted.saturating_sub(cost);
        for (reason, sum) in
            [(Reason::Reset, &mut meter.reset), (Reason::Refund, &mut meter.refunded)]
        {
            let undone = twice.min(*sum);
            if undone > 0 {
                (*sum, twice) = (*sum - undone, twice - undone);
                let period = period(self.namespace, &meter.limit, meter.span);
                self.actions.push(Action::Correction {
                    period,
                    reason,
                    amount: undone.cast_signed(),
                });
            }
        }
    }

    /// Takes up to `amount` off the meters in which a request would count now. Returns how much, by name.
    fn correct(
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
            Rule::stored(&tx.rows, self.namespace, &self.meters.type_, self.identifier, now_ms)?;
        for limit in rule.iter().flat_map(Rule::metered) {
            let Ok(at) = self.find(limit, now_ms) else { continue };
            let meter = &mut self.meters.open[at];
            let period = period(self.namespace, &meter.limit, meter.span);
            let taken = amount(&meter.limit).min(meter.total());
            by_name.insert(period.limit.clone(), taken);
            if taken > 0 {
                *(if reason == Reason::Reset { &mut meter.reset } else { &mut meter.refunded }) +=
                    taken;
                self.actions.push(Action::Correction {
                    period,
                    reason,
                    amount: -taken.cast_signed(),
                });
            }
        }
        if !self.actions.is_empty() {
            self.write(tx)?;
        }
        Ok(by_name)
    }

    /// Logs what is due, and stores or removes the row.
    fn write(self, tx: &mut Transaction) -> io::Result<()> {
        let Self { namespace, identifier, key, alarm_ms, meters, ended, actions } = self;
        let entry = |action| UsageEntry {
            r#type: meters.type_.clone(),
            action,
            user_id: identifier.to_owned(),
        };
        for meter in ended {
            let Meter { span, quota, granted, refunded, reset, .. } = meter;
            let (period, total) = (period(namespace, &meter.limit, span), meter.total());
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
        let end_ms = first_end_ms(&meters);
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

fn first_end_ms(meters: &Meters) -> Option<u64> {
    meters.open.iter().map(|meter| meter.span.end_ms).min()
}

fn period(namespace: NamespaceId, limit: &Limit, span: Span) -> Period {
    let (namespace, limit) = (hex::encode(namespace.0), limit.name.clone().unwrap_or_default());
    Period { namespace, limit, start_time: span.start_ms, end_time: span.end_ms }
}

/// Whether a granted request would need a new row of meters, for which the quota of objects has no room.
pub(super) fn is_full(
    view: &dyn View,
    quotas: &Quotas,
    check: &Check,
    rule: &Rule,
) -> io::Result<bool> {
    let namespace = check.object.namespace;
    let max = quotas.get(&namespace).and_then(|quota| quota.objects_max);
    let (Some(max), Rule::Policy(.., Origin::Policy(hash))) = (max, rule) else { return Ok(false) };
    Ok(!rule.metered().is_empty()
        && MetersRecord::load(view)?.rows.get(&namespace) >= Some(&max)
        && view.get(Table::Cell, &keys::meters(namespace, *hash, &check.identifier))?.is_none())
}

/// An admitted request whose meters have room for it.
pub(super) struct Grant<'a> {
    place: Place<'a>,
    rule: &'a Rule<'a>,
    cost: &'a Cost,
    /// The positions of its meters.
    positions: Vec<usize>,
}

impl<'a> Grant<'a> {
    /// Changes nothing. Returns `None` if no limit is metered.
    pub(super) fn prepare(
        tx: &Transaction,
        check: &'a Check,
        rule: &'a Rule<'a>,
    ) -> io::Result<Result<Option<Self>, Refusal>> {
        let (CheckLimits::Policy(type_), Rule::Policy(.., Origin::Policy(hash))) =
            (&check.limits, rule)
        else {
            return Ok(Ok(None));
        };
        let limits = rule.metered();
        if limits.is_empty() {
            return Ok(Ok(None));
        }
        if is_full(&tx.rows, &tx.settings.quotas, check, rule)? {
            return Ok(Err(Refusal::ObjectsFull));
        }
        let mut place = Place::read(tx, check.object.namespace, *hash, &check.identifier)?;
        place.meters.type_.clone_from(type_);
        place.make_room(limits.len(), tx.now_ms());
        let positions: Option<_> =
            limits.iter().map(|limit| place.current(tx, limit)).collect::<io::Result<_>>()?;
        let grant =
            positions.map(|positions| Some(Self { place, rule, cost: &check.cost, positions }));
        Ok(grant.ok_or(Refusal::LimitsFull))
    }

    /// Meters the request. For a reservation, it only opens the meters, and returns the holds that [`settle`] needs.
    pub(super) fn apply(mut self, tx: &mut Transaction, count: Count) -> io::Result<Vec<Hold>> {
        let mut holds = Vec::new();
        for at in self.positions {
            let Meter { limit, span, .. } = &self.place.meters.open[at];
            let mut cost = self.cost.of(limit);
            if count.reservation().is_some() {
                let (limit, origin, reserved) =
                    (limit.clone(), Origin::Meter(*span), std::mem::take(&mut cost));
                holds.push(Hold { limit, origin, reserved, requests: 0, mark: None });
            }
            self.place.add(at, cost, Some(self.rule));
        }
        self.place.write(tx)?;
        Ok(holds)
    }
}

/// Meters an expired reservation that has asked to be charged.
pub(crate) fn charge(tx: &mut Transaction, part: &mut Part) -> io::Result<()> {
    // It was not metered when these counters lost it, so that was no correction.
    let lost = lost(tx, part, |_| true)?;
    for hold in part.holds.iter_mut().filter(|hold| lost.contains(&hold.limit)) {
        hold.mark = None;
    }
    settle(tx, part, &[], |hold| hold.reserved)
}

/// The limits in which a reset or a refund has taken all of a reservation off the meter since [`charge`].
pub(super) fn corrected(tx: &Transaction, part: &Part) -> io::Result<Vec<Limit>> {
    lost(tx, part, |meter| meter.requests > 0)
}

/// The limits of the `chosen` meters whose counters have lost a reservation before its time.
fn lost(tx: &Transaction, part: &Part, chosen: impl Fn(&Hold) -> bool) -> io::Result<Vec<Limit>> {
    let mut lost = Vec::new();
    for hold in part.holds.iter().filter(|hold| hold.mark.is_some()) {
        let is_its_meter = |one: &Hold| {
            matches!(one.origin, Origin::Meter(_))
                && one.limit.shares_count(&hold.limit)
                && chosen(one)
        };
        if part.holds.iter().any(is_its_meter) {
            let alone = Part { holds: vec![hold.clone()], ..part.clone() };
            if is_forgotten(&tx.rows, tx.clock(), &alone, tx.now_ms())? {
                lost.push(hold.limit.clone());
            }
        }
    }
    Ok(lost)
}

/// Meters the real cost of a reservation. If it has expired before, that may be less than was metered then. Pass what
/// [`corrected`] returned before the counters were settled.
pub(super) fn settle(
    tx: &mut Transaction,
    part: &mut Part,
    corrected: &[Limit],
    cost: impl Fn(&Hold) -> u64,
) -> io::Result<()> {
    let Part { object, identifier, policy: Some(type_), holds } = part else { return Ok(()) };
    for hold in holds {
        let Origin::Meter(span) = hold.origin else { continue };
        let cost = cost(hold).min(REQUESTS_MAX);
        let amount = cost.cast_signed() - std::mem::replace(&mut hold.requests, cost).cast_signed();
        if amount == 0 {
            continue;
        }
        let mut place = Place::read(tx, object.namespace, type_hash(type_), identifier)?;
        place.meters.type_.clone_from(type_);
        let rule = || Rule::stored(&tx.rows, object.namespace, type_, identifier, tx.now_ms());
        match place.meters.open.iter().position(|meter| meter.is_for(&hold.limit, span)) {
            Some(at) if amount > 0 => place.add(at, amount.unsigned_abs(), rule()?.as_ref()),
            Some(at) => {
                // A period that the customer has left is not corrected.
                let is_this = |limit: &Limit| limit.shares_count(&hold.limit);
                let was_corrected = corrected.iter().any(is_this)
                    && rule()?.iter().flat_map(Rule::metered).any(is_this);
                place.subtract(at, amount.unsigned_abs(), was_corrected);
            }
            None => {
                let period = period(object.namespace, &hold.limit, span);
                place.actions.push(Action::LateCorrection { period, amount });
            }
        }
        place.write(tx)?;
    }
    Ok(())
}

/// The hashes of the types whose meters a change of an identifier in a limiter is about: the type in the limiter's name, and
/// those whose policies have counted there.
fn types(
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

/// Whether there has ever been a meter. If not, nobody has to look for one on the disk.
fn is_used(tx: &Transaction) -> io::Result<bool> {
    Ok(tx.rows.get(Table::Register, keys::METERS)?.is_some())
}

/// Corrects the meters by what a reset has taken out of these counters.
pub(super) fn reset(
    tx: &mut Transaction,
    Reset { object, identifier }: &Reset,
    counters: &Counters,
) -> io::Result<()> {
    if !is_used(tx)? {
        return Ok(());
    }
    let now_ms = tx.now_ms();
    let count = |limit: &Limit| {
        counters
            .get(limit, Origin::Config, now_ms)
            .map_or(0, |tally| tally.counter.count_at(now_ms))
    };
    for hash in types(tx, object, identifier, counters) {
        Place::read(tx, object.namespace, hash, identifier)?.correct(tx, Reason::Reset, count)?;
    }
    Ok(())
}

/// Corrects the meters by a refund. `counters` are as before it. Returns what the meters have given back, by name.
pub(super) fn refund(
    tx: &mut Transaction,
    refund: &Refund,
    counters: &Counters,
) -> io::Result<BTreeMap<String, u64>> {
    let Refund { scope, object, identifier, amount } = refund;
    let mut given = BTreeMap::new();
    let hashes = match scope {
        _ if !is_used(tx)? => return Ok(given),
        RefundScope::Charged(CheckLimits::Own(_)) => return Ok(given),
        RefundScope::All(Some(type_)) | RefundScope::Charged(CheckLimits::Policy(type_)) => {
            [type_hash(type_)].into()
        }
        RefundScope::All(None) => types(tx, object, identifier, counters),
    };
    for hash in hashes {
        let place = Place::read(tx, object.namespace, hash, identifier)?;
        given.extend(place.correct(tx, Reason::Refund, |limit| amount.of(limit))?);
    }
    Ok(given)
}

/// Writes the statements of at most `max` identifiers. Returns whether more may be due.
pub(crate) fn tick(tx: &mut Transaction, max: usize) -> io::Result<bool> {
    let all = MetersRecord::load(&tx.rows)?;
    let due = all.due(&tx.rows, tx.confirmed_ms(), max)?;
    let Some(last) = due.last() else { return Ok(false) };
    MetersRecord { from: Some(last.clone()), ..all }.store(tx);
    for alarm in &due {
        let found = keys::split_alarm(alarm).and_then(|(_, key)| keys::split_meters(key));
        let (namespace, hash, identifier) = found.ok_or_else(|| damaged("invalid alarm key"))?;
        let place = Place::read(tx, namespace, hash, identifier)?;
        if place.ended.is_empty() {
            return Err(damaged("an alarm refers to a missing meter"));
        }
        place.write(tx)?;
    }
    Ok(due.len() == max)
}
