//! The peer RPCs with which a handler collects what only other nodes know.

use tallykeep_api_types::Erasure;
use tallykeep_archive::Failure;
use tallykeep_machine::{NamespaceId, ObjectRef};
use tallykeep_primitives::bounds::TOP_LIMIT_MAX;
use tallykeep_propose::{CheckCounts, Denials, LimiterDenials, Proposer};
use tallykeep_raft::Node;

use super::api::Monitored;

tallykeep_peer::calls! {
    /// Requests the peer's scheduled backups and, from the leader, the errors of the archive.
    COPIES = 96: () => Erasure;
    /// Requests the denials of an identifier that the peer has yet to store.
    DENIALS = 97: String => Vec<(ObjectRef, Denials)>;
    /// Requests the peer's counts of checks, and its limiters with the most denials, optionally in one namespace.
    ACTIVITY = 98: Option<NamespaceId> => (CheckCounts, Vec<LimiterDenials>);
    /// Has the peer store its denials now. The reply is false if it cannot.
    STORE_DENIALS = 99: () => bool;
}

/// Registers the handlers of these calls.
pub fn add_routes(
    router: &mut tallykeep_peer::Router,
    node: &Node,
    proposer: &Proposer,
    monitored: &Monitored,
) {
    router.register(DENIALS, proposer, async |proposer, _, identifier: String| {
        Ok(proposer.lock_denials().find(&identifier))
    });
    router.register(ACTIVITY, proposer, async |proposer, _, namespace| {
        Ok((proposer.count_checks(), proposer.top_denied(namespace, TOP_LIMIT_MAX).1))
    });
    router.register(STORE_DENIALS, monitored, async |it, _, ()| Ok(store_denials(&it).await));
    let state = (node.clone(), monitored.clone());
    router.register(COPIES, &state, async |(node, it), _, ()| Ok(report_copies(&node, &it).await));
}

/// Returns this node's reply to [`STORE_DENIALS`].
pub(crate) async fn store_denials(monitored: &Monitored) -> bool {
    let Some(writer) = &monitored.denials else { return true };
    writer.flush().await.is_ok()
}

/// Returns this node's reply to [`COPIES`].
pub(crate) async fn report_copies(node: &Node, monitored: &Monitored) -> Erasure {
    let mut report = Erasure::default();
    if let Some(backups) = &monitored.backups {
        report.backups = backups.list_rotations(node).await;
    }
    let health = monitored.archive_health.borrow();
    if let Some(Failure { errors, attempted: Some(at) }) =
        health.failure.as_ref().or(health.unerased.as_ref())
    {
        report.archive_errors.clone_from(errors);
        report.attempt_age_ms = at.elapsed().as_millis().try_into().ok();
    }
    report
}
