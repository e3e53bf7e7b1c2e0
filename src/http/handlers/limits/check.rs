//! `POST /check`, `POST /charge`, `POST /refund` and `POST /reset`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

use tallykeep_api_types as api;
use tallykeep_api_types::Done;
use tallykeep_machine::limits::policy::{self, Exception};
use tallykeep_machine::{
    Answered, Check, CheckLimits, Decision, LimitDecision, Operation, Outcome, Refund, RefundScope,
    Refusal, Reset,
};
use tallykeep_primitives::bounds::TIME_MS_MAX;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::limit::Limit;
use tallykeep_runtime::deadline;

use crate::base::body::Payload;
use crate::base::error::{self, Problem};
use crate::base::response::{iso, json_response};
use crate::context::api::Api;
use crate::context::idempotency::{KeyHeader, mark};
use crate::context::place::Place;
use crate::context::standard_headers::StandardHeaders;
use crate::middleware::tail;

/// `X-RateLimit-Limit`: the limit that was applied.
const LIMIT: HeaderName = HeaderName::from_static("x-ratelimit-limit");
/// `X-RateLimit-Remaining`: requests that the limit still admits now.
const REMAINING: HeaderName = HeaderName::from_static("x-ratelimit-remaining");
/// `X-RateLimit-Reset`: when all requests are available again, as JavaScript's `toISOString` writes it.
const RESET: HeaderName = HeaderName::from_static("x-ratelimit-reset");
/// `X-RateLimit-Existed`: whether a reset has found a count. A header, because the body is the guide's.
const EXISTED: HeaderName = HeaderName::from_static("x-ratelimit-existed");

/// `POST /check`: checks the path's limiter, or the one of the body's `type` and `identifier`. Without a `config`, the
/// policy of the `type` is the limit.
pub(crate) async fn check(
    State(api): State<Arc<Api>>,
    place: Place,
    header: KeyHeader,
    body: Payload,
) -> Result<Response, Problem> {
    let key = header.key(|| place.scope(), &body);
    let check = command(&place, body.read()?)?;
    let subject = api.tail.subject(&check.object, &check.identifier);
    let type_ = policy_of(&check);
    let answered = api.proposer.check(key, check).await;
    Ok(tail::about(subject, counted(&api, answered, type_).into_response()))
}

/// `POST /charge`: counts like a check, but also beyond the limits.
pub(crate) async fn charge(
    State(api): State<Arc<Api>>,
    place: Place,
    header: KeyHeader,
    body: Payload,
) -> Result<Response, Problem> {
    let key = header.key(|| place.scope(), &body);
    let charge = command(&place, body.read_exactly()?)?;
    let charge = Check { cost: charge.cost.of_named_only(), ..charge };
    let subject = api.tail.subject(&charge.object, &charge.identifier);
    let type_ = policy_of(&charge);
    let answered = api.proposer.execute(key, Operation::Charge(charge)).await;
    Ok(tail::about(subject, counted(&api, answered, type_).into_response()))
}

/// `POST /refund`: gives back requests that a check or a charge has counted.
pub(crate) async fn refund(
    State(api): State<Arc<Api>>,
    place: Place,
    header: KeyHeader,
    body: Payload,
) -> Result<Response, Problem> {
    let key = header.key(|| place.scope(), &body);
    let api::Refund { identifier, r#type, amount } = body.read_exactly()?;
    let object = place.allowed_limiter(r#type.as_deref(), &identifier)?;
    // A refund says which limits the policy has.
    r#type.as_ref().map_or(Ok(()), |type_| place.check_policy(type_, &identifier))?;
    let subject = api.tail.subject(&object, &identifier);
    let refund = Refund {
        scope: RefundScope::All(r#type.map(Into::into)),
        object,
        identifier: identifier.into(),
        amount: amount.of_named_only(),
    };
    let answered = api.proposer.execute(key, Operation::Refund(refund)).await;
    Ok(tail::about(subject, refunded(answered).into_response()))
}

/// `POST /reset`: resets the limiter that a check would use.
pub(crate) async fn reset(
    State(api): State<Arc<Api>>,
    place: Place,
    header: KeyHeader,
    body: Payload,
) -> Result<Response, Problem> {
    let key = header.key(|| place.scope(), &body);
    let api::Reset { identifier, r#type } = body.read()?;
    let object = place.allowed_limiter(r#type.as_deref(), &identifier)?;
    let subject = api.tail.subject(&object, &identifier);
    let reset = Reset { object, identifier: identifier.into() };
    let answered = api.proposer.execute(key, Operation::Reset(reset)).await;
    Ok(tail::about(subject, reset_response(answered, place.object.is_none()).into_response()))
}

/// The answer to a check or a charge. `type_` is the type whose policy has the limits, if the request had none.
fn counted(
    api: &Api,
    answered: Result<Answered>,
    type_: Option<String>,
) -> Result<Response, Problem> {
    let Answered { outcome, replayed } = answered?;
    match outcome {
        Outcome::Checked(decision) => Ok(mark(answer(api.standard_headers, &decision)?, replayed)),
        Outcome::Refused(Refusal::NoPolicy) => Err(Problem(no_policy(&type_.unwrap_or_default()))),
        other => Err(Problem(error::unexpected(&other))),
    }
}

fn refunded(answered: Result<Answered>) -> Result<Response, Problem> {
    let Answered { outcome, replayed } = answered?;
    match outcome {
        Outcome::Refunded { requests, unmatched } => {
            Ok(mark(json_response(&api::Refunded { refunded: requests, unmatched }), replayed))
        }
        other => Err(Problem(error::unexpected(&other))),
    }
}

/// Makes the command for a check or a charge.
pub(crate) fn command(place: &Place, body: api::Check) -> Result<Check> {
    let api::Check { identifier, r#type, config, cost } = body;
    let object = place.allowed_limiter(r#type.as_deref(), &identifier)?;
    let limits = match (config, r#type) {
        (Some(limits), _) if limits.iter().any(|limit| limit.metered) => {
            return Err(Error::invalid_field("config: only a policy's limit can be metered"));
        }
        (Some(limits), _) => CheckLimits::Own(limits),
        (None, Some(type_)) => {
            place.check_policy(&type_, &identifier)?;
            CheckLimits::Policy(type_.into())
        }
        (None, None) => return Err(Code::ConfigRequired.into()),
    };
    let cost = cost.unwrap_or_default();
    Ok(Check { object, identifier: identifier.into(), cost, limits })
}

/// The type whose policy is the limit, if the check has no limit of its own.
pub(crate) fn policy_of(check: &Check) -> Option<String> {
    match &check.limits {
        CheckLimits::Policy(type_) => Some(type_.clone()),
        CheckLimits::Own(_) => None,
    }
}

/// The limits that apply to those of `checks` that have none of their own: each type's once, and each identifier's
/// exceptions once, from the top down.
///
/// They are read from this node's state, which may be a moment behind. A client counts by them in an outage, so a policy
/// that seems not to exist is looked up again, in the newest state.
pub(crate) async fn policies(api: &Api, checks: Vec<&Check>) -> Result<Vec<api::AppliedLimits>> {
    let (applied, is_complete) = local_policies(api, &checks)?;
    if is_complete {
        return Ok(applied);
    }
    api.cluster.reads().barrier(deadline::current()).await?;
    Ok(local_policies(api, &checks)?.0)
}

/// Also returns whether every type has a policy.
fn local_policies(api: &Api, checks: &[&Check]) -> Result<(Vec<api::AppliedLimits>, bool)> {
    let (state, now_ms) = (api.cluster.state(), api.cluster.now_ms());
    let (mut applied, mut has_exceptions) = (BTreeMap::new(), BTreeMap::new());
    let mut is_complete = true;
    for Check { object, identifier, limits, .. } in checks {
        let CheckLimits::Policy(type_) = limits else { continue };
        if has_exceptions.get(type_) == Some(&false) {
            continue;
        }
        let found = policy::layers(state, object.namespace, type_, identifier, now_ms);
        let Some((policy, exceptions)) = found.map_err(Error::unreadable)? else {
            is_complete = false;
            continue;
        };
        has_exceptions.insert(type_, policy.exceptions > 0 && !policy.is_shadow);
        let element =
            |identifier: Option<&String>, limits: &[Limit], expires_time| api::AppliedLimits {
                r#type: type_.clone(),
                identifier: identifier.cloned(),
                limits: if policy.is_shadow { Vec::new() } else { limits.to_vec() },
                expires_time,
            };
        applied.entry((type_, None)).or_insert_with(|| vec![element(None, &policy.limits, None)]);
        if !policy.is_shadow && !exceptions.layers.is_empty() {
            let layers = exceptions.layers.iter().map(|layer| match &layer.exception {
                Exception::Blocked { .. } => {
                    element(Some(identifier), &[Limit::new(0, 1000)], layer.until_ms)
                }
                other => element(Some(identifier), other.limits(), layer.until_ms),
            });
            applied.entry((type_, Some(identifier))).or_insert_with(|| layers.collect());
        }
    }
    Ok((applied.into_values().flatten().collect(), is_complete))
}

/// The error for a check that has no limit, of a type that has no policy.
pub(crate) fn no_policy(type_: &str) -> Error {
    let message = format!(
        "no policy is stored for the type {type_:?}: send a config, or store one with \
         PUT /admin/policies"
    );
    Error::new(Code::NoPolicy, message)
}

/// An object's own route answers exactly as the guide's. Only `at_root` can a forgotten `type` miss the limiter.
fn reset_response(answered: Result<Answered>, at_root: bool) -> Result<Response, Problem> {
    let Answered { outcome, replayed } = answered?;
    match outcome {
        Outcome::Reset { existed } => {
            let mut response = json_response(&Done { success: true });
            let existed = HeaderValue::from_static(if existed { "true" } else { "false" });
            response.headers_mut().extend(at_root.then_some((EXISTED, existed)));
            Ok(mark(response, replayed))
        }
        other => Err(Problem(error::unexpected(&other))),
    }
}

fn answer(standard: Option<StandardHeaders>, decision: &Decision) -> Result<Response, Problem> {
    let shown = shown(decision);
    with_headers(standard, json_response(&shown), decision, &shown)
}

/// Adds the status and the headers of a decision to its answer.
pub(super) fn with_headers(
    standard: Option<StandardHeaders>,
    mut response: Response,
    decision: &Decision,
    shown: &api::Decision,
) -> Result<Response, Problem> {
    let headers = response.headers_mut();
    let limit = decision.limit_decision.limit;
    if let Some(standard) = standard {
        standard.add(headers, limit, shown, decision.now_ms);
    }
    headers.insert(LIMIT, limit.into());
    headers.insert(REMAINING, shown.limit_decision.remaining.into());
    let reset = iso(shown.limit_decision.reset_time)?;
    headers.insert(RESET, HeaderValue::try_from(reset).expect("a date is ASCII"));
    if let Some(seconds) = shown.limit_decision.retry_after {
        headers.insert(RETRY_AFTER, seconds.into());
        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    }
    Ok(response)
}

/// A decision as clients see it.
pub(crate) fn shown(decision: &Decision) -> api::Decision {
    let shown = |limit_decision: &LimitDecision| {
        let LimitDecision { allowed, remaining, reset_ms, retry_ms, .. } = *limit_decision;
        // Rounded up, and at least one second.
        let seconds =
            || retry_ms.min(TIME_MS_MAX).saturating_sub(decision.now_ms).div_ceil(1000).max(1);
        let retry_after = (!allowed).then(seconds);
        // After a large charge, a limit may need longer than a calendar has years.
        let reset_time = reset_ms.min(TIME_MS_MAX);
        api::LimitDecision { allowed, remaining, reset_time, retry_after }
    };
    let named = decision.limits.iter().map(|(name, limit_decision)| api::NamedLimitDecision {
        name: name.clone(),
        limit: limit_decision.limit,
        limit_decision: shown(limit_decision),
    });
    api::Decision {
        limit_decision: shown(&decision.limit_decision),
        limits: named.collect(),
        would_refuse: decision.would_refuse,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::{header, text};

    const ALLOWED: Decision = Decision {
        limit_decision: LimitDecision {
            allowed: true,
            limit: 100,
            remaining: 95,
            reset_ms: 1_634_567_890_000,
            retry_ms: 1_634_567_845_001,
        },
        limits: Vec::new(),
        would_refuse: false,
        now_ms: 1_634_567_845_001,
    };

    fn refused() -> LimitDecision {
        let retry_ms = ALLOWED.limit_decision.reset_ms;
        LimitDecision { allowed: false, remaining: 0, retry_ms, ..ALLOWED.limit_decision }
    }

    #[tokio::test]
    async fn a_refused_check_is_a_429_with_whole_seconds_rounded_up() {
        let refused = Decision { limit_decision: refused(), ..ALLOWED };
        let response = answer(None, &refused).unwrap();
        assert_eq!(response.status(), 429);
        assert_eq!(header(&response, "x-ratelimit-limit"), "100");
        assert_eq!(header(&response, "x-ratelimit-remaining"), "0");
        assert_eq!(header(&response, "x-ratelimit-reset"), "2021-10-18T14:38:10.000Z");
        assert_eq!(header(&response, "retry-after"), "45");
        let body = r#"{"allowed":false,"remaining":0,"resetTime":1634567890000,"retryAfter":45}"#;
        assert_eq!(text(response).await, body);
    }

    #[test]
    fn a_client_is_never_told_to_wait_less_than_a_second() {
        let reset_ms = ALLOWED.limit_decision.reset_ms;
        for now_ms in [reset_ms - 1, reset_ms, reset_ms + 5_000] {
            let refused = Decision { limit_decision: refused(), now_ms, ..ALLOWED };
            assert_eq!(header(&answer(None, &refused).unwrap(), "retry-after"), "1");
        }
    }

    #[tokio::test]
    async fn several_limits_are_shown_by_name() {
        let limits = vec![(None, ALLOWED.limit_decision), (Some("day".to_owned()), refused())];
        let decision = Decision { limit_decision: refused(), limits, ..ALLOWED };
        let body = json!({
            "allowed": false, "remaining": 0, "resetTime": 1_634_567_890_000_u64, "retryAfter": 45,
            "limits": [
                {"name": null, "limit": 100, "allowed": true, "remaining": 95, "resetTime": 1_634_567_890_000_u64},
                {"name": "day", "limit": 100, "allowed": false, "remaining": 0, "resetTime": 1_634_567_890_000_u64,
                    "retryAfter": 45},
            ],
        });
        assert_eq!(serde_json::to_value(shown(&decision)).unwrap(), body);
    }
}
