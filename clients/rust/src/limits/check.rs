//! What a caller asks the limiters to count.

use std::borrow::Cow;
use std::time::Duration;

use serde::Serialize;
use serde_json::json;

use crate::api::{self, Api};
use crate::audit::entry::NewEntry;
use crate::error::{Result, require};
use crate::limits::limiter::{Cost, Limit, check_integer, check_limits};
use crate::outside;
use crate::transport::request::json;

/// Maximum number of checks that are counted atomically.
const CHECKS_MAX: u64 = 16;

/// A request to count: the argument of a check, a reservation or a charge.
///
/// ```
/// # use tallykeep_client::{Check, Limit};
/// let by_policy = Check::new("user-7", "model").cost([("tokens", 1_800)]);
/// let by_own_limit = Check::new("1.2.3.4", "login").limits(Limit::new(5, 60_000));
/// ```
#[derive(Clone, Debug, Serialize)]
#[must_use]
pub struct Check<'a> {
    pub(crate) identifier: Cow<'a, str>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub(crate) type_: Option<&'a str>,
    /// The limits to check. If empty, the type's policy applies.
    #[serde(rename = "config", skip_serializing_if = "Vec::is_empty")]
    pub(crate) limits: Vec<Limit>,
    pub(crate) cost: Cost,
    #[serde(skip)]
    pub(crate) entry: Option<&'a NewEntry>,
}

impl<'a> Check<'a> {
    /// Creates a check of the limiter `type:identifier`, or `identifier` without a `type_`. It costs 1, and the cluster
    /// applies its stored policy for `type_` (`tallykeep policy`).
    ///
    /// `type_` is a name that you choose, of 1 to 512 bytes. The `identifier` may be untrusted input, so one that the
    /// cluster would reject is sanitized: an empty one becomes `-`, control characters are escaped, and a text over 512
    /// bytes is truncated and suffixed with its digest.
    pub fn new(identifier: &'a str, type_: impl Into<Option<&'a str>>) -> Self {
        let identifier = outside::identifier(identifier);
        Self {
            identifier,
            type_: type_.into(),
            limits: Vec::new(),
            cost: Cost::All(1),
            entry: None,
        }
    }

    /// Sets the limits to apply instead of a policy: one [`Limit`], or up to 8 with different names or windows. A
    /// request is counted in all of them, or in none.
    ///
    /// If the type's policy has a metered limit, the call fails with `metered_policy`, because it would not be billed.
    pub fn limits(self, limits: impl IntoIterator<Item = Limit>) -> Self {
        Self { limits: limits.into_iter().collect(), ..self }
    }

    /// Sets how many requests this counts as: a number, or one for each limit name, such as `[("tokens", 1_800)]`.
    pub fn cost(self, cost: impl Into<Cost>) -> Self {
        Self { cost: cost.into(), ..self }
    }

    /// Sets an audit entry that is stored together with the cost, exactly once, if that is counted. The cluster adds
    /// the billed amounts as `_billed`, and cuts the entry to 4 KiB. A reservation takes its entry from
    /// [`Reservation::record_entry`](crate::Reservation::record_entry) instead.
    pub fn entry(self, entry: &'a NewEntry) -> Self {
        Self { entry: Some(entry), ..self }
    }

    /// Validates everything but the cost, which may be untrusted input.
    pub(crate) fn validate(&self) -> Result<()> {
        check_limits(&self.limits)?;
        let has_limits = !self.limits.is_empty() || self.type_.is_some();
        require(
            has_limits,
            "a check needs a limit, or a type that has a policy: call Check::limits, or pass a type to Check::new",
        )?;
        api::check_type(self.type_)
    }
}

/// A plain check with its own limits. Unless it is `strict`, a node accepts it under a metered policy at a cost of 0,
/// because it could be a probe, and lets a single unnamed window continue the count of another.
#[derive(Serialize)]
struct Strict<'a> {
    #[serde(flatten)]
    check: &'a Check<'a>,
    strict: bool,
}

/// What the cluster does with a reservation that is not settled in time, for example because its process has died.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum OnExpiry {
    /// The reserved cost is refunded.
    Release,
    /// The reserved cost stays counted, and is billed.
    Charge,
}

/// The checks of one call, which are counted atomically.
pub(crate) struct Group<'a> {
    pub(crate) checks: &'a [Check<'a>],
    /// Whether the caller passed a list, and so gets a result for each check.
    pub(crate) is_list: bool,
    /// The time to live in ms, and what happens after it. It is set only for a reservation.
    pub(crate) expiry: Option<(u64, OnExpiry)>,
}

impl<'a> Group<'a> {
    pub(crate) fn new(checks: &'a [Check<'a>], is_list: bool) -> Result<Self> {
        check_integer("the number of checks", checks.len() as u64, 1..=CHECKS_MAX)?;
        checks.iter().try_for_each(Check::validate)?;
        Ok(Self { checks, is_list, expiry: None })
    }

    pub(crate) fn reserve(self, ttl: Duration, on_expiry: OnExpiry) -> Result<Self> {
        let rule = "a reservation must not have an entry: call Reservation::record_entry";
        require(self.checks.iter().all(|check| check.entry.is_none()), rule)?;
        Ok(Self { expiry: Some((api::ttl_ms(ttl)?, on_expiry)), ..self })
    }

    /// Serializes the group as an item of a batch.
    pub(crate) fn to_json(&self, api: &Api) -> Vec<u8> {
        let (mut body, (ttl_ms, on_expiry)) = match (self.is_list, self.expiry) {
            (false, None) => {
                let check = &self.checks[0];
                let (entry, strict) = (api.attach(check.entry), !check.limits.is_empty());
                let item = if strict {
                    entry.add_to(&Strict { check, strict })
                } else {
                    entry.add_to(check)
                };
                return item.into_bytes();
            }
            (true, None) => {
                let encode = |check: &Check<'_>| api.attach(check.entry).add_to(&json!(check));
                let checks: Vec<_> = self.checks.iter().map(encode).collect();
                return format!(r#"{{"atomic":true,"checks":[{}]}}"#, checks.join(","))
                    .into_bytes();
            }
            (false, Some(expiry)) => (json!(self.checks[0]), expiry),
            (true, Some(expiry)) => (json!({"checks": self.checks}), expiry),
        };
        body["ttlMs"] = ttl_ms.into();
        body["onExpiry"] = json!(on_expiry);
        json(&body)
    }
}
