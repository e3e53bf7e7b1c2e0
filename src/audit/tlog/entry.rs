//! An audit entry as a leaf of its tree.
//!
//! The leaf has the entry's id and time, and a hash of its text with a random salt. So the text can be removed while all
//! proofs stay valid, and nobody can guess a short text from its hash. The tree can be verified without reading any text.

use std::fmt;

use serde::Deserializer;
use serde::de::{self, IgnoredAny, MapAccess, Visitor};
use serde_bytes::ByteBuf;

use super::tree::{Hash, leaf_hash};
use super::{hash_from_base64, number, sha256, to_base64};

/// Random bytes that are hashed with an entry's text.
pub type Salt = [u8; SALT_BYTES];

/// Bytes of a [`Salt`].
pub const SALT_BYTES: usize = 16;

/// Bytes of an entry's id.
const ID_BYTES_MAX: usize = 64;

/// Instead of the salt of an entry that was redacted.
pub const NO_SALT: Salt = [0; SALT_BYTES];

/// The `type` and the `action` of a redacted entry.
pub const REDACTED: &str = "redacted";

/// The text of the leaf for an entry: `audit-leaf/v1`, the id, the time in ms since the Unix epoch, and the base64 of its
/// [`payload`], each on a line. An imported entry has a fifth line, `imported` and the time of the import.
pub fn leaf(id: &str, at_ms: u64, payload: &Hash, imported_ms: Option<u64>) -> String {
    let leaf = format!("audit-leaf/v1\n{id}\n{at_ms}\n{}\n", to_base64(payload));
    match imported_ms {
        Some(imported_ms) => format!("{leaf}imported {imported_ms}\n"),
        None => leaf,
    }
}

/// What a [`leaf`] says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// The entry's id.
    pub id: String,
    /// The entry's time, in ms since the Unix epoch.
    pub at_ms: u64,
    /// See [`payload`].
    pub payload: Hash,
    /// When the entry was imported, in ms since the Unix epoch. Its own time is then only what the import has said.
    pub imported_ms: Option<u64>,
}

impl Leaf {
    /// Parses exactly what [`leaf`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.split('\n').skip(1);
        let leaf = Self {
            id: lines.next()?.to_owned(),
            at_ms: number(lines.next()?)?,
            payload: hash_from_base64(lines.next()?)?,
            imported_ms: lines.next()?.strip_prefix("imported ").and_then(number),
        };
        (leaf.to_text() == text).then_some(leaf)
    }

    /// See [`leaf`].
    pub fn to_text(&self) -> String {
        leaf(&self.id, self.at_ms, &self.payload, self.imported_ms)
    }

    /// The leaf's hash in the tree.
    pub fn hash(&self) -> Hash {
        leaf_hash(self.to_text().as_bytes())
    }

    /// When the log got the entry, in ms since the Unix epoch.
    pub fn added_ms(&self) -> u64 {
        self.imported_ms.unwrap_or(self.at_ms)
    }
}

/// An audit entry, with all that its leaf is computed from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Hashed with the text; [`NO_SALT`] if the entry was redacted.
    pub salt: Salt,
    /// The entry's JSON object, on one line.
    pub text: Vec<u8>,
    /// See [`Leaf::imported_ms`].
    pub imported_ms: Option<u64>,
}

impl Entry {
    /// Computes the leaf of an entry from a file that nobody trusts.
    ///
    /// # Errors
    /// One sentence, if readers of JSON could see another id or time in the text than the leaf has.
    pub fn leaf(&self) -> Result<Leaf, &'static str> {
        let (id, at_ms, _) =
            Self::split(&self.text).ok_or("an entry must begin with its id and its time")?;
        let mut json = serde_json::Deserializer::from_slice(&self.text);
        let checked = json.deserialize_map(OneIdAndTime).and_then(|()| json.end());
        checked.map_err(|_| "an entry must be one JSON object, with one id and one time")?;
        if self.salt == NO_SALT && self.redaction().is_none() {
            return Err("an entry has no salt, and is not a redacted one");
        }
        let payload = payload(&self.salt, &self.text);
        Ok(Leaf { id: id.to_owned(), at_ms, payload, imported_ms: self.imported_ms })
    }

    /// The index of the ledger's event that has redacted the entry, by its own words; `None` if it has its text.
    pub fn redaction(&self) -> Option<u64> {
        let redacted = if self.salt == NO_SALT { read_redacted(&self.text) } else { None };
        redacted.map(|(event, _)| event)
    }

    /// Splits `{"id":"<id>","timestamp":<ms>,<members>}`.
    pub(super) fn split(text: &[u8]) -> Option<(&str, u64, &str)> {
        let members =
            std::str::from_utf8(text).ok()?.strip_prefix(r#"{"id":""#)?.strip_suffix('}')?;
        let (id, members) = members.split_once(r#"","timestamp":"#)?;
        let (at_ms, members) = members.split_once(',')?;
        let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        (id.len() <= ID_BYTES_MAX && id.bytes().all(is_word)).then_some((
            id,
            number(at_ms)?,
            members,
        ))
    }
}

/// Accepts a JSON object in which only the first two members are called `id` or `timestamp`.
struct OneIdAndTime;

impl<'de> Visitor<'de> for OneIdAndTime {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("an audit entry")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let mut found = 0;
        // As bytes, because a client may have logged a name with half of a surrogate pair.
        while let Some((name, IgnoredAny)) = members.next_entry::<ByteBuf, _>()? {
            found += usize::from(matches!(&name[..], b"id" | b"timestamp"));
        }
        if found == 2 { Ok(()) } else { Err(de::Error::custom("duplicate member")) }
    }
}

/// What a leaf has of an entry's text: `SHA-256("audit-payload/v1\n" ‖ salt ‖ text)`. `text` is the entry's JSON object, as
/// `/query` and `/export` return it. The text of a [`redacted`] entry has that hash in it instead.
pub fn payload(salt: &Salt, text: &[u8]) -> Hash {
    let known = if *salt == NO_SALT { read_redacted(text) } else { None };
    known.map_or_else(|| sha256([b"audit-payload/v1\n", salt, text]), |(_, payload)| payload)
}

/// The text of a redacted entry, which has the `payload` of the text before. `ledger` is the number of the event about it.
pub fn redacted(id: &str, at_ms: u64, ledger: u64, payload: &Hash) -> String {
    let payload = to_base64(payload);
    format!(
        r#"{{"id":"{id}","timestamp":{at_ms},"type":"{REDACTED}","action":"{REDACTED}","details":{{"ledger":{ledger},"payload":"{payload}"}}}}"#
    )
}

/// The `ledger` and the `payload` of a text that [`redacted`] has made. `None` for every other text, because nothing in a
/// redacted entry's text is hashed.
pub fn read_redacted(text: &[u8]) -> Option<(u64, Hash)> {
    let (id, at_ms, members) = Entry::split(text)?;
    let (ledger, payload) = members.strip_suffix("\"}")?.rsplit_once(r#","payload":""#)?;
    let ledger = ledger.rsplit_once(r#""ledger":"#)?.1;
    let (ledger, payload) = (number(ledger)?, hash_from_base64(payload)?);
    (text == redacted(id, at_ms, ledger, &payload).as_bytes()).then_some((ledger, payload))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_text_of_a_redacted_entry_has_its_payload() {
        let payload_before =
            payload(&[5; SALT_BYTES], br#"{"id":"a","timestamp":7,"type":"payment"}"#);
        let text = redacted("a", 7, 17, &payload_before);
        assert_eq!(payload(&NO_SALT, text.as_bytes()), payload_before);
        assert_eq!(read_redacted(text.as_bytes()), Some((17, payload_before)));
        for (old, new) in [
            (r#""type":"redacted""#, r#""type":"payment""#),
            (r#""details":{"#, r#""details":{"amount":1,"#),
            (r#""ledger":17"#, r#""ledger":017"#),
            (r#""id":"a""#, r#""id":"a","userId":"b""#),
            ("}}", "}} "),
        ] {
            let forged = text.replacen(old, new, 1);
            assert_ne!(forged, text);
            assert_ne!(payload(&NO_SALT, forged.as_bytes()), payload_before, "{forged}");
        }
    }

    #[test]
    fn a_leaf_is_read_as_it_was_written() {
        for imported_ms in [None, Some(9)] {
            let leaf = Leaf { id: "a".to_owned(), at_ms: 7, payload: [1; 32], imported_ms };
            assert_eq!(Leaf::parse(&leaf.to_text()).as_ref(), Some(&leaf));
            assert_eq!(Leaf::parse(&(leaf.to_text() + "\n")), None);
        }
    }

    #[test]
    fn an_entry_has_one_id_and_one_time_for_every_reader() {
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
