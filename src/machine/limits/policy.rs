//! Policies: limits that are stored for a type, for checks without a limit of their own.
//!
//! Policies are the same for all callers, and change for all of them at once. A check uses the policy that is stored
//! when the check is applied. Its [plans](super::plan) and an identifier's [terms](super::terms) change its limits.
//!
//! A type without a policy can have blocks, which need a record to belong to. Such a type has a *placeholder*, which only
//! [`find_with_placeholder`] and [`list_with_placeholders`] return. A policy that is stored later takes over its blocks.
//!
//! Invariants:
//! - A placeholder exists only while it has rows of terms, and those contain only blocks.
//! - [`PolicyTotals`] stores the total numbers of rows, and [`PolicyRecord::rows`] the number of one policy's rows
//!   of terms. Only the total includes the terms of deleted policies.
//! - Each change of a policy has its own revision, even if it restores an earlier limit. So a reader who finds the same
//!   revision twice knows that nothing has changed in between.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::limit::Limits;
use tallykeep_primitives::terms::Terms;
use tallykeep_primitives::usage::Action;
use tallykeep_primitives::{binary_layout, codec};

use super::billing::TypeTotals;
use super::limiter::Rule;
use super::schedule::Task;
use super::terms::TermsRecord;
use super::{caps, plan, usage_log};
use crate::command::SetPolicy;
use crate::error::ApplyResult;
use crate::format::POLICIES_MAX;
use crate::object::NamespaceId;
use crate::outcome::{Outcome, PolicyUse, Rejection};
use crate::table::{Table, View, corrupt, read};
use crate::{Transaction, keys};

/// The stored record of a policy, or a placeholder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct PolicyRecord {
    /// The limits. An imported policy may have none: then it allows everything, and counts nothing.
    pub limits: Limits,
    /// When the policy was stored, in ms since the Unix epoch.
    pub updated_ms: u64,
    /// The value of [`PolicyTotals::changes`] when the policy was stored; 0 in a placeholder.
    pub revision: u64,
    /// The number of identifiers with terms.
    pub identifiers: u64,
    /// The number of rows of terms. Under a token bucket, a row outlives its terms.
    pub rows: u64,
    /// The rank of a policy imported from Envoy in the matching order: among types with patterns, the smallest value is
    /// tried first. `None` for other policies.
    pub position: Option<u32>,
    /// The value of [`PolicyTotals::changes`] when the record was created. It is part of the keys of its plans and terms,
    /// so a policy that is stored after a deletion has none.
    pub number: u64,
    /// The number of rows of terms that contain a block. `None` if no row was written since [`crate::SINCE_0_5`], or if
    /// earlier rows existed at that time, which may be too many to count.
    pub blocks: Option<u64>,
}

binary_layout!(PolicyRecord {
    limits, updated_ms, revision, identifiers, rows, position + blocks, number,
});

impl PolicyRecord {
    /// Returns a placeholder without blocks, which is not stored yet.
    pub(super) fn new_placeholder(totals: &PolicyTotals) -> Result<Self, Rejection> {
        if totals.policies >= POLICIES_MAX {
            return Err(Rejection::PoliciesFull);
        }
        Ok(Self {
            limits: Limits::NONE,
            updated_ms: 0,
            revision: 0,
            identifiers: 0,
            rows: 0,
            position: None,
            number: totals.changes + 1,
            blocks: None,
        })
    }

    /// Returns true if the type has no policy, and the record exists only for its blocks.
    pub fn is_placeholder(&self) -> bool {
        self.revision == 0
    }

    /// Returns true if any limit is billed.
    pub(super) fn is_metered(&self) -> bool {
        self.limits.iter().any(|limit| limit.metered)
    }

    /// Returns false if it is certain that no identifier is blocked.
    pub(super) fn may_have_blocks(&self) -> bool {
        self.blocks.unwrap_or(self.rows) > 0
    }
}

/// The stored totals of all policies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTotals {
    /// The number of policies and placeholders.
    pub policies: u64,
    /// The number of rows of terms, of all policies.
    pub identifiers: u64,
    /// Increases whenever a policy is stored or removed, or a placeholder is created.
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
    let SetPolicy { namespace, type_, limits, revision, confirm, author } = set;
    let stored = find_with_placeholder(&tx.rows, *namespace, type_)?;
    let old = stored.as_ref().filter(|record| !record.is_placeholder());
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
    let mut removed = None;
    if let Some(limits) = limits {
        // A record that is replaced keeps its number, and with it its plans and terms.
        let kept = match stored.clone() {
            Some(record) => record,
            None => {
                let record = PolicyRecord::new_placeholder(&totals)?;
                totals.policies += 1;
                record
            }
        };
        let record = PolicyRecord {
            limits: limits.clone(),
            updated_ms: tx.now_ms(),
            revision: totals.changes + 1,
            position,
            ..kept
        };
        write_row(tx, key, Some(&record));
    } else if let Some(old) = old {
        let used = count_use(&tx.rows, *namespace, [type_])?;
        if used != PolicyUse::default() && !confirm {
            return Err(Rejection::PolicyInUse(used).into());
        }
        removed = Some(used);
        totals.policies -= 1;
        remove_plans_and_terms(tx, set, old)?;
        write_row(tx, key, None);
    }
    totals.changes += 1;
    tx.rows.write(Table::Register, keys::POLICIES.to_vec(), &totals);

    let is_metered =
        before.iter().chain(limits).flat_map(|it| it.iter()).any(|limit| limit.metered);
    if is_metered && before != *limits {
        let [before, after] = [&before, limits].map(|limits| limits.as_deref().map(<[_]>::to_vec));
        let action = Action::Policy { before, after, author: author.clone() };
        usage_log::log_policy_change(tx, *namespace, type_, action)?;
    }
    Ok(Outcome::PolicySet { before, removed })
}

/// Removes the plans of a policy, and schedules the removal of its terms, which may be too many for one command.
fn remove_plans_and_terms(
    tx: &mut Transaction,
    set: &SetPolicy,
    policy: &PolicyRecord,
) -> io::Result<()> {
    for (plan, record) in plan::list(&tx.rows, policy.number)? {
        tx.rows.delete(Table::Register, keys::plan_key(policy.number, &plan));
        if policy.is_metered() {
            let before = Some(record.limits);
            let action = Action::Plan { plan, before, after: None, author: set.author.clone() };
            usage_log::log_policy_change(tx, set.namespace, &set.type_, action)?;
        }
    }
    caps::remove(tx, policy.number);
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
    Ok(find_with_placeholder(view, namespace, type_)?.filter(|record| !record.is_placeholder()))
}

/// Reads the policy or the placeholder of a type, if there is one.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn find_with_placeholder(
    view: &dyn View,
    namespace: NamespaceId,
    type_: &str,
) -> io::Result<Option<PolicyRecord>> {
    read(view, Table::Register, &keys::policy_key(namespace, type_))
}

/// A policy or a placeholder that a batch has read.
pub(crate) struct CachedPolicy {
    pub(super) record: PolicyRecord,
    /// The rules of the identifiers that have no terms except for a plan, by that plan.
    rules: RefCell<BTreeMap<Option<String>, Rc<Rule<'static>>>>,
}

impl CachedPolicy {
    /// Returns the rule of an identifier with these terms. The policy is combined with each plan only once.
    pub(super) fn resolve_rule(
        &self,
        view: &dyn View,
        record: TermsRecord,
    ) -> io::Result<Rc<Rule<'static>>> {
        let build = |record| Rule::new(view, self.record.clone(), record).map(Rc::new);
        let Terms {
            plan,
            pending_plan: None,
            overrides,
            caps: None,
            block: None,
            billing_period: None,
        } = &record.terms
        else {
            return build(record);
        };
        if !overrides.is_empty() {
            return build(record);
        }
        let mut rules = self.rules.borrow_mut();
        let mut rule = match rules.get(plan) {
            Some(rule) => rule.clone(),
            None => {
                let rule = build(TermsRecord { terms: record.terms.clone(), updated_ms: 0 })?;
                rules.entry(plan.clone()).or_insert(rule).clone()
            }
        };
        if record.updated_ms > rule.changed_ms {
            Rc::make_mut(&mut rule).changed_ms = record.updated_ms;
        }
        Ok(rule)
    }
}

/// Returns the policy or the placeholder of a type, if there is one and it satisfies `is_wanted`. The row is read only once
/// in a batch.
pub(super) fn find_cached(
    tx: &Transaction,
    namespace: NamespaceId,
    type_: &str,
    is_wanted: impl Fn(&PolicyRecord) -> bool,
) -> io::Result<Option<Rc<CachedPolicy>>> {
    let mut cache = tx.policies.borrow_mut();
    let policies = cache.entry(namespace).or_default();
    let policy = match policies.get(type_) {
        Some(policy) => policy,
        None => {
            let record = find_with_placeholder(&tx.rows, namespace, type_)?;
            let policy =
                record.map(|record| Rc::new(CachedPolicy { record, rules: RefCell::default() }));
            policies.entry(type_.to_owned()).or_insert(policy)
        }
    };
    Ok(policy.as_ref().filter(|policy| is_wanted(&policy.record)).cloned())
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
    let mut stored = list_with_placeholders(view)?;
    stored.retain(|stored| !stored.record.is_placeholder());
    Ok(stored)
}

/// Lists all policies and placeholders by namespace and type.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn list_with_placeholders(view: &dyn View) -> io::Result<Vec<StoredPolicy>> {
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
