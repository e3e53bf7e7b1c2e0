//! How applying a command fails.
//!
//! A function rejects a command by returning its [`Rejection`] as an error. [`into_outcome`] converts that error into the
//! outcome that the client receives. Returning an error rolls nothing back, so writes that must not survive a
//! rejection either follow all validation, or run in [`crate::Transaction::run_atomically`].

use std::io;

use crate::outcome::{Outcome, Rejection};

/// The reason why a command was not applied.
#[derive(Debug)]
pub(crate) enum ApplyError {
    /// The command is not valid in the current state. Every replica rejects it for the same reason.
    Rejected {
        rejection: Rejection,
        /// The index of the rejected check, if the command contains a list of checks.
        position: Option<u32>,
    },
    /// The state cannot be read or is corrupt. This fault is local, so the node must stop.
    Io(io::Error),
}

/// The result of a step that may reject its command.
pub(crate) type ApplyResult<T> = Result<T, ApplyError>;

impl ApplyError {
    /// Returns the error that rejects a command because of its check at `position`.
    pub(crate) fn for_check(position: u32, rejection: Rejection) -> Self {
        Self::Rejected { rejection, position: Some(position) }
    }
}

impl From<Rejection> for ApplyError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected { rejection, position: None }
    }
}

impl From<io::Error> for ApplyError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Converts a rejection into the outcome of its command. A local fault remains an error.
pub(crate) fn into_outcome(result: ApplyResult<Outcome>) -> io::Result<Outcome> {
    match result {
        Ok(outcome) => Ok(outcome),
        Err(ApplyError::Rejected { rejection, position: None }) => Ok(Outcome::Rejected(rejection)),
        Err(ApplyError::Rejected { rejection, position: Some(position) }) => {
            Ok(Outcome::CheckRejected { position, rejection })
        }
        Err(ApplyError::Io(error)) => Err(error),
    }
}

/// Separates a rejection from a local fault, for a caller that continues after a rejection. A local fault must never be
/// ignored, because the replicas would diverge.
pub(crate) fn catch_rejection<T>(result: ApplyResult<T>) -> io::Result<Result<T, Rejection>> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(ApplyError::Rejected { rejection, .. }) => Ok(Err(rejection)),
        Err(ApplyError::Io(error)) => Err(error),
    }
}
