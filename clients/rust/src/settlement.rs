//! Delivers commits and releases, and logs those that fail.

use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::api::Kind;
use crate::api::omit_nulls;
use crate::calls::{Calls, RESEND_PAUSE};
use crate::check::Check;
use crate::error::{Error, Result};
use crate::fallback::Bill;
use crate::limiter::Cost;
use crate::report::{USAGE_TARGET, Usage};
use crate::request::json;
use crate::reservation::Location;

const LOST_MESSAGE: &str =
    "the fallback made this reservation during an outage, so it cannot be billed by its id";

/// How a reservation ends.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Action {
    Commit,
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
            (_, Location::Fallback { key, bills }) => self.apply(calls, runtime, key, bills),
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

    /// Settles a reservation of the fallback, and reports its usage.
    fn apply(&self, calls: &Arc<Calls>, runtime: &Handle, key: &str, bills: &[Bill]) -> Result<()> {
        let actual = match self.action {
            Action::Commit => self.cost.clone(),
            Action::CommitFailed => {
                let costs = self.reserved.iter().map(|one| one.cost.clone());
                let mut named: Vec<_> =
                    costs.filter(|one| matches!(one, Cost::ByName(_))).collect();
                named.iter_mut().flat_map(Cost::amounts).for_each(|amount| *amount = 0);
                let metered = calls.local.counts().list_metered(key);
                named.extend(metered.iter().map(|name| Cost::from([(name.as_str(), 0)])));
                named.into_iter().chain(self.cost.clone()).reduce(Cost::merge)
            }
            Action::Release => Some(Cost::All(0)),
        };
        // The handle is gone, so even a commit that is rejected must free the slot.
        calls.local.counts().settle(key, actual.as_ref(), calls.local.now_ms());
        actual.iter().try_for_each(|actual| validate_commit(bills, actual))?;
        // Failed work bills only its recorded cost, even if the names of its metered limits are unknown.
        let is_failed = self.action == Action::CommitFailed;
        let billed = if is_failed { &self.cost } else { &actual };
        for (mut usage, metered) in bills.iter().cloned() {
            if is_failed {
                usage.cost.amounts().for_each(|amount| *amount = 0);
            }
            let cost = match billed {
                Some(actual) => usage.cost.settle(actual, &metered),
                None => usage.cost,
            };
            Usage { cost, ..usage }.report(calls, runtime);
        }
        Ok(())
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
        let outcome = calls.send_batched(Kind::Settlements, item).await;
        let result = outcome.and_then(|outcome| outcome.response.error_for_status());
        if let Err(error) = &result {
            let is_gone =
                matches!(error.code(), Some("unknown_reservation" | "reservation_settled"));
            self.may_be_billed = was_in_doubt || is_gone || error.may_be_applied();
        }
        self.result = Some(result.clone());
        result
    }

    /// Returns the settlement as an item of `POST /settle/batch`.
    fn to_item(&self) -> Value {
        let mut item = match self.action {
            Action::Commit => json!({"action": "commit", "cost": self.cost}),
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
        log::error!(target: "tallykeep::settlement", "{line}");
        // This line has no further fields, so that it can be sent as it is.
        log::error!(target: USAGE_TARGET, "{}", self.to_item());
    }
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
