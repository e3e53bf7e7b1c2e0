//! The state machine's storage on a node's simulated disk. The rows are kept in memory. Only checkpoints, from which
//! Raft snapshots are made, are written to the real file system.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use tallykeep_machine::{
    CellSnapshot, Effects, Machine, Row, Snapshot, SnapshotSource, Table, View,
};
use tallykeep_memory::Memory;
use tallykeep_primitives::codec;
use tallykeep_runtime::corruption::CorruptionMonitor;
use tallykeep_storage::{EraseError, Flushed, KeyRange, StatePosition, StateStorage};

use crate::environment::disk::{Commit, Disk, DiskPart, StateImage};
use crate::environment::lifecycle::Lifecycle;
use crate::environment::world::lock;
use crate::invariants::trees;

/// Implements [`StateStorage`] on a simulated disk.
pub struct ProcessState {
    disk: Disk,
    lifecycle: Arc<Lifecycle>,
    flushed: Flushed,
    corruption_monitor: CorruptionMonitor,
}

/// Name of the only file in a checkpoint.
const FILE: &str = "rows";

/// The contents of a checkpoint's file.
#[derive(Serialize, Deserialize)]
struct Checkpoint {
    rows: Memory,
    remnants: Arc<Vec<(u8, Row)>>,
    index: Option<u64>,
    applied: Option<Vec<u8>>,
    membership: Option<Vec<u8>>,
}

impl ProcessState {
    pub fn open(disk: Disk, lifecycle: Arc<Lifecycle>) -> Self {
        let flushed = Flushed::default();
        if let Some(index) = lock(&disk.state).durable.position.index {
            flushed.advance_to(index);
        }
        Self { disk, lifecycle, flushed, corruption_monitor: CorruptionMonitor::default() }
    }

    /// Returns a handle that tracks the last Raft index whose state changes are durable.
    pub fn flushed(&self) -> Flushed {
        self.flushed.clone()
    }

    fn image(&self) -> StateImage {
        lock(&self.disk.state).read.clone()
    }

    fn rows(&self) -> Memory {
        lock(&self.disk.state).read.rows.clone()
    }
}

impl View for ProcessState {
    fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.lifecycle.check()?;
        self.disk.check(DiskPart::State, &self.corruption_monitor)?;
        self.rows().get(table, key)
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> io::Result<Vec<Row>> {
        self.lifecycle.check()?;
        self.disk.check(DiskPart::State, &self.corruption_monitor)?;
        self.rows().scan(table, from, to, limit)
    }

    /// Node 2 often loses its decoded rows, and node 3 has room for few. Equal hashes show that no result depends on them.
    fn decoded_cache_bytes(&self) -> usize {
        let state = lock(&self.disk.state);
        let index = state.read.position.index.unwrap_or_default();
        match self.disk.node {
            _ if state.is_altered => 0,
            2 if index.count_ones().is_multiple_of(3) => 0,
            3 => 4 * 1024,
            _ => 1024 * 1024,
        }
    }
}

impl SnapshotSource for ProcessState {
    fn snapshot_with_cells(&self, _: Vec<Vec<u8>>) -> CellSnapshot {
        CellSnapshot(Box::new(self.rows()))
    }

    fn full_snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.rows()))
    }
}

impl StateStorage for ProcessState {
    fn commit(
        &self,
        effects: Effects,
        index: u64,
        applied: Vec<u8>,
        membership: Option<Vec<u8>>,
    ) -> io::Result<()> {
        self.lifecycle.check()?;
        let commit = Commit { effects, index, applied, membership };
        let world = &self.disk.world;
        if let Err(details) = lock(&world.replicas).record(self.disk.node, &commit) {
            world.violate("replicas are equal at equal index", details);
        }
        if let Err(details) = lock(&world.initial_settings).record(&world.plan, &commit) {
            world.violate("no file changes the settings", details);
        }
        if world.plan.has_evidence
            && let Err(details) = lock(&world.trees).record(&commit)
        {
            world.violate(trees::INVARIANT, details);
        }
        let mut state = lock(&self.disk.state);
        state.read.apply(&commit);
        state.written.push_back(commit);
        Ok(())
    }

    fn corruption_monitor(&self) -> &CorruptionMonitor {
        &self.corruption_monitor
    }

    fn position(&self) -> StatePosition {
        self.image().position
    }

    fn data_dir_id(&self) -> io::Result<Option<u128>> {
        self.lifecycle.check()?;
        Ok(lock(&self.disk.state).directory_id)
    }

    fn set_data_dir_id(&self, id: u128) -> io::Result<()> {
        self.lifecycle.check()?;
        lock(&self.disk.state).directory_id = Some(id);
        Ok(())
    }

    fn content_hash(&self, _: &dyn Fn() -> bool) -> io::Result<(StatePosition, [u8; 32])> {
        self.lifecycle.check()?;
        let StateImage { rows, position, .. } = self.image();
        Ok((position, Sha256::digest(codec::encode_versioned(1, &rows)).into()))
    }

    fn flush(&self) -> io::Result<()> {
        self.lifecycle.check()?;
        let mut state = lock(&self.disk.state);
        let commits = state.written.len();
        state.persist(commits);
        if let Some(index) = state.durable.position.index {
            self.flushed.advance_to(index);
        }
        Ok(())
    }

    fn checkpoint(&self, into: &Path) -> io::Result<StatePosition> {
        self.flush()?;
        let StateImage { rows, position, remnants, .. } = self.image();
        let StatePosition { index, applied, membership } = position.clone();
        fs::create_dir_all(into)?;
        let checkpoint = Checkpoint { rows, remnants, index, applied, membership };
        fs::write(into.join(FILE), codec::encode_versioned(1, &checkpoint))?;
        Ok(position)
    }

    fn load_machine(&self, checkpoint: &Path) -> io::Result<Machine> {
        let checkpoint: Checkpoint = codec::decode_versioned(1, &fs::read(checkpoint.join(FILE))?)?;
        Machine::load(&checkpoint.rows)
    }

    fn install(&self, verified: &Path) -> io::Result<()> {
        self.lifecycle.check()?;
        let checkpoint: Checkpoint = codec::decode_versioned(1, &fs::read(verified.join(FILE))?)?;
        let Checkpoint { rows, remnants, index, applied, membership } = checkpoint;
        if index.is_none_or(|index| lock(&self.disk.state).durable.position.index > Some(index)) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "an old checkpoint"));
        }
        let position = StatePosition { index, applied, membership };
        let generation = self.generation() + 1;
        let image = StateImage { rows, position, remnants, generation };
        let mut state = lock(&self.disk.state);
        state.written.clear();
        state.durable = image.clone();
        state.read = image;
        index.into_iter().for_each(|index| self.flushed.advance_to(index));
        Ok(())
    }

    fn generation(&self) -> u64 {
        lock(&self.disk.state).read.generation
    }

    fn erase(&self, ranges: &mut Vec<KeyRange>, _: u64) -> Result<(), EraseError> {
        if self.disk.world.planted.never_erases {
            return Err(EraseError::Busy("a planted bug".to_owned()));
        }
        self.flush()?;
        let is_in_ranges = |number: u8, key: &Vec<u8>| {
            let mut entries = ranges.iter().filter(|(table, ..)| *table as u8 == number);
            entries.any(|(_, from, to)| (from..to).contains(&key))
        };
        let mut state = lock(&self.disk.state);
        Arc::make_mut(&mut state.durable.remnants)
            .retain(|(table, (key, _))| !is_in_ranges(*table, key));
        state.read.remnants = state.durable.remnants.clone();
        Ok(())
    }
}
