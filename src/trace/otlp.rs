//! Encodes spans as OTLP in JSON: `ExportTraceServiceRequest` of the OpenTelemetry protocol 1.x
//! (<https://opentelemetry.io/docs/specs/otlp/#json-protobuf-encoding>).
//!
//! In it, ids are hexadecimal strings, 64-bit integers are strings, and enumerations are numbers. Attributes follow
//! OpenTelemetry's conventions for HTTP servers, except for `url.path`, which would reveal names of objects and
//! identifiers.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::context::SpanId;
use super::tracer::FinishedSpan;

/// `SPAN_KIND_INTERNAL` and `SPAN_KIND_SERVER`.
const KIND_INTERNAL: u8 = 1;
const KIND_SERVER: u8 = 2;
/// `STATUS_CODE_ERROR`.
const STATUS_ERROR: u8 = 2;
/// Bits of `flags`: the trace is sampled; the next bit is valid; the parent is in another process.
const SAMPLED: u32 = 0x001;
const HAS_IS_REMOTE: u32 = 0x100;
const PARENT_IS_REMOTE: u32 = 0x200;

/// The process that the spans come from.
pub(super) fn resource(cluster: &str, node: u64) -> Value {
    json!({"attributes": [
        text("service.name", "tallykeep"),
        text("service.namespace", cluster),
        text("service.instance.id", &node.to_string()),
        text("service.version", env!("CARGO_PKG_VERSION")),
    ]})
}

/// The body of a request to the collector.
pub(super) fn body(resource: &Value, batch: &[FinishedSpan]) -> Vec<u8> {
    let spans: Vec<Value> = batch.iter().flat_map(spans).collect();
    let scope = json!({"name": "tallykeep", "version": env!("CARGO_PKG_VERSION")});
    let scoped = json!([{"scope": scope, "spans": spans}]);
    let body = json!({"resourceSpans": [{"resource": resource, "scopeSpans": scoped}]});
    serde_json::to_vec(&body).expect("a value serializes to JSON")
}

/// A request's span, and its child spans.
fn spans(finished: &FinishedSpan) -> Vec<Value> {
    let FinishedSpan { traced, children, ended, ended_at, request } = finished;
    let span = traced.span();
    let at = |moment: Instant| nanoseconds(*ended_at, ended.saturating_duration_since(moment));
    let trace = span.trace.to_string();
    let one = |id: SpanId, name: &str, kind: u8, began: Instant, ended: Instant| {
        json!({
            "traceId": trace, "spanId": id.to_string(), "name": name, "kind": kind,
            "startTimeUnixNano": at(began), "endTimeUnixNano": at(ended),
        })
    };

    let name = format!("{} {}", request.method, request.endpoint);
    let mut whole = one(span.id, &name, KIND_SERVER, span.began, *ended);
    let mut flags = SAMPLED | HAS_IS_REMOTE;
    if let Some(parent) = span.parent {
        whole["parentSpanId"] = json!(parent.to_string());
        flags |= PARENT_IS_REMOTE;
    }
    whole["flags"] = json!(flags);
    let mut attributes = vec![
        text("http.request.method", request.method),
        text("http.route", &request.endpoint),
        integer("http.response.status_code", request.status.into()),
        text("tallykeep.request_id", &request.request_id),
    ];
    if let Some([binding, class]) = &request.binding {
        attributes.push(text("tallykeep.binding", binding));
        attributes.push(text("tallykeep.class", class));
    }
    if request.status >= 500 {
        attributes.push(text("error.type", &request.status.to_string()));
        whole["status"] = json!({"code": STATUS_ERROR});
    }
    whole["attributes"] = json!(attributes);

    let mut spans = vec![whole];
    for child in children {
        let mut of = one(SpanId::unique(), child.name, KIND_INTERNAL, child.began, child.ended);
        of["parentSpanId"] = json!(span.id.to_string());
        of["flags"] = json!(SAMPLED | HAS_IS_REMOTE);
        if let Some(leader) = child.leader {
            of["attributes"] = json!([integer("tallykeep.leader_id", leader)]);
        }
        spans.push(of);
    }
    spans
}

/// The time `before` ahead of `at`, in ns since the Unix epoch.
fn nanoseconds(at: Duration, before: Duration) -> String {
    at.saturating_sub(before).as_nanos().to_string()
}

fn text(key: &str, value: &str) -> Value {
    json!({"key": key, "value": {"stringValue": value}})
}

fn integer(key: &str, value: u64) -> Value {
    json!({"key": key, "value": {"intValue": value.to_string()}})
}
