//! Exports spans to the collector in the background: OTLP over HTTP, in batches.
//!
//! If the collector is unavailable, a batch is retried with exponential backoff for [`SPANS_RETRY_TIMEOUT`]. The
//! collector's `Retry-After` also applies to later batches. Meanwhile the queue fills, and further spans are dropped.
//! The start and the end of an outage are logged.

use std::error::Error;
use std::sync::Arc;

use bytes::Bytes;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, Url};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout_at};

use tallykeep_primitives::bounds::CLIENT_CONNECT_TIMEOUT;
use tallykeep_runtime::metrics::metrics;

use super::otlp;
use super::outage::{Outage, truncate_reason};
use super::reply::{self, ExportError, Reply};
use super::tracer::{ExportConfig, FinishedSpan};
use crate::bounds::{
    SPANS_BACKOFF_MAX, SPANS_BACKOFF_MIN, SPANS_BATCH_MAX, SPANS_EXPORT_TIMEOUT, SPANS_LINGER,
    SPANS_RETRY_AFTER_MAX, SPANS_RETRY_TIMEOUT,
};

/// The path segments of the OTLP trace endpoint, which are appended to the collector's base URL.
const PATH: [&str; 2] = ["v1", "traces"];

/// Checks the URL of a collector. Does not connect to it.
///
/// # Errors
/// If the URL is invalid. The message explains why.
pub fn check_endpoint(endpoint: &str) -> Result<(), String> {
    traces_url(endpoint).map(drop)
}

/// Whether an endpoint uses TLS, so that its certificate is verified.
pub fn uses_tls(endpoint: &str) -> bool {
    traces_url(endpoint).is_ok_and(|url| url.scheme() == "https")
}

fn traces_url(endpoint: &str) -> Result<Url, String> {
    // Without the URL, which may have a password.
    let wrong = |why: &str| format!("the collector's URL {why}");
    let mut url = Url::parse(endpoint).map_err(|error| wrong(&format!("is invalid: {error}")))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(wrong("must begin with http:// or https://"));
    }
    if !url.username().is_empty() || url.password().is_some() {
        // It would be shown with the settings.
        return Err(wrong("must not have a user or a password"));
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err(wrong("must not have a query or a fragment"));
    }
    url.path_segments_mut().map_err(|()| wrong("has no host"))?.pop_if_empty().extend(PATH);
    Ok(url)
}

/// Sends the queued spans to the collector, see [`Exporter::run`].
pub struct Exporter {
    queue: mpsc::Receiver<FinishedSpan>,
    client: Client,
    url: Url,
    resource: Arc<Value>,
    /// The collector has asked for no requests before this time.
    not_before: Instant,
    outage: Outage,
}

impl Exporter {
    pub(super) fn new(
        export: &ExportConfig,
        queue: mpsc::Receiver<FinishedSpan>,
    ) -> Result<Self, String> {
        let client = Client::builder()
            .tls_backend_preconfigured(export.trust.reqwest_config())
            .connect_timeout(CLIENT_CONNECT_TIMEOUT)
            .timeout(SPANS_EXPORT_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .build()
            .map_err(|error| {
                format!(
                    "cannot create the HTTP client for the collector: {}",
                    format_errors(&error)
                )
            })?;
        Ok(Self {
            queue,
            client,
            url: traces_url(&export.endpoint)?,
            resource: Arc::new(otlp::encode_resource(&export.cluster, export.node)),
            not_before: Instant::now(),
            outage: Outage::default(),
        })
    }

    /// Exports spans until all tracers are dropped and the queue is empty.
    pub async fn run(mut self) {
        let mut batch = Vec::new();
        while self.queue.recv_many(&mut batch, SPANS_BATCH_MAX).await > 0 {
            // Waits for more spans, so that a few requests share one export.
            let until = Instant::now() + SPANS_LINGER;
            while batch.len() < SPANS_BATCH_MAX {
                let capacity = SPANS_BATCH_MAX - batch.len();
                match timeout_at(until, self.queue.recv_many(&mut batch, capacity)).await {
                    Ok(0) | Err(_) => break,
                    Ok(_) => {}
                }
            }
            self.export_batch(std::mem::take(&mut batch)).await;
        }
    }

    async fn export_batch(&mut self, batch: Vec<FinishedSpan>) {
        let spans: u64 = batch.iter().map(FinishedSpan::span_count).sum();
        let failed = self.send_with_retries(batch, spans).await;
        let count = |what| metrics().spans.with_label_values(&[what]);
        count("exported").inc_by(spans - failed);
        count("failed").inc_by(failed);
    }

    /// Sends a batch, with retries; returns how many of its spans the collector has not accepted.
    async fn send_with_retries(&mut self, batch: Vec<FinishedSpan>, spans: u64) -> u64 {
        if self.queue.is_closed() && Instant::now() < self.not_before {
            // The node is stopping, and does not wait that long.
            return spans;
        }
        sleep_until(self.not_before).await;
        let resource = self.resource.clone();
        // Encoding a full batch takes tens of milliseconds, which would block a worker thread.
        let body = match spawn_blocking(move || otlp::encode_batch(&resource, &batch)).await {
            Ok(body) => Bytes::from(body),
            Err(error) => {
                self.log_failure(&format!("encoding failed: {error}"));
                return spans;
            }
        };
        let until = Instant::now() + SPANS_RETRY_TIMEOUT;
        let mut backoff = SPANS_BACKOFF_MIN;
        loop {
            match self.send(body.clone()).await {
                Ok(Reply { partial_success: Some(partial) }) if partial.rejected_count() > 0 => {
                    let count = partial.rejected_count();
                    let why = partial.error_message.escape_debug();
                    self.log_failure(&format!("it rejected {count} of {spans} spans: {why}"));
                    return count.min(spans);
                }
                Ok(_) => {
                    self.log_recovery();
                    return 0;
                }
                Err(ExportError::Permanent(why)) => {
                    self.log_failure(&why);
                    return spans;
                }
                Err(ExportError::Retryable(why, said)) => {
                    self.log_failure(&why);
                    let now = Instant::now();
                    if let Some(wait) = said {
                        self.not_before = now + wait.min(SPANS_RETRY_AFTER_MAX);
                    }
                    let next = self.not_before.max(now + backoff);
                    if next >= until || self.queue.is_closed() {
                        return spans;
                    }
                    sleep_until(next).await;
                    backoff = (backoff * 2).min(SPANS_BACKOFF_MAX);
                }
            }
        }
    }

    /// Sends a batch once.
    async fn send(&self, body: Bytes) -> Result<Reply, ExportError> {
        let request = self.client.post(self.url.clone());
        let request = request.header(CONTENT_TYPE, "application/json").body(body);
        match request.send().await {
            Ok(response) => reply::read(response).await,
            Err(error) => Err(ExportError::Retryable(format_errors(&error.without_url()), None)),
        }
    }

    fn log_failure(&mut self, reason: &str) {
        if self.outage.on_failure() {
            let collector = self.url.as_str();
            let reason = truncate_reason(reason);
            tracing::warn!(collector, "cannot send spans to the collector: {reason}");
        }
    }

    fn log_recovery(&mut self) {
        if self.outage.on_success() {
            tracing::info!("the collector accepts spans again");
        }
    }
}

/// Formats an error and its sources as one line.
fn format_errors(error: &dyn Error) -> String {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    chain.map(|error| error.to_string()).collect::<Vec<_>>().join(": ")
}
