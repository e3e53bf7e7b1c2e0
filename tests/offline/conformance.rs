//! Runs openraft's storage test suite against our log and state machine, backed by RocksDB.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use tallykeep_machine::VERSION_MAX;
use tallykeep_raft::consensus::log::Log;
use tallykeep_raft::{StateMachine, TypeConfig};
use tallykeep_storage::{Flushed, LogStore, Snapshots, StateOptions, StateStore};

struct Builder;

impl StoreBuilder<TypeConfig, Log, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, Log, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let options = StateOptions {
            block_cache_bytes: 1 << 20,
            write_buffer_bytes: 1 << 20,
            limiter_cache_bytes: 1 << 20,
        };
        let state = StateStore::open(&dir.path().join("state"), options).expect("a new state");
        // Our log refuses to purge entries that the state machine has not flushed, but openraft's
        // suite purges entries without applying them. Mark the first 1,000 entries as flushed in
        // advance to allow that.
        let flushed = Flushed::default();
        flushed.advance_to(1_000);
        let log = LogStore::open(&dir.path().join("log"), flushed, 1 << 20).expect("a new log");
        let snapshots = Snapshots::open(dir.path()).expect("no snapshots");
        let (machine, _) =
            StateMachine::open(Arc::new(state), snapshots, VERSION_MAX).expect("a new machine");
        Ok((dir, Log::new(Arc::new(log)), machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_passes_the_openraft_conformance_suite() {
    Suite::test_all(Builder).await.unwrap();
}
