//! Rate limit requests from a gateway, such as Envoy, that lets a request through after an error.
//!
//! To fail closed, every check gets a decision: a check that the limiter cannot count, for example because of a quota,
//! is reported as over the limit. That also applies to a peek, because the gateway sends the cost after the response,
//! when it is too late to deny the request.

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::denial::DenialReason;

use super::limiter::CountMode;
use crate::Transaction;
use crate::command::Check;
use crate::error::{ApplyError, ApplyResult, catch_rejection};
use crate::limits::{billing, limiter};
use crate::outcome::{Decision, LimitDecision, Outcome, Rejection};

/// The rate limit checks for one request from a gateway such as Envoy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayChecks {
    /// The checks. The request is allowed only if all of them are.
    pub checks: Vec<Check>,
    /// How the checks are counted.
    pub mode: GatewayMode,
}

/// How a gateway's request is counted. Except for a report, it is billed exactly if the gateway gets the response `OK`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GatewayMode {
    /// The request is counted in all its limits, or denied.
    Check,
    /// Unmetered limits count the request even if it is denied, because the gateway may have served it already.
    StatedCost,
    /// The request is a charge, because the gateway has served it.
    Report,
}

/// Decides a gateway's checks atomically. If the request is denied, each decision reports the remaining requests after
/// the denial, and when a retry of its check would be allowed. The client must wait for the longest of these times.
pub(crate) fn check_all(tx: &mut Transaction, hits: &GatewayChecks) -> ApplyResult<Outcome> {
    let GatewayChecks { checks, mode } = hits;
    let is_charged = *mode != GatewayMode::Check;
    // A soft limit does not count a request that it would deny, so a stated cost must then be charged instead.
    let is_counted = |decision: &Decision| {
        decision.limit_decision.allowed && !(is_charged && decision.would_deny)
    };

    // A charge may replace the checks, so even a single check needs a savepoint.
    let steps = checks.len() + usize::from(is_charged);
    let results = tx.run_tentatively(
        steps,
        |tx| decide_each(tx, checks),
        |results| results.iter().all(|result| is_counted(&result.decision)),
    )?;
    let mut rejection = results.iter().find_map(|result| result.fallback_reason);
    let mut decisions: Vec<_> = results.into_iter().map(|result| result.decision).collect();
    let is_allowed = decisions.iter().all(|decision| decision.limit_decision.allowed);

    let mut uncounted = None;
    if is_charged && !decisions.iter().all(is_counted) {
        let is_billed = is_allowed || *mode == GatewayMode::Report;
        uncounted = charge_each(tx, checks, is_billed)?;
        if let Some((_, reason)) = uncounted {
            rejection = Some(reason);
        }
    }

    if !is_allowed {
        // The decisions reflect counts that were rolled back.
        for (check, decision) in checks.iter().zip(&mut decisions) {
            if *mode != GatewayMode::Report {
                billing::notify_denial(tx, check, decision)?;
            }
            let LimitDecision { allowed: was_allowed, reason, .. } = decision.limit_decision;
            if let Ok(next) = catch_rejection(preview_retry(tx, check, was_allowed))? {
                *decision = next;
                decision.limit_decision.allowed = was_allowed;
                decision.limit_decision.reason = reason;
            }
        }
        limiter::extend_retry_time(tx, checks, CountMode::Hit, &mut decisions)?;
    }
    Ok(Outcome::Hit { decisions, rejection, uncounted })
}

/// The decision on a gateway's check.
struct GatewayDecision {
    decision: Decision,
    /// Why the limiter could not count the check, in which case `decision` is a fallback.
    fallback_reason: Option<Rejection>,
}

/// Decides all checks in order. If any are rejected, the request is rejected because of the first. The later
/// checks are still decided, so that their quota warnings are reported.
fn decide_each(tx: &mut Transaction, checks: &[Check]) -> ApplyResult<Vec<GatewayDecision>> {
    let mut results = Vec::with_capacity(checks.len());
    for (position, check) in (0..).zip(checks) {
        let result = catch_rejection(decide(tx, check))?;
        results.push(result.map_err(|rejection| ApplyError::for_check(position, rejection)));
    }
    results.into_iter().collect()
}

/// Charges all checks, whatever their limits allow. Returns the index of the last check that could not be counted, and
/// the reason.
fn charge_each(
    tx: &mut Transaction,
    checks: &[Check],
    is_billed: bool,
) -> io::Result<Option<(u32, Rejection)>> {
    let mut uncounted = None;
    for (position, check) in (0..).zip(checks) {
        let result = if is_billed {
            limiter::check(tx, check, CountMode::Charged).map(drop)
        } else {
            limiter::charge_denied(tx, check)
        };
        // A check that cannot be counted must not prevent the others from being counted.
        match catch_rejection(result)? {
            // A concurrency limit does not count costs.
            Ok(()) | Err(Rejection::OnlyReserved) => {}
            Err(rejection) => uncounted = Some((position, rejection)),
        }
    }
    Ok(uncounted)
}

/// Decides one check, and counts it if its limits allow it. Returns a rejection only if the check's policy, or a
/// limit that it names, does not exist.
fn decide(tx: &mut Transaction, check: &Check) -> ApplyResult<GatewayDecision> {
    let rejection = match catch_rejection(limiter::check(tx, check, CountMode::Hit))? {
        Ok(checked) => {
            return Ok(GatewayDecision { decision: checked.decision, fallback_reason: None });
        }
        Err(rejection) => rejection,
    };

    // The check is reported as over the limit, which denies it unless all its limits are soft.
    let mut decision = limiter::peek(tx, check)?;
    let is_soft =
        !decision.limits.is_empty() && decision.limits.iter().all(|(_, limit)| limit.is_soft);
    decision.would_deny = is_soft;
    decision.limit_decision.allowed = is_soft;
    if !is_soft {
        decision.limit_decision.reason.get_or_insert(DenialReason::RateLimited);
    }
    decision.limit_decision.retry_ms =
        if is_soft { decision.now_ms } else { decision.limit_decision.reset_ms };
    Ok(GatewayDecision { decision, fallback_reason: Some(rejection) })
}

/// Returns the remaining requests and the retry time of a check whose request was denied. `was_allowed` is the decision
/// on the check itself. Counts nothing.
fn preview_retry(tx: &mut Transaction, check: &Check, was_allowed: bool) -> ApplyResult<Decision> {
    let repeated = tx.run_with_savepoint(|tx| decide(tx, check), |_| false)?;
    if !repeated.decision.limit_decision.allowed {
        return Ok(repeated.decision);
    }
    let mut decision = limiter::peek(tx, check)?;
    if !was_allowed {
        // The check fits on its own, but the request contains it more than once.
        decision.limit_decision.retry_ms = decision.limit_decision.reset_ms;
    }
    Ok(decision)
}
