//! Exports spans to a fake collector.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::routing::post;
use serde_json::Value;
use tokio::net::TcpListener;

use tallykeep_runtime::metrics::metrics;
use tallykeep_tls::Trust;

use super::*;
use crate::bounds::{SPAN_CHILDREN_MAX, SPANS_QUEUE_MAX, SPANS_RETRY_AFTER_MAX};

/// A collector's response: the status, the `Retry-After` header (empty to omit it), and the body.
type CannedResponse = (StatusCode, &'static str, &'static str);

#[derive(Default)]
struct Collector {
    received: Mutex<Vec<Value>>,
    /// The time at which each request arrived.
    received_at: Mutex<Vec<Instant>>,
    /// The responses to send, in reverse order. Once they are used up, the collector responds with 200.
    responses: Mutex<Vec<CannedResponse>>,
}

async fn handle_export(
    State(collector): State<Arc<Collector>>,
    headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, HeaderMap, &'static str) {
    assert_eq!(headers["content-type"], "application/json");
    collector.received_at.lock().unwrap().push(Instant::now());
    collector.received.lock().unwrap().push(serde_json::from_slice(&body).unwrap());
    let success = (StatusCode::OK, "", r#"{"partialSuccess":{}}"#);
    let (status, retry_after, body) = collector.responses.lock().unwrap().pop().unwrap_or(success);
    let mut headers = HeaderMap::new();
    if !retry_after.is_empty() {
        headers.insert("retry-after", HeaderValue::from_static(retry_after));
    }
    (status, headers, body)
}

/// Starts a fake collector that replies with `responses` in order. Returns the collector and its
/// URL.
async fn collector(responses: &[CannedResponse]) -> (Arc<Collector>, String) {
    let collector = Arc::new(Collector::default());
    collector.responses.lock().unwrap().extend(responses.iter().rev());
    let router =
        Router::new().route("/base/v1/traces", post(handle_export)).with_state(collector.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/base/", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, router).await });
    (collector, url)
}

fn export(endpoint: String, sampling_ratio: f64) -> ExportConfig {
    ExportConfig { endpoint, trust: Trust::empty(), sampling_ratio, cluster: "c".into(), node: 7 }
}

fn request(status: u16) -> RequestInfo {
    RequestInfo {
        method: "POST",
        endpoint: "/check".into(),
        binding: Some(["RATE_LIMITER".into(), "RateLimiter".into()]),
        status,
        request_id: "r-1".into(),
    }
}

/// Waits until a condition holds.
async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(60), "{description}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Returns the number of spans with this outcome so far.
fn spans(outcome: &str) -> u64 {
    metrics().spans.with_label_values(&[outcome]).get()
}

/// Returns the string or integer value of an attribute, as text.
fn attribute<'a>(owner: &'a Value, key: &str) -> Option<&'a str> {
    let attributes = owner["attributes"].as_array()?;
    let value = &attributes.iter().find(|one| one["key"] == key)?["value"];
    value["stringValue"].as_str().or_else(|| value["intValue"].as_str())
}

fn time(span: &Value, field: &str) -> u128 {
    span[field].as_str().unwrap().parse().unwrap()
}

#[tokio::test]
async fn a_request_span_and_its_children_reach_the_collector() {
    let (collector, url) = collector(&[]).await;
    let (tracer, exporter) = start(export(url, 0.0)).unwrap();
    let value = b"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let traced = tracer.start_span(Context::from_traceparent(value), None).unwrap();
    assert!(current().is_none());
    let within = async {
        let traced = current().unwrap();
        let began = Instant::now();
        traced.add_child("queue", began, Instant::now(), None);
        traced.add_child("commit", began, Instant::now(), Some(3));
    };
    traced.clone().scope(within).await;
    let exported = spans("exported");
    tracer.end_span(traced, request(503));
    drop(tracer);
    exporter.run().await;
    assert!(spans("exported") >= exported + 3);

    let received = collector.received.lock().unwrap().clone();
    let [body] = &received[..] else { panic!("{received:?}") };
    let resource = &body["resourceSpans"][0]["resource"];
    assert_eq!(attribute(resource, "service.name"), Some("tallykeep"));
    assert_eq!(attribute(resource, "service.namespace"), Some("c"));
    assert_eq!(attribute(resource, "service.instance.id"), Some("7"));
    let exported_spans = body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap();
    let [request, queue, commit] = &exported_spans[..] else { panic!("{exported_spans:?}") };
    for span in exported_spans {
        assert_eq!(span["traceId"], "4bf92f3577b34da6a3ce929d0e0e4736", "{span}");
        let id = span["spanId"].as_str().unwrap();
        assert!(id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit()), "{span}");
        let [began, ended] =
            ["startTimeUnixNano", "endTimeUnixNano"].map(|field| time(span, field));
        assert!(began <= ended && began >= time(request, "startTimeUnixNano"), "{span}");
        assert!(ended <= time(request, "endTimeUnixNano"), "{span}");
    }
    assert_eq!(request["name"], "POST /check");
    assert_eq!(request["kind"], 2);
    assert_eq!(request["parentSpanId"], "00f067aa0ba902b7");
    assert_eq!(request["status"]["code"], 2);
    assert_eq!(request["flags"], 0x301);
    for (key, value) in [
        ("http.request.method", "POST"),
        ("http.route", "/check"),
        ("http.response.status_code", "503"),
        ("error.type", "503"),
        ("tallykeep.binding", "RATE_LIMITER"),
        ("tallykeep.class", "RateLimiter"),
        ("tallykeep.request_id", "r-1"),
    ] {
        assert_eq!(attribute(request, key), Some(value), "{request}");
    }
    for (child, name, leader) in [(queue, "queue", None), (commit, "commit", Some("3"))] {
        assert_eq!(child["name"], name, "{child}");
        assert_eq!(child["kind"], 1, "{child}");
        assert_eq!(child["parentSpanId"], request["spanId"], "{child}");
        assert_eq!(attribute(child, "tallykeep.leader_id"), leader, "{child}");
    }
    // The span's end time is within a minute of this machine's clock.
    let now = tallykeep_runtime::clock::to_unix_time(Instant::now()).as_nanos();
    assert!(now.abs_diff(time(request, "endTimeUnixNano")) < 60_000_000_000);
}

#[tokio::test]
async fn root_spans_are_sampled_at_the_configured_ratio_and_child_spans_only_if_their_parent_is() {
    let with_ratio = |ratio| start(export("http://127.0.0.1:1".into(), ratio)).unwrap();
    let parent = |flags: &str| {
        let value = format!("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-{flags}");
        Context::from_traceparent(value.as_bytes())
    };
    let (all, _all) = with_ratio(1.0);
    let (none, _none) = with_ratio(0.0);
    let (some, _some) = with_ratio(0.25);
    assert!(all.start_span(parent("00"), None).is_none());
    let sampled = none.start_span(parent("01"), Some(TraceId::generate())).unwrap();
    assert_eq!(sampled.trace_id(), parent("01").unwrap().trace);
    assert!(Tracer::default().start_span(parent("01"), None).is_none());
    let own = TraceId::generate();
    assert_eq!(all.start_span(None, Some(own)).unwrap().trace_id(), own);
    let share = |tracer: &Tracer| {
        let begun = (0..10_000).filter(|_| tracer.start_span(None, None).is_some());
        begun.count()
    };
    assert_eq!((share(&all), share(&none)), (10_000, 0));
    // About 2,500 spans should be sampled. The tolerance of 300 is about seven standard deviations.
    assert!((2_200..2_800).contains(&share(&some)));
}

#[tokio::test]
async fn spans_are_dropped_and_counted_when_the_queue_is_full() {
    // The exporter does not run yet, so the queue fills.
    let (tracer, exporter) = start(export("http://127.0.0.1:1".into(), 1.0)).unwrap();
    let end = || {
        let traced = tracer.start_span(None, None).unwrap();
        let now = Instant::now();
        for _ in 0..2 * SPAN_CHILDREN_MAX {
            traced.add_child("queue", now, now, None);
        }
        tracer.end_span(traced, request(200));
    };
    for _ in 0..SPANS_QUEUE_MAX {
        end();
    }
    let dropped = spans("dropped");
    end();
    end();
    let each = 1 + SPAN_CHILDREN_MAX as u64;
    assert!(spans("dropped") >= dropped + 2 * each);
    // No collector is listening, so exporting the queued spans fails. Dropping the tracer signals
    // shutdown, so the exporter gives up instead of retrying.
    let failed = spans("failed");
    drop(tracer);
    exporter.run().await;
    assert!(spans("failed") >= failed + SPANS_QUEUE_MAX as u64 * each);
}

#[tokio::test]
async fn only_retryable_span_export_failures_are_retried() {
    let unavailable = StatusCode::SERVICE_UNAVAILABLE;
    let bad = StatusCode::BAD_REQUEST;
    let partly = r#"{"partialSuccess":{"rejectedSpans":"1","errorMessage":"too old"}}"#;
    let (collector, url) =
        collector(&[(unavailable, "", ""), (bad, "", ""), (StatusCode::OK, "", partly)]).await;
    let (tracer, exporter) = start(export(url, 1.0)).unwrap();
    let running = tokio::spawn(exporter.run());
    let [exported, failed] = ["exported", "failed"].map(spans);
    let is_received = |count| collector.received.lock().unwrap().len() == count;
    // The first batch gets a 503, is retried, and fails with a 400. The second batch gets a 200
    // that reports one rejected span, and is not retried.
    for (received, lost) in [(2, 1), (3, 2)] {
        tracer.end_span(tracer.start_span(None, None).unwrap(), request(200));
        let is_done = || is_received(received) && spans("failed") >= failed + lost;
        wait_until(&format!("{received} requests"), is_done).await;
    }
    tracer.end_span(tracer.start_span(None, None).unwrap(), request(200));
    drop(tracer);
    running.await.unwrap();
    let received = collector.received.lock().unwrap();
    assert_eq!(received.len(), 4);
    assert_eq!(received[0], received[1], "the retry has the same body");
    assert!(spans("exported") > exported);
}

#[tokio::test]
async fn the_span_exporter_sends_nothing_until_the_retry_after_delay_has_passed() {
    let busy = |retry_after| (StatusCode::SERVICE_UNAVAILABLE, retry_after, "");
    let (collector, url) = collector(&[busy("1"), busy("300"), busy("300")]).await;
    let (tracer, exporter) = start(export(url, 1.0)).unwrap();
    let running = tokio::spawn(exporter.run());
    let failed = spans("failed");
    let end = || tracer.end_span(tracer.start_span(None, None).unwrap(), request(200));
    let received = || collector.received.lock().unwrap().len();

    // The first `Retry-After` (1 s) is longer than the normal backoff, so it delays the retry. The
    // second (300 s) exceeds the exporter's time limit for retries, so the batch fails.
    end();
    wait_until("the first batch fails", || received() == 2 && spans("failed") > failed).await;
    {
        let received_at = collector.received_at.lock().unwrap();
        assert!(received_at[1] - received_at[0] >= Duration::from_secs(1), "{received_at:?}");
    }
    // The next batch is sent once the `Retry-After` delay has passed.
    end();
    tokio::time::pause();
    tokio::time::advance(SPANS_RETRY_AFTER_MAX).await;
    tokio::time::resume();
    wait_until("the second batch is sent", || received() == 3).await;
    // Shut down during another `Retry-After` delay. The exporter must drop the remaining spans,
    // rather than wait or send them too early.
    end();
    drop(tracer);
    running.await.unwrap();
    assert_eq!(received(), 3);
    assert!(spans("failed") >= failed + 3);
}

#[test]
fn a_collector_endpoint_must_be_an_http_base_url() {
    for (good, is_https) in [
        ("http://127.0.0.1:4318", false),
        ("http://[::1]:4318", false),
        ("HTTP://https", false),
        ("https://collector.example/otlp/", true),
        ("HTTPS://collector.example", true),
        (" https://collector.example", true),
    ] {
        assert_eq!(check_endpoint(good), Ok(()), "{good}");
        assert_eq!(uses_tls(good), is_https, "{good}");
    }
    for bad in [
        "",
        "collector:4318",
        "grpc://collector",
        "http://",
        "http://u@c",
        "http://c/?a",
        "http://c#a",
    ] {
        assert!(check_endpoint(bad).is_err() && !uses_tls(bad), "{bad}");
    }
}
