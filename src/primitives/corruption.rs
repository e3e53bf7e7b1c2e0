//! The only error that makes a node quarantine its data.

use std::io;

/// Data that this node has stored fails a checksum, is missing, cannot be decoded, or contradicts an invariant.
///
/// Invalid data from any other source is not corruption: a peer's message, a received snapshot, a backup, the archive,
/// or a format of another version.
///
/// It is carried inside an [`io::Error`], because openraft's storage traits and [`io::Read`] require that type. The
/// error's kind has no meaning: use [`Corruption::from_io`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Corruption(String);

impl Corruption {
    /// Creates an I/O error that carries a corruption. `description` says what was found, and where.
    pub fn error(description: impl Into<String>) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, Self(description.into()))
    }

    /// Returns the corruption that `error` carries, or `None` for any other error.
    pub fn from_io(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}
