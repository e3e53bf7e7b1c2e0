//! Closes connections so that clients read a clean EOF instead of an error, and disconnects clients that stop reading.
//!
//! If a socket is closed while bytes from the client are unread or in transit, the OS responds with a reset. A reset
//! discards what the client has not read yet. So only the write half is closed at first, and the read half is drained
//! until the client closes its side (RFC 9112, section 9.6).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep, timeout};

use crate::bounds::CLIENT_LINGER_TIMEOUT;

/// A TCP stream that is sent back to its owner when dropped, and whose writes time out.
pub(super) struct LentStream {
    /// The wrapped stream. It is only `None` while this value is being dropped.
    stream: Option<TcpStream>,
    back: Option<oneshot::Sender<TcpStream>>,
    /// How long a write may block because the client is not reading.
    stall: Duration,
    /// The timer for `stall`. Set while a write is blocked.
    stalled: Option<Pin<Box<Sleep>>>,
}

/// Wraps `stream`, and returns a receiver that gets the stream back when the wrapper is dropped. Writes fail once the
/// client has read nothing for the duration `stall`.
pub(super) fn wrap_stream(
    stream: TcpStream,
    stall: Duration,
) -> (LentStream, oneshot::Receiver<TcpStream>) {
    let (back, returned) = oneshot::channel();
    (LentStream { stream: Some(stream), back: Some(back), stall, stalled: None }, returned)
}

/// Closes the writing half of `stream`, and reads until the client closes the other, for at most
/// [`CLIENT_LINGER_TIMEOUT`].
pub(super) async fn close(mut stream: TcpStream) {
    // Fails if the client has already disconnected. Then there is nothing to wait for.
    if stream.shutdown().await.is_err() {
        return;
    }
    let until_closed = async {
        let mut unheard = [0; 4096];
        while stream.read(&mut unheard).await.is_ok_and(|read| read > 0) {}
    };
    // The stream is dropped in any case, after a timeout too.
    let _ = timeout(CLIENT_LINGER_TIMEOUT, until_closed).await;
}

impl LentStream {
    fn stream(self: Pin<&mut Self>) -> Pin<&mut TcpStream> {
        Pin::new(self.get_mut().stream.as_mut().expect("a stream until it is dropped"))
    }

    /// Returns the result of a write, or an error if the client has read nothing for too long.
    fn check_stall(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if written.is_ready() {
            // Usually this is `None` already.
            this.stalled = None;
            return written;
        }
        let stall = this.stall;
        let stalled = this.stalled.get_or_insert_with(|| Box::pin(sleep(stall)));
        ready!(stalled.as_mut().poll(context));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client stopped reading")))
    }
}

impl Drop for LentStream {
    fn drop(&mut self) {
        if let (Some(stream), Some(back)) = (self.stream.take(), self.back.take()) {
            // If the lender does not wait for the stream any more, this closes it.
            let _ = back.send(stream);
        }
    }
}

impl AsyncRead for LentStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(context, into)
    }
}

impl AsyncWrite for LentStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = self.as_mut().stream().poll_write(context, bytes);
        self.check_stall(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = self.as_mut().stream().poll_write_vectored(context, pieces);
        self.check_stall(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.as_ref().is_some_and(AsyncWrite::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(context)
    }
}
