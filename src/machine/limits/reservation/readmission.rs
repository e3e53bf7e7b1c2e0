//! Admits an expired reservation again under its id, so that a job that has waited in a backlog starts only if it is
//! still covered (rule 12 of `docs/reference/counting.md`).
//!
//! Rate limits are not applied again: they govern the arrival of requests, and this request has already arrived.

use std::rc::Rc;

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit, Limits};

use super::expiry::{delete_deadline, set_alarm};
use super::{ReservationRecord, ReservedCounts, compute_expiry_ms};
use crate::Transaction;
use crate::command::{Check, CheckLimits};
use crate::error::ApplyResult;
use crate::limits::billing;
use crate::limits::limiter::{self, Checked, Claims, ReservationRef, Rule};
use crate::outcome::{Decision, Outcome, Rejection, ReservationState};
use crate::table::{Table, corrupt};

/// Makes an expired reservation active if all its parts are allowed. Otherwise returns a denial, and reserves nothing.
pub(super) fn readmit(
    tx: &mut Transaction,
    id: &[u8; 16],
    mut record: ReservationRecord,
) -> ApplyResult<Outcome> {
    let open =
        record.open.as_mut().ok_or_else(|| corrupt("an expired reservation has no claims"))?;
    // A reservation that is kept for a late commit no longer counts as open.
    if record.deadline_ms.is_some() && !tx.reservations.has_capacity(&record.client) {
        return Err(Rejection::ReservationsFull.into());
    }
    open.correct_times(tx.clock());
    let expires_ms = compute_expiry_ms(tx, open.ttl_ms);
    let number = tx.reservations.totals.created + 1;
    let mark = ReservationRef { number, until_ms: tx.clock().to_unix_ms(expires_ms) };

    let readmit_parts = |tx: &mut Transaction| {
        let mut denials = Vec::new();
        for part in &mut open.parts {
            let check = part.rebuild_check();
            let decision = part.readmit(tx, &check, mark)?;
            if !decision.limit_decision.allowed {
                denials.push((check, decision));
            }
        }
        Ok(denials)
    };
    let denials = tx.run_with_savepoint(readmit_parts, Vec::is_empty)?;
    for (check, denial) in &denials {
        billing::notify_denial(tx, check, denial)?;
    }
    let denials = denials.into_iter().map(|(_, denial)| denial);
    if let Some(denial) = denials.min_by_key(|denial| denial.limit_decision.reason) {
        return Ok(Outcome::Checked(denial));
    }

    tx.reservations.next_number();
    if let Some(deadline_ms) = record.deadline_ms.take() {
        delete_deadline(tx, id, deadline_ms);
        tx.reservations.add_to_stored_count(1);
        tx.reservations.add_to_open_count(&record.client, 1);
    }
    record.state = ReservationState::Active;
    record.expires_ms = expires_ms;
    set_alarm(tx, id, &mut record, expires_ms);
    tx.rows.write(Table::Reservation, id.to_vec(), &record);
    Ok(Outcome::Settled(record.status(tx.steady_ms(), tx.clock())))
}

fn is_concurrency(limit: &Limit) -> bool {
    limit.algorithm == Algorithm::Concurrency
}

impl ReservedCounts {
    /// Returns a check for the cost that is decided again. It omits the request's own limits, which the claims contain.
    fn rebuild_check(&self) -> Check {
        let limits = match (self.policy.clone(), self.stated_type.clone()) {
            (Some(type_), _) => CheckLimits::Policy(type_),
            (None, Some(type_)) => CheckLimits::OwnWithType(Limits::NONE, type_),
            (None, None) => CheckLimits::Own(Limits::NONE),
        };
        let cost = self.claims.compute_held_cost();
        Check {
            object: self.object.clone(),
            identifier: self.identifier.clone(),
            cost,
            limits,
            entry: None,
        }
    }

    /// Decides the reserved cost under the identifier's current terms, and replaces the claims. After a denial, the caller
    /// must discard both the writes and this value.
    fn readmit(
        &mut self,
        tx: &mut Transaction,
        check: &Check,
        mark: ReservationRef,
    ) -> ApplyResult<Decision> {
        // A reservation that is charged on expiry still has its holds, which must not count against itself.
        billing::settle(tx, self, Some(&Cost::new(0)), true, None)?;

        let own_limits =
            Vec::from_iter(self.claims.unmetered.iter().map(|claim| claim.limit.clone()));
        let mut rule = match self.policy {
            Some(_) => Rc::unwrap_or_clone(self.load_rule(tx)?.ok_or(Rejection::NoPolicy)?),
            None => Rule::from_config(&own_limits).with_block(tx, check, tx.now_ms())?,
        };
        // A metered limit that the policy has gained since is left out, because the reservation has no cost for it.
        let was_metered =
            |limit: &Limit| self.claims.metered.iter().any(|claim| claim.limit.name == limit.name);
        rule.retain_limits(&|limit| is_concurrency(limit) || (limit.metered && was_metered(limit)));
        rule.skipped.clear();
        let mut rule = Rc::new(rule);
        rule.retain_consulted_limits(&check.cost);

        let Checked { decision, claims } = limiter::reserve_with_rule(tx, check, rule, mark)?;
        self.claims.replace(claims);
        self.created_ms = tx.now_ms();
        Ok(decision)
    }
}

impl Claims {
    /// Returns the cost that was reserved in the metered limits and the concurrency limits.
    fn compute_held_cost(&self) -> Cost {
        let slots = self.unmetered.iter().filter(|claim| is_concurrency(&claim.limit));
        let slots = slots.map(|claim| (&claim.limit, claim.reserved));
        let holds = self.metered.iter().map(|claim| (&claim.limit, claim.reserved));
        let mut cost = Cost::default();
        for (limit, reserved) in slots.chain(holds) {
            if let Some(name) = &limit.name {
                cost.by_name.insert(name.clone(), reserved);
            } else {
                cost.requests = reserved;
            }
        }
        cost
    }

    /// Replaces the claims of the limits in `new`. The others remain, so that the commit can still name and bill them.
    fn replace(&mut self, new: Self) {
        for claim in new.unmetered {
            self.unmetered.retain(|old| !old.limit.shares_counter(&claim.limit));
            self.unmetered.push(claim);
        }
        for claim in new.metered {
            self.metered.retain(|old| old.limit.name != claim.limit.name);
            self.metered.push(claim);
        }
    }
}
