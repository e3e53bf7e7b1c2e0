//! `/admin/policies`: stored limits for types, for checks without a limit of their own.
//!
//! A policy belongs to a type of a binding: the binding in the query string (`?binding=NAME`), or the one that the
//! root's `/check` uses. Names and types are percent-encoded.

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use serde_json::{Value, json};

use tallykeep_api_types::{
    DeleteResponse, ExceptedIdentifier, Exception, Exceptions, NewPolicy, Policies, Policy, Rule,
    RuleSource,
};
use tallykeep_machine::limits::limiter;
use tallykeep_machine::limits::policy::{self, PolicyRecord, StoredPolicy};
use tallykeep_machine::{Operation, Outcome, Rejection, SetException, SetPolicy, View};
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::calendar::BillingPeriod;
use tallykeep_primitives::descriptor;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_primitives::limit::{Limit, validate_anchor_time};

use crate::base::body::Payload;
use crate::base::error::{self, HttpResult, Problem};
use crate::base::parameters::{
    BindingParameters, DeleteExceptionParameters, ListExceptionsParameters, StoreParameters,
    check_name,
};
use crate::base::percent::percent_decode;
use crate::base::response::{iso_time, json_response};
use crate::bindings::{Binding, Class};
use crate::bounds::EXCEPTIONS_LIMIT_MAX;
use crate::context::api::{Api, ApiState};
use crate::handlers::limits::envoy;
use crate::handlers::limits::restarts;
use crate::handlers::revision::{expected_revision, with_revision};
use crate::middleware::auth::with_audit_details;

/// The binding, the type and the identifier that a request addresses. The identifier is empty if the path has none.
type PolicyTarget<'a> = (&'a Binding, String, String);

/// `GET /admin/policies`: lists the policies of all bindings, or of one.
pub(crate) async fn list(State(api): ApiState, query: BindingParameters) -> HttpResult {
    let requested = query.binding.map(|name| api.bindings.resolve(Class::RateLimiter, Some(&name)));
    let requested = requested.transpose()?;
    let stored = api.cluster.read(policy::list).await?;
    let stored = stored.into_iter().filter(|stored| {
        requested.is_none_or(|binding| binding.namespace.id() == stored.namespace)
    });
    let policies = stored.map(|stored| to_api_policy(&api, stored)).collect();
    Ok(json_response(&Policies { policies }))
}

/// `GET /admin/policies/{type}`: returns the policy of a type.
pub(crate) async fn show(State(api): ApiState, uri: Uri, query: BindingParameters) -> HttpResult {
    let (binding, type_, _) = parse_target(&api, &uri, query.binding.as_deref())?;
    let stored = api.cluster.read(policy::list).await?;
    let namespace = binding.namespace.id();
    let stored = stored.into_iter().find(|it| it.namespace == namespace && it.type_ == type_);
    let stored = stored.ok_or_else(|| policy_not_found(&type_, binding))?;
    Ok(with_revision(stored.record.revision, json_response(&to_api_policy(&api, stored))))
}

/// `PUT /admin/policies/{type}`: stores a policy, such as `{"limits":[{"requests":100,"windowMs":60000}]}`. Once the
/// response is sent, every node applies the policy to checks that specify no limits.
pub(crate) async fn put(
    State(api): ApiState,
    uri: Uri,
    query: StoreParameters,
    headers: HeaderMap,
    body: Payload,
) -> HttpResult {
    let policy: NewPolicy = body.parse_strict()?;
    let mut what = json!(&policy);
    let policy = tallykeep_machine::NewPolicy { limits: policy.limits, is_shadow: policy.shadow };
    let limits = policy.limits.clone();
    let target = parse_target(&api, &uri, query.binding.as_deref())?;
    let set = set_policy(&api, target.clone(), &headers, Some(policy), &mut what);
    let response = store_limits(&api, target, &query, &headers, &limits, None, set).await;
    Ok(with_audit_details(response, what))
}

/// `DELETE /admin/policies/{type}`: deletes the policy of a type.
pub(crate) async fn delete(
    State(api): ApiState,
    uri: Uri,
    query: BindingParameters,
    headers: HeaderMap,
) -> HttpResult {
    let target = parse_target(&api, &uri, query.binding.as_deref())?;
    let mut what = json!({});
    let existed = set_policy(&api, target, &headers, None, &mut what).await?;
    Ok(with_audit_details(Ok(json_response(&DeleteResponse { success: true, existed })), what))
}

/// Validates a change to `limits`, which are those of the policy or of `exception`, and then awaits `write`, which stores
/// them. Skips the write in a dry run, or if the change needs a confirmation: see [`restarts`].
async fn store_limits(
    api: &Api,
    (binding, type_, identifier): PolicyTarget<'_>,
    query: &StoreParameters,
    headers: &HeaderMap,
    limits: &[Limit],
    exception: Option<&SetException>,
    write: impl Future<Output = Result<bool>>,
) -> Result<Response> {
    // A dry run also rejects a malformed header.
    expected_revision(headers)?;
    let (namespace, now_ms) = (binding.namespace.id(), api.cluster.now_ms());
    let read = |view: &dyn View| {
        policy::find_with_exceptions(view, namespace, &type_, &identifier, now_ms)
    };
    let found = api.cluster.read(read).await?;
    if identifier.is_empty() {
        descriptor::check_type(&type_)
            .map_err(|why| Error::invalid_field(format!("type: {why}")))?;
    } else if let Some(mismatch) =
        envoy::find_identifier_mismatch(api, namespace, &type_, &identifier).await?
        && mismatch.is_certain
        && !exception.is_some_and(SetException::is_deletion)
    {
        return Err(Error::invalid_field(mismatch.reason));
    }
    let is_confirmed = query.confirm || query.dry_run;
    let stored = match (found, exception) {
        (None, None) => restarts::first_policy_response(&type_, limits),
        (None, Some(_)) => return Err(policy_not_found(&type_, binding)),
        (Some((policy, _)), None) => {
            restarts::check_limits_change(&policy.limits, limits, is_confirmed)?
        }
        (Some((policy, exceptions)), Some(set)) => {
            let mut before = resolve_limits(policy.clone(), &exceptions, &[])?;
            // Whoever deletes an exception means to drop its limits, but may not mean to end a billing period.
            before.retain(|limit| limit.metered || !set.is_deletion());
            let after = resolve_limits(policy, &exceptions.with_change(set), limits)?;
            restarts::check_limits_change(&before, &after, is_confirmed)?
        }
    };
    if !query.dry_run {
        write.await?;
    }
    Ok(json_response(&stored))
}

/// Returns the limits that apply to an identifier now or after its timed exception. Fails if one of the `new` limits would
/// be ignored.
fn resolve_limits(
    policy: PolicyRecord,
    exceptions: &policy::Exceptions,
    new: &[Limit],
) -> Result<Vec<Limit>> {
    let rule = limiter::Rule::new(policy, exceptions);
    if let Some(limit) = new.iter().find(|limit| rule.ignored.contains(limit)) {
        return Err(Error::invalid_field(format!(
            "limits: {limit} changes the window of a metered limit. Only a permanent exception can do that, and only \
             from one calendar period to another"
        )));
    }
    let later = rule.next.iter().flat_map(|next| next.limits.iter());
    let later = later.filter(|limit| !rule.limits.contains(limit));
    Ok(rule.limits.iter().chain(later).cloned().collect())
}

/// Stores or removes a policy. Returns true if one existed before. Adds the policy's name and previous value to
/// `details`, for the admin audit log.
async fn set_policy(
    api: &Api,
    (binding, type_, _): PolicyTarget<'_>,
    headers: &HeaderMap,
    policy: Option<tallykeep_machine::NewPolicy>,
    details: &mut Value,
) -> Result<bool> {
    let changed = json!({"kind": "policy", "binding": binding.name, "type": type_});
    let revision = expected_revision(headers)?;
    let set = SetPolicy { namespace: binding.namespace.id(), type_, policy, revision };
    let before = match api.proposer.execute(None, Operation::SetPolicy(set)).await?.outcome {
        Outcome::PolicySet { before } => before,
        other => return Err(error::from_outcome(&other)),
    };
    let before = before.map(|old| NewPolicy { limits: old.limits, shadow: old.is_shadow });
    details["before"] = json!(before);
    details["changed"] = changed;
    Ok(before.is_some())
}

/// `GET /admin/policies/{type}/identifiers`: returns a page of the identifiers that have exceptions.
pub(crate) async fn list_exceptions(
    State(api): ApiState,
    uri: Uri,
    query: ListExceptionsParameters,
) -> HttpResult {
    let (binding, type_, _) = parse_target(&api, &uri, query.binding.as_deref())?;
    let most = query.limit.map_or(EXCEPTIONS_LIMIT_MAX, |limit| limit.get() as usize);
    let range = (query.cursor.as_deref().unwrap_or_default(), most);
    let (namespace, now_ms) = (binding.namespace.id(), api.cluster.now_ms());
    let read = |view: &dyn View| policy::list_exceptions(view, namespace, &type_, range, now_ms);
    let page = api.cluster.read(read).await?.ok_or_else(|| policy_not_found(&type_, binding))?;
    let exceptions = page.exceptions.iter().flat_map(|(identifier, row)| {
        to_api_exceptions(row).map(|exception| ExceptedIdentifier {
            identifier: identifier.clone(),
            revision: row.revision,
            exception,
        })
    });
    Ok(json_response(&Exceptions { exceptions: exceptions.collect(), cursor: page.next }))
}

/// `GET /admin/policies/{type}/identifiers/{identifier}`: returns the effective rule for the identifier, and its
/// source.
pub(crate) async fn explain_limits(
    State(api): ApiState,
    uri: Uri,
    query: BindingParameters,
) -> HttpResult {
    let (binding, type_, identifier) = parse_target(&api, &uri, query.binding.as_deref())?;
    let (namespace, now_ms) = (binding.namespace.id(), api.cluster.now_ms());
    let read = |view: &dyn View| {
        policy::find_with_exceptions(view, namespace, &type_, &identifier, now_ms)
    };
    let (source, revision, rule) = match api.cluster.read(read).await? {
        None => (RuleSource::None, 0, limiter::Rule::default()),
        Some((policy, row)) => {
            let source = if row.is_empty() { RuleSource::Policy } else { RuleSource::Exception };
            (source, row.active_revision(), limiter::Rule::new(policy, &row))
        }
    };
    let join = |limits: &[Limit]| limits.iter().map(Limit::to_string).collect::<Vec<_>>().join(" ");
    let describe = |rule: &limiter::Rule| match rule.active_limits() {
        _ if rule.is_blocked => "it is blocked".to_owned(),
        [] => "it has no limit".to_owned(),
        limits => join(limits),
    };
    let unlimited =
        source != RuleSource::None && !rule.is_blocked && rule.active_limits().is_empty();
    let mut applies = describe(&rule);
    if rule.is_shadow && !unlimited {
        applies += ", as a shadow policy, which allows all checks";
    }
    if let Some(next) = &rule.next {
        applies += &format!("; afterwards: {}", describe(next));
    }
    if !rule.ignored.is_empty() {
        applies += &format!("; ignored, because the limit is metered: {}", join(&rule.ignored));
    }
    let until_ms = rule.next.as_ref().map(|next| next.changed_ms);
    let until = until_ms.map(iso_time).transpose()?;
    let until = until.map(|until| format!(" until {until}"));
    let explanation = match source {
        RuleSource::None => "the type has no policy: a check must send its own limits".to_owned(),
        RuleSource::Policy => format!("the policy of the type applies: {applies}"),
        RuleSource::Exception => format!(
            "the identifier has an exception from the policy of its type{}: {applies}",
            until.unwrap_or_default()
        ),
    };
    let explanation =
        match envoy::find_identifier_mismatch(&api, namespace, &type_, &identifier).await? {
            Some(mismatch) => format!("{explanation}; but {}", mismatch.reason),
            None => explanation,
        };
    Ok(json_response(&Rule {
        binding: binding.name.clone(),
        r#type: type_,
        identifier,
        source,
        explanation,
        shadow: rule.is_shadow,
        revision,
        limits: rule.active_limits().to_vec(),
        unlimited,
        blocked: rule.is_blocked,
        until: until_ms,
    }))
}

/// `PUT /admin/policies/{type}/identifiers/{identifier}`: stores an exception, a billing period, or both.
pub(crate) async fn put_exception(
    State(api): ApiState,
    uri: Uri,
    query: StoreParameters,
    headers: HeaderMap,
    body: Payload,
) -> HttpResult {
    let new: Exception = body.parse_strict()?;
    let mut what = json!(&new);
    let (until_ms, billing_period) = (new.until.map(TimeMs::get), new.billing_period);
    validate_anchor_time(billing_period.as_ref().and_then(|period| period.anchor_time))
        .map_err(Error::invalid_field)?;
    let invalid = |why| Problem(Error::invalid_field(why));
    let exception = match (new.limits, new.unlimited, new.blocked, until_ms) {
        (.., Some(until_ms)) if until_ms <= api.cluster.now_ms() => {
            return Err(invalid("until: expected a time in the future"));
        }
        (.., Some(_)) if billing_period.is_some() => {
            return Err(invalid("billingPeriod: not allowed with until"));
        }
        (Some(limits), false, false, _) => Some(policy::Exception::Limits(limits)),
        (None, true, false, _) => Some(policy::Exception::Unlimited),
        (None, false, true, Some(_)) => Some(policy::Exception::Blocked),
        (None, false, true, None) => return Err(invalid("until: required with blocked")),
        (None, false, false, _) if billing_period.is_some() => None,
        _ => {
            return Err(invalid("expected one of limits, unlimited and blocked, or billingPeriod"));
        }
    };
    let target = parse_target(&api, &uri, query.binding.as_deref())?;
    let set = SetException {
        exception,
        until_ms,
        billing_period,
        ..build_deletion(target.clone(), &headers)?
    };
    let limits = set.exception.as_ref().map_or(&[][..], policy::Exception::limits);
    let write = set_exception(&api, target.0, set.clone(), &mut what);
    let response = store_limits(&api, target, &query, &headers, limits, Some(&set), write).await;
    Ok(with_audit_details(response, what))
}

/// `DELETE /admin/policies/{type}/identifiers/{identifier}`: see [`SetException::is_deletion`].
pub(crate) async fn delete_exception(
    State(api): ApiState,
    uri: Uri,
    query: DeleteExceptionParameters,
    headers: HeaderMap,
) -> HttpResult {
    let query = StoreParameters { binding: query.binding, dry_run: false, confirm: query.confirm };
    let target = parse_target(&api, &uri, query.binding.as_deref())?;
    let (mut what, set) = (json!({}), build_deletion(target.clone(), &headers)?);
    let write = set_exception(&api, target.0, set.clone(), &mut what);
    store_limits(&api, target, &query, &headers, &[], Some(&set), write).await?;
    let existed = !what["before"].is_null();
    Ok(with_audit_details(Ok(json_response(&DeleteResponse { success: true, existed })), what))
}

/// Builds the command that deletes an exception of the identifier in the path.
fn build_deletion(
    (binding, type_, identifier): PolicyTarget<'_>,
    headers: &HeaderMap,
) -> Result<SetException> {
    let (namespace, revision) = (binding.namespace.id(), expected_revision(headers)?);
    let (exception, until_ms, billing_period) = (None, None, None);
    Ok(SetException { namespace, type_, identifier, exception, until_ms, billing_period, revision })
}

/// Stores or removes an exception. Returns true if one existed before. Adds its name and previous value to `details`,
/// for the admin audit log.
async fn set_exception(
    api: &Api,
    binding: &Binding,
    set: SetException,
    details: &mut Value,
) -> Result<bool> {
    let missing = policy_not_found(&set.type_, binding);
    let changed = json!({"kind": "exception", "binding": binding.name, "type": set.type_, "identifier": set.identifier});
    let is_permanent = set.until_ms.is_none() && !set.is_deletion();
    let before = match api.proposer.execute(None, Operation::SetException(set)).await?.outcome {
        Outcome::ExceptionSet { before } => before,
        Outcome::Rejected(Rejection::NoPolicy) => return Err(missing),
        other => return Err(error::from_outcome(&other)),
    };
    let before = to_api_exceptions(&before).find(|old| !is_permanent || old.until.is_none());
    details["before"] = json!(before);
    details["changed"] = changed;
    Ok(before.is_some())
}

fn policy_not_found(type_: &str, binding: &Binding) -> Error {
    let message = format!("no policy is stored for the type {type_:?} of {}", binding.name);
    Error::not_found(message)
}

/// Parses the type and the identifier from the path, and resolves the binding.
fn parse_target<'a>(api: &'a Api, uri: &Uri, binding: Option<&str>) -> Result<PolicyTarget<'a>> {
    let path = uri.path().strip_prefix("/admin/policies/").unwrap_or_default();
    let listed = || (path.strip_suffix("/identifiers").unwrap_or(path), "");
    let (type_, identifier) = path.split_once("/identifiers/").unwrap_or_else(listed);
    let type_ = percent_decode(type_, "the type")?;
    check_name("type", &type_)?;
    let identifier = percent_decode(identifier, "the identifier")?;
    if path.contains("/identifiers/") {
        check_name("identifier", &identifier)?;
    }
    Ok((api.bindings.resolve(Class::RateLimiter, binding)?, type_, identifier))
}

fn to_api_policy(api: &Api, StoredPolicy { namespace, type_, record }: StoredPolicy) -> Policy {
    let binding = api.bindings.iter().find(|binding| binding.namespace.id() == namespace);
    Policy {
        binding: binding.map(|binding| binding.name.clone()),
        r#type: type_,
        limits: record.limits,
        shadow: record.is_shadow,
        exceptions: record.exceptions,
        revision: record.revision,
        updated_time: record.updated_ms,
    }
}

/// Converts an identifier's exceptions to their API representation, the timed one first.
fn to_api_exceptions(row: &policy::Exceptions) -> impl Iterator<Item = Exception> {
    let convert = |exception: Option<&policy::Exception>, until, billing_period| Exception {
        limits: match exception {
            Some(policy::Exception::Limits(limits)) => Some(limits.clone()),
            _ => None,
        },
        unlimited: exception == Some(&policy::Exception::Unlimited),
        blocked: exception == Some(&policy::Exception::Blocked),
        until,
        billing_period,
    };
    let timed = row
        .timed
        .as_ref()
        .map(|(timed, until_ms)| convert(Some(timed), TimeMs::new(*until_ms).ok(), None));
    let period = Some(row.billing_period.clone()).filter(|it| *it != BillingPeriod::default());
    let permanent = row.has_permanent().then(|| convert(row.permanent.as_ref(), None, period));
    timed.into_iter().chain(permanent)
}
