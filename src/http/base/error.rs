//! Maps errors to the problems that clients get.
//!
//! Every error is answered with problem details (RFC 9457). Their `type` is `about:blank`, so their `title` is the
//! status's reason phrase, as the RFC requires. Programs compare `code`. `error` repeats the title for the guide's
//! clients, which read that member.

use axum::http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};

use tallykeep_api as api;
use tallykeep_machine::format::{
    COUNTS_MAX, EXCEPTION_LAYERS_MAX, EXCEPTIONS_MAX, LEGAL_HOLDS_MAX, POLICIES_MAX,
    SWEEP_ROWS_MAX, TOKENS_MAX,
};
use tallykeep_machine::{Outcome, Refusal};
use tallykeep_runtime::log_throttle::LogThrottle;
use tallykeep_types::error::{Error, Kind};

use super::request_id::{self, RequestId};
use super::response::json_response;
use crate::bounds::{REQUEST_LINES_INTERVAL, REQUEST_LINES_MAX};

/// Seconds after which a client may retry a request that was refused temporarily.
const RETRY_AFTER_SECONDS: &str = "1";

/// The status of each kind of error. A refused check is not an error but an answer, so its status is not here.
pub(crate) fn status(kind: Kind) -> StatusCode {
    match kind {
        Kind::Invalid => StatusCode::BAD_REQUEST,
        Kind::Unauthenticated => StatusCode::UNAUTHORIZED,
        Kind::Forbidden => StatusCode::FORBIDDEN,
        Kind::NotFound => StatusCode::NOT_FOUND,
        Kind::Conflict => StatusCode::CONFLICT,
        Kind::Gone => StatusCode::GONE,
        Kind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Kind::WrongType => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        Kind::KeyReused => StatusCode::UNPROCESSABLE_ENTITY,
        Kind::Changed => StatusCode::PRECONDITION_FAILED,
        Kind::RateLimited => StatusCode::TOO_MANY_REQUESTS,
        Kind::Overloaded | Kind::Unavailable | Kind::Unknown => StatusCode::SERVICE_UNAVAILABLE,
        Kind::StorageFull => StatusCode::INSUFFICIENT_STORAGE,
        Kind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// The cause of an error, stored with the answer for the node's log.
#[derive(Clone, Debug)]
pub(crate) struct Cause {
    /// The problem's `code`.
    pub(crate) code: &'static str,
    /// The message of an internal error.
    pub(crate) fault: Option<String>,
}

impl Cause {
    pub(crate) fn of(error: &Error) -> Self {
        let fault = (error.kind == Kind::Internal).then(|| error.message.clone());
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

/// A problem of the request with this id, or, without an id, of one item of a batch.
fn problem(
    status: StatusCode,
    code: &'static str,
    detail: &str,
    of: Option<&RequestId>,
) -> api::Problem {
    let title = status.canonical_reason().expect("every status used here has a phrase");
    api::Problem {
        r#type: "about:blank",
        title,
        status: status.as_u16(),
        detail: detail.to_owned(),
        code,
        error: title,
        request_id: of.map(|id| id.text().to_owned()),
    }
}

fn respond(status: StatusCode, code: &'static str, detail: &str) -> Response {
    let mut response =
        json_response(&problem(status, code, detail, request_id::current().as_ref()));
    response.extensions_mut().insert(Cause { code, fault: None });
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
        let mut response = respond(status(error.kind), error.code, &error.message);
        response.extensions_mut().insert(Cause::of(&error));
        response
    }
}

/// The problem of one item of a batch.
pub(crate) fn of_item(error: &Error) -> api::Problem {
    if error.kind == Kind::Internal {
        item_failed(error.code, &error.message);
    }
    problem(status(error.kind), error.code, &error.message, None)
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
    let mut response = respond(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", &detail);
    response.headers_mut().insert(ALLOW, allow.clone());
    response
}

/// The bytes of the answer to a connection that exceeds the limit, in total or for its address. There is no request yet
/// that a router could answer.
pub(crate) fn too_many_connections(is_of_address: bool) -> Vec<u8> {
    let (status, id) = (StatusCode::SERVICE_UNAVAILABLE, RequestId::new());
    let detail = match is_of_address {
        false => "this node has too many connections",
        true => "this address has too many connections to this node",
    };
    let problem = problem(status, "overloaded", detail, Some(&id));
    on_the_wire(status, &format!("{RETRY_AFTER}: {RETRY_AFTER_SECONDS}\r\n"), &id, &problem)
}

/// The bytes of the answer to a client that does not use TLS on a TLS port.
pub(crate) fn not_tls() -> Vec<u8> {
    let (status, id) = (StatusCode::BAD_REQUEST, RequestId::new());
    let detail = "this port uses TLS: use https://";
    on_the_wire(status, "", &id, &problem(status, "not_tls", detail, Some(&id)))
}

fn on_the_wire(
    status: StatusCode,
    headers: &str,
    id: &RequestId,
    problem: &api::Problem,
) -> Vec<u8> {
    let body = serde_json::to_vec(problem).expect("a problem serializes to JSON");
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

/// The error for a refusal of the state machine.
pub(crate) fn refused(refusal: Refusal) -> Error {
    match refusal {
        Refusal::OtherClass => Error::invalid("other_class", "the object belongs to another class"),
        Refusal::KeyReused => Error::new(
            Kind::KeyReused,
            "idempotency_key_reused",
            "the idempotency key was used for another request; nothing was changed",
        ),
        Refusal::KeysFull => Error::new(
            Kind::StorageFull,
            "idempotency_keys_full",
            "this client has too many stored idempotency keys (idempotency.answers_max); nothing was \
             changed",
        ),
        Refusal::ImportOrder => Error::new(
            Kind::Conflict,
            "import_order",
            "the entry's day already has later entries: import the entries of a day in the order of \
             their timestamps and ids, before others are logged on that day",
        ),
        Refusal::ImportConflict => Error::new(
            Kind::Conflict,
            "import_conflict",
            "a different entry with this id and timestamp exists",
        ),
        Refusal::ImportExpired => {
            Error::invalid("import_expired", "the entry is older than the log's retention")
        }
        Refusal::ImportFuture => {
            Error::invalid("import_future", "the entry's timestamp is in the future")
        }
        Refusal::UnknownLimit => {
            Error::invalid("unknown_limit", "cost or amount has a name that none of the limits has")
        }
        Refusal::CostExceedsLimit => Error::invalid(
            "cost_exceeds_limit",
            "the cost exceeds the limit that applies, so it can never be admitted",
        ),
        Refusal::LimitsFull => Error::invalid(
            "too_many_limits",
            format!("an identifier can have counts under at most {} limits at a time", COUNTS_MAX),
        ),
        Refusal::OnlyReserved => Error::invalid(
            "only_reserved",
            "a concurrency limit requires POST /reserve, because a check is never released",
        ),
        Refusal::UnknownReservation => Error::new(
            Kind::NotFound,
            "unknown_reservation",
            "there is no such reservation; nothing was changed",
        ),
        Refusal::ReservationSettled => Error::new(
            Kind::Conflict,
            "reservation_settled",
            "the reservation is already settled; nothing was changed",
        ),
        Refusal::ReservationExpired => Error::new(
            Kind::Conflict,
            "reservation_expired",
            "the reservation has expired, or its count was reset: reserve again, with a new idempotency key",
        ),
        Refusal::ReservationsFull => Error::new(
            Kind::StorageFull,
            "reservations_full",
            "this client has too many open reservations; nothing was changed",
        ),
        Refusal::RevisionChanged => Error::new(
            Kind::Changed,
            "revision_changed",
            "the revision does not match If-Match; nothing was changed",
        ),
        Refusal::RetentionLocked => Error::new(
            Kind::Conflict,
            "retention_locked",
            "the retention is locked: it can only be lengthened; nothing was changed",
        ),
        Refusal::ExceptionsFull => Error::new(
            Kind::Conflict,
            "exceptions_full",
            format!(
                "at most {EXCEPTIONS_MAX} identifiers can have exceptions ({SWEEP_ROWS_MAX} before log \
                 version 3), and each at most {EXCEPTION_LAYERS_MAX} at a time"
            ),
        ),
        Refusal::ExceptionsLeft => Error::overloaded(
            "the exceptions of a deleted policy of this type are still being removed",
        ),
        Refusal::ClockDiffers => Error::new(
            Kind::Conflict,
            "clock_differs",
            "the cluster's clock is more than 15 minutes from this time: nothing was confirmed",
        ),
        Refusal::LegalHoldsFull => Error::new(
            Kind::Conflict,
            "holds_full",
            format!("there are already {} legal holds, which is the maximum", LEGAL_HOLDS_MAX),
        ),
        Refusal::LegalHoldNarrowed => Error::new(
            Kind::Conflict,
            "hold_exists",
            "a legal hold of this name is in force, and this one would release some of its entries: \
             use another name",
        ),
        Refusal::Held => Error::new(Kind::Conflict, "held", "a legal hold protects the entry"),
        Refusal::UnknownEntry => {
            Error::new(Kind::NotFound, "unknown_entry", "the entry expired in the meantime")
        }
        Refusal::PoliciesFull => Error::new(
            Kind::Conflict,
            "policies_full",
            format!("there are already {} policies, which is the maximum", POLICIES_MAX),
        ),
        Refusal::TokenExists => Error::new(
            Kind::Conflict,
            "token_exists",
            "an active token has this name: revoke it first, or choose another name",
        ),
        Refusal::TokenUsed => token_used(),
        Refusal::TokensFull => Error::new(
            Kind::Conflict,
            "tokens_full",
            format!("there are already {} tokens, which is the maximum", TOKENS_MAX),
        ),
        Refusal::ObjectFull => Error::new(
            Kind::StorageFull,
            "object_full",
            "the object would exceed its quota (quotas.object_bytes_max); nothing was changed, and what \
             it already holds still works",
        ),
        Refusal::ObjectsFull => Error::new(
            Kind::StorageFull,
            "objects_full",
            "the binding has reached its quota of objects (quotas.objects_max), and this object is new; \
             nothing was changed, and existing objects still work",
        ),
        _ => Error::internal(format!("unexpected refusal {refusal:?}")),
    }
}

/// The error for a request about another tenant than `own`, to which its token is bound. It is the same for any other.
pub(crate) fn other_tenant(own: &str) -> Error {
    let message = format!("the token is bound to the tenant {own:?}, and allows no other");
    Error::new(Kind::Forbidden, "tenant_not_allowed", message)
}

pub(crate) fn token_used() -> Error {
    let message = "this join token has already been used, or is from before a restore: get a new one from `tallykeep members join-token`";
    Error::new(Kind::Conflict, "token_used", message)
}
