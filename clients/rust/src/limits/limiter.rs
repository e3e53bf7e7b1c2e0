//! Rate limits and the decisions on requests.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::{Once, once};
use std::ops::RangeInclusive;

use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::{Map, Value, json};

use crate::error::{Error, Result, require};
use crate::outside::sanitize_name;

pub(crate) const REQUESTS_MAX: u64 = (1 << 53) - 1;
const WINDOW_MS_MAX: u64 = 400 * 24 * 60 * 60 * 1000;
/// Maximum number of limits in one check.
const LIMITS_MAX: usize = 8;
/// Maximum size of a limit's name.
const LIMIT_NAME_BYTES_MAX: usize = 64;
/// The longest wait that the fallback states, because the cluster may be back at any moment.
const OUTAGE_WAIT_MS: u64 = 1_000;
/// The fields of a serialized [`Limit`].
const LIMIT_FIELDS: [&str; 11] = [
    "requests",
    "windowMs",
    "period",
    "timeZone",
    "anchorDay",
    "anchorTime",
    "metered",
    "soft",
    "algorithm",
    "burst",
    "name",
];

/// A rate limit: how many requests are allowed in a time window.
///
/// It is deserialized with the field names of the HTTP API, as in `{"requests": 100, "windowMs": 60000}`. Any other
/// field is an error that lists the known ones, so that a mistake in a configuration file cannot change the limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Limit {
    /// Requests that are allowed in `window_ms`: 0 to 2^53-1; 0 allows none.
    pub requests: u64,
    /// 1 to 34,560,000,000 (400 days); 0 with a `period`, and for [`Algorithm::Concurrency`].
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "is_default")]
    pub window_ms: u64,
    /// A calendar period, used instead of `window_ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub period: Option<Period>,
    /// The time zone of the `period`, such as `Europe/Berlin`; by default UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// The day on which the `period` begins: 1 to 31 of a month, or 1 (Monday) to 7 of a week; by default 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub anchor_day: Option<u8>,
    /// Instead of `anchor_day`: a whole second at which one `period` begins, in milliseconds since the Unix epoch.
    #[serde(rename = "anchorTime", skip_serializing_if = "Option::is_none")]
    pub anchor_time_ms: Option<u64>,
    /// Whether the limit is billed. Only a policy's limits can be, so set it only in a
    /// [`fallback_limit`](crate::Builder::fallback_limit) that stands in for one.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "is_default")]
    pub metered: bool,
    /// Whether the limit only counts, and sets [`Decision::would_deny`] instead of denying a request.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "is_default")]
    pub soft: bool,
    /// How requests are counted.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "is_default")]
    pub algorithm: Algorithm,
    /// Maximum number of requests that a token bucket allows at once: 1 to 2^53-1, and by default `requests`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub burst: Option<u64>,
    /// The limit's name, of 1 to 64 bytes. Each name has its own count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// How requests are counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Algorithm {
    /// A window starts at its first allowed request. When it ends, the next one starts from 0.
    #[default]
    FixedWindow,
    /// Counts the current window, plus the share of the previous window that overlaps the last `window_ms`.
    SlidingWindow,
    /// `requests` are refilled evenly over `window_ms`, up to `burst`.
    TokenBucket,
    /// At most `requests` at the same time. Only for [`crate::Client::reserve`]: a request counts until
    /// it is committed or released.
    Concurrency,
    /// An algorithm in a policy of a newer cluster. A check cannot specify it.
    #[serde(other)]
    Other,
}

/// A period of the calendar, by default from midnight to midnight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Period {
    /// A day.
    Day,
    /// A week.
    Week,
    /// A month.
    Month,
    /// A year.
    Year,
    /// A period in a policy of a newer cluster. A check cannot specify it.
    #[serde(other)]
    Other,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Deserializes `null` like a missing field.
fn or_default<'de, T: Default + Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> std::result::Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Deserializes the limits in a response. Unknown fields are ignored, because a policy has more than a [`Limit`].
pub(crate) fn parse_listed_limits<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> std::result::Result<Option<Vec<Limit>>, D::Error> {
    let parse = |mut fields: Map<String, Value>| {
        fields.retain(|name, _| LIMIT_FIELDS.contains(&name.as_str()));
        Limit::deserialize(fields).map_err(de::Error::custom)
    };
    let listed = Option::<Vec<_>>::deserialize(deserializer)?;
    listed.map(|limits| limits.into_iter().map(parse).collect()).transpose()
}

impl Limit {
    /// A limit of `requests` in a fixed window of `window_ms`, without a name.
    pub const fn new(requests: u64, window_ms: u64) -> Self {
        Self {
            requests,
            window_ms,
            period: None,
            time_zone: None,
            anchor_day: None,
            anchor_time_ms: None,
            metered: false,
            soft: false,
            algorithm: Algorithm::FixedWindow,
            burst: None,
            name: None,
        }
    }

    /// Returns the window settings that, together with the name, identify this limit's count.
    pub(crate) fn window(&self) -> (Algorithm, u64, Option<Period>, &str, (u8, Option<u64>)) {
        let zone = self.time_zone.as_deref().unwrap_or("UTC");
        let anchor = (self.anchor_day.unwrap_or(1), self.anchor_time_ms);
        (self.algorithm, self.window_ms, self.period, zone, anchor)
    }

    /// Returns the maximum number of requests that are allowed at once.
    pub(crate) fn capacity(&self) -> u64 {
        if self.requests == 0 { 0 } else { self.burst.unwrap_or(self.requests) }
    }

    /// Returns true if the cluster could not distinguish the two limits within one check.
    fn conflicts_with(&self, other: &Self) -> bool {
        self.name == other.name && (self.name.is_some() || self.window() == other.window())
    }

    fn validate(&self) -> Result<()> {
        check_integer("requests", self.requests, 0..=REQUESTS_MAX)?;
        let rule = "algorithm must be fixed-window, sliding-window, token-bucket or concurrency";
        require(self.algorithm != Algorithm::Other, rule)?;
        require(self.period != Some(Period::Other), "period must be day, week, month or year")?;
        if self.period.is_none() && self.algorithm != Algorithm::Concurrency {
            check_integer("window_ms", self.window_ms, 1..=WINDOW_MS_MAX)?;
        } else {
            require(
                self.window_ms == 0,
                "window_ms must be 0 with a period or Algorithm::Concurrency",
            )?;
        }
        if let Some(burst) = self.burst {
            check_integer("burst", burst, 1..=REQUESTS_MAX)?;
            let is_bucket = self.algorithm == Algorithm::TokenBucket;
            require(is_bucket, "only a token bucket can have a burst")?;
        }
        if self.period.is_some() && self.algorithm != Algorithm::FixedWindow {
            return Err(Error::argument("only a fixed window can have a period"));
        }
        if (self.time_zone.is_some() || self.anchor_time_ms.is_some()) && self.period.is_none() {
            return Err(Error::argument("only a period can have a time_zone or an anchor_time_ms"));
        }
        if self.anchor_time_ms.is_some_and(|at_ms| at_ms % 1000 != 0 || self.anchor_day.is_some()) {
            return Err(Error::argument("anchor_time_ms needs a whole second, and no anchor_day"));
        }
        if let Some(day) = self.anchor_day {
            let last_day = match self.period {
                Some(Period::Week) => 7,
                Some(Period::Month) => 31,
                _ => return Err(Error::argument("only a week or a month can have an anchor_day")),
            };
            check_integer("anchor_day", u64::from(day), 1..=last_day)?;
        }
        self.name.iter().try_for_each(|name| check_name("name", name, LIMIT_NAME_BYTES_MAX))
    }
}

/// A single limit can be passed where several are accepted.
impl IntoIterator for Limit {
    type Item = Self;
    type IntoIter = Once<Self>;

    fn into_iter(self) -> Once<Self> {
        once(self)
    }
}

/// Checks the limits of one check.
pub(crate) fn check_limits(limits: &[Limit]) -> Result<()> {
    require(limits.len() <= LIMITS_MAX, format_args!("there must be at most {LIMITS_MAX} limits"))?;
    let is_distinct = |at: usize| !limits[..at].iter().any(|one| one.conflicts_with(&limits[at]));
    let rule = "limits must have different names, or without names different windows";
    require((0..limits.len()).all(is_distinct), rule)?;
    limits.iter().try_for_each(Limit::validate)
}

/// How many requests a check counts as.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(untagged)]
pub enum Cost {
    /// The same cost for all limits: 0 to 2^53-1. With 0, the check counts nothing, and only reports whether a request
    /// would be allowed.
    All(u64),
    /// A cost for each limit name. An omitted limit counts 1, or is neither charged nor consulted if it is metered.
    ByName(BTreeMap<String, u64>),
}

impl Cost {
    /// Returns the cost that is specified for the limit with this name, if any.
    pub(crate) fn get(&self, name: &str) -> Option<u64> {
        match self {
            Self::All(cost) => Some(*cost),
            Self::ByName(costs) => costs.get(name).copied(),
        }
    }

    /// Returns the cost that is explicitly specified for `limit`, if any.
    pub(crate) fn explicit_for(&self, limit: &Limit) -> Option<u64> {
        // No limit has the empty name.
        self.get(limit.name.as_deref().unwrap_or_default())
    }

    /// Returns a name in the cost that none of `limits` has.
    pub(crate) fn find_unknown_name(&self, limits: &[Limit]) -> Option<&String> {
        let Self::ByName(costs) = self else { return None };
        costs.keys().find(|name| !limits.iter().any(|limit| limit.name.as_ref() == Some(name)))
    }

    /// Returns the amount that a check counts against `limit`. A concurrency limit counts at most 1, whatever the cost.
    pub(crate) fn for_limit(&self, limit: &Limit) -> u64 {
        match (self, limit.algorithm) {
            (Self::All(cost), Algorithm::Concurrency) => 1.min(*cost),
            _ => self.explicit_for(limit).unwrap_or(u64::from(!limit.metered)),
        }
    }

    /// Returns true if `limit`, which is one of `limits`, takes part in the decision (rules 5 and 6 of `counting.md`).
    pub(crate) fn consults(&self, limit: &Limit, limits: &[Limit]) -> bool {
        let is_free = || limits.iter().all(|one| !one.metered || self.for_limit(one) == 0);
        !limit.metered || self.explicit_for(limit).is_some_and(|cost| cost > 0 || is_free())
    }

    /// Returns what a reservation of this cost is billed if it is committed with `actual` (rule 13 of `counting.md`).
    /// `metered` has the names of the metered limits, or is empty if they are unknown.
    pub(crate) fn settle(self, actual: &Self, metered: &[String]) -> Self {
        let mut costs = match (self, actual) {
            (Self::All(_), Self::All(_)) => return actual.clone(),
            (Self::All(cost), Self::ByName(named)) => {
                metered.iter().chain(named.keys()).map(|name| (name.clone(), cost)).collect()
            }
            (Self::ByName(costs), _) => costs,
        };
        costs.retain(|name, _| metered.is_empty() || metered.contains(name));
        for (name, cost) in &mut costs {
            *cost = actual.get(name).unwrap_or(*cost);
        }
        Self::ByName(costs)
    }

    /// Like [`Self::settle`] under an unknown policy. Each name gets a cost of its own, so that the cluster can reject
    /// one without the others.
    pub(crate) fn settle_by_name(self, actual: &Self) -> Vec<Self> {
        // Only a number reaches the limits that `actual` does not name, and it must not exceed the cost in any other.
        let common = match (&self, actual) {
            (Self::All(cost), Self::ByName(named)) => named.values().copied().fold(*cost, u64::min),
            _ => 0,
        };
        let mut rest = self.settle(actual, &[]);
        rest.amounts().for_each(|amount| *amount -= common);
        once(Self::All(common)).chain(rest.split()).collect()
    }

    /// Returns the `later` cost. If both are costs by name, the names that it omits keep their amounts.
    pub(crate) fn merge(self, later: Self) -> Self {
        match (self, later) {
            (Self::ByName(old), Self::ByName(new)) => {
                Self::ByName(old.into_iter().chain(new).collect())
            }
            (_, later) => later,
        }
    }

    /// Returns one cost for each name. A plain number has no names.
    pub(crate) fn split(&self) -> Vec<Self> {
        let Self::ByName(costs) = self else { return Vec::new() };
        costs.iter().map(|(name, cost)| [(name.as_str(), *cost)].into()).collect()
    }

    /// Returns the cost as JSON for a log line. It is escaped and bounded, because it may be untrusted input.
    pub(crate) fn describe(&self) -> String {
        sanitize_name(&json!(self).to_string()).into_owned()
    }

    pub(crate) fn amounts(&mut self) -> Box<dyn Iterator<Item = &mut u64> + '_> {
        match self {
            Self::All(cost) => Box::new(once(cost)),
            Self::ByName(costs) => Box::new(costs.values_mut()),
        }
    }

    /// Checks that the cost's keys are valid limit names.
    pub(crate) fn validate_names(&self) -> Result<()> {
        let Self::ByName(costs) = self else { return Ok(()) };
        let is_in_range = (1..=LIMITS_MAX).contains(&costs.len());
        require(is_in_range, format_args!("a cost must have 1 to {LIMITS_MAX} names"))?;
        let has_controls = costs.keys().any(|name| name.contains(char::is_control));
        require(!has_controls, "a cost's name must have no control characters")?;
        costs.keys().try_for_each(|name| check_name("a cost's name", name, LIMIT_NAME_BYTES_MAX))
    }

    pub(crate) fn validate(&self, field: &str) -> Result<()> {
        let check = |cost: &u64| check_integer(field, *cost, 0..=REQUESTS_MAX);
        match self {
            Self::All(cost) => check(cost),
            Self::ByName(costs) => costs.values().try_for_each(check),
        }
    }
}

impl From<u64> for Cost {
    fn from(cost: u64) -> Self {
        Self::All(cost)
    }
}

impl<const N: usize> From<[(&str, u64); N]> for Cost {
    fn from(costs: [(&str, u64); N]) -> Self {
        Self::ByName(costs.map(|(name, cost)| (name.to_owned(), cost)).into())
    }
}

/// Checks that a name chosen by the application has 1 to `bytes_max` bytes.
pub(crate) fn check_name(field: &str, name: &str, bytes_max: usize) -> Result<()> {
    let is_in_range = (1..=bytes_max).contains(&name.len());
    require(is_in_range, format_args!("{field} must be a string of 1 to {bytes_max} bytes"))
}

pub(crate) fn check_integer(field: &str, value: u64, range: RangeInclusive<u64>) -> Result<()> {
    let (min, max) = (range.start(), range.end());
    require(range.contains(&value), format_args!("{field} must be an integer from {min} to {max}"))
}

/// Why a request is denied. The cluster names the first reason that applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    /// The identifier is blocked.
    Blocked,
    /// A metered limit's allowance, credits and overage cap do not cover the cost, even without open reservations.
    InsufficientCredits,
    /// An unmetered window or bucket has no room, or the cost can never be allowed.
    RateLimited,
    /// Open reservations have taken the credits or the slots that the request needs.
    OpenReservations,
    /// The [`Fallback`](crate::Fallback) denied the request.
    Outage,
    /// A reason that a newer cluster has added.
    #[serde(other)]
    Other,
}

/// The result of a check, a reservation or a charge. The default is a denial that is not counted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Decision {
    /// Whether the request is within the limit.
    pub allowed: bool,
    /// Why the request is denied; `None` if it is allowed.
    pub reason: Option<Reason>,
    /// Maximum number of requests that are allowed at once; 0 if no limit was consulted.
    #[serde(default)]
    pub limit: u64,
    /// How many more requests are allowed now.
    pub remaining: u64,
    /// The credits that are neither used nor reserved, which `remaining` includes; with several limits, the smallest
    /// balance. `None` without a metered calendar limit, or if the fallback decided.
    pub balance: Option<u64>,
    /// When all requests are available again, in milliseconds since the Unix epoch.
    #[serde(rename = "resetTime")]
    pub reset_time_ms: u64,
    /// Whole seconds to wait before a retry, at least 1. `None` if the request is allowed, or if waiting cannot
    /// help.
    #[serde(rename = "retryAfter")]
    pub retry_after_s: Option<u64>,
    /// The same wait in milliseconds.
    pub retry_after_ms: Option<u64>,
    /// The decision of each limit, if the check has several, or a soft or metered one. The other fields ignore soft and
    /// skipped limits. They are those of the limit with the longest wait, or if the request is allowed, with the fewest
    /// requests left.
    #[serde(default)]
    pub limits: Vec<LimitDecision>,
    /// The decision of each check of `check_all` or `reserve_all`, in order. The other fields are those of the check
    /// with the longest wait, or if all are allowed, with the fewest requests left.
    #[serde(default)]
    pub results: Vec<Decision>,
    /// Whether the request is allowed only because an unmetered limit is soft.
    #[serde(default)]
    pub would_deny: bool,
    /// Whether the decision is based on the cluster's count. It is false if the [`Fallback`](crate::Fallback) decided,
    /// or if the cost can never be allowed.
    #[serde(skip, default = "yes")]
    pub counted: bool,
}

fn yes() -> bool {
    true
}

impl Decision {
    /// Creates a denial that is not based on the cluster's count.
    pub(crate) fn deny(now_ms: u64) -> Self {
        Self {
            reason: Some(Reason::Outage),
            reset_time_ms: now_ms + OUTAGE_WAIT_MS,
            retry_after_s: Some(1),
            retry_after_ms: Some(OUTAGE_WAIT_MS),
            ..Self::default()
        }
    }

    /// Creates a denial that is not based on the cluster's count, and that no wait can change.
    pub(crate) fn deny_forever(reason: Reason, now_ms: u64) -> Self {
        Self { reason: Some(reason), reset_time_ms: now_ms, ..Self::default() }
    }

    /// Creates a decision to allow for which no limit was consulted.
    pub(crate) fn allow(remaining: u64, reset_time_ms: u64) -> Self {
        Self { allowed: true, remaining, reset_time_ms, ..Self::default() }
    }

    /// Shortens all times in a denial by the fallback to [`OUTAGE_WAIT_MS`].
    pub(crate) fn shorten_waits(&mut self, now_ms: u64) {
        let shorten = |is_allowed: bool, reset_ms: u64, wait_ms: Option<u64>| {
            let wait_ms = (!is_allowed).then(|| wait_ms.unwrap_or(u64::MAX).min(OUTAGE_WAIT_MS));
            (reset_ms.min(now_ms + OUTAGE_WAIT_MS), wait_ms, wait_ms.map(|ms| ms.div_ceil(1000)))
        };
        (self.reset_time_ms, self.retry_after_ms, self.retry_after_s) =
            shorten(self.allowed, self.reset_time_ms, self.retry_after_ms);
        for one in &mut self.limits {
            (one.reset_time_ms, one.retry_after_ms, one.retry_after_s) =
                shorten(one.allowed, one.reset_time_ms, one.retry_after_ms);
        }
    }

    /// Returns the strictest decision of a group of checks. If the group `is_list`, it contains all `results`.
    pub(crate) fn combine(results: Vec<Self>, is_list: bool) -> Self {
        let one =
            results.iter().min_by_key(|one| rank(one.allowed, one.retry_after_ms, one.remaining));
        let strictest = one.expect("a group has a check").clone();
        if is_list { Self { results, limits: Vec::new(), ..strictest } } else { strictest }
    }
}

/// Returns a key that sorts the strictest decision first: the longest stated wait, or else the fewest requests left.
pub(crate) fn rank(is_allowed: bool, wait_ms: Option<u64>, remaining: u64) -> impl Ord {
    (is_allowed, Reverse(wait_ms.unwrap_or(u64::MAX).min(OUTAGE_WAIT_MS)), remaining)
}

/// The response to `POST /refund`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Refund {
    /// The number of refunded requests; with several limits, the largest such number.
    pub refunded: u64,
    /// What each metered limit has returned, by its name.
    #[serde(default)]
    pub metered: BTreeMap<String, Payment>,
}

/// How refunded usage had been paid for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Payment {
    /// The part that the period's allowance covered.
    pub allowance: u64,
    /// The part that credits covered.
    pub credits: u64,
    /// The part that neither covered.
    pub overage: u64,
    /// The part of `credits` that expired at once, because its grant had expired.
    pub expired: u64,
    /// The part of `credits` that was revoked at once, because its grant had been revoked.
    pub revoked: u64,
    /// The amount that stays billed, because the refund reached a bound on the number of grants.
    pub unrefunded: u64,
}

/// The decision of one limit of a check.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LimitDecision {
    /// The limit's name, if it has one.
    pub name: Option<String>,
    /// Maximum number of requests that are allowed at once.
    pub limit: u64,
    /// Whether the request is within this limit.
    pub allowed: bool,
    /// See [`Decision::reason`].
    pub reason: Option<Reason>,
    /// See [`Decision::remaining`].
    pub remaining: u64,
    /// See [`Decision::balance`].
    pub balance: Option<u64>,
    /// The amount in open reservations, including this decision's own. `None` if the limit is unmetered, or if the
    /// fallback decided.
    pub held: Option<u64>,
    /// The most overage that a soft metered limit admits in a period. `remaining` includes the rest of it. `None`
    /// without a cap, or if the fallback decided.
    pub overage_cap: Option<u64>,
    /// The overage that is billed in this period, if there is an `overage_cap`.
    pub overage: Option<u64>,
    /// See [`Decision::reset_time_ms`].
    #[serde(rename = "resetTime")]
    pub reset_time_ms: u64,
    /// See [`Decision::retry_after_s`].
    #[serde(rename = "retryAfter")]
    pub retry_after_s: Option<u64>,
    /// See [`Decision::retry_after_ms`].
    pub retry_after_ms: Option<u64>,
    /// Whether the limit is soft and has no cap. It then allows every request.
    #[serde(default)]
    pub soft: bool,
    /// See [`Decision::would_deny`].
    #[serde(default)]
    pub would_deny: bool,
    /// Whether the limit took no part in the decision. Such limits come last, and are `allowed`.
    #[serde(default)]
    pub skipped: bool,
}
