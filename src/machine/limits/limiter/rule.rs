//! The rule for a check: either its own limits, or a policy overridden by the identifier's exceptions.

use std::io;

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit, Limits};

use super::counters::{Counters, LimitCounter, Origin};
use super::rates::{Rate, RateSource};
use super::{CountMode, LimitClaim};
use crate::command::{Check, CheckLimits};
use crate::limits::policy::{self, Exception, Exceptions, PolicyRecord};
use crate::object::NamespaceId;
use crate::outcome::{Decision, LimitDecision, Rejection};
use crate::table::View;

/// The limits that govern a check: its own, or a policy with the identifier's exceptions.
#[derive(Debug)]
pub enum Rule<'a> {
    /// The limits that the check itself specifies in its `config` field.
    Own(&'a Limits),
    /// The policy of the check's type, the identifier's exceptions, and the [`Origin`] that marks this policy's
    /// counters.
    Policy(Box<PolicyRecord>, Exceptions, Origin),
}

/// An exception or policy that applies until `until_ms` (ms since the Unix epoch), unless an exception with higher
/// precedence overrides it.
#[derive(Clone, Copy)]
struct Layer<'a> {
    effect: Effect<'a>,
    until_ms: u64,
}

#[derive(Clone, Copy)]
enum Effect<'a> {
    Limits(&'a Limits),
    Unlimited,
    Blocked,
}

impl<'a> Effect<'a> {
    fn from_limits(limits: &'a Limits) -> Self {
        if limits.is_empty() { Self::Unlimited } else { Self::Limits(limits) }
    }
}

/// A decision, with its effect on the counters.
pub(super) struct RuleDecision {
    pub(super) decision: Decision,
    pub(super) is_changed: bool,
    /// What the request has counted in each limit, if it is a reservation.
    pub(super) claims: Vec<LimitClaim>,
}

impl<'a> Rule<'a> {
    /// Resolves the rule for a check. Returns `None` if the check refers to a policy that does not exist.
    pub(super) fn for_check(
        view: &dyn View,
        check: &'a Check,
        now_ms: u64,
    ) -> io::Result<Option<Self>> {
        let type_ = match &check.limits {
            CheckLimits::Own(limits) => return Ok(Some(Self::Own(limits))),
            CheckLimits::Policy(type_) => type_,
        };
        Self::load(view, check.object.namespace, type_, &check.identifier, now_ms)
    }

    /// Loads the rule for an identifier from the type's policy and exceptions. Returns `None` if the type has no
    /// policy.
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
        Ok(found.map(|(record, all)| Self::Policy(Box::new(record), all, Origin::policy(type_))))
    }

    /// Returns the identifier's exceptions and then the base limits, in order of precedence. The last item never blocks
    /// the identifier, and never expires.
    fn layers(&self) -> impl Iterator<Item = Layer<'_>> {
        let (exceptions, limits) = match self {
            Self::Own(limits) => (&[][..], *limits),
            Self::Policy(record, all, _) => (&all.layers[..], &record.limits),
        };
        let exceptions = exceptions.iter().map(|record| match &record.exception {
            Exception::Blocked { until_ms } => {
                Layer { effect: Effect::Blocked, until_ms: *until_ms }
            }
            Exception::Unlimited => Layer { effect: Effect::Unlimited, until_ms: record.ends_ms() },
            Exception::Limits(limits) => {
                Layer { effect: Effect::from_limits(limits), until_ms: record.ends_ms() }
            }
        });
        exceptions.chain([Layer { effect: Effect::from_limits(limits), until_ms: u64::MAX }])
    }

    /// Returns the limits of the policy and of all exceptions, or the check's own limits.
    pub(super) fn limits(&self) -> impl Iterator<Item = &Limit> {
        self.layers().flat_map(|layer| match layer.effect {
            Effect::Limits(limits) => &limits[..],
            Effect::Unlimited | Effect::Blocked => &[],
        })
    }

    /// Returns true if the base limits or any exception include a limit with this name. An exception may omit limits
    /// that it overrides.
    pub(super) fn has_limit(&self, name: &str) -> bool {
        self.limits().any(|limit| limit.name.as_deref() == Some(name))
    }

    /// Returns where a request's limits were defined. For a reservation this is never [`Origin::Guide`]: such a request
    /// may replace the current window, and releasing the reservation could not restore that window.
    pub fn limit_origin(&self, count: CountMode) -> Origin {
        let is_plain =
            |limits: &[Limit]| matches!(limits, [limit] if limit.is_basic_fixed_window());
        match self {
            Self::Own(limits) if is_plain(limits) && count.reservation_number().is_none() => {
                Origin::Guide
            }
            Self::Own(_) => Origin::Config,
            Self::Policy(.., origin) => *origin,
        }
    }

    /// Returns the current and past refill rates of the rule's token buckets, or `None` if the check specifies its own
    /// limits, which have no history.
    pub(super) fn rates(&self) -> Option<impl Iterator<Item = Rate<&Limit>> + Clone> {
        let Self::Policy(policy, Exceptions { layers, past }, _) = self else { return None };
        let own = (&policy.limits[..], policy.updated_ms..u64::MAX, RateSource::Policy);
        let layers = layers.iter().map(|layer| {
            (layer.exception.limits(), layer.updated_ms..layer.ends_ms(), layer.rate_source())
        });
        let present = layers.chain([own]).flat_map(|(limits, during_ms, source)| {
            limits.iter().map(move |limit| Rate { limit, during_ms: during_ms.clone(), source })
        });
        Some(policy.past.iter().chain(past.iter()).chain(present))
    }

    /// Returns the limits that apply to the identifier when it is not blocked, each with its decision for the next
    /// request at `now_ms`.
    pub fn peek(&self, counters: &Counters, now_ms: u64) -> Vec<(&Limit, LimitDecision)> {
        let Effect::Limits(limits) = self.first_unblocked_layer().effect else { return Vec::new() };
        let decide = |limit| counters.evaluate(self, limit, (0, CountMode::Checked), now_ms).0;
        limits.iter().map(|limit| (limit, decide(limit))).collect()
    }

    /// Returns the limits that currently apply, or `None` if the identifier is blocked or unlimited.
    pub fn active_limits(&self) -> Option<&Limits> {
        match self.active_layer().effect {
            Effect::Limits(limits) => Some(limits),
            Effect::Unlimited | Effect::Blocked => None,
        }
    }

    /// Returns the limits that define the metering periods: one for each limit name that the policy or an exception
    /// marks as metered. Among the limits of that name that have a period, the one with the highest precedence is used.
    /// A customer's exception can therefore start its period on a different day.
    pub(super) fn metered_limits(&self) -> Vec<&Limit> {
        let mut found = Vec::<&Limit>::new();
        for Limit { name, .. } in self.limits().filter(|limit| limit.metered) {
            if found.iter().all(|limit| limit.name != *name) {
                found.extend(
                    self.limits()
                        .find(|one| one.name == *name && (one.metered || one.period.is_some())),
                );
            }
        }
        found
    }

    /// Returns the number of requests allowed per period of `limit`, or `None` if no such limit applies.
    pub fn requests_per_period(&self, limit: &Limit) -> Option<u64> {
        let Effect::Limits(limits) = self.first_unblocked_layer().effect else { return None };
        limits.iter().find(|one| one.shares_counter(limit)).map(|one| one.requests)
    }

    /// Returns true if a charge under this rule would be counted in `counter`.
    pub(super) fn charges_counter(&self, counter: &LimitCounter) -> bool {
        let Effect::Limits(limits) = self.first_unblocked_layer().effect else { return false };
        limits.iter().any(|limit| counter.belongs_to(limit, self.limit_origin(CountMode::Charged)))
    }

    /// Returns true if the identifier is currently blocked.
    pub fn is_blocked(&self) -> bool {
        matches!(self.active_layer().effect, Effect::Blocked)
    }

    fn active_layer(&self) -> Layer<'_> {
        self.layers().next().expect("there is a last layer")
    }

    fn first_unblocked_layer(&self) -> Layer<'_> {
        let mut layers = self.layers();
        layers
            .find(|one| !matches!(one.effect, Effect::Blocked))
            .expect("the last layer is not a block")
    }

    fn is_shadow(&self) -> bool {
        matches!(self, Self::Policy(record, ..) if record.is_shadow)
    }

    /// Decides a request at `now_ms`, and counts it in `counters` if it is allowed.
    pub(super) fn decide(
        &self,
        counters: &mut Counters,
        cost: &Cost,
        count: CountMode,
        now_ms: u64,
    ) -> Result<RuleDecision, Rejection> {
        // A charge records usage that has already happened, so it ignores blocks.
        let top = if count == CountMode::Charged {
            self.first_unblocked_layer()
        } else {
            self.active_layer()
        };
        let fixed = |allowed, limit, at_ms| {
            let limit_decision = LimitDecision {
                allowed,
                limit,
                remaining: limit,
                reset_ms: at_ms,
                retry_ms: at_ms,
            };
            (Decision { limit_decision, limits: Vec::new(), would_deny: false, now_ms }, false)
        };
        let mut claims = Vec::new();
        let (mut decision, is_changed) = match top.effect {
            Effect::Unlimited => fixed(true, REQUESTS_MAX, now_ms),
            Effect::Blocked => fixed(false, 0, top.until_ms),
            Effect::Limits(limits) => {
                self.validate(limits, cost, count)?;
                let taken = counters.acquire(self, limits, cost, count, now_ms)?;
                if let (CountMode::Reserved(mark), true) = (count, taken.0.limit_decision.allowed) {
                    let origin = self.limit_origin(count);
                    let claim = |limit| {
                        counters.new_claim((limit, origin), cost.for_limit(limit), mark, now_ms)
                    };
                    claims.extend(limits.iter().map(claim));
                }
                taken
            }
        };
        let Decision { limit_decision, would_deny, .. } = &mut decision;
        if !limit_decision.allowed && self.is_shadow() {
            (limit_decision.allowed, limit_decision.retry_ms, *would_deny) = (true, now_ms, true);
        } else if !limit_decision.allowed
            && round_retry_ms(limit_decision.retry_ms, now_ms) >= top.until_ms
        {
            limit_decision.retry_ms =
                self.earliest_retry_ms(counters, (cost, count), top.until_ms, now_ms);
        }
        Ok(RuleDecision { decision, is_changed, claims })
    }

    /// Returns the earliest time from `from_ms` on at which a request that was denied at `now_ms` is allowed, if no
    /// other requests arrive.
    fn earliest_retry_ms(
        &self,
        counters: &Counters,
        (cost, count): (&Cost, CountMode),
        mut from_ms: u64,
        now_ms: u64,
    ) -> u64 {
        for Layer { effect, until_ms } in self.layers() {
            let retry_ms = match effect {
                _ if until_ms <= from_ms => continue,
                Effect::Unlimited => from_ms,
                Effect::Blocked => until_ms,
                // Waiting does not help a cost that can never fit. The retry gets an error instead.
                Effect::Limits(limits) if !can_ever_allow(limits, cost) => from_ms,
                Effect::Limits(limits) => {
                    let rule = |limit| {
                        counters.evaluate(self, limit, (cost.for_limit(limit), count), from_ms)
                    };
                    limits.iter().map(|limit| rule(limit).0.retry_ms).fold(from_ms, u64::max)
                }
            };
            if round_retry_ms(retry_ms, now_ms) < until_ms {
                return retry_ms;
            }
            from_ms = until_ms;
        }
        from_ms
    }

    /// Validates that `limits` can decide a request with this cost and mode. A shadow policy accepts any cost with
    /// known limit names.
    fn validate(&self, limits: &[Limit], cost: &Cost, count: CountMode) -> Result<(), Rejection> {
        if !cost.by_name.keys().all(|name| self.has_limit(name)) {
            return Err(Rejection::UnknownLimit);
        }
        // A plain check is never released, so it may only peek at a concurrency limit.
        let needs_end =
            |one: &Limit| one.algorithm == Algorithm::Concurrency && cost.for_limit(one) > 0;
        match count {
            _ if self.is_shadow() => Ok(()),
            CountMode::Checked if limits.iter().any(needs_end) => Err(Rejection::OnlyReserved),
            // The other limits count it.
            CountMode::Charged if limits.iter().all(needs_end) => Err(Rejection::OnlyReserved),
            CountMode::Charged => Ok(()),
            _ if can_ever_allow(limits, cost) => Ok(()),
            _ => Err(Rejection::CostExceedsLimit),
        }
    }
}

/// Returns the time at which a client retries: `now_ms` plus `Retry-After`, which is the wait until `retry_ms` rounded
/// up to seconds.
pub(super) fn round_retry_ms(retry_ms: u64, now_ms: u64) -> u64 {
    let seconds = retry_ms.saturating_sub(now_ms).div_ceil(1000).max(1);
    now_ms.saturating_add(seconds.saturating_mul(1000))
}

fn can_ever_allow(limits: &[Limit], cost: &Cost) -> bool {
    limits.iter().all(|limit| limit.can_admit(cost.for_limit(limit)))
}
