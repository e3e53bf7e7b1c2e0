//! The errors that API clients receive. `codes.rs` contains the table of all error codes.
//!
//! A denied check is not an error, but an outcome of the state machine. A failure to apply a log entry is not an API
//! error either: it stops the node.

mod codes;
mod wording;

pub use codes::Code;
pub use wording::reword_serde_error;

use crate::corruption::Corruption;
use crate::integrity::IntegrityFault;

/// An error that is returned to an API client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Identifies the error for programs, and determines the HTTP status.
    pub code: Code,
    /// Explains the error to people, in one sentence.
    pub message: String,
}

/// A result. The default error type is [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Creates an error with a specific message. `Error::from(code)` uses the code's default message.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// Creates a [`Code::InvalidField`] error. The message should name the field.
    pub fn invalid_field(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidField, message)
    }

    /// Creates a [`Code::NotFound`] error.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(Code::NotFound, message)
    }

    /// Creates a [`Code::Overloaded`] error. `reason` states which queue or budget is full.
    pub fn overloaded(reason: &str) -> Self {
        Self::new(Code::Overloaded, format!("{reason}; try again shortly"))
    }

    /// Creates a [`Code::NoLeader`] error: this node cannot serve the request now, and nothing was changed.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Code::NoLeader, message)
    }

    /// Creates a [`Code::UnknownOutcome`] error: the command's outcome did not arrive in time.
    pub fn unknown_outcome() -> Self {
        Code::UnknownOutcome.into()
    }

    /// Converts a failure to read this node's database. Corruption becomes [`Code::NoLeader`], because another node can
    /// serve the request. Every other failure becomes [`Code::Internal`].
    pub fn read_failed(error: std::io::Error) -> Self {
        match Corruption::from_io(&error) {
            Some(corruption) => Self::unavailable(IntegrityFault::from(corruption).describe()),
            None => Self::internal(format!("cannot read the state: {error}")),
        }
    }

    /// Creates a [`Code::Internal`] error, for a bug or a failure of this node.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(Code::Internal, message)
    }
}

impl From<Code> for Error {
    fn from(code: Code) -> Self {
        Self::new(code, code.default_message())
    }
}
