//! Sends one request to one node, and classifies its response.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use reqwest::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, IF_MATCH};
use serde::de::IgnoredAny;

use crate::error::{Error, ErrorKind, NOT_YET_SUPPORTED, causes, root_cause};
use crate::transport::request::Request;
use crate::transport::response::Response;
use crate::transport::retry_after::retry_after;

/// Maximum number of bytes that are read from a 5xx response, for its message.
const PROBLEM_BYTES_MAX: usize = 64 * 1024;
/// Error codes of a 400 for a body that reached the node too late or incompletely. Nothing was changed.
const TRANSIT_CODES: [&str; 2] = ["slow_body", "broken_body"];

/// A failed attempt: there was no response, or an error response that load or an outage may have caused.
pub(crate) struct Failure {
    pub(crate) error: Error,
    pub(crate) retry: Retry,
}

/// Where and when a failed request may succeed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    /// Retry at another node, or at this one once it accepts connections.
    Unreachable,
    /// Retry at another node, or at this one after the given delay.
    After(Duration),
    /// Retry only at another node, because this server is not tallykeep.
    Elsewhere,
    /// Do not retry: the failure affects the whole cluster, and is persistent.
    Nowhere,
}

/// Sends the attempts of one call. They all have the same token, because an idempotency key belongs to its token.
pub(crate) struct Transport {
    pub(crate) http: reqwest::Client,
    pub(crate) token: Option<Arc<str>>,
    /// How long the cluster remembers the keys that this client generates.
    pub(crate) key_ttl: Duration,
}

impl Transport {
    /// Sends a request to `endpoint`, a URL without a trailing slash.
    #[expect(clippy::result_large_err, reason = "a response is about as large")]
    pub(crate) async fn send(
        &self,
        endpoint: &str,
        request: &Request,
    ) -> Result<Response, Failure> {
        let lost = |error| network_failure(endpoint, error);
        let mut raw = self.send_request(endpoint, request).await.map_err(lost)?;
        let mut response = Response::new(raw.status().as_u16(), Bytes::new());
        response.headers = std::mem::take(raw.headers_mut());
        if request.is_streamed && response.status == 200 {
            return Ok(Response { stream: Some(raw), ..response });
        }
        let mut body = BytesMut::new();
        while let Some(chunk) = raw.chunk().await.map_err(lost)? {
            body.extend_from_slice(&chunk);
            if response.status >= 500 && body.len() >= PROBLEM_BYTES_MAX {
                break;
            }
        }
        response.body = body.freeze();
        if response.status == 200 && is_truncated(&response) {
            let message = format!("the response from tallykeep at {endpoint} was interrupted");
            let error = Error::new(ErrorKind::NoResponse, message).with_unknown_outcome(true);
            return Err(Failure { error, retry: Retry::After(Duration::ZERO) });
        }
        let is_failure = match response.status {
            400 => response.problem().1.is_some_and(|code| TRANSIT_CODES.contains(&code.as_str())),
            408 => true,
            429 => !response.has_decision(),
            503 => response.problem().1.as_deref() != Some(NOT_YET_SUPPORTED),
            status => status >= 500,
        };
        if is_failure { Err(status_failure(endpoint, &response)) } else { Ok(response) }
    }

    async fn send_request(
        &self,
        endpoint: &str,
        request: &Request,
    ) -> reqwest::Result<reqwest::Response> {
        let url = format!("{endpoint}{}", request.path);
        let mut sent = self.http.request(request.method.clone(), url);
        if let Some(body) = &request.body {
            sent = sent.header(CONTENT_TYPE, "application/json").body(body.clone());
        }
        if let Some(key) = &request.key {
            // A string of RFC 9651, as draft-ietf-httpapi-idempotency-key-header requires.
            let mut key = format!("\"{}\"", key.replace('\\', "\\\\").replace('"', "\\\""));
            if request.has_own_key {
                key.push_str(&format!(";ttl={}", self.key_ttl.as_millis().div_ceil(1000)));
            }
            sent = sent.header("Idempotency-Key", key);
        }
        if let Some(revision) = request.revision {
            sent = sent.header(IF_MATCH, format!("\"{revision}\""));
        }
        if let Some(token) = &self.token {
            sent = sent.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        sent.header("tallykeep-discover", "true").send().await
    }
}

/// Returns true if a JSON body was truncated. Without a `Content-Length`, a broken connection can look like the end of
/// the body.
fn is_truncated(response: &Response) -> bool {
    !response.headers.contains_key(CONTENT_LENGTH)
        && response.header("content-type").is_some_and(|one| one.starts_with("application/json"))
        && serde_json::from_slice::<IgnoredAny>(&response.body).is_err_and(|error| error.is_eof())
}

fn network_failure(endpoint: &str, cause: reqwest::Error) -> Failure {
    let why = root_cause(&cause);
    if is_foreign(&cause) {
        let message = format!("no node that this client trusts responds at {endpoint}: {why}");
        let error = Error::new(ErrorKind::Protocol, message).with_source(cause);
        return Failure { error, retry: Retry::Elsewhere };
    }
    let is_sent = !cause.is_connect();
    let message = format!("tallykeep at {endpoint} cannot be reached: {why}");
    let error = Error::new(ErrorKind::NoResponse, message).with_unknown_outcome(is_sent);
    let retry = if is_sent { Retry::After(Duration::ZERO) } else { Retry::Unreachable };
    Failure { error: error.with_source(cause), retry }
}

fn status_failure(endpoint: &str, response: &Response) -> Failure {
    let header = |name| response.header(name);
    let status = response.status;
    let (detail, code) = response.problem();
    // The node logs each 5xx with this id.
    let id = header("x-request-id").map(|id| format!(" (request {id})")).unwrap_or_default();
    let message = format!("tallykeep at {endpoint} returned {status}: {detail}{id}");
    let error = Error::from_status(message, status, code).with_detail(detail);
    if status == 507 {
        return Failure { error, retry: Retry::Nowhere };
    }
    let wait = header("retry-after").and_then(|value| retry_after(value, SystemTime::now()));
    Failure { error: error.retryable(), retry: Retry::After(wait.unwrap_or_default()) }
}

/// Returns true if the endpoint is not a trusted tallykeep node: it does not speak HTTP or TLS, or its certificate is
/// not trusted.
fn is_foreign(error: &reqwest::Error) -> bool {
    causes(error).any(|inner| {
        let is_no_http = inner.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_parse);
        is_no_http || is_tls_rejection(inner)
    })
}

#[cfg(feature = "rustls")]
fn is_tls_rejection(error: &(dyn std::error::Error + 'static)) -> bool {
    use rustls::Error::{InvalidCertificate, InvalidMessage};
    // `source` of an I/O error skips the error that it wraps.
    if let Some(error) = error.downcast_ref::<std::io::Error>() {
        return error.get_ref().is_some_and(|error| is_tls_rejection(error));
    }
    matches!(error.downcast_ref(), Some(InvalidCertificate(_) | InvalidMessage(_)))
}

#[cfg(not(feature = "rustls"))]
fn is_tls_rejection(_: &(dyn std::error::Error + 'static)) -> bool {
    false
}
