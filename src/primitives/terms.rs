//! Plans and terms: how the limits of a policy differ between identifiers. The state machine, the usage logs, the API and
//! the command line share these types.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Deserializer, Error};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};

use crate::binary_layout;
use crate::bounded::{Name, Requests, TimeMs};
use crate::bounds::{ALERTS_MAX, REQUESTS_MAX};
use crate::calendar::{BillingPeriod, TimeZone};
use crate::limit::{Algorithm, Burst, Limit, Percent};
use crate::present::{NotNull, not_empty, not_null};

/// Changes of a policy's limits, by [`Limit::key`].
pub type LimitChanges = BTreeMap<String, LimitChange>;

/// What a plan or an override changes in one limit. Null and omitted fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default, remote = "Self")]
#[serde(expecting = r#"the fields to change, such as {"requests":600}"#)]
#[schemars(rename = "LimitChange", deny_unknown_fields, example = json!({"requests": 600}))]
pub struct LimitChange {
    /// The number of requests that are admitted per window, or the allowance of a metered limit.
    #[serde(deserialize_with = "Requests::deserialize_opt")]
    #[schemars(with = "Option<Requests>")]
    pub requests: Option<u64>,
    /// The maximum number of requests that a `token-bucket` admits at once.
    #[serde(deserialize_with = "Burst::deserialize_opt")]
    #[schemars(with = "Option<Burst>")]
    pub burst: Option<u64>,
    /// Whether the limit admits requests beyond `requests`.
    pub soft: Option<bool>,
    /// The spending cap of a metered limit, or `"unlimited"` to remove the cap that it would inherit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overage: Option<OverageCap>,
    /// Replaces the `alertPercents` of a metered limit.
    #[serde(deserialize_with = "Percent::deserialize_opt_list")]
    #[schemars(with = "Option<Vec<Percent>>", length(max = ALERTS_MAX))]
    pub alert_percents: Option<Vec<u16>>,
    /// Replaces the `alertRemaining` of a metered limit.
    #[serde(deserialize_with = "Requests::deserialize_opt_list")]
    #[schemars(with = "Option<Vec<Requests>>", length(max = ALERTS_MAX))]
    pub alert_remaining: Option<BTreeSet<u64>>,
    /// When an override expires, in ms since the Unix epoch; by default never. Not allowed in a plan.
    #[serde(deserialize_with = "TimeMs::deserialize_opt")]
    #[schemars(with = "Option<TimeMs>")]
    pub expires_time: Option<u64>,
}

binary_layout!(LimitChange {
    requests, burst, soft + overage, alert_percents, alert_remaining, expires_time,
});

/// The value that a plan or an override gives to [`Limit::overage`]. In JSON and in text, `None` is `unlimited`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, JsonSchema)]
#[schemars(inline, description = "", schema_with = "overage_cap_schema")]
pub struct OverageCap(pub Option<u64>);

const UNLIMITED: &str = "unlimited";
const NONE: &str = "none";

fn overage_cap_schema(generator: &mut SchemaGenerator) -> Schema {
    let unlimited = json!({"type": "string", "const": UNLIMITED});
    json_schema!({"anyOf": [Requests::json_schema(generator), unlimited]})
}

impl Serialize for OverageCap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            None if serializer.is_human_readable() => UNLIMITED.serialize(serializer),
            cap => cap.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for OverageCap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return Option::deserialize(deserializer).map(Self);
        }
        let value = Value::deserialize(deserializer)?;
        if value == UNLIMITED {
            return Ok(Self(None));
        }
        Requests::deserialize_opt(value).map(Self).map_err(|_| {
            D::Error::custom(format!(
                "expected an integer from 0 to {REQUESTS_MAX}, or {UNLIMITED:?}"
            ))
        })
    }
}

impl LimitChange {
    /// Returns true if the change sets no field of a limit.
    pub fn is_empty(&self) -> bool {
        *self == Self { expires_time: self.expires_time, ..Self::default() }
    }

    fn set_fields(&self, limit: &mut Limit) {
        limit.requests = self.requests.unwrap_or(limit.requests);
        limit.burst = self.burst.or(limit.burst);
        limit.soft = self.soft.unwrap_or(limit.soft);
        limit.overage = self.overage.map_or(limit.overage, |OverageCap(cap)| cap);
        if let Some(percents) = &self.alert_percents {
            limit.alert_percents.clone_from(percents);
        }
        if let Some(amounts) = &self.alert_remaining {
            limit.alert_remaining.clone_from(amounts);
        }
    }

    /// Applies `changes` in order. The policy may have been edited since they were stored, so fields that do not fit the
    /// resulting limit are dropped.
    pub fn apply_all<'a>(changes: impl Iterator<Item = &'a Self>, limit: &mut Limit) {
        changes.for_each(|change| change.set_fields(limit));
        limit.burst.take_if(|_| limit.algorithm != Algorithm::TokenBucket);
        if !limit.metered || limit.requests == 0 {
            limit.alert_percents.clear();
        }
        if !limit.metered {
            limit.alert_remaining.clear();
            limit.overage = None;
        }
    }

    /// Checks that `limits` contains a limit with this `key`, and that every field of the change fits it.
    ///
    /// # Errors
    /// A message that says what is wrong.
    pub fn validate(&self, key: &str, limits: &[Limit]) -> Result<(), String> {
        let Some(mut limit) = limits.iter().find(|limit| limit.key() == key).cloned() else {
            let keys: Vec<_> = limits.iter().map(Limit::key).collect();
            return Err(format!("the policy has no limit {key:.64}; it has {keys:?}"));
        };
        // A change may set an allowance of 0 without removing the percentages that it inherits.
        limit.alert_percents.clear();
        self.set_fields(&mut limit);
        limit.validate().map_err(|why| format!("{key}: {why}"))
    }

    /// Parses `LIMIT=CHANGE[,CHANGE...]`, such as `tokens=10000,soft,alert=80%`, into the limit's key and its change.
    ///
    /// # Errors
    /// A message that says what is expected.
    pub fn parse(text: &str) -> Result<(String, Self), String> {
        let expected = || {
            format!(
                "{text:?}: expected a limit's name and its changes, without a window, such as minute=600. A change is an \
                 amount, soft, hard, overage=N, overage=unlimited, burst=N, alert=N%, alert-remaining=N or no-alerts. A \
                 limit without a name is called by its window, as in 1h=20"
            )
        };
        let parse_amount = |text: &str| text.parse().map(Requests::get).map_err(|_| expected());
        let (key, parts) = text.split_once('=').ok_or_else(expected)?;
        let mut change = Self::default();
        for part in parts.split(',') {
            match part.split_once('=') {
                Some(("burst", burst)) => change.burst = Some(parse_amount(burst)?),
                Some(("overage", UNLIMITED)) => change.overage = Some(OverageCap(None)),
                Some(("overage", cap)) => {
                    change.overage = Some(OverageCap(Some(parse_amount(cap)?)))
                }
                Some(("alert", NONE)) => change.alert_percents = Some(Vec::new()),
                Some(("alert-remaining", NONE)) => change.alert_remaining = Some(BTreeSet::new()),
                Some(("alert", share)) => {
                    let percent = share.strip_suffix('%').and_then(|number| number.parse().ok());
                    change
                        .alert_percents
                        .get_or_insert_default()
                        .push(percent.ok_or_else(expected)?);
                }
                Some(("alert-remaining", amount)) => {
                    change.alert_remaining.get_or_insert_default().insert(parse_amount(amount)?);
                }
                _ if part == "soft" || part == "hard" => change.soft = Some(part == "soft"),
                _ if part == "no-alerts" => {
                    change.alert_percents.get_or_insert_default();
                    change.alert_remaining.get_or_insert_default();
                }
                // Otherwise `10,000` and `overage=5,000` would set the amount to 0.
                _ if parse_amount(part).is_ok() && change.may_continue_number(part) => {
                    return Err(format!(
                        "{text:?}: expected one amount, at the beginning, and no thousands separators"
                    ));
                }
                _ => change.requests = Some(parse_amount(part)?),
            }
        }
        Ok((key.to_owned(), change))
    }

    /// Returns true if `digits` may be the rest of a number that has been parsed into this change.
    fn may_continue_number(&self, digits: &str) -> bool {
        let has_other_number =
            self.burst.is_some() || self.alert_remaining.as_ref().is_some_and(|it| !it.is_empty());
        self.requests.is_some() || self.overage.is_some() || has_other_number && digits.len() == 3
    }
}

/// Formats the part of [`LimitChange::parse`]'s text that follows the `=`.
impl fmt::Display for LimitChange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { alert_percents: percents, alert_remaining: amounts, .. } = self;
        let mut parts = Vec::from_iter(self.requests.map(|requests| requests.to_string()));
        parts.extend(self.soft.map(|soft| if soft { "soft" } else { "hard" }.to_owned()));
        parts.extend(self.overage.map(|OverageCap(cap)| match cap {
            Some(cap) => format!("overage={cap}"),
            None => format!("overage={UNLIMITED}"),
        }));
        parts.extend(self.burst.map(|burst| format!("burst={burst}")));
        // `no-alerts` also replaces the other kind of alerts, so it does not fit if those are inherited.
        match (percents.as_ref().map(Vec::len), amounts.as_ref().map(BTreeSet::len)) {
            (Some(0), None) => parts.push(format!("alert={NONE}")),
            (None, Some(0)) => parts.push(format!("alert-remaining={NONE}")),
            (Some(0), _) | (_, Some(0)) => parts.push("no-alerts".to_owned()),
            _ => {}
        }
        parts.extend(percents.iter().flatten().map(|percent| format!("alert={percent}%")));
        parts.extend(amounts.iter().flatten().map(|amount| format!("alert-remaining={amount}")));
        formatter.write_str(&parts.join(","))
    }
}

/// The terms of one identifier under a policy. Each is set and removed independently of the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", remote = "Self")]
#[schemars(rename = "Terms")]
pub struct Terms {
    /// The plan; null if the policy's own limits apply.
    pub plan: Option<String>,
    /// The change of plan that has not taken effect yet, if any.
    pub pending_plan: Option<PendingPlan>,
    /// The changes that apply on top of the plan, by limit name.
    pub overrides: LimitChanges,
    /// The identifier's own spending caps, by limit name; omitted if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caps: Option<BTreeMap<String, Cap>>,
    /// The block, if all checks and reservations are denied.
    pub block: Option<Block>,
    /// When the identifier's calendar periods begin; null if they begin as each limit defines.
    pub billing_period: Option<BillingPeriod>,
}

binary_layout!(Terms { plan, pending_plan, overrides, block + caps, billing_period });

/// An identifier's own spending cap for one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Cap {
    /// The most overage that is admitted in each period, or `"unlimited"`. It replaces the cap of the plan or the policy.
    pub overage: OverageCap,
    /// When the cap expires, in ms since the Unix epoch; null if it never does.
    pub expires_time: Option<u64>,
}

/// A change of plan that takes effect later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PendingPlan {
    /// The next plan; null for the policy's own limits.
    pub plan: Option<String>,
    /// When it takes effect, in ms since the Unix epoch.
    pub time: u64,
    /// Whether `time` is the end of the current period, and moves with the identifier's billing period.
    pub at_period_end: bool,
}

/// Denies all checks and reservations of an identifier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[serde(expecting = r#"{} for a permanent block, or {"expiresTime":…}"#)]
#[schemars(deny_unknown_fields)]
pub struct Block {
    /// When the block expires, in ms since the Unix epoch; by default never.
    #[serde(deserialize_with = "TimeMs::deserialize_opt")]
    #[schemars(with = "Option<TimeMs>")]
    pub expires_time: Option<u64>,
}

impl Terms {
    /// Returns true if the policy applies unchanged, now and later.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the names of the current and the pending plan.
    pub fn plans(&self) -> BTreeSet<&str> {
        let pending = self.pending_plan.iter().flat_map(|pending| &pending.plan);
        self.plan.iter().chain(pending).map(String::as_str).collect()
    }

    /// Returns when the next term expires or takes effect, in ms since the Unix epoch.
    pub fn next_change_ms(&self) -> Option<u64> {
        let overrides = self.overrides.values().filter_map(|change| change.expires_time);
        let caps = self.caps.iter().flatten().filter_map(|(_, cap)| cap.expires_time);
        let block = self.block.and_then(|block| block.expires_time);
        let pending = self.pending_plan.as_ref().map(|pending| pending.time);
        overrides.chain(caps).chain(block).chain(pending).min()
    }

    /// Removes the terms that have expired by `now_ms`, and applies the pending plan if it is due.
    pub fn advance_to(&mut self, now_ms: u64) {
        let is_due = |at_ms: Option<u64>| at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        self.overrides.retain(|_, change| !is_due(change.expires_time));
        self.retain_caps(|_, cap| !is_due(cap.expires_time));
        self.block.take_if(|block| is_due(block.expires_time));
        if let Some(pending) = self.pending_plan.take_if(|pending| pending.time <= now_ms) {
            self.plan = pending.plan;
        }
    }

    fn retain_caps(&mut self, mut keep: impl FnMut(&str, &Cap) -> bool) {
        self.caps.take_if(|caps| {
            caps.retain(|key, cap| keep(key, cap));
            caps.is_empty()
        });
    }

    /// Moves each override's `overage` into `caps`, unless that has a cap for the limit already. Requests state caps in this
    /// form, and 0.4 has stored them so.
    #[must_use]
    pub fn with_separate_caps(mut self) -> Self {
        self.overrides.retain(|key, change| {
            let Some(overage) = change.overage.take() else { return true };
            let cap = Cap { overage, expires_time: change.expires_time };
            self.caps.get_or_insert_default().entry(key.clone()).or_insert(cap);
            !change.is_empty()
        });
        self
    }

    /// Repeats each cap as the `overage` of an override, as the usage log shows it. A cap
    /// is not repeated in an override that has another expiry, because writing that override back would change the cap's.
    #[must_use]
    pub fn with_caps_in_overrides(mut self) -> Self {
        for (key, Cap { overage, expires_time }) in self.caps.clone().unwrap_or_default() {
            let alone = LimitChange { expires_time, ..LimitChange::default() };
            let change = self.overrides.entry(key).or_insert(alone);
            change.overage = (change.expires_time == expires_time).then_some(overage);
        }
        self
    }
}

/// Sets or removes some terms of an identifier, atomically. Omitted fields change nothing, and neither does repeating the
/// request. To remove a term, list it in `remove`: null is rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", remote = "Self")]
#[schemars(rename = "TermsChange", deny_unknown_fields, example = json!({"type": "api", "identifier": "acme", "overrides": {"calls": {"requests": 600}}}))]
pub struct TermsChange {
    /// The policy's type.
    pub r#type: Name,
    /// The identifier.
    pub identifier: Name,
    /// The plan that applies from now on.
    #[serde(default, with = "NotNull::<Name>")]
    pub plan: Option<Name>,
    /// The change of plan that takes effect later. It replaces the one that is pending.
    #[serde(default, with = "NotNull::<NewPendingPlan>")]
    pub pending_plan: Option<NewPendingPlan>,
    /// Overrides, by limit name. `overage` replaces the identifier's spending cap for that limit, and the other fields
    /// replace its previous override. The cap and the override are separate terms, and `expiresTime` applies to those that
    /// are set.
    #[serde(default, deserialize_with = "not_empty")]
    #[schemars(extend("minProperties" = 1), transform = remove_default)]
    pub overrides: LimitChanges,
    /// Denies all checks and reservations of the identifier that have this type, also those with a `config`. Unlike the
    /// other terms, a block requires no policy.
    #[serde(default, with = "NotNull::<Block>")]
    pub block: Option<Block>,
    /// When the identifier's calendar periods begin. An omitted field keeps its value.
    #[serde(default, deserialize_with = "BillingPeriodChange::deserialize_opt")]
    #[schemars(with = "BillingPeriodChange")]
    pub billing_period: Option<BillingPeriod>,
    /// The terms to remove.
    #[serde(default, deserialize_with = "not_empty")]
    #[schemars(length(min = 1), transform = remove_default)]
    pub remove: Vec<Term>,
    /// The names of the limits whose overrides are removed.
    #[serde(default, deserialize_with = "not_empty")]
    #[schemars(length(min = 1), transform = remove_default)]
    pub remove_overrides: Vec<Name>,
    /// The names of the limits whose spending caps are removed, so that those of the plan or the policy apply.
    #[serde(default, deserialize_with = "not_null", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<Name>", length(min = 1), transform = remove_default)]
    pub remove_caps: Option<Vec<Name>>,
    /// Confirms that a change of the billing period ends an open period of a metered limit, and starts a new allowance.
    /// Also confirms that a permanent spending cap becomes temporary, that replacing an override makes a hard limit soft, and
    /// that a soft concurrency limit is enforced.
    #[serde(default)]
    pub confirm: bool,
}

binary_layout!(TermsChange {
    r#type, identifier, plan, pending_plan, overrides, block + remove_caps, billing_period, remove, remove_overrides, confirm,
});

/// Removes the empty default from the schema of a field that must not be empty.
fn remove_default(schema: &mut Schema) {
    schema.remove("default");
}

/// A change of when the calendar periods of an identifier begin. An omitted field keeps its value.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[serde(expecting = "an object with anchorTime, timeZone or both")]
#[schemars(deny_unknown_fields, extend("minProperties" = 1))]
struct BillingPeriodChange {
    /// A whole second at which one period begins, in ms since the Unix epoch.
    #[serde(default, with = "NotNull::<TimeMs>")]
    anchor_time: Option<TimeMs>,
    /// The time zone, such as `Europe/Berlin`.
    #[serde(default, deserialize_with = "not_null")]
    #[schemars(with = "String")]
    time_zone: Option<TimeZone>,
}

impl BillingPeriodChange {
    /// Deserializes the change into a [`BillingPeriod`], whose own JSON would accept null and then ignore it.
    fn deserialize_opt<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<BillingPeriod>, D::Error> {
        if !deserializer.is_human_readable() {
            return Option::deserialize(deserializer);
        }
        match not_null(deserializer)? {
            None | Some(Self { anchor_time: None, time_zone: None }) => {
                Err(D::Error::custom("must not be empty: give anchorTime, timeZone or both"))
            }
            Some(Self { anchor_time, time_zone }) => {
                Ok(Some(BillingPeriod { anchor_time: anchor_time.map(TimeMs::get), time_zone }))
            }
        }
    }
}

/// A request for a change of plan that takes effect later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
// In a generated Go client, `NewPendingPlan` is the constructor of `PendingPlan`.
#[schemars(deny_unknown_fields, rename = "PendingPlanRequest")]
#[serde(expecting = r#"an object such as {"plan":"free"}"#)]
pub struct NewPendingPlan {
    /// The next plan; by default none, so that the policy's own limits apply.
    pub plan: Option<Name>,
    /// When it takes effect, in ms since the Unix epoch; by default at the end of the current period. A time within
    /// the last 35 days takes effect at once.
    #[serde(default, with = "NotNull::<TimeMs>")]
    pub time: Option<TimeMs>,
}

/// A term other than an override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Term {
    /// The current plan.
    Plan,
    /// The pending change of plan.
    PendingPlan,
    /// The block.
    Block,
    /// The billing period.
    BillingPeriod,
}

impl TermsChange {
    /// Creates a request that changes nothing.
    pub fn new(r#type: Name, identifier: Name) -> Self {
        let (plan, pending_plan, overrides, block, billing_period) = Default::default();
        let (remove, remove_overrides, remove_caps, confirm) = Default::default();
        Self {
            r#type,
            identifier,
            plan,
            pending_plan,
            overrides,
            block,
            billing_period,
            remove,
            remove_overrides,
            remove_caps,
            confirm,
        }
    }

    /// Returns true if the request sets or removes the block, and no other term.
    pub fn changes_only_block(&self) -> bool {
        (self.block.is_some() || !self.remove.is_empty())
            && self.plan.is_none()
            && self.pending_plan.is_none()
            && self.overrides.is_empty()
            && self.billing_period.is_none()
            && self.remove.iter().all(|term| *term == Term::Block)
            && self.remove_overrides.is_empty()
            && self.remove_caps.is_none()
    }

    /// Returns the overrides and, separately, the caps that the request sets.
    pub fn split_overrides(&self) -> Terms {
        Terms { overrides: self.overrides.clone(), ..Terms::default() }.with_separate_caps()
    }

    /// Applies the removals, and then the new terms. The caller must set the time of a plan that is pending for the end of
    /// the period. Unless `has_separate_caps`, a cap is part of its override, as in 0.4.
    pub fn apply(&self, terms: &mut Terms, has_separate_caps: bool) {
        for term in &self.remove {
            match term {
                Term::Plan => terms.plan = None,
                Term::PendingPlan => terms.pending_plan = None,
                Term::Block => terms.block = None,
                Term::BillingPeriod => terms.billing_period = None,
            }
        }
        terms.overrides.retain(|key, _| !self.remove_overrides.iter().any(|name| **name == **key));
        terms.retain_caps(|key, _| !self.remove_caps.iter().flatten().any(|name| **name == *key));
        if has_separate_caps {
            let Terms { overrides, caps, .. } = self.split_overrides();
            terms.overrides.extend(overrides);
            if let Some(caps) = caps {
                terms.caps.get_or_insert_default().extend(caps);
            }
        } else {
            terms.overrides.extend(self.overrides.clone());
        }
        terms.plan = self.plan.clone().map(String::from).or(terms.plan.take());
        terms.block = self.block.or(terms.block);
        if let Some(BillingPeriod { anchor_time, time_zone }) = self.billing_period.clone() {
            let period = terms.billing_period.get_or_insert_default();
            period.anchor_time = anchor_time.or(period.anchor_time);
            period.time_zone = time_zone.or(period.time_zone.take());
        }
        if let Some(NewPendingPlan { plan, time }) = self.pending_plan.clone() {
            let plan = plan.map(String::from);
            let at_period_end = time.is_none();
            let time = time.map_or(u64::MAX, TimeMs::get);
            terms.pending_plan = Some(PendingPlan { plan, time, at_period_end });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_override_round_trips_through_text() {
        for text in [
            "a=5",
            "1h=soft",
            "a=0,hard,burst=3,alert=80%,alert-remaining=0",
            "a=no-alerts",
            "a=5,soft,overage=0",
            "a=overage=unlimited",
        ] {
            let (key, change) = LimitChange::parse(text).unwrap();
            assert_eq!(format!("{key}={change}"), text);
        }
        for text in ["5", "a=", "a=5/1m", "a=5,metered", "a=alert=5"] {
            assert!(LimitChange::parse(text).unwrap_err().contains("without a window"), "{text}");
        }
    }

    #[test]
    fn an_override_is_rejected_if_it_names_an_unknown_limit_or_sets_an_inapplicable_option() {
        let limits = ["5/60s", "a=10/month,metered,alert=80%"].map(|text| text.parse().unwrap());
        let validate = |text| {
            let (key, change) = LimitChange::parse(text).unwrap();
            change.validate(&key, &limits)
        };
        for text in ["1m=9", "a=0", "a=0,alert-remaining=0"] {
            assert_eq!(validate(text), Ok(()), "{text}");
        }
        for (text, part) in [
            ("b=1", r#"it has ["1m", "a"]"#),
            ("1m=burst=2", "only allowed with token-bucket"),
            ("1m=alert-remaining=0", "only allowed with metered"),
            ("1m=overage=5", "only allowed with metered"),
            ("a=0,alert=50%", "allowance of 0"),
        ] {
            assert!(validate(text).unwrap_err().contains(part), "{text}");
        }
    }

    #[test]
    fn an_amount_with_a_thousands_separator_is_rejected() {
        for text in ["tokens=10,000", "tokens=overage=5,000"] {
            assert!(LimitChange::parse(text).unwrap_err().contains("one amount"), "{text}");
        }
    }
}
