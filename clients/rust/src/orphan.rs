//! Releases orphans: reservations that the cluster may have made, although their calls got no decision.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::api::Kind;
use crate::batch;
use crate::calls::{Calls, RESEND_PAUSE};
use crate::error::{Error, Result};
use crate::request::Request;
use crate::settlement::SETTLEMENT_TARGET;
use crate::transport::Transport;

pub(crate) const ORPHAN_BATCHES_MAX: usize = 100;
/// The end of a key's lifetime, in which nothing is resent. It covers a slow node and clock skew.
const KEY_SLACK: Duration = Duration::from_secs(10);

/// Becomes true once it is certain that the cluster will not bill an orphan. Otherwise the channel closes.
pub(crate) type Released = watch::Receiver<bool>;

/// Dropping an orphan that is not released writes it to the application's log, which also happens if the runtime shuts
/// down.
pub(crate) struct Orphan {
    /// The item of `POST /reserve/batch`.
    item: Value,
    error: Error,
    released: watch::Sender<bool>,
}

impl Orphan {
    pub(crate) fn new(item: &[u8], error: Error) -> Self {
        let item = serde_json::from_slice(item).expect("the client has serialized the item");
        Self { item, error, released: watch::Sender::new(false) }
    }

    /// Returns the error for the orphan's caller.
    pub(crate) fn to_error(&self) -> Error {
        self.error.clone().with_released(self.released.subscribe())
    }

    /// Notes the cluster's result for the orphan's item.
    fn resolve(mut self, result: Result<()>) {
        let is_charged = |error: &Error| {
            error.code() == Some("reservation_expired") && self.item["onExpiry"] == "charge"
        };
        match result {
            Err(error) if error.may_be_applied() || is_charged(&error) => self.error = error,
            _ => self.released.send_modify(|is_released| *is_released = true),
        }
    }
}

impl Drop for Orphan {
    fn drop(&mut self) {
        if !*self.released.borrow() {
            let line = json!({"unreleased": self.item, "reason": self.error.to_string()});
            log::error!(target: SETTLEMENT_TARGET, "{line}");
        }
    }
}

/// Resends the `request` of `orphans` with its key and its token, to learn their ids, and releases them.
pub(crate) async fn release(
    calls: Arc<Calls>,
    transport: Transport,
    request: Request,
    deadline: Instant,
    orphans: Vec<Orphan>,
) {
    let Ok(_permit) = calls.resent_orphans.try_acquire() else { return };
    let end = deadline + calls.key_margin.saturating_sub(KEY_SLACK);
    sleep(RESEND_PAUSE).await;
    let response = calls.resend(transport, &request, Some(end)).await;
    let outcomes =
        response.and_then(|it| batch::split(&calls, Kind::Reservations, &it, orphans.len()));
    // Dropping an outcome releases its reservation.
    for (orphan, outcome) in orphans.into_iter().zip(outcomes.unwrap_or_default()) {
        orphan.resolve(outcome.response.error_for_status());
    }
}
