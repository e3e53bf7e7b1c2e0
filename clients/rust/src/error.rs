//! The errors of calls.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use crate::limits::unacknowledged::Undone;

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// Codes of a 507 for a full quota.
const QUOTA_CODES: [&str; 3] = ["object_full", "objects_full", "reservations_full"];
/// The code of a 503 from a healthy cluster, for a feature that it cannot apply until its upgrade is complete.
pub(crate) const NOT_YET_SUPPORTED: &str = "not_yet_supported";
/// The other codes of a 5xx that guarantee that nothing was changed.
const UNCHANGED_CODES: [&str; 5] =
    ["no_leader", "not_recorded", "overloaded", "idempotency_keys_full", "insufficient_storage"];

/// The kind of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// An argument is out of bounds, or the client was created before a fork. Nothing was sent.
    Argument,
    /// No node was reachable, no node responded in time, too many calls are queued, or an export was interrupted. The
    /// error has no status.
    NoResponse,
    /// The last response was a 5xx, like 503 `no_leader` or 507 `insufficient_storage`.
    Server,
    /// The cluster rejected the request, and the message explains why: an unknown policy, a wrong token (4xx), a
    /// feature that awaits an upgrade (503 `not_yet_supported`), or a full storage quota (507 `object_full`,
    /// `objects_full`). Only a 429 of the token's or a proxy's rate limit, a 408, `slow_body` and `broken_body` are
    /// retryable.
    Request,
    /// The response is not from tallykeep: another server is at the endpoint or in between, or its certificate is not
    /// trusted.
    Protocol,
}

/// Why a call failed, in one line.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    message: Box<str>,
    status: Option<u16>,
    code: Option<Box<str>>,
    detail: Option<Box<str>>,
    is_retryable: bool,
    may_be_applied: bool,
    /// The last error of each node.
    node_errors: Arc<[String]>,
    /// The call's `Idempotency-Key`.
    key: Option<Arc<str>>,
    /// Set if the call has left an unacknowledged reservation or check, which the client is undoing.
    undone: Option<Box<Undone>>,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into().into(),
            status: None,
            code: None,
            detail: None,
            is_retryable: kind == ErrorKind::NoResponse,
            may_be_applied: false,
            node_errors: Arc::default(),
            key: None,
            undone: None,
            source: None,
        }
    }

    pub(crate) fn argument(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Argument, message)
    }

    /// Returns the error for a call whose deadline passed before it was sent.
    pub(crate) fn unsent() -> Self {
        Self::new(ErrorKind::NoResponse, "the call could not be sent to tallykeep in time")
    }

    /// Returns the error for a response whose status is not 200.
    pub(crate) fn from_status(
        message: impl Into<String>,
        status: u16,
        code: Option<String>,
    ) -> Self {
        let is_among = |codes: &[&str]| code.as_deref().is_some_and(|code| codes.contains(&code));
        let kind = match status {
            500.. if !is_among(&QUOTA_CODES) && !is_among(&[NOT_YET_SUPPORTED]) => {
                ErrorKind::Server
            }
            400.. => ErrorKind::Request,
            _ => ErrorKind::Protocol,
        };
        let is_unknown = kind == ErrorKind::Server && !is_among(&UNCHANGED_CODES);
        Self { status: Some(status), code: code.map(Into::into), ..Self::new(kind, message) }
            .with_unknown_outcome(is_unknown)
    }

    /// Returns the error for a response that tallykeep would not send.
    pub(crate) fn protocol(message: impl Into<String>, status: u16) -> Self {
        Self { status: Some(status), ..Self::new(ErrorKind::Protocol, message) }
    }

    pub(crate) fn with_detail(self, detail: String) -> Self {
        Self { detail: Some(detail.into()), ..self }
    }

    pub(crate) fn retryable(self) -> Self {
        Self { is_retryable: true, ..self }
    }

    /// Marks that the request may have been executed: its response was lost, or reports an unknown outcome.
    pub(crate) fn with_unknown_outcome(mut self, is_unknown: bool) -> Self {
        self.may_be_applied |= is_unknown;
        self
    }

    /// Returns a copy of the error for another call, which was not sent.
    pub(crate) fn to_unsent(&self) -> Self {
        Self { may_be_applied: false, ..self.clone() }
    }

    pub(crate) fn with_attempts(self, errors: Vec<String>, key: Option<&str>) -> Self {
        Self { node_errors: errors.into(), key: key.map(Into::into), ..self }
    }

    /// Replaces the key of a whole batch by that of one of its calls.
    pub(crate) fn with_key(self, key: Option<&str>) -> Self {
        Self { key: key.map(Into::into), ..self }
    }

    pub(crate) fn with_undone(self, undone: Undone) -> Self {
        Self { undone: Some(Box::new(undone)), ..self }
    }

    pub(crate) fn undone(&self) -> Option<&Undone> {
        self.undone.as_deref()
    }

    pub(crate) fn with_source(
        mut self,
        source: impl Into<Box<dyn StdError + Send + Sync>>,
    ) -> Self {
        self.source = Some(source.into().into());
        self
    }

    /// The kind of failure.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns true if load or a failure may have caused the error: no response, a 5xx, a full storage quota, a request
    /// that arrived too slowly or incompletely, or the token's or a proxy's rate limit. Checks then use the
    /// [`Fallback`](crate::Fallback). Every other error is a mistake in the program or its configuration, and persists
    /// until it is fixed.
    pub fn is_outage(&self) -> bool {
        matches!(self.kind, ErrorKind::NoResponse | ErrorKind::Server)
            || self.is_quota()
            || self.is_retryable
    }

    pub(crate) fn is_quota(&self) -> bool {
        self.kind == ErrorKind::Request && self.status == Some(507)
    }

    /// Returns the HTTP status of the last response, if there was one.
    pub fn status(&self) -> Option<u16> {
        self.status
    }

    /// Returns the stable error code of the last response (RFC 9457): `no_leader`, `overloaded`, …
    pub fn code(&self) -> Option<&str> {
        self.code.as_deref()
    }

    /// Returns the `detail` of the last response: the node's own message, without the endpoint and the status.
    pub fn detail(&self) -> Option<&str> {
        self.detail.as_deref()
    }

    /// Returns true if a retry may succeed later. The first call may have been executed by then: send both with the
    /// same key ([`crate::Client::with_idempotency_key`]), and the cluster counts them once.
    pub fn is_retryable(&self) -> bool {
        self.is_retryable
    }

    /// Returns true if the call may have been executed, or still may be, because a response was lost. If false, nothing
    /// was changed.
    pub fn may_be_applied(&self) -> bool {
        self.may_be_applied
    }

    /// Returns the call's idempotency key, if it has one. If you retry with this key within a minute
    /// ([`crate::Client::with_idempotency_key`]), the cluster executes the call only once.
    pub fn idempotency_key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    /// Returns the last error of each node that was tried, one line each.
    pub fn node_errors(&self) -> &[String] {
        &self.node_errors
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_deref().map(|source| source as &(dyn StdError + 'static))
    }
}

/// Returns an [`ErrorKind::Argument`] with the text of `rule`, unless the rule `holds`.
pub(crate) fn require(holds: bool, rule: impl fmt::Display) -> Result<()> {
    if holds { Ok(()) } else { Err(Error::argument(rule.to_string())) }
}

/// Returns the sources of an error, from the outermost to the innermost.
pub(crate) fn causes(error: &reqwest::Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    std::iter::successors(error.source(), |&inner| inner.source())
}

/// The message of an error's innermost source, because reqwest's own message has no reason.
pub(crate) fn root_cause(error: &reqwest::Error) -> String {
    causes(error).last().unwrap_or(error).to_string()
}
