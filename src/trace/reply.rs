//! Parses the collector's OTLP/HTTP response to a batch.

use std::time::{Duration, Instant};

use chrono::DateTime;
use reqwest::Response;
use reqwest::header::RETRY_AFTER;
use serde::Deserialize;
use serde_json::Value;

use tallykeep_runtime::clock;

use crate::bounds::SPANS_REPLY_BYTES_MAX;

/// The reason why the export of a batch failed.
pub(super) enum ExportError {
    /// A retry would fail too.
    Permanent(String),
    /// The export can be retried, after the collector's `Retry-After` delay if it sent one.
    Retryable(String, Option<Duration>),
}

/// The fields of the collector's response that the exporter uses.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Reply {
    pub(super) partial_success: Option<PartialSuccess>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PartialSuccess {
    /// Number of spans that the collector rejected. OTLP encodes it as a JSON string, but some collectors send a JSON
    /// number.
    rejected_spans: Value,
    pub(super) error_message: String,
}

impl PartialSuccess {
    pub(super) fn rejected_count(&self) -> u64 {
        let text = || self.rejected_spans.as_str()?.parse().ok();
        self.rejected_spans.as_u64().or_else(text).unwrap_or_default()
    }
}

/// Reads the collector's response to a batch.
pub(super) async fn read(response: Response) -> Result<Reply, ExportError> {
    let status = response.status();
    if status.is_success() {
        return Ok(read_success_body(response).await);
    }
    let why = format!("it returned {status}");
    // The statuses that OTLP defines as retryable.
    if !matches!(status.as_u16(), 429 | 502 | 503 | 504) {
        return Err(ExportError::Permanent(why));
    }
    let header = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    let now = clock::to_unix_time(Instant::now());
    Err(ExportError::Retryable(why, header.and_then(|value| parse_retry_after(value, now))))
}

/// Reads the body of a successful response. If it is malformed or too long, the whole batch counts as accepted.
async fn read_success_body(mut response: Response) -> Reply {
    let mut body = Vec::new();
    while let Ok(Some(piece)) = response.chunk().await {
        body.extend_from_slice(&piece);
        if body.len() > SPANS_REPLY_BYTES_MAX {
            return Reply::default();
        }
    }
    serde_json::from_slice(&body).unwrap_or_default()
}

/// Parses `Retry-After` into a delay, or returns `None` if it is invalid. The value is a number of seconds, or a date
/// (RFC 9110, 10.2.3) in the format that HTTP prescribes for senders, which RFC 2822 also accepts. `now` is the time
/// since the Unix epoch.
fn parse_retry_after(value: &str, now: Duration) -> Option<Duration> {
    let value = value.trim();
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = DateTime::parse_from_rfc2822(value).ok()?;
    let date = Duration::from_secs(date.timestamp().try_into().ok()?);
    Some(date.saturating_sub(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_parsed_from_seconds_or_a_date() {
        // The current time is Sun, 06 Nov 1994 08:49:37 GMT.
        let now = Duration::from_secs(784_111_777);
        for (value, expected_s) in [
            ("0", Some(0)),
            (" 120 ", Some(120)),
            ("18446744073709551615", Some(u64::MAX)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", Some(0)),
            ("Sun, 06 Nov 1994 08:51:37 GMT", Some(120)),
            ("Sat, 05 Nov 1994 08:49:37 GMT", Some(0)),
            ("", None),
            ("-1", None),
            ("1.5", None),
            ("soon", None),
            ("Sun, 31 Feb 1994 08:49:37 GMT", None),
            ("Wed, 01 Jan 1969 00:00:00 GMT", None),
        ] {
            assert_eq!(
                parse_retry_after(value, now),
                expected_s.map(Duration::from_secs),
                "{value:?}"
            );
        }
    }
}
