//! The oracle for plans with metered limits. It predicts every decision of one customer and, after all periods have
//! ended, the usage log.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::Value;

use tallykeep_primitives::calendar::BillingPeriod;
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limit, Limits, OnExpiry};

use super::account::{Account, Figures};
use super::book::Book;
use super::steps::{HOUR_MS, Request, start_ms};
use super::terms::{Changes, Terms, find_cost};
use super::{Server, TYPE, Verdict, check_of, decisions, locate, namespace};
use crate::audit::EntryRecord;
use crate::limits::policy::Exception;
use crate::*;

/// How long after its expiry a reservation becomes final: the five minutes of rule 15, and ten seconds for late ticks.
const GRACE_MS: u64 = 310_000;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn statements_are_the_sum_of_what_was_allowed(start_ms in start_ms(), (plan, steps) in scenario()) {
        let mut oracle = Oracle::new(start_ms, parse_limits(&plan));
        for step in steps {
            oracle.step(step)?;
        }
        oracle.judge_usage_log()?;
    }
}

#[test]
fn a_period_with_only_a_lifted_denial_does_not_place_late_usage() -> Verdict {
    let plan = parse_limits("a=0/month,metered b=3/5h,metered u=12/1h");
    let mut oracle = Oracle::new(1_804_939_200_000, plan);
    oracle.step(Step::Request(Kind::Envoy(GatewayMode::StatedCost), "5"))?;
    oracle.step(Step::Except { exception: "unlimited".to_owned(), lasts_ms: Some(HOUR_MS) })?;
    oracle.step(Step::Wait { ms: 6 * HOUR_MS })?;
    oracle.step(Step::Request(Kind::Late { ago_ms: 6 * HOUR_MS }, "b=2"))?;
    oracle.judge_usage_log()
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Check,
    Charge,
    Late { ago_ms: u64 },
    Reserve { ttl_ms: u64, on_expiry: OnExpiry },
    Envoy(GatewayMode),
}

/// Limits and costs are texts, so that a failing case is readable.
#[derive(Clone, Debug)]
enum Step {
    Wait { ms: u64 },
    Request(Kind, &'static str),
    Settle { back: usize, settlement: Settlement },
    Refund { amount: &'static str, is_billed: bool },
    Reset { limit: Option<&'static str> },
    Policy { limits: String, is_shadow: bool },
    Except { exception: String, lasts_ms: Option<u64> },
    Anchor { ago_s: Option<u64>, zone: Option<&'static str> },
    Grant { id: u8, limit: &'static str, amount: u64, lasts_ms: Option<u64> },
    Revoke { id: u8 },
}

/// Returns a plan and steps. The limits `a` and `b` are metered, and `u` is not.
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
            let requests = || select(&[0, 3, 6, 20][..]);
            let a = (requests(), select(periods))
                .prop_map(|(n, period)| format!("a={n}/{period}"))
                .boxed();
            let plan = (a.clone(), requests())
                .prop_map(move |(a, n)| format!("{a},metered b={n}/{other},metered u=12/1h"));
            (plan.clone(), vec(step(plan.boxed(), a, periods.len() > 1).no_shrink(), 1..100))
        },
    )
}

fn step(
    plan: BoxedStrategy<String>,
    limit: BoxedStrategy<String>,
    changes_periods: bool,
) -> impl Strategy<Value = Step> {
    let span_ms = || {
        select(&[1, 1000, 60_000, GRACE_MS, HOUR_MS, 6 * HOUR_MS, 12 * HOUR_MS, 24 * HOUR_MS][..])
    };
    let cost = || {
        select(
            &["0", "1", "2", "5", "a=0", "a=1", "a=3", "a=8", "b=2", "a=2,b=0", "a=4,u=6", "u=2"][..],
        )
    };
    let kind = prop_oneof![
        6 => Just(Kind::Check),
        2 => Just(Kind::Charge),
        2 => (span_ms(), 1..4u64).prop_map(|(ms, times)| Kind::Late { ago_ms: ms * times }),
        5 => (span_ms(), select(&[OnExpiry::Release, OnExpiry::Charge][..]))
            .prop_map(|(ttl_ms, on_expiry)| Kind::Reserve { ttl_ms, on_expiry }),
        4 => select(&[GatewayMode::Check, GatewayMode::StatedCost, GatewayMode::Report][..]).prop_map(Kind::Envoy),
    ];
    let settlement = prop_oneof![
        4 => prop::option::weighted(0.8, cost().prop_map(|cost| cost.parse().unwrap()))
            .prop_map(|cost| Settlement::Commit { cost }),
        1 => Just(Settlement::Release),
    ];
    let exception = prop_oneof![
        limit,
        select(&["unlimited", "blocked", "delete", "delete", "u=8/1h"][..]).prop_map(str::to_owned)
    ];
    let name = || select(&["a", "a", "a", "b", "u"][..]);
    let anchor = (prop::option::of(0..3_000_000u64), prop::option::of(Just("America/New_York")));
    prop_oneof![
        18 => span_ms().prop_map(|ms| Step::Wait { ms }),
        45 => (kind, cost()).prop_map(|(kind, cost)| Step::Request(kind, cost)),
        10 => (0..3usize, settlement).prop_map(|(back, settlement)| Step::Settle { back, settlement }),
        4 => (cost(), prop::bool::weighted(0.7)).prop_map(|(amount, is_billed)| Step::Refund { amount, is_billed }),
        3 => prop::option::of(name()).prop_map(|limit| Step::Reset { limit }),
        3 => (plan, prop::bool::weighted(0.15)).prop_map(|(limits, is_shadow)| Step::Policy { limits, is_shadow }),
        5 => (exception, prop::option::of(span_ms())).prop_map(|(exception, lasts_ms)| Step::Except { exception, lasts_ms }),
        1 => anchor.prop_map(move |(ago_s, zone)| if changes_periods { Step::Anchor { ago_s, zone } } else { Step::Wait { ms: 1 } }),
        10 => (0..12u8, name(), select(&[2, 9][..]), prop::option::of(span_ms()))
            .prop_map(|(id, limit, amount, lasts_ms)| Step::Grant { id, limit, amount, lasts_ms }),
        4 => (0..12u8).prop_map(|id| Step::Revoke { id }),
    ]
}

fn parse_limits(text: &str) -> Limits {
    Limits::new(text.split(' ').map(|limit| limit.parse().unwrap()).collect()).unwrap()
}

struct KnownReservation {
    id: [u8; 16],
    made_ms: u64,
    on_expiry: OnExpiry,
    /// When it expires or, after that, when it becomes final; `None` once it is final.
    due_ms: Option<u64>,
    is_expired: bool,
    costs: Vec<(Limit, u64)>,
    /// What it holds of the unmetered limit.
    held: u64,
}

struct Oracle {
    server: Server,
    policy: (Limits, bool),
    changes: Changes,
    accounts: BTreeMap<String, Account>,
    unmetered: Book,
    reservations: Vec<KnownReservation>,
}

impl Oracle {
    fn new(start_ms: u64, plan: Limits) -> Self {
        let mut server = Server::new(start_ms);
        server.set_policy(Some(plan.clone()), false);
        let accounts = plan[..2]
            .iter()
            .map(|one| (one.name.clone().unwrap(), Account::new(one, start_ms)))
            .collect();
        let (unmetered, (changes, reservations)) = (Book::new(&plan[2]), Default::default());
        Self { server, policy: (plan, false), changes, accounts, unmetered, reservations }
    }

    fn terms(&self) -> Terms {
        self.changes.apply(&self.policy)
    }

    /// Returns the account of a limit, for an operation that applies the current terms to it.
    fn account(&mut self, limit: &Limit) -> &mut Account {
        let allowance = (!self.terms().is_unlimited).then_some(limit.requests);
        let account = self.accounts.get_mut(limit.name.as_ref().unwrap()).unwrap();
        account.adopt(limit, allowance);
        account
    }

    /// Returns a copy of that account, for a request that may change nothing.
    fn preview(&self, limit: &Limit) -> Account {
        let mut account = self.accounts[limit.name.as_ref().unwrap()].clone();
        account.adopt(limit, Some(limit.requests));
        account
    }

    fn align_periods(&mut self) {
        for limit in self.terms().limits.iter().filter(|limit| limit.metered) {
            self.account(limit);
        }
    }

    fn step(&mut self, step: Step) -> Verdict {
        if matches!(step, Step::Policy { .. } | Step::Except { .. } | Step::Anchor { .. }) {
            // A reservation from the millisecond in which its period is cut off could belong to either period.
            self.wait_until(self.server.now_ms + 1);
        }
        let (now_ms, (object, identifier)) = (self.server.now_ms, locate(0));
        match step {
            Step::Wait { ms } => self.wait_until(now_ms + ms),
            Step::Request(kind, cost) => self.request(kind, cost.parse().unwrap())?,
            Step::Settle { back, settlement } => self.settle(back, settlement)?,
            Step::Refund { amount, is_billed } => {
                let amount = amount.parse::<Cost>().unwrap().zero_unnamed_limits();
                for limit in self.terms().limits {
                    match find_cost(&amount, &limit) {
                        Some(amount) if !limit.metered => self.unmetered.refund(now_ms, amount),
                        Some(amount) if is_billed => self.account(&limit).refund(amount),
                        _ => {}
                    }
                }
                let scope = match is_billed {
                    true => RefundScope::Billed { type_: TYPE.into(), author: None },
                    false => RefundScope::All(Some(TYPE.into())),
                };
                self.server
                    .execute(None, Operation::Refund(Refund { scope, object, identifier, amount }));
            }
            Step::Reset { limit } => {
                for one in self.terms().limits {
                    match limit.is_none() || limit == one.name.as_deref() {
                        true if one.metered => self.account(&one).reset(),
                        true => self.unmetered = Book::new(&one),
                        false => {}
                    }
                }
                let (type_, limit) = (Some(TYPE.into()), limit.map(str::to_owned));
                self.server
                    .execute(None, Operation::Reset(Reset { object, identifier, type_, limit }));
            }
            Step::Policy { limits, is_shadow } => {
                self.policy = (parse_limits(&limits), is_shadow);
                self.server.set_policy(Some(parse_limits(&limits)), is_shadow);
            }
            Step::Except { exception, lasts_ms } => {
                let (exception, lasts_ms) = match &*exception {
                    "delete" => (None, None),
                    "blocked" => (Some(Exception::Blocked), lasts_ms.or(Some(1))),
                    "unlimited" => (Some(Exception::Unlimited), lasts_ms),
                    limits => (Some(Exception::Limits(parse_limits(limits))), lasts_ms),
                };
                let until_ms = lasts_ms.map(|ms| now_ms + ms);
                self.server.set_exception(0, exception.clone(), until_ms, None);
                if self.changes.set(exception, until_ms) {
                    self.align_periods();
                }
            }
            Step::Anchor { ago_s, zone } => {
                let anchor_time = ago_s.map(|ago_s| (now_ms / 1000 - ago_s) * 1000);
                let period = BillingPeriod {
                    anchor_time,
                    time_zone: zone.map(|zone| zone.parse().unwrap()),
                };
                self.server.set_exception(0, None, None, Some(period.clone()));
                if self.changes.billing_period != period {
                    self.changes.billing_period = period;
                    self.align_periods();
                }
            }
            Step::Grant { id, limit, amount, lasts_ms } => {
                let expires_ms = lasts_ms.map(|ms| now_ms + ms);
                self.change_grant(id, Some(NewGrant { limit: limit.into(), amount, expires_ms }))?;
            }
            Step::Revoke { id } => self.change_grant(id, None)?,
        }
        Ok(())
    }

    fn change_grant(&mut self, id: u8, new: Option<NewGrant>) -> Verdict {
        let (namespace, type_, identifier) = (namespace().id(), TYPE.into(), locate(0).1);
        let change = ChangeGrant {
            namespace,
            type_,
            identifier,
            id: id.to_string(),
            author: None,
            new: new.clone(),
        };
        let outcome = self.server.execute(None, Operation::ChangeGrant(change));
        let is_replay =
            if let Outcome::Grant { is_replay, .. } = outcome { Some(is_replay) } else { None };
        let known = self.accounts.iter_mut().find_map(|(name, account)| {
            Some((name, account.grants.iter().position(|grant| grant.id == id)?, account))
        });
        match (new, known) {
            (Some(new), Some((name, grant, account))) => {
                let is_same = *name == new.limit && account.grants[grant].amount == new.amount;
                prop_assert_eq!(is_replay, is_same.then_some(true));
            }
            (Some(new), None) => {
                let is_grantable =
                    |one: &Limit| one.period.is_some() && one.name.as_ref() == Some(&new.limit);
                let limit = self.terms().limits.into_iter().find(is_grantable);
                prop_assert_eq!(is_replay, limit.is_some().then_some(false));
                if let Some(limit) = limit {
                    self.account(&limit).grant(id, new.amount, new.expires_ms);
                }
            }
            (None, Some((_, grant, account))) => {
                prop_assert!(is_replay.is_some(), "{outcome:?}");
                account.end_grant(grant, "revoked", self.server.now_ms);
            }
            (None, None) => prop_assert_eq!(is_replay, None),
        }
        Ok(())
    }

    /// Lets time pass, and stops whenever a reservation or an exception ends.
    fn wait_until(&mut self, until_ms: u64) {
        while self.server.now_ms < until_ms {
            let due = self.reservations.iter().filter_map(|made| made.due_ms);
            let now_ms =
                due.chain(self.changes.timed.iter().map(|timed| timed.1)).fold(until_ms, u64::min);
            self.server.wait_until(now_ms);
            let terms = self.terms();
            for (account, limit) in self.accounts.values_mut().zip(&terms.limits) {
                account.wait_until(now_ms, limit, (!terms.is_unlimited).then_some(limit.requests));
            }
            self.changes.timed.take_if(|timed| timed.1 <= now_ms);
            for number in 0..self.reservations.len() {
                let made = &mut self.reservations[number];
                if made.due_ms != Some(now_ms) {
                    continue;
                }
                let is_final = std::mem::replace(&mut made.is_expired, true);
                made.due_ms = (!is_final).then_some(now_ms + GRACE_MS);
                match (made.on_expiry, is_final) {
                    (OnExpiry::Release, false) => self.bill(number, Some(&Cost::new(0)), false),
                    (OnExpiry::Charge, true) => self.bill(number, None, true),
                    _ => {}
                }
            }
        }
    }

    fn request(&mut self, kind: Kind, cost: Cost) -> Verdict {
        let (now_ms, number, terms) = (self.server.now_ms, self.reservations.len(), self.terms());
        let mut costs = terms.consult(&cost);
        let is_peek = matches!(kind, Kind::Check | Kind::Envoy(_)) && cost == Cost::new(0);
        let check = check_of(&Request { identifier: 0, config: None, cost });
        let operation = match kind {
            Kind::Check => Operation::Check(check),
            Kind::Charge => Operation::Charge(Charge { check, at_ms: None }),
            Kind::Late { ago_ms } => {
                Operation::Charge(Charge { check, at_ms: Some(now_ms - ago_ms) })
            }
            Kind::Envoy(mode) => Operation::Hit(GatewayChecks { checks: vec![check], mode }),
            Kind::Reserve { ttl_ms, on_expiry } => {
                let reserve = Some(Reserve { client: [0; 16], ttl_ms, on_expiry });
                Operation::CheckAll(CheckAll { checks: vec![check], reserve })
            }
        };
        let outcome = self.server.execute(None, operation);
        let [decision] = decisions(&outcome) else {
            return Err(TestCaseError::fail(format!("{outcome:?}")));
        };

        let mut full = costs.clone();
        full.retain(|(limit, cost)| {
            let is_exhausted = matches!((kind, cost), (Kind::Envoy(_), 0))
                && limit.metered
                && self.preview(limit).is_exhausted();
            !terms.is_unlimited && (is_exhausted || self.remaining(limit) < (*cost).max(1))
        });
        let is_charge = matches!(kind, Kind::Charge | Kind::Late { .. });
        let fits = is_charge || (full.is_empty() && !terms.is_blocked);
        let is_admitted = fits || terms.is_shadow;
        prop_assert_eq!(decision.limit_decision.allowed, is_admitted, "{:?}", decision);
        prop_assert_eq!(decision.would_deny, is_admitted && !fits);

        let is_stated = matches!(kind, Kind::Envoy(GatewayMode::StatedCost | GatewayMode::Report));
        let is_billed = is_admitted || kind == Kind::Envoy(GatewayMode::Report);
        for (limit, cost) in costs.iter().filter(|(limit, _)| limit.metered && is_stated && !fits) {
            let account = self.account(limit);
            if !is_billed && !terms.is_unlimited && (1..*cost).contains(&account.remaining()) {
                account.exhaust();
            }
        }
        let consulted = costs.clone();
        let counts_unmetered =
            (fits || is_stated) && !terms.is_unlimited && !matches!(kind, Kind::Late { .. });
        costs.retain(
            |(limit, _)| if limit.metered { is_billed && !is_peek } else { counts_unmetered },
        );
        for (limit, cost) in &costs {
            match (kind, limit.metered) {
                (Kind::Reserve { .. }, true) => {
                    self.account(limit).reserve(number, if fits { *cost } else { 0 })
                }
                (Kind::Late { ago_ms }, true) => {
                    self.account(limit).bill(now_ms - ago_ms, *cost, None)
                }
                (_, true) => self.account(limit).bill(now_ms, *cost, None),
                (Kind::Reserve { .. }, false) => {
                    self.unmetered.add(now_ms, (*cost).into(), Some(number))
                }
                (_, false) => self.unmetered.add(now_ms, (*cost).into(), None),
            }
        }
        if let (
            Kind::Reserve { on_expiry, .. },
            Outcome::CheckedAll { reservation: Some(new), .. },
        ) = (kind, &outcome)
        {
            let held = costs.iter().find(|(limit, _)| !limit.metered).map_or(0, |(_, cost)| *cost);
            let (id, due_ms) = (new.id, Some(new.expires_ms));
            self.reservations.push(KnownReservation {
                id,
                on_expiry,
                due_ms,
                made_ms: now_ms,
                is_expired: false,
                costs,
                held,
            });
        }
        // The rules do not say what these responses report as remaining.
        let is_unspecified =
            matches!((kind, fits), (Kind::Late { .. }, _) | (Kind::Envoy(_), false));
        if terms.is_blocked || terms.is_unlimited || decision.would_deny || is_unspecified {
            return Ok(());
        }
        for (limit, _) in &consulted {
            let named = decision.limits.iter().find(|(name, _)| *name == limit.name);
            let reported = named.map_or(decision.limit_decision, |(_, one)| *one);
            let balance = limit.period.map(|_| self.preview(limit).balance());
            prop_assert_eq!(
                (reported.remaining, reported.balance),
                (self.remaining(limit), balance),
                "{}",
                limit
            );
        }
        Ok(())
    }

    fn remaining(&self, limit: &Limit) -> u64 {
        match limit.metered {
            true => self.preview(limit).remaining(),
            false => limit
                .requests
                .saturating_sub(self.unmetered.count(self.server.now_ms).most.cast_unsigned()),
        }
    }

    fn settle(&mut self, back: usize, settlement: Settlement) -> Verdict {
        let Some(number) = self.reservations.len().checked_sub(back + 1) else { return Ok(()) };
        let made = &mut self.reservations[number];
        let cost = if let Settlement::Commit { cost } = &settlement {
            cost.clone()
        } else {
            Some(Cost::new(0))
        };
        let settle = Settle { namespace: namespace().id(), object: None, id: made.id, settlement };
        let outcome = self.server.execute(None, Operation::Settle(settle));
        if made.due_ms.take().is_some() {
            prop_assert!(matches!(outcome, Outcome::Settled(_)), "{outcome:?}");
            self.bill(number, cost.as_ref(), false);
        }
        Ok(())
    }

    /// Applies the actual cost of a reservation (rule 16).
    fn bill(&mut self, number: usize, cost: Option<&Cost>, is_unsettled: bool) {
        let now_ms = self.server.now_ms;
        for limit in self.terms().limits {
            let KnownReservation { made_ms, held, ref costs, .. } = self.reservations[number];
            let reserved =
                costs.iter().find(|(one, _)| one.name == limit.name).map(|(_, cost)| *cost);
            let applies =
                |cost: &&Cost| reserved.is_some() || (limit.metered && !cost.by_name.is_empty());
            match cost.filter(applies).and_then(|cost| find_cost(cost, &limit)).or(reserved) {
                Some(cost) if limit.metered => {
                    self.account(&limit).bill(made_ms, cost, Some(number))
                }
                // Without a commit, the unmetered count stays as it is.
                Some(_) if is_unsettled => {}
                Some(cost) => {
                    self.reservations[number].held -=
                        self.unmetered.settle(now_ms, number, cost).most.cast_unsigned();
                    self.unmetered.add(now_ms, cost.saturating_sub(held).into(), None);
                }
                None => {}
            }
        }
    }

    fn judge_usage_log(&mut self) -> Verdict {
        self.wait_until(self.server.now_ms + 48 * HOUR_MS);
        let ends = self
            .accounts
            .values()
            .flat_map(Account::write_statements)
            .map(|(period, _)| period.during.end);
        self.wait_until(ends.fold(self.server.now_ms, u64::max) + HOUR_MS);
        let mut logged = BTreeMap::<_, (Option<u64>, Figures)>::new();
        for row in self.server.rows.entries().values() {
            let entry: Value =
                serde_json::from_slice(EntryRecord::decode(row).unwrap().body).unwrap();
            let (details, is_statement) = (&entry["details"], entry["action"] == "statement");
            if !is_statement && entry["action"] != "correction" {
                continue;
            }
            let [start_ms, end_ms] =
                ["startTime", "endTime"].map(|name| details[name].as_u64().unwrap());
            let key = (details["limit"].as_str().unwrap().to_owned(), start_ms, end_ms);
            prop_assert_eq!(is_statement, !logged.contains_key(&key), "{}", entry);
            let (_, figures) =
                logged.entry(key).or_insert((details["allowance"].as_u64(), Figures::new()));
            let sums =
                ["admitted", "refunded", "total", "overage"].map(|name| (name, &details[name]));
            let parts = ["days", "credits"]
                .into_iter()
                .filter_map(|name| details[name].as_object())
                .flatten();
            for (name, amount) in parts.map(|(name, amount)| (name.as_str(), amount)).chain(sums) {
                *figures.entry(name.to_owned()).or_default() += amount.as_i64().unwrap_or(0);
            }
            figures.retain(|_, amount| *amount != 0);
        }
        for (name, account) in &self.accounts {
            for (period, mut figures) in account.write_statements() {
                let key = (name.clone(), period.during.start, period.during.end);
                let mut found = logged.remove(&key);
                let overage =
                    found.as_mut().and_then(|(_, all)| all.remove("overage")).unwrap_or(0);
                let bounds = period.bound_overage();
                prop_assert!(
                    bounds.contains(&overage),
                    "{key:?}: overage {overage}, and not {bounds:?}"
                );
                if period.is_late
                    && found.as_ref().is_some_and(|(_, all)| !all.contains_key("opening"))
                {
                    figures.retain(|name, _| name != "opening" && name != "closing");
                }
                prop_assert_eq!(
                    found,
                    Some((period.allowance, figures)),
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
