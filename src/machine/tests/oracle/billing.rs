//! The test oracle for metered limits. It predicts every decision for one customer, and the contents of the usage log
//! after all billing periods have ended. Rule numbers refer to `docs/reference/counting.md`.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use tallykeep_primitives::calendar::BillingPeriod;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::limit::{Limit, OnExpiry};
use tallykeep_primitives::month::Month;
use tallykeep_primitives::usage::{Action, Returned, Statement};

use super::account::{Account, Figures, find_cap, never_denies};
use super::history::History;
use super::steps::{Request, start_ms};
use super::terms::{Catalog, Change, PLANS, Terms, change, find_cost, find_rejection};
use super::{Retry, build_check, decisions, find_first_reason, verify_renewal, verify_summary};
use crate::limits::billing;
use crate::tests::server::{
    DAY_MS, HOUR_MS, JOB_MS_MAX, Server, TYPE, TestResult, locate, namespace, parse_limits,
    run_cases,
};
use crate::*;

/// How long every reservation is kept after it has ended (rule 12 of `counting.md`).
const KEPT_MS: u64 = 300_000;
/// How long a reservation that was never renewed is kept after it expires. The ten seconds allow for a late tick.
const GRACE_MS: u64 = KEPT_MS + 10_000;
/// The longest lifetime of an idempotency key that allows a cancellation.
const KEY_TTL_MS: u64 = 600_000;
/// Scenarios of this length get no more long waits, so that grants and usage logs stay within their retention.
const SCENARIO_MS_MAX: u64 = 250 * DAY_MS;

#[test]
fn billing_statements_equal_the_total_cost_of_allowed_requests() {
    run_cases(10_000, (start_ms(), scenario()), |(start_ms, (policy, steps))| {
        verify_steps(start_ms, &policy, steps)
    });
}

#[test]
fn attached_entries_add_up_to_the_statements_and_corrections_of_each_period() {
    run_cases(10_000, (start_ms(), scenario()), |(start_ms, (policy, steps))| {
        let mut oracle = Oracle::new(start_ms, &policy)?;
        oracle.server.attaches_entries = true;
        // Envoy's calls and expiries have no entry.
        let lacks_entry = |step: &Step| {
            matches!(
                step,
                Step::Request(
                    Kind::Envoy(_) | Kind::Reserve { on_expiry: OnExpiry::Charge, .. },
                    _
                )
            )
        };
        steps
            .into_iter()
            .filter(|step| !lacks_entry(step))
            .try_for_each(|step| oracle.step(step))?;
        oracle.verify_usage_log()?;
        Ok(oracle.server.operations)
    });
}

#[test]
fn denied_request_does_not_affect_the_billing_period_of_backdated_usage() {
    let steps = vec![
        Step::Request(Kind::Envoy(GatewayMode::StatedCost), "5"),
        Step::Terms(Change::Override { change: "b=6".to_owned(), duration_ms: Some(HOUR_MS) }),
        Step::Wait { ms: 6 * HOUR_MS },
        Step::Request(Kind::Late { ago_ms: 6 * HOUR_MS }, "b=2"),
    ];
    verify_steps(1_804_939_200_000, "a=0/month,metered b=3/5h,metered u=12/1h", steps).unwrap();
}

#[test]
fn monthly_credits_follow_refunds_expiries_and_late_commits_across_two_month_ends() {
    let reserve = Kind::Reserve { ttl_ms: 20 * HOUR_MS, on_expiry: OnExpiry::Release };
    let commit = || Step::Settle {
        back: 0,
        settlement: Settlement::Commit { cost: None, is_failed: false },
    };
    let steps = vec![
        Step::Anchor { ago_s: Some(11 * 86_400), zone: Some("Europe/Berlin"), confirm: true },
        // This grant expires in March, under a reservation that is committed in April.
        Step::Grant { id: 0, limit: "a", amount: 9, duration_ms: Some(6 * HOUR_MS) },
        Step::Grant { id: 1, limit: "a", amount: 30, duration_ms: Some(40 * DAY_MS) },
        Step::Grant { id: 2, limit: "a", amount: 7, duration_ms: None },
        Step::Request(Kind::Check, "a=5"),
        Step::Request(reserve, "a=4"),
        Step::Wait { ms: 15 * HOUR_MS },
        commit(),
        Step::Refund { amount: "a=2", ago_ms: Some(15 * HOUR_MS), is_billed: true },
        Step::Wait { ms: 29 * DAY_MS },
        Step::Request(Kind::Check, "a=8"),
        Step::Request(reserve, "a=4"),
        Step::Wait { ms: 3 * DAY_MS },
        commit(),
        Step::Request(Kind::Late { ago_ms: 20 * DAY_MS }, "a=5"),
        Step::Revoke { id: 2, amount: 3 },
        Step::Wait { ms: 10 * DAY_MS },
        Step::Refund { amount: "a=2", ago_ms: Some(13 * DAY_MS), is_billed: true },
    ];
    // 2027-03-31T12:00Z.
    verify_steps(1_806_494_400_000, "a=3/month,metered b=3/week,metered u=12/1h", steps).unwrap();
}

#[test]
fn scheduled_plan_change_takes_effect_at_month_end_when_limits_are_monthly_and_weekly() {
    let steps = vec![
        Step::Terms(Change::Plan(Some("pro"))),
        Step::Terms(Change::SchedulePlan { plan: None, after_ms: None }),
        Step::Wait { ms: 24 * HOUR_MS },
        Step::Request(Kind::Check, "a=8"),
    ];
    // Wednesday, 2027-03-31T12:00Z.
    verify_steps(1_806_494_400_000, "a=3/month,metered b=3/week,metered u=12/1h", steps).unwrap();
}

#[test]
fn weekly_usage_does_not_carry_over_when_the_limit_becomes_daily() {
    let steps = vec![
        Step::Request(Kind::Check, "5"),
        Step::Policy("a=6/day,metered b=6/day,metered u=12/1h".to_owned()),
        Step::Request(Kind::Check, "2"),
        Step::Wait { ms: 12 * HOUR_MS },
        Step::Request(Kind::Check, "6"),
    ];
    // Saturday, 2027-10-30T12:00Z.
    verify_steps(1_824_897_600_000, "a=6/week,metered b=6/day,metered u=12/1h", steps).unwrap();
}

#[test]
fn period_ended_by_a_new_billing_period_states_the_last_plan_even_without_a_request_under_it() {
    let steps = vec![
        Step::Request(Kind::Check, "2"),
        Step::Terms(Change::SchedulePlan { plan: Some("pro"), after_ms: Some(1000) }),
        Step::Wait { ms: HOUR_MS },
        Step::Plan { name: "pro", changes: Some("a=30".to_owned()) },
        Step::Anchor { ago_s: Some(0), zone: None, confirm: true },
    ];
    verify_steps(1_804_939_200_000, "a=3/month,metered b=3/day,metered u=12/1h", steps).unwrap();
}

/// Generates the Raft logs of random scenarios, for the samples of a release.
pub(crate) fn logs(attaches_entries: bool) -> impl Strategy<Value = Vec<Batch>> {
    (start_ms(), scenario()).prop_map(move |(start_ms, (policy, steps))| {
        let mut oracle = Oracle::new(start_ms, &policy).unwrap();
        oracle.server.attaches_entries = attaches_entries;
        steps.into_iter().try_for_each(|step| oracle.step(step)).unwrap();
        // The entries need not add up, because Envoy's calls and expiries have none.
        oracle.server.attaches_entries = false;
        oracle.verify_usage_log().unwrap();
        oracle.server.applied
    })
}

/// Runs the steps, and compares each outcome and the final usage log with the oracle's predictions. Returns the number
/// of operations sent.
fn verify_steps(start_ms: u64, policy: &str, steps: Vec<Step>) -> TestResult<u64> {
    let mut oracle = Oracle::new(start_ms, policy)?;
    steps.into_iter().try_for_each(|step| oracle.step(step))?;
    oracle.verify_usage_log()?;
    Ok(oracle.server.operations)
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Check,
    Charge,
    Late { ago_ms: u64 },
    Reserve { ttl_ms: u64, on_expiry: OnExpiry },
    Envoy(GatewayMode),
}

/// One action in a test case. Limits and costs are strings, so that a failing case is readable. `Age` waits until
/// the newest reservation has the given age. `Cancel` and `Settle` count back from the newest check or reservation.
#[derive(Clone, Debug)]
enum Step {
    Wait { ms: u64 },
    Request(Kind, &'static str),
    Age { age_ms: u64 },
    Settle { back: usize, settlement: Settlement },
    Refund { amount: &'static str, ago_ms: Option<u64>, is_billed: bool },
    Cancel { back: usize },
    Reset { limit: Option<&'static str> },
    Policy(String),
    Plan { name: &'static str, changes: Option<String> },
    Terms(Change),
    Anchor { ago_s: Option<u64>, zone: Option<&'static str>, confirm: bool },
    Grant { id: u8, limit: &'static str, amount: u64, duration_ms: Option<u64> },
    Revoke { id: u8, amount: u64 },
}

/// Generates a policy and random steps. The limits `a` and `b` are metered, and `u` is not.
fn scenario() -> impl Strategy<Value = (String, Vec<Step>)> {
    const PERIODS: [&[&str]; 5] = [
        &["day"],
        &["day,timezone=America/Havana"],
        &["month,timezone=Europe/Berlin"],
        &["day", "week", "month"],
        &["day", "day,timezone=Australia/Lord_Howe", "year"],
    ];
    (select(&PERIODS[..]), select(&["day", "week", "5h"][..])).no_shrink().prop_flat_map(
        |(periods, other)| {
            // Use low-balance alerts only in scenarios whose billing period never changes. The oracle cannot predict
            // the remaining allowance right after such a change.
            let changes_periods = periods.len() > 1;
            let alerts = if changes_periods { "" } else { ",alert-remaining=0,alert-remaining=4" };
            let modes = &["", "", ",overage=4", ",soft", ",soft,overage=0", ",soft,overage=7"];
            let terms = || (select(&[0, 3, 6, 20][..]), select(&modes[..]));
            let policy = (terms(), select(periods), terms()).prop_map(move |((a, a_soft), period, (b, b_soft))| {
                format!("a={a}/{period},metered{alerts}{a_soft} b={b}/{other},metered{alerts}{b_soft} u=12/1h")
            });
            let mut changes = vec!["a=0", "a=3", "a=6,hard", "a=20", "a=soft", "b=6", "b=0,soft", "u=8", "u=6,soft"];
            changes.extend(["a=overage=2", "a=overage=12", "a=overage=unlimited", "b=soft,overage=3"]);
            changes.extend((!changes_periods).then_some("a=alert-remaining=2"));
            let limit = select(changes).prop_map(str::to_owned).boxed();
            let policy = policy.boxed();
            let step = step(policy.clone(), limit, changes_periods).boxed();
            let steps = prop_oneof![12 => vec(step.clone(), 1), 1 => job(step)];
            (policy, vec(steps.no_shrink(), 1..70).prop_map(|steps| steps.concat()))
        },
    )
}

fn span_ms() -> impl Strategy<Value = u64> {
    select(&[1, 1000, 60_000, GRACE_MS, HOUR_MS, 6 * HOUR_MS, 12 * HOUR_MS, DAY_MS][..])
}

fn cost() -> impl Strategy<Value = &'static str> {
    select(
        &["0", "1", "2", "5", "a=0", "a=1", "a=3", "a=8", "b=2", "a=2,b=0", "a=4,u=6", "u=2"][..],
    )
}

fn commit() -> impl Strategy<Value = Settlement> {
    let cost = prop::option::weighted(0.7, cost().prop_map(|cost| cost.parse().unwrap()));
    (cost, prop::bool::weighted(0.3))
        .prop_map(|(cost, is_failed)| Settlement::Commit { cost, is_failed })
}

/// Generates a job that credits may pay for, from the grant to the refund, with some `other` steps in between.
/// Independent steps would rarely form this sequence.
fn job(other: BoxedStrategy<Step>) -> impl Strategy<Value = Vec<Step>> {
    let grant = (0..40u8, prop::option::weighted(0.7, span_ms()), select(&[0, 1, 5][..]));
    let reserve =
        (select(&["5", "a=3", "a=8", "a=4,u=6"][..]), select(&[HOUR_MS, DAY_MS, DAY_MS][..]));
    let age_ms = prop_oneof![
        4 => span_ms(),
        1 => select(&[DAY_MS + 1, DAY_MS + HOUR_MS][..]),
        1 => select(&[20 * DAY_MS, JOB_MS_MAX - 1, JOB_MS_MAX, JOB_MS_MAX + 1][..]),
    ];
    let parts = (grant, reserve, age_ms, commit(), cost(), vec(other, 0..3), 0..6u8);
    parts.prop_map(|(grant, (estimate, ttl_ms), age_ms, settlement, refund, others, variant)| {
        let (id, duration_ms, amount) = grant;
        let mut steps = vec![
            Step::Grant { id, limit: "a", amount: 9, duration_ms },
            Step::Request(Kind::Reserve { ttl_ms, on_expiry: OnExpiry::Release }, estimate),
            Step::Age { age_ms: age_ms / 2 },
            Step::Settle { back: 0, settlement: Settlement::Extend { ttl_ms: None } },
        ];
        steps.extend(others);
        steps.push(Step::Age { age_ms });
        steps.extend(
            (variant >= 4).then_some(Step::Settle { back: 0, settlement: Settlement::Confirm }),
        );
        steps.extend((variant == 0).then_some(Step::Revoke { id, amount }));
        steps.push(Step::Settle { back: 0, settlement });
        steps.extend((variant == 1).then_some(Step::Revoke { id, amount }));
        let ago_ms = Some(age_ms.min(JOB_MS_MAX));
        steps.push(Step::Refund { amount: refund, ago_ms, is_billed: true });
        steps
    })
}

fn step(
    policy: BoxedStrategy<String>,
    limit: BoxedStrategy<String>,
    changes_periods: bool,
) -> impl Strategy<Value = Step> {
    let kind = prop_oneof![
        6 => Just(Kind::Check),
        2 => Just(Kind::Charge),
        2 => (span_ms(), 1..4u64).prop_map(|(ms, times)| Kind::Late { ago_ms: ms * times }),
        5 => (span_ms(), select(&[OnExpiry::Release, OnExpiry::Charge][..]))
            .prop_map(|(ttl_ms, on_expiry)| Kind::Reserve { ttl_ms, on_expiry }),
        4 => select(&[GatewayMode::Check, GatewayMode::StatedCost, GatewayMode::Report][..]).prop_map(Kind::Envoy),
    ];
    let settlement = prop_oneof![4 => commit(), 1 => select(vec![Settlement::Release, Settlement::Cancel]), 3 => Just(Settlement::Confirm), 1 => Just(Settlement::Extend { ttl_ms: None })];
    let plan = prop::option::weighted(0.9, vec(limit.clone(), 0..4).prop_map(|all| all.join(" ")));
    let name = || select(&["a", "a", "a", "b", "u"][..]);
    let anchor = (
        prop::option::of(0..3_000_000u64),
        prop::option::of(Just("America/New_York")),
        any::<bool>(),
    );
    prop_oneof![
        18 => span_ms().prop_map(|ms| Step::Wait { ms }),
        45 => (kind, cost()).prop_map(|(kind, cost)| Step::Request(kind, cost)),
        10 => (0..3usize, settlement).prop_map(|(back, settlement)| Step::Settle { back, settlement }),
        6 => (cost(), prop::option::weighted(0.4, span_ms()), prop::bool::weighted(0.8))
            .prop_map(|(amount, ago_ms, is_billed)| {
                let ago_ms = if is_billed { ago_ms } else { None };
                Step::Refund { amount, ago_ms, is_billed }
            }),
        5 => (0..2usize).prop_map(|back| Step::Cancel { back }),
        2 => prop::option::of(name()).prop_map(|limit| Step::Reset { limit }),
        3 => policy.prop_map(Step::Policy),
        2 => (select(&PLANS[..]), plan).prop_map(|(name, changes)| Step::Plan { name, changes }),
        7 => change(limit, span_ms().boxed()).prop_map(Step::Terms),
        2 => anchor.prop_map(move |(ago_s, zone, confirm)| {
            if changes_periods { Step::Anchor { ago_s, zone, confirm } } else { Step::Wait { ms: 1 } }
        }),
        10 => (0..12u8, name(), select(&[2, 9][..]), prop::option::of(span_ms()))
            .prop_map(|(id, limit, amount, duration_ms)| Step::Grant { id, limit, amount, duration_ms }),
        5 => (0..12u8, select(&[0, 0, 1, 5][..])).prop_map(|(id, amount)| Step::Revoke { id, amount }),
    ]
}

struct KnownCheck {
    key: IdempotencyKey,
    operation: Operation,
    at_ms: u64,
    /// Whether the key keeps the decision. It does not keep a denial by unmetered limits alone.
    is_stored: bool,
    /// The costs that the check was billed, by limit, until it is cancelled.
    costs: Vec<(String, u64)>,
}

struct KnownReservation {
    id: [u8; 16],
    created_ms: u64,
    ttl_ms: u64,
    on_expiry: OnExpiry,
    /// The reservation's next deadline: first its expiry, then its removal. `None` if the reservation is settled or
    /// both deadlines have passed.
    due_ms: Option<u64>,
    is_expired: bool,
    /// The expiry before any renewal.
    first_expiry_ms: u64,
    /// The commit or release that settled the reservation, and its time.
    settled: Option<(Settlement, u64)>,
    /// The reserved cost, as the request stated it.
    estimate: Cost,
    costs: Vec<(Limit, u64)>,
    /// The cost that is reserved in the unmetered limit.
    held: u64,
}

impl KnownReservation {
    /// Returns when the reservation is removed if it expires at `now_ms` (rule 12 of `counting.md`).
    fn find_removal_ms(&self, now_ms: u64) -> u64 {
        let is_metered = self.costs.iter().any(|(limit, _)| limit.metered);
        if is_metered && self.on_expiry == OnExpiry::Release {
            return (self.created_ms + JOB_MS_MAX + 1).max(now_ms + KEPT_MS);
        }
        now_ms + if self.first_expiry_ms < now_ms { KEPT_MS } else { GRACE_MS }
    }

    /// Returns why `settlement` must be rejected while the reservation is unsettled (rule 13 of `counting.md`).
    fn find_rejection(&self, settlement: &Settlement) -> Option<Rejection> {
        let metered = self.costs.iter().filter(|(limit, _)| limit.metered);
        let are_different = metered.map(|(_, cost)| cost).collect::<BTreeSet<_>>().len() > 1;
        match settlement {
            _ if self.due_ms.is_none() => Some(Rejection::UnknownReservation),
            Settlement::Extend { .. } => self.is_expired.then_some(Rejection::ReservationExpired),
            Settlement::Commit { cost: Some(cost), .. } => {
                let is_number = cost.by_name.is_empty() && cost.requests > 0;
                (is_number && are_different).then_some(Rejection::AmbiguousCost)
            }
            _ => None,
        }
    }
}

struct Oracle {
    start_ms: u64,
    server: Server,
    catalog: Catalog,
    accounts: BTreeMap<String, Account>,
    unmetered: History,
    reservations: Vec<KnownReservation>,
    checks: Vec<KnownCheck>,
    /// The limit and the amounts of each expected `refund` entry in the usage log.
    refunds: Vec<(String, Returned)>,
}

impl Oracle {
    fn new(start_ms: u64, policy: &str) -> TestResult<Self> {
        let mut server = Server::new(start_ms);
        let mut catalog = Catalog::default();
        let limits = parse_limits(policy);
        catalog.set_policy(&mut server, Some(limits.clone()));
        for (name, changes) in PLANS.into_iter().zip(["a=3 b=3", "a=20,soft b=20"]) {
            catalog.set_plan(&mut server, name, Some(changes))?;
        }
        let accounts = limits[..2]
            .iter()
            .map(|limit| (limit.name.clone().unwrap(), Account::new(limit, start_ms)))
            .collect();
        let unmetered = History::new(&limits[2]);
        let (reservations, checks, refunds) = Default::default();
        Ok(Self { start_ms, server, catalog, accounts, unmetered, reservations, checks, refunds })
    }

    fn terms(&self) -> Terms {
        self.catalog.terms(0).unwrap()
    }

    /// Applies the customer's current plan and overrides to the account of the limit `name`, and returns the account.
    fn account(&mut self, name: &str) -> &mut Account {
        let Terms { limits, plan, .. } = self.terms();
        let limit = limits.into_iter().find(|limit| limit.key() == name).unwrap();
        let account = self.accounts.get_mut(name).unwrap();
        account.adopt(&limit, plan);
        account
    }

    /// Returns the account as it would be after adopting `limit`, without changing the original.
    fn preview(&self, limit: &Limit) -> Account {
        let mut account = self.accounts[&*limit.key()].clone();
        account.adopt(limit, self.terms().plan);
        account
    }

    fn step(&mut self, step: Step) -> TestResult {
        if matches!(step, Step::Policy(_) | Step::Anchor { .. }) {
            // This step may end the current billing period early. Advance by 1 ms first, because a reservation made in
            // the same millisecond could belong to either the old or the new billing period.
            self.wait_until(self.server.now_ms + 1);
        }
        let now_ms = self.server.now_ms;
        match step {
            Step::Wait { ms } => self.wait_until(now_ms + ms),
            Step::Request(kind, cost) => self.request(kind, cost.parse().unwrap())?,
            Step::Age { age_ms } => {
                if let Some(newest) = self.reservations.last()
                    && now_ms < self.start_ms + SCENARIO_MS_MAX
                {
                    self.wait_until(newest.created_ms + age_ms);
                }
            }
            Step::Settle { back, settlement } => self.settle(back, settlement)?,
            Step::Refund { amount, ago_ms, is_billed } => {
                let amount = amount.parse::<Cost>().unwrap().zero_unnamed_limits();
                self.refund(amount, ago_ms.map(|ms| now_ms - ms), is_billed)?;
            }
            Step::Cancel { back } => self.cancel(back)?,
            Step::Reset { limit } => {
                // A metered limit cannot be reset (rule 11 of `counting.md`).
                let is_metered = limit.is_some_and(|name| self.accounts.contains_key(name));
                if !is_metered {
                    self.unmetered = History::new(self.unmetered.limit());
                }
                let (object, identifier) = locate(0);
                let type_ = Some(TYPE.into());
                let limit = limit.map(str::to_owned);
                let reset = Reset { object, identifier, type_, limit };
                let rejection = find_rejection(&self.server.send(Operation::Reset(reset)));
                prop_assert_eq!(rejection, is_metered.then_some(Rejection::NotResettable));
            }
            Step::Policy(limits) => {
                self.catalog.set_policy(&mut self.server, Some(parse_limits(&limits)));
            }
            Step::Plan { name, changes } => {
                self.catalog.set_plan(&mut self.server, name, changes.as_deref())?;
            }
            Step::Terms(change) => self.change_terms(change)?,
            Step::Anchor { ago_s, zone, confirm } => {
                let anchor_time = ago_s.map(|ago_s| (now_ms / 1000 - ago_s) * 1000);
                let time_zone = zone.map(|zone| zone.parse().unwrap());
                let is_set = ago_s.is_some() || zone.is_some();
                let period = is_set.then_some(BillingPeriod { anchor_time, time_zone });
                self.change_terms(Change::Anchor { period, confirm })?;
            }
            Step::Grant { id, limit, amount, duration_ms } => {
                let expires_ms = duration_ms.map(|ms| now_ms + ms);
                self.grant(id, NewGrant { limit: limit.into(), amount, expires_ms })?;
            }
            Step::Revoke { id, amount } => self.revoke(id, amount)?,
        }
        self.accounts.values_mut().for_each(Account::finish_operation);
        Ok(())
    }

    fn change_terms(&mut self, change: Change) -> TestResult {
        let before = self.terms();
        let ends_period = |terms: &Terms| {
            self.accounts
                .values()
                .zip(&terms.limits)
                .any(|(account, limit)| account.clone().adopt(limit, terms.plan))
        };
        if self.catalog.change(&mut self.server, 0, change, ends_period)? {
            for (account, limit) in self.accounts.values_mut().zip(&before.limits) {
                account.update_open_period(limit, before.plan);
            }
            self.account("a");
            self.account("b");
        }
        Ok(())
    }

    /// Sends a refund, and verifies the amounts that it returns (rules 18 and 19 of `counting.md`).
    fn refund(&mut self, amount: Cost, at_ms: Option<u64>, is_billed: bool) -> TestResult {
        let now_ms = self.server.now_ms;
        let scope = match is_billed {
            true => RefundScope::Billed { type_: TYPE.into(), at_ms, author: None },
            false => RefundScope::All(Some(TYPE.into())),
        };
        let (object, identifier) = locate(0);
        let refund = Refund { scope, object, identifier, amount: amount.clone(), entry: None };
        let limits = self.terms().limits;
        let accounts_before = self.accounts.clone();
        let mut returned = BTreeMap::new();
        let mut refunds = Vec::new();
        for limit in limits.iter().filter(|limit| limit.metered && is_billed) {
            let Some(amount) = find_cost(&amount, limit) else { continue };
            let payment = self.account(&limit.key()).refund(at_ms.unwrap_or(now_ms), amount);
            if payment != Returned::default() {
                refunds.push((limit.key().into_owned(), payment));
            }
            returned.insert(limit.key().into_owned(), payment);
        }
        let outcome = self.server.send(Operation::Refund(refund));
        let would_lower_bill = |limit: &Limit| {
            let amount = find_cost(&amount, limit).unwrap_or(0);
            limit.metered && self.preview(limit).refund(now_ms, amount) != Returned::default()
        };
        if !is_billed && limits.iter().any(would_lower_bill) {
            prop_assert_eq!(outcome, Outcome::Rejected(Rejection::RefundBilled));
            return Ok(());
        }
        if amount.by_name.is_empty() && refunds.len() > 1 {
            prop_assert_eq!(outcome, Outcome::Rejected(Rejection::AmbiguousRefund));
            self.accounts = accounts_before;
            return Ok(());
        }
        self.refunds.extend(refunds);
        for limit in limits.iter().filter(|limit| !limit.metered && at_ms.is_none()) {
            if let Some(amount) = find_cost(&amount, limit) {
                self.unmetered.refund(now_ms, amount);
            }
        }
        let is_expected =
            matches!(&outcome, Outcome::Refunded { metered, .. } if *metered == returned);
        prop_assert!(is_expected, "{outcome:?}, expected {returned:?}");
        Ok(())
    }

    /// Cancels a check, which is a refund at its time for as long as its key lives (rule 19 of `counting.md`).
    fn cancel(&mut self, back: usize) -> TestResult {
        let Some(check) = self.checks.iter_mut().nth_back(back) else { return Ok(()) };
        let at_ms = check.at_ms;
        let was_found = check.is_stored && self.server.now_ms < at_ms + KEY_TTL_MS;
        let outcome = self.server.cancel(check.key, check.operation.clone());
        prop_assert_eq!(outcome, Outcome::Cancelled { was_found, unrefunded: 0 });
        for (name, cost) in std::mem::take(&mut check.costs).into_iter().filter(|_| was_found) {
            let returned = self.account(&name).refund(at_ms, cost);
            self.refunds.extend((returned != Returned::default()).then_some((name, returned)));
        }
        Ok(())
    }

    /// Finds the grant `id`. Returns the name of its account, and its index in that account's `grants`.
    fn find_grant(&self, id: u8) -> Option<(String, usize)> {
        self.accounts.iter().find_map(|(name, account)| {
            Some((name.clone(), account.grants.iter().position(|grant| grant.id == id)?))
        })
    }

    fn grant(&mut self, id: u8, new: NewGrant) -> TestResult {
        let is_grantable = |limit: &Limit| limit.period.is_some() && limit.key() == new.limit;
        let expected = match self.find_grant(id) {
            Some((name, at)) => {
                let original = self.accounts[&name].grants[at].original;
                let is_same = name == new.limit && original == new.amount;
                if is_same { Ok(true) } else { Err(Rejection::GrantExists) }
            }
            None if self.terms().limits.iter().any(is_grantable) => {
                self.account(&new.limit).grant(id, new.amount, new.expires_ms);
                Ok(false)
            }
            None => Err(Rejection::NotGrantable),
        };
        let reported = match self.server.change_grant(id, GrantAction::Create(new), None) {
            Outcome::Grant { is_replay, .. } => Ok(is_replay),
            outcome => Err(find_rejection(&outcome).unwrap()),
        };
        prop_assert_eq!(reported, expected);
        Ok(())
    }

    /// Reduces a grant to `amount` credits, and verifies the outcome (rule 20 of `counting.md`).
    fn revoke(&mut self, id: u8, amount: u64) -> TestResult {
        let outcome = self.server.change_grant(id, GrantAction::Revoke { amount }, None);
        let Some((name, at)) = self.find_grant(id) else {
            prop_assert_eq!(outcome, Outcome::Rejected(Rejection::UnknownGrant));
            return Ok(());
        };
        let before = self.accounts[&name].grants[at];
        let Outcome::Grant { grant, is_replay } = outcome else {
            prop_assert!(amount > before.original, "{outcome:?}");
            return Ok(());
        };
        prop_assert!(amount <= before.original, "a revocation raises {before:?}");
        prop_assert_eq!(is_replay, amount >= before.amount);
        if !is_replay {
            if before.balance > 0 {
                self.account(&name);
            }
            let removed = self.accounts.get_mut(&name).unwrap().revoke(at, amount);
            prop_assert_eq!(grant.removed, removed);
        }
        let after = self.accounts[&name].grants[at];
        prop_assert_eq!(
            (grant.amount, grant.balance, grant.used),
            (after.amount, after.balance, after.used)
        );
        Ok(())
    }

    /// Advances the time to `until_ms`. Processes each reservation deadline and each scheduled change of the customer's
    /// terms along the way.
    fn wait_until(&mut self, until_ms: u64) {
        while self.server.now_ms < until_ms {
            let due = self.reservations.iter().filter_map(|reservation| reservation.due_ms);
            // The leader also ticks at a renewed reservation's first expiry, which determines when it is removed.
            let first_expiries =
                self.reservations.iter().map(|reservation| reservation.first_expiry_ms);
            let due = due.chain(first_expiries.filter(|at_ms| self.server.now_ms < *at_ms));
            let now_ms = due.chain(self.catalog.next_change_ms(0)).fold(until_ms, u64::min);
            self.server.wait_until(now_ms);
            let before = self.terms();
            let mut has_changed = false;
            for (account, limit) in self.accounts.values_mut().zip(&before.limits) {
                has_changed |= account.wait_until(now_ms, limit, before.plan);
            }
            self.catalog.wait_until(now_ms);
            let after = self.terms();
            for (account, limit) in self.accounts.values_mut().zip(&after.limits) {
                // Adopt the new limit now only if it keeps the account's billing period. A different billing period
                // takes effect with the customer's next request (rule 17 of `counting.md`).
                if has_changed && account.has_period_of(limit) {
                    account.adopt(limit, after.plan);
                }
                account.finish_operation();
            }
            // Reservations that are due at the same time are billed in the order of their ids.
            let mut numbers = Vec::from_iter(0..self.reservations.len());
            numbers.sort_by_key(|number| self.reservations[*number].id);
            for number in numbers {
                let reservation = &mut self.reservations[number];
                if reservation.due_ms != Some(now_ms) {
                    continue;
                }
                let is_final = std::mem::replace(&mut reservation.is_expired, true);
                reservation.due_ms = (!is_final).then(|| reservation.find_removal_ms(now_ms));
                match (reservation.on_expiry, is_final) {
                    (OnExpiry::Release, false) => self.bill(number, Some(&Cost::new(0)), false),
                    (OnExpiry::Charge, true) => self.bill(number, None, false),
                    _ => {}
                }
                self.accounts.values_mut().for_each(Account::finish_operation);
            }
        }
    }

    fn request(&mut self, kind: Kind, cost: Cost) -> TestResult {
        let now_ms = self.server.now_ms;
        let number = self.reservations.len();
        let terms = self.terms();
        let consulted = terms.applicable_limits(&cost);
        let is_peek = matches!(kind, Kind::Check | Kind::Envoy(_)) && cost == Cost::new(0);
        let check = build_check(&Request { identifier: 0, config: None, cost: cost.clone() });
        let operation = match kind {
            Kind::Check => Operation::Check(check),
            Kind::Charge => Operation::Charge(Charge { check, at_ms: None, author: None }),
            Kind::Late { ago_ms } => {
                Operation::Charge(Charge { check, at_ms: Some(now_ms - ago_ms), author: None })
            }
            Kind::Envoy(mode) => Operation::Hit(GatewayChecks { checks: vec![check], mode }),
            Kind::Reserve { ttl_ms, on_expiry } => {
                let reserve = Some(Reserve { client: [0; 16], ttl_ms, on_expiry });
                Operation::CheckAll(CheckAll { checks: vec![check], reserve })
            }
        };
        let id = (self.checks.len() as u128).to_be_bytes();
        let key = IdempotencyKey { id, client: id, fingerprint: id, ttl_ms: Some(KEY_TTL_MS) };
        let key = (kind == Kind::Check).then_some(key);
        let outcome = self.server.send_with_key(key, operation.clone());
        let is_charge = matches!(kind, Kind::Charge | Kind::Late { .. });
        let [decision] = decisions(&outcome) else {
            return Err(TestCaseError::fail(format!("{outcome:?}")));
        };

        let mut full = Vec::from_iter(
            consulted.iter().map(|(limit, cost)| (limit, self.find_reason(kind, limit, *cost))),
        );
        full.retain(|(_, reason)| reason.is_some() && !is_charge);
        let is_blocked = terms.blocked_until_ms.is_some() && !is_charge;
        let enforced = full.iter().filter(|(limit, _)| !never_denies(limit));
        let reason = match is_blocked {
            true => Some(DenialReason::Blocked),
            false => find_first_reason(enforced.map(|(_, reason)| *reason)),
        };
        let is_admitted = reason.is_none();
        let would_deny = is_admitted && full.iter().any(|(limit, _)| !limit.metered);
        prop_assert_eq!(decision.limit_decision.allowed, is_admitted, "{:?}", decision);
        prop_assert_eq!(decision.limit_decision.reason, reason, "{:?}", decision);
        // If Envoy states a cost, unmetered limits count that cost even when the request is denied (rule 23 of
        // `counting.md`).
        let is_stated = matches!(kind, Kind::Envoy(GatewayMode::StatedCost | GatewayMode::Report));
        let is_overridden = is_stated && (!is_admitted || would_deny);
        let is_billed = is_admitted || kind == Kind::Envoy(GatewayMode::Report);

        // Lowering the allowance can cross a low-balance threshold. The next request then triggers the alert, even if
        // that request is denied (rule 22 of `counting.md`).
        let metered = || consulted.iter().map(|(limit, _)| limit).filter(|limit| limit.metered);
        let has_alert =
            |limit: &Limit| self.preview(limit).alerts != self.accounts[&*limit.key()].alerts;
        if !is_admitted && !is_peek && metered().any(has_alert) {
            metered().for_each(|limit| _ = self.account(&limit.key()));
        }

        let mut denied = Vec::new();
        if reason == Some(DenialReason::InsufficientCredits) && !is_billed {
            let lacking = full.iter().filter(|(limit, own)| *own == reason && !never_denies(limit));
            denied.extend(
                lacking.map(|(limit, _)| ((*limit).clone(), find_cost(&cost, limit).unwrap_or(0))),
            );
        }

        let mut costs = consulted.clone();
        if let Kind::Reserve { .. } = kind {
            // The reservation also covers limits that were not checked because their cost is 0 (rule 13 of
            // `counting.md`).
            let named = terms.limits.iter().filter(|limit| find_cost(&cost, limit) == Some(0));
            let unchecked =
                named.filter(|limit| !consulted.iter().any(|(other, _)| other == *limit));
            costs.extend(unchecked.map(|limit| (limit.clone(), 0)));
        }
        costs.retain(|(limit, _)| match limit.metered {
            true => is_overridden || (is_admitted && !is_peek),
            false => {
                is_stated || (is_admitted && !would_deny && !matches!(kind, Kind::Late { .. }))
            }
        });
        for (limit, cost) in &costs {
            let name = limit.key();
            let cost = *cost;
            match (kind, limit.metered) {
                (Kind::Reserve { .. }, true) => self.account(&name).reserve(number, cost),
                (Kind::Late { ago_ms }, true) => {
                    self.account(&name).bill_late(now_ms - ago_ms, cost)
                }
                (_, true) if is_billed => {
                    self.account(&name).bill(now_ms, cost, 0);
                    if !is_charge && !is_overridden {
                        self.account(&name).admit(cost);
                    }
                }
                (_, true) => self.account(&name).deny(cost),
                (Kind::Reserve { .. }, false) => {
                    self.unmetered.add(now_ms, cost.into(), Some(number))
                }
                (_, false) => self.unmetered.add(now_ms, cost.into(), None),
            }
        }
        self.notify_denials(denied);
        if let Some(key) = key {
            let billed = costs.iter().filter(|(limit, _)| limit.metered);
            let costs = billed.map(|(limit, cost)| (limit.key().into_owned(), *cost)).collect();
            let is_stored = is_admitted || consulted.iter().any(|(limit, _)| limit.metered);
            let operation = operation.clone();
            self.checks.push(KnownCheck { key, operation, at_ms: now_ms, is_stored, costs });
        }
        if let (
            Kind::Reserve { ttl_ms, on_expiry },
            Outcome::CheckedAll { reservation: Some(new), .. },
        ) = (kind, &outcome)
        {
            let held = costs.iter().find(|(limit, _)| !limit.metered).map_or(0, |(_, cost)| *cost);
            let id = new.id;
            let due_ms = Some(new.expires_ms);
            self.reservations.push(KnownReservation {
                id,
                on_expiry,
                due_ms,
                created_ms: now_ms,
                ttl_ms,
                is_expired: false,
                first_expiry_ms: new.expires_ms,
                settled: None,
                estimate: cost,
                costs,
                held,
            });
        }

        // Envoy is told nothing else about a denial.
        if matches!(kind, Kind::Envoy(_)) && !is_admitted {
            return Ok(());
        }
        verify_summary(decision)?;
        prop_assert_eq!(decision.would_deny, would_deny);
        if !is_overridden {
            let takes_part = |limit: &Limit| {
                let is_too_late = matches!(kind, Kind::Late { .. }) && !limit.metered;
                !is_blocked && !is_too_late && consulted.iter().any(|(other, _)| other == limit)
            };
            let (deciding, skipped): (Vec<_>, Vec<_>) =
                terms.limits.into_iter().partition(takes_part);
            self.verify_limits(&decision.limits, &deciding)?;
            self.verify_limits(&decision.skipped, &skipped)?;
            prop_assert!(
                decision.skipped.iter().all(|(_, limit)| limit.allowed && limit.reason.is_none())
            );
        }
        if is_admitted { Ok(()) } else { self.verify_retry_time(&operation, &consulted, decision) }
    }

    /// Records the alerts for the costs that these limits have denied for too few credits.
    fn notify_denials(&mut self, denied: Vec<(Limit, u64)>) {
        for (limit, cost) in denied {
            let mut account = self.preview(&limit);
            if account.notify_denial(cost) {
                self.accounts.insert(limit.key().into_owned(), account);
            }
        }
    }

    /// Returns why `limit` would deny `cost` if it were enforced, or `None` if it has room.
    fn find_reason(&self, kind: Kind, limit: &Limit, cost: u64) -> Option<DenialReason> {
        let needed = cost.max(1);
        if !limit.metered {
            return (self.remaining(limit) < needed).then_some(DenialReason::RateLimited);
        }
        let account = self.preview(limit);
        let is_exhausted = matches!((kind, cost), (Kind::Envoy(_), 0)) && account.is_exhausted();
        if is_exhausted || account.spendable() < needed {
            return Some(DenialReason::InsufficientCredits);
        }
        (account.available() < needed).then_some(DenialReason::OpenReservations)
    }

    /// Verifies that `listed` contains exactly `limits`, each with its state after the request.
    fn verify_limits(
        &self,
        listed: &[(Option<String>, LimitDecision)],
        limits: &[Limit],
    ) -> TestResult {
        prop_assert_eq!(listed.len(), limits.len(), "{:?}", listed);
        for limit in limits {
            let reported = listed.iter().find(|(name, _)| *name == limit.name);
            let account = limit.metered.then(|| self.preview(limit));
            let remaining = self.remaining(limit);
            let balance = limit.period.and(account.as_ref()).map(|account| {
                account.balance().min(account.remaining().saturating_sub(account.held()))
            });
            let capped = find_cap(limit).zip(account.as_ref());
            let overage =
                capped.map(|(cap, account)| CappedOverage { cap, used: account.overage() });
            prop_assert_eq!(reported.and_then(|(_, state)| state.overage), overage, "{}", limit);
            prop_assert_eq!(
                reported.map(|(_, state)| (
                    state.remaining,
                    state.balance,
                    state.held,
                    state.is_soft
                )),
                Some((
                    remaining,
                    balance,
                    account.as_ref().map(Account::held),
                    never_denies(limit)
                )),
                "{}",
                limit
            );
        }
        Ok(())
    }

    /// Verifies that a denied request succeeds at the retry time given in `denial`. The retry runs with all
    /// reservations released.
    fn verify_retry_time(
        &self,
        operation: &Operation,
        costs: &[(Limit, u64)],
        denial: &Decision,
    ) -> TestResult {
        let open = self.reservations.iter().filter(|reservation| reservation.due_ms.is_some());
        let retry = Retry::new(&self.server, operation, open.map(|reservation| reservation.id));
        let retry_ms = denial.limit_decision.retry_ms;
        let changes_ms = self.catalog.list_changes_ms(0);
        let now_ms = self.server.now_ms;
        let has_stable_terms = changes_ms.is_empty();
        let is_covered = |(limit, cost): &(Limit, u64)| match limit.metered {
            true => never_denies(limit) || self.preview(limit).spendable() >= (*cost).max(1),
            false => limit.soft || self.remaining(limit) >= (*cost).max(1),
        };
        if has_stable_terms
            && self.terms().blocked_until_ms.is_none()
            && costs.iter().all(is_covered)
        {
            prop_assert!(
                retry_ms <= now_ms + 100,
                "a denial caused only by holds must have a short wait: {denial:?}"
            );
        }
        let ends_ms = Vec::from_iter(denial.limits.iter().map(|(_, decision)| decision.reset_ms));
        if retry_ms == LimitDecision::NEVER_MS {
            let probes_ms = if has_stable_terms { ends_ms } else { Vec::new() };
            return retry.verify_never_admitted(&changes_ms, probes_ms);
        }
        for at_ms in retry.list_times_ms(retry_ms) {
            // Skip the assertion if credits expire by `at_ms`, because the retry time usually ignores their expiry. The
            // exception (`is_foreseen`) is a retry that waits for the limit's next billing period.
            let is_unforeseen = |(index, limit_cost): (usize, &(Limit, u64))| {
                let is_foreseen = has_stable_terms
                    && !is_covered(limit_cost)
                    && ends_ms.get(index) == Some(&at_ms);
                limit_cost.0.metered
                    && !is_foreseen
                    && self.preview(&limit_cost.0).loses_credits_by(at_ms)
            };
            if !costs.iter().enumerate().any(is_unforeseen) {
                prop_assert_ne!(
                    retry.is_admitted(at_ms),
                    Ok(false),
                    "at its retry time, {}",
                    at_ms
                );
            }
        }
        Ok(())
    }

    fn remaining(&self, limit: &Limit) -> u64 {
        match limit.metered {
            true => self.preview(limit).available(),
            false => limit
                .requests
                .saturating_sub(self.unmetered.count(self.server.now_ms).max.cast_unsigned()),
        }
    }

    fn settle(&mut self, back: usize, settlement: Settlement) -> TestResult {
        let Some(number) = self.reservations.len().checked_sub(back + 1) else { return Ok(()) };
        let reservation = &mut self.reservations[number];
        let now_ms = self.server.now_ms;
        let outcome = self.server.settle(reservation.id, settlement.clone(), None);
        let rejection = find_rejection(&outcome);
        // For the bill, it does not matter who releases a reservation.
        let settlement =
            if settlement == Settlement::Cancel { Settlement::Release } else { settlement };
        if let Some((first, at_ms)) = &reservation.settled {
            // A settled reservation is kept for five to ten minutes, and accepts only a repeat.
            if rejection == Some(Rejection::UnknownReservation) {
                prop_assert!(now_ms >= at_ms + KEPT_MS, "removed too early");
            } else {
                prop_assert!(now_ms < at_ms + KEPT_MS + GRACE_MS, "kept too long");
                let conflict = (settlement != *first).then_some(Rejection::ReservationSettled);
                prop_assert_eq!(rejection, conflict);
            }
            return Ok(());
        }
        prop_assert_eq!(rejection, reservation.find_rejection(&settlement));
        if settlement == Settlement::Confirm && reservation.is_expired && rejection.is_none() {
            return self.readmit(number, &outcome);
        }
        let Outcome::Settled(status) = outcome else { return Ok(()) };
        let (cost, is_failed) = match settlement.clone() {
            Settlement::Commit { cost, is_failed } => (cost, is_failed),
            Settlement::Release | Settlement::Cancel => (Some(Cost::new(0)), false),
            Settlement::Extend { .. } | Settlement::Confirm => {
                let before_ms = reservation.due_ms.replace(status.expires_ms).unwrap();
                return verify_renewal(now_ms, reservation.ttl_ms, before_ms, status.expires_ms);
            }
        };
        (reservation.due_ms, reservation.settled) = (None, Some((settlement, now_ms)));
        // A metered limit that only the commit names is billed as if it was reserved with 0 (rule 13 of `counting.md`).
        for limit in self.terms().limits.into_iter().filter(|limit| limit.metered) {
            let costs = &mut self.reservations[number].costs;
            let is_named =
                cost.as_ref().is_some_and(|cost| cost.by_name.contains_key(&*limit.key()));
            if is_named && costs.iter().all(|(reserved, _)| reserved.name != limit.name) {
                costs.push((limit, 0));
            }
        }
        self.bill(number, cost.as_ref(), is_failed);
        Ok(())
    }

    /// Verifies the `outcome` of confirming an expired reservation (rule 12 of `counting.md`).
    fn readmit(&mut self, number: usize, outcome: &Outcome) -> TestResult {
        let now_ms = self.server.now_ms;
        let terms = self.terms();
        let accounts_before = self.accounts.clone();
        let mut costs = self.reservations[number].costs.clone();
        costs.retain(|(limit, _)| limit.metered);
        let is_free = costs.iter().all(|(_, cost)| *cost == 0);
        let mut reasons = vec![terms.blocked_until_ms.map(|_| DenialReason::Blocked)];
        let mut denied = Vec::new();
        for (reserved, cost) in costs {
            let limit = terms.limits.iter().find(|limit| limit.name == reserved.name).unwrap();
            self.account(&limit.key()).release(number);
            if !never_denies(limit) && (cost > 0 || is_free) {
                let reason = self.find_reason(Kind::Check, limit, cost);
                reasons.push(reason);
                if reason == Some(DenialReason::InsufficientCredits)
                    && terms.blocked_until_ms.is_none()
                {
                    denied.push((limit.clone(), cost));
                }
            }
            self.account(&limit.key()).reserve(number, cost);
        }

        match (find_first_reason(reasons.into_iter()), outcome) {
            (None, Outcome::Settled(status)) => {
                let reservation = &mut self.reservations[number];
                reservation.is_expired = false;
                reservation.created_ms = now_ms;
                reservation.due_ms = Some(status.expires_ms);
                verify_renewal(now_ms, reservation.ttl_ms, now_ms, status.expires_ms)
            }
            (reason @ Some(_), Outcome::Checked(denial))
                if denial.limit_decision.reason == reason =>
            {
                self.accounts = accounts_before;
                self.notify_denials(denied);
                Ok(())
            }
            (reason, _) => Err(TestCaseError::fail(format!("expected {reason:?}: {outcome:?}"))),
        }
    }

    /// Applies the actual cost of a reservation (rules 13 and 14 of `counting.md`).
    fn bill(&mut self, number: usize, cost: Option<&Cost>, is_failed: bool) {
        let now_ms = self.server.now_ms;
        let KnownReservation { created_ms, is_expired, held, ref costs, .. } =
            self.reservations[number];
        for (limit, reserved) in costs.clone() {
            let named = &self.reservations[number].estimate.by_name;
            let is_named = named.contains_key(&*limit.key());
            let counts_requests = !named.is_empty() && !is_named && !limit.metered;
            let cost = cost
                .filter(|cost| !(counts_requests && cost.by_name.is_empty() && cost.requests > 0));
            let default = if is_failed && (is_named || limit.metered) { 0 } else { reserved };
            let cost = cost.and_then(|cost| find_cost(cost, &limit)).unwrap_or(default);
            if limit.metered {
                let account = self.account(&limit.key());
                account.release(number);
                account.bill(created_ms, cost, if is_expired { 0 } else { reserved });
            } else {
                self.reservations[number].held -=
                    self.unmetered.settle(now_ms, number, cost).max.cast_unsigned();
                self.unmetered.add(now_ms, cost.saturating_sub(held).into(), None);
            }
        }
    }

    /// Compares each grant's credits in each calendar month that is still kept.
    fn verify_months(&self) -> TestResult {
        let Server { rows, now_ms, .. } = &self.server;
        let key = keys::account_key(namespace().id(), keys::type_hash(TYPE), &locate(0).1);
        let stored = billing::Account::load(rows, namespace().id(), TYPE, &locate(0).1).unwrap();
        let stored = billing::load_changes(rows, &key, &stored).unwrap();
        let removed = billing::MonthsRecord::load(rows).unwrap().removed;
        let mut month = Month::containing(self.start_ms);
        while month.start_ms() <= *now_ms {
            let is_kept = removed < Some(month);
            prop_assert!(is_kept || month.end_ms() + 400 * DAY_MS <= *now_ms, "{month} is removed");
            for account in self.accounts.values().filter(|_| is_kept) {
                for (index, grant) in account.grants.iter().enumerate() {
                    let found = stored.iter().find(|(stored, _)| stored.id == grant.id.to_string());
                    let credits =
                        found.map(|(grant, changes)| changes.derive_credits(grant, month));
                    let expected = account.sum_month(index, month.start_ms()..month.end_ms());
                    prop_assert_eq!(
                        credits.unwrap_or_default(),
                        expected,
                        "{:?} in {}",
                        grant,
                        month
                    );
                }
            }
            month = Month::containing(month.end_ms());
        }
        Ok(())
    }

    fn verify_usage_log(&mut self) -> TestResult {
        self.wait_until(self.server.now_ms + 48 * HOUR_MS);
        // Read these entries now, because they may expire before a yearly period ends.
        let earlier = self.server.read_new_usage();
        self.verify_months()?;
        let ends = self
            .accounts
            .values()
            .flat_map(Account::build_statements)
            .map(|(period, _)| period.range_ms.end);
        self.wait_until(ends.fold(self.server.now_ms, u64::max) + HOUR_MS);
        self.verify_months()?;
        let mut logged = BTreeMap::<_, (u64, Option<String>, Figures)>::new();
        let mut alerts = BTreeMap::<_, Vec<_>>::new();
        let mut expired = BTreeMap::<_, u64>::new();
        let mut refunds = Vec::new();
        for action in earlier.into_iter().chain(self.server.read_new_usage()) {
            let is_correction = matches!(action, Action::Correction(_));
            match action {
                Action::Statement(statement) | Action::Correction(statement) => {
                    let key = (statement.limit.clone(), statement.start_time, statement.end_time);
                    prop_assert_eq!(is_correction, logged.contains_key(&key), "{:?}", statement);
                    let first = (statement.allowance, statement.plan.clone(), Figures::new());
                    let (allowance, plan, sums) = logged.entry(key).or_insert(first);
                    prop_assert_eq!((*allowance, &*plan), (statement.allowance, &statement.plan));
                    let paid = statement.paid_by_allowance + statement.paid_by_credits;
                    prop_assert_eq!(statement.total, paid + statement.overage, "{:?}", statement);
                    add_figures(sums, statement);
                }
                Action::LowBalance { limit, threshold, remaining } => {
                    alerts.entry(limit).or_default().push((threshold, remaining));
                }
                Action::Expiry { grant, amount } => {
                    prop_assert!(amount > 0, "nothing has expired of {grant:?}");
                    *expired.entry(grant.id).or_default() += amount;
                }
                Action::Refund { limit, returned, .. } => refunds.push((limit, returned)),
                _ => {}
            }
        }
        prop_assert_eq!(&refunds, &self.refunds);
        if self.server.attaches_entries {
            let mut differences = BTreeMap::<_, i64>::new();
            for ((limit, start_ms, _), (.., figures)) in &logged {
                *differences.entry((limit.clone(), *start_ms)).or_default() +=
                    figures.get("total").unwrap_or(&0);
            }
            for bill in self.server.list_bills() {
                for (limit, amount) in bill["amounts"].as_object().unwrap() {
                    let start_ms = bill["periods"][limit]["startTime"].as_u64().unwrap();
                    *differences.entry((limit.clone(), start_ms)).or_default() -=
                        amount.as_i64().unwrap();
                }
            }
            differences.retain(|_, difference| *difference != 0);
            prop_assert!(differences.is_empty(), "statements minus entries: {differences:?}");
        }
        for grant in self.accounts.values().flat_map(|account| &account.grants) {
            let logged = expired.remove(&grant.id.to_string()).unwrap_or(0);
            prop_assert_eq!(logged, grant.expired, "the expiry entries of {:?}", grant);
        }
        for (name, account) in &self.accounts {
            let alerts = alerts.remove(name).unwrap_or_default();
            prop_assert_eq!(&alerts, &account.alerts, "the low balances of {}", name);
            for (period, mut figures) in account.build_statements() {
                let key = (name.clone(), period.range_ms.start, period.range_ms.end);
                let found = logged.remove(&key);
                if period.is_late
                    && found.as_ref().is_some_and(|(.., all)| !all.contains_key("opening"))
                {
                    figures.retain(|name, _| name != "opening" && name != "closing");
                }
                prop_assert_eq!(
                    found,
                    Some((period.allowance, period.plan.map(str::to_owned), figures)),
                    "{:?}, besides {:?}",
                    key,
                    logged.keys()
                );
            }
        }
        prop_assert!(logged.is_empty(), "unexpected statements: {logged:?}");
        Ok(())
    }
}

fn add_figures(figures: &mut Figures, statement: Statement) {
    let Statement { admitted, refunded, total, overage, days, credits, .. } = statement;
    let admitted = admitted.cast_signed();
    let refunded = refunded.cast_signed();
    let sums = [
        ("admitted", admitted),
        ("refunded", refunded),
        ("total", total),
        ("paidByAllowance", statement.paid_by_allowance),
        ("paidByCredits", statement.paid_by_credits),
        ("overage", overage),
    ];
    let credits = serde_json::to_value(credits.unwrap_or_default()).unwrap();
    let credits: Figures = serde_json::from_value(credits).unwrap();
    let sums = sums.into_iter().map(|(name, amount)| (name.to_owned(), amount));
    for (name, amount) in sums.chain(days).chain(credits) {
        *figures.entry(name).or_default() += amount;
    }
    figures.retain(|_, amount| *amount != 0);
}
