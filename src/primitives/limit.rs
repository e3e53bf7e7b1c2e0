//! The types of limits. Commands, policies, settings, the API and the command line share them.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{
    DeserializeSeed, Deserializer, Error, IntoDeserializer, MapAccess, SeqAccess, Visitor,
};
use serde::{Deserialize, Serialize, Serializer};

use crate::bounded::{Integer, Name, Requests, TimeMs, WindowMs};
use crate::bounds::{
    ALERT_PERCENT_MAX, ALERTS_MAX, CHECK_LIMITS_MAX, LIMIT_NAME_BYTES_MAX, METERED_WINDOW_MS_MIN,
    REQUESTS_MAX,
};
use crate::calendar::{Period, TimeZone};
use crate::{binary_layout, duration, time};

/// A rate limit: the number of requests that are admitted per window.
///
/// As text, it is `[NAME=]REQUESTS/WINDOW[,ALGORITHM][,burst=N]`: `100/60s`, or `api=100/60s,token-bucket,burst=20`. A
/// window can be a calendar period: `1000/day,timezone=Europe/Berlin`. A concurrency limit has no window:
/// `10,concurrency`. A metered limit for billing: `calls=1000/month,anchor=31,metered,alert=80%`. A limit
/// that never denies: `100/60s,soft`. A spending cap: `calls=1000/month,metered,soft,overage=500`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", remote = "Self")]
#[schemars(rename = "Limit", example = Self::new(100, 60_000))]
pub struct Limit {
    /// Number of requests that are admitted per window.
    #[serde(deserialize_with = "Requests::deserialize_u64")]
    #[schemars(with = "Requests")]
    pub requests: u64,
    /// Length of the window, in ms. Required, except for a `period` or `concurrency`, which have none. If it is
    /// missing, `window` is read instead, also in ms.
    #[serde(default, with = "or_zero")]
    #[schemars(with = "Option<WindowMs>")]
    pub window_ms: u64,
    /// A calendar period to use as the window, instead of `windowMs`.
    #[serde(default)]
    pub period: Option<Period>,
    /// The time zone of the `period`; by default `UTC`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub time_zone: Option<TimeZone>,
    /// How requests are counted; by default `fixed-window`.
    #[serde(default)]
    pub algorithm: Algorithm,
    /// Maximum number of requests that a `token-bucket` admits at once; by default `requests`.
    #[serde(default, deserialize_with = "Burst::deserialize_opt")]
    #[schemars(with = "Option<Burst>")]
    pub burst: Option<u64>,
    /// Identifies the limit in responses and in `cost`. Each name has its own count.
    #[serde(default, deserialize_with = "Name::deserialize_opt")]
    #[schemars(with = "Option<LimitName>")]
    pub name: Option<String>,
    /// The day on which the `period` begins: 1 to 31 for a month, and 1 (Monday) to 7 for a week; by default 1. In a month
    /// that is too short, it begins on the last day.
    #[serde(default, deserialize_with = "parse_anchor", skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 31))]
    pub anchor_day: Option<u8>,
    /// Instead of `anchorDay`: a whole second at which one `period` begins, in ms since the Unix epoch. All other periods
    /// begin at the same local time and day.
    #[serde(default, deserialize_with = "TimeMs::deserialize_opt")]
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<TimeMs>")]
    pub anchor_time: Option<u64>,
    /// Whether each identifier gets a usage statement when a period ends. Only in a policy, for a
    /// `fixed-window` with a `name`, and a `period` or a window of at least a second.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub metered: bool,
    /// Alert thresholds of a `metered` limit, in percent, in ascending order. An entry is written to the usage log when
    /// an identifier reaches a threshold.
    #[serde(default, deserialize_with = "parse_alerts", skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = ALERTS_MAX), inner(range(min = 1, max = ALERT_PERCENT_MAX)))]
    pub alert_percents: Vec<u16>,
    /// Low-balance thresholds of a `metered` limit. An entry is written to the usage log whenever an identifier's unused
    /// allowance plus credits falls to one of these amounts.
    #[serde(default, deserialize_with = "parse_amounts")]
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<Requests>", length(max = ALERTS_MAX))]
    pub alert_remaining: BTreeSet<u64>,
    /// Whether the limit admits requests beyond `requests`. A soft `metered` limit bills overage. Any other soft limit is
    /// a trial, which reports the requests that it would deny.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub soft: bool,
    /// The spending cap of a `metered` limit: the most overage that is admitted in each period. It has no effect unless
    /// the limit is `soft`.
    #[serde(default, deserialize_with = "Requests::deserialize_opt")]
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Requests>")]
    pub overage: Option<u64>,
}

binary_layout!(Limit {
    requests, window_ms, period, time_zone, algorithm, burst + overage, name,
    anchor_day, anchor_time, metered, alert_percents, alert_remaining, soft,
});

pub(crate) type Burst = Integer<1, REQUESTS_MAX>;
pub(crate) type Percent = Integer<1, { ALERT_PERCENT_MAX as u64 }>;

fn parse_anchor<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u8>, D::Error> {
    let day = Integer::<1, 31>::deserialize_opt(from)?;
    day.map(u8::try_from).transpose().map_err(D::Error::custom)
}

fn parse_alerts<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u16>, D::Error> {
    let percents = Vec::<Percent>::deserialize(from)?;
    percents.into_iter().map(|percent| percent.get().try_into().map_err(D::Error::custom)).collect()
}

fn parse_amounts<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeSet<u64>, D::Error> {
    Ok(Vec::<Requests>::deserialize(from)?.into_iter().map(Requests::get).collect())
}

/// Checks that an anchor is a whole second. Clients rely on that when they sum late usage by second.
///
/// # Errors
/// A message that says what is expected.
pub fn validate_anchor_time(anchor_ms: Option<u64>) -> Result<(), String> {
    match anchor_ms.is_none_or(|anchor_ms| anchor_ms % 1000 == 0) {
        true => Ok(()),
        false => Err("anchorTime: expected a whole second, in ms since the Unix epoch".to_owned()),
    }
}

/// Serializes an optional duration as a `u64` in which 0 means none.
mod or_zero {
    use super::*;

    pub(super) fn serialize<S: Serializer>(ms: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        (*ms > 0).then_some(ms).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        Ok(WindowMs::deserialize_opt(deserializer)?.unwrap_or(0))
    }
}

/// The schema of a limit's name.
#[derive(JsonSchema)]
#[schemars(inline, description = "", schema_with = "limit_name_schema")]
pub(crate) struct LimitName;

fn limit_name_schema(generator: &mut SchemaGenerator) -> Schema {
    let mut name = Name::json_schema(generator);
    name.insert("maxLength".to_owned(), LIMIT_NAME_BYTES_MAX.into());
    name
}

/// How requests are counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Algorithm {
    /// A window starts at its first admitted request. When it ends, the next one starts from 0.
    #[default]
    FixedWindow,
    /// Counts the requests of the current window, plus those of the previous window in proportion to its overlap with
    /// the last `windowMs`.
    SlidingWindow,
    /// `requests` are refilled evenly over `windowMs`, up to `burst`.
    TokenBucket,
    /// At most `requests` at the same time. Only `/reserve` can use it: a request counts until its reservation ends.
    Concurrency,
}

impl Algorithm {
    const ALL: [Self; 4] =
        [Self::FixedWindow, Self::SlidingWindow, Self::TokenBucket, Self::Concurrency];
}

impl fmt::Display for Algorithm {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

impl Limit {
    /// Creates an unnamed limit of `requests` per fixed window of `window_ms`.
    pub const fn new(requests: u64, window_ms: u64) -> Self {
        Self {
            requests,
            window_ms,
            period: None,
            time_zone: None,
            algorithm: Algorithm::FixedWindow,
            burst: None,
            name: None,
            anchor_day: None,
            anchor_time: None,
            metered: false,
            alert_percents: Vec::new(),
            alert_remaining: BTreeSet::new(),
            soft: false,
            overage: None,
        }
    }

    /// Checks the anchor, `metered`, the cap and the alerts.
    fn validate_billing_fields(&self) -> Result<(), String> {
        let Self { window_ms, period, anchor_day, metered, alert_percents: alerts, .. } = self;
        let amounts = &self.alert_remaining;
        let last_day = match period {
            Some(Period::Month) => 31,
            Some(Period::Week) => 7,
            _ => 0,
        };
        let is_long = period.is_some() || *window_ms >= METERED_WINDOW_MS_MIN;
        let are_valid = alerts.len() <= ALERTS_MAX
            && alerts.is_sorted_by(|one, next| one < next)
            && alerts.iter().all(|percent| (1..=ALERT_PERCENT_MAX).contains(percent));
        Err(if anchor_day.is_some_and(|day| !(1..=last_day).contains(&day)) {
            "anchorDay: expected 1 to 31 with a month, or 1 to 7 with a week".to_owned()
        } else if self.anchor_time.is_some() && (period.is_none() || anchor_day.is_some()) {
            "anchorTime: only allowed with a period, and without anchorDay".to_owned()
        } else if *metered && !(is_long && self.algorithm == Algorithm::FixedWindow) {
            "metered: only allowed with a period, or a fixed window of at least 1s".to_owned()
        } else if *metered && self.name.is_none() {
            "metered: the limit needs a name".to_owned()
        } else if !metered && self.overage.is_some() {
            "overage: only allowed with metered".to_owned()
        } else if !metered && (!alerts.is_empty() || !amounts.is_empty()) {
            "alertPercents, alertRemaining: only allowed with metered".to_owned()
        } else if self.requests == 0 && !alerts.is_empty() {
            "alertPercents: not allowed with an allowance of 0; use alertRemaining (alert-remaining=N)"
                .to_owned()
        } else if amounts.len() > ALERTS_MAX || amounts.last() > Some(&REQUESTS_MAX) {
            format!("alertRemaining: expected up to {ALERTS_MAX} integers from 0 to {REQUESTS_MAX}")
        } else if !are_valid {
            format!(
                "alertPercents: expected up to {ALERTS_MAX} ascending integers from 1 to {ALERT_PERCENT_MAX}"
            )
        } else {
            return validate_anchor_time(self.anchor_time);
        })
    }

    /// Checks that the fields are consistent with each other.
    pub(crate) fn validate(&self) -> Result<(), String> {
        let Self { window_ms, period, time_zone, algorithm, burst, name, .. } = self;
        let wrong = match (algorithm, *window_ms > 0, period) {
            (Algorithm::Concurrency, false, None) | (_, true, None) => None,
            (Algorithm::FixedWindow, false, Some(_)) => None,
            (_, false, None) => Some("missing field `windowMs`"),
            (_, false, Some(_)) => Some("period: only allowed with fixed-window"),
            (_, true, Some(_)) => Some("windowMs: not allowed with a period"),
        };
        let wrong = wrong.or(match algorithm {
            Algorithm::Concurrency if *window_ms > 0 => {
                Some("windowMs: not allowed with concurrency")
            }
            Algorithm::TokenBucket => None,
            _ => burst.map(|_| "burst: only allowed with token-bucket"),
        });
        let has_period = time_zone.is_none() || period.is_some();
        let wrong = wrong.or((!has_period).then_some("timeZone: only allowed with a period"));
        if name.as_ref().is_some_and(|name| name.len() > LIMIT_NAME_BYTES_MAX) {
            return Err(format!("name: expected a string of 1 to {LIMIT_NAME_BYTES_MAX} bytes"));
        }
        wrong.map_or_else(|| self.validate_billing_fields(), |wrong| Err(wrong.to_owned()))
    }

    /// Returns the text by which plans and overrides refer to the limit: its name or, if it has none, its window (`1h`,
    /// `day` or `concurrency`). It is stored, so its format must not change.
    pub fn key(&self) -> Cow<'_, str> {
        match (&self.name, self.period) {
            (Some(name), _) => name.into(),
            (None, Some(period)) => period.to_string().into(),
            (None, None) if self.window_ms == 0 => self.algorithm.to_string().into(),
            (None, None) => duration::format_ms(self.window_ms).into(),
        }
    }

    /// Returns true if this is an unnamed fixed-window limit with no options, as created by [`Self::new`].
    pub fn is_basic_fixed_window(&self) -> bool {
        matches!(
            self,
            Self {
                requests: _,
                window_ms: _,
                period: None,
                time_zone: None,
                algorithm: Algorithm::FixedWindow,
                burst: None,
                name: None,
                anchor_day: None,
                anchor_time: None,
                metered: false,
                alert_percents,
                alert_remaining,
                soft: false,
                overage: None,
            } if alert_percents.is_empty() && alert_remaining.is_empty()
        )
    }

    /// Returns true if both limits use the same stored count for an identifier, because they have the same name,
    /// algorithm and window, and both or neither are metered.
    pub fn shares_counter(&self, other: &Self) -> bool {
        fn counter_key(limit: &Limit) -> impl PartialEq {
            let zone = limit.time_zone.as_ref().map_or("UTC", TimeZone::name);
            let period = (limit.period, limit.anchor_day.unwrap_or(1), limit.anchor_time, zone);
            (limit.window_ms, limit.algorithm, &limit.name, limit.metered, period)
        }
        counter_key(self) == counter_key(other)
    }

    /// Returns true if this limit continues the open count of `old`. An unmetered limit does so even in another time zone.
    pub fn continues_count(&self, old: &Self) -> bool {
        let time_zone = if self.metered { &self.time_zone } else { &old.time_zone };
        Self { time_zone: time_zone.clone(), ..self.clone() }.shares_counter(old)
    }

    /// Returns the maximum number of requests that are admitted at once.
    pub fn capacity(&self) -> u64 {
        match self.algorithm {
            // Nothing is refilled if `requests` is 0.
            Algorithm::TokenBucket if self.requests == 0 => 0,
            Algorithm::TokenBucket => self.burst.unwrap_or(self.requests),
            _ => self.requests,
        }
    }

    /// Returns the spending cap, if it has an effect. A cap alone never permits overage.
    pub fn overage_cap(&self) -> Option<u64> {
        self.overage.filter(|_| self.soft && self.metered)
    }

    /// Returns the rest of the spending cap in a period with this `overage`, or 0 if no cap applies.
    pub fn unused_cap(&self, overage: u64) -> u64 {
        self.overage_cap().map_or(0, |cap| cap.saturating_sub(overage))
    }

    /// Returns true if the limit can deny a request, because it is hard or has a spending cap.
    pub fn is_enforced(&self) -> bool {
        !self.soft || self.overage_cap().is_some()
    }

    /// Returns true if a check with this cost could ever be admitted. A cost of 1 is always valid: a limit of 0 denies
    /// the check, but that is not an error. So is any cost of a soft limit, or of a metered one, which credits may cover.
    pub fn can_admit(&self, cost: u64) -> bool {
        self.soft || self.metered || cost <= self.capacity().max(1)
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, window_ms, period, time_zone, algorithm, burst, name, .. } = self;
        if let Some(name) = name {
            write!(formatter, "{name}=")?;
        }
        write!(formatter, "{requests}")?;
        match period {
            Some(period) => write!(formatter, "/{period}")?,
            None if *window_ms > 0 => write!(formatter, "/{}", duration::format_ms(*window_ms))?,
            None => {}
        }
        if *algorithm != Algorithm::default() {
            write!(formatter, ",{algorithm}")?;
        }
        if let Some(zone) = time_zone {
            write!(formatter, ",timezone={zone}")?;
        }
        if let Some(day) = self.anchor_day {
            write!(formatter, ",anchor={day}")?;
        }
        if let Some(anchor_ms) = self.anchor_time {
            write!(formatter, ",anchor={}", time::format_seconds(anchor_ms))?;
        }
        if self.metered {
            formatter.write_str(",metered")?;
        }
        for percent in &self.alert_percents {
            write!(formatter, ",alert={percent}%")?;
        }
        for amount in &self.alert_remaining {
            write!(formatter, ",alert-remaining={amount}")?;
        }
        if self.soft {
            formatter.write_str(",soft")?;
        }
        if let Some(cap) = self.overage {
            write!(formatter, ",overage={cap}")?;
        }
        burst.map_or(Ok(()), |burst| write!(formatter, ",burst={burst}"))
    }
}

impl FromStr for Limit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let rate = parts.next().unwrap_or_default();
        let (name, rate) = match rate.split_once('=') {
            Some((name, rate)) => (Some(name.parse::<Name>()?.into()), rate),
            None => (None, rate),
        };
        let (requests, window) = rate.split_once('/').unzip();
        let requests = requests.unwrap_or(rate);
        let requests = requests.parse::<Requests>().map_err(|why| format!("requests: {why}"))?;
        let mut limit = Self { name, ..Self::new(requests.get(), 0) };
        limit.period = window.and_then(Period::from_name);
        if let Some(window) = window
            && limit.period.is_none()
        {
            limit.window_ms = parse_window_ms(window)?;
        }
        let mut anchor = None;
        for part in parts {
            if let Some(burst) = part.strip_prefix("burst=") {
                let burst = burst.parse::<Burst>().map_err(|why| format!("burst: {why}"))?;
                limit.burst = Some(burst.get());
            } else if let Some(zone) = part.strip_prefix("timezone=") {
                limit.time_zone = Some(zone.parse()?);
            } else if let Some(text) = part.strip_prefix("anchor=") {
                match text.parse() {
                    Ok(day) => limit.anchor_day = Some(day),
                    Err(_) => anchor = Some(text),
                }
            } else if let Some(share) = part.strip_prefix("alert=") {
                let percent = share.strip_suffix('%').and_then(|number| number.parse().ok());
                limit.alert_percents.push(percent.ok_or("alert: expected a share such as 80%")?);
            } else if let Some(amount) = part.strip_prefix("alert-remaining=") {
                let amount = amount.parse::<Requests>();
                limit.alert_remaining.insert(amount.map_err(|why| format!("{part}: {why}"))?.get());
            } else if let Some(cap) = part.strip_prefix("overage=") {
                let cap = cap.parse::<Requests>().map_err(|why| format!("overage: {why}"))?;
                limit.overage = Some(cap.get());
            } else if part == "soft" {
                limit.soft = true;
            } else if part == "metered" {
                limit.metered = true;
            } else {
                let found = Algorithm::ALL.into_iter().find(|one| one.to_string() == part);
                let names = Algorithm::ALL.map(|one| one.to_string()).join(", ");
                let unknown = || {
                    format!(
                        "{part:?}: expected burst=N, timezone=ZONE, anchor=DAY|TIME, soft, metered, alert=N%, \
                         alert-remaining=N, overage=N, or one of {names}"
                    )
                };
                limit.algorithm = found.ok_or_else(unknown)?;
            }
        }
        if let Some(anchor) = anchor {
            limit.anchor_time = Some(time::parse_anchor(anchor, limit.time_zone.as_ref())?);
        }
        if window.is_none() && limit.algorithm != Algorithm::Concurrency {
            return Err(format!(
                "{text:?}: expected requests and a window, such as 100/60s or day=1000/24h"
            ));
        }
        limit.validate().map_err(|why| format!("{text:?}: {why}"))?;
        Ok(limit)
    }
}

/// Parses the length of a window that is not a calendar period: a duration, or a unit below a day, such as `hour`.
fn parse_window_ms(text: &str) -> Result<u64, String> {
    if text
        .split(|it: char| !it.is_alphabetic())
        .any(|unit| matches!(unit, "M" | "month" | "months"))
    {
        return Err(format!(
            "{text}: months differ in length; write `month` for the calendar month, or `30d` for 30 days"
        ));
    }
    let window_ms = match text.chars().all(char::is_alphabetic) {
        // `d` is rejected, because it could stand for `1d` or for the calendar `day`.
        true => duration::parse_ms(&format!("1{text}")).ok().filter(|ms| *ms < duration::DAY_MS),
        false => Some(duration::parse_ms(text)?),
    };
    window_ms.filter(|ms| WindowMs::new(*ms).is_ok()).ok_or_else(|| {
        format!("{text}: a window must be 1ms to 400days, second, minute, hour, day, week, month or year")
    })
}

/// The limits of one check: 1 to [`CHECK_LIMITS_MAX`] limits, whose names, if any, are unique.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema, derive_more::Deref)]
#[schemars(inline, description = "", schema_with = "limits_schema")]
#[deref(forward)]
pub struct Limits(Vec<Limit>);

/// The binary encoding of limits. It is optimized for the most common case: a single fixed-window limit without a name
/// or options.
#[derive(Serialize, Deserialize)]
enum Stored<'a> {
    /// [`Limit::new`] with these arguments.
    Plain(u64, u64),
    Others(Cow<'a, [Limit]>),
}

impl<'a> From<&'a [Limit]> for Stored<'a> {
    fn from(limits: &'a [Limit]) -> Self {
        match limits {
            [limit] if limit.is_basic_fixed_window() => {
                Self::Plain(limit.requests, limit.window_ms)
            }
            limits => Self::Others(limits.into()),
        }
    }
}

impl Serialize for Limits {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match serializer.is_human_readable() {
            true => self.0.serialize(serializer),
            false => Stored::from(&self.0[..]).serialize(serializer),
        }
    }
}

/// Serializes a single limit in the binary encoding of [`Limits`], for `#[serde(with)]`.
pub mod stored {
    use super::*;

    /// Writes the limit.
    ///
    /// # Errors
    /// Any error of `serializer`.
    pub fn serialize<S: Serializer>(limit: &Limit, serializer: S) -> Result<S::Ok, S::Error> {
        Stored::from(std::slice::from_ref(limit)).serialize(serializer)
    }

    /// Reads the limit.
    ///
    /// # Errors
    /// Any error of `deserializer`; also fails unless there is exactly one limit.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Limit, D::Error> {
        match Stored::deserialize(deserializer)? {
            Stored::Plain(requests, window_ms) => Ok(Limit::new(requests, window_ms)),
            Stored::Others(limits) => {
                let [limit] = <[_; 1]>::try_from(limits.into_owned())
                    .map_err(|limits| D::Error::invalid_length(limits.len(), &"one limit"))?;
                Ok(limit)
            }
        }
    }
}

impl Limits {
    /// An empty list, which allows every request. Only a policy imported from Envoy can have no limits: see
    /// [`crate::descriptor`].
    pub const NONE: Self = Self(Vec::new());

    /// Creates a list of limits, and validates that they can be applied together.
    ///
    /// # Errors
    /// A message that says what is wrong.
    pub fn new(limits: Vec<Limit>) -> Result<Self, String> {
        if !(1..=CHECK_LIMITS_MAX).contains(&limits.len()) {
            return Err(format!("expected 1 to {CHECK_LIMITS_MAX} limits"));
        }
        for (at, limit) in limits.iter().enumerate() {
            limit.validate()?;
            let mut earlier = limits[..at].iter().filter(|other| other.name == limit.name);
            match &limit.name {
                Some(name) if earlier.next().is_some() => {
                    return Err(format!("two limits have the name {name:?}"));
                }
                None if earlier.any(|other| other.shares_counter(limit)) => {
                    return Err("name: two limits with the same window need names".to_owned());
                }
                _ => {}
            }
        }
        Ok(Self(limits))
    }

    /// Deserializes the `config` of a check, for `#[serde(default, deserialize_with)]`. It is never metered, so `overage`
    /// is an unknown field, which a request of the Durable Objects guide may contain.
    ///
    /// # Errors
    /// If the value is null, or not valid limits.
    pub fn deserialize_config<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Self>, D::Error> {
        deserializer.deserialize_any(OneOrSeveral { is_config: true }).map(Some)
    }
}

impl From<Limit> for Limits {
    fn from(limit: Limit) -> Self {
        Self(vec![limit])
    }
}

impl From<Limits> for Vec<Limit> {
    fn from(limits: Limits) -> Self {
        limits.0
    }
}

impl fmt::Display for Limits {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return formatter.write_str("unlimited");
        }
        let texts: Vec<_> = self.iter().map(Limit::to_string).collect();
        formatter.write_str(&texts.join(" "))
    }
}

/// Clients may send one limit instead of a list. The bounds of stored limits are not checked again, so they stay
/// readable if the bounds change.
impl<'de> Deserialize<'de> for Limits {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match deserializer.is_human_readable() {
            true => deserializer.deserialize_any(OneOrSeveral { is_config: false }),
            false => match Stored::deserialize(deserializer)? {
                Stored::Plain(requests, window_ms) => Ok(Limit::new(requests, window_ms).into()),
                Stored::Others(limits) => Ok(Self(limits.into_owned())),
            },
        }
    }
}

struct OneOrSeveral {
    is_config: bool,
}

impl<'de> Visitor<'de> for OneOrSeveral {
    type Value = Limits;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "a limit, or an array of 1 to {CHECK_LIMITS_MAX} limits")
    }

    fn visit_unit<E: Error>(self) -> Result<Limits, E> {
        Err(E::custom("must not be null: give a limit, or an array of limits"))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Limits, A::Error> {
        let limit = LimitFields::read(map, self.is_config)?;
        Limits::new(vec![limit]).map_err(A::Error::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Limits, A::Error> {
        let mut limits = Vec::new();
        while let Some(limit) =
            items.next_element_seed(LimitObject { is_config: self.is_config })?
        {
            if limits.len() == CHECK_LIMITS_MAX {
                return Err(A::Error::invalid_length(CHECK_LIMITS_MAX + 1, &self));
            }
            limits.push(limit);
        }
        Limits::new(limits).map_err(A::Error::custom)
    }
}

/// Deserializes the JSON fields of a limit. Unknown fields are ignored, as in the Durable Objects guide. But a probable
/// misspelling of a known field is rejected, because it would silently change the limit.
struct LimitFields<A> {
    map: A,
    /// See [`Limits::deserialize_config`].
    is_config: bool,
    /// The first unknown field, or a misspelt one.
    unknown: Option<String>,
    /// The field `window`, which `RATE_LIMITS` in the Durable Objects guide uses instead of `windowMs`.
    window: Option<serde_json::Value>,
}

impl<'de, A: MapAccess<'de>> LimitFields<A> {
    const OPTIONAL: [&'static str; 11] = [
        "period",
        "timeZone",
        "algorithm",
        "burst",
        "name",
        "anchorDay",
        "anchorTime",
        "metered",
        "alertPercents",
        "alertRemaining",
        "soft",
    ];

    fn read(map: A, is_config: bool) -> Result<Limit, A::Error> {
        let mut members = Self { map, is_config, unknown: None, window: None };
        let mut limit = Limit::deserialize(MapAccessDeserializer::new(&mut members))?;
        if let Some(window) = members.window
            && limit.window_ms == 0
        {
            let wrong = |error| A::Error::custom(format!("window: {error}"));
            limit.window_ms = WindowMs::deserialize_opt(window).map_err(wrong)?.unwrap_or(0);
        }
        let Some(unknown) =
            members.unknown.filter(|one| !limit.is_basic_fixed_window() || Self::is_misspelt(one))
        else {
            return Ok(limit);
        };
        let known = Self::OPTIONAL.join(", ");
        Err(A::Error::custom(format!(
            "unknown field {unknown:?}: a limit has requests, windowMs, {known}, and in a policy overage"
        )))
    }

    /// Returns true if the unknown field `name` is probably a mistake: it resembles an optional field, or it is `cost`,
    /// which is a field of the check rather than of the limit.
    fn is_misspelt(name: &str) -> bool {
        let name = name.to_lowercase();
        let is_near =
            |field: &&str| strsim::osa_distance(&name, &field.to_lowercase()) <= field.len() / 4;
        name == "cost" || Self::OPTIONAL.iter().any(is_near)
    }
}

/// The name of a field, which is copied only if the input cannot lend it.
#[derive(Deserialize)]
#[serde(transparent)]
struct FieldName<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for LimitFields<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        let key = loop {
            match self.map.next_key()? {
                None => return Ok(None),
                Some(FieldName(key)) if key != "window" => break key,
                Some(_) if self.window.is_some() => {
                    return Err(A::Error::duplicate_field("window"));
                }
                Some(_) => self.window = Some(self.map.next_value()?),
            }
        };
        let is_known = match &*key {
            "requests" | "windowMs" => true,
            "overage" => !self.is_config,
            key => Self::OPTIONAL.contains(&key),
        };
        // The derived deserializer skips the value of a field without a name.
        let field = if is_known { &*key } else { "" };
        let value = seed.deserialize(field.into_deserializer()).map(Some);
        if !is_known {
            let key: String = key.chars().take(LIMIT_NAME_BYTES_MAX).collect();
            if self.unknown.is_none() || Self::is_misspelt(&key) {
                self.unknown = Some(key);
            }
        }
        value
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

/// A limit that must be a JSON object. The derived deserializer would also accept an array of field values.
struct LimitObject {
    is_config: bool,
}

impl<'de> DeserializeSeed<'de> for LimitObject {
    type Value = Limit;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Limit, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for LimitObject {
    type Value = Limit;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a limit")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Limit, A::Error> {
        LimitFields::read(map, self.is_config)
    }
}

fn limits_schema(generator: &mut SchemaGenerator) -> Schema {
    let limit = generator.subschema_for::<Limit>();
    if generator.contract().is_serialize() {
        return json_schema!({"type": "array", "items": limit});
    }
    json_schema!({"anyOf": [
        limit,
        {"type": "array", "minItems": 1, "maxItems": CHECK_LIMITS_MAX, "items": limit},
    ]})
}

/// What happens to the counted requests of a reservation that expires before it is committed or released.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum OnExpiry {
    /// The requests are refunded.
    #[default]
    Release,
    /// The requests remain counted.
    Charge,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_round_trips_through_text_and_invalid_limits_are_rejected() {
        let bucket = Limit {
            algorithm: Algorithm::TokenBucket,
            burst: Some(20),
            name: Some("api".to_owned()),
            ..Limit::new(100, 60_000)
        };
        for (text, limit) in [
            ("100/1m", Limit::new(100, 60_000)),
            ("api=100/1m,token-bucket,burst=20", bucket),
            ("3,concurrency", Limit { algorithm: Algorithm::Concurrency, ..Limit::new(3, 0) }),
            ("3/month", Limit { period: Some(Period::Month), ..Limit::new(3, 0) }),
            (
                "3/day,timezone=Asia/Tokyo",
                Limit {
                    period: Some(Period::Day),
                    time_zone: Some("Asia/Tokyo".parse().unwrap()),
                    ..Limit::new(3, 0)
                },
            ),
            (
                "5/1ms,sliding-window",
                Limit { algorithm: Algorithm::SlidingWindow, ..Limit::new(5, 1) },
            ),
        ] {
            assert_eq!(text.parse(), Ok(limit.clone()));
            assert_eq!(limit.to_string(), text);
        }
        for (text, part) in [
            ("100", "such as 100/60s"),
            ("-1/60s", "requests: expected an integer"),
            ("1/401days", "1ms to 400days"),
            ("1/0s", "1ms to 400days"),
            ("=1/60s", "1 to 512 bytes"),
            ("1/60s,leaky-bucket", "or one of fixed-window"),
            ("1/60s,token-bucket,burst=0", "burst: expected an integer from 1"),
            ("1/60s,burst=2", "only allowed with token-bucket"),
            ("1/60s,concurrency", "not allowed with concurrency"),
            ("1/day,token-bucket", "only allowed with fixed-window"),
            ("1/60s,timezone=UTC", "only allowed with a period"),
            ("1/day,timezone=Mars", "unknown time zone"),
            ("1/month,anchor=32", "anchorDay: expected"),
            ("1/week,anchor=8", "anchorDay: expected"),
            ("1/day,anchor=1", "anchorDay: expected"),
            ("1/1h,anchor=2027-01-15T10:30:07Z", "only allowed with a period"),
            ("1/day,anchor=2027-01-15T10:30:07.5Z", "whole second"),
            ("1/month,metered", "needs a name"),
            ("a=1/999ms,metered", "at least 1s"),
            ("a=1/1h,token-bucket,metered", "fixed window"),
            ("a=1/month,alert=80%", "only allowed with metered"),
            ("a=0/month,metered,alert=80%", "allowance of 0"),
            ("a=1/month,alert-remaining=0", "only allowed with metered"),
            ("a=1/month,soft,overage=5", "only allowed with metered"),
            ("a=1/month,metered,soft,overage=-1", "overage: expected an integer"),
            ("a=1/month,metered,alert=80", "such as 80%"),
            ("a=1/month,metered,alert=90%,alert=80%", "ascending"),
        ] {
            let error = text.parse::<Limit>().unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn a_billing_limit_round_trips_through_text_binary_and_json() {
        for text in [
            "1/year,anchor=2027-01-15T10:30:07Z",
            "a=9/month,anchor=31,metered,alert=80%,alert=100%",
            "a=1/2s,metered",
            "a=1/2s,metered,overage=0",
            "a=9/month,metered,soft,overage=5000",
            "a=0/month,metered,alert-remaining=0,alert-remaining=500,soft",
        ] {
            let limits = Limits::from(text.parse::<Limit>().unwrap());
            assert_eq!(limits.to_string(), text);
            let stored = crate::codec::encode_versioned(1, &limits);
            assert_eq!(crate::codec::decode_versioned::<Limits>(1, &stored).unwrap(), limits);
            let json = serde_json::to_string(&limits).unwrap();
            assert_eq!(serde_json::from_str::<Limits>(&json).unwrap(), limits);
        }
    }

    #[test]
    fn limits_are_parsed_from_json_and_invalid_or_duplicate_ones_are_rejected() {
        let read =
            |text: &str| serde_json::from_str::<Limits>(text).map_err(|error| error.to_string());
        let one = Limit::new(1, 5);
        let named = |name: &str| Limit { name: Some(name.to_owned()), ..one.clone() };
        assert_eq!(read(r#"{"requests":1,"windowMs":5}"#), Ok(one.clone().into()));
        let with_extra_fields =
            r#"{"requests":1,"windowMs":5,"window":"1m","message":"slow down"}"#;
        assert_eq!(
            read(with_extra_fields),
            Ok(one.clone().into()),
            "these extra fields are ignored"
        );
        for with_window_alias in
            [r#"{"requests":1,"window":5}"#, r#"[{"window":5,"windowMs":null,"requests":1}]"#]
        {
            assert_eq!(read(with_window_alias), Ok(one.clone().into()));
        }
        assert!(read(r#"[{"requests":1,"windowMs":5},{"requests":2,"windowMs":6}]"#).is_ok());
        let both = r#"[{"requests":1,"windowMs":5},{"requests":1,"windowMs":5,"name":"day"}]"#;
        assert_eq!(*read(both).unwrap(), [one.clone(), named("day")]);
        assert_eq!(
            crate::codec::decode_versioned::<Limits>(
                1,
                &crate::codec::encode_versioned(1, &read(both).unwrap())
            )
            .unwrap(),
            read(both).unwrap()
        );
        let many = format!("[{}]", [r#"{"requests":1,"windowMs":5}"#; 9].join(","));
        let long = format!(r#"{{"requests":1,"windowMs":5,"name":"{}"}}"#, "x".repeat(65));
        for (text, part) in [
            ("[]", "expected 1 to 8 limits"),
            (r#"{"requests":1,"window":"1m"}"#, "window: invalid type"),
            (r#"{"requests":1,"window":0}"#, "window: invalid value"),
            (r#"{"requests":1,"window":5,"window":6}"#, "duplicate field"),
            (r#"{"requests":1,"window":5,"period":"day"}"#, "not allowed with a period"),
            ("7", "expected a limit, or an array of 1 to 8 limits"),
            ("[[1,5]]", "invalid type: sequence, expected a limit"),
            (r#"[{"requests":1,"windowMs":5},{"requests":2,"windowMs":5}]"#, "need names"),
            (
                r#"[{"requests":1,"windowMs":5,"name":"a"},{"requests":2,"windowMs":6,"name":"a"}]"#,
                "have the name \"a\"",
            ),
            (r#"{"requests":1,"windowMs":5,"burst":2}"#, "only allowed with token-bucket"),
            (r#"{"requests":1}"#, "missing field `windowMs`"),
            (r#"{"requests":1,"windowMs":0}"#, "expected an integer from 1"),
            (r#"{"requests":1,"windowMs":5,"period":"day"}"#, "not allowed with a period"),
            (r#"{"requests":1,"period":"day","timeZone":"Mars"}"#, "unknown time zone"),
            (
                r#"{"requests":1,"period":"day","timezone":"Asia/Tokyo"}"#,
                "unknown field \"timezone\"",
            ),
            (r#"[{"requests":1,"period":"day","tz":"Asia/Tokyo"}]"#, "unknown field \"tz\""),
            (r#"{"requests":1,"windowMs":5,"algoritm":"token-bucket"}"#, "unknown field"),
            (r#"{"requests":1,"windowMs":5,"nmae":"a"}"#, "unknown field"),
            (r#"{"requests":1,"windowMs":5,"cost":9}"#, "unknown field"),
            (&long, "name: expected a string of 1 to 64 bytes"),
            (&many, "invalid length 9"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn a_config_of_the_guide_may_contain_fields_that_resemble_the_cap_but_a_policy_may_not() {
        for field in [r#""overage":5"#, r#""overage":"deny""#, r#""average":5"#] {
            let text = format!(r#"{{"requests":1,"windowMs":5,{field}}}"#);
            let config = Limits::deserialize_config(&mut serde_json::Deserializer::from_str(&text));
            assert_eq!(config.unwrap(), Some(Limit::new(1, 5).into()));
        }
        let policy = serde_json::from_str::<Limits>(r#"{"requests":1,"windowMs":5,"overage":5}"#);
        assert!(policy.unwrap_err().to_string().contains("only allowed with metered"));
    }

    #[test]
    fn a_window_can_be_a_bare_unit_but_not_a_number_of_months() {
        for (text, window_ms) in [
            ("10/s", 1000),
            ("10/second", 1000),
            ("10/m", 60_000),
            ("10/minute", 60_000),
            ("10/hour", 3_600_000),
            ("10/1day", 86_400_000),
        ] {
            assert_eq!(text.parse(), Ok(Limit::new(10, window_ms)), "{text}");
        }
        assert_eq!("10/day".parse::<Limit>().unwrap().period, Some(Period::Day));
        for text in ["10/1month", "10/1M", "10/M", "10/3months", "10/1month 2days"] {
            let error = text.parse::<Limit>().unwrap_err();
            assert!(error.contains("`month`") && error.contains("`30d`"), "{text}: {error}");
        }
        for text in ["10/d", "10/weeks", "10/", "10/us"] {
            assert!(text.parse::<Limit>().is_err(), "{text}");
        }
    }
}
