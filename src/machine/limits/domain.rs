//! Replaces all policies of some of Envoy's domains at once: see [`tallykeep_primitives::descriptor`].

use std::collections::BTreeSet;
use std::io;

use serde::{Deserialize, Serialize};

use super::policy::StoredPolicy;
use crate::Transaction;
use crate::command::{NewPolicy, SetPolicy};
use crate::limits::policy;
use crate::object::NamespaceId;
use crate::outcome::Outcome;

/// All policies that some domains shall have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetDomains {
    /// The namespace of the policies' limiters.
    pub namespace: NamespaceId,
    /// For each domain, what its types begin with.
    pub prefixes: Vec<String>,
    /// The policies.
    pub policies: Vec<DomainPolicy>,
}

/// A policy of a domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainPolicy {
    /// Its type.
    pub type_: String,
    /// Its content.
    pub policy: NewPolicy,
    /// See [`policy::PolicyRecord::position`].
    pub position: u32,
}

impl SetDomains {
    /// Whether a type is in one of the domains.
    pub fn has(&self, type_: &str) -> bool {
        self.prefixes.iter().any(|prefix| type_.starts_with(prefix))
    }

    /// Whether a stored policy is replaced or removed.
    pub fn replaces(&self, stored: &StoredPolicy) -> bool {
        stored.namespace == self.namespace && self.has(&stored.type_)
    }
}

/// Stores the policies and removes the domains' others, or changes nothing. A policy that stays keeps its exceptions.
pub(crate) fn set(tx: &mut Transaction, set: &SetDomains) -> io::Result<Outcome> {
    let namespace = set.namespace;
    let kept: BTreeSet<_> = set.policies.iter().map(|new| &new.type_).collect();
    let mut stored = policy::list(&tx.rows)?;
    stored.retain(|old| set.replaces(old));
    // The removals come first, because they make room.
    let removed = stored.iter().map(|old| &old.type_).filter(|type_| !kept.contains(type_));
    let removed = removed.map(|type_| (type_, None));
    let changes: Vec<_> =
        removed.chain(set.policies.iter().map(|new| (&new.type_, Some(new)))).collect();
    tx.all_or_none(changes.len(), |tx| {
        for (type_, new) in changes {
            let policy = new.map(|new| new.policy.clone());
            let change = SetPolicy { namespace, type_: type_.clone(), policy, revision: None };
            let outcome = policy::set_at(tx, &change, new.map(|new| new.position))?;
            if matches!(outcome, Outcome::Refused(_)) {
                return Ok((outcome, false));
            }
        }
        Ok((Outcome::Done, true))
    })
}
