//! Raises the log's version to the newest one that all nodes support.

use std::time::Duration;

use tokio::time::sleep;

use tallykeep_machine::{Command, Group, GroupOutcome, Outcome};
use tallykeep_raft::{Leadership, Node};

use super::leader::LeaderQueue;

/// How often the leader compares the log's version with those of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Raises the version while this node leads. Runs for ever.
pub(super) async fn run(node: Node, leader: LeaderQueue) {
    loop {
        sleep(POLL_INTERVAL).await;
        if !matches!(node.leadership(), Leadership::Local { .. }) {
            continue;
        }
        let in_force = node.progress().borrow().version;
        let Some(version) = node.common_version().filter(|common| *common > in_force) else {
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
