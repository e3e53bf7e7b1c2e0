//! Request and response bodies of `POST /admin/policies`.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::Name;
use tallykeep_primitives::limit::{Limit, Limits};

/// The complete set of policies for some Envoy domains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields, example = json!({"domains": ["web"], "dryRun": true,
    "policies": [{"type": "web/remote_address", "limits": [{"requests": 100, "windowMs": 60000}]}]}))]
pub struct Domains {
    /// The domains to replace. Their stored policies that are not in `policies` are removed.
    pub domains: Vec<Name>,
    /// The new policies of the domains. Types that contain a wildcard are matched in this order.
    pub policies: Vec<DomainPolicy>,
    /// Whether to only report the changes, without applying them.
    #[serde(default)]
    pub dry_run: bool,
}

/// A policy of a domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct DomainPolicy {
    /// The policy's type. It starts with one of the domains, followed by `/`.
    pub r#type: Name,
    /// The limits. If the list is empty, matching requests are not limited.
    #[serde(deserialize_with = "deserialize_limits")]
    #[schemars(with = "Vec<Limit>")]
    pub limits: Limits,
}

/// The differences between the new and the previous policies of the domains.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"changes": [{"type": "web/remote_address", "before": "50/1m", "after": "100/1m",
    "fromZero": [], "moved": false, "identifiers": 0}]}))]
pub struct PolicyChanges {
    /// The changes: first for the policies in the request, in the same order, then for the removed policies.
    pub changes: Vec<PolicyChange>,
    /// Only in a dry run: all reasons why the change needs a confirmation, as text. Empty if it needs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmation_reasons: Option<Vec<String>>,
}

/// A policy that is added, changed or removed, or under which identifiers have terms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PolicyChange {
    /// The policy's type.
    pub r#type: String,
    /// The policy before, as text; null if it is new.
    pub before: Option<String>,
    /// The policy afterwards, as text; null if it is removed.
    pub after: Option<String>,
    /// The new limits that inherit no count from the previous limits, and so start from zero, as text.
    pub from_zero: Vec<String>,
    /// Whether the type contains a wildcard, and its position in the matching order has changed relative to the other
    /// wildcard types that are kept.
    pub moved: bool,
    /// The number of identifiers with terms. Terms and plans are kept unless the policy is removed.
    pub identifiers: u64,
}

/// Deserializes a list of limits that may be empty.
pub(crate) fn deserialize_limits<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Limits, D::Error> {
    match Vec::deserialize(deserializer)? {
        limits if limits.is_empty() => Ok(Limits::NONE),
        limits => Limits::new(limits).map_err(serde::de::Error::custom),
    }
}
