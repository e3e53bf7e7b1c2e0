//! Raises the log's version to the newest one that all nodes support.

use std::time::Duration;

use tokio::time::sleep;

use tallykeep_machine::{Command, Group, GroupOutcome, Outcome};
use tallykeep_raft::{Leadership, Node};

use super::leader::LeaderQueue;

/// Interval at which the leader compares the cluster's command format version with the versions that the nodes support.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Raises the cluster's command format version whenever this node is the leader and all nodes support a newer version.
/// Runs until dropped.
pub(super) async fn upgrade_command_version(node: Node, leader: LeaderQueue) {
    loop {
        sleep(POLL_INTERVAL).await;
        if !matches!(node.leadership(), Leadership::Local { .. }) {
            continue;
        }
        let in_force = node.progress().borrow().version;
        let Some(version) = node.common_version_max().filter(|common| *common > in_force) else {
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
