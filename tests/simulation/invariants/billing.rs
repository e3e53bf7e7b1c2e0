//! Invariant: each customer's statements and balance match the requests that the cluster acknowledged.
//!
//! - Every acknowledged debit, commit and refund is billed once, in the billing period of the usage. Nothing else is
//!   billed, except that a debit with an unknown outcome may be billed once.
//! - Credits are conserved: the balance equals the granted credits minus the usage that was paid with credits.
//! - Once all reservations have ended, the customer can spend the whole balance and the unused allowance.
//!
//! These rules hold for any order of the requests, so the checks need no model of the state machine.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use tallykeep_machine::{LimitDecision, Outcome};
use tallykeep_query::limits::usage::{self, Period, Query};

use crate::customers::{self, CUSTOMERS, Customer};
use crate::environment::clock::MIDNIGHT_MS;
use crate::environment::host::{Host, Process};
use crate::environment::world::{World, lock};
use crate::invariants::liveness::RECOVERY_TIMEOUT;

pub const INVARIANT: &str = "bills match the acknowledged requests";

/// The billing situations that the simulation must cover. Each must occur in at least one run of the default seeds.
pub const REQUIRED_CASES: [&str; 15] = [
    "statements",
    "corrected-statements",
    "periods-using-credits",
    "periods-returning-credits",
    "periods-with-overage",
    "exactly-checked-accounts",
    "denials",
    "releases",
    "abandoned-reservations",
    "commits-before-period-end",
    "commits-across-period-end",
    "commits-after-period-end",
    "refunds-before-period-end",
    "refunds-across-period-end",
    "refunds-after-period-end",
];

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The expected account of each customer, and the billing situations that the run has covered.
#[derive(Default)]
pub struct BillingRecords {
    accounts: BTreeMap<&'static str, ExpectedAccount>,
    /// How often each of the [`REQUIRED_CASES`] has occurred.
    pub cases: BTreeMap<String, u64>,
}

/// The total amounts in one customer's acknowledged requests. Each array has one element per billing period.
#[derive(Debug, Default)]
pub struct ExpectedAccount {
    pub granted: u64,
    /// The total cost of the debits whose outcome is unknown.
    pub unknown_cost: u64,
    debited: [u64; 2],
    committed: [u64; 2],
    refunded: [u64; 2],
    returned_credits: u64,
    /// The charges that no client has started to refund.
    refundable: Vec<Charge>,
}

/// An acknowledged debit or commit.
#[derive(Clone, Copy, Debug)]
pub struct Charge {
    pub cost: u64,
    /// When the debit or the reservation was made, in ms since the Unix epoch on the cluster's clock.
    pub at_ms: u64,
}

impl BillingRecords {
    pub fn account(&mut self, customer: &Customer) -> &mut ExpectedAccount {
        self.accounts.entry(customer.name).or_default()
    }

    /// Counts an occurrence of one of the [`REQUIRED_CASES`].
    pub fn count(&mut self, case: &str) {
        self.count_if(case, true);
    }

    fn count_if(&mut self, case: &str, has_occurred: bool) {
        *self.cases.entry(case.to_owned()).or_default() += u64::from(has_occurred);
    }
}

impl ExpectedAccount {
    pub fn record_debit(&mut self, charge: Charge) {
        self.debited[period_index(charge.at_ms)] += charge.cost;
        self.refundable.push(charge);
    }

    pub fn record_commit(&mut self, charge: Charge) {
        self.committed[period_index(charge.at_ms)] += charge.cost;
        self.refundable.push(charge);
    }

    pub fn record_refund(&mut self, charge: Charge, returned_credits: u64) {
        self.refunded[period_index(charge.at_ms)] += charge.cost;
        self.returned_credits += returned_credits;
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

        let mut records = lock(&world.billing);
        let expected = records.account(customer);
        let describe = |error| format!("{}: {error}\n{expected:?}\n{periods:?}", customer.name);
        check_usage(customer, expected, &periods).map_err(describe)?;
        check_credits(expected, &periods).map_err(describe)?;
        check_balance(customer, expected, &periods, available).map_err(describe)?;

        let is_exact = expected.unknown_cost == 0;
        records.count_if("exactly-checked-accounts", is_exact);
        for Period { statement, entries, .. } in &periods {
            let credits = statement.credits.unwrap_or_default();
            records.count_if("statements", !entries.is_empty());
            records.count_if("corrected-statements", entries.len() > 1);
            records.count_if("periods-using-credits", credits.used > 0);
            records.count_if("periods-returning-credits", credits.returned > 0);
            records.count_if("periods-with-overage", statement.overage > 0);
        }
    }
    Ok(())
}

/// Checks the usage of each billing period, including later corrections, against the acknowledged requests.
fn check_usage(
    customer: &Customer,
    expected: &ExpectedAccount,
    periods: &[Period],
) -> Result<(), String> {
    expect_equal("the first period's end", periods[0].statement.end_time, MIDNIGHT_MS)?;
    let mut unacknowledged = 0;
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

        let mut overage_max = total.saturating_sub(plan.allowance);
        if !plan.is_soft {
            // Under a hard limit, only the commit of a reservation can cause overage. A debit would be denied instead.
            overage_max = overage_max.min(expected.committed[index]);
        }
        if !(0..=overage_max.cast_signed()).contains(&statement.overage) {
            return Err(format!("the overage of period {index} is outside 0..={overage_max}"));
        }
    }
    if unacknowledged > expected.unknown_cost {
        return Err(format!("a cost of {unacknowledged} was billed but never acknowledged"));
    }
    if periods.len() > customer.plans.len() {
        return Err("more than two periods are listed".to_owned());
    }
    Ok(())
}

/// Checks that the statements account for every credit, from the first grant to the final balance.
fn check_credits(expected: &ExpectedAccount, periods: &[Period]) -> Result<(), String> {
    let mut balance = 0;
    let mut granted = 0;
    let mut returned = 0;
    for period in periods {
        let credits = period.statement.credits.unwrap_or_default();
        expect_equal("the opening balance", credits.opening, balance)?;
        // The clients' grants never expire and are never revoked, so every credit is either spent or still in the
        // balance.
        let supplied = credits.opening + credits.granted + credits.returned;
        expect_equal(
            "the sum of used and closing credits",
            credits.used + credits.closing,
            supplied,
        )?;
        balance = credits.closing;
        granted += credits.granted;
        returned += credits.returned;
    }
    expect_equal("the sum of granted credits", granted, expected.granted)?;
    expect_equal("the sum of returned credits", returned, expected.returned_credits)?;
    expect_equal("the closing balance", balance, expected_balance(expected, periods)?)
}

/// Checks that the whole balance and the unused allowance are available to spend. This detects reserved costs that were
/// never released.
fn check_balance(
    customer: &Customer,
    expected: &ExpectedAccount,
    periods: &[Period],
    available: LimitDecision,
) -> Result<(), String> {
    let balance = expected_balance(expected, periods)?;
    let current_total = periods.get(1).map_or(0, |period| period.statement.total.cast_unsigned());
    let unused_allowance = customer.plans[1].allowance.saturating_sub(current_total);
    expect_equal("the balance", available.balance, Some(balance))?;
    expect_equal("the remaining amount", available.remaining, balance + unused_allowance)
}

/// Returns the granted credits minus the spent credits. The spent credits are computed from the statements, so verify
/// the statements with [`check_usage`] first.
fn expected_balance(expected: &ExpectedAccount, periods: &[Period]) -> Result<u64, String> {
    let mut spent = 0;
    for Period { statement, .. } in periods {
        let beyond_allowance = statement.total.cast_unsigned().saturating_sub(statement.allowance);
        spent += beyond_allowance - statement.overage.cast_unsigned();
    }
    let balance = expected.granted.checked_sub(spent);
    balance.ok_or_else(|| format!("{spent} credits were spent, which is more than was granted"))
}

fn expect_equal<T: Debug + PartialEq>(name: &str, actual: T, expected: T) -> Result<(), String> {
    if actual != expected {
        return Err(format!("{name} is {actual:?}, but should be {expected:?}"));
    }
    Ok(())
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
async fn read_available(process: &Process, customer: &Customer) -> Result<LimitDecision, String> {
    let result = process.proposer.check(None, customer.check(0)).await;
    let outcome = result.map_err(|error| error.message)?.outcome;
    let Outcome::Checked(decision) = outcome else {
        return Err(format!("a check returned {outcome:?}"));
    };
    // The decision's top-level fields ignore soft limits, so prefer the entry in the per-limit list.
    Ok(decision.limits.first().map_or(decision.limit_decision, |(_, limit)| *limit))
}
