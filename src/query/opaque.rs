//! Cursors as text for clients: a value in hexadecimal digits, with a checksum.
//!
//! A cursor contains a position but no permissions, which are checked on each request. A forged cursor therefore
//! reveals nothing extra, so cursors have a checksum against accidental changes, but no MAC.

use serde::Serialize;
use sha2::{Digest, Sha256};

use tallykeep_primitives::codec::{self, Record};
use tallykeep_primitives::error::{Code, Error};

/// Length of the trailing checksum.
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

/// Identifies the request that a cursor belongs to: 8 bytes of the SHA-256 of its description.
pub(crate) fn fingerprint(request: &impl Serialize) -> [u8; 8] {
    let bytes = codec::encode_versioned(1, request);
    *Sha256::digest(bytes).first_chunk().expect("a digest has 32 bytes")
}

/// Returns the error for a cursor that is invalid, or belongs to another request.
pub fn bad_cursor(message: &str) -> Error {
    Error::new(Code::BadCursor, message)
}
