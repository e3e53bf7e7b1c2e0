//! Tests imports of entries that are earlier than the last one of their day.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::archive::{Archive, midnight_ms, wait_files_containing};
use crate::support::{Api, TestCluster, now_ms, wait_until};

const HOUR_MS: u64 = 3_600_000;

/// Imports entries, given by their times and ids, in one request. Returns the results.
async fn import(api: &Api, entries: &[(u64, String)]) -> Vec<Value> {
    let entries = entries.iter().map(|(at_ms, id)| {
        json!({"id": id, "timestamp": at_ms, "type": "old", "action": "a", "userId": format!("user-{}", at_ms % 7)})
    });
    let body = json!({"entries": Vec::from_iter(entries)});
    let response = api.post(1, "/admin/import?keepExpired=true", body.to_string()).await;
    response.json()["results"].as_array().expect("results").clone()
}

async fn export(api: &Api, query: &str) -> Vec<(u64, String)> {
    let all = api.get_json(1, &format!("/export?order=asc&{query}")).await;
    let entries = all["entries"].as_array().expect("an export").iter();
    entries
        .map(|it| (it["timestamp"].as_u64().unwrap(), it["id"].as_str().unwrap().to_owned()))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_imports_are_found_counted_erased_archived_and_expired() {
    let archive = Archive::new();
    let cluster = TestCluster::start_as(archive.setup(1, "")).await;
    let api = cluster.api();
    let start_ms = midnight_ms(9);
    let mut random = StdRng::seed_from_u64(1);
    let mut written = Vec::new();
    for _ in 0..6 {
        // Times and ids repeat, both within a part and between parts.
        let entries = (0..400).map(|_| {
            (
                start_ms + random.random_range(0..1200) * 60_001,
                format!("e{}", random.random_range(0..3)),
            )
        });
        let part = Vec::from_iter(BTreeSet::from_iter(entries));
        for (entry, result) in part.iter().zip(import(api, &part).await) {
            assert_eq!(result, json!({"status": 200, "imported": !written.contains(entry)}));
            written.extend((!written.contains(entry)).then(|| entry.clone()));
        }
    }
    assert!(import(api, &written[..900]).await.iter().all(|result| result["imported"] == false));
    assert_eq!(export(api, "type=old").await, written);

    let (from_ms, to_ms) = (written[100].0, written[300].0);
    let selected =
        Vec::from_iter(written.iter().filter(|it| (from_ms..=to_ms).contains(&it.0)).cloned());
    let range = format!("startTime={from_ms}&endTime={to_ms}");
    assert_eq!(export(api, &range).await, selected);
    let counts = cluster
        .command_ok(&format!("count --since {from_ms} --until {to_ms} --interval 1h --json"))
        .await;
    let counts: Value = serde_json::from_str(&counts).unwrap();
    assert_eq!(counts["total"], selected.len());
    for count in counts["counts"].as_array().unwrap() {
        let in_hour = selected.iter().filter(|it| count["time"] == it.0 / HOUR_MS * HOUR_MS);
        assert_eq!(count["count"], in_hour.count(), "{count}");
    }
    let (at_ms, id) = written.last().unwrap();
    let receipt = api.get(1, &format!("/proof?id={id}&timestamp={at_ms}")).await;
    assert_eq!(receipt.status, 200, "{}", receipt.text());

    cluster.command_ok("redact --user user-3 --reason test --yes").await;
    assert_eq!(
        export(api, "type=redacted").await.len(),
        written.iter().filter(|it| it.0 % 7 == 3).count()
    );
    cluster.command_ok("settings set --retention 3d --yes").await;
    wait_until("the entries have expired", async || match export(api, &range).await.len() {
        0 => Ok(()),
        count => Err(count.to_string()),
    })
    .await;
    assert_eq!(export(api, &format!("archive=true&{range}")).await, selected);
    wait_files_containing(&archive.directory(), "user-3", 0).await;
    archive.verify(api).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn day_takes_256_runs_between_live_entries_and_the_error_says_so() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let at_ms = wait_until("the day neither begins nor ends during the test", async || {
        let ms = now_ms() - midnight_ms(0);
        if (2000..24 * HOUR_MS - 20_000).contains(&ms) {
            Ok(midnight_ms(0))
        } else {
            Err(ms.to_string())
        }
    })
    .await;
    let log =
        async || api.post(1, "/log", json!({"type": "live", "action": "a"}).to_string()).await;
    log().await;
    // All entries of a day have the same time, so only their ids separate the runs. Today begins with a live run, and its last
    // run is kept.
    for (at_ms, runs) in [(at_ms, 254), (at_ms - HOUR_MS, 256)] {
        let entries =
            Vec::from_iter((0..=runs).rev().map(|number| (at_ms, format!("e{number:03}"))));
        for part in entries[..runs].chunks(32) {
            assert!(import(api, part).await.iter().all(|result| result["imported"] == true));
            log().await;
        }
        let results = import(api, &entries).await;
        assert!(results[..runs].iter().all(|result| result["imported"] == false));
        assert_eq!(results[runs]["code"], "import_order");
        assert!(results[runs].to_string().contains("256 sorted runs"), "{}", results[runs]);
        assert_eq!(
            export(api, &format!("startTime={at_ms}&endTime={at_ms}")).await,
            entries[..runs]
        );
    }
    assert_eq!(export(api, "type=live").await.len(), 17);
}
