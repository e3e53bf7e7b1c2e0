//! Tests the audit entries that are stored together with bills, and their sums.

use serde_json::{Value, json};
use tallykeep_client::{Check, Client, CountQuery, NewEntry, OnExpiry};

use crate::nodes::Cluster;
use crate::reservations::LONG;

fn describe(call: &str) -> NewEntry {
    NewEntry::new("billing", call)
}

async fn bill(client: &Client, prefix: &str) {
    let [one, all, commit] =
        ["check", "all", "commit"].map(|call| describe(&format!("{prefix} {call}")));
    let check = |cost: u64| Check::new("acme", "api").cost(cost);
    for _ in 0..2 {
        assert!(client.check(check(1).entry(&one)).await.unwrap().allowed);
    }
    assert!(client.check_all(&[check(2).entry(&all)]).await.unwrap().allowed);
    let reserved = client.reserve(check(50), LONG, OnExpiry::Release).await.unwrap();
    let mut reservation = reserved.reservation.unwrap();
    reservation.record_entry(&commit);
    reservation.commit(Some(4.into())).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn each_bill_has_one_entry_also_after_an_outage_and_the_entries_add_up() {
    let cluster = Cluster::start(1).await;
    cluster.call("run policy put api tokens=1000/year,metered,soft").await;
    let client = cluster.builder().timeout(LONG).build().unwrap();
    bill(&client, "up").await;
    let large = describe("charge").details(&json!({"text": "x".repeat(2_000_000)}));
    client.charge(Check::new("acme", "api").cost(8).entry(&large), None).await.unwrap();
    client.refund_with_entry("acme", "api", 3, None, &describe("refund")).await.unwrap();
    cluster.signal(1, "KILL").await;
    bill(&client, "down").await;
    cluster.call("start 1").await;
    assert!(client.flush().await);

    let sum = Some("_billed.amounts.tokens".to_owned());
    let query = CountQuery { by: Some("action".to_owned()), sum, ..CountQuery::default() };
    let groups = client.count(&query).await.unwrap().groups;
    let totals = groups.iter().map(|group| {
        let call: String = serde_json::from_str(group.value.as_ref().unwrap().get()).unwrap();
        (call, json!([group.count, group.sum]))
    });
    let expected = json!({
        "up check": [2, 2], "up all": [1, 2], "up commit": [1, 4], "charge": [1, 8], "refund": [1, -3],
        "down check": [2, 2], "down all": [1, 2], "down commit": [1, 4],
    });
    assert_eq!(Value::from_iter(totals), expected);
    let usage = client.query_usage(&[("identifier", "acme")]).await.unwrap();
    assert_eq!(usage["periods"][0]["total"], 21);
}
