//! Each node's record of what is on its peers' disks, which detects a node that runs on an old copy of its disk.
//!
//! An old copy of a data directory is complete and valid, and nothing in it shows that it is old. But its node has
//! since voted and acknowledged entries. If the node votes without them, an acknowledged entry may be lost. So each
//! node reports to its peers what is on its disk. The peers store the report, and the node queries them before it votes
//! again after a restart.
//!
//! This is best effort: reports are sent twice a second, and the peers that stored them may be down.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use tallykeep_peer::{Identity, Start};
use tallykeep_storage::{LogStorage, Meta};

use crate::consensus::log::{read_meta, write_meta};
use crate::records::PEERS;

/// A summary of what is durable on a node's disk. It never decreases for the same node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DurableWatermark {
    /// The node's start counter, as of the last run in which it could vote. The counter increases each time that the
    /// node starts and joins.
    pub starts: u64,
    /// The term of the node's vote.
    pub term: u64,
    /// The index up to which the node has all committed entries.
    pub committed: u64,
}

impl DurableWatermark {
    /// Returns true if a disk with the watermark `on_disk` lacks data that this watermark covers.
    pub(super) fn is_ahead_of(&self, on_disk: &Self) -> bool {
        self.starts > on_disk.starts
            || self.starts == on_disk.starts
                && (self.term > on_disk.term || self.committed > on_disk.committed)
    }

    fn merge(&mut self, reported: &Self) {
        if reported.starts > self.starts {
            *self = *reported;
        } else if reported.starts == self.starts {
            self.term = self.term.max(reported.term);
            self.committed = self.committed.max(reported.committed);
        }
    }
}

/// A node's record of one peer, which it returns when that peer requests its status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerRecord {
    /// The highest start counter, term and commit index that the peer is known to have stored on its disk.
    pub watermark: DurableWatermark,
    /// The greatest value of its start counter that the peer has announced. The counter increases each time that the
    /// peer starts and joins.
    pub start: u64,
    /// The start counter of the peer's last process that was still running when a newer process with the same node id
    /// replaced it.
    pub displaced: Option<u64>,
    /// Whether an earlier process of the peer was disconnected a moment ago, and may still run.
    pub may_run_twice: bool,
}

impl PeerRecord {
    /// Returns true if the peer's disk, which `on_disk` summarizes, is outdated. A copy of a disk also counts as
    /// outdated if the original process kept running after the copy was made, even if that process reported no newer
    /// data.
    pub(super) fn is_ahead_of(&self, on_disk: &DurableWatermark) -> bool {
        self.watermark.is_ahead_of(on_disk) || self.displaced >= Some(on_disk.starts)
    }
}

/// This node's record of what each peer has stored durably: its start counter, term and commit index.
pub(crate) struct PeerWatermarks {
    log: Arc<dyn LogStorage>,
    /// The latest watermark (a summary of the data on its disk) that each peer has reported.
    reported: watch::Sender<BTreeMap<u64, DurableWatermark>>,
    /// The peers' watermarks that this node has synced to its own disk. Lookups return only these watermarks.
    stored: Mutex<BTreeMap<u64, DurableWatermark>>,
}

impl PeerWatermarks {
    /// Reads the peers' stored watermarks from `log`. Passes each peer's start counter to `identity`, which then
    /// rejects connections from older processes of that peer.
    ///
    /// # Errors
    /// If the watermarks cannot be read.
    pub(crate) fn open(log: Arc<dyn LogStorage>, identity: &Identity) -> io::Result<Self> {
        let nodes = read_meta(&*log, Meta::Peers, PEERS)?;
        let nodes: BTreeMap<u64, DurableWatermark> = nodes.unwrap_or_default();
        for (node, watermark) in &nodes {
            identity.record_peer_start(*node, Start::min_for_count(watermark.starts));
        }
        Ok(Self { log, reported: watch::Sender::new(nodes.clone()), stored: Mutex::new(nodes) })
    }

    /// Returns the last stored watermark of `node`, if any.
    pub(crate) fn get(&self, node: u64) -> Option<DurableWatermark> {
        self.stored.lock().get(&node).copied()
    }

    /// Merges newly reported watermarks. Does not wait for the disk, because a node whose disk hangs must still monitor
    /// its peers.
    pub(crate) fn merge(&self, update: &BTreeMap<u64, DurableWatermark>) {
        self.reported.send_modify(|reported| {
            update
                .iter()
                .for_each(|(node, update)| reported.entry(*node).or_default().merge(update));
        });
    }

    /// Writes the reported watermarks to disk whenever they change. Runs until dropped.
    pub(crate) async fn persist_changes(&self) {
        let mut reported = self.reported.subscribe();
        while reported.changed().await.is_ok() {
            let next = reported.borrow_and_update().clone();
            if *self.stored.lock() == next {
                continue;
            }
            match write_meta(&*self.log, Meta::Peers, PEERS, &next).await {
                Ok(()) => *self.stored.lock() = next,
                // The log cannot be written, so the node stops by itself.
                Err(error) => tracing::warn!(%error, "cannot store the peers' watermarks"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watermark(starts: u64, term: u64, committed: u64) -> DurableWatermark {
        DurableWatermark { starts, term, committed }
    }

    #[test]
    fn a_data_directory_is_stale_if_its_start_count_raft_term_or_commit_index_went_back() {
        let known = watermark(3, 7, 100);
        for old in [watermark(2, 9, 900), watermark(3, 6, 100), watermark(3, 7, 99)] {
            assert!(known.is_ahead_of(&old), "{old:?}");
        }
        for good in [known, watermark(3, 8, 120), watermark(4, 0, 0)] {
            assert!(!known.is_ahead_of(&good), "{good:?}");
        }
    }

    #[test]
    fn merging_watermarks_of_one_process_keeps_the_highest_raft_term_and_commit_index() {
        let mut known = watermark(3, 7, 100);
        known.merge(&watermark(3, 8, 50));
        assert_eq!(known, watermark(3, 8, 100));
        known.merge(&watermark(2, 9, 900));
        assert_eq!(known, watermark(3, 8, 100), "an earlier start is ignored");
        known.merge(&watermark(4, 8, 60));
        assert_eq!(known, watermark(4, 8, 60), "a later start replaces the watermark");
    }
}
