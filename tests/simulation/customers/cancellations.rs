//! A billing client that gives up on its debits, and cancels them. Each debit races with its cancellation, through different
//! nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use tallykeep_machine::format::CANCELLABLE_MS_MAX;
use tallykeep_machine::{
    Cancellation, Command, IdempotencyKey, Operation, Outcome, Rejection, SteadyMs,
};

use super::{COST_MAX, CUSTOMERS, Client, Customer, Job, RETRY_DELAY, THINK_MS_MAX};
use crate::environment::host::Host;
use crate::environment::world::lock;
use crate::invariants::billing::CancelledDebit;

/// The longest delay of a debit or of its cancellation.
const DELAY_MS_MAX: u64 = 100;

impl Client {
    pub(super) async fn abandon_debits(mut self, stop: Arc<AtomicBool>) -> Vec<Job> {
        while !stop.load(Ordering::Relaxed) {
            let customer = &CUSTOMERS[self.rng.random_range(0..CUSTOMERS.len())];
            self.abandon_debit(customer).await;
            sleep(Duration::from_millis(self.rng.random_range(0..=2 * THINK_MS_MAX))).await;
        }
        Vec::new()
    }

    async fn abandon_debit(&mut self, customer: &Customer) {
        let cost = self.rng.random_range(1..=COST_MAX);
        let operation = Operation::Check(customer.check(cost));
        let ttl_ms = Some(CANCELLABLE_MS_MAX);
        let key =
            IdempotencyKey { id: self.rng.random(), client: [2; 16], fingerprint: [0; 16], ttl_ms };
        let author = format!("token-{}", self.rng.random::<u64>());
        let cancellation = Cancellation {
            key,
            operations: vec![operation.clone()],
            positions: vec![0],
            author: Some(author.clone()),
        };
        let is_capped = lock(&self.world.billing).overage_cap.is_some();
        let start_ms = self.read_steady_ms();

        let rng = StdRng::from_rng(&mut self.rng);
        let (world, hosts) = (self.world.clone(), self.hosts.clone());
        let mut sender = Client { world, hosts, rng, late_jobs: Vec::new() };
        let debit = async {
            sender.pause().await;
            sender.send_once(Some(key), operation).await.ok()
        };
        let (debited, cancelled) = tokio::join!(biased; debit, self.cancel(cancellation));

        // Clock faults can expire a key early, or make its check look too old.
        let elapsed_ms = self.read_steady_ms().duration_since_ms(start_ms);
        let mut records = lock(&self.world.billing);
        match (cancelled, debited) {
            (Outcome::Cancelled { was_found: true, unrefunded: 0 }, debited) => {
                let is_allowed = match debited {
                    Some(Outcome::Checked(decision)) => Some(decision.limit_decision.allowed),
                    _ => None,
                };
                let debit = CancelledDebit { cost, is_allowed, is_capped };
                records.account(customer).cancellations.insert(author, debit);
                records.count("cancellations-after-their-checks");
            }
            (Outcome::Cancelled { was_found: false, .. }, Some(Outcome::Cancelled { .. })) => {
                records.count("cancellations-overtaking-their-checks");
            }
            (Outcome::Rejected(Rejection::NotCancellable), _) => {
                records.account(customer).unknown_cost += cost
            }
            _ if elapsed_ms > CANCELLABLE_MS_MAX / 2 => {
                records.account(customer).unknown_cost += cost
            }
            (Outcome::Cancelled { was_found: false, .. }, None) => {}
            (other, debited) => {
                self.report_unexpected(&format!("the cancellation of {debited:?}"), &other)
            }
        }
    }

    /// Retries a cancellation until the client receives its outcome.
    async fn cancel(&mut self, cancellation: Cancellation) -> Outcome {
        self.pause().await;
        loop {
            let result = self.propose_once(Command::Cancel(cancellation.clone().into())).await;
            match result {
                Ok(outcome) if self.rng.random_ratio(3, 4) => return outcome,
                _ => sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn pause(&mut self) {
        sleep(Duration::from_millis(self.rng.random_range(0..=DELAY_MS_MAX))).await;
    }

    /// Returns the latest steady time that a running node knows.
    fn read_steady_ms(&self) -> SteadyMs {
        let processes = self.hosts.iter().filter_map(Host::process);
        processes.map(|process| process.node.steady_ms()).max().unwrap_or_default()
    }
}
