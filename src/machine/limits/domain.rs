//! Atomically replaces all policies of one or more Envoy domains: see [`tallykeep_primitives::descriptor`].

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::Limits;

use super::policy::StoredPolicy;
use crate::Transaction;
use crate::command::SetPolicy;
use crate::error::ApplyResult;
use crate::limits::policy;
use crate::object::NamespaceId;
use crate::outcome::{Outcome, PolicyUse, Rejection};

/// The complete new set of policies for one or more Envoy domains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetDomains {
    /// The namespace of the policies' limiters.
    pub namespace: NamespaceId,
    /// The type prefix of each domain.
    pub prefixes: Vec<String>,
    /// The policies.
    pub policies: Vec<DomainPolicy>,
    /// Confirms the removal of policies that are [in use](PolicyUse).
    pub confirm: bool,
}

/// A policy of a domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainPolicy {
    /// The policy's type.
    pub type_: String,
    /// The policy's limits.
    pub limits: Limits,
    /// The policy's rank in the matching order: among types with patterns, the smallest value is tried first.
    pub position: u32,
}

impl SetDomains {
    /// Returns true if the type belongs to one of the domains.
    pub fn contains_type(&self, type_: &str) -> bool {
        self.prefixes.iter().any(|prefix| type_.starts_with(prefix))
    }

    /// Returns true if this command replaces or removes the stored policy.
    pub fn replaces(&self, stored: &StoredPolicy) -> bool {
        stored.namespace == self.namespace && self.contains_type(&stored.type_)
    }
}

/// Atomically stores the given policies and removes the domains' other policies. A policy that remains keeps its
/// plans and terms.
pub(crate) fn set(tx: &mut Transaction, set: &SetDomains) -> ApplyResult<Outcome> {
    let namespace = set.namespace;
    let kept: BTreeSet<_> = set.policies.iter().map(|new| &new.type_).collect();
    let mut removed = policy::list(&tx.rows)?;
    removed.retain(|old| set.replaces(old) && !kept.contains(&old.type_));

    // A confirmation applies to all policies, so the rejection counts them all.
    let used = policy::count_use(&tx.rows, namespace, removed.iter().map(|old| &old.type_))?;
    if used != PolicyUse::default() && !set.confirm {
        return Err(Rejection::PolicyInUse(used).into());
    }

    let build_change = |type_, limits| SetPolicy {
        namespace,
        type_,
        limits,
        revision: None,
        confirm: true,
        author: None,
    };
    tx.run_atomically(removed.len() + set.policies.len(), |tx| {
        // Removals come first, because they free capacity.
        for old in removed {
            policy::set(tx, &build_change(old.type_, None))?;
        }
        for new in &set.policies {
            let change = build_change(new.type_.clone(), Some(new.limits.clone()));
            policy::set_with_match_order(tx, &change, Some(new.position))?;
        }
        Ok(Outcome::DomainsSet { removed: used })
    })
}
