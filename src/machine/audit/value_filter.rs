//! Value filters, which let a search for a value at a path skip the texts that do not contain it.
//!
//! A *value filter* is a Bloom filter of all pairs of a path and a scalar in one row of [`Table::Text`]. It is written and
//! deleted together with that row (`store.rs`), so it keeps no trace of an expired or redacted entry. An overflow row has
//! a filter of its own, so that packing a block need not read it.
//!
//! Filters are replicated state, and no library of Bloom filters promises a stable layout. The hash, XXH64, has a
//! specification, and a test pins the canonical text of values.
//!
//! [`Table::Text`]: crate::Table::Text

use std::io;

use foldhash::fast::RandomState;
use indexmap::IndexSet;
use twox_hash::XxHash64;

use tallykeep_primitives::altered::original_name;

use super::json::{Tokens, is_standard_field};
use super::record::{append_checksum, strip_checksum};
use crate::format::{FILTER_BITS_PER_VALUE, FILTER_BYTES_MAX, FILTER_BYTES_MIN, FILTER_PROBES};
use crate::table::corrupt;

/// The hash of the empty path.
const ROOT: u64 = 0;

/// Tests the row value of a filter against conditions, each of which lists the [hashes](hash_value) of its accepted values.
/// Returns false only if no entry meets all conditions. Also returns the number of entries that the filter omits, because
/// they have overflow rows.
///
/// # Errors
/// `Corruption` if the checksum does not match, or the value is not a filter.
pub fn probe(row: &[u8], conditions: &[Vec<u64>]) -> io::Result<(bool, u16)> {
    let parts = strip_checksum(row).ok().and_then(<[u8]>::split_last_chunk);
    let (bits, omitted) = parts.filter(|(bits, _)| !bits.is_empty()).ok_or_else(changed_error)?;
    let is_set =
        |hash: &u64| locate_bits(*hash, bits.len()).all(|(byte, mask)| bits[byte] & mask != 0);
    Ok((conditions.iter().all(|hashes| hashes.iter().any(is_set)), u16::from_be_bytes(*omitted)))
}

/// Returns the error for a filter that is missing or does not match its texts.
pub fn changed_error() -> io::Error {
    corrupt("a value filter was changed or is missing")
}

/// Returns the hash under which a filter contains a [canonical](super::json::Token::canonicalize) scalar at a path of names joined by dots.
pub fn hash_value(path: &str, json: &str) -> u64 {
    XxHash64::oneshot(extend_path(ROOT, path), json.as_bytes())
}

/// Returns the row value of the filter of these bodies: its bits, the number of empty bodies, and a checksum.
pub(super) fn build<'a>(bodies: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut hashes = IndexSet::<u64, RandomState>::default();
    let mut overflow_entries = 0u16;
    let mut parents = Vec::new();
    for body in bodies {
        overflow_entries += u16::from(body.is_empty());
        let mut path = ROOT;
        let mut is_standard = false;
        parents.clear();
        let mut tokens = Tokens(str::from_utf8(body).unwrap_or_default());
        while let Some(token) = tokens.next() {
            match token.json {
                _ if token.is_name => {
                    let name = token.decode_string().unwrap_or_default();
                    is_standard = parents.len() == 1 && is_standard_field(&name);
                    // The scalar of a standard field is omitted, and needs no path.
                    if !is_standard || tokens.0.starts_with(['{', '[']) {
                        path = extend_path(*parents.last().unwrap_or(&ROOT), &name);
                    }
                }
                "{" => parents.push(path),
                "}" => path = parents.pop().unwrap_or(ROOT),
                "[" | "]" => {}
                _ if !is_standard && let Some(json) = token.canonicalize() => {
                    hashes.insert(XxHash64::oneshot(path, json.as_bytes()));
                }
                _ => {}
            }
        }
    }
    let size = (hashes.len() * FILTER_BITS_PER_VALUE / 8).clamp(FILTER_BYTES_MIN, FILTER_BYTES_MAX);
    let mut row = vec![0; size];
    for hash in hashes {
        locate_bits(hash, size).for_each(|(byte, mask)| row[byte] |= mask);
    }
    row.extend(overflow_entries.to_be_bytes());
    append_checksum(row)
}

/// Returns the hash of a path after appending `names`, which are joined by dots. A search finds a path both in `details`
/// and at the top of an entry, so a leading `details` does not change the hash. It also finds a renamed field by its
/// original name, so both names have the same hash.
fn extend_path(path: u64, names: &str) -> u64 {
    names.split('.').fold(path, |path, name| match (path, original_name(name, path == ROOT)) {
        (ROOT, "details") => ROOT,
        (_, name) => XxHash64::oneshot(path, name.as_bytes()),
    })
}

/// Returns the byte and the mask of each bit that a hash sets in a filter of `size` bytes.
fn locate_bits(mut hash: u64, size: usize) -> impl Iterator<Item = (usize, u8)> {
    (0..FILTER_PROBES).map(move |_| {
        // A step of Knuth's linear congruential generator, whose high bits are scaled to the filter without a division.
        hash = hash.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let bit = ((hash >> 32) * size as u64 * 8) >> 32;
        ((bit / 8) as usize, 1 << (bit % 8))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Value filters are Bloom filters that let queries skip entries, and they are stored on disk.
    /// If a later release set different bits for a value, its queries would miss existing entries.
    #[test]
    fn search_filter_built_from_a_fixed_entry_encodes_to_the_recorded_bytes() {
        let body = r#"{"id":"a","details":{"a":[1e23,1e-7,5e-324,2.98023223876953125e-8],"s":"\u00e9\u007f\u001f\b\f\n\/\u2028","b":{"c":true}}}"#;
        let expected = "004010802000380008004aa02100000040100020000000600000001200010000\
            20200208008002000200019000000000000800009080408c01000010001000040001c84f4aef";
        assert_eq!(hex::encode(build([body.as_bytes(), b""])), expected);
    }

    #[test]
    fn value_filter_has_few_false_positives_and_no_false_negatives() {
        let build = |count: usize| {
            let values = Vec::from_iter((0..count).map(|value| value.to_string()));
            build([format!(r#"{{"a":[{}]}}"#, values.join(",")).as_bytes()])
        };
        let count_passing = |row: &[u8], values: std::ops::Range<usize>| {
            let conditions = values.map(|value| [vec![hash_value("a", &value.to_string())]]);
            conditions.filter(|it| probe(row, it).unwrap().0).count()
        };
        assert!(count_passing(&build(500), 500..20_500) < 100);
        let full = build(50_000);
        assert_eq!((full.len(), count_passing(&full, 0..50_000)), (FILTER_BYTES_MAX + 6, 50_000));
    }
}
