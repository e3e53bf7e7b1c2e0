//! Request and response bodies of `/admin/redactions`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::{EntryTimeMs, Integer, Name};
use tallykeep_primitives::bounds::BATCH_ITEMS_MAX;
use tallykeep_primitives::present::NotNull;

use super::filter::with_filter;

/// The beginning of a message in `archiveErrors` about a log whose files are not in the archive. The log's name follows.
pub const MISSING_FILES: &str = "files are missing for the log ";

/// An audit entry whose text is to be removed. Its id and its time stay, and all proofs remain valid.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"id": "01a295da-17b2-7000-8000-6b0a1ff946ed", "reason": "erasure request 17"}))]
pub struct NewRedaction {
    /// The entry's id.
    pub id: Name,
    /// The entry's timestamp, in ms since the Unix epoch. Required if tallykeep did not generate the id.
    #[serde(default, with = "NotNull::<EntryTimeMs>", skip_serializing_if = "Option::is_none")]
    pub timestamp: Option<EntryTimeMs>,
    /// A human-readable reason. It is stored in the admin audit log.
    pub reason: Name,
}

/// A redacted entry. The API no longer returns its text, but the files of some nodes may still contain it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"ledger": 17, "erasure": 4, "pendingNodes": [3], "pendingArchive": false, "archiveErrors": []}))]
pub struct Redaction {
    /// The zero-based index of the ledger event that records the redaction.
    pub ledger: u64,
    /// The sequence number of the erasure that removes the text from the nodes' files.
    pub erasure: u64,
    /// The nodes that have not completed this erasure yet.
    pub pending_nodes: Vec<u64>,
    /// Whether the archive may still contain redacted text.
    pub pending_archive: bool,
    /// One message for each file of the archive that may keep a text, for example because it cannot be read, or because
    /// the bucket keeps its earlier versions. If files were deleted or left in a former archive, the message is
    /// `files are missing for the log NAME`.
    pub archive_errors: Vec<String>,
}

with_filter! {
    /// Selects the audit entries to redact: those that match all filters, which work as in `/query`. The request needs
    /// both `startTime` and `endTime`, or at least one other filter. No field may be null or empty, because the request
    /// would then match more entries. `contains` matches an entry's `id` and `writtenBy` only as a whole.
    #[derive(Debug, Deserialize, JsonSchema)]
    #[serde(rename_all = "camelCase")]
    #[schemars(deny_unknown_fields, example = json!({"userId": "user-7b1c", "reason": "erasure request 17", "dryRun": true}))]
    pub struct FilteredRedaction<'a> {
        /// The binding whose logs are searched; by default the one that `/log` writes to.
        #[serde(default, with = "NotNull::<Name>")]
        pub binding: Option<Name>,
        /// Only entries of the log with this name; by default, entries of all daily and named logs.
        #[serde(default, with = "NotNull::<Name>")]
        pub log: Option<Name>,
        /// A human-readable reason. It is stored in the admin audit log, so it must not name the person whose data is
        /// redacted.
        pub reason: Name,
        /// Let `userId`, or else `tenant`, also match an entry that has the id as a whole string in another field, in any letter case.
        #[serde(default)]
        pub mentions: bool,
        /// Only count the entries, and change nothing.
        #[serde(default)]
        pub dry_run: bool,
        /// The `cursor` of the previous response to the same request.
        #[schemars(pattern("^[0-9]{1,19}-[0-9]{1,19}$"))]
        pub cursor: Option<String>,
    }
}

/// A request to repeat redactions that were undone by restoring a backup. The ledger from before the restore lists
/// them.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"reason": "restore of Monday's backup", "entries": [
    {"object": "c1db36e1c8ade88ace21a45eee31ac0d86a8e953f95e775b", "index": 0, "id": "01a295da-17b2-7000-8000-6b0a1ff946ed"},
]}))]
pub struct RepeatedRedactions {
    /// The entries to redact. Entries that do not exist or are already redacted are skipped.
    #[schemars(length(max = BATCH_ITEMS_MAX))]
    pub entries: Vec<RedactedEntry>,
    /// A human-readable reason. It is stored in the admin audit log.
    pub reason: Name,
}

/// An entry that is listed in a `redacted` event of a ledger.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct RedactedEntry {
    /// The key of the log that contains the entry. Copy it from the `object` field of the ledger's `opened` event for
    /// that log.
    #[schemars(pattern("^[0-9a-fA-F]{48}$"))]
    pub object: String,
    /// The entry's index in its log, as listed in the ledger's `redacted` event.
    pub index: Integer<0, { i64::MAX as u64 }>,
    /// The entry's id, as listed in the ledger's `redacted` event.
    pub id: Name,
}

/// The result of a bulk redaction, or of its dry run. Entries that were already redacted are not counted.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"redacted": 12, "held": 1, "logCount": 1, "erasure": 4, "archiveErrors": [],
    "logs": [{"log": "2026-12-21", "redacted": 12, "held": 1}]}))]
pub struct Redactions {
    /// The number of entries that were redacted.
    pub redacted: u64,
    /// The number of entries that were not redacted, because a legal hold protects them.
    pub held: u64,
    /// The number of logs in which entries were redacted, or were protected by a legal hold.
    pub log_count: u64,
    /// The counts for the first 1,000 of the affected logs.
    pub logs: Vec<RedactedLog>,
    /// The number of the erasure that removes the texts from the nodes' files. Missing in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub erasure: Option<u64>,
    /// One message for each file of the archive that may keep a text, for example because it cannot be read, or because
    /// the bucket keeps its earlier versions. If files were deleted or left in a former archive, the message is
    /// `files are missing for the log NAME`.
    pub archive_errors: Vec<String>,
    /// Present if the search of the archive is incomplete: send the request again with this `cursor`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// The counts of a bulk redaction for one log.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RedactedLog {
    /// The log's name or id, as it appears in the ledger.
    pub log: String,
    /// The number of entries in this log that were redacted.
    pub redacted: u64,
    /// The number of entries in this log that a legal hold protects.
    pub held: u64,
}

/// The progress of erasing redacted text from the nodes' files.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"erasure": 4, "pendingNodes": [3], "pendingArchive": false, "archiveErrors": [], "backups": {}}))]
pub struct Erasure {
    /// The sequence number of the erasure.
    pub erasure: u64,
    /// The nodes that have not completed the erasure yet, or do not respond.
    pub pending_nodes: Vec<u64>,
    /// Whether the archive may still contain redacted text.
    pub pending_archive: bool,
    /// Why the leader's last attempt to erase the archive has failed. The leader keeps trying.
    pub archive_errors: Vec<String>,
    /// The time since that attempt began, in ms. Null unless there are errors.
    pub attempt_age_ms: Option<u64>,
    /// The URLs of the scheduled backups that may contain redacted text, each with the time at which it is due to be
    /// rotated out, in ms since the Unix epoch. The time is null for a backup from before a restore, which is never
    /// rotated out, and for a location that cannot be listed. Complete only if no node is pending.
    pub backups: BTreeMap<String, Option<u64>>,
}
