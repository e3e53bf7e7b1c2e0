//! Tracks whether the cluster is in an outage, and when to probe it again. No I/O.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::Error;

/// How long the client assumes an outage after a request received no decision.
const OUTAGE_TTL: Duration = Duration::from_secs(5);
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Outage {
    /// The last error, and the time until which the outage is assumed to last.
    known: Option<(Error, Instant)>,
    /// While a probe is in flight, this is its deadline. A flag would stay set if its runtime stopped.
    next_probe_at: Option<Instant>,
    /// When the first request since the last decision was sent.
    waiting_since: Option<Instant>,
}

impl Outage {
    pub(crate) fn current_error(&self, now: Instant) -> Option<&Error> {
        self.known.as_ref().filter(|(_, until)| now < *until).map(|(error, _)| error)
    }

    pub(crate) fn begin_request(&mut self, now: Instant) {
        self.waiting_since.get_or_insert(now);
    }

    /// Returns true if the cluster has been asked for a whole `timeout`, and has decided nothing.
    pub(crate) fn is_silent(&self, timeout: Duration, now: Instant) -> bool {
        self.waiting_since.is_some_and(|since| now >= since + timeout)
    }

    /// Records the result of a request for decisions. A full storage quota is not recorded as an outage, because other
    /// limiters may still work. Neither is a usage error, because a fallback must not hide it.
    pub(crate) fn record(&mut self, error: Option<&Error>, now: Instant) {
        let error = error.filter(|error| error.is_outage() && !error.is_quota());
        self.known = error.map(|error| (error.clone(), now + OUTAGE_TTL));
        if error.is_none() {
            self.waiting_since = None;
        }
    }

    /// Starts a probe if one is due, and returns true in that case. The outage is then assumed to last at least until
    /// `deadline`.
    pub(crate) fn begin_probe(&mut self, now: Instant, deadline: Instant) -> bool {
        let is_due = self.next_probe_at.is_none_or(|at| at <= now);
        if is_due && let Some((_, until)) = &mut self.known {
            *until = deadline.max(*until);
            self.next_probe_at = Some(deadline);
        }
        is_due
    }

    pub(crate) fn end_probe(&mut self, began: Instant) {
        self.next_probe_at = Some(began + PROBE_INTERVAL_MIN);
    }
}
