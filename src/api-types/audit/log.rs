//! Bodies of `/log`, `/query`, `/count`, `/admin/import` and `/admin/tail`, except for the entries themselves.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use tallykeep_primitives::bounded::Integer;
use tallykeep_primitives::bounds::{CURSOR_CHARS_MAX, QUERY_LIMIT_MAX, TIME_MS_MAX};
use tallykeep_primitives::denial::DenialReason;

use super::filter::with_read_filter;
use crate::{Entry, Problem, Results, SuccessResponse};

with_read_filter! {
    /// The body of `/query`. An entry must match all filters that are present. None may be null.
    #[derive(Debug, Deserialize, JsonSchema)]
    #[serde(rename_all = "camelCase")]
    #[schemars(deny_unknown_fields, example = json!({"type": "wix_request", "limit": 100}))]
    pub struct Query<'a> {
        /// The order of the entries. By default the newest is first.
        pub order: Option<Order>,
        /// The maximum number of entries; 100 by default.
        pub limit: Option<Integer<0, { QUERY_LIMIT_MAX as u64 }>>,
        /// The `cursor` of the previous page of the same query.
        #[schemars(length(max = CURSOR_CHARS_MAX))]
        pub cursor: Option<String>,
    }
}

with_read_filter! {
    /// The body of `/count`. The filters are those of `/query`.
    #[derive(Debug, Deserialize, JsonSchema)]
    #[serde(rename_all = "camelCase")]
    #[schemars(deny_unknown_fields, example = json!({"type": "login", "by": "action", "intervalMs": 3_600_000}))]
    pub struct Count<'a> {
        /// Group the counts by this field: the name of a filter, such as `userId`, or `details.` followed by a path.
        #[schemars(pattern(r"^(type|action|userId|ip|tenant|writtenBy|details\.([^./!<>]|[^./][\s\S]*[^.!<>]))$"))]
        pub by: Option<String>,
        /// Group the counts by intervals of this length, in ms. Intervals are aligned to the Unix epoch.
        pub interval_ms: Option<Integer<1, TIME_MS_MAX>>,
        /// Also add up the whole numbers at this path, such as `_billed.amounts.tokens`. A path is as in `details`.
        #[schemars(pattern(r"^([^./!<>]|[^./][\s\S]*[^.!<>])$"), length(max = 512))]
        pub sum: Option<String>,
        /// The `cursor` from the previous response to the same `/count` request.
        #[schemars(length(max = CURSOR_CHARS_MAX))]
        pub cursor: Option<String>,
    }
}

/// A page of entry counts. To get the full counts, repeat the request with each returned cursor, and add up the counts and sums
/// that have the same `time` and `value`.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Counts {
    /// The count for each combination of time interval and field value that has entries, oldest first.
    pub counts: Vec<GroupCount>,
    /// The sum of the counts on this page.
    pub total: u64,
    /// The exact sum of the whole numbers at the path `sum`. Missing without `sum`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i64>")]
    pub sum: Option<i128>,
    /// The number of entries that have no whole number at that path. Missing without `sum`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsummed: Option<u64>,
    /// The cursor for the next page. Missing on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// Entries up to this time, in ms since the Unix epoch, may have expired, and are then not counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expired_until: Option<u64>,
    /// Entries up to this time, in ms since the Unix epoch, may be only in the archive, and are then not counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archived_until: Option<u64>,
    /// In `tallykeep.denials`, on the first page: the number of denials in this time range that the record has left out.
    /// Missing if there are none.
    #[serde(rename = "denialsLeftOut", skip_serializing_if = "Option::is_none")]
    pub denials_left_out: Option<u64>,
}

/// The number of entries in one group: one time interval and one value of the field in `by`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct GroupCount {
    /// The start of the interval, in ms since the Unix epoch. Missing without `intervalMs`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<u64>,
    /// The value of the field in `by`: a string, a number or a boolean. Missing for the entries that have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Value>")]
    pub value: Option<Box<RawValue>>,
    /// The number of entries.
    pub count: u64,
    /// The exact sum of the whole numbers at the path `sum`. Missing without `sum`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i64>")]
    pub sum: Option<i128>,
    /// The number of entries that have no whole number at that path. Missing without `sum`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsummed: Option<u64>,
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
    /// Entries up to this time, in ms since the Unix epoch, may be missing because they have expired. Absent unless the
    /// query's time range includes such entries.
    #[serde(rename = "expiredUntil", skip_serializing_if = "Option::is_none")]
    pub expired_until: Option<u64>,
    /// Entries up to this time, in ms since the Unix epoch, may be only in the archive. Missing unless the query's time
    /// range includes such entries.
    #[serde(rename = "archivedUntil", skip_serializing_if = "Option::is_none")]
    pub archived_until: Option<u64>,
    /// In `tallykeep.denials`, on the first page: the number of denials in this time range that the record has left out.
    /// Missing if there are none.
    #[serde(rename = "denialsLeftOut", skip_serializing_if = "Option::is_none")]
    pub denials_left_out: Option<u64>,
}

/// The response to `/log`: the entry was stored.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(example = json!({"success": true, "id": "01a208b0-f3da-7000-8000-d7a1c3587c45"}))]
pub struct LogResponse {
    /// Always `true`.
    pub success: bool,
    /// The entry's id, a UUIDv7.
    pub id: String,
}

/// The results of a batch of entries.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum LogResults {
    /// One result for each entry.
    Each(Results<LogResult>),
    /// All events of a JSON array or an NDJSON body were stored.
    All(SuccessResponse),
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
        logged: LogResponse,
        /// Whether this is the result of an earlier request with the same `Idempotency-Key`.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        replayed: bool,
    },
    /// Why the entry was not logged.
    Failed(Problem),
}

/// The response to `/admin/import`.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ImportResults {
    /// The result of each entry, in the order of the request.
    pub results: Vec<ImportResult>,
    /// Returned by a dry run that found new entries. Send it with the next batch of entries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// The result of one imported entry.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum ImportResult {
    /// The log now contains the entry or, in a dry run, would contain it.
    Imported {
        /// Always 200.
        status: u16,
        /// `true` if the entry is new, `false` if the log already contained it.
        imported: bool,
    },
    /// Why the entry cannot be imported.
    Failed(Problem),
}

/// An event of `/admin/tail`: a request that a node has served, or one check of a batch request.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TailedRequest {
    /// When the response was sent, by the cluster's clock on this node, in ms since the Unix epoch.
    pub time: u64,
    /// The node's id.
    pub node: u64,
    /// The HTTP method.
    pub method: String,
    /// The endpoint, such as `/check`.
    pub endpoint: String,
    /// The binding of the addressed object. `binding`, `class`, `name`, `id` and `identifier` are null if the request
    /// addresses no object, or ended before the object was resolved.
    pub binding: Option<String>,
    /// The object's class.
    pub class: Option<String>,
    /// The object's name.
    pub name: Option<String>,
    /// The object's id, if the request addressed the object by id.
    pub id: Option<String>,
    /// The identifier of a check.
    pub identifier: Option<String>,
    /// The HTTP status of the response, or of the individual check in a batch.
    pub status: u16,
    /// Whether the check was allowed, but a soft limit would have denied it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub would_deny: bool,
    /// Why the check was denied. A check that was denied only because of another in its atomic batch has no reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<DenialReason>,
    /// The code of the error with which the whole request failed, such as `token_rate_limited`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The time from the request headers to the response headers, in ms, with a precision of 1 µs.
    pub duration_ms: f64,
    /// The request's id, as in `X-Request-Id`.
    pub request_id: String,
}
