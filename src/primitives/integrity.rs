//! Integrity faults: the reasons why a node's data cannot be trusted.

use crate::corruption::Corruption;

/// The reason why a node's data cannot be trusted, with a one-sentence description.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum IntegrityFault {
    /// The data is corrupt. See [`Corruption`].
    Corrupt(String),
    /// The files are intact, but their history differs from the cluster's.
    Diverged(String),
}

impl IntegrityFault {
    /// Returns the kind of fault as one word, for logs.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Corrupt(_) => "corrupt",
            Self::Diverged(_) => "diverged",
        }
    }

    /// Returns the description of the fault.
    pub fn detail(&self) -> &str {
        let (Self::Corrupt(what) | Self::Diverged(what)) = self;
        what
    }

    /// Returns a complete sentence for clients and operators.
    pub fn describe(&self) -> String {
        match self {
            Self::Corrupt(what) => format!("this node's data is corrupt: {what}"),
            Self::Diverged(what) => {
                format!("this node's data has diverged from the cluster's: {what}")
            }
        }
    }
}

impl From<&Corruption> for IntegrityFault {
    fn from(corruption: &Corruption) -> Self {
        Self::Corrupt(corruption.to_string())
    }
}
