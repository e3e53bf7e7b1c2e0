//! Bodies of `/usage` and `/grants`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::{Integer, Name, Requests, TimeMs};
use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::spreadsheet::escape;
use tallykeep_primitives::time::format_millis;
use tallykeep_primitives::usage::{Credits, Grant, Statement};

/// An identifier's usage of a metered limit in one period.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"type": "api", "identifier": "acme", "limit": "calls", "startTime": 1_796_083_200_000_u64,
    "endTime": 1_798_761_600_000_u64, "status": "open", "allowance": 1000, "admitted": 870, "refunded": 20, "corrections": 0, "total": 850,
    "overage": 0, "timeZone": "UTC", "lastDate": "2026-12-31", "days": {"2026-12-02": 850}, "incomplete": false, "receipts": []}))]
pub struct UsagePeriod {
    /// The policy's type.
    pub r#type: String,
    /// The identifier.
    pub identifier: String,
    /// Whether the period is still open, or closed by a usage statement.
    pub status: UsageStatus,
    /// The period and its usage, including corrections.
    #[serde(flatten)]
    pub statement: Statement,
    /// The part of `total` that corrections added after the statement was written. Refunds can make it negative.
    pub corrections: i64,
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
    /// The column names for [`Self::to_row`], separated by commas.
    pub const COLUMNS: &str = "type,identifier,limit,startTime,endTime,status,allowance,admitted,refunded,corrections,total,\
        overage,opening,granted,returned,used,expired,revoked,closing,incomplete";

    /// Formats the period as a table row, escaping text that a spreadsheet would run as a formula.
    pub fn to_row(&self) -> Vec<String> {
        let Statement { allowance, admitted, refunded, total, overage, .. } = self.statement;
        let Statement { limit, start_time, end_time, credits, incomplete, .. } = &self.statement;
        let Credits { opening, granted, returned, used, expired, revoked, closing } =
            credits.unwrap_or_default();
        let mut row = Vec::from(
            [&self.r#type, &self.identifier, limit].map(|text| escape(text).into_owned()),
        );
        row.extend([*start_time, *end_time].map(format_millis));
        row.push(if self.status == UsageStatus::Open { "open" } else { "closed" }.to_owned());
        row.extend([allowance, admitted, refunded].map(|sum| sum.to_string()));
        row.extend([self.corrections, total, overage].map(|sum| sum.to_string()));
        row.extend(
            [opening, granted, returned, used, expired, revoked, closing]
                .map(|sum| sum.to_string()),
        );
        row.push(incomplete.to_string());
        row
    }
}

/// A request to grant prepaid credits. Repeating it changes nothing.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"type": "api", "identifier": "acme", "id": "pi_3Nx", "limit": "tokens", "amount": 5000}))]
pub struct NewGrant {
    /// The policy's type.
    pub r#type: Name,
    /// The identifier that gets the credits.
    pub identifier: Name,
    /// An id that is unique for this type and identifier, such as that of the payment.
    pub id: Name,
    /// The name of a metered limit with a `period`.
    pub limit: Name,
    /// The number of credits.
    pub amount: Integer<1, REQUESTS_MAX>,
    /// When unused credits expire, in ms since the Unix epoch; by default never.
    pub expires_time: Option<TimeMs>,
}

/// A request to revoke a grant, wholly or in part. Repeating it changes nothing.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"type": "api", "identifier": "acme", "id": "pi_3Nx"}))]
pub struct Revocation {
    /// The policy's type.
    pub r#type: Name,
    /// The identifier that has the grant.
    pub identifier: Name,
    /// The grant's id.
    pub id: Name,
    /// The grant's new amount; by default 0. The difference from its current amount is removed from its balance.
    pub amount: Option<Requests>,
}

/// The credits of an identifier.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Grants {
    /// The grants with credits left. Those of one limit are in the order of their use.
    pub grants: Vec<Grant>,
    /// The credits that refunds have returned and that are not used yet, by limit name. They never expire.
    pub returned: BTreeMap<String, u64>,
}
