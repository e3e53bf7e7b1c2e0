//! Response bodies of `/admin/bindings` and `/admin/objects`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

pub(crate) const EXAMPLE_ID: &str =
    "97c9927a7487caac96de21bc414588dfacf7f543e6239705cfc26f8c354fae36";

/// The bindings in the node's configuration.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Bindings {
    /// All bindings.
    pub bindings: Vec<Binding>,
}

/// A binding, with the number and the size of its objects.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"name": "AUDIT_LOGGER", "class": "AuditLogger", "objects": 30, "bytes": 52_000,
    "objectsMax": null, "objectMaxBytes": null}))]
pub struct Binding {
    /// The binding's name.
    pub name: String,
    /// The class of its objects: `RateLimiter` or `AuditLogger`.
    pub class: String,
    /// The number of objects in the binding.
    pub objects: u64,
    /// The total size of the binding's objects, in bytes.
    pub bytes: u64,
    /// The maximum number of objects; null without a quota.
    pub objects_max: Option<u64>,
    /// The maximum size of one object, in bytes; null without a quota.
    pub object_max_bytes: Option<u64>,
}

/// A page of a binding's objects, ordered by id.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
// Generated Java clients import `java.util.Objects`.
#[schemars(rename = "ObjectPage")]
pub struct Objects {
    /// The objects. A page may be short or empty although there are more pages.
    pub objects: Vec<Object>,
    /// The cursor for the next page; null on the last page.
    pub cursor: Option<String>,
}

/// Summary of a stored object: a rate limiter or an audit log.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"binding": "RATE_LIMITER", "class": "RateLimiter", "name": "wix:192.168.1.1",
    "id": EXAMPLE_ID, "keys": 1, "bytes": 75, "alarmTime": 1_795_442_144_218_u64, "maxBytes": 134_217_728}))]
#[schemars(rename = "ObjectSummary")]
pub struct Object {
    /// The object's binding.
    pub binding: String,
    /// The object's class: `RateLimiter` or `AuditLogger`.
    pub class: String,
    /// The object's name; null if no client has ever addressed the object by name.
    pub name: Option<String>,
    /// The object's id.
    pub id: String,
    /// The number of keys in the object's storage.
    pub keys: u64,
    /// The size of the object's storage, in bytes.
    pub bytes: u64,
    /// When the object's alarm (its scheduled cleanup, as in Durable Objects) is due, in ms since the Unix epoch; null
    /// if unknown.
    pub alarm_time: Option<u64>,
    /// The maximum size of the object, in bytes; null without a quota.
    pub max_bytes: Option<u64>,
}

/// An object, with a page of its storage.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ObjectDetails {
    /// The object.
    #[serde(flatten)]
    pub object: Object,
    /// The keys and values, as a Durable Object would store them. A key is `ratelimit:{identifier}` or
    /// `log:{timestamp}:{id}`.
    pub storage: Vec<Row>,
    /// The cursor for the next page; null on the last page.
    pub cursor: Option<String>,
}

/// A key and its value.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"key": "ratelimit:192.168.1.1",
    "value": {"count": 5, "windowStart": 1_795_442_084_218_u64}}))]
pub struct Row {
    /// The key.
    pub key: String,
    /// The value, as it is stored.
    #[schemars(with = "Value")]
    pub value: Box<RawValue>,
}
