//! Audit entries, used only to describe the API. The server preserves an entry's original bytes, so `http::json` parses
//! entries, and no code creates these structs.

use schemars::JsonSchema;
use serde_json::{Map, Value, json};

use tallykeep_primitives::bounded::EntryTimeMs;

/// An entry for the audit log. The server rejects it only if `type` or `action` is missing, empty or not a string.
/// Values that cannot be stored verbatim are altered, and the entry lists the changes in `altered`. The server sets
/// `id`, `timestamp` and `writtenBy`, and stores the client's values as `clientId`, `clientTime` and `clientWrittenBy`.
/// All other fields are preserved.
#[derive(Debug, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"type": "wix_request", "action": "api_call", "userId": "user-123", "ip": "1.2.3.4",
    "details": {"path": "/api/wix/content"}}))]
pub struct LogEntry {
    /// The type of the event.
    #[schemars(length(min = 1))]
    pub r#type: String,
    /// The action that was performed.
    #[schemars(length(min = 1))]
    pub action: String,
    /// The user who performed the action. Usually a string of up to 512 bytes.
    #[serde(default)]
    pub user_id: Value,
    /// The IP address that the action came from. Usually a string of up to 512 bytes.
    #[serde(default)]
    pub ip: Value,
    /// Further details. Usually an object.
    #[serde(default)]
    pub details: Value,
    /// The customer that owns the entry. A token that is bound to a tenant sets this field. Unless the value is an
    /// integer, or a string of 1 to 512 bytes without control characters, the entry belongs to no tenant.
    #[serde(default)]
    pub tenant: Value,
}

/// An entry that already has an id and a timestamp, from another audit log or from an export.
#[derive(Debug, JsonSchema)]
#[schemars(example = json!({"id": "a-1", "timestamp": 1_795_442_144_218_u64, "type": "wix_request",
    "action": "api_call"}))]
pub struct ImportedEntry {
    /// The entry's id, which is kept.
    #[schemars(regex(pattern = r"^[A-Za-z0-9_-]{1,64}$"))]
    pub id: String,
    /// The entry's time, which is kept, in ms since the Unix epoch. A time before 1971 is rejected.
    pub timestamp: EntryTimeMs,
    /// The entry's fields other than `id` and `timestamp`.
    #[serde(flatten)]
    pub entry: LogEntry,
}

/// A stored audit entry, including any additional fields that the client sent.
#[derive(Debug, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("additionalProperties" = true), example = json!({
    "id": "01a208b0-f3da-7000-8000-d7a1c3587c45", "timestamp": 1_795_442_144_218_u64, "type": "wix_request",
    "action": "api_call", "userId": "user-123", "ip": "1.2.3.4", "details": {"path": "/api/wix/content"},
}))]
pub struct Entry {
    /// The entry's id.
    pub id: String,
    /// The entry's time, in ms since the Unix epoch.
    pub timestamp: u64,
    /// The type of the event.
    pub r#type: String,
    /// The action that was performed.
    pub action: String,
    /// The user who performed the action.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_id: Option<String>,
    /// The IP address that the action came from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ip: Option<String>,
    /// Further details.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<Map<String, Value>>,
    /// The customer that owns the entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The id of the token that logged the entry, if the cluster requires tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub written_by: Option<String>,
    /// The changes that the server made to the client's values in order to store the entry.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub altered: Vec<Alteration>,
}

/// A change that the server made to a client's value in order to store it.
#[derive(Debug, JsonSchema)]
pub struct Alteration {
    /// The kind of change: `latin1`, `quoted`, `escaped`, `cut`, `renamed`, `wrapped`, or `more` for changes that are
    /// not listed.
    pub how: String,
    /// The path of the altered value in the entry, as a JSON Pointer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The original length of a truncated string, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The SHA-256 of the original text, in hexadecimal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
    /// For the kind `more`: the number of further alterations that are not listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
}
