//! The limiters and entries in the clients' requests.

use bytes::Bytes;

use tallykeep_machine::limits::reservation::ReservationRecord;
use tallykeep_machine::{
    Check, CheckAll, CheckLimits, Field, Namespace, NewEntry, ObjectRef, Operation, Refund,
    RefundScope, Reserve, Reset, Settle, Settlement, ShardRef, Terms, audit,
};
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Limit, OnExpiry};
use tallykeep_query::Scope;

/// A limit that is never reached.
pub const COUNT_LIMIT: u64 = 1_000_000_000;
/// No window of such a limiter ends before the simulation does.
const LONG_MS: u64 = 24 * 60 * 60 * 1000;

pub const COUNTERS: u64 = 2;
/// Limiters whose requests are reserved.
pub const RESERVERS: u64 = 2;
/// The requests of a reservation.
pub const RESERVED: u64 = 3;
/// Most reservations are committed sooner.
const RESERVED_MS: u64 = 4_000;
pub const LIMITERS: u64 = 6;
pub const CONTENDED: u64 = 4;
/// The amount of a refund, which is more than some of the limiters can count.
pub const REFUNDED: u64 = 2;

/// The limit and the window, in ms, of a limiter that is never reset. Half of the windows are long.
pub fn limited(key: u64) -> (u64, u64) {
    match key {
        0 => (5, LONG_MS),
        1 => (40, LONG_MS),
        2 => (2, 3_000),
        3 => (5, 700),
        4 => (3, 150),
        _ => (1, 20_000),
    }
}

/// The limit of a limiter that is reset and refunded.
pub fn contended(key: u64) -> u64 {
    key + 1
}

fn object(name: &str, key: u64) -> ObjectRef {
    Namespace::new("simulation-RateLimiter").object(&format!("{name}:{key}"))
}

fn check(name: &str, key: u64, requests: u64, window_ms: u64) -> Check {
    let (object, identifier) = (object(name, key), format!("client-{key}"));
    let limits = CheckLimits::Own(Limit::new(requests, window_ms).into());
    Check { object, identifier, cost: Cost::default(), limits }
}

pub fn count_check(key: u64) -> Check {
    check("counter", key, COUNT_LIMIT, LONG_MS)
}

pub fn limited_check(key: u64) -> Check {
    let (requests, window_ms) = limited(key);
    check("limited", key, requests, window_ms)
}

pub fn contended_check(key: u64) -> Check {
    check("contended", key, contended(key), LONG_MS)
}

pub fn reserved_check(key: u64) -> Check {
    Check { cost: Cost::new(RESERVED), ..check("reserved", key, COUNT_LIMIT, LONG_MS) }
}

pub fn reserve(key: u64) -> CheckAll {
    let on_expiry = OnExpiry::Release;
    let reserve = Reserve { client: [0; 16], ttl_ms: RESERVED_MS, on_expiry };
    CheckAll { checks: vec![reserved_check(key)], reserve: Some(reserve) }
}

/// The limiter of a reservation that is not settled, or of any other.
pub fn reserver(record: &ReservationRecord) -> Option<usize> {
    (0..RESERVERS).position(|key| record.object == Some(reserved_check(key).object.id))
}

/// What the requests of a reservation really cost: nothing, less than was reserved, or more.
pub fn real_cost(id: &[u8; 16]) -> u64 {
    id.iter().map(|byte| u64::from(*byte)).sum::<u64>() % 5
}

pub fn commit(id: [u8; 16]) -> Operation {
    let namespace = reserved_check(0).object.namespace;
    let settlement = Settlement::Commit { cost: Some(Cost::new(real_cost(&id))) };
    Operation::Settle(Settle { namespace, object: None, id, settlement })
}

pub fn reset(key: u64) -> Operation {
    let Check { object, identifier, .. } = contended_check(key);
    Operation::Reset(Reset { object, identifier })
}

pub fn refund(key: u64) -> Operation {
    let Check { object, identifier, .. } = contended_check(key);
    Operation::Refund(Refund {
        scope: RefundScope::All(None),
        object,
        identifier,
        amount: Cost::new(REFUNDED),
    })
}

fn audit_namespace() -> Namespace {
    Namespace::new("simulation-AuditLogger")
}

/// The `action` of an entry.
pub fn action(number: u64) -> String {
    format!("action-{number}")
}

/// The number in an entry's body.
pub fn number_in(body: &[u8]) -> Option<u64> {
    let body: serde_json::Value = serde_json::from_slice(body).ok()?;
    body["action"].as_str()?.strip_prefix("action-")?.parse().ok()
}

pub fn log(number: u64) -> Operation {
    let namespace = audit_namespace();
    let mut terms = Terms::default();
    terms[Field::Type as usize] = Some(audit::term("simulated"));
    terms[Field::Action as usize] = Some(audit::term(&action(number)));
    // Some entries need more than one packet.
    let text = "x".repeat(if number.is_multiple_of(8) { 2_000 } else { 0 });
    let members =
        format!(r#""type":"simulated","action":"{}","details":{{"x":"{text}"}}"#, action(number));
    let shard = ShardRef::Day { key: *namespace.key() };
    Operation::Log(NewEntry { shard, terms, members: Bytes::from(members) })
}

/// All entries.
pub fn all_entries() -> Scope {
    Scope::Namespace(audit_namespace().id())
}
