//! Response bodies of `/usage`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::spreadsheet::escape;

/// An identifier's usage of a metered limit in one period.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"type": "api", "identifier": "acme", "limit": "calls", "startTime": 1_796_083_200_000_u64,
    "endTime": 1_798_761_600_000_u64, "status": "open", "quota": 1000, "granted": 870, "refunded": 20, "reset": 0, "late": 0,
    "total": 850, "receipts": []}))]
pub struct UsagePeriod {
    /// The policy's type.
    pub r#type: String,
    /// The identifier.
    pub identifier: String,
    /// The limit's name.
    pub limit: String,
    /// When the period begins, in ms since the Unix epoch.
    pub start_time: u64,
    /// When the next period begins, in ms since the Unix epoch.
    pub end_time: u64,
    /// Whether the period is still open, or closed by a usage statement.
    pub status: UsageStatus,
    /// The number of requests that the limit allows. For a closed period, this is the value at the time of the period's
    /// last request. Null if the identifier has no limit.
    pub quota: Option<u64>,
    /// The total cost of all allowed checks, charges and committed reservations.
    pub granted: u64,
    /// The part of `granted` that was refunded.
    pub refunded: u64,
    /// The part of `granted` that resets removed from the count.
    pub reset: u64,
    /// The net usage that was recorded after the period's statement was written.
    pub late: i64,
    /// `granted - refunded - reset + late`, but at least 0.
    pub total: i64,
    /// The URL paths of the receipts for the period's statement, and for the first 999 corrections that were recorded
    /// after the statement.
    pub receipts: Vec<String>,
}

/// `open` while usage is being counted, `closed` once the period's statement is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum UsageStatus {
    /// Usage is still being counted.
    Open,
    /// The period's statement is written.
    Closed,
}

/// A page of periods: the open ones, and then the closed ones, newest first.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct UsagePage {
    /// The periods.
    pub periods: Vec<UsagePeriod>,
    /// The cursor for the next page, if there may be more periods. A page may be short or empty and still have a
    /// cursor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

impl UsagePeriod {
    /// The column names for [`Self::to_row`].
    pub const COLUMNS: [&str; 12] = [
        "type",
        "identifier",
        "limit",
        "startTime",
        "endTime",
        "status",
        "quota",
        "granted",
        "refunded",
        "reset",
        "late",
        "total",
    ];

    /// Formats the period as a table row, escaping text that a spreadsheet would run as a formula. `format_time`
    /// formats ms since the Unix epoch.
    pub fn to_row(&self, format_time: impl Fn(u64) -> String) -> [String; 12] {
        [
            escape(&self.r#type).into_owned(),
            escape(&self.identifier).into_owned(),
            escape(&self.limit).into_owned(),
            format_time(self.start_time),
            format_time(self.end_time),
            if self.status == UsageStatus::Open { "open" } else { "closed" }.to_owned(),
            self.quota.map(|quota| quota.to_string()).unwrap_or_default(),
            self.granted.to_string(),
            self.refunded.to_string(),
            self.reset.to_string(),
            self.late.to_string(),
            self.total.to_string(),
        ]
    }
}
