//! Responses from nodes.

use bytes::Bytes;
use reqwest::StatusCode;
use reqwest::header::HeaderMap;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use crate::error::{Error, Result};
use crate::limits::fallback::Policies;
use crate::limits::limiter::{Decision, Reason};

/// A node's response to a [`Request`](crate::Request): a result or an error.
#[derive(Debug)]
pub struct Response {
    pub(crate) status: u16,
    pub(crate) body: Bytes,
    /// The unread body, if the caller streams it. `body` is empty then.
    pub(crate) stream: Option<reqwest::Response>,
    /// Empty for an item of a batch.
    pub(crate) headers: HeaderMap,
}

/// The body of the response to a batch.
#[derive(Deserialize)]
struct Results<T> {
    results: Vec<T>,
    #[serde(default)]
    policies: Policies,
}

impl Response {
    pub(crate) fn new(status: u16, body: Bytes) -> Self {
        Self { status, body, stream: None, headers: HeaderMap::new() }
    }

    /// Returns the value of a header, if it is present and valid text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns whether the limiter had a count, for a response to `POST /reset`. Returns `None` for other requests.
    pub fn existed(&self) -> Option<bool> {
        self.header("x-ratelimit-existed").map(|value| value == "true")
    }

    /// The HTTP status.
    pub fn status(&self) -> u16 {
        self.status
    }

    /// The raw body.
    pub fn bytes(&self) -> &Bytes {
        &self.body
    }

    /// Parses the body of a 200 as JSON.
    ///
    /// # Errors
    /// [`ErrorKind::Request`](crate::ErrorKind::Request) if the request was rejected,
    /// [`ErrorKind::Protocol`](crate::ErrorKind::Protocol) if the body does not match `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        self.error_for_status()?;
        self.parse_body()
    }

    /// Parses the decision of a check or a reservation, whether it was allowed or denied.
    ///
    /// # Errors
    /// Same as [`Response::json`].
    pub fn decision(&self) -> Result<Decision> {
        if self.status != 429 || !self.has_decision() {
            self.error_for_status()?;
        }
        let decision: Decision = self.parse_body()?;
        if decision.allowed != (self.status == 200) {
            return Err(self.protocol_error("contradicts its status"));
        }
        let limit = self.header("x-ratelimit-limit").and_then(|limit| limit.parse().ok());
        // The denial of a single unnamed fixed window has no reason.
        let reason = (!decision.allowed).then(|| decision.reason.unwrap_or(Reason::RateLimited));
        Ok(Decision { limit: limit.unwrap_or(decision.limit), reason, ..decision })
    }

    /// Returns the id of the reservation that the body describes, if there is one.
    pub fn reservation_id(&self) -> Option<String> {
        #[derive(Deserialize)]
        struct Reserved {
            reservation: Option<String>,
        }
        self.parse_body::<Reserved>().ok()?.reservation
    }

    /// Returns the names in the cost of a rejected commit that it may not have.
    pub(crate) fn unknown_limits(&self) -> Vec<String> {
        let mut problem: Value = self.parse_body().unwrap_or_default();
        let names = problem.get_mut("unknownLimits").map(Value::take).unwrap_or_default();
        serde_json::from_value(names).unwrap_or_default()
    }

    /// Returns true if the body contains a limiter's decision. This distinguishes a denial from a 429 of a token's or a
    /// proxy's rate limit.
    pub(crate) fn has_decision(&self) -> bool {
        #[derive(Deserialize)]
        struct Decided {
            allowed: Option<IgnoredAny>,
        }
        self.parse_body::<Decided>().is_ok_and(|decided| decided.allowed.is_some())
    }

    /// Parses the results of a batch of `count` items. Each result has the form of a single request's response, plus
    /// its `status`.
    ///
    /// # Errors
    /// Same as [`Response::json`].
    pub fn results<'a, T: Deserialize<'a>>(&'a self, count: usize) -> Result<Vec<T>> {
        Ok(self.batch(count)?.0)
    }

    /// The results of a batch, and the policies that it lists.
    pub(crate) fn batch<'a, T: Deserialize<'a>>(
        &'a self,
        count: usize,
    ) -> Result<(Vec<T>, Policies)> {
        self.error_for_status()?;
        let Results { results, policies } = self.parse_body()?;
        let mismatch = "has a different number of results than the batch has items";
        if results.len() == count {
            Ok((results, policies))
        } else {
            Err(self.protocol_error(mismatch))
        }
    }

    /// Returns an error unless the response's status is 200.
    pub fn error_for_status(&self) -> Result<()> {
        let status = self.status;
        if status == 200 {
            return Ok(());
        }
        let (detail, code) = self.problem();
        let message = format!("tallykeep returned {status}: {detail}");
        Err(Error::from_status(message, status, code).with_detail(detail))
    }

    /// Parses the body, whatever the status.
    pub(crate) fn parse_body<'a, T: Deserialize<'a>>(&'a self) -> Result<T> {
        serde_json::from_slice(&self.body)
            .map_err(|error| self.protocol_error("has an unexpected format").with_source(error))
    }

    /// Returns the error for a response that no tallykeep node would send.
    pub(crate) fn protocol_error(&self, reason: &str) -> Error {
        let message = format!("the response {reason}: it did not come from tallykeep");
        Error::protocol(message, self.status)
    }

    /// Returns the `detail` and the `code` of a problem response (RFC 9457). If there is no `detail`, as in a proxy's
    /// response, the status phrase is used.
    pub(crate) fn problem(&self) -> (String, Option<String>) {
        #[derive(Default, Deserialize)]
        struct Problem {
            detail: Option<String>,
            code: Option<String>,
        }
        let Problem { detail, code } = serde_json::from_slice(&self.body).unwrap_or_default();
        let phrase = StatusCode::from_u16(self.status).ok().and_then(|one| one.canonical_reason());
        (detail.unwrap_or_else(|| phrase.unwrap_or("no reason").to_owned()), code)
    }
}
