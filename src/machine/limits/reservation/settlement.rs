//! Commits, releases and extensions of reservations.

use std::io;

use uuid::Uuid;

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::usage::{Action, UsageEntry};

use super::expiry::{delete_deadline, expire, schedule_removal, set_alarm};
use super::readmission::readmit;
use super::{ReservationRecord, ReservedCounts, Unsettled, compute_expiry_ms, find};
use crate::cluster::clock::Clock;
use crate::cluster::version;
use crate::command::{Settle, Settlement};
use crate::error::ApplyResult;
use crate::limits::billing::{self, MeteredClaim};
use crate::limits::itemization::{self, Bill};
use crate::limits::limiter::{self, Rule};
use crate::limits::usage_log;
use crate::outcome::{Outcome, Rejection, ReservationState};
use crate::table::{Table, View};
use crate::{SINCE_0_4, SINCE_0_6, Transaction, keys};

/// Commits, releases, extends or confirms a reservation. Repeating the request changes nothing.
pub(crate) fn settle(tx: &mut Transaction, settle: &Settle) -> ApplyResult<Outcome> {
    let Settle { namespace, object, id, settlement, author, entry } = settle;
    let mut record =
        find(&tx.rows, *namespace, *object, id)?.ok_or(Rejection::UnknownReservation)?;
    let steady_ms = tx.steady_ms();

    // A reservation that is due expires first, as if a tick had just run.
    let is_extension = matches!(settlement, Settlement::Extend { .. } | Settlement::Confirm);
    let is_due = record.expires_ms <= steady_ms || (is_extension && record.is_past_expiry(tx));
    if record.state == ReservationState::Active && is_due {
        expire(tx, id, &mut record)?;
        tx.rows.write(Table::Reservation, id.to_vec(), &record);
    }
    if is_extension && record.state == ReservationState::Expired {
        return match settlement {
            Settlement::Confirm => readmit(tx, id, record),
            _ => Err(Rejection::ReservationExpired.into()),
        };
    }

    let Some(open) = &mut record.open else {
        // A settled reservation accepts only a repeat of its settlement.
        if !settlement.was_applied_to(&record.state) {
            return Err(Rejection::ReservationSettled.into());
        }
        return Ok(Outcome::Settled(record.status(steady_ms, tx.clock())));
    };

    let steps = open.parts.len();
    match settlement {
        Settlement::Commit { cost, is_failed } => {
            if let Some(cost) = cost {
                open.include_unreserved_limits(&tx.rows, cost, tx.now_ms())?;
                open.validate_cost(cost)?;
            }
            let actual_cost = open.compute_actual_cost(cost.as_ref(), *is_failed, *tx.version);
            let has_expired = record.state == ReservationState::Expired;
            let ((), mut bills) = itemization::collect_bills(tx, entry.is_some(), |tx| {
                tx.run_atomically(steps, |tx| {
                    open.settle(tx, actual_cost.as_ref(), has_expired, author.as_deref())
                })
            })?;
            if let (Some(_), [], [first, ..]) = (entry, &bills[..], &open.parts[..]) {
                bills.push(Bill::new(first.find_type().as_deref(), &first.identifier));
            }
            for bill in &bills {
                itemization::append(tx, entry.as_deref(), bill)?;
            }
            let state = ReservationState::Committed { cost: cost.clone(), is_failed: *is_failed };
            close(tx, id, &mut record, state);
        }
        Settlement::Release | Settlement::Cancel => {
            tx.run_atomically(steps, |tx| open.release(tx))?;
            if *settlement == Settlement::Cancel {
                open.log_release(tx, id, author.as_deref())?;
            }
            close(tx, id, &mut record, ReservationState::Released);
        }
        Settlement::Extend { .. } | Settlement::Confirm => {
            let expires_ms = match settlement {
                Settlement::Extend { ttl_ms: Some(ttl_ms) } => compute_expiry_ms(tx, *ttl_ms),
                _ => compute_expiry_ms(tx, open.ttl_ms).max(record.expires_ms),
            };
            let until_ms = tx.clock().to_unix_ms(expires_ms);
            tx.run_atomically(steps, |tx| open.extend(tx, until_ms))?;
            record.expires_ms = expires_ms;
            // The alarm is moved here only if it is too late. An early alarm is moved by its tick, which is cheaper.
            let next_visit_ms = record.alarm_ms.unwrap_or(keys::initial_expiry_ms(id));
            if expires_ms < next_visit_ms {
                set_alarm(tx, id, &mut record, expires_ms);
            }
        }
    }
    tx.rows.write(Table::Reservation, id.to_vec(), &record);
    Ok(Outcome::Settled(record.status(steady_ms, tx.clock())))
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
    match record.deadline_ms.take() {
        Some(deadline_ms) => {
            delete_deadline(tx, id, deadline_ms);
            tx.reservations.add_to_stored_count(1);
        }
        None => tx.reservations.add_to_open_count(&record.client, -1),
    }
    schedule_removal(tx, id, record);
}

impl Settlement {
    /// Returns true if `state` shows that the same settlement was already applied.
    fn was_applied_to(&self, state: &ReservationState) -> bool {
        match (self, state) {
            (
                Self::Commit { cost, is_failed },
                ReservationState::Committed { cost: previous_cost, is_failed: was_failed },
            ) => cost == previous_cost && is_failed == was_failed,
            (Self::Release | Self::Cancel, ReservationState::Released) => true,
            _ => false,
        }
    }
}

impl Unsettled {
    /// If the clock was set back, shifts back the reservation's stored times, so that they still match its counters.
    pub(super) fn correct_times(&mut self, clock: &Clock) {
        if let Some(correction) = clock.correction_since(self.offset_ms) {
            let claims = self.parts.iter_mut().flat_map(|part| &mut part.claims.unmetered);
            for mark in claims.filter_map(|claim| claim.mark.as_mut()) {
                correction.apply(&mut mark.until_ms);
            }
        }
        self.offset_ms = clock.offset_ms;
    }

    /// Returns the names of the reserved limits, which may repeat.
    pub fn list_limit_names(&self) -> impl Iterator<Item = &String> {
        self.parts.iter().flat_map(|part| part.claims.list_names())
    }

    /// Returns the names in `cost` of the limits that were not reserved.
    pub fn list_unreserved_limits<'a>(&self, cost: &'a Cost) -> impl Iterator<Item = &'a String> {
        cost.by_name.keys().filter(|name| self.list_limit_names().all(|known| known != *name))
    }

    /// Reserves a cost of 0 in each metered limit that `cost` names, if no check has reserved that name, and exactly one has
    /// such a limit (rule 13).
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn include_unreserved_limits(
        &mut self,
        view: &dyn View,
        cost: &Cost,
        now_ms: u64,
    ) -> io::Result<()> {
        let names = Vec::from_iter(self.list_unreserved_limits(cost));
        if names.is_empty() || version::load(view)? < SINCE_0_6 {
            return Ok(());
        }
        let mut rules = Vec::new();
        for ReservedCounts { object, identifier, policy, claims, .. } in &mut self.parts {
            if let Some(type_) = policy
                && let Some(rule) = Rule::load(view, object.namespace, type_, identifier, now_ms)?
            {
                rules.push((rule, claims));
            }
        }
        for name in names {
            let mut found = rules
                .iter_mut()
                .filter_map(|(rule, claims)| Some((rule.find_metered(name)?, claims)));
            if let (Some((limit, claims)), None) = (found.next(), found.next()) {
                claims.metered.push(MeteredClaim { limit: limit.clone(), reserved: 0, held: 0 });
            }
        }
        Ok(())
    }

    /// Rejects the cost of a commit if it does not correspond to the reserved limits.
    fn validate_cost(&self, cost: &Cost) -> Result<(), Rejection> {
        if self.list_unreserved_limits(cost).next().is_some() {
            return Err(Rejection::UnknownLimit);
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

    /// Returns the names of the limits that count the work: the metered ones, and those that a reserved cost names. The
    /// other limits count requests.
    fn list_work_limits(&self) -> impl Iterator<Item = &String> {
        let metered = self.parts.iter().flat_map(|part| &part.claims.metered);
        metered.flat_map(|claim| &claim.limit.name).chain(&self.named_limits)
    }

    /// Returns the cost that a commit counts under the command version `version`. The limits that it omits keep their
    /// reserved cost.
    fn compute_actual_cost(
        &self,
        stated: Option<&Cost>,
        is_failed: bool,
        version: u8,
    ) -> Option<Cost> {
        let number = stated.filter(|cost| cost.by_name.is_empty()).map(|cost| cost.requests);
        let work_cost = match number {
            Some(number @ 1..) if !self.named_limits.is_empty() && version >= SINCE_0_4 => number,
            None if is_failed => 0,
            _ => return stated.cloned(),
        };
        let mut cost = stated.cloned();
        for name in self.list_work_limits() {
            cost.get_or_insert_default().by_name.entry(name.clone()).or_insert(work_cost);
        }
        cost
    }

    /// Records in the usage log of each identifier that support has released the reservation.
    fn log_release(
        &self,
        tx: &mut Transaction,
        id: &[u8; 16],
        author: Option<&str>,
    ) -> io::Result<()> {
        for part in &self.parts {
            let entry = UsageEntry {
                r#type: part.find_type().unwrap_or_default(),
                action: Action::Release {
                    reservation: Uuid::from_bytes(*id).to_string(),
                    reserved: part.list_reserved_costs(),
                    author: author.map(str::to_owned),
                },
                user_id: part.identifier.clone(),
                namespace: hex::encode(part.object.namespace.0),
            };
            usage_log::log(tx, &entry)?;
        }
        Ok(())
    }

    /// Settles the reservation in each limit, at `cost` or else at the reserved cost.
    pub(super) fn settle(
        &mut self,
        tx: &mut Transaction,
        cost: Option<&Cost>,
        has_expired: bool,
        author: Option<&str>,
    ) -> ApplyResult<()> {
        self.correct_times(tx.clock());
        for part in &mut self.parts {
            limiter::settle_reserved(tx, part, cost)?;
            billing::settle(tx, part, cost, has_expired, author)?;
        }
        Ok(())
    }

    /// Settles the reservation at a cost of 0.
    pub(super) fn release(&mut self, tx: &mut Transaction) -> ApplyResult<()> {
        self.settle(tx, Some(&Cost::new(0)), false, None)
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
