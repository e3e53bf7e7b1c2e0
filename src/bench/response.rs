//! Checks that a response has the status and the shape that the API promises.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::mix::Operation;

/// Maximum number of bytes of a body that an error message quotes.
const EXCERPT_BYTES: usize = 200;

/// The result of one benchmark request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Completion {
    /// A check was allowed, an entry was logged, or a query returned a page.
    Succeeded,
    /// A check exceeded its limit.
    Denied,
    /// The node responded with 503.
    Unavailable,
    /// The connection broke, or no response arrived in time.
    Lost,
    /// The response is invalid; contains the reason.
    Invalid(String),
}

/// The body of a response from `/check`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Decision {
    allowed: bool,
    remaining: u64,
    retry_after: Option<u64>,
}

/// The body of a response from `/log`.
#[derive(Deserialize)]
struct LogResponse {
    success: bool,
    id: Option<IgnoredAny>,
}

/// The body of a response from `/query`.
#[derive(Deserialize)]
struct Page {
    entries: Vec<IgnoredAny>,
    count: usize,
}

/// Classifies the response to a request of the given operation.
pub(super) fn classify(operation: Operation, status: u16, body: &[u8]) -> Completion {
    use serde_json::from_slice as parse;
    let valid = match (operation, status) {
        (_, 503) => return Completion::Unavailable,
        (Operation::Check, 200) => {
            matches!(parse(body), Ok(Decision { allowed: true, retry_after: None, .. }))
        }
        (Operation::Check, 429) => {
            matches!(parse(body), Ok(Decision { allowed: false, remaining: 0, .. }))
        }
        (Operation::Log, 200) => {
            matches!(parse(body), Ok(LogResponse { success: true, id: Some(_) }))
        }
        (Operation::Query, 200) => {
            matches!(parse(body), Ok(Page { entries, count }) if entries.len() == count)
        }
        _ => false,
    };
    let excerpt = || String::from_utf8_lossy(&body[..body.len().min(EXCERPT_BYTES)]);
    match (valid, status) {
        (true, 429) => Completion::Denied,
        (true, _) => Completion::Succeeded,
        (false, _) => Completion::Invalid(format!("{status}: {}", excerpt())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mix::Operation::{Check, Log, Query};

    const ALLOWED: &str = r#"{"allowed":true,"remaining":95,"resetTime":9}"#;
    const DENIED: &str = r#"{"allowed":false,"remaining":0,"resetTime":9,"retryAfter":45}"#;

    #[test]
    fn status_200_counts_as_succeeded_429_as_denied_and_503_as_unavailable() {
        for (operation, status, body, expected) in [
            (Check, 200, ALLOWED, Completion::Succeeded),
            (Check, 429, DENIED, Completion::Denied),
            (Check, 503, "", Completion::Unavailable),
            (Log, 200, r#"{"success":true,"id":"x"}"#, Completion::Succeeded),
            (Query, 200, r#"{"entries":[{}],"count":1}"#, Completion::Succeeded),
        ] {
            assert_eq!(classify(operation, status, body.as_bytes()), expected, "{body}");
        }
    }

    #[test]
    fn a_response_with_an_unexpected_status_or_body_is_invalid() {
        for (operation, status, body) in [
            (Check, 429, ALLOWED),
            (Check, 200, DENIED),
            (Check, 200, "{}"),
            (Check, 500, ALLOWED),
            (Log, 200, r#"{"success":true}"#),
            (Log, 429, DENIED),
            (Query, 200, r#"{"entries":[{}],"count":2}"#),
        ] {
            let expected = Completion::Invalid(format!("{status}: {body}"));
            assert_eq!(classify(operation, status, body.as_bytes()), expected);
        }
    }
}
