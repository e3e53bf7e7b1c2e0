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

/// The OTLP span kinds `SPAN_KIND_INTERNAL` and `SPAN_KIND_SERVER`.
const KIND_INTERNAL: u8 = 1;
const KIND_SERVER: u8 = 2;
/// The OTLP span status `STATUS_CODE_ERROR`.
const STATUS_ERROR: u8 = 2;
/// The bit of an OTLP span's `flags` which indicates that the trace is sampled.
const SAMPLED: u32 = 0x001;
const HAS_IS_REMOTE: u32 = 0x100;
const PARENT_IS_REMOTE: u32 = 0x200;

/// Returns the OTLP resource that describes this process.
pub(super) fn encode_resource(cluster: &str, node: u64) -> Value {
    json!({"attributes": [
        string_attr("service.name", "tallykeep"),
        string_attr("service.namespace", cluster),
        string_attr("service.instance.id", &node.to_string()),
        string_attr("service.version", env!("CARGO_PKG_VERSION")),
    ]})
}

/// Encodes a batch of spans as the body of an export request.
pub(super) fn encode_batch(resource: &Value, batch: &[FinishedSpan]) -> Vec<u8> {
    let spans: Vec<Value> = batch.iter().flat_map(encode_spans).collect();
    let scope = json!({"name": "tallykeep", "version": env!("CARGO_PKG_VERSION")});
    let scoped = json!([{"scope": scope, "spans": spans}]);
    let body = json!({"resourceSpans": [{"resource": resource, "scopeSpans": scoped}]});
    serde_json::to_vec(&body).expect("a value serializes to JSON")
}

/// Encodes a request's span and its child spans.
fn encode_spans(finished: &FinishedSpan) -> Vec<Value> {
    let FinishedSpan { traced, children, ended, ended_at, request } = finished;
    let span = &traced.0;
    let at =
        |moment: Instant| unix_nanos_before(*ended_at, ended.saturating_duration_since(moment));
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
        string_attr("http.request.method", request.method),
        string_attr("http.route", &request.endpoint),
        int_attr("http.response.status_code", request.status.into()),
        string_attr("tallykeep.request_id", &request.request_id),
    ];
    if let Some([binding, class]) = &request.binding {
        attributes.push(string_attr("tallykeep.binding", binding));
        attributes.push(string_attr("tallykeep.class", class));
    }
    if request.status >= 500 {
        attributes.push(string_attr("error.type", &request.status.to_string()));
        whole["status"] = json!({"code": STATUS_ERROR});
    }
    whole["attributes"] = json!(attributes);

    let mut spans = vec![whole];
    for child in children {
        let mut of = one(SpanId::generate(), child.name, KIND_INTERNAL, child.began, child.ended);
        of["parentSpanId"] = json!(span.id.to_string());
        of["flags"] = json!(SAMPLED | HAS_IS_REMOTE);
        if let Some(leader) = child.leader {
            of["attributes"] = json!([int_attr("tallykeep.leader_id", leader)]);
        }
        spans.push(of);
    }
    spans
}

/// Formats the Unix time that is `age` before `time`, in nanoseconds.
fn unix_nanos_before(time: Duration, age: Duration) -> String {
    time.saturating_sub(age).as_nanos().to_string()
}

fn string_attr(key: &str, value: &str) -> Value {
    json!({"key": key, "value": {"stringValue": value}})
}

fn int_attr(key: &str, value: u64) -> Value {
    json!({"key": key, "value": {"intValue": value.to_string()}})
}
