//! The leader's side of the pipeline: waiting groups become one batch, which gets a timestamp and is proposed as one
//! log entry.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::RngExt;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use tallykeep_machine::{
    Batch, Command, EncodedGroup, Group, GroupOutcome, NO_SESSION, Operation, RANDOM_BYTES,
};
use tallykeep_primitives::codec;
use tallykeep_raft::{BatchTime, Leadership, Node, ProposeError};
use tallykeep_runtime::metrics::metrics;
use tallykeep_runtime::task_monitor::Tasks;

use super::window::Window;
use crate::bounds::{
    BATCH_BYTES_MAX, BATCH_GROUPS_MAX, BULK_BYTES_MIN, BULK_INTERVAL, GATHER_TIMEOUT,
    IN_FLIGHT_MAX, LEADER_QUEUE_MAX,
};

/// The reason why a group has no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubmitError {
    /// This node is not the leader: nothing was appended.
    NotLeader,
    /// The leader's queue is full: nothing was appended.
    Overloaded,
    /// The group may or may not be applied: leadership was lost after it was appended, or no reply arrived.
    Unknown,
}

/// A group in the queue, and the channel for its outcome.
struct QueuedGroup {
    group: EncodedGroup,
    is_bulk: bool,
    reply: GroupReply,
}

type GroupReply = oneshot::Sender<Result<GroupOutcome, SubmitError>>;

/// A handle to the leader's queue, which receives the groups of all nodes.
#[derive(Clone)]
pub struct LeaderQueue {
    node: Node,
    queue: mpsc::Sender<QueuedGroup>,
    /// Admits bulk groups to the queue in the order of their arrival. The nodes' windows bound the number that wait.
    bulk_permits: Arc<Semaphore>,
}

impl LeaderQueue {
    pub(super) fn start(node: Node, tasks: &mut Tasks) -> Self {
        let (queue, waiting) = mpsc::channel(LEADER_QUEUE_MAX);
        tasks.spawn("log entries", propose_batches(node.clone(), waiting));
        Self { node, queue, bulk_permits: Arc::new(Semaphore::new(IN_FLIGHT_MAX.into())) }
    }

    /// Queues a group and waits until it is applied.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub async fn submit(
        &self,
        group: impl Into<EncodedGroup>,
    ) -> Result<GroupOutcome, SubmitError> {
        let group = group.into();
        let is_bulk = group.size_bytes() > BULK_BYTES_MIN
            && group
                .commands
                .first()
                .is_some_and(|first| super::is_bulk([first], || codec::encoded_len(first)));
        let _permit = match is_bulk {
            true => {
                let commit_wait = self.node.majority_round_trip();
                let groups = 1 + commit_wait.div_duration_f32(BULK_INTERVAL) as u32;
                self.bulk_permits.acquire_many(u32::from(IN_FLIGHT_MAX).div_ceil(groups)).await.ok()
            }
            false => None,
        };
        let (reply, outcome) = oneshot::channel();
        let queued = QueuedGroup { group, is_bulk, reply };
        self.queue.try_send(queued).map_err(|_| SubmitError::Overloaded)?;
        outcome.await.unwrap_or(Err(SubmitError::Unknown))
    }
}

/// Proposes the queued groups to Raft in batches. Groups that arrive while the limit of batches in flight is reached
/// form the next batch.
async fn propose_batches(node: Node, mut waiting: mpsc::Receiver<QueuedGroup>) {
    let mut window = Window::new(BATCH_BYTES_MAX);
    let mut expected = ExpectedGroups::default();
    let mut deferred = None;
    loop {
        let next = async {
            match deferred.take() {
                Some(bulk) => Some(bulk),
                None => waiting.recv().await,
            }
        };
        let Some(first) = window.drive_until(next).await else { return };
        let mut submitted = collect_batch(first, &mut waiting, std::mem::take(&mut expected)).await;
        // All groups of a batch get their outcomes together, so the others would wait until the bulk group is applied.
        if submitted.len() > 1 {
            deferred = submitted.pop_if(|last| last.is_bulk);
        }
        // Drops groups whose nodes have given up.
        submitted.retain(|submitted| !submitted.reply.is_closed());
        if submitted.is_empty() {
            continue;
        }
        let is_bulk = submitted[0].is_bulk;
        let (groups, replies): (Vec<_>, Vec<_>) =
            submitted.into_iter().map(|submitted| (submitted.group, submitted.reply)).unzip();
        let bytes = groups.iter().map(EncodedGroup::size_bytes).sum();
        let next_expected = ExpectedGroups::after(&groups);
        // A batch that moves the clock is in flight alone, because the time of the next one depends on its result.
        let is_alone = !node.is_time_known() || groups.iter().any(sets_clock);
        if is_alone {
            window.drain().await;
        }
        let began = Instant::now();
        let appended = window.drive_until(append_batch(&node, groups)).await;
        let starts_clock = appended.as_ref().is_ok_and(|(stamp, _)| stamp.start_at_ms.is_some());
        // A bulk batch behind only small ones counts as alone, so that the next checks need not wait until it is applied.
        let is_lone_bulk = is_bulk && (window.is_empty() || window.may_overlap());
        window.push(bytes, async move {
            let outcome = async { appended?.1.await }.await;
            record_metrics(replies.len(), began, &outcome);
            reply_all(replies, outcome);
            bytes
        });
        if is_alone || starts_clock {
            window.drain().await;
        } else if is_lone_bulk {
            // The next batch is replicated while this one is applied, so its checks wait for nothing else.
            continue;
        }
        window.wait_for_capacity(node.round_trip()).await;
        if window.is_empty() {
            let deadline = Some(Instant::now() + GATHER_TIMEOUT);
            expected = ExpectedGroups { earlier_groups: waiting.len(), deadline, ..next_expected };
        }
    }
}

fn sets_clock(group: &EncodedGroup) -> bool {
    let mut operations = group.commands.iter().flat_map(Command::operations);
    operations.any(|operation| matches!(operation, Operation::SetClock { .. }))
}

/// The sessions from which the leader expects another group soon, and the deadline for waiting for them.
///
/// All nodes with groups in the last batch get its outcomes at the same time. If their clients continue, their next
/// groups arrive within a fraction of a millisecond of each other. Waiting for these groups is worthwhile, because a
/// log entry costs as much as twenty checks. Also, a group that arrives too late for a batch must wait until that batch
/// is applied.
///
/// Behind a load balancer, a client continues at another node. So the wait also ends when as many commands have arrived
/// as the last batch contained.
///
/// A batch with a single command is the usual sign of independent callers at an ordinary rate, who do not return soon.
/// The leader expects nothing after such a batch.
#[derive(Default)]
struct ExpectedGroups {
    sessions: BTreeSet<u64>,
    commands: usize,
    /// The number of groups that were queued before the last batch ended. Their commands come from other clients.
    earlier_groups: usize,
    deadline: Option<Instant>,
}

impl ExpectedGroups {
    /// Expects the clients of `batch` to continue, unless they sent only one command.
    fn after(batch: &[EncodedGroup]) -> Self {
        let of_clients = || batch.iter().filter(|group| group.session != NO_SESSION);
        let commands = of_clients().map(|group| group.commands.len()).sum();
        if commands <= 1 {
            return Self::default();
        }
        let sessions = of_clients().map(|group| group.session).collect();
        Self { sessions, commands, ..Self::default() }
    }

    fn record_arrival(&mut self, group: &Group) {
        self.sessions.remove(&group.session);
        if self.earlier_groups > 0 {
            self.earlier_groups -= 1;
        } else if group.session != NO_SESSION {
            self.commands = self.commands.saturating_sub(group.commands.len());
        }
    }

    /// Returns the deadline, unless everything that was expected has arrived.
    fn pending_deadline(&self) -> Option<Instant> {
        self.deadline.filter(|_| !self.sessions.is_empty() && self.commands > 0)
    }
}

/// Collects the next batch: all waiting groups, and the expected groups if they arrive in time. A bulk group ends
/// the batch.
async fn collect_batch(
    first: QueuedGroup,
    waiting: &mut mpsc::Receiver<QueuedGroup>,
    mut expected: ExpectedGroups,
) -> Vec<QueuedGroup> {
    let mut bytes = first.group.size_bytes();
    expected.record_arrival(&first.group);
    let mut submitted = vec![first];
    while submitted.len() < BATCH_GROUPS_MAX
        && bytes < BATCH_BYTES_MAX
        && submitted.last().is_some_and(|last| !last.is_bulk)
    {
        let next = match (waiting.try_recv(), expected.pending_deadline()) {
            (Ok(next), _) => next,
            (Err(_), Some(deadline)) => match timeout_at(deadline, waiting.recv()).await {
                Ok(Some(next)) => next,
                Ok(None) | Err(_) => break,
            },
            (Err(_), None) => break,
        };
        bytes += next.group.size_bytes();
        expected.record_arrival(&next.group);
        submitted.push(next);
    }
    submitted
}

/// Builds a batch from `groups`, and appends it to the log. The returned future yields the outcome of each group, in
/// order.
async fn append_batch(
    node: &Node,
    mut groups: Vec<EncodedGroup>,
) -> Result<(BatchTime, impl Future<Output = Result<Vec<GroupOutcome>, ProposeError>>), ProposeError>
{
    let Leadership::Local { term } = node.leadership() else {
        return Err(ProposeError::NotLeader);
    };
    // The batch's time must be later than that of every earlier batch. So everything that earlier leaders proposed
    // has to be applied here first.
    let mut progress = node.progress();
    let may_propose = async {
        let applied = progress.wait_for(|progress| progress.term >= term).await.map(drop);
        node.wait_for_lease().await;
        applied.map_err(|_| ProposeError::Stopped)
    };
    tokio::select! {
        biased;
        may_propose = may_propose => may_propose?,
        () = node.wait_for_leader_change(Leadership::Local { term }) => {
            return Err(ProposeError::NotLeader);
        }
    }
    let stamp = node.next_batch_time(term).await.ok_or(ProposeError::NotLeader)?;
    if let Some(at_ms) = stamp.start_at_ms {
        let incarnation = node.identity().incarnation().map(u128::from);
        let start = Group::outside_session(vec![Command::StartClock { at_ms, incarnation }]);
        groups.insert(0, start.into());
    }
    let mut random = [0; RANDOM_BYTES];
    rand::rng().fill(&mut random);
    let (batch, bytes) = Batch::assemble(stamp.steady_ms, random, groups);
    metrics().batch_bytes.inc_by(bytes.len() as u64);
    let applied = node.propose(term, (batch, bytes)).await?;
    Ok((stamp, async move {
        let mut outcomes = applied.await?;
        node.on_batch_applied(stamp);
        if stamp.start_at_ms.is_some() {
            outcomes.remove(0);
        }
        Ok(outcomes)
    }))
}

fn record_metrics<T>(groups: usize, began: Instant, outcome: &Result<T, ProposeError>) {
    let metrics = metrics();
    let label = match outcome {
        Ok(_) => {
            metrics.batch_groups.observe(groups as f64);
            metrics.batch_seconds.observe(began.elapsed().as_secs_f64());
            "applied"
        }
        Err(ProposeError::Unknown) => "unknown",
        Err(ProposeError::NotLeader | ProposeError::Stopped) => "rejected",
    };
    metrics.batches.with_label_values(&[label]).inc();
}

fn reply_all(replies: Vec<GroupReply>, outcome: Result<Vec<GroupOutcome>, ProposeError>) {
    let error = match outcome {
        Ok(outcomes) => {
            for (reply, outcome) in replies.into_iter().zip(outcomes) {
                // The receiver is gone if the node has given up.
                let _ = reply.send(Ok(outcome));
            }
            return;
        }
        Err(ProposeError::Unknown) => SubmitError::Unknown,
        Err(ProposeError::NotLeader | ProposeError::Stopped) => SubmitError::NotLeader,
    };
    for reply in replies {
        let _ = reply.send(Err(error));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a group from its session and its number of commands.
    fn build_group((session, commands): (u64, usize)) -> EncodedGroup {
        Group { session, ..Group::outside_session(vec![Command::Tick; commands]) }.into()
    }

    /// Returns true if the leader waits for more after the batch `last`, although the groups `earlier` were queued during
    /// that batch, and the groups `later` have arrived since.
    async fn waits(
        last: &[(u64, usize)],
        earlier: &[(u64, usize)],
        later: &[(u64, usize)],
    ) -> bool {
        let (queue, mut waiting) = mpsc::channel(8);
        for group in earlier.iter().chain(later).copied().map(build_group) {
            let reply = oneshot::channel().0;
            assert!(queue.try_send(QueuedGroup { group, is_bulk: false, reply }).is_ok());
        }
        let began = Instant::now();
        let expected = ExpectedGroups {
            earlier_groups: earlier.len(),
            deadline: Some(began + GATHER_TIMEOUT),
            ..ExpectedGroups::after(&Vec::from_iter(last.iter().copied().map(build_group)))
        };
        let first = waiting.recv().await.unwrap();
        let batch = collect_batch(first, &mut waiting, expected).await;
        assert_eq!(batch.len(), earlier.len() + later.len());
        Instant::now() > began
    }

    #[tokio::test(start_paused = true)]
    async fn the_leader_does_not_wait_for_clients_that_have_continued_at_other_nodes() {
        assert!(!waits(&[(1, 2), (NO_SESSION, 1)], &[], &[(2, 2)]).await);
        assert!(!waits(&[(1, 1), (2, 1)], &[], &[(3, 2)]).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_that_arrives_during_a_lone_check_waits_for_no_other_caller() {
        assert!(!waits(&[(1, 1)], &[(2, 1)], &[]).await);
        assert!(!waits(&[(1, 1), (NO_SESSION, 1)], &[(2, 1)], &[]).await);
    }

    #[tokio::test(start_paused = true)]
    async fn the_leader_waits_for_clients_that_have_not_continued_yet() {
        assert!(waits(&[(1, 5), (2, 5)], &[], &[(1, 5)]).await);
        assert!(waits(&[(1, 2)], &[(2, 5)], &[]).await);
        assert!(!waits(&[(1, 5), (2, 5)], &[], &[(1, 1), (2, 1)]).await);
    }
}
