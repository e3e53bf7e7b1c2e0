//! The metrics of the proposal pipeline.

use std::io;

use tallykeep_machine::limits::reservation;
use tallykeep_machine::{Event, next_tick_ms};
use tallykeep_raft::{Leadership, Node};
use tallykeep_runtime::metrics::{gauges, metrics};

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
