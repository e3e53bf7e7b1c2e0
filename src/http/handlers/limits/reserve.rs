//! Reservations, and checks that are counted together: `POST /reserve`, `/reservations/{reservation}`, and
//! `POST /check/batch` with `atomic`.
//!
//! A commit or a release has no `Idempotency-Key`. To repeat it changes nothing: see [`tallykeep_machine::limits::reservation`].

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use uuid::Uuid;

use tallykeep_api_types as api;
use tallykeep_api_types::{CheckResult, Together};
use tallykeep_machine::format::RESERVATION_KEPT_MS;
use tallykeep_machine::limits::reservation;
use tallykeep_machine::limits::reservation::{Part, ReservationRecord};
use tallykeep_machine::{
    Answered, Check, CheckAll, Decision, IdempotencyKey, LimitDecision, NewReservation, Operation,
    Outcome, Refusal, ReservationState, Reserve, Settle, Settlement, View,
};
use tallykeep_primitives::error::{Code, Error, Result};

use super::check;
use crate::base::body::Payload;
use crate::base::client_budget::ClientBudget;
use crate::base::error::{self, Problem};
use crate::base::response::json_response;
use crate::bounds::{ATOMIC_CHECKS_MAX, RESERVATION_TTL_MS_DEFAULT};
use crate::context::api::Api;
use crate::context::idempotency::{KeyHeader, mark};
use crate::context::place::Place;
use crate::middleware::tail;

/// `POST /reserve`: counts like a check. The real cost is set later.
pub(crate) async fn reserve(
    State(api): State<Arc<Api>>,
    place: Place,
    header: KeyHeader,
    client_budget: ClientBudget,
    body: Payload,
) -> Result<Response, Problem> {
    let mut key = header.key(|| place.scope(), &body);
    let api::Reserve { identifier, r#type, config, cost, checks, ttl_ms, on_expiry } =
        body.read_exactly()?;
    let invalid = |why: &str| Problem(Error::invalid_field(why));
    let has_more = r#type.is_some() || config.is_some() || cost.is_some();
    let (checks, is_single) = match (identifier, checks) {
        (Some(identifier), None) => {
            let one = api::Check { identifier, r#type, config, cost };
            (vec![check::command(&place, one)?], true)
        }
        (None, Some(checks)) if !has_more => (commands(&place, checks.into_iter().map(Ok))?, false),
        (None, None) => return Err(invalid("missing field `identifier`, or `checks`")),
        (_, Some(_)) => {
            let why = "checks: not allowed with identifier, type, config or cost";
            return Err(invalid(why));
        }
    };
    let reserve = Reserve {
        client: client_budget.client.bytes(),
        ttl_ms: ttl_ms.map_or(RESERVATION_TTL_MS_DEFAULT, |ttl_ms| ttl_ms.get()),
        on_expiry: on_expiry.unwrap_or_default(),
    };
    if let Some(key) = &mut key {
        // A later retry would get a reservation that is forgotten.
        let kept_ms = reserve.ttl_ms + RESERVATION_KEPT_MS;
        key.ttl_ms = Some(key.ttl_ms.map_or(kept_ms, |ttl_ms| ttl_ms.min(kept_ms)));
    }
    let subjects = api.tail.subjects(checks.iter().map(Some));
    let answer = together(&api, key, checks, Some(reserve), is_single).await;
    Ok(tail::about(subjects, answer.into_response()))
}

/// The commands for checks that are counted together.
pub(crate) fn commands(
    place: &Place,
    checks: impl ExactSizeIterator<Item = Result<api::Check>>,
) -> Result<Vec<Check>> {
    if !(1..=ATOMIC_CHECKS_MAX).contains(&checks.len()) {
        let why = format!("checks: expected 1 to {ATOMIC_CHECKS_MAX} that are counted together");
        return Err(Error::invalid_field(why));
    }
    let command = |(at, one): (usize, Result<api::Check>)| {
        one.and_then(|one| check::command(place, one)).map_err(|error| of_check(at, error))
    };
    checks.enumerate().map(command).collect()
}

/// The error of one of several checks, which stops all.
fn of_check(at: usize, error: Error) -> Error {
    Error { message: format!("checks[{at}]: {}", error.message), ..error }
}

/// Counts all checks or none, and answers like a single check.
pub(crate) async fn together(
    api: &Api,
    key: Option<IdempotencyKey>,
    checks: Vec<Check>,
    reserve: Option<Reserve>,
    is_single: bool,
) -> Result<Response, Problem> {
    let types: Vec<_> = checks.iter().map(check::policy_of).collect();
    let policies = check::policies(api, checks.iter().collect()).await?;
    let operation = Operation::CheckAll(CheckAll { checks, reserve });
    let Answered { outcome, replayed } = api.proposer.execute(key, operation).await?;
    let (decisions, reservation) = match outcome {
        Outcome::CheckedAll { decisions, reservation } => (decisions, reservation),
        Outcome::CheckRefused { position, refusal } => {
            let at = position as usize;
            let error = match refusal {
                Refusal::NoPolicy => check::no_policy(types[at].as_deref().unwrap_or_default()),
                refusal => error::refused(refusal),
            };
            return Err(Problem(if is_single { error } else { of_check(at, error) }));
        }
        other => return Err(Problem(error::unexpected(&other))),
    };
    let deciding = LimitDecision::deciding(&decisions, |decision| &decision.limit_decision);
    let result =
        |one: &Decision| CheckResult::decided(one.limit_decision.limit, check::shown(one), false);
    let shown = Together {
        decision: check::shown(deciding),
        results: if is_single { Vec::new() } else { decisions.iter().map(result).collect() },
        policies,
        reservation: reservation.map(|NewReservation { id, expires_ms }| {
            shown(id, tallykeep_machine::Reservation { state: ReservationState::Held, expires_ms })
        }),
    };
    let response = json_response(&shown);
    let response = check::with_headers(api.standard_headers, response, deciding, &shown.decision)?;
    Ok(mark(response, replayed))
}

/// `GET /reservations/{reservation}`.
pub(crate) async fn show(
    State(api): State<Arc<Api>>,
    place: Place,
    uri: Uri,
) -> Result<Response, Problem> {
    let (id, namespace) = (allowed_id(&api, &place, &uri).await?, place.namespace.id());
    let object = place.object.map(|object| object.id);
    let read = |view: &dyn View| {
        let clock = api.cluster.progress().borrow().clock;
        reservation::show(view, namespace, object, &id, api.cluster.steady_ms(), &clock)
    };
    let found = api.cluster.read(read).await?.ok_or_else(unknown)?;
    Ok(json_response(&shown(id, found)))
}

/// `POST /reservations/{reservation}/commit`: sets what the request has really cost.
pub(crate) async fn commit(
    State(api): State<Arc<Api>>,
    place: Place,
    uri: Uri,
    body: Payload,
) -> Result<Response, Problem> {
    // Nothing is required, so the body may be missing.
    let cost = match body.bytes() {
        [] => None,
        // A misspelt `cost` would charge what was reserved, for good.
        _ => body.read_exactly::<api::Commit>()?.cost,
    };
    settle(&api, place, &uri, Settlement::Commit { cost }).await
}

/// `POST /reservations/{reservation}/release`: gives everything back.
pub(crate) async fn release(
    State(api): State<Arc<Api>>,
    place: Place,
    uri: Uri,
) -> Result<Response, Problem> {
    settle(&api, place, &uri, Settlement::Release).await
}

/// `POST /reservations/{reservation}/extend`.
pub(crate) async fn extend(
    State(api): State<Arc<Api>>,
    place: Place,
    uri: Uri,
    body: Payload,
) -> Result<Response, Problem> {
    let api::Extend { ttl_ms } = body.read_exactly()?;
    settle(&api, place, &uri, Settlement::Extend { ttl_ms: ttl_ms.get() }).await
}

async fn settle(
    api: &Api,
    place: Place,
    uri: &Uri,
    settlement: Settlement,
) -> Result<Response, Problem> {
    let (id, namespace) = (allowed_id(api, &place, uri).await?, place.namespace.id());
    let object = place.object.map(|object| object.id);
    let settle = Settle { namespace, object, id, settlement };
    match api.proposer.execute(None, Operation::Settle(settle)).await?.outcome {
        Outcome::Settled(reservation) => Ok(json_response(&shown(id, reservation))),
        other => Err(Problem(error::unexpected(&other))),
    }
}

/// The id in the path, if the request's token has made that reservation or allows all its limiters, which are known until it
/// is settled. For another token it does not exist.
async fn allowed_id(api: &Api, place: &Place, uri: &Uri) -> Result<[u8; 16]> {
    let id = id(uri)?;
    let (None, Some(own)) = (&place.object, place.restrictions.client_with_prefixes()) else {
        return Ok(id);
    };
    let find = |view: &dyn View| reservation::find(view, place.namespace.id(), None, &id);
    // Client and limiters never change, so a record on this node is as good as the leader's.
    let record = match find(api.cluster.state()).map_err(Error::unreadable)? {
        None => api.cluster.read(find).await?,
        found => found,
    };
    let ReservationRecord { client, open, .. } = record.ok_or_else(unknown)?;
    let is_allowed =
        |part: &Part| place.restrictions.check_name(part.object.name.as_deref()).is_ok();
    let allows_all = open.is_some_and(|open| open.parts.iter().all(is_allowed));
    if own.bytes() == client || allows_all { Ok(id) } else { Err(unknown()) }
}

/// The id in the path. A text that is no id is one that no reservation has.
fn id(uri: &Uri) -> Result<[u8; 16]> {
    let behind = uri.path().rsplit_once("/reservations/").map_or("", |(_, behind)| behind);
    let text = behind.split('/').next().unwrap_or_default();
    Uuid::try_parse(text).map(Uuid::into_bytes).map_err(|_| unknown())
}

fn unknown() -> Error {
    Code::UnknownReservation.into()
}

/// A reservation as clients see it.
fn shown(id: [u8; 16], reservation: tallykeep_machine::Reservation) -> api::Reservation {
    let tallykeep_machine::Reservation { state, expires_ms } = reservation;
    let (state, cost) = match state {
        ReservationState::Held => (api::ReservationState::Held, None),
        ReservationState::Expired => (api::ReservationState::Expired, None),
        ReservationState::Committed { cost } => (api::ReservationState::Committed, cost),
        ReservationState::Released => (api::ReservationState::Released, None),
    };
    let reservation = Uuid::from_bytes(id).to_string();
    api::Reservation { reservation, state, expires_time: expires_ms, cost }
}
