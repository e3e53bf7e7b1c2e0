//! Prepares a node's stores for the first start of a cluster from a backup.
//!
//! The stores get the backup's state and an empty log, as if the node had taken a snapshot and purged its log up to it.
//! This is safe for these reasons:
//!
//! - All nodes that are restored from one backup, with one list of nodes, start with the same state and the same
//!   membership at the same log position.
//! - They start in a new term, [`TERM_GAP`] after the backup's. So they do not elect nodes of the old cluster, whose
//!   last terms are smaller. Each node starts with a vote for itself, so that term has no leader.
//! - The restored cluster gets a new incarnation, so that nodes of the old cluster are rejected. It has removed no ids.
//! - No node votes or follows before all nodes are known to be restored from the same backup, and that all or
//!   none of them are a drill: see [`crate::membership::join`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use openraft::storage::{RaftLogStorage, RaftSnapshotBuilder};

use tallykeep_api_types::cluster::backup::BackupManifest;
use tallykeep_machine::{Effects, Machine, SettingsRecord, Table, Write, keys};
use tallykeep_primitives::codec::{self, invalid_data};
use tallykeep_storage::{LogStore, Snapshots, StateStorage, StateStore};

use crate::consensus::apply::read_last_applied;
use crate::consensus::log::Log;
use crate::consensus::snapshot::Builder;
use crate::membership::metadata::Metadata;
use crate::membership::removed::store_removed;
use crate::records::{LOG_ID, MEMBERSHIP};
use crate::types::{LogId, NodeAddress, StoredMembership, Vote, membership_of_voters};

/// Number of terms that a restored cluster skips. It exceeds the number of elections that the old cluster can have held
/// since the backup, at two per second.
const TERM_GAP: u64 = 1_000_000_000;

/// The stores in a node's data directory.
pub type Stores = (LogStore, StateStore, Snapshots);

/// Initializes `stores` for node `node` of the new cluster `cluster` with these `members`. The stores must contain the
/// state of the backup `id`, which `contents` describes. For a drill, clears the setting of the archive.
///
/// # Errors
/// `InvalidData` if the state does not match `contents`. Also fails if a store cannot be written.
pub async fn initialize_restored(
    stores: &Stores,
    id: String,
    contents: &BackupManifest,
    (cluster, node): (&str, u64),
    members: BTreeMap<u64, NodeAddress>,
    is_drill: bool,
) -> io::Result<()> {
    let (log, state, snapshots) = stores;
    check_matches_manifest(state, contents)?;
    let term = contents.term.checked_add(TERM_GAP);
    let term = term.ok_or_else(|| invalid_data("the backup's term is too large"))?;
    let start = LogId::new_term_index(term, contents.applied);
    let membership = membership_of_voters(members);
    let membership = MEMBERSHIP.encode(&StoredMembership::new(Some(start), membership).into());
    let mark = LOG_ID.encode(&start.into());
    // A drill has another state than a successor, so it counts as another backup.
    let id = if is_drill { format!("{id} for a drill") } else { id };
    let mut effects = Effects::default();
    effects.writes.extend(is_drill.then(|| clear_archive(state)).transpose()?);
    effects.writes.push(store_removed(&BTreeSet::new()));
    state.commit(effects, start.index, mark, Some(membership))?;
    state.flush()?;
    let mut raft_log = Log::new(Arc::new(log.clone()));
    raft_log.save_vote(&Vote::new(term, node)).await?;
    raft_log.purge(start).await?;
    Metadata::write_restored(cluster, node, id, stores).await?;
    // Replaces the snapshot of the backup, which has the old membership.
    Builder::new(Arc::new(state.clone()), snapshots.clone()).build_snapshot().await?;
    Ok(())
}

/// Returns the write that clears the setting of the archive. The hash chain stays unchanged, because the write is not
/// the effect of a log entry.
fn clear_archive(state: &StateStore) -> io::Result<Write> {
    let mut record = SettingsRecord::load(state)?;
    record.settings.archive = None;
    // A cluster that is still initializing its settings derives them from these files again.
    record.files.values_mut().for_each(|file| file.archive = None);
    let key = keys::SETTINGS.to_vec();
    let value = codec::encode(&record);
    Ok(Write::Put { table: Table::Register, key, value })
}

/// Checks that `state` matches the backup's description.
fn check_matches_manifest(state: &StateStore, contents: &BackupManifest) -> io::Result<()> {
    let applied =
        read_last_applied(state)?.ok_or_else(|| invalid_data("the backup has no state"))?;
    let machine = Machine::load(state)?;
    let found = (applied.leader_id.term, applied.index, hex::encode(machine.hash()));
    if found != (contents.term, contents.applied, contents.state_hash.clone()) {
        return Err(invalid_data("the state in the backup does not match its description"));
    }
    Ok(())
}
