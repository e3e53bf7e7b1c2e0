//! Billing clients. They grant credits, debit, reserve and refund for a few shared customers, and record what the cluster
//! acknowledged. `invariants/billing.rs` compares those records with the statements and balances.
//!
//! Billing periods end at midnight, and each run starts twelve seconds before midnight. The first billing period
//! therefore usually ends while faults are being injected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use tallykeep_machine::{
    ChangeGrant, Check, CheckAll, CheckLimits, GrantAction, IdempotencyKey, Namespace, NewGrant,
    Operation, Outcome, Refund, RefundScope, Rejection, Reserve, SetPlan, SetPolicy, SetTerms,
    Settle, Settlement,
};
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limit, OnExpiry};
use tallykeep_primitives::terms::LimitChange;

use crate::clients::classify_error;
use crate::environment::clock::MIDNIGHT_MS;
use crate::environment::host::Host;
use crate::environment::world::{World, lock};
use crate::history::Response;
use crate::invariants::billing::{self, Charge};
use crate::invariants::liveness::RECOVERY_TIMEOUT;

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
/// The lifetime of the clients' idempotency keys. Setting a lifetime makes the cluster remember denials too, so a retry
/// always returns the original outcome.
const KEY_TTL_MS: u64 = 3_600_000;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A subscription plan. `allowance` is the usage included in each billing period. It is small, so that customers
/// usually exhaust it and then spend prepaid credits.
pub struct BillingPlan {
    name: &'static str,
    pub allowance: u64,
    /// Whether requests are still allowed after the allowance and the credits are used up.
    pub is_soft: bool,
}

const PREPAID: BillingPlan = BillingPlan { name: "prepaid", allowance: 0, is_soft: false };
const BASIC: BillingPlan = BillingPlan { name: "basic", allowance: 25, is_soft: false };
const POSTPAID: BillingPlan = BillingPlan { name: "postpaid", allowance: 15, is_soft: true };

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
        }
    }
}

/// The running billing clients.
pub struct BillingClients {
    tasks: JoinSet<()>,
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
        };
        new_client().sign_up_customers().await;

        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for _ in 0..CLIENTS {
            tasks.spawn(new_client().run(stop.clone()));
        }
        Self { tasks, stop }
    }

    /// Lets each client finish its current action, and stops it. Call this after the last fault.
    ///
    /// # Errors
    /// If a client is still retrying after [`RECOVERY_TIMEOUT`].
    pub async fn stop(self) -> Result<(), String> {
        self.stop.store(true, Ordering::Relaxed);
        if timeout(RECOVERY_TIMEOUT, self.tasks.join_all()).await.is_err() {
            return Err("a billing request gets no response".to_owned());
        }
        // Wait until the abandoned reservations have expired, and a tick has released their holds.
        sleep(Duration::from_millis(3 * RESERVATION_TTL_MS)).await;
        Ok(())
    }
}

struct Client {
    world: Arc<World>,
    hosts: Arc<Vec<Host>>,
    rng: StdRng,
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
        })];
        for plan in [PREPAID, BASIC, POSTPAID] {
            let change = LimitChange {
                requests: Some(plan.allowance),
                soft: Some(plan.is_soft),
                ..LimitChange::default()
            };
            operations.push(Operation::SetPlan(SetPlan {
                namespace,
                type_: POLICY.to_owned(),
                name: plan.name.to_owned(),
                limits: Some(BTreeMap::from([(LIMIT.to_owned(), change)])),
            }));
        }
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
            self.grant(customer).await;
        }
    }

    async fn run(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            let customer = &CUSTOMERS[self.rng.random_range(0..CUSTOMERS.len())];
            match self.rng.random_range(0..100) {
                0..12 => self.grant(customer).await,
                12..52 => self.debit(customer).await,
                52..82 => self.run_job(customer).await,
                _ => self.refund(customer).await,
            }
            sleep(Duration::from_millis(self.rng.random_range(0..=THINK_MS_MAX))).await;
        }
    }

    async fn grant(&mut self, customer: &Customer) {
        let amount = self.rng.random_range(COST_MAX..=2 * COST_MAX);
        let grant = NewGrant { limit: LIMIT.to_owned(), amount, expires_ms: None };
        let operation = Operation::ChangeGrant(ChangeGrant {
            namespace: namespace().id(),
            type_: POLICY.to_owned(),
            identifier: customer.name.to_owned(),
            id: format!("payment-{}", self.rng.random::<u64>()),
            author: None,
            action: GrantAction::Create(grant),
        });
        match self.send_until_resolved(operation).await {
            Outcome::Grant { .. } => lock(&self.world.billing).account(customer).granted += amount,
            other => self.report_unexpected("a grant", &other),
        }
    }

    /// Debits a random cost. One in four debits is sent only once, without an idempotency key, so its outcome may stay
    /// unknown.
    async fn debit(&mut self, customer: &Customer) {
        let cost = self.rng.random_range(1..=COST_MAX);
        let operation = Operation::Check(customer.check(cost));
        let result = if self.rng.random_ratio(1, 4) {
            self.send_once(None, operation).await
        } else {
            Ok(self.send_until_resolved(operation).await)
        };
        let mut records = lock(&self.world.billing);
        match result {
            Ok(Outcome::Checked(decision)) if decision.limit_decision.allowed => {
                records.account(customer).record_debit(Charge { cost, at_ms: decision.now_ms });
            }
            Ok(Outcome::Checked(_)) => records.count("denials"),
            Ok(other) => self.report_unexpected("a debit", &other),
            Err(Response::Unknown) => records.account(customer).unknown_cost += cost,
            // The node responded that it had not applied the debit, so there is nothing to record.
            Err(_) => {}
        }
    }

    /// Reserves an estimated cost, and later commits the actual cost, releases the reservation, or lets it expire.
    async fn run_job(&mut self, customer: &Customer) {
        let estimate = self.rng.random_range(1..=COST_MAX);
        let reserve =
            Reserve { client: [2; 16], ttl_ms: RESERVATION_TTL_MS, on_expiry: OnExpiry::Release };
        let request = CheckAll { checks: vec![customer.check(estimate)], reserve: Some(reserve) };
        let (id, at_ms) = match self.send_until_resolved(Operation::CheckAll(request)).await {
            Outcome::CheckedAll { decisions, reservation: Some(new) } => {
                (new.id, decisions[0].now_ms)
            }
            // The reservation was denied, or expired before a retry succeeded. Nothing may be billed in either case.
            Outcome::CheckedAll { .. } | Outcome::Rejected(Rejection::ReservationExpired) => return,
            other => return self.report_unexpected("a reservation", &other),
        };
        sleep(Duration::from_millis(self.rng.random_range(0..=JOB_MS_MAX))).await;

        match self.rng.random_range(0..6) {
            0 => lock(&self.world.billing).count("abandoned-reservations"),
            1 => {
                self.settle(id, Settlement::Release).await;
                lock(&self.world.billing).count("releases");
            }
            _ => {
                let cost = self.rng.random_range(1..=COST_MAX);
                self.settle(id, Settlement::Commit { cost: Some(Cost::new(cost)) }).await;
                // Record the reservation's time instead of the commit's, because the reservation determines the billing
                // period.
                lock(&self.world.billing).account(customer).record_commit(Charge { cost, at_ms });
                self.count_by_period("commits", at_ms);
            }
        }
    }

    async fn settle(&mut self, id: [u8; 16], settlement: Settlement) {
        let namespace = namespace().id();
        let settle = Settle { namespace, object: None, id, settlement, author: None };
        let outcome = self.send_until_resolved(Operation::Settle(settle)).await;
        if !matches!(outcome, Outcome::Settled(_)) {
            self.report_unexpected("a settlement", &outcome);
        }
    }

    /// Refunds one earlier charge, and expects the cluster to return its full cost.
    async fn refund(&mut self, customer: &Customer) {
        let charge = lock(&self.world.billing).account(customer).take_refundable(&mut self.rng);
        let Some(charge) = charge else { return };
        let Check { object, identifier, cost: amount, .. } = customer.check(charge.cost);
        let scope = RefundScope::Billed {
            type_: POLICY.to_owned(),
            at_ms: Some(charge.at_ms),
            author: None,
        };
        let refund = Refund { scope, object, identifier, amount };
        match self.send_until_resolved(Operation::Refund(refund)).await {
            Outcome::Refunded { requests, metered, .. } if requests == charge.cost => {
                let credits = metered[LIMIT].credits;
                lock(&self.world.billing).account(customer).record_refund(charge, credits);
                self.count_by_period("refunds", charge.at_ms);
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
    async fn send_once(
        &mut self,
        key: Option<IdempotencyKey>,
        operation: Operation,
    ) -> Result<Outcome, Response> {
        let process = self.hosts.iter().filter_map(Host::process).choose(&mut self.rng);
        let process = process.ok_or(Response::Unchanged("node_down"))?;
        let result = tokio::select! {
            biased;
            () = process.lifecycle.wait_for_end() => Err(Response::Unknown),
            result = process.proposer.execute(key, operation.clone()) => match result {
                Ok(result) => Ok(result.outcome),
                Err(error) => Err(classify_error(&self.world, &error)),
            },
        };
        let node = process.node.id();
        self.world.record_event(format_args!("billing at node {node}: {operation:?} {result:?}"));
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
