//! The metadata of a data directory: which node of which cluster it belongs to, and that node's join state.
//!
//! The metadata is stored in the log, with the votes and entries. So it is lost or replaced together with them, and a
//! node without its log cannot assume that it still has its votes. The state and the snapshots also store the
//! directory's id, so that a mix of two directories is detected.

use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec::invalid_data;
use tallykeep_primitives::corruption::Corruption;
use tallykeep_storage::{LogStorage, Meta, REBUILD, Snapshots, StateStorage};

use super::join::{Founders, JoinRecord, JoinState};
use crate::Stores;
use crate::consensus::log::write_meta;
use crate::records::METADATA;

/// Identifies the cluster and node that a data directory belongs to, and stores the node's join state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Metadata {
    cluster: String,
    node: u64,
    /// The node's join state. It includes the data directory's id, which the state store also contains.
    pub join: JoinRecord,
}

impl Metadata {
    /// Creates the metadata of a new node of `cluster`.
    pub(crate) fn new(cluster: &str, node: u64) -> Self {
        let join = JoinRecord { folder: rand::random(), ..JoinRecord::default() };
        Self { cluster: cluster.to_owned(), node, join }
    }

    /// Reads the metadata of a data directory, and checks that the directory is complete and belongs to node `node` of
    /// `cluster`. Initializes an empty directory.
    ///
    /// # Errors
    /// `InvalidData`, with advice for the operator, if the log, state or snapshots are missing or come from another
    /// data directory.
    pub(crate) async fn open(
        cluster: &str,
        node: u64,
        log: &dyn LogStorage,
        state: &dyn StateStorage,
        snapshots: &Snapshots,
    ) -> io::Result<Self> {
        let metadata = match read(log)? {
            Some(known) => known,
            None if state.data_dir_id()?.is_some() => return Err(missing_store_error("log/ is")),
            None if snapshots.is_initialized()? => {
                return Err(missing_store_error("log/ and state/ are"));
            }
            None if has_entries_or_vote(log)? || state.position().index.is_some() => {
                let message = format!("log/ does not record which node it belongs to: {REBUILD}");
                return Err(invalid_data(message));
            }
            None => {
                let new = Self::new(cluster, node);
                new.write(log).await?;
                new
            }
        };
        if (metadata.cluster.as_str(), metadata.node) != (cluster, node) {
            return Err(invalid_data(format!(
                "it belongs to node {} of cluster {:?}, and this is node {node} of cluster {cluster:?}: \
                 correct `data`, `id` or `cluster` in the configuration, or the volume that is mounted",
                metadata.node, metadata.cluster
            )));
        }
        metadata.check_stores(log, state, snapshots)?;
        Ok(metadata)
    }

    /// Checks that the log, the state and the snapshots belong to this data directory, and that no entry is missing
    /// between them.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub(crate) fn check_stores(
        &self,
        log: &dyn LogStorage,
        state: &dyn StateStorage,
        snapshots: &Snapshots,
    ) -> io::Result<()> {
        let applied = state.position().index;
        match state.data_dir_id()? {
            Some(folder) if folder == self.join.folder => {}
            Some(_) => {
                return Err(invalid_data(format!(
                    "log/ and state/ come from two data directories: put back the one that is missing, or, {REBUILD}"
                )));
            }
            // Both are new: the log is marked first.
            None if !has_entries_or_vote(log)? && applied.is_none() => {
                state.set_data_dir_id(self.join.folder)?
            }
            None if applied.is_some() => {
                return Err(Corruption::error("state/DIRECTORY_ID is missing"));
            }
            None => return Err(missing_store_error("state/ is")),
        }
        if log.last_purged_index() > applied {
            let message = "state/ is older than the first log entry: it has lost writes";
            return Err(Corruption::error(message));
        }
        snapshots.remove_unless_owned_by(self.join.folder)
    }

    /// Marks the stores as the data directory of node `node` of `cluster`, restored from the backup with the id
    /// `backup`.
    ///
    /// # Errors
    /// If the stores cannot be written.
    pub(crate) async fn write_restored(
        cluster: &str,
        node: u64,
        backup: String,
        (log, state, snapshots): &Stores,
    ) -> io::Result<()> {
        let mut new = Self::new(cluster, node);
        new.join.restored = Some(backup);
        snapshots.remove_unless_owned_by(new.join.folder)?;
        state.set_data_dir_id(new.join.folder)?;
        new.write(log).await
    }

    /// Writes this metadata into the log, and syncs it.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub(crate) async fn write(&self, log: &dyn LogStorage) -> io::Result<()> {
        write_meta(log, Meta::Node, METADATA, self).await
    }
}

/// Initializes empty stores for node `node`, which bootstraps the new cluster `cluster` on its own.
///
/// # Errors
/// If the stores belong to another node, or cannot be written.
pub async fn initialize_founder(stores: &Stores, cluster: &str, node: u64) -> io::Result<()> {
    let (log, state, snapshots) = stores;
    let mut metadata = Metadata::open(cluster, node, log, state, snapshots).await?;
    if metadata.join.state == JoinState::New {
        metadata.join.set_founders(Founders::from([(node, metadata.join.folder)]));
    }
    metadata.write(log).await
}

/// Reads the node's metadata from `log`. Returns `None` if there is none.
///
/// # Errors
/// If the metadata cannot be read.
pub(crate) fn read(log: &dyn LogStorage) -> io::Result<Option<Metadata>> {
    let Some(bytes) = log.get_meta(Meta::Node)? else { return Ok(None) };
    METADATA.decode(&bytes).map(Some).map_err(|error| {
        invalid_data(format!(
            "it was written by another build in an unsupported format ({error}): start the node \
             with that build"
        ))
    })
}

/// Returns true if `log` has ever contained an entry or a vote.
fn has_entries_or_vote(log: &dyn LogStorage) -> io::Result<bool> {
    Ok(log.last()?.is_some()
        || log.last_purged_index().is_some()
        || log.get_meta(Meta::Vote)?.is_some())
}

fn missing_store_error(parts_are: &str) -> io::Error {
    invalid_data(format!(
        "{parts_are} missing or empty, and the rest of the data is there: if it is on a volume of its own, \
         mount that; if it is lost, {REBUILD}"
    ))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;
    use std::path::Path;

    use tallykeep_machine::Effects;
    use tallykeep_storage::{LogStore, StateOptions, StateStore};

    use super::*;
    use crate::consensus::log::Log;
    use crate::types::Vote;

    pub(crate) fn open(dir: &Path) -> Stores {
        let options = StateOptions {
            block_cache_bytes: 1 << 20,
            write_buffer_bytes: 1 << 20,
            limiter_cache_bytes: 1 << 20,
        };
        let state = StateStore::open(&dir.join("state"), options).unwrap();
        let log = LogStore::open(&dir.join("log"), state.flushed(), 1 << 20).unwrap();
        (log, state, Snapshots::open(dir).unwrap())
    }

    async fn metadata(dir: &Path, cluster: &str, node: u64) -> io::Result<Metadata> {
        let (log, state, snapshots) = open(dir);
        Metadata::open(cluster, node, &log, &state, &snapshots).await
    }

    /// Creates a data directory in which a node has voted and applied an entry.
    async fn used_data_dir(node: u64) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        metadata(dir.path(), "c", node).await.unwrap();
        let (log, state, _) = open(dir.path());
        let mut raft_log = Log::new(std::sync::Arc::new(log));
        openraft::storage::RaftLogStorage::save_vote(&mut raft_log, &Vote::new(1, 1))
            .await
            .unwrap();
        state.commit(Effects::default(), 1, Vec::new(), None).unwrap();
        state.flush().unwrap();
        dir
    }

    async fn assert_rejected(dir: &Path, expected: &str) {
        let error = metadata(dir, "c", 1).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(error.to_string().contains(expected), "{error}");
    }

    #[tokio::test]
    async fn a_data_directory_is_bound_to_its_node_and_cluster() {
        let dir = used_data_dir(1).await;
        let first = metadata(dir.path(), "c", 1).await.unwrap();
        assert_eq!(metadata(dir.path(), "c", 1).await.unwrap(), first);
        let other = metadata(dir.path(), "another", 1).await.unwrap_err();
        assert!(other.to_string().contains("node 1 of cluster \"c\""), "{other}");
    }

    #[tokio::test]
    async fn a_missing_or_foreign_log_or_state_directory_is_rejected() {
        for (part, other, expected) in [
            ("log", None, "log/ is missing"),
            ("state", None, "state/ is missing"),
            ("log", Some(3), "it belongs to node 3"),
            ("state", Some(3), "come from two data directories"),
            ("log", Some(1), "come from two data directories"),
        ] {
            let dir = used_data_dir(1).await;
            let path = dir.path().join(part);
            fs::remove_dir_all(&path).unwrap();
            if let Some(other) = other {
                fs::rename(used_data_dir(other).await.path().join(part), &path).unwrap();
            }
            assert_rejected(dir.path(), expected).await;
            // A second attempt to start is rejected too.
            assert_rejected(dir.path(), expected).await;
        }
    }

    /// `log/` and `state/` may be on volumes that are not mounted yet. If the data directory then
    /// counted as new, the nodes would bootstrap an empty cluster.
    #[tokio::test]
    async fn a_previously_used_data_directory_is_rejected_if_its_log_and_state_are_both_missing() {
        let dir = used_data_dir(1).await;
        for part in ["log", "state"] {
            fs::remove_dir_all(dir.path().join(part)).unwrap();
        }
        assert_rejected(dir.path(), "log/ and state/ are missing").await;
        assert_rejected(dir.path(), "log/ and state/ are missing").await;
    }

    #[tokio::test]
    async fn startup_fails_if_there_is_a_gap_between_the_state_and_the_raft_log() {
        let dir = used_data_dir(1).await;
        let aside = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        let old = aside.path().join("state");
        let copied = std::process::Command::new("cp").arg("-r").args([&state, &old]).status();
        assert!(copied.unwrap().success());
        let (log, store, _) = open(dir.path());
        store.commit(Effects::default(), 9, Vec::new(), None).unwrap();
        store.flush().unwrap();
        log.purge_to(5, b"5").unwrap();
        drop((log, store));
        metadata(dir.path(), "c", 1).await.unwrap();
        fs::remove_dir_all(&state).unwrap();
        fs::rename(&old, &state).unwrap();
        assert_rejected(dir.path(), "state/ is older than the first log entry").await;
    }

    #[tokio::test]
    async fn an_unsupported_metadata_format_is_rejected_as_written_by_another_build() {
        let dir = used_data_dir(1).await;
        let (log, state, snapshots) = open(dir.path());
        log.put_meta(Meta::Node, &[u8::MAX, 1]).unwrap();
        drop((log, state, snapshots));
        assert_rejected(dir.path(), "another build").await;
    }

    #[tokio::test]
    async fn a_raft_log_without_node_metadata_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let (log, _, _) = open(dir.path());
        log.put_meta(Meta::Vote, b"1").unwrap();
        drop(log);
        assert_rejected(dir.path(), "does not record which node").await;
    }
}
