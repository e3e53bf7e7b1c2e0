//! `/grants`: prepaid credits. A change needs no `Idempotency-Key`, because the grant's id makes it safe to repeat.

use axum::extract::State;

use tallykeep_api_types as api;
use tallykeep_machine::limits::billing::Account;
use tallykeep_machine::{ChangeGrant, GrantAction, NewGrant, Operation, Outcome, View};
use tallykeep_primitives::bounded::{Requests, TimeMs};

use crate::base::body::Payload;
use crate::base::error::{self, HttpResult};
use crate::base::parameters::IdentifierParameters;
use crate::base::response::json_response;
use crate::context::api::{Api, ApiState};
use crate::context::idempotency::mark_replayed;
use crate::context::scope::ObjectScope;

/// `GET /grants`: lists an identifier's grants that have credits left, and the credits that refunds have returned.
pub(crate) async fn list(
    State(api): ApiState,
    scope: ObjectScope,
    IdentifierParameters { r#type, identifier }: IdentifierParameters,
) -> HttpResult {
    let namespace = scope.allowed_limiter(Some(&r#type), &identifier)?.namespace;
    let read = |view: &dyn View| Account::load(view, namespace, &r#type, &identifier);
    let meters = api.cluster.read(read).await?.meters;
    let returned = meters.iter().filter(|meter| meter.returned > 0);
    let returned = returned.map(|meter| (meter.name().to_owned(), meter.returned)).collect();
    let mut grants: Vec<_> = meters.into_iter().flat_map(|meter| meter.grants).collect();
    // No tick may have removed an expired balance yet.
    grants.retain(|grant| grant.balance_at(api.cluster.now_ms()) > 0);
    Ok(json_response(&api::Grants { grants, returned }))
}

/// `POST /grants`: creates a grant, or returns the one with the same id.
pub(crate) async fn create(State(api): ApiState, scope: ObjectScope, body: Payload) -> HttpResult {
    let api::NewGrant { r#type, identifier, id, limit, amount, expires_time } =
        body.parse_strict()?;
    let expires_ms = expires_time.map(TimeMs::get);
    let new = NewGrant { limit: limit.into(), amount: amount.get(), expires_ms };
    change_grant(&api, &scope, [r#type, identifier, id].map(Into::into), GrantAction::Create(new))
        .await
}

/// `POST /grants/revoke`: revokes a grant, wholly or in part.
pub(crate) async fn revoke(State(api): ApiState, scope: ObjectScope, body: Payload) -> HttpResult {
    let api::Revocation { r#type, identifier, id, amount } = body.parse_strict()?;
    let action = GrantAction::Revoke { amount: amount.map_or(0, Requests::get) };
    change_grant(&api, &scope, [r#type, identifier, id].map(Into::into), action).await
}

async fn change_grant(
    api: &Api,
    scope: &ObjectScope,
    [type_, identifier, id]: [String; 3],
    action: GrantAction,
) -> HttpResult {
    let namespace = scope.allowed_limiter(Some(&type_), &identifier)?.namespace;
    let author = scope.restrictions.token_name();
    let change = ChangeGrant { namespace, type_, identifier, id, author, action };
    match api.proposer.execute(None, Operation::ChangeGrant(change)).await?.outcome {
        Outcome::Grant { grant, is_replay } => Ok(mark_replayed(json_response(&grant), is_replay)),
        other => Err(error::from_outcome(&other).into()),
    }
}
