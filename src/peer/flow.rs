//! Flow control for the requests on one connection.
//!
//! The receiver acknowledges bytes as it reads them, so the sender can distinguish a slow transfer from a dead peer.
//! The sender keeps only about as many bytes in flight as the network carries in one round trip. TCP alone would fill
//! the queue in front of a slow link, and the status requests and heartbeats on other connections would time out in
//! that queue.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::Connection;

/// The receiver sends an acknowledgement whenever it has read this many more bytes.
pub(super) const ACKNOWLEDGE_BYTES: u64 = 8 * 1024;
/// The number of unacknowledged bytes that a sender may always have.
const WINDOW_BYTES_MIN: u64 = 4 * ACKNOWLEDGE_BYTES;
/// How long the bytes in flight may wait in the network's queues, in addition to the round trip.
const QUEUE_DELAY: Duration = Duration::from_millis(100);

/// The limit on a connection's unacknowledged bytes. It equals the number of bytes that the peer acknowledged within
/// one round trip plus [`QUEUE_DELAY`], so it grows quickly until the link is saturated, and then stays constant.
#[derive(Debug, Default)]
pub(super) struct SendWindow {
    round_trip: Duration,
    sent: u64,
    acknowledged: u64,
    /// The time of each recent acknowledgement, and the value that `acknowledged` had before it. Old items are removed
    /// only when another acknowledgement arrives, so an idle connection keeps its window.
    recent: VecDeque<(Instant, u64)>,
    /// The writer that waits for an acknowledgement.
    blocked: Option<Waker>,
}

impl SendWindow {
    /// Sets the connection's round-trip time, as measured by its handshake.
    pub(super) fn set_round_trip(&mut self, round_trip: Duration) {
        self.round_trip = round_trip;
    }

    /// Records that the peer has read `total` bytes since the connection was opened.
    pub(super) fn acknowledge(&mut self, total: u64) {
        let horizon = self.round_trip + QUEUE_DELAY;
        while self.recent.front().is_some_and(|(at, _)| at.elapsed() > horizon) {
            self.recent.pop_front();
        }
        self.recent.push_back((Instant::now(), self.acknowledged));
        self.acknowledged = total.clamp(self.acknowledged, self.sent);
        if let Some(writer) = self.blocked.take() {
            writer.wake();
        }
    }

    /// Returns the number of bytes that may be written now.
    fn room(&self) -> u64 {
        let recent = self.recent.front().map_or(0, |(_, before)| self.acknowledged - before);
        recent.max(WINDOW_BYTES_MIN).saturating_sub(self.sent - self.acknowledged)
    }
}

/// A connection whose writes wait for room in a [`SendWindow`].
pub(super) struct Paced {
    pub(super) connection: Box<dyn Connection>,
    pub(super) window: Arc<Mutex<SendWindow>>,
}

impl AsyncWrite for Paced {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Self { connection, window } = self.get_mut();
        let mut window = window.lock();
        let room = usize::try_from(window.room()).unwrap_or(usize::MAX);
        if room == 0 {
            window.blocked = Some(context.waker().clone());
            // TLS may still buffer the bytes whose acknowledgement would make room.
            ready!(Pin::new(connection).poll_flush(context))?;
            return Poll::Pending;
        }
        let allowed = &bytes[..room.min(bytes.len())];
        let written = ready!(Pin::new(connection).poll_write(context, allowed))?;
        window.sent += written as u64;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}

impl AsyncRead for Paced {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_read(context, buffer)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// Sends as much as the window allows for ten seconds, over a link with a round trip of 150 ms that carries
    /// `bytes_per_ms`. Returns the bytes acknowledged in the last second, and the longest queue in front of the link.
    async fn saturate(bytes_per_ms: u64) -> (u64, Duration) {
        let mut window = SendWindow::default();
        window.set_round_trip(Duration::from_millis(150));
        let mut carried = 0;
        let mut in_transit = VecDeque::from([0; 150]);
        let mut queue_ms_max = 0;
        let mut before_last_second = 0;
        for now_ms in 0..10_000 {
            window.sent += window.room();
            carried = window.sent.min(carried + bytes_per_ms);
            queue_ms_max = queue_ms_max.max((window.sent - carried) / bytes_per_ms);
            in_transit.push_back(carried);
            let arrived = in_transit.pop_front().unwrap();
            if arrived / ACKNOWLEDGE_BYTES > window.acknowledged / ACKNOWLEDGE_BYTES {
                window.acknowledge(arrived);
            }
            if now_ms == 9_000 {
                before_last_second = window.acknowledged;
            }
            advance(Duration::from_millis(1)).await;
        }
        (window.acknowledged - before_last_second, Duration::from_millis(queue_ms_max))
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_saturates_slow_and_fast_links_with_only_a_short_queue() {
        for bytes_per_ms in [250, 1_250, 125_000] {
            let (bytes_per_s, queue) = saturate(bytes_per_ms).await;
            assert!(bytes_per_s >= 950 * bytes_per_ms, "{bytes_per_s} at {bytes_per_ms}");
            assert!(queue <= 2 * QUEUE_DELAY, "{queue:?} at {bytes_per_ms}");
        }
    }
}
