//! Raises the log's version to the newest one that all nodes support.

use std::time::Duration;

use tokio::time::sleep;

use tallykeep_machine::{Command, Group, GroupOutcome, Outcome, VERSION_SERVED_MIN};
use tallykeep_raft::{Leadership, Node};

use super::leader::LeaderQueue;

/// Interval at which the leader compares the cluster's command format version with the versions that the nodes support.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Raises the cluster's command format version whenever this node is the leader and all nodes support a newer version.
/// A majority suffices for [`VERSION_SERVED_MIN`]. Runs until dropped.
pub(super) async fn upgrade_command_version(node: Node, leader: LeaderQueue) {
    loop {
        sleep(POLL_INTERVAL).await;
        if !matches!(node.leadership(), Leadership::Local { .. }) {
            continue;
        }
        let in_force = node.progress().borrow().version;
        // No node serves below this version, so waiting for a member that is down would stop the cluster.
        let served_min = || node.majority_supports_served_version().then_some(VERSION_SERVED_MIN);
        let supported = node.common_version_max().or_else(served_min);
        let Some(version) = supported.filter(|supported| *supported > in_force) else {
            continue;
        };
        // A failure is retried after the next comparison.
        let raised = leader.submit(Group::outside_session(vec![Command::Raise { version }])).await;
        if let Ok(GroupOutcome::Done(outcomes)) = raised
            && let [Outcome::Raised { version }] = outcomes[..]
        {
            tracing::info!(version, "cluster version raised");
        }
    }
}
