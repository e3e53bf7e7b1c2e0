//! The cost of a request in each of its limits. Commands, the API and the command line share this type.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Deserializer, Error, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Serialize, Serializer};

use crate::bounded::{Name, Requests};
use crate::bounds::{CHECK_LIMITS_MAX, REQUESTS_MAX};
use crate::limit::{Algorithm, Limit, LimitName};

/// The amount that a check consumes from each of its limits.
///
/// In JSON, it is a number, or an object with a number for each limit name.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema)]
#[schemars(inline, description = "", schema_with = "cost_schema")]
pub struct Cost {
    /// The cost for the limits that are not listed in `by_name`; see [`Self::for_limit`].
    pub requests: u64,
    /// The cost for individual limits, by limit name.
    pub by_name: BTreeMap<String, u64>,
}

impl Cost {
    /// Creates a cost that is the same for all limits.
    pub const fn new(requests: u64) -> Self {
        Self { requests, by_name: BTreeMap::new() }
    }

    /// If the cost lists limits by name, sets the cost for all unlisted limits to 0. Refunds use this.
    #[must_use]
    pub fn zero_unnamed_limits(self) -> Self {
        let requests = if self.by_name.is_empty() { self.requests } else { 0 };
        Self { requests, ..self }
    }

    /// Returns true if the default cost is 0, and no limit has a cost of its own.
    pub fn is_zero(&self) -> bool {
        self.requests == 0 && self.by_name.is_empty()
    }

    /// Returns true if the cost is a single number, or lists `limit` by name.
    pub fn applies_to(&self, limit: &Limit) -> bool {
        self.by_name.is_empty()
            || limit.name.as_ref().is_some_and(|name| self.by_name.contains_key(name))
    }

    /// Returns the amount that is counted against `limit`. Unless the cost lists it by name, a concurrency limit counts
    /// at most 1, because even an expensive request is a single concurrent request. A metered limit counts nothing if
    /// the cost lists only other limits.
    pub fn for_limit(&self, limit: &Limit) -> u64 {
        let named = limit.name.as_ref().and_then(|name| self.by_name.get(name));
        let other = match limit.algorithm {
            Algorithm::Concurrency => self.requests.min(1),
            _ if limit.metered && !self.by_name.is_empty() => 0,
            _ => self.requests,
        };
        named.copied().unwrap_or(other)
    }
}

impl Default for Cost {
    fn default() -> Self {
        Self::new(1)
    }
}

/// Parses `2`, or `tokens=1800,day=1`.
impl FromStr for Cost {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if !text.contains('=') {
            return Ok(Self::new(text.parse::<Requests>()?.get()));
        }
        let mut cost = Self::default();
        for part in text.split(',') {
            let (name, requests) = part.split_once('=').ok_or("expected NAME=N")?;
            let requests = requests.parse::<Requests>()?.get();
            if cost.by_name.insert(name.parse::<Name>()?.into(), requests).is_some() {
                return Err(format!("the limit {name:?} appears twice"));
            }
        }
        Ok(cost)
    }
}

impl Serialize for Cost {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { requests, by_name } = self;
        match (serializer.is_human_readable(), by_name.is_empty()) {
            (true, true) => requests.serialize(serializer),
            (true, false) => by_name.serialize(serializer),
            (false, _) => (requests, by_name).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Cost {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return deserializer.deserialize_any(NumberOrObject);
        }
        let (requests, by_name) = Deserialize::deserialize(deserializer)?;
        Ok(Self { requests, by_name })
    }
}

struct NumberOrObject;

impl<'de> Visitor<'de> for NumberOrObject {
    type Value = Cost;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "an integer from 0 to {REQUESTS_MAX}, or an object of them by limit name")
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Cost, E> {
        match Requests::new(number) {
            Ok(requests) => Ok(Cost::new(requests.get())),
            Err(_) => Err(E::invalid_value(Unexpected::Unsigned(number), &self)),
        }
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Cost, E> {
        Err(E::invalid_value(Unexpected::Signed(number), &self))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Cost, A::Error> {
        let mut cost = Cost::default();
        while let Some((name, requests)) = members.next_entry::<Name, Requests>()? {
            if cost.by_name.len() == CHECK_LIMITS_MAX {
                return Err(A::Error::invalid_length(CHECK_LIMITS_MAX + 1, &self));
            }
            if cost.by_name.insert(name.into(), requests.get()).is_some() {
                return Err(A::Error::custom("duplicate field"));
            }
        }
        if cost.by_name.is_empty() {
            return Err(A::Error::invalid_length(0, &self));
        }
        Ok(cost)
    }
}

fn cost_schema(generator: &mut SchemaGenerator) -> Schema {
    let requests = Requests::json_schema(generator);
    let name = LimitName::json_schema(generator);
    json_schema!({"anyOf": [
        requests,
        {"type": "object", "minProperties": 1, "maxProperties": CHECK_LIMITS_MAX, "propertyNames": name,
            "additionalProperties": requests},
    ]})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cost_is_parsed_from_a_number_or_from_a_map_of_limit_names_to_amounts() {
        let read =
            |text: &str| serde_json::from_str::<Cost>(text).map_err(|error| error.to_string());
        let tokens = Limit { name: Some("tokens".to_owned()), ..Limit::new(1, 1) };
        let costs = |text: &str| {
            [&tokens, &Limit::new(1, 1)].map(|limit| read(text).unwrap().for_limit(limit))
        };
        for text in ["3", r#"{"tokens":1800}"#] {
            assert_eq!(serde_json::to_string(&read(text).unwrap()).unwrap(), text);
        }
        for (text, json) in [("3", "3"), ("tokens=1800,day=0", r#"{"tokens":1800,"day":0}"#)] {
            assert_eq!(text.parse(), read(json));
        }
        assert!(
            "".parse::<Cost>().is_err()
                && "-1".parse::<Cost>().is_err()
                && "a=1,2".parse::<Cost>().is_err()
        );
        assert_eq!((costs("3"), costs(r#"{"tokens":1800}"#)), ([3, 3], [1800, 1]));
        let jobs = "jobs=5,concurrency".parse().unwrap();
        assert_eq!(
            ["0", "3", r#"{"jobs":2}"#].map(|text| read(text).unwrap().for_limit(&jobs)),
            [0, 1, 2]
        );
        for (text, part) in [
            ("-1", "expected an integer from 0 to"),
            ("1.0", "expected an integer from 0 to"),
            ("[1]", "or an object of them by limit name"),
            (r#"{"a":-1}"#, "expected an integer from 0 to"),
            ("{}", "invalid length 0"),
            (r#"{"a":1,"a":1}"#, "duplicate field"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn a_cost_that_names_a_limit_twice_is_rejected() {
        assert!("tokens=800,tokens=1".parse::<Cost>().unwrap_err().contains("twice"));
    }
}
