//! What each node remembers of its peers' disks, so that a node that runs on an old copy of its disk is detected.
//!
//! An old copy of a data folder is complete and valid, and nothing in it says that it is old. But its node has voted
//! and acknowledged entries since. If it votes without them, an acknowledged entry may be lost. So each node reports to
//! its peers what is on its disk. They store it, and the node asks them before it votes again after a restart.
//!
//! This is best effort: reports are made twice a second, and the peers that have them may be down.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use tallykeep_peer::{Identity, Start};
use tallykeep_storage::{LogStorage, Meta};

use crate::consensus::log::{get_stored, put_synced};
use crate::records::PEERS;

/// What is durable on a node's disk. Later data of the same node never holds less.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DurableWatermark {
    /// The number of its last start in which it could vote.
    pub starts: u64,
    /// The term of its vote.
    pub term: u64,
    /// It has all committed entries up to this index.
    pub committed: u64,
}

impl DurableWatermark {
    /// Whether a disk that holds `found` lacks some of these promises.
    pub(super) fn exceed(&self, found: &Self) -> bool {
        self.starts > found.starts
            || self.starts == found.starts
                && (self.term > found.term || self.committed > found.committed)
    }

    fn add(&mut self, said: &Self) {
        if said.starts > self.starts {
            *self = *said;
        } else if said.starts == self.starts {
            self.term = self.term.max(said.term);
            self.committed = self.committed.max(said.committed);
        }
    }
}

/// What a node knows of the peer that asks for its status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Memory {
    /// The most that the peer has had on its disk.
    pub watermark: DurableWatermark,
    /// The greatest start number that the peer has announced.
    pub start: u64,
    /// The start number of the peer's last process that still ran when a later one replaced it.
    pub displaced: Option<u64>,
    /// Whether an earlier process of the peer was disconnected a moment ago, and may still run.
    pub may_run_twice: bool,
}

impl Memory {
    /// Whether a disk that holds `found` lacks something. A process that was displaced has gone on after its disk was
    /// copied, so the copy lacks something even if no report shows that.
    pub(super) fn exceeds(&self, found: &DurableWatermark) -> bool {
        self.watermark.exceed(found) || self.displaced >= Some(found.starts)
    }
}

/// What this node remembers of its peers' disks.
pub(crate) struct PeerWatermarks {
    log: Arc<dyn LogStorage>,
    /// What peers have reported.
    reported: watch::Sender<BTreeMap<u64, DurableWatermark>>,
    /// The part of that which is synced here. Only this counts.
    stored: Mutex<BTreeMap<u64, DurableWatermark>>,
}

impl PeerWatermarks {
    /// Reads the promises in `log`. Records the peers' starts in `identity`, which then refuses outdated processes.
    ///
    /// # Errors
    /// If it cannot be read.
    pub(crate) fn open(log: Arc<dyn LogStorage>, identity: &Identity) -> io::Result<Self> {
        let nodes = get_stored(&*log, Meta::Peers, PEERS)?;
        let nodes: BTreeMap<u64, DurableWatermark> = nodes.unwrap_or_default();
        for (node, watermark) in &nodes {
            identity.record_start(*node, Start::earliest(watermark.starts));
        }
        Ok(Self { log, reported: watch::Sender::new(nodes.clone()), stored: Mutex::new(nodes) })
    }

    /// The last promises that `node` has reported, if any.
    pub(crate) fn of(&self, node: u64) -> Option<DurableWatermark> {
        self.stored().get(&node).copied()
    }

    /// Adds what nodes have reported. Does not wait for the disk: a node whose disk hangs still has to watch its peers.
    pub(crate) fn add(&self, said: &BTreeMap<u64, DurableWatermark>) {
        self.reported.send_modify(|reported| {
            said.iter().for_each(|(node, said)| reported.entry(*node).or_default().add(said));
        });
    }

    /// Stores what is added. Runs until dropped.
    pub(crate) async fn keep(&self) {
        let mut reported = self.reported.subscribe();
        while reported.changed().await.is_ok() {
            let next = reported.borrow_and_update().clone();
            if *self.stored() == next {
                continue;
            }
            match put_synced(&*self.log, Meta::Peers, PEERS, &next).await {
                Ok(()) => *self.stored() = next,
                // The log cannot be written, so the node stops by itself.
                Err(error) => tracing::warn!(%error, "cannot store the peers' watermarks"),
            }
        }
    }

    fn stored(&self) -> MutexGuard<'_, BTreeMap<u64, DurableWatermark>> {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watermark(starts: u64, term: u64, committed: u64) -> DurableWatermark {
        DurableWatermark { starts, term, committed }
    }

    #[test]
    fn data_of_an_earlier_start_or_with_less_of_the_same_is_old() {
        let known = watermark(3, 7, 100);
        for old in [watermark(2, 9, 900), watermark(3, 6, 100), watermark(3, 7, 99)] {
            assert!(known.exceed(&old), "{old:?}");
        }
        for good in [known, watermark(3, 8, 120), watermark(4, 0, 0)] {
            assert!(!known.exceed(&good), "{good:?}");
        }
    }

    #[test]
    fn what_is_remembered_never_shrinks_within_a_start() {
        let mut known = watermark(3, 7, 100);
        known.add(&watermark(3, 8, 50));
        assert_eq!(known, watermark(3, 8, 100));
        known.add(&watermark(2, 9, 900));
        assert_eq!(known, watermark(3, 8, 100), "an old copy says nothing new");
        known.add(&watermark(4, 8, 60));
        assert_eq!(known, watermark(4, 8, 60), "it began anew");
    }
}
