//! `/admin/redactions`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::{Integer, Name, TimeMs};
use tallykeep_primitives::bounds::BATCH_ITEMS_MAX;

use super::filter::{not_null, with_filter};

/// An audit entry whose text is to be removed. Its id and its time stay, and all proofs remain valid.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"id": "01a295da-17b2-7000-8000-6b0a1ff946ed", "reason": "erasure request 17"}))]
pub struct NewRedaction {
    /// The entry's id.
    pub id: Name,
    /// The entry's time, in ms since the Unix epoch. Needed if the id is not one that tallykeep has made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timestamp: Option<TimeMs>,
    /// Why, for people. It stays in the admin audit log.
    pub reason: Name,
}

/// A redacted entry. Nobody can read its text any more, but the files of some nodes may still have it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"ledger": 17, "erasure": 4, "pendingNodes": [3], "pendingArchive": false}))]
pub struct Redaction {
    /// The number of the ledger's event about it, from 0.
    pub ledger: u64,
    /// The number of the erasure that removes the text from the nodes' files.
    pub erasure: u64,
    /// The nodes that have not done this erasure yet.
    pub pending_nodes: Vec<u64>,
    /// Whether the archive may still have a redacted text.
    pub pending_archive: bool,
}

with_filter! {
    /// The audit entries whose texts are to be removed: those that match all filters, which are as in `/query`. Both times
    /// must be given, or another filter. No member may be null or empty, because the request would then select more.
    #[derive(Debug, Deserialize, JsonSchema)]
    #[serde(rename_all = "camelCase")]
    #[schemars(deny_unknown_fields, example = json!({"userId": "alice@example.com", "reason": "erasure request 17", "dryRun": true}))]
    pub struct FilteredRedaction<'a> {
        /// The binding whose logs are searched; by default the one that `/log` writes to.
        #[serde(default, deserialize_with = "not_null")]
        #[schemars(with = "Name")]
        pub binding: Option<Name>,
        /// Only entries of the log with this name; by default those of the days and of all named logs.
        #[serde(default, deserialize_with = "not_null")]
        #[schemars(with = "Name")]
        pub log: Option<Name>,
        /// Why, for people. It stays in the admin audit log, so it must not name the person.
        pub reason: Name,
        /// Only count the entries, and change nothing.
        #[serde(default)]
        pub dry_run: bool,
    }
}

/// Redactions of an earlier ledger, which a restore has undone.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"reason": "restore of Monday's backup", "entries": [
    {"object": "c1db36e1c8ade88ace21a45eee31ac0d86a8e953f95e775b", "index": 0, "id": "01a295da-17b2-7000-8000-6b0a1ff946ed"},
]}))]
pub struct RepeatedRedactions {
    /// The entries. Those that the cluster does not have, or has redacted, are skipped.
    #[schemars(length(max = BATCH_ITEMS_MAX))]
    pub entries: Vec<RedactedEntry>,
    /// Why, for people. It stays in the admin audit log.
    pub reason: Name,
}

/// An entry that a ledger's event `redacted` names.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct RedactedEntry {
    /// The `object` in the event `opened` of its log.
    #[schemars(pattern("^[0-9a-fA-F]{48}$"))]
    pub object: String,
    /// Its `index`.
    pub index: Integer<0, { i64::MAX as u64 }>,
    /// Its `id`.
    pub id: Name,
}

/// What a request has redacted, or would redact. Entries that were redacted before are not counted.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"redacted": 12, "held": 1, "logCount": 1, "erasure": 4,
    "logs": [{"log": "2026-12-21", "redacted": 12, "held": 1}]}))]
pub struct Redactions {
    /// The number of entries that have lost their texts.
    pub redacted: u64,
    /// The number of entries that keep their texts, because a legal hold protects them.
    pub held: u64,
    /// The number of logs that have such entries.
    pub log_count: u64,
    /// The first 1,000 of these logs.
    pub logs: Vec<RedactedLog>,
    /// The number of the erasure that removes the texts from the nodes' files. Missing in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub erasure: Option<u64>,
    /// Entries up to this time, in ms since the Unix epoch, may be only in the archive, where the filter does not reach
    /// them. Missing unless the filter goes back that far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archived_until: Option<u64>,
}

/// The part of a redaction that is in one log.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RedactedLog {
    /// The log's name or id, as the ledger writes it.
    pub log: String,
    /// The number of its entries that have lost their texts.
    pub redacted: u64,
    /// The number of its entries that a legal hold protects.
    pub held: u64,
}

/// How far the nodes have erased redacted texts from their files.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"erasure": 4, "pendingNodes": [3], "pendingArchive": false}))]
pub struct Erasure {
    /// The erasure's number.
    pub erasure: u64,
    /// The nodes that have not done it yet, or do not answer.
    pub pending_nodes: Vec<u64>,
    /// Whether the archive may still have a redacted text.
    pub pending_archive: bool,
}
