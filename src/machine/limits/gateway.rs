//! The requests of a gateway, such as Envoy, which lets a request through after an error.
//!
//! So each check gets a decision: one that the limiter cannot count, say for a quota, is over the limit. That holds
//! for a look too, because the gateway sends its cost after the response, when it is too late to refuse it.

use std::io;

use serde::{Deserialize, Serialize};

use super::limiter::Count;
use crate::Transaction;
use crate::command::{Check, CheckLimits};
use crate::limits::{limiter, policy};
use crate::outcome::{Decision, Outcome, Refusal};

/// The checks for one request of a gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hits {
    /// The request is admitted if all of them are.
    pub checks: Vec<Check>,
    /// Whether they are also counted if it is refused.
    pub is_charged: bool,
}

/// Decides the checks together. In a refusal, each decision has what is left afterwards, and when its check is admitted
/// if it is sent again. The longest wait is that of the whole request.
pub(crate) fn hit(tx: &mut Transaction, hits: &Hits) -> io::Result<Outcome> {
    let Hits { checks, is_charged } = hits;
    let (decided, is_counted) = tx.all_or_none(checks.len(), |tx| {
        let decided = checks.iter().map(|check| decide(tx, check));
        let decided = decided.collect::<io::Result<Vec<_>>>()?;
        let is_counted = decided.iter().all(|one| match one {
            // A shadow policy has not counted what it would refuse.
            Ok((one, _)) => one.limit_decision.allowed && !(*is_charged && one.would_refuse),
            Err(_) => false,
        });
        Ok(((decided, is_counted), is_counted))
    })?;
    let (mut decisions, mut refusal) = (Vec::with_capacity(checks.len()), None);
    for (position, one) in (0..).zip(decided) {
        match one {
            Ok((decision, why)) => {
                decisions.push(decision);
                refusal = refusal.or(why);
            }
            Err(refusal) => return Ok(Outcome::CheckRefused { position, refusal }),
        }
    }
    for (check, _) in
        checks.iter().zip(&decisions).filter(|(_, one)| is_counted && one.would_refuse)
    {
        limiter::meter_hit(tx, check)?;
    }
    let mut uncounted = None;
    if *is_charged && !is_counted {
        for (position, check) in (0..).zip(checks) {
            // What cannot be counted must not keep the others from being counted.
            match limiter::check(tx, check, Count::Charged)? {
                // A limit of concurrent requests has no count of costs.
                Ok(_) | Err(Refusal::OnlyReserved) => {}
                Err(why) => (uncounted, refusal) = (Some((position, why)), Some(why)),
            }
        }
    }
    if decisions.iter().any(|decision| !decision.limit_decision.allowed) {
        for (check, decision) in checks.iter().zip(&mut decisions) {
            if let Some(next) = next(tx, check, decision.limit_decision.allowed)? {
                *decision = next;
            }
        }
        limiter::wait_for_all(tx, checks, Count::Hit, &mut decisions)?;
    }
    Ok(Outcome::Hit { decisions, refusal, uncounted })
}

/// A decision, and why the limiter has not made it, if so.
type Decided = Result<(Decision, Option<Refusal>), Refusal>;

/// Decides one check, and counts it if its limits admit it. Refuses only if its policy is gone.
fn decide(tx: &mut Transaction, check: &Check) -> io::Result<Decided> {
    let refusal = match limiter::check(tx, check, Count::Hit)? {
        Ok((decision, _)) => return Ok(Ok((decision, None))),
        Err(refusal) => refusal,
    };
    let is_shadow = match &check.limits {
        CheckLimits::Policy(type_) => policy::find(&tx.rows, check.object.namespace, type_)?
            .is_some_and(|policy| policy.is_shadow),
        CheckLimits::Own(_) => false,
    };
    Ok(limiter::look(tx, check)?.map(|mut decision| {
        (decision.limit_decision.allowed, decision.would_refuse) = (is_shadow, is_shadow);
        decision.limit_decision.retry_ms =
            if is_shadow { decision.now_ms } else { decision.limit_decision.reset_ms };
        (decision, Some(refusal))
    }))
}

/// What the same check would meet now, as a decision that `was_allowed`. Counts nothing.
fn next(tx: &mut Transaction, check: &Check, was_allowed: bool) -> io::Result<Option<Decision>> {
    // As if there were several parts, so that it is undone.
    let again = tx.all_or_none(usize::MAX, |tx| Ok((decide(tx, check)?, false)))?;
    let next = match again {
        Ok((again, _)) if !again.limit_decision.allowed => Some(again),
        _ => limiter::look(tx, check)?.ok().map(|mut look| {
            if !was_allowed {
                // It fits alone, but the request has it more than once.
                look.limit_decision.retry_ms = look.limit_decision.reset_ms;
            }
            look
        }),
    };
    Ok(next.map(|mut next| {
        next.limit_decision.allowed = was_allowed;
        next
    }))
}
