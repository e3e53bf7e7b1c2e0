//! Tests that one token cannot starve another.

use futures_util::future::join_all;
use serde_json::json;

use super::billing::with_token;
use crate::support::{Setup, TestCluster};

const BATCHES_IN_FLIGHT: u64 = 24;
const BATCH_ITEMS: u64 = 600;

/// Both tokens use one counter, so its value shows how many batches were applied while a check waited.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_overtakes_the_waiting_batches_of_another_token() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let site = with_token(cluster.api(), "site", "check", &[]).await;
    let shop = with_token(cluster.api(), "shop", "check", &[]).await;
    let check =
        json!({"identifier": "a", "config": {"requests": 1_000_000_000, "windowMs": 3_600_000}});
    let batch = json!({"checks": vec![&check; BATCH_ITEMS as usize]}).to_string();

    let flood = join_all((0..BATCHES_IN_FLIGHT).map(|_| async {
        loop {
            site.post(1, "/check/batch", batch.clone()).await;
        }
    }));
    let read_remaining = async || {
        let response = shop.post(1, "/check", check.to_string()).await;
        response.json()["remaining"].as_u64().expect("a decision")
    };
    let count_checks = async {
        let first = read_remaining().await;
        let mut checks = 0;
        loop {
            // The first round of batches is not counted, because they are still arriving.
            match (first - read_remaining().await) / (BATCHES_IN_FLIGHT * BATCH_ITEMS) {
                0 => {}
                1..=4 => checks += 1,
                _ => break checks,
            }
        }
    };
    // In the order of arrival, one check would be decided in each of the four rounds.
    tokio::select! {
        _ = flood => unreachable!("the flood does not end"),
        checks = count_checks => assert!(checks >= 10, "only {checks} checks were decided"),
    }
}
