//! Tracing: spans of requests, exported to an OpenTelemetry collector.
//!
//! Ids follow W3C Trace Context. `http` starts a span ([`RequestSpan`]) for each sampled request, and ends it with the
//! response. `propose` adds child spans. Finished spans wait in a bounded queue, from which an [`Exporter`] sends them
//! by OTLP over HTTP. No request waits for the collector: if the queue is full, spans are dropped and counted. Without
//! an exporter, a request costs a few comparisons.
//!
//! See decision 0021 for the rationale.
#![cfg_attr(not(test), warn(clippy::unwrap_used))]

pub mod bounds;
mod context;
mod export;
mod otlp;
mod outage;
mod reply;
mod span;
#[cfg(test)]
mod tests;
mod tracer;

pub use context::{Context, SpanId, TraceId};
pub use export::{Exporter, check_endpoint, uses_tls};
pub use span::{RequestSpan, current};
pub use tracer::{ExportConfig, RequestInfo, Tracer, start};
