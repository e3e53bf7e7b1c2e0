//! The handle of a Raft node, for the other crates: proposals, reads, and calls to peers.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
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
use tokio::sync::watch;
use tokio::time::sleep;

use tallykeep_api_types::Disk;
use tallykeep_machine::{Event, GroupOutcome, View};
use tallykeep_peer::{Call, CallError, Dial, Identity, Message};
use tallykeep_primitives::codec::Record;
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_runtime::background::blocking;
use tallykeep_runtime::clock::Clock;
use tallykeep_runtime::damage::Damage;
use tallykeep_runtime::deadline;
use tallykeep_runtime::essential::Essential;
use tallykeep_storage::{LogStorage, Meta, Quarantine, Snapshots, StateStorage};

use super::clock::Timekeeper;
use super::consensus::apply::{EventListener, Progress, StateMachine};
use super::consensus::log::{Log, Synced, get_stored, put_synced};
use super::consensus::network::{Network, PreVoteTieBreaker};
use super::consensus::read::{LastRead, Reads};
use super::consensus::transfers::IncomingSnapshots;
use super::membership::addresses::AddressBook;
use super::membership::join::{
    self, DurableWatermark, Ended, Gate, JoinState, Memory, PeerWatermarks,
};
use super::membership::members::Members;
use super::membership::metadata::Metadata;
use super::membership::peers::Peers;
use super::records::VOTE;
use super::recovery::history::History;
use super::recovery::reconcile::reconcile;
use super::supervisor::Verdict;
use super::types::{EncodedBatch, Raft, TypeConfig};
use super::{RaftSettings, config};

/// How often a node checks whether Raft still runs.
const RAFT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The current leader, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// This node.
    Local {
        /// Its term.
        term: u64,
    },
    /// Another node.
    Remote(u64),
    /// There is no leader, or this node does not know it.
    Unknown,
}

/// Why a proposal has no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposeError {
    /// This node does not lead in that term, or has no lease: nothing was appended.
    NotLeader,
    /// This node lost leadership after it appended the batch, which may or may not be applied.
    Unknown,
    /// Raft has stopped on this node.
    Stopped,
}

type Proposed<T> = std::result::Result<T, ProposeError>;

/// The handle of a Raft node. Clones share it.
#[derive(Clone)]
pub struct Node {
    pub(super) inner: Arc<Inner>,
    reads: Reads,
}

/// The state that this crate's modules share.
pub(crate) struct Inner {
    pub(super) settings: RaftSettings,
    pub(super) essential: Essential,
    pub(super) damage: Damage,
    pub(super) raft: Raft,
    pub(super) identity: Identity,
    pub(super) gate: Gate,
    pub(super) history: Arc<History>,
    pub(super) addresses: AddressBook,
    pub(super) peers: Arc<Peers>,
    pub(super) verdict: watch::Sender<Verdict>,
    pub(super) disk: watch::Sender<Disk>,
    pub(super) log: Arc<dyn LogStorage>,
    pub(super) synced: Arc<Synced>,
    pub(super) state: Arc<dyn StateStorage>,
    pub(super) snapshots: Snapshots,
    pub(super) progress: watch::Receiver<Progress>,
    token_changes: watch::Receiver<u64>,
    listener: EventListener,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) timekeeper: Mutex<Timekeeper>,
    pub(super) draining: AtomicBool,
    pub(super) last_read: Mutex<LastRead>,
    /// Held during a membership change.
    pub(super) changing: tokio::sync::Mutex<()>,
    pub(super) tie_breaker: Arc<PreVoteTieBreaker>,
    pub(super) transfers: IncomingSnapshots,
    server: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
}

impl Node {
    /// Starts Raft with the data in the stores. `dial` makes its connections to the other nodes.
    ///
    /// # Errors
    /// If the stores cannot be read, or hold data that this build does not understand.
    pub fn start(
        settings: RaftSettings,
        clock: Arc<dyn Clock>,
        dial: Arc<dyn Dial>,
        log: Arc<dyn LogStorage>,
        state: Arc<dyn StateStorage>,
        snapshots: Snapshots,
    ) -> BoxFuture<'static, io::Result<Self>> {
        // Boxed, like other futures below, so that openraft is compiled once, and not in each crate that awaits this.
        Box::pin(Self::open(settings, clock, dial, log, state, snapshots))
    }

    async fn open(
        settings: RaftSettings,
        clock: Arc<dyn Clock>,
        dial: Arc<dyn Dial>,
        log: Arc<dyn LogStorage>,
        state: Arc<dyn StateStorage>,
        snapshots: Snapshots,
    ) -> io::Result<Self> {
        let (cluster, id) = (settings.cluster.as_str(), settings.id);
        let damage = state.damage().clone();
        let mut metadata = Metadata::open(cluster, id, &*log, &*state, &snapshots).await?;
        // A node that has set data aside has belonged to a cluster, so it never helps to start an empty one.
        let may_found = (settings.bootstrap || metadata.join.restored.is_some())
            && !Quarantine::of(&settings.dir).was_used();
        if metadata.join.state == JoinState::New && !may_found {
            metadata.join.state = JoinState::Rejoining;
        }
        let identity = Identity::new(cluster, id, metadata.join.incarnation);
        let addresses = AddressBook::new(settings.members.clone());
        let version_max = settings.version_max;
        let (mut machine, progress) =
            StateMachine::open(state.clone(), snapshots.clone(), version_max)?;
        let (token_changes, listener) = (machine.token_changes(), machine.listener());
        let history = machine.history();
        let mut raft_log = Log::new(log.clone()).reading_ahead(machine.read_ahead());
        reconcile(&mut raft_log, &mut machine).await?;
        let found = stored_promises(&metadata, &*log, &*state).await?;
        let gate = Gate::new(metadata, found, log.clone(), identity.clone());
        let essential = Essential::default();
        // The membership in the log replaces this one before the first round.
        let members = Members::all(&settings.members);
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
        let network = Network::new(
            peers.clone(),
            verdict.subscribe(),
            tie_breaker.clone(),
            progress.clone(),
            damage.clone(),
        );
        let config = Arc::new(config(&settings)?);
        let synced = raft_log.synced();
        synced.set(found.term, found.committed);
        let raft = Raft::new(settings.id, config, network, raft_log, machine)
            .await
            .map_err(io::Error::other)?;
        let transfers = IncomingSnapshots::new(snapshots.clone());
        let draining = AtomicBool::new(false);
        let server = raft.server_metrics();
        let inner = Arc::new(Inner {
            settings,
            essential,
            damage,
            raft,
            identity,
            gate,
            history,
            addresses,
            peers,
            verdict,
            disk: watch::Sender::new(Disk::Ample),
            log,
            synced,
            state,
            snapshots,
            progress,
            token_changes,
            listener,
            clock,
            timekeeper: Mutex::default(),
            draining,
            last_read: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            tie_breaker,
            transfers,
            server,
        });
        let reads = Reads::new(inner.clone());
        Ok(Self { inner, reads })
    }

    /// Joins the cluster: finds out whether this node is new, restored, restarted or has lost its data. Returns only if
    /// this process must end, because of a later process of the same node. The listener for peers must be running.
    ///
    /// # Errors
    /// If the data folder cannot be written, if Raft has stopped, or if this node was restored from a backup and
    /// another node's cluster did not begin with that backup.
    pub fn join(&self) -> BoxFuture<'_, io::Result<Ended>> {
        Box::pin(join::run(&self.inner, &self.reads))
    }

    /// Runs the supervisor, the measurements that it observes, and the node's routine work, until dropped.
    pub fn maintain(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            tokio::join!(
                self.inner.supervise(),
                self.inner.measure_disk(),
                self.inner.peers.watch(|| self.inner.status_targets()),
                self.reads.probe(),
                self.inner.keep_time(),
                self.inner.synced.keep_committed(&*self.inner.log),
                self.inner.compact_when_due(),
                self.inner.send_heartbeats(),
                self.inner.replace_dead_leaders(),
                self.inner.scrub(),
                self.inner.transfers.remove_idle(),
            );
        })
    }

    /// The tasks that this node needs. If one of them ends, [`Node::stopped`] returns.
    pub fn essential(&self) -> &Essential {
        &self.inner.essential
    }

    /// Returns the reason once this node cannot continue: Raft has stopped, or an essential task has ended.
    pub async fn stopped(&self) -> String {
        tokio::select! {
            reason = self.raft_stopped() => reason,
            reason = self.inner.essential.ended() => reason,
        }
    }

    async fn raft_stopped(&self) -> String {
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

    /// The nodes that vote, by the newest membership in this node's log.
    pub fn voters(&self) -> BTreeSet<u64> {
        self.inner.members().voters.into_iter().flatten().collect()
    }

    /// Whether this node has joined its cluster. Until then, its log may lack members.
    pub fn has_joined(&self) -> bool {
        self.inner.gate.is_open()
    }

    /// All nodes of the cluster, by the newest membership in this node's log.
    pub fn members(&self) -> BTreeSet<u64> {
        self.inner.members().nodes.into_keys().collect()
    }

    /// How this node identifies itself to its peers.
    pub fn identity(&self) -> Identity {
        self.inner.identity.clone()
    }

    /// Linearizable reads.
    pub fn reads(&self) -> &Reads {
        &self.reads
    }

    /// Reads from this node's state, once it holds everything that any node had acknowledged when this was called.
    ///
    /// # Errors
    /// As [`Reads::barrier`]; `Internal` if the state cannot be read.
    pub async fn read<T>(&self, read: impl FnOnce(&dyn View) -> io::Result<T>) -> Result<T> {
        self.reads.barrier(deadline::current()).await?;
        read(self.state()).map_err(Error::unreadable)
    }

    /// The newest state of this node, which may be behind the leader's. Clients' reads need [`Node::reads`].
    pub fn state(&self) -> &dyn StateStorage {
        &*self.inner.state
    }

    /// Reads a value that only this node has, and that is not part of the cluster's state.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn stored<T: Record>(&self, meta: Meta) -> io::Result<Option<T>> {
        get_stored(&*self.inner.log, meta, T::FORMAT)
    }

    /// Stores such a value. It is on disk when this returns.
    ///
    /// # Errors
    /// If it cannot be written.
    pub async fn store<T: Record>(&self, meta: Meta, value: &T) -> io::Result<()> {
        put_synced(&*self.inner.log, meta, T::FORMAT, value).await
    }

    /// Calls `on_events` with the steady time, in ms, and the events of each batch that is applied here
    /// from now on. Only the first listener counts.
    pub fn on_events(&self, on_events: impl Fn(u64, &[Event]) + Send + Sync + 'static) {
        self.inner.listener.set(on_events);
    }

    /// How far this node has applied the log.
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.inner.progress.clone()
    }

    /// How many times an API token was stored or revoked, as of the last entry applied here.
    pub fn token_changes(&self) -> watch::Receiver<u64> {
        self.inner.token_changes.clone()
    }

    /// The current leader, as far as this node knows.
    pub fn leadership(&self) -> Leadership {
        self.inner.leadership()
    }

    /// Returns once the leadership differs from `was`.
    pub async fn leadership_changed_from(&self, was: Leadership) {
        self.inner.leadership_changed_from(was).await;
    }

    /// Checks that this node's data is trusted, and that a majority is reachable.
    ///
    /// # Errors
    /// `NoLeader` if this node knows that one of them is not so.
    pub fn check_quorum(&self) -> Result<()> {
        self.inner.check_trusted()?;
        self.inner.check_quorum()
    }

    /// Checks that clients may write.
    ///
    /// # Errors
    /// `InsufficientStorage` if no majority of the nodes has enough disk space.
    pub fn check_disks(&self) -> Result<()> {
        if self.inner.verdict().lacks_space {
            let message = "too many nodes are low on disk space; nothing was changed, and writes resume once \
                there is space";
            return Err(Error::new(Code::InsufficientStorage, message));
        }
        Ok(())
    }

    /// The round trip to the farthest peer that answers, without the time in queues.
    pub fn round_trip(&self) -> Duration {
        self.inner.peers.round_trip()
    }

    /// Proposes a batch in `term`, behind those of earlier calls. The future has an outcome per group once the batch is
    /// applied here.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(
        &self,
        term: u64,
        batch: Vec<u8>,
    ) -> Proposed<impl Future<Output = Proposed<Vec<GroupOutcome>>> + use<>> {
        self.inner.check_trusted().map_err(|_| ProposeError::NotLeader)?;
        let (responder, done) = ProgressResponder::complete_only();
        let batch = EncodedBatch(Bytes::from(batch));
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

    /// Sends a request to a peer, over its link for everything except entries and snapshots.
    ///
    /// # Errors
    /// See [`tallykeep_peer::Link::call`]. A node that is not a member is unreachable.
    pub async fn call<Q: Message, R: Message>(
        &self,
        peer: u64,
        call: Call<Q, R>,
        request: &Q,
    ) -> Result<R, CallError> {
        let peers = &self.inner.peers;
        let link = peers.link(peer).or_else(|| {
            // The peer may have been added a moment ago.
            peers.set_members(&self.inner.members());
            peers.link(peer)
        });
        let link =
            link.ok_or_else(|| CallError::Unreachable(format!("node {peer} is not a member")))?;
        link.call(call, request).await
    }

    /// Checks that this node can serve clients, by the last readiness probe.
    ///
    /// # Errors
    /// One sentence that says why it cannot.
    pub fn ready(&self) -> std::result::Result<(), String> {
        self.inner.ready()
    }

    /// The cluster's status, for operators.
    pub async fn report(&self) -> tallykeep_api_types::View {
        self.inner.report().await
    }

    /// The index of the last applied entry, and the SHA-256 of all rows of the state, in hexadecimal. The hashes of all
    /// nodes are equal at the same index. Reads the whole state; stops once `is_wanted` returns false.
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
    /// Reads the channel that [`Self::leadership_changed_from`] waits on, because openraft updates its channels one
    /// after the other.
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

    pub(super) async fn leadership_changed_from(&self, was: Leadership) {
        let mut server = self.server.clone();
        while self.leadership() == was {
            if server.changed().await.is_err() {
                // Raft has stopped, and nothing will change any more.
                return std::future::pending().await;
            }
        }
    }

    /// The supervisor's latest verdict.
    pub(super) fn verdict(&self) -> Verdict {
        *self.verdict.borrow()
    }

    pub(super) fn check_quorum(&self) -> Result<()> {
        if self.peers.quorum_is_lost() {
            return Err(Error::unavailable("a majority of the nodes cannot be reached"));
        }
        Ok(())
    }

    /// What is durable on this node's disk.
    pub(super) fn watermark(&self) -> DurableWatermark {
        let (term, last) = self.synced.get();
        let applied = self.progress.borrow().applied.unwrap_or(0);
        DurableWatermark {
            starts: self.gate.join().record.starts,
            term,
            committed: applied.min(last),
        }
    }

    /// What this node knows of another node. A leader also knows what that node has acknowledged since its last report.
    pub(super) fn memory_of(&self, node: u64) -> Memory {
        let replication = self.raft.metrics().borrow_watched().replication.clone();
        let matching = replication.and_then(|matching| matching.get(&node).copied().flatten());
        let applied = self.progress.borrow().applied.unwrap_or(0);
        let acknowledged = matching.map_or(0, |last| last.index.min(applied));
        let known = self.peers.remembered(node).unwrap_or_default();
        Memory {
            watermark: DurableWatermark { committed: known.committed.max(acknowledged), ..known },
            start: self.identity.starts_of(node),
            displaced: self.identity.displaced(node),
            may_run_twice: self.identity.may_run_twice(node),
        }
    }
}

/// What is on a node's disk at its start. Stores `metadata` first, which syncs the log: after a crash of the process, some of it may be only in memory.
async fn stored_promises(
    metadata: &Metadata,
    log: &dyn LogStorage,
    state: &dyn StateStorage,
) -> io::Result<DurableWatermark> {
    metadata.write(log).await?;
    let vote = get_stored(log, Meta::Vote, VOTE)?;
    let last = log.last()?.map(|(index, _)| index);
    Ok(DurableWatermark {
        starts: metadata.join.starts,
        term: vote.map_or(0, |vote| vote.leader_id.term),
        committed: last.max(state.marks().index).max(log.purged_to()).unwrap_or(0),
    })
}
