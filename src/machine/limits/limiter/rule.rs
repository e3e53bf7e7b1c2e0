//! The rule for a check: either its own limits, or a policy as changed by the identifier's terms. The numbers in comments
//! refer to `docs/reference/counting.md`.

use std::borrow::Cow;
use std::rc::Rc;
use std::{io, iter};

use smallvec::SmallVec;

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::limit::{Algorithm, Limit};
use tallykeep_primitives::terms::{LimitChange, Terms};

use super::{CountMode, Counter, Counters};
use crate::command::{Check, CheckLimits};
use crate::error::ApplyResult;
use crate::limits::billing::Account;
use crate::limits::policy::{self, PolicyRecord};
use crate::limits::terms::TermsRecord;
use crate::limits::{plan, terms};
use crate::object::NamespaceId;
use crate::outcome::{Decision, LimitDecision, Rejection};
use crate::table::View;
use crate::{SINCE_0_5, Transaction};

/// The limits that govern an identifier's requests.
#[derive(Clone, Debug, Default)]
pub struct Rule<'a> {
    /// The limits, even if the identifier is blocked.
    pub limits: Cow<'a, [Limit]>,
    /// The limits that were removed from `limits`, because they do not decide the request (rules 5, 6 and 18).
    pub skipped: Vec<Limit>,
    /// Whether the limits are the request's own `config`.
    pub is_config: bool,
    /// Whether the request is [`CheckLimits::Strict`].
    pub is_strict: bool,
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
        let mut next = None;
        if let Some(change_ms) = record.terms.next_change_ms() {
            let next_record = record.clone().advanced_to(change_ms);
            next = Some(Box::new(Self::new(view, policy.clone(), next_record)?));
        }

        let TermsRecord { terms, updated_ms } = record;
        let plan = match &terms.plan {
            Some(name) => Some(plan::load(view, policy.number, name)?),
            None => None,
        };
        let plan_updated_ms = plan.as_ref().map_or(0, |plan| plan.updated_ms);
        let changed_ms = policy.updated_ms.max(plan_updated_ms).max(updated_ms);

        // The plan is applied first, so that an override takes precedence.
        let mut limits = Vec::from(policy.limits);
        if plan.is_some() || !terms.overrides.is_empty() || terms.caps.is_some() {
            for limit in &mut limits {
                let key = limit.key();
                let from_plan = plan.as_ref().and_then(|plan| plan.limits.get(&*key));
                let from_override = terms.overrides.get(&*key);
                let cap = terms.caps.as_ref().and_then(|caps| caps.get(&*key));
                let from_cap = cap.map(|cap| LimitChange {
                    overage: Some(cap.overage),
                    ..LimitChange::default()
                });
                LimitChange::apply_all(
                    from_plan.into_iter().chain(from_override).chain(&from_cap),
                    limit,
                );
            }
        }

        // The identifier's billing period moves the periods of all calendar limits.
        if let Some(period) = &terms.billing_period {
            for limit in limits.iter_mut().filter(|limit| limit.period.is_some()) {
                if period.time_zone.is_some() {
                    limit.time_zone.clone_from(&period.time_zone);
                }
                if period.anchor_time.is_some() {
                    limit.anchor_day = None;
                    limit.anchor_time = period.anchor_time;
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

    /// Loads a rule like [`Self::load`], but reads its policy and its plan only once in a batch.
    pub(crate) fn load_cached(
        tx: &Transaction,
        namespace: NamespaceId,
        type_: &str,
        identifier: &str,
        now_ms: u64,
    ) -> io::Result<Option<Rc<Self>>> {
        let policy = policy::find_cached(tx, namespace, type_, |record| !record.is_placeholder())?;
        let Some(policy) = policy else { return Ok(None) };
        let record = terms::find(&tx.rows, &policy.record, identifier, now_ms)?;
        policy.resolve_rule(&tx.rows, record).map(Some)
    }
}

impl<'a> Rule<'a> {
    /// Creates the rule of a request that specifies its own limits.
    pub fn from_config(limits: &'a [Limit]) -> Self {
        Self { limits: limits.into(), is_config: true, ..Self::default() }
    }

    /// Adds the block of a check's identifier, if there is one, to the rule of its own limits. No other term applies to them.
    pub(crate) fn with_block(
        mut self,
        tx: &Transaction,
        check: &Check,
        now_ms: u64,
    ) -> io::Result<Self> {
        let namespace = check.object.namespace;
        if *tx.version >= SINCE_0_5
            && let Some(type_) = check.find_type()
            && let Some(policy) =
                policy::find_cached(tx, namespace, type_, PolicyRecord::may_have_blocks)?
        {
            self.terms.block =
                terms::find(&tx.rows, &policy.record, &check.identifier, now_ms)?.terms.block;
        }
        if let Some(changed_ms) = self.terms.next_change_ms() {
            let limits = self.limits.to_vec().into();
            let Self { is_config, is_strict, .. } = self;
            let next = Rule { limits, is_config, is_strict, changed_ms, ..Rule::default() };
            self.next = Some(Box::new(next));
        }
        Ok(self)
    }

    /// Resolves the rule for a check, with only the limits that its cost consults (rules 5 and 6).
    pub(crate) fn for_check(
        tx: &Transaction,
        check: &'a Check,
        now_ms: u64,
    ) -> ApplyResult<Rc<Self>> {
        let Check { object, identifier, cost, limits, .. } = check;
        let rule = match limits {
            CheckLimits::OwnUnlessMetered(_, type_) | CheckLimits::Strict(_, Some(type_))
                if policy::find_cached(tx, object.namespace, type_, PolicyRecord::is_metered)?
                    .is_some() =>
            {
                return Err(Rejection::MeteredPolicy.into());
            }
            CheckLimits::Own(limits)
            | CheckLimits::OwnWithType(limits, _)
            | CheckLimits::OwnUnlessMetered(limits, _) => {
                Some(Rc::new(Self::from_config(limits).with_block(tx, check, now_ms)?))
            }
            CheckLimits::Strict(limits, _) => {
                let rule = Self { is_strict: true, ..Self::from_config(limits) };
                Some(Rc::new(rule.with_block(tx, check, now_ms)?))
            }
            CheckLimits::Policy(type_) => {
                Rule::load_cached(tx, object.namespace, type_, identifier, now_ms)?
            }
        };
        let mut rule = rule.ok_or(Rejection::NoPolicy)?;
        if cost.by_name.keys().any(|name| !rule.has_limit(name)) {
            return Err(Rejection::UnknownLimit.into());
        }
        rule.retain_consulted_limits(cost);
        Ok(rule)
    }

    /// Skips the metered limits that do not decide a request with this cost (rules 5 and 6).
    pub(crate) fn retain_consulted_limits(self: &mut Rc<Self>, cost: &Cost) {
        let is_free = self.metered_limits().all(|limit| cost.for_limit(limit) == 0);
        // A request that bills nothing is a peek at the metered limits that its cost applies to. Otherwise, an exhausted limit
        // must not deny a request that uses only other metered limits.
        let is_consulted = |limit: &Limit| match is_free {
            true => !limit.metered || cost.applies_to(limit),
            false => !limit.metered || cost.for_limit(limit) > 0,
        };
        let stages = iter::successors(Some(&**self), |rule| rule.next.as_deref());
        if !stages.flat_map(|rule| rule.limits.iter()).all(is_consulted) {
            Rc::make_mut(self).retain_limits(&is_consulted);
        }
    }

    /// Skips the limits for which `keep` returns false.
    pub(crate) fn retain_limits(&mut self, keep: &dyn Fn(&Limit) -> bool) {
        if !self.limits.iter().all(keep) {
            self.skipped.extend(self.limits.to_mut().extract_if(.., |limit| !keep(limit)));
        }
        if let Some(next) = &mut self.next {
            next.retain_limits(keep);
        }
    }

    /// Gives each calendar limit the time zone of its open window, so that a new zone applies only from the window's end (rule 8).
    /// `request` contains the other limits under which the same request counts this identifier.
    pub fn keep_open_time_zones(&mut self, counters: &Counters, request: &[&Limit], now_ms: u64) {
        for index in 0..self.limits.len() {
            let limits = self.limits.iter().chain(request.iter().copied());
            if let Some(open) = counters.find_in_other_zone(&self.limits[index], limits, now_ms) {
                self.limits.to_mut()[index].time_zone.clone_from(&open.time_zone);
            }
        }
        if let Some(next) = &mut self.next {
            next.keep_open_time_zones(counters, request, now_ms);
        }
    }

    /// Returns the limit of this rule that shares its counter with `other`.
    pub(crate) fn find_by_counter(&self, other: &Limit) -> Option<&Limit> {
        self.limits.iter().find(|limit| limit.shares_counter(other))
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
        self.limits.iter().filter(|limit| limit.is_enforced() && !self.is_blocked())
    }

    /// Returns the limits that are billed.
    pub fn metered_limits(&self) -> impl Iterator<Item = &Limit> {
        self.limits.iter().filter(|limit| limit.metered)
    }

    /// Returns true if any limit is billed.
    pub fn is_metered(&self) -> bool {
        self.metered_limits().next().is_some()
    }

    /// Returns the limits that are billed, including skipped ones.
    pub(super) fn all_metered_limits(&self) -> impl Iterator<Item = &Limit> {
        self.limits.iter().chain(&self.skipped).filter(|limit| limit.metered)
    }

    /// Returns the metered limit with this name.
    pub fn find_metered(&self, name: &str) -> Option<&Limit> {
        self.all_metered_limits().find(|limit| limit.name.as_deref() == Some(name))
    }

    /// Returns true if the request has the form of the Durable Objects guide. A reservation never has: such a request may
    /// replace the current window, and a release could not restore that window.
    pub(super) fn is_guide(&self, mode: CountMode) -> bool {
        let is_basic = matches!(&*self.limits, [limit] if limit.is_basic_fixed_window());
        self.is_config && !self.is_strict && is_basic && mode.reservation_number().is_none()
    }

    /// Returns the limits that apply to the identifier when it is not blocked, each with its decision for the next
    /// request at `now_ms`.
    pub fn peek(
        &self,
        counters: &Counters,
        account: &Account,
        now_ms: u64,
    ) -> Vec<(&Limit, LimitDecision)> {
        let mut decisions = Vec::with_capacity(self.limits.len());
        for limit in self.limits.iter() {
            let (decision, _) =
                self.evaluate(counters, account, limit, 0, CountMode::Checked, now_ms);
            decisions.push((limit, decision));
        }
        decisions
    }

    /// Evaluates a cost against one limit. Returns the decision, and the new counter if it changes.
    fn evaluate(
        &self,
        counters: &Counters,
        account: &Account,
        limit: &Limit,
        cost: u64,
        mode: CountMode,
        now_ms: u64,
    ) -> (LimitDecision, Option<Counter>) {
        if limit.metered {
            (account.evaluate(limit, cost, mode, now_ms), None)
        } else {
            counters.evaluate(self, limit, cost, mode, now_ms)
        }
    }

    /// Decides a request at `now_ms`, and counts it in `counters` if it is allowed. The caller bills it.
    pub(crate) fn decide(
        &self,
        counters: &mut Counters,
        account: &Account,
        cost: &Cost,
        mode: CountMode,
        now_ms: u64,
    ) -> Result<RuleDecision, Rejection> {
        let mut decisions = PerLimit::new();
        let mut is_changed = false;
        let mut limit_decision = match self.block_ends_ms() {
            // A charge records usage that has already happened, so it ignores blocks.
            Some(ends_ms) if mode != CountMode::Charged => deny_until(ends_ms, now_ms),
            _ if self.limits.is_empty() => allow_without_limit(now_ms),
            _ => {
                self.validate(cost, mode)?;
                (decisions, is_changed) = self.acquire(counters, account, cost, mode, now_ms)?;
                combine_decisions(&decisions, now_ms)
            }
        };
        if !limit_decision.allowed {
            limit_decision.retry_ms = self.adjust_retry_ms(
                limit_decision.retry_ms,
                counters,
                account,
                cost,
                mode,
                now_ms,
            );
        }

        // If the request is allowed, any limit that denies it is soft.
        let would_deny =
            limit_decision.allowed && decisions.iter().any(|decision| !decision.allowed);
        let mut skipped = Vec::new();
        if self.all_metered_limits().next().is_some() {
            // If a block has decided the request, no limit has a decision yet.
            for limit in self.limits[decisions.len()..].iter().chain(&self.skipped) {
                // A charge of 0 reports what remains, and is always allowed.
                let (state, _) =
                    self.evaluate(counters, account, limit, 0, CountMode::Charged, now_ms);
                skipped.push((limit.name.clone(), state));
            }
        } else if matches!(&*decisions, [only] if !only.is_soft) {
            // A list with one enforced limit would only repeat the combined decision.
            decisions.clear();
        }
        let named = self.limits.iter().zip(decisions.iter());
        let limits = named.map(|(limit, decision)| (limit.name.clone(), *decision)).collect();
        let decision = Decision { limit_decision, limits, skipped, would_deny, now_ms };
        Ok(RuleDecision { decision, is_changed })
    }

    /// Returns when a request that this rule denies until `retry_ms` will be allowed, given that the terms may change
    /// before the client retries.
    fn adjust_retry_ms(
        &self,
        mut retry_ms: u64,
        counters: &Counters,
        account: &Account,
        cost: &Cost,
        mode: CountMode,
        now_ms: u64,
    ) -> u64 {
        let mut next = &self.next;
        while let Some(rule) = next
            && round_retry_ms(retry_ms, now_ms) >= rule.changed_ms
        {
            // The retry would arrive under the next rule, so the request is evaluated again at the time of the change.
            retry_ms = rule.block_ends_ms().unwrap_or(rule.changed_ms);
            for limit in rule.enforced_limits() {
                let cost = cost.for_limit(limit);
                let (decision, _) =
                    rule.evaluate(counters, account, limit, cost, mode, rule.changed_ms);
                retry_ms = retry_ms.max(decision.retry_ms);
            }
            next = &rule.next;
        }
        retry_ms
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
        mode: CountMode,
        now_ms: u64,
    ) -> Result<(PerLimit<LimitDecision>, bool), Rejection> {
        let evaluate = |limit, cost| self.evaluate(counters, account, limit, cost, mode, now_ms);
        let mut decisions = PerLimit::new();
        let mut changed = PerLimit::new();
        for limit in self.limits.iter() {
            let (decision, counter) = evaluate(limit, cost.for_limit(limit));
            decisions.push(decision);
            changed.push(counter);
        }

        if decisions.iter().any(|decision| !decision.allowed && !decision.is_soft) {
            // No limit counts a denied request, so each reports what remains without it.
            for ((limit, decision), counter) in
                self.limits.iter().zip(&mut decisions).zip(&mut changed)
            {
                let LimitDecision { allowed, retry_ms, reason, .. } = *decision;
                let (uncounted_decision, uncounted_counter) = evaluate(limit, 0);
                *decision = LimitDecision { allowed, retry_ms, reason, ..uncounted_decision };
                *counter = uncounted_counter;
            }
        }

        let mut is_changed = false;
        for (limit, counter) in self.limits.iter().zip(&mut changed) {
            if let Some(counter) = counter.take() {
                counters.set(limit, self.is_guide(mode), counter, now_ms)?;
                is_changed = true;
            }
        }
        Ok((decisions, is_changed))
    }

    /// Validates that the limits can decide a request with this cost and mode.
    fn validate(&self, cost: &Cost, mode: CountMode) -> Result<(), Rejection> {
        // A plain check is never released, so it may only peek at a concurrency limit.
        let needs_reservation = |limit: &Limit| {
            limit.algorithm == Algorithm::Concurrency && !limit.soft && cost.for_limit(limit) > 0
        };
        match mode {
            CountMode::Checked if self.limits.iter().any(needs_reservation) => {
                Err(Rejection::OnlyReserved)
            }
            // A charge is accepted as long as some other limit can count it.
            CountMode::Charged if self.limits.iter().all(needs_reservation) => {
                Err(Rejection::OnlyReserved)
            }
            CountMode::Charged => Ok(()),
            _ if self.limits.iter().all(|limit| limit.can_admit(cost.for_limit(limit))) => Ok(()),
            _ => Err(Rejection::CostExceedsLimit),
        }
    }
}

/// One value for each limit of a rule. Most rules have so few limits that these need no allocation.
type PerLimit<T> = SmallVec<[T; 2]>;

/// Returns the decision on a whole request, which is that of its strictest enforced limit.
fn combine_decisions(decisions: &[LimitDecision], now_ms: u64) -> LimitDecision {
    let enforced = decisions.iter().filter(|decision| !decision.is_soft);
    let Some(strictest) = LimitDecision::strictest(enforced.clone(), |decision| decision) else {
        return allow_without_limit(now_ms);
    };
    let reason = enforced.clone().filter_map(|decision| decision.reason).min();
    // The balance is reported even if the strictest limit has none.
    let prepaid = enforced.filter(|decision| decision.balance.is_some());
    let strictest_prepaid = LimitDecision::strictest(prepaid, |decision| decision);
    let balance = strictest_prepaid.and_then(|decision| decision.balance);
    LimitDecision { balance, reason, ..*strictest }
}

/// Returns the decision on a request to which no enforced limit applies.
fn allow_without_limit(now_ms: u64) -> LimitDecision {
    LimitDecision {
        allowed: true,
        limit: REQUESTS_MAX,
        remaining: REQUESTS_MAX,
        reset_ms: now_ms,
        retry_ms: now_ms,
        ..LimitDecision::default()
    }
}

/// Returns the decision on a request whose identifier is blocked until `retry_ms`.
fn deny_until(retry_ms: u64, now_ms: u64) -> LimitDecision {
    // Responses always contain a reset time, even if the block never ends.
    let reset_ms = if retry_ms == LimitDecision::NEVER_MS { now_ms } else { retry_ms };
    LimitDecision {
        allowed: false,
        limit: 0,
        remaining: 0,
        reset_ms,
        retry_ms,
        reason: Some(DenialReason::Blocked),
        ..LimitDecision::default()
    }
}

/// Returns the time at which a client retries: `now_ms` plus `Retry-After`, which is the wait until `retry_ms` rounded
/// up to seconds.
pub(super) fn round_retry_ms(retry_ms: u64, now_ms: u64) -> u64 {
    let seconds = retry_ms.saturating_sub(now_ms).div_ceil(1000).max(1);
    now_ms.saturating_add(seconds.saturating_mul(1000))
}
