//! One request to one node, and its answer.

use std::error::Error as _;
use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, IF_MATCH, RETRY_AFTER};

use crate::answer::Answer;
use crate::request::Request;
use crate::retry_after::retry_after;

/// The most bytes that are read of a 5xx, for its message.
const PROBLEM_BYTES_MAX: usize = 64 * 1024;
/// Sends requests to any node.
#[derive(Debug)]
pub(crate) struct Transport {
    http: reqwest::Client,
    token: Option<String>,
    /// How long the cluster remembers the keys that this client generates.
    key_ttl_s: u64,
}

impl Transport {
    /// The cluster must remember generated keys for `key_ttl`.
    pub(crate) fn new(http: reqwest::Client, token: Option<String>, key_ttl: Duration) -> Self {
        Self { http, token, key_ttl_s: key_ttl.as_millis().div_ceil(1000) as u64 }
    }

    /// Sends a request to `endpoint`, a URL without a trailing slash.
    pub(crate) async fn send(&self, endpoint: &str, request: &Request) -> reqwest::Result<Answer> {
        let url = format!("{endpoint}{}", request.path);
        let mut sent = self.http.request(request.method.clone(), url);
        if let Some(body) = &request.body {
            sent = sent.header(CONTENT_TYPE, "application/json").body(body.clone());
        }
        if let Some(key) = &request.key {
            // A string of RFC 9651, as draft-ietf-httpapi-idempotency-key-header requires.
            let mut key = format!("\"{}\"", key.replace('\\', "\\\\").replace('"', "\\\""));
            if request.has_own_key {
                key.push_str(&format!(";ttl={}", self.key_ttl_s));
            }
            sent = sent.header("Idempotency-Key", key);
        }
        if let Some(revision) = request.revision {
            sent = sent.header(IF_MATCH, format!("\"{revision}\""));
        }
        if let Some(token) = &self.token {
            sent = sent.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let mut response = sent.send().await?;
        let status = response.status().as_u16();
        let retry_after = response
            .headers()
            .get(RETRY_AFTER)
            .and_then(|value| value.to_str().ok())
            .and_then(|value| retry_after(value, SystemTime::now()));
        let request_id = response.headers().get("x-request-id");
        let request_id = request_id.and_then(|id| Some(id.to_str().ok()?.to_owned()));
        let existed = response.headers().get("x-ratelimit-existed").map(|value| value == "true");
        if request.is_streamed && status == 200 {
            let (body, stream) = (Bytes::new(), Some(response));
            return Ok(Answer { status, body, stream, retry_after, request_id, existed });
        }
        let mut body = BytesMut::new();
        while let Some(chunk) = response.chunk().await? {
            body.extend_from_slice(&chunk);
            if status >= 500 && body.len() >= PROBLEM_BYTES_MAX {
                break;
            }
        }
        Ok(Answer { status, body: body.freeze(), stream: None, retry_after, request_id, existed })
    }
}

/// Whether another server than tallykeep is at the endpoint: it speaks no HTTP or no TLS, or its
/// certificate is not trusted.
pub(crate) fn is_foreign(error: &reqwest::Error) -> bool {
    let mut source = error.source();
    while let Some(inner) = source {
        let is_no_http = inner.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_parse);
        if is_no_http || is_refused_by_tls(inner) {
            return true;
        }
        source = inner.source();
    }
    false
}

#[cfg(feature = "rustls")]
fn is_refused_by_tls(error: &(dyn std::error::Error + 'static)) -> bool {
    use rustls::Error::{InvalidCertificate, InvalidMessage};
    // `source` of an I/O error skips the error that it wraps.
    if let Some(error) = error.downcast_ref::<std::io::Error>() {
        return error.get_ref().is_some_and(|error| is_refused_by_tls(error));
    }
    matches!(error.downcast_ref(), Some(InvalidCertificate(_) | InvalidMessage(_)))
}

#[cfg(not(feature = "rustls"))]
fn is_refused_by_tls(_: &(dyn std::error::Error + 'static)) -> bool {
    false
}
