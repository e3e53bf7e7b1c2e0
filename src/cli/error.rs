//! The error type of the commands, and its mapping to exit codes.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use tallykeep_client::ErrorKind;

use super::exit;
use super::terminal::{sanitize, shell_quote};

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    File {
        /// The path, as given.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// A token, a CA or another setting of the client cannot be used.
    #[error("{0}")]
    Setting(String),
    /// A backup, an export or the output could not be written.
    #[error("{}: {source}", path.display())]
    Write {
        /// The path, as given, or `standard output`.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// No endpoint responded in time, or none completed its response.
    #[error("{0}")]
    Cluster(String),
    /// The cluster rejects the request, and would reject it again.
    #[error("{0}")]
    Rejected(String),
}

impl Error {
    /// The exit code of a command that failed with this error.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(match self {
            Self::File { .. } | Self::Setting(_) | Self::Write { .. } => exit::FAILED,
            Self::Cluster(_) => exit::UNREACHABLE,
            Self::Rejected(_) => exit::REJECTED,
        })
    }

    /// Converts the error of a failed request. If no node responded, the message is `context`, which explains the
    /// consequence for the command, followed by the error of each node.
    pub(super) fn from_client_error(error: &tallykeep_client::Error, context: &str) -> Self {
        match error.kind() {
            ErrorKind::Argument => Self::Setting(error.to_string()),
            ErrorKind::Request if is_unknown_to_node(error) => Self::Rejected(format!(
                "{}\nIf a node is older than this command, upgrade the cluster first.",
                format_error(error)
            )),
            ErrorKind::Request if !error.is_retryable() => Self::Rejected(format_error(error)),
            // A lack of space applies to the whole cluster, and lasts until an operator acts.
            ErrorKind::Server if error.status() == Some(507) && !error.may_be_applied() => {
                Self::Rejected(format_error(error))
            }
            ErrorKind::Protocol if error.node_errors().is_empty() => {
                Self::Cluster(format_error(error))
            }
            _ => {
                let mut message = format!("{context}:");
                let said = match error.node_errors() {
                    [] => &[error.to_string()],
                    said => said,
                };
                for line in said {
                    message += &format!("\n  {}", sanitize(line));
                }
                message.push_str(
                    "\nSet the nodes with --endpoint or TALLYKEEP_ENDPOINT. `tallykeep status` shows their \
                     state, and `tallykeep dev` starts one for development.",
                );
                Self::Cluster(message)
            }
        }
    }

    /// Converts the error of a request that is sent only once. `context` is reported if the request may have been applied.
    pub(super) fn from_single_attempt(error: tallykeep_client::Error, context: &str) -> Self {
        if error.may_be_applied() { Self::from_client_error(&error, context) } else { error.into() }
    }
}

impl From<tallykeep_client::Error> for Error {
    fn from(error: tallykeep_client::Error) -> Self {
        let what = match error.idempotency_key() {
            Some(key) if error.may_be_applied() => &format!(
                "no node responded in time, and the request may have been applied: retry with \
                 --idempotency-key {} so that it counts only once",
                shell_quote(key)
            ),
            Some(_) => "no node accepted the request in time; nothing was changed",
            None if error.status().is_some() => "no node could serve the request",
            None => "no node responded in time",
        };
        Self::from_client_error(&error, what)
    }
}

/// Returns true if the node does not know a field or a parameter of the request.
fn is_unknown_to_node(error: &tallykeep_client::Error) -> bool {
    let detail = error.detail().unwrap_or_default();
    detail.starts_with("unknown field") || detail.starts_with("unknown parameter")
}

/// Formats the error of a request, followed by its error code.
pub(super) fn format_error(error: &tallykeep_client::Error) -> String {
    let code = error.code().map_or(String::new(), |code| format!(" [{}]", sanitize(code)));
    format!("{}{code}", sanitize(&error.to_string()))
}

/// Returns a function that converts an I/O error on `path` to a command error.
pub fn write_error(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Write { path, source }
}

/// Reads a text file.
///
/// # Errors
/// [`Error::File`].
pub fn read_file(path: &Path) -> Result<String, Error> {
    std::fs::read_to_string(path).map_err(|source| Error::File { path: path.to_owned(), source })
}
