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
use openraft::storage::RaftLogStorage;
use openraft::{Membership, RaftLogReader};
use tokio::sync::oneshot;

use common::codec;
use peer::Incarnation;
use storage::{LogStorage, StateStorage};

use super::apply::decode_applied;
use super::join::JoinState;
use super::log::Log;
use super::metadata::{self, Metadata};
use super::types::{Entry, LogId, NodeAddress, Vote};

/// The position of a node's last entry. Of several survivors, the one with the greatest term, and then the greatest
/// index, has everything that the others have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastEntry {
    /// Its term.
    pub term: u64,
    /// Its index.
    pub index: u64,
}

/// The last entry of a stopped node.
///
/// # Errors
/// If it cannot be read, or the node has no data, or has lost data and not caught up yet.
pub async fn last_entry(
    log: &Arc<dyn LogStorage>,
    state: &dyn StateStorage,
) -> io::Result<LastEntry> {
    let (last, _) = last(log, state).await?;
    Ok(LastEntry { term: last.leader_id.term, index: last.index })
}

/// Makes the stopped node `id`, which listens at `node`, the only member of a new cluster with its data. Nodes with
/// data of the old cluster are refused, because the new one has another incarnation.
///
/// # Errors
/// As [`last_entry`], or if it cannot be written.
pub async fn force_new_cluster(
    log: &Arc<dyn LogStorage>,
    state: &dyn StateStorage,
    id: u64,
    node: NodeAddress,
) -> io::Result<()> {
    let (last, mut metadata) = last(log, state).await?;
    let mut raft_log = Log::new(log.clone());
    raft_log.continue_from(decode_applied(state)?).await?;
    let vote = raft_log.read_vote().await?;
    let term = last.leader_id.term.max(vote.map_or(0, |vote| vote.leader_id.term)) + 1;
    // First, so that old nodes are refused even if a later step fails.
    metadata.join.incarnation = Some(Incarnation::random());
    metadata.join.founders.clear();
    metadata.join.state = JoinState::Member;
    metadata.join.is_alone = true;
    metadata.write(&**log).await?;
    // Before the entry: the vote's term must not be less than an entry's.
    raft_log.save_vote(&Vote::new(term, id)).await?;
    let nodes = BTreeMap::from([(id, node)]);
    let membership = Membership::new(vec![BTreeSet::from([id])], nodes);
    let alone = Entry::new_membership(
        LogId::new_term_index(term, last.index + 1),
        membership.map_err(io::Error::other)?,
    );
    let (done, synced) = oneshot::channel();
    let done = Box::new(move |result| {
        // The receiver waits below.
        let _ = done.send(result);
    });
    log.append(vec![(last.index + 1, codec::encode(&alone))], done)?;
    synced.await.map_err(io::Error::other)?
}

async fn last(
    log: &Arc<dyn LogStorage>,
    state: &dyn StateStorage,
) -> io::Result<(LogId, Metadata)> {
    let no_data = || io::Error::other("this node has no data");
    let metadata = metadata::read(&**log)?.ok_or_else(no_data)?;
    if metadata.join.state == JoinState::Rejoining {
        return Err(io::Error::other(
            "this node has lost its data before, and has not got all of it back",
        ));
    }
    let last = Log::new(log.clone()).last_after(decode_applied(state)?).await?;
    Ok((last.ok_or_else(no_data)?, metadata))
}
