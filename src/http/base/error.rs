//! Converts errors into HTTP error responses.
//!
//! Every error response contains problem details (RFC 9457). Their `type` is `about:blank`, so their `title` is the
//! status's reason phrase, as the RFC requires. Programs compare `code`. `error` repeats the title for the guide's
//! clients, which read that field.

use std::cell::Cell;

use axum::http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};

use tallykeep_api_types as api;
use tallykeep_machine::format::{COUNTS_MAX, LEGAL_HOLDS_MAX, PLANS_MAX, POLICIES_MAX, TOKENS_MAX};
use tallykeep_machine::{Outcome, PolicyUse, Rejection};
use tallykeep_primitives::error::{Code, Error};
use tallykeep_runtime::log_throttle::LogThrottle;

use super::request_id::{self, RequestId};
use super::response::{DEFAULT_HEADERS, json_response};
use crate::bounds::{REQUEST_LINES_INTERVAL, REQUEST_LINES_MAX};

/// Seconds after which a client may retry a request that was rejected temporarily.
const RETRY_AFTER_SECONDS: &str = "1";

/// Returns the HTTP status of an error code.
pub(crate) fn http_status(code: Code) -> StatusCode {
    StatusCode::from_u16(code.status()).expect("the table of errors contains only valid statuses")
}

/// The cause of an error, attached to the response for the node's log.
#[derive(Clone, Debug)]
pub(crate) struct Cause {
    /// The `code` of the error response.
    pub(crate) code: Code,
    /// The message of an internal error.
    pub(crate) fault: Option<String>,
}

impl Cause {
    pub(crate) fn from_error(error: &Error) -> Self {
        let fault = (error.code == Code::Internal).then(|| error.message.clone());
        Self { code: error.code, fault }
    }
}

/// Overrides a response's status in logs and metrics. Needed for gRPC, whose responses always have status 200.
#[derive(Clone, Copy)]
pub(crate) struct LoggedStatus(pub(crate) StatusCode);

impl LoggedStatus {
    /// Returns the status to report in logs and metrics for `response`.
    pub(crate) fn for_response(response: &Response) -> StatusCode {
        response.extensions().get().map_or(response.status(), |Self(status)| *status)
    }
}

/// Builds the problem details (RFC 9457) of an error. `request_id` is `None` for the error of a single item in a batch
/// request.
fn to_problem(error: &Error, request_id: Option<&RequestId>) -> api::Problem {
    let status = http_status(error.code);
    let title = status.canonical_reason().expect("every status used here has a phrase");
    api::Problem {
        r#type: "about:blank",
        title,
        status: status.as_u16(),
        detail: error.message.clone(),
        code: error.code.as_str(),
        error: title,
        request_id: request_id.map(|id| id.as_str().to_owned()),
        expired_reservation: None,
        unknown_limits: Vec::new(),
    }
}

/// An [`Error`] that converts into an HTTP response with problem details.
#[derive(Debug, derive_more::From)]
pub(crate) struct Problem(pub(crate) Error);

/// The result of a handler: a response, or an error to send as problem details.
pub(crate) type HttpResult = Result<Response, Problem>;

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        self.into_response_with(Vec::new())
    }
}

impl Problem {
    /// Builds the response, with the field [`api::Problem::unknown_limits`].
    pub(crate) fn into_response_with(self, unknown_limits: Vec<String>) -> Response {
        let Self(error) = self;
        let status = http_status(error.code);
        let problem = to_problem(&error, request_id::current().as_ref());
        let mut response = json_response(&api::Problem { unknown_limits, ..problem });
        response.extensions_mut().insert(Cause::from_error(&error));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
            headers.insert(RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_SECONDS));
        }
        response
    }
}

/// A summary of the failed items of a batch, whose response has the status 200.
#[derive(Clone, Copy, Default)]
pub(crate) struct FailedItems {
    /// The number of items with status 403.
    pub(crate) forbidden: u64,
    /// The code of the last failed item.
    pub(crate) last_code: Option<Code>,
}

tokio::task_local! {
    /// The failed items of the batch that this task is handling.
    pub(crate) static FAILED_ITEMS: Cell<FailedItems>;
}

/// Builds the problem details for a failed item of a batch. Logs internal errors, and updates [`FAILED_ITEMS`].
pub(crate) fn to_item_problem(error: &Error) -> api::Problem {
    let _ = FAILED_ITEMS.try_with(|items| {
        let is_forbidden = http_status(error.code) == StatusCode::FORBIDDEN;
        let forbidden = items.get().forbidden + u64::from(is_forbidden);
        items.set(FailedItems { forbidden, last_code: Some(error.code) });
    });
    if error.code == Code::Internal {
        log_item_failure(error.code.as_str(), &error.message);
    }
    to_problem(error, None)
}

/// Logs an internal error in one item of a batch request. Without this line the error would go unnoticed, because the
/// request as a whole may succeed.
fn log_item_failure(code: &str, fault: &str) {
    static ITEMS: LogThrottle = LogThrottle::new(REQUEST_LINES_MAX, REQUEST_LINES_INTERVAL);
    let Some(left_out) = ITEMS.try_acquire() else { return };
    let left_out = Some(left_out).filter(|left_out| *left_out > 0);
    let id = request_id::current();
    let request_id = id.as_ref().map(RequestId::as_str);
    tracing::error!(code, request_id, left_out, "an item of a batch failed: {fault}");
}

/// Returns the 404 error for a path without a route.
pub(crate) fn no_route_error(uri: &Uri) -> Problem {
    Problem(Error::not_found(format!("there is no route {}", uri.path())))
}

/// Returns the 405 response for a method that the path does not support. `allow` lists the supported methods.
pub(crate) fn method_not_allowed(method: &Method, uri: &Uri, allow: &HeaderValue) -> Response {
    let detail = format!("{} does not support {method}", uri.path());
    ([(ALLOW, allow)], Problem(Error::new(Code::MethodNotAllowed, detail))).into_response()
}

/// Encodes the response to a connection that exceeds the total or the per-address limit. The response is raw bytes,
/// because no request has been read yet.
pub(crate) fn connection_limit_response(is_per_address: bool) -> Vec<u8> {
    let detail = match is_per_address {
        false => "this node has too many connections",
        true => "this address has too many connections to this node",
    };
    let retry_after = format!("{RETRY_AFTER}: {RETRY_AFTER_SECONDS}\r\n");
    raw_response(&Error::new(Code::Overloaded, detail), &retry_after)
}

/// Encodes the response to a client that sends plain HTTP to a TLS port.
pub(crate) fn not_tls_response() -> Vec<u8> {
    raw_response(&Code::NotTls.into(), "")
}

/// Encodes an HTTP/1.1 error response that closes the connection. Each line of `headers` must end with CRLF.
fn raw_response(error: &Error, headers: &str) -> Vec<u8> {
    let status = http_status(error.code);
    let id = RequestId::new();
    let body =
        serde_json::to_vec(&to_problem(error, Some(&id))).expect("a problem serializes to JSON");
    let defaults = DEFAULT_HEADERS.map(|(name, value)| format!("{name}: {value}\r\n")).concat();
    let head = format!(
        "HTTP/1.1 {status}\r\n{CONTENT_TYPE}: application/problem+json\r\n{defaults}{headers}\
         {}: {}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        request_id::HEADER,
        id.as_str(),
        body.len(),
    );
    [head.into_bytes(), body].concat()
}

/// Converts a state machine outcome that the handler did not expect into an API error: the matching error for a
/// rejection, and otherwise an internal error.
pub(crate) fn from_outcome(outcome: &Outcome) -> Error {
    match outcome {
        Outcome::Rejected(rejection) => from_rejection(*rejection),
        Outcome::ReservationExpired { .. } => Code::ReservationExpired.into(),
        Outcome::Cancelled { .. } => Code::CheckCancelled.into(),
        _ => Error::internal(format!("unexpected outcome {outcome:?}")),
    }
}

/// Converts the state machine's reason for rejecting a command into an API error.
pub(crate) fn from_rejection(rejection: Rejection) -> Error {
    let full = |code, max: u64, what: &str| {
        Error::new(code, format!("there are already {max} {what}, which is the maximum"))
    };
    match rejection {
        Rejection::ClockDiffers => Code::ClockDiffers.into(),
        Rejection::CostExceedsLimit => Code::CostExceedsLimit.into(),
        Rejection::PlanInUse => Code::PlanInUse.into(),
        Rejection::PlansFull => full(Code::PlansFull, PLANS_MAX as u64, "plans of this policy"),
        Rejection::UnknownPlan => Code::UnknownPlan.into(),
        Rejection::NoPeriod => Error::invalid_field(
            "pendingPlan: expected a time, because no limit is metered or has a calendar period",
        ),
        Rejection::WouldEndPeriod => Error::new(
            Code::ConfirmationRequired,
            "this billing period would end the open period of a metered limit, and start a new allowance. Nothing was \
             changed. If this is intended, confirm it: --yes, or \"confirm\":true",
        ),
        Rejection::PolicyInUse(used) => confirmation_error(&[describe_policy_in_use(used)]),
        Rejection::AmbiguousCost => Error::invalid_field(
            "cost: expected a cost for each limit name, because the metered limits were reserved with different costs",
        ),
        Rejection::AmbiguousRefund => Error::invalid_field(
            "amount: expected an amount by limit name, because a single number would lower several metered limits",
        ),
        Rejection::NotResettable => Error::invalid_field(
            "limit: a metered limit cannot be reset; to give its allowance back, grant credits",
        ),
        Rejection::RevocationTooHigh => {
            Error::invalid_field("amount: expected at most the grant's original amount")
        }
        Rejection::GrantExists => Code::GrantExists.into(),
        Rejection::GrantExpired => {
            Error::invalid_field("expiresTime: expected a time in the future")
        }
        Rejection::GrantsFull => Code::GrantsFull.into(),
        Rejection::NotGrantable => {
            Error::invalid_field("limit: expected a metered limit with a calendar period")
        }
        Rejection::TimeOutOfRange => {
            Error::invalid_field("time: expected ms since the Unix epoch, within the last 35 days")
        }
        Rejection::UnknownGrant => Error::not_found("the identifier has no grant with this id"),
        Rejection::UnderLegalHold => Code::UnderLegalHold.into(),
        Rejection::ImportConflict => Code::ImportConflict.into(),
        Rejection::ImportExpired => Code::ImportExpired.into(),
        Rejection::ImportFuture => Code::ImportFuture.into(),
        Rejection::ImportOrder => Code::ImportOrder.into(),
        Rejection::KeyReused => Code::IdempotencyKeyReused.into(),
        Rejection::KeysFull => Code::IdempotencyKeysFull.into(),
        Rejection::LegalHoldNarrowed => Code::LegalHoldExists.into(),
        Rejection::LegalHoldsFull => {
            full(Code::LegalHoldsFull, LEGAL_HOLDS_MAX as u64, "legal holds")
        }
        Rejection::LimitsFull => Error::new(
            Code::TooManyLimits,
            format!("an identifier can be counted under at most {COUNTS_MAX} limits at a time"),
        ),
        Rejection::Misplaced | Rejection::TermsFull => {
            Error::internal(format!("no request can be rejected as {rejection:?}"))
        }
        Rejection::MeteredPolicy => Code::MeteredPolicy.into(),
        Rejection::NotCancellable => Code::NotCancellable.into(),
        Rejection::RefundBilled => Error::new(
            Code::ScopeMissing,
            "this refund would lower a bill, which requires a token with the scope billing; nothing was changed. To refund \
             only rate limits, name them in the amount, as in {\"minute\":1}",
        ),
        Rejection::NoPolicy => Code::NoPolicy.into(),
        Rejection::ObjectFull => Code::ObjectFull.into(),
        Rejection::ObjectsFull => Code::ObjectsFull.into(),
        Rejection::OnlyReserved => Code::ReservationRequired.into(),
        Rejection::OtherClass => Code::OtherClass.into(),
        Rejection::PoliciesFull => {
            full(Code::PoliciesFull, POLICIES_MAX, "types with a policy or blocks")
        }
        Rejection::ReservationExpired => Code::ReservationExpired.into(),
        Rejection::ReservationSettled => Code::ReservationSettled.into(),
        Rejection::ReservationsFull => Code::ReservationsFull.into(),
        Rejection::RetentionLocked => Code::RetentionLocked.into(),
        Rejection::RevisionChanged => Code::RevisionChanged.into(),
        Rejection::TokenExists => Code::TokenExists.into(),
        Rejection::TokenUsed => Code::TokenUsed.into(),
        Rejection::TokensFull => full(Code::TokensFull, TOKENS_MAX, "tokens"),
        Rejection::UnknownEntry => Code::UnknownEntry.into(),
        Rejection::UnknownLimit => Code::UnknownLimit.into(),
        Rejection::UnknownReservation => Code::UnknownReservation.into(),
    }
}

/// Explains why the deletion of a policy needs a confirmation.
pub(crate) fn describe_policy_in_use(used: PolicyUse) -> String {
    let PolicyUse { identifiers, open_periods, balances } = used;
    let mut reason = format!(
        "This would delete a policy that is in use, with its plans and terms (customers with terms: {identifiers}, open \
         billing periods: {open_periods}). Any blocks would end, also for checks that bring their own limits."
    );
    if balances > 0 {
        reason += &format!(
            " Its credits would be stranded (customers with credits: {balances}, counted once for each limit)."
        );
    }
    reason
}

/// Returns the error for a change that needs a confirmation for these `reasons`, which are sentences.
pub(crate) fn confirmation_error(reasons: &[String]) -> Error {
    let message = format!(
        "{} Nothing was changed. If this is intended, confirm it: --yes, or confirm=true",
        reasons.join(" ")
    );
    Error::new(Code::ConfirmationRequired, message)
}

/// Returns the error for a request that names a tenant other than `token_tenant`, to which its token is bound. The
/// error is the same for every requested tenant.
pub(crate) fn wrong_tenant_error(token_tenant: &str) -> Error {
    let message = format!("the token is bound to the tenant {token_tenant:?}, and allows no other");
    Error::new(Code::TenantNotAllowed, message)
}
