//! Whether this node may vote, and whether it may follow a leader.
//!
//! Its first state follows from the data folder's metadata. The gate is closed at every start, until the node has asked
//! its peers (`bootstrap.rs`).

use std::io;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex as AsyncMutex, MutexGuard as AsyncMutexGuard};

use peer::{Identity, Incarnation, Start};
use storage::LogStorage;

use super::metadata::{JoinState, Metadata, RestoredFrom};

/// Refuses votes and entries until the node has joined its cluster.
pub(super) struct Gate {
    state: AtomicU8,
    /// While catching up, leaders of earlier terms than this are refused.
    term: AtomicU64,
    metadata: Mutex<Metadata>,
    /// Held while the metadata and the state are changed.
    changing: AsyncMutex<()>,
    log: Arc<dyn LogStorage>,
    identity: Identity,
}

/// The node has no data: it is new, or has lost its disk.
const UNDECIDED: u8 = 0;
/// The node was restored from a backup, and waits until all others are.
const FORMING: u8 = 1;
/// The node has data, and asks its peers whether they remember more.
const RETURNING: u8 = 2;
/// The node has lost data, and no leader has let it rejoin yet.
const REJOINING: u8 = 3;
/// A leader has let the node rejoin. The node follows, without a vote.
const CATCHING_UP: u8 = 4;
/// The node votes and follows.
const OPEN: u8 = 5;
/// A later process runs as this node. This process takes no further part in the cluster, and ends.
const SUPERSEDED: u8 = 6;

/// A leader's permission to rejoin, for a node that has lost data.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct RejoinGrant {
    /// The leader's term.
    pub term: u64,
    /// The node may vote once it has applied this log index.
    pub committed: u64,
    /// The incarnation of the leader's cluster.
    pub incarnation: Option<Incarnation>,
}

impl Gate {
    /// The gate of the node `identity`, with the `metadata` in its log.
    pub(super) fn new(metadata: Metadata, log: Arc<dyn LogStorage>, identity: Identity) -> Self {
        let state = match metadata.join_state {
            JoinState::New => UNDECIDED,
            JoinState::Forming => FORMING,
            JoinState::Rejoining => REJOINING,
            JoinState::Member => RETURNING,
        };
        identity.set_incarnation(metadata.incarnation);
        Self {
            state: AtomicU8::new(state),
            term: AtomicU64::new(0),
            metadata: Mutex::new(metadata),
            changing: AsyncMutex::default(),
            log,
            identity,
        }
    }

    /// This node's metadata, as the log has it.
    pub(super) fn metadata(&self) -> Metadata {
        self.known().clone()
    }

    fn known(&self) -> MutexGuard<'_, Metadata> {
        self.metadata.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The backup from which the node's data was restored, if it was.
    pub(super) fn restored(&self) -> Option<RestoredFrom> {
        self.metadata().restored
    }

    fn state(&self) -> u8 {
        self.state.load(Ordering::Acquire)
    }

    /// Whether this node has joined: it votes, follows, and may stand for election.
    pub(super) fn is_open(&self) -> bool {
        self.state() == OPEN
    }

    pub(super) fn is_undecided(&self) -> bool {
        self.state() == UNDECIDED
    }

    pub(super) fn is_forming(&self) -> bool {
        self.state() == FORMING
    }

    pub(super) fn is_returning(&self) -> bool {
        self.state() == RETURNING
    }

    pub(super) fn check_may_vote(&self) -> io::Result<()> {
        if self.is_open() { Ok(()) } else { Err(io::Error::other("this node may not vote yet")) }
    }

    /// Whether this node may accept entries or a snapshot from the leader of `term`.
    pub(super) fn check_may_follow(&self, term: u64) -> io::Result<()> {
        match self.state() {
            OPEN => Ok(()),
            CATCHING_UP if term >= self.term.load(Ordering::Acquire) => Ok(()),
            CATCHING_UP => Err(io::Error::other(
                "the leader's term is older than that of the leader that let this node rejoin",
            )),
            _ => Err(io::Error::other("this node may not follow a leader yet")),
        }
    }

    /// The incarnation of the new cluster that this node starts. It stays the same after a restart.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub(super) async fn found_cluster(&self) -> io::Result<Incarnation> {
        let _changing = self.changing.lock().await;
        let incarnation = self.metadata().incarnation.unwrap_or_else(Incarnation::random);
        self.write(|metadata| metadata.incarnation = Some(incarnation)).await?;
        Ok(incarnation)
    }

    /// Makes this new or restored node a member of the cluster `incarnation`. Opens the gate once `begin` is done.
    /// Repeating it is harmless.
    ///
    /// # Errors
    /// If this node belongs to another cluster, `begin` fails, or the log cannot be written.
    pub(super) async fn admit(
        &self,
        incarnation: Incarnation,
        begin: impl Future<Output = io::Result<()>>,
    ) -> io::Result<()> {
        let _changing = self.changing.lock().await;
        let (state, known) = (self.state(), self.metadata().incarnation);
        match state {
            UNDECIDED | FORMING => {}
            RETURNING | OPEN if known == Some(incarnation) => {}
            _ => return Err(io::Error::other("this node knows of a cluster already")),
        }
        // Written before `begin`, which may lead to a vote.
        self.write(|metadata| {
            metadata.incarnation = Some(incarnation);
            metadata.join_state = JoinState::Member;
            metadata.starts = metadata.starts.max(1);
        })
        .await?;
        begin.await?;
        if state != RETURNING {
            self.identity.set_start(Start::new(self.metadata().starts));
            self.state.store(OPEN, Ordering::Release);
        }
        Ok(())
    }

    /// Marks this node as one that has lost data, unless it has joined meanwhile.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub(super) async fn rejoin(&self) -> io::Result<()> {
        let _changing = self.changing.lock().await;
        if [UNDECIDED, FORMING, RETURNING].contains(&self.state()) {
            self.close(REJOINING).await?;
        }
        Ok(())
    }

    /// Closes the gate for good: a later process runs as this node, and this data lacks what that one promises.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub(super) async fn supersede(&self) -> io::Result<()> {
        let _changing = self.changing.lock().await;
        self.close(SUPERSEDED).await
    }

    /// Locks [`Self::changing`]. Never returns in a superseded process, which only waits for its end.
    async fn going_on(&self) -> AsyncMutexGuard<'_, ()> {
        let changing = self.changing.lock().await;
        if self.state() == SUPERSEDED {
            drop(changing);
            return std::future::pending().await;
        }
        changing
    }

    /// The caller must hold `changing`.
    async fn close(&self, state: u8) -> io::Result<()> {
        // Synced before the next entry is accepted, so that the mark survives a crash.
        self.write(|metadata| metadata.join_state = JoinState::Rejoining).await?;
        self.state.store(state, Ordering::Release);
        Ok(())
    }

    /// Allows this node to follow the leader that lets it rejoin.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub(super) async fn follow(&self, grant: RejoinGrant) -> io::Result<()> {
        let _changing = self.going_on().await;
        self.write(|metadata| metadata.incarnation = grant.incarnation).await?;
        self.term.store(grant.term, Ordering::Release);
        self.state.store(CATCHING_UP, Ordering::Release);
        Ok(())
    }

    /// Makes the peers refuse any earlier process that runs as this node. `starts` is the greatest start count that
    /// they know. Returns false if this was done before.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub(super) async fn claim(&self, starts: u64) -> io::Result<bool> {
        let _changing = self.going_on().await;
        if self.identity.start().is_some() {
            return Ok(false);
        }
        // Written before any peer can know it. A peer that is silent at the next start may remember this count, and would
        // refuse a process that has the same one.
        self.write(|metadata| {
            metadata.starts_claimed = metadata.starts_claimed.max(metadata.starts).max(starts) + 1;
        })
        .await?;
        self.identity.set_start(Start::new(self.metadata().starts_claimed));
        Ok(true)
    }

    /// Notes that this node is the only one that is left in its cluster.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub(super) async fn stay_alone(&self) -> io::Result<()> {
        let _changing = self.going_on().await;
        self.write(|metadata| metadata.is_alone = true).await
    }

    /// Opens the gate. This node must have everything that it has ever acknowledged, synced to disk.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub(super) async fn open(&self) -> io::Result<()> {
        let _changing = self.going_on().await;
        self.write(|metadata| {
            metadata.join_state = JoinState::Member;
            metadata.starts = self.identity.start().map_or(metadata.starts, |start| start.count);
        })
        .await?;
        self.state.store(OPEN, Ordering::Release);
        Ok(())
    }

    /// The caller must hold `changing`.
    async fn write(&self, change: impl FnOnce(&mut Metadata)) -> io::Result<()> {
        let mut next = self.metadata();
        change(&mut next);
        if self.metadata() != next {
            next.write(&*self.log).await?;
            self.identity.set_incarnation(next.incarnation);
            *self.known() = next;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures_util::FutureExt;

    use super::*;
    use crate::metadata;
    use storage::{Flushed, LogStore, Snapshots, StateOptions, StateStore};

    /// The gate of a node as it is after a start on this log.
    fn start(log: &Arc<dyn LogStorage>) -> Gate {
        let metadata = metadata::read(&**log).unwrap().unwrap();
        Gate::new(metadata, log.clone(), Identity::new("c", 1, None))
    }

    #[tokio::test]
    async fn a_restored_node_neither_votes_nor_follows_until_its_cluster_starts() {
        let dir = tempfile::tempdir().unwrap();
        let options = StateOptions {
            block_cache_bytes: 1 << 20,
            write_buffer_bytes: 1 << 20,
            limiter_cache_bytes: 1 << 20,
        };
        let state = StateStore::open(&dir.path().join("state"), options).unwrap();
        let log = LogStore::open(&dir.path().join("log"), Flushed::default(), 1 << 20).unwrap();
        let stores = (log.clone(), state, Snapshots::open(dir.path()).unwrap());
        let restored = RestoredFrom { backup: "a".to_owned(), index: 7 };
        Metadata::write_restored("c", 1, restored.clone(), &stores).await.unwrap();
        let log: Arc<dyn LogStorage> = Arc::new(log);

        let gate = start(&log);
        assert_eq!(gate.restored(), Some(restored.clone()));
        assert!(gate.is_forming() && !gate.is_open());
        assert!(gate.check_may_vote().is_err() && gate.check_may_follow(u64::MAX).is_err());
        let incarnation = gate.found_cluster().await.unwrap();
        // The incarnation is the same after a restart, because other nodes may have it already.
        let gate = start(&log);
        assert!(gate.is_forming());
        assert_eq!(gate.found_cluster().await.unwrap(), incarnation);
        gate.admit(incarnation, ready(Ok(()))).await.unwrap();
        assert!(gate.is_open());
        assert!(gate.admit(Incarnation::random(), ready(Ok(()))).await.is_err());
    }

    #[tokio::test]
    async fn a_node_that_has_lost_data_stays_so_over_restarts_until_it_has_caught_up() {
        let dir = tempfile::tempdir().unwrap();
        let log = LogStore::open(dir.path(), Flushed::default(), 1 << 20).unwrap();
        let log: Arc<dyn LogStorage> = Arc::new(log);
        Metadata::new("c", 1).write(&*log).await.unwrap();
        start(&log).rejoin().await.unwrap();
        let gate = start(&log);
        assert!(!gate.is_undecided() && gate.check_may_follow(9).is_err());
        let incarnation = Some(Incarnation::random());
        gate.follow(RejoinGrant { term: 5, committed: 3, incarnation }).await.unwrap();
        assert!(gate.check_may_follow(4).is_err(), "a leader of the past");
        gate.check_may_follow(5).unwrap();
        assert!(gate.check_may_vote().is_err());
        assert!(!start(&log).is_returning(), "it has not caught up");

        assert!(gate.claim(7).await.unwrap() && !gate.claim(7).await.unwrap());
        let next = start(&log);
        assert!(next.claim(0).await.unwrap());
        assert_eq!(next.identity.start().unwrap().count, 9, "a peer may know of 8");
        assert_eq!(next.metadata().starts, 0, "it has not joined");
        gate.open().await.unwrap();
        gate.check_may_vote().unwrap();
        let again = start(&log);
        assert!(again.is_returning() && again.check_may_vote().is_err(), "it has to ask first");
        assert_eq!((again.metadata().starts, again.metadata().incarnation), (8, incarnation));
    }

    #[tokio::test]
    async fn a_superseded_process_does_not_come_back() {
        let dir = tempfile::tempdir().unwrap();
        let log = LogStore::open(dir.path(), Flushed::default(), 1 << 20).unwrap();
        let log: Arc<dyn LogStorage> = Arc::new(log);
        Metadata::new("c", 1).write(&*log).await.unwrap();
        start(&log).rejoin().await.unwrap();
        let gate = start(&log);
        gate.supersede().await.unwrap();
        // A pending `open` waits for the end of the process.
        assert!(gate.open().now_or_never().is_none());
        assert!(gate.check_may_vote().is_err());
        assert!(
            start(&log).check_may_vote().is_err(),
            "nor does the next process vote on this data"
        );
    }
}
