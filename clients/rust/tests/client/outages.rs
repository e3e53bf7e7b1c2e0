//! Tests that an outage loses no usage, and that dead connections do not prolong it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tallykeep_client::{Check, Client, Cost, Fallback, Limit, OnExpiry};

use crate::cancellation::cancel;
use crate::fake::{ALLOWED, FakeNode, Reply, problem};
use crate::reservations::{LONG, accept};
use crate::unbilled::Unbilled;
use crate::wait::wait_for;

/// Returns the costs that are logged as possibly billed for `identifier`, in ascending order.
pub(crate) fn list_doubtful_costs(identifier: &str) -> Vec<u64> {
    let lines = Unbilled::capture().find("may be billed already");
    let charges = lines.iter().map(|line| &line["subject"]);
    let own = charges.filter(|charge| charge["identifier"] == identifier);
    let read = |cost: &Value| cost.get("credits").unwrap_or(cost).as_u64().unwrap();
    let mut costs: Vec<_> = own.map(|charge| read(&charge["cost"])).collect();
    costs.sort_unstable();
    costs
}

#[tokio::test]
async fn usage_in_an_outage_is_charged_later_or_only_logged_if_the_cluster_may_have_counted_it() {
    Unbilled::capture();
    for (code, logged, charged) in [("unknown_outcome", vec![4, 16], 43), ("no_leader", vec![], 63)]
    {
        let node = FakeNode::start(move |_, request| match request.path.as_str() {
            "/charge/batch" => Reply::Complete(200, String::new(), accept(request)),
            "/check/batch/cancel" => cancel(request, json!({"status": 200, "found": true})),
            _ => problem(503, code, "retry-after: 3600\r\n"),
        })
        .await;
        let builder = Client::builder([&node.endpoint]).timeout(LONG);
        let client = builder.fallback(Fallback::Allow).build().unwrap();
        let [first, second] = ["1", "2"].map(|key| client.with_idempotency_key(key).unwrap());
        let check = |cost: u64| Check::new(code, "api").cost(cost);
        let list = [check(8)];
        let (.., reserved) = tokio::try_join!(
            client.check(check(1)),
            client.check(check(2)),
            first.check(check(4)),
            client.check_all(&list),
            second.reserve(check(100), LONG, OnExpiry::Charge),
        )
        .unwrap();
        reserved.reservation.unwrap().commit(Cost::All(16)).await.unwrap();
        // The outage is known by now, so this call is never sent.
        client.check(check(32)).await.unwrap();
        assert!(client.flush().await);
        let reports = node.requests().into_iter().filter(|one| one.path == "/charge/batch");
        let charges = reports.flat_map(|one| one.items("charges"));
        assert_eq!(charges.map(|one| one["cost"].as_u64().unwrap()).sum::<u64>(), charged);
        assert_eq!(list_doubtful_costs(code), logged);
    }
}

#[test]
fn charge_in_flight_at_shutdown_is_logged_as_possibly_billed() {
    Unbilled::capture();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let node = FakeNode::start(|index, _| match index {
            0 => problem(503, "no_leader", "retry-after: 3600\r\n"),
            _ => Reply::Hang,
        })
        .await;
        let builder = Client::builder([&node.endpoint]).timeout(LONG);
        let client = builder.fallback(Fallback::Allow).build().unwrap();
        client.check(Check::new("in flight", "api").cost(7)).await.unwrap();
        wait_for("the charge is sent", async || node.requests().len() == 2).await;
    });
    drop(runtime);
    assert_eq!(list_doubtful_costs("in flight"), [7]);
}

#[tokio::test]
async fn only_one_call_times_out_after_idle_connections_are_silently_dropped() {
    for count in [1, 3] {
        let is_dropped = Arc::new(AtomicBool::new(false));
        let mut nodes = Vec::new();
        for _ in 0..count {
            let is_dropped = Arc::clone(&is_dropped);
            let node = FakeNode::start(move |_, request| {
                let body = if request.path == "/refund" { r#"{"refunded":1}"# } else { ALLOWED };
                match request.is_on_reused_connection && is_dropped.load(Ordering::SeqCst) {
                    true => Reply::Hang,
                    false => Reply::Delayed(Duration::from_millis(20), body.to_owned()),
                }
            });
            nodes.push(node.await);
        }
        let builder = Client::builder(nodes.iter().map(|node| &node.endpoint));
        let client = builder.timeout(Duration::from_secs(2)).build().unwrap();
        // Refunds are not batched, so a burst opens several connections.
        let refund = async |_| client.refund("a", "login", 1, None).await.unwrap();
        // No node claims to be the leader, so each burst goes to the next one.
        for _ in 0..count {
            join_all((0..8).map(&refund)).await;
        }
        is_dropped.store(true, Ordering::SeqCst);
        let check = Check::new("a", "login").limits(Limit::new(1, 1));
        assert!(!client.check(check).await.unwrap().counted);
        // A refund has no fallback, so it fails if it uses another dead connection.
        client.refund("a", "login", 1, None).await.unwrap();
    }
}
