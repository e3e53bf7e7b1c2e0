//! The calls between nodes that the proposal pipeline makes.

use tokio::time::timeout;

use tallykeep_machine::{EncodedGroup, Group, GroupOutcome};
use tallykeep_peer::Router;
use tallykeep_primitives::bounds::REQUEST_TIMEOUT;

use super::leader::{LeaderQueue, SubmitError};
use crate::bounds::FORWARD_BYTES_MAX;

tallykeep_peer::calls! {
    /// Forwards a group of commands to the leader. The request's size is limited, because a log entry that is larger
    /// than a network frame could not be replicated.
    FORWARD = 32: Group => Result<GroupOutcome, SubmitError>, request_bytes_max(FORWARD_BYTES_MAX);
}

/// Registers the handlers of the proposal pipeline's calls.
pub fn add_routes(router: &mut Router, leader: &LeaderQueue) {
    router.register_with_decoder(
        FORWARD,
        leader,
        EncodedGroup::decode,
        async |leader, _, group| {
            // No caller waits longer than this timeout. It frees the connection's slot for other requests.
            let outcome = timeout(REQUEST_TIMEOUT, leader.submit(group)).await;
            Ok(outcome.unwrap_or(Err(SubmitError::Unknown)))
        },
    );
}
