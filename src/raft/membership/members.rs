//! The members of the cluster, according to the newest membership in this node's log, or to the settings if there is
//! none.
//!
//! While a voter is replaced, there are two sets of voters, and a decision needs a majority of each (joint consensus,
//! Ongaro's dissertation, section 4.3).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use openraft::async_runtime::watch::WatchReceiver;

use tallykeep_api_types as api;
use tallykeep_runtime::background::blocking;

use super::join::JoinState;
use super::peers::Status;
use crate::node::Inner;
use crate::types::NodeAddress;

/// The file in the data directory that lists the log's members, if they differ from the configured members.
const LAST_MEMBERS: &str = "MEMBERS";

/// Reads the last known members from the data directory. A node that has lost its log contacts them in addition to its
/// configured peers, which may be outdated. This is only a hint: a missing or corrupt file yields no members.
pub(crate) fn read_members_file(dir: &Path) -> BTreeMap<u64, NodeAddress> {
    serde_json::from_slice(&fs::read(dir.join(LAST_MEMBERS)).unwrap_or_default())
        .unwrap_or_default()
}

/// The nodes of a cluster, and which of them vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Members {
    pub(crate) nodes: BTreeMap<u64, NodeAddress>,
    /// The set of voters. During a change, the old and the new set.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    /// The nodes that replicate the log, and never become voters.
    pub(crate) standbys: BTreeSet<u64>,
}

impl Members {
    /// Creates a membership in which all `nodes` are voters.
    pub(crate) fn all_voters(nodes: &BTreeMap<u64, NodeAddress>) -> Self {
        Self::with_standbys(nodes, &BTreeSet::new())
    }

    /// Creates a membership in which all `nodes` except the `standbys` are voters.
    pub(crate) fn with_standbys(
        nodes: &BTreeMap<u64, NodeAddress>,
        standbys: &BTreeSet<u64>,
    ) -> Self {
        let (standbys, voters) = nodes.keys().partition(|id| standbys.contains(id));
        Self { nodes: nodes.clone(), voters: vec![voters], standbys }
    }

    /// Returns the ids of the nodes that vote, or will vote once they have caught up.
    pub(crate) fn ids_except_standbys(&self) -> impl Iterator<Item = u64> {
        self.nodes.keys().copied().filter(|id| !self.standbys.contains(id))
    }

    /// Returns the description of each node for the API, ordered by id.
    pub(crate) fn describe(&self) -> impl Iterator<Item = api::Member> {
        self.nodes.iter().map(|(id, address)| api::Member {
            id: *id,
            voter: self.is_voter(*id),
            standby: self.standbys.contains(id),
            http: address.http.clone(),
            peer: address.peer.clone(),
        })
    }

    pub(crate) fn is_voter(&self, id: u64) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Returns true if node `id` cannot rejoin under the same id after a loss of data. With more than three voters, the
    /// node's lost vote may have gone to a candidate that is unknown to the leader (decision 0004). A node that was
    /// never added cannot join either.
    pub(crate) fn forbids_rejoin(&self, id: u64) -> bool {
        !self.nodes.contains_key(&id)
            || self.voters.iter().any(|voters| voters.len() > 3 && voters.contains(&id))
    }

    /// Returns true if the voters are being changed, so that there are two sets of them.
    pub(crate) fn is_joint(&self) -> bool {
        self.voters.len() > 1
    }

    /// Whether the nodes that satisfy `is_in` include a majority of the voters, or of both sets during a change.
    pub(crate) fn has_quorum(&self, is_in: impl Fn(u64) -> bool) -> bool {
        self.voters.iter().all(|set| set.iter().filter(|id| is_in(**id)).count() > set.len() / 2)
    }
}

impl Inner {
    /// Returns the newest membership in this node's log, whether or not it is committed.
    pub(crate) fn members(&self) -> Members {
        self.members_in_log().unwrap_or_else(|| Members::all_voters(&self.settings.members))
    }

    /// Returns the nodes that this node polls for their status. If the log contains no membership, these are the
    /// configured members plus the members that peers report. The configuration alone may lack nodes that were added
    /// later, including the leader.
    pub(crate) fn nodes_to_poll(&self) -> Members {
        self.members_in_log().unwrap_or_else(|| {
            let mut members = Members::all_voters(&self.settings.members);
            let is_member = |status: &Status| status.join.state == JoinState::Member;
            for status in self.peers.reachable_statuses().into_values().filter(is_member) {
                for (id, node) in status.members {
                    members.nodes.entry(id).or_insert(node);
                }
            }
            members
        })
    }

    /// Saves the list of members in the data directory, for a restart after the log is lost. See [`read_members_file`].
    pub(crate) async fn store_members(&self, nodes: BTreeMap<u64, NodeAddress>) {
        let is_listed =
            |id: &u64| *id != self.settings.id && self.settings.members.contains_key(id);
        // Without `bootstrap`, an empty node waits until a member calls it.
        if self.settings.bootstrap && nodes.len() > 1 && !nodes.keys().any(is_listed) {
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

    /// Returns the log position of the newest membership, and whether it is committed.
    pub(crate) fn membership_status(&self) -> api::Membership {
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        let newest = server.membership_config.log_id();
        let committed = newest == server.committed_membership_config.log_id();
        let (term, index) = newest.as_ref().map_or((0, 0), |at| (at.leader_id.term, at.index));
        api::Membership { term, index, committed }
    }

    pub(super) fn members_in_log(&self) -> Option<Members> {
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let nodes =
            BTreeMap::from_iter(membership.nodes().map(|(id, node)| (*id, node.address.clone())));
        let standbys = membership.nodes().filter(|(_, node)| node.is_standby);
        let standbys = standbys.map(|(id, _)| *id).collect();
        let voters = membership.get_joint_config().clone();
        (!nodes.is_empty()).then_some(Members { nodes, voters, standbys })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_during_a_membership_change_needs_a_majority_of_both_old_and_new_voters() {
        let nodes = (1..=5).map(|id| (id, NodeAddress::default())).collect();
        let with = |voters: &[&[u64]]| Members {
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
            ..Members::all_voters(&nodes)
        };
        let three = with(&[&[1, 2, 3]]);
        assert!(three.has_quorum(|id| id <= 2));
        assert!(!three.has_quorum(|id| id >= 3), "learners do not count");
        let joint = with(&[&[1, 2, 3], &[2, 3, 4, 5]]);
        assert!(joint.is_joint() && joint.is_voter(5) && joint.is_voter(1));
        assert!(joint.has_quorum(|id| [2, 3, 5].contains(&id)));
        assert!(!joint.has_quorum(|id| id <= 3), "two of four are not a majority");
        assert!(!joint.has_quorum(|id| id >= 3), "one of three is not a majority");
        assert!(!three.forbids_rejoin(3) && !three.forbids_rejoin(4), "4 is a learner");
        assert!(three.forbids_rejoin(6), "6 was never added");
        assert!(joint.forbids_rejoin(4), "one of four voters");
        assert!(with(&[&[1]]).has_quorum(|id| id == 1));
        assert!(!with(&[&[1]]).has_quorum(|_| false));
    }
}
