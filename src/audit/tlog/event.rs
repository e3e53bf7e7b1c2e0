//! The events of the ledger: the log in which the nodes record what happens to all other logs.
//!
//! An event is an audit entry, `{"id":…,"timestamp":…,"type":"ledger","action":…,"details":{…}}`. Its `action` is the name of
//! a variant of [`Event`], and its `details` are the variant's fields. All times are in ms since the Unix epoch.

use serde::{Deserialize, Serialize};

use super::entry::Entry;
use super::tree::Hash;

/// The `type` of all events, and the ledger's title.
pub const LEDGER: &str = "ledger";

/// What the ledger records. `shard` is the number of a log, which is never reused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", content = "details")]
#[serde(rename_all = "snake_case", rename_all_fields = "camelCase")]
pub enum Event {
    /// A log has got its first entry.
    Opened {
        /// The log's number.
        shard: u64,
        /// Its day, name or id, as in its origin.
        log: String,
        /// Its namespace and id, in hexadecimal digits. Only one log at a time is stored there.
        object: String,
    },
    /// A log has grown, or its oldest entries have expired.
    Head(Head),
    /// Entries were imported into a log.
    Imported(Head),
    /// A log's day is over.
    Sealed(Head),
    /// All entries of a log have expired. This is its last head.
    Expired(Head),
    /// An entry was added to a sealed day. It is sealed again with the next day.
    Reopened {
        /// The log's number.
        shard: u64,
    },
    /// The archive has a file with the texts of some entries.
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
        /// The entries.
        entries: Vec<RedactedEntry>,
    },
    /// The retention has changed.
    Retention {
        /// The age at which entries expire from now on, in ms.
        retention_ms: u64,
        /// Whether it can only be lengthened.
        locked: bool,
    },
    /// A legal hold is in force: no entry of its period expires or is redacted.
    Held {
        /// The hold's name, escaped like a part of a URL.
        hold: String,
        /// The time of the first entry to keep.
        start_time: u64,
        /// The time of the last entry to keep.
        end_time: u64,
    },
    /// A legal hold has ended.
    Released {
        /// The hold's name.
        hold: String,
    },
    /// The cluster's clock has jumped.
    ClockMoved {
        /// The date before.
        from_time: u64,
        /// The date afterwards.
        to_time: u64,
        /// The date that deletion had reached.
        confirmed_time: u64,
    },
    /// An operator has confirmed that skipped time has really passed.
    ClockConfirmed {
        /// How much, in ms.
        skipped_ms: u64,
    },
    /// A node signs with this key from now on.
    NodeKey {
        /// The node's id.
        node: u64,
        /// Its public Ed25519 key.
        #[serde(with = "base64")]
        key: [u8; 32],
    },
    /// The logs are signed with this key from now on.
    LogKey {
        /// The public Ed25519 key.
        #[serde(with = "base64")]
        key: [u8; 32],
    },
    /// The cluster is new, or continues from a backup or with one survivor.
    Cluster {
        /// 32 hexadecimal digits, which are part of the origins of its logs.
        incarnation: String,
    },
    /// The retention of the usage logs is set for the first time, or has changed. The lock of the other one covers it too.
    UsageRetention {
        /// The age at which their entries expire from now on, in ms.
        retention_ms: u64,
    },
}

/// A log's tree at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Head {
    /// The log's number.
    pub shard: u64,
    /// The number of its entries, including those that have expired.
    pub size: u64,
    /// The root of its tree.
    #[serde(with = "base64")]
    pub root: Hash,
    /// The earliest time of the entries that no head before has; `None` if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_time: Option<u64>,
    /// The time of the last entry.
    pub last_time: u64,
    /// How many entries have expired, from the first one on.
    pub expired: u64,
}

/// An entry whose text was removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedactedEntry {
    /// Its index in the log.
    pub index: u64,
    /// Its id. After a restore, another entry may have the index.
    pub id: String,
}

impl Event {
    /// The members of the event's entry after `id` and `timestamp`, without braces.
    pub fn members(&self) -> String {
        let object = serde_json::to_string(self).expect("an event has only numbers and strings");
        format!(r#""type":"{LEDGER}",{}"#, &object[1..object.len() - 1])
    }

    /// Reads the text of an entry of the ledger, and returns its time too. `None` unless it is exactly what
    /// [`Self::members`] writes, so that all readers of JSON see the same event.
    pub fn parse(text: &[u8]) -> Option<(u64, Self)> {
        let (_, at_ms, members) = Entry::split(text)?;
        let event: Self = serde_json::from_slice(text).ok()?;
        (event.members() == members).then_some((at_ms, event))
    }

    /// The head that the event has, if any.
    pub fn head(&self) -> Option<&Head> {
        match self {
            Self::Head(head) | Self::Imported(head) | Self::Sealed(head) | Self::Expired(head) => {
                Some(head)
            }
            _ => None,
        }
    }
}

/// 32 bytes as a string of base64.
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
    fn only_the_exact_text_of_an_event_is_read() {
        let event = Event::Retention { retention_ms: 5, locked: true };
        let text = format!(r#"{{"id":"a","timestamp":7,{}}}"#, event.members());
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
