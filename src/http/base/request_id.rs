//! `X-Request-Id`: connects a request with its answer, log lines, tail events and entries of the admin audit log.
//!
//! A client may send its own id. Without one, or if it cannot be used everywhere, the request gets a new, unique id.
//! That is made without a system call, because every request waits for it. While a request is handled, its id is stored
//! in its task ([`current`]), because errors are made far away from the request.

use std::future::Future;

use axum::http::{HeaderMap, HeaderName, HeaderValue};

use tallykeep_trace::TraceId;

use crate::bounds::REQUEST_ID_BYTES_MAX;

/// The header, of requests and of answers.
pub(crate) const HEADER: HeaderName = HeaderName::from_static("x-request-id");

tokio::task_local! {
    static CURRENT: RequestId;
}

/// The id of a request: 1 to [`REQUEST_ID_BYTES_MAX`] visible characters of ASCII.
#[derive(Clone, Debug)]
pub(crate) struct RequestId {
    value: HeaderValue,
    /// The trace id that it was made from. `None` if the client sent the id.
    own: Option<TraceId>,
}

impl RequestId {
    /// The client's id if the headers have a valid one, and a new one otherwise.
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let mut sent = headers.get_all(HEADER).iter();
        match (sent.next(), sent.next()) {
            (Some(value), None) if is_sane(value.as_bytes()) => {
                Self { value: value.clone(), own: None }
            }
            _ => Self::new(),
        }
    }

    /// A new, unique id: 32 hexadecimal digits. A trace that begins with the request has the same id.
    pub(crate) fn new() -> Self {
        let own = TraceId::unique();
        let value =
            HeaderValue::from_bytes(&own.digits()).expect("digits are a valid header value");
        Self { value, own: Some(own) }
    }

    /// The id as text.
    pub(crate) fn text(&self) -> &str {
        self.value.to_str().expect("the id was validated or generated")
    }

    /// The id as a header's value.
    pub(crate) fn into_value(self) -> HeaderValue {
        self.value
    }

    /// The trace id that it was made from. `None` if the client sent the id.
    pub(crate) fn own(&self) -> Option<TraceId> {
        self.own
    }

    /// Runs `future` with this as the [`current`] id.
    pub(crate) fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }
}

/// Whether a client's id can be used in headers, log lines and audit entries.
fn is_sane(value: &[u8]) -> bool {
    (1..=REQUEST_ID_BYTES_MAX).contains(&value.len()) && value.iter().all(u8::is_ascii_graphic)
}

/// The id of the request that this task answers; `None` outside of requests.
pub(crate) fn current() -> Option<RequestId> {
    CURRENT.try_with(RequestId::clone).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(values: &[&[u8]]) -> RequestId {
        let value = |value: &&[u8]| (HEADER, HeaderValue::from_bytes(value).unwrap());
        let mut headers = HeaderMap::new();
        for (name, value) in values.iter().map(value) {
            headers.append(name, value);
        }
        RequestId::of(&headers)
    }

    #[test]
    fn a_clients_own_id_is_taken_if_it_can_stand_everywhere() {
        let longest = "x".repeat(REQUEST_ID_BYTES_MAX);
        for good in ["1", "01a208b0-f7c2-7000", "a/b:c=\"d\"\\<e>", &longest] {
            let id = of(&[good.as_bytes()]);
            assert_eq!((id.text(), id.own()), (good, None));
        }
        let too_long = format!("{longest}x");
        let bad: [&[&[u8]]; 6] =
            [&[], &[b""], &[b"a b"], &["é".as_bytes()], &[b"a", b"b"], &[too_long.as_bytes()]];
        for bad in bad {
            let id = of(bad);
            assert_eq!(id.text().len(), 32, "{bad:?}");
            assert_eq!(id.text(), id.own().unwrap().to_string());
        }
        assert_ne!(RequestId::new().text(), RequestId::new().text());
    }

    #[tokio::test]
    async fn the_current_id_is_that_of_the_request_alone() {
        assert!(current().is_none());
        let text = || current().map(|id| id.text().to_owned());
        let inner = of(&[b"inner"]).scope(async { text() });
        let outer = of(&[b"outer"]).scope(async { (text(), inner.await, text()) });
        let told = |text: &str| Some(text.to_owned());
        assert_eq!(outer.await, (told("outer"), told("inner"), told("outer")));
    }
}
