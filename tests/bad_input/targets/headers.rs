//! Fuzzes the parser of the `Idempotency-Key` header.

use tallykeep::fuzzing;
use tallykeep_http::bounds::IDEMPOTENCY_TTL_S_MAX;
use tallykeep_primitives::bounds::IDEMPOTENCY_KEY_BYTES_MAX;

use super::allocation::{TEXT, with_memory_limit};
use super::{Verdict, assert_client_error};

/// Parses arbitrary bytes as the value of an `Idempotency-Key` header.
pub fn key(value: &[u8]) -> Verdict {
    let key = match with_memory_limit(value, TEXT, || fuzzing::idempotency_key(value)) {
        Ok(key) => key,
        Err(error) => return assert_client_error(&error, value),
    };
    assert!((1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.name.len()));
    assert!(key.name.bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{key:?}");
    assert!(key.ttl_s.is_none_or(|ttl_s| (1..=IDEMPOTENCY_TTL_S_MAX).contains(&ttl_s)));
    // The quoted form must parse to the same key.
    let escaped = key.name.replace('\\', "\\\\").replace('"', "\\\"");
    let ttl = key.ttl_s.map(|ttl_s| format!(";ttl={ttl_s}")).unwrap_or_default();
    assert_eq!(fuzzing::idempotency_key(format!("\"{escaped}\"{ttl}").as_bytes()), Ok(key));
    Verdict::Accepted
}
