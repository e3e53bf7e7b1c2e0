//! Decides checks locally during an outage, and caches the policies that this requires.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, MutexGuard};
use std::time::{Instant, UNIX_EPOCH};

use serde::Deserialize;
use uuid::Uuid;

use crate::api::{Check, millis};
use crate::counts::Counts;
use crate::error::{Error, Result};
use crate::limiter::{Cost, Decision, Limit, Reserved};
use crate::lock;
use crate::report::Usage;

/// Maximum number of cached policies. It applies separately to types and to identifiers with exceptions.
const POLICIES_MAX: usize = 10_000;
const LOG_INTERVAL_MS: u64 = 10_000;
/// The id prefix of reservations that the fallback created, which are unknown to the cluster.
pub(crate) const LOCAL_PREFIX: &str = "local-";

/// How checks and reservations are decided during an [outage](Error::is_outage).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fallback {
    /// The client counts requests itself, with the same limits. A flood gets at most one extra limit's worth per
    /// window.
    #[default]
    Local,
    /// Every request is allowed, even during a flood.
    Allow,
    /// Every request is denied.
    Deny,
    /// No fallback: every call waits for the cluster, and returns the error. Use this for tools and batch jobs.
    Fail,
}

/// The limits of a type, or of an identifier's exception, as listed in a response.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(crate) struct Policy {
    #[serde(rename = "type")]
    type_: String,
    identifier: Option<String>,
    limits: Vec<Limit>,
    /// Whether requests are billed, which is possible even without `limits`.
    metered: Option<bool>,
    #[serde(rename = "expiresTime")]
    expires_ms: Option<u64>,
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
}

/// The cached policies and exceptions. They are keyed by hash, so that a response that changes nothing causes no
/// allocation.
#[derive(Default)]
struct PolicyCache {
    hasher: RandomState,
    types: HashMap<u64, Vec<Policy>>,
    /// Each identifier's exceptions, in order of precedence.
    exceptions: HashMap<u64, Vec<Policy>>,
    next_fallback_log_ms: u64,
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
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.origin.1 + millis(self.origin.0.elapsed())
    }

    pub(crate) fn counts(&self) -> MutexGuard<'_, Counts> {
        lock(&self.counts)
    }

    /// Caches the policy and the exceptions that a response listed for `check`.
    pub(crate) fn cache_policies(&self, check: &Check<'_>, listed: &[Policy]) {
        let Some(type_) = check.type_.filter(|_| check.limits.is_empty()) else { return };
        let of_type = listed.iter().filter(|one| one.type_ == type_);
        let policy = of_type.clone().filter(|one| one.identifier.is_none());
        if policy.clone().next().is_none() {
            return;
        }
        let exceptions = of_type.filter(|one| one.identifier.as_deref() == Some(&check.identifier));
        let mut memory = lock(&self.memory);
        let (type_key, exception_key) = memory.keys(check);
        update_cache(&mut memory.types, type_key, policy);
        update_cache(&mut memory.exceptions, exception_key, exceptions);
    }

    /// Denies a check or a reservation whose cost can never be allowed.
    pub(crate) fn deny_cost(&self, reason: &Error) -> Reserved {
        let now_ms = self.now_ms();
        if is_log_due(&mut lock(&self.memory).next_cost_log_ms, now_ms) {
            log::warn!("a check is denied because of its cost: {reason}");
        }
        Reserved { decision: Decision::deny(now_ms), reservation: None }
    }

    /// Decides a check or a reservation that got `error` instead of a decision.
    pub(crate) fn decide(&self, check: &Check<'_>, error: Error) -> Result<Reserved> {
        let (mut memory, now_ms) = (lock(&self.memory), self.now_ms());
        let is_logged = is_log_due(&mut memory.next_fallback_log_ms, now_ms);
        let limits = match check.limits.as_slice() {
            [] => memory.limits(check, now_ms).or_else(|| {
                Some(self.fallback_limits.as_slice()).filter(|limits| !limits.is_empty())
            }),
            own => Some(own),
        };
        // Credits may cover a cost above the allowance of a metered limit.
        let is_too_high =
            |limit: &Limit| !limit.metered && check.cost.for_limit(limit) > limit.capacity().max(1);
        let id = check.ttl_ms.map(|_| format!("{LOCAL_PREFIX}{}", Uuid::now_v7()));
        let decision = match (self.fallback, limits) {
            (_, Some(limits)) if limits.iter().any(is_too_high) => Decision::deny(now_ms),
            (Fallback::Fail, _) => return Err(error),
            _ if memory.has_unknown_name(check, now_ms) => Decision::deny(now_ms),
            (Fallback::Allow, _) => Decision::allow(limits.unwrap_or_default(), now_ms),
            (Fallback::Deny, _) | (Fallback::Local, None) => Decision::deny(now_ms),
            (Fallback::Local, Some(limits)) => {
                self.counts().decide(check, limits, id.as_deref(), now_ms)
            }
        };
        drop(memory);
        if is_logged {
            log::warn!("checks are decided by the fallback {:?}: {error}", self.fallback);
        }
        Ok(Reserved { reservation: id.filter(|_| decision.allowed), decision })
    }

    /// Returns the usage to report for a request that the fallback has allowed, unless it is known to be unmetered.
    /// That of a reservation is kept until it is settled.
    pub(crate) fn bill(&self, check: &Check<'_>, reservation: Option<&str>) -> Option<Usage> {
        let type_ = check.type_.filter(|_| check.limits.is_empty())?.to_owned();
        let (memory, now_ms) = (lock(&self.memory), self.now_ms());
        if memory.layers(check, now_ms).next().is_some_and(|one| one.metered != Some(true)) {
            return None;
        }
        // Unlike `now_ms`, the system clock is still right after the machine was suspended.
        let time_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let identifier = check.identifier.to_string();
        let usage = Usage { type_, identifier, time_s, cost: check.cost.clone() };
        let Some(id) = reservation else { return Some(usage) };
        // An unlimited identifier lists no limits, but is billed for those of its policy.
        let listed = memory.layers(check, now_ms).find(|one| !one.limits.is_empty());
        let limits = listed.map_or(&self.fallback_limits, |one| &one.limits);
        let metered = limits.iter().filter(|one| one.metered).filter_map(|one| one.name.clone());
        if self.fallback == Fallback::Allow {
            // This counts nothing, and only stores the reservation.
            self.counts().decide(check, &[], reservation, now_ms);
        }
        self.counts().defer(id, (usage, metered.collect()));
        None
    }
}

impl PolicyCache {
    fn keys(&self, check: &Check<'_>) -> (u64, u64) {
        (self.hasher.hash_one(check.type_), self.hasher.hash_one((check.type_, &check.identifier)))
    }

    fn limits(&self, check: &Check<'_>, now_ms: u64) -> Option<&[Limit]> {
        Some(&self.layers(check, now_ms).next()?.limits)
    }

    /// Returns the unexpired exceptions and the policy, of which the first applies.
    fn layers(&self, check: &Check<'_>, now_ms: u64) -> impl Iterator<Item = &Policy> + use<'_> {
        let (type_key, exception_key) = self.keys(check);
        let layers =
            self.exceptions.get(&exception_key).into_iter().chain(self.types.get(&type_key));
        layers.flatten().filter(move |one| one.expires_ms.is_none_or(|end_ms| now_ms < end_ms))
    }

    /// Returns true if the cost names a limit that the cluster would not recognize. An exception may omit a limit name
    /// of its policy. Returns false if the policy is not cached or has no limits.
    fn has_unknown_name(&self, check: &Check<'_>, now_ms: u64) -> bool {
        let Cost::ByName(costs) = &check.cost else { return false };
        let known =
            match (check.limits.as_slice(), self.types.get(&self.keys(check).0).map(Vec::as_slice))
            {
                ([], Some([policy, ..])) => {
                    [policy.limits.as_slice(), self.limits(check, now_ms).unwrap_or_default()]
                }
                (own, _) => [own, &[]],
            };
        let is_known =
            |name| known.iter().copied().flatten().any(|limit| limit.name.as_ref() == Some(name));
        !known[0].is_empty() && !costs.keys().all(is_known)
    }
}

fn is_log_due(next_ms: &mut u64, now_ms: u64) -> bool {
    let is_due = now_ms >= *next_ms;
    if is_due {
        *next_ms = now_ms + LOG_INTERVAL_MS;
    }
    is_due
}

/// Stores the `listed` policies under `key`, and evicts an arbitrary entry if the cache is full. Any entry will do,
/// because only operators create policies.
fn update_cache<'a>(
    cache: &mut HashMap<u64, Vec<Policy>>,
    key: u64,
    listed: impl Iterator<Item = &'a Policy> + Clone,
) {
    if listed.clone().next().is_none() {
        cache.remove(&key);
    } else if !cache.get(&key).is_some_and(|old| old.iter().eq(listed.clone())) {
        cache.insert(key, listed.cloned().collect());
    }
    if cache.len() > POLICIES_MAX {
        cache.extract_if(|other, _| *other != key).next();
    }
}
