//! Builds the requests of the client's methods and parses their responses. No I/O.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::{Error, Result};
use crate::fallback::Policies;
use crate::limiter::{Cost, Limit, check_integer, check_limits, check_name};
use crate::outside::{self, NAME_BYTES_MAX};
use crate::request::{Hedge, Request, json};
use crate::response::Response;

const TTL_MS_MAX: u64 = 86_400_000;

/// The body of a check, a charge or a reservation.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Check<'a> {
    pub(crate) identifier: Cow<'a, str>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub(crate) type_: Option<&'a str>,
    /// The limits to check. If empty, the type's policy applies.
    #[serde(rename = "config", skip_serializing_if = "Vec::is_empty")]
    pub(crate) limits: Vec<Limit>,
    pub(crate) cost: Cost,
    /// The time to live. It is set only for a reservation.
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
        Ok(Self {
            identifier: limiter_identifier(identifier, type_)?,
            type_,
            limits,
            cost,
            ttl_ms: None,
        })
    }

    /// Serializes a copy of this check with a cost of 0, which counts nothing and needs no other permissions.
    pub(crate) fn probe(&self) -> Vec<u8> {
        json(&Self { cost: Cost::All(0), ttl_ms: None, ..self.clone() })
    }
}

/// Validates `type_`, and returns the sanitized identifier. The identifier may be untrusted input, and one that the
/// cluster would reject must not bypass the limit.
fn limiter_identifier<'a>(identifier: &'a str, type_: Option<&str>) -> Result<Cow<'a, str>> {
    type_.map_or(Ok(()), |type_| check_name("type", type_, NAME_BYTES_MAX))?;
    Ok(outside::identifier(identifier))
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn ttl_ms(ttl: Duration) -> Result<u64> {
    check_integer("ttl in ms", millis(ttl), 1..=TTL_MS_MAX).map(|()| millis(ttl))
}

/// The kind of items in a batch.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Checks,
    Entries,
    /// Entries that no caller waits for, and that are resent during an outage.
    BackgroundEntries,
    /// The usage that the fallback has allowed. It is resent too.
    Charges,
}

/// Builds requests for the client's bindings. A binding of `None` selects the cluster's default.
#[derive(Clone, Debug, Default)]
pub(crate) struct Api {
    pub(crate) limiter_binding: Option<String>,
    pub(crate) log_binding: Option<String>,
}

impl Api {
    pub(crate) fn limiter_request(&self, path: &[&str], body: Vec<u8>) -> Request {
        Request::post(path, body).parameters([("binding", self.limiter_binding.clone())])
    }

    /// Builds a request about one identifier. Null fields of the object `body` are omitted.
    pub(crate) fn post(&self, path: &[&str], identifier: &str, mut body: Value) -> Result<Request> {
        body["identifier"] = limiter_identifier(identifier, body["type"].as_str())?.into();
        if let Some(fields) = body.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        Ok(self.limiter_request(path, json(&body)))
    }

    /// Builds a request for usage, grants or terms.
    pub(crate) fn get(&self, path: &str, parameters: &[(&str, &str)]) -> Request {
        let request = Request::get([path]).parameters([("binding", self.limiter_binding.clone())]);
        parameters.iter().fold(request, |request, &(name, value)| match name {
            "identifier" => request.parameter(name, outside::identifier(value)),
            _ => request.parameter(name, value),
        })
    }

    pub(crate) fn log_request(&self, request: Request) -> Request {
        request.parameters([("binding", self.log_binding.clone())])
    }

    pub(crate) fn batch(&self, kind: Kind, items: &[Vec<u8>]) -> Request {
        let body = |start: &str| [start.as_bytes(), &items.join(&b','), b"]}"].concat();
        match kind {
            Kind::Checks => self.decision_request(&["check", "batch"], body(r#"{"checks":["#)),
            Kind::Charges => self.limiter_request(&["charge", "batch"], body(r#"{"charges":["#)),
            Kind::Entries | Kind::BackgroundEntries => {
                self.log_request(Request::post(["log", "batch"], body(r#"{"entries":["#)))
            }
        }
    }

    pub(crate) fn decision_request(&self, path: &[&str], body: Vec<u8>) -> Request {
        Request { asks_for_decision: true, ..self.limiter_request(path, body) }
    }

    /// Builds the request to commit, release or extend a reservation. These requests are idempotent, so they need no
    /// key.
    pub(crate) fn settle(&self, id: &str, action: &str, body: &Value) -> Request {
        let request = self.limiter_request(&["reservations", id, action], json(body)).repeatable();
        Request { hedge: Hedge::Soon, wait_for_ready: action != "extend", ..request }
    }
}

/// Parses the policies in a response to `POST /reserve`.
pub(crate) fn parse_policies(response: &Response) -> Result<Policies> {
    #[derive(Deserialize)]
    struct Listed {
        #[serde(default)]
        policies: Policies,
    }
    response.parse_body::<Listed>().map(|listed| listed.policies)
}

/// Checks that `POST /reset` succeeded.
pub(crate) fn check_success(response: &Response) -> Result<()> {
    #[derive(Deserialize)]
    struct Success {
        success: bool,
    }
    match response.json::<Success>()?.success {
        true => Ok(()),
        false => Err(response.protocol_error("does not report success")),
    }
}

/// Parses the id in the response to a logged entry.
pub(crate) fn parse_id(response: &Response) -> Result<String> {
    #[derive(Deserialize)]
    struct Logged {
        id: String,
    }
    response.json::<Logged>().map(|logged| logged.id)
}
