//! Bodies of `/check`, `/reset`, `/reserve`, `/refund`, `/admin/limiters` and `/admin/policies`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use tallykeep_primitives::bounded::{Name, TimeMs, TtlMs};
use tallykeep_primitives::cost::Cost;
use tallykeep_primitives::denial::DenialReason;
use tallykeep_primitives::limit::{Algorithm, Limit, Limits, OnExpiry};
use tallykeep_primitives::present::NotNull;
use tallykeep_primitives::usage::Returned;

use crate::{AttachedEntry, Plan, Problem};

/// The body of `/check`. Unknown fields are rejected, unless the check has a `config`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({
    "identifier": "user-123", "type": "wix", "config": {"requests": 100, "windowMs": 60000},
}))]
pub struct Check {
    /// The subject whose requests are counted, such as a user or an IP address.
    pub identifier: Name,
    /// The type of the limiter.
    pub r#type: Option<Name>,
    /// One or more limits: a check is counted in all of them, or in none. By default the policy of the `type` applies.
    #[serde(default, deserialize_with = "Limits::deserialize_config")]
    #[schemars(with = "Limits")]
    pub config: Option<Limits>,
    /// The number of requests that the check counts as; 1 by default. A JSON object specifies a cost for each limit
    /// name. A check with cost 0 counts nothing, and only returns the limiter's state.
    #[serde(default, with = "NotNull::<Cost>")]
    pub cost: Option<Cost>,
    /// With a `config`: gives each window a count of its own, and rejects the check if the policy of its `type` is metered.
    /// Other requests imply this, as does a `cost` above 0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub strict: bool,
    /// An audit entry, as for `/log`, that is stored together with the bill if the cost is counted. Requires the scope `log` too.
    #[serde(default, with = "NotNull::<AttachedEntry>", skip_serializing_if = "Option::is_none")]
    pub entry: Option<AttachedEntry>,
    /// The binding that stores `entry`; by default the one that `/log` writes to.
    #[serde(
        default,
        with = "NotNull::<Name>",
        rename = "entryBinding",
        skip_serializing_if = "Option::is_none"
    )]
    pub entry_binding: Option<Name>,
}

/// The body of `/charge`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"identifier": "user-123", "type": "wix", "cost": 1800}))]
pub struct Charge {
    /// The subject whose requests are counted, as in `/check`.
    pub identifier: Name,
    /// The type of the limiter, as in `/check`.
    #[serde(default, with = "NotNull::<Name>")]
    pub r#type: Option<Name>,
    /// One or more limits, as in `/check`.
    #[serde(default, with = "NotNull::<Limits>")]
    pub config: Option<Limits>,
    /// The cost, as in `/check`.
    #[serde(default, with = "NotNull::<Cost>")]
    pub cost: Option<Cost>,
    /// When the usage happened, in ms since the Unix epoch, up to 35 days ago. The charge then counts only in the
    /// metered limits of the policy, in the period of that time.
    #[serde(default, with = "NotNull::<TimeMs>")]
    pub time: Option<TimeMs>,
    /// An audit entry, as for `/log`, that is stored together with the bill if the cost is counted. Requires the scope `log` too.
    #[serde(default, with = "NotNull::<AttachedEntry>", skip_serializing_if = "Option::is_none")]
    pub entry: Option<AttachedEntry>,
    /// The binding that stores `entry`; by default the one that `/log` writes to.
    #[serde(
        default,
        with = "NotNull::<Name>",
        rename = "entryBinding",
        skip_serializing_if = "Option::is_none"
    )]
    pub entry_binding: Option<Name>,
}

/// The body of `/reset`. Unknown fields are rejected if it has a `type` or a `limit`, but no `config`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"identifier": "user-123", "type": "wix"}))]
pub struct Reset {
    /// The identifier whose count is reset.
    pub identifier: Name,
    /// The type of the limiter.
    pub r#type: Option<Name>,
    /// The name of the only limit to reset; by default all unmetered limits. A metered limit cannot be reset.
    #[serde(default, with = "NotNull::<Name>")]
    pub limit: Option<Name>,
    /// Accepted and ignored, because callers may send the body of their check.
    #[schemars(skip)]
    pub config: Option<serde_json::Value>,
}

/// The result of a check. A denied check counts nothing.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"allowed": true, "remaining": 99, "resetTime": 1_795_442_204_083_u64}))]
pub struct Decision {
    /// The decision of the most restrictive limit that is not soft: the longest wait if the check is denied, otherwise
    /// the fewest remaining requests.
    #[serde(flatten)]
    pub limit_decision: LimitDecision,
    /// The decision of each limit, if there are several, or one is soft or metered.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub limits: Vec<NamedLimitDecision>,
    /// Whether the request is allowed only because an unmetered limit is soft.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub would_deny: bool,
}

impl Decision {
    /// Returns the limits that are listed to end users: those that took part in the decision, unless that is a single enforced
    /// limit, which the top-level fields describe.
    pub fn public_limits(&self) -> &[NamedLimitDecision] {
        let consulted_count = self.limits.partition_point(|limit| !limit.skipped);
        match &self.limits[..consulted_count] {
            [only] if !only.soft => &[],
            limits => limits,
        }
    }

    /// Removes what is meant only for the application, and not for its end users: reasons, holds, caps and other limits.
    pub fn remove_private_fields(&mut self) {
        self.limits.truncate(self.public_limits().len());
        self.limit_decision.reason = None;
        for limit in &mut self.limits {
            limit.limit_decision.reason = None;
            limit.held = None;
            limit.overage_cap = None;
            limit.overage = None;
        }
    }
}

/// The results of a batch of checks: independent results or, with `atomic`, one combined decision.
#[derive(Debug, JsonSchema)]
#[serde(untagged)]
pub enum CheckResults {
    /// The checks were decided independently.
    Each {
        /// One result for each check, in order.
        results: Vec<CheckResult>,
        /// The policy limits that apply to the checks without a `config`.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        policies: Vec<AppliedLimits>,
    },
    /// The checks were decided atomically.
    Together(AtomicDecision),
}

/// The limits of a policy, of one of its plans, or of an identifier. A client can enforce them locally while the cluster is
/// unavailable. An identifier has one element for each stage of its terms, in the order of time: the first that has not
/// expired applies, or else the policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"type": "wix", "limits": [{"requests": 100, "windowMs": 60000}]}))]
pub struct AppliedLimits {
    /// The policy's type.
    pub r#type: String,
    /// The identifier; omitted for a policy or a plan.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identifier: Option<String>,
    /// The name of the plan, or of the identifier's plan.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<String>,
    /// The limits, including soft ones, which must not be enforced. A blocked identifier has a limit of 0 requests. A metered
    /// limit is listed as hard, with 0 requests, unless it is soft and uncapped for all plans and identifiers.
    /// Omitted for an identifier that has the limits of its `plan`, or else of the policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<Vec<Limit>>,
    /// When the identifier's terms change, in ms since the Unix epoch; omitted if no change is scheduled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_time: Option<u64>,
}

/// The decision of one limit on a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LimitDecision {
    /// Whether the request is allowed.
    pub allowed: bool,
    /// Why the request is denied: the first reason that applies. `/check` omits it for a `config` of one unnamed fixed window.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<DenialReason>,
    /// The number of further requests that are allowed now.
    pub remaining: u64,
    /// When the limit's full capacity is available again, in ms since the Unix epoch.
    pub reset_time: u64,
    /// How long to wait before the next attempt, in seconds. Present only if the check is denied, and waiting can help.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after: Option<u64>,
    /// The same wait in ms. `/check` omits it for a `config` of one unnamed fixed window, which waits for `resetTime`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// The available prepaid credits, which `remaining` includes. Present only for a metered limit with a `period`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balance: Option<u64>,
}

/// The decision of one of several limits on a check.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NamedLimitDecision {
    /// The limit's name; null if it has none.
    pub name: Option<String>,
    /// The maximum number of requests that are allowed at once.
    pub limit: u64,
    /// The decision.
    #[serde(flatten)]
    pub limit_decision: LimitDecision,
    /// The cost that open reservations hold, which `remaining` excludes. Present only for a metered limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held: Option<u64>,
    /// The spending cap, whose rest `remaining` includes. Present only if a cap applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overage_cap: Option<u64>,
    /// The overage that is billed in the current period. Present only with `overageCap`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overage: Option<u64>,
    /// Whether the limit took no part in the decision, because the request skips it or the identifier is blocked. Such
    /// limits are listed last.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skipped: bool,
    /// Whether the limit is soft and has no spending cap. It then always allows the request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub soft: bool,
    /// Whether the limit is soft and unmetered, and would otherwise deny the request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub would_deny: bool,
}

/// The result of one check of a batch.
#[derive(Debug, JsonSchema)]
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
        /// For an item that is an atomic batch: the result of each of its checks.
        #[schemars(skip)]
        results: Vec<CheckResult>,
        /// Whether this is the result of an earlier request with the same `Idempotency-Key`.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        replayed: bool,
    },
    /// Why the check was not executed.
    Failed(Problem),
}

impl CheckResult {
    /// Creates the result of a check that was executed, with status 200 or 429.
    pub fn from_decision(limit: u64, decision: Decision, replayed: bool) -> Self {
        let status = if decision.limit_decision.allowed { 200 } else { 429 };
        Self::Decided { status, limit, decision, results: Vec::new(), replayed }
    }

    /// Returns the HTTP status that `/check` would return for this check.
    pub fn status(&self) -> u16 {
        match self {
            Self::Decided { status, .. } | Self::Failed(Problem { status, .. }) => *status,
        }
    }
}

/// The result of cancelling one check, or an atomic batch.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
#[schemars(example = json!({"status": 200, "found": true}))]
pub enum CancelResult {
    /// The check is cancelled.
    Cancelled {
        /// Always 200.
        status: u16,
        /// Whether the key had a decision for the check. If not, the check has billed nothing, or its key has expired.
        found: bool,
        /// The cost that remains billed, because the refund reached a bound on grants or credits.
        #[serde(skip_serializing_if = "Option::is_none")]
        unrefunded: Option<u64>,
    },
    /// Why the check was not cancelled.
    Failed(Problem),
}

/// The result of several checks that are counted atomically: all or none.
#[derive(Debug, JsonSchema)]
#[schemars(example = json!({"allowed": true, "remaining": 3, "resetTime": 1_795_442_204_083_u64, "results": [
    {"status": 200, "limit": 5, "allowed": true, "remaining": 3, "resetTime": 1_795_442_204_083_u64},
    {"status": 200, "limit": 100, "allowed": true, "remaining": 70, "resetTime": 1_795_442_204_083_u64},
]}))]
pub struct AtomicDecision {
    /// The decision of the most restrictive check: the longest wait if the checks are denied, otherwise the fewest
    /// remaining requests.
    #[serde(flatten)]
    pub decision: Decision,
    /// The result of each check, in order. If one is denied, the others are not counted, and report their remaining
    /// requests.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub results: Vec<CheckResult>,
    /// The policy limits that apply to the checks without a `config`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<AppliedLimits>,
    /// The reservation, if one was created.
    #[serde(flatten)]
    pub reservation: Option<Reservation>,
}

/// The body of `/reserve`: a check, or several in `checks`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({
    "identifier": "user-123", "cost": 4000, "ttlMs": 30000, "config": {"requests": 100_000, "windowMs": 60000},
}))]
pub struct Reserve {
    /// The subject whose requests are counted, as in `/check`. Required without `checks`.
    #[serde(default, with = "NotNull::<Name>")]
    pub identifier: Option<Name>,
    /// The type of the limiter, as in `/check`.
    #[serde(default, with = "NotNull::<Name>")]
    pub r#type: Option<Name>,
    /// One or more limits, as in `/check`.
    #[serde(default, with = "NotNull::<Limits>")]
    pub config: Option<Limits>,
    /// The estimated cost of the request, in the same form as in `/check`.
    #[serde(default, with = "NotNull::<Cost>")]
    pub cost: Option<Cost>,
    /// Several checks instead of one. All are counted, or none.
    #[serde(default, with = "NotNull::<Vec<Check>>")]
    #[schemars(length(min = 1, max = 16))]
    pub checks: Option<Vec<Check>>,
    /// The time until the reservation expires, in ms; 60000 by default. The server may round this duration up by at
    /// most 12.5%.
    #[serde(default, with = "NotNull::<TtlMs>")]
    pub ttl_ms: Option<TtlMs>,
    /// What happens when the reservation expires: `release` (the default) or `charge`.
    #[serde(default, with = "NotNull::<OnExpiry>")]
    pub on_expiry: Option<OnExpiry>,
}

/// The results of a batch of reservations.
#[derive(Debug, JsonSchema)]
pub struct ReserveResults {
    /// One result for each reservation, in order.
    pub results: Vec<ReserveResult>,
    /// The policy limits that apply to the checks without a `config`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<AppliedLimits>,
}

/// The result of one reservation of a batch.
#[derive(Debug, JsonSchema)]
#[serde(untagged)]
pub enum ReserveResult {
    /// The reservation was allowed or denied.
    Decided {
        /// The status that `/reserve` would return: 200 or 429.
        status: u16,
        /// The `X-RateLimit-Limit` that `/reserve` would return.
        limit: u64,
        /// The body that `/reserve` would return, without `policies`.
        #[serde(flatten)]
        decision: AtomicDecision,
        /// Whether this is the result of an earlier request with the same `Idempotency-Key`.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        replayed: bool,
    },
    /// Why the reservation was rejected.
    Failed(Problem),
}

/// A commit or a release in a batch.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct Settlement {
    /// The reservation's id.
    pub reservation: String,
    /// How the reservation ends.
    pub action: SettlementAction,
    /// Only for a commit: the actual cost, as in `/reservations/{reservation}/commit`.
    #[serde(default, with = "NotNull::<Cost>")]
    pub cost: Option<Cost>,
    /// Only for a commit: whether the work failed, as in `/reservations/{reservation}/commit`.
    #[serde(default)]
    pub failed: bool,
    /// An audit entry, as for `/log`, that is stored together with the bill of a commit. Requires the scope `log` too.
    #[serde(default, with = "NotNull::<AttachedEntry>", skip_serializing_if = "Option::is_none")]
    pub entry: Option<AttachedEntry>,
    /// The binding that stores `entry`; by default the one that `/log` writes to.
    #[serde(
        default,
        with = "NotNull::<Name>",
        rename = "entryBinding",
        skip_serializing_if = "Option::is_none"
    )]
    pub entry_binding: Option<Name>,
}

/// How a reservation ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SettlementAction {
    /// The actual cost is counted.
    Commit,
    /// The reserved cost is refunded.
    Release,
}

/// The result of one settlement of a batch.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum SettleResult {
    /// The reservation is settled.
    Settled {
        /// Always 200.
        status: u16,
        /// The reservation.
        #[serde(flatten)]
        reservation: Reservation,
    },
    /// Why the settlement was rejected.
    Failed(Problem),
}

/// The body of `/reservations/{reservation}/commit`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"cost": 1800}))]
pub struct Commit {
    /// The actual cost of the request; by default the reserved cost. A JSON object specifies a cost for each limit
    /// name. It can name the reserved limits, and a metered limit that exactly one of the checks has. Omitted limits are
    /// charged the reserved cost.
    #[serde(default, with = "NotNull::<Cost>")]
    pub cost: Option<Cost>,
    /// Whether the work failed. Metered limits, and those that the reserved cost names, then default to a cost of 0.
    #[serde(default)]
    pub failed: bool,
    /// An audit entry, as for `/log`, that is stored together with the bill of the commit. Requires the scope `log` too.
    #[serde(default, with = "NotNull::<AttachedEntry>", skip_serializing_if = "Option::is_none")]
    pub entry: Option<AttachedEntry>,
    /// The binding that stores `entry`; by default the one that `/log` writes to.
    #[serde(
        default,
        with = "NotNull::<Name>",
        rename = "entryBinding",
        skip_serializing_if = "Option::is_none"
    )]
    pub entry_binding: Option<Name>,
}

/// The body of `/reservations/{reservation}/extend`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"ttlMs": 30000}))]
pub struct Extend {
    /// The time from now until the reservation expires, in ms. The server may round this duration up by at most 12.5%.
    /// Without it, the reservation is renewed for its original `ttlMs`, but never shortened.
    #[serde(default, with = "NotNull::<TtlMs>")]
    pub ttl_ms: Option<TtlMs>,
}

/// A reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"reservation": EXAMPLE_RESERVATION, "state": "committed",
    "expiresTime": 1_795_442_204_083_u64, "cost": 1800}))]
pub struct Reservation {
    /// The reservation's id.
    pub reservation: String,
    /// The state of the reservation.
    pub state: ReservationState,
    /// When the reservation expires, or would have expired, in ms since the Unix epoch.
    pub expires_time: u64,
    /// The time until the reservation expires, in ms, for clients whose clocks differ. Present only after an extension
    /// or a confirmation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
    /// The actual cost, if the commit specified one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cost: Option<Cost>,
    /// Whether the commit reported that the work had failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
}

/// A page of the reservations that hold capacity of one identifier.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct OpenReservations {
    /// The reservations. One that has several checks of the identifier appears once for each.
    pub reservations: Vec<OpenReservation>,
    /// The cursor for the next page, if there may be more. A page may be short or empty and still have a cursor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// What a reservation holds of one limiter.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"reservation": EXAMPLE_RESERVATION, "type": "api", "reserved": {"tokens": 4000},
    "createdTime": 1_795_442_144_083_u64, "expiresTime": 1_795_442_204_083_u64, "onExpiry": "release"}))]
pub struct OpenReservation {
    /// The reservation's id.
    pub reservation: String,
    /// The type of the limiter, if it has one.
    pub r#type: Option<String>,
    /// The reserved cost of each limit.
    pub reserved: BTreeMap<String, u64>,
    /// When the reservation was made or last admitted again, in ms since the Unix epoch.
    pub created_time: u64,
    /// When the reservation expires, in ms since the Unix epoch. With `charge`, it is listed until it is billed.
    pub expires_time: u64,
    /// What happens to the reserved cost on expiry.
    pub on_expiry: OnExpiry,
}

/// The id of a reservation in the documentation's examples.
pub const EXAMPLE_RESERVATION: &str = "01a1e4f2-6c11-7000-8000-5d2f8a3b9c04";

/// The state of a reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReservationState {
    /// The reserved cost is counted until the reservation is committed, released or expires.
    Open,
    /// The reservation timed out. It can still be confirmed or settled: for 35 days from its creation if its expiry has
    /// ended the hold on a metered limit, and otherwise for five minutes.
    Expired,
    /// The actual cost is counted.
    Committed,
    /// The reserved cost was refunded.
    Released,
}

/// The body of `/refund`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"identifier": "user-123", "type": "wix", "amount": 2}))]
pub struct Refund {
    /// The identifier whose counts are reduced.
    pub identifier: Name,
    /// The type of the limiter.
    #[serde(default, with = "NotNull::<Name>", skip_serializing_if = "Option::is_none")]
    pub r#type: Option<Name>,
    /// The number of requests to refund in each limit. A JSON object specifies an amount for each limit name. Omitted
    /// limits refund nothing. Metered limits are refunded only if the token has the scope `billing`. A single number is
    /// rejected if it would lower several of them.
    pub amount: Cost,
    /// When the refunded usage happened, in ms since the Unix epoch, up to 35 days ago. Only the metered limits are then
    /// refunded, in the period of that time. Requires the scope `billing`.
    #[serde(default, with = "NotNull::<TimeMs>", skip_serializing_if = "Option::is_none")]
    pub time: Option<TimeMs>,
    /// An audit entry, as for `/log`, that is stored together with the bill if anything is refunded. Requires the scope `log` too.
    #[serde(default, with = "NotNull::<AttachedEntry>", skip_serializing_if = "Option::is_none")]
    pub entry: Option<AttachedEntry>,
    /// The binding that stores `entry`; by default the one that `/log` writes to.
    #[serde(
        default,
        with = "NotNull::<Name>",
        rename = "entryBinding",
        skip_serializing_if = "Option::is_none"
    )]
    pub entry_binding: Option<Name>,
}

/// The result of a refund.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(example = json!({"refunded": 2}))]
pub struct RefundResponse {
    /// The largest number of requests that any limit refunded.
    pub refunded: u64,
    /// The limit names in `amount` that had no effect: they have no count, or need the scope `billing`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmatched: Vec<String>,
    /// What each metered limit has returned, by its name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metered: BTreeMap<String, Returned>,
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
    /// The object's name; null if no client has ever addressed the object by name.
    pub name: Option<String>,
    /// The object's id.
    pub id: String,
    /// The identifier whose requests are counted; null if there is no count.
    pub identifier: Option<String>,
    /// The type whose policy is shown; null if it is unknown.
    pub r#type: Option<String>,
    /// The count of each limit of the policy, followed by any other limits that have counted requests.
    pub limits: Vec<LimitCount>,
    /// The time on the cluster's clock, in ms since the Unix epoch.
    pub now: u64,
}

/// The current count of one limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LimitCount {
    /// The limit's name; null for a limit without one.
    pub name: Option<String>,
    /// How requests are counted.
    pub algorithm: Algorithm,
    /// The limit as text, such as `100/1m`. If the count belongs to no current limit, this is the limit that last
    /// updated the count.
    pub rule: String,
    /// The number of requests that are currently counted, rounded up.
    pub count: u64,
    /// When the count returns to zero, in ms since the Unix epoch; null if it is zero.
    pub reset_time: Option<u64>,
    /// The maximum number of requests that the policy allows at once; null if the policy does not include this limit.
    pub limit: Option<u64>,
    /// The number of further requests that the policy allows now; null if the policy does not include this limit.
    pub remaining: Option<u64>,
    /// The available prepaid credits, which `remaining` includes. Present only for a metered limit with a `period`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balance: Option<u64>,
    /// The cost that open reservations hold, which `count` includes. Present only for a metered limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<u64>,
    /// The spending cap, whose rest `remaining` includes. Present only if a cap applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overage_cap: Option<u64>,
    /// The overage that is billed in the current period. Present only with `overageCap`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overage: Option<u64>,
}

/// The latest denials of one identifier.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Denials {
    /// The denials, newest first.
    pub denials: Vec<Denial>,
    /// The nodes that did not respond, and whose denials of the last minute are missing.
    pub unreachable_nodes: Vec<u64>,
    /// The number of denials, of any identifiers, that the record has left out.
    #[serde(default)]
    pub denials_left_out: u64,
}

/// The requests that one limit has denied for one reason, without a pause of ten minutes.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"binding": "RATE_LIMITER", "name": "api:acme", "id": crate::cluster::objects::EXAMPLE_ID,
    "limit": "tokens", "reason": "insufficient_credits", "wouldDeny": false, "count": 50,
    "firstTime": 1_795_441_800_000_u64, "lastTime": 1_795_442_144_218_u64, "cost": 800, "remaining": 100}))]
pub struct Denial {
    /// The binding of the limiter's object.
    pub binding: String,
    /// The object's name; null if the requests addressed the object by id.
    pub name: Option<String>,
    /// The object's id.
    pub id: String,
    /// The limit's name; null for a block and an unnamed limit.
    pub limit: Option<String>,
    /// Why the requests were denied.
    pub reason: DenialReason,
    /// Whether the requests were allowed, because the limit is soft.
    pub would_deny: bool,
    /// The number of requests.
    pub count: u64,
    /// The time of the first of them, in ms since the Unix epoch.
    pub first_time: u64,
    /// The time of the last of them, in ms since the Unix epoch.
    pub last_time: u64,
    /// The cost of the last request.
    pub cost: u64,
    /// What remained of the limit at the last request.
    pub remaining: u64,
}

/// A limiter that has denied requests.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TopLimiter {
    /// The binding of the limiter's object.
    pub binding: String,
    /// The object's name; null if no client has ever addressed the object by name.
    pub name: Option<String>,
    /// The object's id.
    pub id: String,
    /// The identifier whose requests were denied.
    pub identifier: String,
    /// An upper bound on the number of denied requests.
    pub denied: u64,
    /// A lower bound on the number of denied requests.
    pub denied_min: u64,
    /// Whether the numbers count allowed requests that a soft limit would have denied, instead of denied requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub would_deny: bool,
}

impl TopLimiter {
    /// Adds up the rankings of several nodes, and returns the `limit` limiters with the most denials.
    pub fn merge(limiters: impl IntoIterator<Item = Self>, limit: usize) -> Vec<Self> {
        let mut all = BTreeMap::<_, Self>::new();
        for one in limiters {
            let key = (one.binding.clone(), one.id.clone(), one.identifier.clone(), one.would_deny);
            let Self { denied, denied_min, .. } = one;
            let sum = all.entry(key).or_insert(Self { denied: 0, denied_min: 0, ..one });
            sum.denied += denied;
            sum.denied_min += denied_min;
        }
        let mut sums: Vec<Self> = all.into_values().collect();
        sums.sort_by_key(|one| std::cmp::Reverse(one.denied));
        sums.truncate(limit);
        sums
    }
}

/// The checks of the whole cluster, and the limiters that denied the most of them.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Activity {
    /// The checks of each node that responded, in all bindings, ordered by node.
    pub nodes: Vec<NodeChecks>,
    /// The nodes whose checks and denials are missing. The response is complete only if this list is empty.
    pub missing_nodes: Vec<u64>,
    /// The time since which the denials in `limiters` are counted, in ms since the Unix epoch.
    pub since_time: u64,
    /// The limiters, with the most denials first. Each node contributes its first 100.
    pub limiters: Vec<TopLimiter>,
}

/// The checks and reservations that one node has answered. A restart resets the counts.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"node": 1, "startTime": 1_795_441_800_000_u64, "elapsedMs": 344_218, "allowed": 52_000,
    "denied": 1200}))]
pub struct NodeChecks {
    /// The node's id.
    pub node: u64,
    /// When counting began, in ms since the Unix epoch. Two counts are comparable only if this time is the same.
    pub start_time: u64,
    /// The time since counting began, in ms, on a clock that never jumps.
    pub elapsed_ms: u64,
    /// The number of allowed checks, including those that a soft limit would have denied.
    pub allowed: u64,
    /// The number of denied checks.
    pub denied: u64,
}

/// A request to store the limits of a `type`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, example = json!({"limits": [{"requests": 100, "windowMs": 60000}]}))]
pub struct NewPolicy {
    /// The limits. A check is counted in all of them, or in none.
    pub limits: Limits,
}

/// A policy or a plan was stored or, in a dry run, would be stored.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"success": true, "fromZero": ["minute=10/1m"]}))]
pub struct StoreResponse {
    /// Always `true`.
    pub success: bool,
    /// The new limits that inherit no count from the previous limits, and so start from zero. Omitted if there are
    /// none. While the type has open periods, metered limits are not listed, because they may continue one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from_zero: Vec<String>,
    /// Only in a dry run: all reasons why the change needs a confirmation, as text. Empty if it needs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmation_reasons: Option<Vec<String>>,
}

/// The stored limits of a `type`. They apply to checks without limits of their own.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(example = json!({"binding": "RATE_LIMITER", "type": "wix", "limits": [{"requests": 100, "windowMs": 60000,
    "period": null, "timeZone": null, "algorithm": "fixed-window", "burst": null, "name": null}], "plans": [],
    "identifiers": 0, "revision": 7, "updatedTime": 1_795_442_144_218_u64}))]
pub struct Policy {
    /// The binding of the limiters that the policy applies to; null if that binding is no longer in the node's
    /// configuration.
    pub binding: Option<String>,
    /// The type of the checks that the policy applies to.
    pub r#type: String,
    /// The limits. An imported policy may have none, and then allows all requests.
    #[serde(deserialize_with = "super::domains::deserialize_limits")]
    #[schemars(with = "Vec<tallykeep_primitives::limit::Limit>")]
    pub limits: Limits,
    /// The plans, ordered by name.
    pub plans: Vec<Plan>,
    /// The number of identifiers with terms.
    pub identifiers: u64,
    /// The policy's revision, for `If-Match`. It changes whenever the policy's limits change.
    pub revision: u64,
    /// When the policy was stored, in ms since the Unix epoch.
    pub updated_time: u64,
}

/// The stored policies, grouped by binding and ordered by type.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Policies {
    /// The policies.
    pub policies: Vec<Policy>,
    /// The types that have blocks, but no policy; omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub types_without_policy: Vec<TypeWithoutPolicy>,
}

/// A type that has blocks, but no policy.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TypeWithoutPolicy {
    /// The binding of the type's limiters; null if this node has no such binding.
    pub binding: Option<String>,
    /// The type.
    pub r#type: String,
    /// The number of blocked identifiers.
    pub blocks: u64,
}
