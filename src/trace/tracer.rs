//! Sampling, and the queue of the exporter.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use tallykeep_runtime::clock;
use tallykeep_runtime::metrics::{IntCounter, metrics};
use tallykeep_tls::Trust;

use super::context::{Context, TraceId};
use super::export::Exporter;
use super::span::{ChildSpan, RequestSpan};
use crate::bounds::SPANS_QUEUE_MAX;

/// Settings for exporting traces to an OpenTelemetry collector.
#[derive(Clone, Debug)]
pub struct ExportConfig {
    /// The collector's base URL, without `/v1/traces`.
    pub endpoint: String,
    /// The CAs that may sign the collector's certificate.
    pub trust: Trust,
    /// The share of requests that are sampled if the client does not decide, from 0 to 1.
    pub sampling_ratio: f64,
    /// The cluster's name.
    pub cluster: String,
    /// This node's id.
    pub node: u64,
}

/// A cheap handle that begins and ends spans. The default one samples nothing.
#[derive(Clone, Default)]
pub struct Tracer(Option<Arc<Shared>>);

struct Shared {
    /// A trace is sampled if the low 64 bits of its id are below this value. 2^64 samples all traces.
    threshold: u128,
    queue: mpsc::Sender<FinishedSpan>,
    dropped: IntCounter,
}

/// The span attributes of a completed request.
#[derive(Debug)]
pub struct RequestInfo {
    /// The HTTP method, or `_OTHER`.
    pub method: &'static str,
    /// The route template, which omits client-chosen names such as object names.
    pub endpoint: String,
    /// The binding and its class.
    pub binding: Option<[String; 2]>,
    /// The HTTP status of the response.
    pub status: u16,
    /// The request's id.
    pub request_id: String,
}

/// The span of a completed request.
#[derive(Debug)]
pub(super) struct FinishedSpan {
    pub(super) traced: RequestSpan,
    pub(super) children: Vec<ChildSpan>,
    pub(super) ended: Instant,
    /// The Unix time at which the request ended.
    pub(super) ended_at: Duration,
    pub(super) request: RequestInfo,
}

impl FinishedSpan {
    /// Returns the number of spans, including child spans.
    pub(super) fn span_count(&self) -> u64 {
        1 + self.children.len() as u64
    }
}

/// Creates a tracer and its exporter. The caller must run the exporter to send spans to the collector.
///
/// # Errors
/// If the settings are invalid.
pub fn start(export: ExportConfig) -> Result<(Tracer, Exporter), String> {
    let (queue, waiting) = mpsc::channel(SPANS_QUEUE_MAX);
    let exporter = Exporter::new(&export, waiting)?;
    // Exact, because the factor is a power of two.
    let threshold = (export.sampling_ratio * 2_f64.powi(64)) as u128;
    let dropped = metrics().spans.with_label_values(&["dropped"]);
    Ok((Tracer(Some(Arc::new(Shared { threshold, queue, dropped }))), exporter))
}

impl Tracer {
    /// Starts a request's span if the request is sampled. If the client sent a `parent`, its flag decides. Otherwise
    /// the sampling ratio decides, and the trace gets the id `trace_id`, or a new one.
    pub fn start_span(
        &self,
        parent: Option<Context>,
        trace_id: Option<TraceId>,
    ) -> Option<RequestSpan> {
        let shared = self.0.as_ref()?;
        match parent {
            Some(Context { trace, span, is_sampled }) => {
                is_sampled.then(|| RequestSpan::new(trace, Some(span)))
            }
            None => {
                let trace = trace_id.unwrap_or_else(TraceId::generate);
                let is_sampled = u128::from(trace.low_bits()) < shared.threshold;
                is_sampled.then(|| RequestSpan::new(trace, None))
            }
        }
    }

    /// Ends the span of a request that has just completed, and queues it for export.
    pub fn end_span(&self, traced: RequestSpan, request: RequestInfo) {
        let Some(shared) = &self.0 else { return };
        let ended = Instant::now();
        let children = std::mem::take(&mut *traced.0.children.lock());
        let ended_at = clock::to_unix_time(ended);
        let finished = FinishedSpan { traced, children, ended, ended_at, request };
        let spans = finished.span_count();
        if shared.queue.try_send(finished).is_err() {
            shared.dropped.inc_by(spans);
        }
    }
}
