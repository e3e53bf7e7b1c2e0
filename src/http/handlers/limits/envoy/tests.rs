use axum::body::to_bytes;
use axum::http::Method;
use futures_util::future::join_all;
use prost::Message;

use tallykeep_primitives::descriptor::Unit;

use super::messages::{Entry, LimitOverride};
use super::*;
use crate::tests::{header, send_request};

fn descriptor(entries: &[(&str, &str)]) -> Descriptor {
    let entry = |&(key, value): &(&str, &str)| Entry { key: key.into(), value: value.into() };
    Descriptor { entries: entries.iter().map(entry).collect(), ..Descriptor::default() }
}

/// Encodes a message as an uncompressed, length-prefixed gRPC frame.
fn grpc_frame(message: &impl Message) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).unwrap();
    [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat()
}

#[tokio::test]
async fn envoy_service_is_unavailable_without_a_leader_and_rejects_malformed_messages() {
    let path = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
    let limit =
        LimitOverride { requests_per_unit: 1, unit: Unit::Second as i32, unit_multiplier: None };
    let limited = Descriptor { limit: Some(limit), ..descriptor(&[("a", "b")]) };
    let unknown =
        Descriptor { limit: Some(LimitOverride { unit: 99, ..limit }), ..limited.clone() };
    let request =
        |descriptors| RateLimitRequest { domain: "d".into(), descriptors, ..Default::default() };
    let cases = [
        (grpc_frame(&request(vec![limited])), "14"),
        (grpc_frame(&request(vec![descriptor(&[("a", "b")])])), "14"),
        (grpc_frame(&request(vec![unknown])), "14"),
        (grpc_frame(&request(vec![descriptor(&[("a", "b"); 1000])])), "14"),
        (grpc_frame(&RateLimitRequest::default()), "3"),
        (vec![0, 0, 0, 0, 1, 0xff], "13"),
    ];
    // Send the requests concurrently to save time, because some of them block until they time out.
    let responses = cases.map(|(body, status)| async move {
        (send_request(Method::POST, path, body).await, status)
    });
    for (response, status) in join_all(responses).await {
        assert_eq!((response.status().as_u16(), header(&response, "grpc-status")), (200, status));
        assert!(to_bytes(response.into_body(), 100).await.unwrap().is_empty());
    }
}

#[test]
fn a_duration_is_rounded_up_to_seconds() {
    for (ms, rounded_ms) in [(0, 0), (1, 1000), (1000, 1000), (1001, 2000)] {
        assert_eq!(Duration::from_ms_ceil(ms).to_ms(), rounded_ms);
    }
    assert_eq!(Duration { seconds: -1, nanos: 0 }.to_ms(), 0);
}
