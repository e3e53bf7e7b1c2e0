//! Decides which changes of policies, plans and overrides need a confirmation, and why. A dry run and a rejection report
//! the same reasons. Only stored totals are read, so the work does not depend on the number of customers.

use std::io;

use tallykeep_machine::limits::billing::TypeTotals;
use tallykeep_machine::limits::plan::{self, PlanRecord};
use tallykeep_machine::limits::policy::{PolicyRecord, StoredPolicy};
use tallykeep_machine::{PolicyUse, View};
use tallykeep_primitives::error::Result;
use tallykeep_primitives::limit::{Algorithm, Limit};
use tallykeep_primitives::terms::{Cap, LimitChange, LimitChanges, OverageCap, Terms, TermsChange};

use crate::base::error::{confirmation_error, describe_policy_in_use};

const NEW_PLAN_ADVICE: &str = "To leave current customers unaffected, create a new plan instead.";

/// A change of a stored policy.
#[derive(Clone, Copy)]
pub(super) enum Change<'a> {
    /// Replaces its limits.
    Limits(&'a [Limit]),
    /// Replaces its limits in an import, in which unmetered counts restart without a confirmation, as they do in Envoy.
    ImportedLimits(&'a [Limit]),
    /// Deletes it. The state machine rejects this too, but cannot report the other reasons of an import.
    Deletion,
    /// Stores the plan with this name.
    Plan(&'a str, &'a LimitChanges),
}

/// Returns the `reasons` in a dry run, which succeeds whether or not it is confirmed. Otherwise rejects a change that has
/// reasons, unless it is confirmed.
pub(super) fn check(
    reasons: Vec<String>,
    is_dry_run: bool,
    is_confirmed: bool,
) -> Result<Option<Vec<String>>> {
    if is_dry_run {
        Ok(Some(reasons))
    } else if is_confirmed || reasons.is_empty() {
        Ok(None)
    } else {
        Err(confirmation_error(&reasons))
    }
}

/// Lists all reasons why a change of `policy` needs a confirmation, as sentences.
pub(super) fn list_reasons(
    view: &dyn View,
    policy: &StoredPolicy,
    change: Change,
) -> io::Result<Vec<String>> {
    let StoredPolicy { namespace, type_, record } = policy;
    let totals = TypeTotals::load(view, *namespace, type_)?;
    let used = PolicyUse {
        identifiers: record.identifiers,
        open_periods: totals.open_periods,
        balances: totals.balances.values().sum(),
    };
    let is_in_use = used != PolicyUse::default();

    let mut reasons = Vec::new();
    match change {
        Change::Limits(limits) | Change::ImportedLimits(limits) => {
            // Metered limits are known to be unused. Unmetered counts have no totals, so any of them may be in use.
            let may_be_used = |old: &&Limit| is_in_use || !old.metered;
            for old in record.limits.iter().filter(|old| !limits.contains(old)).filter(may_be_used)
            {
                let keeps_count = limits.iter().any(|new| new.continues_count(old));
                if !keeps_count && matches!(change, Change::Limits(_)) {
                    reasons.push(format!(
                        "The count of {old} would end, because the limit is removed, or its period, algorithm or metering \
                         changes. Plans and overrides stop applying to a limit whose name is gone."
                    ));
                }
                let new = limits.iter().find(|new| new.name == old.name);
                if old.overage.is_some() && new.is_some_and(|new| new.overage.is_none()) {
                    reasons.push(format!("The limit {old} would lose its cap."));
                }
                let same = limits.iter().find(|new| new.key() == old.key());
                reasons.extend(same.and_then(|new| describe_enforced_concurrency(old, new)));
                if old.metered {
                    reasons.extend(list_allowance_losses(old, new, &totals));
                }
            }
        }
        Change::Deletion => reasons.extend(is_in_use.then(|| describe_policy_in_use(used))),
        Change::Plan(name, changes) => {
            if let Some(old) = plan::find(view, record.number, name)?
                && old.identifiers > 0
            {
                reasons = list_plan_losses(name, &old, changes, &record.limits);
            }
        }
    }
    Ok(reasons)
}

/// Lists what customers lose if a policy replaces the metered limit `old` with `new`, which has the same name.
fn list_allowance_losses(old: &Limit, new: Option<&Limit>, totals: &TypeTotals) -> Vec<String> {
    let Some(new) = new.filter(|new| new.metered) else {
        let mut losses = vec![format!(
            "The allowance {old} is in use and would be removed, which ends its billing. {NEW_PLAN_ADVICE}"
        )];
        let name = old.key();
        if let Some(customers) = totals.balances.get(&*name) {
            losses.push(format!(
                "The credits for {name} would be stranded until a metered limit has that name again (customers with \
                 credits: {customers})."
            ));
        }
        return losses;
    };
    if !new.shares_counter(old) {
        return vec![format!(
            "The allowance {old} is in use, and would become {new} with a different period."
        )];
    }
    Vec::from_iter(describe_lowering(old, new, "in the policy"))
}

/// Lists what the customers of the plan `old` lose if `new` replaces it. `limits` are those of the policy.
fn list_plan_losses(
    name: &str,
    old: &PlanRecord,
    new: &LimitChanges,
    limits: &[Limit],
) -> Vec<String> {
    let mut losses = list_cap_losses(&old.limits, new);
    for (key, change) in old.limits.iter().filter(|(key, _)| !new.contains_key(*key)) {
        losses.push(format!(
            "The identifiers that have this plan would lose {key}={change}. Repeat it to keep it."
        ));
    }
    let place = format!("in the plan {name:?} (customers: {})", old.identifiers);
    for limit in limits {
        let before = apply_changes(limit, &old.limits);
        let after = apply_changes(limit, new);
        if limit.metered {
            losses.extend(describe_lowering(&before, &after, &place));
        }
        losses.extend(describe_softening(&before, &after, new));
        losses.extend(describe_enforced_concurrency(&before, &after));
    }
    losses
}

/// Lists all reasons why the overrides in `change` need a confirmation, for an identifier that has the terms `old`.
pub(super) fn list_override_reasons(
    view: &dyn View,
    policy: &PolicyRecord,
    old: &Terms,
    change: &TermsChange,
) -> io::Result<Vec<String>> {
    let new = change.split_overrides();
    let old = old.clone().with_separate_caps();
    let mut reasons = list_shortened_caps(&old, &new);
    let mut changed = old.clone();
    change.apply(&mut changed, true);
    let changed = changed.with_caps_in_overrides();
    // Both sides are compared under the new plan, because a change of plan needs no confirmation.
    let plan = changed.plan.map(|name| plan::find(view, policy.number, &name)).transpose()?;
    let plan = plan.flatten().map(|plan| plan.limits).unwrap_or_default();
    for limit in policy.limits.iter() {
        let key = limit.key();
        let inherited = apply_changes(limit, &plan);
        let before = apply_changes(&inherited, &old.overrides);
        let after = apply_changes(&inherited, &changed.overrides);
        reasons.extend(describe_enforced_concurrency(&before, &after));
        let Some((replaced, replacement)) = old.overrides.get(&*key).zip(new.overrides.get(&*key))
        else {
            continue;
        };
        reasons.extend(describe_softening(&before, &after, &new.overrides));
        let is_shortened = replaced.expires_time.is_none() && replacement.expires_time.is_some();
        if is_shortened && inherited.soft && !before.soft && !after.soft {
            reasons.push(format!(
                "The hard limit {before} would become soft when the new override expires."
            ));
        }
    }
    Ok(reasons)
}

/// Describes a hard limit that `changes` make soft, unless they state so and a cap takes over.
fn describe_softening(old: &Limit, new: &Limit, changes: &LimitChanges) -> Option<String> {
    let is_stated = changes.get(&*new.key()).is_some_and(|change| change.soft.is_some());
    let is_capped_on_purpose = is_stated && new.is_enforced();
    let advice = if is_stated { "Nothing would cap it." } else { "State `hard` to keep it." };
    (!old.soft && new.soft && !is_capped_on_purpose)
        .then(|| format!("The hard limit {old} would become soft. {advice}"))
}

/// Describes a soft concurrency limit that would be enforced.
fn describe_enforced_concurrency(old: &Limit, new: &Limit) -> Option<String> {
    (new.algorithm == Algorithm::Concurrency && old.soft && !new.soft).then(|| {
        format!(
            "Enforcing {new} makes every check fail with reservation_required, unless it is a reservation or costs 0."
        )
    })
}

/// Lists the permanent caps of an identifier that the caps in `new` would replace with temporary ones.
fn list_shortened_caps(old: &Terms, new: &Terms) -> Vec<String> {
    let temporary = new.caps.iter().flatten().filter(|(_, cap)| cap.expires_time.is_some());
    let describe = |(key, _): (&String, _)| match old.caps.as_ref()?.get(key)? {
        Cap { overage: OverageCap(Some(cap)), expires_time: None } => Some(format!(
            "The permanent cap of {cap} for {key} would be replaced, so the customer would lose its cap when the new one expires."
        )),
        _ => None,
    };
    temporary.filter_map(describe).collect()
}

/// Lists the caps that a plan would lose without stating so, and the values that setting a cap would discard, because a plan
/// is replaced as a whole.
fn list_cap_losses(before: &LimitChanges, after: &LimitChanges) -> Vec<String> {
    let mut losses = Vec::new();
    for (key, new) in after {
        let Some(old) = before.get(key) else { continue };
        let mut lost = Vec::new();
        if new.overage.is_some() {
            if old.requests.is_some() && new.requests.is_none() {
                lost.push("its allowance");
            }
            if old.soft.is_some() && new.soft.is_none() {
                lost.push("its choice of soft or hard");
            }
        } else if matches!(old.overage, Some(OverageCap(Some(_)))) {
            lost.push("its cap");
        }
        if !lost.is_empty() {
            let lost = lost.join(" and ");
            losses.push(format!(
                "{key}={old} would be replaced, and lose {lost}. Repeat the values to keep."
            ));
        }
    }
    losses
}

/// Describes the change of a metered limit, if `new` has a lower allowance than `old`.
fn describe_lowering(old: &Limit, new: &Limit, place: &str) -> Option<String> {
    (new.requests < old.requests).then(|| {
        format!(
            "The allowance {old} would be lowered to {new} {place}. This applies to the current period, so customers \
             could spend their credits or incur overage sooner. {NEW_PLAN_ADVICE}"
        )
    })
}

fn apply_changes(limit: &Limit, changes: &LimitChanges) -> Limit {
    let mut changed = limit.clone();
    LimitChange::apply_all(changes.get(&*limit.key()).into_iter(), &mut changed);
    changed
}
