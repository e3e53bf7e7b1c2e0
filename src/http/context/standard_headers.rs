//! The rate limit headers of the IETF draft, which are sent in addition to those of the Durable Objects guide. The
//! draft has renamed its parameters more than once, so the setting must name a revision.

use std::fmt::Write as _;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

use tallykeep_api_types as api;

/// `"minute";q=100`: the limit `minute` admits at most 100 requests at once.
const POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");
/// `"minute";a=99;w=42`: a client that sends at most 99 requests in the next 42 seconds is not denied.
const AVAILABLE: HeaderName = HeaderName::from_static("ratelimit");
/// The largest integer in a header (RFC 9651).
const INTEGER_MAX: u64 = 999_999_999_999_999;

/// A revision of draft-ietf-httpapi-ratelimit-headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandardHeaders {
    /// The revision of November 2026.
    #[serde(rename = "draft-12")]
    Draft12,
}

impl StandardHeaders {
    /// Adds the IETF rate limit headers for a check that was decided at `now_ms`. `limit` is the capacity of the limit
    /// that decided the check.
    pub(crate) fn insert_into(
        self,
        headers: &mut HeaderMap,
        limit: u64,
        decision: &api::Decision,
        now_ms: u64,
    ) {
        let mut policy = String::new();
        let mut available = String::new();
        let mut unnamed = 0;
        let mut add = |name: Option<&str>, limit: u64, limit_decision: &api::LimitDecision| {
            unnamed += usize::from(name.is_none());
            let name = match (name, unnamed) {
                (Some(name), _) => quote_name(name),
                (None, 1) => quote_name("default"),
                (None, _) => quote_name(&format!("default-{unnamed}")),
            };
            let wait_ms = limit_decision.reset_time.saturating_sub(now_ms);
            let seconds =
                limit_decision.retry_after.unwrap_or_else(|| wait_ms.div_ceil(1000).max(1));
            let comma = if policy.is_empty() { "" } else { ", " };
            let [limit, remaining, seconds] =
                [limit, limit_decision.remaining, seconds].map(|number| number.min(INTEGER_MAX));
            write!(policy, "{comma}{name};q={limit}").expect("writing to a String cannot fail");
            write!(available, "{comma}{name};a={remaining};w={seconds}").expect("as above");
        };
        let limits = decision.public_limits();
        if limits.is_empty() {
            add(None, limit, &decision.limit_decision);
        }
        for one in limits.iter().filter(|one| !one.soft) {
            add(one.name.as_deref(), one.limit, &one.limit_decision);
        }
        for (name, value) in [(POLICY, policy), (AVAILABLE, available)] {
            if !value.is_empty() {
                headers.insert(name, HeaderValue::try_from(value).expect("it is ASCII"));
            }
        }
    }
}

/// Encodes a name as a String of RFC 9651, which allows only printable ASCII. Other characters are percent-encoded.
fn quote_name(name: &str) -> String {
    let mut quoted = String::from("\"");
    for byte in name.bytes() {
        match byte {
            b'"' | b'\\' => quoted.extend(['\\', byte.into()]),
            b' '..=b'~' => quoted.push(byte.into()),
            _ => write!(quoted, "%{byte:02X}").expect("writing to a String cannot fail"),
        }
    }
    quoted + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ratelimit_and_ratelimit_policy_headers_list_every_limit_except_soft_limits() {
        let limit_decision = |remaining, reset_time, retry_after: Option<u64>| api::LimitDecision {
            balance: None,
            reason: None,
            allowed: retry_after.is_none(),
            remaining,
            reset_time,
            retry_after,
            retry_after_ms: retry_after.map(|seconds| seconds * 1000),
        };
        let one = limit_decision(99, 61_001, None);
        let mut headers = HeaderMap::new();
        let shown = api::Decision { limit_decision: one, limits: Vec::new(), would_deny: false };
        StandardHeaders::Draft12.insert_into(&mut headers, 100, &shown, 1_000);
        assert_eq!(headers[POLICY], r#""default";q=100"#);
        assert_eq!(headers[AVAILABLE], r#""default";a=99;w=61"#);

        let named = |name: Option<&str>, limit, limit_decision| api::NamedLimitDecision {
            name: name.map(Into::into),
            limit,
            limit_decision,
            held: None,
            overage_cap: None,
            overage: None,
            skipped: false,
            soft: name == Some("trial"),
            would_deny: false,
        };
        let limits = vec![
            named(Some("trial"), 1, limit_decision(0, 0, None)),
            named(Some("a\"é"), u64::MAX, limit_decision(0, 9_000, Some(3))),
            named(None, 5, limit_decision(5, 0, None)),
            named(None, 7, limit_decision(6, 0, None)),
        ];
        let shown = api::Decision { limits, ..shown };
        StandardHeaders::Draft12.insert_into(&mut headers, 100, &shown, 1_000);
        assert_eq!(
            headers[POLICY],
            r#""a\"%C3%A9";q=999999999999999, "default";q=5, "default-2";q=7"#
        );
        assert_eq!(
            headers[AVAILABLE],
            r#""a\"%C3%A9";a=0;w=3, "default";a=5;w=1, "default-2";a=6;w=1"#
        );
    }
}
