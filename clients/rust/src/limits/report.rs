//! Reports the usage that the fallback has allowed, as charges with a time.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::api::Kind;
use crate::error::Error;
use crate::limits::attached_entry::AttachedEntry;
use crate::limits::limiter::{Cost, REQUESTS_MAX};
use crate::limits::settlement::SETTLEMENT_TARGET;
use crate::limits::unacknowledged::Undone;
use crate::local_log::{self, CHARGES};
use crate::lock;
use crate::outside::sanitize_name;
use crate::transport::background::PendingItem;
use crate::transport::calls::Calls;
use crate::transport::response::Response;

/// Maximum number of sums, and of settlements, that wait for the end of an outage.
pub(crate) const UNREPORTED_MAX: usize = 100_000;
/// How long a sum accepts further usage before it is queued.
const SUM_TIME: Duration = Duration::from_secs(1);
/// How long usage waits for its delivery before it is logged as pending.
const MARK_TIME: Duration = Duration::from_secs(2);

/// The cost of one request or a sum of requests.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Usage {
    pub(crate) type_: String,
    pub(crate) identifier: String,
    /// Periods begin at whole seconds, so a finer time would only prevent summing.
    pub(crate) time_s: u64,
    pub(crate) cost: Cost,
    pub(crate) entry: AttachedEntry,
}

/// Usage with the cost 0, so that only the cost's names distinguish keys. Usage with an entry is never added to other
/// usage, and so also has a serial number.
type SumKey = (Usage, Option<u64>);

#[derive(Default)]
pub(crate) struct Reports {
    /// The sums that are not queued yet.
    open: Mutex<HashMap<SumKey, Usage>>,
    next_serial: AtomicU64,
    /// Each sum holds one receiver until it is acknowledged or logged.
    pub(crate) pending: watch::Sender<()>,
}

impl Usage {
    fn to_charge(&self) -> String {
        let Self { type_, identifier, time_s, cost, entry } = self;
        let time = time_s * 1000;
        entry.add_to(&json!({"type": type_, "identifier": identifier, "time": time, "cost": cost}))
    }

    fn into_item(self) -> PendingItem {
        PendingItem(Kind::Reports, Some(self.to_charge().into()))
    }

    fn is_free(&mut self) -> bool {
        self.cost.amounts().all(|amount| *amount == 0)
    }

    async fn send(self, calls: Arc<Calls>) {
        self.into_item().send(calls, Response::error_for_status).await;
    }

    /// Adds the usage to its sum, which a task sends.
    pub(crate) fn report(mut self, calls: &Arc<Calls>, runtime: &Handle) {
        if self.is_free() {
            return;
        }
        let take_serial = || calls.reports.next_serial.fetch_add(1, Ordering::Relaxed);
        let mut key = (self.clone(), (!self.entry.is_empty()).then(take_serial));
        key.0.cost.amounts().for_each(|amount| *amount = 0);
        let mut open = lock(&calls.reports.open);
        if let Some(sum) = open.get_mut(&key) {
            let pairs = sum.cost.amounts().zip(self.cost.amounts());
            pairs.for_each(|(sum, amount)| *sum = REQUESTS_MAX.min(*sum + *amount));
        } else if calls.reports.pending.receiver_count() >= UNREPORTED_MAX {
            drop((open, self.into_item()));
        } else {
            open.insert(key.clone(), self);
            // A runtime that is shutting down drops the task at once, which needs the lock.
            drop(open);
            let sum = OpenSum(Arc::clone(calls), Some(key));
            runtime.spawn(sum.send(calls.reports.pending.subscribe()));
        }
    }
}

/// Logs that the parts `rejected` of a cost are not billed. The line is never throttled, because each is a lost bill.
pub(crate) fn log_partial_bill(subject: &str, billed: &str, rejected: &[Cost], reason: &Error) {
    let (rejected, reason) = (describe_parts(rejected), reason.to_string());
    let line = format!(
        "a recorded cost was rejected for {subject}. Billed: {billed}. Not billed: {rejected}. Reason: {}",
        sanitize_name(&reason)
    );
    local_log::write(module_path!(), line);
}

fn describe_parts(parts: &[Cost]) -> String {
    parts.iter().cloned().reduce(Cost::merge).map_or("nothing".to_owned(), |cost| cost.describe())
}

/// Usage that the cluster may bill by itself. Dropping it writes it to the application's log, which also happens if the
/// runtime shuts down.
pub(crate) struct UsageInDoubt(pub(crate) Vec<Usage>);

impl UsageInDoubt {
    /// Sends the usage once its unacknowledged call is `undone`. It joins no sum, which would mark it again.
    pub(crate) async fn send_after(mut self, calls: Arc<Calls>, mut undone: Undone) {
        self.0.retain_mut(|usage| !usage.is_free());
        let charges: Vec<_> = self.0.iter().map(Usage::to_charge).collect();
        let marking = async {
            sleep(MARK_TIME).await;
            Vec::from_iter(charges.iter().map(|charge| CHARGES.mark(charge)))
        };
        let delivery = async move {
            if undone.wait_for(|is_undone| *is_undone).await.is_ok() {
                join_all(self.0.drain(..).map(|usage| usage.send(Arc::clone(&calls)))).await;
            }
        };
        local_log::deliver(delivery, marking).await;
    }
}

impl Drop for UsageInDoubt {
    fn drop(&mut self) {
        for usage in &mut self.0 {
            if usage.cost.amounts().any(|amount| *amount > 0) {
                log_doubt(&usage.to_charge());
            }
        }
    }
}

/// The JSON of a batch of charges. Dropping it logs if they may be billed, which also happens if the runtime shuts down.
pub(crate) struct SentCharges<'a> {
    pub(crate) items: &'a [Vec<u8>],
    pub(crate) is_in_doubt: bool,
}

impl Drop for SentCharges<'_> {
    fn drop(&mut self) {
        if self.is_in_doubt {
            self.items.iter().for_each(|item| log_doubt(&String::from_utf8_lossy(item)));
        }
    }
}

fn log_doubt(charge: &str) {
    let line = format_args!("tallykeep: gave up a charge, which may be billed already: {charge}");
    local_log::write(SETTLEMENT_TARGET, line);
}

/// Owns a key of [`Reports::open`], so that the sum is logged if the runtime shuts down.
struct OpenSum(Arc<Calls>, Option<SumKey>);

impl OpenSum {
    fn close(&mut self) -> Option<Usage> {
        lock(&self.0.reports.open).remove(&self.1.take()?)
    }

    async fn send(mut self, mut flushes: watch::Receiver<()>) -> Option<()> {
        let due = sleep(MARK_TIME);
        let _ = tokio::time::timeout(SUM_TIME, flushes.changed()).await;
        let usage = self.close()?;
        let marked = usage.clone();
        let marking = async {
            due.await;
            CHARGES.mark(marked.to_charge())
        };
        local_log::deliver(usage.send(Arc::clone(&self.0)), marking).await;
        Some(())
    }
}

impl Drop for OpenSum {
    fn drop(&mut self) {
        drop(self.close().map(Usage::into_item));
    }
}
