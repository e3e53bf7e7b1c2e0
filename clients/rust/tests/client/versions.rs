//! Tests the client against clusters of other versions.

use std::time::Duration;

use serde_json::json;
use tallykeep_client::{Check, Client, ErrorKind, Limit, Reason};

use crate::fake::{FakeNode, Reply, allow, problem};
use crate::vectors;

const LONG: Duration = Duration::from_secs(60);

#[tokio::test]
async fn client_accepts_the_decisions_and_policies_of_a_newer_cluster() {
    for case in vectors::cases("newer_cluster") {
        let body = json!({
            "results": [vectors::section("newer_cluster")["denial"]],
            "policies": [{"type": "api", "limits": [case["limit"]], "future": true}],
            "future": true,
        });
        let node = FakeNode::start(move |request_index, _| match request_index {
            0 => Reply::Complete(200, String::new(), body.to_string()),
            _ => problem(507, "future_code", ""),
        })
        .await;
        let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
        let denial = client.check(Check::new("a", "api")).await.unwrap();
        assert!(denial.counted && !denial.allowed, "{case}");
        assert_eq!([denial.reason, denial.limits[0].reason], [Some(Reason::Other); 2]);

        for allowed in case["allowed"].as_array().unwrap() {
            let decision = client.check(Check::new("a", "api")).await.unwrap();
            assert!(!decision.counted && decision.allowed == *allowed, "{case}");
        }
    }
}

#[tokio::test]
async fn check_cannot_specify_an_unknown_algorithm_or_period() {
    let node = FakeNode::start(|_, _| allow()).await;
    let client = Client::builder([&node.endpoint]).build().unwrap();
    for fields in [
        json!({"requests": 1, "windowMs": 1000, "algorithm": "future"}),
        json!({"requests": 1, "period": "future"}),
    ] {
        let limit: Limit = serde_json::from_value(fields).unwrap();
        let error = client.check(Check::new("a", None).limits(limit)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Argument);
    }
}

#[tokio::test]
async fn feature_that_awaits_an_upgrade_fails_without_a_retry_or_an_outage() {
    let node = FakeNode::start(|request_index, _| match request_index {
        0 => problem(503, "not_yet_supported", ""),
        _ => allow(),
    })
    .await;
    let client = Client::builder([&node.endpoint]).timeout(LONG).build().unwrap();
    let error = client.check(Check::new("a", "api")).await.unwrap_err();
    assert_eq!((error.kind(), error.code()), (ErrorKind::Request, Some("not_yet_supported")));
    assert!(client.check(Check::new("a", "api")).await.unwrap().counted);
}
