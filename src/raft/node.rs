//! The public handle of a Raft node: proposals, reads, and calls to peers.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use tallykeep_api_types::Disk;
use tallykeep_machine::{Demand, Event, GroupOutcome, LowDisk, SteadyMs, View};
use tallykeep_peer::{Call, CallError, Dial, Identity, Message};
use tallykeep_primitives::codec::Record;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::clock::Clock;
use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_runtime::deadline;
use tallykeep_runtime::task_monitor::TaskMonitor;
use tallykeep_storage::{LogStorage, Meta, Quarantine, ReplacedMarker, Snapshots, StateStorage};

use super::clock::Timekeeper;
use super::consensus::apply::{EventListener, Progress, StateMachine};
use super::consensus::catch_up::CatchUps;
use super::consensus::log::{Log, SyncTracker, read_meta, write_meta};
use super::consensus::network::{Network, PreVoteTieBreaker};
use super::consensus::read::{LastRead, Reads};
use super::consensus::transfers::IncomingSnapshots;
use super::disk::Refusal;
use super::membership::addresses::AddressBook;
use super::membership::join::{
    self, DurableWatermark, Gate, JoinExit, JoinState, PeerRecord, PeerWatermarks,
};
use super::membership::members::Members;
use super::membership::metadata::Metadata;
use super::membership::peers::Peers;
use super::records::VOTE;
use super::recovery::history::History;
use super::recovery::reconcile::reconcile_stores;
use super::supervisor::Verdict;
use super::types::{EncodedBatch, Raft, TypeConfig};
use super::{RaftSettings, openraft_config};

/// Interval between checks that Raft is still running.
const RAFT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The current leader, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// This node is the leader.
    Local {
        /// The term in which this node leads.
        term: u64,
    },
    /// The node with this id is the leader.
    Remote(u64),
    /// There is no leader, or this node does not know it.
    Unknown,
}

/// The reason why a proposal has no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposeError {
    /// This node is not the leader of the proposal's term, or has no lease. Nothing was appended.
    NotLeader,
    /// This node lost leadership after it appended the batch, which may or may not be applied.
    Unknown,
    /// Raft has stopped on this node.
    Stopped,
}

type ProposeResult<T> = std::result::Result<T, ProposeError>;

/// A handle to a Raft node. Clones refer to the same node.
#[derive(Clone)]
pub struct Node {
    pub(super) inner: Arc<Inner>,
    reads: Reads,
}

/// The state that this crate's modules share.
pub(crate) struct Inner {
    pub(super) settings: RaftSettings,
    pub(super) essential: TaskMonitor,
    pub(super) corruption: CorruptionMonitor,
    pub(super) raft: Raft,
    pub(super) identity: Identity,
    pub(super) gate: Gate,
    pub(super) history: Arc<History>,
    pub(super) addresses: AddressBook,
    pub(super) peers: Arc<Peers>,
    pub(super) verdict: watch::Sender<Verdict>,
    pub(super) disk: watch::Sender<Disk>,
    /// The free disk space at the last measurement.
    pub(super) disk_free_bytes: AtomicU64,
    /// Set if the last snapshot that a leader offered did not fit.
    pub(super) refusal: Mutex<Option<Refusal>>,
    /// The index up to which the log is purged, or must be purged without waiting for followers. A transfer to a
    /// follower that needs these entries is abandoned.
    pub(super) discarded: watch::Sender<u64>,
    pub(super) catch_ups: Arc<Mutex<CatchUps>>,
    pub(super) log: Arc<dyn LogStorage>,
    pub(super) synced: Arc<SyncTracker>,
    pub(super) state: Arc<dyn StateStorage>,
    pub(super) snapshots: Snapshots,
    pub(super) progress: watch::Receiver<Progress>,
    token_changes: watch::Receiver<u64>,
    pub(super) removed: watch::Receiver<BTreeSet<u64>>,
    /// The members whose claims of a takeover this node ignores, because an operator has removed the marker.
    pub(super) overruled: Mutex<BTreeSet<u64>>,
    pub(super) demands: OnceLock<BTreeSet<Demand>>,
    listener: EventListener,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) timekeeper: Mutex<Timekeeper>,
    pub(super) draining: AtomicBool,
    pub(super) last_read: Mutex<LastRead>,
    /// Locked during a membership change.
    pub(super) changing: tokio::sync::Mutex<()>,
    pub(super) tie_breaker: Arc<PreVoteTieBreaker>,
    pub(super) transfers: IncomingSnapshots,
    server: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
}

impl Node {
    /// Starts Raft on the data in the given stores. `dial` opens the connections to other nodes.
    ///
    /// # Errors
    /// If the stores cannot be read, or contain data that this build does not support.
    pub fn start(
        settings: RaftSettings,
        clock: Arc<dyn Clock>,
        dial: Arc<dyn Dial>,
        log: Arc<dyn LogStorage>,
        state: Arc<dyn StateStorage>,
        snapshots: Snapshots,
    ) -> BoxFuture<'static, io::Result<Self>> {
        // Boxed, like other futures below, so that openraft is compiled once, and not in each crate that awaits this.
        Box::pin(async move {
            let cluster = settings.cluster.as_str();
            let id = settings.id;
            let corruption = state.corruption_monitor().clone();
            let mut metadata = Metadata::open(cluster, id, &*log, &*state, &snapshots).await?;
            // A node with quarantined data has belonged to a cluster, so it must never bootstrap an empty cluster.
            let may_bootstrap = (settings.bootstrap || metadata.join.restored.is_some())
                && !Quarantine::new(&settings.dir).has_ever_quarantined();
            if metadata.join.state == JoinState::New && !may_bootstrap {
                metadata.join.state = JoinState::Rejoining;
            }
            let identity = Identity::new(cluster, id, metadata.join.incarnation);
            identity.set_replaced(metadata.join.replaced.clone());
            let addresses = AddressBook::new(settings.members.clone());
            let version_max = settings.version_max;
            let (mut machine, progress) =
                StateMachine::open(state.clone(), snapshots.clone(), version_max)?;
            let token_changes = machine.token_changes();
            let listener = machine.listener.clone();
            let history = machine.history.clone();
            let removed = machine.removed.subscribe();
            let mut raft_log = Log::new(log.clone()).with_read_ahead(machine.read_ahead.clone());
            reconcile_stores(&mut raft_log, &mut machine).await?;
            let found = startup_watermark(&metadata, &*log, &*state).await?;
            let gate = Gate::new(metadata, found, log.clone(), identity.clone());
            let essential = TaskMonitor::default();
            // These members are replaced by the membership in the log before the first round of status requests.
            let members = Members::all_voters(&settings.members);
            let remembered = PeerWatermarks::open(log.clone(), &identity)?;
            let peers = Arc::new(Peers::new(
                identity.clone(),
                &members,
                addresses.clone(),
                remembered,
                history.clone(),
                clock.clone(),
                dial,
                essential.clone(),
            ));
            let verdict = watch::Sender::new(Verdict::default());
            let tie_breaker = Arc::new(PreVoteTieBreaker::new(id));
            let discarded = watch::Sender::new(0);
            let catch_ups = Arc::new(Mutex::new(CatchUps::default()));
            let synced = raft_log.synced.clone();
            let network = Network::new(
                peers.clone(),
                verdict.subscribe(),
                discarded.subscribe(),
                catch_ups.clone(),
                tie_breaker.clone(),
                progress.clone(),
                corruption.clone(),
                synced.clone(),
            );
            let config = Arc::new(openraft_config(&settings)?);
            synced.set_synced_at_startup(found.term, found.committed);
            let raft = Raft::new(id, config, network, raft_log, machine)
                .await
                .map_err(io::Error::other)?;
            let transfers = IncomingSnapshots::new(snapshots.clone());
            let server = raft.server_metrics();
            let overruled = Mutex::new(ReplacedMarker::new(&settings.dir).read_overruled());
            let inner = Arc::new(Inner {
                settings,
                essential,
                corruption,
                raft,
                identity,
                gate,
                history,
                addresses,
                peers,
                verdict,
                disk: watch::Sender::new(Disk::Ample),
                disk_free_bytes: AtomicU64::default(),
                refusal: Mutex::default(),
                discarded,
                catch_ups,
                log,
                synced,
                state,
                snapshots,
                progress,
                token_changes,
                removed,
                overruled,
                demands: OnceLock::new(),
                listener,
                clock,
                timekeeper: Mutex::default(),
                draining: AtomicBool::new(false),
                last_read: Mutex::default(),
                changing: tokio::sync::Mutex::default(),
                tie_breaker,
                transfers,
                server,
            });
            inner.reject_removed_nodes();
            let reads = Reads::new(inner.clone());
            Ok(Self { inner, reads })
        })
    }

    /// Joins the cluster, after determining whether this node is new, restored, restarted or has lost its data. Returns
    /// only if this process must exit: a later process has run as the same node, or a member has replaced the cluster.
    /// The peer listener must be running.
    ///
    /// # Errors
    /// If the data directory cannot be written, if Raft has stopped, or if this node was restored from a backup and
    /// another node's cluster did not start from that backup.
    pub fn join_cluster(&self) -> BoxFuture<'_, io::Result<JoinExit>> {
        Box::pin(join::join_cluster(&self.inner, &self.reads))
    }

    /// Runs the node's background work, such as the supervisor and log compaction, until the future is
    /// dropped.
    pub fn run_background(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            tokio::join!(
                self.inner.supervise(),
                self.inner.monitor_disk_space(),
                self.inner.reclaim_disk_space(),
                self.inner.peers.monitor_peers(|| self.inner.nodes_to_poll()),
                self.reads.run_readiness_probe(),
                self.inner.synchronize_time(),
                self.inner.synced.persist_committed(&*self.inner.log),
                self.inner.compact_when_due(),
                self.inner.replace_dead_leaders(),
                self.inner.scrub(),
                self.inner.transfers.remove_idle(),
            );
        })
    }

    /// Returns the set of tasks that this node cannot run without. If one of them ends, [`Node::wait_until_stopped`]
    /// returns.
    pub fn essential_tasks(&self) -> &TaskMonitor {
        &self.inner.essential
    }

    /// Waits until this node cannot continue, because Raft has stopped or an essential task has ended. Returns the
    /// reason.
    pub async fn wait_until_stopped(&self) -> String {
        tokio::select! {
            reason = self.wait_for_raft_exit() => reason,
            reason = self.inner.essential.wait_for_exit() => reason,
        }
    }

    async fn wait_for_raft_exit(&self) -> String {
        let mut metrics = self.inner.raft.metrics();
        loop {
            if let Err(fatal) = &metrics.borrow_watched().running_state {
                return fatal.to_string();
            }
            // If Raft panicked, the channel is closed.
            if let Some(Err(_)) = metrics.changed().now_or_never() {
                return "Raft stopped unexpectedly; it may have panicked".to_owned();
            }
            // Polled, because the metrics change several times with every entry, and waking up for each change is
            // expensive.
            sleep(RAFT_POLL_INTERVAL).await;
        }
    }

    /// This node's id.
    pub fn id(&self) -> u64 {
        self.inner.settings.id
    }

    /// The cluster's name.
    pub fn cluster(&self) -> &str {
        &self.inner.settings.cluster
    }

    /// Returns the ids of the voters in the newest membership in this node's log.
    pub fn voters(&self) -> BTreeSet<u64> {
        self.inner.members().voters.into_iter().flatten().collect()
    }

    /// Returns the ids of the standbys in the newest membership in this node's log.
    pub fn standbys(&self) -> BTreeSet<u64> {
        self.inner.members().standbys
    }

    /// Returns true if this node has joined its cluster. Until then, the membership in its log may be incomplete.
    pub fn has_joined(&self) -> bool {
        self.inner.gate.has_joined()
    }

    /// Returns the ids of all nodes in the newest membership in this node's log.
    pub fn members(&self) -> BTreeSet<u64> {
        self.inner.members().nodes.into_keys().collect()
    }

    /// Returns the identity that this node presents to its peers.
    pub fn identity(&self) -> Identity {
        self.inner.identity.clone()
    }

    /// Returns the handle for linearizable reads.
    pub fn reads(&self) -> &Reads {
        &self.reads
    }

    /// Performs a linearizable read: calls `read` once this node has applied every write that was acknowledged before
    /// this call.
    ///
    /// # Errors
    /// As [`Reads::barrier`]; `Internal` if the state cannot be read.
    pub async fn read<T>(&self, read: impl FnOnce(&dyn View) -> io::Result<T>) -> Result<T> {
        self.reads.barrier(deadline::current()).await?;
        read(self.state()).map_err(Error::read_failed)
    }

    /// Returns this node's local state, which may lag behind the leader's. Reads for clients must use [`Node::reads`].
    pub fn state(&self) -> &dyn StateStorage {
        &*self.inner.state
    }

    /// Reads a node-local value, which is not part of the replicated state.
    ///
    /// # Errors
    /// If the value cannot be read.
    pub fn read_local<T: Record>(&self, meta: Meta) -> io::Result<Option<T>> {
        read_meta(&*self.inner.log, meta, T::FORMAT)
    }

    /// Writes a node-local value, which is not part of the replicated state, and syncs it to disk.
    ///
    /// # Errors
    /// If the value cannot be written.
    pub async fn write_local<T: Record>(&self, meta: Meta, value: &T) -> io::Result<()> {
        write_meta(&*self.inner.log, meta, T::FORMAT, value).await
    }

    /// Registers a callback that receives the steady time, in ms, and the events of each batch that this node applies
    /// from now on. Only the first registration has an effect.
    pub fn on_events(&self, on_events: impl Fn(SteadyMs, &[Event]) + Send + Sync + 'static) {
        self.inner.listener.set(on_events);
    }

    /// Returns a receiver that tracks how far this node has applied the log.
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.inner.progress.clone()
    }

    /// Returns a receiver that tracks the number of API token creations and revocations that this node has applied.
    pub fn token_changes(&self) -> watch::Receiver<u64> {
        self.inner.token_changes.clone()
    }

    /// Returns the current leader, as far as this node knows.
    pub fn leadership(&self) -> Leadership {
        self.inner.leadership()
    }

    /// Waits until the leadership differs from `previous`.
    pub async fn wait_for_leader_change(&self, previous: Leadership) {
        self.inner.wait_for_leader_change(previous).await;
    }

    /// Checks that this node's data is neither corrupt nor diverged, and that a majority is reachable.
    ///
    /// # Errors
    /// `NoLeader` if this node's data is corrupt or diverged, or if a majority is known to be unreachable.
    pub fn check_quorum(&self) -> Result<()> {
        self.inner.check_data_intact()?;
        self.inner.check_quorum()
    }

    /// Checks that enough nodes have free disk space for a command with this `rule`.
    ///
    /// # Errors
    /// `InsufficientStorage` if no majority of the nodes has enough disk space.
    pub fn check_disk_space(&self, rule: LowDisk) -> Result<()> {
        let lacks_space = match rule {
            LowDisk::Reject => self.inner.supervisor_verdict().lacks_space,
            LowDisk::Ration => self.inner.supervisor_verdict().lacks_space_for_checks,
            LowDisk::Allow => false,
        };
        if lacks_space {
            let message = "too many nodes are low on disk space; nothing was changed, and writes resume once \
                there is space";
            return Err(Error::new(Code::InsufficientStorage, message));
        }
        Ok(())
    }

    /// Returns the round-trip time to the farthest reachable voter, excluding queueing delays.
    pub fn round_trip(&self) -> Duration {
        self.inner.peers.round_trip()
    }

    /// Returns the round-trip time to the nearest majority of the voters, which is what a commit waits for.
    pub fn majority_round_trip(&self) -> Duration {
        self.inner.peers.majority_round_trip()
    }

    /// Proposes a batch with its encoding in `term`. Batches are appended in call order. The returned future yields one outcome per group
    /// once this node has applied the batch.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(
        &self,
        term: u64,
        (batch, bytes): (tallykeep_machine::Batch, Vec<u8>),
    ) -> ProposeResult<impl Future<Output = ProposeResult<Vec<GroupOutcome>>> + use<>> {
        self.inner.check_data_intact().map_err(|_| ProposeError::NotLeader)?;
        let (responder, done) = ProgressResponder::complete_only();
        let batch = EncodedBatch::new(Bytes::from(bytes), Some(batch));
        let write = self.inner.raft.write(batch).with_leader(term).responder(responder);
        write.await.map_err(|_| ProposeError::Stopped)?;
        Ok(async move {
            match done.await {
                Ok(Ok(written)) => Ok(written.data.0),
                Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => Err(ProposeError::Unknown),
                Ok(Err(_)) => Err(ProposeError::NotLeader),
                Err(_) => Err(ProposeError::Unknown),
            }
        })
    }

    /// Sends a request to a peer over the shared link, which carries everything except log entries and snapshots.
    ///
    /// # Errors
    /// See [`tallykeep_peer::Link::call`]. A node that is not a member is unreachable.
    pub async fn call<Q: Message, R: Message>(
        &self,
        peer: u64,
        call: Call<Q, R>,
        request: &Q,
    ) -> Result<R, CallError> {
        let request = call.request.encode(request).into();
        self.call_encoded(peer, call, request).await
    }

    /// Like [`Self::call`], for a request that is already in the call's format.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub async fn call_encoded<Q: Message, R: Message>(
        &self,
        peer: u64,
        call: Call<Q, R>,
        request: Bytes,
    ) -> Result<R, CallError> {
        let peers = &self.inner.peers;
        let link = peers.link(peer).or_else(|| {
            // The peer may have been added a moment ago.
            peers.set_members(&self.inner.members());
            peers.link(peer)
        });
        let link =
            link.ok_or_else(|| CallError::Unreachable(format!("node {peer} is not a member")))?;
        link.call_encoded(call, request).await
    }

    /// Checks that this node can serve clients, according to the last readiness probe.
    ///
    /// # Errors
    /// One sentence that explains why the node is not ready.
    pub fn ready(&self) -> std::result::Result<(), String> {
        self.inner.ready()
    }

    /// Returns the cluster's status report for operators.
    pub async fn cluster_status(&self) -> tallykeep_api_types::ClusterStatus {
        self.inner.cluster_status().await
    }

    /// Returns the index of the last applied entry, and the hex-encoded SHA-256 of all rows of the state. All nodes
    /// have the same hash at the same index. Reads the whole state, and aborts once `is_wanted` returns false.
    ///
    /// # Errors
    /// If the state cannot be read, or the hash is no longer wanted.
    pub async fn content_hash(
        &self,
        is_wanted: impl Fn() -> bool + Send + 'static,
    ) -> Result<(u64, String)> {
        let state = self.inner.state.clone();
        blocking(move || state.content_hash(&is_wanted))
            .await
            .map(|(marks, hash)| (marks.index.unwrap_or(0), hex::encode(hash)))
            .map_err(|error| Error::internal(error.to_string()))
    }
}

impl Inner {
    /// Returns the current leader. Reads the same channel that [`Self::wait_for_leader_change`] waits on, because
    /// openraft does not update its channels atomically.
    pub(super) fn leadership(&self) -> Leadership {
        let server = self.server.borrow_watched();
        let vote = &server.vote;
        let is_own = vote.committed && vote.leader_id.voted_for == self.settings.id;
        match (server.state, server.current_leader) {
            (ServerState::Leader, _) if is_own => Leadership::Local { term: vote.leader_id.term },
            (_, Some(leader)) if leader != self.settings.id => Leadership::Remote(leader),
            _ => Leadership::Unknown,
        }
    }

    pub(super) async fn wait_for_leader_change(&self, previous: Leadership) {
        let mut server = self.server.clone();
        while self.leadership() == previous {
            if server.changed().await.is_err() {
                // Raft has stopped, and nothing will change any more.
                return std::future::pending().await;
            }
        }
    }

    /// Returns the supervisor's latest decisions, such as whether this node may stand for election.
    pub(super) fn supervisor_verdict(&self) -> Verdict {
        *self.verdict.borrow()
    }

    pub(super) fn check_quorum(&self) -> Result<()> {
        if self.peers.quorum_is_lost() {
            return Err(Error::unavailable("a majority of the nodes cannot be reached"));
        }
        Ok(())
    }

    /// Returns this node's start counter, term and commit index, as synced to its disk.
    pub(super) fn watermark(&self) -> DurableWatermark {
        let (term, last) = self.synced.term_and_index();
        let applied = self.progress.borrow().applied.unwrap_or(0);
        let starts = self.gate.state().record.starts;
        DurableWatermark { starts, term, committed: applied.min(last) }
    }

    /// Returns what this node remembers about the disk and processes of another node. On a leader, the record includes
    /// the entries that `node` has acknowledged since its last status report.
    pub(super) fn peer_record(&self, node: u64) -> PeerRecord {
        let replication = self.raft.metrics().borrow_watched().replication.clone();
        let matching = replication.and_then(|matching| matching.get(&node).copied().flatten());
        let applied = self.progress.borrow().applied.unwrap_or(0);
        let acknowledged = matching.map_or(0, |last| last.index.min(applied));
        let known = self.peers.watermark_of(node).unwrap_or_default();
        PeerRecord {
            watermark: DurableWatermark { committed: known.committed.max(acknowledged), ..known },
            start: self.identity.start_count(node),
            displaced: self.identity.replaced_start_count(node),
            may_run_twice: self.identity.may_have_old_process(node),
        }
    }
}

/// Returns the start counter, term and commit index that are on disk at startup. Writes `metadata` first in order to
/// sync the log, because after a process crash part of the log may be only in the page cache.
async fn startup_watermark(
    metadata: &Metadata,
    log: &dyn LogStorage,
    state: &dyn StateStorage,
) -> io::Result<DurableWatermark> {
    metadata.write(log).await?;
    let vote = read_meta(log, Meta::Vote, VOTE)?;
    let last = log.last()?.map(|(index, _)| index);
    Ok(DurableWatermark {
        starts: metadata.join.starts,
        term: vote.map_or(0, |vote| vote.term),
        committed: last.max(state.position().index).max(log.last_purged_index()).unwrap_or(0),
    })
}
