//! The peer RPC that reports where redacted texts may remain outside a node's data directory.

use tallykeep_api_types::Erasure;
use tallykeep_archive::Failure;
use tallykeep_raft::Node;

use super::api::Monitored;

tallykeep_peer::calls! {
    /// Requests the peer's scheduled backups and, from the leader, the errors of the archive.
    COPIES = 96: () => Erasure;
}

/// Registers the handler of [`COPIES`].
pub fn add_routes(router: &mut tallykeep_peer::Router, node: &Node, monitored: &Monitored) {
    let state = (node.clone(), monitored.clone());
    router.register(COPIES, &state, async |(node, it), _, ()| Ok(report_copies(&node, &it).await));
}

/// Returns this node's reply to [`COPIES`].
pub(crate) async fn report_copies(node: &Node, monitored: &Monitored) -> Erasure {
    let mut report = Erasure::default();
    if let Some(backups) = &monitored.backups {
        report.backups = backups.list_rotations(node).await;
    }
    if let Some(Failure { errors, attempted: Some(at) }) = &*monitored.archive_error.borrow() {
        report.archive_errors.clone_from(errors);
        report.attempt_age_ms = at.elapsed().as_millis().try_into().ok();
    }
    report
}
