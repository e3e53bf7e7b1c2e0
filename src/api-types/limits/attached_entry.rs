//! The `entry` of a check, a charge, a commit or a refund.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

/// An audit entry, as for `/log`. `type` is `billing` by default, and `action` is the name of the operation. It is cut to 4 KiB.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
#[schemars(inline)]
pub struct AttachedEntry(#[schemars(with = "Map<String, Value>")] pub Box<RawValue>);

impl PartialEq for AttachedEntry {
    fn eq(&self, other: &Self) -> bool {
        self.0.get() == other.0.get()
    }
}

impl Eq for AttachedEntry {}
