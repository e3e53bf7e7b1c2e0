//! Tests billing through the client. During an outage, the client allows requests locally. When the cluster recovers,
//! the client must report the usage of those requests.

use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use tallykeep_client::{
    Builder, Check, Client, Cost, Fallback, FeedPage, Filter, Limit, OnExpiry, Period, Query,
    Reason,
};

use crate::fake::{FakeNode, Reply, dead_endpoint, problem};
use crate::nodes::Cluster;
use crate::unbilled::Unbilled;
use crate::wait::wait_for;

const LONG: Duration = Duration::from_secs(60);
/// A customer identifier that ends in a newline. The cluster rejects raw newlines, so a call with this identifier
/// succeeds only if the client escapes it.
const ACME: &str = "acme\n";

/// Returns the identifier's billed usage of the limits `a` and `b`, summed over all billing periods.
pub(crate) async fn read_totals(client: &Client, identifier: &str) -> [u64; 2] {
    let page = client.query_usage(&[("type", "api"), ("identifier", identifier)]).await.unwrap();
    ["a", "b"].map(|name| {
        let periods = page["periods"].as_array().unwrap().iter();
        periods.filter(|one| one["limit"] == name).map(|one| one["total"].as_u64().unwrap()).sum()
    })
}

#[tokio::test]
async fn billed_usage_equals_the_cost_of_allowed_requests_including_those_during_an_outage() {
    let cluster = Cluster::start(1).await;
    let start_ms = (UNIX_EPOCH.elapsed().unwrap().as_secs() - 3_600) * 1_000;
    let limits = ["a", "b"].map(|name| Limit {
        name: Some(name.to_owned()),
        period: Some(Period::Year),
        anchor_time_ms: Some(start_ms),
        metered: true,
        ..Limit::new(100, 0)
    });
    cluster.admin("policies/api", json!({"limits": limits})).await;
    let [local, allow] = [Fallback::Local, Fallback::Allow]
        .map(|one| cluster.builder().timeout(LONG).fallback(one).build().unwrap());

    let expires_ms = start_ms + 86_400_000;
    for _ in 0..2 {
        let grant = local.grant(ACME, "api", "pi_1", ("a", 500), Some(expires_ms)).await.unwrap();
        assert_eq!(grant["expiresTime"], expires_ms);
    }
    for (client, balance) in [(&local, 450), (&allow, 300)] {
        let decision = client.check(Check::new(ACME, "api").cost([("a", 150)])).await.unwrap();
        assert_eq!((decision.allowed, decision.balance), (true, Some(balance)));
    }
    assert_eq!(local.query_grants(&[]).await.unwrap()["grants"][0]["balance"], 300);
    let lowered = local.revoke_grant(ACME, "api", "pi_1", 400).await.unwrap();
    assert_eq!([&lowered["removed"], &lowered["balance"]], [100, 200]);
    assert_eq!(local.revoke_grant(ACME, "api", "pi_1", 0).await.unwrap()["state"], "revoked");
    local.charge(Check::new(ACME, "api").cost([("b", 7)]), Some(start_ms - 1)).await.unwrap();
    let before = local.query_usage(&[("endTime", &start_ms.to_string())]).await.unwrap();
    assert_eq!(before["periods"][0]["total"], 7);
    local.reset(ACME, "api", None).await.unwrap();
    assert!(!local.check(Check::new(ACME, "api")).await.unwrap().allowed);
    assert_eq!(read_totals(&local, ACME).await, [300, 7]);
    let refund = local.refund(ACME, "api", [("a", 230)], None).await.unwrap();
    let paid = refund.metered["a"];
    assert_eq!((paid.allowance, paid.credits, paid.overage), (30, 200, 0));
    assert_eq!((paid.expired, paid.revoked, paid.unrefunded), (0, 200, 0));
    assert_eq!(local.list_grants(ACME, "api").await.unwrap()["grants"], json!([]));
    assert_eq!(
        local.refund(ACME, "api", [("b", 2)], Some(start_ms - 1)).await.unwrap().refunded,
        2
    );
    assert_eq!(read_totals(&local, ACME).await, [70, 5]);

    let running = local
        .reserve(Check::new("s", "api").cost(9), LONG, OnExpiry::Release)
        .await
        .unwrap()
        .reservation
        .unwrap();
    cluster.signal(1, "KILL").await;
    let short_timeout_client =
        cluster.builder().timeout(std::time::Duration::from_secs(1)).build().unwrap();
    short_timeout_client
        .reservation(&running.into_id().unwrap())
        .commit(Cost::All(6))
        .await
        .unwrap_err();
    // This client has not cached the policy, so its fallback limits stand in for it.
    let local = cluster.builder().timeout(LONG).fallback_limit(limits).build().unwrap();
    for client in [&local, &allow] {
        // The first check after the kill may be sent on the dead connection. With a cost of 0, it needs no
        // cancellation.
        client.check(Check::new("other", "api").cost(0)).await.unwrap();
        let reserve = async |cost: Cost| {
            let check = Check::new("r", "api").cost(cost);
            client.reserve(check, LONG, OnExpiry::Release).await.unwrap().reservation.unwrap()
        };
        for (reserved, actual) in [
            (Cost::All(5), Cost::All(1)),
            (5.into(), [("a", 2)].into()),
            ([("a", 5), ("b", 5)].into(), 4.into()),
            ([("a", 8), ("b", 5)].into(), [("b", 9)].into()),
            ([("a", 1)].into(), 3.into()),
            ([("a", 1)].into(), [("b", 1)].into()),
        ] {
            reserve(reserved).await.commit(actual).await.unwrap();
        }
        // The second reservation fits only if the failure of the first has freed its cost.
        drop(reserve(60.into()).await);
        reserve(60.into()).await.record([("a", 1)]);
        reserve(3.into()).await.release().await.unwrap();
        // A reservation that cannot be queued is released, or the next one would not fit.
        for _ in 0..2 {
            assert!(reserve(60.into()).await.into_id().unwrap_err().is_outage());
        }

        // The limits `a` and `b` are reserved with different costs, so committing one number for both is ambiguous.
        let uneven = || reserve([("a", 5), ("b", 0)].into());
        let error = uneven().await.commit(Cost::All(4)).await.unwrap_err();
        assert_eq!((error.status(), error.code()), (Some(400), Some("invalid_field")));
        uneven().await.commit(None).await.unwrap();

        // Dropping a reservation must bill the cost passed to `record`, even on a thread without a Tokio runtime.
        let checks =
            [("x", "a"), ("y", "b")].map(|(one, name)| Check::new(one, "api").cost([(name, 9)]));
        let reserved = client.reserve_all(&checks, LONG, OnExpiry::Release).await.unwrap();
        let mut reservation = reserved.reservation.unwrap();
        reservation.record([("b", 2)]);
        std::thread::spawn(move || drop(reservation)).join().unwrap();
    }
    let check = async |cost: Cost| local.check(Check::new("c", "api").cost(cost)).await.unwrap();
    for index in 0..12 {
        assert_eq!(check([("a", 10)].into()).await.allowed, index < 10);
    }
    assert!(check([("b", 1)].into()).await.allowed);
    assert!(check([("a", 0), ("b", 1)].into()).await.allowed);
    local.reset("c", "api", None).await.unwrap_err();
    assert_eq!(check(0.into()).await.reason, Some(Reason::Outage));
    assert!(allow.check(Check::new("c", "api").cost(1_000)).await.unwrap().allowed);

    cluster.call("start 1").await;
    assert!(local.flush().await && allow.flush().await);
    assert_eq!(read_totals(&local, "r").await, [50, 40]);
    assert_eq!([read_totals(&local, "x").await, read_totals(&local, "y").await], [[0, 0], [0, 4]]);
    assert_eq!(read_totals(&local, "c").await, [1_100, 1_002]);
    wait_for("the commit is resent", async || short_timeout_client.flush().await).await;
    assert_eq!(read_totals(&local, "s").await, [6, 6]);
}

#[tokio::test]
async fn billing_token_can_change_the_plan_of_a_customer_and_read_the_change_in_the_usage_log() {
    let cluster = Cluster::start(1).await;
    let limit =
        json!({"name": "a", "requests": 0, "period": "year", "metered": true, "soft": true});
    cluster.admin("policies/api", json!({"limits": limit})).await;
    cluster.admin("policies/api/plans/payg", json!({"limits": {"a": {"requests": 1}}})).await;
    let url = cluster.call("run tokens create shop --scope=billing --connection-string").await;
    let billing = Builder::new(url.parse().unwrap()).timeout(LONG).log_binding("tallykeep.usage");
    let billing = billing.build().unwrap();

    let change = json!({"plan": "payg", "pendingPlan": {}});
    let terms = billing.change_terms(ACME, "api", change).await.unwrap();
    assert_eq!([&terms["limits"][0]["soft"], &terms["pendingPlan"]["atPeriodEnd"]], [true, true]);
    assert_eq!(billing.get_terms(ACME, "api").await.unwrap(), terms);
    billing.change_terms(ACME, "api", json!("payg")).await.unwrap_err();
    assert_eq!(billing.query(&Query::default()).await.unwrap().entries[0].action, "terms");
    let filter = Filter { action: Some(vec!["terms".to_owned()]), ..Filter::default() };
    let read_plans = |page: &FeedPage| -> Vec<Value> {
        let details = page.entries.iter().map(|item| item.entry.details::<Value>().unwrap());
        details.map(|details| details["after"]["plan"].clone()).collect()
    };
    let first = billing.read_feed(&filter, None, Duration::ZERO).await.unwrap();
    assert_eq!(read_plans(&first), ["payg"]);
    let (next, changed) = tokio::join!(
        billing.read_feed(&filter, Some(&first.cursor), LONG),
        billing.change_terms("other", "api", json!({"plan": "payg"})),
    );
    changed.unwrap();
    let next = next.unwrap();
    assert_eq!(read_plans(&next), ["payg"]);
    assert_ne!(next.entries[0].entry.id, first.entries[0].entry.id);

    let client = cluster.builder().timeout(LONG).build().unwrap();
    let decision = client.check(Check::new(ACME, "api").cost(2)).await.unwrap();
    assert!(decision.allowed && decision.limits[0].soft && !decision.limits[0].would_deny);
}

#[tokio::test]
async fn usage_allowed_during_an_outage_is_resent_to_the_cluster_without_double_billing() {
    let fail = |code| problem(503, code, "retry-after: 3600\r\n");
    let failures =
        Mutex::new(vec![fail("unknown_outcome"), problem(507, "insufficient_storage", "")]);
    let result = json!({"status": 200, "allowed": true, "remaining": 1, "resetTime": 1});
    let free = json!({"type": "free", "limits": [Limit::new(1, 1)]});
    let body = json!({"results": [result], "policies": [free]});
    let ok = Reply::Complete(200, String::new(), body.to_string());
    let node = FakeNode::start(move |request_index, request| {
        match (request_index, request.path.as_str()) {
            (0, _) => ok.clone(),
            (_, "/charge/batch") => failures.lock().unwrap().pop().unwrap_or(ok.clone()),
            (_, "/check/batch/cancel") => problem(404, "not_found", ""),
            _ => fail("unknown_outcome"),
        }
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).fallback(Fallback::Allow);
    let client = client.build().unwrap();
    for (identifier, type_) in [("a", "free"), ("sent", "api"), ("unsent", "api"), ("a", "free")] {
        assert!(client.check(Check::new(identifier, type_)).await.unwrap().allowed);
    }
    client.check(Check::new("config", "api").limits(Limit::new(1, 1))).await.unwrap();
    let reports = || node.requests().into_iter().filter(|one| one.path == "/charge/batch");
    wait_for("the report is sent without a flush", async || reports().count() >= 3).await;
    assert!(client.flush().await);
    let first = reports().next().unwrap();
    assert!(reports().all(|one| one.key() == first.key() && one.body == first.body));
    let charges = serde_json::from_str::<Value>(&first.body).unwrap()["charges"].take();
    let time_ms = charges[0]["time"].as_u64().unwrap();
    assert_eq!(
        charges,
        json!([{"type": "api", "identifier": "unsent", "cost": 1, "time": time_ms}])
    );
}

#[test]
fn undelivered_usage_is_logged_on_buffer_overflow_and_runtime_shutdown() {
    let unbilled = Unbilled::capture();
    let sum_lost = || -> u64 {
        unbilled.find(r#""type":"lost""#).iter().map(|one| one["cost"].as_u64().unwrap()).sum()
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = Client::builder([dead_endpoint().await]).timeout(LONG);
        let client = client.fallback(Fallback::Allow).build().unwrap();
        for index in 0..100_003 {
            client.check(Check::new(&index.to_string(), "lost")).await.unwrap();
        }
    });
    assert_eq!(sum_lost(), 3);
    drop(runtime);
    assert_eq!(sum_lost(), 100_003);
}
