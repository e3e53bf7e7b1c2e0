//! Property tests for common-sense expectations about bills, such as that equal usage results in an equal bill.
//!
//! [`super::oracle`] checks the state machine against the documented rules, so it cannot notice if a rule itself is
//! wrong. These tests therefore do not use the oracle. They compare what a customer sees before and after a request, or
//! in two separate runs.
//!
//! `.ci/full oracle` runs each of them for a million operations.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limit, Limits, OnExpiry};
use tallykeep_primitives::terms::TermsChange;
use tallykeep_primitives::usage::{Action, Grant, Statement};

use super::server::{
    HOUR_MS, Server, TYPE, locate, namespace, parse_changes, parse_limits, run_cases,
};
use crate::limits::billing::{Account, BillingRecord, Meter};
use crate::limits::limiter::Rule;
use crate::*;

const DAY_MS: u64 = 24 * HOUR_MS;
/// 2027-01-15T08:00Z.
const START_MS: u64 = 1_800_000_000_000;

#[test]
fn cost_is_billed_to_allowance_then_credits_then_overage() {
    run_cases(10_000, customer_scenario(), |(allowance, is_soft, steps)| {
        let mut customer = Customer::new(allowance, is_soft);
        // How much of each day's allowance the customer has used.
        let mut used = BTreeMap::<u64, u64>::new();
        for step in steps {
            let mut expected = customer.read_totals();
            let credits = customer.count_credits();
            let today = customer.server.now_ms / DAY_MS;
            let effect = customer.perform(&step, None);
            if let Effect::Billed { day, cost } = effect {
                // The allowance of a past day is available only from its statement.
                let allowance = match day == today {
                    true => customer.allowance,
                    false => customer.closed.get(&day).map_or(0, |closed| closed.allowance),
                };
                let used = used.entry(day).or_default();
                let from_allowance = cost.min(allowance.saturating_sub(*used));
                let from_credits = credits.min(cost - from_allowance);
                *used += from_allowance;
                prop_assert_eq!(customer.count_credits(), credits - from_credits, "{:?}", step);
                let (total, overage) = expected.entry(day).or_default();
                *total += cost.cast_signed();
                *overage += (cost - from_allowance - from_credits).cast_signed();
            } else if let Effect::Refunded {
                day,
                returned: [allowance, returned_credits, cancelled_overage],
            } = effect
            {
                *used.entry(day).or_default() -= allowance;
                prop_assert_eq!(customer.count_credits(), credits + returned_credits, "{:?}", step);
                let (total, overage) = expected.entry(day).or_default();
                *total -= (allowance + returned_credits + cancelled_overage).cast_signed();
                *overage -= cancelled_overage.cast_signed();
            } else if !matches!(step, Step::Wait { .. } | Step::Grant { .. } | Step::Revoke { .. })
            {
                prop_assert_eq!(customer.count_credits(), credits, "{:?}", step);
            }
            // Each day's usage and overage must change only as computed above. In particular, a grant, a reset or a
            // higher allowance must not reduce earlier overage.
            expected.retain(|_, sums| *sums != (0, 0));
            prop_assert_eq!(customer.read_totals(), expected, "{:?}", step);
        }
        Ok(customer.server.operations)
    });
}

#[test]
fn reservations_and_direct_charges_of_equal_cost_produce_the_same_bill() {
    // Keep these times short, because a commit fails if its reservation expired more than five minutes ago.
    let times_ms = (0..100_000u64, 0..100_000u64);
    let on_expiry = select(&[OnExpiry::Release, OnExpiry::Charge][..]);
    let reserve = (0..60u64, select(&[1, 50_000, HOUR_MS][..]), on_expiry);
    let calls = vec((0..12u64, reserve, times_ms), 1..25);
    let grants = vec((1..40u64, option::of(DAY_MS..3 * DAY_MS)), 0..4);
    let cases = (0..120u64, any::<bool>(), grants, calls);
    run_cases(10_000, cases, |(allowance, is_soft, grants, calls)| {
        let [mut charged, mut reserved] = [(); 2].map(|()| {
            let mut customer = Customer::new(allowance, is_soft);
            for (id, &(amount, duration_ms)) in (0..).zip(&grants) {
                customer.perform(&Step::Grant { id, amount, duration_ms }, None);
            }
            customer
        });
        let mut events = Vec::new();
        for (call, &(cost, _, (start_ms, duration_ms))) in calls.iter().enumerate() {
            charged.perform(&Step::Charge { cost, ago_ms: None }, None);
            events.extend([(start_ms, false, call), (start_ms + duration_ms, true, call)]);
        }
        events.sort_unstable();
        let mut ids = vec![None; calls.len()];
        for (after_ms, is_done, call) in events {
            let (cost, (estimate, ttl_ms, on_expiry), _) = calls[call];
            reserved.server.wait_until(START_MS + after_ms);
            match ids[call] {
                _ if !is_done => ids[call] = reserved.reserve(estimate, ttl_ms, on_expiry),
                Some(id) => prop_assert!(reserved.commit(id, cost, None)),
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
                    | Action::Terms { author, .. } => (action.name(), author),
                    Action::Threshold { .. } | Action::LowBalance { .. } => continue,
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
    Billed {
        day: u64,
        cost: u64,
    },
    /// `returned` splits the refund by how the usage was paid: `[allowance, credits, overage]`.
    Refunded {
        day: u64,
        returned: [u64; 3],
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
    Check { object, identifier, cost: cost_of(tokens), limits: CheckLimits::Policy(TYPE.into()) }
}

struct Customer {
    server: Server,
    /// The customer's current daily allowance.
    allowance: u64,
    /// The id and the creation day of each open reservation.
    reservations: Vec<([u8; 16], u64)>,
    /// The statement of each past day, with all corrections applied.
    closed: BTreeMap<u64, Statement>,
    /// The actions that the last step has added to the usage log.
    logged: Vec<Action>,
}

impl Customer {
    fn new(allowance: u64, is_soft: bool) -> Self {
        let (reservations, closed, logged) = Default::default();
        Self {
            server: server_with_plans(allowance, is_soft),
            allowance,
            reservations,
            closed,
            logged,
        }
    }

    fn perform(&mut self, step: &Step, author: Option<String>) -> Effect {
        let effect = match self.send(step, author) {
            Some(Effect::Billed { cost: 0, .. } | Effect::Refunded { returned: [0, 0, 0], .. })
            | None => Effect::None,
            Some(effect) => effect,
        };
        self.logged = self.server.read_new_usage();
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
                return is_allowed(outcome).then_some(Effect::Billed { day: to_day(None), cost });
            }
            Step::Charge { cost, ago_ms } => {
                let charge = Charge { check: check(0, cost), at_ms: to_time(ago_ms), author };
                assert!(is_allowed(self.server.send(Operation::Charge(charge))));
                return Some(Effect::Billed { day: to_day(ago_ms), cost });
            }
            Step::Reserve { estimate } => {
                let id = self.reserve(estimate, DAY_MS, OnExpiry::Release)?;
                self.reservations.push((id, to_day(None)));
            }
            Step::Commit { back, cost } => {
                let (id, day) =
                    self.reservations.remove(self.reservations.len().checked_sub(back + 1)?);
                return self.commit(id, cost, author).then_some(Effect::Billed { day, cost });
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
                }));
                let Outcome::Refunded { metered, .. } = outcome else { panic!("{outcome:?}") };
                let paid = metered["tokens"];
                let returned = [paid.allowance, paid.credits, paid.overage];
                return Some(Effect::Refunded { day: to_day(ago_ms), returned });
            }
            Step::Grant { id, amount, duration_ms } => {
                let expires_ms = duration_ms.map(|ms| now_ms + ms);
                let action =
                    GrantAction::Create(NewGrant { limit: "tokens".into(), amount, expires_ms });
                return is_new(self.server.change_grant(id, action, author))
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

    /// Reserves `estimate`, and returns the reservation's id, or `None` if the request is denied.
    fn reserve(&mut self, estimate: u64, ttl_ms: u64, on_expiry: OnExpiry) -> Option<[u8; 16]> {
        let reserve = Some(Reserve { client: [0; 16], ttl_ms, on_expiry });
        let all = CheckAll { checks: vec![check(0, estimate)], reserve };
        match self.server.send(Operation::CheckAll(all)) {
            Outcome::CheckedAll { reservation, .. } => reservation.map(|new| new.id),
            outcome => panic!("{outcome:?}"),
        }
    }

    /// Commits a reservation. Returns false if it is too late to commit.
    fn commit(&mut self, id: [u8; 16], cost: u64, author: Option<String>) -> bool {
        match self.server.settle(id, Settlement::Commit { cost: Some(cost_of(cost)) }, author) {
            Outcome::Settled(_) => true,
            Outcome::Rejected(Rejection::UnknownReservation) => false,
            outcome => panic!("{outcome:?}"),
        }
    }

    fn read_meter(&self) -> Option<Meter> {
        Account::load(&self.server.rows, namespace().id(), TYPE, &locate(0).1).unwrap().meters.pop()
    }

    fn read_grants(&self) -> Vec<Grant> {
        self.read_meter().map(|meter| meter.grants).unwrap_or_default()
    }

    /// Returns the customer's total balance of unexpired credits.
    fn count_credits(&self) -> u64 {
        let Some(Meter { grants, returned, .. }) = self.read_meter() else { return 0 };
        let is_valid = |grant: &&Grant| grant.expires_time.is_none_or(|ms| self.server.now_ms < ms);
        returned + grants.iter().filter(is_valid).map(|grant| grant.balance).sum::<u64>()
    }

    /// Returns `(total usage, overage)` for each day, including today. Omits days without usage.
    fn read_totals(&self) -> BTreeMap<u64, (i64, i64)> {
        let record = BillingRecord::default();
        let open = self.read_meter().into_iter().flat_map(|meter| meter.into_statements(&record));
        let open = Vec::from_iter(open);
        let all = self
            .closed
            .values()
            .chain(&open)
            .filter(|statement| (statement.total, statement.overage) != (0, 0));
        all.map(|statement| (statement.start_time / DAY_MS, (statement.total, statement.overage)))
            .collect()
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
