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
//! - A reservation's claims are settled at most once. An expired reservation can still be committed, or admitted
//!   again, until its row is removed.
//! - If its expiry ends a hold, a reservation gets a deadline for a late commit instead. Such reservations have a bound of
//!   their own, and count against no other.
//! - A reservation is billed once: by its commit, or when its row is removed if it is charged on expiry.
//! - The number of rows is bounded, and so is the number of open reservations. Each client may use half of the open
//!   reservations that the other clients leave free ([`bounds::share`]).
//! - A tick refunds what an expired reservation has counted. So that refund may depend on when ticks run, unlike other
//!   outcomes.

mod expiry;
mod readmission;
mod settlement;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::OnExpiry;
use tallykeep_primitives::{binary_layout, bounds};

use super::billing;
use super::limiter::{self, Checked, Claims, CountMode, ReservationRef, Rule};
use crate::cluster::clock::Clock;
use crate::cluster::idempotency::KeyUsage;
use crate::command::{Check, CheckAll, CheckLimits, Reserve};
use crate::error::{ApplyError, ApplyResult, catch_rejection};
use crate::format::{RESERVATIONS_MAX, RESERVATIONS_STORED_MAX};
use crate::object::{NamespaceId, ObjectId, ObjectRef};
use crate::outcome::{Decision, NewReservation, Outcome, Rejection, Reservation, ReservationState};
use crate::records::OPEN_RESERVATIONS;
use crate::table::{Overlay, Table, View, corrupt, read};
use crate::{SINCE_0_4, SINCE_0_6, SteadyMs, Transaction, keys};

pub(crate) use expiry::{expire_due, next_deadline_ms, next_scan_due_ms, remove_abandoned};
pub(crate) use settlement::settle;

/// The stored record of a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationRecord {
    /// The namespace of the reservation's limiters.
    pub namespace: NamespaceId,
    /// The reservation's limiter, if it has only one.
    pub object: Option<ObjectId>,
    /// The client that created the reservation. Until it is settled or gets a deadline, the reservation counts against
    /// that client's maximum number of reservations.
    #[serde(with = "serde_bytes")]
    pub client: [u8; 16],
    /// The reservation's current state.
    pub state: ReservationState,
    /// When the reservation expires, in ms of steady time.
    pub expires_ms: SteadyMs,
    /// When a tick must next process the reservation, in ms of steady time. While the reservation is active, this is at
    /// or before its expiry. Afterwards it is the time of its removal. `None` if ticks find the reservation by
    /// the expiry time in its id, or by its deadline.
    pub alarm_ms: Option<SteadyMs>,
    /// If the reservation has expired and is kept for a late commit: when it is removed, in ms since the Unix epoch.
    pub deadline_ms: Option<u64>,
    /// What the reservation has counted; `None` once it is settled.
    pub open: Option<Unsettled>,
}

/// The details of a reservation that is not settled yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unsettled {
    /// What happens to the reserved requests when the reservation expires.
    pub on_expiry: OnExpiry,
    /// The time to live that the reservation was made with, and that a renewal restores, in ms.
    pub ttl_ms: u64,
    /// The limits that the reserved costs name. Like metered limits, they count the work rather than the request.
    pub named_limits: Vec<String>,
    /// What the reservation has counted, for each of its checks.
    pub parts: Vec<ReservedCounts>,
    /// The value of [`Clock::offset_ms`] when `parts` was written, used to detect that the clock was set back.
    pub offset_ms: i64,
}

/// What a reservation has counted for one identifier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ReservedCounts {
    /// The limiter.
    pub object: ObjectRef,
    /// The identifier.
    pub identifier: String,
    /// The type whose policy supplied the limits, if any.
    pub policy: Option<String>,
    /// When the reservation was made or last admitted again, in ms since the Unix epoch.
    pub created_ms: u64,
    /// What the reservation holds of each limit.
    pub claims: Claims,
    /// The type that a check with its own limits has stated. Its blocks apply when the reservation is admitted again.
    pub stated_type: Option<String>,
}

binary_layout!(ReservedCounts { object, identifier, policy + stated_type, created_ms, claims });

/// The stored totals of all reservations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationsRecord {
    /// Number of stored reservations, including settled ones, but not those in `expired`.
    pub reservations: u64,
    /// Number of unsettled reservations, except those in `expired`.
    pub open: u64,
    /// Number of expired reservations that are kept for a late commit.
    pub expired: u64,
    /// Number of expired reservations that were ever removed before their deadline, because there were too many.
    pub dropped: u64,
    /// Number of reservations ever created or admitted again. It supplies the counters in new ids.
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
    pub from_ms: SteadyMs,
    /// Lower bound for the deadlines of late commits, in ms since the Unix epoch.
    pub deadlines_from_ms: u64,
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
        if let Some(position) = limiter::find_unsatisfiable(tx, checks, mode, tx.now_ms())? {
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
fn compute_expiry_ms(tx: &Transaction, ttl_ms: u64) -> SteadyMs {
    let steady_ms = tx.steady_ms();
    KeyUsage::round_expiry(steady_ms, steady_ms.saturating_add(ttl_ms.max(1)))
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
        let (policy, stated_type) = match &check.limits {
            CheckLimits::Policy(type_) => (Some(type_.clone()), None),
            CheckLimits::Own(_) => (None, None),
            CheckLimits::Strict(_, type_) => (None, type_.clone()),
            CheckLimits::OwnWithType(_, type_) | CheckLimits::OwnUnlessMetered(_, type_) => {
                (None, (*tx.version >= SINCE_0_6).then(|| type_.clone()))
            }
        };
        parts.push(ReservedCounts {
            object: check.object.clone(),
            identifier: check.identifier.clone(),
            policy,
            created_ms: tx.now_ms(),
            claims,
            stated_type,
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
        deadline_ms: None,
        open: Some(Unsettled {
            on_expiry: reserve.on_expiry,
            ttl_ms: reserve.ttl_ms,
            named_limits: checks
                .iter()
                .flat_map(|check| check.cost.by_name.keys())
                .cloned()
                .collect(),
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
        match catch_rejection(limiter::check_among(tx, check, checks, mode))? {
            Ok(checked) => results.push(checked),
            Err(rejection) => return Err(ApplyError::for_check(position, rejection)),
        }
    }
    Ok(results)
}

/// After an atomic check was denied and rolled back, recomputes the decisions of its allowed checks, so that they
/// report the right number of remaining requests. Also stores the side effects of the denial.
fn recompute_decisions(
    tx: &mut Transaction,
    checks: &[Check],
    mode: CountMode,
    decisions: &mut [Decision],
) -> io::Result<()> {
    for (check, decision) in checks.iter().zip(decisions) {
        let next = catch_rejection(limiter::peek_after_denial(tx, check, checks, mode))?;
        billing::notify_denial(tx, check, decision)?;
        if let Ok(next) = next
            && decision.limit_decision.allowed
        {
            *decision = next;
        }
    }
    Ok(())
}

/// Updates a stored outcome for a retry of its request. If the outcome contains a reservation that is no longer active,
/// reports that instead.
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
        ReservationState::Active | ReservationState::Expired if *tx.version >= SINCE_0_4 => {
            Ok(Outcome::ReservationExpired { id: new.id })
        }
        ReservationState::Active | ReservationState::Expired => {
            Err(Rejection::ReservationExpired.into())
        }
        _ => Err(Rejection::ReservationSettled.into()),
    }
}

impl ReservationRecord {
    /// Returns the reservation's status at `steady_ms`.
    pub fn status(&self, steady_ms: SteadyMs, clock: &Clock) -> Reservation {
        let state = match &self.state {
            // A tick may be late.
            ReservationState::Active if self.expires_ms <= steady_ms => ReservationState::Expired,
            state => state.clone(),
        };
        Reservation { state, expires_ms: clock.to_unix_ms(self.expires_ms) }
    }

    /// Returns true if the cluster's clock has jumped past the reservation's expiry. Other requests may then have taken
    /// the reservation's capacity in a concurrency limit.
    fn is_past_expiry(&self, tx: &Transaction) -> bool {
        let ends_ms = |open: &Unsettled| self.expires_ms.to_unix_ms(open.offset_ms);
        self.open.as_ref().is_some_and(|open| ends_ms(open) <= tx.now_ms())
    }

    /// Returns the number of identifiers that a tick may have to update for this reservation, at least 1.
    fn identifier_count(&self) -> usize {
        self.open.as_ref().map_or(1, |open| open.parts.len().max(1))
    }
}

impl ReservedCounts {
    /// Returns the type that the check has stated, or else the type in the limiter's name.
    pub fn find_type(&self) -> Option<String> {
        let stated = self.policy.as_ref().or(self.stated_type.as_ref());
        stated.cloned().or_else(|| self.object.find_type(&self.identifier).map(Into::into))
    }

    /// Returns the reserved cost of each limit, by the limit's key.
    pub fn list_reserved_costs(&self) -> BTreeMap<String, u64> {
        let unmetered = self.claims.unmetered.iter().map(|claim| (&claim.limit, claim.reserved));
        let metered = self.claims.metered.iter().map(|claim| (&claim.limit, claim.reserved));
        unmetered.chain(metered).map(|(limit, cost)| (limit.key().into_owned(), cost)).collect()
    }

    /// Loads the rule that applies to the identifier now, if a policy supplied the limits.
    pub(super) fn load_rule(&self, tx: &Transaction) -> io::Result<Option<Rc<Rule<'static>>>> {
        let Some(type_) = &self.policy else { return Ok(None) };
        Rule::load_cached(tx, self.object.namespace, type_, &self.identifier, tx.now_ms())
    }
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

    /// Returns the totals for a change, which the batch then writes.
    fn totals_mut(&mut self) -> &mut ReservationsRecord {
        self.has_changed = true;
        &mut self.totals
    }

    /// Returns the number of the next reservation.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.totals_mut().created += 1;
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
