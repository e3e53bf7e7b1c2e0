//! Extends reservations, and renews them while their handles exist.

use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::error::Result;
use crate::limits::confirmation::{ReservationError, renew_or_readmit};
use crate::limits::reservation::Location;
use crate::transport::calls::Calls;
use crate::transport::response::Response;

const INTERVAL_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How long a reservation is renewed, so that work that hangs does not keep it open forever.
const RENEWAL_TIME_MAX: Duration = Duration::from_hours(24);

/// Controls the task that renews a reservation. Dropping it ends the task.
pub(crate) struct Renewal {
    due: watch::Sender<Instant>,
}

impl Renewal {
    /// Starts to renew a reservation that had the time `left` at the instant `since`. During the run of a queued
    /// job, a reservation that has expired is also checked again.
    pub(crate) fn start(
        calls: Arc<Calls>,
        location: Location,
        is_job_run: bool,
        since: Instant,
        left: Duration,
    ) -> Self {
        let (sender, mut receiver) = watch::channel(schedule(since, left));
        tokio::spawn(async move {
            loop {
                let due = *receiver.borrow_and_update();
                tokio::select! {
                    biased;
                    changed = receiver.changed() => if changed.is_err() { return },
                    () = renew(&calls, &location, is_job_run, due, since + RENEWAL_TIME_MAX) => return,
                }
            }
        });
        Self { due: sender }
    }

    /// Moves the next renewal, after the application has changed the expiry.
    pub(crate) fn reschedule(&self, since: Instant, left: Duration) {
        self.due.send_replace(schedule(since, left));
    }
}

fn schedule(since: Instant, left: Duration) -> Instant {
    since + (left / 2).clamp(INTERVAL_MIN, RENEWAL_TIME_MAX)
}

/// Renews a reservation from `due` until `end`, or until the cluster rejects that.
async fn renew(
    calls: &Calls,
    location: &Location,
    is_job_run: bool,
    mut due: Instant,
    end: Instant,
) {
    let mut backoff = INTERVAL_MIN;
    while due < end {
        sleep_until(due).await;
        let sent_at = Instant::now();
        // Most tasks end before their first request, and need no memory for it.
        let renewed = if is_job_run {
            Box::pin(renew_or_readmit(calls, location)).await
        } else {
            Box::pin(extend(calls, location, None)).await.map_err(ReservationError::from)
        };
        match renewed {
            Ok(left) => (due, backoff) = (schedule(sent_at, left), INTERVAL_MIN),
            Err(error) if may_recover(&error) => {
                due = Instant::now() + backoff;
                backoff = BACKOFF_MAX.min(backoff * 2);
            }
            Err(error) => return log::debug!("a reservation is no longer renewed: {error}"),
        }
    }
}

fn may_recover(error: &ReservationError) -> bool {
    match error {
        ReservationError::Denied(_) => true,
        ReservationError::Failed(error) => error.is_outage(),
        _ => false,
    }
}

/// Sets a reservation to expire in `ttl_ms` or, without one, renews it. Returns the time that is left.
pub(crate) async fn extend(
    calls: &Calls,
    location: &Location,
    ttl_ms: Option<u64>,
) -> Result<Duration> {
    calls.check_process()?;
    let left_ms = match location {
        Location::Cluster(id) => {
            let response = calls.send_single(&calls.api.extend(id, ttl_ms), None).await?;
            return parse_time_left(&response);
        }
        Location::Fallback { key, .. } => {
            calls.local.counts().extend(key, ttl_ms, calls.local.now_ms())
        }
    };
    // A local reservation that holds nothing needs no further renewal.
    Ok(left_ms.map_or(Duration::MAX, Duration::from_millis))
}

pub(crate) fn parse_time_left(response: &Response) -> Result<Duration> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Extended {
        expires_in_ms: u64,
    }
    Ok(Duration::from_millis(response.json::<Extended>()?.expires_in_ms))
}
