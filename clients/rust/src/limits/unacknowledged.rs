//! Undoes unacknowledged calls: those that the cluster may have applied, although they got no decision. A reservation is
//! released, and a check is cancelled.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

use crate::api::Kind;
use crate::error::{Error, Result};
use crate::limits::cancellation;
use crate::limits::reservation::{Location, Reservation};
use crate::limits::settlement::SETTLEMENT_TARGET;
use crate::local_log;
use crate::transport::batch::{self, Outcome};
use crate::transport::calls::{Calls, RESEND_PAUSE};
use crate::transport::node::Transport;
use crate::transport::request::Request;

/// Maximum number of calls that wait to be undone.
const CALLS_MAX: usize = 100_000;
/// Maximum number of requests that are resent at the same time.
const IN_FLIGHT_MAX: usize = 16;
/// The end of a key's lifetime, in which nothing is resent. It covers a slow node and clock skew.
const KEY_SLACK: Duration = Duration::from_secs(10);

/// Becomes true once it is certain that the cluster will not bill the call. Otherwise the channel closes.
pub(crate) type Undone = watch::Receiver<bool>;

/// Bounds the calls that a client is undoing, and their requests.
pub(crate) struct UndoPermits {
    calls: Semaphore,
    requests: Semaphore,
}

impl Default for UndoPermits {
    fn default() -> Self {
        Self { calls: Semaphore::new(CALLS_MAX), requests: Semaphore::new(IN_FLIGHT_MAX) }
    }
}

/// A request for decisions, with all that is needed to repeat its key and its token.
pub(crate) struct SentRequest {
    pub(crate) transport: Transport,
    pub(crate) request: Request,
    /// Until when the cluster certainly keeps the key, on both clocks: an `Instant` may stop while the machine is
    /// suspended, and the system clock may be set back.
    key_end: (Instant, SystemTime),
}

impl SentRequest {
    /// Call this before the first attempt.
    pub(crate) fn new(transport: Transport, request: Request) -> Self {
        let lifetime = transport.key_ttl.saturating_sub(KEY_SLACK);
        let key_end = (Instant::now() + lifetime, SystemTime::now() + lifetime);
        Self { transport, request, key_end }
    }

    /// Starts to undo the `items` of this request, which has failed with `error`. Returns the error for each.
    pub(crate) fn undo(
        mut self,
        calls: &Arc<Calls>,
        kind: Kind,
        items: &[Vec<u8>],
        error: Error,
    ) -> Vec<Error> {
        // The key belongs to the whole batch, so it cannot be used to retry a single call.
        let mut errors = vec![error.with_key(None); items.len()];
        let (mut positions, mut pending) = (Vec::new(), Vec::new());
        for (position, item) in items.iter().enumerate() {
            let call = UnacknowledgedCall::new(kind, item, errors[position].clone());
            if kind == Kind::Reservations || cancellation::may_be_billed(&calls.local, &call.item) {
                errors[position] = call.to_error();
                positions.push(position);
                pending.push(call);
            }
        }
        if kind == Kind::Checks {
            self.request = cancellation::build_request(self.request, &positions, items.len());
        }
        if !pending.is_empty() {
            calls.spawn_delivery(&Handle::current(), self.resend(Arc::clone(calls), kind, pending));
        }
        errors
    }

    /// Sends the request until it has a result for each of `pending`, or its key may have expired.
    async fn resend(self, calls: Arc<Calls>, kind: Kind, pending: Vec<UnacknowledgedCall>) {
        let Self { transport, request, key_end: (end, end_time) } = self;
        let permits = &calls.undo_permits;
        let Ok(_calls) = permits.calls.try_acquire_many(pending.len() as u32) else { return };
        sleep(RESEND_PAUSE).await;
        let _request = permits.requests.acquire().await;
        let response = calls.resend(transport, &request, Some(end), &mut false, || ()).await;
        let may_key_be_expired = Instant::now() >= end || SystemTime::now() >= end_time;
        let outcomes = response
            .and_then(|response| {
                batch::split(&calls, kind == Kind::Reservations, &response, pending.len())
            })
            .inspect_err(|error| log::warn!("calls without a decision were not undone: {error}"));
        for (call, outcome) in pending.into_iter().zip(outcomes.unwrap_or_default()) {
            if kind == Kind::Reservations {
                call.release(&calls, outcome);
            } else if cancellation::is_conclusive(&outcome.response, may_key_be_expired) {
                call.undone.send_replace(true);
            }
        }
    }
}

/// Dropping a reservation that is not released writes it to the application's log, which also happens if the runtime
/// shuts down. A check is logged by its caller, which knows what the fallback has decided.
struct UnacknowledgedCall {
    kind: Kind,
    /// The item of a batch.
    item: Value,
    error: Error,
    undone: watch::Sender<bool>,
}

impl UnacknowledgedCall {
    fn new(kind: Kind, item: &[u8], error: Error) -> Self {
        let item = serde_json::from_slice(item).expect("the client has serialized the item");
        Self { kind, item, error, undone: watch::Sender::new(false) }
    }

    /// Returns the error for the caller.
    fn to_error(&self) -> Error {
        self.error.clone().with_undone(self.undone.subscribe())
    }

    /// Releases the reservation that the outcome of a retry names. Dropping a reservation releases it.
    fn release(mut self, calls: &Arc<Calls>, outcome: Outcome) {
        let body: Value = outcome.response.parse_body().unwrap_or_default();
        let expired = body["expiredReservation"].as_str();
        if let Some(id) = expired {
            drop(Reservation::new(calls, Location::Cluster(id.to_owned())));
        }
        // The cluster names no reservation whose record it has dropped, so that charge cannot be undone.
        let is_charged = |error: &Error| {
            has_expired(error) && expired.is_none() && self.item["onExpiry"] == "charge"
        };
        match outcome.response.error_for_status() {
            Err(error) if error.may_be_applied() || is_charged(&error) => self.error = error,
            _ => self.undone.send_modify(|is_undone| *is_undone = true),
        }
    }
}

impl Drop for UnacknowledgedCall {
    fn drop(&mut self) {
        if self.kind == Kind::Reservations && !*self.undone.borrow() {
            let line = json!({"unreleased": self.item, "reason": self.error.to_string()});
            local_log::write(SETTLEMENT_TARGET, line);
        }
    }
}

/// Returns true if a response was lost, and its reservation ended before the retry.
pub(crate) fn has_expired(error: &Error) -> bool {
    error.code() == Some("reservation_expired")
}

/// Returns the outcome of `item`, unless its reservation has expired unacknowledged. That one is released.
pub(crate) fn release_expired(
    calls: &Arc<Calls>,
    item: &[u8],
    outcome: Outcome,
) -> Result<Outcome> {
    let Some(error) = outcome.response.error_for_status().err().filter(has_expired) else {
        return Ok(outcome);
    };
    let reservation = UnacknowledgedCall::new(Kind::Reservations, item, error);
    let error = reservation.to_error();
    reservation.release(calls, outcome);
    Err(error)
}
