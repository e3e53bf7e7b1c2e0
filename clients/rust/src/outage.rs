//! Whether the cluster is known to give no decisions, and when to look again. No I/O.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::Error;

/// How long an outage is known after a request got no decision.
const KNOWN_TIME: Duration = Duration::from_secs(5);
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Outage {
    /// The last error, and until when the outage is known.
    known: Option<(Error, Instant)>,
    /// While a probe is in flight, this is its deadline. A flag would stay set if its runtime stopped.
    next_probe_at: Option<Instant>,
}

impl Outage {
    pub(crate) fn known(&self, now: Instant) -> Option<&Error> {
        self.known.as_ref().filter(|(_, until)| now < *until).map(|(error, _)| error)
    }

    /// Records how a request for decisions has ended. A full quota is no reason to stop asking for
    /// other limiters, and a mistake must not be hidden by a fallback.
    pub(crate) fn record(&mut self, error: Option<&Error>, now: Instant) {
        let error = error.filter(|error| error.is_outage() && !error.is_quota());
        self.known = error.map(|error| (error.clone(), now + KNOWN_TIME));
    }

    /// Whether a probe is due. If so, the outage is known until it ends.
    pub(crate) fn begin_probe(&mut self, now: Instant, deadline: Instant) -> bool {
        let is_due = self.next_probe_at.is_none_or(|at| at <= now);
        if let Some((_, until)) = self.known.as_mut().filter(|_| is_due) {
            *until = deadline.max(*until);
            self.next_probe_at = Some(deadline);
        }
        is_due
    }

    pub(crate) fn end_probe(&mut self, began: Instant) {
        self.next_probe_at = Some(began + PROBE_INTERVAL_MIN);
    }
}
