//! Billing clients. They grant and revoke credits, debit, reserve and refund for a few shared customers, and record what
//! the cluster acknowledged. `invariants/billing.rs` compares those records with the statements and balances.
//!
//! Billing periods end at midnight, and each run starts twelve seconds before midnight. The first billing period
//! therefore usually ends while faults are being injected.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use tallykeep_machine::format::{RESERVATION_KEPT_MS, RESERVATION_LATE_MS};
use tallykeep_machine::{
    ChangeGrant, Check, CheckAll, CheckLimits, Command, GrantAction, IdempotencyKey, Namespace,
    NewGrant, NewReservation, Operation, Outcome, Refund, RefundScope, Rejection, Reserve, SetPlan,
    SetPolicy, SetTerms, Settle, Settlement,
};
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::error::Code;
use tallykeep_primitives::limit::{Limit, OnExpiry};
use tallykeep_primitives::terms::{LimitChange, OverageCap};

use crate::clients::classify_error;
use crate::environment::clock::MIDNIGHT_MS;
use crate::environment::host::Host;
use crate::environment::world::{World, lock};
use crate::history::Response;
use crate::invariants::billing::{self, Charge};
use crate::invariants::liveness::RECOVERY_TIMEOUT;
use crate::invariants::versions::{self, Switch};

mod cancellations;

pub const POLICY: &str = "models";
const LIMIT: &str = "tokens";
const CLIENTS: u64 = 3;
/// The longest pause between two actions of a client.
const THINK_MS_MAX: u64 = 1_200;
const COST_MAX: u64 = 20;
const RESERVATION_TTL_MS: u64 = 1_000;
/// The longest time between a reservation and its settlement. It exceeds `RESERVATION_TTL_MS`, so some reservations are
/// committed after they have expired.
const JOB_MS_MAX: u64 = 1_500;
/// The longest lifetime of a grant that expires. It is short, so that some grants expire during a job.
const GRANT_TTL_MS_MAX: u64 = 4_000;
/// The number of each customer's charges that are refunded after all grants have been revoked.
const FINAL_REFUNDS: u64 = 3;
/// The lifetime of the clients' idempotency keys. Setting a lifetime makes the cluster remember denials too, so a retry
/// always returns the original outcome.
const KEY_TTL_MS: u64 = 3_600_000;
const RETRY_DELAY: Duration = Duration::from_millis(200);
const NO_RESPONSE: &str = "a billing request gets no response";

/// A subscription plan. `allowance` is the usage included in each billing period. It is small, so that customers
/// usually exhaust it and then spend prepaid credits.
pub struct BillingPlan {
    pub name: &'static str,
    pub allowance: u64,
    /// Whether requests are still allowed after the allowance and the credits are used up.
    pub is_soft: bool,
}

const PREPAID: BillingPlan = BillingPlan { name: "prepaid", allowance: 0, is_soft: false };
const BASIC: BillingPlan = BillingPlan { name: "basic", allowance: 25, is_soft: false };
const POSTPAID: BillingPlan = BillingPlan { name: "postpaid", allowance: 15, is_soft: true };
static PLANS: [BillingPlan; 3] = [PREPAID, BASIC, POSTPAID];

impl BillingPlan {
    /// Builds the operation that stores this plan.
    fn store(&self, overage_cap: Option<u64>) -> Operation {
        let change = LimitChange {
            requests: Some(self.allowance),
            soft: Some(self.is_soft),
            overage: overage_cap.map(|cap| OverageCap(Some(cap))),
            ..LimitChange::default()
        };
        Operation::SetPlan(SetPlan {
            namespace: namespace().id(),
            type_: POLICY.to_owned(),
            name: self.name.to_owned(),
            limits: Some(BTreeMap::from([(LIMIT.to_owned(), change)])),
            author: None,
        })
    }
}

pub struct Customer {
    pub name: &'static str,
    /// The customer's plans in the first and in the second billing period.
    pub plans: [BillingPlan; 2],
}

pub static CUSTOMERS: [Customer; 3] = [
    Customer { name: "acme", plans: [PREPAID, PREPAID] },
    Customer { name: "globex", plans: [BASIC, POSTPAID] },
    Customer { name: "initech", plans: [POSTPAID, BASIC] },
];

pub fn namespace() -> Namespace {
    Namespace::new("simulation-Billing")
}

impl Customer {
    /// Builds a check that debits `cost` from this customer.
    pub fn check(&self, cost: u64) -> Check {
        Check {
            object: namespace().object(self.name),
            identifier: self.name.to_owned(),
            cost: Cost::new(cost),
            limits: CheckLimits::Policy(POLICY.to_owned()),
            entry: None,
        }
    }

    fn change_grant(&self, id: &str, action: GrantAction) -> Operation {
        Operation::ChangeGrant(ChangeGrant {
            namespace: namespace().id(),
            type_: POLICY.to_owned(),
            identifier: self.name.to_owned(),
            id: id.to_owned(),
            author: None,
            action,
        })
    }
}

/// Returns a cost that names the limit.
fn named_cost(amount: u64) -> Cost {
    Cost { by_name: BTreeMap::from([(LIMIT.to_owned(), amount)]), ..Cost::default() }
}

/// The running billing clients.
pub struct BillingClients {
    /// The client that acts before and after the faults.
    operator: Client,
    /// Each task returns its client's late jobs.
    tasks: JoinSet<Vec<Job>>,
    stop: Arc<AtomicBool>,
}

impl BillingClients {
    /// Signs up the customers and starts the clients. Call this before the first fault.
    pub async fn start(world: &Arc<World>, hosts: &Arc<Vec<Host>>) -> Self {
        // Avoid `World::fork_rng` here. It advances the shared generator, which would change the faults of every seed.
        let mut rng = StdRng::seed_from_u64(!world.seed);
        let mut new_client = || Client {
            world: world.clone(),
            hosts: hosts.clone(),
            rng: StdRng::from_rng(&mut rng),
            late_jobs: Vec::new(),
        };
        let mut operator = new_client();
        operator.sign_up_customers().await;

        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for _ in 0..CLIENTS {
            tasks.spawn(new_client().run(stop.clone()));
        }
        if world.plan.has_upgrade {
            let mut seller = new_client();
            tasks.spawn(async move {
                seller.cap_plans().await;
                seller.remove_own_cap().await;
                seller.check_own_limit().await;
                Vec::new()
            });
        }
        tasks.spawn(new_client().abandon_debits(stop.clone()));
        Self { operator, tasks, stop }
    }

    /// Lets each client finish its current action, and stops it. Call this after the last fault.
    ///
    /// # Errors
    /// If a client is still retrying after [`RECOVERY_TIMEOUT`].
    pub async fn stop(&mut self) -> Result<(), String> {
        self.stop.store(true, Ordering::Relaxed);
        let stopped = timeout(RECOVERY_TIMEOUT, mem::take(&mut self.tasks).join_all()).await;
        self.operator.late_jobs = stopped.map_err(|_| NO_RESPONSE)?.concat();
        // Wait until the abandoned reservations have expired, and a tick has released their holds.
        sleep(Duration::from_millis(3 * RESERVATION_TTL_MS)).await;
        Ok(())
    }

    /// Commits the late jobs, and then revokes all grants. Checks the bills after each step. Call this last, when the
    /// cluster's clock is correct, because it skips several minutes.
    ///
    /// # Errors
    /// If a request gets no response, or a bill is wrong.
    pub async fn finish(self) -> Result<(), String> {
        let mut operator = self.operator;
        let (world, hosts) = (operator.world.clone(), operator.hosts.clone());
        world.skip_time(&hosts, Duration::from_millis(RESERVATION_KEPT_MS + RESERVATION_LATE_MS));
        billing::wait_for_removal_of_reservations(&hosts).await?;

        timeout(RECOVERY_TIMEOUT, operator.commit_late_jobs()).await.map_err(|_| NO_RESPONSE)?;
        billing::check(&world, &hosts).await?;
        timeout(RECOVERY_TIMEOUT, operator.close_accounts()).await.map_err(|_| NO_RESPONSE)?;
        if world.plan.has_upgrade {
            timeout(RECOVERY_TIMEOUT, operator.spend_up_to_cap())
                .await
                .map_err(|_| NO_RESPONSE)??;
        }
        billing::check(&world, &hosts).await
    }
}

/// Work for which the cluster has acknowledged a reservation.
#[derive(Clone)]
struct Job {
    customer: &'static Customer,
    reservation: NewReservation,
    /// The reserved cost, and the time of the reservation, which determines the billing period.
    estimate: Charge,
}

struct Client {
    world: Arc<World>,
    hosts: Arc<Vec<Host>>,
    rng: StdRng,
    /// The jobs to commit at the end of the run, more than five minutes after their reservations have expired.
    late_jobs: Vec<Job>,
}

impl Client {
    /// Stores the policy and its plans, and gives each customer a plan and an initial grant of credits.
    async fn sign_up_customers(&mut self) {
        let namespace = namespace().id();
        let limit: Limit = format!("{LIMIT}=0/day,metered").parse().expect("the limit is valid");
        let mut operations = vec![Operation::SetPolicy(SetPolicy {
            namespace,
            type_: POLICY.to_owned(),
            limits: Some(limit.into()),
            revision: None,
            confirm: false,
            author: None,
        })];
        operations.extend(PLANS.iter().map(|plan| plan.store(None)));
        for customer in &CUSTOMERS {
            let terms = json!({
                "type": POLICY,
                "identifier": customer.name,
                "plan": customer.plans[0].name,
                "pendingPlan": {"plan": customer.plans[1].name},
            });
            let change = serde_json::from_value(terms).expect("the terms are valid");
            let set_terms = SetTerms { namespace, change, author: None };
            operations.push(Operation::SetTerms(Box::new(set_terms)));
        }
        for operation in operations {
            let outcome = self.send_until_resolved(operation).await;
            if matches!(outcome, Outcome::Rejected(_)) {
                self.report_unexpected("a sign-up", &outcome);
            }
        }
        for customer in &CUSTOMERS {
            self.grant(customer, None).await;
        }
    }

    async fn run(mut self, stop: Arc<AtomicBool>) -> Vec<Job> {
        while !stop.load(Ordering::Relaxed) {
            let customer = &CUSTOMERS[self.rng.random_range(0..CUSTOMERS.len())];
            match self.rng.random_range(0..100) {
                0..8 => self.grant(customer, None).await,
                8..20 => {
                    let ttl_ms = self.rng.random_range(1..=GRANT_TTL_MS_MAX);
                    self.grant(customer, Some(self.world.true_ms() + ttl_ms)).await;
                }
                20..24 => self.revoke_random_grant(customer).await,
                24..52 => self.debit(customer).await,
                52..85 => self.run_job(customer).await,
                _ => self.refund(customer).await,
            }
            sleep(Duration::from_millis(self.rng.random_range(0..=THINK_MS_MAX))).await;
        }
        self.late_jobs
    }

    /// Adds a cap to all plans, including the hard ones, on which it must have no effect.
    async fn cap_plans(&mut self) {
        let cap = self.rng.random_range(0..=3 * COST_MAX);
        for plan in &PLANS {
            let outcome = self.send_until_resolved(plan.store(Some(cap))).await;
            if matches!(outcome, Outcome::Rejected(_)) {
                self.report_unexpected("a cap", &outcome);
            }
        }
        lock(&self.world.billing).overage_cap = Some(cap);
    }

    /// Removes a customer's own cap, which must leave the cap of its plan in place.
    async fn remove_own_cap(&mut self) {
        let terms = json!({"type": POLICY, "identifier": CUSTOMERS[1].name, "removeCaps": [LIMIT]});
        let change = serde_json::from_value(terms).expect("the terms are valid");
        let set_terms = SetTerms { namespace: namespace().id(), change, author: None };
        let outcome = self.send_until_resolved(Operation::SetTerms(Box::new(set_terms))).await;
        if matches!(outcome, Outcome::Rejected(_)) {
            self.report_unexpected("the removal of a cap", &outcome);
        }
    }

    /// Sends a check with its own limit under the metered policy, which must reject it. The request needs the newest version,
    /// so it is retried throughout the upgrade.
    async fn check_own_limit(&mut self) {
        let limit: Limit = "5/1h".parse().expect("the limit is valid");
        let limits = CheckLimits::Strict(limit.into(), Some(POLICY.to_owned()));
        let check = Check { limits, ..CUSTOMERS[1].check(1) };
        let outcome = self.send_until_resolved(Operation::Check(check)).await;
        if outcome != Outcome::Rejected(Rejection::MeteredPolicy) {
            self.report_unexpected("a check with its own limit", &outcome);
        }
        if *lock(&self.world.switch) != Switch::Proposed {
            let details = "a strict check is decided before the switch".to_owned();
            self.world.violate(versions::INVARIANT, details);
        }
    }

    /// Checks that each customer can spend the remaining amount, and no more.
    async fn spend_up_to_cap(&mut self) -> Result<(), String> {
        let process = self.hosts.iter().find_map(Host::process).ok_or("no node is running")?;
        for customer in &CUSTOMERS {
            let remaining = billing::read_available(&process, customer).await?.remaining;
            for cost in [remaining + 1, remaining].into_iter().filter(|cost| *cost > 0) {
                let outcome =
                    self.send_until_resolved(Operation::Check(customer.check(cost))).await;
                let is_covered = cost <= remaining;
                let at_ms = match outcome {
                    Outcome::Checked(decision) if decision.limit_decision.allowed == is_covered => {
                        decision.now_ms
                    }
                    other => {
                        return Err(format!(
                            "a debit of {cost} out of {remaining} returned {other:?}"
                        ));
                    }
                };
                if is_covered {
                    lock(&self.world.billing)
                        .account(customer)
                        .record_debit(Charge { cost, at_ms }, true);
                }
            }
        }
        Ok(())
    }

    async fn commit_late_jobs(&mut self) {
        for job in mem::take(&mut self.late_jobs) {
            self.commit(&job).await;
            lock(&self.world.billing).count("late-commits");
        }
    }

    /// Revokes all grants, and then refunds some charges, which must not bring any credits back.
    async fn close_accounts(&mut self) {
        for customer in &CUSTOMERS {
            let ids = lock(&self.world.billing).account(customer).unrevoked_grants.clone();
            for id in ids {
                self.revoke(customer, &id, 0).await;
            }
            for _ in 0..FINAL_REFUNDS {
                self.refund(customer).await;
            }
        }
    }

    async fn grant(&mut self, customer: &Customer, expires_ms: Option<u64>) {
        let amount = self.rng.random_range(COST_MAX..=2 * COST_MAX);
        let id = format!("payment-{}", self.rng.random::<u64>());
        let action = GrantAction::Create(NewGrant { limit: LIMIT.to_owned(), amount, expires_ms });
        match self.send_until_resolved(customer.change_grant(&id, action)).await {
            Outcome::Grant { .. } => {
                lock(&self.world.billing).account(customer).record_grant(id, amount);
            }
            // The request was delayed, or the cluster's clock is ahead.
            Outcome::Rejected(Rejection::GrantExpired) if expires_ms.is_some() => {}
            other => self.report_unexpected("a grant", &other),
        }
    }

    /// Revokes a grant, wholly or in part. It may already be used up or have expired.
    async fn revoke_random_grant(&mut self, customer: &Customer) {
        let ids = lock(&self.world.billing).account(customer).unrevoked_grants.clone();
        let Some(id) = ids.iter().choose(&mut self.rng) else { return };
        let amount = if self.rng.random() { 0 } else { self.rng.random_range(1..COST_MAX) };
        self.revoke(customer, id, amount).await;
    }

    /// Lowers a grant's amount to `amount`.
    async fn revoke(&mut self, customer: &Customer, id: &str, amount: u64) {
        let operation = customer.change_grant(id, GrantAction::Revoke { amount });
        match self.send_until_resolved(operation).await {
            Outcome::Grant { grant, is_replay: false } if grant.amount == amount => {
                lock(&self.world.billing).account(customer).record_revocation(&grant);
            }
            // Another revocation has already lowered the amount this far.
            Outcome::Grant { grant, is_replay: true } if grant.amount <= amount => {}
            other => self.report_unexpected("a revocation", &other),
        }
    }

    /// Debits a random cost. One in four debits is sent only once, without an idempotency key, so its outcome may stay
    /// unknown.
    async fn debit(&mut self, customer: &Customer) {
        let cost = self.rng.random_range(1..=COST_MAX);
        let operation = Operation::Check(customer.check(cost));
        let is_capped = lock(&self.world.billing).overage_cap.is_some();
        let result = if self.rng.random_ratio(1, 4) {
            self.send_once(None, operation).await
        } else {
            Ok(self.send_until_resolved(operation).await)
        };
        let mut records = lock(&self.world.billing);
        match result {
            Ok(Outcome::Checked(decision)) if decision.limit_decision.allowed => {
                let charge = Charge { cost, at_ms: decision.now_ms };
                records.account(customer).record_debit(charge, is_capped);
            }
            Ok(Outcome::Checked(_)) => records.count("denials"),
            Ok(other) => self.report_unexpected("a debit", &other),
            Err(Response::Unknown) => records.account(customer).unknown_cost += cost,
            // The node responded that it had not applied the debit, so there is nothing to record.
            Err(_) => {}
        }
    }

    /// Reserves an estimated cost, and later commits the actual cost, releases the reservation, or lets it expire.
    async fn run_job(&mut self, customer: &'static Customer) {
        let on_expiry =
            if self.rng.random_ratio(1, 4) { OnExpiry::Charge } else { OnExpiry::Release };
        let Some(job) = self.reserve(customer, on_expiry).await else { return };
        let half = Duration::from_millis(self.rng.random_range(0..=JOB_MS_MAX) / 2);
        sleep(half).await;
        if self.rng.random_ratio(1, 3) {
            self.renew(&job).await;
        }
        sleep(half).await;

        match (self.rng.random_range(0..8), on_expiry) {
            (0 | 1, OnExpiry::Charge) => {
                let mut records = lock(&self.world.billing);
                records.account(customer).record_charge_on_expiry(job.estimate);
                records.count("charges-on-expiry");
            }
            (0, OnExpiry::Release) => lock(&self.world.billing).count("abandoned-reservations"),
            (1, OnExpiry::Release) => self.late_jobs.push(job),
            (2, _) => {
                self.settle(&job, Settlement::Release).await;
                lock(&self.world.billing).count("releases");
            }
            (3, _) => {
                self.settle(&job, Settlement::Commit { cost: None, is_failed: true }).await;
                lock(&self.world.billing).count("failed-commits");
            }
            _ => {
                self.commit(&job).await;
                self.count_by_period("commits", job.estimate.at_ms);
            }
        }
    }

    /// Reserves a random cost. Returns `None` if the reservation was denied, or expired before a retry succeeded.
    async fn reserve(&mut self, customer: &'static Customer, on_expiry: OnExpiry) -> Option<Job> {
        let cost = self.rng.random_range(1..=COST_MAX);
        let check = Check { cost: named_cost(cost), ..customer.check(0) };
        let reserve = Reserve { client: [2; 16], ttl_ms: RESERVATION_TTL_MS, on_expiry };
        let request = CheckAll { checks: vec![check], reserve: Some(reserve) };
        match self.send_until_resolved(Operation::CheckAll(request)).await {
            Outcome::CheckedAll { decisions, reservation } => {
                let estimate = Charge { cost, at_ms: decisions[0].now_ms };
                return Some(Job { customer, reservation: reservation?, estimate });
            }
            Outcome::Rejected(Rejection::ReservationExpired)
            | Outcome::ReservationExpired { .. } => {
                if on_expiry == OnExpiry::Charge {
                    lock(&self.world.billing).account(customer).undated_cost += cost;
                }
            }
            other => self.report_unexpected("a reservation", &other),
        }
        None
    }

    /// Renews a job's reservation, which must not shorten it.
    async fn renew(&mut self, job: &Job) {
        match self.send_settlement(job, Settlement::Extend { ttl_ms: None }).await {
            Outcome::Settled(renewed) if renewed.expires_ms >= job.reservation.expires_ms => {
                let is_longer = renewed.expires_ms > job.reservation.expires_ms;
                lock(&self.world.billing).count_if("renewals", is_longer);
            }
            Outcome::Rejected(Rejection::ReservationExpired) => {}
            other => self.report_unexpected("a renewal", &other),
        }
    }

    /// Commits a random cost, which is billed even if the job has failed. Some commits are repeated under another
    /// idempotency key, as if by a second worker.
    async fn commit(&mut self, job: &Job) {
        let cost = self.rng.random_range(1..=COST_MAX);
        let is_failed = self.rng.random_ratio(1, 4);
        let commit = Settlement::Commit { cost: Some(named_cost(cost)), is_failed };
        if self.rng.random_ratio(1, 4) {
            self.settle(job, commit.clone()).await;
        }
        self.settle(job, commit).await;
        lock(&self.world.billing)
            .account(job.customer)
            .record_commit(Charge { cost, ..job.estimate });
    }

    async fn settle(&mut self, job: &Job, settlement: Settlement) {
        let outcome = self.send_settlement(job, settlement).await;
        if !matches!(outcome, Outcome::Settled(_)) {
            self.report_unexpected("a settlement", &outcome);
        }
    }

    async fn send_settlement(&mut self, job: &Job, settlement: Settlement) -> Outcome {
        let (namespace, id) = (namespace().id(), job.reservation.id);
        let settle = Settle { namespace, object: None, id, settlement, author: None, entry: None };
        self.send_until_resolved(Operation::Settle(settle)).await
    }

    /// Refunds one earlier charge, and expects the cluster to return its full cost.
    async fn refund(&mut self, customer: &Customer) {
        let charge = lock(&self.world.billing).account(customer).take_refundable(&mut self.rng);
        let Some(charge) = charge else { return };
        let Check { object, identifier, cost: amount, .. } = customer.check(charge.cost);
        let scope = RefundScope::Billed {
            type_: POLICY.to_owned(),
            // Any time in the charge's period will do. Its own time can be in the future if the clock was set back.
            at_ms: Some(charge.at_ms.min(MIDNIGHT_MS)),
            author: None,
        };
        let refund = Refund { scope, object, identifier, amount, entry: None };
        match self.send_until_resolved(Operation::Refund(refund)).await {
            Outcome::Refunded { requests, metered, .. } if requests == charge.cost => {
                self.count_by_period("refunds", charge.at_ms);
                let returned = metered[LIMIT];
                let mut records = lock(&self.world.billing);
                records.account(customer).record_refund(charge, returned);
                records.count_if("refunds-to-expired-grants", returned.expired > 0);
                records.count_if("refunds-to-revoked-grants", returned.revoked > 0);
            }
            other => self.report_unexpected(&format!("the refund of {charge:?}"), &other),
        }
    }

    /// Retries an operation under one idempotency key until the client receives its outcome.
    async fn send_until_resolved(&mut self, operation: Operation) -> Outcome {
        let id = self.rng.random();
        let key =
            IdempotencyKey { id, client: [2; 16], fingerprint: [0; 16], ttl_ms: Some(KEY_TTL_MS) };
        loop {
            let result = self.send_once(Some(key), operation.clone()).await;
            // Clients do not use the simulated network, so the loss of a response is simulated here.
            let is_response_lost = self.rng.random_ratio(1, 10);
            match result {
                Ok(outcome) if !is_response_lost => return outcome,
                _ => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Sends an operation to a random node. The error is either [`Response::Unknown`] or [`Response::Unchanged`].
    #[expect(clippy::result_large_err, reason = "a response can contain an outcome")]
    async fn send_once(
        &mut self,
        key: Option<IdempotencyKey>,
        operation: Operation,
    ) -> Result<Outcome, Response> {
        let command = match key {
            Some(_) => Command::Several { key, operations: vec![operation] },
            None => Command::One(operation),
        };
        self.propose_once(command).await
    }

    /// Like [`Self::send_once`], for a command with one result.
    #[expect(clippy::result_large_err, reason = "a response can contain an outcome")]
    async fn propose_once(&mut self, command: Command) -> Result<Outcome, Response> {
        let process = self.hosts.iter().filter_map(Host::process).choose(&mut self.rng);
        let process = process.ok_or(Response::Unchanged("node_down"))?;
        let result = tokio::select! {
            biased;
            () = process.lifecycle.wait_for_end() => Err(Response::Unknown),
            result = process.proposer.propose(command.clone()) => match result {
                Ok(Outcome::Several(mut results)) => Ok(results.remove(0).outcome),
                Ok(outcome) => Ok(outcome),
                Err(error) => Err(classify_error(&self.world, &error)),
            },
        };
        if result == Err(Response::Unchanged(Code::NotYetSupported.as_str())) {
            lock(&self.world.billing).count("requests-before-switch");
        }
        let node = process.node.id();
        self.world.record_event(format_args!("billing at node {node}: {command:?} {result:?}"));
        result
    }

    /// Counts a commit or a refund in the coverage statistics, labelled by its timing relative to midnight. "across"
    /// means that the usage (at `usage_ms`) was before midnight, but the commit or refund came after midnight.
    fn count_by_period(&self, action: &str, usage_ms: u64) {
        let timing = if usage_ms >= MIDNIGHT_MS {
            "after"
        } else if self.world.true_ms() >= MIDNIGHT_MS {
            "across"
        } else {
            "before"
        };
        lock(&self.world.billing).count(&format!("{action}-{timing}-period-end"));
    }

    fn report_unexpected(&self, request: &str, outcome: &Outcome) {
        self.world.violate(billing::INVARIANT, format!("{request} returned {outcome:?}"));
    }
}
