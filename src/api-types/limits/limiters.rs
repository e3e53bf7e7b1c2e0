//! `/check`, `/reset`, `/admin/limiters` and `/admin/policies`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::{Name, TimeMs, TtlMs};
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::limit::{Algorithm, Limit, Limits, OnExpiry};

use crate::Problem;

/// The body of `/check` and `/charge`. Unknown fields are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[schemars(example = json!({
    "identifier": "user-123", "type": "wix", "config": {"requests": 100, "windowMs": 60000},
}))]
pub struct Check {
    /// Whose requests are counted, such as a user or an IP address.
    pub identifier: Name,
    /// The type of the limiter.
    pub r#type: Option<Name>,
    /// The limit, or several: a check is counted in all of them, or in none. By default the policy of the `type`
    /// applies.
    pub config: Option<Limits>,
    /// How many requests the check counts as; 1 by default. An object has a number for each limit name. A check with 0
    /// counts nothing, and only shows the limiter's state.
    pub cost: Option<Cost>,
}

/// The body of `/reset`. Unknown fields are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[schemars(example = json!({"identifier": "user-123", "type": "wix"}))]
pub struct Reset {
    /// Whose count is reset.
    pub identifier: Name,
    /// The type of the limiter.
    pub r#type: Option<Name>,
}

/// The result of a check. A refused check counts nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"allowed": true, "remaining": 99, "resetTime": 1_795_442_204_083_u64}))]
pub struct Decision {
    /// Of several limits, the one with the longest wait if the check is refused, else the one with the fewest requests
    /// left.
    #[serde(flatten)]
    pub limit_decision: LimitDecision,
    /// Each limit, if the check has several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub limits: Vec<NamedLimitDecision>,
    /// Whether the limits refuse the request, and it is only admitted because they are those of a shadow policy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub would_refuse: bool,
}

/// The results of a batch of checks: of each by itself or, with `atomic`, of all together.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum CheckResults {
    /// Each check by itself.
    Each {
        /// One result for each check, in order.
        results: Vec<CheckResult>,
        /// The limits of the checks that had no `config`.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        policies: Vec<AppliedLimits>,
    },
    /// All checks together.
    Together(Together),
}

/// The limits of a type's policy, or of an identifier's exception from it. A client can count by them if the cluster
/// gives no decision. All exceptions of an identifier are listed, from the top down: the first that has not expired
/// applies, or else the policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"type": "wix", "limits": [{"requests": 100, "windowMs": 60000}]}))]
pub struct AppliedLimits {
    /// The type.
    pub r#type: String,
    /// The identifier, if these are the limits of one of its exceptions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identifier: Option<String>,
    /// Empty if nothing is refused, as by a shadow policy. A block is a limit of 0 requests.
    pub limits: Vec<Limit>,
    /// When the exception ends, in ms since the Unix epoch; missing if it stays.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_time: Option<u64>,
}

/// The decision of one limit on a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LimitDecision {
    /// Whether the request is admitted.
    pub allowed: bool,
    /// How many more requests are admitted now.
    pub remaining: u64,
    /// When all requests are available again, in ms since the Unix epoch.
    pub reset_time: u64,
    /// How long to wait before the next attempt, in seconds. Only if the check is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after: Option<u64>,
}

/// The decision of one of several limits on a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct NamedLimitDecision {
    /// The limit's name; null if it has none.
    pub name: Option<String>,
    /// The most requests that are admitted at once.
    pub limit: u64,
    /// The decision.
    #[serde(flatten)]
    pub limit_decision: LimitDecision,
}

/// The result of one check of a batch.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
#[schemars(example = json!({"status": 200, "limit": 1, "allowed": true, "remaining": 0, "resetTime": 1_795_442_205_311_u64}))]
pub enum CheckResult {
    /// The check was executed.
    Decided {
        /// The status that `/check` would return: 200 or 429.
        status: u16,
        /// The `X-RateLimit-Limit` that `/check` would return.
        limit: u64,
        /// The body that `/check` would return.
        #[serde(flatten)]
        decision: Decision,
        /// Whether this is the result of an earlier request with the same `Idempotency-Key`.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        replayed: bool,
    },
    /// Why the check was not executed.
    Failed(Problem),
}

impl CheckResult {
    /// The result of an executed check.
    pub fn decided(limit: u64, decision: Decision, replayed: bool) -> Self {
        let status = if decision.limit_decision.allowed { 200 } else { 429 };
        Self::Decided { status, limit, decision, replayed }
    }

    /// The status that `/check` would return.
    pub fn status(&self) -> u16 {
        match self {
            Self::Decided { status, .. } | Self::Failed(Problem { status, .. }) => *status,
        }
    }
}

/// The result of several checks that are counted together: all or none.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(example = json!({"allowed": true, "remaining": 3, "resetTime": 1_795_442_204_083_u64, "results": [
    {"status": 200, "limit": 5, "allowed": true, "remaining": 3, "resetTime": 1_795_442_204_083_u64},
    {"status": 200, "limit": 100, "allowed": true, "remaining": 70, "resetTime": 1_795_442_204_083_u64},
]}))]
pub struct Together {
    /// Of the check that decided: the one with the longest wait if they are refused, else the one with the fewest
    /// requests left.
    #[serde(flatten)]
    pub decision: Decision,
    /// Each check, in order. If one is refused, the others are not counted, and show what they have left.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub results: Vec<CheckResult>,
    /// The limits of the checks that had no `config`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<AppliedLimits>,
    /// The reservation, if one was made.
    #[serde(flatten)]
    pub reservation: Option<Reservation>,
}

/// The body of `/reserve`: a check, or several in `checks`. Unknown fields are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({
    "identifier": "user-123", "cost": 4000, "ttlMs": 30000, "config": {"requests": 100_000, "windowMs": 60000},
}))]
pub struct Reserve {
    /// As in `/check`. Required without `checks`.
    pub identifier: Option<Name>,
    /// As in `/check`.
    pub r#type: Option<Name>,
    /// As in `/check`.
    pub config: Option<Limits>,
    /// As in `/check`: what the request will probably cost.
    pub cost: Option<Cost>,
    /// Several checks instead of one. All are counted, or none.
    #[schemars(length(min = 1, max = 16))]
    pub checks: Option<Vec<Check>>,
    /// After this time, in ms, the reservation expires; 60000 by default. It may be an eighth longer.
    pub ttl_ms: Option<TtlMs>,
    /// What happens then: `release` (the default) or `charge`.
    pub on_expiry: Option<OnExpiry>,
}

/// The body of `/reservations/{reservation}/commit`. Unknown fields are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[schemars(example = json!({"cost": 1800}))]
pub struct Commit {
    /// What the request has really cost; by default what was reserved. An object has a number for each limit name.
    /// Limits that it does not name have cost what was reserved.
    pub cost: Option<Cost>,
}

/// The body of `/reservations/{reservation}/extend`. Unknown fields are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"ttlMs": 30000}))]
pub struct Extend {
    /// After this time from now on, in ms, the reservation expires. It may be an eighth longer.
    pub ttl_ms: TtlMs,
}

/// A reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"reservation": EXAMPLE_RESERVATION, "state": "committed",
    "expiresTime": 1_795_442_204_083_u64, "cost": 1800}))]
pub struct Reservation {
    /// The reservation's id.
    pub reservation: String,
    /// What has become of it.
    pub state: ReservationState,
    /// When it expires, or would have expired, in ms since the Unix epoch.
    pub expires_time: u64,
    /// The cost of its commit, if that had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cost: Option<Cost>,
}

/// The id of a reservation in the documentation's examples.
pub const EXAMPLE_RESERVATION: &str = "01a1e4f2-6c11-7000-8000-5d2f8a3b9c04";

/// What has become of a reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReservationState {
    /// Its requests are counted until it is settled or expires.
    Held,
    /// It was not settled in time. It can still be committed or released for five minutes.
    Expired,
    /// The real cost is counted.
    Committed,
    /// Its requests were given back.
    Released,
}

/// The body of `/refund`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"identifier": "user-123", "type": "wix", "amount": 2}))]
pub struct Refund {
    /// Whose counts are reduced.
    pub identifier: Name,
    /// The type of the limiter.
    pub r#type: Option<Name>,
    /// How many requests to give back in each limit. An object has a number for each limit name. Limits that it does not
    /// name give nothing back.
    pub amount: Cost,
}

/// The result of a refund.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"refunded": 2}))]
pub struct Refunded {
    /// The most requests that a limit gave back.
    pub refunded: u64,
    /// The names in `amount` under which nothing is counted: their windows are over, or they are misspelt.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmatched: Vec<String>,
}

/// The state of a limiter.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"binding": "RATE_LIMITER", "name": "wix:192.168.1.1", "id": crate::cluster::objects::EXAMPLE_ID,
    "identifier": "192.168.1.1", "type": "wix", "limits": [{"name": null, "algorithm": "fixed-window",
    "rule": "100/1m", "count": 5,
    "resetTime": 1_795_442_144_218_u64, "limit": 100, "remaining": 95}], "now": 1_795_442_100_000_u64}))]
pub struct Limiter {
    /// The binding of the limiter's object.
    pub binding: String,
    /// The object's name; null if no client has ever used it.
    pub name: Option<String>,
    /// The object's id.
    pub id: String,
    /// Whose requests are counted; null if there is no count.
    pub identifier: Option<String>,
    /// The type whose policy is shown; null if it is unknown.
    pub r#type: Option<String>,
    /// The limits of the policy, then others that have a count.
    pub limits: Vec<LimitCount>,
    /// The cluster's time, in ms since the Unix epoch.
    pub now: u64,
}

/// What one limit has counted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LimitCount {
    /// The limit's name; null for a limit without one.
    pub name: Option<String>,
    /// How requests are counted.
    pub algorithm: Algorithm,
    /// The limit as text, such as `100/1m`. If it does not apply now, it is the one that has last counted here.
    pub rule: String,
    /// How many requests count now, rounded up.
    pub count: u64,
    /// When no request counts any more, in ms since the Unix epoch; null if none does.
    pub reset_time: Option<u64>,
    /// The most requests that the policy admits at once; null if the policy does not have this limit.
    pub limit: Option<u64>,
    /// How many more requests the policy admits now; null if the policy does not have this limit.
    pub remaining: Option<u64>,
}

/// The limiters that refused the most requests, as one node has counted.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"node": 1, "sinceTime": 1_795_441_800_000_u64, "limiters": [{
    "binding": "RATE_LIMITER", "name": "wix:192.168.1.1", "id": crate::cluster::objects::EXAMPLE_ID,
    "identifier": "192.168.1.1", "refused": 1200, "refusedMin": 1180}]}))]
pub struct TopLimiters {
    /// The node's id; null if the counts of several nodes are added up.
    pub node: Option<u64>,
    /// The time since which refusals are counted, in ms since the Unix epoch.
    pub since_time: u64,
    /// The limiters, with the most refusals first.
    pub limiters: Vec<TopLimiter>,
}

/// A limiter that has refused requests.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TopLimiter {
    /// The binding of the limiter's object.
    pub binding: String,
    /// The object's name; null if no client has ever used it.
    pub name: Option<String>,
    /// The object's id.
    pub id: String,
    /// Whose requests were refused.
    pub identifier: String,
    /// How many requests were refused, at most.
    pub refused: u64,
    /// How many requests were refused, at least.
    pub refused_min: u64,
}

/// The limits of a `type`, to store them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"limits": [{"requests": 100, "windowMs": 60000}]}))]
pub struct NewPolicy {
    /// The limits. A check is counted in all of them, or in none.
    pub limits: Limits,
    /// Whether the policy refuses nobody, and only reports which checks it would refuse.
    #[serde(default)]
    pub shadow: bool,
}

/// A policy or an exception was stored.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"success": true, "fromZero": ["minute=10/1m"]}))]
pub struct Stored {
    /// Always `true`.
    pub success: bool,
    /// The limits that share no count with those before them, and so start from zero. Left out if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from_zero: Vec<String>,
}

/// The stored limits of a `type`. They apply to checks without limits of their own.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"binding": "RATE_LIMITER", "type": "wix", "limits": [{"requests": 100, "windowMs": 60000,
    "period": null, "timeZone": null, "algorithm": "fixed-window", "burst": null, "name": null}], "shadow": false,
    "exceptions": 0, "revision": 7, "updatedTime": 1_795_442_144_218_u64}))]
pub struct Policy {
    /// The binding of the limiters that the policy applies to; null if the node's configuration no
    /// longer has it.
    pub binding: Option<String>,
    /// The type of the checks that the policy applies to.
    pub r#type: String,
    /// The limits. An imported policy may have none: then it admits everything.
    #[serde(deserialize_with = "super::domains::limits_or_none")]
    #[schemars(with = "Vec<tallykeep_primitives::limit::Limit>")]
    pub limits: Limits,
    /// Whether the policy refuses nobody, and only reports which checks it would refuse.
    pub shadow: bool,
    /// How many exceptions are stored. Those that are over are stored until their place is needed.
    pub exceptions: u64,
    /// Changes with the policy. `If-Match` compares it.
    pub revision: u64,
    /// When the policy was stored, in ms since the Unix epoch.
    pub updated_time: u64,
}

/// What applies to one identifier instead of the policy of its type: exactly one of `limits`, `unlimited` and `blocked`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"limits": [{"requests": 500, "windowMs": 60000}]}))]
pub struct Exception {
    /// Other limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<Limits>,
    /// No limit. Nothing is counted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unlimited: bool,
    /// Every check is refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blocked: bool,
    /// When the exception is over, in ms since the Unix epoch. Required for `blocked`; by default it stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<TimeMs>,
}

/// An identifier with an exception.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExceptedIdentifier {
    /// The identifier.
    pub identifier: String,
    /// Changes with the exception. `If-Match` compares it.
    pub revision: u64,
    /// What applies to it.
    #[serde(flatten)]
    pub exception: Exception,
}

/// The exceptions of a policy, by identifier.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"exceptions": [{"identifier": "user-123", "revision": 8, "unlimited": true}]}))]
pub struct Exceptions {
    /// The exceptions that apply now.
    pub exceptions: Vec<ExceptedIdentifier>,
    /// Gets the next page; left out on the last one. A page can be short or empty, and still have a cursor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// What applies to checks of an identifier that have no limits of their own, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"binding": "RATE_LIMITER", "type": "wix", "identifier": "user-123", "source": "exception",
    "explanation": "the identifier has an exception from the policy of its type: 500/1m", "shadow": false, "revision": 8,
    "limits": [{"requests": 500, "windowMs": 60000, "period": null, "timeZone": null, "algorithm": "fixed-window",
    "burst": null, "name": null}]}))]
pub struct Rule {
    /// The binding of the limiters.
    pub binding: String,
    /// The type of the checks.
    pub r#type: String,
    /// Whose requests are counted.
    pub identifier: String,
    /// Where the rule comes from.
    pub source: RuleSource,
    /// The same as a sentence.
    pub explanation: String,
    /// Whether the policy refuses nobody, and only reports which checks it would refuse.
    pub shadow: bool,
    /// The revision of the identifier's exceptions; 0 if there is none. `If-Match` compares it.
    pub revision: u64,
    /// What applies. Without a policy, a check must have limits of its own.
    #[serde(flatten)]
    pub rule: Exception,
}

/// Where the rule for an identifier comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RuleSource {
    /// An exception for the identifier.
    Exception,
    /// The policy of the type.
    Policy,
    /// Nothing is stored.
    None,
}

/// The stored policies, grouped by binding and ordered by type.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Policies {
    /// The policies.
    pub policies: Vec<Policy>,
}
