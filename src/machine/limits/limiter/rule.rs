//! The rule for a check: either its own limits, or a policy as changed by the identifier's exceptions. The numbers in
//! comments refer to `docs/reference/counting.md`.

use std::borrow::Cow;
use std::io;

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::calendar::BillingPeriod;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit};

use super::{CountMode, Counter, Counters};
use crate::command::{Check, CheckLimits};
use crate::limits::billing::Account;
use crate::limits::policy::{self, Exception, Exceptions, PolicyRecord};
use crate::object::NamespaceId;
use crate::outcome::{Decision, LimitDecision, Rejection};
use crate::table::View;

/// The limits that govern an identifier's requests.
#[derive(Clone, Debug, Default)]
pub struct Rule<'a> {
    /// The limits, even if the identifier is unlimited or blocked.
    pub limits: Cow<'a, [Limit]>,
    /// The limits of exceptions that do not apply, because they would change the window of a metered limit.
    pub ignored: Vec<Limit>,
    /// Whether the limits are the request's own `config`.
    pub is_config: bool,
    /// Whether requests are only billed, and not counted.
    pub is_unlimited: bool,
    /// Whether checks and reservations are denied until [`Self::next`] applies.
    pub is_blocked: bool,
    /// Whether requests that the rule would deny are admitted.
    pub is_shadow: bool,
    /// Since when the policy and the exceptions are unchanged, in ms since the Unix epoch; 0 for a `config`.
    pub changed_ms: u64,
    /// The rule that follows a timed exception. It applies from its `changed_ms` on.
    pub next: Option<Box<Rule<'static>>>,
}

/// A decision, and whether it has changed a counter.
pub(crate) struct RuleDecision {
    pub(crate) decision: Decision,
    pub(crate) is_changed: bool,
}

impl Rule<'static> {
    /// Applies an identifier's unexpired exceptions to a policy (rules 2 to 6).
    pub fn new(policy: PolicyRecord, exceptions: &Exceptions) -> Self {
        let Exceptions { permanent, billing_period, timed, updated_ms, .. } = exceptions;
        let mut limits = Vec::from(policy.limits);
        limits.iter_mut().for_each(|limit| apply_billing_period(limit, billing_period));
        let (is_shadow, changed_ms) = (policy.is_shadow, policy.updated_ms.max(*updated_ms));
        let mut rule = Self { limits: limits.into(), is_shadow, changed_ms, ..Self::default() };
        if let Some(permanent) = permanent {
            rule.apply_exception(permanent, billing_period, true);
        }
        if let Some((timed, until_ms)) = timed {
            rule.next = Some(Box::new(Self { changed_ms: *until_ms, ..rule.clone() }));
            rule.apply_exception(timed, billing_period, false);
        }
        rule
    }

    /// Loads the rule for an identifier at `now_ms`. Returns `None` if the type has no policy.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(
        view: &dyn View,
        namespace: NamespaceId,
        type_: &str,
        identifier: &str,
        now_ms: u64,
    ) -> io::Result<Option<Self>> {
        let found = policy::find_with_exceptions(view, namespace, type_, identifier, now_ms)?;
        Ok(found.map(|(policy, exceptions)| Self::new(policy, &exceptions)))
    }

    fn apply_exception(
        &mut self,
        exception: &Exception,
        billing_period: &BillingPeriod,
        is_permanent: bool,
    ) {
        match exception {
            Exception::Blocked => self.is_blocked = true,
            other => self.is_unlimited = *other == Exception::Unlimited,
        }
        let limits = self.limits.to_mut();
        for change in exception.limits() {
            let mut stated = change.clone();
            apply_billing_period(&mut stated, billing_period);
            let is_replaced = |old: &&mut Limit| {
                old.name == stated.name
                    && (old.name.is_some() || inherit(&stated, old).shares_counter(old))
            };
            let Some(old) = limits.iter_mut().find(is_replaced) else {
                limits.push(stated);
                continue;
            };
            let new = inherit(&stated, old);
            let is_new_period = is_permanent && old.period.and(new.period).is_some();
            match !old.metered || new.shares_counter(old) || is_new_period {
                true => *old = new,
                false => self.ignored.push(change.clone()),
            }
        }
    }
}

fn apply_billing_period(limit: &mut Limit, period: &BillingPeriod) {
    if limit.period.is_some() {
        limit.time_zone = period.time_zone.clone().or(limit.time_zone.take());
        if period.anchor_time.is_some() {
            (limit.anchor_day, limit.anchor_time) = (None, period.anchor_time);
        }
    }
}

/// Completes an exception's limit from the limit `old` that it replaces.
fn inherit(stated: &Limit, old: &Limit) -> Limit {
    let mut new = Limit { metered: stated.metered || old.metered, ..stated.clone() };
    if new.alert_percents.is_empty() {
        new.alert_percents.clone_from(&old.alert_percents);
    }
    if new.period == old.period {
        new.time_zone = new.time_zone.or_else(|| old.time_zone.clone());
        if (new.anchor_day, new.anchor_time) == (None, None) {
            (new.anchor_day, new.anchor_time) = (old.anchor_day, old.anchor_time);
        }
    }
    new
}

impl<'a> Rule<'a> {
    /// Creates the rule of a request that specifies its own limits.
    pub fn from_config(limits: &'a [Limit]) -> Self {
        Self { limits: limits.into(), is_config: true, ..Self::default() }
    }

    /// Resolves the rule for a check, with only the limits that its cost consults (rules 7 and 8).
    pub(crate) fn for_check(
        view: &dyn View,
        check: &'a Check,
        now_ms: u64,
    ) -> io::Result<Result<Self, Rejection>> {
        let Check { object, identifier, cost, limits } = check;
        let rule = match limits {
            CheckLimits::Own(limits) => Some(Self::from_config(limits)),
            CheckLimits::Policy(type_) => {
                Rule::load(view, object.namespace, type_, identifier, now_ms)?
            }
        };
        let Some(mut rule) = rule else { return Ok(Err(Rejection::NoPolicy)) };
        if !cost.by_name.keys().all(|name| rule.has_limit(name)) {
            return Ok(Err(Rejection::UnknownLimit));
        }
        let is_free = rule.metered_limits().all(|limit| cost.for_limit(limit) == 0);
        rule.retain_limits(&|limit| {
            !limit.metered || cost.for_limit(limit) > 0 || (is_free && cost.applies_to(limit))
        });
        Ok(Ok(rule))
    }

    /// Removes the limits for which `keep` returns false.
    pub(crate) fn retain_limits(&mut self, keep: &dyn Fn(&Limit) -> bool) {
        if !self.limits.iter().all(keep) {
            self.limits.to_mut().retain(keep);
        }
        self.next.iter_mut().for_each(|next| next.retain_limits(keep));
    }

    pub(crate) fn has_limit(&self, name: &str) -> bool {
        self.limits.iter().any(|limit| limit.name.as_deref() == Some(name))
    }

    /// Returns the limits that decide a check, which are none if the identifier is blocked or unlimited.
    pub fn active_limits(&self) -> &[Limit] {
        if self.is_blocked || self.is_unlimited { &[] } else { &self.limits }
    }

    /// Returns the limits that are billed.
    pub fn metered_limits(&self) -> impl Iterator<Item = &Limit> {
        self.limits.iter().filter(|limit| limit.metered)
    }

    /// Returns true if any limit is billed.
    pub fn is_metered(&self) -> bool {
        self.metered_limits().next().is_some()
    }

    /// Returns the metered limit with this name.
    pub fn find_metered(&self, name: &str) -> Option<&Limit> {
        self.metered_limits().find(|limit| limit.name.as_deref() == Some(name))
    }

    /// Returns the number of requests that `limit` allows in a period, or `None` if the identifier is unlimited.
    pub fn allowance(&self, limit: &Limit) -> Option<u64> {
        (!self.is_unlimited).then_some(limit.requests)
    }

    /// Returns true if the request has the form of the Durable Objects guide. A reservation never has: such a request may
    /// replace the current window, and a release could not restore that window.
    pub(super) fn is_guide(&self, count: CountMode) -> bool {
        let is_basic = matches!(&*self.limits, [limit] if limit.is_basic_fixed_window());
        self.is_config && is_basic && count.reservation_number().is_none()
    }

    /// Returns the limits that apply to the identifier when it is not blocked, each with its decision for the next
    /// request at `now_ms`.
    pub fn peek(
        &self,
        counters: &Counters,
        account: &Account,
        now_ms: u64,
    ) -> Vec<(&Limit, LimitDecision)> {
        let peek =
            |limit| self.evaluate((counters, account), limit, (0, CountMode::Checked), now_ms);
        let limits = self.limits.iter().filter(|_| !self.is_unlimited);
        limits.map(|limit| (limit, peek(limit).0)).collect()
    }

    /// Evaluates a cost against one limit. Returns the decision, and the new counter if it changes.
    fn evaluate(
        &self,
        (counters, account): (&Counters, &Account),
        limit: &Limit,
        request: (u64, CountMode),
        now_ms: u64,
    ) -> (LimitDecision, Option<Counter>) {
        match limit.metered {
            true => (account.evaluate(limit, request, now_ms), None),
            false => counters.evaluate(self, limit, request, now_ms),
        }
    }

    /// Decides a request at `now_ms`, and counts it in `counters` if it is allowed. The caller bills it.
    pub(crate) fn decide(
        &self,
        counters: &mut Counters,
        account: &Account,
        cost: &Cost,
        count: CountMode,
        now_ms: u64,
    ) -> Result<RuleDecision, Rejection> {
        let until_ms = self.next.as_ref().map_or(u64::MAX, |next| next.changed_ms);
        let fixed = |allowed, limit, at_ms| {
            let (remaining, reset_ms, retry_ms) = (limit, at_ms, at_ms);
            let decision =
                LimitDecision { allowed, limit, remaining, reset_ms, retry_ms, balance: None };
            (vec![(None, decision)], false)
        };
        // A charge records usage that has already happened, so it ignores blocks.
        let (mut limits, is_changed) = if self.is_blocked && count != CountMode::Charged {
            fixed(false, 0, until_ms)
        } else if self.is_unlimited || self.limits.is_empty() {
            fixed(true, REQUESTS_MAX, now_ms)
        } else {
            self.validate(cost, count)?;
            self.acquire(counters, account, cost, count, now_ms)?
        };
        let mut limit_decision = LimitDecision::strictest(&limits, |(_, one)| one).1;
        limit_decision.balance = limits.iter().filter_map(|(_, one)| one.balance).min();
        if limits.len() == 1 {
            limits = Vec::new();
        }

        let LimitDecision { allowed, retry_ms, .. } = &mut limit_decision;
        let would_deny = !*allowed && self.is_shadow;
        if would_deny {
            (*allowed, *retry_ms) = (true, now_ms);
        } else if let Some(next) = &self.next
            && !*allowed
            && round_retry_ms(*retry_ms, now_ms) >= until_ms
        {
            // Waiting does not help a cost that can never fit. The retry gets an error instead.
            let later = next.active_limits().iter().filter(|_| can_ever_allow(&next.limits, cost));
            let later = later.map(|limit| {
                next.evaluate((counters, account), limit, (cost.for_limit(limit), count), until_ms)
            });
            *retry_ms = later.map(|(one, _)| one.retry_ms).fold(until_ms, u64::max);
        }
        let decision = Decision { limit_decision, limits, would_deny, now_ms };
        Ok(RuleDecision { decision, is_changed })
    }

    /// Counts a request in all limits or in none. Returns the decision of each limit, and whether a counter has changed.
    fn acquire(
        &self,
        counters: &mut Counters,
        account: &Account,
        cost: &Cost,
        count: CountMode,
        now_ms: u64,
    ) -> Result<(NamedDecisions, bool), Rejection> {
        let evaluate = |limit, request| self.evaluate((counters, account), limit, request, now_ms);
        let mut all: Vec<_> = self
            .limits
            .iter()
            .map(|limit| evaluate(limit, (cost.for_limit(limit), count)))
            .collect();
        if all.iter().any(|(one, _)| !one.allowed) {
            // Each limit reports what remains after the denial, or after the charge that a shadow policy makes of it.
            let is_charged = self.is_shadow && count.reservation_number().is_none();
            for (limit, (one, counter)) in self.limits.iter().zip(&mut all) {
                let cost = if is_charged && limit.metered { cost.for_limit(limit) } else { 0 };
                let (after, changed) =
                    evaluate(limit, (cost, if cost > 0 { CountMode::Charged } else { count }));
                *one = LimitDecision { allowed: one.allowed, retry_ms: one.retry_ms, ..after };
                *counter = changed;
            }
        }
        let (mut decisions, mut is_changed) = (Vec::with_capacity(all.len()), false);
        for (limit, (one, counter)) in self.limits.iter().zip(all) {
            decisions.push((limit.name.clone(), one));
            if let Some(counter) = counter {
                counters.set(limit, self.is_guide(count), counter, now_ms)?;
                is_changed = true;
            }
        }
        Ok((decisions, is_changed))
    }

    /// Validates that the limits can decide a request with this cost and mode. A shadow policy accepts any cost.
    fn validate(&self, cost: &Cost, count: CountMode) -> Result<(), Rejection> {
        // A plain check is never released, so it may only peek at a concurrency limit.
        let needs_end =
            |one: &Limit| one.algorithm == Algorithm::Concurrency && cost.for_limit(one) > 0;
        match count {
            _ if self.is_shadow => Ok(()),
            CountMode::Checked if self.limits.iter().any(needs_end) => Err(Rejection::OnlyReserved),
            // The other limits count it.
            CountMode::Charged if self.limits.iter().all(needs_end) => Err(Rejection::OnlyReserved),
            CountMode::Charged => Ok(()),
            _ if can_ever_allow(&self.limits, cost) => Ok(()),
            _ => Err(Rejection::CostExceedsLimit),
        }
    }
}

/// The name and the decision of each limit.
type NamedDecisions = Vec<(Option<String>, LimitDecision)>;

/// Returns the time at which a client retries: `now_ms` plus `Retry-After`, which is the wait until `retry_ms` rounded
/// up to seconds.
pub(super) fn round_retry_ms(retry_ms: u64, now_ms: u64) -> u64 {
    let seconds = retry_ms.saturating_sub(now_ms).div_ceil(1000).max(1);
    now_ms.saturating_add(seconds.saturating_mul(1000))
}

fn can_ever_allow(limits: &[Limit], cost: &Cost) -> bool {
    limits.iter().all(|limit| limit.can_admit(cost.for_limit(limit)))
}
