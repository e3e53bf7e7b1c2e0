//! The bodies of the HTTP API, one struct each. The node reads and writes bodies with it, `/openapi.json` describes
//! them by it, and the commands of `tallykeep` use it too.
//!
//! The doc comments of types and fields are the descriptions that the API's users read. Every time is in ms since the
//! Unix epoch.
//!
//! Audit entries are an exception. Their bytes are kept as they came, so `http::json` parses them. The structs here
//! only describe them. [`cluster::backup`] is the body of a backup, and [`cluster::secret`] the text of a token.

mod audit;
mod batch;
pub mod bounds;
pub mod cluster;
mod limits;
mod read;

pub use audit::entries::{Alteration, Entry, ImportedEntry, LogEntry};
pub use audit::feed::{Feed, FeedItem, FeedPage, FeedStart};
pub use audit::filter::RawFilter;
pub use audit::legal_holds::{LegalHold, LegalHolds, NewLegalHold};
pub use audit::log::{
    Count, Counts, GroupCount, ImportResult, ImportResults, LogResult, LogResults, Logged, Order,
    Page, Query, TailedRequest,
};
pub use audit::redactions::{
    Erasure, FilteredRedaction, NewRedaction, RedactedEntry, RedactedLog, Redaction, Redactions,
    RepeatedRedactions,
};
pub use batch::{CheckBatch, ImportBatch, Items, LogBatch};
pub use cluster::clock::{Clock, ConfirmClock};
pub use cluster::health::{Finding, FindingKind, Severity};
pub use cluster::join::{
    Admission, Candidate, CreatedJoinToken, JoinToken, JoinTtlMs, NewJoinToken, Place,
};
pub use cluster::objects::{Binding, Bindings, Object, Objects, Row, ShownObject};
pub use cluster::settings::{
    AnswersMax, HOW_TO_CONFIRM, KeyRetentionMs, ObjectBytesMax, ObjectsMax, Quota, QuotaChange,
    RetentionMs, Settings, SettingsChange,
};
pub use cluster::status::{
    Backups, Certificate, Change, Changed, Cluster, Disk, Member, Membership, Node, Role,
    StateHash, View,
};
pub use cluster::tokens::{CreatedToken, NewToken, RequestsPerSecond, Token, Tokens, TtlMs};
pub use limits::domains::{DomainPolicy, Domains, PolicyChange, PolicyChanges};
pub use limits::limiters::{
    AppliedLimits, Check, CheckResult, CheckResults, Commit, Decision, EXAMPLE_RESERVATION,
    ExceptedIdentifier, Exception, Exceptions, Extend, LimitCount, LimitDecision, Limiter,
    NamedLimitDecision, NewPolicy, Policies, Policy, Refund, Refunded, Reservation,
    ReservationState, Reserve, Reset, Rule, RuleSource, Stored, Together, TopLimiter, TopLimiters,
};
pub use limits::usage::{UsagePage, UsagePeriod, UsageStatus};
pub use read::{read, read_any, read_exactly, unreadable};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The request was successful.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(example = Self { success: true })]
pub struct Done {
    /// Always `true`.
    pub success: bool,
}

/// The result of a deletion.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(example = Self { success: true, existed: true })]
pub struct Deleted {
    /// Always `true`.
    pub success: bool,
    /// Whether it existed before.
    pub existed: bool,
}

/// The health of the node.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
#[schemars(example = Self { status: "ok" })]
pub struct Health {
    /// `ok` from `/healthz`, `ready` from `/readyz`.
    pub status: &'static str,
}

/// The results of a batch, in the order of its items.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Results<T> {
    /// One result for each item.
    pub results: Vec<T>,
}

/// An error, as problem details (RFC 9457).
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Problem {
    /// Always `about:blank`.
    pub r#type: &'static str,
    /// The standard phrase of the status, such as `Not Found`.
    pub title: &'static str,
    /// The HTTP status.
    pub status: u16,
    /// An explanation for people, in one sentence.
    pub detail: String,
    /// The error's code, for programs.
    pub code: &'static str,
    /// The same as `title`, for clients that read this field.
    pub error: &'static str,
    /// The request's id, as in `X-Request-Id`. Missing in the items of a batch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
}
