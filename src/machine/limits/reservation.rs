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
use std::ops::Range;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::bounds;
use tallykeep_primitives::codec;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::OnExpiry;

use super::limiter::{Checked, Claims, CountMode, ReservationRef, Rule};
use crate::Transaction;
use crate::cluster::clock::Clock;
use crate::cluster::idempotency::KeyUsage;
use crate::command::{Check, CheckAll, CheckLimits, Reserve, Settle, Settlement};
use crate::error::{ApplyError, ApplyResult, catch_rejection};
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
pub(crate) fn check_all(tx: &mut Transaction, all: &CheckAll) -> ApplyResult<Outcome> {
    let CheckAll { checks, reserve } = all;
    let mut mode = CountMode::Checked;
    if let Some(reserve) = reserve {
        if !tx.reservations.has_capacity(&reserve.client) {
            return Err(Rejection::ReservationsFull.into());
        }
        let number = tx.reservations.totals.created + 1;
        let until_ms = tx.clock().to_unix_ms(compute_expiry_ms(tx, reserve.ttl_ms));
        mode = CountMode::Reserved(ReservationRef { number, until_ms });
    }

    let are_allowed = |results: &Vec<Checked>| {
        results.iter().all(|checked| checked.decision.limit_decision.allowed)
    };
    let results =
        tx.run_tentatively(checks.len(), |tx| check_each(tx, checks, mode), are_allowed)?;
    let is_allowed = are_allowed(&results);
    let (mut decisions, claims): (Vec<_>, Vec<_>) =
        results.into_iter().map(|checked| (checked.decision, checked.claims)).unzip();

    if !is_allowed {
        // If the checks exceed a limit even without other requests, no retry can succeed.
        if let Some(position) = limiter::find_unsatisfiable(&tx.rows, checks, mode, tx.now_ms())? {
            return Err(ApplyError::for_check(position, Rejection::CostExceedsLimit));
        }
        recompute_decisions(tx, checks, mode, &mut decisions)?;
        limiter::extend_retry_time(tx, checks, mode, &mut decisions)?;
        return Ok(Outcome::CheckedAll { decisions, reservation: None });
    }

    let reservation = match reserve {
        Some(reserve) if !checks.is_empty() => Some(create(tx, reserve, checks, claims)),
        _ => None,
    };
    Ok(Outcome::CheckedAll { decisions, reservation })
}

/// Returns when a reservation expires whose ttl starts now, in ms of steady time. The time is rounded up, so that few
/// reservations expire at different times: see `limiter/concurrency.rs`.
fn compute_expiry_ms(tx: &Transaction, ttl_ms: u64) -> u64 {
    let now_ms = tx.steady_ms();
    KeyUsage::round_expiry(now_ms, now_ms.saturating_add(ttl_ms.max(1)))
}

/// Stores a reservation for one or more `checks` that were allowed. `claims` has one element for each check.
fn create(
    tx: &mut Transaction,
    reserve: &Reserve,
    checks: &[Check],
    claims: Vec<Claims>,
) -> NewReservation {
    let mut parts = Vec::with_capacity(checks.len());
    for (check, claims) in checks.iter().zip(claims) {
        let policy = match &check.limits {
            CheckLimits::Policy(type_) => Some(type_.clone()),
            CheckLimits::Own(_) => None,
        };
        parts.push(ReservedCounts {
            object: check.object.clone(),
            identifier: check.identifier.clone(),
            policy,
            created_ms: tx.now_ms(),
            claims,
        });
    }

    let first_object = &checks[0].object;
    let has_one_object = checks.iter().all(|check| check.object.id == first_object.id);
    let expires_ms = compute_expiry_ms(tx, reserve.ttl_ms);
    let record = ReservationRecord {
        namespace: first_object.namespace,
        object: has_one_object.then_some(first_object.id),
        client: reserve.client,
        state: ReservationState::Active,
        expires_ms,
        alarm_ms: None,
        open: Some(Unsettled {
            on_expiry: reserve.on_expiry,
            parts,
            offset_ms: tx.clock().offset_ms,
        }),
    };

    let id = tx.next_reservation_id(expires_ms);
    tx.reservations.add_to_stored_count(1);
    tx.reservations.add_to_open_count(&reserve.client, 1);
    tx.rows.write(Table::Reservation, id.to_vec(), &record);
    NewReservation { id, expires_ms: tx.clock().to_unix_ms(expires_ms) }
}

/// Applies the checks in order, and stops at the first that is rejected.
fn check_each(
    tx: &mut Transaction,
    checks: &[Check],
    mode: CountMode,
) -> ApplyResult<Vec<Checked>> {
    let mut results = Vec::with_capacity(checks.len());
    for (position, check) in (0..).zip(checks) {
        match catch_rejection(limiter::check(tx, check, mode))? {
            Ok(checked) => results.push(checked),
            Err(rejection) => return Err(ApplyError::for_check(position, rejection)),
        }
    }
    Ok(results)
}

/// After an atomic check was denied and rolled back, recomputes the decisions of its allowed checks, so that they
/// report the right number of remaining requests.
fn recompute_decisions(
    tx: &mut Transaction,
    checks: &[Check],
    mode: CountMode,
    decisions: &mut [Decision],
) -> io::Result<()> {
    for (check, decision) in checks.iter().zip(decisions) {
        let next = catch_rejection(limiter::peek_after_denial(tx, check, mode))?;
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
pub(crate) fn replay_outcome(tx: &Transaction, mut outcome: Outcome) -> ApplyResult<Outcome> {
    let Outcome::CheckedAll { reservation: Some(new), .. } = &mut outcome else {
        return Ok(outcome);
    };
    let record: Option<ReservationRecord> = read(&tx.rows, Table::Reservation, &new.id)?;
    let record = record.ok_or(Rejection::ReservationExpired)?;
    let Reservation { state, expires_ms } = record.status(tx.steady_ms(), tx.clock());
    // The reservation may have been extended since the outcome was stored.
    new.expires_ms = expires_ms;
    match state {
        ReservationState::Active if !record.is_past_expiry(tx) => Ok(outcome),
        ReservationState::Active | ReservationState::Expired => {
            Err(Rejection::ReservationExpired.into())
        }
        _ => Err(Rejection::ReservationSettled.into()),
    }
}

/// Commits, releases or extends a reservation. Repeating the request changes nothing.
pub(crate) fn settle(tx: &mut Transaction, settle: &Settle) -> ApplyResult<Outcome> {
    let Settle { namespace, object, id, settlement, author } = settle;
    let mut record =
        find(&tx.rows, *namespace, *object, id)?.ok_or(Rejection::UnknownReservation)?;
    let now_ms = tx.steady_ms();

    // A reservation that is due expires first, as if a tick had just run.
    let is_extension = matches!(settlement, Settlement::Extend { .. });
    let is_due = record.expires_ms <= now_ms || (is_extension && record.is_past_expiry(tx));
    if record.state == ReservationState::Active && is_due {
        expire(tx, id, &mut record)?;
        tx.rows.write(Table::Reservation, id.to_vec(), &record);
    }
    if is_extension && record.state == ReservationState::Expired {
        return Err(Rejection::ReservationExpired.into());
    }

    let Some(open) = &mut record.open else {
        // A settled reservation accepts only a repeat of its settlement.
        if !settlement.was_applied_to(&record.state) {
            return Err(Rejection::ReservationSettled.into());
        }
        return Ok(Outcome::Settled(record.status(now_ms, tx.clock())));
    };

    let steps = open.parts.len();
    match settlement {
        Settlement::Commit { cost } => {
            if let Some(cost) = cost {
                open.validate_cost(cost)?;
            }
            tx.run_atomically(steps, |tx| open.settle(tx, cost.as_ref(), author.as_deref()))?;
            close(tx, id, &mut record, ReservationState::Committed { cost: cost.clone() });
        }
        Settlement::Release => {
            tx.run_atomically(steps, |tx| open.release(tx))?;
            close(tx, id, &mut record, ReservationState::Released);
        }
        Settlement::Extend { ttl_ms } => {
            let expires_ms = compute_expiry_ms(tx, *ttl_ms);
            let until_ms = tx.clock().to_unix_ms(expires_ms);
            tx.run_atomically(steps, |tx| open.extend(tx, until_ms))?;
            record.expires_ms = expires_ms;
            // The alarm is moved here only if it is too late. An early alarm is moved by its tick, which is cheaper.
            let next_visit_ms = record.alarm_ms.unwrap_or(keys::id_time_ms(id));
            if expires_ms < next_visit_ms {
                set_alarm(tx, id, &mut record, expires_ms);
            }
        }
    }
    tx.rows.write(Table::Reservation, id.to_vec(), &record);
    Ok(Outcome::Settled(record.status(now_ms, tx.clock())))
}

/// Gives a reservation whose claims are settled its final `state`. The caller writes its row.
fn close(
    tx: &mut Transaction,
    id: &[u8; 16],
    record: &mut ReservationRecord,
    state: ReservationState,
) {
    record.state = state;
    record.open = None;
    tx.reservations.add_to_open_count(&record.client, -1);
    schedule_removal(tx, id, record);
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
            for mark in claims.filter_map(|claim| claim.mark.as_mut()) {
                correction.apply(&mut mark.until_ms);
            }
        }
        self.offset_ms = clock.offset_ms;
    }

    /// Rejects the cost of a commit if it does not correspond to the reserved limits.
    fn validate_cost(&self, cost: &Cost) -> Result<(), Rejection> {
        for name in cost.by_name.keys() {
            if !self.parts.iter().any(|part| part.claims.has_limit(name)) {
                return Err(Rejection::UnknownLimit);
            }
        }

        // Limits with different reserved costs have different units, such as tokens and images, so one number cannot
        // apply to all of them.
        let is_plain_number = cost.by_name.is_empty() && cost.requests > 0;
        let mut metered = self.parts.iter().flat_map(|part| &part.claims.metered);
        if is_plain_number
            && let Some(first) = metered.next()
            && metered.any(|claim| claim.reserved != first.reserved)
        {
            return Err(Rejection::AmbiguousCost);
        }
        Ok(())
    }

    /// Settles the reservation in each limit, at `cost` or else at the reserved cost.
    fn settle(
        &mut self,
        tx: &mut Transaction,
        cost: Option<&Cost>,
        author: Option<&str>,
    ) -> ApplyResult<()> {
        self.correct_times(tx.clock());
        for part in &mut self.parts {
            limiter::settle_reserved(tx, part, cost)?;
            billing::settle(tx, part, cost, author)?;
        }
        Ok(())
    }

    /// Settles the reservation at a cost of 0.
    fn release(&mut self, tx: &mut Transaction) -> ApplyResult<()> {
        self.settle(tx, Some(&Cost::new(0)), None)
    }

    /// Keeps the reservation's capacity in concurrency limits until `until_ms`, in ms since the Unix epoch.
    fn extend(&mut self, tx: &mut Transaction, until_ms: u64) -> ApplyResult<()> {
        self.correct_times(tx.clock());
        for ReservedCounts { object, identifier, claims, .. } in &mut self.parts {
            limiter::extend_reserved(tx, object, identifier, &mut claims.unmetered, until_ms)?;
        }
        Ok(())
    }
}

/// Expires a reservation: refunds what it has counted, unless it is charged on expiry.
fn expire(tx: &mut Transaction, id: &[u8; 16], record: &mut ReservationRecord) -> io::Result<()> {
    if let Some(open) = &mut record.open
        && open.on_expiry == OnExpiry::Release
    {
        // Nothing is charged, so no quota can reject the release.
        let _ = catch_rejection(open.release(tx))?;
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
    let now_ms = tx.steady_ms();
    let expires_ms = keys::id_time_ms(id);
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
    let totals = tx.reservations.totals;
    if totals.reservations == 0 {
        return Ok(());
    }
    let next_ms = tx.steady_ms().saturating_add(1);
    let mut budget = max;

    // Expire the active reservations whose initial ttl has passed.
    let due_ids = totals.from_id..keys::min_id_at(next_ms);
    let from_id = visit_in_id_order(tx, &mut budget, due_ids, |tx, id, record| {
        if record.alarm_ms.is_some() || record.state != ReservationState::Active {
            return Ok(1);
        }
        expire_if_due(tx, id, record, stats)
    })?;

    // Remove the reservations that have been kept long enough. This scan must not overtake the first one.
    let first_kept_id = keys::min_id_at(next_ms.saturating_sub(REMOVED_AFTER_MS));
    let old_ids = totals.removed_id..first_kept_id.min(from_id);
    let removed_id = visit_in_id_order(tx, &mut budget, old_ids, |tx, id, record| {
        if record.alarm_ms.is_some() {
            return Ok(1);
        }
        remove(tx, id, record)
    })?;

    // Both scans skip the reservations that have an alarm.
    let from_ms = run_due_alarms(tx, &mut budget, totals.from_ms, stats)?;

    tx.reservations.totals.from_id = from_id;
    tx.reservations.totals.removed_id = removed_id;
    tx.reservations.totals.from_ms = from_ms;
    tx.reservations.has_changed = true;
    stats.more |= budget == 0;
    Ok(())
}

/// Expires or removes the reservations whose alarms are due, from `from_ms` on, until `budget` is used up. Returns the
/// steady time at which to resume.
fn run_due_alarms(
    tx: &mut Transaction,
    budget: &mut usize,
    from_ms: u64,
    stats: &mut TickStats,
) -> io::Result<u64> {
    if *budget == 0 {
        return Ok(from_ms);
    }
    let now_ms = tx.steady_ms();
    let (from, to) = keys::alarm_range(Alarm::Reservation, from_ms, now_ms);
    for (alarm, _) in tx.rows.scan(Table::Alarm, &from, &to, *budget)? {
        let (alarm_ms, id) =
            keys::split_alarm(&alarm).ok_or_else(|| corrupt("invalid alarm key"))?;
        let record: Option<ReservationRecord> = read(&tx.rows, Table::Reservation, id)?;
        let record = record.ok_or_else(|| corrupt("an alarm refers to a missing reservation"))?;
        let id = parse_id(id)?;
        let identifiers = match record.state {
            ReservationState::Active => expire_if_due(tx, &id, record, stats)?,
            _ => remove(tx, &id, record)?,
        };
        *budget = budget.saturating_sub(identifiers);
        if *budget == 0 {
            return Ok(alarm_ms);
        }
    }
    // New alarms are always set for a later time.
    Ok(now_ms.saturating_add(1))
}

/// Maximum number of reservation rows that a tick reads at once, because rows can be large.
const ROWS_AT_ONCE: usize = 256;

/// Calls `visit` for the reservations between two ids, in order, until `budget` is used up. `visit` returns the number
/// of identifiers that it has handled, which is deducted from `budget`. Returns the id at which to resume.
fn visit_in_id_order(
    tx: &mut Transaction,
    budget: &mut usize,
    ids: Range<[u8; 16]>,
    mut visit: impl FnMut(&mut Transaction, &[u8; 16], ReservationRecord) -> io::Result<usize>,
) -> io::Result<[u8; 16]> {
    let Range { start: mut from, end: to } = ids;
    while *budget > 0 && from < to {
        let limit = ROWS_AT_ONCE.min(*budget);
        let rows = tx.rows.scan(Table::Reservation, &from, &to, limit)?;
        let is_last_page = rows.len() < limit;
        for (id, value) in rows {
            if *budget == 0 {
                return Ok(from);
            }
            let id = parse_id(&id)?;
            let record = codec::decode_stored(&value)?;
            let identifiers = visit(tx, &id, record)?;
            *budget = budget.saturating_sub(identifiers);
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

/// Expires a reservation if it is due. Otherwise it was extended, and gets an alarm for its new expiry. Returns the number
/// of identifiers that it has handled.
fn expire_if_due(
    tx: &mut Transaction,
    id: &[u8; 16],
    mut record: ReservationRecord,
    stats: &mut TickStats,
) -> io::Result<usize> {
    let expires_ms = record.expires_ms;
    if expires_ms <= tx.steady_ms() {
        expire(tx, id, &mut record)?;
        stats.reservations += 1;
    } else {
        set_alarm(tx, id, &mut record, expires_ms);
    }
    tx.rows.write(Table::Reservation, id.to_vec(), &record);
    Ok(record.identifier_count())
}

/// Removes a reservation, which makes an expired one final. Returns the number of identifiers that it has handled.
fn remove(tx: &mut Transaction, id: &[u8; 16], mut record: ReservationRecord) -> io::Result<usize> {
    if let Some(alarm_ms) = record.alarm_ms {
        tx.rows.delete(Table::Alarm, keys::alarm(Alarm::Reservation, alarm_ms, id));
    }
    if let Some(open) = &mut record.open {
        if open.on_expiry == OnExpiry::Charge {
            // Unmetered limits have already counted the cost, so no quota can reject the commit.
            let _ = catch_rejection(open.settle(tx, None, None))?;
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
    let expiry_ms = next(&totals.from_id, 0)?;
    let removal_ms = next(&totals.removed_id, REMOVED_AFTER_MS)?;
    Ok(expiry_ms.into_iter().chain(removal_ms).min())
}
