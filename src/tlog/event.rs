//! The events of the ledger: the log in which the nodes record what happens to all other logs.
//!
//! An event is an audit entry, `{"id":…,"timestamp":…,"type":"ledger","action":…,"details":{…}}`. Its `action` is the name of
//! a variant of [`Event`], and its `details` are the variant's fields. All times are in ms since the Unix epoch.

use serde::{Deserialize, Serialize};

use super::entry::Entry;
use super::tree::Hash;

/// The `type` of all events, and the ledger's title.
pub const LEDGER: &str = "ledger";

/// An event in the ledger. `shard` is the number of a log, which is never reused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", content = "details")]
#[serde(rename_all = "snake_case", rename_all_fields = "camelCase")]
pub enum Event {
    /// A log received its first entry.
    Opened {
        /// The log's number.
        shard: u64,
        /// The log's title: its day, name or object id, percent-encoded.
        log: String,
        /// The log's location: its namespace and object id, in hex. Only one log at a time is stored there.
        object: String,
    },
    /// A log has grown, or its oldest entries have expired.
    Head(Head),
    /// Entries were imported into a log.
    Imported(Head),
    /// A daily log was sealed, because its day ended.
    Sealed(Head),
    /// All entries of a log have expired. This is its last head.
    Expired(Head),
    /// An entry was appended to a sealed log. The log is sealed again together with the next day's.
    Reopened {
        /// The log's number.
        shard: u64,
    },
    /// A range of entries was written to the archive.
    Archived {
        /// The log's number.
        shard: u64,
        /// The index of the first entry.
        from: u64,
        /// The index after the last one.
        size: u64,
    },
    /// The texts of some entries were removed.
    Redacted {
        /// The log's number.
        shard: u64,
        /// The redacted entries.
        entries: Vec<RedactedEntry>,
    },
    /// The retention has changed.
    Retention {
        /// The age at which entries expire from now on, in ms.
        retention_ms: u64,
        /// The same for the entries of the usage logs. The ledgers of 0.1.0, which had none, omit it.
        #[serde(skip_serializing_if = "Option::is_none")]
        usage_retention_ms: Option<u64>,
        /// Whether the retention can only be lengthened.
        locked: bool,
    },
    /// A legal hold was placed: no entry in its time range may expire or be redacted.
    Held {
        /// The hold's name, percent-encoded.
        hold: String,
        /// The time of the first entry to keep.
        start_time: u64,
        /// The time of the last entry to keep.
        end_time: u64,
    },
    /// The retention of one namespace has changed. It overrides [`Self::Retention`].
    NamespaceRetention {
        /// The namespace, in hex: the first 16 digits of its logs' locations.
        namespace: String,
        /// The age at which its entries expire from now on, in ms; `None` if it has no retention of its own any more.
        retention_ms: Option<u64>,
    },
    /// Like [`Self::Held`], for the logs of one namespace.
    NamespaceHeld {
        /// The namespace, in hex.
        namespace: String,
        /// The hold's name, percent-encoded.
        hold: String,
        /// The time of the first entry to keep.
        start_time: u64,
        /// The time of the last entry to keep.
        end_time: u64,
    },
    /// A legal hold was released.
    Released {
        /// The hold's name.
        hold: String,
    },
    /// The cluster's clock has jumped.
    ClockMoved {
        /// The time before the jump.
        from_time: u64,
        /// The time after the jump.
        to_time: u64,
        /// The time that was used for expiring entries, which excludes jumps of the clock that no operator has
        /// confirmed.
        confirmed_time: u64,
    },
    /// An operator has confirmed that the time skipped by a forward jump of the cluster's clock has really passed.
    ClockConfirmed {
        /// The confirmed duration, in ms.
        skipped_ms: u64,
    },
    /// A node signs with this key from now on.
    NodeKey {
        /// The node's id.
        node: u64,
        /// The node's public Ed25519 key.
        #[serde(with = "base64")]
        key: [u8; 32],
    },
    /// The logs are signed with this key from now on.
    LogKey {
        /// The public Ed25519 key.
        #[serde(with = "base64")]
        key: [u8; 32],
    },
    /// The cluster was created, restored from a backup, or recovered from one surviving node.
    Cluster {
        /// The cluster's new incarnation, as 32 hexadecimal digits. It is part of the name of every log in a
        /// checkpoint.
        incarnation: String,
    },
    /// The voters or their keys have changed. These keys sign from now on.
    Signers(Signers),
    /// A majority of the previous keys, or the recovery key, vouches for the last [`Self::Signers`] in a checkpoint.
    Endorsed {
        /// A checkpoint of the ledger with their cosignatures, as a signed note.
        checkpoint: String,
    },
}

/// The public Ed25519 keys that sign the cluster's checkpoints at one time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signers {
    /// The key of the logs.
    #[serde(with = "base64")]
    pub log: [u8; 32],
    /// The keys of the voters, in the order of their ids.
    pub nodes: Vec<Signer>,
}

/// A node and its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signer {
    /// The node's id.
    pub node: u64,
    /// The node's public Ed25519 key.
    #[serde(with = "base64")]
    pub key: [u8; 32],
}

/// A tree head: the size, root hash and time range of a log at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Head {
    /// The log's number.
    pub shard: u64,
    /// Number of entries, including expired ones.
    pub size: u64,
    /// The root hash of the log's tree.
    #[serde(with = "base64")]
    pub root: Hash,
    /// The earliest timestamp among the entries added since the previous head, or `None` if none were added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_time: Option<u64>,
    /// The time of the last entry.
    pub last_time: u64,
    /// Number of expired entries at the start of the log.
    pub expired: u64,
}

/// An entry whose text was removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedactedEntry {
    /// The entry's index in its log.
    pub index: u64,
    /// The entry's id. After a restore, a different entry may have the same index.
    pub id: String,
}

impl Event {
    /// Serializes the JSON fields that follow `id` and `timestamp` in the event's entry, without braces.
    pub fn json_fields(&self) -> String {
        let object = serde_json::to_string(self).expect("an event has only numbers and strings");
        format!(r#""type":"{LEDGER}",{}"#, &object[1..object.len() - 1])
    }

    /// Parses a ledger entry into its timestamp and its event. Accepts only the exact output of [`Self::json_fields`],
    /// so that all JSON parsers see the same event.
    pub fn parse(text: &[u8]) -> Option<(u64, Self)> {
        let (_, at_ms, members) = Entry::split_json(text)?;
        let event: Self = serde_json::from_slice(text).ok()?;
        (event.json_fields() == members).then_some((at_ms, event))
    }

    /// Returns the tree head that the event records, if any.
    pub fn head(&self) -> Option<&Head> {
        match self {
            Self::Head(head) | Self::Imported(head) | Self::Sealed(head) | Self::Expired(head) => {
                Some(head)
            }
            _ => None,
        }
    }
}

/// Serializes 32 bytes as a base64 string.
mod base64 {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8; 32], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&crate::to_base64(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<[u8; 32], D::Error> {
        let bytes = crate::hash_from_base64(&String::deserialize(from)?);
        bytes.ok_or_else(|| D::Error::custom("expected the base64 of 32 bytes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_event_is_parsed_only_in_its_canonical_form() {
        let event = Event::Retention { retention_ms: 5, usage_retention_ms: None, locked: true };
        let text = format!(r#"{{"id":"a","timestamp":7,{}}}"#, event.json_fields());
        assert_eq!(
            text,
            r#"{"id":"a","timestamp":7,"type":"ledger","action":"retention","details":{"retentionMs":5,"locked":true}}"#
        );
        assert_eq!(Event::parse(text.as_bytes()), Some((7, event)));
        for (old, new) in [
            (r#""locked""#, r#""RetentionMs":9,"locked""#),
            (r#""type":"ledger""#, r#""type":"other""#),
            ("retention\"", "forgotten\""),
            ("}}", r#"},"action":"held"}"#),
        ] {
            let changed = text.replacen(old, new, 1);
            assert_eq!(Event::parse(changed.as_bytes()), None, "{changed}");
        }
    }
}
