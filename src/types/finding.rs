//! Why a node's data cannot be trusted.

use std::{error, fmt, io};

/// Why a node's data cannot be trusted, with one sentence that says what was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// A file is corrupt: it has a wrong checksum or an unreadable sector, is truncated, or is missing.
    Damaged(String),
    /// The files are intact, but their history is not the cluster's.
    Diverged(String),
}

impl Finding {
    /// One word for logs.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Damaged(_) => "damaged",
            Self::Diverged(_) => "diverged",
        }
    }

    /// What was found.
    pub fn what(&self) -> &str {
        let (Self::Damaged(what) | Self::Diverged(what)) = self;
        what
    }

    /// The finding that `error` was made from. Other errors, such as a full disk or the wrong folder, have none.
    pub fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }

    /// One sentence for clients and operators.
    pub fn describe(&self) -> String {
        match self {
            Self::Damaged(what) => format!("this node's data is damaged: {what}"),
            Self::Diverged(what) => {
                format!("this node's data has diverged from the cluster's: {what}")
            }
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.what())
    }
}

impl error::Error for Finding {}

impl From<Finding> for io::Error {
    fn from(finding: Finding) -> Self {
        Self::new(io::ErrorKind::InvalidData, finding)
    }
}
