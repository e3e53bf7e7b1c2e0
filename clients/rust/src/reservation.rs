//! Reservations, and how they end.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::de::IgnoredAny;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::api::{self, Kind};
use crate::background::PendingItem;
use crate::calls::Calls;
use crate::check::Check;
use crate::error::{Error, Result};
use crate::fallback::LOCAL_PREFIX;
use crate::limiter::{Cost, Decision};
use crate::request::json;

/// The result of [`Client::reserve`](crate::Client::reserve).
#[derive(Debug)]
#[must_use = "dropping a reservation commits it"]
pub struct Reserved {
    /// Whether the request is within the limit.
    pub decision: Decision,
    /// The reservation; `None` if the request is denied.
    pub reservation: Option<Reservation>,
}

/// An estimated cost that is counted until the actual cost is known.
///
/// Dropping a reservation, as after an error, a panic or a cancellation, commits the cost that was
/// [recorded](Self::record) so far. For limits without a recorded cost, that is 0 if the reserved cost names them, and
/// otherwise the reserved cost. So a failed call frees its slot, and still counts as a request.
///
/// The drop never blocks, and works on any thread. A task sends the commit, so call
/// [`Client::flush`](crate::Client::flush) before the runtime shuts down.
#[must_use = "dropping a reservation commits it"]
pub struct Reservation {
    calls: Arc<Calls>,
    id: String,
    /// The runtime to use on a thread that has none.
    runtime: Option<Handle>,
    recorded: Option<Cost>,
    /// What a drop does, apart from the recorded cost.
    on_drop: Option<Settlement>,
}

enum Settlement {
    /// Without a cost, the reserved cost is final.
    Commit(Option<Cost>),
    Release,
}

impl Reservation {
    /// Creates a handle that a drop does not settle.
    pub(crate) fn new(calls: &Arc<Calls>, id: String) -> Self {
        let runtime = Handle::try_current().ok();
        Self { calls: Arc::clone(calls), id, runtime, recorded: None, on_drop: None }
    }

    /// Makes a drop release the reservation, because its caller may have gone before it arrives.
    pub(crate) fn release_on_drop(mut self) -> Self {
        self.on_drop = Some(Settlement::Release);
        self
    }

    /// Makes a drop commit the reservation of these checks.
    pub(crate) fn commit_on_drop(mut self, checks: &[Check<'_>]) -> Self {
        let named = checks.iter().filter(|check| matches!(check.cost, Cost::ByName(_)));
        let mut unused = named.map(|check| check.cost.clone()).reduce(Cost::merge);
        unused.iter_mut().flat_map(Cost::amounts).for_each(|amount| *amount = 0);
        self.on_drop = Some(Settlement::Commit(unused));
        self
    }

    /// Returns the reservation's id.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the id without settling the reservation, so that another process can do that with
    /// [`Client::reservation`](crate::Client::reservation). The recorded cost is discarded.
    ///
    /// If the decision is not [`counted`](Decision::counted), only this client and its clones know the id.
    pub fn into_id(mut self) -> String {
        self.on_drop = None;
        std::mem::take(&mut self.id)
    }

    /// Notes the total cost so far, without I/O. It replaces the cost that was recorded earlier, except that costs by
    /// name are merged.
    pub fn record(&mut self, cost: impl Into<Cost>) {
        self.recorded = self.recorded.take().into_iter().chain([cost.into()]).reduce(Cost::merge);
    }

    /// Settles the reservation at its actual cost: `cost`, or else the recorded cost, or else the reserved cost. Any
    /// unused amount is refunded, and any excess is counted, even beyond the limit. With a cost by name, unlisted
    /// limits have their recorded cost, or else the reserved cost.
    ///
    /// The commit starts with this call, and is sent even if the future is dropped. It is counted once, however often
    /// it is repeated.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `reservation_settled` if it was released, or committed with another cost;
    /// `unknown_limit` if the cost names a limit that was not reserved, not even with 0; `invalid_field` if the cost is
    /// a number other than 0, and metered limits were reserved with different costs. A rejected cost leaves the
    /// reservation open. After an outage error, the client resends the commit in the background for five minutes.
    pub fn commit(mut self, cost: impl Into<Option<Cost>>) -> impl Future<Output = Result<()>> {
        let cost = self.recorded.take().into_iter().chain(cost.into()).reduce(Cost::merge);
        self.settle(Settlement::Commit(cost))
    }

    /// Refunds everything that the reservation has counted. The release is sent like a [commit](Self::commit).
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `reservation_settled` if it was committed.
    pub fn release(self) -> impl Future<Output = Result<()>> {
        self.settle(Settlement::Release)
    }

    /// Sets the reservation to expire `ttl` from now: 1 ms to a day.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `reservation_expired` if it has expired.
    pub async fn extend(&self, ttl: Duration) -> Result<()> {
        let ttl_ms = api::ttl_ms(ttl)?;
        self.calls.check_process()?;
        let Calls { api, local, .. } = &*self.calls;
        if self.id.starts_with(LOCAL_PREFIX) {
            local.counts().extend(&self.id, local.now_ms() + ttl_ms);
            return Ok(());
        }
        let response = self.calls.send_single(&api.extend(&self.id, ttl_ms), None).await?;
        response.json::<IgnoredAny>().map(drop)
    }

    /// Prefers the current runtime, because the reservation's own may be idle or gone.
    fn find_runtime(&self) -> Option<Handle> {
        Handle::try_current().ok().or_else(|| self.runtime.clone())
    }

    fn settle(mut self, settlement: Settlement) -> impl Future<Output = Result<()>> {
        self.on_drop = None;
        let started = self.find_runtime().map(|runtime| self.start(&settlement, &runtime));
        async move {
            // In `block_on(client.reservation(id).commit(None))`, there is no runtime before the first poll.
            let result = started.unwrap_or_else(|| self.start(&settlement, &Handle::current()))?;
            result.await.unwrap_or_else(|_| Err(Error::unsent().with_unknown_outcome(true)))
        }
    }

    /// Applies a settlement locally, or starts the task that sends it. Returns the channel of its result.
    fn start(
        &self,
        settlement: &Settlement,
        runtime: &Handle,
    ) -> Result<oneshot::Receiver<Result<()>>> {
        let Self { calls, id, .. } = self;
        calls.check_process()?;
        let (mut item, actual) = match settlement {
            Settlement::Commit(cost) => (json!({"action": "commit", "cost": cost}), cost.as_ref()),
            Settlement::Release => (json!({"action": "release"}), Some(&Cost::All(0))),
        };
        if let Some(cost) = actual {
            cost.validate("cost")?;
            cost.validate_names()?;
        }
        let (sender, receiver) = oneshot::channel();
        if id.starts_with(LOCAL_PREFIX) {
            let usage = calls.local.counts().settle(id, actual, calls.local.now_ms())?;
            usage.into_iter().for_each(|usage| usage.report(calls, runtime));
            sender.send(Ok(())).expect("the receiver is in scope");
        } else {
            item["reservation"] = id.as_str().into();
            let item = PendingItem(Kind::Settlements, Some(json(&item)));
            calls.spawn_delivery(runtime, item.settle(Arc::clone(calls), sender));
        }
        Ok(receiver)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let Some(mut settlement) = self.on_drop.take() else { return };
        if let Settlement::Commit(cost) = &mut settlement {
            *cost = cost.take().into_iter().chain(self.recorded.take()).reduce(Cost::merge);
        }
        if let Some(Err(error)) = self.find_runtime().map(|one| self.start(&settlement, &one)) {
            log::error!("the dropped reservation {} cannot be settled: {error}", self.id);
        }
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation").field("id", &self.id).finish_non_exhaustive()
    }
}
