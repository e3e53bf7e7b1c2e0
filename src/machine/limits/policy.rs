//! Policies: limits that are stored for a type, for checks without a limit of their own.
//!
//! Policies are the same for all callers, and change for all of them at once. A check uses the policy that is stored
//! when the check is applied. Its [plans](super::plan) and an identifier's [terms](super::terms) change its limits.
//!
//! Invariants:
//! - [`PolicyTotals`] stores the total numbers of rows, and [`PolicyRecord::rows`] the number of one policy's rows
//!   of terms. Only the total includes the terms of deleted policies.
//! - Each change of a policy has its own revision, even if it restores an earlier limit. So a reader who finds the same
//!   revision twice knows that nothing has changed in between.

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;
use tallykeep_primitives::limit::Limits;

use super::billing::TypeTotals;
use super::plan;
use super::schedule::Task;
use crate::command::SetPolicy;
use crate::error::ApplyResult;
use crate::format::POLICIES_MAX;
use crate::object::NamespaceId;
use crate::outcome::{Outcome, PolicyUse, Rejection};
use crate::table::{Table, View, corrupt, read};
use crate::{Transaction, keys};

/// The stored record of a policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRecord {
    /// The limits. An imported policy may have none: then it allows everything, and counts nothing.
    pub limits: Limits,
    /// When the policy was stored, in ms since the Unix epoch.
    pub updated_ms: u64,
    /// The value of [`PolicyTotals::changes`] when the policy was stored.
    pub revision: u64,
    /// The number of identifiers with terms.
    pub identifiers: u64,
    /// The number of rows of terms. Under a token bucket, a row outlives its terms.
    pub rows: u64,
    /// The rank of a policy imported from Envoy in the matching order: among types with patterns, the smallest value is
    /// tried first. `None` for other policies.
    pub position: Option<u32>,
    /// The policy's first revision. It is part of the keys of its plans and terms, so a later policy of the type has none.
    pub number: u64,
}

/// The stored totals of all policies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTotals {
    /// The number of policies.
    pub policies: u64,
    /// The number of rows of terms, of all policies.
    pub identifiers: u64,
    /// Increases whenever a policy is stored or removed.
    pub changes: u64,
}

/// A stored policy with its namespace and type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredPolicy {
    /// The namespace of the policy's limiters.
    pub namespace: NamespaceId,
    /// The type.
    pub type_: String,
    /// The policy's record.
    pub record: PolicyRecord,
}

/// Stores or removes a policy. Storing the same one again changes nothing.
pub(crate) fn set(tx: &mut Transaction, set: &SetPolicy) -> ApplyResult<Outcome> {
    set_with_match_order(tx, set, None)
}

/// Stores or removes a policy like [`set`], and updates its rank in the matching order ([`PolicyRecord::position`]) if
/// one is given.
pub(crate) fn set_with_match_order(
    tx: &mut Transaction,
    set: &SetPolicy,
    position: Option<u32>,
) -> ApplyResult<Outcome> {
    let SetPolicy { namespace, type_, limits, revision, confirm } = set;
    let old = find(&tx.rows, *namespace, type_)?;
    let old = old.as_ref();
    let position = position.or(old.and_then(|old| old.position));

    let before = old.map(|old| old.limits.clone());
    let is_moved = old.is_some_and(|old| old.position != position);
    if before == *limits && !is_moved {
        // This may be a retry whose response was lost, so the revision is not compared.
        return Ok(Outcome::PolicySet { before, removed: None });
    }
    let current_revision = old.map_or(0, |old| old.revision);
    if revision.is_some_and(|expected| expected != current_revision) {
        return Err(Rejection::RevisionChanged.into());
    }

    let key = keys::policy_key(*namespace, type_);
    let mut totals = load_totals(&tx.rows)?;
    totals.changes += 1;
    let mut removed = None;
    if let Some(limits) = limits {
        if old.is_none() {
            if totals.policies >= POLICIES_MAX {
                return Err(Rejection::PoliciesFull.into());
            }
            totals.policies += 1;
        }
        // A policy that is replaced keeps its number, and with it its plans and terms.
        let record = PolicyRecord {
            limits: limits.clone(),
            updated_ms: tx.now_ms(),
            revision: totals.changes,
            identifiers: old.map_or(0, |old| old.identifiers),
            rows: old.map_or(0, |old| old.rows),
            position,
            number: old.map_or(totals.changes, |old| old.number),
        };
        write_row(tx, key, Some(&record));
    } else if let Some(old) = old {
        let used = count_use(&tx.rows, *namespace, [type_])?;
        if used != PolicyUse::default() && !confirm {
            return Err(Rejection::PolicyInUse(used).into());
        }
        removed = Some(used);
        totals.policies -= 1;
        remove_plans_and_terms(tx, old)?;
        write_row(tx, key, None);
    }
    tx.rows.write(Table::Register, keys::POLICIES.to_vec(), &totals);
    Ok(Outcome::PolicySet { before, removed })
}

/// Removes the plans of a policy, and schedules the removal of its terms, which may be too many for one command.
fn remove_plans_and_terms(tx: &mut Transaction, policy: &PolicyRecord) -> io::Result<()> {
    for (name, _) in plan::list(&tx.rows, policy.number)? {
        tx.rows.delete(Table::Register, keys::plan_key(policy.number, &name));
    }
    if policy.rows > 0 {
        let first = keys::terms_key(policy.number, "");
        Task::RemoveOrphans.schedule(tx, tx.confirmed_ms(), &first, &[])?;
    }
    Ok(())
}

/// Returns the total use of the policies of `types`. It reads two rows for each, however many customers there are.
pub(super) fn count_use<'a>(
    view: &dyn View,
    namespace: NamespaceId,
    types: impl IntoIterator<Item = &'a String>,
) -> io::Result<PolicyUse> {
    let mut used = PolicyUse::default();
    for type_ in types {
        used.identifiers += find(view, namespace, type_)?.map_or(0, |policy| policy.identifiers);
        let totals = TypeTotals::load(view, namespace, type_)?;
        used.open_periods += totals.open_periods;
        used.balances += totals.balances.values().sum::<u64>();
    }
    Ok(used)
}

/// Reads the policy of a type, if there is one.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn find(
    view: &dyn View,
    namespace: NamespaceId,
    type_: &str,
) -> io::Result<Option<PolicyRecord>> {
    read(view, Table::Register, &keys::policy_key(namespace, type_))
}

/// Reads a policy like [`find`], but only once in a batch.
pub(super) fn find_cached(
    tx: &Transaction,
    namespace: NamespaceId,
    type_: &str,
) -> io::Result<Option<PolicyRecord>> {
    let mut cache = tx.policies.borrow_mut();
    let policies = cache.entry(namespace).or_default();
    if let Some(record) = policies.get(type_) {
        return Ok(Some(record.clone()));
    }
    let record = find(&tx.rows, namespace, type_)?;
    policies.extend(record.clone().map(|record| (type_.to_owned(), record)));
    Ok(record)
}

/// Stores or deletes the row of a policy. All such writes must use this function, which clears the cache of [`find_cached`].
pub(super) fn write_row(tx: &mut Transaction, key: Vec<u8>, record: Option<&PolicyRecord>) {
    tx.policies.get_mut().clear();
    match record {
        Some(record) => tx.rows.write(Table::Register, key, record),
        None => tx.rows.delete(Table::Register, key),
    }
}

/// Lists all policies by namespace and type.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn list(view: &dyn View) -> io::Result<Vec<StoredPolicy>> {
    let (from, to) = keys::policy_range();
    let rows = view.scan(Table::Register, &from, &to, usize::MAX)?;
    let stored = rows.into_iter().map(|(key, value)| {
        let (namespace, type_) =
            keys::split_policy(&key).ok_or_else(|| corrupt("invalid policy key"))?;
        let record = codec::decode_stored(&value)?;
        Ok(StoredPolicy { namespace, type_: type_.to_owned(), record })
    });
    stored.collect()
}

/// Returns a number that starts at 0, and increases whenever a policy is stored or removed.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn revision(view: &dyn View) -> io::Result<u64> {
    Ok(load_totals(view)?.changes)
}

/// Returns the totals of the stored policies.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn load_totals(view: &dyn View) -> io::Result<PolicyTotals> {
    Ok(read(view, Table::Register, keys::POLICIES)?.unwrap_or_default())
}
