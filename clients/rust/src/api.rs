//! Builds the requests of the client's methods and parses their answers. No I/O.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::answer::Answer;
use crate::error::{Error, Result};
use crate::fallback::Policy;
use crate::limiter::{Cost, Limit, check_integer, check_limits, check_name};
use crate::outside::{self, NAME_BYTES_MAX};
use crate::request::{Hedge, Request, json};

const TTL_MS_MAX: u64 = 86_400_000;

/// The body of a check, a charge or a reservation.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Check<'a> {
    pub(crate) identifier: Cow<'a, str>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub(crate) type_: Option<&'a str>,
    /// Without any, the policy of the type applies.
    #[serde(rename = "config", skip_serializing_if = "Vec::is_empty")]
    pub(crate) limits: Vec<Limit>,
    pub(crate) cost: Cost,
    /// Only a reservation has one.
    #[serde(rename = "ttlMs", skip_serializing_if = "Option::is_none")]
    pub(crate) ttl_ms: Option<u64>,
}

impl<'a> Check<'a> {
    pub(crate) fn new(
        identifier: &'a str,
        type_: Option<&'a str>,
        limits: impl IntoIterator<Item = Limit>,
        cost: Cost,
    ) -> Result<Self> {
        let limits: Vec<_> = limits.into_iter().collect();
        check_limits(&limits)?;
        if limits.is_empty() && type_.is_none() {
            return Err(Error::argument("a check needs a limit, or a type that has a policy"));
        }
        Ok(Self { identifier: limiter(identifier, type_)?, type_, limits, cost, ttl_ms: None })
    }

    /// The JSON of a check that counts nothing, and that the same token may make.
    pub(crate) fn probe(&self) -> Vec<u8> {
        json(&Self { cost: Cost::All(0), ttl_ms: None, ..self.clone() })
    }
}

/// Checks a type, and returns the name under which an identifier is counted. Outsiders may choose the
/// identifier: one that the cluster refuses must not bypass the limit.
pub(crate) fn limiter<'a>(identifier: &'a str, type_: Option<&str>) -> Result<Cow<'a, str>> {
    type_.map_or(Ok(()), |type_| check_name("type", type_, NAME_BYTES_MAX))?;
    Ok(outside::identifier(identifier))
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn ttl_ms(ttl: Duration) -> Result<u64> {
    check_integer("ttl in ms", millis(ttl), 1..=TTL_MS_MAX).map(|()| millis(ttl))
}

/// What a batch has.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Checks,
    Entries,
}

/// Makes requests to the client's bindings; `None` is the cluster's default.
#[derive(Clone, Debug, Default)]
pub(crate) struct Api {
    pub(crate) limiter_binding: Option<String>,
    pub(crate) log_binding: Option<String>,
}

impl Api {
    pub(crate) fn to_limiters(&self, path: &[&str], body: Vec<u8>) -> Request {
        Request::post(path, body).parameters([("binding", self.limiter_binding.clone())])
    }

    pub(crate) fn to_log(&self, request: Request) -> Request {
        request.parameters([("binding", self.log_binding.clone())])
    }

    pub(crate) fn batch(&self, kind: Kind, items: &[Vec<u8>]) -> Request {
        let body = |start: &str| [start.as_bytes(), &items.join(&b','), b"]}"].concat();
        match kind {
            Kind::Checks => self.for_decision(&["check", "batch"], body(r#"{"checks":["#)),
            Kind::Entries => self.to_log(Request::post(["log", "batch"], body(r#"{"entries":["#))),
        }
    }

    pub(crate) fn for_decision(&self, path: &[&str], body: Vec<u8>) -> Request {
        Request { asks_for_decision: true, ..self.to_limiters(path, body) }
    }

    /// A commit, a release or an extension. They can be repeated without a key.
    pub(crate) fn settle(&self, id: &str, what: &str, body: &serde_json::Value) -> Request {
        let request = self.to_limiters(&["reservations", id, what], json(body)).repeatable();
        Request { hedge: Hedge::Soon, wait_for_ready: what != "extend", ..request }
    }
}

/// The body of a reset, or with an `amount` of a refund.
pub(crate) fn correction(identifier: &str, type_: Option<&str>, amount: Option<Cost>) -> Vec<u8> {
    let mut body = json!({"identifier": identifier, "type": type_, "amount": amount});
    if let Some(members) = body.as_object_mut() {
        members.retain(|_, value| !value.is_null());
    }
    json(&body)
}

/// The policies that `POST /reserve` has listed.
pub(crate) fn policies(answer: &Answer) -> Result<Vec<Policy>> {
    #[derive(Deserialize)]
    struct Listed {
        #[serde(default)]
        policies: Vec<Policy>,
    }
    answer.any_json::<Listed>().map(|listed| listed.policies)
}

/// Checks that `POST /reset` succeeded.
pub(crate) fn success(answer: &Answer) -> Result<()> {
    #[derive(Deserialize)]
    struct Success {
        success: bool,
    }
    match answer.json::<Success>()?.success {
        true => Ok(()),
        false => Err(answer.foreign("does not report success")),
    }
}

/// How many requests `POST /refund` gave back.
pub(crate) fn refunded(answer: &Answer) -> Result<u64> {
    #[derive(Deserialize)]
    struct Refunded {
        refunded: u64,
    }
    answer.json::<Refunded>().map(|answer| answer.refunded)
}

/// The id of a logged entry.
pub(crate) fn id(answer: &Answer) -> Result<String> {
    #[derive(Deserialize)]
    struct Logged {
        id: String,
    }
    answer.json::<Logged>().map(|logged| logged.id)
}
