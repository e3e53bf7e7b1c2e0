//! `/terms`: an identifier's plan, overrides, block and billing period. A change is safe to repeat, because it states the
//! new value of each term that it touches. Its `Idempotency-Key` keeps a delayed attempt from undoing a later change.

use axum::extract::State;

use tallykeep_api_types::{IdentifierTerms, TermsResponse};
use tallykeep_machine::format::LATE_USAGE_MS_MAX;
use tallykeep_machine::limits::limiter::Rule;
use tallykeep_machine::limits::{plan, policy, terms};
use tallykeep_machine::{
    NamespaceId, Operation, OperationResult, Outcome, Rejection, SetTerms, View,
};
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::limit::{Limit, validate_anchor_time};
use tallykeep_primitives::scopes::Scopes;
use tallykeep_primitives::terms::{Term, TermsChange};

use super::rejections::{
    EXAMPLE_LIMIT, describe_missing_policy, format_names, format_policy_command,
};
use super::{addresses, confirmation, envoy};
use crate::base::error::{self, HttpResult};
use crate::base::parameters::IdentifierParameters;
use crate::base::response::json_response;
use crate::context::api::{Api, ApiState};
use crate::context::idempotency::mark_replayed;
use crate::context::scope::{ObjectScope, WriteRequest};

/// `GET /terms`: returns an identifier's terms, and the limits that result from them.
pub(crate) async fn show(
    State(api): ApiState,
    scope: ObjectScope,
    IdentifierParameters { r#type, identifier }: IdentifierParameters,
) -> HttpResult {
    let namespace = scope.allowed_limiter(Some(&r#type), &identifier)?.namespace;
    let (mut response, found) = read_terms(&api, namespace, &r#type, &identifier).await?;
    if found == Found::Nothing {
        let message =
            format!("no policy is stored for the type {:?}, and it has no blocks", &*r#type);
        return Err(Error::not_found(message).into());
    }
    let mismatch = envoy::find_identifier_mismatch(&api, namespace, &r#type, &identifier).await?;
    response.warning = mismatch.map(|mismatch| mismatch.reason).or(response.warning);
    Ok(json_response(&response))
}

/// `POST /terms`: sets or removes terms of an identifier, and returns all its terms.
pub(crate) async fn change(State(api): ApiState, request: WriteRequest) -> HttpResult {
    let WriteRequest { scope, key, body } = request;
    let change: TermsChange = body.parse_strict()?;
    let TermsChange { r#type, identifier, .. } = &change;
    let namespace = scope.allowed_limiter(Some(r#type), identifier)?.namespace;
    let (before, found) = read_terms(&api, namespace, r#type, identifier).await?;
    if found != Found::Policy && !change.changes_only_block() {
        let advice = ". Checks must then omit their own limits, or only a block applies to them";
        return Err(Error::not_found(
            describe_missing_policy(&api, namespace, r#type, EXAMPLE_LIMIT) + advice,
        )
        .into());
    }
    let changes_override_or_block = change.block.is_some()
        || change.remove.contains(&Term::Block)
        || !change.overrides.is_empty()
        || !change.remove_overrides.is_empty()
        || change.remove_caps.is_some();
    // An unmetered policy, such as one for logins, protects the service. This check only guards it against a billing
    // system's mistakes: the scope `billing` can still lift its limits with a refund, a plan or a billing period.
    let is_metered = before.limits.iter().any(|limit| limit.metered);
    if changes_override_or_block && !is_metered && !scope.restrictions.has_scope(Scopes::ADMIN) {
        let message =
            "overrides and blocks require the scope admin, unless the policy has a metered limit";
        return Err(Error::new(Code::ScopeMissing, message).into());
    }
    validate(&change, &before, api.cluster.now_ms()).map_err(Error::invalid_field)?;
    let changes_overrides = !change.overrides.is_empty() || !change.remove_overrides.is_empty();
    if changes_overrides && !change.confirm {
        let read = |view: &dyn View| match policy::find(view, namespace, r#type)? {
            Some(policy) => {
                confirmation::list_override_reasons(view, &policy, &before.entry.terms, &change)
            }
            None => Ok(Vec::new()),
        };
        let reasons = api.cluster.read(read).await?;
        if !reasons.is_empty() {
            return Err(error::confirmation_error(&reasons).into());
        }
    }
    let warning = match envoy::find_identifier_mismatch(&api, namespace, r#type, identifier).await?
    {
        Some(mismatch) if mismatch.is_certain && before.entry.terms.is_empty() => {
            return Err(Error::invalid_field(mismatch.reason).into());
        }
        mismatch => mismatch.map(|mismatch| mismatch.reason),
    };
    let mut network_change = extend_block_to_network(&change);
    if let Some(network) = &network_change {
        scope.allowed_limiter(Some(r#type), &network.identifier)?;
        // Another address of the network may be blocked for longer.
        let (current, _) = read_terms(&api, namespace, r#type, &network.identifier).await?;
        let [old_end, new_end] = [current.entry.terms.block, network.block]
            .map(|block| block.map(|it| it.expires_time.unwrap_or(u64::MAX)));
        network_change.take_if(|_| new_end.is_some() && old_end > new_end);
    }
    let build_operation = |change| {
        let author = scope.restrictions.token_name();
        Operation::SetTerms(SetTerms { namespace, change, author }.into())
    };
    let OperationResult { outcome, replayed } =
        api.proposer.execute(key, build_operation(change.clone())).await?;
    match outcome {
        Outcome::Done => {
            let (after, _) = read_terms(&api, namespace, r#type, identifier).await?;
            let mut warnings = Vec::from_iter(warning.or(after.warning.clone()));
            // This is a command of its own, because it must not be applied if the first is rejected.
            if let Some(network) = network_change {
                let name = network.identifier.clone();
                let key = key.map(|key| key.derive_for_part(1));
                match api.proposer.execute(key, build_operation(network)).await {
                    Ok(OperationResult { outcome: Outcome::Done, .. }) => {}
                    _ => return Err(Error::unknown_outcome().into()),
                }
                let verb = if change.block.is_some() { "blocked" } else { "unblocked" };
                warnings.push(format!(
                    "{}, as the clients' networkOf spells it, is {verb} too",
                    &*name
                ));
            }
            let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
            Ok(mark_replayed(json_response(&TermsResponse { warning, ..after }), replayed))
        }
        Outcome::Rejected(Rejection::UnknownPlan) => {
            let read = |view: &dyn View| match policy::find(view, namespace, r#type)? {
                Some(policy) => plan::list(view, policy.number),
                None => Ok(Vec::new()),
            };
            let plans = api.cluster.read(read).await?;
            let pending = change.pending_plan.iter().flat_map(|pending| &pending.plan);
            let mut named = change.plan.iter().chain(pending).map(|name| &**name);
            let unknown = named.find(|name| plans.iter().all(|(known, _)| known != *name));
            let arguments = [&**r#type, unknown.unwrap_or("PLAN")];
            let command = format_policy_command(&api, namespace, "plans put", &arguments);
            let message = format!(
                "the policy has no plan with this name. Its plans are: {}. `{command}` creates it",
                format_names(plans.iter().map(|(name, _)| name))
            );
            Err(Error::new(Code::UnknownPlan, message).into())
        }
        other => Err(error::from_outcome(&other).into()),
    }
}

/// If `change` blocks or unblocks an IP address, returns the same change for the identifier that the middleware counts.
fn extend_block_to_network(change: &TermsChange) -> Option<TermsChange> {
    let remove = Vec::from_iter(change.remove.iter().copied().filter(|term| *term == Term::Block));
    if change.block.is_none() && remove.is_empty() {
        return None;
    }
    let network = addresses::find_network(&change.identifier)?;
    Some(TermsChange {
        block: change.block,
        remove,
        ..TermsChange::new(change.r#type.clone(), network)
    })
}

/// Checks that every part of `change` can have the effect that it states.
fn validate(change: &TermsChange, before: &TermsResponse, now_ms: u64) -> Result<(), String> {
    let TermsChange { plan, pending_plan, overrides, block, billing_period, .. } = change;
    for (key, limit) in overrides {
        limit.validate(key, &before.limits).map_err(|why| format!("overrides: {why}"))?;
        if limit.is_empty() {
            return Err(format!(
                "overrides: {key}: must not be empty; use removeOverrides to end an override, or removeCaps to remove a cap"
            ));
        }
    }
    let is_known = |key: &str| {
        before.entry.terms.overrides.contains_key(key)
            || before.limits.iter().map(Limit::key).any(|known| known == key)
    };
    if let Some(key) = change.remove_overrides.iter().find(|key| !is_known(key)) {
        return Err(format!("removeOverrides: the policy has no limit {}", &**key));
    }
    let remove_caps = change.remove_caps.as_deref();
    if remove_caps.is_some_and(|keys| keys.is_empty() || !keys.iter().all(|key| is_known(key))) {
        return Err(
            "removeCaps: expected the names of one or more of the policy's limits".to_owned()
        );
    }
    let new = change.split_overrides();
    let is_set = |term: &Term| match term {
        Term::Plan => plan.is_some(),
        Term::PendingPlan => pending_plan.is_some(),
        Term::Block => block.is_some(),
        Term::BillingPeriod => billing_period.is_some(),
    };
    if change.remove.iter().any(is_set)
        || change.remove_overrides.iter().any(|key| new.overrides.contains_key(&**key))
        || new.caps.is_some_and(|caps| {
            remove_caps.unwrap_or_default().iter().any(|key| caps.contains_key(&**key))
        })
    {
        return Err("a term cannot be both set and removed".to_owned());
    }
    let expiries = overrides.values().map(|limit| limit.expires_time);
    let times = expiries.chain(block.map(|block| block.expires_time));
    if let Some(at_ms) = times.flatten().find(|at_ms| *at_ms <= now_ms) {
        return Err(format!("expiresTime: expected a time in the future, but got {at_ms}"));
    }
    // A webhook may arrive late, but not this late.
    let pending_ms = pending_plan.as_ref().and_then(|pending| pending.time).map(TimeMs::get);
    if pending_ms.is_some_and(|at_ms| at_ms < now_ms.saturating_sub(LATE_USAGE_MS_MAX)) {
        return Err("pendingPlan.time: expected a time at most 35 days ago".into());
    }
    validate_anchor_time(billing_period.as_ref().and_then(|period| period.anchor_time))
}

/// What is stored for a type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Nothing,
    OnlyBlocks,
    Policy,
}

/// Reads an identifier's terms, and what is stored for its type.
async fn read_terms(
    api: &Api,
    namespace: NamespaceId,
    type_: &str,
    identifier: &str,
) -> Result<(TermsResponse, Found)> {
    let read = |view: &dyn View| {
        let Some(policy) = policy::find_with_placeholder(view, namespace, type_)? else {
            return Ok((Rule::default(), Found::Nothing));
        };
        let found = if policy.is_placeholder() { Found::OnlyBlocks } else { Found::Policy };
        let record = terms::find(view, &policy, identifier, api.cluster.now_ms())?;
        Ok((Rule::new(view, policy, record)?, found))
    };
    let (Rule { limits, terms, .. }, found) = api.cluster.read(read).await?;
    // Nothing else would reveal a misspelt type.
    let warning = (found != Found::Policy).then(|| {
        format!("the type {type_:?} has no policy, so a block stops only checks that pass exactly this type with their own limits")
    });
    let entry = IdentifierTerms::new(identifier.to_owned(), terms);
    Ok((TermsResponse { r#type: type_.to_owned(), entry, limits: limits.into(), warning }, found))
}
