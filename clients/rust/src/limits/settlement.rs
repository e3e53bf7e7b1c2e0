//! Delivers commits and releases, and logs those that fail.

use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::api::Kind;
use crate::api::omit_nulls;
use crate::error::{Error, Result};
use crate::limits::attached_entry::AttachedEntry;
use crate::limits::backlog::Lane;
use crate::limits::check::Check;
use crate::limits::confirmation::has_succeeded;
use crate::limits::fallback::Bill;
use crate::limits::limiter::Cost;
use crate::limits::report::{Usage, UsageInDoubt, log_partial_bill};
use crate::limits::reservation::Location;
use crate::limits::unacknowledged::Undone;
use crate::limits::waiting::Key;
use crate::local_log::{self, COMMITS, Mark, USAGE_TARGET};
use crate::transport::calls::{Calls, RESEND_PAUSE};

/// The `log` target of the details of reservations that could not be settled.
pub(crate) const SETTLEMENT_TARGET: &str = "tallykeep::settlement";

/// How a reservation ends.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Action {
    Commit,
    /// The commit of one run of a queued job. Another run may have committed first.
    CommitJobRun,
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
    entry: AttachedEntry,
    reserved: Vec<Estimate>,
    /// The queue of the callers that may be waiting for this settlement.
    queue: Option<Key>,
    /// Whether the cost was only recorded, so that a rejected part of it is left out.
    may_amend: bool,
    /// The parts that were left out of the cost, and the first reason.
    rejected: Option<(Vec<Cost>, Error)>,
    /// The result of the last attempt.
    result: Option<Result<()>>,
    may_be_billed: bool,
    /// Set once a commit is resent.
    mark: Option<Mark>,
}

impl Settlement {
    pub(crate) fn new(
        location: Location,
        action: Action,
        cost: Option<Cost>,
        entry: AttachedEntry,
        reserved: Vec<Estimate>,
        queue: Option<Key>,
        may_amend: bool,
    ) -> Self {
        Self {
            location,
            action,
            cost,
            entry,
            reserved,
            queue,
            may_amend,
            rejected: None,
            result: None,
            may_be_billed: false,
            mark: None,
        }
    }

    /// Applies the settlement locally, or starts the task that sends it. Returns the channel of the first result.
    pub(crate) fn start(
        mut self,
        calls: &Arc<Calls>,
        runtime: &Handle,
    ) -> oneshot::Receiver<Result<()>> {
        let (sender, receiver) = oneshot::channel();
        while self.may_amend
            && let Some(cost) = &self.cost
            && let Err(error) = self.validate_locally(cost)
        {
            let invalid =
                cost.split().into_iter().filter(|part| self.validate_locally(part).is_err());
            self.amend(error, invalid.collect());
        }
        let result = match (self.validate(calls), &self.location) {
            (Err(error), _) => Err(error),
            (_, Location::Cluster(_)) => {
                calls.spawn_delivery(runtime, self.send(Arc::clone(calls), sender));
                return receiver;
            }
            (_, Location::Fallback { key, bills, bill_after, .. }) => self
                .apply(calls, key, bills)
                .map(|usage| report(calls, runtime, usage, bill_after.clone())),
        };
        sender.send(self.to_reply(&result)).expect("the receiver is in scope");
        self.result = Some(result);
        receiver
    }

    fn validate(&self, calls: &Calls) -> Result<()> {
        calls.check_process()?;
        self.cost.iter().try_for_each(|cost| cost.validate("cost").and(cost.validate_names()))
    }

    /// Rejects a cost if the client knows that the cluster would.
    fn validate_locally(&self, cost: &Cost) -> Result<()> {
        cost.validate("cost").and(cost.validate_names())?;
        let Location::Fallback { names, bills, .. } = &self.location else { return Ok(()) };
        // A local commit cannot be repeated, so an explicit one still bills the rest of a cost with a misspelt name.
        validate_commit(names.as_deref(), bills, cost, self.may_amend)
    }

    /// Leaves the rejected `parts` out of the cost, or the whole cost if there are none.
    fn amend(&mut self, reason: Error, mut parts: Vec<Cost>) {
        let Some(cost) = self.cost.take() else { return };
        if parts.is_empty() {
            parts.push(cost);
        } else {
            self.cost =
                cost.split().into_iter().filter(|one| !parts.contains(one)).reduce(Cost::merge);
        }
        self.rejected.get_or_insert((Vec::new(), reason)).0.extend(parts);
    }

    /// Returns the result for the caller of `commit`, who must learn of a rejected cost even if the rest is billed.
    fn to_reply(&self, result: &Result<()>) -> Result<()> {
        match (result, &self.rejected) {
            (Ok(()), Some((_, reason))) => Err(reason.clone().with_unknown_outcome(true)),
            _ => result.clone(),
        }
    }

    /// Settles a reservation of the fallback, and returns the usage to report.
    fn apply(&self, calls: &Calls, key: &str, bills: &[Bill]) -> Result<Vec<Usage>> {
        let stated =
            if self.action == Action::Release { Some(Cost::All(0)) } else { self.cost.clone() };
        let metered = calls.local.counts().list_metered(key);
        let actual = self.compute_actual_cost(stated.clone(), &metered);
        // The handle is gone, so even a commit that is rejected must free the slot.
        calls.local.counts().settle(key, actual.as_ref(), calls.local.now_ms());
        stated.iter().try_for_each(|stated| self.validate_locally(stated))?;
        let mut billed = Vec::new();
        for (mut usage, metered) in self.add_unreserved(bills) {
            // Failed work bills only its recorded cost, even if the names of its metered limits are unknown.
            if self.action == Action::CommitFailed {
                usage.cost.amounts().for_each(|amount| *amount = 0);
            }
            let costs = match &stated {
                Some(actual @ Cost::ByName(_)) if metered.is_empty() => {
                    usage.cost.clone().settle_by_name(actual)
                }
                Some(actual) => vec![usage.cost.clone().settle(actual, &metered)],
                None => vec![usage.cost.clone()],
            };
            usage.entry = self.entry.clone();
            billed.extend(costs.into_iter().map(|cost| Usage { cost, ..usage.clone() }));
        }
        Ok(billed)
    }

    /// Returns the `bills` as if each unreserved metered limit that the cost names had been reserved with 0.
    fn add_unreserved(&self, bills: &[Bill]) -> Vec<Bill> {
        let mut bills = bills.to_vec();
        let (Location::Fallback { names, .. }, Some(Cost::ByName(named))) =
            (&self.location, &self.cost)
        else {
            return bills;
        };
        let is_named = |name: &str| {
            let mut costs = self.reserved.iter().map(|one| &one.cost);
            costs.any(|cost| matches!(cost, Cost::ByName(costs) if costs.contains_key(name)))
        };
        for (name, amount) in named.iter().filter(|(name, _)| !is_named(name)) {
            match find_unreserved(names.as_deref(), &bills, name)[..] {
                [] => {}
                [at] => {
                    let usage = &mut bills[at].0;
                    usage.cost = usage.cost.clone().merge([(name.as_str(), 0)].into());
                }
                _ => log_partial_bill(
                    &format!("the reservation {} in an outage", json!(self.reserved)),
                    "the rest",
                    &[[(name.as_str(), *amount)].into()],
                    &Error::argument(
                        "a policy is not cached, so several checks may have this limit",
                    ),
                ),
            }
        }
        bills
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
        let mut result = self.send_and_amend(&calls).await;
        let is_outage = result.as_ref().is_err_and(Error::is_outage);
        let permit = is_outage.then(|| calls.resent_settlements.try_acquire().ok()).flatten();
        if permit.is_some() && self.action != Action::Release {
            self.mark = Some(COMMITS.mark(self.encode()));
        }
        // The caller may have dropped its future.
        let _ = caller.send(self.to_reply(&result));
        while permit.is_some() && result.is_err_and(|error| error.is_outage()) {
            sleep(RESEND_PAUSE).await;
            result = self.send_and_amend(&calls).await;
        }
    }

    /// Sends the settlement, and again at once if a recorded cost is rejected. Each rejection shortens the cost.
    async fn send_and_amend(&mut self, calls: &Arc<Calls>) -> Result<()> {
        loop {
            let (result, unknown) = self.send_once(calls).await;
            match (result, &self.cost) {
                (Err(error), Some(cost))
                    if self.may_amend
                        && matches!(error.code(), Some("unknown_limit" | "invalid_field")) =>
                {
                    let is_unknown =
                        |part: &Cost| unknown.iter().any(|name| part.get(name).is_some());
                    self.amend(error, cost.split().into_iter().filter(is_unknown).collect());
                }
                (result, _) => return result,
            }
        }
    }

    /// Returns the result of one attempt, and the names in the cost that the node has rejected.
    async fn send_once(&mut self, calls: &Arc<Calls>) -> (Result<()>, Vec<String>) {
        // The runtime may shut down while the request is in flight.
        let was_in_doubt = std::mem::replace(&mut self.may_be_billed, true);
        let item = self.encode().into_bytes();
        let outcome = calls.send_batched(Kind::Settlements, Lane::Ordinary, item, None).await;
        let rejection = outcome.as_ref().ok().filter(|one| one.response.status == 400);
        let unknown = rejection.map(|one| one.response.unknown_limits()).unwrap_or_default();
        let mut result = outcome.and_then(|outcome| outcome.response.error_for_status());
        if let Err(error) = &result {
            let is_gone =
                matches!(error.code(), Some("unknown_reservation" | "reservation_settled"));
            self.may_be_billed = was_in_doubt || is_gone || error.may_be_applied();
            if self.action == Action::CommitJobRun && error.code() == Some("reservation_settled") {
                result = match has_succeeded(calls, &self.location).await {
                    Ok(true) => {
                        // The bill is that of the other run.
                        self.rejected = None;
                        Ok(())
                    }
                    Ok(false) => result,
                    Err(error) => Err(error),
                };
            }
        }
        if let (Ok(()), Some(key)) = (&result, &self.queue) {
            calls.wait_queues.wake(key);
        }
        self.result = Some(result.clone());
        (result, unknown)
    }

    /// Returns the settlement as an item of `POST /settle/batch`.
    fn encode(&self) -> String {
        self.entry.add_to(&self.to_item())
    }

    /// Returns that item without its entry.
    fn to_item(&self) -> Value {
        let mut item = match self.action {
            Action::Commit | Action::CommitJobRun => {
                json!({"action": "commit", "cost": self.cost})
            }
            Action::CommitFailed => json!({"action": "commit", "cost": self.cost, "failed": true}),
            Action::Release => json!({"action": "release"}),
        };
        item["reservation"] = self.location.id().ok().into();
        omit_nulls(item)
    }
}

impl Drop for Settlement {
    fn drop(&mut self) {
        if let Some((parts, reason)) = &self.rejected {
            let is_failed = self.action == Action::CommitFailed;
            let billed = match (&self.result, &self.cost) {
                (Some(Ok(())), Some(cost)) if is_failed => cost.describe(),
                (Some(Ok(())), Some(cost)) => {
                    format!("{}, and the reserved cost of any other limit", cost.describe())
                }
                (Some(Ok(())), None) if is_failed => {
                    "nothing, because the work has failed".to_owned()
                }
                (Some(Ok(())), None) => "the reserved cost".to_owned(),
                _ => "possibly nothing, because the commit of the rest has failed too".to_owned(),
            };
            let id = self.location.id().map(|id| format!("{id:?} ")).unwrap_or_default();
            let subject = format!("the reservation {id}{}", json!(self.reserved));
            log_partial_bill(&subject, &billed, parts, reason);
        }
        let reason = match &self.result {
            Some(Ok(())) => return,
            Some(Err(error)) => error.to_string(),
            None => "no Tokio runtime is running".to_owned(),
        };
        let mut line = self.to_item();
        line["reserved"] = json!(self.reserved);
        line["reason"] = reason.into();
        line["mayBeBilled"] = self.may_be_billed.into();
        local_log::write(SETTLEMENT_TARGET, line);
        // This line has no further fields, so that it can be sent as it is.
        local_log::write(USAGE_TARGET, self.encode());
    }
}

/// Reports the usage that the fallback has allowed: at once, or `after` its unacknowledged call is undone.
/// If that fails, the usage is logged instead.
pub(crate) fn report(
    calls: &Arc<Calls>,
    runtime: &Handle,
    usage: Vec<Usage>,
    after: Option<Undone>,
) {
    let Some(undone) = after else {
        usage.into_iter().for_each(|one| one.report(calls, runtime));
        return;
    };
    calls.spawn_delivery(runtime, UsageInDoubt(usage).send_after(Arc::clone(calls), undone));
}

/// Returns the indexes of the bills that may have the metered limit `name`, unless a check has reserved that name.
fn find_unreserved(names: Option<&[String]>, bills: &[Bill], name: &String) -> Vec<usize> {
    let may_have = |at: &usize| bills[*at].1.is_empty() || bills[*at].1.contains(name);
    let owners: Vec<_> = (0..bills.len()).filter(may_have).collect();
    let is_reserved = names.is_some_and(|names| names.contains(name))
        || owners.iter().any(|at| bills[*at].0.cost.get(name).is_some());
    if is_reserved { Vec::new() } else { owners }
}

/// Rejects the cost of a commit as the cluster would (rule 13 of `counting.md`).
fn validate_commit(
    names: Option<&[String]>,
    bills: &[Bill],
    actual: &Cost,
    rejects_unknown_names: bool,
) -> Result<()> {
    let is_rejected = |name: &&String| match &find_unreserved(names, bills, name)[..] {
        [] => rejects_unknown_names && names.is_some_and(|names| !names.contains(name)),
        owners => owners.iter().filter(|at| bills[**at].1.contains(name)).count() > 1,
    };
    let reserved = bills
        .iter()
        .flat_map(|(usage, names)| names.iter().filter_map(|name| usage.cost.get(name)));
    let (message, code) = match actual {
        Cost::ByName(named) if let Some(name) = named.keys().find(is_rejected) => (
            format!(
                "the limit {name:?} was not reserved, and is not a metered limit of exactly one check"
            ),
            "unknown_limit",
        ),
        Cost::All(1..) if reserved.clone().min() != reserved.max() => (
            "the cost must name limits that were reserved with different costs".to_owned(),
            "invalid_field",
        ),
        _ => return Ok(()),
    };
    Err(Error::from_status(message, 400, Some(code.to_owned())))
}
