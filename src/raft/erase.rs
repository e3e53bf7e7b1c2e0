//! Erases rows from this node's files: those of the state, the snapshots and the log.

use std::future::ready;
use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use tallykeep_runtime::background::blocking;
use tallykeep_storage::{EraseError, KeyRange};

use super::node::{Inner, Node};

/// How long each step waits for what it needs.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Node {
    /// Erases what was overwritten or deleted in `ranges` until now, and the log up to here. When this returns, no file of
    /// this node has it any more. A node that lacks entries of this log then needs a snapshot.
    ///
    /// # Errors
    /// [`EraseError::Busy`] if a query, a backup, or a node that is catching up still needs an older state after the
    /// timeout.
    pub async fn erase(&self, ranges: Vec<KeyRange>) -> Result<(), EraseError> {
        let inner = &self.inner;
        // This is looked at again below. The rest would be in vain now.
        retry(|| ready(inner.check_unused())).await?;
        // Not the progress: the caller may have seen an entry in the state before that is published.
        let applied = inner.state.marks().index.unwrap_or(0);
        let state = inner.state.clone();
        blocking(move || Ok(state.erase(&ranges))).await??;
        // One may have been begun before, with the older files.
        for _ in 0..2 {
            let before = inner.snapshot_number();
            retry(|| inner.request_snapshot_after(before)).await?;
        }
        retry(|| ready(inner.check_unused())).await?;
        retry(|| inner.request_purge(applied)).await?;
        let log = inner.log.clone();
        blocking(move || Ok(log.erase_purged())).await?
    }
}

/// The steps of an erasure. Each fails with [`EraseError::Busy`] until its goal is reached.
impl Inner {
    /// Checks that nothing needs an older snapshot or older entries.
    fn check_unused(&self) -> Result<(), EraseError> {
        if let Some(node) = self.catching_up() {
            return Err(not_yet(format!("node {node} is catching up")));
        }
        match self.snapshots.is_only_newest()? {
            true => Ok(()),
            false => Err(not_yet("a snapshot or a backup is being made or transferred")),
        }
    }

    fn snapshot_number(&self) -> Option<u64> {
        self.snapshots.newest().map(|newest| newest.number())
    }

    /// Asks each time, because openraft drops the request until it has learned that the last snapshot is complete.
    async fn request_snapshot_after(&self, before: Option<u64>) -> Result<(), EraseError> {
        if self.snapshot_number() > before {
            return Ok(());
        }
        self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
        Err(not_yet("there is no new snapshot"))
    }

    /// Asks each time, because openraft purges no further than to the last snapshot that it has learned of.
    async fn request_purge(&self, index: u64) -> Result<(), EraseError> {
        if self.log.purged_to() >= Some(index) {
            return Ok(());
        }
        self.raft.trigger().purge_log(index).await.map_err(io::Error::other)?;
        Err(not_yet("the log is not purged"))
    }
}

/// Repeats a step while it fails with [`EraseError::Busy`], for [`TIMEOUT`] at most.
async fn retry<F: Future<Output = Result<(), EraseError>>>(
    step: impl Fn() -> F,
) -> Result<(), EraseError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match step().await {
            Err(EraseError::Busy(reason)) => {
                if Instant::now() > deadline {
                    return Err(not_yet(format!("{reason} after {} s", TIMEOUT.as_secs())));
                }
            }
            done => return done,
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn not_yet(message: impl Into<String>) -> EraseError {
    EraseError::Busy(message.into())
}
