//! `/admin/policies`: stored limits for types, for checks without a limit of their own.
//!
//! A policy belongs to a type of a binding: the binding in the query string (`?binding=NAME`), or the one that the
//! root's `/check` uses. Names and types are percent-encoded.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use serde_json::{Value, json};

use tallykeep_api_types::{
    Deleted, ExceptedIdentifier, Exception, Exceptions, NewPolicy, Policies, Policy, Rule,
    RuleSource,
};
use tallykeep_machine::limits::policy::{self, ExceptionRecord, StoredPolicy};
use tallykeep_machine::{Operation, Outcome, Refusal, SetException, SetPolicy, View};
use tallykeep_primitives::bounded::TimeMs;
use tallykeep_primitives::descriptor;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_primitives::limit::Limit;

use crate::base::body::Payload;
use crate::base::error::{self, Problem};
use crate::base::parameters::{check_name, flag, limit, named};
use crate::base::percent::percent_decode;
use crate::base::response::{iso, json_response};
use crate::bindings::{Binding, Class};
use crate::bounds::EXCEPTIONS_LIMIT_MAX;
use crate::context::api::Api;
use crate::handlers::limits::envoy;
use crate::handlers::limits::restarts;
use crate::handlers::revision::{expected_revision, with_revision};
use crate::middleware::auth::with_details;

/// The parameters of these routes. All but the first are only for `PUT`.
const PARAMETERS: [&str; 3] = ["binding", "dryRun", "confirm"];

/// `GET /admin/policies`: the policies of all bindings, or of one.
pub(crate) async fn list(State(api): State<Arc<Api>>, uri: Uri) -> Result<Response, Problem> {
    let wanted =
        binding_named(&uri)?.map(|name| api.bindings.choose(Class::RateLimiter, Some(&name)));
    let wanted = wanted.transpose()?;
    let stored = api.cluster.read(policy::list).await?;
    let stored = stored
        .into_iter()
        .filter(|stored| wanted.is_none_or(|binding| binding.namespace.id() == stored.namespace));
    let policies = stored.map(|stored| view(&api, stored)).collect();
    Ok(json_response(&Policies { policies }))
}

/// `GET /admin/policies/{type}`.
pub(crate) async fn show(State(api): State<Arc<Api>>, uri: Uri) -> Result<Response, Problem> {
    let (binding, type_, _) = target(&api, &uri)?;
    let stored = api.cluster.read(policy::list).await?;
    let stored = stored
        .into_iter()
        .find(|stored| stored.namespace == binding.namespace.id() && stored.type_ == type_);
    let stored = stored.ok_or_else(|| no_policy(&type_, binding))?;
    Ok(with_revision(stored.record.revision, json_response(&view(&api, stored))))
}

/// `PUT /admin/policies/{type}`: `{"limits":[{"requests":100,"windowMs":60000}]}`. From the answer on, checks without
/// limits of their own use them on every node.
pub(crate) async fn put(
    State(api): State<Arc<Api>>,
    uri: Uri,
    headers: HeaderMap,
    body: Payload,
) -> Result<Response, Problem> {
    let policy: NewPolicy = body.read_exactly()?;
    let mut what = json!(&policy);
    let policy = tallykeep_machine::NewPolicy { limits: policy.limits, is_shadow: policy.shadow };
    let limits = policy.limits.clone();
    let response =
        store(&api, &uri, &headers, &limits, set(&api, &uri, &headers, Some(policy), &mut what))
            .await;
    Ok(with_details(response, what))
}

/// `DELETE /admin/policies/{type}`.
pub(crate) async fn delete(
    State(api): State<Arc<Api>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    refuse_flags(&uri)?;
    let mut what = json!({});
    let existed = set(&api, &uri, &headers, None, &mut what).await?;
    Ok(with_details(Ok(json_response(&Deleted { success: true, existed })), what))
}

/// Carries out `set`, which stores `limits`, unless it is a dry run or has to be confirmed: see [`restarts`].
async fn store(
    api: &Api,
    uri: &Uri,
    headers: &HeaderMap,
    limits: &[Limit],
    set: impl Future<Output = Result<bool>>,
) -> Result<Response> {
    let (binding, type_, identifier) = target(api, uri)?;
    // A dry run refuses a malformed header too.
    expected_revision(headers)?;
    let [_, dry_run, confirm] = named(uri.query().unwrap_or_default(), PARAMETERS)?;
    let (is_dry_run, is_confirmed) =
        (flag("dryRun", dry_run.as_deref())?, flag("confirm", confirm.as_deref())?);
    let (namespace, now_ms) = (binding.namespace.id(), api.cluster.now_ms());
    let read = |view: &dyn View| policy::layers(view, namespace, &type_, &identifier, now_ms);
    let before: Option<Vec<Limit>> = match api.cluster.read(read).await? {
        Some((policy, policy::Exceptions { layers, .. })) => {
            let excepted = layers.iter().flat_map(|layer| layer.exception.limits());
            // Nothing is counted under the policy while a lasting exception has other limits.
            let is_hidden = layers
                .last()
                .is_some_and(|last| last.until_ms.is_none() && !last.exception.limits().is_empty());
            Some(excepted.chain(policy.limits.iter().filter(|_| !is_hidden)).cloned().collect())
        }
        None if identifier.is_empty() => None,
        None => return Err(no_policy(&type_, binding)),
    };
    if identifier.is_empty() {
        descriptor::check_type(&type_)
            .map_err(|why| Error::invalid_field(format!("type: {why}")))?;
    } else if let Some(mismatch) = envoy::mismatch(api, namespace, &type_, &identifier).await?
        && mismatch.is_certain
    {
        return Err(Error::invalid_field(mismatch.why));
    }
    let stored = match before {
        Some(before) => restarts::check_change(&before, limits, is_confirmed || is_dry_run)?,
        None => restarts::first(&type_, limits),
    };
    if !is_dry_run {
        set.await?;
    }
    Ok(json_response(&stored))
}

/// Stores or removes a policy. Returns whether there was one before. `what`, for the admin audit log, gets the policy's
/// name and what it was.
async fn set(
    api: &Api,
    uri: &Uri,
    headers: &HeaderMap,
    policy: Option<tallykeep_machine::NewPolicy>,
    what: &mut Value,
) -> Result<bool> {
    let (binding, type_, _) = target(api, uri)?;
    let changed = json!({"kind": "policy", "binding": binding.name, "type": type_});
    let revision = expected_revision(headers)?;
    let set = SetPolicy { namespace: binding.namespace.id(), type_, policy, revision };
    let before = match api.proposer.execute(None, Operation::SetPolicy(set)).await?.outcome {
        Outcome::PolicySet { before } => before,
        other => return Err(error::unexpected(&other)),
    };
    let before = before.map(|old| NewPolicy { limits: old.limits, shadow: old.is_shadow });
    what["before"] = json!(before);
    what["changed"] = changed;
    Ok(before.is_some())
}

/// `GET /admin/policies/{type}/identifiers`: a page of the identifiers that have exceptions.
pub(crate) async fn exceptions(State(api): State<Arc<Api>>, uri: Uri) -> Result<Response, Problem> {
    let [binding, most, cursor] =
        named(uri.query().unwrap_or_default(), ["binding", "limit", "cursor"])?;
    let binding = api.bindings.choose(Class::RateLimiter, binding.as_deref())?;
    let (type_, _) = names(&uri)?;
    let most = limit(most.as_deref(), EXCEPTIONS_LIMIT_MAX, EXCEPTIONS_LIMIT_MAX)?;
    let range = (cursor.as_deref().unwrap_or_default(), most);
    let (namespace, now_ms) = (binding.namespace.id(), api.cluster.now_ms());
    let read = |view: &dyn View| policy::exceptions(view, namespace, &type_, range, now_ms);
    let page = api.cluster.read(read).await?.ok_or_else(|| no_policy(&type_, binding))?;
    let exceptions = page.exceptions.into_iter().map(|(identifier, record)| {
        let revision = record.revision;
        ExceptedIdentifier { identifier, revision, exception: shown(record) }
    });
    Ok(json_response(&Exceptions { exceptions: exceptions.collect(), cursor: page.next }))
}

/// `GET /admin/policies/{type}/identifiers/{identifier}`: what applies to the identifier, and why.
pub(crate) async fn explain(State(api): State<Arc<Api>>, uri: Uri) -> Result<Response, Problem> {
    let (binding, type_, identifier) = target(&api, &uri)?;
    let (namespace, now_ms) = (binding.namespace.id(), api.cluster.now_ms());
    let read = |view: &dyn View| policy::layers(view, namespace, &type_, &identifier, now_ms);
    let found = api.cluster.read(read).await?.map(|(record, all)| (record, all.layers));
    let revision = found.as_ref().map_or(0, |(_, layers)| policy::revision_of(layers));
    let beneath = found.as_ref().and_then(|(_, layers)| layers.get(1).cloned()).map(shown);
    let found = found.map(|(record, layers)| (record, layers.into_iter().next()));
    let (source, shadow, rule) = match found {
        None => (RuleSource::None, false, Exception::default()),
        Some((record, None)) => {
            let limits = Some(record.limits).filter(|limits| !limits.is_empty());
            let rule = Exception { unlimited: limits.is_none(), limits, ..Exception::default() };
            (RuleSource::Policy, record.is_shadow, rule)
        }
        Some((record, Some(top))) => (RuleSource::Exception, record.is_shadow, shown(top)),
    };
    let describe = |rule: &Exception| match rule {
        Exception { limits: Some(limits), .. } => limits.to_string(),
        Exception { blocked: true, .. } => "it is blocked".to_owned(),
        _ => "it has no limit".to_owned(),
    };
    let mut applies = describe(&rule);
    if shadow && !rule.unlimited {
        applies += ", as a shadow policy, which refuses nobody";
    }
    if let Some(beneath) = &beneath {
        applies = format!("{applies}; beneath it lies another exception: {}", describe(beneath));
    }
    let until = rule.until.map(|until| iso(until.get())).transpose()?;
    let until = until.map(|until| format!(" until {until}"));
    let explanation = match source {
        RuleSource::None => "the type has no policy: a check must send its own limits".to_owned(),
        RuleSource::Policy => format!("the policy of the type applies: {applies}"),
        RuleSource::Exception => format!(
            "the identifier has an exception from the policy of its type{}: {applies}",
            until.unwrap_or_default()
        ),
    };
    let explanation = match envoy::mismatch(&api, namespace, &type_, &identifier).await? {
        Some(mismatch) => format!("{explanation}; but {}", mismatch.why),
        None => explanation,
    };
    let (binding, r#type) = (binding.name.clone(), type_);
    let rule = Rule { binding, r#type, identifier, source, explanation, shadow, revision, rule };
    Ok(json_response(&rule))
}

/// `PUT /admin/policies/{type}/identifiers/{identifier}`: `{"limits":…}`, `{"unlimited":true}`, or
/// `{"blocked":true,"until":…}`.
pub(crate) async fn put_exception(
    State(api): State<Arc<Api>>,
    uri: Uri,
    headers: HeaderMap,
    body: Payload,
) -> Result<Response, Problem> {
    let new: Exception = body.read_exactly()?;
    let mut what = json!(&new);
    let until_ms = new.until.map(TimeMs::get);
    let invalid = |why| Problem(Error::invalid_field(why));
    let exception = match (new.limits, new.unlimited, new.blocked, until_ms) {
        (.., Some(until_ms)) if until_ms <= api.cluster.now_ms() => {
            return Err(invalid("until: expected a time in the future"));
        }
        (Some(limits), false, false, _) => policy::Exception::Limits(limits),
        (None, true, false, _) => policy::Exception::Unlimited,
        (None, false, true, Some(until_ms)) => policy::Exception::Blocked { until_ms },
        (None, false, true, None) => return Err(invalid("until: required with blocked")),
        _ => return Err(invalid("expected one of limits, unlimited and blocked")),
    };
    let limits = exception.limits().to_vec();
    let set = set_exception(&api, &uri, &headers, Some(exception), until_ms, &mut what);
    let response = store(&api, &uri, &headers, &limits, set).await;
    Ok(with_details(response, what))
}

/// `DELETE /admin/policies/{type}/identifiers/{identifier}`: deletes the exception that applies. One beneath it applies again.
pub(crate) async fn delete_exception(
    State(api): State<Arc<Api>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    refuse_flags(&uri)?;
    let mut what = json!({});
    let existed = set_exception(&api, &uri, &headers, None, None, &mut what).await?;
    Ok(with_details(Ok(json_response(&Deleted { success: true, existed })), what))
}

/// Stores or removes an exception, as [`set`] does with a policy.
async fn set_exception(
    api: &Api,
    uri: &Uri,
    headers: &HeaderMap,
    exception: Option<policy::Exception>,
    until_ms: Option<u64>,
    what: &mut Value,
) -> Result<bool> {
    let (binding, type_, identifier) = target(api, uri)?;
    let missing = no_policy(&type_, binding);
    let changed = json!({"kind": "exception", "binding": binding.name, "type": type_, "identifier": identifier});
    let (namespace, revision) = (binding.namespace.id(), expected_revision(headers)?);
    let set = SetException { namespace, type_, identifier, exception, until_ms, revision };
    let before = match api.proposer.execute(None, Operation::SetException(set)).await?.outcome {
        Outcome::ExceptionSet { before } => before,
        Outcome::Refused(Refusal::NoPolicy) => return Err(missing),
        other => return Err(error::unexpected(&other)),
    };
    let before = before.map(|(exception, until_ms)| shown_until(exception, until_ms));
    what["before"] = json!(before);
    what["changed"] = changed;
    Ok(before.is_some())
}

fn no_policy(type_: &str, binding: &Binding) -> Error {
    let message = format!("no policy is stored for the type {type_:?} of {}", binding.name);
    Error::not_found(message)
}

/// The binding, the type and the identifier that a request is about. The identifier is empty if the path has none.
fn target<'a>(api: &'a Api, uri: &Uri) -> Result<(&'a Binding, String, String)> {
    let (type_, identifier) = names(uri)?;
    Ok((binding(api, uri)?, type_, identifier))
}

/// The type and the identifier of [`target`].
fn names(uri: &Uri) -> Result<(String, String)> {
    let path = uri.path().strip_prefix("/admin/policies/").unwrap_or_default();
    let listed = || (path.strip_suffix("/identifiers").unwrap_or(path), "");
    let (type_, identifier) = path.split_once("/identifiers/").unwrap_or_else(listed);
    let type_ = percent_decode(type_, "the type")?;
    check_name("type", &type_)?;
    let identifier = percent_decode(identifier, "the identifier")?;
    if path.contains("/identifiers/") {
        check_name("identifier", &identifier)?;
    }
    Ok((type_, identifier))
}

/// The binding that a request is about.
pub(crate) fn binding<'a>(api: &'a Api, uri: &Uri) -> Result<&'a Binding> {
    api.bindings.choose(Class::RateLimiter, binding_named(uri)?.as_deref())
}

/// Refuses the parameters of `PUT` in another change, which must not ignore a `dryRun`.
pub(crate) fn refuse_flags(uri: &Uri) -> Result<()> {
    named(uri.query().unwrap_or_default(), ["binding"]).map(drop)
}

/// The binding that the query string names. Unknown and repeated parameters are refused.
fn binding_named(uri: &Uri) -> Result<Option<String>> {
    let [binding, ..] = named(uri.query().unwrap_or_default(), PARAMETERS)?;
    Ok(binding)
}

fn view(api: &Api, StoredPolicy { namespace, type_, record }: StoredPolicy) -> Policy {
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

fn shown(ExceptionRecord { exception, until_ms, .. }: ExceptionRecord) -> Exception {
    shown_until(exception, until_ms)
}

fn shown_until(exception: policy::Exception, until_ms: Option<u64>) -> Exception {
    let until = until_ms.and_then(|until_ms| TimeMs::new(until_ms).ok());
    let shown = Exception { until, ..Exception::default() };
    match exception {
        policy::Exception::Limits(limits) => Exception { limits: Some(limits), ..shown },
        policy::Exception::Unlimited => Exception { unlimited: true, ..shown },
        policy::Exception::Blocked { .. } => Exception { blocked: true, ..shown },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binding_is_named_once_or_not_at_all() {
        let named = |text: &str| binding_named(&text.parse().unwrap());
        assert_eq!(named("/admin/policies").unwrap(), None);
        assert_eq!(named("/admin/policies?").unwrap(), None);
        assert_eq!(named("/admin/policies/a?binding=A%2FB").unwrap().unwrap(), "A/B");
        for text in ["/a?bindin=A", "/a?binding=A&binding=A", "/a?binding=A&x"] {
            assert_eq!(named(text).unwrap_err().code.as_str(), "invalid_parameter", "{text}");
        }
        assert_eq!(named("/a?binding=%zz").unwrap_err().code.as_str(), "invalid_encoding");
    }
}
