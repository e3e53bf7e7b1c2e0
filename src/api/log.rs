//! `/log`, `/query`, `/admin/import` and `/admin/tail`, without the entries themselves.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use tallykeep_types::bounded::{Integer, TimeMs};
use tallykeep_types::bounds::{CURSOR_CHARS_MAX, QUERY_LIMIT_MAX};

use super::{Done, Entry, Problem, Results};

/// The body of `/query`. A field that is missing or null does not filter.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields, example = json!({"type": "wix_request", "limit": 100}))]
pub struct Query<'a> {
    /// Only entries from this time on, in ms since the Unix epoch.
    pub start_time: Option<TimeMs>,
    /// Only entries up to and including this time, in ms since the Unix epoch. It must not be before `startTime`.
    pub end_time: Option<TimeMs>,
    /// Only entries with this `type`.
    #[serde(borrow)]
    #[schemars(with = "Option<String>")]
    pub r#type: Option<&'a RawValue>,
    /// Only entries with this `action`.
    #[serde(borrow)]
    #[schemars(with = "Option<String>")]
    pub action: Option<&'a RawValue>,
    /// Only entries with this `userId`, as the client sent it or as it is stored.
    #[serde(borrow)]
    #[schemars(with = "Option<Value>")]
    pub user_id: Option<&'a RawValue>,
    /// Only entries with this `ip`, as the client sent it or as it is stored.
    #[serde(borrow)]
    #[schemars(with = "Option<Value>")]
    pub ip: Option<&'a RawValue>,
    /// Only entries of this tenant.
    #[serde(borrow)]
    #[schemars(with = "Option<String>")]
    pub tenant: Option<&'a RawValue>,
    /// The order of the entries. By default the newest is first.
    pub order: Option<Order>,
    /// The maximum number of entries; 100 by default.
    pub limit: Option<Integer<0, { QUERY_LIMIT_MAX as u64 }>>,
    /// The `cursor` of the previous page of the same query.
    #[schemars(length(max = CURSOR_CHARS_MAX))]
    pub cursor: Option<String>,
}

/// The order of entries.
#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Order {
    /// The newest first.
    Desc,
    /// The oldest first.
    Asc,
}

/// A page of entries.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Page {
    /// The entries.
    #[schemars(with = "Vec<Entry>")]
    pub entries: Vec<Box<RawValue>>,
    /// The number of entries on this page.
    pub count: u64,
    /// The cursor for the next page. Missing on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// Entries up to this time, in ms since the Unix epoch, may be only in the archive. Missing unless the query reaches
    /// back that far.
    #[serde(rename = "archivedUntil", skip_serializing_if = "Option::is_none")]
    pub archived_until: Option<u64>,
}

/// The entry is in the log.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(example = json!({"success": true, "id": "01a208b0-f3da-7000-8000-d7a1c3587c45"}))]
pub struct Logged {
    /// Always `true`.
    pub success: bool,
    /// The entry's id, a UUIDv7.
    pub id: String,
}

/// The results of a batch of entries.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum LogResults {
    /// Of each entry.
    Each(Results<LogResult>),
    /// All events of an array, or of lines, are in the log.
    All(Done),
}

/// The result of one entry of a batch.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum LogResult {
    /// The entry is in the log.
    Logged {
        /// Always 200.
        status: u16,
        /// The body that `/log` would return.
        #[serde(flatten)]
        logged: Logged,
        /// Whether this is the result of an earlier request with the same `Idempotency-Key`.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        replayed: bool,
    },
    /// Why the entry was not logged.
    Failed(Problem),
}

/// The answer to `/admin/import`.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ImportResults {
    /// The result of each entry, in the order of the request.
    pub results: Vec<ImportResult>,
    /// In a dry run that has found new entries: send this with the entries that follow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// The result of one imported entry.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum ImportResult {
    /// The entry is in the log. In a dry run: it would be.
    Imported {
        /// Always 200.
        status: u16,
        /// `true` if the entry is new, `false` if the log already had it.
        imported: bool,
    },
    /// Why the entry cannot be imported.
    Failed(Problem),
}

/// A request that a node has answered, or one of its checks.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TailedRequest {
    /// When it was answered, by the cluster's clock on this node, in ms since the Unix epoch.
    pub time: u64,
    /// The node's id.
    pub node: u64,
    /// The HTTP method.
    pub method: String,
    /// The endpoint, such as `/check`.
    pub endpoint: String,
    /// The object's binding. This field and the next four are null if the request is not about an object, or was
    /// answered before the object was known.
    pub binding: Option<String>,
    /// The object's class.
    pub class: Option<String>,
    /// The object's name.
    pub name: Option<String>,
    /// The object's id, if the request named it by that.
    pub id: Option<String>,
    /// The identifier of a check.
    pub identifier: Option<String>,
    /// The answer's status, or that of the check's own result.
    pub status: u16,
    /// The time from the request's head to the answer's head, in ms, with a precision of 1 µs.
    pub duration_ms: f64,
    /// The request's id, as in `X-Request-Id`.
    pub request_id: String,
}
