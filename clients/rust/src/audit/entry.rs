//! Entries of the audit log. Their values keep their original text: numbers keep every digit.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::audit::fields::RawFields;
use crate::audit::fit::{ENTRY_BYTES_MAX, shrink_to_limit};
use crate::transport::request::json;

/// An entry to log.
///
/// Untrusted text never keeps an entry out of the log. The cluster accepts any text, and lists its changes in the
/// entry's `altered` field. This client replaces a value that cannot be serialized with an explanatory text, and
/// truncates the largest values of an entry over 1,000,000 bytes.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct NewEntry {
    pub(crate) fields: RawFields,
}

impl NewEntry {
    /// Creates an entry. `type` and `action` are names that you choose, and must not be empty.
    pub fn new(type_: impl Into<String>, action: impl Into<String>) -> Self {
        let entry = Self { fields: RawFields::default() };
        entry.field("type", &type_.into()).field("action", &action.into())
    }

    /// Sets the user who performed the action.
    pub fn user_id(self, user_id: impl Into<String>) -> Self {
        self.field("userId", &user_id.into())
    }

    /// Sets the user's IP address.
    pub fn ip(self, ip: impl Into<String>) -> Self {
        self.field("ip", &ip.into())
    }

    /// Sets the tenant that the entry belongs to. The cluster rejects the entry unless the tenant has 1 to 512 bytes
    /// and no control characters.
    pub fn tenant(self, tenant: impl Into<String>) -> Self {
        self.field("tenant", &tenant.into())
    }

    /// Sets the entry's details, which must serialize to a JSON object.
    pub fn details(self, details: &impl Serialize) -> Self {
        self.field("details", details)
    }

    /// Sets a custom top-level field. The log renames `timestamp`, `id` and `altered` to `clientTime`, `clientId` and
    /// `clientAltered`.
    pub fn field(mut self, name: &str, value: &impl Serialize) -> Self {
        self.fields.set(name, value);
        self
    }

    /// Serializes the entry. If it is too large, its largest values are truncated.
    pub(crate) fn to_json(&self) -> Vec<u8> {
        let whole = json(&self.fields);
        if whole.len() <= ENTRY_BYTES_MAX {
            return whole;
        }
        json(&self.fit(ENTRY_BYTES_MAX))
    }

    /// Returns the fields, with the largest values truncated if they have more than `bytes_max` bytes.
    pub(crate) fn fit(&self, bytes_max: usize) -> RawFields {
        let mut fields = self.fields.clone();
        if json(&fields).len() > bytes_max {
            shrink_to_limit(&mut fields, bytes_max);
        }
        fields
    }
}

/// An entry of the log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Entry {
    /// A UUIDv7, which sorts in the order of the log.
    pub id: String,
    /// The cluster's time, in milliseconds since the Unix epoch.
    pub timestamp_ms: u64,
    /// The type that the client chose.
    pub type_: String,
    /// The action that the client logged.
    pub action: String,
    /// The user who performed the action.
    pub user_id: Option<String>,
    /// The user's IP address.
    pub ip: Option<String>,
    /// The original text of a JSON object. [`Entry::details`] parses it.
    pub details: Box<RawValue>,
    /// The `id` that the client sent. The log does not use it.
    pub client_id: Option<Box<RawValue>>,
    /// The changes that the log made to store the entry: a JSON array.
    pub altered: Option<Box<RawValue>>,
    /// All other fields, such as `clientTime`, in the order in which the log stores them.
    pub extra_fields: Vec<(String, Box<RawValue>)>,
}

impl Entry {
    /// Parses `details` as a `serde_json::Value` or a type of your own.
    ///
    /// # Errors
    /// If `details` do not match `T`.
    pub fn details<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        serde_json::from_str(self.details.get())
    }
}

/// Not derived, because serde's `flatten` cannot keep the original text of a value.
impl<'de> Deserialize<'de> for Entry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        let mut fields = RawFields::deserialize(deserializer)?;
        Ok(Self {
            id: fields.take("id")?,
            timestamp_ms: fields.take("timestamp")?,
            type_: fields.take("type")?,
            action: fields.take("action")?,
            user_id: fields.take("userId")?,
            ip: fields.take("ip")?,
            details: fields.take("details")?,
            client_id: fields.take("clientId")?,
            altered: fields.take("altered")?,
            extra_fields: fields.0,
        })
    }
}

/// One page of the results of a query.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct Page {
    /// The entries, in the requested order.
    pub entries: Vec<Entry>,
    /// The cursor for the next page; `None` at the end. An empty page may have one.
    pub cursor: Option<String>,
    /// Entries up to this time, in ms since the Unix epoch, may be missing because they have expired. `None` unless the
    /// query reaches back that far.
    #[serde(rename = "expiredUntil")]
    pub expired_until_ms: Option<u64>,
    /// Entries up to this time, in ms since the Unix epoch, may be only in the cluster's archive. `None` unless
    /// the query reaches back that far.
    #[serde(rename = "archivedUntil")]
    pub archived_until_ms: Option<u64>,
    /// In `tallykeep.denials`: the number of denials in the time range that the record has left out.
    #[serde(default, rename = "denialsLeftOut")]
    pub denials_left_out: u64,
}

/// One page of the feed.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct FeedPage {
    /// The entries, in commit order.
    pub entries: Vec<FeedItem>,
    /// The cursor for the next page. It is valid on every node.
    pub cursor: String,
    /// Whether more entries are available, which is possible even if this page is empty.
    pub more: bool,
}

/// An entry of the feed, and the log that contains it.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct FeedItem {
    /// The log's name, such as `2027-01-15`, or its id if it has no name.
    pub log: String,
    /// The entry.
    pub entry: Entry,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_serializes_all_fields_in_insertion_order() {
        let entry = NewEntry::new("t", "a")
            .user_id("u")
            .ip("first")
            .ip("1.2.3.4")
            .details(&serde_json::json!({"n": [1, null]}))
            .field("requestId", &"r");
        let expected = concat!(
            r#"{"type":"t","action":"a","userId":"u","ip":"1.2.3.4","#,
            r#""details":{"n":[1,null]},"requestId":"r"}"#
        );
        assert_eq!(serde_json::to_string(&entry).unwrap(), expected);
    }

    #[test]
    fn entry_is_truncated_only_if_it_exceeds_the_size_limit() {
        let entry = NewEntry::new("t", "a").details(&["x".repeat(2_000_000)]);
        assert!(entry.to_json().len() < 1_000);
        assert!(NewEntry::new("t", "a").user_id("x".repeat(900_000)).to_json().len() > 900_000);
    }

    #[cfg(unix)]
    #[test]
    fn unserializable_field_is_replaced_and_other_fields_are_kept() {
        use std::os::unix::ffi::OsStrExt;
        let path = std::path::Path::new(std::ffi::OsStr::from_bytes(b"\xff"));
        let entry = NewEntry::new("upload", "rejected").user_id("u").field("path", &path);
        let json: serde_json::Value = serde_json::to_value(&entry).unwrap();
        assert_eq!(json["userId"], "u");
        assert!(json["path"].as_str().unwrap().starts_with("not logged, because"));
    }

    #[test]
    fn entry_deserialization_preserves_raw_json_values() {
        let json = concat!(
            r#"{"id":"i","timestamp":5,"type":"t","action":"a","details":{"n":1.50},"#,
            r#""clientTime":[1],"clientId":7,"altered":[],"further":1e400}"#
        );
        let entry: Entry = serde_json::from_str(json).unwrap();
        assert_eq!((entry.id.as_str(), entry.timestamp_ms), ("i", 5));
        assert_eq!((entry.user_id, entry.ip), (None, None));
        assert_eq!(entry.details.get(), r#"{"n":1.50}"#);
        assert_eq!(entry.client_id.unwrap().get(), "7");
        assert_eq!(entry.altered.unwrap().get(), "[]");
        let fields: Vec<_> =
            entry.extra_fields.iter().map(|(name, value)| (name.as_str(), value.get())).collect();
        assert_eq!(fields, [("clientTime", "[1]"), ("further", "1e400")]);
        assert!(serde_json::from_str::<Entry>(r#"{"id":"i"}"#).is_err());
    }
}
