//! Encodes stored values, log entries and frames: a version byte, and then bincode 2, little-endian, with
//! variable-length integers.
//!
//! A value of an unknown version is an error. Decoding is bounded: if a length inside a value claims far more than the
//! value's own bytes, that is an error and not an allocation.

use std::cmp::Ordering;
use std::io;
use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::bounds::FRAME_BYTES_MAX;
use crate::corruption::Corruption;

/// The format version of data directories and backups as a whole.
pub const DATA_FORMAT: u32 = 12;
/// The version byte of every [`Format`].
const VERSION: u8 = 1;

const CONFIG: bincode::config::Configuration = bincode::config::standard();

/// Size classes that limit the memory that decoding may allocate. A value of up to `SMALL` bytes may allocate
/// `SMALL_CLAIM` bytes, a value of up to `MEDIUM` bytes `MEDIUM_CLAIM`, and a larger value the maximum size of a
/// message between nodes. The limits exceed the sizes, because bincode counts a number that is encoded in one byte as
/// eight.
const SMALL: usize = 4 * 1024;
const SMALL_CLAIM: usize = 16 * SMALL;
const MEDIUM: usize = 256 * 1024;
const MEDIUM_CLAIM: usize = 16 * MEDIUM;

/// Values up to this size are encoded on the stack.
const STACK_BYTES: usize = 256;

/// The binary encoding of one kind of value. Its layout is determined by `T` and all types inside `T`.
pub struct Format<T> {
    name: &'static str,
    value: PhantomData<fn() -> T>,
}

// Deriving these would require `T: Copy`.
impl<T> Copy for Format<T> {}

impl<T> Clone for Format<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T: Serialize + DeserializeOwned> Format<T> {
    /// Creates the format for one kind of value. `name` identifies the format in errors.
    pub const fn new(name: &'static str) -> Self {
        Self { name, value: PhantomData }
    }

    /// Encodes `value`.
    ///
    /// # Panics
    /// See [`encode_versioned`].
    pub fn encode(&self, value: &T) -> Vec<u8> {
        encode_versioned(VERSION, value)
    }

    /// Begins the encoding of a value like [`encode_head`], after the version byte.
    pub fn encode_head(&self, empty: &T, len: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(STACK_BYTES);
        bytes.push(VERSION);
        encode_head(empty, len, &mut bytes);
        bytes
    }

    /// Decodes a value.
    ///
    /// # Errors
    /// `InvalidData` if the version is unknown, the bytes are not such a value, or bytes are left over.
    pub fn decode(&self, bytes: &[u8]) -> io::Result<T> {
        decode_versioned(VERSION, bytes)
            .map_err(|error| invalid_data(format!("cannot decode {}: {error}", self.name)))
    }

    /// Decodes a row that was read from this node's own database.
    ///
    /// # Errors
    /// [`Corruption`] if the bytes are not a value of this format. A version mismatch cannot be the cause, because a
    /// node checks the version of its database before it reads any row.
    pub fn decode_stored(&self, bytes: &[u8]) -> io::Result<T> {
        self.decode(bytes).map_err(|error| Corruption::error(error.to_string()))
    }

    /// Decodes a value and encodes it again. For the fuzz targets.
    ///
    /// # Errors
    /// See [`Self::decode`].
    pub fn recode(&self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        Ok(self.encode(&self.decode(bytes)?))
    }
}

/// A type that is always stored in the same [`Format`]. For a type from another crate, or with several formats, use a
/// `Format` constant instead.
pub trait Record: Serialize + DeserializeOwned {
    /// The type's format.
    const FORMAT: Format<Self>;
}

/// Implements [`Record`] for types, each given as `Type = format;`.
#[macro_export]
macro_rules! records {
    ($($record:ty = $format:expr;)*) => {
        $(impl $crate::codec::Record for $record {
            const FORMAT: $crate::codec::Format<Self> = $format;
        })*
    };
}

/// Encodes a record with [`Format::encode`].
pub fn encode<T: Record>(value: &T) -> Vec<u8> {
    T::FORMAT.encode(value)
}

/// Decodes a record with [`Format::decode`].
///
/// # Errors
/// See [`Format::decode`].
pub fn decode<T: Record>(bytes: &[u8]) -> io::Result<T> {
    T::FORMAT.decode(bytes)
}

/// Decodes a record from this node's own database with [`Format::decode_stored`].
///
/// # Errors
/// See [`Format::decode_stored`].
pub fn decode_stored<T: Record>(bytes: &[u8]) -> io::Result<T> {
    T::FORMAT.decode_stored(bytes)
}

/// Encodes `value` after the version byte `version`.
///
/// # Panics
/// If `value` cannot be encoded. Our own types never cause this, because all of them have a known length.
pub fn encode_versioned<T: Serialize>(version: u8, value: &T) -> Vec<u8> {
    // Most values are small. Encoding them on the stack first allows a single allocation of the exact size.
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
    bincode::serde::encode_into_writer(value, Appender(bytes), CONFIG)
        .expect("encoding our own types cannot fail");
}

/// Appends to a vector. Unlike bincode's adapter for `io::Write`, it has no errors to convert and no bytes to count.
struct Appender<'a>(&'a mut Vec<u8>);

impl bincode::enc::write::Writer for Appender<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Appends `empty`, which ends in an empty list or map, as if that had `len` items. The caller appends the items, and so can
/// copy those that are already encoded.
///
/// # Panics
/// If the encoding of `empty` does not end in a length of 0.
pub fn encode_head<T: Serialize>(empty: &T, len: usize, bytes: &mut Vec<u8>) {
    encode_into(empty, bytes);
    assert_eq!(bytes.pop(), Some(0), "the value ends in an empty list");
    encode_into(&len, bytes);
}

/// Decodes the output of [`encode_into`], or returns `None` if `bytes` are not exactly one value. Allocations are not
/// limited, so `T` must borrow all of its strings.
pub fn decode_borrowed<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    let (value, read) = bincode::serde::borrow_decode_from_slice(bytes, CONFIG).ok()?;
    (read == bytes.len()).then_some(value)
}

/// Returns the length of the output of [`encode_versioned`], without allocating it.
pub fn encoded_len<T: Serialize>(value: &T) -> usize {
    let mut size = bincode::enc::write::SizeWriter::default();
    bincode::serde::encode_into_writer(value, &mut size, CONFIG)
        .expect("encoding our own types cannot fail");
    1 + size.bytes_written
}

/// Decodes a value that [`encode_versioned`] wrote with the version `expected`.
///
/// # Errors
/// `InvalidData` if the version differs, the bytes are not a valid value, or bytes are left over.
pub fn decode_versioned<T: DeserializeOwned>(expected: u8, bytes: &[u8]) -> io::Result<T> {
    let (version, body) = bytes.split_first().ok_or_else(|| invalid_data("empty value"))?;
    if *version != expected {
        return Err(invalid_data(format!(
            "unsupported version {version}: this build supports versions up to {expected}"
        )));
    }
    let decoded = if body.len() <= SMALL {
        decode_limited::<T, SMALL_CLAIM>(body)
    } else {
        decode_large(body)
    };
    let (value, read) = decoded.map_err(|error| invalid_data(error.to_string()))?;
    if read != body.len() {
        return Err(invalid_data(format!("{} trailing bytes after a value", body.len() - read)));
    }
    Ok(value)
}

/// Checks that this build can read a data directory or a backup of format `found`. `label` names it in the error.
///
/// # Errors
/// `Unsupported`, with instructions for the operator. Such data is not corrupt, and must be left unchanged.
pub fn check_data_format(label: &str, found: u32) -> io::Result<()> {
    let advice = match found.cmp(&DATA_FORMAT) {
        Ordering::Equal => return Ok(()),
        Ordering::Greater => "upgrade this node",
        Ordering::Less => {
            "it was written by an earlier build, and was left unchanged. To keep its audit log, run \
             `tallykeep export entries.ndjson` with the old program, then `tallykeep import entries.ndjson` in a new cluster"
        }
    };
    let message = format!(
        "{label} has format {found}, but this build supports format {DATA_FORMAT}: {advice}"
    );
    Err(io::Error::new(io::ErrorKind::Unsupported, message))
}

/// A value, and the number of bytes that were read.
type Decoded<T> = Result<(T, usize), bincode::error::DecodeError>;

/// Decodes a value, allocating at most `LIMIT` bytes. bincode accepts limits only as constants.
fn decode_limited<T: DeserializeOwned, const LIMIT: usize>(body: &[u8]) -> Decoded<T> {
    bincode::serde::decode_from_slice(body, CONFIG.with_limit::<LIMIT>())
}

/// Decodes a value larger than `SMALL`. A separate function, so that the compiler can inline the decoder for small
/// values.
#[cold]
#[inline(never)]
fn decode_large<T: DeserializeOwned>(body: &[u8]) -> Decoded<T> {
    if body.len() <= MEDIUM {
        decode_limited::<T, MEDIUM_CLAIM>(body)
    } else {
        decode_limited::<T, { FRAME_BYTES_MAX }>(body)
    }
}

/// Returns an error of the kind `InvalidData`. Unlike [`Corruption`], it does not make a node distrust its data.
pub fn invalid_data(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: Format<(u64, Option<String>)> = Format::new("a sample");

    #[test]
    fn an_encoded_value_starts_with_its_version_byte() {
        let value = (7, Some("a".to_owned()));
        let bytes = [1, 7, 1, 1, b'a'];
        assert_eq!(SAMPLE.encode(&value), bytes);
        assert_eq!(encoded_len(&value), bytes.len());
        assert_eq!(SAMPLE.decode(&bytes).unwrap(), value);
    }

    #[test]
    fn decoding_rejects_unknown_versions_and_missing_or_trailing_bytes() {
        for bytes in [&[][..], &[0, 7, 0], &[2, 7, 0], &[1], &[1, 7], &[1, 7, 0, 0]] {
            let error = SAMPLE.decode(bytes).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{bytes:?}");
            assert!(error.to_string().starts_with("cannot decode a sample: "), "{error}");
        }
    }

    #[test]
    fn decoding_rejects_a_huge_length_prefix_without_allocating() {
        // The length claims a string of 2^62 bytes.
        let mut bytes = vec![1, 253];
        bytes.extend_from_slice(&(1u64 << 62).to_le_bytes());
        assert!(decode_versioned::<String>(1, &bytes).is_err());
    }
}
