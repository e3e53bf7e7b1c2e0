//! Plans: named changes of a policy's limits, which the terms of many identifiers share.
//!
//! A plan is a row of its own, so a check decodes only the plan that it needs. Identifiers refer to it by name, so an edit
//! reaches all of them without touching their rows.
//!
//! Invariant: every plan that the stored terms of an existing policy name exists.

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;
use tallykeep_primitives::terms::LimitChanges;
use tallykeep_primitives::usage::Action;

use super::{policy, usage_log};
use crate::command::SetPlan;
use crate::error::ApplyResult;
use crate::format::PLANS_MAX;
use crate::outcome::{Outcome, Rejection};
use crate::table::{Table, View, corrupt, read};
use crate::{Transaction, keys};

/// The stored record of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRecord {
    /// How the plan changes the policy's limits.
    pub limits: LimitChanges,
    /// When the plan was stored, in ms since the Unix epoch.
    pub updated_ms: u64,
    /// The number of identifiers whose stored terms name the plan.
    pub identifiers: u64,
}

/// Stores or removes a plan. Storing the same one again changes nothing.
pub(crate) fn set(tx: &mut Transaction, set: &SetPlan) -> ApplyResult<Outcome> {
    let SetPlan { namespace, type_, name, limits, author } = set;
    let policy = policy::find(&tx.rows, *namespace, type_)?.ok_or(Rejection::NoPolicy)?;
    let key = keys::plan_key(policy.number, name);
    let old = find(&tx.rows, policy.number, name)?;
    let identifiers = old.as_ref().map_or(0, |old| old.identifiers);
    let before = old.map(|old| old.limits);
    // The cached rules contain the plans.
    tx.policies.get_mut().clear();
    match limits.clone() {
        unchanged if unchanged == before => {}
        None if identifiers > 0 => return Err(Rejection::PlanInUse.into()),
        None => tx.rows.delete(Table::Register, key),
        Some(_) if before.is_none() && list(&tx.rows, policy.number)?.len() >= PLANS_MAX => {
            return Err(Rejection::PlansFull.into());
        }
        Some(limits) => {
            let record = PlanRecord { limits, updated_ms: tx.now_ms(), identifiers };
            tx.rows.write(Table::Register, key, &record);
        }
    }
    if policy.is_metered() && before != *limits {
        let action = Action::Plan {
            plan: name.clone(),
            before: before.clone(),
            after: limits.clone(),
            author: author.clone(),
        };
        usage_log::log_policy_change(tx, *namespace, type_, action)?;
    }
    Ok(Outcome::PlanSet { before })
}

/// Adds to the number of identifiers whose terms name a plan.
pub(super) fn add_identifiers(
    tx: &mut Transaction,
    policy: u64,
    name: &str,
    delta: i64,
) -> io::Result<()> {
    let mut plan = load(&tx.rows, policy, name)?;
    plan.identifiers = plan.identifiers.saturating_add_signed(delta);
    tx.rows.write(Table::Register, keys::plan_key(policy, name), &plan);
    Ok(())
}

/// Reads a plan of the policy with the [number](policy::PolicyRecord::number) `policy`.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn find(view: &dyn View, policy: u64, name: &str) -> io::Result<Option<PlanRecord>> {
    read(view, Table::Register, &keys::plan_key(policy, name))
}

/// Reads a plan that stored terms refer to, and that must therefore exist.
pub(super) fn load(view: &dyn View, policy: u64, name: &str) -> io::Result<PlanRecord> {
    find(view, policy, name)?.ok_or_else(|| corrupt("a plan is missing"))
}

/// Lists the plans of the policy with the [number](policy::PolicyRecord::number) `policy`, by name.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn list(view: &dyn View, policy: u64) -> io::Result<Vec<(String, PlanRecord)>> {
    let from = keys::plan_key(policy, "");
    let to = keys::plan_key(policy + 1, "");
    let mut plans = Vec::new();
    for (key, value) in view.scan(Table::Register, &from, &to, PLANS_MAX)? {
        let (_, name) = keys::split_plan(&key).ok_or_else(|| corrupt("invalid plan key"))?;
        plans.push((name.to_owned(), codec::decode_stored(&value)?));
    }
    Ok(plans)
}
