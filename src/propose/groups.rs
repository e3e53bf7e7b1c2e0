//! This node's proposal queue: collects waiting requests into groups, and rejects those that cannot be sent.
//!
//! A request cannot be sent if it has timed out, or if the quorum is lost. A leader without a quorum remains the
//! leader, so its groups in flight could otherwise block the queue until their deadlines.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::iter;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::mpsc::{self, error::SendError};
use tokio::time::{Instant, sleep, timeout_at};

use tallykeep_primitives::error::{Error, Result};
use tallykeep_raft::Node;
use tallykeep_runtime::metrics::metrics;

use super::Pending;
use super::admission::{Backlog, Place};
use super::callers::{Callers, queue_timeout_error};
use super::forward::Forwarder;
use super::window::Window;
use crate::bounds::{GROUP_BYTES_MAX, GROUP_COMMANDS_MAX};

/// Interval between checks for requests to reject, while the limit of groups in flight is reached.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(50);

/// The sending side of a [`Queue`].
#[derive(Clone)]
pub(super) struct QueueSender {
    sender: mpsc::UnboundedSender<Queued>,
    pub(super) backlog: Arc<Backlog>,
}

impl QueueSender {
    /// Queues a request, once its client may. Fails if the queue is full, the request's deadline passes first, or the quorum
    /// is lost.
    pub(super) async fn send(
        &self,
        request: impl Commands,
        check_quorum: impl Fn() -> Result<()>,
    ) -> Result<()> {
        let commands = request.as_ref();
        let Some(&Pending { deadline, .. }) = commands.first() else { return Ok(()) };
        let count = commands.len();
        let weight = commands.iter().map(|pending| pending.command.weight()).sum();
        let bytes = commands.iter().map(|pending| pending.bytes.len()).sum();
        let mut admission = pin!(self.backlog.admit(weight, bytes));
        // Nearly all requests are admitted at once, and need no timer.
        let admitted = match admission.as_mut().now_or_never() {
            Some(admitted) => Ok(admitted),
            None => Box::pin(timeout_at(deadline, admission)).await,
        };
        // Otherwise the queue would reject only one group of a client's waiting requests in each `EXPIRY_INTERVAL`.
        check_quorum()?;
        let place = admitted.map_err(|_| queue_timeout_error())??;
        let places = iter::repeat_with(|| None).take(count - 1).chain([Some(place)]);
        for (pending, place) in iter::zip(request, places) {
            // The receiver is gone only if this node is stopping.
            if let Err(SendError((pending, _))) = self.sender.send((pending, place)) {
                let _ = pending.reply.send(Err(Error::unavailable("this node is stopping")));
            }
        }
        Ok(())
    }
}

/// The commands of one request, which share a deadline. A single command is an array, so that it needs no allocation.
pub(super) trait Commands: AsRef<[Pending]> + IntoIterator<Item = Pending> {}

impl<T: AsRef<[Pending]> + IntoIterator<Item = Pending>> Commands for T {}

/// A command. The last one of a request keeps the request's place in the backlog until it joins a group or is rejected.
type Queued = (Pending, Option<Place>);

/// The requests that wait on this node, in order.
pub(super) struct Queue {
    /// New requests. The sender's backlog bounds their number and size.
    arriving: mpsc::UnboundedReceiver<Queued>,
    /// Requests that were received, but are not in a group yet.
    waiting: VecDeque<Queued>,
    group_bytes_max: usize,
}

/// Collects queued requests into groups, and sends them to the leader. Requests that arrive while the limit of groups
/// in flight is reached form the next group. Runs until the queue is closed.
pub(super) async fn send_groups(node: Node, forwarder: Arc<Forwarder>, mut queue: Queue) {
    let mut window = Window::new(GROUP_BYTES_MAX);
    let check_quorum = || node.check_quorum();
    while let Some(group) = window.drive_until(queue.next_group(check_quorum)).await {
        if group.is_empty() {
            continue;
        }
        metrics().group_requests.observe(group.len() as f64);
        let bytes = group.iter().map(|pending| pending.bytes.len()).sum();
        window.push(bytes, forwarder.deliver(Callers::new(group)).map(move |()| bytes));
        tokio::select! {
            biased;
            () = window.wait_for_capacity(node.round_trip()) => {}
            never = queue.reject_unsendable(check_quorum) => match never {},
        }
    }
}

impl Queue {
    /// Creates a queue whose groups have at most `group_bytes_max` bytes, unless they contain only one command.
    pub(super) fn new(group_bytes_max: usize) -> (QueueSender, Self) {
        let (sender, arriving) = mpsc::unbounded_channel();
        let sender = QueueSender { sender, backlog: Backlog::new(group_bytes_max) };
        (sender, Self { arriving, waiting: VecDeque::new(), group_bytes_max })
    }

    /// Waits for a request, and groups it with the other queued requests, up to the size limits. Rejects requests
    /// that cannot be sent. Returns `None` once the queue is closed.
    async fn next_group(&mut self, check_quorum: impl Fn() -> Result<()>) -> Option<Vec<Pending>> {
        let (first, _) = match self.waiting.pop_front() {
            Some(first) => first,
            None => self.arriving.recv().await?,
        };
        let mut bytes = first.bytes.len();
        let mut operations = first.command.weight();
        let mut group = vec![first];
        while operations < GROUP_COMMANDS_MAX {
            let next = self.waiting.pop_front().or_else(|| self.arriving.try_recv().ok());
            let Some((next, place)) = next else { break };
            let more = next.command.weight();
            if bytes + next.bytes.len() > self.group_bytes_max
                || operations + more > GROUP_COMMANDS_MAX
            {
                self.waiting.push_front((next, place));
                break;
            }
            bytes += next.bytes.len();
            operations += more;
            group.push(next);
        }
        let now = Instant::now();
        let quorum = check_quorum();
        Some(
            group
                .into_iter()
                .filter_map(|pending| keep_if_sendable(pending, now, &quorum))
                .collect(),
        )
    }

    /// Rejects queued requests once they cannot be sent. Runs until dropped.
    async fn reject_unsendable(&mut self, check_quorum: impl Fn() -> Result<()>) -> Infallible {
        loop {
            sleep(EXPIRY_INTERVAL).await;
            while let Ok(queued) = self.arriving.try_recv() {
                self.waiting.push_back(queued);
            }
            let now = Instant::now();
            let quorum = check_quorum();
            if self.waiting.iter().all(|(pending, _)| check_sendable(pending, now, &quorum).is_ok())
            {
                continue;
            }
            let waiting = std::mem::take(&mut self.waiting).into_iter();
            let still_waiting = waiting.filter_map(|(pending, place)| {
                if check_sendable(&pending, now, &quorum).is_ok() {
                    return Some((pending, place));
                }
                keep_if_sendable(pending, now, &quorum).map(|pending| (pending, place))
            });
            self.waiting = still_waiting.collect();
        }
    }
}

/// Checks that this node has a `quorum`, and that the request's caller is still waiting.
fn check_sendable(pending: &Pending, now: Instant, quorum: &Result<()>) -> Result<()> {
    quorum.clone()?;
    if pending.is_abandoned(now) { Err(queue_timeout_error()) } else { Ok(()) }
}

/// Records how long a request was queued, and returns the request. If the request cannot be sent, replies with an error
/// and returns `None`.
fn keep_if_sendable(pending: Pending, now: Instant, quorum: &Result<()>) -> Option<Pending> {
    metrics().queue_seconds.observe(now.duration_since(pending.since).as_secs_f64());
    if let Some(traced) = &pending.traced {
        traced.add_child("queue", pending.since.into_std(), now.into_std(), None);
    }
    let Err(error) = check_sendable(&pending, now, quorum) else { return Some(pending) };
    // The receiver is gone if the client has disconnected.
    let _ = pending.reply.send(Err(error));
    None
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use tallykeep_machine::Command;

    use super::*;
    use crate::run_for_client;

    #[tokio::test(start_paused = true)]
    async fn a_queued_request_times_out_while_an_earlier_proposal_is_in_flight() {
        let (sender, mut queue) = Queue::new(GROUP_BYTES_MAX);
        let since = Instant::now();
        let mut receivers = Vec::new();
        // Give the second request the earlier deadline, so that the request that times out is not
        // at the front of the queue.
        for seconds in [3, 1] {
            let (reply, receiver) = oneshot::channel();
            let deadline = since + Duration::from_secs(seconds);
            let command = Command::Raise { version: 1 };
            let pending =
                Pending { command, bytes: vec![0; 10], reply, since, deadline, traced: None };
            sender.send([pending], || Ok(())).await.unwrap();
            receivers.push(receiver);
        }
        let second = receivers.pop().unwrap();
        tokio::select! {
            never = queue.reject_unsendable(|| Ok(())) => match never {},
            result = second => assert_eq!(result.unwrap().unwrap_err().code.as_str(), "overloaded"),
        }
        assert!(since.elapsed() <= Duration::from_secs(1) + EXPIRY_INTERVAL);
        assert_eq!(sender.backlog.request_count(), 1);
        assert!(receivers[0].try_recv().is_err(), "the first request has not timed out");
        let group = queue.next_group(|| Ok(())).await.unwrap();
        assert_eq!((group.len(), sender.backlog.request_count()), (1, 0));
        assert!(queue.next_group(|| Ok(())).now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn commands_of_one_request_share_a_place_until_the_last_is_sent() {
        let (sender, mut queue) = Queue::new(GROUP_BYTES_MAX);
        let commands = (0..=GROUP_COMMANDS_MAX).map(|_| Command::Raise { version: 1 });
        let (request, _receivers): (Vec<_>, Vec<_>) =
            commands.map(|command| Pending::new(command).unwrap()).unzip();
        sender.send(request, || Ok(())).await.unwrap();
        for (commands, places) in [(GROUP_COMMANDS_MAX, 1), (1, 0)] {
            let group = queue.next_group(|| Ok(())).await.unwrap();
            assert_eq!((group.len(), sender.backlog.request_count()), (commands, places));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn queued_requests_fail_as_unavailable_without_a_quorum() {
        let (sender, mut queue) = Queue::new(GROUP_BYTES_MAX);
        let error = Error::unavailable("no majority");
        for timeout in [Duration::from_secs(3), Duration::ZERO] {
            let (reply, receiver) = oneshot::channel();
            let since = Instant::now();
            let command = Command::Raise { version: 1 };
            let deadline = since + timeout;
            let pending =
                Pending { command, bytes: vec![0; 10], reply, since, deadline, traced: None };
            sender.send([pending], || Ok(())).await.unwrap();
            assert!(queue.next_group(|| Err(error.clone())).await.unwrap().is_empty());
            assert_eq!(receiver.await.unwrap().unwrap_err(), error);
            assert_eq!(sender.backlog.request_count(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_waits_for_one_group_of_a_flooding_client_whose_excess_follows() {
        let (sender, mut queue) = Queue::new(GROUP_BYTES_MAX);
        let mut receivers = Vec::new();
        for client in [1, 1, 1, 1, 2] {
            let (reply, receiver) = oneshot::channel();
            receivers.push(receiver);
            let since = Instant::now();
            let deadline = since + Duration::from_secs(3);
            let command = Command::Raise { version: client };
            let pending = Pending {
                command,
                bytes: vec![0; GROUP_BYTES_MAX],
                reply,
                since,
                deadline,
                traced: None,
            };
            let sender = sender.clone();
            let send = async move { sender.send([pending], || Ok(())).await };
            tokio::spawn(run_for_client([client; 16], send));
            tokio::task::yield_now().await;
        }
        for client in [1, 2, 1, 1, 1] {
            let group = queue.next_group(|| Ok(())).await.unwrap();
            assert_eq!(group[0].command, Command::Raise { version: client });
        }
    }
}
