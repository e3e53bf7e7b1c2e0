//! What applies to a check: its own limits, or a policy with the identifier's exceptions lying over it.

use std::io;

use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit, Limits};

use super::counters::{Counters, Origin, Tally};
use super::rates::{Rate, Source};
use super::{Count, Hold};
use crate::command::{Check, CheckLimits};
use crate::limits::policy::{self, Exception, Exceptions, PolicyRecord};
use crate::object::NamespaceId;
use crate::outcome::{Decision, LimitDecision, Refusal};
use crate::table::View;

/// Where the limits of a check come from.
#[derive(Debug)]
pub enum Rule<'a> {
    /// The check's `config`.
    Own(&'a Limits),
    /// The policy of its type, the identifier's exceptions, and the origin that stands for the type.
    Policy(Box<PolicyRecord>, Exceptions, Origin),
}

/// What applies until a time, in ms since the Unix epoch, unless another layer lies over it.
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
    fn of(limits: &'a Limits) -> Self {
        if limits.is_empty() { Self::Unlimited } else { Self::Limits(limits) }
    }
}

/// A decision, with what it has done to the counters.
pub(super) struct Decided {
    pub(super) decision: Decision,
    pub(super) is_changed: bool,
    /// What a reservation has counted.
    pub(super) holds: Vec<Hold>,
}

impl<'a> Rule<'a> {
    /// Returns `None` if the check refers to a policy that is not stored.
    pub(super) fn read(view: &dyn View, check: &'a Check, now_ms: u64) -> io::Result<Option<Self>> {
        let type_ = match &check.limits {
            CheckLimits::Own(limits) => return Ok(Some(Self::Own(limits))),
            CheckLimits::Policy(type_) => type_,
        };
        Self::stored(view, check.object.namespace, type_, &check.identifier, now_ms)
    }

    /// The rule for an identifier of a type, if that has a policy.
    ///
    /// # Errors
    /// If the view cannot be read or is damaged.
    pub fn stored(
        view: &dyn View,
        namespace: NamespaceId,
        type_: &str,
        identifier: &str,
        now_ms: u64,
    ) -> io::Result<Option<Self>> {
        let found = policy::layers(view, namespace, type_, identifier, now_ms)?;
        Ok(found.map(|(record, all)| Self::Policy(Box::new(record), all, Origin::policy(type_))))
    }

    /// From the top down. The last one is no block, and has no end.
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
                Layer { effect: Effect::of(limits), until_ms: record.ends_ms() }
            }
        });
        exceptions.chain([Layer { effect: Effect::of(limits), until_ms: u64::MAX }])
    }

    /// The limits of all layers.
    pub(super) fn limits(&self) -> impl Iterator<Item = &Limit> {
        self.layers().flat_map(|layer| match layer.effect {
            Effect::Limits(limits) => &limits[..],
            Effect::Unlimited | Effect::Blocked => &[],
        })
    }

    /// Whether any layer has a limit of this name. An exception need not have all limits of what lies beneath it.
    pub(super) fn has_limit(&self, name: &str) -> bool {
        self.limits().any(|limit| limit.name.as_deref() == Some(name))
    }

    /// Where the limits of a request come from. A reservation is never in the guide's form, because its release could not
    /// bring back the window that it has ended.
    pub fn origin(&self, count: Count) -> Origin {
        let is_plain = |limits: &[Limit]| matches!(limits, [limit] if limit.is_plain());
        match self {
            Self::Own(limits) if is_plain(limits) && count.reservation().is_none() => Origin::Guide,
            Self::Own(_) => Origin::Config,
            Self::Policy(.., origin) => *origin,
        }
    }

    /// The rates of its limits, now and earlier; `None` for a `config`, whose past is not known.
    pub(super) fn rates(&self) -> Option<impl Iterator<Item = Rate<&Limit>> + Clone> {
        let Self::Policy(policy, Exceptions { layers, past }, _) = self else { return None };
        let own = (&policy.limits[..], policy.updated_ms..u64::MAX, Source::Policy);
        let layers = layers.iter().map(|layer| {
            (layer.exception.limits(), layer.updated_ms..layer.ends_ms(), layer.source())
        });
        let present = layers.chain([own]).flat_map(|(limits, during_ms, source)| {
            limits.iter().map(move |limit| Rate { limit, during_ms: during_ms.clone(), source })
        });
        Some(policy.past.iter().chain(past.iter()).chain(present))
    }

    /// The limits that apply, or that would without a block, and what each would say to the next request at `now_ms`.
    pub fn look(&self, counters: &Counters, now_ms: u64) -> Vec<(&Limit, LimitDecision)> {
        let Effect::Limits(limits) = self.beneath_blocks().effect else { return Vec::new() };
        let look = |limit| counters.limit_decision(self, limit, (0, Count::Checked), now_ms).0;
        limits.iter().map(|limit| (limit, look(limit))).collect()
    }

    /// The limits that apply; `None` if the identifier is blocked, or has no limit.
    pub fn applying(&self) -> Option<&Limits> {
        match self.top().effect {
            Effect::Limits(limits) => Some(limits),
            Effect::Unlimited | Effect::Blocked => None,
        }
    }

    /// The limits that say in which periods requests are metered: one for each name that a layer marks as metered. It is
    /// the topmost one of that name that has a period, so a customer's plan can have its own anchor day.
    pub(super) fn metered(&self) -> Vec<&Limit> {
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

    /// The requests that are admitted in a period of this limit; `None` if no such limit applies.
    pub fn quota(&self, limit: &Limit) -> Option<u64> {
        let Effect::Limits(limits) = self.beneath_blocks().effect else { return None };
        limits.iter().find(|one| one.shares_count(limit)).map(|one| one.requests)
    }

    /// Whether a charge counts in `tally`.
    pub(super) fn charges(&self, tally: &Tally) -> bool {
        let Effect::Limits(limits) = self.beneath_blocks().effect else { return false };
        limits.iter().any(|limit| tally.belongs_to(limit, self.origin(Count::Charged)))
    }

    /// Whether a block applies.
    pub fn is_blocked(&self) -> bool {
        matches!(self.top().effect, Effect::Blocked)
    }

    fn top(&self) -> Layer<'_> {
        self.layers().next().expect("there is a last layer")
    }

    fn beneath_blocks(&self) -> Layer<'_> {
        let mut layers = self.layers();
        layers
            .find(|one| !matches!(one.effect, Effect::Blocked))
            .expect("the last layer is no block")
    }

    fn is_shadow(&self) -> bool {
        matches!(self, Self::Policy(record, ..) if record.is_shadow)
    }

    /// Decides a request at `now_ms`, and counts it in `counters` if it is admitted.
    pub(super) fn decide(
        &self,
        counters: &mut Counters,
        cost: &Cost,
        count: Count,
        now_ms: u64,
    ) -> Result<Decided, Refusal> {
        // What has happened is charged beneath a block.
        let top = if count == Count::Charged { self.beneath_blocks() } else { self.top() };
        let fixed = |allowed, limit, at_ms| {
            let limit_decision = LimitDecision {
                allowed,
                limit,
                remaining: limit,
                reset_ms: at_ms,
                retry_ms: at_ms,
            };
            (Decision { limit_decision, limits: Vec::new(), would_refuse: false, now_ms }, false)
        };
        let mut holds = Vec::new();
        let (mut decision, is_changed) = match top.effect {
            Effect::Unlimited => fixed(true, REQUESTS_MAX, now_ms),
            Effect::Blocked => fixed(false, 0, top.until_ms),
            Effect::Limits(limits) => {
                self.check(limits, cost, count)?;
                let taken = counters.take(self, limits, cost, count, now_ms)?;
                if let (Count::Reserved(mark), true) = (count, taken.0.limit_decision.allowed) {
                    let origin = self.origin(count);
                    let hold = |limit| counters.hold((limit, origin), cost.of(limit), mark, now_ms);
                    holds.extend(limits.iter().map(hold));
                }
                taken
            }
        };
        let Decision { limit_decision, would_refuse, .. } = &mut decision;
        if !limit_decision.allowed && self.is_shadow() {
            (limit_decision.allowed, limit_decision.retry_ms, *would_refuse) = (true, now_ms, true);
        } else if !limit_decision.allowed
            && retry_at_ms(limit_decision.retry_ms, now_ms) >= top.until_ms
        {
            limit_decision.retry_ms = self.retry_ms(counters, (cost, count), top.until_ms, now_ms);
        }
        Ok(Decided { decision, is_changed, holds })
    }

    /// When the layers that are left at `from_ms` admit a request, if no others come. It was refused at `now_ms`.
    fn retry_ms(
        &self,
        counters: &Counters,
        (cost, count): (&Cost, Count),
        mut from_ms: u64,
        now_ms: u64,
    ) -> u64 {
        for Layer { effect, until_ms } in self.layers() {
            let retry_ms = match effect {
                _ if until_ms <= from_ms => continue,
                Effect::Unlimited => from_ms,
                Effect::Blocked => until_ms,
                // Waiting does not help a cost that can never fit. It gets its error then.
                Effect::Limits(limits) if !can_admit(limits, cost) => from_ms,
                Effect::Limits(limits) => {
                    let rule = |limit| {
                        counters.limit_decision(self, limit, (cost.of(limit), count), from_ms)
                    };
                    limits.iter().map(|limit| rule(limit).0.retry_ms).fold(from_ms, u64::max)
                }
            };
            if retry_at_ms(retry_ms, now_ms) < until_ms {
                return retry_ms;
            }
            from_ms = until_ms;
        }
        from_ms
    }

    /// Checks that `limits` can decide a request with this cost. A shadow policy decides every request.
    fn check(&self, limits: &[Limit], cost: &Cost, count: Count) -> Result<(), Refusal> {
        if !cost.by_name.keys().all(|name| self.has_limit(name)) {
            return Err(Refusal::UnknownLimit);
        }
        // A check has no end. But it may look.
        let needs_end = |one: &Limit| one.algorithm == Algorithm::Concurrency && cost.of(one) > 0;
        match count {
            _ if self.is_shadow() => Ok(()),
            Count::Checked if limits.iter().any(needs_end) => Err(Refusal::OnlyReserved),
            // The other limits count it.
            Count::Charged if limits.iter().all(needs_end) => Err(Refusal::OnlyReserved),
            Count::Charged => Ok(()),
            _ if can_admit(limits, cost) => Ok(()),
            _ => Err(Refusal::CostExceedsLimit),
        }
    }
}

/// The time at which a client retries: `now_ms` plus `Retry-After`, which rounds the wait until `retry_ms` up to seconds.
pub(super) fn retry_at_ms(retry_ms: u64, now_ms: u64) -> u64 {
    let seconds = retry_ms.saturating_sub(now_ms).div_ceil(1000).max(1);
    now_ms.saturating_add(seconds.saturating_mul(1000))
}

fn can_admit(limits: &[Limit], cost: &Cost) -> bool {
    limits.iter().all(|limit| limit.can_admit(cost.of(limit)))
}
