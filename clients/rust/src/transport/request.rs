//! Requests that can be sent to any node, any number of times.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use serde::Serialize;
use uuid::Uuid;

/// All characters but the unreserved ones of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A request to any endpoint of the API, for endpoints without a method in [`Client`](crate::Client):
/// named objects (`/do/…`) and everything under `/admin`. [`Client::call`](crate::Client::call) sends it.
///
/// A path is a list of its segments before percent-encoding: `["admin", "policies", "a/b"]`.
///
/// ```
/// # use tallykeep_client::Request;
/// let request = Request::get(["admin", "objects"]).parameter("binding", "RATE_LIMITER");
/// assert_eq!(request.path(), "/admin/objects?binding=RATE_LIMITER");
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Request {
    pub(crate) method: Method,
    /// The path with its query.
    pub(crate) path: String,
    pub(crate) body: Option<Bytes>,
    /// The `Idempotency-Key`.
    pub(crate) key: Option<String>,
    /// Whether this client generated `key`, and not the caller.
    pub(crate) has_own_key: bool,
    /// The revision in `If-Match`.
    pub(crate) revision: Option<u64>,
    pub(crate) hedge: Hedge,
    /// How long a node may hold a long poll. It extends the timeout.
    pub(crate) wait: Duration,
    /// Whether the request continues while no node accepts a connection.
    pub(crate) wait_for_ready: bool,
    /// Whether a failure of this request starts an outage, and a response to it ends one.
    pub(crate) asks_for_decision: bool,
    /// Whether the caller gets a 200 with its body unread.
    pub(crate) is_streamed: bool,
}

/// When a request is also sent to another node while the first has not responded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hedge {
    Soon,
    /// After the configured hedge delay. This is for requests that may legitimately be slow, such as queries.
    /// A long poll is not hedged, but does fail over.
    Late,
    /// Never, and not after a failure either if the request may have been executed.
    Never,
}

impl Request {
    /// Creates a `GET` request.
    pub fn get(path: impl IntoIterator<Item: AsRef<str>>) -> Self {
        Self::new(Method::GET, path, None)
    }

    /// Creates a `POST` request with a JSON body and a generated `Idempotency-Key`, so that the cluster executes it
    /// once, however many nodes are tried. This is for endpoints that accept a key: `/openapi.json` lists the header
    /// for them. For other endpoints, also call [`Request::repeatable`] or [`Request::once`].
    pub fn post(path: impl IntoIterator<Item: AsRef<str>>, json: impl Into<Bytes>) -> Self {
        let key = Some(Uuid::now_v7().to_string());
        let request = Self::new(Method::POST, path, Some(json.into()));
        Self { key, has_own_key: true, hedge: Hedge::Soon, ..request }
    }

    /// Creates a `PUT` request with a JSON body. It is idempotent, so it needs no key.
    pub fn put(path: impl IntoIterator<Item: AsRef<str>>, json: impl Into<Bytes>) -> Self {
        Self::new(Method::PUT, path, Some(json.into()))
    }

    /// Creates a `DELETE` request. It is idempotent, so it needs no key.
    pub fn delete(path: impl IntoIterator<Item: AsRef<str>>) -> Self {
        Self::new(Method::DELETE, path, None)
    }

    fn new(method: Method, path: impl IntoIterator<Item: AsRef<str>>, body: Option<Bytes>) -> Self {
        Self {
            method,
            path: encoded_path(path),
            body,
            key: None,
            has_own_key: false,
            revision: None,
            hedge: Hedge::Late,
            wait: Duration::ZERO,
            wait_for_ready: false,
            asks_for_decision: false,
            is_streamed: false,
        }
    }

    /// Removes the idempotency key, for a request that is read-only or idempotent.
    pub fn repeatable(self) -> Self {
        Self { key: None, has_own_key: false, hedge: Hedge::Late, ..self }
    }

    /// Removes the idempotency key, and disables retries once the request may have been executed: see
    /// [`Error::may_be_applied`](crate::Error::may_be_applied).
    pub fn once(self) -> Self {
        Self { hedge: Hedge::Never, ..self.repeatable() }
    }

    /// Lets the response take `time` longer than the client's timeout, for a request that a node works on for long.
    pub fn extend_timeout(self, time: Duration) -> Self {
        Self { wait: time, ..self }
    }

    /// Sets `If-Match`, so that the cluster rejects the request unless its target has this revision.
    pub fn if_revision(self, revision: u64) -> Self {
        Self { revision: Some(revision), ..self }
    }

    /// Adds a parameter to the query.
    pub fn parameter(mut self, name: &str, value: impl Display) -> Self {
        self.path.push(if self.path.contains('?') { '&' } else { '?' });
        self.path.push_str(&format!("{name}={}", utf8_percent_encode(&value.to_string(), ENCODED)));
        self
    }

    /// Adds the parameters that have a value.
    pub fn parameters(
        self,
        parameters: impl IntoIterator<Item = (&'static str, Option<String>)>,
    ) -> Self {
        let given = parameters.into_iter().filter_map(|(name, value)| Some((name, value?)));
        given.fold(self, |request, (name, value)| request.parameter(name, value))
    }

    /// Addresses the request to the object with this name, instead of the object that the endpoint would choose.
    pub fn to_object(self, binding: &str, name: &str) -> Self {
        self.with_prefix(["do", binding, "name", name])
    }

    /// Addresses the request to the object with this id.
    pub fn to_object_id(self, binding: &str, id: &str) -> Self {
        self.with_prefix(["do", binding, "id", id])
    }

    fn with_prefix(self, path: [&str; 4]) -> Self {
        Self { path: encoded_path(path) + &self.path, ..self }
    }

    /// The path and the query, as they are sent.
    pub fn path(&self) -> &str {
        &self.path
    }
}

/// Serializes a body of texts, numbers and JSON.
pub(crate) fn json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("strings, numbers and JSON serialize to JSON")
}

fn encoded_path(path: impl IntoIterator<Item: AsRef<str>>) -> String {
    path.into_iter().map(|one| format!("/{}", utf8_percent_encode(one.as_ref(), ENCODED))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_paths_and_parameters_are_percent_encoded() {
        let request = Request::get(["export"]).parameter("type", "a b&c=é").parameter("n", 1);
        assert_eq!(request.path(), "/export?type=a%20b%26c%3D%C3%A9&n=1");
        let named = request.to_object("B", "a/b %2F?é");
        assert!(named.path().starts_with("/do/B/name/a%2Fb%20%252F%3F%C3%A9/export?type="));
        assert_eq!(Request::delete(["a"]).to_object_id("B", "0f").path(), "/do/B/id/0f/a");
    }

    #[test]
    fn post_requests_get_unique_idempotency_keys_by_default() {
        let key = || Request::post(["reset"], "{}").key.unwrap();
        assert_ne!(key(), key());
        assert_eq!(Request::post(["query"], "{}").repeatable().key, None);
        let once = Request::post(["admin", "tokens"], "{}").once();
        assert_eq!((once.key, once.hedge), (None, Hedge::Never));
    }
}
