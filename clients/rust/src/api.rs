//! Builds the requests of the client's methods and parses their responses. No I/O.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::audit::entry::NewEntry;
use crate::error::{Result, require};
use crate::limits::attached_entry::AttachedEntry;
use crate::limits::limiter::check_name;
use crate::outside::{self, NAME_BYTES_MAX};
use crate::transport::request::{Hedge, Request, json};
use crate::transport::response::Response;

const TTL_MS_MAX: u64 = 86_400_000;

pub(crate) fn check_type(type_: Option<&str>) -> Result<()> {
    type_.map_or(Ok(()), |type_| check_name("type", type_, NAME_BYTES_MAX))
}

/// Returns the sanitized identifier of a billing call. An empty one is a mistake: it would select the wallet `-`.
fn customer(identifier: &str) -> Result<String> {
    require(!identifier.is_empty(), "identifier must not be empty")?;
    Ok(outside::identifier(identifier).into_owned())
}

/// Removes the null fields of an object, which stand for omitted arguments. The cluster would reject them.
pub(crate) fn omit_nulls(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    object
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn ttl_ms(ttl: Duration) -> Result<u64> {
    let rule = format_args!("ttl must be from 1 ms to 24 hours, but is {ttl:?}");
    require((1..=TTL_MS_MAX).contains(&millis(ttl)), rule).map(|()| millis(ttl))
}

/// The kind of items in a batch.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Checks,
    Reservations,
    /// Commits and releases. They have their own queue, so that a flood of checks cannot delay them.
    Settlements,
    Charges,
    Entries,
    /// Entries that no caller waits for, and that are resent during an outage.
    BackgroundEntries,
    /// The usage that the fallback has allowed. It is resent too.
    Reports,
}

/// Builds requests for the client's bindings. A binding of `None` selects the cluster's default.
#[derive(Clone, Debug, Default)]
pub(crate) struct Api {
    pub(crate) limiter_binding: Option<String>,
    pub(crate) log_binding: Option<String>,
}

impl Api {
    fn limiter_request(&self, path: &[&str], body: Vec<u8>) -> Request {
        Request::post(path, body).parameters([("binding", self.limiter_binding.clone())])
    }

    /// Builds a request about one identifier. `body` is a JSON object.
    pub(crate) fn post(&self, path: &[&str], identifier: &str, body: Value) -> Result<Request> {
        self.post_with_entry(path, identifier, body, None)
    }

    pub(crate) fn post_with_entry(
        &self,
        path: &[&str],
        identifier: &str,
        mut body: Value,
        entry: Option<&NewEntry>,
    ) -> Result<Request> {
        check_type(body["type"].as_str())?;
        body["identifier"] = customer(identifier)?.into();
        Ok(self.limiter_request(path, self.attach(entry).add_to(&body).into_bytes()))
    }

    pub(crate) fn attach(&self, entry: Option<&NewEntry>) -> AttachedEntry {
        AttachedEntry::new(entry, self.log_binding.as_deref())
    }

    /// Builds a request for usage, grants or terms.
    pub(crate) fn get(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Request> {
        let request = Request::get([path]).parameters([("binding", self.limiter_binding.clone())]);
        parameters.iter().try_fold(request, |request, &(name, value)| match name {
            "identifier" => Ok(request.parameter(name, customer(value)?)),
            _ => Ok(request.parameter(name, value)),
        })
    }

    pub(crate) fn log_request(&self, request: Request) -> Request {
        request.parameters([("binding", self.log_binding.clone())])
    }

    /// Builds the request of a batch. `keys` has the caller's idempotency key for each item, or is empty.
    pub(crate) fn batch(&self, kind: Kind, items: &[Vec<u8>], keys: &[String]) -> Request {
        let keys = match keys {
            [] => Vec::new(),
            keys => [&br#","idempotencyKeys":"#[..], &json(&keys)].concat(),
        };
        let body = |start: &str| [start.as_bytes(), &items.join(&b','), b"]", &keys, b"}"].concat();
        match kind {
            Kind::Checks => self.decision_request(&["check", "batch"], body(r#"{"checks":["#)),
            Kind::Reservations => {
                self.decision_request(&["reserve", "batch"], body(r#"{"reservations":["#))
            }
            Kind::Settlements => {
                let body = body(r#"{"settlements":["#);
                Request { wait_for_ready: true, ..self.settle(&["settle", "batch"], body) }
            }
            Kind::Charges | Kind::Reports => {
                self.limiter_request(&["charge", "batch"], body(r#"{"charges":["#))
            }
            Kind::Entries | Kind::BackgroundEntries => {
                self.log_request(Request::post(["log", "batch"], body(r#"{"entries":["#)))
            }
        }
    }

    fn decision_request(&self, path: &[&str], body: Vec<u8>) -> Request {
        Request { asks_for_decision: true, ..self.limiter_request(path, body) }
    }

    pub(crate) fn extend(&self, id: &str, ttl_ms: Option<u64>) -> Request {
        let body = ttl_ms.map_or(json!({}), |ttl_ms| json!({"ttlMs": ttl_ms}));
        self.settle(&["reservations", id, "extend"], json(&body))
    }

    pub(crate) fn confirm(&self, id: &str) -> Request {
        self.settle(&["reservations", id, "confirm"], b"{}".to_vec())
    }

    pub(crate) fn get_reservation(&self, id: &str) -> Request {
        Request::get(["reservations", id]).parameters([("binding", self.limiter_binding.clone())])
    }

    /// Builds a request to commit, release or extend reservations. These requests are idempotent, so they need no key.
    fn settle(&self, path: &[&str], body: Vec<u8>) -> Request {
        Request { hedge: Hedge::Soon, ..self.limiter_request(path, body).repeatable() }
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
