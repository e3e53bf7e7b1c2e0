//! Linearizable reads on every node, with the leader's read index (Ongaro's dissertation, 6.4).
//!
//! A reader requests the current commit index from the leader, which first confirms its leadership with a round of
//! heartbeats. Once this node has applied that index, its state contains every write that was acknowledged before the
//! read started. Waiting readers share one round, and read this node's local state.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::ReadPolicy;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use tallykeep_machine::{Snapshot, SnapshotSource, SteadyMs};
use tallykeep_primitives::bounds::REQUEST_TIMEOUT;
use tallykeep_primitives::error::{Error, Result};
use tallykeep_runtime::deadline;
use tallykeep_runtime::metrics::metrics;

use crate::bounds::READS_WAITING_MAX;
use crate::calls::READ_INDEX;
use crate::clock::SteadyTime;
use crate::recovery::history::Position;
use crate::{Inner, Leadership, Progress};

/// Delay before a failed read index request is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Delay before a failed readiness probe is retried.
const PROBE_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for one read index request, after which it is retried, possibly with another leader.
const ROUND_TIMEOUT: Duration = Duration::from_millis(1000);

/// A node is ready if a read that started within this many election timeouts has succeeded. This tolerates an election,
/// or a briefly overloaded machine.
const READ_AGE_ELECTIONS_MAX: u32 = 4;

/// A handle for linearizable reads on this node.
#[derive(Clone)]
pub struct Reads {
    inner: Arc<Inner>,
    waiting: mpsc::Sender<oneshot::Sender<ReadIndex>>,
}

/// The log index and time that a linearizable read must observe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadIndex {
    /// The log index that has to be applied.
    pub(crate) index: u64,
    /// The steady time on the leader, in ms.
    pub(crate) steady_ms: SteadyMs,
    /// The leader's state hash at `index`, with which a follower detects divergence. Set only in replies to other
    /// nodes.
    position: Option<Position>,
    /// The leader's steady time. Followers copy it, so that any ready node has the time if it becomes the leader. Set
    /// only in replies to other nodes.
    time: Option<SteadyTime>,
}

impl Reads {
    pub(crate) fn new(inner: Arc<Inner>) -> Self {
        let (waiting, readers) = mpsc::channel(READS_WAITING_MAX);
        let rounds = serve_readers(inner.clone(), readers);
        tokio::spawn(inner.essential.watch_for_panic("reads", rounds));
        Self { inner, waiting }
    }

    /// Returns a consistent snapshot of this node's state, which includes every write that was acknowledged before this
    /// call.
    ///
    /// # Errors
    /// `Overloaded` if too many readers are waiting. `NoLeader` if no leader replies by the request's deadline
    /// ([`deadline::current`]), or immediately if the quorum is known to be lost.
    pub async fn snapshot(&self) -> Result<Box<dyn Snapshot>> {
        self.barrier(deadline::current()).await?;
        Ok(self.inner.state.snapshot_without_cells())
    }

    /// Returns the cluster's clock, in ms since the Unix epoch, and a source of state snapshots from which objects of
    /// any kind can be read. The snapshots include every write that was acknowledged before this call.
    ///
    /// # Errors
    /// As [`Reads::snapshot`].
    pub async fn time_and_snapshot_source(&self) -> Result<(u64, Arc<dyn SnapshotSource>)> {
        let now_ms = self.barrier(deadline::current()).await?;
        Ok((now_ms, self.inner.state.clone()))
    }

    /// Waits until this node has applied everything that any node had acknowledged when this was called. Returns the
    /// cluster's clock on the leader, in ms since the Unix epoch.
    ///
    /// # Errors
    /// As [`Reads::snapshot`], but with this `deadline`.
    pub async fn barrier(&self, deadline: Instant) -> Result<u64> {
        self.inner.check_data_intact()?;
        self.inner.check_quorum()?;
        let ReadIndex { index, steady_ms, position, .. } = self.read_index(deadline).await?;
        let applied = self.wait_until_applied(index, deadline).await?;
        if self.inner.history.contradicts(position) {
            return Err(Error::unavailable("this node has a different history than the leader"));
        }
        // A new leader's clock may be behind until it has applied its predecessors' entries. The time applied here is
        // never behind anything that was acknowledged.
        Ok(applied.clock.to_unix_ms(steady_ms.max(applied.steady_ms)))
    }

    /// Returns the read index for a follower, with this node's state hash at that index. Concurrent reads share one
    /// round of heartbeats.
    pub(crate) async fn read_index_for_peer(&self) -> io::Result<ReadIndex> {
        let was @ Leadership::Local { .. } = self.inner.leadership() else {
            return Err(io::Error::other("this node is not the leader"));
        };
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let read = async {
            let read_index = self.read_index(deadline).await?;
            self.wait_until_applied(read_index.index, deadline).await?;
            let position = self.inner.history.position_at(read_index.index);
            let time = Some(self.inner.steady_time());
            Ok::<_, Error>(ReadIndex { position, time, ..read_index })
        };
        tokio::select! {
            read_index = read => read_index.map_err(io::Error::other),
            // A later round would ask the new leader, which may be asking this node.
            () = self.inner.wait_for_leader_change(was) => {
                Err(io::Error::other("this node is no longer the leader"))
            }
        }
    }

    async fn wait_until_applied(&self, index: u64, deadline: Instant) -> Result<Progress> {
        let is_applied = |progress: &Progress| progress.applied >= Some(index);
        let progress = *self.inner.progress.borrow();
        if is_applied(&progress) {
            return Ok(progress);
        }
        match timeout_at(deadline, self.inner.progress.clone().wait_for(is_applied)).await {
            Ok(Ok(progress)) => Ok(*progress),
            _ => Err(Error::unavailable("this node did not catch up with the leader in time")),
        }
    }

    /// Checks that a read on this node has succeeded recently. Otherwise its state may be stale.
    ///
    /// # Errors
    /// The reason why no recent read has succeeded.
    pub fn check_recent_read(&self) -> std::result::Result<(), String> {
        self.inner.check_last_read()
    }

    /// Runs the readiness probe until dropped: performs a linearizable read periodically, and records the result. The
    /// probe shares read index requests with concurrent client reads.
    pub(crate) async fn run_readiness_probe(&self) {
        loop {
            let began = Instant::now();
            let next = began + self.inner.election_timeout();
            // Its result must stay valid until the next probe has ended.
            let deadline = began + self.inner.readiness_age_max() - self.inner.election_timeout();
            let read = self.barrier(deadline).await;
            let next = if read.is_ok() { next } else { Instant::now() + PROBE_RETRY_INTERVAL };
            self.inner.last_read.lock().record(began, read.map_err(|error| error.message).err());
            sleep_until(next).await;
        }
    }

    /// Returns a read index that is obtained from the leader after this call starts.
    async fn read_index(&self, deadline: Instant) -> Result<ReadIndex> {
        let (reply, read_index) = oneshot::channel();
        self.waiting.try_send(reply).map_err(|_| Error::overloaded("too many pending reads"))?;
        match timeout_at(deadline, read_index).await {
            Ok(Ok(read_index)) => Ok(read_index),
            _ => Err(Error::unavailable("no leader responded in time")),
        }
    }
}

/// The result of the readiness probe.
#[derive(Debug, Default)]
pub(crate) struct LastRead {
    /// When the last successful read started.
    began: Option<Instant>,
    /// The error of the latest read, if it failed.
    error: Option<String>,
}

impl LastRead {
    fn record(&mut self, began: Instant, error: Option<String>) {
        if error.is_none() {
            self.began = Some(began);
        }
        self.error = error;
    }
}

/// Serves waiting readers in batches. All readers in a batch share one read index request, which is sent after they
/// started waiting.
async fn serve_readers(inner: Arc<Inner>, mut readers: mpsc::Receiver<oneshot::Sender<ReadIndex>>) {
    let mut waiting = Vec::new();
    while readers.recv_many(&mut waiting, READS_WAITING_MAX).await > 0 {
        let read_index = loop {
            let began = Instant::now();
            match timeout(ROUND_TIMEOUT, fetch_read_index(&inner)).await {
                Ok(Ok(read_index)) => {
                    metrics().read_rounds.observe(began.elapsed().as_secs_f64());
                    break Some(read_index);
                }
                Ok(Err(error)) => tracing::debug!(%error, "read index failed"),
                Err(_) => tracing::debug!("read index timed out"),
            }
            waiting.retain(|reader: &oneshot::Sender<ReadIndex>| !reader.is_closed());
            if inner.check_quorum().is_err() {
                // Dropping the senders fails these reads at once: there is no leader to wait for.
                waiting.clear();
            }
            if waiting.is_empty() {
                break None;
            }
            sleep(RETRY_INTERVAL).await;
        };
        for reader in waiting.drain(..) {
            if let Some(read_index) = read_index {
                // The reader may have given up.
                let _ = reader.send(read_index);
            }
        }
    }
}

async fn fetch_read_index(inner: &Inner) -> io::Result<ReadIndex> {
    match inner.leadership() {
        Leadership::Local { term } => {
            let index = inner.read_index_as_leader().await?;
            let steady_ms = inner.steady_ms_for_reads(term);
            let steady_ms =
                steady_ms.ok_or_else(|| io::Error::other("the cluster's time is not known yet"))?;
            Ok(ReadIndex { index, steady_ms, position: None, time: None })
        }
        Leadership::Remote(leader) => {
            let link = inner.peers.link(leader).ok_or(io::ErrorKind::NotFound)?;
            tokio::select! {
                reply = link.call(READ_INDEX, &()) => {
                    let read_index = reply?;
                    if let Some(time) = read_index.time { inner.adopt_peer_time(leader, time); }
                    Ok(read_index)
                }
                // The new leader may be this node, or may reply sooner.
                () = inner.wait_for_leader_change(Leadership::Remote(leader)) => {
                    Err(io::Error::other("the leader changed"))
                }
            }
        }
        Leadership::Unknown => Err(io::Error::other("there is no leader")),
    }
}

impl Inner {
    /// Checks that the readiness probe has succeeded recently.
    ///
    /// # Errors
    /// The reason why no recent probe has succeeded.
    pub(crate) fn check_last_read(&self) -> std::result::Result<(), String> {
        let last = self.last_read.lock();
        if last.began.is_some_and(|began| began.elapsed() <= self.readiness_age_max()) {
            return Ok(());
        }
        let error = last.error.clone();
        Err(error.unwrap_or_else(|| "this node has not heard from a majority recently".to_owned()))
    }

    fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.settings.election_max_ms)
    }

    fn readiness_age_max(&self) -> Duration {
        self.election_timeout() * READ_AGE_ELECTIONS_MAX + self.disk_delay()
    }

    /// Confirms this node's leadership, and returns the log index that a read starting now must wait for.
    pub(crate) async fn read_index_as_leader(&self) -> io::Result<u64> {
        let (index, _) = self
            .raft
            .get_read_log_id(ReadPolicy::ReadIndex)
            .await
            .map_err(|error| io::Error::other(error.to_string()))?;
        Ok(index.index())
    }
}
