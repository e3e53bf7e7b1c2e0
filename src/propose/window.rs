//! Flow control for a node's groups and for the leader's batches.
//!
//! If the nodes are close, one item is in flight while the next fills, because CPU time is the bottleneck: a log entry
//! costs as much as twenty checks. A pause shows that there is CPU time to spare, so the small items after it *overlap*
//! instead. If the nodes are far apart, the network is the bottleneck. The next item then follows after a fraction of the
//! round trip, so that no request waits a whole round trip before it is sent.

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};

use crate::bounds::{IN_FLIGHT_MAX, OVERLAP_BYTES, OVERLAP_ITEMS_MAX, PAUSE_MIN};

/// Minimum interval between two sends. It equals the resolution of the runtime's timers.
const INTERVAL_MIN: Duration = Duration::from_millis(1);

/// A flow control window: a bounded set of futures in flight. The futures make progress only while one of the window's
/// methods is awaited.
pub(super) struct Window<F> {
    in_flight: FuturesUnordered<F>,
    last_sent: Instant,
    /// The part of [`OVERLAP_BYTES`] that was not sent since the last pause.
    overlap_bytes: usize,
    bytes: usize,
    /// Maximum number of bytes in flight. The limit exists because the node's other requests queue behind these bytes
    /// on the same connections.
    bytes_max: usize,
}

impl<F: Future<Output = usize>> Window<F> {
    pub(super) fn new(bytes_max: usize) -> Self {
        let in_flight = FuturesUnordered::new();
        Self { in_flight, last_sent: Instant::now(), overlap_bytes: 0, bytes: 0, bytes_max }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Adds a future that sends `bytes` bytes. The future must return that number when it completes.
    pub(super) fn push(&mut self, bytes: usize, sent: F) {
        self.in_flight.push(sent);
        self.bytes += bytes;
        self.overlap_bytes = self.overlap_bytes.saturating_sub(bytes);
        self.last_sent = Instant::now();
    }

    /// Returns true if the next item need not wait for those in flight, because little was sent since the last pause.
    pub(super) fn may_overlap(&self) -> bool {
        self.overlap_bytes > 0 && self.in_flight.len() < OVERLAP_ITEMS_MAX
    }

    /// Waits until the next item may be sent, given the `round_trip` time to the other nodes.
    pub(super) async fn wait_for_capacity(&mut self, round_trip: Duration) {
        let (size, interval) = window_limits(round_trip);
        while (self.in_flight.len() >= size && !self.may_overlap()) || self.bytes >= self.bytes_max
        {
            self.wait_for_one().await;
        }
        let next_at = self.last_sent + interval;
        if !self.is_empty() && Instant::now() < next_at {
            tokio::select! {
                biased;
                () = self.drain() => {}
                () = sleep_until(next_at) => {}
            }
        }
    }

    /// Waits until nothing is in flight.
    pub(super) async fn drain(&mut self) {
        while !self.is_empty() {
            self.wait_for_one().await;
        }
    }

    async fn wait_for_one(&mut self) {
        self.bytes -= self.in_flight.next().await.expect("something is in flight");
    }

    /// Awaits `step`, while also polling the futures in flight. A long wait with nothing in flight is a pause.
    pub(super) async fn drive_until<T>(&mut self, step: impl Future<Output = T>) -> T {
        let mut step = pin!(step);
        tokio::select! {
            biased;
            () = self.drain() => {}
            done = &mut step => return done,
        }
        let idle_since = Instant::now();
        let done = step.await;
        if idle_since.elapsed() >= PAUSE_MIN {
            self.overlap_bytes = OVERLAP_BYTES;
        }
        done
    }
}

/// Returns the maximum number of items in flight, and the minimum interval between two sends, for a network with this
/// `round_trip` time. A group that a follower forwards takes two round trips to commit.
fn window_limits(round_trip: Duration) -> (usize, Duration) {
    if round_trip < 2 * INTERVAL_MIN {
        return (1, Duration::ZERO);
    }
    let interval = (round_trip * 2 / u32::from(IN_FLIGHT_MAX)).max(INTERVAL_MIN);
    let size = (round_trip * 2).as_nanos() / interval.as_nanos();
    (usize::try_from(size).expect("at most IN_FLIGHT_MAX"), interval)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::time::sleep;

    use super::*;

    /// Sends `count` one-byte proposals that each take `latency_ms` to complete. Returns the time
    /// at which each was sent, in ms.
    async fn sent_ms(round_trip: Duration, latency_ms: u64, count: usize) -> Vec<u128> {
        sent_within(100, round_trip, latency_ms, count).await
    }

    async fn sent_within(
        bytes_max: usize,
        round_trip: Duration,
        latency_ms: u64,
        count: usize,
    ) -> Vec<u128> {
        let mut window = Window::new(bytes_max);
        let began = Instant::now();
        let mut sent = Vec::new();
        for _ in 0..count {
            window.wait_for_capacity(round_trip).await;
            sent.push(began.elapsed().as_millis());
            window.push(1, sleep(Duration::from_millis(latency_ms)).map(|()| 1));
        }
        sent
    }

    #[tokio::test(start_paused = true)]
    async fn a_low_latency_link_allows_only_one_proposal_in_flight_if_callers_never_pause() {
        assert_eq!(sent_ms(Duration::from_micros(1900), 50, 3).await, [0, 50, 100]);
    }

    /// Sends proposals of these sizes to close nodes, after a pause. Each takes 50 ms to complete. Returns the time at
    /// which each was sent, in ms.
    async fn sent_after_pause_ms(sizes: &[usize]) -> Vec<u128> {
        let mut window = Window::new(usize::MAX);
        window.drive_until(sleep(PAUSE_MIN)).await;
        let began = Instant::now();
        let mut sent = Vec::new();
        for &bytes in sizes {
            window.wait_for_capacity(Duration::ZERO).await;
            sent.push(began.elapsed().as_millis());
            window.push(bytes, sleep(Duration::from_millis(50)).map(move |()| bytes));
        }
        sent
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_pause_a_bounded_number_of_small_proposals_overlap() {
        let sent = sent_after_pause_ms(&[100; OVERLAP_ITEMS_MAX + 1]).await;
        assert_eq!(sent[OVERLAP_ITEMS_MAX - 1..], [0, 50]);
    }

    #[tokio::test(start_paused = true)]
    async fn overlapping_ends_once_its_bytes_are_sent() {
        assert_eq!(sent_after_pause_ms(&[OVERLAP_BYTES, 1, 1]).await, [0, 50, 100]);
        assert_eq!(sent_after_pause_ms(&[OVERLAP_BYTES / 2; 4]).await, [0, 0, 50, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_high_latency_link_allows_a_bounded_number_of_evenly_paced_proposals() {
        assert_eq!(sent_ms(Duration::from_millis(2), 50, 6).await, [0, 1, 2, 3, 50, 51]);
        let in_flight_max = usize::from(IN_FLIGHT_MAX);
        let sent = sent_ms(Duration::from_millis(60), 1000, in_flight_max + 1).await;
        assert_eq!((sent[1], sent[in_flight_max - 1], sent[in_flight_max]), (5, 115, 1000));
        assert_eq!(sent_within(2, Duration::from_millis(60), 1000, 3).await, [0, 5, 1000]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_proposal_is_sent_immediately_when_none_is_in_flight() {
        assert_eq!(sent_ms(Duration::from_millis(60), 1, 3).await, [0, 1, 2]);
    }
}
