//! Property tests for common-sense expectations about bills, such as that equal usage results in an equal bill.
//!
//! [`super::oracle`] checks the state machine against the documented rules, so it cannot notice if a rule itself is
//! wrong. These tests therefore do not use the oracle. They compare what a customer sees before and after a request, or
//! in two separate runs.
//!
//! `.ci/full oracle` runs each of them for a million operations.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limit, Limits, OnExpiry};
use tallykeep_primitives::terms::TermsChange;
use tallykeep_primitives::usage::{Action, Grant, Payment, Returned, Statement};

use super::server::{
    DAY_MS, HOUR_MS, JOB_MS_MAX, Server, TYPE, locate, namespace, parse_changes, parse_limits,
    run_cases,
};
use crate::limits::billing::{Account, BillingRecord, Meter};
use crate::limits::limiter::Rule;
use crate::*;

/// 2027-01-15T08:00Z.
const START_MS: u64 = 1_800_000_000_000;

#[test]
fn cost_is_billed_to_allowance_then_credits_then_overage() {
    run_cases(10_000, customer_scenario(), |(allowance, is_soft, steps)| {
        let mut customer = Customer::new(allowance, is_soft);
        for step in steps {
            let mut expected = customer.read_totals();
            let credits = customer.count_credits();
            let today = customer.server.now_ms / DAY_MS;
            let effect = customer.perform(&step, None);
            if let Effect::Billed { day, cost, expired } = effect {
                // The allowance of a past day is available only from its statement.
                let allowance = match day == today {
                    true => customer.allowance,
                    false => customer.closed.get(&day).map_or(0, |closed| closed.allowance),
                };
                let paid = expected.entry(day).or_default();
                let from_allowance = cost.min(allowance.saturating_sub(paid.allowance));
                let from_expired = expired.min(cost - from_allowance);
                let from_valid = credits.min(cost - from_allowance - from_expired);
                prop_assert_eq!(customer.count_credits(), credits - from_valid, "{:?}", step);
                paid.allowance += from_allowance;
                paid.credits += from_expired + from_valid;
                paid.overage += cost - from_allowance - from_expired - from_valid;
            } else if let Effect::Refunded { day, returned } = effect {
                let refilled = returned.credits - returned.expired - returned.revoked;
                prop_assert_eq!(customer.count_credits(), credits + refilled, "{:?}", step);
                let paid = expected.entry(day).or_default();
                paid.allowance -= returned.allowance;
                paid.credits -= returned.credits;
                paid.overage -= returned.overage;
            } else if !matches!(step, Step::Wait { .. } | Step::Grant { .. } | Step::Revoke { .. })
            {
                prop_assert_eq!(customer.count_credits(), credits, "{:?}", step);
            }
            // Each day's usage and overage must change only as computed above. In particular, a grant, a reset or a
            // higher allowance must not reduce earlier overage.
            expected.retain(|_, paid| paid.total() > 0);
            prop_assert_eq!(customer.read_totals(), expected, "{:?}", step);
        }
        Ok(customer.server.operations)
    });
}

#[test]
fn customer_whose_jobs_keep_their_estimates_can_spend_the_whole_cap_and_no_more() {
    run_cases(5000, (customer_scenario(), 0..20u64), |((allowance, _, steps), cap)| {
        let mut customer = Customer::new(allowance, true).with_cap(cap);
        let read_overage = |customer: &Customer| {
            customer.read_totals().values().map(|paid| paid.overage).sum::<u64>()
        };
        for step in steps {
            match step {
                Step::Check { .. }
                | Step::Reserve { .. }
                | Step::Grant { .. }
                | Step::Refund { .. } => {
                    customer.perform(&step, None);
                }
                Step::Commit { cost, .. } => {
                    let cost = customer.jobs.last().map_or(0, |job| job.estimate.min(cost));
                    customer.perform(&Step::Commit { back: 0, cost }, None);
                }
                _ => {}
            }
            prop_assert!(read_overage(&customer) <= cap, "{:?}", step);
        }

        // Spend everything that the open jobs leave, and then finish them.
        for cost in [256, 128, 64, 32, 16, 8, 4, 2, 1] {
            customer.perform(&Step::Check { cost }, None);
        }
        while let Some(job) = customer.jobs.pop() {
            customer.commit(job, Some(job.estimate), None);
        }
        prop_assert_eq!((read_overage(&customer), customer.count_credits()), (cap, 0));
        Ok(customer.server.operations)
    });
}

#[test]
fn cap_on_a_hard_limit_and_cap_of_zero_both_bill_like_a_hard_limit() {
    run_cases(5000, customer_scenario(), |(allowance, is_soft, steps)| {
        let mut hard = Customer::new(allowance, false);
        let mut capped = Customer::new(allowance, is_soft).with_cap(if is_soft { 0 } else { 9 });
        for step in &steps {
            // Only a soft limit leaves credits to the reservations of an earlier period.
            if is_soft && !hard.jobs.is_empty() && matches!(step, Step::Wait { .. }) {
                continue;
            }
            hard.perform(step, None);
            capped.perform(step, None);
            prop_assert_eq!(capped.read_totals(), hard.read_totals(), "{:?}", step);
            prop_assert_eq!(&capped.logged, &hard.logged, "{:?}", step);
        }
        Ok(hard.server.operations + capped.server.operations)
    });
}

#[test]
fn reservations_and_direct_charges_of_equal_cost_produce_the_same_bill() {
    // Keep these times short, because `OnExpiry::Charge` bills the estimate five minutes after the expiry.
    let times_ms = (0..100_000u64, 0..100_000u64);
    let on_expiry = select(&[OnExpiry::Release, OnExpiry::Charge][..]);
    let reserve = (0..60u64, select(&[1, 50_000, HOUR_MS][..]), on_expiry);
    let calls = vec((0..12u64, reserve, times_ms), 1..25);
    let grants = vec((1..40u64, option::of(DAY_MS..3 * DAY_MS)), 0..4);
    let cases = (0..120u64, any::<bool>(), grants, calls);
    run_cases(10_000, cases, |(allowance, is_soft, grants, calls)| {
        let [mut charged, mut reserved] =
            [(); 2].map(|()| Customer::new(allowance, is_soft).with_grants(&grants));
        let mut events = Vec::new();
        for (call, &(cost, _, (start_ms, duration_ms))) in calls.iter().enumerate() {
            charged.perform(&Step::Charge { cost, ago_ms: None }, None);
            events.extend([(start_ms, false, call), (start_ms + duration_ms, true, call)]);
        }
        events.sort_unstable();
        let mut jobs = vec![None; calls.len()];
        for (after_ms, is_done, call) in events {
            let (cost, (estimate, ttl_ms, on_expiry), _) = calls[call];
            reserved.server.wait_until(START_MS + after_ms);
            match jobs[call] {
                _ if !is_done => jobs[call] = reserved.reserve(estimate, ttl_ms, on_expiry),
                Some(job) => prop_assert!(reserved.commit(job, Some(cost), None)),
                // The reservation was denied. Charge the cost directly, so that both customers still have the same
                // usage.
                None => _ = reserved.perform(&Step::Charge { cost, ago_ms: None }, None),
            }
        }

        prop_assert_eq!(reserved.read_grants(), charged.read_grants());
        for customer in [&mut charged, &mut reserved] {
            customer.perform(&Step::Wait { ms: 5 * DAY_MS }, None);
        }
        prop_assert_eq!(&reserved.closed, &charged.closed);
        let billed: i64 = reserved.closed.values().map(|statement| statement.total).sum();
        prop_assert_eq!(billed, calls.iter().map(|(cost, ..)| cost.cast_signed()).sum::<i64>());
        Ok(charged.server.operations + reserved.server.operations)
    });
}

#[test]
fn committed_job_is_billed_once_however_long_it_took_and_whoever_commits_it() {
    let delay_ms = || prop_oneof![0..600_000u64, 0..2 * DAY_MS, 0..JOB_MS_MAX, Just(JOB_MS_MAX)];
    let reserve = (0..20u64, select(&[1, 60_000, DAY_MS][..]), 0..3 * DAY_MS);
    // A job without a cost has failed. Each delay is that of a worker that commits the job.
    let calls = vec((reserve, option::weighted(0.8, 0..30u64), vec(delay_ms(), 1..4)), 1..15);
    let grants = vec((1..40u64, option::of(1..JOB_MS_MAX)), 0..4);
    let cases = (0..120u64, any::<bool>(), grants, calls);
    run_cases(3000, cases, |(allowance, is_soft, grants, calls)| {
        let mut customer = Customer::new(allowance, is_soft).with_grants(&grants);
        let mut events = Vec::new();
        for (call, ((.., start_ms), _, delays_ms)) in calls.iter().enumerate() {
            events.push((*start_ms, None, call));
            events.extend(
                delays_ms.iter().zip(0..).map(|(ms, worker)| (start_ms + ms, Some(worker), call)),
            );
        }
        events.sort_unstable();
        let mut jobs = vec![None; calls.len()];
        let mut committed = BTreeSet::new();
        let mut expected = BTreeMap::<u64, u64>::new();
        for (after_ms, worker, call) in events {
            let ((estimate, ttl_ms, _), cost, _) = calls[call];
            customer.server.wait_until(START_MS + after_ms);
            let Some(worker) = worker else {
                jobs[call] = customer.reserve(estimate, ttl_ms, OnExpiry::Release);
                continue;
            };
            let Some(job) = jobs[call] else { continue };
            let is_accepted = customer.commit(job, cost, Some(format!("worker-{worker}")));
            if committed.insert(call) {
                prop_assert!(is_accepted, "the first commit of job {call} was rejected");
                *expected.entry(job.created_ms / DAY_MS).or_default() += cost.unwrap_or(0);
            }
        }

        customer.perform(&Step::Wait { ms: 2 * JOB_MS_MAX }, None);
        expected.retain(|_, total| *total > 0);
        let billed = customer.read_totals().into_iter().map(|(day, paid)| (day, paid.total()));
        prop_assert_eq!(BTreeMap::from_iter(billed), expected);
        Ok(customer.server.operations)
    });
}

#[test]
fn jobs_that_confirm_their_holds_cause_no_overage_however_long_they_have_waited() {
    let delay_ms = prop_oneof![0..200_000u64, 0..3 * DAY_MS];
    let calls = vec((1..20u64, 0..200_000u64, delay_ms), 1..20);
    run_cases(500, (0..40u64, 1..40u64, calls), |(allowance, credits, calls)| {
        let mut customer = Customer::new(allowance, false).with_grants(&[(credits, None)]);
        let mut events = Vec::new();
        for (call, &(_, queued_ms, delay_ms)) in calls.iter().enumerate() {
            let start_ms = queued_ms + delay_ms;
            events.extend([
                (queued_ms, 0, call),
                (start_ms, 1, call),
                (start_ms + 30_000, 2, call),
            ]);
        }
        events.sort_unstable();
        let mut jobs = vec![None; calls.len()];
        let mut delivered = 0;
        for (after_ms, stage, call) in events {
            let (cost, ..) = calls[call];
            customer.server.wait_until(START_MS + after_ms);
            match (stage, jobs[call]) {
                (0, _) => jobs[call] = customer.reserve(cost, 60_000, OnExpiry::Release),
                (_, None) => {}
                (1, Some(job)) => {
                    let outcome = customer.server.settle(job.id, Settlement::Confirm, None);
                    jobs[call] = matches!(outcome, Outcome::Settled(_)).then_some(job);
                }
                (_, Some(job)) => {
                    prop_assert!(customer.commit(job, Some(cost), None));
                    delivered += cost;
                }
            }
            customer.server.assert_invariants();
        }

        customer.perform(&Step::Wait { ms: DAY_MS }, None);
        let mut billed = Payment::default();
        customer.read_totals().into_values().for_each(|paid| billed.add(paid));
        prop_assert_eq!((billed.total(), billed.overage), (delivered, 0));
        Ok(customer.server.operations)
    });
}

#[test]
fn call_that_is_refunded_at_once_leaves_the_same_credits_with_the_same_expiries() {
    let cases = (customer_scenario(), vec(1..40u64, 1..8));
    run_cases(5000, cases, |((allowance, is_soft, mut steps), costs)| {
        let mut customer = Customer::new(allowance, is_soft);
        // A refund returns earlier overage first, and earlier credits before an allowance that was raised since.
        steps.retain(|step| !matches!(step, Step::Override { .. }));
        for (step, &cost) in steps.iter().zip(costs.iter().cycle()) {
            customer.perform(step, None);
            let (grants, totals) = (customer.read_grants(), customer.read_totals());
            let today = customer.server.now_ms / DAY_MS;
            if totals.get(&today).is_some_and(|paid| paid.overage > 0) {
                continue;
            }
            if let Effect::Billed { .. } = customer.perform(&Step::Check { cost }, None) {
                customer.perform(&Step::Refund { amount: cost, ago_ms: None }, None);
            }
            prop_assert_eq!(customer.read_grants(), grants, "after {:?}", step);
            prop_assert_eq!(customer.read_totals(), totals, "after {:?}", step);
        }
        Ok(customer.server.operations)
    });
}

#[test]
fn revoking_all_grants_leaves_no_credits_whatever_is_refunded_before_or_after() {
    let cases = (customer_scenario(), customer_scenario());
    run_cases(5000, cases, |((allowance, is_soft, before), (.., mut after))| {
        let mut customer = Customer::new(allowance, is_soft);
        for step in &before {
            customer.perform(step, None);
        }
        for id in customer.granted.clone().into_keys() {
            customer.perform(&Step::Revoke { id, amount: 0 }, None);
        }
        prop_assert_eq!(customer.count_credits(), 0);

        after.retain(|step| !matches!(step, Step::Grant { .. }));
        after
            .extend((0..10).map(|days| Step::Refund { amount: 1000, ago_ms: Some(days * DAY_MS) }));
        let count_paid = |customer: &Customer| {
            customer.read_totals().values().map(|paid| paid.credits).sum::<u64>()
        };
        for step in &after {
            let paid = count_paid(&customer);
            customer.perform(step, None);
            prop_assert_eq!(customer.count_credits(), 0, "{:?}", step);
            prop_assert!(count_paid(&customer) <= paid, "revoked credits paid for {step:?}");
        }
        Ok(customer.server.operations)
    });
}

#[test]
fn job_within_its_estimate_and_ttl_costs_the_same_if_credits_expire_while_it_runs() {
    let grants = vec((1..40u64, option::weighted(0.7, 1..DAY_MS)), 1..5);
    let calls = vec((0..DAY_MS, 0..30u64, 0..10u64), 1..8);
    run_cases(3000, (0..20u64, grants, calls), |(allowance, grants, mut calls)| {
        let [mut fast, mut slow] =
            [(); 2].map(|()| Customer::new(allowance, false).with_grants(&grants));
        calls.sort_unstable();
        let mut jobs = Vec::new();
        for (duration_ms, cost, margin) in calls {
            if let Some(job) = slow.reserve(cost + margin, DAY_MS, OnExpiry::Release) {
                jobs.push((job, duration_ms, cost));
                fast.perform(&Step::Charge { cost, ago_ms: None }, None);
            }
        }
        for (job, duration_ms, cost) in jobs {
            slow.server.wait_until(START_MS + duration_ms);
            prop_assert!(slow.commit(job, Some(cost), None));
        }

        for customer in [&mut fast, &mut slow] {
            customer.perform(&Step::Wait { ms: 3 * DAY_MS }, None);
        }
        prop_assert!(slow.read_totals().values().all(|paid| paid.overage == 0));
        prop_assert_eq!(slow.read_totals(), fast.read_totals());
        prop_assert_eq!(slow.read_grants(), fast.read_grants());
        for action in &slow.logged {
            if let Action::Correction(correction) = action {
                prop_assert_eq!(correction.credits, None, "a statement's credits were rewritten");
            }
        }
        Ok(fast.server.operations + slow.server.operations)
    });
}

#[test]
fn changing_one_customer_setting_leaves_all_other_settings_unchanged() {
    run_cases(10_000, vec(term_step().no_shrink(), 1..60), |steps| {
        let mut server = server_with_plans(10, false);
        for step in steps {
            let before = [0, 1].map(|identifier| read_terms(&server, identifier));
            let mut expected = before.clone();
            match &step {
                &TermStep::Wait { ms } => server.wait_until(server.now_ms + ms),
                &TermStep::Policy { allowance } => {
                    _ = server.set_policy(Some(policy(allowance, false)))
                }
                TermStep::Plan { changes } => {
                    _ = server.set_plan("pro", Some(parse_changes(changes)))
                }
                &TermStep::Charge { identifier } => {
                    let charge = Charge { check: check(identifier, 1), at_ms: None, author: None };
                    server.send(Operation::Charge(charge));
                }
                &TermStep::Set { identifier, term, ref value } => {
                    let limits = read_limits(&server, identifier);
                    let value = value.as_ref().map(|value| to_absolute(value, server.now_ms));
                    let change = change_term(identifier, term, value.clone());
                    prop_assert_eq!(server.set_terms(change.clone(), None), Outcome::Done);
                    let after = read_terms(&server, identifier);
                    prop_assert!(is_stored(value.as_ref(), after.get(term)), "{step:?}: {after:?}");
                    let expected = &mut expected[usize::from(identifier)];
                    expected.remove(term);
                    expected.extend(after.get(term).map(|value| (term.to_owned(), value.clone())));
                    // If a plan change is waiting for the end of the billing period, then changing the billing period
                    // also moves the time of the plan change.
                    if let Some(pending) = expected.get_mut("pendingPlan")
                        && term == "billingPeriod"
                        && pending["atPeriodEnd"] == true
                    {
                        pending["time"] = after["pendingPlan"]["time"].clone();
                    }
                    for (old, new) in limits.iter().zip(read_limits(&server, identifier)) {
                        let amounts = |limit: &Limit| (limit.requests, limit.soft);
                        let is_affected = term == "plan" || term == old.key();
                        prop_assert!(
                            is_affected || amounts(old) == amounts(&new),
                            "{step:?}: {new}"
                        );
                    }
                    prop_assert_eq!(
                        server.set_terms(change, None),
                        Outcome::Done,
                        "a retry must succeed"
                    );
                }
            }
            for (identifier, mut expected) in (0..).zip(expected) {
                // Apply the expected effects of time: expired settings disappear, and a scheduled plan takes effect
                // when it is due.
                let is_due = |time: &Value| time.as_u64().is_some_and(|ms| ms <= server.now_ms);
                expected.retain(|_, value| !is_due(&value["expiresTime"]));
                if expected.get("pendingPlan").is_some_and(|pending| is_due(&pending["time"])) {
                    let plan = expected.remove("pendingPlan").unwrap()["plan"].take();
                    expected.insert("plan".to_owned(), plan);
                    expected.retain(|_, value| !value.is_null());
                }
                prop_assert_eq!(read_terms(&server, identifier), expected, "{:?}", step);
            }
        }
        Ok(server.operations)
    });
}

#[test]
fn usage_log_records_the_author_of_every_change_to_a_bill_or_to_customer_terms() {
    run_cases(10_000, customer_scenario(), |(allowance, is_soft, steps)| {
        let mut customer = Customer::new(allowance, is_soft);
        for (number, step) in steps.iter().enumerate() {
            let token = format!("token-{number}");
            let today = customer.server.now_ms / DAY_MS;
            let terms = read_terms(&customer.server, 0);
            let mut expected = match customer.perform(step, Some(token.clone())) {
                Effect::Billed { day, .. } if day < today => vec!["correction"],
                Effect::Refunded { day, .. } if day < today => vec!["correction", "refund"],
                Effect::Refunded { .. } => vec!["refund"],
                Effect::Granted => vec!["grant"],
                Effect::Revoked => vec!["revocation"],
                Effect::Billed { .. } | Effect::None => vec![],
            };
            let is_wait = matches!(step, Step::Wait { .. });
            expected
                .extend((!is_wait && read_terms(&customer.server, 0) != terms).then_some("terms"));
            let mut named = Vec::new();
            for action in &customer.logged {
                let (kind, author) = match action {
                    Action::Statement(statement) if is_wait && statement.author.is_none() => {
                        continue;
                    }
                    // Backdated usage is logged as a correction, or as a statement if its day has no statement yet.
                    // Treat both alike.
                    Action::Statement(statement) | Action::Correction(statement) => {
                        ("correction", &statement.author)
                    }
                    Action::Grant { author, .. }
                    | Action::Revocation { author, .. }
                    | Action::Refund { author, .. }
                    | Action::Release { author, .. }
                    | Action::Terms { author, .. } => (action.name(), author),
                    Action::Threshold { .. }
                    | Action::LowBalance { .. }
                    | Action::Policy { .. }
                    | Action::Plan { .. }
                    | Action::Expiry { .. } => continue,
                };
                prop_assert_eq!(author.as_ref(), Some(&token), "{:?}: {:?}", step, action);
                named.push(kind);
            }
            named.sort_unstable();
            prop_assert_eq!(named, expected, "{:?}", step);
        }
        Ok(customer.server.operations)
    });
}

/// An event in the account of a customer who has a daily allowance of `tokens`.
#[derive(Clone, Debug)]
enum Step {
    Wait {
        ms: u64,
    },
    Check {
        cost: u64,
    },
    Charge {
        cost: u64,
        ago_ms: Option<u64>,
    },
    Reserve {
        estimate: u64,
    },
    /// Commits an open reservation. `back` is 0 for the newest one, 1 for the one before, and so on.
    Commit {
        back: usize,
        cost: u64,
    },
    Refund {
        amount: u64,
        ago_ms: Option<u64>,
    },
    Grant {
        id: u8,
        amount: u64,
        duration_ms: Option<u64>,
    },
    Revoke {
        id: u8,
        amount: u64,
    },
    Override {
        allowance: u64,
    },
    /// Sets or removes a customer setting that does not affect the allowance, such as whether the customer is blocked.
    Set {
        term: &'static str,
        value: Option<Value>,
    },
    Reset,
}

/// Generates a daily allowance, a flag that makes the limit soft, and a list of random steps.
fn customer_scenario() -> impl Strategy<Value = (u64, bool, Vec<Step>)> {
    let allowance = || select(&[0, 5, 20][..]);
    let span_ms = || select(&[1, HOUR_MS, 8 * HOUR_MS, 16 * HOUR_MS, DAY_MS][..]);
    let ago_ms = || option::weighted(0.4, (span_ms(), 1..3u64).prop_map(|(ms, times)| ms * times));
    let terms = vec![
        ("plan", json!("free")),
        ("pendingPlan", json!({"plan": "free"})),
        ("minute", json!({"requests": 500})),
        ("block", json!({})),
    ];
    let step = prop_oneof![
        3 => span_ms().prop_map(|ms| Step::Wait { ms }),
        4 => (0..9u64).prop_map(|cost| Step::Check { cost }),
        4 => (0..15u64, ago_ms()).prop_map(|(cost, ago_ms)| Step::Charge { cost, ago_ms }),
        5 => (0..15u64).prop_map(|estimate| Step::Reserve { estimate }),
        4 => (0..3usize, 0..15u64).prop_map(|(back, cost)| Step::Commit { back, cost }),
        3 => (0..15u64, ago_ms()).prop_map(|(amount, ago_ms)| Step::Refund { amount, ago_ms }),
        4 => (0..10u8, select(&[4, 25][..]), option::of(span_ms()))
            .prop_map(|(id, amount, duration_ms)| Step::Grant { id, amount, duration_ms }),
        2 => (0..10u8, select(&[0, 2, 20][..])).prop_map(|(id, amount)| Step::Revoke { id, amount }),
        1 => allowance().prop_map(|allowance| Step::Override { allowance }),
        2 => (select(terms), prop::bool::weighted(0.4))
            .prop_map(|((term, value), is_set)| Step::Set { term, value: is_set.then_some(value) }),
        1 => Just(Step::Reset),
    ];
    (allowance(), any::<bool>(), vec(step.no_shrink(), 1..80))
}

/// The effect of a step, according to its response. Days are counted from the Unix epoch.
#[derive(Clone, Copy)]
enum Effect {
    None,
    /// `expired` is the number of expired credits that may pay for the cost.
    Billed {
        day: u64,
        cost: u64,
        expired: u64,
    },
    Refunded {
        day: u64,
        returned: Returned,
    },
    Granted,
    Revoked,
}

fn policy(allowance: u64, is_soft: bool) -> Limits {
    let soft = if is_soft { ",soft" } else { "" };
    parse_limits(&format!("tokens={allowance}/day,metered{soft} minute=1000/1m"))
}

/// Returns a server with a policy, and the plans `free` and `pro`.
fn server_with_plans(allowance: u64, is_soft: bool) -> Server {
    let mut server = Server::new(START_MS);
    server.set_policy(Some(policy(allowance, is_soft)));
    server.set_plan("free", Some(parse_changes("minute=100")));
    server.set_plan("pro", Some(parse_changes("tokens=10000,soft")));
    server
}

fn cost_of(tokens: u64) -> Cost {
    format!("tokens={tokens}").parse().unwrap()
}

fn check(identifier: u8, tokens: u64) -> Check {
    let (object, identifier) = locate(identifier);
    Check {
        object,
        identifier,
        cost: cost_of(tokens),
        limits: CheckLimits::Policy(TYPE.into()),
        entry: None,
    }
}

/// A reservation, as seen by its client.
#[derive(Clone, Copy)]
struct Job {
    id: [u8; 16],
    estimate: u64,
    created_ms: u64,
    expires_ms: u64,
}

struct Customer {
    server: Server,
    /// The customer's current daily allowance.
    allowance: u64,
    /// The unsettled reservations of [`Step::Reserve`].
    jobs: Vec<Job>,
    /// The request that created each grant, by the grant's id.
    granted: BTreeMap<u8, NewGrant>,
    /// The statement of each past day, with all corrections applied.
    closed: BTreeMap<u64, Statement>,
    /// The actions that the last step has added to the usage log.
    logged: Vec<Action>,
}

impl Customer {
    fn new(allowance: u64, is_soft: bool) -> Self {
        let (jobs, granted, closed, logged) = Default::default();
        Self {
            server: server_with_plans(allowance, is_soft),
            allowance,
            jobs,
            granted,
            closed,
            logged,
        }
    }

    /// Adds a spending cap to the policy's metered limit.
    fn with_cap(mut self, cap: u64) -> Self {
        let policy = limits::policy::find(&self.server.rows, namespace().id(), TYPE).unwrap();
        let mut limits = Vec::from(policy.unwrap().limits);
        limits[0].overage = Some(cap);
        self.server.set_policy(Some(Limits::new(limits).unwrap()));
        self
    }

    /// Adds a grant for each pair of amount and duration in ms.
    fn with_grants(mut self, grants: &[(u64, Option<u64>)]) -> Self {
        for (id, &(amount, duration_ms)) in (0..).zip(grants) {
            self.perform(&Step::Grant { id, amount, duration_ms }, None);
        }
        self
    }

    fn perform(&mut self, step: &Step, author: Option<String>) -> Effect {
        let effect = match self.send(step, author) {
            Some(Effect::Billed { cost: 0, .. }) | None => Effect::None,
            Some(effect) => effect,
        };
        self.logged = self.server.read_new_usage();
        self.logged.retain(|action| !matches!(action, Action::Policy { .. } | Action::Plan { .. }));
        for action in &self.logged {
            if let Action::Statement(new) | Action::Correction(new) = action {
                let entry = self.closed.entry(new.start_time / DAY_MS);
                entry
                    .and_modify(|old| old.add_correction(new.clone()))
                    .or_insert_with(|| new.clone());
            }
        }
        effect
    }

    fn send(&mut self, step: &Step, author: Option<String>) -> Option<Effect> {
        let now_ms = self.server.now_ms;
        let (object, identifier) = locate(0);
        let to_time = |ago_ms: Option<u64>| ago_ms.map(|ms| now_ms - ms);
        let to_day = |ago_ms| to_time(ago_ms).unwrap_or(now_ms) / DAY_MS;
        let is_allowed = |outcome| matches!(outcome, Outcome::Checked(decision) if decision.limit_decision.allowed);
        let is_new = |outcome| matches!(outcome, Outcome::Grant { is_replay: false, .. });
        match *step {
            Step::Wait { ms } => self.server.wait_until(now_ms + ms),
            Step::Check { cost } => {
                let outcome = self.server.send(Operation::Check(check(0, cost)));
                return is_allowed(outcome).then_some(Effect::Billed {
                    day: to_day(None),
                    cost,
                    expired: 0,
                });
            }
            Step::Charge { cost, ago_ms } => {
                let charge = Charge { check: check(0, cost), at_ms: to_time(ago_ms), author };
                assert!(is_allowed(self.server.send(Operation::Charge(charge))));
                return Some(Effect::Billed { day: to_day(ago_ms), cost, expired: 0 });
            }
            Step::Reserve { estimate } => {
                let job = self.reserve(estimate, DAY_MS, OnExpiry::Release)?;
                self.jobs.push(job);
            }
            Step::Commit { back, cost } => {
                let job = self.jobs.remove(self.jobs.len().checked_sub(back + 1)?);
                let day = job.created_ms / DAY_MS;
                let expired = self.count_expired_credits(job);
                let is_accepted = self.commit(job, Some(cost), author);
                assert_eq!(is_accepted, now_ms <= job.created_ms + JOB_MS_MAX);
                return is_accepted.then_some(Effect::Billed { day, cost, expired });
            }
            Step::Refund { amount, ago_ms } => {
                let scope =
                    RefundScope::Billed { type_: TYPE.into(), at_ms: to_time(ago_ms), author };
                let amount = cost_of(amount).zero_unnamed_limits();
                let outcome = self.server.send(Operation::Refund(Refund {
                    scope,
                    object,
                    identifier,
                    amount,
                    entry: None,
                }));
                let Outcome::Refunded { metered, .. } = outcome else { panic!("{outcome:?}") };
                let returned = metered["tokens"];
                let effect = Effect::Refunded { day: to_day(ago_ms), returned };
                return (returned != Returned::default()).then_some(effect);
            }
            Step::Grant { id, amount, duration_ms } => {
                let expires_ms = duration_ms.map(|ms| now_ms + ms);
                let new = NewGrant { limit: "tokens".into(), amount, expires_ms };
                self.granted.entry(id).or_insert_with(|| new.clone());
                return is_new(self.server.change_grant(id, GrantAction::Create(new), author))
                    .then_some(Effect::Granted);
            }
            Step::Revoke { id, amount } => {
                let outcome = self.server.change_grant(id, GrantAction::Revoke { amount }, author);
                return is_new(outcome).then_some(Effect::Revoked);
            }
            Step::Override { allowance } => {
                self.allowance = allowance;
                let change = change_term(0, "tokens", Some(json!({"requests": allowance})));
                self.server.set_terms(change, author);
            }
            Step::Set { term, ref value } => {
                self.server.set_terms(change_term(0, term, value.clone()), author);
            }
            Step::Reset => {
                let reset = Reset { object, identifier, type_: Some(TYPE.into()), limit: None };
                self.server.send(Operation::Reset(reset));
            }
        }
        None
    }

    /// Reserves `estimate`. Returns `None` if the request is denied.
    fn reserve(&mut self, estimate: u64, ttl_ms: u64, on_expiry: OnExpiry) -> Option<Job> {
        let created_ms = self.server.now_ms;
        let reserve = Some(Reserve { client: [0; 16], ttl_ms, on_expiry });
        let all = CheckAll { checks: vec![check(0, estimate)], reserve };
        match self.server.send(Operation::CheckAll(all)) {
            Outcome::CheckedAll { reservation, .. } => {
                reservation.map(|NewReservation { id, expires_ms }| Job {
                    id,
                    estimate,
                    created_ms,
                    expires_ms,
                })
            }
            outcome => panic!("{outcome:?}"),
        }
    }

    /// Commits a job at `cost`, or else as failed. Returns false if its reservation is no longer known.
    fn commit(&mut self, job: Job, cost: Option<u64>, author: Option<String>) -> bool {
        let commit = Settlement::Commit { cost: cost.map(cost_of), is_failed: cost.is_none() };
        match self.server.settle(job.id, commit, author) {
            Outcome::Settled(_) => true,
            Outcome::Rejected(Rejection::UnknownReservation) => false,
            outcome => panic!("{outcome:?}"),
        }
    }

    fn read_meter(&self) -> Option<Meter> {
        Account::load(&self.server.rows, namespace().id(), TYPE, &locate(0).1).unwrap().meters.pop()
    }

    /// Returns the grants that have credits left.
    fn read_grants(&self) -> Vec<Grant> {
        let grants = self.read_meter().into_iter().flat_map(|meter| meter.grants);
        grants.filter(|grant| grant.balance > 0).collect()
    }

    /// Returns the customer's total balance of unexpired credits.
    fn count_credits(&self) -> u64 {
        self.read_grants().iter().map(|grant| grant.balance_at(self.server.now_ms)).sum()
    }

    /// Returns how many of the credits that expired under `job` can still pay for it.
    fn count_expired_credits(&self, job: Job) -> u64 {
        let now_ms = self.server.now_ms;
        let recent_ms = job.created_ms.max(now_ms - DAY_MS) + 1..=now_ms;
        let mut unused = 0;
        for (id, new) in &self.granted {
            if now_ms < job.expires_ms && new.expires_ms.is_some_and(|ms| recent_ms.contains(&ms)) {
                // Repeating the request returns the grant's current state.
                let repeat = GrantAction::Create(new.clone());
                let outcome = self.server.clone().change_grant(*id, repeat, None);
                let Outcome::Grant { grant, .. } = outcome else { panic!("{outcome:?}") };
                unused += grant.amount.saturating_sub(grant.used);
            }
        }
        unused.min(job.estimate)
    }

    /// Returns what paid for the usage of each day, including today. Omits days without usage.
    fn read_totals(&self) -> BTreeMap<u64, Payment> {
        let record = BillingRecord::default();
        let open = self.read_meter().into_iter().flat_map(|meter| meter.into_statements(&record));
        let open = Vec::from_iter(open);
        let mut totals = BTreeMap::new();
        for statement in self.closed.values().chain(&open) {
            let parts = [statement.paid_by_allowance, statement.paid_by_credits, statement.overage];
            assert_eq!(statement.total, parts.iter().sum::<i64>(), "{statement:?}");
            let [allowance, credits, overage] = parts.map(|part| part.try_into().unwrap());
            totals.insert(statement.start_time / DAY_MS, Payment { allowance, credits, overage });
        }
        totals.retain(|_, paid| paid.total() > 0);
        totals
    }
}

/// An event that may affect the terms (plan, overrides and so on) of either of two customers.
#[derive(Clone, Debug)]
enum TermStep {
    Wait {
        ms: u64,
    },
    Policy {
        allowance: u64,
    },
    Plan {
        changes: &'static str,
    },
    Charge {
        identifier: u8,
    },
    /// Sets a customer setting, or removes it if `value` is `None`. `term` names either a setting such as `plan`, or a
    /// limit to override. Times in `value` are offsets from the current time.
    Set {
        identifier: u8,
        term: &'static str,
        value: Option<Value>,
    },
}

fn term_step() -> impl Strategy<Value = TermStep> {
    let terms = vec![
        ("plan", json!("free")),
        ("plan", json!("pro")),
        ("pendingPlan", json!({})),
        ("pendingPlan", json!({"plan": "free"})),
        ("pendingPlan", json!({"plan": "pro", "time": 2 * HOUR_MS})),
        ("tokens", json!({"requests": 50})),
        ("tokens", json!({"soft": true, "expiresTime": HOUR_MS})),
        ("minute", json!({"requests": 600})),
        ("minute", json!({"requests": 5, "expiresTime": 2 * HOUR_MS})),
        ("block", json!({})),
        ("block", json!({"expiresTime": HOUR_MS})),
        ("billingPeriod", json!({"anchorTime": 5 * HOUR_MS})),
        ("billingPeriod", json!({"timeZone": "Asia/Tokyo"})),
    ];
    prop_oneof![
        3 => select(&[1000, HOUR_MS, DAY_MS][..]).prop_map(|ms| TermStep::Wait { ms }),
        1 => (0..3u64).prop_map(|allowance| TermStep::Policy { allowance }),
        1 => select(&["tokens=7", "tokens=9 minute=9"][..]).prop_map(|changes| TermStep::Plan { changes }),
        2 => (0..2u8).prop_map(|identifier| TermStep::Charge { identifier }),
        14 => (0..2u8, select(terms), prop::bool::weighted(0.7)).prop_map(|(identifier, (term, value), is_set)| {
            TermStep::Set { identifier, term, value: is_set.then_some(value) }
        }),
    ]
}

/// Converts the relative times in `value` to absolute times by adding `now_ms`.
fn to_absolute(value: &Value, now_ms: u64) -> Value {
    let mut value = value.clone();
    for field in ["time", "expiresTime", "anchorTime"] {
        if let Some(ms) = value[field].as_u64() {
            value[field] = (now_ms + ms).into();
        }
    }
    value
}

/// Returns the request that sets or removes one customer term, such as the plan.
fn change_term(identifier: u8, term: &str, value: Option<Value>) -> TermsChange {
    let mut request = json!({"type": TYPE, "identifier": locate(identifier).1, "confirm": true});
    match (value, matches!(term, "tokens" | "minute")) {
        (Some(value), true) => request["overrides"] = json!({term: value}),
        (Some(value), false) => request[term] = value,
        (None, true) => request["removeOverrides"] = json!([term]),
        (None, false) => request["remove"] = json!([term]),
    }
    serde_json::from_value(request).unwrap()
}

/// Returns true if the stored value has all the fields of the requested value, or if both values are absent.
fn is_stored(requested: Option<&Value>, stored: Option<&Value>) -> bool {
    match (requested, stored) {
        (Some(Value::Object(fields)), Some(stored)) => {
            fields.iter().all(|(name, value)| stored[name] == *value)
        }
        _ => requested == stored,
    }
}

fn load_rule(server: &Server, identifier: u8) -> Rule<'static> {
    let identifier = locate(identifier).1;
    Rule::load(&server.rows, namespace().id(), TYPE, &identifier, server.now_ms).unwrap().unwrap()
}

fn read_limits(server: &Server, identifier: u8) -> Vec<Limit> {
    load_rule(server, identifier).limits.into_owned()
}

/// Returns a customer's stored terms, keyed by the names that [`TermStep::Set`] uses.
fn read_terms(server: &Server, identifier: u8) -> BTreeMap<String, Value> {
    let to_map = |value| serde_json::from_value::<BTreeMap<String, Value>>(value).unwrap();
    let mut terms = to_map(json!(load_rule(server, identifier).terms));
    let overrides = terms.remove("overrides").unwrap();
    terms.extend(to_map(overrides));
    terms.retain(|_, value| !value.is_null());
    terms
}
