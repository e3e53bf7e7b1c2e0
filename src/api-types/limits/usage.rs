//! Bodies of `/usage` and `/grants`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::{Integer, Name, Requests, TimeMs};
use tallykeep_primitives::bounds::REQUESTS_MAX;
use tallykeep_primitives::month::Month;
use tallykeep_primitives::present::NotNull;
use tallykeep_primitives::spreadsheet::Cell;
use tallykeep_primitives::time::format_millis;
use tallykeep_primitives::usage::{Credits, Grant, Statement};

/// An identifier's usage of a metered limit in one period.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"type": "api", "identifier": "acme", "limit": "calls", "startTime": 1_796_083_200_000_u64,
    "endTime": 1_798_761_600_000_u64, "status": "open", "plan": "pro", "allowance": 1000, "admitted": 870, "refunded": 20,
    "corrections": 0, "total": 850, "paidByAllowance": 850, "paidByCredits": 0, "overage": 0, "timeZone": "UTC",
    "lastDate": "2026-12-31", "days": {"2026-12-02": 850}, "incomplete": false, "receipts": []}))]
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
    pub const COLUMNS: &str = "type,identifier,limit,startTime,endTime,status,plan,allowance,admitted,refunded,corrections,\
        total,paidByAllowance,paidByCredits,overage,opening,granted,returned,used,expired,revoked,closing,incomplete";

    /// Formats the period as a table row.
    pub fn to_row(&self) -> Vec<Cell<'_>> {
        let Statement { allowance, admitted, refunded, total, .. } = self.statement;
        let Statement { paid_by_allowance, paid_by_credits, overage, .. } = self.statement;
        let Statement { limit, start_time, end_time, plan, credits, incomplete, .. } =
            &self.statement;
        let Credits { opening, granted, returned, used, expired, revoked, closing } =
            credits.unwrap_or_default();
        let mut row = Vec::from([&self.r#type, &self.identifier, limit].map(Cell::text));
        row.extend([*start_time, *end_time].map(format_millis).map(Cell::text));
        row.push(Cell::text(if self.status == UsageStatus::Open { "open" } else { "closed" }));
        row.push(Cell::text(plan.as_deref().unwrap_or_default()));
        row.extend([allowance, admitted, refunded].map(Cell::number));
        row.extend(
            [self.corrections, total, paid_by_allowance, paid_by_credits, overage]
                .map(Cell::number),
        );
        row.extend([opening, granted, returned, used, expired, revoked, closing].map(Cell::number));
        row.push(Cell::text(incomplete.to_string()));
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
    #[serde(default, with = "NotNull::<Requests>")]
    pub amount: Option<Requests>,
}

/// A page of the grants that have credits left.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Grants {
    /// The grants. Those of one type and identifier are on the same page, and those of one limit in the order of their use.
    pub grants: Vec<IdentifierGrant>,
    /// The cursor for the next page, if there may be more grants. A page may be short or empty and still have a cursor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// A grant, and the identifier that has it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"type": "api", "identifier": "acme", "id": "pi_3Nx", "limit": "tokens", "state": "active",
    "amount": 5000, "originalAmount": 5000, "used": 1800, "balance": 3200, "removed": 0,
    "createdTime": 1_798_761_600_000_u64, "expiresTime": null}))]
pub struct IdentifierGrant {
    /// The policy's type.
    pub r#type: String,
    /// The identifier.
    pub identifier: String,
    /// The grant.
    #[serde(flatten)]
    pub grant: Grant,
}

impl IdentifierGrant {
    /// The column names for [`Self::to_row`], separated by commas.
    pub const COLUMNS: &str =
        "type,identifier,limit,id,amount,used,balance,createdTime,expiresTime";

    /// Formats the grant as a table row.
    pub fn to_row(&self) -> Vec<Cell<'_>> {
        let Self { r#type, identifier, grant } = self;
        let mut row = Vec::from([r#type, identifier, &grant.limit, &grant.id].map(Cell::text));
        row.extend([grant.amount, grant.used, grant.balance].map(Cell::number));
        row.push(Cell::text(format_millis(grant.created_time)));
        row.push(Cell::text(grant.expires_time.map(format_millis).unwrap_or_default()));
        row
    }
}

/// A page of the grants that had credits or changed in a calendar month.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MonthGrants {
    /// The month, in UTC.
    pub month: Month,
    /// Whether the figures can still change, because the month's end is not confirmed or its expiries are not applied.
    pub provisional: bool,
    /// The grants. Those of one type and identifier are on the same page, in the order of their creation.
    pub grants: Vec<MonthGrant>,
    /// The cursor for the next page, if there may be more grants. A page may be short or empty and still have a cursor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// A grant's credits in a calendar month.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"month": "2026-12", "type": "api", "identifier": "acme", "limit": "tokens", "id": "pi_3Nx",
    "opening": 5000, "granted": 0, "returned": 20, "used": 1820, "expired": 0, "revoked": 0, "closing": 3200,
    "createdTime": 1_795_441_800_000_u64, "expiresTime": null, "provisional": false}))]
pub struct MonthGrant {
    /// The month, in UTC.
    pub month: Month,
    /// The policy's type.
    pub r#type: String,
    /// The identifier.
    pub identifier: String,
    /// The limit's name.
    pub limit: String,
    /// The grant's id.
    pub id: String,
    /// The grant's balances and their changes.
    #[serde(flatten)]
    pub credits: Credits,
    /// When the grant was created, in ms since the Unix epoch.
    pub created_time: u64,
    /// When the balance expires, in ms since the Unix epoch; null if it never does.
    pub expires_time: Option<u64>,
    /// Whether the figures can still change.
    pub provisional: bool,
}

impl MonthGrant {
    /// The column names for [`Self::to_row`], separated by commas.
    pub const COLUMNS: &str = "month,type,identifier,limit,id,opening,granted,returned,used,expired,revoked,closing,\
        createdTime,expiresTime,provisional";

    /// Formats the credits as a table row.
    pub fn to_row(&self) -> Vec<Cell<'_>> {
        let Credits { opening, granted, returned, used, expired, revoked, closing } = self.credits;
        let mut row = vec![Cell::text(self.month.to_string())];
        row.extend([&self.r#type, &self.identifier, &self.limit, &self.id].map(Cell::text));
        row.extend([opening, granted, returned, used, expired, revoked, closing].map(Cell::number));
        row.push(Cell::text(format_millis(self.created_time)));
        row.push(Cell::text(self.expires_time.map(format_millis).unwrap_or_default()));
        row.push(Cell::text(self.provisional.to_string()));
        row
    }
}

/// A page of grants: their present state, or with `month` their credits in that month.
#[derive(JsonSchema)]
#[serde(untagged)]
pub enum GrantsPage {
    /// The response to a request with `month`.
    Month(MonthGrants),
    /// The response to any other request.
    Present(Grants),
}
