//! The entries of the usage logs, in which the nodes record what metered limits have granted.
//!
//! Each is an audit entry whose `type` is the policy's type, whose `userId` is the identifier, and whose `action` is
//! the name of a variant of [`Action`]. Its `details` contain the fields of the [`Period`] and of that variant.

use serde::{Deserialize, Serialize};

/// The binding under which clients read the usage logs.
pub const BINDING: &str = "tallykeep.usage";

/// The JSON fields of a usage log entry, except for `id` and `timestamp`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UsageEntry {
    /// The policy's type.
    pub r#type: String,
    /// The event that the entry records.
    #[serde(flatten)]
    pub action: Action,
    /// The identifier.
    pub user_id: String,
}

/// One period of one limit. Together with the policy type and the identifier, it identifies a statement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Period {
    /// The namespace of the limiters' binding, in hexadecimal digits.
    pub namespace: String,
    /// The limit's name.
    pub limit: String,
    /// When the period begins, in ms since the Unix epoch.
    pub start_time: u64,
    /// When the next period begins, in ms since the Unix epoch.
    pub end_time: u64,
}

/// The event that a usage log entry records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", content = "details", rename_all = "snake_case")]
pub enum Action {
    /// A period has ended. One statement is written for each period in which the identifier was granted a request.
    Statement {
        /// The period.
        #[serde(flatten)]
        period: Period,
        /// The limit that applied to the period's last request; `None` if the identifier was unlimited.
        quota: Option<u64>,
        /// The cost of all admitted checks, charges and committed reservations.
        granted: u64,
        /// The absolute value of the sum of the corrections for [`Reason::Refund`].
        refunded: u64,
        /// The absolute value of the sum of the corrections for [`Reason::Reset`].
        reset: u64,
        /// `granted - refunded - reset`.
        total: u64,
    },
    /// The total of an open period was lowered, or such a reduction was undone. The period's statement includes the
    /// amount.
    Correction {
        /// The period.
        #[serde(flatten)]
        period: Period,
        /// The reason for the correction.
        reason: Reason,
        /// The amount added to the total.
        amount: i64,
    },
    /// A period's total changed after its statement was written, because a reservation was committed or released, or
    /// the cluster's clock was set back into the period.
    LateCorrection {
        /// The period.
        #[serde(flatten)]
        period: Period,
        /// The amount added to the statement's total.
        amount: i64,
    },
    /// The total has reached a percentage of the limit.
    Threshold {
        /// The period.
        #[serde(flatten)]
        period: Period,
        /// The percentage that was reached.
        percent: u16,
        /// The limit.
        quota: u64,
        /// The total after the request that reached the threshold.
        total: u64,
    },
}

/// Why a total was corrected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reason {
    /// Requests were refunded.
    Refund,
    /// The count was reset.
    Reset,
}

impl Action {
    /// Returns the value of the entry's `action` field.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Statement { .. } => STATEMENT,
            Self::Correction { .. } => "correction",
            Self::LateCorrection { .. } => LATE_CORRECTION,
            Self::Threshold { .. } => "threshold",
        }
    }

    /// Returns the period that the entry refers to.
    pub fn period(&self) -> &Period {
        let (Self::Statement { period, .. }
        | Self::Correction { period, .. }
        | Self::LateCorrection { period, .. }
        | Self::Threshold { period, .. }) = self;
        period
    }
}

/// The `action` of an [`Action::Statement`].
pub const STATEMENT: &str = "statement";
/// The `action` of an [`Action::LateCorrection`].
pub const LATE_CORRECTION: &str = "late_correction";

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
