//! Builds the rate limit operations and audit entries that the clients send.

use bytes::Bytes;

use tallykeep_machine::limits::reservation::ReservationRecord;
use tallykeep_machine::{
    Check, CheckAll, CheckLimits, Field, IndexedFields, Namespace, NewEntry, ObjectRef, Operation,
    Refund, RefundScope, Reserve, Reset, Settle, Settlement, ShardRef,
};
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limit, OnExpiry};
use tallykeep_query::Scope;

/// A limit that is never reached.
pub const COUNT_LIMIT: u64 = 1_000_000_000;
/// A window length that exceeds the duration of any simulation.
const LONG_MS: u64 = 24 * 60 * 60 * 1000;

pub const COUNTERS: u64 = 2;
/// Number of limiters that clients create reservations on.
pub const RESERVATION_LIMITERS: u64 = 2;
/// The cost that each reservation holds until it is committed or expires.
pub const RESERVED_COST: u64 = 3;
/// Time to live of a reservation. Most reservations are committed sooner.
const RESERVATION_TTL_MS: u64 = 4_000;
pub const LIMITERS: u64 = 6;
pub const CONTENDED_LIMITERS: u64 = 4;
/// The amount of each refund. It exceeds the limit of some limiters, so that oversized refunds are tested too.
pub const REFUND_AMOUNT: u64 = 2;

/// Returns (limit, window length in ms) for `Request::Limited { key }`.
pub fn limit_and_window(key: u64) -> (u64, u64) {
    match key {
        0 => (5, LONG_MS),
        1 => (40, LONG_MS),
        2 => (2, 3_000),
        3 => (5, 700),
        4 => (3, 150),
        _ => (1, 20_000),
    }
}

/// Returns the limit for `Request::Contended { key }`.
pub fn contended_limit(key: u64) -> u64 {
    key + 1
}

fn object(name: &str, key: u64) -> ObjectRef {
    Namespace::new("simulation-RateLimiter").object(&format!("{name}:{key}"))
}

fn check(name: &str, key: u64, requests: u64, window_ms: u64) -> Check {
    let (object, identifier) = (object(name, key), format!("client-{key}"));
    let limits = CheckLimits::Own(Limit::new(requests, window_ms).into());
    Check { object, identifier, cost: Cost::default(), limits, entry: None }
}

pub fn count_check(key: u64) -> Check {
    check("counter", key, COUNT_LIMIT, LONG_MS)
}

pub fn limited_check(key: u64) -> Check {
    let (requests, window_ms) = limit_and_window(key);
    check("limited", key, requests, window_ms)
}

pub fn contended_check(key: u64) -> Check {
    check("contended", key, contended_limit(key), LONG_MS)
}

/// Returns a check whose count expires after `window_ms`.
pub fn expiring_check(key: u64, window_ms: u64) -> Check {
    check("expiring", key, COUNT_LIMIT, window_ms)
}

pub fn reserved_check(key: u64) -> Check {
    Check { cost: Cost::new(RESERVED_COST), ..check("reserved", key, COUNT_LIMIT, LONG_MS) }
}

pub fn reserve(key: u64) -> CheckAll {
    let on_expiry = OnExpiry::Release;
    let reserve = Reserve { client: [0; 16], ttl_ms: RESERVATION_TTL_MS, on_expiry };
    CheckAll { checks: vec![reserved_check(key)], reserve: Some(reserve) }
}

/// Returns the key of the limiter that a reservation belongs to.
pub fn reservation_key(record: &ReservationRecord) -> Option<usize> {
    (0..RESERVATION_LIMITERS).position(|key| record.object == Some(reserved_check(key).object.id))
}

/// Returns the cost that clients commit for reservation `id`. The cost ranges from 0 to 4, so it can be below or above
/// [`RESERVED_COST`].
pub fn actual_cost(id: &[u8; 16]) -> u64 {
    id.iter().map(|byte| u64::from(*byte)).sum::<u64>() % 5
}

pub fn commit(id: [u8; 16]) -> Operation {
    let namespace = reserved_check(0).object.namespace;
    let settlement =
        Settlement::Commit { cost: Some(Cost::new(actual_cost(&id))), is_failed: false };
    Operation::Settle(Settle { namespace, object: None, id, settlement, author: None, entry: None })
}

pub fn reset(key: u64) -> Operation {
    let Check { object, identifier, .. } = contended_check(key);
    Operation::Reset(Reset { object, identifier, type_: None, limit: None })
}

pub fn refund(key: u64) -> Operation {
    let Check { object, identifier, .. } = contended_check(key);
    Operation::Refund(Refund {
        scope: RefundScope::All(None),
        object,
        identifier,
        amount: Cost::new(REFUND_AMOUNT),
        entry: None,
    })
}

fn audit_namespace() -> Namespace {
    Namespace::new("simulation-AuditLogger")
}

/// Returns the `action` field of the entry with this number.
pub fn action(number: u64) -> String {
    format!("action-{number}")
}

/// Extracts the entry number from an entry's body.
pub fn entry_number(body: &[u8]) -> Option<u64> {
    let body: serde_json::Value = serde_json::from_slice(body).ok()?;
    body["action"].as_str()?.strip_prefix("action-")?.parse().ok()
}

pub fn log(number: u64) -> Operation {
    let namespace = audit_namespace();
    let mut indexed = IndexedFields::default();
    indexed[Field::Type as usize] = Some("simulated".into());
    indexed[Field::Action as usize] = Some(action(number).into());
    // Make every eighth entry larger than a packet, so that MTU faults affect it.
    let text = "x".repeat(if number.is_multiple_of(8) { 2_000 } else { 0 });
    let fields = format!(
        r#""type":"simulated","action":"{}","details":{{"x":"{text}","n":{number}}}"#,
        action(number)
    );
    let shard = ShardRef::Day { key: *namespace.key() };
    Operation::Log(NewEntry { shard, indexed, fields: Bytes::from(fields) })
}

/// Returns the query scope that covers all of the clients' entries.
pub fn all_entries() -> Scope {
    Scope::Namespace(audit_namespace().id())
}
