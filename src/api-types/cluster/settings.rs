//! Request and response bodies of `/admin/settings`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::{Integer, Name};
use tallykeep_primitives::bounds::{
    KEY_RETENTION_MS_MAX, KEY_RETENTION_MS_MIN, OBJECT_MAX_BYTES_MIN, RETENTION_MS_MAX,
    RETENTION_MS_MIN,
};
use tallykeep_primitives::present::{NotNull, not_empty};

/// The largest integer that all JSON parsers represent exactly.
const COUNT_MAX: u64 = (1 << 53) - 1;

/// How long audit entries are kept, in ms.
pub type RetentionMs = Integer<RETENTION_MS_MIN, RETENTION_MS_MAX>;
/// How long responses are stored for idempotency keys, in ms.
pub type KeyRetentionMs = Integer<KEY_RETENTION_MS_MIN, KEY_RETENTION_MS_MAX>;
/// The maximum number of responses that are stored for idempotency keys.
pub type ResponsesMax = Integer<0, COUNT_MAX>;
/// The maximum size of an object, in bytes.
pub type ObjectMaxBytes = Integer<OBJECT_MAX_BYTES_MIN, COUNT_MAX>;
/// The maximum number of a binding's objects.
pub type ObjectsMax = Integer<1, COUNT_MAX>;

/// In the `detail` of a `confirmation_required` error, this text separates the consequences of the change from the
/// instructions for confirming it.
pub const HOW_TO_CONFIRM: &str = " To confirm, ";

/// The settings of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"revision": 3, "retentionMs": 2_592_000_000_u64, "retentionLocked": false,
    "usageRetentionMs": 34_560_000_000_u64, "bindingRetentionsMs": {}, "denialRetentionMs": 604_800_000,
    "archiveUrl": "s3://audit-logs/prod", "idempotencyRetentionMs": 86_400_000, "idempotencyResponsesMax": 20_000_000,
    "quotas": {"RATE_LIMITER": {"objectMaxBytes": 134_217_728, "objectsMax": null}}}))]
pub struct Settings {
    /// The revision of the settings, for `If-Match`. It increases with each change.
    pub revision: u64,
    /// How long audit entries are kept, in ms.
    pub retention_ms: u64,
    /// How long usage statements are kept, in ms.
    pub usage_retention_ms: u64,
    /// How long the entries of each binding with its own retention are kept, in ms. A namespace that no binding names any more
    /// is listed in hex.
    #[serde(default)]
    pub binding_retentions_ms: BTreeMap<String, u64>,
    /// How long the record of denials is kept, in ms; null if it is switched off.
    pub denial_retention_ms: Option<u64>,
    /// Whether the retention periods can only be increased.
    pub retention_locked: bool,
    /// Where the audit logs are archived; null if there is no archive.
    pub archive_url: Option<String>,
    /// How long responses are stored for idempotency keys, in ms.
    pub idempotency_retention_ms: u64,
    /// The maximum number of responses that are stored for idempotency keys.
    pub idempotency_responses_max: u64,
    /// The quota of each binding that the responding node serves.
    pub quotas: BTreeMap<String, Quota>,
}

/// The quota of a binding.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Quota {
    /// The maximum size of an object, in bytes; null for no limit.
    pub object_max_bytes: Option<u64>,
    /// The maximum number of objects; null for no limit.
    pub objects_max: Option<u64>,
}

/// A change to the cluster's settings. Omitted fields keep their values.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(deny_unknown_fields, example = json!({"quotas": {"RATE_LIMITER": {"objectsMax": 50_000_000}}}))]
pub struct SettingsChange {
    /// How long audit entries are kept, in ms. A shorter time needs `confirm`.
    #[serde(default, with = "NotNull::<RetentionMs>", skip_serializing_if = "Option::is_none")]
    pub retention_ms: Option<RetentionMs>,
    /// How long usage statements are kept, in ms. A shorter time needs `confirm`.
    #[serde(default, with = "NotNull::<RetentionMs>", skip_serializing_if = "Option::is_none")]
    pub usage_retention_ms: Option<RetentionMs>,
    /// Changes of the bindings' own retentions, in ms. Null returns a binding to `retentionMs`. A shorter time needs `confirm`,
    /// as does a binding that shares its objects with another.
    #[serde(deserialize_with = "not_empty", skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("minProperties" = 1))]
    pub binding_retentions_ms: BTreeMap<String, Option<RetentionMs>>,
    /// How long the record of denials is kept, in ms. Null switches it off, and deletes it.
    #[serde(deserialize_with = "keep_null", skip_serializing_if = "Option::is_none")]
    pub denial_retention_ms: Option<Option<RetentionMs>>,
    /// Whether the retention periods are locked, so that they can only be increased. Locking cannot be undone, so it
    /// needs `confirm`. Each later change of a locked retention also needs `confirm`.
    #[serde(default, with = "NotNull::<bool>", skip_serializing_if = "Option::is_none")]
    pub retention_locked: Option<bool>,
    /// The location of the archive: `file:///directory` or `s3://bucket/prefix`. Null disables the archive. Each change
    /// needs `confirm`, except for a cluster's first archive, because the files are not moved.
    #[serde(deserialize_with = "keep_null", skip_serializing_if = "Option::is_none")]
    pub archive_url: Option<Option<Name>>,
    /// How long responses are stored for new idempotency keys, in ms.
    #[serde(default, with = "NotNull::<KeyRetentionMs>", skip_serializing_if = "Option::is_none")]
    pub idempotency_retention_ms: Option<KeyRetentionMs>,
    /// The maximum number of responses that are stored for idempotency keys.
    #[serde(default, with = "NotNull::<ResponsesMax>", skip_serializing_if = "Option::is_none")]
    pub idempotency_responses_max: Option<ResponsesMax>,
    /// Changes of quotas, by binding.
    #[serde(deserialize_with = "not_empty", skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("minProperties" = 1))]
    pub quotas: BTreeMap<String, QuotaChange>,
    /// Confirms an irreversible change. It takes effect only with the settings' `revision` in `If-Match`.
    pub confirm: bool,
}

/// A change to a binding's quota. Omitted fields keep their values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(deny_unknown_fields)]
pub struct QuotaChange {
    /// The maximum size of an object, in bytes; null for no limit.
    #[serde(deserialize_with = "keep_null", skip_serializing_if = "Option::is_none")]
    pub object_max_bytes: Option<Option<ObjectMaxBytes>>,
    /// The maximum number of objects; null for no limit.
    #[serde(deserialize_with = "keep_null", skip_serializing_if = "Option::is_none")]
    pub objects_max: Option<Option<ObjectsMax>>,
}

/// Deserializes a setting that null turns off. Null becomes `Some(None)`, so that it differs from an omitted field.
fn keep_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}
