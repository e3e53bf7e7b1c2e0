//! Decides checks locally during an outage, and caches the policies that this requires.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt::Display;
use std::hash::{BuildHasher, RandomState};
use std::slice;
use std::sync::{Mutex, MutexGuard};
use std::time::{Instant, UNIX_EPOCH};

use serde::Deserialize;
use serde_json::json;
use uuid::Uuid;

use crate::api::millis;
use crate::error::{Error, Result};
use crate::limits::attached_entry::AttachedEntry;
use crate::limits::blocks::{Blocks, NEVER_MS};
use crate::limits::check::{Check, Group};
use crate::limits::counts::Counts;
use crate::limits::limiter::{Cost, Decision, Limit, Reason, parse_listed_limits};
use crate::limits::report::Usage;
use crate::limits::verdict::Verdict;
use crate::lock;
use crate::outside::sanitize_name;

/// Maximum number of cached policies. It applies separately to types with their plans, and to identifiers with terms.
const POLICIES_MAX: usize = 10_000;
const LOG_INTERVAL_MS: u64 = 10_000;
/// [`Fallback::Allow`] returns the result in the section "Error Handling" of the guide to Durable Objects.
const ALLOWED_RESET_MS: u64 = 60_000;
/// The only limit that a response lists for a stage in which the identifier is blocked.
const BLOCK: Limit = Limit::new(0, 1_000);

/// The usage of a billed check or reservation, and the names of the metered limits.
pub(crate) type Bill = (Usage, Vec<String>);

/// How checks and reservations are decided during an [outage](Error::is_outage).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fallback {
    /// The client counts rate limits itself, and enforces the blocks that it has seen. A flood gets at most one extra
    /// limit's worth per window. A check whose policy the client has not cached is denied, unless
    /// [`fallback_limit`](crate::Builder::fallback_limit) is set.
    ///
    /// A check of a metered limit is denied, even at a cost of 0, and a queued job does not start. The exception is a
    /// soft limit to which no overage cap can apply: its checks are allowed, and billed afterwards.
    #[default]
    Local,
    /// No limit or block denies a request, even beyond an allowance or a cap, and `remaining` is 0. Usage is billed
    /// afterwards, so a cost is still denied if it is invalid, or names a limit that is known not to exist.
    Allow,
    /// Every request is denied.
    Deny,
    /// No fallback: every call waits for the cluster, and returns the error. Use this for tools and batch jobs.
    Fail,
}

/// The limits of a type, of one of its plans, or of one stage of an identifier's terms, as listed in a response.
#[derive(Clone, Debug, PartialEq, Deserialize)]
struct Policy {
    #[serde(rename = "type")]
    type_: String,
    identifier: Option<String>,
    plan: Option<String>,
    /// Omitted for an identifier that has the limits of its `plan`, or else of its type.
    #[serde(default, deserialize_with = "parse_listed_limits")]
    limits: Option<Vec<Limit>>,
    #[serde(rename = "expiresTime")]
    expires_ms: Option<u64>,
}

impl Policy {
    fn owner(&self) -> (&str, Option<&str>) {
        (&self.type_, self.identifier.as_deref())
    }

    fn is_block(&self) -> bool {
        self.limits.as_deref() == Some(&[BLOCK])
    }
}

/// The `policies` of a response. They are sorted, because a batch can list terms for each of its checks.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Vec<Policy>")]
pub(crate) struct Policies(Vec<Policy>);

impl From<Vec<Policy>> for Policies {
    fn from(mut listed: Vec<Policy>) -> Self {
        // A stable sort keeps an identifier's stages in the order of time.
        listed.sort_by(|one, other| one.owner().cmp(&other.owner()));
        Self(listed)
    }
}

impl Policies {
    /// Returns the stages of an identifier or, without one, the type's policy and plans.
    fn find(&self, owner: (&str, Option<&str>)) -> &[Policy] {
        let rest = &self.0[self.0.partition_point(|one| one.owner() < owner)..];
        &rest[..rest.partition_point(|one| one.owner() == owner)]
    }
}

/// The state with which the client decides checks during an outage.
pub(crate) struct FallbackLimiter {
    pub(crate) fallback: Fallback,
    /// The limits for a type whose policy is not cached.
    fallback_limits: Vec<Limit>,
    /// An instant, and its time in ms since the Unix epoch. Time is measured from here, so that windows do not move if
    /// the system clock is set.
    origin: (Instant, u64),
    counts: Mutex<Counts>,
    memory: Mutex<PolicyCache>,
    blocks: Blocks,
}

/// The cached policies, plans and terms. They are keyed by hash, so that a response that changes nothing causes no
/// allocation.
#[derive(Default)]
struct PolicyCache {
    hasher: RandomState,
    /// One element for each type and plan. The type's own policy has no plan.
    plans: HashMap<u64, Vec<Policy>>,
    /// The stages for each type and identifier, in the order of time.
    stages: HashMap<u64, Vec<Policy>>,
    next_fallback_log_ms: HashMap<Verdict, u64>,
    /// Throttled separately, so that warnings about untrusted costs cannot suppress the warning about an outage.
    next_cost_log_ms: u64,
}

impl FallbackLimiter {
    pub(crate) fn new(fallback: Fallback, fallback_limits: Vec<Limit>) -> Self {
        let origin = (Instant::now(), millis(UNIX_EPOCH.elapsed().unwrap_or_default()));
        Self {
            fallback,
            fallback_limits,
            origin,
            counts: Mutex::default(),
            memory: Mutex::default(),
            blocks: Blocks::default(),
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.origin.1 + millis(self.origin.0.elapsed())
    }

    pub(crate) fn counts(&self) -> MutexGuard<'_, Counts> {
        lock(&self.counts)
    }

    /// Caches the policy, the plans and the terms that a response listed for `check`.
    pub(crate) fn cache_policies(&self, check: &Check<'_>, listed: &Policies) {
        if !check.limits.is_empty() {
            return;
        }
        let Some(type_) = check.type_ else { return };
        let [plans, stages] = [None, Some(&*check.identifier)].map(|one| listed.find((type_, one)));
        if plans.is_empty() {
            return;
        }
        // A block also applies to checks with their own limits, so it is kept apart from the stages.
        let mut stages = Cow::Borrowed(stages);
        if let Some(last) = stages.iter().rposition(Policy::is_block) {
            self.blocks.insert(check, stages[last].expires_ms.unwrap_or(NEVER_MS), self.now_ms());
            stages.to_mut()[..=last].iter_mut().for_each(|stage| stage.limits = None);
        }
        let is_used =
            |one: &&Policy| one.plan.is_none() || stages.iter().any(|stage| stage.plan == one.plan);
        let mut memory = lock(&self.memory);
        for one in plans.iter().filter(is_used) {
            let key = memory.key(check, one.plan.as_deref());
            update_cache(&mut memory.plans, key, slice::from_ref(one));
        }
        let key = memory.key(check, Some(&check.identifier));
        update_cache(&mut memory.stages, key, &stages);
    }

    /// Learns from the cluster's `decision` which identifiers of `group` are blocked.
    pub(crate) fn record_blocks(&self, group: &Group<'_>, decision: &Decision) {
        let results = if group.is_list { &decision.results } else { slice::from_ref(decision) };
        for (check, result) in group.checks.iter().zip(results) {
            self.blocks.record(check, result, || self.now_ms());
        }
    }

    /// Denies a group with a cost that can never be allowed.
    pub(crate) fn deny_cost(&self, group: &Group<'_>, reason: &Error) -> Decision {
        self.warn_of_cost(group.checks, reason);
        let denial = Decision::deny_forever(Reason::RateLimited, self.now_ms());
        Decision::combine(vec![denial; group.checks.len()], group.is_list)
    }

    /// Logs why the cost of one of `checks` can never be allowed. The checks of a queued job are not known.
    pub(crate) fn warn_of_cost(&self, checks: &[Check<'_>], reason: &impl Display) {
        if is_log_due(&mut lock(&self.memory).next_cost_log_ms, self.now_ms()) {
            let describe = |one: &Check<'_>| {
                format!(" (type {}, cost {})", json!(one.type_), one.cost.describe())
            };
            let checks: String = checks.iter().map(describe).collect();
            let reason = reason.to_string();
            log::warn!("a check is denied because of its cost{checks}: {}", sanitize_name(&reason));
        }
    }

    /// Decides a group that got `error` instead of a decision. Also returns the key of the reservation, if one is made.
    pub(crate) fn decide(
        &self,
        group: &Group<'_>,
        error: Error,
    ) -> Result<(Decision, Option<String>)> {
        let memory = lock(&self.memory);
        let now_ms = self.now_ms();
        let is_allow = self.fallback == Fallback::Allow;
        let applied = |check| match is_allow {
            true => &[],
            false => memory.find_applied_limits(check, now_ms).unwrap_or(&self.fallback_limits),
        };
        let checks: Vec<_> = group.checks.iter().map(|check| (check, applied(check))).collect();
        let excess = checks.iter().find_map(|(check, limits)| explain_excess(&check.cost, limits));
        // A name that the policy lacks could not be billed, so it is denied even under `Allow`.
        let unknown = checks.iter().find_map(|&(check, applied)| {
            let stand_in = Some(applied).filter(|limits| !limits.is_empty());
            check.cost.find_unknown_name(memory.find_defined_limits(check).or(stand_in)?)
        });
        let is_excluded = checks.iter().any(|(check, limits)| excludes(limits, &check.cost));
        let id = group.expiry.map(|_| Uuid::now_v7().to_string());
        let block_end_ms = |check| self.blocks.find_end_ms(check, now_ms);
        let deny = |verdict| {
            let is_hopeless = group.checks.iter().any(|check| {
                memory.is_hopeless(check, now_ms) || block_end_ms(check) == Some(NEVER_MS)
            });
            let denial = match is_hopeless {
                true => Decision::deny_forever(Reason::Outage, now_ms),
                false => Decision::deny(now_ms),
            };
            (verdict, vec![denial; checks.len()])
        };
        let (verdict, results) = match self.fallback {
            _ if excess.is_some() => deny(Verdict::InvalidCost),
            Fallback::Fail => return Err(error),
            _ if unknown.is_some() => deny(Verdict::InvalidCost),
            Fallback::Deny => deny(Verdict::DeniedByFallback),
            Fallback::Allow => {
                let allowed = Decision::allow(0, now_ms + ALLOWED_RESET_MS);
                (Verdict::Uncounted, vec![allowed; checks.len()])
            }
            Fallback::Local if group.checks.iter().any(|one| block_end_ms(one).is_some()) => {
                deny(Verdict::Blocked)
            }
            Fallback::Local if group.checks.iter().any(|one| memory.needs_cluster(one, now_ms)) => {
                deny(Verdict::Metered)
            }
            Fallback::Local if checks.iter().any(|(_, limits)| limits.is_empty()) => {
                deny(Verdict::UnknownPolicy)
            }
            Fallback::Local if is_excluded => deny(Verdict::OverLocalCount),
            Fallback::Local => {
                let reservation = id.as_deref().zip(group.expiry.map(|(ttl_ms, _)| ttl_ms));
                let mut results = self.counts().decide(&checks, reservation, now_ms);
                if results.iter().any(|result| !result.allowed) {
                    results.iter_mut().for_each(|result| result.shorten_waits(now_ms));
                }
                (explain_counts(&checks, &results), results)
            }
        };
        let is_allowed = results.iter().all(|result| result.allowed);
        drop(memory);
        self.warn(verdict, &error);
        if let Some(reason) = excess.or(unknown.map(|name| format!("there is no limit {name:?}"))) {
            self.warn_of_cost(group.checks, &reason);
        }
        let reservation_id = if is_allowed { id } else { None };
        Ok((Decision::combine(results, group.is_list), reservation_id))
    }

    /// Logs what happened to a call that got `error` instead of a decision.
    pub(crate) fn warn(&self, verdict: Verdict, error: &Error) {
        let now_ms = self.now_ms();
        if is_log_due(lock(&self.memory).next_fallback_log_ms.entry(verdict).or_default(), now_ms) {
            log::warn!("the cluster made no decision, so {}: {error}", verdict.describe());
        }
    }

    /// Returns the names of the limits that `checks` reserve (rule 13 of `counting.md`), if their limits are known.
    pub(crate) fn list_reserved_names(&self, checks: &[Check<'_>]) -> Option<Vec<String>> {
        let memory = lock(&self.memory);
        let mut names = Vec::new();
        for check in checks {
            let limits = memory.find_applied_limits(check, self.now_ms())?.iter();
            let reserved =
                limits.filter(|one| !one.metered || check.cost.explicit_for(one).is_some());
            names.extend(reserved.filter_map(|one| one.name.clone()));
        }
        Some(names)
    }

    /// Returns true unless the cached policy of `type_` shows that the limit `name` is not metered or, without a name,
    /// that none is.
    pub(crate) fn may_meter(&self, type_: Option<&str>, name: Option<&str>) -> bool {
        let is_metered =
            |one: &Limit| one.metered && (name.is_none() || one.name.as_deref() == name);
        let memory = lock(&self.memory);
        let limits = memory.find_plan_limits(&Check::new("", type_), None);
        limits.is_none_or(|limits| limits.iter().any(is_metered))
    }

    /// Returns the bill for a check, unless it is known to be unmetered.
    pub(crate) fn find_bill(&self, check: &Check<'_>, entry: AttachedEntry) -> Option<Bill> {
        if !check.limits.is_empty() {
            return None;
        }
        let type_ = check.type_?.to_owned();
        let memory = lock(&self.memory);
        let limits = memory.find_plan_limits(check, None);
        if limits.is_some_and(|limits| !limits.iter().any(|one| one.metered)) {
            return None;
        }
        // Unlike `now_ms`, the system clock is still right after the machine was suspended.
        let time_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let identifier = check.identifier.to_string();
        let usage = Usage { type_, identifier, time_s, cost: check.cost.clone(), entry };
        let limits = limits.unwrap_or(&self.fallback_limits);
        let metered = limits.iter().filter(|one| one.metered).filter_map(|one| one.name.clone());
        Some((usage, metered.collect()))
    }
}

impl PolicyCache {
    /// Returns the key of a plan or an identifier under the type of `check`.
    fn key(&self, check: &Check<'_>, name: Option<&str>) -> u64 {
        self.hasher.hash_one((check.type_, name))
    }

    /// Returns the limits of a plan or, without one, of the policy.
    fn find_plan_limits(&self, check: &Check<'_>, plan: Option<&str>) -> Option<&[Limit]> {
        self.plans.get(&self.key(check, plan))?.first()?.limits.as_deref()
    }

    /// Returns the check's own limits, or else those of its policy. Terms never add or remove a limit.
    fn find_defined_limits<'a>(&'a self, check: &'a Check<'_>) -> Option<&'a [Limit]> {
        let own = Some(check.limits.as_slice()).filter(|limits| !limits.is_empty());
        own.or_else(|| self.find_plan_limits(check, None))
    }

    /// Returns the stage of the identifier's terms that applies to `check` at `now_ms`.
    fn find_stage(&self, check: &Check<'_>, now_ms: u64) -> Option<&Policy> {
        let stages = self.stages.get(&self.key(check, Some(&check.identifier)))?;
        let is_current = |one: &&Policy| one.expires_ms.is_none_or(|end_ms| now_ms < end_ms);
        stages.iter().find(is_current).filter(|_| check.limits.is_empty())
    }

    /// Returns the check's own limits, or else those that result from the identifier's terms at `now_ms`.
    fn find_applied_limits<'a>(&'a self, check: &'a Check<'_>, now_ms: u64) -> Option<&'a [Limit]> {
        let own = self.find_stage(check, now_ms).and_then(|stage| {
            stage.limits.as_deref().or_else(|| self.find_plan_limits(check, stage.plan.as_deref()))
        });
        own.or_else(|| self.find_defined_limits(check))
    }

    /// Returns true if allowing the check could exceed an allowance or a cap, or serve billable work for free. A node
    /// lists a metered limit as soft only if no cap can apply to it.
    fn needs_cluster(&self, check: &Check<'_>, now_ms: u64) -> bool {
        let policy = self.find_plan_limits(check, None).unwrap_or_default();
        if !check.limits.is_empty() {
            return policy.iter().any(|one| one.metered);
        }
        // Every response refreshes the policy, so it can show a cap that is newer than the cached plan or terms.
        let applied = self.find_applied_limits(check, now_ms).unwrap_or_default();
        [policy, applied].into_iter().any(|limits| {
            limits.iter().any(|one| one.metered && !one.soft && check.cost.consults(one, limits))
        })
    }

    /// Returns true if the cluster is known to deny the check too, however long the caller waits.
    fn is_hopeless(&self, check: &Check<'_>, now_ms: u64) -> bool {
        let Some(defined) = self.find_defined_limits(check) else { return false };
        let is_permanent =
            self.find_stage(check, now_ms).is_none_or(|one| one.expires_ms.is_none());
        let applied = self.find_applied_limits(check, now_ms).unwrap_or_default();
        check.cost.find_unknown_name(defined).is_some()
            || (is_permanent && excludes(applied, &check.cost))
    }
}

/// Returns true if one of `limits` denies `cost` whatever it has counted.
fn excludes(limits: &[Limit], cost: &Cost) -> bool {
    limits.iter().any(|one| is_hard(one) && cost.for_limit(one).max(1) > one.capacity())
}

/// Returns the verdict on `checks`, for which the local counts have returned `results`.
fn explain_counts(checks: &[(&Check<'_>, &[Limit])], results: &[Decision]) -> Verdict {
    let is_counted = |(check, limits): &(&Check<'_>, &[Limit])| {
        limits.iter().any(|one| !one.soft && check.cost.for_limit(one) > 0)
    };
    if results.iter().any(|result| !result.allowed) {
        Verdict::OverLocalCount
    } else if checks.iter().any(is_counted) {
        Verdict::Counted
    } else {
        Verdict::Uncounted
    }
}

/// Returns a sentence that names the limit which can never allow `cost`, if there is one.
fn explain_excess(cost: &Cost, limits: &[Limit]) -> Option<String> {
    let is_exceeded = |one: &&Limit| is_hard(one) && cost.for_limit(one) > one.capacity().max(1);
    let limit = limits.iter().find(is_exceeded)?;
    let name = limit.name.as_ref().map_or("without a name".to_owned(), |name| format!("{name:?}"));
    let (cost, capacity) = (cost.for_limit(limit), limit.capacity());
    Some(format!("the cost {cost} exceeds the limit {name}, which allows {capacity} at once"))
}

/// Returns true if no cost above the limit is ever allowed. Credits may cover one above a metered allowance.
fn is_hard(limit: &Limit) -> bool {
    !limit.metered && !limit.soft
}

fn is_log_due(next_ms: &mut u64, now_ms: u64) -> bool {
    let is_due = now_ms >= *next_ms;
    if is_due {
        *next_ms = now_ms + LOG_INTERVAL_MS;
    }
    is_due
}

/// Stores the `listed` policies under `key`, and evicts an arbitrary entry if the cache is full. Any entry will do,
/// because untrusted input can create neither policies nor terms.
fn update_cache(cache: &mut HashMap<u64, Vec<Policy>>, key: u64, listed: &[Policy]) {
    if listed.is_empty() {
        cache.remove(&key);
    } else if cache.get(&key).is_none_or(|old| old != listed) {
        cache.insert(key, listed.to_vec());
    }
    if cache.len() > POLICIES_MAX {
        cache.extract_if(|other, _| *other != key).next();
    }
}
