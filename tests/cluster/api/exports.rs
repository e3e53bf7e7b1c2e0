//! Tests `GET /export` in JSON, NDJSON and CSV, with more entries than fit into one chunk.

use std::io::read_to_string;

use flate2::read::GzDecoder;
use reqwest::Method;
use serde_json::{Value, json};

use crate::support::{Response, TestCluster, iso};

const COUNT: usize = 2_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_contain_every_entry_in_every_format() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let entry = |number: usize| {
        let details = json!({"number": number, "text": "x".repeat(number % 300)});
        json!({"type": "many", "action": format!("a{}", number % 10), "id": number, "details": details})
    };
    let entries: Value = (0..COUNT).map(entry).collect();
    assert_eq!(api.post(1, "/log/batch", entries.to_string()).await.status, 200);

    // Fetch all entries with a single query. The response serves as the expected content of the
    // export.
    let text = api.post(1, "/query", r#"{"type":"many","limit":10000}"#).await.text();
    let page: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(page["count"], COUNT);
    assert!(page.get("cursor").is_none(), "all entries fit on one page");
    let entries = page["entries"].as_array().expect("entries");
    let mut numbers: Vec<_> = entries.iter().map(|entry| entry["clientId"].as_u64()).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq((0..COUNT as u64).map(Some)), "each entry appears once");

    assert_eq!(api.get(1, "/export?type=many").await.text(), text, "the export equals the query");
    let lines = api.get(1, "/export?format=ndjson&type=many&order=asc").await.text();
    let joined = lines.lines().rev().collect::<Vec<_>>().join(",");
    assert_eq!(format!(r#"{{"entries":[{joined}],"count":{COUNT}}}"#), text);
    assert!(lines.ends_with("}\n"));

    let csv = api.get(1, "/export?format=csv&type=many").await;
    let mut reader = csv::Reader::from_reader(&csv.body[..]);
    let rows: Vec<_> = reader.records().map(|row| row.expect("a row")).collect();
    assert_eq!(rows.len(), COUNT);
    for (row, entry) in rows.iter().zip(entries) {
        assert_eq!(Some(&row[0]), entry["id"].as_str());
        assert_eq!(row[1], iso(entry["timestamp"].as_u64().expect("a time")));
        assert_eq!(serde_json::from_str::<Value>(&row[6]).expect("JSON"), entry["details"]);
    }

    let filtered = api.get(1, "/export?type=many&action=a7").await.json();
    assert_eq!(filtered["count"], COUNT / 10);

    let request =
        api.request(Method::GET, 1, "/export?type=many").header("accept-encoding", "gzip");
    let response = Response::fetch(request).await.expect("a response");
    assert_eq!(response.header("content-encoding"), "gzip");
    assert_eq!(response.header("content-type"), "application/json");
    assert!(response.body.len() * 3 < text.len(), "{} bytes", response.body.len());
    assert_eq!(read_to_string(GzDecoder::new(&response.body[..])).expect("gzip"), text);
    assert_eq!(api.get(1, "/export?type=none").await.header("content-encoding"), "");
}
