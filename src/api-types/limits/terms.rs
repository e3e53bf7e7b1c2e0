//! Bodies of `/terms`, and of the plans under `/admin/policies`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::limit::Limit;
use tallykeep_primitives::terms::{LimitChanges, Terms};

/// A request to store a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"limits": {"calls": {"requests": 10000}}}))]
pub struct NewPlan {
    /// The changes of the policy's limits, by limit name. A limit without a name is called by its window, such as `1h`.
    pub limits: LimitChanges,
}

/// A plan of a policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Plan {
    /// The plan's name.
    pub name: String,
    /// The changes of the policy's limits, by limit name.
    pub limits: LimitChanges,
    /// The number of identifiers that have the plan, or for which it is pending.
    pub identifiers: u64,
}

/// An identifier's terms, and the limits that result from them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"type": "api", "identifier": "acme", "plan": "pro", "pendingPlan": null, "overrides": {},
    "block": null, "billingPeriod": null, "limits": [{"requests": 500, "windowMs": 60000, "period": null, "timeZone": null,
    "algorithm": "fixed-window", "burst": null, "name": null}]}))]
pub struct TermsResponse {
    /// The policy's type.
    pub r#type: String,
    /// The identifier and its terms.
    #[serde(flatten)]
    pub entry: IdentifierTerms,
    /// The policy's limits, as changed by the plan, the overrides and the billing period.
    pub limits: Vec<Limit>,
    /// Why the terms may not apply as intended: the type has no policy, or no request from Envoy can have this identifier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// An identifier with its terms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct IdentifierTerms {
    /// The identifier.
    pub identifier: String,
    /// The terms.
    #[serde(flatten)]
    pub terms: Terms,
}

impl IdentifierTerms {
    /// Lists each cap in `caps`, whichever way it is stored.
    pub fn new(identifier: String, terms: Terms) -> Self {
        Self { identifier, terms: terms.with_separate_caps() }
    }
}

/// A page of the identifiers that have terms under a policy.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TermsPage {
    /// The identifiers, in ascending order.
    pub identifiers: Vec<IdentifierTerms>,
    /// The cursor for the next page; omitted on the last page. A page can be short or empty, and still have a cursor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}
