//! Collects the results of a run, and formats them for people and for scripts.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::ProgressBar;
use serde::Serialize;

use tallykeep_cli::bounds::PRINTED_ERRORS_MAX;
use tallykeep_cli::{errln, sanitize};

use super::Args;
use super::mix::Operation;
use super::pace::{Pacer, Turn};
use super::response::Completion;

/// The largest latency that the histogram records. Larger latencies are clamped to it.
const LATENCY_MAX: Duration = Duration::from_secs(120);

/// The result of a run. Scripts depend on the names of its fields.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    nodes: usize,
    /// The number of connections to all nodes.
    connections: usize,
    /// The time from the end of the warm-up to the last response.
    elapsed_ms: f64,
    /// The number of requests after the warm-up.
    requests: u64,
    /// Requests that were never sent, because all connections were busy or broken.
    unsent: u64,
    operations: BTreeMap<Operation, OperationSummary>,
    /// The number of invalid responses, including those of the warm-up.
    invalid: u64,
}

/// The results of one kind of request after the warm-up. `requests` is the sum of `responses` and `errors`.
#[derive(Debug, Default, Serialize)]
struct OperationSummary {
    requests: u64,
    /// Number of valid responses, including denied checks. The rate and the latencies cover only these responses.
    responses: u64,
    /// Number of checks that were denied.
    denied: u64,
    /// Number of failed requests: the sum of the fields `unavailable`, `lost` and `invalid`.
    errors: u64,
    /// Responses with the status 503.
    unavailable: u64,
    /// Requests whose connection broke, or that timed out.
    lost: u64,
    /// Responses with an unexpected status or shape.
    invalid: u64,
    rate_per_s: f64,
    p50_ms: f64,
    p90_ms: f64,
    p99_ms: f64,
    p99_9_ms: f64,
    max_ms: f64,
}

/// Collects the results of requests while a run is in progress.
pub(super) struct Recorder {
    /// The counts of each operation, and its latencies in µs.
    operations: BTreeMap<Operation, (OperationSummary, Histogram<u64>)>,
    /// The number of invalid responses, including those of the warm-up.
    invalid: u64,
    /// When the last request after the warm-up completed.
    last_completed: Option<Instant>,
    progress: ProgressBar,
}

impl Recorder {
    pub(super) fn new(progress: ProgressBar) -> Self {
        Self { operations: BTreeMap::new(), invalid: 0, last_completed: None, progress }
    }

    /// Records the result of a request. Prints the first few invalid responses to stderr.
    pub(super) fn record(&mut self, turn: Turn, operation: Operation, completion: &Completion) {
        if let Completion::Invalid(reason) = completion {
            self.invalid += 1;
            if self.invalid <= PRINTED_ERRORS_MAX {
                let name = operation.name();
                let reason = sanitize(reason);
                self.progress.suspend(|| errln!("invalid response from /{name}: {reason}"));
            }
        }
        if !turn.is_measured {
            return;
        }
        let now = Instant::now();
        self.last_completed = Some(now);
        self.progress.inc(1);
        let (counts, latencies_us) = self.operations.entry(operation).or_insert_with(|| {
            let histogram = Histogram::new_with_max(LATENCY_MAX.as_micros() as u64, 3);
            (OperationSummary::default(), histogram.expect("the bound and the precision are valid"))
        });
        counts.requests += 1;
        match completion {
            Completion::Succeeded | Completion::Denied => {
                counts.denied += u64::from(*completion == Completion::Denied);
                let latency = now.saturating_duration_since(turn.due_at).min(LATENCY_MAX);
                latencies_us.saturating_record(latency.as_micros() as u64);
            }
            Completion::Unavailable => counts.unavailable += 1,
            Completion::Lost => counts.lost += 1,
            Completion::Invalid(_) => counts.invalid += 1,
        }
    }

    /// Computes the summary, after all requests have completed.
    pub(super) fn finish(self, args: &Args, nodes: usize, pace: &Pacer) -> Summary {
        self.progress.finish_and_clear();
        let start = pace.warm_up_end();
        let elapsed = self.last_completed.unwrap_or(start).saturating_duration_since(start);
        let seconds = elapsed.as_secs_f64();
        let mut operations = BTreeMap::new();
        for (operation, (counts, latencies_us)) in self.operations {
            let quantile_ms = |quantile| latencies_us.value_at_quantile(quantile) as f64 / 1000.0;
            let responses = latencies_us.len();
            let summary = OperationSummary {
                responses,
                errors: counts.requests - responses,
                rate_per_s: if seconds > 0.0 { responses as f64 / seconds } else { 0.0 },
                p50_ms: quantile_ms(0.5),
                p90_ms: quantile_ms(0.9),
                p99_ms: quantile_ms(0.99),
                p99_9_ms: quantile_ms(0.999),
                max_ms: quantile_ms(1.0),
                ..counts
            };
            operations.insert(operation, summary);
        }
        Summary {
            nodes,
            connections: args.connections,
            elapsed_ms: seconds * 1000.0,
            requests: operations.values().map(|operation| operation.requests).sum(),
            unsent: pace.unsent_count(),
            operations,
            invalid: self.invalid,
        }
    }
}

impl Summary {
    /// Returns whether at least one response was valid, and none was invalid.
    pub(super) fn is_success(&self) -> bool {
        self.invalid == 0 && self.operations.values().any(|operation| operation.responses > 0)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { connections, nodes, requests, unsent, .. } = self;
        let seconds = self.elapsed_ms / 1000.0;
        writeln!(
            f,
            "{connections} connections to {nodes} nodes, {seconds:.2} s, {requests} requests"
        )?;
        writeln!(
            f,
            "\n{:<6} {:>10} {:>8} {:>10} {:>9} {:>9} {:>9} {:>9} {:>9}",
            "", "responses", "errors", "per s", "p50 ms", "p90 ms", "p99 ms", "p99.9 ms", "max ms"
        )?;
        for (operation, summary) in &self.operations {
            writeln!(
                f,
                "{:<6} {:>10} {:>8} {:>10.0} {:>9.2} {:>9.2} {:>9.2} {:>9.2} {:>9.2}",
                operation.name(),
                summary.responses,
                summary.errors,
                summary.rate_per_s,
                summary.p50_ms,
                summary.p90_ms,
                summary.p99_ms,
                summary.p99_9_ms,
                summary.max_ms
            )?;
        }
        writeln!(f)?;
        for (operation, summary) in &self.operations {
            let OperationSummary { denied, errors, unavailable, lost, invalid, .. } = *summary;
            let name = operation.name();
            if denied > 0 {
                writeln!(f, "{name}: {denied} denied")?;
            }
            if errors > 0 {
                writeln!(
                    f,
                    "{name}: {unavailable} unavailable (503), {lost} lost, {invalid} invalid"
                )?;
            }
        }
        if *unsent > 0 {
            writeln!(f, "{unsent} requests were never sent, so the latencies are too optimistic")?;
        }
        writeln!(f, "invalid responses: {}", self.invalid)
    }
}
