//! Logs notable requests: internal errors, requests that could not be served, slow requests, and rejected admin
//! requests.
//!
//! A line contains the endpoint, but never an object, an identifier or a token. The request's id leads to further
//! details. Each kind of line is throttled, and the next line reports how many were suppressed.

use std::time::Duration;

use axum::http::StatusCode;

use tallykeep_runtime::log_throttle::LogThrottle;

use crate::base::error::Cause;
use crate::bounds::{REQUEST_LINES_INTERVAL, REQUEST_LINES_MAX};

/// Logs failed, slow and rejected requests, with a throttle for each kind.
pub(super) struct RequestLog {
    /// A request that takes at least this long is slow.
    slow: Duration,
    /// Throttles log lines about internal errors. They have their own throttle, so that lines that clients can provoke
    /// do not suppress them.
    faulty: LogThrottle,
    failed: LogThrottle,
    late: LogThrottle,
    rejected: LogThrottle,
}

/// The fields of a completed request's log line.
pub(crate) struct CompletedRequest<'a> {
    pub(crate) method: &'a str,
    /// The endpoint: the path without the parts that clients choose.
    pub(crate) endpoint: &'a str,
    /// Empty if the request has no binding.
    pub(crate) binding: &'a str,
    pub(crate) status: StatusCode,
    pub(crate) elapsed: Duration,
    pub(crate) request_id: &'a str,
    /// The client's trace, if it sent one.
    pub(super) trace_id: Option<&'a str>,
    /// The cause, if the request failed.
    pub(crate) cause: Option<&'a Cause>,
}

/// Writes a log line for a request, with the fields that are common to all such lines.
macro_rules! write_line {
    ($level:ident, $of:expr, $left_out:expr, $($message:tt)+) => {
        tracing::$level!(
            method = $of.method,
            endpoint = $of.endpoint,
            binding = Some($of.binding).filter(|binding| !binding.is_empty()),
            status = $of.status.as_u16(),
            duration_ms = $of.elapsed.as_micros() as f64 / 1000.0,
            request_id = $of.request_id,
            trace_id = $of.trace_id,
            code = $of.cause.map(|cause| cause.code.as_str()),
            left_out = Some($left_out).filter(|left_out| *left_out > 0),
            $($message)+
        )
    };
}

impl RequestLog {
    /// Creates a request log that treats requests that take at least `slow` as slow.
    pub(crate) fn new(slow: Duration) -> Self {
        let throttle = || LogThrottle::new(REQUEST_LINES_MAX, REQUEST_LINES_INTERVAL);
        Self {
            slow,
            faulty: throttle(),
            failed: throttle(),
            late: throttle(),
            rejected: throttle(),
        }
    }

    /// Whether a request has to be logged. Called for every request.
    pub(super) fn should_log(&self, status: StatusCode, elapsed: Duration, endpoint: &str) -> bool {
        is_failed(status, endpoint) || elapsed >= self.slow || is_rejected(status, endpoint)
    }

    /// Logs a request if it failed, was slow, or was a rejected admin request.
    pub(crate) fn log(&self, completed: &CompletedRequest<'_>) {
        let CompletedRequest { status, elapsed, endpoint, cause, .. } = *completed;
        if is_failed(status, endpoint) {
            if let Some(fault) = cause.and_then(|cause| cause.fault.as_deref()) {
                let Some(left_out) = self.faulty.try_acquire() else { return };
                write_line!(error, completed, left_out, "a request failed: {fault}");
            } else {
                let Some(left_out) = self.failed.try_acquire() else { return };
                write_line!(warn, completed, left_out, "a request could not be served");
            }
        } else if is_rejected(status, endpoint) {
            let Some(left_out) = self.rejected.try_acquire() else { return };
            write_line!(warn, completed, left_out, "an admin request was rejected");
        } else if elapsed >= self.slow {
            let Some(left_out) = self.late.try_acquire() else { return };
            write_line!(warn, completed, left_out, "a request was slow");
        }
    }
}

/// Returns true if a request is logged as failed. `/readyz` is excluded, because probes poll it, and a node that is not
/// ready has not failed.
fn is_failed(status: StatusCode, endpoint: &str) -> bool {
    status.is_server_error() && endpoint != "/readyz"
}

/// Returns true if an admin request was rejected with 401 or 403.
fn is_rejected(status: StatusCode, endpoint: &str) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
        && endpoint.starts_with("/admin")
}

#[cfg(test)]
mod tests {
    use tallykeep_primitives::error::Code;

    use std::io::Write;
    use std::sync::{Arc, Mutex};

    use serde_json::Value;
    use tracing_subscriber::fmt::MakeWriter;

    use super::*;

    /// A writer that captures log output in memory.
    #[derive(Clone, Default)]
    struct Logged(Arc<Mutex<Vec<u8>>>);

    impl Write for Logged {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    impl<'a> MakeWriter<'a> for Logged {
        type Writer = Self;

        fn make_writer(&'a self) -> Self {
            self.clone()
        }
    }

    impl Logged {
        /// Runs `write`, and returns the lines that it logs, parsed as JSON.
        fn lines(write: impl FnOnce()) -> Vec<Value> {
            let logged = Self::default();
            let lines = tracing_subscriber::fmt().json().with_writer(logged.clone()).finish();
            tracing::subscriber::with_default(lines, write);
            let text = String::from_utf8(logged.0.lock().unwrap().clone()).unwrap();
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
        }
    }

    fn completed(status: u16, elapsed_ms: u64, endpoint: &str) -> CompletedRequest<'_> {
        CompletedRequest {
            method: "POST",
            endpoint,
            binding: "",
            status: StatusCode::from_u16(status).unwrap(),
            elapsed: Duration::from_millis(elapsed_ms),
            request_id: "r",
            trace_id: None,
            cause: None,
        }
    }

    #[test]
    fn failed_and_slow_requests_are_logged_with_endpoint_status_duration_and_request_id() {
        let request_log = RequestLog::new(Duration::from_millis(100));
        let fault = Cause { code: Code::Internal, fault: Some("the disk".to_owned()) };
        let busy = Cause { code: Code::Overloaded, fault: None };
        let forbidden = Cause { code: Code::ScopeMissing, fault: None };
        let lines = Logged::lines(|| {
            for quiet in
                [(200, 99, "/check"), (429, 0, "/check"), (401, 0, "/check"), (503, 0, "/readyz")]
            {
                let (status, elapsed_ms, endpoint) = quiet;
                let completed = completed(status, elapsed_ms, endpoint);
                assert!(!request_log.should_log(completed.status, completed.elapsed, endpoint));
                request_log.log(&completed);
            }
            for notable in [
                CompletedRequest {
                    cause: Some(&fault),
                    binding: "B",
                    ..completed(500, 1, "/query")
                },
                CompletedRequest {
                    cause: Some(&busy),
                    trace_id: Some("t"),
                    ..completed(503, 1, "/check")
                },
                CompletedRequest { cause: Some(&forbidden), ..completed(403, 1, "/admin/members") },
                completed(200, 100, "/export"),
            ] {
                assert!(request_log.should_log(notable.status, notable.elapsed, notable.endpoint));
                request_log.log(&notable);
            }
        });
        let summarize = |line: &Value| {
            let fields = &line["fields"];
            let text = |name: &str| fields[name].as_str().unwrap_or("-").to_owned();
            let names = ["method", "endpoint", "binding", "code", "request_id", "trace_id"];
            let texts = [&names.map(text)[..], &[text("message")]].concat();
            let level = line["level"].as_str().unwrap();
            format!("{level} {} {} {}", fields["status"], fields["duration_ms"], texts.join(" "))
        };
        let summaries: Vec<String> = lines.iter().map(summarize).collect();
        assert_eq!(
            summaries,
            [
                "ERROR 500 1.0 POST /query B internal r - a request failed: the disk",
                "WARN 503 1.0 POST /check - overloaded r t a request could not be served",
                "WARN 403 1.0 POST /admin/members - scope_missing r - an admin request was rejected",
                "WARN 200 100.0 POST /export - - r - a request was slow",
            ]
        );
    }
}
