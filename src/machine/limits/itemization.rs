//! Itemised bills: audit entries that are appended by the same operation that counts their cost.
//!
//! Invariants:
//! - An entry is appended exactly when its cost is counted or refunded. No quota applies to it.
//! - The amounts in an entry's field [`BILLED`] are the changes that its operation has made to the totals of periods. So the
//!   entries of a period add up to its statement and corrections, if every operation has an entry.

use std::collections::BTreeMap;
use std::io;

use serde::Serialize;

use tallykeep_primitives::altered::BILLED;

use super::billing::PeriodUsage;
use crate::command::{Check, CheckLimits, NewEntry, Operation, Refund, RefundScope};
use crate::error::ApplyResult;
use crate::outcome::Outcome;
use crate::{Transaction, audit};

/// What an operation has billed to one identifier under one policy.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Bill {
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    type_: Option<String>,
    identifier: String,
    /// The change of each metered limit's total, by the limit's name. It is negative for a refund.
    amounts: BTreeMap<String, i64>,
    /// The period of each amount.
    periods: BTreeMap<String, Period>,
    #[serde(rename = "cancelled", skip_serializing_if = "std::ops::Not::not")]
    is_cancelled: bool,
}

/// The bounds of a period, as in its statement.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Period {
    start_time: u64,
    end_time: u64,
}

impl Bill {
    /// Creates a bill without amounts.
    pub(crate) fn new(type_: Option<&str>, identifier: &str) -> Self {
        let type_ = type_.map(str::to_owned);
        Self { type_, identifier: identifier.to_owned(), ..Self::default() }
    }

    /// Adds a change of the total of `period`, which belongs to the limit with this name.
    pub(super) fn add(&mut self, limit: &str, period: &PeriodUsage, amount: i64) {
        let sum = self.amounts.entry(limit.to_owned()).or_default();
        *sum = sum.saturating_add(amount);
        let period = Period { start_time: period.start_ms, end_time: period.end_ms };
        self.periods.insert(limit.to_owned(), period);
    }

    fn belongs_to(&self, check: &Check) -> bool {
        matches!(&check.limits, CheckLimits::Policy(type_) if self.type_.as_ref() == Some(type_))
            && self.identifier == check.identifier
    }
}

/// Runs `work`. If `is_wanted`, also returns a bill for each account that it has written, in order.
pub(crate) fn collect_bills<T>(
    tx: &mut Transaction,
    is_wanted: bool,
    work: impl FnOnce(&mut Transaction) -> ApplyResult<T>,
) -> ApplyResult<(T, Vec<Bill>)> {
    tx.bills = is_wanted.then(Vec::new);
    let result = work(tx);
    let mut bills = tx.bills.take().unwrap_or_default();
    bills.retain(|bill| !bill.amounts.is_empty());
    Ok((result?, bills))
}

/// Executes an operation that has an entry, and appends the entry if a cost was counted or refunded.
pub(crate) fn execute(tx: &mut Transaction, operation: &Operation) -> ApplyResult<Outcome> {
    // A commit appends its own entry, because no outcome shows whether it was a repetition.
    if let Operation::Settle(_) = operation {
        return operation.execute(tx);
    }
    let (outcome, mut bills) = collect_bills(tx, true, |tx| operation.execute(tx))?;
    match (operation, &outcome) {
        (Operation::Refund(refund), Outcome::Refunded { requests: 1.., .. }) => {
            let Refund { scope, identifier, entry, .. } = refund;
            let type_ = match scope {
                RefundScope::Billed { type_, .. } | RefundScope::All(Some(type_)) => Some(&**type_),
                RefundScope::All(None) | RefundScope::Charged(_) => None,
            };
            let bill = bills.pop().unwrap_or_else(|| Bill::new(type_, identifier));
            append(tx, entry.as_deref(), &bill)?;
        }
        (_, Outcome::Checked(_) | Outcome::CheckedAll { reservation: None, .. })
            if outcome.must_be_stored() =>
        {
            append_for_checks(tx, operation.checks(), bills, false)?;
        }
        _ => {}
    }
    Ok(outcome)
}

/// Appends the entries of `checks`, which were allowed or have just been cancelled. `bills` are in the same order, but
/// unmetered checks have none.
pub(crate) fn append_for_checks(
    tx: &mut Transaction,
    checks: &[Check],
    bills: Vec<Bill>,
    is_cancelled: bool,
) -> io::Result<()> {
    let mut bills = bills.into_iter().peekable();
    for check in checks.iter().filter(|check| !check.cost.is_zero()) {
        let bill = bills.next_if(|bill| bill.belongs_to(check));
        let bill = bill.unwrap_or_else(|| Bill::new(check.find_type(), &check.identifier));
        append(tx, check.entry.as_deref(), &Bill { is_cancelled, ..bill })?;
    }
    Ok(())
}

/// Appends `entry`, if there is one, with `bill` as its first field.
pub(crate) fn append(
    tx: &mut Transaction,
    entry: Option<&NewEntry>,
    bill: &Bill,
) -> io::Result<()> {
    let Some(entry) = entry else { return Ok(()) };
    let mut fields = format!("\"{BILLED}\":").into_bytes();
    serde_json::to_writer(&mut fields, bill)?;
    fields.push(b',');
    fields.extend_from_slice(&entry.fields);
    audit::log_beyond_quota(tx, entry, &fields)
}
