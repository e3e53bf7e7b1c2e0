//! Releases unacknowledged reservations: those that the cluster may have made, although their calls got no decision.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::api::Kind;
use crate::error::{Error, Result};
use crate::limits::reservation::{Location, Reservation};
use crate::limits::settlement::SETTLEMENT_TARGET;
use crate::local_log;
use crate::transport::batch::{self, Outcome};
use crate::transport::calls::{Calls, RESEND_PAUSE};
use crate::transport::node::Transport;
use crate::transport::request::Request;

pub(crate) const UNACKNOWLEDGED_BATCHES_MAX: usize = 100;
/// The end of a key's lifetime, in which nothing is resent. It covers a slow node and clock skew.
const KEY_SLACK: Duration = Duration::from_secs(10);

/// Becomes true once it is certain that the cluster will not bill the reservation. Otherwise the channel closes.
pub(crate) type Released = watch::Receiver<bool>;

/// Dropping one that is not released writes it to the application's log, which also happens if the runtime shuts down.
pub(crate) struct UnacknowledgedReservation {
    /// The item of `POST /reserve/batch`.
    item: Value,
    error: Error,
    released: watch::Sender<bool>,
}

impl UnacknowledgedReservation {
    pub(crate) fn new(item: &[u8], error: Error) -> Self {
        let item = serde_json::from_slice(item).expect("the client has serialized the item");
        Self { item, error, released: watch::Sender::new(false) }
    }

    /// Returns the error for the call that made the reservation.
    pub(crate) fn to_error(&self) -> Error {
        self.error.clone().with_released(self.released.subscribe())
    }

    /// Releases the reservation that the outcome of a retry names. Dropping a reservation releases it.
    fn resolve(mut self, calls: &Arc<Calls>, outcome: Outcome) {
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
            _ => self.released.send_modify(|is_released| *is_released = true),
        }
    }
}

impl Drop for UnacknowledgedReservation {
    fn drop(&mut self) {
        if !*self.released.borrow() {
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
    let reservation = UnacknowledgedReservation::new(item, error);
    let error = reservation.to_error();
    reservation.resolve(calls, outcome);
    Err(error)
}

/// Resends the `request` of `reservations` with its key and its token, to learn their ids, and releases them.
pub(crate) async fn release(
    calls: Arc<Calls>,
    transport: Transport,
    request: Request,
    deadline: Instant,
    reservations: Vec<UnacknowledgedReservation>,
) {
    let Ok(_permit) = calls.resent_reservation_batches.try_acquire() else { return };
    let end = deadline + calls.key_margin.saturating_sub(KEY_SLACK);
    sleep(RESEND_PAUSE).await;
    let response = calls.resend(transport, &request, Some(end), &mut false, || ()).await;
    let outcomes =
        response.and_then(|it| batch::split(&calls, Kind::Reservations, &it, reservations.len()));
    for (reservation, outcome) in reservations.into_iter().zip(outcomes.unwrap_or_default()) {
        reservation.resolve(&calls, outcome);
    }
}
