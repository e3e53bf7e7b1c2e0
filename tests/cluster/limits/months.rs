//! Tests the list of each grant's credits in a calendar month. The tests of `tallykeep_query` cover the ends of months.

use serde_json::json;

use tallykeep_primitives::month::Month;

use super::billing::{check, now_ms, policy, post, with_token};
use crate::support::{Setup, TestCluster, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_reports_the_credits_of_its_first_month_by_grant() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let api = cluster.api();
    let month = wait_until("the month does not end during the test", async || {
        let now_ms = now_ms(api).await;
        let month = Month::containing(now_ms);
        if now_ms + 20_000 < month.end_ms() { Ok(month) } else { Err(now_ms.to_string()) }
    })
    .await;
    api.put(1, "/admin/policies/api", &policy(10, now_ms(api).await)).await;
    cluster.command_ok("grants create api acme tokens 30 --grant-id =promo --expires-at 90d").await;
    cluster.command_ok("grants create api acme tokens 100 --grant-id pi_1").await;
    cluster.command_ok("grants create api secret tokens 5 --grant-id pi_2").await;
    check(api, 60).await;
    post(api, "/refund", json!({"amount": {"tokens": 4}})).await;
    cluster.command_ok("grants revoke api acme --grant-id pi_1 --amount 90").await;

    let (code, table, note) =
        cluster.command(&format!("grants list api acme --month {month}")).await;
    assert_eq!(code, Some(0), "{note}");
    assert_eq!(
        table,
        "TYPE  IDENTIFIER  LIMIT   ID      OPENING  GRANTED  RETURNED  USED  EXPIRED  REVOKED  CLOSING\n\
         api   acme        tokens  =promo  0        30       0         30    0        0        0\n\
         api   acme        tokens  pi_1    0        100      4         20    0        10       74\n"
    );
    assert!(note.contains("provisional"), "{note}");

    let csv = api.get(1, &format!("/grants?month={month}&format=csv")).await.text();
    assert_eq!(cluster.command_ok(&format!("grants list --month {month} --format csv")).await, csv);
    let rows = Vec::from_iter(csv.lines());
    assert!(rows[1].contains("'=promo") && rows[1].ends_with(",true") && rows.len() == 4, "{csv}");

    let shop = with_token(api, "shop", "billing", &["api:acme"]).await;
    let page = shop.get_json(1, &format!("/grants?month={month}&limit=1")).await;
    assert_eq!((&page["provisional"], &page["grants"][1]["closing"]), (&json!(true), &json!(74)));
    assert!(page.get("cursor").is_none() && !page.to_string().contains("secret"), "{page}");

    for (month, code, reason) in [
        ("9999-12", "month_unavailable", "has not begun"),
        ("2020-01", "month_unavailable", "usage retention"),
        ("2026-13", "invalid_parameter", "such as 2026-12"),
    ] {
        let detail = api.get(1, &format!("/grants?month={month}")).await.problem(400, code);
        assert!(detail.contains(reason), "{detail}");
    }
}
