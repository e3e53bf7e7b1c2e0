//! Tests that a block stops an identifier's checks and reservations, even if they bring their own limits.

use serde_json::{Value, json};

use super::billing::post;
use crate::support::{Api, Response, TestCluster, wait_until};

/// Returns the denial's reason, if any, for each way to send a check with its own limit.
async fn collect_reasons(api: &Api, identifier: &str) -> Vec<Value> {
    let config = json!({"requests": 100, "windowMs": 600_000});
    let typed = json!({"type": "api", "identifier": identifier, "config": config});
    let untyped = json!({"identifier": identifier, "config": config});
    let mut reasons = Vec::new();
    for (path, body, pointer) in [
        ("/check", typed.clone(), "/reason"),
        ("/reserve", typed.clone(), "/reason"),
        ("/check/batch", json!({"checks": [typed]}), "/results/0/reason"),
        ("/check/batch", json!({"checks": [typed], "atomic": true}), "/reason"),
        ("/reserve/batch", json!({"reservations": [typed]}), "/results/0/reason"),
        (&format!("/do/RATE_LIMITER/name/api%3A{identifier}/check"), untyped, "/reason"),
        ("/do/RATE_LIMITER/name/shared/check", typed.clone(), "/reason"),
    ] {
        let response = api.post(1, path, body.to_string()).await;
        assert!(matches!(response.status, 200 | 429), "{path}: {}", response.text());
        reasons.push(response.json().pointer(pointer).cloned().unwrap_or_default());
    }
    reasons
}

async fn assert_only_acme_is_blocked(api: &Api) {
    assert_eq!(collect_reasons(api, "acme").await, ["blocked"; 7]);
    assert_eq!(collect_reasons(api, "globex").await, [const { Value::Null }; 7]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn block_stops_checks_with_their_own_limits_with_and_without_a_policy() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let (code, stdout, stderr) = cluster.command("terms block api acme").await;
    assert!(code == Some(0) && stdout.contains("blocked"), "{stdout}{stderr}");
    assert!(stderr.contains("has no policy"), "a misspelt type must be noticeable: {stderr}");
    assert_only_acme_is_blocked(api).await;

    post(api, "/check", json!({})).await.problem(400, "no_policy");
    post(api, "/terms", json!({"plan": "pro"})).await.problem(404, "not_found");
    api.get(1, "/admin/policies/api").await.problem(404, "not_found");
    let detail = api.get(1, "/terms?type=other&identifier=acme").await.problem(404, "not_found");
    assert_eq!(detail, r#"no policy is stored for the type "other", and it has no blocks"#);
    let types = json!([{"binding": "RATE_LIMITER", "type": "api", "blocks": 1}]);
    assert_eq!(api.get_json(1, "/admin/policies").await["typesWithoutPolicy"], types);
    assert!(cluster.command_ok("terms list api").await.contains("acme"));
    assert!(cluster.command_ok("terms show api acme").await.contains("blocked"));
    assert!(!cluster.command_ok("terms show api globex").await.contains("blocked"));

    cluster.command_ok("policy put api 5/1h --revision 0").await;
    assert_only_acme_is_blocked(api).await;
    post(api, "/check", json!({})).await.assert_denied_permanently();
    cluster.command_ok("terms remove api acme --block").await;
    assert_eq!(collect_reasons(api, "acme").await, [const { Value::Null }; 7]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn block_stops_a_queued_job_whose_reservation_has_its_own_limits() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let body = json!({"config": {"requests": 2, "algorithm": "concurrency"}, "ttlMs": 1000});
    let id = post(api, "/reserve", body).await.json()["reservation"].clone();
    let path = format!("/reservations/{}", id.as_str().unwrap());
    wait_until("the reservation has expired", async || {
        let shown = api.get_json(1, &path).await;
        if shown["state"] == "expired" { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
    cluster.command_ok("terms block api acme").await;
    api.post(1, &format!("{path}/confirm"), "{}").await.assert_denied_permanently();
}

/// Addresses as logs show them, each with the identifier that the middleware counts.
const ADDRESSES: [(&str, &str); 2] =
    [("::ffff:192.0.2.4", "192.0.2.4"), ("2001:db8:4::7", "2001:db8:4:0::/64")];

async fn post_as(api: &Api, path: &str, identifier: &str, mut body: Value) -> Response {
    (body["type"], body["identifier"]) = (json!("api"), json!(identifier));
    api.post(1, path, body.to_string()).await
}

async fn is_allowed(api: &Api, identifier: &str) -> bool {
    post_as(api, "/check", identifier, json!({})).await.status == 200
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocking_and_unblocking_an_address_also_applies_to_its_network() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    cluster.command_ok("policy put api 100/1h").await;
    for (address, network) in ADDRESSES {
        // A rejected change blocks neither.
        let change = json!({"block": {}, "plan": "missing"});
        post_as(api, "/terms", address, change).await.problem(400, "unknown_plan");
        assert!(is_allowed(api, network).await);

        let (code, _, stderr) = cluster.command(&format!("terms block api {address}")).await;
        assert!(code == Some(0) && stderr.contains(network), "{stderr}");
        assert!(!is_allowed(api, address).await && !is_allowed(api, network).await);
        cluster.command_ok(&format!("terms remove api {address} --block")).await;
        assert!(is_allowed(api, address).await && is_allowed(api, network).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocking_an_address_does_not_shorten_the_block_of_its_network() {
    let cluster = TestCluster::start_single().await;
    cluster.command_ok("terms block api 2001:db8::1").await;
    cluster.command_ok("terms block api 2001:db8::2 --expires-in 10m").await;
    let path = "/terms?type=api&identifier=2001:db8:0:0::%2F64";
    assert_eq!(cluster.api().get(1, path).await.json()["block"], json!({"expiresTime": null}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reset_of_an_address_also_applies_to_its_network_unless_it_has_the_form_of_the_guide() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    cluster.command_ok("policy put api 1/1h").await;
    for (address, network) in ADDRESSES {
        assert!(is_allowed(api, network).await);
        let object = format!("api:{network}").replace(':', "%3A").replace('/', "%2F");
        let path = format!("/do/RATE_LIMITER/name/{object}/reset");
        assert_eq!(post_as(api, &path, address, json!({})).await.status, 200);
        let with_config = json!({"config": {"requests": 1, "windowMs": 1}});
        assert_eq!(
            post_as(api, "/reset", address, with_config).await.header("x-ratelimit-existed"),
            "false"
        );
        assert!(!is_allowed(api, network).await);

        assert!(is_allowed(api, address).await);
        for existed in ["true", "false"] {
            let reset = post_as(api, "/reset", address, json!({})).await;
            assert_eq!(reset.header("x-ratelimit-existed"), existed);
        }
        assert!(is_allowed(api, address).await && is_allowed(api, network).await);
    }
}
