//! Observes the decisions that this node sends: counts them in the metrics, ranks the limiters, and sums up the denials.
//!
//! Labels come only from stored policies, which an administrator names. A caller could otherwise create any number of series.

use std::slice::from_ref;

use foldhash::HashMap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use tallykeep_machine::limits::policy;
use tallykeep_machine::{
    Check, CheckLimits, Command, Decision, GatewayMode, LimitDecision, Operation, Outcome,
    Rejection,
};
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::limit::Limit;
use tallykeep_raft::Node;
use tallykeep_runtime::clock::{Clock, SystemClock};
use tallykeep_runtime::metrics::{IntCounter, metrics};

use crate::denials::{DenialSums, Denials};
use crate::top_k::TopK;

/// How long the limits of a policy are cached, in ms.
const POLICY_CACHE_MS: u64 = 1000;

/// The checks whose decisions this process has sent to its clients.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CheckCounts {
    /// When counting began, in ms since the Unix epoch.
    pub start_ms: u64,
    /// The time since then, on a monotonic clock.
    pub elapsed_ms: u64,
    /// The number of allowed checks, including those that a soft limit would have denied.
    pub allowed: u64,
    /// The number of denied checks.
    pub denied: u64,
}

/// What a node knows about the checks of its clients.
pub(super) struct CheckObserver {
    node: Node,
    pub(super) top: TopK,
    pub(super) sums: Mutex<DenialSums>,
    counters: Mutex<Counters>,
    clock: SystemClock,
}

#[derive(Default)]
struct Counters {
    totals: CheckCounts,
    /// The counter of allowed checks for each value of the label `type`.
    allowed: HashMap<String, IntCounter>,
    /// The limits of policies by namespace and type, as of the interval `policies_interval`.
    policies: HashMap<([u8; 8], String), Vec<Limit>>,
    policies_interval: u64,
}

impl CheckObserver {
    pub(super) fn new(node: Node) -> Self {
        // Alerts use the increase of these counters, so the series must exist at 0.
        for outcome in ["allowed", "would_deny", "denied", "rejected"] {
            find_counter([outcome, "", "", ""]);
        }
        let clock = SystemClock::new();
        let totals = CheckCounts { start_ms: clock.wall_ms(), ..CheckCounts::default() };
        let counters = Counters { totals, ..Counters::default() }.into();
        Self { node, top: TopK::default(), sums: Mutex::default(), counters, clock }
    }

    pub(super) fn read_counts(&self) -> CheckCounts {
        let elapsed_ms = self.clock.monotonic().as_millis().try_into().unwrap_or(u64::MAX);
        CheckCounts { elapsed_ms, ..self.counters.lock().totals }
    }

    /// Observes the checks in a group. Skips the stored outcomes of retries, which were observed before.
    pub(super) fn observe(&self, commands: &[Command], outcomes: &[Outcome]) {
        let counters = &mut *self.counters.lock();
        for (command, outcome) in commands.iter().zip(outcomes) {
            let operations = command.operations().iter();
            match (command, outcome) {
                (Command::Cancel(_), _) => {}
                (_, Outcome::Several(results)) => {
                    for (operation, result) in
                        operations.zip(results).filter(|(_, it)| !it.replayed)
                    {
                        self.observe_operation(counters, operation, &result.outcome);
                    }
                }
                _ => operations.for_each(|it| self.observe_operation(counters, it, outcome)),
            }
        }
    }

    fn observe_operation(&self, counters: &mut Counters, operation: &Operation, outcome: &Outcome) {
        let checks = operation.checks();
        let decisions = match outcome {
            Outcome::Checked(decision) => from_ref(decision),
            Outcome::CheckedAll { decisions, .. } | Outcome::Hit { decisions, .. } => decisions,
            Outcome::Rejected(rejection) => return count_rejection(checks.first(), *rejection),
            Outcome::CheckRejected { position, rejection } => {
                return count_rejection(checks.get(*position as usize), *rejection);
            }
            _ => return,
        };
        // A gateway reports only requests that it has served.
        let is_report = matches!(operation, Operation::Hit(hit) if hit.mode == GatewayMode::Report);
        let is_allowed =
            is_report || decisions.iter().all(|decision| decision.limit_decision.allowed);
        for (check, decision) in checks.iter().zip(decisions) {
            match (is_report || decision.limit_decision.allowed, !is_report && decision.would_deny)
            {
                // A denied atomic check has counted none of its checks.
                (true, _) if !is_allowed => {}
                (true, false) => counters.count_allowed(find_policy(check).unwrap_or_default()),
                _ => self.observe_denial(counters, check, decision),
            }
        }
    }

    /// Observes a check that was denied, or that soft limits would have denied.
    fn observe_denial(&self, counters: &mut Counters, check: &Check, decision: &Decision) {
        let Decision { limit_decision: overall, now_ms, .. } = *decision;
        let would_deny = overall.allowed;
        let is_cause = |one: &LimitDecision| {
            !one.allowed
                && one.is_soft == would_deny
                && (would_deny || one.reason == overall.reason)
        };
        let mut causes = decision.limits.iter().filter(|(_, one)| is_cause(one)).cloned();
        let first = causes.next().unwrap_or_else(|| {
            let is_only =
                decision.limits.is_empty() && overall.reason != Some(DenialReason::Blocked);
            (is_only.then(|| self.name_only_limit(counters, check, decision)).flatten(), overall)
        });
        let to_denials = |(limit, cause): (Option<String>, LimitDecision)| {
            let named_cost = limit.as_ref().and_then(|name| check.cost.by_name.get(name));
            Denials {
                cost: named_cost.copied().unwrap_or(check.cost.requests),
                limit,
                reason: cause.reason.unwrap_or(DenialReason::RateLimited),
                would_deny,
                count: 1,
                first_ms: now_ms,
                last_ms: now_ms,
                remaining: cause.remaining,
            }
        };
        let first = to_denials(first);

        let (outcome, total) = match would_deny {
            true => ("would_deny", &mut counters.totals.allowed),
            false => ("denied", &mut counters.totals.denied),
        };
        *total += 1;
        let type_ = find_policy(check);
        let limit = type_.and(first.limit.as_deref()).unwrap_or_default();
        find_counter([outcome, type_.unwrap_or_default(), limit, first.reason.name()]).inc();
        self.top.record_denial(&check.object, &check.identifier, would_deny, now_ms);
        let mut sums = self.sums.lock();
        sums.add(check, first);
        // Each limit on trial must show all that it would have denied.
        causes.filter(|_| would_deny).for_each(|cause| sums.add(check, to_denials(cause)));
    }

    /// Returns the name of the only limit that has decided `check`, which the decision omits.
    fn name_only_limit(
        &self,
        counters: &mut Counters,
        check: &Check,
        decision: &Decision,
    ) -> Option<String> {
        let limits = match &check.limits {
            CheckLimits::Policy(type_) => {
                let interval = decision.now_ms / POLICY_CACHE_MS;
                if std::mem::replace(&mut counters.policies_interval, interval) != interval {
                    counters.policies.clear();
                }
                let namespace = check.object.namespace;
                let limits = counters.policies.entry((namespace.0, type_.clone())).or_default();
                if limits.is_empty() {
                    *limits =
                        policy::find(self.node.state(), namespace, type_).ok()??.limits.to_vec();
                }
                &limits[..]
            }
            own => &own.own()?[..],
        };
        // The identifier's terms may have lifted all limits but one, and may have changed that one.
        let mut consulted = limits.iter().filter(|limit| check.cost.applies_to(limit));
        match consulted.clone().count() {
            1 => consulted.next()?.name.clone(),
            _ => consulted.find(|it| it.capacity() == decision.limit_decision.limit)?.name.clone(),
        }
    }
}

impl Counters {
    fn count_allowed(&mut self, type_: &str) {
        self.totals.allowed += 1;
        if let Some(counter) = self.allowed.get(type_) {
            return counter.inc();
        }
        let counter = find_counter(["allowed", type_, "", ""]);
        counter.inc();
        self.allowed.insert(type_.to_owned(), counter);
    }
}

/// Counts checks that were rejected before they were proposed.
pub fn count_invalid_checks(count: usize) {
    if count > 0 {
        find_counter(["rejected", "", "", ""]).inc_by(count as u64);
    }
}

fn count_rejection(check: Option<&Check>, rejection: Rejection) {
    let Some(check) = check else { return };
    // Only these rejections show that the policy is stored.
    let has_policy = matches!(
        rejection,
        Rejection::UnknownLimit | Rejection::CostExceedsLimit | Rejection::OnlyReserved
    );
    let type_ = find_policy(check).filter(|_| has_policy);
    find_counter(["rejected", type_.unwrap_or_default(), "", ""]).inc();
}

/// Returns the type whose policy decides `check`.
fn find_policy(check: &Check) -> Option<&str> {
    if let CheckLimits::Policy(type_) = &check.limits { Some(type_) } else { None }
}

/// Returns the counter for an outcome, a type, a limit and a reason.
fn find_counter(labels: [&str; 4]) -> IntCounter {
    metrics().checks.with_label_values(&labels)
}
