//! Statements, grants, and the entries of the usage logs that record them. The state machine and the API share these types.
//!
//! A usage log entry is an audit entry whose `type` is the policy's type, whose `userId` is the identifier, and whose
//! `action` and `details` are a variant of [`Action`].

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::bounds::REQUESTS_MAX;
use crate::limit::Limit;
use crate::terms::{LimitChanges, Terms};

/// The binding under which clients read the usage logs.
pub const BINDING: &str = "tallykeep.usage";
/// The `action` of an [`Action::Statement`].
pub const STATEMENT: &str = "statement";
/// The `action` of an [`Action::Correction`].
pub const CORRECTION: &str = "correction";

/// The JSON fields of a usage log entry, except for `id` and `timestamp`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UsageEntry {
    /// The policy's type.
    pub r#type: String,
    /// The event that the entry records.
    #[serde(flatten)]
    pub action: Action,
    /// The identifier. It is empty, and omitted, for a change of a policy or a plan.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user_id: String,
    /// The namespace of the policy's binding, in hexadecimal digits.
    pub namespace: String,
}

/// The event that a usage log entry records. An `author` is the name of a token, or `None` in a cluster without tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", content = "details", rename_all = "snake_case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Action {
    /// A period has ended.
    Statement(Statement),
    /// Usage or a refund was recorded in a period that already has a statement. The amounts add to those of the statement.
    Correction(Statement),
    /// The total of the period that contains `time` was lowered by `amount`. A statement or a correction includes it.
    Refund { limit: String, amount: u64, returned: Returned, time: u64, author: Option<String> },
    /// The `total` of an open period has reached `percent` of its `allowance`.
    Threshold { limit: String, percent: u16, allowance: u64, total: u64 },
    /// The unused allowance plus the credits have fallen to `remaining`, which is at most `threshold`.
    LowBalance { limit: String, threshold: u64, remaining: u64 },
    /// The identifier's terms were changed.
    Terms { before: Box<Terms>, after: Box<Terms>, author: Option<String> },
    /// A grant was created.
    Grant { grant: Grant, author: Option<String> },
    /// A grant was revoked, wholly or in part.
    Revocation { grant: Grant, author: Option<String> },
    /// `amount` credits have expired: at the grant's expiry time, or when a refund returned them to it afterwards.
    Expiry { grant: Grant, amount: u64 },
    /// Support has released a `reservation`, which had `reserved` these costs, by limit.
    Release { reservation: String, reserved: BTreeMap<String, u64>, author: Option<String> },
    /// A policy that is or was metered was stored or deleted. The limits are `None` where there is no policy.
    Policy { before: Option<Vec<Limit>>, after: Option<Vec<Limit>>, author: Option<String> },
    /// A `plan` of a metered policy was stored or deleted. Its changes are `None` where there is no such plan.
    Plan {
        plan: String,
        before: Option<LimitChanges>,
        after: Option<LimitChanges>,
        author: Option<String>,
    },
}

/// How usage was paid for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payment {
    /// The part that the period's allowance covered.
    pub allowance: u64,
    /// The part that credits covered.
    pub credits: u64,
    /// The part that neither covered.
    pub overage: u64,
}

impl Payment {
    /// Returns the sum of the three parts.
    pub fn total(self) -> u64 {
        self.allowance.saturating_add(self.credits).saturating_add(self.overage)
    }

    /// Adds each part of `other`.
    pub fn add(&mut self, other: Self) {
        self.allowance = self.allowance.saturating_add(other.allowance);
        self.credits = self.credits.saturating_add(other.credits);
        self.overage = self.overage.saturating_add(other.overage);
    }
}

/// What a refund has returned of one metered limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Returned {
    /// The part that returned to the period's allowance.
    pub allowance: u64,
    /// The part that returned to the grants that had paid it.
    pub credits: u64,
    /// The part that lowered the overage.
    pub overage: u64,
    /// The part of `credits` that expired at once, because its grant has expired.
    pub expired: u64,
    /// The part of `credits` that was revoked at once, because its grant has been revoked.
    pub revoked: u64,
    /// The part of the requested amount that remains billed, because the refund reached a bound on grants or credits.
    pub unrefunded: u64,
}

impl Returned {
    /// Returns the amount by which the bill was lowered.
    pub fn total(self) -> u64 {
        self.allowance + self.credits + self.overage
    }
}

/// The usage of one metered limit in one period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Statement {
    /// A text that depends only on the account, the limit and the period's start. If a restored or recovered cluster issues
    /// the period's statement again, that statement has the same key. Omitted for corrections and open periods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The limit's name.
    pub limit: String,
    /// When the period begins, in ms since the Unix epoch.
    pub start_time: u64,
    /// When the next period begins, in ms since the Unix epoch.
    pub end_time: u64,
    /// The time zone of `lastDate` and `days`.
    pub time_zone: String,
    /// The period's last day, such as `2027-01-31`.
    pub last_date: String,
    /// The identifier's plan: now, or when the period ended; null if it had none.
    pub plan: Option<String>,
    /// The period's allowance: now, or when the period ended.
    pub allowance: u64,
    /// The cost of all admitted checks, charges and final reservations.
    pub admitted: u64,
    /// The sum of the refunds.
    pub refunded: u64,
    /// `admitted - refunded`, and also `paidByAllowance + paidByCredits + overage`. A correction contains the changes of the
    /// total and of these parts, which can be negative.
    pub total: i64,
    /// The part of `total` that the allowance covered.
    pub paid_by_allowance: i64,
    /// The part of `total` that credits covered, even if they were drawn after the period had ended.
    pub paid_by_credits: i64,
    /// The part of `total` that neither the allowance nor credits covered.
    pub overage: i64,
    /// The `total` by date. A refund counts on the day of its own time, so a day can be negative.
    pub days: BTreeMap<String, i64>,
    /// How the balance of prepaid credits changed; omitted if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credits: Option<Credits>,
    /// Whether a restore may have lost usage or grants of this period.
    pub incomplete: bool,
    /// The name of the token that recorded usage or a refund after the period had ended; omitted if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
}

/// The credits of a period: `opening + granted + returned - used - expired - revoked = closing`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Credits {
    /// The balance when the period began.
    pub opening: u64,
    /// The amounts of new grants.
    pub granted: u64,
    /// The credits that refunds returned, and expired credits that returned to pay for an earlier reservation.
    pub returned: u64,
    /// The credits that requests used.
    pub used: u64,
    /// The credits that expired.
    pub expired: u64,
    /// The credits that were revoked.
    pub revoked: u64,
    /// The balance when the period ended, or now if it is open.
    pub closing: u64,
}

/// Prepaid credits of one identifier for one metered limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = serde_json::json!({"id": "pi_3Nx", "limit": "tokens", "state": "active", "amount": 5000,
    "originalAmount": 5000, "used": 1800, "balance": 3200, "removed": 0, "createdTime": 1_798_761_600_000_u64,
    "expiresTime": null}))]
pub struct Grant {
    /// The id that the grant's creator chose.
    pub id: String,
    /// The limit's name.
    pub limit: String,
    /// Whether the grant can still be used.
    pub state: GrantState,
    /// The credits that were granted and not revoked.
    pub amount: u64,
    /// The `amount` with which the grant was created.
    pub original_amount: u64,
    /// The credits that have paid for usage, minus those that refunds returned. After a revocation, this can exceed `amount`.
    pub used: u64,
    /// The credits that are left.
    pub balance: u64,
    /// The credits that the latest revocation removed from `balance`. It cannot remove those that were already used.
    pub removed: u64,
    /// When the grant was created, in ms since the Unix epoch.
    pub created_time: u64,
    /// When the balance expires, in ms since the Unix epoch; null if it never does.
    pub expires_time: Option<u64>,
}

/// The state of a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum GrantState {
    /// The grant has credits left.
    Active,
    /// All credits were used.
    Used,
    /// The grant has expired.
    Expired,
    /// The whole grant was revoked.
    Revoked,
}

impl Grant {
    /// Returns the credits that a request can draw at `now_ms`, in ms since the Unix epoch.
    pub fn balance_at(&self, now_ms: u64) -> u64 {
        if self.has_expired(now_ms) { 0 } else { self.balance }
    }

    /// Returns true if the grant has expired by `now_ms`, in ms since the Unix epoch.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        // Setting the clock back does not undo an expiry that is already recorded.
        self.state == GrantState::Expired
            || self.expires_time.is_some_and(|expires_ms| expires_ms <= now_ms)
    }

    /// Returns the credits that are neither used nor revoked: the balance, plus those that have expired.
    pub fn unused(&self) -> u64 {
        self.amount.saturating_sub(self.used)
    }
}

impl Credits {
    /// Returns the credits of a period that opens with `balance`, and has no changes yet.
    pub fn with_opening(balance: u64) -> Self {
        Self { opening: balance, closing: balance, ..Self::default() }
    }

    /// Adds the changes in `other`, and recomputes the closing balance.
    pub fn add_changes(&mut self, other: Self) {
        self.granted += other.granted;
        self.returned += other.returned;
        self.used += other.used;
        self.expired += other.expired;
        self.revoked += other.revoked;
        let removed = self.used + self.expired + self.revoked;
        self.closing = (self.opening + self.granted + self.returned).saturating_sub(removed);
    }
}

impl Statement {
    /// Adds a correction of the same period. `admitted` and `refunded` stop at [`REQUESTS_MAX`].
    pub fn add_correction(&mut self, correction: Self) {
        self.admitted = REQUESTS_MAX.min(self.admitted + correction.admitted);
        self.refunded = REQUESTS_MAX.min(self.refunded + correction.refunded);
        self.paid_by_allowance =
            self.paid_by_allowance.saturating_add(correction.paid_by_allowance);
        self.paid_by_credits = self.paid_by_credits.saturating_add(correction.paid_by_credits);
        self.overage = self.overage.saturating_add(correction.overage);
        self.total = self.total.saturating_add(correction.total);
        for (date, amount) in correction.days {
            let total = self.days.entry(date).or_default();
            *total = total.saturating_add(amount);
        }
        match (&mut self.credits, correction.credits) {
            (Some(credits), changes) => credits.add_changes(changes.unwrap_or_default()),
            (None, credits) => self.credits = credits,
        }
        self.incomplete |= correction.incomplete;
    }
}

impl Action {
    /// Returns the value of the entry's `action` field.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Statement(_) => STATEMENT,
            Self::Correction(_) => CORRECTION,
            Self::Refund { .. } => "refund",
            Self::Threshold { .. } => "threshold",
            Self::LowBalance { .. } => "low_balance",
            Self::Terms { .. } => "terms",
            Self::Grant { .. } => "grant",
            Self::Revocation { .. } => "revocation",
            Self::Expiry { .. } => "expiry",
            Self::Release { .. } => "release",
            Self::Policy { .. } => "policy",
            Self::Plan { .. } => "plan",
        }
    }
}

impl UsageEntry {
    /// Serializes the entry's JSON fields, without braces.
    pub fn json_fields(&self) -> String {
        let object = serde_json::to_string(self).expect("an entry has only numbers and strings");
        object[1..object.len() - 1].to_owned()
    }

    /// Parses the text of an entry. Returns `None` if it is not a usage entry, for example because it is redacted.
    pub fn parse(text: &[u8]) -> Option<Self> {
        serde_json::from_slice(text).ok()
    }
}
