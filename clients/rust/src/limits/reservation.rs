//! Reservations, and how they end.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::api;
use crate::audit::entry::NewEntry;
use crate::error::{Error, ErrorKind, Result};
use crate::limits::attached_entry::AttachedEntry;
use crate::limits::check::Group;
use crate::limits::confirmation::{self, ReservationError};
use crate::limits::fallback::Bill;
use crate::limits::limiter::{Cost, Decision};
use crate::limits::renewal::{self, Renewal};
use crate::limits::settlement::{Action, Estimate, Settlement};
use crate::limits::unacknowledged::Undone;
use crate::limits::waiting::{Key, build_key};
use crate::transport::calls::Calls;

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
/// While this value exists, a task [renews](crate::Builder::renew_reservations) the reservation. To hand it to a queue,
/// call [`into_id`](Self::into_id). A handle that is made from that id renews only after [`confirm`](Self::confirm), and
/// dropping it settles nothing.
///
/// Dropping the original, as after an error, a panic or a cancellation, commits the cost that was
/// [recorded](Self::record) so far. For limits without a recorded cost, that is 0 if they are metered or the reserved
/// cost names them, and otherwise the reserved cost. So a failed call frees its slot, bills only what it has recorded,
/// and still counts as a request.
///
/// If a recorded cost is rejected, after a drop or in `commit(None)`, the client commits again without the rejected
/// names, and logs an error that says what was billed. If no name remains, or the node does not list them,
/// it commits as if nothing had been recorded.
///
/// The drop never blocks, and works on any thread. A task sends the commit, so call
/// [`Client::flush`](crate::Client::flush) before the runtime shuts down.
///
/// A settlement that is rejected or given up goes to the `log` target `tallykeep::usage`, as a JSON item of
/// `POST /settle/batch`. The target `tallykeep::settlement` gets the item with the further fields `reason`,
/// `mayBeBilled` and `reserved`, which lists the `type`, `identifier` and `cost` of each check that the handle knows.
/// A reservation whose response was lost, and which cannot be released, appears there as `unreleased`. A commit
/// that is still resent goes to `tallykeep::usage` after the prefix `tallykeep: pending commit: `.
#[must_use = "dropping a reservation commits it"]
pub struct Reservation {
    calls: Arc<Calls>,
    location: Location,
    /// The runtime to use on a thread that has none.
    runtime: Option<Handle>,
    /// Empty for a handle made from an id.
    reserved: Vec<Estimate>,
    /// The queue that the settlement wakes. Unknown for a handle made from an id.
    queue: Option<Key>,
    recorded: Option<Cost>,
    entry: AttachedEntry,
    renewal: Option<Renewal>,
    on_drop: Option<Action>,
    is_job_run: bool,
}

/// Where a reservation is kept.
#[derive(Clone)]
pub(crate) enum Location {
    /// In the cluster, under this id.
    Cluster(String),
    /// In the fallback's counts, under `key`. The handle owns the bills, so that they outlast the ttl. With
    /// `bill_after`, they are reported only once the cluster's copy of the reservation is released. `names`
    /// are the limits that were reserved, unless a policy is not cached.
    Fallback {
        key: String,
        names: Option<Vec<String>>,
        bills: Vec<Bill>,
        bill_after: Option<Undone>,
    },
}

impl Location {
    pub(crate) fn id(&self) -> Result<&str> {
        let message = "the reservation has no id, because the cluster made no decision, and only the fallback allowed it";
        match self {
            Self::Cluster(id) => Ok(id),
            Self::Fallback { .. } => Err(Error::new(ErrorKind::NoResponse, message)),
        }
    }
}

impl Reservation {
    /// Creates a handle that a drop releases, because its caller may have gone before it arrives.
    pub(crate) fn new(calls: &Arc<Calls>, location: Location) -> Self {
        Self {
            calls: Arc::clone(calls),
            location,
            runtime: Handle::try_current().ok(),
            reserved: Vec::new(),
            queue: None,
            recorded: None,
            entry: AttachedEntry::default(),
            renewal: None,
            on_drop: Some(Action::Release),
            is_job_run: false,
        }
    }

    pub(crate) fn from_id(calls: &Arc<Calls>, id: &str) -> Self {
        let mut handle = Self::new(calls, Location::Cluster(id.to_owned()));
        handle.on_drop = None;
        handle
    }

    /// Prepares the handle for the application: the reservation is renewed, and a drop commits it.
    pub(crate) fn hand_over(mut self, group: &Group<'_>, since: Instant, ttl: Duration) -> Self {
        self.reserved = group.checks.iter().map(Estimate::from).collect();
        self.queue = Some(build_key(group));
        self.on_drop = Some(Action::CommitFailed);
        self.start_renewal(since, ttl);
        self
    }

    fn start_renewal(&mut self, since: Instant, left: Duration) {
        if self.calls.renew_reservations {
            let (calls, location) = (Arc::clone(&self.calls), self.location.clone());
            self.renewal = Some(Renewal::start(calls, location, self.is_job_run, since, left));
        }
    }

    /// Begins a run of a queued job: `client.reservation(id).confirm().await?`. The reservation is renewed or, if it
    /// has expired, checked again. The returned handle keeps renewing it.
    ///
    /// [Commit](Self::commit) if the work succeeds. Of concurrent runs, the first commit counts, and the others
    /// succeed without effect. Dropping the handle leaves the reservation open for the next run, so
    /// [release](Self::release) it after the final failure.
    ///
    /// # Errors
    /// If the reservation cannot be confirmed. During an outage, only
    /// [`Fallback::Allow`](crate::Fallback::Allow) lets the job start.
    pub async fn confirm(mut self) -> std::result::Result<Self, ReservationError> {
        self.on_drop = None;
        self.is_job_run = true;
        self.runtime = Some(Handle::current());
        let sent_at = Instant::now();
        let left = confirmation::confirm(&self.calls, &self.location).await?;
        self.start_renewal(sent_at, left);
        Ok(self)
    }

    /// Returns the reservation's id.
    ///
    /// # Errors
    /// An [outage](Error::is_outage), if only the fallback has allowed the request. No other process could bill it.
    pub fn id(&self) -> Result<&str> {
        self.location.id()
    }

    /// Returns the id without settling the reservation, so that another process can do that with
    /// [`Client::reservation`](crate::Client::reservation). Renewal stops, and the recorded cost is discarded.
    ///
    /// # Errors
    /// As [`id`](Self::id). The reservation is then released.
    pub fn into_id(mut self) -> Result<String> {
        let id = self.id().map(str::to_owned);
        self.recorded = None;
        self.on_drop = id.is_err().then_some(Action::Release);
        id
    }

    /// Notes the total cost so far, without I/O. It replaces the cost that was recorded earlier, except that costs by
    /// name are merged.
    pub fn record(&mut self, cost: impl Into<Cost>) {
        self.recorded = self.recorded.take().into_iter().chain([cost.into()]).reduce(Cost::merge);
    }

    /// Notes the audit entry that the commit stores, as [`Check::entry`](crate::Check::entry) does. It replaces an
    /// earlier one. If the fallback has allowed the request without a cached policy, a commit by name can become several
    /// charges, and each stores the entry with its own amounts.
    pub fn record_entry(&mut self, entry: &NewEntry) {
        self.entry = self.calls.api.attach(Some(entry));
    }

    /// Settles the reservation at its actual cost: `cost`, or else the recorded cost, or else the reserved cost. Any
    /// unused amount is refunded, and any excess is counted, even beyond the limit. With a cost by name, unlisted
    /// limits have their recorded cost, or else the reserved cost. If the reserved cost named limits, a number above 0
    /// applies only to those and to metered limits that were reserved. A cost by name may also bill a metered limit
    /// that no check has reserved, if exactly one check has it. If the fallback has reserved a number without a cached
    /// policy, unlisted limits are billed at most the smallest listed amount.
    ///
    /// The commit starts with this call, and is sent even if the future is dropped. It is counted once, however often
    /// it is repeated.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `reservation_settled` if it was released, or committed with another cost;
    /// `unknown_limit` if the cost names any other limit that was not reserved; `invalid_field` if the cost is
    /// a number other than 0, and metered limits were reserved with different costs. A rejected `cost` leaves the
    /// cluster's reservation open. Without a `cost`, a rejected recorded cost is an error too, but the
    /// [rest of it](Reservation) is committed.
    ///
    /// After `unknown_reservation`, the reservation may be billed already. After an outage error, the client resends
    /// up to 100,000 settlements in the background until the cluster responds.
    pub fn commit(mut self, cost: impl Into<Option<Cost>>) -> impl Future<Output = Result<()>> {
        let cost = cost.into();
        let may_amend = cost.is_none();
        if let Some(cost) = cost {
            self.record(cost);
        }
        self.settle(if self.is_job_run { Action::CommitJobRun } else { Action::Commit }, may_amend)
    }

    /// Refunds everything that the reservation has counted. The release is sent like a [commit](Self::commit).
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `reservation_settled` if it was committed.
    pub fn release(mut self) -> impl Future<Output = Result<()>> {
        self.recorded = None;
        self.settle(Action::Release, false)
    }

    /// Sets the reservation to expire `ttl` from now: 1 ms to a day.
    ///
    /// # Errors
    /// Any [`crate::ErrorKind`]; `reservation_expired` if it has expired.
    pub async fn extend(&self, ttl: Duration) -> Result<()> {
        let sent_at = Instant::now();
        let left = renewal::extend(&self.calls, &self.location, Some(api::ttl_ms(ttl)?)).await?;
        if let Some(renewal) = &self.renewal {
            renewal.reschedule(sent_at, left);
        }
        Ok(())
    }

    /// Starts the settlement, and returns a future of its result.
    fn settle(
        &mut self,
        action: Action,
        may_amend: bool,
    ) -> impl Future<Output = Result<()>> + use<> {
        self.on_drop = None;
        let (cost, reserved) = (self.recorded.take(), std::mem::take(&mut self.reserved));
        let (location, queue) = (self.location.clone(), self.queue.take());
        let entry = std::mem::take(&mut self.entry);
        let entry = if action == Action::Release { AttachedEntry::default() } else { entry };
        let settlement = Settlement::new(location, action, cost, entry, reserved, queue, may_amend);
        let calls = Arc::clone(&self.calls);
        // The current runtime is preferred, because the reservation's own may be idle or gone.
        let started = match Handle::try_current().ok().or(self.runtime.take()) {
            Some(runtime) => Ok(settlement.start(&calls, &runtime)),
            None => Err(settlement),
        };
        async move {
            // In `block_on(client.reservation(id).commit(None))`, there is no runtime before the first poll.
            let result = started.unwrap_or_else(|one| one.start(&calls, &Handle::current()));
            result.await.unwrap_or_else(|_| Err(Error::unsent().with_unknown_outcome(true)))
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(action) = self.on_drop {
            drop(self.settle(action, true));
        }
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation").field("id", &self.id().ok()).finish_non_exhaustive()
    }
}
