//! Several checks together, and reservations: requests that are counted now, and whose real cost is set later.
//!
//! A reservation counts its requests like a check, and remembers where. A commit sets their real cost: what was counted
//! too many is given back as far as it still counts there, and what was counted too few is charged. So each request is
//! counted in one place, once, however often the client repeats the commit, and whichever node it asks.
//!
//! Reservations go by steady time, and their holds, like counters, by the date: see [`Clock`].
//!
//! Invariants:
//! - Its id begins with the time at which it expires. Ticks come to each reservation twice in the order of ids: when it
//!   expires, and to remove it. Only a reservation that ends at quite another time has an alarm row instead.
//! - Its holds are settled at most once. An expired reservation can still be committed until its row is removed.
//! - A reset cannot visit reservations. So whoever says that one is held asks its counters first.
//! - The number of rows is bounded, and so is that of open reservations. Of those, each client may have half of what the
//!   other clients leave ([`bounds::share`]).
//! - A tick gives back what an expired reservation has counted. So that, and no other answer, may depend on when ticks
//!   run.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds;
use tallykeep_primitives::codec;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, OnExpiry};

use super::limiter::{Count, Hold, Mark};
use crate::Transaction;
use crate::cluster::clock::Clock;
use crate::cluster::idempotency::Room;
use crate::command::{Check, CheckAll, CheckLimits, Settle, Settlement};
use crate::format::{
    RESERVATION_KEPT_MS, RESERVATION_LATE_MS, RESERVATIONS_MAX, RESERVATIONS_STORED_MAX,
};
use crate::keys::{self, Alarm};
use crate::limits::limiter;
use crate::object::{NamespaceId, ObjectId, ObjectRef};
use crate::outcome::{Decision, NewReservation, Outcome, Refusal, Reservation, ReservationState};
use crate::records::OPEN_RESERVATIONS;
use crate::table::{Overlay, Table, View, damaged, read};

/// The stored record of a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationRecord {
    /// The namespace of its limiters.
    pub namespace: NamespaceId,
    /// Its limiter, if it has only one.
    pub object: Option<ObjectId>,
    /// The client that has made it, and whose share it uses until it is settled.
    #[serde(with = "serde_bytes")]
    pub client: [u8; 16],
    /// What has become of it.
    pub state: ReservationState,
    /// When it expires, in ms of steady time.
    pub expires_ms: u64,
    /// The time in its alarm row, in ms of steady time: not later than its expiry, or, after its end, when it is
    /// removed. `None` if ticks come to it in the order of ids.
    pub alarm_ms: Option<u64>,
    /// What it has counted, until it is settled.
    pub open: Option<Open>,
}

/// A reservation that is not settled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// What happens when it expires.
    pub on_expiry: OnExpiry,
    /// What it has counted.
    pub parts: Vec<Part>,
    /// [`Clock::offset_ms`] when the holds were written.
    pub offset_ms: i64,
}

/// What a reservation has counted of one identifier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The limiter.
    pub object: ObjectRef,
    /// The identifier.
    pub identifier: String,
    /// The type whose policy had the limits, if any. A commit may then name limits that this identifier does not have.
    pub policy: Option<String>,
    /// What was counted in each limit and meter. No limit has one if the identifier is unlimited, or a shadow policy has admitted it.
    pub holds: Vec<Hold>,
}

/// The stored totals of all reservations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationsRecord {
    /// The number of stored reservations, also of settled ones.
    pub reservations: u64,
    /// The number of those that are not settled.
    pub open: u64,
    /// The number of reservations that were ever made. The newest has it in its id.
    pub made: u64,
    /// Of the reservations with smaller ids, none without an alarm row is held.
    #[serde(with = "serde_bytes")]
    pub from_id: [u8; 16],
    /// Of the reservations with smaller ids, all without an alarm row are removed.
    #[serde(with = "serde_bytes")]
    pub removed_id: [u8; 16],
    /// No alarm row is for an earlier time than this, in ms of steady time.
    pub from_ms: u64,
}

/// Decides several checks: all are counted, or none. With a reservation, they can be settled later.
pub(crate) fn check_all(tx: &mut Transaction, all: &CheckAll) -> io::Result<Outcome> {
    let now_ms = tx.steady_ms();
    let expires_ms = all.reserve.map(|new| {
        // Rounded up, so that few reservations expire at different times: see `limiter/concurrency.rs`.
        Room::until(now_ms, now_ms.saturating_add(new.ttl_ms.max(1)))
    });
    if let Some(new) = all.reserve
        && !tx.reservations.has_room(&new.client)
    {
        return Ok(Outcome::Refused(Refusal::ReservationsFull));
    }
    let clock = *tx.clock();
    let until_ms = expires_ms.map(|expires_ms| clock.date_ms(expires_ms));
    let number = tx.reservations.all.made + 1;
    let count =
        until_ms.map_or(Count::Checked, |until_ms| Count::Reserved(Mark { number, until_ms }));
    let counted = tx.all_or_none(all.checks.len(), |tx| {
        let counted = each(tx, &all.checks, count)?;
        let is_kept =
            matches!(&counted, Ok((all, _)) if all.iter().all(|one| one.limit_decision.allowed));
        Ok((counted, is_kept))
    })?;
    let (mut decisions, holds) = match counted {
        Ok(counted) => counted,
        Err((position, refusal)) => return Ok(Outcome::CheckRefused { position, refusal }),
    };
    if !decisions.iter().all(|decision| decision.limit_decision.allowed) {
        if let Some(position) = limiter::never_fits(&tx.rows, &all.checks, count, tx.now_ms())? {
            return Ok(Outcome::CheckRefused { position, refusal: Refusal::CostExceedsLimit });
        }
        look_again(tx, &all.checks, count, &mut decisions)?;
        limiter::wait_for_all(tx, &all.checks, count, &mut decisions)?;
        return Ok(Outcome::CheckedAll { decisions, reservation: None });
    }
    let (Some(new), Some(expires_ms), false) = (all.reserve, expires_ms, holds.is_empty()) else {
        return Ok(Outcome::CheckedAll { decisions, reservation: None });
    };
    let parts = all.checks.iter().zip(holds).map(|(check, holds)| Part {
        object: check.object.clone(),
        identifier: check.identifier.clone(),
        policy: match &check.limits {
            CheckLimits::Policy(type_) => Some(type_.clone()),
            CheckLimits::Own(_) => None,
        },
        holds,
    });
    let parts: Vec<_> = parts.collect();
    let Part { object: ObjectRef { namespace, id, .. }, .. } = parts[0];
    let record = ReservationRecord {
        namespace,
        object: parts.iter().all(|part| part.object.id == id).then_some(id),
        client: new.client,
        state: ReservationState::Held,
        expires_ms,
        alarm_ms: None,
        open: Some(Open { on_expiry: new.on_expiry, parts, offset_ms: clock.offset_ms }),
    };
    let id = tx.reservation_id(expires_ms);
    tx.reservations.add_stored(1);
    tx.reservations.add_open(&new.client, 1);
    tx.rows.write(Table::Reservation, id.to_vec(), &record);
    let expires_ms = clock.date_ms(expires_ms);
    Ok(Outcome::CheckedAll { decisions, reservation: Some(NewReservation { id, expires_ms }) })
}

/// What each check has decided and counted; or the first one that cannot be decided, and why.
type Counted = Result<(Vec<Decision>, Vec<Vec<Hold>>), (u32, Refusal)>;

fn each(tx: &mut Transaction, checks: &[Check], count: Count) -> io::Result<Counted> {
    let mut decisions = Vec::with_capacity(checks.len());
    let mut holds = Vec::with_capacity(checks.len());
    for (position, check) in (0..).zip(checks) {
        match limiter::check(tx, check, count)? {
            Ok((decision, counted)) => {
                decisions.push(decision);
                holds.push(counted);
            }
            Err(refusal) => return Ok(Err((position, refusal))),
        }
    }
    Ok(Ok((decisions, holds)))
}

/// After a refusal, the checks that would have been admitted have more left than when they were counted.
fn look_again(
    tx: &mut Transaction,
    checks: &[Check],
    count: Count,
    decisions: &mut [Decision],
) -> io::Result<()> {
    for (check, decision) in checks.iter().zip(decisions) {
        let next = limiter::refuse(tx, check, count)?;
        if let Ok(next) = next
            && decision.limit_decision.allowed
        {
            *decision = next;
        }
    }
    Ok(())
}

/// What the stored answer of a request says if it is sent again. A reservation is only confirmed while it is held.
pub(crate) fn replayed(tx: &Transaction, mut outcome: Outcome) -> io::Result<Outcome> {
    let Outcome::CheckedAll { reservation: Some(new), .. } = &mut outcome else {
        return Ok(outcome);
    };
    let record: Option<ReservationRecord> = read(&tx.rows, Table::Reservation, &new.id)?;
    let Some(record) = record else { return Ok(Outcome::Refused(Refusal::ReservationExpired)) };
    let Reservation { state, expires_ms } =
        record.standing(&tx.rows, tx.steady_ms(), tx.clock())?;
    new.expires_ms = expires_ms;
    Ok(match state {
        ReservationState::Held if !record.has_lapsed(tx) => outcome,
        ReservationState::Held | ReservationState::Expired => {
            Outcome::Refused(Refusal::ReservationExpired)
        }
        _ => Outcome::Refused(Refusal::ReservationSettled),
    })
}

/// Commits, releases or extends a reservation. To repeat it changes nothing.
pub(crate) fn settle(tx: &mut Transaction, settle: &Settle) -> io::Result<Outcome> {
    let Settle { namespace, object, id, settlement } = settle;
    let Some(mut record) = find(&tx.rows, *namespace, *object, id)? else {
        return Ok(Outcome::Refused(Refusal::UnknownReservation));
    };
    let now_ms = tx.steady_ms();
    let is_too_late = matches!(settlement, Settlement::Extend { .. }) && record.has_lapsed(tx);
    if record.state == ReservationState::Held && (record.expires_ms <= now_ms || is_too_late) {
        // As if a tick had just run.
        expire(tx, id, &mut record)?;
        tx.rows.write(Table::Reservation, id.to_vec(), &record);
    }
    if matches!(settlement, Settlement::Extend { .. })
        && record.standing(&tx.rows, now_ms, tx.clock())?.state == ReservationState::Expired
    {
        return Ok(Outcome::Refused(Refusal::ReservationExpired));
    }
    let Some(open) = &mut record.open else {
        return Ok(match settlement.is_done(&record.state) {
            true => Outcome::Settled(record.shown(now_ms, tx.clock())),
            false => Outcome::Refused(Refusal::ReservationSettled),
        });
    };
    let state = match settlement {
        Settlement::Commit { cost } => {
            if cost.as_ref().is_some_and(|cost| !open.has_limits_of(cost)) {
                return Ok(Outcome::Refused(Refusal::UnknownLimit));
            }
            ReservationState::Committed { cost: cost.clone() }
        }
        Settlement::Release => ReservationState::Released,
        Settlement::Extend { ttl_ms } => {
            record.expires_ms = Room::until(now_ms, now_ms.saturating_add((*ttl_ms).max(1)));
            ReservationState::Held
        }
    };
    let refusal = tx.all_or_none(open.parts.len(), |tx| {
        let refusal = match &state {
            ReservationState::Committed { cost } => {
                open.end(tx, |hold| real_cost(hold, cost.as_ref()))?
            }
            ReservationState::Released => open.end(tx, |_| 0)?,
            _ => open.extend(tx, tx.clock().date_ms(record.expires_ms))?,
        };
        Ok((refusal, refusal.is_none()))
    })?;
    if let Some(refusal) = refusal {
        return Ok(Outcome::Refused(refusal));
    }
    if state != ReservationState::Held {
        tx.reservations.add_open(&record.client, -1);
        record.open = None;
        keep(tx, id, &mut record);
    } else if record.expires_ms < record.alarm_ms.unwrap_or(keys::time_of(id)) {
        // Only a too late alarm is moved here. A too early one is moved by its tick, which is cheaper.
        let expires_ms = record.expires_ms;
        set_alarm(tx, id, &mut record, expires_ms);
    }
    record.state = state;
    tx.rows.write(Table::Reservation, id.to_vec(), &record);
    Ok(Outcome::Settled(record.shown(now_ms, tx.clock())))
}

/// What a request has really cost in a limit, by the cost of its commit.
fn real_cost(hold: &Hold, cost: Option<&Cost>) -> u64 {
    match cost {
        // The request is over.
        _ if hold.limit.algorithm == Algorithm::Concurrency => 0,
        None => hold.reserved,
        Some(cost) if cost.by_name.is_empty() => cost.requests,
        Some(cost) => {
            let named = hold.limit.name.as_ref().and_then(|name| cost.by_name.get(name));
            named.copied().unwrap_or(hold.reserved)
        }
    }
}

impl Settlement {
    /// Whether a reservation in this state was settled in the same way before.
    fn is_done(&self, state: &ReservationState) -> bool {
        match (self, state) {
            (Self::Commit { cost }, ReservationState::Committed { cost: before }) => cost == before,
            (Self::Release, ReservationState::Released) => true,
            _ => false,
        }
    }
}

impl ReservationRecord {
    /// The reservation as clients see it at the steady time `now_ms`. It is not held if a reset has taken it out of a count.
    fn standing(&self, view: &dyn View, now_ms: u64, clock: &Clock) -> io::Result<Reservation> {
        let shown = self.shown(now_ms, clock);
        if let (ReservationState::Held, Some(mut open)) = (&shown.state, self.open.clone()) {
            open.correct(clock);
            for part in &open.parts {
                if limiter::is_forgotten(view, clock, part, clock.date_ms(now_ms))? {
                    return Ok(Reservation { state: ReservationState::Expired, ..shown });
                }
            }
        }
        Ok(shown)
    }

    /// The same by its record alone.
    fn shown(&self, now_ms: u64, clock: &Clock) -> Reservation {
        let state = match &self.state {
            // A tick may be late.
            ReservationState::Held if self.expires_ms <= now_ms => ReservationState::Expired,
            state => state.clone(),
        };
        Reservation { state, expires_ms: clock.date_ms(self.expires_ms) }
    }

    /// Whether the date has skipped its end. Others may then have taken its place in a limit of concurrent requests.
    fn has_lapsed(&self, tx: &Transaction) -> bool {
        let ends_ms = |open: &Open| self.expires_ms.saturating_add_signed(open.offset_ms);
        self.open.as_ref().is_some_and(|open| ends_ms(open) <= tx.now_ms())
    }

    /// The number of identifiers that a tick may have to change for it, at least 1.
    fn identifiers(&self) -> usize {
        self.open.as_ref().map_or(1, |open| open.parts.len().max(1))
    }
}

impl Open {
    /// Whether every name in `cost` is a limit of the reservation, as far as that is known.
    fn has_limits_of(&self, cost: &Cost) -> bool {
        let has = |name: &String| {
            let mut holds = self.parts.iter().flat_map(|part| &part.holds);
            holds.any(|hold| hold.limit.name.as_ref() == Some(name))
        };
        self.parts.iter().any(|part| part.policy.is_some()) || cost.by_name.keys().all(has)
    }

    /// Lets the holds follow their counters, if the clock was set back.
    fn correct(&mut self, clock: &Clock) {
        if let Some(correction) = clock.correction(self.offset_ms) {
            let holds = self.parts.iter_mut().flat_map(|part| &mut part.holds);
            let marks = holds.filter_map(|hold| hold.mark.as_mut());
            marks.for_each(|mark| correction.apply(&mut mark.until_ms));
        }
        self.offset_ms = clock.offset_ms;
    }

    /// Sets what is counted to the real cost.
    fn end(
        &mut self,
        tx: &mut Transaction,
        cost: impl Fn(&Hold) -> u64,
    ) -> io::Result<Option<Refusal>> {
        self.correct(tx.clock());
        for part in &mut self.parts {
            if let Some(refusal) = limiter::end_reservation(tx, part, &cost)? {
                return Ok(Some(refusal));
            }
        }
        Ok(None)
    }

    fn extend(&mut self, tx: &mut Transaction, until_ms: u64) -> io::Result<Option<Refusal>> {
        self.correct(tx.clock());
        for Part { object, identifier, holds, .. } in &mut self.parts {
            if let Some(refusal) = limiter::extend(tx, object, identifier, holds, until_ms)? {
                return Ok(Some(refusal));
            }
        }
        Ok(None)
    }
}

/// Gives back what an expired reservation has counted, unless it asked to be charged.
fn expire(tx: &mut Transaction, id: &[u8; 16], record: &mut ReservationRecord) -> io::Result<()> {
    match &mut record.open {
        // Nothing is charged, so no quota can refuse it.
        Some(open) if open.on_expiry == OnExpiry::Release => drop(open.end(tx, |_| 0)?),
        Some(open) => {
            for part in &mut open.parts {
                limiter::meter::charge(tx, part)?;
            }
        }
        None => {}
    }
    record.state = ReservationState::Expired;
    keep(tx, id, record);
    Ok(())
}

/// How long after the time in its id a reservation without an alarm row is removed, in ms.
const REMOVED_AFTER_MS: u64 = RESERVATION_KEPT_MS + RESERVATION_LATE_MS;

/// Keeps a reservation that has just ended, for repeated commits. The caller writes its row.
fn keep(tx: &mut Transaction, id: &[u8; 16], record: &mut ReservationRecord) {
    let (now_ms, expires_ms) = (tx.steady_ms(), keys::time_of(id));
    let removed_ms = now_ms.saturating_add(RESERVATION_KEPT_MS);
    // Nearly all are removed in the order of their ids, a little later. To write an alarm row, and to delete it, would
    // cost as much as the reservation itself.
    let is_near = expires_ms <= removed_ms && now_ms <= expires_ms + RESERVATION_LATE_MS;
    if record.alarm_ms.is_some() || !is_near {
        set_alarm(tx, id, record, removed_ms);
    }
}

fn set_alarm(tx: &mut Transaction, id: &[u8; 16], record: &mut ReservationRecord, at_ms: u64) {
    if let Some(before_ms) = record.alarm_ms.replace(at_ms) {
        tx.rows.delete(Table::Alarm, keys::alarm(Alarm::Reservation, before_ms, id));
    }
    tx.rows.put(Table::Alarm, keys::alarm(Alarm::Reservation, at_ms, id), Vec::new());
}

/// Reads a reservation of this namespace and, if the client has named one, of this limiter.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn find(
    view: &dyn View,
    namespace: NamespaceId,
    object: Option<ObjectId>,
    id: &[u8; 16],
) -> io::Result<Option<ReservationRecord>> {
    let record: Option<ReservationRecord> = read(view, Table::Reservation, id)?;
    Ok(record.filter(|record| {
        record.namespace == namespace && (object.is_none() || record.object == object)
    }))
}

/// The same reservation as clients see it at the steady time `now_ms`. `view` may change during the call.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn show(
    view: &dyn View,
    namespace: NamespaceId,
    object: Option<ObjectId>,
    id: &[u8; 16],
    now_ms: u64,
    clock: &Clock,
) -> io::Result<Option<Reservation>> {
    let show = || {
        let record = find(view, namespace, object, id)?;
        record.map(|record| record.standing(view, now_ms, clock)).transpose()
    };
    match show()? {
        // A settlement between the reads of its record and of its counters looks like a reset.
        Some(Reservation { state: ReservationState::Expired, .. }) => show(),
        shown => Ok(shown),
    }
}

/// Reads the totals.
///
/// # Errors
/// If the view cannot be read or is damaged.
pub fn totals(view: &dyn View) -> io::Result<ReservationsRecord> {
    Ok(read(view, Table::Register, keys::RESERVATIONS)?.unwrap_or_default())
}

/// The totals in memory, as a copy of their rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reservations {
    all: ReservationsRecord,
    /// The number of open reservations by client. Clients without any are not listed.
    open: BTreeMap<[u8; 16], u64>,
    /// Whether the totals have changed since their row was written. Always false between two batches.
    has_changed: bool,
    /// Clients whose rows are not written yet. Always empty between two batches.
    changed: BTreeSet<[u8; 16]>,
}

impl Reservations {
    pub(crate) fn load(view: &dyn View) -> io::Result<Self> {
        let (from, to) = keys::reservations_of_clients();
        let rows = view.scan(Table::Register, &from, &to, usize::MAX)?;
        let open = rows.iter().map(|(key, own)| {
            let client =
                keys::split_reservations_of(key).ok_or_else(|| damaged("invalid client key"))?;
            Ok((client, OPEN_RESERVATIONS.decode_stored(own)?))
        });
        let open = open.collect::<io::Result<_>>()?;
        Ok(Self { all: totals(view)?, open, ..Self::default() })
    }

    fn has_room(&self, client: &[u8; 16]) -> bool {
        let own = self.open.get(client).copied().unwrap_or_default();
        let others = self.all.open.saturating_sub(own);
        self.all.reservations < RESERVATIONS_STORED_MAX
            && own < bounds::share(RESERVATIONS_MAX, others)
    }

    /// Returns the number of the next reservation.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.all.made += 1;
        self.has_changed = true;
        self.all.made
    }

    /// Adds to the number of stored reservations.
    fn add_stored(&mut self, stored: i64) {
        self.all.reservations = self.all.reservations.saturating_add_signed(stored);
        self.has_changed = true;
    }

    /// Adds to the number of a client's open reservations.
    fn add_open(&mut self, client: &[u8; 16], open: i64) {
        self.all.open = self.all.open.saturating_add_signed(open);
        let own = self.open.entry(*client).or_default();
        *own = own.saturating_add_signed(open);
        if *own == 0 {
            self.open.remove(client);
        }
        self.changed.insert(*client);
        self.has_changed = true;
    }

    /// Writes the rows that have changed.
    pub(crate) fn finish(&mut self, rows: &mut Overlay) {
        if std::mem::take(&mut self.has_changed) {
            rows.write(Table::Register, keys::RESERVATIONS.to_vec(), &self.all);
        }
        for client in std::mem::take(&mut self.changed) {
            let key = keys::reservations_of(&client);
            match self.open.get(&client) {
                Some(own) => rows.put(Table::Register, key, OPEN_RESERVATIONS.encode(own)),
                None => rows.delete(Table::Register, key),
            }
        }
    }
}

/// Lets reservations expire, and removes those that have long ended, until it has handled `max` identifiers. Returns how
/// many have expired, and whether more may be due.
pub(crate) fn tick(tx: &mut Transaction, max: usize) -> io::Result<(u64, bool)> {
    let (now_ms, mut all) = (tx.steady_ms(), tx.reservations.all);
    if all.reservations == 0 {
        return Ok((0, false));
    }
    let (mut left, mut expired) = (max, 0);
    let to = keys::first_id(now_ms.saturating_add(1));
    all.from_id = in_order(tx, &mut left, (all.from_id, to), |tx, id, record| {
        if record.alarm_ms.is_some() || record.state != ReservationState::Held {
            return Ok(1);
        }
        let identifiers = record.identifiers();
        expired += u64::from(expire_if_due(tx, id, record)?);
        Ok(identifiers)
    })?;
    let to = keys::first_id(now_ms.saturating_add(1).saturating_sub(REMOVED_AFTER_MS));
    all.removed_id =
        in_order(tx, &mut left, (all.removed_id, to.min(all.from_id)), |tx, id, record| {
            if record.alarm_ms.is_none() {
                remove(tx, id, &record);
            }
            Ok(1)
        })?;
    let (from, to) = keys::alarms_between(Alarm::Reservation, all.from_ms, now_ms);
    for (alarm, _) in tx.rows.scan(Table::Alarm, &from, &to, left)? {
        if left == 0 {
            break;
        }
        let (alarm_ms, id) =
            keys::split_alarm(&alarm).ok_or_else(|| damaged("invalid alarm key"))?;
        let record: Option<ReservationRecord> = read(&tx.rows, Table::Reservation, id)?;
        let record = record.ok_or_else(|| damaged("an alarm refers to a missing reservation"))?;
        all.from_ms = alarm_ms;
        let id = id_of(id)?;
        if record.state == ReservationState::Held {
            left = left.saturating_sub(record.identifiers());
            expired += u64::from(expire_if_due(tx, &id, record)?);
        } else {
            left -= 1;
            remove(tx, &id, &record);
        }
    }
    if left > 0 {
        // New alarms are always set for a later time.
        all.from_ms = now_ms.saturating_add(1);
    }
    let totals = &mut tx.reservations;
    (totals.all.from_id, totals.all.removed_id) = (all.from_id, all.removed_id);
    (totals.all.from_ms, totals.has_changed) = (all.from_ms, true);
    Ok((expired, left == 0))
}

/// Rows of reservations that a tick reads at once. Some are long.
const ROWS_AT_ONCE: usize = 256;

/// Calls `each` with the reservations between two ids. `each` returns the number of identifiers that it has handled. Ends
/// when none are `left`. Returns the id from which to go on.
fn in_order(
    tx: &mut Transaction,
    left: &mut usize,
    (mut from, to): ([u8; 16], [u8; 16]),
    mut each: impl FnMut(&mut Transaction, &[u8; 16], ReservationRecord) -> io::Result<usize>,
) -> io::Result<[u8; 16]> {
    while *left > 0 && from < to {
        let most = ROWS_AT_ONCE.min(*left);
        let rows = tx.rows.scan(Table::Reservation, &from, &to, most)?;
        let are_all = rows.len() < most;
        for (id, value) in rows {
            if *left == 0 {
                return Ok(from);
            }
            let id = id_of(&id)?;
            *left = left.saturating_sub(each(tx, &id, codec::decode_stored(&value)?)?);
            from = (u128::from_be_bytes(id) + 1).to_be_bytes();
        }
        if are_all {
            return Ok(to);
        }
    }
    Ok(from)
}

fn id_of(key: &[u8]) -> io::Result<[u8; 16]> {
    key.try_into().map_err(|_| damaged("invalid reservation id"))
}

/// Lets a reservation expire if its time has come, and else sets its alarm for then. Returns whether it has expired.
fn expire_if_due(
    tx: &mut Transaction,
    id: &[u8; 16],
    mut record: ReservationRecord,
) -> io::Result<bool> {
    let is_due = record.expires_ms <= tx.steady_ms();
    if is_due {
        expire(tx, id, &mut record)?;
    } else {
        let expires_ms = record.expires_ms;
        set_alarm(tx, id, &mut record, expires_ms);
    }
    tx.rows.write(Table::Reservation, id.to_vec(), &record);
    Ok(is_due)
}

fn remove(tx: &mut Transaction, id: &[u8; 16], record: &ReservationRecord) {
    if let Some(alarm_ms) = record.alarm_ms {
        tx.rows.delete(Table::Alarm, keys::alarm(Alarm::Reservation, alarm_ms, id));
    }
    if record.open.is_some() {
        tx.reservations.add_open(&record.client, -1);
    }
    tx.reservations.add_stored(-1);
    tx.rows.delete(Table::Reservation, id.to_vec());
}

/// When a tick has to look at the reservations in the order of their ids next, in ms of steady time, if that is at
/// `until_ms` or earlier.
pub(crate) fn next_in_order(
    view: &dyn View,
    all: &ReservationsRecord,
    until_ms: u64,
) -> io::Result<Option<u64>> {
    let next = |from: &[u8; 16], after_ms: u64| -> io::Result<Option<u64>> {
        let to = keys::first_id(until_ms.saturating_sub(after_ms).saturating_add(1));
        let next = view.scan(Table::Reservation, from, &to, 1)?;
        Ok(next.first().map(|(id, _)| keys::time_of(id).saturating_add(after_ms)))
    };
    let times = [next(&all.from_id, 0)?, next(&all.removed_id, REMOVED_AFTER_MS)?];
    Ok(times.into_iter().flatten().min())
}
