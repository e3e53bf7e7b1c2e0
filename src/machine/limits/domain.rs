//! Atomically replaces all policies of one or more Envoy domains: see [`tallykeep_primitives::descriptor`].

use std::collections::BTreeSet;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::Limits;

use super::policy::StoredPolicy;
use crate::Transaction;
use crate::command::SetPolicy;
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
pub(crate) fn set(tx: &mut Transaction, set: &SetDomains) -> io::Result<Outcome> {
    let namespace = set.namespace;
    let kept: BTreeSet<_> = set.policies.iter().map(|new| &new.type_).collect();
    let mut stored = policy::list(&tx.rows)?;
    stored.retain(|old| set.replaces(old));
    // Removals come first, because they free capacity.
    let removed = stored.iter().map(|old| &old.type_).filter(|type_| !kept.contains(type_));
    let used = policy::count_use(&tx.rows, namespace, removed.clone())?;
    // A confirmation applies to all policies, so the rejection counts them all.
    if used != PolicyUse::default() && !set.confirm {
        return Ok(Outcome::Rejected(Rejection::PolicyInUse(used)));
    }
    let removed = removed.map(|type_| (type_, None));
    let changes: Vec<_> =
        removed.chain(set.policies.iter().map(|new| (&new.type_, Some(new)))).collect();
    tx.run_atomically(changes.len(), |tx| {
        for (type_, new) in changes {
            let (type_, limits) = (type_.clone(), new.map(|new| new.limits.clone()));
            let change = SetPolicy { namespace, type_, limits, revision: None, confirm: true };
            let outcome = policy::set_with_match_order(tx, &change, new.map(|new| new.position))?;
            if matches!(outcome, Outcome::Rejected(_)) {
                return Ok((outcome, false));
            }
        }
        Ok((Outcome::DomainsSet { removed: used }, true))
    })
}
