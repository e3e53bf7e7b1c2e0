//! The `Retry-After` header (RFC 9110, 10.2.3).

use std::time::{Duration, SystemTime};

/// How long a `Retry-After` asks to wait: seconds, or until a date. None if it is neither.
pub(crate) fn retry_after(value: &str, wall: SystemTime) -> Option<Duration> {
    let text = value.trim();
    if (1..=9).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.parse().ok().map(Duration::from_secs);
    }
    let date = httpdate::parse_http_date(text).ok()?;
    Some(date.duration_since(wall).unwrap_or_default())
}
