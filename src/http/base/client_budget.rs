//! Identifies the client of a request, and accounts for the memory that the request uses until its response is sent.
//!
//! A small HTTP/1.1 request with a small response fits into the buffers of its connection, and the number of
//! connections is limited ([`CLIENT_CONNECTIONS_MAX`](tallykeep_primitives::bounds::CLIENT_CONNECTIONS_MAX)). All other
//! memory is counted: large bodies, multi-chunk bodies, large responses, and every HTTP/2 request, because one
//! connection can carry many.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::FromRequestParts;
use axum::http::Request;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use hyper::body::{Frame, SizeHint};

use tallykeep_primitives::error::{Error, Result};

use super::budget::{Budget, Client, Permit};
use super::error::Problem;
use crate::bounds::{CLIENT_WINDOW_BYTES, REQUEST_BYTES, RESPONSE_BYTES_FREE};

/// Overhead that HTTP/2 adds to the size of each header, in bytes (RFC 9113, section 6.5.2).
const HEADER_BYTES: usize = 32;

/// The client that sent a request, and the memory that is allocated to the request.
#[derive(Clone)]
pub(crate) struct ClientBudget {
    /// The client to which the request's use of shared resources is charged.
    pub(crate) client: Client,
    /// The memory that the request uses, in bytes.
    pub(crate) memory: Arc<Permit>,
}

impl<S: Send + Sync> FromRequestParts<S> for ClientBudget {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let client_budget = parts.extensions.get().cloned();
        let missing = "the request reached its handler without its client";
        client_budget.ok_or_else(|| Problem(Error::internal(missing)))
    }
}

impl ClientBudget {
    /// Creates the budget for a new request, with no memory allocated yet.
    pub(crate) fn new(client: Client, memory: &Arc<Budget>) -> Self {
        Self { client, memory: memory.empty_permit(client) }
    }

    /// Charges the memory that an HTTP/2 request uses while in flight to the client's budget. A body that the handler
    /// reads is charged separately.
    ///
    /// # Errors
    /// `Overloaded` if the memory exceeds the client's share.
    pub(crate) fn reserve_request_memory<B: HttpBody>(&self, request: &Request<B>) -> Result<()> {
        let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
        let headers = request.headers().iter();
        let headers = headers.map(|(name, value)| name.as_str().len() + value.len() + HEADER_BYTES);
        // The handler of a GET does not read the body, so up to one HTTP/2 window of it stays in memory.
        let unread = match request.method().is_safe() && !request.body().is_end_stream() {
            true => CLIENT_WINDOW_BYTES as usize,
            false => 0,
        };
        self.memory.grow(REQUEST_BYTES + target + headers.sum::<usize>() + unread)
    }

    /// Charges a response to the client's memory budget until its last byte is sent. With `may_reject`, a large
    /// response that exceeds the client's share is replaced by an error. Only a request without side effects may be
    /// rejected.
    pub(crate) fn reserve_response_memory(
        self,
        mut response: Response,
        may_reject: bool,
    ) -> Response {
        let bytes = response.body().size_hint().exact().unwrap_or(0);
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        if bytes > RESPONSE_BYTES_FREE.max(self.memory.units()) {
            let more = bytes - self.memory.units();
            if may_reject && let Err(error) = self.memory.grow(more) {
                response = Problem(error).into_response();
            } else if !may_reject {
                self.memory.force_grow(more);
            }
        }
        if self.memory.units() == 0 {
            return response;
        }
        response.map(|body| Body::new(ChargedBody { body, memory: self.memory }))
    }
}

/// A response body that stays charged to the memory budget until its chunks are sent.
struct ChargedBody {
    body: Body,
    memory: Arc<Permit>,
}

/// A chunk of a [`ChargedBody`].
struct ChargedChunk {
    bytes: Bytes,
    _memory: Arc<Permit>,
}

impl AsRef<[u8]> for ChargedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let memory = &self.memory;
        let hold = |bytes| Bytes::from_owner(ChargedChunk { bytes, _memory: memory.clone() });
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(hold))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
impl ClientBudget {
    /// Creates a budget with enough memory for every test.
    pub(crate) fn unlimited() -> Self {
        Self::new(
            Client::from_address([127, 0, 0, 1].into()),
            &Budget::new("bytes", usize::MAX / 2),
        )
    }
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;
    use futures_util::StreamExt;

    use super::*;

    const BUDGET_BYTES: usize = 16 * RESPONSE_BYTES_FREE;

    fn response_of_size(bytes: usize) -> Response {
        Response::new(Body::from(vec![b'x'; bytes]))
    }

    #[tokio::test]
    async fn response_memory_is_reserved_until_the_last_byte_is_sent() {
        let memory = Budget::new("bytes", BUDGET_BYTES);
        let client = Client::from_address([10, 0, 0, 1].into());
        let response = ClientBudget::new(client, &memory)
            .reserve_response_memory(response_of_size(BUDGET_BYTES / 2), true);
        assert_eq!(response.body().size_hint().exact(), Some(BUDGET_BYTES as u64 / 2));
        let mut pieces = response.into_body().into_data_stream();
        let piece = pieces.next().await.unwrap().unwrap();
        assert!(pieces.next().await.is_none());
        drop(pieces);
        // `piece` stands for a chunk that a slow HTTP/2 client has not received yet. The response's
        // memory must stay reserved until that chunk is dropped.
        assert!(memory.try_acquire(client, 1).is_err());
        drop(piece);
        assert!(memory.try_acquire(client, BUDGET_BYTES / 2).is_ok());
    }

    #[tokio::test]
    async fn a_response_over_the_memory_budget_is_rejected_only_if_the_request_changed_nothing() {
        let memory = Budget::new("bytes", BUDGET_BYTES);
        let client = Client::from_address([10, 0, 0, 1].into());
        let reserve = |bytes, may_reject| {
            ClientBudget::new(client, &memory)
                .reserve_response_memory(response_of_size(bytes), may_reject)
        };
        let short: Vec<_> = (0..100).map(|_| reserve(RESPONSE_BYTES_FREE, true)).collect();
        assert!(short.iter().all(|response| response.status() == StatusCode::OK));
        assert_eq!(reserve(BUDGET_BYTES, true).status(), StatusCode::SERVICE_UNAVAILABLE);
        let changed = reserve(BUDGET_BYTES, false);
        assert_eq!(changed.status(), StatusCode::OK);
        assert!(memory.try_acquire(Client::from_address([10, 0, 0, 2].into()), 1).is_err());
        drop(changed);
        assert!(memory.try_acquire(client, BUDGET_BYTES / 2).is_ok());
    }
}
