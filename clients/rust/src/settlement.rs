//! Delivers commits and releases, and logs those that fail.

use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::api::Kind;
use crate::api::omit_nulls;
use crate::backlog::Lane;
use crate::calls::{Calls, RESEND_PAUSE};
use crate::check::Check;
use crate::confirmation::has_succeeded;
use crate::error::{Error, Result};
use crate::fallback::Bill;
use crate::limiter::Cost;
use crate::orphan::Released;
use crate::report::{USAGE_TARGET, Usage, UsageInDoubt};
use crate::request::json;
use crate::reservation::Location;

/// The `log` target of the details of reservations that could not be settled.
pub(crate) const SETTLEMENT_TARGET: &str = "tallykeep::settlement";
const LOST_MESSAGE: &str =
    "the fallback made this reservation during an outage, so it cannot be billed by its id";

/// How a reservation ends.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Action {
    Commit,
    /// The commit of one attempt of a job, which another attempt may precede.
    CommitAttempt,
    /// A commit in which metered limits, and those that the reserved cost names, count 0 by default.
    CommitFailed,
    Release,
}

/// The customer and the reserved cost of one check.
#[derive(Serialize)]
pub(crate) struct Estimate {
    #[serde(rename = "type")]
    type_: Option<String>,
    identifier: String,
    cost: Cost,
}

impl From<&Check<'_>> for Estimate {
    fn from(check: &Check<'_>) -> Self {
        let (type_, identifier) = (check.type_.map(str::to_owned), check.identifier.to_string());
        Self { type_, identifier, cost: check.cost.clone() }
    }
}

/// A commit or a release. Dropping it before it has succeeded writes it to the application's log, which also happens if
/// the runtime shuts down.
pub(crate) struct Settlement {
    location: Location,
    action: Action,
    cost: Option<Cost>,
    reserved: Vec<Estimate>,
    /// The result of the last attempt.
    result: Option<Result<()>>,
    may_be_billed: bool,
}

impl Settlement {
    pub(crate) fn new(
        location: Location,
        action: Action,
        cost: Option<Cost>,
        reserved: Vec<Estimate>,
    ) -> Self {
        Self { location, action, cost, reserved, result: None, may_be_billed: false }
    }

    /// Applies the settlement locally, or starts the task that sends it. Returns the channel of the first result.
    pub(crate) fn start(
        mut self,
        calls: &Arc<Calls>,
        runtime: &Handle,
    ) -> oneshot::Receiver<Result<()>> {
        let (sender, receiver) = oneshot::channel();
        let result = match (self.validate(calls), &self.location) {
            (Err(error), _) => Err(error),
            (_, Location::Cluster(_)) => {
                calls.spawn_delivery(runtime, self.send(Arc::clone(calls), sender));
                return receiver;
            }
            (_, Location::Fallback { key, bills, bill_after }) => self
                .apply(calls, key, bills)
                .map(|usage| report(calls, runtime, usage, bill_after.clone())),
            (_, Location::Lost) if self.action == Action::Release => Ok(()),
            (_, Location::Lost) => Err(Error::argument(LOST_MESSAGE)),
        };
        sender.send(result.clone()).expect("the receiver is in scope");
        self.result = Some(result);
        receiver
    }

    fn validate(&self, calls: &Calls) -> Result<()> {
        calls.check_process()?;
        self.cost.iter().try_for_each(|cost| cost.validate("cost").and(cost.validate_names()))
    }

    /// Settles a reservation of the fallback, and returns the usage to report.
    fn apply(&self, calls: &Calls, key: &str, bills: &[Bill]) -> Result<Vec<Usage>> {
        let stated =
            if self.action == Action::Release { Some(Cost::All(0)) } else { self.cost.clone() };
        let metered = calls.local.counts().list_metered(key);
        let actual = self.compute_actual_cost(stated.clone(), &metered);
        // The handle is gone, so even a commit that is rejected must free the slot.
        calls.local.counts().settle(key, actual.as_ref(), calls.local.now_ms());
        stated.iter().try_for_each(|stated| validate_commit(bills, stated))?;
        let mut billed = Vec::new();
        for (mut usage, metered) in bills.iter().cloned() {
            // Failed work bills only its recorded cost, even if the names of its metered limits are unknown.
            if self.action == Action::CommitFailed {
                usage.cost.amounts().for_each(|amount| *amount = 0);
            }
            let cost = match &stated {
                Some(actual) => usage.cost.settle(actual, &metered),
                None => usage.cost,
            };
            billed.push(Usage { cost, ..usage });
        }
        Ok(billed)
    }

    /// Returns the cost that the settlement counts (rule 13 of `counting.md`).
    fn compute_actual_cost(&self, stated: Option<Cost>, metered: &[String]) -> Option<Cost> {
        let mut named = Vec::new();
        for estimate in &self.reserved {
            if let Cost::ByName(costs) = &estimate.cost {
                named.extend(costs.keys());
            }
        }
        let to_work_cost = |amount| {
            let names = named.iter().copied().chain(metered);
            Cost::ByName(names.map(|name| (name.clone(), amount)).collect())
        };
        match stated {
            Some(Cost::All(amount @ 1..)) if !named.is_empty() => Some(to_work_cost(amount)),
            _ if self.action == Action::CommitFailed => {
                Some(stated.into_iter().fold(to_work_cost(0), Cost::merge))
            }
            _ => stated,
        }
    }

    /// Sends the settlement, and gives the result to `caller`. It is resent for as long as an outage lasts, because the
    /// bill would otherwise be wrong.
    async fn send(mut self, calls: Arc<Calls>, caller: oneshot::Sender<Result<()>>) {
        let mut result = self.send_once(&calls).await;
        // The caller may have dropped its future.
        let _ = caller.send(result.clone());
        let Ok(_permit) = calls.resent_settlements.try_acquire() else { return };
        while result.is_err_and(|error| error.is_outage()) {
            sleep(RESEND_PAUSE).await;
            result = self.send_once(&calls).await;
        }
    }

    async fn send_once(&mut self, calls: &Arc<Calls>) -> Result<()> {
        // The runtime may shut down while the request is in flight.
        let was_in_doubt = std::mem::replace(&mut self.may_be_billed, true);
        let item = json(&self.to_item());
        let outcome = calls.send_batched(Kind::Settlements, Lane::Ordinary, item).await;
        let mut result = outcome.and_then(|outcome| outcome.response.error_for_status());
        if let Err(error) = &result {
            let is_gone =
                matches!(error.code(), Some("unknown_reservation" | "reservation_settled"));
            self.may_be_billed = was_in_doubt || is_gone || error.may_be_applied();
            if self.action == Action::CommitAttempt && error.code() == Some("reservation_settled") {
                result = match has_succeeded(calls, self.location.id()).await {
                    Ok(true) => Ok(()),
                    Ok(false) => result,
                    Err(error) => Err(error),
                };
            }
        }
        self.result = Some(result.clone());
        result
    }

    /// Returns the settlement as an item of `POST /settle/batch`.
    fn to_item(&self) -> Value {
        let mut item = match self.action {
            Action::Commit | Action::CommitAttempt => {
                json!({"action": "commit", "cost": self.cost})
            }
            Action::CommitFailed => json!({"action": "commit", "cost": self.cost, "failed": true}),
            Action::Release => json!({"action": "release"}),
        };
        item["reservation"] = self.location.id().into();
        omit_nulls(item)
    }
}

impl Drop for Settlement {
    fn drop(&mut self) {
        let reason = match &self.result {
            Some(Ok(())) => return,
            Some(Err(error)) => error.to_string(),
            None => "no Tokio runtime is running".to_owned(),
        };
        let mut line = self.to_item();
        line["reserved"] = json!(self.reserved);
        line["reason"] = reason.into();
        line["mayBeBilled"] = self.may_be_billed.into();
        log::error!(target: SETTLEMENT_TARGET, "{line}");
        // This line has no further fields, so that it can be sent as it is.
        log::error!(target: USAGE_TARGET, "{}", self.to_item());
    }
}

/// Reports the usage of a local reservation: at once, or `after` its orphan is released. Otherwise logs it.
fn report(calls: &Arc<Calls>, runtime: &Handle, usage: Vec<Usage>, after: Option<Released>) {
    let Some(mut released) = after else {
        usage.into_iter().for_each(|one| one.report(calls, runtime));
        return;
    };
    let shared = Arc::clone(calls);
    let mut in_doubt = UsageInDoubt(usage);
    calls.spawn_delivery(runtime, async move {
        if released.wait_for(|is_released| *is_released).await.is_ok() {
            report(&shared, &Handle::current(), std::mem::take(&mut in_doubt.0), None);
        }
    });
}

/// Rejects the cost of a commit as the cluster would (rule 13 of `counting.md`).
fn validate_commit(bills: &[Bill], actual: &Cost) -> Result<()> {
    let metered = bills
        .iter()
        .flat_map(|(usage, names)| names.iter().map(move |name| (name, usage.cost.get(name))));
    let is_unreserved =
        |name| metered.clone().filter(|one| one.0 == name).map(|one| one.1).max() == Some(None);
    let reserved = metered.clone().filter_map(|(_, cost)| cost);
    let (message, code) = match actual {
        Cost::ByName(named) if named.keys().any(is_unreserved) => {
            ("the cost names a limit that was not reserved", "unknown_limit")
        }
        Cost::All(1..) if reserved.clone().min() != reserved.max() => {
            ("the cost must name limits that were reserved with different costs", "invalid_field")
        }
        _ => return Ok(()),
    };
    Err(Error::from_status(message, 400, Some(code.to_owned())))
}
