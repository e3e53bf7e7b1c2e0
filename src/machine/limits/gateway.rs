//! Rate limit requests from a gateway, such as Envoy, that lets a request through after an error.
//!
//! To fail closed, every check gets a decision: a check that the limiter cannot count, for example because of a quota,
//! is reported as over the limit. That also applies to a peek, because the gateway sends the cost after the response,
//! when it is too late to deny the request.

use std::io;

use serde::{Deserialize, Serialize};

use super::limiter::CountMode;
use crate::Transaction;
use crate::command::Check;
use crate::limits::limiter;
use crate::outcome::{Decision, Outcome, Rejection};

/// The rate limit checks for one request from a gateway such as Envoy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayChecks {
    /// The checks. The request is allowed only if all of them are.
    pub checks: Vec<Check>,
    /// How the checks are counted.
    pub mode: GatewayMode,
}

/// How a gateway's request is counted. It is billed exactly if the gateway gets the response `OK`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GatewayMode {
    /// The request is counted in all its limits, or denied.
    Check,
    /// Unmetered limits count the request even if it is denied, because the gateway may have served it already.
    StatedCost,
    /// The request is a charge, and the caller always responds with `OK`.
    Report,
}

/// Decides a gateway's checks atomically. If the request is denied, each decision reports the remaining requests after
/// the denial, and when a retry of its check would be allowed. The client must wait for the longest of these times.
pub(crate) fn check_all(tx: &mut Transaction, hits: &GatewayChecks) -> io::Result<Outcome> {
    let GatewayChecks { checks, mode } = hits;
    let is_charged = *mode != GatewayMode::Check;
    // A charge may replace the checks, so even a single check needs a savepoint.
    let steps = checks.len() + usize::from(is_charged);
    let (decided, is_counted) = tx.run_atomically(steps, |tx| {
        let decided = checks.iter().map(|check| decide(tx, check));
        let decided = decided.collect::<io::Result<Vec<_>>>()?;
        let is_counted = decided.iter().all(|one| match one {
            // A soft limit has not counted a request that it would deny.
            Ok((one, _)) => one.limit_decision.allowed && !(is_charged && one.would_deny),
            Err(_) => false,
        });
        Ok(((decided, is_counted), is_counted))
    })?;
    let (mut decisions, mut rejection) = (Vec::with_capacity(checks.len()), None);
    for (position, one) in (0..).zip(decided) {
        match one {
            Ok((decision, reason)) => {
                decisions.push(decision);
                rejection = rejection.or(reason);
            }
            Err(rejection) => return Ok(Outcome::CheckRejected { position, rejection }),
        }
    }
    let is_allowed = decisions.iter().all(|decision| decision.limit_decision.allowed);
    let mut uncounted = None;
    if is_charged && !is_counted {
        for (position, check) in (0..).zip(checks) {
            let charged = match is_allowed || *mode == GatewayMode::Report {
                true => limiter::check(tx, check, CountMode::Charged)?,
                false => limiter::charge_denied(tx, check)?,
            };
            // A check that cannot be counted must not prevent the others from being counted.
            match charged {
                // A concurrency limit does not count costs.
                Ok(_) | Err(Rejection::OnlyReserved) => {}
                Err(why) => (uncounted, rejection) = (Some((position, why)), Some(why)),
            }
        }
    }
    if !is_allowed {
        for (check, decision) in checks.iter().zip(&mut decisions) {
            if let Some(next) = preview_retry(tx, check, decision.limit_decision.allowed)? {
                *decision = next;
            }
        }
        limiter::extend_retry_time(tx, checks, CountMode::Hit, &mut decisions)?;
    }
    Ok(Outcome::Hit { decisions, rejection, uncounted })
}

/// The decision on a gateway's check. If the limiter could not count the check, the decision is a fallback, and is
/// paired with the reason.
type GatewayResult = Result<(Decision, Option<Rejection>), Rejection>;

/// Decides one check, and counts it if its limits allow it. Returns a rejection only if the check's policy, or a
/// limit that it names, does not exist.
fn decide(tx: &mut Transaction, check: &Check) -> io::Result<GatewayResult> {
    let rejection = match limiter::check(tx, check, CountMode::Hit)? {
        Ok((decision, _)) => return Ok(Ok((decision, None))),
        Err(rejection) => rejection,
    };
    Ok(limiter::peek(tx, check)?.map(|mut decision| {
        let Decision { limit_decision: verdict, limits, would_deny, now_ms } = &mut decision;
        let is_soft = !limits.is_empty() && limits.iter().all(|(_, one)| one.is_soft);
        (verdict.allowed, *would_deny) = (is_soft, is_soft);
        verdict.retry_ms = if is_soft { *now_ms } else { verdict.reset_ms };
        (decision, Some(rejection))
    }))
}

/// Returns the decision that repeating the check would get now, with `allowed` set to `was_allowed`. Counts nothing.
fn preview_retry(
    tx: &mut Transaction,
    check: &Check,
    was_allowed: bool,
) -> io::Result<Option<Decision>> {
    // Claiming several parts forces a savepoint, so that the check is rolled back.
    let again = tx.run_atomically(usize::MAX, |tx| Ok((decide(tx, check)?, false)))?;
    let next = match again {
        Ok((again, _)) if !again.limit_decision.allowed => Some(again),
        _ => limiter::peek(tx, check)?.ok().map(|mut peeked| {
            if !was_allowed {
                // The check fits on its own, but the request contains it more than once.
                peeked.limit_decision.retry_ms = peeked.limit_decision.reset_ms;
            }
            peeked
        }),
    };
    Ok(next.map(|mut next| {
        next.limit_decision.allowed = was_allowed;
        next
    }))
}
