//! A node's simulated disk. It keeps unsynced writes apart from durable data, so that a crash can discard them.
//!
//! - Writes to the Raft log form one ordered stream, as in `storage/log/mod.rs`. A sync makes all earlier writes
//!   durable.
//! - Writes of the state machine become durable when its storage is flushed.
//! - A crash keeps all durable data. It also keeps a random prefix of the unsynced writes, because a real operating
//!   system may already have written some of them to disk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;

use tallykeep_machine::audit::store;
use tallykeep_machine::{Effects, Row, View, Write};
use tallykeep_memory::Memory;
use tallykeep_storage::{StatePosition, SyncCallback};

use crate::environment::world::{World, lock};

/// A handle to a simulated disk, which outlives the processes that use it. Clones refer to the same disk.
#[derive(Clone)]
pub struct Disk {
    pub(crate) node: u64,
    pub(crate) world: Arc<World>,
    pub(crate) log: Arc<Mutex<LogDisk>>,
    pub(crate) state: Arc<Mutex<StateDisk>>,
    /// The part of the disk (Raft log or state) that is corrupt and cannot be read. See `faults/corruption.rs`.
    pub(crate) corrupt_part: Arc<Mutex<Option<DiskPart>>>,
    rng: Arc<Mutex<StdRng>>,
}

/// The contents of the Raft log.
#[derive(Clone, Default)]
pub(crate) struct LogImage {
    pub(crate) entries: BTreeMap<u64, Vec<u8>>,
    pub(crate) metas: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The index of the last purged entry, and the marker that Raft stored with the purge.
    pub(crate) purged: Option<(u64, Vec<u8>)>,
    /// Purged and truncated entries whose bytes are still on disk. The simulation searches these bytes to check that
    /// redacted text has been erased.
    pub(crate) remnants: Vec<(u64, Vec<u8>)>,
}

/// One write to the Raft log.
#[derive(Clone)]
pub(crate) enum LogWrite {
    Append(u64, Vec<u8>),
    Truncate(u64),
    Purge(u64, Vec<u8>),
    EraseRemnants,
    Meta(Vec<u8>, Vec<u8>),
}

impl LogImage {
    pub(crate) fn apply(&mut self, write: LogWrite) {
        match write {
            LogWrite::Append(index, entry) => {
                self.entries.insert(index, entry);
            }
            LogWrite::Truncate(index) => {
                self.remnants.extend(self.entries.split_off(&index));
            }
            LogWrite::Purge(index, mark) => {
                let kept = self.entries.split_off(&(index + 1));
                self.remnants.extend(std::mem::replace(&mut self.entries, kept));
                self.purged = Some((index, mark));
            }
            LogWrite::EraseRemnants => self.remnants.clear(),
            LogWrite::Meta(meta, bytes) => {
                self.metas.insert(meta, bytes);
            }
        }
    }
}

/// The Raft log on a simulated disk. Reads see all writes, but only synced writes are certain to survive a crash.
#[derive(Default)]
pub(crate) struct LogDisk {
    pub(crate) read: LogImage,
    pub(crate) durable: LogImage,
    pub(crate) written: VecDeque<LogWrite>,
    /// Number of writes that have become durable.
    kept: usize,
    /// The callbacks to invoke when the next sync completes.
    waiting: Vec<SyncCallback>,
    is_syncing: bool,
    slow_ms: u64,
    /// The time that each sync takes at least.
    sync_min: Duration,
    /// No sync ends before this time.
    stalled_until: Option<Instant>,
    crashes: u64,
}

impl LogDisk {
    pub(crate) fn write(&mut self, write: LogWrite) {
        self.read.apply(write.clone());
        self.written.push_back(write);
    }

    pub(crate) fn persist(&mut self, writes: usize) {
        self.kept += writes;
        for write in self.written.drain(..writes) {
            self.durable.apply(write);
        }
    }
}

/// The state machine's rows and the position of the last applied Raft entry. Cloning is cheap.
#[derive(Clone, Default)]
pub(crate) struct StateImage {
    pub(crate) rows: Memory,
    pub(crate) position: StatePosition,
    /// Overwritten audit entries whose bytes are still on disk. The simulation searches these bytes to check that
    /// redacted text has been erased.
    pub(crate) remnants: Arc<Vec<(u8, Row)>>,
    /// A counter that increases whenever the state is replaced by a checkpoint.
    pub(crate) generation: u64,
}

/// One atomic write to the state machine's storage.
#[derive(Clone)]
pub(crate) struct Commit {
    pub(crate) effects: Effects,
    pub(crate) index: u64,
    pub(crate) applied: Vec<u8>,
    pub(crate) membership: Option<Vec<u8>>,
}

impl StateImage {
    pub(crate) fn apply(&mut self, commit: &Commit) {
        for write in &commit.effects.writes {
            if let Write::Put { table, key, .. } | Write::Delete { table, key } = write
                && store::TABLES.contains(table)
                && let Ok(Some(old)) = self.rows.get(*table, key)
            {
                Arc::make_mut(&mut self.remnants).push((*table as u8, (key.clone(), old)));
            }
        }
        self.rows.apply(&commit.effects);
        self.position.index = Some(commit.index);
        self.position.applied = Some(commit.applied.clone());
        if let Some(membership) = &commit.membership {
            self.position.membership = Some(membership.clone());
        }
    }
}

/// The state machine's storage. Reads see all commits, but only flushed commits are certain to survive a crash.
#[derive(Default)]
pub(crate) struct StateDisk {
    pub(crate) read: StateImage,
    pub(crate) durable: StateImage,
    pub(crate) written: VecDeque<Commit>,
    /// The id of the data directory. Unlike commits, it is durable as soon as it is set.
    pub(crate) directory_id: Option<u128>,
    /// Whether a scenario has changed a row directly. The state machine would not notice that in a row that it keeps decoded.
    pub(crate) is_altered: bool,
}

impl StateDisk {
    pub(crate) fn persist(&mut self, commits: usize) {
        for commit in self.written.drain(..commits) {
            self.durable.apply(&commit);
        }
    }
}

/// The contents of a disk at one moment.
#[derive(Clone, Default)]
pub struct DiskCopy {
    log: LogImage,
    state: StateImage,
    directory_id: Option<u128>,
}

/// One of the two parts of a data directory. They may be on separate volumes, so each can fail independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskPart {
    Log,
    State,
}

impl Disk {
    pub fn new(node: u64, world: Arc<World>) -> Self {
        let rng = Arc::new(Mutex::new(world.fork_rng()));
        Self {
            node,
            world,
            log: Arc::default(),
            state: Arc::default(),
            corrupt_part: Arc::default(),
            rng,
        }
    }

    /// Makes each sync slower by up to `ms`.
    pub fn slow_down(&self, ms: u64) {
        lock(&self.log).slow_ms = ms;
    }

    /// Makes each sync slower by exactly `duration`.
    pub fn delay_syncs(&self, duration: Duration) {
        lock(&self.log).sync_min = duration;
    }

    /// Blocks all syncs for `duration`, starting now.
    pub fn stall(&self, duration: Duration) {
        lock(&self.log).stalled_until = Some(Instant::now() + duration);
    }

    /// Simulates a crash of the process: a random suffix of the unsynced data is lost.
    pub fn crash(&self) {
        let mut rng = lock(&self.rng);
        let mut log = lock(&self.log);
        let kept = rng.random_range(0..=log.written.len());
        let lost = log.written.len() - kept;
        log.persist(kept);
        log.read = log.durable.clone();
        log.written.clear();
        log.is_syncing = false;
        log.crashes += 1;
        // The pending syncs will never complete. Move their callbacks out, so that they are dropped only after the
        // locks are released.
        let waiting = std::mem::take(&mut log.waiting);
        drop(log);
        let mut state = lock(&self.state);
        let commits = rng.random_range(0..=state.written.len());
        state.persist(commits);
        state.written.clear();
        state.read = state.durable.clone();
        let index = state.durable.position.index;
        drop((state, rng));
        self.world.record_event(format_args!(
            "disk {}: {kept} writes kept, {lost} lost, state at {index:?}",
            self.node
        ));
        drop(waiting);
    }

    /// Deletes everything on the disk.
    pub fn wipe(&self) {
        self.restore(DiskCopy::default());
    }

    /// Deletes either the log or the state, and keeps the other.
    pub fn lose(&self, part: DiskPart) {
        let copy = self.copy();
        self.restore(match part {
            DiskPart::Log => DiskCopy { log: LogImage::default(), ..copy },
            DiskPart::State => {
                DiskCopy { state: StateImage::default(), directory_id: None, ..copy }
            }
        });
    }

    /// Copies the durable contents, like a volume snapshot.
    pub fn copy(&self) -> DiskCopy {
        let (log, state) = (lock(&self.log), lock(&self.state));
        let (log, directory_id) = (log.durable.clone(), state.directory_id);
        DiskCopy { log, state: state.durable.clone(), directory_id }
    }

    /// Replaces the contents. Call this only while no process uses the disk.
    pub fn restore(&self, copy: DiskCopy) {
        let DiskCopy { log: image, state, directory_id } = copy;
        let mut log = lock(&self.log);
        let crashes = log.crashes;
        *log = LogDisk { read: image.clone(), durable: image, crashes, ..LogDisk::default() };
        let read = state.clone();
        *lock(&self.state) =
            StateDisk { read, durable: state, directory_id, ..StateDisk::default() };
    }

    /// Makes all log writes durable. Called when the process closes its log.
    pub(crate) fn sync_all(&self) {
        let mut log = lock(&self.log);
        let writes = log.written.len();
        log.persist(writes);
        log.crashes += 1;
        log.is_syncing = false;
        let waiting = std::mem::take(&mut log.waiting);
        drop(log);
        waiting.into_iter().for_each(|done| done(Ok(())));
    }

    /// Calls `done` when everything that was written so far is on disk.
    pub(crate) fn sync(&self, done: SyncCallback) {
        if self.world.planted.acknowledges_before_sync {
            // The planted bug: the disk acknowledges the sync before performing it.
            done(Ok(()));
            self.begin_sync(Box::new(|_| ()));
        } else {
            self.begin_sync(done);
        }
    }

    fn begin_sync(&self, done: SyncCallback) {
        let mut log = lock(&self.log);
        log.waiting.push(done);
        if !std::mem::replace(&mut log.is_syncing, true) {
            tokio::spawn(self.clone().run_syncs(log.crashes));
        }
    }

    async fn run_syncs(self, crashes: u64) {
        loop {
            let (waiting, until, slow_ms, sync_min) = {
                let mut log = lock(&self.log);
                // Skip the sync if the process crashed before this task first ran.
                if log.crashes != crashes {
                    return;
                }
                (
                    std::mem::take(&mut log.waiting),
                    log.kept + log.written.len(),
                    log.slow_ms,
                    log.sync_min,
                )
            };
            let ms = {
                let mut rng = lock(&self.rng);
                rng.random_range(0..=self.world.plan.sync_ms_max) + rng.random_range(0..=slow_ms)
            };
            tokio::time::sleep(sync_min + Duration::from_millis(ms)).await;
            let stalled_until = lock(&self.log).stalled_until;
            if let Some(until) = stalled_until {
                tokio::time::sleep_until(until).await;
            }
            let mut log = lock(&self.log);
            if log.crashes != crashes {
                // The process that requested this sync has ended, so the sync must not complete.
                return;
            }
            // Skip any writes that have already become durable while this task slept.
            let writes = until.saturating_sub(log.kept);
            log.persist(writes);
            let is_last = log.waiting.is_empty();
            log.is_syncing = !is_last;
            drop(log);
            self.world.record_event(format_args!("disk {}: {writes} writes synced", self.node));
            waiting.into_iter().for_each(|done| done(Ok(())));
            if is_last {
                return;
            }
        }
    }
}
