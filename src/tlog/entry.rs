//! An audit entry as a leaf of its tree.
//!
//! A leaf contains the entry's id, its timestamp, and a salted hash of its text. The text can therefore be removed
//! without invalidating proofs, and an attacker cannot guess a short text from its hash. Verifying the tree requires no
//! texts.

use core::fmt::NumBuffer;
use std::fmt;

use serde::Deserializer;
use serde::de::{self, IgnoredAny, MapAccess, Visitor};
use serde_bytes::ByteBuf;

use super::tree::{Hash, leaf_hash};
use super::{hash_from_base64, parse_decimal, sha256, to_base64};

/// Random bytes that are hashed with an entry's text.
pub type Salt = [u8; SALT_BYTES];

/// Length of a [`Salt`].
pub const SALT_BYTES: usize = 16;

/// Maximum length of an entry's id.
const ID_BYTES_MAX: usize = 64;

/// The placeholder that replaces the salt of a redacted entry.
pub const NO_SALT: Salt = [0; SALT_BYTES];

/// The `type` and the `action` of a redacted entry.
pub const REDACTED: &str = "redacted";

/// Formats an entry's leaf as four lines: `audit-leaf/v1`, the id, the time in ms since the Unix epoch, and the
/// [`payload_hash`] in base64. An imported entry has a fifth line: `imported` and the time of the import.
pub fn format_leaf(id: &str, at_ms: u64, payload: &Hash, imported_ms: Option<u64>) -> String {
    let mut buffer = NumBuffer::new();
    let at_ms = at_ms.format_into(&mut buffer);
    let leaf = ["audit-leaf/v1\n", id, "\n", at_ms, "\n", &to_base64(payload), "\n"].concat();
    match imported_ms {
        Some(imported_ms) => format!("{leaf}imported {imported_ms}\n"),
        None => leaf,
    }
}

/// The parsed fields of a Merkle tree leaf. See [`format_leaf`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// The entry's id.
    pub id: String,
    /// The entry's time, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The salted hash of the entry's text. See [`payload_hash`].
    pub payload: Hash,
    /// When the entry was imported, in ms since the Unix epoch. For an imported entry, `at_ms` was supplied by the
    /// importer and is not verified.
    pub imported_ms: Option<u64>,
}

impl Leaf {
    /// Parses exactly what [`format_leaf`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.split('\n').skip(1);
        let leaf = Self {
            id: lines.next()?.to_owned(),
            at_ms: parse_decimal(lines.next()?)?,
            payload: hash_from_base64(lines.next()?)?,
            imported_ms: lines.next()?.strip_prefix("imported ").and_then(parse_decimal),
        };
        (leaf.to_text() == text).then_some(leaf)
    }

    /// Formats the leaf with [`format_leaf`].
    pub fn to_text(&self) -> String {
        format_leaf(&self.id, self.at_ms, &self.payload, self.imported_ms)
    }

    /// Returns the Merkle leaf hash.
    pub fn hash(&self) -> Hash {
        leaf_hash(self.to_text().as_bytes())
    }

    /// Returns the time at which the entry was appended to the log, in ms since the Unix epoch.
    pub fn added_ms(&self) -> u64 {
        self.imported_ms.unwrap_or(self.at_ms)
    }
}

/// An audit entry, with everything needed to compute its leaf.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Hashed with the text; [`NO_SALT`] if the entry was redacted.
    pub salt: Salt,
    /// The entry's JSON object, on one line.
    pub text: Vec<u8>,
    /// When the entry was imported, in ms since the Unix epoch, or `None` if it was not imported.
    pub imported_ms: Option<u64>,
}

impl Entry {
    /// Validates an entry from an untrusted file, and computes its leaf.
    ///
    /// # Errors
    /// If the text is malformed, or a JSON parser could read an id or a timestamp from it that differs from the leaf's.
    pub fn leaf(&self) -> Result<Leaf, &'static str> {
        let (id, at_ms, _) =
            Self::split_json(&self.text).ok_or("an entry must begin with its id and its time")?;
        let mut json = serde_json::Deserializer::from_slice(&self.text);
        let checked = json.deserialize_map(OneIdAndTime).and_then(|()| json.end());
        checked.map_err(|_| "an entry must be one JSON object, with one id and one time")?;
        if self.salt == NO_SALT && self.redaction_event().is_none() {
            return Err("an entry has no salt, and is not a redacted one");
        }
        let payload = payload_hash(&self.salt, &self.text);
        Ok(Leaf { id: id.to_owned(), at_ms, payload, imported_ms: self.imported_ms })
    }

    /// Returns the index of the ledger event that a redacted entry cites (unverified), or `None` if it is not redacted.
    pub fn redaction_event(&self) -> Option<u64> {
        let redacted = if self.salt == NO_SALT { parse_redacted(&self.text) } else { None };
        redacted.map(|(event, _)| event)
    }

    /// Splits `{"id":"<id>","timestamp":<ms>,<fields>}` into these three parts.
    pub(super) fn split_json(text: &[u8]) -> Option<(&str, u64, &str)> {
        let fields =
            std::str::from_utf8(text).ok()?.strip_prefix(r#"{"id":""#)?.strip_suffix('}')?;
        let (id, fields) = fields.split_once(r#"","timestamp":"#)?;
        let (at_ms, fields) = fields.split_once(',')?;
        let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        let is_valid = id.len() <= ID_BYTES_MAX && id.bytes().all(is_word);
        is_valid.then_some((id, parse_decimal(at_ms)?, fields))
    }
}

/// A visitor that accepts a JSON object only if exactly two of its fields are named `id` or `timestamp`.
struct OneIdAndTime;

impl<'de> Visitor<'de> for OneIdAndTime {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("an audit entry")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut found = 0;
        // As bytes, because a client may have logged a name with half of a surrogate pair.
        while let Some((name, IgnoredAny)) = fields.next_entry::<ByteBuf, _>()? {
            found += usize::from(matches!(&name[..], b"id" | b"timestamp"));
        }
        if found == 2 { Ok(()) } else { Err(de::Error::custom("duplicate field")) }
    }
}

/// Hashes an entry's text for its leaf: `SHA-256("audit-payload/v1\n" ‖ salt ‖ text)`. `text` is the entry's JSON object, as
/// `/query` and `/export` return it. For a [`redacted_text`], returns the hash that it embeds.
pub fn payload_hash(salt: &Salt, text: &[u8]) -> Hash {
    let known = if *salt == NO_SALT { parse_redacted(text) } else { None };
    known.map_or_else(|| sha256([b"audit-payload/v1\n", salt, text]), |(_, payload)| payload)
}

/// Builds the text that replaces a redacted entry. `payload` is the hash of the original text, and `ledger` is the
/// index of the ledger event that records the redaction.
pub fn redacted_text(id: &str, at_ms: u64, ledger: u64, payload: &Hash) -> String {
    let payload = to_base64(payload);
    format!(
        r#"{{"id":"{id}","timestamp":{at_ms},"type":"{REDACTED}","action":"{REDACTED}","details":{{"ledger":{ledger},"payload":"{payload}"}}}}"#
    )
}

/// Extracts the event index and the payload hash from a [`redacted_text`]. The text must match exactly, because no hash
/// protects the text of a redacted entry.
pub fn parse_redacted(text: &[u8]) -> Option<(u64, Hash)> {
    let (id, at_ms, members) = Entry::split_json(text)?;
    let (ledger, payload) = members.strip_suffix("\"}")?.rsplit_once(r#","payload":""#)?;
    let ledger = ledger.rsplit_once(r#""ledger":"#)?.1;
    let ledger = parse_decimal(ledger)?;
    let payload = hash_from_base64(payload)?;
    (text == redacted_text(id, at_ms, ledger, &payload).as_bytes()).then_some((ledger, payload))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn editing_a_redacted_entry_changes_its_payload_hash() {
        let payload_before =
            payload_hash(&[5; SALT_BYTES], br#"{"id":"a","timestamp":7,"type":"payment"}"#);
        let text = redacted_text("a", 7, 17, &payload_before);
        assert_eq!(payload_hash(&NO_SALT, text.as_bytes()), payload_before);
        assert_eq!(parse_redacted(text.as_bytes()), Some((17, payload_before)));
        for (old, new) in [
            (r#""type":"redacted""#, r#""type":"payment""#),
            (r#""details":{"#, r#""details":{"amount":1,"#),
            (r#""ledger":17"#, r#""ledger":017"#),
            (r#""id":"a""#, r#""id":"a","userId":"b""#),
            ("}}", "}} "),
        ] {
            let forged = text.replacen(old, new, 1);
            assert_ne!(forged, text);
            assert_ne!(payload_hash(&NO_SALT, forged.as_bytes()), payload_before, "{forged}");
        }
    }

    #[test]
    fn a_merkle_leaf_round_trips_through_text() {
        for imported_ms in [None, Some(9)] {
            let leaf = Leaf { id: "a".to_owned(), at_ms: 7, payload: [1; 32], imported_ms };
            assert_eq!(Leaf::parse(&leaf.to_text()).as_ref(), Some(&leaf));
            assert_eq!(Leaf::parse(&(leaf.to_text() + "\n")), None);
        }
    }

    #[test]
    fn an_entry_with_an_ambiguous_id_or_timestamp_is_rejected() {
        let leaf = |rest: &str| {
            let text = format!(r#"{{"id":"a","timestamp":7,{rest}}}"#).into();
            Entry { salt: [5; SALT_BYTES], text, imported_ms: None }.leaf().map(|leaf| leaf.at_ms)
        };
        let deep = format!(r#""a":{}{}"#, "[".repeat(500), "]".repeat(500));
        for rest in [r#""details":{"id":1,"n":1e999}"#, r#""\ud800":"\ud800""#, &deep] {
            assert_eq!(leaf(rest), Ok(7), "{rest}");
        }
        for rest in [r#""timestamp":3"#, r#""\u0069d":"b""#, r#""a":1},"entry":{"a":2"#, ""] {
            assert!(leaf(rest).is_err(), "{rest}");
        }
    }
}
