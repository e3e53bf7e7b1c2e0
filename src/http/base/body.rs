//! Reads whole request bodies, with limits on their size and time. A body may be compressed with gzip.
//!
//! Routes outside `/admin` accept any content type, as the original API does: a plain `fetch` of a string sends
//! `text/plain`. Those under `/admin` need `application/json`, which a browser does not let other sites' pages send.

use std::future::poll_fn;
use std::io::Read;
use std::pin::Pin;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, EXPECT};
use bytes::{Bytes, BytesMut};
use flate2::read::MultiGzDecoder;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::time::timeout;

use tallykeep_api_types as api;
use tallykeep_primitives::bounds::{BODY_BYTES_MAX, REQUEST_TIMEOUT};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_runtime::background;
use tallykeep_runtime::deadline;

use super::budget::{Budget, Client, Permit};
use super::client_budget::ClientBudget;
use super::error::Problem;
use super::json::split_items;
use crate::bounds::{BODY_BYTES_DISCARDED_MAX, BODY_BYTES_FREE, BODY_BYTES_SHORT};

/// A request's body, of at most `MAX` bytes.
pub(crate) struct Payload<const MAX: usize = { BODY_BYTES_MAX }>(Bytes);

impl<const MAX: usize> Payload<MAX> {
    /// Returns the raw bytes of the body.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Parses the body as a `T`. Unknown fields are rejected.
    ///
    /// # Errors
    /// See [`api::parse_strict`].
    pub(crate) fn parse_strict<T: DeserializeOwned>(self) -> Result<T> {
        self.parse(|body| api::parse_strict(body))
    }

    /// Parses the body with `parse`, and frees it. The body borrows the connection's buffer: if it were kept while its
    /// command is pending, hyper would allocate another buffer for the next request.
    ///
    /// # Errors
    /// Any error of `parse`.
    pub(crate) fn parse<T>(self, parse: impl FnOnce(&[u8]) -> Result<T>) -> Result<T> {
        parse(&self.0)
    }

    /// Parses a batch with `read`, and each of its items with `parse`. An invalid item does not affect the others.
    ///
    /// # Errors
    /// Any error of `read`.
    pub(crate) fn parse_items<T>(
        self,
        read: impl FnOnce(&[u8]) -> Result<Vec<&RawValue>>,
        parse: impl FnMut(&[u8]) -> Result<T>,
    ) -> Result<Vec<Result<T>>> {
        Ok(split_items(&self.0, read)?.into_iter().map(parse).collect())
    }

    /// Parses a body of audit entries, which is slow if they contain many fields. A large body first waits for a permit
    /// from `long_bodies`, and is parsed on another thread, because the current thread also runs Raft.
    ///
    /// # Errors
    /// Any error of `parse` or [`Budget::acquire`].
    pub(crate) async fn parse_entries<T: Send>(
        self,
        client: Client,
        long_bodies: &Arc<Budget>,
        parse: impl FnOnce(&[u8]) -> Result<T> + Send,
    ) -> Result<T> {
        if self.0.len() <= BODY_BYTES_SHORT {
            return self.parse(parse);
        }
        let _turn = long_bodies.acquire(client).await?;
        background::run_blocking("long-body", || self.parse(parse))
    }
}

impl<S: Send + Sync, const MAX: usize> FromRequest<S> for Payload<MAX> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        let (mut head, body) = request.into_parts();
        if head.uri.path().starts_with("/admin/") && !is_json(&head.headers) {
            let why = "the routes under /admin accept only Content-Type: application/json";
            return Err(Problem(Error::new(Code::NotJson, why)));
        }
        let ClientBudget { memory, .. } =
            ClientBudget::from_request_parts(&mut head, state).await?;
        let length = head.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok());
        let announced = length.and_then(|digits| digits.parse::<usize>().ok()).unwrap_or(0);
        if announced > MAX && head.headers.contains_key(EXPECT) {
            // The client waits for `100 Continue` before it sends the body, and gets this error instead.
            return Err(Problem(too_large(MAX)));
        }
        let mut rejection = None;
        let read = timeout(REQUEST_TIMEOUT, read_body(body, MAX, &memory, &mut rejection));
        let read = deadline::pause_during(read).await;
        match (rejection, read) {
            (_, Ok(Err(error))) | (Some(error), _) => Err(Problem(error)),
            (None, Ok(Ok(body))) => Ok(Self(decompress(&head.headers, body, MAX, &memory)?)),
            (None, Err(_)) => {
                let why = format!("the body did not arrive within {:?}", REQUEST_TIMEOUT);
                Err(Problem(Error::new(Code::SlowBody, why)))
            }
        }
    }
}

/// Reads a body of at most `max` bytes. Most bodies arrive in one chunk, which is not copied. Large and multi-chunk
/// bodies are charged to `memory`. If the budget is exhausted, sets `rejection` and discards the body.
async fn read_body(
    mut body: Body,
    max: usize,
    memory: &Permit,
    rejection: &mut Option<Error>,
) -> Result<Bytes> {
    let mut first = Bytes::new();
    let mut whole = BytesMut::new();
    let mut received = 0;
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let frame = frame.map_err(|error| {
            Error::new(Code::BrokenBody, format!("cannot read the body: {error}"))
        })?;
        let Ok(chunk) = frame.into_data() else { continue };
        received += chunk.len();
        let is_counted = !body.is_end_stream() || chunk.len() > BODY_BYTES_FREE;
        if is_counted && rejection.is_none() && received <= max {
            *rejection = memory.grow(chunk.len()).err();
        }
        if received > BODY_BYTES_DISCARDED_MAX {
            break;
        } else if received > max || rejection.is_some() {
            // Reads the rest and discards it. If the connection were closed while the client is still sending, the
            // client would see a reset instead of the response.
            first = Bytes::new();
            whole = BytesMut::new();
        } else if first.is_empty() {
            first = chunk;
        } else {
            if whole.is_empty() {
                whole.extend_from_slice(&first);
            }
            whole.extend_from_slice(&chunk);
        }
    }
    if received > max {
        return Err(too_large(max));
    }
    Ok(if whole.is_empty() { first } else { whole.freeze() })
}

/// Decodes the body according to its `Content-Encoding`, and charges the decompressed size to `memory`.
fn decompress(headers: &HeaderMap, body: Bytes, max: usize, memory: &Permit) -> Result<Bytes> {
    let encoding = headers.get(CONTENT_ENCODING).map_or(&b"identity"[..], |value| value.as_bytes());
    if encoding.eq_ignore_ascii_case(b"identity") {
        return Ok(body);
    }
    if !encoding.eq_ignore_ascii_case(b"gzip") {
        let why = "unsupported Content-Encoding: only gzip is accepted";
        return Err(Error::new(Code::UnknownEncoding, why));
    }
    // A small body may decompress to gigabytes, so one byte more than the limit is enough.
    let mut decoder = MultiGzDecoder::new(&*body).take(max as u64 + 1);
    let mut plain = Vec::new();
    decoder.read_to_end(&mut plain).map_err(|error| {
        Error::new(Code::BrokenBody, format!("the body is invalid or truncated gzip data: {error}"))
    })?;
    if plain.len() > max {
        return Err(too_large(max));
    }
    memory.grow(plain.len())?;
    Ok(plain.into())
}

/// Whether the `Content-Type` is `application/json`, with any parameters.
pub(crate) fn is_json(headers: &HeaderMap) -> bool {
    let value = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let essence = value.split(';').next().unwrap_or_default();
    essence.trim().eq_ignore_ascii_case("application/json")
}

pub(crate) fn too_large(max: usize) -> Error {
    let detail = format!("the body is larger than {max} bytes");
    Error::new(Code::BodyTooLarge, detail)
}
