//! The rule for a check: either its own limits, or a policy as changed by the identifier's terms. The numbers in comments
//! refer to `docs/reference/counting.md`.

use std::borrow::Cow;
use std::io;

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit};
use tallykeep_primitives::terms::{LimitChange, Terms};

use super::{CountMode, Counter, Counters};
use crate::command::{Check, CheckLimits};
use crate::limits::billing::Account;
use crate::limits::policy::{self, PolicyRecord};
use crate::limits::terms::TermsRecord;
use crate::limits::{plan, terms};
use crate::object::NamespaceId;
use crate::outcome::{Decision, LimitDecision, Rejection};
use crate::table::{View, corrupt};

/// The limits that govern an identifier's requests.
#[derive(Clone, Debug, Default)]
pub struct Rule<'a> {
    /// The limits, even if the identifier is blocked.
    pub limits: Cow<'a, [Limit]>,
    /// The metered limits that a request names with a cost of 0, but that do not decide it (rule 6).
    pub unchecked: Vec<Limit>,
    /// Whether the limits are the request's own `config`.
    pub is_config: bool,
    /// The identifier's terms, which `limits` already reflects.
    pub terms: Terms,
    /// Since when the policy, the plan and the terms are unchanged, in ms since the Unix epoch; 0 for a `config`.
    pub changed_ms: u64,
    /// The rule after the next term has expired or taken effect. It applies from its `changed_ms` on.
    pub next: Option<Box<Rule<'static>>>,
}

/// A decision, and whether it has changed a counter.
pub(crate) struct RuleDecision {
    pub(crate) decision: Decision,
    pub(crate) is_changed: bool,
}

impl Rule<'static> {
    /// Applies an identifier's terms to a policy (rules 1 to 3).
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn new(view: &dyn View, policy: PolicyRecord, record: TermsRecord) -> io::Result<Self> {
        let next = record.terms.next_change_ms().map(|at_ms| {
            Self::new(view, policy.clone(), record.clone().advanced_to(at_ms)).map(Box::new)
        });
        let (next, TermsRecord { terms, updated_ms }) = (next.transpose()?, record);
        let mut limits = Vec::from(policy.limits);
        let plan = terms.plan.as_ref().map(|name| {
            plan::find(view, policy.number, name)?.ok_or_else(|| corrupt("a plan is missing"))
        });
        let plan = plan.transpose()?;
        let plan_ms = plan.as_ref().map_or(0, |plan| plan.updated_ms);
        let changed_ms = policy.updated_ms.max(plan_ms).max(updated_ms);
        if plan.is_some() || !terms.overrides.is_empty() {
            for limit in &mut limits {
                let key = limit.key();
                let of_plan = plan.as_ref().and_then(|plan| plan.limits.get(&*key));
                let changes = [of_plan, terms.overrides.get(&*key)];
                LimitChange::apply_all(changes.into_iter().flatten(), limit);
            }
        }
        if let Some(period) = &terms.billing_period {
            for limit in limits.iter_mut().filter(|limit| limit.period.is_some()) {
                limit.time_zone = period.time_zone.clone().or(limit.time_zone.take());
                if period.anchor_time.is_some() {
                    (limit.anchor_day, limit.anchor_time) = (None, period.anchor_time);
                }
            }
        }
        Ok(Self { limits: limits.into(), terms, changed_ms, next, ..Self::default() })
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
        let Some(policy) = policy::find(view, namespace, type_)? else { return Ok(None) };
        let record = terms::find(view, &policy, identifier, now_ms)?;
        Self::new(view, policy, record).map(Some)
    }
}

impl<'a> Rule<'a> {
    /// Creates the rule of a request that specifies its own limits.
    pub fn from_config(limits: &'a [Limit]) -> Self {
        Self { limits: limits.into(), is_config: true, ..Self::default() }
    }

    /// Resolves the rule for a check, with only the limits that its cost consults (rules 5 and 6).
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
        let is_unchecked =
            |limit: &&Limit| !is_free && cost.applies_to(limit) && cost.for_limit(limit) == 0;
        rule.unchecked = rule.metered_limits().filter(is_unchecked).cloned().collect();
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

    /// Returns true if all checks and reservations are denied.
    pub fn is_blocked(&self) -> bool {
        self.terms.block.is_some()
    }

    /// Returns the limits that can deny a check, which are none if the identifier is blocked.
    pub fn enforced_limits(&self) -> impl Iterator<Item = &Limit> {
        self.limits.iter().filter(|limit| !limit.soft && !self.is_blocked())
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
        self.metered_limits()
            .chain(&self.unchecked)
            .find(|limit| limit.name.as_deref() == Some(name))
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
        self.limits.iter().map(|limit| (limit, peek(limit).0)).collect()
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
        // A charge records usage that has already happened, so it ignores blocks.
        let is_blocked = self.is_blocked() && count != CountMode::Charged;
        let (mut limits, is_changed) = if is_blocked || self.limits.is_empty() {
            (Vec::new(), false)
        } else {
            self.validate(cost, count)?;
            self.acquire(counters, account, cost, count, now_ms)?
        };
        let enforced = || limits.iter().map(|(_, one)| one).filter(|one| !one.is_soft);
        let mut limit_decision =
            LimitDecision::strictest(enforced(), |one| one).copied().unwrap_or_else(|| {
                let limit = if is_blocked { 0 } else { REQUESTS_MAX };
                let retry_ms = self.block_ends_ms().filter(|_| is_blocked).unwrap_or(now_ms);
                let reset_ms = if retry_ms == LimitDecision::NEVER_MS { now_ms } else { retry_ms };
                let (allowed, remaining) = (!is_blocked, limit);
                let (is_soft, balance) = (false, None);
                LimitDecision { allowed, is_soft, limit, remaining, reset_ms, retry_ms, balance }
            });
        let prepaid = enforced().filter(|one| one.balance.is_some());
        limit_decision.balance =
            LimitDecision::strictest(prepaid, |one| one).and_then(|one| one.balance);
        let would_deny = limit_decision.allowed && limits.iter().any(|(_, one)| !one.allowed);
        if matches!(&*limits, [(_, only)] if !only.is_soft) {
            limits = Vec::new();
        }

        // The terms may change before the client retries.
        let (LimitDecision { allowed, retry_ms, .. }, mut next) = (&mut limit_decision, &self.next);
        while let Some(rule) = next
            && !*allowed
            && round_retry_ms(*retry_ms, now_ms) >= rule.changed_ms
        {
            let from_ms = rule.changed_ms;
            let later = rule.enforced_limits().map(|limit| {
                rule.evaluate((counters, account), limit, (cost.for_limit(limit), count), from_ms)
            });
            let unblocked_ms = rule.block_ends_ms().unwrap_or(from_ms);
            *retry_ms = later.map(|(one, _)| one.retry_ms).fold(unblocked_ms, u64::max);
            next = &rule.next;
        }
        let decision = Decision { limit_decision, limits, would_deny, now_ms };
        Ok(RuleDecision { decision, is_changed })
    }

    /// Returns when a blocked client should retry, or `None` if there is no block.
    fn block_ends_ms(&self) -> Option<u64> {
        Some(self.terms.block?.expires_time.unwrap_or(LimitDecision::NEVER_MS))
    }

    /// Counts a request in all limits or in none, except that a soft limit omits a request that it would deny. Returns the
    /// decision of each limit, and whether a counter has changed.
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
        if all.iter().any(|(one, _)| !one.allowed && !one.is_soft) {
            // Each limit reports what remains after the denial.
            for (limit, (one, counter)) in self.limits.iter().zip(&mut all) {
                let (after, changed) = evaluate(limit, (0, count));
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

    /// Validates that the limits can decide a request with this cost and mode.
    fn validate(&self, cost: &Cost, count: CountMode) -> Result<(), Rejection> {
        // A plain check is never released, so it may only peek at a concurrency limit.
        let needs_end = |one: &Limit| {
            one.algorithm == Algorithm::Concurrency && !one.soft && cost.for_limit(one) > 0
        };
        match count {
            CountMode::Checked if self.limits.iter().any(needs_end) => Err(Rejection::OnlyReserved),
            // The other limits count it.
            CountMode::Charged if self.limits.iter().all(needs_end) => Err(Rejection::OnlyReserved),
            CountMode::Charged => Ok(()),
            _ if self.limits.iter().all(|limit| limit.can_admit(cost.for_limit(limit))) => Ok(()),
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
