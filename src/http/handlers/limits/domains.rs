//! `POST /admin/policies`: atomically replaces all policies of some Envoy domains.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;
use serde_json::json;

use tallykeep_api_types::{Domains, PolicyChange, PolicyChanges};
use tallykeep_machine::format::POLICIES_MAX;
use tallykeep_machine::limits::billing::TypeTotals;
use tallykeep_machine::limits::policy::{self, StoredPolicy};
use tallykeep_machine::{
    DomainPolicy, NamespaceId, Operation, Outcome, Rejection, SetDomains, View,
};
use tallykeep_primitives::descriptor::DescriptorType;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::limit::Limit;

use super::restarts;
use crate::base::body::Payload;
use crate::base::error::{self, HttpResult};
use crate::base::parameters::ConfirmParameters;
use crate::base::response::json_response;
use crate::bindings::Class;
use crate::context::api::ApiState;
use crate::context::trees::match_order;
use crate::middleware::auth::{add_audit_detail, set_audit_details};

/// `POST /admin/policies`: replaces the policies of the given domains, and responds with the changes. The
/// removal of policies with terms or open billing periods needs a confirmation, as does a change that strands credits.
pub(crate) async fn import_policies(
    State(api): ApiState,
    ConfirmParameters { binding, confirm }: ConfirmParameters,
    body: Payload,
) -> HttpResult {
    let domains: Domains = body.parse_strict()?;
    set_audit_details(json!({"domains": domains.domains, "dryRun": domains.dry_run}));
    let dry_run = domains.dry_run;
    let namespace = api.bindings.resolve(Class::RateLimiter, binding.as_deref())?.namespace.id();
    let set = build_command(namespace, domains, confirm)?;
    let mut stored = api.cluster.read(|view: &dyn View| policy::list(view)).await?;
    let all = stored.len();
    stored.retain(|one| set.replaces(one));
    // The state machine would reject this too, but a dry run must also report it.
    if (all - stored.len() + set.policies.len()) as u64 > POLICIES_MAX {
        return Err(error::from_rejection(Rejection::PoliciesFull).into());
    }
    if !dry_run && !confirm {
        check_credits(api.cluster.state(), &stored, &set.policies)?;
    }
    let changes = diff_policies(stored, &set.policies);
    let operation = Operation::SetDomains(set);
    if dry_run {
        api.proposer.require_version(operation.min_version()).await?;
    } else {
        match api.proposer.execute(None, operation).await?.outcome {
            Outcome::DomainsSet { removed } => add_audit_detail("removed", json!(removed)),
            other => return Err(error::from_outcome(&other).into()),
        }
    }
    add_audit_detail("changes", json!(changes));
    Ok(json_response(&PolicyChanges { changes }))
}

fn build_command(namespace: NamespaceId, domains: Domains, confirm: bool) -> Result<SetDomains> {
    let invalid = |why| Err(Error::invalid_field(why));
    if domains.domains.len() as u64 > POLICIES_MAX {
        return invalid(format!("domains: expected at most {POLICIES_MAX}"));
    }
    let names = domains.domains.into_iter().map(String::from);
    let prefixes = names.map(|name| DescriptorType::from_domain(name.as_bytes()).prefix());
    let mut set =
        SetDomains { namespace, prefixes: prefixes.collect(), policies: Vec::new(), confirm };
    let mut seen = BTreeSet::new();
    let mut patterns = 0;
    for tallykeep_api_types::DomainPolicy { r#type, limits } in domains.policies {
        let type_ = String::from(r#type);
        if !set.contains_type(&type_) {
            return invalid(format!("policies: the type {type_:?} is in none of the domains"));
        }
        if !seen.insert(type_.clone()) {
            return invalid(format!("policies: the type {type_:?} appears twice"));
        }
        // Only patterns need an order. The others keep their revisions when a policy is put before them.
        patterns += u32::from(has_wildcard(&type_));
        let position = if has_wildcard(&type_) { patterns } else { u32::MAX };
        set.policies.push(DomainPolicy { type_, limits, position });
    }
    Ok(set)
}

/// Requires a confirmation if replacing the `stored` policies with the `new` ones would strand credits.
fn check_credits(view: &dyn View, stored: &[StoredPolicy], new: &[DomainPolicy]) -> Result<()> {
    let new: BTreeMap<_, _> = new.iter().map(|new| (&new.type_, &new.limits[..])).collect();
    let mut message = String::new();
    for StoredPolicy { namespace, type_, record } in stored {
        let totals = TypeTotals::load(view, *namespace, type_).map_err(Error::read_failed)?;
        let after = new.get(type_).copied().unwrap_or_default();
        let stranded = restarts::describe_stranded_credits(&record.limits, after, &totals.balances);
        if !stranded.is_empty() {
            message += &format!("{type_}: {stranded}");
        }
    }
    if message.is_empty() {
        return Ok(());
    }
    // The same confirmation allows the removal of policies that are in use.
    if stored.iter().any(|old| !new.contains_key(&old.type_)) {
        message += "Policies would be deleted with their plans and terms: a dry run lists them. ";
    }
    message += "Nothing was changed. If this is intended, confirm it: --yes, or ?confirm=true";
    Err(Error::new(Code::ConfirmationRequired, message))
}

fn has_wildcard(type_: &str) -> bool {
    type_.contains('*')
}

fn diff_policies(mut stored: Vec<StoredPolicy>, new: &[DomainPolicy]) -> Vec<PolicyChange> {
    stored.sort_by_key(|old| match_order(&old.record));
    let staying = stored.iter().map(|old| &old.type_);
    let staying =
        staying.filter(|type_| has_wildcard(type_) && new.iter().any(|new| new.type_ == **type_));
    let mut staying = staying.cloned().collect::<Vec<_>>().into_iter();
    let mut stored: BTreeMap<_, _> =
        stored.into_iter().map(|old| (old.type_, old.record)).collect();
    let mut changes = Vec::new();
    for DomainPolicy { type_, limits, .. } in new {
        let old = stored.remove(type_);
        let goes_on = |limit: &Limit| {
            old.iter().flat_map(|old| old.limits.iter()).any(|old| old.shares_counter(limit))
        };
        let from_zero = limits.iter().filter(|limit| !goes_on(limit));
        let change = PolicyChange {
            r#type: type_.clone(),
            before: old.as_ref().map(|old| old.limits.to_string()),
            after: Some(limits.to_string()),
            from_zero: from_zero.map(Limit::to_string).collect(),
            moved: old.is_some() && has_wildcard(type_) && staying.next().as_ref() != Some(type_),
            identifiers: old.map_or(0, |old| old.identifiers),
        };
        if change.before != change.after || change.moved || change.identifiers > 0 {
            changes.push(change);
        }
    }
    changes.extend(stored.into_iter().map(|(type_, old)| PolicyChange {
        r#type: type_,
        before: Some(old.limits.to_string()),
        after: None,
        from_zero: Vec::new(),
        moved: false,
        identifiers: old.identifiers,
    }));
    changes
}
