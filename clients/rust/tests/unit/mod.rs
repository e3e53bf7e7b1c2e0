//! Unit tests of the client code that performs no I/O. Most cases come from `tests/data/vectors.json`.

mod counts;
#[path = "../../../../tests/support/vectors.rs"]
mod vectors;

use std::time::{Duration, SystemTime};

use serde_json::Value;
use tokio::time::Instant;

use crate::limits::blocks::{Blocks, NEVER_MS};
use crate::limits::limiter::parse_listed_limits;
use crate::limits::outage::Outage;
use crate::transport::retry_after::retry_after;
use crate::{Algorithm, Check, Error, Limit, NewEntry, Period, outside};

#[test]
fn identifiers_are_escaped_and_shortened_only_if_invalid_or_too_long() {
    for case in vectors::cases("names") {
        let Some(Value::String(text)) = vectors::value(&case["text"]) else { continue };
        let name = outside::identifier(&text);
        assert_eq!(vectors::value(&case["identifier"]).unwrap(), *name);
        assert_eq!(outside::identifier(&name), name);
    }
}

#[test]
fn oversized_audit_entry_is_truncated_to_fit_the_size_limit() {
    for case in vectors::cases("shortened_entries") {
        let Some(Value::Object(fields)) = vectors::value(&case["entry"]) else { panic!("{case}") };
        let add = |entry: NewEntry, (name, value): (&String, _)| entry.field(name, value);
        let sent = fields.iter().fold(NewEntry::new("", ""), add).to_json();
        assert!(sent.len() <= 1_000_000);
        assert!(serde_json::from_slice(&sent).ok() == vectors::value(&case["sent"]), "{case}");
    }
}

#[test]
fn limit_in_a_response_is_parsed_with_its_known_fields_and_without_unknown_ones() {
    let limit = Limit {
        requests: 1,
        window_ms: 2,
        period: Some(Period::Day),
        time_zone: Some("Asia/Tokyo".to_owned()),
        anchor_day: Some(3),
        anchor_time_ms: Some(4),
        metered: true,
        soft: true,
        algorithm: Algorithm::TokenBucket,
        burst: Some(5),
        name: Some("a".to_owned()),
    };
    let mut listed = serde_json::json!([limit]);
    listed[0]["future"] = true.into();
    assert_eq!(parse_listed_limits(listed).unwrap(), Some(vec![limit]));
}

#[test]
fn retry_after_header_is_parsed_as_seconds_or_a_date() {
    let now_ms = vectors::section("retry_after")["now_ms"].as_u64().unwrap();
    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms);
    for case in vectors::cases("retry_after") {
        let wait = case["wait_ms"].as_u64().map(Duration::from_millis);
        assert_eq!(retry_after(case["header"].as_str().unwrap(), now), wait, "{case}");
    }
}

#[test]
fn may_be_applied_classifies_error_responses_as_listed_in_vectors_json() {
    for case in vectors::cases("may_have_been_applied") {
        let status = serde_json::from_value(case["status"].clone()).unwrap();
        let error = Error::from_status("", status, case["code"].as_str().map(str::to_owned));
        assert_eq!(error.may_be_applied(), case["may_have_been_applied"], "{case}");
    }
}

#[test]
fn client_stops_assuming_an_outage_after_5_s_unless_a_recovery_probe_is_in_flight() {
    let (mut outage, start) = (Outage::default(), Instant::now());
    let at = |ms| start + Duration::from_millis(ms);
    outage.record(Some(&Error::unsent()), start, start);
    assert!(outage.current_error(at(4_999)).is_some() && outage.current_error(at(5_000)).is_none());
    assert!(outage.begin_probe(at(1_000), at(9_000)));
    assert!(
        outage.current_error(at(8_999)).is_some() && !outage.begin_probe(at(8_999), at(20_000))
    );
    outage.end_probe(at(1_000));
    assert!(!outage.begin_probe(at(1_099), at(9_099)) && outage.begin_probe(at(1_100), at(9_100)));
    outage.record(None, at(1_100), at(1_200));
    assert!(outage.current_error(at(1_200)).is_none());
}

#[test]
fn full_table_of_blocks_drops_expired_ones_first_and_keeps_the_newest() {
    let blocks = Blocks::default();
    let insert = |numbers: std::ops::Range<u32>, end_ms, now_ms| {
        numbers.for_each(|one| blocks.insert(&Check::new(&one.to_string(), "t"), end_ms, now_ms));
    };
    let has = |one: &u32| blocks.find_end_ms(&Check::new(&one.to_string(), "t"), 10).is_some();
    insert(20_000..25_000, 10, 0);
    insert(0..10_000, NEVER_MS, 10);
    assert_eq!((0..25_000).filter(has).count(), 10_000);
    insert(10_000..10_010, NEVER_MS, 10);
    assert!((0..25_000).filter(has).count() == 10_000 && has(&10_009));
}
