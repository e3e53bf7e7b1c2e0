//! Builds successful responses.

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::Response;
use chrono::{DateTime, SecondsFormat};
use serde::Serialize;

use tallykeep_primitives::error::{Error, Result};

/// The headers of every response, including errors, unless its handler sets another value. Responses can contain
/// secrets and text from clients, so caches must not keep them, and browsers must not guess their type.
pub(crate) const DEFAULT_HEADERS: [(HeaderName, &str); 2] =
    [(X_CONTENT_TYPE_OPTIONS, "nosniff"), (CACHE_CONTROL, "no-store")];

/// The number of headers for which a response has room at first: those of a check, and those that the middleware adds.
const HEADERS_USUAL: usize = 12;

/// Builds a 200 response with `body` serialized as JSON.
pub(crate) fn json_response(body: &impl Serialize) -> Response {
    // Most responses are for checks, and fit into this capacity.
    let mut json = Vec::with_capacity(128);
    serde_json::to_writer(&mut json, body).expect("a body of the API serializes to JSON");
    raw_json_response(json)
}

/// Builds a 200 response from a body that is already JSON.
pub(crate) fn raw_json_response(json: impl Into<Body>) -> Response {
    let mut response = Response::new(json.into());
    *response.headers_mut() = HeaderMap::with_capacity(HEADERS_USUAL);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Formats ms since the Unix epoch as `2021-10-18T12:00:00.000Z`.
pub(crate) fn iso_time(ms: u64) -> Result<String> {
    i64::try_from(ms)
        .ok()
        .and_then(DateTime::from_timestamp_millis)
        .map(|time| time.to_rfc3339_opts(SecondsFormat::Millis, true))
        .ok_or_else(|| Error::internal(format!("the time {ms} ms is out of range")))
}
