//! Fuzzes the parsers of JSON request bodies.

use serde_json::{Value, json};

use tallykeep::fuzzing::{self, LogEntry, ParsedImport, QueryBody};
use tallykeep_api_types::{
    self as api, Change, Check, CheckBatch, NewPlan, NewPolicy, Refund, Reset, parse_strict,
};
use tallykeep_primitives::bounds::{
    ALTERED_BYTES_MAX, BATCH_ITEMS_MAX, NAME_BYTES_MAX, QUERY_LIMIT_MAX, REQUESTS_MAX, TIME_MS_MAX,
    WINDOW_MS_MAX, WINDOW_MS_MIN,
};
use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::terms::TermsChange;
use tallykeep_query::{Filter, Order, Scalar};
use tallykeep_raft as raft;

use super::allocation::{TEXT, with_memory_limit};
use super::{Verdict, assert_client_error, cursors};

/// Passes the input to the parsers of several rate limit requests, such as check, reset and refund.
pub fn check(body: &[u8]) -> Verdict {
    if let Ok(refund) = with_memory_limit(body, TEXT, || api::parse_object::<Refund>(body)) {
        assert_eq!(api::parse_object(json!(refund).to_string().as_bytes()), Ok(refund));
    }
    if let Ok(policy) = with_memory_limit(body, TEXT, || parse_strict::<NewPolicy>(body)) {
        policy.limits.iter().for_each(assert_limit);
        assert_eq!(parse_strict(json!(policy).to_string().as_bytes()), Ok(policy));
    }
    if let Ok(plan) = with_memory_limit(body, TEXT, || parse_strict::<NewPlan>(body)) {
        assert_eq!(parse_strict(json!(plan).to_string().as_bytes()), Ok(plan));
    }
    if let Ok(change) = with_memory_limit(body, TEXT, || parse_strict::<TermsChange>(body)) {
        let mut written = omit_nulls(json!(change));
        // An empty `block` or `pendingPlan` means its defaults, but the other fields must not be empty.
        written.as_object_mut().expect("an object").retain(|name, value| {
            *value != json!([]) && (name != "overrides" || *value != json!({}))
        });
        assert_eq!(parse_strict(written.to_string().as_bytes()), Ok(change));
    }
    let (read, reset) = with_memory_limit(body, TEXT, || {
        (api::parse_object::<Check>(body), api::parse_object::<Reset>(body))
    });
    let check = match read {
        Ok(check) => check,
        Err(error) => return assert_client_error(&error, body),
    };
    assert_json(body);
    let Check { identifier, r#type, config, cost, .. } = &check;
    // Only the reset parser validates `limit`, so it may reject a body that the check parser
    // accepts. Compare the results only if both parsers succeed.
    if let Ok(reset) = &reset {
        assert_eq!(
            (&reset.identifier, &reset.r#type),
            (identifier, r#type),
            "a check and a reset must parse the same identifier and type"
        );
    }
    for name in [Some(identifier), r#type.as_ref()].into_iter().flatten() {
        assert!((1..=NAME_BYTES_MAX).contains(&name.len()));
        assert!(!name.chars().any(char::is_control), "{name:?}");
    }
    let costs = cost.iter().flat_map(|cost| cost.by_name.values().chain([&cost.requests]));
    assert!(costs.into_iter().all(|cost| *cost <= REQUESTS_MAX));
    config.iter().flat_map(|limits| limits.iter()).for_each(assert_limit);
    let written = json!({"identifier": identifier, "type": r#type, "config": config, "cost": cost});
    assert_eq!(api::parse_object(omit_nulls(written).to_string().as_bytes()), Ok(check));
    Verdict::Accepted
}

fn assert_limit(limit: &Limit) {
    assert!(limit.requests <= REQUESTS_MAX);
    assert!((WINDOW_MS_MIN..=WINDOW_MS_MAX).contains(&limit.window_ms));
    assert!(limit.burst.is_none_or(|burst| (1..=REQUESTS_MAX).contains(&burst)));
}

/// Parses the input both as a `/log` body and as an entry for `/admin/import`. If `/log` accepts
/// it, asserts that the logged entry can be imported too.
pub fn log(body: &[u8]) -> Verdict {
    if let Ok(imported) = with_memory_limit(body, TEXT, || fuzzing::parse_import(body)) {
        assert_json(&imported.body);
        assert!(imported.at_ms <= TIME_MS_MAX);
        assert_eq!(fuzzing::parse_import(&imported.body).as_ref(), Ok(&imported));
    }
    let entry = match with_memory_limit(body, TEXT, || fuzzing::parse_log_body(body)) {
        Ok(entry) => entry,
        Err(error) => {
            // An attacker must not be able to keep an entry out of the audit log. A well-formed
            // JSON object may therefore be rejected only for an invalid `type` or `action`.
            if let Ok(Value::Object(object)) = serde_json::from_slice(body) {
                let is_valid = |name: &str| object.get(name).and_then(Value::as_str) > Some("");
                assert!(!is_valid("type") || !is_valid("action"), "{error}");
            }
            return assert_client_error(&error, body);
        }
    };
    let LogEntry { members, indexed } = &entry;
    let max_bytes = 9 * body.len() / 4 + ALTERED_BYTES_MAX + 64;
    assert!(members.len() <= max_bytes, "the entry is much longer than its body");
    assert!(!members.contains(&b'\n'), "the entry contains a newline");

    // Add an id and a timestamp, as in an exported entry. Importing the result must not change a
    // single byte.
    let body = [br#"{"id":"a-1","timestamp":1700000000000,"#, &members[..], b"}"].concat();
    assert_json(&body);
    let imported = ParsedImport {
        at_ms: 1_700_000_000_000,
        indexed: indexed.clone(),
        body: body.clone().into(),
    };
    assert_eq!(fuzzing::parse_import(&body), Ok(imported));

    // Compare the fields with those that serde_json finds, if it can parse the entry. Unlike the
    // audit log, serde_json rejects numbers beyond the range of an `f64`.
    if let Ok(value) = serde_json::from_slice::<Value>(&body) {
        for (name, found) in ["type", "action", "userId", "ip"].iter().zip(indexed) {
            let text = value.get(name).and_then(Value::as_str);
            assert_eq!(text, found.as_deref(), "{name}");
            assert!(text.is_none_or(|text| text.len() <= NAME_BYTES_MAX));
            assert!(text.is_none_or(|text| !text.chars().any(char::is_control)));
        }
        assert!(value["details"].is_object());
    }
    Verdict::Accepted
}

/// Parses the body of `/query`. If it is valid, runs the query and reads all pages.
pub fn query(body: &[u8]) -> Verdict {
    // Also parse the input as a `/count` and a `/feed` body. They accept the same filters as
    // `/query`, so they need no fuzz targets of their own.
    match with_memory_limit(body, TEXT, || fuzzing::parse_count(body)) {
        Ok((filter, grouping, cursor)) => {
            super::assert_within_bounds(&filter);
            cursors::assert_count(&filter, &grouping, &cursor.unwrap_or_default());
        }
        Err(error) => _ = assert_client_error(&error, body),
    }
    match with_memory_limit(body, TEXT, || fuzzing::parse_feed(body)) {
        Ok((filter, limit)) => {
            super::assert_within_bounds(&filter);
            assert!(filter.order == Order::Asc && (1..=QUERY_LIMIT_MAX).contains(&limit));
        }
        Err(error) => _ = assert_client_error(&error, body),
    }
    let read = with_memory_limit(body, TEXT, || fuzzing::parse_query_body(body));
    let Ok(QueryBody { filter, limit, cursor }) = &read else {
        return assert_client_error(&read.expect_err("parsing failed"), body);
    };
    super::assert_within_bounds(filter);
    assert!(*limit <= QUERY_LIMIT_MAX);

    // Destructure without `..`, so that adding a field to `Filter` causes a compile error until
    // this round-trip check covers it.
    let Filter {
        start_ms,
        end_ms,
        texts,
        prefixes,
        excluded_texts,
        excluded_details: _,
        details: _,
        contains,
        ignores_case,
        matches_whole_ids: _,
        mentioned: _,
        is_confined: _,
        order,
    } = filter;
    let mut written = json!({
        "order": match order { Order::Asc => "asc", Order::Desc => "desc" },
        "limit": limit,
        "cursor": cursor,
    });
    for (name, time) in [("startTime", start_ms), ("endTime", end_ms)] {
        if let Some(time) = time {
            written[name] = json!(time);
        }
    }
    for (field, texts) in texts {
        written[field.name()] = json!(texts);
    }
    for (field, texts) in prefixes {
        written[format!("{}Prefix", field.name())] = json!(texts);
    }
    for (field, texts) in excluded_texts {
        written["exclude"][field.name()] = json!(texts);
    }
    if let Some(text) = contains {
        written["contains"] = json!(text);
        written["ignoreCase"] = json!(ignores_case);
    }
    let expected = QueryBody {
        filter: check_and_remove_details(filter),
        limit: *limit,
        cursor: cursor.clone(),
    };
    assert_eq!(fuzzing::parse_query_body(written.to_string().as_bytes()), Ok(expected));
    cursors::assert_pages(filter, *limit, cursor.as_deref());
    Verdict::Accepted
}

/// Asserts that each value in the filter's `details` survives a round trip, and returns the filter
/// without them. The values are checked separately, because parsing adds their other spellings.
pub(super) fn check_and_remove_details(filter: &Filter) -> Filter {
    for value in filter.details.values().chain(filter.excluded_details.values()).flatten() {
        assert!(Scalar::parse_spellings(value.as_json()).is_some_and(|all| all.contains(value)));
    }
    Filter { details: Default::default(), excluded_details: Default::default(), ..filter.clone() }
}

/// Removes the fields that are null, at any depth, as a client does.
fn omit_nulls(value: Value) -> Value {
    let Value::Object(fields) = value else { return value };
    let present = fields.into_iter().filter(|(_, value)| !value.is_null());
    Value::from_iter(present.map(|(name, value)| (name, omit_nulls(value))))
}

/// Parses the body of `/check/batch`. This also covers `/log/batch`, whose body differs only in a
/// field name.
pub fn batch(body: &[u8]) -> Verdict {
    // Whatever one pass accepts must also be the result of parsing each item by itself.
    if let Some(CheckBatch { checks, atomic, .. }) = api::parse_exact::<CheckBatch>(body) {
        let split: CheckBatch<api::Items<'_, Check>> = parse_strict(body).expect("a valid batch");
        assert_eq!(atomic, split.atomic);
        for (item, text) in checks.into_items().zip(&split.checks.0) {
            let text = text.get().as_bytes();
            match item {
                api::CheckItem::One(check) => assert_eq!(api::parse_object(text), Ok(check)),
                api::CheckItem::Atomic(checks) => {
                    let alone: api::AtomicItem<Vec<Check>> = api::parse_object(text).unwrap();
                    assert!(alone.atomic && alone.checks == checks);
                }
            }
        }
    }
    let batch = match with_memory_limit(body, TEXT, || {
        parse_strict::<CheckBatch<api::Items<'_, Check>>>(body)
    }) {
        Ok(batch) => batch,
        Err(error) => return assert_client_error(&error, body),
    };
    let items: Vec<&[u8]> = batch.checks.0.iter().map(|item| item.get().as_bytes()).collect();
    assert!((1..=BATCH_ITEMS_MAX).contains(&items.len()));
    // Each item must be valid JSON, and joining the items must reproduce the batch.
    items.iter().for_each(|item| assert_json(item));
    let rebuilt = [&br#"{"checks":["#[..], &items.join(&b','), b"]}"].concat();
    let rebuilt: CheckBatch<api::Items<'_, Check>> =
        parse_strict(&rebuilt).expect("the same batch");
    assert_eq!(
        rebuilt.checks.0.iter().map(|item| item.get().as_bytes()).collect::<Vec<_>>(),
        items
    );
    Verdict::Accepted
}

/// Parses the body of `/admin/members`, and validates the membership change.
pub fn members(body: &[u8]) -> Verdict {
    let change = match with_memory_limit(body, TEXT, || parse_strict::<Change>(body)) {
        Ok(change) => change,
        Err(error) => return assert_client_error(&error, body),
    };
    assert_json(body);
    assert_eq!(
        parse_strict(omit_nulls(json!(change)).to_string().as_bytes()).as_ref(),
        Ok(&change)
    );
    match raft::check_change(&change) {
        Ok(()) => Verdict::Accepted,
        Err(reason) => {
            assert!(!reason.is_empty());
            Verdict::Rejected
        }
    }
}

/// Asserts that serde_json, too, accepts the text as JSON.
fn assert_json(text: &[u8]) {
    let read = serde_json::from_slice::<serde::de::IgnoredAny>(text);
    assert!(read.is_ok(), "invalid JSON was accepted: {}", String::from_utf8_lossy(text));
}
