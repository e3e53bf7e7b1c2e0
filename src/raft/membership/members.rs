//! The members of the cluster, by the newest membership in this node's log, or by the settings if there is none.
//!
//! During a change there are two sets of voters, and a decision needs a majority of each (joint consensus, Ongaro's
//! dissertation, section 4.3).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use openraft::async_runtime::watch::WatchReceiver;

use tallykeep_api_types as api;
use tallykeep_runtime::background::blocking;

use super::join::JoinState;
use super::peers::Status;
use crate::node::Inner;
use crate::types::{NodeAddress, StoredMembership};

/// The file in the data folder with the members of the log, if they are not those of the configuration.
const LAST_MEMBERS: &str = "MEMBERS";

/// Whom a node can ask that has lost its log, besides the nodes of its configuration, which may be out of date. Only a
/// hint: a file that is missing or damaged names nobody.
pub(crate) fn last_members(dir: &Path) -> BTreeMap<u64, NodeAddress> {
    serde_json::from_slice(&fs::read(dir.join(LAST_MEMBERS)).unwrap_or_default())
        .unwrap_or_default()
}

/// The nodes of a cluster, and which of them vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Members {
    pub(crate) nodes: BTreeMap<u64, NodeAddress>,
    /// The set of voters. During a change, the old and the new set.
    pub(crate) voters: Vec<BTreeSet<u64>>,
}

impl Members {
    /// A cluster in which every node votes.
    pub(crate) fn all(nodes: &BTreeMap<u64, NodeAddress>) -> Self {
        Self { nodes: nodes.clone(), voters: vec![nodes.keys().copied().collect()] }
    }

    fn of(membership: &StoredMembership) -> Option<Self> {
        let nodes: BTreeMap<u64, NodeAddress> =
            membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
        let voters = membership.get_joint_config().clone();
        (!nodes.is_empty()).then_some(Self { nodes, voters })
    }

    pub(crate) fn is_voter(&self, id: u64) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Whether node `id` cannot rejoin under this id after a loss of data. With more than three voters, a candidate
    /// that no leader knows of may have the vote that the node has forgotten (decision 0011). A node that was never
    /// added cannot join either.
    pub(crate) fn forbids_rejoin(&self, id: u64) -> bool {
        !self.nodes.contains_key(&id)
            || self.voters.iter().any(|voters| voters.len() > 3 && voters.contains(&id))
    }

    /// Whether the voters are being changed.
    pub(crate) fn is_joint(&self) -> bool {
        self.voters.len() > 1
    }

    /// Whether the nodes that satisfy `is_in` include a majority of the voters, or of both sets during a change.
    pub(crate) fn has_quorum(&self, is_in: impl Fn(u64) -> bool) -> bool {
        self.voters.iter().all(|set| set.iter().filter(|id| is_in(**id)).count() > set.len() / 2)
    }
}

impl Inner {
    /// The newest membership in this node's log, committed or not.
    pub(crate) fn members(&self) -> Members {
        self.logged().unwrap_or_else(|| Members::all(&self.settings.members))
    }

    /// The nodes that this one asks for their status. Without a log it has only its settings, which may lack nodes that
    /// were added later, even the leader. So it also asks the members that other nodes report.
    pub(crate) fn status_targets(&self) -> Members {
        self.logged().unwrap_or_else(|| {
            let mut members = Members::all(&self.settings.members);
            let is_member = |status: &Status| status.join.state == JoinState::Member;
            for status in self.peers.reachable().into_values().filter(is_member) {
                for (id, node) in status.members {
                    members.nodes.entry(id).or_insert(node);
                }
            }
            members
        })
    }

    /// Writes the file that [`last_members`] reads.
    pub(crate) async fn store_members(&self, nodes: BTreeMap<u64, NodeAddress>) {
        let is_listed =
            |id: &u64| *id != self.settings.id && self.settings.members.contains_key(id);
        if nodes.len() > 1 && !nodes.keys().any(is_listed) {
            tracing::warn!(
                "this node's file lists no other member: add them to [[nodes]]. After a loss of its disk, it would \
                 not find its cluster, and might start a new one"
            );
        }
        let path = self.settings.dir.join(LAST_MEMBERS);
        if let Err(error) = blocking(move || fs::write(path, serde_json::to_vec(&nodes)?)).await {
            tracing::warn!(%error, "cannot store the list of members");
        }
    }

    /// The position of the newest membership in the log.
    pub(crate) fn membership(&self) -> api::Membership {
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        let newest = server.membership_config.log_id();
        let committed = newest == server.committed_membership_config.log_id();
        let (term, index) = newest.as_ref().map_or((0, 0), |at| (at.leader_id.term, at.index));
        api::Membership { term, index, committed }
    }

    fn logged(&self) -> Option<Members> {
        let server = self.raft.server_metrics();
        let membership = server.borrow_watched().membership_config.clone();
        Members::of(&membership)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_a_majority_of_each_set_of_voters() {
        let nodes = (1..=5).map(|id| (id, NodeAddress::default())).collect();
        let with = |voters: &[&[u64]]| Members {
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
            ..Members::all(&nodes)
        };
        let three = with(&[&[1, 2, 3]]);
        assert!(three.has_quorum(|id| id <= 2));
        assert!(!three.has_quorum(|id| id >= 3), "learners do not count");
        let joint = with(&[&[1, 2, 3], &[2, 3, 4, 5]]);
        assert!(joint.is_joint() && joint.is_voter(5) && joint.is_voter(1));
        assert!(joint.has_quorum(|id| [2, 3, 5].contains(&id)));
        assert!(!joint.has_quorum(|id| id <= 3), "two of four are no majority");
        assert!(!joint.has_quorum(|id| id >= 3), "nor is one of three");
        assert!(!three.forbids_rejoin(3) && !three.forbids_rejoin(4), "4 is a learner");
        assert!(three.forbids_rejoin(6), "6 was never added");
        assert!(joint.forbids_rejoin(4), "one of four voters");
        assert!(with(&[&[1]]).has_quorum(|id| id == 1));
        assert!(!with(&[&[1]]).has_quorum(|_| false));
    }
}
