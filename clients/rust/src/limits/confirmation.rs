//! Confirms the reservation of a queued job before each run.

use std::fmt;
use std::time::Duration;

use serde::Deserialize;

use crate::error::Error;
use crate::limits::fallback::Fallback;
use crate::limits::limiter::{Decision, Reason};
use crate::limits::renewal;
use crate::limits::reservation::Location;
use crate::limits::verdict::Verdict;
use crate::transport::calls::Calls;

/// Why [`Reservation::confirm`](crate::Reservation::confirm) has failed. The work must not run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ReservationError {
    /// The limits no longer cover the expired reservation or, with [`Reason::Outage`], the cluster cannot decide that
    /// now. The decision has the retry time.
    Denied(Box<Decision>),
    /// The job is already billed.
    Committed,
    /// The reservation was released, or committed as failed.
    Released,
    /// The cluster does not know the id, as five minutes after a commit or a release.
    Unknown,
    /// A usage error, such as a wrong token, or an outage with [`Fallback::Fail`].
    Failed(Error),
}

impl From<Error> for ReservationError {
    fn from(error: Error) -> Self {
        match error.code() {
            Some("unknown_reservation") => Self::Unknown,
            _ => Self::Failed(error),
        }
    }
}

impl fmt::Display for ReservationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Denied(_) => f.write_str("the reservation is denied"),
            Self::Committed => f.write_str("the reservation is already committed"),
            Self::Released => f.write_str("the reservation is already released"),
            Self::Unknown => f.write_str("the reservation is unknown"),
            Self::Failed(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for ReservationError {}

/// Returns the time that the reservation has left, or zero if the fallback lets the work begin.
pub(crate) async fn confirm(
    calls: &Calls,
    location: &Location,
) -> Result<Duration, ReservationError> {
    let fallback = calls.local.fallback;
    let mut error = match renew_or_readmit(calls, location).await {
        Err(ReservationError::Failed(error)) => error,
        decided => return decided,
    };
    if error.is_outage() && fallback == Fallback::Allow {
        calls.local.warn(Verdict::JobStarted, &error);
        return Ok(Duration::ZERO);
    }
    if error.code() == Some("reservation_settled") {
        // No fallback allows the work any more, because it could not be billed.
        error = match has_succeeded(calls, location).await {
            Ok(true) => return Err(ReservationError::Committed),
            Ok(false) => return Err(ReservationError::Released),
            Err(error) => error,
        };
    }
    if error.is_outage() && fallback != Fallback::Fail {
        calls.local.warn(Verdict::JobDenied, &error);
        return Err(ReservationError::Denied(Box::new(Decision::deny(calls.local.now_ms()))));
    }
    Err(error.into())
}

/// Renews a reservation, or has an expired one checked again. Returns the time that is left.
pub(crate) async fn renew_or_readmit(
    calls: &Calls,
    location: &Location,
) -> Result<Duration, ReservationError> {
    // Unlike `/confirm`, a renewal succeeds even if the cluster's disks are almost full.
    match renewal::extend(calls, location, None).await {
        Err(error) if error.code() == Some("reservation_expired") => {}
        renewed => return Ok(renewed?),
    }
    let denial = match calls.send_single(&calls.api.confirm(location.id()?), None).await {
        Ok(response) if response.status == 200 => return Ok(renewal::parse_time_left(&response)?),
        response => response.and_then(|response| response.decision()),
    };
    let now_ms = calls.local.now_ms();
    let denial = denial.or_else(|error| match error.code() {
        Some("cost_exceeds_limit" | "unknown_limit") => {
            calls.local.warn_of_cost(&[], &error);
            Ok(Decision::deny_forever(Reason::RateLimited, now_ms))
        }
        // No fallback applies to a full quota, because the reservation is known to have expired.
        _ if error.status() == Some(507) => Ok(Decision::deny(now_ms)),
        _ => Err(error),
    })?;
    Err(ReservationError::Denied(Box::new(denial)))
}

/// Returns true if a reservation is committed, unless its commit reported a failure.
pub(crate) async fn has_succeeded(calls: &Calls, location: &Location) -> Result<bool, Error> {
    #[derive(Deserialize)]
    struct Status {
        state: String,
        #[serde(default)]
        failed: bool,
    }
    let response = calls.send_single(&calls.api.get_reservation(location.id()?), None).await?;
    let status = response.json::<Status>()?;
    Ok(status.state == "committed" && !status.failed)
}
