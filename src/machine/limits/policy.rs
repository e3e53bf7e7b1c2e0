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

use super::plan;
use super::schedule::Task;
use crate::command::SetPolicy;
use crate::format::POLICIES_MAX;
use crate::object::NamespaceId;
use crate::outcome::{Outcome, PolicyUse, Rejection};
use crate::records::OPEN_PERIODS;
use crate::table::{Table, View, corrupt, read, read_as};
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
pub(crate) fn set(tx: &mut Transaction, set: &SetPolicy) -> io::Result<Outcome> {
    set_with_match_order(tx, set, None)
}

/// Stores or removes a policy like [`set`], and updates its rank in the matching order ([`PolicyRecord::position`]) if
/// one is given.
pub(crate) fn set_with_match_order(
    tx: &mut Transaction,
    set: &SetPolicy,
    position: Option<u32>,
) -> io::Result<Outcome> {
    let SetPolicy { namespace, type_, limits, revision, confirm } = set;
    let key = keys::policy_key(*namespace, type_);
    let before = find(&tx.rows, *namespace, type_)?;
    let existed = before.is_some();
    let removed = (existed && limits.is_none()).then(|| count_use(&tx.rows, *namespace, [type_]));
    let removed = removed.transpose()?;
    let done =
        Outcome::PolicySet { before: before.as_ref().map(|old| old.limits.clone()), removed };
    let position = position.or(before.as_ref().and_then(|before| before.position));
    let stored = before.as_ref().map(|before| (&before.limits, before.position));
    if stored == limits.as_ref().map(|limits| (limits, position)) {
        // This may be a retry whose response was lost, so the revision is not compared.
        return Ok(done);
    }
    if revision.is_some_and(|expected| before.as_ref().map_or(0, |old| old.revision) != expected) {
        return Ok(Outcome::Rejected(Rejection::RevisionChanged));
    }
    if let Some(used) = removed.filter(|used| *used != PolicyUse::default() && !confirm) {
        return Ok(Outcome::Rejected(Rejection::PolicyInUse(used)));
    }
    let mut all = load_totals(&tx.rows)?;
    all.changes += 1;
    let (identifiers, rows, number) =
        before.map_or((0, 0, all.changes), |old| (old.identifiers, old.rows, old.number));
    match limits {
        Some(limits) => {
            if !existed && all.policies >= POLICIES_MAX {
                return Ok(Outcome::Rejected(Rejection::PoliciesFull));
            }
            all.policies += u64::from(!existed);
            let record = PolicyRecord {
                limits: limits.clone(),
                updated_ms: tx.now_ms(),
                revision: all.changes,
                identifiers,
                rows,
                position,
                number,
            };
            tx.rows.write(Table::Register, key, &record);
        }
        None => {
            all.policies -= 1;
            for (name, _) in plan::list(&tx.rows, number)? {
                tx.rows.delete(Table::Register, keys::plan_key(number, &name));
            }
            if rows > 0 {
                let first = keys::terms_key(number, "");
                Task::RemoveOrphans.schedule(tx, tx.confirmed_ms(), &first, &[])?;
            }
            tx.rows.delete(Table::Register, key);
        }
    }
    tx.rows.write(Table::Register, keys::POLICIES.to_vec(), &all);
    Ok(done)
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
        let key = keys::period_count_key(namespace, type_);
        used.open_periods += read_as(&OPEN_PERIODS, view, Table::Register, &key)?.unwrap_or(0);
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

pub(crate) fn load_totals(view: &dyn View) -> io::Result<PolicyTotals> {
    Ok(read(view, Table::Register, keys::POLICIES)?.unwrap_or_default())
}
