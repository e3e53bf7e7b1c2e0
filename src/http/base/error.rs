//! Maps errors to the problems that clients get.
//!
//! Every error is answered with problem details (RFC 9457). Their `type` is `about:blank`, so their `title` is the
//! status's reason phrase, as the RFC requires. Programs compare `code`. `error` repeats the title for the guide's
//! clients, which read that member.

use axum::http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};

use tallykeep_api_types as api;
use tallykeep_machine::format::{
    COUNTS_MAX, EXCEPTION_LAYERS_MAX, EXCEPTIONS_MAX, LEGAL_HOLDS_MAX, POLICIES_MAX, TOKENS_MAX,
};
use tallykeep_machine::{Outcome, Refusal};
use tallykeep_primitives::error::{Code, Error};
use tallykeep_runtime::log_throttle::LogThrottle;

use super::request_id::{self, RequestId};
use super::response::json_response;
use crate::bounds::{REQUEST_LINES_INTERVAL, REQUEST_LINES_MAX};

/// Seconds after which a client may retry a request that was refused temporarily.
const RETRY_AFTER_SECONDS: &str = "1";

/// Returns the HTTP status of an error code.
pub(crate) fn status(code: Code) -> StatusCode {
    StatusCode::from_u16(code.status()).expect("the table of errors contains only valid statuses")
}

/// The cause of an error, stored with the answer for the node's log.
#[derive(Clone, Debug)]
pub(crate) struct Cause {
    /// The problem's `code`.
    pub(crate) code: Code,
    /// The message of an internal error.
    pub(crate) fault: Option<String>,
}

impl Cause {
    pub(crate) fn of(error: &Error) -> Self {
        let fault = (error.code == Code::Internal).then(|| error.message.clone());
        Self { code: error.code, fault }
    }
}

/// The status for logs and metrics, in an answer that has another one: gRPC answers always have 200.
#[derive(Clone, Copy)]
pub(crate) struct LoggedStatus(pub(crate) StatusCode);

impl LoggedStatus {
    /// The status of an answer for logs and metrics.
    pub(crate) fn of(response: &Response) -> StatusCode {
        response.extensions().get().map_or(response.status(), |Self(status)| *status)
    }
}

/// Builds the problem details of an error. The items of a batch have no `request_id`.
fn problem(error: &Error, request_id: Option<&RequestId>) -> api::Problem {
    let status = status(error.code);
    let title = status.canonical_reason().expect("every status used here has a phrase");
    api::Problem {
        r#type: "about:blank",
        title,
        status: status.as_u16(),
        detail: error.message.clone(),
        code: error.code.as_str(),
        error: title,
        request_id: request_id.map(|id| id.text().to_owned()),
    }
}

/// An error as the answer to its request.
#[derive(Debug)]
pub(crate) struct Problem(pub(crate) Error);

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let Self(error) = self;
        let status = status(error.code);
        let mut response = json_response(&problem(&error, request_id::current().as_ref()));
        response.extensions_mut().insert(Cause::of(&error));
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

/// The problem of one item of a batch.
pub(crate) fn of_item(error: &Error) -> api::Problem {
    if error.code == Code::Internal {
        item_failed(error.code.as_str(), &error.message);
    }
    problem(error, None)
}

/// Logs an internal error of one item of a batch. Its request may succeed, and then has no log line.
fn item_failed(code: &str, fault: &str) {
    static ITEMS: LogThrottle = LogThrottle::new(REQUEST_LINES_MAX, REQUEST_LINES_INTERVAL);
    let Some(left_out) = ITEMS.allow() else { return };
    let left_out = Some(left_out).filter(|left_out| *left_out > 0);
    let id = request_id::current();
    let request_id = id.as_ref().map(RequestId::text);
    tracing::error!(code, request_id, left_out, "an item of a batch failed: {fault}");
}

/// The answer to a path without a route.
pub(crate) fn no_route(uri: &Uri) -> Problem {
    Problem(Error::not_found(format!("there is no route {}", uri.path())))
}

/// The answer to a method that a path does not support. `allow` has those that it supports.
pub(crate) fn no_method(method: &Method, uri: &Uri, allow: &HeaderValue) -> Response {
    let detail = format!("{} does not support {method}", uri.path());
    let mut response = Problem(Error::new(Code::MethodNotAllowed, detail)).into_response();
    response.headers_mut().insert(ALLOW, allow.clone());
    response
}

/// The bytes of the answer to a connection that exceeds the limit, in total or for its address. There is no request yet
/// that a router could answer.
pub(crate) fn too_many_connections(is_of_address: bool) -> Vec<u8> {
    let detail = match is_of_address {
        false => "this node has too many connections",
        true => "this address has too many connections to this node",
    };
    let retry_after = format!("{RETRY_AFTER}: {RETRY_AFTER_SECONDS}\r\n");
    raw_response(&Error::new(Code::Overloaded, detail), &retry_after)
}

/// The bytes of the answer to a client that does not use TLS on a TLS port.
pub(crate) fn not_tls() -> Vec<u8> {
    raw_response(&Code::NotTls.into(), "")
}

/// Encodes an HTTP/1.1 error response that closes the connection. Each line of `headers` must end with CRLF.
fn raw_response(error: &Error, headers: &str) -> Vec<u8> {
    let (status, id) = (status(error.code), RequestId::new());
    let body =
        serde_json::to_vec(&problem(error, Some(&id))).expect("a problem serializes to JSON");
    let head = format!(
        "HTTP/1.1 {status}\r\n{CONTENT_TYPE}: application/problem+json\r\n{headers}\
         {}: {}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        request_id::HEADER,
        id.text(),
        body.len(),
    );
    [head.into_bytes(), body].concat()
}

/// The error for an outcome that the command's caller does not handle itself.
pub(crate) fn unexpected(outcome: &Outcome) -> Error {
    match outcome {
        Outcome::Refused(refusal) => refused(*refusal),
        _ => Error::internal(format!("unexpected outcome {outcome:?}")),
    }
}

/// Converts the state machine's reason for rejecting a command into an API error.
pub(crate) fn refused(refusal: Refusal) -> Error {
    let full = |code, max: u64, what: &str| {
        Error::new(code, format!("there are already {max} {what}, which is the maximum"))
    };
    match refusal {
        Refusal::ClockDiffers => Code::ClockDiffers.into(),
        Refusal::CostExceedsLimit => Code::CostExceedsLimit.into(),
        Refusal::ExceptionsFull => Error::new(
            Code::ExceptionsFull,
            format!(
                "at most {EXCEPTIONS_MAX} identifiers can have exceptions, and each at most {EXCEPTION_LAYERS_MAX} at a time"
            ),
        ),
        Refusal::ExceptionsLeft => Error::overloaded(
            "the exceptions of a deleted policy of this type are still being removed",
        ),
        Refusal::Held => Code::Held.into(),
        Refusal::ImportConflict => Code::ImportConflict.into(),
        Refusal::ImportExpired => Code::ImportExpired.into(),
        Refusal::ImportFuture => Code::ImportFuture.into(),
        Refusal::ImportOrder => Code::ImportOrder.into(),
        Refusal::KeyReused => Code::IdempotencyKeyReused.into(),
        Refusal::KeysFull => Code::IdempotencyKeysFull.into(),
        Refusal::LegalHoldNarrowed => Code::HoldExists.into(),
        Refusal::LegalHoldsFull => full(Code::HoldsFull, LEGAL_HOLDS_MAX as u64, "legal holds"),
        Refusal::LimitsFull => Error::new(
            Code::TooManyLimits,
            format!("an identifier can be counted under at most {COUNTS_MAX} limits at a time"),
        ),
        Refusal::Misplaced => Error::internal("a command was proposed in the wrong kind of group"),
        Refusal::NoPolicy => Code::NoPolicy.into(),
        Refusal::ObjectFull => Code::ObjectFull.into(),
        Refusal::ObjectsFull => Code::ObjectsFull.into(),
        Refusal::OnlyReserved => Code::OnlyReserved.into(),
        Refusal::OtherClass => Code::OtherClass.into(),
        Refusal::PoliciesFull => full(Code::PoliciesFull, POLICIES_MAX, "policies"),
        Refusal::ReservationExpired => Code::ReservationExpired.into(),
        Refusal::ReservationSettled => Code::ReservationSettled.into(),
        Refusal::ReservationsFull => Code::ReservationsFull.into(),
        Refusal::RetentionLocked => Code::RetentionLocked.into(),
        Refusal::RevisionChanged => Code::RevisionChanged.into(),
        Refusal::TokenExists => Code::TokenExists.into(),
        Refusal::TokenUsed => Code::TokenUsed.into(),
        Refusal::TokensFull => full(Code::TokensFull, TOKENS_MAX, "tokens"),
        Refusal::UnknownEntry => Code::UnknownEntry.into(),
        Refusal::UnknownLimit => Code::UnknownLimit.into(),
        Refusal::UnknownReservation => Code::UnknownReservation.into(),
    }
}

/// The error for a request about another tenant than `own`, to which its token is bound. It is the same for any other.
pub(crate) fn other_tenant(own: &str) -> Error {
    let message = format!("the token is bound to the tenant {own:?}, and allows no other");
    Error::new(Code::TenantNotAllowed, message)
}
