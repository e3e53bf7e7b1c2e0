//! Disaster recovery after the permanent loss of a majority of the nodes: one survivor continues as a new cluster, as
//! etcd does with `--force-new-cluster`.
//!
//! One entry is appended to the survivor's log in a new term: a membership with only this node. At its next start, the
//! node elects itself and commits its whole log, whether or not a majority had stored it. Writes that the lost majority
//! had acknowledged without this node are lost.
//!
//! The survivor records the incarnation that it has replaced. If the other nodes return, they learn this from their
//! calls to the survivor, and stop (`membership/join/run.rs`).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{EntryPayload, RaftLogReader};

use tallykeep_machine::{Batch, Machine, SteadyMs, VERSION_MAX};
use tallykeep_peer::{Dial, Incarnation};
use tallykeep_storage::{LogStorage, ReplacedMarker, Snapshots, StateStorage};

use super::probe::PeerProbe;
use super::reconcile::reconcile_stores;
use crate::RaftSettings;
use crate::bounds::REPLACED_INCARNATIONS_MAX;
use crate::consensus::apply::{StateMachine, read_last_applied, read_membership};
use crate::consensus::log::Log;
use crate::consensus::snapshot;
use crate::membership::join::JoinState;
use crate::membership::metadata::{self, Metadata};
use crate::recovery::scrub;
use crate::types::{Entry, LogId, Membership, NodeAddress, Vote, membership_of_voters};

/// The term and index of a node's last log entry. Among several surviving nodes, the node with the greatest term, and
/// then the greatest index, has the most up-to-date log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastEntry {
    /// The entry's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// Another node that would serve beside this one after a takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rival {
    /// The node with this id leads the cluster, which still works.
    Leader(u64),
    /// The member with this id has already taken over.
    Successor(u64),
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

    /// Returns the time of the last write in the node's log, in ms since the Unix epoch, or `None` if there is no write.
    ///
    /// # Errors
    /// As [`Self::last_entry`].
    pub async fn last_write_ms(&self) -> io::Result<Option<u64>> {
        let (last, _) = self.read_last_id_and_metadata().await?;
        let machine = Machine::load(&*self.state)?;
        let first_unapplied = self.state.position().index.map_or(0, |index| index + 1);
        let mut raft_log = Log::new(self.log.clone());
        let mut steady_ms = machine.steady_ms();
        for index in (first_unapplied..=last.index).rev() {
            let entry = raft_log.try_get_log_entries(index..=index).await?.pop();
            if let Some(EntryPayload::Normal(batch)) = entry.map(|entry| entry.payload) {
                steady_ms = Batch::decode(&batch.bytes, VERSION_MAX)?.at_ms;
                break;
            }
        }
        Ok((steady_ms > SteadyMs::ZERO).then(|| machine.clock().to_unix_ms(steady_ms)))
    }

    /// Asks the other members whether the cluster still works, or whether one of them has taken over.
    ///
    /// # Errors
    /// As [`Self::last_entry`].
    pub async fn find_rival(
        &self,
        settings: &RaftSettings,
        dial: Arc<dyn Dial>,
    ) -> io::Result<Option<Rival>> {
        let (last, metadata) = self.read_last_id_and_metadata().await?;
        let mut others = PeerProbe::new(settings, metadata.join.incarnation, dial);
        // The first round may reveal a leader that has joined since this node stopped.
        for _ in 0..2 {
            if let Some(leader) = others.find_confirmed_leader().await {
                return Ok(Some(Rival::Leader(leader)));
            }
        }
        // A stolen node must not prevent a takeover once it is removed or overruled.
        let membership = self.read_newest_membership(last).await?;
        let overruled = ReplacedMarker::new(&settings.dir).read_overruled();
        let is_trusted = |id: &u64| membership.get_node(id).is_some() && !overruled.contains(id);
        Ok(others.claimed_successors().into_iter().find(is_trusted).map(Rival::Successor))
    }

    /// Returns true if this node, whose id is `id`, has completed a takeover and is still the only voter.
    ///
    /// # Errors
    /// As [`Self::last_entry`].
    pub async fn is_alone_after_takeover(&self, id: u64) -> io::Result<bool> {
        let (last, metadata) = self.read_last_id_and_metadata().await?;
        let membership = self.read_newest_membership(last).await?;
        Ok(metadata.join.has_taken_over() && membership.voter_ids().eq([id]))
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
        let previous = metadata.join.incarnation.replace(Incarnation::random());
        metadata.join.replaced.extend(previous);
        if metadata.join.replaced.len() > REPLACED_INCARNATIONS_MAX {
            metadata.join.replaced.remove(0);
        }
        metadata.join.founders.clear();
        metadata.join.state = JoinState::Member;
        metadata.join.is_alone = true;
        metadata.write(&*self.log).await?;
        // Before the entry: the vote's term must not be less than an entry's.
        raft_log.save_vote(&Vote::new(term, id)).await?;
        let membership = membership_of_voters(BTreeMap::from([(id, node)]));
        let alone = Entry::new_membership(LogId::new_term_index(term, last.index + 1), membership);
        raft_log.blocking_append([alone]).await.map_err(io::Error::other)
    }

    /// Returns the membership as of the entry `last`, whether or not it is committed.
    async fn read_newest_membership(&self, last: LogId) -> io::Result<Membership> {
        let applied = read_last_applied(&*self.state)?;
        let (covered, stored) = match snapshot::newest_snapshot(&self.snapshots)?.map(|it| it.meta)
        {
            Some(meta) if meta.last_log_id > applied => (meta.last_log_id, meta.last_membership),
            _ => (applied, read_membership(&*self.state)?),
        };
        let mut raft_log = Log::new(self.log.clone());
        for index in (covered.map_or(0, |id| id.index + 1)..=last.index).rev() {
            let entry = raft_log.try_get_log_entries(index..=index).await?.pop();
            if let Some(EntryPayload::Membership(membership)) = entry.map(|entry| entry.payload) {
                return Ok(membership);
            }
        }
        Ok(stored.membership().clone())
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
