//! Objects and their ids, as workerd computes them.
//!
//! The unique key `{script_name}-{class_name}` of a binding identifies its namespace. With `k = SHA-256(uniqueKey)`,
//! the id of `name` is `b ‖ HMAC-SHA256(k, b)[0..16]` where `b = HMAC-SHA256(k, name)[0..16]`. So the first 16 bytes
//! identify an object, and the last 16 authenticate them.

use std::ops::Range;

use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use tallykeep_primitives::layout::{Extended, Extensible};
use tallykeep_tlog::{Frontier, LEDGER, Origin, USAGE_TITLE};

use super::audit::head::PendingHead;
use super::audit::{denials, ledger};
use super::cluster::quota::KEY_BYTES;
use super::limits::usage_log;

/// A namespace of objects: the first 8 bytes of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamespaceId(#[serde(with = "serde_bytes")] pub [u8; 8]);

/// The first half of an object's id, which identifies the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ObjectId(#[serde(with = "serde_bytes")] pub [u8; 16]);

/// A reference to an object in a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRef {
    /// The object's namespace.
    pub namespace: NamespaceId,
    /// The object's id in the namespace.
    pub id: ObjectId,
    /// The object's name; `None` if only the id is known.
    pub name: Option<String>,
}

impl ObjectRef {
    /// Returns the type, if the object has the name `type:identifier`.
    pub fn find_type(&self, identifier: &str) -> Option<&str> {
        self.name.as_ref()?.strip_suffix(identifier)?.strip_suffix(':')
    }

    /// Returns the object's name, escaped by [`Origin::encode_title`], or its id if it has no name.
    pub fn title(&self) -> String {
        match self.name.as_deref() {
            None => hex::encode(self.id.0),
            Some(LEDGER) if *self == ledger::object_ref() => LEDGER.to_owned(),
            Some(name) if self.namespace == usage_log::NAMESPACE => {
                USAGE_TITLE.to_owned() + &Origin::encode_title(name)
            }
            Some(name) if self.namespace == denials::NAMESPACE => {
                format!("denials@{}", Origin::encode_title(name))
            }
            Some(name) => Origin::encode_title(name),
        }
    }
}

impl Extensible for ObjectRef {
    type Joined<New> = (NamespaceId, ObjectId, Extended<String, New>);

    fn join<'a, New: Serialize>(&'a self, new: Option<&'a New>) -> impl Serialize {
        (&self.namespace, &self.id, self.name.join(new))
    }

    fn split<New>((namespace, id, name): Self::Joined<New>) -> (Self, Option<New>) {
        let (name, new) = Extensible::split(name);
        (Self { namespace, id, name }, new)
    }
}

/// The key of a namespace, from which object ids are derived.
#[derive(Clone, Debug)]
pub struct Namespace {
    key: [u8; 32],
    /// An HMAC that is already keyed, which saves half of the work of computing the MAC for each request.
    mac: Hmac<Sha256>,
}

impl Namespace {
    /// Creates the namespace with the unique key `{script_name}-{class_name}`.
    pub fn new(unique_key: &str) -> Self {
        Self::from_key(Sha256::digest(unique_key.as_bytes()).into())
    }

    /// Creates the namespace with the key `SHA-256(uniqueKey)`.
    pub fn from_key(key: [u8; 32]) -> Self {
        Self { key, mac: Hmac::new_from_slice(&key).expect("HMAC accepts any key length") }
    }

    /// Returns the namespace's key, `SHA-256(uniqueKey)`.
    pub fn key(&self) -> &[u8; 32] {
        &self.key
    }

    /// Returns the namespace's id.
    pub fn id(&self) -> NamespaceId {
        NamespaceId(*self.key.first_chunk().expect("a key has 32 bytes"))
    }

    /// Returns the object called `name`, like workerd's `idFromName`.
    pub fn object(&self, name: &str) -> ObjectRef {
        self.object_from_string(name.to_owned())
    }

    /// Like [`Self::object`], without copying the name.
    pub fn object_from_string(&self, name: String) -> ObjectRef {
        ObjectRef {
            namespace: self.id(),
            id: ObjectId(self.mac(name.as_bytes())),
            name: Some(name),
        }
    }

    /// Parses an id of 64 hexadecimal digits in either case, like workerd's `idFromString`.
    ///
    /// Returns `None` if the text is not an id of this namespace.
    pub fn object_from_hex(&self, digits: &str) -> Option<ObjectRef> {
        let bytes: [u8; 32] = hex::decode(digits).ok()?.try_into().ok()?;
        let (id, check) = bytes.split_first_chunk::<16>()?;
        let object = ObjectRef { namespace: self.id(), id: ObjectId(*id), name: None };
        (check == self.mac(id)).then_some(object)
    }

    /// Formats an object's full id as 64 hexadecimal digits.
    pub fn format_id(&self, id: ObjectId) -> String {
        hex::encode([id.0, self.mac(&id.0)].concat())
    }

    fn mac(&self, data: &[u8]) -> [u8; 16] {
        let mut mac = self.mac.clone();
        mac.update(data);
        *mac.finalize().into_bytes().first_chunk().expect("a MAC has 32 bytes")
    }
}

/// The stored record of an object. Its cells or entries have rows of their own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRecord {
    /// The object's name, if a command contained it.
    pub name: Option<String>,
    /// The time of the first use, in ms since the Unix epoch.
    pub created_ms: u64,
    /// The object's state.
    pub state: ObjectState,
}

/// The state of an object, by its class.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectState {
    /// A limiter. The object is removed with its last cell.
    Limiter(LimiterSize),
    /// An audit shard. The object is removed with its last entry.
    Shard(Shard),
}

/// The size of a limiter's cells.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimiterSize {
    /// The number of cells: one for each counted identifier.
    pub cells: u64,
    /// The size of all cells in bytes. See [`super::limits::limiter::Cell::quota_bytes`].
    pub bytes: u64,
}

impl ObjectState {
    /// Returns the object's size in bytes, as counted by its quota. See [`super::cluster::quota`].
    pub fn quota_bytes(&self) -> u64 {
        match self {
            Self::Limiter(usage) => usage.bytes,
            Self::Shard(shard) => shard.quota_bytes(),
        }
    }
}

/// An audit shard: entries with consecutive sequence numbers. Their timestamps decrease only where the clock was set
/// back, or earlier entries were imported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// The number in the keys of the shard's entries. Numbers are never reused.
    pub number: u64,
    /// The object's name or id when the shard was opened, as [`ObjectRef::title`] writes it.
    pub title: String,
    /// The shard's day, in days since the Unix epoch; `None` if the shard is not for one day.
    pub day: Option<u32>,
    /// The sequence number of the oldest entry.
    pub first_sequence: u64,
    /// The sequence number of the next entry.
    pub next_sequence: u64,
    /// The time of the first entry, in ms since the Unix epoch.
    pub first_ms: u64,
    /// The time of the last entry, in ms since the Unix epoch.
    pub last_ms: u64,
    /// The size of the entries' bodies in bytes.
    pub bytes: u64,
    /// The entries before this sequence number are archived.
    pub archived: u64,
    /// The archive [generation](super::audit::archive::ArchiveRecord::generation) to which `archived` refers.
    pub archive_generation: u64,
    /// Number of redacted entries.
    pub redacted: u64,
    /// Whether the shard's day is over, its final head is recorded in the ledger, and no entry was added since.
    pub is_sealed: bool,
    /// The shard's changes since its last head was recorded in the ledger, if any.
    pub unrecorded: Option<PendingHead>,
    /// The Merkle tree of all entries ever added to the shard. An entry's leaf index is its sequence number.
    pub tree: Frontier,
    /// The entries that sort before the previous entry, in order.
    pub steps_back: Vec<TimeRegression>,
}

/// An entry with an earlier time than the one before it, or an imported entry with the same time and a lower id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeRegression {
    /// The entry's sequence number.
    pub sequence: u64,
    /// The time of the entry before, in ms since the Unix epoch.
    pub from_ms: u64,
    /// The entry's time, in ms since the Unix epoch.
    pub to_ms: u64,
}

/// Consecutive entries of a shard whose times never decrease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The sequence number of the first entry.
    pub first_sequence: u64,
    /// The sequence number after the last entry.
    pub next_sequence: u64,
    /// The time of the first entry, in ms since the Unix epoch.
    pub first_ms: u64,
    /// The time of the last entry, in ms since the Unix epoch.
    pub last_ms: u64,
}

impl Shard {
    /// Splits the unexpired entries into runs, within which timestamps never decrease, and returns them in order. There
    /// is a single run unless the clock was set back, or earlier entries were imported.
    pub fn sorted_runs(&self) -> impl Iterator<Item = Run> {
        let steps = || self.steps_back.iter().filter(|step| step.sequence > self.first_sequence);
        let starts = steps().map(|step| (step.sequence, step.to_ms));
        let starts = [(self.first_sequence, self.first_ms)].into_iter().chain(starts);
        let ends = steps().map(|step| (step.sequence, step.from_ms));
        let ends = ends.chain([(self.next_sequence, self.last_ms)]);
        starts.zip(ends).map(|((first_sequence, first_ms), (next_sequence, last_ms))| Run {
            first_sequence,
            next_sequence,
            first_ms,
            last_ms,
        })
    }

    /// Returns the sequence numbers of the unexpired entries.
    pub fn sequences(&self) -> Range<u64> {
        self.first_sequence..self.next_sequence
    }

    /// Returns the number of unexpired entries.
    pub fn entry_count(&self) -> u64 {
        self.next_sequence.saturating_sub(self.first_sequence)
    }

    /// Returns the shard's size in bytes, as counted by its quota. See [`super::cluster::quota`].
    pub fn quota_bytes(&self) -> u64 {
        self.entry_count().saturating_mul(KEY_BYTES).saturating_add(self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected id was computed with Python's `hashlib` and `hmac`.
    #[test]
    fn object_id_matches_independently_computed_value() {
        let namespace = Namespace::new("wix-gamma-integration-RateLimiter");
        let object = namespace.object("wix:192.168.1.1");
        let digits = namespace.format_id(object.id);
        assert_eq!(digits, "97c9927a7487caac96de21bc414588dfacf7f543e6239705cfc26f8c354fae36");
        let found = namespace.object_from_hex(&digits.to_uppercase()).unwrap();
        assert_eq!((found.id, found.name), (object.id, None));
    }

    #[test]
    fn object_id_is_rejected_if_malformed_or_from_another_namespace() {
        let one = Namespace::new("a-RateLimiter");
        let other = Namespace::new("b-RateLimiter");
        let digits = one.format_id(one.object("x").id);
        assert!(other.object_from_hex(&digits).is_none());
        assert!(one.object_from_hex(&"0".repeat(64)).is_none());
        assert!(one.object_from_hex("abc").is_none());
        assert!(one.object_from_hex(&"é".repeat(32)).is_none());
    }
}
