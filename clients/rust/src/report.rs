//! Reports the usage that the fallback has allowed, as charges with a time.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::api::Kind;
use crate::background::PendingItem;
use crate::calls::Calls;
use crate::limiter::{Cost, REQUESTS_MAX};
use crate::lock;
use crate::settlement::SETTLEMENT_TARGET;

/// The `log` target of usage that could not be billed.
pub(crate) const USAGE_TARGET: &str = "tallykeep::usage";
/// Maximum number of sums, and of settlements, that wait for the end of an outage.
pub(crate) const UNREPORTED_MAX: usize = 100_000;
/// How long a sum accepts further usage before it is queued.
const SUM_TIME: Duration = Duration::from_secs(1);

/// The cost of one request or a sum of requests.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Usage {
    pub(crate) type_: String,
    pub(crate) identifier: String,
    /// Periods begin at whole seconds, so a finer time would only prevent summing.
    pub(crate) time_s: u64,
    pub(crate) cost: Cost,
}

#[derive(Default)]
pub(crate) struct Reports {
    /// The sums that are not queued yet. A key has the cost 0, so that only the cost's names distinguish keys.
    open: Mutex<HashMap<Usage, Cost>>,
    /// Each sum holds one receiver until it is acknowledged or logged.
    pub(crate) pending: watch::Sender<()>,
}

impl Usage {
    fn to_charge(&self) -> Value {
        let Self { type_, identifier, time_s, cost } = self;
        json!({"type": type_, "identifier": identifier, "time": time_s * 1000, "cost": cost})
    }

    fn into_item(self) -> PendingItem {
        PendingItem(Kind::Reports, Some(self.to_charge().to_string().into()))
    }

    /// Adds the usage to its sum, which a task sends.
    pub(crate) fn report(mut self, calls: &Arc<Calls>, runtime: &Handle) {
        let mut key = self.clone();
        key.cost.amounts().for_each(|amount| *amount = 0);
        if key == self {
            return;
        }
        let mut open = lock(&calls.reports.open);
        if let Some(sum) = open.get_mut(&key) {
            let pairs = sum.amounts().zip(self.cost.amounts());
            pairs.for_each(|(sum, amount)| *sum = REQUESTS_MAX.min(*sum + *amount));
        } else if calls.reports.pending.receiver_count() >= UNREPORTED_MAX {
            drop((open, self.into_item()));
        } else {
            open.insert(key.clone(), self.cost);
            // A runtime that is shutting down drops the task at once, which needs the lock.
            drop(open);
            let sum = OpenSum(Arc::clone(calls), Some(key));
            runtime.spawn(sum.send(calls.reports.pending.subscribe()));
        }
    }
}

/// Usage whose orphan the cluster may bill. Dropping it writes it to the application's log, which also happens if the
/// runtime shuts down.
pub(crate) struct UsageInDoubt(pub(crate) Vec<Usage>);

impl Drop for UsageInDoubt {
    fn drop(&mut self) {
        for usage in &mut self.0 {
            if usage.cost.amounts().any(|amount| *amount > 0) {
                let charge = usage.to_charge();
                let line = json!({"unreported": charge, "mayBeBilled": true});
                log::error!(target: SETTLEMENT_TARGET, "{line}");
                log::error!(target: USAGE_TARGET, "{charge}");
            }
        }
    }
}

/// Owns a key of [`Reports::open`], so that the sum is logged if the runtime shuts down.
struct OpenSum(Arc<Calls>, Option<Usage>);

impl OpenSum {
    fn close(&mut self) -> Option<PendingItem> {
        let (key, cost) = lock(&self.0.reports.open).remove_entry(&self.1.take()?)?;
        Some(Usage { cost, ..key }.into_item())
    }

    async fn send(mut self, mut flushes: watch::Receiver<()>) -> Option<()> {
        let _ = tokio::time::timeout(SUM_TIME, flushes.changed()).await;
        self.close()?.send(Arc::clone(&self.0), |response| response.error_for_status()).await
    }
}

impl Drop for OpenSum {
    fn drop(&mut self) {
        self.close();
    }
}
