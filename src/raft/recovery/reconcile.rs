//! Restores consistency between a node's log, state and snapshot after a crash.
//!
//! They are synced independently. A follower applies committed entries, and stores a snapshot that it receives, before its
//! log is synced. After a power cut, the log may lack these entries, or have a deposed leader's in their place.

use std::io;

use openraft::storage::{RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};

use tallykeep_runtime::background::blocking;

use crate::consensus::apply::StateMachine;
use crate::consensus::log::Log;

/// Makes the log, the state store and the snapshot consistent after a crash. Installs the snapshot if it is newer than
/// the state store, and resets the log if it does not continue from the last applied entry. Takes a new snapshot if the
/// current snapshot does not cover the purged entries. Safe to run again after another crash.
///
/// # Errors
/// If the log, the state or the snapshot is corrupt, or cannot be read or written.
pub(crate) async fn reconcile_stores(log: &mut Log, machine: &mut StateMachine) -> io::Result<()> {
    let snapshot = machine.get_current_snapshot().await?;
    let covered = snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
    let (applied, _) = machine.applied_state().await?;
    if let Some(snapshot) = snapshot
        && covered > applied
    {
        let files = snapshot.snapshot.clone();
        blocking(move || files.verify()).await?;
        machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await?;
    }
    log.reset_unless_contains(applied.max(covered)).await?;
    // Otherwise a follower that needs the entries in between would get the old snapshot again and again.
    if log.get_log_state().await?.last_purged_log_id > covered {
        machine.get_snapshot_builder().await.build_snapshot().await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use futures_util::stream;
    use openraft::StorageHelper;
    use openraft::entry::RaftEntry;
    use openraft::storage::RaftLogStorageExt;

    use tallykeep_machine::VERSION_MAX;
    use tallykeep_primitives::corruption::Corruption;
    use tallykeep_storage::StateStorage;

    use super::*;
    use crate::Survivor;
    use crate::membership::metadata::Metadata;
    use crate::membership::metadata::tests::open;
    use crate::types::{Entry, LogId, NodeAddress};

    /// The Raft terms of the committed entries.
    const COMMITTED: [u64; 5] = [1, 1, 1, 3, 3];
    /// Stale Raft logs that a power failure may leave behind, written as the term of each entry.
    /// Each log is too short or contains entries from a deposed leader.
    const STALE: [&[u64]; 6] = [
        &[1, 1],
        &[1, 1, 1, 2],
        &[1, 1, 1, 2, 2],
        &[1, 1, 1, 2, 2, 2, 2],
        &[1, 1, 1, 4],
        &[1, 1, 1, 4, 4, 4],
    ];

    fn entries(terms: &[u64]) -> Vec<Entry> {
        let ids = (0..).zip(terms).map(|(index, term)| LogId::new_term_index(*term, index));
        ids.map(Entry::new_blank).collect()
    }

    fn last(terms: &[u64]) -> Option<LogId> {
        entries(terms).last().map(RaftEntry::log_id)
    }

    async fn apply(machine: &mut StateMachine, entries: &[Entry]) {
        let entries = entries.iter().map(|entry| Ok((entry.clone(), None)));
        machine.apply(stream::iter(entries)).await.unwrap();
    }

    /// Creates a data directory as a crash might leave it:
    ///
    /// - The Raft log has one entry for each Raft term listed in `logged`.
    /// - The state machine has applied the first `applied` entries of [`COMMITTED`].
    /// - The snapshot contains the first `covered` entries of [`COMMITTED`].
    async fn create_crashed_dir(dir: &Path, logged: &[u64], applied: usize, covered: usize) {
        let committed = entries(&COMMITTED);
        let (log, state, snapshots) = open(dir);
        Metadata::open("c", 1, &log, &state, &snapshots).await.unwrap();
        Log::new(Arc::new(log)).blocking_append(entries(logged)).await.unwrap();
        let leader = tempfile::tempdir().unwrap();
        let (_, other, _) = open(leader.path());
        for (state, len) in [(&state, applied), (&other, covered)] {
            let (mut machine, _) =
                StateMachine::open(Arc::new(state.clone()), snapshots.clone(), VERSION_MAX)
                    .unwrap();
            apply(&mut machine, &committed[..len]).await;
            state.flush().unwrap();
            if len == covered {
                machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
            }
        }
    }

    /// Runs a node's startup recovery on a data directory. Returns the ids of the last log entry,
    /// the last purged entry, and the snapshot's last entry.
    async fn start(dir: &Path) -> [Option<LogId>; 3] {
        let (log, state, snapshots) = open(dir);
        let mut log = Log::new(Arc::new(log));
        let (mut machine, _) = StateMachine::open(Arc::new(state), snapshots, VERSION_MAX).unwrap();
        reconcile_stores(&mut log, &mut machine).await.unwrap();
        StorageHelper::new(&mut log, &mut machine).with_id(1).get_initial_state().await.unwrap();
        let logged = log.get_log_state().await.unwrap();
        let snapshot = machine.get_current_snapshot().await.unwrap().unwrap();
        [logged.last_log_id, logged.last_purged_log_id, snapshot.meta.last_log_id]
    }

    /// This is a regression test for a failure that the simulation found with seed 83826.
    #[tokio::test]
    async fn a_stale_raft_log_is_reset_to_start_after_the_newer_of_the_applied_state_and_the_snapshot()
     {
        for logged in STALE {
            for (applied, covered) in [(COMMITTED.len(), 1), (1, COMMITTED.len())] {
                let dir = tempfile::tempdir().unwrap();
                create_crashed_dir(dir.path(), logged, applied, covered).await;
                assert_eq!(start(dir.path()).await, [last(&COMMITTED); 3], "{logged:?} {applied}");
            }
        }
    }

    #[tokio::test]
    async fn a_raft_log_consistent_with_the_applied_state_is_kept_at_startup() {
        let dir = tempfile::tempdir().unwrap();
        let logged = [1, 1, 1, 3, 3, 3, 4];
        create_crashed_dir(dir.path(), &logged, COMMITTED.len(), 1).await;
        assert_eq!(start(dir.path()).await, [last(&logged), None, last(&[1])]);
    }

    #[tokio::test]
    async fn a_corrupt_snapshot_does_not_replace_the_state() {
        let dir = tempfile::tempdir().unwrap();
        create_crashed_dir(dir.path(), STALE[0], 1, COMMITTED.len()).await;
        let (log, state, snapshots) = open(dir.path());
        let snapshot = snapshots.newest().unwrap();
        std::fs::remove_file(snapshot.path().join(&snapshot.manifest().files[0].name)).unwrap();
        let (mut machine, _) = StateMachine::open(Arc::new(state), snapshots, VERSION_MAX).unwrap();
        let error = reconcile_stores(&mut Log::new(Arc::new(log)), &mut machine).await.unwrap_err();
        assert!(Corruption::from_io(&error).is_some(), "{error}");
        assert_eq!(machine.applied_state().await.unwrap().0, last(&[1]));
    }

    fn survivor(dir: &Path) -> Survivor {
        let (log, state, snapshots) = open(dir);
        Survivor { log: Arc::new(log), state: Arc::new(state), snapshots }
    }

    #[tokio::test]
    async fn forced_recovery_with_a_stale_log_continues_after_the_last_applied_entry() {
        for logged in STALE {
            for (applied, covered) in [(COMMITTED.len(), 1), (1, COMMITTED.len())] {
                let dir = tempfile::tempdir().unwrap();
                create_crashed_dir(dir.path(), logged, applied, covered).await;
                let last_entry = survivor(dir.path()).last_entry().await.unwrap();
                assert_eq!((last_entry.term, last_entry.index), (3, 4), "{logged:?} {applied}");
                survivor(dir.path()).force_new_cluster(1, NodeAddress::default()).await.unwrap();
                let [alone, purged, covered] = start(dir.path()).await;
                assert_eq!(alone.map(|id| id.index), Some(5), "{logged:?} {applied}");
                assert_eq!([purged, covered], [last(&COMMITTED); 2], "{logged:?} {applied}");
            }
        }
    }

    #[tokio::test]
    async fn forced_recovery_fails_and_keeps_the_raft_log_if_the_state_lacks_purged_entries() {
        let dir = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        create_crashed_dir(dir.path(), &COMMITTED, COMMITTED.len(), 1).await;
        create_crashed_dir(other.path(), &COMMITTED, 1, 1).await;
        let whole = survivor(dir.path());
        let state = survivor(other.path()).state;
        state.set_data_dir_id(whole.state.data_dir_id().unwrap().unwrap()).unwrap();
        let survivor = Survivor { state, ..whole };
        Log::new(survivor.log.clone()).purge(LogId::new_term_index(1, 2)).await.unwrap();
        let error = survivor.force_new_cluster(1, NodeAddress::default()).await.unwrap_err();
        assert!(Corruption::from_io(&error).is_some(), "{error}");
        assert_eq!(survivor.log.last().unwrap().map(|(index, _)| index), Some(4));
    }
}
