//! Tests that `POST /query` can be paginated across nodes. The unit tests of `tallykeep-query`
//! cover filters and cursors in detail.

use serde_json::{Value, json};

use crate::support::TestCluster;

fn entries(page: &Value) -> &Vec<Value> {
    let entries = page["entries"].as_array().expect("entries");
    assert_eq!(page["count"], entries.len());
    entries
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_cursor_from_one_node_returns_the_next_page_on_any_other_node() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    let empty = api.post(1, "/query", "{}").await;
    assert_eq!(empty.text(), r#"{"entries":[],"count":0}"#);
    assert_eq!(empty.header("content-type"), "application/json");

    let entry = |number: u64| json!({"type": format!("t{}", number % 3), "action": "a"});
    let batch = json!({"entries": (0..120).map(entry).collect::<Vec<_>>()});
    assert_eq!(api.post(2, "/log/batch", batch.to_string()).await.status, 200);
    let all = api.query(1, &json!({"limit": 10_000, "order": "asc"})).await;
    assert_eq!((entries(&all).len(), all.get("cursor")), (120, None));

    // By default, a page contains the 100 newest entries, newest first.
    let newest = api.query(3, &json!({})).await;
    assert!(entries(&newest).iter().eq(entries(&all).iter().rev().take(100)));

    let mut query = json!({"type": "t1", "order": "asc", "limit": 7});
    let mut paged = Vec::new();
    for node in api.ids().cycle() {
        let page = api.query(node, &query).await;
        paged.extend(entries(&page).iter().cloned());
        let Some(cursor) = page.get("cursor") else { break };
        query["cursor"] = cursor.clone();
    }
    assert!(paged.iter().eq(entries(&all).iter().filter(|entry| entry["type"] == "t1")));

    query["type"] = json!("t2");
    api.post(1, "/query", query.to_string()).await.problem(400, "bad_cursor");
}
