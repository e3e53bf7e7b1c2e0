//! Invariant: each customer's statements and balance match the requests that the cluster acknowledged.
//!
//! - Every acknowledged debit, commit and refund is billed once, in the billing period of the usage. So is an unsettled
//!   reservation that is charged on expiry. Nothing else is billed, except that a debit with an unknown outcome may be
//!   billed once.
//! - A cancelled debit is either refunded once or never billed, whichever of the two commands is applied first.
//! - A period's total is what the allowance and credits paid, plus the overage.
//! - Credits are conserved: each one is in the balance, has paid for usage, has an expiry entry, or was revoked.
//! - A customer whose grants are all revoked has no credits.
//! - Once all reservations have ended, the customer can spend the whole balance and the unused allowance, and on a
//!   soft plan the rest of the cap.
//! - Only commits, and debits that were sent before the cap was set, take the overage beyond the cap.
//!
//! These rules hold for any order of the requests, so the checks need no model of the state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::mem;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{Field, LimitDecision, Operation, Outcome};
use tallykeep_primitives::limit::OnExpiry;
use tallykeep_primitives::usage::{Action, Credits, Grant, Returned, UsageEntry};
use tallykeep_query::limits::usage::{self, Period, Query};
use tallykeep_query::{Filter, Scope, Walk};

use crate::customers::{self, CUSTOMERS, Customer};
use crate::environment::clock::MIDNIGHT_MS;
use crate::environment::host::{Host, Process};
use crate::environment::world::{World, lock};
use crate::invariants::liveness::RECOVERY_TIMEOUT;
use crate::invariants::reserved::StoredReservations;

pub const INVARIANT: &str = "bills match the acknowledged requests";

/// The billing situations that the simulation must cover. Each must occur in at least one run of the default seeds.
pub const REQUIRED_CASES: [&str; 26] = [
    "statements",
    "corrected-statements",
    "periods-using-credits",
    "periods-returning-credits",
    "periods-with-expired-credits",
    "periods-with-overage",
    "accounts-paying-with-expired-credits",
    "exactly-checked-accounts",
    "denials",
    "requests-before-switch",
    "cancellations-after-their-checks",
    "cancellations-overtaking-their-checks",
    "releases",
    "renewals",
    "abandoned-reservations",
    "charges-on-expiry",
    "failed-commits",
    "late-commits",
    "commits-before-period-end",
    "commits-across-period-end",
    "commits-after-period-end",
    "refunds-before-period-end",
    "refunds-across-period-end",
    "refunds-after-period-end",
    "refunds-to-expired-grants",
    "refunds-to-revoked-grants",
];

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The expected account of each customer, and the billing situations that the run has covered.
#[derive(Default)]
pub struct BillingRecords {
    accounts: BTreeMap<&'static str, ExpectedAccount>,
    /// The cap of all plans, once the cluster has acknowledged it.
    pub overage_cap: Option<u64>,
    /// How often each of the [`REQUIRED_CASES`] has occurred.
    pub cases: BTreeMap<String, u64>,
}

/// The total amounts in one customer's acknowledged requests. Each array has one element per billing period.
#[derive(Debug, Default)]
pub struct ExpectedAccount {
    granted: u64,
    revoked: u64,
    /// The ids of the grants that are not wholly revoked.
    pub unrevoked_grants: BTreeSet<String>,
    /// The total cost of the debits whose outcome is unknown.
    pub unknown_cost: u64,
    /// The total cost of the reservations that are charged on expiry, and that expired before their client received a
    /// response. They must be billed, but their period is unknown.
    pub undated_cost: u64,
    debited: [u64; 2],
    /// The part of `debited` that was sent before the cap was acknowledged.
    debited_without_cap: [u64; 2],
    committed: [u64; 2],
    refunded: [u64; 2],
    returned_credits: u64,
    /// The cancellations that have found a decision, by their unique author, until their refunds are in the other fields.
    pub cancellations: BTreeMap<String, CancelledDebit>,
    /// The charges that no client has started to refund.
    refundable: Vec<Charge>,
}

/// An acknowledged debit, reservation or commit.
#[derive(Clone, Copy, Debug)]
pub struct Charge {
    pub cost: u64,
    /// When the debit or the reservation was made, in ms since the Unix epoch on the cluster's clock.
    pub at_ms: u64,
}

/// A debit that was decided before its cancellation. Its client may not know the decision.
#[derive(Clone, Copy, Debug)]
pub struct CancelledDebit {
    pub cost: u64,
    pub is_allowed: Option<bool>,
    pub is_capped: bool,
}

impl BillingRecords {
    pub fn account(&mut self, customer: &Customer) -> &mut ExpectedAccount {
        self.accounts.entry(customer.name).or_default()
    }

    /// Counts an occurrence of one of the [`REQUIRED_CASES`].
    pub fn count(&mut self, case: &str) {
        self.count_if(case, true);
    }

    pub fn count_if(&mut self, case: &str, has_occurred: bool) {
        *self.cases.entry(case.to_owned()).or_default() += u64::from(has_occurred);
    }
}

impl ExpectedAccount {
    pub fn record_grant(&mut self, id: String, amount: u64) {
        self.granted += amount;
        self.unrevoked_grants.insert(id);
    }

    pub fn record_revocation(&mut self, grant: &Grant) {
        self.revoked += grant.removed;
        if grant.amount == 0 {
            self.unrevoked_grants.remove(&grant.id);
        }
    }

    pub fn record_debit(&mut self, charge: Charge, is_capped: bool) {
        if !is_capped {
            self.debited_without_cap[period_index(charge.at_ms)] += charge.cost;
        }
        self.debited[period_index(charge.at_ms)] += charge.cost;
        self.refundable.push(charge);
    }

    pub fn record_commit(&mut self, charge: Charge) {
        self.committed[period_index(charge.at_ms)] += charge.cost;
        self.refundable.push(charge);
    }

    /// Records a reservation that the cluster will commit. It is not refundable, because it is billed minutes later.
    pub fn record_charge_on_expiry(&mut self, charge: Charge) {
        self.committed[period_index(charge.at_ms)] += charge.cost;
    }

    pub fn record_refund(&mut self, charge: Charge, returned: Returned) {
        self.refunded[period_index(charge.at_ms)] += charge.cost;
        self.returned_credits += returned.credits;
        self.revoked += returned.revoked;
    }

    /// Records each cancelled debit that has a refund among the usage log's `refunds`, together with that refund.
    fn record_cancellations(&mut self, refunds: &[Action]) -> Result<(), String> {
        for (name, debit) in mem::take(&mut self.cancellations) {
            let mut own = refunds.iter().filter_map(|action| match action {
                Action::Refund { amount, returned, time, author: Some(author), .. }
                    if *author == name =>
                {
                    Some((Charge { cost: *amount, at_ms: *time }, *returned))
                }
                _ => None,
            });
            let refund = own.next();
            let is_allowed = debit.is_allowed.unwrap_or(refund.is_some());
            let cost = refund.map(|(charge, _)| charge.cost);
            expect_equal("a cancellation's refund", cost, is_allowed.then_some(debit.cost))?;
            expect_equal("the number of its further refunds", own.count(), 0)?;
            if let Some((charge, returned)) = refund {
                self.record_debit(charge, debit.is_capped);
                self.refundable.pop();
                self.record_refund(charge, returned);
            }
        }
        Ok(())
    }

    /// Removes and returns a random charge that has not been refunded.
    pub fn take_refundable(&mut self, rng: &mut StdRng) -> Option<Charge> {
        if self.refundable.is_empty() {
            return None;
        }
        let index = rng.random_range(0..self.refundable.len());
        Some(self.refundable.swap_remove(index))
    }
}

/// Returns 0 for a time in the first billing period, and 1 for the second. There is no third period, because injected
/// clock jumps are shorter than a day.
fn period_index(at_ms: u64) -> usize {
    usize::from(at_ms >= MIDNIGHT_MS)
}

/// Checks all customers. Call this when the cluster's clock is correct and all reservations have ended.
///
/// # Errors
/// If a statement is missing, or if a statement or a balance is wrong.
pub async fn check(world: &World, hosts: &[Host]) -> Result<(), String> {
    let process = hosts.iter().find_map(Host::process).ok_or("no node is running")?;
    for customer in &CUSTOMERS {
        let periods = wait_for_statement(&process, customer).await?;
        let available = read_available(&process, customer).await?;
        let expiries = read_actions(&process, customer, "expiry").await?.into_iter();
        let expired = expiries
            .map(|it| if let Action::Expiry { amount, .. } = it { amount } else { 0 })
            .sum();
        let refunds = read_actions(&process, customer, "refund").await?;

        let mut records = lock(&world.billing);
        let cap = records.overage_cap;
        let expected = records.account(customer);
        expected.record_cancellations(&refunds)?;
        let describe = |error| format!("{}: {error}\n{expected:?}\n{periods:?}", customer.name);
        check_usage(customer, cap, expected, &periods).map_err(describe)?;
        let credits = sum_credits(&periods).map_err(describe)?;
        check_credits(expected, &periods, credits, expired).map_err(describe)?;
        check_balance(customer, cap, credits.closing, &periods, available).map_err(describe)?;

        let is_exact = expected.unknown_cost == 0;
        let has_drawn_expired = credits.returned > expected.returned_credits;
        records.count_if("accounts-paying-with-expired-credits", has_drawn_expired);
        records.count_if("exactly-checked-accounts", is_exact);
        for Period { statement, entries, .. } in &periods {
            let credits = statement.credits.unwrap_or_default();
            records.count_if("statements", !entries.is_empty());
            records.count_if("corrected-statements", entries.len() > 1);
            records.count_if("periods-using-credits", credits.used > 0);
            records.count_if("periods-returning-credits", credits.returned > 0);
            records.count_if("periods-with-expired-credits", credits.expired > 0);
            records.count_if("periods-with-overage", statement.overage > 0);
        }
    }
    Ok(())
}

/// Checks the usage of each billing period, including later corrections, against the acknowledged requests.
fn check_usage(
    customer: &Customer,
    cap: Option<u64>,
    expected: &ExpectedAccount,
    periods: &[Period],
) -> Result<(), String> {
    expect_equal("the first period's end", periods[0].statement.end_time, MIDNIGHT_MS)?;
    let mut unacknowledged = 0_u64;
    for (index, plan) in customer.plans.iter().enumerate() {
        let acknowledged = expected.debited[index] + expected.committed[index];
        let Some(Period { statement, .. }) = periods.get(index) else {
            expect_equal("the usage of the unlisted period", 0, acknowledged)?;
            continue;
        };
        expect_equal("the period's index", period_index(statement.start_time), index)?;
        if statement.admitted < acknowledged {
            return Err(format!("period {index} bills less than the acknowledged {acknowledged}"));
        }
        unacknowledged += statement.admitted - acknowledged;

        let total = statement.admitted - expected.refunded[index];
        expect_equal("the refunded cost", statement.refunded, expected.refunded[index])?;
        expect_equal("the total", statement.total, total.cast_signed())?;
        expect_equal("the allowance", statement.allowance, plan.allowance)?;
        expect_equal("the plan", statement.plan.as_deref(), Some(plan.name))?;

        let included = total.min(plan.allowance).cast_signed();
        let paid = statement.paid_by_allowance + statement.paid_by_credits + statement.overage;
        expect_equal("the used allowance", statement.paid_by_allowance, included)?;
        expect_equal("the sum of the total's parts", paid, statement.total)?;

        let mut overage_max = total.saturating_sub(plan.allowance);
        let committed = expected.committed[index] + expected.undated_cost;
        if !plan.is_soft {
            // Under a hard limit, only the commit of a reservation can cause overage. A debit would be denied instead.
            overage_max = overage_max.min(committed);
        } else if let Some(cap) = cap {
            let without_cap = expected.debited_without_cap[index] + expected.unknown_cost;
            overage_max = overage_max.min(cap.max(without_cap) + committed);
        }
        if !(0..=overage_max.cast_signed()).contains(&statement.overage) {
            return Err(format!("the overage of period {index} is outside 0..={overage_max}"));
        }
    }
    let Some(unacknowledged) = unacknowledged.checked_sub(expected.undated_cost) else {
        return Err("a reservation was not charged on expiry".to_owned());
    };
    if unacknowledged > expected.unknown_cost {
        return Err(format!("a cost of {unacknowledged} was billed but never acknowledged"));
    }
    if periods.len() > customer.plans.len() {
        return Err("more than two periods are listed".to_owned());
    }
    Ok(())
}

/// Checks that each statement's credits reconcile and continue those of the previous one. Returns their sums.
fn sum_credits(periods: &[Period]) -> Result<Credits, String> {
    let mut sums = Credits::default();
    for period in periods {
        let credits = period.statement.credits.unwrap_or_default();
        expect_equal("the opening balance", credits.opening, sums.closing)?;
        let supplied = credits.opening + credits.granted + credits.returned;
        let removed = credits.used + credits.expired + credits.revoked;
        expect_equal(
            "the sum of removed and closing credits",
            removed + credits.closing,
            supplied,
        )?;
        sums.add_changes(credits);
    }
    Ok(sums)
}

/// Checks that `sums`, the credits of all statements, account for every credit. `expired` is the total of the expiry
/// entries.
fn check_credits(
    expected: &ExpectedAccount,
    periods: &[Period],
    sums: Credits,
    expired: u64,
) -> Result<(), String> {
    let paid: i64 = periods.iter().map(|period| period.statement.paid_by_credits).sum();
    let refunded = expected.returned_credits;
    expect_equal("the sum of granted credits", sums.granted, expected.granted)?;
    expect_equal("the sum of used credits", sums.used, paid.cast_unsigned() + refunded)?;
    expect_equal("the sum of expired credits", sums.expired, expired)?;
    expect_equal("the sum of revoked credits", sums.revoked, expected.revoked)?;

    // Apart from refunds, only a commit returns credits: those that expired during its job.
    let returned = refunded..=refunded + expired.min(expected.committed.iter().sum());
    if !returned.contains(&sums.returned) {
        return Err(format!("the sum of returned credits is outside {returned:?}"));
    }
    if expected.unrevoked_grants.is_empty() {
        expect_equal("the balance after revoking all grants", sums.closing, 0)?;
    }
    Ok(())
}

/// Checks that the whole balance, the unused allowance and the rest of the cap are available to spend. This detects
/// reserved costs that were never released.
fn check_balance(
    customer: &Customer,
    cap: Option<u64>,
    balance: u64,
    periods: &[Period],
    available: LimitDecision,
) -> Result<(), String> {
    let current_total = periods.get(1).map_or(0, |period| period.statement.total.cast_unsigned());
    let unused_allowance = customer.plans[1].allowance.saturating_sub(current_total);
    let overage = periods.get(1).map_or(0, |period| period.statement.overage.cast_unsigned());
    let cap = cap.filter(|_| customer.plans[1].is_soft);
    let rest_of_cap = cap.map_or(0, |cap| cap.saturating_sub(overage));
    let reported = available.overage.map(|overage| (overage.cap, overage.used));
    expect_equal("the cap with its overage", reported, cap.map(|cap| (cap, overage)))?;
    expect_equal("the balance", available.balance, Some(balance))?;
    expect_equal(
        "the remaining amount",
        available.remaining,
        balance + unused_allowance + rest_of_cap,
    )
}

fn expect_equal<T: Debug + PartialEq>(name: &str, actual: T, expected: T) -> Result<(), String> {
    if actual != expected {
        return Err(format!("{name} is {actual:?}, but should be {expected:?}"));
    }
    Ok(())
}

/// Waits until the only stored reservations of customers are those that were released on expiry. The others are billed by
/// then.
///
/// # Errors
/// If that takes longer than [`RECOVERY_TIMEOUT`].
pub async fn wait_for_removal_of_reservations(hosts: &[Host]) -> Result<(), String> {
    let process = hosts.iter().find_map(Host::process).ok_or("no node is running")?;
    let namespace = customers::namespace().id();
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while Instant::now() < deadline {
        let stored =
            StoredReservations::read(process.node.state()).map_err(|error| error.to_string())?;
        let mut own = stored.reservations.values().filter(|record| record.namespace == namespace);
        if own.all(|it| it.open.as_ref().is_some_and(|open| open.on_expiry == OnExpiry::Release)) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    Err("a reservation is never removed".to_owned())
}

/// Reads the customer's entries with this action from the usage logs.
async fn read_actions(
    process: &Process,
    customer: &Customer,
    action: &str,
) -> Result<Vec<Action>, String> {
    let snapshot = process.node.reads().snapshot().await.map_err(|error| error.message)?;
    let filter = Filter::default().with(Field::UserId, customer.name).with(Field::Action, action);
    let mut walk = Walk::new(&Scope::Namespace(usage_log::NAMESPACE), filter);
    let mut actions = Vec::new();
    while let Some(chunk) = walk.next_chunk(&*snapshot).map_err(|error| error.to_string())? {
        for found in chunk {
            actions.push(UsageEntry::parse(&found.text).ok_or("a usage entry is invalid")?.action);
        }
    }
    Ok(actions)
}

/// Waits until the customer's first statement is in the usage log. Returns the customer's billing periods, oldest
/// first.
async fn wait_for_statement(process: &Process, customer: &Customer) -> Result<Vec<Period>, String> {
    let query = Query {
        namespace: customers::namespace().id(),
        type_: Some(customers::POLICY.to_owned()),
        identifier: Some(customer.name.to_owned()),
        last_ms: 0..=u64::MAX,
        last_day: 0..=u32::MAX,
        is_open: None,
        identifier_prefix: String::new(),
        percent_min: None,
    };
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while Instant::now() < deadline {
        let read = process.node.reads().time_and_snapshot_source().await;
        let (now_ms, source) = read.map_err(|error| error.message)?;
        let page = usage::page((&*source, process.node.state(), now_ms), &query, 10, None);
        let (mut periods, _) = page.map_err(|error| error.to_string())?;
        periods.sort_by_key(|period| period.statement.start_time);
        if periods.first().is_some_and(|period| !period.entries.is_empty()) {
            return Ok(periods);
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(format!("{} has no statement for the first period", customer.name))
}

/// Sends a zero-cost check to read the customer's balance and remaining limit.
pub async fn read_available(
    process: &Process,
    customer: &Customer,
) -> Result<LimitDecision, String> {
    let result = process.proposer.execute(None, Operation::Check(customer.check(0))).await;
    let outcome = result.map_err(|error| error.message)?.outcome;
    let Outcome::Checked(decision) = outcome else {
        return Err(format!("a check returned {outcome:?}"));
    };
    // The decision's top-level fields ignore soft limits, so prefer the entry in the per-limit list.
    Ok(decision.limits.first().map_or(decision.limit_decision, |(_, limit)| *limit))
}
