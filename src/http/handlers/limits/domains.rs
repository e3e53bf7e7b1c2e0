//! `POST /admin/policies`: atomically replaces all policies of some Envoy domains.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use axum::extract::State;
use serde_json::json;

use tallykeep_api_types::{Domains, PolicyChange, PolicyChanges};
use tallykeep_machine::format::POLICIES_MAX;
use tallykeep_machine::limits::policy::{self, StoredPolicy};
use tallykeep_machine::{
    DomainPolicy, NamespaceId, Operation, Outcome, Rejection, SetDomains, View,
};
use tallykeep_primitives::descriptor::DescriptorType;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_primitives::limit::Limit;

use super::confirmation::{self, Change};
use crate::base::body::Payload;
use crate::base::error::{self, HttpResult};
use crate::base::parameters::ConfirmParameters;
use crate::base::response::json_response;
use crate::bindings::Class;
use crate::context::api::ApiState;
use crate::context::trees::match_order;
use crate::middleware::auth::{add_audit_detail, set_audit_details};

const _: () = assert!(
    POLICIES_MAX == tallykeep_api_types::bounds::POLICIES_MAX,
    "`policy import` checks this limit before it sends the policies"
);

/// `POST /admin/policies`: replaces the policies of the given domains, and responds with the changes. Some
/// changes need a [`confirmation`].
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
    let reasons =
        list_reasons(api.cluster.state(), &stored, &set.policies).map_err(Error::read_failed)?;
    let changes = diff_policies(stored, &set.policies);
    let operation = Operation::SetDomains(set);
    let confirmation_reasons = confirmation::check(reasons, dry_run, confirm)?;
    if !dry_run {
        match api.proposer.execute(None, operation).await?.outcome {
            Outcome::DomainsSet { removed } => add_audit_detail("removed", json!(removed)),
            other => return Err(error::from_outcome(&other).into()),
        }
    }
    add_audit_detail("changes", json!(changes));
    Ok(json_response(&PolicyChanges { changes, confirmation_reasons }))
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

/// Lists the reasons why replacing the `stored` policies with the `new` ones needs a confirmation.
fn list_reasons(
    view: &dyn View,
    stored: &[StoredPolicy],
    new: &[DomainPolicy],
) -> io::Result<Vec<String>> {
    let new: BTreeMap<_, _> = new.iter().map(|new| (&new.type_, &new.limits[..])).collect();
    let mut reasons = Vec::new();
    for old in stored {
        let change = new.get(&old.type_).copied().map_or(Change::Deletion, Change::ImportedLimits);
        for reason in confirmation::list_reasons(view, old, change)? {
            reasons.push(format!("{}: {reason}", old.type_));
        }
    }
    Ok(reasons)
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
            old.iter().flat_map(|old| old.limits.iter()).any(|old| limit.continues_count(old))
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
