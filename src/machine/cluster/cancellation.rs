//! Cancels checks whose caller never got a decision, so that it pays for no request that it has refused.
//!
//! A cancellation finds the checks by their idempotency key, and replaces their stored outcomes with
//! [`Outcome::Cancelled`]. A repeated cancellation and a check that arrives late both get that outcome, and change nothing.

use std::slice;

use super::idempotency::{IdempotencyStore, KeyRecord};
use crate::Transaction;
use crate::command::{Cancellation, Operation};
use crate::error::{ApplyResult, into_outcome};
use crate::format::CANCELLABLE_MS_MAX;
use crate::limits::{billing, itemization};
use crate::outcome::{Decision, OperationResult, Outcome, Rejection};
use crate::table::Table;

/// Applies a cancellation. The outcome has one result for each of its positions.
pub(crate) fn cancel(
    tx: &mut Transaction,
    store: &mut IdempotencyStore,
    cancellation: &Cancellation,
) -> ApplyResult<Outcome> {
    let Cancellation { key, operations, positions, author } = cancellation;
    let ttl_ms = key.ttl_ms.filter(|ttl_ms| *ttl_ms <= CANCELLABLE_MS_MAX);
    let ttl_ms = ttl_ms.ok_or(Rejection::NotCancellable)?;
    let mut record = KeyRecord::load_or_create(tx, key, operations)?;
    let stored_count = record.outcomes.len();
    // The caller takes a missing key as proof that nothing was billed, for as long as the ttl lasts.
    let may_have_expired_early = stored_count == 0 && tx.settings.idempotency.retention_ms < ttl_ms;
    let is_in_range = positions.iter().all(|position| *position < record.operations);
    if may_have_expired_early || !is_in_range || lifetime_ms(tx, &record) > CANCELLABLE_MS_MAX {
        return Err(Rejection::NotCancellable.into());
    }
    let new_count = positions.iter().filter(|at| !record.outcomes.contains_key(at)).count();
    store.check_capacity(tx, &record, new_count)?;

    let mut results = Vec::with_capacity(positions.len());
    for &position in positions {
        let stored = record.outcomes.get(&position);
        let replayed = matches!(stored, Some(Outcome::Cancelled { .. }));
        let outcome = match stored {
            None => Outcome::Cancelled { was_found: false, unrefunded: 0 },
            Some(cancelled) if replayed => cancelled.clone(),
            Some(decided) => {
                let operation = &operations[position as usize];
                into_outcome(refund_checks(tx, operation, decided, author.as_deref()))?
            }
        };
        if outcome.must_be_stored() {
            record.outcomes.insert(position, outcome.clone());
        }
        results.push(OperationResult { outcome, replayed });
    }
    if !record.outcomes.is_empty() {
        tx.rows.write(Table::Key, key.id.to_vec(), &record);
        let new_count = record.outcomes.len() - stored_count;
        store.count_outcomes(tx, &key.id, &record, stored_count, new_count);
    }
    Ok(Outcome::Several(results))
}

/// Returns the time from a key's first decision to its expiry. The ttl in the cancellation proves nothing, because the checks
/// may have had another.
fn lifetime_ms(tx: &Transaction, record: &KeyRecord) -> u64 {
    let decisions = record.outcomes.values().flat_map(list_decisions);
    let first_ms = decisions.map(|decision| decision.now_ms).fold(tx.now_ms(), u64::min);
    let left_ms = record.expires_ms.duration_since_ms(tx.steady_ms());
    left_ms.saturating_add(tx.now_ms() - first_ms)
}

fn list_decisions(outcome: &Outcome) -> &[Decision] {
    match outcome {
        Outcome::Checked(decision) => slice::from_ref(decision),
        Outcome::CheckedAll { decisions, reservation: None } => decisions,
        _ => &[],
    }
}

/// Refunds what `operation` was billed when it had the outcome `decided`.
fn refund_checks(
    tx: &mut Transaction,
    operation: &Operation,
    decided: &Outcome,
    author: Option<&str>,
) -> ApplyResult<Outcome> {
    let decisions = list_decisions(decided);
    if decisions.is_empty() {
        return Err(Rejection::NotCancellable.into());
    }
    let mut unrefunded = 0_u64;
    if decisions.iter().all(|decision| decision.limit_decision.allowed) {
        let refund_all = |tx: &mut Transaction| {
            for (check, decision) in operation.checks().iter().zip(decisions) {
                let rest = billing::refund_check(tx, check, decision, author)?;
                unrefunded = unrefunded.saturating_add(rest);
            }
            Ok(())
        };
        let ((), bills) = itemization::collect_bills(tx, operation.has_attached_entry(), |tx| {
            tx.run_atomically(decisions.len(), refund_all)
        })?;
        itemization::append_for_checks(tx, operation.checks(), bills, true)?;
    }
    Ok(Outcome::Cancelled { was_found: true, unrefunded })
}
