//! Request and response bodies of `/feed`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use tallykeep_primitives::bounded::Integer;
use tallykeep_primitives::bounds::{CURSOR_CHARS_MAX, FEED_WAIT_MS_MAX, QUERY_LIMIT_MAX};
use tallykeep_primitives::present::NotNull;

use super::filter::with_read_filter;
use crate::Entry;

with_read_filter! {
    /// The body of `/feed`. The filters are those of `/query`.
    #[derive(Debug, Deserialize, JsonSchema)]
    #[serde(rename_all = "camelCase")]
    #[schemars(deny_unknown_fields, example = json!({"start": "oldest", "limit": 100}))]
    pub struct Feed<'a> {
        /// The `cursor` of the previous page, from any node.
        #[schemars(length(max = CURSOR_CHARS_MAX))]
        pub cursor: Option<String>,
        /// Where to start if there is no `cursor`. By default at the oldest entry.
        #[serde(default, with = "NotNull::<FeedStart>")]
        pub start: Option<FeedStart>,
        /// How long to wait for a new entry if none is available, in ms; 0 by default.
        pub wait_ms: Option<Integer<0, FEED_WAIT_MS_MAX>>,
        /// The maximum number of entries; 100 by default.
        pub limit: Option<Integer<1, { QUERY_LIMIT_MAX as u64 }>>,
    }
}

/// Where to start reading the feed if the request has no cursor.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum FeedStart {
    /// At the oldest entry that has not expired.
    Oldest,
    /// After the newest entry.
    Now,
}

/// A page of a feed.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct FeedPage {
    /// The entries, in commit order.
    pub entries: Vec<FeedItem>,
    /// The number of entries on this page.
    pub count: u64,
    /// The cursor for the next page.
    pub cursor: String,
    /// Whether more entries are available after this page.
    pub more: bool,
}

/// An audit entry, and the log that contains it.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct FeedItem {
    /// The log's name, such as `2024-01-15`, or its id if no client has addressed the log by name.
    pub log: String,
    /// The entry as it is stored.
    #[schemars(with = "Entry")]
    pub entry: Box<RawValue>,
}
