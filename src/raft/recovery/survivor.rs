//! Disaster recovery when a majority of the nodes is lost for good: one survivor continues as a new cluster, as etcd
//! does with `--force-new-cluster`.
//!
//! Its log gets one more entry, a membership of this node alone, in a new term. At its next start the node elects
//! itself and commits its whole log, whether or not a majority had it. Writes that the lost majority had acknowledged
//! without this node are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{Membership, RaftLogReader};

use tallykeep_machine::VERSION_MAX;
use tallykeep_peer::Incarnation;
use tallykeep_storage::{LogStorage, Snapshots, StateStorage};

use super::reconcile::reconcile;
use crate::consensus::apply::{StateMachine, decode_applied};
use crate::consensus::log::Log;
use crate::consensus::snapshot;
use crate::membership::join::JoinState;
use crate::membership::metadata::{self, Metadata};
use crate::recovery::scrub;
use crate::types::{Entry, LogId, NodeAddress, Vote};

/// The position of a node's last entry. Of several survivors, the one with the greatest term, and then the greatest
/// index, has everything that the others have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastEntry {
    /// Its term.
    pub term: u64,
    /// Its index.
    pub index: u64,
}

/// The data of a stopped node.
pub struct Survivor {
    /// Its log.
    pub log: Arc<dyn LogStorage>,
    /// Its state.
    pub state: Arc<dyn StateStorage>,
    /// Its snapshots.
    pub snapshots: Snapshots,
}

impl Survivor {
    /// Compares its table files with their checksums.
    ///
    /// # Errors
    /// If one cannot be read. With a finding if one is damaged.
    pub async fn verify(&self) -> io::Result<()> {
        scrub::verify_all(self.log.clone(), self.state.clone()).await
    }

    /// Its last entry.
    ///
    /// # Errors
    /// If it cannot be read, or is incomplete, or the node has lost data and not caught up yet.
    pub async fn last_entry(&self) -> io::Result<LastEntry> {
        let (last, _) = self.last().await?;
        Ok(LastEntry { term: last.leader_id.term, index: last.index })
    }

    /// Makes it, as node `id` that listens at `node`, the only member of a new cluster. Nodes with data of the old cluster
    /// are refused, because the new one has another incarnation.
    ///
    /// # Errors
    /// As [`Self::last_entry`], or if it cannot be written.
    pub async fn force_new_cluster(&self, id: u64, node: NodeAddress) -> io::Result<()> {
        let (last, mut metadata) = self.last().await?;
        let mut raft_log = Log::new(self.log.clone());
        let (mut machine, _) =
            StateMachine::open(self.state.clone(), self.snapshots.clone(), VERSION_MAX)?;
        reconcile(&mut raft_log, &mut machine).await?;
        let vote = raft_log.read_vote().await?;
        let term = last.leader_id.term.max(vote.map_or(0, |vote| vote.leader_id.term)) + 1;
        // First, so that old nodes are refused even if a later step fails.
        metadata.join.incarnation = Some(Incarnation::random());
        metadata.join.founders.clear();
        metadata.join.state = JoinState::Member;
        metadata.join.is_alone = true;
        metadata.write(&*self.log).await?;
        // Before the entry: the vote's term must not be less than an entry's.
        raft_log.save_vote(&Vote::new(term, id)).await?;
        let nodes = BTreeMap::from([(id, node)]);
        let membership = Membership::new(vec![BTreeSet::from([id])], nodes);
        let alone = Entry::new_membership(
            LogId::new_term_index(term, last.index + 1),
            membership.map_err(io::Error::other)?,
        );
        raft_log.blocking_append([alone]).await.map_err(io::Error::other)
    }

    async fn last(&self) -> io::Result<(LogId, Metadata)> {
        let no_data = || io::Error::other("this node has no data");
        let metadata = metadata::read(&*self.log)?.ok_or_else(no_data)?;
        if metadata.join.state == JoinState::Rejoining {
            return Err(io::Error::other(
                "this node lost its data earlier, and has not fully caught up",
            ));
        }
        metadata.check_parts(&*self.log, &*self.state, &self.snapshots)?;
        let covered = snapshot::current(&self.snapshots)?.and_then(|it| it.meta.last_log_id);
        let applied = decode_applied(&*self.state)?.max(covered);
        let last = Log::new(self.log.clone()).last_after(applied).await?;
        Ok((last.ok_or_else(no_data)?, metadata))
    }
}
