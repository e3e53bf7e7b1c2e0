//! Cursors as text for clients: a value in hexadecimal digits, with a checksum.
//!
//! A cursor contains a position but no permissions, which come with each request. So a forged cursor shows nothing that
//! a request without it would not. That is why cursors have a checksum, against accidents, and no MAC.

use tallykeep_primitives::codec::{self, Record};

/// Bytes of the checksum at the end.
const CHECKSUM_BYTES: usize = 4;

/// Encodes a value as text.
pub fn to_text(value: &impl Record) -> String {
    let mut bytes = codec::encode(value);
    bytes.extend_from_slice(&crc32fast::hash(&bytes).to_be_bytes());
    hex::encode(bytes)
}

/// Decodes a text of at most `chars_max` characters. Returns `None` if it is not from [`to_text`].
pub fn from_text<T: Record>(text: &str, chars_max: usize) -> Option<T> {
    if text.len() > chars_max {
        return None;
    }
    let bytes = hex::decode(text).ok()?;
    let (value, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
    if crc32fast::hash(value).to_be_bytes() != *checksum {
        return None;
    }
    codec::decode(value).ok()
}
