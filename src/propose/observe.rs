//! The metrics of the proposal pipeline.

use std::io;
use std::sync::LazyLock;

use tallykeep_machine::limits::reservation;
use tallykeep_machine::{Decision, Event, OperationResult, Outcome, next_alarm};
use tallykeep_raft::{Leadership, Node};
use tallykeep_runtime::metrics::{IntCounter, gauges, metrics};

/// Counters that are looked up only once, because every check uses them.
struct CheckCounters {
    admitted: IntCounter,
    admitted_by_shadow: IntCounter,
    denied: IntCounter,
}

static CHECKS: LazyLock<CheckCounters> = LazyLock::new(|| {
    let of = |outcome| metrics().checks.with_label_values(&[outcome]);
    CheckCounters {
        admitted: of("admitted"),
        admitted_by_shadow: of("admitted_by_shadow"),
        denied: of("refused"),
    }
});

/// Counts the checks in `outcome`. Skips replayed outcomes, which were counted before.
pub(super) fn count_checks(outcome: &Outcome) {
    match outcome {
        Outcome::Checked(decision) => count_check(decision),
        Outcome::CheckedAll { decisions, .. } | Outcome::Hit { decisions, .. } => {
            count_together(decisions)
        }
        Outcome::Several(results) => {
            let now = results.iter().filter(|result| !result.replayed);
            now.for_each(|OperationResult { outcome, .. }| count_checks(outcome));
        }
        _ => {}
    }
}

/// Counts checks that were decided together. If any was denied, only the denied checks are counted.
fn count_together(decisions: &[Decision]) {
    let is_admitted = decisions.iter().all(|decision| decision.limit_decision.allowed);
    let decided =
        decisions.iter().filter(|decision| is_admitted || !decision.limit_decision.allowed);
    decided.for_each(count_check);
}

fn count_check(decision: &Decision) {
    let counter = match (decision.limit_decision.allowed, decision.would_deny) {
        (true, false) => &CHECKS.admitted,
        (true, true) => &CHECKS.admitted_by_shadow,
        (false, _) => &CHECKS.denied,
    };
    counter.inc();
}

/// Counts ticks, and what they have removed.
pub(super) fn count_events(events: &[Event]) {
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

/// Updates the gauge of open reservations.
pub(super) fn update_reservations(node: &Node) {
    match reservation::totals(node.state()) {
        Ok(all) => {
            let reservations = i64::try_from(all.open).unwrap_or(i64::MAX);
            gauges().reservations.set(reservations);
        }
        Err(error) => tracing::error!(%error, "cannot read the reservations"),
    }
}

/// Returns how long the oldest alarm has been overdue, in ms, and updates its gauge. Returns 0 unless this node is the
/// leader.
pub(super) fn update_alarm_delay(node: &Node) -> io::Result<u64> {
    let alarm = match node.leadership() {
        Leadership::Local { .. } => next_alarm(node.state(), node.steady_ms())?,
        _ => None,
    };
    let overdue_ms = alarm.map_or(0, |at_ms| node.steady_ms().saturating_sub(at_ms));
    gauges().alarm_overdue_seconds.set(overdue_ms as f64 / 1000.0);
    Ok(overdue_ms)
}
