//! `POST /check`, `POST /charge`, `POST /refund` and `POST /reset`.

use std::convert::Infallible;
use std::{iter, slice};

use axum::extract::{FromRequestParts, State};
use axum::http::header::RETRY_AFTER;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::de::DeserializeOwned;

use tallykeep_api_types as api;
use tallykeep_api_types::{JsonObject, SuccessResponse};
use tallykeep_machine::{
    Charge, Check, CheckLimits, Decision, LimitDecision, Operation, OperationResult, Outcome,
    Refund, RefundScope, Rejection, Reset, SINCE_0_7,
};
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::bounds::TIME_MS_MAX;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::scopes::Scopes;
use tallykeep_propose::{Proposed, count_invalid_checks};

use super::{addresses, rejections};
use crate::base::error::{self, HttpResult, Problem};
use crate::base::response::{iso_time, json_response, raw_json_response};
use crate::context::api::{Api, ApiState};
use crate::context::batch::BatchKeys;
use crate::context::idempotency::mark_replayed;
use crate::context::scope::{ObjectScope, WriteRequest};
use crate::context::standard_headers::StandardHeaders;
use crate::handlers::batch;
use crate::middleware::tail;

/// The error message for a check with neither `config` nor `type`.
const CONFIG_REQUIRED: &str = r#"config is required without a type: pass a type that has a policy (--type), or limits, as in "config":{"requests":100,"windowMs":60000} (--limit 100/1m)"#;

const PREFER: HeaderName = HeaderName::from_static("prefer");
/// `X-RateLimit-Limit`: the limit that was applied.
const LIMIT: HeaderName = HeaderName::from_static("x-ratelimit-limit");
/// `X-RateLimit-Remaining`: the number of requests that the limit still allows.
const REMAINING: HeaderName = HeaderName::from_static("x-ratelimit-remaining");
/// `X-RateLimit-Reset`: when the limit's full capacity is available again, in the format of JavaScript's `toISOString`.
const RESET: HeaderName = HeaderName::from_static("x-ratelimit-reset");
/// `X-RateLimit-Existed`: whether a reset found a count. It is a header because the body must match the Durable Objects
/// guide.
const EXISTED: HeaderName = HeaderName::from_static("x-ratelimit-existed");

/// Which fields the response to a check contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseForm {
    /// All fields.
    Full,
    /// The fields that a proxy may pass on to end users. It requests them with `Prefer: return=minimal` (RFC 7240).
    Minimal,
    /// The fields of the Durable Objects guide, whose denials always wait for the end of the window.
    Guide,
}

impl<S: Sync> FromRequestParts<S> for ResponseForm {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let is_minimal = parts.headers.get(PREFER).is_some_and(|value| value == "return=minimal");
        Ok(if is_minimal { Self::Minimal } else { Self::Full })
    }
}

/// `POST /check`: checks the limiter in the path, or the limiter for the body's `type` and `identifier`. Without a
/// `config`, the policy of the `type` applies.
pub(crate) async fn check(
    State(api): ApiState,
    form: ResponseForm,
    request: WriteRequest,
) -> HttpResult {
    let WriteRequest { scope, key, body } = request;
    let check = body.parse(parse_check).and_then(|check| build_check(&scope, check));
    let check = check.inspect_err(|_| count_invalid_checks(1))?;
    let mut subject = api.tail.capture_subject(&check.object, &check.identifier);
    let mut is_guide = matches!(check.limits.own().map(|own| &own[..]), Some([limit]) if limit.is_basic_fixed_window());
    let result = api.proposer.execute_and_keep(key, Operation::Check(check)).await;
    if let Ok((OperationResult { outcome: Outcome::Checked(decision), .. }, _)) = &result {
        tail::record_decisions(subject.as_mut_slice(), slice::from_ref(decision));
        // The guide has no blocks, and its form could express neither their reason nor an endless wait.
        is_guide &= decision.limit_decision.reason != Some(DenialReason::Blocked);
    }
    let form = if is_guide { ResponseForm::Guide } else { form };
    let response = to_check_response(&api, result, form);
    Ok(tail::attach_subjects(subject, response.into_response()))
}

/// `POST /charge`: counts a cost like a check, even if it exceeds the limits.
pub(crate) async fn charge(State(api): ApiState, request: WriteRequest) -> HttpResult {
    let WriteRequest { scope, key, body } = request;
    let charge = body.parse_strict().and_then(|charge| build_charge(&scope, charge));
    let charge = charge.inspect_err(|_| count_invalid_checks(1))?;
    let subject = api.tail.capture_subject(&charge.check.object, &charge.check.identifier);
    let result = api.proposer.execute_and_keep(key, Operation::Charge(charge)).await;
    Ok(tail::attach_subjects(
        subject,
        to_check_response(&api, result, ResponseForm::Full).into_response(),
    ))
}

/// `POST /refund`: refunds requests that a check or a charge has counted.
pub(crate) async fn refund(State(api): ApiState, request: WriteRequest) -> HttpResult {
    let WriteRequest { scope, key, body } = request;
    let api::Refund { identifier, r#type, amount, time, entry, entry_binding } =
        body.parse_strict()?;
    let entry = scope.build_entry("refund", entry, entry_binding)?;
    let object = scope.allowed_limiter(r#type.as_deref(), &identifier)?;
    // The response to a refund reveals the policy's limit names.
    r#type.as_ref().map_or(Ok(()), |type_| scope.authorize_policy(type_, &identifier))?;
    let subject = api.tail.capture_subject(&object, &identifier);
    let type_ = r#type.map(String::from).or_else(|| object.find_type(&identifier).map(Into::into));
    let namespace = object.namespace;
    let names = Vec::from_iter(amount.by_name.keys().cloned());
    let explain = |rejection| {
        rejections::explain_names(&api, namespace, type_.as_deref(), &identifier, &names, rejection)
    };
    let scope = match type_.clone() {
        Some(type_) if scope.restrictions.has_scope(Scopes::BILLING) => {
            let at_ms = time.map(TimeMs::get);
            let author = scope.restrictions.token_name();
            RefundScope::Billed { type_, at_ms, author }
        }
        Some(_) if time.is_some() => {
            let message = "time: requires a token with the scope billing";
            return Err(Error::new(Code::ScopeMissing, message).into());
        }
        None if time.is_some() => return Err(Error::invalid_field("time: requires a type").into()),
        type_ => RefundScope::All(type_),
    };
    let amount = amount.zero_unnamed_limits();
    let refund = Refund { scope, object, identifier: identifier.clone().into(), amount, entry };
    let result = api.proposer.execute(key, Operation::Refund(refund)).await;
    Ok(tail::attach_subjects(subject, to_refund_response(result, explain).into_response()))
}

/// `POST /reset`: resets the limiter that a check would use and, for an IP address with a type, also that of its network.
pub(crate) async fn reset(State(api): ApiState, request: WriteRequest) -> HttpResult {
    let WriteRequest { scope, key, body } = request;
    let is_guide = |reset: &api::Reset| {
        reset.config.is_some() || (reset.r#type.is_none() && reset.limit.is_none())
    };
    let request: api::Reset = body.parse(|body| parse_request(body, is_guide))?;
    let is_exact = scope.object.is_some() || is_guide(&request);
    let network = addresses::find_network(&request.identifier).filter(|_| !is_exact);
    let mut resets = Vec::new();
    for identifier in iter::once(&request.identifier).chain(&network) {
        resets.push(build_reset(&scope, &request, identifier)?);
    }
    let Reset { object, identifier, type_, limit } = resets[0].clone();
    let subject = api.tail.capture_subject(&object, &identifier);
    let operations = resets.into_iter().map(|reset| Ok(Operation::Reset(reset)));
    let results = batch::execute_batch(&api, BatchKeys::Shared(key), operations.collect()).await;
    let explain = |rejection| {
        rejections::explain_names(
            &api,
            object.namespace,
            type_.as_deref(),
            &identifier,
            limit.as_slice(),
            rejection,
        )
    };
    let response = to_reset_response(results, scope.object.is_none(), explain);
    Ok(tail::attach_subjects(subject, response.into_response()))
}

fn build_reset(scope: &ObjectScope, request: &api::Reset, identifier: &str) -> Result<Reset> {
    let type_ = request.r#type.as_deref();
    let object = scope.allowed_limiter(type_, identifier)?;
    let type_ = type_.filter(|type_| scope.authorize_policy(type_, identifier).is_ok());
    let type_ = type_.or_else(|| object.find_type(identifier)).map(str::to_owned);
    let limit = request.limit.clone().map(Into::into);
    Ok(Reset { object, identifier: identifier.to_owned(), type_, limit })
}

/// Builds the response to a check or a charge.
fn to_check_response(
    api: &Api,
    result: Result<(OperationResult, Proposed)>,
    form: ResponseForm,
) -> HttpResult {
    let (OperationResult { outcome, replayed }, proposed) = result?;
    let explain =
        |rejection| rejections::explain_check(api, &proposed.operations()[0], 0, rejection);
    let decision = to_decision(outcome, explain)?;
    Ok(mark_replayed(decision_response(api.standard_headers, &decision, form)?, replayed))
}

/// Returns the decision in the outcome of a check or a charge, or else the error that `explain` returns for its rejection.
pub(crate) fn to_decision(
    outcome: Outcome,
    explain: impl FnOnce(Rejection) -> Error,
) -> Result<Decision> {
    match outcome {
        Outcome::Checked(decision) => Ok(decision),
        Outcome::Rejected(rejection) => Err(explain(rejection)),
        other => Err(error::from_outcome(&other)),
    }
}

fn to_refund_response(
    result: Result<OperationResult>,
    explain: impl FnOnce(Rejection) -> Error,
) -> HttpResult {
    let OperationResult { outcome, replayed } = result?;
    match outcome {
        Outcome::Refunded { requests, unmatched, metered } => Ok(mark_replayed(
            json_response(&api::RefundResponse { refunded: requests, unmatched, metered }),
            replayed,
        )),
        Outcome::Rejected(rejection) => Err(Problem(explain(rejection))),
        other => Err(Problem(error::from_outcome(&other))),
    }
}

/// Parses a request. A misspelt field could bill the wrong cost, so unknown fields are rejected, unless `is_guide`
/// recognizes a request of the Durable Objects guide.
fn parse_request<T: DeserializeOwned>(body: &[u8], is_guide: impl Fn(&T) -> bool) -> Result<T> {
    api::parse_strict(body)
        .or_else(|error| api::parse_object(body).ok().filter(is_guide).ok_or(error))
}

/// Parses the body of a check. Unknown fields are ignored only if it has a `config`.
pub(crate) fn parse_check(body: &[u8]) -> Result<api::Check> {
    match api::parse_exact(body) {
        Some(check) => Ok(check),
        None => parse_request(body, |check: &api::Check| check.config.is_some()),
    }
}

/// Validates the body of a charge, and builds its command.
pub(crate) fn build_charge(scope: &ObjectScope, body: api::Charge) -> Result<Charge> {
    let api::Charge { identifier, r#type, config, cost, time, entry, entry_binding } = body;
    if time.is_some() && config.is_some() {
        return Err(Error::invalid_field(
            "time: not allowed with a config, which is never metered",
        ));
    }
    let check = api::Check {
        identifier,
        r#type,
        config,
        cost,
        strict: true,
        entry: None,
        entry_binding: None,
    };
    let entry = scope.build_entry("charge", entry, entry_binding)?;
    let check = Check { entry, ..build_check(scope, check)? };
    let author = time.and_then(|_| scope.restrictions.token_name());
    Ok(Charge { check, at_ms: time.map(TimeMs::get), author })
}

/// Validates the body of a check, and builds its command.
pub(crate) fn build_check(scope: &ObjectScope, body: api::Check) -> Result<Check> {
    let api::Check { identifier, r#type, config, cost, strict, entry, entry_binding } = body;
    // The functions of the Durable Objects guide must never fail. They send no cost, or 0 to probe the cluster.
    let is_strict = strict || cost.as_ref().is_some_and(|cost| !cost.is_zero());
    let object = scope.allowed_limiter(r#type.as_deref(), &identifier)?;
    let limits = match (config, r#type) {
        (Some(limits), _) if limits.iter().any(|limit| limit.metered) => {
            return Err(Error::invalid_field("config: only a policy's limit can be metered"));
        }
        (Some(limits), type_) if is_strict && scope.version >= SINCE_0_7 => {
            CheckLimits::Strict(limits, type_.map(Into::into))
        }
        (Some(limits), Some(type_)) if is_strict => {
            CheckLimits::OwnUnlessMetered(limits, type_.into())
        }
        (Some(limits), Some(type_)) if object.find_type(&identifier) != Some(&type_) => {
            CheckLimits::OwnWithType(limits, type_.into())
        }
        (Some(limits), _) => CheckLimits::Own(limits),
        (None, Some(type_)) => {
            scope.authorize_policy(&type_, &identifier)?;
            CheckLimits::Policy(type_.into())
        }
        (None, None) => return Err(Error::invalid_field(CONFIG_REQUIRED)),
    };
    let cost = cost.unwrap_or_default();
    let entry = scope.build_entry("check", entry, entry_binding)?;
    Ok(Check { object, identifier: identifier.into(), cost, limits, entry })
}

/// Builds the response to a reset. If the URL names an object, the response is exactly as in the Durable Objects guide.
/// For plain `/reset` (`at_root`), it adds `X-RateLimit-Existed`, because a request that omits `type` can select the
/// wrong limiter.
fn to_reset_response(
    results: Result<Vec<Result<OperationResult>>>,
    at_root: bool,
    explain: impl FnOnce(Rejection) -> Error,
) -> HttpResult {
    let mut had_count = false;
    let mut is_replay = false;
    for result in results? {
        let OperationResult { outcome, replayed } = result?;
        is_replay |= replayed;
        had_count |= match outcome {
            Outcome::Reset { existed } => existed,
            Outcome::Rejected(rejection) => return Err(Problem(explain(rejection))),
            other => return Err(Problem(error::from_outcome(&other))),
        };
    }
    let mut response = json_response(&SuccessResponse { success: true });
    let existed = HeaderValue::from_static(if had_count { "true" } else { "false" });
    response.headers_mut().extend(at_root.then_some((EXISTED, existed)));
    Ok(mark_replayed(response, is_replay))
}

/// Builds the response for a decision.
pub(super) fn decision_response(
    standard_headers: Option<StandardHeaders>,
    decision: &Decision,
    form: ResponseForm,
) -> HttpResult {
    let mut shown = to_api_decision(decision);
    if form != ResponseForm::Full {
        shown.remove_private_fields();
    }
    if let denial @ api::LimitDecision { allowed: false, .. } = &mut shown.limit_decision
        && form == ResponseForm::Guide
    {
        let wait_ms = denial.reset_time.saturating_sub(decision.now_ms).max(1);
        denial.retry_after = Some(wait_ms.div_ceil(1000));
        denial.retry_after_ms = None;
    }
    with_limit_headers(standard_headers, raw_json_response(shown.to_json()), decision, &shown)
}

/// Adds the status and the rate limit headers of a decision to its response.
pub(super) fn with_limit_headers(
    standard: Option<StandardHeaders>,
    mut response: Response,
    decision: &Decision,
    body: &api::Decision,
) -> HttpResult {
    let headers = response.headers_mut();
    let limit = decision.limit_decision.limit;
    if let Some(standard) = standard {
        standard.insert_into(headers, limit, body, decision.now_ms);
    }
    headers.insert(LIMIT, limit.into());
    headers.insert(REMAINING, body.limit_decision.remaining.into());
    let reset = iso_time(body.limit_decision.reset_time)?;
    headers.insert(RESET, HeaderValue::try_from(reset).expect("a date is ASCII"));
    headers.extend(body.limit_decision.retry_after.map(|seconds| (RETRY_AFTER, seconds.into())));
    if !body.limit_decision.allowed {
        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    }
    Ok(response)
}

/// Converts a decision into the result of one check in a batch.
pub(crate) fn to_check_result(decision: &Decision, replayed: bool) -> api::CheckResult {
    let limit = decision.limit_decision.limit;
    api::CheckResult::from_decision(limit, to_api_decision(decision), replayed)
}

/// Converts a decision of the state machine to its API representation.
pub(crate) fn to_api_decision(decision: &Decision) -> api::Decision {
    let shown = |limit_decision: &LimitDecision| {
        let LimitDecision { remaining, reset_ms, retry_ms, balance, .. } = *limit_decision;
        let allowed = limit_decision.allowed || limit_decision.is_soft;
        let retry_after_ms = (!allowed && retry_ms != LimitDecision::NEVER_MS)
            .then(|| retry_ms.min(TIME_MS_MAX).saturating_sub(decision.now_ms).max(1));
        let retry_after = retry_after_ms.map(|wait_ms| wait_ms.div_ceil(1000));
        // After a large charge, the reset time may exceed the largest representable date.
        let reset_time = reset_ms.min(TIME_MS_MAX);
        let reason = limit_decision.reason.filter(|_| !allowed);
        api::LimitDecision {
            allowed,
            reason,
            remaining,
            reset_time,
            retry_after,
            retry_after_ms,
            balance,
        }
    };
    let all_limits = decision.limits.iter().chain(&decision.skipped).enumerate();
    let named = all_limits.map(|(index, (name, limit_decision))| api::NamedLimitDecision {
        name: name.clone(),
        limit: limit_decision.limit,
        limit_decision: shown(limit_decision),
        held: limit_decision.held,
        overage_cap: limit_decision.overage.map(|overage| overage.cap),
        overage: limit_decision.overage.map(|overage| overage.used),
        skipped: index >= decision.limits.len(),
        soft: limit_decision.is_soft,
        would_deny: limit_decision.is_soft && !limit_decision.allowed,
    });
    api::Decision {
        limit_decision: shown(&decision.limit_decision),
        limits: named.collect(),
        would_deny: decision.would_deny,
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
            balance: None,
            held: None,
            overage: None,
            reason: None,
            is_soft: false,
        },
        limits: Vec::new(),
        skipped: Vec::new(),
        would_deny: false,
        now_ms: 1_634_567_845_001,
    };

    fn denial() -> LimitDecision {
        let retry_ms = ALLOWED.limit_decision.reset_ms;
        let reason = Some(DenialReason::RateLimited);
        LimitDecision { allowed: false, reason, remaining: 0, retry_ms, ..ALLOWED.limit_decision }
    }

    #[tokio::test]
    async fn a_denied_check_returns_429_with_retry_after_rounded_up() {
        let denied = Decision { limit_decision: denial(), ..ALLOWED };
        let response = decision_response(None, &denied, ResponseForm::Guide).unwrap();
        assert_eq!(response.status(), 429);
        assert_eq!(header(&response, "x-ratelimit-limit"), "100");
        assert_eq!(header(&response, "x-ratelimit-remaining"), "0");
        assert_eq!(header(&response, "x-ratelimit-reset"), "2021-10-18T14:38:10.000Z");
        assert_eq!(header(&response, "retry-after"), "45");
        let body = r#"{"allowed":false,"remaining":0,"resetTime":1634567890000,"retryAfter":45}"#;
        assert_eq!(text(response).await, body);
    }

    #[tokio::test]
    async fn a_minimal_response_omits_the_reason_and_the_state_of_metered_limits() {
        let metered = LimitDecision { held: Some(7), ..denial() };
        let denied = Decision {
            limit_decision: metered,
            limits: vec![(Some("tokens".to_owned()), metered)],
            skipped: vec![(Some("images".to_owned()), ALLOWED.limit_decision)],
            ..ALLOWED
        };
        let response = decision_response(None, &denied, ResponseForm::Minimal).unwrap();
        let body = r#"{"allowed":false,"remaining":0,"resetTime":1634567890000,"retryAfter":45,"retryAfterMs":44999}"#;
        assert_eq!(text(response).await, body);
    }

    #[test]
    fn retry_after_is_at_least_one_second() {
        let reset_ms = ALLOWED.limit_decision.reset_ms;
        for now_ms in [reset_ms - 1, reset_ms, reset_ms + 5_000] {
            let denied = Decision { limit_decision: denial(), now_ms, ..ALLOWED };
            for form in [ResponseForm::Guide, ResponseForm::Full] {
                let response = decision_response(None, &denied, form).unwrap();
                assert_eq!(header(&response, "retry-after"), "1");
            }
        }
    }

    #[tokio::test]
    async fn a_check_that_can_never_be_allowed_returns_429_without_retry_after() {
        let limit_decision = LimitDecision { retry_ms: LimitDecision::NEVER_MS, ..denial() };
        let denied = Decision { limit_decision, ..ALLOWED };
        let response = decision_response(None, &denied, ResponseForm::Full).unwrap();
        assert_eq!(response.status(), 429);
        assert_eq!(response.headers().get(RETRY_AFTER), None);
        let body =
            r#"{"allowed":false,"reason":"rate_limited","remaining":0,"resetTime":1634567890000}"#;
        assert_eq!(text(response).await, body);
        assert_eq!(
            header(&decision_response(None, &denied, ResponseForm::Guide).unwrap(), "retry-after"),
            "45"
        );
    }

    #[tokio::test]
    async fn the_response_to_a_check_with_several_limits_lists_the_result_of_each_limit() {
        let limits = vec![(None, ALLOWED.limit_decision), (Some("day".to_owned()), denial())];
        let decision = Decision { limit_decision: denial(), limits, ..ALLOWED };
        let body = json!({
            "allowed": false, "remaining": 0, "resetTime": 1_634_567_890_000_u64, "retryAfter": 45,
            "retryAfterMs": 44_999, "reason": "rate_limited",
            "limits": [
                {"name": null, "limit": 100, "allowed": true, "remaining": 95, "resetTime": 1_634_567_890_000_u64},
                {"name": "day", "limit": 100, "allowed": false, "remaining": 0, "resetTime": 1_634_567_890_000_u64,
                    "retryAfter": 45, "retryAfterMs": 44_999, "reason": "rate_limited"},
            ],
        });
        let json = to_api_decision(&decision).to_json();
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&json).unwrap(), body);
    }
}
