//! Counts, times and logs requests, by binding, endpoint and status.
//!
//! The labels come from the table of routes and from the configuration, never from a path, so there are only a few.
//! Requests without a route are counted as `other`.

use std::ptr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, HeaderName, Method, Request, StatusCode};
use axum::response::Response;

use tallykeep_runtime::metrics::{Histogram, IntCounter, metrics};
use tallykeep_trace::{self, Context, RequestSpan, TraceId, Tracer};

use super::request_log::{self, RequestLog};
use super::tail::{self, Tail};
use crate::base::error::{Cause, LoggedStatus};
use crate::base::request_id::{self, RequestId};
use crate::bindings::Bindings;
use crate::routing::route::Route;
use crate::routing::target::Target;

/// The header that says to which trace a request belongs (W3C Trace Context).
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Settings for the logs and traces of requests.
pub struct Telemetry {
    /// Collects the spans of sampled requests.
    pub tracer: Tracer,
    /// Requests that take at least this long are logged.
    pub slow_request: Duration,
}

/// Counts, times, traces and logs the requests of each endpoint of each binding.
pub(crate) struct Traffic {
    bindings: Bindings,
    /// The metrics of each route, by route index. A route has one item for each binding of its class, or a single item
    /// if it has no class.
    routes: Vec<Vec<Endpoint>>,
    /// The metrics of requests that match no route.
    other: Endpoint,
    pub(crate) tail: Arc<Tail>,
    tracer: Tracer,
    request_log: RequestLog,
}

/// The labels of an endpoint, and its most used metrics, looked up once.
struct Endpoint {
    labels: [String; 3],
    /// The endpoint's name in logs and traces, which is more specific than its metric label.
    name: &'static str,
    seconds: Histogram,
    ok: IntCounter,
    too_many: IntCounter,
}

/// The timing and tracing state of a request that is being handled.
pub(crate) struct InFlight {
    /// The indexes of the route and its endpoint in [`Traffic::routes`]. `None` for [`Traffic::other`].
    endpoint: Option<(usize, usize)>,
    method: Method,
    pub(super) id: RequestId,
    began: Instant,
    /// The client's trace, if it sent one.
    trace: Option<TraceId>,
    /// The request's span, if it is sampled.
    pub(super) traced: Option<RequestSpan>,
    seen: Option<tail::CapturedRequest>,
}

impl Traffic {
    /// Looks up the metrics of each route and binding.
    pub(crate) fn new(
        routes: impl Iterator<Item = &'static Route>,
        bindings: &Bindings,
        tail: Arc<Tail>,
        telemetry: Telemetry,
    ) -> Self {
        let routes = routes.map(|route| match route.object_class() {
            None => vec![Endpoint::new(["", "", route.label()], route.endpoint())],
            Some(class) => {
                let of_class = bindings.iter().filter(|binding| binding.class == class);
                let labels =
                    of_class.map(|binding| [binding.name.as_str(), class.name(), route.label()]);
                labels.map(|labels| Endpoint::new(labels, route.endpoint())).collect()
            }
        });
        Self {
            bindings: bindings.clone(),
            routes: routes.collect(),
            other: Endpoint::new(["", "", "other"], "other"),
            tail,
            tracer: telemetry.tracer,
            request_log: RequestLog::new(telemetry.slow_request),
        }
    }

    /// Starts the timer of a request for `target`, and assigns its id and span.
    pub(crate) fn begin<B>(&self, request: &Request<B>, target: &Target) -> InFlight {
        let began = Instant::now();
        let headers = request.headers();
        let id = RequestId::from_headers(headers);
        let parent = parent_context(headers);
        let traced = self.tracer.start_span(parent, id.trace_id);
        InFlight {
            endpoint: self.endpoint_index(target),
            method: request.method().clone(),
            id,
            began,
            trace: parent.map(|parent| parent.trace),
            traced,
            seen: self.tail.capture(request, target),
        }
    }

    /// Counts, traces and logs a completed request, and adds its id to the response.
    pub(crate) fn end(&self, in_flight: InFlight, response: &mut Response) {
        let InFlight { endpoint, method, id, began, trace, traced, seen } = in_flight;
        let endpoint = self.endpoint(endpoint);
        let waited = response.extensions().get().map_or(Duration::ZERO, |LongPollTime(time)| *time);
        let elapsed = began.elapsed().saturating_sub(waited);
        let status = LoggedStatus::for_response(response);
        endpoint.seconds.observe(elapsed.as_secs_f64());
        let [binding, class, path] = endpoint.labels.each_ref().map(String::as_str);
        if let Some(seen) = seen {
            self.tail.publish(seen, [binding, class, path], elapsed, &id, response);
        }
        let name = endpoint.name;
        if self.request_log.should_log(status, elapsed, name) {
            self.request_log.log(&request_log::CompletedRequest {
                method: method_label(&method),
                endpoint: name,
                binding,
                status,
                elapsed,
                request_id: id.as_str(),
                trace_id: trace.map(|trace| trace.to_string()).as_deref(),
                cause: response.extensions().get::<Cause>(),
            });
        }
        if let Some(traced) = traced {
            let names = || [binding, class].map(str::to_owned);
            let info = tallykeep_trace::RequestInfo {
                method: method_label(&method),
                endpoint: name.to_owned(),
                binding: (!binding.is_empty()).then(names),
                status: status.as_u16(),
                request_id: id.as_str().to_owned(),
            };
            self.tracer.end_span(traced, info);
        }
        match status {
            StatusCode::OK => endpoint.ok.inc(),
            StatusCode::TOO_MANY_REQUESTS => endpoint.too_many.inc(),
            status => endpoint.status_counter(status).inc(),
        }
        response.headers_mut().insert(request_id::HEADER, id.into_header());
    }

    fn endpoint_index(&self, target: &Target) -> Option<(usize, usize)> {
        let route = target.any_route_for_path()?;
        let Some(class) = route.object_class() else { return Some((route.index, 0)) };
        let requested = target.binding(&self.bindings)?;
        let mut of_class = self.bindings.iter().filter(|binding| binding.class == class);
        Some((route.index, of_class.position(|binding| ptr::eq(binding, requested))?))
    }

    fn endpoint(&self, index: Option<(usize, usize)>) -> &Endpoint {
        index.map_or(&self.other, |(route, binding)| &self.routes[route][binding])
    }
}

/// The time that a long-polling request spent waiting for new data. It is attached to the response, and subtracted from
/// the request's latency.
#[derive(Clone, Copy)]
pub(crate) struct LongPollTime(pub(crate) Duration);

/// Returns the client's span context, if the request contains exactly one valid `traceparent`.
fn parent_context(headers: &HeaderMap) -> Option<Context> {
    let mut sent = headers.get_all(TRACEPARENT).iter();
    let first = sent.next()?;
    let second = sent.next();
    second.is_none().then(|| Context::from_traceparent(first.as_bytes())).flatten()
}

/// Returns the method's name for logs. Clients can send any string as a method, so unknown methods become `_OTHER`.
fn method_label(method: &Method) -> &'static str {
    let known = ["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH", "CONNECT", "TRACE"];
    known.into_iter().find(|name| *name == method.as_str()).unwrap_or("_OTHER")
}

impl Endpoint {
    fn new(labels: [&str; 3], name: &'static str) -> Self {
        let [binding, class, endpoint] = labels;
        let count =
            |status| metrics().http_requests.with_label_values(&[binding, class, endpoint, status]);
        // Alerts use the increase of these counters, so the series must exist at 0.
        if ["/export", "/admin"].contains(&endpoint) {
            for status in ["500", "503", "507"] {
                count(status);
            }
        }
        Self {
            labels: labels.map(str::to_owned),
            name,
            seconds: metrics().http_seconds.with_label_values(&labels),
            ok: count(StatusCode::OK.as_str()),
            too_many: count(StatusCode::TOO_MANY_REQUESTS.as_str()),
        }
    }

    fn status_counter(&self, status: StatusCode) -> IntCounter {
        let [binding, class, endpoint] = self.labels.each_ref().map(String::as_str);
        metrics().http_requests.with_label_values(&[binding, class, endpoint, status.as_str()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::{ROUTER, routes};

    fn traffic() -> Traffic {
        let telemetry =
            Telemetry { tracer: Tracer::default(), slow_request: Duration::from_secs(3600) };
        Traffic::new(
            routes(),
            &Bindings::default_for("traffic-test"),
            Tail::new(1, || 0),
            telemetry,
        )
    }

    #[test]
    fn request_metrics_are_labelled_only_by_binding_and_endpoint() {
        let traffic = traffic();
        for (path, binding, endpoint) in [
            ("/check", "RATE_LIMITER", "/check"),
            ("/check/batch", "RATE_LIMITER", "/check/batch"),
            ("/reset", "RATE_LIMITER", "/reset"),
            ("/query", "AUDIT_LOGGER", "/query"),
            ("/do/RATE_LIMITER/name/wix:1.2.3.4/check", "RATE_LIMITER", "/check"),
            ("/do/AUDIT_LOGGER/id/ab/log/batch", "AUDIT_LOGGER", "/log/batch"),
            ("/do/RATE_LIMITER/name/secret/nothing", "", "other"),
            ("/do/AUDIT_LOGGER/name/secret/check", "", "other"),
            ("/do/UNKNOWN/name/secret/check", "", "other"),
            ("/do/", "", "other"),
            ("/admin/cluster", "", "/admin"),
            ("/admin/limiters/RATE_LIMITER/name/secret", "", "/admin"),
            ("/admin/secret", "", "other"),
            ("/metrics", "", "/metrics"),
            ("/ui", "", "/ui"),
            ("/ui/secret.js", "", "/ui"),
            ("/uis", "", "other"),
            ("/secret", "", "other"),
            ("", "", "other"),
        ] {
            for method in [Method::GET, Method::POST] {
                let index = traffic.endpoint_index(&ROUTER.find(&method, path));
                let [found, _, index] = &traffic.endpoint(index).labels;
                assert_eq!((found.as_str(), index.as_str()), (binding, endpoint), "{path}");
            }
        }
        let metrics =
            String::from_utf8(tallykeep_runtime::metrics::encode_text().unwrap()).unwrap();
        for endpoint in ["/export", "/admin"] {
            let series = format!(r#"endpoint="{endpoint}",status="503""#);
            assert!(metrics.contains(&series), "{series} is not in {metrics}");
        }
        // Assert only that the counters increase, not their exact values. The metrics registry is
        // process-wide, so other tests may increment them too.
        let begin = |path: &str| {
            let request = Request::post(path).body(()).unwrap();
            traffic.begin(&request, &ROUTER.find(request.method(), path))
        };
        let response_with = |status| {
            let mut response = Response::new(axum::body::Body::empty());
            *response.status_mut() = status;
            response
        };
        let check = begin("/check");
        let log = begin("/log");
        let [at_check, at_log] =
            [&check, &log].map(|in_flight| traffic.endpoint(in_flight.endpoint));
        let before = at_check.too_many.get();
        traffic.end(check, &mut response_with(StatusCode::TOO_MANY_REQUESTS));
        assert!(at_check.too_many.get() > before);
        traffic.end(log, &mut response_with(StatusCode::BAD_REQUEST));
        assert!(at_log.status_counter(StatusCode::BAD_REQUEST).get() > 0);
    }

    #[test]
    fn a_traceparent_header_is_used_only_if_it_appears_exactly_once() {
        let value = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let parse_headers = |values: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(TRACEPARENT, value.parse().unwrap());
            }
            parent_context(&headers)
        };
        assert!(parse_headers(&[value]).is_some_and(|context| context.is_sampled));
        assert_eq!(parse_headers(&[]), None);
        assert_eq!(parse_headers(&["00"]), None);
        assert_eq!(parse_headers(&[value, value]), None);
    }

    #[test]
    fn request_logs_identify_each_admin_endpoint_by_name() {
        let traffic = traffic();
        for (path, expected) in [
            ("/admin/members", "/admin/members"),
            ("/admin/objects/B/name/secret", "/admin/objects"),
            ("/admin/limiters/B/name/secret", "/admin/limiters"),
            ("/admin/secret", "other"),
            ("/check", "/check"),
        ] {
            let index = traffic.endpoint_index(&ROUTER.find(&Method::GET, path));
            assert_eq!(traffic.endpoint(index).name, expected, "{path}");
        }
        assert_eq!(method_label(&Method::PUT), "PUT");
        assert_eq!(method_label(&"SECRET".parse().unwrap()), "_OTHER");
    }
}
