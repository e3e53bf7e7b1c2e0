//! The metrics of the proposal pipeline.

use std::io;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use tallykeep_machine::limits::reservation;
use tallykeep_machine::{Decision, Event, OperationResult, Outcome, next_tick_ms};
use tallykeep_raft::{Leadership, Node};
use tallykeep_runtime::clock::{Clock, SystemClock};
use tallykeep_runtime::metrics::{IntCounter, gauges, metrics};

/// The metric counters for check outcomes. They are cached, because every check increments one of them.
struct CheckCounters {
    allowed: IntCounter,
    would_deny: IntCounter,
    denied: IntCounter,
    /// When the counters were zero, in ms since the Unix epoch.
    start_ms: u64,
    /// Measures the time since then.
    clock: SystemClock,
}

static CHECKS: LazyLock<CheckCounters> = LazyLock::new(|| {
    let of = |outcome| metrics().checks.with_label_values(&[outcome]);
    let clock = SystemClock::new();
    CheckCounters {
        allowed: of("allowed"),
        would_deny: of("would_deny"),
        denied: of("denied"),
        start_ms: clock.wall_ms(),
        clock,
    }
});

/// The checks whose decisions this process has sent to its clients.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CheckCounts {
    /// When counting began, in ms since the Unix epoch.
    pub start_ms: u64,
    /// The time since then, on a monotonic clock.
    pub elapsed_ms: u64,
    /// The number of allowed checks, including those that a soft limit would have denied.
    pub allowed: u64,
    /// The number of denied checks.
    pub denied: u64,
}

impl CheckCounts {
    /// Reads the current counts, which are those of the metric `tallykeep_checks_total`.
    pub fn read() -> Self {
        Self {
            start_ms: CHECKS.start_ms,
            elapsed_ms: CHECKS.clock.monotonic().as_millis().try_into().unwrap_or(u64::MAX),
            allowed: CHECKS.allowed.get() + CHECKS.would_deny.get(),
            denied: CHECKS.denied.get(),
        }
    }
}

/// Updates the metrics for the checks in `outcome`. Skips the stored outcomes of idempotent retries, which were counted
/// before.
pub(super) fn count_checks(outcome: &Outcome) {
    match outcome {
        Outcome::Checked(decision) => count_check(decision),
        Outcome::CheckedAll { decisions, .. } | Outcome::Hit { decisions, .. } => {
            count_atomic_check(decisions)
        }
        Outcome::Several(results) => {
            let now = results.iter().filter(|result| !result.replayed);
            now.for_each(|OperationResult { outcome, .. }| count_checks(outcome));
        }
        _ => {}
    }
}

/// Updates the metrics for the decisions of one atomic check. If any check was denied, only the denied checks are
/// counted.
fn count_atomic_check(decisions: &[Decision]) {
    let is_allowed = decisions.iter().all(|decision| decision.limit_decision.allowed);
    let decided =
        decisions.iter().filter(|decision| is_allowed || !decision.limit_decision.allowed);
    decided.for_each(count_check);
}

fn count_check(decision: &Decision) {
    let counter = match (decision.limit_decision.allowed, decision.would_deny) {
        (true, false) => &CHECKS.allowed,
        (true, true) => &CHECKS.would_deny,
        (false, _) => &CHECKS.denied,
    };
    counter.inc();
}

/// Updates the metrics for ticks, and for the expired data that they removed.
pub(super) fn count_tick_events(events: &[Event]) {
    for event in events {
        if let Event::Ticked(done) = event {
            let metrics = metrics();
            metrics.ticks.inc();
            metrics.alarm_windows.inc_by(done.windows);
            metrics.alarm_reservations.inc_by(done.reservations);
            metrics.alarm_entries.inc_by(done.entries);
            metrics.alarm_shards.inc_by(done.shards);
        }
    }
}

/// Updates the gauges of reservations.
pub(super) fn update_reservation_gauges(node: &Node) {
    match reservation::load_totals(node.state()) {
        Ok(all) => {
            let to_gauge = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
            gauges().reservations.set(to_gauge(all.open));
            gauges().reservations_expired.set(to_gauge(all.expired));
            gauges().reservations_dropped.set(to_gauge(all.dropped));
        }
        Err(error) => tracing::error!(%error, "cannot read the reservations"),
    }
}

/// Returns how long the oldest scheduled expiry has been overdue, in ms, and updates the gauge for this delay. Returns
/// 0 unless this node is the leader.
pub(super) fn measure_expiry_delay_ms(node: &Node) -> io::Result<u64> {
    let alarm = match node.leadership() {
        Leadership::Local { .. } => next_tick_ms(node.state(), node.steady_ms())?,
        _ => None,
    };
    let overdue_ms = alarm.map_or(0, |at_ms| node.steady_ms().duration_since_ms(at_ms));
    gauges().alarm_overdue_seconds.set(overdue_ms as f64 / 1000.0);
    Ok(overdue_ms)
}
