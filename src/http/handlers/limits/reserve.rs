//! Reservations and atomic checks: `POST /reserve`, `/reservations/{reservation}`, and `POST /check/batch` with
//! `atomic`.
//!
//! A commit or a release needs no `Idempotency-Key`, because repeating it changes nothing: see
//! [`tallykeep_machine::limits::reservation`].

use axum::extract::State;
use axum::http::Uri;
use axum::response::IntoResponse;
use uuid::Uuid;

use tallykeep_api_types as api;
use tallykeep_api_types::AtomicDecision;
use tallykeep_machine::format::RESERVATION_KEPT_MS;
use tallykeep_machine::limits::reservation;
use tallykeep_machine::limits::reservation::{ReservationRecord, ReservedCounts};
use tallykeep_machine::{
    Check, CheckAll, Decision, IdempotencyKey, LimitDecision, NewReservation, Operation,
    OperationResult, Outcome, Rejection, Reservation, ReservationState, Reserve, Settle,
    Settlement, View,
};
use tallykeep_primitives::error::{Code, Error, Result};

use super::check;
use crate::base::body::Payload;
use crate::base::client_budget::ClientBudget;
use crate::base::error::{self, HttpResult, Problem};
use crate::base::response::json_response;
use crate::bounds::{ATOMIC_CHECKS_MAX, RESERVATION_TTL_MS_DEFAULT};
use crate::context::api::{Api, ApiState};
use crate::context::idempotency::mark_replayed;
use crate::context::scope::{ObjectScope, WriteRequest};
use crate::middleware::tail;

/// `POST /reserve`: counts an estimated cost like a check. A later commit sets the actual cost.
pub(crate) async fn reserve(
    State(api): ApiState,
    client_budget: ClientBudget,
    WriteRequest { scope, mut key, body }: WriteRequest,
) -> HttpResult {
    let api::Reserve { identifier, r#type, config, cost, checks, ttl_ms, on_expiry } =
        body.parse_strict()?;
    let invalid = |why: &str| Problem(Error::invalid_field(why));
    let has_more = r#type.is_some() || config.is_some() || cost.is_some();
    let (checks, is_single) = match (identifier, checks) {
        (Some(identifier), None) => {
            let one = api::Check { identifier, r#type, config, cost };
            (vec![check::build_check(&scope, one)?], true)
        }
        (None, Some(checks)) if !has_more => {
            (build_checks(&scope, checks.into_iter().map(Ok))?, false)
        }
        (None, None) => return Err(invalid("missing field `identifier`, or `checks`")),
        (_, Some(_)) => {
            let why = "checks: not allowed with identifier, type, config or cost";
            return Err(invalid(why));
        }
    };
    let reserve = Reserve {
        client: client_budget.client.to_bytes(),
        ttl_ms: ttl_ms.map_or(RESERVATION_TTL_MS_DEFAULT, |ttl_ms| ttl_ms.get()),
        on_expiry: on_expiry.unwrap_or_default(),
    };
    if let Some(key) = &mut key {
        // A later retry would return a reservation that has been removed.
        let kept_ms = reserve.ttl_ms + RESERVATION_KEPT_MS;
        key.ttl_ms = Some(key.ttl_ms.map_or(kept_ms, |ttl_ms| ttl_ms.min(kept_ms)));
    }
    let subjects = api.tail.capture_subjects(checks.iter().map(Some));
    let response = check_atomically(&api, key, checks, Some(reserve), is_single).await;
    Ok(tail::attach_subjects(subjects, response.into_response()))
}

/// Validates the checks of an atomic request, and builds their commands.
pub(crate) fn build_checks(
    scope: &ObjectScope,
    checks: impl ExactSizeIterator<Item = Result<api::Check>>,
) -> Result<Vec<Check>> {
    if !(1..=ATOMIC_CHECKS_MAX).contains(&checks.len()) {
        let why = format!("checks: expected 1 to {ATOMIC_CHECKS_MAX} that are counted together");
        return Err(Error::invalid_field(why));
    }
    let command = |(at, one): (usize, Result<api::Check>)| {
        one.and_then(|one| check::build_check(scope, one))
            .map_err(|error| with_check_index(at, error))
    };
    checks.enumerate().map(command).collect()
}

/// Prefixes an error's message with the index of the check that caused it.
fn with_check_index(index: usize, error: Error) -> Error {
    Error { message: format!("checks[{index}]: {}", error.message), ..error }
}

/// Counts all checks or none, and builds a response with the same status, headers and top-level fields as `/check`.
pub(crate) async fn check_atomically(
    api: &Api,
    key: Option<IdempotencyKey>,
    checks: Vec<Check>,
    reserve: Option<Reserve>,
    is_single: bool,
) -> HttpResult {
    let types: Vec<_> = checks.iter().map(check::policy_type).collect();
    let policies = check::read_policy_limits(api, checks.iter().collect()).await?;
    let operation = Operation::CheckAll(CheckAll { checks, reserve });
    let OperationResult { outcome, replayed } = api.proposer.execute(key, operation).await?;
    let (decisions, reservation) = match outcome {
        Outcome::CheckedAll { decisions, reservation } => (decisions, reservation),
        Outcome::CheckRejected { position, rejection } => {
            let at = position as usize;
            let error = match rejection {
                Rejection::NoPolicy => {
                    check::no_policy_error(types[at].as_deref().unwrap_or_default())
                }
                rejection => error::from_rejection(rejection),
            };
            return Err(Problem(if is_single { error } else { with_check_index(at, error) }));
        }
        other => return Err(Problem(error::from_outcome(&other))),
    };
    let deciding = LimitDecision::strictest(&decisions, |decision| &decision.limit_decision);
    let deciding = deciding.ok_or_else(|| Error::internal("an atomic check has no decision"))?;
    let is_allowed = deciding.limit_decision.allowed;
    let marks = decisions.iter().map(|decision| is_allowed && decision.would_deny);
    let would_deny = marks.clone().any(|would_deny| would_deny);
    let result = |decision: &Decision| check::to_check_result(decision, false);
    let shown = AtomicDecision {
        decision: api::Decision { would_deny, ..check::to_api_decision(deciding) },
        results: if is_single { Vec::new() } else { decisions.iter().map(result).collect() },
        policies,
        reservation: reservation.map(|NewReservation { id, expires_ms }| {
            to_api_reservation(id, Reservation { state: ReservationState::Active, expires_ms })
        }),
    };
    let mut response = json_response(&shown);
    tail::mark_would_deny(&mut response, marks);
    let response =
        check::with_limit_headers(api.standard_headers, response, deciding, &shown.decision)?;
    Ok(mark_replayed(response, replayed))
}

/// `GET /reservations/{reservation}`: returns the state of a reservation.
pub(crate) async fn show(State(api): ApiState, scope: ObjectScope, uri: Uri) -> HttpResult {
    let (id, namespace) = (authorize_reservation(&api, &scope, &uri).await?, scope.namespace.id());
    let object = scope.object.map(|object| object.id);
    let read = |view: &dyn View| reservation::find(view, namespace, object, &id);
    let record = api.cluster.read(read).await?.ok_or_else(unknown_reservation)?;
    let clock = api.cluster.progress().borrow().clock;
    let found = record.status(api.cluster.steady_ms(), &clock);
    Ok(json_response(&to_api_reservation(id, found)))
}

/// `POST /reservations/{reservation}/commit`: sets the actual cost of the request.
pub(crate) async fn commit(
    State(api): ApiState,
    scope: ObjectScope,
    uri: Uri,
    body: Payload,
) -> HttpResult {
    // Nothing is required, so the body may be missing.
    let cost = match body.bytes() {
        [] => None,
        // Ignoring a misspelled `cost` would irreversibly charge the reserved cost.
        _ => body.parse_strict::<api::Commit>()?.cost,
    };
    settle(&api, scope, &uri, Settlement::Commit { cost }).await
}

/// `POST /reservations/{reservation}/release`: refunds the whole reserved cost.
pub(crate) async fn release(State(api): ApiState, scope: ObjectScope, uri: Uri) -> HttpResult {
    settle(&api, scope, &uri, Settlement::Release).await
}

/// `POST /reservations/{reservation}/extend`: sets a new expiry time.
pub(crate) async fn extend_reservation(
    State(api): ApiState,
    scope: ObjectScope,
    uri: Uri,
    body: Payload,
) -> HttpResult {
    let api::Extend { ttl_ms } = body.parse_strict()?;
    settle(&api, scope, &uri, Settlement::Extend { ttl_ms: ttl_ms.get() }).await
}

async fn settle(api: &Api, scope: ObjectScope, uri: &Uri, settlement: Settlement) -> HttpResult {
    let (id, namespace) = (authorize_reservation(api, &scope, uri).await?, scope.namespace.id());
    let object = scope.object.map(|object| object.id);
    let settle =
        Settle { namespace, object, id, settlement, author: scope.restrictions.token_name() };
    match api.proposer.execute(None, Operation::Settle(settle)).await?.outcome {
        Outcome::Settled(reservation) => Ok(json_response(&to_api_reservation(id, reservation))),
        other => Err(Problem(error::from_outcome(&other))),
    }
}

/// Returns the reservation id in the URL path, if the request's token may access the reservation. The token that
/// created the reservation always may. Until the reservation is settled, so may a token with access to all its
/// limiters. Other tokens get the error for an unknown reservation.
async fn authorize_reservation(api: &Api, scope: &ObjectScope, uri: &Uri) -> Result<[u8; 16]> {
    let id = parse_id(uri)?;
    let (None, Some(own)) = (&scope.object, scope.restrictions.prefix_limited_client()) else {
        return Ok(id);
    };
    let find = |view: &dyn View| reservation::find(view, scope.namespace.id(), None, &id);
    // Client and limiters never change, so a record on this node is as good as the leader's.
    let record = match find(api.cluster.state()).map_err(Error::read_failed)? {
        None => api.cluster.read(find).await?,
        found => found,
    };
    let ReservationRecord { client, open, .. } = record.ok_or_else(unknown_reservation)?;
    let is_allowed =
        |part: &ReservedCounts| scope.restrictions.check_name(part.object.name.as_deref()).is_ok();
    let allows_all = open.is_some_and(|open| open.parts.iter().all(is_allowed));
    if own.to_bytes() == client || allows_all { Ok(id) } else { Err(unknown_reservation()) }
}

/// Parses the reservation id in the path. A malformed id is reported as an unknown reservation.
fn parse_id(uri: &Uri) -> Result<[u8; 16]> {
    let behind = uri.path().rsplit_once("/reservations/").map_or("", |(_, behind)| behind);
    let text = behind.split('/').next().unwrap_or_default();
    Uuid::try_parse(text).map(Uuid::into_bytes).map_err(|_| unknown_reservation())
}

fn unknown_reservation() -> Error {
    Code::UnknownReservation.into()
}

/// Converts a reservation of the state machine to its API representation.
fn to_api_reservation(id: [u8; 16], reservation: Reservation) -> api::Reservation {
    let Reservation { state, expires_ms } = reservation;
    let (state, cost) = match state {
        ReservationState::Active => (api::ReservationState::Open, None),
        ReservationState::Expired => (api::ReservationState::Expired, None),
        ReservationState::Committed { cost } => (api::ReservationState::Committed, cost),
        ReservationState::Released => (api::ReservationState::Released, None),
    };
    let reservation = Uuid::from_bytes(id).to_string();
    api::Reservation { reservation, state, expires_time: expires_ms, cost }
}
