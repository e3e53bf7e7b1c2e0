//! `/terms`: an identifier's plan, overrides, block and billing period. A change needs no `Idempotency-Key`, because it
//! states the new value of each term that it touches.

use axum::extract::State;

use tallykeep_api_types::{IdentifierTerms, TermsResponse};
use tallykeep_machine::limits::limiter::Rule;
use tallykeep_machine::{NamespaceId, Operation, Outcome, SetTerms, View};
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::limit::{Limit, validate_anchor_time};
use tallykeep_primitives::scopes::Scopes;
use tallykeep_primitives::terms::{Term, TermsChange};

use super::envoy;
use crate::base::body::Payload;
use crate::base::error::{self, HttpResult};
use crate::base::parameters::IdentifierParameters;
use crate::base::response::json_response;
use crate::context::api::{Api, ApiState};
use crate::context::scope::ObjectScope;

/// `GET /terms`: returns an identifier's terms, and the limits that result from them.
pub(crate) async fn show(
    State(api): ApiState,
    scope: ObjectScope,
    IdentifierParameters { r#type, identifier }: IdentifierParameters,
) -> HttpResult {
    let namespace = scope.allowed_limiter(Some(&r#type), &identifier)?.namespace;
    let mut response = read_terms(&api, namespace, &r#type, &identifier).await?;
    let mismatch = envoy::find_identifier_mismatch(&api, namespace, &r#type, &identifier).await?;
    response.warning = mismatch.map(|mismatch| mismatch.reason);
    Ok(json_response(&response))
}

/// `POST /terms`: sets or removes terms of an identifier, and returns all its terms.
pub(crate) async fn change(State(api): ApiState, scope: ObjectScope, body: Payload) -> HttpResult {
    let change: TermsChange = body.parse_strict()?;
    let TermsChange { r#type, identifier, .. } = &change;
    let namespace = scope.allowed_limiter(Some(r#type), identifier)?.namespace;
    let is_operators = change.block.is_some()
        || change.remove.contains(&Term::Block)
        || !change.overrides.is_empty()
        || !change.remove_overrides.is_empty();
    if is_operators && !scope.restrictions.has_scope(Scopes::ADMIN) {
        let message = "overrides and blocks require a token with the scope admin";
        return Err(Error::new(Code::ScopeMissing, message).into());
    }
    let before = read_terms(&api, namespace, r#type, identifier).await?;
    validate(&change, &before, api.cluster.now_ms()).map_err(Error::invalid_field)?;
    if before.entry.terms.is_empty()
        && let Some(mismatch) =
            envoy::find_identifier_mismatch(&api, namespace, r#type, identifier).await?
        && mismatch.is_certain
    {
        return Err(Error::invalid_field(mismatch.reason).into());
    }
    let set =
        SetTerms { namespace, change: change.clone(), author: scope.restrictions.token_name() };
    match api.proposer.execute(None, Operation::SetTerms(set.into())).await?.outcome {
        Outcome::Done => Ok(json_response(&read_terms(&api, namespace, r#type, identifier).await?)),
        other => Err(error::from_outcome(&other).into()),
    }
}

/// Checks that every part of `change` can have the effect that it states.
fn validate(change: &TermsChange, before: &TermsResponse, now_ms: u64) -> Result<(), String> {
    let TermsChange { plan, pending_plan, overrides, block, billing_period, .. } = change;
    for (key, limit) in overrides {
        limit.validate(key, &before.limits).map_err(|why| format!("overrides: {why}"))?;
    }
    let is_known = |key: &str| {
        before.entry.terms.overrides.contains_key(key)
            || before.limits.iter().map(Limit::key).any(|known| known == key)
    };
    if let Some(key) = change.remove_overrides.iter().find(|key| !is_known(key)) {
        return Err(format!("removeOverrides: the policy has no limit {}", &**key));
    }
    let is_set = |term: &Term| match term {
        Term::Plan => plan.is_some(),
        Term::PendingPlan => pending_plan.is_some(),
        Term::Block => block.is_some(),
        Term::BillingPeriod => billing_period.is_some(),
    };
    if change.remove.iter().any(is_set)
        || change.remove_overrides.iter().any(|key| overrides.contains_key(&**key))
    {
        return Err("a term cannot be both set and removed".to_owned());
    }
    let expiries = overrides.values().map(|limit| limit.expires_time);
    let times = expiries.chain(block.map(|block| block.expires_time));
    let pending_ms = pending_plan.as_ref().and_then(|pending| pending.time).map(TimeMs::get);
    if let Some(at_ms) = times.flatten().chain(pending_ms).find(|at_ms| *at_ms <= now_ms) {
        return Err(format!("{at_ms}: expected a time in the future, in ms since the Unix epoch"));
    }
    validate_anchor_time(billing_period.as_ref().and_then(|period| period.anchor_time))
}

async fn read_terms(
    api: &Api,
    namespace: NamespaceId,
    type_: &str,
    identifier: &str,
) -> Result<TermsResponse> {
    let read =
        |view: &dyn View| Rule::load(view, namespace, type_, identifier, api.cluster.now_ms());
    let missing = || Error::not_found(format!("no policy is stored for the type {type_:?}"));
    let Rule { limits, terms, .. } = api.cluster.read(read).await?.ok_or_else(missing)?;
    let entry = IdentifierTerms { identifier: identifier.to_owned(), terms };
    Ok(TermsResponse { r#type: type_.to_owned(), entry, limits: limits.into(), warning: None })
}
