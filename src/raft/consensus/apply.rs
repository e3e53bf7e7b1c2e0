//! Adapts tallykeep's state machine to openraft: entry → [`Machine::apply`] → one commit → responder.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, OnceLock};

use futures_util::stream::TryReadyChunksError;
use futures_util::{Stream, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;

use tallykeep_machine::{Effects, Event, Machine, SteadyMs, check_state_version};
use tallykeep_runtime::background::{blocking, run_blocking, run_in_place};
use tallykeep_runtime::metrics::metrics;
use tallykeep_storage::{Snapshots, StateStorage};

use super::read_ahead::ReadAhead;
use super::snapshot::{Builder, Handle};
use crate::consensus::snapshot;
use crate::membership::removed::{load_removed, store_removed};
use crate::records::{LOG_ID, MEMBERSHIP};
use crate::recovery::history::History;
use crate::types::{
    Applied, LogId, Membership, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};

/// A node with this many entries ready to apply is considered to be catching up.
const ENTRIES_BEHIND: usize = 64;
/// A larger batch takes milliseconds to apply, during which this node must keep forwarding and replicating checks.
const SHORT_BATCH_BYTES_MAX: usize = 64 * 1024;

/// How far this node has applied the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Index of the last applied entry.
    pub applied: Option<u64>,
    /// Term of the last applied entry.
    pub term: u64,
    /// The steady time of the last batch, in ms.
    pub steady_ms: SteadyMs,
    /// The mapping from steady time to Unix time.
    pub clock: tallykeep_machine::Clock,
    /// The newest command version that the log may contain.
    pub version: u8,
    /// The state machine's running hash over all changes that it has applied.
    pub hash: [u8; 32],
}

/// A callback for the events of applied batches.
#[derive(Clone, Default)]
pub(crate) struct EventListener(Arc<OnceLock<Box<OnEvents>>>);

type OnEvents = dyn Fn(SteadyMs, &[Event]) + Send + Sync;

impl EventListener {
    /// Sets the callback, which receives the steady time, in ms, and the events of each batch. Only the first call has
    /// an effect.
    pub(crate) fn set(&self, on_events: impl Fn(SteadyMs, &[Event]) + Send + Sync + 'static) {
        let _ = self.0.set(Box::new(on_events));
    }

    fn notify(&self, steady_ms: SteadyMs, events: &[Event]) {
        if let Some(on_events) = self.0.get()
            && !events.is_empty()
        {
            on_events(steady_ms, events);
        }
    }
}

/// The state machine of one node.
pub struct StateMachine {
    machine: Machine,
    store: Arc<dyn StateStorage>,
    pub(crate) read_ahead: Arc<ReadAhead>,
    pub(crate) history: Arc<History>,
    snapshots: Snapshots,
    progress: watch::Sender<Progress>,
    /// Publishes the number of API token changes ([`Machine::token_changes`]). It is separate from the progress
    /// channel, which would wake its receivers for every entry.
    tokens: watch::Sender<u64>,
    /// Publishes the ids of the removed nodes.
    pub(crate) removed: watch::Sender<BTreeSet<u64>>,
    pub(crate) listener: EventListener,
    version_max: u8,
}

impl StateMachine {
    /// Opens the state machine in `store`, and returns it with a receiver for its progress. Applying a command that is
    /// newer than `version_max` fails.
    ///
    /// # Errors
    /// If the store cannot be read, or contains data that this build does not support.
    pub fn open(
        store: Arc<dyn StateStorage>,
        snapshots: Snapshots,
        version_max: u8,
    ) -> io::Result<(Self, watch::Receiver<Progress>)> {
        let machine = load_machine(&*store, version_max)?;
        let (progress, watched) = watch::channel(Progress::default());
        let (tokens, _) = watch::channel(machine.token_changes());
        let listener = EventListener::default();
        let read_ahead = Arc::new(ReadAhead::new(store.clone(), version_max));
        let state = Self {
            machine,
            removed: watch::Sender::new(load_removed(&*store)?),
            store,
            read_ahead,
            history: Arc::default(),
            snapshots,
            progress,
            tokens,
            listener,
            version_max,
        };
        let applied = read_last_applied(&*state.store)?;
        state.history.load(&*state.store, applied, state.machine.hash())?;
        state.publish_progress(applied);
        Ok((state, watched))
    }

    /// Returns a receiver that tracks the number of token creations and revocations that this node has applied.
    pub fn token_changes(&self) -> watch::Receiver<u64> {
        self.tokens.subscribe()
    }

    fn publish_progress(&self, applied: Option<LogId>) {
        let changes = self.machine.token_changes();
        self.tokens.send_if_modified(|known| std::mem::replace(known, changes) != changes);
        self.progress.send_replace(Progress {
            applied: applied.map(|id| id.index),
            term: applied.map_or(0, |id| id.leader_id.term),
            steady_ms: self.machine.steady_ms(),
            clock: self.machine.clock(),
            version: self.machine.version(),
            hash: self.machine.hash(),
        });
    }

    fn apply_all(&mut self, entries: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        for entry in entries {
            let index = entry.0.index();
            let applied = match &entry.0.payload {
                EntryPayload::Normal(batch) if batch.bytes.len() > SHORT_BATCH_BYTES_MAX => {
                    run_in_place(|| self.apply_one(entry))
                }
                _ => self.apply_one(entry),
            };
            applied.inspect_err(|error| {
                tracing::error!(index, %error, "cannot apply a log entry: this node stops");
            })?;
        }
        Ok(())
    }

    fn apply_one(&mut self, (entry, responder): EntryResponder<TypeConfig>) -> io::Result<LogId> {
        let log_id = entry.log_id();
        let outcomes = match entry.payload {
            EntryPayload::Blank => {
                self.commit(log_id, None, None)?;
                Vec::new()
            }
            EntryPayload::Membership(membership) => {
                self.update_removed(log_id, &membership)?;
                let membership = StoredMembership::new(Some(log_id), membership);
                let membership = MEMBERSHIP.encode(&membership.into());
                self.commit(log_id, None, Some(membership))?;
                Vec::new()
            }
            EntryPayload::Normal(batch) => {
                let timer = metrics().apply_seconds.start_timer();
                let batch = batch.take(self.version_max)?;
                self.read_ahead.finish_prefetch(&batch)?;
                let mut apply = || self.machine.apply(&*self.store, &batch);
                // A tick takes milliseconds, although its entry is tiny.
                let (outcomes, mut effects) =
                    if batch.contains_tick() { run_in_place(apply) } else { apply() }?;
                let events = std::mem::take(&mut effects.events);
                self.commit(log_id, Some(effects), None)?;
                self.history.record_batch_time(log_id.index, self.machine.steady_ms());
                self.listener.notify(batch.at_ms, &events);
                timer.observe_duration();
                outcomes
            }
        };
        // Published before the caller gets its outcome, so that its next read on this node sees this entry.
        self.publish_progress(Some(log_id));
        if let Some(responder) = responder {
            responder.send(Applied(outcomes));
        }
        Ok(log_id)
    }

    /// Adds the nodes that the membership in entry `id` omits to the removed nodes. [`Self::commit`] stores them.
    fn update_removed(&self, id: LogId, membership: &Membership) -> io::Result<()> {
        let before = read_membership(&*self.store)?;
        let left =
            before.nodes().map(|(node, _)| *node).filter(|it| membership.get_node(it).is_none());
        // A leader begins its term with a blank entry. Only `recover` begins a term with a membership, which starts a
        // new incarnation.
        let is_same_incarnation = id.leader_id.term == self.progress.borrow().term;
        self.removed.send_modify(|removed| match is_same_incarnation {
            true => removed.extend(left),
            false => removed.clear(),
        });
        Ok(())
    }

    /// Writes the result of applying entry `id` to the state store. `effects` contains the changes, if the entry is a
    /// batch.
    fn commit(
        &self,
        id: LogId,
        effects: Option<Effects>,
        membership: Option<Vec<u8>>,
    ) -> io::Result<()> {
        let epoch = self.history.record_entry(id, effects.is_some(), self.machine.hash());
        let mut effects = effects.unwrap_or_default();
        effects.writes.extend(membership.as_ref().map(|_| store_removed(&self.removed.borrow())));
        effects.writes.extend(epoch);
        self.store.commit(effects, id.index, LOG_ID.encode(&id.into()), membership)
    }
}

fn load_machine(store: &dyn StateStorage, version_max: u8) -> io::Result<Machine> {
    check_state_version(store, version_max)?;
    Machine::load(store)
}

/// Returns the id of the last entry that was applied to `store`.
pub(crate) fn read_last_applied(store: &dyn StateStorage) -> io::Result<Option<LogId>> {
    store.position().applied.map(|bytes| LOG_ID.decode(&bytes).map(Into::into)).transpose()
}

pub(crate) fn read_membership(store: &dyn StateStorage) -> io::Result<StoredMembership> {
    let membership = store.position().membership.map(|bytes| MEMBERSHIP.decode(&bytes));
    Ok(membership.transpose()?.map(Into::into).unwrap_or_default())
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Handle;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((read_last_applied(&*self.store)?, read_membership(&*self.store)?))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut entries = entries.try_ready_chunks(ENTRIES_BEHIND);
        while let Some(ready) =
            entries.try_next().await.map_err(|TryReadyChunksError(_, error)| error)?
        {
            // Clients use the other nodes meanwhile, which may run on the same processors.
            match ready.len() {
                ENTRIES_BEHIND => run_blocking("raft-catch-up", || self.apply_all(ready))?,
                _ => self.apply_all(ready)?,
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        Builder::new(self.store.clone(), self.snapshots.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Handle) -> io::Result<()> {
        let store = self.store.clone();
        let received = snapshot.clone();
        blocking(move || store.install(received.path())).await?;
        self.machine = load_machine(&*self.store, self.version_max)?;
        let applied = read_last_applied(&*self.store)?;
        if applied != meta.last_log_id {
            let expected = meta.last_log_id;
            let message =
                format!("the snapshot for {expected:?} contains the state at {applied:?}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        self.history.load(&*self.store, applied, self.machine.hash())?;
        self.removed.send_replace(load_removed(&*self.store)?);
        metrics().snapshots.with_label_values(&["installed"]).inc();
        self.publish_progress(applied);
        // A snapshot that this node received is already its newest one.
        let newest = self.snapshots.newest();
        if newest.is_none_or(|newest| newest.path() != snapshot.path()) {
            self.get_snapshot_builder().await.build_snapshot().await?;
        }
        tracing::info!(applied = applied.map(|id| id.index), "installed a snapshot");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        // openraft stops if a follower needs a snapshot and there is none.
        if self.snapshots.is_discarded() {
            return self.get_snapshot_builder().await.build_snapshot().await.map(Some);
        }
        snapshot::newest_snapshot(&self.snapshots)
    }
}
