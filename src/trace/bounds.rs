//! This crate's bounds. Those that it shares with others are in [`tallykeep_primitives::bounds`].

use std::time::Duration;

/// Child spans of one request.
pub const SPAN_CHILDREN_MAX: usize = 16;
/// Requests whose spans wait to be exported.
pub const SPANS_QUEUE_MAX: usize = 2048;
/// Requests whose spans are exported in one batch.
pub const SPANS_BATCH_MAX: usize = 512;
/// How long a batch of spans that is not full waits for more.
pub const SPANS_LINGER: Duration = Duration::from_secs(1);
/// How long the collector may take to answer.
pub const SPANS_EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the export of a batch is retried.
pub const SPANS_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The backoff before the first retry. It doubles with each further retry.
pub const SPANS_BACKOFF_MIN: Duration = Duration::from_millis(250);
/// The maximum backoff.
pub const SPANS_BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The longest `Retry-After` of the collector that is honoured.
pub const SPANS_RETRY_AFTER_MAX: Duration = Duration::from_secs(5 * 60);
/// The least time between two log lines that spans cannot be sent to the collector.
pub const SPANS_LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Characters of the reason in such a line.
pub const SPANS_REASON_CHARS_MAX: usize = 200;
/// Bytes of the collector's answer.
pub const SPANS_REPLY_BYTES_MAX: usize = 64 * 1024;

const _: () = assert!(SPANS_BACKOFF_MAX.as_secs() < SPANS_RETRY_TIMEOUT.as_secs());
