//! Derives an audit entry's id, timestamp and daily shard from its batch.
//!
//! This module builds the JSON of an entry once, when the entry is applied. The JSON is stored and never built again.

use core::fmt::NumBuffer;

use uuid::Uuid;

use tallykeep_primitives::duration::DAY_MS;
use tallykeep_tlog::{SALT_BYTES, Salt};

use crate::object::{Namespace, ObjectRef};

/// Builds a UUIDv7 (RFC 9562, section 6.2, method 1): `at_ms` ‖ a 26-bit counter ‖ 48 random bits. The counter,
/// `number`, numbers the entries within one millisecond, so ids sort in log order.
pub(crate) fn build_uuid_v7(at_ms: u64, counter: u32, random: [u8; 6]) -> [u8; 16] {
    let mut tail = [0; 10];
    let high = u16::try_from((counter >> 14) & 0xfff).expect("12 bits");
    let low = u16::try_from(counter & 0x3fff).expect("14 bits");
    tail[..2].copy_from_slice(&high.to_be_bytes());
    tail[2..4].copy_from_slice(&low.to_be_bytes());
    tail[4..].copy_from_slice(&random);
    *uuid::Builder::from_unix_timestamp_millis(at_ms, &tail).as_uuid().as_bytes()
}

/// Derives an entry's salt from the id in its body and the random bytes of its batch.
pub(crate) fn derive_salt(random: &[u8; SALT_BYTES], body: &[u8]) -> Salt {
    let hash = blake3::hash(&[random, entry_id(body)].concat());
    *hash.as_bytes().first_chunk().expect("32 bytes")
}

/// Returns the id at the start of an entry's body (`{"id":"…"`), or an empty slice if there is none.
pub fn entry_id(body: &[u8]) -> &[u8] {
    let text = body.strip_prefix(br#"{"id":""#).unwrap_or_default();
    &text[..text.iter().position(|byte| *byte == b'"').unwrap_or(0)]
}

/// Builds an entry's JSON: `{"id":"…","timestamp":…,` followed by the fields that the client sent.
pub(crate) fn build_body(id: [u8; 16], at_ms: u64, fields: &[u8]) -> Vec<u8> {
    let (mut id_buffer, mut time_buffer) = (Uuid::encode_buffer(), NumBuffer::new());
    let id = Uuid::from_bytes(id).hyphenated().encode_lower(&mut id_buffer).as_bytes();
    let at_ms = at_ms.format_into(&mut time_buffer).as_bytes();
    [br#"{"id":""#, id, br#"","timestamp":"#, at_ms, b",", fields, b"}"].concat()
}

/// Returns the shard of the UTC day of `at_ms` (ms since the Unix epoch), and that day in days since the Unix epoch.
pub fn daily_shard(namespace: &Namespace, at_ms: u64) -> (ObjectRef, u32) {
    let day = utc_day(at_ms);
    (namespace.object(&day_name(day)), day)
}

/// Returns the UTC day of `at_ms` (ms since the Unix epoch), in days since the Unix epoch.
pub fn utc_day(at_ms: u64) -> u32 {
    u32::try_from(at_ms / DAY_MS).unwrap_or(u32::MAX)
}

/// Returns the name of a day's shard, such as `2024-01-15`.
pub fn day_name(day: u32) -> String {
    let date = chrono::DateTime::from_timestamp_millis((u64::from(day) * DAY_MS).cast_signed());
    date.map_or_else(|| "out-of-range".to_owned(), |date| date.date_naive().to_string())
}

/// Parses the name of a daily shard into days since the Unix epoch. Returns `None` for any other name.
pub fn parse_day(name: &str) -> Option<u32> {
    let date = chrono::NaiveDate::parse_from_str(name, "%Y-%m-%d").ok()?;
    let day = u32::try_from(date.signed_duration_since(chrono::NaiveDate::default()).num_days());
    day.ok().filter(|day| day_name(*day) == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_ids_sort_in_creation_order() {
        let at_ms = 1_700_000_000_000;
        let mut ids: Vec<[u8; 16]> =
            (0..40_000).map(|number| build_uuid_v7(at_ms, number, [number as u8; 6])).collect();
        ids.push(build_uuid_v7(at_ms + 1, 0, [0; 6]));
        assert!(ids.is_sorted_by(|one, next| one < next));
        assert!(ids.iter().all(|id| Uuid::from_bytes(*id).get_version_num() == 7));
    }

    #[test]
    fn daily_shard_is_named_after_its_date() {
        assert_eq!(day_name(19_737), "2024-01-15");
        assert_eq!(day_name(0), "1970-01-01");
        assert_eq!(parse_day("2024-01-15"), Some(19_737));
        for name in ["2024-1-15", "2024-02-30", " 2024-01-15", "1969-12-31", "tenant", ""] {
            assert_eq!(parse_day(name), None, "{name:?}");
        }
    }
}
