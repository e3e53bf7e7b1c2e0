//! Physically erases rows from this node's state, snapshot and log files.

use std::future::ready;
use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use tallykeep_runtime::background::blocking;
use tallykeep_storage::EraseError::{Busy, NoSpace};
use tallykeep_storage::{EraseError, KeyRange, disk_space};

use super::node::{Inner, Node};

/// Timeout for each step of an erasure.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Node {
    /// Physically erases all overwritten or deleted values in `ranges`, and purges the log up to the last applied
    /// entry. When this returns, none of this node's files contains the values. A node that lacks the purged entries
    /// then needs a snapshot. A standby gets a minute to store these entries, and is then left behind.
    ///
    /// After an error, `ranges` has what is left to do.
    ///
    /// # Errors
    /// [`EraseError::Busy`] if a query, a backup, or a node that is catching up still needs an older state after the
    /// timeout. [`EraseError::NoSpace`] if the next piece does not fit above the disk's reserve.
    pub async fn erase(&self, ranges: &mut Vec<KeyRange>) -> Result<(), EraseError> {
        let inner = &self.inner;
        // The checks before the erasure are repeated after it. They only avoid wasted work.
        retry_while_busy(|| ready(inner.check_no_voter_lags())).await?;
        // Read from the state, because the caller may have seen an entry there that `progress` does not include yet.
        let applied = inner.state.position().index.unwrap_or(0);
        let waited = retry_while_busy(|| ready(inner.check_standbys_have(applied))).await;
        let leaves_standby =
            waited.inspect_err(|why| tracing::warn!(%why, "erasing without a standby")).is_err();
        // The transfer to a standby that is left behind keeps its snapshot until the transfer is abandoned below.
        if !leaves_standby {
            retry_while_busy(|| ready(inner.check_old_snapshots_removed())).await?;
        }
        while let Some(missing_bytes) = inner.erase_while_there_is_room(ranges).await? {
            let pinned_bytes = inner.measure_pinned_bytes().await?;
            if pinned_bytes < missing_bytes {
                return Err(NoSpace { missing_bytes: missing_bytes - pinned_bytes });
            }
            inner.replace_snapshot(applied, leaves_standby).await?;
        }
        inner.replace_snapshot(applied, leaves_standby).await?;
        let log = inner.log.clone();
        blocking(move || Ok(log.erase_purged())).await?
    }

    /// Returns how many bytes this node's disk has free beyond its reserve.
    ///
    /// # Errors
    /// If the disk cannot be measured.
    pub async fn measure_room_bytes(&self) -> io::Result<u64> {
        let dir = self.inner.settings.dir.clone();
        let free_bytes = blocking(move || disk_space(&dir)).await?.free;
        Ok(free_bytes.saturating_sub(self.inner.settings.disk_reserve_bytes))
    }
}

/// The steps of an erasure. Each check fails with [`EraseError::Busy`] until its goal is reached.
impl Inner {
    /// Erases `ranges` from the state's files. If it stops for lack of space, returns how many bytes are missing.
    async fn erase_while_there_is_room(
        &self,
        ranges: &mut Vec<KeyRange>,
    ) -> Result<Option<u64>, EraseError> {
        let state = self.state.clone();
        let reserve_bytes = self.settings.disk_reserve_bytes;
        let mut left = ranges.clone();
        let erased;
        (erased, *ranges) =
            blocking(move || Ok((state.erase(&mut left, reserve_bytes), left))).await?;
        match erased {
            Err(NoSpace { missing_bytes }) => Ok(Some(missing_bytes)),
            erased => erased.map(|()| None),
        }
    }

    /// Releases the files that compactions have replaced, and purges the log up to `applied`.
    async fn replace_snapshot(&self, applied: u64, leaves_standby: bool) -> Result<(), EraseError> {
        // Two snapshots, because the first may already have been in progress, using the older files.
        for _ in 0..2 {
            let before = self.newest_snapshot_number();
            retry_while_busy(|| self.ensure_newer_snapshot(before)).await?;
        }
        retry_while_busy(|| ready(self.check_no_voter_lags())).await?;
        if leaves_standby {
            self.discard_log(applied).await?;
        }
        retry_while_busy(|| self.ensure_log_purged(applied)).await?;
        retry_while_busy(|| ready(self.check_old_snapshots_removed())).await
    }

    /// Checks that no follower, other than a standby, needs an older snapshot or older log entries.
    fn check_no_voter_lags(&self) -> Result<(), EraseError> {
        let standbys = self.members().standbys;
        // A follower that refuses the snapshot is not catching up.
        let voters = self.peers.responsive_ids(|peer| {
            !standbys.contains(&peer.id) && peer.snapshot_missing_bytes.is_none()
        });
        match self.lagging_followers().into_keys().find(|node| voters.contains(node)) {
            Some(node) => Err(Busy(format!("node {node} is catching up"))),
            None => Ok(()),
        }
    }

    /// Checks that all standbys have stored the entry `index`. A follower checks this too, because it may be the next
    /// leader.
    fn check_standbys_have(&self, index: u64) -> Result<(), EraseError> {
        let lacks_entry = |node: &u64| {
            let last_log = self.peers.last_status_of(*node).and_then(|status| status.last_log);
            *node != self.settings.id && last_log < Some(index)
        };
        match self.members().standbys.into_iter().find(lacks_entry) {
            Some(node) => Err(Busy(format!("node {node} is behind"))),
            None => Ok(()),
        }
    }

    /// Checks that no backup or transfer keeps an older snapshot.
    fn check_old_snapshots_removed(&self) -> Result<(), EraseError> {
        match self.snapshots.has_no_stale_dirs()? {
            true => Ok(()),
            false => Err(Busy("a snapshot or a backup is being created or transferred".to_owned())),
        }
    }

    fn newest_snapshot_number(&self) -> Option<u64> {
        self.snapshots.newest().map(|newest| newest.sequence_number())
    }

    /// Succeeds if the newest snapshot's number is greater than `old_number`. Otherwise requests a snapshot, and fails
    /// with `Busy`. Each call repeats the request, because openraft ignores requests until it has learned that the
    /// previous snapshot is complete.
    async fn ensure_newer_snapshot(&self, old_number: Option<u64>) -> Result<(), EraseError> {
        if self.newest_snapshot_number() > old_number {
            return Ok(());
        }
        self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
        Err(Busy("there is no new snapshot".to_owned()))
    }

    /// Succeeds if the log is purged up to `index`, and otherwise requests a purge. The request is repeated on each
    /// call, because openraft purges only up to the last snapshot that it has learned of.
    async fn ensure_log_purged(&self, index: u64) -> Result<(), EraseError> {
        if self.log.last_purged_index() >= Some(index) {
            return Ok(());
        }
        self.raft.trigger().purge_log(index).await.map_err(io::Error::other)?;
        Err(Busy("the log is not purged".to_owned()))
    }
}

/// Repeats a step while it fails with [`EraseError::Busy`], for [`TIMEOUT`] at most.
async fn retry_while_busy<F: Future<Output = Result<(), EraseError>>>(
    step: impl Fn() -> F,
) -> Result<(), EraseError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match step().await {
            Err(Busy(reason)) if Instant::now() > deadline => {
                return Err(Busy(format!("{reason} after {} s", TIMEOUT.as_secs())));
            }
            Err(Busy(_)) => sleep(POLL_INTERVAL).await,
            done => return done,
        }
    }
}
