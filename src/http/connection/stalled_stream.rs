//! Detects HTTP/2 clients that do not read their responses.
//!
//! hyper polls a body only while its stream's flow-control window has space (RFC 9113, section 5.2). So if no body of a
//! connection is polled any more, the client is not reading, even if it acknowledges pings.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};

/// A flag that is set whenever a response body of a connection is polled.
#[derive(Clone, Default)]
pub(super) struct PollFlag(Arc<AtomicBool>);

/// A body that sets a [`PollFlag`] when it is polled.
struct WatchedBody {
    body: Body,
    taken: PollFlag,
}

impl PollFlag {
    /// Wraps a body, so that polling it sets this flag.
    pub(super) fn watch(&self, body: Body) -> Body {
        Body::new(WatchedBody { body, taken: self.clone() })
    }

    /// Whether a body was polled since the last call.
    pub(super) fn was_polled(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

impl HttpBody for WatchedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.taken.0.store(true, Ordering::Relaxed);
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
