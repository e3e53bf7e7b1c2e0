//! Disaster recovery after the permanent loss of a majority of the nodes: one survivor continues as a new cluster, as
//! etcd does with `--force-new-cluster`.
//!
//! One entry is appended to the survivor's log in a new term: a membership with only this node. At its next start, the
//! node elects itself and commits its whole log, whether or not a majority had stored it. Writes that the lost majority
//! had acknowledged without this node are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{Membership, RaftLogReader};

use tallykeep_machine::VERSION_MAX;
use tallykeep_peer::Incarnation;
use tallykeep_storage::{LogStorage, Snapshots, StateStorage};

use super::reconcile::reconcile_stores;
use crate::consensus::apply::{StateMachine, read_last_applied};
use crate::consensus::log::Log;
use crate::consensus::snapshot;
use crate::membership::join::JoinState;
use crate::membership::metadata::{self, Metadata};
use crate::recovery::scrub;
use crate::types::{Entry, LogId, NodeAddress, Vote};

/// The term and index of a node's last log entry. Among several surviving nodes, the node with the greatest term, and
/// then the greatest index, has the most up-to-date log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastEntry {
    /// The entry's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// The stores of a stopped node that is to continue as a new cluster.
pub struct Survivor {
    /// The node's Raft log.
    pub log: Arc<dyn LogStorage>,
    /// The node's state store.
    pub state: Arc<dyn StateStorage>,
    /// The node's snapshots.
    pub snapshots: Snapshots,
}

impl Survivor {
    /// Verifies the node's table files against their checksums.
    ///
    /// # Errors
    /// If a file cannot be read. If a file is corrupt, the error describes the corruption.
    pub async fn verify(&self) -> io::Result<()> {
        scrub::verify_all(self.log.clone(), self.state.clone()).await
    }

    /// Returns the term and index of the node's last log entry.
    ///
    /// # Errors
    /// If the data is unreadable or incomplete, or if the node has lost data and not caught up yet.
    pub async fn last_entry(&self) -> io::Result<LastEntry> {
        let (last, _) = self.read_last_id_and_metadata().await?;
        Ok(LastEntry { term: last.leader_id.term, index: last.index })
    }

    /// Makes this node the only member of a new cluster, with the id `id` and the address `node`. Nodes with data of
    /// the old cluster are rejected, because the new cluster has a different incarnation.
    ///
    /// # Errors
    /// As [`Self::last_entry`], or if the stores cannot be written.
    pub async fn force_new_cluster(&self, id: u64, node: NodeAddress) -> io::Result<()> {
        let (last, mut metadata) = self.read_last_id_and_metadata().await?;
        let mut raft_log = Log::new(self.log.clone());
        let (mut machine, _) =
            StateMachine::open(self.state.clone(), self.snapshots.clone(), VERSION_MAX)?;
        reconcile_stores(&mut raft_log, &mut machine).await?;
        let vote = raft_log.read_vote().await?;
        let term = last.leader_id.term.max(vote.map_or(0, |vote| vote.leader_id.term)) + 1;
        // Written first, so that old nodes are rejected even if a later step fails.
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

    async fn read_last_id_and_metadata(&self) -> io::Result<(LogId, Metadata)> {
        let no_data = || io::Error::other("this node has no data");
        let metadata = metadata::read(&*self.log)?.ok_or_else(no_data)?;
        if metadata.join.state == JoinState::Rejoining {
            let message = "this node lost its data earlier, and has not fully caught up";
            return Err(io::Error::other(message));
        }
        metadata.check_stores(&*self.log, &*self.state, &self.snapshots)?;
        let covered =
            snapshot::newest_snapshot(&self.snapshots)?.and_then(|it| it.meta.last_log_id);
        let applied = read_last_applied(&*self.state)?.max(covered);
        let last = Log::new(self.log.clone()).last_valid_id(applied).await?;
        Ok((last.ok_or_else(no_data)?, metadata))
    }
}
