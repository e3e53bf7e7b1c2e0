//! Refunds that follow from other operations, and those that a token may not make. [`crate::limits::limiter::refund`] applies an
//! ordinary refund.

use std::io;

use super::{Account, LoadedAccount};
use crate::Transaction;
use crate::command::{Check, CheckLimits, Refund};
use crate::error::ApplyResult;
use crate::limits::limiter::Rule;
use crate::outcome::{Decision, Rejection};

/// Refunds what the allowed `decision` has billed for `check`, at the time of that decision (rule 19). Returns the amount that
/// remains billed.
pub(crate) fn refund_check(
    tx: &mut Transaction,
    check: &Check,
    decision: &Decision,
    author: Option<&str>,
) -> ApplyResult<u64> {
    let Check { object, identifier, cost, limits: CheckLimits::Policy(type_), .. } = check else {
        return Ok(0);
    };
    // The policy may have changed, so only the decision shows which limits have billed the check.
    let metered = decision.limits.iter().filter(|(_, limit)| limit.held.is_some());
    let names = Vec::from_iter(metered.filter_map(|(name, _)| name.as_deref()));
    if names.is_empty() || cost.is_zero() {
        return Ok(0);
    }

    let now_ms = tx.now_ms();
    let rule = Rule::load_cached(tx, object.namespace, type_, identifier, now_ms)?;
    let rule = rule.unwrap_or_default();
    let mut billed = LoadedAccount::read(tx, object.namespace, type_, identifier)?;
    let mut unrefunded = 0_u64;
    for name in names {
        // A meter keeps its last limit after the policy has dropped it.
        let mut last_limits = billed.account.meters.iter().map(|meter| &meter.limit);
        let last_limit = last_limits.find(|limit| limit.name.as_deref() == Some(name));
        let limit = rule.find_metered(name).or(last_limit).ok_or(Rejection::UnknownLimit)?.clone();
        let mut meter = billed.meter(&tx.rows, &rule, &limit);
        let returned = meter.refund(cost.for_limit(&limit), decision.now_ms.min(now_ms), author)?;
        unrefunded = unrefunded.saturating_add(returned.unrefunded);
    }
    billed.write(tx)?;
    Ok(unrefunded)
}

/// Returns true if `refund` would lower a current bill under the policy of `type_`.
pub(crate) fn would_lower_bill(tx: &Transaction, refund: &Refund, type_: &str) -> io::Result<bool> {
    let Refund { object, identifier, amount, .. } = refund;
    let now_ms = tx.now_ms();
    let rule = Rule::load_cached(tx, object.namespace, type_, identifier, now_ms)?;
    let Some(rule) = rule.filter(|rule| rule.is_metered()) else { return Ok(false) };
    let account = Account::load(&tx.rows, object.namespace, type_, identifier)?;
    let refunded = rule.metered_limits().filter(|limit| amount.for_limit(limit) > 0);
    let mut periods = refunded.filter_map(|limit| account.find_period(limit, now_ms));
    Ok(periods.any(|period| period.paid.total() > 0))
}
