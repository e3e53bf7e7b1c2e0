//! `X-Request-Id`: correlates a request with its response, log lines, tail events and admin audit log entries.
//!
//! A client may send its own id. If it sends none, or an invalid one, the node generates a unique id. This needs no
//! system call, because it is on every request's critical path. While a request is handled, its id is task-local
//! ([`current`]), because errors are created in code that has no access to the request.

use std::future::Future;

use axum::http::{HeaderMap, HeaderName, HeaderValue};

use tallykeep_trace::TraceId;

use crate::bounds::REQUEST_ID_BYTES_MAX;

/// The name of the request id header, in requests and responses.
pub(crate) const HEADER: HeaderName = HeaderName::from_static("x-request-id");

tokio::task_local! {
    static CURRENT: RequestId;
}

/// The id of a request: 1 to [`REQUEST_ID_BYTES_MAX`] visible characters of ASCII.
#[derive(Clone, Debug)]
pub(crate) struct RequestId {
    value: HeaderValue,
    /// The trace id from which the id was generated. `None` if the client sent the id.
    pub(crate) trace_id: Option<TraceId>,
}

impl RequestId {
    /// Returns the client's id if the headers contain a valid one. Otherwise generates a new id.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Self {
        let mut sent = headers.get_all(HEADER).iter();
        match (sent.next(), sent.next()) {
            (Some(value), None) if is_valid_id(value.as_bytes()) => {
                Self { value: value.clone(), trace_id: None }
            }
            _ => Self::new(),
        }
    }

    /// Generates a unique id of 32 hexadecimal digits. If the request starts a new trace, this is also the trace id.
    pub(crate) fn new() -> Self {
        let own = TraceId::generate();
        let value =
            HeaderValue::from_bytes(&own.to_hex()).expect("digits are a valid header value");
        Self { value, trace_id: Some(own) }
    }

    /// Returns the id as a string.
    pub(crate) fn as_str(&self) -> &str {
        self.value.to_str().expect("the id was validated or generated")
    }

    /// Converts the id into a header value.
    pub(crate) fn into_header(self) -> HeaderValue {
        self.value
    }

    /// Runs `future` with this as the [`current`] id.
    pub(crate) fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }
}

/// Returns true if a request id that a client sent is safe to use in headers, log lines and audit entries.
fn is_valid_id(value: &[u8]) -> bool {
    (1..=REQUEST_ID_BYTES_MAX).contains(&value.len()) && value.iter().all(u8::is_ascii_graphic)
}

/// Returns the id of the request that this task is handling, or `None` outside of a request.
pub(crate) fn current() -> Option<RequestId> {
    CURRENT.try_with(RequestId::clone).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_header_values(values: &[&[u8]]) -> RequestId {
        let value = |value: &&[u8]| (HEADER, HeaderValue::from_bytes(value).unwrap());
        let mut headers = HeaderMap::new();
        for (name, value) in values.iter().map(value) {
            headers.append(name, value);
        }
        RequestId::from_headers(&headers)
    }

    #[test]
    fn a_client_request_id_is_used_only_if_it_is_valid() {
        let longest = "x".repeat(REQUEST_ID_BYTES_MAX);
        for good in ["1", "01a208b0-f7c2-7000", "a/b:c=\"d\"\\<e>", &longest] {
            let id = from_header_values(&[good.as_bytes()]);
            assert_eq!((id.as_str(), id.trace_id), (good, None));
        }
        let too_long = format!("{longest}x");
        let bad: [&[&[u8]]; 6] =
            [&[], &[b""], &[b"a b"], &["é".as_bytes()], &[b"a", b"b"], &[too_long.as_bytes()]];
        for bad in bad {
            let id = from_header_values(bad);
            assert_eq!(id.as_str().len(), 32, "{bad:?}");
            assert_eq!(id.as_str(), id.trace_id.unwrap().to_string());
        }
        assert_ne!(RequestId::new().as_str(), RequestId::new().as_str());
    }

    #[tokio::test]
    async fn the_current_request_id_is_set_only_within_the_scope_of_its_request() {
        assert!(current().is_none());
        let text = || current().map(|id| id.as_str().to_owned());
        let inner = from_header_values(&[b"inner"]).scope(async { text() });
        let outer = from_header_values(&[b"outer"]).scope(async { (text(), inner.await, text()) });
        let id_of = |text: &str| Some(text.to_owned());
        assert_eq!(outer.await, (id_of("outer"), id_of("inner"), id_of("outer")));
    }
}
