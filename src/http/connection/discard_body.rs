//! Discards the unread remainder of a request's body once the response is ready. A remainder exists if the request was
//! rejected based on its head, or if its route needs no body.
//!
//! A short remainder that arrives promptly is read and discarded before the response is sent. Otherwise:
//!
//! - In HTTP/1.1 the next request follows the body, so the connection must be closed. The response must announce this
//!   (`Connection: close`), or the client's next request on the connection fails.
//! - HTTP/2 resets the stream after the response, with no error (RFC 9113, section 8.1). Some clients, such as curl
//!   7.88 of Debian 12, treat that as a failure and do not show the response.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::Version;
use axum::http::header::EXPECT;
use futures_util::StreamExt;
use hyper::body::{Frame, Incoming, SizeHint};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::bounds::{CLIENT_LINGER_TIMEOUT, CLIENT_UNREAD_BYTES_MAX};

/// A request body that passes its unread remainder to [`UnreadBody`] when dropped.
struct LentBody {
    /// The wrapped body. It is only `None` while this value is being dropped.
    body: Option<Incoming>,
    back: Option<oneshot::Sender<Incoming>>,
}

/// Receives the unread remainder of a body when its reader drops it.
pub(super) struct UnreadBody {
    /// `None` if the body was empty from the start.
    left: Option<oneshot::Receiver<Incoming>>,
    /// Whether the client waits for `100 Continue` before sending the body. Reading the body would send that status.
    waits: bool,
}

/// Wraps a request's body, so that any part that the handler does not read can be drained through the returned
/// [`UnreadBody`].
pub(super) fn track_unread_body(request: hyper::Request<Incoming>) -> (Request, UnreadBody) {
    let waits = request.version() < Version::HTTP_2 && request.headers().contains_key(EXPECT);
    if request.body().is_end_stream() {
        return (request.map(|_| Body::empty()), UnreadBody { left: None, waits });
    }
    let (back, returned) = oneshot::channel();
    let request = request.map(|body| Body::new(LentBody { body: Some(body), back: Some(back) }));
    (request, UnreadBody { left: Some(returned), waits })
}

impl UnreadBody {
    /// Reads and discards the unread remainder, after the reader has dropped the body. Returns false if bytes remain:
    /// the body is too long, arrives too slowly, or waits for `100 Continue`.
    pub(super) async fn discard(self) -> bool {
        match self.left.and_then(|mut left| left.try_recv().ok()) {
            None => true,
            Some(_) if self.waits => false,
            Some(rest) => Box::pin(discard(rest)).await,
        }
    }
}

/// Reads and discards the rest of a body. Returns false if it is too long or arrives too slowly.
async fn discard(rest: Incoming) -> bool {
    let mut pieces = Body::new(rest).into_data_stream();
    let to_the_end = async {
        let mut left = CLIENT_UNREAD_BYTES_MAX;
        while let Some(piece) = pieces.next().await {
            match piece {
                Ok(piece) if piece.len() < left => left -= piece.len(),
                _ => return false,
            }
        }
        true
    };
    // A client that sends too much, or nothing at all, still gets its response.
    timeout(CLIENT_LINGER_TIMEOUT, to_the_end).await.unwrap_or(false)
}

impl HttpBody for LentBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(context),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}

impl Drop for LentBody {
    fn drop(&mut self) {
        let unread = self.body.take().filter(|body| !body.is_end_stream());
        if let (Some(body), Some(back)) = (unread, self.back.take()) {
            // The connection may have ended.
            let _ = back.send(body);
        }
    }
}
