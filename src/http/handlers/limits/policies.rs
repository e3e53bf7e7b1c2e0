//! `/admin/policies`: stored limits for types, for checks without a limit of their own, and their plans.
//!
//! A policy belongs to a type of a binding: the binding in the query string (`?binding=NAME`), or the one that the
//! root's `/check` uses. Names and types are percent-encoded.

use std::io;

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use serde_json::json;

use tallykeep_api_types::{
    DeleteResponse, IdentifierTerms, NewPlan, NewPolicy, Plan, Policies, Policy, StoreResponse,
    TermsPage, TypeWithoutPolicy,
};
use tallykeep_machine::limits::billing::TypeTotals;
use tallykeep_machine::limits::plan::{self, PlanRecord};
use tallykeep_machine::limits::policy::{self, PolicyRecord, StoredPolicy};
use tallykeep_machine::limits::terms;
use tallykeep_machine::{Operation, Outcome, Rejection, SetPlan, SetPolicy, View};
use tallykeep_primitives::descriptor;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::limit::Limits;
use tallykeep_primitives::terms::LimitChanges;
use tallykeep_runtime::background::run_in_place;

use crate::base::body::Payload;
use crate::base::error::{self, HttpResult};
use crate::base::parameters::{
    BindingParameters, ConfirmParameters, ListTermsParameters, StoreParameters, check_name,
};
use crate::base::percent::percent_decode;
use crate::base::response::json_response;
use crate::bindings::{Binding, Class};
use crate::bounds::TERMS_LIMIT_MAX;
use crate::context::api::{Api, ApiState};
use crate::handlers::limits::confirmation::{self, Change};
use crate::handlers::limits::rejections::{
    EXAMPLE_LIMIT, describe_missing_policy, format_policy_command,
};
use crate::handlers::limits::restarts;
use crate::handlers::revision::{expected_revision, with_revision};
use crate::middleware::auth::{Restrictions, add_audit_detail, set_audit_details};

/// The policy that a request addresses.
struct PolicyTarget<'a> {
    binding: &'a Binding,
    type_: String,
    /// The name of the request's token, for the usage log.
    author: Option<String>,
}

impl<'a> PolicyTarget<'a> {
    /// Parses the type from the path, and resolves the binding.
    fn parse(api: &'a Api, uri: &Uri, binding: Option<&str>) -> Result<Self> {
        let type_ = parse_segment(uri, 0, "type")?;
        Ok(Self {
            binding: api.bindings.resolve(Class::RateLimiter, binding)?,
            type_,
            author: None,
        })
    }

    /// Attributes the changes of the policy to the request's token.
    fn with_author(self, restrictions: &Restrictions) -> Self {
        Self { author: restrictions.token_name(), ..self }
    }

    fn find(&self, view: &dyn View) -> io::Result<Option<PolicyRecord>> {
        policy::find(view, self.binding.namespace.id(), &self.type_)
    }

    fn to_stored(&self, record: PolicyRecord) -> StoredPolicy {
        StoredPolicy { namespace: self.binding.namespace.id(), type_: self.type_.clone(), record }
    }

    /// Builds the operation that stores the policy or, without `limits`, removes it.
    fn build_operation(
        &self,
        revision: Option<u64>,
        limits: Option<Limits>,
        confirm: bool,
    ) -> Operation {
        let namespace = self.binding.namespace.id();
        let type_ = self.type_.clone();
        let author = self.author.clone();
        Operation::SetPolicy(SetPolicy { namespace, type_, limits, revision, confirm, author })
    }

    /// Builds the operation that stores a plan or, without `limits`, removes it.
    fn build_plan_operation(&self, name: &str, limits: Option<LimitChanges>) -> Operation {
        let namespace = self.binding.namespace.id();
        let type_ = self.type_.clone();
        let author = self.author.clone();
        Operation::SetPlan(SetPlan { namespace, type_, name: name.to_owned(), limits, author })
    }

    /// Calls `read` with the newest state and the policy. Fails with a 404 if there is no policy.
    async fn read<T>(
        &self,
        api: &Api,
        read: impl Fn(&dyn View, PolicyRecord) -> io::Result<T>,
    ) -> Result<T> {
        let read = |view: &dyn View| self.find(view)?.map(|policy| read(view, policy)).transpose();
        api.cluster.read(read).await?.ok_or_else(|| self.missing_error(api))
    }

    fn missing_error(&self, api: &Api) -> Error {
        let message =
            describe_missing_policy(api, self.binding.namespace.id(), &self.type_, EXAMPLE_LIMIT);
        Error::not_found(format!("{}: {message}", self.binding.name))
    }
}

/// Parses the name in the segment number `index` after `/admin/policies/`.
fn parse_segment(uri: &Uri, index: usize, what: &str) -> Result<String> {
    let path = uri.path().strip_prefix("/admin/policies/").unwrap_or_default();
    let name = percent_decode(path.split('/').nth(index).unwrap_or_default(), what)?;
    check_name(what, &name)?;
    Ok(name)
}

/// `GET /admin/policies`: lists the policies of all bindings, or of one.
pub(crate) async fn list(State(api): ApiState, query: BindingParameters) -> HttpResult {
    let requested = query.binding.map(|name| api.bindings.resolve(Class::RateLimiter, Some(&name)));
    let requested = requested.transpose()?.map(|binding| binding.namespace.id());
    let read = |view: &dyn View| {
        let mut listed = Policies { policies: Vec::new(), types_without_policy: Vec::new() };
        let stored = policy::list_with_placeholders(view)?.into_iter();
        for stored in stored.filter(|stored| requested.is_none_or(|id| id == stored.namespace)) {
            let is_placeholder = stored.record.is_placeholder();
            match to_api_policy(&api, view, stored)? {
                Policy { binding, r#type, identifiers, .. } if is_placeholder => {
                    listed.types_without_policy.push(TypeWithoutPolicy {
                        binding,
                        r#type,
                        blocks: identifiers,
                    });
                }
                policy => listed.policies.push(policy),
            }
        }
        Ok(listed)
    };
    Ok(json_response(&api.cluster.read(read).await?))
}

/// `GET /admin/policies/{type}`: returns the policy of a type, with its plans.
pub(crate) async fn show(State(api): ApiState, uri: Uri, query: BindingParameters) -> HttpResult {
    let target = PolicyTarget::parse(&api, &uri, query.binding.as_deref())?;
    let read = |view: &dyn View, record| to_api_policy(&api, view, target.to_stored(record));
    let policy = target.read(&api, read).await?;
    Ok(with_revision(policy.revision, json_response(&policy)))
}

/// `PUT /admin/policies/{type}`: stores a policy, such as `{"limits":[{"requests":100,"windowMs":60000}]}`. Once the
/// response is sent, every node applies the policy to checks that specify no limits. Nothing is stored in a dry run, or if
/// the change needs a confirmation: see [`confirmation`].
pub(crate) async fn put(
    State(api): ApiState,
    restrictions: Restrictions,
    uri: Uri,
    query: StoreParameters,
    headers: HeaderMap,
    body: Payload,
) -> HttpResult {
    let policy: NewPolicy = body.parse_strict()?;
    let target =
        PolicyTarget::parse(&api, &uri, query.binding.as_deref())?.with_author(&restrictions);
    set_audit_details(json!(&policy));
    let revision = expected_revision(&headers)?;
    descriptor::check_type(&target.type_)
        .map_err(|why| Error::invalid_field(format!("type: {why}")))?;
    let read = |view: &dyn View| {
        let totals = TypeTotals::load(view, target.binding.namespace.id(), &target.type_)?;
        let Some(old) = target.find(view)? else {
            let from_zero =
                restarts::list_for_first_policy(&target.type_, &policy.limits, totals.open_periods);
            return Ok((from_zero, Vec::new()));
        };
        let from_zero = restarts::list_for_change(&old.limits, &policy.limits, totals.open_periods);
        let change = Change::Limits(&policy.limits);
        Ok((from_zero, confirmation::list_reasons(view, &target.to_stored(old), change)?))
    };
    let (from_zero, reasons) = api.cluster.read(read).await?;
    let operation = target.build_operation(revision, Some(policy.limits), false);
    let confirmation_reasons = confirmation::check(reasons, query.dry_run, query.confirm)?;
    if !query.dry_run {
        set_policy(&api, target, operation).await?;
    }
    Ok(json_response(&StoreResponse { success: true, from_zero, confirmation_reasons }))
}

/// `DELETE /admin/policies/{type}`: deletes the policy of a type, with its plans and terms. That needs a
/// confirmation if the policy has terms, open billing periods or credits.
pub(crate) async fn delete(
    State(api): ApiState,
    restrictions: Restrictions,
    uri: Uri,
    query: ConfirmParameters,
    headers: HeaderMap,
) -> HttpResult {
    let target =
        PolicyTarget::parse(&api, &uri, query.binding.as_deref())?.with_author(&restrictions);
    let revision = expected_revision(&headers)?;
    let operation = target.build_operation(revision, None, query.confirm);
    let existed = set_policy(&api, target, operation).await?;
    Ok(json_response(&DeleteResponse { success: true, existed }))
}

/// Stores or removes a policy. Returns true if one existed before. Adds the policy's name and previous value to
/// the details for the admin audit log, and the counts of its use if it was removed.
async fn set_policy(
    api: &Api,
    PolicyTarget { binding, type_, .. }: PolicyTarget<'_>,
    operation: Operation,
) -> Result<bool> {
    let changed = json!({"kind": "policy", "binding": binding.name, "type": type_});
    let outcome = api.proposer.execute(None, operation).await?.outcome;
    let Outcome::PolicySet { before, removed } = outcome else {
        return Err(error::from_outcome(&outcome));
    };
    let before = before.map(|limits| NewPolicy { limits });
    if let Some(removed) = removed {
        add_audit_detail("removed", json!(removed));
    }
    add_audit_detail("before", json!(before));
    add_audit_detail("changed", changed);
    Ok(before.is_some())
}

/// `PUT /admin/policies/{type}/plans/{plan}`: stores a plan, which applies at once to all identifiers that have it.
pub(crate) async fn put_plan(
    State(api): ApiState,
    restrictions: Restrictions,
    uri: Uri,
    query: StoreParameters,
    body: Payload,
) -> HttpResult {
    let plan: NewPlan = body.parse_strict()?;
    set_audit_details(json!(&plan));
    let target =
        PolicyTarget::parse(&api, &uri, query.binding.as_deref())?.with_author(&restrictions);
    let name = parse_segment(&uri, 2, "plan")?;
    let read = |view: &dyn View, record| {
        let policy = target.to_stored(record);
        let reasons = confirmation::list_reasons(view, &policy, Change::Plan(&name, &plan.limits))?;
        Ok((policy.record.limits, reasons))
    };
    let (limits, reasons) = target.read(&api, read).await?;
    for (key, change) in &plan.limits {
        let invalid = |why| Error::invalid_field(format!("limits: {why}"));
        change.validate(key, &limits).map_err(invalid)?;
        if change.expires_time.is_some() {
            return Err(invalid(format!("{key}: expiresTime: only allowed in an override")).into());
        }
    }
    let operation = target.build_plan_operation(&name, Some(plan.limits));
    let confirmation_reasons = confirmation::check(reasons, query.dry_run, query.confirm)?;
    if !query.dry_run {
        set_plan(&api, target, &name, operation).await?;
    }
    Ok(json_response(&StoreResponse { success: true, from_zero: Vec::new(), confirmation_reasons }))
}

/// `DELETE /admin/policies/{type}/plans/{plan}`: deletes a plan that no terms name.
pub(crate) async fn delete_plan(
    State(api): ApiState,
    restrictions: Restrictions,
    uri: Uri,
    query: BindingParameters,
) -> HttpResult {
    let target =
        PolicyTarget::parse(&api, &uri, query.binding.as_deref())?.with_author(&restrictions);
    let name = parse_segment(&uri, 2, "plan")?;
    // A missing policy is a 404, as in the other routes.
    target.read(&api, |_, _| Ok(())).await?;
    let operation = target.build_plan_operation(&name, None);
    let existed = set_plan(&api, target, &name, operation).await?;
    Ok(json_response(&DeleteResponse { success: true, existed }))
}

/// Stores or removes a plan, like [`set_policy`].
async fn set_plan(
    api: &Api,
    PolicyTarget { binding, type_, .. }: PolicyTarget<'_>,
    name: &str,
    operation: Operation,
) -> Result<bool> {
    let changed = json!({"kind": "plan", "binding": binding.name, "type": type_, "plan": name});
    let before = match api.proposer.execute(None, operation).await?.outcome {
        Outcome::PlanSet { before } => before.map(|limits| NewPlan { limits }),
        Outcome::Rejected(Rejection::PlanInUse) => {
            let command =
                format_policy_command(api, binding.namespace.id(), "terms list", &[&type_]);
            let error = Error::from(Code::PlanInUse);
            return Err(Error {
                message: format!("{}: `{command}` shows them", error.message),
                ..error
            });
        }
        other => return Err(error::from_outcome(&other)),
    };
    add_audit_detail("before", json!(before));
    add_audit_detail("changed", changed);
    Ok(before.is_some())
}

/// `GET /admin/policies/{type}/terms`: returns a page of the identifiers that have terms.
pub(crate) async fn list_terms(
    State(api): ApiState,
    uri: Uri,
    query: ListTermsParameters,
) -> HttpResult {
    let target = PolicyTarget::parse(&api, &uri, query.binding.as_deref())?;
    let limit = query.limit.map_or(TERMS_LIMIT_MAX, |limit| limit.get() as usize);
    let first = query.cursor.as_deref().unwrap_or_default();
    let read = |view: &dyn View| {
        let policy =
            policy::find_with_placeholder(view, target.binding.namespace.id(), &target.type_)?;
        let list = |policy| terms::list(view, &policy, first, limit + 1, api.cluster.now_ms());
        run_in_place(|| policy.map(list).transpose())
    };
    let mut rows = api.cluster.read(read).await?.ok_or_else(|| target.missing_error(&api))?;
    let cursor = (rows.len() > limit).then(|| rows.remove(limit).0);
    let rows = rows.into_iter().filter(|(_, terms)| !terms.is_empty());
    let identifiers = rows.map(|(identifier, terms)| IdentifierTerms::new(identifier, terms));
    Ok(json_response(&TermsPage { identifiers: identifiers.collect(), cursor }))
}

fn to_api_policy(api: &Api, view: &dyn View, stored: StoredPolicy) -> io::Result<Policy> {
    let StoredPolicy { namespace, type_, record } = stored;
    let binding = api.bindings.iter().find(|binding| binding.namespace.id() == namespace);
    let plans = plan::list(view, record.number)?.into_iter();
    let plans = plans.map(|(name, PlanRecord { limits, identifiers, .. })| Plan {
        name,
        limits,
        identifiers,
    });
    Ok(Policy {
        binding: binding.map(|binding| binding.name.clone()),
        r#type: type_,
        limits: record.limits,
        plans: plans.collect(),
        identifiers: record.identifiers,
        revision: record.revision,
        updated_time: record.updated_ms,
    })
}
