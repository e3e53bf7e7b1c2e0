//! This crate's limits. Limits that several crates share are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

/// Maximum number of child spans of one request.
pub const SPAN_CHILDREN_MAX: usize = 16;
/// Maximum number of requests whose spans are queued for export.
pub const SPANS_QUEUE_MAX: usize = 2048;
/// Maximum number of requests whose spans are exported in one batch.
pub const SPANS_BATCH_MAX: usize = 512;
/// How long a batch of spans that is not full waits for more.
pub const SPANS_LINGER: Duration = Duration::from_secs(1);
/// Timeout of one request to the collector.
pub const SPANS_EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the export of a batch is retried.
pub const SPANS_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The backoff before the first retry. It doubles with each further retry.
pub const SPANS_BACKOFF_MIN: Duration = Duration::from_millis(250);
/// The maximum backoff.
pub const SPANS_BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The longest `Retry-After` of the collector that is honoured.
pub const SPANS_RETRY_AFTER_MAX: Duration = Duration::from_secs(5 * 60);
/// Minimum time between two log lines about failed exports.
pub const SPANS_LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of characters of the reason in a log line about a failed export.
pub const SPANS_REASON_CHARS_MAX: usize = 200;
/// Maximum size of the collector's response body.
pub const SPANS_REPLY_BYTES_MAX: usize = 64 * 1024;

const _: () = assert!(SPANS_BACKOFF_MAX.as_secs() < SPANS_RETRY_TIMEOUT.as_secs());
