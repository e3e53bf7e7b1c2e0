//! Makes the log, the state and the snapshot of a node fit each other after a crash.
//!
//! They are synced independently. A follower applies committed entries, and stores a snapshot that it receives, before its
//! log is synced. After a power cut, the log may lack these entries, or have a deposed leader's in their place.

use std::io;

use openraft::storage::{RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};

use super::apply::StateMachine;
use super::log::Log;

/// Brings the state up to the snapshot, lets the log continue the state, and the snapshot cover what the log lacks.
/// After another crash, it can be run again.
///
/// # Errors
/// If one of them cannot be read or written.
pub(super) async fn reconcile(log: &mut Log, machine: &mut StateMachine) -> io::Result<()> {
    let snapshot = machine.get_current_snapshot().await?;
    let covered = snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
    let (applied, _) = machine.applied_state().await?;
    if let Some(snapshot) = snapshot.filter(|_| covered > applied) {
        machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await?;
    }
    log.continue_from(applied.max(covered)).await?;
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

    use machine::VERSION_MAX;
    use storage::StateStorage;

    use super::*;
    use crate::metadata::Metadata;
    use crate::metadata::tests::open;
    use crate::types::{Entry, LogId, NodeAddress};

    /// The terms of the committed entries.
    const COMMITTED: [u64; 5] = [1, 1, 1, 3, 3];
    /// Logs that a power cut may leave beside them: too short, or with the entries of a deposed leader.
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

    /// A data folder whose log has entries of the terms `logged`. Its state has applied [`COMMITTED`] up to `applied`, and
    /// its snapshot is of the entries up to `covered`.
    async fn crashed(dir: &Path, logged: &[u64], applied: usize, covered: usize) {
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

    /// Starts on a data folder. Returns the last entry of its log, the last purged one, and the last one in its snapshot.
    async fn start(dir: &Path) -> [Option<LogId>; 3] {
        let (log, state, snapshots) = open(dir);
        let mut log = Log::new(Arc::new(log));
        let (mut machine, _) = StateMachine::open(Arc::new(state), snapshots, VERSION_MAX).unwrap();
        reconcile(&mut log, &mut machine).await.unwrap();
        StorageHelper::new(&mut log, &mut machine).with_id(1).get_initial_state().await.unwrap();
        let logged = log.get_log_state().await.unwrap();
        let snapshot = machine.get_current_snapshot().await.unwrap().unwrap();
        [logged.last_log_id, logged.last_purged_log_id, snapshot.meta.last_log_id]
    }

    /// Found by seed 83826.
    #[tokio::test]
    async fn a_log_that_lacks_what_the_state_or_the_snapshot_has_begins_again_after_it() {
        for logged in STALE {
            for (applied, covered) in [(COMMITTED.len(), 1), (1, COMMITTED.len())] {
                let dir = tempfile::tempdir().unwrap();
                crashed(dir.path(), logged, applied, covered).await;
                assert_eq!(start(dir.path()).await, [last(&COMMITTED); 3], "{logged:?} {applied}");
            }
        }
    }

    #[tokio::test]
    async fn a_log_that_continues_the_state_is_kept() {
        let (dir, logged) = (tempfile::tempdir().unwrap(), [1, 1, 1, 3, 3, 3, 4]);
        crashed(dir.path(), &logged, COMMITTED.len(), 1).await;
        assert_eq!(start(dir.path()).await, [last(&logged), None, last(&[1])]);
    }

    #[tokio::test]
    async fn a_survivor_with_such_a_log_continues_after_its_state() {
        for logged in STALE {
            let dir = tempfile::tempdir().unwrap();
            crashed(dir.path(), logged, COMMITTED.len(), 1).await;
            {
                let (log, state, _) = open(dir.path());
                let (log, node) = (Arc::new(log) as _, NodeAddress::default());
                crate::force_new_cluster(&log, &state, 1, node).await.unwrap();
            }
            let [alone, purged, covered] = start(dir.path()).await;
            assert_eq!(alone.map(|id| id.index), Some(COMMITTED.len() as u64), "{logged:?}");
            assert_eq!([purged, covered], [last(&COMMITTED); 2], "{logged:?}");
        }
    }
}
