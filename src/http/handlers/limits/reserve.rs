//! Reservations and atomic checks: `POST /reserve`, `/reservations/{reservation}`, `/reserve/batch`, `/settle/batch`,
//! and `/check/batch` with `atomic`. Batches work as in [`batch`].
//!
//! A commit or a release needs no `Idempotency-Key`, because repeating it changes nothing: see
//! [`tallykeep_machine::limits::reservation`].

use std::collections::BTreeSet;

use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use uuid::Uuid;

use tallykeep_api_types as api;
use tallykeep_api_types::{
    AtomicDecision, JsonObject, ReserveResult, SettleResult, SettlementAction,
};
use tallykeep_machine::limits::reservation;
use tallykeep_machine::limits::reservation::{ReservationRecord, ReservedCounts};
use tallykeep_machine::{
    Check, CheckAll, Decision, IdempotencyKey, LimitDecision, NewEntry, NewReservation, Operation,
    OperationResult, Outcome, Rejection, Reservation, ReservationState, Reserve, Settle,
    Settlement, View,
};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_propose::count_invalid_checks;
use tallykeep_runtime::deadline;

use super::check::{self, ResponseForm};
use super::fallback;
use super::rejections::{self, format_names};
use crate::base::body::Payload;
use crate::base::budget::Client;
use crate::base::error::{self, HttpResult, Problem};
use crate::base::response::{json_response, raw_json_response};
use crate::bounds::{ATOMIC_CHECKS_MAX, RESERVATION_TTL_MS_DEFAULT};
use crate::context::api::{Api, ApiState, ClientApi};
use crate::context::batch::{Batch, BatchItem, BatchRequest};
use crate::context::idempotency::mark_replayed;
use crate::context::scope::{ObjectScope, WriteRequest};
use crate::handlers::batch;
use crate::middleware::tail::{self, Subject};

impl BatchItem for api::Reserve {
    const LIST: &str = "reservations";
    type Body<'de, I: Deserialize<'de>> = api::ReserveBatch<I>;
}

impl BatchItem for api::Settlement {
    const LIST: &str = "settlements";
    type Body<'de, I: Deserialize<'de>> = api::SettleBatch<I>;
}

/// `POST /reserve`: counts an estimated cost like a check. A later commit sets the actual cost.
pub(crate) async fn reserve(
    api: ClientApi,
    WriteRequest { scope, key, body }: WriteRequest,
) -> HttpResult {
    let built = body.parse_strict().and_then(|body| build_reservation(&scope, api.client, body));
    let (all, is_single) = built.inspect_err(|_| count_invalid_checks(1))?;
    Ok(check_atomically(&api, key, all, is_single).await)
}

/// `POST /reserve/batch`: makes several reservations, independently.
pub(crate) async fn reserve_batch(api: ClientApi, request: BatchRequest) -> HttpResult {
    let (_, Batch { items, keys, .. }) =
        request.parse(|scope, reserve, _| build_reservation(scope, api.client, reserve))?;
    count_invalid_checks(items.iter().filter(|item| item.is_err()).count());
    let checks = items.iter().flatten().flat_map(|(all, _)| &all.checks);
    let policies = fallback::read_policy_limits(&api, checks.collect()).await?;
    let requests = items.iter().map(|item| match item {
        Ok((all, is_single)) => AtomicRequest::new(&api, &all.checks, *is_single),
        Err(_) => {
            let subjects = api.tail.capture_subjects([None].into_iter());
            AtomicRequest { is_single: true, subjects }
        }
    });
    let mut requests: Vec<_> = requests.collect();
    let operations = items.into_iter().map(|item| item.map(|(all, _)| Operation::CheckAll(all)));
    let mut undescribed = requests.iter_mut();
    let results = batch::execute_and_describe(&api, keys, operations.collect(), |item| {
        let request = undescribed.next().expect("a request for each item");
        let decided = item.and_then(|(OperationResult { outcome, replayed }, operation)| {
            if let Outcome::ReservationExpired { id } = outcome {
                let mut problem = error::to_item_problem(&error::from_outcome(&outcome));
                problem.expired_reservation = Some(Uuid::from_bytes(id).to_string());
                return Ok(ReserveResult::Failed(problem));
            }
            let AtomicRequest { is_single, subjects } = request;
            let (decision, Decision { limit_decision, .. }) =
                describe_atomic(&api, subjects, operation, outcome, *is_single)?;
            let status = if limit_decision.allowed { 200 } else { 429 };
            Ok(ReserveResult::Decided { status, limit: limit_decision.limit, decision, replayed })
        });
        let result =
            decided.unwrap_or_else(|error| ReserveResult::Failed(error::to_item_problem(&error)));
        let (ReserveResult::Decided { status, .. }
        | ReserveResult::Failed(api::Problem { status, .. })) = result;
        request.subjects.iter_mut().for_each(|subject| subject.status = Some(status));
        result
    });
    let response =
        raw_json_response(api::ReserveResults { results: results.await?, policies }.to_json());
    Ok(tail::attach_subjects(requests.into_iter().flat_map(|request| request.subjects), response))
}

/// Validates a reservation, and builds its command. Also returns whether it is a single check rather than `checks`.
fn build_reservation(
    scope: &ObjectScope,
    client: Client,
    body: api::Reserve,
) -> Result<(CheckAll, bool)> {
    let api::Reserve { identifier, r#type, config, cost, checks, ttl_ms, on_expiry } = body;
    let has_more = r#type.is_some() || config.is_some() || cost.is_some();
    let (checks, is_single) = match (identifier, checks) {
        (Some(identifier), None) => {
            let one = api::Check {
                identifier,
                r#type,
                config,
                cost,
                strict: true,
                entry: None,
                entry_binding: None,
            };
            (vec![check::build_check(scope, one)?], true)
        }
        (None, Some(checks)) if checks.iter().any(|check| check.entry.is_some()) => {
            return Err(Error::invalid_field(
                "entry: a reservation bills nothing, so give it to the commit",
            ));
        }
        (None, Some(checks)) if !has_more => (build_checks(scope, checks)?, false),
        (None, None) => {
            return Err(Error::invalid_field("missing field `identifier`, or `checks`"));
        }
        (_, Some(_)) => {
            let why = "checks: not allowed with identifier, type, config or cost";
            return Err(Error::invalid_field(why));
        }
    };
    let reserve = Reserve {
        client: client.to_bytes(),
        ttl_ms: ttl_ms.map_or(RESERVATION_TTL_MS_DEFAULT, |ttl_ms| ttl_ms.get()),
        on_expiry: on_expiry.unwrap_or_default(),
    };
    Ok((CheckAll { checks, reserve: Some(reserve) }, is_single))
}

/// Validates the checks of an atomic request, and builds their commands.
pub(crate) fn build_checks(scope: &ObjectScope, checks: Vec<api::Check>) -> Result<Vec<Check>> {
    let build = |one| check::build_check(scope, api::Check { strict: true, ..one });
    collect_checks(checks.into_iter().map(build))
}

/// Collects the checks of an atomic request, which fails if any of them is invalid.
pub(crate) fn collect_checks<T>(
    checks: impl ExactSizeIterator<Item = Result<T>>,
) -> Result<Vec<T>> {
    if !(1..=ATOMIC_CHECKS_MAX).contains(&checks.len()) {
        let why = format!("checks: expected 1 to {ATOMIC_CHECKS_MAX} that are counted together");
        return Err(Error::invalid_field(why));
    }
    checks.enumerate().map(|(at, one)| one.map_err(|error| with_check_index(at, error))).collect()
}

/// Prefixes an error's message with the index of the check that caused it.
fn with_check_index(index: usize, error: Error) -> Error {
    Error { message: format!("checks[{index}]: {}", error.message), ..error }
}

/// What the response to an atomic request needs to know about its checks.
struct AtomicRequest {
    /// Whether the request is a single check rather than a list.
    is_single: bool,
    subjects: Vec<Subject>,
}

impl AtomicRequest {
    fn new(api: &Api, checks: &[Check], is_single: bool) -> Self {
        let subjects = api.tail.capture_subjects(checks.iter().map(Some));
        Self { is_single, subjects }
    }
}

/// Converts the outcome of an atomic batch to its result as an item of another batch.
pub(crate) fn to_atomic_result(
    api: &Api,
    subjects: &mut [Subject],
    operation: &Operation,
    OperationResult { outcome, replayed }: OperationResult,
) -> api::CheckResult {
    match describe_atomic(api, subjects, operation, outcome, false) {
        Ok((AtomicDecision { decision, results, .. }, deciding)) => {
            let LimitDecision { allowed, limit, .. } = deciding.limit_decision;
            let status = if allowed { 200 } else { 429 };
            api::CheckResult::Decided { status, limit, decision, results, replayed }
        }
        Err(error) => api::CheckResult::Failed(error::to_item_problem(&error)),
    }
}

/// Returns the body for an atomic request's outcome, without `policies`, and the decision of its most restrictive check.
fn describe_atomic(
    api: &Api,
    subjects: &mut [Subject],
    operation: &Operation,
    outcome: Outcome,
    is_single: bool,
) -> Result<(AtomicDecision, Decision)> {
    let (decisions, reservation) = match outcome {
        Outcome::CheckedAll { decisions, reservation } => (decisions, reservation),
        Outcome::CheckRejected { position, rejection } => {
            let at = position as usize;
            let error = rejections::explain_check(api, operation, at, rejection);
            return Err(if is_single { error } else { with_check_index(at, error) });
        }
        other => return Err(error::from_outcome(&other)),
    };
    tail::record_decisions(subjects, &decisions);
    let deciding = LimitDecision::strictest(&decisions, |decision| &decision.limit_decision);
    let deciding = deciding.ok_or_else(|| Error::internal("an atomic check has no decision"))?;
    let would_deny = deciding.limit_decision.allowed && decisions.iter().any(|one| one.would_deny);
    let results = if is_single {
        Vec::new()
    } else {
        decisions.iter().map(|decision| check::to_check_result(decision, false)).collect()
    };
    let mut decision = api::Decision { would_deny, ..check::to_api_decision(deciding) };
    // The check with the longest wait need not have the first reason.
    decision.limit_decision.reason =
        decisions.iter().filter_map(|one| one.limit_decision.reason).min();
    let shown = AtomicDecision {
        decision,
        results,
        policies: Vec::new(),
        reservation: reservation.map(|NewReservation { id, expires_ms }| {
            to_api_reservation(id, Reservation { state: ReservationState::Active, expires_ms })
        }),
    };
    Ok((shown, deciding.clone()))
}

/// Counts all checks or none, and builds a response with the same status, headers and top-level fields as `/check`.
pub(crate) async fn check_atomically(
    api: &Api,
    key: Option<IdempotencyKey>,
    all: CheckAll,
    is_single: bool,
) -> Response {
    let mut request = AtomicRequest::new(api, &all.checks, is_single);
    let respond = async {
        let policies = fallback::read_policy_limits(api, all.checks.iter().collect()).await?;
        let (executed, proposed) =
            api.proposer.execute_and_keep(key, Operation::CheckAll(all)).await?;
        let (shown, deciding) = describe_atomic(
            api,
            &mut request.subjects,
            &proposed.operations()[0],
            executed.outcome,
            is_single,
        )?;
        let shown = AtomicDecision { policies, ..shown };
        let standard = api.standard_headers;
        let response = raw_json_response(shown.to_json());
        let response = check::with_limit_headers(standard, response, &deciding, &shown.decision)?;
        Ok::<_, Problem>(mark_replayed(response, executed.replayed))
    };
    let response = respond.await.into_response();
    tail::attach_subjects(request.subjects, response)
}

/// `GET /reservations/{reservation}`: returns the state of a reservation.
pub(crate) async fn show(State(api): ApiState, scope: ObjectScope, uri: Uri) -> HttpResult {
    let id = authorize_path(&api, &scope, &uri).await?;
    let namespace = scope.namespace.id();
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
    let api::Commit { cost, failed, entry, entry_binding } = match body.bytes() {
        [] => api::Commit::default(),
        // Ignoring a misspelled `cost` would irreversibly charge the reserved cost.
        _ => body.parse_strict()?,
    };
    let id = authorize_path(&api, &scope, &uri).await?;
    let settlement = Settlement::Commit { cost, is_failed: failed };
    let entry = scope.build_entry("commit", entry, entry_binding)?;
    let operation = build_settlement(&scope, id, settlement.clone(), entry);
    let outcome = api.proposer.execute(None, operation).await?.outcome;
    if is_unknown_limit(&outcome) {
        api.cluster.reads().barrier(deadline::current()).await?;
        let (error, unknown_limits) = explain_unknown_limits(&api, &scope, &id, &settlement);
        return Ok(Problem(error).into_response_with(unknown_limits));
    }
    Ok(json_response(&to_settled(id, outcome)?))
}

fn is_unknown_limit(outcome: &Outcome) -> bool {
    *outcome == Outcome::Rejected(Rejection::UnknownLimit)
}

/// Returns the error for a commit whose cost names limits that were not reserved, and those names, so that the client can
/// commit the rest. The caller must have passed a read barrier, because this node may not have stored the reservation yet.
fn explain_unknown_limits(
    api: &Api,
    scope: &ObjectScope,
    id: &[u8; 16],
    settlement: &Settlement,
) -> (Error, Vec<String>) {
    let open = match reservation::find(api.cluster.state(), scope.namespace.id(), None, id) {
        Ok(record) => record.and_then(|record| record.open),
        Err(error) => return (Error::read_failed(error), Vec::new()),
    };
    let (Some(mut open), Settlement::Commit { cost: Some(cost), .. }) = (open, settlement) else {
        return (Code::UnknownLimit.into(), Vec::new());
    };
    if let Err(error) =
        open.include_unreserved_limits(api.cluster.state(), cost, api.cluster.now_ms())
    {
        return (Error::read_failed(error), Vec::new());
    }
    let unknown = Vec::from_iter(open.list_unreserved_limits(cost).cloned());
    let message = format!(
        "the cost names {}, but the reservation includes only these named limits: {}. Correct the name. If several checks \
         have a metered limit of that name, reserve it in the one to bill, if only with a cost of 0",
        format_names(&unknown),
        format_names(BTreeSet::from_iter(open.list_limit_names())),
    );
    (Error::new(Code::UnknownLimit, message), unknown)
}

/// `POST /reservations/{reservation}/release`: refunds the whole reserved cost.
pub(crate) async fn release(
    State(api): ApiState,
    scope: ObjectScope,
    uri: Uri,
    body: Payload,
) -> HttpResult {
    reject_fields(body)?;
    Ok(json_response(&settle(&api, scope, &uri, Settlement::Release).await?))
}

/// `DELETE /reservations/{reservation}`: releases a reservation for support, and records that in the usage log.
pub(crate) async fn cancel(State(api): ApiState, scope: ObjectScope, uri: Uri) -> HttpResult {
    Ok(json_response(&settle(&api, scope, &uri, Settlement::Cancel).await?))
}

/// Accepts only an empty body or an empty object, because a caller that sends a `cost` expects it to have an effect.
fn reject_fields(body: Payload) -> Result<()> {
    #[derive(Deserialize)]
    struct NoFields {}

    if !body.bytes().is_empty() {
        body.parse_strict::<NoFields>()?;
    }
    Ok(())
}

/// `POST /reservations/{reservation}/extend`: sets a new expiry time, or renews the original ttl.
pub(crate) async fn extend_reservation(
    State(api): ApiState,
    scope: ObjectScope,
    uri: Uri,
    body: Payload,
) -> HttpResult {
    let api::Extend { ttl_ms } = body.parse_strict()?;
    let settlement = Settlement::Extend { ttl_ms: ttl_ms.map(|ttl_ms| ttl_ms.get()) };
    let extended = settle(&api, scope, &uri, settlement).await?;
    Ok(build_extension_response(&api, extended))
}

/// `POST /reservations/{reservation}/confirm`: renews a reservation or, if it has expired, decides it again.
pub(crate) async fn confirm(
    State(api): ApiState,
    scope: ObjectScope,
    uri: Uri,
    body: Payload,
) -> HttpResult {
    reject_fields(body)?;
    let id = authorize_path(&api, &scope, &uri).await?;
    let operation = build_settlement(&scope, id, Settlement::Confirm, None);
    match api.proposer.execute(None, operation).await?.outcome {
        Outcome::Checked(denial) => {
            check::decision_response(api.standard_headers, &denial, ResponseForm::Full)
        }
        outcome => Ok(build_extension_response(&api, to_settled(id, outcome)?)),
    }
}

fn build_extension_response(api: &Api, reservation: api::Reservation) -> Response {
    let expires_in_ms = Some(reservation.expires_time.saturating_sub(api.cluster.now_ms()));
    json_response(&api::Reservation { expires_in_ms, ..reservation })
}

/// `POST /settle/batch`: commits or releases several reservations, independently.
pub(crate) async fn settle_batch(State(api): ApiState, request: BatchRequest) -> HttpResult {
    let (scope, Batch { items, keys, .. }) =
        request.parse(|scope, item, _| validate_settlement(scope, item))?;
    let ids: Vec<_> = items.iter().flatten().map(|(id, ..)| *id).collect();
    let hidden = find_hidden(&api, &scope, &ids).await?;
    let operations = items.iter().cloned().map(|item| match item? {
        (id, ..) if hidden.contains(&id) => Err(unknown_reservation()),
        (id, settlement, entry) => Ok(build_settlement(&scope, id, settlement, entry)),
    });
    let executed = batch::execute_batch(&api, keys, operations.collect()).await?;
    if executed.iter().flatten().any(|result| is_unknown_limit(&result.outcome)) {
        // The other items have been applied, so the error must not say that nothing was changed.
        let barrier = api.cluster.reads().barrier(deadline::current()).await;
        barrier.map_err(|_| Error::unknown_outcome())?;
    }
    let results = items.into_iter().zip(executed).map(|(item, result)| {
        let settled = item.and_then(|(id, settlement, _)| {
            let outcome = result?.outcome;
            if is_unknown_limit(&outcome) {
                let (error, unknown_limits) =
                    explain_unknown_limits(&api, &scope, &id, &settlement);
                let problem = api::Problem { unknown_limits, ..error::to_item_problem(&error) };
                return Ok(SettleResult::Failed(problem));
            }
            Ok(SettleResult::Settled { status: 200, reservation: to_settled(id, outcome)? })
        });
        settled.unwrap_or_else(|error| SettleResult::Failed(error::to_item_problem(&error)))
    });
    Ok(json_response(&api::Results { results: results.collect() }))
}

/// Validates an item of `/settle/batch`, and returns the reservation's id with the settlement and its entry.
fn validate_settlement(
    scope: &ObjectScope,
    item: api::Settlement,
) -> Result<([u8; 16], Settlement, Option<Box<NewEntry>>)> {
    let api::Settlement { reservation, action, cost, failed, entry, entry_binding } = item;
    let settlement = match action {
        SettlementAction::Commit => Settlement::Commit { cost, is_failed: failed },
        SettlementAction::Release if cost.is_none() && entry.is_none() && !failed => {
            Settlement::Release
        }
        SettlementAction::Release => {
            let field = if failed { "failed" } else { cost.map_or("entry", |_| "cost") };
            let message = format!("{field}: not allowed with the action release");
            return Err(Error::invalid_field(message));
        }
    };
    Ok((parse_id(&reservation)?, settlement, scope.build_entry("commit", entry, entry_binding)?))
}

async fn settle(
    api: &Api,
    scope: ObjectScope,
    uri: &Uri,
    settlement: Settlement,
) -> Result<api::Reservation> {
    let id = authorize_path(api, &scope, uri).await?;
    let executed =
        api.proposer.execute(None, build_settlement(&scope, id, settlement, None)).await?;
    to_settled(id, executed.outcome)
}

fn build_settlement(
    scope: &ObjectScope,
    id: [u8; 16],
    settlement: Settlement,
    entry: Option<Box<NewEntry>>,
) -> Operation {
    let namespace = scope.namespace.id();
    let author = scope.restrictions.token_name();
    let object = scope.object.as_ref().map(|object| object.id);
    Operation::Settle(Settle { namespace, object, id, settlement, author, entry })
}

fn to_settled(id: [u8; 16], outcome: Outcome) -> Result<api::Reservation> {
    match outcome {
        Outcome::Settled(reservation) => Ok(to_api_reservation(id, reservation)),
        other => Err(error::from_outcome(&other)),
    }
}

/// Returns the reservation id in the URL path, if the request's token may access the reservation.
async fn authorize_path(api: &Api, scope: &ObjectScope, uri: &Uri) -> Result<[u8; 16]> {
    let behind = uri.path().rsplit_once("/reservations/").map_or("", |(_, behind)| behind);
    let id = parse_id(behind.split('/').next().unwrap_or_default())?;
    let hidden = find_hidden(api, scope, &[id]).await?;
    if hidden.is_empty() { Ok(id) } else { Err(unknown_reservation()) }
}

/// Returns the `ids` that the request's token may not access. The token that created a reservation always may. Until
/// the reservation is settled, so may a token with access to all its limiters. To other tokens it is unknown.
async fn find_hidden(
    api: &Api,
    scope: &ObjectScope,
    ids: &[[u8; 16]],
) -> Result<BTreeSet<[u8; 16]>> {
    if scope.object.is_some() {
        return Ok(BTreeSet::new());
    }
    let Some(own) = scope.restrictions.prefix_limited_client() else {
        return Ok(BTreeSet::new());
    };
    let find_all = || {
        let find = |id| reservation::find(api.cluster.state(), scope.namespace.id(), None, id);
        ids.iter().map(find).collect::<Result<Vec<_>, _>>().map_err(Error::read_failed)
    };
    // Client and limiters never change, so a record on this node is as good as the leader's.
    let mut records = find_all()?;
    if records.contains(&None) {
        api.cluster.reads().barrier(deadline::current()).await?;
        records = find_all()?;
    }
    let allows_part =
        |part: &ReservedCounts| scope.restrictions.check_name(part.object.name.as_deref()).is_ok();
    let allows = |ReservationRecord { client, open, .. }| {
        own.to_bytes() == client || open.is_some_and(|open| open.parts.iter().all(allows_part))
    };
    let hidden = |(id, record): (&_, Option<_>)| (!record.is_some_and(allows)).then_some(*id);
    Ok(ids.iter().zip(records).filter_map(hidden).collect())
}

/// Parses a reservation id. A malformed id is reported as an unknown reservation.
fn parse_id(text: &str) -> Result<[u8; 16]> {
    Uuid::try_parse(text).map(Uuid::into_bytes).map_err(|_| unknown_reservation())
}

fn unknown_reservation() -> Error {
    Code::UnknownReservation.into()
}

/// Converts a reservation of the state machine to its API representation.
fn to_api_reservation(id: [u8; 16], reservation: Reservation) -> api::Reservation {
    let Reservation { state, expires_ms } = reservation;
    let failed = matches!(state, ReservationState::Committed { is_failed: true, .. });
    let (state, cost) = match state {
        ReservationState::Active => (api::ReservationState::Open, None),
        ReservationState::Expired => (api::ReservationState::Expired, None),
        ReservationState::Committed { cost, .. } => (api::ReservationState::Committed, cost),
        ReservationState::Released => (api::ReservationState::Released, None),
    };
    let reservation = Uuid::from_bytes(id).to_string();
    api::Reservation {
        reservation,
        state,
        expires_time: expires_ms,
        expires_in_ms: None,
        cost,
        failed,
    }
}
