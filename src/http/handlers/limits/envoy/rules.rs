//! From the descriptors of a request to checks, and from their decisions to the answer.

use std::io;

use tallykeep_machine::limits::limiter;
use tallykeep_machine::{
    Check, CheckLimits, Decision, LimitDecision, NamespaceId, Operation, Refund, RefundScope, View,
};
use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::descriptor::{self, DescriptorType, Found, Unit};
use tallykeep_primitives::limit::Limits;

use super::messages::{
    Code, Descriptor, DescriptorStatus, Duration, Limit, RateLimitRequest, RateLimitResponse,
};
use crate::context::place::Place;
use crate::context::trees::Trees;

/// What applies to the descriptors of a request.
pub(super) struct Rules {
    /// For each descriptor; none if it is not limited.
    all: Vec<Vec<Rule>>,
}

/// One policy for a descriptor, or the descriptor's own limit.
struct Rule {
    check: Check,
    /// The requests that the descriptor gives back.
    refund: u64,
    /// The limits that apply, for the answer.
    limits: Limits,
}

impl Rules {
    /// Finds what applies to the descriptors of a request; `None` if there are more than `max` rules.
    pub(super) fn find(
        view: &dyn View,
        trees: &Trees,
        place: &Place,
        request: &RateLimitRequest,
        max: usize,
        now_ms: u64,
    ) -> io::Result<Option<Self>> {
        let RateLimitRequest { domain, descriptors, hits_addend } = request;
        let namespace = place.namespace.id();
        let tree = trees.of(view, namespace)?;
        let (mut all, mut count) = (Vec::with_capacity(descriptors.len()), 0);
        for descriptor in descriptors {
            let cost = descriptor.hits_addend.unwrap_or((*hits_addend).max(1).into());
            let cost = cost.min(REQUESTS_MAX);
            let (cost, refund) = if descriptor.is_negative_hits { (0, cost) } else { (cost, 0) };
            let rule = |type_: &str, identifier: String, source, limits| {
                let object = place.limiter(Some(type_), &identifier);
                let check = Check { object, identifier, cost: Cost::new(cost), limits: source };
                Rule { check, refund, limits }
            };
            let entries = descriptor.entries.iter().map(|one| (&one.key[..], &one.value[..]));
            let entries: Vec<_> = entries.collect();
            let mut rules = Vec::new();
            if let Some(limits) = own_limits(descriptor) {
                let (keys, values): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
                let type_ = keys
                    .into_iter()
                    .fold(DescriptorType::of_domain(domain), DescriptorType::with_key);
                let type_ = descriptor::name(type_.to_string().as_bytes());
                let source = CheckLimits::Own(limits.clone());
                rules.push(rule(&type_, descriptor::identifier(&values), source, limits));
            } else {
                for found in tree.find(domain, &entries) {
                    if let Some(limits) = limits(view, namespace, &found, now_ms)? {
                        let source = CheckLimits::Policy(found.type_.to_owned());
                        rules.push(rule(found.type_, found.identifier, source, limits));
                    }
                }
            }
            count += rules.len();
            if count > max {
                return Ok(None);
            }
            all.push(rules);
        }
        Ok(Some(Self { all }))
    }

    /// Whether each descriptor has a rule.
    pub(super) fn limit_all(&self) -> bool {
        self.all.iter().all(|rules| !rules.is_empty())
    }

    pub(super) fn checks(&self) -> Vec<Check> {
        self.all.iter().flatten().map(|rule| rule.check.clone()).collect()
    }

    pub(super) fn refunds(&self) -> Vec<Operation> {
        let giving = self.all.iter().flatten().filter(|rule| rule.refund > 0);
        let refunds = giving.map(|Rule { check, refund, .. }| Refund {
            scope: RefundScope::Charged(check.limits.clone()),
            object: check.object.clone(),
            identifier: check.identifier.clone(),
            amount: Cost::new(*refund),
        });
        refunds.map(Operation::Refund).collect()
    }

    /// The answer, by the decisions on [`Self::checks`].
    pub(super) fn answer(&self, decisions: &[Decision]) -> RateLimitResponse {
        let is_allowed = decisions.iter().all(|decision| decision.limit_decision.allowed);
        let waits =
            decisions.iter().map(|one| one.limit_decision.retry_ms.saturating_sub(one.now_ms));
        let wait_ms = waits.max().filter(|_| !is_allowed);
        let mut decisions = decisions.iter();
        let statuses = self.all.iter().map(|rules| {
            let decided: Vec<_> = rules.iter().zip(&mut decisions).collect();
            if decided.is_empty() {
                return DescriptorStatus { code: code(true), ..DescriptorStatus::default() };
            }
            let (rule, decision) =
                LimitDecision::deciding(&decided, |(_, decision)| &decision.limit_decision);
            status(&rule.limits, decision, wait_ms)
        });
        RateLimitResponse { statuses: statuses.collect(), overall_code: code(is_allowed) }
    }
}

/// The limit that a descriptor has itself. One with an unknown unit does not replace the policy.
fn own_limits(descriptor: &Descriptor) -> Option<Limits> {
    let Limit { requests_per_unit, unit, .. } = descriptor.limit.as_ref()?;
    let mut limit = Unit::numbered(*unit)?.limit((*requests_per_unit).into());
    // Without a name it would be the guide's window, which a request with a shorter unit ends.
    limit.name = Some("override".to_owned());
    Some(limit.into())
}

/// The limits of a policy for its identifier; `None` if there is nothing to decide.
fn limits(
    view: &dyn View,
    namespace: NamespaceId,
    Found { type_, identifier }: &Found,
    now_ms: u64,
) -> io::Result<Option<Limits>> {
    let Some(rule) = limiter::Rule::stored(view, namespace, type_, identifier, now_ms)? else {
        // The policy has just been removed. The log will say so, and the request is matched again.
        return Ok(Some(Limits::NONE));
    };
    let is_void = matches!(&rule, limiter::Rule::Policy(policy, exceptions, _)
        if policy.limits.is_empty() && exceptions.layers.is_empty());
    Ok((!is_void).then(|| rule.applying().cloned().unwrap_or(Limits::NONE)))
}

fn code(is_allowed: bool) -> i32 {
    if is_allowed { Code::Ok.into() } else { Code::OverLimit.into() }
}

/// `wait_ms` is the time after which the whole request is admitted, if it is refused.
fn status(limits: &Limits, decision: &Decision, wait_ms: Option<u64>) -> DescriptorStatus {
    let Decision { limit_decision, limits: each, now_ms, .. } = decision;
    let counts = |one: &LimitDecision| (one.limit, one.remaining, one.reset_ms);
    let deciding =
        each.iter().position(|(_, one)| counts(one) == counts(limit_decision)).unwrap_or(0);
    let number = |number| u32::try_from(number).unwrap_or(u32::MAX);
    let limit = limits.get(deciding).map(|limit| Limit {
        requests_per_unit: number(limit.requests),
        unit: Unit::of(limit).map_or(0, |unit| unit as i32),
        name: limit.name.clone().unwrap_or_default(),
    });
    // Envoy tells the client the time of the status with the least left, among those that have a limit.
    let remaining = if limit_decision.allowed { limit_decision.remaining } else { 0 };
    let until_ms = match wait_ms {
        Some(wait_ms) if remaining == 0 => wait_ms.max(1),
        _ => limit_decision.reset_ms.saturating_sub(*now_ms),
    };
    DescriptorStatus {
        code: code(limit_decision.allowed),
        current_limit: limit.or_else(|| (!limit_decision.allowed).then(Limit::default)),
        limit_remaining: number(remaining),
        duration_until_reset: Some(Duration::at_least(until_ms)),
    }
}
