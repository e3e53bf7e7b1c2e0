//! Request and response bodies of `/admin/legal-holds`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::{Name, TimeMs};
use tallykeep_primitives::present::NotNull;

/// A legal hold to create: audit entries in its time range do not expire. By default it covers all entries.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields, example = json!({"reason": "case 2026-17", "startTime": 1_795_442_144_218_u64}))]
pub struct NewLegalHold {
    /// A human-readable reason for the hold.
    pub reason: Name,
    /// The time of the first entry to keep, in ms since the Unix epoch.
    #[serde(default, with = "NotNull::<TimeMs>", skip_serializing_if = "Option::is_none")]
    pub start_time: Option<TimeMs>,
    /// The time of the last entry to keep, in ms since the Unix epoch.
    #[serde(default, with = "NotNull::<TimeMs>", skip_serializing_if = "Option::is_none")]
    pub end_time: Option<TimeMs>,
    /// The only binding whose entries are kept; by default all.
    #[serde(default, with = "NotNull::<Name>", skip_serializing_if = "Option::is_none")]
    pub binding: Option<Name>,
    /// Confirms that the hold also keeps the entries of other bindings, which have the same objects.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub confirm: bool,
}

/// An active legal hold.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"name": "case-17", "reason": "case 2026-17", "startTime": 1_795_442_144_218_u64,
    "endTime": 253_402_300_799_999_u64}))]
pub struct LegalHold {
    /// The hold's name.
    pub name: String,
    /// A human-readable reason for the hold.
    pub reason: String,
    /// The time of the first entry that is kept, in ms since the Unix epoch.
    pub start_time: u64,
    /// The time of the last entry that is kept, in ms since the Unix epoch.
    pub end_time: u64,
    /// The only bindings whose entries are kept, or their namespace in hex if none is configured. Missing for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bindings: Vec<String>,
}

/// The active legal holds, ordered by name.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LegalHolds {
    /// The holds.
    pub holds: Vec<LegalHold>,
}
