//! The errors that clients get.
//!
//! A refused check is not an error, but an outcome of the state machine. A failure to apply an entry is not one either:
//! it stops the node. `http/base/error.rs` chooses the HTTP status of each kind.

use std::fmt;

use crate::finding::Finding;

/// What a caller should do about an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The request is invalid, and a retry would fail too.
    Invalid,
    /// The request has no valid token.
    Unauthenticated,
    /// The request's token does not allow it, or it comes from another site's web page.
    Forbidden,
    /// There is no such object or route.
    NotFound,
    /// The request conflicts with the cluster's current state. Nothing was changed.
    Conflict,
    /// What the request refers to no longer exists, and a retry would fail too.
    Gone,
    /// The request's idempotency key was used for another request. Nothing was changed.
    KeyReused,
    /// The request is for another revision than the current one. Nothing was changed.
    Changed,
    /// The request is larger than allowed.
    TooLarge,
    /// The route does not accept the body's content type.
    WrongType,
    /// The token has exceeded its rate limit on this node. Nothing was changed.
    RateLimited,
    /// This node is overloaded: try again, here or at another node. Nothing was changed.
    Overloaded,
    /// No leader could be reached in time. Nothing was changed.
    Unavailable,
    /// Too few nodes have disk space, or a quota or another bound of stored data is reached. Nothing was changed.
    StorageFull,
    /// The command may or may not have been applied: the answer did not come in time.
    Unknown,
    /// A bug or a failure of this node. The log has details.
    Internal,
}

/// An error for the caller: its kind and one sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// What the caller should do.
    pub kind: Kind,
    /// A stable word that programs may compare.
    pub code: &'static str,
    /// One sentence for people.
    pub message: String,
}

/// A result. The default error type is [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// An error of `kind` with a stable `code` and a sentence.
    pub fn new(kind: Kind, code: &'static str, message: impl Into<String>) -> Self {
        Self { kind, code, message: message.into() }
    }

    /// [`Kind::Invalid`]: the request cannot be executed as it is.
    pub fn invalid(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(Kind::Invalid, code, message)
    }

    /// [`Kind::NotFound`], with the code `not_found`.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(Kind::NotFound, "not_found", message)
    }

    /// [`Kind::Overloaded`]: a bounded queue is full.
    pub fn overloaded(what: &str) -> Self {
        Self::new(Kind::Overloaded, "overloaded", format!("{what}; try again shortly"))
    }

    /// [`Kind::Unavailable`]: there is no leader, and nothing was changed.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Kind::Unavailable, "no_leader", message)
    }

    /// [`Kind::Unknown`]: the command's outcome did not arrive in time.
    pub fn unknown() -> Self {
        Self::new(
            Kind::Unknown,
            "unknown_outcome",
            "the request timed out, and may have been applied",
        )
    }

    /// This node's state could not be read: [`Kind::Unavailable`] if it is damaged, because another node can answer.
    /// Otherwise [`Kind::Internal`].
    pub fn unreadable(error: std::io::Error) -> Self {
        match Finding::of(&error) {
            Some(finding) => Self::unavailable(finding.describe()),
            None => Self::internal(format!("cannot read the state: {error}")),
        }
    }

    /// [`Kind::Internal`]: a bug or a failure of this node.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(Kind::Internal, "internal", message)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}
