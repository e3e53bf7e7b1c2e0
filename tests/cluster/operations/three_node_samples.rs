//! Tests that this build continues the business of a three-node cluster that an earlier release has left: its caps, its blocks
//! without a policy, and its open reservations. See `tests/data/formats/README.md`.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::exchanges::Exchange;
use super::formats::{Responses, current_release, find_releases, pack, unpack};
use crate::support::{Api, Setup, TestCluster, now_ms, wait_until};

const SAMPLE: &str = "three-nodes";
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// A limiter whose name does not contain the type of its requests.
const JOBS: &str = "/do/RATE_LIMITER/name/jobs";

/// Returns the setup of a sample's nodes. Samples before 0.7.0 have no settings of their own.
fn setup(sample: &Path) -> Setup {
    let settings = fs::read_to_string(sample.join("settings.toml")).unwrap_or_default();
    Setup { tokens: true, settings, ..Setup::default() }
}

async fn send(api: &Api, request: &str, body: Value) -> Value {
    Exchange::new(request, body).send(api, 1).await
}

fn build_check(type_: &str, identifier: &str, cost: u64) -> Value {
    json!({"type": type_, "identifier": identifier, "cost": cost})
}

#[tokio::test]
async fn three_nodes_of_each_release_keep_their_caps_blocks_and_reservations() {
    let this_build = tempfile::tempdir().unwrap();
    write_sample_to(this_build.path()).await;
    for release in find_releases(SAMPLE).into_iter().chain([this_build.path().into()]) {
        let sample = release.join(SAMPLE);
        let mut cluster = TestCluster::prepare(setup(&sample));
        for id in cluster.ids() {
            unpack(&sample.join(format!("data{id}.tar.gz")), cluster.dir());
        }
        Responses::assert_repeated(&mut cluster, &sample.join("recorded.json")).await;
        let api = cluster.api();
        assert!(!api.has_finding(1, "retention_disputed").await, "the files stay overruled");
        let ids = fs::read(sample.join("reservations.json")).unwrap();
        let [open, expired, slot]: [String; 3] = serde_json::from_slice(&ids).unwrap();

        // The allowance of 100 and the cap of 50 are used up by a check of 30, and reservations of 70 and 50.
        let confirmed =
            send(api, &format!("POST /reservations/{expired}/confirm"), json!({})).await;
        assert_eq!(confirmed["state"], "open");
        let denial = send(api, "POST /check", build_check("models", "acme", 1)).await;
        assert_eq!(denial["reason"], "open_reservations");
        for path in [open, expired].map(|id| format!("/reservations/{id}")) {
            send(api, &format!("POST {path}/commit"), json!({})).await;
        }
        send(api, &format!("POST {JOBS}/reservations/{slot}/commit"), json!({})).await;
        let usage = api.get_json(2, "/usage?type=models&identifier=acme").await;
        let period = &usage["periods"][0];
        assert_eq!([&period["total"], &period["overage"]], [150, 50], "{usage}");
        cluster.assert_equal_state().await;
    }
}

#[tokio::test]
#[ignore = "writes tests/data/formats"]
async fn write_samples_of_three_nodes_for_this_release() {
    write_sample_to(&current_release()).await;
}

async fn write_sample_to(release: &Path) {
    let sample = release.join(SAMPLE);
    fs::create_dir(&sample).expect("samples are never replaced");
    // A demand stays overruled only while a file makes it, so the sample includes that line.
    fs::write(sample.join("settings.toml"), "retention = \"365d\"\n").unwrap();
    let mut cluster = TestCluster::start_as(setup(&sample)).await;
    let api = cluster.api().clone();
    cluster.command_ok("settings set --retention 30d --yes").await;

    let mut requests = store_caps(&api).await;
    requests.extend(store_blocks(&api).await);
    // A restart moves the rows so far from the Raft log into RocksDB's table files.
    cluster.terminate(3).await;
    cluster.start_node(3).await;
    let ids = store_reservations(&api).await;
    fs::write(sample.join("reservations.json"), json!(ids).to_string() + "\n").unwrap();
    requests.extend(ids.iter().map(|id| Exchange::get(&format!("/reservations/{id}"))));

    let mut exchanges = Vec::new();
    for request in requests {
        exchanges.push(request.record(&api, 1).await);
    }
    cluster.kill_all();
    Responses::write(&sample, "recorded.json", exchanges);
    for id in cluster.ids() {
        pack(&sample, cluster.dir(), &format!("data{id}"));
    }
}

/// Stores caps of a policy, of a plan and of customers. Returns the requests that show them.
async fn store_caps(api: &Api) -> Vec<Exchange> {
    let anchor_ms = now_ms() / 1000 * 1000 - DAY_MS;
    let tokens = json!({"name": "tokens", "requests": 100, "period": "month", "anchorTime": anchor_ms,
        "metered": true, "soft": true, "alertRemaining": [10]});
    let mut capped = tokens.clone();
    capped["overage"] = 20.into();
    api.put(1, "/admin/policies/models", &json!({"limits": [capped]})).await;
    let plan = json!({"limits": {"tokens": {"overage": 50}}});
    api.put(1, "/admin/policies/models/plans/pro", &plan).await;
    send(api, "POST /terms", json!({"type": "models", "identifier": "acme", "plan": "pro"})).await;

    // Only customers have caps under this policy.
    api.put(1, "/admin/policies/metering", &json!({"limits": [tokens]})).await;
    for (identifier, change) in [
        ("capped", json!({"overage": 5})),
        ("trial", json!({"requests": 200, "overage": 0, "expiresTime": anchor_ms + 9 * DAY_MS})),
    ] {
        let terms =
            json!({"type": "metering", "identifier": identifier, "overrides": {"tokens": change}});
        send(api, "POST /terms", terms).await;
    }

    let mut requests = vec![Exchange::get("/admin/policies/models")];
    for (type_, identifier, cost) in [
        ("models", "acme", 30),
        ("models", "spent", 120),
        ("metering", "capped", 105),
        ("metering", "trial", 150),
    ] {
        let spent = send(api, "POST /check", build_check(type_, identifier, cost)).await;
        assert_eq!(spent["allowed"], true);
        requests.push(Exchange::new("POST /check", build_check(type_, identifier, 0)));
        requests.push(Exchange::get(&format!("/usage?type={type_}&identifier={identifier}")));
    }
    requests
}

/// Stores blocks under a type that has no policy. Returns the requests that show them.
async fn store_blocks(api: &Api) -> Vec<Exchange> {
    let mut requests = vec![Exchange::get("/admin/policies/login/terms")];
    for (identifier, block) in
        [("mallory", json!({})), ("::ffff:192.0.2.4", json!({"expiresTime": now_ms() + DAY_MS}))]
    {
        let terms = json!({"type": "login", "identifier": identifier, "block": block});
        send(api, "POST /terms", terms).await;
        let config = json!({"requests": 5, "period": "day", "timeZone": "Europe/Berlin"});
        let check = json!({"type": "login", "identifier": identifier, "config": config});
        requests.push(Exchange::new("POST /check", check));
    }
    requests
}

/// Returns the ids of an open reservation, an expired one, and one with its own limit.
async fn store_reservations(api: &Api) -> [String; 3] {
    let reserve = async |path: &str, mut body: Value, ttl_ms: u64| {
        body["ttlMs"] = ttl_ms.into();
        let reserved = send(api, &format!("POST {path}/reserve"), body).await;
        reserved["reservation"].as_str().unwrap().to_owned()
    };
    let open = reserve("", build_check("models", "acme", 70), DAY_MS).await;
    let expired = reserve("", build_check("models", "acme", 50), DAY_MS).await;
    send(api, &format!("POST /reservations/{expired}/extend"), json!({"ttlMs": 1})).await;
    wait_until("the reservation has expired", async || {
        let state = send(api, "POST /check", build_check("models", "acme", 0)).await;
        if state["limits"][0]["held"] == 70 { Ok(()) } else { Err(state.to_string()) }
    })
    .await;
    let config = json!({"requests": 1, "algorithm": "concurrency"});
    let slot = json!({"type": "job", "identifier": "acme", "config": config});
    [open, expired, reserve(JOBS, slot, DAY_MS).await]
}
