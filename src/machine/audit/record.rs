//! One audit entry, as it is stored.

use std::borrow::Cow;
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::codec;
use tallykeep_tlog::Salt;

use super::entry::entry_id;
use super::fields::IndexedFields;
use crate::table::corrupt;

/// The usual size of an encoded record without its body.
const METADATA_BYTES: usize = 128;

/// An audit entry and its metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryRecord<'a> {
    /// The entry's timestamp, in ms since the Unix epoch.
    pub at_ms: u64,
    /// When the entry was imported, in ms since the Unix epoch; `None` if it was logged live.
    pub imported_ms: Option<u64>,
    /// The values of the entry's indexed fields.
    #[serde(borrow)]
    pub indexed: IndexedFields<&'a str>,
    /// The salt that is hashed with the body, see [`tallykeep_tlog::payload_hash`].
    #[serde(with = "serde_bytes")]
    pub salt: Salt,
    /// The entry's JSON object.
    #[serde(with = "serde_bytes")]
    pub body: &'a [u8],
}

impl<'a> EntryRecord<'a> {
    /// Creates the record of an entry that is logged live.
    pub fn new(at_ms: u64, indexed: IndexedFields<&'a str>, salt: Salt, body: &'a [u8]) -> Self {
        Self { at_ms, imported_ms: None, indexed, salt, body }
    }

    /// Returns the entry's leaf in the shard's Merkle tree.
    pub fn leaf(&self) -> Vec<u8> {
        let payload = tallykeep_tlog::payload_hash(&self.salt, self.body);
        let id = entry_id(self.body);
        let id = str::from_utf8(id).map_or_else(|_| String::from_utf8_lossy(id), Cow::Borrowed);
        tallykeep_tlog::format_leaf(&id, self.at_ms, &payload, self.imported_ms).into()
    }

    /// Converts the record to the form used in receipts and bundles.
    pub fn to_entry(&self) -> tallykeep_tlog::Entry {
        let text = self.body.to_vec();
        tallykeep_tlog::Entry { salt: self.salt, text, imported_ms: self.imported_ms }
    }

    /// Encodes the record as a row value with a checksum.
    pub fn encode(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(self.body.len() + METADATA_BYTES);
        codec::encode_into(self, &mut row);
        append_checksum(row)
    }

    /// Decodes a row value.
    ///
    /// # Errors
    /// `Corruption` if the checksum does not match, or the value is not a record.
    pub fn decode(row: &'a [u8]) -> io::Result<Self> {
        codec::decode_borrowed(strip_checksum(row)?).ok_or_else(|| corrupt("invalid audit entry"))
    }
}

/// Appends the CRC-32 of a row to it. The checksum detects corruption and naive tampering. Only the Merkle tree detects
/// deliberate changes that also update the checksum.
pub(super) fn append_checksum(mut row: Vec<u8>) -> Vec<u8> {
    row.extend(crc32fast::hash(&row).to_be_bytes());
    row
}

/// Verifies the checksum at the end of a row, and returns the bytes before it.
pub(super) fn strip_checksum(row: &[u8]) -> io::Result<&[u8]> {
    match row.split_last_chunk() {
        Some((data, checksum)) if crc32fast::hash(data).to_be_bytes() == *checksum => Ok(data),
        _ => Err(corrupt("an audit entry was changed after it was logged")),
    }
}
