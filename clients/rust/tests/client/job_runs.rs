//! Tests the runs of a queued job with a fake node. The scenarios test them with a cluster.

use serde_json::json;
use tallykeep_client::{Client, Fallback, Reason, ReservationError};

use crate::fake::{FakeNode, Reply, problem};
use crate::reservations::LONG;
use crate::unbilled::Unbilled;
use crate::wait::wait_for;

const ACTIVE: (u16, &str) = (200, "active");
const EXPIRED: (u16, &str) = (409, "reservation_expired");
const SETTLED: (u16, &str) = (409, "reservation_settled");
const OUTAGE: (u16, &str) = (503, "no_leader");

/// Starts a node that sends `replies` in order. Each is a status, with an error's code or a reservation's state.
async fn start(fallback: Fallback, replies: Vec<(u16, &'static str)>) -> (FakeNode, Client) {
    let node = FakeNode::start(move |index, _| match replies[index] {
        (200, state) => {
            let is_failed = state == "failed";
            let state = if is_failed { "committed" } else { state };
            let body = json!({"state": state, "failed": is_failed, "expiresInMs": 600_000});
            Reply::Complete(200, String::new(), body.to_string())
        }
        (status, code) => problem(status, code, "retry-after: 3600\r\n"),
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).fallback(fallback);
    (node, client.build().unwrap())
}

#[tokio::test]
async fn job_run_is_denied_with_a_retry_time_if_the_cluster_cannot_confirm_it_now() {
    for (fallback, replies) in [
        (Fallback::Local, vec![EXPIRED, OUTAGE]),
        (Fallback::Deny, vec![OUTAGE]),
        (Fallback::Deny, vec![EXPIRED, OUTAGE]),
        (Fallback::Allow, vec![EXPIRED, (507, "reservations_full")]),
        (Fallback::Allow, vec![SETTLED, OUTAGE]),
    ] {
        let (_node, client) = start(fallback, replies).await;
        let error = client.reservation("job").confirm().await.unwrap_err();
        let ReservationError::Denied(denial) = error else { panic!("{error}") };
        assert_eq!((denial.reason, denial.retry_after_s), (Some(Reason::Outage), Some(1)));
    }
}

#[tokio::test]
async fn confirm_fails_with_a_wrong_token_or_in_an_outage_without_a_fallback() {
    for (fallback, reply) in [(Fallback::Allow, (401, "unauthorized")), (Fallback::Fail, OUTAGE)] {
        let (_node, client) = start(fallback, vec![reply]).await;
        let result = client.reservation("job").confirm().await;
        assert!(matches!(result, Err(ReservationError::Failed(_))));
    }
}

#[tokio::test]
async fn confirm_rejects_an_unknown_reservation_id() {
    let (_node, client) = start(Fallback::Allow, vec![(404, "unknown_reservation")]).await;
    assert!(matches!(client.reservation("job").confirm().await, Err(ReservationError::Unknown)));
}

#[tokio::test]
async fn late_commit_fails_and_is_logged_unless_another_run_has_billed_the_job() {
    let unbilled = Unbilled::capture();
    for (state, is_billed) in [("committed", true), ("released", false), ("failed", false)] {
        let (_node, client) = start(Fallback::Deny, vec![ACTIVE, SETTLED, (200, state)]).await;
        let id = format!("run-{state}");
        let job_run = client.reservation(&id).confirm().await.unwrap();
        assert_eq!(job_run.commit(None).await.is_ok(), is_billed);
        assert!(client.flush().await);
        assert_eq!(unbilled.find(&id).is_empty(), is_billed);
    }
}

#[tokio::test]
async fn running_job_keeps_confirming_its_reservation_after_a_denial() {
    let replies = vec![OUTAGE, EXPIRED, (507, "reservations_full"), EXPIRED, ACTIVE];
    let (node, client) = start(Fallback::Allow, replies).await;
    let _job_run = client.reservation("job").confirm().await.unwrap();
    wait_for("the confirmation is repeated", async || node.requests().len() == 5).await;
    assert!(node.requests()[4].path.ends_with("/confirm"));
}
