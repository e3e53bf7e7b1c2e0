//! The `policies` in a response: the limits that a client enforces by itself during an outage.

use std::collections::btree_map::{BTreeMap, Entry};
use std::{io, iter};

use tallykeep_api_types::AppliedLimits;
use tallykeep_machine::limits::caps;
use tallykeep_machine::limits::limiter::Rule;
use tallykeep_machine::limits::policy::{self, PolicyRecord};
use tallykeep_machine::limits::terms::{self, TermsRecord};
use tallykeep_machine::{Check, CheckLimits, NamespaceId, View};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::terms::Terms;
use tallykeep_runtime::deadline;

use crate::context::api::Api;

/// Returns the policy limits for the `checks` that specify no limits. Each policy, each plan and each identifier
/// with terms is listed once.
///
/// The limits are read from this node's state, which may be slightly stale. Clients enforce them during an outage, so a
/// policy that appears to be missing is looked up again after a read barrier.
pub(crate) async fn read_policy_limits(
    api: &Api,
    checks: Vec<&Check>,
) -> Result<Vec<AppliedLimits>> {
    let PolicyLimits { applied, is_complete } =
        local_policy_limits(api, &checks).map_err(Error::read_failed)?;
    if is_complete {
        return Ok(applied);
    }
    api.cluster.reads().barrier(deadline::current()).await?;
    Ok(local_policy_limits(api, &checks).map_err(Error::read_failed)?.applied)
}

/// The limits of the policies that some checks use.
struct PolicyLimits {
    applied: Vec<AppliedLimits>,
    /// Whether all policies were found.
    is_complete: bool,
}

/// Looks up the policy limits for `checks` in this node's state.
fn local_policy_limits(api: &Api, checks: &[&Check]) -> io::Result<PolicyLimits> {
    let state = api.cluster.state();
    let now_ms = api.cluster.now_ms();
    let mut policies = BTreeMap::new();
    let mut shared = BTreeMap::new();
    let mut own = BTreeMap::new();
    for Check { object, identifier, limits, .. } in checks {
        let CheckLimits::Policy(type_) = limits else { continue };
        let mut plans = Vec::new();
        let policy = match policies.entry(type_) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                // `None` stands for the policy's own limits, which are listed once.
                plans.push(None);
                new.insert(Policy::find(state, object.namespace, type_)?)
            }
        };
        let Some(policy) = policy else { continue };
        let record = terms::find(state, &policy.record, identifier, now_ms)?;
        if !record.terms.is_empty() {
            let rule = Rule::new(state, policy.record.clone(), record)?;
            let stages = iter::successors(Some(&rule), |rule| rule.next.as_deref());
            plans.extend(stages.clone().map(|rule| rule.terms.plan.clone()));
            let stages = stages.filter(|rule| !rule.terms.is_empty());
            let stages = stages.map(|rule| policy.describe(Some(identifier), rule));
            own.insert((type_, identifier), stages.collect::<Vec<_>>());
        }
        for plan in plans {
            if let Entry::Vacant(new) = shared.entry((type_, plan)) {
                let terms = Terms { plan: new.key().1.clone(), ..Terms::default() };
                let record = TermsRecord { terms, updated_ms: 0 };
                new.insert(
                    policy.describe(None, &Rule::new(state, policy.record.clone(), record)?),
                );
            }
        }
    }
    let applied = shared.into_values().chain(own.into_values().flatten()).collect();
    Ok(PolicyLimits { applied, is_complete: policies.values().all(Option::is_some) })
}

struct Policy<'a> {
    type_: &'a str,
    record: PolicyRecord,
    /// The keys of the metered limits that a fallback may serve.
    uncapped: Vec<String>,
}

impl<'a> Policy<'a> {
    fn find(view: &dyn View, namespace: NamespaceId, type_: &'a str) -> io::Result<Option<Self>> {
        let Some(record) = policy::find(view, namespace, type_)? else { return Ok(None) };
        let uncapped = caps::list_uncapped(view, &record)?;
        Ok(Some(Self { type_, record, uncapped }))
    }

    /// Describes the rule of an identifier or, without one, of the policy or a plan. Only overrides give an identifier limits of
    /// its own, because a fallback follows neither caps nor the cluster's periods.
    fn describe(&self, identifier: Option<&str>, rule: &Rule) -> AppliedLimits {
        let has_limits = identifier.is_none() || !rule.terms.overrides.is_empty();
        let list_limits = || rule.limits.iter().map(|limit| self.to_fallback(limit)).collect();
        AppliedLimits {
            r#type: self.type_.to_owned(),
            identifier: identifier.map(str::to_owned),
            plan: rule.terms.plan.clone(),
            limits: match rule.is_blocked() {
                true => Some(vec![Limit::new(0, 1000)]),
                false => has_limits.then(list_limits),
            },
            expires_time: rule.terms.next_change_ms(),
        }
    }

    /// Returns a limit as a fallback must enforce it. A client knows neither usage nor credits, so a metered limit that can deny
    /// any identifier allows nothing.
    fn to_fallback(&self, limit: &Limit) -> Limit {
        if !limit.metered || self.uncapped.iter().any(|key| *key == limit.key()) {
            return limit.clone();
        }
        Limit {
            requests: 0,
            soft: false,
            overage: None,
            alert_percents: Vec::new(),
            ..limit.clone()
        }
    }
}
