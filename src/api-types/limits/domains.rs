//! `POST /admin/policies`.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::Name;
use tallykeep_primitives::limit::{Limit, Limits};

/// All policies that some of Envoy's domains shall have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields, example = json!({"domains": ["web"], "dryRun": true,
    "policies": [{"type": "web/remote_address", "limits": [{"requests": 100, "windowMs": 60000}]}]}))]
pub struct Domains {
    /// The domains. Their policies that are not in `policies` are removed.
    pub domains: Vec<Name>,
    /// Their policies. Patterns are tried in this order.
    pub policies: Vec<DomainPolicy>,
    /// Whether to change nothing, and only tell what would change.
    #[serde(default)]
    pub dry_run: bool,
}

/// A policy of a domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct DomainPolicy {
    /// The type. It begins with one of the domains and a `/`.
    pub r#type: Name,
    /// The limits. Without any, what the type applies to is not limited.
    #[serde(deserialize_with = "limits_or_none")]
    #[schemars(with = "Vec<Limit>")]
    pub limits: Limits,
    /// Whether the policy refuses nobody, and only reports which checks it would refuse.
    #[serde(default)]
    pub shadow: bool,
}

/// How the policies differ from those that the domains had.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"changes": [{"type": "web/remote_address", "before": "50/1m", "after": "100/1m",
    "fromZero": [], "moved": false, "exceptions": 0}]}))]
pub struct PolicyChanges {
    /// The new policies in their order, then the removed ones.
    pub changes: Vec<PolicyChange>,
}

/// A policy that is new, changed or removed, or that differs by its exceptions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PolicyChange {
    /// The type.
    pub r#type: String,
    /// The policy before, as text; null if it is new.
    pub before: Option<String>,
    /// The policy afterwards, as text; null if it is removed.
    pub after: Option<String>,
    /// The limits that start counting from zero, as text.
    pub from_zero: Vec<String>,
    /// Whether it has a pattern, and another place among those that stay.
    pub moved: bool,
    /// How many exceptions are stored. They stay unless the policy is removed.
    pub exceptions: u64,
}

/// Reads a list of limits that may be empty.
pub(crate) fn limits_or_none<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Limits, D::Error> {
    match Vec::deserialize(deserializer)? {
        limits if limits.is_empty() => Ok(Limits::NONE),
        limits => Limits::new(limits).map_err(serde::de::Error::custom),
    }
}
