//! Atomic checks, and reservations: requests that are counted now, and whose actual cost is set later.
//!
//! A reservation counts its requests like a check, and records a *claim* for each limit. A commit sets the actual cost:
//! a surplus is refunded as far as it still counts, and a shortfall is charged. So each request is counted exactly
//! once, however often the client retries the commit, and on whichever node.
//!
//! Reservations use steady time. Their claims, like counters, use the date: see [`Clock`].
//!
//! Invariants:
//! - A reservation's id starts with its expiry time. Ticks visit each reservation twice in id order: to expire it, and
//!   to remove it. Only a reservation that ends at a very different time has an alarm row instead.
//! - A reservation's claims are settled at most once. An expired reservation can still be committed until its row is
//!   removed.
//! - A reservation is billed once: by its commit, or when its row is removed if it is charged on expiry.
//! - The number of rows is bounded, and so is the number of open reservations. Each client may use half of the open
//!   reservations that the other clients leave free ([`bounds::share`]).
//! - A tick refunds what an expired reservation has counted. So that refund may depend on when ticks run, unlike other
//!   outcomes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds;
use tallykeep_primitives::codec;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::OnExpiry;

use super::limiter::{Claims, CountMode, ReservationRef, Rule};
use crate::Transaction;
use crate::cluster::clock::Clock;
use crate::cluster::idempotency::KeyUsage;
use crate::command::{Check, CheckAll, CheckLimits, Settle, Settlement};
use crate::format::{
    RESERVATION_KEPT_MS, RESERVATION_LATE_MS, RESERVATIONS_MAX, RESERVATIONS_STORED_MAX,
};
use crate::keys::{self, Alarm};
use crate::limits::{billing, limiter};
use crate::object::{NamespaceId, ObjectId, ObjectRef};
use crate::outcome::{
    Decision, NewReservation, Outcome, Rejection, Reservation, ReservationState, TickStats,
};
use crate::records::OPEN_RESERVATIONS;
use crate::table::{Overlay, Table, View, corrupt, read};

/// The stored record of a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationRecord {
    /// The namespace of the reservation's limiters.
    pub namespace: NamespaceId,
    /// The reservation's limiter, if it has only one.
    pub object: Option<ObjectId>,
    /// The client that created the reservation. Until it is settled, the reservation counts against that client's
    /// maximum number of reservations.
    #[serde(with = "serde_bytes")]
    pub client: [u8; 16],
    /// The reservation's current state.
    pub state: ReservationState,
    /// When the reservation expires, in ms of steady time.
    pub expires_ms: u64,
    /// When a tick must next process the reservation, in ms of steady time. While the reservation is active, this is at
    /// or before its expiry. Afterwards it is the time of its removal. `None` if the reservation has no row in the
    /// alarm table, because ticks find it by the expiry time in its id.
    pub alarm_ms: Option<u64>,
    /// What the reservation has counted; `None` once it is settled.
    pub open: Option<Unsettled>,
}

/// The details of a reservation that is not settled yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unsettled {
    /// What happens to the reserved requests when the reservation expires.
    pub on_expiry: OnExpiry,
    /// What the reservation has counted, for each of its checks.
    pub parts: Vec<ReservedCounts>,
    /// The value of [`Clock::offset_ms`] when `parts` was written, used to detect that the clock was set back.
    pub offset_ms: i64,
}

/// What a reservation has counted for one identifier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservedCounts {
    /// The limiter.
    pub object: ObjectRef,
    /// The identifier.
    pub identifier: String,
    /// The type whose policy supplied the limits, if any.
    pub policy: Option<String>,
    /// When the reservation was made, in ms since the Unix epoch.
    pub created_ms: u64,
    /// What the reservation holds of each limit.
    pub claims: Claims,
}

/// The stored totals of all reservations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationsRecord {
    /// Number of stored reservations, including settled ones.
    pub reservations: u64,
    /// Number of unsettled reservations.
    pub open: u64,
    /// Number of reservations ever created, which is also the counter in the newest id.
    pub created: u64,
    /// The id from which ticks continue to expire reservations. An active reservation with a smaller id has its own row
    /// in the alarm table.
    #[serde(with = "serde_bytes")]
    pub from_id: [u8; 16],
    /// The id from which ticks continue to remove reservations. A stored reservation with a smaller id has its own row
    /// in the alarm table.
    #[serde(with = "serde_bytes")]
    pub removed_id: [u8; 16],
    /// Lower bound for the times of the reservations' alarm rows, in ms of steady time.
    pub from_ms: u64,
}

/// Decides several checks atomically: all are counted, or none. Creates a reservation if one is requested.
pub(crate) fn check_all(tx: &mut Transaction, all: &CheckAll) -> io::Result<Outcome> {
    let now_ms = tx.steady_ms();
    let expires_ms = all.reserve.map(|new| {
        // Rounded up, so that few reservations expire at different times: see `limiter/concurrency.rs`.
        KeyUsage::round_expiry(now_ms, now_ms.saturating_add(new.ttl_ms.max(1)))
    });
    if let Some(new) = all.reserve
        && !tx.reservations.has_capacity(&new.client)
    {
        return Ok(Outcome::Rejected(Rejection::ReservationsFull));
    }
    let clock = *tx.clock();
    let until_ms = expires_ms.map(|expires_ms| clock.to_unix_ms(expires_ms));
    let number = tx.reservations.totals.created + 1;
    let count = until_ms.map_or(CountMode::Checked, |until_ms| {
        CountMode::Reserved(ReservationRef { number, until_ms })
    });
    let counted = tx.run_atomically(all.checks.len(), |tx| {
        let counted = check_each(tx, &all.checks, count)?;
        let is_kept =
            matches!(&counted, Ok((all, _)) if all.iter().all(|one| one.limit_decision.allowed));
        Ok((counted, is_kept))
    })?;
    let (mut decisions, claims) = match counted {
        Ok(counted) => counted,
        Err((position, rejection)) => return Ok(Outcome::CheckRejected { position, rejection }),
    };
    if !decisions.iter().all(|decision| decision.limit_decision.allowed) {
        if let Some(position) =
            limiter::find_unsatisfiable(&tx.rows, &all.checks, count, tx.now_ms())?
        {
            return Ok(Outcome::CheckRejected { position, rejection: Rejection::CostExceedsLimit });
        }
        recompute_decisions(tx, &all.checks, count, &mut decisions)?;
        limiter::extend_retry_time(tx, &all.checks, count, &mut decisions)?;
        return Ok(Outcome::CheckedAll { decisions, reservation: None });
    }
    let (Some(new), Some(expires_ms), false) = (all.reserve, expires_ms, claims.is_empty()) else {
        return Ok(Outcome::CheckedAll { decisions, reservation: None });
    };
    let parts = all.checks.iter().zip(claims).map(|(check, claims)| ReservedCounts {
        object: check.object.clone(),
        identifier: check.identifier.clone(),
        policy: match &check.limits {
            CheckLimits::Policy(type_) => Some(type_.clone()),
            CheckLimits::Own(_) => None,
        },
        created_ms: tx.now_ms(),
        claims,
    });
    let parts: Vec<_> = parts.collect();
    let ReservedCounts { object: ObjectRef { namespace, id, .. }, .. } = parts[0];
    let record = ReservationRecord {
        namespace,
        object: parts.iter().all(|part| part.object.id == id).then_some(id),
        client: new.client,
        state: ReservationState::Active,
        expires_ms,
        alarm_ms: None,
        open: Some(Unsettled { on_expiry: new.on_expiry, parts, offset_ms: clock.offset_ms }),
    };
    let id = tx.next_reservation_id(expires_ms);
    tx.reservations.add_to_stored_count(1);
    tx.reservations.add_to_open_count(&new.client, 1);
    tx.rows.write(Table::Reservation, id.to_vec(), &record);
    let expires_ms = clock.to_unix_ms(expires_ms);
    Ok(Outcome::CheckedAll { decisions, reservation: Some(NewReservation { id, expires_ms }) })
}

/// The decisions of all checks, and what each has reserved; or the index of the first rejected check, and the reason.
type CheckResults = Result<(Vec<Decision>, Vec<Claims>), (u32, Rejection)>;

fn check_each(
    tx: &mut Transaction,
    checks: &[Check],
    count: CountMode,
) -> io::Result<CheckResults> {
    let mut decisions = Vec::with_capacity(checks.len());
    let mut claims = Vec::with_capacity(checks.len());
    for (position, check) in (0..).zip(checks) {
        match limiter::check(tx, check, count)? {
            Ok((decision, counted)) => {
                decisions.push(decision);
                claims.push(counted);
            }
            Err(rejection) => return Ok(Err((position, rejection))),
        }
    }
    Ok(Ok((decisions, claims)))
}

/// After an atomic check was denied and rolled back, recomputes the decisions of its allowed checks, so that they
/// report the right number of remaining requests.
fn recompute_decisions(
    tx: &mut Transaction,
    checks: &[Check],
    count: CountMode,
    decisions: &mut [Decision],
) -> io::Result<()> {
    for (check, decision) in checks.iter().zip(decisions) {
        let next = limiter::peek_after_denial(tx, check, count)?;
        if let Ok(next) = next
            && decision.limit_decision.allowed
        {
            *decision = next;
        }
    }
    Ok(())
}

/// Updates a stored outcome for a retry of its request. If the outcome contains a reservation that is no longer active,
/// returns a rejection instead.
pub(crate) fn replay_outcome(tx: &Transaction, mut outcome: Outcome) -> io::Result<Outcome> {
    let Outcome::CheckedAll { reservation: Some(new), .. } = &mut outcome else {
        return Ok(outcome);
    };
    let record: Option<ReservationRecord> = read(&tx.rows, Table::Reservation, &new.id)?;
    let expired = Outcome::Rejected(Rejection::ReservationExpired);
    let Some(record) = record else { return Ok(expired) };
    let Reservation { state, expires_ms } = record.status(tx.steady_ms(), tx.clock());
    new.expires_ms = expires_ms;
    Ok(match state {
        ReservationState::Active if !record.is_past_expiry(tx) => outcome,
        ReservationState::Active | ReservationState::Expired => expired,
        _ => Outcome::Rejected(Rejection::ReservationSettled),
    })
}

/// Commits, releases or extends a reservation. Repeating the request changes nothing.
pub(crate) fn settle(tx: &mut Transaction, settle: &Settle) -> io::Result<Outcome> {
    let Settle { namespace, object, id, settlement, author } = settle;
    let Some(mut record) = find(&tx.rows, *namespace, *object, id)? else {
        return Ok(Outcome::Rejected(Rejection::UnknownReservation));
    };
    let now_ms = tx.steady_ms();
    let is_too_late = matches!(settlement, Settlement::Extend { .. }) && record.is_past_expiry(tx);
    if record.state == ReservationState::Active && (record.expires_ms <= now_ms || is_too_late) {
        // As if a tick had just run.
        expire(tx, id, &mut record)?;
        tx.rows.write(Table::Reservation, id.to_vec(), &record);
    }
    if matches!(settlement, Settlement::Extend { .. }) && record.state == ReservationState::Expired
    {
        return Ok(Outcome::Rejected(Rejection::ReservationExpired));
    }
    let Some(open) = &mut record.open else {
        return Ok(match settlement.was_applied_to(&record.state) {
            true => Outcome::Settled(record.status(now_ms, tx.clock())),
            false => Outcome::Rejected(Rejection::ReservationSettled),
        });
    };
    let state = match settlement {
        Settlement::Commit { cost } => {
            let is_reserved = |name| open.parts.iter().any(|part| part.claims.has_limit(name));
            if !cost.iter().flat_map(|cost| cost.by_name.keys()).all(|name| is_reserved(name)) {
                return Ok(Outcome::Rejected(Rejection::UnknownLimit));
            }
            // Limits with different reserved costs have different units, such as tokens and images.
            let mut metered = open.parts.iter().flat_map(|part| &part.claims.metered);
            let first = metered.next().map(|claim| claim.reserved);
            if cost.as_ref().is_some_and(|cost| cost.by_name.is_empty() && cost.requests > 0)
                && metered.any(|claim| Some(claim.reserved) != first)
            {
                return Ok(Outcome::Rejected(Rejection::AmbiguousCost));
            }
            ReservationState::Committed { cost: cost.clone() }
        }
        Settlement::Release => ReservationState::Released,
        Settlement::Extend { ttl_ms } => {
            record.expires_ms =
                KeyUsage::round_expiry(now_ms, now_ms.saturating_add((*ttl_ms).max(1)));
            ReservationState::Active
        }
    };
    let rejection = tx.run_atomically(open.parts.len(), |tx| {
        let rejection = match &state {
            ReservationState::Committed { cost } => {
                open.settle(tx, cost.as_ref(), author.as_deref())?
            }
            ReservationState::Released => open.settle(tx, Some(&Cost::new(0)), None)?,
            _ => open.extend(tx, tx.clock().to_unix_ms(record.expires_ms))?,
        };
        Ok((rejection, rejection.is_none()))
    })?;
    if let Some(rejection) = rejection {
        return Ok(Outcome::Rejected(rejection));
    }
    if state != ReservationState::Active {
        tx.reservations.add_to_open_count(&record.client, -1);
        record.open = None;
        schedule_removal(tx, id, &mut record);
    } else if record.expires_ms < record.alarm_ms.unwrap_or(keys::id_time_ms(id)) {
        // The alarm is moved here only if it is too late. An early alarm is moved by its tick, which is cheaper.
        let expires_ms = record.expires_ms;
        set_alarm(tx, id, &mut record, expires_ms);
    }
    record.state = state;
    tx.rows.write(Table::Reservation, id.to_vec(), &record);
    Ok(Outcome::Settled(record.status(now_ms, tx.clock())))
}

impl Settlement {
    /// Returns true if `state` shows that the same settlement was already applied.
    fn was_applied_to(&self, state: &ReservationState) -> bool {
        match (self, state) {
            (Self::Commit { cost }, ReservationState::Committed { cost: before }) => cost == before,
            (Self::Release, ReservationState::Released) => true,
            _ => false,
        }
    }
}

impl ReservationRecord {
    /// Returns the reservation's status at the steady time `now_ms`.
    pub fn status(&self, now_ms: u64, clock: &Clock) -> Reservation {
        let state = match &self.state {
            // A tick may be late.
            ReservationState::Active if self.expires_ms <= now_ms => ReservationState::Expired,
            state => state.clone(),
        };
        Reservation { state, expires_ms: clock.to_unix_ms(self.expires_ms) }
    }

    /// Returns true if the cluster's clock has jumped past the reservation's expiry. Other requests may then have taken
    /// the reservation's capacity in a concurrency limit.
    fn is_past_expiry(&self, tx: &Transaction) -> bool {
        let ends_ms = |open: &Unsettled| self.expires_ms.saturating_add_signed(open.offset_ms);
        self.open.as_ref().is_some_and(|open| ends_ms(open) <= tx.now_ms())
    }

    /// Returns the number of identifiers that a tick may have to update for this reservation, at least 1.
    fn identifier_count(&self) -> usize {
        self.open.as_ref().map_or(1, |open| open.parts.len().max(1))
    }
}

impl ReservedCounts {
    /// Loads the rule that applies to the identifier now, if a policy supplied the limits.
    pub(super) fn load_rule(&self, tx: &Transaction) -> io::Result<Option<Rule<'static>>> {
        let Some(type_) = &self.policy else { return Ok(None) };
        Rule::load(&tx.rows, self.object.namespace, type_, &self.identifier, tx.now_ms())
    }
}

impl Unsettled {
    /// If the clock was set back, shifts back the reservation's stored times, so that they still match its counters.
    fn correct_times(&mut self, clock: &Clock) {
        if let Some(correction) = clock.correction_since(self.offset_ms) {
            let claims = self.parts.iter_mut().flat_map(|part| &mut part.claims.unmetered);
            let marks = claims.filter_map(|claim| claim.mark.as_mut());
            marks.for_each(|mark| correction.apply(&mut mark.until_ms));
        }
        self.offset_ms = clock.offset_ms;
    }

    /// Settles the reservation in each limit, at `cost` or else at the reserved cost. Returns the first
    /// rejection, if any.
    fn settle(
        &mut self,
        tx: &mut Transaction,
        cost: Option<&Cost>,
        author: Option<&str>,
    ) -> io::Result<Option<Rejection>> {
        self.correct_times(tx.clock());
        for part in &mut self.parts {
            if let Some(rejection) = limiter::settle_reserved(tx, part, cost)? {
                return Ok(Some(rejection));
            }
            billing::settle(tx, part, cost, author)?;
        }
        Ok(None)
    }

    fn extend(&mut self, tx: &mut Transaction, until_ms: u64) -> io::Result<Option<Rejection>> {
        self.correct_times(tx.clock());
        for ReservedCounts { object, identifier, claims, .. } in &mut self.parts {
            let rejection =
                limiter::extend_reserved(tx, object, identifier, &mut claims.unmetered, until_ms)?;
            if rejection.is_some() {
                return Ok(rejection);
            }
        }
        Ok(None)
    }
}

/// Expires a reservation: refunds what it has counted, unless it is charged on expiry.
fn expire(tx: &mut Transaction, id: &[u8; 16], record: &mut ReservationRecord) -> io::Result<()> {
    if let Some(open) = record.open.as_mut().filter(|open| open.on_expiry == OnExpiry::Release) {
        // Nothing is charged, so no quota can reject the release.
        open.settle(tx, Some(&Cost::new(0)), None)?;
    }
    record.state = ReservationState::Expired;
    schedule_removal(tx, id, record);
    Ok(())
}

/// The time from a reservation's initial expiry to its removal, in ms, unless a row in the alarm table schedules the
/// removal for another time.
const REMOVED_AFTER_MS: u64 = RESERVATION_KEPT_MS + RESERVATION_LATE_MS;

/// Schedules the removal of a reservation that has just ended; it is kept until then for retried commits. The caller
/// writes its row.
fn schedule_removal(tx: &mut Transaction, id: &[u8; 16], record: &mut ReservationRecord) {
    let (now_ms, expires_ms) = (tx.steady_ms(), keys::id_time_ms(id));
    let removed_ms = now_ms.saturating_add(RESERVATION_KEPT_MS);
    // Nearly all reservations are removed slightly later, in id order. Writing and deleting an alarm row would cost as
    // much as the reservation itself.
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

/// Reads a reservation, if it belongs to `namespace` and, if given, to the limiter `object`.
///
/// # Errors
/// If the view cannot be read or is corrupt.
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

/// Reads the totals of all reservations.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn load_totals(view: &dyn View) -> io::Result<ReservationsRecord> {
    Ok(read(view, Table::Register, keys::RESERVATIONS)?.unwrap_or_default())
}

/// The reservation totals: an in-memory copy of their rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reservations {
    totals: ReservationsRecord,
    /// The number of open reservations by client. Clients without any are not listed.
    open: BTreeMap<[u8; 16], u64>,
    /// Whether the totals have changed since their row was written. Always false between two batches.
    has_changed: bool,
    /// Clients whose rows are not written yet. Always empty between two batches.
    changed: BTreeSet<[u8; 16]>,
}

impl Reservations {
    pub(crate) fn load(view: &dyn View) -> io::Result<Self> {
        let (from, to) = keys::reservation_count_range();
        let rows = view.scan(Table::Register, &from, &to, usize::MAX)?;
        let open = rows.iter().map(|(key, own)| {
            let client = keys::parse_reservation_count_key(key)
                .ok_or_else(|| corrupt("invalid client key"))?;
            Ok((client, OPEN_RESERVATIONS.decode_stored(own)?))
        });
        let open = open.collect::<io::Result<_>>()?;
        Ok(Self { totals: load_totals(view)?, open, ..Self::default() })
    }

    fn has_capacity(&self, client: &[u8; 16]) -> bool {
        let own = self.open.get(client).copied().unwrap_or_default();
        let others = self.totals.open.saturating_sub(own);
        self.totals.reservations < RESERVATIONS_STORED_MAX
            && own < bounds::share(RESERVATIONS_MAX, others)
    }

    /// Returns the number of the next reservation.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.totals.created += 1;
        self.has_changed = true;
        self.totals.created
    }

    /// Adds to the number of stored reservations.
    fn add_to_stored_count(&mut self, delta: i64) {
        self.totals.reservations = self.totals.reservations.saturating_add_signed(delta);
        self.has_changed = true;
    }

    /// Adds to the number of a client's open reservations.
    fn add_to_open_count(&mut self, client: &[u8; 16], open: i64) {
        self.totals.open = self.totals.open.saturating_add_signed(open);
        let own = self.open.entry(*client).or_default();
        *own = own.saturating_add_signed(open);
        if *own == 0 {
            self.open.remove(client);
        }
        self.changed.insert(*client);
        self.has_changed = true;
    }

    /// Writes the rows that have changed.
    pub(crate) fn write_changes(&mut self, rows: &mut Overlay) {
        if std::mem::take(&mut self.has_changed) {
            rows.write(Table::Register, keys::RESERVATIONS.to_vec(), &self.totals);
        }
        for client in std::mem::take(&mut self.changed) {
            let key = keys::reservation_count_key(&client);
            match self.open.get(&client) {
                Some(own) => rows.put(Table::Register, key, OPEN_RESERVATIONS.encode(own)),
                None => rows.delete(Table::Register, key),
            }
        }
    }
}

/// Expires due reservations and removes old ones, handling at most about `max` identifiers. Records the result in
/// `stats`.
pub(crate) fn expire_due(
    tx: &mut Transaction,
    max: usize,
    stats: &mut TickStats,
) -> io::Result<()> {
    let (now_ms, mut all) = (tx.steady_ms(), tx.reservations.totals);
    if all.reservations == 0 {
        return Ok(());
    }
    let mut left = max;
    let to = keys::min_id_at(now_ms.saturating_add(1));
    all.from_id = visit_in_id_order(tx, &mut left, (all.from_id, to), |tx, id, record| {
        if record.alarm_ms.is_some() || record.state != ReservationState::Active {
            return Ok(1);
        }
        let identifiers = record.identifier_count();
        stats.reservations += u64::from(expire_if_due(tx, id, record)?);
        Ok(identifiers)
    })?;
    let to = keys::min_id_at(now_ms.saturating_add(1).saturating_sub(REMOVED_AFTER_MS));
    all.removed_id = visit_in_id_order(
        tx,
        &mut left,
        (all.removed_id, to.min(all.from_id)),
        |tx, id, record| {
            if record.alarm_ms.is_none() { remove(tx, id, record) } else { Ok(1) }
        },
    )?;
    let (from, to) = keys::alarm_range(Alarm::Reservation, all.from_ms, now_ms);
    for (alarm, _) in tx.rows.scan(Table::Alarm, &from, &to, left)? {
        if left == 0 {
            break;
        }
        let (alarm_ms, id) =
            keys::split_alarm(&alarm).ok_or_else(|| corrupt("invalid alarm key"))?;
        let record: Option<ReservationRecord> = read(&tx.rows, Table::Reservation, id)?;
        let record = record.ok_or_else(|| corrupt("an alarm refers to a missing reservation"))?;
        all.from_ms = alarm_ms;
        let id = parse_id(id)?;
        if record.state == ReservationState::Active {
            left = left.saturating_sub(record.identifier_count());
            stats.reservations += u64::from(expire_if_due(tx, &id, record)?);
        } else {
            left = left.saturating_sub(remove(tx, &id, record)?);
        }
    }
    if left > 0 {
        // New alarms are always set for a later time.
        all.from_ms = now_ms.saturating_add(1);
    }
    let totals = &mut tx.reservations;
    (totals.totals.from_id, totals.totals.removed_id) = (all.from_id, all.removed_id);
    (totals.totals.from_ms, totals.has_changed) = (all.from_ms, true);
    stats.more |= left == 0;
    Ok(())
}

/// Maximum number of reservation rows that a tick reads at once, because rows can be large.
const ROWS_AT_ONCE: usize = 256;

/// Calls `visit` for the reservations between two ids, in order, until `budget` is used up. `visit` returns the number
/// of identifiers that it has handled, which is deducted from `budget`. Returns the id at which to resume.
fn visit_in_id_order(
    tx: &mut Transaction,
    budget: &mut usize,
    (mut from, to): ([u8; 16], [u8; 16]),
    mut visit: impl FnMut(&mut Transaction, &[u8; 16], ReservationRecord) -> io::Result<usize>,
) -> io::Result<[u8; 16]> {
    while *budget > 0 && from < to {
        let limit = ROWS_AT_ONCE.min(*budget);
        let rows = tx.rows.scan(Table::Reservation, &from, &to, limit)?;
        let is_last_page = rows.len() < limit;
        for (id, value) in rows {
            if *budget == 0 {
                return Ok(from);
            }
            let id = parse_id(&id)?;
            *budget = budget.saturating_sub(visit(tx, &id, codec::decode_stored(&value)?)?);
            from = (u128::from_be_bytes(id) + 1).to_be_bytes();
        }
        if is_last_page {
            return Ok(to);
        }
    }
    Ok(from)
}

fn parse_id(key: &[u8]) -> io::Result<[u8; 16]> {
    key.try_into().map_err(|_| corrupt("invalid reservation id"))
}

/// Expires a reservation if it is due, and otherwise sets an alarm for its expiry. Returns true if it has expired.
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

/// Removes a reservation, which makes an expired one final. Returns the number of identifiers that it has handled.
fn remove(tx: &mut Transaction, id: &[u8; 16], mut record: ReservationRecord) -> io::Result<usize> {
    if let Some(alarm_ms) = record.alarm_ms {
        tx.rows.delete(Table::Alarm, keys::alarm(Alarm::Reservation, alarm_ms, id));
    }
    if let Some(open) = &mut record.open {
        if open.on_expiry == OnExpiry::Charge {
            // Unmetered limits have already counted the cost, so no quota can reject the commit.
            open.settle(tx, None, None)?;
        }
        tx.reservations.add_to_open_count(&record.client, -1);
    }
    tx.reservations.add_to_stored_count(-1);
    tx.rows.delete(Table::Reservation, id.to_vec());
    Ok(record.identifier_count())
}

/// Returns when a tick must next visit the reservations in id order, in ms of steady time, or `None` if that is after
/// `until_ms`.
pub(crate) fn next_scan_due_ms(
    view: &dyn View,
    totals: &ReservationsRecord,
    until_ms: u64,
) -> io::Result<Option<u64>> {
    let next = |from: &[u8; 16], after_ms: u64| -> io::Result<Option<u64>> {
        let to = keys::min_id_at(until_ms.saturating_sub(after_ms).saturating_add(1));
        let next = view.scan(Table::Reservation, from, &to, 1)?;
        Ok(next.first().map(|(id, _)| keys::id_time_ms(id).saturating_add(after_ms)))
    };
    let times = [next(&totals.from_id, 0)?, next(&totals.removed_id, REMOVED_AFTER_MS)?];
    Ok(times.into_iter().flatten().min())
}
