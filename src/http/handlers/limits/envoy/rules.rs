//! Converts the descriptors of an Envoy request to checks, and their decisions to the response.

use std::io;

use tallykeep_machine::limits::limiter;
use tallykeep_machine::{
    Check, CheckLimits, Decision, LimitDecision, NamespaceId, Operation, Refund, RefundScope, View,
};
use tallykeep_primitives::bounds::{REQUESTS_MAX, WINDOW_MS_MAX};
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::descriptor::{self, DescriptorType, PolicyMatch, Unit};
use tallykeep_primitives::limit::{self, Limits};

use super::messages::{
    Code, Descriptor, DescriptorStatus, Duration, Limit, LimitOverride, RateLimitRequest,
    RateLimitResponse,
};
use crate::context::scope::ObjectScope;
use crate::context::trees::TreeCache;
use crate::handlers::limits::addresses;

/// The wait that is reported if waiting cannot help, which Envoy's protocol cannot express. A grant or an operator may
/// end the denial at any moment.
const INDEFINITE_WAIT_MS: u64 = 60 * 60 * 1000;

/// The rate limit rules that apply to the descriptors of a request.
pub(super) struct Rules {
    /// The rules of each descriptor; empty for a descriptor that is not limited.
    by_descriptor: Vec<Vec<Rule>>,
}

/// A rate limit that applies to an Envoy descriptor: either a matching policy, or the descriptor's limit override.
struct Rule {
    check: Check,
    /// The number of requests that the descriptor refunds.
    refund: u64,
    /// The enforced limits, which the response reports.
    limits: Vec<limit::Limit>,
    /// Whether any limit is metered, even a soft one.
    is_metered: bool,
}

impl Rules {
    /// Finds the rules for the descriptors of a request. Returns `None` if there are more than `rules_max` rules.
    pub(super) fn find(
        view: &dyn View,
        trees: &TreeCache,
        scope: &ObjectScope,
        request: &RateLimitRequest,
        rules_max: usize,
        now_ms: u64,
    ) -> io::Result<Option<Self>> {
        let RateLimitRequest { domain, descriptors, hits_addend, .. } = request;
        let namespace = scope.namespace.id();
        let tree = trees.get_or_build(view, namespace)?;
        let mut all = Vec::with_capacity(descriptors.len());
        let mut count = 0;
        for descriptor in descriptors {
            let cost = descriptor.hits_addend.unwrap_or((*hits_addend).max(1).into());
            let cost = cost.min(REQUESTS_MAX);
            let (cost, refund) = if descriptor.is_negative_hits { (0, cost) } else { (cost, 0) };
            let rule = |type_: &str, identifier: String, source, applied: &limiter::Rule| {
                let object = scope.limiter(Some(type_), &identifier);
                let check = Check {
                    object,
                    identifier,
                    cost: Cost::new(cost),
                    limits: source,
                    entry: None,
                };
                let limits = applied.enforced_limits().cloned().collect();
                Rule { check, refund, limits, is_metered: applied.is_metered() }
            };
            let entries = descriptor.entries.iter().map(|one| (&one.key[..], &one.value[..]));
            let entries: Vec<_> = entries.collect();
            let mut rules = Vec::new();
            if let Some(limits) = limit_override(descriptor) {
                let (keys, values): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
                let type_ = keys
                    .into_iter()
                    .fold(DescriptorType::from_domain(domain), DescriptorType::with_key);
                let type_ = descriptor::name_or_hash(type_.to_string().as_bytes());
                let source = CheckLimits::Own(limits.clone());
                rules.push(rule(
                    &type_,
                    descriptor::to_identifier(&values),
                    source,
                    &limiter::Rule::from_config(&limits),
                ));
            } else {
                for found in tree.find(domain, &entries) {
                    rules.extend(find_address_block(view, scope, &found, now_ms)?);
                    if let Some(applied) = load_effective_rule(view, namespace, &found, now_ms)? {
                        let source = CheckLimits::Policy(found.type_.to_owned());
                        rules.push(rule(found.type_, found.identifier, source, &applied));
                    }
                }
            }
            count += rules.len();
            if count > rules_max {
                return Ok(None);
            }
            all.push(rules);
        }
        Ok(Some(Self { by_descriptor: all }))
    }

    /// Returns true if every descriptor has at least one rule.
    pub(super) fn cover_all_descriptors(&self) -> bool {
        self.by_descriptor.iter().all(|rules| !rules.is_empty())
    }

    /// Returns true if any rule bills the request.
    pub(super) fn include_metered_limit(&self) -> bool {
        self.by_descriptor.iter().flatten().any(|rule| rule.is_metered)
    }

    pub(super) fn checks(&self) -> impl Iterator<Item = &Check> {
        self.by_descriptor.iter().flatten().map(|rule| &rule.check)
    }

    pub(super) fn to_refunds(&self) -> Vec<Operation> {
        let giving = self.by_descriptor.iter().flatten().filter(|rule| rule.refund > 0);
        let refunds = giving.map(|Rule { check, refund, .. }| Refund {
            scope: RefundScope::Charged(check.limits.clone()),
            object: check.object.clone(),
            identifier: check.identifier.clone(),
            amount: Cost::new(*refund),
            entry: None,
        });
        refunds.map(Operation::Refund).collect()
    }

    /// Builds the response from the decisions on [`Self::checks`].
    pub(super) fn to_response(&self, decisions: &[Decision]) -> RateLimitResponse {
        let is_allowed = decisions.iter().all(|decision| decision.limit_decision.allowed);
        let waits = decisions.iter().map(|one| match one.limit_decision.retry_ms {
            LimitDecision::NEVER_MS => INDEFINITE_WAIT_MS,
            retry_ms => retry_ms.saturating_sub(one.now_ms),
        });
        let wait_ms = if is_allowed { None } else { waits.max() };
        let mut decisions = decisions.iter();
        let statuses = self.by_descriptor.iter().map(|rules| {
            let decided: Vec<_> = rules.iter().zip(&mut decisions).collect();
            match LimitDecision::strictest(&decided, |(_, decision)| &decision.limit_decision) {
                Some((rule, decision)) => descriptor_status(&rule.limits, decision, wait_ms),
                None => DescriptorStatus { code: response_code(true), ..Default::default() },
            }
        });
        let overall_code = response_code(is_allowed);
        RateLimitResponse { statuses: statuses.collect(), overall_code, ..Default::default() }
    }
}

/// Returns the descriptor's limit override, if any. An override with an unknown unit is ignored.
fn limit_override(descriptor: &Descriptor) -> Option<Limits> {
    let LimitOverride { requests_per_unit, unit, unit_multiplier } = descriptor.limit?;
    let unit = Unit::from_number(unit)?;
    let requests = requests_per_unit.into();
    let mut limit = match unit_multiplier.unwrap_or(1) {
        1 => unit.to_limit(requests),
        units => match unit.window_ms().saturating_mul(units.into()) {
            window_ms @ 1..=WINDOW_MS_MAX => limit::Limit::new(requests, window_ms),
            // A request that cannot be counted is over the limit.
            _ => unit.to_limit(0),
        },
    };
    // An unnamed limit would use the window of the Durable Objects guide, which a request with a shorter unit resets.
    limit.name = Some("override".to_owned());
    Some(limit.into())
}

/// If an operator has blocked the address that Envoy spells as `found.identifier`, returns a rule that denies the request.
///
/// The rule only peeks, so it counts nothing under the other spelling if the block has ended in the meantime.
fn find_address_block(
    view: &dyn View,
    scope: &ObjectScope,
    found: &PolicyMatch,
    now_ms: u64,
) -> io::Result<Option<Rule>> {
    let Some(network) = addresses::find_network_from_envoy(&found.identifier) else {
        return Ok(None);
    };
    let rule = limiter::Rule::load(view, scope.namespace.id(), found.type_, &network, now_ms)?;
    Ok(rule.filter(limiter::Rule::is_blocked).map(|_| {
        let check = Check {
            object: scope.limiter(Some(found.type_), &network),
            identifier: network.into(),
            cost: Cost::new(0),
            limits: CheckLimits::Policy(found.type_.to_owned()),
            entry: None,
        };
        Rule { check, refund: 0, limits: Vec::new(), is_metered: false }
    }))
}

/// Returns the rule of a policy for an identifier, or `None` if it has neither limits nor a block.
fn load_effective_rule(
    view: &dyn View,
    namespace: NamespaceId,
    PolicyMatch { type_, identifier }: &PolicyMatch,
    now_ms: u64,
) -> io::Result<Option<limiter::Rule<'static>>> {
    let Some(rule) = limiter::Rule::load(view, namespace, type_, identifier, now_ms)? else {
        // The policy has just been removed. The state machine will report this, and the request is matched again.
        return Ok(Some(limiter::Rule::default()));
    };
    Ok((rule.is_blocked() || !rule.limits.is_empty()).then_some(rule))
}

fn response_code(is_allowed: bool) -> i32 {
    if is_allowed { Code::Ok.into() } else { Code::OverLimit.into() }
}

/// Builds the status of one descriptor. If the request is denied, `wait_ms` is the time until all its descriptors would
/// be allowed.
fn descriptor_status(
    limits: &[limit::Limit],
    decision: &Decision,
    wait_ms: Option<u64>,
) -> DescriptorStatus {
    let Decision { limit_decision, limits: each, now_ms, .. } = decision;
    let counts = |one: &LimitDecision| (one.limit, one.remaining, one.reset_ms);
    let mut enforced = each.iter().filter(|(_, one)| !one.is_soft);
    let deciding = enforced.position(|(_, one)| counts(one) == counts(limit_decision)).unwrap_or(0);
    let number = |number| u32::try_from(number).unwrap_or(u32::MAX);
    let limit = limits.get(deciding).map(|limit| Limit {
        requests_per_unit: number(limit.requests),
        unit: Unit::from_limit(limit).map_or(0, |unit| unit as i32),
        name: limit.name.clone().unwrap_or_default(),
    });
    // Envoy reports the reset time of the status with the fewest remaining requests, among those that have a limit.
    let remaining = if limit_decision.allowed { limit_decision.remaining } else { 0 };
    let until_ms = match wait_ms {
        Some(wait_ms) if remaining == 0 => wait_ms.max(1),
        _ => limit_decision.reset_ms.saturating_sub(*now_ms),
    };
    DescriptorStatus {
        code: response_code(limit_decision.allowed),
        current_limit: limit.or_else(|| (!limit_decision.allowed).then(Limit::default)),
        limit_remaining: number(remaining),
        duration_until_reset: Some(Duration::from_ms_ceil(until_ms)),
    }
}
