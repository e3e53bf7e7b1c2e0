//! The current join state. A step becomes visible only once its record is on disk, so a node never announces anything
//! that it has not stored.

use std::io;
use std::sync::Arc;

use tokio::sync::{Mutex, watch};

use tallykeep_peer::Identity;
use tallykeep_storage::LogStorage;

use super::{DurableWatermark, Event, Join, Notice, Phase};
use crate::membership::metadata::Metadata;

/// Rejects votes and entries until the node has joined its cluster.
pub(crate) struct Gate {
    join: watch::Sender<Join>,
    /// A copy of the metadata on disk. The lock is held for a whole step of the join state machine.
    stored: Mutex<Metadata>,
    log: Arc<dyn LogStorage>,
    identity: Identity,
}

impl Gate {
    /// Creates the gate that blocks votes and entries until this node has joined. `found` describes the data that was
    /// on the node's disk at startup.
    pub(crate) fn new(
        metadata: Metadata,
        found: DurableWatermark,
        log: Arc<dyn LogStorage>,
        identity: Identity,
    ) -> Self {
        let join = Join::new(identity.id(), metadata.join.clone(), found);
        Self { join: watch::Sender::new(join), stored: Mutex::new(metadata), log, identity }
    }

    /// Borrows the current state of the join protocol. State transitions block until the borrow is released.
    pub(crate) fn state(&self) -> watch::Ref<'_, Join> {
        self.join.borrow()
    }

    /// Whether this node has joined: it votes, follows, and may stand for election.
    pub(crate) fn has_joined(&self) -> bool {
        self.state().may_vote()
    }

    /// Checks that this node has joined.
    ///
    /// # Errors
    /// A message that describes what the node is waiting for.
    pub(crate) fn check_joined(&self) -> Result<(), &'static str> {
        let join = self.state();
        match join.phase {
            Phase::Member => Ok(()),
            Phase::Founding { .. } if join.record.restored.is_some() => {
                Err("this node waits for all others to be restored from its backup")
            }
            Phase::Returning { .. } => {
                Err("this node has not heard from a majority since it started")
            }
            _ => Err("this node is joining its cluster"),
        }
    }

    pub(crate) fn check_may_vote(&self) -> io::Result<()> {
        self.check_joined().map_err(io::Error::other)
    }

    /// Checks that this node may accept entries or a snapshot from the leader of `term`.
    pub(crate) fn check_may_follow(&self, term: u64) -> io::Result<()> {
        match self.state().may_follow(term) {
            true => Ok(()),
            false => Err(io::Error::other("this node may not follow this leader yet")),
        }
    }

    /// Applies `event` to the join state machine. If the persistent join state changes, it is written to the log store,
    /// which also syncs the log's entries.
    ///
    /// # Errors
    /// If the log cannot be written. Nothing has changed then.
    pub(crate) async fn step(&self, event: Event<'_>) -> io::Result<Option<Notice>> {
        let mut stored = self.stored.lock().await;
        let (next, note) = self.state().step(event);
        if next.record != stored.join {
            let mut metadata = stored.clone();
            metadata.join = next.record.clone();
            metadata.write(&*self.log).await?;
            *stored = metadata;
            self.identity.set_replaced(next.record.replaced.clone());
        }
        self.identity.announce(next.record.incarnation, next.start);
        self.join.send_replace(next);
        Ok(note)
    }
}
