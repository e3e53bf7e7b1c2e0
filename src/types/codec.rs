//! Encodes stored values, log entries and frames: a version byte, and then bincode 2, little-endian, with
//! variable-length integers.
//!
//! A value of an unknown version is an error. Decoding is bounded: if a length inside a value claims far more than the
//! value's own bytes, that is an error and not an allocation.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::bounds::FRAME_BYTES_MAX;

/// The version of everything that this build writes: stored values, log entries and frames.
pub const VERSION: u8 = 3;

const CONFIG: bincode::config::Configuration = bincode::config::standard();

/// Limits on the memory that a value may claim. A value of up to `SMALL` bytes may claim `SMALL_CLAIM`, one of up to
/// `MEDIUM` bytes `MEDIUM_CLAIM`, and a larger one a whole frame. The claims are larger than the sizes, because bincode
/// counts a one-byte number as eight bytes.
const SMALL: usize = 4 * 1024;
const SMALL_CLAIM: usize = 16 * SMALL;
const MEDIUM: usize = 256 * 1024;
const MEDIUM_CLAIM: usize = 16 * MEDIUM;

/// Values up to this size are encoded on the stack.
const STACK_BYTES: usize = 256;

/// Encodes `value` after the version byte.
///
/// # Panics
/// If `value` cannot be encoded. Our own types never cause this, because all of them have a known length.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    encode_as(VERSION, value)
}

/// Encodes `value` after the version byte `version`.
///
/// # Panics
/// As [`encode`].
pub fn encode_as<T: Serialize>(version: u8, value: &T) -> Vec<u8> {
    // Most values are small. Written here first, they get as much memory as they need, and at once.
    let mut small = [version; STACK_BYTES];
    if let Ok(length) = bincode::serde::encode_into_slice(value, &mut small[1..], CONFIG) {
        return small[..=length].to_vec();
    }
    let mut bytes = Vec::with_capacity(2 * STACK_BYTES);
    bytes.push(version);
    encode_into(value, &mut bytes);
    bytes
}

/// Appends `value`, without a version byte, to `bytes`.
pub fn encode_into<T: Serialize>(value: &T, bytes: &mut Vec<u8>) {
    bincode::serde::encode_into_std_write(value, bytes, CONFIG)
        .expect("encoding our own types cannot fail");
}

/// The length of what [`encode`] returns.
pub fn encoded_len<T: Serialize>(value: &T) -> usize {
    let mut size = bincode::enc::write::SizeWriter::default();
    bincode::serde::encode_into_writer(value, &mut size, CONFIG)
        .expect("encoding our own types cannot fail");
    1 + size.bytes_written
}

/// Decodes what [`encode`] wrote.
///
/// # Errors
/// `InvalidData` if the version is not this build's, the bytes are not such a value, or bytes are left over.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    decode_as(VERSION, bytes)
}

/// Decodes what [`encode_as`] wrote with this version.
///
/// # Errors
/// As [`decode`].
pub fn decode_as<T: DeserializeOwned>(known: u8, bytes: &[u8]) -> io::Result<T> {
    let (version, body) = bytes.split_first().ok_or_else(|| invalid("empty value"))?;
    if *version != known {
        return Err(invalid(format!(
            "unsupported value version {version}: this build supports version {known}"
        )));
    }
    let decoded = if body.len() <= SMALL {
        decode_within::<T, SMALL_CLAIM>(body)
    } else {
        decode_large(body)
    };
    let (value, read) =
        decoded.map_err(|error| invalid(format!("cannot decode a value: {error}")))?;
    if read != body.len() {
        return Err(invalid(format!("{} trailing bytes after a value", body.len() - read)));
    }
    Ok(value)
}

/// Decodes a `T` and encodes it again. For the fuzz targets.
///
/// # Errors
/// As [`decode`].
pub fn recode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> io::Result<Vec<u8>> {
    Ok(encode(&decode::<T>(bytes)?))
}

/// A value, and the number of bytes that were read.
type Decoded<T> = Result<(T, usize), bincode::error::DecodeError>;

/// Decodes a value that may claim `LIMIT` bytes. bincode accepts limits only as constants.
fn decode_within<T: DeserializeOwned, const LIMIT: usize>(body: &[u8]) -> Decoded<T> {
    bincode::serde::decode_from_slice(body, CONFIG.with_limit::<LIMIT>())
}

/// Apart from the others, so that the compiler can inline the decoder of small values.
#[cold]
#[inline(never)]
fn decode_large<T: DeserializeOwned>(body: &[u8]) -> Decoded<T> {
    if body.len() <= MEDIUM {
        decode_within::<T, MEDIUM_CLAIM>(body)
    } else {
        decode_within::<T, { FRAME_BYTES_MAX }>(body)
    }
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_refuses_newer_versions_and_trailing_bytes() {
        let mut bytes = encode(&(7u64, "seven".to_owned()));
        assert_eq!(encoded_len(&(7u64, "seven")), bytes.len());
        assert_eq!(decode::<(u64, String)>(&bytes).unwrap(), (7, "seven".to_owned()));
        bytes.push(0);
        assert!(decode::<(u64, String)>(&bytes).is_err());
        bytes.pop();
        bytes[0] = VERSION + 1;
        assert!(decode::<(u64, String)>(&bytes).unwrap_err().to_string().contains("version 3"));
        assert!(decode::<u64>(&[]).is_err());
    }

    #[test]
    fn a_claimed_length_does_not_allocate() {
        // The length claims a string of 2^62 bytes.
        let mut bytes = vec![VERSION, 253];
        bytes.extend_from_slice(&(1u64 << 62).to_le_bytes());
        assert!(decode::<String>(&bytes).is_err());
    }
}
